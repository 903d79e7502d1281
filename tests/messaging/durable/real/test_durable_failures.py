"""Durable messages when something goes wrong: a death in the handler, a ttl, a clock, a journal in use."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.messaging.durable.real.test_durable import Child, Handler, noted
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, node_of, read, until
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.intake import BatchIntake
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.durable.spans import InboxUpdates
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import MESSAGES_FILE, InboxTable
from zmesh.messaging.runtime import NodeRuntime
from zmesh.testing import inspect_node

HOUR_MS = 3_600_000


def outbox_of(network: zmesh.AgentNetwork) -> DurableOutbox:
    outbox = node_of(network).durable.outbox
    assert outbox is not None
    return outbox


def inbox_of(network: zmesh.AgentNetwork) -> DurableInbox:
    inbox = node_of(network).durable.inbox
    assert inbox is not None
    return inbox


def journal_of(home: Path, node_id: str) -> Path:
    return home / "default" / "nodes" / node_id / "messages.sqlite"


def shift_clocks(monkeypatch: pytest.MonkeyPatch, by_ms: int) -> None:
    """The wall clock that durable messages go by is another from now on."""
    monkeypatch.setattr(NodeRuntime, "wall_ms", lambda runtime: runtime.wall_ns() // 1_000_000 + by_ms)


async def ended(mode: str, home: Path, by: zmesh.AgentNetwork, database: Path) -> None:
    """A receiving process, until its handler has killed it."""
    process = Child(mode, home, by, database)
    try:
        await asyncio.to_thread(process.wait)
    finally:
        await asyncio.to_thread(process.kill)


@in_loop
async def test_a_process_that_dies_after_its_effect_has_it_once(home: Path, tmp_path: Path) -> None:
    database = tmp_path / "numbers.sqlite"
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        receipt = await (await a.register_agent(7)).send(9, b"1", durable=True)
        await ended("die", home, a, database)
        assert noted(database) == [1]
        process = Child("die", home, a, database)
        try:
            await receipt.handled(PATIENCE_S)  # `once` says that it is done, and the handler returns
        finally:
            await asyncio.to_thread(process.kill)
    assert noted(database) == [1]


@pytest.mark.slow
@in_loop
async def test_without_once_it_has_it_again_and_a_message_that_always_kills_is_a_dead_letter(
    home: Path, tmp_path: Path
) -> None:
    database = tmp_path / "numbers.sqlite"
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        receipt = await (await a.register_agent(7)).send(9, b"1", durable=True)
        for _ in range(3):  # the first is not counted: it ends the process in the tick in which it began
            await ended("blunder", home, a, database)
        assert noted(database) == [1, 1, 1]
        process = Child("blunder", home, a, database)
        try:
            with pytest.raises(zmesh.MessageFailed, match=r"handler_error.*the process exited during attempt 2"):
                await receipt.handled(PATIENCE_S)
            await asyncio.to_thread(process.leave)  # the sender is notified before the dead letter is on the disk
        finally:
            await asyncio.to_thread(process.kill)
        with StoredDeadLetters(journal_of(home, "blunder")) as letters:
            assert [letter.message.message_id for letter in letters.all()] == [receipt.message_id]
    assert noted(database) == [1, 1, 1]


@in_loop
async def test_a_node_that_leaves_while_a_handler_works_has_not_failed_at_the_message(home: Path) -> None:
    begun: list[bytes] = []

    async def work(message: zmesh.AgentMessage) -> None:
        begun.append(message.payload)
        if len(begun) < 4:
            await asyncio.Event().wait()

    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        receipt = await (await a.register_agent(7)).send(9, b"long", durable=True)
        for restarts in range(4):
            b = await mesh.node("b", durable_attempts=2)
            await b.register_agent(9, handler=work)
            await until(lambda: len(begun) > restarts, "it is handed out again")  # noqa: B023  # awaited here
            if restarts < 3:
                await b.leave_network()
        await receipt.handled(PATIENCE_S)


@in_loop
async def test_a_message_that_expires_at_the_receiver_is_dropped_there(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        handler = Handler()
        seven, _ = await agents(a, b)
        receipt = await seven.send(9, b"too late", durable=True, ttl_ms=HOUR_MS)
        await receipt.delivered(PATIENCE_S)
        await b.leave_network()
        shift_clocks(monkeypatch, 2 * HOUR_MS)
        b = await mesh.node("b")
        await b.register_agent(9, handler=handler)
        await until(lambda: b.statistics().lost_expired == 1, "it has expired")
        await (await seven.send(9, b"in time", durable=True)).handled(PATIENCE_S)
        assert handler.done == [b"in time"]
        assert a.statistics().lost_expired == 0, "the sender had nothing of it any more"


@in_loop
async def test_a_clock_set_back_makes_no_message_a_duplicate(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    handler = Handler()
    for shift_ms in (0, -24 * HOUR_MS):
        shift_clocks(monkeypatch, shift_ms)
        async with Mesh(home) as mesh:
            a, b = await mesh.pair()
            seven, _ = await agents(a, b, b_handler=handler)
            sent = [await seven.send(9, b"%d" % number, durable=True) for number in range(5)]
            for receipt in sent:
                await receipt.handled(PATIENCE_S)
            assert b.statistics().durable_duplicates == 0
    assert handler.done == [b"%d" % number for number in range(5)] * 2


@pytest.mark.parametrize("damaged", [0, 1, 2])
@in_loop
async def test_a_damaged_message_is_reported_and_counted_and_the_others_continue(home: Path, damaged: int) -> None:
    handler = Handler()
    async with Mesh(home) as mesh:
        seven = await (await mesh.node("a")).register_agent(7)
        for number in range(3):
            await seven.send(9, b"%d" % number, durable=True)
    with closing(sqlite3.connect(journal_of(home, "a"))) as connection, connection:
        rows = [row for (row,) in connection.execute("SELECT row FROM outbox ORDER BY row")]
        connection.execute("UPDATE outbox SET payload = x'00' WHERE row = ?", (rows[damaged],))
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.register_agent(9, handler=handler)
        expected = [b"%d" % number for number in range(3) if number != damaged]
        await until(lambda: handler.done == expected, "the others are handled")
        assert (await anext(a.incidents())).kind == "corrupt_message"
        assert a.statistics().lost_damaged == 1
        outbox = outbox_of(a)
        await until(lambda: outbox.held_bytes == outbox.machine.unacked_bytes("a") == 0, "nothing is out")


@in_loop
async def test_a_message_that_is_damaged_at_its_receiver_fails_and_the_next_is_handled(home: Path) -> None:
    handler = Handler()
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b)
        damaged, sound = [await seven.send(9, payload, durable=True) for payload in (b"damaged", b"sound")]
        await sound.delivered(PATIENCE_S)
        await b.leave_network()
        with closing(sqlite3.connect(journal_of(home, "b"))) as connection, connection:
            connection.execute("UPDATE inbox SET payload = x'00' WHERE row = (SELECT min(row) FROM inbox)")
        b = await mesh.node("b")
        await b.register_agent(9, handler=handler)
        await sound.handled(PATIENCE_S)
        assert (damaged.cause, handler.done) == ("damaged", [b"sound"])
        assert (b.statistics().lost_damaged, b.statistics().durable_inbox_bytes) == (1, 0)


async def _letters_after_a_failure(home: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of what a process finds among its dead letters, if the one before failed at first to write them."""
    delete, failures = InboxTable.delete, [zmesh.JournalError("the disk is full")]

    def failing(table: InboxTable, spans: Any, *, new_dead_letters: Any, done: Any, **options: Any) -> None:
        if new_dead_letters and failures:
            done(None, failures.pop())
        else:
            delete(table, spans, new_dead_letters=new_dead_letters, done=done, **options)

    def handle(message: zmesh.AgentMessage) -> None:
        if message.payload == b"bad":
            raise ValueError("as a handler may")

    monkeypatch.setattr(InboxTable, "delete", failing)
    async with Mesh(home) as mesh:
        a = await mesh.node("a", durable_attempts=1)
        seven = await a.register_agent(7)
        await a.register_agent(9, handler=handle)
        sent = (seven.send(9, payload, durable=True) for payload in (b"bad", b"good", b"good too"))
        for receipt in (await asyncio.gather(*sent))[1:]:
            await receipt.handled(PATIENCE_S)
        await until(lambda: not failures, "the first write of the dead letter has failed")
    async with Mesh(home) as mesh:
        return [letter.message.payload_bytes for letter in await (await mesh.node("a")).dead_letters()]


@in_loop
async def test_a_dead_letter_that_could_not_be_written_is_written_before_what_follows_is_deleted(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await _letters_after_a_failure(home, monkeypatch) == [len(b"bad")]


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_that_order_the_message_is_gone(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted = InboxUpdates.finish_deletion
    monkeypatch.setattr(InboxUpdates, "finish_deletion", lambda updates, ended, error: deleted(updates, ended, None))
    assert await _letters_after_a_failure(home, monkeypatch) == []


async def _restart_while_the_journal_is_in_use(home: Path, handler: Handler, patience_s: float = PATIENCE_S) -> None:
    async with Mesh(home) as mesh:
        await (await (await mesh.node("a")).register_agent(7)).send(9, b"x", durable=True)
    held = Journal(journal_of(home, "a"), MESSAGES_FILE)
    try:
        async with Mesh(home) as mesh:
            a = await mesh.node("a")
            await a.register_agent(9, handler=handler)
            incident = await anext(a.incidents())
            assert (incident.kind, "in use by another process: stop that process" in incident.reason) == (
                "journal_failed",
                True,
            )
            held.close()
            await until(lambda: handler.done == [b"x"], "what the journal holds is sent", patience_s)
    finally:
        held.close()


@pytest.mark.slow
@in_loop
async def test_a_journal_in_use_at_the_start_is_opened_once_it_is_free(home: Path) -> None:
    await _restart_while_the_journal_is_in_use(home, Handler())


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_trying_again_its_messages_wait(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[DurableMessages] = []

    async def give_up(messages: DurableMessages) -> None:
        tried.append(messages)

    monkeypatch.setattr(DurableMessages, "keep_opening", give_up)
    handler = Handler()
    with pytest.raises(AssertionError, match="in vain until what the journal holds is sent"):
        await _restart_while_the_journal_is_in_use(home, handler, patience_s=0.3)
    assert len(tried) == 1
    assert handler.done == []


# -- an inbox that is full ---------------------------------------------------------------------------------------------

LIMIT, SIZE, COUNT = 10_000, 1000, 100


async def _fill_inbox(mesh: Mesh) -> tuple[zmesh.AgentNetwork, zmesh.AgentNetwork, zmesh.Agent]:
    """Send ten times what the receiver's inbox may hold, to an agent that does not read; then what is behind it."""
    a, b = await mesh.node("a"), await mesh.node("b", durable_inbox_limit_bytes=LIMIT)
    seven, nine = await agents(a, b)
    for number in range(COUNT):
        last = await seven.send(9, b"%d" % number + bytes(SIZE), durable=True)
    await until(lambda: inspect_node(b).incidents_of("inbox_full"), "it is reported")
    assert "durable_inbox_limit_bytes" in str(await a.why(last.message_id))
    await b.register_agent(8, handler=lambda message: message.payload)
    await a.registry.wait_for_agent(8, PATIENCE_S)
    answer = await seven.request(
        8, b"as ever", timeout_s=PATIENCE_S
    )  # it came behind the batches, and they do not block it
    assert answer.payload == b"as ever"
    return a, b, nine


@in_loop
async def test_beyond_its_limit_an_inbox_takes_nothing_and_the_rest_waits_at_the_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b, nine = await _fill_inbox(mesh)
        assert 0 < inbox_of(b).held_bytes <= LIMIT
        assert outbox_of(a).held_bytes > (COUNT - LIMIT // SIZE) * SIZE
        found = await read(nine, COUNT)
        assert [message.payload for message in found] == [b"%d" % number + bytes(SIZE) for number in range(COUNT)]
        assert b.statistics().durable_duplicates == 0


@in_loop
async def test_messages_that_wait_at_the_sender_survive_it(home: Path) -> None:
    async with Mesh(home) as mesh:
        await _fill_inbox(mesh)
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a"), await mesh.node("b", durable_inbox_limit_bytes=LIMIT)
        _, nine = await agents(a, b)
        found = await read(nine, COUNT)
        assert [message.payload for message in found] == [b"%d" % number + bytes(SIZE) for number in range(COUNT)]


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_that_rule_the_inbox_grows(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BatchIntake, "has_room", lambda self, batch: True)
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a"), await mesh.node("b", durable_inbox_limit_bytes=LIMIT)
        seven, _ = await agents(a, b)
        for number in range(COUNT):
            await seven.send(9, b"%d" % number + bytes(SIZE), durable=True)
        await until(lambda: inbox_of(b).held_bytes > LIMIT, "it is beyond its limit")
