"""One name is one key, whatever consistency level writes or reads it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from itertools import product
from typing import Any

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentNetwork, ConcurrentWrites, ConsistencyLevel, DistributedState, MinorityPartition
from zmesh.testing import Delay, Rule

EVENTUAL = ConsistencyLevel.EVENTUAL
STRONG = ConsistencyLevel.STRONG
# Replication takes much less than this simulated time.
SETTLE_S = 1.0


async def data_at(node: AgentNetwork, key: str, level: ConsistencyLevel = EVENTUAL) -> bytes | None:
    found = await node.state.get(key, consistency=level)
    return None if found is None else found.data


async def assert_every_read_finds(node: AgentNetwork, key: str, data: bytes | None) -> None:
    await asyncio.sleep(SETTLE_S)
    for level in ConsistencyLevel:
        assert await data_at(node, key, level) == data, level
        async with aclosing(node.state.key(key, consistency=level).watch()) as values:
            assert await anext(values) == data, level
    values = [] if data is None else [data]
    assert [state.data for state in await node.state.siblings(key)] == values
    assert list((await node.state.contents(key)).values()) == values
    assert await node.state.keys(key) == [key] * len(values)


async def collect(watch: AsyncGenerator[Any], found: list[Any]) -> None:
    async with aclosing(watch):
        async for item in watch:
            found.append(item)


def record(node: DirectedNode, watch: AsyncGenerator[Any]) -> list[Any]:
    """Return a list that gets each item of a node's watch."""
    found: list[Any] = []
    node.call(collect, watch, found)
    return found


def put(node: DirectedNode, key: str, data: bytes, level: ConsistencyLevel = STRONG, **options: Any) -> Any:
    return node.call(node.network.state.put, key, data, consistency=level, **options)


async def three_machines(mesh: DirectedMesh) -> list[DirectedNode]:
    """The first machine is the only voter, and the others can fail."""
    nodes = [await mesh.node("store"), await mesh.node("a", voter=False), await mesh.node("b", voter=False)]
    await put(nodes[0], "first", b"")
    await asyncio.sleep(SETTLE_S)
    return nodes


@simulated
async def test_every_level_reads_replaces_and_deletes_the_writes_of_every_other(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    for first, second in product(ConsistencyLevel, repeat=2):
        key = f"{first.name} {second.name}"
        await a.state.put(key, b"first", consistency=first)
        await assert_every_read_finds(b, key, b"first")
        await b.state.put(key, b"second", consistency=second)
        await assert_every_read_finds(a, key, b"second")
        await a.state.delete(key, consistency=second)
        await assert_every_read_finds(b, key, None)


@simulated
async def test_a_name_stays_strong_until_it_is_deleted(mesh: SimulatedMesh) -> None:
    state = (await mesh.node("a")).state
    await state.put("valve", b"shut", consistency=STRONG)
    await state.counter("valve").delete()
    assert (await state.put("valve", b"open")).consistency_level is STRONG
    # Programs of earlier releases may mix both interfaces.
    assert await state.strong("valve").get() == b"open"
    await state.strong("valve").delete()
    assert await state.keys() == []
    assert (await state.put("valve", b"new")).consistency_level is EVENTUAL


@simulated
async def test_a_value_without_a_marker_hides_nothing_and_joins_at_its_next_write(mesh: SimulatedMesh) -> None:
    """``state.strong`` stores a value as STRONG did before there were markers."""
    node = await mesh.node("a")
    await node.state.put("plan", b"draft")
    await node.state.strong("plan").put(b"final")
    await node.state.strong("own").put(b"name")
    await node.state.delete("own")
    assert await data_at(node, "plan") == b"draft"
    assert await data_at(node, "own") is None
    assert await data_at(node, "own", STRONG) == b"name"

    plan = await node.state.get("plan", consistency=STRONG)
    plan.data += b"!"
    await node.sync_state(plan)
    await assert_every_read_finds(node, "plan", b"final!")


@simulated
async def test_a_strong_update_of_a_weak_value_is_checked(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    await a.state.put("roster", b"ada;")
    new = DistributedState(state_id="roster", agent_id=1, consistency_level=STRONG)
    with pytest.raises(ConcurrentWrites):
        await a.sync_state(new, check_version=True)
    outdated = await a.state.get("roster", consistency=STRONG)
    await a.state.put("roster", b"bob;")
    with pytest.raises(ConcurrentWrites):
        await a.sync_state(outdated)
    await asyncio.sleep(SETTLE_S)

    async def add(node: AgentNetwork, name: bytes) -> None:
        while True:
            roster = await node.state.get("roster", consistency=STRONG)
            roster.data += name
            with suppress(ConcurrentWrites):
                await node.sync_state(roster, check_version=True)
                return

    await asyncio.gather(add(a, b"eve;"), add(b, b"joe;"), add(b, b"kim;"))
    assert sorted((await data_at(a, "roster")).split(b";")) == [b"", b"bob", b"eve", b"joe", b"kim"]


@simulated
async def test_a_write_with_a_ttl_expires_at_every_level(mesh: SimulatedMesh) -> None:
    node = await mesh.node("a")
    for key in ("expiring", "kept"):
        await node.state.put(key, b"old", consistency=STRONG)
        await node.state.put(key, b"new", ttl_s=5)
        await assert_every_read_finds(node, key, b"new")
    await node.state.put("kept", b"for ever")
    await asyncio.sleep(10)
    await assert_every_read_finds(node, "expiring", None)
    await asyncio.sleep(70)
    await assert_every_read_finds(node, "kept", b"for ever")


@directed
async def test_watches_report_each_change_once_as_a_name_changes_its_store(mesh: DirectedMesh) -> None:
    _, a, b = await three_machines(mesh)
    state = b.network.state
    keys = record(b, state.watch("tasks/"))
    values = [record(b, state.key("tasks/1", consistency=level).watch()) for level in ConsistencyLevel]
    strong = a.network.state.strong("tasks/1")
    changes = [
        lambda: put(a, "tasks/1", b"new"),
        lambda: put(a, "tasks/1", b"ready", EVENTUAL),
        lambda: a.call(strong.compare_and_set, b"ready", b"taken"),
        lambda: a.call(a.network.state.delete, "tasks/1"),
        lambda: put(a, "tasks/1", b"weak", EVENTUAL),
    ]
    for count, change in enumerate(changes):
        await asyncio.sleep(SETTLE_S)
        assert keys == ["tasks/1"] * count
        await change()
    await asyncio.sleep(SETTLE_S)
    await put(a, "tasks/1", b"strong")
    await asyncio.sleep(SETTLE_S)
    assert values == [[None, b"new", b"ready", b"taken", None, b"weak", b"strong"]] * len(values)


@directed
async def test_a_strong_watch_skips_no_value(mesh: DirectedMesh) -> None:
    _, a, b = await three_machines(mesh)
    values = record(b, b.network.state.key("count", consistency=STRONG).watch())
    await asyncio.sleep(SETTLE_S)
    written = await asyncio.gather(*(put(a, "count", b"%d" % number) for number in range(20)))
    await asyncio.sleep(SETTLE_S)
    assert values == [None, *(state.data for state in sorted(written, key=lambda state: state.version))]


@pytest.mark.parametrize("earlier_level", [EVENTUAL, STRONG])
@directed
async def test_a_writer_that_fails_at_any_moment_leaves_one_key(
    mesh: DirectedMesh, earlier_level: ConsistencyLevel
) -> None:
    _, writer, reader = await three_machines(mesh)
    state = reader.network.state
    changed_keys = record(reader, state.watch("valve"))
    outcomes = set()
    delay_s = 0.0001
    while b"new" not in outcomes:
        key = f"valve {delay_s}"
        await put(writer, key, b"old", earlier_level)
        await asyncio.sleep(SETTLE_S)
        values = record(reader, state.key(key).watch())
        changed_keys.clear()

        writing = put(writer, key, b"new")
        await asyncio.sleep(delay_s)
        with mesh.paused(writer.name):
            await asyncio.sleep(0.3)
            data = await reader.call(data_at, reader.network, key, STRONG)
            assert await reader.call(data_at, reader.network, key) == values[-1] == data
            assert data == b"old" or key in changed_keys
        await writing
        outcomes.add(data)
        delay_s *= 1.2
    assert outcomes == {b"old", b"new"}


@directed
async def test_a_returned_write_is_found_without_its_machine(mesh: DirectedMesh) -> None:
    _, writer, reader = await three_machines(mesh)
    await put(writer, "valve", b"open", EVENTUAL)
    await asyncio.sleep(SETTLE_S)
    await put(writer, "valve", b"shut")
    mesh.power_off(writer.name)
    await asyncio.sleep(SETTLE_S)
    assert await reader.call(data_at, reader.network, "valve") == b"shut"


@directed
async def test_the_receiver_of_a_message_finds_a_name_that_has_just_become_strong(mesh: DirectedMesh) -> None:
    nodes = await three_machines(mesh)
    for name in ("c", "d", "e"):
        nodes.append(await mesh.node(name, voter=False))
    writer = nodes[1]
    reader = nodes[2]
    keys = [f"valve {number}" for number in range(12)]

    async def read(message: zmesh.AgentMessage) -> bytes:
        return await data_at(reader.network, message.payload.decode()) or b""

    await reader.agent(2, handler=read)
    agent = await writer.agent(1)
    await asyncio.sleep(15)
    for key in keys:
        await reader.call(data_at, reader.network, key)
    # The markers are late, unless the reader gets them from the writer itself.
    with mesh.rules(Rule(("store", "c", "d", "e"), (reader.name,), delay=Delay.fixed(0.2))):
        for key in keys:
            await put(writer, key, b"shut")
            assert (await writer.call(agent.request, 2, key.encode())).payload == b"shut"


@directed
async def test_a_concurrent_write_and_deletion_leave_one_key(mesh: DirectedMesh) -> None:
    store, a, b = await three_machines(mesh)
    keys = []
    for step, exists in product(range(25), (False, True)):
        key = f"valve {step} {exists}"
        keys.append(key)
        if exists:
            await put(a, key, b"old")
        writing = put(a, key, b"new")
        await asyncio.sleep(step * 0.0005)
        await asyncio.gather(writing, b.call(b.network.state.delete, key, consistency=STRONG))
    await asyncio.sleep(SETTLE_S)
    strong_values = [await store.call(data_at, store.network, key, STRONG) for key in keys]
    assert set(strong_values) == {None, b"new"}
    assert [await store.call(data_at, store.network, key) for key in keys] == strong_values


@directed
async def test_a_weak_update_that_crosses_a_strong_write_is_reported(mesh: DirectedMesh) -> None:
    _, a, b = await three_machines(mesh)
    await put(a, "roster", b"ada;", EVENTUAL)
    await asyncio.sleep(SETTLE_S)
    base = await b.call(b.network.state.get, "roster")
    with mesh.partition(b.name):
        await put(b, "roster", b"ada;bob;", EVENTUAL, seen=base)
        await put(a, "roster", b"ada;eve;", seen=await a.call(a.network.state.get, "roster"))
    await asyncio.sleep(15)

    roster = await b.call(b.network.state.get, "roster")
    assert roster.data == b"ada;eve;"
    with pytest.raises(ConcurrentWrites) as conflict:
        await b.call(b.network.sync_state, roster)
    assert [state.data for state in conflict.value.states] == [b"ada;bob;", b"ada;eve;"]
    await put(b, "roster", b"ada;bob;eve;", EVENTUAL, seen=conflict.value.states)
    await a.call(assert_every_read_finds, a.network, "roster", b"ada;bob;eve;")


@directed
async def test_a_minority_keeps_its_weak_names_and_its_watches(mesh: DirectedMesh) -> None:
    _, a, b = await three_machines(mesh)
    state = b.network.state
    await put(b, "keys/weak", b"old", EVENTUAL)
    await put(b, "keys/strong", b"old")
    values = record(b, state.key("keys/strong").watch())
    await asyncio.sleep(SETTLE_S)
    with mesh.partition(b.name):
        await put(a, "keys/strong", b"new")
        with pytest.raises(MinorityPartition):
            await put(b, "keys/weak", b"new")
        with pytest.raises(MinorityPartition):
            await b.call(state.get, "keys/strong")
        assert await b.call(data_at, b.network, "keys/weak") == b"old"
        assert await b.call(state.keys, "keys/") == ["keys/strong", "keys/weak"]
    await mesh.until(lambda: values == [b"old", b"new"], 20)


@simulated
async def test_a_name_that_has_lost_its_strong_value_stops_needing_a_majority(mesh: SimulatedMesh) -> None:
    await mesh.node("a")
    node = await mesh.node("b", voter=False)
    await node.state.put("valve", b"shut", consistency=STRONG)
    # This leaves what a writer leaves if it is killed during a deletion.
    await node.state.strong("valve").delete()
    await asyncio.sleep(61)
    assert await data_at(node, "valve") is None
    mesh.simulation.cut("a")
    assert await data_at(node, "valve") is None
    mesh.simulation.heal()


@directed
async def test_a_full_disk_refuses_a_new_name_and_accepts_a_strong_one(mesh: DirectedMesh) -> None:
    _, a, b = await three_machines(mesh)
    await put(a, "strong", b"old")
    await asyncio.sleep(SETTLE_S)
    a.host.disk.conditions.capacity_bytes = a.host.disk.used_bytes
    await put(a, "strong", b"new")
    with pytest.raises(zmesh.JournalError):
        await put(a, "other", b"new")
    await b.call(assert_every_read_finds, b.network, "strong", b"new")
    await b.call(assert_every_read_finds, b.network, "other", None)
    await a.call(a.network.state.delete, "strong")
    await b.call(assert_every_read_finds, b.network, "strong", None)


POLICY = b"""
[servers]
nodes = ["store"]
may.do = "everything"
[sensors]
nodes = ["a"]
may.write = ["rooms/>"]
[displays]
nodes = ["b"]
may.read = ["rooms/hall"]
"""


@directed
async def test_restricted_nodes_write_and_watch_strong_names(mesh: DirectedMesh) -> None:
    store, sensor, display = await three_machines(mesh)
    await store.call(store.network.apply_policy, POLICY)
    await asyncio.sleep(5)
    keys = record(display, display.network.state.watch("rooms/"))
    await put(sensor, "rooms/bath", b"20")
    await put(sensor, "rooms/hall", b"20")
    for writer in (sensor, store):
        await asyncio.sleep(SETTLE_S)
        keys.clear()
        await put(writer, "rooms/hall", writer.name.encode(), EVENTUAL)
        await asyncio.sleep(SETTLE_S)
        assert keys == ["rooms/hall"]
        assert await display.call(data_at, display.network, "rooms/hall", STRONG) == writer.name.encode()
