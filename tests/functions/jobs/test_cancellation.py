"""Cancelling a job cancels its descendants, whoever crashes, and whatever the caller may do to them."""

import asyncio

import pytest

import zmesh
from tests.functions.jobs.test_children import settled, states, tree
from tests.security.simulated.test_policy_changes import pair, phone_may
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.jobs import serving, store_of, until
from tests.support.meshes import simulated
from zmesh import JobState

pytestmark = pytest.mark.computes


@zmesh.function(durable=True)
async def charge(context: zmesh.Context) -> bool:
    return await context.input("Charge?", bool)


@zmesh.function(durable=True)
async def pay(context: zmesh.Context) -> bool:
    return await (await context.network.remote(charge).spawn()).result()


@zmesh.function(durable=True, concurrency=1)
async def order(context: zmesh.Context, fails: bool = False) -> bool:
    child = await context.network.remote(pay).spawn()
    if fails:
        raise ConnectionError("the shop is down")
    return await child.result()


async def requests(node):
    """The keys that ask to cancel a job's children."""
    items, _ = await store_of(node).items("~job/", 5.0)
    return [item.key for item in items if "/live/cancel/" in item.key]


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("options", [{}, {"children": False}])
@simulated
async def test_cancelling_a_job_cancels_its_descendants(mesh, is_bulk, options):
    node = await serving(mesh, order, pay, charge)
    job = await node.remote(order).spawn()
    await settled(node, running=2, asking=1)
    assert await (node.jobs.cancel_all("order", **options) if is_bulk else job.cancel(**options)) == 1
    expected = {"cancelled": 1, "running": 1, "asking": 1} if options else {"cancelled": 3}
    assert (await states(node), await requests(node)) == (expected, [])
    await asyncio.sleep(5.0)
    assert await states(node) == expected


@simulated
async def test_a_parent_without_a_worker_is_cancelled_with_its_descendants(mesh):
    node = await serving(mesh, pay, charge)
    agent = await node.serve(order)
    job = await node.remote(order).spawn()
    await settled(node, running=2, asking=1)
    await agent.close()
    await until(job, JobState.QUEUED)
    await job.cancel()
    assert await states(node) == {"cancelled": 3}


@simulated
async def test_the_descendants_of_a_failed_job_are_cancelled(mesh):
    node = await serving(mesh, order, pay, charge)
    job = await node.remote(order).spawn(fails=True)
    await settled(node, failed=1, running=1, asking=1)
    assert not await job.cancel()
    assert (await states(node), await requests(node)) == ({"failed": 1, "cancelled": 2}, [])


@pytest.mark.parametrize("cancelled_before_crash", [1, 2, pytest.param(5, marks=pytest.mark.slow)])
@pytest.mark.parametrize("does_worker_crash", [False, True])
@directed
async def test_workers_finish_a_cancellation_whose_caller_has_crashed(mesh, cancelled_before_crash, does_worker_crash):
    hub, worker, caller = await nodes_of(mesh, "worker", "caller")
    await serve(worker, tree)
    job = await spawn(caller, tree, 3)
    await hub.call(settled, hub.network, running=7, asking=8)
    if does_worker_crash:
        await worker.start()

    caller.call(job.cancel)
    while (await hub.call(states, hub.network))["cancelled"] < cancelled_before_crash:  # noqa: ASYNC110  # virtual
        await asyncio.sleep(0.0001)
    await caller.start()
    if does_worker_crash:
        assert (await hub.call(states, hub.network))["cancelled"] < 15
        await serve(worker, tree)
    await hub.call(settled, hub.network, cancelled=15)
    await asyncio.sleep(1.0)
    assert await hub.call(requests, hub.network) == []


@pytest.mark.parametrize("parent", ["waits", "has failed", "has no free slot"])
@simulated
async def test_the_right_to_cancel_the_parent_suffices(mesh, parent):
    """The phone may only call ``order``, and that function's worker may not call ``charge``."""

    @zmesh.function(durable=True, concurrency=1, name="order")
    async def busy_order(context: zmesh.Context, is_blocker: bool = False) -> bool:
        if is_blocker:
            await asyncio.Event().wait()
        return await order(context, fails=parent == "has failed")

    hub, phone = await pair(mesh)
    shop = await mesh.node("shop", voter=False)
    shops = '[shops]\nnodes = ["shop"]\nmay.offer = ["order"]\nmay.ask = ["pay"]'
    await hub.apply_policy(phone_may('may.ask = ["order"]', shops))
    await shop.serve(busy_order)
    await hub.serve(pay)
    await hub.serve(charge)
    job = await phone.remote(busy_order).spawn()
    while (await states(hub))["asking"] < 1:  # noqa: ASYNC110  # the clock is virtual
        await asyncio.sleep(0.1)
    if parent == "has no free slot":
        await until(await phone.remote(busy_order).spawn(is_blocker=True), JobState.RUNNING)

    await job.cancel()
    await asyncio.sleep(1.0)
    assert [status.state for name in ("pay", "charge") for status in await hub.jobs.list(name)] == ["cancelled"] * 2
    assert (await requests(hub), list((await hub.policy_status()).refusals)) == ([], [])


@simulated
async def test_a_worker_that_may_not_cancel_a_child_warns_and_waits_for_the_right(mesh, caplog):
    hub, phone = await pair(mesh)
    await phone.serve(pay)
    await hub.serve(charge)
    job = await phone.remote(pay).spawn()
    await settled(hub, running=1, asking=1)
    await hub.apply_policy(phone_may('may.offer = ["pay"]'))
    await job.cancel()
    await asyncio.sleep(100.0)
    assert (await states(hub))["asking"] == 1
    assert len([message for message in caplog.messages if "keep running" in message]) == 1
    await hub.apply_policy(phone_may('may.offer = ["pay"]', 'may.ask = ["charge"]'))
    await settled(hub, failed=1, cancelled=1)


@simulated
async def test_a_retry_withdraws_a_cancellation_that_has_not_reached_the_children(mesh):
    hub, phone = await pair(mesh, phone_may('may.ask = ["pay"]'))
    await hub.serve(charge)
    agent = await hub.serve(pay)
    job = await phone.remote(pay).spawn()
    await settled(hub, running=1, asking=1)
    await agent.close()
    await until(job, JobState.QUEUED)
    await job.cancel()
    await job.retry()
    await job.cancel(children=False)
    await hub.serve(pay)
    await asyncio.sleep(5.0)
    assert await states(hub) == {"cancelled": 1, "asking": 1}


@pytest.mark.parametrize("is_running", [False, True])
@simulated
async def test_children_that_the_cleanup_spawns_still_run(mesh, is_running):
    @zmesh.function(durable=True)
    async def book(context: zmesh.Context) -> None:
        try:
            await (await context.network.remote(charge).spawn_as("payment")).result()
        finally:
            await context.network.remote(charge).spawn_as("refund")

    async def children():
        await asyncio.sleep(2.0)
        return {status.id: status.state for status in await job.children()}

    node = await serving(mesh, charge)
    agent = await node.serve(book)
    job = await node.remote(book).spawn()
    await settled(node, running=1, asking=1)
    if not is_running:
        await agent.close()
        await until(job, JobState.QUEUED)
        assert await states(node) == {"queued": 1, "asking": 1}, "a job that only moves spawns no refund"
    await job.cancel()
    if not is_running:
        await node.serve(book)
    assert await children() == {"payment": "cancelled", "refund": "asking"}
    await job.cancel()
    assert await children() == {"payment": "cancelled", "refund": "asking"}
    await job.retry()
    assert await children() == {"payment": "asking", "refund": "asking"}
    await job.cancel()
    assert await children() == {"payment": "cancelled", "refund": "asking"}


@pytest.mark.sweep
@pytest.mark.parametrize("delay_ms", [1, 0, 2, 3, 5, 8, 13, 20, 50, 110])
@simulated
async def test_a_spawn_that_races_with_the_cancellation_does_not_count_as_cleanup(mesh, delay_ms):
    async def spawn_forever(context):
        while True:
            await context.network.remote(charge).spawn()

    @zmesh.function(durable=True)
    async def breed(context: zmesh.Context) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(spawn_forever(context))

    await serving(mesh, breed, charge)
    caller = await mesh.node("caller", voter=False)
    job = await caller.remote(breed).spawn()
    await until(job, JobState.RUNNING)
    await asyncio.sleep(delay_ms / 1000)
    await job.cancel()
    await asyncio.sleep(2.0)
    assert list(await states(caller)) == ["cancelled"]
