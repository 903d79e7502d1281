"""Interrupts user code that has blocked the event loop for ``hang_timeout_s``.

A signal handler raises an exception in that code. This works wherever Ctrl-C does: in Python loops, in system calls and
in regular expressions. It does not work in C code that ignores signals, nor while another thread holds the GIL.

If the user has set ``hang_timeout_s``, the timeout is enforced strictly. With the default setting, code may block for
longer while its call or job has time left. Code that never releases the GIL does not get this extra time.

With ``--workers``, a *supervisor* process starts worker processes, and replaces those that hang. They use the subclass
``WorkerWatchdog``.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import sys
import threading
import time
from collections.abc import Iterator
from math import inf
from traceback import walk_stack
from types import FrameType
from typing import Final

from zmesh import AgentMessage, AgentNetwork, NodeStatus
from zmesh.base.interpreter.internals import handled_message
from zmesh.base.interpreter.patches import stopping_timer_before_exec
from zmesh.base.interpreter.stacks import add_stacks, format_stack, frame_stack
from zmesh.base.process.tracebacks import calling_frame, is_user_file
from zmesh.node.control.health import BLOCKED_CHECKS, blocked_loop_callbacks
from zmesh.node.network import node_of
from zmesh.node.own_record import REPLACEMENT_S
from zmesh.tools.framework.debugging import DEBUGGER_FILES

_log = logging.getLogger("zmesh.node")

# This signal interrupts blocking code. SIGALRM and SIGUSR1 are avoided, because applications often use them.
HANG_SIGNAL: Final = signal.SIGVTALRM
# Once the kernel timer has expired, it repeats the signal at this interval of CPU time.
TIMER_REPEAT_S: Final = 1.0
MAX_TIMER_S: Final = 1e8  # macOS refuses a longer timer.
# A job may block the event loop for at most this long, if another worker is available to run the function's jobs.
MAX_BLOCK_S: Final = 60.0
# After the hang timeout, the watchdog can grant blocking code extra time, in steps of this length. The watchdog needs
# the GIL to grant each step, so code that holds the GIL for longer than this is interrupted.
MAX_GIL_S: Final = 8.0
# The watchdog looks for jobs only if this module is loaded, because none can run otherwise. The modules that the
# functions below import are then loaded too.
JOBS_MODULE: Final = "zmesh.functions.jobs.execution"

# ``_spared_until`` is a monotonic time, or one of these two values.
NOT_SPARED: Final = 0.0
IN_DEBUGGER: Final = inf


class WorkerHung(Exception):
    """Raised in code that blocks the event loop. Do not rename this class: failed jobs store its name."""


class HangWatchdog:
    """Uses a signal to interrupt code that blocks the event loop, in a node that has no supervisor.

    Normally the control thread sends the signal. That thread cannot run while the blocking code holds the GIL, so a
    kernel timer sends the signal as a fallback. The timer counts CPU time, so suspending the process does not trigger
    it.

    Three parties share this object. The event loop calls ``_tick`` regularly to show that it runs. The node's control
    thread calls ``_on_blocked`` while the loop is stalled, and may *spare* the blocking code, which gives it extra
    time. The signal handler ``_interrupt`` finally raises ``WorkerHung``.
    """

    # This limits how long a call or job without a deadline may block the event loop. ``WorkerWatchdog`` lowers it.
    _fallback_limit_s = inf
    # A worker needs no kernel timer, because its supervisor sends the signal.
    _uses_kernel_timer = True

    def __init__(self, network: AgentNetwork, *, is_strict: bool) -> None:
        """If ``is_strict`` is false, code may block beyond ``hang_timeout_s`` while its call or job has time left."""
        runtime = node_of(network).plane.runtime
        # Tell the node how long a job may block the loop, so that it takes leases that last longer.
        # ``REPLACEMENT_S`` is the time that a supervisor needs to requeue a hung worker's jobs and to kill it.
        runtime.max_block_s = 0.0 if is_strict else MAX_BLOCK_S + REPLACEMENT_S
        self._is_strict = is_strict
        self._registry = network.registry
        self._timers = runtime.timers
        self._timeout_s = network.config.hang_timeout_s
        # A timeout of 0 means no limit. The limit cannot be shorter than the time that noticing a blocked loop takes.
        self._limit_s = max(self._timeout_s or inf, BLOCKED_CHECKS * self._timers.idle_interval_s)
        self._loop_thread = threading.get_ident()
        # The CPU time of the loop's thread at the last tick or interruption.
        self._cpu_time_s = 0.0
        self._begin_interval()

    # -- on the event loop ---------------------------------------------------------------------------------------------

    def _begin_interval(self) -> None:
        """Record that the event loop is running."""
        self._ticked_at = time.monotonic()
        # Allow unlimited blocking under pydevd, the debugger of VS Code and PyCharm. This must be decided in advance,
        # because a pydevd breakpoint also pauses the control thread, which normally grants extra time.
        self._spared_until = IN_DEBUGGER if "pydevd" in sys.modules and not self._is_strict else NOT_SPARED
        # The next signal is sent when the loop has been blocked for this long.
        self._signal_after_s = self._limit_s
        self._has_logged = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the event loop for the duration of the block."""
        signal.signal(HANG_SIGNAL, self._interrupt)
        blocked_loop_callbacks[self._loop_thread] = self._on_blocked
        self._tick(time.monotonic())
        self._timers.add(self._tick, self._timers.idle_interval_s / 2)
        try:
            # A program that the user starts with ``os.exec*`` would inherit the kernel timer, and be killed by it.
            with stopping_timer_before_exec() if self._uses_kernel_timer else contextlib.nullcontext():
                yield
        finally:
            self._timers.remove(self._tick)
            del blocked_loop_callbacks[self._loop_thread]
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    def _tick(self, now: float) -> float:
        """Restart the kernel timer, and return the time of the next tick. This method runs on the event loop."""
        self._begin_interval()
        self._cpu_time_s = time.thread_time()
        signal.setitimer(signal.ITIMER_VIRTUAL, min(self._limit_s, MAX_TIMER_S), TIMER_REPEAT_S)
        return self._timers.next_sign_of_life(now)

    # -- on the control thread -----------------------------------------------------------------------------------------

    def _on_blocked(self, blocked_s: float, frame: FrameType | None) -> None:
        """Log the stack of code that blocks the event loop, and interrupt the code when its time is up.

        This method runs on the control thread. It cannot report an incident, because that requires the event loop.
        """
        is_near_limit = time.monotonic() - self._ticked_at >= self._limit_s / 2
        if is_near_limit and not self._is_strict and self._spared_until != IN_DEBUGGER:
            self._spared_until = self._extra_time_until(frame)

        is_debugging = self._spared_until == IN_DEBUGGER
        if blocked_s >= self._limit_s and not is_debugging and not self._has_logged:
            self._has_logged = True
            stack = format_stack(frame_stack(frame))
            advice = "Run it in a thread. To end hangs sooner, use --workers and --hang-timeout-s"
            _log.error("this code has blocked the event loop for %.0f s. %s\n%s", blocked_s, advice, stack)
        self._enforce(blocked_s)

    def _extra_time_until(self, innermost: FrameType | None) -> float:
        """Decide whether the blocking code gets extra time, and return the new value of ``_spared_until``.

        The code gets one more step of ``MAX_GIL_S`` if its job or request has not reached its deadline.
        """
        now = time.monotonic()
        deadline = self._deadline_of_running_code(innermost, now)
        if deadline is None:
            return IN_DEBUGGER
        return now + MAX_GIL_S if now < deadline else NOT_SPARED

    def _deadline_of_running_code(self, innermost: FrameType | None, now: float) -> float | None:
        """Search the stack outwards for a job or a request, and return its deadline. Returns None in a debugger."""
        fallback_deadline = self._ticked_at + self._fallback_limit_s
        for frame, _ in walk_stack(innermost):
            if frame.f_code.co_filename.endswith(DEBUGGER_FILES):
                return None
            if JOBS_MODULE in sys.modules:
                # The validation of a job's arguments always has a limit, so that one bad job cannot stop its queue.
                if _validates_job_arguments(frame):
                    fallback_deadline = self._ticked_at + MAX_BLOCK_S
                job_deadline = self._job_deadline(frame, fallback_deadline)
                if job_deadline is not None:
                    return job_deadline
            remaining_s = _request_time_left_s(frame)
            if remaining_s is not None:
                return now + remaining_s
        return fallback_deadline

    def _job_deadline(self, frame: FrameType, fallback_deadline: float) -> float | None:
        """Return until when the job of this frame may block the loop, or None if the frame is not a job's."""
        from zmesh.functions.jobs.diagnostics.labels import read_label

        # A job runs below a frame whose name, the *label*, encodes the job's function and deadline.
        label = read_label(frame.f_code.co_name)
        if label is None:
            return None
        has_other_worker = len(self._registry.agents(label.function, NodeStatus.ACTIVE)) > 1
        if has_other_worker:
            return min(label.deadline, self._ticked_at + MAX_BLOCK_S)
        return min(label.deadline, fallback_deadline)

    def _enforce(self, blocked_s: float) -> None:
        """Send the signal unless the code has extra time. Repeat it after each further ``_limit_s`` of blocking."""
        if blocked_s >= self._signal_after_s and self._spared_until == NOT_SPARED:
            self._signal_after_s = blocked_s + self._limit_s
            signal.pthread_kill(self._loop_thread, HANG_SIGNAL)

    # -- in the signal handler -----------------------------------------------------------------------------------------

    def _is_due(self) -> bool:
        """Whether the signal that has just arrived should interrupt the running code."""
        # ``_enforce`` increases ``_signal_after_s`` whenever it sends the signal.
        was_sent_by_enforce = self._signal_after_s > self._limit_s
        # The kernel timer counts the CPU time of all threads, but only that of the loop's thread shows a hang.
        is_late = was_sent_by_enforce or time.thread_time() - self._cpu_time_s >= self._limit_s
        return is_late and time.monotonic() >= self._spared_until

    def _interrupt(self, _signum: int, frame: FrameType | None) -> None:
        """Raise ``WorkerHung`` in the code that the signal has interrupted, if that code is out of time."""
        caller = calling_frame(frame)
        # Interrupt only the user's code. An exception inside zmesh's own code could leave the node inconsistent.
        if caller is None or not (self._is_due() and is_user_file(caller.f_code.co_filename)):
            return
        self._cpu_time_s = time.thread_time()
        reason = "this code blocked the event loop for too long: run it in a thread, or raise --hang-timeout-s"
        job = sys.modules["zmesh.functions.context"].RUNNING_JOB.get() if JOBS_MODULE in sys.modules else None
        # Abort the job as well as raising, because the job's code could catch ``WorkerHung`` and block again.
        if job is not None:
            failure = WorkerHung(reason)
            add_stacks(failure, [frame_stack(frame)])
            job.stop_and_fail(failure)
        raise WorkerHung(reason)


def _validates_job_arguments(frame: FrameType) -> bool:
    from zmesh.functions.jobs.replay.arguments import decode_job_arguments

    return frame.f_code is decode_job_arguments.__code__


def _request_time_left_s(frame: FrameType) -> float | None:
    """If zmesh handles a request with a deadline in this frame, return the time that the request has left."""
    if is_user_file(frame.f_code.co_filename):
        return None
    message = handled_message(frame)
    return message.remaining_s if isinstance(message, AgentMessage) else None
