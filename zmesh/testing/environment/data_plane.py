"""Simulated replacements for the sockets of a node's data plane, which carries the messages of agents.

A node creates its sockets through ``SimulatedTransports``, which also routes each arriving message to the right one.
There are two pairs of sockets, and both send over a ``Stream``, the simulator's TCP connection:

- ``SimulatedTransport`` sends the frames of a point-to-point link to the peer's ``SimulatedInbound``.
- ``SimulatedPublishSocket`` sends published frames to each peer's ``SimulatedSubscription``.

As with ZeroMQ, a subscription is repeated on each new connection, and a subscriber without a connection misses what is
published meanwhile.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import ref

from msgspec import Struct

from zmesh.errors import ProtocolViolation
from zmesh.testing.connections import Stream
from zmesh.testing.loop import VirtualLoop
from zmesh.testing.world import Host
from zmesh.transport.interfaces import FrameReceiver, PeerAddress, SubscriberReceiver


class DataFrame(Struct, frozen=True):
    """A frame of a link, perhaps with an attachment."""

    parts: tuple[bytes, ...]


class PublishedFrame(Struct, frozen=True):
    """A frame of a topic."""

    data: bytes


class Subscribe(Struct, frozen=True):
    """The sender subscribes to a topic."""

    topic: bytes


class Unsubscribe(Struct, frozen=True):
    """The sender unsubscribes."""

    topic: bytes


# These are all the message types of the data plane.
CARRIED: Final = (DataFrame, PublishedFrame, Subscribe, Unsubscribe)


def _size_of(message: object) -> int:
    if isinstance(message, DataFrame):
        return sum(map(len, message.parts))
    return len(message.data) if isinstance(message, PublishedFrame) else 0


def address_of(endpoint: str) -> str:
    """The host in ``tcp://HOST:PORT``. Ports do not matter, since a simulated address has one node."""
    host, _, _ = endpoint.removeprefix("tcp://").rpartition(":")
    return host


def _peer_of(host: Host, node_id: str) -> Host:
    """The host from which a node has sent something. Its address can differ from its name: "desk/2" is at "desk.2"."""
    return next(peer for peer in host.world.hosts.values() if peer.identity == node_id)


class SimulatedTransport:
    """Sends frames to a peer over a stream."""

    is_local = False

    def __init__(
        self, host: Host, loop: VirtualLoop, connected: Callable[[], None], disconnected: Callable[[], None]
    ) -> None:
        self.host = host
        self._loop = loop
        self._connected = connected
        self._disconnected = disconnected
        # This is true once ``connected`` was called for the current connection.
        self._is_reported = False
        self._stream: Stream | None = None

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    @property
    def is_connected(self) -> bool:
        return self._stream is not None and self._stream.is_open

    @property
    def is_accepted(self) -> bool:
        """Whether the peer's machine has accepted the connection. A simulated one needs no handshake after that."""
        return self.is_connected

    def open(self, address: PeerAddress) -> None:
        self._stream = Stream(self.host, address_of(address.endpoint), self._opened)
        self._stream.is_for_link = True
        self._stream.on_timeout = self._timed_out

    def close(self, linger_ms: int = 0) -> None:
        """Close. Messages in flight still arrive."""
        if self._stream is not None:
            self._stream.close()
        self._stream = None
        self._is_reported = False

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send a frame. Returns False if there is no connection."""
        frame = DataFrame(tuple(bytes(part) for part in parts))
        size = _size_of(frame)
        self.host.spend_on_message(size)
        return self._stream is not None and self._stream.send(frame, size)

    def _opened(self, now: float) -> None:
        self._loop.call_soon(self._report_connected, self._stream)

    def _timed_out(self, now: float) -> None:
        self._loop.call_soon(self.notice_break)

    def _report_connected(self, stream: Stream | None) -> None:
        if stream is self._stream and self.is_connected:
            self._is_reported = True
            self._connected()

    def notice_break(self) -> None:
        """Call ``disconnected`` if the connection was reported as open, and has broken since."""
        if self._is_reported and not self.is_connected:
            self._is_reported = False
            self._disconnected()


class SimulatedInbound:
    """Receives the frames that peers send to this node."""

    def __init__(self, host: Host, receiver: FrameReceiver) -> None:
        self._host = host
        self._receiver = receiver
        self.is_reading = False

    def start(self) -> None:
        self.is_reading = True
        self._host.is_listening = True

    def close(self) -> None:
        self.is_reading = False
        self._host.is_listening = False

    def take(self, sender: str, frame: DataFrame) -> None:
        """Hand a frame to the data plane. If it violates the protocol, close the connection that it came over.

        Also close it if this node has left the mesh: then nobody listens here.
        """
        if not self.is_reading:
            self._disconnect_sender(sender)
            return
        data, *attachments = frame.parts
        try:
            self._receiver.receive_frame(sender, data, b"".join(attachments) if attachments else None)
        except ProtocolViolation as violation:
            self._receiver.refuse(sender, violation)
            self._receiver.statistics.connections_cut += 1
            self._disconnect_sender(sender)

    def _disconnect_sender(self, sender: str) -> None:
        self._host.world.network.close(_peer_of(self._host, sender), self._host)


class SimulatedPublishSocket:
    """Publishes to subscribers, over a stream to each."""

    def __init__(self, host: Host, receiver: SubscriberReceiver) -> None:
        self._host = host
        self._receiver = receiver
        # These dictionaries have one entry per subscriber.
        self._topics: dict[str, dict[bytes, None]] = {}
        self._streams: dict[str, Stream] = {}
        # These frames were published before the subscriber's stream was open for the first time.
        self._early: dict[str, list[PublishedFrame]] = {}
        # The connections of these subscribers have timed out. They notice that only when they send something.
        self._half_open: dict[str, None] = {}
        self._is_reading = False

    def start(self) -> None:
        self._is_reading = True

    def close(self) -> None:
        self._is_reading = False
        for stream in self._streams.values():
            stream.close()
        self._streams.clear()
        self._topics.clear()

    def publish(self, data: bytes) -> None:
        # A published frame begins with its topic, which ends with a zero byte.
        topic = data[: data.find(b"\0") + 1]
        frame = PublishedFrame(data)
        self._host.spend_on_message(len(data))
        for node_id, topics in self._topics.items():
            if topic not in topics or node_id in self._half_open:
                continue
            if node_id in self._early:
                self._early[node_id].append(frame)
            else:
                self._streams[node_id].send(frame, len(data))

    def take(self, sender: str, message: Subscribe | Unsubscribe) -> None:
        """Record that a peer subscribes or unsubscribes."""
        if not self._is_reading:
            return
        self._half_open.pop(sender, None)
        if isinstance(message, Unsubscribe):
            self._topics.get(sender, {}).pop(message.topic, None)
            return
        if sender not in self._streams:
            self._early[sender] = []
            address = _peer_of(self._host, sender).address
            self._streams[sender] = Stream(self._host, address, lambda now: self._send_early(sender))
            self._streams[sender].on_timeout = lambda now: self._half_open.setdefault(sender)
        if self._receiver.subscribed(sender, message.topic):
            self._topics.setdefault(sender, {})[message.topic] = None

    def cut(self, node_id: str) -> None:
        """Close the peer's connection: it opens another, and subscribes again."""
        self.forget(node_id)
        self._host.world.network.close(_peer_of(self._host, node_id), self._host)

    def _send_early(self, node_id: str) -> None:
        for frame in self._early.pop(node_id, ()):
            self._streams[node_id].send(frame, len(frame.data))

    def forget(self, node_id: str) -> None:
        """Forget a peer's subscriptions: its connection has closed, and it repeats them on the next one."""
        self._topics.pop(node_id, None)


class SimulatedSubscription:
    """Receives what one peer publishes."""

    def __init__(self, host: Host, address: str, received: Callable[[bytes], None]) -> None:
        self.address = address
        self.received = received
        self._topics: dict[bytes, None] = {}
        self._stream = Stream(host, address, self._opened)

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic, now or as soon as there is a connection."""
        self._topics[topic] = None
        self._stream.send(Subscribe(topic))

    def unsubscribe(self, topic: bytes) -> None:
        self._topics.pop(topic, None)
        self._stream.send(Unsubscribe(topic))

    def close(self) -> None:
        for topic in self._topics:
            self._stream.send(Unsubscribe(topic))
        self._stream.close()
        self._topics.clear()
        self.received = _ignore

    def _opened(self, now: float) -> None:
        for topic in self._topics:
            self._stream.send(Subscribe(topic))


def _ignore(data: bytes) -> None:
    """Discard a message that arrives for a closed subscription."""


class SimulatedTransports:
    """The ``Transports`` of a simulated node. ``receive`` is called with each message for it."""

    def __init__(self, host: Host, loop: VirtualLoop) -> None:
        # The process id appears in messages, so it must be the same in each run.
        self.pid = 1
        self._host = host
        self._loop = loop
        # The references are weak, so that each transport ends with its link.
        self._transports: list[ref[SimulatedTransport]] = []
        self._subscriptions: list[SimulatedSubscription] = []
        self._inbound: SimulatedInbound | None = None
        self._publish_socket: SimulatedPublishSocket | None = None
        # A test can limit a host's CPU, so that each message takes ``message_cost_s``. Messages then wait here. Each
        # key is a connection, as (sender, whether it is a link). The first connection is read next.
        self._unread: dict[tuple[str, bool], deque[object]] = {}

    def clock(self) -> float:
        return self._host.now

    # A real node times its leases by a second clock, which continues while the machine sleeps.
    lease_clock = clock

    def wall_ns(self) -> int:
        return self._host.clock.wall_ns(self._host.world.now)

    def connection_to(self, fingerprint: str) -> str:
        """Return "". A real node names the kind of its connection to a peer here, such as "tcp"."""
        return ""

    def new_transport(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> SimulatedTransport:
        transport = SimulatedTransport(self._host, self._loop, connected, disconnected)
        self._transports.append(ref(transport))
        return transport

    def new_inbound(self, receiver: FrameReceiver) -> SimulatedInbound:
        self._inbound = SimulatedInbound(self._host, receiver)
        return self._inbound

    def new_publish_socket(self, receiver: SubscriberReceiver) -> SimulatedPublishSocket:
        self._publish_socket = SimulatedPublishSocket(self._host, receiver)
        return self._publish_socket

    def new_subscription(self, address: PeerAddress, received: Callable[[bytes], None]) -> SimulatedSubscription:
        subscription = SimulatedSubscription(self._host, address_of(address.endpoint), received)
        self._subscriptions.append(subscription)
        return subscription

    def receive(self, sender: str, message: object) -> None:
        """Accept a message of one of the kinds in ``CARRIED``. It waits for its turn if the host's CPU is limited."""
        # If messages are waiting, ``_read_next`` is already scheduled, and this one only joins the queue.
        if not self._unread:
            if not self._host.message_cost_s:
                self._loop.call_soon(self._dispatch, sender, message)
                return
            self._host.after(0.0, self._read_next)
        is_link = isinstance(message, DataFrame)
        self._unread.setdefault((sender, is_link), deque()).append(message)

    def _read_next(self) -> None:
        """Read one message. Connections take turns as in ZeroMQ, and timers and the control plane run in between."""
        connection = next(iter(self._unread))
        waiting = self._unread.pop(connection)
        message = waiting.popleft()
        if waiting:
            self._unread[connection] = waiting
        self._host.spend_on_message(_size_of(message))
        sender, _ = connection
        self._loop.call_soon(self._dispatch, sender, message)
        if self._unread:
            self._host.after(self._host.busy_s, self._read_next)

    def _dispatch(self, sender: str, message: object) -> None:
        if isinstance(message, DataFrame) and self._inbound is not None:
            self._inbound.take(sender, message)
        elif isinstance(message, PublishedFrame):
            address = _peer_of(self._host, sender).address
            for subscription in self._subscriptions:
                if subscription.address == address:
                    subscription.received(message.data)
        elif isinstance(message, Subscribe | Unsubscribe) and self._publish_socket is not None:
            self._publish_socket.take(sender, message)

    def disconnected(self, peer: str) -> None:
        """Handle a broken connection to ``peer``. Each transport checks for itself whether it is affected."""
        if self._publish_socket is not None:
            self._publish_socket.forget(peer)
        for transport in [reference() for reference in self._transports]:
            if transport is not None:
                transport.notice_break()
