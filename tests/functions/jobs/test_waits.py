"""A job that waits says why, and continues when the cause is gone."""

import asyncio
import sys
import traceback
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

import pytest
from msgspec.structs import replace

import zmesh
from tests.functions.jobs.test_replay import on_rig
from tests.functions.jobs.test_store import KEYS, Stored
from tests.functions.jobs.workers.test_worker import wait_for_ever
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.diagnostics.labels import read_label
from zmesh.state.protocol.kv_store import Put
from zmesh.state.strong.access_check import JOB_ARGUMENTS, from_caller
from zmesh.testing import Rule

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


@pytest.mark.parametrize("options", [{}, {"concurrency_key": ()}])
@simulated
async def test_a_job_that_waits_for_its_earlier_attempt_says_so(mesh, options):
    @zmesh.function(durable=True, rate_limit="1/10s" if options else None, **options)
    async def upload() -> None:
        for _ in range(4):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1.0)

    job = await (await serving(mesh, upload)).remote(upload).spawn()
    await asyncio.sleep(0.5)
    await job.cancel()
    await job.retry()
    await asyncio.sleep(1.5)
    assert "waiting for its earlier attempt" in (await job.status()).obstacle
    await asyncio.sleep(3.0)
    status = await job.status()
    assert (status.state, status.obstacle) == (JobState.QUEUED if options else JobState.RUNNING, "")
    await job.result()


@directed
async def test_the_job_of_a_dead_worker_says_that_it_waits_for_a_slot(mesh):
    @zmesh.function(durable=True, concurrency=1)
    async def work() -> None:
        await asyncio.sleep(8.0)

    store, *workers = await nodes_of(mesh, "a", "b")
    jobs = []
    for worker in workers:
        await serve(worker, work)
        jobs.append(await spawn(store, work))
        await asyncio.sleep(1.0)
    mesh.kill("a")
    await asyncio.sleep(2.0)
    lost, running = [(await store.call(job.status)).obstacle for job in jobs]
    assert ("has lost its worker on a" in lost, running) == (True, "")


@on_rig
async def test_a_job_shows_the_obstacle_of_the_job_that_it_waits_for(rig):
    @zmesh.function(durable=True)
    async def child() -> None:
        await asyncio.sleep(6.0)

    async def job(context: zmesh.Context) -> None:
        spawned = await context.network.remote(child).spawn()
        with suppress(zmesh.RequestTimeout):
            await spawned.result(3.0)
        await context.input("Wait longer?")
        await spawned.result()

    async def obstacle():
        await asyncio.sleep(2.5)
        return (await rig.do("status")).obstacle

    await rig.start(job)
    assert " of child: no worker is accepting" in await obstacle()
    assert await obstacle() == ""
    await rig.do("answer", "yes")
    assert " of child: no worker is accepting" in await obstacle()
    await serve(rig.store, child)
    assert await obstacle() == ""
    await rig.do("result")


# -- validators --------------------------------------------------------------------------------------------------------

on_deadly_order = []


@dataclass
class Order:
    customer: str

    def __post_init__(self):
        if self.customer == "deadly" and on_deadly_order:
            on_deadly_order.pop()()


async def count_crashes_until_end(rig, job):
    """Restart the worker until the job has ended. To crash it, a validator cuts it off, and the test then kills it."""
    crashes = 0
    while not (await rig.store.call(job.status)).has_ended:
        with ExitStack() as stack:
            stack.callback(on_deadly_order.clear)
            cut = rig.mesh.rules(Rule(("worker",), ("store",), cut=True))
            on_deadly_order.append(partial(stack.enter_context, cut))
            await rig.restart()
            await asyncio.sleep(1.0)
            if not on_deadly_order:
                crashes += 1
                rig.mesh.kill("worker")
    return crashes


@on_rig
async def test_a_job_whose_argument_crashes_the_dispatcher_fails_and_the_others_run(rig):
    async def ship(order: Order) -> None:
        pass

    await rig.start(ship, Order("first"), concurrency_key="order.customer", settings={"durable_attempts": 3})
    await rig.do("result")
    rig.mesh.kill("worker")
    bad, good = [await spawn(rig.store, rig.function, Order(name)) for name in ("deadly", "harmless")]
    assert await count_crashes_until_end(rig, bad) == 1 + 3
    assert (await rig.store.call(bad.status)).error_type == "NodesLost"
    await rig.store.call(good.result, 1.0)
    on_deadly_order.append(lambda: None)
    assert await rig.store.call(bad.arguments_json) == b'{"order":{"customer":"deadly"}}'
    assert on_deadly_order.pop()  # No worker has validated the arguments again.


@pytest.mark.parametrize("is_async", [True, False])
@simulated
async def test_a_validator_that_exits_fails_only_its_job_or_call(mesh, is_async):
    @dataclass
    class Command:
        text: str

        def __post_init__(self):
            sys.exit(2)

    async def run_async(command: Command) -> None: ...

    def run_plain(command: Command) -> None: ...

    node = await serving(mesh, zmesh.function(name="run", durable=True)(run_async if is_async else run_plain))
    job = await node.remote("run").spawn(command={"text": "--help"})
    for outcome in job.result(), node.remote("run")(command={"text": "--help"}):
        with pytest.raises(zmesh.HandlerFailed, match="SystemExit"):
            await outcome


@pytest.mark.parametrize("options", [{}, {"concurrency_key": "order.customer"}])
@simulated
async def test_the_job_of_a_dead_worker_is_validated_in_an_attempt_that_can_be_blamed_for_a_hang(mesh, options):
    @zmesh.function(durable=True, name="f", **options)
    async def ship(order: Order) -> None: ...

    labels = []
    node = await mesh.node("worker")
    job = await node.remote(ship).spawn(Order("deadly"))
    stored = Stored(node)
    record = await stored.record(KEYS.status + job.id)
    await stored.write(*KEYS.open_writes(job.id, replace(record, state=JobState.RUNNING, worker="gone 1 1", starts=1)))
    on_deadly_order.append(lambda: labels.extend(read_label(frame.name) for frame in traceback.extract_stack()))
    await node.serve(ship)
    await job.result()
    assert [label.uid for label in labels if label] == [job.id]


@on_rig
async def test_a_job_whose_answer_crashes_its_worker_fails(rig):
    async def ask(context: zmesh.Context) -> None:
        await context.input("Which order?", Order)

    await rig.start(ask, settings={"durable_attempts": 3})
    await rig.until(JobState.ASKING)
    await asyncio.sleep(1.0)
    rig.mesh.kill("worker")
    await rig.do("answer", {"customer": "deadly"})
    assert await count_crashes_until_end(rig, rig.job) == 3
    assert (await rig.do("status")).error_type == "NodesLost"


@simulated
async def test_a_key_that_a_worker_computes_limits_its_jobs_and_costs_no_attempt(mesh):
    events = []

    @zmesh.function(durable=True, name="f", concurrency_key="customer")
    async def ship(customer: str) -> None:
        events.append(f"{customer} begins")
        await asyncio.sleep(1.0)
        events.append(f"{customer} ends")

    stored = Stored(await mesh.node("desk"))
    jobs = [await stored.node.remote(ship).spawn(customer) for customer in "aab"]
    await stored.write(Put(KEYS.computing, " ".join(job.id for job in jobs[1:]).encode()))
    await stored.node.serve(ship)
    for job in jobs:
        await job.result()
        assert [attempt.outcome for attempt in await job.attempts()] == ["done"]
        assert (await job.status()).starts == 1
    assert [event for event in events if event.startswith("a")] == ["a begins", "a ends"] * 2
    assert "b begins" in events[:2]
    assert await stored.strong.value(KEYS.computing, 5.0) is None
