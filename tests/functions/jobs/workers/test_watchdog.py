"""A queue that makes no progress is reported, and one with long, healthy jobs is not."""

import asyncio
from contextlib import suppress

import msgspec
import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh import IncidentKind
from zmesh.functions.jobs.workers.watchdog import QueueStallDetector
from zmesh.tools.commands import doctor
from zmesh.tools.commands.findings import Finding

pytestmark = pytest.mark.computes
WEEK_MS = 7 * 24 * 3600 * 1000


@zmesh.function(durable=True, concurrency=1)
async def fetch(seconds: float) -> None:
    await asyncio.sleep(seconds)


def stalls(node):
    return [each.reason for each in node.problems() if each.kind == IncidentKind.QUEUE_STALLED]


def alarms(node):
    return sum(each.kind == IncidentKind.QUEUE_STALLED for each in node.past_incidents())


@simulated
async def test_a_hung_job_with_others_behind_it_is_reported_until_it_is_cancelled(mesh):
    worker = await serving(mesh, fetch)
    caller = await mesh.node("caller", voter=False)
    for attempt in "first", "second":  # the cancelled job must not count as a long, healthy one
        hung = await caller.remote(fetch).spawn_as(attempt, 1e6)
        queued = await caller.remote(fetch).spawn(0)
        await asyncio.sleep(24.0)
        assert (stalls(worker), (await queued.status()).obstacle) == ([], "")
        await asyncio.sleep(5.0)
        (reason,) = stalls(worker)
        assert reason.startswith("no progress in the queue of fetch for more than 25 s: the running jobs on worker")
        assert repr(attempt) in reason
        assert ((await queued.status()).obstacle, (await hung.status()).obstacle) == (reason, "")
        (finding,) = await doctor.check_jobs(caller)
        assert finding == Finding(False, "1 of the 2 unfinished jobs of fetch cannot continue", reason)
        with pytest.raises(zmesh.RequestTimeout, match="no progress"):
            await queued.result(1.0)

        await asyncio.sleep(10.0)
        await hung.cancel()
        await queued.result()
        await asyncio.sleep(3.0)
        assert (stalls(worker), (await caller.jobs.counts())[0].obstacle) == ([], "")


@pytest.mark.parametrize("sign", ["progress", "steps", "no queue"])
@simulated
async def test_a_long_job_is_no_stall_if_it_shows_progress_or_nothing_waits(mesh, sign):
    async def part(number: int) -> None:
        await asyncio.sleep(15.0)

    @zmesh.function(durable=True, concurrency=1)
    async def convert(context: zmesh.Context) -> None:
        for number in range(3):
            await (context.step(part, number) if sign == "steps" else part(number))
            if sign == "progress":
                context.progress(text="busy")

    node = await serving(mesh, convert)
    jobs = [await node.remote(convert).spawn() for _ in range(1 if sign == "no queue" else 2)]
    await jobs[0].result()
    assert alarms(node) == 0


@simulated
async def test_workers_learn_from_each_other_how_long_healthy_jobs_are_silent(mesh):
    store = await mesh.node("store")
    first = await serving(mesh, fetch, voter=False)
    await (await store.remote(fetch).spawn(30)).result()
    await asyncio.sleep(2.0)
    await first.leave_network()

    await store.serve(fetch)
    for seconds in 1e6, 0:
        await store.remote(fetch).spawn(seconds)
    await asyncio.sleep(59.0)
    assert alarms(store) == 0
    await asyncio.sleep(5.0)
    assert "for more than 60 s" in stalls(store)[0]


@simulated
async def test_a_queue_is_not_stalled_while_another_worker_gets_on_with_it(mesh):
    first = await serving(mesh, fetch)
    await first.remote(fetch).spawn(1e6)
    jobs = [await first.remote(fetch).spawn(10) for _ in range(5)]
    await asyncio.sleep(1.0)
    second = await mesh.node("second", voter=False)
    await second.serve(fetch)
    await asyncio.sleep(32.0)
    status = await jobs[-1].status()
    assert (alarms(first), alarms(second)) == (0, 0)
    assert status.obstacle == ""
    assert (await first.jobs.counts())[0].queued == 1


@simulated
async def test_an_answered_job_that_gets_no_slot_counts_as_waiting(mesh):
    @zmesh.function(durable=True, concurrency=1)
    async def review(context: zmesh.Context, hangs: bool) -> bool:
        return await (asyncio.Event().wait() if hangs else context.input("Merge?", bool))

    node = await serving(mesh, review)
    asking = await node.remote(review).spawn(False)
    await node.remote(review).spawn_as("hung", True)
    await asyncio.sleep(40.0)
    assert alarms(node) == 0
    await asking.answer(True)
    await asyncio.sleep(30.0)
    assert "such as 'hung'" in stalls(node)[0]


@simulated
async def test_a_job_that_waits_for_its_own_earlier_attempt_is_reported(mesh):
    may_end = asyncio.Event()

    @zmesh.function(durable=True)
    async def stubborn() -> None:
        while not may_end.is_set():
            with suppress(asyncio.CancelledError):
                await may_end.wait()

    node = await serving(mesh, stubborn)
    job = await node.remote(stubborn).spawn()
    await asyncio.sleep(1.0)
    await job.cancel()
    await job.retry()
    try:
        await asyncio.sleep(30.0)
        assert (await node.jobs.counts())[0].obstacle.startswith("no progress")
    finally:
        may_end.set()
    await job.result()


@simulated
async def test_a_worker_whose_health_check_fails_is_named_as_the_cause_until_it_leaves(mesh):
    node = await mesh.node("worker")
    agent = await node.serve(fetch, health=zmesh.HealthCheck(lambda: False))
    await asyncio.sleep(10.0)
    job = await node.remote(fetch).spawn(0)
    await asyncio.sleep(30.0)
    assert (await job.status()).obstacle.endswith("the health check of the worker on worker fails")
    assert len(stalls(node)) == 1
    await agent.close()
    await asyncio.sleep(1.0)
    assert stalls(node) == []


def test_silence_counts_from_the_first_waiting_job_or_the_latest_progress():
    detector = QueueStallDetector()

    def is_stalled(now, progressed_at=0.0, has_waiting_jobs=True):
        return detector.is_stalled(now, 0, progressed_at, has_waiting_jobs=has_waiting_jobs)

    detector.restart(50.0)
    assert [is_stalled(now) for now in (100.0, 124.9, 125.0)] == [False, False, True]
    assert not is_stalled(126.0, has_waiting_jobs=False)
    assert [is_stalled(now, 210.0) for now in (200.0, 234.9, 235.0)] == [False, False, True]
    detector.restart(300.0)
    assert [is_stalled(now, 301.0) for now in (325.9, 326.0)] == [False, True]
    assert [is_stalled(now, 341.0) for now in (420.9, 421.0)] == [False, True]  # it has continued after 40 s


def test_the_learned_interval_is_at_most_an_hour_and_is_forgotten_after_a_week():
    detector = QueueStallDetector()
    detector.learn(15.6, 0)
    assert detector.limit_s(0) == 25.0
    detector.learn(16.0, 0)
    assert detector.limit_s(0) == 32.0
    detector.learn(86_400.0, 5)
    assert (detector.limit_s(WEEK_MS + 4), detector.limit_s(WEEK_MS + 5)) == (7200.0, 25.0)


def test_a_stored_interval_replaces_the_own_and_a_malformed_one_is_ignored():
    detector = QueueStallDetector()
    detector.receive(msgspec.msgpack.encode((50.0, 0)))
    assert detector.limit_s(0) == 100.0
    detector.receive(b"\xc1")
    assert detector.limit_s(0) == 25.0
