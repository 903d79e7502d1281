"""Histories of client operations, and consistency checkers for them (docs/reference/testing.md).

``History`` records calls. ``check_linearizability``, ``check_causality`` and ``check_isolation`` check them. Each
returns a ``Verdict``, which names the few operations that contradict each other.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from heapq import heappop, heappush
from itertools import chain, count, pairwise
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import Struct, field

from zmesh.errors import UsageError

__all__ = [
    "FAILED",
    "IMPOSSIBLE",
    "UNKNOWN",
    "Acquire",
    "Answer",
    "Append",
    "CompareAndSet",
    "Delete",
    "Effect",
    "Get",
    "History",
    "Isolation",
    "LockModel",
    "Model",
    "Operation",
    "Put",
    "ReadList",
    "ReadVersion",
    "Receive",
    "Recorded",
    "RegisterModel",
    "Release",
    "Send",
    "Transaction",
    "Verdict",
    "WriteVersion",
    "check_causality",
    "check_isolation",
    "check_linearizability",
]


class NoResult(enum.Enum):
    """Stands for the result where there was none."""

    FAILED = "failed"  # The call had no effect, and never will.
    UNKNOWN = "unknown"  # No answer came, so the call may take effect at any later time, or never.


FAILED: Final = NoResult.FAILED
UNKNOWN: Final = NoResult.UNKNOWN


class Operation(Struct, frozen=True):
    """What one client asked, what the answer was, and when. Calls and results are hashable.

    Times are of one clock, or event numbers. An operation that ends at the very time at which another starts counts as
    concurrent with it. ``ended_at`` of one with an unknown outcome does not matter.
    """

    client: str
    # The built-in models expect one of the call classes below.
    call: Any
    result: Any
    started_at: float
    ended_at: float = inf

    def __post_init__(self) -> None:
        if self.ended_at < self.started_at:
            raise UsageError(f"an operation ends before it starts: {self}")

    def __str__(self) -> str:
        result = self.result.value if isinstance(self.result, NoResult) else repr(self.result)
        end = "..." if self.ended_at == inf else f"{self.ended_at:g}"
        return f"[{self.started_at:g} to {end}] {self.client}: {self.call} -> {result}"


class Recorded:
    """A call that is in progress. Set ``result`` if it has one."""

    def __init__(self) -> None:
        self.result: Any = None

    def fail(self) -> None:
        """Say that the call was refused: it had no effect, and never will."""
        self.result = FAILED


class History:
    """Records the calls of the clients in one process or one simulation. Events are numbered, so no two coincide."""

    def __init__(self) -> None:
        self._events = count(1)
        self._operations: list[Operation] = []
        self._open: dict[int, tuple[str, Any]] = {}

    @contextmanager
    def call(self, client: str, call: Any) -> Iterator[Recorded]:
        """Record the call that the block makes. If the block raises or never ends, the outcome is unknown.

        Call ``fail`` on what this yields if the call certainly had no effect.
        """
        recorded = Recorded()
        started_at = next(self._events)
        self._open[started_at] = client, call
        try:
            yield recorded
        except BaseException:
            if recorded.result is not FAILED:
                recorded.result = UNKNOWN
            raise
        finally:
            del self._open[started_at]
            self._operations.append(Operation(client, call, recorded.result, started_at, next(self._events)))

    @property
    def operations(self) -> list[Operation]:
        """All calls so far, in the order in which they started."""
        unended = [Operation(client, call, UNKNOWN, at) for at, (client, call) in self._open.items()]
        return sorted(self._operations + unended, key=lambda operation: operation.started_at)


class Answer(enum.Enum):
    """The answer of a checker."""

    HOLDS = "holds"
    VIOLATED = "violated"
    UNDECIDED = "undecided"  # The search has reached its limit.


class Verdict(Struct, frozen=True):
    """The result of a check. It is true only if the history holds, so a test can ``assert verdict, str(verdict)``.

    ``operations`` are the fewest found that contradict each other. The text lists them too.
    """

    answer: Answer
    text: str = ""
    operations: tuple[Operation, ...] = ()

    def __bool__(self) -> bool:
        return self.answer is Answer.HOLDS

    def __str__(self) -> str:
        return f"{self.answer.value}: {self.text}" if self.text else self.answer.value

    def __repr__(self) -> str:
        # pytest shows this text when ``assert check_linearizability(...)`` fails.
        return str(self)


# -- the calls that the checkers know ----------------------------------------------------------------------------------

# Keys, values and messages are anything hashable.


class PrintableCall:
    __slots__: tuple[str, ...] = ()

    def __str__(self) -> str:
        values = [repr(getattr(self, name)) for name in self.__slots__]
        return f"{type(self).__name__}({', '.join(values)})"


class Put(Struct, PrintableCall, frozen=True):
    """Write a value. The result does not matter."""

    key: Hashable
    value: Hashable


class Get(Struct, PrintableCall, frozen=True):
    """Read a value. The result is None for an absent key."""

    key: Hashable


class Delete(Struct, PrintableCall, frozen=True):
    """Delete a key. The result is whether it was there, or None if the store does not say."""

    key: Hashable


class CompareAndSet(Struct, PrintableCall, frozen=True):
    """Write ``value`` if the present value is ``expected``.

    None stands for an absent key. The result is whether it did.
    """

    key: Hashable
    expected: Hashable
    value: Hashable


class Acquire(Struct, PrintableCall, frozen=True):
    """Take the lock. The result is a fencing token, a number, or None if another client has the lock."""

    key: Hashable


class Release(Struct, PrintableCall, frozen=True):
    """Give the lock back. The result is whether this client had it.

    A lock with a lease may end by itself. Record that as a ``Release`` by its holder with an unknown outcome, which
    started when the holder stopped relying on the lock.
    """

    key: Hashable


class Send(Struct, PrintableCall, frozen=True):
    """Send a message to other clients. All that the sender has seen is a cause of what they do after receiving it."""

    message: Hashable


class Receive(Struct, PrintableCall, frozen=True):
    """Receive that message."""

    message: Hashable


class Append(Struct, PrintableCall, frozen=True):
    """Append a unique element to a list. The result does not matter."""

    key: Hashable
    element: Hashable


class ReadList(Struct, PrintableCall, frozen=True):
    """Read a list. The result is a tuple."""

    key: Hashable


class WriteVersion(Struct, PrintableCall, frozen=True):
    """Write a key. The result is the new version, such as a revision: a number greater than all before."""

    key: Hashable


class ReadVersion(Struct, PrintableCall, frozen=True):
    """Read a key. The result is its version, 0 if it is absent. Keys with versions are never deleted."""

    key: Hashable


class Transaction(Struct, PrintableCall, frozen=True):
    """Steps that happen at once. The result is a tuple of theirs. A key is a list or has versions, never both."""

    steps: tuple[Append | ReadList | WriteVersion | ReadVersion, ...]


# -- linearizability ---------------------------------------------------------------------------------------------------

# This many steps of a model take about ten seconds.
SEARCH_LIMIT: Final = 3_000_000


def check_linearizability(
    operations: Iterable[Operation], model: Model | None = None, *, limit: int = SEARCH_LIMIT
) -> Verdict:
    """Whether each operation looks as if it had happened at one instant between its start and its end.

    ``model`` says what the store does; by default it has a value under each key. After ``limit`` steps of the model the
    answer is undecided, unless another part of the history shows a violation.
    """
    model = model or RegisterModel()
    undecided: list[str] = []
    for part, (must, optional) in _parts(operations, model).items():
        search = OrderSearch(model, must, optional, limit)
        found = search.run()
        limit = search.left
        if found is False and search.stuck_at is not None:
            text, few = explain(model, part, must, optional, search.stuck_at)
            return Verdict(Answer.VIOLATED, text, few)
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
            must, optional = parts.setdefault(model.part(operation.call), ([], []))
            if operation.result is UNKNOWN:
                optional.append(operation)
            else:
                must.append(operation)
    return parts


# -- models: what an object would do if clients came one after the other -----------------------------------------------


class _Impossible(enum.Enum):
    IMPOSSIBLE = "impossible"


IMPOSSIBLE: Final = _Impossible.IMPOSSIBLE


class Effect(enum.Enum):
    """What an operation with its result does to any state. Knowing it makes the search faster."""

    NONE = "none"
    CHANGE = "change"
    OVERWRITE = "overwrite"  # The operation is possible in every state, and always leads to the same one.


class Model:
    """What a store does if its clients come one after the other.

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
        """What the operation does to any state. ``CHANGE`` is always right."""
        return Effect.CHANGE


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


class LockState(NamedTuple):
    """A lock's holder, and the last fencing token known to be issued. ``is_known`` says that it is the holder's."""

    client: str | None
    token: float
    is_known: bool


class LockModel(Model):
    """A lock under each key, with growing fencing tokens.

    ``Acquire`` and ``Release``. The holder may acquire it again.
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

# Wing and Gong ("Testing and verifying concurrent objects", 1993) try orders and go back where one leads nowhere. Lowe
# ("Testing for linearizability", 2017) remembers which states were reached with which operations done, and lets each
# operation take effect only when a result demands it. This search does both. Three more rules keep operations of
# unknown outcome from making it endless:
#
# - An operation that changes nothing takes effect as soon as it can: no order is lost by that.
# - One that need not take effect at all is tried last. Where the same state was reached with fewer of them, it is not
#   tried again.
# - If two such operations follow each other, and the second overwrites the first, the first is left out.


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
    is_idle: bool
    order: _Order | None


class OrderSearch:
    """Looks for an order that explains all results.

    The operations in ``must`` took effect between their start and their end, those in ``optional`` at any time after
    their start, or never.
    """

    def __init__(self, model: Model, must: Sequence[Operation], optional: Iterable[Operation], limit: int) -> None:
        """``limit`` is the number of calls of ``model.step``."""
        self.left = limit
        # No order has got past the return with this index. ``states`` has the states that were possible there.
        self.furthest = -1
        self.states: dict[Hashable, None] = {}
        self._model = model
        self._optional = sorted(
            (operation for operation in optional if model.effect(operation) is not Effect.NONE),
            key=lambda operation: operation.started_at,
        )
        self._overwriting = [
            (number, model.step(model.initial, operation))
            for number, operation in enumerate(self._optional)
            if model.effect(operation) is Effect.OVERWRITE
        ]
        results = dict.fromkeys(operation.result for operation in must)
        # States that some operation has read are tried last, because they may be needed later.
        self._overwriting.sort(key=lambda change: change[1] in results)
        # This caches the results of ``_changes_of``.
        self._changes: dict[Any, list[tuple[int, Any]]] = {}
        self._twins = list(self._earlier_twins())
        self._returns = list(self._schedule(must))
        self._seen: dict[tuple[int, int, Any], list[int]] = {}
        self._heap: list[tuple[int, int, int, int, _SearchState]] = []
        self._serial = count()
        self._found: _Order | None = None

    def run(self) -> bool | None:
        """Whether there is an order; None if the limit was reached."""
        if self._reach(_SearchState(step=0, done=0, used=0, state=self._model.initial, is_idle=False, order=None)):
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

    def _schedule(self, must: Sequence[Operation]) -> Iterable[_Return]:
        """The ends in their order. Bits are reused, so ``done`` needs as many as operations overlap."""
        events = sorted(
            event
            for number, operation in enumerate(must)
            for event in ((operation.started_at, 0, number), (operation.ended_at, 1, number))
        )
        starts = [operation.started_at for operation in self._optional]
        is_read = [self._model.effect(operation) is Effect.NONE for operation in must]
        bits: dict[int, int] = {}
        free: list[int] = []
        for at, is_end, number in events:
            if not is_end:
                bits[number] = free.pop() if free else 1 << len(bits)
                continue
            in_progress = [number, *(other for other in bits if other != number)]
            reads = [(bits[n], must[n]) for n in in_progress if is_read[n]]
            writes = [(bits[n], must[n]) for n in in_progress if not is_read[n]]
            yield _Return(must[number], bits[number], reads, writes, bisect_right(starts, at))
            free.append(bits.pop(number))

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _reach(self, current: _SearchState) -> bool:
        """Continue with an order that has come this far. Returns whether it is complete."""
        current = self._settle(current)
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
        self._push(current, False)
        return False

    def _push(self, current: _SearchState, is_second_visit: bool) -> None:
        costs = current.used.bit_count()
        if is_second_visit:
            costs += 1
        heappush(self._heap, (-current.step, costs, is_second_visit, next(self._serial), current))

    def _settle(self, current: _SearchState) -> _SearchState:
        """Advance as far as the state explains all results."""
        step, done, used, state, is_idle, order = current
        advance = self._model.step
        while step < len(self._returns):
            end = self._returns[step]
            for bit, operation in end.reads:
                if not done & bit:
                    self.left -= 1
                    if advance(state, operation) is not IMPOSSIBLE:
                        done |= bit
                        order = _Order(operation, order)
                        is_idle = False
            if not done & end.bit:
                break
            done &= ~end.bit
            step += 1
        return _SearchState(step, done, used, state, is_idle, order)

    def _try_writes(self, current: _SearchState) -> bool:
        """Let each operation that must take effect do so now, one at a time."""
        step, done, used, state, is_idle, order = current
        for bit, operation in self._returns[step].writes:
            if done & bit or (is_idle and self._model.effect(operation) is Effect.OVERWRITE):
                continue
            self.left -= 1
            after = self._model.step(state, operation)
            if after is IMPOSSIBLE:
                continue
            if self._reach(_SearchState(step, done | bit, used, after, False, _Order(operation, order))):
                return True
        if self._optional:
            self._push(current, True)
        return False

    def _try_optional(self, current: _SearchState) -> bool:
        """Let each operation that need not take effect do so now, one at a time; of equal ones only the first."""
        step, done, used, state, is_idle, order = current
        started = self._returns[step].optional
        # Most optional operations are skipped, but that takes time too.
        self.left -= started // 8
        overwriting = () if is_idle else self._overwriting
        for number, after in chain(self._changes_of(state), overwriting):
            if number >= started or used & (1 << number):
                continue
            twin = self._twins[number]
            if twin is not None and not used & (1 << twin):
                continue
            self.left -= 1
            order_after = _Order(self._optional[number], order)
            if self._reach(_SearchState(step, done, used | 1 << number, after, True, order_after)):
                return True
        return False

    def _changes_of(self, state: Any) -> list[tuple[int, Any]]:
        """The states that optional operations make of this one, without those that overwrite it."""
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

    def _earlier_twins(self) -> Iterable[int | None]:
        """For each optional operation, the last one before it that does the same."""
        latest: dict[Any, int] = {}
        for number, operation in enumerate(self._optional):
            twin = operation.client, operation.call, operation.result
            yield latest.get(twin)
            latest[twin] = number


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
    model: Model, part: Hashable, must: list[Operation], optional: list[Operation], stuck_at: Operation
) -> tuple[str, tuple[Operation, ...]]:
    """Describe why no order got past the end of ``stuck_at``. Returns the text, and the operations that it lists."""
    explaining = _Explanation(model, must, optional, stuck_at)
    few = explaining.fewest()
    if few is None:
        text = f"the operations on {part!r} are not linearizable; no smaller counterexample was found:"
        return f"{text}\n  {stuck_at}", (stuck_at,)
    sources, _ = explaining.sources(few)
    # A write may say more than those that read it.
    few = explaining.without_needless([*few, *explaining.ended(sources)])
    sources, last = explaining.sources(few)
    operations = sorted([*few, *sources], key=lambda operation: operation.started_at)
    rest = len(must) + len(optional) - len(operations)
    lines = [f"these operations on {part!r} are not linearizable, regardless of the other {rest}:"]
    for operation in operations:
        line = f"  {operation}"
        if operation is last.stuck_at and last.states:
            line += f"    <- the state was {' or '.join(map(repr, last.states))}"
        lines.append(line)
    return "\n".join(lines), tuple(operations)


class _Explanation:
    """Reduces a history that is not linearizable to a small counterexample."""

    def __init__(self, model: Model, must: list[Operation], optional: list[Operation], stuck_at: Operation) -> None:
        self._model = model
        self._left = LIMIT
        self._stuck_at = stuck_at
        until = stuck_at.ended_at
        self._ended = sorted(
            (operation for operation in must if operation.ended_at <= until), key=lambda operation: operation.ended_at
        )
        self._rest = [
            *optional,
            *(operation for operation in must if operation.started_at <= until < operation.ended_at),
        ]

    def fewest(self) -> list[Operation] | None:
        """Operations that contradict each other whatever the others did; None if the limit was reached."""
        few = [self._stuck_at]
        count = 1
        while True:
            found, search = self._try(few)
            if found is False:
                break
            misplaced = _misplaced(search.order, few) if found else None
            more = [misplaced] if misplaced is not None else self._latest(few, count)
            if self._left <= 0 or not more:
                return None
            few += more
            if misplaced is None:
                count *= 2
        return self.without_needless(few)

    def without_needless(self, few: list[Operation]) -> list[Operation]:
        """Drop what is not needed, reads first: the writes behind them say more."""
        return minimized(sorted(few, key=lambda operation: not self._is_read(operation)), self._is_counterexample)

    def ended(self, operations: list[Operation]) -> list[Operation]:
        """Of these, the operations that must have taken effect."""
        return [operation for operation in operations if not _others([operation], self._ended)]

    def _latest(self, few: list[Operation], count: int) -> list[Operation]:
        """The last writes and reads that are not among the few, those that ended before ``stuck_at`` began first."""
        others = _others(self._ended[::-1], few)
        others.sort(key=lambda operation: operation.ended_at >= self._stuck_at.started_at)
        writes = [operation for operation in others if not self._is_read(operation)]
        reads = [operation for operation in others if self._is_read(operation)]
        return writes[:count] + reads[:count]

    def _is_read(self, operation: Operation) -> bool:
        return self._model.effect(operation) is Effect.NONE

    def _is_counterexample(self, few: list[Operation]) -> bool:
        if self._left <= 0:
            return False
        has_order, _ = self._try(few)
        return has_order is False

    def _try(self, few: list[Operation]) -> tuple[bool | None, OrderSearch]:
        """Look for an order while all others may take effect late or never."""
        others = _others(self._ended, few)
        search = OrderSearch(self._model, few, [*self._rest, *others], ATTEMPT_LIMIT)
        found = search.run()
        self._left -= ATTEMPT_LIMIT - search.left + len(others)
        return found, search

    def sources(self, few: list[Operation]) -> tuple[list[Operation], OrderSearch]:
        """The writes that the few have read, and the search that then still finds no explanation."""
        sources: list[Operation] = []
        last = self._search(few, sources)
        candidates = [
            operation for operation in _others([*self._rest, *self._ended], few) if not self._is_read(operation)
        ]
        while True:
            for source in candidates:
                search = self._search(few, [*sources, source])
                if search.furthest > last.furthest:
                    break
            else:
                return sources, last
            sources.append(source)
            candidates.remove(source)
            last = search

    def _search(self, few: list[Operation], sources: list[Operation]) -> OrderSearch:
        search = OrderSearch(self._model, few, sources, ATTEMPT_LIMIT)
        search.run()
        return search


def _misplaced(order: list[Operation], few: list[Operation]) -> Operation | None:
    """The first operation in this order that comes after one which started only when it had ended."""
    latest = -inf
    for operation in order:
        if operation.ended_at < latest and operation.result is not UNKNOWN and _others([operation], few):
            return operation
        latest = max(latest, operation.started_at)
    return None


def _others(operations: list[Operation], few: list[Operation]) -> list[Operation]:
    """The operations that are not among the few, compared by identity since two may be equal."""
    return [operation for operation in operations if not any(operation is chosen for chosen in few)]


T = TypeVar("T")


def minimized(things: list[T], shows: Callable[[list[T]], bool]) -> list[T]:
    """Leave out all that ``shows`` does without, large pieces first (delta debugging: Zeller, Hildebrandt, 2002).

    None of the remaining operations can be left out. ``shows(things)`` must be true.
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


# -- causal consistency ------------------------------------------------------------------------------------------------

# Ahamad and others, "Causal memory", 1995: nobody sees an effect without its cause. A cause comes before its effect at
# the same client, in a value that was read, or in a message.
#
# Where all values are unique, a history is causally consistent if it has none of the bad patterns of Bouajjani, Enea,
# Guerraoui, Hamza ("On verifying causal consistency", 2017): a value read before it was written, from nowhere, after it
# was overwritten, or not at all though its write was known. For stores in which all replicas come to agree there is one
# more: writes that different readers must have seen in different orders.


def check_causality(operations: Iterable[Operation], *, converges: bool = True) -> Verdict:
    """Whether nobody sees an effect without its cause.

    It takes ``Put``, ``Get`` and ``Delete`` of unique values, ``Send`` and ``Receive`` of unique messages. Each
    client's operations come one after the other. With ``converges``, all clients must see concurrent writes in the same
    order, as in a store where the last writer wins.
    """
    causes = CausalGraph(operations)
    if causes.unexplained is not None:
        return causes.unexplained
    cycle = causes.graph.cycle(("cause",))
    if cycle is not None:
        return _violation(causes, cycle, "the history has a causal cycle: an operation depends on a later one")
    reads = [n for n, operation in enumerate(causes.operations) if isinstance(operation.call, Get)]
    for read in reads:
        verdict = _check_read(causes, read)
        if verdict is not None:
            return verdict
    if converges:
        for read in reads:
            _order_writes(causes, read)
        cycle = causes.graph.cycle(("cause", "order"))
        if cycle is not None:
            return _violation(causes, cycle, "no ordering of the writes is consistent with all reads")
    return Verdict(Answer.HOLDS)


def _check_read(causes: CausalGraph, read: int) -> Verdict | None:
    """A violation if the read returned what a write that it must have seen had overwritten."""
    source = causes.source_of(read)
    key = causes.operations[read].call.key
    if source is None:
        return _check_nothing(causes, read, key)
    for write in causes.known_writes(read, key):
        if write != source and causes.is_before(source, write):
            path = [*causes.path(source, write), *causes.path(write, read)]
            return _violation(
                causes,
                path,
                "a read returned a value that had been overwritten by a write that causally precedes the read",
            )
    return None


def _check_nothing(causes: CausalGraph, read: int, key: Any) -> Verdict | None:
    """A violation if the read found nothing, though it must have seen a write and no deletion explains it."""
    known = causes.known_writes(read, key)
    puts = [write for write in known if isinstance(causes.operations[write].call, Put)]
    for put in puts:
        if not any(_may_explain(causes, deletion, put, read, known) for deletion in causes.writes_of(key)):
            return _violation(
                causes, causes.path(put, read), "a read returned nothing, although a write causally precedes it"
            )
    return None


def _may_explain(causes: CausalGraph, deletion: int, put: int, read: int, known: list[int]) -> bool:
    """Whether this deletion may be the last change that the read has seen."""
    if not isinstance(causes.operations[deletion].call, Delete) or causes.is_before(read, deletion):
        return False
    return not any(write != deletion and causes.is_before(deletion, write) for write in (put, *known))


def _order_writes(causes: CausalGraph, read: int) -> None:
    """Order the writes that the read had seen before the one that it returned."""
    source = causes.source_of(read)
    if source is not None:
        why = f"the client of {causes.operations[read]} had seen the newer write, but read the older one"
        for write in causes.known_writes(read, causes.operations[read].call.key):
            causes.graph.add(write, source, "order", why)


def _violation(causes: CausalGraph, path: list[Edge], what: str) -> Verdict:
    """A violation with one line for each operation on the path."""
    numbers = [path[0].source, *(edge.target for edge in path)]
    lines = [f"{what}:", f"  {causes.operations[path[0].source]}"]
    lines += [f"  {causes.operations[edge.target]}    <- {edge.why}" for edge in path]
    return Verdict(Answer.VIOLATED, "\n".join(lines), tuple(causes.operations[n] for n in dict.fromkeys(numbers)))


class CausalGraph:
    """The graph of causes, with a vector clock for each operation.

    A write of unknown outcome has causes, but is a cause only for those who have read it. So it is on a timeline of its
    own.
    """

    def __init__(self, operations: Iterable[Operation]) -> None:
        everything = sorted(operations, key=lambda operation: operation.started_at)
        self.operations = [
            operation
            for operation in everything
            if operation.result is not FAILED and not _is_unanswered_read(operation)
        ]
        self.graph = Graph(len(self.operations))
        # This is set if an operation has seen a value or message that nobody has written or sent.
        self.unexplained: Verdict | None = None
        # These two lists have each operation's timeline, and its position on that timeline.
        self._timelines: list[int] = []
        self._positions: list[int] = []
        # The writes are indexed by key, and then by timeline.
        self._writes: dict[Any, dict[int, list[int]]] = {}
        self._sources: dict[int, int] = {}
        self._assign_timelines()
        self._find_sources([operation for operation in everything if operation.result is FAILED])
        self._clocks = self._compute_clocks()

    def source_of(self, read: int) -> int | None:
        """The write that a read returned; None if it found nothing."""
        return self._sources.get(read)

    def writes_of(self, key: Any) -> list[int]:
        """All writes and deletions of a key."""
        return [write for writes in self._writes.get(key, {}).values() for write in writes]

    def known_writes(self, reader: int, key: Any) -> list[int]:
        """The last write of this key on each timeline that is a cause of ``reader``."""
        clock = self._clocks[reader]
        known = []
        for line, writes in self._writes.get(key, {}).items():
            count = bisect_right(writes, clock.get(line, -1), key=self._positions.__getitem__)
            if count and writes[count - 1] != reader:
                known.append(writes[count - 1])
        return known

    def is_before(self, one: int, other: int) -> bool:
        """Whether ``one`` is a cause of ``other``."""
        return one != other and self._clocks[other].get(self._timelines[one], -1) >= self._positions[one]

    def path(self, one: int, other: int) -> list[Edge]:
        """The edges by which ``one`` is a cause of ``other``."""
        return self.graph.path(one, other, ("cause",)) or []

    def _assign_timelines(self) -> None:
        lines: dict[str, int] = {}
        latest: dict[str, int] = {}
        for number, operation in enumerate(self.operations):
            client = operation.client
            before = latest.get(operation.client)
            if before is not None:
                self.graph.add(before, number, "cause", "later, by the same client")
            if operation.result is UNKNOWN:
                # A unique negative number gives the operation a timeline of its own.
                self._timelines.append(-1 - number)
                self._positions.append(0)
            else:
                self._timelines.append(lines.setdefault(client, len(lines)))
                self._positions.append(number)
                latest[client] = number
            if not isinstance(operation.call, Get | Send | Receive):
                self._writes.setdefault(operation.call.key, {}).setdefault(self._timelines[number], []).append(number)

    def _find_sources(self, failed: list[Operation]) -> None:
        written = {_token(other): n for n, other in enumerate(self.operations) if isinstance(other.call, Put | Send)}
        for number, operation in enumerate(self.operations):
            token = _seen(operation)
            if token is None:
                continue
            source = written.get(token)
            if source is None:
                refused = tuple(
                    other for other in failed if isinstance(other.call, Put | Send) and _token(other) == token
                )
                what = "the result of a failed operation" if refused else "a value that was never written or sent"
                evidence = (*refused, operation)
                listing = "\n".join(f"  {other}" for other in evidence)
                self.unexplained = Verdict(Answer.VIOLATED, f"a client observed {what}:\n{listing}", evidence)
                return
            self._sources[number] = source
            why = "it received that message" if isinstance(operation.call, Receive) else "it read that write"
            self.graph.add(source, number, "cause", why)

    def _compute_clocks(self) -> list[dict[int, int]]:
        """The vector clocks, causes first. Operations on a cycle have none."""
        clocks: list[dict[int, int]] = [{} for _ in self.operations]
        left = [0] * len(self.operations)
        for edges in self.graph.edges:
            for edge in edges:
                left[edge.target] += 1
        free = [number for number, count in enumerate(left) if not count]
        while free:
            number = free.pop()
            clock = clocks[number]
            clock[self._timelines[number]] = self._positions[number]
            for edge in self.graph.edges[number]:
                later = clocks[edge.target]
                for line, position in clock.items():
                    if later.get(line, -1) < position:
                        later[line] = position
                left[edge.target] -= 1
                if not left[edge.target]:
                    free.append(edge.target)
        return clocks


def _is_unanswered_read(operation: Operation) -> bool:
    return operation.result is UNKNOWN and isinstance(operation.call, Get | Receive)


def _token(operation: Operation) -> tuple[Any, ...]:
    """The value or message by which others recognise the operation."""
    call = operation.call
    if isinstance(call, Put):
        return ("value", call.key, call.value)
    return ("message", call.message)


def _seen(operation: Operation) -> tuple[Any, ...] | None:
    """The value or message of another operation that this one has seen."""
    call = operation.call
    if isinstance(call, Receive):
        return ("message", call.message)
    if isinstance(call, Get) and operation.result is not None:
        return ("value", call.key, operation.result)
    return None


# -- isolation of transactions -----------------------------------------------------------------------------------------

# Adya, "Weak consistency", 1999. A transaction depends on others: it overwrote what they wrote (ww), read it (wr), or
# read what they overwrote (rw). If the dependencies form a cycle, no order explains them; its edges say how bad that
# is.


class Isolation(enum.IntEnum):
    """What a store promises. Each level includes those before it."""

    READ_COMMITTED = 1  # Nobody sees partial or aborted transactions. This excludes G0 and G1.
    SNAPSHOT = 2  # All reads of a transaction see one state. This excludes G-single.
    SERIALIZABLE = 3  # One order of the transactions explains all results. This excludes G2.
    STRICT_SERIALIZABLE = 4  # That order also respects real time.


def check_isolation(operations: Iterable[Operation], level: Isolation = Isolation.SERIALIZABLE) -> Verdict:
    """Whether transactions look as if one had followed the other. Each call is a ``Transaction``."""
    transactions = list(operations)
    try:
        keys = versions_of(transactions)
    except Contradiction as contradiction:
        some = tuple(transactions[number] for number in contradiction.transactions)
        return Verdict(
            Answer.VIOLATED, "\n".join([f"{contradiction}:", *(f"  {transaction}" for transaction in some)]), some
        )
    graph = Graph(len(transactions))
    for key, versions in keys.items():
        _add_edges(graph, f"{key!r}", versions)
    time: tuple[str, ...] = ()
    if level is Isolation.STRICT_SERIALIZABLE:
        time = ("time",)
        _add_time(graph, transactions)
    # Each anomaly has the lowest level that forbids it, the kinds of edges in its cycle, and a kind that occurs once.
    for name, needed, kinds, once in (
        ("G0, a cycle of writes", Isolation.READ_COMMITTED, ("ww",), None),
        ("G1c, circular information flow", Isolation.READ_COMMITTED, ("ww", "wr"), None),
        ("G-single, read skew", Isolation.SNAPSHOT, ("ww", "wr"), "rw"),
        ("G2, an anti-dependency cycle", Isolation.SERIALIZABLE, ("ww", "wr", "rw"), None),
    ):
        cycle = graph.cycle((*kinds, *time), once) if level >= needed else None
        if cycle is not None:
            return _cycle_violation(transactions, name, cycle)
    return Verdict(Answer.HOLDS)


def _add_edges(graph: Graph, key: str, versions: Versions) -> None:
    order = sorted(versions.writers)
    following = dict(zip([0, *order], order, strict=False))
    last = order[-1] if order else 0
    for before, after in pairwise(order):
        graph.add(
            versions.writers[before],
            versions.writers[after],
            "ww",
            f"ww: it overwrote {key}, which the transaction above wrote",
        )
    for unread in versions.unread:
        if last:
            graph.add(
                versions.writers[last], unread, "ww", f"ww: it overwrote {key}, which the transaction above wrote"
            )
    for reader, version in versions.readers:
        if version in versions.writers:
            graph.add(versions.writers[version], reader, "wr", f"wr: it read {key}, which the transaction above wrote")
        why = f"rw: it overwrote {key}, which the transaction above read"
        if version in following:
            graph.add(reader, versions.writers[following[version]], "rw", why)
        if version == last:
            for unread in versions.unread:
                graph.add(reader, unread, "rw", why)


def _add_time(graph: Graph, transactions: list[Operation]) -> None:
    """Order each transaction after those that had ended when it started, without edges that follow from others."""
    known = [number for number, transaction in enumerate(transactions) if transaction.result not in (FAILED, UNKNOWN)]
    starts = [
        (transaction.started_at, 0, number)
        for number, transaction in enumerate(transactions)
        if transaction.result is not FAILED
    ]
    ends = [(transactions[number].ended_at, 1, number) for number in known]
    # These transactions have ended, and none of them precedes another that has ended.
    latest: dict[int, None] = {}
    before: dict[int, list[int]] = {}
    for _, is_end, number in sorted(starts + ends):
        if not is_end:
            before[number] = list(latest)
            for earlier in latest:
                graph.add(earlier, number, "time", "it started after the transaction above had ended")
            continue
        for earlier in before[number]:
            latest.pop(earlier, None)
        latest[number] = None


def _cycle_violation(transactions: list[Operation], name: str, cycle: list[Edge]) -> Verdict:
    lines = [f"{name}:", f"  {transactions[cycle[0].source]}"]
    lines += [f"  {transactions[edge.target]}    <- {edge.why}" for edge in cycle]
    return Verdict(Answer.VIOLATED, "\n".join(lines), tuple(transactions[edge.source] for edge in cycle))


# -- which transaction wrote and read which version of a key -----------------------------------------------------------

# The longest list that was read shows in which order its elements came (Kingsbury, Alvaro, "Elle: inferring isolation
# anomalies from experimental observations", 2020). Where a store reports its versions, their numbers show it.


class Contradiction(Exception):
    """No order explains what was read. It has the transactions that show this."""

    def __init__(self, what: str, *transactions: int) -> None:
        super().__init__(what)
        self.transactions = transactions


class Versions(Struct):
    """The versions of one key. Transactions are given by their number."""

    # This maps each version, counted from 1, to the transaction that wrote it.
    writers: dict[int, int] = field(default_factory=dict)
    # Each read is listed as ``(transaction, version)``.
    readers: list[tuple[int, int]] = field(default_factory=list)
    # Nobody has read the writes of these transactions, so they come last.
    unread: list[int] = field(default_factory=list)
    # If the key is a list, this is its longest value that was read.
    elements: tuple[Any, ...] = ()
    appended: dict[Any, int] = field(default_factory=dict)


def versions_of(transactions: Sequence[Operation]) -> dict[Hashable, Versions]:
    """Find out who wrote and who read each version of each key. Raises ``Contradiction``."""
    keys: dict[Hashable, Versions] = {}
    for number, operation in enumerate(transactions):
        for step in operation.call.steps:
            versions = keys.setdefault(step.key, Versions())
            if isinstance(step, Append):
                versions.appended[step.element] = number
    for number, operation in enumerate(transactions):
        if operation.result not in (FAILED, UNKNOWN):
            for key, version, is_write in _steps(number, operation, keys):
                if is_write:
                    keys[key].writers[version] = number
                else:
                    keys[key].readers.append((number, version))
    for versions in keys.values():
        _number_elements(versions, transactions)
    return keys


def _steps(number: int, operation: Operation, keys: dict[Hashable, Versions]) -> Iterator[tuple[Hashable, int, bool]]:
    """The versions that a transaction has read of others and written: key, version, whether it is a write."""
    own: dict[Hashable, list[Any]] = {}
    for step, result in zip(operation.call.steps, operation.result, strict=True):
        mine = own.setdefault(step.key, [])
        match step:
            case Append():
                mine.append(step.element)
            case WriteVersion():
                mine.append(result)
                yield step.key, result, True
            case ReadVersion() if mine:
                if result != mine[-1]:
                    raise Contradiction("internal: a transaction does not see its own writes", number)
            case ReadVersion():
                yield step.key, result, False
            case ReadList():
                others = len(result) - len(mine)
                if list(result[max(others, 0) :]) != mine:
                    raise Contradiction("internal: a transaction does not see its own writes", number)
                _compare(keys[step.key], result, number)
                yield step.key, others, False


def _compare(versions: Versions, elements: tuple[Any, ...], reader: int) -> None:
    """Check that one list is the beginning of the other."""
    shorter, longer = sorted((versions.elements, elements), key=len)
    if longer[: len(shorter)] != shorter:
        raise Contradiction(f"incompatible order: one transaction read {shorter}, another {longer}", reader)
    versions.elements = longer


def _number_elements(versions: Versions, transactions: Sequence[Operation]) -> None:
    """Record who wrote each element of a list, and check those who have read it."""
    for version, element in enumerate(versions.elements, 1):
        writer = versions.appended.get(element)
        readers = [reader for reader, seen in versions.readers if seen >= version][:1]
        if writer is None:
            raise Contradiction(f"thin air: {element!r} was never written", *readers)
        if transactions[writer].result is FAILED:
            raise Contradiction(f"G1a, aborted read: {element!r} was written by a failed transaction", writer, *readers)
        versions.writers[version] = writer
    for reader, seen in versions.readers:
        if seen and seen + 1 in versions.writers and versions.writers.get(seen) == versions.writers[seen + 1]:
            raise Contradiction(
                "G1b, intermediate read: only part of a transaction was visible", versions.writers[seen], reader
            )
    read = dict.fromkeys(versions.elements)
    unread = [number for element, number in versions.appended.items() if element not in read]
    versions.unread = [number for number in unread if transactions[number].result not in (FAILED, UNKNOWN)]


# -- which operation comes before which, and why -----------------------------------------------------------------------

# The search for a short cycle starts from at most this many operations.
MAX_STARTS: Final = 200


class Edge(NamedTuple):
    """Operation ``source`` comes before ``target``, for the reason ``why``. Both are numbers."""

    source: int
    target: int
    kind: str
    why: str


class Graph:
    """Edges between operations. Two operations may have several, of different kinds."""

    def __init__(self, size: int) -> None:
        self.edges: list[list[Edge]] = [[] for _ in range(size)]

    def add(self, source: int, target: int, kind: str, why: str) -> None:
        """Add an edge, unless both ends are the same."""
        if source != target:
            self.edges[source].append(Edge(source, target, kind, why))

    def path(self, start: int, end: int, kinds: tuple[str, ...]) -> list[Edge] | None:
        """The shortest path by edges of these kinds, with at least one edge."""
        reached: dict[int, Edge] = {}
        waiting = deque([start])
        while waiting:
            for edge in self.edges[waiting.popleft()]:
                if edge.kind in kinds and edge.target not in reached:
                    reached[edge.target] = edge
                    if edge.target == end:
                        return _path_back(reached, start, end)
                    waiting.append(edge.target)
        return None

    def cycle(self, kinds: tuple[str, ...], once: str | None = None) -> list[Edge] | None:
        """A short cycle of edges of these kinds, and exactly one of the kind ``once`` if that is given."""
        if once is not None:
            inside = self._inside((*kinds, once))
            edges = [edge for node in inside for edge in self.edges[node] if edge.kind == once][:MAX_STARTS]
            found = [[edge, *back] for edge in edges if (back := self.path(edge.target, edge.source, kinds))]
            return min(found, key=len, default=None)
        inside = self._inside(kinds)
        if not inside:
            return None
        nodes = [self._on_a_cycle(inside, kinds), *list(inside)[:MAX_STARTS]]
        cycles = [cycle for node in nodes if (cycle := self.path(node, node, kinds)) is not None]
        return min(cycles, key=len)

    def _inside(self, kinds: tuple[str, ...]) -> dict[int, None]:
        """The operations on cycles and on paths between cycles, found by removing all others (Kahn, 1962)."""
        following = [[edge.target for edge in edges if edge.kind in kinds] for edges in self.edges]
        preceding: list[list[int]] = [[] for _ in self.edges]
        for node, targets in enumerate(following):
            for target in targets:
                preceding[target].append(node)
        inside = dict.fromkeys(range(len(self.edges)))
        for into, out_of in ((preceding, following), (following, preceding)):
            left = [len(nodes) for nodes in into]
            free = [node for node in inside if not left[node]]
            while free:
                node = free.pop()
                inside.pop(node, None)
                for other in out_of[node]:
                    left[other] -= 1
                    if not left[other]:
                        free.append(other)
        return inside

    def _on_a_cycle(self, inside: dict[int, None], kinds: tuple[str, ...]) -> int:
        """An operation on a cycle: each of these has an edge to another, so following them comes back to one."""
        node = next(iter(inside))
        passed = dict[int, None]()
        while node not in passed:
            passed[node] = None
            node = next(edge.target for edge in self.edges[node] if edge.kind in kinds and edge.target in inside)
        return node


def _path_back(reached: dict[int, Edge], start: int, end: int) -> list[Edge]:
    path = [reached[end]]
    while path[-1].source != start:
        path.append(reached[path[-1].source])
    return path[::-1]
