"""Ends a process whose shutdown hangs in the user's code.

Shutdown code is cancelled after a timeout, but that does not help if it blocks the event loop, ignores the
cancellation, or leaves a thread behind that the loop waits for.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Final, NoReturn

from zmesh.base.model import clean
from zmesh.base.system import restore_terminals
from zmesh.tools.framework.console import ExitCode
from zmesh.tools.framework.terminal import StopRequest

# After the grace period, the process has this long to run its shutdown code and to leave the mesh.
STOP_MARGIN_S: Final = 20.0
# The error message shows this many of the innermost frames of the event loop's thread.
SHOWN_FRAMES: Final = 5


@contextlib.contextmanager
def limiting_shutdown(stop: StopRequest, grace_s: float, label: str) -> Iterator[None]:
    """Exit with code 1 if this context is still open ``STOP_MARGIN_S`` after the grace period of a stop."""
    # Signal handlers put deadlines into this queue, so it must be a ``SimpleQueue``, the only reentrant kind. None ends
    # the watchdog's thread.
    deadlines: queue.SimpleQueue[float | None] = queue.SimpleQueue()

    def set_deadline(is_hurried: bool) -> None:
        # A hurried stop, as after a second SIGTERM, skips the grace period.
        deadlines.put(time.monotonic() + (0.0 if is_hurried else grace_s) + STOP_MARGIN_S)

    arguments = (deadlines, threading.get_ident(), label)
    thread = threading.Thread(target=_watch, args=arguments, name="zmesh-shutdown-watchdog", daemon=True)
    thread.start()
    stop.on_request.append(set_deadline)
    try:
        yield
    finally:
        stop.on_request.remove(set_deadline)
        deadlines.put(None)
        thread.join()


def _watch(deadlines: queue.SimpleQueue[float | None], loop_thread: int, label: str) -> None:
    earliest = math.inf
    while True:
        left_s = max(0.0, earliest - time.monotonic())
        try:
            deadline = deadlines.get(timeout=left_s if left_s < threading.TIMEOUT_MAX else None)
        except queue.Empty:
            _give_up(loop_thread, label)
        if deadline is None:
            return
        earliest = min(earliest, deadline)


def _give_up(loop_thread: int, label: str) -> NoReturn:
    try:
        restore_terminals()
        stack = "".join(traceback.format_stack(sys._current_frames()[loop_thread], SHOWN_FRAMES))
        reason = (
            f"{label}: shutdown has not finished {STOP_MARGIN_S:g} s after the grace period: exiting. Look for code "
            "that blocks the event loop, ignores its cancellation, or still runs in a thread. The event loop is at:"
        )
        lines = [reason, *stack.splitlines()]
        # The blocked thread may hold the lock of ``sys.stderr``.
        os.write(2, "".join(f"{clean(line)}\n" for line in lines).encode(errors="backslashreplace"))
    finally:
        os._exit(ExitCode.FAILED)
