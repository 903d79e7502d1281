"""Types and interfaces that the parts of a node share: counters, the carrier, control notices, addresses."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Annotated, Final, Protocol, TypeVar

import msgspec
from msgspec import Meta, Struct

from zmesh.core.membership.messages import MemberEvent
from zmesh.errors import ProtocolViolation
from zmesh.security.policy.order import PolicyOrder


class Counters(msgspec.Struct):
    """The counters of a node since it joined. Each undelivered message is in a ``lost`` or ``dropped`` counter."""

    messages_sent: int = 0  # records handed to a session or to a local agent
    messages_delivered: int = 0  # records handed to an agent of this node
    messages_published: int = 0  # messages to groups, and broadcasts
    bytes_sent: int = 0  # on the data plane, before encryption
    bytes_received: int = 0  # on the data plane, after decryption
    frames_sent: int = 0  # each carries one or more messages
    frames_received: int = 0  # each carries one or more messages
    frames_resent: int = 0  # after a connection broke
    acks_sent: int = 0  # frames that carried only an acknowledgement
    probes_sent: int = 0  # to a peer that has acknowledged nothing for a while
    handlers_failed: int = 0  # handlers that raised
    handlers_cancelled: int = 0  # handlers that were stopped, because no requester was waiting or the node left
    requests_timed_out: int = 0  # no answer came before the deadline
    requests_cancelled: int = 0  # cancelled by the requesting task before the answer came
    late_replies: int = 0  # answers that came after their request had ended
    unwanted_replies: int = 0  # an iterating agent answered a request that had been given up: not sent
    # requests by capability
    requests_failed_over: int = 0  # idempotent requests sent to another agent because the first was lost
    requests_hedged: int = 0  # requests sent to a second agent because the first was slow
    hedges_won: int = 0  # requests that the second agent answered first
    breakers_opened: int = 0  # agents that failed so often that they were skipped for a while
    queued_moved: int = 0  # messages to queues that went to another member because the first was lost
    # messages that were not delivered, by cause
    lost_peer_lost: int = 0  # unacknowledged when the session ended
    lost_unknown_agent: int = 0  # the node exists, but the agent does not
    lost_expired: int = 0  # the ttl ran out in a queue
    lost_cancelled: int = 0  # a request that was given up, or whose requester was lost, while it waited in a queue
    lost_agent_closed: int = 0  # waiting in the queue of an agent that was closed
    lost_overflow: int = 0  # the agent's mailbox was full
    lost_handler_error: int = 0  # the handler raised, and the message is not redelivered
    lost_topic_gap: int = 0  # published while this node lagged too far behind
    lost_lagging_subscriber: int = 0  # the same loss as counted by the publisher: subscribers that it gave up
    lost_dead_letter: int = 0  # durable: the handler failed too often; the message is kept as a dead letter
    lost_damaged: int = 0  # durable: the data read from the disk differs from the data written
    dead_letter_dropped: int = 0  # durable: the oldest dead letters, when there were more than the limit
    retained_evicted: int = 0  # messages retained for late joiners, and dropped early because of a limit
    # durable messages
    durable_stored: int = 0  # by ``send(..., durable=True)`` on this node
    durable_kept: int = 0  # received and stored for agents of this node
    durable_handled: int = 0  # by handlers of this node
    durable_duplicates: int = 0  # received again after they were stored
    # frames that were dropped
    dropped_duplicate: int = 0
    dropped_gap: int = 0  # they will be sent again
    dropped_stale: int = 0  # from a past incarnation
    dropped_malformed: int = 0  # they violated the protocol
    dropped_wrong_version: int = 0  # of a protocol version that this node does not support
    dropped_posted: int = 0  # Posts to a node that stores no durable messages; the sender still has them
    dropped_unauthenticated: int = 0  # without an authenticated sender
    connections_cut: int = 0  # because the peer violated the protocol
    lost_refused: int = 0  # messages that the mesh's policy does not allow

    def frozen(self) -> Statistics:
        """A copy that does not change."""
        return Statistics(*msgspec.structs.astuple(self))


DURATION_BOUNDS_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)

CLASSES: Final = 1 + len(DURATION_BOUNDS_S)


class Durations(msgspec.Struct, frozen=True):
    """The durations of something since the node joined, as a histogram."""

    # The number of durations up to each bound, and above the last one.
    counts: Annotated[tuple[int, ...], Meta(min_length=CLASSES, max_length=CLASSES)] = (0,) * CLASSES
    total_s: float = 0.0  # the sum of all durations
    bounds_s: tuple[float, ...] = DURATION_BOUNDS_S  # the upper end of each class, in seconds

    @property
    def count(self) -> int:
        """The number of durations."""
        return sum(self.counts)

    def __sub__(self, earlier: Durations) -> Durations:
        """The durations since an earlier snapshot."""
        counts = tuple(now - before for now, before in zip(self.counts, earlier.counts, strict=True))
        return Durations(counts, self.total_s - earlier.total_s)

    def percentile(self, share: float) -> float:
        """The smallest bound, in seconds, that this share of the durations did not exceed: ``percentile(0.99)``.

        It is 0 if there are no durations.
        """
        wanted, passed = share * self.count, 0
        for bound_s, count in zip((*self.bounds_s, inf), self.counts, strict=True):
            passed += count
            if passed >= wanted and passed:
                return bound_s
        return 0.0


class DurationCounter:
    """Counts durations on the hot path. One call takes 0.2 us."""

    __slots__ = ("_counts", "_total_s")

    def __init__(self) -> None:
        self._counts = [0] * CLASSES
        self._total_s = 0.0

    def add(self, duration_s: float, count: int = 1) -> None:
        """Add ``count`` durations of this length."""
        self._counts[bisect_left(DURATION_BOUNDS_S, duration_s)] += count
        self._total_s += duration_s * count

    def frozen(self) -> Durations:
        """A snapshot of all durations so far."""
        return Durations(tuple(self._counts), self._total_s)


class Statistics(Counters, frozen=True):  # type: ignore[misc]  # a dataclass could not, a Struct can
    """A frozen snapshot: a node's counters since it joined, and its present work."""

    handlers_running: int = 0  # handlers that have started and not returned
    messages_queued: int = 0  # messages that wait for a handler of this node, or to be read by an agent
    unacknowledged: int = 0  # messages and answers from here without an acknowledgement
    peers_connected: int = 0  # nodes with an open connection for messages
    durable_outbox_bytes: int = 0  # durable messages stored here until their receivers have stored or handled them
    durable_inbox_bytes: int = 0  # durable messages that wait here for handlers
    is_strong_leader: bool = False  # it leads the nodes that store the strong keys
    is_strong_follower: bool = False  # it stores the strong keys too, and knows the leader
    is_strong_leaderless: bool = False  # it stores the strong keys too, but knows no leader: strong calls may fail
    # The time from a request to its answer. If several answers arrive together, one is measured and counted for all.
    # Streams, and requests with ``on_progress`` or ``idle_timeout_s``, are left out.
    request_times: Durations = Durations()
    loop_delays: Durations = Durations()  # how late the event loop ran a timer, measured 50 times a second
    nodes_missing: int = 0  # nodes that cannot be reached from this one: see ``network.coordinator.status()``
    is_in_minority: bool = False  # too few of the nodes with the strong keys can be reached: strong calls are refused


class NodeActivity(Struct, frozen=True, kw_only=True):
    """What a node is doing, as it reports itself."""

    node_id: str  # its name
    statistics: Statistics  # the same as ``AgentNetwork.statistics`` returns there
    sent_to: dict[str, int]  # messages and answers to each peer since it last reconnected: the 100 with the most
    # By agent id: the messages that the agent got since it was registered, and how many of them wait or are being
    # handled.
    agents: dict[int, tuple[int, int]] = {}  # the 100 agents with the most


class PeerAddress(Struct, frozen=True):
    """The address of one of a peer's sockets, and the key that the peer must prove."""

    endpoint: str
    curve_public: bytes
    tls: tuple[str, int] | None = None  # the host and port at which it accepts frames over TLS, if it does


class ControlAddress(Struct, frozen=True):
    """The address of a node's control socket, and the key that the node must prove."""

    host: str
    port: int
    curve_public: bytes


def endpoint_of(host: str, port: int) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


# The interfaces that carry the frames of the data plane: sockets, or a simulated network.
#
# A ``Carrier`` creates four things, and the protocol code of the data plane uses nothing else to reach other nodes. A
# ``Transport`` sends to one peer, an ``Inbound`` receives what peers send, an ``Outlet`` publishes to subscribers, and
# a ``Subscription`` receives what one peer publishes. All are used on the event loop's thread, and call back there.


class Transport(Protocol):
    """The connection to a peer. It is made at the first use, and again after each break, until it is closed."""

    @property
    def is_open(self) -> bool:
        """Whether it is connected, or tries to be."""

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection now."""

    def open(self, address: PeerAddress) -> None:
        """Start connecting to the peer, which must prove the key. Raises ``OSError`` as ``new_subscription`` does."""

    def close(self, linger_ms: int = 0) -> None:
        """Close the connection. Frames not sent within ``linger_ms`` are dropped; the session still has them."""

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send one frame. A second part is its attachment. Returns False if there is no connection."""


class FrameReceiver(Protocol):
    """Receives the frames of an ``Inbound``. This is the data plane."""

    statistics: Counters

    def receive_frame(self, node_id: str, data: bytes, attachment: bytes | memoryview | None) -> None:
        """Handle a frame from the peer authenticated as ``node_id``. Raises ``ProtocolViolation``.

        An attachment may be a view of memory that is reused once nothing refers to the view any more.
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
    """Handles subscriptions of peers. These are the groups of a node."""

    def subscribed(self, node_id: str, topic: bytes) -> bool:
        """Handle a subscription of the peer authenticated as ``node_id``. Returns whether it is allowed."""

    def refuse_subscription(self) -> None:
        """Handle a subscription to a topic that does not exist."""


class Outlet(Protocol):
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


class Subscription(Protocol):
    """Receives what one peer publishes, from its creation on, and passes it to the callback given at its creation."""

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic. Subscriptions are counted, so several parts of the node may subscribe to one topic."""

    def unsubscribe(self, topic: bytes) -> None:
        """End all subscriptions to the topic."""

    def close(self) -> None:
        """Close the connection."""


class Carrier(Protocol):
    """Creates these four, and has the clocks."""

    def clock(self) -> float:
        """The monotonic clock, in seconds."""

    def lease_clock(self) -> float:
        """A monotonic clock that continues while the machine sleeps, because leases expire elsewhere meanwhile."""

    def wall_ns(self) -> int:
        """The wall clock, in ns since the epoch."""

    def connection_to(self, fingerprint: str) -> str:
        """The ``NodeInfo.connection`` of the node whose key has this fingerprint."""

    def new_transport(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> Transport:
        """Create the transport to one peer. It is not open yet."""

    def new_inbound(self, receiver: FrameReceiver) -> Inbound:
        """Create the node's only ``Inbound``."""

    def new_outlet(self, receiver: SubscriberReceiver) -> Outlet:
        """Create the node's only ``Outlet``."""

    def new_subscription(self, address: PeerAddress, received: Callable[[bytes], None]) -> Subscription:
        """Connect to the peer that publishes at this address.

        Raises ``OSError`` if there are no free file descriptors.
        """


# Signs of life: a frame on the data plane proves that its sender is alive, and the control thread has to know.
#
# The event loop stores the sender in a dictionary. The control thread empties it at each heartbeat, before it suspects
# any node. Neither thread waits for the other. This is safe under CPython's lock, because storing a str or bytes key
# and ``popitem`` are each one step of the interpreter. The dictionary is never iterated or replaced.

Key = TypeVar("Key", str, bytes)
Loads = tuple[tuple[int, int], ...]  # agent ids, and the load of each


class SharedPlaneState:
    """The peers that sent anything on the data plane since the control thread last looked."""

    def __init__(self) -> None:
        # Only the event loop writes these three.
        self.names: dict[str, None] = {}  # nodes that sent to this one
        self.keys: dict[bytes, None] = {}  # keys (Z85) of nodes that published: ZeroMQ does not name a publisher
        self.loop_turns = 0  # the event loop increments it several times a second, unless a handler blocks the loop
        # The loads of agents. Each value is replaced as a whole.
        self.own_loads: Loads = ()
        self.loads: dict[str, Loads] = {}  # by node; only the control thread writes it
        # Nodes that were members and are revoked: their frames are dropped. Only the control thread writes it.
        self.expelled: dict[str, None] = {}

    def take_names(self) -> list[str]:
        """Return the names and forget them. Called by the control thread."""
        return _drained(self.names)

    def take_keys(self) -> list[bytes]:
        """Return the keys and forget them. Called by the control thread."""
        return _drained(self.keys)


def _drained(heard: dict[Key, None]) -> list[Key]:
    # Take only as many as there are now: the event loop may add keys faster than this removes them.
    taken: list[Key] = []
    for _ in range(len(heard)):
        taken.append(heard.popitem()[0])
    return taken


UNKNOWN = "an unknown address"
MAX_REMEMBERED = 1024  # distinct (kind, source) pairs: strangers may use any number of addresses


class PeerNotice(Struct, frozen=True):
    """A membership change, with the data needed to connect to the node."""

    event: MemberEvent
    host: str  # the address at which the node answered this one, or the only one that it announces; "" if none is known
    curve_public: bytes  # Z85
    fingerprint: str
    is_wide: bool = False  # the mesh has too many members for connections between all of them


class IncidentNotice(Struct, frozen=True):
    """A refusal, a dropped frame or a fault. Reported once for each kind and source."""

    kind: str
    reason: str
    source: str  # a node's name, or an address
    count: int  # how many of this kind there have been, this one included


class RenumberNotice(Struct, frozen=True):
    """The mesh remembers a later start of this node: it needs a greater incarnation, set by ``update_record``."""

    above: int


class ExpelledNotice(Struct, frozen=True):
    """A node was removed from the mesh: stop sending to it, and end its sessions."""

    node_id: str
    reason: str


class PolicyNotice(Struct, frozen=True):
    """The authority has put a new policy in force."""

    order: PolicyOrder


ControlNotice = PeerNotice | IncidentNotice | RenumberNotice | ExpelledNotice | PolicyNotice


class ControlStatistics(Struct, frozen=True):
    """The control plane's counters since the start."""

    frames_sent: int
    frames_received: int
    frames_unsent: int  # postponed or dropped, because there was no connection
    keys_accepted: int
    keys_refused: int
    dials_opened: int
    introductions: int  # by either side
    enrolments: int
    incidents: dict[str, int]  # by kind, in order of first occurrence
    members: int  # of the view, this node included
    view_digest: int  # equal on two nodes that know the same members in the same versions


class IncidentLog:
    """Counts every incident, and reports the first of each kind and source. Its memory is limited."""

    def __init__(self, notify: Callable[[IncidentNotice], None]) -> None:
        self._notify = notify
        self._counts: Counter[str] = Counter()
        self._told: dict[tuple[str, str], None] = {}  # kinds and sources
        self._told_kinds: set[str] = set()
        self._nameless: dict[str, str] = {}  # reasons, by kind

    def report(self, kind: str, source: str, reason: str) -> bool:
        """Count an incident, and report it if it is new. Returns whether it is new.

        ``kind`` must not come from a peer.
        """
        self._counts[kind] += 1
        return self._tell(kind, source, reason)

    def settle(self, kind: str, machine: str) -> None:
        """Forget the reports of one kind about a machine's nodes, because the cause has ended.

        A new incident is reported again.
        """
        for each in [each for each in self._told if each[0] == kind and each[1].partition("/")[0] == machine]:
            del self._told[each]

    def report_nameless(self, kind: str, reason: str) -> None:
        """Count an incident with an unknown source.

        ``review`` reports it unless one of its kind was reported before.
        """
        self._counts[kind] += 1
        self._nameless.setdefault(kind, reason)

    def review(self) -> None:
        """Report the incidents that ``report_nameless`` has stored. Call this regularly."""
        while self._nameless:
            kind, reason = self._nameless.popitem()
            if kind not in self._told_kinds:
                self._tell(kind, UNKNOWN, reason)

    def counts(self) -> dict[str, int]:
        """The number of incidents of each kind. Safe in any thread."""
        return dict(self._counts)

    def _tell(self, kind: str, source: str, reason: str) -> bool:
        is_new = (kind, source) not in self._told and len(self._told) < MAX_REMEMBERED
        if is_new:
            self._told[kind, source] = None
            self._told_kinds.add(kind)
            self._notify(IncidentNotice(kind, reason, source, self._counts[kind]))
        return is_new


class HandledElsewhere(Exception):
    """A handler outside this process failed, for example in a browser. Its traceback is not available here."""


# Broadcasts that other nodes relay are signed by their origin.


class Seal(Protocol):
    """Signs this node's broadcasts, and checks those of others."""

    def sign(self, published: bytes) -> bytes:
        """Sign a broadcast with this node's key."""

    def is_genuine(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        """Whether the owner of this certificate is that node, and has signed the broadcast."""
