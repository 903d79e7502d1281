"""How the authority's rulings reach every member, and how revoked members are excluded.

A *ruling* is a signed decision of the certificate authority, such as a revocation. A node's *view* is its list of
members (``view.py``). The view orders them on several *rings*. In a large mesh, a node's *neighbours* are the members
next to it on those rings. In a small mesh, all members are neighbours.

The first node sends new rulings to all its neighbours, and the others forward them along the rings. Each heartbeat also
has a digest of all rulings that its sender knows, so two nodes that were separated detect the difference, and exchange
their rulings.

A node that learns of a member's revocation *excludes* the member: it removes the member from its view, sends nothing to
it, and ignores its messages. Every node does that by itself, so their views agree again without coordination.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedCache
from zmesh.base.incidents import IncidentKind
from zmesh.base.records import Departure, Removal
from zmesh.registry.protocol.failure_detector import OUT_OF_SYNC, FailureDetector
from zmesh.registry.protocol.messages import RulingsChanged, RulingUpdate
from zmesh.registry.protocol.view import MembershipState

# The backoff between exchanges with a neighbour whose digest keeps differing.
EXCHANGE: Final = Backoff(1.0, 64.0)
# A table with an entry for each neighbour is cleared at this size. Later heartbeats fill it again.
MAX_TRACKED: Final = 1024


class RulingStore(Protocol):
    """Holds the rulings of this node, and checks the signatures of new ones."""

    @property
    def digest(self) -> int:
        """Equal for two nodes with the same rulings. 0 is reserved for nodes that do not support rulings."""

    def data(self) -> tuple[bytes, ...]:
        """All rulings, in the form in which they are sent."""

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        """Add rulings, and return the new ones. Invalid ones are dropped."""

    def revocation_of(self, certificate: bytes) -> str:
        """Why the node with this certificate was revoked; "" if it was not."""


class NoRulings:
    """An empty ``RulingStore``, for a node that is created without one."""

    digest: Final = 0

    def data(self) -> tuple[bytes, ...]:
        return ()

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        return ()

    def revocation_of(self, certificate: bytes) -> str:
        return ""


class RulingExchange:
    """Spreads rulings, and excludes revoked members."""

    def __init__(
        self,
        state: MembershipState,
        detector: FailureDetector,
        store: RulingStore,
        remove: Callable[[list[Departure]], None],
    ) -> None:
        """``remove(departures)`` installs a new view without the departed members."""
        self.state = state
        self._remove = remove
        self._detector = detector
        self._store = store
        # For each neighbour, the time of the last exchange, and the backoff after it.
        self._exchanged: BoundedCache[str, tuple[float, float]] = BoundedCache(MAX_TRACKED)
        self._has_reported_own = False

    @property
    def digest(self) -> int:
        """The digest of the rulings known here, for heartbeats."""
        return self._store.digest

    def process_digest(self, sender: str, digest: int) -> None:
        """Process the digest in a heartbeat, and exchange rulings if it differs."""
        neighbour = self._detector.get(sender)
        if neighbour is not None:
            # Heartbeats that repeat this value can skip this method.
            neighbour.synced_rulings_digest = digest if digest == self._store.digest else OUT_OF_SYNC
        if digest == self._store.digest:
            self._exchanged.pop(sender, None)
        else:
            self._exchange_if_due(sender)

    def _exchange_if_due(self, sender: str) -> None:
        """Send all rulings to ``sender`` and ask for its own, unless the backoff since the last exchange lasts."""
        exchanged_at, wait_s = self._exchanged.get(sender, (-EXCHANGE.longest_s, 0.0))
        if self.state.now - exchanged_at < wait_s:
            return
        self._exchanged.put(sender, (self.state.now, EXCHANGE.longer(wait_s)))
        self.state.send(sender, RulingUpdate(self._store.digest, self._store.data(), wants_answer=True))

    def received(self, sender: str, update: RulingUpdate) -> None:
        """Process rulings from a neighbour."""
        self.spread(self._store.merge(update.rulings), sender)
        if update.wants_answer and update.digest != self._store.digest:
            self.state.send(sender, RulingUpdate(self._store.digest, self._store.data()))

    def spread(self, rulings: tuple[bytes, ...], source: str = "") -> None:
        """Forward new rulings, and apply them. Revoked nodes get them too, so that they can tell their users why.

        ``source`` is the neighbour that has sent them, or "" if this node is the first to spread them.
        """
        if not rulings:
            return
        for neighbour in self._detector:
            neighbour.synced_rulings_digest = OUT_OF_SYNC
        state = self.state
        own_id = self.state.own.node_id
        audience = state.view.ring_neighbours(own_id) if source else state.view.neighbours(own_id)
        # ``heartbeat_partners`` are the neighbours that exchange heartbeats with this node. ``unconnected`` are those
        # that this node neither monitors nor sends announcements to.
        for node_id in dict.fromkeys((*audience, *state.heartbeat_partners)):
            if node_id != source and node_id not in state.unconnected:
                state.send(node_id, RulingUpdate(self._store.digest, rulings))
        self._report_own_revocation()
        self._update_exclusions()
        self._remove_excluded_members()
        state.effects.append(RulingsChanged())

    def _report_own_revocation(self) -> None:
        state = self.state
        own_revocation = self._store.revocation_of(state.own.certificate)
        if own_revocation and not self._has_reported_own:
            state.report(IncidentKind.REVOKED, source=state.own.node_id, reason=own_revocation)
        self._has_reported_own = bool(own_revocation)

    def _update_exclusions(self) -> None:
        """Stop excluding the nodes that were reinstated, and exclude those that are revoked now."""
        state = self.state
        for node_id, certificate in list(state.revoked.items()):
            if not self._store.revocation_of(certificate):
                del state.revoked[node_id]
        # ``presumed_dead`` has former members that were removed as dead, and may return. If a current member has taken
        # the name of one, only the current member is checked.
        known = {**state.presumed_dead, **state.view.members}
        for node_id, alive in known.items():
            if node_id != state.own.node_id and self._store.revocation_of(alive.certificate):
                self.exclude(node_id, alive.certificate)

    def _remove_excluded_members(self) -> None:
        state = self.state
        revoked = [alive for node_id, alive in state.view.members.items() if node_id in state.revoked]
        if revoked:
            # A removal normally carries the accusations of the nodes that saw a failure. A revocation needs none.
            self._remove([Removal(alive.node_id, alive.incarnation, alive.life, accusations=()) for alive in revoked])

    def exclude(self, node_id: str, certificate: bytes) -> None:
        """Exclude a revoked node that was admitted, whether or not it is a member."""
        self.state.revoked[node_id] = certificate
        self.state.presumed_dead.pop(node_id, None)
        # A stranger is a node that was introduced to this one without being a member.
        self.state.strangers.pop(node_id, None)

    def admitted(self, node_id: str) -> None:
        """Stop excluding a node, because it has presented a valid certificate that is not revoked."""
        self.state.revoked.pop(node_id, None)
