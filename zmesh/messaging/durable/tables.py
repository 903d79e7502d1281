"""Durable messages on the disk: outgoing ones, received ones, and dead letters.

``OutboxTable`` and ``InboxTable`` are the interface. Below them are the tables, the rows with their checksums, and the
file's schema (docs/design/04-durable-messages.md). Stored names say "stream" for a sequence, and "epoch" for a
producer id.
"""

from __future__ import annotations

import sqlite3
import struct
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Protocol, TypeVar, cast
from zlib import crc32

from msgspec import Struct, msgpack
from msgspec.structs import replace

from zmesh.base.model import Encoding, MessagePriority, MessageType
from zmesh.base.public import exported_from
from zmesh.base.sqlite.files import JOURNAL_ID_BYTES, META_TABLE, JournalLoss, Schema, Unreadable, keep_damaged
from zmesh.base.sqlite.journal import BulkStatement, Done, Journal, Row, Sink
from zmesh.errors import JournalError, check
from zmesh.messaging.durable.sender_epochs import UNKNOWN, ProducerHistory

T = TypeVar("T")
K = TypeVar("K", bound=tuple[object, ...])
NUMBER_BITS: Final = 43  # This width of a message number lasts 339 days at 300,000 messages per second.
MAX_NUMBER: Final = (1 << NUMBER_BITS) - 1
# A row number is a positive 64-bit integer, which leaves room for 1,048,575 sequences.
MAX_SEQUENCES: Final = (1 << (63 - NUMBER_BITS)) - 1
RECYCLED_IDS: Final = 256  # Once all ids of sequences are taken, one blocking commit frees this many.
MAX_DEAD_LETTERS: Final = 10_000  # Beyond this limit, the oldest dead letter is deleted, and counted.
MAX_REFUSED_BYTES: Final = 256 * 1024 * 1024  # Refused messages are dropped once dead letters take this much space.
MAX_VIEW_BYTES: Final = 32 * 1024  # Larger payloads bypass the insert view, whose trigger would copy them.
SCANNED_ROWS: Final = 1024
MAX_ROW: Final = (1 << 63) - 1
UNCHECKED: Final = (1 << 64) - 1
SEQUENCE_TABLES: Final = ("outbox_streams", "inbox_streams")
CHECKSUM_BYTES: Final = 4


class MessageJournal(Protocol):
    """The methods of ``Journal`` that these tables need. The simulator has its own implementation."""

    @property
    def journal_id(self) -> bytes: ...

    def submit(
        self, work: Callable[[sqlite3.Connection], T], done: Done[T] | None = None, *, may_wait: bool = False
    ) -> None: ...

    def store(
        self, sink: Sink, rows: Sequence[Row], done: Done[None] | None = None, *, is_atomic: bool = False
    ) -> None: ...

    def remove(
        self,
        work: Callable[[sqlite3.Connection, Sequence[int]], int],
        items: Sequence[int],
        done: Done[int] | None = None,
        *,
        may_wait: bool = False,
    ) -> None: ...

    def run(self, work: Callable[[sqlite3.Connection], T]) -> T: ...

    def report_loss(self, loss: JournalLoss) -> None: ...

    def close(self) -> None: ...


# -- the contents of a row ---------------------------------------------------------------------------------------------


class StoredSpan(Struct):
    """Consecutive messages of one sequence that were sent or received together. They share one row.

    A *sequence* is the numbered messages from one journal to one agent at one priority. A *span* is the part of it from
    number ``first`` to ``last``. Storing, sending and deleting a span costs little more than a single message.
    """

    to_agent: int
    priority: int
    first: int
    last: int
    senders: list[int]  # The list has the sending agent of each message.
    message_type: int
    message_id: str  # The first message has this id, and the other ids count upwards from it.
    timestamp_ms: int
    expires_ms: int  # The time is by this machine's wall clock. With 0, the messages never expire.
    payloads: list[bytes] | None  # None means that the payloads must be read from the journal.
    payload_bytes: int
    # In the inbox, these identify the node that sent the span, and its journal.
    from_node: str = ""
    journal_id: bytes = b""
    # The inbox stores the span only if its sequence currently ends at this number, which is 0 for an empty sequence.
    follows: int = UNCHECKED
    row: int = 0
    attempts: dict[int, int] = {}  # Maps a message's number to its count of delivery attempts.
    group: str = ""  # The messages were published to this group, if any.
    is_reassignable: bool = False  # The sender keeps a copy, and may reassign the span (inbox only).
    payload_checksum: int = 0
    ended_behind: int = 0  # This many messages have ended although an earlier one has not.
    trace: dict[str, str] | None = None  # A traced message is a span by itself, with these headers.
    producer_id: int = UNKNOWN  # This process of the sender numbered the messages.
    oldest: int = 0  # When the span was stored, the sender had no messages of the sequence below this number.
    target: str = ""  # A work item has its capability or queue here, from ``encode_target``.
    node: str = ""  # Work items and kept messages in the outbox, and unsent dead letters, name the agent's node.
    origin: str = ""  # If another node has taken the work over, this names the original sender's node.
    earlier_attempts: int = 0  # A span of a single message has had this many attempts at other agents.
    is_poison_candidate: bool = False  # A node was lost while it had these messages.
    may_defer_outcome: bool = False  # The sender is unlikely to wait for the outcome (inbox only, and not stored).
    encoding: Encoding = Encoding.BYTES
    expires_at: float | None = None  # ``expiry.py`` converts ``expires_ms`` to the lease clock (not stored).

    @property
    def sender_node(self) -> str:
        """In the inbox: the sender's node as the handler and the policy see it."""
        return self.origin or self.from_node

    def part(self, first: int, last: int, payloads: list[bytes]) -> StoredSpan:
        """Return the messages ``first`` to ``last`` as a new span. ``payloads`` are the whole span's payloads."""
        begin = first - self.first
        end = 1 + last - self.first
        return replace(
            self,
            first=first,
            last=last,
            senders=self.senders[begin:end],
            message_id=self.ids()[begin],
            payloads=payloads[begin:end],
            payload_bytes=sum(map(len, payloads[begin:end])),
            attempts={},
            ended_behind=0,
            earlier_attempts=self.attempts.get(first, self.earlier_attempts) if first == last else 0,
        )

    def ids(self) -> list[str]:
        return list(self.ids_from(self.first))

    def ids_from(self, number: int) -> Iterator[str]:
        """Lazily generate the ids of the messages from this number on."""
        return consecutive_ids(self.message_id, 1 + self.last - self.first, number - self.first)

    def has_ids(self, ids: list[str]) -> bool:
        """Whether the span's consecutive ids equal the given ids."""
        try:
            return self.ids() == ids
        except ValueError:
            return False

    def row_of(self, number: int) -> int:
        """The row that this message would have as a span by itself."""
        return self.row - self.last + number

    def end(self, first: int, last: int) -> bool:
        """Mark these messages as ended. Returns whether all have ended."""
        if first > self.first:
            self.ended_behind += 1 + last - first
        else:
            self.drop_before(last + 1)
        return self.first + self.ended_behind > self.last

    def drop_before(self, number: int) -> None:
        """Remove the messages before this one, which have ended."""
        gone = number - self.first
        if gone > 0:
            if number <= self.last:
                self.message_id = next(self.ids_from(number))
            self.first = number
            del self.senders[:gone]
            if self.payloads is not None:
                del self.payloads[:gone]


def consecutive_ids(first_id: str, count: int, skipped: int = 0) -> Iterator[str]:
    """The ids of a span's ``count`` messages, without the first ``skipped``."""
    if count == 1:
        return iter((first_id,))
    prefix, _, text = first_id.rpartition(":")
    first = int(text, 16)
    # ``map`` with a %-template makes the ids without a Python call for each message.
    template = prefix.replace("%", "%%") + ":%x"
    return map(template.__mod__, range(first + skipped, first + count))


class SpanTable:
    """The base class of ``OutboxTable`` and ``InboxTable``."""

    def __init__(self, journal: MessageJournal, table: str, max_sequences: int) -> None:
        self.journal = journal
        self._table = MessageTable(journal, table, max_sequences)
        self._sequences = self._table.sequences
        journal.run(self._table.prepare)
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
                if (span := self._table.undamaged_span(connection, row)) is not None:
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

        A file that was restored from an earlier copy does not contain the numbers used since. The time is usually
        beyond them, so that nothing needs new numbers, and receivers without producer ids see no false duplicates.
        """
        super().__init__(journal, "outbox", max_sequences)
        # An implausibly late clock is ignored, because it would use up the numbers.
        begin = wall_ms if wall_ms < MAX_NUMBER // 2 else 0
        self.last_numbers = LastNumbers[tuple[int, int]](self._sequences, _OUTBOX_KEY, begin)

    def append(self, spans: Sequence[StoredSpan], done: Done[None] | None = None) -> None:
        """Store messages, all or none. In each sequence numbers must ascend, also between calls."""
        rows = list(map(pack_row, self._number(spans), spans))
        self._producers.store(self._table.insert, rows, done)

    def move(self, old_rows: Sequence[int], spans: Sequence[StoredSpan], done: Done[None]) -> None:
        """Like ``append``, and delete rows in the same transaction. This also works on a full disk."""
        rows = list(map(pack_row, self._number(spans), spans))

        def move(connection: sqlite3.Connection, _: Sequence[Row]) -> None:
            self._table.delete(connection, old_rows)
            self._table.insert(connection, rows)

        self._producers.store(move, (), done)

    def heads(self, sequence: tuple[int, int], after: int, limit: int, done: Done[list[StoredSpan]]) -> None:
        """Read up to ``limit`` spans of a sequence that end after this number, in order and without payloads."""
        (sequence_id,) = self._table.ids_of([_OUTBOX_KEY.pack(*sequence)])
        base = sequence_id << NUMBER_BITS
        self.journal.submit(partial(self._table.load, after=base | after, last=base | MAX_NUMBER, limit=limit), done)

    def renumber(self, spans: Mapping[int, StoredSpan], done: Done[None]) -> None:
        """Move the messages of rows to the numbers that these spans have, all or none. They need no payloads."""
        for sequence, span in zip(self._number(list(spans.values())), spans.values(), strict=True):
            span.row = sequence << NUMBER_BITS | span.last

        def move(connection: sqlite3.Connection, _: Sequence[Row]) -> None:
            for row, span in spans.items():
                if (old := self._table.undamaged_span(connection, row)) is not None:
                    new = replace(old, first=span.first, last=span.last, producer_id=span.producer_id)
                    self._table.delete(connection, [row])
                    self._table.insert(connection, [pack_row(row >> NUMBER_BITS, new)])

        self._producers.store(move, (), done)

    def shorten(self, firsts: Mapping[int, int]) -> None:
        """Delete the messages of each row that come before the given number."""

        def write(connection: sqlite3.Connection) -> None:
            for row, first in firsts.items():
                if (span := self._table.undamaged_span(connection, row)) is not None:
                    span.drop_before(first)
                    self._table.replace(connection, span)

        self.journal.submit(write, None)

    def store_nodes(self, nodes: Mapping[int, str]) -> None:
        """Set the ``node`` of these rows, if they still exist."""

        def write(connection: sqlite3.Connection) -> None:
            for row, node_id in nodes.items():
                if (span := self._table.undamaged_span(connection, row)) is not None:
                    span.node = node_id
                    self._table.replace(connection, span)

        self.journal.submit(write, None)

    def _number(self, spans: Sequence[StoredSpan]) -> list[int]:
        """Record that the spans' numbers are used. Returns the id of each span's sequence."""
        keys = [_OUTBOX_KEY.pack(span.to_agent, span.priority) for span in spans]
        ids = self._table.ids_of(keys)
        for key, span in zip(keys, spans, strict=True):
            self._producers.record(key, span, self._sequences.get(key).stored)
            self._sequences.update(key, stored=span.last)
        return ids

    def known_producers(self, to_agent: int, priority: int) -> list[tuple[int, int]]:
        """The ids of the producers that have numbered messages of a sequence, each with its last number."""
        key = _OUTBOX_KEY.pack(to_agent, priority)
        ranges = self._producers.of(key).ranges(self._sequences.get(key).stored)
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
    message_id: str
    expires_ms: int
    timestamp_ms: int
    payload_bytes: int
    attempts: int
    encoding: Encoding = Encoding.BYTES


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

    def __init__(
        self, journal: MessageJournal, max_dead_letters: int = MAX_DEAD_LETTERS, max_sequences: int = MAX_SEQUENCES
    ) -> None:
        super().__init__(journal, "inbox", max_sequences)
        self._letters = DeadLetterTable(journal, max_dead_letters)
        journal.run(self._letters.begin)
        self.last_numbers = LastNumbers[tuple[bytes, int, int]](self._sequences, _INBOX_KEY)

    def last_at_start(self, sequence: tuple[bytes, int, int]) -> int:
        return self._sequences.get(_INBOX_KEY.pack(*sequence)).stored

    def store(self, spans: Sequence[StoredSpan], done: Done[None] | None = None) -> None:
        """Store messages and the last numbers of their sequences, all or none.

        In each sequence the numbers must ascend, also between calls. If an earlier message could not be stored,
        ``done`` gets a ``JournalError``.
        """
        check(all(len(span.journal_id) == JOURNAL_ID_BYTES for span in spans), "a journal id does not have 16 bytes")
        keys = [_INBOX_KEY.pack(span.journal_id, span.to_agent, span.priority) for span in spans]
        rows = list(map(pack_row, self._table.ids_of(keys), spans))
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
        """Delete ``spans`` with the next transaction. The ``shortened`` lose only the messages before their ``first``.

        Messages in ``new_dead_letters`` become dead letters. The attempts for the messages in ``counted`` are
        forgotten; each message is identified by the row that it would have by itself. Deleting a span twice is
        harmless. ``done`` gets the number of deleted spans.
        """
        doomed = [span.row for span in spans]
        forgotten = [(row,) for row in counted]
        shorter = [(span.row, span.first) for span in shortened if span.first <= span.last]
        letters = list(new_dead_letters)

        def write(connection: sqlite3.Connection, rows: Sequence[int]) -> int:
            for letter in letters:
                self._move_to_dead_letters(connection, letter)
            for row, first in shorter:
                self._shorten(connection, row, first)
            _FORGET_ATTEMPTS.run(connection, forgotten)
            return self._table.delete(connection, rows)

        self.journal.remove(write, doomed, done, may_wait=True)

    def dead_letter_unsent(self, span: StoredSpan, failure: FailedAttempts, done: Done[int] | None = None) -> None:
        """Store one message of this node as a dead letter, in place of sending it. ``span.node`` must be set."""
        row = pack_row(0, span)
        self.journal.submit(lambda connection: self._letters.add(connection, *row, failure), done)

    def dead_letters(self, done: Done[list[DeadLetter]]) -> None:
        """Read all dead letters, oldest first, without payloads."""
        self.journal.submit(self._list, done)

    def letter_heads(self, done: Done[list[tuple[int, StoredSpan, FailedAttempts]]]) -> None:
        """Like ``dead_letters``, but with each letter's number, span and failure."""
        self.journal.submit(self._heads, done)

    def letter_heads_now(self) -> list[tuple[int, StoredSpan, FailedAttempts]]:
        """Like ``letter_heads``. Blocks."""
        return self.journal.run(self._heads)

    def store_letter_expiries(self, expiries: Mapping[str, int], done: Done[None]) -> None:
        """Replace the ``expires_ms`` of the dead letters with these message ids."""
        self.journal.submit(lambda connection: self._letters.store_expiries(connection, expiries), done)

    def letters(self, letters: Iterable[int], done: Done[list[StoredSpan]]) -> None:
        """Read these dead letters with their payloads, to send them to another agent. They are not removed."""
        requested = list(letters)
        self.journal.submit(lambda connection: self._letters.read(connection, requested), done)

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

    def load_now(self) -> list[StoredSpan]:
        """Load all messages without payloads, each sequence in the order of its numbers. Blocks."""
        return self.journal.run(self._load)

    def _load(self, connection: sqlite3.Connection) -> list[StoredSpan]:
        attempts = self._attempts(connection)
        spans = self._table.load(connection)
        for span in spans:
            span.journal_id = self._journal_id_of(span.row)
            if attempts:
                rows = {number: span.row_of(number) for number in range(span.first, span.last + 1)}
                span.attempts = {number: attempts.pop(row) for number, row in rows.items() if row in attempts}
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

    def _attempts(self, connection: sqlite3.Connection) -> dict[int, int]:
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
        """Make messages dead letters. All earlier messages of their span have ended."""
        row, first, failure, more = letter
        span = self._table.undamaged_span(connection, row)
        if span is None or first < span.first:
            # The row was damaged, or the message is a dead letter already.
            return
        span.earlier_attempts = 0
        span.is_poison_candidate = False
        ids = span.ids()
        if first + more == span.last:
            self._table.delete(connection, [row])
        else:
            self._shorten(connection, row, first + more + 1)
        for number in range(first, first + more + 1):
            # The sender deletes its copy now, so a later replay need not ask the sender.
            message = replace(part_of(span, number, ids[number - span.first]), is_reassignable=False)
            alone = pack_row(row >> NUMBER_BITS, message)
            connection.execute("DELETE FROM attempts WHERE row = ?", (span.row_of(number),))
            self._letters.add(connection, *alone, failure)

    def _heads(self, connection: sqlite3.Connection) -> list[tuple[int, StoredSpan, FailedAttempts]]:
        heads = self._letters.all(connection)
        for _, span, _ in heads:
            span.journal_id = self._journal_id_of(span.row)
        return heads

    def _list(self, connection: sqlite3.Connection) -> list[DeadLetter]:
        return [
            DeadLetter(letter, self._entry(span, failure.attempts), failure.error, failure.failed_ms)
            for letter, span, failure in self._letters.all(connection)
        ]

    def _replay(self, connection: sqlite3.Connection, letters: list[int]) -> list[StoredSpan]:
        letters = [letter for letter in letters if not self._letters.is_unsent(connection, letter)]
        rows = [row for row in (self._letters.take(connection, letter) for letter in letters) if row is not None]
        spans = [self._table.put_back(connection, row) for row in rows]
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
        )


_FORGET_ATTEMPTS: Final = BulkStatement("DELETE FROM attempts WHERE row IN (", "?", ")")


def _attempts_checksum(row: int, attempts: int) -> int:
    return crc32(b"%d %d" % (row, attempts))


# -- the producer ids of sequences -------------------------------------------------------------------------------------


class ProducerTable:
    """The ``ProducerHistory`` of a table's sequences: a row of ``meta`` for each.

    Creating this blocks, as it reads them.
    """

    def __init__(self, journal: MessageJournal, table: str, sequences: SequenceNumbers) -> None:
        self._journal = journal
        self._prefix = f"epochs:{table}:"
        self._sequences = sequences
        journal.run(self._load)
        self._unsaved: dict[bytes, None] = {}
        # The next ``store`` writes these of the unsaved sequences.
        self._to_write: dict[bytes, None] = {}

    def _load(self, connection: sqlite3.Connection) -> None:
        query = "SELECT name, value, checksum FROM meta WHERE name GLOB ?"
        for name, value, checksum in connection.execute(query, (f"{self._prefix}*",)).fetchall():
            if isinstance(name, bytes) and isinstance(value, bytes) and crc32(name + value) == checksum:
                key = bytes.fromhex(name.decode().removeprefix(self._prefix))
                self._sequences.update(key, starts=value)
            else:
                # The name was read as bytes, so it needs the cast.
                connection.execute("DELETE FROM meta WHERE name = CAST(? AS TEXT)", (name,))
                detail = "the recovery metadata (epochs) of a durable message stream was corrupt, and has been reset"
                self._journal.report_loss(JournalLoss("repaired_stream", detail))

    def of(self, key: bytes) -> ProducerHistory:
        return ProducerHistory(_starts_decoder.decode(self._sequences.get(key).starts))

    def record(self, key: bytes, span: StoredSpan, after: int) -> None:
        """Record the producer id of a span that follows the number ``after``. Call ``store`` for the span next."""
        history = self.of(key)
        if history.record(span.producer_id, after, span.oldest):
            self._sequences.update(key, starts=msgpack.encode(history.starts))
            self._unsaved[key] = None
        if key in self._unsaved:
            self._to_write[key] = None

    def store(self, sink: Sink, rows: Sequence[Row], done: Done[None] | None) -> None:
        """Store rows, and in the same transaction the producer ids that have changed with them.

        ``sink`` must write a single row as ``MessageTable.insert`` does.
        """
        if rows and not self._to_write:
            _, _, payload = rows[0]
            self._journal.store(sink, rows, done, is_atomic=len(rows) == 1 and len(payload) <= MAX_VIEW_BYTES)
            return
        written = {key: self._sequences.get(key).starts for key in self._to_write}
        self._to_write.clear()

        def write(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
            sink(connection, rows)
            for key, value in written.items():
                name = f"{self._prefix}{key.hex()}"
                row = name, value, crc32(name.encode() + value)
                connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)

        def finish(_: None, error: Exception | None) -> None:
            for key, starts in written.items():
                if error is None and starts == self._sequences.get(key).starts:
                    self._unsaved.pop(key, None)
            if done is not None:
                done(None, error)

        if rows:
            self._journal.store(write, rows, finish)  # Unlike ``submit``, this never uses the disk's reserved space.
        else:
            self._journal.submit(lambda connection: write(connection, ()), finish)


_starts_decoder: Final = msgpack.Decoder(list[tuple[int, int]])


# -- members of groups, who get missed messages when they return -------------------------------------------------------


class StoredGroupMember(Struct, array_like=True, frozen=True):
    """An agent's membership in a group."""

    agent_id: int
    # The agent was last present at this time, in ms since the epoch.
    seen_ms: int
    has_fixed_id: bool = True  # The program chose the agent's id, so the id is the same after a restart.


class MemberTable:
    """Who gets this node's durable publications, in rows of ``meta``.

    Each group and queue has a row with its known members, and each record of the directory of durable groups has one.
    Earlier versions ignore the latter. Loading blocks. A damaged row is reported and deleted.
    """

    def __init__(self, journal: MessageJournal) -> None:
        self._journal = journal

    def load_now(self) -> dict[tuple[str, str], dict[int, StoredGroupMember]]:
        """Load all members. The key is a group or pattern, and the name of its queue, which may be empty."""
        rows = self._journal.run(partial(self._load, _MEMBERS))
        return {key: {one.agent_id: one for one in _members_decoder.decode(value)} for key, value in rows.items()}

    def load_groups_now(self) -> list[bytes]:
        """Load the encoded records of the directory."""
        return list(self._journal.run(partial(self._load, _GROUPS)).values())

    def _load(self, prefix: str, connection: sqlite3.Connection) -> dict[tuple[str, str], bytes]:
        found = {}
        query = "SELECT name, value, checksum FROM meta WHERE name GLOB ?"
        for name, value, checksum in connection.execute(query, (f"{prefix}*",)).fetchall():
            if isinstance(value, bytes) and crc32(name + value) == checksum:
                group, queue = name.decode().removeprefix(prefix).split(_SEPARATOR, 1)
                found[group, queue] = value
            else:
                # The name was read as bytes, so it needs the cast.
                connection.execute("DELETE FROM meta WHERE name = CAST(? AS TEXT)", (name,))
                detail = f"the stored subscriber list of {name!r} was corrupt, and will be fetched again"
                self._journal.report_loss(JournalLoss("corrupt_members", detail))
        return found

    def store_groups(self, groups: Mapping[tuple[str, str], bytes | None], done: Done[None]) -> None:
        """Replace records of the directory. None deletes one."""
        self._journal.submit(partial(self._write, _GROUPS, groups), done)

    def store(self, group: str, queue: str, members: Iterable[StoredGroupMember]) -> None:
        """Replace the stored members of a group and queue."""
        self._journal.submit(partial(self._write, _MEMBERS, {(group, queue): msgpack.encode(list(members))}))

    def _write(self, prefix: str, rows: Mapping[tuple[str, str], bytes | None], connection: sqlite3.Connection) -> None:
        for key, value in rows.items():
            name = prefix + _SEPARATOR.join(key)
            if value is None:
                connection.execute("DELETE FROM meta WHERE name = ?", (name,))
            else:
                row = name, value, crc32(name.encode() + value)
                connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)


_MEMBERS: Final = "members:"
_SEPARATOR: Final = "\0"  # A row's name has this between the group and the queue.
_members_decoder: Final = msgpack.Decoder(list[StoredGroupMember])
_GROUPS: Final = "group:"


# -- dead letters: messages that no handler could handle, kept with the reason for later inspection --------------------

# A handler's error has the same limit on the wire.
MAX_ERROR_CHARACTERS: Final = 4096

_FAILURE: Final = struct.Struct("<QQqI")


class FailedAttempts(NamedTuple):
    """The reason why a message is a dead letter. ``failed_ms`` is in ms since 1970."""

    error: str
    failed_ms: int
    attempts: int


class NewDeadLetter(NamedTuple):
    """A message that is about to become a dead letter, by its span's row and its number."""

    row: int
    number: int
    failure: FailedAttempts
    # This many following messages become dead letters too.
    more: int = 0


class DeadLetterTable:
    """The table of dead letters. Its methods are called in tasks of the journal's thread."""

    def __init__(self, journal: MessageJournal, limit: int = MAX_DEAD_LETTERS) -> None:
        self.journal = journal
        self._limit = limit
        self._last = 0
        # Caches the number of letters and their total size.
        self._taken: tuple[int, int] | None = None

    def begin(self, connection: sqlite3.Connection) -> None:
        """Read the last number, so that none is used twice while the journal is open. Call this first."""
        ((self._last,),) = connection.execute("SELECT coalesce(max(letter), 0) FROM dead_letters").fetchall()

    def add(
        self, connection: sqlite3.Connection, row: int, head: bytes, payload: bytes, failure: FailedAttempts
    ) -> int:
        """Store a message with its row in the inbox. Returns its number. Beyond the limit, the oldest is deleted.

        A message without attempts was refused. It is dropped if there is no room, and 0 is returned: whoever may not
        send must neither fill the disk, nor push out other letters.
        """
        if failure.attempts:
            self._taken = None
        elif not self._has_room(connection, len(payload)):
            detail = (
                "the dead-letter queue is full, so refused messages are being dropped: replay or purge some dead "
                "letters"
            )
            self.journal.report_loss(JournalLoss("dead_letter_dropped", detail))
            return 0
        self._last += 1
        packed = _pack_failure(self._last, row, failure)
        connection.execute("INSERT INTO dead_letters VALUES (?, ?, ?, ?, ?)", (self._last, row, head, payload, packed))
        if not failure.attempts:
            return self._last
        dropped = connection.execute(
            "DELETE FROM dead_letters WHERE letter <= "
            "(SELECT letter FROM dead_letters ORDER BY letter DESC LIMIT 1 OFFSET ?)",
            (self._limit,),
        ).rowcount
        if dropped:
            detail = (
                f"the dead-letter queue exceeded {self._limit:,} messages, so the oldest were deleted: replay or "
                "purge dead letters"
            )
            self.journal.report_loss(JournalLoss("dead_letter_dropped", detail, dropped))
        return self._last

    def _has_room(self, connection: sqlite3.Connection, size: int) -> bool:
        query = "SELECT count(*), coalesce(sum(length(payload)), 0) FROM dead_letters"
        count, taken = self._taken or connection.execute(query).fetchone()
        has_room: bool = count < self._limit and taken + size <= MAX_REFUSED_BYTES
        self._taken = (count + 1, taken + size) if has_room else (count, taken)
        return has_room

    def is_unsent(self, connection: sqlite3.Connection, letter: int) -> bool:
        """Whether a letter is from ``InboxTable.dead_letter_unsent``."""
        found = connection.execute("SELECT row, head FROM dead_letters WHERE letter = ?", (letter,)).fetchone()
        span = None if found is None else unpack_head(*found)
        return span is not None and bool(span.node)

    def all(self, connection: sqlite3.Connection) -> list[tuple[int, StoredSpan, FailedAttempts]]:
        """Return (letter, message, failure) tuples, oldest first, without payloads. Damaged rows are set aside."""
        found = []
        query = "SELECT letter, row, head, failure FROM dead_letters ORDER BY letter"
        for letter, row, head, failure in connection.execute(query).fetchall():
            opened = unpack_head(row, head)
            why = _unpack_failure(letter, row, failure)
            if opened is None or why is None:
                self._set_aside(connection, letter)
            else:
                found.append((letter, opened, why))
        return found

    def read(self, connection: sqlite3.Connection, letters: Iterable[int]) -> list[StoredSpan]:
        """The messages of these letters with their payloads. Missing and damaged ones are left out."""
        query = "SELECT row, head, payload FROM dead_letters WHERE letter = ?"
        found = [connection.execute(query, (letter,)).fetchone() for letter in letters]
        spans = [unpack_row(*row) for row in found if row is not None]
        return [span for span in spans if span is not None]

    def store_expiries(self, connection: sqlite3.Connection, expiries: Mapping[str, int]) -> None:
        for letter, listed, _ in self.all(connection):
            if listed.expires_ms and listed.message_id in expiries:
                for span in self.read(connection, [letter]):
                    span.expires_ms = expiries[span.message_id]
                    _, head, _ = pack_row(span.row >> NUMBER_BITS, span)
                    connection.execute("UPDATE dead_letters SET head = ? WHERE letter = ?", (head, letter))

    def take(self, connection: sqlite3.Connection, letter: int) -> tuple[int, bytes, bytes] | None:
        """Remove a letter. Returns its original row, or None if the letter is missing or damaged."""
        query = "SELECT row, head, payload, failure FROM dead_letters WHERE letter = ?"
        self._taken = None
        for row, head, payload, failure in connection.execute(query, (letter,)).fetchall():
            if unpack_row(row, head, payload) is None or _unpack_failure(letter, row, failure) is None:
                self._set_aside(connection, letter)
                return None
            connection.execute("DELETE FROM dead_letters WHERE letter = ?", (letter,))
            return row, head, payload
        return None

    def purge(self, connection: sqlite3.Connection, letters: Iterable[int] | None) -> int:
        """Delete these letters, or all for None. Returns the number of deleted ones."""
        self._taken = None
        if letters is None:
            return connection.execute("DELETE FROM dead_letters").rowcount
        doomed = ((letter,) for letter in letters)
        return max(0, connection.executemany("DELETE FROM dead_letters WHERE letter = ?", doomed).rowcount)

    def _set_aside(self, connection: sqlite3.Connection, letter: int) -> None:
        query = "SELECT row, head, payload FROM dead_letters WHERE letter = ?"
        for row, head, payload in connection.execute(query, (letter,)).fetchall():
            self.journal.report_loss(keep_damaged(connection, "dead_letters", row, head, payload))
        connection.execute("DELETE FROM dead_letters WHERE letter = ?", (letter,))


def _pack_failure(letter: int, row: int, failure: FailedAttempts) -> bytes:
    text = failure.error[:MAX_ERROR_CHARACTERS].encode(errors="replace")
    body = _FAILURE.pack(letter, row, failure.failed_ms, failure.attempts) + text
    return body + crc32(body).to_bytes(CHECKSUM_BYTES, "little")


def _unpack_failure(letter: int, row: object, packed: object) -> FailedAttempts | None:
    if not isinstance(packed, bytes) or len(packed) < _FAILURE.size + CHECKSUM_BYTES:
        return None
    body = packed[:-CHECKSUM_BYTES]
    if crc32(body) != int.from_bytes(packed[-CHECKSUM_BYTES:], "little"):
        return None
    own_letter, own_row, failed_ms, attempts = _FAILURE.unpack_from(body)
    if (own_letter, own_row) != (letter, row):
        return None
    return FailedAttempts(body[_FAILURE.size :].decode(), failed_ms, attempts)


# -- rows of messages, the same in the outbox and the inbox. They are checked at each read. ----------------------------


class MessageTable:
    """The outbox or the inbox, with its sequences. All methods but ``ids_of`` run in the journal's thread."""

    def __init__(self, journal: MessageJournal, table: str, max_sequences: int = MAX_SEQUENCES) -> None:
        self.sequences = SequenceNumbers(f"{table}_streams")
        self._max_id = max_sequences
        self._free_ids: deque[int] = deque()
        self._checked_id = 0  # The search for ids without rows continues after this one.
        self.journal = journal
        self._table = table
        # The last committed row if that is known for certain, and otherwise 0.
        self._newest_row = 0
        self._insert = f"INSERT INTO {table} VALUES (?, ?, ?)"  # noqa: S608  # one of two names, here and below
        self._insert_into_view = f"INSERT INTO new_{table} VALUES (?, ?, ?, ?, ?, ?, ?)"  # noqa: S608  # as above
        self._inserts = BulkStatement(f"INSERT INTO {table} VALUES ", "(?, ?, ?)")  # noqa: S608  # as above
        self._update = f"UPDATE {table} SET head = ?, payload = ? WHERE row = ?"  # noqa: S608  # as above
        self._heads = f"SELECT row, head FROM {table} WHERE row > ? AND row <= ? ORDER BY row LIMIT ?"  # noqa: S608  # as above
        self._one = f"SELECT head, payload FROM {table} WHERE row = ?"  # noqa: S608  # as above
        self._deletes = BulkStatement(f"DELETE FROM {table} WHERE row IN (", "?", ")")  # noqa: S608  # as above

    def prepare(self, connection: sqlite3.Connection) -> None:
        """Create the view for ``insert``, and read the sequences. Call this first."""
        for statement in _VIEW:
            connection.execute(statement.format(self._table))
        self.sequences.read(connection)

    def ids_of(self, keys: Sequence[bytes]) -> list[int]:
        """The ids under which these sequences can store rows now. Raises ``JournalError``.

        Rows have room for ``MAX_SEQUENCES`` ids. Once all are taken, sequences without rows move to higher ids, where
        they keep their last numbers. Only then does this block, for the commit that moves sequences.
        """
        sequences = self.sequences
        ids = []
        for key in keys:
            sequence = sequences.get(key).id
            if not 0 < sequence <= self._max_id:
                if sequences.next_id <= self._max_id:
                    free = sequences.next_id
                else:
                    # Refilling early lets late deletions of old rows finish before their id is used again.
                    if len(self._free_ids) < RECYCLED_IDS:
                        self._free_more_ids(set(keys))
                    free = self._free_ids.popleft()
                sequences.move(self.journal, {key: free})
                sequence = free
            ids.append(sequence)
        return ids

    def _free_more_ids(self, needed: Container[bytes]) -> None:
        idle = self.journal.run(partial(self._idle_ids, needed))
        keys = filter(None, map(self.sequences.key_of, idle))
        self.sequences.move(self.journal, {key: new for new, key in enumerate(keys, self.sequences.next_id)})
        self._free_ids += idle
        if not self._free_ids:
            raise JournalError(
                f"the journal has messages of {self._max_id:,} streams (one per agent and priority), which is its "
                "limit: start the receiving agents, or purge waiting messages and dead letters"
            )

    def _idle_ids(self, needed: Container[bytes], connection: sqlite3.Connection) -> list[int]:
        """The next ids that have neither rows nor dead letters."""
        self._newest_row = 0
        letters = connection.execute("SELECT row FROM dead_letters").fetchall()
        skipped = {*self._free_ids, *(row >> NUMBER_BITS for (row,) in letters)}
        idle = []
        for _ in range(self._max_id):
            sequence = self._checked_id = self._checked_id % self._max_id + 1
            base = sequence << NUMBER_BITS
            has_rows = connection.execute(self._heads, (base, base | MAX_NUMBER, 1)).fetchall()
            if not (has_rows or sequence in skipped or self.sequences.key_of(sequence) in needed):
                idle.append(sequence)
                if len(idle) == RECYCLED_IDS:
                    break
        return idle

    def insert(self, connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
        """Store rows, and the last numbers of their sequences. Only a single row needs no transaction."""
        self._newest_row = 0
        if connection.in_transaction:
            self._inserts.run(connection, rows)
            self.sequences.write(connection, rows)
        else:
            (row,) = rows
            row_number, _, _ = row
            connection.execute(self._insert_into_view, row + self.sequences.pack(row_number))
            self._newest_row = row_number

    def insert_next(self, connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
        """Like ``insert``, if each row ``follows`` the last number of its sequence. Raises ``JournalError`` otherwise.

        If a transaction fails, later messages in the queue must not be stored. Otherwise the sequence's last number
        would be beyond the missing messages, which would be dropped as duplicates when they are sent again.
        """
        # If the newest row is unknown, this entry is for the id 0, which no sequence has.
        lasts = {self._newest_row >> NUMBER_BITS: self._newest_row & MAX_NUMBER}
        for row, head, _ in rows:
            sequence = row >> NUMBER_BITS
            follows = int.from_bytes(head[FOLLOWS_BYTES], "little")
            last = lasts.get(sequence)
            if last is None:
                last = self.sequences.last(connection, sequence)
            if follows not in (last, UNCHECKED):
                raise JournalError(
                    f"message {follows} of a stream could not be stored, so later messages were not stored either"
                )
            lasts[sequence] = row & MAX_NUMBER
        self.insert(connection, rows)

    def load(
        self, connection: sqlite3.Connection, after: int = -MAX_ROW, last: int = MAX_ROW, limit: int = -1
    ) -> list[StoredSpan]:
        """Load a range of rows without payloads, by sequence and number. Damaged rows are set aside."""
        while True:
            rows = connection.execute(self._heads, (after, last, limit)).fetchall()
            found = [(row, unpack_head(row, head)) for row, head in rows]
            for row, span in found:
                if span is None:
                    self.set_aside(connection, row)
            spans = [self._interpret(span) for _, span in found if span is not None]
            if spans or not rows:
                return spans

    def payloads(self, connection: sqlite3.Connection, rows: Iterable[int]) -> dict[int, list[bytes]]:
        """Read the payloads of these rows. Missing rows are left out, damaged ones are set aside."""
        found = [self.undamaged_span(connection, row) for row in rows]
        return {span.row: span.payloads for span in found if span is not None and span.payloads is not None}

    def undamaged_span(self, connection: sqlite3.Connection, row: int) -> StoredSpan | None:
        """Read a row. Returns None if it is missing, or was damaged and is now set aside."""
        for head, payload in connection.execute(self._one, (row,)).fetchall():
            if (span := unpack_row(row, head, payload)) is not None:
                return self._interpret(span)
            self.set_aside(connection, row)
        return None

    def _interpret(self, span: StoredSpan) -> StoredSpan:
        """Correct an outbox span: its row stores the target where ``unpack_head`` expects the sender's node."""
        if self._table == "outbox":
            span.target = span.from_node
            span.from_node = ""
        return span

    def replace(self, connection: sqlite3.Connection, span: StoredSpan) -> None:
        """Store a span again that has changed."""
        row, head, payload = pack_row(span.row >> NUMBER_BITS, span)
        connection.execute(self._update, (head, payload, row))

    def put_back(self, connection: sqlite3.Connection, packed: Row) -> StoredSpan:
        """Store a row that was taken from this table before."""
        connection.execute(self._insert, packed)
        row, head, _ = packed
        span = unpack_head(row, head)
        check(span is not None, "a journal row is corrupt, although it was verified when it was read")
        return cast("StoredSpan", span)

    def delete(self, connection: sqlite3.Connection, rows: Iterable[int]) -> int:
        """Delete rows. Returns the number of deleted ones."""
        return self._deletes.run(connection, [(row,) for row in rows])

    def set_aside(self, connection: sqlite3.Connection, row: int) -> None:
        """Move a row that fails its checksum to the table `damaged`."""
        for head, payload in connection.execute(self._one, (row,)).fetchall():
            self.journal.report_loss(keep_damaged(connection, self._table, row, head, payload))
        self.delete(connection, [row])


# -- the last number of each sequence ----------------------------------------------------------------------------------
#
# The last number outlives the messages of its sequence: if a number were used twice, the receiver would drop the second
# message as a duplicate. So the last numbers are stored in two tables, and each row has a checksum: a damaged row is
# restored from the other table.

_WRITE: Final = (
    "INSERT INTO {} VALUES ({}) ON CONFLICT (stream) DO UPDATE "
    "SET last = excluded.last, checksum = excluded.checksum WHERE excluded.last > last"
)
# An INSERT into this view stores a row and both copies of its number atomically. That is one statement instead of five,
# and saves a fifth of a commit's CPU time. The view is temporary, so it is not a part of the file's format.
_NEW_NUMBER: Final = "new.stream, new.key, new.last, new.checksum"
_VIEW: Final = (
    "CREATE TEMP VIEW IF NOT EXISTS new_{0} AS SELECT * FROM {0}, {0}_streams WHERE 0",
    (
        "CREATE TEMP TRIGGER IF NOT EXISTS store_{0} INSTEAD OF INSERT ON new_{0} BEGIN "  # noqa: S608  # only constants
        "INSERT INTO {0} VALUES (new.row, new.head, new.payload); "
        f"{_WRITE.format('{0}_streams', _NEW_NUMBER)}; {_WRITE.format('{0}_streams_copy', _NEW_NUMBER)}; END"
    ),
)


class SequenceState(Struct, array_like=True, frozen=True):
    """All that a table remembers of a sequence whose messages have ended."""

    id: int = 0  # The id forms the upper bits of the sequence's row numbers. It is 0 until there is a row.
    stored: int = 0  # The file has this last number. The inbox does not update the field after the start.
    last: int = 0  # ``LastNumbers`` reads and writes this value.
    starts: bytes = msgpack.encode([])  # ``ProducerHistory.starts`` is kept encoded, as in the file.


_state_decoder: Final = msgpack.Decoder(SequenceState)


class LastNumbers(MutableMapping[K, int]):
    """A view of each sequence's last number. Every sequence, also an unknown one, has at least ``lowest``."""

    def __init__(self, sequences: SequenceNumbers, layout: struct.Struct, lowest: int = 0) -> None:
        self._sequences = sequences
        self._layout = layout
        self._lowest = lowest

    def __getitem__(self, key: K) -> int:
        return max(self._sequences.get(self._layout.pack(*key)).last, self._lowest)

    def __setitem__(self, key: K, last: int) -> None:
        if last != self[key]:
            self._sequences.update(self._layout.pack(*key), last=last)

    def __delitem__(self, key: K) -> None:
        raise TypeError("a sequence's last number is never forgotten")

    def __iter__(self) -> Iterator[K]:
        return cast("Iterator[K]", map(self._layout.unpack, self._sequences.states))

    def __len__(self) -> int:
        return len(self._sequences.states)


class _StoredNumber(NamedTuple):
    key: bytes
    last: int


class SequenceNumbers:
    """The state of each sequence in a table, by its ``key``.

    A sender may return at any time, so no sequence is ever forgotten. The states are therefore kept encoded, which
    takes a third of the memory. Methods with a connection are called in tasks of the journal's thread.
    """

    def __init__(self, table: str) -> None:
        check(table in SEQUENCE_TABLES, "the journal's schema has no such table of streams")
        self._tables = (table, f"{table}_copy")
        self._write = [_WRITE.format(name, "?, ?, ?, ?") for name in self._tables]
        self.states: dict[bytes, bytes] = {}
        # The index is a sequence's id.
        self._keys: list[bytes | None] = [None]
        self.repaired = 0

    def read(self, connection: sqlite3.Connection) -> None:
        """Read the last number of each sequence. Raises ``Unreadable`` if both copies of one are damaged."""
        original, copy = (self._read_copy(connection, table) for table in self._tables)
        for sequence in sorted(original.keys() | copy.keys()):
            undamaged = [each for each in (original.get(sequence), copy.get(sequence)) if each is not None]
            best = max(undamaged, key=lambda each: each.last, default=None)
            if best is None:
                raise Unreadable(
                    f"both copies of the last sequence number of stream {sequence} are corrupt ({self._tables[0]})"
                )
            if original.get(sequence) != copy.get(sequence):
                self.repaired += 1
                self._put(connection, sequence, *best)
            key, last = best
            self._enter(key, sequence, stored=last, last=last)

    def get(self, key: bytes) -> SequenceState:
        encoded = self.states.get(key)
        return SequenceState() if encoded is None else _state_decoder.decode(encoded)

    def update(self, key: bytes, **fields: object) -> None:
        self.states[key] = msgpack.encode(replace(self.get(key), **fields))

    @property
    def next_id(self) -> int:
        return len(self._keys)

    def key_of(self, sequence: int) -> bytes | None:
        return self._keys[sequence] if sequence < len(self._keys) else None

    def move(self, journal: MessageJournal, new_ids: Mapping[bytes, int]) -> None:
        """Give unused ids to sequences without rows. Blocks if any has had an id. Raises ``JournalError``."""
        moved = {old: key for key in new_ids if (old := self.get(key).id)}

        def write(connection: sqlite3.Connection) -> None:
            for old, key in moved.items():
                if last := self.last(connection, old):
                    self._put(connection, new_ids[key], key, last)
                for table in self._tables:
                    connection.execute(f"DELETE FROM {table} WHERE stream = ?", (old,))  # noqa: S608  # as below

        if moved:
            journal.run(write)
        for old in moved:
            self._keys[old] = None
        for key, sequence in new_ids.items():
            self._enter(key, sequence)

    def last(self, connection: sqlite3.Connection, sequence: int) -> int:
        """The last number stored of a sequence, or 0, as seen by this transaction."""
        query = f"SELECT last FROM {self._tables[0]} WHERE stream = ?"  # noqa: S608  # a name of the schema's
        found = connection.execute(query, (sequence,)).fetchone()
        return 0 if found is None else int(found[0])

    def write(self, connection: sqlite3.Connection, rows: Iterable[Row]) -> None:
        """Store the last number of each sequence in ``rows``. Within a sequence, numbers must ascend."""
        last_rows = {row >> NUMBER_BITS: row for row, _, _ in rows}
        packed = list(map(self.pack, last_rows.values()))
        for statement in self._write:
            connection.executemany(statement, packed)

    def pack(self, row: int) -> tuple[int, bytes, int, int]:
        """The columns for a sequence that ends with this row of messages."""
        sequence = row >> NUMBER_BITS
        last = row & MAX_NUMBER
        key = cast("bytes", self._keys[sequence])
        return sequence, key, last, _sequence_checksum(sequence, key, last)

    def _enter(self, key: bytes, sequence: int, **fields: int) -> None:
        self._keys += [None] * (sequence + 1 - len(self._keys))
        self._keys[sequence] = key
        self.update(key, id=sequence, **fields)

    def _put(self, connection: sqlite3.Connection, sequence: int, key: bytes, last: int) -> None:
        for table in self._tables:
            statement = f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?, ?)"  # noqa: S608  # a name of the schema's
            connection.execute(statement, (sequence, key, last, _sequence_checksum(sequence, key, last)))

    @staticmethod
    def _read_copy(connection: sqlite3.Connection, table: str) -> dict[int, _StoredNumber | None]:
        """The key and the last number of each sequence, or None if its checksum is wrong."""
        found: dict[int, _StoredNumber | None] = {}
        query = f"SELECT stream, key, last, checksum FROM {table}"  # noqa: S608  # a name of the schema's
        for sequence, key, last, checksum in connection.execute(query):
            is_undamaged = (
                isinstance(key, bytes) and isinstance(last, int) and _sequence_checksum(sequence, key, last) == checksum
            )
            found[sequence] = _StoredNumber(key, last) if is_undamaged else None
        return found


def _sequence_checksum(sequence: int, key: bytes, last: int) -> int:
    return crc32(b"%d %d " % (sequence, last) + key)


# -- rows as they are in the file: (row, head, payload) ----------------------------------------------------------------
#
# SQLite does not check the contents of its pages, so each row has checksums. The head has all fields of a span, and the
# payload's length and CRC-32. The head's own CRC-32 also covers the row's number, and so detects a row in the wrong
# place. A span can be checked without reading its payload. (The fields have no columns of their own: the checksum needs
# them packed anyway, and SQLite binds three values faster than twelve.)
#
# A row's number has the sequence in its upper bits and the number of its last message in the lower ones. So the rows of
# a sequence are adjacent and in order, and need no index. A span keeps its row when its first messages have ended.
#
# The payload of a single message is stored as it was sent. Several payloads are stored as a MessagePack array: then the
# byte of the message type includes ``SEVERAL``, and four bytes with their count precede the strings. If that byte also
# includes ``MIXED``, the agents that sent them follow, with eight bytes each. Files of version 1 have only rows of one
# message.
#
# The strings of a head are the id of its first message, and ``from_node`` in the inbox, or ``target`` in the outbox.
#
# From version 3 on, the last string may continue after a NUL: with ``REASSIGNABLE`` if the sender keeps a copy,
# and with the group to which they were published. If the type includes ``TRACED``, the head ends with the headers of a
# trace, and four bytes with their length.
#
# From version 4 on, if the type includes ``EXTENDED``, the head ends with a MessagePack array, and four bytes with its
# length. The array has ``producer_id``, the ``target`` in the inbox, ``node``, ``origin``, ``earlier_attempts`` and
# ``is_poison_candidate``. A count of -1 in the table ``attempts`` marks a message that has ended.
#
# From version 5 on, that array ends with the encoding, unless it is BYTES.


class _Extension(NamedTuple):
    producer_id: int = UNKNOWN
    target: str = ""
    node: str = ""
    origin: str = ""
    earlier_attempts: int = 0
    is_poison_candidate: bool = False
    encoding: Encoding = Encoding.BYTES


_FIELDS: Final = struct.Struct("<QQQQqqBBIIB")
# A head has the field ``follows`` in these bytes.
FOLLOWS_BYTES: Final = slice(24, 32)
_COUNT: Final = struct.Struct("<I")
SEVERAL = 0x80
MIXED = 0x40
TRACED = 0x20
EXTENDED = 0x10
_MARKS: Final = "\0"
REASSIGNABLE: Final = "\1"
_payloads_decoder: Final = msgpack.Decoder(list[bytes])
_trace_decoder: Final = msgpack.Decoder(dict[str, str])
_extension_decoder: Final = msgpack.Decoder(_Extension)
_NO_EXTENSION: Final = _Extension()


def number_of(row: int) -> int:
    return row & MAX_NUMBER


def size_in_row(span: StoredSpan) -> int:
    """The ``payload_bytes`` that a span has when it is read from its row."""
    return len(msgpack.encode(span.payloads)) if span.payloads and len(span.payloads) > 1 else span.payload_bytes


def part_of(span: StoredSpan, number: int, message_id: str = "") -> StoredSpan:
    """One message of a span as a span by itself. The span must have its payloads."""
    at = number - span.first
    payload = (span.payloads or [])[at]
    return replace(
        span,
        first=number,
        last=number,
        senders=[span.senders[at]],
        message_id=message_id or span.ids()[at],
        payloads=[payload],
        payload_bytes=len(payload),
        attempts={},
    )


def pack_row(sequence: int, span: StoredSpan) -> Row:
    """Build a row with its checksums, and set ``span.row`` to its number.

    Raises ``struct.error`` if a number is out of range.
    """
    check(0 < span.first <= span.last <= MAX_NUMBER, "a sequence number is outside the range 1 to 2^43 - 1")
    row = span.row = sequence << NUMBER_BITS | span.last
    payloads = span.payloads or []
    senders = span.senders
    kind = span.message_type
    payload = payloads[0]
    several = b""
    if len(payloads) > 1:
        kind |= SEVERAL
        payload = msgpack.encode(payloads)
        several = _COUNT.pack(len(payloads))
        if senders.count(senders[0]) != len(senders):
            kind |= MIXED
            several += struct.pack(f"<{len(senders)}Q", *senders)
    name = span.message_id.encode()
    # Only the spans of the inbox have a ``from_node``.
    text = span.from_node or span.target
    inbox_target = span.target if span.from_node else ""
    trace = b""
    if span.group or span.is_reassignable:
        flag = REASSIGNABLE if span.is_reassignable else ""
        text = f"{text}{_MARKS}{flag}{span.group}"
    if span.trace is not None:
        kind |= TRACED
        trace = msgpack.encode(span.trace)
        trace += _COUNT.pack(len(trace))
    fields = (
        span.producer_id,
        inbox_target,
        span.node,
        span.origin,
        span.earlier_attempts,
        span.is_poison_candidate,
        span.encoding,
    )
    extension = b""
    if fields != _NO_EXTENSION:
        kind |= EXTENDED
        # The last field, the encoding, is omitted if it is BYTES.
        extension = msgpack.encode(fields if span.encoding else fields[:-1])
        extension += _COUNT.pack(len(extension))
    body = _FIELDS.pack(
        row,
        span.to_agent,
        senders[0],
        span.follows,
        span.expires_ms,
        span.timestamp_ms,
        span.priority,
        kind,
        crc32(payload),
        len(payload),
        len(name),
    )
    body = b"".join((body, several, name, text.encode(), trace, extension))
    return row, body + crc32(body).to_bytes(CHECKSUM_BYTES, "little"), payload


def unpack_head(row: int, head: object) -> StoredSpan | None:
    """The span of a head, without payloads; None if its checksum is wrong. ``head`` may be any value from the file."""
    if not isinstance(head, bytes) or len(head) < _FIELDS.size + CHECKSUM_BYTES:
        return None
    body = head[:-CHECKSUM_BYTES]
    if crc32(body) != int.from_bytes(head[-CHECKSUM_BYTES:], "little"):
        return None
    own, to_agent, from_agent, follows, expires_ms, sent_ms, priority, kind, checksum, size, length = (
        _FIELDS.unpack_from(body)
    )
    if own != row:
        return None
    at = _FIELDS.size
    count = 1
    if kind & SEVERAL:
        (count,) = _COUNT.unpack_from(body, at)
        at += _COUNT.size
    senders = [from_agent] * count
    if kind & MIXED:
        senders = list(struct.unpack_from(f"<{count}Q", body, at))
        at += 8 * count
    trace = None
    extension = _NO_EXTENSION
    if kind & EXTENDED:
        body, tail = _split_tail(body)
        extension = _extension_decoder.decode(tail)
    if kind & TRACED:
        body, tail = _split_tail(body)
        trace = _trace_decoder.decode(tail)
    producer_id, target, node, origin, earlier_attempts, is_poison_candidate, encoding = extension
    last = number_of(row)
    from_node, _, marks = body[at + length :].decode().partition(_MARKS)
    return StoredSpan(
        to_agent,
        priority,
        last - count + 1,
        last,
        senders,
        kind & ~(SEVERAL | MIXED | TRACED | EXTENDED),
        body[at : at + length].decode(),
        sent_ms,
        expires_ms,
        None,
        size,
        from_node,
        follows=follows,
        row=row,
        group=marks.removeprefix(REASSIGNABLE),
        is_reassignable=marks.startswith(REASSIGNABLE),
        payload_checksum=checksum,
        trace=trace,
        producer_id=producer_id,
        target=target,
        node=node,
        origin=origin,
        earlier_attempts=earlier_attempts,
        is_poison_candidate=is_poison_candidate,
        encoding=encoding,
    )


def _split_tail(body: bytes) -> tuple[bytes, bytes]:
    """Split off the last part of a head, which is followed by its length."""
    end = len(body) - _COUNT.size
    (length,) = _COUNT.unpack_from(body, end)
    begin = end - length
    return body[:begin], body[begin:end]


def unpack_row(row: int, head: object, payload: object) -> StoredSpan | None:
    """Like ``unpack_head``, but with the payloads, which are checked too."""
    span = unpack_head(row, head)
    if span is None or not isinstance(payload, bytes):
        return None
    if len(payload) != span.payload_bytes or crc32(payload) != span.payload_checksum:
        return None
    span.payloads = [payload] if span.first == span.last else _payloads_decoder.decode(payload)
    return span


# -- the file ----------------------------------------------------------------------------------------------------------

_ROWS: Final = "(row INTEGER PRIMARY KEY, head BLOB NOT NULL, payload BLOB NOT NULL)"
_SEQUENCES: Final = "(stream INTEGER PRIMARY KEY, key BLOB NOT NULL, last INTEGER NOT NULL, checksum INTEGER NOT NULL)"
_LETTERS: Final = (
    "(letter INTEGER PRIMARY KEY, row INTEGER NOT NULL, head BLOB NOT NULL, payload BLOB NOT NULL, "
    "failure BLOB NOT NULL)"
)
_TABLES: Final = (
    META_TABLE,
    f"CREATE TABLE outbox {_ROWS}",
    f"CREATE TABLE inbox {_ROWS}",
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
