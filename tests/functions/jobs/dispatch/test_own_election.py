"""A worker gets jobs from its own dispatcher, in whichever tick of the event loop it learns that it is elected."""

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.functions.jobs.dispatch.election import DispatcherElection

pytestmark = pytest.mark.computes


@zmesh.function(durable=True)
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("ticks", range(9))
@simulated
async def test_a_worker_that_is_elected_just_after_another_change_runs_its_jobs(mesh, monkeypatch, ticks):
    update = DispatcherElection.update

    def update_after(left, election, entry):
        if left:
            asyncio.get_running_loop().call_soon(update_after, left - 1, election, entry)
        else:
            update(election, entry)

    def wake_and_update(election, entry):
        election.note_registration()
        update_after(ticks, election, entry)

    monkeypatch.setattr(DispatcherElection, "update", wake_and_update)
    network = await mesh.node("a")
    await network.serve(double)
    job = await network.remote(double).spawn(21)
    assert await job.result(10) == 42
