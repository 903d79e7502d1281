"""The test vectors of docs/spec/02-control-plane.md, read by a plain MessagePack library and by the typed codec."""

from __future__ import annotations

import re
from pathlib import Path

import msgpack
import pytest

from tests.support.wire.vectors import accepted
from zmesh.base.records import Contact
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.registry.protocol.codec import decode_handshake, decode_record, encode_handshake, encode_record
from zmesh.registry.protocol.copies import Copies, Home
from zmesh.registry.protocol.handshake import Enrol, HandshakeRequest, Welcome

SPEC = (Path(__file__).parents[4] / "docs" / "spec" / "02-control-plane.md").read_text(encoding="utf-8")
VECTORS = accepted("02-control-plane")
FRAMES = {name: data for name, (data, _) in VECTORS.items()}
RECORD = "record"  # the one that is no frame, and has no kind


def test_every_kind_has_a_vector() -> None:
    kinds = {msgpack.unpackb(frame[1:])[0] for name, frame in FRAMES.items() if name != RECORD}
    assert kinds == {int(kind) for kind in re.findall(r"^\| (\d+) \| \w+ \|", SPEC, re.MULTILINE)}


@pytest.mark.parametrize("name", VECTORS)
def test_a_plain_library_reads_and_makes_it(name: str) -> None:
    frame, meaning = VECTORS[name]
    first = bytes([PROTOCOL_VERSION if name == RECORD else 1])
    assert msgpack.unpackb(frame[1:]) == meaning
    assert first + msgpack.packb(meaning) == frame


@pytest.mark.parametrize("name", FRAMES)
def test_the_typed_codec_reads_and_makes_it(name: str) -> None:
    frame = FRAMES[name]
    if name == RECORD:
        assert encode_record(decode_record(frame)) == frame
    else:
        assert encode_handshake(decode_handshake(frame)) == frame


def test_proofs_of_a_claim_and_of_its_answer_are_those_of_the_vectors() -> None:
    request = decode_handshake(FRAMES["request-with-claim"])
    answer = decode_handshake(FRAMES["rejection-copy"]).home
    home = Home(b"\xaa" * 12, ("desk",), (bytes(range(32)),))
    copies = Copies(0.0, home, "desk", process=7, dead_after_s=2.0)
    assert copies.claim(2.0, request.contact) == request.home
    assert copies.receive_answer(2.1, answer)
    assert copies.waits_for(copies.oldest())


def test_what_the_codec_reads_is_what_the_page_means() -> None:
    desk = Contact("desk", 1_700_000_000_000, ("10.0.0.5", "fd00::2"), 7650, "m1")
    hello = decode_handshake(FRAMES["introduction-request"])
    welcome = decode_handshake(FRAMES["welcome"])
    assert isinstance(hello, HandshakeRequest)
    assert isinstance(welcome, Welcome)
    assert hello.contact == welcome.contact == desk
    enrol = decode_handshake(FRAMES["enrol"])
    assert isinstance(enrol, Enrol)
    assert enrol.name == "laptop"
    record = decode_record(FRAMES[RECORD])
    assert [agent.agent_id for agent in record.agents] == [7, (1 << 64) - 1]
    assert record.agents[0].metadata == {"model": "x"}
    assert (record.agents[0].weight, record.agents[0].queues) == (5, (("jobs", "workers"),))
    assert record.zone == "north"
    assert [agent.healthy for agent in record.agents] == [False, True]
    assert (record.maintenance, record.client, record.publishes) == (True, False, True)
