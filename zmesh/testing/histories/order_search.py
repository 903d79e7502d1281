"""Searches for a sequential order of concurrent operations that explains all their results.

Suppose that ``Put("x", 1)`` runs from time 1 to 4, and a ``Get("x")`` from time 2 to 3 returns 1. The search goes to
the first *return*, that of the Get at time 3. The Get must have taken effect by then, but does not fit the initial
state. So the search tries each write that is in progress, finds that the Get fits after the Put, and moves on.

This is the backtracking of Wing and Gong ("Testing and verifying concurrent objects", 1993), with two improvements by
Lowe ("Testing for linearizability", 2017): the search remembers the states that it has reached, and applies an
operation only when a result demands it.

An operation of unknown outcome is *optional*: it may take effect at any time after its start, or never. Three more
rules keep the search small despite those:

- An operation that changes nothing takes effect as soon as it can, because that rules out no order.
- Optional operations are tried last. A state that was already reached with fewer of them is not tried again.
- An optional operation is never directly followed by an overwrite, because it could as well be left out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import chain, count
from typing import Any, NamedTuple

from msgspec import Struct

from zmesh.testing.histories.operations import Operation
from zmesh.testing.histories.store_models import IMPOSSIBLE, Effect, Model


class _Return(Struct):
    """The end of an operation, which must have taken effect by then."""

    operation: Operation
    # This bit stands for the operation in ``_SearchState.applied_bits``.
    bit: int
    # These operations were in progress at that time, each with its bit. They include the operation itself, which comes
    # first in its list. The reads change nothing.
    reads: list[tuple[int, Operation]]
    writes: list[tuple[int, Operation]]
    # This many optional operations had started by then.
    started_optionals: int


class _Order(NamedTuple):
    """An order as a linked list: its last operation, and those before it."""

    last: Operation
    before: _Order | None


class _SearchState(NamedTuple):
    """The beginning of an order, and the state of the model after it."""

    # The operations of all returns before this index have taken effect.
    position: int
    # This bit set has the operations that return later, but have taken effect already.
    applied_bits: int
    # This bit set has the optional operations that have taken effect.
    optional_bits: int
    state: Any
    # The last operation was optional, and no other has observed its effect yet.
    is_unobserved: bool
    order: _Order | None


class OrderSearch:
    """Looks for an order that explains all results.

    Each ``required`` operation took effect between its start and its end. An ``optional`` one took effect at any time
    after its start, or never. The search walks through the *returns*, the ends of the required operations, in time
    order. At each return, it tries the ways in which the operations then in progress can extend the order.
    """

    def __init__(self, model: Model, required: Sequence[Operation], optional: Iterable[Operation], limit: int) -> None:
        """Prepare a search that may call ``model.step`` about ``limit`` times."""
        # This many steps of the model are left.
        self.steps_left = limit
        # No order has got past the return at this position. The model could be in any of ``furthest_states`` there.
        self.furthest_position = -1
        self.furthest_states: dict[Hashable, None] = {}
        self._model = model
        self._optional = sorted(
            (operation for operation in optional if model.effect(operation) is not Effect.NONE),
            key=lambda operation: operation.started_at,
        )
        self._overwrites = self._list_overwrites(required)
        # This caches the results of ``_changes_of``.
        self._changes: dict[Any, list[tuple[int, Any]]] = {}
        self._duplicates = list(self._earlier_duplicates())
        self._returns = list(self._returns_of(required))
        # This maps (position, applied_bits, state) to each value of ``optional_bits`` with which it was reached.
        self._seen: dict[tuple[int, int, Any], list[int]] = {}
        # ``_push`` explains the order of this priority queue.
        self._heap: list[tuple[int, int, int, int, _SearchState]] = []
        self._serial = count()
        self._found: _Order | None = None

    # -- the search and its results ------------------------------------------------------------------------------------

    def run(self) -> bool | None:
        """Whether there is an order; None if the limit was reached."""
        start = _SearchState(
            position=0, applied_bits=0, optional_bits=0, state=self._model.initial, is_unobserved=False, order=None
        )
        is_complete = self._visit(start)
        if is_complete:
            return True
        while self._heap:
            if self.steps_left <= 0:
                return None
            _, _, is_second_visit, _, current = heappop(self._heap)
            expand = self._try_optional if is_second_visit else self._try_writes
            is_complete = expand(current)
            if is_complete:
                return True
        return False

    @property
    def stuck_at(self) -> Operation | None:
        """The operation whose result no order explains, if ``run`` has found none."""
        if 0 <= self.furthest_position < len(self._returns):
            return self._returns[self.furthest_position].operation
        return None

    @property
    def order(self) -> list[Operation]:
        """The order that ``run`` has found."""
        operations = []
        order = self._found
        while order is not None:
            operations.append(order.last)
            order = order.before
        return operations[::-1]

    # -- extending an order --------------------------------------------------------------------------------------------

    def _visit(self, current: _SearchState) -> bool:
        """Queue a search state, unless an equivalent one was seen. Returns whether the order is complete."""
        current = self._apply_reads(current)
        position, applied_bits, optional_bits, state, _, order = current
        if position >= self.furthest_position:
            if position > self.furthest_position:
                self.furthest_position = position
                self.furthest_states = {}
            self.furthest_states[state] = None
        if position == len(self._returns):
            self._found = order
            return True
        known = self._seen.setdefault((position, applied_bits, state), [])
        # Skip a state that was already reached with a subset of these optional operations.
        if any(fewer & optional_bits == fewer for fewer in known):
            return False
        known.append(optional_bits)
        self._push(current, is_second_visit=False)
        return False

    def _apply_reads(self, current: _SearchState) -> _SearchState:
        """Apply every read that fits the current state, and move past each return whose operation has taken effect."""
        position, applied_bits, optional_bits, state, is_unobserved, order = current
        advance = self._model.step
        while position < len(self._returns):
            end = self._returns[position]
            for bit, operation in end.reads:
                if not applied_bits & bit:
                    self.steps_left -= 1
                    if advance(state, operation) is not IMPOSSIBLE:
                        applied_bits |= bit
                        order = _Order(operation, order)
                        is_unobserved = False
            if not applied_bits & end.bit:
                break
            # The operation has returned, so its bit is free for a later one.
            applied_bits &= ~end.bit
            position += 1
        return _SearchState(position, applied_bits, optional_bits, state, is_unobserved, order)

    def _push(self, current: _SearchState, is_second_visit: bool) -> None:
        """Queue a state. The furthest state is expanded first, and among equals the one with the fewest optionals.

        A state's first visit tries the required writes, and its second visit tries the optional operations.
        """
        costs = current.optional_bits.bit_count()
        if is_second_visit:
            costs += 1
        heappush(self._heap, (-current.position, costs, is_second_visit, next(self._serial), current))

    def _try_writes(self, current: _SearchState) -> bool:
        """Try each required write that is in progress as the next operation. Returns whether an order is complete."""
        position, applied_bits, optional_bits, state, is_unobserved, order = current
        for bit, operation in self._returns[position].writes:
            if applied_bits & bit:
                continue
            # An optional operation that is overwritten before anyone has observed it could as well be left out.
            if is_unobserved and self._model.effect(operation) is Effect.OVERWRITE:
                continue
            self.steps_left -= 1
            after = self._model.step(state, operation)
            if after is IMPOSSIBLE:
                continue
            extended = _SearchState(
                position, applied_bits | bit, optional_bits, after, is_unobserved=False, order=_Order(operation, order)
            )
            is_complete = self._visit(extended)
            if is_complete:
                return True
        if self._optional:
            self._push(current, is_second_visit=True)
        return False

    def _try_optional(self, current: _SearchState) -> bool:
        """Try each unused optional operation as the next one. Of identical operations, only the first is tried."""
        position, applied_bits, optional_bits, state, is_unobserved, order = current
        started = self._returns[position].started_optionals
        # The loop skips most operations. Eight skips count as one step, so that the limit also bounds that time.
        self.steps_left -= started // 8
        overwriting = () if is_unobserved else self._overwrites
        for number, after in chain(self._changes_of(state), overwriting):
            is_applied = optional_bits & (1 << number)
            if number >= started or is_applied:
                continue
            duplicate = self._duplicates[number]
            if duplicate is not None and not optional_bits & (1 << duplicate):
                continue
            self.steps_left -= 1
            order_after = _Order(self._optional[number], order)
            extended = _SearchState(
                position, applied_bits, optional_bits | (1 << number), after, is_unobserved=True, order=order_after
            )
            is_complete = self._visit(extended)
            if is_complete:
                return True
        return False

    def _changes_of(self, state: Any) -> list[tuple[int, Any]]:
        """Return (index, new state) for each optional operation that changes ``state``, except for overwrites."""
        changes = self._changes.get(state)
        if changes is None:
            self.steps_left -= len(self._optional)
            afters = [
                (number, self._model.step(state, operation))
                for number, operation in enumerate(self._optional)
                if self._model.effect(operation) is not Effect.OVERWRITE
            ]
            changes = [(number, after) for number, after in afters if after is not IMPOSSIBLE and after != state]
            self._changes[state] = changes
        return changes

    # -- tables that the constructor prepares --------------------------------------------------------------------------

    def _returns_of(self, required: Sequence[Operation]) -> Iterable[_Return]:
        """Yield the ends of the required operations in time order, each with the operations then in progress.

        An operation holds a bit of ``_SearchState.applied_bits`` from its start to its end. The bit is then reused.
        """
        # Each event is (time, is_end, index), so starts sort before the ends at the same time.
        events = [(operation.started_at, False, number) for number, operation in enumerate(required)]
        events += [(operation.ended_at, True, number) for number, operation in enumerate(required)]
        events.sort()
        starts = [operation.started_at for operation in self._optional]
        is_read = [self._model.effect(operation) is Effect.NONE for operation in required]
        bits: dict[int, int] = {}
        free: list[int] = []
        for at, is_end, number in events:
            if not is_end:
                bits[number] = free.pop() if free else 1 << len(bits)
                continue
            in_progress = [number, *(other for other in bits if other != number)]
            reads = [(bits[n], required[n]) for n in in_progress if is_read[n]]
            writes = [(bits[n], required[n]) for n in in_progress if not is_read[n]]
            yield _Return(required[number], bits[number], reads, writes, bisect_right(starts, at))
            free.append(bits.pop(number))

    def _list_overwrites(self, required: Sequence[Operation]) -> list[tuple[int, Any]]:
        """Return (index, new state) for each optional operation that overwrites the state, in the order to try them."""
        model = self._model
        overwrites = [
            (number, model.step(model.initial, operation))
            for number, operation in enumerate(self._optional)
            if model.effect(operation) is Effect.OVERWRITE
        ]
        results = dict.fromkeys(operation.result for operation in required)
        # Each operation can be used only once, so those whose value a read will need are tried last.
        unread = [(number, state) for number, state in overwrites if state not in results]
        read = [(number, state) for number, state in overwrites if state in results]
        return unread + read

    def _earlier_duplicates(self) -> Iterable[int | None]:
        """For each optional operation, the last one before it that does the same."""
        latest: dict[Any, int] = {}
        for number, operation in enumerate(self._optional):
            identity = operation.client, operation.call, operation.result
            yield latest.get(identity)
            latest[identity] = number
