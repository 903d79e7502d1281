"""Topics compared with a model, through deploys, partitions and restarts.

The model has two rules. A service must handle each durable event that was accepted while its pattern matched, under one
id. Every subscriber must end on the newest retained value of each topic and key.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import defaultdict
from dataclasses import dataclass, field

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed, knows
from tests.support.stateful import Steps
from zmesh.base.wildcards import matches
from zmesh.messaging.durable.groups.directory import PRESUMED_S

MACHINES = ("a", "b", "c", "d", "e")
DURABLE_TOPICS = ("orders.new", "orders.paid", "orders.new.eu", "refunds.new", "logs")
BILLING_PATTERNS = ("orders.*", "orders.>", "orders.new")
REGISTERS = [(topic, key) for topic in ("valves.hall", "valves.lab") for key in ("", "night")]
DISPLAY_PATTERNS = ("valves.*", "valves.>", "*.hall", "valves.lab")
# Subscribers must have caught up this long after the mesh has healed.
CATCH_UP_S = 20.0
# A crash may lose the retained values of this time, or those that wait for a server that has just failed.
STORED_S = 1.0
FAILOVER_S = 8.0


@dataclass
class Service:
    """A durable subscriber, and where it is deployed."""

    name: str
    pattern: str
    queue: str
    machines: list[str]
    handled: dict[int, set[str]] = field(default_factory=lambda: defaultdict(set))  # the ids of each value
    required: set[int] = field(default_factory=set)
    allowed: set[int] = field(default_factory=set)
    former_pattern: str = ""  # Workers of the previous version may still run.

    def subscriber(self):
        @zmesh.subscriber(self.pattern, queue=self.queue, durable=True)
        async def handle(event: zmesh.Event[int]) -> None:
            await asyncio.sleep(0.05)
            self.handled[event.value].add(event.durable_id)

        return handle


@dataclass
class Display:
    """A subscriber of retained values. Each start of a machine deploys one with another name and pattern."""

    pattern: str
    is_newest: bool
    shown: dict[tuple[str, str], int] = field(default_factory=dict)

    def subscriber(self):
        @zmesh.subscriber(self.pattern, last_values=True, newest=self.is_newest)
        async def show(event: zmesh.Event[int]) -> None:
            self.shown[event.topic, event.key] = event.value

        return show


class Deployment:
    def __init__(self, mesh, steps):
        self.mesh = mesh
        self.steps = steps
        self.nodes: dict[str, DirectedNode] = {}
        self.billing = Service("bill", "orders.*", "workers", ["a", "b"])
        self.refunds = Service("refund", "refunds.>", "workers", ["a"])
        self.services: list[Service] = []
        self.displays: dict[str, Display] = {}
        self.retained: dict[tuple[str, str], int] = {}
        self.count = 0
        self.disturbed_at = 0.0
        self.stored_at = 0.0

    # -- machines ------------------------------------------------------------------------------------------------------

    def others(self, machines):
        return sorted(self.nodes.keys() - set(machines))

    async def serve(self, machine, *services):
        node = self.nodes[machine]
        for service in services:
            # As in ``zmesh-node``, the agent's id follows from the names of the node and of the function.
            agent_id = zlib.crc32(f"{machine} {service.name}".encode())
            await node.call(node.network.serve, service.subscriber(), name=service.name, agent_id=agent_id)

    async def add_service(self, service):
        self.services.append(service)
        for machine in service.machines:
            await self.serve(machine, service)

    async def add_display(self, machine):
        node = self.nodes[machine]
        display = Display(self.steps.choose("display", DISPLAY_PATTERNS), self.steps.choose("newest", (False, True)))
        self.displays[machine] = display
        await node.call(node.network.serve, display.subscriber(), name=f"show{self.count}")

    async def start(self, machine):
        self.steps.note(f"{machine} starts at {self.mesh.now:.1f}")
        await self.nodes[machine].start()
        self.disturbed_at = self.mesh.now
        await self.serve(machine, *(service for service in self.services if machine in service.machines))
        await self.add_display(machine)

    async def stop(self, *machines):
        if self.steps.choose("stop", ("leave", "power")) == "leave":
            await asyncio.gather(*(self.nodes[machine].leave() for machine in machines))
        else:
            await asyncio.sleep(self.stored_at - self.mesh.now)
            self.mesh.power_off(*machines)
        self.disturbed_at = self.mesh.now
        self.steps.note(f"{machines} stopped at {self.mesh.now:.1f}")

    async def start_in_turn(self, machines):
        for machine in self.steps.random.sample(machines, len(machines)):
            await self.start(machine)
            await self.publish([machine], may_refuse=True)

    # -- publishing ----------------------------------------------------------------------------------------------------

    async def publish(self, machines, *, may_refuse=False):
        """Publish to all durable topics from one of these machines, and change a retained value."""
        node = self.nodes[self.steps.random.choice(sorted(machines))]
        for topic in DURABLE_TOPICS:
            await self.publish_durable(node, topic, may_refuse)
        await self.change_retained(node)

    async def publish_durable(self, node, topic, may_refuse):
        self.count += 1
        self.steps.note(f"{node.name} publishes {self.count} to {topic} at {self.mesh.now:.1f}")
        required = [each for each in self.services if matches(each.pattern, topic)]
        try:
            await node.call(node.network.topic(topic, int).publish, self.count, durable=True)
        except zmesh.UnknownAgent:
            assert may_refuse or not required
            return
        for service in self.services:
            if service in required:
                service.required.add(self.count)
            if service in required or matches(service.former_pattern, topic):
                service.allowed.add(self.count)

    async def change_retained(self, node):
        register = name, key = self.steps.random.choice(REGISTERS)
        topic = node.network.topic(name, int)
        change = self.steps.choose("retained", ("set", "set", "set", "burst", "expire", "clear"))
        ttl_s = 2.0 if change == "expire" else None
        for _ in range({"clear": 0, "burst": 20}.get(change, 1)):
            self.count += 1
            await node.call(topic.publish, self.count, key=key, retain=True, ttl_s=ttl_s)
            await asyncio.sleep(0.01)
        self.retained[register] = self.count
        if change == "clear":
            await node.call(topic.clear_retained, key=key)
        if change in ("clear", "expire"):
            del self.retained[register]
        self.steps.note(f"{node.name} leaves {register} at {self.retained.get(register)} at {self.mesh.now:.1f}")
        self.stored_at = max(self.stored_at, self.mesh.now + STORED_S, self.disturbed_at + FAILOVER_S)
        # Values of different machines have an order only if their times differ.
        await asyncio.sleep(0.1)

    def change_billing(self, change):
        if "name" in change:
            self.billing.name += "_"
        if "pattern" in change:
            former = self.billing.former_pattern = self.billing.pattern
            self.billing.pattern = self.steps.random.choice([each for each in BILLING_PATTERNS if each != former])
        self.steps.note(f"{self.billing.name} subscribes to {self.billing.pattern} on {self.billing.machines}")

    # -- events --------------------------------------------------------------------------------------------------------

    async def first_deploy(self):
        """Some machines are down when the mesh gets its first durable groups, and start first after an outage."""
        for machine in MACHINES:
            self.nodes[machine] = await self.mesh.node(machine)
            await self.add_display(machine)
        await asyncio.sleep(2)
        absent = self.steps.random.sample(MACHINES[2:], self.steps.choose("absent", (0, 1, 2, 2)))
        await self.stop(*absent)
        await self.add_service(self.billing)
        await self.add_service(self.refunds)
        await self.publish(self.others(absent))
        if absent:
            await self.stop(*self.others(absent))
            for machine in absent:
                await self.start(machine)
            # Without a receiver that they know, these machines would refuse their events instead of losing them.
            await self.add_service(Service("archive", "orders.>", "archive", absent[:1]))
            await self.publish(absent, may_refuse=True)
            await self.start_in_turn(self.others(absent))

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
        self.refunds.machines = [self.steps.random.choice(self.others([machine]))]
        await self.stop(machine)
        await self.publish(self.others([machine]))
        await self.start(machine)
        await self.serve(self.refunds.machines[0], self.refunds)

    async def restart_one(self):
        machine = self.steps.choose("restarted", MACHINES)
        await self.publish([machine])
        await self.stop(machine)
        await self.publish(self.others([machine]))
        await asyncio.sleep(self.steps.choose("downtime_s", (0, 10)))
        await self.start(machine)
        await self.publish([machine])

    async def restart_all(self):
        await self.publish(self.nodes)
        await self.stop(*self.nodes)
        await self.start_in_turn(sorted(self.nodes))

    async def partition(self):
        minority = self.steps.random.sample(sorted(self.nodes), self.steps.choose("minority", (1, 2)))
        majority = self.others(minority)
        first = self.count + 1
        with self.mesh.partition(*minority):
            await self.publish(minority, may_refuse=True)
            await asyncio.sleep(5)
            # The minority cannot learn of this group, or of this deploy.
            await self.add_service(Service(f"audit{self.count}", "*.new", f"audit{self.count}", majority[:1]))
            if set(self.billing.machines).isdisjoint(minority):
                self.change_billing("pattern")
                # A successor is as old as its predecessor, so it may get the events that the minority already holds.
                held = enumerate(DURABLE_TOPICS, first)
                self.billing.allowed.update(number for number, topic in held if matches(self.billing.pattern, topic))
                for machine in self.billing.machines:
                    await self.stop(machine)
                    await self.start(machine)
            for machines in (minority, majority, minority, majority):
                await self.publish(machines, may_refuse=machines is minority)
            await asyncio.sleep(self.steps.choose("partition_s", (1, 1, 1, 12, 35)))
        # A node that was cut off stores its values only once it reaches a server again.
        self.stored_at = self.mesh.now + CATCH_UP_S

    async def new_publisher(self):
        name = f"new{self.count}"
        self.nodes[name] = await self.mesh.node(name)
        await self.publish([name])

    # -- checks --------------------------------------------------------------------------------------------------------

    def lost(self):
        return {service.name: lost for service in self.services if (lost := service.required - service.handled.keys())}

    def outdated(self):
        """A subscriber gets no event for a cleared value, so only the existing values can be compared."""
        return [
            (machine, register, display.shown.get(register), value)
            for machine, display in self.displays.items()
            for register, value in self.retained.items()
            if matches(display.pattern, register[0]) and display.shown.get(register) != value
        ]

    async def check(self):
        nodes = self.nodes.values()
        await self.mesh.until(lambda: all(knows(one, other) for one in nodes for other in nodes), 60.0)
        deadline = self.mesh.now + CATCH_UP_S
        await self.mesh.until(lambda: not (self.lost() or self.outdated()) or self.mesh.now > deadline, 2 * CATCH_UP_S)
        # After this time, a deploy has replaced its old group, and an outdated value must not have come back.
        await asyncio.sleep(PRESUMED_S + 0.5)
        self.billing.former_pattern = ""
        assert not self.lost(), self.lost()
        assert not self.outdated(), self.outdated()
        node = self.nodes[self.steps.choose("late subscriber", MACHINES)]
        assert sorted(await node.call(read_retained, node.network)) == sorted(self.retained.items())
        self.check_handled()

    def check_handled(self):
        for service in self.services:
            assert service.handled.keys() - service.allowed == set(), f"{service.name} got events of other topics"
            assert {value: ids for value, ids in service.handled.items() if len(ids) > 1} == {}, service.name


async def read_retained(network):
    found = []
    async with network.topic("valves.>", int).subscribe(last_values=True) as events:
        while True:
            try:
                event = await events.receive(0.5)
            except zmesh.RequestTimeout:
                return found
            found.append(((event.topic, event.key), event.value))


async def compare(mesh, seed):
    with Steps(seed) as steps:
        it = Deployment(mesh, steps)
        await it.first_deploy()
        await it.check()
        # A simulated second is expensive, so a run has one event of each kind, and a further one of any kind.
        kinds = (
            (it.deploy_with_downtime, it.rolling_deploy),
            (it.restart_one, it.move_service, it.new_publisher),
            (it.restart_all,),
            (it.partition,),
        )
        for event in steps.shuffled(*map(steps.random.choice, (*kinds, steps.random.choice(kinds)))):
            await event()
            await it.check()
        await mesh.until(lambda: not any(node.statistics.durable_outbox_bytes for node in it.nodes.values()), 20)
        it.check_handled()


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_no_durable_event_is_lost_and_no_subscriber_ends_on_an_outdated_value(seed):
    directed(compare, longest_s=2000)(seed=seed)
