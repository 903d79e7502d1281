"""What agents have seen, as it travels with values and ahead of messages."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.errors import ProtocolViolation
from zmesh.state.causal_history import (
    CAUSES_BYTES,
    PART_BYTES,
    CausalPast,
    decode_causes,
    encode_causes,
    encode_causes_in_frames,
)

VECTORS = st.dictionaries(
    st.integers(0, 63), st.dictionaries(st.text("ab~1", min_size=1, max_size=9), st.integers(1, 1 << 62)), max_size=5
)


@given(VECTORS)
@settings(max_examples=40)
def test_what_was_seen_is_read(vectors: dict[int, dict[str, int]]) -> None:
    assert decode_causes(encode_causes(vectors)) == vectors


@given(st.lists(VECTORS, max_size=5))
@settings(max_examples=40)
def test_history_reports_and_encodes_each_change(changes: list[dict[int, dict[str, int]]]) -> None:
    past = CausalPast()
    for vectors in changes:
        version = past.version
        assert past.add(vectors) == past.since(version)
        assert decode_causes(past.encode()) == {shard: seen for shard, seen in past.vectors.items() if seen}


def test_a_hundred_and_fifty_nodes_that_write_everywhere_find_room_in_a_value() -> None:
    vectors = {shard: {f"node-{n}~0123abcd": 100 + n for n in range(150)} for shard in range(64)}
    assert len(encode_causes(vectors)) <= CAUSES_BYTES


@pytest.mark.computes
@pytest.mark.parametrize("shards", [1, 2, pytest.param(64, marks=pytest.mark.slow)])
def test_however_much_was_seen_goes_ahead_of_messages(shards: int) -> None:
    vectors = {shard: {f"node-{n}~0123abcd": 1 << 40 for n in range(5000)} for shard in range(shards)}
    parts = list(encode_causes_in_frames(vectors))
    seen = CausalPast()
    assert max(map(len, parts)) <= PART_BYTES
    for part in parts:
        seen.add(decode_causes(part))
    assert seen.vectors == vectors


@pytest.mark.parametrize("said", [{}, [["a"], {0: [[1, 1]]}], [["a"], {64: [[0, 1]]}], [["a"], {0: [[0, 0]]}], [["a"]]])
def test_what_is_none_is_refused(said: object) -> None:
    with pytest.raises(ProtocolViolation):
        decode_causes(msgspec.msgpack.encode(said))
