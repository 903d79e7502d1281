"""``JournalSummary``: what waits in a journal. Reading it takes a few lookups, however long the backlog is."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from zmesh.base.model import Capability
from zmesh.base.sqlite.files import SETTINGS, connect, connect_to_read, with_suffix_added
from zmesh.errors import JournalError
from zmesh.messaging.durable.locator import decode_target
from zmesh.messaging.durable.siblings.unsent import Unsent, first_undamaged, read_unsent
from zmesh.messaging.durable.storage.members import read_groups
from zmesh.messaging.durable.storage.message_table import MAX_ROW, SequenceEnd, SequenceNumbers, read_sequence_ends
from zmesh.messaging.durable.storage.rows import MAX_NUMBER, NUMBER_BITS, StoredSpan, unpack_head
from zmesh.messaging.durable.tables import inbox_sequence
from zmesh.messaging.protocol.durable.effects import SequenceKey

# A run of up to this many messages is counted row by row.
EXACT_COUNT_MESSAGES: Final = 128


class JournalSummary(NamedTuple):
    """The ends of a journal's sequences. It changes whenever the oldest message of a sequence leaves the journal."""

    # These are the oldest and the newest span of each sequence with waiting messages, without payloads.
    outbox: list[StoredSpan]
    inbox: list[StoredSpan]
    # This says for each agent how far its sequences have been received, even if none of their messages waits.
    received: dict[int, dict[SequenceKey, SequenceEnd]]
    # The encoded records of the durable queue groups.
    groups: tuple[bytes, ...] = ()
    # The agents that have messages in the inbox.
    agents_with_messages: frozenset[int] = frozenset()
    # What later messages of the machine must wait for, if no receiver has stored anything of the outbox.
    unsent: tuple[Unsent, ...] = ()
    # The outbox's work items for capabilities, as (encoded target, messages, time of the oldest in ms).
    work: tuple[tuple[str, int, int], ...] = ()

    @property
    def has_messages(self) -> bool:
        return bool(self.outbox or self.inbox)

    def ends_of(self, agent_id: int) -> dict[SequenceKey, SequenceEnd]:
        return self.received.get(agent_id, {})


def summarize_file(path: Path) -> JournalSummary:
    """Summarize the journal of a stopped node, which must not start meanwhile. Blocks. Raises ``JournalError``."""
    return read_file(path, summarize, if_missing=JournalSummary([], [], {}))


def read_file[T](path: Path, read: Callable[[sqlite3.Connection], T], *, if_missing: T) -> T:
    """Read the journal of a stopped node. A damaged file is left as it is. Blocks. Raises ``JournalError``."""
    try:
        if not path.exists():
            return if_missing
        # A killed process leaves a write-ahead log, which only a writing connection reads.
        has_log = with_suffix_added(path, "-wal").exists()
        with closing(connect(path) if has_log else connect_to_read(path)) as connection:
            connection.text_factory = bytes
            if has_log:
                for statement in SETTINGS:
                    connection.execute(statement).fetchall()
            return read(connection)
    except (OSError, sqlite3.Error, UnicodeDecodeError) as error:
        raise JournalError(f"cannot read the journal {path} ({error}): check the file and its disk") from error


def summarize(connection: sqlite3.Connection) -> JournalSummary:
    outbox = list(_outer_spans(connection, "outbox"))
    work = tuple(_count_work(connection, outbox))
    for span in outbox:
        # A row of the outbox has its target where a row of the inbox has its sender's node.
        span.target = span.from_node
        span.from_node = ""
    inbox = list(_outer_spans(connection, "inbox"))
    sequences = SequenceNumbers.read_copy(connection, "inbox_streams")
    for span in inbox:
        # Only its sequence's key says which journal a row is from.
        sequence = sequences.get(span.row >> NUMBER_BITS)
        if sequence is not None:
            span.journal_id, _, _ = inbox_sequence(sequence.key)
    received: dict[int, dict[SequenceKey, SequenceEnd]] = {}
    for packed, end in read_sequence_ends(connection, "inbox").items():
        key = SequenceKey(*inbox_sequence(packed))
        received.setdefault(key.to_agent, {})[key] = end
    agents = frozenset(span.to_agent for span in inbox)
    unsent = tuple(read_unsent(connection, {}))
    return JournalSummary(outbox, inbox, received, read_groups(connection), agents, unsent, work)


def _count_work(connection: sqlite3.Connection, ends: list[StoredSpan]) -> Iterator[tuple[str, int, int]]:
    """Count the outbox's work items for capabilities. The spans still have their target in ``from_node``."""
    for _, found in groupby(ends, key=lambda span: span.row >> NUMBER_BITS):
        spans = list(found)
        if any(capability_of(span.from_node) for span in spans):
            for span, count in _runs(connection, spans[0], spans[-1]):
                if capability_of(span.from_node):
                    yield span.from_node, count, span.timestamp_ms


def _runs(connection: sqlite3.Connection, oldest: StoredSpan, newest: StoredSpan) -> Iterator[tuple[StoredSpan, int]]:
    """Split the rows from ``oldest`` to ``newest`` into runs of similar messages, as (first span, number of messages).

    One process numbers a sequence without gaps, but the next one skips ahead. A binary search finds those places, so
    the cost depends on the number of restarts. A long run is assumed to have the destination that both its ends have.
    """
    select = "SELECT row, head FROM outbox WHERE row >= ? AND row <= ? ORDER BY row"
    count = 1 + newest.last - oldest.first
    has_one_destination = capability_of(oldest.from_node) == capability_of(newest.from_node)
    if count <= EXACT_COUNT_MESSAGES or oldest.row == newest.row:
        for row, head in connection.execute(select, (oldest.row, newest.row)).fetchall():
            span = unpack_head(row, head)
            if span is not None:
                yield span, 1 + span.last - span.first
    elif has_one_destination and oldest.producer_id == newest.producer_id:
        yield oldest, count
    else:
        middle = (oldest.row + newest.row) // 2
        before = first_undamaged(connection.execute(f"{select} DESC", (oldest.row, middle))) or oldest
        after = first_undamaged(connection.execute(select, (middle + 1, newest.row))) or newest
        yield from _runs(connection, oldest, before)
        yield from _runs(connection, after, newest)


def capability_of(encoded: str) -> str | None:
    """The name of the capability that an encoded target names, or None for a queue and for messages to an id."""
    with suppress(msgspec.DecodeError):
        target = decode_target(encoded)
        if isinstance(target, Capability):
            return target.name
    return None


def _outer_spans(connection: sqlite3.Connection, table: str) -> Iterator[StoredSpan]:
    ascending = f"SELECT row, head FROM {table} WHERE row > ? AND row <= ? ORDER BY row"  # noqa: S608  # only constants
    end = 0
    while (oldest := first_undamaged(connection.execute(ascending, (end, MAX_ROW)))) is not None:
        yield oldest
        end = oldest.row | MAX_NUMBER
        newest = first_undamaged(connection.execute(f"{ascending} DESC", (oldest.row, end)))
        if newest is not None:
            yield newest
