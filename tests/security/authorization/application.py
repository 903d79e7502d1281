"""What each program does: it sends messages of the plan's kinds to everybody, and records those that it handles."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Coroutine
from typing import Protocol

import zmesh
from tests.security.authorization.history import Delivery, History, Message, Process
from tests.security.authorization.plan import DIRECT, DURABLE, TOPIC_OF, Kind, Plan, Program
from tests.security.authorization.policy import GUESTS, HUB
from zmesh.testing import Place

# A program's sending agent has the id of its receiving agent plus this number. That id stays on its machine,
# because the stored messages of an id that has moved count as forged, and each of them is retried for minutes.
SENDER_IDS = {machine: 100 * number for number, machine in enumerate((HUB, *GUESTS), 1)}
REJOIN_INTERVAL_S = 1.0
TIMEOUT_S = 5.0


class Observer(Protocol):
    """Knows which rulings the nodes have."""

    def oldest_version(self) -> int: ...
    def delivery_to(self, receiver: Process) -> Delivery: ...


class Application:
    """One process of a program. Its coroutines run on that process's event loop."""

    network: zmesh.AgentNetwork
    _sender: zmesh.Agent
    _tasks: asyncio.TaskGroup

    def __init__(self, plan: Plan, history: History, process: Process, observer: Observer) -> None:
        self.process = process
        self.must_end = asyncio.Event()
        self._plan = plan
        self._history = history
        self._observer = observer
        self._program = process.program
        self._running: list[asyncio.Task[None]] = []

    async def main(self, place: Place) -> None:
        self.process.node_id = place.name
        self._rng = place.random(f"traffic {len(self._history.processes)}")
        self.network = place.network
        async with self.network, asyncio.TaskGroup() as self._tasks:
            await self._register()
            self.process.ready_at = _now()
            await self.must_end.wait()
            for task in self._running:
                task.cancel()
            await self.record_reports()

    async def record_reports(self) -> None:
        history = self._history
        history.reported_ids.update(letter.message_id for letter in await self.network.dead_letters())
        history.reported_ids.update(loss.message_id for loss in self.network.losses())
        for problem in self.network.problems():
            if problem.kind == "messages_waiting":
                history.awaited_ids.update(map(int, re.findall(r"with the id (\d+)", problem.reason)))

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        self._running.append(self._tasks.create_task(work))

    # -- receiving -----------------------------------------------------------------------------------------------------

    async def _register(self) -> None:
        program = self._program
        network = self.network
        sender_id = SENDER_IDS[program.machine] + program.agent_id
        self._sender = await network.register_agent(sender_id, handler=lambda _message: None)
        agent = await network.register_agent(program.agent_id, [program.capability], self._handle, concurrency=1)
        agent.on_missed(lambda gap: self.process.gaps_from.add(gap.node_id))
        if "news" in program.topics:
            self._spawn(self._join_when_allowed(agent, "news", queue=None))
        if "jobs" in program.topics:
            self._spawn(self._join_when_allowed(agent, "jobs", queue="workers"))
        if "invoices" in program.topics and Kind.DURABLE_GROUP in self._plan.kinds:

            @zmesh.subscriber("invoices", queue="accountants", durable=True)
            async def book(number: int) -> None:
                self._record(number)
                await asyncio.sleep(self._plan.handler_s)

            await network.serve(book)
            self.process.joined_at["invoices"] = _now()

    async def _join_when_allowed(self, agent: zmesh.Agent, topic: str, queue: str | None) -> None:
        while True:
            try:
                await agent.join_group(topic, queue=queue)
            except zmesh.Refused:
                await asyncio.sleep(REJOIN_INTERVAL_S)
            else:
                self.process.joined_at[topic] = _now()
                return

    def _handle(self, message: zmesh.AgentMessage) -> Awaitable[None] | AsyncIterator[bytes]:
        self._record(int(message.payload))
        return self._stream() if message.is_stream else asyncio.sleep(self._plan.handler_s)

    async def _stream(self) -> AsyncIterator[bytes]:
        yield b"first"
        await asyncio.sleep(self._plan.handler_s)
        yield b"last"

    def _record(self, number: int) -> None:
        self._history.messages[number].deliveries.append(self._observer.delivery_to(self.process))

    # -- sending -------------------------------------------------------------------------------------------------------

    def send_some(self, count: int, towards: Program | None) -> None:
        """Begin to send messages. Each has a task of its own, because some calls wait."""
        for _ in range(count):
            kind = self._rng.choice(self._plan.kinds)
            program = towards or self._rng.choice(self._history.processes).program
            to = self._draw_address(program) if kind in DIRECT else None
            messages = self._history.messages
            messages.append(Message(len(messages), kind, self.process, to, _now(), self._observer.oldest_version()))
            self._spawn(self._send(messages[-1]))

    def _draw_address(self, program: Program) -> int | zmesh.Capability:
        on_machine = zmesh.Capability(program.capability, node=program.machine)
        return self._rng.choice([program.agent_id, zmesh.Capability(program.capability), on_machine])

    async def _send(self, message: Message) -> None:
        try:
            receipt = await self._call(message)
            message.is_accepted = True
            if isinstance(receipt, zmesh.Receipt):
                message.message_id = receipt.message_id
                # Other published messages have no confirmation.
                if message.kind in DIRECT or message.kind in DURABLE:
                    await receipt.handled()
                    message.is_confirmed = True
        except zmesh.NetworkError as error:
            message.error = error
            message.failed_at = _now()
            message.failed_version = len(self._history.policies) - 1

    def _call(self, message: Message) -> Awaitable[object]:
        agent = self._sender
        to = message.to
        payload = b"%d" % message.number
        options = {"durable": message.kind in DURABLE, "wait_for_ready": message.kind is Kind.READY}
        match message.kind:
            case Kind.SEND | Kind.READY | Kind.DURABLE:
                if self._rng.random() < 0.5:
                    built = zmesh.AgentMessage(from_agent=agent.agent_id, to_agent=to, payload=payload)
                    return self.network.send_message(built, **options)
                return agent.send(to, payload, **options)
            case Kind.REQUEST:
                return agent.request(to, payload, timeout_s=TIMEOUT_S, wait_for_ready=self._rng.random() < 0.5)
            case Kind.STREAM:
                return _read_all(agent.stream(to, payload, timeout_s=TIMEOUT_S))
            case Kind.BROADCAST:
                return agent.broadcast(payload)
            case _:
                # The typed subscriber of the durable queue group reads the payload as a JSON number.
                topic = TOPIC_OF[message.kind]
                return agent.publish(topic, payload, durable=message.kind in DURABLE, encoding=zmesh.Encoding.JSON)


async def _read_all(stream: AsyncIterator[bytes]) -> list[bytes]:
    return [item async for item in stream]


def _now() -> float:
    return asyncio.get_running_loop().time()
