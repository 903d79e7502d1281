"""No call fails while SIGHUP replaces the workers."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import httpx
import pytest

import zmesh
from perf.harness.servers import free_port
from tests.tools.programs import PATIENCE_S, Program, config_of, soon
from tests.tools.workers.applications import events, is_running, notes, supervisor, write_app

WEB = """
import contextlib, os
import fastapi, zmesh

mesh = zmesh.AsyncClient()

@contextlib.asynccontextmanager
async def lifespan(app):
    async with mesh:
        with open("notes.txt", "a") as file:
            file.write(f"{os.getpid()}\\n")
        yield

app = fastapi.FastAPI(lifespan=lifespan)

@app.get("/")
async def index():
    return await mesh.remote("whoami", timeout_s=60)(pause_s=0.05)
"""
CALLERS = 8


async def call_during_a_restart(node: Program, home: Path, call: Callable[[], Awaitable[Any]]) -> None:
    """Call without a pause from before SIGHUP until both new workers have answered. A failed call fails the test."""
    answers: list[tuple[int, int]] = []  # process and version

    def has_finished() -> bool:
        new = {pid for pid, version in answers if version == 2}
        return len(new) == 2 and bool(events(node, "workers_restarted"))

    async def keep_calling() -> None:
        while not has_finished():
            _, pid, version = await call()
            answers.append((pid, version))
            if len(answers) == 2 * CALLERS:
                write_app(home, version=2)
                node.signal(signal.SIGHUP)

    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as group:
        for _ in range(CALLERS):
            group.create_task(keep_calling())

    order = [event["event"] for event in node.events if event["event"].startswith("worker_")]
    assert order[2:] == ["worker_started", "worker_stopped"] * 2
    old = [event["pid"] for event in events(node, "worker_started")[:2]]
    assert {pid for pid, version in answers if version == 1} <= set(old)
    assert not any(map(is_running, old))


def test_sighup_replaces_the_workers_one_at_a_time_without_a_failed_call(tmp_path: Path) -> None:
    async def main(node: Program) -> None:
        async with zmesh.AgentNetwork(config_of(tmp_path)) as network:
            whoami = network.remote("whoami", timeout_s=PATIENCE_S)
            await call_during_a_restart(node, tmp_path, lambda: whoami(pause_s=0.05))

    write_app(tmp_path)
    with supervisor(tmp_path, 2) as node:
        node.event("banner")
        asyncio.run(main(node))


@pytest.mark.slow
def test_fastapi_under_uvicorn_with_8_workers_keeps_answering_through_a_rolling_restart(tmp_path: Path) -> None:
    async def main(node: Program) -> None:
        new_connections = httpx.Limits(max_keepalive_connections=0)  # so that the requests reach all web workers
        async with httpx.AsyncClient(timeout=PATIENCE_S, limits=new_connections, trust_env=False) as client:

            async def get() -> Any:
                return (await client.get(f"http://127.0.0.1:{port}/")).raise_for_status().json()

            await call_during_a_restart(node, tmp_path, get)

    write_app(tmp_path)
    (tmp_path / "web.py").write_text(WEB, encoding="utf-8")
    port = free_port()
    uvicorn = [sys.executable, "-m", "uvicorn", "web:app", "--port", str(port), "--workers", "8", "--no-access-log"]
    with supervisor(tmp_path, 2) as node:
        node.event("banner")
        with Program([*uvicorn, "--timeout-worker-healthcheck", "90"], home=tmp_path) as web:
            soon(lambda: len(notes(tmp_path)) == 8, "uvicorn does not start its workers")
            web.error("Application startup complete")
            soon(lambda: accepts_connections(port), "uvicorn does not listen")
            asyncio.run(main(node))
        joined = {event["node"]["node_id"] for event in events(node, "node_joined")}
        assert all(name.startswith("desk/worker-") for name in joined)  # the web workers are attached clients


def accepts_connections(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
