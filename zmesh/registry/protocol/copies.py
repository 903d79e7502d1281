"""Copies of one machine: how they recognize each other, and which one continues (docs/spec/02, section 6).

A *copy* is a running process whose home directory was cloned from this node's, or the other way round. A *sibling* is
another process of the very same directory. Both have the machine's keys, and differ only in their *place*, which
all running programs of one directory share.

Every handshake request carries a ``HomeClaim``, with the sender's place and *age*: how long its home has been running.
Only a holder of the machine's keys can make or check the claim's proofs, and only such a node answers it. The younger
copy *waits* until the older one has gone. Ages are durations, so no wall clock is involved.
"""

from __future__ import annotations

from math import ceil, floor, inf
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.records import Contact, Count, Place
from zmesh.registry.protocol.proof_codec import PROOF_BYTES, has_valid_proof, make_proofs

# The founder's home has a key for each name that its programs have chosen. A claim has proofs for this many.
MAX_KEYS: Final = 4
# A claim lists this many copies, and a node tracks this many. Both keep the oldest, which decide who waits.
MAX_LISTED: Final = 4
MAX_TRACKED: Final = 16
MAX_SIBLINGS: Final = 1024
# Copies and suspects are dialled at this interval. Silence is counted in these rounds, so a stall of this process does
# not count.
ROUND_S: Final = 1.0
# A copy has gone after this many silent rounds more than the mesh needs to remove a member.
SPARE_ROUNDS: Final = 3
# A later answer may be a recording.
MAX_ANSWER_DELAY_S: Final = 20.0
# The copy that continues adds to its age until it leads by this much, so that jitter and drift cannot reverse a tie.
LEAD_S: Final = 1.0
# The ages in a claim and in its answer are each rounded down to milliseconds.
ROUNDING_S: Final = 0.002


class Home(Struct, frozen=True):
    """What identifies a node's home directory. The default has no keys, and so no copies."""

    place: bytes = b""
    # The machine's names in the mesh, the main one first.
    names: tuple[str, ...] = ()
    # Secrets that are derived from the keys of the first ``MAX_KEYS`` names.
    secrets: tuple[bytes, ...] = ()

    def __repr__(self) -> str:
        return f"Home({self.names!r})"


class ListedCopy(Struct, array_like=True, frozen=True):
    """A copy, as the sender of a claim knows it."""

    contact: Contact
    place: Place
    age_ms: Count
    silent_rounds: Count


_Proof = Annotated[bytes, Meta(max_length=PROOF_BYTES)]


class HomeClaim(Struct, array_like=True, frozen=True):
    """A node's statement about its home directory."""

    place: Place
    # A random number for each process. Incarnations would not do, because those of two copies can be equal.
    process: Count
    age_ms: Count
    # The time since the sender's process has started, which the answer repeats.
    sent_ms: Count
    copies: Annotated[tuple[ListedCopy, ...], Meta(max_length=MAX_LISTED)] = ()
    proofs: Annotated[tuple[_Proof, ...], Meta(max_length=MAX_KEYS)] = ()

    def older_copies(self) -> list[ListedCopy]:
        """The copies for which the sender waits."""
        return [copy for copy in self.copies if copy.age_ms >= self.age_ms]


class HomeAnswer(Struct, array_like=True, frozen=True):
    """The answer to a valid claim. Its proofs cover that claim's ``process`` and ``sent_ms``, so it is fresh."""

    contact: Contact
    claim: HomeClaim
    asked_ms: Count


class Copy(Struct):
    """One process of a copy."""

    contact: Contact
    place: bytes
    # When its home began to run, by this node's clock.
    started_at: float
    silent_rounds: int = 0
    # This is None while only a sibling has met the process.
    process: int | None = None
    # The sibling that has reported the copy. It is asked again, because this node may be unable to reach the copy.
    informant: Contact | None = None


class _Suspect(Struct):
    """A node that is dialled until it has answered a claim, or for as long as a copy may be silent."""

    contact: Contact
    silent_rounds: int = 0


class _Meeting(Struct, frozen=True):
    """A claim whose proofs are valid. It was made between the two times."""

    contact: Contact
    claim: HomeClaim
    received_at: float
    # Only an answer has this lower bound.
    asked_at: float | None = None


class Copies:
    """Tracks the copies of this node's machine, and decides whether this node waits.

    A claim spends an unknown time on the network, so an age is never exact. A node waits if the copy *may* be older.
    The younger copy therefore always waits. If the two started within one round trip, both do, and the one with the
    lower place then takes the lead. Siblings adopt the greatest age among them, so that all of them decide alike.

    While no copy or suspect is known, there is no deadline.
    """

    def __init__(self, now: float, home: Home, node_id: str, process: int, dead_after_s: float) -> None:
        self.home = home
        # The processes of copies, by place and node name.
        self.known: dict[tuple[bytes, str], Copy] = {}
        self.siblings: BoundedTable[str, Contact] = BoundedTable(MAX_SIBLINGS)
        self._node_id = node_id
        self._process = process
        self._process_started_at = now
        self._home_started_at = now
        self._max_silent_rounds = ceil(dead_after_s / ROUND_S) + SPARE_ROUNDS
        self._suspects: BoundedTable[str, _Suspect] = BoundedTable(MAX_SIBLINGS)
        self._round_at = inf

    def oldest(self) -> Copy | None:
        """The copy that has run longest, if any is known."""
        return min(self.known.values(), key=lambda copy: copy.started_at, default=None)

    def waits_for(self, copy: Copy) -> bool:
        return copy.started_at <= self._home_started_at

    # -- claims --------------------------------------------------------------------------------------------------------

    def claim(self, now: float, own: Contact) -> HomeClaim:
        """Return the claim for a handshake request."""
        return self._proved_claim(now, own, context=())

    def receive_claim(self, now: float, sender: Contact, claim: HomeClaim, own: Contact) -> HomeAnswer | None:
        """Process the claim in a request, whose connection has proved the sender's name.

        Returns the answer if the sender is a sibling or a copy.
        """
        if not self._is_proved(sender, claim, context=()):
            return None
        self._meet(_Meeting(sender, claim, now))
        return HomeAnswer(own, self._proved_claim(now, own, (claim.process, claim.sent_ms)), claim.sent_ms)

    def receive_answer(self, now: float, answer: HomeAnswer) -> bool:
        """Process the answer to a claim of this node. Returns whether it is from a sibling or a copy."""
        asked_at = self._process_started_at + answer.asked_ms / 1000
        context = (self._process, answer.asked_ms)
        if now - asked_at > MAX_ANSWER_DELAY_S or not self._is_proved(answer.contact, answer.claim, context):
            return False
        self._suspects.pop(answer.contact.node_id, None)
        self._meet(_Meeting(answer.contact, answer.claim, now, asked_at))
        return True

    def is_sibling(self, node_id: str, place: bytes) -> bool:
        """Whether a node with the machine's keys shares this node's home, in which a name has one holder at a time."""
        return node_id != self._node_id and place == self.home.place

    def _proved_claim(self, now: float, own: Contact, context: tuple[int, ...]) -> HomeClaim:
        oldest = sorted(self.known.values(), key=lambda copy: copy.started_at)[:MAX_LISTED]
        age_ms = _ms(now - self._home_started_at)
        listed = []
        for copy in oldest:
            # The difference is rounded, so that ``older_copies`` lists exactly those for which this node waits.
            older_by_ms = floor(1000 * (self._home_started_at - copy.started_at))
            listed.append(ListedCopy(copy.contact, copy.place, max(0, age_ms + older_by_ms), copy.silent_rounds))
        claim = HomeClaim(self.home.place, self._process, age_ms, _ms(now - self._process_started_at), tuple(listed))
        return replace(claim, proofs=self._proofs(own, claim, context))

    def _is_proved(self, sender: Contact, claim: HomeClaim, context: tuple[int, ...]) -> bool:
        if claim.process == self._process:
            return False
        return has_valid_proof(claim.proofs, self._proofs(sender, claim, context))

    def _proofs(self, sender: Contact, claim: HomeClaim, context: tuple[int, ...]) -> tuple[bytes, ...]:
        return make_proofs((sender, replace(claim, proofs=()), context), self.home.secrets)

    # -- siblings and copies -------------------------------------------------------------------------------------------

    def _meet(self, meeting: _Meeting) -> None:
        if self.is_sibling(meeting.contact.node_id, meeting.claim.place):
            self._meet_sibling(meeting)
        else:
            self._meet_copy(meeting)

    def _meet_sibling(self, meeting: _Meeting) -> None:
        """Adopt a sibling's age if it is greater, and the copies that the sibling knows."""
        now = meeting.received_at
        self.siblings.put(meeting.contact.node_id, meeting.contact, as_newest=True)
        self._home_started_at = min(self._home_started_at, now - meeting.claim.age_ms / 1000)
        for listed in meeting.claim.copies:
            # Each report adds a round, or two siblings could keep confirming a copy that has gone.
            silent_rounds = listed.silent_rounds + 1
            known = self.known.get((listed.place, listed.contact.node_id))
            is_news = known is None or silent_rounds < known.silent_rounds
            if is_news and silent_rounds < self._max_silent_rounds:
                started_at = now - listed.age_ms / 1000
                self._track(now, Copy(listed.contact, listed.place, started_at, silent_rounds, None, meeting.contact))

    def _meet_copy(self, meeting: _Meeting) -> None:
        now = meeting.received_at
        claim = meeting.claim
        before = self.known.get((claim.place, meeting.contact.node_id))
        if before is None:
            # The siblings may have no other way to hear of the copy.
            for sibling in self.siblings.values():
                self.suspect(now, sibling)
        elif before.process not in (None, claim.process):
            before = None
        started_at = self._settle_start(meeting, before)
        self._track(now, Copy(meeting.contact, claim.place, started_at, process=claim.process))
        # Copies that wait for the same one must know each other before it goes, or all of them would continue.
        for listed in claim.copies:
            if listed.place != self.home.place and (listed.place, listed.contact.node_id) not in self.known:
                self.suspect(now, listed.contact)

    def _settle_start(self, meeting: _Meeting, before: Copy | None) -> float:
        """Return when a copy counts as started. If it has conceded a tie, take the lead."""
        claim = meeting.claim
        round_trip_s = 0.0 if meeting.asked_at is None else meeting.received_at - meeting.asked_at
        latest = meeting.received_at - claim.age_ms / 1000
        earliest = latest - round_trip_s - ROUNDING_S
        has_conceded = any(copy.place == self.home.place for copy in claim.older_copies())
        is_waiting = before is not None and self.waits_for(before)
        wins_ties = (self.home.place, self._process) < (claim.place, claim.process)

        if has_conceded and (wins_ties or not is_waiting):
            # A copy that is clearly older has conceded to an earlier run of this home, and will notice that.
            if latest + round_trip_s + LEAD_S > self._home_started_at:
                self._home_started_at = min(self._home_started_at, earliest - LEAD_S)
            return latest
        if meeting.asked_at is None:
            return latest if before is None else min(before.started_at, latest)
        if has_conceded:
            # Both wait, and the other copy is about to take the lead, unless this one is clearly older.
            return earliest - round_trip_s - LEAD_S / 2
        return earliest

    def _track(self, now: float, copy: Copy) -> None:
        self.known[copy.place, copy.contact.node_id] = copy
        if len(self.known) > MAX_TRACKED:
            del self.known[max(self.known, key=lambda key: self.known[key].started_at)]
        self._round_at = min(self._round_at, now + ROUND_S)

    # -- rounds --------------------------------------------------------------------------------------------------------

    def suspect(self, now: float, contact: Contact) -> None:
        """Dial a node that may be a copy. That proves nothing, and so needs no trustworthy source."""
        if self.home.secrets and contact.node_id not in self._suspects:
            self._suspects.put(contact.node_id, _Suspect(contact))
            if not self.known:
                self._round_at = now

    def next_deadline(self) -> float | None:
        return None if self._round_at == inf else self._round_at

    def handle_timeout(self, now: float) -> list[Contact]:
        """Begin a round: forget the nodes that have stayed silent, and return those to dial."""
        if now < self._round_at:
            return []
        self._count_silence(self.known)
        self._count_silence(self._suspects)
        contacts = [suspect.contact for suspect in self._suspects.values()]
        for copy in self.known.values():
            contacts.append(copy.contact)
            if copy.informant is not None:
                contacts.append(copy.informant)
        self._round_at = now + ROUND_S if contacts else inf
        return list(dict.fromkeys(contacts))

    def _count_silence[K, V: (Copy, _Suspect)](self, table: dict[K, V]) -> None:
        for key in list(table):
            table[key].silent_rounds += 1
            if table[key].silent_rounds > self._max_silent_rounds:
                del table[key]


def _ms(seconds: float) -> int:
    return max(0, int(seconds * 1000))
