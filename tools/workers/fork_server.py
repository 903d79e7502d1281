"""The fork server: a process that has imported zmesh, and forks a worker for each socket that the supervisor sends.

That socket is the worker's *channel* to the supervisor. The fork server keeps a copy, on which it reports the worker's
exit code, because only a parent can learn that code.

The supervisor cannot fork, because it has threads and open connections. ``multiprocessing`` has a fork server too, but
its children would import ``__main__`` again, and would change the start method of the user's own processes.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from typing import Final

from zmesh.base.interpreter.patches import stabilize_set_literals
from zmesh.base.system import adopt_orphans, wait_for_input
from zmesh.base.system.restrictions import starting_process
from zmesh.tools.hash_seed import remove_seed_from_environment
from zmesh.tools.subprocesses import limit_wait_for_pools

# When the supervisor has gone, its workers get this long to stop before they are killed.
ORPHAN_TIMEOUT_S: Final = 5.0
ORPHAN_POLL_S: Final = 0.02
PRELOADED: Final = (
    "zmesh.api",
    "zmesh.node.real_environment",
    "zmesh.state.host",
    "zmesh.coordinator.coordination",
    "zmesh.functions.backends.calls",
    "zmesh.functions.jobs.service",
    "zmesh.functions.subscribers",
    "zmesh.tools.workers.worker",
)


def main(descriptor: int) -> int:
    """Run the fork server on this socket to the supervisor, and return the exit code.

    Like ``os.fork``, this function returns in several processes: in the fork server, and in each worker.
    """
    _prepare_server()
    with socket.socket(fileno=descriptor) as supervisor:
        channel = _fork_on_request(supervisor)
    if channel is None:
        return 0

    # The rest runs only in a newly forked worker.
    from zmesh.tools.workers import worker

    _prepare_worker()
    code = worker.main(channel)
    # At exit, Python would wait without a limit for the user's ``multiprocessing`` children.
    limit_wait_for_pools(code)
    return code


def _prepare_server() -> None:
    # A terminal or systemd signals all processes at once, and only the supervisor should react. Use an empty handler,
    # because the programs that a worker starts would inherit SIG_IGN.
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, _do_nothing)
    # A signal reaches ``_child_exit_socket`` only if it has a handler.
    signal.signal(signal.SIGCHLD, _do_nothing)
    remove_seed_from_environment()
    # Become the parent of any subprocess that outlives its worker.
    adopt_orphans()
    _preload()
    # A job may resume on any worker, so a set literal must have the same order in all of them.
    stabilize_set_literals()


def _prepare_worker() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sys.argv[:] = ["zmesh-node"]


def _do_nothing(*_: object) -> None:
    pass


def _preload() -> None:
    """Import zmesh once, so that the workers start quickly and share its memory."""
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    # This call imports uvloop.
    importlib.import_module("zmesh.base.process.loop").loop_factory()
    # Without this, a garbage collection in a worker would copy the pages that all workers share.
    gc.freeze()
    gc.enable()


def _fork_on_request(supervisor: socket.socket) -> socket.socket | None:
    """Fork a worker for each channel that the supervisor sends, and report the workers' exits.

    In a new worker, this function returns the worker's channel. In the fork server, it returns None when the supervisor
    has gone.
    """
    channels_by_pid: dict[int, socket.socket] = {}
    try:
        with _child_exit_socket() as child_exits:
            while True:
                readable = wait_for_input((supervisor.fileno(), child_exits.fileno()))
                if child_exits.fileno() in readable:
                    child_exits.recv(4096)
                    _report_exits(channels_by_pid)
                if supervisor.fileno() not in readable:
                    continue

                channel = _receive_channel(supervisor)
                if channel is None:
                    _wait_or_kill_workers(channels_by_pid)
                    return None
                try:
                    with starting_process():
                        pid = os.fork()
                except OSError as error:
                    _report_failed_fork(channel, error)
                    continue
                if pid == 0:
                    return channel
                channels_by_pid[pid] = channel
    finally:
        # This also runs in a new worker, which must not keep the other workers' channels open.
        for other in channels_by_pid.values():
            other.close()


@contextlib.contextmanager
def _child_exit_socket() -> Iterator[socket.socket]:
    """Provide a socket that becomes readable at each signal, including the SIGCHLD of a child's exit."""
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        try:
            yield reader
        finally:
            signal.set_wakeup_fd(-1)


def _receive_channel(supervisor: socket.socket) -> socket.socket | None:
    """Receive and acknowledge the channel for a new worker. Return None if the supervisor has gone."""
    try:
        _, descriptors, _, _ = socket.recv_fds(supervisor, bufsize=1, maxfds=1)
    except ConnectionResetError:  # The supervisor has left an acknowledgement unread.
        return None
    if not descriptors:
        return None
    with contextlib.suppress(ConnectionError):
        supervisor.send(b"a")
    channel = socket.socket(fileno=descriptors[0])
    channel.set_inheritable(False)
    return channel


def _report_failed_fork(channel: socket.socket, error: OSError) -> None:
    from zmesh.tools.workers.channel import FatalError, encode

    with channel, contextlib.suppress(OSError):
        # Closing a socket with unread data resets the connection, which would discard the report.
        channel.sendall(encode(FatalError.of_start(error)))
        channel.shutdown(socket.SHUT_WR)
        while channel.recv(4096):
            pass


def _report_exits(channels_by_pid: dict[int, socket.socket]) -> None:
    """Reap the children that have exited, and send each worker's exit code to the supervisor on its channel."""
    from zmesh.tools.workers.channel import Exited, encode

    while channels_by_pid:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        # Any other child is a subprocess that has outlived its parent.
        if pid not in channels_by_pid:
            continue
        with channels_by_pid.pop(pid) as channel, contextlib.suppress(OSError):
            # Each message is one line. The newline ends any line that the worker left unfinished when it died.
            channel.sendall(b"\n" + encode(Exited(os.waitstatus_to_exitcode(status))))


def _wait_or_kill_workers(channels_by_pid: dict[int, socket.socket]) -> None:
    """Kill the workers that do not exit in time. They stop when their channel closes, unless they are blocked."""
    deadline = time.monotonic() + ORPHAN_TIMEOUT_S
    while channels_by_pid and time.monotonic() < deadline:
        time.sleep(ORPHAN_POLL_S)
        _report_exits(channels_by_pid)
    for pid in channels_by_pid:
        os.kill(pid, signal.SIGKILL)
