"""What a supervisor writes for the jobs of a worker that hangs."""

import asyncio
import traceback

import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh.functions.jobs.diagnostics.labels import read_label
from zmesh.functions.jobs.workers.eviction import Hang, evict_jobs
from zmesh.node.network import node_of

pytestmark = pytest.mark.computes
STACK = 'Traceback (most recent call last):\n  File "app.py", line 1, in hidden_step'


async def two_jobs(mesh):
    """Returns the jobs, and a function that evicts them with the first one as the suspect."""
    labels = {}

    @zmesh.function(durable=True, retries=1, backoff_s=100)
    async def work(context: zmesh.Context, number: int) -> None:
        found = (read_label(frame.name) for frame in traceback.extract_stack())
        labels[number] = {label.uid: label.policy for label in found if label}
        try:
            await asyncio.Event().wait()
        finally:
            if context.is_cancelled:
                await asyncio.sleep(10)

    async def evict(*, name="worker", is_certain=True, has_suspect=True):
        suspects = labels[0] if has_suspect else {}
        hang = Hang(name, node_of(node).plane.runtime.wall_ms(), "hung", STACK, suspects, is_certain)
        await evict_jobs(node_of(node).state_host.strong.client, hang)
        await asyncio.sleep(5)

    node = await serving(mesh, work)
    jobs = [await node.remote(work).spawn(number) for number in range(2)]
    await asyncio.sleep(5)
    return *jobs, evict


async def outcomes(job):
    return [attempt.outcome for attempt in await job.attempts()]


@simulated
async def test_the_culprit_is_retried_after_its_backoff_and_then_fails(mesh):
    culprit, innocent, evict = await two_jobs(mesh)
    await evict()
    await asyncio.sleep(60)
    assert await outcomes(culprit) == ["failed"]
    await asyncio.sleep(40)
    await evict()
    assert (await culprit.status()).state == "failed"
    assert [attempt.traceback for attempt in await culprit.attempts()] == [STACK] * 2
    assert await outcomes(innocent) == ["moved", "moved", "running"]


@simulated
async def test_a_mere_suspect_and_the_jobs_of_other_workers_keep_their_claims(mesh):
    suspect, innocent, evict = await two_jobs(mesh)
    await evict(name="work")
    await evict(is_certain=False)
    assert (await outcomes(suspect), await outcomes(innocent)) == (["running"], ["moved", "running"])


@simulated
async def test_a_job_moves_for_free_until_its_tenth_start_unless_another_job_is_at_fault(mesh):
    _, job, evict = await two_jobs(mesh)
    for _ in range(11):
        await evict(has_suspect=False)
    assert (await job.status()).starts == 10
    await evict()
    assert (await job.status()).starts == 11


@simulated
async def test_a_cancelled_job_that_is_cleaning_up_stays_cancelled(mesh):
    _, job, evict = await two_jobs(mesh)
    await job.cancel()
    await evict()
    assert (await job.status()).state == "cancelled"
