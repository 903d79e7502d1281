"""A mesh costs as much after 4 N operations as after N, except for the residues in docs/design/20-a-node-at-rest.md."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial

import pytest

import zmesh
from tests.support.census import census_of
from tests.support.directed import directed, ephemeral
from tests.support.real_meshes import node_of
from zmesh.node.control.thread import clear_caches
from zmesh.testing.storage import SimulatedJournal, SimulatedShardsDisk

N = 4
SETTINGS = {
    "durable_limit_bytes": 4 * 8 * 1024,  # About six finished jobs are kept.
    "timings": zmesh.Timings(forget_after_s=10.0, resume_window_s=5.0),
}
SETTLE_S = 35.0  # until a departed node is forgotten, and its session in the Raft store has expired
IDLE_S = 10.0
DAY_S = 86_400
aging = partial(directed, longest_s=1000)

# These classes have limits, in size or in time, that so few operations do not reach.
RECENT_WRITES = " Log EventHistory FrameHistory"
RECENT_NAMES = (
    " Groups Publisher PublishedTopic TopicPublisher TopicMeter LocalMembers ConflatingPublisher ObserverFeeds"
    " ShardUse Shard KeyDelta InboxDispatcher DurableReceipts TrackedRange Items OrderedKeys"
)
RECENT_NODES = (
    " LinkTable EndedSessions InboundSession Reassembly ReceiveSession CatchUp GroupDirectory MeshInventory NodeRecord"
    " IncompleteShards PlacementCandidate AvailableNode _SpareNodes"
)
SMALL_PARTS = " LoopThread Origin AckWaiters TicketQueue PriorityQueue"  # of the objects above
# These residues stay.
WRITERS = " CausalContext BucketHashes KeyItems CrdtItem Dot"
DURABLE_PAIRS = (
    " DurableReceiver InboundSequence SequenceKey ReceivingAgent ProducerTable ProducerHistory SequenceNumbers"
    " OutboxTable"
)


@zmesh.function(durable=True)
async def invoice(context: zmesh.Context, number: int) -> int:
    return await context.step(abs, number)


@zmesh.subscriber("orders.>", queue="billing", durable=True)
async def bill(number: int) -> None:
    pass


@zmesh.actor
@dataclass
class Visit:
    @zmesh.function
    async def end(self, context: zmesh.Context) -> None:
        context.delete_state()


async def overwrite(network, number):
    for _ in range(5):
        await network.topic("level", int).publish(number, retain=True, ttl_s=DAY_S)
        await network.state.key("cache", int).put(number, ttl_s=DAY_S)
        await network.state.strong("claim", int).put(number, ttl_s=DAY_S)
        await asyncio.sleep(0.3)


async def use_new_names(network, number):
    await network.state.key(f"cache/{number}", int).put(number, ttl_s=2)
    await network.state.strong(f"claim/{number}", int).put(number, ttl_s=2)
    session = network.state.key(f"session/{number}", int, consistency=zmesh.ConsistencyLevel.QUORUM)
    await session.put(number)
    await session.delete()
    async with network.coordinator.lock(f"order{number}"):
        await network.remote(Visit.end, key=f"user{number}")()
    await (await network.remote(invoice).spawn(number)).result()
    await network.topic(f"orders.order{number}", int).publish(number, durable=True)
    batch = network.topic(f"batch.{number}", int)
    async with batch.subscribe(queue=f"queue{number}") as events:
        await batch.publish(number)
        await events.receive(timeout_s=10)
    agent = await network.register_agent(capabilities=[f"skill{number}"], handler=lambda message: None)
    await (await agent.send(agent.agent_id, b"", durable=True)).handled(10)
    await agent.close()


async def work_in_a_container(network, number):
    await network.state.counter("starts").add()
    await network.state.key("last start", int).put(number)
    await network.topic("orders.new", int).publish(number, durable=True)
    await network.state.flushed()


def stored_bytes(server):
    """The simulated files only grow, so this measures what they hold when they are read."""
    journal = SimulatedJournal(server.host, print, print)
    shards = SimulatedShardsDisk(server.host, server.name, print).shards.values()

    def rows(connection):
        tables = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return [row for (table,) in tables for row in connection.execute(f"SELECT * FROM {table.decode()}")]  # noqa: S608  # own tables

    store = node_of(server.network).state_host.strong.replica.store
    return Counter(
        journal=len(repr(journal.run(rows))),
        weak=sum(len(repr(shard.items(key))) for shard in shards for key in shard.all_keys()),
        strong=len(repr(store.freeze())),
    )


async def age(mesh, operation, per_operation):
    """Returns what gains this many entries per operation on three servers, and the bytes that each stores for one."""
    servers = [await mesh.node(name, voter=True, **SETTINGS) for name in "abc"]
    for served in invoice, bill, Visit:
        await servers[1].call(servers[1].network.serve, served)
    objects, stored, idle = [], [], []
    for numbers in range(N), range(N, 4 * N):
        for number in numbers:
            await operation(servers, number)
        await asyncio.sleep(SETTLE_S)
        before = sum(server.statistics.bytes_sent for server in servers)
        await asyncio.sleep(IDLE_S)
        idle.append(sum(server.statistics.bytes_sent for server in servers) - before)
        clear_caches(3)  # A real node does this every minute.
        objects.append(sum((census_of(node_of(server.network)) for server in servers), Counter()))
        stored.append(sum(map(stored_bytes, servers), Counter()))
    assert idle[1] < 1.2 * idle[0]
    growing = {name for name, count in (objects[1] - objects[0]).items() if count >= per_operation * 3 * N}
    return growing, {name: (stored[1][name] - stored[0][name]) / (3 * N * len(servers)) for name in stored[1]}


def without(names, owners):
    return {name for name in names if name.partition(".")[0] not in owners.split()}


@pytest.mark.slow
@aging
async def test_overwritten_values_leave_nothing(mesh):
    growing, stored = await age(mesh, lambda servers, n: servers[0].call(overwrite, servers[0].network, n), 5)
    assert without(growing, RECENT_WRITES) == set()
    assert max(stored.values()) < 10


@pytest.mark.slow
@aging
async def test_new_names_leave_only_the_stated_residues(mesh):
    growing, stored = await age(mesh, lambda servers, n: servers[0].call(use_new_names, servers[0].network, n), 1)
    assert without(growing, RECENT_WRITES + RECENT_NAMES + WRITERS + DURABLE_PAIRS + SMALL_PARTS) == set()
    assert max(stored.values()) < 300


@pytest.mark.slow
@aging
async def test_killed_containers_leave_only_the_stated_residues(mesh):
    async def run_container(_servers, number):
        node = await ephemeral(mesh, f"container{number}", **SETTINGS)
        await node.call(work_in_a_container, node.network, number)
        mesh.nodes.remove(node)
        mesh.kill(node.name)

    growing, stored = await age(mesh, run_container, 2)
    assert without(growing, RECENT_NODES + WRITERS + DURABLE_PAIRS + SMALL_PARTS) == set()
    assert max(stored.values()) < 300
