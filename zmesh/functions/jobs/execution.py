"""Runs one attempt of a job on a worker. The code that records and replays the job's steps is in ``replay/``.

``Execution.run`` is the main path: ``_load``, then the job's function, then ``_store_outcome``. An attempt ends in one
of these ways:

- The function returns, and the job is done (``store_result``).
- The function raises or runs out of time, and the job is retried later or fails (``store_failure``).
- This worker's code cannot decode or replay the job, and leaves it to other workers (``decline``).
- The job is cancelled, and the function gets a grace period to clean up (``_on_cancel``).
- The node is drained, and the job is requeued (``hand_over``).
- Another worker has taken the job, so nothing is stored (``stop_and_drop_claim``).

The attempt's *claim* is its right to write to the job, and is *settled* by the transaction that ends the attempt. Its
*journal* writes the history, and its *slot* is its share of the function's concurrency limit.

A job is *suspended* while it only waits and needs no slot, and *blocked* if this worker's code cannot replay its
history. An *obstacle* is the text in a job's status that tells the user why the job is waiting.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple, NoReturn, TypeVar

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.interpreter.stacks import (
    Frames,
    add_stacks,
    call_stacks,
    source_lines,
    task_stack,
)
from zmesh.base.process.tasks import is_cancelled
from zmesh.base.process.threads import SERVED
from zmesh.base.process.tracebacks import causes_of, release_locals
from zmesh.errors import HandlerFailed, InvalidArguments, NetworkError
from zmesh.functions.context import RUNNING_JOB, JobInvocation, Question, StoreJob
from zmesh.functions.jobs.diagnostics.attempts import JOB_ATTEMPT
from zmesh.functions.jobs.diagnostics.labels import labelled, run_awaitable, run_call, set_label
from zmesh.functions.jobs.options import attempt_time_limit
from zmesh.functions.jobs.records import JOB_CHILD, JobRecord
from zmesh.functions.jobs.replay.arguments import JOB_DEFAULTS, decode_job_arguments
from zmesh.functions.jobs.replay.attempt import STEP_GRACE_S, AttemptContext, WorkerContext
from zmesh.functions.jobs.replay.history import MAX_LABEL_CHARS, settled_children
from zmesh.functions.jobs.replay.log import CURRENT_LOG, AttemptLog
from zmesh.functions.jobs.replay.names import Call, child_identity
from zmesh.functions.jobs.replay.operations import (
    MAX_TEXT_CHARS,
    OUTAGE_BACKOFF,
    ChildOperation,
    Fetch,
    InputOperation,
    Outage,
    SleepOperation,
    SpawnOperation,
    StepOperation,
    thread_waiting,
)
from zmesh.functions.jobs.replay.running.lifecycle import AttemptState
from zmesh.functions.jobs.replay.scope import SCOPE, Scope, Work
from zmesh.functions.jobs.replay.timing.clock import SETTLE_TICKS
from zmesh.functions.jobs.replay.timing.tasks import LoopHooks
from zmesh.functions.jobs.results import StoredResult, encode_result
from zmesh.functions.jobs.settings import KeyLimit
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.workers.outcomes import attempt_end_writes, decline, store_failure, store_result
from zmesh.functions.jobs.workers.subprocesses import Subprocess, awaited_subprocesses, kill_with_descendants
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import ThreadCall, ThreadPool, as_failure
from zmesh.messaging.job_work import JobWork
from zmesh.messaging.protocol.frames import encodable
from zmesh.state.protocol.kv_store import KeyValue, Operation
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

logger = logging.getLogger("zmesh.jobs")
T = TypeVar("T")


class JobScope(NamedTuple):
    """A job's running attempt, and the ``Scope`` that records and replays the current task's operations."""

    execution: Execution
    scope: Scope


def current_scope() -> JobScope | None:
    """Return the current task's ``JobScope``, or None if the task is not part of a job that runs on this event loop."""
    job = RUNNING_JOB.get()
    scope = SCOPE.get()
    if not isinstance(job, Execution) or scope is None:
        return None
    return JobScope(job, scope) if job.is_running_here else None


def raise_if_job_is_stopping() -> None:
    """Raise ``CancelledError`` in the ``finally`` blocks of an attempt that was stopped, as a step would."""
    job = RUNNING_JOB.get()
    if isinstance(job, Execution) and job.is_stopped and job.is_function_running_here:
        raise asyncio.CancelledError


class Execution(JobInvocation):
    """One attempt to run a job. It begins when a worker claims the job.

    The execution loads the history of earlier attempts, and calls the job's function from the top. Each step, sleep or
    other operation goes to a ``Scope``. The scope replays the operations that are in the history, and runs and records
    the new ones. When the function ends, the execution stores the outcome or requeues the job.
    """

    job_id: str

    def __init__(
        self,
        context: WorkerContext,
        job_id: str,
        record: JobRecord,
        revision: int,
        release_isolation: Callable[[], None],
    ) -> None:
        """Prepare the attempt.

        ``release_isolation`` matters only if the job is suspected of having crashed a worker. Such jobs run one at a
        time, and this callback lets the next one start.
        """
        super().__init__(context.server.threads, context.server.step_threads)
        attempt = AttemptContext(context, job_id, record, revision, release_isolation, self._on_cancel)
        self.job_id = job_id
        self.attempt_number = record.starts
        self.function = context.store.function
        self.answer_wakeup = attempt.answer_wakeup
        self.set_obstacle = attempt.set_obstacle
        self.clear_obstacle = attempt.clear_obstacle
        self.claim = attempt.claim
        self.slot = attempt.slot
        self._attempt = attempt
        self._context = context
        self._store = context.store
        self._runtime = context.store.runtime
        self._lifecycle = attempt.lifecycle
        self._journal = attempt.journal
        self._output = attempt.output  # This stores the values that the job emits.
        self._log = AttemptLog(attempt)
        self._earlier_attempts_bytes = 0
        self._caller = record.caller
        # The scope of the function's own operations. It exists once the job has been loaded.
        self._root_scope: Scope | None = None
        # The job keeps its concurrency slot while any part of it can run. Count the function as the first such part.
        # The root scope removes that part when the function only waits, or ends.
        self.slot.add_runnable()
        # When the job is interrupted, this collects the subprocesses that it was waiting for. ``close`` kills any that
        # the job's own cleanup code leaves running.
        self._subprocesses: list[Subprocess] = []
        # After ``stop_and_fail``, this task stores the failure, and the function's own outcome is ignored.
        self._store_failure_task: asyncio.Task[None] | None = None
        # ``hand_over`` keeps the record and the writes of its transaction here.
        self._handover: tuple[JobRecord, list[Operation]] | None = None
        if record.state is JobState.CANCELLED:
            self.claim.note_cancelled(revision)

    @property
    def record(self) -> JobRecord:
        return self.claim.record

    @property
    def is_stopped(self) -> bool:
        """Whether the attempt is over, so that the function can start no more operations."""
        return self._lifecycle.is_over

    @property
    def is_running_here(self) -> bool:
        return not self.is_stopped and self._lifecycle.loop is asyncio.get_running_loop()

    @property
    def is_function_running_here(self) -> bool:
        """Whether the function runs on the current event loop, even if it is only unwinding after a stop.

        This is false for a task that the function has left behind.
        """
        return self._lifecycle.is_function_running and self._lifecycle.loop is asyncio.get_running_loop()

    @property
    def records_calls(self) -> bool:
        """Whether the current task runs the code of an async job, outside any step."""
        is_outside_steps = SCOPE.get() is self._root_scope
        # ``SERVED`` is set only in the threads that run synchronous functions, and in the tasks that they start.
        is_async = SERVED.get() is None
        return is_outside_steps and is_async and self.is_function_running_here and self.record.has_calls_as_steps

    @property
    def is_suspended(self) -> bool:
        """Whether the job is idle, has no pending writes, and is marked as suspended in the store."""
        if self.slot.is_needed or self.is_stopped:
            return False
        if not (self._journal.is_flushed and self._log.is_flushed):
            return False
        return self.claim.is_stored_as_suspended and self._output.is_flushed

    @property
    def progressed_at(self) -> float:
        """The event loop time at which the job last started, resumed, finished an operation or reported progress."""
        return self._lifecycle.progressed_at

    # -- from start to end ---------------------------------------------------------------------------------------------

    async def run(self, data: Sequence[KeyValue]) -> None:
        """Run the job's function, and store its outcome.

        ``data`` has the job's stored arguments and history. Raises the store's errors, such as ``Refused``.
        """
        limit_s = attempt_time_limit(self.record, self._context.settings.time_limit_s)
        timer = self._lifecycle.loop.call_later(limit_s, self._time_out, limit_s) if limit_s else None
        began = self._runtime.clock()
        outcome: StoredResult | BaseException | None = None
        try:
            self._lifecycle.note_function_start()
            deadline = began + (limit_s or inf)
            # ``labelled(run_awaitable)`` only awaits its argument, in a stack frame that is named after this label.
            # If the process hangs, its supervisor can then identify the job from a stack dump.
            set_label(self.record.uid, self._context.server.retry_policy, deadline, self.function)
            try:
                outcome = await labelled(run_awaitable)(self._call_function(data))
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  # Any error is the job's outcome.
                is_task_cancelled = isinstance(error, asyncio.CancelledError) and is_cancelled()
                if is_task_cancelled and not self.claim.is_cancelled:
                    # The task was cancelled but the job was not, as in a shutdown. Stop without storing a failure.
                    self._lifecycle.stop()
                outcome = error
            except SystemExit as error:  # A validator or a serializer may call ``sys.exit``.
                outcome = as_failure(error)

            self._lifecycle.note_function_exit()
            self._count_attempt(outcome, began)
            if self._store_failure_task is None:
                await self._store_outcome(outcome)
            else:
                await self._store_failure_task

            if self.claim.is_settled:
                await self.claim.discard_uploads()
        finally:
            if timer is not None:
                timer.cancel()
            self.close()
            if isinstance(outcome, BaseException):
                release_locals(outcome)
            # Break the reference cycle between this frame and an exception's traceback.
            del outcome
        if self.claim.store_error is not None:
            raise self.claim.store_error

    async def _call_function(self, data: Sequence[KeyValue]) -> StoredResult:
        """Load the job, run its function in the root scope, and return the encoded result."""
        server = self._context.server
        tracing = self._runtime.tracing
        # ``JobWork`` makes a full store accept the writes that this job causes, so that the job can finish.
        with JobWork(), tracing.work(f"job {self.function}", self.record.trace, job_id=self.job_id):
            headers = None if self.record.trace else tracing.headers()
            if headers:
                self.claim.update(trace=headers)  # Later attempts continue this trace.

            arguments = await self._load(data)
            root = Scope(self._attempt)
            self._root_scope = root
            if self.claim.is_cancelled:
                root.notice_cancel()

            RUNNING_JOB.set(self)
            self._log.capture()
            try:
                # ``root`` becomes the current scope, the hooks track the job's tasks for replay, and ``credentials``
                # masks secrets in any exception that leaves the block.
                with root, LoopHooks.of(self._lifecycle.loop), self._attempt.credentials:
                    returned = await server.run_job(self, arguments)
            except Exception:
                await self._let_steps_finish(root)
                raise

            # A reader of the job's output stops when the job is done, so the output must be complete before that.
            if self._output.size_bytes:
                # Withdraw what unfinished steps have emitted, because they will never have a result.
                self._output.supersede_running_steps()
                await self._journal.flush_shielded()
            if self._attempt.is_replay_test:
                self._check_all_steps_replayed()
            return encode_result(server.signature, returned)

    async def _let_steps_finish(self, root: Scope) -> None:
        """Let running steps finish after the function has raised, so that a retry does not have to repeat them.

        Steps are still running if, for example, only one branch of a ``gather`` has failed.
        """
        if self._lifecycle.state is AttemptState.RUNNING:
            # Keep the slot until the scope is fully closed.
            self.slot.add_runnable()
            root.close()
            self.slot.remove_runnable()
            await self.slot.finish_running_work(STEP_GRACE_S)
            self._output.queue_batches()
            if not self._journal.is_flushed:
                await self._journal.flush_shielded()

    # -- loading -------------------------------------------------------------------------------------------------------

    async def _load(self, data: Sequence[KeyValue]) -> dict[str, Any]:
        """Load the job's history, and return its decoded arguments.

        If the function must not run, this raises an exception, which ``run`` treats as the function's outcome.
        """
        record = self.record
        values = self._journal.load(data)
        self._store.adopt_notices(values)
        self._output.load(values)
        self._earlier_attempts_bytes = sum(len(value) for name, value in values.items() if name.startswith(JOB_ATTEMPT))
        if record.missing_function:
            await self._wait_for_worker(record.missing_function)

        # A cancelled job is run only to let it clean up. If it has recorded nothing, skip its function.
        if self.claim.is_cancelled and not self._journal.has_entries:
            raise asyncio.CancelledError
        if JOB_ARGUMENTS not in values:
            raise InvalidArguments(f"{self.function}: the job's stored arguments are missing")
        if record.crashes >= self._context.max_crashes and not self.claim.is_cancelled:
            raise NodesLost(
                f"the job's worker crashed or stalled {record.crashes} times without completing a step. The job may be "
                "crashing the process, running out of memory, or blocking the event loop: check the workers' logs"
            )

        self._caller, payload = caller_of(values[JOB_ARGUMENTS])
        try:
            arguments = decode_job_arguments(self._context.server.signature, payload, values.get(JOB_DEFAULTS))
        except InvalidArguments as error:
            raise _Undecodable(f"cannot decode the job's arguments on {self._runtime.node_id}: {error}") from None
        limit = self._context.settings.key_limit
        lacks_key = not record.concurrency_key and not self.claim.is_cancelled
        if limit is not None and lacks_key:
            await self._requeue_with_key(limit, arguments.values)

        # ``Job.unblock`` lets one attempt diverge from the job's history. Clear the flag, so that later attempts are
        # checked again.
        if record.is_unblocked:
            self.claim.update(is_unblocked=False)

        # Store the defaults that decoding has filled in, so that later attempts get the same arguments.
        if arguments.defaults_to_store is not None:
            self._journal.add(self._journal.prepare_value_write(JOB_DEFAULTS, arguments.defaults_to_store))
        if arguments.is_volatile:
            # A default such as a random id must be stored before the function can use it.
            await self._journal.flush_shielded()
        return arguments.values

    async def _wait_for_worker(self, function: str) -> None:
        """Delay the replay until an outage is over, because every replay repeats the code that is not recorded."""
        # Clear the field, so that a restarted worker replays the job at once. Its new code may no longer call that
        # function.
        self.claim.update(missing_function="")
        reason = f"the job is waiting to be retried once the function {function!r} has a worker"
        self.set_obstacle(owner=self, reason=reason)
        async with self.slot.waiting():
            while not (self.claim.is_cancelled or self._store.catalog.can_call(function)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(OUTAGE_BACKOFF.longest_s):
                        await self._lifecycle.cancel_requested.wait()
            self.clear_obstacle(owner=self)

    async def _requeue_with_key(self, limit: KeyLimit, arguments: dict[str, Any]) -> NoReturn:
        """Compute the job's concurrency key, store it, and requeue the job. This does not count as an attempt.

        The dispatcher leaves this task to a worker if it cannot safely compute the key itself (see ``KeyLimiter``).
        """
        try:
            key = limit.key_of(arguments)
        except Exception:  # noqa: BLE001  # A user's property can raise anything.
            # Jobs without a usable key share one, so that no limit is exceeded.
            key = limit.key_of({})
        record = replace(self.record, worker="", starts=self.record.starts - 1, began_ms=0, crashes=0, computed_key=key)
        await self.claim.stop_on_error(self.claim.requeue(replace(record, state=record.unclaimed_state)))
        self._lifecycle.stop()
        raise asyncio.CancelledError

    # -- storing the outcome -------------------------------------------------------------------------------------------

    async def _store_outcome(self, outcome: StoredResult | BaseException) -> None:
        lifecycle = self._lifecycle
        # If the attempt was stopped, the code that stopped it is responsible for updating the store.
        if lifecycle.state is AttemptState.STOPPED:
            return
        if self.claim.is_cancelled:
            await self._settle_cancelled_job(outcome)
        elif lifecycle.state is AttemptState.BLOCKED and self._attempt.is_replay_test:
            # A test must fail, instead of waiting for a deploy.
            await self._store_failure(NotReplayable(lifecycle.blocked_reason))
        elif lifecycle.state is AttemptState.BLOCKED:
            await decline(self._attempt, self._log, lifecycle.blocked_reason, is_blocked=True)
        elif isinstance(outcome, _Undecodable):
            await decline(self._attempt, self._log, str(outcome), is_blocked=False)
        elif isinstance(outcome, BaseException):
            await self._store_failure(outcome)
        else:
            self._check_all_steps_replayed()
            await store_result(self._attempt, self._log, outcome, self._earlier_attempts_bytes)

    def _check_all_steps_replayed(self) -> None:
        """Report recorded steps that the function never asked for. A replay test raises ``NotReplayable`` instead."""
        unused = [] if self._root_scope is None else self._root_scope.unreplayed()
        if unused:
            names = ", ".join(dict.fromkeys(entry.step.name for entry in unused))
            reason = (
                f"job {self.job_id!r} finished without replaying {len(unused)} recorded step(s) ({names:.200}). If its "
                "code has not changed, it is not deterministic: compute times and random values in a step"
            )
            if self._attempt.is_replay_test:
                raise NotReplayable(reason)
            self._runtime.incidents.report(IncidentKind.JOB_STEPS_UNUSED, source=self.function, reason=reason)

    async def _store_failure(self, error: BaseException) -> None:
        await store_failure(self._attempt, self._log, self._root_scope, error, final_errors=(NodesLost, NotReplayable))

    def _count_attempt(self, outcome: StoredResult | BaseException, began: float) -> None:
        """Record the attempt in its function's statistics, unless the job was cancelled or moved to another worker."""
        statistics = self._runtime.history.series(self.function, "jobs")
        if self._store_failure_task is not None or isinstance(outcome, Exception):
            statistics.record_error(began)
        elif not isinstance(outcome, BaseException):
            statistics.record(began)

    # -- the time limit ------------------------------------------------------------------------------------------------

    def _time_out(self, limit_s: float) -> None:
        error = TimeLimitExceeded(f"the attempt did not finish within its time limit of {limit_s:g} s")
        add_stacks(error, map(source_lines, self._stacks()))
        self.stop_and_fail(error)

    def stop_and_fail(self, error: Exception) -> None:
        """Stop the function, and fail the attempt. A separate task stores the failure, in case the function hangs."""
        if self._lifecycle.state is AttemptState.RUNNING:
            self.stop()
            storing = self.claim.stop_on_error(self._store_failure(error))
            self._store_failure_task = self._context.tasks.spawn(storing, "job time limit")

    # -- cancelling ----------------------------------------------------------------------------------------------------

    def _on_cancel(self) -> None:
        """Cancel the job's function, and let it clean up.

        A cancellation has three stages:

        1. It is *stored*: ``claim.is_cancelled`` is true, and the claim calls this method.
        2. It is *delivered*: the root scope raises ``CancelledError`` in the function, and ``is_cancelled`` is true.
           A replay delays this, so that the function first enters the ``try`` blocks that must clean up.
        3. The claim is settled: by ``_settle_cancelled_job`` if the function exits in time, and otherwise by
           ``_enforce_cleanup_deadline``.
        """
        if self._lifecycle.state is AttemptState.RUNNING:
            self._note_subprocesses()
            self._lifecycle.request_cancel()
            self._lifecycle.spawn(self._enforce_cleanup_deadline, "job cleanup deadline")
            if self._root_scope is not None:
                self._root_scope.notice_cancel()

    async def _enforce_cleanup_deadline(self) -> None:
        """Stop a cancelled job that has not ended within the grace period."""
        grace_s = self._context.grace_s
        began = await self._begin_grace_period(grace_s)
        await asyncio.sleep(began + grace_s - self._lifecycle.loop.time())
        if not self.is_stopped:
            self._warn_of_cleanup(f"it did not end within the grace period of {grace_s:g} s")
            await self._log.flush()
            # A store error can be ignored here, because the worker detects it separately.
            with suppress(NetworkError):
                await self.claim.settle()
            self.stop()

    async def _begin_grace_period(self, grace_s: float) -> float:
        """Get a slot for the cleanup, since a suspended job has none. Returns the loop's time when it was acquired."""
        self.slot.add_runnable()
        try:
            await self.slot.wait_until_held()
            began = self._lifecycle.loop.time()
            # Keep the slot until the function has been cancelled, and has had one loop iteration to begin its cleanup.
            with suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._lifecycle.cancel_delivered.wait()
                    await asyncio.sleep(0)
        finally:
            self.slot.remove_runnable()
        return began

    async def wait_for_cleanup(self) -> None:
        """In a cancelled job, return only if the calling task survives the ``CancelledError``, as cleanup code does."""
        await self._lifecycle.cancel_delivered.wait()
        # The error needs a few iterations of the event loop to reach the tasks of a ``TaskGroup``.
        for _ in range(SETTLE_TICKS):
            await asyncio.sleep(0)

    async def _settle_cancelled_job(self, outcome: StoredResult | BaseException) -> None:
        if self._lifecycle.state is AttemptState.BLOCKED:
            self._warn_of_cleanup(self._lifecycle.blocked_reason)
        elif isinstance(outcome, Exception):
            self._warn_of_cleanup(f"it raised {outcome!r}")
        await self._log.flush()
        await self.claim.settle()

    def _warn_of_cleanup(self, reason: str) -> None:
        logger.warning(
            "the cancelled job %r of %s has not finished its cleanup: %s", self.job_id, self.function, reason
        )

    # -- stopping ------------------------------------------------------------------------------------------------------

    def stop_and_drop_claim(self) -> None:
        """Stop the function without storing anything, because this worker no longer owns the job."""
        self._note_subprocesses()
        self._lifecycle.stop_after_cleanup(self._context.grace_s)
        self.claim.note_lost()

    def stop(self) -> None:
        """Interrupt the function, and ignore its outcome. The caller decides what is stored instead."""
        self._note_subprocesses()
        self._lifecycle.stop()

    def _stacks(self) -> list[Frames]:
        """Return the stacks of the attempt's tasks and threads. A thread is recognized by the log in its context."""
        threads = call_stacks(lambda call: isinstance(call, ThreadCall) and call.context.get(CURRENT_LOG) is self._log)
        return [*map(task_stack, self._lifecycle.tasks()), *threads]

    def _note_subprocesses(self) -> None:
        # Finding the job's subprocesses requires reading the stacks of all threads. That is slow, so skip it if the job
        # has returned or is suspended.
        is_running = self.slot.is_needed and self._lifecycle.state is not AttemptState.ENDED
        if is_running or self.slot.has_busy_threads:
            age_s = (self._runtime.wall_ms() - self.record.began_ms) / 1000
            self._subprocesses += awaited_subprocesses(self._stacks(), age_s)

    def close(self) -> None:
        """Clean up after the attempt, however it has ended. The slot is freed once the job's threads have finished."""
        self._lifecycle.note_function_exit()
        self._attempt.close()
        self._log.close()
        if self._root_scope is not None:
            self._root_scope.close()
        self._lifecycle.cancel_tasks()
        while self._subprocesses:
            kill_with_descendants(self._subprocesses.pop())

    async def wait_closed(self) -> None:
        """Wait until all tasks and threads of this attempt have ended. Call ``close`` first."""
        await self._lifecycle.wait_for_tasks()
        await self.slot.wait_for_threads()

    async def hand_over(self, grace_s: float, *, waits_for_threads: bool) -> None:
        """Give the running steps up to ``grace_s`` to finish, cancel those that remain, and requeue the job."""
        await self.slot.finish_running_work(grace_s)
        # Threads cannot be stopped, so wait for them. Otherwise, the job would run on two nodes.
        if waits_for_threads and self.slot.has_busy_threads:
            await self.slot.finish_running_work(grace_s=None)
        has_ended = self._lifecycle.state in (AttemptState.ENDED, AttemptState.BLOCKED) and self._handover is None
        if not has_ended and not self.claim.is_settled:
            self.stop()
            # A drain and a shutdown may both get here. They send the same transaction, and only one succeeds.
            if self._handover is None:
                self._handover = self._prepare_handover()
            record, operations = self._handover
            await self.claim.hand_over(record, *operations)

    def _prepare_handover(self) -> tuple[JobRecord, list[Operation]]:
        """Close the job's log, and return the record and the writes that requeue the job. Call this only once."""
        record = replace(self.record, worker="", is_suspended=False, wakes_ms=0, obstacle="")
        record = replace(record, state=record.unclaimed_state)
        record, writes = attempt_end_writes(self._attempt, self._log, record, outcome="moved")
        return record, [*self._journal.peek_batch(), *writes]

    # -- what the function calls ---------------------------------------------------------------------------------------

    @property
    def caller(self) -> str:
        return self._caller

    @property
    def is_cancelled(self) -> bool:
        return self._lifecycle.cancel_delivered.is_set()

    def thread_began(self) -> Callable[[], None]:
        return self.slot.thread_began()

    def call_in_thread(self, threads: ThreadPool, call: Callable[[], Any]) -> Awaitable[Any]:
        return super().call_in_thread(threads, partial(labelled(run_call), call))

    def report(self, fraction: float | None, text: str) -> None:
        """Show the job's progress in its status."""
        self.claim.update(fraction=fraction, text=encodable(text[:MAX_TEXT_CHARS]))
        self._lifecycle.note_progress()
        self._journal.flush_soon(delay_s=0.0)

    def emit(self, json: bytes) -> None:
        """Append a value to the job's output."""
        self._output.emit(json)

    def add_data_key(self, key: str) -> None:
        """Register a store key that the journal did not write, so that the key is cleaned up with the job's data."""
        # ``keys`` maps each of the job's store keys to the step that is stored there, or to None for other data.
        self._journal.keys.setdefault(key)

    def without_handled_children(self, data: Sequence[KeyValue]) -> list[KeyValue]:
        """Return this job's history without the links to the child jobs that it no longer needs."""
        handled = settled_children(self._journal.decode_entries(data))
        prefix = self._journal.prefix + JOB_CHILD
        # A link's key ends with the child's "FUNCTION/ID". The history has only ``MAX_LABEL_CHARS`` of that name.
        return [stored for stored in data if stored.key.removeprefix(prefix)[:MAX_LABEL_CHARS] not in handled]

    def _scope(self) -> Scope:
        scope = SCOPE.get()
        if scope is not None and scope.attempt is self._attempt:
            return scope
        if self._root_scope is None:
            raise asyncio.CancelledError  # Unreachable: the root scope exists before the function runs.
        return self._root_scope

    def key(self, name: str) -> str:
        """Return the next idempotency key for ``name``. A replay gets the same key."""
        return self._scope().take_key(name)

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        # A job that fails because of an outage is normally resumed (see ``workers/outcomes.py``). But a step that
        # runs while such an error is being handled may undo earlier steps. So make that error an ordinary failure.
        for handled in causes_of(sys.exception()):
            if isinstance(handled, NetworkError):
                handled.is_outage_timeout = False
        scope = self._scope()
        return scope.start(StepOperation(self, step, scope))

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        return self._scope().start(SleepOperation(seconds))

    def input(self, question: Question) -> Coroutine[Any, Any, Any]:
        return self._scope().start(InputOperation(question))

    async def spawn(
        self, function: str, job_id: str | None, payload: bytes, call: Step, store_job: StoreJob, limit_s: float
    ) -> tuple[str, bool]:
        """Spawn a child job as a recorded operation. Returns the child's id, and whether the child is new."""
        scope = self._scope()
        if job_id is None:
            # A replay recognizes the spawn like a step, by its function and arguments. If a deploy has changed their
            # defaults, it falls back on the arguments that were passed.
            as_passed = f"spawn {function} ".encode() + payload

            def describe(step: Step) -> Call:
                # The checksums let a blocked job say which argument differs from its history.
                checksums = step.checksums(scope.objects.is_in_use)
                return Call(b"spawn " + step.identity, fallback_identity=as_passed, checksums=checksums)

            spawn = scope.call_as_recorded(call, describe)
            # Every attempt must find the same child, so its id is derived from the call, and from the number of
            # identical spawns so far.
            id_seed = child_identity(function, payload)
            counted_id = scope.next_child_id(id_seed)

            def store(operation: Work) -> Awaitable[tuple[str, bool]]:
                # If several tasks make identical spawns, a replay may count them in another order. The scope then
                # supplies an id that does not depend on the order.
                return store_job(scope.order_free_child_id(id_seed, operation) or counted_id, payload)

        else:
            spawn = Call(f"spawn id {function}/{job_id}".encode())

            def store(operation: Work) -> Awaitable[tuple[str, bool]]:
                return store_job(job_id, payload)

        child: tuple[str, bool] = await scope.start(SpawnOperation(function, spawn, store, limit_s))
        return child

    async def wait_for_job(self, path: str, form: str, fetch: Fetch, timeout_s: float | None) -> bytes:
        """Wait for another job's result, and record the outcome in this job's history for replay.

        ``path`` names that job as "FUNCTION/ID". ``fetch`` gets the result, in the encoding that ``form`` names.
        """
        result: bytes = await self._scope().start(ChildOperation(path, form, fetch, timeout_s))
        return result

    async def retry_call(
        self, function: str, error: NetworkError, call: Callable[[], Awaitable[T]], limit_s: float
    ) -> T:
        """Repeat a remote call that has raised ``error``, for as long as an outage is the cause, up to ``limit_s``."""
        scope = self._scope()
        with closing(Outage(self._attempt, f"its call of {function}", limit_s)) as outage:
            while outage.covers(error) and not self.is_stopped:
                async with scope.waiting():
                    with thread_waiting(scope):
                        await outage.wait(error)
                try:
                    return await call()
                except NetworkError as next_error:
                    error = next_error

        if isinstance(error, HandlerFailed) and error.agent_id is not None and not error.is_expected:
            node = self._store.catalog.node_of(error.agent_id)
            if node is not None:
                error.add_note(f"The call of {function} failed on {node}. The log of that node has its traceback.")
        raise error


class _Undecodable(Exception):
    """This worker cannot decode the job's arguments. A worker with another version of the function may succeed."""


class NotReplayable(Exception):
    """A job has diverged from its history in a test that uses ``restart_after_every_step``."""


class TimeLimitExceeded(Exception):
    """An attempt has exceeded its time limit. The class name is stored as the job's ``error_type``."""


class NodesLost(Exception):
    """A job's workers have crashed too often. The class name is stored as the job's ``error_type``."""
