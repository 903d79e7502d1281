"""What a node keeps in memory about peers that come and go under ever new names, as containers do."""

from __future__ import annotations

import asyncio
import gc

import pytest
from msgspec.structs import replace

from tests.support.census import components_of, tables_with
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentMessage, AgentNetwork, PeerLost, Timings
from zmesh.messaging.links.link import Link
from zmesh.messaging.protocol.session import Reassembly
from zmesh.node.network import node_of

TIMINGS = Timings(forget_after_s=40.0)
RUNNERS = {f"runner{number}" for number in range(4)}


@simulated
async def test_no_table_keeps_the_names_of_nodes_that_are_no_longer_listed(mesh: SimulatedMesh) -> None:
    server = mesh.network("server", timings=TIMINGS)
    await server.join_network()
    publisher = await server.register_agent(1, handler=lambda message: None)
    for name in sorted(RUNNERS):
        runner = mesh.network(name, timings=TIMINGS)
        await runner.join_network(server.info().addresses)
        agent = await runner.register_agent(handler=lambda message: None)
        await agent.join_group("work")
        await server.registry.wait_for_agent(agent.agent_id)
        await (await publisher.publish("work", b"task", durable=True)).handled(10.0)
        await (await agent.send(1, b"result", durable=True)).handled(10.0)
        await runner.leave_network()
    await asyncio.sleep(2 * TIMINGS.forget_after_s)
    assert tables_with(RUNNERS, node_of(server)) == set()


@simulated
async def test_a_closed_link_is_freed_without_a_garbage_collection(mesh: SimulatedMesh) -> None:
    server = await mesh.node("server")
    await server.register_agent(1, handler=lambda message: None)
    runner = await mesh.node("runner")
    await runner.registry.wait_for_agent(1)
    receipt = await (await runner.register_agent()).send(1, b"message")
    await receipt.handled(10.0)
    gc.collect()
    gc.disable()
    try:
        assert links_to("runner") == 1
        await runner.leave_network()
        await asyncio.sleep(10)
        assert links_to("runner") == 0
    finally:
        gc.enable()


def links_to(node_id: str) -> int:
    return sum(1 for each in gc.get_objects() if type(each) is Link and each.node_id == node_id)


def unfinished_bytes(network: AgentNetwork) -> int:
    return sum(each.held_bytes for each in components_of(node_of(network)) if isinstance(each, Reassembly))


@simulated
async def test_half_a_message_from_a_forgotten_node_is_dropped_and_reported_to_it(mesh: SimulatedMesh) -> None:
    received = []
    server = await mesh.node("server", timings=TIMINGS)
    await server.register_agent(1, handler=lambda message: received.append(message.payload))
    runner = await mesh.node("runner", timings=replace(TIMINGS, resume_window_s=1000.0))
    await runner.registry.wait_for_agent(1)
    agent = await runner.register_agent()

    async def deliver(payload: bytes) -> None:
        await (await agent.send(1, payload)).delivered(500)

    await agent.send(1, b"before")
    transfer = asyncio.create_task(deliver(bytes(30_000_000)))
    while unfinished_bytes(server) < 3_000_000:  # noqa: ASYNC110 - simulated time
        await asyncio.sleep(0.001)
    mesh.simulation.cut("runner")
    await asyncio.sleep(TIMINGS.resume_window_s + TIMINGS.forget_after_s + 10)
    assert unfinished_bytes(server) == 0
    mesh.simulation.heal()
    with pytest.raises(PeerLost):
        await transfer
    await deliver(b"after")
    assert received == [b"before", b"after"]


@simulated
async def test_a_forgotten_node_that_returns_has_nothing_delivered_twice(mesh: SimulatedMesh) -> None:
    received = []

    def receive_and_lose_the_acknowledgement(message: AgentMessage) -> None:
        if not received:
            mesh.simulation.cut("runner")
        received.append(message.payload)

    server = await mesh.node("server", timings=TIMINGS)
    await server.register_agent(1, handler=receive_and_lose_the_acknowledgement)
    runner = await mesh.node("runner", timings=replace(TIMINGS, resume_window_s=1000.0))
    await runner.registry.wait_for_agent(1)
    receipt = await (await runner.register_agent()).send(1, b"once")
    await asyncio.sleep(TIMINGS.resume_window_s + TIMINGS.forget_after_s + 10)
    assert [node.node_id for node in server.registry.nodes()] == ["server"]
    mesh.simulation.heal()
    await receipt.delivered(500)
    assert received == [b"once"]
