"""Strong keys with a ttl expire on time, and cost nothing once they are replaced."""

import asyncio
from functools import partial

import pytest

from tests.support.directed import directed
from tests.support.real_meshes import node_of

long_directed = partial(directed, longest_s=600)


async def voters(mesh):
    return [await mesh.node(name, voter=True) for name in "abc"]


def store_of(node):
    return node_of(node.network).state_host.strong.replica.store


def get(node):
    return node.call(node.network.state.strong("seat", int).get)


def put(node, value, **options):
    return node.call(node.network.state.strong("seat", int).put, value, **options)


@pytest.mark.slow
@long_directed
async def test_strong_key_expires_on_time_although_its_leaders_restart(mesh):
    nodes = await voters(mesh)
    await put(nodes[0], 0)
    await asyncio.sleep(10)
    written = mesh.now
    await put(nodes[0], 1, ttl_s=60)
    for node in nodes * 2:
        await asyncio.sleep(7)
        await node.leave()
        await node.start()
    await asyncio.sleep(written + 59 - mesh.now)
    assert await get(nodes[0]) == 1
    await asyncio.sleep(21)
    assert await get(nodes[0]) is None


@long_directed
async def test_replaced_keys_leave_no_lease(mesh):
    node = await mesh.node("a", voter=True)
    await put(node, 0)
    before = len(store_of(node).leases)
    for value in range(1, 20):
        await put(node, value, ttl_s=3600)
    await mesh.until(lambda: len(store_of(node).leases) == before + 1, 10)
    assert await get(node) == 19
