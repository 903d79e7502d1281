"""A node holds no more objects after 10 N operations than after N (docs/design/20-a-node-at-rest.md)."""

import asyncio

import pytest

import zmesh
from tests.support.census import census
from tests.support.meshes import simulated
from zmesh.node.control.thread import clear_caches
from zmesh.registry.protocol.view import ring_positions

SETTINGS = {
    "durable_limit_bytes": 4 * 8 * 1024,  # about six finished jobs are kept
    "timings": zmesh.Timings(forget_after_s=10.0, resume_window_s=5.0),
}
SETTLE_S = 35.0  # until a departed node is forgotten, and its session in the Raft store has expired
# These have limits that so few operations do not reach.
OF_WRITES = {"Log._payloads", "EventHistory._events"}
OF_DEPARTED_NODES = {
    "AgentNames._former",
    "EndedSessions._received",
    "EndedSessions._sent",
    "View.members",
}
# The simulator keeps each host's rulings, and the statements that it has checked.
OF_THE_SIMULATOR = {"Rulings", "RulingBook", "PolicyHistory", "Alive", "Contact"}


@zmesh.function(concurrency=2)
async def double(number: int) -> int:
    await asyncio.sleep(0.1)
    return 2 * number


@zmesh.function(durable=True)
async def order(context: zmesh.Context, number: int) -> int:
    await context.sleep(0.01)
    return await context.step(double, number)


async def serving_pair(mesh):
    worker = await mesh.node("worker", **SETTINGS)
    await worker.serve(double)
    await worker.serve(order)
    return worker, await mesh.node("caller", **SETTINGS)


async def growing(operation, count):
    """What gains an object for at least every other operation, between ``count`` operations and ten times as many."""
    counts = []
    for numbers in range(count), range(count, 10 * count):
        for number in numbers:
            await operation(number)
        await asyncio.sleep(SETTLE_S)
        clear_caches(2)  # a real node does this every minute
        counts.append(census())
    return {name for name, growth in (counts[1] - counts[0]).items() if growth >= 9 * count / 2}


@simulated
async def test_calls_leave_nothing_behind(mesh):
    _, caller = await serving_pair(mesh)

    async def call(number):
        await caller.remote(double)(number)
        with pytest.raises(zmesh.RequestTimeout):
            await caller.remote(double, timeout_s=0.005)(number)

    assert await growing(call, 10) == set()


@simulated
async def test_jobs_leave_only_the_raft_log_and_the_event_history_behind(mesh):
    _, caller = await serving_pair(mesh)

    async def run_job(number):
        job = await caller.remote(order).spawn(number)
        assert await job.result() == 2 * number

    assert await growing(run_job, 10) == OF_WRITES


@pytest.mark.slow
@simulated
async def test_clients_leave_only_their_last_message_numbers_behind(mesh):
    worker, _ = await serving_pair(mesh)

    async def visit(number):
        name = f"client-{number}"
        async with mesh.network(name, client=True, bootstrap=worker.info().addresses, **SETTINGS) as client:
            await client.remote(double)(number)
        mesh.nodes.remove(client)
        mesh.simulation.world.host(name).kill()

    assert await growing(visit, 4) - OF_DEPARTED_NODES - OF_THE_SIMULATOR == set()


@pytest.mark.slow
@simulated
async def test_reconnections_leave_nothing_behind(mesh):
    _, caller = await serving_pair(mesh)
    world = mesh.simulation.world

    async def reconnect(number):
        world.network.close_all(world.host("caller"))
        await caller.remote(double)(number)

    assert await growing(reconnect, 5) == set()


def test_a_cache_is_kept_until_most_of_its_nodes_have_left():
    ring_positions.cache_clear()
    for name in "abcd":
        ring_positions(name)
    clear_caches(2)
    assert ring_positions.cache_info().currsize == 4
    clear_caches(1)
    assert ring_positions.cache_info().currsize == 0
