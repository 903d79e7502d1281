"""A node gets only the changes that it needs, and its reads and writes still behave as if it got all."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.state.channel import MAX_QUEUED_BYTES
from zmesh.state.protocol.anti_entropy.copies import ShardCopy
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import ItemKind, shard_of
from zmesh.testing import Delay, Rule

KEY = "parcels"
NEIGHBOUR = next(key for key in map("key/{}".format, range(9999)) if shard_of(key) == shard_of(KEY))
ARRIVAL_S = 0.1  # enough for a push, and too short for a comparison of copies


def copy_of(node: DirectedNode) -> ShardCopy:
    return node_of(node.network).state_host.weak.copies[shard_of(KEY)]


async def add(node: DirectedNode, amount: int = 1) -> None:
    await node.call(lambda: node.network.state.counter(KEY).add(amount))


async def start(mesh: DirectedMesh, *, has_many_writers: bool = True) -> tuple[DirectedNode, DirectedNode]:
    """Return a replica and an observer that has only added to the counter."""
    depot = await mesh.node("depot")
    robot = await mesh.node("robot", client=True)
    await add(depot)
    if has_many_writers:
        # These writers have come and gone. With 200, the robot compares its copy less than once per minute.
        for number in range(200):
            copy_of(depot).shard.context.add(Dot(f"former-{number}~1", 1))
        await add(depot, 0)
    await add(robot)
    await asyncio.sleep(3.0)
    return depot, robot


@pytest.mark.parametrize("has_many_writers", [False, True])
@directed
async def test_a_writer_gets_no_additions_until_its_first_read(mesh: DirectedMesh, has_many_writers: bool) -> None:
    depot, robot = await start(mesh, has_many_writers=has_many_writers)
    before = dict(copy_of(robot).shard.items(KEY))
    await add(depot, 10)
    await asyncio.sleep(ARRIVAL_S)
    assert copy_of(robot).shard.items(KEY) == before
    await add(robot, 100)
    assert await robot.call(robot.network.state.counter(KEY).value) == 112
    await add(depot, 1000)
    await asyncio.sleep(ARRIVAL_S)
    assert await robot.call(robot.network.state.counter(KEY).value) == 1112


@directed
async def test_a_writer_does_not_restore_a_deleted_counter(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh)
    for _ in range(2):
        await depot.call(depot.network.state.counter(KEY).delete)
        await asyncio.sleep(ARRIVAL_S)
        await add(robot, 5)
        await asyncio.sleep(ARRIVAL_S)
        assert await depot.call(depot.network.state.counter(KEY).value) == 5


@directed
async def test_a_write_replaces_values_that_its_node_has_never_read(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh)
    for value in range(2):
        await depot.call(depot.network.state.multi_register(NEIGHBOUR).set, "old")
        await depot.call(depot.network.state.set(KEY).add, "lamp")
        await asyncio.sleep(ARRIVAL_S)
        await robot.call(robot.network.state.multi_register(NEIGHBOUR).set, value)
        await robot.call(robot.network.state.set(KEY).discard, "lamp")
        await asyncio.sleep(ARRIVAL_S)
        assert await depot.call(depot.network.state.multi_register(NEIGHBOUR).value) == [value]
        assert await depot.call(depot.network.state.set(KEY).value) == []


@directed
async def test_a_node_gets_neither_other_keys_nor_other_fields_of_a_busy_shard(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh)
    await robot.call(robot.network.state.register(NEIGHBOUR).value)
    await robot.call(robot.network.state.map(KEY).set, "robot", 1)
    await depot.call(depot.network.state.map(KEY).set, "depot", 2)
    await depot.call(depot.network.state.register(NEIGHBOUR).set, "north")
    await asyncio.sleep(5.0)
    assert copy_of(robot).shard.items(NEIGHBOUR)
    assert not copy_of(robot).shard.part(KEY, ItemKind.MAP, b"depot")
    assert await robot.call(robot.network.state.map(KEY).value) == {"depot": 2, "robot": 1}


@directed
async def test_a_causal_read_does_not_wait_for_a_change_that_was_left_out(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh)
    causal = {"consistency": zmesh.ConsistencyLevel.CAUSAL, "timeout_s": 0.5}
    for value in (b"first", b"second"):
        await add(depot)
        await asyncio.sleep(ARRIVAL_S)
        await depot.call(depot.network.state.put, NEIGHBOUR, value, **causal)
        await asyncio.sleep(ARRIVAL_S)
        for _ in range(2):
            assert (await robot.call(robot.network.state.get, NEIGHBOUR, **causal)).data == value


@directed
async def test_a_first_read_without_any_replica_has_the_own_writes(mesh: DirectedMesh) -> None:
    _, robot = await start(mesh)
    mesh.power_off("depot")
    await add(robot, 10)
    began = mesh.now
    await robot.call(robot.network.state.register(NEIGHBOUR).set, 1)
    assert mesh.now - began <= 1.3
    assert await robot.call(robot.network.state.counter(KEY).value) == 11


async def stops_reading(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh, has_many_writers=False)
    await robot.call(robot.network.state.counter(KEY).value)
    for _ in range(5):
        await asyncio.sleep(25.0)
        await add(robot)
    assert copy_of(robot).home_filter is not None
    await add(depot, 10)
    await asyncio.sleep(ARRIVAL_S)
    assert await robot.call(robot.network.state.counter(KEY).value) == 17


test_a_node_that_has_not_read_for_two_minutes_is_no_reader = directed(stops_reading, longest_s=200.0)


@pytest.mark.parametrize("kind", ["set", "map", "register", "key", "prefix"])
@directed
async def test_a_watch_reports_an_expiry_at_once(mesh: DirectedMesh, kind: str) -> None:
    depot, robot = await mesh.node("depot"), await mesh.node("robot", client=True)
    state = depot.network.state
    write, watched, gone = {
        "set": (lambda: state.set(KEY).add("lamp", ttl_s=2.5), robot.network.state.set, []),
        "map": (lambda: state.map(KEY).set("lamp", 1, ttl_s=2.5), robot.network.state.map, {}),
        "register": (lambda: state.register(KEY).set(1, ttl_s=2.5), robot.network.state.register, None),
        "key": (lambda: state.key(KEY).put(b"1", ttl_s=2.5), robot.network.state.key, None),
        "prefix": (lambda: state.flag(KEY).enable(ttl_s=2.5), lambda _: robot.network.state, KEY),
    }[kind]
    await depot.call(write)
    watch = watched(KEY).watch()
    await asyncio.sleep(ARRIVAL_S)
    await robot.call(anext, watch)
    await asyncio.sleep(1.0)
    await depot.call(write)  # The first expiry no longer applies.
    renewed = mesh.now
    if kind == "prefix":
        await robot.call(anext, watch)
    assert await robot.call(anext, watch) == gone
    assert 2.49 <= mesh.now - renewed <= 2.7
    await robot.call(watch.aclose)


@directed
async def test_a_reader_catches_up_when_its_home_has_dropped_the_answer_to_its_digest(mesh: DirectedMesh) -> None:
    depot, robot = await mesh.node("depot"), await mesh.node("robot", client=True)
    register = robot.network.state.register(KEY)
    await robot.call(register.value)
    with mesh.rules(Rule(("depot",), bytes_per_s=100_000)):
        # The answer waits behind these values, until they overflow the queue.
        for number in range(MAX_QUEUED_BYTES // 1_000_000 + 2):
            await depot.call(depot.network.state.register(KEY).set, bytes([number]) * 1_000_000)
            await asyncio.sleep(0.2)
    await asyncio.sleep(10.0)
    assert (await robot.call(register.value))[0] == number


async def seconds_to_confirm(mesh: DirectedMesh, robot: DirectedNode) -> float:
    """How long the robot waits for the depot's writes, as it does before its first read."""
    began_at = mesh.now
    await robot.call(node_of(robot.network).state_host.weak.replicator.confirm_merged, shard_of(KEY), ["depot"])
    return mesh.now - began_at


@directed
async def test_a_copy_that_begins_to_filter_does_not_wait_for_the_writes_that_it_leaves_out(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh)
    weak = node_of(robot.network).state_host.weak
    use = weak.use_of(KEY)
    await robot.call(weak.readable, use)
    await asyncio.sleep(1.0)
    copy_of(depot).shard.context.add(Dot("unrelated~1", 1))
    await add(depot, 0)
    await asyncio.sleep(0.02)

    async def filter_after_the_first_answer() -> None:
        await weak.replicator.wait_for_message()
        use.age_needs()
        use.age_needs()
        weak.replicator.follow(use)
        await weak.replicator.confirm_merged(use.number, ["depot"])

    began_at = mesh.now
    await asyncio.gather(
        robot.call(weak.replicator.confirm_merged, use.number, ["depot"]), robot.call(filter_after_the_first_answer)
    )
    assert mesh.now - began_at < 0.5
    assert "unrelated~1" not in copy_of(robot).shard.context.replica_ids


@partial(directed, longest_s=200.0)
async def test_nobody_waits_for_a_copy_that_has_been_dropped(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh, has_many_writers=False)
    # Nothing is dropped before the first epoch, which a quorum operation begins.
    await depot.call(depot.network.state.get, "other", consistency=zmesh.ConsistencyLevel.QUORUM)
    await asyncio.sleep(55.0)
    with mesh.rules(Rule(("depot",), ("robot",), delay=Delay.fixed(0.2))):
        while shard_of(KEY) in node_of(robot.network).state_host.weak.copies:
            assert await seconds_to_confirm(mesh, robot) < 0.5


@directed
async def test_nobody_waits_for_the_answer_of_a_killed_replica(mesh: DirectedMesh) -> None:
    depot, robot = await start(mesh, has_many_writers=False)
    depot.host.kill()
    assert await seconds_to_confirm(mesh, robot) < 1.5
