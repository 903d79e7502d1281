"""What the workers of a supervisor cost the Raft store. Hosts "desk" and "desk/worker-1" share a home directory."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import zmesh
from tests.support.directed import DirectedMesh, directed
from zmesh.state.channel import Channel, Service


@zmesh.function(durable=True)
async def archive() -> None:
    pass


@directed
async def test_workers_do_not_ask_each_other_to_create_the_store(
    mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervisor = await mesh.node("desk", voter=True)
    first = await mesh.node("desk/worker-1", voter=False)
    await mesh.node("desk/api-worker-2", voter=False)
    await mesh.node("lamp", voter=False)
    await supervisor.call(supervisor.network.leave_network)  # no node can create the store, so all are asked in turn
    await asyncio.sleep(1.0)
    asked = set()

    def note_and_drop(_channel: Channel, node_id: str, service: Service, *_: Any, **__: Any) -> None:
        if service is Service.STRONG:
            asked.add(node_id)

    monkeypatch.setattr(Channel, "send", note_and_drop)
    with pytest.raises(zmesh.MinorityPartition):
        await first.call(first.network.state.strong("plan").put, b"go")
    assert asked == {"lamp"}


@directed
async def test_an_idle_job_worker_and_its_replica_wake_only_for_idle_checks_and_leases(mesh: DirectedMesh) -> None:
    async def wakeups() -> list[int]:
        return [(await node.call(node.network.statistics)).loop_delays.count for node in (desk, worker)]

    desk = await mesh.node("desk", voter=True)
    worker = await mesh.node("desk/worker-1", voter=False)
    await worker.call(worker.network.serve, archive)
    await asyncio.sleep(15.0)
    before = await wakeups()
    await asyncio.sleep(40.0)
    per_second = [(now - then) / 40.0 for now, then in zip(await wakeups(), before, strict=True)]
    assert max(per_second) <= 2.0
