"""A voter is its log: one that comes back with an empty or an older disk undoes no acknowledged write."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed


async def _voters(mesh, names="abc"):
    nodes = [await mesh.node(name) for name in names]
    await _put(nodes[0], b"old")
    await _until_all_vote(nodes)
    await asyncio.sleep(1.5)  # the members report to each other how far their disks are
    return nodes


async def _until_all_vote(nodes):
    async with asyncio.timeout(20):
        while True:
            if len((await nodes[0].call(nodes[0].network.state.strong_status)).voters) == len(nodes):
                return
            await asyncio.sleep(0.2)


def _put(node, value):
    return node.call(node.network.state.strong("plan").put, value)


def _get(node, timeout_s=5.0):
    return node.call(node.network.state.strong("plan", timeout_s=timeout_s).get)


async def _get_soon(node):
    async with asyncio.timeout(15):
        while True:
            try:
                return await _get(node)
            except zmesh.MinorityPartition:
                await asyncio.sleep(0.2)


async def _is_refused(node):
    await asyncio.sleep(4)  # two elections
    with pytest.raises(zmesh.MinorityPartition):
        await _get(node, 1.0)


def _complaint(node):
    return " ".join(problem.reason for problem in node.network.problems() if "damaged" in problem.kind)


async def empty(node):
    return {}


async def before_a_start(node):
    files = node.host.disk.snapshot()
    await node.start()
    await asyncio.sleep(2)
    return files


async def before_a_write(node):
    files = node.host.disk.snapshot()
    await _put(node, b"seen by all")
    await asyncio.sleep(2)
    return files


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("disk", "name"), [(before_a_write, "b"), (empty, "b"), (before_a_start, "b"), (empty, "a"), (before_a_write, "a")]
)
@directed
async def test_voter_that_has_forgotten_elects_nobody_and_votes_again_when_it_has_caught_up(mesh, disk, name):
    a, b, c = await _voters(mesh)
    forgetful, witness = (a, b) if name == "a" else (b, a)
    files = await disk(forgetful)
    mesh.power_off("c")
    await _get_soon(a)
    await _put(a, b"new")
    mesh.power_off("a", "b")
    forgetful.host.restore_disk(files)
    await c.start()
    await forgetful.start()
    await _is_refused(c)
    assert "will not vote" in _complaint(forgetful)
    await witness.start()
    assert await _get_soon(c) == b"new"
    await mesh.until(lambda: not _complaint(forgetful), 15)
    await _until_all_vote([c, a, b])
    mesh.kill(witness.name)
    assert await _get_soon(c) == b"new"


@pytest.mark.slow
@directed
async def test_reelected_leader_does_not_remove_a_voter_that_has_been_repaired(mesh):
    nodes = await _voters(mesh, "abcde")
    leader, other, damaged = nodes[:3]
    mesh.power_off("c")
    damaged.host.restore_disk({})
    for node in (leader, other, *nodes[3:]):
        node.host.disk.conditions.sync_s = 0.3  # the removal is still in progress when the leader is cut off
    await damaged.start()
    await mesh.until(lambda: _complaint(damaged), 15)
    await asyncio.sleep(0.2)
    mesh.cut("a")
    for node in nodes:
        node.host.disk.conditions.sync_s = 0.001
    await mesh.until(lambda: not _complaint(damaged), 30)
    mesh.heal()
    await asyncio.sleep(5)
    await _until_all_vote(nodes)
    await other.call(other.network.state.strong_transfer, "a")
    for _ in range(20):
        assert len((await other.call(other.network.state.strong_status)).voters) == 5
        await asyncio.sleep(0.05)


@pytest.mark.slow
@directed
async def test_rollback_that_was_noticed_is_not_forgotten_by_a_restart(mesh):
    a, b, c = await _voters(mesh)
    files_b = b.host.disk.snapshot()
    files_c = c.host.disk.snapshot()
    await _put(a, b"new")
    await asyncio.sleep(2)
    mesh.power_off("a", "b", "c")
    b.host.restore_disk(files_b)
    await a.start()
    await b.start()
    await mesh.until(lambda: _complaint(b), 5)
    await asyncio.sleep(0.1)
    mesh.power_off("a", "b")
    c.host.restore_disk(files_c)
    await b.start()
    await c.start()
    await _is_refused(c)


@directed
async def test_any_majority_continues_after_a_power_failure(mesh):
    a, b, c = await _voters(mesh)
    await _put(a, b"new")
    mesh.power_off("a", "b", "c")
    await b.start()
    await c.start()
    assert await _get_soon(c) == b"new"
    assert b.incidents("strong_damaged") == c.incidents("strong_damaged") == []


@directed
async def test_founder_that_has_lost_its_copy_begins_no_second_store(mesh):
    a = await mesh.node("a")
    await _put(a, b"old")
    a.host.restore_disk({})
    await a.start()
    with pytest.raises(zmesh.MinorityPartition):
        await _put(a, b"other")
    assert "will not create a second store" in _complaint(a)


@pytest.mark.slow
@directed
async def test_only_voter_that_was_rolled_back_serves_nothing_while_a_learner_knows_better(mesh):
    a = await mesh.node("a")
    _ = await mesh.node("b")
    await _put(a, b"old")
    await asyncio.sleep(5)
    a.host.restore_disk(await before_a_write(a))
    await a.start()
    with pytest.raises(zmesh.MinorityPartition):
        await _get(a)
    assert "rolled back: b has seen" in _complaint(a)


@directed
async def test_founder_that_was_rolled_back_to_when_it_was_alone_asks_the_members_that_came_later(mesh):
    a = await mesh.node("a")
    await _put(a, b"old")
    files = a.host.disk.snapshot()
    b = await mesh.node("b")
    c = await mesh.node("c")
    await _until_all_vote([a, b, c])
    await _put(a, b"new")
    await asyncio.sleep(2)
    a.host.restore_disk(files)
    await a.start()
    assert await _get_soon(a) == b"new"


@directed
async def test_a_member_that_stopped_before_it_got_its_first_file_reports_no_loss(mesh):
    a, b = [await mesh.node(name) for name in "ab"]
    await asyncio.sleep(10)
    b.host.pause()
    await _put(a, b"old")
    await asyncio.sleep(1.5)
    assert [each.node_id for each in (await a.call(a.network.state.strong_status)).learners] == ["b"]
    mesh.power_off(*"ab")
    await b.start()
    await a.start()
    assert await _get_soon(b) == b"old"
    await asyncio.sleep(3)
    assert b.incidents("strong_damaged") == []
