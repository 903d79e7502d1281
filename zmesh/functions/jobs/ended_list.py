"""``EndedList``: finds the finished jobs of one function that exceed its limits, without reading all of them.

Each job that ends adds an ``EndedJob`` to a list in the Raft store, under the key "ended/TIME UID". These keys sort by
time, so a job's age is tested by comparing its key with a *cutoff key*.

The size limit needs the list's total size, and a counter for that would make all jobs conflict. Instead, whoever prunes
the list divides it into *segments*, and stores their sizes in one key. The next pruning reads only the last segment,
which has grown, and those from which it deletes. The stored sizes are a cache: a segment is counted again whenever it
is read, and without that key, the whole list is one segment.

"Ended" and "finished" include failed and cancelled jobs, whereas ``is_done`` means that a job has succeeded.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Final

import msgspec
from msgspec import Struct

from zmesh.coordinator.retry import retry_until_available
from zmesh.functions.jobs.records import EndedJob, JobKeys, decode_or_none, item_at, page_at, unchanged
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, delete_all
from zmesh.state.protocol.kv_store import RANGE_LIMIT, Delete, Get, KeyValue, Operation, Put, Range, Txn
from zmesh.state.strong.store import StrongStore

# A segment is full once it has a page of jobs, and also this fraction of the size limit. The second condition bounds
# the number of segments, whatever the limit is.
SEGMENT_JOBS: Final = RANGE_LIMIT
SEGMENT_DIVISOR: Final = 256
# An empty ``job_id`` marks a partly deleted job: its status is gone, but its data may remain.
ONLY_DATA_LEFT: Final = EndedJob(job_id="", size=0, has_data=True)

# An entry in the list of finished jobs, together with its decoded value.
EndedEntry = tuple[KeyValue, EndedJob]


class Totals(Struct, array_like=True, frozen=True, gc=False):
    """The sums of some entries of the list."""

    jobs: int = 0
    done_bytes: int = 0
    # The size of the failed and cancelled jobs.
    other_bytes: int = 0
    partly_deleted: int = 0

    @classmethod
    def of(cls, job: EndedJob) -> Totals:
        partly_deleted = 0 if job.job_id else 1
        return cls(1, job.size, 0, partly_deleted) if _is_done(job) else cls(1, 0, job.size, partly_deleted)

    def __add__(self, other: Totals) -> Totals:
        return Totals(
            self.jobs + other.jobs,
            self.done_bytes + other.done_bytes,
            self.other_bytes + other.other_bytes,
            self.partly_deleted + other.partly_deleted,
        )

    @property
    def size_bytes(self) -> int:
        return self.done_bytes + self.other_bytes

    def bytes_of(self, *, is_done: bool) -> int:
        return self.done_bytes if is_done else self.other_bytes

    def share_bytes(self, limit_bytes: int, *, is_done: bool) -> int:
        """Return a category's share of the size limit: what the other category leaves unused, but at least half."""
        return max(limit_bytes // 2, limit_bytes - self.bytes_of(is_done=not is_done))


NO_JOBS: Final = Totals()


class Segment(Struct, array_like=True, frozen=True, gc=False):
    """The entries from ``start`` up to the next segment. The first segment also has all earlier ones."""

    # The "TIME UID" of the oldest entry.
    start: str
    totals: Totals = NO_JOBS


class EndedList:
    """One pruning's view of a function's finished jobs. Call ``load`` first, and ``save`` last."""

    def __init__(self, store: StrongStore, keys: JobKeys) -> None:
        self._store = store
        self._keys = keys
        self._segments = [Segment("")]
        self._stored: KeyValue | None = None
        # The keys with which retries have announced that they have taken a job off the list. Without them, a
        # segment's stored size would stay too high, and other jobs would be deleted early.
        self._retried_keys: list[str] = []

    @property
    def size_bytes(self) -> int:
        return _sum(self._segments).size_bytes

    async def load(self, added_keys: Iterable[str] = ()) -> None:
        """Read the segments, and count those again that have changed.

        New jobs are in the last segment, unless their worker's clock is behind. So pass the keys of some new ones.
        """
        reads = Get(self._keys.segments), Range(self._keys.retried)
        done = await retry_until_available(self._store.read, reads, STORE_TIMEOUT_S)
        self._stored = item_at(done, 0)
        if self._stored is not None:
            self._segments = decode_or_none(self._stored.value, list[Segment]) or self._segments
        retried: Sequence[KeyValue] = page_at(done, 1).items
        if page_at(done, 1).more:
            retried, _ = await retry_until_available(self._store.items, self._keys.retried, STORE_TIMEOUT_S)
        self._retried_keys = [entry.key for entry in retried]

        last_key = self._keys.ended + self._segments[-1].start
        removed_keys = [self._keys.ended + key.removeprefix(self._keys.retried) for key in self._retried_keys]
        await self.recount([last_key, *added_keys, *removed_keys])

    async def recount(self, entry_keys: Iterable[str]) -> None:
        """Count the segments again that have, or had, these entries."""
        starts = [self._keys.ended + segment.start for segment in self._segments]
        indexes = {max(0, bisect_right(starts, key) - 1) for key in entry_keys}
        if not indexes:
            return
        pieces: list[Segment] = []
        for index, segment in enumerate(self._segments):
            if index in indexes:
                pieces += [self._segment_of(entry) for entry in await self._read(index)]
            else:
                pieces.append(segment)
        self._segments = self._merged(pieces)

    def _segment_of(self, entry: KeyValue) -> Segment:
        return Segment(entry.key.removeprefix(self._keys.ended), Totals.of(job_of(entry)))

    def _merged(self, pieces: Iterable[Segment]) -> list[Segment]:
        """Join neighbours, as long as they fit into one segment."""
        full_bytes = self._store.budget.function_limit_bytes // SEGMENT_DIVISOR
        segments: list[Segment] = []
        for piece in pieces:
            joined = segments[-1].totals + piece.totals if segments else None
            if joined is not None and (joined.jobs <= SEGMENT_JOBS or joined.size_bytes <= full_bytes):
                segments[-1] = Segment(segments[-1].start, joined)
            else:
                segments.append(piece)
        return segments or [Segment("")]

    async def _read(self, index: int) -> list[KeyValue]:
        """Read the entries of one segment, the oldest first."""
        prefix = self._keys.ended
        is_last = index == len(self._segments) - 1
        start_key = prefix + self._segments[index].start if index else prefix
        end_key = None if is_last else prefix + self._segments[index + 1].start
        # A range excludes the key ``after``, so begin just before the first one.
        after = start_key[:-1] if index else ""
        entries: list[KeyValue] = []
        while True:
            done = await retry_until_available(self._store.read, (Range(prefix, after),), STORE_TIMEOUT_S)
            page = page_at(done, 0)
            entries += [
                item for item in page.items if start_key <= item.key and (end_key is None or item.key < end_key)
            ]
            if not page.more or (end_key is not None and page.items[-1].key >= end_key):
                return entries
            after = page.items[-1].key

    async def expired(self, age_cutoff_key: str, limit_bytes: int) -> AsyncGenerator[list[EndedEntry]]:
        """Yield the jobs that exceed a limit or are partly deleted, the oldest first, one segment at a time."""
        segments = self._segments
        # Each item has the totals of the segments after the one with the same index.
        newer = [NO_JOBS] * len(segments)
        for index in reversed(range(len(segments) - 1)):
            newer[index] = newer[index + 1] + segments[index + 1].totals

        older = NO_JOBS
        for index, segment in enumerate(segments):
            is_old = segment.totals.jobs > 0 and self._keys.ended + segment.start < age_cutoff_key
            if (
                is_old
                or segment.totals.partly_deleted
                or _exceeds_size(older, segment.totals, newer[index], limit_bytes)
            ):
                entries = await self._read(index)
                # If another node has deleted some jobs, the stored size is too high. It must not count any longer.
                segments[index] = Segment(segment.start, _sum(map(self._segment_of, entries)))
                yield expired_jobs(entries, age_cutoff_key, limit_bytes, older, newer[index])
            older += segments[index].totals

    async def save(self) -> None:
        """Store the segments, unless another node has done so since ``load``."""
        segments = self._merged(segment for segment in self._segments if segment.totals.jobs)
        # The last segment is always counted again, so a single one is not worth storing.
        value = msgspec.msgpack.encode(segments) if len(segments) > 1 else None
        stored = self._stored
        if value != (None if stored is None else stored.value):
            key = self._keys.segments
            write: Operation = Delete(key) if value is None else Put(key, value)
            txn = Txn((unchanged(key, 0 if stored is None else stored.mod_revision),), (write,))
            done = await retry_until_available(self._store.transact, txn, STORE_TIMEOUT_S)
            if not done.succeeded:
                return
        await delete_all(self._store, self._retried_keys)


def _sum(segments: Iterable[Segment]) -> Totals:
    return sum((segment.totals for segment in segments), NO_JOBS)


def _exceeds_size(older: Totals, own: Totals, newer: Totals, limit_bytes: int) -> bool:
    """Whether a segment has a job that does not fit into its category's share, beside the newer ones."""
    whole = older + own + newer
    return any(
        own.bytes_of(is_done=is_done) > 0
        and (own + newer).bytes_of(is_done=is_done) > whole.share_bytes(limit_bytes, is_done=is_done)
        for is_done in (True, False)
    )


def job_of(entry: KeyValue) -> EndedJob:
    return decode_or_none(entry.value, EndedJob) or ONLY_DATA_LEFT


def _is_done(job: EndedJob) -> bool:
    # A stored entry may lack ``is_done``. Such entries have data mainly if the job has not succeeded.
    return not job.has_data if job.is_done is None else job.is_done


def expired_jobs(
    entries: Sequence[KeyValue], age_cutoff_key: str, limit_bytes: int, older: Totals = NO_JOBS, newer: Totals = NO_JOBS
) -> list[EndedEntry]:
    """Return those of these consecutive entries that exceed a limit or are partly deleted, the oldest first.

    ``older`` and ``newer`` describe the rest of the list.
    """
    jobs = [(entry, job_of(entry)) for entry in entries]
    whole = sum((Totals.of(job) for _, job in jobs), older + newer)
    expired = []
    for entry, job in reversed(jobs):
        is_done = _is_done(job)
        newer_bytes = newer.bytes_of(is_done=is_done)
        # The newest job is kept whatever its size.
        exceeds_size = newer_bytes > 0 and newer_bytes + job.size > whole.share_bytes(limit_bytes, is_done=is_done)
        is_too_old = entry.key < age_cutoff_key
        is_partly_deleted = not job.job_id
        if exceeds_size or is_too_old or is_partly_deleted:
            expired.append((entry, job))
        newer += Totals.of(job)
    return expired[::-1]
