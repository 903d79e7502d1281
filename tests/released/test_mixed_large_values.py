"""A released worker never takes the reference to a large value for the value."""

import pytest

import zmesh
from tests.released.test_mixed_jobs import asks, mixed_mesh, until
from tests.support.jobs import IMAGE
from tests.support.real_meshes import in_loop


@pytest.mark.slow
@in_loop
async def test_a_released_worker_leaves_jobs_with_large_values_alone(tmp_path):
    def draw() -> bytes:
        return IMAGE

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context, job: str, is_parallel: bool) -> bytes:
        return await context.step(draw) + await context.input("First?", bytes)

    async with mixed_mesh("991073b9", tmp_path) as (new, old):
        agent = await new.serve(order)
        with_step = await new.remote(order).spawn_as("step", "", False)
        await asks(with_step, "First?", "new")
        await agent.close()
        await old("serve")
        with_arguments = await new.remote(order).spawn_as("arguments", "x" * 3_000_000, False)
        for job in with_step, with_arguments:
            await until(job, lambda status: "earlier version of zmesh" in status.obstacle)
            # A retry by the released caller shows the job to the released worker, which declines it.
            assert await old(f"cancel order {job.id}")
            await old(f"retry order {job.id}")
            while "cannot decode" not in (await old("list order"))[job.id][1]:
                assert not (await job.status()).has_ended
        await new.serve(order)
        for job in with_step, with_arguments:
            await asks(job, "First?", "new")
            await job.answer(b"!")
            assert await job.result() == IMAGE + b"!"
