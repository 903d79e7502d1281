"""``zmesh.run``: SIGTERM ends a program as Ctrl-C does, with what it does last; and where it cannot run, it says so."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import traceback

import pytest

import zmesh

PROGRAM = """
import asyncio, signal
import zmesh

async def main():
    {prelude}
    try:
        print("ready", flush=True)
        await asyncio.Event().wait()
    finally:
        print("goodbye", flush=True)

zmesh.run(main())
"""


def ended(prelude: str, number: signal.Signals) -> tuple[bytes, int]:
    """What such a program prints after a signal, and its code."""
    program = [sys.executable, "-c", PROGRAM.format(prelude=prelude)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        said, _ = process.communicate()
    return said, process.returncode


def test_sigterm_lets_a_program_do_what_it_does_last() -> None:
    assert ended("", signal.SIGTERM) == (b"goodbye\n", 143)


def test_a_program_that_handles_sigterm_itself_is_left_to_do_so() -> None:
    prelude = "asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print, 'mine'); "
    prelude += "asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, asyncio.current_task().cancel)"
    program = [sys.executable, "-u", "-c", PROGRAM.format(prelude=prelude)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGTERM)
        assert process.stdout.readline() == b"mine\n"
        process.send_signal(signal.SIGUSR1)
        said, _ = process.communicate()
    assert said == b"goodbye\n"
    assert process.returncode == 1


def test_an_error_of_zmesh_is_shown_with_the_lines_of_the_program() -> None:
    async def asks_too_early() -> None:
        await zmesh.AgentNetwork().register_agent(7)

    with pytest.raises(zmesh.NotJoined) as told:
        zmesh.run(asks_too_early())
    frames = [frame.name for frame in traceback.extract_tb(told.tb)]
    assert frames == ["test_an_error_of_zmesh_is_shown_with_the_lines_of_the_program", "asks_too_early"]


def test_an_error_of_a_program_of_zmesh_itself_stays_what_it_is() -> None:
    with pytest.raises(zmesh.NotJoined):
        zmesh.run(zmesh.AgentNetwork().sync_state(zmesh.DistributedState(state_id="x", agent_id=1)))


async def main() -> None:
    """The program that somebody pastes into a notebook."""


def test_in_a_notebook_it_says_to_await() -> None:
    async def cell() -> None:
        zmesh.run(main())

    with pytest.raises(zmesh.UsageError, match=r"write 'await main\(\)'"):
        asyncio.run(cell())
    with pytest.raises(RuntimeError):  # what asyncio.run raises there
        asyncio.run(cell())


def test_a_program_that_is_not_called_is_shown_with_its_parentheses() -> None:
    with pytest.raises(zmesh.UsageError, match=r"write zmesh\.run\(main\(\)\)"):
        zmesh.run(main)
