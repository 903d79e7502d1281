"""``JournalSummary``: what waits in a journal. Reading it takes a few lookups per sequence, whatever the backlog."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from zmesh.base.sqlite.files import SETTINGS, connect, connect_to_read, with_suffix_added
from zmesh.errors import JournalError
from zmesh.messaging.durable.siblings.unsent import Unsent, first_undamaged, read_unsent
from zmesh.messaging.durable.storage.members import read_groups
from zmesh.messaging.durable.storage.message_table import MAX_ROW, SequenceEnd, SequenceNumbers, read_sequence_ends
from zmesh.messaging.durable.storage.rows import MAX_NUMBER, NUMBER_BITS, StoredSpan
from zmesh.messaging.durable.tables import inbox_sequence
from zmesh.messaging.protocol.durable.effects import SequenceKey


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

    @property
    def has_messages(self) -> bool:
        return bool(self.outbox or self.inbox)

    def ends_of(self, agent_id: int) -> dict[SequenceKey, SequenceEnd]:
        return self.received.get(agent_id, {})


def summarize_file(path: Path) -> JournalSummary:
    """Summarize the journal of a stopped node, which must not start meanwhile. Blocks. Raises ``JournalError``.

    A damaged file is left as it is.
    """
    try:
        if not path.exists():
            return JournalSummary([], [], {})
        # A killed process leaves a write-ahead log, which only a writing connection reads.
        has_log = with_suffix_added(path, "-wal").exists()
        with closing(connect(path) if has_log else connect_to_read(path)) as connection:
            connection.text_factory = bytes
            if has_log:
                for statement in SETTINGS:
                    connection.execute(statement).fetchall()
            return summarize(connection)
    except (OSError, sqlite3.Error, UnicodeDecodeError) as error:
        raise JournalError(f"cannot read the journal {path} ({error}): check the file and its disk") from error


def summarize(connection: sqlite3.Connection) -> JournalSummary:
    outbox = list(_outer_spans(connection, "outbox"))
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
    return JournalSummary(outbox, inbox, received, read_groups(connection), agents, tuple(read_unsent(connection, {})))


def _outer_spans(connection: sqlite3.Connection, table: str) -> Iterator[StoredSpan]:
    ascending = f"SELECT row, head FROM {table} WHERE row > ? AND row <= ? ORDER BY row"  # noqa: S608  # only constants
    end = 0
    while (oldest := first_undamaged(connection.execute(ascending, (end, MAX_ROW)))) is not None:
        yield oldest
        end = oldest.row | MAX_NUMBER
        newest = first_undamaged(connection.execute(f"{ascending} DESC", (oldest.row, end)))
        if newest is not None:
            yield newest
