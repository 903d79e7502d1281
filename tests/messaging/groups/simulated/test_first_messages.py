"""The first broadcasts and events of a process or an agent arrive like all later ones."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest

from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of

POLICY = """
[office]
nodes = ["desk"]
may.do = "everything"

[guest]
nodes = ["lamp"]
may.offer = ["report"]

[reporters]
capabilities = ["report"]
may.send-to = ["everyone"]
may.publish-to = ["news"]
"""


async def listener(node: DirectedNode) -> list[bytes]:
    heard: list[bytes] = []
    agent = await node.agent(handler=lambda message: heard.append(message.payload))
    await node.call(agent.join_group, "news")
    return heard


async def broadcast(node: DirectedNode, payload: bytes) -> None:
    agent = await node.agent()
    await node.call(agent.broadcast, payload)


async def restart_unnoticed(mesh: DirectedMesh, lamp: DirectedNode, late_s: float) -> None:
    """Restart lamp. The old socket of desk subscribes at once, but desk learns of the restart only later."""
    desk = mesh.nodes[0]
    groups = node_of(desk.network).agent_manager.groups
    connect = groups.connect
    until = mesh.now + late_s

    def connect_late(*arguments: Any, **options: Any) -> None:
        asyncio.get_running_loop().call_later(max(0.0, until - mesh.now), partial(connect, *arguments, **options))

    groups.connect = connect_late
    await lamp.start()


@pytest.mark.parametrize("late_s", [0, 0.5, 1.5])
@pytest.mark.parametrize("is_killed", [False, True])
@directed
async def test_first_broadcast_after_a_restart_arrives(mesh: DirectedMesh, is_killed: bool, late_s: float) -> None:
    heard = await listener(await mesh.node("desk"))
    lamp = await mesh.node("lamp")
    await broadcast(lamp, b"0")
    for payload in b"1", b"2":
        await asyncio.sleep(1.0)
        if not is_killed:
            await lamp.leave()
        await restart_unnoticed(mesh, lamp, late_s)
        await broadcast(lamp, payload)
    await asyncio.sleep(3.0)
    assert heard == [b"0", b"1", b"2"]


@directed
async def test_only_the_first_broadcast_waits_for_a_subscriber_that_does_not_confirm(mesh: DirectedMesh) -> None:
    await mesh.node("desk")
    lamp = await mesh.node("lamp")
    await broadcast(lamp, b"")
    await asyncio.sleep(1.0)
    await restart_unnoticed(mesh, lamp, 10.0)
    await asyncio.sleep(1.0)
    began_at = mesh.now
    for _ in range(3):
        await broadcast(lamp, b"")
    assert mesh.now - began_at == pytest.approx(2.0, abs=0.1)


@pytest.mark.parametrize("size", [10, 40_000, 2_000_000])
@directed
async def test_first_event_of_a_new_agent_arrives_with_the_record_that_authorizes_it(
    mesh: DirectedMesh, size: int
) -> None:
    desk = await mesh.node("desk")
    lamp = await mesh.node("lamp")
    await desk.call(desk.network.apply_policy, POLICY)
    heard = await listener(desk)
    await asyncio.sleep(3.0)

    async def report() -> int:
        agent = await lamp.network.register_agent(capabilities=["report"])
        await agent.publish("news", bytes(size))
        return agent.agent_id

    for count in 1, 2, 3:
        agent_id = await lamp.call(report)
        await desk.call(desk.network.registry.wait_for_agent, agent_id)
        await asyncio.sleep(0.02)
        assert len(heard) == count
