"""The wire format of the data plane (docs/spec/03-data-plane.md).

A *frame* is one ZeroMQ message, and carries numbered *records*. Records that differ only in their payloads form a
``RecordGroup``, and share one header. As a result, a 64-byte message takes only 66 bytes, and about 35 ns to encode or
decode.

This module also defines the payloads of zmesh's internal records, such as control messages. Durable batches are in
``durable/codec.py``.

All structures are MessagePack arrays, so field names are not on the wire. Older nodes ignore extra array elements, so a
new field can be added at the end. "Revision 7" means the protocol of zmesh 0.7 or later, and so on. A *ticket* is a
request id, which the answer repeats.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from itertools import pairwise
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from zmesh.base.decoders import LateDecoder
from zmesh.base.function_history import MinuteRecord
from zmesh.base.limits import (
    MAX_FAILURE_DETAILS_BYTES,
    MAX_NUMBER,
    MAX_PROGRESS_CHARS,
    MAX_TOPIC_BYTES,
    MAX_TRACE_CHARS,
    MAX_TRACE_HEADERS,
    MAX_TTL_MS,
    MESSAGE_ID_BYTES,
    WIRE_VERSION,
)
from zmesh.base.model import Encoding, is_number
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
# This offset is added to ``message_type`` to mark a message as end-to-end encrypted. Only nodes that announce
# ``has_policies`` understand the offset.
SEALED: Final = 6
WireMessageType = Annotated[int, Meta(ge=0, le=5 + SEALED)]
WirePriority = Annotated[int, Meta(ge=0, le=3)]
WireTtl = Annotated[int, Meta(ge=0, le=MAX_TTL_MS)]
_Topic = Annotated[bytes, Meta(min_length=2, max_length=MAX_TOPIC_BYTES)]
TRACEPARENT_CHARS: Final = 55
_TraceText = Annotated[str, Meta(max_length=MAX_TRACE_CHARS)]
# These are trace context headers, such as "traceparent".
TraceHeaders = Annotated[dict[_TraceText, _TraceText], Meta(max_length=MAX_TRACE_HEADERS)]


class Kind(enum.IntEnum):
    """The type of the records in a ``RecordGroup``.

    Records that refer to a request, such as REPLY or CANCEL, have that request's number in ``correlations``.
    """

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
    # Carries a ``ControlMessage`` from node to node.
    CONTROL = 12
    # Carries a message for one member of a queue group. The payload begins with the group's name and the message's key,
    # separated by a NUL byte.
    QUEUED = 13
    # Carries broadcasts that nodes forward along a tree (see ``trees/codec.py``).
    TREE = 15
    # Carries shared-state traffic. The first byte selects the service (see ``zmesh/state/channel.py``).
    STATE = 16
    # Carries published messages over a link instead of the PUB socket (see ``topic_codec.py``). It is sent only to
    # nodes that announce ``max_unicast_bytes``.
    UNICAST = 17
    # Carries messages with different senders or receivers in one record group (see ``split_interleaved``). It is sent
    # only to peers that announce ``takes_interleaved``.
    INTERLEAVED = 18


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


class TopicControl(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A control message about a topic. ``incarnation`` identifies the publisher's process."""

    kind: TopicControlKind
    topic: _Topic
    incarnation: WireNumber
    position: WireNumber


class RecordGroup(msgspec.Struct, array_like=True, gc=False):
    """A batch of consecutive records that share one header. Each list field has one entry per record.

    ``ids`` and ``timestamps`` are None unless the sending program has set them. By default, the receiver derives them
    from the record numbers and the frame.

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
    """A record group with optional trace headers. Older nodes ignore the ``trace`` field."""

    trace: TraceHeaders | None = None


class MultiTraceRecordGroup(TracedRecordGroup):
    """A record group whose messages can belong to different traces. This is used only for unsampled traces.

    ``parents`` holds each message's ``traceparent`` header. Older nodes ignore ``parents``, and put all messages in the
    first message's trace.
    """

    parents: list[Annotated[str, Meta(max_length=TRACEPARENT_CHARS)]] | None = None


class EncodedRecordGroup(MultiTraceRecordGroup):
    """A record group that says how its payloads are encoded. Older nodes ignore the ``encoding`` field."""

    encoding: Encoding = Encoding.BYTES


class JobRecordGroup(EncodedRecordGroup):
    """A record group that says whether a job is waiting for its requests. Older nodes ignore ``is_job_work``."""

    is_job_work: bool = False


def of_job(record_group: RecordGroup) -> JobRecordGroup:
    """Return a copy of the record group that is flagged as the work of a job."""
    flagged = JobRecordGroup(*msgspec.structs.astuple(record_group))
    flagged.is_job_work = True
    return flagged


def with_encoding(record_group: RecordGroup, encoding: Encoding) -> RecordGroup:
    """Return a copy of the record group that is tagged with ``encoding``. The default encoding needs no copy."""
    if not encoding:
        return record_group
    encoded = EncodedRecordGroup(*msgspec.structs.astuple(record_group))
    encoded.encoding = encoding
    return encoded


def traced(record_group: RecordGroup, headers: TraceHeaders) -> TracedRecordGroup:
    """Return a copy of the record group that carries the given trace headers."""
    traced_group = TracedRecordGroup(*msgspec.structs.astuple(record_group))
    traced_group.trace = headers
    return traced_group


def trace_of(record_group: msgspec.Struct) -> TraceHeaders | None:
    """Return the trace headers of a record group or a durable message, or None if there are none."""
    return getattr(record_group, "trace", None)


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
    ack: WireNumber
    limit: WireNumber
    timestamp: WireTimestamp
    flags: int
    record_groups: list[RecordGroup]
    controls: list[TopicControl] | None = None
    # These are retransmitted topic frames, each encoded and prefixed with its topic.
    repairs: list[bytes] | None = None


class BundleFrame(Frame):
    """A frame with two optional fields, ``age_ms`` and ``bundle``. Older nodes read it as a plain ``Frame``.

    ``age_ms`` is the time since the frame was encoded. It is set if the frame was delayed or resent.

    A frame can *bundle* the payloads of its first records: they are concatenated, and sent as its attachment.
    ``bundle`` lists their sizes. A node announces that it accepts bundles by sending a frame with no records and an
    empty ``bundle``.
    """

    age_ms: WireNumber = 0
    bundle: list[Annotated[int, Meta(ge=1)]] | None = None


class FeatureFrame(BundleFrame):
    """A frame that announces which optional wire formats its sender can read. It has no records."""

    takes_interleaved: bool = False


class ReceivedFrame(FeatureFrame):
    """The type that incoming frames are decoded to. It includes all optional fields."""

    record_groups: list[JobRecordGroup]  # type: ignore[assignment]  # a list is invariant, but nothing is added to this one


class TopicRecordGroup(msgspec.Struct, array_like=True, gc=False):
    """Consecutive messages from one agent to a topic. ``keys`` is None if they have no keys."""

    from_agent: WireAgentId
    payloads: list[bytes]
    keys: list[str] | None = None
    # This is a class-level default, and is not serialized. The subclass ``EncodedTopicRecordGroup`` makes it a field.
    encoding = Encoding.BYTES


class TracedTopicRecordGroup(TopicRecordGroup):
    """A batch of published messages with trace headers, which older nodes ignore."""

    trace: TraceHeaders | None = None


class RankedTopicRecordGroup(TracedTopicRecordGroup):
    """A batch of published messages with an explicit priority.

    All record groups of a frame have the same priority. Earlier versions ignore the priority.
    """

    priority: WirePriority = 1
    # This identifies the previous frame of equal or higher priority, by the number of its first message. The subscriber
    # must deliver that frame first, so that a frame overtakes only less urgent frames.
    after: WireNumber = 0


class EncodedTopicRecordGroup(RankedTopicRecordGroup):
    """A batch of published messages that says how its payloads are encoded. Older nodes ignore the encoding."""

    encoding: Encoding = Encoding.BYTES


class TopicFrame(msgspec.Struct, array_like=True, gc=False):
    """A batch of published messages. On the publish socket, it follows a prefix that names the topic."""

    version: int
    incarnation: WireNumber
    first: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    timestamp: WireTimestamp
    record_groups: list[TopicRecordGroup]


class BroadcastOptions(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The message fields that a user has set explicitly for one broadcast, to override the defaults."""

    message_id: Annotated[str, Meta(min_length=1, max_length=MESSAGE_ID_BYTES)]
    timestamp: WireTimestamp
    message_type: WireMessageType
    priority: WirePriority
    ttl_ms: WireTtl


class TopicFrameWithOptions(TopicFrame):
    """A frame with a single message and its options. Nodes that do not support options read a plain ``TopicFrame``."""

    options: BroadcastOptions | None = None


class ReceivedTopicFrame(TopicFrameWithOptions):
    record_groups: list[EncodedTopicRecordGroup]  # type: ignore[assignment]  # as in ``ReceivedFrame``
    age_ms: WireNumber = 0  # A retransmitted broadcast has used up this much of its TTL.


class _Versioned(msgspec.Struct, array_like=True):
    """The beginning of a frame, which is the same in all versions."""

    version: int


class _Failure(msgspec.Struct, array_like=True):
    error_type: str
    error_text: str


class _DetailedFailure(_Failure):
    # This is the serialized exception. It is sent only for exception types that a function declares with ``raises=``.
    details: Annotated[bytes, Meta(max_length=MAX_FAILURE_DETAILS_BYTES)]


encode = msgspec.msgpack.Encoder().encode
_frame_decoder = msgspec.msgpack.Decoder(ReceivedFrame)
_topic_decoder = LateDecoder(ReceivedTopicFrame)
_version_decoder = LateDecoder(_Versioned)
_failure_decoder = LateDecoder(_Failure)
_details_decoder = LateDecoder(_DetailedFailure)
_elements_decoder = LateDecoder(list[msgspec.Raw])
_AGE: Final = BundleFrame.__struct_fields__.index("age_ms")

# This says for each kind of record whether it must have the field ``correlations``. It is a tuple indexed by kind for
# speed, because every frame needs the lookup.
_HAS_CORRELATIONS: Final = tuple(
    Kind.REPLY <= kind <= Kind.FAILURE or Kind.CANCEL <= kind <= Kind.WATCH or kind == Kind.INTERLEAVED
    for kind in range(max(Kind) + 1)
)
# These aliases speed up decoding: looking up an enum member costs 100 ns in CPython 3.11.
_STREAM = Kind.STREAM
_MESSAGE = Kind.MESSAGE
_INTERLEAVED = Kind.INTERLEAVED
ADDRESS_FIELDS: Final = 3  # An INTERLEAVED message's address is ``to_agent``, ``from_agent`` and ``message_type``.


def with_bundle(frame: Frame, sizes: list[int]) -> BundleFrame:
    """Return a copy of the frame with ``bundle`` set to ``sizes``, the sizes of the attached payloads."""
    bundled = BundleFrame(*msgspec.structs.astuple(frame))
    bundled.bundle = sizes
    return bundled


def with_features(frame: Frame, *, takes_bundles: bool) -> FeatureFrame:
    """Return a copy of ``frame`` that announces which optional wire formats this node accepts.

    ``frame`` must have no records.
    """
    announcing = FeatureFrame(*msgspec.structs.astuple(frame))
    announcing.bundle = [] if takes_bundles else None
    announcing.takes_interleaved = True
    return announcing


def split_interleaved(record_group: RecordGroup, start: int = 0) -> Iterator[tuple[RecordGroup, int]]:
    """Split an INTERLEAVED record group into MESSAGE record groups, beginning at record index ``start``.

    Yields pairs of (new record group, index of its first record).

    The input's ``correlations`` holds three numbers per record: ``to_agent``, ``from_agent`` and ``message_type``. If
    there are more records than triples, the remaining records use the last triple.
    """
    addresses = record_group.correlations or []
    payloads = record_group.payloads
    priority = record_group.priority
    encoding = record_group.encoding
    address = addresses[start * ADDRESS_FIELDS : (start + 1) * ADDRESS_FIELDS]
    for end in range(start + 1, len(addresses) // ADDRESS_FIELDS + 1):
        following = addresses[end * ADDRESS_FIELDS : (end + 1) * ADDRESS_FIELDS]
        if following != address:
            to_agent, from_agent, message_type = address
            run = payloads[start:end] if following else payloads[start:]
            plain = RecordGroup(_MESSAGE, to_agent, from_agent, message_type, priority, 0, run)
            yield with_encoding(plain, encoding) if encoding else plain, start
            start = end
            address = following


def aged(data: bytes | memoryview, age_ms: int) -> bytes:
    """Set ``age_ms`` in an encoded frame, without encoding its records again."""
    elements = _elements_decoder.decode(data)
    return encode([*elements[:_AGE], min(age_ms, MAX_NUMBER), *elements[_AGE + 1 :]])


def record_count(record_group: RecordGroup) -> int:
    return 1 if record_group.part is not None else len(record_group.payloads)


def decode_frame(data: bytes | memoryview) -> ReceivedFrame:
    """Decode a frame, and check that its parts are consistent. Raises only ``ProtocolViolation``."""
    try:
        frame = _frame_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _undecodable(data, error) from None
    if frame.version != WIRE_VERSION:
        _check_version(frame.version)
    record_groups = frame.record_groups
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
    """Return the error for a frame that could not be decoded. If the wire version differs, the error says so."""
    try:
        _check_version(_version_decoder.decode(data).version)
    except ProtocolViolation as violation:
        return violation
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return ProtocolViolation("malformed_frame", str(error))
    return ProtocolViolation("malformed_frame", str(error))


def _check_version(version: int) -> None:
    if version != WIRE_VERSION:
        raise ProtocolViolation(
            "wrong_version", f"received a frame of wire version {version}, but this node uses version {WIRE_VERSION}"
        )


def _check_header(frame: ReceivedFrame) -> None:
    if frame.flags & ~KNOWN_FLAGS:
        raise ProtocolViolation("malformed_frame", f"invalid frame: unknown flags {frame.flags:#x}")
    if bool(frame.record_groups) == bool(frame.flags & FLAG_PROBE or not frame.first):
        raise ProtocolViolation(
            "malformed_frame",
            "invalid frame: it has records but no sequence number, or a sequence number but no records",
        )
    if frame.bundle or (frame.record_groups and frame.bundle is not None):
        # Each bundled payload needs an empty placeholder among the frame's first records.
        placeholders = [payload for record_group in frame.record_groups for payload in record_group.payloads][
            : len(frame.bundle)
        ]
        if len(placeholders) < len(frame.bundle) or any(placeholders) or not placeholders:
            raise ProtocolViolation("malformed_frame", "invalid frame: its attached payloads do not match its messages")


def _check_columns(record_group: MultiTraceRecordGroup, record_groups: int) -> None:
    if record_group.part is not None:
        _check_part(record_group, record_groups)
    elif not record_group.payloads:
        raise ProtocolViolation("malformed_frame", "invalid frame: it contains an empty batch of messages")
    for column in (record_group.ids, record_group.timestamps, record_group.parents):
        if column is not None and len(column) != record_count(record_group):
            raise ProtocolViolation("malformed_frame", "invalid frame: the columns of a batch have different lengths")


def _check_correlations(record_group: RecordGroup) -> None:
    correlations = record_group.correlations
    if correlations is None or not _HAS_CORRELATIONS[record_group.kind]:
        raise ProtocolViolation(
            "malformed_frame",
            "invalid frame: a correlation id is missing from a request or reply, or present in another kind of record",
        )
    if record_group.kind is _INTERLEAVED:
        _check_interleaved(record_group, correlations)
    elif len(correlations) != (len(record_group.payloads) or 1):
        # The ``or 1`` covers a single large record, whose payload is the frame's attachment.
        raise ProtocolViolation("malformed_frame", "invalid frame: the columns of a batch have different lengths")
    if record_group.kind is _STREAM and min(correlations) < 0:
        raise ProtocolViolation("malformed_frame", "invalid frame: a stream request has a negative offset")


def _check_interleaved(record_group: RecordGroup, addresses: list[int]) -> None:
    count, surplus = divmod(len(addresses), ADDRESS_FIELDS)
    is_complete = 0 < count <= len(record_group.payloads) and not surplus
    if not is_complete or min(addresses) < 0 or max(addresses[2::ADDRESS_FIELDS]) >= SEALED:
        raise ProtocolViolation("malformed_frame", "invalid frame: interleaved messages have invalid addresses")
    if record_group.ttl_ms or record_group.ids or record_group.timestamps or trace_of(record_group):
        raise ProtocolViolation(
            "malformed_frame", "invalid frame: interleaved messages have a TTL, ids, timestamps or a trace"
        )


def _check_part(record_group: RecordGroup, record_groups: int) -> None:
    total, offset = record_group.part or (0, 0)
    if record_group.payloads or offset >= total:
        raise ProtocolViolation("malformed_frame", "invalid frame: an attached payload lies outside its message")
    if record_groups > 1:
        # If several record groups could refer to one attached payload, each would get a copy. A malicious frame could
        # then exhaust this node's memory.
        raise ProtocolViolation(
            "malformed_frame", "invalid frame: a message with an attached payload must be alone in its frame"
        )


def decode_topic_frame(data: bytes | memoryview) -> ReceivedTopicFrame:
    """Decode a frame from the PUB socket. The caller must strip the topic prefix. Raises ``ProtocolViolation``."""
    try:
        frame: ReceivedTopicFrame = _topic_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _undecodable(data, error) from None
    if frame.version != WIRE_VERSION:
        _check_version(frame.version)
    count = 0
    for record_group in frame.record_groups:
        if not record_group.payloads:
            raise ProtocolViolation("malformed_frame", "invalid frame: a publish frame contains no messages")
        if record_group.keys is not None and len(record_group.keys) != len(record_group.payloads):
            raise ProtocolViolation("malformed_frame", "invalid frame: the columns of a batch have different lengths")
        count += len(record_group.payloads)
    if not count:
        raise ProtocolViolation("malformed_frame", "invalid frame: a publish frame contains no messages")
    if frame.options is not None and count != 1:
        raise ProtocolViolation("malformed_frame", "invalid frame: broadcast options in a frame with several messages")
    return frame


def options_of(frame: TopicFrame) -> BroadcastOptions | None:
    """Return the frame's broadcast options, or None if it has none."""
    return frame.options if isinstance(frame, TopicFrameWithOptions) else None


def encode_failure(error_type: str, error_text: str, details: bytes = b"") -> bytes:
    """Encode the payload of a FAILURE record. The text is truncated to 4,096 characters."""
    texts = encodable(error_type[:200]), encodable(error_text[:4096])
    return encode(_DetailedFailure(*texts, details) if details else _Failure(*texts))


def failure_details(payload: bytes) -> bytes:
    """Return the ``details`` field of a FAILURE payload, or empty bytes if there is none."""
    try:
        return _details_decoder.decode(payload).details
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return b""


def encodable(text: str) -> str:
    """Replace surrogate characters with question marks, because UTF-8 cannot encode surrogates."""
    return text.encode("utf-8", "replace").decode()


def decode_failure(payload: bytes) -> tuple[str, str]:
    """Decode the payload of a FAILURE record to ``(error_type, error_text)``. Raises ``ProtocolViolation``."""
    try:
        failure = _failure_decoder.decode(payload)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid failure record: {error}") from None
    return failure.error_type, failure.error_text


# The following control messages are the payloads of CONTROL records (docs/spec/03, section 11). Within a session, they
# arrive reliably and in order, so requests need no retries.

MAX_DETAIL_CHARS = 500

_ShortText = Annotated[str, Meta(max_length=40)]
WireNodeName = Annotated[str, Meta(max_length=95)]
_Detail = Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)]
# ``MESSAGE_ID_BYTES`` limits the ids that users choose. The ids that zmesh generates can be longer.
_MessageId = Annotated[str, Meta(min_length=1, max_length=2 * MESSAGE_ID_BYTES)]
MAX_ASKED: Final = 4096  # One ``AskOutcome`` covers at most as many records as a frame can hold.


class AskOutcome(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Asks the receiver to report the outcome of record ``number``, as soon as the record is handled or lost."""

    number: WireNumber
    # The request covers this many records, starting at ``number``. Older nodes ignore this field.
    count: Annotated[int, Meta(ge=0, le=MAX_ASKED)] = 0


class OutcomeReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Answers ``AskOutcome``.

    ``outcome`` is "handled", or the reason why the record was lost. It is "forgotten" if the node no longer knows.
    """

    number: WireNumber
    outcome: _ShortText
    detail: _Detail
    # The outcome applies to this many records. This field is set only if ``AskOutcome.count`` was set.
    count: Annotated[int, Meta(ge=0, le=MAX_ASKED)] = 0


class RefusalReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Tells a sender that ``count`` records, starting at ``number``, were dropped because a mailbox was full."""

    number: WireNumber
    count: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    outcome: _ShortText
    detail: _Detail


class AllowanceUpdate(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Tells a sender that the mailbox of ``agent`` is full.

    The sender may send ``allowance`` more messages, and must then wait. Priorities above ``priority`` are exempt. An
    ``allowance`` of None lifts the limit.
    """

    agent: WireAgentId
    priority: WirePriority
    allowance: WireNumber | None


class AskMessageReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    """Asks a node for the delivery status of a message. ``ticket`` is a request id, which the answer echoes."""

    ticket: WireNumber
    message_id: _MessageId


class MessageReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Answers ``AskMessageReport`` with the message's state, and the cause if it failed.

    ``when_ms`` is 0 if unknown.
    """

    ticket: WireNumber
    state: _ShortText
    cause: _ShortText
    when_ms: WireTimestamp
    detail: _Detail
    # This is the id of the message's OpenTelemetry trace, if it is known.
    trace_id: _ShortText = ""


# These are the maximum lengths of the lists in a ``PolicyReport``.
MAX_REFUSALS: Final = 100
MAX_POLICIES: Final = 64


class AskPolicy(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """Asks a node for the policy that it enforces. It is sent only to nodes that announce ``has_policies``."""

    ticket: WireNumber
    # Older nodes ignore the following fields. They also ignore the fields after ``refusals`` in ``PolicyReport`` and
    # ``RefusalsLeft``.
    wants_history: bool = False
    # If this is not 0, the answer should include the policy with this number.
    wanted: WireNumber = 0


_Refusals = Annotated[list[tuple[WireNodeName, _Detail, WireNumber]], Meta(max_length=MAX_REFUSALS)]
_OwnRefusals = Annotated[list[tuple[_Detail, WireNumber]], Meta(max_length=MAX_REFUSALS)]


class PolicyReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """Answers ``AskPolicy``. ``number`` is the version of the enforced policy, or 0 if there is no policy.

    ``refusals`` counts the actions that the policy has denied. Only administrators receive these counts.
    """

    ticket: WireNumber
    number: WireNumber
    refusals: _Refusals = []
    # A new policy can be tested in a dry run. These list the actions that it would newly refuse or newly allow.
    would_refuse: _Refusals = []
    would_allow: _Refusals = []
    history: Annotated[list[WireNumber], Meta(max_length=MAX_POLICIES)] = []
    # This is the requested policy, in its signed form.
    wanted: bytes = b""
    # The digest distinguishes two policies with the same number. It is 0 if the sender does not say.
    digest: WireNumber = 0


class RefusalsLeft(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=21):
    """Hands a departing node's refusal counts to another node, so that they are not lost.

    The counts say how often the policy with this ``number`` has denied each action.
    """

    number: WireNumber
    refusals: _OwnRefusals
    would_refuse: _OwnRefusals = []
    would_allow: _OwnRefusals = []


# The next three messages exchange audit log checkpoints. They are sent only to nodes that announce ``has_policies``. A
# *checkpoint* is another node's signature on the latest entry of an audit log, and takes about 700 bytes.

MAX_CHECKPOINTS: Final = 12
_LogId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_LogHash = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class AskCountersignature(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """Asks the receiver to countersign the last entry of the sender's audit log. See ``CheckpointReport``."""

    ticket: WireNumber
    log: _LogId
    number: WireNumber
    hash: _LogHash


class AskCheckpoints(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=9):
    """Asks which checkpoints of ``node_id``'s audit log the receiver has signed. See ``CheckpointReport``."""

    ticket: WireNumber
    node_id: WireNodeName
    # This optional field holds an administrator's signed order to reset a damaged audit log. The receiver applies the
    # reset before it answers. Older nodes ignore this field. See ``zmesh/security/auditing/reset.py``.
    beginning: Annotated[bytes, Meta(max_length=8192)] = b""


class CheckpointReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    """Answers ``AskCountersignature`` or ``AskCheckpoints`` with signed checkpoints of an audit log.

    ``proofs`` holds the checkpoints, in the format of ``zmesh/security/auditing/verify.py``. The list is empty if the
    answering node keeps no audit log, or if it is asked to sign too often.
    """

    ticket: WireNumber
    proofs: Annotated[list[Annotated[bytes, Meta(max_length=4096)]], Meta(max_length=MAX_CHECKPOINTS)]
    # ``AskCheckpoints`` can ask to reset a damaged audit log. This is the result: "" for success, or an error message.
    # It is None if no reset was requested.
    refusal: _Detail | None = None


# This is the maximum length of each list in a report, so that the report fits in one record.
MAX_REPORTED: Final = 100


class AskActivity(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=11):
    """Asks a node for its statistics and problems. It is sent only to nodes that announce ``supports_activity``."""

    ticket: WireNumber


class ActivityReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Answers ``AskActivity``.

    ``numbers`` and ``durations`` are keyed by field names of ``Statistics``. The receiver ignores unknown keys.
    """

    ticket: WireNumber
    numbers: Annotated[dict[_ShortText, WireNumber], Meta(max_length=256)]
    # Each value is a histogram: (sum of all durations in microseconds, bucket counts).
    durations: Annotated[dict[_ShortText, tuple[WireNumber, list[WireNumber]]], Meta(max_length=16)]
    # This counts the records sent to each peer since its session began.
    sent_to: Annotated[dict[WireNodeName, WireNumber], Meta(max_length=MAX_REPORTED)]
    # Each value is a pair of message counts: (received in total, still queued or being handled).
    agents: Annotated[dict[WireAgentId, tuple[WireNumber, WireNumber]], Meta(max_length=MAX_REPORTED)] = {}
    # Each problem is (kind, start time, source, reason). This field is None in reports from older nodes.
    problems: (
        Annotated[list[tuple[_ShortText, WireTimestamp, _Detail, _Detail]], Meta(max_length=MAX_REPORTED)] | None
    ) = None
    failures: Annotated[dict[WireAgentId, WireNumber], Meta(max_length=MAX_REPORTED)] = {}
    errors: Annotated[list[tuple[WireAgentId, WireTimestamp, _Detail]], Meta(max_length=MAX_REPORTED)] = []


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


class AskMembers(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Asks a node which groups its agents have joined, and subscribes to changes. Older nodes do not support it."""


class MembersReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=14):
    """Answers ``AskMembers``, in several parts if the list is long. Each later change is reported the same way."""

    members: Annotated[list[ReportedMember], Meta(max_length=MAX_REPORTED_MEMBERS)]
    is_last: bool = True


class AskDrain(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=15):
    """Asks the receiver to drain within ``timeout_ms``, or to return to service if ``is_on`` is false.

    It is sent only to nodes that announce ``supports_activity``.
    """

    ticket: WireNumber
    is_on: bool
    timeout_ms: WireNumber


class DrainReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=16):
    """Answers ``AskDrain`` when the node has drained, or the timeout has passed.

    ``left`` counts the remaining work. Its keys are the field names of ``Unfinished``.
    """

    ticket: WireNumber
    left: Annotated[dict[_ShortText, WireNumber], Meta(max_length=16)]
    # If the node has refused the request, this is the reason.
    refusal: Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)] = ""


class ReportedLoss(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The wire format of a ``Loss``, which describes messages that were not delivered or not handled."""

    cause: _ShortText
    when_ms: WireTimestamp
    message_id: Annotated[str, Meta(max_length=2 * MESSAGE_ID_BYTES)]
    count: WireNumber
    from_node: WireNodeName | None
    to_node: WireNodeName | None
    from_agent: WireAgentId | None
    to_agent: WireAgentId | None
    detail: _Detail


class AskLosses(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=17):
    """Asks a node for its recent message losses. It is sent only to nodes that announce ``supports_activity``."""

    ticket: WireNumber


class LossReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=18):
    """Answers ``AskLosses`` with the newest losses that fit in one record. Non-administrators get an empty list."""

    ticket: WireNumber
    losses: Annotated[list[ReportedLoss], Meta(max_length=MAX_REPORTED)]


class AskAudit(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=19):
    """Asks a node to search its audit log. It is sent only to nodes that announce ``supports_audit``."""

    ticket: WireNumber
    words: Annotated[tuple[Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)], ...], Meta(max_length=16)]
    since_ms: WireTimestamp
    until_ms: WireTimestamp
    refused: bool


class AuditReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=20):
    """One part of the answer to ``AskAudit``. Entries are JSON, newest first, and are sent only to administrators."""

    ticket: WireNumber
    entries: Annotated[list[bytes], Meta(max_length=1000)]
    is_last: bool = True
    # If entries are missing, the report with ``is_last`` gives the reason here.
    error: _Detail = ""


# The following control messages are sent only to nodes that announce ``supports_rulings``.

_Digest = Annotated[int, Meta(ge=0)]


class AskRulings(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=22):
    """Asks which rulings a node has. Rulings are the authority's signed decisions, such as revocations and policies."""

    ticket: WireNumber


class RulingsReport(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=23):
    """Answers ``AskRulings`` with two digests: of the rulings in force, and of the rulings on disk."""

    ticket: WireNumber
    digest: _Digest
    # This digest is 0 if the node cannot read its file of rulings.
    stored: _Digest
    cannot_store: bool = False  # The node's last attempt to store its rulings has failed.


class AskInventory(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=24):
    """Asks a certificate issuer for the list of what it has issued, starting at the index ``first``."""

    ticket: WireNumber
    first: WireNumber


class InventoryPage(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=25):
    """Answers ``AskInventory`` with signed entries (``security/ca/inventory.py``). ``next`` is 0 on the last page."""

    ticket: WireNumber
    entries: bytes = b""
    next: WireNumber = 0
    refusal: _Detail = ""


class InventoryChanged(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=26):
    """Tells other certificate issuers that the sender's inventory has changed. They then send ``AskInventory``."""


class SlotRequest(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=27):
    """Asks ``agent`` to reserve concurrency slots for the requests of ``from_agent`` (docs/spec/14).

    ``from_agent`` wants ``slots`` more slots, and gives back ``unused`` slots.
    """

    agent: WireAgentId
    from_agent: WireAgentId
    slots: WireNumber
    priority: WirePriority
    unused: WireNumber


class SlotGrant(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=28):
    """``agent`` has reserved a concurrency slot for the next request of ``to_agent``."""

    agent: WireAgentId
    to_agent: WireAgentId


class ReplicaState(msgspec.Struct, array_like=True, frozen=True):
    """The log position of a Raft replica, and the voters that it knows (docs/spec/12-shared-state.md)."""

    name: str
    group_id: bytes
    last_term: WireNumber
    last_index: WireNumber
    commit: WireNumber
    revision: WireNumber
    keys: WireNumber
    voters: tuple[str, ...]
    # During a membership change (joint consensus), these are the voters of the old configuration.
    outgoing: tuple[str, ...]
    has_leader: bool


class AskReplicas(msgspec.Struct, array_like=True, frozen=True, tag=29):
    """Asks a node for the state of its Raft replicas.

    If ``recover`` is set, the node first recovers the Raft store from the replica that ``recover`` describes.
    """

    ticket: WireNumber
    recover: ReplicaState | None = None


class ReplicaReport(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """The answer to ``AskReplicas``."""

    ticket: WireNumber
    replicas: list[ReplicaState] = []
    refusal: _Detail = ""


# A node announces that it answers ``AskHistory`` by including this key in ``ActivityReport.numbers``.
SUPPORTS_HISTORY: Final = "supports_history"


class AskHistory(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=31):
    """A long poll for the statistics of a node's functions. Only for nodes that report ``SUPPORTS_HISTORY``."""

    ticket: WireNumber
    # These fields say where to resume. ``epoch`` is copied from the previous ``HistoryReport``, or is 0 at first.
    # ``after`` is the highest revision of the statistics received so far.
    epoch: WireNumber
    after: WireNumber
    waits: bool = True  # False asks for an answer at once, even if nothing has changed. Ignored before revision 7.


class HistoryReport(msgspec.Struct, array_like=True, frozen=True, tag=32):
    """The answer to ``AskHistory``."""

    ticket: WireNumber
    # The epoch changes when the node restarts. The revision numbers of the node's statistics then start over.
    epoch: WireNumber
    now_ms: WireTimestamp
    records: list[MinuteRecord]
    has_more: bool


_TopicName = Annotated[str, Meta(min_length=1, max_length=255)]
_Measurement = Annotated[float, Meta(ge=0, le=1e18)]


class AskTopics(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=33):
    """Asks for a node's publishers and subscribers. It is sent only to nodes that announce ``supports_observers``."""

    ticket: WireNumber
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
    mode: _ShortText
    queue: Annotated[str, Meta(max_length=255)]
    waiting: WireNumber
    is_slow: bool


class TopicsReport(msgspec.Struct, array_like=True, frozen=True, tag=34):
    """One part of the answer to ``AskTopics``."""

    ticket: WireNumber
    entries: list[ReportedPublisher | ReportedSubscriber]
    is_last: bool


class ReleaseConnection(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=35):
    """Tells a node of revision 7 that the sender has finished querying it, so that it closes its idle connection."""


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
    """The record of a durable queue group. If two records describe the same group, the one that sorts last wins."""

    pattern: _TopicName
    queue: Annotated[str, Meta(min_length=1, max_length=256)]
    changed_ms: WireNumber
    state: GroupState
    # This pattern replaces the group's own, unless it is empty.
    successor: Annotated[str, Meta(max_length=255)]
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
    # A member of version 0.8 or later sets this flag. An older node drops the flag when it rewrites the record.
    is_revision_8: bool = False

    @property
    def key(self) -> tuple[str, str]:
        return self.pattern, self.queue

    @property
    def has_ended(self) -> bool:
        return self.state >= GroupState.REPLACED


class ShareGroups(msgspec.Struct, array_like=True, frozen=True, tag=36):
    """Records for the receiver's directory of durable groups. This and the next two messages need revision 7."""

    groups: Annotated[list[DurableGroup], Meta(max_length=GROUPS_PER_PART)]


class AskGroups(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=37):
    """Asks for a ``GroupsReport`` once the receiver has stored and passed on the records that were shared before."""

    ticket: WireNumber
    follows: bool  # The receiver first shares its whole directory, and from then on each change.


class AskBacklogs(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=38):
    """Asks how many events in the receiver's journal wait for each durable group."""

    ticket: WireNumber


class GroupBacklog(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The unhandled events of a durable group in one journal."""

    pattern: _TopicName
    queue: Annotated[str, Meta(max_length=256)]
    events: WireNumber
    oldest_ms: WireNumber


class GroupsReport(msgspec.Struct, array_like=True, frozen=True, tag=39):
    """Answers ``AskGroups``, without backlogs, or is one part of the answer to ``AskBacklogs``."""

    ticket: WireNumber
    backlogs: Annotated[list[GroupBacklog], Meta(max_length=GROUPS_PER_PART)] = []
    is_last: bool = True
    has_quorum: bool | None = None  # It is None if the sender is new in the mesh, and cannot tell yet.


# The numbers of this many dead letters fit into one record, and a listing of this many takes about 1 MB.
MAX_LETTERS: Final = 1000


class AskDeadLetters(msgspec.Struct, array_like=True, frozen=True, tag=40):
    """Asks a node of revision 8 to act on dead letters.

    The encoded answer is split into parts, which borrow the wire format of ``AuditReport``, with one entry each.
    """

    ticket: WireNumber
    action: Literal["list", "replay", "purge"]
    node_id: WireNodeName = ""  # An empty name means all nodes, and an empty list all their dead letters.
    letters: Annotated[list[WireNumber], Meta(max_length=MAX_LETTERS)] = []
    limit: Annotated[int, Meta(ge=0, le=MAX_LETTERS)] = 0  # The answer lists at most this many dead letters.


ControlMessage = (
    AskOutcome
    | OutcomeReport
    | RefusalReport
    | AllowanceUpdate
    | SlotRequest
    | SlotGrant
    | AskMessageReport
    | MessageReport
    | AskPolicy
    | PolicyReport
    | RefusalsLeft
    | AskCountersignature
    | AskCheckpoints
    | CheckpointReport
    | AskActivity
    | ActivityReport
    | AskMembers
    | MembersReport
    | AskDrain
    | DrainReport
    | AskLosses
    | LossReport
    | AskAudit
    | AuditReport
    | AskRulings
    | RulingsReport
    | AskInventory
    | InventoryPage
    | InventoryChanged
    | AskReplicas
    | ReplicaReport
    | AskHistory
    | HistoryReport
    | AskTopics
    | TopicsReport
    | ReleaseConnection
    | ShareGroups
    | AskGroups
    | AskBacklogs
    | GroupsReport
    | AskDeadLetters
)


_decoder = LateDecoder(ControlMessage)


def encode_control(control: ControlMessage) -> bytes:
    return encode(control)


def decode_control(data: bytes) -> ControlMessage:
    """Decode the payload of a CONTROL record. Raises only ``ProtocolViolation``."""
    try:
        control: ControlMessage = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_note", str(error)) from None
    return control


# The following types carry a topic's retained messages to a subscriber. They are sent in ``Frame.repairs``, like
# retransmitted topic frames (docs/spec/05-broadcast.md).

# An encoded ``RetainedPage`` starts with this byte, which distinguishes it from a retransmitted topic frame.
RETAINED: Final = b"r"


class RetainedRecord(msgspec.Struct, array_like=True, gc=False):
    """A retained message, with the number under which it was published."""

    number: WireNumber
    timestamp: WireTimestamp
    from_agent: WireAgentId
    key: str
    payload: bytes
    encoding: Encoding = Encoding.BYTES
    classes: _TraceText = ""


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
    records: list[RetainedRecord]


_retained_decoder = LateDecoder(RetainedPage)


def encode_retained(topic: bytes, page: RetainedPage) -> bytes:
    """Encode a page of retained messages, prefixed with the name of its group."""
    return RETAINED + topic[1:] + encode(page)


def decode_retained(data: bytes | memoryview) -> RetainedPage:
    """Decode a page of retained messages. The caller must strip the group prefix. Raises ``ProtocolViolation``."""
    try:
        page = _retained_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid page of retained messages: {error}") from None
    if page.version != WIRE_VERSION:
        raise ProtocolViolation(
            "wrong_version", f"unsupported wire version: received a page of retained messages of version {page.version}"
        )
    numbers = [page.first - 1, *(record.number for record in page.records), page.until]
    if any(after <= before for before, after in pairwise(numbers)):
        raise ProtocolViolation("malformed_frame", "retained messages arrived out of order")
    return page


# Requests and streams: the payloads of CREDIT, PROGRESS and WATCH records.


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
    try:
        return _credit_decoder.decode(payload)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid flow-control credit record: {error}") from None


def encode_progress(fraction: float | None, text: str) -> bytes:
    """Encode the payload of a PROGRESS record that reports a handler's progress."""
    return encode(Progress(fraction, text.encode("utf-8", "replace").decode()[:MAX_PROGRESS_CHARS]))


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
    try:
        return _progress_decoder.decode(payload)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid progress record: {error}") from None


def encode_watch(interval_ms: int) -> bytes:
    return encode(_Watch(interval_ms))


def decode_watch(payload: bytes) -> int:
    """Decode the payload of a WATCH record: the interval of PROGRESS records in ms. Raises ``ProtocolViolation``."""
    try:
        return _watch_decoder.decode(payload).interval_ms
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", f"invalid watch record: {error}") from None
