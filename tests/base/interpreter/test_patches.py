"""Real processes differ from a fresh Python exactly as the tables in the manual say."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, ROOT, Program, config_of, start_node
from tests.tools.workers.applications import write_app
from zmesh.base.interpreter.patches import PatchedLoop, route_executor_calls, stopping_timer_before_exec

OBSERVED = {"PYTHONPATH": f"{Path(__file__).parent / 'observer'}{os.pathsep}{ROOT}"}
APP = """
import sitecustomize

@zmesh.function
async def in_call() -> list[str]:
    return sitecustomize.changes()

@zmesh.function(durable=True)
async def in_job() -> list[str]:
    return sitecustomize.changes()
"""
LIBRARY = """
import asyncio, json, sys, zmesh, app

async def main():
    config = zmesh.NetworkConfig(home=".", listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    async with zmesh.AgentNetwork(config) as network:
        await network.serve(app.in_call)
        await network.serve(app.in_job)
        print(json.dumps({"event": "banner"}), flush=True)
        await asyncio.Event().wait()

asyncio.new_event_loop().run_until_complete(main())
"""
NODE = {"A node or a socket pattern starts"}
PROGRAM = NODE | {"`zmesh-node` starts", "It runs your code"}


def documented(situations: set[str]) -> list[str]:
    """The names in the column "what changes" of these rows."""
    page = (ROOT / "docs/reference/platforms.md").read_text(encoding="utf-8")
    rows = [line.split(" | ") for line in page.replace("\n| ", "\n").splitlines() if " | " in line]
    assert situations <= {row[0] for row in rows}
    return sorted({name for row in rows if row[0] in situations for name in re.findall(r"`(.+?)`", row[1])})


def start(kind: str, home: Path) -> Program:
    if kind == "library":
        return Program([sys.executable, "-c", LIBRARY], home=home, more=OBSERVED)
    return start_node(home, "--agent", "app", *(["--workers", "1"] if kind == "worker" else []), more=OBSERVED)


@pytest.fixture
def default_sighup():
    """Under ``nohup``, a node inherits an ignored SIGHUP, and leaves it so."""
    inherited = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, inherited)


@pytest.mark.parametrize(
    ("kind", "situations"),
    [
        ("worker", PROGRAM | {"It is a worker", "It shows a prompt, or is a worker"}),
        ("node", PROGRAM | {"It has no workers"}),
        ("library", NODE),
    ],
    ids=["worker", "node", "library"],
)
@pytest.mark.usefixtures("default_sighup")
def test_process_changes_only_as_the_manual_says(tmp_path: Path, kind: str, situations: set[str]) -> None:
    write_app(tmp_path, APP)
    with start(kind, tmp_path) as program:
        program.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            before = mesh.remote("in_call")()
            during = mesh.remote("in_job").spawn().result(timeout_s=PATIENCE_S)
            after = mesh.remote("in_call")()
    assert before == documented(situations)
    assert during == documented(situations | {"A job has started", "A job is running"})
    assert after == documented(situations | {"A job has started"})


def test_exec_is_restored_when_the_timer_is_gone() -> None:
    before = os.execv, os.execve
    with stopping_timer_before_exec():
        signal.setitimer(signal.ITIMER_VIRTUAL, 1000)
        with pytest.raises(FileNotFoundError):
            os.execve(Path(__file__).with_name("missing"), ["missing"], {})
    assert signal.setitimer(signal.ITIMER_VIRTUAL, 0) == (0, 0)
    assert (os.execv, os.execve) == before


def test_worker_and_its_jobs_share_one_wrapper_of_run_in_executor() -> None:
    class Hooks:
        call_at = call_later = create_future = None

        def __call__(self) -> None:
            """A task factory must be callable."""

        def run_in_executor(self, submit, *arguments):
            return "job", submit(*arguments)

    loop = asyncio.new_event_loop()
    route_executor_calls(loop, lambda _executor, function, *arguments: ("worker", function(*arguments)))
    wrapper = loop.run_in_executor
    for _ in range(2):
        patch = PatchedLoop(loop, Hooks())
        assert loop.run_in_executor is wrapper
        assert loop.run_in_executor(None, abs, -1) == ("job", ("worker", 1))
        patch.restore()
        assert loop.run_in_executor(None, abs, -1) == ("worker", 1)
    loop.close()
