"""Writes of jobs that wait for the store."""

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh import IncidentKind
from zmesh.functions.jobs.retry import StalledWrites
from zmesh.node.network import node_of

pytestmark = pytest.mark.computes


def unavailable(*, lacks_room=False):
    error = zmesh.MinorityPartition("no quorum")
    error.lacks_room = lacks_room
    return error


async def stalled_writes(mesh):
    node = await mesh.node("worker")
    return node, StalledWrites(node_of(node).plane.runtime.incidents)


def sources(node):
    return [each.source for each in node.problems() if each.kind == IncidentKind.JOBS_STALLED]


@simulated
async def test_an_outage_is_an_incident_from_five_seconds_until_the_last_write_has_succeeded(mesh):
    node, writes = await stalled_writes(mesh)
    began = mesh.now

    def retry(job_id, outage_s):
        async def write():
            if mesh.now < began + outage_s:
                raise unavailable()
            return job_id

        return asyncio.create_task(writes.retry_write("f", job_id, unavailable(), write))

    first = retry("first", 10.0)
    second = retry("second", 20.0)
    await asyncio.sleep(4.9)
    assert sources(node) == []
    await asyncio.sleep(3.0)
    assert sources(node) == ["f"]
    assert (await first, sources(node)) == ("first", ["f"])
    assert (await second, sources(node)) == ("second", [])


@simulated
async def test_writes_to_a_full_disk_back_off_from_5_to_30_seconds_and_start_over_after_a_success(mesh):
    node, writes = await stalled_writes(mesh)

    async def attempts(failures):
        began = mesh.now
        times = []
        reported = []

        async def write():
            times.append(round(mesh.now - began))
            if len(times) <= failures:
                raise unavailable(lacks_room=True)

        async def on_full_disk(_error):
            reported.append(sources(node))

        await writes.retry_write("f", "id", unavailable(lacks_room=True), write, on_full_disk)
        assert reported == [["f"]] * len(times)
        return times

    assert await attempts(4) == [5, 15, 35, 65, 95]
    assert await attempts(1) == [5, 15]
