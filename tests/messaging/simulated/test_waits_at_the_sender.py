"""A wait for room at the sender counts towards a TTL, and an urgent message waits for no lower priority there."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import AgentMessage, LossCause, MessagePriority, MessageState


@pytest.mark.parametrize("size", [10, 2_000_000])
@pytest.mark.parametrize("busy_s", [0.4, 4.0])
@directed
async def test_handler_gets_only_the_time_that_is_left_after_a_wait_for_its_mailbox(mesh, size, busy_s):
    desk, robot = await mesh.node("desk"), await mesh.node("robot")
    deadlines = {}

    async def work(message):
        deadlines[len(message.payload)] = mesh.now + (message.remaining_s or 0.0)
        await asyncio.sleep(busy_s)

    await robot.agent(2, handler=work, concurrency=1, mailbox_limit=1)
    sender = await desk.agent(1)
    await desk.call(desk.network.registry.wait_for_agent, 2)
    await asyncio.gather(*(desk.call(sender.send, 2, b"") for _ in range(3)))
    await mesh.until(lambda: deadlines, 5.0, "the first handler runs")
    await asyncio.sleep(0.1)
    began = mesh.now
    await desk.call(sender.request, 2, bytes(size), timeout_s=5 * busy_s)
    # A request's TTL is rounded up by at most a sixteenth.
    assert 5 * busy_s - 0.01 <= deadlines[size] - began <= 5 * busy_s * 17 / 16


@pytest.mark.parametrize(("ttl_ms", "is_handled"), [(100, False), (1000, False), (10_000, True)])
@directed
async def test_broadcast_that_waits_for_credit_uses_up_its_ttl(mesh, ttl_ms, is_handled):
    desk, robot = await mesh.node("desk"), await mesh.node("robot")
    ttls_ms = {}
    await robot.agent(2, handler=lambda message: ttls_ms.update({len(message.payload): message.ttl}))
    await desk.call(desk.network.broadcast_message, b"")
    await asyncio.sleep(1)

    robot.host.pause_for(2.0)
    for _ in range(4):
        await desk.call(desk.network.broadcast_message, bytes(1024 * 1024))
    receipt = await desk.call(desk.network.send_message, AgentMessage(1, None, b"go", ttl=ttl_ms))
    await desk.call(receipt.delivered)
    await asyncio.sleep(1)

    losses = [(loss.cause, loss.message_id) for loss in desk.network.losses()]
    if is_handled:
        assert ttls_ms[2] == pytest.approx(ttl_ms - 2000, abs=100)
        assert losses == []
    else:
        assert 2 not in ttls_ms
        assert losses == [(LossCause.EXPIRED, receipt.message_id)]
        assert (receipt.state, receipt.cause) == (MessageState.FAILED, "expired")


@pytest.mark.parametrize("mailbox_limit", [1, 4, 40])
@directed
async def test_urgent_messages_are_held_back_only_until_the_earlier_urgent_ones_have_started(mesh, mailbox_limit):
    desk, robot = await mesh.node("desk"), await mesh.node("robot")
    started = []

    async def work(message):
        started.append(message.payload)
        await asyncio.sleep(0.1)

    async def send(count, payload, priority):
        for _ in range(count):
            await sender.send(2, payload, priority=priority, wait_for_ready=not started)

    await robot.agent(2, handler=work, concurrency=1, mailbox_limit=mailbox_limit)
    sender = await desk.agent(1)
    await desk.call(send, 1, b"hello", MessagePriority.NORMAL)
    await asyncio.sleep(1)
    await desk.call(send, 100, b"move", MessagePriority.NORMAL)
    for _ in range(2):
        await desk.call(send, mailbox_limit // 4 + 1, b"stop", MessagePriority.CRITICAL)
        await asyncio.sleep(2)
    assert started.count(b"stop") == 2 * (mailbox_limit // 4 + 1)
    assert started.count(b"move") < 40


@directed
async def test_large_local_message_that_waits_for_room_uses_up_its_ttl(mesh):
    robot = await mesh.node("robot")
    ttls_ms = []

    async def work(message):
        ttls_ms.append(message.ttl)
        await asyncio.sleep(2)

    await robot.agent(2, handler=work)
    sender = await robot.agent(1)
    for _ in range(3):
        await robot.call(sender.send, 2, bytes(2_000_000), ttl_ms=10_000)
    await asyncio.sleep(1)
    assert ttls_ms == pytest.approx([10_000, 8000, 8000], abs=100)
