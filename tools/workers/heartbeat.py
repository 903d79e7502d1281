"""The heartbeat by which a worker shows its supervisor that its event loop is running.

The worker and the supervisor have the same anonymous file open. The worker writes timestamps to the start of the file,
and ``HangMonitor`` in the supervisor reads them. A heartbeat therefore needs no message and no wake-up of its own. When
the supervisor signals a hung worker, ``faulthandler`` appends the worker's stacks to the file.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import logging
import os
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Final

from zmesh import AgentNetwork
from zmesh.base.interpreter.stacks import call_stacks, format_stack, source_lines
from zmesh.base.system import open_memory_file, resident_bytes
from zmesh.tools.framework.debugging import DEBUGGER_FILES
from zmesh.tools.framework.options import NodeSettings
from zmesh.tools.hang_watchdog import HANG_SIGNAL, MAX_BLOCK_S, HangWatchdog
from zmesh.tools.workers.abandoned_threads import AbandonedThreads
from zmesh.tools.workers.channel import Unhealthy, encode

_log = logging.getLogger("zmesh.node")

TIMESTAMP: Final = struct.Struct("d")
# The file begins with three monotonic timestamps. The first says when the event loop last ran. It is 0 during startup
# and shutdown code.
LOOP_OFFSET: Final = 0
# The second says until when blocking code must not be interrupted. It is infinite in a debugger.
SPARED_OFFSET: Final = 8
# The third says when the control thread last saw the loop blocked. That thread ran then, so the GIL was free.
CONTROL_OFFSET: Final = 16
STACKS_OFFSET: Final = 24
MIB: Final = 2**20


def open_heartbeat_file() -> int:
    try:
        file = open_memory_file()
    except OSError:
        with tempfile.TemporaryFile() as temporary:
            file = os.dup(temporary.fileno())
    os.ftruncate(file, STACKS_OFFSET)
    return file


class WorkerWatchdog(HangWatchdog):
    """Writes a worker's heartbeat, and reports hung threads and excess memory to the supervisor.

    The base class calls ``_tick`` periodically on the event loop, and ``_enforce`` on the node's control thread while
    the loop is blocked. Unlike the base class, this watchdog sends no signal itself: the supervisor decides that.

    A thread is *abandoned* if it still runs after its call or job has timed out or was cancelled.
    """

    _fallback_limit_s = MAX_BLOCK_S
    _uses_kernel_timer = False

    def __init__(
        self,
        network: AgentNetwork,
        file: int,
        settings: NodeSettings,
        threads: AbandonedThreads,
        send: Callable[[bytes], None],
    ) -> None:
        # A timeout that the user has set is *strict*: neither a debugger nor a call's remaining time extends it.
        super().__init__(network, is_strict=settings.hang_timeout_s is not None)
        self._file = file
        self._memory_limit = settings.worker_memory_limit
        self._send = send
        self._threads = threads
        # The abandoned calls that have kept other work waiting. The set is empty until one has been reported.
        self.blocking_calls: set[object] = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        self._increase_memory_limit_if_exceeded()
        with super().watching():
            try:
                yield
            finally:
                os.pwrite(self._file, TIMESTAMP.pack(0.0), LOOP_OFFSET)
                # Abandoned threads may occupy the default executor. Replace it, because shutdown code may need a free
                # thread, and because asyncio would wait for those threads at the exit.
                if self._threads.running():
                    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())

    def _increase_memory_limit_if_exceeded(self) -> None:
        """Increase a limit that the worker exceeds from the start, because each replacement would exceed it too."""
        if not self._memory_limit:
            return
        used = resident_bytes()
        if used > self._memory_limit:
            self._memory_limit = 2 * used
            advice = "It is only replaced at twice that size: raise --worker-memory-limit"
            _log.warning("this worker starts with %d MiB, which is above its limit. %s", used // MIB, advice)

    def _tick(self, now: float) -> float:
        """Write the heartbeat, and check the memory and the threads. Returns the time of the next tick."""
        self._begin_interval()
        self._dump_on_signal(all_threads=True)
        os.pwrite(self._file, TIMESTAMP.pack(self._ticked_at) + TIMESTAMP.pack(self._spared_until), LOOP_OFFSET)

        if self._memory_limit:
            used = resident_bytes()
            if used > self._memory_limit:
                reason = f"uses {used // MIB} MiB, more than its limit of {self._memory_limit // MIB} MiB"
                self._send(encode(Unhealthy(reason)))

        is_debugging = self._spared_until == inf
        if self._timeout_s and not is_debugging:
            self._check_threads()
        return self._timers.next_sign_of_life(now)

    def _check_threads(self) -> None:
        """Ask the supervisor, once, for a replacement if an abandoned thread keeps other work waiting."""
        # Half of the hang timeout is enough, because the thread has already had the time limit of its call.
        limit_s = self._timeout_s / 2
        blocking = self._threads.blocking(limit_s)
        # Send nothing if a replacement was already requested, or if no thread is in the way.
        if self.blocking_calls or not blocking:
            self.blocking_calls.update(blocking)
            return

        def is_blocking(call: object) -> bool:
            return any(call is other for other in blocking)

        for stack in map(source_lines, call_stacks(is_blocking)):
            is_in_debugger = any(file.endswith(DEBUGGER_FILES) for file, *_ in stack)
            if self._is_strict or not is_in_debugger:
                reason = (
                    f"has a thread that keeps other work waiting {limit_s:g} s after its call or job timed out or was "
                    "cancelled"
                )
                self._send(encode(Unhealthy(reason, format_stack(stack), may_finish_work=True)))
                self.blocking_calls = set(blocking)
                return

    def _enforce(self, blocked_s: float) -> None:
        """Write the timestamps from which the supervisor decides whether to send the signal."""
        # This thread runs, so the GIL is free, and the stack of the loop's thread explains the hang.
        self._dump_on_signal(all_threads=False)
        os.pwrite(self._file, TIMESTAMP.pack(self._spared_until) + TIMESTAMP.pack(time.monotonic()), SPARED_OFFSET)

    def _dump_on_signal(self, *, all_threads: bool) -> None:
        """Choose whether the supervisor's signal dumps every stack, or only that of the thread which receives it.

        ``faulthandler`` reads the stacks without a lock, and can crash the process if another thread changes its stack
        meanwhile. A dump of all threads is therefore safe only while one thread holds the GIL and stops the others.
        """
        faulthandler.register(HANG_SIGNAL, self._file, all_threads=all_threads, chain=True)

    def _is_due(self) -> bool:
        """Whether the loop is still blocked when the signal arrives. It may have recovered in the meantime."""
        return time.monotonic() - self._ticked_at > self._timers.idle_interval_s
