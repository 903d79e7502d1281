"""``keys`` and ``items``: what they return, and what that costs."""

import asyncio

import pytest

import zmesh
from tests.support.census import counted_calls
from tests.support.meshes import simulated


async def fill(node, prefix, count):
    for number in range(count):
        await node.state.put(f"{prefix}{number}", b"%d" % number)
    await node.state.flushed()


@simulated
async def test_listing_a_prefix_does_not_visit_other_keys(mesh):
    node = await mesh.node("a")
    await fill(node, "few/", 10)
    costs = []
    for others in (0, 1000):
        await fill(node, "many/", others)
        await node.state.keys("few/")
        with counted_calls() as calls:
            assert len(await node.state.keys("few/")) == 10
        costs.append(len(calls))
    assert costs[1] <= costs[0]


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_items_cost_less_than_single_reads(mesh, names):
    nodes = [await mesh.node(name) for name in names]
    await fill(nodes[0], "key/", 1000)
    await asyncio.sleep(1)
    await nodes[-1].state.items("key/")
    with counted_calls() as calls:
        items = await nodes[-1].state.items("key/")
    assert list(items.items()) == sorted((f"key/{number}", b"%d" % number) for number in range(1000))
    with counted_calls() as calls_of_single_reads:
        for key in await nodes[-1].state.keys("key/"):
            await nodes[-1].state.get(key)
    assert len(calls) < 0.7 * len(calls_of_single_reads)


@simulated
async def test_listings_follow_writes_deletions_and_expiry(mesh):
    writer = await mesh.node("a")
    reader = await mesh.node("b")
    assert await reader.state.items("key/") == {}
    await fill(writer, "key/", 3)
    await writer.state.put("key/brief", b"soon gone", ttl_s=5)
    await writer.state.delete("key/1")
    await asyncio.sleep(1)
    assert await reader.state.items("key/") == {"key/0": b"0", "key/2": b"2", "key/brief": b"soon gone"}
    await writer.state.put("key/1", b"again")
    await asyncio.sleep(5)
    assert await reader.state.keys("key/") == ["key/0", "key/1", "key/2"]


@simulated
async def test_items_have_what_get_returns(mesh):
    writer = await mesh.node("a")
    reader = await mesh.node("b")
    await writer.state.put("strong", b"agreed", consistency=zmesh.ConsistencyLevel.STRONG)
    await writer.state.counter("visits").add()
    await writer.state.put("two", b"first", agent_id=1)
    await writer.state.put("two", b"second", agent_id=2, seen=[])
    await asyncio.sleep(1)
    assert await reader.state.items() == {"strong": b"agreed", "two": b"second"}

    reader.state.set_policy("two", zmesh.Resolution.KEEP_ALL)
    with pytest.raises(zmesh.ConcurrentWrites):
        await reader.state.items()
    with pytest.raises(zmesh.UsageError, match="prefix must be a string"):
        await reader.state.items(None)
