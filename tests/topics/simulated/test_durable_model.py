"""Durable topics compared with a model, through deploys, partitions and restarts.

The model is one line: a service must handle each event that was accepted while its pattern matched, under one id.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import defaultdict
from dataclasses import dataclass, field

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.stateful import Steps
from zmesh.base.wildcards import matches
from zmesh.messaging.durable.groups.directory import PRESUMED_S

TOPICS = ("orders.new", "orders.paid", "orders.new.eu", "refunds.new", "logs")
PATTERNS = ("orders.*", "orders.>", "orders.new")
MACHINES = ("a", "b", "c", "d", "e")


@dataclass
class Service:
    """A subscriber function, and where it is deployed."""

    name: str
    pattern: str
    queue: str
    machines: list[str]
    handled: dict[int, set[str]] = field(default_factory=lambda: defaultdict(set))  # the ids of each value
    required: set[int] = field(default_factory=set)
    allowed: set[int] = field(default_factory=set)
    former_pattern: str = ""  # Workers of the previous version may still run.


class Deployment:
    def __init__(self, mesh, steps):
        self.mesh = mesh
        self.steps = steps
        self.nodes: dict[str, DirectedNode] = {}
        self.billing = Service("bill", "orders.*", "workers", ["a", "b"])
        self.refunds = Service("refund", "refunds.>", "workers", ["a"])
        self.services = [self.billing, self.refunds]
        self.count = 0

    async def begin(self):
        for name in MACHINES:
            self.nodes[name] = await self.mesh.node(name)
        for name in MACHINES:
            await self.serve(name)
        await asyncio.sleep(2)

    async def serve(self, machine, services=None):
        node = self.nodes[machine]
        for service in services or self.services:
            if machine in service.machines:
                # As in ``zmesh-node``, the agent's id follows from the names of the node and of the function.
                agent_id = zlib.crc32(f"{machine} {service.name}".encode())
                await node.call(node.network.serve, subscriber_of(service), name=service.name, agent_id=agent_id)

    async def start(self, machine):
        await self.nodes[machine].start()
        await self.serve(machine)

    async def stop(self, machine):
        if self.steps.choose("stop", ("leave", "power")) == "leave":
            await self.nodes[machine].leave()
        else:
            self.mesh.power_off(machine)

    async def publish(self, machines, *, may_refuse=False):
        """Publish to all topics from one of these machines."""
        node = self.nodes[self.steps.random.choice(sorted(machines))]
        for topic in TOPICS:
            self.count += 1
            self.steps.note(f"{node.name} publishes {self.count} to {topic} at {self.mesh.now:.1f}")
            required = [each for each in self.services if matches(each.pattern, topic)]
            try:
                await node.call(node.network.topic(topic, int).publish, self.count, durable=True)
            except zmesh.UnknownAgent:
                assert may_refuse or not required
                continue
            for service in self.services:
                if service in required:
                    service.required.add(self.count)
                if service in required or matches(service.former_pattern, topic):
                    service.allowed.add(self.count)

    def others(self, machines):
        return self.nodes.keys() - set(machines)

    def change_billing(self, change):
        if "name" in change:
            self.billing.name += "_"
        if "pattern" in change:
            self.billing.former_pattern = self.billing.pattern
            self.billing.pattern = self.steps.random.choice([each for each in PATTERNS if each != self.billing.pattern])
        self.steps.note(f"{self.billing.name} subscribes to {self.billing.pattern} on {self.billing.machines}")

    async def settle(self):
        await asyncio.sleep(PRESUMED_S + 2)
        self.billing.former_pattern = ""

    # -- events --------------------------------------------------------------------------------------------------------

    async def deploy_with_downtime(self):
        machines = self.billing.machines
        for machine in machines:
            await self.stop(machine)
        await asyncio.sleep(5)
        await self.publish(self.others(machines))
        self.change_billing(self.steps.choose("change", ("name", "pattern", "name and pattern")))
        for machine in machines:
            await self.start(machine)
            await self.publish(self.others(machines))

    async def rolling_deploy(self):
        self.change_billing(self.steps.choose("rolling change", ("name", "pattern")))
        for machine in self.billing.machines:
            await self.stop(machine)
            await self.start(machine)
            await asyncio.sleep(1)
            await self.publish(self.nodes)

    async def move_service(self):
        (machine,) = self.refunds.machines
        self.refunds.machines = [self.steps.random.choice(sorted(self.others([machine])))]
        await self.stop(machine)
        await self.publish(self.others([machine]))
        await self.start(machine)
        await self.serve(self.refunds.machines[0], [self.refunds])

    async def restart_one(self):
        machine = self.steps.choose("restarted", MACHINES)
        await self.publish([machine])
        await self.stop(machine)
        await self.publish(self.others([machine]))
        await self.start(machine)
        await self.publish([machine])

    async def restart_all(self):
        await self.publish(self.nodes)
        self.mesh.power_off(*self.nodes)
        for machine in self.steps.random.sample(sorted(self.nodes), len(self.nodes)):
            await self.start(machine)
            await self.publish([machine], may_refuse=True)

    async def partition(self):
        minority = self.steps.random.sample(sorted(self.nodes), self.steps.choose("minority", (1, 2)))
        majority = sorted(self.others(minority))
        with self.mesh.partition(*minority):
            await self.publish(minority, may_refuse=True)
            await asyncio.sleep(5)
            # This group begins where the minority cannot learn of it.
            service = Service(f"audit{self.count}", "*.new", f"audit{self.count}", majority[:1])
            self.services.append(service)
            await self.serve(majority[0], [service])
            await self.publish(minority, may_refuse=True)
            await self.publish(majority)
            await asyncio.sleep(self.steps.choose("partition_s", (1, 12)))
        await asyncio.sleep(3)

    async def new_publisher(self):
        name = f"new{self.count}"
        self.nodes[name] = await self.mesh.node(name)
        await self.publish([name])


def subscriber_of(service):
    @zmesh.subscriber(service.pattern, queue=service.queue, durable=True)
    async def handle(event: zmesh.Event[int]) -> None:
        await asyncio.sleep(0.05)
        service.handled[event.value].add(event.durable_id)

    return handle


async def compare(mesh, seed):
    with Steps(seed) as steps:
        model = Deployment(mesh, steps)
        await model.begin()
        events = (model.deploy_with_downtime, model.rolling_deploy) * 2
        events += (model.move_service, model.restart_one, model.restart_all, model.partition, model.new_publisher)
        for event in steps.shuffled(*events):
            await event()
            await model.settle()
        await asyncio.sleep(20)
        for service in model.services:
            assert service.required - service.handled.keys() == set(), f"{service.name} has lost events"
            assert service.handled.keys() - service.allowed == set(), f"{service.name} got events of other topics"
            assert {value: ids for value, ids in service.handled.items() if len(ids) > 1} == {}, service.name
        assert [node.statistics.durable_outbox_bytes for node in model.nodes.values()] == [0] * len(model.nodes)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_no_durable_event_is_lost_or_handled_under_two_ids(seed):
    directed(compare, longest_s=1000)(seed=seed)
