"""``JobIndex``: a local copy of the statuses of one function's jobs, for lists and counts."""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from math import inf
from operator import attrgetter
from typing import Final

from zmesh.base.owners import exact_owner, name_of_owner
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import BacklogFull, NetworkError
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.records import (
    JOB_FORMAT,
    TAG_BY_STATE,
    JobRecord,
    backlog_bytes,
    describe_declined,
    read_record,
)
from zmesh.functions.jobs.retry import slices, watch_forever
from zmesh.functions.jobs.status import JobCounts, JobState, JobStatus
from zmesh.functions.jobs.store import NEEDS_LATER_WORKER, JobStore
from zmesh.messaging.pending_requests import without_deadline
from zmesh.state.protocol.kv_store import KeyValue

# An unused index is dropped after this time. It is long enough to keep the index between two Prometheus scrapes.
IDLE_S: Final = 150.0
# If fewer than a quarter of the jobs match, sorting the matches is faster than scanning all jobs.
SORT_DIVISOR: Final = 4
# At most this many jobs are indexed or searched without yielding to the event loop.
BATCH: Final = 5000
# A query waits this long for the index to catch up with a change that this node has already seen.
MAX_LAG_S: Final = 1.0
# The revision of an index that is not loaded. It is below every revision of the store.
_NOT_LOADED: Final = -1
_QUEUED: Final = TAG_BY_STATE[JobState.QUEUED]
_RUNNING: Final = TAG_BY_STATE[JobState.RUNNING]
# ``_JobTable`` explains these names of buckets.
_TIMED: Final = b"timed"
_BLOCKED: Final = b"blocked"
_UNDECODABLE: Final = b"undecodable"
_OF_FORMAT: Final = b"format %d"
# This pattern finds the fields that affect a job's buckets. For speed, records without these fields are not decoded.
# Records are MessagePack, which writes the byte 0xA6 before a six-byte string such as the field name ``format``.
# Without that byte, the pattern would also match the end of the field name ``worker_format``.
_BUCKET_FIELDS: Final = re.compile(b"owner|wakes_ms|declined_by|\xa6format")


class _JobTable:
    """The stored entries of a function's jobs, grouped for queries. All other fields are derived from ``entries``.

    Records stay encoded, because their first byte (the *tag*) already identifies the job's state.

    Jobs are grouped into *buckets*, which are named sets of jobs. Each job is in exactly one bucket of the first group
    below, and in any number of the second:

        the bucket's name   its jobs
        a state's tag       have that state, and belong to neither of the next two buckets
        _TIMED              are queued with a start time or a retry delay, even if it has passed
        _BLOCKED            have code that no longer matches their history

        _UNDECODABLE        have arguments that a worker could not decode
        _OF_FORMAT % N      need a worker that knows storage format N
        an owner (a str)    were spawned by a gateway token with that name
    """

    def __init__(self) -> None:
        # Jobs are identified by their keys in the Raft store. The oldest entry comes first.
        self.entries: dict[str, KeyValue] = {}
        self.buckets: dict[bytes | str, dict[str, None]] = {}
        # The total size of each owner's unfinished jobs.
        self.backlog_bytes = Counter[str]()
        # The times at which the jobs in ``_TIMED`` become due, in ascending order.
        self.due_times_ms: list[int] = []

    def count(self, name: bytes) -> int:
        return len(self.buckets.get(name, ()))

    def candidates(self, names: Iterable[bytes | str]) -> Iterable[KeyValue]:
        """Return the jobs in these buckets, the oldest first. If the buckets are large, return all jobs instead."""
        buckets = [self.buckets.get(name, {}) for name in names]
        if sum(map(len, buckets)) * SORT_DIVISOR >= len(self.entries):
            return self.entries.values()
        return sorted((self.entries[key] for bucket in buckets for key in bucket), key=attrgetter("create_revision"))

    def oldest_in(self, name: bytes) -> JobRecord | None:
        if name not in self.buckets:
            return None
        for entry in self.candidates([name]):
            record = read_record(entry.value) if entry.key in self.buckets[name] else None
            if record is not None:
                return record
        return None

    def update(self, entry: KeyValue) -> None:
        """Add or replace a job. An entry with a version of 0 deletes it."""
        known = self.entries.get(entry.key)
        if known is not None:
            self._update_derived(known, is_added=False)
        if entry.version:
            self.entries[entry.key] = entry
            self._update_derived(entry, is_added=True)
        else:
            self.entries.pop(entry.key, None)

    def _update_derived(self, entry: KeyValue, *, is_added: bool) -> None:
        """Add a job to its buckets, the due times and its owner's backlog, or remove it from them."""
        tag = entry.value[:1]
        names: tuple[bytes | str, ...] = (tag,)
        record = read_record(entry.value) if _BUCKET_FIELDS.search(entry.value) else None
        if record is not None:
            if record.is_declined:
                names = (_BLOCKED,) if record.is_blocked else (tag, _UNDECODABLE)
            elif record.wakes_ms and tag == _QUEUED:
                names = (_TIMED,)
                self._update_due_times(record, is_added=is_added)
            if record.format and not record.has_ended:
                names += (_OF_FORMAT % record.format,)
            if record.owner:
                names += (name_of_owner(record.owner),)
                size_bytes = 0 if record.has_ended else backlog_bytes(record.backlog_class)
                self.backlog_bytes[record.owner] += size_bytes if is_added else -size_bytes
                if not self.backlog_bytes[record.owner]:
                    del self.backlog_bytes[record.owner]

        for name in names:
            if is_added:
                self.buckets.setdefault(name, {})[entry.key] = None
            else:
                del self.buckets[name][entry.key]
                if not self.buckets[name]:
                    del self.buckets[name]

    def _update_due_times(self, record: JobRecord, *, is_added: bool) -> None:
        # A job cannot be due before it was created, even if its requested start time is earlier.
        due_ms = max(record.wakes_ms, record.created_ms)
        position = bisect_right(self.due_times_ms, due_ms)
        if is_added:
            self.due_times_ms.insert(position, due_ms)
        else:
            del self.due_times_ms[position - 1]


class JobIndex:
    """Answers queries about the jobs of one function by state, owner, time and id.

    The Raft store has no secondary indexes, since each would add writes to every job. Instead, the first query copies
    all job records into memory, and a watch keeps the copy current. The copy is dropped after ``IDLE_S`` without a
    query.
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._table = _JobTable()
        # The table reflects all changes up to this store revision.
        self._revision = _NOT_LOADED
        self._changed = asyncio.Event()
        self._was_queried = False
        self._sync_task: asyncio.Task[None] | None = None

    async def counts(self) -> JobCounts:
        # This call updates ``store.backlog``, from which the size of the queue is read below.
        await self._store.count_free_bytes()
        workers = await self._catch_up_and_count_workers()
        counts = self._counts_by_state()
        obstacle, stuck = self._obstacle(counts)
        return JobCounts(
            function=self._store.function,
            workers=workers,
            obstacle=obstacle,
            stuck=stuck,
            oldest_queued_ms=self._oldest_queued_ms(),
            queue_bytes=self._store.backlog.usage.used_bytes,
            queue_limit_bytes=self._store.backlog.limit_bytes,
            **counts,
        )

    def _counts_by_state(self) -> dict[str, int]:
        """Count the jobs in each state that users see. The "delayed" jobs are the queued ones that are not due yet."""
        counts = {state.value: self._table.count(tag) for state, tag in TAG_BY_STATE.items()}
        # If the function has no worker, jobs that are stored as running count as queued.
        if self._store.workers.missing_reason:
            counts["queued"] += counts["running"]
            counts["running"] = 0
        timed = len(self._table.due_times_ms)
        timed_and_due = bisect_right(self._table.due_times_ms, self._store.runtime.wall_ms())
        counts["queued"] += timed
        counts["delayed"] = timed - timed_and_due
        counts["blocked"] = self._table.count(_BLOCKED)
        return counts

    def _oldest_queued_ms(self) -> int:
        """Return since when the oldest job that is due has been waiting, or 0 if there is none."""
        # A delayed job has been waiting since it became due, and any other job since it was created.
        waiting_since_ms = []
        if self._table.due_times_ms and self._table.due_times_ms[0] <= self._store.runtime.wall_ms():
            waiting_since_ms.append(self._table.due_times_ms[0])
        for name in self._buckets_of(JobState.QUEUED):
            oldest = None if name == _TIMED else self._table.oldest_in(name)
            if oldest is not None:
                waiting_since_ms.append(oldest.created_ms)
        return min(waiting_since_ms, default=0)

    def _obstacle(self, counts: dict[str, int]) -> tuple[str, int]:
        """Return the main reason why jobs are stuck, and the number of stuck jobs."""
        store = self._store
        due = counts["queued"] - counts["delayed"]
        waiting = due + counts["asking"]  # An *asking* job waits for a user's input.
        if store.workers.missing_reason and waiting:
            return store.workers.missing_reason, waiting + counts["blocked"]
        if store.workers.stall_reason and due:
            return store.workers.stall_reason, due + counts["blocked"]

        later_formats = range(store.workers.newest_format + 1, JOB_FORMAT + 1)
        too_new = sum(self._table.count(_OF_FORMAT % number) for number in later_formats)
        if too_new:
            return NEEDS_LATER_WORKER, too_new

        # A job is *declined* if the last worker that claimed it could not run it.
        declined = [*self._table.buckets.get(_BLOCKED, ()), *self._table.buckets.get(_UNDECODABLE, ())]
        record = read_record(self._table.entries[declined[0]].value) if declined else None
        if record is None:
            return "", 0
        example_id = declined[0].removeprefix(store.keys.status)
        return describe_declined(example_id, record, len(declined)), len(declined)

    async def newest(self, wanted: JobFilter, before: float, limit: int) -> list[JobStatus]:
        """Return the matching jobs that were created before the store revision ``before``, the newest first."""
        entries = await self.select(wanted, tuple(JobState), before, limit)
        return [self._store.status_of(record, entry) for entry in entries if (record := read_record(entry.value))]

    async def select(
        self, wanted: JobFilter, default_states: Sequence[JobState], before: float = inf, limit: float = inf
    ) -> list[KeyValue]:
        """Return the store entries of up to ``limit`` jobs that match ``wanted``, the newest first.

        ``default_states`` applies if ``wanted`` names no state. Only jobs that were created before the store revision
        ``before`` are returned.
        """
        await self._catch_up_and_count_workers()
        states = default_states if wanted.state is None else [wanted.state]
        state_buckets = dict.fromkeys(name for state in states for name in self._buckets_of(state))

        # Decoding a record is slow, so most jobs are ruled out by their key and their tag. A state's bucket is named
        # after its tag, and the jobs in ``_TIMED`` and ``_BLOCKED`` have the tag of queued jobs.
        possible_tags = tuple(name if name in TAG_BY_STATE.values() else _QUEUED for name in state_buckets)
        key_prefix = self._store.keys.status + wanted.id_prefix
        owner_bucket = name_of_owner(wanted.owner or "")
        possible_keys = self._table.buckets.get(owner_bucket, {}) if wanted.owner else self._table.entries

        # Search the owner's jobs, or else those in the wanted states. Copy them, since the loop below has an ``await``.
        candidates = list(self._table.candidates([owner_bucket] if wanted.owner else state_buckets))
        found: list[KeyValue] = []
        for number, entry in enumerate(reversed(candidates), start=1):
            if not number % BATCH:
                await asyncio.sleep(0)
            if entry.create_revision >= before or not entry.value.startswith(possible_tags):
                continue
            if not entry.key.startswith(key_prefix) or entry.key not in possible_keys:
                continue
            record = read_record(entry.value)
            if record is not None and self.matches(wanted, record):
                found.append(entry)
                if len(found) >= limit:
                    break
        return found

    def matches(self, wanted: JobFilter, record: JobRecord) -> bool:
        """Whether a job's state, owner and creation time pass the filter ``wanted``."""
        return (
            wanted.includes_time(record.created_ms)
            and wanted.owner in (None, name_of_owner(record.owner), exact_owner(record.owner))
            and wanted.state in (None, self._store.state_of(record))
        )

    async def check_quota(self, owner: str, job_id: str | None) -> None:
        """Raise ``BacklogFull`` if the unfinished jobs of ``owner`` take up more space than is left in the queue.

        This keeps one owner from filling the whole queue. The check always passes if the job ``job_id`` already exists.
        """
        store = self._store
        free_bytes = await store.count_free_bytes()
        await self._catch_up_and_count_workers()
        is_new = f"{store.keys.status}{job_id or ''}" not in self._table.entries
        # A queue without any free bytes is full for everyone, which the spawn reports with an error of its own.
        if is_new and 0 < free_bytes < self._table.backlog_bytes[owner]:
            raise BacklogFull(
                f"{owner!r} has reached its quota in the job queue of {store.function}, so the job was not queued: "
                "try again when some of its jobs have finished, or cancel some"
            )

    def _buckets_of(self, state: JobState) -> list[bytes]:
        """Return the names of the buckets that may contain jobs in ``state``.

        If the function has no worker, jobs that are stored as running count as queued.
        """
        if state is JobState.BLOCKED:
            return [_BLOCKED]
        if state is JobState.QUEUED:
            return [_TIMED, _QUEUED, _RUNNING] if self._store.workers.missing_reason else [_TIMED, _QUEUED]
        return [TAG_BY_STATE[state]]

    # -- keeping the copy current --------------------------------------------------------------------------------------

    async def _catch_up_and_count_workers(self) -> int:
        """Wait until the index is up to date, and return the number of workers.

        The number is always read from the Raft store. So this raises an error if the store is unavailable, or if this
        node has lost permission to read the jobs.
        """
        self._was_queried = True
        needed_revision = self._store.latest_revision
        while True:
            workers = await self._store.workers.count()
            if self._sync_task is None or self._sync_task.done():
                with without_deadline():
                    self._sync_task = self._store.runtime.tasks.spawn(self._sync_while_used(), "job index")
            with suppress(TimeoutError):
                async with asyncio.timeout(self._store.runtime.with_min_wait(MAX_LAG_S)):
                    while self._revision < needed_revision:
                        self._changed.clear()
                        await self._changed.wait()
            # After a timeout, an index that lags is good enough, but one that is still loading is not.
            if self._revision > _NOT_LOADED:
                return workers

    async def _sync_while_used(self) -> None:
        """Keep the table current, and drop it after a whole period of ``IDLE_S`` without a query."""
        store = self._store
        # Unsupervised: it is awaited below.
        watch = asyncio.ensure_future(watch_forever(store.strong, store.keys.status, self._load, self._apply))
        try:
            while self._was_queried and not watch.done():
                self._was_queried = False
                await asyncio.wait([watch], timeout=IDLE_S)
            if watch.done():
                # Ignore the watch's error. If the problem persists, the next query raises it.
                with suppress(NetworkError):
                    watch.result()
        finally:
            self._sync_task = None
            self._clear()
            await cancel_and_wait([watch])

    def _clear(self) -> None:
        self._table = _JobTable()
        self._revision = _NOT_LOADED

    async def _load(self) -> None:
        entries, revision = await self._store.strong.items(self._store.keys.status, self._store.timeout_s)
        entries.sort(key=lambda entry: entry.create_revision)
        self._clear()
        for batch in slices(entries, BATCH):
            for entry in batch:
                self._table.update(entry)
            await asyncio.sleep(0)
        self._revision = revision
        self._changed.set()

    def _apply(self, changes: Sequence[KeyValue]) -> None:
        for entry in changes:
            known = self._table.entries.get(entry.key)
            if known is None or known.mod_revision < entry.mod_revision:
                self._table.update(entry)
        self._revision = max(self._revision, changes[-1].mod_revision)
        self._changed.set()


class IndexedJobStore(JobStore):
    """A ``JobStore`` with a ``JobIndex``, which it uses to enforce each owner's quota in the job queue."""

    @cached_property
    def index(self) -> JobIndex:
        return JobIndex(self)

    async def _check_quota(self, owner: str, new_id: str | None) -> None:
        # An owner is over its quota when its jobs use more bytes than the queue has free. That is impossible while the
        # queue is less than half full.
        if self.backlog.is_half_full:
            await self.index.check_quota(owner, new_id)
