"""A program that follows the manual of 0.11.0. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. A worker exits once. In the
last job the whole node crashes, whose process id is in the file ``node.pid``. ``python program.py resume`` only waits
for that job.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import zmq

import zmesh
import zmesh.security
from zmesh.patterns import Hub, HubPeer

TIMEOUT_S = 60.0
EFFECTS = Path("effects")
CRASHED = Path("crashed")
STRONG = zmesh.ConsistencyLevel.STRONG
ROWS = 100
METERS = 20
READINGS = 10
SETTINGS = {}


@dataclass(frozen=True)
class Order:
    item: str
    price: Decimal


@dataclass(frozen=True)
class GiftOrder(Order):
    greeting: str = ""


@dataclass
class Credit:
    cents: int


@dataclass
class Debit:
    cents: int


TEA = Order("tea", Decimal("1.10"))
CAKE = GiftOrder("cake", Decimal(20), "for you")

# -- what the node serves ----------------------------------------------------------------------------------------------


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


@zmesh.function
def double(number: int) -> int:
    return 2 * number


@zmesh.function
async def lose_a_race(context: zmesh.Context) -> list[str]:
    network = context.network
    await network.state.put("roster", b"ada;", consistency=STRONG)
    winner = await network.state.get("roster", consistency=STRONG)
    loser = await network.state.get("roster", consistency=STRONG)
    outcomes = []
    for roster, name in (winner, b"bob;"), (loser, b"eve;"):
        roster.data += name
        try:
            await network.sync_state(roster, check_version=True)
            outcomes.append("written")
        except zmesh.ConcurrentWrites:
            outcomes.append("refused")
    return outcomes


@zmesh.function
def locate(context: zmesh.Context) -> str:
    return context.network.node_id


@zmesh.function
def book(entry: Credit | Debit, at: datetime) -> tuple[Credit | Debit, datetime]:
    return entry, at


@zmesh.function
async def count(context: zmesh.Context, limit: int) -> AsyncIterator[int]:
    await context.progress(0.5, "counting")
    for number in range(limit):
        yield number


@zmesh.function(durable=True, concurrency_key="number", time_limit_s=600)
def invert(number: int) -> float:
    return 1 / number


@zmesh.function(durable=True, schedule="0 3 29 2 *", timezone="Europe/Berlin")
def leap_day() -> None: ...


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


@zmesh.function(durable=True)
async def approve(context: zmesh.Context) -> str:
    child = await context.network.remote(invert).spawn(4)
    await context.sleep(0.01)
    signer = await context.input("Who signs?", str, id="signer", timeout_s=600)
    return f"{signer} grants {await child.result()}"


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
    """Kill the supervisor too, so that the next version can take the place of the node."""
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


# -- what the client does ----------------------------------------------------------------------------------------------


def use_a_hub():
    with zmq.Context() as context, Hub("inproc://hub", codec="json", context=context) as hub:
        events = iter(hub)
        with HubPeer("inproc://hub", "rover", codec="json", context=context) as peer:
            print("hub:", next(events))
            hub.send("rover", {"do": "start"})
            peer.send({"done": next(iter(peer))["do"]})
            print("hub:", next(events))
        print("hub:", type(next(events)).__name__)


def check_a_history():
    from zmesh.testing.histories import Get, History, Put, check_linearizability  # The workers do not need it.

    history = History()
    with history.call("a", Put("colour", "red")):
        pass
    with history.call("b", Get("colour")) as call:
        call.result = "blue"
    print("linearizable:", bool(check_linearizability(history.operations)))


def wait_for_workers(mesh):
    print("served:", mesh.remote(double, wait_for_ready=True, timeout_s=TIMEOUT_S)(21))
    try:
        mesh.remote(double, node="nowhere", wait_for_ready=True, timeout_s=0.5)(21)
    except zmesh.RequestTimeout:
        print("not served: timeout")


def call_functions(mesh):
    entry, at = mesh.remote(book)(Debit(5), datetime.fromisoformat("2030-01-01T12:00+05:30"))
    print("client:", "attached" in repr(mesh))
    print("union and offset:", entry, at)
    reports = []
    print("stream:", sum(mesh.remote(count, on_progress=reports.append, ahead=4)(100)), reports[0].text)
    print("by name:", mesh.remote("invert")(2), list(mesh.remote("count")(limit=2)))
    print("map and all:", list(mesh.remote(invert).map([1, 2])), list(mesh.remote(invert).all(4).values()))
    print("functions:", sorted(each.name for each in mesh.functions()))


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


def manage_jobs(mesh):
    failing = mesh.remote(invert, priority=zmesh.MessagePriority.HIGH).spawn_as("zero", 0)
    try:
        failing.result()
    except zmesh.HandlerFailed:
        print("attempts:", [(each.outcome, "ZeroDivisionError" in each.traceback) for each in failing.attempts()])
    try:
        failing.unblock()
    except zmesh.NetworkError as error:
        print("unblock:", type(error).__name__)
    print("failed:", [each.id for each in mesh.jobs.list("invert", state=zmesh.JobState.FAILED)])
    print("retry all:", mesh.jobs.retry_all("invert", dry_run=True))
    delayed = mesh.remote(invert, delay_s=3600)
    later = delayed.spawn_as("later", 5)
    delayed.spawn(6)
    print("delayed:", [each.delayed for each in mesh.jobs.counts() if each.function == "invert"])
    print("cancel:", later.cancel(), mesh.jobs.cancel_all("invert"), mesh.jobs.find("later").status().state)
    failing.retry()
    print("retry:", list(failing.watch())[-1].starts)
    print("schedules:", [(each.function, each.timezone) for each in mesh.jobs.schedules()])


def answer_a_job(mesh):
    job = mesh.remote(approve).spawn()
    print("question:", next(status.question for status in job.watch() if status.state == "asking"))
    job.answer("Ada", question_id="signer")
    print("answered:", job.result(), len(job.children()))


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


def choose_overflows(mesh):
    for overflow, wait in (zmesh.Overflow.BLOCK, True), (zmesh.Overflow.DROP_OLDEST, False):
        rows = mesh.topic(f"rows.{overflow.name}", int, wait=wait)
        with rows.subscribe(overflow=overflow) as events:
            for row in range(ROWS):
                rows.publish(row)
            received = [events.receive(TIMEOUT_S).value for _ in range(ROWS)]
            print(f"{overflow.name}:", received == list(range(ROWS)), events.missed)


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


def check_writes(mesh):
    print("race:", mesh.remote(lose_a_race, timeout_s=TIMEOUT_S)())
    roster = mesh.state.get("roster", consistency=STRONG)
    roster.data += b"joe;"
    print("roster:", mesh.state.sync(roster, check_version=True).data)


def use_locks(mesh):
    stock = mesh.state.strong("cash", int, timeout_s=TIMEOUT_S)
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


async def count_down(message):
    for number in range(int(message.payload), 0, -1):
        yield b"%d" % number


def print_page(message):
    if not message.payload:
        raise ValueError("the page is empty")


async def use_agents(network):
    sender = await network.register_agent(1)
    reader = await network.register_agent(2, ["read"])
    await network.register_agent(3, ["shout"], handler=lambda message: message.payload.upper())
    await network.register_agent(4, ["count down"], handler=count_down)
    await network.register_agent(5, ["print"], handler=print_page)

    await network.send_message(zmesh.AgentMessage(from_agent=1, to_agent=zmesh.Capability("read"), payload=b"hello"))
    message = await anext(reader)
    print("message:", message.from_agent, message.payload)
    print("reply:", (await sender.request(zmesh.Capability("shout"), b"hello")).payload)
    print("replies:", [item async for item in sender.stream(zmesh.Capability("count down"), b"3")])
    await reader.join_group("weather")
    await sender.publish("weather", b"rain")
    print("group:", (await anext(reader)).payload)
    try:
        await sender.request(77, b"")
    except zmesh.UnknownAgent:
        print("unknown agent: refused")
    for page in (b"text", b""):
        receipt = await sender.send(zmesh.Capability("print"), page, durable=True)
        try:
            await receipt.handled(TIMEOUT_S)
            print("durable message: handled")
        except zmesh.MessageFailed:
            print("dead letters:", [letter.error for letter in await network.dead_letters()])


async def administer(network):
    invitation = zmesh.security.parse_join_string(network.invite())
    inventory = await network.inventory()
    print("inventory:", len(inventory.machines), invitation.label in [each.id for each in inventory.invitations])
    print("sealed:", network.unseal(network.seal(b"1234", [network.node_id])).data)
    try:
        await network.apply_policy(b"[guests]\nmay.sing = 1\n")
    except zmesh.security.PolicyError as error:
        print("invalid policy:", len(error.problems))


async def run_a_node():
    async with zmesh.AgentNetwork(durable_attempts=1, request_timeout_s=TIMEOUT_S) as network:
        await use_agents(network)
        await administer(network)


def lose_a_worker(mesh):
    try:
        mesh.remote(exit_worker, timeout_s=TIMEOUT_S)()
    except zmesh.PeerLost:
        mesh.registry.wait_for_capability("currency", TIMEOUT_S)
        print("next worker:", mesh.remote(currency, timeout_s=TIMEOUT_S)())


def survive_a_crash(mesh):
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


def use_everything(mesh):
    use_a_hub()
    check_a_history()
    wait_for_workers(mesh)
    call_functions(mesh)
    address_nodes(mesh)
    manage_jobs(mesh)
    answer_a_job(mesh)
    exchange_messages(mesh)
    use_topics(mesh)
    publish_in_batches(mesh)
    choose_overflows(mesh)
    use_weak_state(mesh)
    use_strong_state(mesh)
    check_writes(mesh)
    use_locks(mesh)
    use_actors(mesh)
    asyncio.run(use_asyncio())
    zmesh.run(run_a_node())
    lose_a_worker(mesh)


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    with zmesh.connect() as connection:
        if sys.argv[1:] != ["resume"]:
            program.use_everything(connection)
        program.survive_a_crash(connection)
