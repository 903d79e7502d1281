"""``ReadyQueue``: the order in which one worker claims the free jobs of a function."""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

STEAL_AFTER_S: Final = 0.02  # for how long an idle worker leaves a job to its preferred worker
MAX_OVERTAKING_S: Final = 1.0  # by how much a worker's own jobs may overtake older jobs of a busy worker


class ReadyQueue:
    """The ids of the jobs that a worker could claim now, first in, first out, with work stealing.

    All workers see the same free jobs. If each claimed the oldest, all claims but one would fail. So a hash of its id
    gives each job a preferred worker. A worker claims its own jobs first, and steals another worker's job once that
    has waited for a while. This only saves transactions: any worker may run any job.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._worker_index = 0
        self._worker_count = 1
        # Both map a job's id to the time when it was added.
        self._own: OrderedDict[str, float] = OrderedDict()
        self._others: OrderedDict[str, float] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._own or self._others)

    def set_position(self, worker_index: int, worker_count: int) -> None:
        """Set this worker's position among all workers, sorted by name. It applies to jobs that are added later."""
        self._worker_index = worker_index
        self._worker_count = worker_count

    def add(self, job_id: str, *, at_front: bool) -> None:
        queue = self._own if self._is_own(job_id) else self._others
        queue[job_id] = self._clock()
        if at_front:
            queue.move_to_end(job_id, last=False)

    def discard(self, job_id: str) -> None:
        self._own.pop(job_id, None)
        self._others.pop(job_id, None)

    def delay_s(self) -> float:
        """How long until ``pop`` may be called; 0 for now. The queue must not be empty."""
        if self._own:
            return 0.0
        delay_s = _first_added_at(self._others) + STEAL_AFTER_S - self._clock()
        return max(delay_s, 0.001) if delay_s > 0 else 0.0

    def pop(self) -> str:
        """Remove the job that is to be claimed next, and return its id."""
        queue = self._others if self._should_steal() else self._own
        job_id, _ = queue.popitem(last=False)
        return job_id

    def _is_own(self, job_id: str) -> bool:
        return self._worker_count <= 1 or zlib.crc32(job_id.encode()) % self._worker_count == self._worker_index

    def _should_steal(self) -> bool:
        if not self._others:
            return False
        if not self._own:
            return True
        return _first_added_at(self._others) + MAX_OVERTAKING_S < _first_added_at(self._own)


def _first_added_at(queue: OrderedDict[str, float]) -> float:
    return next(iter(queue.values()))
