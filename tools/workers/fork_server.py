"""The fork server: a process that has imported zmesh, and forks a worker for each socket that the supervisor sends.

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
from typing import Final

from zmesh.base.interpreter.patches import stabilize_set_literals
from zmesh.base.system import adopt_orphans, wait_for_input
from zmesh.tools.hash_seed import HashSeed
from zmesh.tools.subprocesses import limit_wait_for_pools, start_guard

# When the supervisor has gone, its workers get this long to stop before they are killed.
ORPHAN_TIMEOUT_S: Final = 5.0
ORPHAN_POLL_S: Final = 0.02
PRELOADED: Final = (
    "zmesh.api",
    "zmesh.node.real_environment",
    "zmesh.state.state",
    "zmesh.coordinator.coordination",
    "zmesh.functions.backends.calls",
    "zmesh.functions.jobs.service",
    "zmesh.functions.subscribers",
    "zmesh.tools.workers.worker",
)


def main(descriptor: int) -> int:
    """Serve the supervisor on this socket. Returns the exit code, both in the fork server and in each worker."""
    # A terminal or systemd signals all processes at once, and only the supervisor reacts. SIG_IGN would be inherited by
    # the programs that a worker starts.
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGCHLD):
        signal.signal(signum, _ignore)
    # The constructor removes Python's hash seed from the environment, so that other programs do not inherit it.
    HashSeed()
    adopt_orphans()
    _preload()
    # Give set literals the same order in all workers, whether their module is compiled or loaded from the cache.
    stabilize_set_literals()
    with socket.socket(fileno=descriptor) as supervisor:
        channel = _serve(supervisor)
    if channel is None:
        return 0

    # The rest runs only in a newly forked worker.
    from zmesh.tools.workers import worker

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sys.argv[:] = ["zmesh-node"]
    # The *guard* is a process that ends this worker's subprocesses after the worker has exited.
    start_guard()
    code = worker.main(channel)
    # At exit, Python would wait without a limit for the user's ``multiprocessing`` children.
    limit_wait_for_pools(code)
    return code


def _ignore(*_: object) -> None:
    pass


def _preload() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    # This call imports uvloop.
    importlib.import_module("zmesh").event_loop_name()
    # Without this, a garbage collection in a worker would copy the pages that all workers share.
    gc.freeze()
    gc.enable()


def _serve(supervisor: socket.socket) -> socket.socket | None:
    """Fork a worker for each request.

    In a new worker, this function returns the worker's channel. In the fork server, it returns None when the supervisor
    has gone.
    """
    # Each worker's channel, by its process id.
    channels: dict[int, socket.socket] = {}
    # SIGCHLD writes to this socket pair, so that the exit of a worker ends the wait below.
    wakeup, wakeup_writer = socket.socketpair()
    with wakeup, wakeup_writer:
        wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(wakeup_writer.fileno(), warn_on_full_buffer=False)
        try:
            while True:
                readable = wait_for_input((supervisor.fileno(), wakeup.fileno()))
                if wakeup.fileno() in readable:
                    wakeup.recv(4096)
                    _report_exits(channels)
                if supervisor.fileno() not in readable:
                    continue
                _, descriptors, _, _ = socket.recv_fds(supervisor, bufsize=1, maxfds=1)
                if not descriptors:
                    _end_orphans(channels)
                    return None
                channel = socket.socket(fileno=descriptors[0])
                channel.set_inheritable(False)
                pid = os.fork()
                if pid == 0:
                    return channel
                channels[pid] = channel
        finally:
            signal.set_wakeup_fd(-1)
            for other in channels.values():
                other.close()


def _report_exits(channels: dict[int, socket.socket]) -> None:
    """Reap the children that have exited, and send each worker's exit code to the supervisor on its channel."""
    from zmesh.tools.workers.channel import Exited, encode

    while channels:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        # Other children are guard processes, and adopted orphans of the user's code.
        if pid not in channels:
            continue
        with channels.pop(pid) as channel, contextlib.suppress(OSError):
            # Each message is one line. The newline ends any line that the worker left unfinished when it died.
            channel.sendall(b"\n" + encode(Exited(os.waitstatus_to_exitcode(status))))


def _end_orphans(channels: dict[int, socket.socket]) -> None:
    """Kill the workers that do not exit in time. They stop when their channel closes, unless they are blocked."""
    deadline = time.monotonic() + ORPHAN_TIMEOUT_S
    while channels and time.monotonic() < deadline:
        time.sleep(ORPHAN_POLL_S)
        _report_exits(channels)
    for pid in channels:
        os.kill(pid, signal.SIGKILL)
