"""The supervisor measures a worker's silence in real time, however rarely its timers fire."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.tools.workers.heartbeat import LOOP_OFFSET, SPARED_OFFSET
from zmesh.tools.workers.monitor import HangMonitor

pytestmark = pytest.mark.computes


@pytest.mark.parametrize("backoff", [1, 5, 10])
@simulated
async def test_a_hang_is_noticed_in_time_while_the_supervisor_backs_off(mesh, backoff):
    network = await mesh.node("supervisor", hang_timeout_s=20)
    timers = node_of(network).plane.runtime.timers
    timers.set_slowdown(backoff, backoff)
    await asyncio.sleep(2)
    clock = asyncio.get_running_loop().time
    began = clock()
    # The worker is spared, so the monitor reports the timeout, and signals no process.
    timestamps = {LOOP_OFFSET: 1.0, SPARED_OFFSET: began + 1000}
    hung = SimpleNamespace(timestamp=timestamps.get, is_stopping=False, is_loop_responsive=False)
    timed_out = asyncio.Event()
    monitoring = asyncio.create_task(HangMonitor(network, hung, on_spared=timed_out.set).run(report=pytest.fail))
    await timed_out.wait()
    monitoring.cancel()
    assert 20 <= clock() - began < 24
