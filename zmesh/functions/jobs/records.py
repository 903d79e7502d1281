"""The keys and values under which the Raft store holds the jobs of one function (docs/spec/15-jobs.md).

The names and the order of the fields here are a stored format, which nodes of earlier versions read and write too.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from zmesh.base.interpreter.moved import former_names
from zmesh.functions.jobs.status import JobState, JobStatus, JobStep
from zmesh.state.protocol.chunks import JOBS, MAX_JSON_VALUE_BYTES
from zmesh.state.protocol.kv_store import (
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
from zmesh.state.strong.access_check import JOB_ARGUMENTS
from zmesh.state.strong.store import unexpected

# A job counts as 2**size_class bytes of the backlog.
MIN_SIZE_CLASS: Final = 10
ENDED_JOB_BYTES: Final = 1024  # the memory that the keys of an ended job take on each replica, beside their values
MAX_SIZE_CLASS: Final = 20  # Earlier versions take a record with a larger class for no job at all.
MAX_EXTRA_MIB: Final = MAX_JSON_VALUE_BYTES >> MAX_SIZE_CLASS
JOB_FORMAT: Final = 6  # the latest storage format of a history that this version can replay
FORMAT_5: Final = 5  # the first with ordered histories, attempts, time limits and cleanup steps
JOB_CHILD: Final = "child "  # below a job's data, followed by "FUNCTION/ID": a link to a job that it has spawned
MAX_OBSTACLE_CHARS: Final = 4096
DEPARTURE_KEYS: Final = 256  # are shared by all workers. After a collision, an attempt that has moved is listed as lost
T = TypeVar("T")


class JobRecord(JobStatus, frozen=True, kw_only=True, omit_defaults=True, gc=False):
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
    trace: dict[str, str] = field(default_factory=dict)  # the headers that continue its trace
    format: int = 0  # the storage format that a worker must know to run the job, if that is 5 or later
    # A blocked job is stored as queued, since earlier versions take a record with an unknown state for no job at all.
    is_blocked: bool = False
    is_unblocked: bool = False  # an operator has accepted that the code diverges from the history
    declined_by: tuple[str, ...] = ()  # the workers whose code cannot run the job
    earlier_retries: int = 0  # the ``generation`` at its last retry by hand
    parent_uid: str = ""
    parent_generation: int = 0  # that of its parent, when the parent spawned it or last retried it
    worker_format: int = 0  # ``JOB_FORMAT`` of the worker that claimed it last; earlier versions drop this field
    is_cancelled_with_parent: bool = False
    concurrency_key: str = ""  # the hash of the key that the job holds, from its first claim until it ends
    computed_key: str = ""  # the same hash, from a worker that has computed it for the dispatcher, until the next claim
    missing_function: str = ""  # the next attempt calls the job's function only once this one has a worker
    began_ms: int = 0  # when the latest attempt began, until that attempt has a key of its own
    cancelled_ms: int = 0  # when that attempt was cancelled
    extra_mib: Annotated[int, Meta(ge=0, le=MAX_EXTRA_MIB)] = 0  # of its arguments, beyond ``MAX_SIZE_CLASS``

    @property
    def backlog_class(self) -> int:
        return self.size_class + self.extra_mib

    @property
    def generation(self) -> int:
        """How often the job was retried, automatically or by hand. Moving to another worker does not count."""
        return self.earlier_retries + self.failures

    @property
    def unclaimed_state(self) -> JobState:
        return JobState.ASKING if self.question_id else JobState.QUEUED

    @property
    def is_declined(self) -> bool:
        """Whether the last worker that claimed the job could not run it: it is blocked, or cannot be decoded."""
        return bool(self.declined_by and self.obstacle) and not (self.worker or self.wakes_ms or self.has_ended)

    @property
    def is_hidden(self) -> bool:
        """Whether workers of earlier versions must not claim the job."""
        return self.format >= FORMAT_5 or self.state is JobState.CANCELLED


class StepRecord(Struct, array_like=True, frozen=True):
    """A step as it is stored, with its encoded result."""

    step: JobStep
    result: bytes


class EndedJob(Struct, array_like=True, frozen=True):
    """An entry in the list of ended jobs, from which ``JobRetention`` deletes the oldest."""

    job_id: str  # "" once its status is deleted
    size: int  # in bytes
    has_data: bool  # keys below its data are left
    # Earlier versions neither write nor read the rest.
    is_done: bool | None = None
    parent_key: str = ""  # exists for as long as the job's parent may still run
    has_only_log: bool = False  # its data is just the log of its first attempt, which is deleted without a read


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_record: Final = msgspec.msgpack.Decoder(JobRecord).decode
TAG_BY_STATE: Final[dict[JobState, bytes]] = {
    state: state.value[0].encode() for state in JobState if state is not JobState.BLOCKED
}
_FORMAT_6_TAG: Final = b"6"  # of an open key, in any state


def write_record(record: JobRecord) -> bytes:
    """Encode a record. Its tag, the state's first letter, leads, so the policy and counts need not decode the rest."""
    return TAG_BY_STATE[record.state] + _encode(record)


def write_open_record(record: JobRecord) -> bytes:
    """Encode a record for its open key, with a tag that is unknown to the workers that cannot run the job.

    Workers of format 5 must still see who holds a concurrency key. They decline such a job: see ``FORMAT_6_GUARD``.
    """
    value = write_record(record)
    if record.format > FORMAT_5 and not record.concurrency_key:
        return _FORMAT_6_TAG + value[1:]
    return value[:1].upper() + value[1:] if record.is_hidden else value


def decode_or_none(value: bytes, kind: type[T]) -> T | None:
    """Decode a stored value; None if it is malformed."""
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except (msgspec.MsgspecError, ValueError):
        return None


def read_record(value: bytes) -> JobRecord | None:
    """Decode a record; None if it is malformed. Any caller can write such a value, which must not stop a worker."""
    try:
        record = _decode_record(memoryview(value)[1:])
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    tag = TAG_BY_STATE.get(record.state)
    return record if tag is not None and value[:1] in (tag, tag.upper(), _FORMAT_6_TAG) else None


def write_worker(stall_reason: str) -> bytes:
    """The value of a worker's key: its format as one byte, and why it is stalled. Formats 3 and 4 leave it empty."""
    return bytes([JOB_FORMAT]) + stall_reason.encode()


def stall_reason_of(worker: bytes) -> str:
    return worker[1:].decode(errors="replace")


def is_same_claim(one: JobRecord, other: JobRecord) -> bool:
    """Whether two records belong to the same attempt. Its open key is rewritten when the job is hidden or cancelled."""
    return (one.uid, one.worker, one.starts) == (other.uid, other.worker, other.starts)


def declined(record: JobRecord, reason: str, *, is_blocked: bool) -> JobRecord:
    """The record by which ``record.worker`` leaves a job to workers with other code. Each of them tries it once."""
    released = without_worker_fields(record) if is_blocked else record
    return replace(
        released,
        state=released.unclaimed_state,
        worker="",
        is_suspended=False,
        wakes_ms=0,
        obstacle=reason[:MAX_OBSTACLE_CHARS],
        is_blocked=is_blocked,
        format=max(record.format, FORMAT_5) if is_blocked else record.format,  # format 4 detects no divergence
        declined_by=(*record.declined_by, record.worker),
    )


def describe_declined(job_id: str, record: JobRecord, count: int) -> str:
    """What to tell an operator about ``count`` declined jobs, of which this is one."""
    state = "is blocked" if record.is_blocked else "is waiting for a worker with other code"
    others = f" (one of {count:,} jobs that cannot continue)" if count > 1 else ""
    return f"job {job_id!r}{others} {state}: {record.obstacle}"


def without_worker_fields(record: JobRecord) -> JobRecord:
    """The record without the fields that apply only while a worker has the job."""
    record = replace(record, question="", question_id="", schema=None, complaint="")
    return replace(record, worker="", is_suspended=False, wakes_ms=0, obstacle="", is_blocked=False)


def without_error(record: JobRecord) -> JobRecord:
    return replace(record, error_type="", error_text="", details=None)


def size_class_of(size: int) -> int:
    """The base-2 logarithm of a size in bytes, rounded up, within the range of the size classes."""
    return min(MAX_SIZE_CLASS, max(MIN_SIZE_CLASS, (size - 1).bit_length()))


def backlog_bytes(backlog_class: int) -> int:
    """How much of the backlog a job takes. Each class doubles that up to 1 MiB, and then adds 1 MiB."""
    if backlog_class <= MAX_SIZE_CLASS:
        return 1 << backlog_class
    return (backlog_class - MAX_SIZE_CLASS + 1) << MAX_SIZE_CLASS


# -- keys --------------------------------------------------------------------------------------------------------------

DIRECTORY: Final = f"{JOBS}/"  # followed by the name of each function that has had a worker or a job


class JobKeys:
    """The keys of one function's jobs. Those that end in a slash are prefixes."""

    def __init__(self, function: str) -> None:
        root = f"{JOBS}{function}/"
        self.root = root
        self.directory_entry = DIRECTORY + function
        self.live = f"{root}live/"  # what the dispatcher watches: the following keys, up to ``status``
        self.open = f"{self.live}job/"  # by id: an unfinished job. Its revision fences all writes of its worker
        self.worker = f"{self.live}worker/"  # by name, under its lease: see ``write_worker``
        self.dispatcher = f"{self.live}worker-dispatcher/"  # by ``JobSettings.fingerprint``: the name of a worker
        self.registrations = f"{self.live}worker"  # the common prefix of those two, which every worker watches
        self.answered = f"{self.live}bell"  # its value is the id of the job that was answered last
        self.interval = f"{self.live}interval"  # how long healthy jobs have gone without showing progress
        self.schedule = f"{self.live}schedule"  # a ``ScheduleState``
        self.scheduler = f"{self.schedule}/"  # by name, under its lease: a worker that has a schedule
        self.permit = f"{self.live}permit/"  # by number: see ``RateLimiter``
        # See ``KeyLimiter``. Gates sort before holds and jobs, so a read in pages sees no gate without its claims.
        self.gate = f"{self.live}gate/"
        self.hold = f"{self.live}hold/"
        self.computing = f"{self.live}computing"  # the uids of the jobs whose keys a new dispatcher is computing
        self.status = f"{root}status/"  # by id
        self.result = f"{root}result/"  # by id, so that one read gets it with the status
        self.timeline = f"{root}timeline/"  # by uid, once the steps are deleted
        self.ended = f"{root}ended/"  # by time and uid
        self.pruned = f"{root}pruned"  # a sentence that says when and why finished jobs were last deleted early
        self.counts = f"{root}count/"  # the versions of these keys are the counters of ``JobBacklog``
        self._data = f"{root}data/"
        self._departures = f"{root}left/"

    def departure(self, worker: str) -> str:
        """The key that has a worker's name if the worker has shut down gracefully, and left suspended jobs."""
        return f"{self._departures}{zlib.crc32(worker.encode()) % DEPARTURE_KEYS}"

    def data(self, record: JobRecord) -> str:
        """The prefix of a job's arguments, steps and answers."""
        return self.data_by_uid(record.uid)

    def data_by_uid(self, uid: str) -> str:
        return f"{self._data}{uid}/"

    def count(self, direction: str, size_class: int) -> str:
        """The key that is put whenever a job of this size class comes "in" to the backlog, or goes "out"."""
        return f"{self.counts}{direction}/{size_class}"

    def count_writes(self, direction: str, record: JobRecord) -> list[Put]:
        """A job above 1 MiB has a second counter, beside the one that earlier versions know."""
        return [Put(self.count(direction, each), b"") for each in sorted({record.size_class, record.backlog_class})]

    def end_key(self, record: JobRecord) -> str:
        """The job's key in the list of ended jobs, which sorts by time."""
        return f"{self.ended}{record.changed_ms:015d} {record.uid}"

    def open_writes(self, job_id: str, record: JobRecord) -> tuple[Put, Put]:
        """The writes that queue a job, or assign it to ``record.worker``."""
        value = write_record(record)
        open_value = write_open_record(record) if record.is_hidden else value
        return Put(self.open + job_id, open_value), Put(self.status + job_id, value)

    def end_writes(
        self,
        job_id: str,
        record: JobRecord,
        size: int,
        *,
        has_data: bool,
        has_log: bool = False,
        cleanup: JobRecord | None = None,
    ) -> tuple[Operation, ...]:
        """The writes that end a job. The reply to the first is the number of ended jobs of its size class.

        A cancelled job keeps ``cleanup`` under its open key, until a worker has run its cleanup steps.
        """
        value = write_record(record)
        is_done = record.state is JobState.DONE
        has_only_log = has_log and not has_data
        size += ENDED_JOB_BYTES + len(value)
        ended = EndedJob(job_id, size, has_data or has_log, is_done, parent_key_of(record), has_only_log)
        return (
            *self.count_writes("out", record),
            Delete(self.open + job_id) if cleanup is None else Put(self.open + job_id, write_open_record(cleanup)),
            Put(self.status + job_id, value),
            Put(self.end_key(record), _encode(ended)),
        )


def children_in(data: Iterable[KeyValue], prefix: str) -> dict[tuple[str, str], int]:
    """The children whose links begin with this prefix, the oldest first, as ``{(function, id): link's revision}``."""
    links = sorted((entry for entry in data if entry.key.startswith(prefix)), key=lambda link: link.create_revision)
    names = ((link.key.removeprefix(prefix).partition("/"), link.mod_revision) for link in links)
    return {(function, job_id): revision for (function, _, job_id), revision in names}


def parent_key_of(record: JobRecord) -> str:
    """The key of the arguments of a job's parent, which are deleted when the parent is done or removed; or ""."""
    if not record.parent:
        return ""
    function = record.parent.partition("/")[0]
    return JobKeys(function).data_by_uid(record.parent_uid) + JOB_ARGUMENTS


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
    items = page_at(done, index).items
    return items[0] if items else None


# Pickles of the release 24b7f1a7 name this module.
__getattr__ = former_names(__name__, "zmesh.functions.jobs.status", only="JobCounts JobState JobStatus JobStep")
