"""The operations of a job: running a step, sleeping, asking for input, spawning a job, and awaiting a job.

Each operation has ``perform``, which does the work, and ``restore``, which decodes a recorded result during a replay.
``Scope`` (``scope.py``) decides which of the two to call, and stores the outcome. ``perform`` returns a pair: the
encoded result for the job's history, and the value for the job's code.

A long operation also saves its progress, such as a deadline or a retry count, with ``Scope.note_open``. If the worker
dies, the next attempt finds that entry in the operation's attribute ``opened``, and continues from there.

An operation's ``call`` is the key by which a replay finds it in the history. Its ``title`` appears in ``Job.steps``,
and its ``label`` in error messages.

Operations use three parts of the current attempt. The ``journal`` writes the history to the Raft store. The ``claim``
holds the job's record, which users see as its status. The ``slot`` is the job's concurrency slot, which is freed while
all parts of the job are waiting.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from math import inf
from typing import Any, Final, TypeGuard

import msgspec
from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.process.tasks import sliding_timeout
from zmesh.base.process.threads import SERVED
from zmesh.base.process.tracebacks import release_locals
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import MessageTooLarge, MinorityPartition, NetworkError, PeerLost, UnknownAgent
from zmesh.functions.context import Invocation, Question
from zmesh.functions.jobs.records import decode_answer
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.history import OperationKind
from zmesh.functions.jobs.replay.journal import MAX_DATA_BYTES
from zmesh.functions.jobs.replay.names import Call
from zmesh.functions.jobs.replay.scope import Scope, Unstorable, Work
from zmesh.functions.jobs.replay.timing.deadlines import Deadline
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.steps import REMOTE_LABEL, UNRECORDED_CALL_ADVICE, Step
from zmesh.messaging.protocol.frames import encodable
from zmesh.serialization.encoding import Mismatch, is_json
from zmesh.serialization.recording.contents import ContentsCheckpoint
from zmesh.state.protocol.chunks import checked_size
from zmesh.state.protocol.kv_store import KIB, Delete
from zmesh.state.strong.access_check import JOB_ANSWER

logger = logging.getLogger("zmesh.jobs")
# A job retries a call with this backoff while the store or the called function is unavailable.
OUTAGE_BACKOFF: Final = Backoff(0.25, 5.0)
# Progress reports and error messages are truncated to this length.
MAX_TEXT_CHARS: Final = 4096
MAX_QUESTION_BYTES: Final = 64 * KIB
# This limits the total size of a question and its answer schema. Both are stored in the job's status.
MAX_SCHEMA_BYTES: Final = 351 * KIB
# A parent job's history stores a child's result only up to this size. A replay fetches larger results from the child.
MAX_CHILD_RESULT_BYTES: Final = 16 * KIB
# Once the history has this size, it stores no more results of children.
MAX_HISTORY_BYTES_FOR_CHILDREN: Final = MAX_DATA_BYTES // 16
NO_CONTENTS: Final = ContentsCheckpoint(())
_encode: Final = msgspec.msgpack.Encoder().encode

# A ``Fetch`` function waits for a job, and returns the job's encoded result. Its argument is a timeout in seconds.
Fetch = Callable[[float | None], Awaitable[bytes]]


class StepOperation(Work):
    """Runs one step of a job, and retries the step according to its retry policy."""

    kind = OperationKind.STEP
    step: Step

    def __init__(self, invocation: Invocation, step: Step, scope: Scope) -> None:
        self.title = step.name
        self.label = step.label
        self.has_preview = step.has_preview
        self.call = scope.call_as_recorded(step, partial(_describe_step, scope.objects.is_in_use))
        self._invocation = invocation
        self.step = step
        self.arguments = step.mutable_arguments()
        step.remember_arguments(scope.objects.is_in_use)

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        attempt = scope.attempt
        step = self.step
        if self.arguments:
            # This step may modify an argument that it shares with concurrent steps. Yield first, so that those steps
            # can hash the unmodified value. The hash identifies a step in the job's history.
            await asyncio.sleep(0)
        try:
            returned = await self._call_until_it_returns(scope)
        finally:
            step.merge_copies()
        try:
            data = checked_size(step.write(returned), f"the result of the step {step.name}")
            # Decode the result even in the first attempt, so that it equals the value that a replay gets.
            value = step.read(data)
        except (TypeError, MessageTooLarge) as error:
            if isinstance(error, MessageTooLarge) and step.label.startswith(REMOTE_LABEL):
                error.args = (f"{error}. {UNRECORDED_CALL_ADVICE}",)
            raise Unstorable from error
        if attempt.claim.record.question_id and not attempt.question_lock.locked():
            # An earlier attempt asked a question that this attempt is not asking. Remove the stale question from the
            # job's status.
            attempt.clear_question()
        return data, value

    async def restore(self, data: bytes) -> Any:
        return self.step.read(data)

    async def _call_until_it_returns(self, scope: Scope) -> Any:
        """Call the step, and retry it after errors. An outage of the Raft store does not use up any retries."""
        attempt = scope.attempt
        failures = 0
        retry_at = None
        if self.opened is not None and self.opened.data:
            # Continue with what ``_schedule_retry`` has recorded in an earlier attempt.
            failures, retry_at_ms = msgspec.msgpack.decode(self.opened.data, type=tuple[int, int])
            retry_at = Deadline(attempt.runtime, retry_at_ms, is_from_history=True)
        outage = None
        try:
            while True:
                if retry_at is not None:
                    await _sleep_until(attempt, retry_at, partial(self._store_retry_time, attempt, failures))
                # Some pending writes, such as the end of a suspension, must be stored before user code runs again.
                if attempt.journal.must_flush:
                    await attempt.journal.flush_shielded()
                checkpoint = self.step.checkpoint() if self.arguments else NO_CONTENTS
                try:
                    return await self._call(scope)
                except Exception as error:
                    release_locals(error)
                    if is_store_outage(error):
                        checkpoint.roll_back(ignore=scope.objects.is_shared)
                        outage = outage or Outage(attempt, f"the step {self.label}")
                        async with attempt.slot.waiting():
                            await outage.wait(error)
                        continue

                    if not self._may_retry(attempt, error, failures):
                        raise

                    # Undo this try's changes to the arguments. Otherwise, the next try would call its nested steps with
                    # different values, and would not find their recorded results.
                    if attempt.journal.entries_of(self.scope_id):
                        checkpoint.roll_back(ignore=scope.objects.is_shared)
                    failures += 1
                    retry_at = self._schedule_retry(scope, error, failures)
                    await attempt.journal.flush_shielded()
        finally:
            if outage is not None:
                outage.close()

    def _may_retry(self, attempt: AttemptContext, error: Exception, earlier_failures: int) -> bool:
        # An error that the job's function declares is an expected outcome, which a retry would not change.
        final_errors: tuple[type[BaseException], ...] = (Unstorable, *attempt.context.server.raises)
        return earlier_failures < self.step.retry_policy.retries and not isinstance(error, final_errors)

    def _schedule_retry(self, scope: Scope, error: Exception, failures: int) -> Deadline:
        """Return the time of the next try. Record it with ``failures``, so that both survive a crash of the worker."""
        attempt = scope.attempt
        retry_at = Deadline.after(attempt.runtime, self.step.retry_policy.delay_ms(failures, self.scope_id))
        text = attempt.credentials.mask(repr(error))
        logger.warning("the step %s of job %r will be retried: %s", self.label, attempt.claim.job_id, text)
        scope.note_open(self, _encode((failures, retry_at.stored_ms)))
        return retry_at

    def _store_retry_time(self, attempt: AttemptContext, failures: int, retry_at_ms: int) -> None:
        _amend_progress(attempt, self, (failures, retry_at_ms))

    async def _call(self, scope: Scope) -> Any:
        """Call the step once, in a scope of its own for its nested operations."""
        attempt = scope.attempt
        inner = Scope(attempt, scope, self)
        is_traced = attempt.runtime.tracing.is_on
        try:
            with inner:
                returned = await (self._call_in_span(attempt) if is_traced else self._invocation.perform(self.step))
        except (Exception, asyncio.CancelledError) as error:
            if attempt.lifecycle.is_over:
                raise
            is_retry_safe = inner.record_retry_point(error)
            # A retry would repeat a nested step that has succeeded, but whose result could not be stored.
            # ``Unstorable`` prevents that retry.
            if not is_retry_safe and isinstance(error, Exception):
                raise Unstorable from error
            raise
        finally:
            # Closing the step's scope removes a runnable part. Add one first, so that the job keeps the slot.
            attempt.slot.add_runnable()
            inner.close()
        # The step will not run again, so the history of its nested operations need not stay in memory.
        attempt.journal.forget(inner.id)
        return returned

    async def _call_in_span(self, attempt: AttemptContext) -> Any:
        with attempt.credentials.hidden_from(attempt.runtime.tracing.work(f"step {self.title}")):
            return await self._invocation.perform(self.step)


def _describe_step(is_in_use: Callable[[object], bool], step: Step) -> Call:
    checksums = step.checksums(is_in_use)
    fallback_identity = step.fallback_identity(is_in_use)
    return Call(
        step.identity,
        step.legacy_identity,
        fallback_identity,
        step.encoded_arguments,
        checksums,
        step.strict_checksum_count,
    )


class SleepOperation(Work):
    """Sleeps until a recorded deadline, so that a resumed job sleeps only for the remaining time."""

    kind = OperationKind.SLEEP
    title = "sleep"

    def __init__(self, seconds: float) -> None:
        """Choose the key under which a replay looks up this sleep in the job's history.

        The key must be the same in every attempt. A duration with at most two decimals is probably a constant, so it is
        part of the key. Other durations are left out, because they may be computed from the current time.
        """
        is_round = seconds > 0 and round(seconds, 2) == seconds
        self.label = f"{seconds:g} s"
        identity = b"sleep %.2f" % seconds if is_round else b"sleep"
        self.call = Call(identity, legacy_identity=identity)
        self._seconds = seconds

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        attempt = scope.attempt
        if self.opened is None:
            deadline = Deadline.after(attempt.runtime, int(self._seconds * 1000))
            self.ended_ms = deadline.stored_ms
            # Reaching a new sleep is progress, so earlier crashes no longer count toward ``max_crashes``.
            attempt.claim.update(crashes=0)
            scope.note_open(self, _encode(self.ended_ms))
            await attempt.journal.flush_shielded()
        else:
            self.ended_ms = msgspec.msgpack.decode(self.opened.data, type=int)
            deadline = Deadline(attempt.runtime, self.ended_ms, is_from_history=True)
        await _sleep_until(attempt, deadline, partial(self._store_end, attempt))
        return _encode(self.ended_ms), None

    def _store_end(self, attempt: AttemptContext, ended_ms: int) -> None:
        self.ended_ms = ended_ms
        _amend_progress(attempt, self, ended_ms)

    async def restore(self, data: bytes) -> None:
        return None


class InputOperation(Work):
    """Shows a question in the job's status, and waits for a valid answer.

    The status has room for one question, so concurrent ones take turns by ``question_lock``. Whoever answers writes to
    the question's key in the store, and ``answer_wakeup`` tells this operation to read that key.
    """

    kind = OperationKind.INPUT
    has_preview = True

    def __init__(self, question: Question) -> None:
        text = question.text.encode(errors="replace")
        if len(text) > MAX_QUESTION_BYTES:
            raise MessageTooLarge(
                f"the question has {len(text):,} bytes, but can have at most {MAX_QUESTION_BYTES:,}: keep the details "
                "in a file or a database, and refer to them"
            )
        if len(_encode(question.schema)) + len(text) > MAX_SCHEMA_BYTES:
            raise MessageTooLarge(f"the schema of this question exceeds {MAX_SCHEMA_BYTES:,} bytes: use a smaller type")
        self.title = question.text
        self.label = question.id or question.text
        if question.id is None:
            self.call = Call(b"input " + text, legacy_identity=b"input " + text)
        else:
            self.call = Call(b"input id " + question.id.encode())
        self._question = question

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        attempt = scope.attempt
        question = self._question
        self._id = question.id or self.identity.storage_name
        self._key = f"{attempt.journal.prefix}{JOB_ANSWER}{self._id}"
        deadline = self._resume_or_record_deadline(scope)
        # If ``context.input`` was called with an id, keep the answer in the store, so that a duplicate answer is
        # refused. Otherwise, delete the answer after use.
        if question.id is None:
            self.writes = (Delete(self._key),)
        async with attempt.slot.waiting():
            # An answer may already be stored: someone may have sent it in advance, or between two attempts of the job.
            # Accept a stored answer even if the deadline has now passed.
            if question.id is not None or self.opened is not None:
                answer = await self._read_answer(attempt)
                if answer is not None:
                    if attempt.claim.record.question_id == self._id:
                        attempt.clear_question()
                    return answer
            if deadline is None:
                return await self._ask(attempt)
            return await self._ask_until(attempt, deadline)

    async def restore(self, data: bytes) -> Any:
        try:
            return self._decode(data)
        except Mismatch as error:
            raise TypeError(f"the answer does not match its type: {error}") from None

    def _resume_or_record_deadline(self, scope: Scope) -> Deadline | None:
        runtime = scope.attempt.runtime
        if self._question.timeout_s is None:
            return None
        if self.opened is not None and self.opened.data:
            return Deadline(runtime, msgspec.msgpack.decode(self.opened.data, type=int), is_from_history=True)
        deadline = Deadline.after(runtime, int(self._question.timeout_s * 1000))
        scope.note_open(self, _encode(deadline.stored_ms))
        return deadline

    async def _ask_until(self, attempt: AttemptContext, deadline: Deadline) -> tuple[bytes, Any]:
        try:
            with attempt.waking_at(deadline, partial(_amend_progress, attempt, self)):
                async with sliding_timeout(deadline.pause_s):
                    return await self._ask(attempt)
        except TimeoutError:
            # ``_ask`` has removed the question from the job's status. Save that change, so that no more answers are
            # accepted. Then check whether an answer arrived at the last moment.
            await attempt.journal.flush_shielded()
            answer = await self._read_answer(attempt)
            if answer is not None:
                return answer
            text = f"nobody answered {self._question.text!r:.100} within {self._question.timeout_s:g} s"
            raise TimeoutError(text) from None

    async def _ask(self, attempt: AttemptContext) -> tuple[bytes, Any]:
        claim = attempt.claim
        async with attempt.question_lock:
            # If the job was restarted while it waited for this input, its status already has this ``question_id``.
            if claim.record.question_id != self._id:
                claim.update(question_id=self._id, complaint="", question_number=claim.record.question_number + 1)
            claim.update(question=encodable(self._question.text), schema=self._question.schema)
            try:
                await attempt.journal.flush_shielded()
                while True:
                    attempt.answer_wakeup.clear()
                    answer = await self._read_answer(attempt)
                    if answer is not None:
                        return answer
                    await attempt.answer_wakeup.wait()
            finally:
                if not attempt.lifecycle.is_over:
                    attempt.clear_question()
                    attempt.journal.flush_soon()

    async def _read_answer(self, attempt: AttemptContext) -> tuple[bytes, Any] | None:
        """Return the stored answer as an (encoded, decoded) pair, or None if the answer is missing or invalid.

        If the job is currently asking this question, an invalid answer is deleted. The job's status then shows the
        validation error.
        """
        claim = attempt.claim
        strong = attempt.context.store.strong
        stored = await claim.stop_on_error(retry_until_available(strong.value, self._key, STORE_TIMEOUT_S))
        if stored is None:
            return None
        if claim.record.starts > 1:
            # A validator of the answer may have crashed the last worker. If it crashes this one, that must count
            # against the job, which it does not while the job is stored as suspended.
            await _store_as_running(attempt)
        answer, notices = decode_answer(stored.value)
        attempt.context.store.notices.adopt(notices)
        try:
            return answer, self._decode(answer)
        except Mismatch as error:
            complaint = encodable(str(error)[:MAX_TEXT_CHARS])
        if claim.record.question_id == self._id:
            claim.update(complaint=complaint, question_number=claim.record.question_number + 1)
            attempt.journal.add(Delete(self._key))
            await attempt.journal.flush_shielded()
        return None

    def _decode(self, data: bytes) -> Any:
        """Decode an answer from JSON or MessagePack. As in ``zmesh.unpack``, a leading newline indicates JSON."""
        return self._question.reader.read(data, as_json=len(data) > 1 and is_json(data))


async def _store_as_running(attempt: AttemptContext) -> None:
    attempt.slot.add_runnable()
    try:
        await attempt.journal.flush_shielded()
    finally:
        attempt.slot.remove_runnable()


class SpawnOperation(Work):
    """Creates a child job. The child's id is the same in every attempt, so a retry creates no duplicate."""

    kind = OperationKind.SPAWN

    def __init__(
        self, function: str, call: Call, spawn: Callable[[Work], Awaitable[tuple[str, bool]]], limit_s: float
    ) -> None:
        self.title = function
        self.label = function
        self.call = call
        self._spawn = spawn
        self._limit_s = limit_s

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        with closing(Outage(scope.attempt, f"the spawn of {self.label}", self._limit_s)) as outage:
            while True:
                try:
                    job_id, is_new = await self._spawn(self)
                    return job_id.encode(), (job_id, is_new)
                except NetworkError as error:
                    if not outage.covers(error):
                        raise
                    with thread_waiting(scope):
                        async with scope.attempt.slot.waiting():
                            await outage.wait(error)

    async def restore(self, data: bytes) -> tuple[str, bool]:
        return data.decode(), False


class ChildOperation(Work):
    """Waits for the encoded result of another job."""

    kind = OperationKind.CHILD

    def __init__(self, path: str, form: str, fetch: Fetch, timeout_s: float | None) -> None:
        """``path`` names the awaited job as "FUNCTION/ID". ``form`` names the encoding that ``fetch`` returns."""
        self.title = path
        self.label = path
        self.call = Call(f"child {form} {path}".encode())
        self._fetch = fetch
        self._timeout_s = timeout_s

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        attempt = scope.attempt
        async with attempt.slot.waiting():
            with thread_waiting(scope):
                result = await self._fetch(self._timeout_s)
        is_kept = len(result) <= MAX_CHILD_RESULT_BYTES and attempt.journal.data_bytes < MAX_HISTORY_BYTES_FOR_CHILDREN
        recorded = result if is_kept else b""
        return recorded, result

    async def restore(self, data: bytes) -> bytes:
        return data or await self._fetch(None)


# -- waiting for a deadline, in a thread, or through an outage ---------------------------------------------------------


async def _sleep_until(attempt: AttemptContext, deadline: Deadline, store: Callable[[int], None]) -> None:
    """Sleep without the job's concurrency slot, unless the time has already come.

    If someone sets the wall clock meanwhile, ``store`` is called to save the corrected deadline in the history.
    """
    if deadline.pause_s() > 0:
        async with attempt.slot.waiting():
            with attempt.waking_at(deadline, store):
                while (pause_s := deadline.pause_s()) > 0:  # noqa: ASYNC110  # the clock has no event
                    await asyncio.sleep(pause_s)


def _amend_progress(attempt: AttemptContext, operation: Work, progress: object) -> None:
    """Replace the data that ``Scope.note_open`` has recorded. The entry keeps its position in the history."""
    opened = operation.opened
    if opened is not None:
        step = replace(opened.step, ended_ms=operation.ended_ms or opened.step.ended_ms)
        operation.opened = replace(opened, step=step, data=_encode(progress))
        attempt.journal.add(attempt.journal.prepare_write(operation.opened))


@contextmanager
def thread_waiting(scope: Scope) -> Iterator[None]:
    """Let other work run while a synchronous job or step waits inside this ``with`` block.

    The blocked thread does not count against the concurrency limit or the thread pool's size.
    """
    # ``SERVED`` is set only in the threads that run synchronous functions.
    if SERVED.get() is None:
        yield
        return
    server = scope.attempt.context.server
    scope.attempt.slot.count_waiting_thread(+1)
    try:
        # Steps have their own thread pool. Only a step's scope has an id.
        with (server.step_threads if scope.id else server.threads).spare_thread():
            yield
    finally:
        scope.attempt.slot.count_waiting_thread(-1)


def is_store_outage(error: BaseException) -> TypeGuard[MinorityPartition]:
    """Whether ``error`` is an outage of the Raft store, and the user has set no timeout for the failed call."""
    return isinstance(error, MinorityPartition) and not error.has_user_timeout


class Outage:
    """Retries one call with backoff while the mesh cannot serve it. Meanwhile the job's status shows the reason."""

    def __init__(self, attempt: AttemptContext, what: str, limit_s: float = inf) -> None:
        """``what`` describes the call in the job's status. ``limit_s`` is the time left until the user's timeout."""
        self._attempt = attempt
        self._what = what
        self._deadline = attempt.runtime.clock() + limit_s
        self._left_s = limit_s
        self._first_error: NetworkError | None = None
        self._waits = 0
        self._lost_workers = 0

    def covers(self, error: NetworkError) -> bool:
        """Whether to retry after this error. ``PeerLost`` retries are limited, in case the call crashes workers."""
        if isinstance(error, PeerLost):
            self._lost_workers += 1
            return error.may_repeat and self._lost_workers < self._attempt.context.max_crashes
        return isinstance(error, MinorityPartition | UnknownAgent)

    async def wait(self, error: NetworkError) -> None:
        """Sleep before the next try. If the user's timeout has run out by then, raise the error of the first try."""
        self._first_error = self._first_error or error
        self._waits += 1
        self._attempt.set_obstacle(owner=self, reason=f"the job is waiting to retry {self._what}: {error}")
        left_s = min(self._left_s, self._deadline - self._attempt.runtime.clock())
        pause_s = min(OUTAGE_BACKOFF.pause_s(self._waits), left_s)
        # Deduct the pause from the remaining time. The clock alone is not enough, because sleeps return immediately
        # when a job is replayed. The replay must time out after as many tries as the original run.
        self._left_s = left_s - pause_s
        await asyncio.sleep(pause_s)
        if self._left_s <= 0:
            if isinstance(self._first_error, MinorityPartition):
                self._first_error.has_user_timeout = True
            self._first_error.is_outage_timeout = True
            self._first_error.lost_workers = self._lost_workers
            raise self._first_error from None

    def close(self) -> None:
        self._attempt.clear_obstacle(owner=self)
