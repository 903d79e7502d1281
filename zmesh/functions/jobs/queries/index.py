"""``JobIndex``: a local copy of the statuses of one function's jobs, for lists and counts."""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from operator import attrgetter
from typing import Final

from zmesh.base.lazy import cached_property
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
_QUEUED: Final = TAG_BY_STATE[JobState.QUEUED]
_RUNNING: Final = TAG_BY_STATE[JobState.RUNNING]
# The index groups jobs into named sets, called buckets. This bucket holds the queued jobs that have a start time or a
# retry delay. They do not move to ``_QUEUED`` when they become due.
_TIMED: Final = b"timed"
# These two buckets hold the jobs that a worker claimed but could not run. A job in ``_BLOCKED`` is left out of
# ``_QUEUED`` and the other per-state buckets.
_BLOCKED: Final = b"blocked"
_UNDECODABLE: Final = b"undecodable"
# There is one such bucket per version of the job format. It holds unfinished jobs that older workers cannot run.
_OF_FORMAT: Final = b"format %d"
# This pattern finds the fields that affect a job's buckets. For speed, records without these fields are not decoded.
# Records are MessagePack, which writes the byte 0xA6 before a six-byte string such as the field name ``format``.
# Without that byte, the pattern would also match the end of the field name ``worker_format``.
_BUCKET_FIELDS: Final = re.compile(b"owner|wakes_ms|declined_by|\xa6format")


class JobIndex:
    """Answers queries about the jobs of one function by state, owner, time and id.

    The Raft store has no secondary indexes, since each would add writes to every job. Instead, the first query copies
    all job records into memory, and a watch keeps the copy current. The copy is dropped after ``IDLE_S`` without a
    query. Records stay encoded, because their first byte (the *tag*) already identifies the job's state.

    The index consists of *buckets*, which are named sets of jobs. Each job is in exactly one bucket of the first group
    below, and in any number of the second:

        the bucket's name   its jobs
        a state's tag       have that state, and belong to neither of the next two buckets
        _TIMED              are queued with a start time or a retry delay
        _BLOCKED            have code that no longer matches their history

        _UNDECODABLE        have arguments that a worker could not decode
        _OF_FORMAT % N      need a worker that knows storage format N
        an owner (a str)    were spawned by that gateway token
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        # This maps each job's key in the Raft store to its entry. The oldest job comes first.
        self._jobs: dict[str, KeyValue] = {}
        # A bucket is a set of job keys. There are buckets per state, per owner, and for special cases like ``_TIMED``.
        self._buckets: dict[bytes | str, dict[str, None]] = {}
        # This is the total size of each owner's unfinished jobs.
        self._backlog_bytes = Counter[str]()
        # These are the times at which the delayed jobs in ``_TIMED`` become due, in ascending order.
        self._due_times: list[int] = []
        # The index reflects all changes up to this store revision. The value is -1 until the index is loaded.
        self._revision = -1
        self._changed = asyncio.Event()
        self._is_used = False
        self._sync_task: asyncio.Task[None] | None = None

    async def counts(self) -> JobCounts:
        # This call updates ``store.backlog``, from which the size of the queue is read below.
        await self._store.count_free_bytes()
        workers = await self._refresh()
        counts = {state.value: len(self._buckets.get(tag, ())) for state, tag in TAG_BY_STATE.items()}
        # If the function has no worker, jobs that are stored as running count as queued.
        if self._store.no_worker_reason:
            counts["queued"] += counts["running"]
            counts["running"] = 0
        due_count = bisect_right(self._due_times, self._store.runtime.wall_ms())
        counts["queued"] += len(self._due_times)
        counts["delayed"] = len(self._due_times) - due_count
        counts["blocked"] = len(self._buckets.get(_BLOCKED, ()))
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

    def _oldest_queued_ms(self) -> int:
        """Return since when the oldest job that is due has been waiting, or 0 if there is none."""
        # A delayed job has been waiting since it became due, and any other job since it was created.
        waiting_since_ms = []
        if self._due_times and self._due_times[0] <= self._store.runtime.wall_ms():
            waiting_since_ms.append(self._due_times[0])
        for name in self._buckets_of(JobState.QUEUED):
            oldest = None if name == _TIMED else self._oldest_in(name)
            if oldest is not None:
                waiting_since_ms.append(oldest.created_ms)
        return min(waiting_since_ms, default=0)

    def _oldest_in(self, name: bytes) -> JobRecord | None:
        if name not in self._buckets:
            return None
        for entry in self._candidates([name]):
            record = read_record(entry.value) if entry.key in self._buckets[name] else None
            if record is not None:
                return record
        return None

    def _obstacle(self, counts: dict[str, int]) -> tuple[str, int]:
        """Return the main reason why jobs are stuck, and the number of stuck jobs."""
        store = self._store
        due = counts["queued"] - counts["delayed"]
        waiting = due + counts["asking"]  # An *asking* job waits for a user's input.
        if store.no_worker_reason and waiting:
            return store.no_worker_reason, waiting + counts["blocked"]
        if store.stall_reason and due:
            return store.stall_reason, due + counts["blocked"]

        later_formats = range(store.worker_format + 1, JOB_FORMAT + 1)
        too_new = sum(len(self._buckets.get(_OF_FORMAT % number, ())) for number in later_formats)
        if too_new:
            return NEEDS_LATER_WORKER, too_new

        # A job is *declined* if the last worker that claimed it could not run it.
        declined = [*self._buckets.get(_BLOCKED, ()), *self._buckets.get(_UNDECODABLE, ())]
        record = read_record(self._jobs[declined[0]].value) if declined else None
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
        await self._refresh()
        states = default_states if wanted.state is None else [wanted.state]
        state_buckets = dict.fromkeys(name for state in states for name in self._buckets_of(state))

        # Decoding a record is slow, so most jobs are ruled out by their key and their tag. A state's bucket is named
        # after its tag, and the jobs in ``_TIMED`` and ``_BLOCKED`` have the tag of queued jobs.
        possible_tags = tuple(name if name in TAG_BY_STATE.values() else _QUEUED for name in state_buckets)
        key_prefix = self._store.keys.status + wanted.id_prefix
        possible_keys = self._buckets.get(wanted.owner, {}) if wanted.owner else self._jobs

        # Search the owner's jobs, or else those in the wanted states. Copy them, since the loop below has an ``await``.
        candidates = list(self._candidates([wanted.owner] if wanted.owner else state_buckets))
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
            and wanted.owner in (None, record.owner)
            and wanted.state in (None, self._store.state_of(record))
        )

    async def check_quota(self, owner: str, job_id: str | None) -> None:
        """Raise ``BacklogFull`` if the unfinished jobs of ``owner`` take up more space than is left in the queue.

        This keeps one owner from filling the whole queue. The check always passes if the job ``job_id`` already exists.
        """
        store = self._store
        free_bytes = await store.count_free_bytes()
        await self._refresh()
        is_new = f"{store.keys.status}{job_id or ''}" not in self._jobs
        # A queue without any free bytes is full for everyone, which the spawn reports with an error of its own.
        if is_new and 0 < free_bytes < self._backlog_bytes[owner]:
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
            return [_TIMED, _QUEUED, _RUNNING] if self._store.no_worker_reason else [_TIMED, _QUEUED]
        return [TAG_BY_STATE[state]]

    def _candidates(self, names: Iterable[bytes | str]) -> Iterable[KeyValue]:
        """Return the jobs in these buckets, the oldest first. If the buckets are large, return all jobs instead."""
        buckets = [self._buckets.get(name, {}) for name in names]
        if sum(map(len, buckets)) * SORT_DIVISOR >= len(self._jobs):
            return self._jobs.values()
        return sorted((self._jobs[key] for bucket in buckets for key in bucket), key=attrgetter("create_revision"))

    # -- keeping the copy current --------------------------------------------------------------------------------------

    async def _refresh(self) -> int:
        """Wait until the index is up to date, and return the number of workers.

        The number is always read from the Raft store. So this raises an error if the store is unavailable, or if this
        node has lost permission to read the jobs.
        """
        self._is_used = True
        needed_revision = self._store.latest_revision
        while True:
            workers = await self._store.count_workers()
            if self._sync_task is None or self._sync_task.done():
                with without_deadline():
                    self._sync_task = self._store.runtime.tasks.spawn(self._sync_while_used(), "job index")
            with suppress(TimeoutError):
                async with asyncio.timeout(self._store.runtime.with_min_wait(MAX_LAG_S)):
                    while self._revision < needed_revision:
                        self._changed.clear()
                        await self._changed.wait()
            # After a timeout, an index that lags is good enough, but one that is still loading is not.
            if self._revision >= 0:
                return workers

    async def _sync_while_used(self) -> None:
        store = self._store
        watch = asyncio.ensure_future(watch_forever(store.strong, store.keys.status, self._load, self._apply))
        try:
            while self._is_used and not watch.done():
                self._is_used = False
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
        self._jobs = {}
        self._buckets = {}
        self._backlog_bytes = Counter()
        self._due_times = []
        self._revision = -1

    async def _load(self) -> None:
        entries, revision = await self._store.strong.items(self._store.keys.status, self._store.timeout_s)
        entries.sort(key=lambda entry: entry.create_revision)
        self._clear()
        for batch in slices(entries, BATCH):
            for entry in batch:
                self._update(entry)
            await asyncio.sleep(0)
        self._revision = revision
        self._changed.set()

    def _apply(self, changes: Sequence[KeyValue]) -> None:
        for entry in changes:
            known = self._jobs.get(entry.key)
            if known is None or known.mod_revision < entry.mod_revision:
                self._update(entry)
        self._revision = max(self._revision, changes[-1].mod_revision)
        self._changed.set()

    def _update(self, entry: KeyValue) -> None:
        known = self._jobs.get(entry.key)
        if known is not None:
            for bucket in self._update_totals_and_classify(known, -1):
                del self._buckets[bucket][entry.key]
                if not self._buckets[bucket]:
                    del self._buckets[bucket]
        # A version of 0 means that the key was deleted.
        if not entry.version:
            self._jobs.pop(entry.key, None)
            return
        self._jobs[entry.key] = entry
        for bucket in self._update_totals_and_classify(entry, +1):
            self._buckets.setdefault(bucket, {})[entry.key] = None

    def _update_totals_and_classify(self, entry: KeyValue, sign: int) -> tuple[bytes | str, ...]:
        """Update ``_backlog_bytes`` and ``_due_times`` for a job, and return the names of the job's buckets.

        ``sign`` is +1 when the job is added to the index, and -1 when it is removed. One method does both tasks, so
        that the record is decoded only once.
        """
        tag = entry.value[:1]
        buckets: tuple[bytes | str, ...] = (tag,)
        record = read_record(entry.value) if _BUCKET_FIELDS.search(entry.value) else None
        if record is None:
            return buckets

        if record.is_declined:
            buckets = (_BLOCKED,) if record.is_blocked else (*buckets, _UNDECODABLE)
        elif record.wakes_ms and tag == _QUEUED:
            buckets = (_TIMED,)
            # A job cannot be due before it was created, even if its requested start time is earlier.
            due_ms = max(record.wakes_ms, record.created_ms)
            position = bisect_right(self._due_times, due_ms)
            if sign > 0:
                self._due_times.insert(position, due_ms)
            else:
                del self._due_times[position - 1]
        # A record is *hidden* from workers of earlier versions, so that they do not claim its job.
        needs_recent_worker = record.is_hidden and not record.has_ended
        if needs_recent_worker:
            buckets += (_OF_FORMAT % record.format,)

        if not record.owner:
            return buckets
        if not record.has_ended:
            # A record has only the job's size class, which ``backlog_bytes`` converts to bytes.
            self._backlog_bytes[record.owner] += sign * backlog_bytes(record.backlog_class)
            if not self._backlog_bytes[record.owner]:
                del self._backlog_bytes[record.owner]
        return *buckets, record.owner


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
