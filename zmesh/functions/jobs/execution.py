"""``Execution``: one start of one job on a worker, with its steps, questions and sleeps.

Each write is conditional on the revision of the claim. So a run changes nothing once another worker has claimed its
job, or the job is cancelled.
"""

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
from zmesh.errors import InvalidArguments, MessageTooLarge, MinorityPartition, NetworkError
from zmesh.functions.context import Call
from zmesh.functions.encoding import Mismatch, Reader, is_json
from zmesh.functions.exceptions import expected_error
from zmesh.functions.jobs.records import JobRecord, JobState, JobStep, StepRecord, at, checked_size, write_record
from zmesh.functions.jobs.retry import ANSWER_S, OPERATIONS, StalledWrites, delete_all, item, patiently
from zmesh.functions.jobs.store import TIMELINE_STEPS, JobStore, without_error, without_worker_fields
from zmesh.functions.server import FunctionServer
from zmesh.functions.steps import Step
from zmesh.messaging.mailboxes.handlers import describe_error
from zmesh.messaging.protocol.frames import encodable
from zmesh.messaging.rpc.slots import Slots
from zmesh.state.protocol.kv_store import KIB, Delete, Get, KeyValue, Operation, Put, Txn, TxnDone
from zmesh.state.strong.access_check import JOB_ANSWER, JOB_ARGUMENTS, JOB_STEP, caller_of

logger = logging.getLogger("zmesh.jobs")
RETRIES: Final = Backoff(1.0, 300.0)
MAX_STEPS: Final = 10_000  # of one job, which are all read when it resumes
MAX_DATA_BYTES: Final = 64 * KIB * KIB  # of them together
NOTED_BYTES: Final = 256 * KIB  # the status tells the size of the steps to within this
MAX_TEXT_CHARS: Final = 4096  # of a question, a report of progress or an error
MAX_RECORD_BYTES: Final = 160 * KIB  # of a status without its schema
NAME_CHARS: Final = 100  # of a step, on the time line
STEP_S: Final = 3.0  # for running steps to be recorded, when their job is handed over or has raised
NOTE_S: Final = 0.2  # between two writes of progress
CLOCK_S: Final = 60.0  # between two looks of a sleeper at the wall clock: timers stand still in a suspended laptop
T = TypeVar("T")
_write: Final = msgspec.msgpack.Encoder().encode
_read_step: Final = msgspec.msgpack.Decoder(StepRecord).decode


class StepScope:
    """The function of a job, or one of its steps. Each counts for itself, since a replay leaves steps out whole."""

    __slots__ = ("blocked", "failed", "key", "run", "seen")

    def __init__(self, run: Execution, key: str) -> None:
        self.run = run
        self.key = key
        self.seen: dict[bytes, int] = {}
        self.failed: dict[bytes, list[tuple[str, int]]] = {}  # keys of steps that have raised, and their tries
        self.blocked = 0  # the steps and waits that are open in it

    def next_key(self, identity: bytes) -> str:
        """A name for this occurrence of something, which is the same at each start of the job."""
        return self._count(self._digest(identity))

    def next_try(self, identity: bytes) -> tuple[bytes, str, int]:
        """A step's digest, its name, and its earlier tries. It takes the name of an equal step that has raised.

        So a resumed job finds the result at its first try, and does not repeat what has succeeded at a later one.
        """
        digest = self._digest(identity)
        return digest, *(failed.pop(0) if (failed := self.failed.get(digest)) else (self._count(digest), 0))

    def _digest(self, identity: bytes) -> bytes:
        return hashlib.blake2b(identity, digest_size=16, key=self.key.encode()[-64:]).digest()

    def _count(self, digest: bytes) -> str:
        self.seen[digest] = self.seen.get(digest, 0) + 1
        return hashlib.blake2b(b"%s%d" % (digest, self.seen[digest]), digest_size=16).hexdigest()


SCOPE: Final[ContextVar[StepScope | None]] = ContextVar("zmesh_job_scope", default=None)


def current_scope() -> StepScope | None:
    """That of the job that this task belongs to, if it still runs."""
    scope = SCOPE.get()
    is_here = scope is not None and not scope.run.is_stopped and scope.run.threads.loop is asyncio.get_running_loop()
    return scope if is_here else None


class WorkerContext(NamedTuple):
    """What all runs of one function on this node share."""

    ledger: JobStore
    server: FunctionServer
    places: Slots
    tasks: Tasks
    stalls: StalledWrites
    attempts: int  # losses of its node, after which a job fails


class Execution(Call):
    """It begins with a place of ``WorkerContext.places``, and holds one whenever it does not only wait."""

    job_id: str

    def __init__(
        self,
        bench: WorkerContext,
        job_id: str,
        record: JobRecord,
        revision: int,
        proved: Callable[[], None] = lambda: None,
    ) -> None:
        """``proved`` is called when the job turns out not to end its node."""
        super().__init__(bench.server.threads, bench.server.step_threads)
        # of the claim
        self.job_id = job_id
        self.revision = revision
        self.is_settled = False  # the store knows that this run is over
        self._bench = bench
        self._proved = proved
        self._ledger = bench.ledger
        self._runtime = bench.ledger.runtime
        self._keys = bench.ledger.keys
        self._fence = at(self._keys.open + job_id, revision)
        self._data = self._keys.data(record)
        self._record = self._stored = record  # as it is, and as the store has it
        self._stored_at = revision
        self._root = StepScope(self, record.token)
        self._caller = record.caller
        self._task: asyncio.Task[Any] | None = None
        self._trouble: NetworkError | None = None
        self._unused: dict[str, bytes] = {}  # what earlier starts have recorded, by key
        self._kept: dict[str, JobStep | None] = {}  # all keys of its data, the steps in their order
        self._data_bytes = 0
        # its writes that are tried again, and why one does not fit
        self._retried = 0
        self._obstacle = ""
        self._active = 1  # scopes in which nothing is open
        self._busy_threads = 0
        self._has_place = True
        self._is_leaving = self._is_ending = self._is_noting = False
        self._idle: asyncio.Event | None = None  # while it comes to rest
        self._open: dict[object, asyncio.Task[Any] | None] = {}  # the task of each step and wait
        self._wakes: list[int] = []
        self._telling = asyncio.Lock()
        self._seating = asyncio.Lock()
        self._asking = asyncio.Lock()
        self.bell = asyncio.Event()  # an answer may have come

    @property
    def caller(self) -> str:
        return self._caller

    @property
    def has_threads(self) -> bool:
        return self._busy_threads > 0

    @property
    def is_parked(self) -> bool:
        """Whether it only waits, and the store knows that."""
        return self._stored.is_parked and not (self._active or self._telling.locked() or self.is_stopped)

    # -- from start to end ---------------------------------------------------------------------------------------------

    async def run(self, data: Sequence[KeyValue]) -> None:
        """Run the function, and store its outcome. Raises the store's errors, such as ``Refused``."""
        self._task = asyncio.current_task()
        tracing = self._runtime.tracing
        try:
            arguments = self._load(data)
            with tracing.work(f"job {self._ledger.function}", self._record.trace, job_id=self.job_id):
                if not self._record.trace and (headers := tracing.headers()):
                    self._record = replace(self._record, trace=headers)  # later starts belong to this trace
                result = await self._call(arguments)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  # it becomes the job's error
            if not (self.is_stopped or (isinstance(error, asyncio.CancelledError) and is_cancelled())):
                self._begin_to_end()
                await self._fail(error)
        else:
            if not self.is_stopped:
                self._begin_to_end()
                await self._finish(result)
        finally:
            self.close()
        if self._trouble is not None:
            raise self._trouble

    def _load(self, data: Sequence[KeyValue]) -> bytes:
        arguments = None
        for each in sorted(data, key=lambda each: each.create_revision):
            name = each.key.removeprefix(self._data)
            self._kept[each.key] = None
            self._data_bytes += len(each.value)
            if name == JOB_ARGUMENTS:
                self._caller, arguments = caller_of(each.value)
            elif name.startswith(JOB_STEP):
                recorded = _read_step(each.value)
                self._kept[each.key] = recorded.step
                self._unused[each.key] = recorded.result
        if arguments is None:
            raise InvalidArguments(f"{self._ledger.function}: the job has no arguments")
        return arguments

    async def _call(self, payload: bytes) -> bytes:
        record = self._record
        server = self._bench.server
        if record.losses >= self._bench.attempts:
            raise NodesLost(
                f"its node has ended or stood still {record.losses} times while it ran, without a new step. It may "
                "crash the process, use up the memory, or block the event loop: look in the workers' logs"
            )
        arguments = server.signature.read_arguments(payload)
        SCOPE.set(self._root)
        try:
            returned = await server.run_job(self, arguments)
        except Exception:
            if self._open and not self.is_stopped:  # as after ``gather``: a retry need not repeat the other steps
                self._block(self._root, +1)
                await self._come_to_rest(STEP_S)
            raise
        result = server.signature.write_result(returned, as_json=False)
        return checked_size(result, f"the result of {self._ledger.function}")

    def _begin_to_end(self) -> None:
        """Steps that the function has left behind record nothing any more."""
        self._is_ending = self.is_stopped = True
        if self._task is not None:
            while self._task.cancelling():  # before Python 3.13, a TaskGroup that fails leaves one
                self._task.uncancel()

    async def _finish(self, result: bytes) -> None:
        keys = self._keys
        token = self._record.token
        outer = (self._kept[key] for key in self._unused if "." not in key.removeprefix(self._data))
        if unused := [step for step in outer if step is not None and step.kind != "sleep"]:
            names = ", ".join(dict.fromkeys(step.name for step in unused))
            reason = (
                f"the job {self.job_id!r} has resumed without using {len(unused)} recorded steps ({names:.200}), so "
                "work may have been done twice. Unless its code has changed, take times and random values from a step"
            )
            self._runtime.incidents.report(IncidentKind.JOB_STEPS_UNUSED, source=self._ledger.function, reason=reason)
        writes = [Put(keys.result + self.job_id, result)]
        size = len(result)
        if steps := [step for step in self._kept.values() if step is not None]:
            writes.append(Put(keys.timeline + token, _write(steps[-TIMELINE_STEPS:])))
            size += len(writes[-1].value)
        data = list(self._kept)
        at_once = OPERATIONS - 8
        done = replace(without_error(without_worker_fields(self._record)), state=JobState.DONE, data_bytes=0)
        # An answer may have come that was never read, or a write may be under way.
        has_more = len(data) > at_once or bool(self._record.question_id) or self._root.blocked > 0
        if await self._end(done, size, *writes, *map(Delete, data[:at_once]), has_data=has_more):
            await delete_all(self._ledger.store, data[at_once:])

    async def _fail(self, raised: BaseException) -> None:
        server = self._bench.server
        record = without_worker_fields(self._record)
        error = raised
        while isinstance(error, BaseExceptionGroup) and not isinstance(error, server.raises):
            error = error.exceptions[0]  # the text of a TaskGroup's error names no cause
        error_type, text = describe_error(error)
        record = replace(record, error_type=error_type, error_text=text[:MAX_TEXT_CHARS], details=None, losses=0)
        is_final = isinstance(error, NodesLost) or (isinstance(error, InvalidArguments) and not error.is_of_call)
        if isinstance(error, server.raises) and not is_final:
            listed = expected_error(error, server.raises)
            record = replace(record, error_type=listed.error_type, details=listed.details)
            is_final = True
        else:
            logger.error("the job %r of %s has raised", self.job_id, self._ledger.function, exc_info=raised)
        record = replace(record, failures=record.failures + 1, data_bytes=self._data_bytes)
        if is_final or record.failures > server.retries:
            await self._end(replace(record, state=JobState.FAILED), self._data_bytes, has_data=True)
        else:
            wakes_ms = self._runtime.wall_ms() + int(RETRIES.pause_s(record.failures) * 1000)
            await self._give_back(replace(record, state=JobState.QUEUED, wakes_ms=wakes_ms))

    async def _end(self, record: JobRecord, size: int, *writes: Operation, has_data: bool) -> bool:
        record = replace(record, changed_ms=self._runtime.wall_ms())
        done = await self._settle(*self._keys.ending(self.job_id, record, size, has_data=has_data), *writes)
        if done.succeeded:
            self._ledger.archive.note_end(done, size)
            self._runtime.ended_jobs[record.state] += 1
        return done.succeeded

    async def _give_back(self, record: JobRecord) -> None:
        await self._settle(*self._keys.opening(self.job_id, replace(record, changed_ms=self._runtime.wall_ms())))

    async def _settle(self, *writes: Operation) -> TxnDone:
        """Make writes that end the claim. If the claim has ended before, they fail, which comes to the same."""
        done = await self._transact(Txn((self._fence,), writes))
        self.is_settled = True
        if done.succeeded:
            self._ledger.latest = max(self._ledger.latest, done.revision)
        return done

    async def _transact(self, txn: Txn) -> TxnDone:
        """Write until the store answers."""
        try:
            return await self._ledger.store.transact(txn, ANSWER_S)
        except MinorityPartition as error:
            first = error

        async def again(timeout_s: float) -> TxnDone:
            """The fence of a job that was lost or cancelled fails, which must not take the room of its writes."""
            return await self._ledger.store.transact(replace(txn, then=()) if self.is_settled else txn, timeout_s)

        self._retried += 1
        try:
            return await self._bench.stalls.retry_write(self._ledger.function, self.job_id, first, again, self._explain)
        finally:
            self._retried -= 1
            if self._obstacle and not self._retried:
                self._obstacle = ""
                self._note_soon(0.0)

    async def _explain(self, error: MinorityPartition) -> None:
        """Put the obstacle into the status, which is small. Not by ``_tell``, whose own write may be what waits."""
        key = self._keys.status + self.job_id
        self._obstacle = f"it waits for room to store a step or its result: {error}"[:MAX_TEXT_CHARS]
        shown = self._stored = replace(self._stored, obstacle=self._obstacle)  # also if the answer gets lost
        status = Put(key, write_record(replace(shown, changed_ms=self._runtime.wall_ms())))
        with suppress(MinorityPartition):
            done = await self._ledger.store.transact(Txn((self._fence, at(key, self._stored_at)), (status,)), ANSWER_S)
            if done.succeeded:
                self._stored_at = max(self._stored_at, done.revision)

    async def _ask(self, call: Awaitable[T]) -> T:
        """Use the store while the function runs. Its refusal is this worker's problem, and must not fail the job."""
        try:
            return await call
        except NetworkError as error:
            self._trouble = error
            self.stop()
            raise asyncio.CancelledError from None

    def lose(self) -> None:
        """Stop the function, because another worker has the job, or it is cancelled."""
        self.is_settled = True
        self.stop()

    def stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            if self._task is not None:
                self._task.cancel()

    def close(self) -> None:
        """Cancel the steps and waits that are left, and free the place as soon as no thread works for this run."""
        self.is_stopped = True
        self._task = None
        for task in self._open.values():
            if task is not None and not task.cancelling():
                task.cancel()
        self._review()

    async def hand_over(self, patience_s: float, *, waits_for_threads: bool) -> None:
        """Give the job back as soon as its running steps are recorded. After ``patience_s``, they are cancelled."""
        idle = await self._come_to_rest(patience_s)
        if waits_for_threads and self._busy_threads:  # it cannot be stopped, and would run on two nodes
            await idle.wait()
        if not (self._is_ending or self.is_settled):
            self.stop()
            is_asking = bool(self._record.question_id)
            record = replace(self._record, worker="", is_parked=False, wakes_ms=0)
            await self._give_back(replace(record, state=JobState.ASKING if is_asking else JobState.QUEUED))

    async def _come_to_rest(self, patience_s: float) -> asyncio.Event:
        """Begin no further step, and wait for the running ones. Returns the event that tells of their end."""
        self._is_leaving = True
        idle = self._idle = self._idle or asyncio.Event()
        self._review()
        with suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                await idle.wait()
        return idle

    # -- its place -----------------------------------------------------------------------------------------------------

    def thread_began(self) -> Callable[[], None]:
        self._busy_threads += 1
        return self._thread_ended

    def _thread_ended(self) -> None:
        self._busy_threads -= 1
        self._review()

    def _block(self, scope: StepScope, change: int) -> None:
        self._active -= not scope.blocked
        scope.blocked += change
        self._active += not scope.blocked

    def _review(self) -> None:
        is_over = self.is_stopped and self._task is None
        if (is_over or not self._active) and not self._busy_threads:
            if self._has_place:
                self._has_place = False
                self._bench.places.leave()
                self._proved()
            if self._idle is not None:
                self._idle.set()

    async def _wake(self) -> None:
        """Before the job goes on: get a place, and tell the store that a loss of this node would count."""
        if self.is_stopped:
            raise asyncio.CancelledError
        if not self._has_place:
            await self._take_place()
        if self._stored.is_parked and self._active:
            await self._tell()

    async def _take_place(self) -> None:
        async with self._seating:
            if self._active and not self._has_place:
                if self._is_leaving:
                    await asyncio.Event().wait()  # until it is stopped
                await self._bench.places.take()
                self._has_place = True
                self._review()

    @asynccontextmanager
    async def aside(self, scope: StepScope) -> AsyncIterator[None]:
        """Wait within this context without a place, unless other steps run."""
        self._block(scope, +1)
        self._review()
        self._note_soon()
        wait = object()
        self._open[wait] = asyncio.current_task()
        try:
            yield
        except asyncio.CancelledError:
            self._block(scope, -1)
            if not self.is_stopped:  # the job itself has given up waiting
                self._note_soon(0.0)
                await self._take_place()
            raise
        except BaseException:
            self._block(scope, -1)
            await self._wake()
            raise
        else:
            self._block(scope, -1)
            await self._wake()
        finally:
            del self._open[wait]

    # -- its status ----------------------------------------------------------------------------------------------------

    def report(self, fraction: float | None, text: str) -> None:
        self._record = replace(self._record, fraction=fraction, text=encodable(text[:MAX_TEXT_CHARS]))
        self._note_soon(0.0)

    def _note_soon(self, delay_s: float = NOTE_S) -> None:
        if not (self._is_noting or self.is_stopped):
            self._is_noting = True
            self._bench.tasks.spawn(self._note(delay_s), "status of a job")

    async def _note(self, delay_s: float) -> None:
        try:
            await asyncio.sleep(delay_s)
            while not self.is_stopped and self._wanted() != self._stored:
                await self._tell()
                await asyncio.sleep(NOTE_S)
        except asyncio.CancelledError:
            if is_cancelled():
                raise
        finally:
            self._is_noting = False

    def _wanted(self) -> JobRecord:
        return replace(
            self._record,
            state=JobState.ASKING if self._record.question_id else JobState.RUNNING,
            is_parked=not self._active,
            wakes_ms=min(self._wakes, default=0),
            obstacle=self._obstacle,
        )

    async def _tell(self, *writes: Operation) -> None:
        """Store the status as it is now, together with other writes. Raises ``CancelledError`` if the job is lost.

        A write that was given up may arrive late, and must not replace a later one. So it names the one before it.
        """
        key = self._keys.status + self.job_id
        async with self._telling:
            while (wanted := self._wanted()) != self._stored or writes:
                if self.is_stopped:
                    raise asyncio.CancelledError
                status = Put(key, write_record(replace(wanted, changed_ms=self._runtime.wall_ms())))
                txn = Txn((self._fence, at(key, self._stored_at)), (status, *writes), (Get(self._fence.key), Get(key)))
                done = await self._ask(self._transact(txn))
                if done.succeeded:
                    self._stored = wanted
                    self._stored_at = done.revision
                    return
                claim = item(done, 0)
                stored = item(done, 1)
                if claim is None or claim.mod_revision != self.revision:
                    self.lose()
                self._stored_at = 0 if stored is None else stored.mod_revision

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _scope(self) -> StepScope:
        scope = SCOPE.get()
        return scope if scope is not None and scope.run is self else self._root

    def _next_step(self, identity: bytes) -> tuple[StepScope, str]:
        scope = self._scope()
        return scope, self._step_key(scope, scope.next_key(identity))

    def _step_key(self, scope: StepScope, name: str) -> str:
        """The key of a step within another step has a dot: it stays unused if the outer one is recorded."""
        return f"{self._data}{JOB_STEP}{'' if scope is self._root else '.'}{name}"

    def key(self, name: str) -> str:
        return self._scope().next_key(b"key " + name.encode(errors="replace"))

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        scope = self._scope()
        return self._step(scope, step, *scope.next_try(step.identity))

    async def _step(self, scope: StepScope, step: Step, digest: bytes, name: str, tries: int) -> Any:
        key = self._step_key(scope, name)
        data = self._unused.pop(key, None)
        if data is not None:
            return step.read(data)
        if self._is_leaving and scope is self._root:
            async with self.aside(scope):
                await asyncio.Event().wait()  # until it is stopped: another worker takes this step
        self._block(scope, +1)
        self._active += 1
        inner = StepScope(self, f"{key} {tries}" if tries else key)  # each try has its own steps, keys and children
        self._open[inner] = asyncio.current_task()
        token = SCOPE.set(inner)
        try:
            await self._wake()
            began_ms = self._runtime.wall_ms()
            with self._runtime.tracing.work(f"step {step.name}"):
                data = step.write(await self.perform(step))
            result = step.read(data)  # also the first time, so that all starts get the same
            await self._record_step(key, step.name, "step", began_ms, data)
        finally:
            if key not in self._kept:  # else its write may still arrive
                scope.failed.setdefault(digest, []).append((name, tries + 1))
            del self._open[inner]
            SCOPE.reset(token)
            self._block(inner, +1)  # for good
            self._block(scope, -1)
            self._review()
            if not self._active:
                self._note_soon()
        return result

    async def _record_step(
        self, key: str, name: str, kind: str, began_ms: int, data: bytes, *writes: Operation, ended_ms: int = 0
    ) -> None:
        runtime = self._runtime
        record = self._record
        step = JobStep(name[:NAME_CHARS], kind, runtime.node_id, began_ms, ended_ms or runtime.wall_ms())
        value = _write(StepRecord(step, checked_size(data, f"the step {step.name}")))
        if len(self._kept) > MAX_STEPS or self._data_bytes + len(value) > MAX_DATA_BYTES:
            raise MessageTooLarge(
                f"a job can record {MAX_STEPS:,} steps with {MAX_DATA_BYTES:,} bytes in all: spawn another job for "
                "the rest"
            )
        if self.is_stopped:
            raise asyncio.CancelledError
        self._kept[key] = step
        self._data_bytes = self._data_bytes + len(value)
        if record.losses or self._data_bytes - record.data_bytes > NOTED_BYTES:
            self._record = replace(record, losses=0, data_bytes=self._data_bytes)
        if record.question_id and not self._asking.locked():  # an earlier start has asked, and this one does not
            self._forget_question()
        if writes or self._record is not record or record.trace != self._stored.trace:
            await self._tell(Put(key, value), *writes)
        elif not (await self._ask(self._transact(Txn((self._fence,), (Put(key, value),))))).succeeded:
            self.lose()
            raise asyncio.CancelledError
        self._proved()

    # -- sleeps and questions ------------------------------------------------------------------------------------------

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        """A round length tells it from other sleeps. Any other is computed from the time, and differs at each start."""
        is_round = seconds > 0 and round(seconds, 2) == seconds
        return self._sleep(*self._next_step(b"sleep %.2f" % seconds if is_round else b"sleep"), seconds)

    async def _sleep(self, scope: StepScope, key: str, seconds: float) -> None:
        wall_ms = self._runtime.wall_ms
        data = self._unused.pop(key, None)
        if data is None:
            until_ms = wall_ms() + int(seconds * 1000)
            await self._record_step(key, "sleep", "sleep", wall_ms(), _write(until_ms), ended_ms=until_ms)
        else:
            until_ms = msgspec.msgpack.decode(data, type=int)
        if until_ms > wall_ms():
            async with self.aside(scope):
                self._wakes.append(until_ms)
                try:
                    while (left_ms := until_ms - wall_ms()) > 0:  # noqa: ASYNC110  # no event tells of the clock
                        await asyncio.sleep(min(left_ms / 1000, CLOCK_S))
                finally:
                    self._wakes.remove(until_ms)
                    self._note_soon()

    def input(self, question: str, reader: Reader, schema: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        return self._input(*self._next_step(b"input " + question.encode(errors="replace")), question, reader, schema)

    async def _input(self, scope: StepScope, key: str, question: str, reader: Reader, schema: dict[str, Any]) -> Any:
        data = self._unused.pop(key, None)
        if data is not None:
            return _read_answer(reader, data)
        question_id = key[-32:]
        answer_key = f"{self._data}{JOB_ANSWER}{question_id}"
        async with self.aside(scope), self._asking:
            began_ms = self._runtime.wall_ms()
            complaint = ""
            if self._record.question_id == question_id:  # an earlier start has asked it
                complaint = self._record.complaint
            question = encodable(question[:MAX_TEXT_CHARS])
            checked_size(_write(schema) + bytes(MAX_RECORD_BYTES), "the schema of this question")
            self._record = replace(
                self._record, question=question, question_id=question_id, schema=schema, complaint=complaint
            )
            self._kept[answer_key] = None
            try:
                await self._tell()
                data, answer = await self._answer(answer_key, reader)
            except asyncio.CancelledError:
                if not self.is_stopped:  # the job no longer waits, as after ``asyncio.timeout``
                    self._forget_question()
                    self._note_soon(0.0)
                raise
            self._forget_question()
            await self._record_step(key, question, "input", began_ms, data, Delete(answer_key))
            del self._kept[answer_key]
        return answer

    async def _answer(self, key: str, reader: Reader) -> tuple[bytes, Any]:
        """Wait for an answer that fits."""
        while True:
            self.bell.clear()
            if (found := await self._ask(patiently(self._ledger.store.value, key))) is None:
                await self.bell.wait()
                continue
            try:
                return found.value, _read_answer(reader, found.value)
            except Mismatch as error:
                self._record = replace(self._record, complaint=encodable(str(error)[:MAX_TEXT_CHARS]))
                await self._tell(Delete(key))

    def _forget_question(self) -> None:
        self._record = replace(self._record, question="", question_id="", schema=None, complaint="")


class NodesLost(Exception):
    """The ``error_type`` of a job that has lost its node too often."""


def _read_answer(reader: Reader, data: bytes) -> Any:
    """As ``zmesh.unpack`` does. JSON has a line break in front, since text and numbers look like MessagePack."""
    return reader.read(data, as_json=len(data) > 1 and is_json(data))
