"""Keyed agents and singletons after restarts that leave old processes in the Raft store."""

import asyncio

import pytest

from tests.support.directed import directed


class Named:
    def __init__(self, key, _state):
        self.key = key

    def handle(self, _message):
        return self.key.encode()


async def _offer(node):
    return await node.call(node.network.coordinator.keyed, "named", Named)


async def _start_in_the_past(mesh, node, offer):
    """The node offers its work before it learns that the mesh remembers a later start."""
    node.host.restore_disk(node.host.disk.snapshot())
    node.host.clock.step_wall(-3600.0)
    with mesh.partition(node.name):
        await node.start()
        offered = asyncio.ensure_future(offer(node))
        await asyncio.sleep(0.1)
    await mesh.until(lambda: node.incidents("renumbered"), 5)
    return await offered


@directed
async def test_keyed_agents_of_a_renumbered_node_get_requests(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.network.state.strong("key").put, b"")
    await _start_in_the_past(mesh, b, _offer)
    await asyncio.sleep(2.0)
    agents = await a.call(a.network.coordinator.keyed, "named")
    assert (await a.call(agents.request, "key", timeout_s=5.0)).payload == b"key"


@pytest.mark.slow
@directed
async def test_renumbered_node_queues_for_a_singleton_under_its_new_number(mesh):
    terms = []

    async def work(term):
        terms.append(term)
        await asyncio.Event().wait()

    def offer(node):
        return node.call(node.network.coordinator.singleton, "one", work)

    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.network.state.strong("key").put, b"")
    await _start_in_the_past(mesh, b, offer)
    await asyncio.sleep(2.0)
    other = await offer(a)  # it removes the entry with the old number
    await mesh.until(lambda: len(terms) == 2, 5)
    await a.call(other.stop)
    await mesh.until(lambda: len(terms) == 3, 5)
    await offer(a)
    await asyncio.sleep(1.0)
    assert [term.is_held for term in terms] == [False, False, True]


@directed
async def test_host_that_starts_removes_those_that_have_ended_before(mesh):
    a = await mesh.node("a")
    await a.call((await _offer(a)).request, "key")
    await a.start()
    assert (await a.call((await _offer(a)).request, "key", timeout_s=5.0)).payload == b"key"
