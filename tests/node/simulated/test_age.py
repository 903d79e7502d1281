"""A mesh costs as much after 4 N operations as after N, except for the residues in docs/design/20-a-node-at-rest.md."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial
from statistics import median

import pytest

import zmesh
from tests.support.census import bytes_of, census_of
from tests.support.directed import directed, ephemeral
from tests.support.former_writers import KEY, add_former_writers
from tests.support.real_meshes import node_of
from zmesh.node.control.thread import clear_caches
from zmesh.state.protocol.notice_table import NOTICE_S
from zmesh.state.strong.locks import HANDOVER_S
from zmesh.testing.storage.message_journal import SimulatedJournal
from zmesh.testing.storage.shards import SimulatedShardsDisk

N = 4
SETTINGS = {
    "durable_limit_bytes": 4 * 8 * 1024,  # About six finished jobs are kept.
    "timings": zmesh.Timings(forget_after_s=10.0, resume_window_s=5.0),
}
SETTLE_S = 35.0  # until a departed node is forgotten, and its session in the Raft store has expired
BRIEF_S = 5.0  # until replicas have compared their copies
IDLE_S = 10.0
WRITERS = 40  # that one operation adds
DAY_S = 86_400
aging = partial(directed, longest_s=1000)

# What holds each residue. The first five have limits that so few operations do not reach.
RESIDUES = {
    "recent writes": "Log EventHistory KeyValue FrameHistory _DroppedFrames _Segment HeldFrame",
    "notices": "NoticeTable NoticedWriter KnownNotice",
    "recent minutes": "MinuteRecord",
    "recent names": (
        "Groups Publisher PublishedTopic TopicPublisher TopicMeter LocalMembers ConflatingPublisher ObserverFeeds"
        " ShardUse Shard KeyDelta InboxDispatcher DurableReceipts TrackedRange Items OrderedKeys"
        " ServedSlot.keys RunningKey ActorState AgentKey StrongValue LoopThread Origin AckWaiters TicketQueue"
        " IdleTopics GrantedGroups ItemTtls _RunningTtl StrongClient._written_keys AbsentSubscribers._topics"
        " MovedMessages._skipped AgentNames._former"
    ),
    "recent nodes": (
        "LinkTable EndedSessions InboundSession Reassembly ReceiveSession CatchUp GroupDirectory MeshInventory"
        " _ContactRecorder DirectoryKeepers NodeRecord IncompleteShards PlacementCandidate AvailableNode _SpareNodes"
        " LinkTicker Link.controls TopicControl LoopThread Origin AckWaiters TicketQueue PriorityQueue"
        " SenderLag _Interruption KeptFrames Absence WildcardIndex.patterns Subscriptions._broadcast_positions"
    ),
    "former writers": "CausalContext BucketHashes KeyItems CrdtItem Dot",
    "durable pairs": "SequenceNumbers",
}


@zmesh.function(durable=True)
async def invoice(context: zmesh.Context, number: int) -> int:
    return await context.step(abs, number)


@zmesh.subscriber("orders.>", queue="billing", durable=True)
async def bill(number: int) -> None:
    pass


@zmesh.subscriber("news")
async def read(text: bytes) -> None:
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


async def three_servers(mesh):
    servers = [await mesh.node(name, voter=True, **SETTINGS) for name in "abc"]
    for served in invoice, bill, Visit:
        await servers[1].call(servers[1].network.serve, served)
    return servers


async def traffic_during(servers, work):
    def sent():
        statistics = [server.statistics for server in servers]
        return sum((Counter(bytes=each.bytes_sent, messages=each.messages_sent) for each in statistics), Counter())

    before = sent()
    await work
    return sent() - before


@dataclass
class Growth:
    """What one operation adds, on average between N and 4 N operations."""

    entries: dict[str, float]  # on all three servers, by class or container
    memory_bytes: dict[str, float]  # on all three servers, by class
    stored_bytes: dict[str, float]  # on one server, by file
    idle_messages: int  # in ``IDLE_S`` at the end

    def check(self, *, entries, stored_bytes, memory_bytes):
        """Only the residues in ``memory_bytes`` gain ``entries`` or more, and each stays below its size."""
        owners = {owner for residue in memory_bytes for owner in RESIDUES[residue].split()}
        growing = {name for name, count in self.entries.items() if count >= entries}
        assert {name for name in growing if name.partition(".")[0] not in owners} - owners == set()
        for residue, limit in memory_bytes.items():
            assert sum(self.memory_bytes.get(owner, 0) for owner in RESIDUES[residue].split()) < limit, residue
        assert max(self.stored_bytes.values()) < stored_bytes


def per_operation(counts, servers=1):
    return {name: (counts[1][name] - counts[0][name]) / (3 * N * servers) for name in counts[1]}


async def age(servers, operation, settle_s=SETTLE_S):
    nodes = [node_of(server.network) for server in servers]
    entries, memory, stored, idle = [], [], [], []
    for numbers in range(N), range(N, 4 * N):
        for number in numbers:
            await operation(number)
        await asyncio.sleep(settle_s)
        idle.append(await traffic_during(servers, asyncio.sleep(IDLE_S)))
        clear_caches(3)  # A real node does this every minute.
        entries.append(sum(map(census_of, nodes), Counter()))
        memory.append(sum(map(bytes_of, nodes), Counter()))
        stored.append(sum(map(stored_bytes, servers), Counter()))
    assert idle[1]["bytes"] < 1.2 * idle[0]["bytes"]
    return Growth(
        per_operation(entries), per_operation(memory), per_operation(stored, len(servers)), idle[1]["messages"]
    )


@pytest.mark.slow
@aging
async def test_overwritten_values_leave_nothing(mesh):
    servers = await three_servers(mesh)
    growth = await age(servers, partial(servers[0].call, overwrite, servers[0].network), BRIEF_S)
    growth.check(entries=5, stored_bytes=10, memory_bytes={"recent writes": 9000})


@pytest.mark.slow
@aging
async def test_new_names_leave_only_the_stated_residues(mesh):
    servers = await three_servers(mesh)
    await asyncio.sleep(BRIEF_S)
    unused = await traffic_during(servers, asyncio.sleep(IDLE_S))

    async def use_in_bursts(number):
        # A job's record has the notices of its burst, so all bursts must have the same length.
        if number % N == 0:
            await asyncio.sleep(NOTICE_S)
        await servers[0].call(use_new_names, servers[0].network, number)

    growth = await age(servers, use_in_bursts, 2 * HANDOVER_S + 10)
    limits = {"recent writes": 50_000, "recent names": 25_000, "former writers": 8000, "durable pairs": 600}
    limits["notices"] = 7000
    limits["recent minutes"] = 300
    growth.check(entries=1, stored_bytes=300, memory_bytes=limits)
    assert growth.idle_messages < 1.2 * unused["messages"]


@aging
async def test_ttls_are_forgotten_two_minutes_after_their_values_have_expired(mesh):
    nodes = [await mesh.node(name) for name in "ab"]
    for number in range(10):
        await nodes[0].call(nodes[0].network.state.put, f"cache/{number}", b"", ttl_s=2)

    def counts():
        return [len(node_of(node.network).state_host.weak.ttls) for node in nodes]

    await asyncio.sleep(1)
    assert counts() == [10, 10]
    await asyncio.sleep(130)
    assert counts() == [0, 0]


@pytest.mark.slow
@aging
async def test_killed_containers_leave_only_the_stated_residues(mesh):
    servers = await three_servers(mesh)
    news = servers[0].network.topic("news", bytes)

    async def run_container(number):
        node = await ephemeral(mesh, f"container{number}", **SETTINGS)
        await node.call(node.network.serve, read)
        await node.call(work_in_a_container, node.network, number)
        await servers[0].call(news.publish, b"")
        mesh.nodes.remove(node)
        mesh.kill(node.name)
        await servers[0].call(news.publish, b"")

    growth = await age(servers, run_container)
    limits = {"recent writes": 1000, "recent nodes": 25_000, "former writers": 6000, "durable pairs": 600}
    limits["notices"] = 7000
    limits["recent minutes"] = 300
    growth.check(entries=2, stored_bytes=300, memory_bytes=limits)
    assert [loss for server in servers for loss in server.network.losses()] == []


@pytest.mark.slow
@aging
async def test_directory_without_groups_forgets_its_departed_listeners(mesh):
    server = await mesh.node("server", **SETTINGS)
    await server.call((await server.agent(handler=lambda _: None)).join_group, "orders.new")
    for number in range(12):
        node = await ephemeral(mesh, f"container{number}", **SETTINGS)
        await node.call(node.network.topic("orders.new", int).publish, number, durable=True)
        await node.leave()
        mesh.nodes.remove(node)
        await asyncio.sleep(11)
    assert 0 < census_of(node_of(server.network))["GroupDirectory._listeners"] <= 5


@pytest.mark.slow
@aging
async def test_former_writers_add_nothing_to_puts_or_idle_traffic(mesh):
    servers = await three_servers(mesh)
    state = servers[0].network.state
    puts = []

    async def add_writers(network, number):
        store = node_of(network).state_host.weak
        add_former_writers(await store.readable(store.use_of(KEY)), WRITERS, first=number * WRITERS)
        store.wrote(store.use_of(KEY), KEY)

    async def put():
        await servers[0].call(state.put, KEY, b"")
        await asyncio.sleep(0.1)

    async def operation(number):
        await servers[0].call(add_writers, servers[0].network, number)
        await put()
        if number + 1 in (N, 4 * N):
            await asyncio.sleep(BRIEF_S)
            puts.append(median([(await traffic_during(servers, put()))["bytes"] for _ in range(9)]))

    growth = await age(servers, operation, BRIEF_S)
    growth.check(entries=WRITERS, stored_bytes=300 * WRITERS, memory_bytes={"former writers": 4000 * WRITERS})
    assert puts[1] < 1.5 * puts[0]
