"""``Unsent``: what a node's siblings must know of its outbox, in order not to overtake the messages in it.

A *run* is one process of a program. It can leave messages in the journal that no receiver has stored yet.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from functools import lru_cache
from typing import Final, Protocol

from msgspec import DecodeError, Struct
from msgspec.structs import replace

from zmesh.messaging.durable.locator import HELD, address_of, decode_target, encode_target, is_in_backlog, waiting_id
from zmesh.messaging.durable.storage.message_table import MAX_ROW
from zmesh.messaging.durable.storage.rows import MAX_NUMBER, StoredSpan, unpack_head
from zmesh.messaging.protocol.durable.effects import OutboxKey
from zmesh.messaging.routes.addresses import GroupQueue

_ASCENDING: Final = "SELECT row, head FROM outbox WHERE row > ? AND row <= ? ORDER BY row"


class Unsent(Struct, frozen=True, array_like=True):
    """The oldest messages of one sequence that their receiver's node has not stored."""

    to_agent: int
    priority: int
    # The ``receiver_id`` of their addresses, if they are work items or pinned.
    addresses: tuple[int, ...]
    first_ms: int
    # Their run stored its last message at this time. The machine's later messages wait for them.
    run_end_ms: int
    # This changes while a receiver is busy with the sender's messages, and so shows that a slow sender is not stuck.
    heartbeat: int = 0

    @property
    def receivers(self) -> tuple[int, ...]:
        return self.to_agent, *self.addresses


class OutboxIndex(Struct, frozen=True):
    """The file in which a node lists its unsent messages."""

    unsent: list[Unsent]
    # Whether it covers the messages of the run that wrote it, because that run was revived or has ended.
    is_complete: bool


class MachineOutboxes(Protocol):
    """The outboxes of the other nodes of this machine."""

    is_revived: bool

    async def read(self) -> Mapping[str, list[Unsent] | None]:
        """Map each sibling to the unsent messages of its ended runs, or to None if those are not known yet."""

    async def save_index(self, index: OutboxIndex) -> None:
        """Replace this node's index, or remove it if that fails."""


@lru_cache(maxsize=1024)
def _id_of_target(encoded: str) -> int:
    try:
        target = decode_target(encoded)
    except DecodeError:  # Work that was taken over from a peer can have any string as its target.
        return HELD
    if isinstance(target, GroupQueue):
        # A group's events can have several addresses, such as one for provisional copies.
        return address_of(encode_target(GroupQueue(target.pattern, target.name)))
    return address_of(encoded)


def receiver_id(stored: StoredSpan) -> int:
    """A number for what a span was sent to: an agent, a pin, a queue group, or a capability with any routing key."""
    if stored.target:
        return _id_of_target(stored.target)
    return stored.to_agent if stored.pin is None else waiting_id(stored.pin)


def read_unsent(connection: sqlite3.Connection, acknowledged: Mapping[OutboxKey, int]) -> list[Unsent]:
    """Describe each sequence of an outbox, without the messages up to its number in ``acknowledged``.

    This takes a few lookups per sequence, whatever the backlog.
    """
    found = []
    run_ends_ms: dict[str, int] = {}
    for oldest, newest in _unsent_ranges(connection, acknowledged):
        run = _run_of(oldest)
        last = _last_of_run(connection, oldest, newest)
        run_ends_ms[run] = max(run_ends_ms.get(run, 0), oldest.timestamp_ms, last.timestamp_ms)
        addresses = sorted({receiver_id(span) for span in (oldest, last, newest) if span.address})
        found.append((run, Unsent(oldest.to_agent, oldest.priority, tuple(addresses), oldest.timestamp_ms, 0)))
    return [replace(unsent, run_end_ms=run_ends_ms[run]) for run, unsent in found]


def held_back_among(outboxes: Mapping[str, Iterable[Unsent]]) -> set[str]:
    """The nodes whose messages all wait for those of the others."""
    run_ends_ms: dict[OutboxKey, int] = {}
    for outbox in outboxes.values():
        for unsent in outbox:
            for receiver in unsent.receivers:
                key = receiver, unsent.priority
                run_ends_ms[key] = min(run_ends_ms.get(key, unsent.run_end_ms), unsent.run_end_ms)

    def must_wait(unsent: Unsent) -> bool:
        return any(run_ends_ms[receiver, unsent.priority] < unsent.first_ms for receiver in unsent.receivers)

    return {name for name, outbox in outboxes.items() if outbox and all(map(must_wait, outbox))}


def _unsent_ranges(
    connection: sqlite3.Connection, acknowledged: Mapping[OutboxKey, int]
) -> Iterator[tuple[StoredSpan, StoredSpan]]:
    """Yield the oldest unacknowledged and the newest span of each sequence."""
    end = 0
    while (first := _first_of(connection, _ASCENDING, end, MAX_ROW)) is not None:
        end = first.row | MAX_NUMBER
        after = end - MAX_NUMBER + acknowledged.get((first.to_agent, first.priority), 0)
        oldest = first if first.row > after else _first_of(connection, _ASCENDING, after, end)
        if oldest is not None and oldest.to_agent != HELD:
            yield oldest, _first_of(connection, f"{_ASCENDING} DESC", oldest.row, end) or oldest


def _run_of(stored: StoredSpan) -> str:
    """The producer id of the process that first stored a span. Work gets another one when it is assigned."""
    if stored.target and not is_in_backlog(stored):
        prefix, _, _ = stored.message_id.partition(":")
        return prefix
    return f"{stored.producer_id:012x}"


def _last_of_run(connection: sqlite3.Connection, oldest: StoredSpan, newest: StoredSpan) -> StoredSpan:
    """Find the last span of the oldest one's run, by binary search."""
    run = _run_of(oldest)
    if _run_of(newest) == run:
        return newest
    last = oldest
    highest_row = newest.row - 1
    while last.row < highest_row:
        middle = (last.row + highest_row) // 2
        span = _first_of(connection, _ASCENDING, middle, highest_row)
        if span is not None and _run_of(span) == run:
            last = span
        else:
            highest_row = middle
    return last


def _first_of(connection: sqlite3.Connection, query: str, after_row: int, last_row: int) -> StoredSpan | None:
    span = first_undamaged(connection.execute(query, (after_row, last_row)))
    if span is not None:
        # A row of the outbox has its target where a row of the inbox has its sender's node.
        span.target = span.from_node
    return span


def first_undamaged(rows: sqlite3.Cursor) -> StoredSpan | None:
    with closing(rows):
        for row, head in rows:
            span = unpack_head(row, head)
            if span is not None:
                return span
    return None
