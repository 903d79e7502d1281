"""Jobs whose nodes are killed, cut off, drained or stopped, in the simulator."""

import asyncio
from collections import Counter

import pytest

import zmesh
from tests.subjects.jobs import JobsSubject
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh import JobState
from zmesh.state.strong.client.store import StrongClient
from zmesh.testing import Rule, draw_scenario, run_trial
from zmesh.tools.commands.jobs import result as result_command
from zmesh.tools.framework.context import CommandContext

pytestmark = pytest.mark.computes


async def until(node, job, state):
    async def watch():
        async for status in job.watch():
            if status.state == state:
                return status
        raise AssertionError(f"{job} has ended as {status}")

    return await node.call(watch)


class Counting:
    """A job of three steps of one second each."""

    def __init__(self):
        self.begun, self.keys = [], set()

    async def part(self, number: int, key: str, context: zmesh.Context) -> str:
        self.begun.append((number, context.network.node_id))
        self.keys.add((number, key))
        await asyncio.sleep(1.0)
        return context.network.node_id

    @zmesh.function(durable=True)
    async def count(self, context: zmesh.Context) -> list[str]:
        return [await context.step(self.part, number, context.key(), context) for number in range(3)]


async def counting_on(mesh, store, first, second):
    """A job whose second step has just begun on ``first``."""
    counting = Counting()
    await serve(first, counting.count)
    job = await spawn(store, counting.count)
    await mesh.until(lambda: len(counting.begun) == 1, 5.0)
    await serve(second, counting.count)
    await mesh.until(lambda: len(counting.begun) == 2, 5.0)
    return counting, job


@directed
async def test_a_killed_job_resumes_without_repeating_a_recorded_step(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    counting, job = await counting_on(mesh, store, a, b)
    mesh.kill("a")
    assert await mesh.until(lambda: len(counting.begun) == 3, 5.0) < 1.0
    assert await store.call(job.result) == ["a", "b", "b"]
    assert counting.begun == [(0, "a"), (1, "a"), (1, "b"), (2, "b")]
    assert len(counting.keys) == len({key for _, key in counting.keys}) == 3
    assert [step.node for step in await store.call(job.steps)] == ["a", "b", "b"]


@directed
async def test_a_frozen_worker_records_nothing_after_another_has_taken_its_job(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    counting, job = await counting_on(mesh, store, a, b)
    with mesh.paused("a"):
        assert await store.call(job.result) == ["a", "b", "b"]
    await asyncio.sleep(5.0)
    assert (2, "a") not in counting.begun
    assert await store.call(job.result) == ["a", "b", "b"]
    await b.leave()
    assert await store.call((await spawn(store, counting.count)).result) == ["a", "a", "a"]


@pytest.mark.parametrize("write", ["step", "end"])
@directed
async def test_a_worker_that_has_not_heard_that_it_lost_its_claim_records_nothing(mesh, write):
    store, a = await nodes_of(mesh, "a")
    begun = []

    async def work() -> str:
        begun.append(None)
        await asyncio.sleep(0.5)
        return "late"

    @zmesh.function(durable=True)
    async def one(context: zmesh.Context) -> str:
        return await (context.step(work) if write == "step" else work())

    await serve(a, one)
    job = await spawn(store, one)
    await mesh.until(lambda: begun, 5.0)
    with mesh.rules(Rule(("store",), ("a",), cut=True)):
        await store.call(job.cancel)
        await asyncio.sleep(1.0)
    await asyncio.sleep(2.0)
    assert ((await store.call(job.status)).state, await store.call(job.steps)) == (JobState.CANCELLED, [])


@pytest.mark.parametrize("way", ["drain", "leave", "close"])
@directed
async def test_a_node_hands_its_job_over_between_two_steps(mesh, way):
    store, a, b = await nodes_of(mesh, "a", "b")
    counting, job = await counting_on(mesh, store, a, b)
    if way == "close":
        await a.call(a.network.unregister_agent, a.network.registry.agents(node_id="a")[0].agent_id)
    else:
        assert not await (a.call(a.network.drain) if way == "drain" else a.leave())
    assert await store.call(job.result) == ["a", "a", "b"]
    assert len(counting.begun) == 3
    if way == "drain":
        await b.leave()
        await a.call(a.network.set_maintenance, False)
        assert await store.call((await spawn(store, counting.count)).result) == ["a", "a", "a"]


@directed
async def test_a_drained_worker_does_not_register_again_when_it_sees_its_own_end_early(mesh, monkeypatch):
    revoke = StrongClient.revoke

    async def answered_late(client, lease, timeout_s):
        await revoke(client, lease, timeout_s)
        await asyncio.sleep(0.5)

    monkeypatch.setattr(StrongClient, "revoke", answered_late)
    store, a = await nodes_of(mesh, "a")
    await serve(a, Counting().count)
    await asyncio.sleep(1.0)
    assert [each.workers for each in await store.call(lambda: store.network.jobs.counts())] == [1]
    assert not await a.call(a.network.drain)
    await asyncio.sleep(2.0)
    assert not any(each.workers for each in await store.call(lambda: store.network.jobs.counts()))


@directed
async def test_an_outage_of_the_store_cancels_no_job(mesh):
    store, a = await nodes_of(mesh, "a")
    counting = Counting()
    await serve(a, counting.count)
    job = await spawn(a, counting.count)
    await mesh.until(lambda: counting.begun, 5.0)
    mesh.kill("store")
    await asyncio.sleep(2.0)
    with pytest.raises(zmesh.MinorityPartition, match="cannot submit job"):
        await spawn(a, counting.count)
    await store.start()
    assert await a.call(job.result) == ["a", "a", "a"]
    assert len(counting.begun) == 3


@directed
async def test_a_job_that_keeps_killing_its_node_fails_and_its_neighbour_does_not(mesh):
    store, a = await nodes_of(mesh, "a", durable_attempts=4)
    deadly = []

    @zmesh.function(durable=True)
    async def work(is_deadly: bool) -> str:
        await asyncio.sleep(0.2 if is_deadly else 1.0)
        if is_deadly and len(deadly) < 4:
            deadly.append(None)
            await asyncio.Event().wait()
        return "ended"

    jobs = [await spawn(store, work, is_deadly) for is_deadly in (True, False)]
    for number in range(4):
        await serve(a, work)
        await mesh.until(lambda number=number: len(deadly) > number, 10.0)
        await a.start()
    await serve(a, work)
    with pytest.raises(zmesh.HandlerFailed, match="NodesLost: the job's worker crashed or stalled 4 times"):
        await store.call(jobs[0].result)
    assert await store.call(jobs[1].result) == "ended"
    await store.call(jobs[0].retry)
    assert await store.call(jobs[0].result) == "ended"


@directed
async def test_a_question_and_a_sleep_outlast_any_number_of_crashes(mesh):
    store, a = await nodes_of(mesh, "a", durable_attempts=2)

    @zmesh.function(durable=True)
    async def patient(context: zmesh.Context) -> int:
        await context.sleep(6.0)
        return await context.input("How many?", int)

    job, began = await spawn(store, patient), mesh.now
    for _ in range(4):
        await serve(a, patient)
        await asyncio.sleep(1.0)
        await a.start()
    await serve(a, patient)
    await until(store, job, JobState.ASKING)
    assert mesh.now - began < 7.0
    mesh.kill("a")
    await store.call(job.answer, 7)
    await a.start()
    await serve(a, patient)
    assert await store.call(job.result) == 7


@directed
async def test_steps_are_known_by_their_arguments_in_any_order_and_children_are_spawned_once(mesh):
    store, a = await nodes_of(mesh, "a")
    calls, delays = Counter(), [{"x": 0.1, "y": 0.2}] * 2 + [{"x": 0.2, "y": 0.1}]

    def upper(word: str) -> str:
        calls[word] += 1
        return word.upper()

    @zmesh.function(durable=True)
    def child() -> None:
        calls["child"] += 1

    @zmesh.function(durable=True)
    async def both(context: zmesh.Context) -> list[str]:
        async def branch(word, delay_s):
            await asyncio.sleep(delay_s)
            return await context.step(upper, word)

        words = await asyncio.gather(*(branch(*each) for each in delays.pop().items()))
        await (await context.network.remote(child).spawn()).result()
        await context.step(upper, "late" if len(delays) == 2 else "changed")
        await asyncio.sleep(1.0)
        return words

    job = await spawn(store, both)
    for function in (child, both):
        await serve(a, function)
    await asyncio.sleep(1.0)
    await a.start()
    for function in (child, both):
        await serve(a, function)
    assert ".upper with other arguments" in (await until(store, job, JobState.BLOCKED)).obstacle
    assert "changed" not in calls
    await store.call(job.unblock)
    assert await store.call(job.result) == ["X", "Y"]
    assert calls == {"x": 1, "y": 1, "child": 1, "late": 1, "changed": 1}


@pytest.mark.slow
def test_every_accepted_job_ends_once_under_every_fault():
    outcome = run_trial(draw_scenario(JobsSubject.settings, 0), JobsSubject)  # `make soak` runs more seeds
    assert not outcome.is_failure, outcome.failure


async def filler(size: int) -> bytes:
    return bytes(size)


@zmesh.function(durable=True)
async def fill(context: zmesh.Context, size: int, is_step: bool) -> bytes:
    if is_step:
        await context.step(filler, size)
        await context.input("Go on?", bool)
    return bytes(size)


def stalled(node):
    return [each.reason for each in node.network.problems() if each.kind == "jobs_stalled"]


async def jobs_that_do_not_fit(mesh, is_step):
    store, a = await nodes_of(mesh, "a")
    jobs = [await spawn(store, fill, 100_000, is_step) for _ in range(3)]
    store.host.disk.conditions.capacity_bytes = store.host.disk.used_bytes + 30_000
    await serve(a, fill)
    for job in jobs:
        with pytest.raises(zmesh.RequestTimeout, match=r"waiting for space.*cannot write on .*store"):
            await store.call(job.result, 6.0 if job is jobs[0] else 0.1)
    assert "cannot write on" in stalled(a)[0]
    return store, a, jobs


@pytest.mark.parametrize("is_step", [True, False])
@directed
async def test_a_job_that_does_not_fit_on_the_disk_says_so_and_continues_when_there_is_room(mesh, is_step):
    store, a, jobs = await jobs_that_do_not_fit(mesh, is_step)
    status = await store.call(jobs[0].status)
    assert (status.state, "waiting for space" in status.obstacle) == (JobState.RUNNING, True)
    store.host.disk.conditions.capacity_bytes = None
    for job in jobs:
        assert not (await until(store, job, JobState.ASKING if is_step else JobState.DONE)).obstacle
    await mesh.until(lambda: not stalled(a), 1.0)


@directed
async def test_jobs_that_do_not_fit_leave_the_store_to_others_and_can_be_cancelled(mesh):
    store, a, jobs = await jobs_that_do_not_fit(mesh, is_step=False)
    began = mesh.now
    for _ in range(20):
        await store.call(store.network.state.strong("other").put, b"")
        await asyncio.sleep(0.5)
    assert mesh.now - began < 15.0
    for job in jobs:
        assert await store.call(job.cancel)
    await mesh.until(lambda: not stalled(a), 31.0)


@directed
async def test_the_command_for_a_result_waits_for_a_store_that_is_away(mesh):
    store, a = await nodes_of(mesh, "a")
    await serve(a, fill)
    job = await spawn(a, fill, 0, False)
    await a.call(job.result)
    await store.leave()
    await mesh.until(lambda: any(each.kind == "strong_store_absent" for each in a.network.problems()), 20.0)
    context = CommandContext(a.network, 30.0, print, agent=await a.agent(1))
    reports = result_command(context, job.id, None)
    printed = a.call(anext, reports)
    await asyncio.sleep(1.0)
    await store.start()
    assert (await printed).event == "result"
    await a.call(reports.aclose)
