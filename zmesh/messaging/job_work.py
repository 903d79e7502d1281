"""Marks the work that an accepted job is waiting for, so that a full store admits its writes.

A job frees its space in the store only by finishing. If the store refused a write of an actor that the job calls, the
job would wait for space that only it can free. So a job's requests carry a flag, and their handlers pass it on.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final


class _JobWork:
    """Tasks inherit this object, so a task that outlives its job or request sees that it has ended."""

    is_active = True


JOB_WORK: Final[ContextVar[_JobWork | None]] = ContextVar("zmesh_job_work", default=None)


def is_job_work() -> bool:
    """Whether the current task or thread belongs to a running job, or to a request that a job is waiting for."""
    work = JOB_WORK.get()
    return work is not None and work.is_active


@contextmanager
def as_job_work() -> Iterator[None]:
    work = _JobWork()
    token = JOB_WORK.set(work)
    try:
        yield
    finally:
        work.is_active = False
        # A task that is garbage collected runs this in another context.
        with suppress(ValueError):
            JOB_WORK.reset(token)
