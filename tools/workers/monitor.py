"""``HangMonitor``: notices that a worker's heartbeat has stopped, finds the cause, and ends the hang.

A worker's event loop regularly writes a timestamp, its *tick*, to a file that the supervisor reads (``heartbeat.py``).
The ticks stop if code blocks the loop's own thread, or if another thread holds the GIL. The monitor tries to identify
that thread, so that only the job that it runs is blamed for the hang.

A blocked worker is *spared*, that is, left alone, while the blocking call or job is within its own time limit, or while
a debugger is active.

The monitor looks for the blocking thread in up to three steps:

1. If the worker's control thread still runs, the GIL is free, so the loop's own thread is blocked.
2. Otherwise, if exactly one thread uses CPU time, that thread holds the GIL.
3. Otherwise, every thread in the user's code is a suspect, except those that are seen to wait for the GIL.

The heartbeat file has three timestamps: the tick (``LOOP_OFFSET``), the time until which the worker is spared
(``SPARED_OFFSET``), and the time at which the control thread last saw the loop blocked (``CONTROL_OFFSET``).
"""

from __future__ import annotations

import asyncio
import contextlib
import linecache
import os
import re
import signal
import time
from collections.abc import Callable, Collection
from typing import Final

from zmesh import AgentNetwork
from zmesh.base.interpreter.stacks import SourceLine, format_stack
from zmesh.base.model import now_ms
from zmesh.base.process.tracebacks import is_user_file
from zmesh.base.system import thread_cpu_ticks
from zmesh.base.system.posix import PROC
from zmesh.errors import NetworkError
from zmesh.functions.jobs.diagnostics.labels import read_label
from zmesh.functions.jobs.workers.eviction import Hang, evict_jobs
from zmesh.node.control.health import BLOCKED_CHECKS
from zmesh.node.network import node_of
from zmesh.tools.hang_watchdog import HANG_SIGNAL, IN_DEBUGGER
from zmesh.tools.workers.channel import Unhealthy
from zmesh.tools.workers.heartbeat import CONTROL_OFFSET, LOOP_OFFSET, SPARED_OFFSET
from zmesh.tools.workers.process import WorkerProcess

# A hung worker gets a signal that interrupts the blocking code. If the worker's event loop does not resume within this
# time, the worker is killed.
INTERRUPT_TIMEOUT_S: Final = 2.0
# Before a worker is killed, its jobs are released in the store. That may delay the kill by at most this time.
EVICTION_TIMEOUT_S: Final = 5.0
# A stopping worker counts as hung if it is still unresponsive this long after its grace period has ended. The shutdown
# watchdog waits longer, so the worker's jobs can be released before that watchdog kills the process.
LATE_STOP_S: Final = 10.0
CPU_SAMPLE_S: Final = 2.0
MAX_DUMP_BYTES: Final = 16 * 1024 * 1024
# A thread that wakes this many times within ``INTERRUPT_TIMEOUT_S`` is assumed to be waiting for the GIL. Such a thread
# wakes every 5 ms, so it reaches the threshold even on a loaded machine.
GIL_WAKEUPS: Final = 10
# A thread counts as busy if it uses this much CPU time within ``CPU_SAMPLE_S``, in the kernel's units (normally 10 ms).
# A thread that only waits for the GIL uses about one unit.
BUSY_CPU_TIME: Final = 4
# A thread whose innermost frame is in one of these files has released the GIL.
WAITING_FILES: Final = ("/threading.py", "/selectors.py", "/socket.py", "/ssl.py", "/subprocess.py")


class HangMonitor:
    """Runs in the supervisor process, and checks one worker's heartbeat periodically.

    If the heartbeat stops for ``hang_timeout_s``, the monitor signals the worker to dump its stacks and interrupt the
    blocking code. If the worker's event loop then resumes, the worker is replaced gracefully. Otherwise, the monitor
    releases the worker's jobs and kills the worker.
    """

    def __init__(self, network: AgentNetwork, worker: WorkerProcess, on_spared: Callable[[], None]) -> None:
        """``on_spared`` is called if the hang timeout has passed, but the blocking call or job still has time left."""
        self._on_spared = on_spared
        self._node = node_of(network)
        self._timers = self._node.plane.runtime.timers
        self._worker = worker
        self._checked_at = 0.0
        # The tick that the previous check has read, and for how long it has not changed.
        self._last_tick = 0.0
        self._silent_s = 0.0
        # How long ago the worker was asked to stop.
        self._stopping_s = 0.0
        self._is_hung = asyncio.Event()

    async def run(self, report: Callable[[WorkerProcess, Unhealthy], None]) -> None:
        """Monitor the worker, and call ``report`` for each hang. Returns only after killing the worker."""
        self._timers.add(self._check, self._timers.idle_interval_s / 2)
        try:
            while True:
                await self._is_hung.wait()
                last_tick = self._last_tick
                hang = await self._interrupt()
                unhealthy = Unhealthy(hang.reason, hang.stack)
                report(self._worker, unhealthy)
                is_still_blocked = self._worker.timestamp(LOOP_OFFSET) == last_tick
                if is_still_blocked:
                    return await self._kill(hang)
                # The loop runs again. Continue as if the worker itself had asked to be replaced.
                self._worker.receive(unhealthy)
                self._is_hung.clear()
        finally:
            self._timers.remove(self._check)

    def _check(self, now: float) -> float:
        """Measure how long the worker's loop has been silent, and set ``_is_hung``. Returns the next check's time."""
        # Cap the elapsed time: a longer gap means that the supervisor was suspended, and probably the worker too.
        elapsed_s = min(now - self._checked_at, max(self._timers.idle_interval_s, self._timers.tick_s))
        self._checked_at = now

        # The tick is 0 during startup and shutdown code, which may block the loop.
        tick = self._worker.timestamp(LOOP_OFFSET)
        if tick and tick == self._last_tick:
            self._silent_s += elapsed_s
        else:
            self._silent_s = 0.0
        self._last_tick = tick
        # After several silent intervals, record the tick. ``is_loop_responsive`` is then false until the tick changes.
        if self._silent_s >= BLOCKED_CHECKS * self._timers.idle_interval_s:
            self._worker.stalled_tick = tick
        if self._worker.is_stopping:
            self._stopping_s += elapsed_s

        config = self._node.config
        spared_until = self._worker.timestamp(SPARED_OFFSET)
        is_spared = now < spared_until
        overdue_s = self._silent_s - config.hang_timeout_s

        # A worker is late if it is silent beyond the timeout without being spared, or if it takes too long to stop.
        is_silent_too_long = overdue_s >= 0 and not is_spared
        is_stopping_too_long = self._stopping_s >= config.grace_period_s + LATE_STOP_S
        is_late = is_silent_too_long or is_stopping_too_long
        # A timeout of 0 turns hang detection off.
        if config.hang_timeout_s and is_late and not self._worker.is_loop_responsive:
            self._is_hung.set()
        elif is_spared and spared_until != IN_DEBUGGER:
            # Slow code may keep running. Tell the supervisor when the timeout passes, so that it can add a worker.
            has_just_timed_out = 0 <= overdue_s < elapsed_s
            if has_just_timed_out:
                self._on_spared()
        return self._timers.next_sign_of_life(now)

    # -- ending a hang -------------------------------------------------------------------------------------------------

    async def _interrupt(self) -> Hang:
        """Signal the thread that probably blocks the worker, and find the suspected code and jobs in the stack dump."""
        worker = self._worker
        reason = f"did not answer for {self._silent_s:.0f} s (see --hang-timeout-s)"
        thread = await self._blocking_thread()
        waits_before = _lock_waits(worker.pid)
        dump = await self._signal([thread or worker.pid], INTERRUPT_TIMEOUT_S)
        stacks = suspect_stacks(dump, is_thread_known=thread is not None)
        # If it is unclear which thread holds the GIL, rule out the threads that are waiting for the GIL.
        if len(stacks) > 1 and not worker.is_loop_responsive:
            waiters = await self._gil_waiters(waits_before)
            stacks = suspect_stacks(dump, waiters, is_thread_known=False) or stacks

        # The stack of a job has a frame whose function name is a *label*, with the job's uid and retry policy.
        labels = (read_label(function) for stack in stacks for _, _, function, _ in stack)
        suspects = {label.uid: label.policy for label in labels if label}
        return Hang(
            node_id=worker.name,
            at_ms=now_ms(),
            reason=reason,
            stack="\n".join(map(format_stack, stacks)),
            suspects=suspects,
            is_certain=len(stacks) == 1,
        )

    async def _blocking_thread(self) -> int | None:
        """Return the id of the thread that keeps the worker's event loop from running, or None if that is unclear."""
        control_silent_s = time.monotonic() - self._worker.timestamp(CONTROL_OFFSET)
        if control_silent_s < 2 * self._timers.idle_interval_s:
            # The worker's control thread still runs, so the GIL is free, and the loop's own thread is blocked. That is
            # the main thread, whose id equals the process id.
            return self._worker.pid
        return await _computing_thread(self._worker.pid)

    async def _gil_waiters(self, waits_before: dict[int, int]) -> list[bytes]:
        """Find the threads that wait for the GIL, and return the ids that they have in a stack dump.

        ``waits_before`` is an earlier result of ``_lock_waits``. A dump does not use the kernel's thread ids, so each
        waiting thread is signalled, and thereby identifies itself as the "Current thread" of a new dump.
        """
        waiters = []
        for thread, waits in _lock_waits(self._worker.pid).items():
            if thread in waits_before and waits - waits_before[thread] >= GIL_WAKEUPS:
                waiters.append(thread)
        dumps = await self._signal(waiters, INTERRUPT_TIMEOUT_S / 2)
        return re.findall(rb"Current thread( 0x\w+ )", dumps)

    async def _signal(self, threads: Collection[int], duration_s: float) -> bytes:
        """Signal each of ``threads`` in turn, and return the stack dumps that the worker writes in response.

        While the GIL is held, each dump shows all threads, and labels the one that received the signal "Current
        thread". Otherwise, it shows only that thread, with the label "Stack".
        """
        # The -1 is only for the type checker: a worker has this file until it exits, which cancels its monitor.
        file = self._worker.heartbeat_file or -1
        start = os.lseek(file, 0, os.SEEK_END)
        for thread in threads:
            with contextlib.suppress(ProcessLookupError):
                # When ``kill`` is given a thread id, Linux prefers to deliver the signal to that thread.
                os.kill(thread, HANG_SIGNAL)
            await asyncio.sleep(duration_s / len(threads))
        return os.pread(file, MAX_DUMP_BYTES, start)

    async def _kill(self, hang: Hang) -> None:
        strong = self._node.state_host.strong.client
        # Freeze the worker before releasing its jobs. Otherwise, a job could run on two workers at once.
        self._worker.send_signal(signal.SIGSTOP)
        if strong.exists:
            with contextlib.suppress(NetworkError, TimeoutError):
                await asyncio.wait_for(evict_jobs(strong, hang), EVICTION_TIMEOUT_S)
        self._worker.send_signal(signal.SIGKILL)


# -- inspecting another process's threads ------------------------------------------------------------------------------


async def _computing_thread(pid: int) -> int | None:
    """Return the id of the process's only busy thread, which presumably holds the GIL.

    Returns None if no thread is busy, or if several are.
    """
    before = thread_cpu_ticks(pid)
    await asyncio.sleep(CPU_SAMPLE_S)
    after = thread_cpu_ticks(pid)
    busy = [thread for thread, cpu_time in after.items() if cpu_time - before.get(thread, 0) >= BUSY_CPU_TIME]
    return busy[0] if len(busy) == 1 else None


def _lock_waits(pid: int) -> dict[int, int]:
    """Return a dict from thread id to the number of times that the thread has blocked (voluntary context switches).

    Threads that are now waiting for something other than a lock, such as I/O, are left out.
    """
    waits = {}
    with contextlib.suppress(OSError, IndexError):
        for thread in (PROC / f"{pid}/task").iterdir():
            # ``wchan`` names the kernel function that a thread sleeps in, and is "0" for a running thread.
            sleeps_in = (thread / "wchan").read_text()
            if sleeps_in == "0" or "futex" in sleeps_in:
                status = (thread / "status").read_bytes()
                switches = re.findall(rb"\nvoluntary_ctxt_switches:\s+(\d+)", status)[0]
                waits[int(thread.name)] = int(switches)
    return waits


def suspect_stacks(dump: bytes, waiters: Collection[bytes] = (), *, is_thread_known: bool) -> list[list[SourceLine]]:
    """Parse a ``faulthandler`` dump, and return the stacks that may be causing the hang.

    If ``is_thread_known``, return only the stack of the signalled thread. Otherwise, return the stack of every thread
    that might hold the GIL. ``waiters`` has the ids of threads to rule out, because they wait for the GIL.
    """
    stacks = []
    # The dump has one paragraph for each thread, which lists the innermost frame first.
    for paragraph in dump.decode("unicode_escape", errors="replace").split("\n\n"):
        frames = re.findall(r'File "(.*)", line (\d+) in (.*)', paragraph)
        frames.reverse()
        if is_thread_known:
            is_suspect = paragraph.startswith(("Current thread", "Stack"))
        else:
            is_waiter = any(thread_id.decode() in paragraph for thread_id in waiters)
            is_suspect = _is_running_user_code([file for file, _, _ in frames]) and not is_waiter
        if is_suspect:
            linecache.checkcache()
            stacks.append([(file, int(line), name, linecache.getline(file, int(line))) for file, line, name in frames])
    return stacks


def _is_running_user_code(files: list[str]) -> bool:
    """Whether a stack with these files, the innermost last, is in the user's code and is not known to be waiting."""
    return any(is_user_file(file) for file in files) and not files[-1].endswith(WAITING_FILES)
