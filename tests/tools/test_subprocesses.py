"""The subprocesses of served code end with their worker or node, and a node can be process 1."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.programs import PATIENCE_S, Program, Terminal, slow, soon, start_node
from tests.tools.test_store_process import pids
from tests.tools.workers.applications import (
    call,
    events,
    is_running,
    notes,
    parent_of,
    supervisor,
    wait_until_gone,
    write_app,
)
from zmesh.base.system import process_parents

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="leftover subprocesses are terminated only on Linux")

CHILDREN = """
import multiprocessing, subprocess

def shell(script, **options):
    return int(subprocess.Popen(script, shell=True, stdout=subprocess.PIPE, **options).stdout.readline())

def start_children() -> list[int]:
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(200,), daemon=True)
    forked.start()
    return [
        forked.pid,
        shell("sleep 200 & echo $!", process_group=0, env={}),
        shell("trap '' TERM; echo $$; exec sleep 200", process_group=0),
        shell("trap 'sleep 0.1; echo >> tidied; exit' TERM; sleep 200 & echo $!; wait", process_group=0),
    ]
"""
GUARDED = f"""
import os, time
from zmesh.tools.subprocesses import start_subprocess_guard
start_subprocess_guard()
{CHILDREN}
print("daemon", shell("sleep 200 >/dev/null 2>&1 & echo $!", start_new_session=True))
print("started", os.getpid(), *start_children(), flush=True)
input()
"""
AS_PROCESS_1 = [
    *("unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *(sys.executable, "-c", "from zmesh.tools.start import zmesh_node; raise SystemExit(zmesh_node())"),
]


def children_of(pid: int) -> list[int]:
    return [child for child, parent in process_parents().items() if parent == pid]


@pytest.mark.parametrize("end", ["kill", *slow("exit", "kill the group")])
def test_descendants_end_with_their_process_unless_they_have_left_its_session(tmp_path: Path, end: str) -> None:
    program = [sys.executable, "-c", GUARDED]
    with Program(program, home=tmp_path) as ending, Program(program, home=tmp_path) as other:
        owner, *children = map(int, ending.line("started").split()[1:])
        strangers = list(map(int, other.line("started").split()[1:]))
        daemons = [int(each.line("daemon").split()[1]) for each in (ending, other)]
        if end == "exit":
            ending.write("")
        else:
            os.kill(owner if end == "kill" else -owner, signal.SIGKILL)
        for pid in children:
            wait_until_gone(pid)
        assert (tmp_path / "tidied").exists()
        survivors = list(filter(is_running, strangers + daemons))
        for pid in daemons:
            os.kill(pid, signal.SIGKILL)
        assert survivors == strangers + daemons


@pytest.mark.slow
def test_a_node_has_only_the_children_of_its_code(tmp_path: Path) -> None:
    write_app(tmp_path, "@zmesh.function(durable=True)\ndef job() -> None: ...")
    with start_node(tmp_path, "--name", "desk", "--agent", "app") as node:
        node.event("banner")
        soon(lambda: "desk/store" in pids(tmp_path), "no store node has started")
        assert children_of(call(tmp_path, "whoami")[1]) == []  # or a loop over os.wait() would never end


def test_the_guard_is_no_child_and_ends_with_a_process_that_has_no_subprocesses() -> None:
    source = """if True:
        import os
        from zmesh.base.system import process_parents
        from zmesh.tools.subprocesses import start_subprocess_guard
        start_subprocess_guard()
        print(list(process_parents().values()).count(os.getpid()))
    """
    # The guard shares the standard error, so this also waits for the guard.
    output = subprocess.check_output([sys.executable, "-c", source], stderr=subprocess.STDOUT, timeout=PATIENCE_S)
    assert output == b"0\n"


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("--workers", "1")], ids=["plain", "without its fork server"])
def test_the_subprocesses_of_a_killed_worker_end(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    write_app(tmp_path, f"{CHILDREN}\nstart_children = zmesh.function(start_children)")
    with start_node(tmp_path, "--agent", "app", *arguments) as node:
        node.event("banner")
        children = call(tmp_path, "start_children")
        worker = call(tmp_path, "whoami")[1]
        if arguments:
            os.kill(parent_of(worker), signal.SIGKILL)
        assert all(map(is_running, children))
        os.kill(worker, signal.SIGKILL)
        for pid in children:
            wait_until_gone(pid)


@pytest.mark.system
def test_process_1_reaps_orphans_and_keeps_exit_codes_the_prompt_and_ctrl_c(tmp_path: Path) -> None:
    orphaning = """
    import subprocess
    ended = subprocess.run("sleep 0.1 & echo $!; exit 7", shell=True, capture_output=True)
    while os.path.exists(f"/proc/{int(ended.stdout)}"):
        time.sleep(0.01)
    note(ended.returncode)
    """
    write_app(tmp_path, orphaning)
    terminal = Terminal([*AS_PROCESS_1, "--agent", "app"], home=tmp_path)
    try:
        terminal.expect("zmesh> ")
        terminal.type("\x03")
        terminal.expect("left the mesh")
        assert terminal.wait() == 0
    finally:
        terminal.close()
    assert notes(tmp_path) == ["7"]


@pytest.mark.system
def test_process_1_does_not_lose_a_sigterm_during_its_imports(tmp_path: Path) -> None:
    (tmp_path / "msgspec.py").write_text("print('importing', flush=True); input()", encoding="utf-8")
    with Program(["sh", "-c", 'echo pid $$; exec "$@"', "sh", *AS_PROCESS_1], home=tmp_path) as node:
        node.line("importing")
        (init,) = children_of(int(node.line("pid").split()[1]))
        os.kill(init, signal.SIGTERM)
        assert node.wait() == (128 + signal.SIGTERM, "")


@pytest.mark.slow
def test_a_busy_pool_does_not_keep_a_stopped_node_alive(tmp_path: Path) -> None:
    busy = """
    from concurrent.futures import ProcessPoolExecutor
    pool = ProcessPoolExecutor(1)

    @zmesh.function
    def occupy() -> None:
        note(pool.submit(os.getpid).result())
        pool.submit(time.sleep, 1000)
    """
    write_app(tmp_path, busy)
    with start_node(tmp_path, "--agent", "app") as node:
        node.event("banner")
        call(tmp_path, "occupy")
        node.signal(signal.SIGTERM)
        assert node.wait() == (0, "")
        assert not is_running(int(notes(tmp_path)[0]))


@pytest.mark.slow
def test_a_process_of_multiprocessing_that_has_left_the_session_survives(tmp_path: Path) -> None:
    source = """if True:
        import multiprocessing, os, time
        from zmesh.tools.subprocesses import limit_wait_for_pools
        detached = multiprocessing.Event()
        def serve(): os.setsid(); os.closerange(0, 3); detached.set(); time.sleep(200)
        (daemon := multiprocessing.Process(target=serve)).start()
        detached.wait()
        print(daemon.pid, flush=True)
        limit_wait_for_pools(7)
    """.replace("multiprocessing.", "multiprocessing.get_context('fork').")
    ended = subprocess.run([sys.executable, "-c", source], capture_output=True, timeout=PATIENCE_S, check=False)
    assert is_running(int(ended.stdout))
    os.kill(int(ended.stdout), signal.SIGKILL)
    assert ended.returncode == 7


@pytest.mark.slow
def test_a_supervisor_takes_over_from_a_killed_one_without_dialling_its_workers(tmp_path: Path) -> None:
    write_app(tmp_path)
    with supervisor(tmp_path, 2) as killed:
        killed.event("banner")
        os.kill(killed.event("worker_started")["pid"], signal.SIGSTOP)
        killed.signal(signal.SIGKILL)
        with supervisor(tmp_path, 2) as node:
            banner = node.event("banner")
            assert banner["discovery"]["bootstrap"] == "no addresses given"
            assert (len(banner["workers"]), events(node, "worker_exited")) == (2, [])
        assert "Traceback" not in killed.wait()[1]


@pytest.mark.slow
def test_a_worker_has_only_the_children_of_its_code_and_their_orphans_are_reaped(tmp_path: Path) -> None:
    write_app(tmp_path, 'os.system("sleep 200 & echo $! >> notes.txt")')
    with supervisor(tmp_path, 1) as node:
        node.event("banner")
        worker = node.event("worker_started")["pid"]
        assert children_of(worker) == []  # or a loop over os.wait() would never end
        orphan = int(notes(tmp_path)[0])
        assert parent_of(orphan) == parent_of(worker)
        os.kill(orphan, signal.SIGKILL)
        soon(lambda: not Path(f"/proc/{orphan}").exists(), "the orphan stays a zombie")
        node.signal(signal.SIGTERM)
        assert node.wait() == (0, "")
