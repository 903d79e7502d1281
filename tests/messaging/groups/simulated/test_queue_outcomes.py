"""A publisher asks about the messages of a queue in ranges, and each still gets its own outcome."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.messaging.groups.real.test_queues import GROUP, QUEUE, members_known
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import node_of

pytestmark = pytest.mark.computes


class Worker:
    """Fails on ``bad``, and waits for ``may_end`` on ``slow``."""

    def __init__(self) -> None:
        self.may_end = asyncio.Event()

    async def __call__(self, message: zmesh.AgentMessage) -> None:
        if message.payload == b"bad":
            raise ValueError
        if message.payload == b"slow":
            await self.may_end.wait()


async def publisher_for(a: zmesh.AgentNetwork, b: zmesh.AgentNetwork, worker: Worker, **options: int) -> zmesh.Agent:
    seven = await a.register_agent(7)
    await (await b.register_agent(9, handler=worker, **options)).join_group(GROUP, queue=QUEUE)
    await members_known(a, 1)
    await (await seven.publish(GROUP, b"first")).handled()
    return seven


async def outcomes(receipts: list[zmesh.Receipt]) -> list[str]:
    async def outcome(receipt: zmesh.Receipt) -> str:
        try:
            await receipt.handled(0.5)
        except zmesh.MessageFailed as failed:
            return failed.cause
        except zmesh.RequestTimeout:
            return "open"
        return "handled"

    return await asyncio.gather(*map(outcome, receipts))


@pytest.mark.parametrize("member", ["here", "elsewhere"])
@simulated
async def test_each_message_of_a_range_has_its_own_outcome(mesh: SimulatedMesh, member: str) -> None:
    a, worker = await mesh.node("a"), Worker()
    b = a if member == "here" else await mesh.node("b")
    seven = await publisher_for(a, b, worker, concurrency=2)
    clean = [await seven.publish(GROUP, payload) for payload in (b"slow", b"good")]
    assert await outcomes(clean) == ["open", "handled"]
    mixed = [await seven.publish(GROUP, payload) for payload in (b"good", b"bad", b"slow")]
    assert await outcomes(mixed) == ["handled", "handler_error", "open"]
    waiting = [await seven.publish(GROUP, payload) for payload in (b"good", b"bad")]
    assert await outcomes(waiting) == ["open", "open"]
    worker.may_end.set()
    assert await outcomes([clean[0], mixed[2], *waiting]) == ["handled", "handled", "handled", "handler_error"]


@simulated
async def test_a_burst_needs_one_question_and_one_answer(mesh: SimulatedMesh) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    seven = await publisher_for(a, b, Worker())
    before = a.statistics().messages_sent + b.statistics().messages_sent
    receipts = [await seven.publish(GROUP, b"good") for _ in range(100)]
    await receipts[-1].handled()
    assert a.statistics().messages_sent + b.statistics().messages_sent - before == 100 + 2


@simulated
async def test_a_message_has_not_failed_because_its_publisher_leaves(mesh: SimulatedMesh) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    receipt = await (await publisher_for(a, b, Worker())).publish(GROUP, b"slow")
    await a.leave_network()
    assert (receipt.state, receipt.cause) == (zmesh.MessageState.DELIVERED, "")


@simulated
async def test_a_leaving_node_cancels_the_handlers_of_all_agents_that_got_a_message(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    seven = await a.register_agent(7)
    for agent_id in (8, 9):
        await (await a.register_agent(agent_id, handler=Worker())).join_group("news")
    await seven.publish("news", b"slow")
    await asyncio.sleep(0.1)
    statistics = node_of(a).plane.runtime.statistics
    await a.leave_network()
    assert (statistics.handlers_cancelled, statistics.handlers_failed) == (2, 0)
