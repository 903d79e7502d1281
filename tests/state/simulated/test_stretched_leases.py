"""A lock takes a longer lease than its ``ttl_s`` while the Raft store is too slow to keep that alive."""

import asyncio
from functools import partial

import pytest

from tests.support.directed import directed, nodes_of
from zmesh.node.network import node_of
from zmesh.testing import Delay, Rule

directed_for_minutes = partial(directed, longest_s=600.0)


def round_trips_of(mesh, seconds):
    return mesh.rules(Rule(delay=Delay.fixed(seconds / 2)))


async def hold(node, ttl_s, for_s):
    """Take the lock, and write under it. Returns how long its lease had to run at the start."""
    clock = node_of(node.network).state_host.strong.client.clock
    async with node.coordinator.lock("door", ttl_s=ttl_s, raise_if_lost=True) as lock:
        remaining_s = lock.held_until - clock()
        await asyncio.sleep(for_s)
        await node.network.state.strong("visitor").put(node.name.encode())
    return remaining_s


@pytest.mark.parametrize(("ttl_s", "latency_s"), [(0.5, 0.3), (0.5, 0.8), (1.0, 0.6), (1.0, 0.9)])
@directed_for_minutes
async def test_no_holder_loses_its_lock_to_a_slow_store(mesh, ttl_s, latency_s):
    _, *workers = await nodes_of(mesh, "a", "b", "c")
    await workers[0].call(hold, workers[0], ttl_s, 0.0)
    with round_trips_of(mesh, latency_s):
        remaining_s = await asyncio.gather(*(each.call(hold, each, ttl_s, 2.0) for each in workers))
    assert min(remaining_s) > ttl_s


@directed_for_minutes
async def test_a_waiter_replaces_a_lease_that_has_become_too_short_in_the_queue(mesh):
    _, first, second = await nodes_of(mesh, "a", "b")
    holding = first.call(hold, first, 60.0, 10.0)
    await asyncio.sleep(3.0)
    waiting = second.call(hold, second, 1.0, 2.0)
    await asyncio.sleep(1.0)
    with round_trips_of(mesh, 0.45):
        await holding
        assert await waiting > 1.0


@pytest.mark.parametrize(("ttl_s", "latency_s"), [(1.0, 0.3), (10.0, 0.9)])
@directed_for_minutes
async def test_a_ttl_that_has_room_for_three_renewals_is_kept(mesh, ttl_s, latency_s):
    _, worker = await nodes_of(mesh, "a")
    with round_trips_of(mesh, latency_s):
        for _ in range(3):
            assert await worker.call(hold, worker, ttl_s, 1.0) < ttl_s


@directed_for_minutes
async def test_leases_are_short_again_when_the_store_has_recovered(mesh):
    _, worker = await nodes_of(mesh, "a")
    await worker.call(hold, worker, 1.0, 0.0)
    with round_trips_of(mesh, 0.8):
        assert await worker.call(hold, worker, 1.0, 0.0) > 1.0
    await asyncio.sleep(1.0)  # The delayed messages arrive.
    await worker.call(hold, worker, 1.0, 0.0)
    assert await worker.call(hold, worker, 1.0, 0.0) < 1.0


@directed_for_minutes
async def test_a_lease_is_stretched_to_two_minutes_at_most(mesh):
    (node,) = await nodes_of(mesh)
    store = await node.call(lambda: node_of(node.network).state_host.strong.client)
    await node.call(hold, node, 10.0, 0.0)
    store.held_leases.renewal_s = 50.0
    store.held_leases.record_latency = lambda _asked_at: None
    assert await node.call(hold, node, 10.0, 0.0) == pytest.approx(120.0, abs=0.5)
