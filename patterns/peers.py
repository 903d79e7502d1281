"""Helpers that wait for the peers of a ZeroMQ socket to connect or subscribe (docs/patterns/peers.md).

ZeroMQ connects in the background, and a publisher drops messages that have no subscriber yet. Programs often work
around this by sleeping at startup. Use these classes instead. (P. Hintjens, The ZeroMQ Guide, chapter 2, "Node
Coordination".)
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, Self

import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from zmesh.base.public import exported_from
from zmesh.base.system import wait_readable
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns.machine.connections.monitor import handshake_fault
from zmesh.patterns.machine.settings import check_counts, check_times, topics_of
from zmesh.patterns.machine.sockets import Socket

TIMEOUT_S: Final = 10.0
# The asyncio classes check for new peers at this interval. The blocking classes wait on the socket instead.
POLL_INTERVAL_S: Final = 0.005
# The poll timeout is capped, because it must fit into a C integer.
MAX_POLL_S: Final = 3600.0

FAILURES: Final = (
    zmq.Event.HANDSHAKE_FAILED_NO_DETAIL | zmq.Event.HANDSHAKE_FAILED_PROTOCOL | zmq.Event.HANDSHAKE_FAILED_AUTH
)
OPENED: Final = zmq.Event.ACCEPTED | zmq.Event.CONNECTED
EVENTS: Final = OPENED | zmq.Event.HANDSHAKE_SUCCEEDED | zmq.Event.DISCONNECTED | FAILURES
_monitor_ids: Final = itertools.count()

AnySocket = zmq.Socket[Any]  # This includes the sockets of zmq.asyncio.


class _PeerCounter(ABC):
    """Counts peers from the events on ``_source``. ``_read_one`` handles one event, or raises ``zmq.Again``."""

    _source: Socket
    _last_handshake_fault = ""

    @abstractmethod
    def _read_one(self) -> None: ...

    @abstractmethod
    def close(self) -> None:
        """Stop watching. The socket stays open."""

    def _timeout_error(self, present: int, count: int, timeout_s: float, what: str) -> RequestTimeout:
        fault = f". Last connection error: {self._last_handshake_fault}" if self._last_handshake_fault else ""
        return RequestTimeout(f"timed out after {timeout_s} s: only {present} of {count} {what}{fault}")

    def _read_all(self) -> None:
        with contextlib.suppress(zmq.Again):
            while True:
                self._read_one()

    def _read_peak(self, current_count: Callable[[], int]) -> int:
        """Process all pending events, and return the peak number of peers.

        Using the peak lets ``wait`` notice a peer that connected and left again between two calls.
        """
        peak = 0
        with contextlib.suppress(zmq.Again):
            while True:
                before = current_count()
                self._read_one()
                after = current_count()
                if after > before:
                    peak = max(peak, after)
        return max(peak, current_count())

    def _wait(self, current_count: Callable[[], int], count: int, timeout_s: float, what: str) -> None:
        """Block until there are ``count`` peers. ``what`` describes them in the timeout error."""
        until = _check_and_compute_deadline(count, timeout_s)
        while (present := self._read_peak(current_count)) < count:
            left_s = until - time.monotonic()
            if left_s <= 0:
                raise self._timeout_error(present, count, timeout_s, what)
            # The socket was just found empty, so its edge-triggered descriptor will signal the next message.
            wait_readable([self._source.fileno()], min(left_s, MAX_POLL_S))

    async def _wait_async(self, current_count: Callable[[], int], count: int, timeout_s: float, what: str) -> None:
        until = _check_and_compute_deadline(count, timeout_s)
        while (present := self._read_peak(current_count)) < count:
            if time.monotonic() >= until:
                raise self._timeout_error(present, count, timeout_s, what)
            await asyncio.sleep(POLL_INTERVAL_S)


def _check_and_compute_deadline(count: int, timeout_s: float) -> float:
    check_counts(count=count)
    check_times(timeout_s=timeout_s)
    return time.monotonic() + timeout_s


# -- connections -------------------------------------------------------------------------------------------------------


class _ConnectedPeers(_PeerCounter):
    """Counts the connections that have completed their handshake, from the events of a socket monitor.

    The events of opening and closing name a connection by its file descriptor, but that of a successful handshake does
    not. So when a connection closes, it is not obvious whether it was counted. A connection is therefore *unconfirmed*
    until there are as many successful handshakes as open connections. Only the end of a confirmed one lowers the count.
    """

    def __init__(self, socket: AnySocket) -> None:
        self._watched = _blocking_socket(socket)
        address = f"inproc://zmesh-peers-{next(_monitor_ids)}"
        self._watched.monitor(address, EVENTS)
        self._source = zmq.Context(socket.context).socket(zmq.PAIR)
        # The queue is unbounded, because a full queue would block ZeroMQ's I/O thread.
        self._source.set(zmq.RCVHWM, 0)
        self._source.connect(address)
        self._connected = 0
        self._open_descriptors: set[int] = set()
        self._unconfirmed_descriptors: set[int] = set()
        self._expected_disconnects = 0  # Counts failed handshakes whose DISCONNECTED event is still to come.

    def count(self) -> int:
        """How many peers are connected now."""
        self._read_all()
        return self._current_count()

    def _current_count(self) -> int:
        return self._connected

    def close(self) -> None:
        """Stop watching. The socket stays open."""
        with contextlib.suppress(zmq.ZMQError):  # The socket may already be closed.
            self._watched.monitor(None, 0)
        self._source.close(0)

    def _has_server_key(self) -> bool:
        try:
            return self._watched.get(zmq.MECHANISM) == zmq.CURVE and not self._watched.get(zmq.CURVE_SERVER)
        except zmq.ZMQError:  # The socket is closed.
            return False

    def _read_one(self) -> None:
        message = recv_monitor_message(self._source, zmq.NOBLOCK)
        event = message["event"]
        value = message["value"]  # For an opened or closed connection, the value is its file descriptor.
        if event & OPENED:
            self._open_descriptors.add(value)
            self._unconfirmed_descriptors.add(value)
        elif event == zmq.Event.HANDSHAKE_SUCCEEDED:
            self._connected = min(self._connected + 1, len(self._open_descriptors))
            self._last_handshake_fault = ""
        elif event == zmq.Event.DISCONNECTED:
            self._handle_disconnect(message["endpoint"], value)
        else:
            if event & FAILURES:
                self._expected_disconnects += 1
            self._record_fault(message["endpoint"], event, value)

        if self._connected == len(self._open_descriptors):
            self._unconfirmed_descriptors.clear()

    def _handle_disconnect(self, endpoint: bytes, descriptor: int) -> None:
        is_confirmed = descriptor in self._open_descriptors and descriptor not in self._unconfirmed_descriptors
        self._open_descriptors.discard(descriptor)
        self._unconfirmed_descriptors.discard(descriptor)
        if is_confirmed:
            self._connected -= 1
            self._expected_disconnects = 0
        elif self._expected_disconnects:
            # This disconnect follows a failed handshake, whose cause has been recorded already.
            self._expected_disconnects -= 1
        else:
            # A peer of the wrong socket type causes no handshake event at all, but only this disconnect.
            self._record_fault(endpoint, zmq.Event.DISCONNECTED, descriptor)

    def _record_fault(self, endpoint: bytes, event: int, value: int) -> None:
        """Remember why a handshake has failed, for the message of a later timeout."""
        fault = handshake_fault(event, value, has_server_key=self._has_server_key())
        self._last_handshake_fault = f"{endpoint.decode(errors='replace')}: {fault.value}"


@exported_from("zmesh.patterns")
class ConnectedPeers(_ConnectedPeers):
    """Counts a socket's peers, except over ``inproc``. Create this object before the socket binds or connects."""

    def wait(self, count: int = 1, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until ``count`` peers are connected. Raises ``RequestTimeout`` after ``timeout_s``.

        If the number of peers rose to ``count`` since the previous call, this returns even if some have left again.
        """
        self._wait(self._current_count, count, timeout_s, "peers are connected")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


@exported_from("zmesh.patterns")
class AsyncConnectedPeers(_ConnectedPeers):
    """The asyncio version of ``ConnectedPeers``. It accepts both ``zmq.asyncio`` sockets and blocking sockets."""

    async def wait(self, count: int = 1, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until ``count`` peers are connected. Raises ``RequestTimeout`` after ``timeout_s``.

        If the number of peers rose to ``count`` since the previous call, this returns even if some have left again.
        """
        await self._wait_async(self._current_count, count, timeout_s, "peers are connected")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()


# -- subscriptions -----------------------------------------------------------------------------------------------------


class _Subscriptions(_PeerCounter):
    def __init__(self, publisher: AnySocket) -> None:
        self._source = _blocking_socket(publisher)
        if publisher.type != zmq.XPUB:
            raise UsageError(
                "only an XPUB socket can count its subscribers: replace the PUB socket with an XPUB socket"
            )
        # By default, XPUB reports only a topic's first subscription and its last unsubscription.
        self._source.set(zmq.XPUB_VERBOSER, 1)
        self._prefixes: Counter[bytes] = Counter()

    def count(self, topic: bytes = b"") -> int:
        """How many subscriptions there are to the topic, or to a prefix of it."""
        (topic,) = topics_of(topic)  # This raises ``UsageError`` unless the topic is bytes.
        self._read_all()
        return self._current_count(topic)

    def _current_count(self, topic: bytes) -> int:
        return sum(count for prefix, count in self._prefixes.items() if topic.startswith(prefix))

    def close(self) -> None:
        """Stop watching. The socket stays open."""

    def _read_one(self) -> None:
        frames = self._source.recv_multipart(zmq.NOBLOCK)
        if len(frames) != 1:
            return
        # The first byte is 1 to subscribe or 0 to unsubscribe, and the topic prefix follows.
        (message,) = frames
        prefix = message[1:]
        if message[:1] == b"\1":
            self._prefixes[prefix] += 1
        elif message[:1] == b"\0":
            self._prefixes[prefix] -= 1


@exported_from("zmesh.patterns")
class Subscriptions(_Subscriptions):
    """Counts an XPUB socket's subscriptions.

    Create this object before the socket binds or connects. Do not receive from the socket yourself, because this object
    must see every subscription message.
    """

    def wait(self, topic: bytes = b"", count: int = 1, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until ``count`` subscriptions match ``topic``. Raises ``RequestTimeout`` after ``timeout_s``."""
        (topic,) = topics_of(topic)
        self._wait(lambda: self._current_count(topic), count, timeout_s, f"subscribers of {topic!r} are connected")


@exported_from("zmesh.patterns")
class AsyncSubscriptions(_Subscriptions):
    """The asyncio version of ``Subscriptions``. It accepts both ``zmq.asyncio`` sockets and blocking sockets."""

    async def wait(self, topic: bytes = b"", count: int = 1, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until ``count`` subscriptions match ``topic``. Raises ``RequestTimeout`` after ``timeout_s``."""
        (topic,) = topics_of(topic)
        await self._wait_async(
            lambda: self._current_count(topic), count, timeout_s, f"subscribers of {topic!r} are connected"
        )


def _blocking_socket(socket: object) -> Socket:
    """Return a blocking wrapper of the same underlying socket."""
    if not isinstance(socket, zmq.Socket):
        raise UsageError(f"{socket!r} is not a socket: pass the result of context.socket(...)")
    return zmq.Socket(socket)
