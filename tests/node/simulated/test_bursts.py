"""Runs each public operation in a loop and in a ``gather``, N times and then 10 N times, with default arguments.

No operation may fail, have a wrong result or log a warning, and the larger burst may not cost much more per operation.
The cost is the number of Python calls on both nodes, which does not depend on the speed of the machine.
"""

from __future__ import annotations

import asyncio
import cProfile
import logging
from dataclasses import dataclass
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed

MAX_GROWTH = 1.5
# These are N. A loop is shorter, because most of its operations take a round trip each.
LOOP_OPERATIONS = 3
GATHER_OPERATIONS = 10
# Within this simulated time, a new Raft store gets its second replica, which adds to the cost of each later write.
SETTLE_S = 3.0
SENDER = 1
RECEIVER = 2


class Workload:
    """An operation that one node performs, and whose effects another node checks. Each burst has its own name."""

    def __init__(self, source, target):
        self.source = source
        self.target = target
        self.received = []

    async def prepare(self):
        """Set up the target node."""

    async def perform(self, burst, number):
        raise NotImplementedError

    async def effects(self, burst):
        """Return the numbers of the operations whose effects the target node has."""
        return self.received


# -- messages ----------------------------------------------------------------------------------------------------------


class Messages(Workload):
    def __init__(self, source, target, method, **options):
        super().__init__(source, target)
        self.send = partial(getattr(source, method), **options)

    async def prepare(self):
        await self.target.register_agent(RECEIVER, handler=lambda message: self.received.append(int(message.payload)))

    async def perform(self, burst, number):
        await self.send(RECEIVER, b"%d" % number)


class ReadyMadeMessages(Messages):
    async def perform(self, burst, number):
        await self.send(zmesh.AgentMessage(from_agent=SENDER, to_agent=RECEIVER, payload=b"%d" % number))


class Broadcasts(Messages):
    async def perform(self, burst, number):
        await self.send(b"%d" % number)


class Registrations(Workload):
    async def perform(self, burst, number):
        await self.source.register_agent(None, [burst], metadata={"number": str(number)})

    async def effects(self, burst):
        return [int(agent.metadata["number"]) for agent in self.target.registry.agents() if burst in agent.capabilities]


# -- topics ------------------------------------------------------------------------------------------------------------


class Events(Workload):
    def __init__(self, source, target, topic="all", handler_s=0.0, queue=None, durable=False):
        super().__init__(source, target)
        self.topic = topic
        self.handler_s = handler_s
        self.queue = queue
        self.durable = durable

    async def prepare(self):
        @zmesh.subscriber("events.>", queue=self.queue, durable=self.durable)
        async def receive(number: int) -> None:
            await asyncio.sleep(self.handler_s)
            self.received.append(number)

        await self.target.serve(receive)

    async def perform(self, burst, number):
        topic = self.source.topic(f"events.{burst}.{self.topic.format(number)}", int)
        await topic.publish(number, durable=self.durable)


class RetainedEvents(Workload):
    def __init__(self, source, target, topic="all", key=""):
        super().__init__(source, target)
        self.topic = topic
        self.key = key

    async def perform(self, burst, number):
        topic = self.source.topic(f"{burst}.{self.topic.format(number)}", int)
        await topic.publish(number, key=self.key.format(number), retain=True)

    async def effects(self, burst):
        numbers = []
        async with self.target.topic(f"{burst}.*", int).subscribe(last_values=True) as events:
            while True:
                try:
                    numbers.append((await events.receive(0.2)).value)
                except zmesh.RequestTimeout:
                    return numbers


class Subscribing(Workload):
    async def perform(self, burst, number):
        topic = self.source.topic(f"{burst}.{number}", int)
        async with topic.subscribe() as events:
            await topic.publish(number)
            self.received.append((await events.receive(10)).value)


# -- shared state ------------------------------------------------------------------------------------------------------


class Puts(Workload):
    def __init__(self, source, target, level):
        super().__init__(source, target)
        self.level = level

    def key(self, name):
        return self.source.state.key(name, consistency=self.level)

    async def perform(self, burst, number):
        await self.key(f"{burst}/{number}").put(b"value")

    async def effects(self, burst):
        if self.level is zmesh.ConsistencyLevel.STRONG:
            keys = await self.target.state.strong_items(burst)
        else:
            keys = await self.target.state.keys(burst)
        return [int(key.removeprefix(f"{burst}/")) for key in keys]


class StateSyncs(Puts):
    async def perform(self, burst, number):
        fields = {"agent_id": SENDER, "data": b"value", "consistency_level": self.level}
        await self.source.sync_state(zmesh.DistributedState(state_id=f"{burst}/{number}", **fields))


class Watches(Puts):
    async def perform(self, burst, number):
        key = self.key(f"{burst}/{number}")
        values = key.watch()
        assert await anext(values) is None
        await key.put(b"value")
        assert await anext(values) == b"value"
        await values.aclose()


class PutsAndGetsOfOneKey(Puts):
    async def perform(self, burst, number):
        await self.key(burst).put(b"value")
        assert await self.key(burst).get() == b"value"
        self.received.append(number)

    async def effects(self, burst):
        return self.received if await self.target.state.key(burst, consistency=self.level).get() else []


class ExpiringPuts(Puts):
    async def perform(self, burst, number):
        await self.source.state.strong(f"{burst}/{number}").put(b"value", ttl_s=3600)


async def increment(key, transaction):
    count = await transaction.get(key, int) or 0
    transaction.put(key, count + 1, int)


class Transactions(Puts):
    async def perform(self, burst, number):
        await self.source.state.transact(partial(increment, f"{burst}/{number}"))


class TransactionsOnOneKey(Workload):
    async def perform(self, burst, number):
        await self.source.state.transact(partial(increment, burst))

    async def effects(self, burst):
        return range(await self.target.state.strong(burst, int).get())


class CounterAdditions(Workload):
    async def perform(self, burst, number):
        await self.source.state.counter(burst).add()

    async def effects(self, burst):
        return range(await self.target.state.counter(burst).value())


class SetAdditions(Workload):
    async def perform(self, burst, number):
        await self.source.state.set(burst).add(number)

    async def effects(self, burst):
        return await self.target.state.set(burst).value()


class MapEntries(Workload):
    async def perform(self, burst, number):
        await self.source.state.map(burst).set(str(number), number)

    async def effects(self, burst):
        return (await self.target.state.map(burst).value()).values()


class Locking(Workload):
    def __init__(self, source, target, name):
        super().__init__(source, target)
        self.name = name

    async def perform(self, burst, number):
        async with self.source.coordinator.lock(burst + self.name.format(number)):
            self.received.append(number)


# -- functions ---------------------------------------------------------------------------------------------------------


class Calls(Workload):
    is_durable = False

    async def prepare(self):
        @zmesh.function(durable=self.is_durable)
        async def record(number: int) -> int:
            self.received.append(number)
            return number

        self.function = record
        await self.target.serve(record)

    async def perform(self, burst, number):
        assert await self.source.remote(self.function)(number) == number


class Spawns(Calls):
    is_durable = True

    async def perform(self, burst, number):
        await self.source.remote(self.function).spawn(number)


class ActorCalls(Workload):
    async def prepare(self):
        @zmesh.actor
        @dataclass
        class Dispenser:
            issued: int = 0

            @zmesh.function
            async def take_ticket(self) -> int:
                self.issued += 1
                return self.issued - 1

        self.method = Dispenser.take_ticket
        await self.target.serve(Dispenser)

    async def perform(self, burst, number):
        assert await self.source.remote(self.method, key=f"{burst}{number}")() == 0
        self.received.append(number)


class CallsOfOneActor(ActorCalls):
    async def perform(self, burst, number):
        self.received.append(await self.source.remote(self.method, key=burst)())


# -- the test ----------------------------------------------------------------------------------------------------------

AT_EACH_LEVEL = {"put": Puts, "sync_state": StateSyncs, "watch": Watches, "one_key": PutsAndGetsOfOneKey}
WORKLOADS = {
    "send": partial(Messages, method="send"),
    "send_durable": partial(Messages, method="send", durable=True),
    "request": partial(Messages, method="request"),
    "send_message": partial(ReadyMadeMessages, method="send_message"),
    "broadcast": partial(Broadcasts, method="broadcast"),
    "broadcast_message": partial(Broadcasts, method="broadcast_message"),
    "register_agent": Registrations,
    "publish": Events,
    "publish_slow_handler": partial(Events, handler_s=0.01),
    "publish_topics": partial(Events, topic="{}"),
    "publish_queue": partial(Events, queue="workers"),
    "publish_durable": partial(Events, queue="workers", durable=True),
    "retain_keys": partial(RetainedEvents, key="{}"),
    "retain_topics": partial(RetainedEvents, topic="{}"),
    "subscribe": Subscribing,
    **{
        f"{name}_{level.name.lower()}": partial(workload, level=level)
        for name, workload in AT_EACH_LEVEL.items()
        for level in zmesh.ConsistencyLevel
    },
    "put_ttl": partial(ExpiringPuts, level=zmesh.ConsistencyLevel.STRONG),
    "transact": partial(Transactions, level=zmesh.ConsistencyLevel.STRONG),
    "transact_one_key": TransactionsOnOneKey,
    "counter": CounterAdditions,
    "set": SetAdditions,
    "map": MapEntries,
    "lock": partial(Locking, name="{}"),
    "one_lock": partial(Locking, name=""),
    "call": Calls,
    "spawn": Spawns,
    "actor": ActorCalls,
    "one_actor": CallsOfOneActor,
}
# These workloads share most of their code paths with others, so only the extended tier runs them.
VARIANTS = (
    "sync_state_causal",
    "sync_state_quorum",
    "sync_state_strong",
    "watch_causal",
    "watch_quorum",
    "one_key_quorum",
    "one_key_strong",
    "put_ttl",
    "transact",
)
NAMES = [pytest.param(name, marks=pytest.mark.slow) if name in VARIANTS else name for name in WORKLOADS]


async def in_a_loop(workload, burst, count):
    for number in range(count):
        await workload.perform(burst, number)


async def in_a_gather(workload, burst, count):
    await asyncio.gather(*(workload.perform(burst, number) for number in range(count)))


async def wait_for_effects(workload, burst, count):
    """Poll with exponential backoff, so that polling adds little to the cost."""
    interval_s = 0.02
    while len(effects := await workload.effects(burst)) < count:
        await asyncio.sleep(interval_s)
        interval_s *= 2
    assert sorted(effects) == list(range(count))


@pytest.mark.parametrize("scale", [1, pytest.param(10, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", NAMES)
@partial(directed, longest_s=300.0)
async def test_burst_succeeds_without_warnings_at_linear_cost(mesh, caplog, name, scale):
    target = await mesh.node("target")
    source = await mesh.node("source")
    workload = WORKLOADS[name](source.network, target.network)
    await source.agent(SENDER, handler=lambda _message: None)
    await target.call(target.network.registry.wait_for_agent, SENDER)
    await target.call(workload.prepare)
    await mesh.until(lambda: len(source.network.registry.agents()) == len(target.network.registry.agents()), 5.0)

    async def run_burst(run, burst, count):
        workload.received.clear()
        await source.call(run, workload, burst, count)
        await target.call(wait_for_effects, workload, burst, count)

    async def calls_per_operation(run, count):
        with cProfile.Profile(subcalls=False, builtins=False) as profile:
            await run_burst(run, f"{count}_{run.__name__}", count)
        return sum(entry.callcount for entry in profile.getstats()) / count

    # The first operation opens stores and connections, whose cost would hide any growth.
    await run_burst(in_a_loop, "first", 1)
    await asyncio.sleep(SETTLE_S)
    for run, count in ((in_a_loop, scale * LOOP_OPERATIONS), (in_a_gather, scale * GATHER_OPERATIONS)):
        small = await calls_per_operation(run, count)
        large = await calls_per_operation(run, 10 * count)
        assert large < MAX_GROWTH * small, run.__name__
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert source.network.problems() == target.network.problems() == []
