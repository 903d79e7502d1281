"""Setting a machine's clock neither shortens nor extends the life of its durable messages."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.directed import directed, ephemeral

DAY_S = 86_400


async def send_with_ttls(node, *ttls_s):
    agent = await node.agent()
    for ttl_s in ttls_s:
        await node.call(agent.send, 7, bytes([ttl_s]), durable=True, ttl_ms=1000 * ttl_s)


async def received_by(node):
    got = []
    await node.agent(7, handler=got.append)
    await asyncio.sleep(3)
    return [message.payload[0] for message in got]


@pytest.mark.parametrize(
    ("holder", "step_s", "end"),
    [
        ("sender", DAY_S, "none"),
        ("sender", DAY_S, "stop"),
        ("sender", DAY_S, "kill"),
        ("sender", -DAY_S, "kill"),
        ("receiver", DAY_S, "kill"),
        ("receiver", -DAY_S, "stop"),
    ],
)
@directed
async def test_ttl_counts_only_the_time_that_passes(mesh, holder, step_s, end):
    receiver = await mesh.node("receiver")
    sender = await mesh.node("sender")
    node = sender if holder == "sender" else receiver
    if node is receiver:
        await receiver.agent(7)
    await send_with_ttls(sender, 10, 100)
    await asyncio.sleep(1)
    node.host.clock.step_wall(step_s)
    if end != "none":
        await (node.leave() if end == "stop" else asyncio.sleep(5))
        await node.start()
    await asyncio.sleep(10)
    assert await received_by(receiver) == [100]


@directed
async def test_sent_ttl_is_what_remains_after_the_clock_was_set(mesh):
    server = await mesh.node("server")
    web = await ephemeral(mesh)
    await server.leave()
    await send_with_ttls(web, 10, 100)
    web.host.clock.step_wall(DAY_S)
    await server.start()
    await asyncio.sleep(5)
    server.host.clock.step_wall(DAY_S)
    agent = await server.agent(7, handler=lambda _: 1 / 0)
    await asyncio.sleep(1)
    await server.call(agent.close)
    await asyncio.sleep(5)
    assert await received_by(server) == [100]


@directed
async def test_sender_that_boots_a_year_behind_still_sends_valid_batches(mesh):
    receiver = await mesh.node("receiver")
    sender = await mesh.node("sender")
    await send_with_ttls(sender, 100)
    await sender.leave()
    sender.host.clock.step_wall(-365 * DAY_S)
    await sender.start()
    assert await received_by(receiver) == [100]


@directed
async def test_absent_subscribers_stay_when_the_clock_skips_a_month(mesh):
    board = await mesh.node("board")
    desk = await mesh.node("desk")
    got = []

    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(order: int) -> None:
        got.append(order)

    async def subscribe():
        await desk.call(desk.network.serve, bill)
        await desk.call((await desk.agent(7, handler=got.append)).join_group, "orders")

    await subscribe()
    await board.call(board.network.topic("orders", int).publish, 1, durable=True)
    await mesh.until(lambda: len(got) == 2, 5)
    await asyncio.sleep(1)
    mesh.power_off("desk")
    await asyncio.sleep(10)
    board.host.clock.step_wall(30 * DAY_S)
    await board.call(board.network.topic("orders", int).publish, 2, durable=True)
    await asyncio.sleep(5)
    assert not any("regards the absent machines as gone" in each for each in board.incidents("groups_cut_off"))
    await desk.start()
    await subscribe()
    await mesh.until(lambda: len(got) == 4, 10)


@pytest.mark.parametrize(
    ("kind", "step_s", "restart"),
    [
        ("original", DAY_S, "never"),
        ("original", DAY_S, "before"),
        ("original", -DAY_S, "after"),
        ("copy", DAY_S, "never"),
    ],
)
@directed
async def test_ttl_of_a_dead_letter_counts_only_the_time_that_passes(mesh, kind, step_s, restart):
    board = failing = await mesh.node("board", durable_attempts=1)
    if kind == "copy":
        failing = await ephemeral(mesh, durable_attempts=1)
    agent = await failing.agent(7, handler=lambda _: 1 / 0)
    await send_with_ttls(board, 10, 100)
    await asyncio.sleep(1)
    await (failing.leave() if kind == "copy" else board.call(agent.close))
    if restart == "before":
        await board.start()
    await asyncio.sleep(15)
    board.host.clock.step_wall(step_s)
    if restart == "after":
        await asyncio.sleep(5)
        await board.start()
    letters = await board.call(board.network.dead_letters)
    assert await board.call(board.network.replay_dead_letters, [each.letter for each in letters]) == 2
    assert await received_by(board) == [100]
