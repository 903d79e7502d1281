"""Payloads of anti-entropy: the vectors of its page, what is refused, how large messages are."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.wire.ends import check_ends
from tests.support.wire.vectors import accepted, refused
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings
from zmesh.state.protocol.anti_entropy.pages import context_bytes, cut, item_bytes, pack
from zmesh.state.protocol.anti_entropy_codec import (
    decode_anti_entropy,
    decode_context,
    decode_items,
    encode_anti_entropy,
    encode_context,
    encode_items,
)
from zmesh.state.protocol.anti_entropy_messages import (
    Ack,
    Cursor,
    Digest,
    KeepCopy,
    KeyListing,
    Message,
    Observe,
    ObserveSome,
    PageRequest,
    Push,
    QuorumRefusal,
    ReadAnswer,
    ReadRequest,
    ReplicaIdTransfer,
    ShardDigest,
    ShardPage,
    Unobserve,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import BucketHashes, CrdtItem, ItemKind, KeyDelta, bucket_of, shard_of

HASHES = re.compile(r"^\| `(\w+)` \| (\d+) \| (\d+) \| ([0-9a-f]{16}) \|$", re.MULTILINE)
LIMIT_BYTES = 256 * 1024
PIECE_BYTES = AntiEntropySettings().piece_bytes

NUMBERS = st.integers(0, (1 << 63) - 1)
REPLICAS = st.text("abn~.", min_size=1, max_size=104)
DOTS = st.builds(Dot, REPLICAS, st.integers(1, (1 << 63) - 1))
KEYS = st.text(min_size=1, max_size=512)
ITEMS = st.builds(
    CrdtItem,
    DOTS,
    st.sampled_from(ItemKind),
    st.binary(max_size=100),
    st.binary(max_size=1000) | st.integers(-(1 << 63) + 1, (1 << 63) - 1),
    NUMBERS,
    NUMBERS,
    NUMBERS,
    st.lists(DOTS, max_size=3).map(tuple),
)
ITEM_LISTS = st.lists(ITEMS, max_size=4).map(tuple)
SPANS = st.tuples(st.integers(1, 99), st.integers(0, 9)).map(lambda span: (span[0], sum(span)))
CONTEXTS = st.builds(
    CausalContext,
    st.dictionaries(REPLICAS, st.integers(1, 50), max_size=3),
    st.dictionaries(REPLICAS, st.lists(SPANS, min_size=1, max_size=4), max_size=3),
)
SHARDS = st.integers(0, 63)
HASH = st.integers(0, (1 << 64) - 1)
CURSORS = st.none() | st.builds(Cursor, SHARDS, KEYS, DOTS)
DOT_LISTS = st.lists(DOTS, max_size=4).map(tuple)
DELTAS = st.lists(st.builds(KeyDelta, KEYS, ITEM_LISTS, DOT_LISTS), max_size=4).map(tuple)
REQUEST_IDS = st.lists(NUMBERS, max_size=3).map(tuple)
MESSAGES = st.one_of(
    st.builds(Digest, NUMBERS, st.lists(st.builds(ShardDigest, SHARDS, CONTEXTS, HASH)).map(tuple), st.booleans()),
    st.builds(PageRequest, SHARDS, CONTEXTS, st.lists(HASH, min_size=64, max_size=64).map(tuple), CURSORS),
    st.builds(
        ShardPage,
        SHARDS,
        HASH,
        CONTEXTS,
        st.lists(SHARDS, max_size=3).map(tuple),
        st.lists(st.builds(KeyListing, KEYS, ITEM_LISTS, DOT_LISTS), max_size=3).map(tuple),
        CURSORS,
        CURSORS,
    ),
    st.builds(Push, SHARDS, DELTAS, NUMBERS, REQUEST_IDS),
    st.builds(Ack, REQUEST_IDS, NUMBERS),
    st.builds(ReadRequest, NUMBERS, NUMBERS, SHARDS, KEYS),
    st.builds(ReadAnswer, NUMBERS, NUMBERS, SHARDS, KEYS, ITEM_LISTS, CONTEXTS),
    st.builds(QuorumRefusal, REQUEST_IDS, NUMBERS),
    st.builds(Observe, SHARDS, st.booleans()),
    st.builds(ObserveSome, SHARDS, st.booleans(), st.lists(HASH, max_size=3).map(tuple)),
    st.builds(Unobserve, SHARDS),
    st.builds(ReplicaIdTransfer, SHARDS, DOTS),
    st.builds(KeepCopy, SHARDS),
)


VECTORS = accepted("10-anti-entropy", "message")
WRONG = refused("10-anti-entropy")


def test_the_page_has_a_vector_for_each_message() -> None:
    names = "digest page_request page push ack read answer refusal observe unobserve transfer keep observe_some"
    assert " ".join(VECTORS) == f"{names} patched_push resend reads unchanged"
    assert len(WRONG) == 10


@pytest.mark.parametrize("name", VECTORS)
def test_a_vector_is_made_again_by_both_codecs(name: str) -> None:
    data, meaning = VECTORS[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data
    assert encode_anti_entropy(decode_anti_entropy(data)) == data


def test_keys_and_hashes_are_as_the_page_says() -> None:
    page = (Path(__file__).parents[4] / "docs" / "spec" / "10-anti-entropy.md").read_text(encoding="utf-8")
    found = HASHES.findall(page)
    assert len(found) == 2
    for key, shard, bucket, total in found:
        hashes = BucketHashes()
        hashes.update(key, [Dot("n1~0a1b2c3d", 3)], ())
        assert (shard_of(key), bucket_of(key), hashes.root_hash()) == (int(shard), int(bucket), int(total, 16))
        assert hashes.buckets()[int(bucket)] == int(total, 16)


@given(MESSAGES)
@settings(max_examples=40)
def test_a_message_comes_back_from_its_bytes(message: Message) -> None:
    assert decode_anti_entropy(encode_anti_entropy(message)) == message


@given(ITEM_LISTS, CONTEXTS, NUMBERS)
@settings(max_examples=40)
def test_rows_and_contexts_come_back_from_a_disk(items: Any, context: CausalContext, used: int) -> None:
    assert decode_items(encode_items(items)) == items
    assert decode_context(encode_context(context, used)) == (context, used)


@pytest.mark.parametrize("why", WRONG)
def test_what_the_page_refuses_is_refused(why: str) -> None:
    with pytest.raises(ProtocolViolation):
        decode_anti_entropy(WRONG[why][0])


@pytest.mark.parametrize("name", VECTORS)
def test_a_shorter_message_is_refused_and_later_elements_are_skipped(name: str) -> None:
    check_ends(decode_anti_entropy, *VECTORS[name])


@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    for decode in (decode_anti_entropy, decode_items, decode_context):
        try:
            decode(data)
        except ProtocolViolation as violation:
            assert violation.reason == "malformed_anti_entropy"  # noqa: PT017  # most bytes are none


# -- sizes, which the core estimates without encoding ------------------------------------------------------------------


@given(ITEMS, CONTEXTS)
@settings(max_examples=40)
def test_nothing_is_larger_than_estimated(item: CrdtItem, context: CausalContext) -> None:
    assert len(encode_items([item])) <= item_bytes(item)
    assert len(encode_context(context, 0)) <= context_bytes(context) + 10


def test_messages_stay_below_their_limit() -> None:
    """A thousand values of 5 KiB, one of 1 MiB, and a removal of 50,000 dots."""
    replica = "n" * 100

    def item(counter: int, size: int) -> CrdtItem:
        return CrdtItem(Dot(replica, counter), ItemKind.REGISTER, b"", bytes(size), 0, 0, 0, ())

    values = [KeyDelta(f"k{n}", (item(n, 5000),), ()) for n in range(1, 1000)]
    large = KeyDelta("large", (item(1000, 1 << 20),), (Dot(replica, 1),))
    long = KeyDelta("long", (), tuple(Dot(replica, n) for n in range(2000, 52_000)))
    pieces = list(cut((*values, large, long), PIECE_BYTES))
    sizes = [len(encode_anti_entropy(Push(1, piece, 1, ()))) for piece in pieces]
    assert [size for size in sizes if size > LIMIT_BYTES] == [max(sizes)]
    assert len(pieces) < 2 * sum(sizes) / PIECE_BYTES
    told = [(change.key, *change.added, *change.removed) for piece in pieces for change in piece]
    assert sum(len(change) - 1 for change in told) == 999 + 2 + 50_000


def test_digests_are_cut_too() -> None:
    context = CausalContext({f"{n:0100}": 1 for n in range(1000)})
    pieces = list(pack((ShardDigest(shard, context, 1) for shard in range(64)), PIECE_BYTES))
    assert [digest.shard for piece in pieces for digest in piece] == list(range(64))
    assert max(len(encode_anti_entropy(Digest(1, piece, False))) for piece in pieces) <= LIMIT_BYTES
