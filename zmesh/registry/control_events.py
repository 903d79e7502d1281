"""The notices that the control thread sends to the event loop. They are immutable, so both threads may hold them."""

from __future__ import annotations

from msgspec import Struct

from zmesh.base.incidents import Incident
from zmesh.base.records import MemberEvent, RelayAddress
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.protocol.amendments import RoleChanges
from zmesh.transport.interfaces import DIRECT, NetworkPath


class PeerNotice(Struct, frozen=True):
    """A membership change, with the data needed to connect to the node."""

    event: MemberEvent
    host: str  # the address at which the node answered this one, or the only one that it announces; "" if none is known
    curve_public: bytes  # Z85
    fingerprint: str
    is_wide: bool = False  # the mesh has too many members for connections between all of them
    members: int = 0  # the size of the view; some of its members may not have been reported yet
    shift: int = 0  # at ``host``, its ports are this much higher than in its record, because they are forwarded
    path: NetworkPath = DIRECT


class IncarnationNotice(Struct, frozen=True):
    """The mesh remembers a later start of this node: it needs a greater incarnation, set by ``update_record``."""

    above: int


class ExpelledNotice(Struct, frozen=True):
    """A node was removed from the mesh: stop sending to it, and end its sessions."""

    node_id: str
    reason: str


class PolicyNotice(Struct, frozen=True):
    """The authority has put a new policy in force."""

    order: PolicyOrder
    delegate: str = ""  # the delegated CA whose key has signed it; "" for the root CA key


class RolesNotice(Struct, frozen=True):
    """The authority has changed the roles of a machine."""

    changes: RoleChanges  # all that count now


class RelaysNotice(Struct, frozen=True):
    """The control plane has put these relays into this node's record."""

    via: tuple[RelayAddress, ...]


class ShortageNotice(Struct, frozen=True):
    """This node's record must announce this ``Shortage``."""

    shortage: int


ControlNotice = (
    ShortageNotice
    | PeerNotice
    | RolesNotice
    | RelaysNotice
    | Incident
    | IncarnationNotice
    | ExpelledNotice
    | PolicyNotice
)
