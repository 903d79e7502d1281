"""Compares zmesh's typed topics with nats-py, and with Mosquitto and paho-mqtt. All zmesh clients attach to one node.

Run: ``python perf/topics.py``. The rivals are downloaded into ``build/rivals``, unless you pass ``--rival none``.

The benchmark reads /proc, so it needs Linux. It measures:

- the run time of scripts that publish one event and exit;
- the throughput of 64-byte events, which the nats-py scripts encode with msgspec;
- the same throughput with ``retain=True``;
- the time until a late subscriber has the retained values of 10,000 topics;
- the throughput of durable events to a queue group, compared with JetStream (``harness/durable_events.py``);
- the throughput and memory use of 720p video frames, sent as NumPy arrays.

With ``--backlog``, it only measures what waiting durable events cost their publisher. With ``--ephemeral``, it
only measures the throughput of an ephemeral machine's durable events, and how many are lost with it.
"""

from __future__ import annotations

import contextlib
import time

from harness import programs
from harness.durable_events import measure_backlog, measure_durable, measure_ephemeral
from harness.launcher import SideFailed
from harness.programs import Samples, System, first_line, number_from, private_mb, running_node
from harness.runner import add_json_option, add_number, run_script, script_parser, write_json
from harness.servers import SERVERS, broker, install

# If a subscriber has not received all events within this time, the run fails.
TIMEOUT_S = 120
READING = """
import msgspec

class Reading(msgspec.Struct):
    sensor: str
    celsius: float

KIND = Reading
VALUE = Reading("s" * 37, 21.5)
assert len(msgspec.msgpack.encode(VALUE)) == 64
"""
FRAME = """
import numpy

KIND = numpy.ndarray
VALUE = numpy.ones((720, 1280, 3), numpy.uint8)
"""
NUMBER = """
KIND = float
VALUE = 21.5
"""
ZMESH_PUBLISHER = """
import sys, zmesh

topic = zmesh.connect().topic("sensors.hall", KIND)
for _ in range(int(sys.argv[1])):
    topic.publish(VALUE)
"""
ZMESH_SUBSCRIBER = """
import itertools, sys, time, zmesh

with zmesh.connect().topic("sensors.*", KIND).subscribe() as events:
    print("ready")
    next(events)
    began = time.perf_counter()
    for event in itertools.islice(events, int(sys.argv[1]) - 1):
        pass
    print(time.perf_counter() - began)
"""
ZMESH_RETAINING_PUBLISHER = ZMESH_PUBLISHER.replace("(VALUE)", "(VALUE, retain=True)").replace("hall", "attic")
# Each of these scripts retains one value in each of many topics, and then times a new subscription on a new connection.
ZMESH_LATE_SUBSCRIBER = """
import itertools, sys, time, zmesh

with zmesh.connect() as mesh:
    for number in range(int(sys.argv[1])):
        mesh.topic(f"orders.{number}", KIND).publish(VALUE, retain=True)
time.sleep(2)
with zmesh.connect() as mesh:
    mesh.registry.nodes()
    began = time.perf_counter()
    with mesh.topic("orders.*", KIND).subscribe(last_values=True) as events:
        for event in itertools.islice(events, int(sys.argv[1])):
            pass
        print(time.perf_counter() - began)
"""
MQTT_LATE_SUBSCRIBER = """
import sys, time
import paho.mqtt.client as mqtt

def connect():
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2)
    client.connect("127.0.0.1", int(sys.argv[2]))
    while not client.is_connected():
        client.loop()
    return client

def receive(client, userdata, message):
    global left
    decode(message.payload)
    left -= 1

left = int(sys.argv[1])
decode = msgspec.msgpack.Decoder(KIND).decode
publisher = connect()
for number in range(left):
    publisher.publish(f"orders/{number}", msgspec.msgpack.encode(VALUE), retain=True)
while publisher.want_write():
    publisher.loop()
time.sleep(2)
subscriber = connect()
subscriber.on_message = receive
began = time.perf_counter()
subscriber.subscribe("orders/+")
while left:
    subscriber.loop()
print(time.perf_counter() - began)
"""
# By default, Mosquitto drops what exceeds a queue of 1,000 messages.
MOSQUITTO_SETTINGS = "allow_anonymous true\nmax_queued_messages 0"
NATS_PUBLISHER = """
import asyncio, sys, nats

encode = (lambda value: str(value).encode()) if KIND is float else msgspec.msgpack.Encoder().encode

async def main():
    client = await nats.connect(sys.argv[2], connect_timeout=600)
    for _ in range(int(sys.argv[1])):
        await client.publish("sensors.hall", encode(VALUE))
    await client.drain()

asyncio.run(main())
"""
NATS_SUBSCRIBER = """
import asyncio, sys, time, nats

decode = float if KIND is float else msgspec.msgpack.Decoder(KIND).decode

async def main():
    left, began, done = int(sys.argv[1]), None, asyncio.Event()

    async def receive(message):
        nonlocal left, began
        decode(message.data)
        began = began or time.perf_counter()
        left -= 1
        if not left:
            print(time.perf_counter() - began)
            done.set()

    client = await nats.connect(sys.argv[2])
    await client.subscribe("sensors.*", cb=receive, pending_msgs_limit=left + 1)
    await client.flush()
    print("ready")
    await done.wait()
    await client.close()

asyncio.run(main())
"""

PUBLISHERS = {"zmesh": ZMESH_PUBLISHER, "nats-py": NATS_PUBLISHER}
SUBSCRIBERS = {"zmesh": ZMESH_SUBSCRIBER, "nats-py": NATS_SUBSCRIBER}


def _exchange(system: System, value: str, publishers: int, each: int, publisher: str = "") -> tuple[float, float]:
    """Run one subscriber, and several publishers that send ``each`` events apiece.

    ``value`` is source code that defines the event. Returns the publishers' run time in seconds, and the events
    received per second.
    """
    total = publishers * each
    program = value + (publisher or PUBLISHERS[system.name])
    with contextlib.ExitStack() as stack:
        subscriber = stack.enter_context(system.running(value + SUBSCRIBERS[system.name], total))
        first_line(subscriber)
        began = time.perf_counter()
        scripts = [stack.enter_context(system.running(program, each)) for _ in range(publishers)]
        if any(script.wait() for script in scripts):
            raise SideFailed(f"a publisher of {system.name} has failed")
        seconds = time.perf_counter() - began
        failure = f"the subscriber of {system.name} has not received all {total} events"
        rate = (total - 1) / number_from(subscriber, TIMEOUT_S, failure)
        # Let the subscriber leave, or the next publisher would wait for it.
        subscriber.wait(TIMEOUT_S)
        return seconds, rate


def _measure_frames(zmesh: System, node_pid: int, count: int, values: Samples) -> None:
    """Publish ``count`` video frames as NumPy arrays, and add the throughput and peak memory to ``values``.

    Peak memory is measured separately for each half of the run, to reveal leaks.
    """
    samples = []
    with zmesh.running(FRAME + ZMESH_SUBSCRIBER, count) as subscriber:
        first_line(subscriber)
        with zmesh.running(FRAME + ZMESH_PUBLISHER, count) as publisher:
            while publisher.poll() is None:
                with contextlib.suppress(OSError, KeyError):  # A process has just exited.
                    samples.append(sum(map(private_mb, (node_pid, publisher.pid, subscriber.pid))))
                time.sleep(0.05)
        if publisher.returncode or subscriber.wait(TIMEOUT_S):
            raise SideFailed("the arrays have not arrived")
        values.add("720p arrays per second", "zmesh", (count - 1) / float(first_line(subscriber)))
    metric = "720p arrays, peak private memory of all three processes, MB"
    values.add(metric, "first half", max(samples[: len(samples) // 2 + 1]))
    values.add(metric, "second half", max(samples[len(samples) // 2 :]))


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--runs", 3, "runs per result")
    add_number(parser, "--scripts", 50, "scripts that start at once")
    add_number(parser, "--events", 300_000, "events per run", least=2)
    add_number(parser, "--durable", 10_000, "durable events per run", least=2)
    add_number(parser, "--frames", 600, "720p arrays", least=2)
    add_number(parser, "--retained", 10_000, "retained topics")
    parser.add_argument("--backlog", type=int, nargs="+", metavar="N", help="only measure N waiting durable events")
    parser.add_argument("--rival", choices=("all", "nats", "mosquitto", "none"), default="all", help="default: all")
    parser.add_argument("--ephemeral", action="store_true", help="only measure durable events of an ephemeral machine")
    add_json_option(parser)
    options = parser.parse_args(argv)
    values = Samples()
    with contextlib.ExitStack() as stack:
        zmesh = programs.zmesh_system(stack)
        if options.backlog or options.ephemeral:
            (zmesh.directory / "bytecode").mkdir()
            for count in (options.backlog or []) * options.runs:
                measure_backlog(zmesh, READING, count, min(5.0, count / 1000), values)
            if options.ephemeral:
                measure_ephemeral(zmesh, READING, options.durable, options.runs, values)
            values.show()
            write_json(options.json, values)
            return 0
        (node_pid,) = stack.enter_context(running_node(zmesh.start))
        systems = [zmesh, programs.nats_system(stack)] if options.rival in ("all", "nats") else [zmesh]
        for system in systems:
            # Run once beforehand, so that compiling the modules to bytecode is not measured.
            _exchange(system, READING, 1, 100)
        for system in systems * options.runs * 3:
            values.add("one script publishes and exits, s", system.name, _exchange(system, NUMBER, 1, 1)[0])
        for system in systems * options.runs:
            seconds, _ = _exchange(system, NUMBER, options.scripts, 1)
            values.add(f"{options.scripts} scripts at once, s", system.name, seconds)
            values.add("64-byte events per second", system.name, _exchange(system, READING, 1, options.events)[1])
            if system is zmesh:
                _, rate = _exchange(zmesh, READING, 1, options.events, ZMESH_RETAINING_PUBLISHER)
                values.add("64-byte events per second", "zmesh, retained", rate)
        measure_durable(systems, READING, options.durable, options.runs, values)
        _exchange(zmesh, FRAME, 1, 2)
        _measure_frames(zmesh, node_pid, options.frames, values)
        late = [(zmesh, ZMESH_LATE_SUBSCRIBER)]
        if options.rival in ("all", "mosquitto"):
            install("paho-mqtt")
            port, _ = stack.enter_context(broker("mosquitto", MOSQUITTO_SETTINGS))
            packages = (SERVERS / "paho-mqtt", programs.MSGSPEC.parent)
            late.append((System("paho-mqtt", zmesh.directory, packages, (str(port),)), MQTT_LATE_SUBSCRIBER))
        for system, program in late * options.runs:
            with system.running(READING + program, options.retained) as script:
                seconds = number_from(script, TIMEOUT_S, f"{system.name} has not received all retained values")
                script.wait(TIMEOUT_S)
            values.add(f"a late subscriber gets {options.retained} retained values, s", system.name, seconds)
    values.show()
    write_json(options.json, values)
    return 0


if __name__ == "__main__":
    run_script(main)
