"""Durable messages on the disk: outgoing ones, received ones, and dead letters.

``OutboxTable`` and ``InboxTable`` are the interface to the journal, whose schema is at the end of this module. They
are built from the parts in ``storage/`` (docs/design/04-durable-messages.md).

The journal is an SQLite file. A *sequence* is the numbered messages from one journal to one agent at one priority. Each
row holds a *span*, which is a run of consecutive messages of a sequence. A *producer* is the process that numbered a
message.

Each sequence has an integer id. A row's primary key has that id in its upper bits, and the number of the span's last
message in its lower ``NUMBER_BITS``. So the rows of a sequence are adjacent and in order. An integer named ``row`` is
such a key, whereas ``pack_row`` returns a whole ``Row``: (key, head, payloads). The *head* is the span's metadata.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Protocol
from zlib import crc32

from msgspec.structs import replace

from zmesh.base.model import Encoding, MessagePriority, MessageType
from zmesh.base.public import exported_from
from zmesh.base.sqlite.files import JOURNAL_ID_BYTES, META_TABLE, JournalLoss, Schema
from zmesh.base.sqlite.journal import BulkStatement, Done, Journal, Row
from zmesh.errors import check
from zmesh.messaging.durable.headers import REVOKED_HEADER, with_header
from zmesh.messaging.durable.storage.dead_letters import (
    DeadLetterTable,
    FailedAttempts,
    LetterHead,
    NewDeadLetter,
    count_dead_letters,
)
from zmesh.messaging.durable.storage.message_table import (
    MAX_ROW,
    MAX_SEQUENCES,
    SEQUENCE_TABLES,
    LastNumbers,
    MessageJournal,
    MessageTable,
    ProducerTable,
    SequenceEnd,
    SequenceNumbers,
)
from zmesh.messaging.durable.storage.rows import (
    MAX_NUMBER,
    NUMBER_BITS,
    StoredSpan,
    number_of,
    pack_row,
    part_of,
)
from zmesh.messaging.durable.storage.sender_epochs import ProducerHistory

SCANNED_ROWS: Final = 1024


class SpanTable:
    """The base class of ``OutboxTable`` and ``InboxTable``."""

    def __init__(self, journal: MessageJournal, table: str, max_sequences: int) -> None:
        self.journal = journal
        self._table = MessageTable(journal, table, max_sequences)
        self._sequences = self._table.sequences
        journal.run(self._table.prepare)
        # This records which producer has numbered which messages. New rows are written through its ``store``, so that
        # they are committed in the same transaction as that record.
        self._producers = ProducerTable(journal, table, self._sequences)

    def payloads(self, rows: Iterable[int], done: Done[dict[int, list[bytes]]]) -> None:
        """Read the payloads of rows. Rows missing from the result were deleted, or are damaged and reported."""
        requested = list(rows)
        self.journal.submit(lambda connection: self._table.payloads(connection, requested), done)

    def store_expiries(self, spans: Iterable[StoredSpan], done: Done[None]) -> None:
        """Write the ``expires_ms`` of these spans to their rows, if those still exist."""
        expiries = {span.row: span.expires_ms for span in spans}

        def write(connection: sqlite3.Connection) -> None:
            for row, expires_ms in expiries.items():
                span = self._table.undamaged_span(connection, row)
                if span is not None:
                    span.expires_ms = expires_ms
                    self._table.replace(connection, span)

        self.journal.submit(write, done)


# -- outgoing messages, until the receiving node has stored them -------------------------------------------------------

_OUTBOX_KEY: Final = struct.Struct("<QB")


class OutboxTable(SpanTable):
    """The tables of outgoing messages, for one thread. Creating this blocks, as it reads the sequences' numbers.

    ``last_numbers`` has the number after which each sequence (to_agent, priority) continues. Methods with ``done``
    return at once, and the journal calls ``done`` after the commit.
    """

    def __init__(self, journal: MessageJournal, wall_ms: int = 0, max_sequences: int = MAX_SEQUENCES) -> None:
        """Open the table. The numbers of all sequences continue after ``wall_ms``, the present time.

        Starting from the time protects a file that was restored from a backup, and has therefore forgotten the numbers
        used since. The time in milliseconds is usually higher than those numbers. No message then has to be renumbered.
        """
        super().__init__(journal, "outbox", max_sequences)
        # An implausibly late clock is ignored, because it would use up the numbers.
        begin = wall_ms if wall_ms < MAX_NUMBER // 2 else 0
        self.last_numbers = LastNumbers[tuple[int, int]](self._sequences, _OUTBOX_KEY, begin)

    def append(self, spans: Sequence[StoredSpan], done: Done[None] | None = None) -> None:
        """Store messages, all or none. In each sequence numbers must ascend, also between calls."""
        rows = list(map(pack_row, self._record_numbers(spans), spans, strict=True))
        self._producers.store(self._table.insert, rows, done)

    def move(self, old_rows: Sequence[int], spans: Sequence[StoredSpan], done: Done[None]) -> None:
        """Like ``append``, and delete rows in the same transaction. This also works on a full disk."""
        rows = list(map(pack_row, self._record_numbers(spans), spans, strict=True))

        def move(connection: sqlite3.Connection, _: Sequence[Row]) -> None:
            self._table.delete(connection, old_rows)
            self._table.insert(connection, rows)

        self._producers.store(move, (), done)

    def heads(self, sequence: tuple[int, int], after: int, limit: int, done: Done[list[StoredSpan]]) -> None:
        """Read up to ``limit`` spans of a sequence that end after this number, in order and without payloads."""
        (sequence_id,) = self._table.id_allocator.ids_of([_OUTBOX_KEY.pack(*sequence)])
        base = sequence_id << NUMBER_BITS
        self.journal.submit(partial(self._table.load, after=base | after, last=base | MAX_NUMBER, limit=limit), done)

    def renumber(self, spans: Mapping[int, StoredSpan], done: Done[None]) -> None:
        """Move the messages of rows to the numbers that these spans have, all or none. They need no payloads."""
        for sequence, span in zip(self._record_numbers(list(spans.values())), spans.values(), strict=True):
            span.row = sequence << NUMBER_BITS | span.last

        def move(connection: sqlite3.Connection, _: Sequence[Row]) -> None:
            for row, span in spans.items():
                old = self._table.undamaged_span(connection, row)
                if old is not None:
                    new = replace(old, first=span.first, last=span.last, producer_id=span.producer_id)
                    self._table.delete(connection, [row])
                    self._table.insert(connection, [pack_row(row >> NUMBER_BITS, new)])

        self._producers.store(move, (), done)

    def shorten(self, firsts: Mapping[int, int]) -> None:
        """Delete the messages of each row that come before the given number."""

        def write(connection: sqlite3.Connection) -> None:
            for row, first in firsts.items():
                span = self._table.undamaged_span(connection, row)
                if span is not None:
                    span.drop_before(first)
                    self._table.replace(connection, span)

        self.journal.submit(write, None)

    def store_nodes(self, nodes: Mapping[int, str]) -> None:
        """Set the ``node`` of these rows, if they still exist."""

        def write(connection: sqlite3.Connection) -> None:
            for row, node_id in nodes.items():
                span = self._table.undamaged_span(connection, row)
                if span is not None:
                    span.node = node_id
                    self._table.replace(connection, span)

        self.journal.submit(write, None)

    def _record_numbers(self, spans: Sequence[StoredSpan]) -> list[int]:
        """Record that the spans' numbers are used. Returns the id of each span's sequence."""
        keys = [_OUTBOX_KEY.pack(span.to_agent, span.priority) for span in spans]
        ids = self._table.id_allocator.ids_of(keys)
        for key, span in zip(keys, spans, strict=True):
            self._producers.record(key, span, self._sequences.get(key).last_in_file)
            self._sequences.update(key, last_in_file=span.last)
        return ids

    def known_producers(self, to_agent: int, priority: int) -> list[tuple[int, int]]:
        """The ids of the producers that have numbered messages of a sequence, each with its last number."""
        key = _OUTBOX_KEY.pack(to_agent, priority)
        ranges = self._producers.of(key).ranges(self._sequences.get(key).last_in_file)
        return [(producer_id, last) for producer_id, _, last in ranges]

    def delete(self, spans: Iterable[StoredSpan], done: Done[int] | None = None) -> None:
        """Delete spans with the next transaction. ``done`` gets the number of deleted ones."""
        self.journal.remove(self._table.delete, [span.row for span in spans], done, may_wait=True)

    def load_now(self) -> list[StoredSpan]:
        """Load all messages without payloads, each sequence in the order of its numbers. Blocks."""
        return list(self.scan_now())

    def scan_now(self) -> Iterator[StoredSpan]:
        """Like ``load_now``, but only ``SCANNED_ROWS`` are in memory at a time."""
        after = -MAX_ROW
        while page := self.journal.run(partial(self._table.load, after=after, limit=SCANNED_ROWS)):
            after = page[-1].row
            yield from page


# -- received messages, until a handler has finished them --------------------------------------------------------------

_INBOX_KEY: Final = struct.Struct(f"<{JOURNAL_ID_BYTES}sQB")


def inbox_sequence(key: bytes) -> tuple[bytes, int, int]:
    return _INBOX_KEY.unpack(key)


class InboxEntry(NamedTuple):
    """The metadata of a dead letter's message, without its payload."""

    row: int
    journal_id: bytes
    to_agent: int
    priority: int
    number: int
    from_agent: int
    sender_node: str
    message_type: int
    message_id: str  # This is the durable id.
    expires_ms: int
    timestamp_ms: int
    payload_bytes: int
    attempts: int
    encoding: Encoding = Encoding.BYTES
    given_id: str = ""  # The sender has chosen this id.
    group: str = ""  # This and ``target`` are as in ``StoredSpan``.
    target: str = ""

    @property
    def is_sealed(self) -> bool:
        # Sealed messages have an offset added to their type.
        return self.message_type >= len(MessageType)


@exported_from("zmesh")
class DeadLetter(NamedTuple):
    """A message that has failed too often. ``letter`` is the number by which to replay or purge it."""

    letter: int
    """The number that identifies this dead letter in ``replay_dead_letters`` and ``purge_dead_letters``."""
    message: InboxEntry
    """Internal."""
    error: str
    """The handler's last error."""
    failed_ms: int
    """When the message became a dead letter, in ms since the epoch."""

    @property
    def message_id(self) -> str:
        """The id in the sender's receipt."""
        return self.message.given_id or self.message.message_id

    @property
    def durable_id(self) -> str:
        """The unique id of the message's send. A replay keeps it."""
        return self.message.message_id

    @property
    def to_agent(self) -> int:
        """The agent whose handler failed."""
        return self.message.to_agent

    @property
    def from_agent(self) -> int:
        """The agent that sent it."""
        return self.message.from_agent

    @property
    def from_node(self) -> str:
        """The node of its sender; "" for this one."""
        return self.message.sender_node

    @property
    def message_type(self) -> MessageType:
        """The type with which it was sent."""
        # Sealed messages have an offset added to their type.
        return MessageType(self.message.message_type % len(MessageType))

    @property
    def encoding(self) -> Encoding:
        """How its payload is encoded."""
        return self.message.encoding

    @property
    def priority(self) -> MessagePriority:
        """The priority with which it was sent."""
        return MessagePriority(self.message.priority)

    @property
    def payload_bytes(self) -> int:
        """The size of its payload."""
        return self.message.payload_bytes

    @property
    def attempts(self) -> int:
        """How many attempts there were to handle it."""
        return self.message.attempts


class InboxTable(SpanTable):
    """The tables of received messages, for one thread. Creating this blocks, as it reads the sequences' numbers.

    ``last_numbers`` has the last number of each sequence when the file was opened, until the receiver updates it.
    Methods with ``done`` return at once, and the journal calls ``done`` after the commit.
    """

    def __init__(self, journal: MessageJournal, max_sequences: int = MAX_SEQUENCES) -> None:
        super().__init__(journal, "inbox", max_sequences)
        self._letters = DeadLetterTable(journal)
        journal.run(self._letters.begin)
        self.last_numbers = LastNumbers[tuple[bytes, int, int]](self._sequences, _INBOX_KEY)
        # ``sequences_of`` builds this index of the first ``_indexed_count`` keys, because few nodes need it.
        self._keys_by_agent: dict[int, list[bytes]] = {}
        self._indexed_count = 0

    def load_now(self) -> list[StoredSpan]:
        """Load all messages without payloads, each sequence in the order of its numbers. Blocks."""
        return self.journal.run(self._load)

    def last_at_start(self, sequence: tuple[bytes, int, int]) -> int:
        """Return the last number that a sequence (journal id, agent, priority) had when the file was opened."""
        return self._sequences.get(_INBOX_KEY.pack(*sequence)).last_in_file

    def store(self, spans: Sequence[StoredSpan], done: Done[None] | None = None) -> None:
        """Store messages and the last numbers of their sequences, all or none.

        In each sequence the numbers must ascend, also between calls. If an earlier message could not be stored,
        ``done`` gets a ``JournalError``.
        """
        check(all(len(span.journal_id) == JOURNAL_ID_BYTES for span in spans), "a journal id does not have 16 bytes")
        keys = [_INBOX_KEY.pack(span.journal_id, span.to_agent, span.priority) for span in spans]
        rows = list(map(pack_row, self._table.id_allocator.ids_of(keys), spans, strict=True))
        for key, span in zip(keys, spans, strict=True):
            self._producers.record(key, span, span.follows)
        self._producers.store(self._table.insert_next, rows, done)

    def history_of(self, journal_id: bytes, to_agent: int, priority: int) -> ProducerHistory:
        """The producer ids of a sequence's messages that are stored, or being stored."""
        return self._producers.of(_INBOX_KEY.pack(journal_id, to_agent, priority))

    def record_attempts(self, attempts: Mapping[int, int], done: Done[None] | None = None) -> None:
        """Store attempt counts, which include the current attempt. The keys come from ``StoredSpan.row_of``."""
        values = [(row, count, _attempts_checksum(row, count)) for row, count in attempts.items()]

        def write(connection: sqlite3.Connection) -> None:
            connection.executemany("INSERT OR REPLACE INTO attempts VALUES (?, ?, ?)", values)

        self.journal.submit(write, done)

    def delete(
        self,
        spans: Iterable[StoredSpan],
        *,
        shortened: Iterable[StoredSpan] = (),
        counted: Iterable[int] = (),
        new_dead_letters: Iterable[NewDeadLetter] = (),
        done: Done[int] | None = None,
    ) -> None:
        """Delete ``spans`` in the next transaction, and trim each span in ``shortened`` to begin at its ``first``.

        Messages in ``new_dead_letters`` become dead letters. ``counted`` lists the attempt counts to delete, by the
        keys that ``record_attempts`` has stored them under. Deleting a span twice is harmless.
        ``done`` gets the number of deleted spans.
        """
        deleted_rows = [span.row for span in spans]
        forgotten = [(row,) for row in counted]
        new_firsts = [(span.row, span.first) for span in shortened if span.first <= span.last]
        letters = list(new_dead_letters)

        def write(connection: sqlite3.Connection, rows: Sequence[int]) -> int:
            for letter in letters:
                self._move_to_dead_letters(connection, letter)
            for row, first in new_firsts:
                self._shorten(connection, row, first)
            _FORGET_ATTEMPTS.run(connection, forgotten)
            return self._table.delete(connection, rows)

        self.journal.remove(write, deleted_rows, done, may_wait=True)

    # -- sequences that move between the journals of a machine ---------------------------------------------------------

    def sequences_of(self, agent_id: int) -> list[tuple[bytes, int, int]]:
        # No sequence is ever forgotten, so the new keys are the last ones.
        keys = self._sequences.states
        new_keys = list(islice(reversed(keys), len(keys) - self._indexed_count))
        self._indexed_count = len(keys)
        for key in reversed(new_keys):
            _, to_agent, _ = inbox_sequence(key)
            self._keys_by_agent.setdefault(to_agent, []).append(key)
        return list(map(inbox_sequence, self._keys_by_agent.get(agent_id, ())))

    def adopt(
        self,
        sequence: tuple[bytes, int, int],
        own_last: int,
        end: SequenceEnd,
        spans: Sequence[StoredSpan],
        done: Done[None],
    ) -> None:
        """Store spans from another journal, and advance their sequence from ``own_last`` to ``end``, all or none."""
        key = _INBOX_KEY.pack(*sequence)
        (sequence_id,) = self._table.id_allocator.ids_of([key])
        last = max(own_last, end.last)

        def write(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
            self._table.insert(connection, rows)
            self._sequences.put(connection, sequence_id, key, last)

        # This process cannot tell what became of the earlier messages (see ``last_at_start``).
        self._sequences.update(key, last_in_file=last)
        self._producers.extend(key, own_last, end)
        self._producers.store(write, [pack_row(sequence_id, span) for span in spans], done)

    def give_up(self, sequence: tuple[bytes, int, int], rows: Sequence[int], last: int, done: Done[None]) -> None:
        """Delete rows that another journal has now, and make their sequence end at ``last``, all or none."""
        key = _INBOX_KEY.pack(*sequence)
        sequence_id = self._sequences.get(key).id
        base = sequence_id << NUMBER_BITS

        def write(connection: sqlite3.Connection) -> None:
            self._table.delete(connection, rows)
            # Rows that have ended may still wait for their deletion, and none may be beyond the sequence's end.
            connection.execute("DELETE FROM inbox WHERE row > ? AND row <= ?", (base | last, base | MAX_NUMBER))
            self._sequences.put(connection, sequence_id, key, last)

        self.journal.submit(write, done)

    # -- dead letters --------------------------------------------------------------------------------------------------

    def dead_letter_unsent(self, span: StoredSpan, failure: FailedAttempts, done: Done[int] | None = None) -> None:
        """Store one message of this node as a dead letter, in place of sending it. ``span.node`` must be set."""
        # The message belongs to no sequence of the inbox, and no sequence has the id 0.
        row = pack_row(0, span)
        self.journal.submit(lambda connection: self._letters.add(connection, *row, failure), done)

    def dead_letters(self, done: Done[list[DeadLetter]]) -> None:
        """Read all dead letters, oldest first, without payloads."""
        self.journal.submit(self._read_dead_letters, done)

    def count_letters(self, done: Done[int]) -> None:
        self.journal.submit(count_dead_letters, done)

    def letter_heads(self, letters: list[int] | None, done: Done[list[LetterHead]]) -> None:
        """Read the span and the failure of these dead letters, or of all for None."""
        self.journal.submit(partial(self._read_letter_heads, letters=letters), done)

    def letters_of(
        self, sequence: tuple[bytes, int, int], numbers: Container[int], done: Done[list[LetterHead]]
    ) -> None:
        """Like ``letter_heads``, for the dead letters that have these numbers in a sequence."""
        key = _INBOX_KEY.pack(*sequence)

        def read(connection: sqlite3.Connection) -> list[LetterHead]:
            if key not in self._sequences.states:
                return []
            base = self._sequences.get(key).id << NUMBER_BITS
            rows = self._letters.rows_between(connection, base, base | MAX_NUMBER)
            return self._read_letter_heads(connection, [letter for letter, row in rows if number_of(row) in numbers])

        self.journal.submit(read, done)

    def letter_heads_now(self) -> list[LetterHead]:
        """Like ``letter_heads``, for all dead letters. Blocks."""
        return self.journal.run(self._read_letter_heads)

    def store_letter_expiries(self, expiries: Mapping[str, int], done: Done[None]) -> None:
        """Replace the ``expires_ms`` of the dead letters with these message ids."""
        self.journal.submit(lambda connection: self._letters.store_expiries(connection, expiries), done)

    def letters(self, letters: Iterable[int], done: Done[list[StoredSpan]]) -> None:
        """Read these dead letters with their payloads. They are not removed."""
        requested = list(letters)
        self.journal.submit(lambda connection: self._letters.read(connection, requested), done)

    def read_letter(self, letter: int, done: Done[tuple[DeadLetter, bytes] | None]) -> None:
        """Read one dead letter and its payload. ``done`` gets None if the letter is missing or damaged."""

        def read(connection: sqlite3.Connection) -> tuple[DeadLetter, bytes] | None:
            listed = self._read_dead_letters(connection, [letter])
            payloads = [payload for span in self._letters.read(connection, [letter]) for payload in span.payloads or ()]
            return (listed[0], payloads[0]) if listed and payloads else None

        self.journal.submit(read, done)

    def replay(self, letters: Iterable[int], done: Done[list[StoredSpan]] | None = None) -> None:
        """Return dead letters to the inbox, with no attempts counted. ``done`` gets the restored messages.

        Dead letters from ``dead_letter_unsent`` stay, since they belong in the outbox.
        """
        requested = list(letters)
        self.journal.submit(lambda connection: self._replay(connection, requested), done)

    def purge(self, letters: Iterable[int] | None, done: Done[int] | None = None) -> None:
        """Delete these dead letters, or all for None. ``done`` gets the number of deleted ones."""
        # Emptying a table does not rewrite its pages, so it needs no special handling on a full disk.
        if letters is None:
            self.journal.submit(lambda connection: self._letters.purge(connection, None), done)
        else:
            self.journal.remove(self._letters.purge, list(letters), done)

    # -- the work within a transaction ---------------------------------------------------------------------------------

    def _load(self, connection: sqlite3.Connection) -> list[StoredSpan]:
        attempts = self._read_and_repair_attempts(connection)
        spans = self._table.load(connection)
        for span in spans:
            span.journal_id = self._journal_id_of(span.row)
            if attempts:
                rows = {number: span.row_of(number) for number in range(span.first, span.last + 1)}
                span.attempts = {number: attempts.pop(row) for number, row in rows.items() if row in attempts}
            # A message that was reassigned to this agent keeps the count of its attempts at other agents.
            if span.earlier_attempts:
                span.attempts.setdefault(span.first, span.earlier_attempts)
        # The remaining counts belong to damaged messages that were set aside.
        _FORGET_ATTEMPTS.run(connection, [(row,) for row in attempts])
        return spans

    def _journal_id_of(self, row: int) -> bytes:
        key = self._sequences.key_of(row >> NUMBER_BITS)
        if key is None:
            return b""
        journal_id, _, _ = _INBOX_KEY.unpack(key)
        return bytes(journal_id)

    def _read_and_repair_attempts(self, connection: sqlite3.Connection) -> dict[int, int]:
        found = {}
        for row, count, checksum in connection.execute("SELECT row, attempts, checksum FROM attempts").fetchall():
            if isinstance(count, int) and _attempts_checksum(row, count) == checksum:
                found[row] = count
            else:
                connection.execute("DELETE FROM attempts WHERE row = ?", (row,))
                detail = f"the attempt count in inbox row {row} was corrupt, and has been reset"
                self.journal.report_loss(JournalLoss("corrupt_attempts", detail))
        return found

    def _shorten(self, connection: sqlite3.Connection, row: int, first: int) -> None:
        """Keep the messages of a span from number ``first`` on."""
        span = self._table.undamaged_span(connection, row)
        if span is not None and span.first < first:
            span.drop_before(first)
            self._table.replace(connection, span)

    def _move_to_dead_letters(self, connection: sqlite3.Connection, letter: NewDeadLetter) -> None:
        """Make consecutive messages dead letters. All earlier messages of their span have ended."""
        row, first, failure, following = letter
        last = first + following
        span = self._table.undamaged_span(connection, row)
        if span is None or first < span.first:
            # The row was damaged, or the message is a dead letter already.
            return
        span.earlier_attempts = 0
        span.is_poison_candidate = False
        letter_headers = span.trace
        if failure.revoked_ms is not None:
            letter_headers = with_header(span.trace, REVOKED_HEADER, str(failure.revoked_ms))
        ids = span.ids()
        if last == span.last:
            self._table.delete(connection, [row])
        else:
            self._shorten(connection, row, last + 1)
        for number in range(first, last + 1):
            # The sender deletes its copy now, so a later replay need not ask the sender.
            part = part_of(span, number, ids[number - span.first])
            message = replace(part, is_reassignable=False, trace=letter_headers)
            letter_row = pack_row(row >> NUMBER_BITS, message)
            connection.execute("DELETE FROM attempts WHERE row = ?", (span.row_of(number),))
            self._letters.add(connection, *letter_row, failure)

    def _read_letter_heads(self, connection: sqlite3.Connection, letters: list[int] | None = None) -> list[LetterHead]:
        heads = self._letters.heads(connection, letters)
        for _, span, _ in heads:
            span.journal_id = self._journal_id_of(span.row)
        return heads

    def _read_dead_letters(self, connection: sqlite3.Connection, letters: list[int] | None = None) -> list[DeadLetter]:
        return [
            DeadLetter(letter, self._entry(span, failure.attempts), failure.error, failure.failed_ms)
            for letter, span, failure in self._letters.heads(connection, letters)
        ]

    def _replay(self, connection: sqlite3.Connection, letters: list[int]) -> list[StoredSpan]:
        letters = [letter for letter in letters if not self._letters.is_unsent(connection, letter)]
        rows = [self._letters.take(connection, letter) for letter in letters]
        spans = [self._table.put_back(connection, row) for row in rows if row is not None]
        for span in spans:
            span.journal_id = self._journal_id_of(span.row)
        return spans

    def _entry(self, span: StoredSpan, attempts: int) -> InboxEntry:
        return InboxEntry(
            span.row,
            self._journal_id_of(span.row),
            span.to_agent,
            span.priority,
            span.first,
            span.senders[0],
            span.sender_node,
            span.message_type,
            span.message_id,
            span.expires_ms,
            span.timestamp_ms,
            span.payload_bytes,
            attempts,
            span.encoding,
            span.given_id(span.first),
            span.group,
            span.target,
        )


_FORGET_ATTEMPTS: Final = BulkStatement("DELETE FROM attempts WHERE row IN (", "?", ")")


def _attempts_checksum(row: int, attempts: int) -> int:
    return crc32(b"%d %d" % (row, attempts))


# -- the file ----------------------------------------------------------------------------------------------------------

_ROWS: Final = "(row INTEGER PRIMARY KEY, head BLOB NOT NULL, payload BLOB NOT NULL)"
# In the schema and in reports of damage, a sequence is called a "stream".
_SEQUENCES: Final = "(stream INTEGER PRIMARY KEY, key BLOB NOT NULL, last INTEGER NOT NULL, checksum INTEGER NOT NULL)"
_LETTERS: Final = (
    "(letter INTEGER PRIMARY KEY, row INTEGER NOT NULL, head BLOB NOT NULL, payload BLOB NOT NULL, "
    "failure BLOB NOT NULL)"
)
_TABLES: Final = (
    META_TABLE,
    f"CREATE TABLE outbox {_ROWS}",
    f"CREATE TABLE inbox {_ROWS}",
    # Each sequence's last number is stored twice, so that a corrupt copy can be repaired from the other.
    *(f"CREATE TABLE {table}{copy} {_SEQUENCES}" for table in SEQUENCE_TABLES for copy in ("", "_copy")),
    # Attempts have their own table, so that counting an attempt does not rewrite a large payload.
    "CREATE TABLE attempts (row INTEGER PRIMARY KEY, attempts INTEGER NOT NULL, checksum INTEGER NOT NULL)",
    f"CREATE TABLE dead_letters {_LETTERS}",
    "CREATE TABLE damaged (id INTEGER PRIMARY KEY, origin TEXT NOT NULL, row, head, payload)",
)


def _repair_sequences(connection: sqlite3.Connection) -> list[JournalLoss]:
    """Check the numbers of sequences when the file is opened. Messages are checked whenever they are read."""
    repaired = 0
    for table in SEQUENCE_TABLES:
        sequences = SequenceNumbers(table)
        sequences.read(connection)
        repaired += sequences.repaired
    detail = "one of the two copies of a stream's last sequence number was corrupt"
    return [JournalLoss("repaired_stream", detail, repaired)] if repaired else []


MESSAGES_FILE: Final = Schema("durable messages", _TABLES, _repair_sequences, version=5, oldest=1)


class MessageStorage(Protocol):
    """A node's storage for durable messages. Its ``str`` is shown to the user."""

    def exists(self) -> bool:
        """Whether the journal was ever created."""

    def open(self, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> MessageJournal:
        """Open the journal, or create it. ``call`` runs callbacks on the event loop's thread.

        Blocks. Raises ``JournalError``.
        """


class MessageFile:
    """A ``MessageStorage`` in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def exists(self) -> bool:
        return self._path.exists()

    def open(self, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> MessageJournal:
        return Journal(self._path, MESSAGES_FILE, call=call, on_loss=on_loss)
