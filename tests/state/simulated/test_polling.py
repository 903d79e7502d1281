"""How often a node that has used shared state runs its periodic checks while nothing happens."""

from __future__ import annotations

import asyncio
import cProfile
from collections import Counter

import zmesh
from tests.support.directed import DirectedMesh, directed, hub_of, three_voters
from zmesh.base.process.timers import Timers
from zmesh.messaging import runtime


async def calls_per_second(seconds: float) -> Counter[str]:
    """Count the calls of each function in all nodes."""
    with cProfile.Profile(builtins=False) as profile:
        await asyncio.sleep(seconds)
    # The profiler lists its own ``disable``, by name.
    functions = [each for each in profile.getstats() if not isinstance(each.code, str)]
    return Counter({each.code.co_qualname: each.callcount / seconds for each in functions})


@directed
async def test_heartbeats_and_comparisons_do_not_wake_the_other_store(mesh: DirectedMesh, monkeypatch) -> None:
    monkeypatch.setattr(runtime, "Timers", Timers)  # The verifying timers make further calls.
    await three_voters(mesh)
    robot = await mesh.node("robot", client=True)
    await robot.call(robot.network.state.put, "plan", b"north", consistency=zmesh.ConsistencyLevel.QUORUM)
    await asyncio.sleep(10.0)
    calls = await calls_per_second(5.0)
    assert 3 <= calls["ReplicaHost.reconcile"] <= 4
    assert 0 < calls["Replicator.handle_timeout"] <= 12


@directed
async def test_an_open_request_is_not_polled_but_times_out_on_time(mesh: DirectedMesh, monkeypatch) -> None:
    monkeypatch.setattr(runtime, "Timers", Timers)
    await hub_of(mesh)
    robot = await mesh.node("robot", client=True)
    await robot.call(robot.network.state.strong("key").get)
    await asyncio.sleep(5.0)
    mesh.power_off("hub")
    read = robot.call(robot.network.state.strong("key", timeout_s=0.6).get)
    calls = await calls_per_second(0.63)
    assert isinstance(read.exception(), zmesh.MinorityPartition)
    assert 0 < calls["GroupRequests.handle_timeout"] <= 15


@directed
async def test_an_absent_machine_is_not_polled(mesh: DirectedMesh, monkeypatch) -> None:
    monkeypatch.setattr(runtime, "Timers", Timers)
    for name in "abc":
        await mesh.node(name)
    mesh.power_off("c")
    await asyncio.sleep(20.0)
    calls = await calls_per_second(5.0)
    assert 0 < calls["PartitionDetector.classify"] <= 2.5
