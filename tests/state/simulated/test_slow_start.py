"""The default timeout does not run while the Raft store is being created, or is moving to another process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest import mock

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh.base.process.threads import in_thread
from zmesh.node.network import node_of
from zmesh.state.strong import replica_lifecycle


class SlowDisk:
    """Delays the opening of each replica's file by ``delay_s``."""

    delay_s = 0.0
    opened = 0


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SlowDisk:
    slow = SlowDisk()

    async def open_slowly(function: Callable[..., object], *arguments: object) -> object:
        if function.__name__ == "open":
            slow.opened += 1
            await asyncio.sleep(slow.delay_s)
        return await in_thread(function, *arguments)

    monkeypatch.setattr(replica_lifecycle, "in_thread", open_slowly)
    return slow


def put(node: DirectedNode, **timeout: float) -> asyncio.Future[int]:
    return node.call(node.network.state.strong("plan", **timeout).put, b"go")


@zmesh.function(durable=True)
async def report() -> str:
    return "tides"


@directed
async def test_all_kinds_of_first_calls_wait_for_the_creation(mesh: DirectedMesh, disk: SlowDisk) -> None:
    disk.delay_s = 20.0
    desk = await mesh.node("desk")
    laptop = await mesh.node("laptop", voter=False)
    await desk.call(desk.network.serve, report)
    state = laptop.network.state
    job, *_ = await asyncio.gather(
        laptop.call(laptop.network.remote(report).spawn),
        put(laptop),
        put(desk),
        laptop.call(state.strong("other").get),
        laptop.call(state.put, "key", b"", consistency=zmesh.ConsistencyLevel.QUORUM),
    )
    assert mesh.now > disk.delay_s
    assert await laptop.call(job.result) == "tides"


@directed
async def test_a_lock_that_has_waited_for_the_creation_gets_a_whole_lease(
    mesh: DirectedMesh, disk: SlowDisk, caplog: pytest.LogCaptureFixture
) -> None:
    disk.delay_s = 15.0
    desk = await mesh.node("desk")
    lock = await desk.call(desk.network.coordinator.lock("door").acquire)
    await asyncio.sleep(15.0)
    assert await desk.call(lambda: lock.is_held)
    assert "expired" not in caplog.text


@directed
async def test_the_wait_for_the_creation_ends_after_30_s(mesh: DirectedMesh, disk: SlowDisk) -> None:
    disk.delay_s = 50.0
    desk = await mesh.node("desk")
    began = mesh.now
    with pytest.raises(zmesh.MinorityPartition, match="still creating the store"):
        await put(desk)
    assert mesh.now - began == pytest.approx(30.0, abs=0.5)


@pytest.mark.parametrize("timeout_s", [1.0, 5.0])
@pytest.mark.parametrize("is_second", [False, True], ids=["alone", "behind another call"])
@directed
async def test_a_chosen_timeout_is_not_extended(
    mesh: DirectedMesh, disk: SlowDisk, timeout_s: float, is_second: bool
) -> None:
    disk.delay_s = 15.0
    desk = await mesh.node("desk")
    others = [put(desk)] if is_second else []
    began = mesh.now
    with pytest.raises(zmesh.MinorityPartition, match=r"still creating the store.*nothing was changed"):
        await put(desk, timeout_s=timeout_s)
    assert mesh.now - began == pytest.approx(timeout_s, abs=0.5)
    await asyncio.gather(*others)


@pytest.mark.parametrize("has_learner", [False, True])
@pytest.mark.parametrize("cause", ["a better host starts", "the host is killed"])
@directed
async def test_calls_wait_for_a_replica_that_moves(
    mesh: DirectedMesh, disk: SlowDisk, cause: str, has_learner: bool
) -> None:
    desk = await mesh.node("desk")
    caller = await mesh.node("laptop" if has_learner else "desk/worker-1", voter=False)
    await put(caller)
    await asyncio.sleep(5.0)
    disk.delay_s = 8.0
    await mesh.node("desk/store" if cause == "a better host starts" else "desk/2")
    if cause == "the host is killed":
        desk.host.kill()
    await asyncio.sleep(0.5)
    began = mesh.now
    waiting = put(caller)
    with pytest.raises(zmesh.MinorityPartition, match="no process has opened the replica desk"):
        await put(caller, timeout_s=5.0)
    await waiting
    assert mesh.now - began > 7.0


@pytest.mark.parametrize("has_learner", [False, True])
@directed
async def test_the_wait_for_a_move_ends_after_10_s(mesh: DirectedMesh, disk: SlowDisk, has_learner: bool) -> None:
    desk = await mesh.node("desk")
    caller = await mesh.node("laptop" if has_learner else "desk/worker-1", voter=False)
    await put(caller)
    await mesh.node("desk/2")
    await asyncio.sleep(5.0)
    disk.delay_s = 30.0
    desk.host.kill()
    began = mesh.now
    with pytest.raises(zmesh.MinorityPartition, match="none can open its replica"):
        await put(caller)
    assert mesh.now - began == pytest.approx(10.0, abs=1.5)


@directed
async def test_the_default_timeout_is_5_s_for_a_store_that_has_started(mesh: DirectedMesh) -> None:
    desk = await mesh.node("desk", preset="patient")
    laptop = await mesh.node("laptop", voter=False, preset="patient")
    await put(laptop)
    await asyncio.sleep(1.0)
    desk.host.pause()
    began = mesh.now
    with pytest.raises(zmesh.MinorityPartition):
        await put(laptop)
    assert mesh.now - began == pytest.approx(5.0, abs=0.5)


@pytest.mark.parametrize(("slowdown", "options", "waited_s"), [(3, {}, 15), (10, {}, 30), (3, {"timeout_s": 5.0}, 5)])
@directed
async def test_overloaded_cpus_stretch_only_the_default_timeout(mesh, slowdown, options, waited_s):
    timings = zmesh.Timings(suspect_after_s=60.0, dead_after_s=90.0)
    desk = await mesh.node("desk", timings=timings)
    laptop = await mesh.node("laptop", voter=False, timings=timings)
    await put(laptop)
    await asyncio.sleep(1.0)
    (await laptop.call(node_of, laptop.network)).plane.runtime.timers.set_slowdown(slowdown)
    desk.host.pause()
    began = mesh.now
    with pytest.raises(zmesh.MinorityPartition):
        await put(laptop, **options)
    assert mesh.now - began == pytest.approx(waited_s, abs=0.5)


@pytest.mark.parametrize(("backoff", "session_s"), [(1, 30), (4, 120), (10, 300)])
@directed
async def test_a_node_that_backs_off_takes_a_longer_session_but_no_longer_lock(mesh, backoff, session_s):
    await put(await mesh.node("desk"))
    laptop = await mesh.node("laptop", voter=False)
    node = await laptop.call(node_of, laptop.network)
    node.plane.runtime.timers.set_slowdown(backoff, backoff)
    leases = node.state_host.locks.store.held_leases
    with mock.patch.object(leases, "hold", wraps=leases.hold) as hold:
        await laptop.call(lambda: laptop.network.coordinator.lock("door", ttl_s=10).acquire())
    assert sorted(call.args[0].ttl_s for call in hold.call_args_list) == [10, session_s]


@directed
async def test_a_store_node_that_starts_during_the_creation_takes_the_first_offer(
    mesh: DirectedMesh, disk: SlowDisk
) -> None:
    """The founder's record lists the replica only for a moment, which the store node may miss."""
    disk.delay_s = 3.0
    desk = await mesh.node("desk")
    writing = put(desk)
    await asyncio.sleep(1.0)
    await mesh.node("desk/store")
    await writing
    await asyncio.sleep(2 * disk.delay_s)
    hosts = [record.node_id for record in desk.network.registry.records_up() if record.replicas]
    assert (hosts, disk.opened) == (["desk/store"], 2)
