"""What the weak store costs in a mesh of many machines, in frames, scans of members, and Raft writes."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from functools import partial

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.registry.member_table import MeshMemberTable
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.kv_store import Get
from zmesh.state.protocol.placement import Placement
from zmesh.state.weak.store import WeakStore

QUORUM = zmesh.ConsistencyLevel.QUORUM
KEYS = [f"key/{number}" for number in range(8)]


def weak(node: DirectedNode) -> WeakStore:
    return node_of(node.network).state_host.weak


def replicas(node: DirectedNode) -> list[str]:
    """The nodes of the epoch, or none while shards are moving."""
    epoch = weak(node).shard_map.epoch
    return [] if epoch is None or epoch.before else [name for name, _ in epoch.nodes]


async def add(node: DirectedNode) -> None:
    await node.call(lambda: node.network.state.counter("parcels").add())


async def revision(node: DirectedNode) -> int:
    return (await node.call(node_of(node.network).state_host.strong.client.read, (Get("none"),), 5.0)).revision


@directed
async def test_an_addition_costs_at_most_twelve_frames_with_many_writers(mesh: DirectedMesh) -> None:
    depots = [await mesh.node(f"depot-{number}") for number in range(3)]
    robots = [await mesh.node(f"robot-{number}", client=True) for number in range(12)]

    async def add_for(seconds: int) -> None:
        for robot in robots * seconds:
            await add(robot)
            await asyncio.sleep(1 / len(robots))

    def frames() -> int:
        return sum(node.statistics.frames_sent for node in mesh.nodes)

    await add_for(2)
    before = frames()
    await add_for(4)
    assert (frames() - before) / (4 * len(robots)) <= 12
    assert await depots[0].call(depots[0].network.state.counter("parcels").value) == 6 * len(robots)
    assert all(2 <= len(weak(depot).copies[shard_of("parcels")].observers) <= 6 for depot in depots)


@directed
async def test_periodic_checks_scan_no_members(mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [await mesh.node(name) for name in "abcd"]
    await nodes[0].call(nodes[0].network.state.put, "plan", b"north", consistency=QUORUM)
    await asyncio.gather(*map(add, nodes))
    await asyncio.sleep(8.0)
    callers = Counter[str]()
    records_up = MeshMemberTable.records_up

    def counted(table: MeshMemberTable) -> object:
        caller = sys._getframe(2)
        callers[f"{caller.f_globals['__name__']}.{caller.f_code.co_name}"] += 1
        return records_up(table)

    monkeypatch.setattr(MeshMemberTable, "records_up", counted)
    for node in nodes * 5:
        await add(node)
        await asyncio.sleep(0.1)
    assert [caller for caller in callers if ".weak." in caller] == []
    await mesh.node("e")
    await mesh.until(lambda: replicas(nodes[0]) == [*"abcde"], 10.0)
    assert any(".weak." in caller for caller in callers)


@pytest.mark.slow
@partial(directed, longest_s=300.0)
async def test_a_fleet_grows_and_shrinks_around_32_replicas(mesh: DirectedMesh, monkeypatch) -> None:
    depots = [await mesh.node(f"depot-{number}", voter=True) for number in range(3)]
    depot = depots[0]
    for key in KEYS:
        await depot.call(depot.network.state.put, key, b"kept", consistency=QUORUM)

    async def read(node: DirectedNode, **options: object) -> list[bytes | None]:
        values = await asyncio.gather(*(node.call(node.network.state.get, key, **options) for key in KEYS))
        return [value and value.data for value in values]

    robots = list(await asyncio.gather(*(mesh.node(f"robot-{number}", voter=False) for number in range(32))))
    await mesh.until(lambda: len(replicas(depot)) == 32, 40.0)
    spare = [robot for robot in robots if robot.name not in replicas(depot)]
    await add(spare[0])
    await asyncio.sleep(6.0)

    # Nodes that store nothing come, write and go. No other node places shards, and none writes to the Raft store.
    placed = []
    move_to = Placement.move_to
    before = await revision(depot)
    with monkeypatch.context() as patch:
        patch.setattr(Placement, "move_to", lambda self, nodes: placed.append(self) or move_to(self, nodes))
        late = await mesh.node("a-late-robot", voter=False)
        await spare[0].leave()
        mesh.power_off(spare[1].name)
        await asyncio.sleep(13.0)
    assert len(placed) <= 3  # of the new node
    assert await revision(depot) == before

    # A replica is replaced.
    lost = next(robot for robot in robots if robot.name in replicas(depot))
    mesh.power_off(lost.name)
    await mesh.until(lambda: late.name in replicas(depot) and lost.name not in replicas(depot), 40.0)
    assert await read(late, consistency=QUORUM) == [b"kept"] * len(KEYS)

    # Without the Raft store, a node cannot read the epoch, and finds the replicas by their records.
    for node in depots[1:]:
        mesh.power_off(node.name)
    await asyncio.sleep(5.0)
    newcomers = await asyncio.gather(*(mesh.node(f"new-{number}", voter=False) for number in range(2)))
    await asyncio.sleep(2.0)
    assert await read(newcomers[0]) == [b"kept"] * len(KEYS)
    shard_map = weak(newcomers[0]).shard_map
    assert shard_map.epoch is None
    for found, stored in zip(shard_map.previous_replicas, weak(depot).shard_map.replicas, strict=True):
        assert {*filter(shard_map.is_up, stored)} <= {*found}
