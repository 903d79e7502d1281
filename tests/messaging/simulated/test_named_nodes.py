"""``Capability(name, node=...)`` and ``NAME@NODE`` reach the agents of one node or machine, and no others."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.base.model import derived_agent_id
from zmesh.tools.commands.messages import request
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line


async def robot(mesh, name, agent_id=None, capability="drive"):
    node = await mesh.node(name)
    node.received = []

    async def drive(message):
        node.received.append(message.payload)
        return name.encode()

    node.driver = await node.agent(agent_id, [capability], drive)
    await asyncio.sleep(1)
    return node


def on(name):
    return zmesh.Capability("drive", node=name)


async def repliers(base, name):
    return {(await base.call(base.network.request, on(name))).sender_node for _ in range(4)}


@directed
async def test_name_means_its_node_or_else_its_machine_or_workers(mesh):
    base = await mesh.node("base")
    first = await robot(mesh, "arm")
    for name in ("arm/2", "arm/api-worker-1", "arm-2"):
        await robot(mesh, name)
    assert len(await repliers(base, None)) == 4
    assert await repliers(base, "arm") == {"arm"}
    assert await repliers(base, "arm/2") == {"arm/2"}
    assert await repliers(base, "arm/api") == {"arm/api-worker-1"}
    first.host.kill()
    await asyncio.sleep(15)
    assert await repliers(base, "arm") == {"arm/2", "arm/api-worker-1"}


@directed
async def test_errors_say_what_can_be_addressed(mesh):
    base = await robot(mesh, "base", capability="plan")
    one = await robot(mesh, "one")
    with pytest.raises(zmesh.UnknownAgent, match=r"no node or machine has that name \(known: base, one\)"):
        await repliers(base, "two")
    with pytest.raises(zmesh.UnknownAgent, match="'drive' is not available on 'base': it serves plan"):
        await repliers(base, "base")
    await robot(mesh, "pi/two")
    with pytest.raises(zmesh.UnknownAgent, match="use the node's full name: pi/two"):
        await repliers(base, "two")
    await robot(mesh, "two")
    assert await repliers(base, "two") == {"two"}
    await one.leave()
    await asyncio.sleep(1)
    with pytest.raises(zmesh.UnknownAgent, match="node one is gone"):
        await repliers(base, "one")


@directed
async def test_shared_agent_id_does_not_lead_to_another_machine(mesh):
    base = await mesh.node("base")
    await robot(mesh, "one", 7)
    two = await robot(mesh, "two", 7)
    assert await repliers(base, "one") == {"one"}
    with pytest.raises(zmesh.UnknownAgent, match="node one also uses the agent id 7"):
        await repliers(base, "two")
    with pytest.raises(zmesh.UnknownAgent, match="node two also uses the agent id 7"):
        await repliers(two, "one")
    await base.agent(7)
    with pytest.raises(zmesh.UnknownAgent, match="node base also uses the agent id 7"):
        await repliers(base, "one")


@directed
async def test_burst_waits_for_its_node_although_another_has_room(mesh):
    base = await mesh.node("base")
    one = await robot(mesh, "one")
    two = await robot(mesh, "two")

    async def burst():
        agent = await base.network.register_agent()
        for _ in range(1000):
            receipt = await agent.send(on("one"), bytes(16_000))
        await receipt.handled()

    await base.call(burst)
    assert (len(one.received), len(two.received)) == (1000, 0)


@directed
async def test_durable_message_waits_for_its_machine(mesh):
    base = await mesh.node("base")
    one = await robot(mesh, "one", 7)
    two = await robot(mesh, "two")
    one.host.kill()
    await base.call(base.network.send, on("one"), b"go", durable=True)
    await asyncio.sleep(35)
    await one.start()
    await one.agent(7, ["drive"], one.received.append)
    await mesh.until(lambda: one.received, 15, "the message arrives")
    assert two.received == []


@directed
async def test_commands_take_a_node_unless_a_capability_has_the_whole_name(mesh):
    base = await mesh.node("base")
    await robot(mesh, "one")
    two = await robot(mesh, "two")
    agent = await base.agent()

    async def typed(line):
        return (await base.call(run_line, CommandContext(base.network, 2.0, print, agent=agent), line)).lines[0]

    async def in_shell(word):
        context = CommandContext(base.network, 2.0, print)
        return [report.data async for report in request(context, zmesh.Capability(word), b"")]

    assert "to drive@two" in await typed("send drive@two go on")
    assert "on two answers" in await typed("request drive@two stop")
    assert two.received == [b"go on", b"stop"]
    assert "known: base, one, two" in await typed("send drive@six go")
    assert "write CAPABILITY@two" in await typed("send two go")
    assert await base.call(in_shell, "drive@two") == [b"two"]
    with pytest.raises(zmesh.UnknownAgent, match="known: base, one, two"):
        await base.call(in_shell, "drive@six")
    await robot(mesh, "mail", capability="drive@two")
    assert "on mail answers" in await typed("request drive@two stop")
    assert await base.call(in_shell, "drive@two") == [b"mail"]


@directed
async def test_echo_service_of_a_user_takes_precedence_over_the_built_in_one(mesh):
    base = await mesh.node("base")
    echo = zmesh.Capability("echo", node="arm")
    await robot(mesh, "arm", derived_agent_id("arm", "echo"), capability="echo")
    assert (await base.call(base.network.request, echo)).sender_node == "arm"
    await robot(mesh, "arm/2", capability="echo")
    assert (await base.call(base.network.request, echo)).sender_node == "arm/2"
