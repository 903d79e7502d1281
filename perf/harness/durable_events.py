"""Durable events to one member of a queue group, for ``perf/topics.py``.

Each publish returns after an fsync: the NATS server runs with ``sync_interval: always``, and has a work-queue stream.
Both subscribers decode and acknowledge every event. The time runs from the first event that is handled to the last.

zmesh is measured in two arrangements. As *nodes*, the publisher and a decorated subscriber each have a journal. As
*clients*, a publisher and a loop attach to one ``zmesh-node``, which is the arrangement of NATS.

``measure_ephemeral`` compares a node on an ephemeral machine with a client of the server. It then kills or stops each
publisher, and counts the confirmed events that a subscriber on the server does not get.
"""

from __future__ import annotations

import contextlib
import json
import signal
import time
from itertools import product

from harness.programs import Samples, System, first_line, number_from, private_mb, running_node, workplace
from harness.usage import cpu_s

TIMEOUT_S = 300
IN_FLIGHT = (1, 100)  # how many tasks publish at a time, each of which waits for its event to be stored
COMMON = """
import asyncio, sys, time

COUNT, IN_FLIGHT = int(sys.argv[1]), int(sys.argv[2])
times = []

async def publish_all(publish):
    left = iter(range(COUNT))

    async def task():
        for _ in left:
            await publish()

    await asyncio.gather(*(task() for _ in range(IN_FLIGHT)))

def handled():
    times.append(time.perf_counter())
    if len(times) == COUNT:
        print(times[-1] - times[0])

async def stay():
    await asyncio.to_thread(sys.stdin.read)
"""
ZMESH_PUBLISHER = """
import zmesh

async def main():
    async with %s as mesh:
        topic = mesh.topic("orders.new", KIND)
        await publish_all(lambda: topic.publish(VALUE, durable=True))
        await stay()

zmesh.run(main())
"""
ZMESH_FUNCTION = """
import zmesh

@zmesh.subscriber("orders.*", queue="billing", durable=True)
async def bill(order: KIND) -> None:
    handled()

async def main():
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="billing")) as network:
        await network.serve(bill)
        print("ready")
        await stay()

zmesh.run(main())
"""
ZMESH_LOOP = """
import zmesh

with zmesh.connect().topic("orders.*", KIND).subscribe(queue="billing", durable=True) as events:
    print("ready")
    for event in events:
        handled()
"""
# After each line of input, this prints its slowest publish since the last one. Alternating topics give each event a row
# of its own, as if the events were published at different times.
BACKLOG_PUBLISHER = """
import itertools, zmesh

async def main():
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="shop")) as mesh:
        topics = itertools.cycle([mesh.topic(f"orders.{number}", KIND) for number in range(2)])
        await next(topics).publish(VALUE, durable=True)
        print(0)
        await asyncio.to_thread(input)
        await publish_all(lambda: next(topics).publish(VALUE, durable=True))
        print(0)
        await asyncio.to_thread(input)
        while True:
            asked, slowest = asyncio.create_task(asyncio.to_thread(input)), 0.0
            while not asked.done():
                began = time.perf_counter()
                await asyncio.sleep(0.02)
                await next(topics).publish(VALUE, durable=True)
                slowest = max(slowest, time.perf_counter() - began - 0.02)
            print(slowest)

zmesh.run(main())
"""
SLOW_FUNCTION = ZMESH_FUNCTION.replace("handled()", "await asyncio.sleep(0.005)").replace('"billing")', "sys.argv[3])")
NATS_PUBLISHER = """
import nats

async def main():
    stream = (await nats.connect(sys.argv[3])).jetstream(timeout=60)
    encode = msgspec.msgpack.Encoder().encode
    await publish_all(lambda: stream.publish("orders.new", encode(VALUE)))
    await stay()

asyncio.run(main())
"""
NATS_SUBSCRIBER = """
import contextlib, nats

async def main():
    decode = msgspec.msgpack.Decoder(KIND).decode

    async def receive(message):
        decode(message.data)
        await message.ack()
        handled()

    stream = (await nats.connect(sys.argv[3])).jetstream(timeout=60)
    with contextlib.suppress(nats.js.errors.NotFoundError):
        await stream.delete_stream("orders")
    await stream.add_stream(name="orders", subjects=["orders.*"], retention="workqueue", storage="file")
    await stream.subscribe("orders.*", queue="billing", cb=receive, manual_ack=True)
    print("ready")
    await stay()

asyncio.run(main())
"""
GROUP_CREATOR = """
import zmesh

with zmesh.connect() as mesh:
    mesh.topic("orders.*", KIND).subscribe(queue="billing", durable=True).close()
"""
TIMED_PUBLISHER = """
import zmesh

async def main():
    async with %s as mesh:
        topic = mesh.topic("orders.new", KIND)
        await topic.publish(VALUE, durable=True)
        began = time.perf_counter()
        await publish_all(lambda: topic.publish(VALUE, durable=True))
        print(COUNT / (time.perf_counter() - began))
        await stay()

zmesh.run(main())
"""
COUNTER = """
import zmesh

ids = set()
with zmesh.connect().topic("orders.*", KIND).subscribe(queue="billing", durable=True) as events:
    while len(ids) <= COUNT:
        try:
            ids.add(events.receive(10).durable_id)
        except zmesh.RequestTimeout:
            break
print(COUNT + 1 - len(ids))
"""
COMMAND = "from zmesh.tools.start import zmesh; zmesh()"
EPHEMERAL = 'zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="web", home="web", join=sys.argv[3]))'
AS_NODES = (ZMESH_PUBLISHER % 'zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="shop"))', ZMESH_FUNCTION)
AS_CLIENTS = (ZMESH_PUBLISHER % "zmesh.AsyncClient()", ZMESH_LOOP)


def measure_durable(systems: list[System], value: str, count: int, runs: int, values: Samples) -> None:
    """Add the runs of each case to ``values``. ``systems`` has zmesh, and perhaps NATS. ``value`` defines the event."""
    zmesh, *rivals = systems
    for in_flight in IN_FLIGHT * runs:
        theirs = {
            rival.name: _rate(rival, value, (NATS_PUBLISHER, NATS_SUBSCRIBER), count, in_flight) for rival in rivals
        }
        for arrangement, programs in (("nodes", AS_NODES), ("clients", AS_CLIENTS)):
            with contextlib.ExitStack() as stack:
                system = _new_mesh(zmesh, stack)
                if programs is AS_CLIENTS:
                    stack.enter_context(running_node(system.start))
                rates = {zmesh.name: _rate(system, value, programs, count, in_flight), **theirs}
            for name, rate in rates.items():
                values.add(f"zmesh as {arrangement}, {in_flight} in flight: durable events per second", name, rate)


def measure_backlog(zmesh: System, value: str, count: int, seconds: float, values: Samples) -> None:
    """Let ``count`` events wait for a stopped subscriber, which returns and is deployed. Each takes ``seconds``."""

    def subscribe(name: str) -> None:
        first_line(subscribers.enter_context(system.running(value + COMMON + SLOW_FUNCTION, 0, 0, name)))

    def next_step() -> float:
        print(file=shop.stdin, flush=True)
        return number_from(shop, TIMEOUT_S, "the publisher has stopped")

    with contextlib.ExitStack() as stack, contextlib.ExitStack() as subscribers:
        system = _new_mesh(zmesh, stack)
        subscribe("first")
        shop = stack.enter_context(system.running(value + COMMON + BACKLOG_PUBLISHER, count, 100))
        first_line(shop)
        subscribers.close()
        before_mb = private_mb(shop.pid)
        next_step()
        time.sleep(4 * seconds)  # ``zmesh doctor`` reports the waiting events after 15 s, which must be cheap too.
        before_s = cpu_s(shop.pid)
        time.sleep(seconds)
        case = f"{count} waiting durable events"
        values.add(
            f"{case}: CPU time of the idle publisher, ms/s", "zmesh", (cpu_s(shop.pid) - before_s) * 1000 / seconds
        )
        values.add(f"{case}: its extra memory, MB", "zmesh", private_mb(shop.pid) - before_mb)
        print(file=shop.stdin, flush=True)
        for name, step in ("first", "the subscriber returns"), ("second", "it is deployed"):
            former = subscribers.pop_all()
            subscribe(name)
            former.close()
            time.sleep(seconds)
            values.add(f"{case}: slowest publish, s", step, next_step())


def _new_mesh(zmesh: System, stack: contextlib.ExitStack) -> System:
    """Each run has a new mesh, and shares the compiled modules."""
    directory = workplace(stack)
    (directory / "bytecode").symlink_to(zmesh.directory / "bytecode")
    return zmesh._replace(directory=directory)


def measure_ephemeral(zmesh: System, value: str, count: int, runs: int, values: Samples) -> None:
    """Add the rates with 100 events in flight while the group has no member, and the events that are lost."""
    publishers = {"ephemeral node": EPHEMERAL, "client of the server": "zmesh.AsyncClient()"}
    for ending, (name, publisher) in product([signal.SIGKILL, signal.SIGTERM] * runs, publishers.items()):
        with contextlib.ExitStack() as stack:
            system = _new_mesh(zmesh, stack)
            stack.enter_context(running_node(system.start))
            with system.running(value + GROUP_CREATOR) as process:
                process.wait(TIMEOUT_S)
            with system.start("-c", COMMAND, "invite", "--ephemeral", "--json") as process:
                invitation = json.loads(process.communicate()[0])["join"]
            with system.running(value + COMMON + TIMED_PUBLISHER % publisher, count, 100, invitation) as process:
                values.add(
                    "stored durable events per second", name, number_from(process, TIMEOUT_S, f"the {name} fails")
                )
                process.send_signal(ending)
                process.communicate(timeout=TIMEOUT_S)
            with system.running(value + COMMON + COUNTER, count, 1) as process:
                lost = number_from(process, TIMEOUT_S, "the subscriber fails")
            values.add(f"confirmed events lost after {ending.name} of their publisher", name, lost)


def _rate(system: System, value: str, programs: tuple[str, str], count: int, in_flight: int) -> float:
    publisher, subscriber = (system.running(value + COMMON + program, count, in_flight) for program in programs)
    with subscriber as process:
        first_line(process)
        with publisher:
            failure = f"the subscriber of {system.name} has not handled all {count} durable events"
            return (count - 1) / number_from(process, TIMEOUT_S, failure)
