"""Interrupts user code that has blocked the event loop for ``hang_timeout_s``.

A signal handler raises an exception in that code. This works wherever Ctrl-C does: in Python loops, in system calls and
in regular expressions. It does not work in C code that ignores signals, nor while another thread holds the GIL.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Final

from zmesh import AgentNetwork
from zmesh.base.process.tracebacks import calling_frame, is_user_file
from zmesh.functions.context import RUNNING_JOB
from zmesh.functions.jobs.diagnostics.stacks import add_stacks, format_stack, frame_stack
from zmesh.node.control.thread import BLOCKED_CHECKS, blocked_loop_callbacks
from zmesh.node.network import node_of

_log = logging.getLogger("zmesh.node")

HANG_SIGNAL: Final = signal.SIGVTALRM  # applications use SIGALRM and SIGUSR1 themselves
MAX_TIMER_S: Final = 1e8  # macOS refuses more


class WorkerHung(Exception):
    """Raised in code that blocks the event loop. The name of this class is stored as an ``error_type``."""


class HangWatchdog:
    """Watches the event loop of a node without a supervisor, which has to send the signal to itself.

    The control thread sends it. That thread needs the GIL, so a timer of CPU time covers regular expressions. Neither
    counts the time for which the process or the machine is suspended.
    """

    def __init__(self, network: AgentNetwork) -> None:
        self._timers = node_of(network).plane.runtime.timers
        self._timeout_s = network.config.hang_timeout_s
        self._limit_s = max(self._timeout_s, BLOCKED_CHECKS * self._timers.idle_interval_s)
        self._loop_thread = threading.get_ident()
        self._signals = 0  # that the control thread has sent during the present block
        self._cpu_time_s = 0.0  # of the loop's thread, at the last tick

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        signal.signal(HANG_SIGNAL, self._interrupt)
        blocked_loop_callbacks[self._loop_thread] = self._on_blocked
        self._tick(time.monotonic())
        self._timers.add(self._tick, self._timers.idle_interval_s / 2)
        try:
            yield
        finally:
            self._timers.remove(self._tick)
            del blocked_loop_callbacks[self._loop_thread]
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    def _tick(self, now: float) -> float:
        self._signals = 0
        self._cpu_time_s = time.thread_time()
        signal.setitimer(signal.ITIMER_VIRTUAL, min(self._limit_s, MAX_TIMER_S), 1.0)
        return self._timers.next_idle_check(now)

    def _on_blocked(self, blocked_s: float, frame: FrameType | None) -> None:
        """Called on the control thread. It logs the stack itself, because incidents are logged by the blocked loop."""
        if blocked_s >= self._limit_s * (self._signals + 1):
            self._signals += 1
            stack = format_stack(frame_stack(frame))
            signal.pthread_kill(self._loop_thread, HANG_SIGNAL)
            advice = "If it cannot be interrupted, use --workers, which replaces the process"
            _log.error("this code has blocked the event loop for %.0f s. %s\n%s", blocked_s, advice, stack)

    def _is_due(self) -> bool:
        return self._signals > 0 or time.thread_time() - self._cpu_time_s >= self._limit_s

    def _interrupt(self, _signum: int, frame: FrameType | None) -> None:
        caller = calling_frame(frame)
        # An exception within zmesh could leave the node inconsistent.
        if caller is None or not (self._is_due() and is_user_file(caller.f_code.co_filename)):
            return
        self._cpu_time_s = time.thread_time()
        reason = "this code blocked the event loop for too long: run it in a thread, or raise --hang-timeout-s"
        job = RUNNING_JOB.get()
        if job is not None:  # if it could catch the exception and continue, it would hang on each worker
            failure = WorkerHung(reason)
            add_stacks(failure, [frame_stack(frame)])
            job.abort(failure)
        raise WorkerHung(reason)
