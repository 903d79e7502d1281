"""``breakpoint()`` in served code, with and without workers."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, Terminal, config_of, node_on_a_terminal, soon
from tests.tools.workers.applications import notes, supervisor, write_app

pytestmark = pytest.mark.slow

APP = """
@zmesh.function(durable=True)
async def total(price: int) -> int:
    note(os.getpid())
    breakpoint()
    return price

@zmesh.function
def read() -> str:
    import sys
    return sys.stdin.readline()
"""


def answer(terminal: Terminal, since: int, line: str) -> int:
    """Type a line when pdb asks for one. Returns the position on the screen after pdb's prompt."""
    asked = terminal.expect(r"\(Pdb\) ", since)
    soon(lambda: terminal.mode() == terminal.mode_before, "the terminal does not echo for pdb")
    terminal.type(f"{line}\n")
    return asked.end()


def use_the_prompt(terminal: Terminal) -> None:
    soon(lambda: terminal.mode() != terminal.mode_before, "the prompt does not take the terminal back")
    terminal.type("help\n")
    terminal.expect("list the commands")


@pytest.mark.parametrize("arguments", [(), ("--reload",)], ids=["plain", "reload"])
def test_pdb_reads_the_terminal_and_then_the_prompt_does(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    write_app(tmp_path, APP)
    with node_on_a_terminal(tmp_path, "--agent", "app", *arguments) as terminal:
        terminal.expect("is ready in mesh")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            job = mesh.remote("total").spawn(7000)
            position = answer(terminal, 0, "p price + 1")
            answer(terminal, terminal.expect("7001", position).end(), "continue")
            assert job.result(timeout_s=PATIENCE_S) == 7000
        use_the_prompt(terminal)
        terminal.type("quit\n")
        assert terminal.wait() == 0


def test_the_prompt_returns_when_a_worker_dies_in_pdb_and_other_code_gets_no_input(tmp_path: Path) -> None:
    write_app(tmp_path, APP)
    with node_on_a_terminal(tmp_path, "--agent", "app", "--workers", "1", "--durable-attempts", "1") as terminal:
        terminal.expect("is ready in mesh")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            assert mesh.remote("read")() == ""
            mesh.remote("total").spawn(7000)
        terminal.expect(r"\(Pdb\) ")
        soon(lambda: terminal.mode() == terminal.mode_before, "pdb does not get the terminal")
        os.kill(int(notes(tmp_path)[0]), signal.SIGKILL)
        use_the_prompt(terminal)
        terminal.type("quit\n")
        assert terminal.wait() == 0


def test_a_worker_without_a_terminal_says_how_to_debug(tmp_path: Path) -> None:
    write_app(tmp_path, APP)
    with supervisor(tmp_path, 1) as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            mesh.remote("total").spawn(7000)
        node.error("run zmesh-node on a terminal")
