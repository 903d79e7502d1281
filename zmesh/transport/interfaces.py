"""The interfaces by which the components reach other nodes, and the addresses of peers.

Real sockets implement them in ``connections.py``, and the simulator in ``zmesh.testing``.

The module also has the state that the data plane shares with the control thread, and the interface for signing
broadcasts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from msgspec import Struct

from zmesh.base.statistics import Counters
from zmesh.errors import ProtocolViolation

if TYPE_CHECKING:
    import socket


class Proxy(Protocol):
    """Connects this node to others through their relays. Safe on any thread."""

    def endpoint_for(self, host: str, port: int) -> str:
        """Return a local endpoint that forwards to this port of a relayed node. Raises ``OSError``."""

    async def call(self, host: str, port: int) -> socket.socket:
        """Open a connection to this port of a relayed node. Raises ``OSError``."""


class NetworkPath(Struct, frozen=True):
    """How connections to a peer are made. When it changes, they are all replaced."""

    # This names the member that forwards the connections, if any. The peer's host is then a name that only the proxy
    # knows.
    relay: str = ""
    proxy: Proxy | None = None
    # This number grows with each change of this node's network.
    epoch: int = 0
    # This node cannot be dialled, so a NAT router may forget its connections while they are idle.
    is_hidden: bool = False


DIRECT: Final = NetworkPath()


class PeerAddress(Struct, frozen=True):
    """The address of one of a peer's sockets, and the key that the peer must prove."""

    endpoint: str
    curve_public: bytes
    # The host and port at which the peer accepts frames over TLS, if it does.
    tls: tuple[str, int] | None = None
    path: NetworkPath = DIRECT
    # The field of that name in the peer's record, which is part of the name of its Unix socket.
    place: bytes = b""


class ControlAddress(Struct, frozen=True):
    """The address of a node's control socket, and the key that the node must prove."""

    host: str
    port: int
    curve_public: bytes
    path: NetworkPath = DIRECT


# The following interfaces carry the frames of the data plane, over sockets or a simulated network. All of them are used
# on the event loop's thread, and run their callbacks there.


class Transport(Protocol):
    """The connection to a peer. It is made at the first use, and again after each break, until it is closed."""

    @property
    def is_open(self) -> bool:
        """Whether it is connected, or tries to be."""

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection now."""

    @property
    def is_accepted(self) -> bool:
        """Whether the peer's machine has accepted a connection, whose handshake may still be running."""

    @property
    def is_local(self) -> bool:
        """Whether the connection is known to stay within this machine, so that no network limits its bandwidth."""

    def open(self, address: PeerAddress) -> None:
        """Start connecting to the peer, which must prove the key. Raises ``OSError`` as ``new_subscription`` does."""

    def close(self, linger_ms: int = 0) -> None:
        """Close the connection. Frames not sent within ``linger_ms`` are dropped; the session still has them."""

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send one frame. Further parts arrive joined, as its attachment. Returns False if there is no connection."""


class FrameReceiver(Protocol):
    """Receives the frames of an ``Inbound``. The data plane implements it."""

    statistics: Counters
    # If this node is overloaded, the frames of these nodes overtake those of others.
    urgent_senders: tuple[str, ...]

    def receive_frame(self, node_id: str, data: bytes, attachment: bytes | memoryview | None) -> bool:
        """Handle a frame from the peer authenticated as ``node_id``. Raises ``ProtocolViolation``.

        The *attachment* is bulk data that travels beside the frame, and may be any buffer. If it is a memoryview, its
        memory is reused once no view refers to it. Returns True as a hint that further frames should be read before the
        loop runs the tasks that this frame has woken.
        """

    def refuse(self, node_id: str, violation: ProtocolViolation) -> None:
        """Count a forbidden frame, and report the first one."""


class Inbound(Protocol):
    """Receives the frames that peers send to this node."""

    def start(self) -> None:
        """Start reading."""

    def close(self) -> None:
        """Stop reading."""


class SubscriberReceiver(Protocol):
    """Handles the subscriptions of peers. The node's groups implement it."""

    def subscribed(self, node_id: str, topic: bytes) -> bool:
        """Handle a subscription of the peer authenticated as ``node_id``. Returns whether it is allowed."""

    def refuse_subscription(self) -> None:
        """Handle a subscription to a topic that does not exist."""


class PublishSocket(Protocol):
    """Publishes this node's messages."""

    def start(self) -> None:
        """Start reading subscriptions."""

    def publish(self, data: bytes) -> None:
        """Send to all subscribers of the topic that ``data`` begins with.

        Never waits: a slow subscriber misses the message.
        """

    def cut(self, node_id: str) -> None:
        """End all subscriptions of a peer. It reconnects, and subscribes to the topics that it is allowed."""

    def close(self) -> None:
        """Stop publishing."""


class SubscribeSocket(Protocol):
    """Receives what one peer publishes, from its creation on, and passes it to the callback given at its creation."""

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic. Subscriptions are counted, so several parts of the node may subscribe to one topic."""

    def unsubscribe(self, topic: bytes) -> None:
        """End all subscriptions to the topic."""

    def close(self) -> None:
        """Close the connection."""


class Transports(Protocol):
    """Creates a node's connections, and provides its clocks.

    This is all that the data plane uses to reach other nodes. A ``Transport`` sends to one peer, an ``Inbound``
    receives what peers send, a ``PublishSocket`` publishes to subscribers, and a ``SubscribeSocket`` receives what one
    peer publishes. The clocks are here so that a simulation replaces time and network together.
    """

    # The id of the node's process. A simulation uses a constant, because the number appears in messages.
    pid: int

    def clock(self) -> float:
        """The monotonic clock, in seconds."""

    def lease_clock(self) -> float:
        """A monotonic clock that continues while the machine sleeps, because leases expire elsewhere meanwhile."""

    def wall_ns(self) -> int:
        """The wall clock, in ns since the epoch."""

    def connection_to(self, fingerprint: str) -> str:
        """How the node with this key fingerprint is connected: "unix", "tls", "tcp", or "" if it is not."""

    def new_transport(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> Transport:
        """Create the transport to one peer. It is not open yet."""

    def new_inbound(self, receiver: FrameReceiver) -> Inbound:
        """Create the node's only ``Inbound``."""

    def new_publish_socket(self, receiver: SubscriberReceiver) -> PublishSocket:
        """Create the node's only ``PublishSocket``."""

    def new_subscription(self, address: PeerAddress, received: Callable[[bytes], None]) -> SubscribeSocket:
        """Connect to the peer that publishes at this address.

        Raises ``OSError`` if there are no free file descriptors.
        """


# Signs of life: a frame on the data plane proves that its sender is alive, and the control thread has to know.
#
# The event loop stores the sender in a dictionary. The control thread empties it at each heartbeat, before it suspects
# any node. Neither thread waits for the other. This is safe under CPython's lock, because storing a str or bytes key
# and ``popitem`` are each one step of the interpreter. The dictionary is never iterated or replaced.

# Pairs of an agent's id and its load.
Loads = tuple[tuple[int, int], ...]


class SharedPlaneState:
    """What the event loop and the control thread share without a lock: signs of life, loads and revocations."""

    def __init__(self) -> None:
        # The event loop writes the fields up to ``own_loads``. This one has the nodes that have sent a frame.
        self.names: dict[str, None] = {}
        # The keys (Z85) of the nodes that have published a message. ZeroMQ does not name a publisher.
        self.keys: dict[bytes, None] = {}
        # The interval of the node's checks while it is idle. See ``zmesh.base.process.timers``.
        self.idle_interval_s = 1.0
        # One idle check happens at this ``time.monotonic``. Other timers align themselves with it.
        self.idle_check_at: float | None = None
        # The event loop increments this at least once per idle interval, unless a handler blocks it.
        self.loop_ticks = 0
        # These are the loads of this node's agents. The tuple is always replaced as a whole.
        self.own_loads: Loads = ()
        # The loads of other nodes' agents, by node. Only the control thread writes them.
        self.loads: dict[str, Loads] = {}
        # Nodes that were members and are revoked: their frames are dropped. Only the control thread writes it.
        self.expelled: dict[str, None] = {}

    def take_names(self) -> list[str]:
        """Return and forget the names of the nodes that have sent a frame. Called by the control thread."""
        return _drained(self.names)

    def take_keys(self) -> list[bytes]:
        """Return and forget the keys of the nodes that have published. Called by the control thread."""
        return _drained(self.keys)


def _drained[Key: (str, bytes)](heard: dict[Key, None]) -> list[Key]:
    # Take only as many as there are now: the event loop may add keys faster than this removes them.
    taken: list[Key] = []
    for _ in range(len(heard)):
        key, _ = heard.popitem()
        taken.append(key)
    return taken


# Broadcasts that other nodes relay are signed by their origin.


class BroadcastSigning(Protocol):
    """Signs this node's broadcasts, and checks those of others."""

    def sign(self, published: bytes) -> bytes:
        """Sign a broadcast with this node's key."""

    def is_genuine(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        """Whether the owner of this certificate is that node, and has signed the broadcast."""

    def has_signed(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        """Like ``is_genuine`` for an ephemeral machine, whose certificate need not be valid any more."""
