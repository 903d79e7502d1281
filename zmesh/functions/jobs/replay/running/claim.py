"""``Claim``: holds a job's record, and makes writes that succeed only while this worker owns the job."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from msgspec.structs import replace

from zmesh.errors import MinorityPartition, NetworkError
from zmesh.functions.jobs.records import (
    MAX_OBSTACLE_CHARS,
    JobRecord,
    is_same_claim,
    item_at,
    read_record,
    unchanged,
    write_record,
)
from zmesh.functions.jobs.replay.history import wrap_reference
from zmesh.functions.jobs.replay.running.lifecycle import Lifecycle
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, StalledWrites
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.store import JobStore
from zmesh.state.large_values import ChunkWriter
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Operation, Put, Txn, TxnDone

T = TypeVar("T")


class Claim:
    """One worker's right to write to one job.

    Each unfinished job has a key in the Raft store, called its *open key*. Every write checks that this key is
    unchanged. Another worker changes the key when it claims the job, so this worker's writes fail from then on.

    Cancelling the job also changes the key, but does not end the claim, which continues with the key's new revision. So
    a transaction that fails the check reads the key. For example, a write expects revision 7, but finds 9. If the
    record there still names this claim and says "cancelled", the job's cleanup code writes with revision 9. If it names
    another claim, the attempt stops.

    A second key, the *status key*, has the job's record as users see it. The record's ``obstacle`` tells them why the
    job makes no progress.

    Writes wait for as long as the store is unavailable. Once a job is cancelled, its status is no longer written.
    """

    def __init__(
        self,
        store: JobStore,
        stalled_writes: StalledWrites,
        lifecycle: Lifecycle,
        job_id: str,
        record: JobRecord,
        revision: int,
        on_cancel: Callable[[], None],
    ) -> None:
        self.job_id = job_id
        # The record may have changes that are not stored yet.
        self.record = record
        # This is the fencing token: a write succeeds only if the job's open key still has this revision.
        self.revision = revision
        # This becomes true once the worker has finished the job, released it, or lost it to another worker.
        self.is_settled = False
        self.is_cancelled = False
        # If a store request fails, its error is saved here. ``Execution.run`` raises the error to stop the worker.
        self.store_error: NetworkError | None = None
        self._store = store
        # The writer splits large values into chunks. ``wrap_reference`` builds the value that points to those chunks.
        self._writer = ChunkWriter(store.strong, wrap_reference)
        self._stalled_writes = stalled_writes
        self._lifecycle = lifecycle
        self._on_cancel = on_cancel
        self._open_key = store.keys.open + job_id
        self._status_key = store.keys.status + job_id
        # These two are the last known value and revision of the job's status key.
        self._stored_record = record
        self._stored_revision = revision
        # While a write is waiting for disk space, the job's status shows this message.
        self._disk_obstacle = ""

    def update(self, **fields: Any) -> None:
        """Change the job's record in memory. The next write stores it."""
        self.record = replace(self.record, **fields)

    @property
    def is_stored_as_suspended(self) -> bool:
        return self._stored_record.is_suspended and not self.is_cancelled

    @property
    def is_status_stored(self) -> bool:
        return self.is_cancelled or self._status() == self._stored_record

    def _status(self) -> JobRecord:
        """Return the job's record as it should be stored now."""
        record = self.record
        state = JobState.ASKING if record.question_id else JobState.RUNNING
        if state is record.state and not self._disk_obstacle:
            return record
        return replace(record, state=state, obstacle=self._disk_obstacle or record.obstacle)

    def note_cancelled(self, revision: int) -> None:
        """Record that the job was cancelled, which has changed its open key to ``revision``."""
        self.revision = max(self.revision, revision)
        if not self.is_cancelled:
            self.is_cancelled = True
            self._on_cancel()

    def close(self) -> None:
        """Stop calling ``on_cancel``. Call this when the job's function has ended."""
        self._on_cancel = lambda: None

    def note_lost(self) -> None:
        """Stop the attempt, because this worker no longer owns the job."""
        self.is_settled = True
        self._lifecycle.stop()

    # -- while the function runs ---------------------------------------------------------------------------------------

    async def write(self, *writes: Operation) -> bool:
        """Commit ``writes``, together with any change to the job's status.

        Returns False without writing if a new cancellation of the job reaches the store first. Raises
        ``CancelledError`` if this worker has stopped running the job.

        The status is written by compare-and-swap, so that a delayed write cannot overwrite a newer status. Do not call
        this method concurrently, because the swaps would conflict.
        """
        was_cancelled = self.is_cancelled
        while writes or not self.is_status_stored:
            if self._lifecycle.is_over:
                raise asyncio.CancelledError

            status = self._status()
            changes_status = not self.is_cancelled and status != self._stored_record
            conditions = [unchanged(self._open_key, self.revision)]
            operations = list(writes)
            if changes_status:
                changed = replace(status, changed_ms=self._store.runtime.wall_ms())
                conditions.append(unchanged(self._status_key, self._stored_revision))
                operations.append(Put(self._status_key, write_record(changed)))
            reads_on_conflict = Get(self._open_key), Get(self._status_key)
            txn = Txn(compares=tuple(conditions), then=tuple(operations), else_=reads_on_conflict)

            done = await self.stop_on_error(self._transact(txn))
            if done.succeeded:
                if changes_status:
                    self._stored_record = status
                    self._stored_revision = done.revision
                return True

            # One of the two keys has changed.
            open_item = item_at(done, 0)
            status_item = item_at(done, 1)
            self._stored_revision = 0 if status_item is None else status_item.mod_revision
            if not self._follow_open_key(open_item):
                self.note_lost()
                self._raise_if_unwritten(writes)
                return True
            if self.is_cancelled and not was_cancelled:
                return False
            # The job is still this worker's, so try again with the new revisions.
        return True

    def _raise_if_unwritten(self, writes: tuple[Operation, ...]) -> None:
        """Fail a write whose claim is lost, unless it had only a status change that is no longer needed."""
        if writes or not self.is_status_stored:
            raise asyncio.CancelledError

    async def try_write(self, write: Put) -> bool:
        """Write one key if this worker still owns the job, without retrying. Returns whether the write succeeded."""
        txn = Txn((unchanged(self._open_key, self.revision),), (write,))
        with suppress(NetworkError):
            return (await self._store.strong.transact(txn, STORE_TIMEOUT_S)).succeeded
        return False

    async def stop_on_error(self, request: Awaitable[T]) -> T:
        """Await a store request. If it fails, stop the attempt, so that the job's code never sees the error."""
        try:
            return await request
        except NetworkError as error:
            self.store_error = error
            self._lifecycle.stop()
            raise asyncio.CancelledError from None

    # -- ending the claim ----------------------------------------------------------------------------------------------

    async def settle(self, *writes: Operation) -> TxnDone | None:
        """End the claim with these writes. Returns None if the claim had already ended, or the job was cancelled."""
        return await self._end_claim(writes, Delete(self._open_key))

    async def requeue(self, record: JobRecord, *writes: Operation) -> None:
        """Release the job for its next attempt. If the job was cancelled, remove it from the queue instead."""
        await self.settle(*self._open_writes(record), *writes)

    async def hand_over(self, record: JobRecord, *writes: Operation) -> None:
        """Release the job to another worker. A cancelled job is released too, so that its cleanup code can run."""
        cleanup = replace(record, state=JobState.CANCELLED)
        await self._end_claim((*self._open_writes(record), *writes), Put(self._open_key, write_record(cleanup)))

    def notice_writes(self) -> tuple[Put, ...]:
        return self._store.notice_writes(self.record)

    def _open_writes(self, record: JobRecord) -> tuple[Put, ...]:
        return self._store.keys.open_writes(self.job_id, replace(record, changed_ms=self._store.runtime.wall_ms()))

    async def discard_uploads(self) -> None:
        """Delete the chunks of any large values that were only partly written to the store."""
        await self._writer.aclose()

    async def _end_claim(self, writes: tuple[Operation, ...], if_cancelled: Operation) -> TxnDone | None:
        """Commit the claim's last transaction: ``writes``, or only ``if_cancelled`` if the job was cancelled."""
        while not self.is_settled:
            is_cancelled = self.is_cancelled
            fence = unchanged(self._open_key, self.revision)
            operations = (if_cancelled,) if is_cancelled else writes
            done = await self._transact(Txn((fence,), operations, (Get(self._open_key),)))
            if done.succeeded:
                self.is_settled = True
                self._store.record_revision(done.revision)
                return None if is_cancelled else done
            if not self._follow_open_key(item_at(done, 0)):
                self.is_settled = True
        return None

    # -- using the store -----------------------------------------------------------------------------------------------

    def _follow_open_key(self, entry: KeyValue | None) -> bool:
        """Adopt the open key's revision, and any cancellation. Returns False if this worker has lost the job."""
        record = None if entry is None else read_record(entry.value)
        if entry is None or record is None or not is_same_claim(record, self.record):
            return False
        self.revision = max(self.revision, entry.mod_revision)
        if record.state is JobState.CANCELLED:
            self.note_cancelled(entry.mod_revision)
        return True

    async def _transact(self, txn: Txn) -> TxnDone:
        """Write, and retry until the store is available."""
        expected_revision = self.revision
        try:
            return await self._writer.transact(txn, STORE_TIMEOUT_S)
        # This also catches the subclass ``StoreFull``, which reports a full disk.
        except MinorityPartition as error:
            first_error = error

        async def try_again() -> TxnDone:
            # If the claim has ended or changed, the transaction is certain to fail its revision check. The caller needs
            # to see that failure. Leave out the writes, so that a "disk full" error cannot hide it.
            is_outdated = self.is_settled or self.revision != expected_revision
            return await self._writer.transact(replace(txn, then=()) if is_outdated else txn, STORE_TIMEOUT_S)

        try:
            return await self._stalled_writes.retry_write(
                self._store.function, self.job_id, first_error, try_again, self._on_full_disk
            )
        finally:
            self._disk_obstacle = ""

    async def _on_full_disk(self, error: MinorityPartition) -> None:
        """Report in the job's status that the disk is full. This small write can succeed where a large one cannot."""
        if self.is_cancelled:
            return
        reason = f"the job is waiting for space to store a step or its result: {error}"
        self._disk_obstacle = reason[:MAX_OBSTACLE_CHARS]
        # Assume that the write below succeeds, because it can take effect even if it times out. Otherwise, later writes
        # would not know that they must clear the "waiting for space" message.
        self._stored_record = replace(self._stored_record, obstacle=self._disk_obstacle)
        changed = replace(self._stored_record, changed_ms=self._store.runtime.wall_ms())
        conditions = unchanged(self._open_key, self.revision), unchanged(self._status_key, self._stored_revision)
        txn = Txn(conditions, (Put(self._status_key, write_record(changed)),))
        with suppress(MinorityPartition):
            done = await self._store.strong.transact(txn, STORE_TIMEOUT_S)
            if done.succeeded:
                self._stored_revision = max(self._stored_revision, done.revision)
