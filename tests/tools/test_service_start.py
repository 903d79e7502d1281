"""``zmesh-node`` as init systems and small boards start it: with closed streams, or before the clock is set."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zmesh
from tests.support import python_path
from tests.tools.programs import (
    PATIENCE_S,
    ROOT,
    Program,
    command,
    config_of,
    environment,
    node_here,
    run_here,
    slow,
    soon,
    start_node,
)
from tests.tools.workers.applications import write_app

REPORTS_STREAMS = """
    import subprocess, sys

    @zmesh.lifespan
    async def report(network):
        print("stray output")
        print("stray error \\udcff", file=sys.stderr)
        sys.__stderr__.flush()
        subprocess.run("exec 3<&0 && echo stray && echo stray >&2", shell=True, check=True)
        note("started")
        yield
"""
# The wall clock of every process is in 1970 while the file "unset" exists in its working directory.
BOARD_CLOCK = """
import os, time
real_ns = time.time_ns
time.time_ns = lambda: time.monotonic_ns() if os.path.exists("unset") else real_ns()
time.time = lambda: time.time_ns() / 1e9
"""
WORKER = ("--agent", "app", "--workers", "1")


@pytest.mark.skipif(sys.platform != "linux", reason="reads the descriptors of other processes")
@pytest.mark.parametrize(
    ("closed", "arguments"),
    [
        ((0, 1, 2), WORKER),
        *slow(((0, 1, 2), ("--agent", "app")), ((0,), WORKER), ((1,), WORKER), ((2,), WORKER)),
    ],
)
def test_a_node_with_closed_streams_serves_and_keeps_their_descriptors_free(
    tmp_path: Path, closed: tuple[int, ...], arguments: tuple[str, ...]
) -> None:
    write_app(tmp_path, REPORTS_STREAMS)
    script = 'exec "$@" ' + " ".join(f"{descriptor}>&-" for descriptor in closed)
    with Program(["sh", "-c", script, "-", *command("zmesh-node", *arguments)], home=tmp_path) as node:
        soon((tmp_path / "notes.txt").exists, "the application does not start")
        called = run_here("zmesh", "call", "whoami", "--timeout", str(PATIENCE_S), home=tmp_path)
        assert called.returncode == 0, called.stderr
        targets = {os.readlink(f"/proc/{pid}/fd/{descriptor}") for pid in node.session() for descriptor in closed}
        assert targets == {os.devnull}
        node.signal(signal.SIGTERM)
        assert node.wait()[0] == 0


def boot_in_1970(home: Path) -> dict[str, str]:
    """The variables of a process whose clock is wrong until the test removes the file "unset"."""
    (home / "clock").mkdir(parents=True)
    (home / "clock" / "sitecustomize.py").write_text(BOARD_CLOCK, encoding="utf-8")
    (home / "unset").touch()
    return {"PYTHONPATH": os.pathsep.join([str(home / "clock"), python_path(ROOT)])}


@pytest.mark.parametrize("arguments", [(), pytest.param(WORKER, marks=pytest.mark.slow)])
def test_a_node_waits_for_its_clock_and_tells_systemd(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    write_app(tmp_path)
    node_here(tmp_path).stop()
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.settimeout(PATIENCE_S)
        with start_node(tmp_path, *arguments, more=boot_in_1970(tmp_path) | {"NOTIFY_SOCKET": address}) as node:
            assert "is not valid for another" in node.event("waiting_for_clock")["text"]
            assert systemd.recv(1000).startswith(b"STATUS=waiting for the clock to be set")
            assert [systemd.recv(100), systemd.recv(100)] == [b"EXTEND_TIMEOUT_USEC=90000000"] * 2

            (tmp_path / "unset").unlink()
            notices = list(iter(lambda: systemd.recv(100), b"READY=1"))
            assert notices[-1] == b"STATUS="
            node.event("banner")
            assert [event["event"] for event in node.events].count("waiting_for_clock") == 1


@pytest.mark.parametrize("signum", [signal.SIGTERM, *slow(signal.SIGINT)])
def test_a_node_that_waits_for_its_clock_stops_gracefully(tmp_path: Path, signum: signal.Signals) -> None:
    write_app(tmp_path)
    node_here(tmp_path).stop()
    with start_node(tmp_path, *WORKER, more=boot_in_1970(tmp_path)) as node:
        node.event("waiting_for_clock")
        node.signal(signum)
        assert node.wait() == (0, "")


@pytest.mark.parametrize("name", ["doctor", "ready"])
def test_commands_blame_an_early_clock_for_the_missing_node(tmp_path: Path, name: str) -> None:
    node_here(tmp_path).stop()
    variables = environment(tmp_path, boot_in_1970(tmp_path))
    ended = subprocess.run(
        command("zmesh", name), env=variables, cwd=tmp_path, capture_output=True, timeout=PATIENCE_S, check=False
    )
    assert ended.returncode != 0
    assert b"is not valid for another" in ended.stdout + ended.stderr
    assert b"start 'zmesh-node'" not in ended.stdout + ended.stderr


@pytest.mark.parametrize("is_first_start", [False, *slow(True)])
def test_a_board_with_a_join_string_joins_when_its_clock_is_set(tmp_path: Path, is_first_start: bool) -> None:
    board = tmp_path / "board"
    with node_here(tmp_path / "desk", "--name", "desk") as desk:
        arguments = ("--name", "board", "--join", desk.invite())
        if not is_first_start:
            node_here(board, *arguments).stop()
        with start_node(board, *arguments, more=boot_in_1970(board)) as node:
            node.event("waiting_for_clock")
            (board / "unset").unlink()
            assert node.event("banner")["mesh_id"] == desk.event("banner")["mesh_id"]


def test_a_program_gets_an_error_instead_of_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node_here(tmp_path).stop()
    monkeypatch.setattr(time, "time_ns", time.monotonic_ns)
    with pytest.raises(zmesh.KeystoreError, match="is not valid for another"):
        asyncio.run(zmesh.AgentNetwork(config_of(tmp_path)).join_network())
