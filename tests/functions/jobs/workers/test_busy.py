"""A busy worker keeps its jobs and calls. To other nodes, a paused process looks like one that holds the GIL."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.functions.jobs.test_resuming import Counting, counting_on
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh.functions.jobs.workers.registrations import LEASE_S

pytestmark = pytest.mark.computes
directed_for_minutes = partial(directed, longest_s=400.0)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "busy_s"), [({}, 33.0), ({"hang_timeout_s": 100.0}, 108.0), ({"hang_timeout_s": 0.0}, 70.0)]
)
@directed_for_minutes
async def test_busy_worker_keeps_its_job_while_new_jobs_go_to_others(mesh, settings, busy_s):
    store, a, b = await nodes_of(mesh, "a", "b", **settings)
    counting, job = await counting_on(mesh, store, a, b)
    with mesh.paused("a"):
        later = await spawn(store, counting.count)
        await asyncio.sleep(busy_s)
        assert await store.call(later.result, 0) == ["b", "b", "b"]
    assert await store.call(job.result) == ["a", "a", "a"]
    assert (await store.call(job.status)).starts == 1
    assert a.incidents("busy_too_long") == []


@directed
async def test_worker_keeps_a_job_that_makes_it_busy_before_others_know_its_functions(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    counting = Counting()
    job = await spawn(store, counting.count)
    await asyncio.sleep(1.0)  # so that no earlier change is about to take the announcement with it
    await serve(a, counting.count)
    while not counting.begun:  # noqa: ASYNC110  # ``until`` polls too slowly
        await asyncio.sleep(0.001)
    with mesh.paused("a"):
        await asyncio.sleep(3.0)
        assert store.network.registry.agents("count") == []
        await serve(b, counting.count)
        await serve(await mesh.node("newcomer", voter=False), counting.count)
        await asyncio.sleep(15.0)
    assert await store.call(job.result) == ["a", "a", "a"]


@directed
async def test_caller_of_a_busy_worker_gets_its_result_while_new_calls_go_to_others(mesh):
    begun = []

    async def where(context: zmesh.Context) -> str:
        begun.append(None)
        await asyncio.sleep(0.5)
        return context.network.node_id

    store, a, b = await nodes_of(mesh, "a", "b")
    await serve(a, where)
    await mesh.until(lambda: store.network.registry.agents("where"), 5.0)
    remote = store.network.remote(where)
    first = store.call(remote)
    await mesh.until(lambda: begun, 5.0)
    with mesh.paused("a"):
        await serve(b, where)
        await asyncio.sleep(15.0)
        assert [await store.call(remote) for _ in range(4)] == ["b"] * 4
    assert await first == "a"


@pytest.mark.parametrize("fault", ["paused", "partition"])
@directed_for_minutes
async def test_worker_whose_lease_has_expired_registers_once(mesh, fault):
    store, a = await nodes_of(mesh, "a")
    counting = Counting()
    await serve(a, counting.count)
    assert await store.call((await spawn(store, counting.count)).result) == ["a", "a", "a"]
    with getattr(mesh, fault)("a"):
        await asyncio.sleep(LEASE_S + 1.0)
    await asyncio.sleep(5.0)
    before = await store.call(store.network.state.strong_status)
    await asyncio.sleep(2.0)
    assert (await store.call(store.network.state.strong_status)).revision == before.revision
    assert await store.call((await spawn(store, counting.count)).result) == ["a", "a", "a"]


@directed_for_minutes
async def test_node_without_a_supervisor_loses_its_job_at_the_limit_and_then_asks_for_more_time(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    counting, job = await counting_on(mesh, store, a, b)
    with mesh.paused("a"):
        assert await mesh.until(lambda: (1, "b") in counting.begun, 37.0) > 34.0
        await asyncio.sleep(30.0)
    await b.leave()
    await b.start()
    await asyncio.sleep(5.0)

    counting.begun.clear()
    job = await spawn(store, counting.count)
    await mesh.until(lambda: counting.begun, 5.0)
    await serve(b, counting.count)
    with mesh.paused("a"):
        await asyncio.sleep(130.0)
    assert await store.call(job.result) == ["a", "a", "a"]
    (reason,) = a.incidents("busy_too_long")
    assert "--workers" in reason
    assert store.network.registry.table.nodes["b"].record.busy_limit_s == 35
