"""Calls of a function with ``concurrency`` go to whichever worker has a free slot."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest

import zmesh
from tests.support.directed import directed


class Worker:
    """Serves ``work`` and ``items`` with one slot each, and records what it runs."""

    def __init__(self, name, needs_s):
        self.name, self.needs_s, self.begun, self.running = name, needs_s, [], 0

    async def work(self, n: int) -> str:
        self.begun.append(n)
        self.running += 1
        try:
            assert self.running == 1
            await asyncio.sleep(self.needs_s)
        finally:
            self.running -= 1
        return self.name

    async def items(self, n: int) -> AsyncIterator[str]:
        yield await self.work(n)


async def worker(mesh, name, needs_s, concurrency=1):
    made = Worker(name, needs_s)
    made.node = node = await mesh.node(name)
    made.agent = await node.call(node.network.serve, made.work, concurrency=concurrency)
    await node.call(node.network.serve, made.items, concurrency=concurrency)
    await asyncio.sleep(1.0)
    return made


def call(node, n, **options):
    return node.call(lambda: node.network.remote(Worker.work, **options)(n))


async def mapped(network, numbers, function=Worker.work, **options):
    return [name async for name in network.remote(function, **options).map(range(numbers))]


async def requested(network, numbers):
    agent = await network.register_agent()
    await asyncio.gather(*(agent.request(zmesh.Capability("work"), b'{"n": 0}') for _ in range(numbers)))


async def idempotent(network, numbers):
    await asyncio.gather(*map(network.remote(Worker.work, idempotent=True), range(numbers)))


async def streamed(network, numbers):
    await mapped(network, numbers, Worker.items)


@pytest.mark.parametrize(
    ("calls", "callers"), [(mapped, 1), (mapped, 3), (requested, 2), (idempotent, 1), (streamed, 2)]
)
@directed
async def test_a_fast_and_a_slow_worker_end_together(mesh, calls, callers):
    nodes = [await mesh.node(f"caller{number}") for number in range(callers)]
    fast, slow = await worker(mesh, "fast", 0.1), await worker(mesh, "slow", 0.4)
    began = mesh.now
    await asyncio.gather(*(node.call(calls, node.network, 24 // callers) for node in nodes))
    assert mesh.now - began < 1.15 * 2.0
    assert len(fast.begun) + len(slow.begun) == 24


@directed
async def test_a_worker_that_joins_takes_waiting_calls_and_one_that_dies_loses_only_its_own(mesh):
    a, first = await mesh.node("a"), await worker(mesh, "first", 20.0)
    calls = [call(a, n) for n in range(6)]
    await worker(mesh, "second", 0.5)
    mesh.kill("first")
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert Counter(type(outcome) for outcome in outcomes) == {zmesh.PeerLost: 1, str: 5}
    assert len(first.begun) == 1


@directed
async def test_waiting_calls_end_when_the_last_worker_or_their_own_node_goes(mesh):
    a, b, only = await mesh.node("a"), await mesh.node("b"), await worker(mesh, "only", 20.0)
    running = call(a, 0)
    await asyncio.sleep(0.1)
    of_a, of_b = call(a, 1), call(b, 2)
    await asyncio.sleep(0.1)
    await b.leave()
    with pytest.raises(zmesh.PeerLost, match="left"):
        await of_b
    closing = only.node.call(only.agent.close)
    with pytest.raises(zmesh.UnknownFunction):
        await of_a
    assert not running.done()
    await closing


@directed
async def test_a_long_map_starves_nobody_and_priorities_go_first(mesh):
    a, b, only = await mesh.node("a"), await mesh.node("b"), await worker(mesh, "only", 0.1)
    a.call(mapped, a.network, 20)
    await asyncio.sleep(0.25)
    await asyncio.gather(
        call(b, 100), call(a, 200, priority=zmesh.MessagePriority.HIGH), call(b, 300, to=only.agent.agent_id)
    )
    assert only.begun[3] == 200
    assert len(only.begun) <= 9


@directed
async def test_waiting_counts_for_the_timeout_of_a_call_but_not_of_a_map_that_moves(mesh):
    a, only = await mesh.node("a"), await worker(mesh, "only", 0.4)
    assert len(await a.call(mapped, a.network, 5, timeout_s=0.5)) == 5
    only.needs_s = 10.0
    call(a, 0)
    with pytest.raises(zmesh.RequestTimeout, match=r"^work timed out after .* s: .* did not run"):
        await call(a, 1, timeout_s=0.5)
    with pytest.raises(zmesh.RequestTimeout, match=r"^work timed out after .* s: .* did not run"):
        await a.call(mapped, a.network, 5, timeout_s=0.5)
    assert a.statistics.breakers_opened == 0


@directed
async def test_no_slot_stays_empty_for_wrong_cancelled_or_frozen_callers(mesh):
    a, b, _ = await mesh.node("a"), await mesh.node("b"), await worker(mesh, "only", 0.1)
    began = mesh.now
    wrong = await asyncio.gather(*(call(a, "text") for _ in range(10)), return_exceptions=True)
    assert {type(error) for error in wrong} == {zmesh.InvalidArguments}
    await asyncio.gather(*(call(a, 0, timeout_s=0.05) for _ in range(10)), return_exceptions=True)
    await call(b, 0)
    assert mesh.now - began < 0.45
    a.call(mapped, a.network, 4)
    await asyncio.sleep(0.05)
    mesh.pause("a")
    began = mesh.now
    await b.call(mapped, b.network, 4)
    assert mesh.now - began < 1.1


@directed
async def test_a_worker_without_a_limit_always_has_room(mesh):
    a, _ = await mesh.node("a"), await worker(mesh, "limited", 1.0)

    async def work(n: int) -> str:
        await asyncio.sleep(1.0)
        return "unlimited"

    await a.call(a.network.serve, work)
    assert Counter(await a.call(mapped, a.network, 8)) == {"limited": 1, "unlimited": 7}


@directed
async def test_a_timeout_names_the_function_and_the_timeout_that_was_set(mesh):
    a = await mesh.node("a")
    await worker(mesh, "desk", 24.0)
    first = call(a, 0)
    await asyncio.sleep(0.01)
    with pytest.raises(zmesh.RequestTimeout, match=r"^work on desk timed out after 30 s \(24 s queued\)$"):
        await call(a, 1)
    assert await first == "desk"
    await asyncio.sleep(1.0)
    with pytest.raises(zmesh.RequestTimeout, match=r"^work on desk timed out after 2 s$"):
        await call(a, 2, timeout_s=2)
