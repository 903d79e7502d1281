"""Large values cross each link once, and delay nothing else for long, however slow the link is."""

import asyncio
from contextlib import aclosing
from functools import partial

import pytest

from tests.support.directed import directed
from zmesh import MinorityPartition, function
from zmesh.node.network import node_of
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.kv_store import Get, Put, Range, Txn
from zmesh.testing import Rule

pytestmark = pytest.mark.slow
long_directed = partial(directed, longest_s=300.0)
VALUE = bytes(500_000)
MAX_COPIES = 1.15


async def join(mesh, name, *, voter):
    node = await mesh.node(name, voter=voter)
    node.strong = await node.call(lambda: node_of(node.network).state_host.strong)
    return node


def store_of(node):
    return node.strong.client


def put(node, key, value=VALUE, timeout_s=TIMEOUT_S):
    return node.call(store_of(node).transact, Txn((), (Put(key, value),)), timeout_s)


def burst(node, count, value=VALUE):
    return asyncio.gather(*(put(node, f"data/{node.name}/{number}", value) for number in range(count)))


def status(node):
    return node.call(node.network.state.strong_status)


async def start(mesh, voters, clients):
    """Start the voters, of which the first leads, and the clients."""
    nodes = [await join(mesh, name, voter=True) for name in voters]
    await put(nodes[0], "created", b"")
    while len((await status(nodes[0])).voters) < len(voters):  # noqa: ASYNC110  # No event marks a new voter.
        await asyncio.sleep(0.5)
    return nodes + [await join(mesh, name, voter=False) for name in clients]


@pytest.mark.parametrize(
    ("slow_sender", "bytes_per_s", "count", "size"),
    [("x", 40_000, 1, 500_000), ("a", 90_000, 1, 500_000), ("a", 250_000, 250, 10_000), ("x", 2e6, 40, 500_000)],
)
@long_directed
async def test_writes_cross_each_link_once(mesh, slow_sender, bytes_per_s, count, size):
    a, b, c, x = await start(mesh, "abc", "x")
    mesh.world.network.apply(Rule((slow_sender,), bytes_per_s=bytes_per_s))
    await burst(x, count, bytes(size))
    await asyncio.sleep(5.0)
    for node in (a, b, c):
        assert 1 < node.statistics.bytes_received / (count * size) < MAX_COPIES


@long_directed
async def test_locks_and_the_leader_outlast_bursts_of_several_clients(mesh):
    a, b, _, *clients = await start(mesh, "abc", "wxyz")
    term = (await status(a)).term
    mesh.world.network.apply(Rule(bytes_per_s=1_000_000))
    bursts = asyncio.gather(*(burst(client, 8) for client in clients))

    async def write_under_a_lock():
        async with clients[0].coordinator.lock("held", ttl_s=5.0):
            while not bursts.done():
                await clients[0].network.state.strong("small", timeout_s=2.5).put(b"")

    await clients[0].call(write_under_a_lock)
    await bursts
    assert not clients[0].incidents("lease_lost")
    assert (await status(a)).term == term
    assert b.statistics.bytes_received < MAX_COPIES * 32 * len(VALUE)


@pytest.mark.parametrize("writes", [(), (Put("counter", b""),)])
@long_directed
async def test_large_results_arrive_once(mesh, writes):
    a, _, _, x = await start(mesh, "abc", "x")
    await put(a, "key")
    mesh.world.network.apply(Rule(bytes_per_s=2_000_000))
    store = store_of(x)
    ask = partial(store.transact, Txn((), (Get("key"), *writes))) if writes else partial(store.read, (Get("key"),))
    results = await x.call(lambda: asyncio.gather(*(ask(TIMEOUT_S) for _ in range(40))))
    assert all(done.answers[0].items[0].value == VALUE for done in results)
    assert not writes or sorted(done.answers[1] for done in results) == list(range(1, 41))
    assert x.statistics.bytes_received < MAX_COPIES * 40 * len(VALUE)


@pytest.mark.parametrize("starts_late", [False, True])
@long_directed
async def test_a_slow_watcher_gets_each_change_once(mesh, starts_late):
    a, _, _, x = await start(mesh, "abc", "x")
    mesh.world.network.apply(Rule(bytes_per_s=1_000_000))
    keys = [f"data/{number}" for number in range(60)]

    async def watch():
        seen = []
        async with aclosing(store_of(x).watch(Range("data/"), 1)) as batches:
            while len(seen) < len(keys):
                seen += [change.key for change in await anext(batches)]
        return seen

    watching = None if starts_late else x.call(watch)
    await put(x, "connected", b"")
    for first in range(0, len(keys), 3):
        writes = tuple(Put(key, bytes(300_000)) for key in keys[first : first + 3])
        await a.call(store_of(a).transact, Txn((), writes), TIMEOUT_S)
    assert await (watching or x.call(watch)) == keys
    assert x.statistics.bytes_received < MAX_COPIES * len(keys) * 300_000


@pytest.mark.parametrize("from_snapshot", [False, True])
@long_directed
async def test_a_new_member_catches_up_with_one_copy(mesh, from_snapshot):
    (a,) = await start(mesh, "a", "")
    await burst(a, 4)
    if from_snapshot:
        await a.call(store_of(a).snapshot, TIMEOUT_S)
        await a.leave()
        await a.start()
    revision = (await status(a)).revision
    mesh.world.network.apply(Rule(bytes_per_s=150_000))
    b = await join(mesh, "b", voter=True)
    strong = b.strong
    await mesh.until(lambda: strong.replica and strong.replica.store.revision >= revision, 30.0, "b has caught up")
    assert bool(strong.replica.status().snapshot_index) == from_snapshot
    assert b.statistics.bytes_received < MAX_COPIES * 4 * len(VALUE)


@long_directed
async def test_a_burst_fails_soon_after_the_majority_is_lost(mesh):
    *_, x = await start(mesh, "abc", "x")
    mesh.world.network.apply(Rule(bytes_per_s=1_000_000))
    writes = [put(x, str(number)) for number in range(40)]
    await writes[12]
    mesh.world.network.apply(Rule(("b", "c"), cut=True))
    lost_at = mesh.now
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert all(isinstance(outcome, MinorityPartition) for outcome in outcomes[16:])
    assert mesh.now - lost_at < TIMEOUT_S + 0.5


@long_directed
async def test_a_burst_continues_at_the_next_leader_and_a_chosen_timeout_is_kept(mesh):
    a, _, _, x = await start(mesh, "abc", "x")
    mesh.world.network.apply(Rule(bytes_per_s=1_000_000))
    writes = burst(x, 24)
    began = mesh.now
    with pytest.raises(MinorityPartition):
        await put(x, "impatient", timeout_s=7.0)
    assert mesh.now - began == pytest.approx(7.0, abs=0.1)
    a.host.kill()
    assert [done.answers for done in await writes] == [(1,)] * 24
    assert x.statistics.bytes_sent < 1.3 * 24 * len(VALUE)


@function(durable=True)
async def echo(document: bytes) -> bytes:
    return document


@pytest.mark.parametrize(("count", "size"), [(50, 300_000), (100, 30_000)])
@long_directed
async def test_arguments_and_results_of_a_burst_of_jobs_are_sent_once(mesh, count, size):
    a, _, _, x = await start(mesh, "abc", "x")
    await a.call(a.network.serve, echo)
    mesh.world.network.apply(Rule(bytes_per_s=2_000_000))
    jobs = await x.call(lambda: asyncio.gather(*(x.network.remote(echo).spawn(bytes(size)) for _ in range(count))))
    assert await x.call(lambda: asyncio.gather(*(job.result() for job in jobs))) == [bytes(size)] * count
    assert x.statistics.bytes_sent < MAX_COPIES * count * size
    assert x.statistics.bytes_received < MAX_COPIES * count * size


@long_directed
async def test_large_spawns_fail_together_during_an_outage_and_succeed_after_it(mesh):
    *_, x = await start(mesh, "abc", "x")

    def spawn():
        return x.network.remote(echo).spawn(VALUE)

    await x.call(spawn)
    outage = Rule(("b", "c"), cut=True)
    mesh.world.network.apply(outage)
    spawns = asyncio.gather(*(x.call(spawn) for _ in range(20)), return_exceptions=True)
    assert all(isinstance(outcome, MinorityPartition) for outcome in await asyncio.wait_for(spawns, TIMEOUT_S + 0.5))
    mesh.world.network.lift(outage)
    await asyncio.sleep(20.0)
    await x.call(spawn)


@long_directed
async def test_more_writes_than_a_session_remembers_may_follow_a_slow_one(mesh):
    a, _, _, x = await start(mesh, "abc", "x")
    await put(x, "session", b"")
    before = (await status(a)).last_index
    mesh.world.network.apply(Rule(("x",), bytes_per_s=100_000))
    slow = put(x, "slow")
    for _ in range(60):
        await burst(x, 20, b"")
    await slow
    assert (await status(a)).last_index - before < 1210


@long_directed
async def test_a_large_result_is_not_deferred_on_an_idle_link(mesh):
    a, _, _, x = await start(mesh, "abc", "x")
    await put(x, "key")
    await asyncio.sleep(5.0)
    before = (await status(a)).last_index
    await x.call(store_of(x).transact, Txn((), (Get("key"), Put("counter", b""))), TIMEOUT_S)
    assert (await status(a)).last_index == before + 1
