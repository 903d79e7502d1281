"""What callers see of a job: its id, state, status and steps.

Clients import this module, so it must stay free of asyncio and of the Raft store. The names of the fields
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

    QUEUED = "queued"
    """The job is waiting for a worker, its start time, a limit, or the backoff before a retry."""
    RUNNING = "running"
    """A worker has claimed the job, which may be sleeping in ``Context.sleep``."""
    ASKING = "asking"
    """The job is waiting in ``Context.input`` for an answer."""
    DONE = "done"
    """The job's function has returned."""
    FAILED = "failed"
    """The job's function raised an exception, or the job crashed too many workers."""
    CANCELLED = "cancelled"
    """The job was cancelled."""
    BLOCKED = "blocked"
    """The job's code has diverged from its history. ``JobStatus.obstacle`` says where."""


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

    function: str = ""
    """The name of the job's function."""
    id: str = ""
    """The job's id, which is unique among the jobs of its function."""
    state: JobState = JobState.QUEUED
    """Whether the job is queued, running, asking for input, done, failed, cancelled or blocked."""
    caller: str = ""
    """The name of the node that spawned the job, as reported by that node."""
    owner: str = ""
    """The gateway token that spawned the job, as ``NAME~SUFFIX``, or "" if a program did."""
    tags: dict[str, str] = {}
    """The labels that the job was spawned with."""
    created_ms: int = 0
    """When the job was spawned, in ms since the epoch."""
    changed_ms: int = 0
    """When the status last changed, in ms since the epoch."""
    node: str = ""
    """The node where the job is running, or last ran."""
    starts: int = 0
    """The number of attempts: how often a worker has started the job's function."""
    fraction: float | None = None
    """The completed fraction from 0 to 1 that the job last passed to ``Context.progress``."""
    text: str = ""
    """The text that the job last passed to ``Context.progress``."""
    question: str = ""
    """The prompt, while the job is waiting for input."""
    question_id: str = ""
    """The id that distinguishes the open question from the job's other questions."""
    schema: dict[str, Any] | None = None
    """The JSON schema of the answer to the open question."""
    complaint: str = ""
    """The validation error of the last answer to the open question."""
    wakes_ms: int = 0
    """When the job's delay, sleep or retry backoff ends, in ms since the epoch, or 0 if there is none."""
    error_type: str = ""
    """The class name of the exception that failed the job, or that caused the current retry."""
    error_text: str = ""
    """The message of the exception that failed the job, or that caused the current retry."""
    obstacle: str = ""
    """Why the job cannot continue, and what to do about that. It is "" if nothing blocks the job."""
    trace_id: str = ""
    """The id of the job's OpenTelemetry trace, if it has one."""
    cursor: str = ""
    """Pass this as ``before`` to ``Jobs.list`` to continue the list after this job."""
    parent: str = ""
    """The job that spawned this job, as "FUNCTION/ID", or "" if there is none."""
    question_number: int = 0
    """How often the job has asked for input, including repeats after an invalid answer."""
    priority: MessagePriority = MessagePriority.NORMAL
    """Queued jobs with a higher priority start first."""
    start_ms: int = 0
    """The requested or scheduled start time, in ms since the epoch, or 0 if there is none."""
    time_limit_s: float | None = None
    """The time limit per attempt that the job was spawned with."""

    @property
    def has_ended(self) -> bool:
        """Whether it is done, failed or cancelled."""
        return self.state in ENDED


@exported_from("zmesh")
class JobStep(JsonStruct, frozen=True):
    """A recorded step of a job."""

    name: str
    """The name of the step's function, or the beginning of an input's question."""
    kind: str
    """One of "step", "input" and "sleep"."""
    node: str
    """The node where the step ran."""
    began_ms: int
    """When the step began, in ms since the epoch."""
    ended_ms: int
    """When the step ended, in ms since the epoch. For a sleep, this may be in the future."""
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

    time_ms: int
    """When the record was logged, in ms since the epoch."""
    level: str
    """The name of the log level, such as "WARNING"."""
    logger: str
    """The name of the logger."""
    message: str
    """The log message, followed by the traceback if the record has one."""


@exported_from("zmesh")
class JobAttempt(JsonStruct, frozen=True, kw_only=True):
    """One run of a job's function on a worker. Times are in ms since the epoch, by that worker's clock."""

    number: int
    """The attempt's number, starting at 1."""
    node: str = ""
    """The node where the attempt ran."""
    began_ms: int = 0
    """When the worker claimed the job, in ms since the epoch, or 0 if that is unknown."""
    ended_ms: int = 0
    """When the attempt ended, in ms since the epoch. It is 0 while the attempt runs, or if the time is unknown."""
    outcome: str = "running"
    """One of "running", "done", "failed", "lost" (the worker died), "moved", "cancelled" and "blocked".

    An attempt has "moved" if its worker was drained or shut down.
    """
    error_type: str = ""
    """The class name of the exception that the attempt raised."""
    error_text: str = ""
    """The exception's message, or the reason why the job was blocked."""
    traceback: str = ""
    """The traceback of the exception and its causes, without the frames of zmesh."""
    log: list[JobLogRecord] = []
    """The attempt's last log records, the oldest first."""


@exported_from("zmesh")
class JobCounts(JsonStruct, frozen=True, kw_only=True):
    """How many jobs of one function are in each state. Ended jobs count while they are kept."""

    function: str
    """The function's name."""
    queued: int = 0
    """How many jobs are waiting for a worker, a limit or their start time."""
    running: int = 0
    """How many jobs are running or sleeping."""
    asking: int = 0
    """How many jobs are waiting for input."""
    done: int = 0
    """How many jobs have succeeded."""
    failed: int = 0
    """How many jobs have failed."""
    cancelled: int = 0
    """How many jobs were cancelled."""
    workers: int = 0
    """How many workers currently accept the function's jobs."""
    obstacle: str = ""
    """Why some jobs cannot continue, and what to do about that. It is "" if nothing blocks them."""
    oldest_queued_ms: int = 0
    """When the oldest queued job was spawned or became due, in ms since the epoch, or 0 if none is due."""
    blocked: int = 0
    """How many jobs have code that has diverged from their history."""
    stuck: int = 0
    """How many unfinished jobs cannot continue, for the reason in ``obstacle`` or for another."""
    delayed: int = 0
    """How many of the queued jobs are waiting for their start time, or for the backoff before a retry."""
    queue_bytes: int = 0
    """How much of the function's queue its unfinished jobs use."""
    queue_limit_bytes: int = 0
    """The size at which the queue refuses new jobs."""


@exported_from("zmesh")
class JobSchedule(JsonStruct, frozen=True, kw_only=True):
    """The cron schedule of a function, with its last and next runs. Times are in ms since the epoch."""

    function: str
    """The function's name."""
    cron: str
    """The cron expression."""
    timezone: str
    """The name of the schedule's time zone."""
    next_ms: int = 0
    """When the next run is due. The time is in the past for an overdue run, and 0 if this node cannot tell."""
    last_ms: int = 0
    """When the last run was due, or 0 if there was none."""
    last_job_id: str = ""
    """The id of the last run's job."""
    last_state: JobState | None = None
    """The state of the last run's job, for as long as that job is kept."""
    skipped: int = 0
    """How many runs were skipped, because they could not start before the next run was due."""
    obstacle: str = ""
    """Why the next run cannot start, and what to do about that. It is "" if nothing blocks the run."""


def id_suffix(function: str) -> str:
    """Return the suffix of a function's generated job ids, from which ``Jobs.find`` can tell the function."""
    return f"{zlib.crc32(function.encode()):08x}"[-ID_SUFFIX_CHARS:]


def checked_id(job_id: object) -> str:
    if not (isinstance(job_id, str) and 0 < len(job_id) <= MAX_ID_CHARS and job_id.isprintable() and "/" not in job_id):
        raise UsageError(
            f"a job id must be a string of 1 to {MAX_ID_CHARS} printable characters without '/', not {job_id!r:.100}"
        )
    # Return a plain ``str`` even for a subclass that overrides ``__str__``, such as an enum.
    return str.__str__(job_id)
