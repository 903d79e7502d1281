"""Retained pages: nothing that a peer can send raises anything but ``ProtocolViolation``."""

from __future__ import annotations

import contextlib

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.base.model import Encoding
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import RetainedMessage, RetainedPage, decode_retained, encode_retained

ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=20,
)
GOOD = [PROTOCOL_VERSION, 5, 2, 40, 44, [[40, 7, 7, "", b"a", 0, ""], [43, 8, 7, "x", b"b", 0, ""]]]


@given(ANYTHING)
def test_anything_is_read_or_refused(value: object) -> None:
    with contextlib.suppress(ProtocolViolation):
        decode_retained(msgpack.packb(value))


@given(st.integers(0, 5), ANYTHING)
def test_every_field_may_be_anything(index: int, value: object) -> None:
    with contextlib.suppress(ProtocolViolation):
        decode_retained(msgpack.packb([*GOOD[:index], value, *GOOD[index + 1 :]]))


@pytest.mark.parametrize("length", range(len(msgpack.packb(GOOD))))
def test_a_page_that_is_cut_is_refused(length: int) -> None:
    with pytest.raises(ProtocolViolation):
        decode_retained(msgpack.packb(GOOD)[:length])


@given(st.lists(st.tuples(st.text(max_size=5), st.binary(max_size=5)), max_size=5))
def test_a_page_comes_back_as_it_was(said: list[tuple[str, bytes]]) -> None:
    records = [
        RetainedMessage(40 + 2 * number, 9, 7, key, data, Encoding.BYTES, "") for number, (key, data) in enumerate(said)
    ]
    page = RetainedPage(PROTOCOL_VERSION, 5, 0, 40, 60, records)
    assert decode_retained(encode_retained(b"glab\0", page).removeprefix(b"rlab\0")) == page
