"""``JobJournal``: writes a job's history and status to the store in batches, and limits the size of the history.

An attempt first calls ``load`` with the data of earlier attempts. A new history entry then takes three steps:

1. ``prepare_write`` encodes the entry, counts it toward the limits, and returns the write for it.
2. ``add`` queues a group of writes that must be stored atomically.
3. ``flush`` commits the queued groups together with the job's status. ``flush_soon`` does so in the background.

All writes go through the attempt's ``Claim``, which rejects them once another worker owns the job.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from zmesh.errors import MessageTooLarge
from zmesh.functions.jobs.diagnostics.timeline import Timeline
from zmesh.functions.jobs.replay.arguments import JOB_DEFAULTS
from zmesh.functions.jobs.replay.history import JOB_EVENT, Entry, EntryOutcome, decode_entry, encode_entry
from zmesh.functions.jobs.replay.legacy import LegacyResults, unwrap_defaults
from zmesh.functions.jobs.replay.running.claim import Claim
from zmesh.functions.jobs.replay.running.lifecycle import Lifecycle
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS
from zmesh.functions.jobs.status import JobStep
from zmesh.functions.steps import UNRECORDED_CALL_ADVICE
from zmesh.state.protocol.kv_store import KIB, Delete, KeyValue, Put
from zmesh.state.strong.access_check import JOB_STEP

# A job can record at most this many steps, because a worker reads them all to resume the job. Each sleep counts as a
# step, and so does each question (a wait for a user's input).
MAX_STEPS: Final = 10_000
# The size of a job's history is limited to 256 MiB, because a worker holds it in memory to replay it.
MAX_DATA_BYTES: Final = 256 * KIB * KIB
# A job's status includes the size of its history. To save writes, that size is updated only after growing this much.
DATA_BYTES_TOLERANCE: Final = 256 * KIB
# A batch has at most this many writes. That leaves room in its transaction for other writes, such as the job's status.
BATCH_OPERATIONS: Final = MAX_TXN_OPERATIONS - 8
# A transaction has at most this size, unless a single value is larger.
BATCH_BYTES: Final = 256 * KIB
# This is the minimum interval between background writes of a job's status.
STATUS_INTERVAL_S: Final = 0.2

Write = Put | Delete


class Group(msgspec.Struct):
    """A group of writes that must be stored in the same transaction."""

    writes: Sequence[Write]
    # This is true if the writes record a result or error that the job's code has not received yet. Such writes are
    # dropped if the job is cancelled.
    is_outcome: bool
    is_dropped: bool = False


class JobJournal:
    """Holds the data that earlier attempts of a job have stored, and writes the data of the current attempt.

    Writes reach the store in the order in which they were added, so a crash loses only the end of a history. Writes
    that are added during a transaction are batched into the next transaction (group commit).

    Groups are numbered in that order, and the last one queued has the number ``_groups_written + len(_groups)``. For
    example, 5 groups are stored and 2 are queued. A ``flush`` or a barrier that begins now waits until
    ``_groups_written`` reaches 7, however many groups are added meanwhile.
    """

    def __init__(self, claim: Claim, lifecycle: Lifecycle, prefix: str, refresh_status: Callable[[], None]) -> None:
        """``refresh_status`` is called before each flush, to update the job's status in ``claim.record``."""
        # All store keys of the job's data begin with this prefix.
        self.prefix = prefix
        self.legacy = LegacyResults()
        # These two totals cover all attempts. They are limited by ``MAX_STEPS`` and ``MAX_DATA_BYTES``.
        self.steps = 0
        self.data_bytes = 0
        # This maps each of the job's store keys to the step stored there, oldest first. Keys of other data map to None.
        self.keys: dict[str, JobStep | None] = {}
        self._claim = claim
        # This counts the worker crashes since the job last recorded a result. Unlike ``JobRecord.crashes``, it is not
        # reset by a step that fails.
        self.crashes_since_result = claim.record.crashes
        self._lifecycle = lifecycle
        self._refresh_status = refresh_status
        self._timeline = Timeline(prefix)
        # This holds the history entries that may still be replayed. The outer key identifies the job or step that
        # recorded the entry, and the inner key is ``Entry.key``.
        self._entries: dict[str, dict[str, Entry]] = {}

        # These groups of writes wait to be stored, oldest first.
        self._groups: deque[Group] = deque()
        # This counts the groups of writes that have reached the store, and so have left ``_groups``.
        self._groups_written = 0
        # The job must not start its next operation until ``_groups_written`` reaches this number (see ``add_barrier``).
        self._barrier = 0
        self._lock = asyncio.Lock()
        self._is_flush_scheduled = False

    def close(self) -> None:
        """Drop the ``refresh_status`` callback when the attempt ends, which breaks a reference cycle."""
        self._refresh_status = lambda: None

    # -- reading -------------------------------------------------------------------------------------------------------

    def load(self, data: Sequence[KeyValue]) -> dict[str, bytes]:
        """Load the history entries that earlier attempts have stored. Returns the rest of ``data``, keyed by name."""
        others = {}
        for stored in sorted(data, key=lambda stored: stored.create_revision):
            name = stored.key.removeprefix(self.prefix)
            self.keys[stored.key] = None
            self.data_bytes += len(stored.value)
            is_history_entry = name.startswith((JOB_STEP, JOB_EVENT))
            if not is_history_entry:
                others[name] = stored.value
                continue

            entry = decode_entry(stored.value)
            is_legacy = not entry.name
            if is_legacy:
                self.legacy.add(name, entry, stored.create_revision)
            else:
                self._entries.setdefault(entry.scope, {})[name] = entry

            # Only the entries that ``Job.steps`` lists count as steps.
            if entry.is_listed:
                self.keys[stored.key] = entry.step
                self._timeline.add(stored.key, entry.step, len(stored.value))
                self.steps += 1

        defaults = unwrap_defaults(others.pop(JOB_DEFAULTS, b""))
        if defaults:
            others[JOB_DEFAULTS] = defaults
        return others

    def decode_entries(self, data: Sequence[KeyValue]) -> list[Entry]:
        """Decode the history entries in ``data``. Entries older than storage format 5 have no name, and are skipped."""
        prefixes = self.prefix + JOB_STEP, self.prefix + JOB_EVENT
        entries = (decode_entry(stored.value) for stored in data if stored.key.startswith(prefixes))
        return [entry for entry in entries if entry.name]

    @property
    def has_entries(self) -> bool:
        return bool(self.steps or self._entries)

    def entries_of(self, scope: str) -> Collection[Entry]:
        return self._entries.get(scope, {}).values()

    def recorded_names(self) -> set[str]:
        """Return the names of the operations, such as steps, that have a result in the job's history.

        Call this before replaying the job, because the replay removes history entries from memory.
        """
        entries = (entry for of_scope in self._entries.values() for entry in of_scope.values())
        return {entry.name for entry in entries if entry.outcome is EntryOutcome.RESULT}

    def forget(self, scope: str) -> None:
        """Free the in-memory history of ``scope``, a job or step that will not run again in this attempt."""
        self._entries.pop(scope, None)

    # -- adding --------------------------------------------------------------------------------------------------------

    def check_room(self, size: int, *, is_new_step: bool) -> None:
        """Raise ``MessageTooLarge`` if ``size`` more bytes, or a new step, would exceed the history's limits."""
        if (is_new_step and self.steps >= MAX_STEPS) or self.data_bytes + size > MAX_DATA_BYTES:
            raise MessageTooLarge(
                f"a job can record at most {MAX_STEPS:,} steps and {MAX_DATA_BYTES:,} bytes in total: spawn another "
                f"job for the remaining work. {UNRECORDED_CALL_ADVICE}"
            )

    def prepare_write(self, entry: Entry) -> Put:
        """Add an entry to the job's history. Returns a ``Put``, which the caller must pass to ``add``."""
        key = entry.key
        write = self.prepare_value_write(key, encode_entry(entry))
        self.keys[write.key] = entry.step if entry.is_listed else None
        # Keep the entries of a step's nested operations, because a retry of the step replays them in this attempt.
        if entry.scope:
            self._entries.setdefault(entry.scope, {})[key] = entry

        # An outcome shows that the job makes progress, so earlier crashes no longer count against it.
        if entry.outcome is EntryOutcome.RESULT:
            self.crashes_since_result = 0
        record = self._claim.record
        if record.crashes and entry.outcome is not EntryOutcome.OPEN:
            self._claim.update(crashes=0)
        if self.data_bytes - record.data_bytes > DATA_BYTES_TOLERANCE:
            self._claim.update(data_bytes=self.data_bytes)
        return write

    def prepare_value_write(self, name: str, value: bytes) -> Put:
        """Return the write that stores ``value`` among the job's data, and count its size."""
        self.keys[self.prefix + name] = None
        self.data_bytes += len(value)
        return Put(self.prefix + name, value)

    def notice_writes(self) -> tuple[Put, ...]:
        """Return the write that lets later attempts read what this one has written, since they will skip its steps."""
        writes = self._claim.notice_writes()
        for write in writes:
            self.keys[write.key] = None
        return writes

    def add(self, *writes: Write, is_outcome: bool = False) -> Group:
        """Queue writes that belong in one transaction."""
        # A cancellation drops only the outcomes that were queued before it. Those of later cleanup code are stored.
        group = Group(writes, is_outcome=is_outcome and not self._claim.is_cancelled)
        self._groups.append(group)
        return group

    def add_barrier(self, *writes: Write) -> None:
        """Queue writes that must reach the store before the job starts its next operation, such as a step."""
        self.add(*writes)
        self._barrier = self._groups_written + len(self._groups)
        self.flush_soon(delay_s=0.0)

    # -- writing -------------------------------------------------------------------------------------------------------

    @property
    def is_flushed(self) -> bool:
        return not (self._groups or self._lock.locked())

    @property
    def must_flush(self) -> bool:
        """Whether ``flush`` must be called before the job's code continues.

        A flush is needed to store writes from ``add_barrier``, or to record that a suspended job is running again.
        """
        return self._groups_written < self._barrier or self._claim.is_stored_as_suspended

    async def flush(self) -> None:
        """Store all queued writes and the job's status. Use ``flush_shielded`` if the job may cancel this task."""
        target = self._groups_written + len(self._groups)
        async with self._lock:
            self._refresh_status()
            if self._groups_written >= target:
                # No writes are left for this call, but the status may have changed.
                await self._claim.write()
            while self._groups_written < target:
                count, writes = self._prepare_batch()
                # If a cancellation of the job comes first, the batch is built again, without the dropped outcomes.
                is_stored = await self._claim.write(*writes, *self.notice_writes())
                if is_stored:
                    for _ in range(count):
                        self._groups.popleft()
                    self._groups_written += count
                    self._timeline.mark_written()
        if not self._claim.is_status_stored:
            self.flush_soon()

    async def flush_shielded(self) -> None:
        """Like ``flush``, but safe to call from a task that the job's code may cancel."""
        await asyncio.shield(self._lifecycle.spawn(self.flush, "job history"))
        if self._lifecycle.is_over:
            raise asyncio.CancelledError

    def flush_soon(self, delay_s: float = STATUS_INTERVAL_S) -> None:
        if not (self._is_flush_scheduled or self._lifecycle.is_over):
            self._is_flush_scheduled = True
            self._lifecycle.spawn(lambda: self._flush_until_current(delay_s), "job status update")

    async def _flush_until_current(self, delay_s: float) -> None:
        try:
            await asyncio.sleep(delay_s)
            self._refresh_status()
            while self._groups or not self._claim.is_status_stored:
                await self.flush()
                await asyncio.sleep(STATUS_INTERVAL_S)
                self._refresh_status()
        finally:
            self._is_flush_scheduled = False

    def peek_batch(self) -> list[Write]:
        """Return the next batch of queued writes, to include in the transaction that ends the attempt.

        The writes also stay in the queue.
        """
        _, writes = self._prepare_batch()
        return writes

    def _prepare_batch(self) -> tuple[int, list[Write]]:
        """Return how many items of ``_groups`` fit into the next transaction, and their writes.

        If the job was cancelled, the outcomes among them are marked as dropped. They count, but have no writes.
        """
        # Keep only the last write to each key. The store may be etcd, where a transaction cannot write a key twice.
        writes: dict[str, Write] = {}
        count = 0
        size = 0
        for group in self._groups:
            for write in group.writes:
                if isinstance(write, Put):
                    size += len(write.value)
            is_full = size > BATCH_BYTES or len(writes) + len(group.writes) > BATCH_OPERATIONS
            # The first group is always taken, however large it is.
            if is_full and count > 0:
                break

            group.is_dropped = group.is_outcome and self._claim.is_cancelled
            if not group.is_dropped:
                for write in group.writes:
                    writes[write.key] = write
            count += 1
        return count, self._update_timeline(list(writes.values()))

    def _update_timeline(self, writes: list[Write]) -> list[Write]:
        """Add the steps in ``writes`` to the job's timeline. Returns ``writes``, plus the timeline's if one is due.

        The timeline is a stored list of the job's latest steps, without their results.
        """
        for write in writes:
            step = self.keys.get(write.key)
            if step is not None and isinstance(write, Put):
                self._timeline.add(write.key, step, len(write.value))
        timeline_write = self._timeline.next_write()
        if timeline_write is None:
            return writes
        self.keys[timeline_write.key] = None
        return [*writes, timeline_write]
