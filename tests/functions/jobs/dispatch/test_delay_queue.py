"""Delayed jobs cost one timer, however many there are."""

import asyncio

import pytest

from tests.support.meshes import simulated
from zmesh.functions.jobs.dispatch.delay_queue import DelayQueue, timer_s

pytestmark = pytest.mark.computes


def test_a_timer_ends_just_after_its_time_or_after_a_minute():
    assert [timer_s(each) for each in (-5, 0, 30_000, 3_600_000)] == pytest.approx([0.001, 0.001, 30.001, 60])


@simulated
async def test_jobs_become_due_by_time_and_revision_without_polling(mesh):
    clock_reads = []
    due = []

    def wall_ms():
        clock_reads.append(mesh.now)
        return int(mesh.now * 1000)

    queue = DelayQueue(wall_ms, lambda job_id: due.append((job_id, round(mesh.now))))
    for revision, (job_id, due_s) in enumerate([("z", 9), ("a", 9), ("first", 2), ("moved", 3), ("closed", 20)]):
        queue.add(job_id, due_s * 1000, revision)
    queue.discard("moved")
    queue.add("moved", 5000, 9)
    await asyncio.sleep(10)
    queue.close()
    await asyncio.sleep(100)
    assert due == [("first", 2), ("moved", 5), ("z", 9), ("a", 9)]
    assert len(clock_reads) <= 10
