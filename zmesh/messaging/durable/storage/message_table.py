"""What the SQLite tables of sent (``outbox``) and received (``inbox``) durable messages have in common.

Messages are numbered per *sequence*: from one sender's journal to one agent at one priority. A sequence's *key* is
those values as bytes, and its *id* is a small integer. The schema and the error messages call a sequence a "stream".

    table                 columns                       content
    inbox                 row, head, payload            a span: consecutive messages, with their metadata in ``head``
    inbox_streams         stream, key, last, checksum   a sequence's id, key and last message number
    inbox_streams_copy    the same                      a second copy, from which a damaged row is restored

The column ``row`` is the row id: ``sequence_id << NUMBER_BITS | number of the span's last message``.

The outbox has the same three tables. ``MessageTable`` manages the first, and ``SequenceNumbers`` the other two.
``SequenceIdAllocator`` assigns the ids. ``ProducerTable`` adds to a write which process has numbered its messages.

A sequence's last number outlives its messages. If a number were used twice, the receiver would drop the second message
as a duplicate.
"""

from __future__ import annotations

import sqlite3
import struct
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeVar, cast
from zlib import crc32

from msgspec import Struct, msgpack
from msgspec.structs import replace

from zmesh.base.sqlite.files import JournalLoss, Unreadable, keep_damaged
from zmesh.base.sqlite.journal import BulkStatement, Done, Row, Sink
from zmesh.errors import JournalError, check
from zmesh.messaging.durable.storage.rows import (
    FOLLOWS_BYTES,
    MAX_NUMBER,
    NUMBER_BITS,
    UNCHECKED,
    StoredSpan,
    pack_row,
    unpack_head,
    unpack_row,
)
from zmesh.messaging.durable.storage.sender_epochs import ProducerHistory

T = TypeVar("T")
K = TypeVar("K", bound=tuple[object, ...])
# A row id is a positive 64-bit integer, which leaves room for 1,048,575 sequences.
MAX_SEQUENCES: Final = (1 << (63 - NUMBER_BITS)) - 1
RECYCLED_IDS: Final = 256  # Once all ids of sequences are taken, one blocking commit frees this many.
# A single row is inserted through an SQL view, which is faster (``_insert_view_statements``). Payloads above this size
# are not, because the view's trigger would copy them.
MAX_VIEW_BYTES: Final = 32 * 1024
MAX_ROW: Final = (1 << 63) - 1
SEQUENCE_TABLES: Final = ("outbox_streams", "inbox_streams")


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


class MessageTable:
    """The outbox or the inbox, with its sequences. All methods run in the journal's thread."""

    def __init__(self, journal: MessageJournal, table: str, max_sequences: int = MAX_SEQUENCES) -> None:
        self.sequences = SequenceNumbers(f"{table}_streams")
        self.id_allocator = SequenceIdAllocator(journal, table, self.sequences, max_sequences)
        self.journal = journal
        self._table = table

        self._insert = f"INSERT INTO {table} VALUES (?, ?, ?)"  # noqa: S608  # one of two names, here and below
        self._insert_into_view = f"INSERT INTO new_{table} VALUES (?, ?, ?, ?, ?, ?, ?)"  # noqa: S608  # as above
        self._inserts = BulkStatement(f"INSERT INTO {table} VALUES ", "(?, ?, ?)")  # noqa: S608  # as above
        self._update = f"UPDATE {table} SET head = ?, payload = ? WHERE row = ?"  # noqa: S608  # as above
        self._select_heads = _select_heads(table)
        self._select_row = f"SELECT head, payload FROM {table} WHERE row = ?"  # noqa: S608  # as above
        self._deletes = BulkStatement(f"DELETE FROM {table} WHERE row IN (", "?", ")")  # noqa: S608  # as above

    def prepare(self, connection: sqlite3.Connection) -> None:
        """Create the view for ``insert``, and read the sequences. Call this first."""
        for statement in _insert_view_statements(self._table):
            connection.execute(statement)
        self.sequences.read(connection)

    def insert(self, connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
        """Store rows, and the last numbers of their sequences.

        Outside a transaction, there must be exactly one row. It is written atomically, through a view with a trigger.
        Only such a row is committed on return, so only its id is cached, to spare ``insert_next`` a query.
        """
        self.sequences.newest_row_id = None
        if connection.in_transaction:
            self._inserts.run(connection, rows)
            self.sequences.write(connection, rows)
        else:
            (row,) = rows
            row_id, _, _ = row
            connection.execute(self._insert_into_view, row + self.sequences.pack(row_id))
            self.sequences.newest_row_id = row_id

    def insert_next(self, connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
        """Like ``insert``, but raise ``JournalError`` if a row would leave a gap in its sequence.

        If a transaction fails, later messages in the queue must not be stored. Otherwise the sequence's last number
        would be beyond the missing messages, which would be dropped as duplicates when they are sent again.
        """
        last_numbers: dict[int, int] = {}  # The key is a sequence's id.
        newest = self.sequences.newest_row_id
        if newest is not None:
            last_numbers[newest >> NUMBER_BITS] = newest & MAX_NUMBER
        for row_id, head, _ in rows:
            sequence_id = row_id >> NUMBER_BITS
            # A row's head names the number that must precede its messages, or ``UNCHECKED`` if any number may.
            follows = int.from_bytes(head[FOLLOWS_BYTES], "little")
            last = last_numbers.get(sequence_id)
            if last is None:
                last = self.sequences.last(connection, sequence_id)
            if follows not in (last, UNCHECKED):
                raise JournalError(
                    f"message {follows} of a stream could not be stored, so later messages were not stored either"
                )
            last_numbers[sequence_id] = row_id & MAX_NUMBER
        self.insert(connection, rows)

    def load(
        self, connection: sqlite3.Connection, after: int = -MAX_ROW, last: int = MAX_ROW, limit: int = -1
    ) -> list[StoredSpan]:
        """Load a range of rows without payloads, by sequence and number. Damaged rows are set aside.

        As in SQLite, a ``limit`` of -1 means no limit.
        """
        while True:
            rows = connection.execute(self._select_heads, (after, last, limit)).fetchall()
            found = [(row_id, unpack_head(row_id, head)) for row_id, head in rows]
            for row_id, span in found:
                if span is None:
                    self.set_aside(connection, row_id)
            spans = [self._fix_outbox_target(span) for _, span in found if span is not None]
            # If all rows were damaged, read again, because an empty result means that there are no more.
            if spans or not rows:
                return spans

    def payloads(self, connection: sqlite3.Connection, row_ids: Iterable[int]) -> dict[int, list[bytes]]:
        """Read the payloads of these rows. Missing rows are left out, damaged ones are set aside."""
        found = [self.undamaged_span(connection, row_id) for row_id in row_ids]
        return {span.row: span.payloads for span in found if span is not None and span.payloads is not None}

    def undamaged_span(self, connection: sqlite3.Connection, row_id: int) -> StoredSpan | None:
        """Read a row. Returns None if it is missing, or was damaged and is now set aside."""
        for head, payload in connection.execute(self._select_row, (row_id,)).fetchall():
            span = unpack_row(row_id, head, payload)
            if span is not None:
                return self._fix_outbox_target(span)
            self.set_aside(connection, row_id)
        return None

    def _fix_outbox_target(self, span: StoredSpan) -> StoredSpan:
        """Correct an outbox span: its row stores the target where ``unpack_head`` expects the sender's node."""
        if self._table == "outbox":
            span.target = span.from_node
            span.from_node = ""
        return span

    def replace(self, connection: sqlite3.Connection, span: StoredSpan) -> None:
        """Store a span again that has changed."""
        row_id, head, payload = pack_row(span.row >> NUMBER_BITS, span)
        connection.execute(self._update, (head, payload, row_id))

    def put_back(self, connection: sqlite3.Connection, packed: Row) -> StoredSpan:
        """Store a row that was taken from this table before."""
        connection.execute(self._insert, packed)
        row_id, head, _ = packed
        span = unpack_head(row_id, head)
        check(span is not None, "a journal row is corrupt, although it was verified when it was read")
        return cast("StoredSpan", span)

    def delete(self, connection: sqlite3.Connection, row_ids: Iterable[int]) -> int:
        """Delete rows. Returns the number of deleted ones."""
        return self._deletes.run(connection, [(row_id,) for row_id in row_ids])

    def set_aside(self, connection: sqlite3.Connection, row_id: int) -> None:
        """Move a row that fails its checksum to the table `damaged`."""
        for head, payload in connection.execute(self._select_row, (row_id,)).fetchall():
            self.journal.report_loss(keep_damaged(connection, self._table, row_id, head, payload))
        self.delete(connection, [row_id])


def _select_heads(table: str) -> str:
    return f"SELECT row, head FROM {table} WHERE row > ? AND row <= ? ORDER BY row LIMIT ?"  # noqa: S608  # only constants


def _insert_view_statements(table: str) -> tuple[str, str]:
    """Return the statements that create the view ``new_inbox`` or ``new_outbox``, and its trigger.

    An INSERT into that view stores a row and both copies of its number atomically. That is one statement instead of
    five, and saves a fifth of a commit's CPU time. The view is temporary, so it is not a part of the file's format.
    """
    values = "new.stream, new.key, new.last, new.checksum"
    store_number = _upsert_last_number(f"{table}_streams", values)
    store_copy = _upsert_last_number(f"{table}_streams_copy", values)
    view = f"CREATE TEMP VIEW IF NOT EXISTS new_{table} AS SELECT * FROM {table}, {table}_streams WHERE 0"  # noqa: S608  # only constants
    trigger = (
        f"CREATE TEMP TRIGGER IF NOT EXISTS store_{table} INSTEAD OF INSERT ON new_{table} BEGIN "  # noqa: S608  # only constants
        f"INSERT INTO {table} VALUES (new.row, new.head, new.payload); "
        f"{store_number}; {store_copy}; END"
    )
    return view, trigger


# -- the ids of sequences ----------------------------------------------------------------------------------------------


class SequenceIdAllocator:
    """Gives each sequence that needs rows an id that fits into a row id: one from 1 to ``max_sequences``.

    Once all those ids are taken, they are recycled. For example, with a limit of 2, sequence A has the id 1 and no rows
    left, B has the id 2, and C needs one. A is *parked* under the id 3, where it keeps its last number but can have no
    rows, and C gets the id 1. If A is used again, it gets a recycled id in the same way.
    """

    def __init__(self, journal: MessageJournal, table: str, sequences: SequenceNumbers, max_sequences: int) -> None:
        self._journal = journal
        self._sequences = sequences
        self._select_heads = _select_heads(table)
        self._max_id = max_sequences
        self._free_ids: deque[int] = deque()
        self._idle_search_cursor = 0  # The search for ids without rows continues after this one.

    def ids_of(self, keys: Sequence[bytes]) -> list[int]:
        """Return the id for each sequence key, and assign ids where necessary. Raises ``JournalError``.

        The call blocks only if ids must be recycled.
        """
        sequences = self._sequences
        ids = []
        for key in keys:
            sequence_id = sequences.get(key).id
            is_usable = 0 < sequence_id <= self._max_id
            if not is_usable:
                sequence_id = self._take_free_id(keys)
                sequences.move(self._journal, {key: sequence_id})
            ids.append(sequence_id)
        return ids

    def _take_free_id(self, needed_keys: Sequence[bytes]) -> int:
        """Return an id that was never used, or else a recycled one."""
        if self._sequences.next_id <= self._max_id:
            return self._sequences.next_id
        # A late request to delete a row of an id's previous sequence could hit a row of its next one. So the queue is
        # refilled before it is empty: a freed id then waits behind the others, while such requests finish.
        if len(self._free_ids) < RECYCLED_IDS:
            self._free_more_ids(set(needed_keys))
        return self._free_ids.popleft()

    def _free_more_ids(self, needed: Container[bytes]) -> None:
        """Refill ``_free_ids`` from sequences without rows, except those whose keys are in ``needed``."""
        idle = self._journal.run(partial(self._find_idle_ids, needed))
        # Park the idle sequences under new ids above the limit, where they keep their last numbers.
        idle_keys = filter(None, map(self._sequences.key_of, idle))
        parking_ids = {key: new_id for new_id, key in enumerate(idle_keys, start=self._sequences.next_id)}
        self._sequences.move(self._journal, parking_ids)
        self._free_ids += idle
        if not self._free_ids:
            raise JournalError(
                f"the journal has messages of {self._max_id:,} streams (one per agent and priority), which is its "
                "limit: start the receiving agents, or purge waiting messages and dead letters"
            )

    def _find_idle_ids(self, needed: Container[bytes], connection: sqlite3.Connection) -> list[int]:
        """The next ids that have neither rows nor dead letters. Runs in the journal's thread."""
        # The sequence id within the cached row id may be about to pass to another sequence.
        self._sequences.newest_row_id = None
        letters = connection.execute("SELECT row FROM dead_letters").fetchall()
        skipped = {*self._free_ids, *(row_id >> NUMBER_BITS for (row_id,) in letters)}
        idle = []
        for _ in range(self._max_id):
            # After the highest id, the search wraps around to 1.
            self._idle_search_cursor = self._idle_search_cursor % self._max_id + 1
            sequence_id = self._idle_search_cursor
            base = sequence_id << NUMBER_BITS
            has_rows = connection.execute(self._select_heads, (base, base | MAX_NUMBER, 1)).fetchall()
            is_unavailable = has_rows or sequence_id in skipped or self._sequences.key_of(sequence_id) in needed
            if not is_unavailable:
                idle.append(sequence_id)
                if len(idle) == RECYCLED_IDS:
                    break
        return idle


# -- the last numbers of sequences -------------------------------------------------------------------------------------


def _upsert_last_number(table: str, values: str) -> str:
    """Return the statement that stores a sequence's last number, unless the table already has a higher one."""
    return (
        f"INSERT INTO {table} VALUES ({values}) ON CONFLICT (stream) DO UPDATE "  # noqa: S608  # only constants
        "SET last = excluded.last, checksum = excluded.checksum WHERE excluded.last > last"
    )


class SequenceState(Struct, array_like=True, frozen=True):
    """What a table remembers of a sequence, even after all its messages are deleted."""

    # The id forms the upper bits of the sequence's row ids. It is 0 until there is a row.
    id: int = 0
    # The last number that the file had on opening. The outbox also raises it for each span that it submits for writing,
    # because the span's producer is recorded as starting after this number.
    last_in_file: int = 0
    # The last message number in memory, which may be ahead of the file. ``LastNumbers`` reads and writes it.
    last: int = 0
    # ``ProducerTable`` keeps the sequence's ``ProducerHistory`` here.
    encoded_producers: bytes = msgpack.encode([])


_state_decoder: Final = msgpack.Decoder(SequenceState)


class LastNumbers(MutableMapping[K, int]):
    """A view of each sequence's last number. Every sequence, also an unknown one, has at least ``lowest``."""

    def __init__(self, sequences: SequenceNumbers, layout: struct.Struct, lowest: int = 0) -> None:
        """The mapping's keys are tuples, such as (agent, priority). ``layout`` packs them into a sequence's key."""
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
        self._write = [_upsert_last_number(name, "?, ?, ?, ?") for name in self._tables]
        self.states: dict[bytes, bytes] = {}
        # The index is a sequence's id.
        self._keys: list[bytes | None] = [None]
        # The id of the last committed row, if it is known for certain, saves a query for its sequence's last number.
        # Only the journal's thread uses it.
        self.newest_row_id: int | None = None
        # ``read`` counts here the sequences whose two copies differed.
        self.repaired = 0

    def read(self, connection: sqlite3.Connection) -> None:
        """Read the last number of each sequence. Raises ``Unreadable`` if both copies of one are damaged."""
        original, copy = (self.read_copy(connection, table) for table in self._tables)
        for sequence_id in sorted(original.keys() | copy.keys()):
            undamaged = [entry for entry in (original.get(sequence_id), copy.get(sequence_id)) if entry is not None]
            best = max(undamaged, key=lambda entry: entry.last, default=None)
            if best is None:
                raise Unreadable(
                    f"both copies of the last sequence number of stream {sequence_id} are corrupt ({self._tables[0]})"
                )
            if original.get(sequence_id) != copy.get(sequence_id):
                self.repaired += 1
                self.put(connection, sequence_id, *best)
            key, last = best
            self._set_id(key, sequence_id, last_in_file=last, last=last)

    def get(self, key: bytes) -> SequenceState:
        encoded = self.states.get(key)
        return SequenceState() if encoded is None else _state_decoder.decode(encoded)

    def update(self, key: bytes, **fields: object) -> None:
        self.states[key] = msgpack.encode(replace(self.get(key), **fields))

    @property
    def next_id(self) -> int:
        return len(self._keys)

    def key_of(self, sequence_id: int) -> bytes | None:
        return self._keys[sequence_id] if sequence_id < len(self._keys) else None

    def move(self, journal: MessageJournal, new_ids: Mapping[bytes, int]) -> None:
        """Give new ids to sequences that have no rows. Raises ``JournalError``.

        A sequence's first id is only recorded in memory. Replacing an id blocks until the change is committed.
        """
        old_ids: dict[bytes, int] = {}
        for key in new_ids:
            old_id = self.get(key).id
            if old_id:
                old_ids[key] = old_id

        def write(connection: sqlite3.Connection) -> None:
            for key, old_id in old_ids.items():
                last = self.last(connection, old_id)
                if last:
                    self.put(connection, new_ids[key], key, last)
                for table in self._tables:
                    connection.execute(f"DELETE FROM {table} WHERE stream = ?", (old_id,))  # noqa: S608  # as below

        if old_ids:
            journal.run(write)
        for old_id in old_ids.values():
            self._keys[old_id] = None
        for key, sequence_id in new_ids.items():
            self._set_id(key, sequence_id)

    def last(self, connection: sqlite3.Connection, sequence_id: int) -> int:
        """The last number stored of a sequence, or 0, as seen by this transaction."""
        query = f"SELECT last FROM {self._tables[0]} WHERE stream = ?"  # noqa: S608  # a name of the schema's
        found = connection.execute(query, (sequence_id,)).fetchone()
        return 0 if found is None else int(found[0])

    def write(self, connection: sqlite3.Connection, rows: Iterable[Row]) -> None:
        """Store the last number of each sequence in ``rows``. Within a sequence, numbers must ascend."""
        last_rows = {row_id >> NUMBER_BITS: row_id for row_id, _, _ in rows}
        packed = list(map(self.pack, last_rows.values()))
        for statement in self._write:
            connection.executemany(statement, packed)

    def pack(self, row_id: int) -> tuple[int, bytes, int, int]:
        """The columns for a sequence that ends with this row of messages."""
        sequence_id = row_id >> NUMBER_BITS
        last = row_id & MAX_NUMBER
        key = cast("bytes", self._keys[sequence_id])
        return sequence_id, key, last, _sequence_checksum(sequence_id, key, last)

    def _set_id(self, key: bytes, sequence_id: int, **fields: int) -> None:
        self._keys += [None] * (sequence_id + 1 - len(self._keys))
        self._keys[sequence_id] = key
        self.update(key, id=sequence_id, **fields)

    def put(self, connection: sqlite3.Connection, sequence_id: int, key: bytes, last: int) -> None:
        """Store a sequence's last number, even if the table has a higher one."""
        self.newest_row_id = None
        for table in self._tables:
            statement = f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?, ?)"  # noqa: S608  # a name of the schema's
            connection.execute(statement, (sequence_id, key, last, _sequence_checksum(sequence_id, key, last)))

    @staticmethod
    def read_copy(connection: sqlite3.Connection, table: str) -> dict[int, _StoredNumber | None]:
        """The key and the last number of each sequence, or None if its checksum is wrong."""
        found: dict[int, _StoredNumber | None] = {}
        query = f"SELECT stream, key, last, checksum FROM {table}"  # noqa: S608  # a name of the schema's
        for sequence_id, key, last, checksum in connection.execute(query):
            is_undamaged = (
                isinstance(key, bytes)
                and isinstance(last, int)
                and _sequence_checksum(sequence_id, key, last) == checksum
            )
            found[sequence_id] = _StoredNumber(key, last) if is_undamaged else None
        return found


def _sequence_checksum(sequence_id: int, key: bytes, last: int) -> int:
    return crc32(b"%d %d " % (sequence_id, last) + key)


# -- which process has numbered which messages -------------------------------------------------------------------------


class ProducerTable:
    """Stores which *producer*, a process of the sender, has numbered which messages of each sequence.

    A ``ProducerHistory`` is stored as a list. For example, ``[(7, 0), (9, 40)]`` means that producer 7 numbered the
    messages 1 to 40, and producer 9 all later ones. ``SequenceNumbers`` keeps the encoded list in memory.

    Invariant: no span is committed without its producer. New spans are therefore written through this class: call
    ``record`` for each, and then ``store``. In the example, message 41 changes the history, so both are written in one
    transaction. That may still fail when message 42 is stored, so the history is written with 42 too. Once either
    transaction has succeeded, later messages are written alone.

    Each sequence has a row in the table ``meta``, named ``epochs:<table>:<key in hexadecimal>``. The constructor blocks
    while it reads those rows.
    """

    def __init__(self, journal: MessageJournal, table: str, sequences: SequenceNumbers) -> None:
        self._journal = journal
        self._prefix = f"epochs:{table}:"
        self._sequences = sequences
        journal.run(self._load)
        # The histories of these sequences have changes that are not committed yet.
        self._uncommitted: dict[bytes, None] = {}
        # This is the subset of ``_uncommitted`` that has had new spans since the last call of ``store``. The next call
        # writes their histories in the same transaction as the spans.
        self._in_next_write: dict[bytes, None] = {}

    def _load(self, connection: sqlite3.Connection) -> None:
        query = "SELECT name, value, checksum FROM meta WHERE name GLOB ?"
        for name, value, checksum in connection.execute(query, (f"{self._prefix}*",)).fetchall():
            if isinstance(name, bytes) and isinstance(value, bytes) and crc32(name + value) == checksum:
                key = bytes.fromhex(name.decode().removeprefix(self._prefix))
                self._sequences.update(key, encoded_producers=value)
            else:
                # The name was read as bytes, so it needs the cast.
                connection.execute("DELETE FROM meta WHERE name = CAST(? AS TEXT)", (name,))
                detail = "the recovery metadata (epochs) of a durable message stream was corrupt, and has been reset"
                self._journal.report_loss(JournalLoss("repaired_stream", detail))

    def of(self, key: bytes) -> ProducerHistory:
        return ProducerHistory(_starts_decoder.decode(self._sequences.get(key).encoded_producers))

    def record(self, key: bytes, span: StoredSpan, after: int) -> None:
        """Record the producer id of a span that follows the number ``after``. Call ``store`` for the span next."""
        history = self.of(key)
        has_changed = history.record(span.producer_id, after, span.oldest)
        if has_changed:
            self._sequences.update(key, encoded_producers=msgpack.encode(history.starts))
            self._uncommitted[key] = None
        if key in self._uncommitted:
            self._in_next_write[key] = None

    def extend(self, key: bytes, after: int, end: SequenceEnd) -> None:
        """Take the producers of the numbers above ``after`` from another journal. Call ``store`` next."""
        history = self.of(key)
        for producer_id, first, last in ProducerHistory(end.producers).ranges(end.last):
            if last > after:
                history.record(producer_id, max(after, first - 1), oldest=0)
        self._sequences.update(key, encoded_producers=msgpack.encode(history.starts))
        self._uncommitted[key] = self._in_next_write[key] = None

    def store(self, sink: Sink, rows: Sequence[Row], done: Done[None] | None) -> None:
        """Store rows, and in the same transaction the producer ids that have changed with them.

        ``sink(connection, rows)`` does the writing. A single small row may be passed to it outside a transaction, and
        must then be written with one statement, as ``MessageTable.insert`` does.

        A caller that only moves messages passes no ``rows``. Its sink is still called, and works even on a full disk.
        """
        if rows and not self._in_next_write:
            _, _, payload = rows[0]
            is_one_statement = len(rows) == 1 and len(payload) <= MAX_VIEW_BYTES
            self._journal.store(sink, rows, done, is_atomic=is_one_statement)
        else:
            self._store_with_histories(sink, rows, done)

    def _store_with_histories(self, sink: Sink, rows: Sequence[Row], done: Done[None] | None) -> None:
        """Write rows and the histories of ``_in_next_write`` in one transaction."""
        written = {key: self._sequences.get(key).encoded_producers for key in self._in_next_write}
        self._in_next_write.clear()

        def write(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
            sink(connection, rows)
            for key, value in written.items():
                name = f"{self._prefix}{key.hex()}"
                row = name, value, crc32(name.encode() + value)
                connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)

        def finish(_: None, error: Exception | None) -> None:
            if error is None:
                for key, committed in written.items():
                    has_changed_again = committed != self._sequences.get(key).encoded_producers
                    if not has_changed_again:
                        self._uncommitted.pop(key, None)
            if done is not None:
                done(None, error)

        if rows:
            self._journal.store(write, rows, finish)  # Unlike ``submit``, this never uses the disk's reserved space.
        else:
            self._journal.submit(lambda connection: write(connection, ()), finish)


_starts_decoder: Final = msgpack.Decoder(list[tuple[int, int]])


class SequenceEnd(NamedTuple):
    """What a receiver needs to recognize a sequence's duplicates."""

    last: int
    producers: list[tuple[int, int]]  # These are the ``starts`` of a ``ProducerHistory``.


def read_sequence_ends(connection: sqlite3.Connection, table: str) -> dict[bytes, SequenceEnd]:
    """Read the end of each sequence by its key, without repairing anything. Damaged entries are left out."""
    ends = {}
    for key, last in filter(None, SequenceNumbers.read_copy(connection, f"{table}_streams").values()):
        name = f"epochs:{table}:{key.hex()}"
        for value, checksum in connection.execute("SELECT value, checksum FROM meta WHERE name = ?", (name,)):
            if isinstance(value, bytes) and crc32(name.encode() + value) == checksum:
                ends[key] = SequenceEnd(last, _starts_decoder.decode(value))
    return ends
