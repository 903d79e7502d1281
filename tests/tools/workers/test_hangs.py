"""Workers that hang or use too much memory, with real processes."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, Program, config_of, run_here, run_via_node, soon, start_node
from tests.tools.workers.applications import events, is_running, notes, parent_of, wait_until_gone, write_app
from zmesh.tools.workers.monitor import suspect_stacks

APP = """
import contextlib, re, sqlite3

def hang(how):
    note(how)
    if how == "sleep":
        time.sleep(1000)
    if how == "regex":
        re.match("(a+)+$", "a" * 99 + "b")
    if how == "database":  # C code that releases the GIL, and ignores signals
        connections = [sqlite3.connect(f"{os.getpid()}.db", timeout=1000) for _ in range(2)]
        for connection in connections:
            connection.execute("begin exclusive")

@zmesh.function(durable=True)
async def on_loop(how: str) -> None:
    hang(how)

@zmesh.function(durable=True)
async def in_task(how: str) -> None:
    async def child():
        with contextlib.suppress(Exception):
            hang(how)
    await asyncio.gather(child(), until("never"))

@zmesh.function(durable=True, retries=1, backoff_s=0.1)
async def in_step(context: zmesh.Context, how: str) -> None:
    await context.step(hang, how)

@zmesh.function(durable=True, concurrency=1)
def in_thread(how: str) -> None:
    hang(how)

@zmesh.function(durable=True)
def innocent() -> int:
    note("innocent")
    while not os.path.exists("go"):
        time.sleep(0.05)
    return os.getpid()

leaked = []

@zmesh.function
def leak(mib: int) -> None:
    leaked.append(b"x" * mib * 2**20)
"""

# No setting shortens the times of the default mode, so the application does that.
DEFAULT_MODE = """
import dataclasses, pdb, sys
from zmesh.tools import hang_watchdog
hang_watchdog.HangWatchdog._is_strict = property(lambda self: False, lambda self, value: None)

@zmesh.function(durable=True)
async def slow(name: str) -> int:
    while not os.path.exists(name):
        time.sleep(0.05)
    return os.getpid()

@dataclasses.dataclass
class Order:
    how: str

    def __post_init__(self):
        hang(self.how)

@zmesh.function(durable=True)
async def validated(order: Order) -> str:
    return order.how

@zmesh.function(durable=True, time_limit_s=1)
async def limited() -> None:
    hang("sleep")

@zmesh.function
async def busy_limit_after_late_timer(context: zmesh.Context) -> int:
    node = hang_watchdog.node_of(context.network)
    for callback in node.plane.runtime.timers.on_fire:
        callback(time.monotonic(), 1000.0)
    return context.network.registry.table.own.record.busy_limit_s

@zmesh.function
async def debugged() -> None:
    pdb.Pdb(stdin=os.popen("sleep 7; echo continue"), stdout=sys.stderr, nosigint=True).set_trace()
    note("continued")

@zmesh.function(durable=True)
async def execute() -> None:
    code = "import signal; print(signal.getitimer(signal.ITIMER_VIRTUAL), file=open('notes.txt', 'a'), flush=True)"
    os.execl(sys.executable, sys.executable, "-c", code)
"""


@contextmanager
def serving(home: Path, *arguments: str, more_code: str = "") -> Iterator[tuple[Program, Any]]:
    """With ``--durable-attempts 1``, a job fails as soon as it counts a crash."""
    write_app(home, APP + more_code)
    options = "--name", "desk", "--agent", "app", "--hang-timeout-s", "3", "--durable-attempts", "1"
    with start_node(home, *options, *arguments) as node:
        node.event("banner")
        with zmesh.connect(config_of(home)) as mesh:
            yield node, mesh


def start_innocent(home: Path, mesh: Any) -> Any:
    job = mesh.remote("innocent").spawn()
    soon(lambda: "innocent" in notes(home), "the job does not start")
    return job


def finish(home: Path, job: Any) -> list[str]:
    (home / "go").touch()
    job.result(timeout_s=PATIENCE_S)
    return [attempt.outcome for attempt in job.attempts()]


def assert_hung(job: Any, line: str, attempts: int = 1) -> None:
    soon(lambda: job.status().has_ended, "the job does not end")
    assert (job.status().state, job.status().error_type) == ("failed", "WorkerHung")
    assert [(each.outcome, line in each.traceback) for each in job.attempts()] == [("failed", True)] * attempts


def stack_dumps(pid: int) -> bytes:
    """The stacks that a worker has written to its heartbeat file."""
    contents = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "memfd:" in os.readlink(descriptor):
                contents.append(descriptor.read_bytes())
    return b"".join(contents)


def test_a_blocked_loop_is_interrupted_and_other_work_gets_the_grace_period(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1", "--grace-period-s", "600") as (node, mesh):
        innocent = start_innocent(tmp_path, mesh)
        assert_hung(mesh.remote("in_task").spawn("sleep"), "time.sleep(1000)")
        old, _ = events(node, "worker_started", 2)
        node.error("time.sleep(1000)")
        assert is_running(old["pid"])
        if Path("/proc/self").exists():
            # Reading the stack of a thread that runs, such as the innocent job's, can crash the worker.
            assert re.findall(rb" in (hang|innocent)\n", stack_dumps(old["pid"])) == [b"hang"]
        assert finish(tmp_path, innocent) == ["done"]
        wait_until_gone(old["pid"])
        assert len(events(node, "worker_unhealthy")) == 1


@pytest.mark.slow
def test_a_worker_that_cannot_be_interrupted_is_killed_and_only_the_culprit_pays(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1") as (node, mesh):
        innocent = start_innocent(tmp_path, mesh)
        assert_hung(mesh.remote("in_step").spawn("regex"), "re.match", attempts=2)
        killed = [event["pid"] for event in events(node, "worker_unhealthy", 2)]
        node.expect(lambda event: event["event"] == "worker_started" and event["pid"] not in killed)
        assert_hung(mesh.remote("in_task").spawn("database"), "begin exclusive")
        assert set(finish(tmp_path, innocent)) == {"moved", "done"}
        assert not events(node, "worker_exited")


@pytest.mark.slow
def test_a_stopped_worker_is_not_ready_and_is_replaced(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1") as (node, mesh):
        innocent = start_innocent(tmp_path, mesh)
        os.kill(node.event("worker_started")["pid"], signal.SIGSTOP)

        def is_reported() -> bool:
            ended = run_via_node("ready", home=tmp_path)
            return ended.returncode != 0 and b"no worker answers" in ended.stdout + ended.stderr

        soon(is_reported, "the node stays ready")
        assert finish(tmp_path, innocent) == ["moved", "done"]


@pytest.mark.slow
def test_slow_startup_and_a_suspended_machine_are_no_hang_but_a_leak_is_replaced(tmp_path: Path) -> None:
    slow_start = (
        "@zmesh.lifespan\nasync def load(network):\n    time.sleep(0 if os.path.exists('go') else 5)\n    yield"
    )
    with serving(tmp_path, "--workers", "1", "--worker-memory-limit", "10MB", more_code=slow_start) as (node, mesh):
        node.error("raise --worker-memory-limit")
        pid = node.event("worker_started")["pid"]
        pids = f"{parent_of(parent_of(pid))} {pid}"
        os.system(f"kill -STOP {pids}; sleep 5; kill -CONT {pids}")
        assert mesh.remote("whoami", timeout_s=PATIENCE_S)(3.0)[1] == pid
        assert not events(node, "worker_unhealthy")
        (tmp_path / "go").touch()
        mesh.remote("leak", timeout_s=PATIENCE_S)(150)
        assert "more than its limit" in node.event("worker_unhealthy", pid=pid)["reason"]
        assert "reason" not in node.event("worker_stopped", pid=pid)
        assert len(events(node, "worker_started")) == 2


@pytest.mark.slow
def test_a_node_without_workers_interrupts_its_own_loop(tmp_path: Path) -> None:
    with serving(tmp_path) as (node, mesh):
        innocent = start_innocent(tmp_path, mesh)
        with pytest.raises(zmesh.HandlerFailed, match="hang-timeout-s"):
            mesh.remote("on_loop", timeout_s=PATIENCE_S)("sleep")
        node.error("use --workers")
        node.expect(lambda event: event.get("kind") == "blocked" and event["source"].endswith("(on_loop)"))
        assert_hung(mesh.remote("on_loop").spawn("regex"), "re.match")
        assert finish(tmp_path, innocent) == ["done"]


@pytest.mark.slow
def test_by_default_a_slow_job_keeps_its_worker_while_an_extra_one_serves(tmp_path: Path) -> None:
    with serving(tmp_path, "--workers", "1", "--grace-period-s", "0.5", more_code=DEFAULT_MODE) as (node, mesh):
        job = mesh.remote("slow").spawn("done")
        old, extra = events(node, "worker_started", 2)
        node.error("in slow")
        innocent = start_innocent(tmp_path, mesh)
        (tmp_path / "done").touch()
        assert job.result(timeout_s=PATIENCE_S) == old["pid"]
        mesh.remote("whoami", timeout_s=PATIENCE_S)(3.0)
        assert finish(tmp_path, innocent) == ["done"]
        node.event("worker_stopped", pid=extra["pid"])
        assert not events(node, "worker_unhealthy")
        assert_hung(mesh.remote("limited").spawn(), "time.sleep(1000)")


@pytest.mark.slow
def test_by_default_a_call_is_interrupted_only_past_its_deadline_and_outside_a_debugger(tmp_path: Path) -> None:
    with serving(tmp_path, more_code=DEFAULT_MODE) as (node, mesh), ThreadPoolExecutor() as threads:
        call = threads.submit(mesh.remote("slow", timeout_s=PATIENCE_S), "done")
        node.error("in slow")
        (tmp_path / "done").touch()
        assert call.result()
        with pytest.raises(zmesh.RequestTimeout):
            mesh.remote("debugged", timeout_s=3)()
        soon(lambda: "continued" in notes(tmp_path), "the debugger was interrupted")
        with pytest.raises(zmesh.NetworkError):
            mesh.remote("slow", timeout_s=3)("never")
        node.error("WorkerHung")


@pytest.mark.slow
def test_by_default_a_job_without_a_time_limit_is_interrupted_only_if_it_would_move(tmp_path: Path) -> None:
    with serving(tmp_path, more_code=f"{DEFAULT_MODE}\nhang_watchdog.MAX_BLOCK_S = 1") as (node, mesh):
        job = mesh.remote("slow").spawn("done")
        node.error("in slow")
        (tmp_path / "done").touch()
        assert job.result(timeout_s=PATIENCE_S)
        with start_node(tmp_path, "--name", "other", "--agent", "app", "--hang-timeout-s", "3") as other:
            other.event("banner")
            soon(lambda: mesh.remote("whoami")()[0].endswith("other"), "the other node gets no calls")
            assert_hung(mesh.remote("on_loop").spawn("sleep"), "time.sleep(1000)")


@pytest.mark.slow
def test_by_default_a_validator_that_hangs_fails_only_its_job(tmp_path: Path) -> None:
    with serving(tmp_path, more_code=f"{DEFAULT_MODE}\nhang_watchdog.MAX_BLOCK_S = 1") as (_, mesh):
        assert_hung(mesh.remote("validated").spawn({"how": "sleep"}), "time.sleep(1000)")
        assert mesh.remote("validated").spawn({"how": "fine"}).result(timeout_s=PATIENCE_S) == "fine"


@pytest.mark.slow
def test_a_blocked_loop_alone_does_not_exceed_the_busy_limit(tmp_path: Path) -> None:
    with serving(tmp_path, "--hang-timeout-s", "100", more_code=DEFAULT_MODE) as (_, mesh):
        assert mesh.remote("busy_limit_after_late_timer")() == 110


@pytest.mark.slow
def test_a_program_that_the_node_executes_inherits_no_timer(tmp_path: Path) -> None:
    with serving(tmp_path, more_code=DEFAULT_MODE) as (_, mesh):
        with pytest.raises(zmesh.NetworkError):
            mesh.remote("execute")()
        soon(lambda: notes(tmp_path), "the program does not run")
        assert notes(tmp_path) == ["(0.0, 0.0)"]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("--worker-memory-limit 2G", "needs --workers"),
        ("--workers 1 --worker-memory-limit 512", "add a unit"),
        ("--hang-timeout-s=-1", "0 for no limit"),
    ],
)
def test_invalid_limits_are_refused(tmp_path: Path, arguments: str, complaint: str) -> None:
    ended = run_here("zmesh-node", "--agent", "app", *arguments.split(), home=tmp_path)
    assert ended.returncode == 2
    assert complaint in ended.stderr.decode()


def test_every_active_thread_of_the_user_is_a_suspect_unless_the_thread_is_known() -> None:
    dump = (
        b'Thread 0x1:\n  File "/caf\\xe9.py", line 3 in parse\n\n'
        b'Thread 0x2:\n  File "/lib/threading.py", line 1 in wait\n  File "/app.py", line 9 in monitor\n\n'
        b'Current thread 0x3:\n  File "<string>", line 1 in main\n'
    )
    assert suspect_stacks(dump, is_thread_known=False) == [[("/café.py", 3, "parse", "")]]
    assert [stack[0][2] for stack in suspect_stacks(dump, is_thread_known=True)] == ["main"]
