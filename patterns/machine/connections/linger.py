"""Reports the messages that a socket loses when it closes.

A default socket lingers forever, whereas the patterns never hang on exit. ZeroMQ does not report the resulting loss, so
the warning is derived from the socket's connections.
"""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from typing import Final

from zmesh.patterns.machine.connections.open_connections import OpenConnections
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.sockets import LINGER_MS

LINGER_POLL_S: Final = 0.01
# ZeroMQ's clock is coarse, so its timer may end the linger period slightly early.
LINGER_MARGIN_S: Final = 0.005
MAX_LOGGING_S: Final = 1.0

LINGER_EXPIRED: Final = (
    "%(owner)s was closed, and %(count)d %(receiver)s(s) may miss its last messages, which were not sent within "
    "%(linger_s)g s: pass options={zmq.LINGER: milliseconds} to wait longer, or -1 for no limit"
)


class LingerWatch:
    """Warns if the linger period of a closed socket ends before its messages are sent.

    ZeroMQ closes each connection once it has passed that connection's queue to the kernel. A connection that lasts
    for the whole period therefore loses the rest of its queue. A thread watches for that, because ZeroMQ lingers in
    the background, and the context may belong to the user.

    ``receiver`` is the warning's word for the other end of a connection.
    """

    def __init__(self, connections: OpenConnections, losses: LossReporter, receiver: str) -> None:
        self._losses = losses
        self._receiver = receiver
        self._total_s = 0.0
        self._connections = connections
        self._thread: threading.Thread | None = None
        self._has_ended = threading.Event()

    def start(self, linger_s: float, waited_s: float = 0.0) -> None:
        """Begin to watch. Call this just before closing the socket, whose driver has already waited ``waited_s``."""
        # A wait takes no exact time, so the warning rounds it.
        self._total_s = round(linger_s + waited_s) if waited_s else linger_s
        connections = self._connections.meters()
        # With 0, the user has asked to discard the queues. An unlimited period loses nothing.
        if linger_s in (0, math.inf) or not connections:
            return
        until = time.monotonic() + linger_s - min(LINGER_MARGIN_S, linger_s / 2)
        # The program's exit waits for the warning, but never for longer than the default period.
        thread = threading.Thread(
            target=self._watch,
            args=(connections, linger_s, until),
            name="zmesh-patterns-linger",
            daemon=linger_s > LINGER_MS / 1000,
        )
        # Starting fails at interpreter exit, or at the thread limit.
        with suppress(RuntimeError):
            thread.start()
            self._thread = thread

    def finish(self) -> None:
        """Wait for the warning, if there is one. Call this after the socket's context has been terminated."""
        if self._thread is not None:
            uninterrupted(self._has_ended.set)
            # The wait is limited, because a log handler may publish, and so wait for the caller's lock.
            self._thread.join(MAX_LOGGING_S)

    def _watch(self, connections: list[TrafficMeter], linger_s: float, until: float) -> None:
        has_ended = False
        while connections and not has_ended:
            has_ended = self._has_ended.wait(min(LINGER_POLL_S, linger_s / 10))
            # The clock is read last, so a connection that ends with the period never counts as flushed.
            still_open = [meter for meter in connections if meter.is_open()]
            if time.monotonic() >= until:
                count = len(connections)
                self._losses.add_and_log(LINGER_EXPIRED, count, receiver=self._receiver, linger_s=self._total_s)
                return
            connections = still_open
