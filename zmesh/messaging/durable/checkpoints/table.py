"""``CheckpointTable``: the checkpoints that a witness stores for other nodes."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import partial
from typing import Final
from zlib import crc32

from msgspec import msgpack

from zmesh.base.process.loop import wait_for_callback
from zmesh.messaging.durable.tables import MessageJournal
from zmesh.messaging.protocol.frames import Checkpoint

MAX_STORED_BYTES: Final = 4 * 1024 * 1024  # This is room for about 60,000 sequences. The oldest are deleted first.
_SERIAL_BYTES: Final = 8
_NEWEST: Final = "SELECT max(value) FROM meta WHERE name GLOB 'checkpoint:*' AND typeof(value) = 'blob'"
_PRUNE: Final = (
    "DELETE FROM meta WHERE name IN (SELECT name FROM (SELECT name, sum(length(value)) OVER (ORDER BY value DESC) "
    "AS total FROM meta WHERE name GLOB 'checkpoint:*') WHERE total > ?)"
)


class CheckpointTable:
    """The furthest checkpoint of each sequence, in rows of ``meta``. All methods raise ``JournalError``.

    A value begins with the serial number of its transaction, so values sort by age. A damaged row counts as missing.
    """

    def __init__(self, journal: MessageJournal, max_bytes: int = MAX_STORED_BYTES) -> None:
        self._journal = journal
        self._max_bytes = max_bytes

    async def store(self, checkpoints: Sequence[Checkpoint]) -> None:
        def write(connection: sqlite3.Connection) -> None:
            (newest,) = connection.execute(_NEWEST).fetchone()
            serial = int.from_bytes((newest or b"")[:_SERIAL_BYTES]) + 1
            for checkpoint in checkpoints:
                name = _name_of(checkpoint)
                known = _read(connection, name)
                if known is None or known.ended <= checkpoint.ended:
                    value = serial.to_bytes(_SERIAL_BYTES) + msgpack.encode(checkpoint)
                    row = name, value, crc32(name.encode() + value)
                    connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)
            connection.execute(_PRUNE, (self._max_bytes,))

        await wait_for_callback(partial(self._journal.submit, write))

    async def find(self, wanted: Checkpoint) -> Checkpoint | None:
        """The stored checkpoint of the same sequence."""
        return await wait_for_callback(partial(self._journal.submit, partial(_read, name=_name_of(wanted))))


def _name_of(checkpoint: Checkpoint) -> str:
    return f"checkpoint:{checkpoint.journal_id.hex()}:{checkpoint.to_agent:x}:{checkpoint.priority}"


def _read(connection: sqlite3.Connection, name: str) -> Checkpoint | None:
    for value, checksum in connection.execute("SELECT value, checksum FROM meta WHERE name = ?", (name,)).fetchall():
        if isinstance(value, bytes) and crc32(name.encode() + value) == checksum:
            return msgpack.decode(value[_SERIAL_BYTES:], type=Checkpoint)
    return None
