"""Shared state where nodes are gone or do not answer: who waits, for how long, and what is then said."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

import zmesh
from tests.state.real.test_state import CAUSAL, QUORUM, STRONG, again_until, until_three_vote
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import PATIENCE_S, node_of, until
from zmesh import ConsistencyLevel, MinorityPartition
from zmesh.base.backoff import Backoff
from zmesh.state import consistency as levels
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_messages import Message
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.strong.members import MemberSelector
from zmesh.state.weak.replicator import Replicator
from zmesh.state.weak.storage_nodes import StorageNodes
from zmesh.state.weak.usage import ShardUse

# -- without a majority ------------------------------------------------------------------------------------------------

KEYS = [f"key-{number}" for number in range(16)]


@simulated
async def test_in_a_minority_strong_and_quorum_raise_and_the_others_continue(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.sync_state(zmesh.DistributedState(state_id="STRONG", agent_id=7, data=b"1", consistency_level=STRONG))
    await a.state.put("QUORUM", b"1", consistency=QUORUM)
    await until_three_vote(a)
    mesh.simulation.cut("b", "c")
    await until(lambda: len(a.registry.nodes(zmesh.NodeStatus.DISCONNECTED)) == 2, "both are taken for dead")
    for level in (STRONG, QUORUM):
        with pytest.raises(zmesh.MinorityPartition):
            await a.state.put(level.name, b"2", consistency=level, timeout_s=2.0)
    for level in (ConsistencyLevel.EVENTUAL, CAUSAL):
        await a.state.put("QUORUM", b"3", consistency=level)
    mesh.simulation.heal()
    mesh.simulation.cut("c")
    async with asyncio.timeout(PATIENCE_S):
        for level in (STRONG, QUORUM):
            await again_until(lambda level=level: a.state.put(level.name, b"4", consistency=level))


@simulated
async def test_a_client_learns_of_a_minority_before_its_timeout(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    client = await mesh.node("client", client=True)
    value = client.state.strong("plan", timeout_s=3600.0)
    await value.put(b"1")
    await until_three_vote(a)
    mesh.simulation.cut("b", "c")
    await until(lambda: len(a.registry.nodes(zmesh.NodeStatus.DISCONNECTED)) == 2, "both are taken for dead")
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(zmesh.MinorityPartition):
            await value.put(b"2")
        mesh.simulation.heal()
        mesh.simulation.cut("c")
        await again_until(lambda: value.put(b"3"))
        assert await value.get() == b"3"


@pytest.mark.ablation
@simulated
async def test_without_successors_the_only_vote_leaves_with_its_node(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemberSelector, "successors", lambda selector: [])
    a = await mesh.node("a")
    await a.state.strong("key", timeout_s=PATIENCE_S).put(b"1")
    b = await mesh.node("b")
    await a.leave_network()
    with pytest.raises(zmesh.MinorityPartition):
        await b.state.strong("key", timeout_s=1.0).get()


@simulated
async def test_an_open_question_is_not_asked_again(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.state.put("k", b"0", consistency=QUORUM)
    await asyncio.sleep(5.0)  # The shards move to all three nodes.
    send = Replicator.send
    asked = list[str]()

    def delay(store: Replicator, node_id: str, message: Message) -> None:
        asked.append(node_id)
        asyncio.get_running_loop().call_later(8.0, send, store, node_id, message)

    monkeypatch.setattr(Replicator, "send", delay)
    assert (await a.state.get("k", consistency=QUORUM, timeout_s=30.0)).data == b"0"
    assert sorted(asked) == ["b", "c"]


@simulated
async def test_a_lost_question_is_asked_again(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """As to who has just started. Ablation: nobody asks again, and the whole time goes by."""
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.state.put("k", b"0", consistency=QUORUM)
    send = Replicator.send
    lost = list[str]()

    def lose_the_first(store: Replicator, node_id: str, message: Message) -> None:
        if node_id in lost:
            send(store, node_id, message)
        else:
            store.connection_lost(node_id)  # A link reports every loss.
        lost.append(node_id)

    monkeypatch.setattr(Replicator, "send", lose_the_first)
    async with asyncio.timeout(PATIENCE_S):
        found = await a.state.get("k", consistency=QUORUM, timeout_s=3600.0)
    assert found is not None
    lost.clear()
    monkeypatch.setattr(levels, "ASK_AGAIN", Backoff(3600.0))
    with pytest.raises(MinorityPartition):
        await a.state.get("k", consistency=QUORUM, timeout_s=2.0)


# -- clients -----------------------------------------------------------------------------------------------------------


async def read_as_a_client(mesh: SimulatedMesh) -> int:
    """Read all keys after one of three replicas has left for good; how often the replicas had to move for that."""
    _, _, c = [await mesh.node(name) for name in "abc"]
    for key in KEYS:
        await c.state.put(key, b"data", consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
    await c.leave_network()
    client = mesh.network("client", client=True, bootstrap=mesh.nodes[0].info().addresses)
    async with client:
        await client.registry.wait_for_nodes(3, PATIENCE_S)
        for key in KEYS:
            found = await client.state.get(key, consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
            assert found is not None
            assert found.data == b"data"
        return node_of(client).state_host.weak.epochs.number - 1


@simulated
async def test_a_client_waits_for_no_replica_that_has_left(mesh: SimulatedMesh) -> None:
    assert await read_as_a_client(mesh) == 0


@pytest.mark.ablation
@pytest.mark.slow
@simulated
async def test_without_checking_which_nodes_are_up_it_does(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StorageNodes, "is_up", lambda nodes, node_id: True)
    with pytest.raises(MinorityPartition, match="no replica of this key responded"):
        await read_as_a_client(mesh)


@simulated
async def test_a_client_waits_until_a_node_has_what_it_has_written(mesh: SimulatedMesh) -> None:
    node = await mesh.node("a")
    client = await mesh.node("client", client=True)
    await client.state.counter("jobs").add()
    await client.state.flushed()
    assert await node.state.counter("jobs").value() == 1
    await node.leave_network()
    await client.state.counter("jobs").add()
    with pytest.raises(zmesh.MinorityPartition, match="lost when the client exits"):
        await client.state.flushed()


@simulated
async def test_a_client_without_an_answer_does_not_read_an_empty_value(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mesh.node("a")
    client = await mesh.node("client", client=True)
    monkeypatch.setattr(AntiEntropy, "receive", lambda *arguments: [])
    with pytest.raises(zmesh.MinorityPartition, match="no replica of this key responded"):
        await client.state.get("plan")


def _other_key(key: str) -> str:
    """One of another shard."""
    return next(name for name in map(str, range(100)) if shard_of(name) != shard_of(key))


async def _seen_after_a_drop(mesh: SimulatedMesh) -> tuple[int, int]:
    """What a client sees of a counter that it watches, and of another whose copy it had and has dropped; both are 1."""
    node = await mesh.node("a")
    # Copies are dropped once it is agreed who holds the shards.
    await node.state.put("agreed", b"", consistency=zmesh.ConsistencyLevel.QUORUM)
    client = await mesh.node("client", client=True)
    read = _other_key("watched")
    async with aclosing(client.state.counter("watched").watch()) as watch:
        assert await anext(watch) == 0
        assert await client.state.counter(read).value() == 0
        held = await node_of(client).state_host.weak.open()
        await until(lambda: held.shard(shard_of(read)) is None, "the copy that nobody uses is dropped", 3 * PATIENCE_S)
        await node.state.counter(read).add()
        await node.state.counter("watched").add()
        async with asyncio.timeout(PATIENCE_S):
            return await anext(watch), await client.state.counter(read).value()


@pytest.mark.slow
@simulated
async def test_a_watched_copy_stays_and_a_new_copy_is_not_read_as_empty(mesh: SimulatedMesh) -> None:
    assert await _seen_after_a_drop(mesh) == (1, 1)


@pytest.mark.ablation
@pytest.mark.slow
@simulated
async def test_without_a_wait_a_new_copy_is_read_as_empty(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardUse, "drop", lambda use: setattr(use, "writable", None))
    assert await _seen_after_a_drop(mesh) == (1, 0)
