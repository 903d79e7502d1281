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
    # The address at which the node has answered, or the only one that it announces. It is "" if none is known.
    host: str
    # The node's public CURVE key, in Z85.
    curve_public: bytes
    # A hash of the node's key, by which users identify it.
    fingerprint: str
    # Whether the mesh has too many members for connections between all of them.
    is_wide: bool = False
    # The number of members that the control thread knows. The notices about some of them may still be on their way.
    members: int = 0
    # If the node's ports are forwarded, those at ``host`` are this much higher than those in its record.
    shift: int = 0
    # Whether the node is reached directly, or through which relay.
    path: NetworkPath = DIRECT


class IncarnationNotice(Struct, frozen=True):
    """The mesh remembers a later start of this node, which must now announce an incarnation greater than ``above``."""

    above: int


class ExpelledNotice(Struct, frozen=True):
    """A node was removed from the mesh: stop sending to it, and end its sessions."""

    node_id: str
    reason: str


class PolicyNotice(Struct, frozen=True):
    """The authority has put a new policy in force."""

    # The authority's numbered order, which contains the policy.
    order: PolicyOrder
    # The delegated CA whose key has signed the policy, or "" for the root CA key.
    delegate: str = ""


class RolesNotice(Struct, frozen=True):
    """The authority has changed the roles of a machine."""

    # All changes of roles that are now in force, and not only the latest.
    changes: RoleChanges


class StandingNotice(Struct, frozen=True):
    """The authority has revoked or reinstated a machine, or has changed a delegation. The machine may be offline."""


class RelaysNotice(Struct, frozen=True):
    """The control plane has put these relays into this node's record."""

    via: tuple[RelayAddress, ...]


class ShortageNotice(Struct, frozen=True):
    """This node's record must announce which resources it lacks, such as file descriptors or CPU time."""

    # The flags of ``Shortage`` in ``base/incidents.py``; 0 if nothing is lacking.
    shortage: int


class SuspensionNotice(Struct, frozen=True):
    """An older copy of this machine is running, so this node must hold no locks and refuse writes."""

    # The explanation for users, or "" if the suspension has ended.
    reason: str


ControlNotice = (
    ShortageNotice
    | SuspensionNotice
    | PeerNotice
    | RolesNotice
    | StandingNotice
    | RelaysNotice
    | Incident
    | IncarnationNotice
    | ExpelledNotice
    | PolicyNotice
)
