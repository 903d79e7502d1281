"""Strong keys, locks and elections of whole nodes: the same over the mesh's own store and over an etcd."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

import zmesh
from tests.support.etcds import Etcd, need_etcd
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh.state.api.strong_keys import Transaction
from zmesh.state.channel import Service
from zmesh.state.protocol.kv_store import AgeRange
from zmesh.testing import inspect_node


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    need_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd") / "one") as one:
        yield one


@pytest.fixture(scope="module", params=["mesh", pytest.param("etcd", marks=pytest.mark.system)])
def strong(request: pytest.FixtureRequest) -> str | None:
    """``NetworkConfig.strong``: each test runs on either store."""
    if request.param == "mesh":
        return None
    etcd: Etcd = request.getfixturevalue("etcd")
    return etcd.address


@asynccontextmanager
async def pair(home: Path, strong: str | None) -> AsyncIterator[tuple[zmesh.AgentNetwork, zmesh.AgentNetwork]]:
    async with Mesh(home) as mesh:
        yield await mesh.pair(strong=strong)


@in_loop
async def test_what_one_node_writes_the_other_reads(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        ours = a.state.strong("k")
        tsuccessors = b.state.strong("k")
        assert await tsuccessors.get() is None
        first = await ours.put(b"1")
        assert await tsuccessors.get() == b"1"
        assert await tsuccessors.put(b"2") > first
        item = await ours.item()
        assert item is not None
        assert (item.value, item.create_revision, item.version) == (b"2", first, 2)
        assert await ours.delete()
        assert not await tsuccessors.delete()
        assert await tsuccessors.get() is None


@in_loop
async def test_compare_and_set_has_one_winner(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        keys = [node.state.strong("k") for node in (a, b) for _ in range(5)]
        won = await asyncio.gather(*(key.compare_and_set(None, b"%d" % number) for number, key in enumerate(keys)))
        assert won.count(True) == 1
        value = b"%d" % won.index(True)
        assert await keys[0].get() == value
        assert not await keys[0].compare_and_set(b"other", b"x")
        assert await keys[0].compare_and_set(value, None)
        assert await keys[-1].get() is None


@in_loop
async def test_transactions_over_several_keys_do_not_mix(home: Path, strong: str | None) -> None:
    async def move(transaction: Transaction) -> None:
        left = int(await transaction.get("left") or b"100")
        right = int(await transaction.get("right") or b"0")
        transaction.put("left", b"%d" % (left - 1))
        transaction.put("right", b"%d" % (right + 1))

    async with pair(home, strong) as (a, b):
        await asyncio.gather(*(node.state.transact(move, timeout_s=PATIENCE_S) for node in (a, b) for _ in range(5)))
        assert (await a.state.strong("left").get(), await b.state.strong("right").get()) == (b"90", b"10")


@in_loop
async def test_a_watch_has_every_change_in_order(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        ours = a.state.strong("k")
        tsuccessors = b.state.strong("k")
        await ours.put(b"0")
        async with aclosing(tsuccessors.watch()) as watching, asyncio.timeout(PATIENCE_S):
            assert await anext(watching) == b"0"
            expected: list[bytes | None] = [b"%d" % number for number in range(1, 20)]
            for value in expected:
                await ours.put(value or b"")
            await ours.delete()
            assert [await anext(watching) for _ in range(20)] == [*expected, None]
        with pytest.raises(zmesh.UsageError, match="since= must be a revision"):
            await anext(tsuccessors.watch("1"))


@in_loop
async def test_a_lock_has_one_holder_at_a_time_and_tokens_that_grow(home: Path, strong: str | None) -> None:
    inside = 0
    tokens = []

    async def work(node: zmesh.AgentNetwork) -> None:
        nonlocal inside
        async with node.coordinator.lock("door", timeout_s=PATIENCE_S) as lock:
            inside += 1
            assert inside == 1
            assert lock.is_held
            tokens.append(lock.fencing_token)
            await asyncio.sleep(0)
            inside -= 1

    async with pair(home, strong) as (a, b):
        await asyncio.gather(*(work(node) for node in (a, b) for _ in range(3)))
    assert len(tokens) == 6
    assert tokens == sorted(set(tokens))


@in_loop
async def test_a_lock_is_taken_without_waiting_only_if_it_is_free(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        async with a.coordinator.lock("door", timeout_s=0) as held:
            with pytest.raises(zmesh.RequestTimeout):
                await b.coordinator.lock("door", timeout_s=0).acquire()
            assert held.is_held
        async with b.coordinator.lock("door", timeout_s=0) as lock:
            assert lock.fencing_token > held.fencing_token


@in_loop
async def test_waiting_too_long_for_a_lock_times_out(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        async with a.coordinator.lock("door"):
            for timeout_s in (0.2, 2.0, 20.0):  # on a busy machine the store may not even answer in time
                with pytest.raises(zmesh.RequestTimeout, match=f"within {timeout_s:g} s") as waited:
                    await b.coordinator.lock("door", timeout_s=timeout_s).acquire()
                if "did not respond" not in str(waited.value):
                    break
            waited.match("the lock did not become free")
        async with b.coordinator.lock("door", timeout_s=PATIENCE_S):
            pass


@in_loop
async def test_keys_are_read_by_their_age(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        created = {name: await a.state.strong(f"queue/{name}").put(b"") for name in "cadb"}
        await a.state.strong("queue/c").put(b"changed")
        store = node_of(b).state_host.strong.client

        async def names(**choice: int) -> str:
            (page,) = (await store.read((AgeRange("queue/", **choice),), PATIENCE_S)).answers
            assert not page.more, "the caller would read all keys"
            return "".join(item.key[-1] for item in page.items)

        assert await names(count=3) == "cad"
        assert await names(count=2, created_by=created["d"]) == "da"
        assert await names(count=2, created_by=created["c"]) == "c"


@in_loop
async def test_a_cancelled_waiter_leaves_the_queue_of_a_lock(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        async with a.coordinator.lock("door"):
            impatient = b.coordinator.lock("door")
            waiting = asyncio.create_task(impatient.acquire())
            await until(lambda: impatient.fencing_token, "it is in the queue")
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
        async with asyncio.timeout(PATIENCE_S), b.coordinator.lock("door") as lock:
            assert lock.is_held


@in_loop
async def test_a_stalled_holder_has_lost_the_lock(home: Path, strong: str | None) -> None:
    """The holder's node renews no more, as when its process is stopped; the other one gets the lock, and knows it."""
    async with pair(home, strong) as (a, b):
        first = await a.coordinator.lock("door", ttl_s=1.0).acquire()
        store = node_of(a).state_host.strong.client
        places, _ = await store.items("~lock/door/", PATIENCE_S)
        for place in places:  # none, if this process has really stalled meanwhile
            store.held_leases.stop_renewing(place.lease)  # the holder is not notified of anything either
        async with b.coordinator.lock("door", timeout_s=PATIENCE_S) as second:
            assert not first.is_held
            assert second.is_held
            assert second.fencing_token > first.fencing_token
        await first.release()


@in_loop
async def test_a_late_write_of_the_earlier_holder_is_refused(home: Path, strong: str | None) -> None:
    """The fence is what refuses it: without one the same write overwrites what the later holder has written."""
    async with pair(home, strong) as (a, b):
        first = await a.coordinator.lock("door", ttl_s=PATIENCE_S).acquire()
        ours = a.state.strong("k")
        tsuccessors = b.state.strong("k")
        await ours.put(b"first", fence=first.fence)
        store = node_of(a).state_host.strong.client
        (place,), _ = await store.items("~lock/door/", PATIENCE_S)
        await store.revoke(place.lease, PATIENCE_S)  # as if its time were over; the holder is not notified
        async with b.coordinator.lock("door", timeout_s=PATIENCE_S) as second:
            await tsuccessors.put(b"second", fence=second.fence)

            async def change(transaction: Transaction) -> None:
                transaction.put("k", b"late")

            for late in (
                ours.put(b"late", fence=first.fence),
                ours.delete(fence=first.fence),
                ours.compare_and_set(b"second", b"late", fence=first.fence),
                a.state.transact(change, fence=first.fence),
            ):
                with pytest.raises(zmesh.LockLost, match="another node may hold it"):
                    await late
            assert await tsuccessors.get() == b"second"
            assert not await tsuccessors.compare_and_set(b"first", b"x", fence=second.fence), "held, and another value"
            assert await ours.compare_and_set(b"second", b"for the holder", fence=second.fence), "a fence can travel"
            await ours.put(b"late")
            assert await tsuccessors.get() == b"late"


@in_loop
async def test_only_a_lock_that_was_held_has_a_fence(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        async with a.coordinator.lock("door"):
            waiting = b.coordinator.lock("door")
            queued = asyncio.create_task(waiting.acquire())
            await until(lambda: waiting.fencing_token, "it is in the queue")
            with pytest.raises(zmesh.UsageError, match="never acquired"):
                _ = waiting.fence
            with pytest.raises(zmesh.UsageError, match=r"fence=lock\.fence"):
                await a.state.strong("k").put(b"", fence=waiting)
        await (await queued).release()


@in_loop
async def test_a_lock_is_lost_before_the_next_one_has_it_if_the_loop_was_blocked(
    home: Path, strong: str | None
) -> None:
    async with pair(home, strong) as (a, _):
        lock = await a.coordinator.lock("door", ttl_s=1.0).acquire()
        time.sleep(1.1)  # noqa: ASYNC251  # nothing of this process happens meanwhile
        assert not lock.is_held
        async with asyncio.timeout(PATIENCE_S):
            await lock.lost()
        await lock.release()


ASLEEP_S = 86_400
CLOCKS = """
import asyncio, sys, pathlib
from tests.support.real_meshes import Mesh, node_of

async def main():
    async with Mesh(pathlib.Path(sys.argv[1])) as mesh:
        node = node_of(await mesh.node("a"))
        print(int(node.state_host.strong.client.clock() - node.plane.runtime.clock() + 0.5))

asyncio.run(main())
"""


@pytest.mark.system
def test_the_clock_of_leases_runs_while_the_machine_sleeps(home: Path) -> None:
    """A holder whose machine has slept has lost its lock, though its monotonic clock has not advanced."""
    asleep = ["unshare", "--time", "--fork", "--boottime", str(ASLEEP_S)]
    if subprocess.run([*asleep, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this needs time namespaces, and the right to make one")
    said = subprocess.check_output([*asleep, sys.executable, "-c", CLOCKS, str(home)], text=True, timeout=PATIENCE_S)
    assert int(said) >= ASLEEP_S


@in_loop
async def test_the_first_candidate_leads_and_then_the_next(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        election = b.coordinator.leader("workers")
        assert await election.leader() is None
        seen: list[bytes | None] = []

        async def follow() -> None:
            async for leader in election.watch():
                seen.append(None if leader is None else leader.value)

        opener = asyncio.create_task(follow())
        async with a.coordinator.leader("workers").lead(b"a") as term:
            leader = await election.leader()
            assert leader == (b"a", term.fencing_token)
            next_one = asyncio.create_task(election.lead(b"b").acquire())
            await until(lambda: seen[-1:] == [b"a"], "the other node saw who leads")
        second = await next_one
        assert second.fencing_token > term.fencing_token
        await until(lambda: seen[-1:] == [b"b"], "the other node saw who leads next")
        await second.release()
        await until(lambda: seen[-1:] == [None], "the other node saw that nobody leads")
        opener.cancel()


@in_loop
async def test_versioned_bytes_can_be_strong_and_quorums_have_their_placement(home: Path, strong: str | None) -> None:
    async with pair(home, strong) as (a, b):
        for level in (zmesh.ConsistencyLevel.STRONG, zmesh.ConsistencyLevel.QUORUM):
            await a.state.put(level.name, b"1", consistency=level, timeout_s=PATIENCE_S)
            found = await b.state.get(level.name, consistency=level, timeout_s=PATIENCE_S)
            assert found is not None
            assert found.data == b"1"


@pytest.mark.system
@in_loop
async def test_a_node_with_an_etcd_says_so_to_one_without(home: Path, etcd: Etcd) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        b = await mesh.node("b", strong=etcd.address)
        assert not (await a.state.strong_status()).voters
        assert "strong_store_differs" not in {one.kind for one in inspect_node(b).incidents}, "it has only asked"
        node_of(a).state_host.channel.send("b", Service.RAFT, b"from the leader")
        await until(lambda: "strong_store_differs" in {one.kind for one in inspect_node(b).incidents}, "it was told")
        assert await b.state.strong("k").put(b"1")
