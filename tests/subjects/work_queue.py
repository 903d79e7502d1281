"""Durable work for a capability and a queue group, with whole nodes whose workers come, go and enter maintenance.

All work that ``send`` has accepted must be done, even if no worker existed then. Without a fault, it is done once. A
worker never exceeds its concurrency, runs one routing key or its own id twice at a time, or starts work in maintenance.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import ClassVar, Final

from msgspec import Struct, field

from zmesh import Agent, AgentMessage, AgentNetwork, Capability, Choice, UnknownAgent
from zmesh.testing import Draw, Fault, Place, Settings, Subject, names_of, program

FIXED_ID: Final = 100  # The first worker has this id, and also gets messages that are sent to it.
CONCURRENCIES: Final = (None, 1, 2, 5, 20)
DURATIONS_S: Final = (0.0, 0.0, 0.01, 0.05, 0.3, 1.5)
BURSTS: Final = (1, 1, 3, 12, 40)
KINDS: Final = ("any", "any", "any", "key a", "key b", "key c", "event", "event", "id")


class Task(Struct):
    kind: str
    duration_s: float
    failures: int  # The handler raises this many times.
    ttl_ms: int
    is_accepted: bool = False
    times_done: int = 0


class Worker(Struct):
    name: str
    concurrency: int
    is_in_maintenance: bool = False
    running: Counter[str] = field(default_factory=Counter)


class WorkQueueSubject(Subject):
    """One sender and three workers. Half of the seeds have no fault, and so must repeat nothing."""

    settings: ClassVar[Settings] = Settings(
        "work-queue",
        nodes=4,
        fault_s=25.0,
        settle_s=120.0,
        faults_per_minute=10.0,
        max_loss=0.0,
        draws=(
            Draw("kill", 1, (0.1, 6.0)),
            Draw("power_off", 1, (0.1, 6.0)),
            Draw("pause", 1, (0.05, 3.0)),
            Draw("disconnect", 2),
            Draw("partition", 1, (0.1, 15.0)),
        ),
    )

    def build(self) -> None:
        self.tasks: list[Task] = []
        self._has_faults = self.world.random("faults").random() < 0.5
        self._is_calm = False
        self._last_by_id = -1
        self._sender, *self._workers = names_of(self.scenario.nodes)
        self.world.add(self._sender, program(self._send)).start()
        for name in self._workers:
            self.world.add(name, program(self._work)).start()

    def endures(self, fault: Fault) -> bool:
        return self._has_faults

    def complaints(self) -> list[str]:
        self._is_calm = True
        owed = (number for number, task in enumerate(self.tasks) if task.is_accepted and not task.ttl_ms)
        return [
            f"task {number} is not done: {self.tasks[number]}" for number in owed if not self.tasks[number].times_done
        ]

    async def _send(self, place: Place) -> None:
        rng = place.random(f"sending {self.world.now}")
        async with place.network as network:
            agent = await network.register_agent(1)
            while not self._is_calm:
                burst = []
                for _ in range(rng.choice(BURSTS)):
                    kind = rng.choice(KINDS)
                    ttl_ms = rng.choice((0, 0, 0, 0, 3000)) if kind == "any" else 0
                    self.tasks.append(Task(kind, rng.choice(DURATIONS_S), rng.choice((0,) * 9 + (2,)), ttl_ms))
                    burst.append(self._send_task(agent, len(self.tasks) - 1))
                await asyncio.gather(*burst)
                await asyncio.sleep(rng.choice((0.05, 1.0, 4.0)))
            await asyncio.Event().wait()

    async def _send_task(self, agent: Agent, number: int) -> None:
        task = self.tasks[number]
        payload = b"%d" % number
        if task.kind == "event":
            with suppress(UnknownAgent):  # The queue group has never had a member.
                await agent.publish("events", payload, durable=True)
                task.is_accepted = True
            return
        destinations = {"id": FIXED_ID, "any": Capability("work")}
        to = destinations.get(task.kind) or Capability("work", choice=Choice.RENDEZVOUS, key=task.kind)
        await agent.send(to, payload, durable=True, ttl_ms=task.ttl_ms)
        task.is_accepted = True

    async def _work(self, place: Place) -> None:
        rng = place.random(f"working {self.world.now}")
        agent_id = FIXED_ID if place.name == self._workers[0] else None
        config = place.network.config
        while True:
            if not self._is_calm:
                await asyncio.sleep(rng.choice((0.0, 3.0, 12.0)))
            concurrency = rng.choice(CONCURRENCIES)
            worker = Worker(place.name, concurrency or 1)
            async with AgentNetwork(config, place.planes) as network:
                agent = await network.register_agent(
                    agent_id,
                    ["work"],
                    handler=lambda message, worker=worker: self._handle(worker, message),
                    concurrency=concurrency,
                )
                await agent.join_group("events", queue="workers")
                for _ in range(rng.choice((1, 2, 4))):
                    await asyncio.sleep(rng.uniform(0.5, 5.0))
                    worker.is_in_maintenance = not worker.is_in_maintenance and not self._is_calm
                    network.set_maintenance(worker.is_in_maintenance)
                if self._is_calm:
                    await asyncio.Event().wait()

    async def _handle(self, worker: Worker, message: AgentMessage) -> None:
        number = int(message.payload)
        task = self.tasks[number]
        self._check_start(worker, number)
        worker.running[task.kind] += 1
        try:
            if task.duration_s:
                await asyncio.sleep(task.duration_s)
        finally:
            worker.running[task.kind] -= 1
        if task.failures:
            task.failures -= 1
            raise RuntimeError("a planned failure")
        task.times_done += 1
        if task.times_done > 1 and not self._has_faults:
            self.world.fail(None, f"{worker.name} has done task {number} again: {task}")
        if task.kind == "id" and task.times_done == 1:
            if number < self._last_by_id:
                self.world.fail(None, f"message {number} to an id came after {self._last_by_id}")
            self._last_by_id = number

    def _check_start(self, worker: Worker, number: int) -> None:
        kind = self.tasks[number].kind
        if worker.is_in_maintenance and kind != "id":
            self.world.fail(None, f"{worker.name} starts task {number} in maintenance")
        if kind not in ("any", "event") and worker.running[kind]:
            self.world.fail(None, f"{worker.name} runs two messages of {kind} at a time")
        # Work that another node has taken over comes from a second sender, and the default concurrency is per sender.
        if worker.running.total() >= worker.concurrency and not self._has_faults:
            self.world.fail(None, f"{worker.name} exceeds its concurrency of {worker.concurrency}")
