"""No weak value expires early because a clock is set, or because its writer's clock is behind."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.node.network import node_of

BEHIND_S = 12 * 3600
TTL_S = 20
LEVELS = [zmesh.ConsistencyLevel.EVENTUAL, zmesh.ConsistencyLevel.CAUSAL, zmesh.ConsistencyLevel.QUORUM]
ALL = [True, [1], b"v", b"v", b"v"]
NONE = [False, [], None, None, None]


async def write(state):
    await state.set("set").add(1, ttl_s=TTL_S)
    for level in LEVELS:
        await state.key(level.name, consistency=level).put(b"v", ttl_s=TTL_S)


async def read(state):
    values = [await state.key(level.name, consistency=level).get() for level in LEVELS]
    return [await state.set("set").contains(1), await state.set("set").value(), *values]


async def assert_values(nodes, expected):
    for node in nodes:
        assert await node.call(read, node.network.state) == expected


async def assert_expiry(mesh, nodes, written_at):
    await asyncio.sleep(written_at + TTL_S - 2 - mesh.now)
    await assert_values(nodes, ALL)
    await asyncio.sleep(3)
    await assert_values(nodes, NONE)


async def start_nodes(mesh, names, late):
    nodes = [await mesh.node(name) for name in names]
    for name in late:
        mesh.host(name).clock.step_wall(-BEHIND_S)
    return nodes


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("names", "late"), [("a", "a"), ("abc", "a"), ("abc", "b"), ("abc", "bac")])
@directed
async def test_values_keep_their_ttl_while_late_clocks_are_set_one_by_one(mesh, names, late, restarts):
    nodes = await start_nodes(mesh, names, late)
    await nodes[0].call(write, nodes[0].network.state)
    written_at = mesh.now
    for name in late:
        await asyncio.sleep(2)
        await assert_values(nodes, ALL)
        mesh.host(name).clock.step_wall(BEHIND_S)
        await assert_values(nodes, ALL)
    if restarts:
        await asyncio.sleep(1)
        for node in nodes:
            await node.start()
    await assert_expiry(mesh, nodes, written_at)


@directed
async def test_node_that_joins_later_gets_the_rest_of_the_ttl(mesh):
    (board,) = await start_nodes(mesh, "a", "a")
    await board.call(write, board.network.state)
    written_at = mesh.now
    await asyncio.sleep(5)
    await assert_expiry(mesh, [await mesh.node("b"), board], written_at)


@directed
async def test_time_in_transit_extends_no_ttl(mesh):
    nodes = a, b = await start_nodes(mesh, "ab", "")
    await assert_values(nodes, NONE)
    with mesh.partition("a"):
        await a.call(a.network.state.set("set").add, 1, ttl_s=TTL_S)
        await asyncio.sleep(2)
    await asyncio.sleep(TTL_S - 3)
    assert await b.call(b.network.state.set("set").value) == [1]
    await asyncio.sleep(1.5)
    await assert_values(nodes, NONE)


@directed
async def test_replica_whose_late_clock_is_set_while_it_is_stopped_removes_nothing(mesh):
    nodes = desk, board = await start_nodes(mesh, "ab", "b")
    await desk.call(write, desk.network.state)
    written_at = mesh.now
    await asyncio.sleep(2)
    board.host.clock.step_wall(10)
    await board.leave()
    board.host.clock.step_wall(BEHIND_S - 10)
    await board.start()
    await assert_expiry(mesh, nodes, written_at)


@directed
async def test_correction_is_stored_at_shutdown_and_a_late_boot_extends_no_stored_ttl(mesh):
    (board,) = await start_nodes(mesh, "a", "a")
    await board.call(write, board.network.state)
    written_at = mesh.now
    await asyncio.sleep(1)
    board.host.clock.step_wall(BEHIND_S)
    await board.leave()
    board.host.clock.step_wall(-BEHIND_S)
    await board.start()
    await assert_values([board], ALL)
    board.host.clock.step_wall(BEHIND_S)
    await assert_expiry(mesh, [board], written_at)


@directed
async def test_value_that_a_late_writer_keeps_replacing_is_never_missing_and_leaves_no_ttls_behind(mesh):
    board, desk = await start_nodes(mesh, "ab", "a")

    async def replace_often():
        for number in range(1500):
            await board.network.state.register("level").set(number, ttl_s=TTL_S)
            await asyncio.sleep(0.001)

    writing = board.call(replace_often)
    await asyncio.sleep(0.3)
    while not writing.done():
        assert await desk.call(desk.network.state.register("level").value) is not None
        await asyncio.sleep(0.001)
    ttls = await board.call(lambda: node_of(board.network).state_host.weak.ttls)
    await mesh.until(lambda: len(ttls) <= 2, 10)


@directed
async def test_setting_the_clock_gives_no_ttl_to_a_value_that_has_replaced_one_with_a_ttl(mesh):
    (board,) = await start_nodes(mesh, "a", "a")

    async def write_twice():
        await board.network.state.flag("on").enable(ttl_s=1)
        await board.network.state.flag("on").enable()

    await board.call(write_twice)
    board.host.clock.step_wall(BEHIND_S)
    await asyncio.sleep(2)
    assert await board.call(board.network.state.flag("on").value)
