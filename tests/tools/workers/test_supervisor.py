"""``zmesh-node --workers``, with real processes."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from tests.tools.programs import PATIENCE_S, Program, command, run_here, run_via_node, soon, start_node
from tests.tools.workers.applications import (
    call,
    events,
    impatient_supervisor,
    is_running,
    notes,
    parent_of,
    supervisor,
    wait_until_gone,
    write_app,
)
from zmesh.base.config import NAME_PATTERN
from zmesh.tools.shutdown_watchdog import STOP_MARGIN_S
from zmesh.tools.workers.names import worker_prefix
from zmesh.tools.workers.pool import KILL_MARGIN_S
from zmesh.tools.workers.reloader import source_directories
from zmesh.tools.workers.supervisor import STABLE_S, backoff_s

HANG = """
async def hang():
    note("hanging")
    await until("never")
"""
HELD = """
@zmesh.function
async def held() -> str:
    note("began")
    await until("go")
    return "finished"
"""


def test_workers_serve_the_module_and_a_killed_one_is_restarted(tmp_path: Path) -> None:
    write_app(tmp_path, "note(os.getpid())")
    with supervisor(tmp_path, 2) as node:
        assert node.event("banner")["workers"] == ["desk/worker-1", "desk/worker-2"]
        pids = {event["node_id"]: event["pid"] for event in events(node, "worker_started")}
        assert sorted(map(int, notes(tmp_path))) == sorted(pids.values())  # no other process imports the module
        name, pid, _ = call(tmp_path, "whoami")
        assert pids[name] == pid

        os.kill(pid, signal.SIGKILL)
        assert node.event("worker_exited", node_id=name, pid=pid)["reason"] == "was killed by SIGKILL"
        restarted = events(node, "worker_started", 3)[-1]
        assert restarted["node_id"] == name
        soon(lambda: call(tmp_path, "whoami")[1] == restarted["pid"], "the new worker gets no call")

        node.signal(signal.SIGTERM)
        assert node.wait()[0] == 0
    assert not any(is_running(int(pid)) for pid in notes(tmp_path))


def test_backoff_doubles_from_half_a_second_to_30_seconds() -> None:
    assert [backoff_s(exits) for exits in (1, 2, 3, 6, 7, 10_000)] == [0.5, 1.0, 2.0, 16.0, 30.0, 30.0]


def test_the_times_that_other_tests_shorten_are_as_documented() -> None:
    assert (STABLE_S, STOP_MARGIN_S, KILL_MARGIN_S) == (30.0, 20.0, 22.0)


@pytest.mark.slow
@pytest.mark.parametrize(("stable_s", "last_delay_s"), [(0.1, 0.5), (600.0, 1.0)], ids=["stable", "too short"])
def test_backoff_is_reset_when_a_worker_has_served_for_long_enough(
    tmp_path: Path, stable_s: float, last_delay_s: float
) -> None:
    def has_crash_loop() -> bool:
        return b"crash loop" in run_via_node("doctor", home=tmp_path).stdout

    failing_once = """
    @zmesh.lifespan
    async def lifespan(network):
        if not os.path.exists("notes.txt"):
            note("failing")
            raise OSError("the database is down")
        await until("go")
        yield
    """
    write_app(tmp_path, failing_once)
    with impatient_supervisor(tmp_path, STABLE_S=stable_s, CRASH_LOOP_EXITS=1) as node:
        node.event("incident", kind="worker_crash_loop")
        assert has_crash_loop()
        (tmp_path / "go").touch()
        pid = node.event("worker_started")["pid"]
        soon(lambda: has_crash_loop() == (stable_s > PATIENCE_S), "the crash loop does not end")
        os.kill(pid, signal.SIGKILL)
        assert [event["restart_in_s"] for event in events(node, "worker_exited", 2)] == [0.5, last_delay_s]


@pytest.mark.slow
def test_a_worker_that_does_not_stop_is_killed_after_its_grace_period(tmp_path: Path) -> None:
    write_app(tmp_path)
    with impatient_supervisor(tmp_path, "--grace-period-s", "0.5", KILL_MARGIN_S=0.25) as node:
        pid = node.event("worker_started")["pid"]
        os.kill(pid, signal.SIGSTOP)
        node.signal(signal.SIGTERM)
        assert node.event("worker_stopped", pid=pid)["reason"] == "did not stop within 0.75 s: killed"
        assert node.wait()[0] == 0
        assert not is_running(pid)


@pytest.mark.slow
def test_a_worker_that_is_still_importing_is_stopped_without_waiting(tmp_path: Path) -> None:
    write_app(tmp_path, "note(os.getpid())\ntime.sleep(1000)")
    with impatient_supervisor(tmp_path, HURRIED_STOP_S=1000.0) as node:
        (pid,) = soon(lambda: notes(tmp_path), "the import does not begin")
        node.signal(signal.SIGTERM)
        assert node.wait() == (0, "")
        assert not is_running(int(pid))


@pytest.mark.slow
def test_a_rolling_restart_waits_for_the_health_check_of_the_new_worker(tmp_path: Path) -> None:
    warming_up = """
    def is_warm():
        note(VERSION)
        return VERSION == 1 or os.path.exists("go")

    class Model:
        health = zmesh.HealthCheck(is_warm, interval_s=0.05, timeout_s=60.0)

        @zmesh.function
        def predict(self) -> int:
            return VERSION

    model = Model()
    """
    write_app(tmp_path, warming_up)
    with supervisor(tmp_path, 1) as node:
        old = node.event("worker_started")["pid"]
        write_app(tmp_path, warming_up, version=2)
        node.signal(signal.SIGHUP)
        soon(lambda: notes(tmp_path).count("2") >= 30, "the new worker is not checked")
        assert call(tmp_path, "predict") == 1
        assert [event["pid"] for event in events(node, "worker_started")] == [old]
        (tmp_path / "go").touch()
        node.event("workers_restarted")
        assert call(tmp_path, "predict") == 2


def test_the_workers_of_two_supervisors_have_different_valid_names() -> None:
    supervisors = ["desk", "desk/2", "desk/" + "a" * 31, "desk/" + "a" * 30 + "b"]
    names = [f"{worker_prefix(each)}257" for each in supervisors]
    assert names[:2] == ["desk/worker-257", "desk/2-worker-257"]
    assert len(set(names)) == len(names)
    assert all(NAME_PATTERN.fullmatch(name) for name in names)


@pytest.mark.slow
def test_a_crash_loop_is_a_problem_until_a_restart_brings_working_code(tmp_path: Path) -> None:
    failing = """
    @zmesh.lifespan
    async def lifespan(network):
        raise ConnectionError("no database")
        yield
    """
    write_app(tmp_path, failing)
    with supervisor(tmp_path, 1) as node:
        assert "no database" in node.event("incident", kind="worker_crash_loop", source="desk/worker-1")["reason"]
        assert [event["restart_in_s"] for event in events(node, "worker_exited")[:3]] == [0.5, 1.0, 2.0]
        doctor = run_via_node("doctor", home=tmp_path)
        assert doctor.returncode == 1
        assert b"crash loop" in doctor.stdout
        unready = run_via_node("ready", home=tmp_path)
        assert (unready.returncode, b"0 of 1 workers are serving" in unready.stderr) == (1, True)

        write_app(tmp_path, version=2)
        node.signal(signal.SIGHUP)
        node.event("workers_restarted")
        assert b"crash loop" not in run_via_node("doctor", home=tmp_path).stdout
        assert run_via_node("ready", home=tmp_path).returncode == 0
        node.signal(signal.SIGTERM)
        assert node.wait()[1].count('raise ConnectionError("no database")') in (1, 2)  # not once for each exit


@pytest.mark.slow
def test_a_module_that_cannot_be_imported_ends_the_first_start_with_one_traceback(tmp_path: Path) -> None:
    write_app(tmp_path, "{}['weights']")
    with supervisor(tmp_path, 3) as node:
        code, errors = node.wait()
    assert code == 2
    assert errors.count("Traceback") == 1
    assert "app.py" in errors.splitlines()[1]
    assert errors.splitlines()[-1].startswith("zmesh-node: --agent app: importing app raised KeyError: 'weights'")


@pytest.mark.slow
def test_workers_end_when_their_supervisor_is_killed_even_if_they_are_blocked(tmp_path: Path) -> None:
    blocking = """
    @zmesh.lifespan
    async def lifespan(network):
        yield
        note("shut down")

    @zmesh.function
    async def block() -> None:
        note("blocked")
        time.sleep(1000)
    """
    write_app(tmp_path, blocking)
    with supervisor(tmp_path, 2) as node:
        pids = [event["pid"] for event in events(node, "worker_started", 2)]
        pids.append(parent_of(pids[0]))
        with Program(command("zmesh", "call", "block", "--timeout", "60"), home=tmp_path):
            soon(lambda: notes(tmp_path), "the call does not start")
            node.signal(signal.SIGKILL)
            for pid in pids:
                wait_until_gone(pid)
    assert notes(tmp_path) == ["blocked", "shut down"]


@pytest.mark.slow
def test_a_failed_worker_is_restarted_although_a_thread_of_its_code_still_runs(tmp_path: Path) -> None:
    failing_once = """
    import threading

    @zmesh.lifespan
    async def lifespan(network):
        if not os.path.exists("notes.txt"):
            note("failing")
            threading.Thread(target=time.sleep, args=(1000,), daemon=False).start()
            raise OSError("the database is down")
        yield
    """
    write_app(tmp_path, failing_once)
    with supervisor(tmp_path, 1) as node:
        failed = node.event("worker_exited")
        assert "the database is down" in failed["reason"]
        assert failed["reason"].startswith("failed to start: ")
        assert node.event("worker_started")["pid"] != failed["pid"]


@pytest.mark.slow
def test_workers_outlive_the_fork_server_and_a_new_one_is_started(tmp_path: Path) -> None:
    write_app(tmp_path)
    with supervisor(tmp_path, 1) as node:
        pid = node.event("worker_started")["pid"]
        fork_server = parent_of(pid)
        os.kill(fork_server, signal.SIGKILL)
        wait_until_gone(fork_server)
        assert call(tmp_path, "whoami")[1] == pid
        os.kill(pid, signal.SIGKILL)
        assert events(node, "worker_started", 2)[-1]["pid"] != pid


@pytest.mark.slow
def test_old_workers_stay_if_the_new_code_fails_to_start(tmp_path: Path) -> None:
    write_app(tmp_path)
    with supervisor(tmp_path, 1) as node:
        old = node.event("worker_started")["pid"]
        write_app(tmp_path, "@zmesh.lifespan\nasync def lifespan(network):\n    yield {}['weights']", version=2)
        node.signal(signal.SIGHUP)
        assert "KeyError: 'weights'" in node.event("incident", kind="worker_restart_failed")["reason"]
        assert call(tmp_path, "whoami")[1:] == [old, 1]
        assert b"the old workers keep running" in run_via_node("doctor", home=tmp_path).stdout

        write_app(tmp_path, "@zmesh.lifespan\nasync def lifespan(network):\n    yield await hang()" + HANG, version=3)
        node.signal(signal.SIGHUP)
        soon(lambda: notes(tmp_path), "the new worker does not start")
        write_app(tmp_path, version=4)
        node.signal(signal.SIGHUP)  # it replaces the restart that hangs
        node.event("workers_restarted")
        assert call(tmp_path, "whoami")[2] == 4
        assert b"the old workers keep running" not in run_via_node("doctor", home=tmp_path).stdout


@pytest.mark.slow
def test_a_durable_message_in_the_journal_of_a_worker_is_sent_after_a_rolling_restart(tmp_path: Path) -> None:
    sending = """
    @zmesh.function
    async def post(context: zmesh.Context) -> None:
        agent = await context.network.register_agent()
        await agent.send(77, b"kept", durable=True)
    """
    write_app(tmp_path, sending)
    with supervisor(tmp_path, 1) as node:
        node.event("banner")
        call(tmp_path, "post")
        node.signal(signal.SIGHUP)
        node.event("workers_restarted")
        assert call(tmp_path, "whoami")[0] == "desk/worker-1"
        with Program(command("zmesh", "listen", "--id", "77", "--json"), home=tmp_path) as listener:
            listener.event("message", payload="kept")


FIXED = """
class Fixed:
    agent_id = 7
    def handle(self, message):
        return str(VERSION).encode()
"""


@pytest.mark.slow
def test_an_agent_with_a_fixed_id_never_runs_twice(tmp_path: Path) -> None:
    write_app(tmp_path, FIXED)
    with start_node(tmp_path, "--agent", "app:Fixed", "--workers", "2") as node:
        code, errors = node.wait()
    assert (code, "agent_id 7 can exist only once" in errors) == (2, True)
    with start_node(tmp_path, "--agent", "app:Fixed", "--workers", "1") as node:
        node.event("banner")
        write_app(tmp_path, FIXED, version=2)
        node.signal(signal.SIGHUP)
        events(node, "worker_started", 2)
        order = [event["event"] for event in node.events if event["event"].startswith("worker_")]
        assert order == ["worker_started", "worker_stopped", "worker_started"]
        assert node.type("request 7 version")["payload"] == "2"


@pytest.mark.slow
def test_reload_follows_the_source_and_survives_a_syntax_error(tmp_path: Path) -> None:
    def serves(version: int) -> bool:  # calls may fail while the workers reload
        ended = run_via_node("call", "--json", "whoami", home=tmp_path)
        return ended.returncode == 0 and json.loads(ended.stdout)["result"][2] == version

    write_app(tmp_path, "def broken(")
    with start_node(tmp_path, "--agent", "app", "--reload") as node:
        node.error("SyntaxError")
        write_app(tmp_path, version=2)
        soon(lambda: serves(2), "the corrected code does not start")
        write_app(tmp_path, version=3)
        soon(lambda: serves(3), "the changed code does not start")
        seen = len(node.events)
        write_app(tmp_path, "def broken(", version=4)
        assert "SyntaxError" in node.expect(lambda event: event.get("kind") == "worker_restart_failed", seen)["reason"]
        soon(lambda: serves(3), "the old code does not stay")


@pytest.mark.slow
def test_a_second_edit_in_the_same_second_is_not_hidden_by_cached_bytecode(tmp_path: Path) -> None:
    def edit(version: int) -> None:
        write_app(tmp_path, version=version)
        os.utime(tmp_path / "app.py", (4_000_000_000, 4_000_000_000))  # "just now", however slow the machine is

    edit(1)
    with supervisor(tmp_path, 1, more={"PYTHONDONTWRITEBYTECODE": ""}) as node:
        node.event("banner")
        edit(2)
        os.kill(node.event("worker_started")["pid"], signal.SIGKILL)
        events(node, "worker_started", 2)
        assert call(tmp_path, "whoami")[2] == 2


def test_reload_watches_the_working_directory_and_the_modules_outside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for directory in ("project/inner", "scripts", "installed/shop"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "installed/shop/__init__.py").write_text("raise SystemExit", encoding="utf-8")
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "installed")
    found = source_directories(["inner/app.py", f"{tmp_path}/scripts/app.py:Model", "shop.orders", "missing"])
    assert found == [tmp_path / "project", tmp_path / "scripts", tmp_path / "installed/shop"]


@pytest.mark.slow
def test_draining_the_supervisor_drains_its_workers(tmp_path: Path) -> None:
    def statuses() -> set[str]:
        listed = run_via_node("members", "--json", home=tmp_path).stdout.splitlines()
        return {json.loads(line)["status"] for line in listed}

    write_app(tmp_path, HELD)
    with supervisor(tmp_path, 2) as node:
        node.event("banner")
        with Program(command("zmesh", "call", "held", "--json", "--timeout", "60"), home=tmp_path) as caller:
            soon(lambda: notes(tmp_path), "the call does not start")
            assert run_via_node("drain", "--timeout", "2", home=tmp_path).returncode != 0
            (tmp_path / "go").touch()
            assert run_via_node("drain", "--timeout", "60", home=tmp_path).returncode == 0
            assert caller.event("result")["result"] == "finished"
        soon(lambda: statuses() == {"maintenance"}, "the workers are not in maintenance")
        node.type("maintenance off")
        soon(lambda: statuses() == {"active"}, "the workers stay in maintenance")


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_to_all_processes_lets_a_running_call_finish(tmp_path: Path, signum: signal.Signals) -> None:
    write_app(tmp_path, HELD)
    with supervisor(tmp_path, 1, "--grace-period-s", "600") as node:
        worker = node.event("worker_started")["pid"]
        with Program(command("zmesh", "call", "held", "--json", "--timeout", "60"), home=tmp_path) as caller:
            soon(lambda: notes(tmp_path), "the call does not start")
            os.killpg(os.getpgid(worker), signum)
            soon(lambda: b"maintenance" in run_via_node("members", home=tmp_path).stdout, "the worker does not drain")
            (tmp_path / "go").touch()
            assert caller.event("result")["result"] == "finished"
        assert node.wait() == (0, "")


@pytest.mark.slow
def test_workers_never_vote(tmp_path: Path) -> None:
    write_app(
        tmp_path,
        "@zmesh.function\ndef voter(context: zmesh.Context) -> object:\n    return context.network.config.voter",
    )
    with supervisor(tmp_path, 1, "--voter") as node:
        node.event("banner")
        assert call(tmp_path, "voter") is False


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--workers", "2"], "--workers has no effect without --agent"),
        (["--reload"], "--reload has no effect without --agent"),
        (["--agent", "app", "--workers", "0"], "--workers is '0'"),
        (["--agent", "app", "--workers", "257"], "at most 256"),
        (["--agent", "app", "--grace-period-s", "soon"], "--grace-period-s is 'soon'"),
    ],
)
def test_wrong_options_are_refused_before_the_node_joins(tmp_path: Path, arguments: list[str], text: str) -> None:
    ended = run_here("zmesh-node", *arguments, home=tmp_path)
    assert (ended.returncode, text in ended.stderr.decode()) == (2, True)
    assert not (tmp_path / "default").exists()
