"""Payloads of DURABLE_BATCH and DURABLE_ACK records: the vectors of its page, and what is refused."""

from __future__ import annotations

import msgpack
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.support.wire.sent import batch_as_sent
from tests.support.wire.vectors import accepted
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.durable.codec import (
    DurableBatch,
    DurableBatchAck,
    DurableBatchOptions,
    DurableOutcome,
    DurableSpan,
    ForwardedBatch,
    InboxMove,
    MovedSequence,
    MovedSpan,
    MoveStep,
    SequencePosition,
    SiblingAck,
    SpanIds,
    decode_durable_ack,
    decode_durable_batch,
    encode_durable,
)

JOURNAL = bytes(range(16))
DECODERS = {
    "post": decode_durable_batch,
    "note": decode_durable_ack,
    "spans": decode_durable_batch,
    "pinned": decode_durable_batch,
    "given ids": decode_durable_batch,
    "outcomes": decode_durable_ack,
    "bookmark": decode_durable_ack,
    "move": decode_durable_ack,
    "revive": decode_durable_ack,
}
SPAN = DurableSpan(9, 1, 15, 0, [7, 8], 1, 0, 0, "a:f", [b"one", b"two"])
BATCH = DurableBatch(JOURNAL, 77, [DurableBatchOptions(0, 77, 0)], [SPAN])

NUMBERS = st.integers(1, (1 << 63) - 1)
AGENTS = st.integers(0, (1 << 64) - 1)
IDS = st.text(st.characters(codec="utf-8"), max_size=200)
SPANS = st.builds(
    DurableSpan,
    AGENTS,
    st.integers(0, 3),
    NUMBERS,
    st.integers(0, (1 << 63) - 1),
    st.lists(AGENTS, min_size=1, max_size=1),
    st.integers(0, 5),
    st.integers(-(1 << 63), (1 << 63) - 1),
    st.integers(0, (1 << 32) - 1),
    IDS | st.builds(SpanIds, IDS, st.lists(IDS.filter(bool), min_size=1, max_size=1)),
    st.lists(st.binary(max_size=100), min_size=1, max_size=1),
)
STREAMS = st.lists(st.builds(SequencePosition, AGENTS, st.integers(0, 3), st.integers(0, (1 << 63) - 1)), max_size=4)


VECTORS = accepted("07-durable")


def test_the_page_has_its_vectors() -> None:
    assert VECTORS.keys() == DECODERS.keys()


@pytest.mark.parametrize("name", DECODERS)
def test_vectors(name: str) -> None:
    data, meaning = VECTORS[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data
    said = DECODERS[name](data)
    said = batch_as_sent(said) if isinstance(said, DurableBatch) else said
    assert msgpack.unpackb(msgpack.packb(msgspec.to_builtins(said, builtin_types=(bytes,)))) == meaning
    assert encode_durable(said) == data


@given(st.lists(SPANS, min_size=1, max_size=5))
def test_every_batch_comes_back(spans: list[DurableSpan]) -> None:
    batch = replace(BATCH, spans=spans)
    assert batch_as_sent(decode_durable_batch(encode_durable(batch))) == batch


@given(STREAMS, STREAMS, st.lists(st.builds(DurableOutcome, AGENTS, st.integers(0, 3), NUMBERS, st.just("handled"))))
def test_every_control_message_comes_back(
    kept: list[SequencePosition], gaps: list[SequencePosition], handled: list[DurableOutcome]
) -> None:
    ack = DurableBatchAck(JOURNAL, kept, gaps, handled)
    assert decode_durable_ack(encode_durable(ack)) == ack


@pytest.mark.parametrize(
    "wrong",
    [
        replace(BATCH, journal_id=b"short"),
        replace(BATCH, spans=[]),
        replace(BATCH, spans=[SPAN] * 2049),
        replace(BATCH, options=[]),
        replace(BATCH, options=[DurableBatchOptions(1, 77, 0)]),
        *(
            replace(BATCH, spans=[replace(SPAN, **wrong)])
            for wrong in (
                {"senders": [7]},
                {"senders": [], "payloads": []},
                {"first": (1 << 63) - 1},
                {"first": 0},
                {"after": -1},
                {"priority": 4},
                {"message_type": 12},
                {"ttl_ms": 1 << 32},
                {"senders": [7], "payloads": [b""], "message_id": "x" * 201},
                *({"message_id": wrong} for wrong in ("f", "a:g", "a:0f", "x" * 198 + ":f")),
                {"message_id": SpanIds("f", ["a", "b"])},
                *({"message_id": SpanIds("a:1", wrong)} for wrong in ([], ["a"], ["a", ""], ["a", "x" * 201])),
            )
        ),
    ],
)
def test_what_breaks_a_limit_is_refused(wrong: DurableBatch) -> None:
    with pytest.raises(ProtocolViolation, match=r"."):
        decode_durable_batch(encode_durable(wrong))


@given(st.binary(max_size=200))
def test_no_bytes_raise_anything_else(data: bytes) -> None:
    for decode in DECODERS.values():
        try:
            decode(data)
        except ProtocolViolation as violation:
            assert violation.reason == "malformed_post"  # noqa: PT017  # most bytes are none, and some are


def test_forwarded_batch_has_options_for_each_span_and_may_only_recall() -> None:
    recall = ForwardedBatch(JOURNAL, 77, recalled=["4d:0"])
    assert msgpack.unpackb(encode_durable(recall)) == [JOURNAL, 77, [], [], False, ["4d:0"]]
    assert decode_durable_batch(encode_durable(recall)).recalled == ["4d:0"]
    batch = replace(recall, spans=[SPAN], options=[DurableBatchOptions(0, 77, 0)], recalled=[])
    assert decode_durable_batch(encode_durable(batch)).spans == [SPAN]
    with pytest.raises(ProtocolViolation, match="its own options"):
        decode_durable_batch(encode_durable(replace(batch, options=[])))


@pytest.mark.parametrize(
    "spans", [[SPAN, SPAN], [replace(SPAN, first=16)], [replace(SPAN, to_agent=8)], [replace(SPAN, priority=2)]]
)
def test_moved_spans_must_be_ordered_parts_of_their_sequence(spans: list[DurableSpan]) -> None:
    moved = [MovedSpan("lamp", span, DurableBatchOptions(0, 0, 0)) for span in spans]
    move = InboxMove(MoveStep.PAGE, 9, sequences=[MovedSequence(JOURNAL, 1, 16, [], moved)])
    with pytest.raises(ProtocolViolation, match="parts of their sequence"):
        decode_durable_ack(encode_durable(SiblingAck(JOURNAL, move=move)))
