"""The payloads of DURABLE_BATCH and DURABLE_ACK records (docs/spec/07-durable.md).

Durable messages form a *sequence* if they have the same sending journal, destination agent and priority. The sending
process numbers the messages of each sequence. A *producer id* identifies that process.

A message has *ended* once it needs no further delivery. A *dead letter* is a message that has failed for good, and is
kept for inspection. An *ephemeral* node runs on a machine whose disk may vanish. Such a node therefore has other nodes
store its outgoing messages (``ForwardedBatch``), its dead letters (``LetterReport``) and its progress (``Bookmark``).
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from zmesh.base.decoders import LateDecoder
from zmesh.base.limits import (
    MAX_NUMBER,
    MAX_TOPIC_BYTES,
    MESSAGE_ID_BYTES,
)
from zmesh.base.model import Encoding
from zmesh.base.records import Pin
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import (
    TraceHeaders,
    WireAgentId,
    WireMessageType,
    WireNodeName,
    WireNumber,
    WirePriority,
    WireTimestamp,
    WireTtl,
    encode,
)

JOURNAL_ID_BYTES: Final = 16
# A batch holds at most this many messages. Each list in an acknowledgement holds at most this many entries.
MAX_DURABLE_BATCH: Final = 4096
MAX_ERROR_CHARS: Final = 4096
_JournalId = Annotated[bytes, Meta(min_length=JOURNAL_ID_BYTES, max_length=JOURNAL_ID_BYTES)]
_SequenceNumber = Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
_DurableId = Annotated[str, Meta(max_length=MESSAGE_ID_BYTES)]
_GivenId = Annotated[str, Meta(min_length=1, max_length=MESSAGE_ID_BYTES)]


MAX_TARGET_CHARS: Final = 4096


class DurableBatchOptions(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Options for the spans of a batch from index ``at`` onwards. A later ``DurableBatchOptions`` replaces them."""

    at: WireNumber
    # This identifies the process that numbered the messages. It is 0 if the process is unknown.
    producer_id: WireNumber
    # The sender no longer stores any message below this sequence number.
    oldest: WireNumber
    # This is the capability or queue group that the messages were sent to. It is set only if the messages are allowed
    # to move to another agent.
    target: Annotated[str, Meta(max_length=MAX_TARGET_CHARS)] = ""
    # Each message has already had this many delivery attempts at other agents.
    attempts: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0
    # If true, a node was lost while it had these messages. One of the messages may have crashed that node.
    is_poison_candidate: bool = False
    # If the sender has taken these messages over from another node, this is that node's name.
    origin: Annotated[str, Meta(max_length=MAX_TOPIC_BYTES)] = ""
    encoding: Encoding = Encoding.BYTES
    pin: Pin | None = None


class SpanIds(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The first durable id of a span, and the ids that the sender chose, one for each message."""

    durable_id: _DurableId
    given_ids: list[_GivenId]


class DurableSpan(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Consecutive durable messages that differ only in their senders, ids and payloads.

    The fields describe the first message. Each following message has the next number and the next durable id.
    """

    to_agent: WireAgentId
    priority: WirePriority
    first: _SequenceNumber
    # This is the number of the closest earlier message that the sender still stores, or 0. If the receiver lacks that
    # message, it reports a gap.
    after: WireNumber
    senders: list[WireAgentId]
    message_type: WireMessageType
    # The timestamp is in milliseconds since the epoch, on the sender's clock.
    timestamp: WireTimestamp
    # This is the remaining lifetime when the batch is made, or 0 for no limit.
    ttl_ms: WireTtl
    # This is the first durable id. If the sender chose ids, it is paired with them. Other spans need no byte more.
    message_id: _DurableId | SpanIds
    payloads: Annotated[list[bytes], Meta(min_length=1)]
    # This is the group to which the messages were published, if any.
    group: Annotated[str, Meta(max_length=MAX_TOPIC_BYTES)] = ""
    # If true, the sender keeps the messages until they are handled, and may reassign them to another agent.
    is_reassignable: bool = False
    trace: TraceHeaders | None = None


class DurableBatch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An ordered batch of durable messages from one sender's journal."""

    journal_id: _JournalId
    # This identifies the sender's process.
    producer_id: WireNumber
    options: Annotated[list[DurableBatchOptions], Meta(max_length=MAX_DURABLE_BATCH)] = []
    spans: Annotated[list[DurableSpan], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # If true, the receiver may delay reporting that it has handled these messages. The sender sets this flag when it
    # expects that no caller is waiting for the report.
    may_defer_outcomes: bool = False


class ForwardedBatch(DurableBatch, frozen=True):
    """Spans that the receiving node is to deliver for their sender, each with its own ``options``."""

    # All batches are decoded as this class, and this field tells three kinds apart:
    # - None: an ordinary ``DurableBatch``.
    # - Empty: the batch has spans to store and deliver.
    # - Otherwise: a request about spans that were forwarded earlier, usually to delete them. The entries are the
    #   recall ids of those spans (see ``ServerRequest``).
    recalled: Annotated[list[str], Meta(max_length=MAX_DURABLE_BATCH)] | None = None


class SequencePosition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A position in the sequence of durable messages to one agent at one priority. ``last`` is a message number."""

    to_agent: WireAgentId
    priority: WirePriority
    last: WireNumber


class DurableOutcome(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The outcome of ``count`` messages, starting at ``number``, such as "handled" or "expired"."""

    to_agent: WireAgentId
    priority: WirePriority
    number: _SequenceNumber
    outcome: Annotated[str, Meta(max_length=40)]
    error: Annotated[str, Meta(max_length=MAX_ERROR_CHARS)] = ""
    # This identifies the process that numbered the messages.
    producer_id: WireNumber = 0
    count: Annotated[int, Meta(ge=1, le=MAX_DURABLE_BATCH)] = 1


class SequenceSpan(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The durable messages numbered ``first`` to ``last``. ``producer_id`` is the process that numbered them."""

    to_agent: WireAgentId
    priority: WirePriority
    producer_id: WireNumber
    first: WireNumber
    last: WireNumber
    # This counts the delivery attempts of each message. It is set only in ``DurableBatchAck.attempts``.
    attempts: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0


class AssignmentUpdate(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Tells a receiver which durable messages it must still handle.

    ``left`` lists those messages as inclusive ranges of numbers. The sender has reassigned all other messages up to
    number ``last`` to other agents.
    """

    to_agent: WireAgentId
    priority: WirePriority
    last: WireNumber
    left: Annotated[list[tuple[_SequenceNumber, _SequenceNumber]], Meta(max_length=MAX_DURABLE_BATCH)]
    # Each pair is (producer id, last message number that the sender knows of). If the sender's disk was rolled back,
    # the receiver can have later messages. Those were never reassigned, so the receiver must keep them, even though
    # ``left`` omits them.
    known: Annotated[list[tuple[WireNumber, WireNumber]], Meta(max_length=MAX_DURABLE_BATCH)] = []


class DurableBatchAck(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Acknowledges durable messages from one sender's journal.

    ``acked`` reports the stored messages, ``gaps`` the missing messages, and ``handled`` the handlers' outcomes. The
    sender and the receiver also exchange this structure to agree on reassigning messages to other agents.
    """

    journal_id: _JournalId
    acked: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    gaps: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    handled: Annotated[list[DurableOutcome], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # Each entry says that the receiver has finished with all messages up to the entry's ``last``.
    ended: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # This requests a status update from the other side. The sender of the messages answers with ``assignments``. The
    # receiver of the messages answers with ``ended``.
    asked: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The sender states which messages the receiver must still handle.
    assignments: Annotated[list[AssignmentUpdate], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The receiver acknowledges messages that the sender has sent again after a restart. ``last`` is the number of the
    # last such duplicate. The receiver may have later messages too.
    duplicates: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The receiver has different messages under these numbers, so the sender must renumber its messages.
    conflicts: Annotated[list[SequenceSpan], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The receiver reports its delivery attempts, so that the count survives if a message moves to another agent.
    attempts: Annotated[list[SequenceSpan], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The sender asks to take messages back, so that another agent can handle them. The receiver answers with ``gone``,
    # ``attempts`` and ``released``.
    reclaimed: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The receiver no longer has these messages: it has finished with them, or has forwarded them to another agent.
    gone: Annotated[list[SequenceSpan], Meta(max_length=MAX_DURABLE_BATCH)] = []
    # The receiver offers to give back the messages after ``last``, which it has not started to handle. The receiver
    # then waits for the sender's answer in ``assignments``.
    released: Annotated[list[SequencePosition], Meta(max_length=MAX_DURABLE_BATCH)] = []


class LetterKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Identifies a dead letter by its message's place in the sender's journal."""

    to_agent: WireAgentId
    priority: WirePriority
    number: _SequenceNumber
    message_id: Annotated[str, Meta(max_length=MESSAGE_ID_BYTES)]


class LetterState(enum.IntEnum):
    """What an ephemeral receiver and its sender tell each other about a dead letter."""

    FAILED = 0  # The receiver has the dead letter.
    COPIED = 1  # The sender has committed a copy.
    UNKNOWN = 2  # The sender cannot make a copy.
    RESOLVED = 3  # Neither side needs the dead letter any more.


class LetterReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state of one dead letter. Only FAILED has an ``error`` and ``attempts``."""

    key: LetterKey
    state: LetterState
    error: Annotated[str, Meta(max_length=MAX_ERROR_CHARS)] = ""
    attempts: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0


MAX_FAILED: Final = 10_000  # A bookmark names at most this many dead letters.


class Bookmark(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How far the node ``node_id`` has come in one sequence of a sender's journal."""

    journal_id: _JournalId
    to_agent: WireAgentId
    priority: WirePriority
    node_id: WireNodeName
    stored: WireNumber = 0  # The node has stored the messages up to this number.
    ended: WireNumber = 0  # All messages up to this number have ended.
    # These are the numbers of the messages that became dead letters, of which the sender has no copy yet.
    failed: Annotated[list[WireNumber], Meta(max_length=MAX_FAILED)] = []
    # This process of the sender has numbered the message ``ended``.
    producer_id: WireNumber = 0


class BookmarkAction(enum.IntEnum):
    """The purpose of a ``BookmarkMessage``."""

    STORE = 0
    FETCH = 1  # The message has one bookmark, which names the wanted sequence and node.
    ANSWER = 2


class BookmarkMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A request about bookmarks, or its answer."""

    action: BookmarkAction
    request_id: WireNumber
    bookmarks: Annotated[list[Bookmark], Meta(max_length=MAX_DURABLE_BATCH)]


class LetterAck(DurableBatchAck, frozen=True):
    """An ack about the messages of an ephemeral receiver."""

    letters: Annotated[list[LetterReport], Meta(max_length=MAX_DURABLE_BATCH)] = []
    bookmarks: BookmarkMessage | None = None


class MovedSpan(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Messages that a node has received from ``from_node``."""

    from_node: WireNodeName
    span: DurableSpan
    options: DurableBatchOptions


class MovedSequence(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A received sequence up to the number ``last``. Its messages that are in no page have ended."""

    journal_id: _JournalId
    priority: WirePriority
    last: WireNumber
    # Each pair is (producer id, the number before that producer's first message).
    producers: Annotated[list[tuple[WireNumber, WireNumber]], Meta(max_length=MAX_DURABLE_BATCH)]
    spans: Annotated[list[MovedSpan], Meta(max_length=MAX_DURABLE_BATCH)] = []


class MoveStep(enum.IntEnum):
    """The purpose of an ``InboxMove``."""

    OFFER = 0
    FETCH = 1
    PAGE = 2
    STORED = 3
    DONE = 4
    IN_USE = 5  # The agent is registered on the asked node too, so nothing moves.


class InboxMove(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A step in moving an agent's received messages to another node of the same machine."""

    step: MoveStep
    to_agent: WireAgentId
    request_id: WireNumber = 0
    page_id: WireNumber = 0
    sequences: Annotated[list[MovedSequence], Meta(max_length=MAX_DURABLE_BATCH)] = []


class SiblingAck(LetterAck, frozen=True):
    """An ack about the nodes of one machine."""

    move: InboxMove | None = None
    # The receiver is asked to revive this stopped node of its machine.
    revive: WireNodeName | None = None


# A ``LateDecoder`` is built at its first use, which keeps the import fast.
_batch_decoder = LateDecoder(ForwardedBatch)
_ack_decoder = LateDecoder(DurableBatchAck)
_long_ack_decoder = LateDecoder(SiblingAck)
# An encoded ``DurableBatchAck`` starts with this byte, which is MessagePack's header for an array of its length.
# An ack of any other length is decoded as a ``SiblingAck``, which has more fields.
_PLAIN_ACK: Final = bytes([0x90 + len(DurableBatchAck.__struct_fields__)])


def encode_durable(batch_or_ack: DurableBatch | DurableBatchAck) -> bytes:
    return encode(batch_or_ack)


def decode_durable_batch(data: bytes) -> ForwardedBatch:
    """Decode the payload of a DURABLE_BATCH record. Raises only ``ProtocolViolation``."""
    try:
        batch = _batch_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_post", str(error)) from None
    if batch.recalled is not None:
        if len(batch.options) != len(batch.spans):
            raise ProtocolViolation("malformed_post", "a forwarded batch must have spans, each with its own options")
    elif not (batch.spans and batch.options and batch.options[0].at == 0):
        raise ProtocolViolation("malformed_post", "a batch must have spans, and options for the first of them")
    if sum(map(_checked_length, batch.spans)) > MAX_DURABLE_BATCH:
        raise ProtocolViolation("malformed_post", f"a batch has more than {MAX_DURABLE_BATCH} messages")
    return batch


def _checked_length(span: DurableSpan) -> int:
    count = len(span.payloads)
    if len(span.senders) != count:
        raise ProtocolViolation("malformed_post", f"a span has {count} payloads, but {len(span.senders)} senders")
    durable_id = span.message_id
    if not isinstance(durable_id, str):
        id_count = len(durable_id.given_ids)
        if id_count != count:
            raise ProtocolViolation("malformed_post", f"a span has {count} payloads, but {id_count} ids")
        durable_id = durable_id.durable_id
    if count > 1 and (span.first + count - 1 > MAX_NUMBER or not _is_countable(durable_id, count)):
        raise ProtocolViolation("malformed_post", "the numbers or ids of a span's messages cannot be counted upwards")
    return count


def _is_countable(message_id: str, count: int) -> bool:
    """Return whether ``count`` consecutive ids can be generated by incrementing ``message_id``.

    The id must end with a colon and a hexadecimal number. The last generated id must fit the length limit.
    """
    prefix, _, digits = message_id.rpartition(":")
    try:
        first = int(digits, 16)
    except ValueError:
        return False
    return message_id == f"{prefix}:{first:x}" and len(f"{prefix}:{first + count - 1:x}") <= MESSAGE_ID_BYTES


def decode_durable_ack(data: bytes) -> DurableBatchAck:
    """Decode the payload of a DURABLE_ACK record. Raises only ``ProtocolViolation``."""
    try:
        if data[:1] == _PLAIN_ACK:
            return _ack_decoder.decode(data)
        ack = _long_ack_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_post", str(error)) from None
    if ack.move is not None:
        for sequence in ack.move.sequences:
            _check_moved(ack.move.to_agent, sequence)
    return ack


def _check_moved(to_agent: int, sequence: MovedSequence) -> None:
    previous = 0
    for moved in sequence.spans:
        span = moved.span
        last = span.first + _checked_length(span) - 1
        is_of_sequence = span.to_agent == to_agent and span.priority == sequence.priority
        if not is_of_sequence or span.first <= previous or last > sequence.last:
            raise ProtocolViolation("malformed_post", "moved spans must be parts of their sequence, in order")
        previous = last
