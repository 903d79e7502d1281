"""Notices of recent writes: the vectors of their page."""

from __future__ import annotations

import msgpack
import pytest

from tests.support.wire.vectors import accepted, refused
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.notice_codec import decode_notice_message, decode_stored_notices, encode_notices, hash_key

PAGE = "12-shared-state"
DECODERS = {"message": decode_notice_message, "stored": decode_stored_notices}


@pytest.mark.parametrize(("kind", "count"), [("message", 4), ("stored", 1)])
def test_vectors_are_decoded_and_encoded(kind: str, count: int) -> None:
    vectors = accepted(PAGE, kind)
    assert len(vectors) == count
    for data, value in vectors.values():
        assert msgpack.unpackb(data) == value
        assert encode_notices(DECODERS[kind](data)) == data


def test_fields_and_hash_of_a_notice() -> None:
    data, _ = accepted(PAGE)["announce"]
    (writer,) = decode_notice_message(data).writers
    notice = writer.notices[0]
    assert (writer.node, writer.replica_id) == ("n1", "n1~0a1b2c3d")
    assert (notice.shard, notice.key_hash, notice.counter, notice.life_ms) == (22, hash_key("color"), 3, 29_990)


@pytest.mark.parametrize("kind", DECODERS)
def test_malformed_vectors_are_refused(kind: str) -> None:
    vectors = refused(PAGE, kind)
    assert vectors
    for data, reason in vectors.values():
        with pytest.raises(ProtocolViolation) as caught:
            DECODERS[kind](data)
        assert caught.value.reason == reason
