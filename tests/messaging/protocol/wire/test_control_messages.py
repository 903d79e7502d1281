"""The control messages of docs/spec/03-data-plane.md, section 11, and their vectors. Anything else is refused."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.wire.vectors import accepted
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.control_codec import CONTROL_TYPES, decode_control
from zmesh.messaging.protocol.frames import encode

CONTROLS = accepted("03-data-plane", of="node note")


def test_there_is_a_vector_of_each_kind() -> None:
    assert {meaning[0] for _, meaning in CONTROLS.values()} == set(range(len(CONTROL_TYPES)))


@pytest.mark.parametrize("name", CONTROLS)
def test_a_control_message_is_what_the_page_says(name: str) -> None:
    data, meaning = CONTROLS[name]
    assert msgpack.unpackb(data) == meaning
    control = decode_control(data)
    assert type(control).__struct_config__.tag == meaning[0]
    assert encode(control) == data


def test_further_elements_are_ignored() -> None:
    assert decode_control(msgpack.packb([0, 5, 0, "later"])) == decode_control(msgpack.packb([0, 5]))


WRONG: list[Any] = [
    [],
    [15, 5],
    [14, [["", 9, "", True, True]], True],
    [12, 5, {"messages_sent": -1}, {}, {}],
    [8, 1, "0F" * 16, 1, "a0" * 32],
    [10, 1, [b""] * 13],
    [0],
    [0, -1],
    [0, 1 << 63],
    [0, "5"],
    [1, 5, "x" * 41, ""],
    [1, 5, "handled", "x" * 501],
    [2, 5, 0, "overflow", ""],
    [3, -1, 1, None],
    [3, 9, 4, None],
    [4, 1, ""],
    [4, 1, "x" * 401],
    [5, 1, "failed", "expired", 1 << 63, ""],
    {"0": 5},
    5,
]


@pytest.mark.parametrize("wrong", WRONG)
def test_anything_else_is_refused(wrong: Any) -> None:
    with pytest.raises(ProtocolViolation) as refused:
        decode_control(msgpack.packb(wrong))
    assert refused.value.reason == "malformed_note"


@given(st.binary(max_size=60))
def test_no_bytes_raise_anything_else(data: bytes) -> None:
    try:
        control = decode_control(data)
    except ProtocolViolation:
        return
    assert decode_control(encode(control)) == control
