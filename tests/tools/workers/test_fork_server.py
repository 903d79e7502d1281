"""A worker's channel stays open in the supervisor exactly while it is in transit, as macOS requires."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.base.system import process_parents
from zmesh.tools.workers.process import FORK_SERVER, ForkServer


def count_sockets() -> int:
    return sum(path.is_socket() for path in Path("/proc/self/fd").iterdir())


def children() -> set[int]:
    return {pid for pid, parent in process_parents().items() if parent == os.getpid()}


@pytest.mark.parametrize("signum", [signal.SIGCONT, signal.SIGKILL], ids=["receives", "dies"])
@in_loop
async def test_channels_are_held_until_the_fork_server_receives_them_or_dies(signum: signal.Signals) -> None:
    server = ForkServer("1", None)
    other_children = children()
    # The supervisor also has one socket to the fork server.
    others = count_sockets() + 1
    try:
        with ExitStack() as stack:
            heartbeat = os.open(os.devnull, os.O_RDONLY)
            stack.callback(os.close, heartbeat)
            channels = [stack.enter_context(server.fork(heartbeat))]
            (pid,) = children() - other_children
            os.kill(pid, signal.SIGSTOP)
            channels += [stack.enter_context(server.fork(heartbeat)) for _ in range(2)]
            held = count_sockets() - others
            os.kill(pid, signum)
            assert held == 2 * len(channels)

            await until(lambda: count_sockets() - others <= len(channels), "the passed ends are closed")
            channels[-1].settimeout(PATIENCE_S)
            if signum == signal.SIGCONT:
                assert await asyncio.to_thread(channels[-1].recv, 1)
    finally:
        await server.close()


def test_the_fork_server_ends_normally_if_its_acknowledgement_stays_unread() -> None:
    supervisor, theirs = socket.socketpair()
    channel, worker_end = socket.socketpair()
    command = [sys.executable, "-c", FORK_SERVER, str(theirs.fileno()), *sys.path]
    with theirs, worker_end, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as server, supervisor:
        channel.close()
        socket.send_fds(supervisor, [b"w"], [worker_end.fileno()])
        supervisor.settimeout(PATIENCE_S)
        assert supervisor.recv(1, socket.MSG_PEEK)
    assert server.returncode == 0
