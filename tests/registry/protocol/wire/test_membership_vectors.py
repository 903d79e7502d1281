"""The test vectors of docs/spec/06-membership.md, read by a plain MessagePack library and by the typed codec."""

from __future__ import annotations

import re
from pathlib import Path

import msgpack
import pytest

from tests.support.wire.vectors import accepted
from zmesh.base.records import MAX_LOAD, MAX_LOADS, Alive, Contact, Removal
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ProtocolViolation
from zmesh.registry.protocol.codec import decode_membership, encode_membership
from zmesh.registry.protocol.messages import Heartbeat, ViewUpdate
from zmesh.registry.protocol.view import ViewStore

SPEC = (Path(__file__).parents[4] / "docs" / "spec" / "06-membership.md").read_text(encoding="utf-8")
VERSION = bytes([PROTOCOL_VERSION])
VECTORS = accepted("06-membership")
FRAMES = {name: data for name, (data, _) in VECTORS.items()}


def test_every_kind_has_a_vector() -> None:
    kinds = {msgpack.unpackb(frame[1:])[0] for frame in FRAMES.values()}
    assert kinds == {int(kind) for kind in re.findall(r"^\| (\d+) \| \w+ \|", SPEC, re.MULTILINE)}


@pytest.mark.parametrize("name", VECTORS)
def test_a_plain_library_reads_and_makes_it(name: str) -> None:
    frame, meaning = VECTORS[name]
    assert msgpack.unpackb(frame[1:]) == meaning
    assert VERSION + msgpack.packb(meaning) == frame


@pytest.mark.parametrize("name", FRAMES)
def test_the_typed_codec_reads_and_makes_it(name: str) -> None:
    assert encode_membership(decode_membership(FRAMES[name])) == FRAMES[name]


@pytest.mark.parametrize("name", FRAMES)
def test_what_is_cut_or_has_more_is_refused(name: str) -> None:
    frame = FRAMES[name]
    for end in range(len(frame)):
        with pytest.raises(ProtocolViolation):
            decode_membership(frame[:end])
    with pytest.raises(ProtocolViolation):
        decode_membership(frame + b"\x00")


def test_what_the_codec_reads_is_what_the_page_means() -> None:
    assert decode_membership(FRAMES["heartbeat"]) == Heartbeat(1700000000000, 77, 18446744073709551614)
    busy = Heartbeat(1700000000000, 78, 18446744073709551614, loads=((7, 12), (300, 1)))
    assert decode_membership(FRAMES["busy"]) == busy
    pause = Heartbeat(1700000000000, 79, 18446744073709551614, pause=3, slowdown=10)
    assert decode_membership(FRAMES["pause"]) == pause
    body = decode_membership(FRAMES["view-update"])
    assert isinstance(body, ViewUpdate)
    assert isinstance(body.gone[0], Removal)
    assert body.gone[0].accusations[0].accuser == "lap/2"


def test_pause_of_more_than_three_heartbeats_is_refused() -> None:
    fields = msgpack.unpackb(FRAMES["pause"][1:])
    with pytest.raises(ProtocolViolation):
        decode_membership(VERSION + msgpack.packb([*fields[:-2], 4]))


@pytest.mark.parametrize("loads", [[[1, 2]] * (MAX_LOADS + 1), [[1, MAX_LOAD + 1]], [[1]], [[-1, 1]], [[1, -1]]])
def test_loads_that_cannot_be_are_refused(loads: list[list[int]]) -> None:
    fields = msgpack.unpackb(FRAMES["heartbeat"][1:])
    with pytest.raises(ProtocolViolation):
        decode_membership(VERSION + msgpack.packb([*fields[:5], loads]))


def test_a_version_that_is_not_spoken_is_refused() -> None:
    with pytest.raises(ProtocolViolation, match="starts with"):
        decode_membership(b"\x01" + FRAMES["heartbeat"][1:])


def test_the_digests_are_those_of_the_page() -> None:
    desk = Alive(Contact("desk", 1700000000000, (), 7650, ""), 1, 3, b"", b"")
    lap = Alive(Contact("lap/2", 1700000000005, (), 7650, ""), 0, 1, b"", b"")
    store = ViewStore(near_size=32)
    alone, both = map(int, re.findall(r"\bis (\d{15,20})", SPEC))
    assert store.changed(None, [desk], []).digest == alone
    assert store.changed(None, [lap, desk], []).digest == both
