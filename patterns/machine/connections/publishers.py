"""Warns of two losses that a publisher of the patterns has, and a default PUB socket does not.

A default PUB socket lingers forever, and queues messages while it reconnects. The patterns never hang on exit, and do
not count a subscriber that has gone. ZeroMQ reports neither of the resulting losses, so each warning here is derived
from the socket's connections, and names the option that prevents the loss.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import zmq

from zmesh.patterns.machine.connections.monitor import EndpointStatus, logger
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.protocol import Frames
from zmesh.patterns.machine.sockets import LINGER_MS

LINGER_POLL_S: Final = 0.01
# ZeroMQ's clock is coarse, so its timer may end the linger period slightly early.
LINGER_MARGIN_S: Final = 0.005
MAX_LOGGING_S: Final = 1.0
# A reconnect takes at least 100 ms, so a publisher that checks its connections this often misses no outage.
OUTAGE_CHECK_S: Final = 0.01
OUTAGE_WARNING_INTERVAL_S: Final = 60.0


class LingerWatch:
    """Warns if the linger period of a closed socket ends before its messages are sent.

    ZeroMQ closes each connection once it has passed that connection's queue to the kernel. A connection that lasts
    for the whole period therefore loses the rest of its queue. A thread watches for that, because ZeroMQ lingers in
    the background, and the context may belong to the user.

    A hub uses this too, because its bare peers confirm nothing. ``receiver`` is the word for one in the warning.
    """

    def __init__(self, owner: str, receiver: str = "subscriber") -> None:
        self._owner = owner
        self._receiver = receiver
        self._connections: dict[int, TrafficMeter] = {}
        self._thread: threading.Thread | None = None
        self._has_ended = threading.Event()

    def receive_event(self, event: int, descriptor: int) -> None:
        """Process an event of the socket's monitor."""
        if event in (zmq.Event.ACCEPTED, zmq.Event.CONNECTED):
            self._connections[descriptor] = TrafficMeter(descriptor)
        elif event == zmq.Event.DISCONNECTED:
            self._connections.pop(descriptor, None)

    def start(self, linger_s: float) -> None:
        """Begin to watch. Call this just before closing the socket."""
        connections = [meter for meter in self._connections.values() if meter.is_open()]
        # With 0, the user has asked to discard the queues. An unlimited period loses nothing.
        if linger_s in (0, math.inf) or not connections:
            return
        until = time.monotonic() + linger_s - LINGER_MARGIN_S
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
        self._has_ended.set()
        if self._thread is not None:
            # The wait is limited, because a log handler may publish, and so wait for the caller's lock.
            self._thread.join(MAX_LOGGING_S)

    def _watch(self, connections: list[TrafficMeter], linger_s: float, until: float) -> None:
        has_ended = False
        while connections and not has_ended:
            has_ended = self._has_ended.wait(LINGER_POLL_S)
            # The clock is read last, so a connection that ends with the period never counts as flushed.
            still_open = [meter for meter in connections if meter.is_open()]
            if time.monotonic() >= until:
                logger.warning(
                    "%s was closed, and %d %s(s) may miss its last messages, which were not sent within %g s: "
                    "pass options={zmq.LINGER: milliseconds} to wait longer, or -1 for no limit",
                    self._owner,
                    len(connections),
                    self._receiver,
                    linger_s,
                )
                return
            connections = still_open


class OutageWarner:
    """Warns once per outage if a connecting publisher publishes while it has lost a connection."""

    def __init__(self, owner: str, statuses: Sequence[EndpointStatus]) -> None:
        self._owner = owner
        self._statuses = statuses
        self._check_at = 0.0
        # For each endpoint, the ``ended_at`` of the last outage that was logged.
        self._logged = {status.endpoint: status.ended_at for status in statuses}
        self._quiet_until = dict.fromkeys(self._logged, -math.inf)

    def checking(self, send: Callable[[Frames], None], read_events: Callable[[], None]) -> Callable[[Frames], None]:
        """Wrap the socket's ``send`` in a check of its connections. ``read_events`` updates their statuses."""

        def check_and_send(frames: Frames) -> None:
            if time.monotonic() >= self._check_at:
                read_events()
                self._check(time.monotonic())
            send(frames)

        return check_and_send

    def _check(self, now: float) -> None:
        self._check_at = now + OUTAGE_CHECK_S
        for status in self._statuses:
            endpoint = status.endpoint
            is_new_outage = status.meter is None and status.ended_at > self._logged[endpoint]
            if is_new_outage and now >= self._quiet_until[endpoint]:
                self._logged[endpoint] = status.ended_at
                self._quiet_until[endpoint] = now + OUTAGE_WARNING_INTERVAL_S
                logger.warning(
                    "%s has lost its connection to %s, and drops the messages for it until it is back: pass "
                    "options={zmq.IMMEDIATE: 0} to queue them",
                    self._owner,
                    endpoint,
                )
