"""Whole nodes use shared state with default arguments, and tell each other what they have written.

Each node writes rising numbers to keys of its own, directly or as an attached client. It sends its *news*, the latest
numbers that it has written or been told, by every kind of message, by jobs and under a lock. All nodes also add names
to one roster, by updates. The simulation fails if

- a receiver reads less than it was told, or gets an error although there was no fault,
- the holder of the lock reads an older value than the previous holder wrote, whatever their clocks say,
- a reader of the roster is told of a conflict, or
- in the end, a node lacks a write that has returned, or the roster lacks a name.

A power cut may lose a machine's last writes, and so may the kill of a node without a disk. Each such event begins a new
*generation* of the node, with new keys. The copies of an earlier generation's keys only have to agree.
"""

import asyncio
import contextvars
import json
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from msgspec.structs import replace

import zmesh
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.client.areas.state import attached_state
from zmesh.client.own_node import LocalOperations
from zmesh.errors import InternalError
from zmesh.security import PolicyError
from zmesh.testing.scenario import Draw, Settings, Subject, names_of
from zmesh.testing.simulation import program

WITH_JOBS = ("n0", "n1", "n2")
WITHOUT_DISK = ("n3", "n4")
# Under the policy, this node may use only the keys of one kind. It still passes on the news about the others.
LIMITED = "n5"
KINDS = ("key", "strong", "map", "counter", "set")
WAYS = ("message", "durable", "call", "job", "lock", "update", "event", "broadcast")
NEWS_ITEMS = 3
TIMEOUT_S = 3.0


def policy_for(names):
    return f"""
        [trusted]
        nodes = {json.dumps([name for name in names if name != LIMITED])}
        may.do = "everything"

        [limited]
        nodes = ["{LIMITED}"]
        may.send-to = ["everyone"]
        may.offer = ["*"]
        may.ask = ["*"]
        may.publish-to = [">"]
        may.subscribe-to = [">"]
        may.read = ["key.>"]
        may.write = ["key.>"]
    """.encode()


async def write(state, key, number, previous):
    """Write ``number``. The writes since ``previous`` have failed, but may have taken effect."""
    match key.split(".")[0]:
        case "key":
            await state.key(key, int).put(number)
        case "strong":
            await state.put(key, b"%d" % number, consistency=zmesh.ConsistencyLevel.STRONG)
        case "map":
            await state.map(key).set("number", number)
        case "counter":
            await state.counter(key).add()
        case "set":
            # Only the last number stays, so that a missed removal shows too.
            await state.set(key).add(number)
            for earlier in range(previous, number):
                await state.set(key).discard(earlier)


async def read(state, key):
    match key.split(".")[0]:
        case "key":
            return await state.key(key, int).get() or 0
        case "strong":
            found = await state.get(key)
            return int(found.data) if found else 0
        case "map":
            return await state.map(key).get("number") or 0
        case "counter":
            return await state.counter(key).value()
        case "set":
            return min(await state.set(key).value(), default=0)


@dataclass
class Turn:
    """One holder's time under the lock. Only a holder that releases the lock hands its writes over."""

    node: str = ""
    news: dict = field(default_factory=dict)
    is_released: bool = False
    # What the next holder has missed. It may get the lock before the release has returned.
    missed: list = field(default_factory=list)


class Model:
    """What all programs of one simulation have done."""

    def __init__(self, world, scenario):
        self.world = world
        self.scenario = scenario
        self.names = names_of(scenario.nodes)
        self.has_policy = world.random("policy").random() < 0.5
        self.is_calm = False
        self.generations = Counter()
        self.attempted = Counter()
        self.confirmed = Counter()
        self.turns = [Turn()]
        self.enrolled = []
        self.final_reads = {}
        self.counts = Counter()

    def writer(self, node):
        return f"{node}.{self.generations[node]}"

    def must_last(self, name):
        """Whether the writer of this key, or of this name in the roster, is still in the same generation."""
        _, node, generation = name.split(".")
        return int(generation) == self.generations[node]

    def check_turn(self, turn):
        if turn.is_released and turn.missed:
            self.world.fail(None, turn.missed[0])

    def complaints(self, readers):
        if waiting := [name for name in readers if name not in self.final_reads]:
            return [f"{name} has not read everything" for name in waiting]
        found = []
        first_values, _ = self.final_reads[readers[0]]
        for reader in readers:
            values, roster = self.final_reads[reader]
            if values != first_values:
                found.append(f"{reader} and {readers[0]} disagree: {values} and {first_values}")
            for key in filter(self.must_last, self.attempted):
                if not self.confirmed[key] <= values.get(key, 0) <= self.attempted[key]:
                    found.append(f"{reader} reads {values.get(key)} from {key}, and not {self.confirmed[key]}")
            missing = [name for name in self.enrolled if self.must_last(name) and name not in roster]
            found += [f"the roster of {reader} lacks {name}" for name in missing]
        return found


class ClientSocket:
    """Carries the requests of an attached client to its node, where they run apart from the client's task."""

    def __init__(self, network):
        self._operations = LocalOperations(network)
        self._context = contextvars.copy_context()

    async def perform(self, request, on_progress=None):
        return await asyncio.create_task(self._operations.perform(request, on_progress), context=self._context.copy())


class Program:
    """The program of one node, from its start to its end."""

    def __init__(self, place, model, pause_s):
        self.name = place.name
        self.model = model
        self.pause_s = pause_s
        self.random = place.random()
        settings = {"mesh": "simulated", "node_id": place.name, "home": "/simulated"}
        config = zmesh.NetworkConfig(**PLAIN_SETTINGS | settings, client=place.name in WITHOUT_DISK)
        self.network = zmesh.AgentNetwork(config, place.planes)
        self.known = {}
        self.writing = asyncio.Lock()
        self.tasks = asyncio.TaskGroup()
        self.steps = []

    async def run(self):
        try:
            await self.work()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def work(self):
        network = self.network
        model = self.model
        await network.join_network()
        self.client_state = attached_state(ClientSocket(network))
        async with self.tasks:
            self.agent = await network.register_agent(model.names.index(self.name) + 1, handler=self.handle_message)
            if self.name not in WITHOUT_DISK:
                await self.serve()
            self.tasks.create_task(self.listen())
            if self.name == "n0":
                await self.set_up()
            while not model.is_calm:
                await asyncio.sleep(self.random.uniform(0.0, self.pause_s))
                self.steps.append(self.start(self.step(self.random.choice(WAYS))))
            await asyncio.gather(*self.steps)
            while self.name in model.names[:5]:
                await self.start(self.read_everything())
                await asyncio.sleep(2.0)

    async def set_up(self):
        if self.model.has_policy:
            self.tasks.create_task(self.apply_policy())
        if not self.model.counts["rosters"]:
            await self.network.state.put("roster", b"")
            self.model.counts["rosters"] += 1

    async def apply_policy(self):
        """A policy is refused until all machines that it names have joined."""
        while True:
            await asyncio.sleep(self.random.uniform(0.0, 3.0))
            with suppress(PolicyError):
                return await self.network.apply_policy(policy_for(self.model.names), timeout_s=0.01)

    async def serve(self):
        async def exchange(news: dict[str, int]) -> dict[str, int]:
            await self.check(news, "call")
            await self.change()
            return self.news()

        async def job(news: dict[str, int]) -> dict[str, int]:
            with suppress(zmesh.NetworkError):
                await self.check(news, "job")
                await self.change()
            return self.news()

        await self.network.serve(zmesh.function(name=f"exchange_{self.name}")(exchange))
        if self.name in WITH_JOBS:
            await self.network.serve(zmesh.function(name=f"job_{self.name}", durable=True)(job))

    def start(self, work):
        """Run work in a task of its own. Faults may fail it, but a bug fails the simulation."""

        async def attempt():
            try:
                await work
            except zmesh.NetworkError as error:
                if type(error) in (InternalError, zmesh.UsageError):
                    raise
                self.model.counts[type(error).__name__] += 1

        return self.tasks.create_task(attempt())

    @property
    def state(self):
        return self.random.choice((self.network.state, self.client_state))

    # -- writing and telling -------------------------------------------------------------------------------------------

    async def change(self):
        model = self.model
        async with self.writing:
            key = f"{self.random.choice(KINDS)}.{model.writer(self.name)}"
            model.attempted[key] += 1
            await write(self.state, key, model.attempted[key], model.confirmed[key])
            if key.startswith("counter"):
                model.confirmed[key] += 1
            else:
                model.confirmed[key] = model.attempted[key]
            self.learn({key: model.confirmed[key]})

    def learn(self, news):
        for key, number in news.items():
            self.known[key] = max(number, self.known.pop(key, 0))

    def news(self):
        return dict(list(self.known.items())[-NEWS_ITEMS:])

    async def step(self, way):
        network = self.network
        with suppress(zmesh.Refused):
            await self.change()
        other = self.random.choice(self.model.names)
        payload = json.dumps([way, self.news()]).encode()
        match way:
            case "message" | "durable":
                is_durable = way == "durable" and self.name not in WITHOUT_DISK
                await self.agent.send(self.model.names.index(other) + 1, payload, durable=is_durable)
            case "broadcast":
                await network.broadcast_message(payload)
            case "event":
                await network.topic("news", dict[str, int]).publish(self.news())
            case "call":
                await self.check(await network.remote(f"exchange_{other}", timeout_s=TIMEOUT_S)(self.news()), "reply")
            case "job":
                job = await network.remote(f"job_{self.random.choice(WITH_JOBS)}").spawn(self.news())
                await self.check(await job.result(timeout_s=TIMEOUT_S), "result")
            case "lock":
                await self.take_turn()
            case "update":
                await self.enrol(f"{self.random.getrandbits(32):x}.{self.model.writer(self.name)}")

    async def take_turn(self):
        model = self.model
        turn = Turn(self.name)
        async with self.network.coordinator.lock("lock", timeout_s=TIMEOUT_S, raise_if_lost=True):
            previous = model.turns[-1]
            number = len(model.turns)
            model.turns.append(turn)
            previous.missed += await self.stale_reads(previous.news, "lock")
            last_turn = await self.state.key("turn", int).get() or 0
            # The write of a holder that has not released the lock may arrive at any time.
            if last_turn < number - 1 and (last_turn == 0 or model.turns[last_turn].is_released):
                previous.missed.append(f"{self.name} reads the turn {last_turn} in the turn {number}")
            model.check_turn(previous)
            await self.state.key("turn", int).put(number)
            await self.change()
            turn.news = self.news()
        turn.is_released = True
        model.check_turn(turn)

    async def enrol(self, name):
        """Add a name to the roster by an update, and merge the values of which a conflict tells."""
        state = self.state
        roster = await self.read_roster(state)
        if roster is None:
            return
        roster.data += f" {name}".encode()
        update = partial(state.sync, roster)
        for _ in range(5):
            try:
                await update()
            except zmesh.ConcurrentWrites as conflict:
                self.model.counts["conflicts"] += 1
                names = dict.fromkeys(b" ".join([*(each.data for each in conflict.states), name.encode()]).split())
                update = partial(state.put, "roster", b" ".join(names), seen=conflict.states)
            else:
                self.model.counts["update"] += 1
                self.model.enrolled += name.split()
                return

    # -- reading -------------------------------------------------------------------------------------------------------

    def handle_message(self, message):
        way, news = json.loads(bytes(message.payload))
        self.start(self.check(news, way))

    async def listen(self):
        async with self.network.topic("news", dict[str, int]).subscribe() as events:
            async for event in events:
                self.start(self.check(event.value, "event"))

    async def check(self, news, way):
        self.learn(news)
        # Sometimes the node only passes the news on.
        if self.random.random() < 0.7:
            for complaint in await self.stale_reads(news, way):
                self.model.world.fail(None, complaint)

    async def stale_reads(self, news, way):
        model = self.model
        complaints = []
        for key, number in news.items():
            try:
                found = await read(self.state, key)
            except zmesh.Refused:
                assert self.name == LIMITED
            except zmesh.MinorityPartition as error:
                model.counts["failed reads"] += 1
                if not model.scenario.faults:
                    complaints.append(f"{self.name} cannot read {key} after a {way}: {error}")
            else:
                model.counts[way] += 1
                if found < number and model.must_last(key):
                    complaints.append(f"{self.name} reads {found} from {key} after a {way} that told of {number}")
        return complaints

    async def read_roster(self, state):
        try:
            return await state.get("roster")
        except zmesh.ConcurrentWrites:
            self.model.world.fail(None, f"{self.name} cannot read the roster, because others have raced")

    async def read_everything(self):
        state = self.network.state
        if self.name == "n0":
            await self.enrol("")
        values = {key: await read(state, key) for key in list(self.model.attempted)}
        roster = await self.read_roster(state)
        self.model.final_reads[self.name] = values, roster.data.decode().split() if roster else []


class StateSubject(Subject):
    """Four servers, one of them limited by a policy in half of the runs, and two nodes without a disk."""

    pause_s = 1.0
    settings: ClassVar[Settings] = Settings(
        "state",
        nodes=6,
        fault_s=15.0,
        settle_s=60.0,
        faults_per_minute=30.0,
        max_loss=0.01,
        max_skew_s=20.0,
        draws=(
            Draw("kill", 1, (0.1, 2.0)),
            Draw("power_off", 1, (0.1, 2.0)),
            Draw("pause", 1, (0.05, 3.0)),
            Draw("disconnect", 2),
            Draw("partition", 1, (0.2, 3.0)),
            Draw("bridge", 2, (0.2, 3.0)),
            Draw("slow_disk", 1, (0.5, 5.0), (0.001, 0.05)),
        ),
    )

    def build(self):
        self.model = Model(self.world, self.scenario)
        for name in self.model.names:
            self.world.add(name, program(lambda place: Program(place, self.model, self.pause_s).run())).start()

    def endures(self, fault):
        node = fault.hosts[0]
        if fault.kind == "power_off" or (fault.kind == "kill" and node in WITHOUT_DISK):
            self.model.generations[node] += 1
            # The node's last turns may be lost too.
            for turn in self.model.turns:
                if turn.node == node:
                    turn.is_released = False
        return True

    def complaints(self):
        self.model.is_calm = True
        return self.model.complaints(self.model.names[:5])


class WideStateSubject(StateSubject):
    """More writers than a node passes on notices for, in a mesh whose nodes have only partial copies."""

    pause_s = 8.0
    settings: ClassVar[Settings] = replace(StateSubject.settings, subject="state-wide", nodes=40, fault_s=12.0)
