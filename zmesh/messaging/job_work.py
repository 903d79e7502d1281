"""Marks the work that an accepted job is waiting for, so that a full store admits its writes.

A job frees its space in the Raft store only by finishing. Suppose that a job calls an actor, and the full store refuses
the actor's write. The job would then wait for space that only the job itself can free. To prevent this deadlock, a
job's requests carry a flag, and their handlers pass the flag on to their own requests.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from typing import Final


class JobWork:
    """Marks the code in a ``with`` block as the work of a job.

    Tasks that start in the block inherit this object through the context variable ``JOB_WORK``. The end of the block
    clears ``is_active``, so a task that outlives its job or request no longer counts as the work of a job.
    """

    is_active = True

    def __enter__(self) -> None:
        self._token = JOB_WORK.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_active = False
        # If a task is garbage collected, ``__exit__`` runs in another context, where ``reset`` raises ``ValueError``.
        with suppress(ValueError):
            JOB_WORK.reset(self._token)
        # The token would keep the task's context alive.
        del self._token


JOB_WORK: Final[ContextVar[JobWork | None]] = ContextVar("zmesh_job_work", default=None)


def is_job_work() -> bool:
    """Whether the current task or thread belongs to a running job, or to a request that a job is waiting for."""
    work = JOB_WORK.get()
    return work is not None and work.is_active
