"""``CommitLog``: an append-only file of records on a simulated disk, on which all simulated stores are built.

A commit has three steps: write the records, sync the file, and call the submitters back. Simulated time passes between
the write and the sync, and a test can crash the host before any step.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final

import msgspec

from zmesh.errors import JournalError
from zmesh.testing.world import Host

# Each batch of records begins with its length and its CRC-32.
HEADER: Final = struct.Struct(">II")
# The time from a write to the end of its sync is drawn from this range.
WRITE_S: Final = (0.0001, 0.02)
DISK_FULL_MESSAGE: Final = "the simulated disk is full"

# A record is a list of any values that MessagePack can encode.
Record = list[Any]
# A submission consists of its records, and a callback that learns whether they were committed.
Submission = tuple[Sequence[Record], Callable[[bool], None]]

# A ``Crash`` can happen at these steps of a commit.
BEFORE_WRITE: Final = 0
BEFORE_SYNC: Final = 1
BEFORE_CALLBACKS: Final = 2


class Crash:
    """Ends the host at one step of a commit, such as ``BEFORE_SYNC``, and restarts it after ``restart_s``."""

    def __init__(self, host: Host, step: int, restart_s: float, *, is_power_off: bool) -> None:
        self._host = host
        self._step = step
        self._restart_s = restart_s
        self._is_power_off = is_power_off

    def strike_at(self, step: int) -> bool:
        """Crash the host if ``step`` is the chosen one. Returns whether it has crashed."""
        if step != self._step:
            return False
        if self._is_power_off:
            self._host.power_off()
        else:
            self._host.kill()
        self._host.world.after(self._restart_s, self._host.start_again)
        return True


class CommitLog:
    """A file of records with group commit. ``records`` are those that it had when it was opened.

    All records that are waiting form a *batch*, which is written at once, with its length and a checksum. The batch is
    committed when the file has been synced. If a commit fails, all submissions behind it fail too, because they may
    depend on the lost records.

    Opening the log truncates any incomplete batch at its end. It also syncs the file, because a process that was killed
    between a write and its sync leaves records that a power failure could still destroy. Opening raises
    ``JournalError`` if the disk fails.
    """

    # A test turns this off, to show that the simulator finds the resulting data loss.
    syncs_when_opened: ClassVar[bool] = True

    def __init__(self, host: Host, name: str, owner: Host | None = None) -> None:
        """Open the file ``name`` for the process on ``host``. It is on the disk of ``owner``, by default ``host``."""
        disk = (owner or host).disk
        self.crash: Crash | None = None
        self._host = host
        self._queue: list[Submission] = []
        # This batch is being committed. ``_is_written`` is true between its write and its sync.
        self._batch: list[Submission] = []
        self._is_written = False
        self._rng = host.random(name)
        is_new = name not in disk.names()
        self._file = disk.open(name, create=True)
        try:
            if is_new:
                disk.sync_directory()
            self.records = self._load()
        except OSError as error:
            raise JournalError(f"{error.strerror}: {name} on {host.name}") from error
        self._synced_bytes = len(self._file)

    def submit(self, records: Sequence[Record], done: Callable[[bool], None]) -> None:
        """Commit these records together, then call ``done`` with whether that succeeded."""
        self._queue.append((records, done))
        if not self._batch:
            self._begin_batch()

    def persist(self, records: Sequence[Record], done: Callable[[], None]) -> None:
        """Like ``submit``, but retry after a short pause until the records are committed."""

        def on_commit(is_committed: bool) -> None:
            if is_committed:
                done()
            else:
                self._host.after(0.1, self.persist, records, done)

        self.submit(records, on_commit)

    def flush(self) -> None:
        """Commit everything submitted, at once. Call it before closing the file."""
        while self._batch:
            # If a step fails, it completes the batch itself.
            is_written = self._is_written or self._try_append()
            is_synced = is_written and self._try_sync()
            if is_synced:
                self._complete(is_committed=True)

    def _load(self) -> list[Record]:
        """Read the records of all intact batches, and truncate the file after them."""
        content = self._file.read()
        offset = 0
        found = list[Record]()
        while len(content) >= offset + HEADER.size:
            length, checksum = HEADER.unpack_from(content, offset)
            start = offset + HEADER.size
            batch = content[start : start + length]
            is_complete = length > 0 and len(batch) == length
            if not is_complete or zlib.crc32(batch) != checksum:
                break
            found += msgspec.msgpack.decode(batch)
            offset = start + length
        if offset < len(content):
            self._file.truncate(offset)
        if self.syncs_when_opened:
            self._file.sync()
        return found

    # -- the steps of a commit -----------------------------------------------------------------------------------------

    def _begin_batch(self) -> None:
        """Make the waiting submissions the next batch, and schedule its write."""
        self._batch = self._queue
        self._queue = []
        self._host.after(0.0, self._write_batch)

    def _write_batch(self) -> None:
        # ``flush`` may have handled the batch that this call was scheduled for.
        if not self._batch or self._is_written:
            return
        has_crashed = self.crash is not None and self.crash.strike_at(BEFORE_WRITE)
        if has_crashed:
            return
        is_appended = self._try_append()
        if not is_appended:
            return
        has_crashed = self.crash is not None and self.crash.strike_at(BEFORE_SYNC)
        if not has_crashed:
            self._host.after(self._rng.uniform(*WRITE_S), self._sync_batch)

    def _try_append(self) -> bool:
        """Write the batch, and return whether that succeeded. A failure is reported to the submitters."""
        records = [record for submitted, _ in self._batch for record in submitted]
        batch = msgspec.msgpack.encode(records)
        header = HEADER.pack(len(batch), zlib.crc32(batch))
        try:
            self._file.append(header + batch)
        except OSError:
            self._complete(is_committed=False)
            return False
        self._is_written = True
        return True

    def _sync_batch(self) -> None:
        if not self._is_written:
            return  # ``flush`` has synced the batch already.
        is_synced = self._try_sync()
        if not is_synced:
            return
        has_crashed = self.crash is not None and self.crash.strike_at(BEFORE_CALLBACKS)
        if not has_crashed:
            self._complete(is_committed=True)

    def _try_sync(self) -> bool:
        """Sync the batch. If that fails, cut it off, so that the next batch replaces it."""
        self._is_written = False
        try:
            self._file.sync()
        except OSError:
            self._file.truncate(self._synced_bytes)
            self._complete(is_committed=False)
            return False
        self._synced_bytes = len(self._file)
        return True

    def _complete(self, *, is_committed: bool) -> None:
        """Report the batch's outcome to its submitters, and start the next batch."""
        finished = self._batch
        self._batch = []
        if not is_committed:
            finished += self._queue
            self._queue = []
        for _, done in finished:
            done(is_committed)
        if self._queue and not self._batch:
            self._begin_batch()
