"""CRDTs at the level CAUSAL, and causal writers that are killed."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

import zmesh
from tests.support.directed import DirectedMesh, directed
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import agents, node_of
from zmesh.state.weak.committer import COMMIT_S

CAUSAL = zmesh.ConsistencyLevel.CAUSAL
ROUNDS = range(1, 4)
# For each method of ``SharedState``: the write of a round, and the value after it.
WRITES = {
    "map": (lambda shared, n: shared.set("field", n), lambda n: {"field": n}),
    "set": (lambda shared, n: shared.add(n), lambda n: list(range(1, n + 1))),
    "counter": (lambda shared, n: shared.add(), lambda n: n),
    "flag": (lambda shared, n: shared.enable() if n % 2 else shared.disable(), lambda n: bool(n % 2)),
    "register": (lambda shared, n: shared.set(n), lambda n: n),
    "multi_register": (lambda shared, n: shared.set(n), lambda n: [n]),
}


async def writer_and_observer(mesh: SimulatedMesh) -> tuple[zmesh.AgentNetwork, zmesh.AgentNetwork]:
    """Neither is a replica, so a write takes a detour that a reply does not."""
    await mesh.node("replica")
    return await mesh.node("writer", client=True), await mesh.node("observer", client=True)


@pytest.mark.parametrize("kind", WRITES)
@simulated
async def test_caller_reads_what_the_agent_wrote_before_its_reply(mesh: SimulatedMesh, kind: str) -> None:
    writer, observer = await writer_and_observer(mesh)
    write, expected = WRITES[kind]

    async def handle(message: zmesh.AgentMessage) -> bytes:
        await write(getattr(writer.state, kind)("board", consistency=CAUSAL), int(message.payload))
        return b""

    caller, agent = await agents(observer, writer, b_handler=handle)
    board = getattr(observer.state, kind)("board", consistency=CAUSAL)
    await board.value()
    for number in ROUNDS:
        await caller.request(agent.agent_id, b"%d" % number)
        assert await board.value() == expected(number)


@simulated
async def test_new_watch_begins_with_what_the_agent_wrote_before_its_reply(mesh: SimulatedMesh) -> None:
    writer, observer = await writer_and_observer(mesh)

    async def handle(message: zmesh.AgentMessage) -> bytes:
        await writer.state.map("board", consistency=CAUSAL).set("field", int(message.payload))
        return b""

    caller, agent = await agents(observer, writer, b_handler=handle)
    board = observer.state.map("board", consistency=CAUSAL)
    await board.value()
    for number in ROUNDS:
        await caller.request(agent.agent_id, b"%d" % number)
        async with aclosing(board.watch()) as values:
            assert await anext(values) == {"field": number}


@simulated
async def test_removal_that_was_read_reaches_the_receiver_of_a_message(mesh: SimulatedMesh) -> None:
    reader, observer = await writer_and_observer(mesh)
    sender, receiver = await agents(reader, observer)
    await reader.state.set("todo", consistency=CAUSAL).add("task")

    async def read_after_message() -> object:
        await reader.state.set("todo", consistency=CAUSAL).value()
        await sender.send(receiver.agent_id, b"")
        await anext(receiver)
        return await observer.state.set("todo", consistency=CAUSAL).value()

    assert await read_after_message() == ["task"]
    await reader.state.set("todo").discard("task")
    assert await read_after_message() == []


@directed
async def test_writer_that_is_killed_before_its_commit_blocks_nobody(mesh: DirectedMesh) -> None:
    survivor = await mesh.node("survivor")
    writer = await mesh.node("writer")
    board = writer.network.state.register("board", consistency=CAUSAL)
    await writer.call(board.set, "old")
    await asyncio.sleep(2)
    node_of(writer.network).state_host.weak.committer.is_scheduled = True  # The commit never begins.
    writer.call(board.set, "new")
    await asyncio.sleep(0.1)
    mesh.kill("writer")
    await asyncio.sleep(2)
    assert await survivor.call(survivor.network.state.register("board", consistency=CAUSAL).value) == "old"


@directed
async def test_causal_key_does_not_wait_for_the_disk(mesh: DirectedMesh) -> None:
    node = await mesh.node("a")
    plan = node.network.state.key("plan", int, consistency=CAUSAL)
    await node.call(plan.put, 0)
    began = mesh.now
    await node.call(plan.put, 1)
    assert await node.call(plan.get) == 1
    await node.call(plan.delete)
    assert mesh.now - began < COMMIT_S / 2


@directed
async def test_failing_commits_delay_one_write_and_fail_none(mesh: DirectedMesh) -> None:
    node = await mesh.node("a")
    visits = node.network.state.counter("visits", consistency=CAUSAL)
    await node.call(visits.add)
    node.host.disk.conditions.sync_error = 1.0
    await node.call(visits.add)
    began = mesh.now
    await node.call(visits.add)
    assert await node.call(visits.value) == 3
    assert mesh.now - began < COMMIT_S
    assert node.incidents("state_not_stored")
