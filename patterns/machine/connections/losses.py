"""Counts the messages that a PUSH socket discards when a connection ends, which ZeroMQ does not report."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from zmesh.base.system import tcp_counters
from zmesh.base.system.borrowed_sockets import DuplicateSocket
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.protocol import Frames

# These sizes are those of an unencrypted PUSH socket (rfc.zeromq.org/spec/37, 37/ZMTP).
HANDSHAKE_BYTES: Final = 92
MAX_SHORT_FRAME_BYTES: Final = 255
SHORT_HEADER_BYTES: Final = 2
LONG_HEADER_BYTES: Final = 9


class LossCounter:
    """Counts lost messages by comparing the bytes that a socket has queued with those that TCP has acknowledged.

    The socket's owner reports each message with ``sent``, and each connection with ``accepted`` and ``closed``. A
    message is forgotten once its bytes are acknowledged. Those that remain after a connection has closed were lost.

    For example, three messages of 100 bytes are queued, and the connection ends after TCP has acknowledged 150 bytes.
    The first message has arrived, and the other two count as lost.

    The count is exact for one peer at a time. With several, it is an estimate, because ZeroMQ does not reveal which
    peer a message was queued for.
    """

    def __init__(self) -> None:
        # Duplicate descriptors keep the kernel's counters readable after ZeroMQ has closed its own.
        self._connections: dict[int, DuplicateSocket] = {}
        # For each connection, this many acknowledged bytes have been accounted for.
        self._acknowledged_bytes: dict[int, int] = {}
        # These are the sizes of the unacknowledged messages, oldest first.
        self._unacknowledged_sizes: deque[int] = deque()
        # TCP has acknowledged this many bytes of the oldest of those messages.
        self._partial_bytes = 0
        # This is true from the end of a connection until ``take_lost`` has counted its messages.
        self._has_closed_connection = False

    def accepted(self, descriptor: int) -> None:
        with suppress(OSError):
            self._connections[descriptor] = TrafficMeter(descriptor).duplicate()
            # The first bytes of a connection are ZeroMQ's handshake, and belong to no message.
            self._acknowledged_bytes[descriptor] = HANDSHAKE_BYTES

    def closed(self, descriptor: int) -> None:
        self._read_acknowledgements()
        if descriptor in self._connections:
            self._connections.pop(descriptor).close()
            del self._acknowledged_bytes[descriptor]
            self._has_closed_connection = True

    def sent(self, frames: Frames) -> None:
        size_bytes = 0
        for frame in frames:
            header_bytes = SHORT_HEADER_BYTES if len(frame) <= MAX_SHORT_FRAME_BYTES else LONG_HEADER_BYTES
            size_bytes += header_bytes + len(frame)
        self._unacknowledged_sizes.append(size_bytes)

    def take_lost(self) -> int:
        """Return the number of messages that were lost since the last call."""
        is_sending = self._read_acknowledgements()
        if self._connections:
            if not self._has_closed_connection:
                return 0
            if is_sending:
                # Wait until the remaining peers have caught up, so that their queues do not count as lost.
                return 0

        # No open connection accounts for the remaining messages. They count as lost only if one was seen to close.
        lost = len(self._unacknowledged_sizes) if self._has_closed_connection else 0
        self._has_closed_connection = False
        self._unacknowledged_sizes.clear()
        self._partial_bytes = 0
        return lost

    def close(self) -> None:
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close()

    def _read_acknowledgements(self) -> bool:
        """Forget the messages that have arrived. Returns whether any connection still has data to send."""
        is_sending = False
        for descriptor, connection in self._connections.items():
            counters = tcp_counters(connection)
            if counters is None:
                # Nothing is known about this connection, so assume that the messages have arrived.
                self._unacknowledged_sizes.clear()
                continue
            is_sending |= counters.has_send_queue
            # Despite its name, ``sent_bytes`` counts only the bytes that the peer has acknowledged.
            new_bytes = max(counters.sent_bytes - self._acknowledged_bytes[descriptor], 0)
            self._acknowledged_bytes[descriptor] += new_bytes
            self._partial_bytes += new_bytes

        # Attribute the acknowledged bytes to the oldest messages.
        while self._unacknowledged_sizes and self._unacknowledged_sizes[0] <= self._partial_bytes:
            self._partial_bytes -= self._unacknowledged_sizes.popleft()
        if not self._unacknowledged_sizes:
            self._partial_bytes = 0
        return is_sending
