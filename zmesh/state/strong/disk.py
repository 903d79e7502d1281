"""The disk of a Raft replica: a ``ReplicaFile``, or a disk of the simulator.

A replica stores its log, its *hard state* (term and vote) and a snapshot, which is split into *pieces*. Large values
are stored separately, and the snapshot holds only references to them.

``ReplicaDisk`` performs the writes that the Raft machine requests, in the background. ``ReplicaStorage`` is the disk's
location. It also manages the small files beside the disk, from which a node notices that it has lost its log.
``DiskBackedStore`` moves the store's contents between memory and the disk. ``tables.py`` has the SQL.

``ReplicaDisk`` and ``ReplicaStorage`` are interfaces, which ``ReplicaFile`` and ``ReplicaFileStorage`` implement.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from zmesh.base.config import NAME_PATTERN
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import JournalLoss, delete_file, set_aside
from zmesh.base.sqlite.journal import Done, Journal
from zmesh.errors import JournalError, check
from zmesh.security.crypto.keys import FileLock, explained, is_there, read_private, sync_directory, write_private
from zmesh.security.node_identities import NodeStore, StateFiles
from zmesh.state.protocol.kv_codec import decode_piece
from zmesh.state.protocol.kv_store import KeyValueStore, SnapshotLoader, StoreSnapshot
from zmesh.state.protocol.raft.log import Log
from zmesh.state.protocol.raft.messages import (
    LOG_START,
    Configuration,
    EntryBatch,
    EntryKind,
    HardState,
    InstallSnapshot,
    Persist,
    ReadPiece,
    SnapshotPoint,
    StoredState,
    StorePiece,
)
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries, StoredHardState, StoredSnapshot
from zmesh.state.value_references import (
    PieceBatch,
    SnapshotPacker,
    ValueIndex,
    Values,
    batched,
    is_movable,
    references_in,
)

# This callback gets the token with which the Raft machine has numbered a write, and the error if that has failed.
OnWritten = Callable[[int, Exception | None], None]


class ReplicaDisk(Protocol):
    """Stores a member's log, hard state and snapshots. Writes happen in order. If one fails, all later ones fail."""

    group_id: bytes  # The id is empty until the disk belongs to a group.
    node_id: str
    contents: DiskBackedStore

    @property
    def damage(self) -> str:
        """Why the stored data must not be used, or "" if it is intact."""

    def take_stored(self) -> StoredState:
        """The state that the Raft machine starts from. Call this once."""

    async def bootstrap(self, group_id: bytes, node_id: str) -> None:
        """Create a group with this node as its only voter. Raises ``JournalError``."""

    async def enter(self, group_id: bytes, node_id: str) -> None:
        """Join an existing group, whose leader sends the log. Raises ``JournalError``."""

    async def reset(self, group_id: bytes, node_id: str, term: int, leader: str) -> None:
        """Start with an empty log, after the leader removed this member in ``term``. Raises ``JournalError``."""

    async def change_group(self, group_id: bytes) -> None:
        """Move the stored data to a new group, for a recovery. Open the disk again then. Raises ``JournalError``."""

    async def mark_invalid(self, reason: str) -> None:
        """Mark the stored data as not to be used, until ``reset``. Raises ``JournalError``."""

    def persist(self, effect: Persist, *, may_use_headroom: bool = False) -> None:
        """Write the hard state and entries in one transaction.

        ``may_use_headroom`` lets the write use the free disk space that is normally reserved for other files.
        """

    def store_piece(self, effect: StorePiece, data: bytes, values: Values) -> None:
        """Write a piece of the leader's snapshot, packed as ``data``, with its large values."""

    def install(self, effect: InstallSnapshot, pieces: int) -> None:
        """Make the leader's snapshot the present one, once all its pieces are stored."""

    def compact(self, index: int) -> None:
        """Delete the entries up to ``index``, in the background."""

    async def store_snapshot(self, point: SnapshotPoint, batches: Iterable[PieceBatch]) -> None:
        """Write a snapshot that this node has made. Raises ``JournalError``."""

    async def read_piece(self, effect: ReadPiece) -> tuple[bytes, bool] | None:
        """Read a piece of a snapshot. Returns it and whether it is the last one, or None if the snapshot is gone."""

    def close(self) -> None:
        """Commit everything, and close. Blocks."""


class ValueDisk(Protocol):
    """The part of a disk that has the large values. See ``ValueTable``."""

    def write(self, values: Values, done: Done[None]) -> None: ...
    def read(self, numbers: Sequence[int], done: Done[Values]) -> None: ...
    def delete(self, numbers: Sequence[int], done: Done[int]) -> None: ...


class _IncomingSnapshot(NamedTuple):
    """The leader's snapshot, while its pieces arrive."""

    last_index: int
    loader: SnapshotLoader
    packer: SnapshotPacker


class DiskBackedStore:
    """A replica's ``store``, whose keys and small values are in memory, and whose large values are on the disk.

    The store gets a reference only after its value was committed. Unless noted, the coroutines raise ``JournalError``.

    The ``ValueIndex`` numbers the large values, and keeps each on the disk for as long as a reference object to it
    exists. A ``SnapshotPacker`` prepares the pieces of one snapshot for the disk. Its ``pack`` returns the piece with
    references, the encoding of that, and the ``Values`` (bytes by number) that have yet to be written. A
    ``SnapshotLoader`` builds a store from pieces.
    """

    def __init__(self, disk: ValueDisk, values: ValueIndex) -> None:
        self.store = KeyValueStore()
        self.values = values
        # This packer holds the references of the stored snapshot. So its values are not deleted even if the store no
        # longer uses them, and the snapshot can still be loaded after a crash.
        self.snapshot_packer = SnapshotPacker(values)
        self.disk = disk
        self._incoming: _IncomingSnapshot | None = None

    def load(self, pieces: Iterable[bytes], rewrite: Callable[[int, bytes, Values], None] | None = None) -> None:
        """Load the disk's snapshot. Raises ``LookupError`` if a large value is missing.

        Earlier formats kept large values inside the pieces. ``rewrite(number, data, values)`` replaces such a piece on
        the disk with one that refers to separately stored values.
        """
        loader = SnapshotLoader()
        has_rewrite_failed = False
        for stored in map(self.values.unpack, pieces):
            piece, data, unwritten_values = self.snapshot_packer.pack(stored)
            if unwritten_values and rewrite is not None and not has_rewrite_failed:
                try:
                    rewrite(piece.number, data, unwritten_values)
                except JournalError:
                    # The disk is full, so the values stay in memory until the next snapshot.
                    has_rewrite_failed = True
            if rewrite is None or has_rewrite_failed:
                # The new references in ``piece`` would lead nowhere.
                loader.add(stored)
            else:
                loader.add(piece)
            if piece.is_last:
                self.store = loader.store

    async def save(self, file: ReplicaDisk, point: SnapshotPoint, snapshot: StoreSnapshot) -> None:
        """Write a snapshot, and drop its large values from memory."""
        if self._incoming is not None and self._incoming.last_index <= point.index:
            self._incoming = None
        store = self.store
        packer = SnapshotPacker(self.values)
        await file.store_snapshot(point, packer.batches(snapshot))
        # The leader's snapshot may have replaced the store meanwhile.
        if store is self.store:
            self.snapshot_packer = packer
            self._replace_values_with_references(packer)

    def _replace_values_with_references(self, packer: SnapshotPacker) -> None:
        """Replace large values in the store with references to the copies that have just been written to the disk."""
        while packer.changed:
            self.store.adopt(packer.changed.pop())

    async def spill(self, log: Log, last: int) -> None:
        """Move large values to the disk without a snapshot, and also the log's large payloads up to ``last``."""
        large = [index for index in range(log.base_index + 1, last + 1) if is_movable(log.payload(index))]
        if not large:
            return
        await self._spill_payloads(log, large)
        await self._spill_store_values()

    async def _spill_payloads(self, log: Log, large: Sequence[int]) -> None:
        """Replace the payloads at these indexes of the log with references to the disk."""
        for indexes in batched(large, lambda index: len(log.payload(index))):
            values: Values = {}
            references = {index: self.values.add(log.payload(index), values) for index in indexes}
            await wait_for_callback(partial(self.disk.write, values))
            for index, reference in references.items():
                log.replace(index, reference)

    async def _spill_store_values(self) -> None:
        """Pack the store as for a snapshot, but write only its large values, and discard the pieces."""
        packer = SnapshotPacker(self.values)
        for _, values in packer.batches(self.store.freeze()):
            await wait_for_callback(partial(self.disk.write, values))
            self._replace_values_with_references(packer)

    def receive(self, effect: StorePiece) -> tuple[bytes, Values]:
        """Add a piece of the leader's snapshot. Returns what the disk must store."""
        if self._incoming is None or effect.number == 0:
            self._incoming = _IncomingSnapshot(effect.point.index, SnapshotLoader(), SnapshotPacker(self.values))
        piece, data, values = self._incoming.packer.pack(decode_piece(effect.data))
        self._incoming.loader.add(piece)
        return data, values

    def restore(self) -> None:
        """Continue with the leader's snapshot, which the disk has installed."""
        if self._incoming is not None:
            self.snapshot_packer = self._incoming.packer
            self.store = self._incoming.loader.store
            self._incoming = None

    async def encode(self, messages: Sequence[object]) -> list[bytes]:
        """Encode messages for another node, with values in place of references. Also raises ``Unreadable``."""
        sizes = {reference.number: reference.size for reference in references_in(messages)}
        values: Values = {}
        for numbers in batched(sizes, sizes.__getitem__):
            values.update(await wait_for_callback(partial(self.disk.read, numbers)))
        return [
            msgspec.msgpack.encode(message, enc_hook=lambda reference: values[reference.number]) for message in messages
        ]

    async def delete_unused(self) -> None:
        """Delete the values that nothing refers to. If the disk fails, they stay until the next start."""
        for numbers in self.values.take_unused():
            with suppress(JournalError):
                await wait_for_callback(partial(self.disk.delete, numbers))


class LockHolder(NamedTuple):
    node_id: str
    pid: int  # A simulated process has the pid 0.

    def __str__(self) -> str:
        return f"{self.node_id} (pid {self.pid})" if self.pid else self.node_id


class ReplicaStorage(Protocol):
    """The location of a ``ReplicaDisk``, which may not exist yet. Its ``str`` is shown to the user."""

    def exists(self) -> bool:
        """Whether this node was a member before."""

    def of_all_nodes(self) -> Mapping[str, ReplicaStorage]:
        """The storage of each node of this home directory, by name. Raises ``KeystoreError``."""

    def names_of_replicas(self) -> list[str]:
        """The nodes of this home directory whose storage exists. Raises ``KeystoreError``."""

    def try_lock(self, node_id: str) -> bool:
        """Take the lock that a process must hold to use this storage, if it is free. Raises ``KeystoreError``."""

    def lock_holder(self) -> LockHolder | None:
        """The process that has last taken the lock, for messages to the user; None if that is not known."""

    def unlock(self) -> None:
        """Free the lock, as the end of the process does too."""

    def open(
        self, node_id: str, call: Callable[..., object], on_done: OnWritten, on_loss: Callable[[JournalLoss], None]
    ) -> ReplicaDisk:
        """Open the disk, or create it. ``call`` runs ``on_done`` on the event loop's thread.

        Blocks. Raises ``JournalError``.
        """

    def erase(self) -> None:
        """Delete the closed disk and the histories, as if this node had never been a member."""

    def set_aside(self) -> None:
        """As ``erase``, but keep the data under another name, where an operator can still find it."""

    def read_histories(self) -> bytes | None:
        """Return the data that ``write_histories`` has stored.

        The methods for the histories and the founder marker block, and raise ``KeystoreError``.
        """

    def write_histories(self, data: bytes) -> None:
        """Store what this node remembers of the members' disks."""

    @property
    def founder_marker_path(self) -> str:
        """Where ``write_founder_marker`` writes, for messages to the user."""

    def read_founder_marker(self) -> bytes:
        """Return the group id that ``write_founder_marker`` has stored, or b""."""

    def write_founder_marker(self, group_id: bytes) -> None:
        """Record that this machine has created the group. The marker outlasts the node's files."""


class ReplicaFile:
    """A member's SQLite file, with the tables of ``zmesh.state.strong.tables``. See ``ReplicaDisk``."""

    def __init__(
        self,
        path: Path,
        node_id: str,
        call: Callable[..., object],
        on_done: OnWritten,
        on_loss: Callable[[JournalLoss], None],
    ) -> None:
        """Open the file and read it. Blocks. Raises ``JournalError``."""
        self._member_marker = member_marker_path(path)
        is_lost = is_there(self._member_marker) and not path.exists()
        self._journal = Journal(path, RAFT_FILE, call=call, on_loss=on_loss)
        self._on_done = on_done
        try:
            self._log = RaftLog(self._journal)
            # Without its file, this node could vote twice in a term, and lacks entries that it has acknowledged.
            if is_lost:
                self._log.mark_invalid("this node was a Raft member, but its file is missing")
            found = self._log.load_now()
            state = found.hard_state or StoredHardState(term=0, vote="", commit=0, group_id=b"", node=node_id)
            self.group_id = state.group_id
            self.node_id = state.node or node_id
            self._hard_state = state
            self._snapshot = found.snapshot
            self.contents = load_contents(self._log, found.snapshot)
        except BaseException:
            self._journal.close()
            raise
        self._entries = found.entries

    @property
    def damage(self) -> str:
        return self._log.damage

    def take_stored(self) -> StoredState:
        entries = self._entries
        self._entries = []
        snapshot = self._snapshot
        point = LOG_START if snapshot is None else _point_of(snapshot)
        batches = tuple(EntryBatch(term, EntryKind(kind), payloads) for _, term, kind, payloads in entries)
        return StoredState(HardState(self._hard_state.term, self._hard_state.vote), point, point.index + 1, batches)

    # -- joining a group -----------------------------------------------------------------------------------------------

    async def bootstrap(self, group_id: bytes, node_id: str) -> None:
        """See ``ReplicaDisk``. Also raises ``KeystoreError``."""
        founder = SnapshotPoint(0, 0, *Configuration((node_id,)))
        # The snapshot is written first, so that a file that names its group is complete.
        await self.contents.save(self, founder, KeyValueStore().freeze())
        await self._begin(group_id, node_id)

    async def enter(self, group_id: bytes, node_id: str) -> None:
        await self._begin(group_id, node_id)

    async def _begin(self, group_id: bytes, node_id: str) -> None:
        check(not self.group_id, "the Raft file already belongs to a Raft group")
        await in_thread(write_private, self._member_marker, group_id)
        state = StoredHardState(term=0, vote="", commit=0, group_id=group_id, node=node_id)
        await wait_for_callback(lambda done: self._log.write(hard_state=state, done=done))
        self.group_id = group_id
        self.node_id = node_id
        self._hard_state = state

    async def reset(self, group_id: bytes, node_id: str, term: int, leader: str) -> None:
        """See ``ReplicaDisk``. The file is damaged, so its old contents are not used."""
        # The vote in this term may be lost. Recording one for the leader keeps this member from voting again.
        state = StoredHardState(term=term, vote=leader, commit=0, group_id=group_id, node=node_id)
        await in_thread(write_private, self._member_marker, group_id)
        await wait_for_callback(lambda done: self._log.reset(state, done))
        self.group_id = group_id
        self.node_id = node_id
        self._hard_state = state
        self._snapshot = None
        self._entries = []
        self.contents = await in_thread(load_contents, self._log, None)

    async def change_group(self, group_id: bytes) -> None:
        await wait_for_callback(partial(self._log.bootstrap_new_group, group_id, self.node_id))

    async def mark_invalid(self, reason: str) -> None:
        await in_thread(self._log.mark_invalid, reason)

    # -- writes --------------------------------------------------------------------------------------------------------

    def persist(self, effect: Persist, *, may_use_headroom: bool = False) -> None:
        state = None
        if effect.hard_state is not None:
            term, vote = effect.hard_state
            state = self._hard_state._replace(term=term, vote=vote)
            self._hard_state = state
        entries = []
        first = effect.first
        for batch in effect.batches:
            entries.append(StoredEntries(first, *batch))
            first += len(batch.payloads)
        self._submit(
            effect.token,
            lambda done: self._log.write(
                entries,
                truncate_from=effect.truncate_from,
                hard_state=state,
                may_use_headroom=may_use_headroom,
                done=done,
            ),
        )

    def store_piece(self, effect: StorePiece, data: bytes, values: Values) -> None:
        if effect.number == 0:
            self._log.incoming.begin()
        self._submit(effect.token, partial(self._log.incoming.extend, [data], values))

    def install(self, effect: InstallSnapshot, pieces: int) -> None:
        self._snapshot = _snapshot_of(effect.point, pieces)
        index, term, configuration, _ = self._snapshot
        self._submit(effect.token, lambda done: self._log.incoming.finish(index, term, configuration, done))

    def compact(self, index: int) -> None:
        # This fails only if the journal is closed, because the node is shutting down.
        with suppress(JournalError):
            self._log.compact(index)

    def _submit(self, token: int, submit: Callable[[Callable[[None, Exception | None], None]], object]) -> None:
        try:
            submit(lambda _, error: self._on_done(token, error))
        except JournalError:
            return  # The node is shutting down, and sends no message that depends on this write.

    # -- snapshots -----------------------------------------------------------------------------------------------------

    async def store_snapshot(self, point: SnapshotPoint, batches: Iterable[PieceBatch]) -> None:
        """See ``ReplicaDisk``. Writes batch by batch, so that other writes continue meanwhile."""
        snapshots = self._log.snapshots
        pieces = 0
        await wait_for_callback(snapshots.begin)
        try:
            for batch, values in batches:
                await wait_for_callback(partial(snapshots.extend, batch, values))
                pieces += len(batch)
        except JournalError:
            # Beginning another snapshot deletes the written pieces, which may have taken the last free space.
            await wait_for_callback(snapshots.begin)
            raise
        stored = _snapshot_of(point, pieces)
        index, term, configuration, _ = stored
        await wait_for_callback(lambda done: snapshots.finish(index, term, configuration, done))
        # A later snapshot from the leader may have been installed meanwhile.
        if self._snapshot is None or self._snapshot.last_index <= index:
            self._snapshot = stored

    async def read_piece(self, effect: ReadPiece) -> tuple[bytes, bool] | None:
        snapshot = self._snapshot
        if snapshot is None or snapshot.last_index != effect.point.index or effect.number >= snapshot.pieces:
            return None
        try:
            data: bytes = await wait_for_callback(lambda done: self._log.snapshots.piece(snapshot, effect.number, done))
        except JournalError:
            return None
        return data, effect.number == snapshot.pieces - 1

    def close(self) -> None:
        self._journal.close()


class ReplicaFileStorage:
    """The path of a member's file. See ``ReplicaStorage``."""

    def __init__(self, path: Path) -> None:
        """``path`` is ``MESH/nodes/NAME/strong.sqlite``."""
        self._path = path
        self._histories = path.with_name("strong.histories")
        self._lock_path = path.with_name("strong.lock")
        self._lock = FileLock(self._lock_path)
        self._founder_marker = path.parent.parent.parent / "strong.founded"

    def __str__(self) -> str:
        return str(self._path)

    def exists(self) -> bool:
        return self._path.exists() or is_there(member_marker_path(self._path))

    def of_all_nodes(self) -> Mapping[str, ReplicaFileStorage]:
        return _StorageByNode(NodeStore(self._path.parent.parent))

    def names_of_replicas(self) -> list[str]:
        return NodeStore(self._path.parent.parent).names_with(self._path.name, member_marker_path(self._path).name)

    def try_lock(self, node_id: str = "") -> bool:
        """Take the lock if it is free. A caller that will not run the replica passes no name."""
        if not self._lock.try_acquire():
            return False
        # The disk may be full, and only error messages need the holder's name.
        with suppress(OSError):
            self._lock_path.write_text(f"{node_id} {os.getpid()}\n", encoding="utf-8")
        return True

    def lock_holder(self) -> LockHolder | None:
        with suppress(OSError, ValueError):
            node_id, pid = self._lock_path.read_text(encoding="utf-8").split()
            if NAME_PATTERN.fullmatch(node_id):
                return LockHolder(node_id, int(pid))
        return None

    def unlock(self) -> None:
        self._lock.release()

    def open(
        self, node_id: str, call: Callable[..., object], on_done: OnWritten, on_loss: Callable[[JournalLoss], None]
    ) -> ReplicaFile:
        return ReplicaFile(self._path, node_id, call, on_done, on_loss)

    def erase(self) -> None:
        with explained("delete", self._path):
            self._histories.unlink(missing_ok=True)
            delete_file(self._path)
        sync_directory(self._path.parent)

    def set_aside(self) -> None:
        with explained("rename", self._path):
            # The marker goes first, because a marker without the file would be reported as a loss.
            member_marker_path(self._path).unlink(missing_ok=True)
            set_aside(self._path, "replaced")
            self._histories.unlink(missing_ok=True)

    def read_histories(self) -> bytes | None:
        return read_private(self._histories)

    def write_histories(self, data: bytes) -> None:
        write_private(self._histories, data)

    @property
    def founder_marker_path(self) -> str:
        return str(self._founder_marker)

    def read_founder_marker(self) -> bytes:
        return read_private(self._founder_marker) or b""

    def write_founder_marker(self, group_id: bytes) -> None:
        write_private(self._founder_marker, group_id)


class _StorageByNode(Mapping[str, ReplicaFileStorage]):
    """Creates a node's storage object only on request, because a home can have thousands of nodes."""

    def __init__(self, nodes: NodeStore) -> None:
        self._nodes = nodes
        self._storages: dict[str, ReplicaFileStorage | None] = dict.fromkeys(nodes.names())

    def __getitem__(self, name: str) -> ReplicaFileStorage:
        storage = self._storages[name] or ReplicaFileStorage(StateFiles.of(self._nodes.path(name)).strong)
        self._storages[name] = storage
        return storage

    def __iter__(self) -> Iterator[str]:
        return iter(self._storages)

    def __len__(self) -> int:
        return len(self._storages)


def member_marker_path(path: Path) -> Path:
    """The path of a marker beside a member's file. If the file is lost, it shows that the node was a member."""
    return path.with_name(f"{path.name}.member")


def _point_of(snapshot: StoredSnapshot) -> SnapshotPoint:
    return SnapshotPoint(snapshot.last_index, snapshot.last_term, *Configuration.from_bytes(snapshot.configuration))


def _snapshot_of(point: SnapshotPoint, pieces: int) -> StoredSnapshot:
    return StoredSnapshot(point.index, point.term, point.configuration.to_bytes(), pieces)


def load_contents(log: RaftLog, snapshot: StoredSnapshot | None) -> DiskBackedStore:
    """Load the store from the present snapshot, or mark the file as damaged if a value is missing. Blocks."""
    contents = DiskBackedStore(log.values, log.values.load_now())
    if snapshot is not None:
        pieces = (log.snapshots.piece_now(snapshot, number) for number in range(snapshot.pieces))
        try:
            contents.load(pieces, log.snapshots.rewrite_now)
        except LookupError as error:
            log.mark_invalid(str(error))
    return contents
