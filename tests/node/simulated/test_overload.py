"""After a burst at three times the capacity of its servers, each protocol recovers and has lost nothing.

A few robots with slow servers stand for a fleet with fast ones. Each test runs the same burst twice. The first run has
practically unlimited CPUs, and measures the work. The costs are then set so that this work would take the busiest
server three times as long as the burst lasts.
"""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.node.network import node_of

pytestmark = pytest.mark.computes

ROBOTS = 6
BURST_S = 4.0
OVERLOAD = 3
FRAME_BYTES = 500  # that cost as much as one more frame
FREE_S = 1e-9


class Load:
    """What the robots ask of the servers. ``run`` names one of the two bursts, and ``item`` is unique."""

    per_s = 10  # operations of each robot
    recovery_s = 3 * BURST_S  # The backlog alone takes twice as long as the burst.
    server_count = 1
    timings = zmesh.Timings(heartbeat_interval_s=2.0, suspect_after_s=8.0, dead_after_s=16.0)  # saves CPU time
    has_clients = True  # Such robots store nothing.

    def __init__(self, servers, robots):
        self.servers = servers
        self.robots = robots
        self.arrived = set()

    async def prepare(self, run):
        """Do what the robots' first operation needs."""

    async def operate(self, network, run, item):
        raise NotImplementedError

    async def stored(self, run):
        """The items whose operations have taken effect."""
        return self.arrived

    def work_of(self, host):
        return host.message_time_s / host.message_cost_s

    def limit(self, host, cost_s):
        host.message_cost_s = cost_s
        host.byte_cost_s = cost_s / FRAME_BYTES

    def take(self, message):
        self.arrived.add(message.payload.decode())


class Membership(Load):
    """Each new agent changes its node's record. The control plane is slowed as well, so all timers are late."""

    timings = None
    recovery_s = 6 * BURST_S  # Heartbeats use much of the capacity.

    async def operate(self, network, run, item):
        await network.register_agent(capabilities=[item])

    async def stored(self, run):
        nodes = [*self.servers, *self.robots]
        views = [{name for agent in node.network.registry.agents() for name in agent.capabilities} for node in nodes]
        return set.intersection(*views)

    def work_of(self, host):
        return host.received

    def limit(self, host, cost_s):
        host.slow_down(cost_s)


class Messages(Load):
    async def prepare(self, run):
        if run == "calm":
            server = self.servers[0]
            agent = await server.agent(capabilities=["server"], handler=self.take)
            await server.call(agent.join_group, "telemetry")
            self.agents = {robot.name: await robot.agent() for robot in self.robots}


class Topics(Messages):
    async def operate(self, network, run, item):
        await self.agents[network.node_id].publish("telemetry", item.encode())


class DurableMessages(Messages):
    has_clients = False

    async def operate(self, network, run, item):
        await self.agents[network.node_id].send(zmesh.Capability("server"), item.encode(), durable=True)


class WeakState(Load):
    """The robots begin to write to a set that is large already."""

    per_s = 0.5
    recovery_s = 6 * BURST_S  # Periodic digests use much of the capacity.
    server_count = 3

    async def prepare(self, run):
        server = self.servers[0]
        for number in range(40):
            await server.call(server.network.state.set(run).add, f"{number:1000}")

    async def operate(self, network, run, item):
        await network.state.set(run).add(item)

    async def stored(self, run):
        return set.intersection(*[set(await each.call(each.network.state.set(run).value)) for each in self.servers])


class RaftLoad(Load):
    server_count = 3

    async def prepare(self, run):
        for robot in self.robots:
            await robot.call(robot.network.state.strong(run).put, b"")


class StrongState(RaftLoad):
    async def operate(self, network, run, item):
        await network.state.strong(item).put(b"value")

    async def stored(self, run):
        server = self.servers[0]
        entries, _ = await server.call(lambda: node_of(server.network).state_host.strong.client.items(run, 5.0))
        return {entry.key for entry in entries}


class Locks(RaftLoad):
    holder = None
    recovery_s = 7 * BURST_S  # A lock costs more if its taker has to wait.
    per_s = 2

    async def operate(self, network, run, item):
        async with network.coordinator.lock(run):
            assert self.holder is None
            self.holder = item
            await asyncio.sleep(0.001)
            self.holder = None
            self.arrived.add(item)


class Jobs(RaftLoad):
    recovery_s = 6 * BURST_S
    per_s = 2

    async def prepare(self, run):
        if run == "calm":

            @zmesh.function(durable=True)
            async def work(item: str) -> None:
                self.arrived.add(item)

            self.work = work
            for node in self.servers[0], *self.robots:
                await node.call(node.network.serve, work)
                node.host.world.run_for(0.5)

    async def operate(self, network, run, item):
        await network.remote(self.work).spawn(item)


async def burst(mesh, load, run):
    """Start the operations at a steady rate. Each returns its item, or None if its caller got an error."""

    async def operate(network, item):
        with suppress(zmesh.MinorityPartition, zmesh.RequestTimeout):
            await load.operate(network, run, item)
            return item

    operations = []
    count = int(BURST_S * load.per_s * ROBOTS)
    for number in range(count):
        robot = load.robots[number % ROBOTS]
        operations.append(robot.call(operate, robot.network, f"{run}-{number}"))
        mesh.world.run_for(BURST_S / count)
    return operations


async def measure_work(mesh, load, hosts):
    """The work that a burst causes on the busiest server."""
    for host in hosts:
        load.limit(host, FREE_S)
    await load.prepare("calm")
    mesh.world.run_for(2.0)
    before = [load.work_of(host) for host in hosts]
    operations = await burst(mesh, load, "calm")
    work = max(load.work_of(host) - start for host, start in zip(hosts, before, strict=True))
    await asyncio.gather(*operations)
    return work


@pytest.mark.parametrize("kind", [Membership, Topics, DurableMessages, WeakState, StrongState, Locks, Jobs])
@partial(directed, longest_s=200.0)
async def test_protocol_recovers_from_a_burst(mesh, kind):
    servers = [await mesh.node(f"server-{n}", timings=kind.timings, voter=True) for n in range(kind.server_count)]
    robots = [
        await mesh.node(f"robot-{n}", timings=kind.timings, voter=False, client=kind.has_clients) for n in range(ROBOTS)
    ]
    load = kind(servers, robots)
    hosts = [server.host for server in servers]
    work = await measure_work(mesh, load, hosts)
    await load.prepare("burst")
    mesh.world.run_for(2.0)
    for host in hosts:
        load.limit(host, OVERLOAD * BURST_S / work)

    operations = await burst(mesh, load, "burst")

    def complaints():
        busy = [f"{host.name} has a backlog" for host in hosts if not host.is_open]
        return busy + ["an operation has not ended" for operation in operations if not operation.done()]

    took_s = mesh.world.converge(complaints, kind.recovery_s)
    assert took_s > BURST_S / 2, "the servers were not overloaded"
    mesh.world.run_for(2.0)
    items = {operation.result() for operation in operations}
    assert None not in items
    assert items <= await load.stored("burst")
