"""Jobs move between real workers of today and of the releases, and no step runs twice."""

import asyncio
import json
import sys
from collections import Counter
from contextlib import asynccontextmanager

import pytest

import zmesh
from tests.released import job_worker
from tests.released.releases import COMMITS_WITH_CLIENTS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop

COMMITS = ["24b7f1a7", pytest.param("71220b8a", marks=pytest.mark.slow)]
RESULT = ["reserve", "pack", "1", "charge", "bill", "2", "ship", "3"]


@asynccontextmanager
async def mixed_mesh(commit, tmp_path):
    """Yields today's node, and a function that sends a command to the released one."""
    source = source_of(commit, tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(3 * PATIENCE_S):
        new = await mesh.node("new")
        await new.state.strong("created").put(b"")
        arguments = [str(tmp_path / "old"), new.invite(), str(tmp_path / "effects")]
        process = start([sys.executable, job_worker.__file__, *arguments], source)

        async def old(command):
            process.stdin.write(f"{command}\n".encode())
            process.stdin.flush()
            return json.loads(await asyncio.to_thread(process.stdout.readline))

        try:
            assert json.loads(await asyncio.to_thread(process.stdout.readline)).startswith(str(source))
            yield new, old
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)


async def until(job, condition):
    async for status in job.watch():
        if condition(status):
            return status
    raise AssertionError(f"{job} has ended: {status}")


def asks(job, question, node):
    return until(job, lambda status: (status.question, status.node) == (question, node))


@pytest.mark.parametrize("commit", COMMITS)
@in_loop
async def test_jobs_move_between_workers_of_both_versions_and_repeat_no_step(tmp_path, commit):
    shop = job_worker.Shop(tmp_path / "effects")
    async with mixed_mesh(commit, tmp_path) as (new, old):
        order = new.remote(shop.order)
        await old("serve")
        plain = await order.spawn_as("plain", "plain", False)
        parallel = await order.spawn_as("parallel", "parallel", True)
        for job in plain, parallel:
            await asks(job, "First?", "old")

        await old("rest")
        agent = await new.serve(shop.order)
        fresh = await order.spawn_as("fresh", "fresh", False)
        for job in plain, parallel, fresh:
            await asks(job, "First?", "new")
            await job.answer("1")
            await asks(job, "Second?", "new")

        await agent.close()
        await old("serve")
        for job in plain, fresh:
            await asks(job, "Second?", "old")
            await job.answer("2")
            await asks(job, "Third?", "old")
        await fresh.answer("3")
        assert await old("result order fresh") == RESULT

        # The order of concurrent steps is in a part of the history that the released worker cannot replay.
        status = await until(parallel, lambda status: "earlier version of zmesh" in status.obstacle)
        (counts,) = (each for each in await new.jobs.counts() if each.function == "order")
        assert (status.node, counts.obstacle, counts.stuck) == ("new", status.obstacle, 1)
        assert (await old("list order"))["parallel"] == ["asking", ""]

        await old("rest")
        await new.serve(shop.order)
        await asks(parallel, "Second?", "new")
        await parallel.answer("2")
        for job in plain, parallel:
            await asks(job, "Third?", "new")
            assert [step.name for step in await job.steps()].count("act") == 4
            await job.answer("3")
            assert await job.result() == await old(f"result order {job.id}") == RESULT
        attempts = [(each.number, each.outcome) for each in await plain.attempts() if each.node == "new"]
        assert attempts[-1] == (4, "done")
        assert [(each.node, each.outcome) for each in await fresh.attempts()] == [("old", "done")]

    effects = Counter((tmp_path / "effects").read_text().splitlines())
    assert (len(effects), set(effects.values())) == (15, {1})


@pytest.mark.slow
@in_loop
async def test_a_released_node_reads_and_cancels_a_blocked_job_and_does_not_run_it(tmp_path):
    shop = job_worker.Shop(tmp_path / "effects")

    @zmesh.function(durable=True, name="order")
    async def changed(context: zmesh.Context, job: str, is_parallel: bool) -> str:
        return await context.step(shop.act, job, "reserve more")

    async with mixed_mesh("24b7f1a7", tmp_path) as (new, old):
        order = new.remote(shop.order)
        agent = await new.serve(shop.order)
        job = await order.spawn_as("one", "one", False)
        await asks(job, "First?", "new")
        await agent.close()
        agent = await new.serve(changed)
        blocked = await until(job, lambda status: status.state == "blocked")
        await agent.close()

        await old("serve")
        await asks(await order.spawn_as("later", "later", False), "First?", "old")
        assert (await old("list order"))["one"] == ["queued", blocked.obstacle]
        assert (await job.status()).starts == blocked.starts
        assert await old("cancel order one")
        assert (await job.status()).state == "cancelled"
    assert "reserve more" not in (tmp_path / "effects").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS_WITH_CLIENTS)
@in_loop
async def test_a_job_with_concurrent_steps_moves_between_workers_since_format_5(tmp_path, monkeypatch, commit):
    # A step's module is part of its identity, and the released worker runs that module as a script.
    monkeypatch.setattr(job_worker.Shop, "__module__", "job_worker")
    shop = job_worker.Shop(tmp_path / "effects")
    async with mixed_mesh(commit, tmp_path) as (new, old):
        await old("serve")
        job = await new.remote(shop.order).spawn_as("one", "one", True)
        await asks(job, "First?", "old")
        await old("rest")
        agent = await new.serve(shop.order)
        await asks(job, "First?", "new")
        await job.answer("1")
        await asks(job, "Second?", "new")
        await agent.close()
        await old("serve")
        for question, answer in ("Second?", "2"), ("Third?", "3"):
            await asks(job, question, "old")
            await job.answer(answer)
        assert await job.result() == RESULT
    assert list(Counter((tmp_path / "effects").read_text().splitlines()).values()) == [1] * 5


@pytest.mark.slow
@in_loop
async def test_a_worker_of_format_5_leaves_a_job_of_format_6_alone(tmp_path):
    def reserve(effects: list[str]) -> None:
        effects.append("reserve")

    @zmesh.function(durable=True, name="order")
    async def appending(context: zmesh.Context, job: str, is_parallel: bool) -> list[str]:
        effects = []
        await context.step(reserve, effects)
        return [*effects, await context.input("First?", str)]

    async with mixed_mesh("991073b9", tmp_path) as (new, old):
        order = new.remote(appending)
        agent = await new.serve(appending)
        job = await order.spawn_as("one", "one", False)
        await asks(job, "First?", "new")
        await agent.close()

        await old("serve")
        await asks(await order.spawn_as("later", "later", False), "First?", "old")
        waiting = await until(job, lambda status: "earlier version of zmesh" in status.obstacle)
        assert waiting.starts == 1

        await new.serve(appending)
        await job.answer("1")
        assert await job.result() == ["reserve", "1"]
