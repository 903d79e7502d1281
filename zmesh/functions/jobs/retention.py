"""``JobRetention``: deletes the oldest ended jobs of one function, to keep the store within its budget.

``EndedList`` finds those jobs. They are deleted for two reasons:

- *Pruning* enforces one function's limits on the age and size of its finished jobs.
- *Reclaiming* deletes jobs that are within those limits, because the whole store is nearly full.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from heapq import heappop, heappush
from typing import Final

import msgspec

from zmesh.base.model import show_size
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import NetworkError, Refused
from zmesh.functions.jobs.diagnostics.attempts import log_key
from zmesh.functions.jobs.ended_list import ONLY_DATA_LEFT, EndedEntry, EndedList
from zmesh.functions.jobs.records import ENDED_JOB_BYTES, JobKeys, JobRecord, absent, unchanged
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, delete_all, for_each, slices
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.crypto.certificates import show_time
from zmesh.security.policy.rules import Act
from zmesh.state.budget import StoreBudget
from zmesh.state.large_values import collect_chunks
from zmesh.state.protocol.kv_store import Delete, Operation, Put, Txn, TxnDone
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.jobs")
RETENTION_MS: Final = 7 * 24 * 3600 * 1000
RETENTION_RULE: Final = "finished jobs are kept for a week, up to a size limit"
# While the store is nearly full, finished jobs are deleted every ``RECLAIM_INTERVAL_S``, until the store uses only
# ``RECLAIM_TO_RATIO`` of its size budget.
RECLAIM_INTERVAL_S: Final = 60.0
RECLAIM_TO_RATIO: Final = 0.7
# Finished jobs are kept for at least this long, so that callers can read their results even from a full store.
RECLAIM_AFTER_MS: Final = 5 * 60 * 1000
# Even in a full store, finished jobs may use 1/16 of its size limit. Deleting those would free too little space.
KEPT_DIVISOR: Final = 16
# Pruning runs after this many more jobs have finished, or when those add up to 1/16 of the size limit.
PRUNE_EVERY_JOBS: Final = 1000
PRUNE_BYTES_DIVISOR: Final = 16
# Each transaction deletes up to ``BATCH`` jobs. Up to ``BATCH`` transactions run concurrently.
# One job needs up to five operations.
BATCH: Final = MAX_TXN_OPERATIONS // 5
# No key is smaller than this one, so no job counts as too old.
_NO_AGE_CUTOFF: Final = ""
# No key of a job is larger than this one, so every job counts as too old.
_ALL_TOO_OLD: Final = "\U0010ffff"


class _ParentState(enum.Enum):
    """Whether the job that has spawned a finished job may still need that child."""

    MAY_RUN = enum.auto()
    GONE = enum.auto()
    UNKNOWN = enum.auto()  # The access policy forbids this node to check.


class JobRetention:
    """Limits the age and total size of one function's finished jobs.

    Failed and cancelled jobs are counted separately from successful jobs, so that many successes cannot push out a
    failure before somebody has inspected it. Each of the two categories may use half of the size limit, plus whatever
    the other leaves unused.

    A child job is kept beyond all limits while its parent may still run, because the parent would spawn it again.

    Several nodes can safely prune at the same time, because each deletion is a compare-and-swap.
    """

    def __init__(self, function: str, store: StrongStore, keys: JobKeys, runtime: NodeRuntime) -> None:
        self._function = function
        self._store = store
        self._keys = keys
        self._runtime = runtime
        self._clock_steps = runtime.clock_steps
        self._budget = store.budget
        self._bytes_since_prune = 0
        # The keys, in the list of finished jobs, of the jobs that have made the next pruning due.
        self._added_keys: list[str] = []
        self._is_due = False
        self._prune_task: asyncio.Task[None] | None = None

    def record_end(self, done: TxnDone, record: JobRecord, size: int) -> None:
        """Count a finished job of ``size`` bytes, and start pruning if pruning is due.

        ``done`` is the result of the transaction that finished the job. ``done.answers[0]`` is the number of jobs that
        have finished so far.
        """
        self._bytes_since_prune += ENDED_JOB_BYTES + size
        ended_count = done.answers[0]
        is_due_by_count = isinstance(ended_count, int) and ended_count % PRUNE_EVERY_JOBS == 0
        if is_due_by_count or self._bytes_since_prune > self._budget.function_limit_bytes // PRUNE_BYTES_DIVISOR:
            self._added_keys.append(self._keys.end_key(record))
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
            logger.debug("cannot remove finished jobs right now: %s", error)

    async def _prune_once(self) -> None:
        added_keys = self._added_keys
        self._added_keys = []
        # A node that may only call the function can cancel its jobs, but must leave their deletion to a worker.
        if not self._runtime.access.allows(Act.OFFER, self._function):
            return
        ended = await self.load_list(added_keys)
        limit_bytes = self._budget.function_limit_bytes
        age_cutoff_key = self._cutoff_key(RETENTION_MS)
        changed_keys = []
        async with aclosing(ended.expired(age_cutoff_key, limit_bytes)) as segments:
            async for expired in segments:
                deletable = await self._deletable(expired)
                if any(job.job_id and entry.key >= age_cutoff_key for entry, job in deletable):
                    # Users expect the limit on age, but must be told about the size limit.
                    setting = self._budget.function_limit_setting
                    cause = f"they exceeded their size limit of {show_size(limit_bytes)}: raise {setting}"
                    await retry_until_available(self._record_cause, cause)
                await self._delete_in_batches(deletable)
                changed_keys += [entry.key for entry, _ in deletable[:1]]
        await retry_until_available(collect_chunks, self._store, self._keys.root)
        await ended.recount(changed_keys)
        await ended.save()

    async def load_list(self, added_keys: Sequence[str] = ()) -> EndedList:
        ended = EndedList(self._store, self._keys)
        await ended.load(added_keys)
        return ended

    async def delete_early(self, ended: EndedList, jobs: Sequence[EndedEntry]) -> None:
        """Delete these finished jobs to free space. Jobs that finished very recently are kept."""
        recent_key = self._cutoff_key(RECLAIM_AFTER_MS)
        expired = await self._deletable([(entry, job) for entry, job in jobs if entry.key < recent_key])
        if expired:
            await self._record_cause(f"the store used {self._budget.usage}: raise store_limit_bytes or etcd's quota")
            await self._delete_in_batches(expired)
            await retry_until_available(collect_chunks, self._store, self._keys.root)
            await ended.recount(entry.key for entry, _ in expired)
            await ended.save()

    async def _record_cause(self, cause: str) -> None:
        """Store why jobs were deleted early, so that any node can include the reason in an ``UnknownJob`` error."""
        text = f"{RETENTION_RULE}. On {show_time(self._runtime.wall_ms())}, the oldest were deleted because {cause}"
        await self._store.transact(Txn((), (Put(self._keys.pruned, text.encode()),)), STORE_TIMEOUT_S)

    async def _delete_in_batches(self, expired: Sequence[EndedEntry]) -> None:
        await for_each(self._delete, slices(expired, BATCH), BATCH)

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
        finished jobs as ``ONLY_DATA_LEFT``, so that the next pruning resumes an interrupted deletion.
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
                writes.append(Put(entry.key, msgspec.msgpack.encode(ONLY_DATA_LEFT)))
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
    lists = [await retention.load_list() for retention in retentions]
    share_bytes = _guaranteed_share(budget, [ended.size_bytes for ended in lists])
    excess_bytes = _bytes_to_reclaim(budget, sum(max(0, ended.size_bytes - share_bytes) for ended in lists))
    chosen = await _oldest_beyond_share(lists, share_bytes, excess_bytes)
    for retention, ended, jobs in zip(retentions, lists, chosen, strict=True):
        await retention.delete_early(ended, jobs)


def _guaranteed_share(budget: StoreBudget, sizes_bytes: Sequence[int]) -> int:
    """Return how much each function keeps. It is less than usual if finished jobs alone would keep the store full."""
    share_bytes = budget.guaranteed_retention_bytes
    target_bytes = RECLAIM_TO_RATIO * budget.usage.limit_bytes
    while sum(min(size_bytes, share_bytes) for size_bytes in sizes_bytes) > target_bytes:
        share_bytes //= 2
    return share_bytes


async def _oldest_beyond_share(
    lists: Sequence[EndedList], share_bytes: int, wanted_bytes: float
) -> list[list[EndedEntry]]:
    """Choose the oldest jobs of all lists, until they have ``wanted_bytes``. Returns those of each list."""
    chosen: list[list[EndedEntry]] = [[] for _ in lists]
    # This heap has the next job of each list, as (its "TIME UID", the list's index, the job).
    heads: list[tuple[str, int, EndedEntry]] = []
    async with AsyncExitStack() as stack:
        sources = [await stack.enter_async_context(aclosing(_beyond_share(ended, share_bytes))) for ended in lists]
        to_advance = list(range(len(lists)))
        while wanted_bytes > 0:
            for index in to_advance:
                async for entry, job in sources[index]:
                    _, _, time_and_uid = entry.key.rpartition("/")
                    heappush(heads, (time_and_uid, index, (entry, job)))
                    break
            if not heads:
                break
            _, index, (entry, job) = heappop(heads)
            chosen[index].append((entry, job))
            wanted_bytes -= job.size
            to_advance = [index]
    return chosen


async def _beyond_share(ended: EndedList, share_bytes: int) -> AsyncGenerator[EndedEntry]:
    """Yield the finished jobs of one function that do not fit into its share of the store, the oldest first."""
    async with aclosing(ended.expired(_NO_AGE_CUTOFF if share_bytes else _ALL_TOO_OLD, share_bytes)) as segments:
        async for jobs in segments:
            for job in jobs:
                yield job


def _bytes_to_reclaim(budget: StoreBudget, candidate_bytes: int) -> float:
    """Return enough to bring the store down to its target, as far as that leaves finished jobs their minimum share."""
    usage = budget.usage
    above_target_bytes = usage.used_bytes - RECLAIM_TO_RATIO * usage.limit_bytes
    above_minimum_bytes = candidate_bytes - usage.limit_bytes // KEPT_DIVISOR
    return min(above_minimum_bytes, above_target_bytes)
