"""Durable messages between real nodes: kept, delivered until handled, across the ends of either process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support import PROGRAMS
from tests.support.programs.durable_child import KILL_AT
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, node_of, read, until
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import InboxTable
from zmesh.registry.registry import Registry
from zmesh.testing import inspect_node

ROOT = Path(__file__).parents[4]
CHILD = PROGRAMS / "durable_child.py"


class Handler:
    """Records what it is given, and fails as often as it is told to."""

    def __init__(self, failures: int = 0) -> None:
        self.failures = failures
        self.calls = 0
        self.done: list[bytes] = []

    def __call__(self, message: zmesh.AgentMessage) -> None:
        self.calls += 1
        if self.failures:
            self.failures -= 1
            raise ValueError(f"not now: {message.payload!r}")
        self.done.append(message.payload)


@in_loop
async def test_a_message_is_acknowledged_and_then_handled(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        handler = Handler()
        seven = await a.register_agent(7)
        await b.register_agent(9, handler=handler)
        receipt = await seven.send(9, b"to be kept", durable=True, priority=zmesh.MessagePriority.HIGH)
        await receipt.delivered(PATIENCE_S)
        await receipt.handled(PATIENCE_S)
        assert handler.done == [b"to be kept"]
        assert receipt.is_delivered
        assert a.statistics().durable_stored == b.statistics().durable_kept == b.statistics().durable_handled == 1
        assert a.statistics().durable_handled == 0, "the sender counts what it has stored alone"


@in_loop
async def test_whoever_iterates_ends_a_message_with_its_reply(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        receipt = await seven.send(9, b"for a reader", durable=True)
        (message,) = await read(nine, 1)
        assert (message.payload, message.message_id, message.sender_node) == (b"for a reader", receipt.message_id, "a")
        await nine.reply(message)
        await receipt.handled(PATIENCE_S)


@in_loop
async def test_whoever_asks_for_the_next_has_done_the_one_before(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        receipts = [await seven.send(9, b"%d" % number, durable=True) for number in range(4)]
        assert [message.payload for message in await read(nine, 4)] == [b"0", b"1", b"2", b"3"]
        for receipt in receipts[:3]:
            await receipt.handled(PATIENCE_S)
        await nine.close()  # who has read the last one has not said that it is done
        again = await mesh.nodes[1].register_agent(9)
        assert [message.payload for message in await read(again, 1)] == [b"3"]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await anext(again)
        await receipts[3].handled(PATIENCE_S)


@in_loop
async def test_an_agent_of_the_same_node_gets_them_too(home: Path) -> None:
    async with Mesh(home) as mesh:
        network = await mesh.node("a")
        handler = Handler()
        seven = await network.register_agent(7)
        receipt = await seven.send(8, b"before it is there", durable=True)
        await network.register_agent(8, handler=handler)
        await receipt.handled(PATIENCE_S)
        assert handler.done == [b"before it is there"]


@in_loop
async def test_nothing_new_is_taken_for_old_after_the_senders_disk_was_rolled_back(home: Path) -> None:
    place, snapshot = home / "default" / "nodes" / "a", home / "snapshot"
    handler = Handler()
    async with Mesh(home) as mesh:
        await (await mesh.node("b")).register_agent(9, handler=handler)

        async def send(payload: bytes) -> None:
            a = await mesh.node("a")
            await (await (await a.register_agent(7)).send(9, payload, durable=True)).handled(PATIENCE_S)
            await a.leave_network()

        await send(b"before")
        shutil.copytree(place, snapshot)
        await send(b"forgotten")
        shutil.rmtree(place)
        shutil.copytree(snapshot, place)  # as a virtual machine is
        await send(b"new")
    assert handler.done == [b"before", b"forgotten", b"new"]


@in_loop
async def test_messages_wait_for_an_agent_that_nobody_knows(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, handler = await a.register_agent(7), Handler()
        receipts = [await seven.send(9, b"%d" % number, durable=True) for number in range(100)]
        await b.register_agent(9, handler=handler)
        for receipt in receipts:
            await receipt.handled(PATIENCE_S)
        assert handler.done == [b"%d" % number for number in range(100)]


@in_loop
async def test_they_outlive_the_process_of_the_sender_and_of_the_receiver(home: Path) -> None:
    handler = Handler()
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        for number in range(50):
            await seven.send(9, b"%d" % number, durable=True)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        nine = await b.register_agent(9)
        (message,) = await read(nine, 1)  # and does not end it
        assert message.payload == b"0"
        await until(lambda: b.statistics().durable_kept == 50, "all are kept")
    async with Mesh(home) as mesh:
        b = await mesh.node("b")  # the sender is not needed any more
        await b.register_agent(9, handler=handler)
        await until(lambda: len(handler.done) == 50, "all are handled")
    assert handler.done == [b"%d" % number for number in range(50)]
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await b.register_agent(9, handler=handler)
        await (await (await a.register_agent(7)).send(9, b"the last", durable=True)).handled(PATIENCE_S)
    assert handler.done[50:] == [b"the last"], "nothing comes twice"


@in_loop
async def test_of_messages_sent_together_those_that_are_handled_do_not_come_again(home: Path) -> None:
    done: list[bytes] = []

    async def handle(message: zmesh.AgentMessage) -> None:
        if message.payload == b"2":
            await asyncio.Event().wait()
        done.append(message.payload)

    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handle)
        sent = await asyncio.gather(*(seven.send(9, b"%d" % number, durable=True) for number in range(5)))
        await sent[1].handled(PATIENCE_S)
        assert done == [b"0", b"1"]
    handler = Handler()
    async with Mesh(home) as mesh:
        await (await mesh.node("b")).register_agent(9, handler=handler)
        await until(lambda: len(handler.done) == 3, "the others are handled")
    assert handler.done == [b"2", b"3", b"4"]


@in_loop
async def test_a_handler_that_fails_is_asked_again_and_then_the_message_is_a_dead_letter(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        b = await mesh.node("b", durable_attempts=3)
        seven, handler = await a.register_agent(7), Handler(failures=2)
        await b.register_agent(9, handler=handler)
        await (await seven.send(9, b"at the third time", durable=True)).handled(PATIENCE_S)
        assert (handler.calls, handler.done) == (3, [b"at the third time"])
        handler.failures = 3
        receipt = await seven.send(9, b"never", durable=True)
        following = await seven.send(9, b"the next", durable=True)
        with pytest.raises(zmesh.MessageFailed, match=r"handler_error.*ValueError: not now") as failed:
            await receipt.handled(PATIENCE_S)
        assert failed.value.cause == "handler_error"
        await following.handled(PATIENCE_S)
        (letter,) = await b.dead_letters()
        assert (letter.to_agent, letter.message_id) == (9, receipt.message_id)
        assert (letter.from_agent, letter.from_node, letter.payload_bytes, letter.attempts) == (7, "a", 5, 3)
        assert (letter.message_type, letter.priority) == (zmesh.MessageType.COMMAND, zmesh.MessagePriority.NORMAL)
        assert "not now" in letter.error
        assert b.statistics().lost_dead_letter == 1
        assert await b.replay_dead_letters([letter.letter]) == 1
        await until(lambda: b"never" in handler.done, "the letter is handled after all")
        assert await b.dead_letters() == []
        for wrong in ([2**64], ["1"], [-1], 1):
            with pytest.raises(zmesh.UsageError, match="dead letter"):
                await b.replay_dead_letters(wrong)
            with pytest.raises(zmesh.UsageError, match="dead letter"):
                await b.purge_dead_letters(wrong)
        assert await b.purge_dead_letters() == 0


@in_loop
async def test_a_dead_letter_can_be_given_to_another_agent(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=1)
        seven, nine, ten = await a.register_agent(7), Handler(failures=9), Handler()
        await b.register_agent(9, handler=nine)
        await a.register_agent(10, ["sum"], handler=ten)
        await b.registry.wait_for_agent(10, PATIENCE_S)
        sent = [await seven.send(9, b"%d" % number, durable=True) for number in range(3)]
        await until(lambda: b.statistics().lost_dead_letter == 3, "nobody could do them")
        first, second, third = await b.dead_letters()
        assert await b.replay_dead_letters([first.letter], to=10) == 1
        assert await b.replay_dead_letters([second.letter], to=zmesh.Capability("sum")) == 1
        await until(lambda: len(ten.done) == 2, "another agent has done them")
        assert (ten.done, [letter.letter for letter in await b.dead_letters()]) == ([b"0", b"1"], [third.letter])
        with pytest.raises(zmesh.UnknownAgent, match="no active agent has the capability 'divide'"):
            await b.replay_dead_letters([third.letter], to=zmesh.Capability("divide"))
        assert len(await b.dead_letters()) == 1, "it is kept"
    journal = home / "default" / "nodes" / "b" / "messages.sqlite"
    with StoredDeadLetters(journal) as letters:
        assert letters.replay([third.letter], to=11) == 1
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        (message,) = await read(await a.register_agent(11), 1)
        assert (message.payload, message.message_id) == (b"2", sent[2].message_id)
        assert (message.from_agent, message.sender_node) == (9, "b"), "the one that could not handle it"


@in_loop
async def test_a_ttl_ends_what_waits_for_an_agent(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        receipt = await (await a.register_agent(7)).send(9, b"too late", durable=True, ttl_ms=1)
        with pytest.raises(zmesh.MessageFailed, match="expired"):
            await receipt.delivered(PATIENCE_S)
        assert a.statistics().lost_expired == 1


@in_loop
async def test_agents_whose_messages_are_over_are_looked_for_no_more(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else each change of the mesh would take the longer, the more agents were ever sent something."""
    home_of, looked_for = Registry.home_of, []

    def noting(registry: Registry, agent_id: int) -> str | None:
        looked_for.append(agent_id)
        return home_of(registry, agent_id)

    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        await asyncio.gather(*(seven.send(agent_id, durable=True, ttl_ms=1) for agent_id in range(100, 120)))
        await seven.send(9, b"waits", durable=True)
        await until(lambda: a.statistics().lost_expired == 20, "the others have expired")
        monkeypatch.setattr(Registry, "home_of", noting)
        await a.register_agent(8)
        await until(lambda: looked_for, "the mesh has changed")
        assert set(looked_for) == {9}


@in_loop
async def test_a_higher_priority_overtakes_and_order_holds_within_each(home: Path) -> None:
    async with Mesh(home) as mesh:
        network = await mesh.node("a")
        seven, handler = await network.register_agent(7), Handler()
        for number in range(20):
            for priority in (zmesh.MessagePriority.LOW, zmesh.MessagePriority.CRITICAL):
                await seven.send(9, b"%d %d" % (priority, number), durable=True, priority=priority)
        await network.register_agent(9, handler=handler)
        await until(lambda: len(handler.done) == 40, "all are handled")
        for priority in b"03":
            of_it = [said for said in handler.done if said[0] == priority]
            assert of_it == [b"%c %d" % (priority, number) for number in range(20)]


@in_loop
async def test_the_limit_of_what_waits_is_reported(home: Path) -> None:
    async with Mesh(home) as mesh:
        network = await mesh.node("a", durable_limit_bytes=1000)
        seven = await network.register_agent(7)
        await seven.send(9, bytes(900), durable=True)
        with pytest.raises(zmesh.JournalError, match=r"outbox is full \(900 bytes.*1000"):
            await seven.send(9, bytes(200), durable=True)
        with pytest.raises(zmesh.MessageTooLarge, match="the limit for durable messages is 1048576"):
            await seven.send(9, bytes(1048577), durable=True)


@in_loop
async def test_a_journal_that_cannot_be_opened_is_reported_and_the_node_continues(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        (home / "default" / "nodes" / "a" / "messages.sqlite").mkdir()
        with pytest.raises(zmesh.JournalError, match=r"messages\.sqlite"):
            await seven.send(9, b"x", durable=True)
        await (await seven.send(9, b"as ever")).delivered(PATIENCE_S)
        assert (await read(nine, 1))[0].payload == b"as ever"
        receipt = await seven.send(9, b"x")
        for wait in (receipt.delivered, receipt.handled):
            with pytest.raises(zmesh.UsageError, match="timeout_s='soon' must be a non-negative number of seconds"):
                await wait("soon")


@in_loop
async def test_a_damaged_journal_is_set_aside_and_reported(home: Path) -> None:
    async with Mesh(home) as mesh:
        await (await (await mesh.node("a")).register_agent(7)).send(9, b"x", durable=True)
    path = home / "default" / "nodes" / "a" / "messages.sqlite"
    path.write_bytes(b"this is no database".ljust(8192, b"."))
    async with Mesh(home) as mesh:
        network = await mesh.node("a")
        incident = await anext(network.incidents())
        assert incident.kind == "corrupt_journal"
        assert path.with_name("messages.sqlite.corrupt-1").exists()
        await (await network.register_agent(7)).send(9, b"y", durable=True)


@in_loop
async def test_a_handled_message_that_cannot_be_deleted_is_deleted_later(home: Path) -> None:
    """Seen to fail without the second attempt: the next process hands it out again."""
    handler, failures = Handler(), [zmesh.JournalError("the disk is full")]
    delete = InboxTable.delete

    def failing(self: InboxTable, spans: Any, *, done: Any, **options: Any) -> None:
        if failures:
            done(None, failures.pop())
        else:
            delete(self, spans, done=done, **options)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(InboxTable, "delete", failing)
        async with Mesh(home) as mesh:
            network = await mesh.node("a")
            seven = await network.register_agent(7)
            await network.register_agent(9, handler=handler)
            await (await seven.send(9, b"once", durable=True)).handled(PATIENCE_S)
            assert "journal_failed" in [incident.kind for incident in inspect_node(network).incidents]
            inbox = node_of(network).durable.inbox
            assert inbox is not None
            await until(lambda: not inbox.table.load_now(), "it is deleted after all")
    async with Mesh(home) as mesh:
        network = await mesh.node("a")
        seven = await network.register_agent(7)
        await network.register_agent(9, handler=handler)
        await (await seven.send(9, b"the next", durable=True)).handled(PATIENCE_S)
    assert handler.done == [b"once", b"the next"]


# -- processes that are killed -----------------------------------------------------------------------------------------


class Child:
    """A running ``durable_child.py``, and what it has printed."""

    def __init__(self, mode: str, home: Path, by: zmesh.AgentNetwork, argument: object, *, kill_at: str = "") -> None:
        command = [sys.executable, str(CHILD), mode, str(home), mode, by.info().addresses[0], str(argument)]
        environment = os.environ | {"PYTHONPATH": str(ROOT)} | ({KILL_AT: kill_at} if kill_at else {})
        environment["ZMESH_PRESET"] = by.config.preset
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        self.printed: list[int] = []

    def wait_until_ready(self) -> None:
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"ready\n"

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def wait(self) -> None:
        """Until it has ended by itself."""
        self._process.wait(PATIENCE_S)

    def leave(self) -> None:
        """Let a receiver leave the mesh, and close its journal."""
        self._process.communicate(timeout=PATIENCE_S)

    def kill(self) -> None:
        self._process.kill()
        said, _ = self._process.communicate()
        self.printed = [
            int(line) for line in said.split(b"\n")[:-1] if line != b"ready"
        ]  # the last may have been cut off


@asynccontextmanager
async def child(mode: str, home: Path, by: zmesh.AgentNetwork, argument: object) -> AsyncIterator[Child]:
    """A child process, from when it is ready until it is killed."""
    started = Child(mode, home, by, argument)
    try:
        await asyncio.to_thread(started.wait_until_ready)
        yield started
    finally:
        await asyncio.to_thread(started.kill)


def noted(database: Path) -> list[int]:
    """The numbers that a receiving child has recorded."""
    if not database.exists():
        return []
    with closing(sqlite3.connect(database)) as connection:
        return [number for (number,) in connection.execute("SELECT number FROM numbers ORDER BY rowid")]


@pytest.mark.slow
@in_loop
async def test_a_receiver_that_is_killed_again_and_again_does_everything_once(home: Path, tmp_path: Path) -> None:
    database, count, rng = tmp_path / "numbers.sqlite", 400, random.Random(1)
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        sent = asyncio.create_task(_send_all(seven, count))
        for _ in range(5):
            async with child("receive", home, a, database):
                before = len(noted(database))
                wanted = min(count, before + rng.randrange(1, 60))
                await until(lambda wanted=wanted: len(noted(database)) >= wanted, "it has done some more")
        async with child("receive", home, a, database):
            await sent
            await until(lambda: len(noted(database)) >= count, "all are done")
    assert noted(database) == list(range(count)), "each once, in order"


async def _send_all(agent: zmesh.Agent, count: int) -> None:
    for number in range(count):
        await agent.send(9, b"%d" % number, durable=True)


@pytest.mark.slow
@in_loop
async def test_messages_of_a_killed_sender_are_delivered_by_its_next_process(home: Path, tmp_path: Path) -> None:
    database, said, first = tmp_path / "numbers.sqlite", list[int](), 0
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        async with child("receive", home, a, database):
            for _ in range(4):
                async with child("send", home, a, first) as process:
                    await until(lambda at=first: noted(database)[-1:] > [at], "it sends")
                said += process.printed
                first = max(said, default=first) + 2  # the last may have been stored, and not been printed
            async with child("send", home, a, first):
                await until(lambda: set(said) <= set(noted(database)), "everything said is done")
    found = noted(database)
    assert len(found) == len(set(found)), "nothing twice"
    assert found == sorted(found), "in order, over all processes of the sender"


# -- work that was sent to a capability --------------------------------------------------------------------------------


@asynccontextmanager
async def work_that_is_not_kept(home: Path) -> AsyncIterator[tuple[Mesh, zmesh.AgentNetwork, zmesh.Agent]]:
    """Three durable messages at node a for agent 9, who alone can do them, on node c, which cannot store them."""
    async with Mesh(home) as mesh:
        a, c = await mesh.node("a"), await mesh.node("c")
        (home / "default" / "nodes" / "c" / "messages.sqlite").mkdir()
        seven, nine = await a.register_agent(7), await c.register_agent(9, ["sum"])
        await a.registry.wait_for_agent(9, PATIENCE_S)
        for number in range(3):
            await seven.send(zmesh.Capability("sum"), b"%d" % number, durable=True)
        yield mesh, c, nine


@pytest.mark.slow
@pytest.mark.parametrize("how", ["the agent is closed", "its node leaves"])
@in_loop
async def test_work_for_a_capability_goes_to_another_agent_if_the_one_chosen_is_lost(home: Path, how: str) -> None:
    async with work_that_is_not_kept(home) as (mesh, c, nine):
        a, handler = mesh.nodes[0], Handler()
        receipt = await (await a.register_agent(6)).send(zmesh.Capability("sum"), b"3", durable=True)
        await (await mesh.node("b")).register_agent(8, ["sum"], handler=handler)
        await a.registry.wait_for_agent(8, PATIENCE_S)
        assert handler.done == [], "it stays with its agent as long as that is there"
        await (nine.close() if how == "the agent is closed" else c.leave_network())
        await receipt.handled(PATIENCE_S)
        assert handler.done == [b"0", b"1", b"2", b"3"]
