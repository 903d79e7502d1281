"""A program that uses named nodes, batched topics and a hub as the manual of 0.9.0 taught. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. The whole node crashes once,
whose process id is in the file ``node.pid``.
"""

import os
import signal
from pathlib import Path

import zmq

import zmesh
from zmesh.patterns import Hub, HubPeer

TIMEOUT_S = 60.0
CRASHED = Path("crashed")
METERS = 20
READINGS = 10


@zmesh.function
def locate(context: zmesh.Context) -> str:
    return context.network.node_id


def crash_once() -> None:
    """Kill the supervisor too, so that another version can take the place of the node."""
    if not CRASHED.exists():
        CRASHED.touch()
        os.kill(int(Path("node.pid").read_text()), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def has_crashed() -> bool:
    return CRASHED.exists()


@zmesh.function(durable=True)
async def patrol(context: zmesh.Context) -> list[bool]:
    before = await context.step(has_crashed)
    await context.step(crash_once)
    return [before, await context.step(has_crashed)]


def address_nodes(mesh):
    worker = mesh.remote(locate, timeout_s=TIMEOUT_S)()
    machine, _, name = worker.partition("/")
    print("worker:", name)
    print("by name:", [mesh.remote(locate, node=node, timeout_s=TIMEOUT_S)() == worker for node in (worker, machine)])
    try:
        mesh.remote(locate, node="nowhere")()
    except zmesh.UnknownFunction:
        print("another name: unknown")
    print("watch:", next(event.kind.name for event in mesh.registry.watch() if event.node.node_id == worker))


def publish_in_batches(mesh):
    meters = [mesh.topic(f"meters.{number}", int, batch=True) for number in range(METERS)]
    received = {}
    with mesh.topic("meters.*", int).subscribe() as events:
        for watts in range(READINGS):
            for meter in meters:
                meter.publish(watts)
        for _ in range(METERS * READINGS):
            event = events.receive(TIMEOUT_S)
            received.setdefault(event.topic, []).append(event.value)
    print("batched:", len(received), {tuple(readings) for readings in received.values()})


def use_a_hub():
    with zmq.Context() as context, Hub("inproc://hub", codec="json", context=context) as hub:
        events = iter(hub)
        with HubPeer("inproc://hub", "rover", codec="json", context=context) as peer:
            print("hub:", next(events))
            hub.send("rover", {"do": "start"})
            peer.send({"done": next(iter(peer))["do"]})
            print("hub:", next(events))
        print("hub:", type(next(events)).__name__)


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    program.use_a_hub()
    with zmesh.connect() as connection:
        program.address_nodes(connection)
        program.publish_in_batches(connection)
        print("result:", connection.remote(program.patrol).spawn_as("tonight").result())
