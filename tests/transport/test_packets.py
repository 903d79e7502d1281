"""Frames as packets of a Unix socket: alone, in shared memory, or in chunks."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from contextlib import closing

import pytest

from tests.node.control.mesh import no_more_files
from tests.support.real_meshes import in_loop
from tests.transport.ends import MIB, on_asyncio, spin_loop, time_reading
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.transport.shared_memory import SLOTS, SharedMemoryReader
from zmesh.transport.unix_sockets import (
    CHUNK_BYTES,
    FRAMES_PER_TICK,
    IN_CHUNKS,
    IN_MEMORY,
    PACKET_BYTES,
    READ_ALL_PACKETS,
    WAIT,
    PacketReader,
    PacketWriter,
)


def header(kind, data_bytes=0, attachment_bytes=0, number=0):
    return struct.pack("<BBIIQ", 0, kind, data_bytes, attachment_bytes, number)


class Pipe:
    """A writer and a reader on the two sides of a connection. ``told`` has all that they tell besides frames."""

    def __init__(self):
        self.near, self.far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self.frames, self.told = [], []
        self.on_frame = lambda: None
        self.writer = PacketWriter(asyncio.get_running_loop(), self.near, lambda: self.told.append("broken"))
        self.reader = PacketReader(
            self.far,
            None,
            self._take,
            lambda *note: self.told.append(note),
            lambda violation: self.told.append(str(violation)),
            lambda: self.told.append("ended"),
        )

    def _take(self, data, attachment):
        self.frames.append((data,) if attachment is None else (data, bytes(attachment)))
        return self.on_frame()

    def share_memory(self):
        self.writer.share_memory()
        _, descriptors, _, _ = socket.recv_fds(self.far, 100, 1)
        self.reader.share_memory(SharedMemoryReader(*descriptors))

    def next_kind(self):
        first, kind = self.far.recv(2, socket.MSG_PEEK)
        return "alone" if first else {IN_MEMORY: "in memory", IN_CHUNKS: "in chunks"}[kind]

    async def drain(self):
        for _ in range(1000):  # iterations of the event loop, of which a few are needed
            self.reader.read_all()
            if not self.writer.waiting:
                return
            await asyncio.sleep(0)
        raise AssertionError("the writer does not continue")

    def close(self):
        self.writer.close()
        self.reader.close()
        self.near.close()
        self.far.close()


@pytest.mark.parametrize("large", ["in memory", "in chunks"])
@in_loop
async def test_frames_at_the_borders_of_the_sizes_arrive_whole(large):
    with closing(Pipe()) as pipe:
        if large == "in memory":
            pipe.share_memory()
        alone = [(2,), (PACKET_BYTES,)]
        others = [(PACKET_BYTES + 1,), (CHUNK_BYTES,), (CHUNK_BYTES + 1,), (MAX_PART_BYTES,), (1, 1), (1, CHUNK_BYTES)]
        for sizes in (*alone, *others, (100, MAX_PART_BYTES)):
            parts = tuple(b"\x91" + os.urandom(size - 1) for size in sizes)
            assert pipe.writer.send(parts)
            assert pipe.next_kind() == ("alone" if sizes in alone else large), sizes
            await pipe.drain()
            assert (pipe.frames == [parts], pipe.told) == (True, []), sizes
            pipe.frames.clear()


@pytest.mark.parametrize("parts", [(b"\x91" * MIB,), (b"\x91", bytes(MIB))], ids=["copied", "lent"])
@in_loop
async def test_large_frames_use_the_shared_memory_again_and_again(parts):
    """If their slots stayed in use they would still arrive, but slowly and in chunks."""
    with closing(Pipe()) as pipe:
        pipe.share_memory()
        for _ in range(2 * SLOTS[-1][1] + 1):
            assert pipe.writer.send(parts)
            assert pipe.next_kind() == "in memory"
            pipe.reader.read()
            assert pipe.frames.pop() == parts


@pytest.mark.parametrize(("expects_more", "count"), [(False, 1), (True, FRAMES_PER_TICK)])
@in_loop
async def test_small_frames_are_read_together_if_their_receiver_expects_more(expects_more, count, monkeypatch):
    time_reading(monkeypatch)
    with closing(Pipe()) as pipe:
        pipe.on_frame = lambda: expects_more
        for _ in range(FRAMES_PER_TICK + 1):
            pipe.writer.send((b"\x90",))
        pipe.reader.read()
        assert len(pipe.frames) == count


@in_loop
async def test_frames_go_in_chunks_if_there_was_no_descriptor_for_the_memory():
    with closing(Pipe()) as pipe:
        with no_more_files():
            pipe.writer.share_memory(b"proof")
        assert socket.recv_fds(pipe.far, 100, 1)[:2] == (b"proof", [])
        assert pipe.writer.send((b"\x91", b"attached"))
        assert pipe.next_kind() == "in chunks"


@pytest.mark.parametrize(
    ("packets", "says"),
    [
        ([header(WAIT)[:-1]], "a packet is not a valid frame"),
        ([header(IN_CHUNKS, 0, 1)], "invalid frame size (0 bytes of data, 1 bytes of attachment)"),
        (
            [header(IN_CHUNKS, MAX_PART_BYTES + 1)],
            f"invalid frame size ({MAX_PART_BYTES + 1} bytes of data, 0 bytes of attachment)",
        ),
        (
            [header(IN_CHUNKS, 1, MAX_PART_BYTES + 1)],
            f"invalid frame size (1 bytes of data, {MAX_PART_BYTES + 1} bytes of attachment)",
        ),
        ([header(IN_MEMORY, 1)], "a frame refers to shared memory that the peer never sent"),
        ([header(IN_CHUNKS, 2, 1), b"ab", b"cd"], "invalid packet: a chunk is longer than the rest of its frame"),
    ],
    ids=["short", "empty", "large", "large attachment", "no memory", "long chunk"],
)
@in_loop
async def test_a_malformed_packet_is_refused(packets, says):
    with closing(Pipe()) as pipe:
        for packet in packets:
            pipe.near.send(packet)
        pipe.reader.read_all()
        assert (pipe.frames, pipe.told) == ([], [f"malformed_frame: {says}"])


@in_loop
async def test_a_packet_that_is_no_frame_is_a_control_packet_and_an_empty_one_the_end():
    with closing(Pipe()) as pipe:
        pipe.near.send(header(WAIT, number=1 << 62) + b"rest")
        pipe.near.shutdown(socket.SHUT_WR)
        pipe.reader.read_all()
        assert pipe.told == [(WAIT, 1 << 62, b"rest"), "ended"]


@pytest.mark.parametrize("read", [PacketReader.read, PacketReader.read_all])
@pytest.mark.parametrize("stop", [PacketReader.pause, PacketReader.close])
@pytest.mark.parametrize("size", [PACKET_BYTES, PACKET_BYTES + 1])
@in_loop
async def test_a_reader_that_is_stopped_during_a_frame_reads_no_other(read, stop, size):
    with closing(Pipe()) as pipe:
        pipe.on_frame = lambda: stop(pipe.reader)
        for _ in range(2):
            pipe.writer.send((b"\x91" * size,))
        read(pipe.reader)
        pipe.reader.read_all()
        assert len(pipe.frames) == 1
        pipe.reader.resume()
        read(pipe.reader)
        assert len(pipe.frames) == 2


@pytest.mark.parametrize(
    ("read", "most"), [(PacketReader.read, FRAMES_PER_TICK), (PacketReader.read_all, READ_ALL_PACKETS)]
)
@in_loop
async def test_a_node_that_never_stops_sending_does_not_stop_the_others(read, most, monkeypatch):
    time_reading(monkeypatch)
    with closing(Pipe()) as pipe:
        pipe.on_frame = lambda: len(pipe.frames) < 2 * most and pipe.near.send(b"\x91" * 2000)
        pipe.on_frame()
        read(pipe.reader)
        assert len(pipe.frames) == most


@on_asyncio
@in_loop
async def test_no_frame_overtakes_those_that_wait_for_room(loop):
    with closing(Pipe()) as pipe:
        sent = []
        while pipe.writer.waiting < 100:
            sent.append((b"\x91" + len(sent).to_bytes(4) + bytes(8000),))
            assert pipe.writer.send(sent[-1])
        pipe.reader.read_all()  # now the socket has room, and the writer has not noticed yet
        sent.append((b"\x91last",))
        assert pipe.writer.send(sent[-1])
        await pipe.drain()
        assert pipe.frames == sent
        assert not asyncio.get_running_loop().remove_writer(pipe.near.fileno()), "the loop would call it endlessly"


@pytest.mark.parametrize("is_full", [False, True])
@in_loop
async def test_a_writer_reports_once_and_later_that_its_connection_has_ended(is_full):
    with closing(Pipe()) as pipe:
        while is_full and not pipe.writer.waiting:
            pipe.writer.send((b"\x91" * PACKET_BYTES,))
        pipe.far.close()
        assert pipe.writer.send((b"\x91",)) is is_full
        assert pipe.told == [], "its owner may be sending now"
        await spin_loop()
        assert pipe.told == ["broken"]
        pipe.writer.give_up()
        assert not pipe.writer.send((b"\x91",))
        await spin_loop()
        assert pipe.told == ["broken"]


@on_asyncio
@in_loop
async def test_a_closed_writer_drops_what_waits_and_sends_nothing(loop):
    with closing(Pipe()) as pipe:
        while not pipe.writer.waiting:
            pipe.writer.send((b"\x91" * PACKET_BYTES,))
        pipe.writer.close()
        assert (pipe.writer.waiting, pipe.writer.send((b"\x91",))) == (0, False)
        assert not asyncio.get_running_loop().remove_writer(pipe.near.fileno())
