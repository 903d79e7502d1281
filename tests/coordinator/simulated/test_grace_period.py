"""The grace period of a node that has been told to stop, in the simulator."""

import asyncio
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.node.network import node_of

pytestmark = pytest.mark.computes


async def shut_down(node):
    """As SIGTERM does. Returns how long the node has waited for its work."""

    async def stop():
        clock = asyncio.get_running_loop().time
        began = clock()
        await node_of(node.network).finish_running_work()
        waited_s = clock() - began
        await node_of(node.network).hand_over_jobs()
        await node.network.leave_network()
        return waited_s

    return await node.call(stop)


class Mailer:
    def __init__(self):
        self.sent = []

    @zmesh.function(durable=True)
    async def send_all(self, context: zmesh.Context, count: int) -> str:
        for number in range(count):
            self.sent.append(number)
            await asyncio.sleep(1.0)
        return context.network.node_id

    @zmesh.function
    async def send_one(self) -> str:
        return "sent"

    @zmesh.function
    async def send_later(self, context: zmesh.Context) -> str:
        self.sent.append("waiting")
        await asyncio.sleep(8.0)
        return await context.network.remote(self.send_one)()


async def worker_of(mesh, name, mailer, **settings):
    node = await mesh.node(name, voter=False, **settings)
    for function in (mailer.send_all, mailer.send_one, mailer.send_later):
        await node.call(node.network.serve, function)
    return node


@directed
async def test_a_job_of_eight_seconds_finishes_and_does_nothing_twice(mesh):
    mailer = Mailer()
    store = await mesh.node("store")
    worker = await worker_of(mesh, "a", mailer)
    job = await store.call(store.network.remote(mailer.send_all).spawn, 8)
    await mesh.until(lambda: mailer.sent, 10.0)
    assert 7.0 < await shut_down(worker) < 9.0
    assert await store.call(job.result) == "a"
    assert mailer.sent == list(range(8))


@pytest.mark.parametrize(("settings", "grace_s"), [({}, 20.0), ({"grace_period_s": 5}, 5.0)])
@directed
async def test_a_longer_job_moves_to_another_worker_when_the_grace_period_ends(mesh, settings, grace_s):
    mailer = Mailer()
    store = await mesh.node("store")
    worker = await worker_of(mesh, "a", mailer, **settings)
    job = await store.call(store.network.remote(mailer.send_all).spawn, 30)
    await mesh.until(lambda: mailer.sent, 10.0)
    await worker_of(mesh, "b", Mailer())
    began = asyncio.get_running_loop().time()
    assert await shut_down(worker) == pytest.approx(grace_s, abs=0.1)
    assert asyncio.get_running_loop().time() - began < grace_s + 2.0  # the step gets no second grace period
    assert await store.call(job.result) == "b"


@directed
async def test_a_running_call_finishes_and_can_still_call_a_function_of_its_own_node(mesh):
    mailer = Mailer()
    caller = await mesh.node("caller")
    worker = await worker_of(mesh, "a", mailer)
    calling = asyncio.ensure_future(caller.call(caller.network.remote(mailer.send_later)))
    await mesh.until(lambda: mailer.sent, 10.0)
    await shut_down(worker)
    assert await calling == "sent"


@directed
async def test_no_call_fails_while_one_of_two_workers_stops(mesh):
    caller = await mesh.node("caller")
    first = await worker_of(mesh, "a", Mailer())
    await worker_of(mesh, "b", Mailer())
    await asyncio.sleep(2.0)
    stopping = asyncio.ensure_future(shut_down(first))

    async def keep_calling():
        while not stopping.done():
            await asyncio.gather(*(caller.network.remote("send_one")() for _ in range(4)))
            await asyncio.sleep(0.001)

    await caller.call(keep_calling)


@directed
async def test_an_idle_worker_does_not_wait_for_the_store_or_for_unread_messages(mesh):
    await mesh.node("store")
    worker = await worker_of(mesh, "a", Mailer())
    agent = await worker.call(worker.network.register_agent, 7)
    await worker.call(agent.send, 7, b"nobody reads this")
    await asyncio.sleep(2.0)
    mesh.kill("store")
    await asyncio.sleep(5.0)
    assert await shut_down(worker) < 1.0


@zmesh.actor
@dataclass
class Room:
    readings: int = 0

    @zmesh.function
    async def record(self) -> int:
        self.readings += 1
        return self.readings


async def serve_rooms(node, recorded):
    @zmesh.subscriber("readings", queue="rooms")
    async def route(context: zmesh.Context, key: str) -> None:
        await asyncio.sleep(1.0)
        recorded.append((key, await context.network.remote(Room.record, key=key)()))

    await node.call(node.network.serve, Room)
    await node.call(node.network.serve, route)


async def publish_readings(network, keys):
    await asyncio.sleep(2.0)
    for key in keys:
        await network.topic("readings", str).publish(key)


@pytest.mark.parametrize("was_drained", [False, True])
@directed
async def test_accepted_events_reach_the_actors_of_the_last_node(mesh, was_drained):
    recorded = []
    store = await mesh.node("store")
    worker = await mesh.node("a", voter=False)
    await serve_rooms(worker, recorded)
    if was_drained:
        await worker.call(worker.network.drain, 30.0)
    await store.call(publish_readings, store.network, ["hall", "hall", "roof", "hall"])
    assert await shut_down(worker) < 15.0
    assert recorded == [("hall", 1), ("hall", 2), ("roof", 1), ("hall", 3)]


@directed
async def test_idle_actors_do_not_count_as_cancelled_calls(mesh, caplog):
    await mesh.node("store")
    worker = await mesh.node("a", voter=False, grace_period_s=3.0)
    await serve_rooms(worker, [])
    await worker.call(worker.network.remote(Room.record, key="hall"))
    busy = await worker.agent(handler=lambda _: asyncio.sleep(100))
    await worker.call(busy.send, busy.agent_id, b"")
    mesh.power_off("store")
    await shut_down(worker)
    assert "cancelling the calls and jobs that still run (1)" in caplog.text


@directed
async def test_two_nodes_that_stop_together_run_each_key_once(mesh):
    recorded = []
    store = await mesh.node("store")
    workers = [await mesh.node(name, voter=False) for name in "ab"]
    for worker in workers:
        await serve_rooms(worker, recorded)
    await store.call(publish_readings, store.network, ["hall", "roof", "cellar"] * 3)
    await asyncio.gather(*map(shut_down, workers))
    assert sorted(recorded) == [(key, count) for key in ("cellar", "hall", "roof") for count in (1, 2, 3)]


@pytest.mark.parametrize("busy_s", [3.0, 100.0])
@directed
async def test_keyed_agents_stop_after_the_running_work_and_before_the_shutdown_code(mesh, busy_s):
    stopped_at = []
    clock = asyncio.get_running_loop().time

    class Account:
        def __init__(self, _key, _state): ...

        def handle(self, _message): ...

        def stop(self):
            stopped_at.append(clock())

    async def run(network):
        accounts = await network.coordinator.keyed("account", Account)
        await accounts.request("alice")
        busy = await network.register_agent(handler=lambda _: asyncio.sleep(busy_s))
        await busy.send(busy.agent_id, b"")
        began = clock()
        await node_of(network).finish_running_work()
        return [at - began for at in stopped_at]

    await mesh.node("store")
    worker = await mesh.node("a", voter=False)
    assert await worker.call(run, worker.network) == [pytest.approx(min(busy_s, 20.0), abs=0.5)]
