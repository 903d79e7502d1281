"""What a node counts and measures: counters, durations, and their frozen snapshots."""

from __future__ import annotations

from bisect import bisect_left
from math import inf
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.incidents import Incident
from zmesh.base.public import exported_from


class Counters(msgspec.Struct):
    """The counters of a node since it joined. Each undelivered message is in a ``lost`` or ``dropped`` counter."""

    messages_sent: int = 0
    """Messages, requests and replies that were queued for another node or passed to a local agent."""
    messages_delivered: int = 0
    """Messages that were passed to an agent of this node."""
    messages_published: int = 0
    """Messages that were published to groups or broadcast."""
    bytes_sent: int = 0
    """Bytes sent on the data plane, counted before encryption."""
    bytes_received: int = 0
    """Bytes received on the data plane, counted after decryption."""
    frames_sent: int = 0
    """Frames sent. A frame carries one or more messages."""
    frames_received: int = 0
    """Frames received. A frame carries one or more messages."""
    frames_resent: int = 0
    """Frames that were sent again after a connection broke."""
    acks_sent: int = 0
    """Frames that carried only an acknowledgement."""
    probes_sent: int = 0
    """Probes sent to peers that had acknowledged nothing for a while."""
    handlers_failed: int = 0
    """Handlers that raised an exception."""
    handlers_cancelled: int = 0
    """Handlers that were stopped, because no requester was waiting or the node left."""
    requests_timed_out: int = 0
    """Requests that got no reply before their deadline."""
    requests_cancelled: int = 0
    """Requests that their caller cancelled before the reply arrived."""
    late_replies: int = 0
    """Replies that arrived after their request had ended."""
    # Nobody is waiting for these answers. An agent without a handler reads its requests in a loop, which is not
    # cancelled when a caller gives up, so it may still answer.
    unwanted_replies: int = 0
    """Unsent answers: to a one-way ``QUERY``, or by an agent without a handler after its caller stopped waiting."""
    requests_failed_over: int = 0
    """Idempotent requests that were sent to another agent because the first agent was lost."""
    requests_hedged: int = 0
    """Requests sent to a second agent because the first was slow."""
    hedges_won: int = 0
    """Hedged requests that the second agent answered first."""
    breakers_opened: int = 0
    """How often a circuit breaker opened, so that a failing agent was skipped for a while."""
    queued_moved: int = 0
    """Messages to queues that went to another member because the first was lost."""
    lost_peer_lost: int = 0
    """Messages that were still unacknowledged when the session with their receiver ended."""
    lost_unknown_agent: int = 0
    """Messages that were lost because their node exists, but their agent does not."""
    lost_expired: int = 0
    """Messages whose time to live expired in a queue."""
    lost_cancelled: int = 0
    """Queued requests that were dropped because their caller had stopped waiting or was lost."""
    lost_agent_closed: int = 0
    """Messages that were in an agent's mailbox when the agent was closed."""
    lost_overflow: int = 0
    """Messages that were dropped because the agent's mailbox was full."""
    lost_handler_error: int = 0
    """Messages whose handler raised an exception, and that are not redelivered."""
    lost_topic_gap: int = 0
    """Published messages that this node missed because it lagged too far behind."""
    lost_lagging_subscriber: int = 0
    """How often this node stopped waiting for a slow subscriber. The subscriber counts the messages that it misses."""
    lost_dead_letter: int = 0
    """Durable messages that became dead letters because their handler failed too often."""
    lost_damaged: int = 0
    """Durable messages that were found corrupted on the disk."""
    retained_evicted: int = 0
    """Messages retained for late joiners, and dropped early because of a limit."""
    durable_stored: int = 0
    """Durable messages that this node stored for sending."""
    durable_kept: int = 0
    """Durable messages that this node received and stored for its agents."""
    durable_handled: int = 0
    """Durable messages that this node's agents have handled."""
    durable_duplicates: int = 0
    """Durable messages that arrived again after they had been stored."""
    dropped_duplicate: int = 0
    """Frames that were dropped because they had already been received."""
    dropped_gap: int = 0
    """Frames that were dropped because an earlier frame was missing. They will be sent again."""
    dropped_stale: int = 0
    """Frames that were dropped because they belong to an earlier incarnation of a node."""
    dropped_malformed: int = 0
    """Frames that were dropped because they violated the protocol."""
    dropped_wrong_version: int = 0
    """Frames that were dropped because this node does not support their protocol version."""
    dropped_posted: int = 0
    """Batches of durable messages that were dropped because this node stores none. The sender keeps them."""
    dropped_unauthenticated: int = 0
    """Frames that were dropped because their sender was not authenticated."""
    connections_cut: int = 0
    """Connections that were closed because the peer violated the protocol."""
    lost_refused: int = 0
    """Messages that the mesh's policy does not allow."""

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

# A histogram has one bucket per bound, and one for longer durations.
BUCKET_COUNT: Final = 1 + len(DURATION_BOUNDS_S)


@exported_from("zmesh")
class Durations(msgspec.Struct, frozen=True):
    """The durations of something since the node joined, as a histogram."""

    counts: Annotated[tuple[int, ...], Meta(min_length=BUCKET_COUNT, max_length=BUCKET_COUNT)] = (0,) * BUCKET_COUNT
    """The number of durations in each bucket. The last bucket is for durations above all bounds."""
    total_s: float = 0.0
    """The sum of all durations."""
    bounds_s: tuple[float, ...] = DURATION_BOUNDS_S
    """The upper bound of each bucket, in seconds."""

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
        wanted = share * self.count
        cumulative = 0
        for bound_s, count in zip((*self.bounds_s, inf), self.counts, strict=True):
            cumulative += count
            if cumulative >= wanted and cumulative > 0:
                return bound_s
        return 0.0


class DurationCounter:
    """Counts durations on the hot path. One call takes 0.2 us."""

    __slots__ = ("_counts", "_total_s")

    def __init__(self) -> None:
        self._counts = [0] * BUCKET_COUNT
        self._total_s = 0.0

    def add(self, duration_s: float, count: int = 1) -> None:
        """Add ``count`` durations of this length."""
        self._counts[bisect_left(DURATION_BOUNDS_S, duration_s)] += count
        self._total_s += duration_s * count

    def frozen(self) -> Durations:
        """A snapshot of all durations so far."""
        return Durations(tuple(self._counts), self._total_s)


@exported_from("zmesh")
class Statistics(Counters, frozen=True):  # type: ignore[misc]  # msgspec allows a frozen subclass.
    """A node's counters since it joined, and its current load. ``AgentNetwork.statistics()`` returns this snapshot."""

    handlers_running: int = 0
    """Handlers that have started and not returned."""
    messages_queued: int = 0
    """Messages that wait for a handler of this node, or to be read by an agent."""
    unacknowledged: int = 0
    """Messages and replies that this node has sent, and that are not yet acknowledged."""
    peers_connected: int = 0
    """Nodes with an open connection for messages."""
    durable_outbox_bytes: int = 0
    """The size of the durable messages that are kept until their receivers have stored or handled them."""
    durable_inbox_bytes: int = 0
    """The size of the durable messages that wait for this node's handlers."""
    is_strong_leader: bool = False
    """Whether this node is the leader of the Raft store."""
    is_strong_follower: bool = False
    """Whether this node has a replica of the Raft store, and follows a leader."""
    is_strong_leaderless: bool = False
    """Whether this node has a replica of the Raft store, but knows no leader. Calls to the store may fail."""
    request_times: Durations = Durations()
    """The latency of requests, except streams and requests with ``on_progress`` or ``idle_timeout_s``.

    If several replies arrive together, one is measured and counted for all.
    """
    loop_delays: Durations = Durations()
    """How late the event loop ran a timer, measured up to 50 times per second, and once per second when idle."""
    nodes_missing: int = 0
    """Nodes that cannot be reached from this one: see ``network.coordinator.status()``."""
    is_in_minority: bool = False
    """Whether a majority of the Raft voters is unreachable, so that calls to the Raft store are refused."""
    refused_by_policy: int = 0
    """Messages and other operations that the enforced policy has refused on this node."""
    # An *observed* policy is on a dry run: nodes only count what it would decide.
    refused_if_enforced: int = 0
    """Operations that were allowed, but that the observed policy would have refused."""
    refused_connections: int = 0
    """Connections and handshakes that were refused because the peer is not a member, or is revoked."""
    audit_unsigned_s: int = 0
    """The age of this node's oldest entry in the audit log that no other node has signed."""
    # The next four fields are counters too, although they are not part of ``Counters``.
    lost_superseded: int = 0
    """Messages for a latest-only subscriber that were replaced by newer messages."""
    lost_too_large: int = 0
    """Published messages that exceeded the size limit of a subscribed node."""
    jobs_done: int = 0
    """Jobs that have returned on this node."""
    jobs_failed: int = 0
    """Jobs that have failed on this node, after all their retries."""
    recent_losses: int = 0
    """Messages lost in the last minute, by any cause but ``superseded`` and ``lagging_subscriber``."""


# These counters of lost messages indicate a fault. Two are left out. A superseded message is dropped at its receiver's
# request. A subscriber that seems to lag may have been killed, and otherwise counts its missed messages itself.
FAULTY_LOSSES: Final = tuple(
    name
    for name in Statistics.__struct_fields__
    if name.startswith("lost_") and name not in ("lost_superseded", "lost_lagging_subscriber")
)


@exported_from("zmesh")
class NodeActivity(Struct, frozen=True, kw_only=True):
    """What a node is doing, as it reports itself."""

    node_id: str
    """The node's name."""
    statistics: Statistics
    """The node's counters."""
    sent_to: dict[str, int]
    """How many messages and answers went to each of the 100 busiest peers since that peer last reconnected."""
    agents: dict[int, tuple[int, int]] = {}
    """For the 100 busiest agents, by id: how many messages each has received, and how many are still unfinished."""
    problems: list[Incident] = []
    """The node's ongoing faults. Details need the right to ``administer``."""
    failures: dict[int, int] = {}
    """For up to 100 agents, by id: how many handlers raised an exception, and how many requests timed out."""
    errors: list[tuple[int, int, str]] = []
    """The latest distinct errors, newest first, as (agent id, epoch ms, text). This needs ``administer``."""
    sent: dict[int, int] = {}
    """For the 100 busiest senders, by id: their messages, requests and publications, but not their answers.

    A node counts these from the first call of ``activity``, until two minutes pass without one.
    """


class ControlStatistics(Struct, frozen=True):
    """The control plane's counters since the start."""

    frames_sent: int
    frames_received: int
    # These frames were postponed or dropped, because there was no connection.
    frames_unsent: int
    keys_accepted: int
    keys_refused: int
    dials_opened: int
    # An introduction begins the handshake between two nodes. It is counted whichever side has started it.
    introductions: int
    enrolments: int
    # Incidents are counted by kind, in the order of their first occurrence.
    incidents: dict[str, int]
    # This node knows this many members of the mesh, including itself.
    members: int
    # Two nodes have the same digest if they know the same members in the same versions.
    view_digest: int
    # Overload currently stretches the timeouts by this factor.
    slowdown: float = 1.0
