"""An idle mesh is quiet, also after its features were used, and recovers from failures as quickly as a busy one.

The counts include everything that hosts send: heartbeats, and frames that only acknowledge others.
"""

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed

pytestmark = pytest.mark.computes

QUORUM = zmesh.ConsistencyLevel.QUORUM
SETTLE_S = 15.0
COUNTED_S = 10.0


@zmesh.actor
@dataclass
class Visits:
    count: int = 0

    @zmesh.function
    async def add(self, context: zmesh.Context) -> str:
        self.count += 1
        return context.network.node_id


@zmesh.function(durable=True)
async def double(number: int) -> int:
    return 2 * number


async def three_voters(mesh):
    """The first of them leads."""
    voters = [await mesh.node(name, voter=True) for name in "abc"]
    first = voters[0]
    await first.call(first.network.state.put, "key", b"", consistency=QUORUM)
    while True:
        status = await first.call(first.network.state.strong_status)
        if len(status.voters) == 3:
            assert status.leader == first.name
            return voters
        await asyncio.sleep(0.5)


async def serve_actor(nodes):
    for node in nodes:
        await node.call(node.network.serve, Visits)
        await asyncio.sleep(0.27)  # Nodes do not renew their leases at the same moments.
    await asyncio.sleep(3.0)


def visit(node, key):
    return node.call(lambda: node.network.remote(Visits.add, key=key)())


async def sent_per_second(count, settle_s=SETTLE_S):
    await asyncio.sleep(settle_s)
    before = count()
    await asyncio.sleep(COUNTED_S)
    return (count() - before) / COUNTED_S


def idle_rate(mesh, settle_s=SETTLE_S):
    return sent_per_second(lambda: mesh.world.statistics().sent, settle_s)


async def use_features(network):
    state = network.state
    await state.counter("starts").add()
    await state.put("causal", b"", consistency=zmesh.ConsistencyLevel.CAUSAL)
    await state.strong("brief").put(b"", ttl_s=1.0)
    for changes in (state.key("key").watch(), state.strong("brief").watch()):
        await anext(changes)
        await changes.aclose()
    async with network.coordinator.lock("lock"):
        pass
    has_run = asyncio.Event()

    async def work():
        has_run.set()

    singleton = await network.coordinator.singleton("once", work)
    await has_run.wait()
    await singleton.stop()
    assert await (await network.remote(double).spawn(2)).result() == 4
    await network.topic("setpoint").publish(18, retain=True)
    async with network.topic("setpoint").subscribe(last_values=True) as events:
        await events.receive()
    async with network.topic("orders").subscribe(queue="packers", durable=True) as events:
        await network.topic("orders").publish(1, durable=True)
        await events.receive()


@directed
async def test_three_voters_that_serve_an_actor_send_at_most_100_messages_per_second(mesh):
    voters = await three_voters(mesh)
    await serve_actor(voters)
    await visit(voters[0], "page")
    assert await idle_rate(mesh, settle_s=3.0) <= 100


@directed
async def test_node_renews_its_leases_together(mesh):
    await three_voters(mesh)
    worker = await mesh.node("worker", voter=False)
    for name in "abc":
        await worker.call(worker.coordinator.singleton, name, asyncio.Event().wait)
        await asyncio.sleep(0.27)
    assert await sent_per_second(lambda: worker.statistics.messages_sent, settle_s=3.0) < 7


@partial(directed, longest_s=120.0)
async def test_features_that_are_no_longer_used_leave_little_traffic(mesh):
    voters = await three_voters(mesh)
    before = await idle_rate(mesh, settle_s=3.0)
    assert before <= 65
    for node in voters:
        await node.call(node.network.serve, double)
    for node in voters:
        await node.call(use_features, node.network)
    assert await idle_rate(mesh) <= before + 5


@pytest.mark.parametrize(
    ("failure", "victim", "within_s"),
    [("kill", "a", 1.0), ("kill", "b", 1.0), ("cut", "a", 3.3), ("cut", "b", 3.3)],
    ids=["killed_leader", "killed_follower", "unplugged_leader", "unplugged_follower"],
)
@directed
async def test_actor_of_an_idle_mesh_fails_over_in_time(mesh, failure, victim, within_s):
    voters = await three_voters(mesh)
    await serve_actor(voters)
    caller = voters[2]
    keys = {await visit(caller, key): key for key in "abcdefghijkl"}
    await asyncio.sleep(2.0)
    getattr(mesh, failure)(victim)
    failed_at = mesh.now
    while True:
        try:
            assert await visit(caller, keys[victim]) != victim
            break
        except zmesh.PeerLost:
            continue
    assert mesh.now - failed_at <= within_s
