"""Slots of shared memory: what is written arrives, and neither side can harm the other."""

from __future__ import annotations

import fcntl
import mmap
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from pathlib import Path

import pytest

from zmesh.base.system import open_memory_file
from zmesh.errors import ProtocolViolation
from zmesh.transport.shared_memory import (
    NO_SLOT,
    SLOTS,
    SharedMemoryReader,
    SharedMemoryWriter,
)

pytestmark = pytest.mark.computes

MIB = 1024 * 1024
MARGIN_BYTES = 1024  # of each slot are unused
ALL_SLOTS = sum(count for _, count in SLOTS)
ADD_SEALS, SEAL_SHRINK = 1033, 2  # of Linux
TOTAL_BYTES = mmap.PAGESIZE + sum(size * count for size, count in SLOTS)


def pair() -> tuple[SharedMemoryWriter, SharedMemoryReader]:
    writer = SharedMemoryWriter()
    reader = SharedMemoryReader(os.dup(writer.descriptor))
    writer.close_descriptor()
    return writer, reader


@pytest.mark.skipif(sys.platform != "linux", reason="nodes share memory only on Linux")
def test_payloads_of_all_sizes_arrive_whole_while_others_are_still_held() -> None:
    """Held against a queue, with views that are dropped in any order."""
    writer, reader = pair()
    chance = random.Random(5)
    under_way: deque[tuple[int, bytes, bytes]] = deque()
    views: list[tuple[memoryview, bytes]] = []
    refused, noise = 0, chance.randbytes(2 * MIB)
    for _ in range(400):
        if chance.random() < 0.6:
            start = chance.randrange(MIB)
            data, payload = chance.randbytes(50), noise[start : start + chance.choice((1, 20_000, 300_000, MIB))]
            slot = writer.write((data, payload), len(data) + len(payload))
            refused += slot == NO_SLOT
            if slot != NO_SLOT:
                under_way.append((slot, data, payload))
        elif under_way:
            slot, data, payload = under_way.popleft()
            assert reader.copy(slot, len(data), len(payload)) == data
            views.append((reader.lend(slot, len(payload)), payload))
        while len(views) > 4:
            view, payload = views.pop(chance.randrange(len(views)))
            assert bytes(view) == payload, "it was written over while somebody had it"
            del view
    assert refused, "the memory was never full"


def test_a_slot_is_used_again_when_its_last_view_is_gone() -> None:
    writer, reader = pair()
    slots = [writer.write((b"x",), 1) for _ in range(ALL_SLOTS)]
    assert sorted(slots) == list(range(ALL_SLOTS))
    assert writer.write((b"x",), 1) == NO_SLOT
    part = reader.lend(slots[7], 1)[:1]
    assert writer.write((b"x",), 1) == NO_SLOT, "somebody still has a part of it"
    del part
    assert writer.write((b"x",), 1) == slots[7]
    reader.free(slots[0])
    assert writer.write((b"x",), 1) == slots[0]


def test_the_slot_that_was_free_last_is_used_first() -> None:
    """The processor's caches still have it; and so a few megabytes are enough for any number of payloads."""
    writer, reader = pair()
    used = set()
    for _ in range(100):
        used.add(slot := writer.write((bytes(MIB),), MIB))
        reader.free(slot)
    assert len(used) == 1


def test_views_cannot_be_written_to() -> None:
    writer, reader = pair()
    view = reader.lend(writer.write((b"abc",), 3), 3)
    with pytest.raises(TypeError):
        view[0] = 0


@pytest.mark.parametrize("kind", range(len(SLOTS)))
def test_a_frame_that_fills_its_slot_arrives_and_a_larger_one_takes_the_next_size(kind: int) -> None:
    writer, reader = pair()
    (slot_bytes, count), first = SLOTS[kind], sum(count for _, count in SLOTS[:kind])
    size = slot_bytes - MARGIN_BYTES
    larger = writer.write((bytes(size + 1),), size + 1)
    assert larger == NO_SLOT if slot_bytes == SLOTS[-1][0] else larger >= first + count
    frames = [bytes([number]) * size for number in range(count)]
    slots = [writer.write((frame,), size) for frame in frames]
    assert sorted(slots) == list(range(first, first + count))
    assert [reader.copy(slot, size) for slot in slots] == frames, "no slot reaches into another"


def test_a_frame_begins_after_the_margin_of_its_slot() -> None:
    """Some processors copy twenty times more slowly to the beginning of a page."""
    writer = SharedMemoryWriter()
    with mmap.mmap(writer.descriptor, TOTAL_BYTES) as memory:
        writer.close_descriptor()
        writer.write((b"frame", b"attachment"), 15)
        assert memory.find(b"attachmentframe") % 4096 == MARGIN_BYTES


def test_freed_slots_return_to_their_own_size_while_an_older_one_is_still_held() -> None:
    writer, reader = pair()
    held = writer.write((b"held",), 4)
    for _ in range(3 * SLOTS[-1][1]):
        slot = writer.write((bytes(MIB),), MIB)
        assert slot >= ALL_SLOTS - SLOTS[-1][1]
        reader.free(slot)
    reader.free(held)
    assert sorted(writer.write((b"x",), 1) for _ in range(ALL_SLOTS)) == list(range(ALL_SLOTS))


@pytest.mark.parametrize(
    ("slot", "size"),
    [(0, SLOTS[0][0] - MARGIN_BYTES + 1), (ALL_SLOTS - 1, SLOTS[-1][0] - MARGIN_BYTES + 1), (ALL_SLOTS, 1)],
)
def test_what_lies_outside_of_the_slots_is_refused(slot: int, size: int) -> None:
    _, reader = pair()
    with pytest.raises(ProtocolViolation):
        reader.copy(slot, size)
    with pytest.raises(ProtocolViolation):
        reader.copy(slot, 1, skipped=size - 1)
    with pytest.raises(ProtocolViolation):
        reader.lend(slot, size)


def _file(path: Path) -> int:
    (path / "file").write_bytes(bytes(TOTAL_BYTES))
    return os.open(path / "file", os.O_RDWR)


def _unsealed(_: Path) -> int:
    descriptor = open_memory_file()
    os.ftruncate(descriptor, TOTAL_BYTES)
    return descriptor


def _short(_: Path) -> int:
    descriptor = open_memory_file()
    os.ftruncate(descriptor, TOTAL_BYTES - 1)
    fcntl.fcntl(descriptor, ADD_SEALS, SEAL_SHRINK)
    return descriptor


@pytest.mark.parametrize("make", [_file, _unsealed, _short])
def test_memory_that_could_vanish_under_its_reader_is_refused(make: Callable[[Path], int], tmp_path: Path) -> None:
    descriptor = make(tmp_path)
    with pytest.raises(ProtocolViolation, match="sealed"):
        SharedMemoryReader(descriptor)
    with pytest.raises(OSError, match="descriptor"):
        os.fstat(descriptor)


def test_a_receiver_that_marks_slots_as_it_likes_breaks_nothing() -> None:
    writer = SharedMemoryWriter()
    chance = random.Random(3)
    with mmap.mmap(writer.descriptor, mmap.PAGESIZE) as flags:
        writer.close_descriptor()
        for _ in range(2000):
            flags[chance.randrange(mmap.PAGESIZE)] = chance.randrange(3)
            assert NO_SLOT <= writer.write((b"x",), 1) < ALL_SLOTS


def test_what_a_killed_sender_has_written_can_still_be_read() -> None:
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sender = multiprocessing.get_context("fork").Process(target=_write_and_wait, args=(there,))
    with here, there:
        sender.start()
        slot, descriptors, _, _ = socket.recv_fds(here, 8, 1)
        view = SharedMemoryReader(descriptors[0]).lend(int.from_bytes(slot), MIB)
        sender.kill()
        sender.join()
        assert sender.exitcode == -signal.SIGKILL
        sender.close()
    assert bytes(view) == b"x" * MIB


def _write_and_wait(connection: socket.socket) -> None:
    writer = SharedMemoryWriter()
    slot = writer.write((b"x" * MIB,), MIB)
    socket.send_fds(connection, [slot.to_bytes(8)], [writer.descriptor])
    signal.pause()


LIKE_CONDA = """
import fcntl, os
for module in (fcntl, os):
    for name in [name for name in dir(module) if "SEAL" in name or name.startswith(("MFD_", "memfd"))]:
        delattr(module, name)

from zmesh.base.system import open_memory_file
from zmesh.transport.shared_memory import SharedMemoryReader, SharedMemoryWriter
from zmesh.transport.tls import ListenerContext

writer = SharedMemoryWriter()
print(SharedMemoryReader(writer.descriptor).copy(writer.write((b"frame",), 5), 5), bool(ListenerContext().fingerprint))
"""


@pytest.mark.slow
def test_a_python_that_was_built_for_an_old_c_library_has_both() -> None:
    """As conda-forge's, whose ``os`` and ``fcntl`` lack the names."""
    done = subprocess.run([sys.executable, "-c", LIKE_CONDA], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("b'frame' True\n", "")
