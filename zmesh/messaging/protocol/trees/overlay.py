"""Chooses the neighbours with which a node exchanges broadcasts (docs/design/08-broadcast-trees.md).

The membership protocol places all members on several hash rings. A node's neighbours are the members next to it on
each ring, so the graph is connected, and the number of neighbours does not grow with the mesh.

To find them, a node *walks* along each ring in both directions. It *greets* one member at a time with a HELLO message,
until one answers. It sends a *Leave* message to a member that it no longer wants as a neighbour.

A *try* is one greeting and the wait for its answer. ``try_s`` is the length of that wait.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import Struct, field

from zmesh.registry.protocol import view


class Rings:
    """The members on each ring of the membership, in an order that every node derives from their names."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        # Each ring is a sorted list of (position, name).
        self._rings: list[list[tuple[int, str]]] = [[] for _ in range(view.RINGS)]
        self._names: dict[str, None] = {}
        # New members are sorted into the rings only at the next walk, which a mesh without broadcasts never makes.
        self._unplaced: dict[str, None] = {}
        for name in names:
            self.add(name)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __len__(self) -> int:
        return len(self._names)

    def add(self, name: str) -> None:
        if name not in self._names:
            self._names[name] = self._unplaced[name] = None

    def discard(self, name: str) -> None:
        if name in self._unplaced:
            del self._names[name], self._unplaced[name]
        elif name in self._names:
            del self._names[name]
            for ring, position in zip(self._rings, view.ring_positions(name), strict=True):
                del ring[bisect_left(ring, (position, name))]

    def walks(self, name: str, steps: int) -> Iterator[Iterator[str]]:
        """Yield two walks per ring, one in each direction from ``name``. A walk has up to ``steps`` other members."""
        if self._unplaced:
            for number, ring in enumerate(self._rings):
                ring.extend((view.ring_positions(other)[number], other) for other in self._unplaced)
                ring.sort()
        self._unplaced.clear()
        for ring, position in zip(self._rings, view.ring_positions(name), strict=True):
            index = bisect_left(ring, (position, name))
            is_present = index < len(ring) and ring[index] == (position, name)
            own_entries = 1 if is_present else 0
            others = len(ring) - own_entries
            for start, direction in ((index + own_entries, 1), (index - 1, -1)):
                entries = (ring[(start + direction * step) % len(ring)] for step in range(min(steps, others)))
                yield (member for _, member in entries)


# A greeted member has at least this long to answer. Then the next member on the ring is tried as well.
TRY_S: Final = 0.5
# The wait never exceeds this, however slowly other members have answered.
LONGEST_TRY_S: Final = 10.0
# The wait is this multiple of the time that the last answer took.
ANSWER_TIME_FACTOR: Final = 3.0
# Each quick answer shortens the wait to this fraction.
TRY_DECAY: Final = 0.75
# A silent member is greeted again this long after its last greeting. A try longer than ``TRY_S`` adds the difference.
RETRY_S: Final = 5.0
# A walk along a ring ends after this many members. With nine of ten members dead, one node in a million then finds no
# neighbour.
MAX_STEPS: Final = 128


class _Contact(enum.Enum):
    """Whether a member answers. It is a neighbour unless it has been given up.

    TRYING   -> ANSWERED  any message arrives from the member
    TRYING   -> GIVEN_UP  the try ends without an answer, or the connection is lost
    ANSWERED -> GIVEN_UP  the connection is lost
    GIVEN_UP -> ANSWERED  a message arrives after all
    GIVEN_UP -> TRYING    a walk reaches the member after ``retry_at``
    """

    TRYING = "trying"
    ANSWERED = "answered"
    GIVEN_UP = "given_up"


# These aliases avoid enum lookups on the hot path.
_TRYING: Final = _Contact.TRYING
_ANSWERED: Final = _Contact.ANSWERED
_GIVEN_UP: Final = _Contact.GIVEN_UP


class _Candidate(Struct):
    """A member that this node has greeted, or that has greeted this node."""

    contact: _Contact
    # The waits for an answer and for a retry count from this time: that of the greeting, or of the lost connection.
    since: float
    try_s: float = 0.0  # The member has this long to answer. It is 0 if this node has not begun a try.
    we_want: bool = False  # This node has greeted the member, and has not sent a Leave since.
    wants_us: bool = False  # The member has greeted this node, and has not sent a Leave since.

    @property
    def try_ends_at(self) -> float:
        return self.since + self.try_s

    @property
    def retry_at(self) -> float:
        return self.since + self.try_s + RETRY_S - TRY_S


class NeighbourChanges(Struct, frozen=True):
    """The changes that the caller must make, in the order of these fields.

    First send a Leave to the members in ``leave``. Then remove the neighbours in ``drop``. Finally, add the members in
    ``greet`` as neighbours, and send each a HELLO.
    """

    leave: list[str] = field(default_factory=list)
    drop: list[str] = field(default_factory=list)
    greet: list[str] = field(default_factory=list)


class Overlay:
    """Chooses the neighbours of one node: in both directions of each ring, the nearest member that answers.

    The membership needs seconds to remove a dead member, and longer if most members are dead. So a node that gets no
    answer tries the next member on the ring: the living nodes find each other without any agreement. Two nodes are
    neighbours as long as one of them wants the other.

    Each try costs a connection. Where answers are slow because machines are busy, more tries would slow them further.
    So the wait, ``try_s``, follows the time that other members have needed.
    """

    def __init__(
        self,
        node_id: str,
        rings: Rings,
        is_eligible: Callable[[str], bool] = lambda name: True,
        *,
        first_try_s: float = TRY_S,
        min_try_s: float = TRY_S,
        longest_try_s: float = LONGEST_TRY_S,
    ) -> None:
        """Create the overlay of one node.

        ``is_eligible`` tells whether a member can be a neighbour at all. ``first_try_s`` is the wait until the first
        member has answered.
        """
        self.try_s = first_try_s
        self._min_try_s = min_try_s
        self._longest_try_s = max(longest_try_s, first_try_s)
        self.node_id = node_id
        self._rings = rings
        self._is_eligible = is_eligible
        self._candidates: dict[str, _Candidate] = {}
        # The caller must run ``reconcile`` at this time.
        self._reconcile_at: float | None = None

    # -- choosing neighbours -------------------------------------------------------------------------------------------

    def reconcile(self, now: float, slowdown: float = 1.0) -> NeighbourChanges:
        """Walk the rings, and return the necessary changes. An overloaded node's ``slowdown`` stretches new tries."""
        self._reconcile_at = None
        changes = NeighbourChanges()
        wanted: set[str] = set()
        for walk in self._rings.walks(self.node_id, MAX_STEPS):
            wanted.update(self._try_nearest(now, walk, self.try_s * slowdown, changes))
        self._remove_neighbours(now, wanted, changes)
        return changes

    def _try_nearest(self, now: float, walk: Iterable[str], try_s: float, changes: NeighbourChanges) -> list[str]:
        """Walk up to the first member that has answered, and begin at most one try on the way.

        Returns the members that are being tried, and the one that has answered.

        For example, the walk is A, B, C, D. A was given up a moment ago, B and C are new, and D has answered. A is
        skipped, and B is greeted. C is not, because a nearer member is being tried. D stays wanted until B answers.
        """
        trying: list[str] = []
        for name in walk:
            candidate = self._candidates.get(name)
            if candidate is not None and candidate.contact is _ANSWERED:
                return [*trying, name]
            if candidate is not None and now < candidate.try_ends_at:
                # The member was greeted, and still has time to answer.
                trying.append(name)
                self.wait_until(candidate.try_ends_at)
            elif candidate is not None and now < candidate.retry_at:
                # The member did not answer in time. Skip it until it may be greeted again.
                self.wait_until(candidate.retry_at)
            elif not trying and self._is_eligible(name):
                self._candidates[name] = _Candidate(_TRYING, now, try_s, we_want=True)
                changes.greet.append(name)
                trying.append(name)
                self.wait_until(now + try_s)
        return trying

    def _remove_neighbours(self, now: float, wanted: set[str], changes: NeighbourChanges) -> None:
        """Give up the members that have left the mesh, have not answered in time, or are no longer ``wanted``."""
        for name, candidate in list(self._candidates.items()):
            if name not in self._rings:
                # The member has left the mesh.
                del self._candidates[name]
                if candidate.contact is not _GIVEN_UP:
                    changes.drop.append(name)
            elif candidate.contact is _TRYING and now >= candidate.try_ends_at:
                # The member has not answered in time. It gets a Leave, because it may have received the HELLO.
                candidate.contact = _GIVEN_UP
                candidate.we_want = False
                changes.leave.append(name)
                changes.drop.append(name)
            elif candidate.contact is _ANSWERED and candidate.we_want and name not in wanted:
                # No walk reaches the member any more, usually because a nearer one has answered.
                candidate.we_want = False
                changes.leave.append(name)
                if not candidate.wants_us:
                    del self._candidates[name]
                    changes.drop.append(name)

    # -- events from other nodes ---------------------------------------------------------------------------------------

    def heard(self, now: float, name: str) -> bool:
        """Record a message from a member. Returns whether it had been given up, and must be added and greeted again."""
        candidate = self._candidates.get(name)
        if candidate is None or candidate.contact is _ANSWERED:
            return False
        was_given_up = candidate.contact is _GIVEN_UP
        self._answered(now, candidate)
        if was_given_up:
            candidate.we_want = True
        return was_given_up

    def greeted(self, now: float, name: str) -> bool:
        """Process a HELLO. Returns whether its sender must be added as a neighbour."""
        candidate = self._candidates.get(name)
        if candidate is None:
            self._candidates[name] = _Candidate(_ANSWERED, now, wants_us=True)
            self._reconcile_at = now
            return True
        was_given_up = candidate.contact is _GIVEN_UP
        candidate.wants_us = True
        self._answered(now, candidate)
        return was_given_up

    def _answered(self, now: float, candidate: _Candidate) -> None:
        """Mark a member as responsive, and adapt the wait for answers to the time that this member has taken."""
        if candidate.try_s and candidate.contact is not _ANSWERED:
            needed_s = min(ANSWER_TIME_FACTOR * (now - candidate.since), self._longest_try_s)
            self.try_s = max(needed_s, TRY_DECAY * self.try_s, self._min_try_s)
            # The members that were greeted at the same time are probably just as slow.
            for other in self._candidates.values():
                if other.contact is _TRYING:
                    other.try_s = max(other.try_s, needed_s)
        candidate.contact = _ANSWERED
        self._reconcile_at = now

    def left(self, now: float, name: str) -> bool:
        """Process a Leave. Returns whether its sender is no longer a neighbour."""
        candidate = self._candidates.get(name)
        if candidate is None or candidate.contact is _GIVEN_UP:
            return False
        candidate.wants_us = False
        if candidate.we_want:
            return False
        del self._candidates[name]
        self._reconcile_at = now
        return True

    def down(self, now: float, name: str) -> bool:
        """Record a lost connection. Returns whether the member was a neighbour. It is tried again later."""
        candidate = self._candidates.get(name)
        if candidate is None or candidate.contact is _GIVEN_UP:
            return False
        self._candidates[name] = _Candidate(_GIVEN_UP, now)
        self._reconcile_at = now
        return True

    def changed(self, now: float) -> None:
        """Make ``reconcile`` due at once, for example because a member has joined or left."""
        self._reconcile_at = now

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        return self._reconcile_at

    def wait_until(self, until: float) -> None:
        """Make ``reconcile`` due at ``until``, unless it is due earlier."""
        self._reconcile_at = until if self._reconcile_at is None else min(self._reconcile_at, until)
