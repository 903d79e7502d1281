"""The keys and values under which the strong store holds the jobs of one function (docs/spec/15-jobs.md).

The names and the order of the fields here are a stored format, which nodes of earlier versions read and write too.
"""

from __future__ import annotations

import enum
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from zmesh.base.public import exported_from
from zmesh.errors import MessageTooLarge, UsageError
from zmesh.state.protocol.kv_store import (
    KIB,
    VALUE_BYTES,
    Compare,
    CompareTarget,
    Delete,
    KeyValue,
    Operation,
    Put,
    ReadResult,
    Relation,
    TxnDone,
)
from zmesh.state.strong.access_check import JOBS
from zmesh.state.strong.store import unexpected

MAX_VALUE_BYTES: Final = VALUE_BYTES - KIB  # of arguments, a step, an answer or a result; the rest is for its header
MAX_ID_CHARS: Final = 200
# A job counts as 2**size_class bytes of the backlog.
MIN_SIZE_CLASS: Final = 10
MAX_SIZE_CLASS: Final = 20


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


class JobRecord(JobStatus, frozen=True, kw_only=True, omit_defaults=True):
    """A status as it is stored, with the fields that only workers need."""

    # Names the job's data. An id may be used again after the job was deleted; a uid never is.
    uid: Annotated[str, Meta(pattern="^[0-9a-f]{32}\\Z")] = field(name="token")
    size_class: Annotated[int, Meta(ge=MIN_SIZE_CLASS, le=MAX_SIZE_CLASS)] = field(name="weight")
    worker: str = ""  # the worker that has claimed the job
    # The job only waits, so a crash of its node is not its fault.
    is_suspended: bool = field(default=False, name="is_parked")
    # How often its node has died since its last new step.
    crashes: int = field(default=0, name="losses")
    failures: int = 0  # exceptions, since it was spawned or retried by hand
    data_bytes: int = 0  # the approximate size of its arguments and steps
    details: bytes | None = None  # of an error that the function lists in ``raises``
    trace: dict[str, str] = {}  # the headers that continue its trace


class StepRecord(Struct, array_like=True, frozen=True):
    """A step as it is stored, with its encoded result."""

    step: JobStep
    result: bytes


class EndedJob(Struct, array_like=True, frozen=True):
    """An entry in the list of ended jobs, from which ``JobRetention`` deletes the oldest."""

    job_id: str  # "" once its status is deleted
    size: int  # in bytes
    has_data: bool  # arguments or steps are left


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_record: Final = msgspec.msgpack.Decoder(JobRecord).decode
_TAG_BY_STATE: Final = {state: state.value[0].encode() for state in JobState}
STATE_BY_TAG: Final = {tag: state for state, tag in _TAG_BY_STATE.items()}


def write_record(record: JobRecord) -> bytes:
    """Encode a record. Its tag, the state's first letter, leads, so the policy and counts need not decode the rest."""
    return _TAG_BY_STATE[record.state] + _encode(record)


def read_record(value: bytes) -> JobRecord | None:
    """Decode a record; None if it is malformed. Any caller can write such a value, which must not stop a worker."""
    try:
        record = _decode_record(memoryview(value)[1:])
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return record if _TAG_BY_STATE[record.state] == value[:1] else None


def without_worker_fields(record: JobRecord) -> JobRecord:
    """The record without the fields that apply only while a worker has the job."""
    record = replace(record, question="", question_id="", schema=None, complaint="")
    return replace(record, worker="", is_suspended=False, wakes_ms=0, obstacle="")


def without_error(record: JobRecord) -> JobRecord:
    return replace(record, error_type="", error_text="", details=None)


def size_class_of(size: int) -> int:
    """The base-2 logarithm of a size in bytes, rounded up."""
    return max(MIN_SIZE_CLASS, (size - 1).bit_length())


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


# -- keys --------------------------------------------------------------------------------------------------------------

DIRECTORY: Final = f"{JOBS}/"  # followed by the name of each function that has had a worker or a job


class JobKeys:
    """The keys of one function's jobs. Those that end in a slash are prefixes."""

    def __init__(self, function: str) -> None:
        root = f"{JOBS}{function}/"
        self.directory_entry = DIRECTORY + function
        self.live = f"{root}live/"  # what workers watch: the next three
        self.open = f"{self.live}job/"  # by id: an unfinished job. Its revision fences all writes of its worker
        self.worker = f"{self.live}worker/"  # by name: a worker, under its lease
        self.answered = f"{self.live}bell"  # its value is the id of the job that was answered last
        self.status = f"{root}status/"  # by id
        self.result = f"{root}result/"  # by id, so that one read gets it with the status
        self.timeline = f"{root}timeline/"  # by uid, once the steps are deleted
        self.ended = f"{root}ended/"  # by time and uid
        self.counts = f"{root}count/"  # the versions of these keys are the counters of ``JobBacklog``
        self._data = f"{root}data/"

    def data(self, record: JobRecord) -> str:
        """The prefix of a job's arguments, steps and answers."""
        return f"{self._data}{record.uid}/"

    def data_of(self, end_key: str) -> str:
        """The same prefix, from the job's key in the list of ended jobs."""
        return f"{self._data}{end_key.rpartition(' ')[2]}/"

    def count(self, direction: str, size_class: int) -> str:
        """The key that is put whenever a job of this size class comes "in" to the backlog, or goes "out"."""
        return f"{self.counts}{direction}/{size_class}"

    def end_key(self, record: JobRecord) -> str:
        """The job's key in the list of ended jobs, which sorts by time."""
        return f"{self.ended}{record.changed_ms:015d} {record.uid}"

    def open_writes(self, job_id: str, record: JobRecord) -> tuple[Put, Put]:
        """The writes that queue a job, or assign it to ``record.worker``."""
        value = write_record(record)
        return Put(self.open + job_id, value), Put(self.status + job_id, value)

    def end_writes(self, job_id: str, record: JobRecord, size: int, *, has_data: bool) -> tuple[Operation, ...]:
        """The writes that end a job. The reply to the first is the number of ended jobs of its size class."""
        value = write_record(record)
        return (
            Put(self.count("out", record.size_class), b""),
            Delete(self.open + job_id),
            Put(self.status + job_id, value),
            Put(self.end_key(record), _encode(EndedJob(job_id, size + len(value), has_data))),
        )


# -- transactions ------------------------------------------------------------------------------------------------------


def unchanged(key: str, revision: int) -> Compare:
    """The condition that a key was last written at this revision."""
    return Compare(key, CompareTarget.MOD_REVISION, Relation.EQUAL, revision)


def absent(key: str) -> Compare:
    """The condition that a key does not exist."""
    return unchanged(key, 0)


def page_at(done: TxnDone, index: int) -> ReadResult:
    """The result of the read at this position of a transaction."""
    found = done.answers[index]
    if isinstance(found, int):
        raise unexpected(done)
    return found


def item_at(done: TxnDone, index: int) -> KeyValue | None:
    """The result of the ``Get`` at this position of a transaction; None if its key does not exist."""
    return next(iter(page_at(done, index).items), None)
