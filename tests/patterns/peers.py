"""Peers for the tests of patterns: plain pyzmq sockets, and processes."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zmq

from perf.harness.servers import free_port

ROOT = Path(__file__).parents[2]
PATIENCE_MS = 20_000  # longer than anything takes on a busy machine


@contextmanager
def raw_socket(
    kind: int, *, bind: str = "", connect: str = "", context: zmq.Context[zmq.Socket[bytes]] | None = None
) -> Iterator[zmq.Socket[bytes]]:
    """A plain socket, which raises ``zmq.Again`` instead of waiting for ever."""
    own = context or zmq.Context()
    socket = own.socket(kind)
    socket.set(zmq.LINGER, 0)
    socket.set(zmq.RCVTIMEO, PATIENCE_MS)
    socket.set(zmq.SNDTIMEO, PATIENCE_MS)
    try:
        if bind:
            socket.bind(bind)
        if connect:
            socket.connect(connect)
        yield socket
    finally:
        socket.close()
        if context is None:
            own.term()


def on_event_loop(test):
    """Run an async test on a new event loop."""

    @functools.wraps(test)
    def run(**arguments):
        asyncio.run(test(**arguments))

    return run


def endpoint_of(socket: zmq.Socket[bytes]) -> str:
    return str(socket.getsockopt_string(zmq.LAST_ENDPOINT))


def free_endpoint() -> str:
    """An endpoint with a free port."""
    return f"tcp://127.0.0.1:{free_port()}"


def free_endpoint_of_four() -> str:
    """An endpoint with a free port that is followed by three more."""
    return f"tcp://127.0.0.1:{free_port(4)}"


def start(program: str, *arguments: str) -> subprocess.Popen[str]:
    """Run a Python program as a process with a group of its own. Its standard output is a pipe."""
    return _start("-c", program, *arguments)


def start_file(program: Path) -> subprocess.Popen[str]:
    """As ``start``, in the directory where the file is."""
    return _start("-u", str(program), directory=program.parent)


def _start(*arguments: str, directory: Path | None = None) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, *arguments],
        stdout=subprocess.PIPE,
        text=True,
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        start_new_session=True,
    )


def end(process: subprocess.Popen[str]) -> None:
    """Kill the process and those that it has started."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    if process.stdout is not None:
        process.stdout.close()
