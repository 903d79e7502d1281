"""Shared state while processes are killed and stopped, files are damaged, and disks are full.

Acknowledged writes survive, and nodes that can continue do (docs/reference/state.md). ``tests/crashes`` does
the same at random, for as long as one likes.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

import zmesh
from tests.messaging.durable.real.test_durable_faults import fill, small_disk
from tests.support import PROGRAMS
from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S, POLL_S, Mesh, in_loop, node_of, until
from zmesh import ConsistencyLevel
from zmesh.state.protocol.raft.messages import RaftStatus
from zmesh.state.strong.voters import VoterSettings
from zmesh.testing import inspect_node

VOTERS = 3
NEEDLE = b"needle" * 10


@pytest.fixture(autouse=True)
def _settled_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes of this process, where the group begins, take others in as soon as they see them."""
    monkeypatch.setattr("zmesh.state.host.VoterSettings", partial(VoterSettings, settle_s=0.1))


@asynccontextmanager
async def child(
    mode: str, home: Path, node_id: str, by: zmesh.AgentNetwork | None
) -> AsyncIterator[subprocess.Popen[bytes]]:
    """A process that is ready; killed at the end."""
    bootstrap = by.info().addresses[:1] if by is not None else ()
    program = str(PROGRAMS / "state_child.py")
    process = start([sys.executable, program, mode, str(home), node_id, *bootstrap])
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        assert await asyncio.to_thread(process.stdout.readline) == b"ready\n"
        yield process
    finally:
        process.kill()
        await asyncio.to_thread(process.wait)
        process.stdin.close()
        process.stdout.close()


def strong(node: zmesh.AgentNetwork) -> RaftStatus | None:
    """What a node knows of the group, if it is in it."""
    member = node_of(node).state_host.strong.replica
    return None if member is None else member.status()


async def three_vote(node: zmesh.AgentNetwork) -> None:
    """Wait until three nodes do, and there is a leader."""

    def do_vote() -> bool:
        status = strong(node)
        if status is None or status.configuration.is_joint or not status.leader:
            return False
        return len(status.configuration.voters) == VOTERS

    await until(do_vote, "three nodes vote")


async def make_leader(node: zmesh.AgentNetwork, name: str) -> None:
    """A leader gives up a transfer if its successor has not taken over within a second."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            with suppress(zmesh.NetworkError):
                await node.state.strong_transfer(name)
                return
            await asyncio.sleep(POLL_S)


async def put_until_it_is_there(node: zmesh.AgentNetwork, key: str, data: bytes, level: ConsistencyLevel) -> None:
    """As an agent would that learned at once that most nodes are gone."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                await node.state.put(key, data, consistency=level)
                return
            except zmesh.MinorityPartition:
                await asyncio.sleep(POLL_S)


def incidents(node: zmesh.AgentNetwork) -> list[str]:
    return [incident.kind for incident in inspect_node(node).incidents]


# -- processes that are killed -----------------------------------------------------------------------------------------


class Writer:
    """Writes a new strong key again and again, and remembers those that were acknowledged."""

    def __init__(self, node: zmesh.AgentNetwork) -> None:
        self._node = node
        self._numbers = count()
        self.acknowledged: list[str] = []

    async def write(self) -> None:
        while True:
            key = f"key-{next(self._numbers)}"
            try:
                await self._node.state.strong(key, timeout_s=PATIENCE_S).put(key.encode())
            except zmesh.MinorityPartition:
                if len(self._node.registry.nodes(zmesh.NodeStatus.ACTIVE)) > VOTERS // 2:
                    raise
                await asyncio.sleep(POLL_S)  # one node is killed, and the other one is stalled
            else:
                self.acknowledged.append(key)

    async def goes_on(self, what: str) -> None:
        before = len(self.acknowledged)
        await until(lambda: len(self.acknowledged) > before + 100, what)


@pytest.mark.slow
@in_loop
async def test_a_leader_is_killed_while_clients_write(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        writer = Writer(a)
        async with child("serve", home, "b", a) as leader, child("serve", home, "c", a):
            tasks = [asyncio.create_task(writer.write()) for _ in range(4)]
            await three_vote(a)
            await make_leader(a, "b")
            await writer.goes_on("they write to the new leader")
            leader.kill()
            await writer.goes_on("they write to another one")
            async with child("serve", home, "b", a):
                await writer.goes_on("the killed one is there again")
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            there = await a.state.strong_items("key-", timeout_s=PATIENCE_S)
        assert [key for key in writer.acknowledged if there.get(key) != key.encode()] == []


@in_loop
async def test_a_killed_node_has_both_stores_again(home: Path) -> None:
    async with child("write", home, "a", None):
        pass
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        assert await a.state.strong("epoch").get() == b"1"
        assert await a.state.counter("jobs").value() == 5


# -- processes that are stopped ----------------------------------------------------------------------------------------


@in_loop
async def test_the_token_of_a_suspended_holder_is_refused(home: Path) -> None:
    accepted = [0]
    refused = []

    def guard(message: zmesh.AgentMessage) -> bytes:
        token = int(message.payload)
        (refused if token < accepted[-1] else accepted).append(token)
        return b""

    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.register_agent(7, handler=guard)
        await a.state.strong("first").put(b"")  # who wants the store first begins it
        async with child("hold", home, "b", a) as holder:
            await until(lambda: len(accepted) > 1, "it uses what it holds")
            holder.send_signal(signal.SIGSTOP)
            async with a.coordinator.lock("door", timeout_s=PATIENCE_S) as lock:
                first = accepted[-1]
                accepted.append(lock.fencing_token)
                assert first < lock.fencing_token
                holder.send_signal(signal.SIGCONT)
                await until(lambda: refused, "it comes with its old token")
                assert (accepted[-1], refused[-1]) == (lock.fencing_token, first)


@pytest.mark.slow
@in_loop
async def test_a_minority_raises_and_works_again_with_the_others(home: Path) -> None:
    levels = (ConsistencyLevel.STRONG, ConsistencyLevel.QUORUM)
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        async with child("serve", home, "b", a) as b, child("serve", home, "c", a) as c:
            await a.registry.wait_for_nodes(VOTERS, PATIENCE_S)
            for level in levels:
                await a.state.put(level.name, b"1", consistency=level, timeout_s=PATIENCE_S)
            await three_vote(a)
            for one in (b, c):
                one.send_signal(signal.SIGSTOP)
            for level in levels:
                began = time.monotonic()
                with pytest.raises(zmesh.MinorityPartition):
                    await a.state.put(level.name, b"2", consistency=level, timeout_s=2.0)
                assert time.monotonic() - began < PATIENCE_S
            for level in (ConsistencyLevel.EVENTUAL, ConsistencyLevel.CAUSAL):
                await a.state.put("QUORUM", b"3", consistency=level)
            for one in (b, c):
                one.send_signal(signal.SIGCONT)
            for level in levels:
                await put_until_it_is_there(a, level.name, b"4", level)
                found = await a.state.get(level.name, consistency=level, timeout_s=PATIENCE_S)
                assert found is not None
                assert found.data == b"4"


# -- files that are damaged --------------------------------------------------------------------------------------------


def damage(home: Path, node_id: str, file: str) -> None:
    """Change a bit wherever the needle is."""
    path = home / "default" / "nodes" / node_id / file
    data = path.read_bytes()
    assert NEEDLE in data
    path.write_bytes(data.replace(NEEDLE, b"N" + NEEDLE[1:]))


def lose(home: Path, node_id: str, file: str) -> None:
    """Somebody tidies up."""
    for path in (home / "default" / "nodes" / node_id).glob(f"{file}*"):
        if not path.name.endswith(".member"):
            path.unlink()


@pytest.mark.parametrize("harm", [damage, pytest.param(lose, marks=pytest.mark.slow)])
@in_loop
async def test_a_member_with_a_damaged_log_is_removed_and_added_again(
    home: Path, harm: Callable[[Path, str, str], None]
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")
        await a.state.strong("k").put(NEEDLE)
        await three_vote(a)
        await b.state.strong("k").put(NEEDLE)
        await b.leave_network()
        harm(home, "b", "strong.sqlite")
        await b.join_network(a.info().addresses)
        await until(lambda: "strong_damaged" in incidents(b), "it says that it has no vote")
        await until(lambda: strong(b) is not None, "it has begun afresh")
        await three_vote(a)
        await c.leave_network()
        await a.state.strong("k", timeout_s=PATIENCE_S).put(b"2")  # two votes are needed: its own is one
        assert await b.state.strong("k").get() == b"2"


@in_loop
async def test_a_damaged_copy_comes_back_from_the_others(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.state.put("k", NEEDLE)
        await b.state.counter("jobs").add(5)
        await until(lambda: "k" in node_of(b).state_host.weak.keys("k"), "the other one has it")
        await b.state.flushed()
        await b.leave_network()
        damage(home, "b", "state.sqlite")
        await b.join_network(a.info().addresses)
        await b.state.counter("jobs").add(1)
        found = await b.state.get("k", consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
        assert found is not None
        assert found.data == NEEDLE
        assert await b.state.counter("jobs").value() == 6
        assert "corrupt_shard" in incidents(b)


@in_loop
async def test_a_node_whose_disk_was_rolled_back_gets_its_writes_back_and_loses_no_new_ones(home: Path) -> None:
    place = home / "default" / "nodes" / "b"
    snapshot = home / "snapshot"
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        # Only the failure detector is told, as when b's goodbye ends the link before its connection breaks.
        node_of(a).plane.links.on_disconnected[:] = [node_of(a).control.disconnected]

        await a.state.strong("total").put(b"0")

        def has_log() -> bool:
            status = strong(a)
            return status is not None and [peer.match for peer in status.peers] == [status.last_index]

        async def write(words: list[str], total: int) -> zmesh.AgentNetwork:
            """Start b, and return when both nodes have what it has written."""
            b = await mesh.node("b")
            for word in words:
                await b.state.set("words").add(word)
                await b.state.counter("count").add()
            await until(has_log, "b has the log of the Raft store")
            await a.state.strong("total").put(b"%d" % total)
            await until(has_log, "b has what follows, too")
            for node in (a, b):
                async with asyncio.timeout(PATIENCE_S):
                    await anext(count async for count in node.state.counter("count").watch() if count == total)
            return b

        await (await write(["one", "two"], 2)).leave_network()
        shutil.copytree(place, snapshot)
        await (await write(["three", "four"], 4)).leave_network()
        shutil.rmtree(place)
        shutil.copytree(snapshot, place)  # as a virtual machine is
        b = await write(["five", "six"], 6)
        for node in (a, b):
            async with asyncio.timeout(PATIENCE_S):  # the set is in another shard than the counter, and may come later
                words = await anext(words async for words in node.state.set("words").watch() if len(words) == 6)
            assert set(words) == {"one", "two", "three", "four", "five", "six"}
        assert "disk_set_back" in incidents(b)


# -- a disk that is full -----------------------------------------------------------------------------------------------


@pytest.mark.system
@in_loop
async def test_a_member_whose_disk_is_full_has_no_vote_until_there_is_space(home: Path) -> None:
    async with Mesh(home) as founders:
        a = await founders.node("a")
        with small_disk(home, "b") as place:
            b = await founders.node("b")
            c = await founders.node("c")
            await a.state.strong("k").put(b"1")
            await three_vote(a)
            ballast = fill(place)
            big = a.state.strong("k", timeout_s=PATIENCE_S)
            for _ in range(20):
                await big.put(bytes(100_000))
            await c.leave_network()
            with pytest.raises(zmesh.MinorityPartition):
                await a.state.strong("k", timeout_s=1.0).put(b"in vain")
            ballast.unlink()
            await put_until_it_is_there(a, "k", b"2", ConsistencyLevel.STRONG)
            assert await b.state.strong("k").get() == b"2"
            await b.leave_network()


@pytest.mark.system
@in_loop
async def test_an_only_voter_whose_disk_is_full_deletes_and_then_has_room(home: Path) -> None:
    async with Mesh(home) as mesh:
        await (await mesh.node("founder")).leave_network()
        with small_disk(home, "a") as place:
            a = await mesh.node("a")
            for number in range(20):
                await a.state.strong(f"k{number}").put(bytes(400_000))
            # A key's first write needs room for its marker in the weak store.
            for key in "small", "large":
                await a.state.put(key, b"first", consistency=ConsistencyLevel.STRONG)
            fill(place)
            with suppress(zmesh.MinorityPartition):
                while True:
                    await a.state.strong("large", timeout_s=0.5).put(bytes(500_000))
            await put_until_it_is_there(a, "small", b"", ConsistencyLevel.STRONG)
            await asyncio.gather(*(a.state.strong(f"k{number}", timeout_s=PATIENCE_S).delete() for number in range(20)))
            await put_until_it_is_there(a, "large", bytes(500_000), ConsistencyLevel.STRONG)
            await a.leave_network()


@pytest.mark.system
@in_loop
async def test_full_disk_refuses_writes_but_no_deletion_until_there_is_room(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        with small_disk(home, "b") as place:
            b = await mesh.node("b")
            await b.state.put("k", b"1", consistency=ConsistencyLevel.QUORUM)
            ballast = fill(place)
            for size in (100_000, 1_000_000):
                for level in (ConsistencyLevel.EVENTUAL, ConsistencyLevel.QUORUM):
                    with pytest.raises(zmesh.JournalError, match=r"'k' was not written .* free some space"):
                        await b.state.put("k", bytes(size), consistency=level)
            assert (await b.state.get("k")).data == b"1"
            await b.state.delete("k")
            assert await b.state.get("k") is None
            ballast.unlink()
            await b.state.put("other", b"3", consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
            found = await a.state.get("other", consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
            assert found is not None
            assert found.data == b"3"
            await b.leave_network()
