"""When ``zmesh ready`` succeeds, in the simulator."""

import asyncio

import pytest

import zmesh
from tests.state.test_strong_full_disk import fill, put, three_voters
from tests.support.directed import directed
from zmesh.tools.commands import monitoring
from zmesh.tools.framework.context import CommandContext

pytestmark = pytest.mark.computes


async def probe(node):
    """The error of ``zmesh ready`` on a node, or "" if it succeeds."""

    async def run():
        return [report async for report in monitoring.ready(CommandContext(node.network, 5.0, print))]

    try:
        await node.call(run)
    except zmesh.NetworkError as error:
        return str(error)
    return ""


async def until_ready(*nodes):
    for node in nodes:
        while await probe(node):  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.5)


@directed
async def test_servers_of_a_new_mesh_are_ready_without_creating_a_store(mesh):
    for name in "abc":
        node = await mesh.node(name)
        assert await probe(node) == ""
    assert (await node.call(node.network.state.strong_status)).voters == ()


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
@directed
async def test_voter_that_is_cut_off_is_not_ready_until_it_is_back(mesh, position):
    others = await three_voters(mesh)
    await until_ready(*others)
    voter = others.pop(position)
    mesh.cut(voter.name)
    await asyncio.sleep(15)
    assert "a majority of its voters is unreachable" in await probe(voter)
    assert [await probe(node) for node in others] == ["", ""]
    mesh.heal()
    await until_ready(voter)


@pytest.mark.parametrize("is_graceful", [False, True])
@directed
async def test_machines_restart_one_by_one_if_each_waits_until_the_last_is_ready(mesh, is_graceful):
    await three_voters(mesh)
    await asyncio.sleep(2)
    for _ in range(2):
        if is_graceful:
            for node in mesh.nodes:  # the last one keeps the only vote
                await node.leave()
        mesh.power_off(*"abc")
        for node in mesh.nodes:
            await node.start()
            await asyncio.sleep(5)
            assert await probe(node) == ""
        await put(node, 1)


@directed
async def test_restarted_voter_looks_for_the_others_before_it_is_ready_without_them(mesh):
    voter, *_ = await three_voters(mesh)
    await asyncio.sleep(2)
    mesh.power_off(*"abc")
    await voter.start()
    assert await probe(voter)
    await until_ready(voter)


@directed
async def test_voter_with_a_full_disk_is_not_ready_until_it_has_room(mesh):
    leader, follower, _ = await three_voters(mesh)
    fill(follower)
    await put(leader, 50_000)
    await asyncio.sleep(5)
    assert "disk is full" in await probe(follower)
    assert len(follower.incidents("strong_failed")) == 1
    assert await probe(leader) == ""
    follower.host.disk.conditions.capacity_bytes = None
    await until_ready(follower)


@directed
async def test_voter_that_has_lost_its_replica_is_not_ready_until_it_has_a_new_one(mesh):
    await three_voters(mesh)
    a, b, c = mesh.nodes
    await asyncio.sleep(2)
    mesh.power_off(*"abc")
    b.host.restore_disk({})
    await b.start()
    await c.start()
    await asyncio.sleep(5)
    assert "has lost its replica" in await probe(b)
    await a.start()
    await until_ready(a, b, c)


@directed
async def test_worker_needs_another_machine_but_no_store(mesh):
    await three_voters(mesh)
    worker = await mesh.node("worker", voter=False)
    await put(worker, 1)
    mesh.power_off("a", "b")
    await asyncio.sleep(15)
    assert await probe(worker) == ""
    mesh.power_off("c")
    await asyncio.sleep(15)
    assert "reaches no other machine" in await probe(worker)
