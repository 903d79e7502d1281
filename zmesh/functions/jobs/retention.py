"""``JobRetention``: deletes the oldest ended jobs of one function, to keep the store within its budget.

Each job that ends adds an ``EndedJob`` to a list in the Raft store, under the key "ended/TIME UID". These keys sort by
time, so a job's age is tested by comparing its key with a *cutoff key*. Jobs are deleted for two reasons:

- *Pruning* enforces one function's limits on the number, age and size of its finished jobs.
- *Reclaiming* deletes jobs that are within those limits, because the whole store is nearly full.

"Ended" and "finished" include failed and cancelled jobs, whereas ``is_done`` means that a job has succeeded.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from zmesh.base.model import show_size
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import NetworkError, Refused
from zmesh.functions.jobs.diagnostics.attempts import log_key
from zmesh.functions.jobs.records import ENDED_JOB_BYTES, EndedJob, JobKeys, absent, decode_or_none, unchanged
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, delete_all, for_each, slices
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.crypto.certificates import show_time
from zmesh.state.budget import StoreBudget
from zmesh.state.large_values import collect_chunks
from zmesh.state.protocol.kv_store import Delete, KeyValue, Operation, Put, Txn, TxnDone
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.jobs")
# Each function keeps up to this many successful jobs, plus up to this many failed or cancelled jobs.
MAX_RETAINED_JOBS: Final = 10_000
RETENTION_MS: Final = 7 * 24 * 3600 * 1000
RETENTION_RULE: Final = f"finished jobs are kept for a week, up to the last {MAX_RETAINED_JOBS:,} and a size limit"
# While the store is nearly full, finished jobs are deleted every ``RECLAIM_INTERVAL_S``, until the store uses only
# ``RECLAIM_TO_RATIO`` of its size budget.
RECLAIM_INTERVAL_S: Final = 60.0
RECLAIM_TO_RATIO: Final = 0.7
# Finished jobs are kept for at least this long, so that callers can read their results even from a full store.
RECLAIM_AFTER_MS: Final = 5 * 60 * 1000
# Even in a full store, finished jobs may use 1/16 of its size limit. Deleting those would free too little space.
KEPT_DIVISOR: Final = 16
# Pruning reads the list of all finished jobs, which is expensive. So it runs only after this many more jobs have
# finished, or when the newly finished jobs add up to 1/16 of the size limit.
PRUNE_EVERY_JOBS: Final = 1000
PRUNE_BYTES_DIVISOR: Final = 16
# Each transaction deletes up to ``BATCH`` jobs. Up to ``BATCH`` transactions run concurrently.
# One job needs up to five operations.
BATCH: Final = MAX_TXN_OPERATIONS // 5
# No key is smaller than this one, so no job counts as too old.
_NO_AGE_CUTOFF: Final = ""
# An empty ``job_id`` marks a partly deleted job: its status is gone, but its data may remain.
_ONLY_DATA_LEFT: Final = EndedJob(job_id="", size=0, has_data=True)

# An entry in the list of finished jobs, together with its decoded value.
EndedEntry = tuple[KeyValue, EndedJob]


class _ParentState(enum.Enum):
    """Whether the job that has spawned a finished job may still need that child."""

    MAY_RUN = enum.auto()
    GONE = enum.auto()
    UNKNOWN = enum.auto()  # The access policy forbids this node to check.


class JobRetention:
    """Limits the number, age and total size of one function's finished jobs.

    Failed and cancelled jobs are counted separately from successful jobs, so that many successes cannot push out a
    failure before somebody has inspected it. Each of the two categories may use half of the size limit, plus whatever
    the other leaves unused.

    A child job is kept beyond all limits while its parent may still run, because the parent would spawn it again.

    Several nodes can safely prune at the same time, because each deletion is a compare-and-swap.
    """

    def __init__(self, store: StrongStore, keys: JobKeys, runtime: NodeRuntime) -> None:
        self._store = store
        self._keys = keys
        self._runtime = runtime
        self._clock_steps = runtime.clock_steps
        self._budget = store.budget
        self._bytes_since_prune = 0
        self._is_due = False
        self._prune_task: asyncio.Task[None] | None = None

    def record_end(self, done: TxnDone, size: int) -> None:
        """Count a finished job of ``size`` bytes, and start pruning if pruning is due.

        ``done`` is the result of the transaction that finished the job. ``done.answers[0]`` is the number of jobs that
        have finished so far.
        """
        self._bytes_since_prune += ENDED_JOB_BYTES + size
        ended_count = done.answers[0]
        is_due_by_count = isinstance(ended_count, int) and ended_count % PRUNE_EVERY_JOBS == 0
        if is_due_by_count or self._bytes_since_prune > self._budget.function_limit_bytes // PRUNE_BYTES_DIVISOR:
            self.prune_soon()

    def prune_soon(self) -> None:
        """Prune in the background."""
        self._is_due = True
        self._bytes_since_prune = 0
        if self._prune_task is None or self._prune_task.done():
            with without_deadline():
                self._prune_task = self._runtime.tasks.spawn(self._prune(), "cleanup of finished jobs")

    async def _prune(self) -> None:
        try:
            while self._is_due:
                self._is_due = False
                await self._prune_once()
        except NetworkError as error:
            # For example, the access policy may forbid this node to delete job data. A worker will prune the jobs
            # later.
            logger.debug("cannot remove finished jobs right now: %s", error)

    async def _prune_once(self) -> None:
        entries = await retry_until_available(self.entries)
        limit_bytes = self._budget.function_limit_bytes
        expired = expired_jobs(entries, self._cutoff_key(RETENTION_MS), limit_bytes)
        deletable = await self._deletable(expired)
        if self._is_caused_by_size(deletable, kept_count=len(entries) - len(expired)):
            # Users expect the limits on number and age, but must be told about the size limit.
            setting = self._budget.function_limit_setting
            cause = f"they exceeded their size limit of {show_size(limit_bytes)}: raise {setting}"
            await retry_until_available(self._record_cause, cause)
        await self._delete_in_batches(deletable)

    def _is_caused_by_size(self, deletable: Sequence[EndedEntry], kept_count: int) -> bool:
        """Whether a job is about to be deleted that neither the limit on number nor that on age explains."""
        age_cutoff_key = self._cutoff_key(RETENTION_MS)
        if kept_count >= MAX_RETAINED_JOBS:
            return False
        return any(job.job_id and entry.key >= age_cutoff_key for entry, job in deletable)

    async def entries(self) -> list[KeyValue]:
        """Read the store's list of finished jobs, the oldest first."""
        entries, _ = await self._store.items(self._keys.ended, STORE_TIMEOUT_S)
        return entries

    async def delete_early(self, entries: Sequence[KeyValue]) -> None:
        """Delete the finished jobs in ``entries`` to free space. Jobs that finished very recently are kept."""
        recent_key = self._cutoff_key(RECLAIM_AFTER_MS)
        old_enough = [(entry, _job_of(entry)) for entry in entries if entry.key < recent_key]
        expired = await self._deletable(old_enough)
        if expired:
            await self._record_cause(f"the store used {self._budget.usage}: raise store_limit_bytes or etcd's quota")
            await self._delete_in_batches(expired)

    async def _record_cause(self, cause: str) -> None:
        """Store why jobs were deleted early, so that any node can include the reason in an ``UnknownJob`` error."""
        text = f"{RETENTION_RULE}. On {show_time(self._runtime.wall_ms())}, the oldest were deleted because {cause}"
        await self._store.transact(Txn((), (Put(self._keys.pruned, text.encode()),)), STORE_TIMEOUT_S)

    async def _delete_in_batches(self, expired: Sequence[EndedEntry]) -> None:
        await for_each(self._delete, slices(expired, BATCH), BATCH)
        await retry_until_available(collect_chunks, self._store, self._keys.root)

    def _cutoff_key(self, age_ms: int) -> str:
        """Return the key that splits the list of finished jobs: those with smaller keys are older than ``age_ms``."""
        # Jobs must not expire early because the system clock was set forward, so the skipped time does not count.
        cutoff_ms = self._runtime.wall_ms() - age_ms - self._clock_steps.skipped_ms(age_ms)
        return f"{self._keys.ended}{cutoff_ms:015d}"

    async def _deletable(self, expired: list[EndedEntry]) -> list[EndedEntry]:
        """Return the expired jobs that can be deleted: a job is kept while its parent may still run."""
        parent_keys = list(dict.fromkeys(job.parent_key for _, job in expired if job.parent_key))
        parents = await self._parent_states(parent_keys)
        age_cutoff_key = self._cutoff_key(RETENTION_MS)

        deletable = []
        for entry, job in expired:
            parent = parents[job.parent_key] if job.parent_key else _ParentState.GONE
            is_too_old = entry.key < age_cutoff_key
            if parent is _ParentState.GONE or (parent is _ParentState.UNKNOWN and is_too_old):
                deletable.append((entry, job))
        return deletable

    async def _parent_states(self, parent_keys: Sequence[str]) -> dict[str, _ParentState]:
        states: dict[str, _ParentState] = {}
        for batch in slices(parent_keys, MAX_TXN_OPERATIONS):
            # Usually all parents have finished, so check the whole batch at once before checking each parent.
            if await self._check_parents(batch) is _ParentState.GONE:
                states.update(dict.fromkeys(batch, _ParentState.GONE))
            else:
                for key in batch:
                    states[key] = await self._check_parents([key])
        return states

    async def _check_parents(self, parent_keys: Sequence[str]) -> _ParentState:
        """Return ``GONE`` if none of the keys exists. Conditions test that without transferring the keys' values."""
        all_absent = Txn(tuple(map(absent, parent_keys)), ())
        try:
            done = await retry_until_available(self._store.transact, all_absent, STORE_TIMEOUT_S)
        except Refused:
            return _ParentState.UNKNOWN
        return _ParentState.GONE if done.succeeded else _ParentState.MAY_RUN

    async def _delete(self, batch: Sequence[EndedEntry]) -> None:
        """Delete a batch of finished jobs.

        One transaction deletes all keys whose names are known, which is all that most jobs have. It includes the
        status, so that nobody can retry a partly deleted job.

        A job's other data must be listed first, and is deleted afterwards. Until then, the job stays in the list of
        finished jobs as ``_ONLY_DATA_LEFT``, so that the next pruning resumes an interrupted deletion.
        """
        keys = self._keys
        writes: list[Operation] = []
        with_data = []
        for entry, job in batch:
            _, _, uid = entry.key.rpartition(" ")
            writes.append(Delete(keys.timeline + uid))
            has_status = job.job_id != ""
            if has_status:
                writes.append(Delete(keys.status + job.job_id))
                writes.append(Delete(keys.result + job.job_id))
                if job.is_done is False:
                    # A cancelled job may still be queued, waiting for a worker to run its cleanup. Dequeue it too.
                    writes.append(Delete(keys.open + job.job_id))

            if job.has_only_log and job.is_done:
                # The job's only data is the log of attempt 1. Its key is known, so it needs no listing.
                writes.append(Delete(log_key(keys.data_by_uid(uid), 1)))
                writes.append(Delete(entry.key))
            elif job.has_data:
                with_data.append((entry.key, keys.data_by_uid(uid)))
                writes.append(Put(entry.key, msgspec.msgpack.encode(_ONLY_DATA_LEFT)))
            else:
                writes.append(Delete(entry.key))

        conditions = tuple(unchanged(entry.key, entry.mod_revision) for entry, _ in batch)
        done = await retry_until_available(self._store.transact, Txn(conditions, tuple(writes)), STORE_TIMEOUT_S)
        if not done.succeeded:
            # A job was retried meanwhile, or another node is pruning too, so start over.
            self._is_due = True
            return
        for end_key, prefix in with_data:
            data, _ = await retry_until_available(self._store.items, prefix, STORE_TIMEOUT_S)
            await delete_all(self._store, [*(item.key for item in data), end_key])


async def reclaim(retentions: Sequence[JobRetention], budget: StoreBudget) -> None:
    """Make room in a store that is nearly full, by deleting the oldest finished jobs among several functions."""
    candidates = []
    for retention in retentions:
        entries = await retention.entries()
        candidates += [(entry, retention) for entry in _beyond_share(entries, budget.guaranteed_retention_bytes)]
    candidates.sort(key=_by_end_time)

    excess_bytes = _bytes_to_reclaim(budget, sum(_job_of(entry).size for entry, _ in candidates))
    chosen: dict[JobRetention, list[KeyValue]] = {}
    for entry, retention in candidates:
        if excess_bytes <= 0:
            break
        chosen.setdefault(retention, []).append(entry)
        excess_bytes -= _job_of(entry).size
    for retention, entries in chosen.items():
        await retention.delete_early(entries)


def _beyond_share(entries: list[KeyValue], guaranteed_bytes: int) -> list[KeyValue]:
    """Return the finished jobs of one function that do not fit into its guaranteed share of the store."""
    if not guaranteed_bytes:
        return entries
    return [entry for entry, _ in expired_jobs(entries, _NO_AGE_CUTOFF, guaranteed_bytes)]


def _bytes_to_reclaim(budget: StoreBudget, candidate_bytes: int) -> float:
    """Return enough to bring the store down to its target, as far as that leaves finished jobs their minimum share."""
    usage = budget.usage
    above_target_bytes = usage.used_bytes - RECLAIM_TO_RATIO * usage.limit_bytes
    above_minimum_bytes = candidate_bytes - usage.limit_bytes // KEPT_DIVISOR
    return min(above_minimum_bytes, above_target_bytes)


def _by_end_time(candidate: tuple[KeyValue, JobRetention]) -> str:
    entry, _ = candidate
    _, _, time_and_uid = entry.key.rpartition("/")
    return time_and_uid


def _job_of(entry: KeyValue) -> EndedJob:
    return decode_or_none(entry.value, EndedJob) or _ONLY_DATA_LEFT


def expired_jobs(entries: Sequence[KeyValue], age_cutoff_key: str, limit_bytes: int) -> list[EndedEntry]:
    """Return the finished jobs that exceed a retention limit or are partly deleted, the oldest first."""
    succeeded: list[EndedEntry] = []
    unsuccessful: list[EndedEntry] = []
    for entry in reversed(entries):
        job = _job_of(entry)
        # A stored entry may lack ``is_done``. Such entries have data mainly if the job has not succeeded.
        is_done = not job.has_data if job.is_done is None else job.is_done
        category = succeeded if is_done else unsuccessful
        category.append((entry, job))

    expired = [
        *_expired_in_category(succeeded, age_cutoff_key, _bytes_left_by(unsuccessful, limit_bytes)),
        *_expired_in_category(unsuccessful, age_cutoff_key, _bytes_left_by(succeeded, limit_bytes)),
    ]
    return sorted(expired, key=lambda pair: pair[0].key)


def _bytes_left_by(other_category: Sequence[EndedEntry], limit_bytes: int) -> int:
    """Return a category's share of the size limit: what the other category leaves unused, but at least half."""
    other_bytes = sum(job.size for _, job in other_category[:MAX_RETAINED_JOBS])
    return max(limit_bytes // 2, limit_bytes - other_bytes)


def _expired_in_category(newest_first: Sequence[EndedEntry], age_cutoff_key: str, share_bytes: int) -> list[EndedEntry]:
    expired = []
    total_bytes = 0
    for newer_jobs, (entry, job) in enumerate(newest_first):
        total_bytes += job.size
        exceeds_count = newer_jobs >= MAX_RETAINED_JOBS
        # The newest job is kept whatever its size.
        exceeds_size = total_bytes > share_bytes and newer_jobs > 0
        is_too_old = entry.key < age_cutoff_key
        is_partly_deleted = not job.job_id
        if exceeds_count or exceeds_size or is_too_old or is_partly_deleted:
            expired.append((entry, job))
    return expired
