"""The vectors of the messages about retained values (docs/spec/05-broadcast.md)."""

from __future__ import annotations

import msgpack
import pytest

from tests.support.wire.vectors import accepted, refused
from zmesh.errors import ProtocolViolation
from zmesh.topics.retained.messages import decode_message, encode


def test_messages_are_read_and_written_as_specified():
    vectors = accepted("05-broadcast", of="retained service")
    assert len(vectors) == 5
    for data, meaning in vectors.values():
        assert msgpack.packb(meaning) == data == encode(decode_message(data))
    (value,) = decode_message(vectors["retained-write"][0]).values
    assert (value.key, value.number, value.ordered_at_us, value.ttl_ms) == ("night", 40, 1700000001005250, 60000)


def test_malformed_message_is_refused():
    ((data, _),) = refused("05-broadcast", of="retained service").values()
    with pytest.raises(ProtocolViolation):
        decode_message(data)
