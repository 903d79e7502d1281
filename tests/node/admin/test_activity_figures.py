"""The figures that a node keeps for dashboards: what each agent sends, and the losses of the last minute."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.messaging.send_meter import UNREAD_S

WAYS = {
    "message": lambda agent, to: agent.send(to, b"x"),
    "large message": lambda agent, to: agent.send(to, bytes(100_000)),
    "chunked message": lambda agent, to: agent.send(to, bytes(3_000_000)),
    "durable message": lambda agent, to: agent.send(to, b"x", durable=True),
    "request": lambda agent, to: agent.request(to, b"x"),
    "to a capability": lambda agent, _: agent.send(zmesh.Capability("work"), b"x"),
    "event": lambda agent, _: agent.publish("news", b"x"),
    "durable event": lambda agent, _: agent.publish("news", b"x", durable=True),
    "event without subscriber": lambda agent, _: agent.publish("unread", b"x"),
    "broadcast": lambda agent, _: agent.broadcast(b"x"),
}


@pytest.mark.parametrize("is_local", [True, False])
@simulated
async def test_each_message_counts_once_for_its_sender_however_it_is_sent(mesh, is_local):
    a, b = await mesh.node("a"), await mesh.node("b")
    receiver = await (a if is_local else b).register_agent(9, ["work"], lambda _: b"")
    await receiver.join_group("news", queue="readers")
    senders = [await a.register_agent(7), await a.register_agent(8)]
    await asyncio.sleep(1)
    await b.activity("a")
    expected = 0
    for name, send in WAYS.items():
        for sender in senders * 3:
            await send(sender, 9)
        await asyncio.sleep(1)
        expected += 3
        assert (await b.activity("a")).sent == {7: expected, 8: expected}, name


@simulated
async def test_sends_are_counted_only_while_somebody_reads_the_counts(mesh):
    a = await mesh.node("a")
    agent = await a.register_agent(7, handler=lambda _: None)
    meter = node_of(a).plane.runtime.send_meter
    await node_of(a).activity.of("a", 1.0)
    assert not meter.is_on
    await a.activity("a")
    assert meter.is_on
    await asyncio.sleep(UNREAD_S + 1)
    await agent.send(7, b"")
    await asyncio.sleep(1)
    assert not meter.is_on


@simulated
async def test_losses_are_recent_for_one_minute(mesh):
    a = await mesh.node("a")
    agent = await a.register_agent(7, handler=lambda _: 1 / 0)
    recent = []
    for count in (2, 3, 0, 0):
        for _ in range(count):
            await agent.send(7, b"")
        await asyncio.sleep(1)
        recent.append(a.statistics().recent_losses)
        await asyncio.sleep(39)
    assert recent == [2, 5, 3, 0]
