"""Detects a message in transit, from the kernel's byte counters of ZeroMQ's TCP connections.

ZeroMQ delivers only whole messages, and heartbeats queue behind them. While a large message crosses a slow link, the
state machine therefore receives nothing, and could declare the peer dead. The kernel's counters show that bytes are
still moving. This works with any peer, and needs no change to any protocol.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final

from zmesh.base.system import TcpCounters, tcp_counters
from zmesh.base.system.borrowed_sockets import BorrowedSocket, DuplicateSocket, borrow_socket, duplicate_socket
from zmesh.patterns.machine.interruptions import suppress_system_errors
from zmesh.patterns.machine.protocol import Progress

# A large message is assumed to be in transit if at least this many bytes move between two samples. The threshold is
# above the size of heartbeats and handshakes, and below that of a full TCP segment.
MIN_PROGRESS_BYTES: Final = 1024


class TrafficMeter:
    """Measures the traffic of one TCP connection, given its file descriptor.

    ZeroMQ owns the descriptor, and can close or reuse it at any time.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._peer_address: object = None  # A changed address shows that the descriptor was reused.
        self._last = TcpCounters(0, 0, has_send_queue=False)

    def sample(self) -> tuple[int, int]:
        """Return the bytes received and sent since the last sample, counting only large messages."""
        counters = self.read()
        if counters is None:
            return 0, 0
        last = self._last
        self._last = counters
        received = counters.received_bytes - last.received_bytes
        # Count sent bytes only if the kernel's send queue has data now, or had data at the previous sample. An empty
        # queue means that no outgoing message is being delayed.
        is_queueing = counters.has_send_queue or last.has_send_queue
        sent = counters.sent_bytes - last.sent_bytes
        if not is_queueing or sent < MIN_PROGRESS_BYTES:
            sent = 0
        if received < MIN_PROGRESS_BYTES:
            received = 0
        return received, sent

    def read(self) -> TcpCounters | None:
        """Return the kernel's counters, or None if the connection has ended or the system has no counters."""
        _, counters = self._inspect()
        return counters

    def is_open(self) -> bool:
        """Whether neither side has closed the connection. For ipc, and without counters, only this side is known."""
        is_same_connection, counters = self._inspect()
        # ZeroMQ notices the peer's close later than the kernel, and not at all while it has stopped reading.
        return is_same_connection and not (counters and counters.has_hung_up)

    def _inspect(self) -> tuple[bool, TcpCounters | None]:
        """Return whether the descriptor still belongs to the connection, and if so, its counters."""
        with suppress_system_errors():
            borrowed = borrow_socket(self._descriptor)
            if self._is_same_connection(borrowed):
                return True, tcp_counters(borrowed)
        return False, None

    def _is_same_connection(self, borrowed: BorrowedSocket) -> bool:
        peer_address = borrowed.getpeername()
        if self._peer_address is None:
            self._peer_address = peer_address
        return bool(peer_address == self._peer_address)

    def duplicate(self) -> DuplicateSocket:
        """Return a socket for the connection, which the caller must close. Raises ``OSError`` if it has ended."""
        self.read()  # The first read records ``_peer_address``.
        connection = duplicate_socket(self._descriptor)
        with suppress(OSError):
            if connection.getpeername() == self._peer_address:
                return connection
        connection.close()
        raise OSError("the connection has ended")

    def abort(self) -> tuple[str, int]:
        """Discard the unsent data, and make ZeroMQ close the connection. Raises ``OSError`` if it has ended.

        Returns the peer's host, and the local port.
        """
        with self.duplicate() as connection:
            host = connection.getpeername()[0].removeprefix("::ffff:")
            port = connection.getsockname()[1]
            # Lingering for 0 seconds discards the unsent data when the connection closes.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.shutdown(socket.SHUT_RDWR)
        return host, port


class PeerMeters:
    """Measures the traffic of each peer of a ROUTER socket."""

    def __init__(self) -> None:
        # This maps routing ids to file descriptors, for the peers that have sent a message since the last sample.
        # The socket's receive function adds the entries.
        self.seen: dict[bytes, int] = {}
        # This maps each file descriptor to its peer's routing id and its meter.
        self._meters: dict[int, tuple[bytes, TrafficMeter]] = {}

    @property
    def descriptors(self) -> Collection[int]:
        return self._meters.keys()

    def connections(self) -> list[tuple[bytes, int]]:
        """Return each connection's routing id and descriptor. A peer that has reconnected may have several."""
        return [(routing_id, descriptor) for descriptor, (routing_id, _) in self._meters.items()]

    def sample(self, name: str, peers: Mapping[bytes, bool]) -> Iterator[Progress]:
        """Yield the progress of large messages to and from each peer of the socket called ``name``.

        ``peers`` maps each routing id to whether that peer should be measured now. The meters of peers that are missing
        from ``peers`` are discarded.
        """
        for routing_id, descriptor in self.seen.items():
            if descriptor < 0:
                continue  # An inproc connection has no descriptor.
            known_id, _ = self._meters.get(descriptor, (None, None))
            if known_id != routing_id:
                self._meters[descriptor] = (routing_id, TrafficMeter(descriptor))
        self.seen.clear()
        self._meters = {
            descriptor: (peer, meter) for descriptor, (peer, meter) in self._meters.items() if peer in peers
        }
        for routing_id, meter in self._meters.values():
            if peers[routing_id]:
                received, sent = meter.sample()
                if received or sent:
                    yield Progress(name, received, sent, routing_id)
