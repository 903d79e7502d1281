"""``Job``: the handle of one job. It holds only names, so any process can create one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from zmesh.base.model import check_timeout
from zmesh.base.public import exported_from
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import (
    HandlerFailed,
    InvalidArguments,
    JobCancelled,
    MinorityPartition,
    RequestTimeout,
    UnknownJob,
    UsageError,
)
from zmesh.functions.encoding import Mismatch, is_json, read_untyped, reader_of, write
from zmesh.functions.exceptions import Classes, own_error
from zmesh.functions.jobs.children import cancel_descendants, list_children
from zmesh.functions.jobs.execution import current_scope
from zmesh.functions.jobs.records import JobRecord, checked_size, item_at, read_record
from zmesh.functions.jobs.results import RESULT_JSON, StoredResult, json_of, untyped_json
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.status import MAX_ID_CHARS, JobAttempt, JobState, JobStatus, JobStep, checked_id
from zmesh.functions.jobs.store import JobSnapshot, JobStore
from zmesh.functions.values.sending import accepts_class_names, write_with_class_names
from zmesh.functions.values.wire import CLASS_MARK
from zmesh.state.protocol.kv_store import Get
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

R = TypeVar("R")
MIN_READ_TIMEOUT_S: Final = 1.0  # for the first read of ``result``, however short its timeout


@exported_from("zmesh")
class Job(Generic[R]):
    """A handle to a job, from ``Remote.spawn`` or ``Remote.job``. The job keeps running if this process exits.

    All methods can raise ``UnknownJob``, ``Refused`` and ``NotJoined``. While the Raft store is unavailable, ``watch``
    and ``result`` wait, and the other methods raise ``MinorityPartition``.
    """

    def __init__(
        self,
        ledger_of: Callable[[str], Awaitable[JobStore]],
        function: str,
        job_id: str,
        read: Callable[[bytes], R],
        raises: Classes = (),
        *,
        is_new: bool = False,
    ) -> None:
        # ``ledger_of`` returns a function's store on the network's current node, so a handle survives a rejoin.
        self.function = function  # the name of its function
        self.id = checked_id(job_id)  # the id with which any process can look the job up
        self.is_new = is_new  # true if this call created the job; false if the job already existed
        self._store_of = ledger_of
        self._read = read
        self._raises = raises

    async def status(self) -> JobStatus:
        """The job's current status."""
        store = await self._store_of(self.function)
        record, entry = await store.read(self.id)
        return store.status_of(record, entry)

    async def watch(self) -> AsyncGenerator[JobStatus]:
        """Yield the current status, and then each new one until the job has finished. A slow reader skips some."""
        store = await self._store_of(self.function)
        last = None
        async with aclosing(store.changes(self.id)) as changes:
            async for record, entry in changes:
                status = store.status_of(record, entry)
                if last is None or replace(last, changed_ms=status.changed_ms) != status:
                    last = status
                    yield status
                if status.has_ended:
                    return

    async def result(self, timeout_s: float | None = None) -> R:
        """Wait until the job has finished, and return its function's result.

        Raises ``JobCancelled``, an exception in the function's ``raises``, or ``HandlerFailed`` for any other
        exception. The job's traceback is a note of the exception. After ``RequestTimeout``, the job keeps running. A
        job that waits here for another job does not use a concurrency slot.
        """
        return self._read(await self._outcome(timeout_s))

    async def result_json(self, timeout_s: float | None = None) -> bytes:
        """``result`` as the JSON that a call of the function gives. This needs neither its code nor a worker."""
        return await self._wait("json", self._json, timeout_s)

    async def _json(self, timeout_s: float | None) -> bytes:
        record, packed = await self._finished(timeout_s)
        store = await self._store_of(self.function)
        reads = Get(store.keys.status + self.id), Get(store.keys.data(record) + RESULT_JSON)
        done = await retry_until_available(store.strong.read, reads, STORE_TIMEOUT_S)
        status = item_at(done, 0)
        json = item_at(done, 1)
        current = None if status is None else read_record(status.value)
        if current is None or current.uid != record.uid:  # then a missing JSON does not mean that there was none
            raise self._expired()
        return json_of(StoredResult(packed, None if json is None else json.value))

    async def _outcome(self, timeout_s: float | None) -> bytes:
        """Wait for the end of the job. Returns its encoded result, or raises its error."""
        return await self._wait("packed", self._packed, timeout_s)

    def _wait(
        self, form: str, fetch: Callable[[float | None], Awaitable[bytes]], timeout_s: float | None
    ) -> Awaitable[bytes]:
        """Within another job, the wait becomes part of that job's history."""
        check_timeout(timeout_s)
        scope = current_scope()
        if scope is None:
            return fetch(timeout_s)
        return scope.execution.wait_for_job(f"{self.function}/{self.id}", form, fetch, timeout_s)

    async def _packed(self, timeout_s: float | None) -> bytes:
        _, packed = await self._finished(timeout_s)
        return packed

    async def _finished(self, timeout_s: float | None) -> tuple[JobRecord, bytes]:
        store = await self._store_of(self.function)
        began = store.strong.clock()
        if timeout_s is None or timeout_s >= MIN_READ_TIMEOUT_S:
            await store.wait_if_just_spawned(self.id)
        seen = None
        with suppress(MinorityPartition):  # a job that has ended gives its result at once, however short the timeout
            longest_s = float(store.timeout_s)  # not a ``DefaultTimeout``, which could outlast ``timeout_s``
            seen = await store.snapshot(self.id, min(longest_s, max(MIN_READ_TIMEOUT_S, timeout_s or 0.0)))
        if seen is not None and seen.record.has_ended:
            record = seen.record
            result = seen.result
        else:
            record = await self._wait_for_end(store, seen, timeout_s, began)
            result = None
            if record.state is JobState.DONE:
                result = (await retry_until_available(store.snapshot, self.id, STORE_TIMEOUT_S)).result
        if record.state is JobState.CANCELLED:
            raise JobCancelled(f"job {self.id!r} of {self.function} was cancelled")
        if record.state is JobState.FAILED:
            raise self._error_of(record, await store.traceback(record))
        if result is None:
            raise self._expired()
        return record, result.value

    def _expired(self) -> UnknownJob:
        return UnknownJob(
            f"job {self.id!r} of {self.function} finished, but its result has just expired and been removed"
        )

    async def _wait_for_end(
        self, store: JobStore, seen: JobSnapshot | None, timeout_s: float | None, began: float
    ) -> JobRecord:
        left_s = None if timeout_s is None else began + timeout_s - store.strong.clock()
        record = None if seen is None else seen.record
        blocked_reason = ""
        try:
            async with asyncio.timeout(left_s), aclosing(store.changes(self.id, seen)) as changes:
                async for record, _ in changes:
                    if record.has_ended:
                        return record
                    blocked_reason = store.obstacle_of(record)
        except TimeoutError:
            pass
        why = store.strong.absence or ("the Raft store did not respond" if record is None else blocked_reason)
        if not why and record is not None:
            why = f"it is waiting for input: {record.question!r:.200}" if record.question else f"it is {record.state}"
        raise RequestTimeout(f"job {self.id!r} of {self.function} did not finish within {timeout_s:g} s: {why}")

    def _error_of(self, record: JobRecord, traceback: str) -> Exception:
        failure = HandlerFailed(record.error_type, record.error_text, is_expected=record.details is not None)
        failure.details = record.details or b""
        text = f"job {self.id!r} of {self.function} failed with {record.error_type}: {record.error_text}"
        failure.args = (text.removesuffix(": "),)
        if traceback:
            where = f"Job {self.id!r} of {self.function} failed on {record.node}, in attempt {record.starts}"
            failure.add_note(f"\n{where}:\n{traceback}")
        return own_error(failure, self._raises)

    async def steps(self) -> list[JobStep]:
        """Return the last 100 recorded steps, in the order in which they began. This also works for a finished job."""
        store = await self._store_of(self.function)
        return await store.steps(self.id)

    async def attempts(self) -> list[JobAttempt]:
        """The first attempt and the latest nine, the oldest first, with their errors, tracebacks and log records."""
        store = await self._store_of(self.function)
        return await store.attempts(self.id)

    async def arguments_json(self) -> bytes | None:
        """The arguments as a JSON object; None once the job is done, since they are deleted then.

        Only a worker knows their types. While there is none, models that a Python program has passed show the names of
        their fields instead of aliases, and their secrets.
        """
        store = await self._store_of(self.function)
        record, _ = await store.read(self.id)
        stored = await store.value(store.keys.data(record) + JOB_ARGUMENTS)
        if stored is None:
            return None
        _, arguments = caller_of(stored)
        typed = None if is_json(arguments) else await store.catalog.arguments_json(self.function, arguments)
        return typed or untyped_json(arguments or b"{}", is_json=is_json(arguments))

    async def children(self) -> list[JobStatus]:
        """The jobs that this job has spawned, the oldest first. Once this job is done, only the first 1,000."""
        return await list_children(self._store_of, self.function, self.id)

    async def answer(self, value: object, *, question_id: str | None = None, early: bool = False) -> None:
        """Provide the input that the job is waiting for. Only the first valid answer is used.

        Pass the ``question_id`` from the job's status, so that a late answer cannot be applied to the next question.
        Raises ``WrongJobState`` if the job is not waiting for input, and ``InvalidArguments`` if the answer has the
        wrong type. If no worker is available to validate the answer, it is stored, and the job asks again if it is
        invalid.

        With ``early``, the job need not have asked yet. ``question_id`` is then the ``id`` that it will pass to
        ``Context.input``.
        """
        try:
            data = write_with_class_names(value)
        except Mismatch as error:
            raise InvalidArguments(f"cannot serialize the answer to the job's request for input: {error}") from None
        await self._answer(data, question_id, early=early)

    async def answer_json(self, data: bytes, *, question_id: str | None = None, early: bool = False) -> None:
        """``answer``, with a value in JSON."""
        await self._answer(
            b"\n" + _compact_answer(data), question_id, early=early
        )  # a digit alone would be MessagePack

    async def _answer(self, data: bytes, question_id: str | None, *, early: bool) -> None:
        store = await self._store_of(self.function)
        if early:
            await store.answer_early(self.id, checked_size(data, "the answer"), _checked_question_id(question_id))
            return
        if CLASS_MARK in data and not is_json(data) and not accepts_class_names((await self.status()).schema or {}):
            data = write(read_untyped(data))  # a worker of an earlier version would take the names for fields
        await store.answer(self.id, checked_size(data, "the answer"), question_id)

    async def cancel(self, *, children: bool = False) -> bool:
        """Cancel the job, wherever it is running. Returns False if the job had already finished.

        With ``children``, its unfinished children and their descendants are cancelled too, even if the job itself had
        already failed or been cancelled.
        """
        store = await self._store_of(self.function)
        was_open = await store.cancel(self.id)
        if children:
            await cancel_descendants(self._store_of, self.function, self.id)
        return was_open

    async def retry(self) -> None:
        """Resume a failed, cancelled or blocked job from its recorded steps. Its failed children are retried too.

        Raises ``WrongJobState`` in any other state, and ``BacklogFull``.
        """
        store = await self._store_of(self.function)
        await store.retry(self.id)

    async def unblock(self) -> None:
        """Let a blocked job continue with the present code, although that may repeat or skip an effect.

        Steps that are not in the history then run. Raises ``WrongJobState`` if the job is not blocked.
        """
        store = await self._store_of(self.function)
        await store.unblock(self.id)

    def __repr__(self) -> str:
        return f"Job({self.function!r}, {self.id!r})"


def _compact_answer(data: bytes) -> bytes:
    """Validate JSON without decoding it, so that a large answer costs no memory, and a number loses no digit."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.format(str(data, "utf-8"), indent=-1).encode()
    try:  # it is invalid, or has a byte order mark
        return write(reader_of(Any).read(checked_size(data, "the answer"), as_json=True), as_json=True)
    except Mismatch as error:
        raise InvalidArguments(f"the answer is not valid JSON: {error}") from None


def _checked_question_id(question_id: object) -> str:
    if not (isinstance(question_id, str) and 0 < len(question_id) <= MAX_ID_CHARS and question_id.isprintable()):
        raise UsageError(
            f"an early answer needs the id that the job passes to input(), as a question_id of 1 to {MAX_ID_CHARS} "
            f"characters, not {question_id!r:.100}"
        )
    return question_id
