"""How a node gets a path to a member that it cannot dial (docs/spec/16-relays.md).

Each node chooses its own relays, so the unreachable member must learn that this node cannot dial it. If the member can
dial this node, it finds out by asking for a dial-back (``relay_selection.py``). This module covers the other case: this
node sends the member a ``PathReport`` through a third member, the *intermediary*.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.records import Contact

MAX_SEARCHES: Final = 256
# At most this many checks run at once, so that the loss of many members causes no burst of handshakes.
MAX_CHECKING: Final = 4
# A member has this long to answer through its current relays, before it is asked to find another.
REDIAL_S: Final = 1.5
# While a handshake is running, the next step is postponed by ``POLL_S``, up to ``MAX_POSTPONED`` times per search. More
# handshakes would overload a busy relay.
POLL_S: Final = 0.5
MAX_POSTPONED: Final = 30
# This backoff separates the rounds of a search.
RETRY: Final = Backoff(1.0, 8.0)
# A failure becomes *lasting* once this time has passed since the first failed check. By then, a dead member should have
# been removed, and a live one should have a relay.
LASTING_AFTER_S: Final = 5.0
# Once a path is known to work, symptoms are ignored for this long. A member may be silent for other reasons.
COOLDOWN_S: Final = 5.0
# A search ends after this time without a new symptom, because nobody seems to need the path.
UNUSED_S: Final = 60.0
# This replaces ``UNUSED_S`` for a removed member. Its search must continue for a while: if most nodes cannot dial the
# member, they remove it repeatedly until it has a relay.
REMOVED_S: Final = 10.0


class Symptom(enum.Enum):
    """A sign that the path to a member is broken. Each value gives the delay and the timeout of the check."""

    # The member has not answered a handshake. The timeout allows for one lost packet.
    NO_ROUTE = 0.5, 1.2
    # A connection is down, or heartbeats are missing. The link may only be congested.
    SILENT = 1.0, 2.5
    # The member has acknowledged no message for a while.
    STALLED = 0.0, 2.5
    # The member cannot dial this node, and most faults affect both directions.
    REPORTED = 0.0, 1.2

    def __init__(self, wait_s: float, timeout_s: float) -> None:
        self.wait_s = wait_s
        self.timeout_s = timeout_s


class CheckPath(Struct, frozen=True):
    """Dial the member at its direct addresses. The driver must pass the result to ``PathSearch.checked``."""

    contact: Contact
    timeout_s: float


class Redial(Struct, frozen=True):
    """Find a new route to the member, through its relays if it has any."""

    contact: Contact


class SendReport(Struct, frozen=True):
    """Tell ``target``, through ``intermediary``, that this node cannot dial it."""

    intermediary: Contact
    target: str
    failure: str
    is_lasting: bool


class OfferPath(Struct, frozen=True):
    """Get a relay for this node, so that the member can reach it and ask for a dial-back.

    This helps if the member gets no ``PathReport``, or if its own relay does not repair the path.
    """

    contact: Contact


PathEffect = CheckPath | Redial | SendReport | OfferPath


class Connectivity(Protocol):
    """What a ``PathSearch`` needs to know about the other members."""

    def member(self, node_id: str) -> Contact | None:
        """The present contact of a member; None if it is not in this node's list of members."""

    def is_responding(self, node_id: str, since: float) -> bool:
        """Whether this node is connected to the member, and has heard from it since the given time."""

    def is_connecting(self, node_id: str) -> bool:
        """Whether the member or its relay has accepted a connection, and the handshake is still running."""

    def intermediaries(self, node_id: str) -> Sequence[Contact]:
        """Return the members that could forward a report to the given member, best first."""


class _Step(enum.Enum):
    """Where a search stands. Each pass through the loop is one *round*::

        SUSPECTED -> CHECKING -- fails --> REDIALLING -- report --> BACKING_OFF
                        ^                                                |
                        +------------------------------------------------+

    A check that does not fail, or a handshake through a relay, leads out of the loop to ``COOLDOWN``.
    """

    # The search waits for its first check.
    SUSPECTED = enum.auto()
    CHECKING = enum.auto()
    # The check has failed. A report follows unless the member answers through a relay.
    REDIALLING = enum.auto()
    BACKING_OFF = enum.auto()
    # A path works, so symptoms are ignored. Afterwards, the search is deleted.
    COOLDOWN = enum.auto()


class _MemberSearch(Struct):
    contact: Contact
    symptom: Symptom
    began_at: float
    last_symptom_at: float
    due: float
    step: _Step = _Step.SUSPECTED
    # This says why the latest check failed. It is empty if no check has failed, or a path has been found since.
    failure: str = ""
    first_failed_at: float = 0.0
    # This stays set if the member is removed, because the member is expected to return.
    is_lasting: bool = False
    rounds: int = 0
    # This counts how often a running handshake has postponed a step, over all rounds.
    postponed: int = 0


class PathSearch:
    """Finds out which members this node cannot dial, and tells them.

    A search begins with a symptom, so a node whose paths work does nothing, and no path is checked that nobody uses.
    In each round, the node checks the member's direct addresses, tries its relays, and sends a report. The search ends
    when one of these paths works. Inputs take the time, and return effects in order.
    """

    def __init__(self, peers: Connectivity, timeout_scale: float = 1.0) -> None:
        self._peers = peers
        self._scale = timeout_scale
        self._searches: dict[str, _MemberSearch] = {}

    def is_failing(self, node_id: str) -> bool:
        """Whether the last check of this member has failed, and no path was found since."""
        search = self._searches.get(node_id)
        return search is not None and bool(search.failure)

    def unreachable(self) -> list[tuple[Contact, str]]:
        """The members to which there has been no path for ``LASTING_AFTER_S``, with the failure at their addresses."""
        return [(search.contact, search.failure) for search in self._searches.values() if search.is_lasting]

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due."""
        if not self._searches:
            return None
        # A running check waits for ``checked``. At ``MAX_CHECKING``, so do the searches that would start another.
        timed_steps = [_Step.REDIALLING, _Step.COOLDOWN]
        if self._may_check():
            timed_steps += [_Step.SUSPECTED, _Step.BACKING_OFF]
        return min((search.due for search in self._searches.values() if search.step in timed_steps), default=None)

    def suspect(self, now: float, contact: Contact, symptom: Symptom) -> None:
        """Process a sign that this node may have no path to a member."""
        search = self._searches.get(contact.node_id)
        if search is not None and search.contact.incarnation >= contact.incarnation:
            search.last_symptom_at = now
        elif search is not None or len(self._searches) < MAX_SEARCHES:
            # Begin a search, which replaces any for an earlier incarnation.
            due = now + symptom.wait_s * self._scale
            self._searches[contact.node_id] = _MemberSearch(
                contact, symptom, began_at=now, last_symptom_at=now, due=due
            )

    def answered(self, now: float, node_id: str, *, is_relayed: bool) -> None:
        """Process a completed handshake.

        A node has several ports. A relay leads to all of them, whereas a direct handshake proves only that the port for
        handshakes is open.
        """
        search = self._searches.get(node_id)
        if search is None or search.step is _Step.COOLDOWN:
            return
        if search.step is _Step.SUSPECTED:
            # No check has run yet, and none is needed if the handshake disproves the symptom.
            if is_relayed or search.symptom is Symptom.NO_ROUTE:
                del self._searches[node_id]
        elif is_relayed:
            self._start_cooldown(now, search)

    def relay_added(self, now: float) -> None:
        """Process a new member that offers to relay: searches that are backing off begin their next round now."""
        for search in self._searches.values():
            if search.step is _Step.BACKING_OFF:
                search.due = min(search.due, now)

    def forget(self, node_id: str) -> None:
        """End the search for a member whose process has ended."""
        self._searches.pop(node_id, None)

    def checked(self, now: float, node_id: str, failure: str) -> list[PathEffect]:
        """Process the result of a ``CheckPath``. ``failure`` is empty unless the check has proved the path broken."""
        search = self._searches.get(node_id)
        if search is None or search.step is not _Step.CHECKING:
            return []
        if not failure:
            had_failed = bool(search.failure)
            self._start_cooldown(now, search)
            return [Redial(search.contact)] if had_failed else []
        if not search.failure:
            search.first_failed_at = now
        search.failure = failure
        search.step = _Step.REDIALLING
        if not search.contact.via:
            # There is no relay to try, so the report is due at once.
            search.due = now
            return []
        search.due = now + REDIAL_S * self._scale
        return [Redial(search.contact)]

    def handle_timeout(self, now: float) -> list[PathEffect]:
        effects: list[PathEffect] = []
        due = [search for search in self._searches.values() if search.due <= now and search.step is not _Step.CHECKING]
        for search in sorted(due, key=lambda search: search.due):
            effects += self._advance(now, search)
        return effects

    def _advance(self, now: float, search: _MemberSearch) -> list[PathEffect]:
        """Take the next step of a search that is due."""
        node_id = search.contact.node_id
        member = self._peers.member(node_id)
        search.contact = member or search.contact
        if self._is_over(now, search, is_member=member is not None):
            del self._searches[node_id]
            return []
        if search.postponed < MAX_POSTPONED and self._peers.is_connecting(node_id):
            search.postponed += 1
            search.due = now + POLL_S * self._scale
            return []
        if search.step is _Step.REDIALLING:
            return self._report_and_back_off(now, search)
        if not self._may_check():
            # The search stays due until another check ends.
            return []
        search.step = _Step.CHECKING
        return [CheckPath(search.contact, search.symptom.timeout_s * self._scale)]

    def _is_over(self, now: float, search: _MemberSearch, *, is_member: bool) -> bool:
        """Whether a search can end: its cooldown is over, nobody needs the path, or the member responds again."""
        unused_s = UNUSED_S if is_member else REMOVED_S
        if search.step is _Step.COOLDOWN or now - search.last_symptom_at > unused_s * self._scale:
            return True
        if search.failure or search.symptom in (Symptom.STALLED, Symptom.REPORTED):
            # In these cases, frames from the member do not prove that this node can reach it.
            return False
        return self._peers.is_responding(search.contact.node_id, search.began_at)

    def _may_check(self) -> bool:
        return sum(1 for search in self._searches.values() if search.step is _Step.CHECKING) < MAX_CHECKING

    def _start_cooldown(self, now: float, search: _MemberSearch) -> None:
        search.step = _Step.COOLDOWN
        search.failure = ""
        search.is_lasting = False
        search.due = now + COOLDOWN_S * self._scale

    def _report_and_back_off(self, now: float, search: _MemberSearch) -> list[PathEffect]:
        """End a round by reporting the failure to the member, and schedule the next round."""
        node_id = search.contact.node_id
        intermediaries = self._choose_intermediaries(search)
        has_failed_for_long = search.rounds > 0 and now - search.first_failed_at >= LASTING_AFTER_S * self._scale
        if has_failed_for_long and self._peers.member(node_id) is not None:
            search.is_lasting = True
        effects: list[PathEffect] = [
            SendReport(contact, node_id, search.failure, search.is_lasting) for contact in intermediaries
        ]
        if intermediaries and search.is_lasting:
            effects.append(OfferPath(search.contact))
        search.rounds += 1
        search.step = _Step.BACKING_OFF
        search.due = now + RETRY.pause_s(search.rounds) * self._scale
        return effects

    def _choose_intermediaries(self, search: _MemberSearch) -> list[Contact]:
        """Return the best intermediary, and a second one that rotates with each round: not all reach the member."""
        node_id = search.contact.node_id
        candidates = [
            contact for contact in self._peers.intermediaries(node_id) if not self.is_failing(contact.node_id)
        ]
        chosen = list(candidates[:1])
        others = candidates[1:]
        if others:
            chosen.append(others[search.rounds % len(others)])
        return chosen
