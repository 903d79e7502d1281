"""A watch outlasts the compaction of the store's history, unless it has missed a change."""

import asyncio
from contextlib import aclosing

import pytest

from tests.support.directed import directed, three_voters
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import MinorityPartition
from zmesh.state.strong.store import ChangesGone


async def compact(node, *, by_age=True):
    """Make the store act like an etcd that has restarted: its old revisions are gone, and the first read fails."""
    store = node_of(node).state_host.strong.client
    revision = await node.state.strong("other").put(b"")
    watch = store.watch_pausable

    def watch_if_kept(watched, since):
        if since <= revision:
            raise ChangesGone
        return watch(watched, since)

    async def fail_once(_reads, _timeout_s):
        del store.read
        raise MinorityPartition("etcd is still starting")

    store.compacts_by_age = by_age
    store.watch_pausable = watch_if_kept
    store.read = fail_once


async def write(key, value):
    await (key.delete() if value is None else key.put(value))


@pytest.mark.parametrize(
    ("before", "meanwhile", "by_age", "continues"),
    [
        (1, [], False, True),
        (1, [2], False, True),
        (1, [2, 3], True, False),
        (1, [None], True, False),
        (1, [None, 2, 3], True, False),
        (None, [], True, True),
        (None, [2], True, True),
        (None, [2, 3], True, False),
        (None, [2, None], False, False),
    ],
)
@simulated
async def test_watch_of_a_key_continues_if_it_has_missed_nothing(mesh, before, meanwhile, by_age, continues):
    node = await mesh.node("desk")
    key = node.state.strong("limit", int)
    await write(key, before)
    async with aclosing(key.watch()) as values:
        assert await anext(values) == before
        for value in meanwhile:
            await write(key, value)
        await compact(node, by_age=by_age)
        if not continues:
            with pytest.raises(ChangesGone):
                await anext(values)
            return
        for value in meanwhile:
            assert await anext(values) == value
        change = asyncio.ensure_future(anext(values))
        await asyncio.sleep(2)
        await key.put(9)
        assert await change == 9


@simulated
async def test_watch_continues_from_the_last_change_that_it_has_received(mesh):
    node = await mesh.node("desk")
    key = node.state.strong("limit", int)
    store = node_of(node).state_host.strong.client
    watch = store.watch_pausable

    async def break_after_one_change(watched, since):
        store.watch_pausable = watch
        async with aclosing(watch(watched, since)) as batches:
            yield await anext(batches)
        raise ChangesGone

    store.watch_pausable = break_after_one_change
    async with aclosing(key.watch()) as values:
        assert await anext(values) is None
        for value in 1, 2, 3:
            await key.put(value)
            assert await anext(values) == value


@simulated
async def test_watch_from_a_compacted_revision_begins_only_if_its_key_is_older(mesh):
    node = await mesh.node("desk")
    key = node.state.strong("limit", int)
    revision = await key.put(1)
    await compact(node)
    with pytest.raises(ChangesGone):
        await anext(key.watch(revision))
    async with aclosing(key.watch(revision + 1)) as values:
        change = asyncio.ensure_future(anext(values))
        await asyncio.sleep(2)
        await key.put(2)
        assert await change == 2


@simulated
async def test_watch_of_an_election_continues_with_the_present_leader(mesh):
    node = await mesh.node("desk")
    election = node.coordinator.leader("chief")
    async with aclosing(election.watch()) as leaders:
        assert await anext(leaders) is None
        async with election.lead(b"ada"):
            await compact(node)
            assert (await anext(leaders)).value == b"ada"
        assert await anext(leaders) is None


@directed
async def test_watch_gets_changes_from_any_replica_that_still_has_them(mesh):
    hub, b, c = await three_voters(mesh)
    revisions = [await hub.call(hub.network.state.strong("limit", int).put, value) for value in (1, 2, 3)]

    async def restart_from_snapshot(node):
        await node.call(node.network.state.strong("limit", int).get)
        await node.call(node_of(node.network).state_host.strong.replica.store_snapshot)
        await asyncio.sleep(1.0)
        await node.start()
        await node.call(node.network.state.strong("limit", int, timeout_s=10.0).get)

    async def first_values():
        async with aclosing(c.network.state.strong("limit", int).watch(revisions[0])) as values:
            return [await anext(values) for _ in revisions]

    for node in (b, c):
        await restart_from_snapshot(node)
    assert await c.call(first_values) == [1, 2, 3]
    await restart_from_snapshot(hub)
    with pytest.raises(ChangesGone):
        await c.call(first_values)
