"""Takes snapshots of a step's arguments, so that ``changes.py`` can detect how the step modifies them.

A *baseline* is a shallow snapshot of one object. An argument gets a baseline for each object that is nested in it.
The snapshot is a ``Contents``: a list or a dict of the object's *items*, which are its elements or attributes and are
also called its parts. Items that have contents themselves are its *children*. So ``[{"a": 1}, 2]`` has two objects (the
list and the dict), and three items.

The caller can limit the cost with ``is_limited``, as it does for steps whose id the user chose. An argument beyond
``MAX_OBJECTS`` or ``MAX_ITEMS`` is then tracked only in part. Two techniques stand in for full snapshots:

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
        """Without ``contents``, the snapshot has only a sample until ``complete`` is called."""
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

    def complete(self) -> Contents:
        """Replace a sample with the object's full earlier contents, or with ``UNKNOWN``. Returns ``contents``.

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

    # False sorts first, so sentinels are read last.
    are_sentinels: bool
    # The next child's rank, as ``_read_most_important`` defines it. It grows by ``parent_rank`` with each child.
    next_rank: int
    # This number is unique, so that sorting never compares the iterators.
    tiebreaker: int
    parent_rank: int
    remaining: Iterator[Any]


class TrackedArgument:
    """The snapshots of the objects in one argument, as far as the limits allow."""

    def __init__(self, argument: Any, is_limited: bool = True) -> None:
        self.baselines: dict[int, Baseline] = {}  # The keys are the objects' ``id()``.
        # If a step changes one of these objects, it has probably changed untracked ones too.
        self.sentinels: set[int] = set()
        # ``_read_most_important`` has visited these objects, including those without contents to copy.
        self._seen: set[int] = set()
        self.is_fully_tracked = self._read_all(argument, is_limited)
        if not self.is_fully_tracked:
            self.baselines.clear()
            self._read_most_important(argument)

    def _read_all(self, argument: Any, is_limited: bool) -> bool:
        """Read one level of nesting at a time. Return false before reading a level that exceeds a limit."""
        parts = [argument]
        items_left = MAX_ITEMS
        while parts:
            level = {}
            for part in parts:
                if type(part) not in SCALARS and id(part) not in self.baselines and has_contents(part):
                    level[id(part)] = part
                    if is_limited and len(self.baselines) + len(level) > MAX_OBJECTS:
                        return False
            items_left -= sum(map(_count_items, level.values()))
            if is_limited and items_left < 0:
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
        items_left = PARTIAL_ITEMS
        only_argument = self._unseen_children([argument])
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

            # Copy all of the object's items if the limit allows it, and otherwise only a sample.
            items = _count_items(value)
            fits = items <= max(items_left, SAMPLE_ITEMS)
            if fits:
                items_left -= items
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
                remaining=self._unseen_children(baseline.contents),
            )
            heappush(queue, children)
        if not queue:
            return

        # The loop has stopped at ``PARTIAL_OBJECTS``. If only sentinels are left unread, all other objects have their
        # baselines. Otherwise, the step could change an unread object unnoticed. To detect that, the objects after the
        # first ``RESTORED_OBJECTS`` become sentinels.
        has_reached_sentinels = min(queue).are_sentinels
        if not has_reached_sentinels:
            self.sentinels.update(islice(self.baselines, RESTORED_OBJECTS, None))

    def _unseen_children(self, contents: Contents) -> Iterator[Any]:
        """Yield the items that may be mutable and were not visited yet, the most useful first.

        The caller may stop at any point. So the last items come first, as many as can be restored. Evenly spaced items
        follow, so that sentinels cover the whole collection, and then all others.
        """
        parts = list(contents.values()) if isinstance(contents, dict) else contents
        if not SCALARS.issuperset(map(type, parts)):
            spread = parts[:: len(parts) // SAMPLE_ITEMS + 1]
            for part in chain(islice(reversed(parts), RESTORED_OBJECTS), spread, parts):
                if id(part) not in self._seen and kind_of(part) is not ObjectKind.IMMUTABLE:
                    yield part
