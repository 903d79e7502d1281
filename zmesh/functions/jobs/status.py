"""What callers see of a job: its id, state, status and steps.

Attached clients import this module, so it must stay free of asyncio and of the strong store. The names of the fields
are part of the stored format of ``records.py``.
"""

from __future__ import annotations

import enum
from typing import Any, Final

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.errors import UsageError

MAX_ID_CHARS: Final = 200


@exported_from("zmesh")
class JobState(enum.StrEnum):
    """The state of a job."""

    QUEUED = "queued"  # it waits for a worker, or for the end of the backoff before a retry
    RUNNING = "running"  # a worker has it; it may be in ``Context.sleep``
    ASKING = "asking"  # it waits in ``Context.input`` for an answer
    DONE = "done"  # its function has returned
    FAILED = "failed"  # its function has raised, or it has lost too many nodes
    CANCELLED = "cancelled"  # somebody has cancelled it


ENDED: Final = (JobState.DONE, JobState.FAILED, JobState.CANCELLED)


@exported_from("zmesh")
class JobStatus(Struct, frozen=True, kw_only=True):
    """A job at one moment. Times are in ms since the epoch, by the clock of the node that recorded them."""

    function: str = ""  # the name of its function
    id: str = ""  # unique among the jobs of that function
    state: JobState = JobState.QUEUED  # its state
    caller: str = ""  # the node that has spawned it, as that node says
    owner: str = ""  # whom a gateway has spawned it for; "" for a job of a program
    tags: dict[str, str] = {}  # labels from whoever spawned it
    created_ms: int = 0  # when it was spawned
    changed_ms: int = 0  # when this status began
    node: str = ""  # where it runs, or has run last
    starts: int = 0  # attempts: how often a worker has started its function
    fraction: float | None = None  # of its last ``Context.progress``
    text: str = ""  # of its last ``Context.progress``
    question: str = ""  # while it asks
    question_id: str = ""  # distinguishes that question from the job's others
    schema: dict[str, Any] | None = None  # the JSON schema of the answer
    complaint: str = ""  # the validation error of the last answer to that question
    wakes_ms: int = 0  # the end of its sleep, or of the backoff before a retry; else 0
    error_type: str = ""  # the class of the error that has failed it, or is retried
    error_text: str = ""  # the text of that error
    obstacle: str = ""  # why no worker can take it, or its step cannot be stored, and what to do; else ""
    trace_id: str = ""  # of its OpenTelemetry trace, if it has one
    cursor: str = ""  # for ``Jobs.list(before=...)``, which continues after this job

    @property
    def has_ended(self) -> bool:
        """Whether it is done, failed or cancelled."""
        return self.state in ENDED


@exported_from("zmesh")
class JobStep(Struct, frozen=True):
    """A recorded step of a job."""

    name: str  # of the step's function; for an input, the beginning of its question
    kind: str  # "step", "input" or "sleep"
    node: str  # where it has run
    began_ms: int  # when it began
    ended_ms: int  # when it ended; for a sleep, that may lie ahead


@exported_from("zmesh")
class JobCounts(Struct, frozen=True, kw_only=True):
    """How many jobs of one function are in each state. Ended jobs count while they are kept."""

    function: str  # its name
    queued: int = 0  # wait for a worker
    running: int = 0  # run or sleep
    asking: int = 0  # wait for an answer
    done: int = 0  # have returned
    failed: int = 0  # have failed
    cancelled: int = 0  # were cancelled
    workers: int = 0  # how many take its jobs now
    obstacle: str = ""  # why jobs wait that no worker can take, and what to do; else ""
    oldest_queued_ms: int = 0  # when the oldest queued job was spawned; 0 if there is none


def checked_id(job_id: object) -> str:
    if not (isinstance(job_id, str) and 0 < len(job_id) <= MAX_ID_CHARS and job_id.isprintable() and "/" not in job_id):
        raise UsageError(
            f"a job id must be a string of 1 to {MAX_ID_CHARS} characters without '/', not {job_id!r:.100}"
        )
    return str.__str__(job_id)
