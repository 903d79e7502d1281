"""Measures how far a proxy is behind its senders, and limits that on request.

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
from zmesh.patterns.machine.frames import NOBLOCK
from zmesh.patterns.machine.loss_reporter import LOG_AGAIN_S, LossReporter
from zmesh.patterns.machine.protocol import BACKLOG_BYTES, Frames

# A proxy reads ahead after each *step*, in which it has forwarded this much without emptying its socket.
STEP_BYTES: Final = 128 * 1024
# With a limit, a step has at most this many messages, because large ones may follow a small one.
MAX_LIMITED_STEP: Final = 32
# Reading ahead takes about 1 us per message, which is half the time of forwarding a small one. So without a limit, a
# burst of small messages has this long to end by itself, and each read is followed by a pause of many times its length.
SMALL_MESSAGE_BYTES: Final = 256
SMALL_BURST_S: Final = 2.0
PAUSE_FACTOR: Final = 20
# If one read drops this much without reaching the end of ZeroMQ's queue, the senders are even faster than reading.
# ZeroMQ's queue grows during such a read, so this must be small. The proxy then forwards as much before it reads again.
FLOOD_BYTES: Final = 8 * 1024 * 1024
# In a flood, the proxy returns to its other work after discarding this many frames.
MAX_DISCARDED_FRAMES: Final = 200_000

BEHIND: Final = (
    "%(owner)s is %(limit_mib)d MiB behind its senders, and its memory grows while they are faster: pass "
    "max_backlog_bytes= to drop messages instead"
)
TOO_FAR_BEHIND: Final = (
    "%(owner)s dropped %(count)d message(s), because it was more than %(limit)d bytes behind its senders: send less, "
    "or raise max_backlog_bytes="
)


class ReadAhead:
    """Fills the backlog of one socket of a proxy. ``limit_bytes`` is infinite unless the user has set a limit."""

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        receive: Callable[[int], list[bytes]],
        backlog: Backlog,
        limit_bytes: float,
        losses: LossReporter,
    ) -> None:
        self.backlog = backlog
        self.has_limit = limit_bytes < math.inf
        # The driver resets this time whenever it finds the socket empty.
        self.behind_since: float | None = None
        self._message_bytes = 0
        self._socket = socket
        self._receive = receive
        self._losses = losses
        self._paused_until = -math.inf
        # A flood lasts until the backlog has shrunk to this size. Without a flood, it is infinite.
        self._flood_ends_at_bytes = math.inf

    def count_per_step(self, first: Frames) -> int:
        """Return how many messages to receive in a step, including ``first``, which is empty if it was dropped."""
        if first:
            self._message_bytes = held_bytes(first)
        further = STEP_BYTES // max(self._message_bytes, SMALL_MESSAGE_BYTES)
        if self.has_limit:
            further = min(further, MAX_LIMITED_STEP)
        # Each step forwards something, even if every read drops messages.
        return 1 + further if first else 2 + further

    def read(self) -> None:
        """Move waiting messages from ZeroMQ to the backlog. Then warn, or drop, if there are too many."""
        if self.has_limit:
            self._read_with_limit()
            return
        now = time.monotonic()
        if self.behind_since is None:
            self.behind_since = now
        is_small_burst = self._message_bytes < SMALL_MESSAGE_BYTES and now < self.behind_since + SMALL_BURST_S
        if is_small_burst or now < self._paused_until:
            return
        if self.backlog.read(self._receive, BACKLOG_BYTES - self.backlog.size_bytes):
            self._losses.warn(BEHIND, limit_mib=BACKLOG_BYTES // 2**20)
            self._paused_until = now + LOG_AGAIN_S
        else:
            self._paused_until = now + PAUSE_FACTOR * (time.monotonic() - now)

    def _read_with_limit(self) -> None:
        if self.backlog and self.backlog.size_bytes > self._flood_ends_at_bytes:
            self._discard_waiting()
            return
        dropped_bytes = 0
        has_more = True
        while has_more and dropped_bytes < FLOOD_BYTES:
            has_more = self.backlog.read(self._receive, STEP_BYTES)
            dropped_bytes += self.backlog.trim()
        self._flood_ends_at_bytes = self.backlog.size_bytes - FLOOD_BYTES if has_more else math.inf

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
