"""Whole nodes whose Raft group rests: what it saves, and that locks and failover work as before."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from tests.support.directed import directed, status_at, three_voters
from tests.support.real_meshes import node_of
from zmesh.state.strong.replica import RaftReplica


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The Raft messages that all replicas have received, by kind."""
    counts = Counter[str]()
    receive = RaftReplica.receive

    def count(replica, node_id, message) -> None:
        counts[type(message).__name__] += 1
        receive(replica, node_id, message)

    monkeypatch.setattr(RaftReplica, "receive", count)
    return counts


@directed
async def test_a_group_rests_while_a_lock_is_held(mesh, received, caplog) -> None:
    nodes = await three_voters(mesh)
    holder = nodes[1]
    lock = await holder.call(holder.coordinator.lock("door").__aenter__)
    term = (await status_at(holder)).term
    await asyncio.sleep(6)
    received.clear()
    caplog.clear()
    await asyncio.sleep(20)
    assert received["Rest"] == pytest.approx(2 * 20, abs=2)
    assert received["Append"] <= 20, "only renewals need other messages"
    assert lock.is_held
    assert (await status_at(holder)).term == term
    assert caplog.records == []


def block(node) -> None:
    """Silence a node's store while its membership continues, as a blocked event loop does."""
    state = node_of(node.network).state_host
    state.strong.replica.stop()
    state.channel.leave()


@pytest.mark.parametrize("earlier_writes", range(3))
@directed
async def test_a_node_without_a_replica_finds_the_successor_of_a_blocked_leader(mesh, earlier_writes) -> None:
    leader, *_ = await three_voters(mesh)
    writer = await mesh.node("writer", voter=False)
    key = writer.network.state.strong("key", timeout_s=30)
    for _ in range(1 + earlier_writes):  # Each request begins its round robin at another member.
        await writer.call(key.put, b"")
    await asyncio.sleep(6.5)
    block(leader)
    began = mesh.now
    await writer.call(key.put, b"x")
    assert mesh.now - began < 2.3


@pytest.mark.parametrize("write_after_s", [0.0, 0.4, 0.7])
@directed
async def test_a_voter_redirects_its_write_as_soon_as_a_blocked_leader_is_replaced(mesh, write_after_s) -> None:
    leader, writer, _ = await three_voters(mesh)
    key = writer.network.state.strong("key", timeout_s=30)
    await writer.call(key.put, b"")
    await asyncio.sleep(6.5)
    block(leader)
    replica = node_of(writer.network).state_host.strong.replica
    await asyncio.sleep(write_after_s)
    write = writer.call(key.put, b"x")
    await mesh.until(lambda: replica.status().leader != leader.name, 2.1, "the election begins")
    began = mesh.now
    await write
    assert mesh.now - began < 0.4
