"""``ClaimRequest``: the transaction by which a worker takes one job.

An unfinished job has its record under two keys of the Raft store: the *open key*, which is its entry in the queue, and
the status key. A job that is cancelled after it has started stays in the queue. A worker then claims it for a
*cleanup*, which lets the job's function handle the cancellation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import LeaseGone, MinorityPartition
from zmesh.functions.jobs.dispatch.messages import Offer
from zmesh.functions.jobs.records import JOB_FORMAT, JobRecord, absent, item_at, page_at, read_record, unchanged
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, load_all
from zmesh.functions.jobs.status import JobState
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Operation, Put, Range, ReadResult, Txn, TxnDone

# After its worker has crashed this many times, a job is a *poison candidate*: it may be causing the crashes. A node
# runs one candidate at a time, so that a harmless job is not blamed for the crashes of another.
POISON_CRASHES: Final = 2
# One poison candidate keeps the next one waiting for at most this time.
MAX_ISOLATION_S: Final = 30.0
# The status of a waiting poison candidate shows this text.
WAITS_AS_SUSPECT: Final = (
    "the job is waiting for its turn after repeated crashes of its worker: it may have caused them, and a node starts "
    f"one such job at a time, or one every {MAX_ISOLATION_S:g} s. Add workers to resume them sooner"
)
# If a claim takes longer than this, the other workers may have presumed the claiming worker dead.
SLOW_CLAIM_S: Final = 0.5


class ClaimRequest:
    """A worker's request to claim one job, which the dispatcher has offered.

    One transaction checks that the job is unchanged, assigns it to the worker, acquires the function's limits, and
    reads the job's data. The request begins with a concurrency slot, which passes to the ``Execution`` if it succeeds.

    The worker calls ``write``, ``read_data`` and ``holds_limits`` in that order, and then runs the job. Its task can be
    cancelled at any point, so the public attributes always say what the worker would have to undo.
    """

    def __init__(
        self,
        context: WorkerContext,
        offer: Offer,
        record: JobRecord,
        limits: Txn,
        worker: str,
        lease: int,
        workers: Container[str],
        isolation: asyncio.Lock,
    ) -> None:
        """Prepare the claim.

        ``worker`` is this worker's name, ``lease`` is the lease of its registration, and ``workers`` has the names of
        all registered workers. ``isolation`` is the lock that a poison candidate holds while it runs.

        ``limits`` has the conditions and writes that acquire the function's limits, such as its concurrency per key
        (see ``HeldLimits.acquire``). They become part of the claim's transaction.
        """
        # This is the revision of the job's entry in the queue (its open key): first as offered, and then as claimed.
        self.revision = offer.revision
        # This is true if the claim is stored, or if the outcome of its transaction is unknown.
        self.may_be_written = False
        # This is true if the store assigned the job to this worker even before the claim.
        self.was_already_ours = record.worker == worker
        self.has_slot = True  # This is ignored once an execution owns the slot.
        # The claim has failed although the job is unchanged, usually because another worker holds the job or a limit.
        self.has_failed_with_job_unchanged = False
        self._context = context
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._loop = asyncio.get_running_loop()
        self._job_id = offer.job_id
        self._open_key = self._keys.open + offer.job_id
        self._queued = record
        self._worker = worker
        self._lease = lease
        self._workers = workers
        self._isolation = isolation
        # The timer exists while this job holds ``isolation``.
        self._isolation_timer: asyncio.TimerHandle | None = None
        self._limits = limits
        self._concurrency_key = offer.concurrency_key
        # This is when the worker sent the last request that confirmed its registration.
        self._confirmed_at = 0.0
        # The first page of the job's data.
        self._first_page: ReadResult | None = None

    async def write(self) -> JobRecord | None:
        """Claim the job. Returns its new record, or None if this worker must not run it. Raises the store's errors."""
        is_cleanup = self._queued.state is JobState.CANCELLED
        if is_cleanup and self._queued.crashes >= self._context.max_crashes:
            await self._give_up_cleanup()
            return None

        # These writes record the previous attempt, if it was lost or cancelled.
        attempt_writes: tuple[Put, ...] = ()
        if is_cleanup:
            record = self._claimed_for_cleanup(self._queued)
        else:
            # An offered job that still names a worker has lost it.
            previous = await self._take_over_from_lost_worker() if self._queued.worker else self._queued
            if previous.starts:
                attempt_writes = await self._store.interrupted_attempt_writes(previous)
            record = self._claimed_for_run(previous)
        if self._concurrency_key:
            record = replace(record, concurrency_key=self._concurrency_key)

        open_write, status_write = self._keys.open_writes(self._job_id, record)
        # The status of a cancelled job is final.
        record_writes = (open_write,) if is_cleanup else (open_write, status_write)
        data_read = Range(self._keys.data(self._queued))
        try:
            done = await self._transact((*attempt_writes, data_read, *record_writes))
        except LeaseGone:
            # The worker's lease has expired, so the hold on the concurrency key cannot be written.
            self.has_failed_with_job_unchanged = True
            return None

        if done.succeeded:
            self.revision = done.revision
            self._first_page = page_at(done, len(attempt_writes))  # This is the result of ``data_read``.
            return record

        stored = item_at(done, 0)
        if stored is not None and stored.value == open_write.value:
            # An earlier try has succeeded, but its reply was lost.
            self.revision = stored.mod_revision
            self.may_be_written = True
            return record
        self.has_failed_with_job_unchanged = stored is not None and stored.mod_revision == self.revision
        return None

    async def _transact(self, operations: Sequence[Operation]) -> TxnDone:
        """Apply ``operations`` and acquire the limits. If a condition fails, read the job's open key instead."""
        conditions = [unchanged(self._open_key, self.revision), *self._limits.compares]
        # Another worker's job may be taken only if that worker is no longer registered.
        if self._queued.worker not in ("", self._worker):
            conditions.append(absent(self._keys.worker + self._queued.worker))
        txn = Txn(tuple(conditions), (*operations, *self._limits.then), (Get(self._open_key),))
        write = partial(self._strong.transact, txn, STORE_TIMEOUT_S)
        self._confirmed_at = self._loop.time()
        self.may_be_written = True
        try:
            done = await write()
        except MinorityPartition as error:
            # The first try may still have been stored, so ``may_be_written`` stays true even if the retry fails.
            return await self._context.stalled_writes.retry_write(self._store.function, self._job_id, error, write)
        self.may_be_written = done.succeeded
        return done

    async def _give_up_cleanup(self) -> None:
        """Dequeue a cancelled job whose cleanup keeps crashing its workers."""
        txn = Txn((unchanged(self._open_key, self.revision),), (Delete(self._open_key),))
        await retry_until_available(self._strong.transact, txn, STORE_TIMEOUT_S)

    def _claimed_for_cleanup(self, record: JobRecord) -> JobRecord:
        # Count a crash in advance. A cleanup that finishes leaves the queue, and the count then no longer matters.
        return replace(record, worker=self._worker, starts=record.starts + 1, crashes=record.crashes + 1)

    def _claimed_for_run(self, record: JobRecord) -> JobRecord:
        now_ms = self._store.runtime.wall_ms()
        # A worker *declines* a job that its code cannot run. Forget those workers if the job has made progress since.
        declined_by = record.declined_by if record.is_declined else ()
        # After too many crashes, the job is only claimed to be marked as failed.
        will_start = record.crashes < self._context.max_crashes
        return replace(
            record,
            state=JobState.ASKING if record.question_id else JobState.RUNNING,
            worker=self._worker,
            node=self._store.runtime.node_id,
            starts=record.starts + 1 if will_start else record.starts,
            changed_ms=now_ms,
            began_ms=now_ms if will_start else 0,
            cancelled_ms=0,
            computed_key="",
            is_suspended=False,
            wakes_ms=0,
            obstacle="",
            is_blocked=False,
            worker_format=JOB_FORMAT,
            has_unrecorded_calls=not record.has_calls_as_steps,
            declined_by=tuple(name for name in declined_by if name in self._workers),
        )

    async def read_data(self) -> Sequence[KeyValue]:
        """The arguments and the history of the claimed job. Usually the transaction has already returned them."""
        # A large value is stored in chunks, and its key has only a reference. ``load_all`` fetches such values.
        if self._first_page is not None and not self._first_page.more:
            return await load_all(self._strong, self._first_page.items)
        data, _ = await retry_until_available(self._strong.items, self._keys.data(self._queued), STORE_TIMEOUT_S)
        return await load_all(self._strong, data)

    async def holds_limits(self) -> bool:
        """Whether the worker still has the lease that it claimed with. If not, other jobs may be using its limits.

        A slow reply proves nothing, because the lease may have been revoked while the reply was on its way. So after a
        slow claim, the registration is read until one reply arrives promptly.
        """
        allowed_s = SLOW_CLAIM_S
        has_limits = bool(self._limits.then)
        while has_limits and self._loop.time() - self._confirmed_at > allowed_s:
            self._confirmed_at = self._loop.time()
            own = await retry_until_available(self._strong.value, self._keys.worker + self._worker, STORE_TIMEOUT_S)
            if own is None or own.lease != self._lease:
                return False
            # Allow more time in each round. Otherwise, no job would ever start over a slow link.
            allowed_s += SLOW_CLAIM_S
        return True

    # -- jobs that have lost their worker ------------------------------------------------------------------------------

    async def _take_over_from_lost_worker(self) -> JobRecord:
        """Return the job's last status, with the crash counted. A poison candidate first waits for its turn."""
        status = await retry_until_available(self._strong.value, self._keys.status + self._job_id, STORE_TIMEOUT_S)
        status_record = None if status is None else read_record(status.value)
        last = status_record or self._queued
        # A job that was only waiting cannot have caused the crash.
        crashes = last.crashes if last.is_suspended else last.crashes + 1
        # A job's id can be reused, but its uid cannot. A status with another uid belongs to a different job.
        record = replace(last if last.uid == self._queued.uid else self._queued, crashes=crashes)
        if record.crashes >= POISON_CRASHES and not last.is_suspended:
            await self._isolate_poison_candidate()
        return record

    async def _isolate_poison_candidate(self) -> None:
        """Wait, without a slot, until no other poison candidate runs here, so that harmless candidates can finish."""
        # Show the reason in the job's status until this task ends. The fallback only satisfies the type checker.
        job_task = asyncio.current_task() or self._loop.create_future()
        self._store.explain_wait(self._job_id, WAITS_AS_SUSPECT, until=job_task)
        # A job that need not wait keeps its slot, which a job with a lower priority would otherwise take.
        # The callback runs only if ``acquire`` suspends, which it can do even while ``locked()`` is false.
        on_wait = self._loop.call_soon(self._release_slot)
        await self._isolation.acquire()
        on_wait.cancel()
        self._isolation_timer = self._loop.call_later(MAX_ISOLATION_S, self.release_isolation)
        if not self.has_slot:
            await self._context.slots.take()
            self.has_slot = True

    def _release_slot(self) -> None:
        self.has_slot = False
        self._context.slots.leave()

    def release_isolation(self) -> None:
        """Let the next poison candidate run."""
        if self._isolation_timer is not None:
            self._isolation_timer.cancel()
            self._isolation_timer = None
            self._isolation.release()
