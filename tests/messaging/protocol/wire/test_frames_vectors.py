"""The vectors of the data plane and of broadcasts, read with two MessagePack libraries.

Plain ``msgpack`` must read and make what a vector means; the typed codec must read it into the fields of the same names
and, unless the vector is of the kind that only others send, make the same bytes.
"""

from __future__ import annotations

from typing import Any

import msgpack
import msgspec
import pytest

from tests.support.wire.sent import frame_as_sent, topic_frame_as_sent
from tests.support.wire.vectors import accepted, refused
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import (
    aged,
    decode_failure,
    decode_frame,
    decode_retained,
    decode_topic_frame,
    encode,
    encode_failure,
    encode_retained,
    split_interleaved,
)
from zmesh.messaging.protocol.topic_codec import decode_unicast

ONLY_OTHERS_SEND = {"short", "longer"}


FRAMES = accepted("03-data-plane", of="frame")
FAILURE = accepted("03-data-plane", of="failure")["failure-payload"]
TOPICS = accepted("05-broadcast", of="published part")
RETAINED = accepted("05-broadcast", of="retained part")["retained"]
WRONG_FRAMES = refused("03-data-plane")
WRONG_TOPIC_FRAMES = refused("05-broadcast", of="topic frame")
WRONG_PAGES = refused("05-broadcast", of="retained page")


def test_the_pages_have_every_vector() -> None:
    assert (len(FRAMES), len(TOPICS)) == (29, 9)
    assert (len(WRONG_FRAMES), len(WRONG_TOPIC_FRAMES), len(WRONG_PAGES)) == (45, 13, 4)


@pytest.mark.parametrize("name", FRAMES)
def test_another_library_reads_and_makes_the_same(name: str) -> None:
    data, meaning = FRAMES[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data


@pytest.mark.parametrize("name", FRAMES)
def test_the_typed_codec_reads_what_the_page_says(name: str) -> None:
    data, meaning = FRAMES[name]
    frame = decode_frame(data)
    length = len(frame_as_sent(frame).__struct_fields__)
    read = _lists(msgspec.to_builtins(frame_as_sent(frame), builtin_types=[bytes]))
    assert read[: len(meaning)] == _padded(meaning)[:length]


def _lists(value: Any) -> Any:
    return [_lists(element) for element in value] if isinstance(value, list | tuple) else value


def _padded(frame: list[Any]) -> list[Any]:
    """A record group's columns may be left out from the end; the typed codec shows them as None."""
    return [*frame[:8], [run + [None] * (11 - len(run)) for run in frame[8]], *frame[9:]]


@pytest.mark.parametrize("name", sorted(FRAMES.keys() - ONLY_OTHERS_SEND))
def test_the_typed_codec_makes_the_same_bytes(name: str) -> None:
    data, _ = FRAMES[name]
    assert encode(frame_as_sent(decode_frame(data))) == data


def test_an_age_is_added_to_what_was_sent_before() -> None:
    data, meaning = FRAMES["aged"]
    before = msgpack.packb(meaning[:-1])
    assert aged(before, meaning[-1]) == data
    assert decode_frame(before).age_ms == 0
    data, meaning = FRAMES["bundle"]
    assert msgpack.unpackb(aged(data, 1500)) == [*meaning[:-2], 1500, meaning[-1]]


@pytest.mark.parametrize("name", sorted(ONLY_OTHERS_SEND))
def test_what_others_may_send_means_the_same_as_what_we_would(name: str) -> None:
    ours, theirs = decode_frame(FRAMES["two-runs"][0]), decode_frame(FRAMES[name][0])
    assert (theirs.first, theirs.ack, theirs.controls, theirs.repairs) == (ours.first, ours.ack, None, None)
    assert theirs.record_groups[0].payloads == [b"a", b"b"]
    assert theirs.record_groups[0].part is None


def test_the_last_interleaved_address_applies_to_all_remaining_records() -> None:
    (group,) = decode_frame(FRAMES["interleaved"][0]).record_groups
    runs = [(at, run.to_agent, run.from_agent, run.message_type, run.payloads) for run, at in split_interleaved(group)]
    assert runs == [(0, 9, 7, 1, [b"a"]), (1, 8, 6, 0, [b"b", b"c"])]


def test_a_chunk_is_what_the_page_says() -> None:
    (run,) = decode_frame(FRAMES["chunk"][0]).record_groups
    assert run.part == (1_572_864, 1_048_576)


def test_the_failure_payload_is_made_again() -> None:
    data, meaning = FAILURE
    assert msgpack.unpackb(data) == meaning
    assert encode_failure("ValueError", "no") == data
    assert decode_failure(data) == tuple(meaning)
    (run,) = decode_frame(FRAMES["failure"][0]).record_groups
    assert run.payloads == [data]


@pytest.mark.parametrize("name", TOPICS)
def test_a_published_part_is_its_topic_and_a_topic_frame(name: str) -> None:
    data, (topic, meaning) = TOPICS[name]
    body = data.removeprefix(topic)
    assert (topic[-1:], topic.count(b"\0")) == (b"\0", 1)
    assert data == topic + body
    assert msgpack.unpackb(body) == meaning
    assert msgpack.packb(meaning) == body
    frame = topic_frame_as_sent(decode_topic_frame(body))
    read = msgspec.to_builtins(frame, builtin_types=[bytes])
    assert [run[: len(said)] for run, said in zip(read[4], meaning[4], strict=True)] == meaning[4]
    if name not in ONLY_OTHERS_SEND:
        assert encode(frame) == body


def test_a_retained_part_is_its_name_and_a_page() -> None:
    data, (name, meaning) = RETAINED
    body = data.removeprefix(name)
    assert msgpack.unpackb(body) == meaning
    page = decode_retained(body)
    assert msgspec.to_builtins(page, builtin_types=[bytes]) == meaning
    assert encode_retained(b"glab\0", page) == name + msgpack.packb(meaning)


def test_unicast_messages_are_read_and_made_as_the_page_says() -> None:
    for data, meaning in accepted("05-broadcast", of="parcel").values():
        assert msgpack.packb(meaning) == data
        assert encode(decode_unicast(data)) == data
    for data, reason in refused("05-broadcast", of="parcel").values():
        with pytest.raises(ProtocolViolation) as refusal:
            decode_unicast(data)
        assert refusal.value.reason == reason


def test_a_repair_brings_a_published_part() -> None:
    (repair,) = decode_frame(FRAMES["repair"][0]).repairs or ()
    topic, _, body = repair.partition(b"\0")
    assert topic == b"glab"
    assert decode_topic_frame(body).first == 3


@pytest.mark.parametrize("what", WRONG_FRAMES)
def test_a_frame_that_breaks_a_rule_is_refused(what: str) -> None:
    data, reason = WRONG_FRAMES[what]
    with pytest.raises(ProtocolViolation) as refused:
        decode_frame(data)
    assert refused.value.reason == reason


@pytest.mark.parametrize("what", WRONG_TOPIC_FRAMES)
def test_a_topic_frame_that_breaks_a_rule_is_refused(what: str) -> None:
    data, reason = WRONG_TOPIC_FRAMES[what]
    with pytest.raises(ProtocolViolation) as refused:
        decode_topic_frame(data)
    assert refused.value.reason == reason


@pytest.mark.parametrize("what", WRONG_PAGES)
def test_a_retained_page_that_breaks_a_rule_is_refused(what: str) -> None:
    data, reason = WRONG_PAGES[what]
    with pytest.raises(ProtocolViolation) as refused:
        decode_retained(data)
    assert refused.value.reason == reason
