"""``JobStore``: the transactions by which callers spawn, read, await and change the jobs of one function.

Nearly every change has the same form: read the job's record, and write the new one with ``Txn(conditions, writes,
otherwise)``. The conditions say that the record is unchanged. If they fail, the reads in ``otherwise`` show why, and
the method raises or tries again. ``item_at`` and ``page_at`` pick the result of one read by its position in the
transaction.

A job's record is stored twice. Callers read its *status key* (``keys.status``). While the job is unfinished, its *open
key* (``keys.open``) has a copy, and these copies form the queue. ``records.py`` describes all keys.

The store numbers its transactions with *revisions*, and each key remembers the revision that last wrote it. A job's
*obstacle* is the message in its status that says why it cannot continue.

A worker *declines* a job that it cannot run. If the reason is that the code no longer matches the job's history, the
job is also *blocked*. A job's *storage format* is the number of the format that a worker must know to run it.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import DefaultTimeout
from zmesh.base.model import message_sources
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import (
    BacklogFull,
    MinorityPartition,
    NetworkError,
    UnknownJob,
    UsageError,
    WrongJobState,
)
from zmesh.functions.catalog import Catalog
from zmesh.functions.jobs.backlog import LARGE_JOB_BYTES, JobBacklog, LargeSpawns
from zmesh.functions.jobs.cron import Cron, ScheduleState, describe_overlap
from zmesh.functions.jobs.diagnostics.attempts import (
    JOB_ATTEMPT,
    attempt_key,
    has_unstored_attempt,
    latest_attempt,
    list_attempts,
    put_attempt,
)
from zmesh.functions.jobs.diagnostics.timeline import JOB_RECENT, TIMELINE_STEPS, latest_steps
from zmesh.functions.jobs.options import NO_OPTIONS, JobOptions
from zmesh.functions.jobs.queries.known_workers import KnownWorkers
from zmesh.functions.jobs.queries.status_watch import StatusWatch
from zmesh.functions.jobs.records import (
    CLEANUP_LINK,
    ENDED_JOB_BYTES,
    JOB_CHILD,
    MAX_SIZE_CLASS,
    JobKeys,
    JobRecord,
    StepRecord,
    backlog_bytes,
    children_in,
    decode_or_none,
    item_at,
    page_at,
    read_record,
    size_class_of,
    unchanged,
    without_error,
    without_worker_fields,
    write_record,
)
from zmesh.functions.jobs.retention import RETENTION_MS, RETENTION_RULE, JobRetention
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.status import (
    ID_SUFFIX_CHARS,
    JobAttempt,
    JobSchedule,
    JobState,
    JobStatus,
    JobStep,
    id_suffix,
)
from zmesh.messaging.runtime import NodeRuntime
from zmesh.state.budget import UsageWarning
from zmesh.state.large_values import ChunkWriter
from zmesh.state.notices import Notices
from zmesh.state.protocol.chunks import needs_chunks
from zmesh.state.protocol.kv_store import (
    Compare,
    Get,
    KeyValue,
    Operation,
    Put,
    Range,
    Txn,
    TxnDone,
)
from zmesh.state.strong.access_check import JOB_ARGUMENTS, JOB_NOTICES, JOB_STEP, from_caller
from zmesh.state.strong.store import StrongStore

# This is the timeout for reading a failed job's traceback. On a timeout, the job's error is raised with no traceback.
TRACEBACK_TIMEOUT_S: Final = 2.0
# A worker writes to the store that it is shutting down. This is the timeout for that write.
DEPARTURE_TIMEOUT_S: Final = 1.0
# Before reading a job that was just spawned, wait this long for it to finish. Short jobs then need only one read.
SHORT_JOB_S: Final = 0.05
# ``explain_wait`` ignores a shorter wait, because showing and clearing its reason costs two writes.
SHORT_WAIT_S: Final = 0.5
NEEDS_LATER_WORKER: Final = (
    "no worker can replay the job's history, because all run an earlier version of zmesh: start one with this version"
)
EARLIER_ATTEMPT: Final = "the job is waiting for its earlier attempt to end: restart that worker if it hangs"
# A job that does not exist yet has this status revision.
_NO_STATUS: Final = 0
# ``JobBacklog.has_room`` tests ``counter < operand``. Without a grant, it has this operand, and so always fails.
_NO_GRANT: Final = 0
# A W3C traceparent header, "00-TRACE_ID-SPAN_ID-FLAGS", has the trace id at this place.
_TRACE_ID: Final = slice(3, 35)
_PUBLIC_FIELDS: Final = JobStatus.__struct_fields__


class JobSnapshot(NamedTuple):
    """A job and its result at one revision of the store."""

    record: JobRecord
    status: KeyValue
    result: KeyValue | None
    revision: int


class Parent(NamedTuple):
    """A running job that spawns another."""

    function: str
    job_id: str
    record: JobRecord
    # This is the store revision at which the parent's worker claimed the parent job.
    revision: int
    is_cancelled: bool

    @property
    def fence(self) -> Compare:
        return unchanged(JobKeys(self.function).open + self.job_id, self.revision)

    def link(self, function: str, job_id: str) -> Put:
        """Return the store write that records another job as a child of this job."""
        key = f"{JobKeys(self.function).data(self.record)}{JOB_CHILD}{function}/{job_id}"
        return Put(key, CLEANUP_LINK if self.is_cancelled else b"")

    def adopted(self, child: JobRecord) -> JobRecord:
        name = f"{self.function}/{self.job_id}"
        return replace(child, parent=name, parent_uid=self.record.uid, parent_generation=self.record.generation)


class CancelOutcome(NamedTuple):
    """What ``JobStore.cancel`` has done."""

    # The job has passed the caller's filter.
    has_matched: bool = True
    # The job was unfinished, and is now cancelled.
    was_open: bool = False
    # A request to cancel the job's children is now stored.
    has_request: bool = False


class GuardFailed(Exception):
    """A job was not queued or cancelled, because its parent job or its cron schedule was changed concurrently."""


class JobStore(ABC):
    """Reads and writes the jobs of one function in the Raft store.

    Any number of nodes can use the same job at once, because jobs are never cached and each change is a conditional
    transaction.

    The subclass ``IndexedJobStore`` adds a ``JobIndex``, with which it implements ``_check_quota``.

    Methods can raise the Raft store's errors ``MinorityPartition`` and ``Refused``.
    """

    def __init__(
        self,
        function: str,
        strong: StrongStore,
        processes: ProcessDirectory,
        catalog: Catalog,
        runtime: NodeRuntime,
        notices: Notices,
    ) -> None:
        self.function = function
        self.strong = strong
        self.runtime = runtime
        self.notices = notices
        self.keys = JobKeys(function)
        budget = strong.budget
        self.backlog = JobBacklog(function, self.keys, budget.function_limit_bytes, budget.function_limit_setting)
        self._queue_warning = UsageWarning(
            IncidentKind.QUEUE_FULL, function, self.count_free_bytes, runtime.incidents, runtime.tasks
        )
        self.retention = JobRetention(function, strong, self.keys, runtime)
        self.timeout_s = DefaultTimeout(runtime.with_min_wait(STORE_TIMEOUT_S))
        self._large_spawns = LargeSpawns()
        # This is the store revision of the last change to any job's status that this node has made or seen.
        self.latest_revision = 0
        self._processes = processes
        self._tasks = runtime.tasks
        self.catalog = catalog
        self.workers = KnownWorkers(function, strong, processes, catalog, self.timeout_s)
        self._watch = StatusWatch(function, strong, runtime, self.workers)
        # These are the id and the store revision of the last job that this node queued.
        self._last_spawn = "", 0

    def record_revision(self, revision: int) -> None:
        """Record that a job's status changed at ``revision``. Later ``JobIndex`` queries will include that change."""
        self.latest_revision = max(self.latest_revision, revision)

    def notice_writes(self, record: JobRecord) -> tuple[Put, ...]:
        """The write, if any is needed, that lets the job's next attempt read what this node has written."""
        notices = self.notices.export()
        if not notices:
            return ()
        # An attempt has adopted the notices that it replaces. Whoever retries a job has not, and so uses a new key.
        return (Put(f"{self.keys.data(record)}{JOB_NOTICES}{record.earlier_retries}", notices),)

    def adopt_notices(self, data: Mapping[str, bytes]) -> None:
        """Adopt what ``notice_writes`` has stored among a job's data, whose keys are given without their prefix."""
        for name, value in data.items():
            if name.startswith(JOB_NOTICES):
                self.notices.adopt(value)

    # -- spawning ------------------------------------------------------------------------------------------------------

    async def spawn(
        self,
        job_id: str | None,
        arguments: bytes,
        owner: str,
        tags: Mapping[str, str],
        parent: Parent | None = None,
        options: JobOptions = NO_OPTIONS,
    ) -> tuple[str, bool]:
        """Store a job, unless its id is already taken. Returns ``(job_id, is_new)``.

        Raises ``BacklogFull``, or ``GuardFailed`` if the ``parent`` job has changed since its worker claimed it.
        """
        with self.runtime.tracing.work(f"spawn {self.function}"):
            record = self._new_record(arguments, owner, tags, options)
            job_id = job_id or record.uid
            # A child job reserves nothing from the store's size budget.
            size = len(arguments) + ENDED_JOB_BYTES if parent is None else 0
            writes = self._put_arguments(record, arguments), *self.notice_writes(record)
            try:
                with await self.strong.budget.admit(size, self.timeout_s) as refusal:
                    if not refusal:
                        is_new = await self._enqueue(job_id, record, _NO_STATUS, writes, parent)
                        return job_id, is_new
                # The store is full, but that is no error if the job already exists.
                if await self.value(self.keys.status + job_id) is None:
                    raise BacklogFull(f"cannot submit a job of {self.function}: {refusal}")
            except MinorityPartition as error:
                raise type(error)(f"cannot submit job {job_id!r} of {self.function}: {error}") from None
            return job_id, False

    async def spawn_scheduled(self, job_id: str, due_ms: int, guards: Sequence[Compare], write: Put) -> bool:
        """Queue a cron job, and apply ``write`` in the same transaction.

        Returns False if a condition in ``guards`` fails, or if the id is taken.
        """
        arguments = msgspec.msgpack.encode({})
        record = replace(self._new_record(arguments, "", {}, NO_OPTIONS), start_ms=due_ms, trace={})
        try:
            await self._check_budget(job_id)
            writes = self._put_arguments(record, arguments), write
            return await self._enqueue(job_id, record, _NO_STATUS, writes, parent=None, guards=guards)
        except GuardFailed:
            return False

    def _new_record(self, arguments: bytes, owner: str, tags: Mapping[str, str], options: JobOptions) -> JobRecord:
        # Use the generator of message ids, which a simulation replaces with a repeatable one.
        _, new_id = message_sources.get()
        uid = new_id()[:-ID_SUFFIX_CHARS] + id_suffix(self.function)
        now_ms = self.runtime.wall_ms()
        tag_chars = sum(len(name) + len(text) for name, text in tags.items())
        start_ms = options.start_ms(now_ms)
        record = JobRecord(
            uid=uid,
            # The store keeps two copies of the record, so the tags take up twice their size.
            size_class=size_class_of(len(arguments) + tag_chars * 2),
            caller=self.runtime.node_id,
            owner=owner,
            tags=dict(tags),
            created_ms=now_ms,
            changed_ms=now_ms,
            data_bytes=len(arguments),
            trace=self.runtime.tracing.headers() or {},
            priority=options.priority,
            start_ms=start_ms,
            wakes_ms=start_ms,
            time_limit_s=options.time_limit_s,
        )
        # Size classes end at 1 MiB, which is ``2**MAX_SIZE_CLASS`` bytes, so ``extra_mib`` counts the rest.
        if needs_chunks(from_caller(record.caller, arguments)):
            return replace(record, extra_mib=(len(arguments) - 1) >> MAX_SIZE_CLASS)
        return record

    def _put_arguments(self, record: JobRecord, arguments: bytes) -> Put:
        return Put(self.keys.data(record) + JOB_ARGUMENTS, from_caller(self.runtime.node_id, arguments))

    async def _check_budget(self, job_id: str) -> None:
        """Raise ``BacklogFull`` if the store has no room for a retried or scheduled job."""
        with await self.strong.budget.admit(ENDED_JOB_BYTES, self.timeout_s) as refusal:
            if refusal:
                raise BacklogFull(f"cannot queue job {job_id!r} of {self.function}: {refusal}")

    async def _enqueue(
        self,
        job_id: str,
        record: JobRecord,
        status_revision: int,
        other_writes: Sequence[Operation],
        parent: Parent | None,
        guards: Sequence[Compare] = (),
    ) -> bool:
        """Queue a new or retried job. Returns False if its status key no longer has ``status_revision``.

        The *backlog*, the total size of the unfinished jobs, is limited. So the transaction needs a *grant*, which is
        this node's allowance to add to it (see ``JobBacklog``). For example:

        1. A node's first spawn has no grant. Its transaction fails, and reads the backlog's counters instead.
        2. The node computes a grant from those counters, and the second transaction stores the job.
        3. Later spawns need only one transaction, until one finds the grant used up, and continues with step 2.

        ``guards`` are extra conditions for the transaction, each created with ``unchanged()``. Raises ``GuardFailed``
        if a guard fails, and ``BacklogFull`` if there is no room for the job.
        """
        keys = self.keys
        status_key = keys.status + job_id
        # Count the job as one that has entered the backlog.
        writes = [*keys.count_writes("in", record), *other_writes]
        all_guards = tuple(guards)
        # Queue a child job only while the parent job is still running on the same worker. Otherwise, a cancelled parent
        # could leave an orphaned child.
        if parent is not None:
            record = parent.adopted(record)
            all_guards += (parent.fence,)
            writes.append(parent.link(self.function, job_id))
        writes += keys.open_writes(job_id, record)

        conditions = [unchanged(status_key, status_revision), *all_guards]
        # If a condition fails, these reads show which one. ``_decode_conflict`` relies on their order.
        reads: list[Operation] = [Get(status_key), Range(keys.counts), *(Get(guard.key) for guard in all_guards)]
        # The writer uploads large arguments in chunks, and stores a reference in their place. ``from_caller`` prefixes
        # the reference with the caller's node id, as it does for small arguments.
        writer = ChunkWriter(self.strong, lambda _, reference: from_caller(record.caller, reference))
        size = backlog_bytes(record.backlog_class)

        # A large job always gets a new grant first, so that its arguments are not uploaded only to be refused.
        needs_new_grant = size > LARGE_JOB_BYTES
        large_spawn_room = self._large_spawns.reserve(size) if needs_new_grant else nullcontext()
        async with large_spawn_room, aclosing(writer):
            while True:
                # The condition ``has_room`` tests the grant. Build it before awaiting the quota check, so that both
                # rely on the same queue size. A later grant could admit a job whose quota check is out of date.
                has_room = self.backlog.has_room(record.backlog_class)
                has_grant = has_room.operand != _NO_GRANT and not needs_new_grant
                # Check the quota on each try, because concurrent spawns of the same owner may have used it up.
                if record.owner:
                    new_id = job_id if status_revision == _NO_STATUS else None
                    await self._check_quota(record.owner, new_id)

                if has_grant:
                    txn = Txn((*conditions, has_room), tuple(writes), tuple(reads))
                else:
                    txn = self._grant_request(conditions, has_room, reads)
                done = await writer.transact(txn, self.timeout_s)
                if done.succeeded:
                    self.record_revision(done.revision)
                    self._last_spawn = job_id, done.revision
                    return True

                conflict = _decode_conflict(done, all_guards)
                if conflict.status_revision != status_revision:
                    return False
                if conflict.has_guard_failed:
                    raise GuardFailed
                # Only ``has_room`` has failed, so try again with a new grant.
                self._update_backlog(conflict.counters)
                self.backlog.grant(record.backlog_class, conflict.counters)
                needs_new_grant = False

    def _grant_request(self, conditions: Sequence[Compare], has_room: Compare, reads: Sequence[Operation]) -> Txn:
        """Return a transaction that is sure to fail, and so runs ``reads`` as if a grant had been used up."""
        never_true = replace(has_room, operand=_NO_GRANT)
        otherwise = tuple(reads)
        if not self.backlog.has_grants:
            # This node's first spawn also adds the function to the store's list of functions.
            otherwise += (Put(self.keys.directory_entry, b""),)
        return Txn((*conditions, never_true), (), otherwise)

    def _update_backlog(self, counters: Sequence[KeyValue]) -> None:
        self.backlog.limit_bytes = self.strong.budget.function_limit_bytes
        self.backlog.update(counters)
        self._queue_warning.update(self.backlog.warning)

    @abstractmethod
    async def _check_quota(self, owner: str, new_id: str | None) -> None:
        """Raise ``BacklogFull`` if ``owner`` has reached its quota.

        ``new_id`` is the id of the job to add. If that job already exists, it needs no more space, so the check passes.
        """

    async def count_free_bytes(self) -> int:
        """Read the job queue's size from the store, and return the number of free bytes.

        Later ``JobIndex`` queries see all jobs that were counted here.
        """
        done = await self.strong.read((Range(self.keys.counts),), self.timeout_s)
        counters = page_at(done, 0).items
        self._update_backlog(counters)
        # The job index can lag behind the store. Make its later queries wait for every job that was counted here.
        for counter in counters:
            self.record_revision(counter.mod_revision)
        return self.backlog.free_bytes

    # -- reading -------------------------------------------------------------------------------------------------------

    async def read(self, job_id: str, timeout_s: float = 0.0) -> tuple[JobRecord, KeyValue]:
        """Return a job's record, and the store entry that it was decoded from. Raises ``UnknownJob``."""
        reads = Get(self.keys.status + job_id), Range(self.keys.worker)
        done = await self.strong.read(reads, timeout_s or self.timeout_s)
        self.workers.update(page_at(done, 1).items)
        return await self._decode_or_explain(job_id, item_at(done, 0))

    async def snapshot(self, job_id: str, timeout_s: float) -> JobSnapshot:
        """Read a job together with its result. Raises ``UnknownJob``."""
        done = await self.strong.read((Get(self.keys.status + job_id), Get(self.keys.result + job_id)), timeout_s)
        record, status = await self._decode_or_explain(job_id, item_at(done, 0))
        return JobSnapshot(record, status, item_at(done, 1), done.revision)

    async def _decode_or_explain(self, job_id: str, status: KeyValue | None) -> tuple[JobRecord, KeyValue]:
        """Decode a job's status. If it is missing, the error says why finished jobs were last deleted early."""
        cause = await self.value(self.keys.pruned) if status is None else None
        if cause:
            raise UnknownJob(f"{self.function} has no job {job_id!r}: {cause.decode(errors='replace')}")
        return self.decode(job_id, status)

    def decode(self, job_id: str, status: KeyValue | None) -> tuple[JobRecord, KeyValue]:
        """Return the record in a job's status entry, together with that entry. Raises ``UnknownJob``."""
        record = None if status is None else read_record(status.value)
        if status is None or record is None:
            raise UnknownJob(f"{self.function} has no job {job_id!r}: {RETENTION_RULE}")
        self.record_revision(status.mod_revision)
        self.notices.adopt(record.notices)
        return record, status

    # -- the status that users see -------------------------------------------------------------------------------------

    @property
    def has_workers(self) -> bool:
        """Whether the last read has found a live worker."""
        return bool(self.workers.names)

    def obstacle_of(self, record: JobRecord) -> str:
        """Return why a job cannot continue, such as a missing worker, or "" if it can. This does not read the store."""
        if record.has_ended:
            return ""
        if record.is_blocked:
            return record.obstacle
        if record.format > self.workers.newest_format:
            return NEEDS_LATER_WORKER
        if self.workers.are_missing:
            return self.workers.missing_reason

        # A worker's name is the name of its process, followed by a number.
        worker_process, _, _ = record.worker.rpartition(" ")
        if record.worker and self._processes.has_ended(worker_process):
            waiting = f"the job has lost its worker on {record.node}, and is waiting for another with a free slot"
            return self.workers.stall_reason or record.obstacle or waiting

        # Stalled workers matter only to a job that could start now.
        is_due = record.state is JobState.QUEUED and record.wakes_ms <= self.runtime.wall_ms()
        if is_due and not record.obstacle:
            return self.workers.stall_reason
        return record.obstacle

    def status_of(self, record: JobRecord, status: KeyValue) -> JobStatus:
        fields = {name: getattr(record, name) for name in _PUBLIC_FIELDS}
        fields["function"] = self.function
        fields["id"] = status.key.removeprefix(self.keys.status)
        fields["cursor"] = str(status.create_revision)
        fields["trace_id"] = record.trace.get("traceparent", "")[_TRACE_ID]
        fields["obstacle"] = self.obstacle_of(record)
        fields["state"] = self.state_of(record)
        return JobStatus(**fields)

    def state_of(self, record: JobRecord) -> JobState:
        """Return the state to show to users. If all workers are gone, a running job is shown as queued."""
        if record.is_blocked and record.state is JobState.QUEUED:
            return JobState.BLOCKED
        return JobState.QUEUED if self.workers.are_missing and record.state is JobState.RUNNING else record.state

    async def schedule(self) -> JobSchedule | None:
        """Return the status of the function's cron schedule, or None if it has no schedule."""
        state = decode_or_none(await self.value(self.keys.schedule) or b"", ScheduleState)
        if state is None:
            return None
        last = None
        # ``read`` also refreshes ``workers``, which is used below.
        with suppress(UnknownJob):
            last = self.status_of(*await self.read(state.last_job_id))
        now_ms = self.runtime.wall_ms()
        next_ms = 0
        # The schedule's time zone might be unknown on this machine.
        with suppress(UsageError):
            cron = Cron(state.cron, state.timezone)
            next_ms = state.next_ms(cron, now_ms)
            # ``spans`` are the sorted time ranges that the scheduler has already handled.
            _, handled_until_ms = state.spans[-1]
            if self.workers.missing_reason and cron.next_after(handled_until_ms) < now_ms - RETENTION_MS:
                # The function has had no scheduled run for a week and has no worker, so it was probably removed.
                return None

        is_last_unfinished = last is not None and not last.has_ended
        is_overlapping = is_last_unfinished and 0 < next_ms <= now_ms
        overlap = describe_overlap(self.function, state.last_job_id) if is_overlapping else ""
        return JobSchedule(
            function=self.function,
            cron=state.cron,
            timezone=state.timezone,
            next_ms=next_ms,
            last_ms=state.last_ms,
            last_job_id=state.last_job_id,
            last_state=None if last is None else last.state,
            skipped=state.skipped,
            obstacle=self.workers.missing_reason or overlap,
        )

    async def value(self, key: str) -> bytes | None:
        entry = await self.strong.value(key, self.timeout_s)
        return None if entry is None else entry.value

    # -- steps, attempts and children ----------------------------------------------------------------------------------

    async def steps(self, job_id: str) -> list[JobStep]:
        """Return a job's most recent steps, in the order in which they started."""
        record, _ = await self.read(job_id)
        steps: list[JobStep] = []
        if record.state is not JobState.DONE:
            steps = await self._recorded_steps(record)
        # When a job succeeds, its recorded steps are replaced with a summary, the timeline. The job may have succeeded
        # since the read above, so always look for the timeline.
        timeline = await self.value(self.keys.timeline + record.uid)
        if timeline is not None:
            steps = msgspec.msgpack.decode(timeline, type=list[JobStep])
        return sorted(steps, key=lambda step: step.began_ms)

    async def _recorded_steps(self, record: JobRecord) -> list[JobStep]:
        prefix = self.keys.data(record)
        # Workers copy a job's most recent steps to ``JOB_RECENT``, which is cheaper to read than all steps. If the
        # record has format 3 or 4, and so lacks ``worker_format``, the copies may be stale.
        if record.worker_format:
            recent_copies, _ = await self.strong.items(prefix + JOB_RECENT, self.timeout_s)
            if recent_copies:
                return latest_steps(recent_copies)
        entries, _ = await self.strong.items(prefix + JOB_STEP, self.timeout_s)
        entries.sort(key=lambda entry: entry.create_revision)
        return [msgspec.msgpack.decode(entry.value, type=StepRecord).step for entry in entries[-TIMELINE_STEPS:]]

    async def attempts(self, job_id: str) -> list[JobAttempt]:
        """Return the attempts to run a job, including the current attempt."""
        record, _ = await self.read(job_id)
        if not record.starts:
            return []
        latest = await self._latest_attempt(record, has_worker=record.worker in self.workers.names)
        entries, _ = await self.strong.items(self.keys.data(record) + JOB_ATTEMPT, self.timeout_s)
        return list_attempts(entries, latest)

    async def _latest_attempt(self, record: JobRecord, *, has_worker: bool) -> JobAttempt:
        attempt = latest_attempt(record)
        if has_worker or not record.worker:
            return attempt
        # The worker is gone. If it has shut down gracefully and left suspended jobs, it has stored its name.
        departed = await self.value(self.keys.departure(record.worker)) if record.is_suspended else None
        return replace(attempt, outcome="moved" if departed == record.worker.encode() else "lost")

    async def interrupted_attempt_writes(self, record: JobRecord) -> tuple[Put, ...]:
        """Return the writes that record the job's interrupted attempt, if there is one.

        The next worker applies these writes when it claims the job.
        """
        if not has_unstored_attempt(record):
            return ()
        attempt = await retry_until_available(partial(self._latest_attempt, record, has_worker=False))
        return (put_attempt(self.keys.data(record), attempt),)

    def explain_wait(self, job_id: str, reason: str, until: asyncio.Future[Any]) -> None:
        """Show ``reason`` in the status of an unclaimed job, until the future ``until`` is done.

        Nothing is written if the wait is short, or if the status already shows another reason.
        """

        async def explain() -> None:
            await asyncio.wait([until], timeout=SHORT_WAIT_S)
            with suppress(NetworkError):  # The job may be gone, or the store may no longer accept this node.
                if not until.done():
                    await retry_until_available(self._replace_obstacle, job_id, "", reason)
                    await asyncio.wait([until])
                    await retry_until_available(self._replace_obstacle, job_id, reason, "")

        self._tasks.spawn(explain(), "job obstacle")

    async def _replace_obstacle(self, job_id: str, before: str, after: str) -> None:
        """Write only the status, so that the job keeps its place in the queue. Its next claim resets the status."""
        record, status = await self.read(job_id)
        if record.obstacle == before and not (record.has_ended or record.worker in self.workers.names):
            value = write_record(replace(record, state=record.unclaimed_state, obstacle=after, declined_by=()))
            txn = Txn((unchanged(status.key, status.mod_revision),), (Put(status.key, value),))
            await self.strong.transact(txn, STORE_TIMEOUT_S)

    async def note_departure(self, worker: str) -> None:
        """Record that a worker is shutting down gracefully.

        The worker's suspended jobs then show their last attempt as "moved" instead of "lost".
        """
        write = Put(self.keys.departure(worker), worker.encode())
        await self.strong.transact(Txn((), (write,)), DEPARTURE_TIMEOUT_S)

    async def traceback(self, record: JobRecord) -> str:
        """Return a failed job's traceback, or "" if there is none or the store is unavailable."""
        with suppress(MinorityPartition):
            key = attempt_key(self.keys.data(record), record.starts)
            entry = await self.strong.value(key, self.runtime.with_min_wait(TRACEBACK_TIMEOUT_S))
            attempt = None if entry is None else decode_or_none(entry.value, JobAttempt)
            if attempt is not None and attempt.number == record.starts:
                return attempt.traceback
        return ""

    async def child_links(self, record: JobRecord) -> dict[tuple[str, str], KeyValue]:
        """Return a job's children, oldest first, as ``{(function, job id): link}``."""
        prefix = self.keys.data(record) + JOB_CHILD
        links, _ = await self.strong.items(prefix, self.timeout_s)
        return children_in(links, prefix)

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def changes(self, job_id: str, seen: JobSnapshot | None = None) -> AsyncGenerator[tuple[JobRecord, KeyValue]]:
        """Yield a job's current state, and then yield it again whenever it may have changed.

        The state is also yielded when the function loses its last worker or gains its first. A slow consumer skips to
        the latest state. An outage of the store does not end the iteration.

        If you have already read the job, pass that snapshot as ``seen``. This can save a read.
        """
        with self._watch.waiting_for(self.keys.status + job_id) as waiter:
            # ``latest`` comes from a read or from the watch. The watch can lag behind a read, so a status from the
            # watch counts only if it is newer than ``revision``, which is that of ``latest``.
            revision = 0
            latest = None
            # The first read can be skipped if the watch will deliver every change after the caller's snapshot.
            can_rely_on_watch = self._watch.is_active and bool(self.workers.names)
            if can_rely_on_watch and seen is not None and self._watch.revision <= seen.revision:
                waiter.must_read = False
                revision = seen.status.mod_revision
                latest = seen.record, seen.status
            while True:
                await waiter.wakeup.wait()
                waiter.wakeup.clear()
                self._watch.raise_if_failed()
                if waiter.must_read:
                    waiter.must_read = False
                    record, status = await retry_until_available(self.read, job_id, STORE_TIMEOUT_S)
                    revision = status.mod_revision
                    latest = record, status
                if waiter.status is not None and waiter.status.mod_revision > revision:
                    revision = waiter.status.mod_revision
                    is_deleted = not waiter.status.version
                    latest = self.decode(job_id, None if is_deleted else waiter.status)
                if latest is not None:
                    yield latest

    async def wait_if_just_spawned(self, job_id: str) -> None:
        """Wait up to ``SHORT_JOB_S`` for a job to end, if this node has just spawned the job.

        Call this before reading the job. An immediate read would only show that the job is queued. It would also keep
        the Raft leader busy while a worker is trying to claim the job.
        """
        last_id, revision = self._last_spawn
        sees_all_changes = self._watch.is_active and self._watch.revision <= revision
        if job_id != last_id or not sees_all_changes:
            return
        with self._watch.waiting_for(self.keys.status + job_id) as waiter, suppress(TimeoutError):
            async with asyncio.timeout(SHORT_JOB_S):
                while waiter.status is None or not _has_ended(waiter.status):
                    waiter.wakeup.clear()
                    await waiter.wakeup.wait()
                    self._watch.raise_if_failed()

    # -- changing ------------------------------------------------------------------------------------------------------

    async def cancel(
        self,
        job_id: str,
        *,
        children: bool = False,
        parent: Compare | None = None,
        only_if: Callable[[JobRecord], bool] | None = None,
    ) -> CancelOutcome:
        """Cancel a job, unless it has already ended, or ``only_if(record)`` is false.

        With ``children``, this also stores a request to cancel its children (see ``cancellation.py``), even if the job
        had failed or was cancelled before. If the job is cancelled with its parent, ``parent`` is the condition that
        the parent is unchanged. Raises ``GuardFailed`` if it has changed.

        If a worker is running the job, its next conditional write fails, because the job's key in the queue has
        changed. The job may still run steps to clean up.
        """
        open_key = self.keys.open + job_id
        guards = () if parent is None else (parent,)
        while True:
            done = await self.strong.read((Get(self.keys.status + job_id), Get(open_key)), self.timeout_s)
            record, status = self.decode(job_id, item_at(done, 0))
            entry = item_at(done, 1)
            if only_if is not None and not only_if(record):
                return CancelOutcome(has_matched=False)
            needs_request = children and record.may_have_open_children
            if record.has_ended:
                has_request = needs_request and await self.request_cancellation(job_id, record, status)
                return CancelOutcome(has_request=has_request)
            # An unfinished job always has a key in the queue, unless the stored data is inconsistent.
            if entry is None:
                raise WrongJobState(
                    f"job {job_id!r} is marked as {record.state}, but is missing from the job queue, so its record is "
                    "inconsistent"
                )

            ended = replace(
                without_worker_fields(record),
                state=JobState.CANCELLED,
                changed_ms=self.runtime.wall_ms(),
                is_cancelled_with_parent=parent is not None,
                cancelled_ms=self.runtime.wall_ms() if record.worker else record.cancelled_ms,
            )
            # Callers see the job as cancelled at once. A second record stays in the queue while it may clean up.
            cleanup = replace(ended, worker=record.worker) if _may_clean_up(record) else None
            writes = self.keys.end_writes(job_id, ended, record.data_bytes, has_data=True, cleanup=cleanup)
            if needs_request:
                writes += (self._put_request(job_id, record),)
            conditions = unchanged(open_key, entry.mod_revision), *guards
            txn = Txn(conditions, writes, tuple(Get(guard.key) for guard in guards))
            done = await self.strong.transact(txn, self.timeout_s)
            if done.succeeded:
                self.record_revision(done.revision)
                self.retention.record_end(done, ended, record.data_bytes)
                return CancelOutcome(was_open=True, has_request=needs_request)
            if parent is not None and _revision_at(done, 0) != parent.operand:
                raise GuardFailed

    async def request_cancellation(self, job_id: str, record: JobRecord, status: KeyValue) -> bool:
        """Store a request to cancel the children of a job that has ended. Returns False if ``status`` is outdated."""
        txn = Txn((unchanged(status.key, status.mod_revision),), (self._put_request(job_id, record),))
        return (await self.strong.transact(txn, self.timeout_s)).succeeded

    def _put_request(self, job_id: str, record: JobRecord) -> Put:
        return Put(self.keys.cancel_request + job_id, record.uid.encode())

    async def retry(self, job_id: str) -> None:
        """Queue a failed, cancelled or blocked job again. Raises ``WrongJobState`` for other jobs."""
        while True:
            record, status = await self.read(job_id)
            if record.state in (JobState.FAILED, JobState.CANCELLED):
                is_queued = await self.requeue_ended(job_id, record, status)
            elif record.is_declined:
                is_queued = await self._offer_again(job_id, record, status)
            else:
                raise WrongJobState(
                    f"job {job_id!r} is {record.state}: only failed, cancelled or blocked jobs can be retried"
                )
            if is_queued:
                return

    async def requeue_ended(
        self, job_id: str, record: JobRecord, status: KeyValue, parent: Parent | None = None
    ) -> bool:
        """Retry a job that has ended. Returns False if ``status`` is out of date. Raises ``BacklogFull``."""
        if parent is None:
            await self._check_budget(job_id)
        queued = replace(
            without_error(record),
            state=JobState.QUEUED,
            changed_ms=self.runtime.wall_ms(),
            crashes=0,
            failures=0,
            earlier_retries=record.generation + 1,
            declined_by=(),
            is_cancelled_with_parent=False,
            concurrency_key="",
            missing_function="",
            wakes_ms=0 if record.starts else record.start_ms,
            notices=b"",
        )
        writes = [*self.keys.retry_writes(job_id, record), *self.notice_writes(queued)]
        return await self._enqueue(job_id, queued, status.mod_revision, writes, parent)

    async def unblock(self, job_id: str) -> None:
        """Let a blocked job continue, although its code no longer matches its history. Raises ``WrongJobState``."""
        while True:
            record, status = await self.read(job_id)
            if not record.is_blocked:
                raise WrongJobState(f"job {job_id!r} is {record.state}: only a blocked job can be unblocked")
            if await self._offer_again(job_id, replace(record, is_unblocked=True), status):
                return

    async def _offer_again(self, job_id: str, record: JobRecord, status: KeyValue) -> bool:
        """Requeue a job that workers have declined to run. Returns False if its status has changed meanwhile."""
        offered = replace(record, changed_ms=self.runtime.wall_ms(), is_blocked=False, declined_by=(), obstacle="")
        txn = Txn((unchanged(status.key, status.mod_revision),), self.keys.open_writes(job_id, offered))
        done = await self.strong.transact(txn, self.timeout_s)
        if done.succeeded:
            self.record_revision(done.revision)
        return done.succeeded


def _has_ended(status: KeyValue) -> bool:
    record = read_record(status.value)
    return record is None or record.has_ended


def _may_clean_up(record: JobRecord) -> bool:
    """Whether a cancelled job may have cleanup steps, because its function has started and has not finished."""
    # A job of format 3 or 4, which lacks ``worker_format``, has no cleanup steps.
    if not record.worker_format:
        return False
    if record.worker:
        return True
    # The job is between two workers, unless it is new, waits for a retry, or was declined.
    return record.starts > 0 and not record.wakes_ms and not record.is_declined


class _EnqueueConflict(NamedTuple):
    """What the store held when a transaction of ``JobStore._enqueue`` failed."""

    status_revision: int
    counters: Sequence[KeyValue]
    has_guard_failed: bool


def _decode_conflict(done: TxnDone, guards: Sequence[Compare]) -> _EnqueueConflict:
    """Decode the reads of the job's status, the backlog's counters, and each guard's key, in that order."""
    expected_revisions = [guard.operand for guard in guards]
    found_revisions = [_revision_at(done, 2 + index) for index in range(len(guards))]
    return _EnqueueConflict(
        status_revision=_revision_at(done, 0),
        counters=page_at(done, 1).items,
        has_guard_failed=found_revisions != expected_revisions,
    )


def _revision_at(done: TxnDone, index: int) -> int:
    """Return the revision of the key that the ``Get`` at ``index`` has read, or 0 if the key does not exist."""
    entry = item_at(done, index)
    return 0 if entry is None else entry.mod_revision
