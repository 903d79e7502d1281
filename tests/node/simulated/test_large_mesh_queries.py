"""Queries to all nodes of a large mesh are complete, and use a bounded number of connections."""

import asyncio
from contextlib import aclosing
from functools import partial

import zmesh
from tests.support.directed import DirectedNode, directed
from zmesh.gateway.services.mesh_view import MeshSampler
from zmesh.security import AuditQuery
from zmesh.tools.commands.doctor import problems

ROBOTS = 60
POOL = 32
CLOSING = 16  # connections that a query has displaced


@zmesh.function
async def weigh(parcel: int) -> int:
    return parcel


def connected(node):
    return {link.node_id for link in node.network._node.plane.links.all() if link.transport.is_open}


async def dashboard(network):
    """The first snapshot in which every node has its rates."""
    async with aclosing(MeshSampler(network).views()) as views:
        return await anext(view async for view in views if all(node.rates for node in view.nodes))


@partial(directed, longest_s=200)
async def test_queries_reach_every_node_and_leave_only_a_pool_of_connections(mesh):
    hub = await mesh.node("hub")
    robots = [DirectedNode(mesh, f"robot-{number}") for number in range(ROBOTS)]
    await asyncio.gather(*(robot.start() for robot in robots))
    mesh.nodes += robots
    await mesh.until(lambda: all(len(node.network.registry.records_up()) > ROBOTS for node in mesh.nodes), 60, "joined")
    network = hub.network
    last = robots[-1]
    await last.call(last.network.serve, weigh)
    await last.call(last.network.remote(weigh), 1)
    await asyncio.sleep(3)
    before = connected(hub)

    async def answer(query, *arguments):
        asking = hub.call(query, *arguments)
        while not asking.done():
            assert len(connected(hub) - before) <= POOL + CLOSING
            await asyncio.sleep(0.02)
        await asyncio.sleep(1)
        assert len(connected(hub) - before) <= POOL
        assert len({robot.name for robot in robots if "hub" in connected(robot)} - before) <= POOL
        return asking.result()

    assert [finding.text for finding in await answer(problems, network)] == ["no ongoing problems on 61 nodes"]
    entries, unreached = await answer(network._node.topic_list.collect, ">", 2.0)
    assert (len(entries), unreached) == (ROBOTS + 1, [])
    await answer(partial(network.all_losses, on_unreached=unreached.append))
    assert unreached == []
    assert len((await answer(network.policy_status)).nodes) == ROBOTS + 1
    assert (await answer(network.reach)).is_complete
    assert len(await answer(network.search_audit_logs, AuditQuery())) == ROBOTS + 1
    assert len((await answer(network.why, "unknown")).accounts) == ROBOTS + 1
    await answer(network.function_history)
    await last.call(last.network.remote(weigh), 2)
    await answer(asyncio.sleep, 6)
    (history,) = await answer(network.function_history)
    assert sum(history.finished) == 2
    view = await hub.call(dashboard, network)
    assert view.round_s == 2
    await answer(asyncio.sleep, 0)
