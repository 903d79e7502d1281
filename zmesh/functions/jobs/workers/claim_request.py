"""``ClaimRequest``: the transaction by which a worker takes one job."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, LeaseGone, MinorityPartition
from zmesh.functions.jobs.dispatch.key_limiter import compute_key
from zmesh.functions.jobs.dispatch.messages import Offer
from zmesh.functions.jobs.records import JOB_FORMAT, JobRecord, absent, item_at, page_at, read_record, unchanged
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, load_all
from zmesh.functions.jobs.status import JobState
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Operation, Put, Range, ReadResult, Txn, TxnDone
from zmesh.state.strong.access_check import JOB_ARGUMENTS

POISON_CRASHES: Final = 2  # after so many crashes, a job does not share its node with another poison candidate
MAX_ISOLATION_S: Final = 30.0  # for how long one poison candidate keeps the next one waiting
SLOW_CLAIM_S: Final = 0.5  # during a longer claim, the other workers may have presumed this one dead


class ClaimRequest:
    """A worker's request to claim one job, which the dispatcher has offered.

    One transaction checks that the job is unchanged, assigns it to the worker, acquires the function's limits, and
    reads the job's data. The request begins with a concurrency slot, which passes to the ``Execution`` if it succeeds.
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
        """``worker`` is registered under ``lease``, among ``workers``. A poison candidate must hold ``isolation``."""
        # This is the job's open key: as it was offered, and then as it was claimed.
        self.entry = KeyValue(context.store.keys.open + offer.job_id, offer.record, 0, offer.revision, 1, 0)
        self.may_be_written = False  # the store has the claim, or a try has had no clear outcome
        self.has_slot = True  # meaningless once an execution owns the slot
        self.is_held_elsewhere = False  # the job or a limit was not as free as the dispatcher had seen
        self._context = context
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._loop = asyncio.get_running_loop()
        self._job_id = offer.job_id
        self._queued = record
        self._worker = worker
        self._lease = lease
        self._workers = workers
        self._isolation = isolation
        self._isolation_timer: asyncio.TimerHandle | None = None  # while this job holds the lock
        self._limits = limits
        self._concurrency_key = offer.concurrency_key
        self._attempt_writes: tuple[Put, ...] = ()  # of the attempt before, if that was lost or cancelled
        self._confirmed_at = 0.0  # when the worker sent the last request that has shown it to be registered
        self._data: ReadResult | None = None  # as much as the transaction has returned

    async def missing_key(self) -> str:
        """The job's concurrency key, if the dispatcher's code cannot decode the arguments, but this worker's can."""
        limit = self._context.settings.key_limit
        if limit is None or self._concurrency_key:
            return ""
        key = self._keys.data(self._queued) + JOB_ARGUMENTS
        stored = await retry_until_available(self._strong.value, key, STORE_TIMEOUT_S)
        arguments = await load_all(self._strong, [] if stored is None else [stored])
        try:
            return compute_key(self._context.server.signature, limit, arguments)
        except InvalidArguments:
            return ""
        except Exception:  # noqa: BLE001  # A user's validator or property can raise anything.
            # Jobs without a usable key share one, so that no limit is exceeded.
            return limit.key_of({})

    async def write(self) -> JobRecord | None:
        """Returns the job's new record, or None if this worker must not run it. Raises the store's errors."""
        entry = self.entry
        is_cleanup = self._queued.state is JobState.CANCELLED
        if is_cleanup and self._queued.crashes >= self._context.max_crashes:  # it keeps crashing its workers
            txn = Txn((unchanged(entry.key, entry.mod_revision),), (Delete(entry.key),))
            await retry_until_available(self._strong.transact, txn, STORE_TIMEOUT_S)
            return None
        record = await self._claimed_record()
        if self._concurrency_key:
            record = replace(record, concurrency_key=self._concurrency_key)
        writes = self._keys.open_writes(self._job_id, record)
        claimed = writes[0].value
        try:
            done = await self._transact(writes[:1] if is_cleanup else writes)  # a cancelled job's status is final
        except LeaseGone:  # that of a hold
            self.is_held_elsewhere = True
            return None
        if done.succeeded:
            self.entry = replace(entry, value=claimed, mod_revision=done.revision)
            self._data = page_at(done, len(self._attempt_writes))
            return record
        stored = item_at(done, 0)
        if stored is not None and stored.value == claimed:  # an earlier try has succeeded without a reply
            self.entry = stored
            self.may_be_written = True
            return record
        self.is_held_elsewhere = stored is not None and stored.mod_revision == entry.mod_revision
        return None

    async def _transact(self, writes: Sequence[Put]) -> TxnDone:
        conditions = [unchanged(self.entry.key, self.entry.mod_revision), *self._limits.compares]
        if self._queued.worker not in ("", self._worker):
            conditions.append(absent(self._keys.worker + self._queued.worker))
        operations: list[Operation] = [*self._attempt_writes, Range(self._keys.data(self._queued)), *writes]
        operations += self._limits.then
        txn = Txn(tuple(conditions), tuple(operations), (Get(self.entry.key),))
        write = partial(self._strong.transact, txn, STORE_TIMEOUT_S)
        self._confirmed_at = self._loop.time()
        self.may_be_written = True
        try:
            done = await write()
        except MinorityPartition as error:
            return await self._context.stalled_writes.retry_write(self._store.function, self._job_id, error, write)
        self.may_be_written = done.succeeded
        return done

    async def _claimed_record(self) -> JobRecord:
        """The record that assigns a job to this worker. A job of a dead worker continues from its last status."""
        record = self._queued
        if record.state is JobState.CANCELLED:
            return replace(record, worker=self._worker, starts=record.starts + 1, crashes=record.crashes + 1)
        if record.worker:
            status = await retry_until_available(self._strong.value, self._keys.status + self._job_id, STORE_TIMEOUT_S)
            stored = None if status is None else read_record(status.value)
            last = stored or record
            crashes = last.crashes if last.is_suspended else last.crashes + 1
            record = replace(last if last.uid == record.uid else record, crashes=crashes)
            if record.crashes >= POISON_CRASHES and not last.is_suspended:
                await self._isolate_poison_candidate()
        if record.starts:
            self._attempt_writes = await self._store.interrupted_attempt_writes(record)
        now_ms = self._store.runtime.wall_ms()
        declined_by = record.declined_by if record.is_declined else ()  # else the job has moved on since
        will_start = record.crashes < self._context.max_crashes  # else the execution only fails the job
        return replace(
            record,
            state=JobState.ASKING if record.question_id else JobState.RUNNING,
            worker=self._worker,
            node=self._store.runtime.node_id,
            starts=record.starts + 1 if will_start else record.starts,
            changed_ms=now_ms,
            began_ms=now_ms if will_start else 0,
            cancelled_ms=0,
            is_suspended=False,
            wakes_ms=0,
            obstacle="",
            is_blocked=False,
            worker_format=JOB_FORMAT,
            declined_by=tuple(name for name in declined_by if name in self._workers),
        )

    async def _isolate_poison_candidate(self) -> None:
        """Wait, without a slot, until no other job that may crash its node runs here. So the innocent ones finish."""
        self.has_slot = False
        self._context.slots.leave()
        await self._isolation.acquire()
        self._isolation_timer = self._loop.call_later(MAX_ISOLATION_S, self.release_isolation)
        await self._context.slots.take()
        self.has_slot = True

    def release_isolation(self) -> None:
        """Let the next poison candidate run."""
        if self._isolation_timer is not None:
            self._isolation_timer.cancel()
            self._isolation_timer = None
            self._isolation.release()

    async def read_data(self) -> Sequence[KeyValue]:
        """The arguments and the history of the claimed job. Usually the transaction has already returned them."""
        if self._data is not None and not self._data.more:
            return await load_all(self._strong, self._data.items)
        data, _ = await retry_until_available(self._strong.items, self._keys.data(self._queued), STORE_TIMEOUT_S)
        return await load_all(self._strong, data)

    async def holds_limits(self) -> bool:
        """Whether the worker is still registered as it was for the claim. If not, others may be using its limits."""
        allowed_s = SLOW_CLAIM_S
        while self._limits.then and self._loop.time() - self._confirmed_at > allowed_s:
            self._confirmed_at = self._loop.time()
            own = await retry_until_available(self._strong.value, self._keys.worker + self._worker, STORE_TIMEOUT_S)
            if own is None or own.lease != self._lease:
                return False
            allowed_s += SLOW_CLAIM_S  # or no job would start over a slow link
        return True
