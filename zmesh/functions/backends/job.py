"""``LocalJob``: reads, changes and waits for one job in the Raft store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Final, TypeVar

from msgspec.structs import replace

from zmesh.base.model import check_timeout
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import HandlerFailed, JobCancelled, MinorityPartition, RequestTimeout, UnknownJob, UsageError
from zmesh.functions.backends.answers import answer_early, answer_question
from zmesh.functions.exceptions import Classes, own_error
from zmesh.functions.jobs.cancellation import cancel_job
from zmesh.functions.jobs.children import list_children
from zmesh.functions.jobs.dispatch.key_limiter import SLOW_KEY
from zmesh.functions.jobs.execution import current_scope
from zmesh.functions.jobs.output.reader import OutputReader
from zmesh.functions.jobs.records import JobRecord, item_at, read_record
from zmesh.functions.jobs.results import RESULT_JSON, StoredResult, json_of, untyped_json
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.status import MAX_ID_CHARS, JobAttempt, JobOutput, JobState, JobStatus, JobStep
from zmesh.functions.jobs.store import JobSnapshot, JobStore
from zmesh.serialization.encoding import is_json
from zmesh.state.protocol.chunks import checked_size
from zmesh.state.protocol.kv_store import Get, KeyValue
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

# The first read of a job's result has at least this timeout, even if the caller's timeout is shorter.
MIN_READ_TIMEOUT_S: Final = 1.0

T = TypeVar("T")
QueryT = TypeVar("QueryT")


class _TimeLimit:
    """The user's timeout, which all stages of one wait for a result share."""

    def __init__(self, timeout_s: float | None, clock: Callable[[], float]) -> None:
        self.timeout_s = timeout_s
        self._clock = clock
        self._began_at = clock()

    @property
    def left_s(self) -> float | None:
        return None if self.timeout_s is None else max(0.0, self._began_at + self.timeout_s - self._clock())


class LocalJob:
    """Implements a job handle in a process that runs a node.

    Each call looks up the function's ``JobStore`` again, so that the handle still works after the node rejoins.
    """

    def __init__(
        self, store_of: Callable[[str], Awaitable[JobStore]], function: str, job_id: str, raises: Classes
    ) -> None:
        self.function = function
        self.id = job_id
        self._store_of = store_of
        self._raises = raises

    async def status(self) -> JobStatus:
        store = await self._store_of(self.function)
        record, entry = await store.read(self.id)
        return store.status_of(record, entry)

    async def watch(self) -> AsyncGenerator[JobStatus]:
        store = await self._store_of(self.function)
        last = None
        async with aclosing(store.changes(self.id)) as changes:
            async for record, entry in changes:
                status = store.status_of(record, entry)
                # Skip a status in which only the timestamp has changed.
                if last is None or replace(last, changed_ms=status.changed_ms) != status:
                    last = status
                    yield status
                if status.has_ended:
                    return

    async def output(self, after: int) -> AsyncGenerator[list[JobOutput]]:
        store = await self._store_of(self.function)
        record, _ = await retry_until_available(store.read, self.id, STORE_TIMEOUT_S)
        async with aclosing(OutputReader(store, self.id, record, after).batches()) as batches:
            async for batch in batches:
                yield batch

    async def result(self, timeout_s: float | None, *, as_json: bool) -> bytes:
        """Wait for the result. If the caller is another job, the wait is recorded in that job's history."""
        check_timeout(timeout_s)
        fetch = self._result_as_json if as_json else self._result_as_msgpack
        scope = current_scope()
        if scope is None:
            return await fetch(timeout_s)
        form = "json" if as_json else "packed"
        return await scope.execution.wait_for_job(f"{self.function}/{self.id}", form, fetch, timeout_s)

    async def _result_as_json(self, timeout_s: float | None) -> bytes:
        store = await self._store_of(self.function)
        limit = _TimeLimit(timeout_s, store.strong.clock)
        record, packed = await self._wait_for_success(store, limit)
        reads = Get(store.keys.status + self.id), Get(store.keys.data(record) + RESULT_JSON)
        replies = await self._fetch(limit, store.strong.read, reads)
        record_entry = item_at(replies, 0)
        json_entry = item_at(replies, 1)
        current = None if record_entry is None else read_record(record_entry.value)
        # The job may have been deleted since it finished, or replaced by a new job with the same id.
        if current is None or current.uid != record.uid:
            raise self._expired()
        # The JSON is stored only if it differs from the converted MessagePack.
        if json_entry is None:
            return untyped_json(await self._load(store, packed, limit))
        return json_of(StoredResult(packed=b"", json=await self._load(store, json_entry, limit)))

    async def _result_as_msgpack(self, timeout_s: float | None) -> bytes:
        store = await self._store_of(self.function)
        limit = _TimeLimit(timeout_s, store.strong.clock)
        _, packed = await self._wait_for_success(store, limit)
        return await self._load(store, packed, limit)

    async def _fetch(self, limit: _TimeLimit, read: Callable[[QueryT, float], Awaitable[T]], what: QueryT) -> T:
        """Read a part of the result, and retry during an outage until the timeout.

        A read that makes progress is not cut off, so a finished job returns its result even with a very short timeout.
        """

        async def read_in_time() -> T:
            try:
                return await read(what, STORE_TIMEOUT_S)
            except MinorityPartition as error:
                # While time is left, or if there is no limit, ``retry_until_available`` catches the error and retries.
                if limit.left_s != 0:
                    raise
                raise RequestTimeout(
                    f"job {self.id!r} of {self.function} has finished, but its result could not be read within "
                    f"{limit.timeout_s:g} s: {error}"
                ) from None

        return await retry_until_available(read_in_time)

    async def _load(self, store: JobStore, result: KeyValue, limit: _TimeLimit) -> bytes:
        """Return the whole value of a result's entry. The entry of a large result only refers to its chunks."""
        whole = await self._fetch(limit, store.strong.load, result)
        if whole is None:
            raise self._expired()
        return whole.value

    async def _wait_for_success(self, store: JobStore, limit: _TimeLimit) -> tuple[JobRecord, KeyValue]:
        """Wait for the job to end, and return its record and its result's entry. Raises unless the job succeeded."""
        timeout_s = limit.timeout_s
        if timeout_s is None or timeout_s >= MIN_READ_TIMEOUT_S:
            # Give a new job a moment to finish, because an immediate read would only show that it is queued.
            await store.wait_if_just_spawned(self.id)
        seen = None
        # Read the job once before waiting, so that a finished job returns its result even with a very short timeout.
        with suppress(MinorityPartition, TimeoutError):
            async with asyncio.timeout(None if timeout_s is None else max(MIN_READ_TIMEOUT_S, timeout_s)):
                seen = await store.snapshot(self.id, store.timeout_s)
        if seen is not None and seen.record.has_ended:
            record = seen.record
            result = seen.result
        else:
            record = await self._wait_for_end(store, seen, limit)
            result = None
            if record.state is JobState.DONE:
                result = (await self._fetch(limit, store.snapshot, self.id)).result
        if record.state is JobState.CANCELLED:
            raise JobCancelled(f"job {self.id!r} of {self.function} was cancelled")
        if record.state is JobState.FAILED:
            raise self._error_of(record, await store.traceback(record))
        if result is None:
            raise self._expired()
        return record, result

    def _expired(self) -> UnknownJob:
        return UnknownJob(
            f"job {self.id!r} of {self.function} finished, but its result has just expired and been removed"
        )

    async def _wait_for_end(self, store: JobStore, seen: JobSnapshot | None, limit: _TimeLimit) -> JobRecord:
        """Return the job's final record. If the caller is a job, its status meanwhile shows why this one is stuck."""
        record = None if seen is None else seen.record
        blocked_reason = ""
        scope = current_scope()
        # This object identifies the wait among the calling job's obstacles.
        wait = object()
        try:
            async with asyncio.timeout(limit.left_s), aclosing(store.changes(self.id, seen)) as changes:
                async for record, _ in changes:
                    if record.has_ended:
                        return record
                    blocked_reason = store.obstacle_of(record)
                    if scope is not None and blocked_reason:
                        reason = f"the job is waiting for job {self.id!r} of {self.function}: {blocked_reason}"
                        scope.execution.set_obstacle(wait, reason)
                    elif scope is not None:
                        scope.execution.clear_obstacle(wait)
        except TimeoutError:
            pass
        finally:
            if scope is not None:
                scope.execution.clear_obstacle(wait)

        # ``absence`` says why the Raft store is unavailable, or is "".
        why = store.strong.absence or _why_unfinished(record, blocked_reason)
        raise RequestTimeout(f"job {self.id!r} of {self.function} did not finish within {limit.timeout_s:g} s: {why}")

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
        store = await self._store_of(self.function)
        return await store.steps(self.id)

    async def attempts(self) -> list[JobAttempt]:
        store = await self._store_of(self.function)
        return await store.attempts(self.id)

    async def arguments_json(self) -> bytes | None:
        store = await self._store_of(self.function)
        record, _ = await store.read(self.id)
        stored = await store.value(store.keys.data(record) + JOB_ARGUMENTS)
        if stored is None:
            return None
        _, arguments = caller_of(stored)
        # To convert the arguments by their types, a worker must run the user's validators. Avoid that if this job has
        # hung or crashed workers, because the validators may be the cause.
        # ``SLOW_KEY`` means that computing the job's concurrency key, which also runs them, has not finished.
        is_suspect = record.error_type in ("WorkerHung", "NodesLost") or record.obstacle == SLOW_KEY
        is_untyped = is_suspect or is_json(arguments)
        typed = None if is_untyped else await store.catalog.arguments_json(self.function, arguments)
        return typed or untyped_json(arguments or b"{}", is_json=is_json(arguments))

    async def children(self) -> list[JobStatus]:
        return await list_children(self._store_of, self.function, self.id)

    async def answer(self, data: bytes, question_id: str | None, *, early: bool) -> None:
        store = await self._store_of(self.function)
        checked_size(data, "the answer", is_json=is_json(data))
        if early:
            await answer_early(store, self.id, data, _checked_question_id(question_id))
            return
        await answer_question(store, self.id, data, question_id)

    async def cancel(self, *, children: bool) -> bool:
        store = await self._store_of(self.function)
        return await cancel_job(self._store_of, store, self.id, children=children)

    async def retry(self) -> None:
        store = await self._store_of(self.function)
        await store.retry(self.id)

    async def unblock(self) -> None:
        store = await self._store_of(self.function)
        await store.unblock(self.id)


def _why_unfinished(record: JobRecord | None, blocked_reason: str) -> str:
    if record is None:
        return "the Raft store did not respond"
    if blocked_reason:
        return blocked_reason
    if record.question:
        return f"it is waiting for input: {record.question!r:.200}"
    return f"it is {record.state}"


def _checked_question_id(question_id: object) -> str:
    if not (isinstance(question_id, str) and 0 < len(question_id) <= MAX_ID_CHARS and question_id.isprintable()):
        raise UsageError(
            f"an early answer needs the id that the job passes to input(), as a question_id of 1 to {MAX_ID_CHARS} "
            f"characters, not {question_id!r:.100}"
        )
    return question_id
