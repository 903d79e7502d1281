"""The payloads of CREDIT, PROGRESS and WATCH records: what they say comes back, and nothing else is believed."""

from __future__ import annotations

from collections.abc import Callable

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.base.limits import MAX_NUMBER, MAX_PROGRESS_CHARS, MAX_TTL_MS
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import (
    Credit,
    Progress,
    decode_credit,
    decode_progress,
    decode_watch,
    encode_credit,
    encode_progress,
    encode_watch,
)


@given(st.integers(0, MAX_NUMBER), st.integers(0, MAX_NUMBER))
def test_credit_comes_back(items: int, size: int) -> None:
    assert decode_credit(encode_credit(items, size)) == Credit(items, size)


@given(st.none() | st.floats(0, 1), st.text(max_size=MAX_PROGRESS_CHARS))
def test_progress_comes_back(fraction: float | None, text: str) -> None:
    assert decode_progress(encode_progress(fraction, text)) == Progress(
        fraction, text.encode("utf-8", "replace").decode()
    )


def test_an_empty_progress_says_that_there_is_work() -> None:
    assert decode_progress(b"") is None


def test_a_long_text_is_cut() -> None:
    assert decode_progress(encode_progress(None, "x" * 5000)) == Progress(None, "x" * MAX_PROGRESS_CHARS)


@given(st.integers(1, MAX_TTL_MS))
def test_an_interval_comes_back(interval_ms: int) -> None:
    assert decode_watch(encode_watch(interval_ms)) == interval_ms


@pytest.mark.parametrize(
    ("decode", "wrong"),
    [
        (decode_credit, [-1, 0]),
        (decode_credit, [0]),
        (decode_credit, [1, 1 << 63]),
        (decode_credit, "credit"),
        (decode_progress, [1.5, ""]),
        (decode_progress, [float("nan"), ""]),
        (decode_progress, [0.5, "x" * 1025]),
        (decode_progress, [True, ""]),
        (decode_watch, [0]),
        (decode_watch, []),
        (decode_watch, [1.5]),
    ],
)
def test_what_the_page_forbids_is_refused(decode: Callable[[bytes], object], wrong: object) -> None:
    with pytest.raises(ProtocolViolation, match="malformed_frame"):
        decode(msgpack.packb(wrong))


@given(st.binary(min_size=1, max_size=30))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    for decode in (decode_credit, decode_progress, decode_watch):
        try:
            decode(data)
        except ProtocolViolation:
            continue
