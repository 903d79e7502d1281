"""What the tests of supervised workers share: a module to serve, and ways to watch its processes."""

from __future__ import annotations

import json
import os
import sys
import textwrap
from pathlib import Path
from typing import Any

from tests.tools.programs import Event, Program, Running, run_via_node, soon, start_node

HEAD = """\
import asyncio, os, pathlib, time
import zmesh

def note(text):
    with open("notes.txt", "a") as file:
        file.write(f"{text}\\n")

async def until(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.01)

@zmesh.function
async def whoami(context: zmesh.Context, pause_s: float = 0.0) -> tuple[str, int, int]:
    await asyncio.sleep(pause_s)
    return context.network.node_id, os.getpid(), VERSION
"""


def write_app(home: Path, source: str = "", version: int = 1) -> None:
    """Replace ``app.py`` in one step, as an editor does."""
    draft = home / "app.draft"
    draft.write_text(f"{HEAD}\nVERSION = {version}\n{textwrap.dedent(source)}", encoding="utf-8")
    draft.replace(home / "app.py")


def supervisor(home: Path, workers: int, *arguments: str, more: dict[str, str] | None = None) -> Program:
    return start_node(home, "--name", "desk", "--agent", "app", "--workers", str(workers), *arguments, more=more)


def impatient_supervisor(home: Path, *arguments: str, **constants: float) -> Program:
    """A supervisor of one worker with shorter times: its processes are real, so the clock cannot be virtual."""
    program = (
        "import sys; from zmesh.tools import node; from zmesh.tools.workers import pool, supervisor; "
        f"vars(pool).update({constants!r}); vars(supervisor).update({constants!r}); sys.exit(node.main())"
    )
    options = ["--json", "--name", "desk", "--agent", "app", "--workers", "1", *arguments]
    return Program([sys.executable, "-c", program, *options], home=home)


def notes(home: Path) -> list[str]:
    path = home / "notes.txt"
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def call(home: Path, *words: str) -> Any:
    ended = run_via_node("call", "--json", "--timeout", "60", *words, home=home)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)["result"]


def events(node: Running, name: str, at_least: int = 0) -> list[Event]:
    """The events with this name, once there are enough."""

    def found() -> list[Event]:
        return [event for event in node.events if event["event"] == name]

    node.wait_until(lambda: len(found()) >= at_least, f"fewer than {at_least} {name} events")
    return found()


def is_running(pid: int) -> bool:
    try:
        if sys.platform != "linux":  # Without /proc, a zombie counts as running.
            os.kill(pid, 0)
            return True
        return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[1])


def wait_until_gone(pid: int) -> None:
    soon(lambda: not is_running(pid), f"process {pid} still runs")
