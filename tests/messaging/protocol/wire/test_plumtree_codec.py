"""Payloads of TREE records: the vectors of its page, and what is refused."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.wire.ends import check_ends
from tests.support.wire.vectors import accepted, refused
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.trees.codec import LeaveTree, decode_tree, encode_tree
from zmesh.messaging.protocol.trees.plumtree import (
    Gone,
    Gossip,
    Graft,
    OriginPosition,
    Positions,
    PositionsKind,
    Prune,
    TreeMessage,
)

NUMBERS = st.integers(0, (1 << 63) - 1)
POSITIONS = st.integers(1, (1 << 63) - 1)
HOPS = st.integers(0, 1000)
NAMES = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", fullmatch=True)
MESSAGES = st.one_of(
    st.builds(
        Positions,
        st.sampled_from(PositionsKind),
        st.lists(st.builds(OriginPosition, NAMES, NUMBERS, POSITIONS, HOPS), max_size=5).map(tuple),
    ),
    st.builds(Graft, NAMES, NUMBERS, POSITIONS),
    st.builds(Prune, NAMES, NUMBERS),
    st.builds(Gone, NAMES, NUMBERS, POSITIONS),
    st.just(LeaveTree()),
)


VECTORS = accepted("08-broadcast-trees")
WRONG = refused("08-broadcast-trees")


def test_the_page_has_vectors() -> None:
    assert list(VECTORS) == ["gossip", "positions", "graft", "prune", "gone", "leave"]
    assert len(WRONG) == 13


@pytest.mark.parametrize("name", VECTORS)
def test_a_vector_is_made_again_by_both_codecs(name: str) -> None:
    data, meaning = VECTORS[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data
    assert encode_tree(decode_tree(data)) == data


def test_a_gossip_says_what_its_topic_frame_says() -> None:
    gossip = decode_tree(VECTORS["gossip"][0])
    assert isinstance(gossip, Gossip)
    frame = gossip.frame
    assert (frame.origin, frame.incarnation, frame.first, frame.count) == ("n1", 1700000000000, 1, 2)
    assert frame.size == len(frame.data.published)
    assert frame.data.topic_frame.record_groups[0].payloads == [b"hello", b""]


@given(MESSAGES)
def test_what_is_said_is_understood(message: TreeMessage | LeaveTree) -> None:
    assert decode_tree(encode_tree(message)) == message


@pytest.mark.parametrize("why", WRONG)
def test_what_must_be_refused_is(why: str) -> None:
    with pytest.raises(ProtocolViolation):
        decode_tree(WRONG[why][0])


@pytest.mark.parametrize("name", VECTORS)
def test_anything_less_is_refused_and_more_is_read(name: str) -> None:
    check_ends(decode_tree, *VECTORS[name])


@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    try:
        decode_tree(data)
    except ProtocolViolation as violation:
        assert violation.reason in ("malformed_tree", "malformed_frame", "wrong_version")  # noqa: PT017  # most bytes are none
