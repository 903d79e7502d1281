"""A lone write is committed at once, a burst shares its commits, and nobody who waits is kept waiting for a burst."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import pairwise

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh.state.weak.disk import writer_of
from zmesh.testing import Rule
from zmesh.testing.conditions import Delay
from zmesh.testing.storage.shards import SimulatedShardsDisk

QUORUM = zmesh.ConsistencyLevel.QUORUM


@pytest.fixture
def commits(monkeypatch):
    """When each node has begun its commits, by its own clock. The disks confirm a commit after 0.1 ms."""
    began_at = defaultdict(list)
    store = SimulatedShardsDisk.store

    def record(disk, changes, dropped, on_done):
        loop = asyncio.get_running_loop()
        began_at[writer_of(disk.replica_id)].append(loop.time())
        store(disk, changes, dropped, lambda _error: None)
        loop.call_later(0.0001, on_done, None)

    monkeypatch.setattr(SimulatedShardsDisk, "store", record)
    return began_at


async def two_replicas(mesh: DirectedMesh, commits) -> tuple[DirectedNode, DirectedNode]:
    mesh.world.network.apply(Rule(delay=Delay.uniform(0.0001, 0.0002)))
    near = await mesh.node("near")
    far = await mesh.node("far")
    await near.call(near.network.state.put, "plan", b"", consistency=QUORUM)
    await asyncio.sleep(3)
    commits.clear()
    return near, far


@directed
async def test_lone_write_is_committed_at_once_on_every_replica(mesh: DirectedMesh, commits) -> None:
    near, far = await two_replicas(mesh, commits)

    async def write():
        await near.network.state.put("plan", b"north")
        return asyncio.get_running_loop().time()

    async def notice():
        async for value in far.network.state.key("plan").watch():
            if value == b"north":
                break
        return asyncio.get_running_loop().time()

    noticing = far.call(notice)
    await asyncio.sleep(1)
    written_at = await near.call(write)
    noticed_at = await noticing
    await asyncio.sleep(1)
    assert commits == {"near": [pytest.approx(written_at, abs=1e-4)], "far": [pytest.approx(noticed_at, abs=1e-4)]}


@pytest.mark.parametrize("pause_s", [0.0001, 0.001, 0.002])
@directed
async def test_burst_shares_commits(mesh: DirectedMesh, commits, pause_s: float) -> None:
    near, far = await two_replicas(mesh, commits)

    async def write():
        for number in range(200):
            await near.network.state.put("plan", bytes([number]))
            await asyncio.sleep(pause_s)

    await near.call(write)
    await asyncio.sleep(1)
    for node in (near, far):
        assert (await node.call(node.network.state.get, "plan")).data == bytes([199])
        assert min(later - earlier for earlier, later in pairwise(commits[node.name])) > 0.0029


@directed
async def test_awaited_writes_do_not_wait_for_further_ones(mesh: DirectedMesh, commits) -> None:
    near, _ = await two_replicas(mesh, commits)

    async def write():
        for number in range(50):
            await near.network.state.put("plan", bytes([number]), consistency=QUORUM)

    await near.call(write)
    for began_at in (commits["near"], commits["far"]):
        assert (began_at[-1] - began_at[0]) / 49 < 0.0025
