"""The reads of QUORUM operations share their messages, and still find every removal."""

import asyncio

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.state.protocol.anti_entropy_codec import decode_anti_entropy
from zmesh.state.protocol.anti_entropy_messages import Push, ReadAnswer, Unchanged

QUORUM = zmesh.ConsistencyLevel.QUORUM


async def three_replicas(mesh):
    nodes = [await mesh.node(name) for name in "abc"]
    for node in nodes:
        await node.call(node.network.state.put, "plan", b"north", consistency=QUORUM)
    await asyncio.sleep(1)
    return nodes


def intercept(monkeypatch, node, handle):
    """Call ``handle(message, deliver)`` for each message to a node's weak store."""
    replicator = node_of(node.network).state_host.weak.replicator
    receive = replicator.receive
    monkeypatch.setattr(
        replicator, "receive", lambda sender, data: handle(decode_anti_entropy(data), lambda: receive(sender, data))
    )


def record_received(monkeypatch, node):
    kinds = []

    def record(message, deliver):
        kinds.append(type(message))
        deliver()

    intercept(monkeypatch, node, record)
    return kinds


@directed
async def test_writes_that_begin_together_share_the_messages_of_their_reads(mesh, monkeypatch):
    a, _, _ = await three_replicas(mesh)

    async def write_all():
        await asyncio.gather(*(a.network.state.put(f"key/{number}", b"", consistency=QUORUM) for number in range(64)))

    await a.call(write_all)
    await asyncio.sleep(1)
    received = record_received(monkeypatch, a)
    await a.call(write_all)
    assert 0 < received.count(Unchanged) <= 4
    assert ReadAnswer not in received


@directed
async def test_own_concurrent_writes_do_not_repeat_a_read(mesh, monkeypatch):
    a, _, _ = await three_replicas(mesh)
    received = record_received(monkeypatch, a)

    async def write_all():
        await asyncio.gather(*(a.network.state.put("plan", b"south", consistency=QUORUM) for _ in range(8)))

    await a.call(write_all)
    assert ReadAnswer not in received


@directed
async def test_deleted_value_that_arrives_during_a_read_is_not_returned(mesh, monkeypatch):
    a, b, _ = await three_replicas(mesh)
    await b.call(b.network.state.delete, "plan", consistency=QUORUM)
    await asyncio.sleep(1)
    late_writes = []

    def delay_the_write_and_lose_its_removal(message, deliver):
        if isinstance(message, Push) and any(change.added for change in message.delta):
            late_writes.append(deliver)
        elif isinstance(message, Unchanged | ReadAnswer):
            while late_writes:
                late_writes.pop()()
            deliver()

    intercept(monkeypatch, a, delay_the_write_and_lose_its_removal)
    await b.call(b.network.state.put, "plan", b"deleted", consistency=QUORUM)
    await b.call(b.network.state.delete, "plan", consistency=QUORUM)
    await mesh.until(lambda: late_writes, 1.0)
    assert await a.call(a.network.state.get, "plan", consistency=QUORUM) is None
    assert not late_writes
