"""A mesh of more than 32 machines leaves its shards where they are, and its empty replicas dormant."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from tests.state.simulated.test_fleet import QUORUM, record_sent, replicas, weak
from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.crdt import shard_of

SIZE = 36
KEY_OF_SHARD = {shard_of(f"key/{number}"): f"key/{number}" for number in range(1000)}


async def fleet(mesh: DirectedMesh, size: int = SIZE) -> list[DirectedNode]:
    """The first node is the only voter. Its name is the last, so it does not plan."""
    store = await mesh.node("store")
    robots = [DirectedNode(mesh, f"robot-{number:02}") for number in range(size - 1)]
    await asyncio.gather(*(robot.start(voter=False, bootstrap=store.network.info().addresses) for robot in robots))
    mesh.nodes += robots
    await mesh.until(lambda: all(len(node.network.registry.records_up()) == size for node in mesh.nodes), 20.0)
    return [store, *robots]


async def write_plan(node: DirectedNode) -> None:
    await node.call(node.network.state.put, "plan", b"north", consistency=QUORUM)


async def write_all_shards(node: DirectedNode) -> None:
    put = partial(node.call, node.network.state.put, consistency=QUORUM)
    await asyncio.gather(*(put(key, b"kept") for key in KEY_OF_SHARD.values()))


def all_follow_the_epoch(nodes: list[DirectedNode]) -> bool:
    return all(weak(node).epochs.number for node in nodes)


@directed
async def test_first_writes_move_no_shard_and_compare_only_their_own(mesh: DirectedMesh, monkeypatch) -> None:
    store, writer, *others = nodes = await fleet(mesh)
    sent = record_sent(monkeypatch, *nodes)
    await writer.call(writer.network.state.put, "plan", b"south")
    await asyncio.sleep(2.5)
    opened = {node.name for node in nodes if weak(node).copies}
    assert len(opened) <= 8  # The writer asks the replicas, and those that had the shard while the mesh grew.

    await write_plan(writer)
    await asyncio.sleep(4.0)
    assert {weak(node).epochs.number for node in nodes} == {1}
    digests = [message for _, message in sent if isinstance(message, Digest)]
    assert {each.shard for digest in digests for each in digest.shards} == {shard_of("plan")}
    assert not any(record.is_in_full_epoch for record in writer.network.registry.records_up())

    # The first reader on a dormant replica does not wait for the next round of comparisons.
    reader = others[-1]
    began = mesh.now
    for number in set(weak(reader).copies) - {shard_of("plan")}:
        assert await reader.call(reader.network.state.get, KEY_OF_SHARD[number]) is None
    assert mesh.now - began < 2.0

    mesh.kill(store.name)
    await write_all_shards(writer)


@pytest.mark.sweep
@pytest.mark.parametrize(("size", "delay_s", "gap_s"), [(SIZE, 0.0, 0.0), (48, 3.0, 0.0), (SIZE, 0.0, 0.3)])
@directed
async def test_no_write_fails_when_a_third_of_the_nodes_leave(mesh: DirectedMesh, size, delay_s, gap_s) -> None:
    store, *robots = await fleet(mesh, size)
    await write_plan(store)
    await asyncio.sleep(delay_s)
    departures = []
    for robot in robots[::3]:
        departures.append(robot.leave())
        await asyncio.sleep(gap_s)
    while delay_s and not all(each.done() for each in departures):
        await write_all_shards(store)
        await asyncio.sleep(0.2)
    await asyncio.gather(*departures)
    await write_all_shards(store)
    assert await robots[1].call(robots[1].network.state.get, "plan", consistency=QUORUM)


@pytest.mark.slow
@directed
async def test_a_node_that_cannot_read_the_epoch_finds_all_replicas(mesh: DirectedMesh) -> None:
    store, writer, *_ = nodes = await fleet(mesh)
    await write_plan(writer)
    await mesh.until(lambda: all_follow_the_epoch(nodes), 5.0)
    mesh.kill(store.name)
    late = DirectedNode(mesh, "late")
    await late.start(voter=False, bootstrap=writer.network.info().addresses)
    await asyncio.sleep(6.0)
    assert await late.call(late.network.state.get, "plan")
    found = weak(late).shard_map
    assert found.epoch is None
    assert 0 < len(found.announced_epoch_nodes) < SIZE / 3
    for number, real in enumerate(weak(writer).shard_map.replicas):
        assert set(real) <= {store.name, *found.replicas[number], *found.extra_replicas[number]}


@pytest.mark.slow
@directed
async def test_other_nodes_plan_if_the_first_planners_die_at_once(mesh: DirectedMesh) -> None:
    store, *robots = await fleet(mesh, 38)
    await write_plan(store)
    for robot in robots[:3]:
        mesh.kill(robot.name)
    staying = [robot for robot in robots[3:] if robot.name in replicas(store)]
    await mesh.until(lambda: all_follow_the_epoch(staying), 50.0)


@pytest.mark.slow
@directed
async def test_a_stalled_move_delays_a_shutdown_no_longer_than_in_a_small_mesh(mesh: DirectedMesh, monkeypatch) -> None:
    store, *robots = nodes = await fleet(mesh)
    await write_plan(store)
    await mesh.until(lambda: all_follow_the_epoch(nodes), 5.0)
    leaving = next(robot for robot in robots if robot.name in replicas(store))
    # However the shards move, they seem to need the node that leaves.
    monkeypatch.setattr("zmesh.state.weak.placement_epochs.lose_majority", lambda *_: True)
    began = mesh.now
    await leaving.leave()
    assert 3.0 <= mesh.now - began < 5.0
