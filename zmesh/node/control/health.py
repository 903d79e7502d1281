"""Detects problems of this node's own process, which other nodes could mistake for its death or for a firewall.

- ``ControlStallDetector``: the control thread, which sends the heartbeats, could not run.
- ``BlockedLoopDetector``: code blocks the program's asyncio loop, which runs on another thread.
- ``ShortageMonitor``: the process lacks file descriptors or CPU time.

The control thread calls all three, and they report what they find to the ``IncidentLog``. The last two run at each
*idle check*, a periodic wake-up that the thread has even when nothing happens.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog, Shortage
from zmesh.base.interpreter.internals import running_loop
from zmesh.base.process.open_files import file_limit_advice, too_many_files, uses_share_of_files
from zmesh.base.process.timers import IDLE_INTERVAL_S
from zmesh.base.process.tracebacks import calling_frame, is_standard_file, is_user_file
from zmesh.base.system import CAN_FORK, file_limit
from zmesh.node.control.dilated_clock import OverloadReporter
from zmesh.transport.interfaces import SharedPlaneState
from zmesh.transport.listener_guard import ListenerGuard
from zmesh.transport.port_block import BoundSockets

# -- a stalled control thread ------------------------------------------------------------------------------------------

STALL_S: Final = 3.0  # After this much silence, other nodes have begun to suspect this node.

MIN_CPU_SHARE: Final = 0.05  # A thread that computes gets at least this share of a CPU, even on a busy machine.
# Reading the CPU time queries every thread, so it happens only at this interval. The last sample may thus predate a
# stall by 0.15 s. A thread cannot use more CPU time in that gap than ``MIN_CPU_SHARE`` of the shortest stall.
CPU_SAMPLE_INTERVAL_S: Final = STALL_S * MIN_CPU_SHARE


class ControlStallDetector:
    """Detects that the control thread could not run, which looks like death to other nodes, and reports why.

    The thread needs Python's interpreter lock. A long computation in a C function may hold it, and stops all threads.
    """

    def __init__(self, incidents: IncidentLog, node_id: str, loop_thread: int, warning: Callable[[], str]) -> None:
        """Create a detector.

        ``loop_thread`` is the id of the thread that runs the handlers. ``warning()`` is appended to reports.
        """
        self._report_suffix = warning
        self._incidents = incidents
        self._node_id = node_id
        self._loop_thread = loop_thread
        # When the present iteration began, or 0 before the first one.
        self._iteration_began = 0.0
        self._longest_s = 0.0
        # The CPU time that the other threads had used at the time ``_measured_at``.
        self._others_cpu_s = 0.0
        self._measured_at = 0.0

    def longest_s(self) -> float:
        """The duration of the longest iteration, including the present one. Any thread may ask."""
        return max(time.monotonic() - self._iteration_began, self._longest_s) if self._iteration_began else 0.0

    def begin(self) -> None:
        """Mark the start of one iteration of the thread's loop."""
        self._longest_s = self.longest_s()
        self._iteration_began = time.monotonic()
        if self._iteration_began - self._measured_at > CPU_SAMPLE_INTERVAL_S:
            self._measured_at = self._iteration_began
            self._others_cpu_s = _cpu_time_of_other_threads()

    def end(self, waited_s: float, slowdown: float = 1.0) -> None:
        """Mark the end of the iteration. It should have taken ``waited_s`` seconds, or more under overload."""
        late_s = time.monotonic() - self._iteration_began - waited_s
        if late_s < STALL_S * slowdown:
            return
        consequence = "this node could not answer other nodes"
        # If the other threads used almost no CPU time either, no computation held the GIL.
        if _cpu_time_of_other_threads() - self._others_cpu_s < late_s * MIN_CPU_SHARE:
            reason = (
                f"this process was suspended, got no CPU time, or slept with the GIL for {late_s:.0f} s: {consequence}"
            )
            self._incidents.report(IncidentKind.STOOD_STILL, source=self._node_id, reason=reason)
            return
        line = _present_line(self._loop_thread)
        called_at = f", called at {line}" if line else ""
        reason = (
            f"the Python interpreter was stalled for {late_s:.0f} s, and {consequence}: a C function held the "
            f"GIL{called_at}. Run such work in a process pool (concurrent.futures.ProcessPoolExecutor), or let other "
            "processes serve meanwhile ('zmesh-node --workers'); a thread does not help"
        )
        self._incidents.report(
            IncidentKind.STOOD_STILL, source=line or self._node_id, reason=reason + self._report_suffix()
        )


def _cpu_time_of_other_threads() -> float:
    """The CPU time used by the other threads of this process, in seconds."""
    return time.process_time() - time.thread_time()


def _present_line(thread: int) -> str:
    """The line that the thread is executing, or "" if it waits in its event loop."""
    frame = sys._current_frames().get(thread)
    if (
        frame is None
        or f"{os.sep}asyncio{os.sep}" in frame.f_code.co_filename
        or frame.f_code.co_filename.endswith("selectors.py")
    ):
        return ""
    return _location_of(frame)


# -- a blocked event loop ----------------------------------------------------------------------------------------------

BLOCKED_CHECKS: Final = 3  # The event loop is reported as blocked after this many idle checks without a tick.
# The problem stays in ``zmesh doctor`` until the event loop has been free for this long. Nobody can query a blocked
# node, so a problem that ended with the block would never be seen.
FREE_S: Final = 30
# User code counts as a handler or a job if one of these packages has called it.
CALLERS_OF_HANDLERS: Final = ("zmesh.messaging.", "zmesh.functions.", "zmesh.serialization.", "zmesh.topics.")
# This maps the thread id of an event loop to a callback. While that loop is blocked, each idle check calls the callback
# with the duration of the block and the loop's current stack frame.
blocked_loop_callbacks: Final[dict[int, Callable[[float, FrameType | None], None]]] = {}


class BlockedLoopDetector:
    """Detects a handler or other code that blocks the event loop and so the whole node, and reports its line.

    A timer of the event loop increments a counter of *ticks*. If the control thread finds that counter unchanged at
    several idle checks in a row, it reads the stack of the loop's thread to find the line that blocks.
    """

    def __init__(
        self,
        incidents: IncidentLog,
        plane_state: SharedPlaneState,
        loop_thread: int,
        least_wait_s: float,
        idle_interval_s: float = IDLE_INTERVAL_S,
        warning: Callable[[], str] = lambda: "",
    ) -> None:
        """Create a detector for the event loop that runs in the thread ``loop_thread``.

        ``least_wait_s`` comes from ``Timings``, and allows for a machine that stalls. A shorter block is reported only
        if it is in a handler.
        """
        self._least_wait_s = least_wait_s
        self._report_suffix = warning
        self._idle_interval_s = idle_interval_s
        # This is None if the control plane runs without an event loop.
        self._loop = running_loop()
        self._incidents = incidents
        self._plane_state = plane_state
        self._loop_thread = loop_thread
        self._ticks = 0
        self._checks_without_tick = 0
        self._reported_line = ""  # This is the source line of the current block, once that has been reported.
        # This maps each reported source line to the time since it last blocked the event loop.
        self._unblocked_s_by_line: dict[str, float] = {}

    def check(self, slowdown: float = 1.0) -> None:
        """Compare the loop's ticks with those at the last idle check. Under overload, any code takes longer."""
        ticks = self._plane_state.loop_ticks
        self._checks_without_tick = self._checks_without_tick + 1 if ticks == self._ticks else 0
        self._ticks = ticks
        if self._checks_without_tick < BLOCKED_CHECKS:
            self._reported_line = ""
        elif not self._reported_line and self._checks_without_tick >= BLOCKED_CHECKS * slowdown:
            self._find_and_report_line()

        if self._checks_without_tick:
            callback = blocked_loop_callbacks.get(self._loop_thread)
            if callback:
                blocked_s = self._checks_without_tick * self._idle_interval_s
                callback(blocked_s, sys._current_frames().get(self._loop_thread))

        if self._unblocked_s_by_line:
            self._age_problems()

    def _age_problems(self) -> None:
        """Count one idle interval, and end the problem of each line that has not blocked the loop for ``FREE_S``."""
        for line in self._unblocked_s_by_line:
            if line == self._reported_line:
                self._unblocked_s_by_line[line] = 0
            else:
                self._unblocked_s_by_line[line] += self._idle_interval_s
        for line in [line for line, free_s in self._unblocked_s_by_line.items() if free_s >= FREE_S]:
            del self._unblocked_s_by_line[line]
            self._incidents.end(IncidentKind.BLOCKED, source=line)

    def _find_and_report_line(self) -> None:
        """Report a handler's line at once, and any other line only after ``least_wait_s``."""
        frame = calling_frame(sys._current_frames().get(self._loop_thread))
        handler_line = _handler_line(frame)
        blocked_s = self._checks_without_tick * self._idle_interval_s
        if handler_line:
            self._begin_problem(handler_line, "handler")
        elif frame is not None and self._loop is not None and blocked_s >= self._least_wait_s:
            task = asyncio.current_task(self._loop)
            what = "line" if task is None else f"line of the task {task.get_name()!r}"
            self._begin_problem(_location_of(frame), what)

    def _begin_problem(self, line: str, what: str) -> None:
        reason = (
            f"this {what} has blocked the event loop for several seconds, which delays all other messages: move "
            "slow calls into 'await asyncio.to_thread(...)'"
        )
        if CAN_FORK:
            reason += ". 'zmesh-node --workers' replaces a process that hangs"
        self._reported_line = line
        self._unblocked_s_by_line[line] = 0
        self._incidents.begin(IncidentKind.BLOCKED, source=line, reason=reason + self._report_suffix())


def _handler_line(frame: FrameType | None) -> str:
    """The outermost line of user code in the handler or job that this stack runs, or "" if it runs none.

    For example, a mailbox calls the user's ``handle``, which calls the user's ``load``, which blocks in ``json``. The
    walk starts in ``json``, notes the line in ``load``, replaces it with that in ``handle``, and ends at the mailbox.
    """
    line = ""
    while frame is not None:
        code = frame.f_code
        if is_user_file(code.co_filename):
            line = _location_of(frame)
        elif line and not is_standard_file(code.co_filename):
            return line if frame.f_globals["__name__"].startswith(CALLERS_OF_HANDLERS) else ""
        frame = frame.f_back
    return ""


def _location_of(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno} ({frame.f_code.co_name})"


# -- shortages ---------------------------------------------------------------------------------------------------------

# A shortage begins when the process uses this share of its limit on open files.
FILES_LOW_SHARE: Final = 0.9
# It ends at a lower share, so that usage near the threshold causes only one incident.
FILES_RECOVERED_SHARE: Final = 0.8


class ShortageMonitor:
    """Reports the incidents ``no_more_files`` and ``overloaded``. Used on the control thread.

    A node without descriptors cannot answer ``zmesh doctor``, and its peers would blame a firewall. So the node puts
    its shortage into its membership record, which spreads over the connections that are open already. A
    ``ListenerGuard`` pauses the node's listening ports while no descriptor is free.
    """

    def __init__(self, incidents: IncidentLog, node_id: str, bound: BoundSockets, least_wait_s: float) -> None:
        self._incidents = incidents
        self._node_id = node_id
        self._overload = OverloadReporter(incidents, node_id, least_wait_s)
        # The guard needs the port of each listening descriptor. The node's ports are consecutive from ``base_port``.
        self._guard = ListenerGuard(
            lambda: {monitor.listener: port for port, monitor in enumerate(bound.monitors, bound.base_port)}
        )
        self._was_paused = False
        # The current shortages. Any thread may read this field.
        self.present = Shortage.NONE

    def check(self, now: float, slowdown: float) -> None:
        """Update ``present``. Call this periodically, with the real time.

        ``slowdown`` says how much the ``DilatedClock`` stretches the node's timeouts, because the CPUs are busy.
        """
        self._overload.check(now, slowdown)
        cpu = Shortage.CPU if self._overload.explains_lateness else Shortage.NONE
        self.present = self._check_files() | cpu
        # Other faults may have been blamed on a shortage. Report those that have outlasted it.
        self._incidents.diagnose_again()

    def announced(self, *, is_small_mesh: bool) -> Shortage:
        """Return the shortages that go into the node's record.

        A CPU shortage is included only if it lasts and the mesh is small. In a large mesh, spreading the changed record
        would worsen the overload.
        """
        if is_small_mesh and self._overload.is_lasting:
            return self.present
        return self.present & Shortage.FILES

    def close(self) -> None:
        self._guard.close()

    def _check_files(self) -> Shortage:
        """Begin or end the incident ``no_more_files``, and return whether descriptors are short."""
        self._guard.check()
        is_paused = self._guard.is_paused
        share = FILES_RECOVERED_SHARE if self.present & Shortage.FILES else FILES_LOW_SHARE
        is_low = is_paused or uses_share_of_files(share)
        # When the limit is reached, the earlier warning is ended too, so that the new state is reported.
        has_just_reached_limit = is_paused and not self._was_paused
        if not is_low or has_just_reached_limit:
            self._incidents.end(IncidentKind.NO_MORE_FILES, source=self._node_id)
        self._was_paused = is_paused
        if not is_low:
            return Shortage.NONE
        reason = (
            f"this node can neither accept nor open connections, because {too_many_files()}"
            if is_paused
            else f"this process has nearly reached its limit of {file_limit()} open files, at which it cannot "
            f"connect to other nodes: {file_limit_advice('close some, or raise it with `ulimit -n`')}"
        )
        self._incidents.begin(IncidentKind.NO_MORE_FILES, source=self._node_id, reason=reason)
        return Shortage.FILES
