"""Finds durable messages by the ids that their senders chose, for ``AgentNetwork.why``.

Each durable message has a *durable id*, which zmesh derives from its number, and by which the journal knows it. A
*given id* is only a label that travels with the message. It need not be unique, and has no index, because it is looked
up only when a user asks.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from typing import Final

from msgspec import msgpack

from zmesh.messaging.durable.storage.rows import StoredSpan, unpack_head

# A node remembers the given ids of this many messages that it has finished with. The loss log has the same limit.
MAX_ENDED_IDS: Final = 10_000
# If several messages have the same given id, at most this many rows of each table are examined.
MAX_ROWS: Final = 16


def stored_durable_ids(given_id: str, connection: sqlite3.Connection) -> list[str]:
    """The durable ids of a journal's messages that have this given id: waiting ones first, then dead letters."""
    # With its length in front, the id does not match the longer ids that begin with it.
    encoded = msgpack.encode(given_id)
    found = []
    for table in ("outbox", "inbox", "dead_letters"):
        rows_left = MAX_ROWS
        query = f"SELECT row, head FROM {table} WHERE instr(head, ?)"  # noqa: S608  # only constants
        for row, head in connection.execute(query, (encoded,)):
            span = unpack_head(row, head)
            if span is None or given_id not in (span.given_ids or ()):
                continue
            found += [durable_id for durable_id, given in _pairs(span, span.first, span.last) if given == given_id]
            rows_left -= 1
            if not rows_left:
                break
    return found


class EndedIds:
    """The ids of the latest messages with a given id that have left the inbox."""

    def __init__(self) -> None:
        self._pairs: deque[tuple[str, str]] = deque(maxlen=MAX_ENDED_IDS)

    def add(self, stored: StoredSpan, first: int, last: int) -> None:
        """Remember the messages ``first`` to ``last`` of a span."""
        self._pairs.extend(_pairs(stored, first, last))

    def durable_ids(self, given_id: str) -> list[str]:
        """The durable id of the last message that has ended with this given id, if there is one."""
        return [durable_id for durable_id, given in self._pairs if given == given_id][-1:]


def _pairs(span: StoredSpan, first: int, last: int) -> zip[tuple[str, str]]:
    """Pair the durable id with the given id, for the messages ``first`` to ``last`` of a span."""
    given_ids = (span.given_ids or [])[first - span.first : 1 + last - span.first]
    return zip(span.ids_from(first), given_ids, strict=False)
