"""What each program does: it serves and sends every kind of message until it is stopped, and records what happens."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any

import zmesh
from tests.crashes.restarts.traffic.history import Delivery, History, Message, Probe, Process
from tests.crashes.restarts.traffic.plan import DURABLE, SERVER, Kind, Plan
from zmesh.testing import Place

WORK = zmesh.Capability("work")
ORDERS = zmesh.Capability("orders")
# An agent for durable messages has its program's number plus this as its id.
DURABLE_IDS = 100
NUMBER_BYTES = 16
# Durable messages and actor calls are handled one at a time, so they get a lower rate and quicker handlers.
SERIAL_RATE_SHARE = 0.25
SERIAL_HANDLER_S = 0.02
ACTOR_KEYS = ("north", "south", "west")
# A steady flow of events can use up the whole grace period, and the default would only make each seed slower.
GRACE_PERIOD_S = 3.0
# A sender with ``wait_for_ready`` outlasts any restart.
READY_TTL_MS = 60_000
START_TIMEOUT_S = 60.0
PROBE_INTERVAL_S = 1.0
PROBED_KEYS = {"QUORUM": 3, "STRONG": 1}
BACKLOG_MESSAGES = 60
BACKLOG_PAYLOAD_BYTES = 40_000

# The guest machine may send only through an agent with the capability "report". So its last messages are refused if
# that agent loses its rights before they have arrived. Durable messages outlast their agent, and go by the machine.
POLICY = """
[trusted]
nodes = {trusted}
may.do = "everything"

[guest]
nodes = ["{guest}"]
may.offer = ["report", "work", "orders", "Tally", "Tally.*"]
may.ask = ["orders", "Tally", "Tally.*"]
may.publish-to = ["invoices"]
may.subscribe-to = ["news", "jobs", "invoices"]
may.read = ["Tally/>", "QUORUM/>"]
may.write = ["Tally/>", "QUORUM/>"]

[reporters]
capabilities = ["report"]
may.ask = ["work"]
may.send-to = ["everyone"]
may.publish-to = ["news", "jobs"]
"""


@zmesh.actor
@dataclass
class Tally:
    numbers: list[int] = field(default_factory=list)

    @zmesh.function
    async def add(self, number: int) -> None:
        await asyncio.sleep(SERIAL_HANDLER_S)
        self.numbers.append(number)

    @zmesh.function(read_only=True)
    async def read(self) -> list[int]:
        return self.numbers


class Application:
    """One process of a program. Its coroutines run on that process's event loop."""

    network: zmesh.AgentNetwork
    _agent: zmesh.Agent

    def __init__(self, plan: Plan, history: History, process: Process, positions: Iterator[int]) -> None:
        """``positions`` numbers the handlers' starts, and is shared by all processes."""
        self.process = process
        self._plan = plan
        self._load = plan.load
        self._program = process.program
        self._history = history
        self._positions = positions
        self._must_end = asyncio.Event()
        self._backlog: Kind | None = None

    def end(self, backlog: Kind | None) -> None:
        """Let the program end normally, after it has sent a backlog of the given kind."""
        self._backlog = backlog
        self._must_end.set()

    async def main(self, place: Place) -> None:
        self.process.node_name = place.name
        config = place.network.config.with_changes(
            client=self._program.is_client, voter=self._program.is_voter or None, grace_period_s=GRACE_PERIOD_S
        )
        self.network = zmesh.AgentNetwork(config, place.planes)
        try:
            async with self.network:
                await self._register()
                self.process.ready_at = _now()
                await self._run_until_stopped(place)
        finally:
            self.process.ended_at = _now()

    async def _run_until_stopped(self, place: Place) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(loop) for loop in self._loops(place)]
                await self._must_end.wait()
                for task in tasks:
                    task.cancel()
            if self._backlog is not None:
                for _ in range(BACKLOG_MESSAGES):
                    await self._send(self._backlog, SERVER, BACKLOG_PAYLOAD_BYTES)
        finally:
            self.process.stopped_at = _now()

    def _loops(self, place: Place) -> Iterator[Coroutine[Any, Any, None]]:
        if self._program.number == SERVER:
            for level, count in PROBED_KEYS.items():
                for index in range(count):
                    yield self._probe_store(level, index)
        elif self._program.sends:
            yield self._write_steadily()
        if self._program.sends:
            for kind in self._load.kinds:
                # A client has no journal.
                if not (self._program.is_client and kind in DURABLE):
                    yield self._send_steadily(kind, place)

    # -- receiving -----------------------------------------------------------------------------------------------------

    async def _register(self) -> None:
        network = self.network
        if self._program.receives:
            await network.register_agent(self._program.number, [WORK.name], self._handle)
            worker = await network.register_agent(handler=self._handle_unless_broadcast)
            await worker.join_group("jobs", queue="workers")
            if Kind.DURABLE_COMMAND in self._load.kinds:
                await self._serve_durable_messages()
            if Kind.ACTOR in self._load.kinds:
                await network.serve(Tally)
        if self._program.receives or self._program.is_client:
            subscriber = await network.register_agent(handler=self._handle_unless_broadcast)
            await subscriber.join_group("news")
        if self._program.sends:
            capabilities = ["report"] if self._program.machine == self._plan.guest else []
            self._agent = await network.register_agent(None, capabilities, self._handle_unless_broadcast)
        await network.registry.wait_for_agent(SERVER, timeout_s=START_TIMEOUT_S)

    async def _serve_durable_messages(self) -> None:
        @zmesh.subscriber("invoices", queue="billing", durable=True)
        async def bill(number: int) -> None:
            await self._work_on(number, next(self._positions))

        agent_id = DURABLE_IDS + self._program.number
        await self.network.register_agent(agent_id, [ORDERS.name], self._handle_unless_broadcast)
        await self.network.serve(bill)

    def _handle(self, message: zmesh.AgentMessage) -> Awaitable[None]:
        return self._work_on(_number_of(message), next(self._positions))

    def _handle_unless_broadcast(self, message: zmesh.AgentMessage) -> Awaitable[None] | None:
        """Every agent gets each broadcast, but only one of each process records it."""
        is_broadcast = self._history.messages[_number_of(message)].kind is Kind.BROADCAST
        return None if is_broadcast else self._handle(message)

    async def _work_on(self, number: int, position: int) -> None:
        message = self._history.messages[number]
        handler_s = self._load.handler_s
        if message.kind in DURABLE:
            handler_s = min(handler_s, SERIAL_HANDLER_S)
        if handler_s:
            await asyncio.sleep(handler_s)
        message.deliveries.append(Delivery(self.process, _now(), position))

    async def record_actor_calls(self) -> None:
        """An actor's call counts as handled once for each time that its number is in the stored state."""
        for key in ACTOR_KEYS:
            for number in await self.network.remote(Tally.read, key=key)():
                self._history.messages[number].deliveries.append(Delivery(self.process, _now(), next(self._positions)))

    # -- sending -------------------------------------------------------------------------------------------------------

    async def _send_steadily(self, kind: Kind, place: Place) -> None:
        rng = place.random(f"{kind} {self.process.started_at}")
        to = rng.choice([each.number for each in self._plan.programs if each.receives])
        interval_s = sum(each.sends for each in self._plan.programs) / self._load.messages_per_s
        if kind in (*DURABLE, Kind.ACTOR):
            interval_s /= SERIAL_RATE_SHARE
        while self._history.traffic_ended_at == inf:
            if self._history.traffic_began_at < inf:
                await self._send(kind, to, self._load.payload_bytes)
            await asyncio.sleep(interval_s * rng.uniform(0.5, 1.5))

    async def _send(self, kind: Kind, to: int, payload_bytes: int) -> None:
        number = len(self._history.messages)
        message = Message(kind, self.process, to, sent_at=_now())
        self._history.messages.append(message)
        try:
            await self._call(kind, to, number, (b"%d" % number).ljust(payload_bytes))
        except zmesh.NetworkError as error:
            message.failed_at = _now()
            message.error = f"{type(error).__name__}: {error}"
        else:
            message.accepted_at = _now()

    def _call(self, kind: Kind, to: int, number: int, payload: bytes) -> Awaitable[object]:
        agent = self._agent
        calls = {
            Kind.COMMAND: lambda: agent.send(to, payload),
            Kind.READY: lambda: agent.send(to, payload, wait_for_ready=True, ttl_ms=READY_TTL_MS),
            Kind.WORK: lambda: agent.send(WORK, payload),
            Kind.REQUEST: lambda: agent.request(WORK, payload),
            Kind.QUEUE: lambda: agent.publish("jobs", payload),
            Kind.TOPIC: lambda: agent.publish("news", payload),
            Kind.BROADCAST: lambda: agent.broadcast(payload),
            Kind.DURABLE_COMMAND: lambda: agent.send(DURABLE_IDS + to, payload, durable=True),
            Kind.DURABLE_WORK: lambda: agent.send(ORDERS, payload, durable=True),
            Kind.DURABLE_QUEUE: lambda: self.network.topic("invoices", int).publish(number, durable=True),
            Kind.ACTOR: lambda: self.network.remote(Tally.add, key=ACTOR_KEYS[number % len(ACTOR_KEYS)])(number),
        }
        return calls[kind]()

    # -- shared state --------------------------------------------------------------------------------------------------

    def _key(self, level: str, name: str) -> zmesh.Key[int]:
        consistency = zmesh.ConsistencyLevel[level]
        return self.network.state.key(f"{level}/{name}", int, consistency=consistency, timeout_s=PROBE_INTERVAL_S)

    async def _probe_store(self, level: str, index: int) -> None:
        """Read and write a key again and again. A write that has failed may have taken effect."""
        key = self._key(level, f"probe-{index}")
        probes = self._history.probes.setdefault((level, index), [])
        confirmed = 0
        for value in itertools.count(1):
            with suppress(zmesh.NetworkError):
                is_current = (await key.get() or 0) >= confirmed
                await key.put(value)
                confirmed = value
                probes.append(Probe(_now(), is_current))
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def _write_steadily(self) -> None:
        """Give the program writes of its own, which it must hand over when it stops."""
        key = self._key("QUORUM", f"program-{self._program.number}")
        for value in itertools.count(1):
            with suppress(zmesh.NetworkError):
                await key.put(value)
            await asyncio.sleep(PROBE_INTERVAL_S)


def _now() -> float:
    return asyncio.get_running_loop().time()


def _number_of(message: zmesh.AgentMessage) -> int:
    return int(message.payload[:NUMBER_BYTES])
