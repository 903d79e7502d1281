"""``HangMonitor``: notices that a worker's heartbeat has stopped, finds the cause, and ends the hang."""

from __future__ import annotations

import asyncio
import contextlib
import linecache
import os
import re
import signal
import time
from collections.abc import Callable, Collection
from math import inf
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
from zmesh.node.control.thread import BLOCKED_CHECKS
from zmesh.node.network import node_of
from zmesh.tools.hang_watchdog import HANG_SIGNAL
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
# A thread that uses this many CPU ticks within ``CPU_SAMPLE_S`` counts as busy. A thread that only waits for the GIL
# uses about one tick.
COMPUTING_TICKS: Final = 4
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
        self._last_tick = self._checked_at = self._silent_s = self._stopping_s = 0.0
        self._is_hung = asyncio.Event()

    async def run(self, report: Callable[[WorkerProcess, Unhealthy], None]) -> None:
        """Monitor the worker, and call ``report`` for each hang. Returns only after killing the worker."""
        self._timers.add(self._check, self._timers.idle_interval_s / 2)
        try:
            while True:
                await self._is_hung.wait()
                last_tick = self._last_tick
                hang = await self._interrupt()
                report(self._worker, Unhealthy(hang.reason, hang.stack))
                if self._worker.timestamp(LOOP_OFFSET) == last_tick:
                    return await self._kill(hang)
                self._worker.receive(Unhealthy(hang.reason, hang.stack))
                self._is_hung.clear()
        finally:
            self._timers.remove(self._check)

    def _check(self, now: float) -> float:
        """Measure how long the worker's loop has been silent, and set ``_is_hung``. Returns the next check's time."""
        # Cap the elapsed time: a longer gap means that the supervisor was suspended, and probably the worker too.
        elapsed_s = min(now - self._checked_at, self._timers.idle_interval_s)
        self._checked_at = now
        tick = self._worker.timestamp(LOOP_OFFSET)
        self._silent_s = self._silent_s + elapsed_s if tick and tick == self._last_tick else 0.0
        self._last_tick = tick
        if self._silent_s >= BLOCKED_CHECKS * self._timers.idle_interval_s:
            self._worker.stalled_tick = tick
        if self._worker.is_stopping:
            self._stopping_s += elapsed_s
        config = self._node.config
        spared_until = self._worker.timestamp(SPARED_OFFSET)
        excess_s = self._silent_s - config.hang_timeout_s
        is_late = (excess_s >= 0 and now >= spared_until) or self._stopping_s >= config.grace_period_s + LATE_STOP_S
        if config.hang_timeout_s and is_late and not self._worker.is_answering:
            self._is_hung.set()
        elif 0 <= excess_s < self._timers.idle_interval_s and now < spared_until < inf:
            self._on_spared()
        return self._timers.next_idle_check(now)

    async def _interrupt(self) -> Hang:
        """Signal the thread that probably blocks the worker, and find the suspected code and jobs in the stack dump."""
        worker = self._worker
        reason = f"did not answer for {self._silent_s:.0f} s (see --hang-timeout-s)"
        is_gil_free = time.monotonic() - self._worker.timestamp(CONTROL_OFFSET) < 2 * self._timers.idle_interval_s
        thread = worker.pid if is_gil_free else await _computing_thread(worker.pid)
        before = _lock_waits(worker.pid)
        dump = await self._signal([thread or worker.pid], INTERRUPT_TIMEOUT_S)
        stacks = suspect_stacks(dump, is_thread_known=thread is not None)
        # If it is unclear which thread holds the GIL, rule out the threads that are waiting for the GIL.
        if len(stacks) > 1 and not worker.is_answering:
            waiters = [each for each, n in _lock_waits(worker.pid).items() if n - before.get(each, n) >= GIL_WAKEUPS]
            names = re.findall(rb"Current thread( 0x\w+ )", await self._signal(waiters, INTERRUPT_TIMEOUT_S / 2))
            stacks = suspect_stacks(dump, names, is_thread_known=False) or stacks
        labels = (read_label(name) for stack in stacks for _, _, name, _ in stack)
        suspects = {label.uid: label.policy for label in labels if label}
        return Hang(worker.name, now_ms(), reason, "\n".join(map(format_stack, stacks)), suspects, len(stacks) == 1)

    async def _signal(self, threads: Collection[int], duration_s: float) -> bytes:
        """Signal each of ``threads`` in turn, and return the stack dumps that the worker writes in response.

        Each dump shows all threads, and labels the thread that received the signal "Current thread".
        """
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


async def _computing_thread(pid: int) -> int | None:
    """Return the id of the process's only busy thread, which presumably holds the GIL.

    Returns None if no thread is busy, or if several are.
    """
    before = thread_cpu_ticks(pid)
    await asyncio.sleep(CPU_SAMPLE_S)
    busy = [each for each, ticks in thread_cpu_ticks(pid).items() if ticks - before.get(each, 0) >= COMPUTING_TICKS]
    return busy[0] if len(busy) == 1 else None


def _lock_waits(pid: int) -> dict[int, int]:
    """Return a dict from thread id to the number of times that the thread has blocked (voluntary context switches).

    Threads that are now waiting for something other than a lock, such as I/O, are left out.
    """
    waits = {}
    with contextlib.suppress(OSError, IndexError):
        for thread in (PROC / f"{pid}/task").iterdir():
            # ``wchan`` names the kernel function that a thread sleeps in, and is "0" for a running thread.
            if (reason := (thread / "wchan").read_text()) == "0" or "futex" in reason:
                waits[int(thread.name)] = int((thread / "status").read_bytes().split(b"\nvoluntary")[1].split()[1])
    return waits


def suspect_stacks(dump: bytes, waiters: Collection[bytes] = (), *, is_thread_known: bool) -> list[list[SourceLine]]:
    """Parse a ``faulthandler`` dump, and return the stacks that may be causing the hang.

    If ``is_thread_known``, return only the stack of the dump's "Current thread". Otherwise, return the stack of every
    thread that might hold the GIL. ``waiters`` has the ids of threads to rule out, because they wait for the GIL.
    """
    stacks = []
    for thread in dump.decode("unicode_escape", errors="replace").split("\n\n"):
        frames = re.findall(r'File "(.*)", line (\d+) in (.*)', thread)[::-1]
        is_active = any(is_user_file(file) for file, _, _ in frames) and not frames[-1][0].endswith(WAITING_FILES)
        is_waiter = any(name.decode() in thread for name in waiters)
        if thread.startswith("Current thread") if is_thread_known else is_active and not is_waiter:
            linecache.checkcache()
            stacks.append([(file, int(line), name, linecache.getline(file, int(line))) for file, line, name in frames])
    return stacks
