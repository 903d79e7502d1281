"""``Job`` and ``Jobs``, and the interfaces of their backends.

The blocking client runs these classes too, so this module must stay free of asyncio and of the node's components.

A job is *blocked* if its function's code has changed so that it no longer matches the job's recorded steps.
"""

from __future__ import annotations

import builtins
import re
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from zmesh.base.model import MessagePriority
from zmesh.base.public import exported_from
from zmesh.errors import InvalidArguments, UsageError
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.exceptions import Classes
from zmesh.functions.jobs.options import JobOptions, checked_job_options
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.status import (
    MAX_POSITION,
    JobAttempt,
    JobCounts,
    JobOutput,
    JobSchedule,
    JobState,
    JobStatus,
    JobStep,
    checked_id,
)
from zmesh.serialization.encoding import Mismatch, read_untyped, reader_of, write
from zmesh.serialization.sending import write_with_class_names

R = TypeVar("R")
MAX_LISTED: Final = 10_000
MAX_OWNER_CHARS: Final = 200
MAX_TAG_CHARS: Final = 4096  # This limit applies to all tags of a job together.


class JobBackend(Protocol):
    """The operations of ``Job``, with encoded values."""

    async def status(self) -> JobStatus: ...
    def watch(self) -> AsyncGenerator[JobStatus]: ...
    def output(self, after: int) -> AsyncGenerator[list[JobOutput]]: ...
    async def result(self, timeout_s: float | None, *, as_json: bool) -> bytes: ...
    async def steps(self) -> list[JobStep]: ...
    async def attempts(self) -> list[JobAttempt]: ...
    async def arguments_json(self) -> bytes | None: ...
    async def children(self) -> list[JobStatus]: ...
    async def answer(self, data: bytes, question_id: str | None, *, early: bool) -> None: ...
    async def cancel(self, *, children: bool) -> bool: ...
    async def retry(self) -> None: ...
    async def unblock(self) -> None: ...


class JobChanges(Protocol):
    """The operations of ``Jobs`` that write.

    ``spawn`` returns the job's id, and whether the job is new.
    ``retry_all`` and ``cancel_all`` return the number of affected jobs, or a warning if the function is unknown.
    """

    async def spawn(
        self, function: str, arguments: bytes, job_id: str | None, owner: str, tags: dict[str, str], options: JobOptions
    ) -> tuple[str, bool]: ...
    async def retry_all(self, wanted: JobFilter, *, dry_run: bool) -> int | str: ...
    async def cancel_all(self, wanted: JobFilter, *, children: bool, dry_run: bool) -> int | str: ...


class JobCatalog(Protocol):
    """The operations of ``Jobs`` that only read. ``find`` returns the name of the job's function."""

    async def find(self, job_id: str) -> str: ...
    async def list(self, wanted: JobFilter, limit: int, before: str) -> builtins.list[JobStatus]: ...
    async def counts(self) -> builtins.list[JobCounts]: ...
    async def schedules(self) -> builtins.list[JobSchedule]: ...


# Creates the backend of a job from its function, its id, and the exceptions that are raised as themselves.
# The constructors below take this factory as ``ledger_of``, a name that their released signatures must keep.
JobBackendFactory = Callable[[str, str, Classes], JobBackend]


@exported_from("zmesh")
class Job(Generic[R]):
    """A handle to a job, from ``Remote.spawn`` or ``Remote.job``. The job keeps running if this process exits.

    All methods can raise ``UnknownJob``, ``Refused`` and ``NotJoined``. While the Raft store is unavailable, ``watch``
    and ``result`` wait, and the other methods raise ``MinorityPartition``.
    """

    def __init__(
        self,
        ledger_of: JobBackendFactory,
        function: str,
        job_id: str,
        read: Callable[[bytes], R],
        raises: Classes = (),
        *,
        is_new: bool = False,
    ) -> None:
        """Internal. Only zmesh creates these objects."""
        self.function = check_durable_name(function)
        """The name of the job's function."""
        self.id = checked_id(job_id)
        """The id with which any process can look the job up."""
        self.is_new = is_new
        """True if the spawn that returned this handle has created the job, and False if the job already existed."""
        self._backend = ledger_of(function, job_id, raises)
        self._read = read

    async def status(self) -> JobStatus:
        """Return the job's current status."""
        return await self._backend.status()

    def watch(self) -> AsyncGenerator[JobStatus]:
        """Yield the current status, and then each new one until the job has finished. A slow reader skips some."""
        return self._backend.watch()

    async def stream(self, *, after: int = 0) -> AsyncGenerator[JobOutput]:
        """Yield what the job has emitted with ``Context.emit``, and then each new item until the job has finished.

        The stream continues through crashes, automatic retries and outages of the Raft store. It also ends normally
        if the job has failed or was cancelled, so call ``result`` for the outcome.

            shown = []
            async for item in job.stream():
                if item.supersedes:
                    shown = [old for old in shown if old.position not in item.supersedes]
                else:
                    shown.append(item)

        Args:
            after: The position of the last item that you already have, or 0 for the whole output.

        Raises:
            UnknownJob: The job does not exist, or has expired.
            UsageError: ``after`` is not a position.
        """
        if type(after) is not int or not 0 <= after <= MAX_POSITION:
            raise UsageError(f"after={after!r:.100} must be the position of an item of the job's output, or 0")
        async with aclosing(self._backend.output(after)) as batches:
            async for batch in batches:
                for item in batch:
                    yield item

    async def result(self, timeout_s: float | None = None) -> R:
        """Wait until the job has finished, and return its function's result.

        A job that waits here for another job does not use a concurrency slot.

        Args:
            timeout_s: How long to wait, or None for no limit.

        Raises:
            HandlerFailed: The job has failed. An exception in the function's ``raises`` is raised as itself. Either
                has the job's traceback as a note.
            JobCancelled: The job was cancelled.
            RequestTimeout: The job has not finished in time, and keeps running.
        """
        return self._read(await self._backend.result(timeout_s, as_json=False))

    async def result_json(self, timeout_s: float | None = None) -> bytes:
        """Wait for the job, and return its result as JSON. This needs neither the function nor a worker.

        Raises ``HandlerFailed`` if the job has failed, ``JobCancelled``, or ``RequestTimeout`` after ``timeout_s``.
        """
        return await self._backend.result(timeout_s, as_json=True)

    async def steps(self) -> list[JobStep]:
        """Return the last 100 recorded steps, in the order in which they began. This also works for a finished job."""
        return await self._backend.steps()

    async def attempts(self) -> list[JobAttempt]:
        """The first attempt and the latest nine, the oldest first, with their errors, tracebacks and log records."""
        return await self._backend.attempts()

    async def arguments_json(self) -> bytes | None:
        """The arguments as a JSON object; None once the job is done, since they are deleted then.

        Only a worker knows their types. While there is none, models that a Python program has passed show the names of
        their fields instead of aliases, and their secrets.
        """
        # Without a worker to apply the types, the JSON shows the arguments as stored, so secret fields are not masked.
        return await self._backend.arguments_json()

    async def children(self) -> list[JobStatus]:
        """The jobs that this job has spawned, the oldest first. Once this job is done, only the first 1,000."""
        return await self._backend.children()

    async def answer(self, value: object, *, question_id: str | None = None, early: bool = False) -> None:
        """Provide the input that the job is waiting for. Only the first valid answer is used.

        Args:
            value: The answer. If no worker can validate it now, it is stored, and the job asks again if it is invalid.
            question_id: The id from the job's status, so that a late answer cannot be applied to the next question.
            early: The job need not have asked yet. ``question_id`` is then the ``id`` of its ``Context.input``.

        Raises:
            InvalidArguments: The answer has the wrong type.
            WrongJobState: The job is not waiting for input.
        """
        try:
            data = write_with_class_names(value)
        except Mismatch as error:
            raise InvalidArguments(f"cannot serialize the answer to the job's request for input: {error}") from None
        await self._backend.answer(data, question_id, early=early)

    async def answer_json(self, data: bytes, *, question_id: str | None = None, early: bool = False) -> None:
        """Provide the input that the job is waiting for, as JSON.

        ``question_id`` selects the question, and with ``early`` the job need not have asked yet. Raises
        ``InvalidArguments`` for an answer of the wrong type, and ``WrongJobState`` if the job is not waiting for input.
        """
        # An answer may be MessagePack or JSON, and a single digit is valid as both. The newline leaves only JSON.
        await self._backend.answer(b"\n" + _compact_answer(data), question_id, early=early)

    async def cancel(self, *, children: bool = True) -> bool:
        """Cancel the job and its descendants, wherever they are running. Returns False if the job had already finished.

        The descendants of a job that had failed or was cancelled are cancelled too, but not those of one that is done.
        Jobs that the cleanup spawns still run. With ``children=False``, only the job itself is cancelled.
        """
        return await self._backend.cancel(children=children)

    async def retry(self) -> None:
        """Resume a failed, cancelled or blocked job from its recorded steps. Its failed children are retried too.

        Raises ``WrongJobState`` in any other state, and ``BacklogFull``.
        """
        await self._backend.retry()

    async def unblock(self) -> None:
        """Let a blocked job continue with the present code, although that may repeat or skip an effect.

        Steps that are not in the history then run. Raises ``WrongJobState`` if the job is not blocked.
        """
        await self._backend.unblock()

    def __repr__(self) -> str:
        return f"Job({self.function!r}, {self.id!r})"


@exported_from("zmesh")
class Jobs:
    """``mesh.jobs``: access to jobs by function name, for programs that do not import the functions.

    Methods raise ``MinorityPartition`` while the Raft store is unavailable. They raise ``Refused`` if the access policy
    lets this node neither call nor serve the function.
    """

    def __init__(self, node: JobChanges, catalog: JobCatalog, ledger_of: JobBackendFactory) -> None:
        """Internal. Only zmesh creates these objects."""
        self._changes = node
        self._catalog = catalog
        self._backend_of = ledger_of

    async def spawn(
        self,
        function: str,
        arguments: bytes,
        *,
        job_id: str | None = None,
        owner: str = "",
        tags: Mapping[str, str] | None = None,
        priority: MessagePriority | None = None,
        delay_s: float | None = None,
        start_at: datetime | None = None,
        time_limit_s: float | None = None,
    ) -> Job[Any]:
        """Start a job with encoded arguments, and return its handle once the job is stored.

        Args:
            function: The name of a durable function.
            arguments: A JSON object or a MessagePack map.
            job_id: An id of your own. If a job with this id exists, that job is returned.
            owner: Whom the job is for. An owner may fill only as much of the backlog as stays free.
            tags: Labels that are stored in the job's status.
            priority: Jobs with a higher priority start first.
            delay_s: Start the job no earlier than this many seconds from now.
            start_at: Start the job no earlier than this time, which must have a time zone.
            time_limit_s: Fail an attempt after this many seconds.
        """
        check_durable_name(function)
        options = checked_job_options(
            {"priority": priority, "delay_s": delay_s, "start_at": start_at, "time_limit_s": time_limit_s}
        )
        tags = dict(tags or {})
        tag_texts = [*tags, *tags.values()]
        if not all(isinstance(text, str) for text in (owner, *tag_texts)) or not isinstance(arguments, bytes):
            raise UsageError("a job's arguments must be bytes, and its owner and tags must be strings")
        if len(owner) > MAX_OWNER_CHARS or sum(map(len, tag_texts)) > MAX_TAG_CHARS:
            raise UsageError(
                f"a job's owner can have at most {MAX_OWNER_CHARS} characters, and its tags {MAX_TAG_CHARS:,}"
            )
        job_id = None if job_id is None else checked_id(job_id)
        # The backend applies the owner's quota: its jobs may not use more bytes than the queue still has free.
        job_id, is_new = await self._changes.spawn(function, arguments, job_id, owner, tags, options)
        return Job(self._backend_of, function, job_id, read_untyped, is_new=is_new)

    def get(self, function: str, job_id: str) -> Job[Any]:
        """Return a handle to a job, without checking that the job exists. Its result is decoded as a plain value.

        Raises ``UsageError`` if ``function`` is not a valid name, or ``job_id`` is not a valid id.
        """
        return Job(self._backend_of, function, job_id, read_untyped)

    async def find(self, job_id: str) -> Job[Any]:
        """The job with this id, of any function. Raises ``UnknownJob``, and ``UsageError`` if there are several.

        An id that ``spawn`` has generated stands for that job, and is found with one read.
        """
        # A generated id ends with a suffix that is derived from its function. Any other id is sought in all functions.
        return self.get(await self._catalog.find(checked_id(job_id)), job_id)

    async def list(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        id_prefix: str = "",
        limit: int = 100,
        before: str = "",
    ) -> builtins.list[JobStatus]:
        """Return the statuses of the jobs that match all filters, newest first.

        The node then caches the statuses of these functions' jobs, until the cache has been unused for a few minutes.

        Args:
            function: The name of a function, or None for all functions.
            state: Only list jobs in this state.
            owner: Only list the jobs of the gateway tokens with this name, or of one ``NAME~SUFFIX``.
            since: Only list jobs spawned at or after this time, which needs a time zone.
            until: Only list jobs spawned before this time, which needs a time zone.
            id_prefix: Only list jobs whose ids begin with this string.
            limit: The maximum number of jobs to return.
            before: The ``cursor`` of the previous page's last job.
        """
        if type(limit) is not int or not 0 < limit <= MAX_LISTED:
            raise UsageError(f"limit={limit!r:.60} must be an integer from 1 to {MAX_LISTED:,}")
        if not re.fullmatch("[0-9]{0,19}", str(before)):
            raise UsageError(f"before={before!r:.60} must be a pagination cursor: pass the `cursor` of a JobStatus")
        wanted = JobFilter(function, state, owner, since, until, id_prefix).checked()
        return await self._catalog.list(wanted, limit, before)

    async def retry_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        dry_run: bool = False,
    ) -> int:
        """Retry the failed jobs that match the filters of ``list``, and return their number.

        Pass a ``state`` to retry cancelled or blocked jobs instead. With ``dry_run``, the jobs are only counted. Raises
        ``UsageError`` without any of ``function``, ``state``, ``since`` and ``until``. After an error such as
        ``BacklogFull``, the jobs that were already retried stay queued. An unknown function logs a warning.
        """
        wanted = JobFilter(function, state, owner, since, until).checked()
        return _count_or_warn(await self._changes.retry_all(wanted, dry_run=bool(dry_run)))

    async def cancel_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        children: bool = True,
        dry_run: bool = False,
    ) -> int:
        """Cancel the unfinished jobs that match all filters, and return their number. ``dry_run`` only counts them.

        ``since`` and ``until`` refer to the time when a job was spawned. Their descendants are cancelled too, unless
        ``children`` is false, and are not counted. Raises ``UsageError`` without any of ``function``, ``state``,
        ``since`` and ``until``.
        """
        wanted = JobFilter(function, state, owner, since, until).checked()
        return _count_or_warn(await self._changes.cancel_all(wanted, children=bool(children), dry_run=bool(dry_run)))

    async def counts(self) -> builtins.list[JobCounts]:
        """Count the jobs of each function by state. This uses the same cache as ``list``."""
        return await self._catalog.counts()

    async def schedules(self) -> builtins.list[JobSchedule]:
        """The cron schedules of all functions, with their last and next runs."""
        return await self._catalog.schedules()


def _count_or_warn(count_or_warning: int | str) -> int:
    if isinstance(count_or_warning, int):
        return count_or_warning
    import logging  # It is slow to import, and needed only here.

    logging.getLogger("zmesh.jobs").warning("%s", count_or_warning)
    return 0


def _compact_answer(data: bytes) -> bytes:
    """Validate JSON without decoding it, so that a large answer costs no memory, and a number loses no digit."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.format(str(data, "utf-8"), indent=-1).encode()
    from zmesh.state.protocol.chunks import checked_size  # It imports the Raft store's types.

    # The JSON is invalid, or starts with a byte order mark. This slower reader handles both cases.
    try:
        return write(reader_of(Any).read(checked_size(data, "the answer"), as_json=True), as_json=True)
    except Mismatch as error:
        raise InvalidArguments(f"the answer is not valid JSON: {error}") from None
