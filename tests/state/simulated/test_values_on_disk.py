"""Large values on the disks of several replicas, with crashes, full disks and slow links."""

import asyncio
import random
import tracemalloc

import pytest

from tests.state.test_strong_full_disk import three_voters
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.state.strong.replica import RECLAIMED_BYTES, SPILL_BYTES
from zmesh.state.value_references import is_movable
from zmesh.testing import Rule

pytestmark = pytest.mark.computes
SIZE = 500_000


def replica_of(node):
    return node_of(node.network).state_host.strong.replica


def stored_values(node):
    return len(replica_of(node).contents.disk.values)


def put(node, key, value):
    return node.call(node.network.state.strong(str(key), timeout_s=30).put, value)


async def items_on(node):
    await node.call(node.network.state.strong_transfer, node.name)
    return await node.call(node.network.state.strong_items)


@pytest.mark.slow
@directed
async def test_power_failures_during_snapshots_lose_no_value_and_leave_no_orphan(mesh):
    nodes = await three_voters(mesh)
    rng = random.Random(0)
    expected = {"key": bytes(1)}
    for step in range(12):
        victim, writer = rng.sample(nodes, 2)
        for key in rng.sample("uvwxyz", 3):
            expected[key] = rng.randbytes(5000)
            await put(writer, key, expected[key])
        await victim.call(replica_of(victim).store_snapshot)
        await asyncio.sleep(0.004 * step)
        mesh.power_off(victim.name)
        await victim.start()
        await asyncio.sleep(3.0)
    for node in nodes:
        assert await items_on(node) == expected
        await node.call(replica_of(node).store_snapshot)
        await mesh.until(lambda node=node: stored_values(node) == 6, 1.0)


@directed
async def test_a_burst_of_reads_does_not_load_all_its_values_at_once(mesh):
    node = await mesh.node("a", voter=True)
    await put(node, "key", bytes(SIZE))
    await node.call(node.network.state.strong_snapshot)

    async def read():
        assert len(await node.network.state.strong("key").get()) == SIZE

    tracemalloc.start()
    try:
        await node.call(lambda: asyncio.gather(*(read() for _ in range(100))))
        assert tracemalloc.get_traced_memory()[1] < 40 * SIZE
    finally:
        tracemalloc.stop()


@directed
async def test_a_snapshot_that_does_not_fit_leaves_no_values_on_the_disk(mesh):
    node = await mesh.node("a", voter=True)
    for key in range(12):
        await put(node, key, bytes(SIZE))
    node.host.disk.conditions.capacity_bytes = node.host.disk.used_bytes + 10 * SIZE
    await node.call(replica_of(node).store_snapshot)
    await asyncio.sleep(1.0)
    assert (stored_values(node), replica_of(node).status().snapshot_index) == (0, 0)
    assert await node.call(node.network.state.strong("0").get) == bytes(SIZE)


@pytest.mark.slow
@directed
async def test_deleting_large_values_frees_the_disk_without_further_writes(mesh):
    node = await mesh.node("a", voter=True)
    keys = [node.network.state.strong(str(key)) for key in range(RECLAIMED_BYTES // SIZE + 1)]
    for key in keys:
        await node.call(key.put, bytes(SIZE))
        assert key is keys[-1] or stored_values(node) == 0
    await mesh.until(lambda: stored_values(node) == len(keys), 1.0)
    await asyncio.gather(*(node.call(key.delete) for key in keys))
    await mesh.until(lambda: stored_values(node) == 0, 1.0)


@pytest.mark.slow
@directed
async def test_a_slow_follower_needs_one_snapshot_while_the_leader_keeps_its_log_on_disk(mesh):
    leader, _, slow = await three_voters(mesh)
    expected = {"key": bytes(1)}

    async def write(size):
        for _ in range(size // SIZE + 2):
            key = str(len(expected))
            expected[key] = key.encode().ljust(SIZE)
            await put(leader, key, expected[key])

    mesh.kill(slow.name)
    await write(RECLAIMED_BYTES)
    await mesh.until(lambda: replica_of(leader).status().snapshot_index, 1.0)
    first = replica_of(leader).status().snapshot_index
    with mesh.rules(Rule(targets=(slow.name,), bytes_per_s=2_000_000)):
        await slow.start()
        await mesh.until(lambda: replica_of(slow) and stored_values(slow), 5.0)
        await write(RECLAIMED_BYTES + SPILL_BYTES)
        await asyncio.sleep(1.0)
        log = replica_of(leader).machine.state.log
        values = [item.value for item in replica_of(leader).store.freeze().items]
        for held in (values, map(log.payload, range(log.last_index + 1))):
            assert sum(map(len, filter(is_movable, held))) < 2 * SPILL_BYTES
        await mesh.until(lambda: replica_of(slow).store.applied > first, 30.0)
        await put(leader, "key", bytes(1))
        await asyncio.sleep(1.0)
        assert replica_of(leader).status().snapshot_index == first
        assert [peer.name for peer in replica_of(leader).status().peers if not peer.is_ready_to_vote] == [slow.name]
    await mesh.until(lambda: len(replica_of(slow).store) == len(replica_of(leader).store), 30.0)
    await mesh.until(lambda: log.size_bytes < RECLAIMED_BYTES, 1.0)
    await slow.start()
    await asyncio.sleep(3.0)
    assert await items_on(slow) == expected


@directed
async def test_a_call_waits_while_its_node_opens_a_large_file(mesh, monkeypatch):
    delays_s = [20.0]

    async def in_slow_thread(work, *arguments):
        if work.__name__ == "open":
            await asyncio.sleep(delays_s.pop())
        return work(*arguments)

    node = await mesh.node("a", voter=True)
    await put(node, "key", b"stored")
    await asyncio.sleep(2.0)
    monkeypatch.setattr("zmesh.state.strong.replica_lifecycle.in_thread", in_slow_thread)
    await node.start()
    assert await node.call(node.network.state.strong("key").get) == b"stored"
    assert delays_s == []
