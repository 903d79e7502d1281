"""``zmesh agents`` and the dashboard set zmesh's own agents apart from the user's."""

from contextlib import aclosing

import msgspec

from tests.support.directed import directed
from zmesh.gateway.services.mesh_view import MeshSampler
from zmesh.tools.commands.members import agents
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_agents import echo_definition
from zmesh.tools.node_lifecycle import register


async def add_agents(network):
    """Register three agents of the user that resemble built-in ones, and return their ids."""
    await register(network, echo_definition(lambda _: None))
    await network.register_agent(metadata={"kind": "gateway"})
    await network.topic("news", str).publish("This registers the node's caller.")
    unnamed = await network.register_agent()
    echo = await network.register_agent(capabilities=["echo"])
    gateway = await network.register_agent(capabilities=["route"], metadata={"kind": "gateway"})
    return {unnamed.agent_id, echo.agent_id, gateway.agent_id}


async def listings(network):
    reports = [report async for report in agents(CommandContext(network, 2.0, print))]
    async with aclosing(MeshSampler(network).views()) as views:
        return reports, await anext(views)


@directed
async def test_built_in_agents_are_marked_and_come_last_except_in_json(mesh):
    desk, rack = [await mesh.node(name) for name in ("desk", "rack")]
    users = await desk.call(add_agents, desk.network) | await rack.call(add_agents, rack.network)
    await mesh.until(lambda: len(desk.network.registry.agents()) == 12, 5, "desk knows all agents")
    reports, view = await desk.call(listings, desk.network)

    rows = [line.split() for report in reports for line in report.lines]
    assert {int(row[0]) for row in rows[:6]} == users
    assert [row[-1] for row in rows] == ["active"] * 6 + ["built-in"] * 6
    assert {each.info.agent_id for each in view.agents if not each.is_builtin} == users

    listed = desk.network.registry.agents()
    objects = [report.fields for report in reports if report.event]
    assert [each["agent_id"] for each in objects] == [agent.agent_id for agent in listed]
    assert set().union(*objects) == {*msgspec.to_builtins(listed[0]), "load", "outstanding", "breaker"}
