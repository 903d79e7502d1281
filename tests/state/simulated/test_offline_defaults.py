"""A default that a program writes before its node has fetched any copy never replaces the real value."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from itertools import count, islice

import pytest

from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh import AgentNetwork, ConcurrentWrites, DistributedState, RequestTimeout
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.weak.provisional import MAX_ABSENT_READS

HEAL_S = 15.0
REAL = 500
DEFAULT = 10
Limits = dict[str, int | None]


async def read_limits(network: AgentNetwork) -> Limits:
    """Read one limit in each form that has a last writer."""
    state = network.state
    synced = await state.get("synced")
    return {
        "synced": synced and int(synced.data),
        "key": await state.key("key", int).get(),
        "register": await state.register("register").value(),
        "field": await state.map("field").get("limit"),
        "map": (await state.map("map").value()).get("limit"),
    }


async def write_limits(network: AgentNetwork, limit: int) -> None:
    state = network.state
    await network.sync_state(DistributedState(state_id="synced", agent_id=0, data=b"%d" % limit))
    await state.key("key", int).put(limit)
    await state.register("register").set(limit)
    await state.map("field").set("limit", limit)
    await state.map("map").set("limit", limit)


async def read_and_write_limits(network: AgentNetwork, limit: int) -> None:
    await read_limits(network)
    await write_limits(network, limit)


async def limits_on(node: DirectedNode) -> set[int | None]:
    return set((await node.call(read_limits, node.network)).values())


@asynccontextmanager
async def offline_laptop(
    mesh: DirectedMesh, configure: Callable[[AgentNetwork, int], Awaitable[None]] = write_limits
) -> AsyncIterator[DirectedNode]:
    """Store the real limits while a laptop is off, and start it without a network, which returns after the block."""
    server = await mesh.node("server")
    laptop = await mesh.node("laptop")
    await laptop.leave()
    await server.call(configure, server.network, REAL)
    await asyncio.sleep(2)
    with mesh.partition("laptop"):
        await laptop.start()
        yield laptop
    await asyncio.sleep(HEAL_S)


@pytest.mark.parametrize("configure", [write_limits, read_and_write_limits])
@directed
async def test_default_loses_however_often_its_program_restarts_and_saves_it(
    mesh: DirectedMesh, configure: Callable[[AgentNetwork, int], Awaitable[None]]
) -> None:
    async with offline_laptop(mesh, configure) as laptop:
        for limit in (DEFAULT, DEFAULT + 1, DEFAULT + 2):
            await laptop.call(read_and_write_limits, laptop.network, limit)
            await laptop.call(laptop.network.state.flushed)
            await laptop.start()
            assert await limits_on(laptop) == {limit}
    assert [await limits_on(node) for node in mesh.nodes] == [{REAL}, {REAL}]

    # The lost default blocks no update, and the laptop's writes count again.
    state = await laptop.call(laptop.network.state.get, "synced")
    await laptop.call(laptop.network.sync_state, state)
    await laptop.call(write_limits, laptop.network, 700)
    await asyncio.sleep(1)
    assert await limits_on(mesh.nodes[0]) == {700}


async def first_watched_key(state):
    with suppress(RequestTimeout):
        return await anext(state.watch("k", timeout_s=1.0))


@pytest.mark.parametrize(
    ("look", "expected"),
    [
        (lambda state: state.keys(), REAL),
        (lambda state: state.keys("ke"), REAL),
        (lambda state: state.contents("key"), REAL),
        (first_watched_key, REAL),
        (lambda state: state.keys("other"), DEFAULT),
    ],
    ids=["all keys", "prefix", "contents", "watch", "other prefix"],
)
@directed
async def test_default_loses_if_a_listing_has_shown_its_key_as_absent(mesh, look, expected):
    async with offline_laptop(mesh) as laptop:
        assert not await laptop.call(look, laptop.network.state)
        await laptop.call(write_limits, laptop.network, DEFAULT)
    assert (await laptop.call(read_limits, laptop.network))["key"] == expected


@directed
async def test_offline_write_without_a_read_wins(mesh: DirectedMesh) -> None:
    async with offline_laptop(mesh) as laptop:
        await laptop.call(write_limits, laptop.network, 700)
        await laptop.call(read_and_write_limits, laptop.network, 800)
    assert await limits_on(mesh.nodes[0]) == {800}


@directed
async def test_default_loses_after_more_reads_than_a_node_remembers(mesh: DirectedMesh) -> None:
    names = (f"absent{number}" for number in range(200 * MAX_ABSENT_READS))
    same_shard = [name for name in names if shard_of(name) == shard_of("key")][: MAX_ABSENT_READS + 1]

    async def read_all(network: AgentNetwork) -> None:
        for name in same_shard:
            await network.state.get(name)

    async with offline_laptop(mesh) as laptop:
        await laptop.call(read_all, laptop.network)
        await laptop.call(read_and_write_limits, laptop.network, DEFAULT)
    assert await limits_on(laptop) == {REAL}


@directed
async def test_default_loses_although_two_offline_programs_have_met(mesh: DirectedMesh) -> None:
    server = await mesh.node("server")
    programs = [await mesh.node("laptop"), await mesh.node("laptop/2")]
    addresses = programs[0].network.info().addresses
    for program in programs:
        await program.leave()
    await server.call(write_limits, server.network, REAL)
    with mesh.partition("server"):
        for program in programs:
            await program.start(bootstrap=addresses)
        await mesh.until(lambda: all(len(each.network.registry.nodes()) == 2 for each in programs), 10)
        await programs[1].call(read_and_write_limits, programs[1].network, DEFAULT)
        await asyncio.sleep(1)
        assert await limits_on(programs[0]) == {DEFAULT}
    await asyncio.sleep(HEAL_S)
    assert await limits_on(programs[0]) == await limits_on(server) == {REAL}


@directed
async def test_default_loses_if_the_fetched_copy_left_its_key_out(mesh: DirectedMesh) -> None:
    nodes = [await mesh.node(name) for name in "abcd"]
    client = await mesh.node("client", client=True)
    await asyncio.sleep(2)
    counter, neighbour = islice((name for name in map(str, count()) if shard_of(name) == shard_of("limit")), 2)
    written = await client.call(client.network.state.put, neighbour, b"")
    (observer,) = (node for node in nodes if node.name not in written.replicas)
    replica = next(node for node in nodes if node is not observer)
    # A node that only adds to a counter is not sent the changes of the shard's other keys.
    await observer.call(observer.network.state.counter(counter).add)
    await asyncio.sleep(2)
    await replica.call(replica.network.state.key("limit", int).put, REAL)
    await asyncio.sleep(0.05)
    key = observer.network.state.key("limit", int)
    with mesh.partition(observer.name):
        assert await observer.call(key.get) is None
        await observer.call(key.put, DEFAULT)
    await asyncio.sleep(HEAL_S)
    assert await observer.call(key.get) == REAL


@directed
async def test_update_of_a_default_loses_and_is_reported(mesh: DirectedMesh) -> None:
    async def double(network: AgentNetwork) -> None:
        state = await network.state.get("synced")
        state.data = b"%d" % (2 * int(state.data))
        await network.sync_state(state)

    async with offline_laptop(mesh) as laptop:
        await laptop.call(read_and_write_limits, laptop.network, DEFAULT)
        await laptop.call(double, laptop.network)
    assert await limits_on(laptop) == {REAL}
    with pytest.raises(ConcurrentWrites) as conflict:
        await laptop.call(double, laptop.network)
    assert [int(each.data) for each in conflict.value.states] == [2 * DEFAULT, REAL]


@directed
async def test_last_write_wins_after_a_default_of_the_only_machine(mesh: DirectedMesh) -> None:
    first = await mesh.node("desk")
    await first.call(read_and_write_limits, first.network, DEFAULT)
    second = await mesh.node("other")
    assert await limits_on(second) == {DEFAULT}
    with mesh.partition("other"):
        await second.call(write_limits, second.network, 700)
        await asyncio.sleep(1)
        await first.call(write_limits, first.network, 800)
    await asyncio.sleep(HEAL_S)
    assert await limits_on(second) == {800}
