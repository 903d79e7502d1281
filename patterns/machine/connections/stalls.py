"""Decides when a listening socket closes a connection whose peer accepts no data.

The kernel's own limit, ``TCP_MAXRT``, cannot make that decision. On Linux, it also closes the connection of a slow
reader whose receive window is full (tcp(7), TCP_USER_TIMEOUT), and ZeroMQ then discards that peer's queue.

The host of a slow reader still answers TCP's probes, whereas an unreachable host answers nothing. A short outage looks
like a power loss, so even an unreachable peer keeps its queue for a while, unless it holds up work for other peers.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import zmq

from zmesh.base.system import limit_probe_interval
from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import Frames

CHECK_INTERVAL_S: Final = 0.4
# A peer is unreachable after its host has answered nothing for this long. Noticing that can take about a second more.
UNREACHABLE_S: Final = 4.5
# The queue of an unreachable peer is kept for this long, if no other peer needs its work.
MAX_OUTAGE_S: Final = 60.0
# Where a publisher's queues count only messages, a frozen subscriber of large ones could exhaust the memory.
MAX_STALLED_BYTES: Final = 256 * 1024 * 1024
# TCP probes a full window with exponential backoff, which would hide the power loss of a slow reader for minutes.
STALLED_PROBE_INTERVAL_S: Final = 1.0
# The kernel's default interval is restored once a peer is unreachable. The kernel closes a connection after 15
# unanswered probes, so with one probe per second, the queue would be lost long before ``MAX_OUTAGE_S``.
USUAL_PROBE_INTERVAL_S: Final = 120.0

DISCONNECTED: Final = "%(host)s was disconnected from port %(port)d, and its queue was dropped: %(reason)s"


class _AcceptedConnection:
    """The measurements of one TCP connection.

    ``stalled_s`` is how long the peer has accepted none of the pending data, which also happens with a slow reader.
    ``unanswered_s`` is how long its host has not even answered TCP's probes. Both are 0 on a healthy connection.
    """

    def __init__(self, descriptor: int) -> None:
        self.meter = TrafficMeter(descriptor)
        self.stalled_s = 0.0
        self.unanswered_s = 0.0
        # These count what was published during the stall.
        self.queued_messages = 0
        self.queued_bytes = 0
        self._stalled_at: float | None = None
        self._sent_bytes = 0
        self._probe_interval_s = USUAL_PROBE_INTERVAL_S

    def measure(self, now: float) -> None:
        counters = self.meter.read()
        if counters is None:
            return
        if counters.sent_bytes != self._sent_bytes or not counters.has_unacknowledged:
            self._sent_bytes = counters.sent_bytes
            self._stalled_at = None
            self.queued_messages = 0
            self.queued_bytes = 0
        if counters.has_unacknowledged and self._stalled_at is None:
            self._stalled_at = now
        self.stalled_s = 0.0 if self._stalled_at is None else now - self._stalled_at
        # The kernel's value includes the time for which the connection was idle before the stall.
        self.unanswered_s = min(counters.unanswered_s, self.stalled_s)
        is_in_doubt = self.stalled_s > 0 and self.unanswered_s < UNREACHABLE_S
        self._set_probe_interval(STALLED_PROBE_INTERVAL_S if is_in_doubt else USUAL_PROBE_INTERVAL_S)

    def abort(self, losses: LossReporter, reason: str) -> None:
        """Discard the unsent data, and make ZeroMQ close the connection."""
        with suppress(OSError):
            host, port = self.meter.abort()
            losses.add_and_log(DISCONNECTED, 1, host=host, port=port, reason=reason)

    def _set_probe_interval(self, interval_s: float) -> None:
        if interval_s != self._probe_interval_s:
            self._probe_interval_s = interval_s
            with suppress(OSError), self.meter.duplicate() as connection:
                limit_probe_interval(connection, interval_s)


class StallDetector:
    """Watches the TCP connections of one listening socket, which reports each as ``accepted`` and ``closed``.

    ``kind`` is the socket's ZeroMQ type, and ``max_queued`` is its high-water mark.
    """

    def __init__(self, kind: int, max_queued: int, losses: LossReporter) -> None:
        self._losses = losses
        self._is_round_robin = kind in (zmq.PUSH, zmq.DEALER)
        self._is_publisher = kind in (zmq.PUB, zmq.XPUB)
        self._max_queued = max_queued or math.inf
        self._connections: dict[int, _AcceptedConnection] = {}
        self._stalled: list[_AcceptedConnection] = []
        self._check_at = 0.0

    @property
    def wants_messages(self) -> bool:
        """Whether the socket must pass each outgoing message to ``sent``."""
        return self._is_publisher and bool(self._stalled)

    def accepted(self, descriptor: int) -> None:
        self._connections[descriptor] = _AcceptedConnection(descriptor)

    def closed(self, descriptor: int) -> None:
        self._connections.pop(descriptor, None)

    def unanswered_s(self, descriptor: int) -> float | None:
        """Return for how long a connection's host has not answered, or None if the connection has closed."""
        connection = self._connections.get(descriptor)
        return None if connection is None else connection.unanswered_s

    def sent(self, frames: Frames) -> None:
        """Add a published message to the estimated queue of each stalled subscriber."""
        size_bytes = held_bytes(frames)
        for connection in self._stalled:
            if connection.queued_messages < self._max_queued:
                connection.queued_messages += 1
                connection.queued_bytes += size_bytes

    def check(self, now: float, workers: Collection[int]) -> None:
        """Close the connections that have reached a limit. ``workers`` has the descriptors of a broker's workers."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_INTERVAL_S
        for connection in self._connections.values():
            connection.measure(now)
        self._stalled = [connection for connection in self._connections.values() if connection.stalled_s]
        # A round-robin socket could give an unreachable peer's share of the work to any peer that answers.
        has_substitute = self._is_round_robin and any(not other.unanswered_s for other in self._connections.values())
        for descriptor, connection in self._connections.items():
            holds_up_work = has_substitute or descriptor in workers
            limit_s = UNREACHABLE_S if holds_up_work else MAX_OUTAGE_S
            if connection.unanswered_s >= limit_s:
                connection.abort(
                    self._losses,
                    f"it was unreachable for {connection.unanswered_s:.0f} s (check its power and network)",
                )
            elif connection.stalled_s >= UNREACHABLE_S and connection.queued_bytes > MAX_STALLED_BYTES:
                connection.abort(
                    self._losses,
                    f"it read nothing while {connection.queued_messages} messages of more than "
                    f"{MAX_STALLED_BYTES // 2**20} MiB in total were published (check whether it hangs)",
                )
