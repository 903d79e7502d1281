"""One worker dispatches a function's jobs, and nothing that happens to it keeps the others waiting for long."""

import asyncio
import threading
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import msgspec
import pytest

import zmesh
from tests.functions.jobs.test_resuming import until
from tests.security.simulated.test_policy_changes import pair, phone_may
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.etcds import SecureEtcd, need_etcd
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, Mesh
from zmesh import JobState
from zmesh.coordinator.coordination import processes_of
from zmesh.functions.jobs.dispatch.messages import Demand, DispatchChannel, Supply
from zmesh.functions.jobs.records import JobKeys
from zmesh.node.network import node_of
from zmesh.state.channel import Service

computes = pytest.mark.computes
directed_for_minutes = partial(directed, longest_s=400.0)


class Work:
    """A function that notes where its jobs start and are cancelled."""

    def __init__(self, concurrency=1, **options):
        self.started = []
        self.cancelled = []

        @zmesh.function(durable=True, concurrency=concurrency, **options)
        async def work(context: zmesh.Context, seconds: float | None = 0) -> str:
            self.started.append(context.network.node_id)
            try:
                await (context.input("Ready?", bool) if seconds is None else asyncio.sleep(seconds))
            except asyncio.CancelledError:
                self.cancelled.append(context.job_id)
                raise
            return context.network.node_id

        self.function = work


async def election_of(network):
    """The dispatcher's node, and how many workers have had the role since it was last vacant."""
    (entry,), _ = await node_of(network).state_host.strong.client.items(JobKeys("work").dispatcher, 5.0)
    return entry.value.decode().split()[0], entry.version


async def workers_of(mesh, function, names="abc"):
    """The store's node and idle workers, of which the first is the dispatcher."""
    store, *workers = await nodes_of(mesh, *names)
    # Workers that start before the store has a leader would all enter the election at the same time.
    await store.call(store.network.state.strong("key").get)
    for worker in workers:
        await serve(worker, function)
        await asyncio.sleep(0.5)
    await asyncio.sleep(5.0)
    assert await store.call(election_of, store.network) == ("a", 1)
    return store, *workers


async def state_host_of(node):
    return await node.call(lambda: node_of(node.network).state_host)


@asynccontextmanager
async def tapped(node, *, loses=None):
    """Collect the messages that a node sends about jobs and to the store, and lose those of one service."""
    channel = (await state_host_of(node)).channel
    send = channel.send
    sent = []

    def tap(node_id, service, payload, **options):
        if service is Service.JOBS or b"~job/" in payload:
            sent.append((node_id, service, payload))
        if service is not loses:
            send(node_id, service, payload, **options)

    channel.send = tap
    try:
        yield sent
    finally:
        del channel.send


def supplies_to(worker, sent):
    payloads = [payload for node_id, service, payload in sent if (node_id, service) == (worker, Service.JOBS)]
    return [msgspec.msgpack.decode(each, type=tuple[str, str, str, Supply])[-1] for each in payloads]


@computes
@pytest.mark.parametrize(("options", "writes"), [({}, 3), ({"rate_limit": "10/s"}, 4), ({"concurrency_key": ()}, 4)])
@directed
async def test_workers_take_turns_without_a_failed_claim_and_are_then_silent(mesh, options, writes):
    work = Work(**options)
    store, a, b, _ = await workers_of(mesh, work.function)
    await store.call((await spawn(store, work.function)).result)
    before = await store.call(store.network.state.strong_status)
    for job in await asyncio.gather(*(spawn(store, work.function, 0.1) for _ in range(20))):
        await store.call(job.result)
    after = await store.call(store.network.state.strong_status)
    assert after.commit_index - before.commit_index <= 20 * writes + 2
    assert min(map(work.started.count, "abc")) >= 6
    await asyncio.sleep(6.0)
    async with tapped(a) as from_dispatcher, tapped(b) as from_worker:
        await asyncio.sleep(10.0)
    assert from_dispatcher + from_worker == []


@computes
@pytest.mark.parametrize("fault", ["kill", "pause", "cut", "drain"])
@directed
async def test_jobs_start_within_three_seconds_after_each_of_two_dispatchers_fails(mesh, fault):
    work = Work()
    store, a, _, c = await workers_of(mesh, work.function)
    for dispatcher in a, c:
        assert (await store.call(election_of, store.network))[0] == dispatcher.name
        if fault == "drain":
            await dispatcher.call(dispatcher.network.drain)
        else:
            getattr(mesh, fault)(dispatcher.name)
        await store.call((await spawn(store, work.function)).result, 3.0)
        await asyncio.sleep(4.0)


@computes
@pytest.mark.parametrize("waits_for", ["delay", "schedule", "permit"])
@directed
async def test_job_that_becomes_due_without_a_write_starts_beside_a_stalled_dispatcher(mesh, waits_for):
    work = Work(**{"schedule": {"schedule": "@every 8s"}, "permit": {"rate_limit": "1/6s"}}.get(waits_for, {}))
    store, _, _ = await workers_of(mesh, work.function, "ab")
    if waits_for != "schedule":
        await spawn(store, work.function)
        await store.call(store.network.remote(work.function, delay_s=8 if waits_for == "delay" else 0).spawn)
    else:
        work.started.clear()
    await mesh.until(lambda: work.started, 9.0)
    await asyncio.sleep(4.0)
    with mesh.paused("a"):
        await mesh.until(lambda: work.started[1:] == ["b"], 9.0)


@computes
@directed
async def test_dispatcher_that_stalls_briefly_is_replaced_only_if_that_happens_often(mesh):
    work = Work()
    store, _, _ = await workers_of(mesh, work.function, "ab")
    for rest_s, dispatcher in (3.0, ("a", 1)), (0.05, ("b", 2)):
        for _ in range(5):
            await asyncio.gather(*(spawn(store, work.function, 0.1) for _ in range(2)))
            await asyncio.sleep(0.05)
            with mesh.paused("a"):
                await asyncio.sleep(1.2)
            await asyncio.sleep(rest_s)
        assert await store.call(election_of, store.network) == dispatcher


@computes
@directed
async def test_job_waits_for_only_one_of_several_stalled_workers(mesh):
    work = Work()
    store, *_ = await workers_of(mesh, work.function, "abcd")
    await store.call((await spawn(store, work.function)).result)
    with mesh.paused("b", "c", "d"):
        assert await store.call((await spawn(store, work.function)).result, 1.2) == "a"


@computes
@directed
async def test_offers_are_buffered_only_while_four_workers_are_claiming(mesh):
    work = Work(concurrency=32)
    store, a, *_ = await workers_of(mesh, work.function, "abcdef")

    async def spawn_many(count):
        for _ in range(count):
            await store.network.remote(work.function).spawn()

    await asyncio.gather(*(store.call(spawn_many, 1) for _ in range(12)))
    # Two rounds of claims need far less than the 0.25 s after which buffered offers are sent anyway.
    await asyncio.sleep(0.15)
    assert sorted(work.started) == sorted(2 * "abcdef")
    await asyncio.sleep(0.3)
    for _ in range(2):
        work.started.clear()
        async with tapped(a) as sent:
            with mesh.paused(*"bcde"):
                await store.call(spawn_many, 30)
                await asyncio.sleep(0.27)
                assert sorted(work.started) == sorted(5 * "af")
        assert max(len(supply.offers) for supply in supplies_to("f", sent)) >= 2
        await asyncio.sleep(0.3)
        assert len(work.started) == 30


@computes
@pytest.mark.parametrize(("fault", "within_s"), [("none", 0.1), ("lost messages", 1.5), ("kill", 3), ("pause", 3)])
@directed
async def test_worker_learns_of_a_cancellation_and_an_answer(mesh, fault, within_s):
    work = Work()
    store, a, _ = await workers_of(mesh, work.function, "ab")
    first = await spawn(store, work.function, 1e6)
    answered = await spawn(store, work.function, None)
    cancelled = await spawn(store, work.function, None)
    await asyncio.sleep(4.0)
    assert sorted(work.started) == ["a", "b", "b"]
    async with tapped(a, loses=Service.JOBS if fault == "lost messages" else None):
        if fault in ("kill", "pause"):
            getattr(mesh, fault)("a")
        answering = store.call(answered.answer, True)
        await store.call(cancelled.cancel)
        await asyncio.sleep(0.05)
    await store.call(first.cancel)  # After a crash, this job would take the only slot.
    await mesh.until(lambda: cancelled.id in work.cancelled, within_s)
    assert await store.call(answered.result, 0.1) == "b"
    await answering


@computes
@directed
async def test_worker_that_was_presumed_dead_stops_the_job_that_it_has_lost(mesh):
    work = Work()
    store, _, _ = await workers_of(mesh, work.function, "ab")
    await spawn(store, work.function)
    job = await spawn(store, work.function, 1e6)
    await mesh.until(lambda: work.started == ["a", "b"], 1.0)
    strong = (await state_host_of(store)).strong.client
    (entry,), _ = await store.call(strong.items, JobKeys("work").worker + "b ", 5.0)
    with mesh.paused("b"):
        await store.call(strong.revoke, entry.lease, 5.0)
        await mesh.until(lambda: len(work.started) == 3, 1.0)
    await mesh.until(lambda: work.cancelled == [job.id], 0.2)


@computes
@directed
async def test_dispatcher_that_replies_but_has_lost_the_store_is_replaced(mesh):
    work = Work()
    store, a, _ = await workers_of(mesh, work.function, "ab")
    (await state_host_of(a)).channel.listen(Service.STRONG, lambda _node, _payload: None)
    assert await store.call((await spawn(store, work.function)).result, 3.0) == "b"


@computes
@pytest.mark.parametrize("limit", [{"rate_limit": "1/s"}, {"concurrency_key": ()}])
@directed_for_minutes
async def test_workers_that_cannot_reach_each_other_keep_the_limits_and_change_roles_once(mesh, limit):
    work = Work(**limit)
    store, a, _ = await workers_of(mesh, work.function, "ab")
    async with tapped(a, loses=Service.JOBS):
        await spawn(store, work.function)
        await asyncio.sleep(6.0)
        # The dispatchers choose different jobs, because only one of them sees the urgent ones as due.
        a.host.clock.step_wall(1000)
        urgent = store.network.remote(work.function, delay_s=900, priority=zmesh.MessagePriority.HIGH)
        for _ in range(10):
            await asyncio.gather(spawn(store, work.function, 0.9), store.call(urgent.spawn, 0.9))
        await asyncio.sleep(9.0)
        assert 10 <= len(work.started) <= 12
        assert set(work.started[1:]) == {"a", "b"}
        await asyncio.sleep(60.0)
        assert len(work.started) == 21
    assert await store.call(election_of, store.network) == ("b", 2)


@computes
@directed_for_minutes
async def test_former_dispatcher_stops_watching_the_queue_after_two_minutes(mesh):
    work = Work()
    store, _, _ = await workers_of(mesh, work.function, "ab")
    with mesh.paused("a"):
        await store.call((await spawn(store, work.function)).result)
    later = store.network.remote(work.function, delay_s=1e6)
    for wait_s, watchers in (115.0, {"a", "b"}), (10.0, {"b"}):
        await asyncio.sleep(wait_s)
        await store.call(later.spawn)  # This ends the watch with which a worker waits for an idle queue.
        await asyncio.sleep(0.1)
        async with tapped(store) as sent:
            await store.call(later.spawn)
            await asyncio.sleep(0.1)
        assert {node_id for node_id, service, _ in sent if service is Service.STRONG} == watchers


@computes
@directed
async def test_calls_that_keep_all_slots_busy_do_not_starve_jobs(mesh):
    work = Work()
    store, _, _ = await workers_of(mesh, work.function, "ab")
    await until(store, await spawn(store, work.function, 1e6), JobState.RUNNING)
    calls = [store.call(store.network.remote(work.function), 0.5) for _ in range(20)]
    await asyncio.sleep(0.2)
    for _ in range(2):
        assert await store.call((await spawn(store, work.function)).result, 1.5) == "b"
    for call in calls:
        call.cancel()


@computes
@directed
async def test_worker_with_other_limits_applies_its_own(mesh):
    old = Work(rate_limit="1/h")
    store, _ = await workers_of(mesh, old.function, "a")
    jobs = [await spawn(store, old.function) for _ in range(3)]
    await serve(store, Work(rate_limit="100/s").function)
    assert [await store.call(job.result, 2.0) for job in jobs] == ["a", "store", "store"]


@computes
@pytest.mark.parametrize("size", [0, 600_000])
@directed
async def test_concurrency_key_holds_for_arguments_that_the_dispatcher_cannot_decode(mesh, size):
    @zmesh.function(durable=True, name="work", concurrency_key="customer")
    async def old(customer: str) -> None: ...

    @zmesh.function(durable=True, name="work", concurrency_key="customer")
    async def new(customer: int, data: bytes) -> float:
        await asyncio.sleep(1.0)
        return mesh.now

    store, _ = await workers_of(mesh, old, "a")
    await serve(store, new)
    jobs = [await spawn(store, new, customer, bytes(size)) for customer in (7, 7, 7, 8)]
    ends = sorted([await store.call(job.result) for job in jobs])
    assert [round(end - ends[0]) for end in ends] == [0, 0, 1, 2]


@computes
@directed
async def test_job_with_a_concurrency_key_is_offered_once_with_that_key(mesh):
    work = Work(concurrency_key="seconds")
    store, a, _ = await workers_of(mesh, work.function, "ab")
    async with tapped(a) as sent:
        for _ in range(4):
            await store.call((await spawn(store, work.function)).result)
    assert [bool(offer.concurrency_key) for supply in supplies_to("b", sent) for offer in supply.offers] == [True] * 2


validator_may_return = threading.Event()


@dataclass
class Order:
    customer: str

    def __post_init__(self):
        if self.customer == "hangs":
            assert validator_may_return.wait(PATIENCE_S)
        elif self.customer == "needs the loop":
            asyncio.get_running_loop()


@pytest.mark.system
def test_validator_that_hangs_while_its_key_is_computed_delays_only_its_own_job(tmp_path):
    @zmesh.function(durable=True, concurrency_key="order.customer")
    async def work(order: Order) -> bool:
        return validator_may_return.is_set()

    async def main():
        async with Mesh(tmp_path) as mesh, asyncio.timeout(PATIENCE_S):
            node = await mesh.node("a")
            hung, *_ = [await node.remote(work).spawn(Order("hangs")) for _ in range(40)]
            others = [await node.remote(work).spawn(Order(name)) for name in ("plain", "needs the loop")]
            validator_may_return.clear()
            await node.serve(work)
            assert [await job.result() for job in others] == [False, False]
            async with aclosing(hung.watch()) as statuses:
                while "cancel it if a validator hangs" not in (await anext(statuses)).obstacle:
                    pass
            validator_may_return.set()
            assert await hung.result()

    validator_may_return.set()
    asyncio.run(main())


@computes
@pytest.mark.parametrize(("right", "messages"), [("ask", 0), ("offer", 1)])
@simulated
async def test_only_nodes_that_may_serve_a_function_exchange_messages_about_its_jobs(mesh, right, messages):
    ends = []
    for network in await pair(mesh, phone_may(f'may.{right} = ["work"]')):
        node = node_of(network)
        processes = processes_of(node.coordination)
        channel = DispatchChannel(node.state_host.channel, processes, node.plane.runtime.access)
        ends.append((channel, f"{processes.own()} 1"))
    for (sending, sender), (receiving, receiver) in ends, reversed(ends):
        received = {}
        receiving.receivers["work", receiver] = received.__setitem__
        sending.send("work", sender, receiver, Demand(1))
        await asyncio.sleep(1.0)
        assert list(received) == [sender] * messages


@pytest.mark.system
def test_jobs_are_dispatched_through_etcd_with_tls(tmp_path):
    need_etcd()
    work = Work(rate_limit="100/s", concurrency_key="seconds", concurrency_per_key=100)

    async def main(address):
        async with Mesh(tmp_path) as mesh, asyncio.timeout(2 * PATIENCE_S):
            nodes = {name: await mesh.node(name, strong=address) for name in "abc"}
            for node in nodes.values():
                await node.serve(work.function)
            while nodes:
                node = next(iter(nodes.values()))
                work.started.clear()
                while set(work.started) != set(nodes):
                    job = await node.remote(work.function).spawn(None)
                    async for status in job.watch():
                        if status.question:
                            await job.answer(True)
                dispatcher, _ = await election_of(node)
                await nodes.pop(dispatcher).drain()

    with SecureEtcd(tmp_path / "etcd") as etcd:
        asyncio.run(main(f"{etcd.address}?cacert={etcd.certificate}"))
