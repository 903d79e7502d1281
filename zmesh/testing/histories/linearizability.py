"""Checks that one sequential order of a history's operations explains all their results, and respects real time.

A ``Model`` says how the store behaves when operations run one at a time. The history is split into independent parts,
usually one per key. For each part, ``OrderSearch`` looks for an order that the model accepts. If there is none,
``explain`` reduces the part to a small counterexample.

An operation that has returned a result is *required*: it took effect between its start and its end. One whose outcome
is unknown is *optional*. Failed operations are ignored.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import chain, count
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.testing.histories.operations import (
    FAILED,
    UNKNOWN,
    Acquire,
    Answer,
    CompareAndSet,
    Delete,
    Get,
    Operation,
    Put,
    Release,
    Verdict,
)

# This many steps of a model take about ten seconds.
SEARCH_LIMIT: Final = 3_000_000


@exported_from("zmesh.testing.histories")
def check_linearizability(
    operations: Iterable[Operation], model: Model | None = None, *, limit: int = SEARCH_LIMIT
) -> Verdict:
    """Check that each operation appears to take effect at one instant between its start and its end.

    ``model`` says what the store does; by default it has a value under each key. After ``limit`` steps of the model the
    answer is undecided, unless another part of the history shows a violation.
    """
    model = model or RegisterModel()
    undecided: list[str] = []
    for part, (required, optional) in _parts(operations, model).items():
        search = OrderSearch(model, required, optional, limit)
        found = search.run()
        limit = search.left
        if found is False and search.stuck_at is not None:
            text, chosen = explain(model, part, required, optional, search.stuck_at)
            return Verdict(Answer.VIOLATED, text, chosen)
        if found is None:
            undecided.append(f"{part!r}")
            limit = 0
    if undecided:
        return Verdict(
            Answer.UNDECIDED, f"there were too many possible orderings to check for {', '.join(undecided[:10])}"
        )
    return Verdict(Answer.HOLDS)


def _parts(operations: Iterable[Operation], model: Model) -> dict[Hashable, tuple[list[Operation], list[Operation]]]:
    """Group the operations by the part of the store. Each part gets those that took effect, and those that may have."""
    parts: dict[Hashable, tuple[list[Operation], list[Operation]]] = {}
    for operation in operations:
        if operation.result is not FAILED:
            required, optional = parts.setdefault(model.part(operation.call), ([], []))
            if operation.result is UNKNOWN:
                optional.append(operation)
            else:
                required.append(operation)
    return parts


# -- models: what an object would do if clients came one after the other -----------------------------------------------


@exported_from("zmesh.testing.histories")
class _Impossible(enum.Enum):
    IMPOSSIBLE = "impossible"


IMPOSSIBLE: Final = _Impossible.IMPOSSIBLE


@exported_from("zmesh.testing.histories")
class Effect(enum.Enum):
    """What an operation with its result does to any state. Knowing it makes the search faster."""

    NONE = "none"
    CHANGE = "change"
    OVERWRITE = "overwrite"  # The operation is possible in every state, and always leads to the same one.


@exported_from("zmesh.testing.histories")
class Model:
    """The sequential specification of a store: what it does when operations run one at a time.

    Override ``initial`` and ``step``, and the others if you can: they make the search faster.
    """

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> Any:
        """The state after the operation, or ``IMPOSSIBLE`` if it cannot have that result in this state.

        For the result ``UNKNOWN`` any result will do.
        """
        raise NotImplementedError

    def part(self, call: Any) -> Hashable:
        """The part of the store that a call concerns. Parts are independent, and are checked one by one."""
        return call.key  # type: ignore[no-any-return]  # calls are of any class

    def effect(self, operation: Operation) -> Effect:
        """Classify the operation as a read, a change or an overwrite. ``CHANGE`` is always a safe answer."""
        return Effect.CHANGE


@exported_from("zmesh.testing.histories")
class RegisterModel(Model):
    """A value under each key, None where there is none: ``Put``, ``Get``, ``Delete`` and ``CompareAndSet``."""

    def step(self, state: Any, operation: Operation) -> Any:
        """See ``Model``."""
        call = operation.call
        result = operation.result
        match call:
            case Put():
                return call.value
            case Get():
                return state if result is UNKNOWN or result == state else IMPOSSIBLE
            case Delete():
                existed = state is not None
                return None if result in (UNKNOWN, None, existed) else IMPOSSIBLE
            case CompareAndSet():
                matches = state == call.expected
                if result not in (UNKNOWN, matches):
                    return IMPOSSIBLE
                return call.value if matches else state
        raise UsageError(f"the linearizability checker's model of a register does not support {call}")

    def effect(self, operation: Operation) -> Effect:
        """See ``Model``."""
        call = operation.call
        result = operation.result
        if isinstance(call, Get) or result is False:
            return Effect.NONE
        is_always_possible = isinstance(call, Put) or (isinstance(call, Delete) and result is not True)
        return Effect.OVERWRITE if is_always_possible else Effect.CHANGE


@exported_from("zmesh.testing.histories")
class LockState(NamedTuple):
    """A lock's holder, and the last fencing token known to be issued. ``is_known`` says that it is the holder's."""

    client: str | None
    token: float
    is_known: bool


@exported_from("zmesh.testing.histories")
class LockModel(Model):
    """A lock under each key, with growing fencing tokens.

    The calls are ``Acquire`` and ``Release``. The holder may acquire its lock again.
    """

    initial = LockState(None, float("-inf"), False)

    def step(self, state: LockState, operation: Operation) -> Any:
        """See ``Model``."""
        match operation.call:
            case Acquire():
                return self._acquire(state, operation.client, operation.result)
            case Release():
                had_it = state.client == operation.client
                if operation.result not in (UNKNOWN, had_it):
                    return IMPOSSIBLE
                return LockState(None, state.token, False) if had_it else state
        raise UsageError(f"the linearizability checker's model of a lock does not support {operation.call}")

    def _acquire(self, state: LockState, client: str, result: Any) -> Any:
        if result is UNKNOWN:
            return LockState(client, state.token, False) if state.client is None else state
        if result is None:
            return state if state.client not in (None, client) else IMPOSSIBLE
        if state.client not in (None, client):
            return IMPOSSIBLE
        is_reacquired = state.client == client and state.is_known
        fits = (result == state.token) if is_reacquired else (result > state.token)
        return LockState(client, result, True) if fits else IMPOSSIBLE

    def effect(self, operation: Operation) -> Effect:
        """See ``Model``."""
        is_refusal = operation.result is False or (isinstance(operation.call, Acquire) and operation.result is None)
        return Effect.NONE if is_refusal else Effect.CHANGE


# -- the search for an order of operations that explains all their results ---------------------------------------------

# Wing and Gong ("Testing and verifying concurrent objects", 1993) try orders with backtracking. Lowe ("Testing for
# linearizability", 2017) remembers which states were reached with which operations done, and lets each operation take
# effect only when a result demands it. This search does both. An operation of unknown outcome is *optional*: it may
# take effect at any time after its start, or never. Three more rules keep the search small despite those:
#
# - An operation that changes nothing takes effect as soon as it can: no order is lost by that.
# - Optional operations are tried last. A state that was already reached with fewer of them is not tried again.
# - If an optional operation is directly overwritten by another optional one, the first is left out.


class _Return(Struct):
    """The end of an operation, which must have taken effect by then."""

    operation: Operation
    # This bit stands for the operation in ``_SearchState.done``.
    bit: int
    # These operations were in progress at that time, each with its bit. They include the operation itself, which comes
    # first in its list. The reads change nothing.
    reads: list[tuple[int, Operation]]
    writes: list[tuple[int, Operation]]
    # This many optional operations had started by then.
    optional: int


class _Order(NamedTuple):
    """An order as a linked list: its last operation, and those before it."""

    last: Operation
    before: _Order | None


class _SearchState(NamedTuple):
    """A partial order of operations, and the state of the model after it."""

    # The operations of all returns before this index have taken effect.
    step: int
    # This bit set has the operations that return later, but have taken effect already.
    done: int
    # This bit set has the optional operations that have taken effect.
    used: int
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
        self.left = limit
        # No order has got past the return with this index. ``states`` has the states that were possible there.
        self.furthest = -1
        self.states: dict[Hashable, None] = {}
        self._model = model
        self._optional = sorted(
            (operation for operation in optional if model.effect(operation) is not Effect.NONE),
            key=lambda operation: operation.started_at,
        )
        # Each optional operation that overwrites the state is listed as (index, new state).
        self._overwriting = [
            (number, model.step(model.initial, operation))
            for number, operation in enumerate(self._optional)
            if model.effect(operation) is Effect.OVERWRITE
        ]
        results = dict.fromkeys(operation.result for operation in required)
        # States that some operation has read are tried last, because they may be needed later.
        self._overwriting.sort(key=lambda change: change[1] in results)
        # This caches the results of ``_changes_of``.
        self._changes: dict[Any, list[tuple[int, Any]]] = {}
        self._duplicates = list(self._earlier_duplicates())
        self._returns = list(self._returns_of(required))
        # This maps (step, done, state) to each value of ``used`` with which it was reached.
        self._seen: dict[tuple[int, int, Any], list[int]] = {}
        # ``_push`` explains the order of this priority queue.
        self._heap: list[tuple[int, int, int, int, _SearchState]] = []
        self._serial = count()
        self._found: _Order | None = None

    def run(self) -> bool | None:
        """Whether there is an order; None if the limit was reached."""
        if self._visit(
            _SearchState(step=0, done=0, used=0, state=self._model.initial, is_unobserved=False, order=None)
        ):
            return True
        while self._heap:
            if self.left <= 0:
                return None
            _, _, is_second_visit, _, current = heappop(self._heap)
            expand = self._try_optional if is_second_visit else self._try_writes
            if expand(current):
                return True
        return False

    @property
    def stuck_at(self) -> Operation | None:
        """The operation whose result no order explains, if ``run`` has found none."""
        return self._returns[self.furthest].operation if 0 <= self.furthest < len(self._returns) else None

    @property
    def order(self) -> list[Operation]:
        """The order that ``run`` has found."""
        operations = []
        order = self._found
        while order is not None:
            operations.append(order.last)
            order = order.before
        return operations[::-1]

    def _returns_of(self, required: Sequence[Operation]) -> Iterable[_Return]:
        """Yield the ends of the required operations in time order, each with the operations then in progress.

        An operation holds a bit of ``_SearchState.done`` from its start to its end. The bit is then reused.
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

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _visit(self, current: _SearchState) -> bool:
        """Queue a partial order, unless an equivalent one was seen. Returns whether the order is complete."""
        current = self._apply_reads(current)
        step, done, used, state, _, order = current
        if step >= self.furthest:
            if step > self.furthest:
                self.furthest = step
                self.states = {}
            self.states[state] = None
        if step == len(self._returns):
            self._found = order
            return True
        known = self._seen.setdefault((step, done, state), [])
        # Skip a state that was already reached with a subset of these optional operations.
        if any(fewer & used == fewer for fewer in known):
            return False
        known.append(used)
        self._push(current, is_second_visit=False)
        return False

    def _push(self, current: _SearchState, is_second_visit: bool) -> None:
        """Queue a state. The furthest state is expanded first, and among equals the one with the fewest optionals.

        A state's first visit tries the required writes, and its second visit tries the optional operations.
        """
        costs = current.used.bit_count()
        if is_second_visit:
            costs += 1
        heappush(self._heap, (-current.step, costs, is_second_visit, next(self._serial), current))

    def _apply_reads(self, current: _SearchState) -> _SearchState:
        """Apply every read that fits the current state, and move past each return whose operation has taken effect."""
        step, done, used, state, is_unobserved, order = current
        advance = self._model.step
        while step < len(self._returns):
            end = self._returns[step]
            for bit, operation in end.reads:
                if not done & bit:
                    self.left -= 1
                    if advance(state, operation) is not IMPOSSIBLE:
                        done |= bit
                        order = _Order(operation, order)
                        is_unobserved = False
            if not done & end.bit:
                break
            done &= ~end.bit
            step += 1
        return _SearchState(step, done, used, state, is_unobserved, order)

    def _try_writes(self, current: _SearchState) -> bool:
        """Let each operation that must take effect do so now, one at a time."""
        step, done, used, state, is_unobserved, order = current
        for bit, operation in self._returns[step].writes:
            if done & bit:
                continue
            # An optional operation that is overwritten before anyone has observed it could as well be left out.
            if is_unobserved and self._model.effect(operation) is Effect.OVERWRITE:
                continue
            self.left -= 1
            after = self._model.step(state, operation)
            if after is IMPOSSIBLE:
                continue
            if self._visit(_SearchState(step, done | bit, used, after, False, _Order(operation, order))):
                return True
        if self._optional:
            self._push(current, is_second_visit=True)
        return False

    def _try_optional(self, current: _SearchState) -> bool:
        """Try each unused optional operation as the next one. Of identical operations, only the first is tried."""
        step, done, used, state, is_unobserved, order = current
        started = self._returns[step].optional
        # Most optional operations are skipped, but that takes time too.
        self.left -= started // 8
        overwriting = () if is_unobserved else self._overwriting
        for number, after in chain(self._changes_of(state), overwriting):
            if number >= started or used & (1 << number):
                continue
            duplicate = self._duplicates[number]
            if duplicate is not None and not used & (1 << duplicate):
                continue
            self.left -= 1
            order_after = _Order(self._optional[number], order)
            if self._visit(_SearchState(step, done, used | 1 << number, after, True, order_after)):
                return True
        return False

    def _changes_of(self, state: Any) -> list[tuple[int, Any]]:
        """Return (index, new state) for each optional operation that changes ``state``, except for overwrites."""
        changes = self._changes.get(state)
        if changes is None:
            self.left -= len(self._optional)
            afters = [
                (number, self._model.step(state, operation))
                for number, operation in enumerate(self._optional)
                if self._model.effect(operation) is not Effect.OVERWRITE
            ]
            changes = [(number, after) for number, after in afters if after is not IMPOSSIBLE and after != state]
            self._changes[state] = changes
        return changes

    def _earlier_duplicates(self) -> Iterable[int | None]:
        """For each optional operation, the last one before it that does the same."""
        latest: dict[Any, int] = {}
        for number, operation in enumerate(self._optional):
            duplicate = operation.client, operation.call, operation.result
            yield latest.get(duplicate)
            latest[duplicate] = number


# -- explaining a violation by few operations --------------------------------------------------------------------------

# An operation cannot simply be left out, since others may have read what it wrote. Instead it becomes optional: it may
# take effect at any later time, or never. Operations that contradict each other even then do so whatever the rest did.
#
# The search begins with the operation whose result has no explanation. While some order explains the chosen operations,
# the search adds one more: one that this order has at a wrong time, or else the latest (refinement by counterexamples:
# Clarke and others, 2000). Then it drops the operations that are not needed, and adds those that wrote what the others
# have read.


# An explanation may take this many steps of the model, which is some seconds. Each search gets ``ATTEMPT_LIMIT``.
LIMIT: Final = 2_000_000
ATTEMPT_LIMIT: Final = 300_000


def explain(
    model: Model, part: Hashable, required: list[Operation], optional: list[Operation], stuck_at: Operation
) -> tuple[str, tuple[Operation, ...]]:
    """Describe why no order got past the end of ``stuck_at``. Returns the text, and the operations that it lists."""
    explanation = _Explanation(model, required, optional, stuck_at)
    chosen = explanation.fewest()
    if chosen is None:
        text = f"the operations on {part!r} are not linearizable; no smaller counterexample was found:"
        return f"{text}\n  {stuck_at}", (stuck_at,)
    sources, _ = explanation.sources(chosen)
    # Add the writes that were read, and minimize again, because a write often explains more than its readers do.
    chosen = explanation.without_needless([*chosen, *explanation.ended(sources)])
    sources, last = explanation.sources(chosen)
    operations = sorted([*chosen, *sources], key=lambda operation: operation.started_at)
    rest = len(required) + len(optional) - len(operations)
    lines = [f"these operations on {part!r} are not linearizable, regardless of the other {rest}:"]
    for operation in operations:
        line = f"  {operation}"
        if operation is last.stuck_at and last.states:
            line += f"    <- the state was {' or '.join(map(repr, last.states))}"
        lines.append(line)
    return "\n".join(lines), tuple(operations)


class _Explanation:
    """Reduces a history that is not linearizable to a small counterexample.

    In all methods, ``chosen`` is the list of operations that have been chosen for the counterexample so far.
    """

    def __init__(self, model: Model, required: list[Operation], optional: list[Operation], stuck_at: Operation) -> None:
        self._model = model
        self._steps_left = LIMIT
        self._stuck_at = stuck_at
        until = stuck_at.ended_at
        self._ended = sorted(
            (operation for operation in required if operation.ended_at <= until),
            key=lambda operation: operation.ended_at,
        )
        self._unfinished = [
            *optional,
            *(operation for operation in required if operation.started_at <= until < operation.ended_at),
        ]

    def fewest(self) -> list[Operation] | None:
        """Return a small counterexample, or None if the limit was reached.

        Operations are added to ``chosen`` until no order explains them.
        """
        chosen = [self._stuck_at]
        count = 1
        while True:
            found, search = self._search_with_others_optional(chosen)
            if found is False:
                break
            misplaced = _misplaced(search.order, chosen) if found else None
            more = [misplaced] if misplaced is not None else self._latest(chosen, count)
            if self._steps_left <= 0 or not more:
                return None
            chosen += more
            if misplaced is None:
                count *= 2
        return self.without_needless(chosen)

    def without_needless(self, chosen: list[Operation]) -> list[Operation]:
        """Drop the operations that the counterexample does not need. Reads go first, as writes explain more."""
        return minimized(sorted(chosen, key=lambda operation: not self._is_read(operation)), self._is_counterexample)

    def ended(self, operations: list[Operation]) -> list[Operation]:
        """Of these, the operations that must have taken effect."""
        return [operation for operation in operations if not _excluding([operation], self._ended)]

    def _latest(self, chosen: list[Operation], count: int) -> list[Operation]:
        """Return the latest ``count`` writes and ``count`` reads that are not in ``chosen``.

        Operations that ended before ``stuck_at`` began are preferred.
        """
        others = _excluding(self._ended[::-1], chosen)
        others.sort(key=lambda operation: operation.ended_at >= self._stuck_at.started_at)
        writes = [operation for operation in others if not self._is_read(operation)]
        reads = [operation for operation in others if self._is_read(operation)]
        return writes[:count] + reads[:count]

    def _is_read(self, operation: Operation) -> bool:
        return self._model.effect(operation) is Effect.NONE

    def _is_counterexample(self, chosen: list[Operation]) -> bool:
        if self._steps_left <= 0:
            return False
        has_order, _ = self._search_with_others_optional(chosen)
        return has_order is False

    def _search_with_others_optional(self, chosen: list[Operation]) -> tuple[bool | None, OrderSearch]:
        """Look for an order while all others may take effect late or never."""
        others = _excluding(self._ended, chosen)
        search = OrderSearch(self._model, chosen, [*self._unfinished, *others], ATTEMPT_LIMIT)
        found = search.run()
        self._steps_left -= ATTEMPT_LIMIT - search.left + len(others)
        return found, search

    def sources(self, chosen: list[Operation]) -> tuple[list[Operation], OrderSearch]:
        """Find the writes whose values ``chosen`` has read. Returns them, and the failed search that includes them."""
        sources: list[Operation] = []
        last = self._search(chosen, sources)
        candidates = [
            operation
            for operation in _excluding([*self._unfinished, *self._ended], chosen)
            if not self._is_read(operation)
        ]
        while True:
            for source in candidates:
                search = self._search(chosen, [*sources, source])
                if search.furthest > last.furthest:
                    break
            else:
                return sources, last
            sources.append(source)
            candidates.remove(source)
            last = search

    def _search(self, chosen: list[Operation], sources: list[Operation]) -> OrderSearch:
        search = OrderSearch(self._model, chosen, sources, ATTEMPT_LIMIT)
        search.run()
        return search


def _misplaced(order: list[Operation], chosen: list[Operation]) -> Operation | None:
    """Return the first operation outside ``chosen`` that violates real time in ``order``.

    Such an operation is placed after another one, although it had ended before the other one started.
    """
    latest = -inf
    for operation in order:
        if operation.ended_at < latest and operation.result is not UNKNOWN and _excluding([operation], chosen):
            return operation
        latest = max(latest, operation.started_at)
    return None


def _excluding(operations: list[Operation], chosen: list[Operation]) -> list[Operation]:
    """The operations that are not in ``chosen``, compared by identity since two may be equal."""
    return [operation for operation in operations if not any(operation is other for other in chosen)]


T = TypeVar("T")


def minimized(things: list[T], shows: Callable[[list[T]], bool]) -> list[T]:
    """Reduce ``things`` to a list for which ``shows`` is still true, and from which no single item can be removed.

    ``shows(things)`` must be true. Large pieces are removed first (delta debugging: Zeller, Hildebrandt, 2002).
    """
    size = len(things)
    while size > 1:
        size = (size + 1) // 2
        things = _without_pieces(things, size, shows)
    while True:
        fewer = _without_pieces(things, 1, shows)
        if len(fewer) == len(things):
            return things
        things = fewer


def _without_pieces(things: list[T], size: int, shows: Callable[[list[T]], bool]) -> list[T]:
    start = 0
    while start < len(things):
        fewer = things[:start] + things[start + size :]
        if shows(fewer):
            things = fewer
        else:
            start += size
    return things
