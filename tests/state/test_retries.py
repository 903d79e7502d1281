"""The retries of transactions that conflict on one key run one after the other."""

import asyncio

from tests.support.meshes import simulated
from zmesh.state.api.retries import Conflict, RetryQueue, TaskSignal


@simulated
async def test_conflict_after_a_finished_retry_waits_for_the_running_one(mesh):
    queue = RetryQueue(TaskSignal)
    events = []

    async def attempt():
        events.append("start")
        await asyncio.sleep(0.1)
        events.append("end")

    def retry():
        return asyncio.create_task(queue.run(Conflict(["total"], ["total"], duration_s=0.1), attempt))

    first = retry()
    second = retry()
    await first
    await asyncio.gather(second, retry())
    assert events == ["start", "end"] * 3
