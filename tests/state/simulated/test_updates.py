"""No update disappears unless a writer is told, and neither overwriters nor readers fail."""

from __future__ import annotations

import asyncio
import copy
import pickle
from collections.abc import Callable

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import DirectedMesh, directed
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentNetwork, ConcurrentWrites, ConsistencyLevel, DistributedState

EVENTUAL = ConsistencyLevel.EVENTUAL
HEAL_S = 15.0
Transfer = Callable[[DistributedState], DistributedState]
TRANSFERS: dict[str, Transfer] = {
    "deep copy": copy.deepcopy,
    "pickle": lambda state: pickle.loads(pickle.dumps(state)),  # noqa: S301 - made here
    "pack": lambda state: zmesh.unpack(zmesh.pack(state), DistributedState),
}


async def read(node: AgentNetwork, level: ConsistencyLevel = EVENTUAL) -> DistributedState:
    state = await node.state.get("roster", consistency=level)
    assert state is not None
    return state


async def append(node: AgentNetwork, data: bytes) -> DistributedState:
    state = await read(node)
    state.data += data
    return await node.sync_state(state)


async def refusal_of(node: AgentNetwork, state: DistributedState) -> list[bytes]:
    with pytest.raises(ConcurrentWrites) as conflict:
        await node.sync_state(state)
    return [each.data for each in conflict.value.states]


@pytest.mark.parametrize("level", ConsistencyLevel)
@simulated
async def test_update_of_a_changed_or_deleted_key_is_refused(mesh: SimulatedMesh, level: ConsistencyLevel) -> None:
    node = await mesh.node("a")
    await node.state.put("roster", b"", consistency=level, agent_id=7)
    first = await read(node, level)
    second = await read(node, level)
    updated = await node.sync_state(replace(first, data=b"ada"))
    # A refused update does not become an overwrite when it is repeated.
    assert await refusal_of(node, second) == await refusal_of(node, second) == [b"ada"]
    with pytest.raises(ConcurrentWrites) as conflict:
        await node.state.put("roster", b"bob", consistency=level, seen=second)

    merged = await node.state.put("roster", b"ada bob", consistency=level, seen=conflict.value.states)
    assert await refusal_of(node, updated) == [b"ada bob"]
    await node.state.delete("roster", consistency=level)
    assert await refusal_of(node, merged) == []
    assert await node.state.get("roster", consistency=level) is None


@pytest.mark.parametrize("level", ConsistencyLevel)
@simulated
async def test_overwrites_never_fail_and_leave_one_value(mesh: SimulatedMesh, level: ConsistencyLevel) -> None:
    node = await mesh.node("a")
    overwritten = await node.state.put("roster", b"", consistency=level)
    written_before = await read(node, level)
    await node.sync_state(written_before)
    await node.state.put("other", b"", consistency=level)
    of_another_key = await node.state.get("other", consistency=level)
    states = [overwritten, written_before, replace(of_another_key, state_id="roster"), copy.deepcopy(written_before)]
    for agent_id, state in enumerate(states * 20):
        await node.sync_state(replace(state, agent_id=agent_id, data=b"%d" % agent_id))
        assert [each.data for each in await node.state.siblings("roster")] == [b"%d" % agent_id]


@pytest.mark.parametrize("transfer", TRANSFERS.values(), ids=TRANSFERS)
@simulated
async def test_two_copies_of_one_read_do_not_replace_each_other(mesh: SimulatedMesh, transfer: Transfer) -> None:
    node = await mesh.node("a")
    await node.state.put("roster", b"", agent_id=7)
    state = await read(node)
    first = transfer(state)
    for data in (b"ada", b"eve"):
        first.data = data
        await node.sync_state(first)
    assert await refusal_of(node, transfer(state)) == [b"eve"]


@simulated
async def test_update_succeeds_on_a_node_that_lacks_the_value_that_was_read(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    with mesh.simulation.partition("b"):
        await a.state.put("roster", b"ada")
        await b.sync_state(replace(await read(a), data=b"ada bob"))
    await asyncio.sleep(HEAL_S)
    assert [each.data for each in await a.state.siblings("roster")] == [b"ada bob"]


async def cross_updates(mesh: SimulatedMesh) -> tuple[AgentNetwork, AgentNetwork]:
    a, b = await mesh.pair()
    await a.state.put("roster", b"")
    await asyncio.sleep(1)
    await read(b)
    with mesh.simulation.partition("b"):
        await append(a, b"ada")
        await asyncio.sleep(1)
        await append(b, b"bob")
    await asyncio.sleep(HEAL_S)
    return a, b


@pytest.mark.parametrize("remedy", ["merge", "overwrite"])
@simulated
async def test_crossed_updates_fail_the_next_update_and_no_reader(
    mesh: SimulatedMesh, remedy: str, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await cross_updates(mesh)
    await read(a)
    assert "'roster' has concurrent values" in caplog.text
    for node in (a, b, a):
        assert await anext(node.state.key("roster").watch()) == b"bob"
        assert await refusal_of(node, await read(node)) == [b"ada", b"bob"]
    assert [record.args for record in caplog.records if "seen=error.states" in record.msg] == [("roster",)] * 2

    with pytest.raises(ConcurrentWrites, match="repeating the call will not help") as conflict:
        await append(a, b"eve")
    await a.state.put("roster", b"ada bob", seen=conflict.value.states if remedy == "merge" else None)
    assert (await append(a, b" eve")).data == b"ada bob eve"


@simulated
async def test_policy_decides_between_crossed_updates(mesh: SimulatedMesh) -> None:
    a, _ = await cross_updates(mesh)
    a.state.set_policy("roster", zmesh.Resolution.LAST_WRITER)
    await append(a, b" eve")
    assert [each.data for each in await a.state.siblings("roster")] == [b"bob eve"]


@simulated
async def test_update_replaces_what_a_later_overwrite_has_crossed(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    await a.state.put("roster", b"")
    await asyncio.sleep(1)
    await read(b)
    with mesh.simulation.partition("b"):
        await append(a, b"ada")
        await asyncio.sleep(1)
        await b.state.put("roster", b"reset")
    await asyncio.sleep(HEAL_S)
    assert len(await a.state.siblings("roster")) == 2
    await append(a, b" eve")
    assert [each.data for each in await a.state.siblings("roster")] == [b"reset eve"]


@directed
async def test_merging_read_succeeds_on_a_full_disk(mesh: DirectedMesh) -> None:
    node = await mesh.node("a")
    state = node.network.state
    state.set_policy("roster", lambda states: b" ".join(each.data for each in states))
    for data in (b"ada", b"bob"):
        await node.call(state.put, "roster", data, seen=[])
    await node.call(state.flushed)
    node.host.disk.conditions.capacity_bytes = node.host.disk.used_bytes
    with pytest.raises(zmesh.JournalError):
        await node.call(state.put, "other", bytes(100_000))
    assert (await node.call(read, node.network)).data == b"ada bob"
    assert len(await node.call(state.siblings, "roster")) == 2


@directed
async def test_only_writer_does_not_conflict_with_what_it_lost_in_a_restart(
    mesh: DirectedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    await mesh.node("server")
    robot = await mesh.node("robot")
    await robot.call(robot.network.state.put, "roster", b"")
    saved = await robot.call(read, robot.network)
    await robot.call(append, robot.network, b"before")
    await asyncio.sleep(1)
    with mesh.partition("robot"):
        mesh.power_off("robot")
        for name in list(robot.host.disk.names()):
            if name.startswith("shards"):
                robot.host.disk.remove(name)
        await robot.start()
        await robot.call(robot.network.sync_state, replace(saved, data=b"after"))
    await asyncio.sleep(HEAL_S)
    assert len(await robot.call(robot.network.state.siblings, "roster")) == 2
    assert (await robot.call(append, robot.network, b"!")).data == b"after!"
    assert [record.args for record in caplog.records if "lost in a restart" in record.msg] == [("roster",)]
