"""A node leaves while its handlers are at work: they are cancelled, and that is no failure of theirs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmesh
from tests.messaging.groups.real.test_queues import GROUP, QUEUE, members_known
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh import Capability
from zmesh.messaging.protocol.loss_log import LossCause

LEAVER, OTHER, ASKER, WORK, IN_HAND = 10, 11, 1, "work", "in hand"


async def at_work(network: zmesh.AgentNetwork) -> list[bytes]:
    """Register an agent whose handler never returns, and says so in shared state; what it has got."""
    got: list[bytes] = []

    async def handle(message: zmesh.AgentMessage) -> None:
        await network.state.set(IN_HAND).add(message.message_id)
        got.append(message.payload)
        try:
            await asyncio.Event().wait()
        finally:
            await network.state.set(IN_HAND).discard(message.message_id)

    agent = await network.register_agent(LEAVER, [WORK], handler=handle)
    await agent.join_group(GROUP, queue=QUEUE)
    return got


async def other(network: zmesh.AgentNetwork) -> None:
    """Register one that answers at once."""

    async def handle(message: zmesh.AgentMessage) -> bytes:
        return b"done by the other"

    agent = await network.register_agent(OTHER, [WORK], handler=handle)
    await agent.join_group(GROUP, queue=QUEUE)


@in_loop
async def test_what_a_leaving_node_was_handling_goes_to_another(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(grace_period_s=0.2)
        got = await at_work(b)
        asker = await a.register_agent(ASKER)
        await members_known(a, 1)
        await a.registry.wait_for_agent(LEAVER, PATIENCE_S)
        work = Capability(WORK)
        twice = asyncio.ensure_future(asker.request(work, b"r", idempotent=True, timeout_s=PATIENCE_S))
        once = asyncio.ensure_future(asker.request(work, b"r", timeout_s=PATIENCE_S))
        job = await asker.publish(GROUP, b"job")
        await until(lambda: len(got) == 3, "all are being handled")
        await other(a)
        await members_known(a, 2)
        await b.leave_network()
        assert (await twice).payload == b"done by the other"
        with pytest.raises(zmesh.PeerLost):
            await once
        await job.handled(PATIENCE_S)
        assert (a.statistics().requests_failed_over, a.statistics().queued_moved) == (1, 1)
        assert await a.state.set(IN_HAND).value() == []


@in_loop
async def test_a_message_in_flight_is_lost_with_its_agent_and_not_by_its_handler(
    home: Path, loop: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(grace_period_s=0.2)
        got = await at_work(b)
        sender = await a.register_agent(ASKER)
        await a.registry.wait_for_agent(LEAVER, PATIENCE_S)
        await sender.send(LEAVER, b"message")
        await until(lambda: got, "it is being handled")
        plane = node_of(b).plane
        await b.leave_network()
        assert [loss.cause for loss in plane.runtime.losses.log.losses()] == [LossCause.AGENT_CLOSED]
        counters = plane.runtime.statistics
        assert (counters.handlers_cancelled, counters.handlers_failed, counters.lost_handler_error) == (1, 0, 0)
        assert not [record for record in caplog.records if record.name == "zmesh.handlers"]


@in_loop
async def test_work_that_ends_with_its_node_may_use_the_network_for_that(home: Path) -> None:
    ended: list[str] = []
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        has_begun = asyncio.Event()

        async def work() -> None:
            has_begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                await a.state.counter("ends").add()
                ended.append(a.node_id)

        await a.coordinator.singleton("work", work)
        await has_begun.wait()
        await a.leave_network()
    assert ended == ["a"]
