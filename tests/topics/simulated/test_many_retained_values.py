"""Thousands of retained values, on one topic or on a topic each."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.meshes import simulated


async def publish_pages(network):
    """Retain 100 values, which fill four pages of a replay."""
    for key in range(100):
        await network.topic("status").publish(bytes(10_000), key=str(key), retain=True)


@simulated
async def test_subscribe_does_not_wait_for_values_that_the_program_must_read_first(mesh, caplog):
    a, b = await mesh.pair()
    await publish_pages(a)
    began = mesh.now
    async with b.topic("status").subscribe(last_values=True) as events:
        assert mesh.now - began < 1.5
        assert len({(await events.receive(5)).key for _ in range(100)}) == 100
    assert caplog.messages == []


@pytest.mark.parametrize(("handler_s", "started_at_least"), [(0.01, 60), (0.1, 15)])
@simulated
async def test_joining_waits_for_a_slow_handler_without_blaming_the_publisher(
    mesh, caplog, handler_s, started_at_least
):
    a = await mesh.node("a")
    b = await mesh.node("b", handler_concurrency=1)
    await publish_pages(a)
    keys = []

    async def handle(message):
        keys.append(message.key)
        await asyncio.sleep(handler_s)

    agent = await b.register_agent(handler=handle)
    await agent.join_group("status", last_values=True)
    assert len(keys) >= started_at_least
    assert caplog.messages == []
