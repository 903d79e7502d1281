"""The table of dead letters: messages that no handler could handle, kept with the reason for later inspection.

Each dead letter has a number of its own, in the column ``letter``. The columns ``row``, ``head`` and ``payload`` hold
the message as the inbox stores it (``rows.py``), so a replay can put it back unchanged. ``failure`` holds the error,
its time and the number of attempts. A row with a wrong checksum is *set aside*: it is moved to the table ``damaged``.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple
from zlib import crc32

from zmesh.base.sqlite.files import keep_damaged
from zmesh.messaging.durable.storage.message_table import (
    MessageJournal,
)
from zmesh.messaging.durable.storage.rows import (
    CHECKSUM_BYTES,
    NUMBER_BITS,
    StoredSpan,
    pack_row,
    unpack_head,
    unpack_row,
)

# A handler's error has the same limit on the wire.
MAX_ERROR_CHARACTERS: Final = 4096
# The column ``failure`` begins with the letter, the row, the time and the attempts. The error and a CRC-32 follow.
_FAILURE: Final = struct.Struct("<QQqI")


class FailedAttempts(NamedTuple):
    """The reason why a message is a dead letter. ``failed_ms`` is in ms since 1970. A denied one has 0 attempts."""

    error: str
    failed_ms: int
    attempts: int
    # The time of the sender's revocation, if that is the reason. It is stored among the message's headers.
    revoked_ms: int | None = None


class NewDeadLetter(NamedTuple):
    """A message that is about to become a dead letter, by its span's row and its number."""

    row: int
    number: int
    failure: FailedAttempts
    # This many following messages become dead letters too.
    more: int = 0


class LetterHead(NamedTuple):
    """A dead letter without its payload."""

    letter: int
    span: StoredSpan
    failure: FailedAttempts


def count_dead_letters(connection: sqlite3.Connection) -> int:
    (count,) = connection.execute("SELECT count(*) FROM dead_letters").fetchone()
    return int(count)


class DeadLetterTable:
    """The table of dead letters. Its methods are called in tasks of the journal's thread."""

    def __init__(self, journal: MessageJournal) -> None:
        self.journal = journal
        self._last_letter = 0

    def begin(self, connection: sqlite3.Connection) -> None:
        """Read the last number, so that none is used twice while the journal is open. Call this first."""
        rows = connection.execute("SELECT coalesce(max(letter), 0) FROM dead_letters").fetchall()
        (self._last_letter,) = rows[0]

    def add(
        self, connection: sqlite3.Connection, row: int, head: bytes, payload: bytes, failure: FailedAttempts
    ) -> int:
        """Store a message as a dead letter, and return the letter's number. ``row`` is its row in the inbox."""
        self._last_letter += 1
        packed = _pack_failure(self._last_letter, row, failure)
        connection.execute(
            "INSERT INTO dead_letters VALUES (?, ?, ?, ?, ?)", (self._last_letter, row, head, payload, packed)
        )
        return self._last_letter

    def is_unsent(self, connection: sqlite3.Connection, letter: int) -> bool:
        """Whether a letter is an outgoing message of this node. Only such a letter names the receiver's node."""
        found = connection.execute("SELECT row, head FROM dead_letters WHERE letter = ?", (letter,)).fetchone()
        span = None if found is None else unpack_head(*found)
        return span is not None and bool(span.node)

    def heads(self, connection: sqlite3.Connection, letters: Iterable[int] | None = None) -> list[LetterHead]:
        """Read these dead letters, or all of them from the oldest on. Damaged rows are set aside."""
        if letters is None:
            rows = connection.execute("SELECT letter, row, head, failure FROM dead_letters ORDER BY letter").fetchall()
        else:
            query = "SELECT letter, row, head, failure FROM dead_letters WHERE letter = ?"
            rows = [row for letter in dict.fromkeys(letters) for row in connection.execute(query, (letter,)).fetchall()]
        found = []
        for letter, row, head, packed_failure in rows:
            span = unpack_head(row, head)
            failure = unpack_failure(letter, row, packed_failure)
            if span is None or failure is None:
                self._set_aside(connection, letter)
            else:
                found.append(LetterHead(letter, span, failure))
        return found

    def rows_between(self, connection: sqlite3.Connection, first_row: int, last_row: int) -> list[tuple[int, int]]:
        """Return (letter, row) for the dead letters that had one of these rows in the inbox."""
        query = "SELECT letter, row FROM dead_letters WHERE row BETWEEN ? AND ?"
        return connection.execute(query, (first_row, last_row)).fetchall()

    def read(self, connection: sqlite3.Connection, letters: Iterable[int]) -> list[StoredSpan]:
        """The messages of these letters with their payloads. Missing and damaged ones are left out."""
        query = "SELECT row, head, payload FROM dead_letters WHERE letter = ?"
        found = [connection.execute(query, (letter,)).fetchone() for letter in letters]
        spans = [unpack_row(*row) for row in found if row is not None]
        return [span for span in spans if span is not None]

    def store_expiries(self, connection: sqlite3.Connection, expiries: Mapping[str, int]) -> None:
        """Update the expiry times of dead letters. ``expiries`` maps message ids to their new ``expires_ms``."""
        for letter, listed, _ in self.heads(connection):
            if listed.expires_ms and listed.message_id in expiries:
                for span in self.read(connection, [letter]):
                    span.expires_ms = expiries[span.message_id]
                    sequence_id = span.row >> NUMBER_BITS
                    _, head, _ = pack_row(sequence_id, span)
                    connection.execute("UPDATE dead_letters SET head = ? WHERE letter = ?", (head, letter))

    def take(self, connection: sqlite3.Connection, letter: int) -> tuple[int, bytes, bytes] | None:
        """Remove a letter. Returns its (row number, head, payload), or None if the letter is missing or damaged."""
        query = "SELECT row, head, payload, failure FROM dead_letters WHERE letter = ?"
        for row, head, payload, failure in connection.execute(query, (letter,)).fetchall():
            if unpack_row(row, head, payload) is None or unpack_failure(letter, row, failure) is None:
                self._set_aside(connection, letter)
                return None
            connection.execute("DELETE FROM dead_letters WHERE letter = ?", (letter,))
            return row, head, payload
        return None

    def purge(self, connection: sqlite3.Connection, letters: Iterable[int] | None) -> int:
        """Delete these letters, or all for None. Returns the number of deleted ones."""
        if letters is None:
            return connection.execute("DELETE FROM dead_letters").rowcount
        parameters = ((letter,) for letter in letters)
        return max(0, connection.executemany("DELETE FROM dead_letters WHERE letter = ?", parameters).rowcount)

    def _set_aside(self, connection: sqlite3.Connection, letter: int) -> None:
        query = "SELECT row, head, payload FROM dead_letters WHERE letter = ?"
        for row, head, payload in connection.execute(query, (letter,)).fetchall():
            self.journal.report_loss(keep_damaged(connection, "dead_letters", row, head, payload))
        connection.execute("DELETE FROM dead_letters WHERE letter = ?", (letter,))


def _pack_failure(letter: int, row: int, failure: FailedAttempts) -> bytes:
    text = failure.error[:MAX_ERROR_CHARACTERS].encode(errors="replace")
    body = _FAILURE.pack(letter, row, failure.failed_ms, failure.attempts) + text
    return body + crc32(body).to_bytes(CHECKSUM_BYTES, "little")


def unpack_failure(letter: int, row: object, packed: object) -> FailedAttempts | None:
    if not isinstance(packed, bytes) or len(packed) < _FAILURE.size + CHECKSUM_BYTES:
        return None
    body = packed[:-CHECKSUM_BYTES]
    if crc32(body) != int.from_bytes(packed[-CHECKSUM_BYTES:], "little"):
        return None
    own_letter, own_row, failed_ms, attempts = _FAILURE.unpack_from(body)
    if (own_letter, own_row) != (letter, row):
        return None
    return FailedAttempts(body[_FAILURE.size :].decode(), failed_ms, attempts)
