"""A program that uses causal CRDTs, actors and queue groups as the manual of 0.8.0 taught. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. The whole node crashes once,
whose process id is in the file ``node.pid``.
"""

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0
CRASHED = Path("crashed")
CAUSAL = zmesh.ConsistencyLevel.CAUSAL
ORDERS = 50


@dataclass(frozen=True)
class Opened:
    door: str


@dataclass(frozen=True)
class Closed:
    door: str


@zmesh.actor
@dataclass
class Till:
    total: int = 0

    @zmesh.function
    @zmesh.subscriber("sales", queue="tills")
    def sell(self, context: zmesh.Context, price: int) -> None:
        self.total += price
        context.publish_on_commit("totals", f"{context.actor_key}: {self.total}")


@zmesh.subscriber("pages", queue="crawlers")
async def crawl(context: zmesh.Context, depth: int) -> None:
    await context.network.topic("pages" if depth < 5 else "crawled", int).publish(depth + 1)


def crash_once() -> None:
    """Kill the supervisor too, so that another version can take the place of the node."""
    if not CRASHED.exists():
        CRASHED.touch()
        os.kill(int(Path("node.pid").read_text()), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def has_crashed() -> bool:
    return CRASHED.exists()


@zmesh.function(durable=True)
async def close_books(context: zmesh.Context) -> list[bool]:
    before = await context.step(has_crashed)
    await context.step(crash_once)
    return [before, await context.step(has_crashed)]


def use_causal_crdts(mesh):
    visits = mesh.state.counter("visits", consistency=CAUSAL)
    visits.add(3)
    guests = mesh.state.set("guests", consistency=CAUSAL)
    guests.add("Ada")
    guests.add("Grace")
    guests.discard("Ada")
    print("causal:", visits.value(), sorted(guests.value()))


def use_events(mesh):
    with mesh.topic("doors", Closed).subscribe() as events:
        mesh.topic("doors", Opened | Closed).publish(Opened("front"))
        mesh.topic("doors", Opened | Closed).publish(Closed("back"))
        print("one class of a union:", events.receive(TIMEOUT_S).value, events.undecodable)
    with mesh.topic("crawled", int).subscribe() as events:
        mesh.topic("pages", int).publish(0)
        print("own queue:", events.receive(TIMEOUT_S).value)


def sell(mesh, till, price):
    with mesh.topic("totals", str).subscribe() as totals:
        mesh.topic("sales", int).publish(price, key=till)
        print("actor's event:", totals.receive(TIMEOUT_S).value)


def survive_a_crash(mesh):
    orders = mesh.topic("orders", int)
    orders.subscribe(queue="packers", durable=True).close()
    for number in range(ORDERS):
        orders.publish(number, durable=True)
    offer = mesh.state.strong("offer", int, timeout_s=TIMEOUT_S)
    offer.put(20, ttl_s=3600)
    print("result:", mesh.remote(close_books).spawn_as("today").result())
    print("key with a ttl:", offer.get())
    with orders.subscribe(queue="packers", durable=True) as events:
        print("backlog:", sorted(events.receive(TIMEOUT_S).value for _ in range(ORDERS)) == list(range(ORDERS)))


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    with zmesh.connect() as connection:
        program.use_causal_crdts(connection)
        program.use_events(connection)
        for sale in ("north", 3), ("south", 4), ("north", 5):
            program.sell(connection, *sale)
        program.survive_a_crash(connection)
