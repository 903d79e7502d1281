"""Buffers and values as frames: what is copied, what is refused, and the bytes on the wire."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pytest
import zmq
from numpy.typing import NDArray

import zmesh
from tests.patterns.table import ANYWHERE, PATIENT, freelance, staged
from zmesh.errors import ConfigurationError, MessageTooLarge, PeerError, UsageError
from zmesh.patterns import Json, Published
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.sockets import SocketConfig

LARGE = 64 * 1024 + 1  # the shortest frame that is not copied
FRAMES = codec_of(None, MAX_FRAME_BYTES)


@dataclass
class Order:
    item: str
    amount: int


def is_shared(frame: Any, given: Any) -> bool:
    return bool(numpy.shares_memory(numpy.frombuffer(frame, "u1"), numpy.frombuffer(given, "u1")))


def read_only(array: Any) -> Any:
    array.flags.writeable = False
    return array


# -- buffers -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "shared", "shared_despite_copy"),
    [
        (numpy.ones(LARGE, "u1"), True, False),
        (numpy.ones(LARGE - 1, "u1"), False, False),
        (numpy.ones((200, 200)), True, False),
        (read_only(numpy.ones(LARGE, "u1")), True, True),
        (read_only(numpy.ones(LARGE, "u1")[:]), True, False),  # a view of memory that can change
        (numpy.frombuffer(bytes(LARGE), "u1"), True, True),
        (memoryview(bytearray(LARGE)).toreadonly(), True, False),
        (memoryview(bytes(LARGE)), True, True),
        (bytearray(LARGE), False, False),
    ],
    ids=lambda each: "" if isinstance(each, bool) else type(each).__name__,
)
def test_what_is_sent_without_a_copy(given: Any, shared: bool, shared_despite_copy: bool) -> None:
    for copy, expected in ((False, shared), (True, shared_despite_copy)):
        (frame,) = FRAMES.encode([given], copy)
        assert len(frame) == memoryview(given).nbytes
        assert is_shared(frame, given) is expected


def test_the_limit_counts_bytes_and_is_16_mib() -> None:
    assert len(FRAMES.encode([numpy.zeros(2 * 1024 * 1024)])[0]) == 16 * 1024 * 1024
    with pytest.raises(MessageTooLarge, match="16777224 bytes"):
        FRAMES.encode([numpy.zeros(2 * 1024 * 1024 + 1)])


@pytest.mark.parametrize(("limit", "cut_off"), [(1000, 64_000), (MAX_FRAME_BYTES, 80 * 1024 * 1024), (-1, -1)])
def test_zeromq_disconnects_the_sender_of_a_far_larger_frame(limit: int, cut_off: int) -> None:
    with zmq.Context() as context, SocketConfig(zmq.PULL, max_frame_bytes=limit).open(context) as socket:
        assert socket.get(zmq.MAXMSGSIZE) == cut_off


@pytest.mark.parametrize("given", [numpy.array([object()]), numpy.ma.masked_array([1, 2], [True, False])])
def test_an_array_that_is_more_than_its_memory_is_refused(given: Any) -> None:
    with pytest.raises(UsageError, match="not all of its data"):
        FRAMES.encode([given])


def test_an_array_is_one_frame_of_a_reply_and_a_tuple_is_several() -> None:
    assert FRAMES.encode_body(numpy.array([[1], [2]], "u1")) == [b"\1\2"]
    assert FRAMES.encode_body(numpy.array([1], "<M8[s]")) == [b"\1" + bytes(7)]
    assert list(FRAMES.encode_body((b"a", bytearray(b"b")))) == [b"a", b"b"]


def test_a_round_trip_of_an_array_allocates_no_copy(tmp_path: Path) -> None:
    sent = numpy.ones(8_000_000, "u1")

    async def main() -> None:
        async with staged(True, tmp_path, codec=NDArray[numpy.uint8]) as stage:
            exchange = await freelance(stage)
            await exchange(sent[:1])
            tracemalloc.start()
            try:
                arrived = await exchange(sent)
                _, peak_bytes = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
        assert peak_bytes < sent.nbytes / 4
        assert not arrived.flags.writeable
        assert numpy.array_equal(arrived, sent)

    asyncio.run(main())


@pytest.mark.parametrize(("copy", "first_byte"), [(True, 1), (False, 2)])
def test_a_published_buffer_can_be_reused_unless_it_was_not_copied(copy: bool, first_byte: int, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(True, tmp_path) as stage:
            publisher = await stage.open("NumberedPublisher", ANYWHERE)
            buffer = numpy.ones(LARGE, "u1")
            publisher.publish(b"camera", buffer, copy=copy)
            buffer[:] = 2
            subscriber = await stage.open("NumberedSubscriber", publisher.endpoint(), from_first=True)
            assert await subscriber.receive() == Published(b"camera", [bytes([first_byte]) * LARGE])

    asyncio.run(main())


def test_a_transfer_can_read_every_chunk_into_one_buffer(tmp_path: Path) -> None:
    buffer = memoryview(bytearray(LARGE))

    def read(name: bytes, number: int) -> memoryview | None:
        buffer[:] = bytes([number]) * LARGE
        return buffer if number < 50 else None

    async def main() -> None:
        async with staged(True, tmp_path) as stage:
            server = await stage.open("TransferServer", ANYWHERE)
            stage.serve(server, read)
            client = await stage.open("TransferClient", server.endpoint(), **PATIENT)
            assert await stage.collect(client.fetch(b"file")) == [bytes([number]) * LARGE for number in range(50)]

    asyncio.run(main())


# -- values ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("codec", "frame", "value"),
    [
        ("json", b'{"item":"tea","amount":2}', {"item": "tea", "amount": 2}),
        (Json(Order), b'{"item":"tea","amount":2}', Order("tea", 2)),
        ("msgpack", b"\x82\xa4item\xa3tea\xa6amount\x02", {"item": "tea", "amount": 2}),
        (Order, b"\x82\xa4item\xa3tea\xa6amount\x02", Order("tea", 2)),
        (Order | None, b"\x82\xa4item\xa3tea\xa6amount\x02", Order("tea", 2)),
    ],
)
def test_the_frame_of_a_value(codec: object, frame: bytes, value: object) -> None:
    assert codec_of(codec, 1000).encode([Order("tea", 2)]) == [frame]
    assert codec_of(codec, 1000).decode([frame]) == value


def test_an_array_is_a_json_header_and_its_memory() -> None:
    header, data = codec_of("json", 1000).encode([numpy.array([[1, 2], [3, 4]], "<u2").T])
    assert json.loads(header) == {"dtype": "<u2", "shape": [2, 2]}
    assert data == b"\1\0\3\0\2\0\4\0"
    assert codec_of("json", 1000).decode([b'{"dtype": "uint8", "shape": [1, 2]}', b"\1\2"]).tolist() == [[1, 2]]


@pytest.mark.parametrize(
    "sent", [numpy.array(2.5), numpy.zeros((0, 3)), numpy.array(["a", "bc"]), numpy.array([1], "M8[s]")], ids=str
)
def test_any_plain_array_arrives_equal(sent: Any) -> None:
    codec = codec_of(numpy.ndarray, 1000)
    arrived = codec.decode(codec.encode([sent]))
    assert (arrived.dtype, arrived.shape, arrived.tolist()) == (sent.dtype, sent.shape, sent.tolist())


def test_an_array_is_converted_only_without_loss() -> None:
    codec = codec_of(NDArray[numpy.int32], 1000)
    assert codec.decode(codec.encode([numpy.array([1], "u1")])).dtype == numpy.int32
    with pytest.raises(PeerError, match="the array is not a valid"):
        codec.decode(codec.encode([numpy.array([1.5])]))


@pytest.mark.parametrize(
    ("frames", "problem"),
    [
        (
            [zmesh.pack({"item": "tea", "amount": "2"})],
            r"not a valid Order as MessagePack: amount: expected `int`[^;]*$",
        ),
        ([b'{"item":"tea","amount":2}'], r"give both sides the same codec"),
        ([b"a", b"b", b"c"], "3 frames"),
        ([b"a", b"b"], "2 frames that are no array"),
        ([b'{"dtype": "O", "shape": [1]}', bytes(8)], "2 frames that are no array"),
        ([b'{"dtype": "u1", "shape": [9]}', bytes(8)], "2 frames that are no array"),
        ([b'{"dtype": "u1,(", "shape": [8]}', bytes(8)], "2 frames that are no array"),
        ([b"[]", bytes(8)], "2 frames that are no array"),
        ([b'{"dtype": "u1", "shape": [8]}', bytes(8)], "the array is not a valid Order"),
    ],
)
def test_an_invalid_message_is_explained(frames: list[bytes], problem: str) -> None:
    with pytest.raises(PeerError, match=problem):
        codec_of(Order, 1000).decode(frames)


def test_mistakes_of_the_sender_are_explained() -> None:
    for wrong in ("pickle", json, json.dumps, 5):
        with pytest.raises(ConfigurationError, match="must be 'json', 'msgpack', a type"):
            codec_of(wrong, 1000)
    with pytest.raises(ConfigurationError, match="codec=Context cannot be used"):
        codec_of(zmq.Context, 1000)
    with pytest.raises(UsageError, match="one value, not 2"):
        codec_of("json", 1000).encode([1, 2])
    with pytest.raises(UsageError, match="cannot serialize"):
        codec_of("json", 1000).encode([object()])
    with pytest.raises(MessageTooLarge):
        codec_of("json", 1000).encode(["x" * 1000])
    with pytest.raises(UsageError, match="pass codec='json'"):
        FRAMES.encode([{"a": 1}])
