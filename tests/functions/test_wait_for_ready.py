"""Calls wait for a worker with ``wait_for_ready=True``. Without it, their errors say why there is none."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh.base.model import STARTING_KEY

pytestmark = pytest.mark.computes
for_minutes = partial(directed, longest_s=1000)


@zmesh.function
async def double(x: int) -> int:
    return 2 * x


@zmesh.function(concurrency=1)
async def slowly(x: int) -> int:
    await asyncio.sleep(1)
    return 2 * x


@zmesh.function(concurrency=1)
async def doubles(x: int) -> AsyncIterator[int]:
    yield await slowly(x)


async def listed(items):
    return [item async for item in items]


async def call_in_all_ways(network, **options):
    remote = partial(network.remote, **options)
    return await asyncio.gather(
        remote(double)(1),
        remote("double")(1),
        remote(slowly)(1),
        listed(remote(doubles)(1)),
        listed(remote(double).map([1])),
        remote(double).all(1),
        return_exceptions=True,
    )


RESULTS = [2, 2, 2, [2], [2], {"worker": 2}]


async def serve_all(worker):
    for function in double, slowly, doubles:
        await serve(worker, function)


@pytest.mark.parametrize(("after_s", "outage_s"), [(0, 3), (2.5, 3), (0, 100)])
@for_minutes
async def test_calls_outlast_a_start_an_outage_and_a_restart(mesh, after_s, outage_s):
    caller, worker = await nodes_of(mesh, "worker")
    call = partial(caller.call, call_in_all_ways, caller.network, wait_for_ready=True, timeout_s=300)
    calls = call()
    await asyncio.sleep(outage_s)
    await serve_all(worker)
    assert await calls == RESULTS

    with mesh.partition("worker"):
        await asyncio.sleep(after_s)
        calls = call()
        await asyncio.sleep(outage_s - after_s)
    # ``all`` reports the loss of a worker that was listed when the call began.
    assert (await calls)[:-1] == RESULTS[:-1]

    mesh.kill("worker")
    await asyncio.sleep(after_s)
    calls = call()
    await asyncio.sleep(outage_s - after_s)
    await worker.start()
    await serve_all(worker)
    assert (await asyncio.wait_for(calls, 5))[:-1] == RESULTS[:-1]


@directed
async def test_a_timeout_names_the_function_and_the_reason(mesh):
    caller, _ = await nodes_of(mesh, "worker")
    for error in await caller.call(call_in_all_ways, caller.network, wait_for_ready=True, timeout_s=5):
        assert isinstance(error, zmesh.RequestTimeout)
        assert str(error).startswith(f"{error.missing_function}: no receiver was ready within 5 s: no active agent")


@pytest.mark.parametrize("function", [slowly, doubles])
@directed
async def test_a_map_that_is_older_than_its_timeout_still_waits(mesh, function):
    caller, worker = await nodes_of(mesh, "worker")
    await serve(worker, function)
    results = caller.call(listed, caller.network.remote(function, wait_for_ready=True, timeout_s=5).map(range(12)))
    await asyncio.sleep(8)
    await worker.call(worker.network.set_maintenance, True)
    await asyncio.sleep(3)
    await worker.call(worker.network.set_maintenance, False)
    assert len(await results) == 12


@for_minutes
async def test_a_job_waits_beyond_the_default_timeout(mesh):
    @zmesh.function(durable=True, name="outer")
    async def outer(context: zmesh.Context) -> int:
        return await context.network.remote(double, wait_for_ready=True)(1)

    caller, worker = await nodes_of(mesh, "worker")
    await serve(caller, outer)
    job = await spawn(caller, outer)
    await asyncio.sleep(70)
    await serve(worker, double)
    assert await caller.call(job.result) == 2


@for_minutes
async def test_errors_tell_apart_a_missing_a_starting_and_an_unreachable_worker(mesh):
    caller, worker = await nodes_of(mesh, "worker")

    async def diagnoses():
        await asyncio.sleep(8)
        errors = await asyncio.wait_for(caller.call(call_in_all_ways, caller.network), 0.1)
        assert {type(error) for error in errors} == {zmesh.UnknownFunction}
        phrases = "start a worker", "still starting on node worker", "unreachable (worker)", "wait_for_ready=True"
        (found,) = {tuple(phrase for phrase in phrases if phrase in str(error)) for error in errors}
        return found

    assert await diagnoses() == ("start a worker",)
    announcer = await worker.agent(metadata={STARTING_KEY: ""})
    assert await diagnoses() == ("still starting on node worker", "wait_for_ready=True")
    for to in 7, zmesh.Capability("work"), zmesh.Capability("work", node="worker"):
        with pytest.raises(zmesh.UnknownAgent, match="a worker is still starting"):
            await caller.call(caller.network.request, to)
    await worker.call(announcer.metadata.clear)
    assert await diagnoses() == ("start a worker",)
    await worker.agent(metadata={STARTING_KEY: ""})
    await serve_all(worker)
    await caller.call(caller.network.registry.wait_for_capability, "doubles")
    mesh.kill("worker")
    assert await diagnoses() == ("unreachable (worker)", "wait_for_ready=True")
