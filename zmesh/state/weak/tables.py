"""The weak store's file: rows for each key, and each shard's context (docs/design/11-state-files.md).

The keys are divided into *shards*. A shard's *context* lists all writes that the shard has ever seen.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

from zmesh.base.sqlite.files import (
    MARKS_TABLE,
    META_TABLE,
    JournalLoss,
    Schema,
    Unreadable,
    mark_damaged,
    read_marks,
    renew_id,
    unmark,
)
from zmesh.base.sqlite.journal import BulkStatement, DependentWrites, Done, Journal
from zmesh.errors import JournalError, check

SHARDS: Final = 64
# After a restore, every shard is ``incomplete`` for this reason.
RESTORED: Final = "it was restored from a copy"

_ITEMS_TABLE: Final = (
    "CREATE TABLE items (place BLOB PRIMARY KEY, blob BLOB NOT NULL, checksum INTEGER NOT NULL) WITHOUT ROWID"
)
_ALL: Final = "SELECT place, blob, checksum FROM items"
_LOAD: Final = "SELECT place, blob, checksum FROM items WHERE place >= ? AND place < ?"
_DROP: Final = "DELETE FROM items WHERE place >= ? AND place < ?"
_PUT: Final = BulkStatement("INSERT OR REPLACE INTO items VALUES ", "(?, ?, ?)")
_DELETE: Final = BulkStatement("DELETE FROM items WHERE place IN (", "?", ")")
_BLOB_CRC_BITS: Final = 32
_VERSION_WITH_SPLIT_SHARDS: Final = 2  # A file gets this version with its first split shard.

# A row key (column ``place``) is one byte for the shard, followed by the key, such as ``b"\x05visits"``. The row
# ``b"\x05"`` holds the context of shard 5. A *split* shard stores its context in one row per writer instead.
_Row = tuple[bytes, bytes, int]


class ShardChange(NamedTuple):
    """Changes of a shard: its new context, and the new blob of each changed key (None: the key was removed)."""

    shard: int
    context: bytes
    items: Mapping[str, bytes | None]
    is_split: bool = False  # Some of the ``items`` are entries of the context. Their keys begin with NUL.


class StoredShard(NamedTuple):
    """A stored shard. If nothing is stored, its context is empty."""

    context: bytes
    items: dict[str, bytes]


class Shards:
    """The tables of a journal of the kind ``SHARDS_FILE``. Creating this blocks. Afterwards, one thread may call it.

    ``incomplete`` has the shards that may have lacked acknowledged data at the start, with the reasons. Such a shard
    must not answer for a quorum until it has synchronised with one, and ``mark_complete`` was called.
    ``journal.journal_id`` is part of the name under which this node writes.

    A write that is in a shard's context, but has no item, counts as removed. So a damaged row must not simply be left
    out: all other replicas would remove an item that is only unreadable here. Instead, opening the file drops the whole
    shard of a damaged row. In the same transaction the file gets a new id, because the counter that numbered this
    node's writes in the shard is lost too.

    Writes are ``DependentWrites``: after one has failed, all later ones fail too.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._writes = DependentWrites(journal)
        # A *mark* is the stored reason why one shard is incomplete. It is unrelated to the file's ``marker``.
        self.incomplete = journal.run(lambda connection: read_marks(connection, SHARDS))
        # The marker is empty if ``write_marker`` has stored none, or if it is damaged.
        self.marker = journal.run(_read_marker)

    def write_marker(self, marker: bytes, done: Done[None] | None = None) -> None:
        """Replace the ``DiskMarker``, a few bytes about the file itself."""

        def write(connection: sqlite3.Connection) -> None:
            connection.execute("INSERT OR REPLACE INTO meta VALUES ('note', ?, ?)", (marker, crc32(marker)))

        self._journal.submit(write, done)

    def store(self, changes: Iterable[ShardChange], done: Done[None] | None = None) -> None:
        """Store changes of any number of shards, all or none."""
        self._writes.submit(self._task_to_store(changes), done)

    def store_now(self, changes: Iterable[ShardChange]) -> None:
        """Like ``store``, while no other write is under way. Blocks. Raises ``JournalError``."""
        self._journal.run(self._task_to_store(changes))

    def _task_to_store(self, changes: Iterable[ShardChange]) -> Callable[[sqlite3.Connection], None]:
        put: list[_Row] = []
        gone: list[tuple[bytes]] = []
        is_any_split = False
        for shard, context, items, is_split in changes:
            is_any_split = is_any_split or is_split
            prefix = _shard_prefix(shard)
            put.append(_pack_row(prefix, context))
            for key, blob in items.items():
                row_key = prefix + key.encode()
                check(len(row_key) > 1, "a key is empty")
                if blob is None:
                    gone.append((row_key,))
                else:
                    put.append(_pack_row(row_key, blob))

        def write(connection: sqlite3.Connection) -> None:
            _DELETE.run(connection, gone)  # Delete first, to make room for the new rows.
            # ``claim`` raises if the disk has no room for the new items. The rows of contexts do not count: after the
            # shard's byte, their row keys have either nothing or NUL.
            added = sum(len(row_key) + len(blob) for row_key, blob, _checksum in put if row_key[1:2] > b"\0")
            if added:
                self._journal.claim(added)
            _PUT.run(connection, put)
            if is_any_split:
                (version,) = connection.execute("PRAGMA user_version").fetchone()
                if version < _VERSION_WITH_SPLIT_SHARDS:
                    connection.execute(f"PRAGMA user_version = {_VERSION_WITH_SPLIT_SHARDS}")

        return write

    def drop(self, shard: int, context: bytes | None, done: Done[None] | None = None) -> None:
        """Delete a shard's items, and replace its context. None deletes that too.

        The new context must contain this node's own counter, so that the node can write to the shard again under the
        same id.
        """
        remaining_rows = [] if context is None else [_pack_row(_shard_prefix(shard), context)]

        def write(connection: sqlite3.Connection) -> None:
            connection.execute(_DROP, _bounds(shard))
            _PUT.run(connection, remaining_rows)

        self._writes.submit(write, done)

    def mark_complete(self, shards: Iterable[int], done: Done[None] | None = None) -> None:
        """Remove the marks of shards whose missing data was stored before this call."""
        whole = list(shards)
        self._writes.submit(lambda connection: unmark(connection, whole), done)

    def load_now(self, shard: int) -> StoredShard:
        """Read a shard. Blocks."""
        return self._journal.run(lambda connection: self._load(connection, shard))

    def _load(self, connection: sqlite3.Connection, shard: int) -> StoredShard:
        context = b""
        items = {}
        for row_key, blob, checksum in connection.execute(_LOAD, _bounds(shard)):
            if not _is_intact(row_key, blob, checksum):
                raise JournalError(
                    f"shard {shard} of {self._journal.path} was corrupted while it was open: restart the node"
                )
            if len(row_key) == 1:
                context = blob
            else:
                items[row_key[1:].decode()] = blob
        return StoredShard(context, items)


def _read_marker(connection: sqlite3.Connection) -> bytes:
    rows = connection.execute("SELECT value, checksum FROM meta WHERE name = 'note'")
    return next((value for value, checksum in rows if isinstance(value, bytes) and crc32(value) == checksum), b"")


def _shard_prefix(shard: int) -> bytes:
    check(0 <= shard < SHARDS, "a shard number is outside the range 0 to 63")
    return bytes((shard,))


def _bounds(shard: int) -> tuple[bytes, bytes]:
    return _shard_prefix(shard), bytes((shard + 1,))


def _pack_row(row_key: bytes, blob: bytes) -> _Row:
    """Build a row with its checksum: 31 bits of the row key's CRC-32, and the CRC-32 of row key and blob.

    The row key has its own checksum so that the shard of a damaged blob is still known. Most damage is in blobs.
    """
    key_crc = crc32(row_key)
    return row_key, blob, ((key_crc >> 1) << _BLOB_CRC_BITS) | crc32(blob, key_crc)


def _is_intact(row_key: object, blob: object, checksum: object) -> bool:
    if not (isinstance(row_key, bytes) and isinstance(blob, bytes)):
        return False
    key_crc = crc32(row_key)  # ``_pack_row`` is inlined here, because this runs for every row of the file.
    return (((key_crc >> 1) << _BLOB_CRC_BITS) | crc32(blob, key_crc)) == checksum


def has_intact_key(row_key: object, checksum: object) -> bool:
    """Whether the row was stored under this key, even if its blob is damaged."""
    if not (isinstance(row_key, bytes) and isinstance(checksum, int)):
        return False
    return crc32(row_key) >> 1 == checksum >> _BLOB_CRC_BITS


def _find_damaged_shards(rows: Iterator[tuple[Any, Any, Any]]) -> tuple[dict[int, None], int]:
    """Find the shards with damaged rows, and count those rows. Raises ``Unreadable``.

    If a row's key is damaged too, its shard lies between those of its neighbours.
    """
    shards: dict[int, None] = {}
    count = 0
    last_intact_key = b"\0"
    follows_damaged_key = False
    for row_key, blob, checksum in rows:
        is_intact = _is_intact(row_key, blob, checksum)
        if not is_intact:
            count += 1
        if not is_intact and not has_intact_key(row_key, checksum):
            follows_damaged_key = True
            continue
        if row_key < last_intact_key:
            raise Unreadable("the keys in the shared state file are out of order")
        # The first byte of a row key is its shard's number.
        if follows_damaged_key:
            shards |= dict.fromkeys(range(last_intact_key[0], row_key[0] + 1))
        if not is_intact:
            shards[row_key[0]] = None
        last_intact_key = row_key
        follows_damaged_key = False
    if follows_damaged_key:
        shards |= dict.fromkeys(range(last_intact_key[0], SHARDS))
    return shards, count


def _drop_damaged_shards(connection: sqlite3.Connection) -> list[JournalLoss]:
    """Drop all shards that have a damaged row.

    Rows are ordered by shard and key. If a flipped bit breaks that order, SQLite's own check does not notice it, and
    its searches fail. So if any row is damaged, the whole table is written again.
    """
    shards, count = _find_damaged_shards(connection.execute(_ALL))
    if not count:
        return []
    rows = connection.execute(_ALL).fetchall()
    kept = [
        (row_key, blob, checksum)
        for row_key, blob, checksum in rows
        if _is_intact(row_key, blob, checksum) and row_key[0] not in shards
    ]
    connection.execute("DELETE FROM items")
    _PUT.run(connection, kept)
    mark_damaged(connection, shards, "it was corrupt, and was dropped")
    renew_id(connection)
    names = ", ".join(map(str, shards))
    return [JournalLoss("corrupt_shard", f"checksum mismatches (rows: {count}); dropped shards: {names}", len(shards))]


_TABLES: Final = (META_TABLE, _ITEMS_TABLE, MARKS_TABLE)
SHARDS_FILE: Final = Schema(
    "replicated state (CRDTs)", _TABLES, _drop_damaged_shards, parts=SHARDS, newest=_VERSION_WITH_SPLIT_SHARDS
)
