"""The Raft store on full disks, on the virtual clock."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import StoreFull
from zmesh.testing.storage.raft_replica import SimulatedMemberDisk

pytestmark = pytest.mark.computes


async def three_voters(mesh):
    """The leader and its followers."""
    nodes = [await mesh.node(name, voter=True) for name in ("a", "b", "c")]
    await put(nodes[0], 1)
    while len((status := await nodes[0].call(nodes[0].network.state.strong_status)).voters) < 3:  # noqa: ASYNC110  # virtual time
        await asyncio.sleep(0.5)
    return sorted(nodes, key=lambda node: node.name != status.leader)


def put(node, size):
    return node.call(lambda: node.network.state.strong("key").put(bytes(size)))


def fill(*nodes):
    for node in nodes:
        node.host.disk.conditions.capacity_bytes = node.host.disk.used_bytes + 30_000


@directed
async def test_a_value_that_does_not_fit_fails_early_and_names_the_disks(mesh):
    nodes = await three_voters(mesh)
    fill(*nodes)
    began = mesh.now
    with pytest.raises(StoreFull, match=r"cannot write on [abc], [abc].*disk is full"):
        await put(nodes[1], 50_000)
    assert mesh.now - began < 4.0
    await put(nodes[1], 1)


@directed
async def test_followers_use_their_headroom_for_a_value_that_the_leader_has_stored(mesh, monkeypatch):
    leader, *followers = await three_voters(mesh)
    persist = SimulatedMemberDisk.persist
    asked = []

    def with_headroom(disk, effect, *, may_use_headroom):
        asked.append(may_use_headroom)
        if may_use_headroom:
            mesh.host(disk.node_id).disk.conditions.capacity_bytes = None
        persist(disk, effect)

    monkeypatch.setattr(SimulatedMemberDisk, "persist", with_headroom)
    fill(*followers)
    await put(leader, 50_000)
    assert asked[:3] == [False] * 3  # else they would take what the leader refuses
