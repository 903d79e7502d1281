"""Jobs that a worker's code cannot run, early answers, and jobs that are cancelled between two workers."""

import asyncio

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from zmesh import IncidentKind, JobState
from zmesh.tools.commands import doctor
from zmesh.tools.commands.findings import Finding

pytestmark = pytest.mark.computes


def problems(node, kind):
    return [each.reason for each in node.problems() if each.kind == kind]


async def stored_keys(node):
    await asyncio.sleep(3.0)
    return (await node.state.strong_status()).keys


class Shop:
    """Two versions of one job."""

    def __init__(self):
        self.effects = []

    async def charge(self, cents: int) -> int:
        self.effects.append(cents)
        return cents

    @zmesh.function(durable=True, name="order")
    async def before(self, context: zmesh.Context) -> int:
        cents = await context.step(self.charge, 100)
        return cents * await context.input("How many?", int)

    @zmesh.function(durable=True, name="order")
    async def after(self, context: zmesh.Context) -> int:
        cents = await context.step(self.charge, 120)
        return cents * await context.input("How many?", int)

    async def blocked_job(self, node):
        agent = await node.serve(self.before)
        job = await node.remote(self.before).spawn_as("one")
        await until(job, JobState.ASKING)
        await agent.close()
        await node.serve(self.after)
        return job, await until(job, JobState.BLOCKED)


@simulated
async def test_a_blocked_job_is_listed_counted_and_reported(mesh):
    shop = Shop()
    node = await mesh.node("worker")
    job, status = await shop.blocked_job(node)
    for _ in range(8):
        await until(await node.remote(shop.after).spawn(), JobState.ASKING)
    await asyncio.sleep(60.0)
    assert (await job.status(), status.has_ended, status.starts) == (status, False, 2)
    assert await node.jobs.list(state=JobState.BLOCKED) == [status] == (await node.jobs.list())[-1:]
    assert await node.jobs.list(state=JobState.QUEUED) == []

    reason = f"job 'one' is blocked: {status.obstacle}"
    expected = zmesh.JobCounts(function="order", asking=8, blocked=1, stuck=1, workers=1, obstacle=reason)
    assert await node.jobs.counts() == [replace(expected, queue_bytes=9 << 10, queue_limit_bytes=512 << 20)]
    assert problems(node, IncidentKind.JOBS_BLOCKED) == [reason]
    assert await doctor.check_jobs(node) == [
        Finding(False, "1 of the 9 unfinished jobs of order cannot continue", reason)
    ]
    with pytest.raises(zmesh.RequestTimeout, match="charge"):
        await job.result(1.0)

    assert await job.cancel()
    await asyncio.sleep(2.0)
    assert ((await job.status()).obstacle, problems(node, IncidentKind.JOBS_BLOCKED)) == ("", [])


@simulated
async def test_a_blocked_job_resumes_by_itself_on_a_worker_with_the_earlier_code(mesh):
    shop = Shop()
    node = await mesh.node("worker")
    job, _ = await shop.blocked_job(node)
    await (await mesh.node("rolled-back", voter=False)).serve(shop.before)
    await until(job, JobState.ASKING)
    await job.answer(2)
    assert (await job.result(), shop.effects) == (200, [100])


@simulated
async def test_a_retry_blocks_the_job_again_and_unblock_lets_it_continue(mesh):
    shop = Shop()
    job, status = await shop.blocked_job(await mesh.node("worker"))
    await job.retry()
    assert ((await until(job, JobState.BLOCKED)).starts, shop.effects) == (status.starts + 1, [100])
    await job.unblock()
    await until(job, JobState.ASKING)
    with pytest.raises(zmesh.WrongJobState, match="is asking: only a blocked job"):
        await job.unblock()
    await job.answer(2)
    assert (await job.result(), shop.effects) == (240, [100, 120])


@zmesh.function(durable=True, name="resize")
async def old_resize(name: str) -> int:
    return 72


@zmesh.function(durable=True, name="resize")
async def new_resize(name: str, dpi: int = 72) -> int:
    return dpi


@simulated
async def test_a_job_that_a_worker_cannot_decode_waits_for_one_that_can(mesh):
    old = await serving(mesh, old_resize)
    jobs = [await old.remote(new_resize).spawn_as(str(number), "cat", dpi=300) for number in range(6)]
    assert await (await old.remote(old_resize).spawn("dog")).result() == 72
    await asyncio.sleep(60.0)
    status = await jobs[0].status()
    assert (status.state, status.error_type, "dpi" in status.obstacle) == (JobState.QUEUED, "", True)
    reason = f"job '0' (one of 6 jobs that cannot continue) is waiting for a worker with other code: {status.obstacle}"
    (counts,) = await old.jobs.counts()
    assert (counts.queued, counts.stuck, counts.obstacle) == (6, 6, reason)
    assert [(each.kind, each.reason) for each in old.problems()] == [(IncidentKind.JOBS_UNDECODABLE, reason)]

    await (await mesh.node("new", voter=False)).serve(new_resize)
    jobs += [await old.remote(new_resize).spawn("cat", dpi=300) for _ in range(10)]
    assert [await job.result() for job in jobs] == [300] * 16
    await asyncio.sleep(2.0)
    assert old.problems() == []


@pytest.mark.parametrize("versions", [(old_resize, new_resize), (new_resize, old_resize)])
@simulated
async def test_a_spawn_by_name_is_refused_only_if_every_version_refuses_it(mesh, versions):
    node = await serving(mesh, versions[0])
    await (await mesh.node("second", voter=False)).serve(versions[1])
    await asyncio.sleep(2.0)
    resize = node.remote("resize")
    jobs = [await resize.spawn("cat", 300), await resize.spawn(name="cat", dpi=300)]
    assert [await job.result() for job in jobs] == [300, 300]
    with pytest.raises(zmesh.InvalidArguments, match="argument `size`"):
        await resize.spawn(name="cat", size=300)


@zmesh.function(durable=True)
async def release(context: zmesh.Context) -> str:
    await context.sleep(5.0)
    return await context.input("Which version?", str, id="version")


@simulated
async def test_a_question_can_be_answered_once_before_it_is_asked(mesh):
    node = await mesh.node("worker")
    job = await node.remote(release).spawn()
    with pytest.raises(zmesh.WrongJobState, match="not waiting for an answer"):
        await job.answer("1.0", question_id="version")
    await job.answer("1.1", question_id="version", early=True)
    with pytest.raises(zmesh.WrongJobState, match=r"'version' .* has already been answered"):
        await job.answer_json(b'"1.2"', question_id="version", early=True)
    await node.serve(release)
    assert await job.result() == "1.1"
    with pytest.raises(zmesh.WrongJobState, match="is done"):
        await job.answer("1.3", question_id="other", early=True)


@simulated
async def test_an_invalid_early_answer_leaves_the_question_open(mesh):
    job = await (await serving(mesh, release)).remote(release).spawn()
    await job.answer(1, question_id="version", early=True)
    await asyncio.sleep(6.0)
    assert "str" in (await job.status()).complaint
    with pytest.raises(zmesh.InvalidArguments):  # the job is asking, so this is an ordinary answer
        await job.answer(2, question_id="version", early=True)
    await job.answer("x" * 20 * KIB, question_id="version", early=True)
    assert len(await job.result()) == 20 * KIB


@simulated
async def test_early_answers_are_limited_and_deleted_with_the_steps(mesh):
    node = await serving(mesh, release)
    keys = []
    for unread in 0, 0, 99:
        job = await node.remote(release).spawn()
        await job.answer("x" * (16 * KIB - 3), question_id="version", early=True)
        for number in range(unread):
            await job.answer("", question_id=str(number), early=True)
        if unread:
            with pytest.raises(zmesh.WrongJobState, match="100 early answers"):
                await job.answer("", question_id="x" * 200, early=True)
            with pytest.raises(zmesh.MessageTooLarge, match="at most 16,384"):
                await job.answer("x" * (16 * KIB - 2), question_id="large", early=True)
        await job.result()
        keys.append(await stored_keys(node))
    assert keys[2] - keys[1] == keys[1] - keys[0]
    for question_id in None, "", "x" * 201, "a\nb":
        with pytest.raises(zmesh.UsageError, match="an early answer needs the id"):
            await job.answer("", question_id=question_id, early=True)


@pytest.mark.parametrize("has_steps", [True, False])
@simulated
async def test_a_job_that_is_cancelled_between_two_workers_cleans_up_if_it_has_steps(mesh, has_steps):
    effects = []

    async def act(effect: str) -> None:
        effects.append(effect)

    @zmesh.function(durable=True)
    async def book(context: zmesh.Context) -> bool:
        if has_steps:
            await context.step(act, "reserve")
        try:
            return await context.input("Confirm?", bool)
        finally:
            await context.step(act, "release")

    node = await mesh.node("worker")
    agent = await node.serve(book)
    job = await node.remote(book).spawn()
    await until(job, JobState.ASKING)
    await agent.close()
    await asyncio.sleep(1.0)
    assert await job.cancel()
    assert not await job.cancel()
    status = await job.status()
    for _ in range(2):
        agent = await node.serve(book)
        await asyncio.sleep(1.0)
        await agent.close()
    assert effects == (["reserve", "release"] if has_steps else [])
    assert await job.status() == status
