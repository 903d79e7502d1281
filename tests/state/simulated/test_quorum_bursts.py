"""A burst of QUORUM operations waits for its turn, and a partition still fails all of it soon."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.state.simulated.test_quorum_messages import intercept
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.anti_entropy_messages import Ack, ReadAnswer
from zmesh.state.weak.quorum_queue import MAX_RUNNING, QuorumQueue
from zmesh.testing import Rule

QUORUM = zmesh.ConsistencyLevel.QUORUM
PAGE = bytes(100_000)


async def two_replicas(mesh: DirectedMesh) -> tuple[DirectedNode, DirectedNode]:
    near = await mesh.node("near")
    far = await mesh.node("far")
    await near.call(near.network.state.put, "first", b"", consistency=QUORUM)
    await asyncio.sleep(1)
    return near, far


def burst(node: DirectedNode, method: str, count: int, *arguments: bytes, **options: float) -> asyncio.Future:
    """Call a method for many keys at once. The result is the set of the outcomes' types."""

    async def run() -> set[type]:
        operation = getattr(node.network.state, method)
        calls = [operation(f"page/{each}", *arguments, consistency=QUORUM, **options) for each in range(count)]
        return set(map(type, await asyncio.gather(*calls, return_exceptions=True)))

    return node.call(run)


def fill_disk(node: DirectedNode) -> None:
    node.host.disk.conditions.capacity_bytes = node.host.disk.used_bytes


@directed
async def test_large_values_wait_for_a_slow_link(mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    mesh.world.network.apply(Rule(bytes_per_s=150_000))
    near, far = await two_replicas(mesh)
    began = mesh.now
    assert await burst(near, "put", 16, PAGE) == {zmesh.DistributedState}
    assert mesh.now - began > 2 * TIMEOUT_S

    # A replica answers with a value only if the reader's copy of the key differs from its own.
    intercept(monkeypatch, near, lambda message, deliver: isinstance(message, ReadAnswer | Ack) and deliver())
    for number in range(16):
        await far.call(far.network.state.counter(f"page/{number}").add)
    await far.call(far.network.state.flushed)
    began = mesh.now
    assert await burst(near, "get", 16) == {zmesh.DistributedState}
    assert mesh.now - began > 2 * TIMEOUT_S


@directed
async def test_writes_of_one_key_keep_their_order_and_only_some_run_at_once(mesh: DirectedMesh) -> None:
    near, _ = await two_replicas(mesh)
    key = near.network.state.key("first", int, consistency=QUORUM)
    with mesh.paused("far"):
        writing = near.call(lambda: asyncio.gather(*map(key.put, range(MAX_RUNNING + 10))))
        await asyncio.sleep(0.05)
        assert node_of(near.network).state_host.weak.open_quorums == MAX_RUNNING
    await writing
    assert await near.call(key.get) == MAX_RUNNING + 9


@pytest.mark.parametrize("options", [{}, pytest.param({"timeout_s": 30}, marks=pytest.mark.slow)])
@directed
async def test_partition_fails_the_whole_burst_at_once(mesh: DirectedMesh, options: dict[str, float]) -> None:
    near, _ = await two_replicas(mesh)
    mesh.cut("far")
    await mesh.until(lambda: near.network.registry.is_alone, 20)
    began = mesh.now
    assert await burst(near, "put", 200, PAGE, **options) == {zmesh.MinorityPartition}
    assert mesh.now - began < 1
    mesh.heal()
    await asyncio.sleep(5)
    assert await burst(near, "put", 20, PAGE, **options) == {zmesh.DistributedState}


@directed
async def test_replica_that_stores_nothing_fails_the_whole_burst_in_one_timeout(mesh: DirectedMesh) -> None:
    near, far = await two_replicas(mesh)
    fill_disk(far)
    patient = burst(near, "put", 20, PAGE, timeout_s=8)
    began = mesh.now
    assert await burst(near, "put", 50, PAGE) == {zmesh.MinorityPartition}
    assert mesh.now - began == pytest.approx(TIMEOUT_S, abs=0.5)
    assert await patient == {zmesh.MinorityPartition}
    assert mesh.now - began == pytest.approx(8, abs=0.5)


@directed
async def test_default_timeout_of_each_operation_counts_from_its_own_start(mesh: DirectedMesh) -> None:
    near, far = await two_replicas(mesh)
    fill_disk(far)

    async def time_to_fail(number: int) -> float:
        await asyncio.sleep(0.037 * number)
        began = mesh.now
        with pytest.raises(zmesh.MinorityPartition, match="responded within 5 s: the replicas are busy"):
            await near.network.state.put("first", b"", consistency=QUORUM)
        return mesh.now - began

    # The second round needs the timer again after it has run out.
    for _ in range(2):
        durations = await near.call(lambda: asyncio.gather(*map(time_to_fail, range(10))))
        assert durations == pytest.approx([TIMEOUT_S] * 10, abs=0.02)
        await asyncio.sleep(1)


@directed
async def test_quick_operations_share_one_timer(mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    near, _ = await two_replicas(mesh)
    await burst(near, "put", 100, b"")
    timers = []

    async def count_timers() -> None:
        loop = asyncio.get_running_loop()
        call_at = loop.call_at
        monkeypatch.setattr(loop, "call_at", lambda *args, **options: timers.append(args) or call_at(*args, **options))

    await near.call(count_timers)
    assert await burst(near, "put", 100, b"") == {zmesh.DistributedState}
    assert 0 < len(timers) < 50


@directed
async def test_later_reads_do_not_extend_the_timeout_of_a_write(mesh: DirectedMesh) -> None:
    near, far = await two_replicas(mesh)
    fill_disk(far)
    writing = burst(near, "put", 1, PAGE)
    for _ in range(6):
        await near.call(near.network.state.get, "first", consistency=QUORUM)
        await asyncio.sleep(1)
    assert writing.result() == {zmesh.MinorityPartition}


@directed
async def test_cancelled_operations_free_their_room(mesh: DirectedMesh) -> None:
    queue = QuorumQueue()
    started = []

    async def run(number: int) -> None:
        async with queue.reserve(6 * len(PAGE)):
            started.append(number)
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(run(number)) for number in range(5)]
    await asyncio.sleep(1)
    tasks[0].cancel()
    tasks[2].cancel()
    await asyncio.sleep(1)
    assert started == [0, 1, 3]
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
