"""A ttl is honoured wherever a message waits: for credit, for a connection, in the mailbox, between two handlers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

import zmesh
from tests.support.proxy import DATA, Proxy
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, link_of, until
from zmesh import LossCause
from zmesh.messaging.links.inbound_session import InboundSession
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.frames import Kind
from zmesh.testing import inspect_node

KIB = 1024
LIVES_S = 0.5  # a message: on a busy machine, too, long enough for its handler to have it


def causes(node: zmesh.AgentNetwork) -> list[tuple[LossCause, int]]:
    return [(loss.cause, loss.count) for loss in node.losses()]


async def fill(a: zmesh.AgentNetwork, agent: zmesh.Agent, to: int, proxy: Proxy) -> asyncio.Task[None]:
    """Send until there is no more credit, and let none come: the task then waits for it."""
    await (await agent.send(to, b"first")).delivered(PATIENCE_S)
    proxy.hold(DATA)

    async def push() -> None:
        while True:
            await agent.send(to, bytes(8000))

    task = asyncio.create_task(push())
    await until(lambda: inspect_node(a).links["b"].waiting_senders, "credit runs out")
    return task


@pytest.mark.parametrize("size", [10, 100 * KIB, 3 * 1024 * KIB], ids=["small", "large", "in chunks"])
@in_loop
async def test_what_waits_for_credit_until_its_ttl_has_run_out_fails_its_sender(home: Path, size: int) -> None:
    async with Proxy(6) as proxy, Mesh(home) as mesh:
        a = await mesh.node("a", window_bytes=64 * KIB)
        b = await mesh.node("b", window_bytes=64 * KIB, **proxy.settings)
        seven, _ = await agents(a, b)
        pushing = await fill(a, seven, 9, proxy)
        with pytest.raises(zmesh.MessageFailed, match="expired") as failed:
            await seven.send(9, bytes(size), ttl_ms=30)
        assert failed.value.cause == "expired"
        assert causes(a) == [(LossCause.EXPIRED, 1)]
        assert a.statistics().lost_expired == 1
        assert (a.losses()[0].from_agent, a.losses()[0].to_agent, a.losses()[0].to_node) == (7, 9, "b")
        proxy.release(DATA)
        pushing.cancel()
        await asyncio.gather(pushing, return_exceptions=True)


@in_loop
async def test_what_waiting_for_credit_has_cost_is_not_there_any_more_for_the_rest_of_the_way(home: Path) -> None:
    async with Proxy(5) as proxy, Mesh(home) as mesh:
        a = await mesh.node("a", window_bytes=64 * KIB)
        b = await mesh.node("b", window_bytes=64 * KIB, **proxy.settings)
        seven, nine = await agents(a, b)
        pushing = await fill(a, seven, 9, proxy)
        sending = asyncio.create_task(seven.send(9, b"late", ttl_ms=600_000))
        await until(lambda: inspect_node(a).links["b"].waiting_senders == 2, "it waits for credit")
        begun = time.monotonic()
        await until(lambda: time.monotonic() - begun > 0.05, "it has waited")
        proxy.release(DATA)
        pushing.cancel()
        await asyncio.gather(pushing, return_exceptions=True)
        async for message in nine:
            if message.payload == b"late":
                assert message.ttl <= 600_000 - 50
                break
        await sending


async def held_for_a_reconnect(
    home: Path, ttl_ms: int, wait_s: float
) -> tuple[list[bytes], list[tuple[LossCause, int]]]:
    """What arrives, and what is lost, of two messages sent while there is no connection; the second has no ttl."""
    async with Proxy(7) as proxy, Mesh(home) as mesh:
        a = await mesh.node("a")
        b = await mesh.node("b", **proxy.settings)
        received: list[bytes] = []
        seven, _ = await agents(a, b, b_handler=lambda message: received.append(message.payload))
        await (await seven.send(9, b"before")).delivered(PATIENCE_S)
        proxy.hold(DATA)
        proxy.reset(DATA)
        await until(lambda: not inspect_node(a).links["b"].is_connected, "the connection has gone")
        await seven.send(9, b"brief", ttl_ms=ttl_ms)
        await seven.send(9, b"patient")
        await asyncio.sleep(0)  # their frame is made, and its age counts from then
        begun = time.monotonic()
        await until(lambda: time.monotonic() - begun > wait_s, "it has waited")
        proxy.release(DATA)
        await until(lambda: b"patient" in received, "the connection stands again")
        return received, causes(b)


@in_loop
async def test_a_message_does_not_outlive_its_ttl_while_it_is_held_for_a_reconnect(home: Path) -> None:
    assert await held_for_a_reconnect(home, 100, 0.2) == ([b"before", b"patient"], [(LossCause.EXPIRED, 1)])


@in_loop
async def test_what_has_something_left_of_its_ttl_arrives_after_a_reconnect(home: Path) -> None:
    assert await held_for_a_reconnect(home, 60_000, 0.05) == ([b"before", b"brief", b"patient"], [])


@pytest.mark.ablation
@in_loop
async def test_without_the_age_of_frames_it_does(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(InboundSession, "reduce_ttl_or_drop", lambda *arguments: True)
    received, lost = await held_for_a_reconnect(home, 100, 0.2)
    assert (received, lost) == ([b"before", b"brief", b"patient"], [])


async def handled_late(home: Path, in_one_record_group: bool) -> tuple[list[bytes], list[tuple[LossCause, int]]]:
    """What a handler gets of ten messages that came at once, and that blocks with the fourth until they are too old."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        got: list[bytes] = []

        def block(message: zmesh.AgentMessage) -> None:
            got.append(message.payload)
            if message.payload == b"3":
                time.sleep(LIVES_S * 1.1)  # nothing else happens on this loop meanwhile

        seven, _ = await agents(a, b, b_handler=block)
        await (await seven.send(9, b"first")).delivered(PATIENCE_S)  # so the others do not wait for a connection
        outbox = link_of(a, "b")
        ttl_ms = int(LIVES_S * 1000)
        route = Route(outbox, Kind.MESSAGE, 9, 7, 1, 1, ttl_ms)
        for number in range(10):
            outbox.append(
                route if in_one_record_group else Route(outbox, Kind.MESSAGE, 9, 7, 1, 1, ttl_ms), b"%d" % number
            )
        await until(lambda: len(got) + b.statistics().lost_expired == 11, "all have ended")
        return got[1:], causes(b)


@pytest.mark.parametrize("in_one_record_group", [False, True])
@in_loop
async def test_what_expires_while_the_handler_has_those_before_is_not_handed_to_it(
    home: Path, in_one_record_group: bool
) -> None:
    got, lost = await handled_late(home, in_one_record_group)
    assert 0 < len(got) < 10
    assert {cause for cause, _ in lost} == {LossCause.EXPIRED}
    assert sum(count for _, count in lost) == 10 - len(got)


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_a_check_before_each_handler_it_would_be(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "zmesh.messaging.mailboxes.handlers.FailureReporter.skip_expired", lambda self, messages, *arguments: messages
    )
    monkeypatch.setattr("zmesh.messaging.mailboxes.turns.Turns.check", lambda self: False)
    assert await handled_late(home, True) == ([b"%d" % number for number in range(10)], [])
