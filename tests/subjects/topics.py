"""Whole nodes that publish and subscribe through the public API, over the whole range of sizes, rates and faults.

The seed draws a ``Plan`` (``topic_plans.py``), and ``topic_checkers.py`` has the properties. The faults are part of the
plan, because they are timed by the first event and last for minutes, so the scenario itself has none.

When all is quiet, each publisher that has stayed publishes one more event, the *probe*, which every reader must get.
"""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, ClassVar, Final

import zmesh
from tests.subjects.topic_checkers import CHECKERS, HELD_WINDOWS, Accepted, Handled, Measured, Tally, TopicChecker
from tests.subjects.topic_plans import FaultPlan, Plan, Style, Trouble, draw_plan
from tests.support.held_bytes import held_bytes
from tests.support.real_meshes import node_of
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.testing import CoroutineProcess, Host, Place, Rule, Settings, Subject, World
from zmesh.testing.conditions import between
from zmesh.testing.connections import Stream
from zmesh.testing.environment.data_plane import DataFrame, PublishedFrame
from zmesh.testing.environment.node import SimulatedPlanes
from zmesh.testing.scenario import rest_of
from zmesh.testing.simulation import Main

# An event begins with the number of its publisher, and its serial number.
HEADER: Final = struct.Struct("!BI")
POLL_S: Final = 0.25
# A run in which events are missing ends after this long without progress: sooner if their loss has been reported.
QUIET_S: Final = 10.0
STALLED_S: Final = 90.0


class NodeProcess(CoroutineProcess):
    """A process that counts the data that it receives, and whose event loop can be blocked.

    While it is blocked, inputs go straight to the node's planes. Heartbeats continue, and data waits for the loop.
    """

    planes: SimulatedPlanes

    def __init__(self, host: Host, main: Main, received_bytes: Counter[str]) -> None:
        super().__init__(host, main)
        self.blocked_until = 0.0
        self._received_bytes = received_bytes

    def receive(self, now: float, sender: str, message: Any) -> None:
        if isinstance(message, DataFrame):
            self._received_bytes[self.host.name] += sum(map(len, message.parts))
        elif isinstance(message, PublishedFrame):
            self._received_bytes[self.host.name] += len(message.data)
        receiver = self.planes if now < self.blocked_until else super()
        receiver.receive(now, sender, message)

    def disconnected(self, now: float, peer: str) -> None:
        receiver = self.planes if now < self.blocked_until else super()
        receiver.disconnected(now, peer)

    def handle_timeout(self, now: float) -> None:
        receiver = self.planes if now < self.blocked_until else super()
        receiver.handle_timeout(now)

    def next_deadline(self) -> float | None:
        if self.blocked_until and self.host.now < self.blocked_until:
            return min(self.blocked_until, self.planes.next_deadline() or inf)
        return super().next_deadline()


class TopicsSubject(Subject):
    """One or two publishing nodes, and up to three subscribers on them or on two further nodes."""

    settings: ClassVar[Settings] = Settings(
        "topics", draws=(), nodes=4, fault_s=0.0, settle_s=3600.0, max_loss=0.0, max_drift=0.0
    )
    checkers: ClassVar[tuple[type[TopicChecker], ...]] = CHECKERS

    def draw_plan(self) -> Plan:
        return draw_plan(self.world.random("plan"))

    def build(self) -> None:
        self._plan = plan = self.draw_plan()
        self._tally = Tally(self.world, plan)
        self._checkers = [checker(self._tally) for checker in self.checkers]
        # The checkers see each observation before it is counted.
        for checker in (*self._checkers, self._tally):
            self.world.watch(checker)
        self._read_losses: dict[str, Callable[[], list[zmesh.Loss]]] = {}
        self._handled_counts: Counter[int] = Counter()
        # No fault, handler or pause of a publisher that has begun so far lasts beyond this time.
        self._busy_until = 0.0
        self._has_begun = False
        self._is_probing = False
        for name in plan.nodes:
            process = partial(NodeProcess, main=self._main, received_bytes=self._tally.received_bytes)
            self.world.add(name, process)
        for host in self.world.hosts.values():
            host.start()

    # -- the end of a run ----------------------------------------------------------------------------------------------

    def complaints(self) -> list[str]:
        if not self._is_quiet():
            return [f"the run does not come to an end. The plan: {self._plan}"]
        if self._plan.exit_s is None and not self._is_probing:
            self._is_probing = True
            self._expect_pause(2 * POLL_S)
            return ["the probes are under way"]
        self._collect_losses()
        for checker in self._checkers:
            checker.finished()
        return []

    def _is_quiet(self) -> bool:
        """Whether nothing more is going to happen."""
        plan = self._plan
        tally = self._tally
        quiet_s = self.world.now - max(tally.progress_at, self._busy_until)
        # A reader may see nothing while a slow link carries the events of others, or many events side by side.
        transit_s = 16 * min(plan.window_bytes, plan.count * plan.size) / (plan.link_bytes_per_s or inf)
        if quiet_s > STALLED_S + transit_s:
            return True
        has_published = all(count >= plan.count for count in tally.accepted.values())
        has_exited = plan.exit_s is None or len(tally.exit_ended_at) == len(plan.publishers)
        if quiet_s <= 0 or not has_published or not has_exited:
            return False
        lacking = [reader for reader in tally.readers if tally.missing(reader)]
        if not lacking:
            return True
        if quiet_s < QUIET_S + transit_s:
            return False
        self._collect_losses()
        counted = [reader for reader in lacking if not reader.first.newest and not tally.has_ended(reader)]
        return all(tally.missing(reader) <= tally.reported(reader) for reader in counted)

    def _expect_pause(self, seconds: float) -> None:
        self._busy_until = max(self._busy_until, self.world.now + seconds)

    def _collect_losses(self) -> None:
        self._tally.losses = [loss for read in self._read_losses.values() for loss in read()]

    # -- faults and measurements ---------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Limit the links, and schedule the faults. The first event follows at once."""
        self._has_begun = True
        self._tally.began_at = self.world.now
        if self._plan.link_bytes_per_s:
            self.world.network.apply(Rule(bytes_per_s=self._plan.link_bytes_per_s))
        for fault in self._plan.faults:
            self._expect_pause(fault.at_s + fault.for_s)
            self.world.after(fault.at_s, self._inject, fault)

    def _inject(self, fault: FaultPlan) -> None:
        world = self.world
        host = world.host(fault.node)
        world.after(fault.for_s, self._measure_memory)
        if fault.trouble is Trouble.OUTAGE:
            rules = between((fault.node,), rest_of(world, (fault.node,)))
            world.network.apply(*rules)
            world.after(fault.for_s, world.network.lift, *rules)
        elif fault.trouble is Trouble.FROZEN:
            host.pause_for(fault.for_s)
        else:
            host.process.blocked_until = max(host.process.blocked_until, host.now + fault.for_s)

    def _measure_memory(self) -> None:
        """Measure all nodes. That is slow, so it is done only when backlogs peak, and only if they can be large."""
        if self._plan.count * self._plan.size * len(self._plan.publishers) < HELD_WINDOWS * self._plan.window_bytes:
            return
        for host in self.world.hosts.values():
            # What a blocked loop has not read is in the process, but what a frozen one has not read is not.
            host.observe(Measured(held_bytes([host.process], (World, Host, Stream, Subject))))

    # -- the programs --------------------------------------------------------------------------------------------------

    async def _main(self, place: Place) -> None:
        plan = self._plan
        self.world.host(place.name).process.planes = place.planes
        settings = {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "window_bytes": plan.window_bytes}
        network = zmesh.AgentNetwork(zmesh.NetworkConfig(**PLAIN_SETTINGS | settings), place.planes)
        async with network:
            # Unlike ``network.losses``, this also works after the exit.
            self._read_losses[place.name] = node_of(network).plane.runtime.losses.log.losses
            await _until(lambda: len(network.registry.nodes()) == len(plan.nodes))
            numbers = [number for number, subscriber in enumerate(plan.subscribers) if subscriber.node == place.name]
            loops = [await self._subscribe(place, network, number) for number in numbers]
            if place.name in plan.publishers:
                await self._publish(place, network)
            if place.name not in plan.publishers or plan.exit_s is None:
                await asyncio.sleep(inf)
            self._expect_pause(plan.exit_s)
            await asyncio.sleep(plan.exit_s)
            self._tally.exit_began_at[place.name] = self.world.now
            for loop in filter(None, loops):
                loop.cancel()
        self._tally.exit_ended_at[place.name] = self.world.now
        self._expect_pause(1.0)

    async def _publish(self, place: Place, network: zmesh.AgentNetwork) -> None:
        plan = self._plan
        topics = [network.topic(f"rows.{number}", bytes, wait=plan.wait) for number in range(plan.topics)]
        publisher = plan.publishers.index(place.name)

        async def publish(serial: int) -> None:
            began_at = self.world.now
            await topics[serial % plan.topics].publish(self._payload(publisher, serial))
            place.observe(Accepted(serial, self.world.now - began_at))

        await _until(lambda: len(self._tally.agent_ids) == len(plan.subscribers))
        await asyncio.sleep(plan.start_s)
        if not self._has_begun:
            self._begin()
        for serial in range(plan.count):
            await publish(serial)
            if plan.per_s:
                self._expect_pause(1 / plan.per_s)
                await asyncio.sleep(1 / plan.per_s)
        self._measure_memory()
        if plan.exit_s is None:
            await _until(lambda: self._is_probing)
            await publish(plan.count)

    def _payload(self, publisher: int, serial: int) -> bytes:
        return HEADER.pack(publisher, serial).ljust(self._plan.size_of(serial), bytes([serial % 251]))

    async def _subscribe(self, place: Place, network: zmesh.AgentNetwork, number: int) -> asyncio.Task[None] | None:
        """Start a subscriber. Returns the task of a loop."""
        subscriber = self._plan.subscribers[number]
        pattern = "rows.*" if self._plan.topics > 1 else "rows.0"
        options = {"queue": subscriber.queue, "newest": subscriber.newest, "overflow": subscriber.overflow}
        handle = partial(self._handle, place, number)
        earlier_ids = list(network.registry.agents_of(place.name))
        loop = None
        if subscriber.style is Style.HANDLER:

            async def store(event: zmesh.Event[bytes]) -> None:
                await handle(event.topic, event.value, event.after_gap, None)

            await network.serve(zmesh.subscriber(pattern, **options)(store), name=f"store{number}")
        elif subscriber.style is Style.LOOP:
            events = await network.topic(pattern, bytes).subscribe(**options)

            async def read() -> None:
                async with events:
                    async for event in events:
                        await handle(event.topic, event.value, event.after_gap, events.missed)

            loop = asyncio.create_task(read())
        else:
            gaps: list[int] = []

            async def receive(message: zmesh.AgentMessage) -> None:
                await handle(message.group, zmesh.unpack(message.payload, bytes), False, sum(gaps))

            agent = await network.register_agent(handler=receive, concurrency=1)
            agent.on_missed(lambda missed: gaps.append(missed.count))
            await agent.join_group(pattern, **options)
        new_ids = [agent_id for agent_id in network.registry.agents_of(place.name) if agent_id not in earlier_ids]
        self._tally.agent_ids[number] = new_ids[-1]
        return loop

    async def _handle(
        self, place: Place, number: int, topic: str | None, value: bytes, after_gap: bool, missed: int | None
    ) -> None:
        plan = self._plan
        subscriber = plan.subscribers[number]
        publisher, serial = HEADER.unpack_from(value)
        is_intact = value == self._payload(publisher, serial) and topic == f"rows.{serial % plan.topics}"
        place.observe(Handled(number, plan.publishers[publisher], serial, is_intact, after_gap, missed))
        self._handled_counts[number] += 1
        if subscriber.hang_s and self._handled_counts[number] == subscriber.hang_at + 1:
            self._expect_pause(subscriber.hang_s)
            await asyncio.sleep(subscriber.hang_s)
            self._measure_memory()
        if subscriber.each_s:
            self._expect_pause(subscriber.each_s)
            await asyncio.sleep(subscriber.each_s)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  # The condition concerns other simulated processes.
        await asyncio.sleep(POLL_S)
