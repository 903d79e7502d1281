"""``ReadyQueue``: the order in which one worker claims the free jobs of a function."""

from __future__ import annotations

import asyncio
import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from zmesh.base.model import MessagePriority

STEAL_AFTER_S: Final = 0.02  # for how long an idle worker leaves a job to its preferred worker
MAX_OVERTAKING_S: Final = 1.0  # by how much a worker's own jobs may overtake older jobs of a busy worker


class ReadyQueue:
    """The ids of the jobs that a worker could claim now: by priority, and then first in, first out, with work stealing.

    All workers see the same free jobs. If each claimed the oldest, all claims but one would fail. So a hash of its id
    gives each job a preferred worker. A worker claims its own jobs first, and steals another worker's job once that
    has waited for a while. This only saves transactions: any worker may run any job.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.wakeup = asyncio.Event()  # set whenever a job is added
        self._clock = clock
        self._worker_index = 0
        self._worker_count = 1
        self._levels: dict[int, _PriorityLevel] = {each: _PriorityLevel() for each in reversed(MessagePriority)}
        self._queue_by_job: dict[str, OrderedDict[str, float]] = {}

    def __bool__(self) -> bool:
        return bool(self._queue_by_job)

    def set_position(self, worker_index: int, worker_count: int) -> None:
        """Set this worker's position among all workers, sorted by name. It applies to jobs that are added later."""
        self._worker_index = worker_index
        self._worker_count = worker_count

    def add(self, job_id: str, *, at_front: bool, priority: int = MessagePriority.NORMAL) -> None:
        """The job must not be in the queue."""
        level = self._levels[priority]
        queue = level.own if self._is_own(job_id) else level.others
        self._queue_by_job[job_id] = queue
        queue[job_id] = self._clock()
        if at_front:
            queue.move_to_end(job_id, last=False)
        self.wakeup.set()

    def discard(self, job_id: str) -> None:
        queue = self._queue_by_job.pop(job_id, None)
        if queue is not None:
            del queue[job_id]

    def delay_s(self) -> float:
        """How long until ``pop`` may be called; 0 for now. The queue must not be empty."""
        for level in self._levels.values():
            if level.own:
                return 0.0
        delay_s = _first_added_at(self._highest_level().others) + STEAL_AFTER_S - self._clock()
        return max(delay_s, 0.001) if delay_s > 0 else 0.0

    def pop(self) -> str:
        """Remove the job that is to be claimed next, and return its id."""
        level = self._highest_level()
        queue = level.others if level.should_steal() else level.own
        job_id, _ = queue.popitem(last=False)
        del self._queue_by_job[job_id]
        return job_id

    def _is_own(self, job_id: str) -> bool:
        return self._worker_count <= 1 or zlib.crc32(job_id.encode()) % self._worker_count == self._worker_index

    def _highest_level(self) -> _PriorityLevel:
        for level in self._levels.values():
            if level.own or level.others:
                return level
        raise IndexError("the ready queue is empty")


class _PriorityLevel:
    """The ready jobs of one priority. Both queues map a job's id to the time when it was added."""

    def __init__(self) -> None:
        self.own: OrderedDict[str, float] = OrderedDict()
        self.others: OrderedDict[str, float] = OrderedDict()

    def should_steal(self) -> bool:
        if not self.others:
            return False
        if not self.own:
            return True
        return _first_added_at(self.others) + MAX_OVERTAKING_S < _first_added_at(self.own)


def _first_added_at(queue: OrderedDict[str, float]) -> float:
    return next(iter(queue.values()))
