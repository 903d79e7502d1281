"""``Scope``: the operations of a job's body or of one step's body: their order, their replay, and divergence."""

from __future__ import annotations

import asyncio
import enum
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from msgspec.structs import replace

from zmesh.base.process.tasks import is_cancelled
from zmesh.errors import MessageTooLarge
from zmesh.functions.jobs.replay.attempt import STEP_GRACE_S, Attempt
from zmesh.functions.jobs.replay.clock import CLOCK, ScopeClock
from zmesh.functions.jobs.replay.errors import causes_of, record_error, restore_error
from zmesh.functions.jobs.replay.history import (
    LISTED,
    MAX_LABEL_CHARS,
    NEVER,
    REPEATABLE,
    START,
    Action,
    Entry,
    Event,
    History,
    Kind,
    Outcome,
    Position,
    Try,
    describe,
    step_key,
)
from zmesh.functions.jobs.replay.journal import BATCH_BYTES, BATCH_OPERATIONS, Write
from zmesh.functions.jobs.replay.lifecycle import State
from zmesh.functions.jobs.replay.names import Name, Names
from zmesh.functions.jobs.status import JobState, JobStep
from zmesh.functions.thread_pool import as_failure
from zmesh.messaging.protocol.frames import encodable

# After an outcome, the code gets so many iterations of the event loop to react before it sees the next one. Each level
# of ``gather``, ``wait`` or ``wait_for`` takes two on the way up, and a cancellation one on the way down.
SETTLE_TICKS: Final = 24
PATIENCE_S: Final = 3.0  # how much longer than the first time the code may take to get to its next operation
MAX_GAP_S: Final = 300.0  # the most that counts of that first time
TIMER_SLACK_US: Final = 100_000  # by which a timer may seem to be due after something that it has caused
MAX_TIMERS: Final = 1000  # that a replay fires between two events, for a loop that polls
EVENTS_PER_PAUSE: Final = 200  # a long replay pauses after so many, as the simulator takes it for a busy loop otherwise
SEEN_AT: Final = "__zmesh_seen_at__"  # an attribute of exceptions: by scope, the position at which the code got it


class Unstorable(Exception):
    """An operation has succeeded, but its result cannot be recorded. Its ``__cause__`` says why."""


class Stage(enum.Enum):
    """For what an operation waits."""

    NEW = enum.auto()
    MATCHED = enum.auto()  # for the replay of its recorded outcome
    HELD = enum.auto()  # for the end of the replay, since it has no outcome
    RUNNING = enum.auto()
    FINISHED = enum.auto()  # for its outcome to be stored
    DELIVERED = enum.auto()


class Operation:
    """Something that a job waits for, and whose outcome it records. A subclass says what it does."""

    kind: Kind
    title: str  # in ``Job.steps``
    label: str  # in messages
    identity: bytes
    legacy_identity: bytes | None = None  # under which workers of earlier versions look for it

    # The scope sets the rest.
    stage = Stage.NEW
    name: Name
    legacy_name: Name | None = None
    alias = ""
    began = START
    began_ms = 0
    entry: Entry | None = None  # its outcome
    opened: Entry | None = None  # what it has noted before it had one
    is_alone = True  # no other operation of its scope was open meanwhile
    is_counted = False  # toward the limit on steps
    future: asyncio.Future[None]

    ended_ms = 0  # if ``Job.steps`` is not to show the real time
    writes: tuple[Write, ...] = ()  # that belong in the transaction of its result

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        """Returns the result, encoded and as the code gets it."""
        raise NotImplementedError

    async def restore(self, data: bytes) -> Any:
        """The recorded result, as the code gets it. Raises ``TypeError`` if this code cannot read it."""
        raise NotImplementedError

    @property
    def of_try(self) -> Try:
        return self.name.text, self.name.tries


SCOPE: Final[ContextVar[Scope | None]] = ContextVar("zmesh_job_scope", default=None)


class Scope:
    """One run of the body of a job's function, or of one of its steps.

    The code sees outcomes in *turns*. A turn has the operations that have finished since the last one. It is stored in
    one transaction, then delivered within one iteration of the event loop, and then the code gets time to react. A
    replay delivers the same turns in the same way, so ``gather``, ``wait`` and ``as_completed`` decide as they did.

    An operation without a recorded outcome is held until the replay has ended: it was either interrupted, or is new. If
    the replay cannot end, because the code does not ask for what is recorded, the code has diverged.

    One task at a time, the driver, does all of this. It runs only while there is something to deliver.
    """

    def __init__(self, attempt: Attempt, parent: Scope | None = None, step: Operation | None = None) -> None:
        """Raises nothing. ``close`` must follow."""
        self.attempt = attempt
        self._parent = parent
        self._step = step
        self._journal = attempt.journal
        self._lifecycle = attempt.lifecycle
        self._slot = attempt.slot
        if parent is None or step is None:
            self.id = ""
            self._names = Names(attempt.claim.record.uid)
        else:  # each try has its own steps, keys and children
            suffix = f" {step.name.tries}" if step.name.tries else ""
            self.id = step.alias + suffix
            self._names = Names(self._journal.prefix + step_key(parent.id, step.alias) + suffix)
        self._history = History(self._journal.entries_of(self.id))
        self._clock = ScopeClock(self._lifecycle.loop)
        self._last_turn = self._history.end[0]  # that was recorded
        self._turn = 0  # that was delivered
        self._has_entries = self._history.end != START
        self._progress = self._history.progress
        self._failures: list[tuple[Position, Outcome]] = []  # that the code has seen
        self._is_closed = False

        self._open: dict[object, None] = {}  # operations and other waits
        self._running = 0
        self._begun: set[Try] = set()  # recorded operations that the code has begun
        self._matched: dict[object, Operation] = {}  # by the key of their entries
        self._unordered: list[tuple[Position, int, Operation]] = []  # a heap of the matched that have no event
        self._held: dict[Operation, None] = {}
        self._finished: deque[Operation] = deque()
        self._numbers = count()

        self._driver: asyncio.Task[None] | None = None
        self._activity = asyncio.Event()  # something has begun, finished or was abandoned
        self._is_settled = False  # the code has had its time to react
        self._departure = NEVER  # the first event that the code has not followed

        self._slot.hold()
        self._begin_replay()

    def _begin_replay(self) -> None:
        history = self._history
        if history.cancelled_at is not None and self.attempt.claim.record.state is not JobState.CANCELLED:
            rewind = self._mark(Outcome.REWOUND, history.cancelled_at)  # the job was retried
            self._history = History([*self._journal.entries_of(self.id), rewind])
            self._progress = self._history.progress
            self._journal.add(self._journal.put(rewind))
        if not self.id:
            self._journal.forget(self.id)
        if self._history.events:
            self._clock.begin_replay()
            self._wake()
        elif self._has_entries:
            self._end_replay()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Within this context, the current task and the tasks that it creates belong to this scope."""
        scope_token = SCOPE.set(self)
        clock_token = CLOCK.set(self._clock)
        try:
            yield
        finally:
            with suppress(ValueError):  # the task is being destroyed, in another context
                CLOCK.reset(clock_token)
                SCOPE.reset(scope_token)

    def close(self) -> None:
        """The body has ended. Operations that it has left behind continue until the job ends."""
        if not self._is_closed:
            self._is_closed = True
            self._end_replay()
            self._activity.set()
            if not self._open:
                self._slot.release()

    def next_key(self, identity: bytes) -> str:
        """The name of the next occurrence of something that is not recorded, such as an idempotency key."""
        if not self._is_announced:  # the name depends on the step's alias, which a deploy could change
            self._announce()
            self._journal.flush_soon(0.0)
        return self._names.take(identity).text

    def unreplayed(self) -> list[Entry]:
        """What was recorded in this scope, and the code has not asked for."""
        return [*self._history.required.values(), *([] if self.id else self._journal.legacy.unreplayed())]

    # -- the side of the job's code ------------------------------------------------------------------------------------

    def start(self, operation: Operation) -> Coroutine[Any, Any, Any]:
        """Not a coroutine function: operations are named in the order of the calls, whenever they are awaited."""
        operation.name = self._names.take(b"5 " + operation.identity)
        if operation.legacy_identity is not None:
            operation.legacy_name = self._names.take(operation.legacy_identity)
        return self._run(operation)

    async def _run(self, operation: Operation) -> Any:
        if self._lifecycle.is_over:
            raise asyncio.CancelledError
        self._slot.hold()
        self._begin(operation)
        try:
            is_replayed, value = await self._replay(operation)
            if not is_replayed:
                value = await self._perform(operation)
        except asyncio.CancelledError as error:
            if not self._lifecycle.is_over:
                self._abandon(operation, error)
            raise
        finally:
            self._end(operation)
            self._slot.release()
        entry = operation.entry
        if entry is None or entry.outcome is Outcome.RESULT:
            return value
        self._note_failure(operation, value, entry.ended, entry.outcome)
        raise value

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Within this context, the code waits for something that is not recorded, and needs no slot."""
        owner = object()
        self._slot.hold()
        self._begin(owner)
        try:
            async with self._slot.waiting():
                yield
        finally:
            self._end(owner)
            self._slot.release()
        if self._journal.is_behind:
            await self._journal.flush_shielded()

    def _begin(self, owner: object) -> None:
        if self._open:
            for each in (next(iter(self._open)), owner):  # any others have been marked before
                if isinstance(each, Operation):
                    each.is_alone = False
        elif not self._is_closed:
            self._slot.release()
        self._open[owner] = None
        self._lifecycle.track(owner)

    def _end(self, owner: object) -> None:
        del self._open[owner]
        self._lifecycle.untrack(owner)
        if not (self._open or self._is_closed):
            self._slot.hold()

    async def _replay(self, operation: Operation) -> tuple[bool, Any]:
        """Wait until the recorded outcome is due, and return it; or until the operation may run."""
        operation.began = self._position()
        entry = self._find(operation)
        value = None
        if entry is not None and entry.outcome is Outcome.RESULT:
            entry, value = await self._restore(operation, entry)
        known = entry or operation.opened
        if known is not None:
            self._begun.add(known.of_try)
            self._clock.note_begin(known.began[1])
        if entry is not None:
            self._match(operation, entry)
        else:
            if operation.opened is not None:
                self._consume(operation.opened)
            if not self._must_hold(operation):
                return False, None
            self._hold(operation)
        await self._park(operation)
        if operation.entry is None:
            return False, None
        if operation.entry.outcome is not Outcome.RESULT:
            value = restore_error(operation.entry.data)
        return True, value

    def _find(self, operation: Operation) -> Entry | None:
        """Look an operation up, and choose its alias."""
        name = operation.name.text
        alias = self._history.alias_of(name)
        if alias is not None:
            operation.alias = alias
            operation.opened = self._history.find_open(operation.of_try)
        entry = self._history.find(operation.of_try)
        if entry is not None or operation.legacy_name is None:
            operation.alias = alias or (entry and entry.alias) or name
            return entry
        key = step_key(self.id, alias or operation.legacy_name.text)
        entry = self._journal.legacy.find(key)
        is_taken = entry is None and (self._journal.prefix + key) in self._journal.keys
        operation.alias = alias or (name if is_taken else operation.legacy_name.text)
        if entry is not None and entry.step.kind == Kind.SLEEP and entry.step.ended_ms > self.attempt.runtime.wall_ms():
            operation.opened = entry
            return None
        return entry

    async def _restore(self, operation: Operation, entry: Entry) -> tuple[Entry | None, Any]:
        token = CLOCK.set(None)
        try:
            return entry, await operation.restore(entry.data)
        except TypeError as error:
            if not self.attempt.may_diverge:
                self._lifecycle.block(
                    f"the current code cannot read what was recorded for {describe(operation.kind, operation.label)}: "
                    f"{error}. Roll the code back, or unblock the job, which then repeats it"
                )
                raise asyncio.CancelledError from None
        finally:
            CLOCK.reset(token)
        self._consume(entry)
        return None, None

    def _match(self, operation: Operation, entry: Entry) -> None:
        operation.stage = Stage.MATCHED
        operation.entry = entry
        self._matched[entry.key] = operation
        if not self._history.is_ordered(entry):
            self._queue_unordered(operation, entry)

    def _queue_unordered(self, operation: Operation, entry: Entry) -> None:
        if entry.outcome is not Outcome.ABANDONED:
            heappush(self._unordered, (entry.ended, next(self._numbers), operation))

    def _hold(self, operation: Operation) -> None:
        operation.stage = Stage.HELD
        operation.entry = None
        self._held[operation] = None

    def _must_hold(self, operation: Operation) -> bool:
        if self._history.events or self._history.required or self._unordered:
            return True
        return self._lifecycle.state is State.CANCEL_PENDING or self._has_legacy_namesake(operation)

    def _has_legacy_namesake(self, operation: Operation) -> bool:
        if self.id or operation.kind is not Kind.STEP or self.attempt.may_diverge:
            return False
        return self._journal.legacy.has_step(operation.title[:MAX_LABEL_CHARS])

    async def _park(self, operation: Operation) -> None:
        """Wait for the driver, which takes over the operation's hold on the slot until ``_unpark``."""
        operation.future = self._lifecycle.loop.create_future()
        self._wake()
        self._slot.release()
        try:
            await operation.future
        finally:
            if operation.future.cancelled():
                self._slot.hold()

    def _unpark(self, operation: Operation, stage: Stage) -> bool:
        """Returns False if the code has just abandoned the operation."""
        if operation.future.done():
            return False
        operation.stage = stage
        self._slot.hold()
        operation.future.set_result(None)
        self._is_settled = False
        return True

    async def _perform(self, operation: Operation) -> Any:
        """Run an operation, and wait until its outcome is stored. Returns its result or its error."""
        operation.stage = Stage.RUNNING
        operation.began_ms = self.attempt.runtime.wall_ms()
        if operation.opened is not None:
            operation.began_ms = operation.opened.step.began_ms
            operation.is_counted = operation.opened.is_listed
        self._running += 1
        try:
            if self._slot.is_draining and not self.id:
                async with self._slot.waiting():
                    await asyncio.Event().wait()  # until the attempt is stopped: the next one runs it
            await self._slot.acquire()
            if self._journal.is_behind:
                await self._journal.flush_shielded()
            outcome, data, value = await self._outcome_of(operation)
        finally:
            self._running -= 1
        if self._lifecycle.is_over:
            raise asyncio.CancelledError
        operation.stage = Stage.FINISHED
        operation.entry = self._entry(operation, outcome, data)
        self._finished.append(operation)
        await self._park(operation)
        return value

    async def _outcome_of(self, operation: Operation) -> tuple[Outcome, bytes, Any]:
        """Raises ``MessageTooLarge`` if the history has no room even for an error."""
        self._journal.check_room(0, is_new_step=False)
        try:
            self._count(operation)
            data, value = await operation.perform(self)
            try:
                self._journal.check_room(len(data), is_new_step=False)
            except MessageTooLarge as error:
                raise Unstorable from error
        except Unstorable as unstorable:
            outcome = Outcome.UNSTORABLE
            failure = unstorable.__cause__ or unstorable
        except Exception as error:  # noqa: BLE001  # it is recorded, and then raised
            outcome = Outcome.ERROR
            failure = error
        except asyncio.CancelledError as error:
            if self._lifecycle.is_over or is_cancelled():
                raise
            outcome = Outcome.ERROR  # it has awaited a task that somebody has cancelled
            failure = as_failure(error)
            failure.__cause__ = error
        else:
            return Outcome.RESULT, data, value
        self._uncount(operation)
        return outcome, record_error(failure), failure

    def _count(self, operation: Operation) -> None:
        """Reserve room before the operation has any effect. Raises ``MessageTooLarge``."""
        if operation.kind in LISTED and not operation.is_counted:
            self._journal.check_room(0, is_new_step=True)
            self._journal.count_step()
            operation.is_counted = True

    def _uncount(self, operation: Operation) -> None:
        if operation.is_counted and not (operation.opened and operation.opened.is_listed):
            self._journal.count_step(-1)
            operation.is_counted = False

    def _abandon(self, operation: Operation, error: BaseException) -> None:
        """The code no longer waits for an operation, as after a timeout or a lost race."""
        entry = operation.entry
        position = self._position()
        self._held.pop(operation, None)
        if entry is not None and self._matched.get(entry.key) is operation:
            del self._matched[entry.key]
            if entry.outcome is Outcome.ABANDONED:
                self._consume(entry)
                position = entry.ended
        elif operation.stage in (Stage.RUNNING, Stage.FINISHED, Stage.DELIVERED):
            if entry is not None and entry.outcome is Outcome.RESULT:
                self._history.add_unordered(entry)
            else:
                self._uncount(operation)
            abandoned = replace(self._entry(operation, Outcome.ABANDONED, b""), ended=position)
            self._journal.add_barrier(self._put(abandoned))
        self._note_failure(operation, error, position, Outcome.ABANDONED)
        if self._driver is not None:
            self._wake()

    def _note_failure(self, operation: Operation, error: BaseException, position: Position, outcome: Outcome) -> None:
        self._failures.append((position, outcome))
        vars(error).setdefault(SEEN_AT, {}).setdefault(self.id, position)
        if operation.kind is Kind.STEP:
            self._names.give_back(operation.name)
            if operation.legacy_name is not None:
                self._names.give_back(operation.legacy_name)

    # -- recording -----------------------------------------------------------------------------------------------------

    def _position(self) -> Position:
        return self._turn, self._clock.now()

    def _entry(self, operation: Operation, outcome: Outcome, data: bytes) -> Entry:
        runtime = self.attempt.runtime
        title = encodable(operation.title[:MAX_LABEL_CHARS])
        ended_ms = operation.ended_ms or runtime.wall_ms()
        step = JobStep(title, operation.kind.value, runtime.node_id, operation.began_ms, ended_ms)
        label = encodable(operation.label[:MAX_LABEL_CHARS])
        name = operation.name
        if operation.kind in LISTED and (
            operation.legacy_name is None or operation.legacy_name.text != operation.alias
        ):
            self.attempt.claim.require_format_5()
        if not operation.is_alone:  # workers of earlier versions do not replay the order
            self.attempt.claim.require_format_5()
        return Entry(step, data, outcome, name.text, name.tries, operation.alias, self.id, label, operation.began)

    def _mark(self, outcome: Outcome, began: Position) -> Entry:
        """An entry about the whole scope, which takes a turn of its own."""
        self._last_turn += 1
        ended = self._last_turn, max(self._history.end[1], self._clock.now()) + 1
        runtime = self.attempt.runtime
        step = JobStep("", Kind.SCOPE.value, runtime.node_id, runtime.wall_ms(), runtime.wall_ms())
        name = f"{self.id or 'job'} turn {self._last_turn}"
        return Entry(step, b"", outcome, name, scope=self.id, began=min(began, ended), ended=ended)

    def _put(self, entry: Entry) -> Write:
        self._announce()
        self._has_entries = True
        return self._journal.put(entry)

    @property
    def _is_announced(self) -> bool:
        return self._step is None or self._step.opened is not None or self._is_closed

    def _announce(self) -> None:
        """Record that this scope's step has begun, so that a replay requires it."""
        if self._parent is not None and self._step is not None and not self._is_announced:
            self._parent.note_open(self._step, b"")

    def note_open(self, operation: Operation, data: bytes) -> None:
        """Queue what a running operation needs to continue in a later attempt, where it is ``operation.opened``."""
        operation.opened = replace(self._entry(operation, Outcome.OPEN, data), ended=self._position())
        self._journal.add(self._put(operation.opened))

    def rewind(self, error: BaseException) -> bool:
        """Queue the note that the body has raised. Returns False if running it again would repeat an effect in vain.

        A retry forgets the failures that may have caused the error: those in its chain, and those after which nothing
        has succeeded. A failure that the code has handled stays, so that a retry takes the same branch.
        """
        causes = [vars(cause).get(SEEN_AT, {}).get(self.id, NEVER) for cause in causes_of(error)]
        unhandled = [position for position, _ in self._failures if position > self._progress]
        point = min(causes + unhandled)
        if self._has_entries:
            self._journal.add(self._put(self._mark(Outcome.REWOUND, point)))
        return not any(outcome is Outcome.UNSTORABLE and position >= point for position, outcome in self._failures)

    # -- the driver ----------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        self._activity.set()
        self._clock.has_waiting_operations = bool(self._matched or self._held)
        if self._driver is None and not self._lifecycle.is_over:
            self._slot.hold()
            self._driver = self._lifecycle.spawn(self._drive, "job replay")

    def notice_cancel(self) -> None:
        self._wake()

    async def _drive(self) -> None:
        self.attempt.busy_replays += 1
        try:
            for number in count(1):
                if self._lifecycle.is_over or not await self._advance():
                    return
                if self._has_entries and not number % EVENTS_PER_PAUSE:
                    await asyncio.sleep(0.001)
        finally:
            self.attempt.busy_replays -= 1
            self._driver = None
            self._slot.release()

    async def _advance(self) -> bool:
        """Do the next thing. Returns False if there is none."""
        events = self._history.events
        if self._unordered and not (events and events[0].position < self._unordered[0][0]):
            await self._deliver_unordered()
        elif events:
            await self._follow(events[0])
        elif self._clock.is_replaying:
            await self._settle_if_concurrent()
            self._end_replay()
        elif self._lifecycle.state is State.CANCEL_PENDING and (
            self._running or self._finished or not self.unreplayed()
        ):
            await self._await_cancel()
        elif not self._release_held():
            if self._finished:
                await self._record_turn()
            elif (self._held or self._matched) and not (self._running or self._is_closed):
                if not await self._wait_for_code(self._clock.seconds_until(0)):
                    await self._depart()
            else:
                return False
        return True

    async def _settle(self) -> None:
        """Let the code react to what it has got. asyncio cannot tell when it has, so this counts iterations."""
        if not self._is_settled:
            self._is_settled = True
            for _ in range(SETTLE_TICKS):
                await asyncio.sleep(0)

    async def _settle_if_concurrent(self) -> None:
        """The outcome of the only open operation cannot overtake anything."""
        if len(self._open) > 1:
            await self._settle()

    def _deliver(self, operation: Operation) -> None:
        entry = operation.entry
        if entry is not None and self._unpark(operation, Stage.DELIVERED):
            self._lifecycle.note_progress()
            if self._matched.get(entry.key) is operation:
                del self._matched[entry.key]
                self._consume(entry)
                self._clock.has_waiting_operations = bool(self._matched or self._held)
            elif entry.outcome is Outcome.RESULT and operation.kind not in REPEATABLE:
                self._progress = max(self._progress, entry.began)

    def _consume(self, entry: Entry) -> None:
        if entry.name:
            self._history.consume(entry)
        else:
            self._journal.legacy.consume(entry)

    async def _record_turn(self) -> None:
        """Store the outcomes that are waiting, and deliver them."""
        self._last_turn += 1
        turn = self._last_turn
        operations: list[Operation] = []
        writes: list[Write] = []
        size = 0
        can_wait = True  # a replay would get the same outcomes without the entries
        while self._finished and len(writes) < BATCH_OPERATIONS - 1:
            operation = self._finished[0]
            entry = operation.entry
            size += 0 if entry is None else len(entry.data)
            if operations and size > BATCH_BYTES:
                break
            self._finished.popleft()
            is_kept = entry is not None and entry.outcome is Outcome.RESULT and not self.attempt.claim.is_cancelled
            if entry is not None and (is_kept or not operation.future.cancelled()):
                operation.entry = replace(entry, ended=(turn, self._clock.now()))
                operations.append(operation)
                writes += [self._put(operation.entry), *operation.writes]
                is_repeatable = entry.outcome is Outcome.RESULT and operation.kind not in (Kind.STEP, Kind.INPUT)
                can_wait = can_wait and is_repeatable and operation.is_alone
        if can_wait and not self._journal.is_behind:
            self._journal.add(*writes)
            self._journal.flush_soon()
        else:
            group = self._journal.add(*writes, is_outcome=True)
            await self._journal.flush()
            if group.is_dropped:  # the cancellation comes first
                self._finished.extendleft(reversed(operations))
                return
            self.attempt.release_isolation()
        await self._slot.acquire()
        self._turn = turn
        for operation in operations:
            self._deliver(operation)
        await self._settle_if_concurrent()

    def _release_held(self) -> bool:
        """Let the held operations run that need not wait any longer. Returns whether there was one."""
        if self._history.required:
            return False
        released = [operation for operation in self._held if not self._must_hold(operation)]
        self._release(released)
        return bool(released)

    def _release(self, operations: list[Operation]) -> None:
        for operation in operations:
            del self._held[operation]
            self._unpark(operation, Stage.RUNNING)

    # -- replaying -----------------------------------------------------------------------------------------------------

    async def _deliver_unordered(self) -> None:
        await self._settle_if_concurrent()
        await self._slot.acquire()
        _, _, operation = heappop(self._unordered)
        self._deliver(operation)
        await self._settle_if_concurrent()

    async def _follow(self, event: Event) -> None:
        """Replay one event. If the code does not get there, skip it or depart from the history."""
        events = self._history.events
        time_us = event.position[1]
        if event.action is Action.RESTART:
            await self._settle()
            self._clock.restart_at(time_us)
        elif event.action is Action.CANCEL:
            await self._settle()
            await self._fire_timers(time_us)
            await self._cancel()
        elif not await self._reach(event):
            return
        elif event.action is Action.DELIVER:
            await self._replay_turn(event)
            return
        if events and events[0] is event:
            events.popleft()
            self._turn = max(self._turn, event.position[0])
            self._clock.move_to(time_us)

    async def _replay_turn(self, first: Event) -> None:
        events = self._history.events
        await self._fire_timers(first.position[1])
        await self._slot.acquire()
        self._turn = first.position[0]
        while events and events[0].action is Action.DELIVER and events[0].position[0] == self._turn:
            event = events.popleft()
            self._clock.move_to(event.position[1])
            self._history.unorder(event.entry)
            if (operation := self._matched.get(event.entry.key)) is not None:
                self._deliver(operation)
        await self._settle_if_concurrent()

    def _has_reached(self, event: Event) -> bool:
        entry = event.entry
        if event.action is Action.AWAIT_BEGIN:
            return entry.of_try in self._begun
        return event.action is Action.DELIVER or entry.key not in self._matched

    async def _reach(self, event: Event) -> bool:
        """Wait for the code to begin or abandon an operation. Returns False if the driver must look again first."""
        time_us = event.position[1]
        if self._has_reached(event):
            return True
        for _ in range(MAX_TIMERS):
            if not self._is_settled:
                self._activity.clear()
                for _tick in range(SETTLE_TICKS):
                    await asyncio.sleep(0)
                    if self._activity.is_set():
                        return False
                self._is_settled = True
            if not self._clock.fire_next(time_us + TIMER_SLACK_US):
                break
            self._is_settled = False
        else:
            self._clock.move_to(time_us)
        is_skipping = self._departure != NEVER and bool(self._matched)
        if not is_skipping and await self._wait_for_code(self._clock.seconds_until(time_us)):
            return False
        if self._adopt_sleep(event.entry):
            return False
        self._departure = min(self._departure, event.position)
        if not self._matched:
            await self._depart()
            return False
        self._unorder(event.entry)  # the code has removed or moved it, and waits for something that came later
        return True

    async def _fire_timers(self, until_us: int) -> None:
        for _ in range(MAX_TIMERS):
            if not self._clock.fire_next(until_us):
                return
            self._is_settled = False
            await self._settle()

    async def _wait_for_code(self, expected_s: float) -> bool:
        """Wait until the code does something. Returns False if it only waits for the replay, and so never will."""
        self._activity.clear()
        is_waiting = bool(self._matched or self._held)
        timeout_s = PATIENCE_S + min(expected_s, MAX_GAP_S) if is_waiting else None
        self.attempt.busy_replays -= 1
        try:
            async with self._slot.waiting():
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._activity.wait()
        finally:
            self.attempt.busy_replays += 1
        if not self._activity.is_set():  # the timeout may have passed while something blocked the loop
            self._is_settled = False
            await self._settle()
        self._is_settled = not self._activity.is_set()
        return self._activity.is_set()

    def _adopt_sleep(self, entry: Entry) -> bool:
        """A sleep that has ended stays so if the code now gives it another duration."""
        if entry.step.kind != Kind.SLEEP or entry.outcome is not Outcome.RESULT or entry.of_try in self._begun:
            return False
        for operation in self._held:
            if operation.kind is Kind.SLEEP and operation.opened is None:
                del self._held[operation]
                self._begun.add(entry.of_try)
                self._match(operation, entry)
                return True
        return False

    def _unorder(self, entry: Entry) -> None:
        if self._history.is_ordered(entry):
            self._history.unorder(entry)
            if (operation := self._matched.get(entry.key)) is not None:
                self._queue_unordered(operation, entry)

    def _end_replay(self) -> None:
        """Continue after the last entry. Those that were not delivered remain, without their order."""
        history = self._history
        if history.events or not self._clock.is_replaying:
            self._clock.restart_at(history.end[1])
        while history.events:
            self._unorder(history.events.pop().entry)
        self._clock.move_to(history.end[1])
        self._clock.end_replay()
        self._turn = max(self._turn, history.end[0])

    async def _depart(self) -> None:
        """The code waits for nothing that the history could give it."""
        self._end_replay()
        for operation in self._matched.values():  # they were abandoned before, and now they are not
            if operation.entry is not None:
                self._consume(operation.entry)
            self._hold(operation)
        self._matched.clear()
        held = [operation for operation in self._held if not operation.future.done()]
        suspects = [operation for operation in held if self._history.required or self._has_legacy_namesake(operation)]
        is_cancelled = self._lifecycle.state is State.CANCEL_PENDING
        if is_cancelled and self.unreplayed():
            self._lifecycle.block(_divergence(held[0] if held else None, self.unreplayed()))
        elif harmless := [operation for operation in suspects if operation.kind in REPEATABLE]:
            self._release(harmless)
        elif suspects and self.attempt.may_diverge:
            self._history.required.clear()
            unblocked = self._mark(Outcome.UNBLOCKED, self._departure)
            self._turn = self._last_turn
            self._journal.add_barrier(self._put(unblocked))
        elif suspects:
            reason = _divergence(suspects[0], self.unreplayed())
            self._slot.release()
            try:
                await self._slot.drain(STEP_GRACE_S)
            finally:
                self._slot.hold()
            self._lifecycle.block(reason)

    # -- cancelling ----------------------------------------------------------------------------------------------------

    async def _await_cancel(self) -> None:
        """The job is cancelled, and this scope has replayed all that it had done."""
        if self.id:
            self._resume_steps()
            self.attempt.busy_replays -= 1
            try:
                await self._lifecycle.cancel_delivered.wait()
            finally:
                self.attempt.busy_replays += 1
            self._is_settled = False
            await self._settle()
            return
        await self._settle()
        if self._unordered:
            return
        if self._has_entries or self._open:
            cancelled = self._mark(Outcome.CANCELLED, NEVER)
            self._turn = self._last_turn
            self._clock.move_to(cancelled.ended[1])
            self._journal.add_barrier(self._put(cancelled))
        await self._cancel()

    async def _cancel(self) -> None:
        """Raise ``CancelledError`` in the job, once its interrupted steps have got as far as they were."""
        is_resuming = self._resume_steps()
        while is_resuming:
            await asyncio.sleep(0.001)
            is_resuming = self.attempt.busy_replays > 1
        self._lifecycle.deliver_cancel()
        self._is_settled = False
        await self._settle()

    def _resume_steps(self) -> bool:
        """Start the held steps that have steps of their own, since they may have cleanup of their own."""
        resumed = [operation for operation in self._held if self._has_history(operation)]
        self._release(resumed)
        return bool(resumed)

    def _has_history(self, step: Operation) -> bool:
        suffix = f" {step.name.tries}" if step.name.tries else ""
        return bool(self._journal.entries_of(step.alias + suffix))


def _divergence(new: Operation | None, unreplayed: list[Entry]) -> str:
    """Why a job is blocked."""
    namesakes = [entry for entry in unreplayed if new is not None and entry.step.name == new.title]
    recorded = min(namesakes or unreplayed, key=lambda entry: (entry.began, entry.ended))
    expected = describe(recorded.step.kind, recorded.label)
    found = "nothing" if new is None else describe(new.kind, new.label[:MAX_LABEL_CHARS])
    if new is not None and recorded.label in (new.label, new.title) and new.kind is not Kind.INPUT:
        expected += " with other arguments"
    return encodable(
        f"the code has diverged from the job's history: it starts {found}, but the history has {expected}, which it "
        "has not asked for. Roll the code back, or unblock the job to run the new step. If the code has not changed, "
        "it is not deterministic: get times and random values from a step"
    )
