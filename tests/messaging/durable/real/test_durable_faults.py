"""Durable messages between processes that are killed at each step of a commit, stopped, cut off, and short of disk.

Whatever happens: what ``send`` has returned for is handled, once and in order (docs/design/04-durable-messages.md).
"""

from __future__ import annotations

import asyncio
import signal
import sqlite3
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

import zmesh
from tests.messaging.durable.real.test_durable import Child, Handler, child, noted
from tests.support.programs.durable_child import STEPS
from tests.support.proxy import DATA, PORTS, Proxy
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, give_up_peer, in_loop, until
from zmesh.base.sqlite import journal
from zmesh.testing import inspect_node

pytestmark = pytest.mark.slow

LIVES = (1, 5)  # the commit of each life in which its process ends
AGAIN_S = 120.0  # what was in hand when its process ended is delivered again later each time


class Numbers:
    """What a sending process was told is on the disk, over all its lives, and what a receiving one has recorded."""

    def __init__(self, database: Path) -> None:
        self.database = database
        self.said: list[int] = []
        self._firsts = count(0, 1_000_000)

    def first(self) -> int:
        """Where the next sender begins: above all before it, which may have stored a number that they never said."""
        return next(self._firsts)

    def check(self) -> None:
        """Nothing is missing, doubled or out of order."""
        found = noted(self.database)
        assert set(self.said) <= set(found), "nothing is lost"
        assert found == sorted(set(found)), "each once, and in order"

    async def finish(self, by: zmesh.AgentNetwork, home: Path) -> None:
        """Have a sender send some more to the receiver that lives, and wait until all that was ever said is done."""
        async with child("send", home, by, self.first()) as sender:
            last = self.last()
            await until(lambda: self.last() > last, "it continues")
        self.said += sender.printed
        async with child("send", home, by, self.first()):  # what it has said may wait in its journal for its next life
            await until(lambda: self.last() >= max(self.said), "everything said is done", AGAIN_S)
        self.check()

    def last(self) -> int:
        """The number that was recorded last; -1 for none."""
        if not self.database.exists():
            return -1
        with closing(sqlite3.connect(self.database)) as connection:
            found = connection.execute("SELECT number FROM numbers ORDER BY rowid DESC LIMIT 1").fetchone()
            return found[0] if found else -1


@asynccontextmanager
async def killed_at(mode: str, home: Path, by: zmesh.AgentNetwork, argument: object, at: str) -> AsyncIterator[Child]:
    """A child process that has been killed at a step of a commit."""
    process = Child(mode, home, by, argument, kill_at=at)
    try:
        await asyncio.to_thread(process.wait)
        yield process
    finally:
        await asyncio.to_thread(process.kill)


# -- SIGKILL -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", STEPS)
@in_loop
async def test_a_sender_killed_at_a_step_of_a_commit(home: Path, tmp_path: Path, step: str) -> None:
    numbers = Numbers(tmp_path / "numbers.sqlite")
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        async with child("receive", home, a, numbers.database):
            for commit in LIVES:
                async with killed_at("send", home, a, numbers.first(), f"{step}:{commit}") as sender:
                    pass
                numbers.said += sender.printed
            await numbers.finish(a, home)


@pytest.mark.parametrize("step", STEPS)
@in_loop
async def test_a_receiver_killed_at_a_step_of_a_commit(home: Path, tmp_path: Path, step: str) -> None:
    numbers = Numbers(tmp_path / "numbers.sqlite")
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        async with child("send", home, a, numbers.first()) as sender:
            for commit in LIVES[1:]:
                async with killed_at("receive", home, a, numbers.database, f"{step}:{commit}"):
                    pass
        numbers.said += sender.printed
        async with child("receive", home, a, numbers.database):
            await numbers.finish(a, home)


@pytest.mark.parametrize("step", STEPS)
@in_loop
async def test_both_killed_when_one_is_at_a_step_of_a_commit(home: Path, tmp_path: Path, step: str) -> None:
    numbers = Numbers(tmp_path / "numbers.sqlite")
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        for commit in LIVES[1:]:
            at = f"{step}:{commit}"
            receiving = child("receive", home, a, numbers.database)
            async with receiving, killed_at("send", home, a, numbers.first(), at) as sender:
                pass
            numbers.said += sender.printed
            sending = child("send", home, a, numbers.first())
            async with sending as sender, killed_at("receive", home, a, numbers.database, at):
                pass
            numbers.said += sender.printed
        async with child("receive", home, a, numbers.database):
            await numbers.finish(a, home)


# -- SIGSTOP -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", ["send", "receive"])
@in_loop
async def test_stopped_until_it_is_taken_for_dead(home: Path, tmp_path: Path, victim: str) -> None:
    numbers = Numbers(tmp_path / "numbers.sqlite")
    async with Mesh(home) as mesh:
        a = await mesh.node("a", preset="lan")
        async with (
            child("receive", home, a, numbers.database) as receiver,
            child("send", home, a, numbers.first()) as sender,
        ):
            await until(lambda: numbers.last() > 10, "it has begun")
            stopped = sender if victim == "send" else receiver
            stopped.signal(signal.SIGSTOP)
            await until(lambda: not _is_active(a, victim), "it is taken for dead")
            stopped.signal(signal.SIGCONT)
            await until(lambda: _is_active(a, victim), "it is there again")
            before = numbers.last()
            await until(lambda: numbers.last() > before, "and continues")
        numbers.said += sender.printed
        async with child("receive", home, a, numbers.database):
            await numbers.finish(a, home)


def _is_active(network: zmesh.AgentNetwork, node_id: str) -> bool:
    return any(node.node_id == node_id and node.status is zmesh.NodeStatus.ACTIVE for node in network.registry.nodes())


# -- connections -------------------------------------------------------------------------------------------------------


class Line:
    """Two nodes, each behind a proxy: 7 on the first sends numbers to 9 on the second."""

    def __init__(self, proxies: tuple[Proxy, Proxy], nodes: tuple[zmesh.AgentNetwork, zmesh.AgentNetwork]) -> None:
        self.to_sender, self.to_receiver = proxies
        self.sender, self.receiver = nodes
        self.handler = Handler()
        self.sent = 0

    async def send(self, agent: zmesh.Agent, count: int) -> None:
        for _ in range(count):
            await agent.send(9, b"%d" % self.sent, durable=True)
            self.sent += 1

    async def done(self, what: str) -> None:
        await until(lambda: len(self.handler.done) >= self.sent, what)
        assert self.handler.done == [b"%d" % number for number in range(self.sent)], "each once, in order"


@asynccontextmanager
async def line(home: Path, **settings: str) -> AsyncIterator[tuple[Line, zmesh.Agent]]:
    """A line on which ten messages have come through."""
    async with Mesh(home) as mesh, Proxy(1) as to_sender, Proxy(2) as to_receiver:
        a = await mesh.node("a", **to_sender.settings, **settings)
        b = await mesh.node("b", **to_receiver.settings, **settings)
        found = Line((to_sender, to_receiver), (a, b))
        seven, _ = await agents(a, b, b_handler=found.handler)
        await found.send(seven, 10)
        await found.done("the first come through")
        yield found, seven


@pytest.mark.parametrize("ways", ["to the receiver", "to the sender", "both"])
@in_loop
async def test_a_partition_until_it_is_noticed(home: Path, ways: str) -> None:
    async with line(home, preset="lan") as (found, seven):
        proxies = {
            "to the receiver": [found.to_receiver],
            "to the sender": [found.to_sender],
            "both": [found.to_receiver, found.to_sender],
        }[ways]
        for proxy in proxies:
            for plane in range(PORTS):
                proxy.hold(plane)
        await found.send(seven, 50)
        who, whom = (found.receiver, "a") if ways == "to the receiver" else (found.sender, "b")
        await until(lambda: not _is_active(who, whom), "the silence is noticed")
        await found.send(seven, 50)
        for proxy in proxies:
            for plane in range(PORTS):
                proxy.release(plane)
        await found.done("all come through")


@in_loop
async def test_a_line_that_flaps(home: Path) -> None:
    async with line(home) as (found, seven):
        for round_number in range(8):
            for proxy in (found.to_receiver, found.to_sender):
                proxy.hold(DATA)
            await found.send(seven, 20)
            for proxy in (found.to_receiver, found.to_sender):
                if round_number % 2:
                    proxy.reset(DATA)
                proxy.release(DATA)
            before = len(found.handler.done)
            await until(lambda before=before: len(found.handler.done) > before, "something comes through")
        await found.done("all come through")


# -- a disk that is full -----------------------------------------------------------------------------------------------


@contextmanager
def small_disk(home: Path, node_id: str) -> Iterator[Path]:
    """The directory of a node that is to be, on a disk of 32 MiB."""
    place = home / "default" / "nodes" / node_id
    place.mkdir(mode=0o700)
    try:
        mount = ["mount", "-t", "tmpfs", "-o", "size=32m,mode=700", "tmpfs", str(place)]
        done = subprocess.run(mount, capture_output=True)
    except FileNotFoundError:
        pytest.skip("there is no mount")
    if done.returncode != 0:
        pytest.skip("mounting takes root")
    try:
        yield place
    finally:
        subprocess.run(["umount", "-l", str(place)], check=True)


@asynccontextmanager
async def short_of_disk(
    home: Path, node_id: str, handler: Handler, **settings: int
) -> AsyncIterator[tuple[zmesh.AgentNetwork, zmesh.AgentNetwork, zmesh.Agent, Path]]:
    """Nodes a and b, one of which has little disk; agent 7 on the first; the place. One message has come through."""
    async with Mesh(home) as mesh:
        await mesh.node("founder")
        with small_disk(home, node_id) as place:
            async with Mesh(home) as pair:
                a, b = await pair.pair(**settings)
                seven, _ = await agents(a, b, b_handler=handler)
                await (await seven.send(9, b"first", durable=True)).handled(PATIENCE_S)
                yield a, b, seven, place


def fill(place: Path) -> Path:
    """Leave no byte free."""
    ballast = place / "ballast"
    with suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    return ballast


async def _send_without_end(agent: zmesh.Agent) -> None:
    while True:
        await (await agent.send(9, bytes(100_000), durable=True)).delivered(PATIENCE_S)


@pytest.mark.system
@in_loop
async def test_a_sender_whose_disk_is_full_says_so_and_continues(home: Path) -> None:
    handler = Handler()
    async with short_of_disk(home, "a", handler, durable_limit_bytes=150_000) as (_, _, seven, place):
        ballast = fill(place)
        with pytest.raises(zmesh.JournalError, match="the disk is full: free some space, then try again"):
            await _send_without_end(seven)
        await (await seven.send(9, b"not durable")).delivered(PATIENCE_S)
        await until(lambda: b"not durable" in handler.done, "the node continues")
        ballast.unlink()
        last = bytes(150_000)  # all that may wait: what could not be stored does not count
        await (await seven.send(9, last, durable=True)).handled(PATIENCE_S)
        assert handler.done[-1] == last


@pytest.mark.system
@pytest.mark.parametrize("idle_s", [journal.IDLE_S, 0.5])
@in_loop
async def test_a_receiver_whose_disk_is_full_takes_them_when_there_is_space(home, monkeypatch, idle_s):
    """A journal that is idle for long has yet to delete the first message when its disk is full."""
    monkeypatch.setattr(journal, "IDLE_S", idle_s)
    handler = Handler()  # the limit is one message, so that none is taken if what could not be stored counts
    async with short_of_disk(home, "b", handler, durable_inbox_limit_bytes=60_000) as (a, b, seven, place):
        ballast = fill(place)
        payloads = [bytes([number]) * 50_000 for number in range(100)]
        receipts = [await seven.send(9, payload, durable=True) for payload in payloads]
        await until(lambda: inspect_node(b).incidents_of("journal_failed"), "it is reported")
        # That incident can be about deleting the first message, before any of the others has failed to be stored.
        told = ""
        async with asyncio.timeout(PATIENCE_S):
            while "stored on this node right now: " not in told:
                told = str(await a.why(receipts[-1].message_id))
        assert not all(receipt.is_delivered for receipt in receipts), "what is not stored is not acknowledged"
        ballast.unlink()
        await until(lambda: len(handler.done) > len(payloads), "all are handled")
        assert handler.done == [b"first", *payloads]


@in_loop
async def test_a_duplicate_that_arrives_in_chunks_is_acknowledged(home, monkeypatch):
    """Its credit is returned during its delivery, because nothing has to be stored."""
    handler = Handler()
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(unix_sockets=False)  # a new TCP connection begins with small chunks
        seven, _ = await agents(a, b, b_handler=handler)
        with monkeypatch.context() as patch:
            patch.setattr("zmesh.messaging.durable.outbox.sender.DurableOutbox.receive_ack", lambda *_: None)
            receipt = await seven.send(9, bytes(1_000_000), durable=True)
            await until(lambda: handler.done, "it is handled")
            give_up_peer(a, "b")
            await until(lambda: b.statistics().durable_duplicates, "it has arrived again")
        give_up_peer(a, "b")
        await receipt.delivered(PATIENCE_S)
        assert (len(handler.done), inspect_node(b).incidents_of("internal_error")) == (1, [])
