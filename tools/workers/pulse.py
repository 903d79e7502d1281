"""How a worker shows its supervisor that it is well, without a wake-up or a message of its own.

Both have the same anonymous file open. It begins with two timestamps, and ``faulthandler`` appends stacks to it.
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
from types import FrameType
from typing import Final

from zmesh import AgentNetwork
from zmesh.base.process.portability import open_memory_file, resident_bytes
from zmesh.functions.jobs.diagnostics.stacks import call_stack, format_stack
from zmesh.functions.thread_pool import abandoned_calls
from zmesh.tools.hang_watchdog import HANG_SIGNAL, HangWatchdog
from zmesh.tools.workers.channel import Unfit, encode

_log = logging.getLogger("zmesh.node")

TIMESTAMP: Final = struct.Struct("d")
LOOP_OFFSET: Final = 0  # the last tick of the event loop; 0 during startup and shutdown code
CONTROL_OFFSET: Final = 8  # when the control thread last saw the loop blocked, which shows that the GIL is free
STACKS_OFFSET: Final = 16
MIB: Final = 2**20


def open_pulse_file() -> int:
    try:
        file = open_memory_file()
    except OSError:
        with tempfile.TemporaryFile() as temporary:
            file = os.dup(temporary.fileno())
    os.ftruncate(file, STACKS_OFFSET)
    return file


class Pulse(HangWatchdog):
    """The watchdog of a worker. It leaves the signal to the supervisor, and reports hung threads and excess memory."""

    def __init__(self, network: AgentNetwork, file: int, memory_limit: int | None, send: Callable[[bytes], None]):
        super().__init__(network)
        self._file = file
        self._memory_limit = memory_limit
        self._send = send
        self._ticked_at = 0.0

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        if self._memory_limit and (used := resident_bytes()) > self._memory_limit:
            self._memory_limit = 2 * used
            advice = "It is only replaced at twice that size: raise --worker-memory-limit"
            _log.warning("this worker starts with %d MiB, which is above its limit. %s", used // MIB, advice)
        with super().watching():
            faulthandler.register(HANG_SIGNAL, self._file, chain=True)
            try:
                yield
            finally:
                os.pwrite(self._file, TIMESTAMP.pack(0.0), LOOP_OFFSET)

    def _tick(self, now: float) -> float:
        self._ticked_at = time.monotonic()
        os.pwrite(self._file, TIMESTAMP.pack(self._ticked_at), LOOP_OFFSET)
        if self._memory_limit and (used := resident_bytes()) > self._memory_limit:
            self._send(encode(Unfit(f"uses {used // MIB} MiB, more than its limit of {self._memory_limit // MIB} MiB")))
        if abandoned_calls and self._timeout_s:
            self._check_threads(asyncio.get_running_loop().time())
        return self._timers.next_idle_check(now)

    def _check_threads(self, now: float) -> None:
        limit_s = self._timeout_s / 2  # the thread has had its own time limit already
        for call in [call for call, since in abandoned_calls.items() if now - since >= limit_s]:
            del abandoned_calls[call]
            if (stack := call_stack(call)) is not None:
                reason = f"has a thread that still runs {limit_s:g} s after its call or job timed out or was cancelled"
                self._send(encode(Unfit(reason, format_stack(stack))))

    def _on_blocked(self, blocked_s: float, frame: FrameType | None) -> None:
        os.pwrite(self._file, TIMESTAMP.pack(time.monotonic()), CONTROL_OFFSET)

    def _is_due(self) -> bool:
        return time.monotonic() - self._ticked_at > self._timers.idle_interval_s  # else the loop has just recovered
