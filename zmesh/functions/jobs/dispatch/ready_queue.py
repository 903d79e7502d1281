"""``ReadyQueue``: the order in which a function's unclaimed jobs are offered to workers."""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from zmesh.base.model import MessagePriority


class ReadyQueue:
    """A priority queue of the ids of jobs that are ready to start. Jobs of equal priority are in FIFO order."""

    def __init__(self) -> None:
        # This event is set whenever a job is added.
        self.wakeup = asyncio.Event()
        # The dispatcher moves jobs from the queue to this set until a worker that can run them has a free slot.
        self.skipped: dict[str, None] = {}
        # Each priority has an ordered set of job ids. The highest priority comes first.
        self._levels: dict[int, OrderedDict[str, None]] = {level: OrderedDict() for level in reversed(MessagePriority)}

    def __bool__(self) -> bool:
        return any(self._levels.values())

    def add(self, job_id: str, *, at_front: bool, priority: int = MessagePriority.NORMAL) -> None:
        """Add a job, which must not be in the queue already."""
        level = self._levels[priority]
        level[job_id] = None
        if at_front:
            level.move_to_end(job_id, last=False)
        self.wakeup.set()

    def discard(self, job_id: str) -> None:
        self.skipped.pop(job_id, None)
        for level in self._levels.values():
            level.pop(job_id, None)

    def pop(self) -> str:
        """Remove the next job, and return its id. The queue must not be empty."""
        highest_nonempty = next(filter(None, self._levels.values()))
        job_id, _ = highest_nonempty.popitem(last=False)
        return job_id
