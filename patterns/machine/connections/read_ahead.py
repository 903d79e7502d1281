"""Measures how far a proxy is behind its senders, and limits that.

ZeroMQ's receive queues have no limit (see backlog.py), and do not tell their length. So a proxy that finds many
messages waiting *reads ahead*: it moves them into its backlog, which counts their bytes. Reading is faster than
forwarding.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import zmq

from zmesh.patterns.machine.connections.backlog import Backlog, held_bytes
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.frames import NOBLOCK
from zmesh.patterns.machine.protocol import Frames

# A proxy reads ahead after each *step*, in which it has forwarded this much without emptying its socket.
STEP_BYTES: Final = 128 * 1024
# Unless reading is throttled, a step has at most this many messages, because large ones may follow a small one.
MAX_LIMITED_STEP: Final = 32
# Reading ahead takes about 1 us per message, which is half the time of forwarding a small one. So it is *throttled*
# below the default limit: a burst of small messages has this long to end by itself, and each read is followed by a
# pause of many times its length.
SMALL_MESSAGE_BYTES: Final = 256
SMALL_BURST_S: Final = 2.0
PAUSE_FACTOR: Final = 20
# ZeroMQ's queue grows unseen during a pause, so a pause lasts at most this long.
MAX_PAUSE_S: Final = 0.1
# If one read drops this much without reaching the end of ZeroMQ's queue, the senders are even faster than reading.
# ZeroMQ's queue grows during such a read, so this must be small. The proxy then forwards as much before it reads again.
FLOOD_BYTES: Final = 8 * 1024 * 1024
# After reading this much without reaching the end, a proxy also counts what arrives meanwhile against its limit.
LONG_READ_BYTES: Final = 2 * 1024 * 1024
# In a flood, the proxy returns to its other work after discarding this many frames.
MAX_DISCARDED_FRAMES: Final = 200_000

TOO_FAR_BEHIND: Final = (
    "%(owner)s dropped %(count)d message(s), because it was more than %(limit)d bytes behind its senders: send less, "
    "or raise max_backlog_bytes="
)


class ReadAhead:
    """Fills the backlog of one socket of a proxy. A limit that the user has chosen is never throttled."""

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        receive: Callable[[int], list[bytes]],
        backlog: Backlog,
        meters: Callable[[], list[TrafficMeter]],
        *,
        is_throttled: bool,
    ) -> None:
        self.backlog = backlog
        # Throttling is suspended from the time at which the backlog reaches its limit until it is empty.
        self.is_throttled = is_throttled
        self._may_throttle = is_throttled
        # The driver resets this time whenever it finds the socket empty.
        self.behind_since: float | None = None
        self._message_bytes = 0
        self._meters = meters
        self._socket = socket
        self._receive = receive
        self._paused_until = -math.inf
        # A flood lasts until the backlog has shrunk to this size. Without a flood, it is infinite.
        self._flood_ends_at_bytes = math.inf

    def count_per_step(self, first: Frames) -> int:
        """Return how many messages to receive in a step, including ``first``, which is empty if it was dropped."""
        if first:
            self._message_bytes = held_bytes(first)
        further = STEP_BYTES // max(self._message_bytes, SMALL_MESSAGE_BYTES)
        if not self.is_throttled:
            further = min(further, MAX_LIMITED_STEP)
        # Each step forwards something, even if every read drops messages.
        return 1 + further if first else 2 + further

    def read(self) -> None:
        """Move waiting messages from ZeroMQ to the backlog, and drop those that exceed its limit."""
        if self._may_throttle and not self.backlog:
            self.is_throttled = True
        if self.is_throttled:
            self._read_if_due()
        elif self.backlog and self.backlog.size_bytes > self._flood_ends_at_bytes:
            self._discard_waiting()
        else:
            self._read_all()

    def _read_if_due(self) -> None:
        now = time.monotonic()
        if self.behind_since is None:
            self.behind_since = now
        is_small_burst = self._message_bytes < SMALL_MESSAGE_BYTES and now < self.behind_since + SMALL_BURST_S
        if is_small_burst or now < self._paused_until:
            return
        self._read_all()
        ended_at = time.monotonic()
        self._paused_until = ended_at + min(PAUSE_FACTOR * (ended_at - now), MAX_PAUSE_S)

    def _read_all(self) -> None:
        """Read until the socket is empty, or until it is clear that there is a flood."""
        backlog = self.backlog
        max_bytes = backlog.limit_bytes
        if self._may_throttle and not self.is_throttled:
            # Nothing is forwarded during a read, so after an overflow, the next flood must be noticed soon.
            max_bytes = min(max_bytes, backlog.size_bytes + 2 * FLOOD_BYTES)
        self._flood_ends_at_bytes = math.inf
        dropped_bytes = 0
        check_at_bytes = backlog.size_bytes + LONG_READ_BYTES
        # These are the size of the backlog and the count of received bytes at the first check.
        first_check: tuple[int, int] | None = None
        has_more = True
        while has_more:
            has_more = backlog.read(self._receive, STEP_BYTES)
            dropped_bytes += backlog.trim()
            is_flood = dropped_bytes >= FLOOD_BYTES
            if has_more and not dropped_bytes and backlog.size_bytes >= check_at_bytes:
                check_at_bytes = backlog.size_bytes + LONG_READ_BYTES
                received_bytes = self._received_bytes()
                first_check = first_check or (backlog.size_bytes, received_bytes)
                first_size_bytes, first_received_bytes = first_check
                arrived_bytes = (received_bytes - first_received_bytes) * backlog.memory_per_wire_byte()
                is_flood = first_size_bytes + arrived_bytes > max_bytes
            if dropped_bytes or is_flood:
                self.is_throttled = False
            if has_more and is_flood:
                self._flood_ends_at_bytes = backlog.size_bytes - FLOOD_BYTES
                return

    def _received_bytes(self) -> int:
        """Return how much the TCP connections have received."""
        readings = [meter.read() for meter in self._meters()]
        return sum(counters.received_bytes for counters in readings if counters is not None)

    def _discard_waiting(self) -> None:
        """Drop what waits in ZeroMQ, frame by frame, which is several times faster than receiving messages.

        Asking where each message ends would take most of that time, so the count assumes that all messages have as many
        frames as the newest one in the backlog.
        """
        receive_into = super(zmq.Socket, self._socket).recv_into
        # ZeroMQ truncates each frame to the size of this buffer.
        buffer = bytearray(1)
        frames = 0
        try:
            with suppress(zmq.Again):
                while frames < MAX_DISCARDED_FRAMES:
                    receive_into(buffer, flags=NOBLOCK)
                    frames += 1
        finally:
            while self._socket.get(zmq.RCVMORE):
                receive_into(buffer, flags=NOBLOCK)
                frames += 1
            self.backlog.count_dropped_frames(frames)
