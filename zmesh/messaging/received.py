"""Builds the ``ReceivedMessage`` objects that handlers get, from the records of a frame.

The functions return iterators, so a message is created only when its agent is ready for it.

A *record group* is consecutive records that share one header. ``first`` is the number of its first record. An
``Origin`` says where messages come from: one session of a node, with the prefix of their ids.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, count, repeat
from operator import add
from typing import Final

from zmesh.base.model import MessagePriority, MessageType
from zmesh.messaging.outbox import (
    Origin,
    ReceivedMessage,
)
from zmesh.messaging.protocol.frames import (
    BroadcastOptions,
    RecordGroup,
    RetainedMessage,
    TraceHeaders,
)
from zmesh.messaging.tracing import classes_header

# This table is indexed by the message type on the wire. A sealed (end-to-end encrypted) message adds the number of
# types to its type, so the table lists all types twice.
MESSAGE_TYPES = tuple(MessageType) * 2
PRIORITIES = tuple(MessagePriority)


def received_messages(
    record_group: RecordGroup, first: int, timestamp: int, origin: Origin
) -> Iterator[ReceivedMessage]:
    """Build the messages of a record group lazily.

    ``map`` over columns keeps the loop in C: 110 ns per message, instead of 170 ns with a generator.
    """
    message_type = MESSAGE_TYPES[record_group.message_type]
    priority = PRIORITIES[record_group.priority]
    payloads = record_group.payloads
    if len(payloads) == 1 and record_group.ids is None and record_group.timestamps is None:
        # A single message is built directly, which needs no iterator for each column.
        message = ReceivedMessage(
            record_group.from_agent,
            record_group.to_agent,
            payloads[0],
            message_type,
            timestamp,
            record_group.ttl_ms,
            priority,
            f"{origin.id_prefix}{first:x}",
            record_group.encoding,
            origin,
            first,
        )
        return iter((message,))
    return map(
        ReceivedMessage,
        repeat(record_group.from_agent),
        repeat(record_group.to_agent),
        payloads,
        repeat(message_type),
        record_group.timestamps or repeat(timestamp),
        repeat(record_group.ttl_ms),
        repeat(priority),
        record_group.ids or message_ids(origin.id_prefix, first, len(payloads)),
        repeat(record_group.encoding),
        repeat(origin),
        count(first),
    )


# The table has the last three hexadecimal digits of a message id, from "000" to "fff".
_LOW_COUNT: Final = 0x1000
_LOW_DIGITS: Final = [f"{number:03x}" for number in range(_LOW_COUNT)]


def message_ids(prefix: str, first: int, amount: int) -> Iterable[str]:
    """The ids of successive messages: the prefix, and the number in hexadecimal digits.

    The last three digits come from a table, because joining two strings is three times as fast as formatting a number.
    """
    high, low = divmod(first, _LOW_COUNT)
    if high:
        ids = map(add, repeat(f"{prefix}{high:x}"), _LOW_DIGITS[low : low + amount])
    else:
        # Small numbers have no leading zeros, so they cannot use the table.
        ids = map(add, repeat(prefix), [f"{number:x}" for number in range(low, min(low + amount, _LOW_COUNT))])
    # If the numbers run past the end of the table, the remaining ids need other leading digits.
    beyond = low + amount - _LOW_COUNT
    if beyond > 0:
        return chain(ids, message_ids(prefix, first + amount - beyond, beyond))
    return ids


def stream_messages(record_group: RecordGroup, first: int, timestamp: int, origin: Origin) -> Iterator[ReceivedMessage]:
    """The messages of a record group of stream requests, each with the offset at which its stream begins."""
    messages = received_messages(record_group, first, timestamp, origin)
    # In stream requests, the field ``correlations`` carries the offsets.
    for message, offset in zip(messages, record_group.correlations or (), strict=True):
        message._is_stream = True
        message._offset = offset
        yield message


def queued_messages(record_group: RecordGroup, first: int, timestamp: int, origin: Origin) -> Iterator[ReceivedMessage]:
    """Build the messages that a queue group delivers to one of its members.

    Each payload begins with a head: the group's name, a zero byte, one byte for the key's length, and the key.
    """
    from_agent = record_group.from_agent
    to_agent = record_group.to_agent
    priority = PRIORITIES[record_group.priority]
    message_type = MessageType.BROADCAST
    ids = message_ids(origin.id_prefix, first, len(record_group.payloads))
    head = b""
    group = ""
    key = ""
    for number, payload, message_id in zip(count(first), record_group.payloads, ids):
        # Most messages have the same head as the previous one, which need not be parsed again.
        if head and payload.startswith(head):
            content = payload[len(head) :]
        else:
            name, _, rest = payload.partition(b"\0")
            key_bytes = rest[0] if rest else 0
            group = name.decode("utf-8", "replace")
            key = rest[1 : 1 + key_bytes].decode("utf-8", "replace")
            head_bytes = len(name) + 2 + key_bytes
            content = payload[head_bytes:]
            # A truncated head leaves an empty content, and must not be matched against the next payload.
            head = payload[:head_bytes] if head_bytes <= len(payload) else b""
        yield ReceivedMessage(
            from_agent,
            to_agent,
            content,
            message_type,
            timestamp,
            0,  # no ttl
            priority,
            message_id,
            record_group.encoding,
            origin,
            number,
            _key=key,
            _group=group,
        )


def messages_with_options(messages: Iterable[ReceivedMessage], options: BroadcastOptions) -> Iterator[ReceivedMessage]:
    """The same messages, with the id, timestamp, type, priority and ttl that their sender chose."""
    for message in messages:
        message.message_id = options.message_id
        message.timestamp = options.timestamp
        message.ttl = options.ttl_ms
        message.message_type = MESSAGE_TYPES[options.message_type]
        message.priority = PRIORITIES[options.priority]
        yield message


def retained_messages(records: Iterable[RetainedMessage], origin: Origin) -> Iterator[ReceivedMessage]:
    """The messages that a publisher has retained."""
    for record in records:
        yield ReceivedMessage(
            record.from_agent,
            None,  # no particular receiver
            record.payload,
            MessageType.BROADCAST,
            record.timestamp,
            0,  # no ttl
            MessagePriority.NORMAL,
            f"{origin.id_prefix}{record.number:x}",
            record.encoding,
            origin,
            record.number,
            _key=record.key,
            _trace=classes_header(record.classes),
        )


def of_trace(messages: Iterable[ReceivedMessage], headers: TraceHeaders) -> Iterator[ReceivedMessage]:
    """The same messages, as parts of a trace."""
    for message in messages:
        message._trace = headers
        yield message


def of_own_traces(messages: Iterable[ReceivedMessage], parents: list[str]) -> Iterator[ReceivedMessage]:
    """The same messages, each in the trace of its ``traceparent``."""
    for message, parent in zip(messages, parents, strict=True):
        message._trace = {"traceparent": parent}
        yield message


def from_origin(messages: Iterable[ReceivedMessage], origin: Origin) -> Iterator[ReceivedMessage]:
    """The same messages, from another origin."""
    for message in messages:
        message._origin = origin
        yield message
