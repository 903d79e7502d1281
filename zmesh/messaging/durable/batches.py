"""Converts batches of durable messages into the spans that the inbox stores.

A *span* is a run of consecutive messages that share one header, and one row of the journal. A batch lists whole spans,
so neither side has to run code for each message.

An entry of ``batch.options`` applies from the span at the index ``at`` until the next entry. The ``after`` field of a
span is the number of the preceding message, by which the receiver detects a gap.

A *sealed* message is encrypted end to end, and has ``SEALED`` added to its message type. A span has an ``origin`` if
one node delivers it on behalf of another. Its *proof* is then the signature of that original sender. The proof
travels among the span's trace headers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from zmesh.messaging.durable.forwarding.proofs import has_proof
from zmesh.messaging.durable.headers import PROOF_HEADER, headers_for_handler, headers_from_peer
from zmesh.messaging.durable.locator import order_key_of
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.codec import (
    DurableBatch,
    DurableBatchOptions,
    DurableSpan,
    SpanIds,
)
from zmesh.messaging.protocol.durable.sender import RECORD_BYTES, SPAN_BYTES
from zmesh.messaging.protocol.frames import SEALED

MESSAGE_BYTES: Final = 64  # Each message counts this much against the inbox's limit, plus its payload.

# ``AgentLocator.may_send(node_id, from_agent, to_agent, group, is_sealed)`` has this signature.
# Only False is a refusal. None means that the policy cannot decide yet.
MaySend = Callable[[str, int, int, str, bool], bool | None]


def size_of(batch: DurableBatch) -> int:
    """How much of the inbox's limit a batch takes, if all of its messages are new."""
    payloads: list[bytes] = []
    for span in batch.spans:
        payloads += span.payloads
    return sum(map(len, payloads)) + MESSAGE_BYTES * len(payloads)


def wire_ids(stored: StoredSpan) -> str | SpanIds:
    """The value of ``DurableSpan.message_id`` for a span."""
    return stored.message_id if stored.given_ids is None else SpanIds(stored.message_id, stored.given_ids)


def spans_of(
    batch: DurableBatch,
    node_id: str,
    wall_ms: int,
    may_send: MaySend,
    concurrency_of: Callable[[int], int],
    *,
    is_own: bool = False,
) -> Iterator[tuple[StoredSpan, int]]:
    """Divide a batch into spans for storage. Each is yielded with its ``after`` number (see ``DurableSender``).

    Messages that were sent together differ only in their numbers, senders, ids and payloads. The mesh's policy either
    allows or refuses all messages of a span, so that refused messages can become dead letters at once.

    ``node_id`` has sent the batch, and ``is_own`` says whether that is this node itself.
    """
    options = batch.options[0]
    options_by_index = {entry.at: entry for entry in batch.options}
    for at, span in enumerate(batch.spans):
        options = options_by_index.get(at, options)
        stored = stored_span(batch, span, options, node_id, wall_ms, is_own=is_own)
        if stored.first == stored.last:
            yield stored, span.after
            continue
        ranges: Iterable[tuple[int, int]]
        if isinstance(order_key_of(stored), int) and concurrency_of(stored.to_agent) > 1:
            # The messages of one row are handled in order, so those that may run together need rows of their own.
            ranges = ((number, number) for number in range(stored.first, stored.last + 1))
        elif _may_share_row(stored, may_send):
            yield stored, span.after
            continue
        else:
            ranges = _row_ranges(stored, may_send)
        after = span.after
        for first, last in ranges:
            yield stored.part(first, last, span.payloads), after
            after = last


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
    durable_id = span.message_id
    given_ids = None
    if not isinstance(durable_id, str):
        given_ids = durable_id.given_ids
        durable_id = durable_id.durable_id
    return StoredSpan(
        span.to_agent,
        span.priority,
        span.first,
        span.first + len(span.payloads) - 1,
        # Copy the lists: the inbox shortens them, and in a batch to this node they belong to the outbox.
        span.senders.copy(),
        span.message_type,
        durable_id,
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
        given_ids=given_ids,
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


def _row_ranges(span: StoredSpan, may_send: MaySend) -> Iterator[tuple[int, int]]:
    """Split a span that cannot be stored whole. Yields the first and the last number of each row."""
    may_join = span.trace is None and not span.earlier_attempts
    is_sealed = span.message_type >= SEALED
    may_mix_senders = not (is_sealed or span.origin)

    def is_refused(sender: int) -> bool:
        return may_send(span.from_node, sender, span.to_agent, span.group, is_sealed) is False

    first = span.first
    row_sender = span.senders[0]
    row_bytes = 0
    for number, (sender, payload) in enumerate(zip(span.senders, span.payloads or (), strict=True), span.first):
        # Another sender may join a row only if the policy treats it like the row's first sender.
        is_sender_alike = sender == row_sender or (may_mix_senders and is_refused(sender) == is_refused(row_sender))
        joins_row = may_join and is_sender_alike and row_bytes + len(payload) <= SPAN_BYTES
        if number > first and not joins_row:
            yield first, number - 1
            first = number
            row_sender = sender
            row_bytes = 0
        row_bytes += len(payload) + RECORD_BYTES
    yield first, span.last
