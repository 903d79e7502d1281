"""``ReassignedTable``: the sender's record of the work items that it has taken from one agent and given to another.

It has one row for each sequence, ``reassigned:<agent>:<priority>``, in the journal's key-value table ``meta``. The
value is the time of the last change, in eight big-endian bytes, and a MessagePack list of ``NumberRange``.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from functools import partial
from typing import Final
from zlib import crc32

from msgspec import msgpack

from zmesh.base.sqlite.journal import Done
from zmesh.messaging.durable.storage.message_table import MessageJournal

# Beyond this many sequences, those with the oldest changes are forgotten. Their stale dead letters then stay.
MAX_SEQUENCES: Final = 10_000
_TIME_BYTES: Final = 8
_FORGET_OLDEST: Final = (
    "DELETE FROM meta WHERE name IN "
    "(SELECT name FROM meta WHERE name GLOB 'reassigned:*' ORDER BY value DESC LIMIT -1 OFFSET ?)"
)

# The id of the process that numbered some messages, and their first and last numbers.
NumberRange = tuple[int, int, int]
_ranges_decoder: Final = msgpack.Decoder(list[NumberRange])


class ReassignedTable:
    """Methods return at once, and the journal calls ``done`` after the commit."""

    def __init__(self, journal: MessageJournal, max_ranges: int) -> None:
        """Each sequence (agent, priority) keeps its ``max_ranges`` highest ranges."""
        self._max_ranges = max_ranges
        self._journal = journal

    def add(
        self, sequence: tuple[int, int], ranges: list[NumberRange], wall_ms: int, done: Done[list[NumberRange]]
    ) -> None:
        """Record that these messages were reassigned. ``done`` gets all ranges of the sequence."""
        name = _name_of(sequence)

        def write(connection: sqlite3.Connection) -> list[NumberRange]:
            earlier = _read(name, connection)
            latest = _merged([*earlier, *ranges])[-self._max_ranges :]
            value = max(0, wall_ms).to_bytes(_TIME_BYTES) + msgpack.encode(latest)
            connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", (name, value, _checksum(name, value)))
            if not earlier:
                connection.execute(_FORGET_OLDEST, (MAX_SEQUENCES,))
            return latest

        self._journal.submit(write, done)

    def read(self, sequence: tuple[int, int], done: Done[list[NumberRange]]) -> None:
        self._journal.submit(partial(_read, _name_of(sequence)), done)


def _name_of(sequence: tuple[int, int]) -> str:
    to_agent, priority = sequence
    return f"reassigned:{to_agent}:{priority}"


def _checksum(name: str, value: bytes) -> int:
    return crc32(name.encode() + value)


def _read(name: str, connection: sqlite3.Connection) -> list[NumberRange]:
    """Read a row. A damaged one counts as empty, so that no dead letter is deleted because of it."""
    for value, checksum in connection.execute("SELECT value, checksum FROM meta WHERE name = ?", (name,)).fetchall():
        if isinstance(value, bytes) and _checksum(name, value) == checksum:
            return _ranges_decoder.decode(value[_TIME_BYTES:])
    return []


def _merged(ranges: Iterable[NumberRange]) -> list[NumberRange]:
    """Sort ranges by their first numbers, and join the adjacent or overlapping ones of the same producer."""
    merged: list[NumberRange] = []
    for first, last, producer_id in sorted((first, last, producer_id) for producer_id, first, last in ranges):
        if merged:
            previous_producer, previous_first, previous_last = merged[-1]
            if previous_producer == producer_id and first <= previous_last + 1:
                merged[-1] = producer_id, previous_first, max(previous_last, last)
                continue
        merged.append((producer_id, first, last))
    return merged
