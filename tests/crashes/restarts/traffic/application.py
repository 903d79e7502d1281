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
from tests.crashes.restarts.traffic.history import Call, Delivery, History, Message, Probe, Process
from tests.crashes.restarts.traffic.plan import DURABLE, PINNED_MACHINE, SERVER, BackgroundTask, Kind, Plan, Stop
from tests.subjects.mailbox_history import ids_of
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
# A steady flow to an id can keep a drain from finishing.
DRAIN_S = 5.0
# A program continues for this long after it has closed its agent.
AFTER_CLOSE_S = 2.0
# A sender with ``wait_for_ready`` outlasts any restart, and a request any handler.
READY_TTL_MS = 60_000
REQUEST_TIMEOUT_S = 120.0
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
    # The first agent sends, and the second has the program's id. They can be the same.
    _agent: zmesh.Agent
    _receiver: zmesh.Agent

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
        self._background: asyncio.Task[None] | None = None
        self._sent_by_id: dict[str, Message] = {}

    def end(self, backlog: Kind | None) -> None:
        """Let the program end normally, after it has sent a backlog of the given kind."""
        self._backlog = backlog
        self._must_end.set()

    def record_losses(self) -> None:
        for loss in self.network.losses():
            for message_id in ids_of(loss):
                if message_id in self._sent_by_id:
                    self._sent_by_id[message_id].loss = loss.cause

    async def main(self, place: Place) -> None:
        self.process.node_name = place.name
        config = place.network.config.with_changes(
            client=self._program.is_client,
            voter=self._program.is_voter or None,
            grace_period_s=self._program.grace_period_s,
        )
        self.network = zmesh.AgentNetwork(config, place.planes)
        try:
            async with self.network:
                await self._register()
                self.process.ready_at = _now()
                await self._run_until_stopped(place)
        finally:
            self.process.ended_at = min(self.process.ended_at, _now())

    async def _run_until_stopped(self, place: Place) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(loop) for loop in self._loops(place)]
                readers = [group.create_task(self._read())] if self._is_loop else []
                await self._must_end.wait()
                for task in tasks:
                    task.cancel()
                await self._prepare_exit()
                for task in readers:
                    task.cancel()
            if self._backlog is not None:
                for _ in range(BACKLOG_MESSAGES):
                    await self._send(self._backlog, SERVER, BACKLOG_PAYLOAD_BYTES)
        finally:
            self._note_stop()

    async def _prepare_exit(self) -> None:
        if self.process.stop is Stop.DRAIN:
            self.process.drain_began_at = _now()
            if not await self.network.drain(DRAIN_S):
                self.process.drained_at = _now()
        elif self.process.stop is Stop.CLOSE:
            self._note_stop()
            await self._receiver.close()
            await asyncio.sleep(AFTER_CLOSE_S)

    def _note_stop(self) -> None:
        if self.process.stopped_at < inf:
            return
        self.process.stopped_at = _now()
        if self._program.background is not None:
            self._background = asyncio.create_task(self._send_in_background(self._program.background))

    def _loops(self, place: Place) -> Iterator[Coroutine[Any, Any, None]]:
        if self._program.number == SERVER and self._plan.uses_stores:
            for level, count in PROBED_KEYS.items():
                for index in range(count):
                    yield self._probe_store(level, index)
        elif self._program.sends and self._plan.uses_stores:
            yield self._write_steadily()
        if self._program.sends:
            for kind in self._load.kinds:
                # A client has no journal.
                if not (self._program.is_client and kind in DURABLE):
                    yield self._send_steadily(kind, place)

    # -- receiving -----------------------------------------------------------------------------------------------------

    @property
    def _is_loop(self) -> bool:
        return self._program.worker is not None and self._program.worker.is_loop

    async def _register(self) -> None:
        network = self.network
        if self._program.receives:
            self._receiver = await network.register_agent(
                self._program.number,
                [WORK.name],
                None if self._is_loop else self._handle_as_receiver,
                concurrency=self._program.worker.concurrency if self._program.worker else None,
            )
            if self._program.partner is not None:
                self._agent = self._receiver
            worker = await network.register_agent(handler=self._handle_unless_broadcast)
            await worker.join_group("jobs", queue="workers")
            if Kind.DURABLE_COMMAND in self._load.kinds:
                await self._serve_durable_messages()
            if Kind.ACTOR in self._load.kinds:
                await network.serve(Tally)
        if self._program.receives or self._program.is_client:
            subscriber = await network.register_agent(handler=self._handle_unless_broadcast)
            await subscriber.join_group("news")
        if self._program.sends and self._program.partner is None:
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

    async def _read(self) -> None:
        async for message in self._receiver:
            await self._handle_as_receiver(message)
            if self._history.messages[_number_of(message)].kind is Kind.REQUEST:
                with suppress(zmesh.NetworkError):
                    await self._receiver.reply(message)

    async def _handle_as_receiver(self, received: zmesh.AgentMessage) -> None:
        message = self._history.messages[_number_of(received)]
        position = next(self._positions)
        worker = self._program.worker
        call = Call(message, self.process, _now())
        message.calls.append(call)
        self.process.calls.append(call)
        try:
            await _spend(self._load.handler_s if worker is None else worker.handler_s)
            # ``close`` does not wait for a loop, whose agent then cannot send any more.
            is_closed = self._is_loop and self.process.stopped_at < inf
            if worker is not None and worker.sends_results and not is_closed:
                await self._send(Kind.RESULT, SERVER, NUMBER_BYTES)
        except asyncio.CancelledError:
            call.is_cancelled = True
            raise
        finally:
            call.ended_at = _now()
        message.deliveries.append(Delivery(self.process, _now(), position))

    def _handle_unless_broadcast(self, message: zmesh.AgentMessage) -> Awaitable[None] | None:
        """Every agent gets each broadcast, but only one of each process records it."""
        is_broadcast = self._history.messages[_number_of(message)].kind is Kind.BROADCAST
        return None if is_broadcast else self._work_on(_number_of(message), next(self._positions))

    async def _work_on(self, number: int, position: int) -> None:
        message = self._history.messages[number]
        handler_s = self._load.handler_s
        if message.kind in DURABLE:
            handler_s = min(handler_s, SERIAL_HANDLER_S)
        await _spend(handler_s)
        message.deliveries.append(Delivery(self.process, _now(), position))

    async def record_actor_calls(self) -> None:
        """An actor's call counts as handled once for each time that its number is in the stored state."""
        for key in ACTOR_KEYS:
            for number in await self.network.remote(Tally.read, key=key)():
                self._history.messages[number].deliveries.append(Delivery(self.process, _now(), next(self._positions)))

    # -- sending -------------------------------------------------------------------------------------------------------

    async def _send_steadily(self, kind: Kind, place: Place) -> None:
        rng = place.random(f"{kind} {self.process.started_at}")
        to = self._program.partner or rng.choice([each.number for each in self._plan.programs if each.receives])
        interval_s = sum(each.sends for each in self._plan.programs) / self._load.messages_per_s
        if kind in (*DURABLE, Kind.ACTOR):
            interval_s /= SERIAL_RATE_SHARE
        while self._history.traffic_ended_at == inf:
            if self._history.traffic_began_at < inf:
                await self._send(kind, to, self._load.payload_bytes)
            await asyncio.sleep(interval_s * rng.uniform(0.5, 1.5))

    async def _send_in_background(self, task: BackgroundTask) -> None:
        while self.process.ended_at == inf:
            await asyncio.sleep(task.interval_s)
            await self._send(task.kind, self._program.partner, NUMBER_BYTES, is_background=True)

    async def _send(self, kind: Kind, to: int, payload_bytes: int, *, is_background: bool = False) -> None:
        number = len(self._history.messages)
        message = Message(
            kind, self.process, to, sent_at=_now(), payload_bytes=payload_bytes, is_background=is_background
        )
        self._history.messages.append(message)
        try:
            result = await self._call(kind, to, number, (b"%d" % number).ljust(payload_bytes))
        except zmesh.NetworkError as error:
            message.failed_at = _now()
            message.error = f"{type(error).__name__}: {error}"
        else:
            message.accepted_at = _now()
            if isinstance(result, zmesh.Receipt):
                self._sent_by_id[result.message_id] = message

    def _call(self, kind: Kind, to: int, number: int, payload: bytes) -> Awaitable[object]:
        agent = self._agent
        calls = {
            Kind.COMMAND: lambda: agent.send(to, payload),
            Kind.READY: lambda: agent.send(to, payload, wait_for_ready=True, ttl_ms=READY_TTL_MS),
            Kind.WORK: lambda: agent.send(WORK, payload),
            Kind.PINNED_WORK: lambda: agent.send(zmesh.Capability(WORK.name, node=PINNED_MACHINE), payload),
            Kind.REQUEST: lambda: agent.request(WORK, payload, timeout_s=REQUEST_TIMEOUT_S),
            Kind.RESULT: lambda: agent.send(to, payload),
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


async def _spend(seconds: float) -> None:
    """Without a duration, a handler finishes in its first step."""
    if seconds:
        await asyncio.sleep(seconds)


def _now() -> float:
    return asyncio.get_running_loop().time()


def _number_of(message: zmesh.AgentMessage) -> int:
    return int(message.payload[:NUMBER_BYTES])
