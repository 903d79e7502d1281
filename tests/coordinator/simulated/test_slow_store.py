"""A Raft store that takes seconds to answer is slow, not absent: elections, locks and singletons make progress."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from itertools import groupby

import pytest

from tests.coordinator.test_singletons import Work
from tests.support.directed import directed, hub_of, status_at, three_voters
from zmesh.testing import Delay, Rule

long_directed = partial(directed, longest_s=200.0)


class Echo:
    def __init__(self, _key, _state):
        pass

    def handle(self, message):
        return message.payload


@asynccontextmanager
async def round_trips_of(mesh, seconds):
    """Raise the latency gradually, as a growing load does, so that no node is declared dead."""
    for step in range(1, 5):
        with mesh.rules(Rule(delay=Delay.fixed(seconds / 2 * step / 5))):
            await asyncio.sleep(1.0)
    with mesh.rules(Rule(delay=Delay.fixed(seconds / 2))):
        yield


async def hub_and_guest(mesh):
    hub = await hub_of(mesh)
    guest = await mesh.node("guest")
    await guest.call(guest.network.state.strong("key").get)
    return hub, guest


def put(node, **options):
    return node.call(node.network.state.strong("key", **options).put, b"")


async def stall(mesh, names, stalls_s):
    for seconds in stalls_s:
        with mesh.paused(*names):
            await asyncio.sleep(seconds)
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("names", [["hub"], ["b", "c"], ["hub", "b", "c"]], ids="-".join)
@directed
async def test_voters_that_stall_again_and_again_keep_their_leader(mesh, names):
    hub, _, _ = await three_voters(mesh)
    before = await status_at(hub)
    await stall(mesh, names, [0.7, 1.3, 2.2, 2.2, 2.2])
    await put(hub)
    assert (await status_at(hub)).term == before.term


@long_directed
async def test_a_silent_leader_is_replaced_quickly_once_the_load_is_over(mesh):
    _, b, _ = await three_voters(mesh)
    await stall(mesh, ["hub"], [0.7, 1.3, 2.2, 4.0])
    await asyncio.sleep(25.0)
    mesh.power_off("hub")
    await put(b, timeout_s=2.5)


@pytest.mark.parametrize("round_trip_s", [2.4, 3.0])
@long_directed
async def test_a_leader_is_elected_although_votes_take_longer_than_the_election_timeout(mesh, round_trip_s):
    _, b, _ = await three_voters(mesh)
    async with round_trips_of(mesh, round_trip_s):
        mesh.kill("hub")
        await asyncio.sleep(30.0)
        await put(b, timeout_s=20.0)


@long_directed
async def test_writes_to_a_slow_leader_are_not_repeated(mesh):
    hub, guest = await hub_and_guest(mesh)
    async with round_trips_of(mesh, 3.0):
        await put(guest, timeout_s=10.0)
        await asyncio.sleep(3.0)
        before = await status_at(hub)
        await put(guest)
        await asyncio.sleep(3.0)
        assert (await status_at(hub)).last_index == before.last_index + 1


@long_directed
async def test_a_lock_outlasts_renewals_that_take_half_of_its_lease(mesh):
    _, guest = await hub_and_guest(mesh)
    lock = await guest.call(guest.coordinator.lock("door").acquire)
    async with round_trips_of(mesh, 5.5):
        await asyncio.sleep(30.0)
        assert not lock.is_lost
        await put(guest)  # The default timeout of 5 s has grown too.


@long_directed
async def test_released_locks_become_free_long_before_their_leases_expire(mesh):
    hub, guest = await hub_and_guest(mesh)
    locks = [await guest.call(guest.coordinator.lock(name, ttl_s=100.0).acquire) for name in ("door", "gate")]
    async with round_trips_of(mesh, 2.0):
        for lock in locks:
            await guest.call(lock.release)
        await asyncio.sleep(10.0)
        before = await status_at(hub)
        await asyncio.sleep(5.0)
        assert await hub.call(hub.coordinator.holders) == []
        assert (await status_at(hub)).last_index == before.last_index


@pytest.mark.parametrize("round_trip_s", [2.2, 4.0])
@long_directed
async def test_a_singleton_starts_and_keeps_running_and_never_runs_twice(mesh, round_trip_s):
    hub, guest = await hub_and_guest(mesh)
    work = Work(mesh)
    async with round_trips_of(mesh, round_trip_s):
        await work.offer(guest)
        await work.offer(hub)
        await work.until_begun("guest", within_s=8 * round_trip_s)
        await asyncio.sleep(15.0)
        assert not work.ended_at
        mesh.cut("guest")
        await work.until_begun("guest", "hub", within_s=25.0)
    assert work.ended_at["guest"] < work.began_at["hub"]
    assert [name for name, _ in groupby(work.steps)] == ["guest", "hub"]


@long_directed
async def test_periodic_work_elections_and_actors_start(mesh):
    _, guest = await hub_and_guest(mesh)
    runs = []
    async with round_trips_of(mesh, 4.2):
        await guest.call(guest.coordinator.every, 1.0, runs.append, name="count")
        term = await guest.call(guest.coordinator.leader("group").lead().acquire)
        actors = await guest.call(guest.coordinator.keyed, "echo", Echo)
        assert (await guest.call(actors.request, "key", b"hello", timeout_s=60.0)).payload == b"hello"
        await mesh.until(lambda: len(runs) >= 2, 30.0)
        assert not term.is_lost


@directed
async def test_a_lost_lease_names_the_kind_of_work_that_it_held(mesh):
    _, guest = await hub_and_guest(mesh)
    await guest.call(guest.coordinator.keyed, "echo", Echo, ttl_s=1.0)
    await guest.call(guest.coordinator.leader("group").lead(ttl_s=1.0).acquire)
    work = Work(mesh)
    await work.offer(guest, ttl_s=1.0)
    await work.until_begun("guest")
    mesh.pause("hub")
    await mesh.until(lambda: len(guest.incidents("lease_lost")) == 3, 3.0)
    why = "its lease could not be renewed in time: the Raft store did not respond in time"
    held = ["the keys of the actor 'echo'", "the leadership of 'group'", "the singleton 'work'"]
    for reason, name in zip(sorted(guest.incidents("lease_lost")), held, strict=True):
        assert reason.startswith(f"this node has lost {name}, because {why}")
