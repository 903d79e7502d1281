"""The start time, priority and time limit of a job."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh import MessagePriority

pytestmark = pytest.mark.computes
TEN_YEARS_S = 315_360_000


@zmesh.function(durable=True)
async def started_at() -> float:
    return asyncio.get_running_loop().time()


@simulated
async def test_delayed_jobs_start_on_time_also_on_a_later_worker(mesh):
    node = await mesh.node("worker")
    agent = await node.serve(started_at)
    began = await (await node.remote(started_at, delay_s=0).spawn()).result()
    now = datetime.fromtimestamp(mesh.simulation.host("worker").wall_ms / 1000, timezone(timedelta(hours=5)))
    jobs = [await node.remote(started_at, delay_s=delay_s).spawn() for delay_s in (9, 2, 7)]
    jobs.append(await node.jobs.spawn("started_at", b"{}", start_at=now + timedelta(seconds=5)))
    jobs.append(await node.remote(started_at, start_at=now - timedelta(days=1)).spawn())
    status = await jobs[0].status()
    assert (status.state, status.start_ms, status.wakes_ms) == ("queued", *[status.created_ms + 9000] * 2)
    await jobs[2].cancel()
    await jobs[2].retry()
    await jobs[1].result()
    await agent.close()
    await node.serve(started_at)
    assert [await job.result() - began for job in jobs] == pytest.approx([9, 2, 7, 5, 0], abs=0.3)


@simulated
async def test_a_delayed_job_follows_a_step_of_the_clock_within_a_minute(mesh):
    node = await serving(mesh, started_at)
    job = await node.remote(started_at, delay_s=3600).spawn()
    cancelled = [await node.remote(started_at, delay_s=60).spawn() for _ in range(3)]
    for each in cancelled:
        await each.cancel()
    mesh.simulation.host("worker").clock.step_wall(3600)
    await job.result(61)
    assert [(await each.status()).starts for each in cancelled] == [0, 0, 0]


@pytest.mark.parametrize("limit", [{"concurrency": 1}, {"concurrency_key": ()}, {"rate_limit": "1/s"}])
@simulated
async def test_jobs_start_by_priority_and_then_in_order(mesh, limit):
    order = []

    @zmesh.function(durable=True, **limit)
    async def work(name: str) -> None:
        order.append(name)

    node = await mesh.node("worker")
    names = ["LOW 1", "NORMAL 1", "HIGH 1", "NORMAL 2", "CRITICAL 1", "HIGH 2"]
    jobs = [await node.remote(work, priority=MessagePriority[name[:-2]]).spawn(name) for name in names]
    await node.serve(work)
    await jobs[0].result()
    assert order == ["CRITICAL 1", "HIGH 1", "HIGH 2", "NORMAL 1", "NORMAL 2", "LOW 1"]


@simulated
async def test_a_child_gets_the_options_of_its_own_remote(mesh):
    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> str:
        return (await context.network.remote(started_at, delay_s=5, time_limit_s=7).spawn()).id

    node = await serving(mesh, parent)
    child_id = await (await node.remote(parent, priority=MessagePriority.HIGH).spawn()).result()
    child = await node.remote(started_at).job(child_id).status()
    assert (child.start_ms - child.created_ms, child.time_limit_s, child.priority) == (5000, 7, MessagePriority.NORMAL)


@simulated
async def test_an_attempt_that_exceeds_its_time_limit_is_retried_from_its_recorded_steps(mesh):
    calls = []

    async def part(name: str) -> None:
        calls.append(name)
        await asyncio.sleep(1e6 if calls == ["first", "second"] else 0)

    @zmesh.function(durable=True, retries=1, time_limit_s=5)
    async def work(context: zmesh.Context) -> None:
        try:
            await context.step(part, "first")
            await context.step(part, "second")
        finally:
            await context.step(part, "cleanup")

    node = await serving(mesh, work)
    await (await node.remote(work).spawn()).result(10)
    assert calls == ["first", "second", "second", "cleanup"]


@pytest.mark.parametrize("how", ["hangs", "sleeps", "asks", "ignores the cancellation"])
@simulated
async def test_the_time_limit_of_a_job_replaces_that_of_its_function(mesh, how):
    @zmesh.function(durable=True, time_limit_s=1)
    async def work(context: zmesh.Context) -> None:
        if how == "sleeps":
            await context.sleep(1000)
        elif how == "asks":
            await context.input("Continue?", bool)
        elif how == "ignores the cancellation":
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)
        await asyncio.sleep(6)

    node = await serving(mesh, work)
    job = await node.remote(work, time_limit_s=4).spawn()
    began = mesh.now
    with pytest.raises(zmesh.HandlerFailed, match=r"TimeLimitExceeded.*time limit of 4 s"):
        await job.result()
    assert mesh.now - began == pytest.approx(4, abs=0.5)
    await asyncio.sleep(8)
    status = await job.status()
    assert (status.state, status.starts, status.question) == ("failed", 1, "")


@simulated
async def test_an_option_that_does_not_apply_is_an_error(mesh):
    node = await serving(mesh, started_at)
    for options, reason in [
        *[({"delay_s": each}, "from 0 to 10 years") for each in (-1, TEN_YEARS_S + 1, "5", True, float("nan"))],
        *[({"start_at": each}, "with a time zone") for each in (datetime.fromisoformat("2030-01-01"), "2030-01-01")],
        ({"delay_s": 0, "start_at": datetime(2030, 1, 1, tzinfo=UTC)}, "only one of them"),
        ({"time_limit_s": 0}, "positive"),
        ({"priority": 9}, "must be a zmesh.MessagePriority"),
        ({"delay_s": 1, "timeout_s": 5}, "use time_limit_s="),
    ]:
        with pytest.raises(zmesh.UsageError, match=reason):
            await node.remote(started_at, **options).spawn()
    remote = node.remote("started_at", delay_s=TEN_YEARS_S, time_limit_s=TEN_YEARS_S)
    for call in remote(), remote.all(), anext(aiter(remote())):
        with pytest.raises(zmesh.UsageError, match="delay_s= applies only to jobs"):
            await call
    with pytest.raises(zmesh.InvalidArguments, match=r"use remote\(started_at, priority=...\).spawn"):
        await node.remote(started_at).spawn(priority=MessagePriority.HIGH)
    with pytest.raises(zmesh.UsageError, match="not the function itself: pass 'started_at'"):
        await node.jobs.list(started_at)
    assert await node.jobs.list() == []


@simulated
async def test_a_remote_with_call_options_still_spawns_but_warns(mesh):
    node = await serving(mesh, started_at)
    with pytest.warns(FutureWarning, match="timeout_s= applies to calls of started_at, but not to its jobs") as caught:
        job = await node.remote(started_at, timeout_s=5).spawn()
    assert caught[0].filename == __file__
    await job.result()
