"""Control frames that are cut, lengthened, flipped, too large, or nonsense: ``ProtocolViolation`` and nothing else."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.registry.protocol.wire.test_control_vectors import FRAMES
from tests.registry.protocol.wire.test_control_vectors import RECORD as RECORD_NAME
from zmesh.base.limits import MAX_INTRODUCTION_BYTES
from zmesh.base.records import MAX_RECORD_BYTES, AgentRecord, Contact, NodeRecord
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ConfigurationError, MessageTooLarge, ProtocolViolation
from zmesh.registry.protocol.codec import (
    check_agent,
    decode_handshake,
    decode_record,
    encode_handshake,
    encode_record,
)
from zmesh.registry.protocol.handshake import HandshakeRequest, Rejection

RECORD = NodeRecord("desk", 5, 1, b"c", "m", ("10.0.0.5",), 7650, 7651, 7652, 7653)
VERSION = bytes([PROTOCOL_VERSION])
Decoder = Callable[[bytes], object]


def decoder_of(name: str) -> Decoder:
    return decode_record if name == RECORD_NAME else decode_handshake


def violation(decode: Decoder, data: bytes) -> str:
    with pytest.raises(ProtocolViolation) as caught:
        decode(data)
    return caught.value.reason


def frame(*fields: Any, first: bytes = b"\x01") -> bytes:
    return first + bytes(msgpack.packb(fields))


@pytest.mark.parametrize("name", FRAMES)
def test_cut_anywhere(name: str) -> None:
    decode = decoder_of(name)
    data = FRAMES[name]
    for length in range(len(data)):
        assert violation(decode, data[:length]) == ("wrong_version" if length == 0 else "malformed_frame")


@pytest.mark.parametrize("name", FRAMES)
def test_trailing_bytes(name: str) -> None:
    for tail in (b"\0", b"\xc0", FRAMES[name]):
        assert violation(decoder_of(name), FRAMES[name] + tail) == "malformed_frame"


@pytest.mark.parametrize("name", ["introduction-request", "rejection-version"])
def test_fields_that_another_version_appends_do_not_hide_a_mismatch(name: str) -> None:
    fields = msgpack.unpackb(FRAMES[name][1:])
    assert decode_handshake(frame(*fields, 17, {"new": [1, 2]})) == decode_handshake(FRAMES[name])


@pytest.mark.parametrize("more", [[0], [1 << 16], [1, [["", "queue"]]], [1, [["group"]]], [1, [["group", "q", "r"]]]])
def test_a_weight_or_a_queue_that_cannot_be_is_refused(more: list[Any]) -> None:
    fields = msgpack.unpackb(FRAMES[RECORD_NAME][1:])
    fields[NodeRecord.__struct_fields__.index("agents")][0][4:] = more
    assert violation(decode_record, frame(*fields, first=VERSION)) == "malformed_frame"


@pytest.mark.parametrize("name", FRAMES)
def test_every_bit_flipped(name: str) -> None:
    decode = decoder_of(name)
    data = FRAMES[name]
    for bit in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        decode_or_violation(decode, bytes(flipped))


def decode_or_violation(decode: Decoder, data: bytes) -> None:
    reason = ""
    try:
        decode(data)
    except ProtocolViolation as refused:
        reason = refused.reason
    assert reason in ("", "malformed_frame", "wrong_version", "oversize_frame")


@given(st.binary(max_size=300))
def test_garbage(data: bytes) -> None:
    for decode in (decode_record, decode_handshake):
        decode_or_violation(decode, data)
        decode_or_violation(decode, b"\x01" + data)
        decode_or_violation(decode, VERSION + data)


@given(st.sampled_from(sorted(FRAMES)), st.randoms(use_true_random=False))
def test_spliced(name: str, chance: random.Random) -> None:
    data = bytearray(FRAMES[name])
    for _ in range(chance.randint(1, 4)):
        start = chance.randint(0, len(data))
        data[start : start + chance.randint(0, 4)] = chance.randbytes(chance.randint(0, 4))
    decode_or_violation(decoder_of(name), bytes(data))


def test_every_other_version_is_refused() -> None:
    for version in range(256):
        if version != 1:
            assert violation(decode_handshake, bytes([version]) + FRAMES["introduction-request"][1:]) == "wrong_version"
        if version != PROTOCOL_VERSION:
            assert violation(decode_record, bytes([version]) + FRAMES[RECORD_NAME][1:]) == "wrong_version"


def test_what_is_something_else() -> None:
    assert violation(decode_record, VERSION + FRAMES["introduction-request"][1:]) == "malformed_frame"
    assert violation(decode_handshake, b"\x01" + FRAMES[RECORD_NAME][1:]) == "malformed_frame"
    assert violation(decode_handshake, frame(99, 1)) == "malformed_frame"


def test_nesting_does_not_end_the_process() -> None:
    for decode, first in ((decode_record, VERSION), (decode_handshake, b"\x01")):
        assert violation(decode, first + b"\x91" * 16_000) == "malformed_frame"
    nested = FRAMES[RECORD_NAME][:-1] + b"\x91" * 100_000 + b"\xc0"
    assert violation(decode_record, nested) == "malformed_frame"


def test_oversize_frames_are_neither_read_nor_made() -> None:
    assert violation(decode_record, VERSION + bytes(MAX_RECORD_BYTES)) == "oversize_frame"
    assert violation(decode_handshake, b"\x01" + bytes(MAX_INTRODUCTION_BYTES)) == "oversize_frame"
    agents = tuple(AgentRecord(number, (), {"text": "x" * 60_000}) for number in range(200))
    with pytest.raises(MessageTooLarge, match="exceeds the limit"):
        encode_record(replace(RECORD, agents=agents))
    with pytest.raises(MessageTooLarge, match="exceeds the limit"):
        encode_handshake(Rejection("no", "x" * 20_000))


BAD_CONTACTS = [
    Contact("", 1, ("h",), 7650, ""),
    Contact("desk\n", 1, ("h",), 7650, ""),
    Contact("a b", 1, ("h",), 7650, ""),
    Contact("x" * 64, 1, ("h",), 7650, ""),
    Contact("desk", -1, ("h",), 7650, ""),
    Contact("desk", 1 << 63, ("h",), 7650, ""),
    Contact("desk", 1, ("10.0.0.1;10.0.0.2",), 7650, ""),
    Contact("desk", 1, ("*",), 7650, ""),
    Contact("desk", 1, ("h\n",), 7650, ""),
    Contact("desk", 1, ("",), 7650, ""),
    Contact("desk", 1, ("h",) * 17, 7650, ""),
    Contact("desk", 1, ("h",), 0, ""),
    Contact("desk", 1, ("h",), 65536, ""),
    Contact("desk", 1, ("h",), 7650, "m" * 65),
]


@pytest.mark.parametrize("contact", BAD_CONTACTS, ids=repr)
def test_a_contact_that_breaks_a_limit(contact: Contact) -> None:
    hello = HandshakeRequest((2,), "mesh", b"", contact)
    assert violation(decode_handshake, encode_handshake(hello)) == "malformed_frame"


def test_limits_of_records_and_messages() -> None:
    twice = replace(RECORD, agents=(AgentRecord(1), AgentRecord(1)))
    assert violation(decode_record, encode_record(twice)) == "malformed_frame"
    many = replace(RECORD, agents=tuple(AgentRecord(number) for number in range(10_001)))
    assert violation(decode_record, encode_record(many)) == "malformed_frame"
    chain = replace(RECORD, certificate=bytes(4097))
    assert violation(decode_record, encode_record(chain)) == "malformed_frame"
    for incarnation, expected in ((-1, False), ((1 << 63) - 1, True), (1 << 63, False)):
        data = encode_record(replace(RECORD, incarnation=incarnation))
        if expected:
            assert decode_record(data).incarnation == incarnation
        else:
            assert violation(decode_record, data) == "malformed_frame"
    assert violation(decode_handshake, frame(18, "Not A Word", "")) == "malformed_frame"


def test_the_largest_record_passes() -> None:
    agents = tuple(AgentRecord(number, ("echo", "summarize"), {"model": "x" * 100}) for number in range(10_000))
    record = replace(RECORD, agents=agents)
    assert decode_record(encode_record(record)) == record


def test_agents_are_checked_before_they_are_announced() -> None:
    check_agent(AgentRecord((1 << 64) - 1, ("echo",), {"key": "value"}))
    for agent in (AgentRecord(1, ("x" * 257,)), AgentRecord(-1), AgentRecord(1 << 64), AgentRecord(1, ("\ud800",))):
        with pytest.raises(ConfigurationError, match=r"cannot announce agent -?\d+ to peers"):
            check_agent(agent)
    with pytest.raises(ConfigurationError, match="cannot announce agent"):
        check_agent(AgentRecord(1, (), {"k": "x" * 70_000}))
