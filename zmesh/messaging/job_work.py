"""Marks the work that an accepted job is waiting for, so that a full store admits its writes.

A job frees its space in the store only by finishing. If the store refused a write of an actor that the job calls, the
job would wait for space that only it can free. So a job's requests carry a flag, and their handlers pass it on.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from typing import Final


class JobWork:
    """Marks the code in a ``with`` block as the work of a job.

    Tasks inherit this object, so a task that outlives its job or request sees that it has ended.
    """

    is_active = True

    def __enter__(self) -> None:
        self._token = JOB_WORK.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_active = False
        # A task that is garbage collected runs this in another context.
        with suppress(ValueError):
            JOB_WORK.reset(self._token)
        # The token would keep the task's context alive.
        del self._token


JOB_WORK: Final[ContextVar[JobWork | None]] = ContextVar("zmesh_job_work", default=None)


def is_job_work() -> bool:
    """Whether the current task or thread belongs to a running job, or to a request that a job is waiting for."""
    work = JOB_WORK.get()
    return work is not None and work.is_active
