"""Durable events to one member of a queue group, for ``perf/topics.py``.

Each publish returns after an fsync: the NATS server runs with ``sync_interval: always``, and has a work-queue stream.
Both subscribers decode and acknowledge every event. The time runs from the first event that is handled to the last.

zmesh is measured in two arrangements. As *nodes*, the publisher and a decorated subscriber each have a journal. As
*clients*, a publisher and a loop attach to one ``zmesh-node``, which is the arrangement of NATS.
"""

from __future__ import annotations

import contextlib

from harness.programs import Samples, System, first_line, number_from, running_node, workplace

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
                # Each run has a new mesh, and shares the compiled modules.
                directory = workplace(stack)
                (directory / "bytecode").symlink_to(zmesh.directory / "bytecode")
                system = zmesh._replace(directory=directory)
                if programs is AS_CLIENTS:
                    stack.enter_context(running_node(system.start))
                rates = {zmesh.name: _rate(system, value, programs, count, in_flight), **theirs}
            for name, rate in rates.items():
                values.add(f"zmesh as {arrangement}, {in_flight} in flight: durable events per second", name, rate)


def _rate(system: System, value: str, programs: tuple[str, str], count: int, in_flight: int) -> float:
    publisher, subscriber = (system.running(value + COMMON + program, count, in_flight) for program in programs)
    with subscriber as process:
        first_line(process)
        with publisher:
            failure = f"the subscriber of {system.name} has not handled all {count} durable events"
            return (count - 1) / number_from(process, TIMEOUT_S, failure)
