"""Dots, which identify writes, and the compact set of dots that a copy of a shard has seen (see crdt.py)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from itertools import filterfalse
from typing import Annotated, Final

from msgspec import Meta, Struct

# A write counter fits into a signed 64-bit integer.
WriteCounter = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]

# This limit leaves room for the parts of a replica id: a node's name, "~", and an 8-character suffix.
MAX_REPLICA_ID_CHARS: Final = 104

ReplicaId = Annotated[str, Meta(min_length=1, max_length=MAX_REPLICA_ID_CHARS)]


class Dot(Struct, array_like=True, frozen=True, order=True, gc=False):
    """Identifies one write in a shard, by its replica and that replica's write counter. Dots are never reused."""

    replica_id: ReplicaId
    counter: WriteCounter


# An inclusive range of write counters, as (first, last).
Span = tuple[int, int]
# This is higher than any counter. In a binary search, (first, BEYOND) follows all spans that begin at ``first``.
BEYOND: Final = 1 << 64


class CausalContext:
    """The set of writes (dots) that a replica has seen.

    Each replica numbers its writes. If writes 1, 2, 3, 7 and 8 have arrived from replica A, then ``vector["A"]`` is 3,
    and ``cloud["A"]`` is ``[(7, 8)]``. Storing ranges keeps the set small when many writes arrive out of order.
    """

    __slots__ = ("cloud", "vector")

    def __init__(self, vector: Mapping[str, int] | None = None, cloud: Mapping[str, Iterable[Span]] | None = None):
        # This maps each replica id to a counter. All of that replica's writes up to the counter have been seen.
        self.vector: dict[str, int] = dict(vector or {})
        # These are the counter ranges seen beyond ``vector``. They are sorted, and adjacent ranges are always merged.
        self.cloud: dict[str, list[Span]] = {}
        for replica_id, spans in (cloud or {}).items():
            # A union with nothing sorts the spans, and merges adjacent ones.
            self._set_cloud(replica_id, _union((), spans))

    def covers(self, dot: Dot) -> bool:
        """Whether this write has been seen."""
        replica_id = dot.replica_id
        counter = dot.counter
        if counter <= self.vector.get(replica_id, 0):
            return True
        spans = self.cloud.get(replica_id)
        return spans is not None and _has_span(spans, counter, counter)

    def covers_run(self, first: int, last: Dot) -> bool:
        """Whether all writes of a replica from the counter ``first`` to the dot ``last`` have been seen."""
        if last.counter <= self.vector.get(last.replica_id, 0):
            return True
        return _has_span(self.cloud.get(last.replica_id, ()), first, last.counter)

    def start_of_run(self, dot: Dot) -> int:
        """Return the lowest counter from which all writes of a replica before ``dot`` have been seen."""
        previous = dot.counter - 1
        if previous <= self.vector.get(dot.replica_id, 0):
            return 1
        for first, last in reversed(self.cloud.get(dot.replica_id, ())):
            if first <= previous <= last:
                return first
        return dot.counter

    def ends_with(self, dot: Dot) -> bool:
        """Return whether ``dot`` is the latest write seen from its replica, and no earlier write is missing."""
        return self.vector.get(dot.replica_id) == dot.counter and dot.replica_id not in self.cloud

    def last_of(self, replica_id: str) -> int:
        """Return the highest write counter seen from a replica, or 0 if there is none."""
        spans = self.cloud.get(replica_id)
        if not spans:
            return self.vector.get(replica_id, 0)
        _, last = spans[-1]
        return last

    def add(self, dot: Dot) -> None:
        """Mark a write as seen."""
        replica_id = dot.replica_id
        counter = dot.counter
        last = self.vector.get(replica_id, 0)
        if counter <= last:
            return
        spans = self.cloud.get(replica_id)
        if spans is None and counter == last + 1:
            self.vector[replica_id] = counter
            return
        spans = spans or []
        _insert(spans, counter)
        self._set_cloud(replica_id, spans)

    def join(self, other: CausalContext) -> None:
        """Mark every write in ``other`` as seen."""
        for replica_id, last in other.vector.items():
            if last > self.vector.get(replica_id, 0):
                self.vector[replica_id] = last
                self._set_cloud(replica_id, self.cloud.get(replica_id, []))
        for replica_id, spans in other.cloud.items():
            self._set_cloud(replica_id, _union(self.cloud.get(replica_id, ()), spans))

    def includes(self, other: CausalContext) -> bool:
        """Return whether this context contains every write in ``other``."""
        if other is self:
            return True
        vector = self.vector
        # A vector may have thousands of entries, so the equal ones are skipped without a loop in Python.
        differing = filterfalse(vector.items().__contains__, other.vector.items())
        if any(last > vector.get(replica_id, 0) for replica_id, last in differing):
            return False
        return all(
            last <= vector.get(replica_id, 0) or _has_span(self.cloud.get(replica_id, ()), first, last)
            for replica_id, spans in other.cloud.items()
            for first, last in spans
        )

    def writers_unlike(self, other: CausalContext) -> dict[str, None]:
        """Return this context's replica ids that have another entry, or none, in ``other``."""
        differing = dict(filterfalse(other.vector.items().__contains__, self.vector.items()))
        differing_clouds = [writer for writer, spans in self.cloud.items() if spans != other.cloud.get(writer)]
        return dict.fromkeys((*differing, *differing_clouds))

    def copy(self) -> CausalContext:
        copied = CausalContext(self.vector)
        copied.cloud = {replica_id: list(spans) for replica_id, spans in self.cloud.items()}
        return copied

    @property
    def replica_ids(self) -> tuple[str, ...]:
        """The writers of the dots in this context. An id may appear twice."""
        return (*self.vector, *self.cloud)

    def of_writers(self, replica_ids: Collection[str]) -> CausalContext:
        """Return a copy of this context that has only the dots of these replica ids."""
        copied = CausalContext({writer: self.vector[writer] for writer in replica_ids if writer in self.vector})
        copied.cloud = {writer: list(self.cloud[writer]) for writer in replica_ids if writer in self.cloud}
        return copied

    def without(self, dots: Iterable[Dot]) -> CausalContext:
        """Return a copy of this context without the given dots."""
        holes: dict[str, list[int]] = {}
        for dot in dots:
            holes.setdefault(dot.replica_id, []).append(dot.counter)
        copied = self.copy()
        for replica_id, counters in holes.items():
            # In this order, ``pop`` returns the lowest counter.
            counters.sort(reverse=True)
            remaining_spans: list[Span] = []
            # Treat the vector's entry as the span from 1, and split each span at the counters to remove. The empty
            # spans that this produces are filtered out below.
            for span_first, last in ((1, copied.vector.pop(replica_id, 0)), *copied.cloud.pop(replica_id, ())):
                first = span_first  # The part of the span that is still to be split begins here.
                while counters and counters[-1] <= last:
                    hole = counters.pop()
                    remaining_spans.append((first, hole - 1))
                    first = max(first, hole + 1)
                remaining_spans.append((first, last))
            copied._set_cloud(replica_id, [(first, last) for first, last in remaining_spans if first <= last])
        return copied

    def shortened(self, max_spans: int) -> CausalContext:
        """Return a version of this context that is small enough to send.

        If there are more than ``max_spans`` ranges of out-of-order writes, all of them are left out. This is safe:
        the receiver merely assumes that this node still lacks those writes.
        """
        is_short = sum(map(len, self.cloud.values())) <= max_spans
        return self if is_short else CausalContext(self.vector)

    def _set_cloud(self, replica_id: str, spans: list[Span]) -> None:
        """Store the ranges of writes that have arrived out of order from a replica.

        A range moves into ``vector`` once no earlier write is missing.
        """
        last = self.vector.get(replica_id, 0)
        absorbed = 0
        for span_first, span_last in spans:
            if span_first > last + 1:
                break
            last = max(last, span_last)
            absorbed += 1
        if absorbed:
            self.vector[replica_id] = last
            spans = spans[absorbed:]
        if spans:
            self.cloud[replica_id] = spans
        else:
            self.cloud.pop(replica_id, None)

    def __bool__(self) -> bool:
        return bool(self.vector or self.cloud)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, CausalContext):
            return NotImplemented
        return self.vector == other.vector and self.cloud == other.cloud

    __hash__ = None  # type: ignore[assignment]  # A context is mutable.

    def __repr__(self) -> str:
        return f"Context({self.vector}, {self.cloud})" if self.cloud else f"Context({self.vector})"


def _has_span(spans: list[Span] | tuple[()], first: int, last: int) -> bool:
    """Whether one of the sorted ``spans`` contains all counters from ``first`` to ``last``."""
    position = bisect_right(spans, (first, BEYOND))
    if position == 0:
        return False
    _, span_last = spans[position - 1]
    return span_last >= last


def _insert(spans: list[Span], counter: int) -> None:
    """Add the number ``counter`` to the sorted ranges in ``spans``, in place. This is faster than ``_union``."""
    position = bisect_right(spans, (counter, BEYOND))
    # The new span absorbs each neighbour that it touches, and replaces ``spans[start:end]``.
    first = last = counter
    start = end = position
    if position > 0:
        left_first, left_last = spans[position - 1]
        if left_last >= counter:
            return
        if left_last == counter - 1:
            first = left_first
            start -= 1
    if position < len(spans):
        right_first, right_last = spans[position]
        if right_first == counter + 1:
            last = right_last
            end += 1
    spans[start:end] = [(first, last)]


def _union(some: Iterable[Span], others: Iterable[Span]) -> list[Span]:
    found: list[Span] = []
    for first, last in sorted((*some, *others)):
        if found:
            previous_first, previous_last = found[-1]
            if first <= previous_last + 1:
                found[-1] = (previous_first, max(previous_last, last))
                continue
        found.append((first, last))
    return found
