"""A function's rate limit and its concurrency per key hold in the whole mesh."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import suppress

import pytest

import zmesh
from tests.functions.jobs.test_jobs import Order
from tests.support.directed import directed
from tests.support.etcds import Etcd, need_etcd
from tests.support.jobs import serving, until
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, Mesh, config
from zmesh.errors import LeaseGone
from zmesh.functions.jobs.dispatch.rate_limiter import cooldowns_s
from zmesh.functions.jobs.settings import StartRate
from zmesh.node.network import node_of

computes = pytest.mark.computes


async def three_workers(mesh, function):
    node = await serving(mesh, function)
    for name in "second", "third":
        await (await mesh.node(name, voter=False)).serve(function)
    await asyncio.sleep(2)
    return node


@pytest.mark.parametrize("limit", [(1, 86400), (60, 60), (61, 60), (3, 2), (1000, 1), (997, 10)])
def test_the_permits_of_a_rate_add_up_to_it(limit):
    starts, period_s = limit
    uses = [period_s / each for each in cooldowns_s(StartRate(*limit))]
    assert uses == pytest.approx([round(each) for each in uses])
    assert sum(uses) == pytest.approx(starts)
    assert max(uses) <= period_s


@computes
@simulated
async def test_three_workers_share_one_rate_and_retries_count(mesh):
    starts = []

    @zmesh.function(durable=True, rate_limit="5/s", retries=1)
    async def fetch() -> None:
        starts.append(mesh.now)
        if len(starts) < 6:
            raise OSError("try again")

    node = await three_workers(mesh, fetch)
    for job in await asyncio.gather(*(node.remote(fetch).spawn() for _ in range(25))):
        await job.result()
    assert len(starts) == 30
    assert min(later - earlier for earlier, later in zip(starts, starts[5:], strict=False)) >= 1
    assert starts[-1] - starts[0] < 5.6


@computes
@pytest.mark.parametrize(("rate", "step_s", "wait_s"), [("2/m", 3600, 30), ("1/h", 3600, 60), ("1/h", 3520, 80)])
@simulated
async def test_a_restarted_worker_keeps_the_rate_and_waiting_is_no_stall(mesh, rate, step_s, wait_s):
    @zmesh.function(durable=True, rate_limit=rate)
    async def fetch() -> float:
        return mesh.now

    node = await mesh.node("worker")
    agent = await node.serve(fetch)
    first = await (await node.remote(fetch).spawn()).result()
    await asyncio.sleep(0.1)
    await agent.close()
    mesh.simulation.host("worker").clock.step_wall(step_s)
    await node.serve(fetch)
    assert await node.remote(fetch)() - first < 1  # calls are not limited
    assert wait_s <= await (await node.remote(fetch).spawn()).result() - first < wait_s + 2
    assert zmesh.IncidentKind.QUEUE_STALLED not in [each.kind for each in node.past_incidents()]


@computes
@pytest.mark.parametrize("limit", [None, 3])
@simulated
async def test_a_key_at_its_limit_delays_no_other_key(mesh, limit):
    running = Counter()
    peaks = Counter()

    @zmesh.function(durable=True, concurrency=2, concurrency_key="order.item", concurrency_per_key=limit)
    async def ship(order: Order) -> float:
        running[order.item] += 1
        peaks[order.item] = max(peaks[order.item], running[order.item])
        await asyncio.sleep(0.5)
        running[order.item] -= 1
        return mesh.now

    node = await three_workers(mesh, ship)
    busy = await asyncio.gather(*(node.remote(ship).spawn(Order("tea", count)) for count in range(11)))
    busy.append(await node.jobs.spawn("ship", b'{"order": {"item": "tea"}}'))
    began = mesh.now
    assert await (await node.remote(ship).spawn(Order("rum"))).result() - began < 0.7
    ends = [await job.result() for job in busy]
    assert peaks == {"tea": limit or 1, "rum": 1}
    assert ends[-1] - began < 0.6 * 12 / (limit or 1)


@zmesh.function(durable=True, concurrency_key=("customer", "region"), retries=1)
async def review(context: zmesh.Context, customer: str, region: str = "eu", scan: bytes = b"") -> None:
    await context.input("Approved?", bool)


@computes
@directed
async def test_a_job_keeps_its_key_through_the_loss_of_its_worker(mesh):
    store = await mesh.node("store")
    worker = await mesh.node("worker", voter=False)
    await worker.call(worker.network.serve, review)
    first = await store.call(lambda: store.network.remote(review).spawn("ada"))
    await store.call(until, first, zmesh.JobState.ASKING)
    second = await store.call(lambda: store.network.remote(review, priority=zmesh.MessagePriority.HIGH).spawn("ada"))
    mesh.kill("worker")
    await store.call(store.network.serve, review)
    await asyncio.sleep(8)
    assert [(await store.call(job.status)).starts for job in (first, second)] == [2, 0]
    await store.call(first.answer, True)
    await store.call(until, second, zmesh.JobState.ASKING)


@computes
@simulated
async def test_cancelling_frees_a_key_and_a_retry_waits_for_it(mesh):
    node = await mesh.node("worker")
    scan = bytes(400_000)  # one read cannot return the arguments of all three
    first, second, other = [await node.remote(review).spawn("ada", region, scan) for region in ("eu", "eu", "us")]
    await node.serve(review)
    await until(first, zmesh.JobState.ASKING)
    await until(other, zmesh.JobState.ASKING)
    assert (await second.status()).starts == 0
    await first.cancel()
    await until(second, zmesh.JobState.ASKING)
    await first.retry()
    await asyncio.sleep(2)
    assert (await first.status()).state == "queued"
    await second.answer(True)
    await until(first, zmesh.JobState.ASKING)


@computes
@simulated
async def test_a_job_whose_key_cannot_be_decoded_says_so(mesh):
    @zmesh.function(durable=True, name="review")
    def later_version(customer: int) -> None:
        pass

    node = await serving(mesh, review)
    job = await node.remote(later_version).spawn(7)
    await asyncio.sleep(2)
    assert "cannot decode" in (await job.status()).obstacle


@computes
@simulated
async def test_a_new_worker_does_not_retry_a_job_beside_its_earlier_attempt(mesh):
    starts = []

    @zmesh.function(durable=True, concurrency_key=(), time_limit_s=1, retries=1)
    async def export() -> None:
        starts.append(mesh.now)
        if len(starts) == 1:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)
            await asyncio.sleep(9)

    node = await serving(mesh, export)
    job = await node.remote(export).spawn()
    await asyncio.sleep(3)
    await (await mesh.node("second", voter=False)).serve(export)
    await job.result()
    assert starts[1] - starts[0] == pytest.approx(10, abs=0.5)


@computes
@pytest.mark.parametrize("reply_delay_s", [0, 1])
@simulated
async def test_a_claim_that_has_succeeded_unnoticed_does_not_strand_its_job(mesh, monkeypatch, reply_delay_s):
    """The reply was lost, and the retry of the claim finds that the worker's lease has ended."""
    node = await serving(mesh, review)
    store = node_of(node).state_host.strong.client
    transact = store.transact

    async def lose_the_reply(txn, timeout_s):
        done = await transact(txn, timeout_s)
        if "/live/hold/" not in str(txn):
            return done
        monkeypatch.undo()
        await asyncio.sleep(reply_delay_s)
        raise LeaseGone("the lease has ended")

    monkeypatch.setattr(store, "transact", lose_the_reply)
    job = await node.remote(review).spawn("ada")
    assert (await until(job, zmesh.JobState.ASKING)).starts == 2


@computes
@pytest.mark.parametrize("write", ["/live/worker/", "/live/hold/"])
@simulated
async def test_a_worker_whose_lease_ends_just_before_a_write_registers_again(mesh, monkeypatch, write):
    node = await mesh.node("worker")
    job = await node.remote(review).spawn("ada")
    store = node_of(node).state_host.strong.client
    transact = store.transact
    revoked = []

    async def revoke_first(txn, timeout_s):
        if write in str(txn) and not revoked:
            revoked.append(max(getattr(operation, "lease", 0) for operation in txn.then))
            await store.revoke(revoked[0], timeout_s)
        return await transact(txn, timeout_s)

    monkeypatch.setattr(store, "transact", revoke_first)
    await node.serve(review)
    assert (await until(job, zmesh.JobState.ASKING)).starts == 1
    assert revoked[0]


async def waits_for_ten_minutes(mesh):
    node = await mesh.node("worker")
    await node.call(node.network.serve, review)
    first, _ = [await node.call(lambda: node.network.remote(review).spawn("ada")) for _ in range(2)]
    await asyncio.sleep(598)
    assert await node.call(node.network.problems) == []
    await asyncio.sleep(4)
    (problem,) = await node.call(node.network.problems)
    assert (problem.kind, first.id in problem.reason) == ("concurrency_key_stalled", True)
    await node.call(first.answer, True)
    await asyncio.sleep(1)
    assert await node.call(node.network.problems) == []


@computes
def test_a_key_that_keeps_jobs_waiting_for_ten_minutes_is_reported():
    directed(waits_for_ten_minutes, longest_s=700)()


@pytest.mark.parametrize("how", ["time limit", "cancel", "cancel and drain", "shutdown"])
def test_a_thread_that_outlives_its_job_keeps_the_key(tmp_path, how):
    has_started = threading.Event()
    may_end = threading.Event()

    @zmesh.function(durable=True, concurrency_key="customer")
    def export(customer: str, hangs: bool) -> bool:
        has_started.set()
        return may_end.wait(PATIENCE_S) if hangs else may_end.is_set()

    async def main():
        async with Mesh(tmp_path) as mesh, asyncio.timeout(2 * PATIENCE_S):
            node = await mesh.node("store")
            worker = await mesh.node("worker", voter=False, grace_period_s=0.1)
            agent = await worker.serve(export)
            hung = await node.remote(export, time_limit_s=1 if how == "time limit" else None).spawn("ada", True)
            waiting = await node.remote(export).spawn("ada", False)
            await asyncio.to_thread(has_started.wait, PATIENCE_S)
            await node.serve(export)
            if how == "shutdown":  # as zmesh-node does before the shutdown code
                await node_of(worker).finish_running_work()
                await node_of(worker).hand_over_jobs()
            elif how != "time limit":
                await hung.cancel()
            else:
                await until(hung, zmesh.JobState.FAILED)
            for number in range(5):  # time enough for the waiting job to start, if it could
                assert await (await node.remote(export).spawn("bob", False)).result() is False
                if how == "cancel and drain" and number == 1:
                    await agent.close()
            assert (await hung.status()).starts == 1
            may_end.set()
            if how == "shutdown":
                await worker.leave_network()
            assert await waiting.result() is True

    asyncio.run(main())


@pytest.mark.system
def test_schedules_and_limits_work_in_etcd(tmp_path):
    need_etcd()
    starts = []
    names = asyncio.Queue()

    @zmesh.function(durable=True, schedule="* * * * * *", rate_limit="2/s", concurrency_key=())
    async def work(name: str = "scheduled") -> None:
        starts.append(time.monotonic())
        names.put_nowait(name)

    async def main(address):
        async with zmesh.AgentNetwork(config(tmp_path, "a", strong=address)) as node, asyncio.timeout(PATIENCE_S):
            for name in "abc":
                await node.remote(work).spawn(name)
            await node.serve(work)
            assert [await names.get() for _ in range(4)] == [*"abc", "scheduled"]
            assert starts[2] - starts[0] >= 1

    with Etcd(tmp_path / "etcd") as etcd:
        asyncio.run(main(etcd.address))
