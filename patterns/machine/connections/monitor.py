"""Diagnoses connection failures, which ZeroMQ reports only to a socket monitor.

``SocketMonitor`` reads a socket's connection events. An ``EndpointStatus`` follows the events of one endpoint, and
translates a failure into a ``ConnectionFault``, whose text appears in timeout errors and in the log.
"""

from __future__ import annotations

import enum
import errno
import itertools
import logging
import math
import struct
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import zmq

from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.frames import POLLIN
from zmesh.patterns.machine.sockets import Context, Socket

logger = logging.getLogger("zmesh.patterns")


class ConnectionFault(enum.Enum):
    """What went wrong with a connection, and what to check."""

    NO_RESPONSE = "the host does not respond to connection attempts (check the address and the firewall)"
    REFUSED = "the connection was refused, or the host is unreachable (check the address, and that the peer runs)"
    LOST = "the connection was lost"
    HANDSHAKE_TIMEOUT = "the handshake timed out (the peer is frozen, or is not a ZeroMQ socket)"
    # The *door* is the ``IronhouseDoor``, which authenticates clients only for the sockets of its own ZeroMQ context.
    CURVE_TIMEOUT = (
        "the handshake timed out (an Ironhouse server needs its door's context=; otherwise the peer is frozen, or is "
        "not a ZeroMQ socket)"
    )
    HANDSHAKE_CLOSED = (
        "the handshake failed: the peer closed the connection (it may require a key, or use another protocol)"
    )
    # Without a door, libzmq either stalls the handshake or closes the connection, depending on its timing.
    SERVER_KEY = (
        "the CURVE handshake failed: the peer closed the connection (check the server's public key, and its pattern); "
        "an Ironhouse server also needs its door's context="
    )
    MECHANISM = "the handshake failed: the security mechanisms differ (use CURVE keys on both sides, or on neither)"
    REJECTED = "the handshake failed: the server rejected the client's key or credentials (authorize them there)"
    PROTOCOL = "the handshake failed: wrong protocol (the peer's socket type does not match this pattern)"
    MESSAGES = (
        "wrong protocol: the peer's messages are not valid in this pattern (use the same pattern on both sides, or "
        "PlainSubscriber for a plain PUB socket)"
    )


# A fault is logged after this many occurrences without a valid message in between. Faults that are not listed are never
# logged, because they are normal when a peer starts late or restarts. A restart can also interrupt a handshake, so a
# closed handshake is logged only if it repeats.
_LOG_AFTER: Final = {
    ConnectionFault.HANDSHAKE_CLOSED: 3,
    ConnectionFault.SERVER_KEY: 3,
    ConnectionFault.CURVE_TIMEOUT: 3,
    ConnectionFault.MECHANISM: 1,
    ConnectionFault.REJECTED: 1,
    ConnectionFault.PROTOCOL: 1,
    ConnectionFault.MESSAGES: 3,
}
# A successful handshake does not clear these faults, but the next valid message does.
_OUTLASTS_HANDSHAKE: Final = (ConnectionFault.LOST, ConnectionFault.MESSAGES)
# ZeroMQ never reconnects after a rejected key or a protocol error. The socket does so itself after this delay.
RECONNECT_AFTER_S: Final = 1.0

EVENTS: Final = int(
    zmq.Event.CONNECTED
    | zmq.Event.ACCEPTED
    | zmq.Event.CONNECT_RETRIED
    | zmq.Event.DISCONNECTED
    | zmq.Event.HANDSHAKE_SUCCEEDED
    | zmq.Event.HANDSHAKE_FAILED_NO_DETAIL
    | zmq.Event.HANDSHAKE_FAILED_PROTOCOL
    | zmq.Event.HANDSHAKE_FAILED_AUTH
)
# The first frame of a monitor event holds the event's type and its value.
_EVENT: Final = struct.Struct("=HI")


def handshake_fault(event: int, value: int, *, has_server_key: bool) -> ConnectionFault:
    """Return the likely cause of a failed handshake, given the monitor event that ended it."""
    if event == zmq.Event.HANDSHAKE_FAILED_AUTH:
        return ConnectionFault.REJECTED
    if event == zmq.Event.HANDSHAKE_FAILED_PROTOCOL and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
        return ConnectionFault.MECHANISM
    if event == zmq.Event.HANDSHAKE_FAILED_NO_DETAIL:
        if value == errno.EAGAIN:
            return ConnectionFault.CURVE_TIMEOUT if has_server_key else ConnectionFault.HANDSHAKE_TIMEOUT
        return ConnectionFault.SERVER_KEY if has_server_key else ConnectionFault.HANDSHAKE_CLOSED
    # If the peer has the wrong socket type, libzmq reports only a disconnect, and no handshake failure.
    return ConnectionFault.PROTOCOL


class _Phase(enum.Enum):
    CONNECTING = enum.auto()
    HANDSHAKING = enum.auto()
    ESTABLISHED = enum.auto()
    # The connection has failed, and the cause is recorded. Further events about the same failure are ignored.
    FAILED = enum.auto()


class EndpointStatus:
    """The connection state and last fault of one endpoint. The status is kept when the socket is reopened."""

    def __init__(self, owner: str, endpoint: str, *, has_server_key: bool = False) -> None:
        self.endpoint = endpoint
        self.fault: ConnectionFault | None = None
        self.meter: TrafficMeter | None = None  # It measures the TCP traffic while the connection is established.
        # This records whether a valid message has arrived on this connection.
        self.is_verified = False
        self.ended_at = -math.inf  # An established connection was last lost at or before this time.
        self._failed_at = 0.0
        self._owner = owner  # Warnings name this as the user of the socket.
        self._has_server_key = has_server_key
        self._phase = _Phase.CONNECTING
        self._descriptor = -1
        self._occurrences: dict[ConnectionFault, int] = {}

    def receive_event(self, event: int, value: int) -> None:
        """Process a monitor event. ``value`` is the file descriptor of a new connection, or a failure's error code."""
        if event == zmq.Event.CONNECTED:
            self._phase = _Phase.HANDSHAKING
            self._descriptor = value
            if self.fault in (ConnectionFault.NO_RESPONSE, ConnectionFault.REFUSED):
                self.fault = None
        elif event == zmq.Event.HANDSHAKE_SUCCEEDED:
            self._phase = _Phase.ESTABLISHED
            self.meter = TrafficMeter(self._descriptor)
            if self.fault not in _OUTLASTS_HANDSHAKE:
                self.fault = None
        elif event == zmq.Event.CONNECT_RETRIED:
            if self._phase is _Phase.CONNECTING:
                self._record(ConnectionFault.REFUSED)
            self.reset()
        elif self._phase is not _Phase.FAILED:
            # Any other event is a disconnect or a failed handshake.
            if self._phase is _Phase.ESTABLISHED:
                self.ended_at = time.monotonic()
            self._record(self._fault_of(event, value))
            self.reset()
            self._phase = _Phase.FAILED
            self._failed_at = time.monotonic()

    def needs_reconnect(self, now: float) -> bool:
        """Whether the connection has failed, and ZeroMQ has not announced another attempt."""
        return self._phase is _Phase.FAILED and now >= self._failed_at + RECONNECT_AFTER_S

    def receive_message(self, *, is_valid: bool) -> None:
        """Record a message. Invalid messages before the first valid message indicate a protocol mismatch."""
        if is_valid:
            self.is_verified = True
            self.fault = None
            self._occurrences.clear()
        elif not self.is_verified:
            self._record(ConnectionFault.MESSAGES)

    def reset(self) -> None:
        """Reset the state after the connection has ended."""
        self._phase = _Phase.CONNECTING
        self.meter = None
        self.is_verified = False

    def record_unfinished_attempt(self) -> None:
        """Record a fault if the connection attempt is still unfinished. Call this before closing the socket.

        A fault that is already recorded is kept.
        """
        if self.fault is None and self._phase is _Phase.CONNECTING:
            self.fault = ConnectionFault.NO_RESPONSE
        elif self.fault is None and self._phase is _Phase.HANDSHAKING:
            self.fault = ConnectionFault.CURVE_TIMEOUT if self._has_server_key else ConnectionFault.HANDSHAKE_TIMEOUT

    def _fault_of(self, event: int, value: int) -> ConnectionFault:
        if event == zmq.Event.DISCONNECTED and self._phase is _Phase.ESTABLISHED:
            return ConnectionFault.LOST
        return handshake_fault(event, value, has_server_key=self._has_server_key)

    def _record(self, fault: ConnectionFault) -> None:
        self.fault = fault
        occurrences = self._occurrences[fault] = self._occurrences.get(fault, 0) + 1
        if occurrences == _LOG_AFTER.get(fault):
            logger.warning("%s cannot use %s: %s", self._owner, self.endpoint, fault.value)


# A context's socket limit, divided by this number, is the maximum number of monitors. Each monitor uses two sockets, so
# monitors take at most a quarter of the limit.
MONITOR_LIMIT_DIVISOR: Final = 8

_monitor_ids = itertools.count()
_monitors: weakref.WeakKeyDictionary[Context, weakref.WeakSet[SocketMonitor]] = weakref.WeakKeyDictionary()


class SocketMonitor:
    """Reads one socket's connection events.

    Create the monitor before you connect the socket. Close the monitor before you close the socket.
    """

    def __init__(self, watched: Socket, reader: Socket) -> None:
        self._watched = watched
        self._reader = reader

    @classmethod
    def attach(cls, watched: Socket) -> SocketMonitor | None:
        """Start monitoring a socket. Returns None if the context or the process has no sockets to spare."""
        context = watched.context
        others = _monitors.setdefault(context, weakref.WeakSet())
        if len(others) >= int(context.get(zmq.MAX_SOCKETS)) // MONITOR_LIMIT_DIVISOR:
            return None
        try:
            # Ask for a blocking socket explicitly, because the context may be a ``zmq.asyncio`` context.
            reader = context.socket(zmq.PAIR, socket_class=zmq.Socket)
        except zmq.ZMQError:
            return None
        monitor = cls(watched, reader)
        address = f"inproc://zmesh-monitor-{next(_monitor_ids)}"
        try:
            # The queue is unbounded, because a full queue would block ZeroMQ's I/O thread.
            reader.set(zmq.RCVHWM, 0)
            watched.monitor(address, EVENTS)
            reader.connect(address)
        except zmq.ZMQError:
            monitor.close()
            return None
        others.add(monitor)
        return monitor

    def events(self) -> Iterator[tuple[str, int, int]]:
        """Yield the endpoint, the kind and the value of each event since the last call."""
        while int(self._reader.get(zmq.EVENTS)) & POLLIN:
            frames = self._reader.recv_multipart()
            if len(frames) == 2:  # Ctrl-C may have interrupted the previous call between an event's two frames.
                event, value = _EVENT.unpack(frames[0])
                yield frames[1].decode(errors="replace"), event, value

    def close(self) -> None:
        """Stop monitoring, and then close the socket that receives the events.

        The order matters, because an event that has no receiver would block ZeroMQ's I/O thread.
        """
        # This call fails if the context has been terminated.
        with suppress(zmq.ZMQError):
            self._watched.monitor(None, 0)
        self._reader.close(0)
        _monitors.get(self._reader.context, weakref.WeakSet()).discard(self)


def status_of(statuses: Sequence[EndpointStatus], address: str) -> EndpointStatus | None:
    """Return the status whose endpoint matches ``address``. Returns None unless exactly one status matches.

    ``address`` comes from a monitor event, and may contain an IP address instead of the configured host name. If no
    endpoint matches exactly, only the ports are compared. If there is only one status, it always matches.
    """
    if len(statuses) == 1:
        return statuses[0]
    # A dual-stack socket reports an IPv4 address in its IPv6-mapped form.
    unmapped = address.replace("[::ffff:", "").replace("]:", ":")
    matches = [status for status in statuses if status.endpoint == unmapped]
    if not matches:
        matches = [status for status in statuses if status.endpoint == address]
    if not matches:
        _, _, port = address.rpartition(":")
        matches = [status for status in statuses if status.endpoint.endswith(f":{port}")]
    return matches[0] if len(matches) == 1 else None
