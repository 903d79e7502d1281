"""Requests with ``LEAST_OUTSTANDING`` and ``wait_for_ready`` queue at their caller for the first free agent."""

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import until

MODEL = zmesh.Capability("model", zmesh.Choice.LEAST_OUTSTANDING)
HIGH = zmesh.MessagePriority.HIGH


async def offer(node, desk, agent_id, duration_s, concurrency=1):
    """Returns the payloads that the agent has started to handle."""
    started = []

    async def answer(message):
        started.append(message.payload)
        if duration_s:
            await asyncio.sleep(duration_s)
        return b"done"

    await node.register_agent(agent_id, ["model"], answer, concurrency=concurrency)
    await desk.registry.wait_for_agent(agent_id)
    return started


def ask(agent, payload=b"", **options):
    return asyncio.ensure_future(agent.request(MODEL, payload, wait_for_ready=True, **options))


async def read(agent):
    return [item async for item in agent.stream(MODEL, wait_for_ready=True)]


@pytest.mark.parametrize("way", [ask, read])
@pytest.mark.parametrize(("concurrency", "callers"), [(1, 1), (3, 1), (1, 30), (2, 4)])
@simulated
async def test_a_batch_keeps_all_agents_busy_until_it_ends(mesh, way, concurrency, callers):
    desk, other = await mesh.pair()
    fast = await offer(other, desk, 1, 0.05, concurrency)
    slow = await offer(desk, desk, 2, 0.5, concurrency)
    agents = [await desk.register_agent() for _ in range(callers)]
    began = mesh.now
    await asyncio.gather(*(way(agents[number % callers]) for number in range(30 * concurrency)))
    assert (len(fast), len(slow)) == (27 * concurrency, 3 * concurrency)
    assert mesh.now - began < 1.7


@pytest.mark.parametrize(("to", "waits"), [(MODEL, False), (zmesh.Capability("model"), True)])
@simulated
async def test_other_requests_are_sent_without_a_slot(mesh, to, waits):
    desk, other = await mesh.pair()
    fast = await offer(other, desk, 1, 0.05)
    await offer(other, desk, 2, 0.5)
    await asyncio.gather(*(desk.request(to, wait_for_ready=waits) for _ in range(10)))
    assert len(fast) == 5
    assert desk.registry.agent(1).metadata == {}


@simulated
async def test_a_handler_that_never_suspends_frees_its_slot_at_once(mesh):
    desk, other = await mesh.pair()
    await offer(other, desk, 1, 0)
    callers = [await desk.register_agent() for _ in range(20)]
    await asyncio.gather(*(ask(caller, timeout_s=0.4) for caller in callers))


@simulated
async def test_an_agent_that_is_busy_with_other_messages_is_not_free(mesh):
    desk, other = await mesh.pair()
    busy = await offer(other, desk, 1, 20)
    await offer(other, desk, 2, 0.1)
    await other.send(1, b"direct")
    await asyncio.gather(*(ask(desk, timeout_s=2) for _ in range(10)))
    assert busy == [b"direct"]


@simulated
async def test_an_agent_that_starts_later_shares_the_batch(mesh):
    desk, other = await mesh.pair()
    batch = asyncio.gather(*(ask(desk) for _ in range(10)))
    first = await offer(other, desk, 1, 1)
    await until(lambda: len(first) == 2, "the batch has begun")
    second = await offer(other, desk, 2, 1)
    await batch
    assert len(second) == 4


@simulated
async def test_waiting_requests_start_by_priority_and_then_in_order(mesh):
    desk, other = await mesh.pair()
    started = await offer(other, desk, 1, 1)
    batch = [ask(desk, b"%d" % number) for number in range(4)]
    await until(lambda: started, "the batch has begun")
    await asyncio.gather(*batch, ask(desk, b"urgent", priority=HIGH))
    assert started == [b"0", b"urgent", b"1", b"2", b"3"]


@simulated
async def test_a_steady_backlog_neither_starves_a_request_nor_delays_an_urgent_one(mesh):
    desk, other = await mesh.pair()
    started = await offer(other, desk, 1, 0.1)

    async def keep_asking():
        while b"last" not in started:
            await other.request(1)

    crowd = asyncio.gather(*(keep_asking() for _ in range(10)))
    await until(lambda: started, "the agent is busy")
    await ask(desk, priority=HIGH, timeout_s=0.3)
    await ask(desk, b"last", timeout_s=2.5)
    await crowd
