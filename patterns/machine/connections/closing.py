"""Lets closing last while data moves.

ZeroMQ's linger period is fixed once a socket is closed. So a driver first waits with its sockets still open, for as
long as their peers take data, and then closes them with the usual short period.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Collection, Hashable
from typing import Final

from zmesh.patterns.machine.connections.pattern_socket import PatternSocket
from zmesh.patterns.machine.connections.traffic import MIN_PROGRESS_BYTES
from zmesh.patterns.machine.sockets import LINGER_MS

# Closing ends after this long, however much is left to send.
MAX_CLOSING_S: Final = 30.0
# The peers are stalled once none has taken data for this long.
STALL_S: Final = LINGER_MS / 1000
POLL_S: Final = 0.01
# After a stall, a socket still lingers this long, so that its other peers get their last messages.
LAST_LINGER_S: Final = 0.1


def is_ending_normally() -> bool:
    """Whether the calling code has finished its work, and is not reacting to Ctrl-C, a cancellation or an error."""
    error = sys.exception()
    if error is None and not threading.main_thread().is_alive():
        error = getattr(sys, "last_exc", None)  # This exception has ended the program.
    if isinstance(error, SystemExit):
        return not error.code
    return error is None or isinstance(error, GeneratorExit)


def release_queues(sockets: Collection[PatternSocket]) -> None:
    """Make ZeroMQ discard the messages that it could not send before the program's exit.

    pyzmq is about to free the large ones, and the process would crash if ZeroMQ then sent or released one of them.
    """
    congested = [socket for socket in sockets if socket.disconnect_congested()]
    if congested:
        time.sleep(LAST_LINGER_S)


class ClosingPeriod:
    """The time that one driver may take to send its last messages. Create this when closing begins."""

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        # The sockets' own linger period follows this one.
        self._ends_at = self._began_at + MAX_CLOSING_S - STALL_S
        self._moved_at = self._began_at
        self._measured_at = -math.inf
        self._positions: dict[Hashable, int] = {}

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self._ends_at

    def limit_to(self, duration_s: float) -> None:
        """End the period at most this long after its beginning. Any thread may call this."""
        self._ends_at = min(self._ends_at, self._began_at + duration_s)

    def deadline(self, sockets: Collection[PatternSocket]) -> float:
        """Return when to stop waiting for these sockets. Call this repeatedly, because progress delays it."""
        if time.monotonic() >= self._measured_at + POLL_S:
            self._measure(sockets)
        return min(self._moved_at + STALL_S, self._ends_at)

    def wait(self, sockets: Collection[PatternSocket], *, shortens_linger: bool) -> None:
        """Block until the sockets have sent their queues, their peers are stalled, or the period is over.

        With ``shortens_linger``, a stall uses up the sockets' own linger period.
        """
        self._measure(sockets)
        backed_up: list[PatternSocket] = []
        has_moved = False
        while not self.is_over:
            time.sleep(POLL_S)
            for socket in sockets:
                socket.flush_for(POLL_S)
            if self._measure(sockets):
                has_moved = True
                continue
            # On a busy machine, ZeroMQ may be late to refill the kernel's buffer of a moving connection.
            backed_up = [socket for socket in sockets if socket.is_backed_up(counts_kernel_queue=has_moved)]
            if not backed_up or time.monotonic() >= self._moved_at + STALL_S - LAST_LINGER_S:
                break
        for socket in sockets:
            socket.waited_s = time.monotonic() - self._began_at
        if shortens_linger:
            for socket in backed_up:
                socket.linger_s = LAST_LINGER_S

    def _measure(self, sockets: Collection[PatternSocket]) -> bool:
        """Return whether data has left since the last call."""
        has_moved = False
        for socket in sockets:
            for key, position in socket.send_positions().items():
                earlier = self._positions.setdefault(key, position)
                # Heartbeats are too small to count.
                is_progress = position >= earlier + MIN_PROGRESS_BYTES
                if is_progress or position < earlier:
                    self._positions[key] = position
                has_moved |= is_progress
        is_first = self._measured_at == -math.inf
        self._measured_at = time.monotonic()
        if has_moved or is_first:
            self._moved_at = self._measured_at
        return has_moved
