"""What the replacement of a hung worker means for its other work, its callers and its operator."""

from __future__ import annotations

from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, run_via_node, soon
from tests.tools.workers.applications import events, is_running
from tests.tools.workers.test_hangs import assert_hung, finish, serving, start_innocent

pytestmark = pytest.mark.slow

DEADLOCK = """
import ctypes

if os.path.exists("deadlocked"):
    time.sleep(4)  # The successor is slow to import, so for a while there is no worker.

@zmesh.function(durable=True)
def deadlock() -> None:
    open("deadlocked", "w").close()
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)  # PyDLL keeps the GIL.
"""

FULL_EXECUTOR = """
import concurrent.futures, dataclasses
from zmesh.base.process import threads

@zmesh.lifespan
async def one_thread(network):
    asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(1))
    yield

@zmesh.function
async def abandon() -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(hang, "sleep"), 2)
    await threads.in_thread(os.getpid)  # The node's own work still gets a thread.

@zmesh.actor
@dataclasses.dataclass
class Counter:
    @zmesh.function
    def count(self) -> None: ...
"""


def test_a_job_that_sleeps_with_the_gil_pays_alone_and_calls_wait_for_the_successor(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1", "--hang-timeout-s", "8", more_code=DEADLOCK) as (node, mesh):
        old = mesh.remote("whoami")(0.0)[1]
        innocent = start_innocent(tmp_path, mesh)
        culprit = mesh.remote("deadlock").spawn()
        soon(lambda: not mesh.registry.agents("whoami", zmesh.NodeStatus.ACTIVE), "the worker stays active")
        assert b"zmesh forget" not in run_via_node("doctor", home=tmp_path).stdout
        assert mesh.remote("whoami", timeout_s=PATIENCE_S)(0.0)[1] != old
        assert_hung(culprit, "pthread_mutex_lock")
        assert finish(tmp_path, innocent) == ["moved", "done"]
        assert len(events(node, "worker_unhealthy")) == 1
        soon(lambda: all("workers.reloading" not in each.metadata for each in mesh.registry.agents()), "callers wait")


def test_a_call_that_hangs_in_the_executor_gets_its_worker_replaced_gracefully(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1", more_code=FULL_EXECUTOR) as (node, mesh):
        mesh.remote("abandon", timeout_s=PATIENCE_S)()
        assert "time.sleep(1000)" in node.event("worker_unhealthy")["stack"]
        old, _ = events(node, "worker_started", 2)
        assert is_running(old["pid"]), "an actor does not depend on the worker's name, so the successor starts first"
        assert "reason" not in node.event("worker_stopped")
