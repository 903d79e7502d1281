"""Bulk changes that meet a race, a full backlog or a blocked job; and the cost of counting delayed jobs."""

import asyncio
import cProfile

import pytest

import zmesh
from tests.functions.jobs.test_blocked import Shop
from tests.gateway.http.test_job_filters import typed
from tests.gateway.http.test_jobs import client, open_office
from tests.gateway.support.simulated import at_desk
from tests.support.jobs import KIB, approve, serving
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.records import read_record

pytestmark = pytest.mark.computes


@simulated
async def test_a_bulk_retry_stops_at_a_full_backlog_and_says_how_far_it_got(mesh):
    node = await serving(mesh, approve, durable_limit_bytes=4 * 16 * KIB)
    delayed = node.remote(approve, delay_s=3600)
    await asyncio.gather(*(delayed.spawn("tea") for _ in range(10)))
    assert await node.jobs.cancel_all("approve") == 10
    await asyncio.gather(*(delayed.spawn("tea") for _ in range(10)))
    with pytest.raises(zmesh.BacklogFull, match="retried 6 of 10 jobs of approve, and then stopped"):
        await node.jobs.retry_all(state=JobState.CANCELLED)
    (counts,) = await node.jobs.counts()
    assert (counts.queued, counts.cancelled) == (16, 4)


@simulated
async def test_cancelling_the_queued_jobs_spares_those_that_start_meanwhile(mesh):
    node = await serving(mesh, approve)
    await asyncio.gather(*(node.remote(approve, delay_s=10).spawn("tea") for _ in range(70)))
    oldest = (await node.jobs.list())[-1]
    async for status in node.jobs.get("approve", oldest.id).watch():
        if status.starts:
            break
    count = await node.jobs.cancel_all(state=JobState.QUEUED)
    assert count > 0
    assert [each.starts for each in await node.jobs.list(state=JobState.CANCELLED)] == [0] * count


@simulated
async def test_blocked_jobs_are_retried_only_by_their_state_and_cancelled_as_unfinished(mesh):
    node = await mesh.node("worker")
    job, blocked = await Shop().blocked_job(node)
    assert await node.jobs.retry_all("order") == await node.jobs.cancel_all(state=JobState.QUEUED) == 0
    assert await node.jobs.retry_all(state=JobState.BLOCKED) == 1
    await asyncio.sleep(5.0)
    assert (await job.status()).starts == blocked.starts + 1
    assert await node.jobs.cancel_all("order") == 1


@simulated
async def test_counting_decodes_no_delayed_job(mesh):
    node = await serving(mesh, approve)
    await asyncio.gather(*(node.remote(approve, delay_s=3600).spawn("tea") for _ in range(20)))
    await node.jobs.counts()
    await asyncio.sleep(1.0)
    with cProfile.Profile() as profile:
        (counts,) = await node.jobs.counts()
    assert counts.delayed == 20
    assert read_record.__code__ not in [entry.code for entry in profile.getstats()]


@at_desk
async def test_a_bulk_change_warns_of_an_unknown_function_and_names_no_hidden_one(desk, caplog):
    await open_office(desk)
    nothing = {"count": 0, "functions": {}, "dry_run": False}
    for verb, change in (("retry", desk.network.jobs.retry_all), ("cancel", desk.network.jobs.cancel_all)):
        caplog.clear()
        assert await change("report") == await change("reprot") == 0
        (warning,) = caplog.messages
        assert warning.startswith("unknown function 'reprot'")
        assert warning.endswith("did you mean 'report'?")
        assert warning in await typed(desk, f"jobs {verb} --all --function reprot")
        assert "warning" not in await typed(desk, f"jobs {verb} --all --function report")
        assert await client(desk)("POST", f"bulk-jobs/{verb}?function=report") == (200, nothing)
        assert await client(desk)("POST", f"bulk-jobs/{verb}?function=reprot") == (200, nothing | {"warning": warning})
        _, restricted = await client(desk, verb, "ask reprot")("POST", f"bulk-jobs/{verb}?function=reprot")
        assert restricted["warning"].endswith("check its name")
