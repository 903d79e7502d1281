"""The Raft store's file: term and vote, Raft's log, a snapshot and large values (docs/design/11-state-files.md).

Other nodes rely on everything in this file: on a vote, or on an entry that counted for a majority. So if any part is
damaged, the whole file is marked as damaged. The node then serves and stores nothing, and does not vote until the
leader has removed it from the group and admitted it again. Dropping only the damaged end of the log, as after a torn
write, could undo committed entries.

``RaftLog`` is the entry point, and a section for each table follows it. The *hard state* is Raft's term and vote. The
log is stored in rows of ``(position, head, data)``: the index of the row's first entry, a header with a checksum, and
the payloads of one or more entries. A snapshot is stored in *pieces*, which error messages call chunks.

All SQL runs on the journal's thread. A method that takes ``done`` returns at once, and ``done(result, error)`` is
called later. A method whose name ends in ``_now`` blocks instead.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeVar
from zlib import crc32

from zmesh.base.sqlite.files import (
    MARKS_TABLE,
    META_TABLE,
    JournalLoss,
    Schema,
    Unreadable,
    is_of_contents,
    mark_damaged,
    read_marks,
    unmark,
)
from zmesh.base.sqlite.journal import BulkStatement, DependentWrites, Done, Journal, Row
from zmesh.errors import JournalError, check
from zmesh.state.value_references import ValueIndex

T = TypeVar("T")

# Damage is marked per part of a file. This file has only one part.
_WHOLE_FILE: Final = 0


class RaftLog:
    """The tables of a journal of the kind ``RAFT_FILE``. Creating this blocks. Afterwards, one thread may call it.

    ``snapshots`` writes this node's own snapshots, and ``incoming`` writes those that the leader sends. Either can read
    the current snapshot. ``damage`` is the reason why the file must not be used, or "".

    Writes are ``DependentWrites``: after one has failed, all later ones fail too, until the caller has been told of
    every failure.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._dependent_writes = DependentWrites(journal)
        self.snapshots = SnapshotTable(journal, self._submit_independent, _OWN_SNAPSHOT_NUMBERS)
        self.incoming = SnapshotTable(journal, self._submit_dependent, _INCOMING_SNAPSHOT_NUMBERS)
        self.values = ValueTable(journal)
        # These describe the last submitted row, for the fast path of ``write``: its position and head, and the index
        # after its entries. They are only a guess of where the log ends, because that write may fail or be truncated.
        self._last_row = (0, b"")
        self._last_row_end: int | None = None
        self.damage = journal.run(lambda connection: read_marks(connection, parts=1)).get(_WHOLE_FILE, "")

    @property
    def is_damaged(self) -> bool:
        """Whether this node must neither vote nor serve, until ``reset`` or ``bootstrap_new_group``."""
        return self.damage != ""

    def mark_invalid(self, reason: str) -> None:
        """Mark the file as damaged for a reason that its contents do not show, such as a rollback. Blocks."""
        self._journal.run(lambda connection: mark_damaged(connection, [_WHOLE_FILE], reason))
        self.damage = reason

    def write(
        self,
        entries: Sequence[StoredEntries] = (),
        *,
        truncate_from: int = 0,
        hard_state: StoredHardState | None = None,
        may_use_headroom: bool = False,
        done: Done[None] | None = None,
    ) -> None:
        """Delete the entries from ``truncate_from`` on (0: none), append others and set the hard state, atomically."""
        rows = []
        end = 0  # The index after the previous batch, where the next one must begin.
        for batch in entries:
            check(
                batch.payloads and end in (0, batch.first),
                "Raft log entries are empty, or are not in the order of their indexes",
            )
            rows.append(_pack_entries(batch))
            end = batch.end

        is_single_insert = len(rows) == 1 and hard_state is None and not truncate_from
        # ``append`` first reads where the log ends. The fast path skips that read: if the last row had the entries 5
        # to 7 and this one begins at 8, ``_INSERT_BEHIND`` inserts it, provided that the log really ends with that row.
        # Otherwise the statement changes nothing, and ``append`` runs after all.
        fast_parameters = None
        if rows:
            position, head, data = rows[-1]
            if is_single_insert and position == self._last_row_end:
                fast_parameters = (position, head, data, *self._last_row)
            self._last_row = position, head
            self._last_row_end = end

        def write(connection: sqlite3.Connection) -> None:
            if hard_state is not None:
                write_hard_state(connection, hard_state)
            if truncate_from:
                truncate(connection, truncate_from)
            if rows:
                # ``claim`` raises if the disk is too full. The *headroom* is space that normally stays free.
                self._journal.claim(sum([len(data) for _, _, data in rows]), may_use_headroom=may_use_headroom)
                if fast_parameters is None or not connection.execute(_INSERT_BEHIND, fast_parameters).rowcount:
                    append(connection, rows)

        # Every write is all or nothing. ``is_atomic`` only tells the journal that one statement makes all changes.
        self._dependent_writes.submit(partial(self._unless_damaged, write), done, is_atomic=is_single_insert)

    def compact(self, index: int, done: Done[None] | None = None) -> None:
        """Delete the entries up to ``index`` that the snapshot contains. The journal may delay this write."""

        def delete(connection: sqlite3.Connection) -> None:
            compact(connection, min(index, _end_of_snapshot(connection)))

        self._journal.submit(delete, done, may_wait=True)

    def load_now(self) -> StoredLog:
        """Read everything except the pieces of the snapshot. A damaged file gives an empty result. Blocks."""
        return self._journal.run(self._load)

    def reset(self, hard_state: StoredHardState, done: Done[None] | None = None) -> None:
        """Empty the file, for a node that the leader has removed from the group and is readmitting.

        ``hard_state`` has the leader's term, and a vote for the leader. The node's real vote in that term is lost, but
        a vote for a node that is the leader already does no harm.
        """

        def write(connection: sqlite3.Connection) -> None:
            for table in ("entries", "snapshot", "pieces"):
                connection.execute(f"DELETE FROM {table}")  # noqa: S608  # the names above
            write_hard_state(connection, hard_state)

        self._write_and_clear_damage(write, done)

    def bootstrap_new_group(self, group_id: bytes, node: str, done: Done[None] | None = None) -> None:
        """Make a restored file the only member of a new group, if no voter of the old group is left.

        The new ``group_id`` keeps members of the old group away. The file still contains the old configuration.
        """

        def write(connection: sqlite3.Connection) -> None:
            stored, _ = _verify_and_repair(connection)
            state = stored or StoredHardState(0, "", 0, group_id, node)
            write_hard_state(connection, StoredHardState(state.term + 1, "", state.commit, group_id, node))

        self._write_and_clear_damage(write, done)

    def _submit_dependent(self, work: Callable[[sqlite3.Connection], None], done: Done[None] | None) -> None:
        """Write in order: after a failure, the writes behind it fail too."""
        self._dependent_writes.submit(partial(self._unless_damaged, work), done)

    def _submit_independent(self, work: Callable[[sqlite3.Connection], None], done: Done[None] | None) -> None:
        """Write regardless of earlier failures. This node's own snapshots need that, to make room on a full disk."""
        self._journal.submit(partial(self._unless_damaged, work), done)

    def _unless_damaged(self, work: Callable[[sqlite3.Connection], None], connection: sqlite3.Connection) -> None:
        if self.is_damaged:
            raise JournalError(
                f"the Raft log {self._journal.path} is not usable ({self.damage}): wait until the leader has added "
                "this node again"
            )
        self._run_explaining_damage(work, connection)

    def _write_and_clear_damage(self, write: Callable[[sqlite3.Connection], None], done: Done[None] | None) -> None:
        """Execute a write that makes the file usable again."""
        # ``damage`` is cleared before the commit, so that the writes queued behind this one are accepted. If the write
        # fails, it is restored.
        before = self.damage

        def admit(connection: sqlite3.Connection) -> None:
            self._run_explaining_damage(write, connection)
            unmark(connection, [_WHOLE_FILE])
            self.damage = ""

        def on_done(value: None, error: Exception | None) -> None:
            if error is not None:
                self.damage = before
            if done is not None:
                done(value, error)

        self._dependent_writes.submit(admit, on_done)

    def _load(self, connection: sqlite3.Connection) -> StoredLog:
        return StoredLog(None, None, []) if self.is_damaged else self._run_explaining_damage(_read, connection)

    def _run_explaining_damage(self, read: Callable[[sqlite3.Connection], T], connection: sqlite3.Connection) -> T:
        try:
            return read(connection)
        except Unreadable as error:
            raise JournalError(
                f"the Raft log {self._journal.path} is not usable ({error}): restart the node, which checks the file"
            ) from error


class StoredLog(NamedTuple):
    """Everything except the pieces of the snapshot. ``entries`` are those after the snapshot."""

    hard_state: StoredHardState | None
    snapshot: StoredSnapshot | None
    entries: list[StoredEntries]


def _end_of_snapshot(connection: sqlite3.Connection) -> int:
    _, snapshot = read_snapshot(connection)
    return 0 if snapshot is None else snapshot.last_index


def _read(connection: sqlite3.Connection) -> StoredLog:
    _, snapshot = read_snapshot(connection)
    entries = read_entries(connection, 0 if snapshot is None else snapshot.last_index)
    hard_state, _ = read_and_repair_hard_state(connection)
    return StoredLog(hard_state, snapshot, entries)


def _verify_and_repair(connection: sqlite3.Connection) -> tuple[StoredHardState | None, bool]:
    """Check every row. Returns the result of ``read_and_repair_hard_state``. Raises ``Unreadable``."""
    _verify_pieces(connection)
    read_entries(connection, _end_of_snapshot(connection))
    return read_and_repair_hard_state(connection)


def _check_log(connection: sqlite3.Connection) -> list[JournalLoss]:
    """Mark the file if any part is damaged, and leave it unchanged until it is reset."""
    if read_marks(connection, parts=1):
        return []
    try:
        _, is_repaired = _verify_and_repair(connection)
    except Unreadable as error:
        mark_damaged(connection, [_WHOLE_FILE], str(error))
        return [JournalLoss("corrupt_log", f"{error}: this node will not vote until the Raft leader adds it again")]
    if is_repaired:
        return [JournalLoss("repaired_hard_state", "one of the two copies of the Raft term and vote was corrupt")]
    return []


# -- entries -----------------------------------------------------------------------------------------------------------
#
# A row (position, head, data) holds entries that were written together; a row for each entry took three times the
# CPU time. ``position`` is the index of the first; ``data`` has their sizes (u32 each), then their payloads. The
# CRC-32 of a row covers its position too, which detects a row in the wrong place.

ENTRIES_TABLE: Final = "CREATE TABLE entries (position INTEGER PRIMARY KEY, head BLOB NOT NULL, data BLOB NOT NULL)"
# A row's head has the term, kind and number of its entries, and the checksum.
_HEAD: Final = struct.Struct("<QBII")
# Beside the data, the checksum covers the position, term, kind and number.
_CHECKSUM_PREFIX: Final = struct.Struct("<QQBI")
_INSERT: Final = BulkStatement("INSERT INTO entries VALUES ", "(?, ?, ?)")
# This inserts a row only if the log ends with the given position and head. Nearly every write is this statement alone.
_INSERT_BEHIND: Final = (
    "INSERT INTO entries SELECT ?, ?, ? "
    "WHERE (SELECT position, head FROM entries ORDER BY position DESC LIMIT 1) = (?, ?)"
)
_SELECT_ROW_BEFORE: Final = "SELECT * FROM entries WHERE position < ? ORDER BY position DESC LIMIT 1"
_SIZE_BYTES: Final = 4


class StoredEntries(NamedTuple):
    """Consecutive entries of one term and kind, from the index ``first`` on.

    ``kind`` is Raft's ``EntryKind``, from 0 to 255.
    """

    first: int
    term: int
    kind: int
    payloads: list[bytes]

    @property
    def end(self) -> int:
        """The index after the last entry."""
        return self.first + len(self.payloads)


def _pack_entries(batch: StoredEntries) -> Row:
    first, term, kind, payloads = batch
    count = len(payloads)
    data = b"".join([struct.pack(f"<{count}I", *map(len, payloads)), *payloads])
    checksum = crc32(data, crc32(_CHECKSUM_PREFIX.pack(first, term, kind, count)))
    return first, _HEAD.pack(term, kind, count, checksum), data


def _end_of_row(position: int, head: bytes) -> int:
    """The index after the last entry of a row."""
    _term, _kind, count, _crc = _HEAD.unpack(head)
    return position + int(count)


def append(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Append rows to the log, which must end just before them. An empty log begins after the snapshot.

    If the log is empty, the rows may also begin before the snapshot's last entry, provided that they reach it. That
    happens when a failed write is repeated just after a snapshot has covered some of its entries.
    """
    first, _, _ = rows[0]
    stored = connection.execute("SELECT position, head FROM entries ORDER BY position DESC LIMIT 1").fetchall()
    expected = _end_of_row(*stored[0]) if stored else 0
    is_log_empty = not expected
    if is_log_empty:
        expected = 1 + _end_of_snapshot(connection)
        last_position, last_head, _ = rows[-1]
        if first <= expected <= _end_of_row(last_position, last_head):
            expected = first
    check(first == expected, f"expected to store Raft log entry {expected} next, but got entry {first}")
    _INSERT.run(connection, rows)


def truncate(connection: sqlite3.Connection, first: int) -> None:
    """Delete the entries from ``first`` on. Raises ``Unreadable`` if the row before them is damaged."""
    before = _row_before(connection, first)
    connection.execute("DELETE FROM entries WHERE position >= ?", (first,))
    if before is not None and before.end > first:
        # The cut goes through this row, so it is rewritten with the entries that stay.
        connection.execute("DELETE FROM entries WHERE position = ?", (before.first,))
        _INSERT.run(connection, [_pack_entries(before._replace(payloads=before.payloads[: first - before.first]))])


def compact(connection: sqlite3.Connection, last: int) -> None:
    """Delete the entries up to ``last``, except those that share a row with later ones."""
    connection.execute(
        "DELETE FROM entries WHERE position < (SELECT max(position) FROM entries WHERE position <= ?)", (last + 1,)
    )


def term_at(connection: sqlite3.Connection, index: int) -> int | None:
    """The term of an entry, or None if the log does not have it. Raises ``Unreadable``."""
    batch = _row_before(connection, index + 1)
    return batch.term if batch is not None and index < batch.end else None


def _row_before(connection: sqlite3.Connection, index: int) -> StoredEntries | None:
    """The last row that begins before this entry."""
    for position, head, data in connection.execute(_SELECT_ROW_BEFORE, (index,)).fetchall():
        batch = _unpack_entries(position, head, data)
        if batch is None:
            raise Unreadable(f"the Raft log entries from {position} onwards have checksum mismatches")
        return batch
    return None


def read_entries(connection: sqlite3.Connection, after: int) -> list[StoredEntries]:
    """The entries after ``after``, the snapshot's last one. Raises ``Unreadable`` if any is damaged or missing.

    A damaged row counts wherever it is, since it may have held entries that the snapshot does not contain.
    """
    batches = []
    damaged = []
    for position, head, data in connection.execute("SELECT * FROM entries ORDER BY position"):
        batch = _unpack_entries(position, head, data)
        if batch is None:
            damaged.append(position)
        elif batch.end > after + 1:
            in_snapshot = max(0, after + 1 - batch.first)
            batches.append(batch._replace(first=batch.first + in_snapshot, payloads=batch.payloads[in_snapshot:]))
    if damaged:
        raise Unreadable(
            f"the Raft log has checksum mismatches (rows: {len(damaged)}), the first at entry {damaged[0]}"
        )
    found = _join_batches(batches)
    lacks_beginning = bool(found) and found[0].first != after + 1
    has_gap = any(earlier.end != later.first for earlier, later in pairwise(found))
    if lacks_beginning or has_gap:
        raise Unreadable("entries of the Raft log are missing")
    if any(earlier.term > later.term for earlier, later in pairwise(found)):
        raise Unreadable("entries of the Raft log have lower terms than the entries before them")
    return found


def _join_batches(batches: Sequence[StoredEntries]) -> list[StoredEntries]:
    """Join consecutive batches of the same term and kind. The result reuses their lists of payloads."""
    joined = list(batches[:1])
    for batch in batches[1:]:
        last = joined[-1]
        if last.term == batch.term and last.kind == batch.kind and last.end == batch.first:
            last.payloads.extend(batch.payloads)
        else:
            joined.append(batch)
    return joined


def _unpack_entries(position: int, head: object, data: object) -> StoredEntries | None:
    if not (isinstance(head, bytes) and isinstance(data, bytes) and len(head) == _HEAD.size and position >= 0):
        return None
    term, kind, count, checksum = _HEAD.unpack(head)
    if crc32(data, crc32(_CHECKSUM_PREFIX.pack(position, term, kind, count))) != checksum:
        return None
    ends = list(accumulate(struct.unpack_from(f"<{count}I", data), initial=_SIZE_BYTES * count))
    return StoredEntries(position, term, kind, [data[start:end] for start, end in pairwise(ends)])


# -- term and vote -----------------------------------------------------------------------------------------------------
#
# They are stored twice, on separate pages: a node that forgets a term or a vote can vote twice, and then there can be
# two leaders at once.

_COPIES: Final = ("hard_state", "hard_state_copy")
HARD_STATE_TABLES: Final = tuple(
    f"CREATE TABLE {name} (id INTEGER PRIMARY KEY, state BLOB NOT NULL, checksum INTEGER NOT NULL)" for name in _COPIES
)
_READ: Final = tuple(f"SELECT state, checksum FROM {name}" for name in _COPIES)  # noqa: S608  # the two names above
_WRITE: Final = tuple(f"INSERT OR REPLACE INTO {name} VALUES (1, ?, ?)" for name in _COPIES)  # noqa: S608  # as above
# The term, the commit index, and the lengths of the vote and the group id. Those two follow, then the node's name.
_HARD_STATE_HEAD: Final = struct.Struct("<QQHH")


class StoredHardState(NamedTuple):
    """The state that a member must never lose: ``vote`` is the node that it voted for in ``term``, or "".

    ``commit`` is the index of a committed entry, as a hint. ``node`` is this node's name in the group ``group_id``.
    """

    term: int
    vote: str
    commit: int
    group_id: bytes
    node: str


def write_hard_state(connection: sqlite3.Connection, state: StoredHardState) -> None:
    vote = state.vote.encode()
    head = _HARD_STATE_HEAD.pack(state.term, state.commit, len(vote), len(state.group_id))
    body = head + vote + state.group_id + state.node.encode()
    for statement in _WRITE:
        connection.execute(statement, (body, crc32(body)))


def read_and_repair_hard_state(connection: sqlite3.Connection) -> tuple[StoredHardState | None, bool]:
    """The last state written, or None, and whether a damaged copy was restored from the other one.

    Raises ``Unreadable`` if both copies are damaged.
    """
    rows = [connection.execute(statement).fetchall() for statement in _READ]
    if not any(rows):
        return None, False
    copies = [_unpack_hard_state(*row[0]) if row else None for row in rows]
    sound = [copy for copy in copies if copy is not None]
    if not sound:
        raise Unreadable("both copies of the Raft term and vote are corrupt")
    best = max(sound, key=lambda state: (state.term, state.vote != "", state.commit))
    if copies == [best, best]:
        return best, False
    write_hard_state(connection, best)
    return best, True


def _unpack_hard_state(body: object, checksum: object) -> StoredHardState | None:
    if not isinstance(body, bytes) or crc32(body) != checksum:
        return None
    term, commit, vote_bytes, group_bytes = _HARD_STATE_HEAD.unpack_from(body)
    group_start = _HARD_STATE_HEAD.size + vote_bytes
    node_start = _HARD_STATE_HEAD.size + vote_bytes + group_bytes
    return StoredHardState(
        term,
        body[_HARD_STATE_HEAD.size : group_start].decode(),
        commit,
        body[group_start:node_start],
        body[node_start:].decode(),
    )


# -- snapshots ---------------------------------------------------------------------------------------------------------
#
# A new snapshot is written beside the present one, piece by piece, and replaces it in one transaction. If the node
# crashes before that transaction, the present snapshot is still there, and the next snapshot deletes the unfinished
# one. This node's own snapshot and the leader's may be written at the same time. So that their pieces never mix, the
# node's own snapshots have the number 1 or 2, and the leader's have 3 or 4.

_OWN_SNAPSHOT_NUMBERS: Final = (1, 2)
_INCOMING_SNAPSHOT_NUMBERS: Final = (3, 4)
# A piece is limited to this size, so that other writes never wait long for it.
MAX_PIECE_BYTES: Final = 1 << 20
SNAPSHOT_TABLES: Final = (
    "CREATE TABLE snapshot (number INTEGER PRIMARY KEY, head BLOB NOT NULL, checksum INTEGER NOT NULL)",
    "CREATE TABLE pieces (row INTEGER PRIMARY KEY, data BLOB NOT NULL, checksum INTEGER NOT NULL)",
)
Submit = Callable[[Callable[[sqlite3.Connection], None], Done[None] | None], None]

# A piece's row id has the piece's number in this many low bits, and the snapshot's number above them.
_PIECE_BITS: Final = 24
_COUNT_PIECES: Final = "SELECT count(*) FROM pieces WHERE row >= ? AND row < ?"
_DELETE_PIECES: Final = "DELETE FROM pieces WHERE row >= ? AND row < ?"
# The snapshot's number, last index, last term and count of pieces. The configuration follows.
_SNAPSHOT_HEAD: Final = struct.Struct("<QQQQ")


class StoredSnapshot(NamedTuple):
    """A snapshot of the state after the entry ``last_index``, in ``pieces`` pieces, with the group's members then."""

    last_index: int
    last_term: int
    configuration: bytes
    pieces: int


class _Draft:
    """Shares a new snapshot's number among its queued writes. It is 0 until ``_begin`` has run and chosen it."""

    number = 0


class SnapshotTable:
    """Writes one snapshot at a time, under one of two ``numbers``: the other one may belong to the present snapshot.

    For example, the present snapshot has the number 1. ``begin`` deletes any leftover pieces of 2, ``extend`` writes
    pieces under 2, and ``finish`` makes 2 the present snapshot and deletes the pieces of 1. Each of these only queues
    its private namesake, which runs on the journal's thread.

    For a leader's snapshot, ``submit`` is that of the log, so that writes after it fail if the snapshot does.
    """

    def __init__(self, journal: Journal, submit: Submit, numbers: tuple[int, int]) -> None:
        self._journal = journal
        self._submit = submit
        self._numbers = numbers
        self._pieces = 0
        self._draft = _Draft()

    def begin(self, done: Done[None] | None = None) -> None:
        """Begin a snapshot. An unfinished one is abandoned."""
        self._pieces = 0
        self._draft = _Draft()
        self._submit(partial(self._begin, self._draft), done)

    def append(self, data: bytes, done: Done[None] | None = None) -> None:
        """Write the next piece."""
        self.extend([data], {}, done)

    def extend(self, pieces: Sequence[bytes], values: Mapping[int, bytes], done: Done[None] | None = None) -> None:
        """Write the next pieces, together with their new large values."""
        check(max(map(len, pieces)) <= MAX_PIECE_BYTES, "a Raft snapshot chunk is larger than 1 MiB")
        first = self._pieces
        self._pieces += len(pieces)
        self._submit(partial(self._extend, self._draft, dict(enumerate(pieces, first)), values), done)

    def rewrite_now(self, piece: int, data: bytes, values: Mapping[int, bytes]) -> None:
        """Replace a piece of the present snapshot with an equivalent one that refers to these values. Blocks."""

        def write(connection: sqlite3.Connection) -> None:
            number, _ = read_snapshot(connection)
            _insert_pieces_and_values(self._journal, {_piece_row(number, piece): data}, values, connection)

        self._journal.run(write)

    def finish(self, last_index: int, last_term: int, configuration: bytes, done: Done[None] | None = None) -> None:
        """Make this the present snapshot, unless the present one is later.

        If the log does not have the snapshot's last entry, the log is too short or has diverged, and is deleted.
        """
        snapshot = StoredSnapshot(last_index, last_term, configuration, self._pieces)
        draft = self._draft
        self._draft = _Draft()
        self._submit(partial(self._finish, draft, snapshot), done)

    def piece(self, snapshot: StoredSnapshot, piece: int, done: Done[bytes]) -> None:
        """Read a piece, numbered from 0. ``done`` gets a ``JournalError`` if another snapshot has replaced this one."""
        self._journal.submit(lambda connection: self._piece(connection, snapshot, piece), done)

    def piece_now(self, snapshot: StoredSnapshot, piece: int) -> bytes:
        """Read a piece. Blocks."""
        return self._journal.run(lambda connection: self._piece(connection, snapshot, piece))

    def _begin(self, draft: _Draft, connection: sqlite3.Connection) -> None:
        present, _ = read_snapshot(connection)
        free = [number for number in self._numbers if number != present]
        for number in free:
            _delete_pieces(connection, number)
        draft.number = free[0]

    def _extend(
        self, draft: _Draft, pieces: Mapping[int, bytes], values: Mapping[int, bytes], connection: sqlite3.Connection
    ) -> None:
        check(draft.number, "a chunk was written to a Raft snapshot that was never started")
        rows = {_piece_row(draft.number, piece): data for piece, data in pieces.items()}
        # A snapshot may use the disk's last free space, because only a snapshot frees the space of deleted values.
        _insert_pieces_and_values(self._journal, rows, values, connection, may_use_headroom=True)

    def _finish(self, draft: _Draft, snapshot: StoredSnapshot, connection: sqlite3.Connection) -> None:
        number = draft.number
        ((count,),) = connection.execute(_COUNT_PIECES, _rows_of(number)).fetchall()
        check(
            number and count == snapshot.pieces,
            "a Raft snapshot was finished, but was never started or is missing chunks",
        )

        old_number, present = read_snapshot(connection)
        old_index = 0 if present is None else present.last_index
        old_term = 0 if present is None else present.last_term
        if old_index > snapshot.last_index:
            _delete_pieces(connection, number)
            return

        head = (
            _SNAPSHOT_HEAD.pack(number, snapshot.last_index, snapshot.last_term, snapshot.pieces)
            + snapshot.configuration
        )
        connection.execute("DELETE FROM snapshot")
        connection.execute("INSERT INTO snapshot VALUES (?, ?, ?)", (number, head, crc32(head)))
        _delete_pieces(connection, old_number)

        # The present snapshot's last entry may be gone from the log. Keep the log if the new snapshot ends with the
        # same entry.
        has_same_end = old_index == snapshot.last_index and old_term == snapshot.last_term
        if not has_same_end and term_at(connection, snapshot.last_index) != snapshot.last_term:
            connection.execute("DELETE FROM entries")

    def _piece(self, connection: sqlite3.Connection, snapshot: StoredSnapshot, piece: int) -> bytes:
        number, current = read_snapshot(connection)
        if current != snapshot:
            raise JournalError(
                f"the Raft snapshot at entry {snapshot.last_index} no longer exists: start again with the current "
                "snapshot"
            )
        return _read_piece(connection, _piece_row(number, piece))


def read_snapshot(connection: sqlite3.Connection) -> tuple[int, StoredSnapshot | None]:
    """The present snapshot with its number, or (0, None). Raises ``Unreadable``."""
    for number, head, checksum in connection.execute("SELECT number, head, checksum FROM snapshot").fetchall():
        if isinstance(head, bytes) and crc32(head) == checksum:
            stored_number, index, term, pieces = _SNAPSHOT_HEAD.unpack_from(head)
            if stored_number == number:
                return number, StoredSnapshot(index, term, head[_SNAPSHOT_HEAD.size :], pieces)
        raise Unreadable("the header of the Raft snapshot has a checksum mismatch")
    return 0, None


def _verify_pieces(connection: sqlite3.Connection) -> None:
    """Check every piece of the present snapshot, and every large value. Raises ``Unreadable``."""
    number, snapshot = read_snapshot(connection)
    for piece in range(0 if snapshot is None else snapshot.pieces):
        _read_piece(connection, _piece_row(number, piece))
    for value in _value_sizes(connection):
        _read_piece(connection, _VALUE_ROW_OFFSET + value)


def _read_piece(connection: sqlite3.Connection, row: int) -> bytes:
    for data, checksum in connection.execute("SELECT data, checksum FROM pieces WHERE row = ?", (row,)).fetchall():
        if isinstance(data, bytes) and _checksum(row, data) == checksum:
            return data
    piece = row % (1 << _PIECE_BITS)
    name = f"large value {row - _VALUE_ROW_OFFSET}" if row > _VALUE_ROW_OFFSET else f"chunk {piece}"
    raise Unreadable(f"{name} of the Raft snapshot is corrupt or missing")


def _delete_pieces(connection: sqlite3.Connection, number: int) -> None:
    connection.execute(_DELETE_PIECES, _rows_of(number))


def _piece_row(number: int, piece: int) -> int:
    return number << _PIECE_BITS | piece


def _rows_of(number: int) -> tuple[int, int]:
    """The first row id of a snapshot's pieces, and the id after its last possible one."""
    return _piece_row(number, 0), _piece_row(number + 1, 0)


def _checksum(row: int, data: bytes) -> int:
    return crc32(data, crc32(b"%d" % row))


# -- large values ------------------------------------------------------------------------------------------------------
#
# Large values are also rows of the table ``pieces``, with higher row ids than any snapshot's pieces. All snapshots
# share them. Writing the first large value raises the file's version.

# A value's row id is this offset plus its number.
_VALUE_ROW_OFFSET: Final = 1 << 32
_VERSION_WITH_VALUES: Final = 2
_INSERT_PIECES: Final = BulkStatement("INSERT OR REPLACE INTO pieces VALUES ", "(?, ?, ?)")
_DELETE_VALUES: Final = BulkStatement("DELETE FROM pieces WHERE row IN (", "?", ")")


class ValueTable:
    """The large values, by number. Reading a damaged or missing one fails with ``Unreadable``."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def write(self, values: Mapping[int, bytes], done: Done[None]) -> None:
        self._journal.submit(partial(_insert_pieces_and_values, self._journal, {}, values), done)

    def read(self, numbers: Sequence[int], done: Done[dict[int, bytes]]) -> None:
        self._journal.submit(partial(_read_values, numbers), done, is_atomic=True)

    def delete(self, numbers: Sequence[int], done: Done[int]) -> None:
        self._journal.remove(_DELETE_VALUES.run, [(_VALUE_ROW_OFFSET + number,) for number in numbers], done)

    def load_now(self) -> ValueIndex:
        """List the values, without reading them. Blocks."""
        run = self._journal.run
        return ValueIndex(run(_value_sizes), lambda number: run(partial(_read_values, [number]))[number])


def _insert_pieces_and_values(
    journal: Journal,
    pieces: Mapping[int, bytes],
    values: Mapping[int, bytes],
    connection: sqlite3.Connection,
    *,
    may_use_headroom: bool = False,
) -> None:
    rows = {**pieces, **{_VALUE_ROW_OFFSET + number: value for number, value in values.items()}}
    journal.claim(sum(map(len, rows.values())), may_use_headroom=may_use_headroom)
    _INSERT_PIECES.run(connection, [(row, data, _checksum(row, data)) for row, data in rows.items()])
    if values:
        connection.execute(f"PRAGMA user_version = {_VERSION_WITH_VALUES}")


def _read_values(numbers: Sequence[int], connection: sqlite3.Connection) -> dict[int, bytes]:
    try:
        return {number: _read_piece(connection, _VALUE_ROW_OFFSET + number) for number in numbers}
    except sqlite3.Error as error:
        if is_of_contents(error):
            raise Unreadable(f"SQLite reports corruption: {error}") from error
        raise


def _value_sizes(connection: sqlite3.Connection) -> dict[int, int]:
    rows = connection.execute("SELECT row, length(data) FROM pieces WHERE row > ?", (_VALUE_ROW_OFFSET,))
    return {row - _VALUE_ROW_OFFSET: size for row, size in rows}


_TABLES: Final = (META_TABLE, *HARD_STATE_TABLES, ENTRIES_TABLE, *SNAPSHOT_TABLES, MARKS_TABLE)
RAFT_FILE: Final = Schema("a replica of the Raft store", _TABLES, _check_log, parts=1, newest=_VERSION_WITH_VALUES)
