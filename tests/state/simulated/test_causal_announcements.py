"""The causal history precedes every kind of message, and reaches no node that gets none."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import agents, node_of, until
from zmesh.state.protocol.crdt import shard_of

CAUSAL = zmesh.ConsistencyLevel.CAUSAL


def announced_writes(node: zmesh.AgentNetwork) -> int:
    return sum(node_of(node).state_host.past.vectors.get(shard_of("plan"), {}).values())


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("method", ["send", "request"])
@simulated
async def test_each_message_follows_the_writes_before_it(mesh: SimulatedMesh, method: str, size: int) -> None:
    await mesh.node("replica")
    writer = await mesh.node("writer", client=True)
    reader = await mesh.node("reader", client=True)
    known = []
    sender, receiver = await agents(writer, reader, b_handler=lambda _: known.append(announced_writes(reader)) or b"")
    for _ in range(20):
        await writer.state.put("plan", b"", consistency=CAUSAL)
        await getattr(sender, method)(receiver.agent_id, bytes(size))
    await until(lambda: len(known) == 20, "all messages have arrived")
    assert all(writes >= number for number, writes in enumerate(known, 1))


@simulated
async def test_a_subscriber_hears_of_the_writes_before_an_event(mesh: SimulatedMesh) -> None:
    await mesh.node("replica")
    writer = await mesh.node("writer", client=True)
    reader = await mesh.node("reader", client=True)
    sender, receiver = await agents(writer, reader, b_handler=lambda _: None)
    await receiver.join_group("news")
    for number in range(1, 4):
        await writer.state.put("plan", b"", consistency=CAUSAL)
        await sender.publish("news", b"")
        await asyncio.sleep(0.1)
        assert announced_writes(reader) == number


@simulated
async def test_only_a_node_that_gets_a_value_hears_of_a_write(mesh: SimulatedMesh) -> None:
    await mesh.node("replica")
    writer = await mesh.node("writer", client=True)
    other = await mesh.node("other", client=True)
    sender, receiver = await agents(writer, other, b_handler=lambda _: b"")
    await sender.request(receiver.agent_id, b"")
    is_done = other.state.flag("done", consistency=CAUSAL)
    await is_done.value()
    await writer.state.put("plan", b"", consistency=CAUSAL)
    await asyncio.sleep(5)
    assert announced_writes(other) == 0
    await writer.state.flag("done", consistency=CAUSAL).enable()
    await asyncio.sleep(0.1)
    assert await is_done.value()
    assert announced_writes(other) == 1


@simulated
async def test_history_passes_through_the_raft_store(mesh: SimulatedMesh) -> None:
    await mesh.node("replica")
    writer = await mesh.node("writer", client=True)
    reader = await mesh.node("reader", client=True)
    for number in range(1, 3):
        await writer.state.put("plan", b"", consistency=CAUSAL)
        await writer.state.strong("turn").put(b"")
        await reader.state.strong("turn").get()
        assert announced_writes(reader) == number
