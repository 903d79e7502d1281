"""Which writes of versioned bytes replace each other, and which stay as siblings under a conflict policy."""

from __future__ import annotations

import asyncio
import copy
import pickle
from contextlib import suppress

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import DirectedMesh, directed
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentNetwork, ConsistencyLevel, DistributedState

SETTLE_S = 15.0


async def read(node: AgentNetwork, level: ConsistencyLevel = ConsistencyLevel.EVENTUAL) -> DistributedState:
    state = await node.state.get("pose", consistency=level)
    assert state is not None
    return state


async def values(node: AgentNetwork) -> list[bytes]:
    await node.state.siblings("pose")
    await asyncio.sleep(SETTLE_S)
    return sorted(state.data for state in await node.state.siblings("pose"))


@pytest.mark.parametrize("agent_id", [7, 0])
@pytest.mark.parametrize("level", ConsistencyLevel)
@simulated
async def test_syncs_of_one_state_replace_each_other(
    mesh: SimulatedMesh, level: ConsistencyLevel, agent_id: int
) -> None:
    a, b = await mesh.pair()
    b.state.set_policy("", zmesh.Resolution.KEEP_ALL)
    await a.state.put("pose", b"", consistency=level, agent_id=agent_id)
    state = await read(a, level)
    for version in range(2, 5):
        state.data = b"%d" % version
        assert (await a.sync_state(state)).version == version
    overlapping = await asyncio.gather(*(a.sync_state(replace(state, data=b"%d" % n)) for n in range(70)))
    assert sorted(each.version for each in overlapping) == list(range(5, 75))
    await asyncio.sleep(SETTLE_S)
    assert (await read(b, level)).version == 74


@pytest.mark.parametrize("form", ["copy", "deep copy", "new state", "put"])
@pytest.mark.parametrize("rival", ["agent", "node"])
@simulated
async def test_each_of_two_writers_keeps_its_last_value(mesh: SimulatedMesh, rival: str, form: str) -> None:
    a, b = await mesh.pair()
    for node in (a, b):
        node.state.set_policy("", zmesh.Resolution.KEEP_ALL)
    base = await a.state.put("pose", b"", agent_id=7)
    writers = {b"x": (a, 7), b"y": (a, 8) if rival == "agent" else (b, 7)}
    for name, (node, agent_id) in writers.items():
        await node.sync_state(replace(base, agent_id=agent_id, data=name))
    assert await values(b) == [b"x", b"y"]
    for name in (b"y", b"y", b"x", b"x"):
        node, agent_id = writers[name]
        state = replace(base, agent_id=agent_id, data=name.upper())
        if form == "put":
            await node.state.put("pose", state.data, agent_id=agent_id, seen=base)
        elif form == "new state":
            await node.sync_state(DistributedState(state_id="pose", agent_id=agent_id, data=state.data))
        else:
            await node.sync_state(state if form == "copy" else copy.deepcopy(state))
        assert len(await values(b)) == 2
    assert await values(a) == await values(b) == [b"X", b"Y"]


@simulated
async def test_separate_reads_and_anonymous_puts_conflict(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    a.state.set_policy("", zmesh.Resolution.KEEP_ALL)
    await a.state.put("pose", b"", agent_id=7)
    first = await read(a)
    second = await read(a)
    written = [
        await a.sync_state(replace(first, data=b"1")),
        await a.sync_state(replace(second, data=b"2")),
        await a.state.put("pose", b"3", seen=first),
        await a.state.put("pose", b"4", seen=first),
    ]
    assert await values(a) == [b"1", b"2", b"3", b"4"]
    assert [each.version for each in written] == [2, 3, 4, 5]


@simulated
async def test_a_key_with_the_most_conflicts_accepts_writes_that_replace_one(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    a.state.set_policy("", zmesh.Resolution.KEEP_ALL)
    base = await a.state.put("pose", b"")
    for agent_id in (*range(1, 65), 64):
        await a.sync_state(replace(base, agent_id=agent_id))
    with pytest.raises(zmesh.ConcurrentWrites) as conflict:
        await a.sync_state(replace(base, agent_id=65))
    await a.state.put("pose", b"resolved", seen=conflict.value.states)
    assert await values(a) == [b"resolved"]


@pytest.mark.parametrize("order", [1, -1])
@simulated
async def test_a_writer_does_not_replace_a_merge_that_it_has_not_seen(mesh: SimulatedMesh, order: int) -> None:
    a, b = (await mesh.pair())[::order]
    a.state.set_policy("", lambda states: b"".join(each.data for each in states))
    base = copy.deepcopy(await a.state.put("pose", b"", agent_id=7))
    await b.sync_state(replace(base, data=b"b"))
    assert await values(a) == [b"b"]
    await a.sync_state(replace(base, data=b"a"))
    assert (await read(a)).data == b"ba"
    await a.sync_state(replace(base, data=b"c"))
    assert await values(a) == [b"ba", b"c"]


@simulated
async def test_a_sync_replaces_one_that_was_interrupted_after_its_write(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await a.state.put("pose", b"", consistency=ConsistencyLevel.QUORUM)
    state = await read(a, ConsistencyLevel.QUORUM)
    syncing = asyncio.ensure_future(a.sync_state(replace(state, data=b"1")))
    while (await read(a)).data != b"1":  # noqa: ASYNC110 - a watch would report it too late
        await asyncio.sleep(0.00001)
    assert syncing.cancel()
    await asyncio.wait([syncing])
    await a.sync_state(replace(state, data=b"2"))
    assert await values(a) == [b"2"]


@directed
async def test_a_saved_state_replaces_what_its_agent_wrote_before_a_restart(mesh: DirectedMesh) -> None:
    a = await mesh.node("a")
    state = await a.call(a.network.state.put, "pose", b"", agent_id=7)
    assert zmesh.unpack(zmesh.pack(state), DistributedState) == state
    saved = pickle.dumps(state)
    for data in (b"1", b"2", b"3"):
        await a.call(a.network.sync_state, replace(pickle.loads(saved), data=data))  # noqa: S301 - made here
        assert await a.call(values, a.network) == [data]
        await a.start()


@pytest.mark.parametrize("level", [ConsistencyLevel.EVENTUAL, ConsistencyLevel.CAUSAL, ConsistencyLevel.QUORUM])
@simulated
async def test_write_after_a_read_replaces_the_losers_of_a_conflict(
    mesh: SimulatedMesh, level: ConsistencyLevel
) -> None:
    a, b = await mesh.pair()
    for node in (a, b):
        node.state.set_policy("", zmesh.Resolution.LAST_WRITER)
    await b.state.put("pose", b"", consistency=level)
    await asyncio.sleep(1)
    for number in range(4):
        for node, state in [(node, await read(node, level)) for node in (a, b)]:
            await node.sync_state(replace(state, data=f"{node.node_id}{number}".encode()))
            await asyncio.sleep(1)
    assert await values(a) == [b"a3", b"b3"]

    # No loser returns when the value that has replaced the winner expires.
    await b.state.put("pose", b"brief", consistency=level, seen=await read(b, level), ttl_s=1)
    await asyncio.sleep(100)
    assert await values(a) == []


@simulated
async def test_checked_writers_lose_no_update(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    new = DistributedState(state_id="pose", agent_id=1, data=b"0", consistency_level=ConsistencyLevel.STRONG)

    async def add_one(node: AgentNetwork) -> None:
        while True:
            state = await node.state.get("pose", consistency=ConsistencyLevel.STRONG) or new
            with suppress(zmesh.ConcurrentWrites):
                await node.sync_state(replace(state, data=b"%d" % (int(state.data) + 1)), check_version=True)
                return

    await asyncio.gather(*map(add_one, [a, b] * 10))
    assert (await read(a, ConsistencyLevel.STRONG)).data == b"20"


@pytest.mark.parametrize("level", ConsistencyLevel)
@directed
async def test_replicas_alone_keep_the_first_value_of_a_mesh(mesh: DirectedMesh, level: ConsistencyLevel) -> None:
    nodes = {name: await mesh.node(name) for name in "abcde"}
    writer = await mesh.node("writer", client=True)
    written = await writer.call(writer.network.state.put, "pose", b"up", consistency=level)
    assert written.replicas
    assert "writer" not in written.replicas
    await writer.call(writer.network.state.flushed)
    await asyncio.sleep(0.1)
    mesh.cut(*written.replicas)
    for node in map(nodes.__getitem__, written.replicas):
        assert (await node.call(read, node.network, level)).data == b"up"
