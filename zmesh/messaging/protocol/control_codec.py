"""The control messages that nodes send each other, as the payloads of CONTROL records (docs/spec/03, section 11).

Control messages report on deliveries, apply backpressure, and administer the mesh. Most come in pairs: a node answers
an ``Ask...`` message with a ``...Report``. Within a session,
control messages arrive reliably and in order, so requests need no retries.

Each message is a MessagePack array that begins with its ``tag``, so field names are not on the wire.
"""

from __future__ import annotations

import enum
from functools import reduce
from operator import or_
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from zmesh.base.decoders import LateDecoder
from zmesh.base.function_history import MinuteRecord
from zmesh.base.limits import (
    MAX_NUMBER,
    MAX_TOPIC_BYTES,
    MESSAGE_ID_BYTES,
)
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import WireAgentId, WireNodeName, WireNumber, WirePriority, WireTimestamp
from zmesh.messaging.protocol.loss_log import LossCause

MAX_DETAIL_CHARS = 500

_ShortText = Annotated[str, Meta(max_length=40)]
_Detail = Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)]
# ``MESSAGE_ID_BYTES`` limits the ids that users choose. The ids that zmesh generates can be longer.
_MessageId = Annotated[str, Meta(min_length=1, max_length=2 * MESSAGE_ID_BYTES)]
MAX_ASKED: Final = 4096  # One ``AskOutcome`` covers at most as many records as a frame can hold.


class ControlMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The base of all control messages. Each subclass with a ``tag`` can be decoded."""


class NodeQuery(ControlMessage, frozen=True):
    """A request that ``NodeRpc`` sends."""

    request_id: WireNumber


class QueryReply(ControlMessage, frozen=True):
    """The answer to the ``NodeQuery`` with the same ``request_id``."""

    request_id: WireNumber


# -- delivery and backpressure -----------------------------------------------------------------------------------------


class AskOutcome(ControlMessage, frozen=True, tag=0):
    """Asks the receiver to report the outcome of record ``number``, as soon as the record is handled or lost."""

    number: WireNumber
    # The request covers this many records, starting at ``number``. A count of 0 asks about that record alone.
    count: Annotated[int, Meta(ge=0, le=MAX_ASKED)] = 0


class OutcomeReport(ControlMessage, frozen=True, tag=1):
    """Answers ``AskOutcome``.

    ``outcome`` is "handled", or the reason why the record was lost. It is "forgotten" if the node no longer knows.
    """

    number: WireNumber
    outcome: _ShortText
    detail: _Detail
    # The outcome applies to this many records. This field is set only if ``AskOutcome.count`` was set.
    count: Annotated[int, Meta(ge=0, le=MAX_ASKED)] = 0


class RefusalReport(ControlMessage, frozen=True, tag=2):
    """Tells a sender that ``count`` records, starting at ``number``, were rejected. ``outcome`` says why."""

    number: WireNumber
    count: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    outcome: _ShortText
    detail: _Detail


class AllowanceUpdate(ControlMessage, frozen=True, tag=3):
    """Tells a sender that the mailbox of ``agent`` is full.

    The sender may send ``allowance`` more messages, and must then wait. Priorities above ``priority`` are exempt. An
    ``allowance`` of None lifts the limit.
    """

    agent: WireAgentId
    priority: WirePriority
    allowance: WireNumber | None


# A sender waits for an agent, or for the subscribers of a group that have chosen ``Overflow.BLOCK``.
StallTarget = WireAgentId | Annotated[str, Meta(min_length=1, max_length=MAX_TOPIC_BYTES)]


class AskStall(ControlMessage, frozen=True, tag=43):
    """Tells a node that a sender waits for a full mailbox, and asks whether that is still read."""

    target: StallTarget


class StallReport(ControlMessage, frozen=True, tag=44):
    """Answers ``AskStall``. ``reason`` describes the stall, or is empty if there is none."""

    target: StallTarget
    reason: _Detail


class AskMessageReport(NodeQuery, frozen=True, tag=4):
    """Asks a node for the delivery status of a message."""

    message_id: _MessageId


class MessageReport(QueryReply, frozen=True, tag=5):
    """Answers ``AskMessageReport`` with the message's state, and the cause if it failed.

    ``when_ms`` is 0 if unknown.
    """

    state: _ShortText
    cause: _ShortText
    when_ms: WireTimestamp
    detail: _Detail
    # This is the id of the message's OpenTelemetry trace, if it is known.
    trace_id: _ShortText = ""


class AskStoppedNodes(NodeQuery, frozen=True, tag=58):
    """Asks a node to look for a durable message in the journals of the stopped nodes in its home directory."""

    message_id: _MessageId


class JournalReport(msgspec.Struct, array_like=True, gc=False):
    """What one stopped node's journal says of a message. The other fields are those of ``MessageReport``."""

    node_id: _Detail
    state: _ShortText
    cause: _ShortText
    when_ms: WireTimestamp
    detail: _Detail

    @classmethod
    def of(cls, node_id: str, report: MessageReport) -> JournalReport:
        return cls(node_id, report.state, report.cause, report.when_ms, report.detail[:MAX_DETAIL_CHARS])


# This many reports always fit into one record.
MAX_JOURNAL_REPORTS: Final = 4


class StoppedNodesReport(QueryReply, frozen=True, tag=59):
    """Answers ``AskStoppedNodes``. It omits the journals that were searched in vain."""

    reports: Annotated[list[JournalReport], Meta(max_length=MAX_JOURNAL_REPORTS)]


# -- policies and audit checkpoints ------------------------------------------------------------------------------------

# These are the maximum lengths of the lists in a ``PolicyReport``.
MAX_REFUSALS: Final = 100
MAX_POLICIES: Final = 64


class AskPolicy(NodeQuery, frozen=True, tag=6):
    """Asks a node for the policy that it enforces."""

    wants_history: bool = False
    # If this is not 0, the answer should include the policy with this number.
    wanted: WireNumber = 0


# Each item is (refused node, action, count). A list of the sender's own refusals omits the node.
_Refusals = Annotated[list[tuple[WireNodeName, _Detail, WireNumber]], Meta(max_length=MAX_REFUSALS)]
_OwnRefusals = Annotated[list[tuple[_Detail, WireNumber]], Meta(max_length=MAX_REFUSALS)]


class PolicyReport(QueryReply, frozen=True, tag=7):
    """Answers ``AskPolicy``. ``number`` is the version of the enforced policy, or 0 if there is no policy.

    ``refusals`` counts the actions that the policy has denied. Only administrators receive these counts.
    """

    number: WireNumber
    refusals: _Refusals = []
    # A new policy can be tested in a dry run. These list the actions that it would newly refuse or newly allow.
    would_refuse: _Refusals = []
    would_allow: _Refusals = []
    history: Annotated[list[WireNumber], Meta(max_length=MAX_POLICIES)] = []
    # This is the requested policy, in its signed form.
    wanted: bytes = b""
    # The digest, a CRC-32 of the text, distinguishes two policies with the same number.
    digest: WireNumber = 0


class RefusalsLeft(ControlMessage, frozen=True, tag=21):
    """Hands refusal counts to another node, because their node departs, or is a client that gets a new policy.

    The counts say how often the policy with this ``number`` has denied each action.
    """

    number: WireNumber
    refusals: _OwnRefusals
    would_refuse: _OwnRefusals = []
    would_allow: _OwnRefusals = []


# The next three messages exchange audit log checkpoints. A *checkpoint* is another node's signature on the latest entry
# of an audit log, and takes about 700 bytes.

MAX_CHECKPOINTS: Final = 12
_LogId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_LogHash = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class AskCountersignature(NodeQuery, frozen=True, tag=8):
    """Asks the receiver to countersign the last entry of the sender's audit log. See ``CheckpointReport``."""

    log: _LogId
    number: WireNumber
    hash: _LogHash


class AskCheckpoints(NodeQuery, frozen=True, tag=9):
    """Asks which checkpoints of ``node_id``'s audit log the receiver has signed. See ``CheckpointReport``."""

    node_id: WireNodeName
    # This optional field holds an administrator's signed order to reset a damaged audit log. The receiver applies the
    # reset before it answers. See ``zmesh/security/auditing/reset.py``.
    beginning: Annotated[bytes, Meta(max_length=8192)] = b""


class CheckpointReport(QueryReply, frozen=True, tag=10):
    """Answers ``AskCountersignature`` or ``AskCheckpoints`` with signed checkpoints of an audit log.

    ``proofs`` holds the checkpoints, in the format of ``zmesh/security/auditing/verify.py``. The list is empty if the
    answering node keeps no audit log, or if it is asked to sign too often.
    """

    proofs: Annotated[list[Annotated[bytes, Meta(max_length=4096)]], Meta(max_length=MAX_CHECKPOINTS)]
    # ``AskCheckpoints`` can ask to reset a damaged audit log. This is the result: "" for success, or an error message.
    refusal: _Detail = ""


# -- activity, group members, draining, losses and audit searches ------------------------------------------------------

# This is the maximum length of each list in a report, so that the report fits in one record.
MAX_REPORTED: Final = 100


class AskActivity(NodeQuery, frozen=True, tag=11):
    """Asks a node for its statistics and problems."""

    # This also makes the node count what its agents send.
    wants_sent: bool = False


class ActivityReport(QueryReply, frozen=True, tag=12):
    """Answers ``AskActivity``.

    ``numbers`` and ``durations`` are keyed by field names of ``Statistics``.
    """

    numbers: Annotated[dict[_ShortText, WireNumber], Meta(max_length=256)]
    # Each value is a histogram: (sum of all durations in microseconds, bucket counts).
    durations: Annotated[dict[_ShortText, tuple[WireNumber, list[WireNumber]]], Meta(max_length=16)]
    # This counts the records sent to each peer since its session began.
    sent_to: Annotated[dict[WireNodeName, WireNumber], Meta(max_length=MAX_REPORTED)]
    # Each value is a pair of message counts: (received in total, still queued or being handled).
    agents: Annotated[dict[WireAgentId, tuple[WireNumber, WireNumber]], Meta(max_length=MAX_REPORTED)] = {}
    # Each problem is (kind, start time, source, reason). Only administrators get the last two, and ``errors``.
    problems: Annotated[list[tuple[_ShortText, WireTimestamp, _Detail, _Detail]], Meta(max_length=MAX_REPORTED)] = []
    # These have each agent's number of failures, and the latest errors as (agent, time, message).
    failures: Annotated[dict[WireAgentId, WireNumber], Meta(max_length=MAX_REPORTED)] = {}
    errors: Annotated[list[tuple[WireAgentId, WireTimestamp, _Detail]], Meta(max_length=MAX_REPORTED)] = []
    sent: Annotated[dict[WireAgentId, WireNumber], Meta(max_length=MAX_REPORTED)] = {}


# One ``MembersReport`` lists at most this many group memberships.
MAX_REPORTED_MEMBERS: Final = 1024


class ReportedMember(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Reports that an agent has joined or left a group.

    ``group`` is a name or a wildcard pattern. ``queue`` names the agent's queue group, if any.
    """

    group: Annotated[str, Meta(min_length=1, max_length=MAX_TOPIC_BYTES)]
    agent_id: WireAgentId
    queue: Annotated[str, Meta(max_length=256)] = ""
    has_fixed_id: bool = True  # The program chose the agent's id, so the id is the same after a restart.
    is_present: bool = True
    # The agent is a typed subscriber, so any other membership of its id belongs to an earlier version of its program.
    is_exclusive: bool = False
    is_in_directory: bool = False  # Its group is a ``DurableGroup``, so publishers need not remember the agent.


class AskMembers(ControlMessage, frozen=True, tag=13):
    """Asks a node which groups its agents have joined, and subscribes to changes."""


class MembersReport(ControlMessage, frozen=True, tag=14):
    """Answers ``AskMembers``, in several parts if the list is long. Each later change is reported the same way."""

    members: Annotated[list[ReportedMember], Meta(max_length=MAX_REPORTED_MEMBERS)]
    is_last: bool = True


class AskDrain(NodeQuery, frozen=True, tag=15):
    """Asks the receiver to drain within ``timeout_ms``, or to return to service if ``is_on`` is false."""

    is_on: bool
    timeout_ms: WireNumber


class DrainReport(QueryReply, frozen=True, tag=16):
    """Answers ``AskDrain`` when the node has drained, or the timeout has passed.

    ``left`` counts the remaining work. Its keys are the field names of ``Unfinished``.
    """

    left: Annotated[dict[_ShortText, WireNumber], Meta(max_length=16)]
    # If the node has refused the request, this is the reason.
    refusal: Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)] = ""


class AskMachineDrain(NodeQuery, frozen=True, tag=51):
    """Like ``AskDrain``, for the whole machine if that has this ``name``, and otherwise for the node that has it."""

    name: WireNodeName
    is_on: bool
    timeout_ms: WireNumber


class MachineDrainReport(QueryReply, frozen=True, tag=52):
    """Answers ``AskMachineDrain``. ``left`` and ``refusal`` are those of a ``DrainReport``."""

    # The name of the receiver's machine.
    machine: WireNodeName = ""
    # If the request has named that machine, these are its running nodes.
    nodes: list[WireNodeName] = []
    left: Annotated[dict[_ShortText, WireNumber], Meta(max_length=16)] = {}
    refusal: _Detail = ""


class ReportedLoss(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The wire format of a ``Loss``, which describes messages that were not delivered or not handled."""

    cause: LossCause
    when_ms: WireTimestamp
    message_id: Annotated[str, Meta(max_length=2 * MESSAGE_ID_BYTES)]
    count: WireNumber
    from_node: WireNodeName | None
    to_node: WireNodeName | None
    from_agent: WireAgentId | None
    to_agent: WireAgentId | None
    detail: _Detail


class AskLosses(NodeQuery, frozen=True, tag=17):
    """Asks a node for its recent message losses."""


class LossReport(QueryReply, frozen=True, tag=18):
    """Answers ``AskLosses`` with the newest losses that fit in one record. Non-administrators get an empty list."""

    losses: Annotated[list[ReportedLoss], Meta(max_length=MAX_REPORTED)]


class AskAudit(NodeQuery, frozen=True, tag=19):
    """Asks a node to search its audit log."""

    # An entry matches if it contains all these words.
    words: Annotated[tuple[Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)], ...], Meta(max_length=16)]
    since_ms: WireTimestamp
    until_ms: WireTimestamp
    refused: bool  # True selects only refusals and failures.


class AuditReport(QueryReply, frozen=True, tag=20):
    """One part of the answer to ``AskAudit``. Entries are JSON, newest first, and are sent only to administrators."""

    entries: Annotated[list[bytes], Meta(max_length=1000)]
    is_last: bool = True
    # If entries are missing, the report with ``is_last`` gives the reason here.
    error: _Detail = ""


# -- rulings and certificates ------------------------------------------------------------------------------------------

_Digest = Annotated[int, Meta(ge=0)]


class AskRulings(NodeQuery, frozen=True, tag=22):
    """Asks which rulings a node has. Rulings are the authority's signed decisions, such as revocations and policies."""


class RulingsReport(QueryReply, frozen=True, tag=23):
    """Answers ``AskRulings`` with two digests: of the rulings in force, and of the rulings on disk."""

    digest: _Digest
    # This digest is 0 if the node cannot read its file of rulings.
    stored: _Digest
    cannot_store: bool = False  # The node's last attempt to store its rulings has failed.


class AskInventory(NodeQuery, frozen=True, tag=24):
    """Asks a certificate issuer for the list of what it has issued, starting at the index ``first``."""

    first: WireNumber


class InventoryPage(QueryReply, frozen=True, tag=25):
    """Answers ``AskInventory`` with signed entries (``security/ca/inventory.py``). ``next`` is 0 on the last page."""

    entries: bytes = b""
    next: WireNumber = 0
    refusal: _Detail = ""


class InventoryChanged(ControlMessage, frozen=True, tag=26):
    """Tells other certificate issuers that the sender's inventory has changed. They then send ``AskInventory``."""


# -- concurrency slots -------------------------------------------------------------------------------------------------


class SlotRequest(ControlMessage, frozen=True, tag=27):
    """Asks ``agent`` to reserve concurrency slots for the requests of ``from_agent`` (docs/spec/14).

    ``from_agent`` wants ``slots`` more slots, and gives back ``unused`` slots.
    """

    agent: WireAgentId
    from_agent: WireAgentId
    slots: WireNumber
    priority: WirePriority
    unused: WireNumber


class SlotGrant(ControlMessage, frozen=True, tag=28):
    """``agent`` has reserved a concurrency slot for the next request of ``to_agent``."""

    agent: WireAgentId
    to_agent: WireAgentId


# -- Raft replicas -----------------------------------------------------------------------------------------------------


class ReplicaState(msgspec.Struct, array_like=True, frozen=True):
    """The log position of a Raft replica, and the voters that it knows (docs/spec/12-shared-state.md)."""

    name: str
    group_id: bytes
    last_term: WireNumber
    last_index: WireNumber
    # These are the index of the last committed entry, the store's revision, and its number of keys.
    commit: WireNumber
    revision: WireNumber
    keys: WireNumber
    voters: tuple[str, ...]
    # During a membership change (joint consensus), these are the voters of the old configuration.
    outgoing: tuple[str, ...]
    has_leader: bool


class AskReplicas(NodeQuery, frozen=True, tag=29):
    """Asks a node for the state of its Raft replicas.

    If ``recover`` is set, the node first recovers the Raft store from the replica that ``recover`` describes.
    """

    recover: ReplicaState | None = None


class ReplicaReport(QueryReply, frozen=True, tag=30):
    """The answer to ``AskReplicas``."""

    replicas: list[ReplicaState] = []
    refusal: _Detail = ""


# -- statistics of functions and topics --------------------------------------------------------------------------------


class AskHistory(NodeQuery, frozen=True, tag=31):
    """A long poll for the statistics of a node's functions."""

    # These fields say where to resume. ``epoch`` is copied from the previous ``HistoryReport``, or is 0 at first.
    # ``after`` is the highest revision of the statistics received so far.
    epoch: WireNumber
    after: WireNumber
    waits: bool = True  # False asks for an answer at once, even if nothing has changed.


class HistoryReport(QueryReply, frozen=True, tag=32):
    """The answer to ``AskHistory``."""

    # The epoch changes when the node restarts. The revision numbers of the node's statistics then start over.
    epoch: WireNumber
    now_ms: WireTimestamp
    records: list[MinuteRecord]
    has_more: bool


_TopicName = Annotated[str, Meta(min_length=1, max_length=255)]
_Measurement = Annotated[float, Meta(ge=0, le=1e18)]


class AskTopics(NodeQuery, frozen=True, tag=33):
    """Asks for a node's publishers and subscribers."""

    pattern: _TopicName


class ReportedPublisher(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """A group to which the node has published."""

    group: _TopicName
    agents: list[WireAgentId]
    messages: WireNumber
    messages_per_s: _Measurement
    bytes_per_s: _Measurement
    idle_s: _Measurement
    slow_nodes: list[WireNodeName]
    # If true, client processes have published to the group through this node. They are not listed in ``agents``.
    has_clients: bool


class ReportedSubscriber(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A group or pattern that an agent of the node has joined."""

    group: _TopicName
    agent_id: WireAgentId
    mode: _ShortText  # The modes are "all", "newest", "observer" and "queue".
    queue: Annotated[str, Meta(max_length=255)]
    waiting: WireNumber  # This many messages are in the agent's mailbox.
    is_slow: bool


class TopicsReport(QueryReply, frozen=True, tag=34):
    """One part of the answer to ``AskTopics``."""

    entries: list[ReportedPublisher | ReportedSubscriber]
    is_last: bool


class ReleaseConnection(ControlMessage, frozen=True, tag=35):
    """Tells a node that the sender has finished querying it, so that it closes its idle connection."""


# -- durable queue groups and dead letters -----------------------------------------------------------------------------

# A control message has at most this many durable groups or backlogs, so that it always fits into one record.
GROUPS_PER_PART: Final = 2


class GroupState(enum.IntEnum):
    """Whether a durable queue group gets events. ``zmesh.messaging.durable.groups.table`` has the transitions."""

    ACTIVE = 0
    ROLLING = 1  # Its function has a new pattern, but some workers still run the old version.
    PRESUMED_REPLACED = 2  # Another subscriber seems to have taken its place, unless a member returns soon.
    REPLACED = 3
    DELETED = 4


class DurableGroup(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """The record of a durable queue group. If two records describe the same group, the one that sorts last wins.

    Journals store the records too. A stored record may have a further element, which is not signed, and is ignored.
    """

    pattern: _TopicName
    queue: Annotated[str, Meta(min_length=1, max_length=256)]
    # The record was last changed at this time.
    changed_ms: WireNumber
    state: GroupState
    # This pattern replaces the group's own, unless it is empty.
    successor: Annotated[str, Meta(max_length=255)]
    # The group was created at this time.
    since_ms: WireNumber
    # The subscriber has this qualified name, which is "" if it is unknown.
    function: Annotated[str, Meta(max_length=255)]
    # The group was created on this machine.
    machine: Annotated[str, Meta(max_length=255)]
    # The group last had a member at this time. When two records are merged, the later of their times is kept.
    seen_ms: WireNumber
    # This node has written and signed this version.
    author: Annotated[str, Meta(max_length=255)] = ""
    certificate: Annotated[bytes, Meta(max_length=4096)] = b""
    signature: Annotated[bytes, Meta(max_length=64)] = b""

    @property
    def key(self) -> tuple[str, str]:
        return self.pattern, self.queue

    @property
    def has_ended(self) -> bool:
        return self.state >= GroupState.REPLACED


class ShareGroups(ControlMessage, frozen=True, tag=36):
    """Records for the receiver's directory of durable groups."""

    groups: Annotated[list[DurableGroup], Meta(max_length=GROUPS_PER_PART)]


class AskGroups(NodeQuery, frozen=True, tag=37):
    """Asks for a ``GroupsReport`` once the receiver has stored and passed on the records that were shared before."""

    follows: bool  # The receiver first shares its whole directory, and from then on each change.


class AskBacklogs(NodeQuery, frozen=True, tag=38):
    """Asks how many events in the receiver's journal wait for each durable group."""


class GroupBacklog(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The unhandled events of a durable group in one journal."""

    pattern: _TopicName
    queue: Annotated[str, Meta(max_length=256)]
    events: WireNumber
    oldest_ms: WireNumber


class GroupsReport(QueryReply, frozen=True, tag=39):
    """Answers ``AskGroups``, without backlogs, or is one part of the answer to ``AskBacklogs``."""

    backlogs: Annotated[list[GroupBacklog], Meta(max_length=GROUPS_PER_PART)] = []
    is_last: bool = True
    has_quorum: bool | None = None  # It is None if the sender is new in the mesh, and cannot tell yet.


# A report has at most this many entries of ``StoredWork``, so that it always fits into one record.
WORK_PER_PART: Final = 8
MAX_CAPABILITY_CHARS: Final = 256


class AskStoredWork(NodeQuery, frozen=True, tag=56):
    """Asks how much durable work for each capability the receiver and the stopped nodes of its machine store."""


class StoredWork(msgspec.Struct, array_like=True, gc=False):
    """The unfinished messages for one capability in the journal of the node ``sender``."""

    sender: WireNodeName
    capability: Annotated[str, Meta(max_length=MAX_CAPABILITY_CHARS)]
    messages: WireNumber
    oldest_ms: WireNumber


class StoredWorkReport(QueryReply, frozen=True, tag=57):
    """One part of the answer to ``AskStoredWork``."""

    work: Annotated[list[StoredWork], Meta(max_length=WORK_PER_PART)]
    is_last: bool


# The numbers of this many dead letters fit into one record.
MAX_LETTERS: Final = 1000


class AskDeadLetters(NodeQuery, frozen=True, tag=40):
    """Asks a node to act on dead letters.

    The encoded answer is split into parts, which borrow the wire format of ``AuditReport``, with one entry each.
    """

    action: Literal["count", "list", "show", "replay", "purge"]
    node_id: WireNodeName = ""  # An empty name means all nodes, and an empty list all their dead letters.
    letters: Annotated[list[WireNumber], Meta(max_length=MAX_LETTERS)] = []
    # "list" returns the newest ``limit`` letters whose numbers are below ``before``. 0 sets no bound.
    limit: WireNumber = 0
    before: WireNumber = 0
    until_ms: WireNumber = 0  # Unless this is 0, "replay" and "purge" skip the letters that failed later.


class SequenceDeclined(ControlMessage, frozen=True, tag=53):
    """Tells a sender that its durable messages to an agent were not stored, because dead letters are at their limit."""

    to_agent: WireAgentId
    priority: WirePriority


MAX_REASSIGNED_RANGES: Final = 512  # This many ranges fit into one record.
_JournalId = Annotated[bytes, Meta(min_length=16, max_length=16)]


class AskReassigned(ControlMessage, frozen=True, tag=54):
    """Asks the sender of a sequence which of its work items it has given to other agents."""

    journal_id: _JournalId
    to_agent: WireAgentId
    priority: WirePriority


class ReassignedReport(ControlMessage, frozen=True, tag=55):
    """Answers ``AskReassigned``, and is repeated after a change. Each range is (producer id, first, last number)."""

    journal_id: _JournalId
    to_agent: WireAgentId
    priority: WirePriority
    ranges: Annotated[list[tuple[WireNumber, WireNumber, WireNumber]], Meta(max_length=MAX_REASSIGNED_RANGES)]


# -- shutdown ----------------------------------------------------------------------------------------------------------


class LeaveNotice(ControlMessage, frozen=True, tag=41):
    """Tells a node that this process of the sender has begun to leave the mesh."""

    incarnation: WireNumber


class LeaveAnswer(ControlMessage, frozen=True, tag=42):
    """Answers ``LeaveNotice``, behind all messages for which the answering node had chosen the leaving one."""


class ClosingNotice(ControlMessage, frozen=True, tag=45):
    """Tells a sender that an agent is closing, while messages from that sender wait in its mailbox."""

    agent: WireAgentId


class RecallWork(ControlMessage, frozen=True, tag=46):
    """Asks a stopping agent for the messages from number ``first`` to below ``end``, if they have not begun."""

    agent: WireAgentId
    first: WireNumber
    end: WireNumber


class ReturnReason(enum.IntEnum):
    """Why a receiver gives messages up."""

    RECALLED = 0  # Their agent could still handle them.
    CLOSED = 1  # Their agent has stopped before it began them.
    UNKNOWN_AGENT = 2
    CANCELLED = 3  # The stop has cancelled their handler, so no other agent may get them.


class ReturnedWork(ControlMessage, frozen=True, tag=47):
    """Tells a sender that its one-way messages from number ``first`` to below ``end`` will not be handled here."""

    agent: WireAgentId
    first: WireNumber
    end: WireNumber
    from_agent: WireAgentId
    reason: ReturnReason
    # The prefix of the messages' generated ids names their session, which the sender may have given up since.
    prefix: _MessageId


class ReturnVerdict(ControlMessage, frozen=True, tag=48):
    """Answers ``ReturnedWork``: the messages go to another agent, or else are lost."""

    first: WireNumber
    end: WireNumber
    is_moved: bool


class AskWaiting(ControlMessage, frozen=True, tag=49):
    """Asks which of the sender's one-way messages with a number less than ``below`` still wait in mailboxes."""

    below: WireNumber


class WaitingMessages(msgspec.Struct, array_like=True, gc=False):
    """The lowest number among a sender's messages that wait for one agent, and how many there are."""

    agent: WireAgentId
    first: WireNumber
    count: WireNumber


class WaitingReport(ControlMessage, frozen=True, tag=50):
    """Answers ``AskWaiting``. It omits the agents for which nothing waits."""

    below: WireNumber
    waiting: list[WaitingMessages]


# -- encoding ----------------------------------------------------------------------------------------------------------

CONTROL_TYPES: Final = [
    control_type
    for base in (ControlMessage, NodeQuery, QueryReply)
    for control_type in base.__subclasses__()
    if control_type.__struct_config__.tag is not None
]
_decoder = LateDecoder(reduce(or_, CONTROL_TYPES))


def decode_control(data: bytes) -> ControlMessage:
    """Decode the payload of a CONTROL record. Raises only ``ProtocolViolation``."""
    try:
        control: ControlMessage = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_note", str(error)) from None
    return control
