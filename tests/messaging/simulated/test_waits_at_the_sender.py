"""The time for which backpressure holds a request or a broadcast at its sender counts towards its TTL."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import AgentMessage, LossCause, MessageState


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
