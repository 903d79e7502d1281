"""Holds the outgoing messages that exceed ZeroMQ's queue, for a protocol that can neither wait nor send them again."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import zmq

from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import Frames

# A ROUTER cannot be polled for room in one peer's queue, so closing retries at this interval.
FLUSH_INTERVAL_S: Final = 0.002

BUFFER_FULL: Final = (
    "%(owner)s dropped %(count)d message(s), because more than %(limit_mib)d MiB were waiting to be sent: stream more "
    "slowly, or use Transfer, which has flow control"
)
NOT_FLUSHED: Final = (
    "%(owner)s dropped %(count)d message(s) that were still waiting to be sent when it closed its socket: pass "
    "options={zmq.LINGER: milliseconds} to wait longer, or -1 for no limit"
)


class SendBuffer:
    """Keeps each peer's messages in order.

    ``limit_bytes`` applies to all peers together. A peer can always use an equal share of it, however much the others
    have, so that one slow client does not break the streams of all others.
    """

    def __init__(
        self, send: Callable[[Frames], None], limit_bytes: int, losses: LossReporter, *, is_router: bool
    ) -> None:
        self._losses = losses
        self._send = send
        self._limit_bytes = limit_bytes
        self._is_router = is_router
        self._queues: dict[bytes, deque[Frames]] = {}
        self.size_bytes = 0
        self._bytes_by_peer: dict[bytes, int] = {}

    @property
    def is_empty(self) -> bool:
        return not self._queues

    def send(self, frames: Frames) -> None:
        """Send or buffer a message. Raises ``ZMQError`` if its peer has disconnected, or if the buffer is full."""
        peer = frames[0] if self._is_router else b""
        if peer in self._queues:
            self._flush_peer(peer)
        # Send directly only if none of the peer's messages is left in the buffer, to keep their order.
        if peer not in self._queues:
            with suppress(zmq.Again):
                self._send(frames)
                return
        if not self.add(frames):
            raise zmq.Again

    def add(self, frames: Frames) -> bool:
        """Buffer a message that ZeroMQ has refused. Returns False if the buffer is full too."""
        size_bytes = held_bytes(frames)
        peer = frames[0] if self._is_router else b""
        peer_bytes = self._bytes_by_peer.get(peer, 0) + size_bytes
        if self.size_bytes + size_bytes > self._limit_bytes and peer_bytes > self._share_bytes(peer):
            self._losses.add(BUFFER_FULL, limit_mib=self._limit_bytes // 2**20)
            return False
        self.size_bytes += size_bytes
        self._bytes_by_peer[peer] = peer_bytes
        self._queues.setdefault(peer, deque()).append(frames)
        return True

    def _share_bytes(self, peer: bytes) -> int:
        peers = len(self._queues) if peer in self._queues else len(self._queues) + 1
        return self._limit_bytes // peers

    def flush(self) -> None:
        """Pass as many messages to ZeroMQ as it accepts now."""
        for peer in list(self._queues):
            self._flush_peer(peer)

    def flush_for(self, timeout_s: float) -> None:
        """Block until the buffer is empty, for at most ``timeout_s``. Call this before closing the socket."""
        until = time.monotonic() + timeout_s
        while self._queues and time.monotonic() < until:
            time.sleep(FLUSH_INTERVAL_S)
            self.flush()

    def discard(self) -> None:
        """Drop the buffered messages, because the socket is closing."""
        count = sum(map(len, self._queues.values()))
        if count:
            self._losses.add_and_log(NOT_FLUSHED, count)
        self._queues.clear()
        self._bytes_by_peer.clear()
        self.size_bytes = 0

    def _flush_peer(self, peer: bytes) -> None:
        queue = self._queues[peer]
        while queue:
            try:
                self._send(queue[0])
            except zmq.Again:
                return
            except zmq.ZMQError as error:
                # A client that has disconnected no longer wants its reply.
                if error.errno != zmq.EHOSTUNREACH:
                    raise
            size_bytes = held_bytes(queue.popleft())
            self.size_bytes -= size_bytes
            self._bytes_by_peer[peer] -= size_bytes
        del self._queues[peer]
        del self._bytes_by_peer[peer]
