"""``Execution``: one attempt to run one job on a worker, with its steps, questions and sleeps."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import Tasks, is_cancelled
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, MessageTooLarge, MinorityPartition, NetworkError
from zmesh.functions.context import Invocation
from zmesh.functions.encoding import Mismatch, Reader, is_json
from zmesh.functions.exceptions import expected_error
from zmesh.functions.jobs.records import (
    JobRecord,
    StepRecord,
    checked_size,
    item_at,
    unchanged,
    without_error,
    without_worker_fields,
    write_record,
)
from zmesh.functions.jobs.results import RESULT_JSON, StoredResult, encode_result
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, StalledWrites, delete_all
from zmesh.functions.jobs.status import JobState, JobStep
from zmesh.functions.jobs.store import TIMELINE_STEPS, JobStore
from zmesh.functions.server import FunctionServer
from zmesh.functions.steps import Step
from zmesh.messaging.mailboxes.handlers import describe_error
from zmesh.messaging.protocol.frames import encodable
from zmesh.messaging.rpc.slots import Slots
from zmesh.state.protocol.kv_store import KIB, Delete, Get, KeyValue, Operation, Put, Txn, TxnDone
from zmesh.state.strong.access_check import JOB_ANSWER, JOB_ARGUMENTS, JOB_STEP, caller_of

logger = logging.getLogger("zmesh.jobs")
RETRY_BACKOFF: Final = Backoff(1.0, 300.0)  # of a job that has raised
MAX_STEPS: Final = 10_000  # of one job; all are read when it resumes
MAX_DATA_BYTES: Final = 64 * KIB * KIB  # of all steps together
DATA_BYTES_TOLERANCE: Final = 256 * KIB  # the stored ``data_bytes`` may lag by this much, which saves status writes
MAX_TEXT_CHARS: Final = 4096  # of a question, a progress report or an error
MAX_RECORD_BYTES: Final = 160 * KIB  # of a status without its schema
MAX_STEP_NAME_CHARS: Final = 100  # on the timeline
STEP_GRACE_S: Final = 3.0  # for running steps to be recorded, when their job is handed over or has raised
STATUS_INTERVAL_S: Final = 0.2  # between two writes of progress
CLOCK_CHECK_S: Final = 60.0  # a sleeping job reads the wall clock this often, since timers stop in a suspended laptop
T = TypeVar("T")
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_step: Final = msgspec.msgpack.Decoder(StepRecord).decode


class StepScope:
    """The body of a job's function, or of one of its steps: it names the steps, keys and child jobs made in it.

    A name is a hash of the scope's key, of the identity of the thing (for a step: its function's name and arguments),
    and of how many equal things came before it. So names are the same in every attempt. Each scope counts for itself,
    because a replay skips a recorded step with everything in it. The names are a stored format.
    """

    __slots__ = ("execution", "failed_steps", "key", "occurrences", "pending")

    def __init__(self, execution: Execution, key: str) -> None:
        self.execution = execution
        self.key = key
        self.occurrences: dict[bytes, int] = {}  # by digest
        self.failed_steps: dict[bytes, list[tuple[str, int]]] = {}  # by digest: the name and tries of each that raised
        self.pending = 0  # the steps and waits that are open in this scope

    def next_key(self, identity: bytes) -> str:
        """The name of the next occurrence of something."""
        return self._next_name(self._digest(identity))

    def next_try(self, identity: bytes) -> tuple[bytes, str, int]:
        """A step's digest, its name, and its earlier tries. It takes the name of an equal step that has raised.

        So a resumed job finds the result at its first try, and does not repeat what succeeded at a later one.
        """
        digest = self._digest(identity)
        failed = self.failed_steps.get(digest)
        if failed:
            name, tries = failed.pop(0)
            return digest, name, tries
        return digest, self._next_name(digest), 0

    def _digest(self, identity: bytes) -> bytes:
        return hashlib.blake2b(identity, digest_size=16, key=self.key.encode()[-64:]).digest()

    def _next_name(self, digest: bytes) -> str:
        self.occurrences[digest] = self.occurrences.get(digest, 0) + 1
        return hashlib.blake2b(b"%s%d" % (digest, self.occurrences[digest]), digest_size=16).hexdigest()


SCOPE: Final[ContextVar[StepScope | None]] = ContextVar("zmesh_job_scope", default=None)


def current_scope() -> StepScope | None:
    """The scope of the current task, if the task belongs to a job that is still running on this event loop."""
    scope = SCOPE.get()
    if scope is None or scope.execution.is_stopped:
        return None
    return scope if scope.execution.threads.loop is asyncio.get_running_loop() else None


class WorkerContext(NamedTuple):
    """What the workers and executions of one function on this node share."""

    store: JobStore
    server: FunctionServer
    slots: Slots  # the function's concurrency limit
    tasks: Tasks
    stalled_writes: StalledWrites
    max_crashes: int  # of a job's node, after which the job fails


class Execution(Invocation):
    """One attempt to run a job, from a worker's claim until the job ends, is requeued or is lost.

    The execution loads the steps that earlier attempts have recorded, and calls the function from the top. A recorded
    step returns its result at once; a new one runs and is recorded. Every write is conditional on the revision of the
    claim (the fence), so an execution changes nothing once another worker has claimed the job or it is cancelled.

    An execution starts with one of the function's concurrency slots. It gives the slot up while it is suspended: while
    all its branches only wait, for a sleep, an answer or another job.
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
        """``release_isolation`` is called whenever the job has shown that it does not crash its node."""
        super().__init__(context.server.threads, context.server.step_threads)
        self.job_id = job_id
        self.revision = revision  # of the claim
        self.is_settled = False  # the claim has ended in the store
        self.answer_wakeup = asyncio.Event()  # an answer may have arrived
        self._context = context
        self._release_isolation = release_isolation
        self._store = context.store
        self._runtime = context.store.runtime
        self._keys = context.store.keys
        self._fence = unchanged(self._keys.open + job_id, revision)
        self._caller = record.caller

        # Its life cycle.
        self._task: asyncio.Task[Any] | None = None
        self._store_error: NetworkError | None = None  # has stopped the function, and is raised by ``run``
        self._is_draining = False  # it starts no further step
        self._is_ending = False  # the function has ended, and its outcome is being stored
        self._idle: asyncio.Event | None = None  # while it drains: set when no step runs any more

        # Its status.
        self._record = record  # as it is now
        self._stored_record = record  # as the store has it
        self._stored_revision = revision
        self._status_lock = asyncio.Lock()
        self._is_status_scheduled = False
        self._stalled_writes = 0  # writes that are being retried
        self._blocked_reason = ""  # why one of them does not fit
        self._sleep_ends_ms: list[int] = []
        self._question_lock = asyncio.Lock()  # a job asks one question at a time

        # Its steps.
        self._data_prefix = self._keys.data(record)
        self._root = StepScope(self, record.uid)
        self._unreplayed: dict[str, bytes] = {}  # by key: results of earlier attempts that this one has not asked for
        self._data_keys: dict[str, JobStep | None] = {}  # all keys of the job's data; steps in their order
        self._data_bytes = 0
        self._open_tasks: dict[object, asyncio.Task[Any] | None] = {}  # the task of each open step and wait

        # Its concurrency slot.
        self._has_slot = True
        self._slot_lock = asyncio.Lock()
        self._active_scopes = 1  # scopes with nothing pending, whose code can run
        self._busy_threads = 0

    @property
    def caller(self) -> str:
        return self._caller

    @property
    def has_threads(self) -> bool:
        return self._busy_threads > 0

    @property
    def is_suspended(self) -> bool:
        """Whether the job only waits, and the store knows that."""
        if self._active_scopes or self._status_lock.locked() or self.is_stopped:
            return False
        return self._stored_record.is_suspended

    # -- from start to end ---------------------------------------------------------------------------------------------

    async def run(self, data: Sequence[KeyValue]) -> None:
        """Run the function, and store its outcome. Raises the store's errors, such as ``Refused``."""
        self._task = asyncio.current_task()
        tracing = self._runtime.tracing
        try:
            arguments = self._load(data)
            with tracing.work(f"job {self._store.function}", self._record.trace, job_id=self.job_id):
                headers = None if self._record.trace else tracing.headers()
                if headers:
                    self._record = replace(self._record, trace=headers)  # later attempts belong to this trace
                result = await self._call_function(arguments)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  # it becomes the job's error
            if not (self.is_stopped or (isinstance(error, asyncio.CancelledError) and is_cancelled())):
                self._mark_ending()
                await self._store_failure(error)
        else:
            if not self.is_stopped:
                self._mark_ending()
                await self._store_result(result)
        finally:
            self.close()
        if self._store_error is not None:
            raise self._store_error

    def _load(self, data: Sequence[KeyValue]) -> bytes:
        """Read the steps that earlier attempts have recorded. Returns the job's arguments."""
        arguments = None
        for entry in sorted(data, key=lambda entry: entry.create_revision):
            name = entry.key.removeprefix(self._data_prefix)
            self._data_keys[entry.key] = None
            self._data_bytes += len(entry.value)
            if name == JOB_ARGUMENTS:
                self._caller, arguments = caller_of(entry.value)
            elif name.startswith(JOB_STEP):
                recorded = _decode_step(entry.value)
                self._data_keys[entry.key] = recorded.step
                self._unreplayed[entry.key] = recorded.result
        if arguments is None:
            raise InvalidArguments(f"{self._store.function}: the job's stored arguments are missing")
        return arguments

    async def _call_function(self, payload: bytes) -> StoredResult:
        server = self._context.server
        crashes = self._record.crashes
        if crashes >= self._context.max_crashes:
            raise NodesLost(
                f"the job's worker crashed or stalled {crashes} times without completing a step. The job may be "
                "crashing the process, running out of memory, or blocking the event loop: check the workers' logs"
            )
        arguments = server.signature.read_arguments(payload)
        SCOPE.set(self._root)
        try:
            returned = await server.run_job(self, arguments)
        except Exception:
            if self._open_tasks and not self.is_stopped:  # as after ``gather``: a retry need not repeat the other steps
                self._add_pending(self._root)
                await self._drain(STEP_GRACE_S)
            raise
        return encode_result(server.signature, returned)

    def _mark_ending(self) -> None:
        """From now on, steps that the function has left running record nothing."""
        self._is_ending = True
        self.is_stopped = True
        if self._task is not None:
            while self._task.cancelling():  # before Python 3.13, a TaskGroup that fails leaves a cancellation
                self._task.uncancel()

    async def _store_result(self, result: StoredResult) -> None:
        """End the job as done. Its arguments and steps are deleted, and only a timeline of the steps is kept."""
        self._report_unreplayed_steps()
        writes = [Put(self._keys.result + self.job_id, result.packed)]
        size = len(result.packed)
        if result.json is not None:
            writes.append(Put(self._data_prefix + RESULT_JSON, result.json))
            size += len(result.json)
        steps = [step for step in self._data_keys.values() if step is not None]
        if steps:
            timeline = _encode(steps[-TIMELINE_STEPS:])
            writes.append(Put(self._keys.timeline + self._record.uid, timeline))
            size += len(timeline)
        data_keys = list(self._data_keys)
        max_deletes = MAX_TXN_OPERATIONS - 8  # leaves room for the other writes
        record = replace(without_error(without_worker_fields(self._record)), state=JobState.DONE, data_bytes=0)
        # An answer may have come that was never read, or a write may be under way.
        has_more = len(data_keys) > max_deletes or bool(self._record.question_id) or self._root.pending > 0
        has_more = has_more or result.json is not None
        if await self._end_job(record, size, *writes, *map(Delete, data_keys[:max_deletes]), has_data=has_more):
            await delete_all(self._store.strong, data_keys[max_deletes:])

    def _report_unreplayed_steps(self) -> None:
        """Steps that were recorded and never asked for again show that the function is not deterministic."""
        top_level = (self._data_keys[key] for key in self._unreplayed if "." not in key.removeprefix(self._data_prefix))
        unused = [step for step in top_level if step is not None and step.kind != "sleep"]
        if unused:
            names = ", ".join(dict.fromkeys(step.name for step in unused))
            reason = (
                f"job {self.job_id!r} resumed without replaying {len(unused)} recorded step(s) ({names:.200}), so "
                "work may have been done twice. If its code has not changed, it is not deterministic: compute times "
                "and random values in a step"
            )
            self._runtime.incidents.report(IncidentKind.JOB_STEPS_UNUSED, source=self._store.function, reason=reason)

    async def _store_failure(self, raised: BaseException) -> None:
        """End the job as failed, or requeue it with a backoff if it has retries left."""
        server = self._context.server
        record = without_worker_fields(self._record)
        error = raised
        while isinstance(error, BaseExceptionGroup) and not isinstance(error, server.raises):
            error = error.exceptions[0]  # the text of a TaskGroup's error names no cause
        error_type, text = describe_error(error)
        record = replace(record, error_type=error_type, error_text=text[:MAX_TEXT_CHARS], details=None, crashes=0)
        is_final = isinstance(error, NodesLost) or (isinstance(error, InvalidArguments) and not error.is_of_call)
        if isinstance(error, server.raises) and not is_final:
            expected = expected_error(error, server.raises)
            record = replace(record, error_type=expected.error_type, details=expected.details)
            is_final = True
        else:
            logger.error("job %r of %s raised an exception", self.job_id, self._store.function, exc_info=raised)
        record = replace(record, failures=record.failures + 1, data_bytes=self._data_bytes)
        if is_final or record.failures > server.retries:
            await self._end_job(replace(record, state=JobState.FAILED), self._data_bytes, has_data=True)
        else:
            wakes_ms = self._runtime.wall_ms() + int(RETRY_BACKOFF.pause_s(record.failures) * 1000)
            await self._requeue(replace(record, state=JobState.QUEUED, wakes_ms=wakes_ms))

    async def _end_job(self, record: JobRecord, size: int, *writes: Operation, has_data: bool) -> bool:
        """Store the final status. Returns False if the claim had already ended."""
        record = replace(record, changed_ms=self._runtime.wall_ms())
        done = await self._settle(*self._keys.end_writes(self.job_id, record, size, has_data=has_data), *writes)
        if done.succeeded:
            self._store.retention.record_end(done, size)
            self._runtime.ended_jobs[record.state] += 1
        return done.succeeded

    async def _requeue(self, record: JobRecord) -> None:
        await self._settle(*self._keys.open_writes(self.job_id, replace(record, changed_ms=self._runtime.wall_ms())))

    async def _settle(self, *writes: Operation) -> TxnDone:
        """Make writes that end the claim. If it has already ended they fail, and the claim is over just the same."""
        done = await self._transact(Txn((self._fence,), writes))
        self.is_settled = True
        if done.succeeded:
            self._store.record_revision(done.revision)
        return done

    # -- using the store -----------------------------------------------------------------------------------------------

    async def _transact(self, txn: Txn) -> TxnDone:
        """Write, and retry until the store is available."""
        strong = self._store.strong
        try:
            return await strong.transact(txn, STORE_TIMEOUT_S)
        except MinorityPartition as error:
            first_error = error

        async def write() -> TxnDone:
            # The fence of a lost or cancelled job fails anyway. Without its writes, it also fits on a full disk.
            return await strong.transact(replace(txn, then=()) if self.is_settled else txn, STORE_TIMEOUT_S)

        self._stalled_writes += 1
        try:
            return await self._context.stalled_writes.retry_write(
                self._store.function, self.job_id, first_error, write, self._on_full_disk
            )
        finally:
            self._stalled_writes -= 1
            if self._blocked_reason and not self._stalled_writes:
                self._blocked_reason = ""
                self._write_status_soon(0.0)

    async def _on_full_disk(self, error: MinorityPartition) -> None:
        """Put the reason into the status, which is small enough to fit.

        This bypasses ``_write_status``, whose own write may be the one that is stalled.
        """
        key = self._keys.status + self.job_id
        self._blocked_reason = f"the job is waiting for space to store a step or its result: {error}"[:MAX_TEXT_CHARS]
        # Set before the write, since the write may succeed without a reply.
        self._stored_record = replace(self._stored_record, obstacle=self._blocked_reason)
        status = Put(key, write_record(replace(self._stored_record, changed_ms=self._runtime.wall_ms())))
        txn = Txn((self._fence, unchanged(key, self._stored_revision)), (status,))
        with suppress(MinorityPartition):
            done = await self._store.strong.transact(txn, STORE_TIMEOUT_S)
            if done.succeeded:
                self._stored_revision = max(self._stored_revision, done.revision)

    async def _stop_on_error(self, request: Awaitable[T]) -> T:
        """Await a request to the store. Its error, such as a refusal, stops this worker and must not fail the job."""
        try:
            return await request
        except NetworkError as error:
            self._store_error = error
            self.stop()
            raise asyncio.CancelledError from None

    # -- stopping ------------------------------------------------------------------------------------------------------

    def abandon(self) -> None:
        """Stop the function without a write, because the claim is over: another worker has it, or it is cancelled."""
        self.is_settled = True
        self.stop()

    def stop(self) -> None:
        """Cancel the function."""
        if not self.is_stopped:
            self.is_stopped = True
            if self._task is not None:
                self._task.cancel()

    def close(self) -> None:
        """Cancel the remaining steps and waits, and release the slot as soon as no thread works for this job."""
        self.is_stopped = True
        self._task = None
        for task in self._open_tasks.values():
            if task is not None and not task.cancelling():
                task.cancel()
        self._release_slot_if_idle()

    async def hand_over(self, grace_s: float, *, waits_for_threads: bool) -> None:
        """Requeue the job as soon as its running steps are recorded. After ``grace_s``, they are cancelled."""
        idle = await self._drain(grace_s)
        if waits_for_threads and self._busy_threads:  # a thread cannot be stopped, so the job would run on two nodes
            await idle.wait()
        if not (self._is_ending or self.is_settled):
            self.stop()
            state = JobState.ASKING if self._record.question_id else JobState.QUEUED
            await self._requeue(replace(self._record, state=state, worker="", is_suspended=False, wakes_ms=0))

    async def _drain(self, grace_s: float) -> asyncio.Event:
        """Start no further step, and wait up to ``grace_s`` for the running ones. Returns the event for their end."""
        self._is_draining = True
        if self._idle is None:
            self._idle = asyncio.Event()
        self._release_slot_if_idle()
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._idle.wait()
        return self._idle

    # -- the concurrency slot ------------------------------------------------------------------------------------------

    def thread_began(self) -> Callable[[], None]:
        self._busy_threads += 1
        return self._thread_ended

    def _thread_ended(self) -> None:
        self._busy_threads -= 1
        self._release_slot_if_idle()

    def _add_pending(self, scope: StepScope) -> None:
        """A scope begins to wait for something, so it no longer counts as active."""
        if not scope.pending:
            self._active_scopes -= 1
        scope.pending += 1

    def _remove_pending(self, scope: StepScope) -> None:
        scope.pending -= 1
        if not scope.pending:
            self._active_scopes += 1

    def _release_slot_if_idle(self) -> None:
        is_closed = self.is_stopped and self._task is None
        if (is_closed or not self._active_scopes) and not self._busy_threads:
            if self._has_slot:
                self._has_slot = False
                self._context.slots.leave()
                self._release_isolation()
            if self._idle is not None:
                self._idle.set()

    async def _resume(self) -> None:
        """Before the job's code continues: get a slot, and store that a crash of this node would count against it."""
        if self.is_stopped:
            raise asyncio.CancelledError
        if not self._has_slot:
            await self._acquire_slot()
        if self._stored_record.is_suspended and self._active_scopes:
            await self._write_status()

    async def _acquire_slot(self) -> None:
        async with self._slot_lock:
            if self._active_scopes and not self._has_slot:
                if self._is_draining:
                    await asyncio.Event().wait()  # until it is stopped
                await self._context.slots.take()
                self._has_slot = True
                self._release_slot_if_idle()

    @asynccontextmanager
    async def suspended(self, scope: StepScope) -> AsyncIterator[None]:
        """Wait within this context without a concurrency slot, unless other steps of the job are running."""
        self._add_pending(scope)
        self._release_slot_if_idle()
        self._write_status_soon()
        wait = object()
        self._open_tasks[wait] = asyncio.current_task()
        try:
            yield
        except asyncio.CancelledError:
            self._remove_pending(scope)
            if not self.is_stopped:  # the job itself has given up waiting
                self._write_status_soon(0.0)
                await self._acquire_slot()
            raise
        except BaseException:
            self._remove_pending(scope)
            await self._resume()
            raise
        else:
            self._remove_pending(scope)
            await self._resume()
        finally:
            del self._open_tasks[wait]

    # -- the status ----------------------------------------------------------------------------------------------------

    def report(self, fraction: float | None, text: str) -> None:
        self._record = replace(self._record, fraction=fraction, text=encodable(text[:MAX_TEXT_CHARS]))
        self._write_status_soon(0.0)

    def _write_status_soon(self, delay_s: float = STATUS_INTERVAL_S) -> None:
        if not (self._is_status_scheduled or self.is_stopped):
            self._is_status_scheduled = True
            self._context.tasks.spawn(self._write_status_until_current(delay_s), "job status update")

    async def _write_status_until_current(self, delay_s: float) -> None:
        try:
            await asyncio.sleep(delay_s)
            while not self.is_stopped and self._current_record() != self._stored_record:
                await self._write_status()
                await asyncio.sleep(STATUS_INTERVAL_S)
        except asyncio.CancelledError:
            if is_cancelled():  # else it came from ``_write_status``, and only says that the job is lost
                raise
        finally:
            self._is_status_scheduled = False

    def _current_record(self) -> JobRecord:
        """The record that the store should have now."""
        return replace(
            self._record,
            state=JobState.ASKING if self._record.question_id else JobState.RUNNING,
            is_suspended=not self._active_scopes,
            wakes_ms=min(self._sleep_ends_ms, default=0),
            obstacle=self._blocked_reason,
        )

    async def _write_status(self, *writes: Operation) -> None:
        """Store the current status, together with other writes. Raises ``CancelledError`` if the job is lost.

        A write that has timed out may still arrive, and must not replace a later one. So each write is conditional on
        the revision of the one before it.
        """
        key = self._keys.status + self.job_id
        async with self._status_lock:
            while True:
                record = self._current_record()
                if record == self._stored_record and not writes:
                    return
                if self.is_stopped:
                    raise asyncio.CancelledError
                status = Put(key, write_record(replace(record, changed_ms=self._runtime.wall_ms())))
                conditions = self._fence, unchanged(key, self._stored_revision)
                txn = Txn(conditions, (status, *writes), (Get(self._fence.key), Get(key)))
                done = await self._stop_on_error(self._transact(txn))
                if done.succeeded:
                    self._stored_record = record
                    self._stored_revision = done.revision
                    return
                claim = item_at(done, 0)
                stored = item_at(done, 1)
                if claim is None or claim.mod_revision != self.revision:
                    self.abandon()
                self._stored_revision = 0 if stored is None else stored.mod_revision

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _scope(self) -> StepScope:
        scope = SCOPE.get()
        return scope if scope is not None and scope.execution is self else self._root

    def _next_step(self, identity: bytes) -> tuple[StepScope, str]:
        """The current scope, and the key of its next sleep or question with this identity."""
        scope = self._scope()
        return scope, self._step_key(scope, scope.next_key(identity))

    def _step_key(self, scope: StepScope, name: str) -> str:
        """A dot marks a step within another step: it is not replayed if the outer one is recorded."""
        nesting = "" if scope is self._root else "."
        return f"{self._data_prefix}{JOB_STEP}{nesting}{name}"

    def key(self, name: str) -> str:
        return self._scope().next_key(b"key " + name.encode(errors="replace"))

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        """Not a coroutine function: steps are named in the order of the calls, whenever they are awaited."""
        scope = self._scope()
        digest, name, tries = scope.next_try(step.identity)
        return self._run_step(scope, step, digest, name, tries)

    async def _run_step(self, scope: StepScope, step: Step, digest: bytes, name: str, tries: int) -> Any:
        key = self._step_key(scope, name)
        data = self._unreplayed.pop(key, None)
        if data is not None:
            return step.read(data)
        if self._is_draining and scope is self._root:
            async with self.suspended(scope):
                await asyncio.Event().wait()  # until it is stopped: another worker runs this step
        self._add_pending(scope)
        inner = StepScope(self, f"{key} {tries}" if tries else key)  # each try has its own steps, keys and children
        self._active_scopes += 1
        self._open_tasks[inner] = asyncio.current_task()
        token = SCOPE.set(inner)
        try:
            await self._resume()
            began_ms = self._runtime.wall_ms()
            with self._runtime.tracing.work(f"step {step.name}"):
                data = step.write(await self.perform(step))
            result = step.read(data)  # also the first time, so that all attempts get the same value
            await self._record_step(key, step.name, "step", began_ms, data)
        finally:
            if key not in self._data_keys:  # else its write may still arrive
                scope.failed_steps.setdefault(digest, []).append((name, tries + 1))
            del self._open_tasks[inner]
            SCOPE.reset(token)
            self._add_pending(inner)  # never removed: a step that has ended is never active again
            self._remove_pending(scope)
            self._release_slot_if_idle()
            if not self._active_scopes:
                self._write_status_soon()
        return result

    async def _record_step(
        self, key: str, name: str, kind: str, began_ms: int, data: bytes, *writes: Operation, ended_ms: int = 0
    ) -> None:
        """Store a step's result, and the status only if that has changed. Raises ``MessageTooLarge``."""
        runtime = self._runtime
        record = self._record
        step = JobStep(name[:MAX_STEP_NAME_CHARS], kind, runtime.node_id, began_ms, ended_ms or runtime.wall_ms())
        value = _encode(StepRecord(step, checked_size(data, f"the step {step.name}")))
        if len(self._data_keys) > MAX_STEPS or self._data_bytes + len(value) > MAX_DATA_BYTES:
            raise MessageTooLarge(
                f"a job can record at most {MAX_STEPS:,} steps and {MAX_DATA_BYTES:,} bytes in total: spawn another "
                "job for the remaining work"
            )
        if self.is_stopped:
            raise asyncio.CancelledError
        self._data_keys[key] = step
        self._data_bytes += len(value)
        if record.crashes or self._data_bytes - record.data_bytes > DATA_BYTES_TOLERANCE:
            self._record = replace(record, crashes=0, data_bytes=self._data_bytes)
        if record.question_id and not self._question_lock.locked():  # an earlier attempt asked, and this one does not
            self._clear_question()
        if writes or self._record is not record or record.trace != self._stored_record.trace:
            await self._write_status(Put(key, value), *writes)
        else:
            done = await self._stop_on_error(self._transact(Txn((self._fence,), (Put(key, value),))))
            if not done.succeeded:
                self.abandon()
                raise asyncio.CancelledError
        self._release_isolation()

    # -- sleeps and questions ------------------------------------------------------------------------------------------

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        """A round duration identifies a sleep. Any other was probably computed, and differs in each attempt."""
        is_round = seconds > 0 and round(seconds, 2) == seconds
        scope, key = self._next_step(b"sleep %.2f" % seconds if is_round else b"sleep")
        return self._sleep(scope, key, seconds)

    async def _sleep(self, scope: StepScope, key: str, seconds: float) -> None:
        wall_ms = self._runtime.wall_ms
        data = self._unreplayed.pop(key, None)
        if data is None:
            until_ms = wall_ms() + int(seconds * 1000)
            await self._record_step(key, "sleep", "sleep", wall_ms(), _encode(until_ms), ended_ms=until_ms)
        else:
            until_ms = msgspec.msgpack.decode(data, type=int)
        if until_ms > wall_ms():
            async with self.suspended(scope):
                self._sleep_ends_ms.append(until_ms)
                try:
                    while (left_ms := until_ms - wall_ms()) > 0:  # noqa: ASYNC110  # the wall clock has no event
                        await asyncio.sleep(min(left_ms / 1000, CLOCK_CHECK_S))
                finally:
                    self._sleep_ends_ms.remove(until_ms)
                    self._write_status_soon()

    def input(self, question: str, reader: Reader, schema: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        scope, key = self._next_step(b"input " + question.encode(errors="replace"))
        return self._input(scope, key, question, reader, schema)

    async def _input(self, scope: StepScope, key: str, question: str, reader: Reader, schema: dict[str, Any]) -> Any:
        data = self._unreplayed.pop(key, None)
        if data is not None:
            return _read_answer(reader, data)
        question_id = key[-32:]  # the step's name
        answer_key = f"{self._data_prefix}{JOB_ANSWER}{question_id}"
        async with self.suspended(scope), self._question_lock:
            began_ms = self._runtime.wall_ms()
            was_asked_before = self._record.question_id == question_id  # by an earlier attempt
            validation_error = self._record.complaint if was_asked_before else ""
            question = encodable(question[:MAX_TEXT_CHARS])
            checked_size(_encode(schema) + bytes(MAX_RECORD_BYTES), "the schema of this question")
            self._record = replace(
                self._record, question=question, question_id=question_id, schema=schema, complaint=validation_error
            )
            if not was_asked_before:
                self._record = replace(self._record, question_number=self._record.question_number + 1)
            self._data_keys[answer_key] = None
            try:
                await self._write_status()
                data, answer = await self._wait_for_answer(answer_key, reader)
            except asyncio.CancelledError:
                if not self.is_stopped:  # the job no longer waits, as after ``asyncio.timeout``
                    self._clear_question()
                    self._write_status_soon(0.0)
                raise
            self._clear_question()
            await self._record_step(key, question, "input", began_ms, data, Delete(answer_key))
            del self._data_keys[answer_key]
        return answer

    async def _wait_for_answer(self, key: str, reader: Reader) -> tuple[bytes, Any]:
        """Wait for a valid answer, and return it encoded and decoded. An invalid one is deleted, with the reason."""
        while True:
            self.answer_wakeup.clear()
            entry = await self._stop_on_error(retry_until_available(self._store.strong.value, key, STORE_TIMEOUT_S))
            if entry is None:
                await self.answer_wakeup.wait()
                continue
            try:
                return entry.value, _read_answer(reader, entry.value)
            except Mismatch as error:
                self._record = replace(self._record, complaint=encodable(str(error)[:MAX_TEXT_CHARS]))
                self._record = replace(self._record, question_number=self._record.question_number + 1)
                await self._write_status(Delete(key))

    def _clear_question(self) -> None:
        self._record = replace(self._record, question="", question_id="", schema=None, complaint="")


class NodesLost(Exception):
    """The ``error_type`` of a job whose node has crashed too often. The name of this class is stored."""


def _read_answer(reader: Reader, data: bytes) -> Any:
    """As ``zmesh.unpack`` does. JSON has a line break in front, since strings and numbers look like MessagePack."""
    return reader.read(data, as_json=len(data) > 1 and is_json(data))
