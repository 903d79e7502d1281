"""The supervisor measures a worker's silence in real time, however rarely its timers fire."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.tools.workers.heartbeat import LOOP_OFFSET
from zmesh.tools.workers.monitor import HangMonitor

pytestmark = pytest.mark.computes


@pytest.mark.parametrize("backoff", [1, 5, 10])
@simulated
async def test_a_hang_is_noticed_in_time_while_the_supervisor_backs_off(mesh, backoff):
    network = await mesh.node("supervisor", hang_timeout_s=20)
    timers = node_of(network).plane.runtime.timers
    timers.set_slowdown(backoff, backoff)
    await asyncio.sleep(2)
    hung = SimpleNamespace(timestamp=lambda at: float(at == LOOP_OFFSET), is_stopping=False, is_loop_responsive=False)
    monitor = HangMonitor(network, hung, on_spared=lambda: None)
    clock = asyncio.get_running_loop().time
    began = clock()
    timers.add(monitor._check, timers.idle_interval_s / 2)
    await monitor._is_hung.wait()
    assert 20 <= clock() - began < 24
