"""What the replacement of a hung worker means for its other work, its callers and its operator."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, run_via_node, soon
from tests.tools.workers.applications import events, is_running, notes
from tests.tools.workers.test_hangs import assert_hung, finish, serving, start_innocent
from zmesh.tools.workers.supervisor import MAX_REPLACED_PER_WORKER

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

@zmesh.function(durable=True)
async def needs_executor() -> int:
    return await asyncio.to_thread(os.getpid)

@zmesh.actor
@dataclasses.dataclass
class Counter:
    @zmesh.function
    def count(self) -> None: ...
"""

LONG_WORK = """
@zmesh.function(durable=True)
async def long() -> int:
    note("long")
    await until("go")
    return os.getpid()

@zmesh.subscriber("news")
def everyone(text: str) -> None:
    note(f"{text} for everyone {os.getpid()}")

@zmesh.subscriber("news", queue="one")
def anyone(text: str) -> None:
    note(f"{text} for anyone {os.getpid()}")
"""
QUICK = "--workers", "1", "--grace-period-s", "0.5"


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
    with serving(tmp_path, "--workers", "1", "--grace-period-s", "3", more_code=FULL_EXECUTOR) as (node, mesh):
        mesh.remote("abandon", timeout_s=PATIENCE_S)()
        job = mesh.remote("needs_executor").spawn()
        assert "time.sleep(1000)" in node.event("worker_unhealthy")["stack"]
        old, new = events(node, "worker_started", 2)
        assert is_running(old["pid"]), "an actor does not depend on the worker's name, so the successor starts first"
        assert job.result(timeout_s=PATIENCE_S) == new["pid"]
        assert "reason" not in node.event("worker_stopped")


def block_a_function(home: Path, mesh: Any) -> None:
    """Abandon a thread that holds the only slot of ``in_thread``."""
    count = notes(home).count("sleep")
    job = mesh.remote("in_thread").spawn("sleep")
    soon(lambda: notes(home).count("sleep") > count, "the job does not start")
    job.cancel()


def start_long_work(home: Path, mesh: Any) -> Any:
    job = mesh.remote("long").spawn()
    soon(lambda: "long" in notes(home), "the job does not start")
    return job


def outlast_the_grace_period(mesh: Any) -> None:
    mesh.remote("whoami", timeout_s=PATIENCE_S)(3.0)


def test_a_worker_is_replaced_only_when_work_waits_and_then_finishes_its_own(tmp_path: Path) -> None:
    with serving(tmp_path, *QUICK, more_code=LONG_WORK) as (node, mesh), ThreadPoolExecutor() as threads:
        old = node.event("worker_started")["pid"]
        long = start_long_work(tmp_path, mesh)
        call = threads.submit(mesh.remote("long", timeout_s=PATIENCE_S))
        block_a_function(tmp_path, mesh)
        outlast_the_grace_period(mesh)
        assert not events(node, "worker_unhealthy")
        mesh.remote("in_thread").spawn("briefly").result(timeout_s=PATIENCE_S)
        assert "time.sleep(1000)" in node.event("worker_unhealthy", pid=old)["stack"]
        soon(lambda: is_out_of_service(mesh, "desk/worker-1"), "the old worker stays in service")
        run_via_node("drain", "desk", "--timeout", "0.1", home=tmp_path)
        soon(lambda: is_out_of_service(mesh, "desk/worker-2"), "the successor is not drained")
        assert run_via_node("drain", "desk", "--end", home=tmp_path).returncode == 0
        soon(lambda: mesh.registry.agents("whoami", zmesh.NodeStatus.ACTIVE), "no worker returns to service")
        outlast_the_grace_period(mesh)
        new = events(node, "worker_started")[1]["pid"]
        assert {mesh.remote("whoami")()[1] for _ in range(10)} == {new}
        for _ in range(4):
            mesh.topic("news", str).publish("late")
        soon(lambda: sum(each.endswith(f"one {new}") for each in notes(tmp_path)) == 8, "the successor misses events")
        assert finish(tmp_path, long) == ["done"]
        assert call.result() == old
        assert "reason" not in node.event("worker_stopped", pid=old)
        assert not any(each.endswith(f"one {old}") for each in notes(tmp_path))


def test_only_the_threads_that_kept_work_waiting_are_ended(tmp_path: Path) -> None:
    with serving(tmp_path, *QUICK) as (node, mesh):
        old = node.event("worker_started")["pid"]
        start_innocent(tmp_path, mesh).cancel()
        block_a_function(tmp_path, mesh)
        mesh.remote("in_thread").spawn("briefly").result(timeout_s=PATIENCE_S)
        soon(lambda: is_out_of_service(mesh, "desk/worker-1"), "the old worker stays in service")
        outlast_the_grace_period(mesh)
        assert is_out_of_service(mesh, "desk/worker-1"), "the old worker has left before the healthy thread has ended"
        (tmp_path / "go").touch()
        node.event("worker_stopped", pid=old)


@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGTERM])
def test_a_deploy_or_a_shutdown_limits_a_replaced_worker_to_the_grace_period(
    tmp_path: Path, signum: signal.Signals
) -> None:
    with serving(tmp_path, *QUICK, more_code=LONG_WORK) as (node, mesh):
        old = node.event("worker_started")["pid"]
        start_long_work(tmp_path, mesh)
        block_a_function(tmp_path, mesh)
        mesh.remote("in_thread").spawn("briefly").result(timeout_s=PATIENCE_S)
        soon(lambda: mesh.registry.nodes(zmesh.NodeStatus.MAINTENANCE), "the old worker stays in service")
        node.signal(signum)
        assert "reason" not in node.event("worker_stopped", pid=old)


def test_the_only_worker_whose_name_matters_serves_until_it_is_idle(tmp_path: Path) -> None:
    with serving(tmp_path, *QUICK, "--reload", more_code=LONG_WORK) as (node, mesh):
        old = node.event("worker_started")["pid"]
        long = start_long_work(tmp_path, mesh)
        block_a_function(tmp_path, mesh)
        waiting = mesh.remote("in_thread").spawn("briefly")
        node.event("worker_unhealthy")
        outlast_the_grace_period(mesh)
        assert mesh.remote("whoami")()[1] == old
        assert finish(tmp_path, long) == ["done"]
        waiting.result(timeout_s=PATIENCE_S)
        assert [event["node_id"] for event in events(node, "worker_started", 2)] == ["desk/worker-1"] * 2


def test_replaced_workers_whose_work_never_ends_do_not_accumulate(tmp_path: Path) -> None:
    with serving(tmp_path, *QUICK, more_code=LONG_WORK) as (node, mesh), ThreadPoolExecutor() as threads:
        calls = []
        for number in range(1, MAX_REPLACED_PER_WORKER + 2):
            assert not events(node, "worker_stopped")
            calls.append(threads.submit(mesh.remote("long", timeout_s=4 * PATIENCE_S)))
            soon(lambda: notes(tmp_path).count("long") == len(calls), "the call does not start")
            block_a_function(tmp_path, mesh)
            mesh.remote("in_thread").spawn("briefly").result(timeout_s=PATIENCE_S)
            name = events(node, "worker_unhealthy", number)[-1]["node_id"]
            soon(partial(is_out_of_service, mesh, name), "the old worker stays in service")
        oldest, *others, _ = (event["pid"] for event in events(node, "worker_started"))
        assert node.event("worker_stopped")["pid"] == oldest
        (tmp_path / "go").touch()
        assert [call.result() for call in calls[1:]] == others


def is_out_of_service(mesh: Any, name: str) -> bool:
    return name in [each.node_id for each in mesh.registry.nodes(zmesh.NodeStatus.MAINTENANCE)]
