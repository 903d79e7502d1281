"""What callers see of a job: its id, state, status and steps.

Attached clients import this module, so it must stay free of asyncio and of the Raft store. The names of the fields
are part of the stored format of ``records.py``.
"""

from __future__ import annotations

import enum
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from msgspec import Struct, json, structs

from zmesh.base.model import MessagePriority
from zmesh.base.public import exported_from
from zmesh.errors import UsageError

MAX_ID_CHARS: Final = 200
MAX_POSITION: Final = 10**12 - 1  # The keys of a job's output have twelve digits.
ID_SUFFIX_CHARS: Final = 4


@exported_from("zmesh")
class JobState(enum.StrEnum):
    """The state of a job."""

    QUEUED = "queued"  # it waits for a worker, its start time, a limit, or the backoff before a retry
    RUNNING = "running"  # a worker has claimed it; it may be in ``Context.sleep``
    ASKING = "asking"  # it waits in ``Context.input`` for an answer
    DONE = "done"  # its function has returned
    FAILED = "failed"  # its function raised an exception, or it crashed too many workers
    CANCELLED = "cancelled"  # somebody has cancelled it
    BLOCKED = "blocked"  # its code has diverged from its history; ``obstacle`` says where


ENDED: Final = (JobState.DONE, JobState.FAILED, JobState.CANCELLED)


class JsonStruct(Struct, frozen=True):
    """A struct that a web application can return as it is."""

    def to_dict(self) -> dict[str, Any]:
        """The fields as plain JSON values, exactly as the HTTP API returns them."""
        return json.decode(json.encode(self), type=dict[str, Any])

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        """FastAPI serializes an unknown class by calling ``dict`` on it."""
        return iter(self.to_dict().items())

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: Any) -> Any:
        """Lets the class be the return annotation of a FastAPI route, or a field of a pydantic model."""
        schemas = sys.modules["pydantic_core"].core_schema
        fields = {
            field.name: schemas.typed_dict_field(handler.generate_schema(field.type), required=field.required)
            for field in structs.fields(cls)
        }
        as_dict = schemas.typed_dict_schema(fields)

        def validate(value: object, validate_dict: Callable[[object], dict[str, Any]]) -> object:
            return value if isinstance(value, cls) else cls(**validate_dict(value))

        def serialize(value: JsonStruct) -> dict[str, Any]:
            return structs.asdict(value)

        serialization = schemas.plain_serializer_function_ser_schema(serialize, return_schema=as_dict)
        return schemas.no_info_wrap_validator_function(validate, as_dict, serialization=serialization)


@exported_from("zmesh")
class JobStatus(JsonStruct, frozen=True, kw_only=True):
    """A job at one moment. Times are in ms since the epoch, by the clock of the node that recorded them."""

    function: str = ""  # the name of its function
    id: str = ""  # unique among the jobs of that function
    state: JobState = JobState.QUEUED  # the job's state
    caller: str = ""  # the name of the node that spawned the job, as reported by that node
    owner: str = ""  # the gateway token that spawned the job; "" if a program did
    tags: dict[str, str] = {}  # labels that were passed when the job was spawned
    created_ms: int = 0  # when it was spawned
    changed_ms: int = 0  # when the status last changed
    node: str = ""  # the node where the job is running, or last ran
    starts: int = 0  # attempts: how often a worker has started its function
    fraction: float | None = None  # the fraction from the last ``Context.progress``
    text: str = ""  # the text from the last ``Context.progress``
    question: str = ""  # the prompt, while the job is waiting for input
    question_id: str = ""  # distinguishes that question from the job's others
    schema: dict[str, Any] | None = None  # the JSON schema of the answer
    complaint: str = ""  # the validation error of the last answer to that question
    wakes_ms: int = 0  # when the job's delay, its sleep or its backoff before a retry ends; otherwise 0
    error_type: str = ""  # the class of the exception that failed the job, or that caused the current retry
    error_text: str = ""  # the message of that exception
    obstacle: str = ""  # why the job cannot continue, and what to do; otherwise ""
    trace_id: str = ""  # the id of the job's OpenTelemetry trace, if it has one
    cursor: str = ""  # for ``Jobs.list(before=...)``, which continues after this job
    parent: str = ""  # "FUNCTION/ID" of the job that spawned this one; otherwise ""
    question_number: int = 0  # how often the job has asked for input, including again after an invalid answer
    priority: MessagePriority = MessagePriority.NORMAL  # queued jobs with a higher priority start first
    start_ms: int = 0  # the start time that it was spawned with, or its time in a schedule; otherwise 0
    time_limit_s: float | None = None  # the time limit that it was spawned with

    @property
    def has_ended(self) -> bool:
        """Whether it is done, failed or cancelled."""
        return self.state in ENDED


@exported_from("zmesh")
class JobStep(JsonStruct, frozen=True):
    """A recorded step of a job."""

    name: str  # the name of the step's function; for an input, the beginning of its question
    kind: str  # "step", "input" or "sleep"
    node: str  # where it has run
    began_ms: int  # when it began
    ended_ms: int  # when it ended; for a sleep, this may be in the future
    result: str = ""
    """The beginning of the ``repr`` of its result or answer, or "" if there is none or you may not read it."""


@exported_from("zmesh")
class JobOutput(JsonStruct, frozen=True):
    """An item of ``Job.stream``: a value that the job has emitted, or a notice that earlier values are superseded."""

    position: int
    """The item's number, counted from 1. ``Job.stream(after=position)`` continues with the next item."""
    value: Any
    """What was passed to ``Context.emit``, as plain JSON data. It is None in a notice."""
    step: str
    """The name of the step whose output this is, or "" outside any step."""
    supersedes: list[int]
    """In a notice, the positions of the values to discard, as after an interrupted step. Otherwise it is empty."""


@exported_from("zmesh")
class JobLogRecord(JsonStruct, frozen=True):
    """A record that a job has written with the ``logging`` module."""

    time_ms: int  # when it was logged
    level: str  # such as "WARNING"
    logger: str  # the name of the logger
    message: str  # followed by the traceback, if the record has one


@exported_from("zmesh")
class JobAttempt(JsonStruct, frozen=True, kw_only=True):
    """One run of a job's function on a worker. Times are in ms since the epoch, by that worker's clock."""

    number: int  # 1 for the first attempt
    node: str = ""  # where it ran
    began_ms: int = 0  # when the worker claimed the job; 0 if that is unknown
    ended_ms: int = 0  # when it ended; 0 while it is running, or if that is unknown
    outcome: str = "running"  # or "done", "failed", "lost" (its worker died), "moved", "cancelled" or "blocked"
    error_type: str = ""  # the class of the exception that it raised
    error_text: str = ""  # the message of that exception, or why the job was blocked
    traceback: str = ""  # of that exception and its causes, without the frames of zmesh
    log: list[JobLogRecord] = []  # its last log records, the oldest first


@exported_from("zmesh")
class JobCounts(JsonStruct, frozen=True, kw_only=True):
    """How many jobs of one function are in each state. Ended jobs count while they are kept."""

    function: str  # the function's name
    queued: int = 0  # jobs that are waiting for a worker, a limit or their time
    running: int = 0  # jobs that are running or sleeping
    asking: int = 0  # jobs that are waiting for input
    done: int = 0  # jobs that succeeded
    failed: int = 0  # jobs that failed
    cancelled: int = 0  # jobs that were cancelled
    workers: int = 0  # the number of workers that currently accept these jobs
    obstacle: str = ""  # why some of these jobs cannot continue, and what to do; otherwise ""
    oldest_queued_ms: int = 0  # when the oldest queued job was spawned or became due; 0 if none is due
    blocked: int = 0  # jobs whose code has diverged from their history
    stuck: int = 0  # the unfinished jobs that cannot continue, for the reason in ``obstacle`` or for another
    delayed: int = 0  # those of the queued jobs that wait for their start time, or for the backoff before a retry
    queue_bytes: int = 0
    """How much of the function's queue its unfinished jobs use."""
    queue_limit_bytes: int = 0
    """The size at which the queue refuses new jobs."""


@exported_from("zmesh")
class JobSchedule(JsonStruct, frozen=True, kw_only=True):
    """The cron schedule of a function, with its last and next runs. Times are in ms since the epoch."""

    function: str  # the function's name
    cron: str  # the cron expression
    timezone: str  # the name of its time zone
    next_ms: int = 0  # when the next run is due; in the past if it is overdue, and 0 if this node cannot tell
    last_ms: int = 0  # when the last run was due; 0 if there was none
    last_job_id: str = ""  # the job of that run
    last_state: JobState | None = None  # the state of that job, for as long as it is kept
    skipped: int = 0  # runs that were left out, because they could not start before the next one was due
    obstacle: str = ""  # why the next run cannot start, and what to do; otherwise ""


def id_suffix(function: str) -> str:
    """The last digits of the ids that are generated for a function's jobs. They spare ``Jobs.find`` a search."""
    return f"{zlib.crc32(function.encode()):08x}"[-ID_SUFFIX_CHARS:]


def checked_id(job_id: object) -> str:
    if not (isinstance(job_id, str) and 0 < len(job_id) <= MAX_ID_CHARS and job_id.isprintable() and "/" not in job_id):
        raise UsageError(
            f"a job id must be a string of 1 to {MAX_ID_CHARS} printable characters without '/', not {job_id!r:.100}"
        )
    return str.__str__(job_id)
