"""Setting the clock deletes no finished job, and changes the length of no wait in a job."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, hub_of, serve, spawn
from zmesh.functions.jobs.retention import PRUNE_EVERY_JOBS

HOUR_S = 3600
WAIT_S = 90  # A waiting job looks at the clock after a minute.
KINDS = ["sleep", "question", "step backoff"]


@zmesh.function(durable=True)
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.slow
@directed
async def test_finished_job_stays_when_the_clock_skips_a_month(mesh):
    hub = await hub_of(mesh)
    await serve(hub, double)
    first = await spawn(hub, double, 1)
    await hub.call(first.result)
    hub.host.clock.step_wall(30 * 86_400)
    for job in await asyncio.gather(*(spawn(hub, double, n) for n in range(PRUNE_EVERY_JOBS))):
        await hub.call(job.result)
    await asyncio.sleep(2)
    assert (await hub.call(first.status)).has_ended


async def start_waiting(mesh, node, kind):
    """Start a job that waits for about ``WAIT_S``. Returns its function and its end time."""
    began_at = mesh.now

    async def upload() -> None:
        if mesh.now < began_at + 1:
            raise ConnectionError("the service is down")

    @zmesh.function(durable=True)
    async def wait(context: zmesh.Context) -> float:
        if kind == "sleep":
            await context.sleep(WAIT_S)
        elif kind == "question":
            with suppress(TimeoutError):
                await context.input("Continue?", bool, timeout_s=WAIT_S)
        else:
            await context.step_with(retries=1, backoff_s=WAIT_S)(upload)
        return mesh.now

    await serve(node, wait)
    await node.call(lambda: node.network.jobs.spawn("wait", b"{}", job_id="only"))
    await asyncio.sleep(2)
    return wait, await wakes_at(mesh, node)


async def wakes_at(mesh, node):
    (status,) = await node.call(lambda: node.network.jobs.list())
    return mesh.now + (status.wakes_ms - node.host.wall_ms) / 1000


async def woke_at(node, function):
    return await node.call(lambda: node.network.remote(function).job("only").result())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("event", ["none", "crash", "shutdown"])
@partial(directed, longest_s=200)
async def test_wait_keeps_its_length_when_the_clock_is_set(mesh, kind, event):
    hub = await hub_of(mesh)
    function, due = await start_waiting(mesh, hub, kind)
    for step_s in (-HOUR_S, 12 * HOUR_S):
        hub.host.clock.step_wall(step_s)
        await asyncio.sleep(3)
        assert await wakes_at(mesh, hub) == pytest.approx(due, abs=0.1)
    if event == "shutdown":
        hub.host.clock.step_wall(HOUR_S)
        await hub.leave()
    if event != "none":
        await hub.start()
        await serve(hub, function)
    assert await woke_at(hub, function) == pytest.approx(due, abs=0.5)


@pytest.mark.parametrize("kind", KINDS)
@partial(directed, longest_s=200)
async def test_resumed_wait_ends_on_time_after_a_boot_with_a_late_clock(mesh, kind):
    hub = await hub_of(mesh)
    function, due = await start_waiting(mesh, hub, kind)
    await hub.leave()
    hub.host.clock.step_wall(-HOUR_S)
    await hub.start()
    await serve(hub, function)
    await asyncio.sleep(5)
    hub.host.clock.step_wall(HOUR_S)
    assert await woke_at(hub, function) == pytest.approx(due, abs=0.5)
