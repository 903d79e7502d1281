"""Whole nodes that subscribe and publish at random, in a mesh that keeps growing wide and shrinking again.

A subscription must get every message that is published after ``join_group`` has returned, once and in order. After a
fault, it may be told instead how many it has missed. It must get nothing from long before it began.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count
from math import inf
from typing import ClassVar, Final

from msgspec import Struct, field

from zmesh import AgentMessage, AgentNetwork, MissedMessages
from zmesh.base.config import PRESETS
from zmesh.base.wildcards import matches
from zmesh.testing import Draw, Fault, Place, Settings, Subject, names_of, program

RESIDENTS: Final = 3  # The other nodes come and go. The mesh is wide while more than two of those are present.
FAMILIES: Final = ("red", "green")  # A node has one subscription in each at a time.
EVERYONE: Final = "everyone"  # stands for broadcasts, which only the residents send and check
AFTERMATH_S: Final = 15.0  # of a fault, in which messages may be missed
EARLY_S: Final = 2.5  # A subscription may get messages of this age, which were still on their way.


class Event(Struct):
    node: str
    group: str
    at: float
    sent_at: float = inf  # later than ``at`` if the first publication has waited for other nodes
    is_excused: bool = False  # its publisher has ended during a fault, or has yet to meet the residents


class Subscription(Struct):
    node: str
    pattern: str
    is_conflated: bool
    began_at: float
    joined_at: float = inf
    ends_at: float = inf
    received: dict[int, None] = field(default_factory=dict)
    latest: dict[tuple[int, str], int] = field(default_factory=dict)
    missed: Counter[tuple[str, str]] = field(default_factory=Counter)


class SubscriptionsSubject(Subject):
    """Seven nodes that use groups, and enough idle ones to keep the mesh at the limit of a small one."""

    settings: ClassVar[Settings] = Settings(
        "subscriptions",
        nodes=7,
        fault_s=30.0,
        settle_s=40.0,
        faults_per_minute=2.0,
        max_loss=0.0,
        draws=(Draw("pause", 1, (0.05, 3.0)), Draw("partition", 1, (0.1, 8.0))),
    )

    def build(self) -> None:
        self.events: list[Event] = []
        self.open: list[Subscription] = []
        self._trouble_until = -inf
        self._is_calm = False
        names = names_of(self.scenario.nodes)
        self._residents = names[:RESIDENTS]
        idle = [f"idle{number}" for number in range(PRESETS["lan"].membership.near_size - RESIDENTS - 2)]
        for host in [self.world.add(name, program(self._main)) for name in (*names, *idle)]:
            host.start()

    def endures(self, fault: Fault) -> bool:
        self._trouble_until = max(self._trouble_until, self.world.now + fault.for_s + AFTERMATH_S)
        return True

    def complaints(self) -> list[str]:
        self._is_calm = True
        waiting = [each for each in self.open if each.pattern != EVERYONE or self._lacking(each)]
        return [f"{each.node} lacks {self._lacking(each)[:3]} of {each.pattern}" for each in waiting]

    async def _main(self, place: Place) -> None:
        rng = place.random()
        config = place.network.config.with_changes(mdns=False, bootstrap=(f"tcp://{self._residents[0]}:7650",))
        if place.name.startswith("idle") or place.name in self._residents:
            async with AgentNetwork(config, place.planes) as network:
                if place.name in self._residents:
                    await self._work(place, network, inf)
                await asyncio.Event().wait()
        while not self._is_calm:
            await asyncio.sleep(rng.uniform(1.0, 8.0))
            async with AgentNetwork(config, place.planes) as network:
                await self._work(place, network, self.world.now + rng.uniform(1.0, 10.0))
            for event in self.events:
                event.is_excused |= event.node == place.name and self.world.now < self._trouble_until
        await asyncio.Event().wait()

    async def _work(self, place: Place, network: AgentNetwork, until: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish(place, network, until))
            for family in FAMILIES:
                tasks.create_task(self._subscribe(place, network, family, until))
            if place.name in self._residents:
                tasks.create_task(self._broadcast(place, network))

    async def _broadcast(self, place: Place, network: AgentNetwork) -> None:
        rng = place.random("broadcasting")
        await network.registry.wait_for_nodes(RESIDENTS, None)
        one = Subscription(place.name, EVERYONE, False, 0.0, self.world.now)
        listener = await network.register_agent(handler=lambda message: self._receive(one, message))
        listener.on_missed(lambda missed: self._miss(one, missed))
        self.open.append(one)
        agent = await network.register_agent()
        while not self._is_calm:
            await asyncio.sleep(rng.choice((0.05, 0.5, 3.0)))
            payload = self._new_event(place.name, EVERYONE)
            known = {node.node_id for node in network.registry.nodes()}
            self.events[int(payload)].is_excused = not known.issuperset(self._residents)
            await agent.broadcast(payload)

    async def _publish(self, place: Place, network: AgentNetwork, until: float) -> None:
        rng = place.random(f"publishing {self.world.now}")
        agent = await network.register_agent()
        family = rng.choice(FAMILIES)
        fresh = count(3)
        await asyncio.sleep(rng.uniform(0.0, 4.0))
        while self.world.now < until and not self._is_calm:
            group = f"{family}.{rng.choice((0, 1, 2, 2, next(fresh)))}"
            payload = self._new_event(place.name, group)
            await agent.publish(group, payload)
            self.events[int(payload)].sent_at = self.world.now
            await asyncio.sleep(rng.choice((0.0, 0.05, 0.5)))

    async def _subscribe(self, place: Place, network: AgentNetwork, family: str, until: float) -> None:
        rng = place.random(f"subscribing to {family} {self.world.now}")
        while self.world.now < until and not self._is_calm:
            await asyncio.sleep(rng.choice((0.0, 2.0, 6.0)))
            pattern = f"{family}.{rng.choice((0, 1, 2, '*'))}"
            one = Subscription(place.name, pattern, rng.random() < 0.2, self.world.now)
            agent = await network.register_agent(handler=lambda message, one=one: self._receive(one, message))
            agent.on_missed(lambda missed, one=one: self._miss(one, missed))
            self.open.append(one)
            await agent.join_group(pattern, newest=one.is_conflated)
            one.joined_at = self.world.now
            await asyncio.sleep(rng.uniform(0.0, 4.0))
            one.ends_at = self.world.now
            while self._lacking(one):  # noqa: ASYNC110  # Other hosts change the condition.
                await asyncio.sleep(0.2)
            self.open.remove(one)
            await agent.close()

    def _new_event(self, node: str, group: str) -> bytes:
        self.events.append(Event(node, group, self.world.now))
        return b"%d" % (len(self.events) - 1)

    def _receive(self, one: Subscription, message: AgentMessage) -> None:
        number = int(message.payload)
        event = self.events[number]
        if not matches(one.pattern, event.group):
            return  # a broadcast, which every agent gets
        stream = message.from_agent, event.group
        if number <= one.latest.get(stream, -1):
            self.world.fail(None, f"{one.node} got {event} twice or out of order")
        if event.sent_at < one.began_at - EARLY_S and self.world.now >= self._trouble_until:
            self.world.fail(None, f"{one.node} got {event}, but subscribed only at {one.began_at}")
        one.latest[stream] = number
        one.received[number] = None

    def _miss(self, one: Subscription, missed: MissedMessages) -> None:
        # A broadcast that is in flight when the mesh becomes wide may be counted as lost, even without a fault.
        if self.world.now >= self._trouble_until and missed.group is not None:
            self.world.fail(None, f"{one.node} has {missed} without a fault")
        one.missed[missed.node_id, missed.group or EVERYONE] += missed.count

    def _lacking(self, one: Subscription) -> list[Event]:
        """Return the events that a subscription has neither received, nor been told of, nor seen replaced."""
        lacking = []
        missed = one.missed.copy()
        newest = {(self.events[number].node, self.events[number].group): number for number in sorted(one.received)}
        for number, event in enumerate(self.events):
            stream = event.node, event.group
            is_owed = one.joined_at < event.at < one.ends_at and matches(one.pattern, event.group)
            is_replaced = one.is_conflated and newest.get(stream, -1) > number
            if is_owed and not (number in one.received or event.is_excused or is_replaced):
                missed[stream] -= 1
                if missed[stream] < 0:
                    lacking.append(event)
        return lacking
