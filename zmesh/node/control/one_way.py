"""Reports one-way connectivity: a peer that reaches this node, but cannot be dialled."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Final

from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import now_ms
from zmesh.base.process.open_files import is_near_file_limit, too_many_files
from zmesh.base.records import (
    Contact,
    addresses_of,
)
from zmesh.node.control.context import ControlContext
from zmesh.transport.interfaces import ControlAddress

# A node that cannot be dialled gets this long to find a relay, before it is reported.
GRACE_S: Final = 5.0
# A node that was heard within this time is alive. A handshake takes longer than this to fail, so the node has sent a
# frame since the failed handshake began.
HEARD_MS: Final = 1500
# A report ends after this much silence. It is long, because a node that gets no answers keeps leaving and rejoining.
GONE_MS: Final = 60_000
# At most this many nodes are in their grace period at once.
MAX_SUSPECTS: Final = 256


class OneWayDetector:
    """Begins and ends the incident ``ONE_SIDED``, which usually means a firewall or a NAT in front of the peer.

    A peer that cannot be dialled may simply have stopped, so it is reported only while its frames still arrive. A
    peer that may be about to find a relay gets a grace period first.
    """

    def __init__(
        self, context: ControlContext, heard_ms: Mapping[str, int], why_not_dialled: Callable[[Contact], str]
    ) -> None:
        """Create the detector. ``heard_ms`` has the time of each node's last frame, and the caller keeps it current."""
        self._links = context.links
        self._incidents = context.incidents
        self._clock = context.clock
        self._timeout_scale = context.settings.timeout_scale
        self._heard_ms = heard_ms
        # This returns a more specific explanation than a firewall, or "" if none is known.
        self._why_not_dialled = why_not_dialled
        # The nodes in their grace period, each with the time when that began.
        self._suspects: dict[str, tuple[float, Contact]] = {}
        # When each node has last left.
        self._left_at_ms: dict[str, int] = {}

    def suspect(self, contact: Contact) -> bool:
        """Begin the node's grace period, which ``reconcile`` ends. Returns False if too many nodes have one."""
        if len(self._suspects) >= MAX_SUSPECTS:
            return False
        self._suspects.setdefault(contact.node_id, (self._clock(), contact))
        return True

    def report(self, contact: Contact) -> None:
        """Report a node that cannot be dialled, provided that its frames still arrive and it has not just left."""
        node_id = contact.node_id
        first_port = contact.introduction_port
        if self._heard_ms.get(node_id, 0) < now_ms() - HEARD_MS:
            return
        # A node that has just left may have restarted, and have no relay yet.
        if self._left_at_ms.get(node_id, 0) > now_ms() - 2 * HEARD_MS:
            return
        # Without file descriptors, the fault is here, and not in the peer's firewall.
        if is_near_file_limit():
            reason = f"cannot connect to {node_id}: {too_many_files()}"
            self._incidents.report(IncidentKind.NO_MORE_FILES, source=node_id, reason=reason)
            return
        host = next((host for host, _ in addresses_of(contact)), "any address")
        reason = self._why_not_dialled(contact) or (
            f"{node_id} can connect to this node, but does not respond at {host}: open its ports {first_port} to "
            f"{first_port + PORTS_PER_NODE - 1} in its machine's firewall"
        )
        symptom = f"{node_id} does not answer this node's connections in time"
        self._incidents.begin(IncidentKind.ONE_SIDED, source=node_id, reason=reason, symptom=symptom)

    def answered(self, node_id: str, route: ControlAddress) -> None:
        """Handle a node that has answered a handshake at ``route``."""
        # A direct answer proves only that one port is open, so ``reconcile`` waits for a control connection. A relay
        # leads to all ports. Clear the suspicion now, because in a large mesh, not every pair of nodes connects.
        if route.path.relay:
            self._suspects.pop(node_id, None)
        self._incidents.end(IncidentKind.ONE_SIDED, source=node_id)

    def member_gone(self, node_id: str, *, has_left: bool, has_ended: bool) -> None:
        """Handle a member that has died or left. ``has_ended`` is true if its process is known to have ended."""
        if has_left:
            self._left_at_ms[node_id] = now_ms()
        if has_ended:
            self._incidents.end(IncidentKind.ONE_SIDED, source=node_id)

    def forget(self, node_id: str) -> None:
        """Forget when the node has left."""
        self._left_at_ms.pop(node_id, None)

    def reconcile(self, now: float, members: Container[str]) -> None:
        """Report the nodes whose grace period is over, and end the reports about nodes that are long gone."""
        for node_id, (since, contact) in list(self._suspects.items()):
            if self._links.connected_route(node_id) is not None:
                del self._suspects[node_id]
            elif now - since > GRACE_S * self._timeout_scale:
                del self._suspects[node_id]
                self.report(contact)
        for node_id in self._incidents.sources(IncidentKind.ONE_SIDED):
            if node_id not in members and self._heard_ms.get(node_id, 0) < now_ms() - GONE_MS:
                self._incidents.end(IncidentKind.ONE_SIDED, source=node_id)
