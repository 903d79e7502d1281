"""The child process that runs the Raft replica beside ``zmesh-node --agent``."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from tests.tools.programs import Program, config_of, soon, start_node
from zmesh.security.keystore import Keystore

JOBS = """
import ctypes, os, pathlib, zmesh

@zmesh.function(durable=True)
def hold() -> None:
    pathlib.Path("holding").touch()
    ctypes.PyDLL(None).read(os.pipe()[0], ctypes.create_string_buffer(1), 1)  # PyDLL keeps the GIL
"""
FORKS = """
import threading, time

def fork_on_request() -> None:
    request = pathlib.Path("fork")
    while not request.exists():
        time.sleep(0.05)
    if os.fork() == 0:  # as a process pool does
        pathlib.Path("forked").touch()
        while request.exists():
            time.sleep(0.05)
        os._exit(0)

threading.Thread(target=fork_on_request, daemon=True).start()
"""
FUNCTIONS = """
import zmesh

@zmesh.function
def greet() -> str:
    return "hello"
"""


def start_worker(home: Path, source: str, *arguments: str) -> Program:
    (home / "app.py").write_text(source)
    worker = start_node(home, "--name", "desk", "--agent", "app", *arguments)
    worker.event("banner")
    return worker


def pids(home: Path) -> dict[str, int]:
    return {node.node_id: node.pid for node in Keystore(home, "default").running()}


def observer(home: Path) -> zmesh.AgentNetwork:
    addresses = tuple(each for node in Keystore(home, "default").running() for each in node.addresses)
    return zmesh.AgentNetwork(config_of(home, node_id="desk/observer", voter=False, bootstrap=addresses))


async def until_the_child_runs_the_replica(network: zmesh.AgentNetwork) -> None:
    def hosts() -> list[str]:
        return [record.node_id for record in network.registry.records_up() if record.replicas]

    await until(lambda: hosts() == ["desk/store"], "the store node runs the replica")


@in_loop
async def test_the_store_answers_while_a_job_holds_the_interpreter_lock(tmp_path: Path) -> None:
    with start_worker(tmp_path, JOBS):
        await until(lambda: "desk/store" in pids(tmp_path), "the store node starts before the first job")
        async with observer(tmp_path) as network:
            plan = network.state.strong("plan", timeout_s=PATIENCE_S)
            await plan.put(b"go")
            await until_the_child_runs_the_replica(network)
            await network.remote("hold").spawn()
            await until((tmp_path / "holding").exists, "the job runs")
            await plan.put(b"on")
            assert await plan.get() == b"on"


@pytest.mark.slow
@in_loop
async def test_the_store_node_starts_with_the_store_is_restarted_and_ends_with_its_parent(tmp_path: Path) -> None:
    with start_worker(tmp_path, FUNCTIONS) as worker:
        async with observer(tmp_path) as network:
            assert await network.remote("greet")() == "hello"
            assert "desk/store" not in pids(tmp_path)
            plan = network.state.strong("plan", timeout_s=PATIENCE_S)
            await plan.put(b"go")
            await until_the_child_runs_the_replica(network)
            killed = pids(tmp_path)["desk/store"]
            os.kill(killed, signal.SIGKILL)
            await until(lambda: pids(tmp_path).get("desk/store", killed) != killed, "the store node is restarted")
            await until_the_child_runs_the_replica(network)
            assert await plan.get() == b"go"
        worker.signal(signal.SIGTERM)
        code, errors = await asyncio.to_thread(worker.wait)
        assert (code, pids(tmp_path)) == (0, {})
        assert "desk/store exited with code -9" in errors + str(worker.events)


@pytest.mark.slow
def test_the_store_node_does_not_outlive_a_parent_that_is_killed(tmp_path: Path) -> None:
    with start_worker(tmp_path, JOBS) as worker:
        soon(lambda: "desk/store" in pids(tmp_path), "no store node has started")
        worker.signal(signal.SIGKILL)
        soon(lambda: not pids(tmp_path), "the store node still runs")


@pytest.mark.slow
def test_a_fork_of_the_killed_parent_does_not_keep_the_store_node_running(tmp_path: Path) -> None:
    forked = tmp_path / "forked"
    with start_worker(tmp_path, JOBS + FORKS) as worker:
        soon(lambda: "desk/store" in pids(tmp_path), "no store node has started")
        try:
            (tmp_path / "fork").touch()
            soon(forked.exists, "the parent has not forked")
            worker.signal(signal.SIGKILL)
            soon(lambda: not pids(tmp_path), "the store node still runs")
        finally:
            (tmp_path / "fork").unlink()
