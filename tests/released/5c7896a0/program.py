"""A program that uses topics, actors, state, workers and job output as the manual of 0.6.0 taught. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. A worker exits once, and later
the whole node crashes, whose process id is in the file ``node.pid``. The program uses every operation that this release
has added to the client protocol.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0
EFFECTS = Path("effects")
CRASHED = Path("crashed")
SETTINGS = {}


@dataclass(frozen=True)
class Order:
    item: str
    price: Decimal


@dataclass(frozen=True)
class GiftOrder(Order):
    greeting: str = ""


TEA = Order("tea", Decimal("1.10"))
CAKE = GiftOrder("cake", Decimal(20), "for you")


@zmesh.lifespan
async def load_settings(_network: zmesh.AgentNetwork):
    SETTINGS["currency"] = "EUR"
    yield


@zmesh.function
def currency() -> str:
    return SETTINGS["currency"]


@zmesh.function
def exit_worker() -> None:
    os._exit(1)


@zmesh.subscriber("orders.*", queue="billing")
async def bill(context: zmesh.Context, event: zmesh.Event[Order]) -> None:
    await context.network.topic("bills", str).publish(f"{event.topic}: {event.value.price}")


@zmesh.actor
@dataclass
class Customer:
    orders: list[Order] = field(default_factory=list)

    @zmesh.function
    def buy(self, order: Order) -> int:
        self.orders.append(order)
        if order.price < 0:
            raise ValueError("the price is negative")
        return len(self.orders)

    @zmesh.function(read_only=True)
    async def items(self) -> AsyncIterator[str]:
        for order in self.orders:
            yield order.item

    @zmesh.function
    def forget(self, context: zmesh.Context) -> str:
        context.delete_state()
        return context.actor_key


def note(effect: str) -> None:
    with EFFECTS.open("a") as file:
        print(effect, file=file)


def answer(context: zmesh.Context, history: list[str], question: str) -> None:
    note(question)
    history += [question, question.upper()]
    context.emit(question.upper())


@zmesh.as_step
async def draw(size: int) -> bytes:
    note("draw")
    return bytes(size)


def crash_once() -> None:
    """Kill the supervisor too, so that another version can take the place of the node."""
    if not CRASHED.exists():
        CRASHED.touch()
        os.kill(int(Path("node.pid").read_text()), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def hesitate(context: zmesh.Context) -> None:
    note("hesitate")
    context.emit("withdrawn")
    raise LookupError


@zmesh.function(durable=True)
async def chat(context: zmesh.Context, questions: set[str]) -> list[int | str]:
    context.emit("begun")
    history = [f"message {number}" for number in range(200_000)]
    for question in questions:
        await context.step_with(id=question)(answer, context, history, question)
    try:
        await context.step(hesitate, context)
    except LookupError:
        picture = await draw(2_000_000)
    await context.step(crash_once)
    context.emit("ended")
    return [len(history), len(picture), *sorted(history[200_000:])]


def exchange_messages(mesh):
    registry = mesh.registry
    node = registry.wait_for_capability("currency", TIMEOUT_S)
    (agent,) = registry.agents("currency")
    print("registry:", registry.agent(agent.agent_id).node_id == node.node_id, len(registry.nodes()) > 1)
    reply = mesh.request(zmesh.Capability("currency"), b"{}", encoding=zmesh.Encoding.JSON)
    print("request:", bytes(reply.payload))
    print("send and broadcast:", bool(mesh.send(agent.agent_id, b"{}")), bool(mesh.broadcast(b"{}")))


def use_topics(mesh):
    with mesh.topic("bills", str).subscribe() as bills, mesh.topic("orders.*", Order).subscribe() as orders:
        mesh.topic("orders.new", Order).publish(CAKE)
        print("event:", orders.receive(TIMEOUT_S).value)
        print("subscriber:", bills.receive(TIMEOUT_S).value)
    doors = mesh.topic("doors", bool)
    doors.publish(True, key="front", retain=True)
    with doors.subscribe(last_values=True) as events:
        event = events.receive(TIMEOUT_S)
        print("retained:", event.key, event.value, event.retained)
    counts = mesh.topic("counts", int)
    counts.subscribe(queue="clerks", durable=True).close()
    counts.publish(7, durable=True)
    with counts.subscribe(queue="clerks", durable=True) as events:
        print("durable:", events.receive(TIMEOUT_S).value)
    try:
        counts.publish("seven")
    except zmesh.UsageError:
        print("wrong type: refused")


def use_weak_state(mesh):
    state = mesh.state
    order = state.key("shop/order", Order)
    order.put(TEA)
    print("key:", order.get(), state.get("shop/order").data, len(state.siblings("shop/order")), state.keys("shop/"))
    print("watches:", next(iter(order.watch())), next(iter(state.watch("shop/"))))
    order.delete()
    print("deleted:", order.get())
    state.counter("visits").add(3)
    state.map("shelf", Order).set("top", CAKE)
    seen = state.set("seen", str)
    seen.add("ada")
    seen.add("bob")
    seen.discard("ada")
    print("crdts:", next(iter(state.counter("visits").watch())), state.map("shelf", Order).value(), list(seen.value()))


def use_strong_state(mesh):
    state = mesh.state
    stock = state.strong("stock/tea", int, timeout_s=TIMEOUT_S)
    with mesh.coordinator.lock("till") as lock:
        stock.put(5, fence=lock.fence)
    print("compare and set:", stock.compare_and_set(4, 0), stock.compare_and_set(5, 6))
    state.transact(lambda transaction: transaction.put("stock/jam", transaction.get("stock/tea", int) + 1, int))
    print(
        "strong:", next(iter(stock.watch())), state.strong("stock/jam", int).get(), list(state.strong_items("stock/"))
    )


def use_actors(mesh):
    buy = mesh.remote(Customer.buy, key="ada")
    print("actor:", buy(TEA), buy(CAKE), mesh.remote("Customer.buy", key="bob")(order=TEA))
    try:
        buy(Order("refund", Decimal(-1)))
    except zmesh.HandlerFailed:
        print("rolled back:", list(mesh.remote(Customer.items, key="ada")()))
    print("forgotten:", mesh.remote(Customer.forget, key="bob")(), mesh.state.strong("Customer/bob").get())


async def use_asyncio():
    async with zmesh.AsyncClient() as client, client.topic("news", Order).subscribe() as events:
        await client.topic("news", Order).publish(TEA)
        print("asyncio:", (await events.receive(TIMEOUT_S)).value, await client.state.counter("visits").value())


def survive_crashes(mesh):
    try:
        mesh.remote(exit_worker, timeout_s=TIMEOUT_S)()
    except zmesh.PeerLost:
        mesh.registry.wait_for_capability("currency", TIMEOUT_S)
        print("next worker:", mesh.remote(currency, timeout_s=TIMEOUT_S)())
    job = mesh.remote(chat).spawn_as("talk", {"who", "why", "when"})
    shown = {}
    for item in job.stream():
        shown = {position: value for position, value in shown.items() if position not in item.supersedes}
        if not item.supersedes:
            shown[item.position] = item.value
    print("output:", sorted(shown.values()))
    print("result:", job.result())
    print("effects:", sorted(EFFECTS.read_text().splitlines()))
    print("stored actor:", mesh.state.strong("Customer/ada", Customer).get())


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    with zmesh.connect() as connection:
        program.exchange_messages(connection)
        program.use_topics(connection)
        program.use_weak_state(connection)
        program.use_strong_state(connection)
        program.use_actors(connection)
        asyncio.run(program.use_asyncio())
        program.survive_crashes(connection)
