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
    dropped_posted: int = 0  # durable batches for a node that stores none; the sender still has them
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


@exported_from("zmesh")
class Durations(msgspec.Struct, frozen=True):
    """The durations of something since the node joined, as a histogram."""

    counts: Annotated[tuple[int, ...], Meta(min_length=CLASSES, max_length=CLASSES)] = (0,) * CLASSES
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
        passed = 0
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


@exported_from("zmesh")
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
    # how late the event loop ran a timer, measured up to 50 times per second, and once per second when idle
    loop_delays: Durations = Durations()
    nodes_missing: int = 0  # nodes that cannot be reached from this one: see ``network.coordinator.status()``
    is_in_minority: bool = False  # too few of the nodes with the strong keys can be reached: strong calls are refused
    refused_by_policy: int = 0  # messages and other acts that the policy in force has refused here
    refused_if_enforced: int = 0  # those that were allowed, and that an observed policy would have refused
    refused_connections: int = 0  # connections and handshakes of programs that are not members, or are revoked
    audit_unsigned_s: int = 0  # the age of this node's oldest entry in the audit log that no other node has signed
    lost_superseded: int = 0  # replaced by a newer one, for a member of a group that wants only the newest
    lost_too_large: int = 0  # published, and larger than a subscribed node takes
    jobs_done: int = 0  # jobs that have returned on this node
    jobs_failed: int = 0  # jobs that have failed on this node, after all their retries


# A superseded message is dropped at its receiver's request, and is no sign of a fault.
FAULTY_LOSSES: Final = tuple(
    name for name in Statistics.__struct_fields__ if name.startswith("lost_") and name != "lost_superseded"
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
    problems: list[Incident] | None = None
    """The node's ongoing faults, or None from an earlier version. Details need the right to ``administer``."""
    failures: dict[int, int] = {}
    """For up to 100 agents, by id: how many handlers raised an exception, and how many requests timed out."""
    errors: list[tuple[int, int, str]] = []
    """The latest distinct errors, newest first, as (agent id, epoch ms, text). This needs ``administer``."""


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
    slowdown: float = 1.0  # the factor by which overload stretches the timeouts now
