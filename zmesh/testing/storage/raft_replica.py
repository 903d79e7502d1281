"""The files of a Raft replica, on a simulated disk. ``state/strong/disk.py`` has the real ones, and documents them.

A replica stores its *hard state* (the term and the vote), its log, and a snapshot that replaces the start of that log.
A snapshot is stored and sent in *pieces*. Its *point* is the index and term of the last entry that it covers, with the
members at that time. Large *values* are stored separately, each under a number by which snapshots refer to it.

A simulated ``Host`` is one process with its own disk. ``host`` runs the replica, and ``owner`` has its files. They
differ if a process has taken over the replica of another node on its machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final

from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import Done
from zmesh.errors import JournalError, KeystoreError, check
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.protocol.kv_store import KeyValueStore
from zmesh.state.protocol.raft.messages import (
    LOG_START,
    Configuration,
    EntryKind,
    HardState,
    InstallSnapshot,
    Persist,
    ReadPiece,
    SnapshotPoint,
    StoredState,
    StorePiece,
    grouped,
    numbered,
)
from zmesh.state.strong.disk import DiskBackedStore, LockHolder, OnWritten
from zmesh.state.value_references import PieceBatch, ValueIndex, Values
from zmesh.testing.storage.commit_log import DISK_FULL_MESSAGE, CommitLog, Record
from zmesh.testing.world import Host

# A replica has two files. The second has what it remembers of the members' disks, to detect one that was rolled back.
REPLICA_NAME: Final = "strong"
HISTORIES_NAME: Final = "strong.histories"
# Reading values or a piece of a snapshot takes this long.
READ_S: Final = 0.001


class SimulatedMemberDisk:
    """The Raft log, snapshot and values of one replica: a simulated ``ReplicaDisk`` and ``ValueDisk``.

    Like the real SQLite file, it fails on a gap in the log. ``call`` schedules a callback on the node's event loop.

    Each write is a record: a key of ``_appliers``, followed by the arguments of that method. A record is applied to the
    state in memory once it is committed, and again whenever the file is opened.
    """

    def __init__(
        self, host: Host, node_id: str, call: Callable[..., object], on_done: OnWritten, owner: Host | None = None
    ) -> None:
        self.damage = ""  # This says why the replica is invalid, and is empty while it is valid.
        self.group_id = b""
        self.node_id = node_id
        self._call_on_loop = call
        self._on_done = on_done
        self._hard_state = HardState()
        # This maps each index of the log to the entry's term, kind and payload.
        self._entries: dict[int, tuple[int, int, bytes]] = {}
        self._snapshot_point = LOG_START
        self._snapshot_pieces: list[bytes] = []
        self._incoming_pieces: list[bytes] = []
        self.values: Values = {}
        self._log = CommitLog(host, REPLICA_NAME, owner)
        for record in self._log.records:
            self._apply(record)
        self._load()

    def _load(self) -> None:
        sizes = {number: len(value) for number, value in self.values.items()}
        self.contents = DiskBackedStore(self, ValueIndex(sizes, self.values.__getitem__))
        self.contents.load(self._snapshot_pieces)

    def take_stored(self) -> StoredState:
        """Return what Raft needs at its start: the term and vote, the snapshot's point, and the entries after it."""
        point = self._snapshot_point
        batches = grouped(entry for index, entry in sorted(self._entries.items()) if index > point.index)
        return StoredState(self._hard_state, point, point.index + 1, batches)

    # -- joining a Raft group ------------------------------------------------------------------------------------------

    async def bootstrap(self, group_id: bytes, node_id: str) -> None:
        await self.contents.save(self, SnapshotPoint(0, 0, *Configuration((node_id,))), KeyValueStore().freeze())
        await self.enter(group_id, node_id)

    async def enter(self, group_id: bytes, node_id: str) -> None:
        await self._commit(["group", group_id, node_id])

    async def reset(self, group_id: bytes, node_id: str, term: int, leader: str) -> None:
        await self._commit(["reset", group_id, node_id, term, leader])
        self._load()

    async def change_group(self, group_id: bytes) -> None:
        await self.enter(group_id, self.node_id)

    async def mark_invalid(self, reason: str) -> None:
        await self._commit(["damage", reason])

    # -- the writes that Raft asks for ---------------------------------------------------------------------------------

    def persist(self, effect: Persist, *, may_use_headroom: bool = False) -> None:
        entries = [[term, int(kind), data] for _, term, kind, data in numbered(effect.first, effect.batches)]
        self._submit(effect.token, ["log", effect.hard_state, effect.truncate_from, effect.first, entries])

    def store_piece(self, effect: StorePiece, data: bytes, values: Values) -> None:
        self._submit(effect.token, ["piece", effect.number, data, values])

    def install(self, effect: InstallSnapshot, pieces: int) -> None:
        self._submit(effect.token, ["install", _encode_point(effect.point)])

    def compact(self, index: int) -> None:
        self._write(["compact", index], lambda error: None)

    # -- three ways to write a record ----------------------------------------------------------------------------------

    def _submit(self, token: int, record: Record) -> None:
        """Write a record, and report the outcome to ``on_done`` under the ``token`` that Raft gave this write."""
        self._write(record, lambda error: self._call_on_loop(self._on_done, token, error))

    def _write(self, record: Record, done: Callable[[JournalError | None], object]) -> None:
        """Write a record, apply it once it is committed, and call ``done`` with the error or None."""

        def on_commit(is_committed: bool) -> None:
            if is_committed:
                self._apply(record)
            done(None if is_committed else JournalError(DISK_FULL_MESSAGE))

        self._log.submit([record], on_commit)

    async def _commit(self, record: Record) -> None:
        """Write a record, and wait until it is committed. Raises ``JournalError``."""
        future: asyncio.Future[JournalError | None] = asyncio.get_running_loop().create_future()

        def resolve(error: JournalError | None) -> None:
            if not future.done():
                future.set_result(error)

        self._write(record, lambda error: self._call_on_loop(resolve, error))
        error = await future
        if error is not None:
            raise error

    # -- snapshots -----------------------------------------------------------------------------------------------------

    async def store_snapshot(self, point: SnapshotPoint, batches: Iterable[PieceBatch]) -> None:
        pieces = []
        for batch, values in batches:
            pieces += batch
            if values:
                await self._commit(["values", values, []])
        await self._commit(["own", _encode_point(point), pieces])

    async def read_piece(self, effect: ReadPiece) -> tuple[bytes, bool] | None:
        await asyncio.sleep(READ_S)
        pieces = self._snapshot_pieces
        if self._snapshot_point.index != effect.point.index or effect.number >= len(pieces):
            return None
        return pieces[effect.number], effect.number == len(pieces) - 1

    # -- large values --------------------------------------------------------------------------------------------------

    def write(self, values: Values, done: Done[None]) -> None:
        self._write(["values", values, []], lambda error: self._call_on_loop(done, None, error))

    def read(self, numbers: Sequence[int], done: Done[Values]) -> None:
        asyncio.get_running_loop().call_later(READ_S, done, {number: self.values[number] for number in numbers}, None)

    def delete(self, numbers: Sequence[int], done: Done[int]) -> None:
        self._write(["values", {}, numbers], lambda error: self._call_on_loop(done, len(numbers), error))

    def close(self) -> None:
        self._log.flush()

    # -- applying committed records ------------------------------------------------------------------------------------

    def _apply(self, record: Record) -> None:
        kind, *arguments = record
        self._appliers[kind](self, *arguments)

    def _apply_group(self, group_id: bytes, node_id: str) -> None:
        self.group_id = group_id
        self.node_id = node_id

    def _apply_reset(self, group_id: bytes, node_id: str, term: int, leader: str) -> None:
        self._apply_group(group_id, node_id)
        self.damage = ""
        self._hard_state = HardState(term, leader)
        self._entries = {}
        self._snapshot_point = LOG_START
        self._snapshot_pieces = []

    def _apply_damage(self, reason: str) -> None:
        self.damage = reason

    def _apply_log(self, hard_state: list[Any] | None, truncate_from: int, first: int, entries: list[Record]) -> None:
        if hard_state is not None:
            self._hard_state = HardState(*hard_state)
        if truncate_from:
            self._entries = {index: entry for index, entry in self._entries.items() if index < truncate_from}
        if entries:
            expected = 1 + max(self._entries, default=self._snapshot_point.index)
            # As in a real file, the first entries of an empty log may overlap the snapshot.
            if not self._entries and first <= expected <= first + len(entries):
                expected = first
            check(first == expected, f"expected to store Raft log entry {expected} next, but got entry {first}")
        for index, (term, kind, data) in enumerate(entries, first):
            self._entries[index] = term, EntryKind(kind), data

    def _apply_compact(self, index: int) -> None:
        last = min(index, self._snapshot_point.index)
        self._entries = {at: entry for at, entry in self._entries.items() if at > last}

    def _apply_values(self, written: Values, deleted: list[int]) -> None:
        self.values |= written
        for number in deleted:
            self.values.pop(number, None)

    def _apply_piece(self, number: int, data: bytes, values: Values) -> None:
        self.values |= values
        if number == 0:
            self._incoming_pieces = []
        self._incoming_pieces.append(data)

    def _apply_install(self, encoded_point: list[Any]) -> None:
        """Install the snapshot whose pieces the leader has sent."""
        self._apply_snapshot(encoded_point, self._incoming_pieces)

    def _apply_snapshot(self, encoded_point: list[Any], pieces: list[bytes]) -> None:
        """Replace the snapshot.

        A log that lacks the snapshot's last entry is too short or has diverged, and is cleared.
        """
        point = _decode_point(encoded_point)
        old_point = self._snapshot_point
        if point.index < old_point.index:
            return
        self._snapshot_point = point
        self._snapshot_pieces = pieces
        if (point.index, point.term) == (old_point.index, old_point.term):
            return
        if point.index in self._entries:
            term, _, _ = self._entries[point.index]
            if term == point.term:
                return
        self._entries.clear()

    _appliers: ClassVar[Mapping[str, Callable[..., None]]] = {
        "group": _apply_group,
        "reset": _apply_reset,
        "damage": _apply_damage,
        "log": _apply_log,
        "compact": _apply_compact,
        "values": _apply_values,
        "piece": _apply_piece,
        "install": _apply_install,
        "own": _apply_snapshot,  # The replica has taken this snapshot itself.
    }


class SimulatedReplicaStorage:
    """The ``ReplicaStorage`` on the disk of ``owner``, as the process on ``host`` uses it.

    Hosts named like the nodes of one machine, "desk" and "desk/2", share a home directory.
    """

    # The simulated marker is an attribute of the host, so a description stands in for its path.
    founder_marker_path = "the host's founded_group"

    def __init__(self, host: Host, owner: Host | None = None) -> None:
        self._host = host
        self._owner = owner or host
        # The lock names a process by its host and its run, so that a restart of that host frees the lock.
        self._holder = host, host.run

    def __str__(self) -> str:
        return f"the simulated disk of {self._owner.name}"

    def exists(self) -> bool:
        return REPLICA_NAME in self._owner.disk.names()

    def of_all_nodes(self) -> dict[str, SimulatedReplicaStorage]:
        machine = machine_of(self._host.identity)
        owners = [host for host in self._host.world.hosts.values() if machine_of(host.identity) == machine]
        return {owner.identity: SimulatedReplicaStorage(self._host, owner) for owner in owners}

    def names_of_replicas(self) -> list[str]:
        return [name for name, storage in self.of_all_nodes().items() if storage.exists()]

    def try_lock(self, node_id: str) -> bool:
        """Lock the replica, unless a running process holds the lock. Returns whether that succeeded."""
        if self._owner.replica_lock is not None:
            holder, run = self._owner.replica_lock
            if holder.is_up and holder.run == run:
                return False
        self._owner.replica_lock = self._holder
        return True

    def lock_holder(self) -> LockHolder | None:
        if self._owner.replica_lock is None:
            return None
        holder, _run = self._owner.replica_lock
        return LockHolder(holder.identity, pid=0)

    def unlock(self) -> None:
        if self._owner.replica_lock == self._holder:
            self._owner.replica_lock = None

    def open(
        self, node_id: str, call: Callable[..., object], on_done: OnWritten, on_loss: Callable[[JournalLoss], None]
    ) -> SimulatedMemberDisk:
        return SimulatedMemberDisk(self._host, node_id, call, on_done, self._owner)

    def erase(self) -> None:
        disk = self._owner.disk
        try:
            for name in [name for name in (HISTORIES_NAME, REPLICA_NAME) if name in disk.names()]:
                disk.remove(name)
            disk.sync_directory()
        except OSError as error:
            raise KeystoreError(f"{error.strerror}: {REPLICA_NAME} on {self._owner.name}") from error

    def set_aside(self) -> None:
        self.erase()

    def read_histories(self) -> bytes | None:
        disk = self._owner.disk
        try:
            return disk.open(HISTORIES_NAME).read() if HISTORIES_NAME in disk.names() else None
        except OSError as error:
            raise KeystoreError(f"{error.strerror}: {HISTORIES_NAME} on {self._owner.name}") from error

    def write_histories(self, data: bytes) -> None:
        disk = self._owner.disk
        try:
            file = disk.open(f"{HISTORIES_NAME}.new", create=True)
            file.truncate(0)
            file.append(data)
            file.sync()
            disk.rename(file.name, HISTORIES_NAME)
            disk.sync_directory()
        except OSError as error:
            raise KeystoreError(f"{error.strerror}: {HISTORIES_NAME} on {self._owner.name}") from error

    def read_founder_marker(self) -> bytes:
        return self._owner.founded_group

    def write_founder_marker(self, group_id: bytes) -> None:
        self._owner.founded_group = group_id


def _encode_point(point: SnapshotPoint) -> list[Any]:
    return [point.index, point.term, point.configuration.to_bytes()]


def _decode_point(encoded: list[Any]) -> SnapshotPoint:
    index, term, configuration = encoded
    return SnapshotPoint(index, term, *Configuration.from_bytes(configuration))
