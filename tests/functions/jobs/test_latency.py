"""The path from a spawn to the start of its job has no timer and no read."""

import asyncio

import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh.functions.jobs.store import JobStore
from zmesh.node.network import node_of

pytestmark = pytest.mark.computes


@zmesh.function(durable=True)
async def started_at(seconds: float = 0.0) -> float:
    now = asyncio.get_running_loop().time()
    await asyncio.sleep(seconds)
    return now


@simulated
async def test_a_worker_on_a_follower_gets_its_jobs_from_the_leader(mesh):
    leader = await mesh.node("a")
    await leader.state.strong("key").put(b"")
    worker = await mesh.node("b")
    await asyncio.sleep(3.0)
    await worker.serve(started_at)
    await asyncio.sleep(1.0)
    replica = node_of(worker).state_host.strong.replica
    replica.receive = lambda node_id, message: None  # it lags behind
    job = await leader.remote(started_at).spawn()
    assert await job.result(0.5)


@simulated
async def test_the_result_of_a_new_short_job_takes_one_read(mesh, monkeypatch):
    remote = (await serving(mesh, started_at)).remote(started_at)
    await (await remote.spawn(1.0)).result()  # starts the watch
    reads = []

    async def counted(*arguments, snapshot=JobStore.snapshot):
        reads.append(mesh.now)
        return await snapshot(*arguments)

    monkeypatch.setattr(JobStore, "snapshot", counted)
    job = await remote.spawn()
    spawned_at = mesh.now
    await job.result()
    assert len(reads) == 1
    await job.result()
    assert mesh.now < spawned_at + 0.04

    for timeout_s in (0.0, 1.0):
        job = await remote.spawn(5.0)
        spawned_at = mesh.now
        with pytest.raises(zmesh.RequestTimeout):
            await job.result(timeout_s)
        assert mesh.now - spawned_at == pytest.approx(timeout_s, abs=0.02)


@pytest.mark.slow
@simulated
async def test_the_17th_node_watches_jobs_at_its_own_replica(mesh):
    leader = await mesh.node("a")
    await leader.state.strong("key").put(b"")
    workers = [await mesh.node(name) for name in "bc"]
    for worker, nodes in zip(workers, (16, 17), strict=True):
        while len(mesh.nodes) < nodes:
            await mesh.node(f"n{len(mesh.nodes)}", voter=False)
        await asyncio.sleep(1.0)
        agent = await worker.serve(started_at)
        await asyncio.sleep(0.5)
        node_of(worker).state_host.strong.replica.receive = lambda node_id, message: None
        job = await leader.remote(started_at).spawn()
        await asyncio.sleep(0.3)
        assert (await job.status()).has_ended == (nodes == 16)
        del node_of(worker).state_host.strong.replica.receive
        await agent.close()
