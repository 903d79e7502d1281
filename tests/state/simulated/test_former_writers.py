"""Whole nodes read and write keys that very many nodes have written before."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.former_writers import COUNTER, KEY, NUMBER, add_former_writers, former_writer
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import node_of
from zmesh import AgentNetwork, ConsistencyLevel
from zmesh.state.causal_history import CAUSES_BYTES, CausalPast, encode_causes
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyDelta
from zmesh.state.versioned import HEAD

QUORUM = ConsistencyLevel.QUORUM
CAUSAL = ConsistencyLevel.CAUSAL


async def age(nodes: list[AgentNetwork], writers: int) -> None:
    for node in nodes:
        store = node_of(node).state_host.weak
        add_former_writers(await store.readable(store.use_of(KEY)), writers)
        store.wrote(store.use_of(KEY), KEY)
    await asyncio.sleep(3.0)


async def bytes_of_puts(node: AgentNetwork, level: ConsistencyLevel) -> int:
    before = node.statistics()
    for number in range(3):
        await node.state.put(KEY, b"%d" % number, consistency=level)
        await asyncio.sleep(0.1)
    after = node.statistics()
    return after.bytes_sent + after.bytes_received - before.bytes_sent - before.bytes_received


@pytest.mark.parametrize("level", [ConsistencyLevel.EVENTUAL, QUORUM])
@simulated
async def test_a_put_sends_no_former_writer_and_keeps_all(mesh: SimulatedMesh, level: ConsistencyLevel) -> None:
    a, b = await mesh.pair()
    await a.state.get(KEY, consistency=level)
    await age([a, b], 500)
    assert await bytes_of_puts(a, level) < 3 * 2000
    found = await b.state.get(KEY, consistency=level)
    assert (found.data, len(found.vector_clock), await b.state.counter(COUNTER).value()) == (b"2", 501, 500)


@simulated
async def test_a_quorum_read_drops_a_removed_value_of_a_writer_that_it_has_not_named(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    await a.state.get(KEY, consistency=QUORUM)
    await age([a, b], 40)
    await a.state.delete(KEY, consistency=QUORUM)
    stale = CrdtItem(Dot("gone~1", 1), ItemKind.VERSIONED, b"", HEAD.pack(0, 0, 0) + b"stale", 1, 0, 1, ())
    ours, theirs = (node_of(node).state_host.weak for node in (a, b))
    theirs.copies[NUMBER].shard.join((KeyDelta(KEY, (), (stale.dot,)),))
    await theirs.flushed()
    reading = asyncio.ensure_future(a.state.get(KEY, consistency=QUORUM))
    while not ours.open_quorums:  # noqa: ASYNC110 - nothing reports that a request is on its way
        await asyncio.sleep(0)
    ours.copies[NUMBER].shard.join((KeyDelta(KEY, (stale,), ()),))
    assert await reading is None


@simulated
async def test_a_causal_value_carries_a_history_that_exceeds_its_head(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    await age([a, b], 40)
    history = {NUMBER + 1: {former_writer(number): 2 for number in range(3000)}}
    assert len(encode_causes(history)) > CAUSES_BYTES
    node_of(a).state_host.past.add(history)
    await bytes_of_puts(a, CAUSAL)
    assert await bytes_of_puts(a, CAUSAL) < 3 * 2000
    assert (await b.state.get(KEY, consistency=CAUSAL)).data == b"2"
    assert node_of(b).state_host.past.vectors == node_of(a).state_host.past.vectors


def test_an_archive_is_replaced_when_the_later_causes_no_longer_fit() -> None:
    past = CausalPast()
    past.add({0: {former_writer(number): 1 for number in range(3000)}})
    archive, _ = past.split([])
    past.add({1: {"new~1": 1}})
    assert past.split([archive]) == (archive, encode_causes({1: {"new~1": 1}}))
    past.add({0: {former_writer(number): 2 for number in range(3000)}})
    later, causes = past.split([archive])
    assert later != archive
    assert causes == b""
