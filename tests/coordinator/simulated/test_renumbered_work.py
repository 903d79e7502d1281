"""Keyed agents and singletons after restarts that leave old processes in the Raft store."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, holding_back, hub_of
from tests.support.real_meshes import node_of
from zmesh.coordinator.keyed.table import SLOTS
from zmesh.state.protocol.kv_store import Range
from zmesh.testing.environment.control_plane import is_control


class Named:
    def __init__(self, key, _state):
        self.key = key

    def handle(self, _message):
        return self.key.encode()


async def _offer(node):
    return await node.call(node.network.coordinator.keyed, "named", Named)


async def _idle(_term):
    await asyncio.Event().wait()


@zmesh.function(durable=True)
async def _job() -> None:
    pass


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


@pytest.mark.parametrize("successor", ["hub", "robot"])
@directed
async def test_work_moves_on_from_a_process_whose_node_has_restarted_with_a_lower_incarnation(mesh, successor):
    terms = []

    async def work(term):
        terms.append(term)
        await asyncio.Event().wait()

    async def take_work(node):
        await node.call(node.coordinator.singleton, "one", work)
        await node.call((await _offer(node)).request, "key", timeout_s=4.0)

    nodes = {"hub": await hub_of(mesh), "robot": await mesh.node("robot", voter=False)}
    robot = nodes["robot"]
    await take_work(robot)
    earlier = robot.network.registry.incarnation_of("robot")
    # Both nodes end, so no member remembers the robot's incarnation. Only the Raft store does.
    robot.host.restore_disk({})
    robot.host.clock.step_wall(-3600.0)
    await nodes["hub"].start()
    await robot.start()
    await take_work(nodes[successor])
    await mesh.until(lambda: len(terms) == 2, 1.0)
    assert robot.network.registry.incarnation_of("robot") < earlier


@directed
async def test_host_removes_an_earlier_process_with_its_own_incarnation(mesh):
    hub = await hub_of(mesh)
    robot = await mesh.node("robot", voter=False)
    # With a clock that is behind, the next incarnation depends only on the stored one.
    stored = robot.host.incarnation
    robot.host.clock.step_wall(-3600.0)
    incarnations = []
    for _ in range(2):
        robot.host.restore_disk({})
        robot.host.incarnation = stored
        await hub.start()
        await robot.start()
        await robot.call((await _offer(robot)).request, "key", timeout_s=5.0)
        incarnations.append(robot.network.registry.incarnation_of("robot"))
    assert incarnations[0] == incarnations[1]


@directed
async def test_host_that_starts_removes_those_that_have_ended_before(mesh):
    a = await mesh.node("a")
    await a.call((await _offer(a)).request, "key")
    await a.start()
    assert (await a.call((await _offer(a)).request, "key", timeout_s=5.0)).payload == b"key"


@directed
async def test_host_that_dies_before_the_first_host_sees_its_entry_is_removed(mesh):
    hub, first = await hub_of(mesh), await mesh.node("first")
    agents = await _offer(first)
    await first.call(agents.request, "key")
    brief = await mesh.node("brief")
    await asyncio.sleep(1.0)
    with holding_back(first, lambda sender, message: sender == hub.name and not is_control(message)):
        await _offer(brief)
        await asyncio.sleep(0.1)
        await brief.start()
        await asyncio.sleep(1.0)
    await asyncio.sleep(3.0)
    assert agents.owned == SLOTS


@pytest.mark.parametrize("kind", ["keyed", "singleton", "job"])
@directed
async def test_new_process_keeps_its_lease_while_another_node_knows_only_its_predecessor(mesh, kind):
    def offer(node):
        if kind == "job":
            return node.call(node.network.serve, _job)
        return _offer(node) if kind == "keyed" else node.call(node.coordinator.singleton, "one", _idle)

    hub, behind, restarted = await hub_of(mesh), await mesh.node("behind"), await mesh.node("restarted")
    if kind != "singleton":
        await offer(behind)
    await asyncio.sleep(3.0)
    store = node_of(hub.network).state_host.strong.replica.store
    changes = partial(store.events, store.revision + 1, Range(""))

    def is_registered():
        return any(change.lease and "restarted" in f"{change.key} {change.value}" for change in changes())

    known = behind.network.registry.incarnation_of("restarted")
    with holding_back(behind, lambda _sender, message: is_control(message)):
        await restarted.start()
        await offer(restarted)
        if kind == "singleton":  # A candidate checks only the one before it.
            await offer(behind)
        await mesh.until(is_registered, 2.0)
        await asyncio.sleep(0.3)
        assert behind.network.registry.incarnation_of("restarted") == known
    await asyncio.sleep(2.0)
    assert [change.key for change in changes() if not change.version] == []
