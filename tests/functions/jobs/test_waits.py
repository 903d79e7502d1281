"""A job that waits says why, and continues when the cause is gone."""

import asyncio

import pytest

from tests.functions.jobs.test_jobs import serving
from tests.functions.jobs.test_store import KEYS, Stored
from tests.functions.jobs.workers.test_worker import wait_for_ever
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.state.protocol.kv_store import Put
from zmesh.state.strong.access_check import JOB_ARGUMENTS, from_caller

pytestmark = pytest.mark.computes


@pytest.mark.parametrize(("question_id", "state"), [("", JobState.QUEUED), ("approval", JobState.ASKING)])
@simulated
async def test_a_job_that_waits_for_its_turn_after_two_crashes_says_so(mesh, question_id, state):
    stored = Stored(await serving(mesh, wait_for_ever))
    jobs = []
    for job_id in "ab":
        prefix = KEYS.data_by_uid(job_id.encode().hex().rjust(32, "0"))
        await stored.write(Put(prefix + JOB_ARGUMENTS, from_caller("desk", b"{}")))
        fields = {"worker": "gone 1 1", "starts": 2, "crashes": 1, "question_id": question_id}
        jobs.append(await stored.add(job_id, JobState.RUNNING, **fields))
    await asyncio.sleep(1.0)
    first, second = [await job.status() for job in jobs]
    assert (first.starts, first.obstacle) == (3, "")
    assert (second.starts, second.state) == (2, state)
    assert "waiting for its turn after repeated crashes" in second.obstacle
    await jobs[0].cancel()
    await asyncio.sleep(1.0)
    record = await stored.record(KEYS.status + "b")
    assert (record.starts, record.crashes, record.obstacle) == (3, 2, "")
