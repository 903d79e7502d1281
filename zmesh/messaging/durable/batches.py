"""Converts batches of durable messages between their two wire forms, and into the spans that the inbox stores.

A *span* is a run of consecutive messages that share one header, and one row of the journal. A batch has one of two
forms:

- ``batch.spans`` lists whole spans, so neither side has to run code for each message.
- ``batch.messages`` lists one *record* per message. Nodes without ``supports_durable_spans`` use only this form.

In both forms, an entry of ``batch.options`` applies from the list index ``at`` until the next entry. The ``after``
field of a span or record is the number of the preceding message, by which the receiver detects a gap.

A *sealed* message is encrypted end to end, and has ``SEALED`` added to its message type. A span has an ``origin`` if
one node delivers it on behalf of another. Its *proof* is then the signature of that original sender. The proof
travels among the span's trace headers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, repeat
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from zmesh.messaging.durable.forwarding.proofs import has_proof
from zmesh.messaging.durable.headers import PROOF_HEADER, headers_for_handler, headers_from_peer
from zmesh.messaging.durable.storage.rows import StoredSpan, consecutive_ids, part_of
from zmesh.messaging.durable.storage.sender_epochs import UNKNOWN
from zmesh.messaging.protocol.durable.codec import (
    DurableBatch,
    DurableBatchOptions,
    DurableRecord,
    DurableSpan,
    TracedDurableRecord,
)
from zmesh.messaging.protocol.durable.sender import RECORD_BYTES, SPAN_BYTES
from zmesh.messaging.protocol.frames import SEALED, trace_of

MESSAGE_BYTES: Final = 64  # Each message counts this much against the inbox's limit, plus its payload.
# The batches of earlier versions have no options. So the process that numbered their messages (``producer_id``) is
# unknown, and so is the lowest number that their sender still stores (``oldest``).
DEFAULT_OPTIONS: Final = DurableBatchOptions(at=0, producer_id=UNKNOWN, oldest=0)
_PAYLOAD: Final = attrgetter("payload")

# ``AgentLocator.may_send(node_id, from_agent, to_agent, group, is_sealed)`` has this signature.
# Only False is a refusal. None means that the policy cannot decide yet.
MaySend = Callable[[str, int, int, str, bool], bool | None]


def size_of(batch: DurableBatch) -> int:
    """How much of the inbox's limit a batch takes, if all of its messages are new."""
    payloads = list(map(_PAYLOAD, batch.messages))
    for span in batch.spans:
        payloads += span.payloads
    return sum(map(len, payloads)) + MESSAGE_BYTES * len(payloads)


def as_records(batch: DurableBatch) -> DurableBatch:
    """Convert a batch of spans into a batch with one record per message, which every version accepts."""
    records: list[DurableRecord] = []
    starts = []  # For each span, this has the index of its first record.
    for span in batch.spans:
        starts.append(len(records))
        numbers = range(span.first, span.first + len(span.payloads))
        records += map(  # ``map`` loops in C, which matters because this runs for every message.
            DurableRecord if span.trace is None else partial(TracedDurableRecord, trace=span.trace),
            repeat(span.to_agent),
            repeat(span.priority),
            numbers,
            chain((span.after,), numbers),  # Each record's ``after`` is the number of the previous one.
            span.senders,
            repeat(span.message_type),
            repeat(span.timestamp),
            repeat(span.ttl_ms),
            consecutive_ids(span.message_id, len(numbers)),
            span.payloads,
            repeat(span.group),
            repeat(span.is_reassignable),
        )
    options = [replace(entry, at=starts[entry.at]) for entry in batch.options]
    return DurableBatch(batch.journal_id, records, batch.producer_id, options)


def spans_of(
    batch: DurableBatch, node_id: str, wall_ms: int, may_send: MaySend, *, is_own: bool = False
) -> Iterator[tuple[StoredSpan, int]]:
    """Divide a batch into spans for storage. Each is yielded with its ``after`` number (see ``DurableSender``).

    Messages that were sent together differ only in their numbers, senders, ids and payloads. The mesh's policy either
    allows or refuses all messages of a span, so that refused messages can become dead letters at once.

    ``node_id`` has sent the batch, and ``is_own`` says whether that is this node itself.
    """
    if batch.messages:
        yield from _join_records(batch, node_id, wall_ms, may_send, is_own=is_own)
    options = DEFAULT_OPTIONS
    options_by_index = {entry.at: entry for entry in batch.options}
    for at, span in enumerate(batch.spans):
        options = options_by_index.get(at, options)
        stored = stored_span(batch, span, options, node_id, wall_ms, is_own=is_own)
        if stored.first == stored.last or _may_share_row(stored, may_send):
            yield stored, span.after
        else:
            # Take the span apart, and join its messages again as far as that is allowed.
            batch_of_this_span = replace(batch, spans=[span], options=[replace(options, at=0)])
            yield from _join_records(as_records(batch_of_this_span), node_id, wall_ms, may_send, is_own=is_own)


def stored_span(
    batch: DurableBatch, span: DurableSpan, options: DurableBatchOptions, node_id: str, wall_ms: int, *, is_own: bool
) -> StoredSpan:
    """Convert a span from the wire, which ``node_id`` has sent, into the form that the journal stores."""
    origin = options.origin
    claimed_origin = ""
    if origin and not is_own and PROOF_HEADER not in (span.trace or ()):
        claimed_origin = origin
        origin = node_id  # A peer needs a proof to send on behalf of another node. The caller checks that proof.
    headers = span.trace if is_own else headers_from_peer(span.trace, claimed_origin)
    return StoredSpan(
        span.to_agent,
        span.priority,
        span.first,
        span.first + len(span.payloads) - 1,
        # Copy the lists: the inbox shortens them, and in a batch to this node they belong to the outbox.
        span.senders.copy(),
        span.message_type,
        span.message_id,
        span.timestamp,
        wall_ms + span.ttl_ms if span.ttl_ms else 0,
        span.payloads.copy(),
        sum(map(len, span.payloads)),
        from_node=node_id,
        journal_id=batch.journal_id,
        trace=headers,
        group=span.group,
        is_reassignable=span.is_reassignable,
        producer_id=options.producer_id,
        oldest=options.oldest,
        target=options.target,
        pin=options.pin,
        earlier_attempts=options.attempts,
        is_poison_candidate=options.is_poison_candidate,
        origin=origin,
        encoding=options.encoding,
        may_defer_outcome=batch.may_defer_outcomes,
    )


def _may_share_row(span: StoredSpan, may_send: MaySend) -> bool:
    """Whether a received span of several messages can be stored whole."""
    # Trace headers and a count of attempts describe a single message. Internal headers cover a whole span.
    is_traced = headers_for_handler(span) is not None and not has_proof(span)
    if is_traced or span.earlier_attempts:
        return False
    size = span.payload_bytes + RECORD_BYTES * (span.last - span.first)
    if size > SPAN_BYTES:
        return False

    senders = span.senders
    has_one_sender = senders.count(senders[0]) == len(senders)
    if has_one_sender:
        return True
    is_sealed = span.message_type >= SEALED
    if is_sealed or span.origin:
        return False
    # The span has several senders. It stays whole only if the policy refuses all of them, or none.
    refused = [
        may_send(span.from_node, sender, span.to_agent, span.group, is_sealed) is False
        for sender in dict.fromkeys(senders)
    ]
    return all(refused) or not any(refused)


def _join_records(
    batch: DurableBatch, node_id: str, wall_ms: int, may_send: MaySend, *, is_own: bool
) -> Iterator[tuple[StoredSpan, int]]:
    """Join the records of a batch into spans. Yields (span, ``after`` number), like ``spans_of``.

    The first record that does not fit into a span begins the next one. For example, the records 1, 2, 3 and 5 with
    equal headers become the spans 1 to 3, and 5. This runs for every message, so its checks are inlined.
    """
    records = batch.messages
    record_count = len(records)
    options = DEFAULT_OPTIONS
    options_by_index = {entry.at: entry for entry in batch.options}
    at = 0
    while at < record_count:
        first = records[at]
        options = options_by_index.get(at, options)
        span = stored_span(batch, _as_span(first), options, node_id, wall_ms, is_own=is_own)
        is_sealed = first.message_type >= SEALED
        is_first_sender_refused = (
            may_send(span.sender_node, first.from_agent, span.to_agent, span.group, is_sealed) is False
        )
        ids = [first.message_id]
        room_bytes = SPAN_BYTES - len(first.payload) - RECORD_BYTES
        at += 1

        # Extend the span with the following records, at most until the options change.
        while at < record_count and at not in options_by_index:
            record = records[at]
            is_next = record.after == span.last and record.number == span.last + 1
            if not is_next or len(record.payload) > room_bytes:
                break
            has_same_header = (
                record.to_agent == first.to_agent
                and record.timestamp == first.timestamp
                and record.ttl_ms == first.ttl_ms
                and record.priority == first.priority
                and record.message_type == first.message_type
                and trace_of(record) is None
                and span.trace is None
                and record.group == first.group
                and record.is_reassignable == first.is_reassignable
            )
            if not has_same_header:
                break
            # Another sender may join only an ordinary span, and only if the policy treats it like the first sender.
            if record.from_agent != span.senders[-1]:
                if is_sealed or span.origin:
                    break
                is_sender_refused = may_send(node_id, record.from_agent, span.to_agent, span.group, is_sealed) is False
                if is_sender_refused != is_first_sender_refused:
                    break

            span.last = record.number
            span.senders.append(record.from_agent)
            span.payloads.append(record.payload)  # type: ignore[union-attr]  # the span was made with a list
            ids.append(record.message_id)
            room_bytes -= len(record.payload) + RECORD_BYTES
            at += 1
        yield from _split_unless_ids_are_consecutive(span, ids, first.after)


def _split_unless_ids_are_consecutive(
    span: StoredSpan, ids: list[str], span_after: int
) -> Iterator[tuple[StoredSpan, int]]:
    """Yield the span whole if its messages have consecutive ids, and otherwise one span per message.

    Messages that were reassigned from another agent may not have consecutive ids. A span with earlier delivery attempts
    is always split, because attempts are counted for each message.
    """
    payloads = span.payloads or []
    span.payload_bytes = sum(map(len, payloads))
    if len(ids) == 1 or (not span.earlier_attempts and span.has_ids(ids)):
        yield span, span_after
        return
    for number, message_id in enumerate(ids, span.first):
        span.message_id = message_id
        yield part_of(span, number, message_id), span_after
        span_after = number


def _as_span(record: DurableRecord) -> DurableSpan:
    return DurableSpan(
        record.to_agent,
        record.priority,
        record.number,
        record.after,
        [record.from_agent],
        record.message_type,
        record.timestamp,
        record.ttl_ms,
        record.message_id,
        [record.payload],
        record.group,
        record.is_reassignable,
        trace_of(record),
    )
