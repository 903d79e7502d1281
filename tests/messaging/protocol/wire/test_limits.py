"""The limits of docs/spec/03-data-plane.md, section 10, and that what we send keeps them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from zmesh.base import limits
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.messaging.protocol.frames import Frame, Kind, RecordGroup, TopicFrame, TopicRecordGroup, encode

SPEC = (Path(__file__).parents[4] / "docs" / "spec" / "03-data-plane.md").read_text(encoding="utf-8")
CURVE_BYTES = 64  # more than the 33 that CURVE takes of ZMQ_MAXMSGSIZE
GREATEST = (1 << 63) - 1


def _in_table(name: str) -> int:
    found = re.search(rf"^\| {re.escape(name)} \| ([\d,]+) \|", SPEC, re.MULTILINE)
    assert found, f"no limit {name!r} on the page"
    return int(found[1].replace(",", ""))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("frame begun", limits.FRAME_BYTES),
        ("payload inline", limits.INLINE_BYTES),
        ("chunk", limits.ATTACHMENT_BYTES),
        ("last chunk", limits.LAST_CHUNK_BYTES),
        ("part", limits.MAX_PART_BYTES),
        ("initial credit", limits.INITIAL_CREDIT_BYTES),
        ("estimated overhead of a payload", limits.RECORD_OVERHEAD_BYTES),
    ],
)
def test_the_page_says_what_the_code_does(name: str, value: int) -> None:
    assert _in_table(name) == value


def _encoded(payloads: list[bytes]) -> int:
    run = RecordGroup(Kind.REPLY, GREATEST, GREATEST, 5, 3, limits.MAX_TTL_MS, payloads, [GREATEST] * len(payloads))
    return len(encode(Frame(PROTOCOL_VERSION, *[GREATEST] * 6, 7, [run])))


@pytest.mark.parametrize("size", [0, 1, 64, 1000, 30_000])
def test_a_frame_that_its_last_payload_overfills_is_a_part(size: int) -> None:
    """An outbox is flushed once its estimate passes a frame; one payload more may have come before."""
    count = limits.FRAME_BYTES // (size + limits.RECORD_OVERHEAD_BYTES)
    assert _encoded([bytes(size)] * count + [bytes(limits.INLINE_BYTES)]) + CURVE_BYTES < limits.MAX_PART_BYTES


@pytest.mark.parametrize("size", [0, 1, 64, 1000, 30_000])
def test_a_record_costs_at_most_its_estimate(size: int) -> None:
    ten, hundred = _encoded([bytes(size)] * 20), _encoded([bytes(size)] * 120)
    assert (hundred - ten) / 100 <= size + limits.RECORD_OVERHEAD_BYTES


def test_a_chunk_is_a_part() -> None:
    assert limits.LAST_CHUNK_BYTES + CURVE_BYTES < limits.MAX_PART_BYTES


def test_a_published_frame_that_its_last_payload_overfills_is_a_part_and_so_is_its_repair() -> None:
    payloads = [bytes(100)] * (limits.FRAME_BYTES // (100 + limits.RECORD_OVERHEAD_BYTES))
    runs = [TopicRecordGroup(GREATEST, payloads), TopicRecordGroup(GREATEST, [bytes(limits.ATTACHMENT_BYTES)])]
    topic = b"g" + bytes(limits.GROUP_NAME_BYTES) + b"\0"
    assert len(topic) == limits.MAX_TOPIC_BYTES
    published = topic + encode(TopicFrame(PROTOCOL_VERSION, GREATEST, GREATEST, GREATEST, runs))
    assert len(published) + CURVE_BYTES < limits.MAX_PART_BYTES
    repair = encode(Frame(PROTOCOL_VERSION, *[GREATEST] * 2, 0, *[GREATEST] * 3, 0, [], None, [published]))
    assert len(repair) + CURVE_BYTES < limits.MAX_PART_BYTES


def test_sums_of_two_numbers_can_be_sent() -> None:
    assert encode(2 * limits.MAX_NUMBER)
