"""An agent's explicit ``concurrency`` applies to durable work, and leaves the order of ids and routing keys alone."""

import asyncio
from collections import Counter

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.meshes import simulated

EMBED = zmesh.Capability("embed")


class Handler:
    """Waits for a second, and records how many calls run at a time."""

    def __init__(self):
        self.started = []
        self.running = 0
        self.most_running = 0

    async def handle(self, message):
        self.started.append(int(message.payload))
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await asyncio.sleep(1)
        self.running -= 1


async def sender_and_worker(mesh, handler, concurrency):
    intake = await mesh.node("intake")
    worker = await mesh.node("worker")
    agent = await worker.register_agent(2, ["embed"], handler=handler, concurrency=concurrency)
    await agent.join_group("documents", queue="embedders")
    await intake.registry.wait_for_agent(2)
    await asyncio.sleep(1)
    return await intake.register_agent(1), worker


async def finish(sends):
    receipts = await asyncio.gather(*sends)
    await asyncio.gather(*(receipt.handled(timeout_s=100) for receipt in receipts))


@pytest.mark.parametrize("concurrency", [2, 20, 300])
@pytest.mark.parametrize("kind", ["capability", "queue group", "different keys"])
@simulated
async def test_durable_work_uses_an_explicit_concurrency(mesh, kind, concurrency):
    handler = Handler()
    sender, _ = await sender_and_worker(mesh, handler.handle, concurrency)

    def send(number):
        if kind == "queue group":
            return sender.publish("documents", b"%d" % number, durable=True)
        key = zmesh.Capability("embed", choice=zmesh.Choice.RENDEZVOUS, key=str(number))
        return sender.send(EMBED if kind == "capability" else key, b"%d" % number, durable=True)

    began = mesh.now
    await finish(map(send, range(5 * concurrency)))
    assert handler.most_running == concurrency
    assert mesh.now - began < 5.5
    assert sorted(handler.started) == list(range(5 * concurrency))


@pytest.mark.parametrize(
    ("to", "concurrency"),
    [(EMBED, None), (2, 20), (zmesh.Capability("embed", choice=zmesh.Choice.RENDEZVOUS, key="a"), 20)],
    ids=["no concurrency", "an id", "one key"],
)
@simulated
async def test_other_messages_are_handled_one_at_a_time_and_in_order(mesh, to, concurrency):
    handler = Handler()
    sender, _ = await sender_and_worker(mesh, handler.handle, concurrency)
    for first in (0, 5):
        await finish(sender.send(to, b"%d" % number, durable=True) for number in range(first, first + 5))
    # These messages are stored one by one, so they share no row.
    for number in range(10, 15):
        receipt = await sender.send(to, b"%d" % number, durable=True)
    await receipt.handled(timeout_s=100)
    assert handler.most_running == 1
    assert handler.started == list(range(15))


@simulated
async def test_retry_delays_only_the_messages_of_its_routing_key(mesh):
    handled = []

    async def handle(message):
        await asyncio.sleep(0.01)
        if message.payload == b"a0" and message.attempt < 5:
            raise RuntimeError("not yet")
        handled.append(message.payload.decode())

    sender, _ = await sender_and_worker(mesh, handle, 4)
    names = [f"{key}{number}" for number in range(3) for key in "ab"]
    await finish(
        sender.send(zmesh.Capability("embed", choice=zmesh.Choice.RENDEZVOUS, key=name[0]), name.encode(), durable=True)
        for name in names
    )
    assert handled == ["b0", "b1", "b2", "a0", "a1", "a2"]


@simulated
async def test_outage_of_a_service_uses_the_attempts_of_only_as_many_messages_as_there_are_slots(mesh):
    attempted = set()

    async def handle(message):
        attempted.add(message.payload)
        raise ConnectionError("the model is down")

    sender, _ = await sender_and_worker(mesh, handle, 4)
    await asyncio.gather(*(sender.send(EMBED, b"%d" % number, durable=True) for number in range(100)))
    await asyncio.sleep(20)
    assert len(attempted) == 4


@simulated
async def test_slow_event_and_dead_letters_do_not_use_up_the_prefetch_of_a_member(mesh):
    done = []

    async def handle(message):
        number = int(message.payload)
        await asyncio.sleep(0.1 if number else 1000)
        if number % 2:
            raise zmesh.InvalidArguments("odd")
        done.append(number)

    sender, worker = await sender_and_worker(mesh, handle, 3)
    await asyncio.gather(*(sender.publish("documents", b"%d" % number, durable=True) for number in range(201)))
    await mesh.simulation.until(lambda: len(done) == 100, 15)
    assert len(await worker.dead_letters()) == 100


@pytest.mark.parametrize("returns", [True, False], ids=["the worker restarts", "another takes over"])
@directed
async def test_kill_repeats_nothing_that_has_overtaken_a_slow_message(mesh, returns):
    started = Counter()

    async def handle(message):
        started[int(message.payload)] += 1
        await asyncio.sleep(100 if message.payload == b"3" and started[3] == 1 else 0.1)

    intake = await mesh.node("intake")
    worker = await mesh.node("worker")
    await worker.agent(2, ["embed"], handler=handle, concurrency=5)
    await intake.call(intake.network.registry.wait_for_agent, 2)
    sender = await intake.agent(1)
    finished = intake.call(finish, (sender.send(EMBED, b"%d" % number, durable=True) for number in range(30)))
    await asyncio.sleep(5)

    await worker.start()
    successor = worker if returns else await mesh.node("other")
    await successor.agent(2 if returns else 3, ["embed"], handler=handle, concurrency=5)
    await finished
    assert started == Counter([*range(30), 3])


@directed
async def test_message_that_kills_its_process_is_the_only_dead_letter_among_concurrent_ones(mesh):
    done = set()
    intake = await mesh.node("intake")
    worker = await mesh.node("worker", durable_attempts=3)

    async def handle(message):
        await asyncio.sleep(0.2)
        if message.payload == b"2":
            mesh.world.after(0.0, worker.host.kill)
        await asyncio.sleep(0.2)
        done.add(int(message.payload))

    await worker.agent(2, ["embed"], handler=handle, concurrency=8)
    sender = await intake.agent(1)
    await intake.call(lambda: asyncio.gather(*(sender.send(EMBED, b"%d" % n, durable=True) for n in range(6))))
    for _ in range(3):
        await mesh.until(lambda: not worker.host.is_up, 10)
        await worker.start()
        await worker.agent(2, ["embed"], handler=handle, concurrency=8)

    await mesh.until(lambda: len(done) == 5, 10)
    assert done == {0, 1, 3, 4, 5}
    assert len(await worker.call(worker.network.dead_letters)) == 1


@simulated
async def test_durable_subscriber_uses_its_concurrency(mesh):
    handler = Handler()

    @zmesh.subscriber("documents", queue="embedders", durable=True, concurrency=10)
    async def embed(number: int) -> None:
        await handler.handle(zmesh.AgentMessage(1, 2, b"%d" % number))

    node = await mesh.node("worker")
    await node.serve(embed)
    documents = node.topic("documents", int)
    await asyncio.gather(*(documents.publish(number, durable=True) for number in range(30)))
    await mesh.simulation.until(lambda: len(handler.started) == 30, 3)
    assert handler.most_running == 10
