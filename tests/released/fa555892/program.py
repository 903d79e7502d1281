"""A program that uses topics, state, locks and tools as the manual of 0.7.0 taught. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. The whole node crashes once,
whose process id is in the file ``node.pid``.
"""

import os
import signal
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0
EFFECTS = Path("effects")
CRASHED = Path("crashed")
# This has the form of a name from ``tempfile``, but is the same in each attempt.
UPLOAD = "uploads/tmpk3x9qz_1/scan.pdf"


@dataclass(frozen=True)
class Opened:
    door: str


@dataclass(frozen=True)
class Closed:
    door: str


@zmesh.actor
@dataclass
class Room:
    lines: list[str] = field(default_factory=list)

    @zmesh.function
    def say(self, context: zmesh.Context, line: str) -> int:
        self.lines.append(line)
        context.publish_on_commit(f"rooms.{context.actor_key}", line)
        if not line:
            raise ValueError("the line is empty")
        return len(self.lines)


@zmesh.subscriber("orders.*", queue="billing", durable=True)
async def bill(context: zmesh.Context, event: zmesh.Event[int]) -> None:
    await context.network.topic("bills", str).publish(f"{event.topic}: {event.value}")


def note(effect: str) -> None:
    with EFFECTS.open("a") as file:
        print(effect, file=file)


@zmesh.as_step
async def refund(order: int, receipt: str, request_id: str, at: float) -> str:
    note(f"refund {order}")
    return f"refunded {order}"


def add_row(rows: list[list[int]]) -> None:
    note("add_row")
    rows.append([-1])


def crash_once() -> None:
    """Kill the supervisor too, so that another version can take the place of the node."""
    if not CRASHED.exists():
        CRASHED.touch()
        os.kill(int(Path("node.pid").read_text()), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


@zmesh.function(durable=True)
async def settle(context: zmesh.Context, receipt: str) -> list[object]:
    said = [await refund(order, receipt, str(uuid.uuid4()), time.time()) for order in (17, 42)]
    rows = [[number] for number in range(17_000)]
    await context.step(add_row, rows)
    await context.step(crash_once)
    return [*said, rows[-2:]]


def retained(mesh):
    """The retained values come first, so a new event marks their end."""
    found = []
    with mesh.topic("doors.*", Opened | Closed).subscribe(last_values=True) as events:
        mesh.topic("doors.end", Closed).publish(Closed("end"))
        while (event := events.receive(TIMEOUT_S)).retained:
            found.append((event.key, event.value))
    return sorted(found, key=str)


def backlog(mesh, pattern, count):
    with mesh.topic(pattern, int).subscribe(queue="clerks", durable=True) as events:
        return [events.receive(TIMEOUT_S).value for _ in range(count)]


def use_events(mesh):
    with mesh.topic("doors.*", Opened | Closed).subscribe() as events:
        mesh.topic("doors.hall", Closed).publish(Closed("front"))
        event = events.receive(TIMEOUT_S)
        is_recent = abs(event.published_at_ms / 1000 - time.time()) < TIMEOUT_S
        print("event:", event.topic, event.value, bool(event.publisher), is_recent)
    for number in range(3):
        with mesh.topic("tasks", int).subscribe(queue="helpers") as events:
            mesh.topic("tasks", int).publish(number)
            print("first event of a queue group:", events.receive(TIMEOUT_S).value)
    with mesh.topic("rooms.*", str).subscribe() as lines:
        say = mesh.remote(Room.say, key="lobby", timeout_s=TIMEOUT_S)
        with suppress(zmesh.HandlerFailed):
            say("")
        print("on commit:", say("hello"), lines.receive(TIMEOUT_S).value)


def use_retained_values(mesh):
    doors = mesh.topic("doors.hall", Opened | Closed)
    for key in "front", "back", "side":
        doors.publish(Opened(key), key=key, retain=True)
    doors.publish(Closed("front"), key="front", retain=True, ttl_s=3600)
    doors.clear_retained(key="side")
    print("retained:", retained(mesh))


def use_durable_groups(mesh):
    with mesh.topic("bills", str).subscribe() as bills:
        mesh.topic("orders.new", int).publish(7, durable=True)
        print("durable subscriber:", bills.receive(TIMEOUT_S).value)
    mesh.topic("parcels.eu", int).subscribe(queue="clerks", durable=True).close()
    mesh.topic("parcels.eu", int).publish(1, durable=True)
    print("changed pattern:", backlog(mesh, "parcels.*", 1))
    mesh.topic("parcels.us", int).publish(2, durable=True)


def use_state(mesh):
    state = mesh.state
    door = state.key("house/door", Opened | Closed)
    door.put(Closed("front"))
    plan = state.key("house/plan", int, consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=TIMEOUT_S)
    plan.put(7)
    state.counter("visits").add(3)
    print("keys:", door.get(), plan.get(), state.keys("house/"), state.counter("visits").value())
    stock = state.strong("stock", int, timeout_s=TIMEOUT_S)
    stock.put(5)
    state.transact(lambda transaction: transaction.put("stock", transaction.get("stock", int) + 1, int))
    print("strong:", stock.compare_and_set(5, 0), stock.get(), issubclass(zmesh.StoreFull, zmesh.MinorityPartition))


def use_locks(mesh):
    stock = mesh.state.strong("stock", int, timeout_s=TIMEOUT_S)
    with mesh.coordinator.lock("till", raise_if_lost=True) as first, zmesh.connect() as rival:
        stock.put(7, fence=first.fence)
        fence, token = first.fence, first.fencing_token
        try:
            with rival.coordinator.lock("till", timeout_s=2):
                print("two holders")
        except zmesh.RequestTimeout as error:
            print("holder named:", str(os.getpid()) in str(error), first.is_held)
    with mesh.coordinator.lock("till") as second:
        try:
            stock.put(0, fence=fence)
        except zmesh.LockLost:
            print("old fence refused:", stock.get(), second.fencing_token > token)


def survive_a_crash(mesh):
    stock = mesh.state.strong("stock", int, timeout_s=TIMEOUT_S)
    with mesh.coordinator.lock("books", ttl_s=3 * TIMEOUT_S, raise_if_lost=True) as lock:
        print("result:", mesh.remote(settle).spawn_as("today", UPLOAD).result())
        stock.put(8, fence=lock.fence)
        print("lock kept:", lock.is_held, stock.get())
    print("effects:", EFFECTS.read_text().splitlines())
    print("still retained:", retained(mesh))
    print("backlog:", backlog(mesh, "parcels.*", 1))


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    with zmesh.connect() as connection:
        program.use_events(connection)
        program.use_retained_values(connection)
        program.use_durable_groups(connection)
        program.use_state(connection)
        program.use_locks(connection)
        program.survive_a_crash(connection)
