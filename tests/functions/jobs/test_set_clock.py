"""Setting the clock deletes no finished job."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed, hub_of, serve, spawn
from zmesh.functions.jobs.retention import PRUNE_EVERY_JOBS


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
