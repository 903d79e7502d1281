"""Batches that cannot be stored yet, ``once``, and the journal of a stopped node."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import Mesh, in_loop, until
from zmesh.messaging.durable.intake import PendingBatch, PendingBatches
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.stored_reports import search_file
from zmesh.messaging.protocol.durable.codec import DurableBatch, DurableSpan

ONE, OTHER = b"one journal's id", b"the other one's."


class Pending:
    """Pending batches with one message each, and the numbers of those that were dropped."""

    def __init__(self) -> None:
        self.batches = PendingBatches()
        self.dropped: list[int] = []

    def arrive(self, number: int, session: object, journal_id: bytes = ONE) -> None:
        batch = DurableBatch(journal_id, 77, spans=[DurableSpan(9, 1, number, 0, [7], 1, 0, 0, f"id-{number}", [b"x"])])
        self.batches.add(PendingBatch("a", batch, lambda: self.dropped.append(number), session))

    def take(self, room: int) -> list[int]:
        taken: list[int] = []
        while (arrived := self.batches.next(lambda _: len(taken) < room)) is not None:
            taken.append(arrived.batch.spans[0].first)
        return taken


def test_pending_batches_are_taken_in_order_as_there_is_room() -> None:
    pending = Pending()
    for number in range(5):
        pending.arrive(number, "session")
    assert [pending.take(0), pending.take(2), pending.take(10)] == [[], [0, 1], [2, 3, 4]]
    assert len(pending.batches) == 0
    assert pending.dropped == []


def test_batches_that_come_again_over_another_session_replace_the_pending_ones() -> None:
    """Else each new connection would leave a window's worth more here."""
    pending = Pending()
    for session in ("first", "second", "third"):
        for number in range(3):
            pending.arrive(number, session)
    assert pending.dropped == [0, 1, 2, 0, 1, 2]
    assert pending.take(10) == [0, 1, 2]


def test_the_batches_of_other_journals_stay() -> None:
    pending = Pending()
    pending.arrive(1, "first")
    pending.arrive(2, "theirs", OTHER)
    pending.arrive(3, "second")
    assert pending.dropped == [1]
    assert pending.take(10) == [2, 3]


# -- once --------------------------------------------------------------------------------------------------------------

MESSAGE = zmesh.AgentMessage(from_agent=7, to_agent=9, payload=b"x", message_id="a:1")


@pytest.fixture
def connection() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(":memory:")) as opened:
        yield opened


def test_the_second_time_it_says_no_and_a_transaction_undone_leaves_no_mark(connection: sqlite3.Connection) -> None:
    assert zmesh.once(connection, MESSAGE)
    connection.rollback()
    with connection:
        assert zmesh.once(connection, MESSAGE)
        assert not zmesh.once(connection, MESSAGE)
    assert not zmesh.once(connection, MESSAGE)


@pytest.mark.parametrize(
    "call",
    [
        lambda connection: zmesh.once("orders.sqlite", MESSAGE),
        lambda connection: zmesh.once(connection, b"payload"),
        lambda connection: zmesh.once(connection.cursor(), MESSAGE),
    ],
)
def test_what_is_no_connection_or_message_is_refused(
    connection: sqlite3.Connection, call: Callable[[Any], bool]
) -> None:
    with pytest.raises(zmesh.UsageError, match=r"once\(connection, message\) takes an open sqlite3.Connection"):
        call(connection)


def test_autocommit_without_a_transaction_is_refused(connection: sqlite3.Connection) -> None:
    connection.isolation_level = None
    with pytest.raises(zmesh.UsageError, match="execute BEGIN first"):
        zmesh.once(connection, MESSAGE)
    connection.execute("BEGIN")
    assert zmesh.once(connection, MESSAGE)


# -- the journal of a stopped node -------------------------------------------------------------------------------------


@in_loop
async def test_the_journal_of_a_stopped_node_is_read_and_changed_by_number_and_by_agent(tmp_path: Path) -> None:
    def fail(message: zmesh.AgentMessage) -> None:
        raise ValueError("not today")

    async with Mesh(tmp_path) as mesh:
        a = await mesh.node("a", durable_attempts=1)
        seven = await a.register_agent(7, handler=fail)
        sent = await asyncio.gather(*(seven.send(to, b"x", durable=True) for to in (7, 7, 7, 7, 8, 9, 9, 10)))
        await until(lambda: a.statistics().lost_dead_letter == 4, "those to itself have failed")
    path = tmp_path / "default" / "nodes" / "a" / "messages.sqlite"
    with StoredDeadLetters(path) as journal:
        first, second, third, fourth = journal.all()
        with pytest.raises(zmesh.UnknownAgent):
            journal.replay([first.letter], to=True)
        assert (journal.replay([first.letter]), journal.replay([second.letter], to=9)) == (1, 1)
        assert (journal.purge([]), journal.purge([third.letter]), journal.all()) == (0, 1, [fourth])
        assert journal.waiting() == {8: 1, 9: 3, 10: 1}
        assert (journal.purge_waiting(9), journal.waiting()) == (3, {8: 1, 10: 1})
    reports = [search_file(path, receipt.message_id) for receipt in sent[:5]]
    assert [[each.state for each in found] for found in reports] == [["delivered"], [], [], ["failed"], ["queued"]]
    with StoredDeadLetters(path) as journal:
        assert (journal.purge(), journal.purge_waiting(), journal.all(), journal.waiting()) == (1, 2, [], {})
