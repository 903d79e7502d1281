"""The entry points of ``zmesh`` and ``zmesh-node``.

Each imports its program inside ``loading()``, where Ctrl-C ends the process at once, without a traceback.
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from zmesh.base.lazy import load
from zmesh.base.version import __version__
from zmesh.tools.framework.interrupts import loading


def zmesh() -> int:
    """Run ``zmesh``. Returns the exit code."""
    if _printed_version():
        return 0
    with loading():
        from zmesh.tools.framework.console import ExitCode
        from zmesh.tools.main import main
    try:
        return main()
    except KeyboardInterrupt:
        # A second Ctrl-C has arrived while ``main`` was handling the first.
        return ExitCode.INTERRUPTED
    finally:
        # Without this handler, a further Ctrl-C would print a traceback while Python exits.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, lambda *_: os._exit(ExitCode.INTERRUPTED))


def zmesh_node() -> int:
    """Run ``zmesh-node``. Returns the exit code."""
    with loading():
        from zmesh.tools.secret_options import restart_without_secret_options

        restart_without_secret_options()
    if os.getpid() == 1:
        return _run_as_init()
    if _printed_version():
        return 0
    with loading():
        from zmesh.tools.hash_seed import HashSeed

        # All workers of a mesh need the same PYTHONHASHSEED, so that a resumed job iterates over its sets in the same
        # order. Adopting the seed may restart this process, so it comes before the slow imports.
        hash_seed = HashSeed()
        hash_seed.adopt_remembered()
        load("zmesh.tools.node")  # This pauses the garbage collector, which saves time.
        from zmesh.tools.node import main
    return main(hash_seed=hash_seed)


def _run_as_init() -> int:
    """Act as the init process of a container. Returns the node's exit code.

    Process 1 must reap orphans. A node that did so itself would also take the exit codes of the user's subprocesses. So
    this process runs the same command line in a child, forwards signals to it, and does the reaping.
    """
    awaited = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    # Block the signals and wait for them explicitly, because the kernel drops unhandled signals to process 1.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    from zmesh.base.system import wait_for_signal

    # The node gets its own process group, so that a signal to our group does not reach it both directly and through us.
    # On a terminal, however, the node must stay in our group, so that its prompt can read.
    shares_group = os.isatty(0)
    group: dict[str, Any] = {} if shares_group else {"setpgroup": 0}
    node_pid = os.posix_spawn(
        sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ, setsigmask=mask, **group
    )
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == node_pid:
            # Like a shell, report death by a signal as 128 plus the signal's number.
            return 128 + os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
        if pid == 0:
            # No child has exited, so sleep until the next signal.
            signum, is_from_kernel = wait_for_signal(awaited)
            # A terminal sends Ctrl-C to the whole group. Forwarding it would look like a second Ctrl-C to the node.
            is_shared_ctrl_c = shares_group and is_from_kernel and signum == signal.SIGINT
            if signum != signal.SIGCHLD and not is_shared_ctrl_c:
                os.kill(node_pid, signum)


def _printed_version() -> bool:
    """Answer ``--version`` without loading the program. Returns whether the version was printed.

    If writing fails, the full program is loaded, tries again, and reports the error.
    """
    if sys.argv[1:] != ["--version"]:
        return False
    try:
        written_bytes = os.write(1, f"zmesh-agents {__version__}\n".encode())
    except OSError:
        return False
    return written_bytes > 0
