"""Shared memory for large frames between two processes of one machine.

The sender creates the memory, and passes its descriptor over their socket once. It writes each frame into a free slot,
and sends the receiver the slot's number. The receiver copies the frame or lends a view of it, and then marks the slot
as free.

Neither side trusts the other. The memory is sealed, so that it cannot shrink while a reader uses it, which would kill
the reader. The receiver checks slots and sizes, and copies the data that it decodes. A receiver that marks slots
wrongly only damages its own frames.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from zmesh.base.limits import MAX_PART_BYTES
from zmesh.base.system import cannot_shrink, open_memory_file, seal_size
from zmesh.errors import ProtocolViolation

KIB: Final = 1024
# Sizes and numbers of the slots. Each size has room for all frames that a receiver's default window allows in transit,
# and for some views that handlers keep. Unused pages take no memory.
SLOTS: Final = ((24 * KIB, 256), (96 * KIB, 64), (MAX_PART_BYTES + 64 * KIB, 8))
# The memory begins with one flag byte for each slot, which is 1 while the slot is in use.
_FLAGS_BYTES: Final = 4096
# A slot's contents begin at this offset. Some CPUs copy at a twentieth of their speed if the target begins 1 to 31
# bytes after the source, relative to their 4 KiB pages (measured on AMD EPYC with 64 KiB: 35 us instead of 1.7). The
# data of Python's large objects begins at a multiple of 16 within a page, mostly at 48. So this offset is far from 48,
# and the large part of a frame is written first, where it gets this offset.
_MARGIN_BYTES: Final = 1024
# These two tables are indexed by a slot's number.
_SIZES: Final = tuple(size for size, count in SLOTS for _ in range(count))
_OFFSETS: Final = tuple(_FLAGS_BYTES + sum(_SIZES[:slot]) + _MARGIN_BYTES for slot in range(len(_SIZES)))
_TOTAL_BYTES: Final = _FLAGS_BYTES + sum(_SIZES)

NO_SLOT: Final = -1


class SharedMemoryWriter:
    """The sender's side of the memory."""

    def __init__(self) -> None:
        """Raises ``OSError`` if there are no free file descriptors or the system has no memory."""
        self.descriptor = open_memory_file()
        try:
            os.ftruncate(self.descriptor, _TOTAL_BYTES)
            seal_size(self.descriptor)
            self._memory = memoryview(mmap.mmap(self.descriptor, _TOTAL_BYTES))
        except BaseException:
            os.close(self.descriptor)
            raise
        # The slots in use, in the order in which they were written.
        self._used: deque[int] = deque()
        # The free slots of each size. The last one is taken first, because it is most likely still in the CPU's caches.
        # With two payloads of 1 MiB in flight, a ring buffer takes three times as long.
        self._free = [[slot for slot, its_size in enumerate(_SIZES) if its_size == size] for size, _ in SLOTS]

    def close_descriptor(self) -> None:
        """Close the descriptor, which the receiver has a copy of and the mapping does not need."""
        os.close(self.descriptor)

    def write(self, parts: tuple[bytes | memoryview, ...], size: int) -> int:
        """Copy the parts into a slot, the first part last. Returns the slot's number, or ``NO_SLOT``."""
        memory = self._memory
        used = self._used
        # Reclaim the oldest slots whose flag bytes the receiver has cleared.
        while used and not memory[used[0]]:
            self._release(used.popleft())
        slot = self._take(size)
        if slot == NO_SLOT and used:
            # The loop above stops at a slot whose view the receiver keeps, although later slots may be free.
            self._reclaim_freed_slots()
            slot = self._take(size)
        if slot == NO_SLOT:
            return NO_SLOT
        memory[slot] = 1
        used.append(slot)
        start = _OFFSETS[slot]
        # The frame's large part must begin the slot, where copying is fast (see ``_MARGIN_BYTES``).
        for part in (*parts[1:], parts[0]):
            end = start + len(part)
            memory[start:end] = part
            start = end
        return slot

    def _take(self, size: int) -> int:
        """Take the smallest free slot that holds ``size`` bytes. Returns ``NO_SLOT`` if there is none."""
        for (slot_bytes, _), free in zip(SLOTS, self._free, strict=True):
            if free and size <= slot_bytes - _MARGIN_BYTES:
                return free.pop()
        return NO_SLOT

    def _release(self, slot: int) -> None:
        self._free[_SIZE_CLASSES[slot]].append(slot)

    def _reclaim_freed_slots(self) -> None:
        # The deque must be changed in place, because ``write`` holds a reference to it.
        used = self._used
        for _ in range(len(used)):
            slot = used.popleft()
            if self._memory[slot]:
                used.append(slot)
            else:
                self._release(slot)


# For each slot, the index of its size in ``SLOTS``.
_SIZE_CLASSES: Final = tuple(kind for kind, (_, count) in enumerate(SLOTS) for _ in range(count))
# All views use this one type, because ctypes would create a new type for every length.
_Shared: Final = ctypes.c_ubyte * _TOTAL_BYTES


class SharedMemoryReader:
    """The receiver's side of the memory. For one thread, but the lent views may be dropped on any thread."""

    def __init__(self, descriptor: int) -> None:
        """Map the memory, and close the descriptor. Raises ``ProtocolViolation``, ``OSError``."""
        try:
            if not cannot_shrink(descriptor) or os.fstat(descriptor).st_size != _TOTAL_BYTES:
                raise ProtocolViolation(
                    "malformed_frame", "the shared memory segment is not sealed, or has the wrong size"
                )
            self._mapping = mmap.mmap(descriptor, _TOTAL_BYTES)
        finally:
            os.close(descriptor)
        self._memory = memoryview(self._mapping)
        # A weak reference to the object behind each lent view, by slot.
        self._lent: dict[int, Callable[[], object]] = {}

    def copy(self, slot: int, size: int, skipped: int = 0) -> bytes:
        """Copy ``size`` bytes of a slot after the first ``skipped``.

        The slot stays in use until ``free``, or the end of a loan.
        """
        start = _offset_of(slot, skipped + size) + skipped
        return bytes(self._memory[start : start + size])

    def free(self, slot: int) -> None:
        """Mark the slot as free for the sender."""
        self._memory[slot] = 0

    def lend(self, slot: int, size: int) -> memoryview:
        """Lend a view of the first ``size`` bytes of a slot.

        The slot becomes free when the last view of it is dropped.
        """
        start = _offset_of(slot, size)
        # Every view made from this object keeps it alive, so the object ends with the last view.
        memory = _Shared.from_buffer(self._mapping)
        self._lent[slot] = weakref.ref(memory, partial(_end_loan, self._memory, slot))
        return memoryview(memory).cast("B")[start : start + size].toreadonly()


def _end_loan(memory: memoryview, slot: int, _reference: object) -> None:
    """Mark a slot as free. This does not refer to the reader, which would form a cycle and keep its memory."""
    # Writing a single byte is safe on any thread.
    memory[slot] = 0


def _offset_of(slot: int, size: int) -> int:
    if slot >= len(_SIZES) or size > _SIZES[slot] - _MARGIN_BYTES:
        raise ProtocolViolation("malformed_frame", "a frame lies outside the shared memory segment")
    return _OFFSETS[slot]
