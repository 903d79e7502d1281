"""Jobs as callers see them, in the simulator: spawning, results, questions, cancelling, lists and limits."""

import asyncio
import dataclasses
import itertools
import json

import numpy as np
import pytest

import zmesh
from tests.support.jobs import KIB, approve, keep, serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.store import JobStore

pytestmark = pytest.mark.computes


@dataclasses.dataclass
class Order:
    item: str
    count: int = 1


class SoldOut(Exception):
    pass


@zmesh.function(durable=True)
def double(order: Order) -> Order:
    return Order(order.item, order.count * 2)


@simulated
async def test_a_job_outlives_its_caller_and_waits_for_a_worker(mesh):
    worker, caller = await mesh.node("worker"), await mesh.node("caller", client=True)
    job = await caller.remote(double).spawn(Order("tea"))
    status = await job.status()
    assert (status.state, status.caller) == (JobState.QUEUED, "caller")
    assert "no worker is accepting jobs of 'double'" in status.obstacle
    with pytest.raises(zmesh.RequestTimeout, match="did not finish within 3 s: no worker is accepting"):
        await job.result(3)
    assert [each.kind for each in caller.past_incidents()] == [zmesh.IncidentKind.JOBS_WAITING]
    await caller.leave_network()

    await worker.serve(double)
    found = worker.remote(double).job(job.id)
    assert await found.result() == Order("tea", 2)
    assert await found.result(0) == Order("tea", 2)
    assert json.loads(await found.result_json()) == {"item": "tea", "count": 2}
    status = await found.status()
    assert (status.state, status.node, status.starts, status.obstacle) == (JobState.DONE, "worker", 1, "")


@simulated
async def test_a_worker_that_is_still_registering_is_not_reported_as_missing(mesh):
    desk = await mesh.node("desk")
    job = await desk.remote(double).spawn(Order("tea"))
    assert "no worker is accepting" in (await job.status()).obstacle
    await desk.serve(double)
    status = await job.status()  # its lease and its key take two writes, which this read overtakes
    assert (status.state, status.obstacle) == (JobState.QUEUED, "")


@simulated
async def test_a_function_that_is_not_durable_counts_as_a_starting_worker_for_only_ten_seconds(mesh):
    desk = await mesh.node("desk")
    job = await desk.remote(double).spawn(Order("tea"))
    await desk.serve(lambda: None, name="double")
    with pytest.raises(zmesh.RequestTimeout, match="it is queued"):
        await job.result(9)
    assert not desk.past_incidents()
    with pytest.raises(zmesh.RequestTimeout, match="no worker is accepting"):
        await job.result(5)
    assert [each.kind for each in desk.past_incidents()] == [zmesh.IncidentKind.JOBS_WAITING]


@simulated
async def test_a_job_says_at_once_that_the_last_worker_was_killed(mesh):
    desk = await mesh.node("desk")
    await desk.remote(double).spawn(Order("first"))  # creates the store
    worker = mesh.program("worker", lambda network: network.serve(double))
    await (await desk.remote(double).spawn(Order("tea"))).result()
    worker.kill()
    job = await desk.remote(double).spawn(Order("tea"))
    await asyncio.sleep(5.0)
    assert "no worker is accepting" in (await job.status()).obstacle
    assert [each.workers for each in await desk.jobs.counts()] == [0]


@simulated
async def test_spawn_as_starts_a_job_once(mesh):
    remote = (await serving(mesh, double)).remote(double)
    jobs = await asyncio.gather(*(remote.spawn_as("order 7", Order("tea", count)) for count in (1, 2, 3)))
    assert [job.is_new for job in jobs] == [True, False, False]
    assert [await job.result() for job in jobs] == [Order("tea", 2)] * 3
    assert not (await remote.spawn_as("order 7", Order("tea"))).is_new


@simulated
async def test_mistakes_are_refused_before_a_job_is_stored(mesh):
    def plain() -> None: ...

    node = await serving(mesh, double, keep, plain)
    for spawn, error, text in [
        (node.remote(double).spawn(Order("tea", "many")), zmesh.InvalidArguments, "order.count"),
        (node.remote("double").spawn(order={"item": 5}), zmesh.InvalidArguments, "order.item"),
        (node.jobs.spawn("double", b"{"), zmesh.InvalidArguments, "JSON"),
        (node.remote("doubel").spawn(), zmesh.UnknownFunction, "did you mean 'double'"),
        (node.remote(plain).spawn(), zmesh.UsageError, "durable=True"),
        (node.remote(double).spawn_as("a/b", Order("tea")), zmesh.UsageError, "without '/'"),
        (node.remote(double, to=7).spawn(Order("tea")), zmesh.UsageError, "any free worker"),
        (node.remote(keep).spawn(bytes(17_000_000)), zmesh.MessageTooLarge, "pass a reference to it"),
        (node.remote(double).job("nothing").result(), zmesh.UnknownJob, "has no job 'nothing'"),
        (node.jobs.list(state="late"), zmesh.UsageError, "queued, running"),
    ]:
        with pytest.raises(error, match=text):
            await spawn
    assert await node.jobs.list() == []
    with pytest.raises(zmesh.UsageError, match="retries only applies to jobs"):
        zmesh.function(retries=2)


@simulated
async def test_the_largest_arguments_and_result_are_stored(mesh):
    data = bytes(511 * KIB - 20)
    assert await (await (await serving(mesh, keep)).remote(keep).spawn(data)).result() == data


@simulated
async def test_a_result_is_read_as_json_whatever_it_holds(mesh):
    @zmesh.function(durable=True)
    def scale(values: np.ndarray) -> dict[str, np.ndarray]:
        return {"twice": values * 2}

    job = await (await serving(mesh, scale)).jobs.spawn("scale", b'{"values": [[1, 2], [3, 4]]}')
    assert json.loads(await job.result_json()) == {"twice": [[2, 4], [6, 8]]}


@simulated
async def test_a_question_takes_the_first_answer_that_fits(mesh):
    job = await (await serving(mesh, approve)).remote(approve).spawn("tea")
    status = await until(job, JobState.ASKING)
    assert (status.question, status.schema) == ("Ship tea?", {"type": "boolean"})
    assert json.loads(await job.arguments_json()) == {"what": "tea"}
    for _ in range(2):
        with pytest.raises(zmesh.InvalidArguments, match="still waiting for input"):
            await job.answer("perhaps")
    with pytest.raises(zmesh.WrongJobState, match="another question"):
        await job.answer(True, question_id="earlier")
    first, second = await asyncio.gather(job.answer_json(b"true"), job.answer(False), return_exceptions=True)
    assert (first, type(second)) == (None, zmesh.WrongJobState)
    assert await job.result() == "tea"
    assert [(step.name, step.kind) for step in await job.steps()] == [("Ship tea?", "input")]


@simulated
async def test_suspended_jobs_use_no_slot_and_queue_for_one_when_they_resume(mesh):
    running = []

    @zmesh.function(durable=True, concurrency=1)
    async def nap(context: zmesh.Context, seconds: float) -> int:
        await context.sleep(seconds)
        running.append(None)
        await asyncio.sleep(0.1)
        return len([running.pop(), *running])

    node = await serving(mesh, nap)
    long = await node.remote(nap).spawn(3 * 24 * 3600)
    jobs = [await node.remote(nap).spawn(1.0) for _ in range(4)]
    assert await asyncio.gather(node.remote(nap)(1.0), *(job.result() for job in jobs)) == [1] * 5
    status = await long.status()
    assert (status.state, round((status.wakes_ms - status.created_ms) / 3_600_000)) == (JobState.RUNNING, 72)


@simulated
async def test_a_job_that_waits_for_its_children_leaves_them_its_slot(mesh):
    @zmesh.function(durable=True, concurrency=1)
    async def leaves(context: zmesh.Context, depth: int) -> int:
        children = [await context.network.remote(leaves).spawn(depth - 1) for _ in range(2 if depth else 0)]
        return sum(await asyncio.gather(*(child.result() for child in children))) or 1

    assert await (await (await serving(mesh, leaves)).remote(leaves).spawn(2)).result(10) == 4


@simulated
async def test_errors_are_retried_with_backoff_and_retry_continues_from_the_steps(mesh):
    steps, starts = [], []

    def fetch() -> int:
        steps.append(None)
        return 7

    @zmesh.function(durable=True, retries=2)
    async def shaky(context: zmesh.Context) -> int:
        starts.append(mesh.now)
        number = await context.step(fetch)
        if len(starts) < 4:
            raise ValueError("not yet")
        return number

    job = await (await serving(mesh, shaky)).remote(shaky).spawn()
    with pytest.raises(zmesh.HandlerFailed, match="failed with ValueError: not yet"):
        await job.result()
    assert [round(later - earlier) for earlier, later in itertools.pairwise(starts)] == [1, 2]
    await job.retry()
    assert (await job.result(), len(steps), (await job.status()).error_text) == (7, 1, "")
    with pytest.raises(zmesh.WrongJobState, match="is done"):
        await job.retry()


@simulated
async def test_a_listed_error_arrives_as_itself_and_is_not_retried(mesh):
    @zmesh.function(durable=True, retries=5, raises=SoldOut)
    def buy(item: str) -> None:
        raise SoldOut(item)

    job = await (await serving(mesh, buy)).remote(buy).spawn("tea")
    with pytest.raises(SoldOut, match="tea"):
        await job.result()
    assert (await job.status()).starts == 1


@simulated
async def test_cancelling_stops_the_function_and_progress_is_seen(mesh):
    stopped = asyncio.Event()

    @zmesh.function(durable=True)
    async def long(context: zmesh.Context) -> None:
        context.progress(0.5, "half \ud83d")
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    job = await (await serving(mesh, long)).remote(long).spawn()
    async for status in job.watch():
        if status.fraction == 0.5 and not status.has_ended:
            assert status.text.startswith("half")
            assert await job.cancel()
    await stopped.wait()
    assert not await job.cancel()
    with pytest.raises(zmesh.JobCancelled):
        await job.result()


@simulated
async def test_steps_check_what_they_are_given_and_are_plain_calls_outside_a_job(mesh):
    def make(item: str) -> Order:
        return Order(item)

    @zmesh.function(durable=True)
    async def try_step(context: zmesh.Context, way: str) -> str:
        if way == "input":
            await context.input("Who?")
        work, argument = {"lambda": (lambda item: item, ""), "socket": (make, object())}.get(way, (make, way))
        return f"{(await context.step(work, argument)).item} {context.job_id}"

    remote = (await serving(mesh, try_step)).remote(try_step)
    assert await remote("tea") == "tea None"
    assert await (await remote.spawn_as("j", "tea")).result() == "tea j"
    for way, text in [("lambda", "a step cannot be a lambda"), ("socket", "so they must be serializable")]:
        with pytest.raises(zmesh.HandlerFailed, match=text):
            await (await remote.spawn(way)).result()
    with pytest.raises(zmesh.HandlerFailed, match="only a job can ask"):
        await remote("input")


@simulated
async def test_work_goes_to_whoever_is_free(mesh):
    @zmesh.function(durable=True, concurrency=1)
    async def work(context: zmesh.Context) -> str:
        await asyncio.sleep(0.3 if context.network.node_id == "worker" else 0.1)
        return context.network.node_id

    slow, fast = await serving(mesh, work), await mesh.node("fast")
    await fast.serve(work)
    await asyncio.sleep(1.0)
    jobs = await asyncio.gather(*(slow.remote(work).spawn() for _ in range(16)))
    assert [await job.result() for job in jobs].count("fast") in (11, 12, 13)


@simulated
async def test_jobs_are_listed_counted_and_found(mesh):
    node = await mesh.node("worker")
    assert (await node.jobs.list(), await node.jobs.counts()) == ([], [])
    assert not (await node.state.strong_status()).voters  # reading creates no store
    await node.serve(approve)
    asking = await node.jobs.spawn("approve", b'{"what": "tea"}', owner="anna", tags={"chat": "7"})
    await until(asking, JobState.ASKING)
    queued = [await node.remote(double).spawn(Order("tea")) for _ in range(3)]
    await queued[1].cancel()

    first = await node.jobs.list(limit=2)
    rest = await node.jobs.list(before=first[-1].cursor)
    assert [status.id for status in first + rest] == [job.id for job in reversed([asking, *queued])]
    assert [status.tags for status in await node.jobs.list(owner="anna")] == [{"chat": "7"}]
    assert [status.id for status in await node.jobs.list("double", state="cancelled")] == [queued[1].id]
    one, other = await node.jobs.counts()
    assert one == zmesh.JobCounts(function="approve", asking=1, workers=1, queue_bytes=KIB, queue_limit_bytes=512 << 20)
    assert (other.queued, other.cancelled, other.workers, bool(other.obstacle)) == (2, 1, 0, True)
    assert (await node.jobs.find(asking.id)).function == "approve"


@simulated
async def test_a_full_backlog_refuses_new_jobs_and_loses_none(mesh):
    node = await mesh.node("worker", durable_limit_bytes=4 * 256 * KIB)
    sizes = [60 * KIB] * 3 + [10] * 70
    outcomes = [
        *[await node.remote(keep).spawn(bytes(size)) for size in sizes[:3]],
        *await asyncio.gather(*(node.remote(keep).spawn(bytes(size)) for size in sizes[3:]), return_exceptions=True),
    ]
    jobs = [each for each in outcomes if isinstance(each, zmesh.Job)]
    assert {type(each) for each in outcomes} == {zmesh.Job, zmesh.BacklogFull}
    assert len(jobs) == 3 + 64
    await node.serve(keep)
    assert sum([len(await job.result()) for job in jobs]) == sum(sizes[:67])
    await node.remote(keep).spawn(b"")


@simulated
async def test_one_owner_leaves_room_in_the_backlog_for_others(mesh):
    node = await serving(mesh, approve, durable_limit_bytes=4 * 16 * KIB)

    def spawn(owner, job_id):
        return node.jobs.spawn("approve", b'{"what": "tea"}', job_id=f"{owner}{job_id}", owner=owner)

    for owner, share in ("anna", 9), ("ben", 4):
        for number in range(share):
            job = await spawn(owner, number)
        with pytest.raises(zmesh.BacklogFull, match=f"'{owner}' has reached its quota"):
            await spawn(owner, share)
    assert not (await spawn("ben", 0)).is_new
    await job.cancel()
    assert (await spawn("ben", "again")).is_new
    assert (await node.remote(approve).spawn("tea")).is_new


@simulated
async def test_the_oldest_ended_jobs_are_removed_whole(mesh):
    node = await serving(mesh, keep, durable_limit_bytes=4 * 256 * KIB)
    keys = []
    for number in range(12):
        job = await node.remote(keep).spawn_as(str(number), bytes(50 * KIB))
        await (job.cancel() if number % 2 else job.result())
        await asyncio.sleep(0.2)
        keys.append((await node.state.strong_status()).keys)
    assert [status.id for status in await node.jobs.list()] == ["11", "10", "9", "8", "7"]
    assert keys[-1] == keys[-3]
    with pytest.raises(zmesh.UnknownJob, match="kept for a week"):
        await node.remote(keep).job("0").result()


@simulated
async def test_a_waiter_gets_an_error_when_its_node_leaves(mesh):
    node = await mesh.node("worker")
    waiting = asyncio.create_task((await node.remote(keep).spawn(b"")).result())
    await asyncio.sleep(1.0)
    await node.leave_network()
    with pytest.raises((zmesh.NotJoined, zmesh.PeerLost)):
        await waiting


@simulated
async def test_a_wait_misses_no_end_that_has_come_since_its_first_read(mesh, monkeypatch):
    node = await serving(mesh, approve)
    job = await node.remote(approve).spawn("tea")
    await until(job, JobState.ASKING)  # the watch outlasts this

    async def overtaken(*arguments, snapshot=JobStore.snapshot):
        seen = await snapshot(*arguments)
        await job.cancel()
        await asyncio.sleep(0.1)
        return seen

    monkeypatch.setattr(JobStore, "snapshot", overtaken)
    with pytest.raises(zmesh.JobCancelled):
        await job.result(1.0)
