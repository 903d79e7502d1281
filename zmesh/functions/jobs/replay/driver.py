"""Delivers the outcomes of a job's operations in a repeatable order, and detects when a replay diverges.

A job's code can take another branch if its steps finish in another order. So an operation (a step, a sleep, and so on)
never returns directly. It *parks* on a future, and the ``Driver`` of its *scope* (the job or the enclosing step)
resumes it. ``Driver._advance`` is the main loop's body, and the best place to start reading. It has two phases:

1. Replay. Go through the events of the job's history. Wait until the code starts the recorded operation, then deliver
   the recorded outcome, or fire the recorded timer.
2. Record. Let new operations run, store their outcomes, and then deliver them.

For example, a job gathers the steps A and B, and then runs C. Its worker died after A and B were stored, B first. In
the next attempt, the events are ``AWAIT_BEGIN A, AWAIT_BEGIN B, DELIVER B, DELIVER A``. So the driver waits until A and
B park, and resumes B and then A with their recorded results, which ends the replay. C has no recorded outcome, so it
runs, and parks until its result is stored.

After a deploy, the code may no longer do what the history says. ``_wait_or_skip`` then relaxes the replay in stages.
If that does not help, ``_handle_divergence`` *blocks* the job, which then waits for other code or for an operator.

Two more terms are used throughout:

- A *position* in the history is ``(round, time in microseconds)``. ``Driver`` explains rounds.
- A *wakeup* is an expired timer or a finished thread. An *exact* replay fires wakeups in their recorded order, and an
  *approximate* one by their due times (see ``timing/clock.py``).

The scope's ``ScopeHistory`` identifies each try of an operation by ``try_id``: its name and the number of earlier
tries. Besides the queue of ``events``, it has these collections:

- ``opened``: the entries that record the start of an operation. ``JobOperation.opened`` is one of them.
- ``ordered``: the tries that must end at their recorded place. The code gets any other outcome whenever it asks.
- ``required``: the entries that must be replayed before a new operation may run. Otherwise, a step that a deploy has
  renamed would run a second time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from typing import Final

from msgspec.structs import replace

from zmesh.functions.jobs.replay.attempt import STEP_GRACE_S, AttemptContext
from zmesh.functions.jobs.replay.history import (
    MAX_LABEL_CHARS,
    NEVER,
    REPEATABLE,
    Action,
    Entry,
    EntryOutcome,
    OperationKind,
    Position,
    ReplayEvent,
    Try,
    describe,
)
from zmesh.functions.jobs.replay.journal import BATCH_BYTES, BATCH_OPERATIONS, Write
from zmesh.functions.jobs.replay.recorder import JobOperation, Recorder
from zmesh.functions.jobs.replay.running.lifecycle import AttemptState
from zmesh.functions.jobs.replay.timing.clock import SETTLE_TICKS
from zmesh.functions.jobs.replay.timing.selection import (
    TIMER_SLACK_US,
    expected_wait_s,
    find_simultaneous,
    take_next_of_series,
)
from zmesh.functions.jobs.replay.timing.tasks import TaskTree
from zmesh.functions.jobs.replay.timing.wakeups import WakeupGroup
from zmesh.functions.steps import REMOTE_LABEL, UNRECORDED_CALL_ADVICE

# A replayed job gets this much extra time to reach its next operation, compared with the original run.
PATIENCE_S: Final = 3.0
# While a replay waits for the job's code, it checks at this interval whether all of the job's tasks are idle.
IDLE_CHECK_S: Final = 0.05
# A replay expects the job's code to take as long between two operations as in the original run, up to this limit.
MAX_GAP_S: Final = 300.0
# A replay fires at most this many timers in a row. Otherwise, a job that polls in a loop could fire timers forever.
MAX_TIMERS: Final = 1000
# A replay sleeps briefly after this many events. Otherwise, the simulator would report a busy loop.
EVENTS_PER_PAUSE: Final = 200
# Unlike a sleep of 0, this one lets time pass, also in the simulator.
BRIEF_PAUSE_S: Final = 0.001


class Driver:
    """Decides when the code of a job or step receives the outcomes of its operations, such as steps and sleeps.

    Outcomes are delivered in numbered rounds. Each round is stored in one transaction, and delivered within one
    iteration of the event loop. A replay delivers the same rounds in the same order, so ``gather``, ``wait`` and
    ``as_completed`` behave as they did in the original run.

    A waiting operation is in one of three states:

    - *matched*: The job's history has its outcome, which the replay will deliver. The exception is an operation that
      the original run *abandoned*, for example after a timeout. It stays matched until the code abandons it again.
    - *postponed*: The history has no outcome for it. It will run after the replay. If it is also *unnamed*, the history
      has calls that it may yet turn out to repeat, such as the same step with other arguments.
    - *finished*: It has just run. Its outcome will be part of the next round.

    If the code does not start the operations that its history lists, the code has *diverged*.

    The driver runs in a single task, which exists only while there is something to deliver.
    """

    def __init__(self, attempt: AttemptContext, recorder: Recorder, tasks: TaskTree) -> None:
        # This ordered set has everything that the job or step is awaiting, including waits that are not recorded.
        self._awaited: dict[object, None] = {}
        self.running = 0  # This counts the operations that are executing.
        self.finished: deque[tuple[JobOperation, Entry]] = deque()
        # All scopes of the job share the attempt. Its ``busy_replays`` counts the drivers that are working now.
        self._attempt = attempt
        self._journal = attempt.journal
        self._lifecycle = attempt.lifecycle
        self._slot = attempt.slot
        self._recorder = recorder  # It creates the scope's new entries.
        self._is_step_scope = recorder.id != ""
        self._history = recorder.history
        self._calls = recorder.calls
        # The clock controls the scope's wakeups. It ``is_closed`` once the scope's function has exited.
        self._clock = recorder.clock
        self._tasks = tasks

        # These are the recorded operations that the job's code has started again in this replay.
        self._begun: set[Try] = set()
        # These operations are waiting for their recorded outcomes. The dict is keyed by ``Entry.key``.
        self._matched: dict[str, JobOperation] = {}
        # This heap has the operations whose recorded outcomes may be delivered out of order (see ``ScopeHistory``).
        self._unordered: list[tuple[Position, int, JobOperation]] = []
        # This ordered set has the operations without a recorded outcome, which wait until the replay lets them run.
        self._postponed: dict[JobOperation, None] = {}
        # These operations are in ``_postponed`` too.
        self._unnamed: dict[JobOperation, None] = {}
        self._tiebreakers = count()

        self._task: asyncio.Task[None] | None = None
        # This event is set when an operation starts or finishes, or when the job's code stops awaiting one.
        self._activity = asyncio.Event()
        # The code is *settled* once it has had enough loop iterations to react to the last outcome, wakeup or activity.
        self._is_code_settled = False
        # The first wait for the current event times out at this time of the event loop. It is None before that wait.
        self._first_wait_ends_at: float | None = None
        # This is the position of the first recorded event that the job's code has failed to reproduce.
        self._diverged_at = NEVER

        if self._history.events:
            # An exact replay must know which task made each call (its *origin*). Older histories lack that.
            self._clock.begin_replay(self._activity.set, is_exact=self._calls.has_origins)
            self.wake()
        elif recorder.has_entries:
            self.end_replay()

    # -- called by the scope -------------------------------------------------------------------------------------------

    def begin_await(self, owner: object) -> None:
        """Note that the current task awaits ``owner``, an operation or an unrecorded wait, until ``end_await``.

        The job keeps its concurrency slot while the slot counts any *runnable* part. For a scope that gathers A and B:

            the scope opens         1
            A is awaited            1   The first awaited thing takes over the count of an open scope.
            B is awaited            2
            both park               0
            the driver resumes A    1

        The driver's own task counts as one more, except while it waits for the code.
        """
        if self._awaited or self._clock.is_closed:
            self._slot.add_runnable()
        if self._awaited:
            # The operations overlap. Of the earlier ones, only the oldest can still be marked as running alone.
            oldest = next(iter(self._awaited))
            for overlapping in (owner, oldest):
                if isinstance(overlapping, JobOperation):
                    overlapping.is_alone = False
        self._awaited[owner] = None
        self._lifecycle.track(owner)

    def end_await(self, owner: object) -> None:
        del self._awaited[owner]
        self._lifecycle.untrack(owner)
        if self._awaited or self._clock.is_closed:
            self._slot.remove_runnable()

    def unreplayed(self) -> list[Entry]:
        """Return the history entries of this job or step that its code has not reached yet."""
        entries = list(self._history.required.values())
        if not self._is_step_scope:
            entries += self._journal.legacy.unreplayed()
        return entries

    async def replay(self, operation: JobOperation, entry: Entry | None) -> None:
        """Wait until the recorded outcome ``entry`` is delivered, or else until the operation may run.

        In the second case, ``operation.entry`` is None afterwards.
        """
        if entry is not None:
            self._note_begin(entry)
            self._expect_outcome(operation, entry)
            await self.park(operation)
            return

        if operation.opened is not None:
            # An earlier attempt began the operation but did not finish it, so only its start is replayed.
            self._note_begin(operation.opened)
            self.consume(operation.opened)
        if self.must_postpone(operation):
            self.postpone(operation)
            await self.park(operation)

    def replay_key(self, request: JobOperation) -> None:
        """Replay a request for an idempotency key, or record a new one. The caller waits for neither."""
        self._recorder.store_step_name_soon()
        known = self._history.opened.get(request.identity.try_id)
        if known is not None:
            # An earlier attempt has recorded this request, so the replay may be waiting for it.
            self._note_begin(known)
            self.consume(known)
            self.wake()
        elif not (request.is_alone or self._lifecycle.is_over):
            # Several tasks are running. Record which of them has got this key, before any step can use the key.
            request.began = self._recorder.position()
            self._recorder.note_open(request, b"")
            self._journal.add_barrier()

    def _expect_outcome(self, operation: JobOperation, entry: Entry) -> None:
        """Register an operation to receive the recorded outcome ``entry`` when the replay reaches that entry."""
        operation.entry = entry
        self._matched[entry.key] = operation
        if entry.try_id not in self._history.ordered:
            self._queue_unordered(operation, entry)

    def _queue_unordered(self, operation: JobOperation, entry: Entry) -> None:
        if entry.outcome is not EntryOutcome.ABANDONED:
            heappush(self._unordered, (entry.ended, next(self._tiebreakers), operation))

    def postpone(self, operation: JobOperation) -> None:
        """Register an operation that has no recorded outcome, and may not run before the replay allows it."""
        operation.entry = None
        self._postponed[operation] = None
        if not operation.identity.name.text:
            self._unnamed[operation] = None

    def must_postpone(self, operation: JobOperation) -> bool:
        """Whether an operation that has no recorded outcome must wait for the replay before it runs."""
        if self._history.events or self._history.required or self._unordered:
            return True
        return self._lifecycle.state is AttemptState.CANCEL_PENDING or self._has_unreplayed_legacy_step(operation)

    def _has_unreplayed_legacy_step(self, operation: JobOperation) -> bool:
        """Whether a step with this title has a result of format 3 or 4 that still awaits replay."""
        legacy = self._journal.legacy
        if not legacy.has_any or self._is_step_scope or self._history.is_unblocked:
            return False
        return operation.kind is OperationKind.STEP and legacy.has_step(operation.title[:MAX_LABEL_CHARS])

    async def park(self, operation: JobOperation) -> None:
        """Suspend an operation until ``_unpark`` resumes it. Meanwhile it does not hold the concurrency slot."""
        operation.future = self._lifecycle.create_future()
        self.wake()
        self._slot.remove_runnable()
        try:
            await operation.future
        finally:
            if operation.future.cancelled():
                self._slot.add_runnable()

    def _unpark(self, operation: JobOperation) -> bool:
        """Resume an operation that waits in ``park``. Returns False if the job's code has just cancelled it."""
        if operation.future.done():
            return False
        self._slot.add_runnable()
        operation.future.set_result(None)
        self._is_code_settled = False
        return True

    def forget(self, operation: JobOperation) -> bool:
        """Drop an operation that the code no longer awaits. Returns whether it was waiting for a recorded outcome."""
        self._postponed.pop(operation, None)
        self._unnamed.pop(operation, None)
        if self._task is not None:
            self.wake()
        return self._stop_expecting_outcome(operation)

    def _stop_expecting_outcome(self, operation: JobOperation) -> bool:
        """Remove an operation from those that wait for a recorded outcome. Returns whether it was among them."""
        if not self._matched or operation.entry is None or self._matched.get(operation.entry.key) is not operation:
            return False
        del self._matched[operation.entry.key]
        self._clock.has_waiting_operations = bool(self._matched or self._postponed)
        return True

    def _note_begin(self, entry: Entry) -> None:
        """Note that the job's code has started the operation that ``entry`` records."""
        self._begun.add(entry.try_id)
        _, began_us = entry.began
        self._clock.date_new_timers(began_us)

    def close(self) -> None:
        """End the replay, because the function of the job or step has exited."""
        self.end_replay()
        self._activity.set()
        if not self._awaited:
            self._slot.remove_runnable()

    # -- delivering ----------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Signal that there may be something to deliver, and start the driver's task unless it is running."""
        self._activity.set()
        self._clock.has_waiting_operations = bool(self._matched or self._postponed)
        if self._task is None and not self._lifecycle.is_over:
            self._slot.add_runnable()
            self._task = self._lifecycle.spawn(self._drive, "job replay")

    async def _drive(self) -> None:
        self._attempt.busy_replays += 1
        try:
            for number in count(1):
                if self._lifecycle.is_over:
                    return
                has_worked = await self._advance()
                if not has_worked:
                    return
                if self._recorder.has_entries and not number % EVENTS_PER_PAUSE:
                    await asyncio.sleep(BRIEF_PAUSE_S)
        finally:
            self._attempt.busy_replays -= 1
            self._task = None
            self._slot.remove_runnable()

    async def _advance(self) -> bool:
        """Do one unit of work, such as replaying an event or delivering outcomes. Returns False if there is none."""
        events = self._history.events

        # The replay comes first: deliver whichever is earlier, an unordered outcome or the next ordered event.
        next_unordered = self._unordered[0][0] if self._unordered else NEVER
        next_ordered = events[0].position if events else NEVER
        if self._unordered and next_unordered <= next_ordered:
            await self._deliver_unordered()
            return True
        if events:
            await self._replay_event(events[0])
            return True
        if self._clock.is_replaying:
            await self._let_code_react_if_racing()
            self.end_replay()
            return True

        # The replay is over. Continue with everything that has waited for its end.
        if self._unnamed:
            await self._match_unnamed()
            return True
        # A cancelled job first catches up with its earlier attempts, so that it can clean up what they did. It gets
        # ``CancelledError`` once it has moved on to new operations, or has nothing left to replay.
        is_cancel_pending = self._lifecycle.state is AttemptState.CANCEL_PENDING
        has_new_operations = bool(self.running or self.finished)
        if is_cancel_pending and (has_new_operations or not self.unreplayed()):
            if self._is_step_scope:
                await self._wait_for_pending_cancel()
            else:
                await self._deliver_pending_cancel()
            return True
        has_started = self._start_postponed() if self._postponed else False
        if has_started:
            return True

        if self.finished:
            await self._record_round()
            return True

        # Operations may still wait because the code has not asked for a required entry, or has not abandoned them.
        is_stalled = bool(self._postponed or self._matched) and not self.running
        if not is_stalled or self._clock.is_closed:
            return False
        await self._handle_stall()
        return True

    def _deliver(self, operation: JobOperation) -> None:
        """Resume a parked operation with its outcome, which is either replayed or new."""
        entry = operation.entry
        if entry is None:
            return
        is_resumed = self._unpark(operation)
        if not is_resumed:
            return

        self._lifecycle.note_progress()
        is_replayed = self._stop_expecting_outcome(operation)
        if is_replayed:
            self.consume(entry)
        elif entry.outcome is EntryOutcome.RESULT and operation.kind not in REPEATABLE:
            # ``progress`` is the start of the last successful operation. The ``REPEATABLE`` kinds, sleeps and waits for
            # other jobs, have no external effects and do not count.
            self._history.progress = max(self._history.progress, entry.began)

    def consume(self, entry: Entry) -> None:
        """Mark an entry as replayed. An entry without a name has format 3 or 4 (see ``legacy.py``)."""
        if entry.name:
            self._history.consume(entry)
        else:
            self._journal.legacy.consume(entry)

    def _start_postponed(self) -> bool:
        """Start the operations that no longer have to wait for the replay. Returns whether there were any."""
        if self._history.required:
            return False
        runnable = [operation for operation in self._postponed if not self.must_postpone(operation)]
        self._resume_postponed(runnable)
        return bool(runnable)

    def _resume_postponed(self, operations: list[JobOperation]) -> None:
        """Resume postponed operations, without giving them an outcome."""
        for operation in operations:
            del self._postponed[operation]
            self._unnamed.pop(operation, None)
            self._unpark(operation)

    # -- giving the job's code time ------------------------------------------------------------------------------------

    async def _let_code_react(self, *, again: bool = False) -> None:
        """Yield to the event loop several times, so that the job's code can react to the delivered outcomes.

        The number of iterations is fixed, because asyncio does not report when the loop is idle. If the code has
        already had its time since the last delivery, this does nothing, unless ``again`` is true.

        Say that the code races A against B, and A won. A's outcome needs several iterations to pass through its task
        and ``asyncio.wait``. If B were delivered before that, the code would see both as done.
        """
        if again or not self._is_code_settled:
            self._is_code_settled = True
            for _ in range(SETTLE_TICKS):
                await asyncio.sleep(0)

    async def _let_code_react_if_racing(self) -> None:
        """Let the code react if an outcome could race with another operation or, in a replay, with any activity.

        The job's path may depend on which of the two it sees first, so it must react to one before it gets the other.
        """
        if len(self._awaited) > 1 or (self._clock.is_replaying and not self._tasks.is_sequential):
            await self._let_code_react()

    async def _wait_for_code(self, expected_s: float) -> bool:
        """Wait for the job's code to make progress. Returns False if the wait times out."""
        self._activity.clear()
        # The wait has a time limit only if the replay is keeping an operation or a wakeup from the code.
        is_withholding = bool(self._matched or self._postponed) or (self._clock.is_exact and self._clock.has_pending)
        timeout_s = PATIENCE_S + min(expected_s, MAX_GAP_S) if is_withholding else None
        if timeout_s is not None and self._clock.is_exact:
            self._end_exact_replay_if_overdue(timeout_s)

        # While this driver only waits, it does not count as busy, so that it cannot delay a cancellation (``_cancel``).
        self._attempt.busy_replays -= 1
        try:
            async with self._slot.waiting():
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._wait_for_activity()
        finally:
            self._attempt.busy_replays += 1

        # If the event loop was blocked, the job's code had no chance to run before the timeout. Let it run now.
        if not self._activity.is_set():
            await self._let_code_react(again=True)
        has_progressed = self._activity.is_set()
        self._is_code_settled = not has_progressed
        return has_progressed

    def _end_exact_replay_if_overdue(self, timeout_s: float) -> None:
        """Switch to an approximate replay if the current event has outlasted its first wait by another ``timeout_s``.

        Each new timer counts as progress, so without this limit, a task that polls could stall the replay forever.
        """
        now = self._lifecycle.loop.time()
        if not self._first_wait_ends_at:
            self._first_wait_ends_at = now + timeout_s
        if now > self._first_wait_ends_at + timeout_s:
            self._clock.switch_to_approximate()

    async def _wait_for_activity(self) -> None:
        """Wait until the job's code makes progress.

        If some operations are unnamed, also return when all of the job's tasks become idle. The
        caller can then look for similar recorded calls.
        """
        if not self._unnamed or self._tasks.is_idle:
            await self._activity.wait()
        # In the remaining case, poll, because no event reports that the tasks have become idle.
        while not self._activity.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_CHECK_S):
                    await self._activity.wait()
            if self._tasks.is_idle:
                self._activity.set()

    # -- recording -----------------------------------------------------------------------------------------------------

    async def _record_round(self) -> None:
        """Store the outcomes of the finished operations, and deliver those outcomes to the job's code."""
        round_number = self._recorder.next_round()
        outcomes: dict[JobOperation, Entry] = {}
        writes: list[Write] = []
        size = 0

        # Outcomes are normally stored before the job's code sees them. They may be stored in the background instead if
        # a crash would lose nothing: each operation ran alone, and gives the same outcome again, as a sleep does.
        may_store_later = True
        # An operation can add two writes: its entry and, for a question, the deletion of the answer.
        while self.finished and len(writes) < BATCH_OPERATIONS - 1:
            operation, entry = self.finished[0]
            size += len(entry.data)
            if outcomes and size > BATCH_BYTES:
                break
            self.finished.popleft()
            is_result = entry.outcome is EntryOutcome.RESULT
            # A result is worth storing even if the code no longer awaits it, because the step's next try can use it.
            is_reusable = is_result and not self._attempt.claim.is_cancelled
            if is_reusable or not operation.future.cancelled():
                operation.entry = replace(entry, ended=(round_number, self._clock.now()))
                outcomes[operation] = operation.entry
                writes += [self._recorder.prepare_write(operation.entry), *operation.writes]
                is_safe_to_lose = is_result and operation.kind not in (OperationKind.STEP, OperationKind.INPUT)
                may_store_later = may_store_later and is_safe_to_lose and operation.is_alone

        if may_store_later and not (self._journal.must_flush or self._attempt.is_replay_test):
            self._journal.add(*writes)
            self._journal.flush_soon()
        else:
            group = self._journal.add(*writes, is_outcome=True)
            await self._journal.flush()
            # The write is dropped if the job was cancelled meanwhile. Put the operations back in the queue, so that the
            # job sees the cancellation before their outcomes.
            if group.is_dropped:
                self.finished.extendleft(reversed(outcomes.items()))
                return
            # Jobs that are suspected of crashing their worker run one at a time. If this is one, it has now made
            # progress, so the next may run.
            self._attempt.release_isolation()

        if self._attempt.restart_for_test is not None and outcomes and not self._would_repeat_step(outcomes):
            # A restart cancels all of the job's tasks, including the current one. So run the restart in a task that
            # belongs to the worker.
            await asyncio.shield(self._attempt.context.tasks.spawn(self._attempt.restart_for_test(), "job restart"))

        # Deliver the round. The wakeups that the code has seen until now still belong to the previous round.
        await self._slot.wait_until_held()
        await self._clock.wait_until_deliverable()
        self._recorder.note_wakeups()
        self._recorder.round_number = round_number
        for operation in outcomes:
            self._deliver(operation)
        await self._let_code_react_if_racing()

    def _would_repeat_step(self, recorded: dict[JobOperation, Entry]) -> bool:
        """Whether restarting the job now would repeat a running step that has recorded no operations of its own."""
        for operation in self._lifecycle.tracked():
            if not isinstance(operation, JobOperation) or operation in recorded:
                continue
            is_running_step = operation.kind is OperationKind.STEP and operation.has_started
            if is_running_step and not self._journal.entries_of(operation.scope_id):
                return True
        return False

    # -- replaying -----------------------------------------------------------------------------------------------------

    async def _deliver_unordered(self) -> None:
        await self._let_code_react_if_racing()
        await self._slot.wait_until_held()
        _, _, operation = heappop(self._unordered)
        self._deliver(operation)
        await self._let_code_react_if_racing()

    async def _replay_event(self, event: ReplayEvent) -> None:
        """Try to replay the next event of the job's history.

        On success, the event leaves the queue. Otherwise it stays at the front, and ``_advance`` tries it again.
        """
        if event.action is Action.DELIVER:
            await self._replay_round(event)  # It removes all events of the round from the queue.
            return

        events = self._history.events
        round_number, time_us = event.position
        is_done = True
        if event.action is Action.RESTART:
            # A retry or ``Job.unblock`` happened here. The time that passed before it must not make timers expire.
            await self._let_code_react()
            self._clock.restart_timers_at(time_us)
        elif event.action is Action.CANCEL:
            # An earlier attempt got ``CancelledError`` here.
            await self._let_code_react()
            await self._fire_timers(time_us)
            await self._cancel()
        elif event.wakeups is not None:
            is_done = await self._replay_wakeups(event.wakeups)
        else:
            # The code must start an operation, or stop awaiting one. If it already has, the event is done.
            must_begin = event.action is Action.AWAIT_BEGIN and event.entry.try_id not in self._begun
            must_abandon = event.action is Action.AWAIT_ABANDON and event.entry.key in self._matched
            if must_begin or must_abandon:
                has_code_acted = await self._fire_timers_until_code_acts(time_us)
                if has_code_acted:
                    return
                is_done = await self._wait_or_skip(event)

        # ``end_replay`` may have emptied the queue in the meantime.
        if is_done and events and events[0] is event:
            events.popleft()
            self._first_wait_ends_at = None
            self._recorder.round_number = max(self._recorder.round_number, round_number)
            self._clock.move_to(time_us)

    async def _replay_round(self, first: ReplayEvent) -> None:
        """Deliver the recorded outcomes that belong to the same round as ``first``, in one iteration of the loop."""
        round_number, first_us = first.position
        events = self._history.events
        # Storing the round gave the other tasks time to reach their next waits, so they must get that time now.
        await self._let_code_react_if_racing()
        await self._fire_timers(first_us)
        await self._slot.wait_until_held()

        self._recorder.round_number = round_number
        while events:
            event_round, time_us = events[0].position
            if events[0].action is not Action.DELIVER or event_round != round_number:
                break
            entry = events.popleft().entry
            self._clock.move_to(time_us)
            self._history.ordered.discard(entry.try_id)
            operation = self._matched.get(entry.key)
            if operation is not None:
                self._deliver(operation)
        await self._let_code_react_if_racing()

    async def _fire_timers_until_code_acts(self, time_us: int) -> bool:
        """Fire the timers that are due by ``time_us``, one at a time. Returns True as soon as the code does something.

        For example, code that calls ``asyncio.sleep(5)`` before a step reaches that step only once the timer is fired.
        """
        for _ in range(MAX_TIMERS):
            # Let the code react, as ``_let_code_react`` does, but stop at its first activity.
            if not self._is_code_settled:
                self._activity.clear()
                for _tick in range(SETTLE_TICKS):
                    await asyncio.sleep(0)
                    if self._activity.is_set():
                        return True
                self._is_code_settled = True
            has_fired = self._clock.fire_next(time_us + TIMER_SLACK_US)
            if not has_fired:
                return False
            self._is_code_settled = False

        # The code keeps setting timers, as a polling loop does. Jump to the event's time instead of firing them all.
        self._clock.move_to(time_us)
        return False

    async def _fire_timers(self, until_us: int) -> None:
        for _ in range(MAX_TIMERS):
            if not self._clock.fire_next(until_us):
                return
            await self._let_code_react(again=True)

    def _make_unordered(self, entry: Entry) -> None:
        """Let the code have a recorded outcome whenever it asks, instead of at the recorded position."""
        if entry.try_id in self._history.ordered:
            self._history.ordered.remove(entry.try_id)
            operation = self._matched.get(entry.key)
            if operation is not None:
                self._queue_unordered(operation, entry)

    def end_replay(self) -> None:
        """Stop enforcing the recorded order. The job's code can still get the remaining recorded outcomes."""
        history = self._history
        last_round, end_us = history.end
        is_fully_replayed = not history.events and self._clock.is_replaying
        if not is_fully_replayed:
            # The clock is about to jump to the end of the history, which must not make the pending timers expire.
            self._clock.restart_timers_at(end_us)
        while history.events:
            self._make_unordered(history.events.pop().entry)
        self._clock.move_to(end_us)
        self._clock.end_replay()
        self._recorder.round_number = max(self._recorder.round_number, last_round)

    # -- replaying wakeups ---------------------------------------------------------------------------------------------

    async def _replay_wakeups(self, group: WakeupGroup) -> bool:
        """Try to replay ``group``, a recorded batch of expired timers and finished threads.

        Returns True once the whole batch has been replayed. Until then, the caller must call this again.
        """
        clock = self._clock
        await self._let_code_react()
        if not clock.is_exact:
            await self._fire_timers(group.time_us)
            return True

        if group.counts:
            # The group summarizes a long series. Each call of this method fires one wakeup, until no counts are left.
            wakeups = take_next_of_series(clock, self._tasks, group)
        else:
            wakeups = find_simultaneous(clock, self._tasks, group)
        if wakeups is None:
            await self._wait_for_missing_wakeups(group)
            return False

        await self._slot.wait_until_held()
        for wakeup in wakeups:
            clock.fire(wakeup)
        self._first_wait_ends_at = None
        is_complete = not group.counts
        reached_us = group.time_us if is_complete else min(wakeups[0].due_us, group.time_us)
        clock.move_to(reached_us)
        await self._let_code_react(again=True)
        return is_complete

    async def _wait_for_missing_wakeups(self, group: WakeupGroup) -> None:
        """Help the code to reach the timers and threads of ``group``. If it does not, give up their recorded order."""
        has_fired = self._clock.fire_next(group.time_us)
        if has_fired:
            self._is_code_settled = False
            return
        has_progressed = await self._wait_for_code(expected_wait_s(self._clock, self._tasks, group.time_us))
        if not has_progressed:
            self._clock.switch_to_approximate()
            self._is_code_settled = False

    # -- code that has diverged from its history -----------------------------------------------------------------------

    async def _wait_or_skip(self, event: ReplayEvent) -> bool:
        """Handle a recorded event that the job's code has not repeated yet.

        Say that the history is a sleep of 5 s, step A, step B. After waiting in vain, the driver finds that a deploy:

        - has made the sleep 9 s long. ``_relax_replay`` matches the two sleeps.
        - has removed A. The code awaits B, which is in ``_matched``, so the event of A is skipped.
        - has renamed A. The code awaits nothing that is recorded, so it has diverged.

        Returns True to skip the event. False means that something has changed, and the driver must look again.
        """
        # Waiting is pointless while all of the job's tasks are idle, so look for a similar call first.
        if self._unnamed and self._tasks.is_idle and self._match_similar_call(event.entry):
            return False

        # After one event has been skipped, the following ones are skipped without another wait.
        is_skipping = self._diverged_at != NEVER and bool(self._matched)
        if not is_skipping:
            _, time_us = event.position
            has_progressed = await self._wait_for_code(expected_wait_s(self._clock, self._tasks, time_us))
            if has_progressed:
                return False

        has_relaxed = self._relax_replay(event.entry)
        if has_relaxed:
            return False

        self._diverged_at = min(self._diverged_at, event.position)
        if not self._matched:
            await self._handle_divergence()
            return False
        # The job's code already awaits an operation from later in its history. So a deploy has probably removed or
        # moved the operation of ``event``. Skip the event, but keep its outcome in case the code asks for it later.
        self._make_unordered(event.entry)
        return True

    def _relax_replay(self, expected: Entry) -> bool:
        """Make the smallest concession that may let a stalled replay continue. Returns False if there is none."""
        # First, accept a waiting operation that resembles the expected one.
        has_matched = self._match_any_sleep(expected) or self._match_similar_call(expected)
        if has_matched:
            return True

        # Next, stop enforcing the recorded order of timers.
        has_freed_wakeups = self._clock.switch_to_approximate()
        if has_freed_wakeups:
            self._is_code_settled = False
            return True

        # Finally, if no operation has a recorded outcome yet, accept a match with any recorded call.
        if self._matched:
            return False
        return self._match_similar_call(entry=None)

    def _match_any_sleep(self, entry: Entry) -> bool:
        """Match the recorded sleep ``entry`` with a sleep that the job is awaiting. Returns True on a match.

        The durations need not be equal, so a replay can continue after a deploy has changed the length of a sleep.
        """
        is_finished_sleep = entry.step.kind == OperationKind.SLEEP and entry.outcome is EntryOutcome.RESULT
        if not is_finished_sleep or entry.try_id in self._begun:
            return False
        for operation in self._postponed:
            if operation.kind is OperationKind.SLEEP and operation.opened is None and operation.identity.name.text:
                del self._postponed[operation]
                self._begun.add(entry.try_id)
                self._expect_outcome(operation, entry)
                return True
        return False

    async def _handle_stall(self) -> None:
        """Handle waiting operations that nothing running can release. Unless the code acts soon, it has diverged."""
        # No recorded time is left to reach, so the clock's estimate covers only the code's longest pending sleep.
        expected_s = self._clock.seconds_until(time_us=0)
        has_progressed = await self._wait_for_code(expected_s)
        if not has_progressed:
            await self._handle_divergence()

    async def _handle_divergence(self) -> None:
        """Handle a job whose code no longer does what its history recorded.

        The unexpected operations are run if that is safe. Otherwise, the job stops in the state ``BLOCKED``.
        """
        self.end_replay()
        self._postpone_matched()

        waiting = [operation for operation in self._postponed if not operation.future.done()]
        # A suspect may repeat recorded work under another name, because the history has entries that nothing matched.
        suspects = [
            operation for operation in waiting if self._history.required or self._has_unreplayed_legacy_step(operation)
        ]
        harmless = [operation for operation in suspects if operation.kind in REPEATABLE]
        is_cancelled = self._lifecycle.state is AttemptState.CANCEL_PENDING
        if is_cancelled and self.unreplayed():
            # The code cannot reach the point at which it would have to clean up.
            first_waiting = waiting[0] if waiting else None
            self._lifecycle.block(_explain_divergence(first_waiting, self.unreplayed()))
        elif harmless:
            # After a new sleep, for example, the code may return to its recorded path.
            self._resume_postponed(harmless)
        elif suspects and self._attempt.may_diverge:
            self._accept_divergence()
        elif suspects:
            await self._block_after_running_steps(_explain_divergence(suspects[0], self.unreplayed()))

    def _postpone_matched(self) -> None:
        """Treat the remaining matched operations as new: the original run abandoned them, but this one awaits them."""
        for operation in self._matched.values():
            if operation.entry is not None:
                self.consume(operation.entry)
            self.postpone(operation)
        self._matched.clear()

    def _accept_divergence(self) -> None:
        """Record that the job may skip the rest of its history, because an operator has called ``Job.unblock``."""
        self._history.required.clear()
        self._history.is_unblocked = True
        self._recorder.note_marker(EntryOutcome.UNBLOCKED, self._diverged_at)

    async def _block_after_running_steps(self, reason: str) -> None:
        # The wait lasts until no part of the job can run, so the driver must not count itself meanwhile.
        self._slot.remove_runnable()
        try:
            await self._slot.finish_running_work(STEP_GRACE_S)
        finally:
            self._slot.add_runnable()
        self._lifecycle.block(reason)

    # -- matching calls whose task or arguments differ from the history ------------------------------------------------

    async def _match_unnamed(self) -> None:
        """Look for recorded calls that resemble the unnamed operations.

        This runs after the replay. Operations that still have no match are executed as new operations.
        """
        await self._let_code_react(again=True)
        may_match = any(self._calls.may_repeat(operation.identity) for operation in self._unnamed)
        if self._unordered:
            return  # The code has just asked for a recorded outcome, which ``_advance`` must deliver first.
        # A task that is still busy may yet make a call that matches better.
        if may_match and not self._tasks.is_idle:
            has_progressed = await self._wait_for_code(expected_s=0.0)
            if has_progressed:
                return
        has_matched = self._match_similar_call(entry=None)
        if not has_matched:
            self._resume_postponed(list(self._unnamed))
        await self._let_code_react()

    def _match_similar_call(self, entry: Entry | None) -> bool:
        """Give the name of the history entry ``entry`` to the unnamed operation that resembles it most.

        If ``entry`` is None, any unused history entry can match. Returns whether a match was found.
        """
        found = self._calls.match([operation.identity for operation in self._unnamed], entry)
        if found is None:
            return False
        identity, name = found
        operation = next(waiting for waiting in self._unnamed if waiting.identity is identity)
        operation.identity = replace(identity, name=name)
        # The operation does not run now. Its scope looks up the new name, and comes back through ``replay``.
        self._resume_postponed([operation])
        return True

    # -- cancelling ----------------------------------------------------------------------------------------------------

    async def _wait_for_pending_cancel(self) -> None:
        """In a step's scope, wait until the job's own driver has delivered the cancellation."""
        self._resume_steps()
        # The job's driver waits in ``_cancel`` until no step's driver is busy.
        self._attempt.busy_replays -= 1
        try:
            await self._lifecycle.cancel_delivered.wait()
        finally:
            self._attempt.busy_replays += 1
        await self._let_code_react(again=True)

    async def _deliver_pending_cancel(self) -> None:
        """In the job's own scope, record and deliver a cancellation that had to wait for the end of the replay."""
        await self._let_code_react()
        if self._unordered:
            return  # The code has just asked for a recorded outcome, which ``_advance`` must deliver first.
        if self._recorder.has_entries or self._awaited:
            self._recorder.note_marker(EntryOutcome.CANCELLED)
        await self._cancel()

    async def _cancel(self) -> None:
        """Raise ``CancelledError`` in the job. First resume its unfinished steps, so that their cleanup code runs."""
        are_steps_replaying = self._resume_steps()
        while are_steps_replaying:
            await asyncio.sleep(BRIEF_PAUSE_S)
            # The count includes this driver. The others belong to steps.
            are_steps_replaying = self._attempt.busy_replays > 1
        self._lifecycle.deliver_cancel()
        await self._let_code_react(again=True)

    def _resume_steps(self) -> bool:
        """Resume the steps that an earlier attempt left unfinished, so that they can clean up on cancellation.

        Only steps that have recorded operations of their own are resumed. Returns whether there were any.
        """
        resumed = [operation for operation in self._postponed if self._journal.entries_of(operation.scope_id)]
        self._resume_postponed(resumed)
        return bool(resumed)


def _explain_divergence(new: JobOperation | None, unreplayed: list[Entry]) -> str:
    """Explain to the user why the job is blocked: the code starts ``new``, but has not asked for ``unreplayed``."""
    same_title = [entry for entry in unreplayed if new is not None and entry.step.name == new.title]
    recorded = min(same_title or unreplayed, key=lambda entry: (entry.began, entry.ended))
    message = _describe_divergence(new, recorded)
    labels = recorded.label, "" if new is None else new.label
    is_about_call = any(label.startswith(REMOTE_LABEL) for label in labels)
    return f"{message}. {UNRECORDED_CALL_ADVICE}" if is_about_call else message


def _describe_divergence(new: JobOperation | None, recorded: Entry) -> str:
    expected = describe(recorded.step.kind, recorded.label)
    if new is None:
        return _divergence_message("nothing", expected)
    found = describe(new.kind, new.label[:MAX_LABEL_CHARS])
    is_same_function = recorded.label in (new.label, new.title) and new.kind is not OperationKind.INPUT
    if not is_same_function:
        return _divergence_message(found, expected)

    expected += " with other arguments"
    paths = [path for path, checksum in new.call.checksums.items() if checksum not in recorded.checksums]
    if not paths or not recorded.checksums:
        return _divergence_message(found, expected)

    difference = f"The calls differ in {', '.join(paths):.150}. "
    must_arguments_match = new.call.strict_checksum_count > 0
    if must_arguments_match:
        advice = "Get what differs from a step, or unblock the job to run the new call"
        return f"the job's history has {expected}. {difference}{advice}"
    has_step_id = new.call.encoded_arguments != b""
    if not has_step_id:
        with_id = "spawn_as(id, ...)" if new.kind is OperationKind.SPAWN else "context.step_with(id=...)"
        difference += f"If a library fills in a timestamp or a random id there, identify the call with {with_id}. "
    return _divergence_message(found, expected, difference)


def _divergence_message(found: str, expected: str, difference: str = "") -> str:
    return (
        f"the code has diverged from the job's history: it starts {found}, but the history has {expected}, which it "
        f"has not asked for. {difference}Roll the code back, or unblock the job to run the new step. If the code has "
        "not changed, it is not deterministic: get times and random values from a step, and sort sets before you loop "
        "over them. Workers that are your own programs order their sets alike only if they share a PYTHONHASHSEED"
    )
