"""Incidents: refusals, dropped frames and faults that an operator should know of.

Every component reports to an ``IncidentLog``. On the event loop, that is ``NodeRuntime.incidents``. The control thread
and the relay thread have their own logs, whose incidents are passed to the loop. There the node logs them, and
publishes them to the program.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.model import message_sources
from zmesh.base.public import exported_from

UNKNOWN: Final = "an unknown address"
MAX_SOURCES: Final = 1024  # The sources per kind are limited, because strangers can use any number of addresses.


@exported_from("zmesh")
class IncidentKind(enum.StrEnum):
    """The kinds of incidents that zmesh reports. Compare ``Incident.kind`` to them with ``==``."""

    # Finding other nodes
    NOBODY_ANSWERED = "nobody_answered"  # no node answered at the given addresses while this node joined
    NOBODY_FOUND = "nobody_found"  # no node answers at the remembered addresses of members
    SEED_UNANSWERED = "seed_unanswered"  # a given address does not answer, and is tried again
    DISCOVERY_FAILED = "discovery_failed"  # a discovery method does not work
    NOT_ADVERTISED = "not_advertised"  # a mapped port that this node is configured to announce leads to another program
    UNUSABLE_ADDRESS = "unusable_address"  # this node is configured to announce an address that others cannot reach
    ADDRESSES_UNREADABLE = "addresses_unreadable"  # the file with the addresses of members cannot be read
    ADDRESSES_NOT_STORED = "addresses_not_stored"  # the file with the addresses of members cannot be written
    OTHER_MESH = "other_mesh"  # another mesh is nearby, or a peer sent a ruling or a policy of another mesh
    FOREIGN_MESH = "foreign_mesh"  # the program at an address is not a node of this mesh

    # Connections
    ONE_SIDED = "one_sided"  # a peer reaches this node, but this node cannot reach the peer
    NOT_DIALLED = "not_dialled"  # this node reaches a peer, but the peer has no path back, not even through a relay
    NO_PATH = "no_path"  # a member and this node cannot connect, neither directly nor through a relay
    RELAY_FULL = "relay_full"  # this node cannot relay for more nodes or connections
    LINK_STALLED = "link_stalled"  # a peer sends heartbeats, but acknowledges no message
    GROUPS_STALLED = "groups_stalled"  # a peer sends heartbeats, but what it publishes to groups does not arrive
    CANNOT_CONNECT = "cannot_connect"  # no connection for messages to a peer can be made now
    NO_MORE_FILES = "no_more_files"  # the process has reached its limit of open files
    NO_UNIX_SOCKET = "no_unix_socket"  # nodes of this machine must reach this one over TCP
    NO_TLS = "no_tls"  # this node has no certificate for TLS, and gets messages over ZeroMQ
    REFUSED_BY_PEER = "refused_by_peer"  # another node refused this one
    REFUSED_KEY = "refused_key"  # a client has a key without a certificate, or expects another key here
    REFUSED_CERTIFICATE = "refused_certificate"  # a peer's certificate is not valid in this mesh
    REFUSED_MECHANISM = "refused_mechanism"  # a client uses ZeroMQ without CURVE
    REFUSED_DOMAIN = "refused_domain"  # a client connected to a socket that is not one of zmesh's
    REFUSED_INTRODUCTION = "refused_introduction"  # this node refused a node that introduced itself
    REFUSED_UNIX_CONNECTION = "refused_unix_connection"  # a process of this machine did not prove that it is a member
    REFUSED_TLS_CONNECTION = "refused_tls_connection"  # a client of the TLS port did not prove that it is a member
    REFUSED_RELAY_CONNECTION = "refused_relay_connection"  # a client of the relay's port did not prove a key
    MALFORMED_HANDSHAKE = "malformed_handshake"  # a client does not use ZeroMQ
    ABANDONED_HANDSHAKE = "abandoned_handshake"  # a client hung up during the handshake
    SILENT_CONNECTION = "silent_connection"  # a client connected and sent nothing
    UNKNOWN_SENDER = "unknown_sender"  # a control frame came from a node that is not admitted

    # Members, certificates and the policy
    DUPLICATE_NAME = "duplicate_name"  # two running nodes have one name
    SUPERSEDED = "superseded"  # the mesh knows a later start of a node with this name
    RENUMBERED = "renumbered"  # the mesh remembered a later start of this node, which took a greater incarnation
    RENUMBERING_FAILED = "renumbering_failed"  # this node needs a greater incarnation, and cannot store it
    RECORD_TOO_LARGE = "record_too_large"  # this node's agents do not fit into its record
    VIEW_TOO_LARGE = "view_too_large"  # a membership update does not fit into a control frame
    WRONG_CLOCK = "wrong_clock"  # the clocks of two machines differ by minutes
    ENROLMENT_FAILED = "enrolment_failed"  # a machine with a join string could not be admitted
    CERTIFICATE_EXPIRES = "certificate_expires"  # this machine's certificate expires soon, or has expired
    EXPIRED_CERTIFICATE = "expired_certificate"  # a peer's certificate has expired, so the peer is refused
    RENEWAL_FAILED = "renewal_failed"  # this node's certificate could not be renewed
    RENEWAL_REFUSED = "renewal_refused"  # this node did not renew the certificate of another machine
    UNUSABLE_CERTIFICATE = "unusable_certificate"  # the gateway cannot use its changed certificate file
    REVOKED = "revoked"  # a node was revoked
    REINSTATED = "reinstated"  # a revoked node may join again
    INVENTORY_NOT_STORED = "inventory_not_stored"  # contacts with other machines could not be written to the disk
    RULINGS_NOT_STORED = "rulings_not_stored"  # revocations could not be written to the disk
    POLICY_NOT_UNDERSTOOD = "policy_not_understood"  # the mesh's policy needs a newer zmesh; the previous one stays
    PAUSED_BY_POLICY = "paused_by_policy"  # an open watch or a joined group gets nothing, since the policy forbids it

    # The audit log
    AUDIT_FAILED = "audit_failed"  # the audit log cannot be written
    AUDIT_RESTORED = "audit_restored"  # the audit log is written again
    AUDIT_CHANGED = "audit_changed"  # a peer has countersigned entries that differ from this node's audit log
    AUDIT_REWOUND = "audit_rewound"  # a peer's audit log no longer has what this node has countersigned

    # Agents, messages and work
    BLOCKED = "blocked"  # the event loop was blocked for seconds, or for a large share of the time
    AGENT_FAILING = "agent_failing"  # many messages of an agent make its handler raise, or time out
    STOOD_STILL = "stood_still"  # the whole process did not run for seconds
    BUSY_TOO_LONG = "busy_too_long"  # a node was unresponsive for so long that others may have taken over its jobs
    OVERLOADED = "overloaded"  # the CPUs are overloaded, so this node detects failures later
    INTERNAL_ERROR = "internal_error"  # a background task failed because of a bug in zmesh
    SHARED_AGENT_ID = "shared_agent_id"  # two nodes have an agent with the same id
    LAGGING_SUBSCRIBER = "lagging_subscriber"  # a peer cannot keep up with this node's group messages
    LAGGING_AGENT = "lagging_agent"  # an agent of this node does not take the messages of a group, or broadcasts
    HANDLERS_STUCK = "handlers_stuck"  # an agent runs as many handlers as it may, none returns, and messages wait
    TOO_MANY_GROUPS = "too_many_groups"  # a peer publishes to more groups than this node can follow
    DEAD_LETTER = "dead_letter"  # the handler of a durable message has failed too often
    DEAD_LETTER_DROPPED = "dead_letter_dropped"  # the oldest dead letters were deleted because of the limit
    INBOX_FULL = "inbox_full"  # received durable messages have reached their limit of bytes
    JOURNAL_FAILED = "journal_failed"  # the file with durable messages cannot be used
    MESSAGES_ELSEWHERE = "messages_elsewhere"  # durable messages wait in the journal of a node that does not run
    MESSAGES_WAITING = "messages_waiting"  # durable messages wait for an agent that is not there
    WORK_FAILED = "work_failed"  # a singleton or periodic work has raised an error
    WORK_GOES_ON = "work_goes_on"  # work was cancelled and does not end, so it may be done twice
    WORK_PUT_OFF = "work_put_off"  # a singleton or periodic task backs off, because processes died while running it
    WORK_WAITS = "work_waits"  # a singleton or periodic work cannot run, because the Raft store cannot be used
    RUN_OVERDUE = "run_overdue"  # a run of periodic work has not ended, so the next run is skipped
    LEASE_LOST = "lease_lost"  # this node has lost the lease of a lock, an election or its work
    SLOW_LEASE = "slow_lease"  # the Raft store renews leases slowly, so a take-over of work would take longer
    INTERVAL_DIFFERS = "interval_differs"  # two nodes offer periodic work of one name at different intervals
    SHARED_WORK_NAME = "shared_work_name"  # two nodes offer periodic work of one name from different files
    RUNS_LEFT_OUT = "runs_left_out"  # runs of periodic work were skipped
    JOBS_WAITING = "jobs_waiting"  # this node waits for a job that no worker can take, or may not take jobs itself
    JOBS_STALLED = "jobs_stalled"  # this node cannot store a step, a result or a claim of a job, and tries again
    JOBS_BLOCKED = "jobs_blocked"  # the code of a job has diverged from its history, so it waits for an operator
    JOBS_UNDECODABLE = "jobs_undecodable"  # no worker's code accepts the arguments of a job, so it waits
    QUEUE_FULL = "queue_full"  # a function's job queue has reached 80% of the size at which it refuses jobs
    QUEUE_STALLED = "queue_stalled"  # jobs are queued behind others that make no progress
    SCHEDULE_OVERDUE = "schedule_overdue"  # a scheduled run waits for the previous run, or for room in the queue
    CONCURRENCY_KEY_STALLED = "concurrency_key_stalled"  # jobs have waited long for the key that another job holds
    JOB_STEPS_UNUSED = "job_steps_unused"  # a job has resumed without some recorded steps, so work may be done twice
    KEYED_FAILED = "keyed_failed"  # the factory, handler or ``stop()`` of a keyed agent has raised an error
    KEYED_HUNG = "keyed_hung"  # the handler or the ``stop()`` of a keyed agent did not end in time
    KEYED_HELD_UP = "keyed_held_up"  # a keyed agent is too busy to be moved to another node
    KEYED_CIRCLE = "keyed_circle"  # keyed agents wait for each other
    ACTOR_STATE_LARGE = "actor_state_large"  # the state of an actor is close to its size limit
    WORKER_CRASH_LOOP = "worker_crash_loop"  # a worker process of ``zmesh-node --workers`` keeps exiting
    WORKER_RESTART_FAILED = "worker_restart_failed"  # new code failed to start, so the old workers keep serving

    # Shared state
    STATE_NOT_STORED = "state_not_stored"  # shared state cannot be written to the disk
    STATE_MOVE_STALLED = "state_move_stalled"  # shared values cannot move, because their previous replicas are down
    FORBIDDEN_STATE_KEPT = "forbidden_state_kept"  # the disk still has shared values that the node may not read
    CLOCK_SKEW = "clock_skew"  # a write has a time far ahead of this node's clock
    DISK_SET_BACK = "disk_set_back"  # other nodes have writes of this node that its own disk lacks
    STORE_FULL = "store_full"  # the Raft store or etcd has reached 80% of the size at which it refuses new work
    STRONG_FAILED = "strong_failed"  # this node cannot keep its copy of the Raft store
    STRONG_DAMAGED = "strong_damaged"  # this node's copy of the Raft store is damaged, lost or old: it does not vote
    STRONG_STORE_ABSENT = "strong_store_absent"  # the Raft store cannot be used from this node
    STRONG_VOTERS_DIFFER = "strong_voters_differ"  # nodes ask for different numbers of voters
    STRONG_FOUNDER_ABSENT = "strong_founder_absent"  # no node that holds the Raft store can be reached
    STRONG_STORE_DIFFERS = "strong_store_differs"  # a peer uses another Raft store than this node

    # The disk
    DISK_FULL = "disk_full"  # the disk of the home directory has no room for new data

    # Damaged files: the causes of ``JournalLoss``
    CORRUPT_MESSAGE = "corrupt_message"  # a stored message fails its checksum, and is moved to the table ``damaged``
    CORRUPT_ATTEMPTS = "corrupt_attempts"  # a count of attempts fails its checksum, and starts again at 0
    CORRUPT_MEMBERS = "corrupt_members"  # the stored members of a durable group are damaged, and are asked again
    CORRUPT_JOURNAL = "corrupt_journal"  # a whole file was unreadable, and was renamed
    CORRUPT_SHARD = "corrupt_shard"  # a shard of shared state was damaged, and is restored from its replicas
    CORRUPT_LOG = "corrupt_log"  # the Raft store's file was damaged: the node does not vote until it is readmitted
    REPAIRED_STREAM = "repaired_stream"  # one of two copies of a stream's last number was damaged; nothing is lost
    REPAIRED_HARD_STATE = "repaired_hard_state"  # one of two copies of a term and a vote was damaged; nothing is lost

    # A peer broke the wire specification: the reasons of ``ProtocolViolation``
    WRONG_VERSION = "wrong_version"  # a peer uses another version of the protocol
    OVERSIZE_FRAME = "oversize_frame"  # a control frame is larger than allowed
    OVERSIZE_MESSAGE = "oversize_message"  # a message is larger than this node accepts
    CHUNK_OUT_OF_ORDER = "chunk_out_of_order"  # a part of a large message does not follow the previous part
    OVERLAPPING_FRAME = "overlapping_frame"  # a frame has both old and new records
    OVERDRAWN_STREAM = "overdrawn_stream"  # an item of a stream came without credit
    IMPOSSIBLE_ACK = "impossible_ack"  # a peer acknowledged records that were not sent, or a part of a frame
    IMPOSSIBLE_KEPT = "impossible_kept"  # a peer claims to have stored durable messages that were not sent
    IMPOSSIBLE_MATCH = "impossible_match"  # a replica claims a longer log than the leader has
    TOO_MANY_WATCHES = "too_many_watches"  # a peer watches more strong keys than allowed
    NO_STRONG_STORE = "no_strong_store"  # a peer asked this node for a Raft store that it does not hold
    FORGED_BROADCAST = "forged_broadcast"  # a broadcast has no valid signature of its origin
    FORGED_POLICY = "forged_policy"  # a policy has a false signature
    FORGED_RECORD = "forged_record"  # a node's record belongs to another node, or to another start
    FORGED_RULING = "forged_ruling"  # a ruling has no valid signature of the authority
    MALFORMED_FRAME = "malformed_frame"  # a frame cannot be decoded, or is unexpected
    MALFORMED_NOTE = "malformed_note"  # a control message between nodes cannot be decoded
    MALFORMED_POST = "malformed_post"  # a durable message cannot be decoded
    MALFORMED_TREE = "malformed_tree"  # a message of the broadcast trees is invalid
    MALFORMED_POLICY = "malformed_policy"  # a signed policy cannot be decoded
    MALFORMED_RULING = "malformed_ruling"  # a ruling of the authority is invalid
    MALFORMED_STATE = "malformed_state"  # a message about shared state names an unknown service
    MALFORMED_CAUSES = "malformed_causes"  # the history of causal writes cannot be decoded
    MALFORMED_ANTI_ENTROPY = "malformed_anti_entropy"  # a message between replicas of shared state is invalid
    MALFORMED_STRONG = "malformed_strong"  # a request to the Raft store, or its answer, is invalid
    MALFORMED_RAFT = "malformed_raft"  # a message between replicas of the Raft store is invalid
    MALFORMED_CONFIGURATION = "malformed_configuration"  # a list of the Raft store's voters cannot be decoded


@exported_from("zmesh")
class Incident(Struct, frozen=True, kw_only=True):
    """A refusal or a fault. It is reported once for each kind and source; the counters have the total."""

    kind: str
    """The value of an ``IncidentKind``, or the word that a program passed to ``report_incident``."""
    reason: str
    """What happened, and what to do."""
    source: str
    """The name or address of the node that the incident concerns."""
    count: int
    """How many incidents of this kind have occurred, including this one."""
    at_ms: int = 0
    """When the incident occurred, in ms since the epoch."""
    is_lasting: bool = False
    """Whether the incident begins a fault that ``AgentNetwork.problems`` lists until it ends."""


class IncidentLog:
    """Counts every incident, and reports the first of each kind and source. Used on one thread.

    A fault often repeats, and a stranger can cause any number of refusals, so reporting each one would flood the log.
    ``report`` is for single events. ``begin`` and ``end`` are for a fault that lasts, which ``problems`` lists
    meanwhile.
    """

    def __init__(self, notify: Callable[[Incident], None]) -> None:
        self._notify = notify
        self._counts: Counter[IncidentKind] = Counter()
        # The reported sources are kept per kind, so that a flood of one kind cannot hide another kind.
        self._reported: dict[IncidentKind, dict[str, None]] = {}
        self._nameless: dict[IncidentKind, str] = {}  # the pending reason of each kind with an unknown source
        self._lasting: dict[IncidentKind, dict[str, Incident]] = {}  # ongoing faults, by kind and source

    def report(self, kind: IncidentKind, *, source: str, reason: str, always: bool = False) -> bool:
        """Count an incident, and report it if it is new. Returns whether it was reported.

        A caller that deduplicates by itself passes ``always``: its incident is reported each time, and not counted.
        """
        if always:
            self._notify(Incident(kind=str(kind), reason=reason, source=source, count=1))
            return True
        self._counts[kind] += 1
        return self._report_if_new(kind, source, reason)

    def begin(self, kind: IncidentKind, *, source: str, reason: str, is_quiet: bool = False) -> None:
        """Report an ongoing fault, and list it in ``problems`` until ``end``. Later calls only update its reason.

        With ``is_quiet``, the fault is listed but not reported. Use that if the fault does not affect this node.
        """
        lasting = self._lasting.setdefault(kind, {})
        if source in lasting and (is_quiet or lasting[source].count):
            lasting[source] = replace(lasting[source], reason=reason)
        elif source in lasting or len(lasting) < MAX_SOURCES:
            count = 0
            if not is_quiet:
                self._counts[kind] += 1
                count = self._counts[kind]
            wall_ms, _ = message_sources.get()
            lasting[source] = Incident(
                kind=str(kind), reason=reason, source=source, count=count, at_ms=wall_ms(), is_lasting=True
            )
            if not is_quiet:
                self._notify(lasting[source])

    def end(self, kind: IncidentKind, *, source: str) -> None:
        """End an ongoing fault, if there is one. If the fault recurs, ``begin`` reports it again."""
        self._lasting.get(kind, {}).pop(source, None)

    def problems(self) -> list[Incident]:
        """The faults that have begun and not ended. Safe in any thread."""
        return [incident for lasting in dict(self._lasting).values() for incident in dict(lasting).values()]

    def sources(self, kind: IncidentKind) -> list[str]:
        """The sources of the faults of one kind that have begun and not ended."""
        return list(self._lasting.get(kind, ()))

    def settle(self, kind: IncidentKind, machine: str) -> None:
        """Forget the reports of one kind about a machine's nodes, so that a new incident is reported again."""
        reported = self._reported.get(kind, {})
        for source in [source for source in reported if source.partition("/")[0] == machine]:
            del reported[source]

    def report_nameless(self, kind: IncidentKind, *, reason: str) -> None:
        """Count an incident with an unknown source. ``flush_nameless`` reports it, if it is the first of its kind."""
        self._counts[kind] += 1
        self._nameless.setdefault(kind, reason)

    def flush_nameless(self) -> None:
        """Report the incidents that ``report_nameless`` has stored. Call this regularly."""
        while self._nameless:
            kind, reason = self._nameless.popitem()
            if kind not in self._reported:
                self._report_if_new(kind, UNKNOWN, reason)

    def counts(self) -> dict[str, int]:
        """The number of incidents of each kind. Safe in any thread."""
        return {str(kind): count for kind, count in dict(self._counts).items()}

    def _report_if_new(self, kind: IncidentKind, source: str, reason: str) -> bool:
        reported = self._reported.setdefault(kind, {})
        is_new = source not in reported and len(reported) < MAX_SOURCES
        if is_new:
            reported[source] = None
            self._notify(Incident(kind=str(kind), reason=reason, source=source, count=self._counts[kind]))
        return is_new
