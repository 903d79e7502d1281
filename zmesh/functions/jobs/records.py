"""What the strong store holds of the jobs of one function: its keys and their values (docs/spec/15-jobs.md)."""

from __future__ import annotations

import enum
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.public import exported_from
from zmesh.errors import MessageTooLarge, UsageError
from zmesh.state.protocol.kv_store import KIB, VALUE_BYTES, Compare, CompareTarget, Delete, Operation, Put, Relation
from zmesh.state.strong.access_check import JOBS

MAX_VALUE_BYTES: Final = VALUE_BYTES - KIB  # of arguments, a step, an answer or a result; the rest is for its heading
MAX_ID_CHARS: Final = 200
# a job counts as 2**weight bytes of the backlog
LEAST_WEIGHT = 10
MOST_WEIGHT = 20


@exported_from("zmesh")
class JobState(enum.StrEnum):
    """How far a job is."""

    QUEUED = "queued"  # it waits for a worker, or for the end of the pause before a retry
    RUNNING = "running"  # a worker has it; it may be in ``Context.sleep``
    ASKING = "asking"  # it waits in ``Context.input`` for an answer
    DONE = "done"  # its function has returned
    FAILED = "failed"  # its function has raised, or it has lost too many nodes
    CANCELLED = "cancelled"  # somebody has cancelled it


ENDED: Final = (JobState.DONE, JobState.FAILED, JobState.CANCELLED)


@exported_from("zmesh")
class JobStatus(Struct, frozen=True, kw_only=True):
    """A job at one moment. Times are in ms since the epoch, by the clock of the node that has noted them."""

    function: str = ""  # the name of its function
    id: str = ""  # unique among the jobs of that function
    state: JobState = JobState.QUEUED  # how far it is
    caller: str = ""  # the node that has spawned it, as that node says
    owner: str = ""  # whom a gateway has spawned it for; "" for a job of a program
    tags: dict[str, str] = {}  # notes of whoever has spawned it
    created_ms: int = 0  # when it was spawned
    changed_ms: int = 0  # when this status began
    node: str = ""  # where it runs, or has run last
    starts: int = 0  # how often a worker has begun its function
    fraction: float | None = None  # of its last ``Context.progress``
    text: str = ""  # of the same
    question: str = ""  # while it asks
    question_id: str = ""  # tells that question from the job's others
    schema: dict[str, Any] | None = None  # the JSON schema of the answer
    complaint: str = ""  # why the last answer to that question did not fit
    wakes_ms: int = 0  # the end of its sleep, or of the pause before a retry; else 0
    error_type: str = ""  # the class of the error that has failed it, or is retried
    error_text: str = ""  # the text of that error
    obstacle: str = ""  # why no worker can take it, or its step cannot be stored, and what to do; else ""
    trace_id: str = ""  # of its OpenTelemetry trace, if it has one
    cursor: str = ""  # for ``Jobs.list(before=...)``, which goes on after this job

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


class JobRecord(JobStatus, frozen=True, kw_only=True, omit_defaults=True):
    """A status as it is stored, with what only workers need."""

    token: Annotated[str, Meta(pattern="^[0-9a-f]{32}\\Z")]  # names its data: an id may be used again, a token never
    weight: Annotated[int, Meta(ge=LEAST_WEIGHT, le=MOST_WEIGHT)]
    worker: str = ""  # that has claimed it
    is_parked: bool = False  # it only waits, so it cannot be what ends its node
    losses: int = 0  # of its node, since its last new step
    failures: int = 0  # exceptions, since it was spawned or retried by hand
    data_bytes: int = 0  # about the size of its arguments and steps
    details: bytes | None = None  # of an error that the function lists in ``raises``
    trace: dict[str, str] = {}  # the headers that continue its trace


class StepRecord(Struct, array_like=True, frozen=True):
    step: JobStep
    result: bytes


class EndedJob(Struct, array_like=True, frozen=True):
    """An entry in the list of ended jobs, from which the oldest are removed."""

    job_id: str  # "" once its status is removed
    size: int  # in bytes
    has_data: bool  # arguments or steps are left


_write: Final = msgspec.msgpack.Encoder().encode
_read_record: Final = msgspec.msgpack.Decoder(JobRecord).decode
_MARKS: Final = {state: state.value[0].encode() for state in JobState}
STATE_BY_MARK: Final = {mark: state for state, mark in _MARKS.items()}


def write_record(record: JobRecord) -> bytes:
    """The first letter of the state leads, so that the policy and counts need not decode the rest."""
    return _MARKS[record.state] + _write(record)


def read_record(value: bytes) -> JobRecord | None:
    """None for a value that is no record. Every node that may ask can write some, and must not stop a worker."""
    try:
        record = _read_record(memoryview(value)[1:])
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return record if _MARKS[record.state] == value[:1] else None


def weight_of(size: int) -> int:
    return max(LEAST_WEIGHT, (size - 1).bit_length())


def checked_size(data: bytes, what: str) -> bytes:
    if len(data) > MAX_VALUE_BYTES:
        raise MessageTooLarge(
            f"{what}: {len(data):,} bytes, but a job can store {MAX_VALUE_BYTES:,} at once: keep large data in a file "
            "or a database, and pass its name"
        )
    return data


def checked_id(job_id: object) -> str:
    if not (isinstance(job_id, str) and 0 < len(job_id) <= MAX_ID_CHARS and job_id.isprintable() and "/" not in job_id):
        raise UsageError(f"a job's id is a text of 1 to {MAX_ID_CHARS} characters without '/', not {job_id!r:.100}")
    return str.__str__(job_id)


def at(key: str, revision: int) -> Compare:
    """The condition that a key is unchanged since that revision; with 0, that it is absent."""
    return Compare(key, CompareTarget.MOD_REVISION, Relation.EQUAL, revision)


DIRECTORY: Final = f"{JOBS}/"  # followed by the name of each function that has had a worker or a job


class JobKeys:
    """The keys of one function. Those that end in a slash are prefixes."""

    def __init__(self, function: str) -> None:
        root = f"{JOBS}{function}/"
        self.entry = DIRECTORY + function
        self.live = f"{root}live/"  # what workers watch: the next three
        self.open = f"{self.live}job/"  # by id: an unfinished job. Its revision fences all writes of its worker
        self.worker = f"{self.live}worker/"  # by its name, under its lease
        self.bell = f"{self.live}bell"  # its value is the id of the job that has got an answer last
        self.status = f"{root}status/"  # by id
        self.result = f"{root}result/"  # by id, so that one read gets it with the status
        self.timeline = f"{root}timeline/"  # by token, once the steps are deleted
        self.ended = f"{root}ended/"  # by time and token
        self.counts = f"{root}count/"  # only the versions of these keys count
        self._data = f"{root}data/"

    def data(self, record: JobRecord) -> str:
        """The prefix of a job's arguments, steps and answers."""
        return f"{self._data}{record.token}/"

    def data_of(self, end_key: str) -> str:
        return f"{self._data}{end_key.rpartition(' ')[2]}/"

    def count(self, way: str, weight: int) -> str:
        """The key that is put whenever a job of this weight comes ``in`` to the backlog, or goes ``out``."""
        return f"{self.counts}{way}/{weight}"

    def end_key(self, record: JobRecord) -> str:
        return f"{self.ended}{record.changed_ms:015d} {record.token}"

    def opening(self, job_id: str, record: JobRecord) -> tuple[Put, Put]:
        """The writes that give a job to a worker, or to none."""
        value = write_record(record)
        return Put(self.open + job_id, value), Put(self.status + job_id, value)

    def ending(self, job_id: str, record: JobRecord, size: int, *, has_data: bool) -> tuple[Operation, ...]:
        """The writes that end a job. The answer to the first is the number of ended jobs of its weight."""
        value = write_record(record)
        return (
            Put(self.count("out", record.weight), b""),
            Delete(self.open + job_id),
            Put(self.status + job_id, value),
            Put(self.end_key(record), _write(EndedJob(job_id, size + len(value), has_data))),
        )
