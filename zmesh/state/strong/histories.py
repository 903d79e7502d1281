"""``HistoryExchange`` stores and exchanges the histories that reveal a replica whose disk was rolled back.

A Raft member's *history* lists its recent starts, and how far its log got. Each member keeps a *table* of all members'
histories, and attaches it to some of its Raft messages. If a member learns that the others remember more of its history
than its own disk does, that disk was rolled back, for example to a snapshot of a virtual machine.

The member's *floor* is saved with the table. A member that began with an empty log votes only for candidates whose logs
reach the floor (see ``replica_lifecycle.py``).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError
from zmesh.state.protocol.kv_codec import with_histories
from zmesh.state.protocol.raft.messages import RaftLogEnd
from zmesh.state.protocol.raft.rollback_detection import History, HistoryTable, RollbackDetector
from zmesh.state.strong.disk import ReplicaStorage
from zmesh.state.strong.replica import RaftReplica

logger = logging.getLogger("zmesh.strong")

# A member gets the table of histories at most once in this time, which is shorter than a heartbeat interval.
SEND_TABLE_S: Final = 0.15
# An unchanged table is sent again after this time.
REPEAT_S: Final = 2.0
# The table is attached only to messages below this size, so that both fit into one frame.
ATTACH_BELOW_BYTES: Final = 32 * 1024
# The histories are saved at most once in this time, unless a member has started.
SAVE_S: Final = 1.0
# This number is higher than any term or index. It also caps the start numbers that are taken from a table.
UNKNOWN: Final = 1 << 62
NO_FLOOR: Final = RaftLogEnd(0, 0)


class StoredHistories(Struct, frozen=True):
    """The file of histories beside the member's file."""

    format: int = 1
    group_id: bytes = b""
    floor: RaftLogEnd = NO_FLOOR  # See ``Raft.set_floor``.
    table: HistoryTable = {}


class _TableVersion(NamedTuple):
    version: int
    at: float


class HistoryExchange:
    """Does the I/O for one member's ``RollbackDetector``: saves its table, and attaches that to Raft messages.

    The other members are told that this member has started only after the start is recorded on its disk. Otherwise a
    crash would look like a rollback.
    """

    def __init__(
        self, own: str, incarnation: int, storage: ReplicaStorage, clock: Callable[[], float], tasks: Tasks
    ) -> None:
        # This empty detector is replaced in ``start``.
        self.detector = RollbackDetector(own, {}, 0, 0)
        # The floor is saved together with the table.
        self.floor = NO_FLOOR
        self.saving: asyncio.Task[None] | None = None
        self._own = own
        self._incarnation = incarnation
        self._storage = storage
        self._clock = clock
        self._tasks = tasks
        self._group_id = b""
        # This is the highest number that any known history has for a start of this member.
        self._last_start = 0
        self._rng = random.Random(f"{own} {incarnation} starts")
        # This records which version of the table each member was last sent, and when.
        self._sent: dict[str, _TableVersion] = {}
        # This is the version of the table on the disk, and the time of the last attempt to save it.
        self._saved = _TableVersion(0, 0.0)
        self._is_start_saved = False
        self._is_stopped = False

    def start(self, stored: StoredHistories, replica: RaftReplica) -> None:
        """Continue from these histories, for a replica that has just started."""
        status = replica.status()
        self.note_own_starts(stored.table)
        self.detector = RollbackDetector(self._own, stored.table, status.term, status.last_index)
        self.floor = stored.floor
        self._group_id = stored.group_id
        self._saved = _TableVersion(0, 0.0)
        self._sent = {}
        self._is_start_saved = False

    def clear(self) -> None:
        """Forget all histories, because the replica is being deleted."""
        self.detector = RollbackDetector(self._own, {}, 0, 0)
        self.floor = NO_FLOOR

    def note_own_starts(self, table: Mapping[str, History]) -> None:
        """Make sure that the next start of this member gets a higher number than any in the table."""
        if self._own in table:
            latest = table[self._own][-1]
            self._last_start = max(self._last_start, min(latest.start, UNKNOWN))

    def record_start(self) -> None:
        """Add the present start to this member's history."""
        # A clock that was rolled back together with the disk gives the same incarnation again, hence the random part.
        self.detector.begin(max(self._incarnation, self._last_start) + self._rng.randrange(1, 1000))
        self.save_soon()

    def change_floor(self, floor: RaftLogEnd) -> None:
        self.floor = floor
        # A new version causes the next save.
        self.detector.version += 1

    # -- sending -------------------------------------------------------------------------------------------------------

    def attach(self, member: str, data: bytes, replica: RaftReplica, *, is_election: bool) -> bytes:
        """Return a message for a member, with the table if that is due. Every message of an election gets the table."""
        now = self._clock()
        sent = None if is_election else self._sent.get(member)
        is_too_soon = sent is not None and now - sent.at < SEND_TABLE_S
        if len(data) >= ATTACH_BELOW_BYTES or is_too_soon:
            return data

        self.detector.reached(*replica.machine.durable_position)
        if sent is not None:
            is_unchanged = sent.version == self.detector.version
            if is_unchanged and now - sent.at < REPEAT_S:
                return data

        self._sent[member] = _TableVersion(self.detector.version, now)
        return with_histories(data, self.detector.table(with_own=self._is_start_saved))

    def resend_to(self, member: str) -> None:
        """Attach the table to the next message for a member."""
        self._sent.pop(member, None)

    # -- the file ------------------------------------------------------------------------------------------------------

    def read(self, group_id: bytes) -> StoredHistories:
        """The saved histories of a group, or empty ones. Blocks."""
        try:
            data = self._storage.read_histories()
            stored = msgspec.msgpack.decode(data, type=StoredHistories) if data else None
        except (KeystoreError, msgspec.MsgspecError) as error:
            logger.warning("cannot read this node's saved list of Raft members: %s", error)
            stored = None
        if stored is None or stored.group_id != group_id:
            return StoredHistories(group_id=group_id)
        return stored

    async def write(self, stored: StoredHistories) -> None:
        """Replace the file of histories. Raises ``KeystoreError``."""
        await in_thread(self._storage.write_histories, msgspec.msgpack.encode(stored))

    def save_if_due(self, now: float, replica: RaftReplica) -> None:
        self.detector.reached(*replica.machine.durable_position)
        if self.detector.has_new_start or (self._has_changed and now - self._saved.at >= SAVE_S):
            self.save_soon()

    def save_soon(self) -> None:
        if self._is_stopped or not self.detector.has_begun:
            return
        if self.saving is None or self.saving.done():
            self.saving = self._tasks.spawn(self._save())

    def stop(self) -> None:
        """Begin no further write in the background."""
        self._is_stopped = True

    async def flush(self) -> None:
        """Save the last changes. Call this after ``stop``."""
        if self.saving is not None and not self.saving.done():
            await asyncio.wait([self.saving])
        if self.detector.has_begun and self._has_changed:
            await self._save()

    @property
    def _has_changed(self) -> bool:
        return self.detector.version != self._saved.version

    async def _save(self) -> None:
        detector = self.detector
        version = detector.version
        detector.has_new_start = False
        self._saved = _TableVersion(self._saved.version, self._clock())
        try:
            table = detector.table(with_own=True)
            await self.write(StoredHistories(group_id=self._group_id, floor=self.floor, table=table))
        except KeystoreError as error:
            logger.warning("cannot save this node's list of Raft members: %s", error)
            return
        self._saved = _TableVersion(version, self._clock())
        if not self._is_start_saved:
            # The other members may hear of this start now, so each gets the table with its next message.
            self._is_start_saved = True
            self._sent.clear()
