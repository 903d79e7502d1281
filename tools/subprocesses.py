"""Ends the subprocesses of the user's code when their worker or node ends, however it ends. This needs Linux.

The worker or node *marks* itself by setting an unused resource limit to a random number. All its descendants inherit
that number, even in a new session or with an empty environment. A *guard* process holds a pipe to the worker or node.
When the pipe closes, the guard ends every process that has the mark.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from typing import Final

from zmesh.base.process.forks import direct_descriptors
from zmesh.base.process.portability import mark_descendants, signal_marked

# A process has this long to exit after SIGTERM, before it gets SIGKILL.
TERMINATE_S: Final = 1.0
# The guard waits this long for killed processes to disappear. A process that waits for a hung disk may take longer.
KILL_S: Final = 5.0
# Once Python is exiting, the processes of ``multiprocessing`` have this long to finish.
POOL_EXIT_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.05
# The guard process starts as a shell, which needs little memory. It runs Python only after the pipe has closed.
GUARD_SHELL: Final = ("/bin/sh", "-c", 'trap "" HUP INT TERM; read -r _ || exec "$@"', "zmesh-guard")
# This shell runs its arguments as an orphan process with the same standard input, and prints the orphan's pid.
DETACH_SHELL: Final = ("/bin/sh", "-c", 'exec 3<&0; "$@" <&3 >/dev/null & echo $!', "sh")
GUARD_PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[3:]; from zmesh.tools.subprocesses import end_marked; "
    "end_marked(int(sys.argv[1]), int(sys.argv[2]))"
)


def start_guard(*, detached: bool = False) -> None:
    """Start the guard process, if the system supports it. Call this before the user's code is imported.

    A detached guard is not a child, so ``os.wait`` in the user's code does not wait for it. An ancestor must reap it.
    """
    mark = mark_descendants()
    if mark is None:
        return
    owner = os.getpid()
    reader, writer = os.pipe()
    # The guard detects this process's exit by EOF on this pipe, so forked processes must not keep the pipe open.
    direct_descriptors.add(writer)
    command = [*GUARD_SHELL, sys.executable, "-c", GUARD_PROGRAM, str(mark), str(owner), *sys.path]
    with open(reader, "rb") as pipe, contextlib.suppress(FileNotFoundError):  # A container may have no shell.
        # In a session of its own, the guard survives a SIGKILL to the process group.
        if detached:
            child = None
            guard = int(subprocess.check_output([*DETACH_SHELL, *command], stdin=pipe, start_new_session=True))
        else:
            child = subprocess.Popen(command, stdin=pipe, stdout=subprocess.DEVNULL, start_new_session=True)
            guard = child.pid

        @atexit.register
        def dismiss_unless_needed() -> None:
            if os.getpid() == owner and not signal_marked(mark, 0, spared=(owner, guard)):
                with contextlib.suppress(OSError):  # The guard may have been killed.
                    os.write(writer, b"exit\n")
                if child is not None:
                    child.kill()
                    child.wait()


def limit_wait_for_pools() -> None:
    """Kill the processes of ``multiprocessing`` after ``POOL_EXIT_S``.

    Call this last. At exit, Python would otherwise wait for them, however long their tasks take.
    """
    multiprocessing = sys.modules.get("multiprocessing")
    for child in multiprocessing.active_children() if multiprocessing else ():
        timer = threading.Timer(POOL_EXIT_S, child.kill)
        timer.daemon = True
        timer.start()


def end_marked(mark: int, owner: int) -> None:
    """End all processes that have inherited ``mark``, except ``owner``, the process that started the guard.

    The owner may still be running: it also closes the guard's pipe when it re-executes itself to set its hash seed.
    """
    spared = (owner, os.getpid())
    signal_marked(mark, signal.SIGTERM, spared)
    for signum, limit_s in ((0, TERMINATE_S), (signal.SIGKILL, KILL_S)):
        deadline = time.monotonic() + limit_s
        while signal_marked(mark, signum, spared) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
