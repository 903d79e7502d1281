"""Incidents: refusals, dropped frames and faults that an operator should know of.

Every component reports to an ``IncidentLog``. Code on the event loop uses ``NodeRuntime.incidents``. The control thread
and the relay thread each have their own ``IncidentLog``, and forward their incidents to the event loop. The node then
logs each incident, and passes it to the user's program.

``IncidentKind`` is the catalog of everything that can be reported, and takes up most of this file. The logic is in
``IncidentLog``, at the end.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import asdict, replace

from zmesh.base.model import message_sources
from zmesh.base.process.open_files import file_limit_advice
from zmesh.base.public import exported_from

if TYPE_CHECKING:
    from zmesh.base.records import NodeRecord

# This stands in for the source of an incident that has none.
UNKNOWN: Final = "an unknown address"
# For each kind of incident, the log remembers at most this many sources (node names or addresses). Without a limit, an
# attacker could exhaust memory by connecting from many addresses.
MAX_SOURCES: Final = 1024
# ``Incident.count`` has this value for a fault that is listed as a problem, but not logged (``begin(is_quiet=True)``).
_NOT_REPORTED: Final = 0


@exported_from("zmesh")
class IncidentKind(enum.StrEnum):
    """The kinds of incidents that zmesh reports. ``Incident.kind`` is a plain string, so compare it with ``==``."""

    # Finding other nodes
    NOBODY_ANSWERED = "nobody_answered"
    """This node tried to join the mesh, but no node answered at the configured addresses."""
    NOBODY_FOUND = "nobody_found"
    """This node tried the last known addresses of the mesh's members, but no node answered."""
    SEED_UNANSWERED = "seed_unanswered"
    """A bootstrap address does not answer, and is being retried."""
    DISCOVERY_FAILED = "discovery_failed"
    """A discovery method does not work."""
    NOT_ADVERTISED = "not_advertised"
    """This node found a port mapping that forwards to another program, so it does not advertise that port to peers."""
    UNUSABLE_ADDRESS = "unusable_address"
    """This node is configured to announce an address that others cannot reach."""
    ADDRESSES_UNREADABLE = "addresses_unreadable"
    """The file with the addresses of members cannot be read."""
    ADDRESSES_NOT_STORED = "addresses_not_stored"
    """The file with the addresses of members cannot be written."""
    OTHER_MESH = "other_mesh"
    """This node discovered another mesh, or received a policy or CA decision that belongs to another mesh."""
    FOREIGN_MESH = "foreign_mesh"
    """This node tried to connect to a peer, but reached a program that is not a node of this mesh."""

    # Connections
    ONE_SIDED = "one_sided"
    """A peer reaches this node, but this node cannot reach the peer."""
    NOT_DIALLED = "not_dialled"
    """This node reaches a peer, but the peer has no path back, not even through a relay."""
    NO_PATH = "no_path"
    """This node has neither a direct nor a relayed path to a member."""
    RELAY_FULL = "relay_full"
    """This node cannot relay for more nodes or connections."""
    LINK_STALLED = "link_stalled"
    """A peer sends heartbeats, but acknowledges no message."""
    GROUPS_STALLED = "groups_stalled"
    """A peer sends heartbeats, but what it publishes to groups does not arrive."""
    CANNOT_CONNECT = "cannot_connect"
    """A data connection to a peer cannot be opened at the moment."""
    NO_MORE_FILES = "no_more_files"
    """The process has reached its limit of open files."""
    NO_MORE_THREADS = "no_more_threads"
    """Background work has failed, because the process has reached its limit of threads."""
    NO_UNIX_SOCKET = "no_unix_socket"
    """This node has no Unix socket, so other nodes on the same machine must connect to it over TCP."""
    NO_TLS = "no_tls"
    """This node has no certificate for TLS, and gets messages over ZeroMQ."""
    WRONG_VERSION = "wrong_version"
    """A machine of the mesh runs another version of zmesh, so this node does not talk to it."""
    REFUSED_BY_PEER = "refused_by_peer"
    """Another node rejected this node's handshake."""
    REFUSED_KEY = "refused_key"
    """A CURVE handshake failed. Either the client's key has no certificate, or the client used the wrong server key."""
    REFUSED_CERTIFICATE = "refused_certificate"
    """A peer's certificate is not valid in this mesh."""
    REFUSED_MECHANISM = "refused_mechanism"
    """A client uses ZeroMQ without CURVE."""
    REFUSED_DOMAIN = "refused_domain"
    """A connection used an unknown ZAP (ZeroMQ authentication) domain."""
    REFUSED_INTRODUCTION = "refused_introduction"
    """This node rejected another node's handshake."""
    REFUSED_UNIX_CONNECTION = "refused_unix_connection"
    """A local process connected to this node's Unix socket, but did not prove that it belongs to the mesh."""
    REFUSED_TLS_CONNECTION = "refused_tls_connection"
    """A client of the TLS port did not prove that it is a member."""
    REFUSED_RELAY_CONNECTION = "refused_relay_connection"
    """A client of the relay's port failed to authenticate."""
    MALFORMED_HANDSHAKE = "malformed_handshake"
    """A client connected, but did not send a valid ZeroMQ handshake."""
    ABANDONED_HANDSHAKE = "abandoned_handshake"
    """A client hung up during the handshake."""
    SILENT_CONNECTION = "silent_connection"
    """A client connected and sent nothing."""
    UNKNOWN_SENDER = "unknown_sender"
    """A control frame came from a node that is not admitted."""

    # Members, certificates and the policy
    COPIED_MACHINE = "copied_machine"
    """This machine's home directory was copied, and both copies are running."""
    DUPLICATE_NAME = "duplicate_name"
    """Two running nodes have the same name."""
    SUPERSEDED = "superseded"
    """A newer process has joined the mesh under this node's name."""
    RENUMBERED = "renumbered"
    """This node raised its incarnation number, because an earlier run of the node had used a higher number."""
    RENUMBERING_FAILED = "renumbering_failed"
    """This node needs to raise its incarnation number, but cannot write the new number to disk."""
    RECORD_TOO_LARGE = "record_too_large"
    """The list of this node's agents is too large to announce."""
    VIEW_TOO_LARGE = "view_too_large"
    """A membership update does not fit into a control frame."""
    WRONG_CLOCK = "wrong_clock"
    """The clocks of two machines differ by minutes."""
    ENROLMENT_FAILED = "enrolment_failed"
    """A machine tried to join the mesh with an invitation, but could not be admitted."""
    CERTIFICATE_EXPIRES = "certificate_expires"
    """This machine's certificate expires soon, or has expired."""
    TOKEN_EXPIRES = "token_expires"
    """A token or ZeroMQ key that clients of this node's gateways use expires soon, or has expired."""
    EXPIRED_CERTIFICATE = "expired_certificate"
    """A peer's certificate has expired, so the peer is refused."""
    RENEWAL_FAILED = "renewal_failed"
    """This node's certificate could not be renewed."""
    RENEWAL_REFUSED = "renewal_refused"
    """This node refused another machine's request to renew a certificate."""
    UNUSABLE_CERTIFICATE = "unusable_certificate"
    """The gateway's certificate file has changed, and the new certificate is invalid."""
    REVOKED = "revoked"
    """A node was revoked."""
    REINSTATED = "reinstated"
    """A node's revocation was lifted, so the node is allowed to join again."""
    INVENTORY_NOT_STORED = "inventory_not_stored"
    """The list of the mesh's machines could not be written to disk."""
    RULINGS_NOT_STORED = "rulings_not_stored"
    """Revocations could not be written to the disk."""
    POLICY_NOT_UNDERSTOOD = "policy_not_understood"
    """A new policy needs a newer zmesh, so the old policy applies."""
    PAUSED_BY_POLICY = "paused_by_policy"
    """A function, actor, subscription or watch is paused, because the policy forbids it."""

    # The audit log
    AUDIT_FAILED = "audit_failed"
    """The audit log cannot be written."""
    AUDIT_RESTORED = "audit_restored"
    """The audit log can be written again after a failure."""
    AUDIT_CHANGED = "audit_changed"
    """This node's audit log is corrupt, or its entries have changed since a peer countersigned them."""
    AUDIT_REWOUND = "audit_rewound"
    """A peer's audit log has lost entries that this node has countersigned."""

    # Agents, messages and work
    BLOCKED = "blocked"
    """The event loop was blocked for seconds, or for a large share of the time."""
    AGENT_FAILING = "agent_failing"
    """An agent's handler often raises an exception or times out."""
    CIRCUIT_OPEN = "circuit_open"
    """This node's load-balanced requests avoid an agent, because too many of them have failed."""
    STOOD_STILL = "stood_still"
    """The whole process was stalled for several seconds."""
    BUSY_TOO_LONG = "busy_too_long"
    """A node was unresponsive for so long that others may have taken over its jobs."""
    OVERLOADED = "overloaded"
    """The CPUs are overloaded, so this node takes longer to detect failures."""
    INTERNAL_ERROR = "internal_error"
    """A background task failed because of a bug in zmesh."""
    SHARED_AGENT_ID = "shared_agent_id"
    """Two nodes have an agent with the same id."""
    LAGGING_SUBSCRIBER = "lagging_subscriber"
    """A peer cannot keep up with this node's group messages."""
    LAGGING_AGENT = "lagging_agent"
    """An agent of this node is not consuming its group messages or broadcasts."""
    HANDLERS_STUCK = "handlers_stuck"
    """Messages are waiting, because an agent's handlers hang, or it does not read."""
    TOO_MANY_GROUPS = "too_many_groups"
    """A limit on topics, patterns or subscriptions is reached, so further ones receive nothing."""
    RETAINED_LIMIT = "retained_limit"
    """Retained values have reached 80% of a limit, or one of them is too large to be stored."""
    DEAD_LETTER = "dead_letter"
    """The handler of a durable message has failed too often."""
    DEAD_LETTERS_FULL = "dead_letters_full"
    """An agent's dead letters have reached their limit, so its durable messages wait."""
    INBOX_FULL = "inbox_full"
    """The inbox for durable messages has reached its size limit."""
    JOURNAL_FAILED = "journal_failed"
    """The file with durable messages cannot be used."""
    MESSAGES_ELSEWHERE = "messages_elsewhere"
    """Durable messages wait in the journal of a node that is not running."""
    MESSAGES_WAITING = "messages_waiting"
    """Durable messages are waiting for an agent that is offline."""
    GROUPS_CUT_OFF = "groups_cut_off"
    """A durable queue group may miss events, because this node is cut off from most of its mesh."""
    WORK_FAILED = "work_failed"
    """A singleton or a periodic task has raised an error."""
    WORK_GOES_ON = "work_goes_on"
    """A task is still running after it was cancelled. Another node might start the same task in the meantime."""
    WORK_PUT_OFF = "work_put_off"
    """Processes have died while running a singleton or periodic task, so the task's next start is delayed."""
    WORK_WAITS = "work_waits"
    """A singleton or a periodic task cannot run, because the Raft store is unavailable."""
    RUN_OVERDUE = "run_overdue"
    """A run of periodic work has not ended, so the next run is skipped."""
    LEASE_LOST = "lease_lost"
    """This node has lost a lease, for example that of a lock, an election or a singleton."""
    SLOW_LEASE = "slow_lease"
    """The Raft store is slow to renew leases. zmesh compensates with longer leases, which would delay a failover."""
    INTERVAL_DIFFERS = "interval_differs"
    """Two nodes registered the same periodic task with different intervals."""
    SHARED_WORK_NAME = "shared_work_name"
    """Two nodes registered periodic tasks that have the same name, but are defined in different source files."""
    RUNS_LEFT_OUT = "runs_left_out"
    """Runs of periodic work were skipped."""
    JOBS_WAITING = "jobs_waiting"
    """This node is waiting for a job that no worker can run. Also reported if this node is not allowed to run jobs."""
    JOBS_STALLED = "jobs_stalled"
    """This node cannot write a job's progress to the Raft store, and keeps retrying."""
    JOBS_BLOCKED = "jobs_blocked"
    """A job cannot resume, because its code no longer matches its recorded steps. An operator must intervene."""
    JOBS_UNDECODABLE = "jobs_undecodable"
    """A job is waiting, because its arguments do not match the function's signature on any worker."""
    QUEUE_FULL = "queue_full"
    """A function's job queue has reached 80% of the size at which it refuses jobs."""
    QUEUE_STALLED = "queue_stalled"
    """Jobs are queued behind others that make no progress."""
    SCHEDULE_OVERDUE = "schedule_overdue"
    """A scheduled run waits for the previous run, or for room in the queue."""
    CONCURRENCY_KEY_STALLED = "concurrency_key_stalled"
    """Jobs have waited a long time for a concurrency key that another job holds."""
    JOB_STEPS_UNUSED = "job_steps_unused"
    """A resumed job did not reuse some step results from an earlier attempt. It may have done that work twice."""
    KEYED_FAILED = "keyed_failed"
    """The factory, handler or ``stop()`` of a keyed agent has raised an error."""
    KEYED_HUNG = "keyed_hung"
    """The handler or the ``stop()`` of a keyed agent did not end in time."""
    KEYED_HELD_UP = "keyed_held_up"
    """A keyed agent is too busy to be moved to another node."""
    KEYED_CIRCLE = "keyed_circle"
    """Keyed agents are deadlocked, because they call each other in a cycle."""
    ACTOR_STATE_LARGE = "actor_state_large"
    """The state of an actor is close to its size limit."""
    WORKER_CRASH_LOOP = "worker_crash_loop"
    """A worker process of ``zmesh-node --workers`` keeps exiting."""
    WORKER_RESTART_FAILED = "worker_restart_failed"
    """A new worker process failed to start during a restart or reload, so the old workers keep serving."""

    # Shared state
    STATE_NOT_STORED = "state_not_stored"
    """Shared state cannot be written to the disk."""
    STATE_WRITES_LOST = "state_writes_lost"
    """This node has no disk, and has left before a permanent node confirmed its last writes to shared state."""
    CAUSAL_WRITE_MISSING = "causal_write_missing"
    """``CAUSAL`` operations wait for a write whose writer is unreachable."""
    CAUSAL_WRITE_LOST = "causal_write_lost"
    """A ``CAUSAL`` write was lost with its writer, and operations no longer wait for it."""
    STATE_MOVE_STALLED = "state_move_stalled"
    """Shared values cannot move to their new replicas, because too many of the old replicas are down."""
    FORBIDDEN_STATE_KEPT = "forbidden_state_kept"
    """This node still stores shared values that the policy no longer allows it to read."""
    CLOCK_SKEW = "clock_skew"
    """A write has a timestamp that is far ahead of this node's clock."""
    DISK_SET_BACK = "disk_set_back"
    """This node's disk was rolled back to an older state. Peers still have the writes that this node has lost."""
    STORE_FULL = "store_full"
    """The Raft store or etcd has reached 80% of the size at which it refuses new work."""
    STRONG_FAILED = "strong_failed"
    """This node cannot open or write its replica of the Raft store."""
    STRONG_DAMAGED = "strong_damaged"
    """This node's Raft replica is damaged, lost or outdated, so it does not vote."""
    STRONG_STORE_ABSENT = "strong_store_absent"
    """The Raft store cannot be used from this node."""
    STRONG_VOTERS_DIFFER = "strong_voters_differ"
    """Nodes are configured with different numbers of Raft voters."""
    STRONG_FOUNDER_ABSENT = "strong_founder_absent"
    """No node that holds the Raft store can be reached."""
    STRONG_STORE_DIFFERS = "strong_store_differs"
    """A peer and this node use different Raft stores."""

    # The disk
    DISK_FULL = "disk_full"
    """The disk that holds this node's files has no room for new data."""

    # Damaged files (also used in ``JournalLoss``)
    CORRUPT_MESSAGE = "corrupt_message"
    """A stored message has a wrong checksum, and was moved to an SQLite table named ``damaged``."""
    CORRUPT_ATTEMPTS = "corrupt_attempts"
    """A durable message's count of delivery attempts is damaged, and is reset to 0."""
    CORRUPT_MEMBERS = "corrupt_members"
    """A durable group's stored member list is damaged, and is fetched again."""
    CORRUPT_JOURNAL = "corrupt_journal"
    """A journal file was unreadable, and was renamed."""
    CORRUPT_SHARD = "corrupt_shard"
    """A shard of shared state was damaged, and is restored from its replicas."""
    CORRUPT_LOG = "corrupt_log"
    """This node's Raft log was damaged. The node does not vote until it is added back as a voter."""
    REPAIRED_STREAM = "repaired_stream"
    """Stored metadata of durable messages, such as a sequence number, was damaged and has been repaired."""
    REPAIRED_HARD_STATE = "repaired_hard_state"
    """The stored Raft term and vote were damaged, and were restored from a redundant copy."""

    # Protocol errors by a peer (also used in ``ProtocolViolation``)
    OVERSIZE_FRAME = "oversize_frame"
    """A control frame is larger than allowed."""
    OVERSIZE_MESSAGE = "oversize_message"
    """A message is larger than this node accepts."""
    CHUNK_OUT_OF_ORDER = "chunk_out_of_order"
    """A part of a large message does not follow the previous part."""
    OVERLAPPING_FRAME = "overlapping_frame"
    """A frame mixes new records with records that were already received."""
    OVERDRAWN_STREAM = "overdrawn_stream"
    """A peer sent more stream items than flow control allows."""
    IMPOSSIBLE_ACK = "impossible_ack"
    """A peer acknowledged records that were never sent, or acknowledged only part of a frame."""
    IMPOSSIBLE_KEPT = "impossible_kept"
    """A peer claims to have stored durable messages that were not sent."""
    IMPOSSIBLE_MATCH = "impossible_match"
    """A replica claims a longer log than the leader has."""
    TOO_MANY_WATCHES = "too_many_watches"
    """A peer tried to watch too many keys of the Raft store."""
    NO_STRONG_STORE = "no_strong_store"
    """A peer sent a Raft request to this node, but this node has no Raft replica."""
    FORGED_BROADCAST = "forged_broadcast"
    """A broadcast lacks a valid signature from the node that supposedly sent it."""
    FORGED_POLICY = "forged_policy"
    """A policy has an invalid signature."""
    FORGED_RECORD = "forged_record"
    """A node announced a membership record that belongs to another node or incarnation."""
    FORGED_RULING = "forged_ruling"
    """A CA decision, such as a revocation, has no valid signature."""
    MALFORMED_FRAME = "malformed_frame"
    """A frame cannot be decoded, or is unexpected."""
    MALFORMED_NOTE = "malformed_note"
    """A control message between nodes cannot be decoded."""
    MALFORMED_POST = "malformed_post"
    """A durable message cannot be decoded."""
    MALFORMED_TREE = "malformed_tree"
    """A message of the broadcast protocol is invalid."""
    MALFORMED_POLICY = "malformed_policy"
    """A signed policy cannot be decoded."""
    MALFORMED_RULING = "malformed_ruling"
    """A CA decision, such as a revocation, is malformed."""
    MALFORMED_STATE = "malformed_state"
    """A message about shared state or jobs has an unknown type, or cannot be decoded."""
    MALFORMED_CAUSES = "malformed_causes"
    """The metadata that tracks the causal order of writes cannot be decoded."""
    MALFORMED_ANTI_ENTROPY = "malformed_anti_entropy"
    """A message between replicas of shared state is invalid."""
    MALFORMED_STRONG = "malformed_strong"
    """A request to the Raft store, or its answer, is invalid."""
    MALFORMED_RAFT = "malformed_raft"
    """A message between replicas of the Raft store is invalid."""
    MALFORMED_CONFIGURATION = "malformed_configuration"
    """A list of the Raft store's voters cannot be decoded."""


# These kinds also occur while all is well, so they are logged at INFO. For example, some machine has to start first.
ROUTINE_KINDS: Final = (IncidentKind.NOBODY_FOUND,)


@exported_from("zmesh")
class Incident(Struct, frozen=True, kw_only=True):
    """A fault or a refusal that an operator should know of.

    Only the first incident of each kind and source is reported. Repeats are only counted.
    """

    kind: str
    """An ``IncidentKind`` value, or a custom string that your program passed to ``report_incident``."""
    reason: str
    """What happened, and what to do."""
    source: str
    """The name or address of the node that the incident concerns."""
    count: int
    """How many incidents of this kind have occurred, including this one."""
    at_ms: int = 0
    """When the incident occurred, in ms since the epoch."""
    is_lasting: bool = False
    """Whether this is an ongoing fault, which ``AgentNetwork.problems`` lists until the fault ends."""


class RevocationIncident(Incident, frozen=True, kw_only=True):
    """An incident that the revocation of ``machine`` has caused, and that its reinstatement therefore resolves."""

    machine: str


def revoked_machine_in(incident: Incident) -> str:
    """The machine whose revocation has caused an incident, or ""."""
    return incident.machine if isinstance(incident, RevocationIncident) else ""


def public_incident(incident: Incident) -> Incident:
    """Return an incident as programs get it, with only the public fields."""
    if type(incident) is Incident:
        return incident
    return Incident(**{name: getattr(incident, name) for name in Incident.__struct_fields__})


class Shortage(enum.IntFlag):
    """The resources that a node lacks."""

    NONE = 0
    FILES = 1  # The node has reached, or nearly reached, its limit of open files.
    CPU = 2


# This pair describes a shortage: the kind of incident to report, and a clause with the explanation and the remedy.
LatenessCause = tuple[IncidentKind, str]


def lateness_cause(own_shortage: int, peer: NodeRecord | None) -> LatenessCause | None:
    """Return the shortage of resources that would explain a peer's late answers, or None if there is none.

    The shortage may be on either side. ``own_shortage`` has this node's ``Shortage`` flags, and the peer announces its
    flags in its record.
    """
    nodes = [("this node", own_shortage)]
    if peer is not None:
        nodes.append((peer.node_id, peer.shortage))
    for name, shortage in nodes:
        if shortage & Shortage.FILES:
            remedy = file_limit_advice("close some, or raise the limit with `ulimit -n`")
            return IncidentKind.NO_MORE_FILES, f"{name} is at or near its limit of open files: {remedy}"
        if shortage & Shortage.CPU:
            remedy = "run fewer processes on its machine, or raise its CPU limit"
            return IncidentKind.OVERLOADED, f"the CPUs of {name} are overloaded: {remedy}"
    return None


class IncidentLog:
    """Counts incidents, and reports each new one to ``notify``, so that repeats do not flood the log.

    An incident is identified by its kind and its *source*, usually the name or address of a node. There are two types:

    - A single event, such as a refused connection. Call ``report``. Repeats are only counted.
    - An ongoing fault, such as a full disk. Call ``begin``, and later ``end``. Until then, ``problems`` lists it.

    Some faults are only suspected. For example, a peer that does not answer may be behind a firewall, but it may also
    be short of CPU time or file descriptors. The caller then passes its guess as ``reason``, and its observation as
    ``symptom``. While either node has such a ``Shortage``, the log shows the shortage instead of the guess. If an
    ongoing fault outlasts the shortage, ``diagnose_again`` reports the guess after all.

    Only the methods ``problems`` and ``counts`` are thread-safe.
    """

    def __init__(self, notify: Callable[[Incident], None]) -> None:
        self._notify = notify
        self._counts: Counter[IncidentKind] = Counter()
        # This maps each kind to the sources that have already been reported. ``MAX_SOURCES`` applies to each kind
        # separately, so a flood of one kind cannot suppress reports of other kinds.
        self._reported: dict[IncidentKind, dict[str, None]] = {}
        # Incidents with an unknown source wait here until ``flush_nameless`` reports them. The values are reasons.
        self._nameless: dict[IncidentKind, str] = {}
        # These are the ongoing faults, by the kind that was passed to ``begin``, and then by source.
        self._lasting: dict[IncidentKind, dict[str, Incident]] = {}
        # For each ongoing fault that is shown as a shortage, this maps (kind, source) to its (reason, symptom).
        self._blamed_on_shortage: dict[tuple[IncidentKind, str], tuple[str, str]] = {}
        # The log's owner may set this function, which takes a source and looks for a shortage that concerns it.
        self.lateness_cause: Callable[[str], LatenessCause | None] = lambda source: None

    # -- single events -------------------------------------------------------------------------------------------------

    def report(
        self,
        kind: IncidentKind,
        *,
        source: str,
        reason: str,
        always: bool = False,
        symptom: str = "",
        revoked: str = "",
    ) -> bool:
        """Count an incident, and report it unless it is a repeat. Return whether it was reported.

        A repeat has the same kind and source as an earlier incident. ``always=True`` skips both the counting and the
        check for repeats, and is for callers that do their own deduplication. ``revoked`` names the machine, if any,
        whose revocation has caused the incident.
        """
        kind, reason = self._diagnose(kind, source, reason, symptom)
        if always:
            self._notify_of(kind, source, reason, 1, revoked)
            return True
        self._counts[kind] += 1
        return self._report_if_new(kind, source, reason, revoked)

    def _report_if_new(self, kind: IncidentKind, source: str, reason: str, revoked: str = "") -> bool:
        reported = self._reported.setdefault(kind, {})
        is_new = source not in reported and len(reported) < MAX_SOURCES
        if is_new:
            reported[source] = None
            self._notify_of(kind, source, reason, self._counts[kind], revoked)
        return is_new

    def _notify_of(self, kind: IncidentKind, source: str, reason: str, count: int, revoked: str) -> None:
        incident = Incident(kind=str(kind), reason=reason, source=source, count=count)
        if revoked:
            incident = RevocationIncident(**asdict(incident), machine=revoked)
        self._notify(incident)

    def settle(self, kind: IncidentKind, machine: str) -> None:
        """Forget that ``kind`` was reported for the nodes on ``machine``. The next such incident will count as new."""
        reported = self._reported.get(kind, {})
        for source in list(reported):
            source_machine, _, _ = source.partition("/")
            if source_machine == machine:
                del reported[source]

    def report_nameless(self, kind: IncidentKind, *, reason: str) -> None:
        """Count an incident whose source is unknown, and store it for ``flush_nameless`` to report.

        The delay lets a more useful report of the same kind, one that names its source, replace this one.
        """
        self._counts[kind] += 1
        self._nameless.setdefault(kind, reason)

    def flush_nameless(self) -> None:
        """Report the incidents stored by ``report_nameless``, skipping kinds already reported. Call this regularly."""
        while self._nameless:
            kind, reason = self._nameless.popitem()
            if kind not in self._reported:
                self._report_if_new(kind, UNKNOWN, reason)

    def counts(self) -> dict[str, int]:
        """Return the number of incidents of each kind. This method is thread-safe."""
        return {str(kind): count for kind, count in dict(self._counts).items()}

    # -- ongoing faults ------------------------------------------------------------------------------------------------

    def begin(self, kind: IncidentKind, *, source: str, reason: str, is_quiet: bool = False, symptom: str = "") -> None:
        """Report an ongoing fault. ``problems`` lists the fault until ``end`` is called.

        If the fault has already been reported, this only updates its reason.

        ``is_quiet=True`` lists the fault without reporting it. Use this for faults that do not affect this node.
        """
        lasting = self._lasting.setdefault(kind, {})
        listed = lasting.get(source)

        # Decide what the operator sees: the fault itself, or a shortage that would explain it. A fault is always stored
        # under ``kind``, but ``listed.kind`` is what was shown: for example, OVERLOADED in place of ONE_SIDED.
        if listed is not None and listed.kind == kind:
            # The fault is already listed as itself, and a later shortage cannot have caused it.
            shown_kind = kind
            shown_reason = reason
        else:
            shown_kind, shown_reason = self._diagnose(kind, source, reason, symptom)

        if listed is not None and listed.kind != shown_kind:
            # The diagnosis has changed, so the fault counts as new.
            self.end(kind, source=source)
            listed = None
        if listed is None and len(lasting) >= MAX_SOURCES:
            return
        if shown_kind != kind:
            self._blamed_on_shortage[kind, source] = reason, symptom

        if listed is not None:
            needs_first_report = listed.count == _NOT_REPORTED and not is_quiet
            if not needs_first_report:
                lasting[source] = replace(listed, reason=shown_reason)
                return
        lasting[source] = self._new_fault(shown_kind, source, shown_reason, is_quiet=is_quiet)
        if not is_quiet:
            self._notify(lasting[source])

    def _new_fault(self, kind: IncidentKind, source: str, reason: str, *, is_quiet: bool) -> Incident:
        """Create the incident of an ongoing fault, and count it unless it is quiet."""
        count = _NOT_REPORTED
        if not is_quiet:
            self._counts[kind] += 1
            count = self._counts[kind]
        # Use the same wall clock as messages do, because a simulation replaces that one.
        wall_ms, _ = message_sources.get()
        return Incident(kind=str(kind), reason=reason, source=source, count=count, at_ms=wall_ms(), is_lasting=True)

    def end(self, kind: IncidentKind, *, source: str) -> None:
        """End an ongoing fault, if there is one. If the fault recurs, ``begin`` reports it again."""
        self._lasting.get(kind, {}).pop(source, None)
        self._blamed_on_shortage.pop((kind, source), None)

    def problems(self) -> list[Incident]:
        """Return the ongoing faults. This method is thread-safe."""
        # The dicts are copied, because the thread that owns the log may change them meanwhile.
        return [incident for lasting in dict(self._lasting).values() for incident in dict(lasting).values()]

    def sources(self, kind: IncidentKind) -> list[str]:
        """Return the source of each ongoing fault of this kind."""
        return list(self._lasting.get(kind, ()))

    # -- faults that a shortage may explain ----------------------------------------------------------------------------

    def _diagnose(self, kind: IncidentKind, source: str, reason: str, symptom: str) -> tuple[IncidentKind, str]:
        """Return the kind and reason to show: those of a shortage that explains the symptom, or else the given ones."""
        cause = self.lateness_cause(source) if symptom else None
        if cause is None:
            return kind, reason
        shortage_kind, explanation = cause
        return shortage_kind, f"{symptom}, probably because {explanation}"

    def diagnose_again(self) -> None:
        """Report the faults that have outlasted the shortage that seemed to explain them. Call this regularly."""
        for (kind, source), (reason, symptom) in list(self._blamed_on_shortage.items()):
            self.begin(kind, source=source, reason=reason, symptom=symptom)
