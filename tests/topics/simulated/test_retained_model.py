"""Compares retained values with a dictionary, through deploys, partitions and restarts."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count

import pytest

import zmesh
from tests.support.directed import directed, knows
from tests.support.stateful import Steps

MACHINES = ("a", "b", "c", "d")
REGISTERS = [(topic, key) for topic in ("valves.hall", "valves.lab") for key in ("", "night")]
# Subscribers must have caught up this long after the mesh has healed.
CATCH_UP_S = 20.0
# A crash may lose the changes of this time.
STORED_S = 1.0


class Building:
    """Each machine publishes, and follows all valves. ``model`` has the newest value of each topic and key."""

    def __init__(self, mesh, steps):
        self.mesh = mesh
        self.steps = steps
        self.model = {}
        self.seen = {}
        self.numbers = count(1)

    async def start(self):
        for name in MACHINES:
            await self.follow(await self.mesh.node(name))

    async def follow(self, node):
        seen = self.seen[node.name] = {}

        @zmesh.subscriber("valves.*", last_values=True, newest=self.steps.choose("newest", [False, True]))
        async def record(event: zmesh.Event[int]) -> None:
            seen[event.topic, event.key] = event.value

        await node.call(node.network.serve, record, name=f"record_{node.name}")

    def any_node(self, role):
        return self.mesh.nodes[MACHINES.index(self.steps.choose(role, MACHINES))]

    async def publish(self, node=None, register=None, ttl_s=None):
        node = node or self.any_node("publisher")
        topic, key = register or self.steps.choose("register", REGISTERS)
        for _ in range(self.steps.choose("burst", [1, 1, 20])):
            self.model[topic, key] = value = next(self.numbers)
            await node.call(node.network.topic(topic, int).publish, value, key=key, retain=True, ttl_s=ttl_s)
            await asyncio.sleep(0.01)
        # Values of different machines have an order only if their times differ.
        await asyncio.sleep(0.1)

    async def overwrite(self):
        register = self.steps.choose("register", REGISTERS)
        await self.publish(register=register)
        await self.publish(register=register)

    async def clear(self, node=None):
        node = node or self.any_node("publisher")
        topic, key = self.steps.choose("register", REGISTERS)
        self.model.pop((topic, key), None)
        await node.call(node.network.topic(topic).clear_retained, key=key)
        await asyncio.sleep(0.1)

    async def expire(self):
        register = self.steps.choose("register", REGISTERS)
        await self.publish(register=register, ttl_s=2.0)
        del self.model[register]
        await asyncio.sleep(2.0)

    async def partition(self):
        cut_off = self.any_node("cut off")
        with self.mesh.partition(cut_off.name):
            await asyncio.sleep(self.steps.choose("before", [0.0, 1.0, 6.0]))
            await self.publish(cut_off)
            await self.overwrite()
            await self.clear(self.steps.choose("side", [cut_off, None]))
            await asyncio.sleep(self.steps.choose("outage", [1.0, 7.0, 35.0]))
        # A node that has been cut off stores its values only once it reaches a server again.
        await asyncio.sleep(CATCH_UP_S)

    async def deploy(self):
        node = self.any_node("deployed")
        await self.publish(node)
        await node.leave()
        await self.publish(next(other for other in self.mesh.nodes if other is not node))
        await self.restart(node)

    async def crash(self):
        node = self.any_node("crashed")
        await self.publish(node)
        await asyncio.sleep(STORED_S)
        self.mesh.power_off(node.name)
        await self.publish(next(other for other in self.mesh.nodes if other is not node))
        await asyncio.sleep(self.steps.choose("downtime", [0.0, 10.0]))
        await self.restart(node)
        await asyncio.sleep(CATCH_UP_S)

    async def power_cut(self):
        await asyncio.sleep(STORED_S)
        self.mesh.power_off(*MACHINES)
        await self.restart_all()

    async def shut_down_all(self):
        await self.publish()
        await asyncio.gather(*(node.leave() for node in self.mesh.nodes))
        await self.restart_all()

    async def restart_all(self):
        for node in self.steps.random.sample(self.mesh.nodes, len(MACHINES)):
            await self.restart(node)

    async def restart(self, node):
        await node.start()
        await self.follow(node)

    def outdated(self):
        """A subscriber gets no event for a cleared value, so only the existing values can be compared."""
        wrong = (
            (name, each) for name in MACHINES for each in self.model if self.seen[name].get(each) != self.model[each]
        )
        return [(name, each, self.seen[name].get(each), self.model[each]) for name, each in wrong]

    async def check(self):
        nodes = self.mesh.nodes
        await self.mesh.until(lambda: all(knows(one, other) for one in nodes for other in nodes), 60.0)
        deadline = self.mesh.now + CATCH_UP_S
        await self.mesh.until(lambda: not self.outdated() or self.mesh.now > deadline, 2 * CATCH_UP_S)
        # Two polls later, an outdated value must not have come back.
        await asyncio.sleep(5.0)
        assert self.outdated() == []
        node = self.any_node("late subscriber")
        assert sorted(await node.call(read_retained, node.network)) == sorted(self.model.items())


async def read_retained(network):
    found = []
    async with network.topic("valves.>", int).subscribe(last_values=True) as events:
        while True:
            try:
                event = await events.receive(1.0)
            except zmesh.RequestTimeout:
                return found
            found.append(((event.topic, event.key), event.value))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
@partial(directed, longest_s=2000.0)
async def test_no_subscriber_ends_on_an_outdated_retained_value(mesh, seed):
    with Steps(seed) as steps:
        it = Building(mesh, steps)
        await it.start()
        events = it.overwrite, it.clear, it.expire, it.partition, it.deploy, it.crash, it.power_cut, it.shut_down_all
        for event in steps.shuffled(*events, times=2 if seed else 1):
            await event()
            await it.check()
