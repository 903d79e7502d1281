"""The program of a fleet of robots, whose phases use topics and shared state. It runs on real and simulated nodes.

Robot 0 is the *hub*, which collects the telemetry and gives the commands. A phase is a sequence of steps. Each step
runs on all robots at once, and returns how many events, writes or turns that robot has lost.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import zmesh

# This many readings, commands, additions and changes are made by each robot that makes any.
ROUNDS: Final = 3
ROUND_S: Final = 1.0
POLL_S: Final = 0.5
LOCK_TIMEOUTS: Final = 10  # The last robot waits for the turns of all others, so it gets this many timeouts.
QUORUM: Final = zmesh.ConsistencyLevel.QUORUM


class Robot:
    """One node's part in the phases. What a phase has subscribed to stays, as it would in a real fleet."""

    def __init__(self, network: zmesh.AgentNetwork, number: int, size: int, timeout_s: float) -> None:
        self._network = network
        self._number = number
        self._size = size
        self._timeout_s = timeout_s
        self._is_hub = number == 0
        self._events: zmesh.Subscription[int] | None = None

    async def subscribe_at_start(self) -> None:
        """Subscribe and publish at once, because each changes the node's record. The hub also starts the Raft store."""
        hello = self._network.topic(f"started.{self._number}", int).publish(1)
        await asyncio.gather(self.subscribe_to_telemetry(), self.subscribe_to_commands(), hello)
        await self.create_key()

    async def subscribe_to_telemetry(self) -> int:
        if self._is_hub and self._events is None:
            self._events = await self._network.topic("telemetry.*", int).subscribe()
        return 0

    async def send_telemetry(self) -> int:
        """Each robot publishes on its own topic, as soon as the hub's ``subscribe`` has returned."""
        if self._is_hub:
            return await self._count_missing_events(ROUNDS * (self._size - 1))
        async for reading in self._rounds():
            await self._network.topic(f"telemetry.{self._number}", int).publish(reading)
        return 0

    async def subscribe_to_commands(self) -> int:
        if not self._is_hub and self._events is None:
            self._events = await self._network.topic(f"commands.{self._number}", int).subscribe()
        return 0

    async def send_commands(self) -> int:
        """The hub publishes on the topic of each robot."""
        if not self._is_hub:
            return await self._count_missing_events(ROUNDS)
        topics = [self._network.topic(f"commands.{number}", int) for number in range(1, self._size)]
        async for command in self._rounds():
            await asyncio.gather(*(topic.publish(command) for topic in topics))
        return 0

    async def add_to_counter(self) -> int:
        async for _ in self._rounds():
            await self._network.state.counter("parcels").add()
        return 0

    async def read_counter(self) -> int:
        """Only the hub reads the counter."""
        if not self._is_hub:
            return 0
        counter = self._network.state.counter("parcels")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                while await counter.value() < ROUNDS * self._size:  # noqa: ASYNC110 - a read is what is measured
                    await asyncio.sleep(POLL_S)
        return abs(ROUNDS * self._size - await counter.value())

    async def create_key(self) -> int:
        if self._is_hub:
            await self._strong("speed").put(0)
        return 0

    async def watch_key(self) -> int:
        """All robots watch one strong key until it has the last value that the hub writes."""
        key = self._strong("speed")
        if self._is_hub:
            async for speed in self._rounds():
                await key.put(speed + 1)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s), contextlib.aclosing(key.watch()) as speeds:
                async for seen in speeds:
                    if seen == ROUNDS:
                        return 0
        return 1

    async def take_lock(self) -> int:
        """Each robot increments a key without a condition, so two holders at once would lose an increment."""
        visits = self._strong("visits")
        async with self._network.coordinator.lock("door", timeout_s=LOCK_TIMEOUTS * self._timeout_s):
            before = await visits.get()
            await visits.put((before or 0) + 1)
        return 0

    async def count_visits(self) -> int:
        if not self._is_hub:
            return 0
        return self._size - (await self._strong("visits").get() or 0)

    async def write_plan(self) -> int:
        if self._is_hub:
            await self._network.state.put("plan", b"north", consistency=QUORUM, timeout_s=self._timeout_s)
        return 0

    async def read_plan(self) -> int:
        plan = await self._network.state.get("plan", consistency=QUORUM, timeout_s=self._timeout_s)
        return 0 if plan is not None and plan.data == b"north" else 1

    def _strong(self, key: str) -> zmesh.StrongValue[int]:
        return self._network.state.strong(key, int, timeout_s=self._timeout_s)

    async def _rounds(self) -> AsyncIterator[int]:
        """Yield once per second. The robots are spread evenly over that second."""
        await asyncio.sleep(ROUND_S * self._number / self._size)
        for number in range(ROUNDS):
            yield number
            await asyncio.sleep(ROUND_S)

    async def _count_missing_events(self, expected: int) -> int:
        assert self._events is not None
        received: set[tuple[str, int]] = set()
        with contextlib.suppress(zmesh.RequestTimeout):
            while len(received) < expected:
                event = await self._events.receive(self._timeout_s)
                received.add((event.topic, event.value))
        return expected - len(received)


Step = Callable[[Robot], Awaitable[int]]
PHASES: Final[dict[str, tuple[Step, ...]]] = {
    "telemetry": (Robot.subscribe_to_telemetry, Robot.send_telemetry),
    "commands": (Robot.subscribe_to_commands, Robot.send_commands),
    "watch": (Robot.create_key, Robot.watch_key),
    "lock": (Robot.take_lock, Robot.count_visits),
    "counter": (Robot.add_to_counter, Robot.read_counter),
    "quorum": (Robot.write_plan, Robot.read_plan),
}
