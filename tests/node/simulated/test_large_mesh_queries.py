"""Queries to all nodes of a large mesh are complete, and use a bounded number of connections."""

import asyncio
from contextlib import aclosing
from functools import partial

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.security import AuditQuery
from zmesh.testing.environment.data_plane import DataFrame
from zmesh.tools.commands.doctor import check_problems
from zmesh.tools.commands.findings import summary_reports
from zmesh.tools.commands.members import agents, members
from zmesh.tools.commands.messages import topics
from zmesh.tools.framework.context import CommandContext

ROBOTS = 60
POOL = 32
CLOSING = 16  # connections that a query has displaced


@zmesh.function
async def weigh(parcel: int) -> int:
    return parcel


def connected(node):
    return {link.node_id for link in node_of(node.network).plane.links.all() if link.transport.is_open}


async def dashboard(network):
    """The first snapshot in which every node has its rates."""
    from zmesh.gateway.services.mesh_view import MeshSampler

    async with aclosing(MeshSampler(network).views()) as views:
        return await anext(view async for view in views if all(node.rates for node in view.nodes))


async def output(command, network, agent, **arguments):
    """The lines that a command prints for people, and its reports for ``--json``."""
    reports = [each async for each in command(CommandContext(network, 2.0, print, agent=agent), **arguments)]
    return [line for report in reports for line in report.lines], [report for report in reports if report.event]


async def fleet(mesh):
    hub = await mesh.node("hub")
    robots = [DirectedNode(mesh, f"robot-{number}") for number in range(ROBOTS)]
    await asyncio.gather(*(robot.start() for robot in robots))
    mesh.nodes += robots
    await mesh.until(lambda: all(len(node.network.registry.records_up()) > ROBOTS for node in mesh.nodes), 60, "joined")
    return hub, robots


@partial(directed, longest_s=200)
async def test_queries_reach_every_node_and_leave_only_a_pool_of_connections(mesh):
    hub, robots = await fleet(mesh)
    network = hub.network
    last = robots[-1]
    await last.call(last.network.serve, weigh)
    await last.call(last.network.remote(weigh), 1)
    await asyncio.sleep(3)
    before = connected(hub)

    def is_within_pool():
        incoming = {robot.name for robot in robots if "hub" in connected(robot)}
        return len((connected(hub) | incoming) - before) <= POOL

    async def answer(query, *arguments):
        asking = hub.call(query, *arguments)
        while not asking.done():
            assert len(connected(hub) - before) <= POOL + CLOSING
            await asyncio.sleep(0.02)
        await mesh.until(is_within_pool, 3, "the other connections are closed")
        return asking.result()

    assert [finding.text for finding in await answer(check_problems, network)] == ["no ongoing problems on 61 nodes"]
    entries, unreached = await answer(node_of(network).topic_list.collect, ">", 2.0)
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


@pytest.mark.slow
@partial(directed, longest_s=200)
async def test_commands_summarize_for_people_and_stay_complete_for_json(mesh):
    hub, robots = await fleet(mesh)
    for robot in robots:
        agent = await robot.agent(capabilities=["robot"])
        await robot.call(agent.join_group, f"commands.{robot.name}")
    await robots[-1].call(robots[-1].network.set_maintenance, True)
    agent = await hub.agent()
    await asyncio.sleep(5)
    summaries = {}
    for command, count in ((members, ROBOTS + 1), (agents, ROBOTS + 1), (topics, ROBOTS)):
        lines, reports = await hub.call(output, command, hub.network, agent)
        assert len(lines) < 25
        assert len(reports) == count
        assert lines[-1].endswith(f"run 'zmesh {command.__name__} --all' to list everything")
        assert len((await hub.call(output, command, hub.network, agent, every=True))[0]) >= count
        summaries[command] = lines
    counts, versions, _, unwell, _ = summaries[members]
    assert counts.startswith("61 nodes: active")
    assert versions.endswith("(61)")
    assert unwell.split()[:2] in (["robot-59", "maintenance"], ["robot-59", "maintenance,"])


@pytest.mark.slow
@partial(directed, longest_s=200)
async def test_silent_nodes_are_one_finding_and_hold_neither_the_doctor_nor_connections(mesh):
    hub, _ = await fleet(mesh)
    before = connected(hub)
    process = hub.host.process
    receive = process.receive
    process.receive = lambda now, sender, message: isinstance(message, DataFrame) or receive(now, sender, message)
    began = mesh.now
    reports = list(summary_reports(await hub.call(check_problems, hub.network)))
    assert mesh.now - began < 17
    assert len([report for report in reports if report.event]) > ROBOTS
    entries = [line.partition(",")[0] for report in reports for line in report.lines if line[:2] in ("!!", "??")]
    assert sorted(entries) == ["!!  no response", "??  not asked"]
    await asyncio.sleep(15)
    assert len(connected(hub) - before) <= POOL
