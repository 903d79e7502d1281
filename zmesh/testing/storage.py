"""What simulated nodes store on their hosts' disks.

``CommitLog`` is an append-only file of records. The Raft store, the weak store and the journal of durable messages each
keep their data in memory, append every change to such a log, and replay it at the next start. As on a real machine, the
disk may lose what was not synced when the process or the power ends.
"""

from __future__ import annotations

import asyncio
import sqlite3
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from zmesh.base.sqlite.files import JOURNAL_ID_BYTES, JournalLoss
from zmesh.base.sqlite.journal import IDLE_S, Done, JournalTask, Row, Sink
from zmesh.errors import JournalError, KeystoreError, check
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.protocol.anti_entropy_codec import encode_context
from zmesh.state.protocol.causal_context import CausalContext
from zmesh.state.protocol.crdt import Commit, Shard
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
from zmesh.state.weak.disk import ID_CHARS, changes_of, restore
from zmesh.state.weak.rollback_detection import OnDone
from zmesh.testing.world import Host

T = TypeVar("T")
# Each group of records begins with its length and its CRC-32.
HEADER: Final = struct.Struct(">II")
# The time from a write to the end of its sync is drawn from this range.
WRITE_S: Final = (0.0001, 0.02)
Record = list[Any]
# A submission consists of its records, and a callback that learns whether they were committed.
Work = tuple[Sequence[Record], Callable[[bool], None]]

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

    def comes(self, step: int) -> bool:
        """End the process if this is the step. Returns whether it has."""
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

    All records that are waiting form a *group*, which is written at once, with its length and a checksum. The group is
    committed when the file has been synced. If a commit fails, all submissions behind it fail too, because they may
    depend on the lost records.

    Opening the log truncates any incomplete group at its end. It also syncs the file, because a process that was killed
    between a write and its sync leaves records that a power failure could still destroy. Opening raises
    ``JournalError`` if the disk fails.
    """

    syncs_when_opened: ClassVar[bool] = True

    def __init__(self, host: Host, name: str, owner: Host | None = None) -> None:
        """Open the file ``name`` for the process on ``host``. It is on the disk of ``owner``, by default ``host``."""
        disk = (owner or host).disk
        self.crash: Crash | None = None
        self._host = host
        self._queue: list[Work] = []
        # This group is being committed. ``_is_written`` is true between its write and its sync.
        self._group: list[Work] = []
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
        if not self._group:
            self._write()

    def persist(self, records: Sequence[Record], done: Callable[[], None]) -> None:
        """Submit these records until it succeeds."""

        def on_commit(is_committed: bool) -> None:
            if is_committed:
                done()
            else:
                self._host.after(0.1, self.persist, records, done)

        self.submit(records, on_commit)

    def flush(self) -> None:
        """Commit everything submitted, at once. Call it before closing the file."""
        while self._group:
            # If a step fails, it completes the group itself.
            is_written = self._is_written or self._append()
            is_synced = is_written and self._try_sync()
            if is_synced:
                self._complete(True)

    def _load(self) -> list[Record]:
        """Read the records of all intact groups, and truncate the file after them."""
        content = self._file.read()
        offset = 0
        found = list[Record]()
        while len(content) >= offset + HEADER.size:
            length, checksum = HEADER.unpack_from(content, offset)
            start = offset + HEADER.size
            group = content[start : start + length]
            is_complete = length > 0 and len(group) == length
            if not is_complete or zlib.crc32(group) != checksum:
                break
            found += msgspec.msgpack.decode(group)
            offset = start + length
        if offset < len(content):
            self._file.truncate(offset)
        if self.syncs_when_opened:
            self._file.sync()
        return found

    def _write(self) -> None:
        self._group = self._queue
        self._queue = []
        self._host.after(0.0, self._write_group)

    def _write_group(self) -> None:
        # ``flush`` may have handled the group that this call was scheduled for.
        if not self._group or self._is_written:
            return
        if self.crash is not None and self.crash.comes(BEFORE_WRITE):
            return
        is_appended = self._append()
        if not is_appended:
            return
        has_crashed = self.crash is not None and self.crash.comes(BEFORE_SYNC)
        if not has_crashed:
            self._host.after(self._rng.uniform(*WRITE_S), self._sync)

    def _append(self) -> bool:
        """Write the group. Returns whether that succeeded."""
        records = [record for submitted, _ in self._group for record in submitted]
        group = msgspec.msgpack.encode(records)
        header = HEADER.pack(len(group), zlib.crc32(group))
        try:
            self._file.append(header + group)
        except OSError:
            self._complete(False)
            return False
        self._is_written = True
        return True

    def _sync(self) -> None:
        if not self._is_written:
            return  # ``flush`` has synced the group already.
        is_synced = self._try_sync()
        if not is_synced:
            return
        has_crashed = self.crash is not None and self.crash.comes(BEFORE_CALLBACKS)
        if not has_crashed:
            self._complete(True)

    def _try_sync(self) -> bool:
        """Sync the group. If that fails, cut it off, so that the next group replaces it."""
        self._is_written = False
        try:
            self._file.sync()
        except OSError:
            self._file.truncate(self._synced_bytes)
            self._complete(False)
            return False
        self._synced_bytes = len(self._file)
        return True

    def _complete(self, is_committed: bool) -> None:
        """Report the group's outcome to its submitters, and start the next group."""
        finished = self._group
        self._group = []
        if not is_committed:
            finished += self._queue
            self._queue = []
        for _, done in finished:
            done(is_committed)
        if self._queue and not self._group:
            self._write()


# -- the Raft store: the log and the snapshots of a member -----------------------------------------------------------

# A replica has files with these two names.
NAME: Final = "strong"
HISTORIES_NAME: Final = "strong.histories"
READ_S: Final = 0.001
FULL: Final = "the simulated disk is full"


class SimulatedMemberDisk:
    """The Raft log, snapshot and values of one replica: a simulated ``ReplicaDisk`` and ``ValueDisk``.

    Like the real SQLite file, it fails on a gap in the log. ``call`` schedules a callback on the node's event loop.

    Each write is a record: a key of ``_appliers``, followed by the arguments of that method. A record is applied to the
    state in memory once it is committed, and again whenever the file is opened.
    """

    def __init__(
        self, host: Host, node_id: str, call: Callable[..., object], on_done: OnWritten, owner: Host | None = None
    ) -> None:
        self.damage = ""
        self.group_id = b""
        self.node_id = node_id
        self._call = call
        self._on_done = on_done
        self._hard_state = HardState()
        # This maps each index of the log to the entry's term, kind and payload.
        self._entries: dict[int, tuple[int, int, bytes]] = {}
        self._snapshot_point = LOG_START
        self._snapshot_pieces: list[bytes] = []
        self._incoming: list[bytes] = []
        self.values: Values = {}
        self._log = CommitLog(host, NAME, owner)
        for record in self._log.records:
            self._apply(record)
        self._load()

    def _load(self) -> None:
        sizes = {number: len(value) for number, value in self.values.items()}
        self.contents = DiskBackedStore(self, ValueIndex(sizes, self.values.__getitem__))
        self.contents.load(self._snapshot_pieces)

    def take_stored(self) -> StoredState:
        point = self._snapshot_point
        runs = grouped(entry for index, entry in sorted(self._entries.items()) if index > point.index)
        return StoredState(self._hard_state, point, point.index + 1, runs)

    # -- the group -----------------------------------------------------------------------------------------------------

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

    # -- what the machine wants written --------------------------------------------------------------------------------

    def persist(self, effect: Persist, *, may_use_headroom: bool = False) -> None:
        entries = [[term, int(kind), data] for _, term, kind, data in numbered(effect.first, effect.batches)]
        self._submit(effect.token, ["log", effect.hard_state, effect.truncate_from, effect.first, entries])

    def store_piece(self, effect: StorePiece, data: bytes, values: Values) -> None:
        self._submit(effect.token, ["piece", effect.number, data, values])

    def install(self, effect: InstallSnapshot, pieces: int) -> None:
        self._submit(effect.token, ["install", _to_record(effect.point)])

    def compact(self, index: int) -> None:
        self._write(["compact", index], lambda error: None)

    def _submit(self, token: int, record: Record) -> None:
        self._write(record, lambda error: self._call(self._on_done, token, error))

    def _write(self, record: Record, done: Callable[[JournalError | None], object]) -> None:
        def on_commit(is_committed: bool) -> None:
            if is_committed:
                self._apply(record)
            done(None if is_committed else JournalError(FULL))

        self._log.submit([record], on_commit)

    async def _commit(self, record: Record) -> None:
        future: asyncio.Future[JournalError | None] = asyncio.get_running_loop().create_future()

        def resolve(error: JournalError | None) -> None:
            if not future.done():
                future.set_result(error)

        self._write(record, lambda error: self._call(resolve, error))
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
        await self._commit(["own", _to_record(point), pieces])

    def write(self, values: Values, done: Done[None]) -> None:
        self._write(["values", values, []], lambda error: self._call(done, None, error))

    def read(self, numbers: Sequence[int], done: Done[Values]) -> None:
        asyncio.get_running_loop().call_later(READ_S, done, {number: self.values[number] for number in numbers}, None)

    def delete(self, numbers: Sequence[int], done: Done[int]) -> None:
        self._write(["values", {}, numbers], lambda error: self._call(done, len(numbers), error))

    async def read_piece(self, effect: ReadPiece) -> tuple[bytes, bool] | None:
        await asyncio.sleep(READ_S)
        pieces = self._snapshot_pieces
        if self._snapshot_point.index != effect.point.index or effect.number >= len(pieces):
            return None
        return pieces[effect.number], effect.number == len(pieces) - 1

    def close(self) -> None:
        self._log.flush()

    # -- what is committed ---------------------------------------------------------------------------------------------

    def _apply(self, record: Record) -> None:
        kind, *arguments = record
        self._appliers[kind](self, *arguments)

    def _begin_group(self, group_id: bytes, node_id: str) -> None:
        self.group_id = group_id
        self.node_id = node_id

    def _reset(self, group_id: bytes, node_id: str, term: int, leader: str) -> None:
        self._begin_group(group_id, node_id)
        self.damage = ""
        self._hard_state = HardState(term, leader)
        self._entries = {}
        self._snapshot_point = LOG_START
        self._snapshot_pieces = []

    def _damage(self, reason: str) -> None:
        self.damage = reason

    def _write_log(self, hard_state: list[Any] | None, truncate_from: int, first: int, entries: list[Record]) -> None:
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

    def _compact(self, index: int) -> None:
        last = min(index, self._snapshot_point.index)
        self._entries = {at: entry for at, entry in self._entries.items() if at > last}

    def _change_values(self, written: Values, deleted: list[int]) -> None:
        self.values |= written
        for number in deleted:
            self.values.pop(number, None)

    def _keep_piece(self, number: int, data: bytes, values: Values) -> None:
        self.values |= values
        if number == 0:
            self._incoming = []
        self._incoming.append(data)

    def _install(self, record: list[Any]) -> None:
        self._replace_snapshot(record, self._incoming)

    def _replace_snapshot(self, record: list[Any], pieces: list[bytes]) -> None:
        """Replace the snapshot.

        A log that lacks the snapshot's last entry is too short or has diverged, and is cleared.
        """
        point = _from_record(record)
        present = self._snapshot_point
        if point.index < present.index:
            return
        self._snapshot_point = point
        self._snapshot_pieces = pieces
        if (point.index, point.term) == (present.index, present.term):
            return
        if point.index in self._entries:
            term, _, _ = self._entries[point.index]
            if term == point.term:
                return
        self._entries.clear()

    _appliers: ClassVar[Mapping[str, Callable[..., None]]] = {
        "group": _begin_group,
        "reset": _reset,
        "damage": _damage,
        "log": _write_log,
        "compact": _compact,
        "values": _change_values,
        "piece": _keep_piece,
        "install": _install,
        "own": _replace_snapshot,
    }


class SimulatedReplicaStorage:
    """The ``ReplicaStorage`` on the disk of ``owner``, as the process on ``host`` uses it.

    Hosts named like the nodes of one machine, "desk" and "desk/2", share a home directory.
    """

    def __init__(self, host: Host, owner: Host | None = None) -> None:
        self._host = host
        self._owner = owner or host
        self._holder = host, host.run

    def __str__(self) -> str:
        return f"the simulated disk of {self._owner.name}"

    def exists(self) -> bool:
        return NAME in self._owner.disk.names()

    def of_all_nodes(self) -> dict[str, SimulatedReplicaStorage]:
        machine = machine_of(self._host.identity)
        owners = [host for host in self._host.world.hosts.values() if machine_of(host.identity) == machine]
        return {owner.identity: SimulatedReplicaStorage(self._host, owner) for owner in owners}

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
        return LockHolder(holder.identity, 0)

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
            for name in [name for name in (HISTORIES_NAME, NAME) if name in disk.names()]:
                disk.remove(name)
            disk.sync_directory()
        except OSError as error:
            raise KeystoreError(f"{error.strerror}: {NAME} on {self._owner.name}") from error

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

    founder_marker_path = "the host's founded_group"

    def read_founder_marker(self) -> bytes:
        return self._owner.founded_group

    def write_founder_marker(self, group_id: bytes) -> None:
        self._owner.founded_group = group_id


def _to_record(point: SnapshotPoint) -> list[Any]:
    return [point.index, point.term, point.configuration.to_bytes()]


def _from_record(record: list[Any]) -> SnapshotPoint:
    index, term, configuration = record
    return SnapshotPoint(index, term, *Configuration.from_bytes(configuration))


# -- the weak store: copies of shards ----------------------------------------------------------------------------------

SHARDS_NAME: Final = "shards"


class SimulatedShardsDisk:
    """The file of the weak store's shards, on the simulated disk.

    The first record has the file's random id. After it, ``[shard, context, rows]`` changes a shard, ``[shard, context,
    None]`` drops a shard, and ``[None, marker, None]`` replaces the ``DiskMarker``.
    """

    def __init__(self, host: Host, node_id: str, call: Callable[..., object]) -> None:
        self.is_ephemeral = False
        self.incomplete: Mapping[int, str] = {}
        self._call = call
        self._log = CommitLog(host, SHARDS_NAME)
        if not self._log.records:
            name = f"{host.random('replica').getrandbits(4 * ID_CHARS):0{ID_CHARS}x}"
            self._log.records.append([name])
            self._log.submit([[name]], lambda is_committed: None)
        (file_id,) = self._log.records[0]
        self.replica_id = f"{node_id}~{file_id}"
        self.shards: dict[int, Shard] = {}
        self.last_counters: dict[int, int] = {}
        self.marker = b""
        self._load()

    def _load(self) -> None:
        contexts: dict[int, bytes] = {}
        items: dict[int, dict[str, bytes]] = {}
        for shard, context, rows in self._log.records[1:]:
            if shard is None:
                self.marker = context
                continue
            contexts[shard] = context
            if rows is None:
                items.pop(shard, None)
                continue
            blobs = items.setdefault(shard, {})
            for key, blob in rows.items():
                if blob is None:
                    blobs.pop(key, None)
                else:
                    blobs[key] = blob
        for shard, context in contexts.items():
            restore(self, shard, context, items.get(shard, {}))

    def store(self, commits: Mapping[int, Commit], dropped: Mapping[int, int], on_done: OnDone) -> None:
        gone = [[shard, encode_context(CausalContext(), last_counter), None] for shard, last_counter in dropped.items()]
        changes = [[change.shard, change.context, change.items] for change in changes_of(commits)]

        self._submit([*gone, *changes], on_done)

    def write_marker(self, marker: bytes, on_done: OnDone) -> None:
        self._submit([[None, marker, None]], on_done)

    def _submit(self, records: Sequence[Record], on_done: OnDone) -> None:
        def done(is_committed: bool) -> None:
            self._call(on_done, None if is_committed else JournalError("the simulated disk is full"))

        self._log.submit(records, done)

    def mark_complete(self, shard: int) -> None:
        """Do nothing: a simulated file is never incomplete."""

    def scrub(self, on_done: OnDone, *, rewrites: bool) -> None:
        """Do nothing: nobody reads the remains in a simulated file."""

    def close(self) -> None:
        self._log.flush()


class SimulatedShards:
    """The ``ShardsStorage`` of a host."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def __str__(self) -> str:
        return f"the simulated disk of {self._host.name}"

    def exists(self) -> bool:
        return SHARDS_NAME in self._host.disk.names()

    def open(
        self, node_id: str, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]
    ) -> SimulatedShardsDisk:
        return SimulatedShardsDisk(self._host, node_id, call)


# -- durable messages --------------------------------------------------------------------------------------------------

MESSAGES_NAME: Final = "messages"


class RecordingConnection(sqlite3.Connection):
    """An in-memory database that records its writing statements in ``changes``, so that they can be replayed."""

    def __init__(self) -> None:
        # The connection of a killed program is closed by whichever thread collects it as garbage.
        super().__init__(":memory:", isolation_level=None, check_same_thread=False)
        # Real journals read text as bytes too.
        self.text_factory = bytes
        self.changes: list[Record] = []

    def execute(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        """Execute a statement, and record it if it changes a row."""
        if sql.startswith(("INSERT", "UPDATE", "DELETE")):
            self.changes.append([sql, parameters])
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> sqlite3.Cursor:
        """Execute a statement for all rows, and record that."""
        rows = list(parameters)
        self.changes += ([sql, row] for row in rows)
        return super().executemany(sql, rows)

    def __del__(self) -> None:
        # A killed program does not close its connection.
        self.close()


class SimulatedJournal:
    """The ``MessageJournal`` of a simulated node. Raises ``JournalError`` if the disk is full, or fails.

    The journal has the same SQLite tables as a real node's, but in memory. The SQL statements that change them are
    logged on the simulated disk, and replayed at the next start.
    """

    def __init__(self, host: Host, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> None:
        self._host = host
        self._call = call
        self._on_loss = on_loss
        self._queue: list[JournalTask[Any]] = []
        # These tasks are being committed, and have found these losses.
        self._group: list[JournalTask[Any]] = []
        self._losses: list[JournalLoss] = []
        self._connection = RecordingConnection()
        for statement in MESSAGES_FILE.tables:
            self._connection.execute(statement)
        self._log = CommitLog(host, MESSAGES_NAME)
        if not self._log.records:
            self._log.records.append([host.random("journal").randbytes(JOURNAL_ID_BYTES)])
            self._log.submit(self._log.records, self._check_created)
            self._log.flush()
        # The first record has the journal's id, and each later one has an SQL statement.
        id_record, *changes = self._log.records
        (self.journal_id,) = id_record
        for sql, parameters in changes:
            self._connection.execute(sql, parameters)
        self._connection.changes.clear()

    def _check_created(self, is_committed: bool) -> None:
        if not is_committed:
            raise JournalError(FULL)

    def submit(
        self, work: Callable[[sqlite3.Connection], T], done: Done[T] | None = None, *, may_wait: bool = False
    ) -> None:
        self._queue.append(JournalTask(work, done))
        if not self._group:
            self._host.after(IDLE_S if may_wait else 0.0, self._begin_transaction)

    def store(
        self, sink: Sink, rows: Sequence[Row], done: Done[None] | None = None, *, is_atomic: bool = False
    ) -> None:
        self.submit(lambda connection: sink(connection, rows), done)

    def remove(
        self,
        work: Callable[[sqlite3.Connection, Sequence[int]], int],
        items: Sequence[int],
        done: Done[int] | None = None,
        *,
        may_wait: bool = False,
    ) -> None:
        self.submit(lambda connection: work(connection, items), done, may_wait=may_wait)

    def run(self, work: Callable[[sqlite3.Connection], T]) -> T:
        task = JournalTask(work, None)
        self._queue.append(task)
        self._flush()
        if task.error is not None:
            raise task.error
        return task.value  # type: ignore[return-value]  # it has no error, so this is what the work returned

    def report_loss(self, loss: JournalLoss) -> None:
        self._losses.append(loss)

    def close(self) -> None:
        self._flush()
        self._connection.close()

    def _flush(self) -> None:
        while self._group or self._queue:
            self._begin_transaction()
            self._log.flush()

    def _begin_transaction(self) -> None:
        """Do all that is queued in one transaction, which ends when the disk has it."""
        if self._group or not self._queue:
            return
        self._group = self._queue
        self._queue = []
        self._connection.execute("BEGIN")
        for task in self._group:
            self._run_task(task)
        changes = self._connection.changes
        self._connection.changes = []
        if changes:
            self._log.submit(changes, self._end_transaction)
        else:
            self._end_transaction(True)

    def _run_task(self, task: JournalTask[Any]) -> None:
        """Do a task. If it fails, undo what it has done."""
        before = len(self._connection.changes)
        self._connection.execute("SAVEPOINT work")
        try:
            task.value = task.function(self._connection)
        except Exception as error:  # noqa: BLE001  # handed to whoever submitted it
            task.error = error
            self._connection.execute("ROLLBACK TO work")
            del self._connection.changes[before:]
        self._connection.execute("RELEASE work")

    def _end_transaction(self, is_committed: bool) -> None:
        self._connection.execute("COMMIT" if is_committed else "ROLLBACK")
        group = self._group
        self._group = []
        losses = self._losses
        self._losses = []
        for task in group:
            if not is_committed:
                task.value = None
                task.error = JournalError(FULL)
            if task.done is not None:
                self._call(task.done, task.value, task.error)
        if is_committed:
            for loss in losses:
                self._call(self._on_loss, loss)
        if self._queue:
            self._host.after(0.0, self._begin_transaction)


class SimulatedMessages:
    """The ``MessageStorage`` of a host."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def __str__(self) -> str:
        return f"the simulated disk of {self._host.name}"

    def exists(self) -> bool:
        return MESSAGES_NAME in self._host.disk.names()

    def open(self, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> SimulatedJournal:
        return SimulatedJournal(self._host, call, on_loss)
