"""``BookmarkTable``: the bookmarks that a trustee stores for other nodes.

A *bookmark* says how far an ephemeral node has handled one sequence: the messages from one sender's journal to one
agent at one priority. A *trustee* is a permanent node that keeps bookmarks for senders that are down.

Each bookmark is a row of the journal's ``meta`` table. The row's name is
``bookmark:<journal id>:<agent id>:<priority>``, with both ids in hexadecimal. Its value is an 8-byte serial number,
followed by the bookmark as MessagePack.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import partial
from typing import Final
from zlib import crc32

from msgspec import msgpack

from zmesh.base.process.loop import wait_for_callback
from zmesh.messaging.durable.storage.message_table import MessageJournal
from zmesh.messaging.protocol.durable.codec import Bookmark

MAX_STORED_BYTES: Final = 4 * 1024 * 1024  # This is room for about 60,000 sequences. The oldest are deleted first.
_SERIAL_BYTES: Final = 8
_NEWEST: Final = "SELECT max(value) FROM meta WHERE name GLOB 'bookmark:*' AND typeof(value) = 'blob'"
# This statement adds up the sizes from the newest bookmark to the oldest, and deletes those beyond the limit.
_PRUNE: Final = (
    "DELETE FROM meta WHERE name IN (SELECT name FROM (SELECT name, sum(length(value)) OVER (ORDER BY value DESC) "
    "AS total FROM meta WHERE name GLOB 'bookmark:*') WHERE total > ?)"
)


class BookmarkTable:
    """The furthest bookmark of each sequence, in rows of ``meta``. All methods raise ``JournalError``.

    A value begins with the serial number of its transaction, so values sort by age. A damaged row counts as missing.
    """

    def __init__(self, journal: MessageJournal, max_bytes: int = MAX_STORED_BYTES) -> None:
        self._journal = journal
        self._max_bytes = max_bytes

    async def store(self, bookmarks: Sequence[Bookmark]) -> None:
        """Store each bookmark, unless its sequence has a more advanced one. Then enforce the size limit."""

        def write(connection: sqlite3.Connection) -> None:
            (newest,) = connection.execute(_NEWEST).fetchone()
            serial = int.from_bytes((newest or b"")[:_SERIAL_BYTES]) + 1
            for bookmark in bookmarks:
                name = _name_of(bookmark)
                known = _read(connection, name)
                # All messages up to the number ``ended`` need no further attempt.
                if known is None or known.ended <= bookmark.ended:
                    value = serial.to_bytes(_SERIAL_BYTES) + msgpack.encode(bookmark)
                    row = name, value, crc32(name.encode() + value)
                    connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)
            connection.execute(_PRUNE, (self._max_bytes,))

        await wait_for_callback(partial(self._journal.submit, write))

    async def find(self, wanted: Bookmark) -> Bookmark | None:
        """The stored bookmark of the same sequence."""
        return await wait_for_callback(partial(self._journal.submit, partial(_read, name=_name_of(wanted))))


def _name_of(bookmark: Bookmark) -> str:
    return f"bookmark:{bookmark.journal_id.hex()}:{bookmark.to_agent:x}:{bookmark.priority}"


def _read(connection: sqlite3.Connection, name: str) -> Bookmark | None:
    """Return the bookmark in the one row with this name, or None if that row is missing or damaged."""
    for value, checksum in connection.execute("SELECT value, checksum FROM meta WHERE name = ?", (name,)).fetchall():
        if isinstance(value, bytes) and crc32(name.encode() + value) == checksum:
            return msgpack.decode(value[_SERIAL_BYTES:], type=Bookmark)
    return None
