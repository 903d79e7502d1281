"""Takes snapshots of a step's arguments, so that ``changes.py`` can detect how the step modifies them.

A *baseline* is a shallow snapshot of one object. An argument gets a baseline for each object that is nested in it.

For a step with an explicit id, the cost is limited, however large the arguments are. An argument that exceeds
``MAX_OBJECTS`` or ``MAX_ITEMS`` is tracked only in part. Two techniques then stand in for full snapshots:

- Of a collection with too many items, the baseline has only the size and a *sample* of the items. If the sample is
  unchanged later, the step is assumed to have at most appended items, which a replay can restore.
- Of too many nested objects, only some get a baseline. The most important ones can be restored. The others are
  *sentinels*: a change to one shows that untracked objects have probably changed too, which a replay cannot restore.

For example, a list of a million dicts gets a sample of about 64 items, and the dicts in that sample become sentinels.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from zmesh.serialization.recording.contents import (
    ABSENT,
    SCALARS,
    Contents,
    ObjectKind,
    contents_of,
    has_contents,
    is_same,
    kind_of,
)

# An argument within both limits is tracked in full. They are generous, because a missed change is a wrong result.
MAX_OBJECTS: Final = 16_000
MAX_ITEMS: Final = 150_000
# This many bytes of a buffer count as one item.
BYTES_PER_ITEM: Final = 32
# A larger argument gets these lower limits, because steps usually only read such an argument.
PARTIAL_OBJECTS: Final = 500
PARTIAL_ITEMS: Final = 25_000
# Of an argument that exceeds ``PARTIAL_OBJECTS``, only this many objects are restored. The others are sentinels.
RESTORED_OBJECTS: Final = 50
# A collection that exceeds ``PARTIAL_ITEMS`` is compared by its size and by a sample of this many items.
SAMPLE_ITEMS: Final = 64
# This replaces the earlier contents of a sampled collection that has changed in any way other than by appending.
UNKNOWN: Final[Contents] = [ABSENT]


class Baseline:
    """A snapshot of an object that was passed to a running step. It is used to detect changes to the object."""

    __slots__ = ("_size", "contents", "has_advanced", "is_complete", "is_optional", "is_shared", "value", "watches")

    def __init__(self, value: Any, contents: Contents | None = None) -> None:
        """Without ``contents``, the snapshot has only a sample until ``load`` is called."""
        self.value = value
        # While this is false, ``contents`` is only a sample, and ``_size`` is the collection's original size.
        self.is_complete = contents is not None
        self._size = 0 if self.is_complete else _size_of(value)
        self.contents = _sample_of(value, self._size) if contents is None else contents
        # This is true if a replay may skip a change to the object, as it may for an API client's internal state.
        self.is_optional = False
        # This is true if two steps have had the object in their arguments at the same time.
        self.is_shared = False
        # This is true if ``contents`` includes the changes of a concurrent step.
        self.has_advanced = False
        # This ordered set has the ``ArgumentWatch`` of each step that uses this snapshot.
        self.watches: dict[Any, None] = {}

    def may_have_changed(self) -> bool:
        """Whether a full comparison is needed. Only a sampled collection can be ruled out without one."""
        return self.is_complete or _size_of(self.value) != self._size or not self._has_same_sample()

    def _has_same_sample(self) -> bool:
        return _size_of(self.value) >= self._size and is_same(self.contents, _sample_of(self.value, self._size))

    def load(self) -> Contents:
        """Return the object's complete contents from when the step began, or ``UNKNOWN``.

        If only a sample was taken and still matches, assume that items were at most appended. The earlier contents are
        then the collection's first items.
        """
        if not self.is_complete:
            self.contents = _first_items(self.value, self._size) if self._has_same_sample() else UNKNOWN
            self.is_complete = True
        return self.contents


def _size_of(value: Any) -> int:
    """Return the number of bytes in a buffer, or of items in a collection. An instance has the size 0."""
    if kind_of(value) in (ObjectKind.INSTANCE, ObjectKind.OTHER):
        return 0
    return int(value.nbytes) if hasattr(value, "nbytes") else len(value)


def _count_items(value: Any) -> int:
    if type(value) in (dict, list):
        return len(value)
    return _size_of(value) // (BYTES_PER_ITEM if kind_of(value) is ObjectKind.BUFFER else 1)


def _sample_of(value: Any, size: int) -> Contents:
    """Return some of the first ``size`` items, by key or index.

    Another thread may be changing the collection, so the items are copied by one built-in call, not in a Python loop.
    """
    if isinstance(value, list | tuple | bytearray):
        # Take evenly spaced items, going backwards from the last one.
        stride = size // SAMPLE_ITEMS + 1
        spread = slice(size - 1, None, -stride)
        return dict(zip(range(size)[spread], value[spread], strict=False))
    if isinstance(value, dict | deque):
        # Take the last items, but skip those that were appended since the collection had ``size`` items.
        added = max(len(value) - size, 0)
        items = value.items() if isinstance(value, dict) else value
        last = list(islice(reversed(items), added, added + SAMPLE_ITEMS))
        if isinstance(value, dict):
            return dict(last)
        return dict(zip(reversed(range(size)), last, strict=False))
    if isinstance(value, set):
        return {"size": len(value)} | dict.fromkeys(islice(value, SAMPLE_ITEMS))
    # The value is a ``memoryview`` or a NumPy array.
    flat = value.cast("B") if isinstance(value, memoryview) else value.flat
    stride = size // value.itemsize // SAMPLE_ITEMS + 1
    return [*value.shape, flat[::stride].tobytes()]


def _first_items(value: Any, size: int) -> Contents:
    if isinstance(value, dict):
        return dict(islice(value.items(), size))
    if isinstance(value, deque):
        return list(islice(value, size))
    return contents_of(value if _size_of(value) == size else value[:size])


class _UnreadChildren(NamedTuple):
    """The children of one object that have no snapshot yet. These tuples sort in the order in which they are read."""

    are_sentinels: bool
    next_rank: int
    tiebreaker: int
    parent_rank: int
    remaining: Iterator[Any]


class TrackedArgument:
    """The snapshots of the objects in one argument, as far as the limits allow."""

    def __init__(self, argument: Any, is_limited: bool = True) -> None:
        self.baselines: dict[int, Baseline] = {}  # The keys are the objects' ``id()``.
        # If a step changes one of these objects, it has probably changed untracked ones too.
        self.sentinels: set[int] = set()
        self._seen: set[int] = set()
        self.is_fully_tracked = self._read_all(argument, is_limited)
        if not self.is_fully_tracked:
            self.baselines.clear()
            self._read_most_important(argument)

    def _read_all(self, argument: Any, is_limited: bool) -> bool:
        """Read one level of nesting at a time. Return false before reading a level that exceeds a limit."""
        parts = [argument]
        room = MAX_ITEMS
        while parts:
            level = {}
            for part in parts:
                if type(part) not in SCALARS and id(part) not in self.baselines and has_contents(part):
                    level[id(part)] = part
                    if is_limited and len(self.baselines) + len(level) > MAX_OBJECTS:
                        return False
            room -= sum(map(_count_items, level.values()))
            if is_limited and room < 0:
                return False
            parts = []
            for key, value in level.items():
                contents = contents_of(value)
                self.baselines[key] = Baseline(value, contents)
                parts += contents.values() if isinstance(contents, dict) else contents
        return True

    def _read_most_important(self, argument: Any) -> None:
        """Take snapshots of the most important objects of a large argument, in the order of increasing *rank*.

        The argument has rank 1, and the Nth child of an object has N times that object's rank. Children are counted
        from the end. This favors outer objects and a chat's latest messages, and keeps one large attribute from
        crowding out the others. For example, the last three children of an object of rank 2 have the ranks 2, 4 and 6.
        """
        room = PARTIAL_ITEMS
        only_argument = self._mutable_parts([argument])
        queue = [
            _UnreadChildren(are_sentinels=False, next_rank=1, tiebreaker=0, parent_rank=1, remaining=only_argument)
        ]
        while queue and len(self._seen) <= PARTIAL_OBJECTS:
            # Take the object with the lowest rank, and put its siblings back with the next higher rank.
            is_sentinel, rank, tiebreaker, parent_rank, siblings = heappop(queue)
            value = next(siblings, None)
            if value is None:
                continue
            self._seen.add(id(value))
            heappush(queue, _UnreadChildren(is_sentinel, rank + parent_rank, tiebreaker, parent_rank, siblings))
            if not has_contents(value):
                continue

            # Copy all of the object's items if there is room, and otherwise only a sample.
            items = _count_items(value)
            fits = items <= max(room, SAMPLE_ITEMS)
            if fits:
                room -= items
                baseline = Baseline(value, contents_of(value))
            else:
                baseline = Baseline(value)
            self.baselines[id(value)] = baseline
            if is_sentinel:
                self.sentinels.add(id(value))

            children = _UnreadChildren(
                are_sentinels=is_sentinel or not fits,
                next_rank=rank,
                tiebreaker=len(self._seen),
                parent_rank=rank,
                remaining=self._mutable_parts(baseline.contents),
            )
            heappush(queue, children)
        if not queue:
            return

        # The limit has left some objects untracked, so sentinels are needed. Those are read last. If the loop has not
        # reached them, all but the most important objects become sentinels.
        has_reached_sentinels = min(queue).are_sentinels
        if not has_reached_sentinels:
            self.sentinels.update(islice(self.baselines, RESTORED_OBJECTS, None))

    def _mutable_parts(self, contents: Contents) -> Iterator[Any]:
        """Yield the last parts first, then some that are spread evenly from the start, and then all others."""
        parts = list(contents.values()) if isinstance(contents, dict) else contents
        if not SCALARS.issuperset(map(type, parts)):
            spread = parts[:: len(parts) // SAMPLE_ITEMS + 1]
            for part in chain(islice(reversed(parts), RESTORED_OBJECTS), spread, parts):
                if id(part) not in self._seen and kind_of(part) is not ObjectKind.IMMUTABLE:
                    yield part
