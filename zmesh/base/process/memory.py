"""When garbage is collected, and when glibc keeps freed memory or returns it to the system."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

from zmesh.base.system import trim_heap

# ``keep_freed_memory`` frees a block of this size. glibc then keeps up to twice as much free memory.
KEPT_BYTES: Final = 8 * 1024 * 1024
# Free memory is returned to the system at most once in this interval.
RETURN_S: Final = 60.0
# Returning memory may use at most this fraction of the time. A huge heap takes longer, so it is trimmed less often.
MAX_TIME_SHARE: Final = 0.001


@contextmanager
def rare_collections(new_objects: int) -> Iterator[None]:
    """Within the block, collect garbage only after the number of objects has grown by at least ``new_objects``."""
    youngest, middle, oldest = gc.get_threshold()
    gc.set_threshold(max(youngest, new_objects), middle, oldest)
    try:
        yield
    finally:
        gc.set_threshold(youngest, middle, oldest)


@cache
def keep_freed_memory() -> None:
    """Make glibc keep the memory of large payloads, instead of returning it to the system each time.

    Freeing one large block raises glibc's thresholds (mallopt(3), "dynamic mmap threshold"). Receiving a message of 64
    KiB then takes 112 us of CPU time instead of 128.

    Only the first call acts. Later blocks would come from the calling thread's heap, and stay resident there.
    """
    # Allocate a block and free it at once. That is cheap, because ``calloc`` touches none of its pages.
    bytes(KEPT_BYTES)


def return_freed_memory() -> float:
    """Return free pages to the system. Returns the seconds after which to call this again.

    glibc gives threads separate heaps, and by itself returns only the free space at the end of each. One live object
    near the end would keep a heap as large as it was during that thread's largest burst.
    """
    began = time.monotonic()
    trim_heap()
    return max(RETURN_S, (time.monotonic() - began) / MAX_TIME_SHARE)
