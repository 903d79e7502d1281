"""The wire format of the data plane (docs/spec/03-data-plane.md).

A *frame* is one ZeroMQ message, and carries numbered *records*. Records that differ only in their payloads form a
``RecordGroup``, and share one header. As a result, a 64-byte message takes only 66 bytes, and about 35 ns to encode or
decode.

This module also defines the payloads of the records that belong to a request, such as failures and progress reports.
Control messages between nodes are in ``control_codec.py``, and durable batches in ``durable/codec.py``.

All structures are MessagePack arrays, so field names are not on the wire. Optional fields are added by a chain of
subclasses, such as ``TracedRecordGroup``. A sender uses the shortest class that has the fields it needs, so unused ones
cost no bytes. A receiver always decodes to the last class of the chain.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from msgspec.structs import astuple

from zmesh.base.decoders import LateDecoder
from zmesh.base.limits import (
    MAX_FAILURE_DETAILS_BYTES,
    MAX_NUMBER,
    MAX_PROGRESS_CHARS,
    MAX_TOPIC_BYTES,
    MAX_TRACE_CHARS,
    MAX_TRACE_HEADERS,
    MAX_TTL_MS,
    MESSAGE_ID_BYTES,
)
from zmesh.base.model import Encoding, is_number
from zmesh.base.records import RecentAgents
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ProtocolViolation, UsageError
from zmesh.messaging.protocol.progress import Progress as Progress

# PROBE asks for an immediate acknowledgement.
FLAG_PROBE: Final = 1
# REWIND reports missing records, and asks for a retransmission from the number ``ack``.
FLAG_REWIND: Final = 2
# ACK_NOW asks the receiver not to delay its acknowledgement, because the sender is waiting for it.
FLAG_ACK_NOW: Final = 4
# RESET rejects the session given in ``receiver_session``. The receiver of the frame must begin a new session.
FLAG_RESET: Final = 8
KNOWN_FLAGS: Final = FLAG_PROBE | FLAG_REWIND | FLAG_ACK_NOW | FLAG_RESET

WireNumber = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
WireTimestamp = Annotated[int, Meta(ge=-MAX_NUMBER - 1, le=MAX_NUMBER)]
# An agent id needs no upper bound here, because MessagePack limits integers to 64 bits.
WireAgentId = Annotated[int, Meta(ge=0)]
# This offset is added to ``message_type`` to mark a message as end-to-end encrypted.
SEALED: Final = 6
# The plain message types are 0 to 5.
WireMessageType = Annotated[int, Meta(ge=0, le=5 + SEALED)]
WirePriority = Annotated[int, Meta(ge=0, le=3)]
WireTtl = Annotated[int, Meta(ge=0, le=MAX_TTL_MS)]
WireNodeName = Annotated[str, Meta(max_length=95)]
_Topic = Annotated[bytes, Meta(min_length=2, max_length=MAX_TOPIC_BYTES)]
TRACEPARENT_CHARS: Final = 55
_TraceText = Annotated[str, Meta(max_length=MAX_TRACE_CHARS)]
# These are trace context headers, such as "traceparent".
TraceHeaders = Annotated[dict[_TraceText, _TraceText], Meta(max_length=MAX_TRACE_HEADERS)]


encode = msgspec.msgpack.Encoder().encode


def extended[T](original: msgspec.Struct, subclass: Callable[..., T], **fields: object) -> T:
    """Return a copy of a frame or record group as an instance of ``subclass``, which adds these optional fields."""
    return subclass(*astuple(original), **fields)


# -- records -----------------------------------------------------------------------------------------------------------


class Kind(enum.IntEnum):
    """The type of the records in a ``RecordGroup``."""

    MESSAGE = 0
    REQUEST = 1
    REPLY = 2
    # Answers a request with an error (see ``encode_failure``).
    FAILURE = 3
    # These carry a ``DurableBatch`` of durable messages, and the ``DurableBatchAck`` that acknowledges it.
    DURABLE_BATCH = 4
    DURABLE_ACK = 5
    # Tells the handler's node that the requester has stopped waiting.
    CANCEL = 6
    # Requests a stream of items. ``correlations`` has the offset at which each stream must begin.
    STREAM = 7
    # Carries one item of a stream. A REPLY or a FAILURE ends the stream.
    ITEM = 8
    # Reports that the handler is still working. The payload is empty, or is made by ``encode_progress``.
    PROGRESS = 9
    # Allows the handler to send more items of a stream (see ``encode_credit``).
    CREDIT = 10
    # Asks for periodic PROGRESS records as keepalives (see ``encode_watch``).
    WATCH = 11
    # Carries a ``ControlMessage`` from node to node (see ``control_codec.py``).
    CONTROL = 12
    # Carries a message for one member of a queue group. The payload begins with the group's name, a NUL byte, the
    # length of the message's key in one byte, and that key.
    QUEUED = 13
    # Carries broadcasts that nodes forward along a tree (see ``trees/codec.py``).
    TREE = 15  # The number 14 is not in use.
    # Carries shared-state traffic. The first byte selects the service (see ``zmesh/state/channel.py``).
    STATE = 16
    # Carries published messages over a link instead of the PUB socket (see ``topic_codec.py``).
    UNICAST = 17
    # Carries messages with different senders or receivers in one record group (see ``split_interleaved``).
    INTERLEAVED = 18


# These aliases speed up decoding: an enum member takes three times as long to look up as a global.
_STREAM = Kind.STREAM
_MESSAGE = Kind.MESSAGE
_INTERLEAVED = Kind.INTERLEAVED


# With an array for each message instead, one of 64 bytes would take 84, and 138 ns to decode.
class RecordGroup(msgspec.Struct, array_like=True, gc=False):
    """A batch of consecutive records that share one header. Each list field (*column*) has one entry per record.

    ``ids`` and ``timestamps`` are None unless the sending program has set them. By default, the receiver derives them
    from the record numbers and the frame.

    What ``correlations`` holds depends on ``kind``, and it is None for the kinds that are not listed:

    - REPLY, FAILURE, CANCEL, ITEM, PROGRESS, CREDIT, WATCH: the number of the request that each record refers to.
    - STREAM: the offset at which each stream must begin.
    - INTERLEAVED: the records' addresses, of three numbers each (see ``split_interleaved``).

    A large payload is sent outside the encoded frame, as an *attachment*, and may be split over several frames. Such a
    frame has only one record group, in which ``payloads`` is empty and ``part`` is ``(total_bytes, offset)``.
    """

    kind: Kind
    to_agent: WireAgentId
    from_agent: WireAgentId
    message_type: WireMessageType
    priority: WirePriority
    ttl_ms: WireTtl
    payloads: list[bytes]
    correlations: list[int] | None = None
    ids: list[str] | None = None
    timestamps: list[WireTimestamp] | None = None
    part: tuple[WireNumber, WireNumber] | None = None
    # These are class-level defaults, and are not serialized. The subclasses below make them fields.
    encoding = Encoding.BYTES
    is_job_work = False


class TracedRecordGroup(RecordGroup):
    """A record group with optional trace headers."""

    trace: TraceHeaders | None = None


class MultiTraceRecordGroup(TracedRecordGroup):
    """A record group whose messages can belong to different traces. This is used only for unsampled traces.

    ``parents`` holds each message's ``traceparent`` header.
    """

    parents: list[Annotated[str, Meta(max_length=TRACEPARENT_CHARS)]] | None = None


class EncodedRecordGroup(MultiTraceRecordGroup):
    """A record group that says how its payloads are encoded."""

    encoding: Encoding = Encoding.BYTES


class JobRecordGroup(EncodedRecordGroup):
    """A record group that says whether a job is waiting for its requests."""

    is_job_work: bool = False


def with_encoding(record_group: RecordGroup, encoding: Encoding) -> RecordGroup:
    """Return a copy of the record group that is tagged with ``encoding``. The default encoding needs no copy."""
    if not encoding:
        return record_group
    encoded = EncodedRecordGroup(*astuple(record_group))
    encoded.encoding = encoding
    return encoded


def trace_of(record_group: msgspec.Struct) -> TraceHeaders | None:
    """Return the trace headers of a record group or a durable message, or None if there are none."""
    return getattr(record_group, "trace", None)


def record_count(record_group: RecordGroup) -> int:
    return 1 if record_group.part is not None else len(record_group.payloads)


ADDRESS_FIELDS: Final = 3  # An INTERLEAVED message's address is ``to_agent``, ``from_agent`` and ``message_type``.


def split_interleaved(record_group: RecordGroup, start: int = 0) -> Iterator[tuple[RecordGroup, int]]:
    """Split an INTERLEAVED record group into MESSAGE record groups, beginning at record index ``start``.

    Yields pairs of (new record group, index of its first record).

    The input's ``correlations`` holds three numbers per record: ``to_agent``, ``from_agent`` and ``message_type``. If
    there are more records than triples, the remaining records use the last triple.

    For example, five payloads with the triples A, A, B yield the records 0-1 for A, and the records 2-4 for B.
    """
    addresses = record_group.correlations or []
    payloads = record_group.payloads
    priority = record_group.priority
    encoding = record_group.encoding
    run_start = start
    address = addresses[start * ADDRESS_FIELDS : (start + 1) * ADDRESS_FIELDS]
    # Yield each run of records with the same address. After the last triple, ``following`` is empty, and the final run
    # takes all remaining payloads.
    for end in range(start + 1, len(addresses) // ADDRESS_FIELDS + 1):
        following = addresses[end * ADDRESS_FIELDS : (end + 1) * ADDRESS_FIELDS]
        if following != address:
            to_agent, from_agent, message_type = address
            run = payloads[run_start:end] if following else payloads[run_start:]
            plain = RecordGroup(_MESSAGE, to_agent, from_agent, message_type, priority, 0, run)
            yield with_encoding(plain, encoding) if encoding else plain, run_start
            run_start = end
            address = following


# -- frames on a link --------------------------------------------------------------------------------------------------


class TopicControlKind(enum.IntEnum):
    """The kind of a ``TopicControl`` message. The kind determines what the message's ``position`` field means."""

    # The publisher confirms the subscription. Its next message has the number ``position``.
    SUBSCRIBED = 0
    # The subscriber acknowledges all messages below ``position``.
    POSITION = 1
    # The subscriber asks for a retransmission, starting at ``position``.
    REPAIR = 2
    # The publisher has published all messages below ``position``. The subscriber answers with POSITION.
    TAIL = 3
    # The publisher can no longer retransmit the messages below ``position``.
    GONE = 4
    # The subscriber has left, so the publisher must stop waiting for it.
    UNSUBSCRIBED = 5
    # The subscriber asks for a ``RetainedPage`` with the latest retained messages. ``position`` says how many.
    REPLAY = 6
    # The subscriber asks for the next page of retained messages, starting at ``position``.
    REPLAY_MORE = 7
    # The publisher wants to forget an idle topic, whose last message is below ``position``.
    FORGET = 8
    # The subscriber answers FORGET: it remembers no position in the topic.
    FORGOTTEN = 9


class TopicControl(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A control message about a topic. ``incarnation`` identifies the publisher's process."""

    kind: TopicControlKind
    topic: _Topic
    incarnation: WireNumber
    position: WireNumber


class Frame(msgspec.Struct, array_like=True, gc=False):
    """One ZeroMQ message from a node to a peer.

    ``first`` is the number of the first record. A PROBE frame without records sets it to the sender's next record
    number. Other frames without records set it to 0.
    """

    version: int
    sender_session: WireNumber
    # This is 0 if the sender does not know the receiver's session yet.
    receiver_session: WireNumber
    first: WireNumber
    ack: WireNumber  # The sender has received all records below this number.
    limit: WireNumber  # The node that gets this frame may send this many bytes in total during its own session.
    timestamp: WireTimestamp
    flags: int
    record_groups: list[RecordGroup]
    controls: list[TopicControl] | None = None
    # These are retransmitted topic frames, each encoded and prefixed with its topic.
    repairs: list[bytes] | None = None


class BundleFrame(Frame):
    """A frame with two optional fields, ``age_ms`` and ``bundle``.

    ``age_ms`` is the time since the frame was encoded. It is set if the frame was delayed or resent.

    A frame can *bundle* the payloads of its first records: they are concatenated, and sent as its attachment.
    ``bundle`` lists their sizes. A node announces that it accepts bundles by sending a frame with no records and an
    empty ``bundle``.
    """

    age_ms: WireNumber = 0
    bundle: list[Annotated[int, Meta(ge=1)]] | None = None


class RegistrationFrame(BundleFrame):
    """The first frame with records after its sender has registered an agent."""

    recent_agents: RecentAgents | None = None


class OpeningFrame(RegistrationFrame):
    """A frame whose sender knows no session of the receiver. It names the process that it is meant for."""

    receiver_incarnation: WireNumber = 0


class ReceivedFrame(OpeningFrame):
    """The type that incoming frames are decoded to. It includes all optional fields."""

    record_groups: list[JobRecordGroup]  # type: ignore[assignment]  # a list is invariant, but nothing is added to this one


# A ``LateDecoder`` is built at its first use, which keeps the import fast.
_elements_decoder = LateDecoder(list[msgspec.Raw])
_AGE_INDEX: Final = BundleFrame.__struct_fields__.index("age_ms")
_GROUPS_INDEX: Final = Frame.__struct_fields__.index("record_groups")


def aged(data: bytes | memoryview, age_ms: int) -> bytes:
    """Set ``age_ms`` in an encoded frame, without encoding its records again."""
    elements = _elements_decoder.decode(data)
    return encode([*elements[:_AGE_INDEX], min(age_ms, MAX_NUMBER), *elements[_AGE_INDEX + 1 :]])


def with_expired_state(data: bytes | memoryview, number: int) -> bytes:
    """Give the STATE record ``number`` of an encoded frame the shortest TTL, so that it is dropped if it is resent.

    The record cannot be removed, because the receiver expects every number, and its bytes count against the credit.
    """
    frame = decode_frame(data)
    elements = _elements_decoder.decode(data)
    groups: list[RecordGroup | msgspec.Raw] = []
    index = number - frame.first
    for group, encoded in zip(frame.record_groups, _elements_decoder.decode(elements[_GROUPS_INDEX]), strict=True):
        if 0 <= index < record_count(group):
            # A TTL applies to a whole record group, so the record gets a group of its own.
            header = (group.kind, group.to_agent, group.from_agent, group.message_type, group.priority)
            before = RecordGroup(*header, group.ttl_ms, group.payloads[:index])
            expired = RecordGroup(*header, ttl_ms=1, payloads=group.payloads[index : index + 1], part=group.part)
            after = RecordGroup(*header, group.ttl_ms, group.payloads[index + 1 :])
            groups += [part for part in (before, expired, after) if record_count(part)]
        else:
            groups.append(encoded)
        index -= record_count(group)
    return encode([*elements[:_GROUPS_INDEX], groups, *elements[_GROUPS_INDEX + 1 :]])


# -- decoding and checking a frame -------------------------------------------------------------------------------------


class _Versioned(msgspec.Struct, array_like=True):
    """The beginning of a frame, which is the same in all versions."""

    version: int


_frame_decoder = msgspec.msgpack.Decoder(ReceivedFrame)
_version_decoder = LateDecoder(_Versioned)


_KINDS_WITH_CORRELATIONS: Final = frozenset(
    {
        Kind.REPLY,
        Kind.FAILURE,
        Kind.CANCEL,
        Kind.STREAM,
        Kind.ITEM,
        Kind.PROGRESS,
        Kind.CREDIT,
        Kind.WATCH,
        Kind.INTERLEAVED,
    }
)
# Every frame needs this lookup, and a tuple that is indexed by kind is faster than the set.
_HAS_CORRELATIONS: Final = tuple(kind in _KINDS_WITH_CORRELATIONS for kind in range(max(Kind) + 1))


def invalid_frame(flaw: str) -> ProtocolViolation:
    return ProtocolViolation("malformed_frame", f"invalid frame: {flaw}")


def _decode_part[T](decoder: LateDecoder[T], data: bytes | memoryview, description: str) -> T:
    """Decode something that a frame has carried as bytes. Raises ``ProtocolViolation``."""
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid {description}: {error}") from None


def decode_frame(data: bytes | memoryview) -> ReceivedFrame:
    """Decode a frame, and check that its parts are consistent. Raises only ``ProtocolViolation``."""
    try:
        frame = _frame_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _undecodable(data, error) from None
    if frame.version != PROTOCOL_VERSION:
        raise _wrong_version(frame.version)
    record_groups = frame.record_groups
    # For speed, each check is called only if the frame has one of the rare features that the check is about.
    if frame.flags or not record_groups or not frame.first or frame.bundle is not None:
        _check_header(frame)
    for record_group in record_groups:
        is_plain = (
            record_group.part is None
            and record_group.ids is None
            and record_group.timestamps is None
            and record_group.parents is None
        )
        if not (is_plain and record_group.payloads):
            _check_columns(record_group, len(record_groups))
        if record_group.correlations is not None or _HAS_CORRELATIONS[record_group.kind]:
            _check_correlations(record_group)
    return frame


def _undecodable(data: bytes | memoryview, error: Exception) -> ProtocolViolation:
    """Return the error for a frame that could not be decoded. If the protocol version differs, the error says so."""
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):  # Not even the version may be readable.
        version = _version_decoder.decode(data).version
        if version != PROTOCOL_VERSION:
            return _wrong_version(version)
    return ProtocolViolation("malformed_frame", str(error))


def _wrong_version(version: int) -> ProtocolViolation:
    return ProtocolViolation(
        "wrong_version",
        f"received a frame of protocol version {version}, but this node uses version {PROTOCOL_VERSION}",
    )


def _check_header(frame: ReceivedFrame) -> None:
    if frame.flags & ~KNOWN_FLAGS:
        raise invalid_frame(f"unknown flags {frame.flags:#x}")
    # In a probe, and in a frame with only repairs, ``first`` refers to earlier records.
    has_only_repairs = frame.repairs is not None and not frame.record_groups
    must_have_records = frame.first != 0 and not (frame.flags & FLAG_PROBE or has_only_repairs)
    if bool(frame.record_groups) != must_have_records:
        raise invalid_frame("it has records but no sequence number, or a sequence number but no records")
    only_announces_bundles = not frame.bundle and not frame.record_groups
    if frame.bundle is not None and not only_announces_bundles:
        # Each bundled payload needs an empty placeholder among the frame's first records.
        payloads = [payload for record_group in frame.record_groups for payload in record_group.payloads]
        placeholders = payloads[: len(frame.bundle)]
        if len(placeholders) < len(frame.bundle) or any(placeholders) or not placeholders:
            raise invalid_frame("its attached payloads do not match its messages")


def _check_columns(record_group: MultiTraceRecordGroup, group_count: int) -> None:
    if record_group.part is not None:
        _check_part(record_group, group_count)
    elif not record_group.payloads:
        raise invalid_frame("it contains an empty batch of messages")
    for column in (record_group.ids, record_group.timestamps, record_group.parents):
        if column is not None and len(column) != record_count(record_group):
            raise invalid_frame("the columns of a batch have different lengths")


def _check_correlations(record_group: RecordGroup) -> None:
    correlations = record_group.correlations
    if correlations is None or not _HAS_CORRELATIONS[record_group.kind]:
        raise invalid_frame("a correlation id is missing from a request or reply, or present in another kind of record")
    if record_group.kind is _INTERLEAVED:
        _check_interleaved(record_group, correlations)
    elif len(correlations) != (len(record_group.payloads) or 1):
        # The ``or 1`` covers a single large record, whose payload is the frame's attachment.
        raise invalid_frame("the columns of a batch have different lengths")
    if record_group.kind is _STREAM and min(correlations) < 0:
        raise invalid_frame("a stream request has a negative offset")


def _check_interleaved(record_group: RecordGroup, addresses: list[int]) -> None:
    count, surplus = divmod(len(addresses), ADDRESS_FIELDS)
    is_complete = 0 < count <= len(record_group.payloads) and not surplus
    # Every third number is a message type, and sealed messages cannot be interleaved.
    if not is_complete or min(addresses) < 0 or max(addresses[2::ADDRESS_FIELDS]) >= SEALED:
        raise invalid_frame("interleaved messages have invalid addresses")
    if record_group.ttl_ms or record_group.ids or record_group.timestamps or trace_of(record_group):
        raise invalid_frame("interleaved messages have a TTL, ids, timestamps or a trace")


def _check_part(record_group: RecordGroup, group_count: int) -> None:
    total, offset = record_group.part or (0, 0)
    if record_group.payloads or offset >= total:
        raise invalid_frame("an attached payload lies outside its message")
    if group_count > 1:
        # If several record groups could refer to one attached payload, each would get a copy. A malicious frame could
        # then exhaust this node's memory.
        raise invalid_frame("a message with an attached payload must be alone in its frame")


# -- frames of published messages --------------------------------------------------------------------------------------


class TopicRecordGroup(msgspec.Struct, array_like=True, gc=False):
    """Consecutive messages from one agent to a topic. ``keys`` is None if they have no keys."""

    from_agent: WireAgentId
    payloads: list[bytes]
    keys: list[str] | None = None
    # These are class-level defaults, and are not serialized. Subclasses make them fields.
    encoding = Encoding.BYTES
    is_droppable = False


class TracedTopicRecordGroup(TopicRecordGroup):
    """A batch of published messages with trace headers."""

    trace: TraceHeaders | None = None


class RankedTopicRecordGroup(TracedTopicRecordGroup):
    """A batch of published messages with an explicit priority.

    All record groups of a frame have the same priority.
    """

    priority: WirePriority = 1
    # This identifies the previous frame of equal or higher priority, by the number of its first message. The subscriber
    # must deliver that frame first, so that a frame overtakes only less urgent frames.
    after: WireNumber = 0


class EncodedTopicRecordGroup(RankedTopicRecordGroup):
    """A batch of published messages that says how its payloads are encoded."""

    encoding: Encoding = Encoding.BYTES


class DroppableTopicRecordGroup(EncodedTopicRecordGroup):
    """A batch that says whether it was published with ``wait=False``."""

    is_droppable: bool = False


class TopicFrame(msgspec.Struct, array_like=True, gc=False):
    """A batch of published messages. On the publish socket, it follows a prefix that names the topic."""

    version: int
    incarnation: WireNumber
    first: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    timestamp: WireTimestamp
    record_groups: list[TopicRecordGroup]


class BroadcastOptions(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """The message fields that a user has set explicitly for one broadcast, to override the defaults."""

    message_id: Annotated[str, Meta(min_length=1, max_length=MESSAGE_ID_BYTES)]
    timestamp: WireTimestamp
    message_type: WireMessageType
    priority: WirePriority
    ttl_ms: WireTtl


class TopicFrameWithOptions(TopicFrame):
    """A frame with a single message and its options."""

    options: BroadcastOptions | None = None


class VersionedTopicFrame(TopicFrameWithOptions):
    """A frame that states its publisher's ``NodeRecord.agents_version``."""

    age_ms: WireNumber = 0  # A retransmitted broadcast has used up this much of its TTL.
    agents_version: WireNumber = 0


class ReceivedTopicFrame(VersionedTopicFrame):
    record_groups: list[DroppableTopicRecordGroup]  # type: ignore[assignment]  # as in ``ReceivedFrame``


_topic_decoder = LateDecoder(ReceivedTopicFrame)


def decode_topic_frame(data: bytes | memoryview) -> ReceivedTopicFrame:
    """Decode a frame from the PUB socket. The caller must strip the topic prefix. Raises ``ProtocolViolation``."""
    try:
        frame: ReceivedTopicFrame = _topic_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _undecodable(data, error) from None
    if frame.version != PROTOCOL_VERSION:
        raise _wrong_version(frame.version)
    count = 0
    for record_group in frame.record_groups:
        if not record_group.payloads:
            raise invalid_frame("a publish frame contains no messages")
        if record_group.keys is not None and len(record_group.keys) != len(record_group.payloads):
            raise invalid_frame("the columns of a batch have different lengths")
        count += len(record_group.payloads)
    if not count:
        raise invalid_frame("a publish frame contains no messages")
    if frame.options is not None and count != 1:
        raise invalid_frame("broadcast options in a frame with several messages")
    return frame


# -- retained messages -------------------------------------------------------------------------------------------------

# The following types carry a topic's retained messages to a subscriber. They are sent in ``Frame.repairs``, like
# retransmitted topic frames (docs/spec/05-broadcast.md).

# An encoded ``RetainedPage`` starts with this byte, which distinguishes it from a retransmitted topic frame.
RETAINED: Final = b"r"
# Each retained message counts as this many bytes more than its payload and key.
RETAINED_OVERHEAD_BYTES: Final = 200


class RetainedMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message as it was published. ``timestamp`` is in ms since the epoch; ``key`` is "" if it has none."""

    number: WireNumber
    timestamp: WireTimestamp
    from_agent: WireAgentId
    key: str
    payload: bytes
    encoding: Encoding = Encoding.BYTES
    classes: _TraceText = ""  # This names the Python classes of a typed event.

    @property
    def size(self) -> int:
        return len(self.payload) + len(self.key) + len(self.classes) + RETAINED_OVERHEAD_BYTES


class RetainedPage(msgspec.Struct, array_like=True, gc=False):
    """All retained messages with ``first <= number < until``.

    In the answer to a REPLAY request, ``last`` is how many of the latest messages the subscriber asked for. In the
    following pages (REPLAY_MORE), it is 0.
    """

    version: int
    incarnation: WireNumber
    last: WireNumber
    first: WireNumber
    until: WireNumber
    records: list[RetainedMessage]


_retained_decoder = LateDecoder(RetainedPage)


def encode_retained(topic: bytes, page: RetainedPage) -> bytes:
    """Encode a page of retained messages, prefixed with the name of its group."""
    return RETAINED + topic[1:] + encode(page)


def decode_retained(data: bytes | memoryview) -> RetainedPage:
    """Decode a page of retained messages. The caller must strip the group prefix. Raises ``ProtocolViolation``."""
    page = _decode_part(_retained_decoder, data, "page of retained messages")
    if page.version != PROTOCOL_VERSION:
        raise ProtocolViolation(
            "wrong_version",
            f"unsupported protocol version: received a page of retained messages of version {page.version}",
        )
    numbers = [page.first - 1, *(record.number for record in page.records), page.until]
    if any(after <= before for before, after in pairwise(numbers)):
        raise ProtocolViolation("malformed_frame", "retained messages arrived out of order")
    return page


# -- the payload of a FAILURE record -----------------------------------------------------------------------------------


class _Failure(msgspec.Struct, array_like=True):
    error_type: str
    error_text: str


class _DetailedFailure(_Failure):
    # This is the serialized exception. It is sent only for exception types that a function declares with ``raises=``.
    details: Annotated[bytes, Meta(max_length=MAX_FAILURE_DETAILS_BYTES)]


class _TracedFailure(_DetailedFailure):
    # Only a node that may administer the mesh gets the handler's traceback.
    traceback: Annotated[str, Meta(max_length=MAX_FAILURE_DETAILS_BYTES)] = ""


_failure_decoder = LateDecoder(_Failure)
_details_decoder = LateDecoder(_TracedFailure)


def encode_failure(error_type: str, error_text: str, details: bytes = b"", traceback: str = "") -> bytes:
    """Encode the payload of a FAILURE record. The text is truncated to 4,096 characters."""
    texts = encodable(error_type[:200]), encodable(error_text[:4096])
    if traceback:
        return encode(_TracedFailure(*texts, details, traceback))
    return encode(_DetailedFailure(*texts, details) if details else _Failure(*texts))


def failure_details(payload: bytes) -> bytes:
    """Return the ``details`` field of a FAILURE payload, or empty bytes if there is none."""
    try:
        return _details_decoder.decode(payload).details
    except msgspec.MsgspecError, ValueError, RecursionError:
        return b""


def failure_traceback(payload: bytes) -> str:
    """Return the ``traceback`` field of a FAILURE payload, or "" if there is none."""
    try:
        return _details_decoder.decode(payload).traceback
    except msgspec.MsgspecError, ValueError, RecursionError:
        return ""


def encodable(text: str) -> str:
    """Replace surrogate characters with question marks, because UTF-8 cannot encode surrogates."""
    return text.encode("utf-8", "replace").decode()


def decode_failure(payload: bytes) -> tuple[str, str]:
    """Decode the payload of a FAILURE record to ``(error_type, error_text)``. Raises ``ProtocolViolation``."""
    failure = _decode_part(_failure_decoder, payload, "failure record")
    return failure.error_type, failure.error_text


# -- the payloads of CREDIT, PROGRESS and WATCH records ----------------------------------------------------------------


class Credit(msgspec.Struct, array_like=True, frozen=True):
    """Allows a stream's handler to send up to ``items`` items and ``size`` bytes in total."""

    items: WireNumber
    size: WireNumber


class _Watch(msgspec.Struct, array_like=True, frozen=True):
    interval_ms: Annotated[int, Meta(ge=1, le=MAX_TTL_MS)]


_credit_decoder = LateDecoder(Credit)
_progress_decoder = LateDecoder(Progress)
_watch_decoder = LateDecoder(_Watch)


def encode_credit(items: int, size: int) -> bytes:
    return encode(Credit(items, size))


def decode_credit(payload: bytes) -> Credit:
    """Decode the payload of a CREDIT record. Raises ``ProtocolViolation``."""
    return _decode_part(_credit_decoder, payload, "flow-control credit record")


def encode_progress(fraction: float | None, text: str) -> bytes:
    """Encode the payload of a PROGRESS record that reports a handler's progress."""
    return encode(Progress(fraction, encodable(text)[:MAX_PROGRESS_CHARS]))


def checked_progress(fraction: float | None, text: str) -> bytes:
    """Validate the arguments, and encode them as a PROGRESS payload. Raises ``UsageError`` if they are invalid."""
    if fraction is not None and (not is_number(fraction) or not 0 <= fraction <= 1):
        raise UsageError(f"fraction={fraction!r} must be a number from 0 to 1, or None")
    if type(text) is not str:
        raise UsageError(f"the progress text must be a string, not {text!r:.100}")
    return encode_progress(None if fraction is None else float(fraction), text)


def decode_progress(payload: bytes) -> Progress | None:
    """Decode the payload of a PROGRESS record; None if it is empty. Raises ``ProtocolViolation``."""
    if not payload:
        return None
    return _decode_part(_progress_decoder, payload, "progress record")


def encode_watch(interval_ms: int) -> bytes:
    return encode(_Watch(interval_ms))


def decode_watch(payload: bytes) -> int:
    """Decode the payload of a WATCH record: the interval of PROGRESS records in ms. Raises ``ProtocolViolation``."""
    return _decode_part(_watch_decoder, payload, "watch record").interval_ms
