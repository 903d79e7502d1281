"""``DelayQueue``: the jobs that wait for their start time, or for the end of a retry's backoff."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from math import inf
from typing import Final

# Timers are capped, because they do not notice when the wall clock is set or the machine is suspended.
MAX_TIMER_S: Final = 60.0
# At most this many due jobs are released without yielding to the event loop.
DUE_BATCH: Final = 5000


def timer_s(remaining_ms: int) -> float:
    """Return how long to sleep before checking a wall-clock deadline again."""
    # The extra millisecond keeps the timer from firing just before the deadline.
    return min(max(remaining_ms, 0) / 1000 + 0.001, MAX_TIMER_S)


class DelayQueue:
    """A heap of jobs by wall-clock time, with one timer for the earliest."""

    def __init__(self, wall_ms: Callable[[], int], on_due: Callable[[str], object]) -> None:
        self._wall_ms = wall_ms
        self._on_due = on_due
        # Each entry is (due_ms, revision, job_id). Discarded entries are removed from the heap lazily.
        self._entries: dict[str, tuple[int, int, str]] = {}
        self._heap: list[tuple[int, int, str]] = []
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def next_ms(self) -> float:
        """No job is due before this time."""
        return self._heap[0][0] if self._heap else inf

    def add(self, job_id: str, due_ms: int, revision: int) -> None:
        """Delay a job until ``due_ms``.

        ``revision`` is the Raft store's revision at the job's creation, so of jobs with equal times the oldest is
        first.
        """
        entry = due_ms, revision, job_id
        self._entries[job_id] = entry
        heappush(self._heap, entry)
        if self._heap[0] is entry:
            self._set_timer()

    def discard(self, job_id: str) -> None:
        removed = self._entries.pop(job_id, None)
        # Rebuild the heap once most of its entries are discarded ones.
        if removed is not None and len(self._heap) > 2 * len(self._entries):
            self._heap = list(self._entries.values())
            heapify(self._heap)

    def close(self) -> None:
        self._entries.clear()
        self._heap.clear()
        self._set_timer()

    def _set_timer(self) -> None:
        """Cancel the timer, and start a new one if a job is waiting."""
        if self._timer is not None:
            self._timer.cancel()
        if self._heap:
            due_ms, _, _ = self._heap[0]
            delay_s = timer_s(due_ms - self._wall_ms())
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._release_due)

    def _release_due(self) -> None:
        now_ms = self._wall_ms()
        for _ in range(DUE_BATCH):
            if not self._heap:
                break
            due_ms, _, job_id = self._heap[0]
            if due_ms > now_ms:
                break
            entry = heappop(self._heap)
            if self._entries.get(job_id) is entry:
                del self._entries[job_id]
                self._on_due(job_id)
        self._set_timer()
