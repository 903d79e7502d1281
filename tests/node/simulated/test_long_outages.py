"""After an outage that outlasts the leases, all features work again, and the mesh comes to rest.

The faults of the soak tests last seconds, so they never reach the code that runs when a long lease has expired.
"""

import asyncio
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

import zmesh
from tests.support.directed import DirectedMesh, directed

pytestmark = pytest.mark.computes

OUTAGE_S = 70.0
RECOVERY_S = 20.0
REST_S = 10.0


@zmesh.actor
@dataclass
class Tally:
    count: int = 0

    @zmesh.function
    def add(self) -> int:
        self.count += 1
        return self.count


@zmesh.function(durable=True)
async def locate(context: zmesh.Context) -> str:
    return context.network.node_id


async def values_of(topic, **options):
    async with topic.subscribe(**options) as events:
        async for event in events:
            yield event.value


class Program:
    """What every node runs. It records the latest value that each node has seen of each feature."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.seen = defaultdict(dict)
        self.billed = set()
        self.holders = {"singleton": set(), "election": set()}
        self.loops = {}  # by node
        self.rounds = 0

    async def start(self, node):
        @zmesh.subscriber("orders", queue="billing", durable=True)
        async def bill(order: str) -> None:
            self.billed.add(order)

        async def work():
            await self.hold(node, "singleton", asyncio.Event().wait)

        network = node.network
        for served in (Tally, locate, bill):
            await node.call(network.serve, served)
        await node.call(network.coordinator.singleton, "work", work)
        watches = {
            "topic": partial(values_of, network.topic("news", int)),
            "retained value": partial(values_of, network.topic("level", int), last_values=True),
            "key": network.state.key("key", int).watch,
            "strong key": network.state.strong("strong", int).watch,
            "counter": network.state.counter("counter").watch,
        }
        following = [node.call(self.follow, node, *watch) for watch in watches.items()]
        self.loops[node.name] = [node.call(self.lead, node), *following]

    async def hold(self, node, what, until):
        self.holders[what].add(node.name)
        try:
            await until()
        finally:
            self.holders[what].discard(node.name)

    async def lead(self, node):
        while True:
            try:
                async with node.coordinator.leader("group").lead() as term:
                    await self.hold(node, "election", term.lost)
            except zmesh.MinorityPartition:
                await asyncio.sleep(1.0)

    async def follow(self, node, feature, values):
        async for value in values():
            self.seen[feature][node.name] = value

    async def use_every_feature(self, node):
        self.rounds += 1
        network, number = node.network, self.rounds
        await node.call(network.topic("news", int).publish, number)
        await node.call(network.topic("level", int).publish, number, retain=True)
        await node.call(network.topic("orders", str).publish, f"order {number}", durable=True)
        await node.call(network.state.key("key", int).put, number)
        await node.call(network.state.strong("strong", int).put, number)
        await node.call(network.state.counter("counter").add)
        for key in "abcdef":
            assert await node.call(network.remote(Tally.add, key=key)) == number
        job = await node.call(network.remote(locate).spawn)
        await node.call(job.result, 5.0)
        await asyncio.sleep(1.0)
        assert [loop.result() for loops in self.loops.values() for loop in loops if loop.done()] == []
        everywhere = {each.name: number for each in self.mesh.nodes}
        assert len(self.seen) == 5
        assert self.seen == dict.fromkeys(self.seen, everywhere)
        assert self.billed == {f"order {each + 1}" for each in range(number)}
        assert [len(holders) for holders in self.holders.values()] == [1, 1]

    async def measure_rest(self):
        """The number of packets, and of changes to the Raft store, while the program does nothing."""
        node = self.mesh.nodes[0]
        await asyncio.sleep(RECOVERY_S)
        revision = (await node.call(node.network.state.strong_status)).revision
        sent_before = sum(each.host.sent for each in self.mesh.nodes)
        await asyncio.sleep(REST_S)
        packets = sum(each.host.sent for each in self.mesh.nodes) - sent_before
        return packets, (await node.call(node.network.state.strong_status)).revision - revision


@contextmanager
def switched_off(mesh, *names):
    mesh.power_off(*names)
    yield


FAULTS = {"paused": DirectedMesh.paused, "cut off": DirectedMesh.partition, "switched off": switched_off}


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "names"), [("paused", "d"), ("cut off", "ab"), ("switched off", "abcd")])
@partial(directed, longest_s=300.0)
async def test_mesh_works_and_rests_after_a_long_outage(mesh, fault, names):
    program = Program(mesh)
    nodes = [await mesh.node(name, voter=name != "d") for name in "abcd"]
    for node in nodes:
        await program.start(node)
    await asyncio.sleep(5.0)
    for node in nodes:
        await program.use_every_feature(node)
    packets_before, _ = await program.measure_rest()

    with FAULTS[fault](mesh, *names):
        await asyncio.sleep(OUTAGE_S)
    if fault == "switched off":
        for holders in program.holders.values():
            holders -= set(names)
        restarted = [node for node in nodes if node.name in names]
        await asyncio.gather(*(node.start() for node in restarted))
        await asyncio.gather(*map(program.start, restarted))

    packets, changes = await program.measure_rest()
    assert changes == 0
    assert packets < 1.5 * packets_before
    assert [problem for node in nodes for problem in node.network.problems()] == []
    for node in nodes:
        await program.use_every_feature(node)
