"""Copies that have lost something that their node had acknowledged, and nodes that leave their copies to others."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.state.protocol.anti_entropy_messages import Digest, Push, ReadRequest, ShardDigest
from zmesh.state.protocol.causal_context import CausalContext
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.placement import Placement, PlacementCandidate
from zmesh.state.weak.rollback_detection import IncompleteShards

pytestmark = pytest.mark.computes

QUORUM = zmesh.ConsistencyLevel.QUORUM


@pytest.mark.parametrize(("replicas", "needed"), [("ab", 1), ("abc", 2), ("abcde", 3)])
def test_a_copy_is_complete_when_each_majority_has_a_node_that_it_has_read(replicas: str, needed: int) -> None:
    """``a`` has lost something, and may have been one of the few that had it."""
    incomplete = IncompleteShards("a")
    incomplete.add([7])
    incomplete.synchronised(7, "observer")
    for number, node in enumerate(replicas[1 : needed + 1], start=1):
        assert incomplete.is_accessed_by(ReadRequest(1, 1, 7, "key"))
        assert incomplete.is_accessed_by(Push(7, (), 1, (1,)))
        assert not incomplete.is_accessed_by(ReadRequest(1, 1, 8, "key"))
        incomplete.synchronised(7, node)
        assert incomplete.mark_complete(7, [tuple(replicas), ()]) == (number == needed)
    assert not incomplete.is_accessed_by(ReadRequest(1, 1, 7, "key"))


def test_an_incomplete_copy_is_no_source_for_a_new_replica() -> None:
    incomplete = IncompleteShards("a")
    incomplete.add([7])
    seven = ShardDigest(7, CausalContext(), 0)
    eight = ShardDigest(8, CausalContext(), 0)
    parts = incomplete.split_digest(Digest(3, (seven, eight), False))
    assert parts == [Digest(3, (eight,), False), Digest(0, (seven,), False)]


def put(node, value, key="key"):
    return node.call(node.network.state.put, key, value, consistency=QUORUM)


async def get(node, key="key"):
    try:
        found = await node.call(node.network.state.get, key, consistency=QUORUM, timeout_s=1.0)
    except zmesh.MinorityPartition:
        return "refused"
    return found and found.data


@pytest.mark.parametrize(
    "disk", ["older", pytest.param("empty", marks=pytest.mark.slow), pytest.param("moved", marks=pytest.mark.slow)]
)
@directed
async def test_a_replica_whose_disk_was_rolled_back_does_not_count_until_it_has_caught_up(mesh, disk):
    hub = await mesh.node("hub")
    a, b, c = [await mesh.node(name, voter=False) for name in "abc"]
    placement = Placement(PlacementCandidate(name) for name in ("hub", *"abc"))
    key = next(key for key in map(str, range(999)) if "hub" not in placement.replicas(shard_of(key)))
    await put(hub, b"", "in another shard")
    await put(a, b"old", key)
    await asyncio.sleep(0.1)
    files = b.host.disk.snapshot() if disk != "empty" else {}
    mesh.kill("c")
    await put(a, b"new", key)
    await asyncio.sleep(1.1)
    mesh.kill("a")
    b.host.restore_disk(files)
    await b.start()
    await c.start()
    await asyncio.sleep(13.0 if disk == "moved" else 0.5)  # after ten seconds, the hub replaces a
    assert [await get(b, key), await get(c, key)] == ["refused", "refused"]
    assert any("caught up with a" in each.reason for each in b.network.problems())
    await a.start()
    await mesh.until(lambda: not b.network.problems(), 5.0)
    assert await get(c, key) == b"new"


@directed
async def test_writes_of_a_node_that_was_rolled_back_and_is_alone_are_not_taken_for_its_forgotten_ones(mesh):
    a = await mesh.node("a")
    b = await mesh.node("b")

    async def add(word):
        await b.call(b.network.state.counter("count").add)
        await b.call(b.network.state.set("words").add, word)
        await asyncio.sleep(0.2)

    await add("one")
    files = b.host.disk.snapshot()
    await add("two")
    mesh.kill("a")
    b.host.restore_disk(files)
    await b.start()
    await add("three")
    await a.start()
    await asyncio.sleep(3.0)
    await b.start()
    await add("four")
    for node in (a, b):
        assert await node.call(node.network.state.counter("count").value) == 4
        assert set(await node.call(node.network.state.set("words").value)) == {"one", "two", "three", "four"}


@pytest.mark.parametrize("order", ["bc", pytest.param("ab", marks=pytest.mark.slow)])
@directed
async def test_quorum_continues_while_nodes_leave_until_one_is_left(mesh, order):
    nodes = {name: await mesh.node(name) for name in "abc"}
    (last,) = (node for name, node in nodes.items() if name not in order)
    await put(last, b"")
    await asyncio.sleep(0.5 if last.name == "a" else 6.0)  # the Raft store must outlast its founder
    for name in order:
        await put(nodes[name], name.encode())
        await nodes[name].leave()
        assert await get(last) == name.encode()


@pytest.mark.slow
@directed
async def test_quorum_does_not_depend_on_a_visitor_that_outlasted_the_store(mesh):
    server = await mesh.node("server")
    visitor = await mesh.node("visitor", voter=False)
    await put(visitor, b"go")
    await server.leave()
    await visitor.leave()
    await server.start()
    await asyncio.sleep(27.0)  # it looks for the other one, and then continues without it
    assert await get(server) == b"go"
