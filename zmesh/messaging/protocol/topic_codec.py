"""The payloads of UNICAST records: published messages sent over a link (docs/spec/05-broadcast.md, section 10).

Publishers and subscribers use these records for what concerns only one peer. Each class of ``UnicastMessage`` is
encoded as one record, the *header*. A large payload travels just before it in a record of its own, the *body*, so that
it need not be copied into the header.

A *group* is a name to which agents publish, and a *topic* is a group's name or pattern as encoded on the wire. A
publisher may *retain* messages for later subscribers. An ``incarnation`` identifies the publisher's process, unless the
class says otherwise.

Each class belongs to a feature of ``zmesh.messaging.groups``, where its terms are explained. *Rounds* are the batches
of ``newest=True`` subscriptions (``conflating_publisher.py``). *Observers* watch a group without slowing it down
(``observers.py``). *Invitations* and *catching up* connect subscribers in a large mesh (``interests``). A *throttle*
slows a publisher down for a slow subscriber (``backpressure``).
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.decoders import LateDecoder
from zmesh.base.limits import GROUP_NAME_BYTES, MAX_NUMBER, MAX_TOPIC_BYTES
from zmesh.base.model import Encoding
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import RetainedMessage, TraceHeaders

# The ``message_type`` of a UNICAST record group has one of these two values.
HEADER = 0
BODY = 1
# A ``RoundRequest`` has at most this many subjects. With the longest names and keys, they fill half a frame.
MAX_ASKED: Final = 64
# A ``ConflatedRound`` has at most this many messages.
MAX_IN_ROUND: Final = 1024
MAX_OBSERVED: Final = 1000  # An observer can watch this many groups, which equals a node's limit on patterns.
# With this many entries and the longest names, a catch-up message still stays below ``INLINE_BYTES``.
MAX_CATCH_UP_ENTRIES: Final = 64
MAX_DESCRIPTION_LENGTH: Final = 400  # A subscriber's description has its function's name and its topic.

_Number = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
_Timestamp = Annotated[int, Meta(ge=-MAX_NUMBER - 1, le=MAX_NUMBER)]
_AgentId = Annotated[int, Meta(ge=0)]
_Priority = Annotated[int, Meta(ge=0, le=3)]
_Topic = Annotated[bytes, Meta(min_length=2, max_length=MAX_TOPIC_BYTES)]
_Group = Annotated[str, Meta(min_length=1, max_length=GROUP_NAME_BYTES)]
_Key = Annotated[str, Meta(max_length=255)]

# A subject is (group, publishing agent, key). A message replaces the previous one with the same subject.
Subject = tuple[_Group, _AgentId, _Key]


class LargeRepair(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A *repair*: a published frame that is sent again to one subscriber. The payload of its only message is the body.

    If ``head`` is empty, the body is instead a whole published frame, or a page (one batch) of retained messages.
    """

    # This is the topic, followed by the encoded frame with an empty payload.
    head: bytes


class LatestMessage(Struct, array_like=True, frozen=True, gc=False):
    """A message for members that want only the newest one, with the number under which it was published."""

    group: _Group
    from_agent: _AgentId
    key: _Key
    number: _Number
    timestamp: _Timestamp
    payload: bytes
    is_retained: bool
    trace: TraceHeaders | None
    encoding: Encoding


class ConflatedRound(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The newest messages that have accumulated for a subscription with ``newest=True``, sent as one *round*.

    If there is a body, it is the payload of the only message. In the answer to a ``RoundRequest`` with subjects,
    ``covered`` says how many of those subjects the publisher has checked, from the start of the list. For these, it has
    no newer messages than the ones in this round.
    """

    topic: _Topic
    priority: _Priority
    incarnation: _Number
    sent_ms: _Timestamp
    messages: Annotated[list[LatestMessage], Meta(max_length=MAX_IN_ROUND)]
    covered: _Number = 0


class RoundRequest(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Asks the publisher for the next round or, if ``subjects`` is given, for newer messages of only those subjects."""

    topic: _Topic
    priority: _Priority
    subjects: Annotated[list[Subject], Meta(max_length=MAX_ASKED)] = []


class RetainedRequest(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Asks for the retained messages of a ``newest=True`` subscription.

    The publisher takes the ``last`` most recent ones of each group, and sends the newest of each subject among them.
    """

    topic: _Topic
    last: _Number


class ObserveRequest(Struct, array_like=True, frozen=True, tag=4):
    """Starts an observer, with the ``last`` retained messages of each group. Without ``groups``, it ends one."""

    observer: _Key
    groups: Annotated[list[_Group], Meta(max_length=MAX_OBSERVED)]
    last: _Number = 0
    # If set, the observer began earlier, at this time of the publisher's clock.
    since_us: _Timestamp | None = None


class ObservedFrame(Struct, array_like=True, frozen=True, gc=False, tag=5):
    """The ``count`` messages from number ``first`` on, for an observer. Without ``data``, they were skipped.

    ``data`` is a published frame or a retained record. If its payload is not inside ``data``, it is in the field
    ``body``, which is part of this header.
    """

    observer: _Key
    group: _Group
    incarnation: _Number
    first: _Number
    count: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    data: bytes = b""
    body: bytes = b""
    is_retained: bool = False


class PublisherInvitation(Struct, array_like=True, frozen=True, gc=False, tag=6):
    """Asks a node to connect to the sender, which publishes to a group that the node has subscribed to."""

    incarnation: _Number
    group: _Group


class CatchUpRequest(Struct, array_like=True, frozen=True, tag=7):
    """Subscribes to topics retroactively. Each entry is (topic, start time in microseconds on the publisher's clock).

    ``is_last`` says that the sender has now listed all such subscriptions. It also serves as the answer to an
    invitation.
    """

    request_id: _Number
    subscriptions: Annotated[list[tuple[_Topic, _Timestamp]], Meta(max_length=MAX_CATCH_UP_ENTRIES)]
    is_last: bool = False


class TopicStart(Struct, array_like=True, frozen=True, gc=False):
    """A late subscription begins at message ``first``. The publisher has those from ``oldest`` to below ``end``."""

    group: _Group
    first: _Number
    oldest: _Number
    end: _Number


class CatchUpReply(Struct, array_like=True, frozen=True, tag=8):
    """Answers a ``CatchUpRequest``. If the starts need several replies, all but the last have the request id 0."""

    request_id: _Number
    incarnation: _Number
    clock_us: _Timestamp
    starts: Annotated[list[TopicStart], Meta(max_length=MAX_CATCH_UP_ENTRIES)]


class Withdrawal(Struct, array_like=True, frozen=True, gc=False, tag=9):
    """Tells a publisher that the sender has disconnected, and needs a new invitation."""


class QueueQuery(Struct, array_like=True, frozen=True, gc=False, tag=10):
    """Asks whether a publisher knows that the sender is in a queue group. ``incarnation`` is the sender's."""

    group: _Group
    queue: _Group
    incarnation: _Number


class QueueConfirmation(Struct, array_like=True, frozen=True, gc=False, tag=11):
    """Answers a ``QueueQuery`` with yes. Other queries get no answer."""

    group: _Group
    queue: _Group
    # The version of the node's record that lists the member.
    version: _Number


class ThrottleRequest(Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Says that a slow agent has made progress, and asks the publisher to send only ``allowance_bytes`` more.

    An allowance of None ends the throttle. In this and the next three messages, ``group`` is a name or a pattern, or
    None for broadcasts.
    """

    group: _Group | None
    agent_id: _AgentId
    subscriber: Annotated[str, Meta(max_length=MAX_DESCRIPTION_LENGTH)]
    backlog_bytes: _Number
    allowance_bytes: _Number | None
    # The agent has reached its limit of memory, so the throttle holds even without a grant.
    is_full: bool


class ThrottleGrant(Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Answers a ``ThrottleRequest`` with yes. A refused request gets no answer."""

    group: _Group | None
    agent_id: _AgentId


class BacklogQuery(Struct, array_like=True, frozen=True, gc=False, tag=14):
    """Asks a node how far behind its fastest subscriber of a group is."""

    group: _Group | None


class BacklogReport(Struct, array_like=True, frozen=True, gc=False, tag=15):
    """Answers a ``BacklogQuery`` with the smallest backlog among the node's subscribers, which is 0 if one keeps up.

    Subscribers that have stopped, or are configured to drop messages, do not count. Without others, it is None.
    """

    group: _Group | None
    backlog_bytes: _Number | None
    # This describes the subscriber with the largest backlog, for a warning. It is empty if there is none.
    slowest: Annotated[str, Meta(max_length=MAX_DESCRIPTION_LENGTH)]
    # A member of one of the group's queue groups keeps up.
    has_fast_queue: bool = False
    # A subscriber, which may be one that drops messages, is ready for more than the publisher has sent.
    has_ready_subscriber: bool = False
    # The subscribers that have a backlog have all used up the time for which they may pause.
    is_hung: bool = False


class BusyNotice(Struct, array_like=True, frozen=True, gc=False, tag=16):
    """Says that the sender's handlers make progress, but keep its event loop from sending acknowledgements."""


class AgentLocation(Struct, array_like=True, frozen=True, gc=False):
    """An agent, and the node that it runs on."""

    node_id: Annotated[str, Meta(max_length=MAX_DESCRIPTION_LENGTH)]
    agent_id: _AgentId


class WaitQuery(Struct, array_like=True, frozen=True, gc=False, tag=17):
    """Asks whether all handlers of an agent are blocked in sending (see ``mailboxes/deadlocks.py``)."""

    agent_id: _AgentId


class WaitReport(Struct, array_like=True, frozen=True, tag=18):
    """Answers a ``WaitQuery`` with the agents that those handlers wait for. The list is empty if any can continue."""

    agent_id: _AgentId
    awaited: list[AgentLocation]
    # Some call of the agent waits for these agents, even if it is not known to block the agent.
    receivers: tuple[AgentLocation, ...]


class WaitingChoice(enum.IntEnum):
    """How long a publisher waits for a subscriber. A larger value asks for more."""

    UNSUBSCRIBED = 0
    DROP = 1
    DEFAULT = 2
    BLOCK = 3


class ChoiceUpdate(Struct, array_like=True, frozen=True, gc=False, tag=19):
    """Says what an agent has chosen for its subscription to a group or pattern. ``incarnation`` is the sender's."""

    incarnation: _Number
    group: _Group
    agent_id: _AgentId
    choice: WaitingChoice


class ArrivalReport(Struct, array_like=True, frozen=True, gc=False, tag=20):
    """Says that a topic's frames below message number ``arrived`` have arrived, but that the handlers are full."""

    topic: _Topic
    incarnation: _Number
    arrived: _Number


class SubscriptionsDropped(Struct, array_like=True, frozen=True, gc=False, tag=21):
    """Says that a publisher has dropped the subscriptions of the receiver's node, because that node has restarted."""


class PauseQuery(Struct, array_like=True, frozen=True, gc=False, tag=22):
    """Asks a publisher whether waiting for a stalled agent on the sender's node holds back another subscriber."""

    group: _Group


class PauseRefusal(Struct, array_like=True, frozen=True, gc=False, tag=23):
    """Answers a ``PauseQuery`` with yes. Otherwise there is no answer."""

    group: _Group


def decode_retained_record(data: bytes) -> RetainedMessage:
    """Decode the ``data`` of a retained ``ObservedFrame``. Raises ``ProtocolViolation`` for any invalid input."""
    try:
        return msgspec.msgpack.decode(data, type=RetainedMessage)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_note", f"invalid retained record: {error}") from None


UnicastMessage = (
    LargeRepair
    | ConflatedRound
    | RoundRequest
    | RetainedRequest
    | ObserveRequest
    | ObservedFrame
    | PublisherInvitation
    | CatchUpRequest
    | CatchUpReply
    | Withdrawal
    | QueueQuery
    | QueueConfirmation
    | ThrottleRequest
    | ThrottleGrant
    | BacklogQuery
    | BacklogReport
    | BusyNotice
    | WaitQuery
    | WaitReport
    | ChoiceUpdate
    | ArrivalReport
    | SubscriptionsDropped
    | PauseQuery
    | PauseRefusal
)

_decoder = LateDecoder(UnicastMessage)


def decode_unicast(data: bytes) -> UnicastMessage:
    """Decode a header. Raises only ``ProtocolViolation``."""
    try:
        message: UnicastMessage = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_note", f"invalid unicast message: {error}") from None
    return message
