"""Which worker runs a job, and when: namesakes, backoff, takeover, grace periods and overlapping attempts."""

import asyncio
import threading
import types
from contextlib import suppress

import pytest

import zmesh
from tests.functions.jobs.test_store import KEYS, Stored
from tests.support.jobs import serving, until
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, config
from zmesh import JobState
from zmesh.node.network import node_of
from zmesh.state.protocol.kv_store import Delete, Put
from zmesh.state.strong.access_check import JOB_ARGUMENTS, from_caller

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


@pytest.mark.parametrize(("stops", "nodes"), [(False, ["worker"] * 3), (True, ["worker", "store", "store"])])
@simulated
async def test_a_retiring_node_lets_a_job_finish_until_it_is_told_to_stop(mesh, stops, nodes):
    steps = []
    has_begun = asyncio.Event()

    async def send(context: zmesh.Context, batch: int) -> None:
        steps.append(context.network.node_id)
        has_begun.set()
        await asyncio.sleep(4.0)

    @zmesh.function(durable=True)
    async def send_all(context: zmesh.Context) -> None:
        for batch in range(3):
            await context.step(send, context, batch)

    store = await mesh.node("store")
    worker = await serving(mesh, send_all, voter=False, grace_period_s=2.0)
    job = await store.remote(send_all).spawn()
    await has_begun.wait()
    await store.serve(send_all)
    await node_of(worker).retire()
    await asyncio.sleep(2.5)
    if stops:
        await node_of(worker).finish_running_work()
        await node_of(worker).hand_over_jobs()
    await job.result()
    assert steps == nodes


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


async def register_absent_worker(stored):
    """A worker on a node that nobody knows."""
    lease = await stored.strong.grant(60.0, 5.0, lambda: None)
    await stored.write(Put(f"{KEYS.worker}gone 1 1", b"", lease.lease_id))


async def stored_job(stored, **fields):
    """A job of ``f`` with its arguments."""
    prefix = KEYS.data_by_uid(b"one".hex().rjust(32, "0"))
    await stored.write(Put(prefix + JOB_ARGUMENTS, from_caller("desk", b"{}")))
    return await stored.add("one", **fields)


@zmesh.function(durable=True, name="f")
async def wait_for_ever() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("backoff_s", [0.5, 59.0, 150.0])
@simulated
async def test_a_job_is_claimed_when_its_backoff_ends(mesh, backoff_s):
    stored = Stored(await serving(mesh, wait_for_ever))
    await asyncio.sleep(1.0)
    wakes_ms = node_of(stored.node).plane.runtime.wall_ms() + int(backoff_s * 1000)
    status = await until(await stored_job(stored, wakes_ms=wakes_ms), JobState.RUNNING)
    assert (0 <= status.changed_ms - wakes_ms <= 30, status.wakes_ms, status.starts) == (True, 0, 1)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, (JobState.RUNNING, 4, 1)),
        ({"crashes": 3, "is_suspended": True}, (JobState.RUNNING, 4, 3)),
        ({"crashes": 8}, (JobState.RUNNING, 4, 9)),
        ({"crashes": 9}, (JobState.FAILED, 3, 0)),
        ({"crashes": 20}, (JobState.FAILED, 3, 0)),
    ],
)
@simulated
async def test_the_job_of_an_unknown_worker_is_taken_after_five_seconds_and_its_crash_is_counted(mesh, before, after):
    stored = Stored(await serving(mesh, wait_for_ever))
    await asyncio.sleep(1.0)
    await register_absent_worker(stored)
    await stored_job(stored, state=JobState.RUNNING, worker="gone 1 1", starts=3, **before)
    await asyncio.sleep(4.8)
    assert (await stored.record(KEYS.status + "one")).worker == "gone 1 1"
    await asyncio.sleep(0.6)
    record = await stored.record(KEYS.status + "one")
    assert (record.state, record.starts, record.crashes, record.is_suspended) == (*after, False)


@pytest.mark.parametrize("crashes", [0, 10])
@simulated
async def test_the_cleanup_of_a_dead_worker_leaves_the_queue_and_changes_no_status(mesh, crashes):
    stored = Stored(await mesh.node("desk"))
    job = await stored_job(stored, state=JobState.RUNNING, worker="gone 1 1", worker_format=5, crashes=crashes)
    await job.cancel()
    status = await job.status()
    assert await stored.record(KEYS.open + "one") is not None
    await stored.node.serve(wait_for_ever)
    await asyncio.sleep(1.0)
    assert (await stored.record(KEYS.open + "one"), await job.status()) == (None, status)


@simulated
async def test_a_worker_tries_a_declined_job_again_once_another_has_resumed_it(mesh):
    stored = Stored(await serving(mesh, wait_for_ever))
    await asyncio.sleep(1.0)
    (entry,), _ = await stored.strong.items(KEYS.worker, 5.0)
    declined_by = (entry.key.removeprefix(KEYS.worker),)
    job = await stored_job(stored, declined_by=declined_by, obstacle="cannot decode")
    await asyncio.sleep(5.0)
    assert (await job.status()).starts == 0
    await stored_job(stored, declined_by=declined_by)
    await until(job, JobState.RUNNING)
    assert (await stored.record(KEYS.open + "one")).declined_by == ()


@simulated
async def test_a_job_that_has_started_goes_before_new_ones(mesh):
    @zmesh.function(durable=True, name="f", concurrency=1)
    async def one_at_a_time() -> None:
        await asyncio.Event().wait()

    stored = Stored(await mesh.node("desk"))
    await stored.node.remote(one_at_a_time).spawn()
    await stored_job(stored, starts=1)
    await stored.node.serve(one_at_a_time)
    await asyncio.sleep(1.0)
    assert await stored.ids(state=JobState.RUNNING) == ["one"]


@simulated
async def test_a_worker_whose_lease_is_revoked_registers_again_and_keeps_its_job(mesh):
    stored = Stored(await serving(mesh, wait_for_ever))
    job = await stored_job(stored)
    await asyncio.sleep(1.0)
    (before,), _ = await stored.strong.items(KEYS.worker, 5.0)
    await stored.write(Delete(before.key))
    await asyncio.sleep(1.0)
    (after,), _ = await stored.strong.items(KEYS.worker, 5.0)
    assert (after.key, after.lease != before.lease, (await job.status()).starts) == (before.key, True, 1)


@pytest.mark.parametrize(("way", "grace_s"), [("leave_network", 3), ("drain", 20)])
@simulated
async def test_a_job_that_does_not_end_is_requeued_after_the_grace_period(mesh, way, grace_s):
    store = await mesh.node("store")
    worker = await serving(mesh, wait_for_ever, voter=False)
    job = await store.remote(wait_for_ever).spawn()
    await asyncio.sleep(2.0)
    began = mesh.now
    stopping = asyncio.create_task(getattr(worker, way)())
    await until(job, JobState.QUEUED)
    assert mesh.now - began == pytest.approx(grace_s, abs=0.5)
    await stopping
    assert (await store.jobs.counts())[0].workers == 0
    if way == "drain":
        worker.set_maintenance(False)
        assert (await until(job, JobState.RUNNING)).starts == 2


@pytest.mark.parametrize("worker", ["a 1 1", "z 1 1"])
@simulated
async def test_a_job_whose_worker_is_not_registered_is_taken_at_once(mesh, worker):
    stored = Stored(await serving(mesh, wait_for_ever))
    await asyncio.sleep(1.0)
    job = await stored_job(stored, state=JobState.RUNNING, worker=worker, starts=1)
    await asyncio.sleep(0.5)
    assert (await job.status()).starts == 2
