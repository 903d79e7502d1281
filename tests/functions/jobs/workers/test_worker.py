"""Which worker runs a job, and when: namesakes, grace periods and attempts that overlap."""

import asyncio
import threading
import types
from contextlib import suppress

import pytest

import zmesh
from tests.functions.jobs.test_jobs import serving
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, config

pytestmark = pytest.mark.computes


def process_of(module_name, options="durable=True"):
    module = types.ModuleType(module_name)
    source = f"import zmesh\n@zmesh.function({options})\nasync def process() -> str:\n    return __name__"
    exec(source, vars(module))  # noqa: S102
    return module.process


@simulated
async def test_durable_namesakes_of_two_modules_are_refused(mesh, caplog):
    billing = process_of("billing")
    shipping = process_of("shipping")
    node = await mesh.node("worker")
    agents = [await node.serve(billing) for _ in range(2)]
    with pytest.raises(zmesh.UsageError, match=r"billing\.process and shipping\.process are both served as 'process'"):
        await node.serve(shipping)
    await node.serve(shipping, name="ship")
    assert [await (await node.remote("process").spawn()).result() for _ in range(4)] == ["billing"] * 4
    assert "both served" not in caplog.text

    for agent in agents:
        await agent.close()
    await node.serve(shipping)  # as in a reload
    await node.serve(billing, name="process")  # on purpose


@simulated
async def test_other_namesakes_get_a_warning(mesh, caplog):
    class Disk:
        @zmesh.function(durable=True)
        async def store(self) -> None: ...

    class Cloud:
        @zmesh.function(durable=True)
        async def store(self) -> None: ...

    await serving(mesh, process_of("billing", ""), process_of("shipping"), Disk().store, Cloud().store)
    first, second = (record.getMessage() for record in caplog.records if "both served" in record.getMessage())
    assert "shipping.process are both served as 'process', so either would get the calls" in first
    assert "Cloud.store are both served as 'store', so either would get the jobs" in second


@pytest.mark.parametrize(("settings", "nodes"), [({}, ["worker"]), ({"grace_period_s": 5.0}, ["worker", "store"])])
@simulated
async def test_a_drain_gives_a_running_job_the_grace_period(mesh, settings, nodes):
    begun = []
    has_begun = asyncio.Event()

    @zmesh.function(durable=True)
    async def send_all(context: zmesh.Context) -> None:
        begun.append(context.network.node_id)
        has_begun.set()
        await asyncio.sleep(8.0)

    store = await mesh.node("store")
    worker = await serving(mesh, send_all, voter=False, **settings)
    job = await store.remote(send_all).spawn()
    await has_begun.wait()
    await store.serve(send_all)
    assert not await worker.drain()
    await job.result()
    assert begun == nodes


@simulated
async def test_a_retried_job_waits_until_its_cancelled_attempt_has_ended(mesh):
    events = []

    @zmesh.function(durable=True)
    async def upload() -> None:
        events.append("begins")
        for _ in range(4):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1.0)
        events.append("ends")

    job = await (await serving(mesh, upload)).remote(upload).spawn()
    await asyncio.sleep(0.5)
    await job.cancel()
    await job.retry()
    await job.result()
    assert events == ["begins", "ends"] * 2


def test_a_retried_job_waits_for_its_thread_even_under_another_worker_of_the_node(tmp_path):
    began = threading.Semaphore(0)
    may_end = threading.Event()
    events = []

    @zmesh.function(durable=True)
    def export(is_slow: bool) -> None:
        if is_slow:
            events.append("begins")
            began.release()
            may_end.wait(PATIENCE_S)
            events.append("ends")

    async def main():
        async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
            try:
                await network.serve(export)
                job = await network.remote(export).spawn(True)
                assert await asyncio.to_thread(began.acquire, timeout=PATIENCE_S)
                await network.serve(export)
                await job.cancel()
                await job.retry()
                for _ in range(5):  # these would have been claimed after it
                    await (await network.remote(export).spawn(False)).result(PATIENCE_S)
                assert (await job.status()).state == "queued"
            finally:
                may_end.set()
            await job.result(PATIENCE_S)

    asyncio.run(main())
    assert events == ["begins", "ends"] * 2
