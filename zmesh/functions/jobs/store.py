"""``JobStore``: what a caller does with the jobs of one function in the strong store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from math import inf
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import message_sources
from zmesh.coordinator.coordination import ProcessDirectory
from zmesh.errors import (
    BacklogFull,
    InvalidArguments,
    MinorityPartition,
    NetworkError,
    NotJoined,
    UnknownJob,
    WrongJobState,
)
from zmesh.functions.jobs.records import (
    LEAST_WEIGHT,
    MOST_WEIGHT,
    JobKeys,
    JobRecord,
    JobState,
    JobStatus,
    JobStep,
    StepRecord,
    at,
    read_record,
    weight_of,
)
from zmesh.functions.jobs.retention import KEPT_JOBS, JobRetention
from zmesh.functions.jobs.retry import ANSWER_S, follow, item, page, patiently
from zmesh.messaging.context import NodeContext
from zmesh.messaging.pending_requests import without_deadline
from zmesh.state.protocol.kv_store import (
    Compare,
    CompareTarget,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    Range,
    Relation,
    Txn,
)
from zmesh.state.strong.access_check import JOB_ANSWER, JOB_ARGUMENTS, JOB_STEP, from_caller

BACKLOG_SHARE: Final = 4  # of ``durable_limit_bytes``, since the store is in memory
GRANT_SHARE: Final = 16  # of the backlog's free room, which jobs of one weight may fill before all are counted again
REVIEW_S: Final = 2.0  # between two looks at the workers, while somebody waits for a job
VERDICT_S: Final = 2.0  # for the worker to say whether an answer fits
TIMELINE_STEPS: Final = 100
_PUBLIC: Final = JobStatus.__struct_fields__


class JobSnapshot(NamedTuple):
    """A job at one revision of the store."""

    record: JobRecord
    status: KeyValue
    result: KeyValue | None
    revision: int


class _Waiter:
    """The news for one reader of one job."""

    __slots__ = ("bell", "item", "must_read")

    def __init__(self) -> None:
        self.bell = asyncio.Event()
        self.must_read = True
        self.item: KeyValue | None = None


class JobStore:
    """The jobs of one function. Methods raise ``MinorityPartition`` and ``Refused``, as the store does."""

    def __init__(self, function: str, processes: ProcessDirectory, runtime: NodeContext, limit_bytes: int) -> None:
        store = processes.store
        self._has_ended = processes.has_ended
        self.function = function
        self.store = store
        self.keys = JobKeys(function)
        self.runtime = runtime
        self.archive = JobRetention(store, self.keys, runtime, limit_bytes // BACKLOG_SHARE)
        self.timeout_s = runtime.with_min_wait(ANSWER_S)
        self.latest = 0  # the revision of the last change of a status that this node has made or seen
        self._tasks = runtime.tasks
        self._limit_bytes = limit_bytes // BACKLOG_SHARE
        self._room_bytes = self._limit_bytes  # of the backlog, when it was last counted
        self._below: dict[int, int] = {}  # by weight: a spawn needs a count of jobs that is lower than this
        self._waiters: dict[str, dict[_Waiter, None]] = {}  # by the key of a status
        self._feeding: asyncio.Task[None] | None = None
        self._is_fed = False  # changes are watched
        self._fed_until = inf  # the revision of the watch's last change, once it has had one
        self._failure: NetworkError | None = None  # that has ended the watch
        self._workers: frozenset[str] = frozenset()  # as of the last read

    # -- spawning ------------------------------------------------------------------------------------------------------

    async def spawn(
        self, job_id: str | None, arguments: bytes, owner: str, tags: Mapping[str, str]
    ) -> tuple[str, bool]:
        """Store a job, unless there is one with this id. Returns the id, and whether the job is new."""
        runtime = self.runtime
        keys = self.keys
        token = message_sources.get()[1]()
        job_id = job_id or token
        now_ms = runtime.wall_ms()
        weight = weight_of(len(arguments) + sum(len(name) + len(text) for name, text in tags.items()) * 2)
        record = JobRecord(
            token=token,
            weight=weight,
            caller=runtime.node_id,
            owner=owner,
            tags=dict(tags),
            created_ms=now_ms,
            changed_ms=now_ms,
            data_bytes=len(arguments),
            trace=runtime.tracing.headers() or {},
        )
        count = keys.count("in", weight)
        status = keys.status + job_id
        stored = Put(keys.data(record) + JOB_ARGUMENTS, from_caller(runtime.node_id, arguments))
        writes = Put(count, b""), stored, *keys.opening(job_id, record)
        while True:
            below = self._below.get(weight, 0)
            has_room = Compare(count, CompareTarget.VERSION, Relation.LESS, below)
            listing = () if self._below else (Put(keys.entry, b""),)
            instead: tuple[Operation, ...] = Get(status), Range(keys.counts), *listing
            try:
                done = await self.store.transact(Txn((at(status, 0), has_room), writes, instead), self.timeout_s)
            except MinorityPartition as error:
                raise MinorityPartition(f"{self.function} cannot get the job {job_id!r}: {error}") from None
            if done.succeeded:
                self.latest = max(self.latest, done.revision)
                return job_id, True
            if item(done, 0) is not None:
                return job_id, False
            self._grant(weight, page(done, 1).items)

    def _grant(self, weight: int, counts: Sequence[KeyValue]) -> None:
        """Counts only grow. So spawners need no common sum, which would make them take turns."""
        ins, waiting = self._count(counts)
        room = self._room_bytes >> weight
        if room <= 0:
            raise BacklogFull(
                f"{self.function} has {waiting:,} unfinished jobs, which fill the {self._limit_bytes:,} "
                "bytes for them, so this one was not stored: try again later, start more workers, or raise "
                "durable_limit_bytes"
            )
        self._below[weight] = ins[weight] + max(1, room // GRANT_SHARE)

    def _count(self, counts: Sequence[KeyValue]) -> tuple[dict[int, int], int]:
        """Note the free room. Returns how many jobs of each weight there have been, and how many are unfinished."""
        versions = {each.key: each.version for each in counts}
        ins = {each: versions.get(self.keys.count("in", each), 0) for each in range(LEAST_WEIGHT, MOST_WEIGHT + 1)}
        waiting = {each: ins[each] - versions.get(self.keys.count("out", each), 0) for each in ins}
        self._room_bytes = self._limit_bytes - sum(number << each for each, number in waiting.items())
        return ins, sum(waiting.values())

    @property
    def is_half_full(self) -> bool:
        """Whether the backlog was, when it was last counted."""
        return 2 * self._room_bytes <= self._limit_bytes

    async def count_room(self) -> int:
        """The free bytes of the backlog."""
        self._count(page(await self.store.read((Range(self.keys.counts),), self.timeout_s), 0).items)
        return self._room_bytes

    # -- reading -------------------------------------------------------------------------------------------------------

    async def read(self, job_id: str, timeout_s: float = 0.0) -> tuple[JobRecord, KeyValue]:
        """A job's record, and its key. Raises ``UnknownJob``."""
        reads = Get(self.keys.status + job_id), Range(self.keys.worker)
        done = await self.store.read(reads, timeout_s or self.timeout_s)
        self._note_workers(page(done, 1).items)
        return self.checked(job_id, item(done, 0))

    async def look(self, job_id: str, timeout_s: float) -> JobSnapshot:
        """Raises ``UnknownJob``."""
        done = await self.store.read((Get(self.keys.status + job_id), Get(self.keys.result + job_id)), timeout_s)
        return JobSnapshot(*self.checked(job_id, item(done, 0)), item(done, 1), done.revision)

    def checked(self, job_id: str, found: KeyValue | None) -> tuple[JobRecord, KeyValue]:
        if found is None or (record := read_record(found.value)) is None:
            raise UnknownJob(
                f"{self.function} has no job {job_id!r}: of those that have ended, the last {KEPT_JOBS:,} are kept "
                "for a week"
            )
        self.latest = max(self.latest, found.mod_revision)
        return record, found

    async def count_workers(self) -> int:
        done = await self.store.read((Range(self.keys.worker),), self.timeout_s)
        self._note_workers(page(done, 0).items)
        return len(self._workers)

    def _note_workers(self, items: Sequence[KeyValue]) -> None:
        """Workers end the leases of dead ones. That of the last stays until it expires, and must not count."""
        had_workers = bool(self._workers)
        names = (each.key.removeprefix(self.keys.worker) for each in items)
        self._workers = frozenset(name for name in names if not self._has_ended(name.rpartition(" ")[0]))
        if had_workers != bool(self._workers) and self._is_fed:
            self._ring_all()

    @property
    def obstacle(self) -> str:
        """As of the last read."""
        if self._workers:
            return ""
        return (
            f"no worker takes jobs of {self.function!r}: start one with 'zmesh-node --agent MODULE'. If one runs, it "
            "is drained or cut off, its function is not marked durable=True, or the policy does not let it offer that"
        )

    def status_of(self, record: JobRecord, found: KeyValue) -> JobStatus:
        fields = {name: getattr(record, name) for name in _PUBLIC}
        fields.update(function=self.function, id=found.key.removeprefix(self.keys.status))
        fields.update(cursor=str(found.create_revision), trace_id=record.trace.get("traceparent", "")[3:35])
        fields["obstacle"] = "" if record.has_ended else self.obstacle or record.obstacle
        if self.obstacle and record.state is JobState.RUNNING:
            fields["state"] = JobState.QUEUED
        return JobStatus(**fields)

    async def value(self, key: str) -> bytes | None:
        found = await self.store.value(key, self.timeout_s)
        return None if found is None else found.value

    async def steps(self, job_id: str) -> list[JobStep]:
        record, _ = await self.read(job_id)
        steps: list[JobStep] = []
        if record.state is not JobState.DONE:
            items, _ = await self.store.items(self.keys.data(record) + JOB_STEP, self.timeout_s)
            items.sort(key=lambda each: each.create_revision)
            steps = [msgspec.msgpack.decode(each.value, type=StepRecord).step for each in items[-TIMELINE_STEPS:]]
        if (kept := await self.value(self.keys.timeline + record.token)) is not None:  # it may have ended meanwhile
            steps = msgspec.msgpack.decode(kept, type=list[JobStep])
        return sorted(steps, key=lambda step: step.began_ms)

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def changes(self, job_id: str, seen: JobSnapshot | None = None) -> AsyncGenerator[tuple[JobRecord, KeyValue]]:
        """A job now, and again whenever it or ``obstacle`` may have changed. It waits out outages of the store.

        A slow reader gets the latest state. All readers share one watch, since the store limits the watches of a node.
        ``seen`` saves the first read, unless the watch has passed a later change on already.
        """
        with self._waiting(self.keys.status + job_id) as waiter:
            revision = 0
            last = None
            if seen is not None and self._is_fed and self._fed_until <= seen.revision and self._workers:
                waiter.must_read = False
                revision = seen.status.mod_revision
                last = (seen.record, seen.status)
            while True:
                await waiter.bell.wait()
                waiter.bell.clear()
                if self._failure is not None:
                    raise type(self._failure)(*self._failure.args)
                if waiter.must_read:
                    waiter.must_read = False
                    last = await patiently(self.read, job_id)
                    revision = last[1].mod_revision
                if waiter.item is not None and waiter.item.mod_revision > revision:
                    revision = waiter.item.mod_revision
                    last = self.checked(job_id, waiter.item if waiter.item.version else None)
                if last is not None:
                    yield last

    @contextmanager
    def _waiting(self, key: str) -> Iterator[_Waiter]:
        waiter = _Waiter()
        self._waiters.setdefault(key, {})[waiter] = None
        if self._feeding is None:
            self._failure = None
            with without_deadline():
                self._feeding = self._tasks.supervise("watch of jobs", self._feed)
        if self._is_fed:
            waiter.bell.set()
        try:
            yield waiter
        finally:
            del self._waiters[key][waiter]
            if not self._waiters[key]:
                del self._waiters[key]

    async def _feed(self) -> None:
        """Watch for as long as somebody waits, and a moment longer."""
        watching = asyncio.ensure_future(follow(self.store, self.keys.status, self._begin_anew, self._take))
        incidents = self.runtime.incidents
        try:
            while not (await asyncio.wait([watching], timeout=REVIEW_S))[0]:
                if self._waiters:
                    await self._review_workers()
                else:
                    self._feeding = None
                    self._is_fed = False
                    return
            try:
                watching.result()
            except NetworkError as error:
                self._fail_all(error)
        except asyncio.CancelledError:
            self._fail_all(NotJoined("this node has left the mesh, and the job goes on without it"))
            raise
        finally:
            incidents.end(IncidentKind.JOBS_WAITING, source=self.function)
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    async def _review_workers(self) -> None:
        """Tell the waiters, and the operator, whether there is a worker."""
        with suppress(NetworkError):  # an absent store has an incident of its own
            await self.count_workers()
        incidents = self.runtime.incidents
        if self.obstacle and self._waiters:
            incidents.begin(IncidentKind.JOBS_WAITING, source=self.function, reason=self.obstacle)
        else:
            incidents.end(IncidentKind.JOBS_WAITING, source=self.function)

    async def _begin_anew(self) -> None:
        self._is_fed = True
        self._fed_until = inf
        self._ring_all(must_read=True)

    def _ring_all(self, *, must_read: bool = False) -> None:
        for waiters in self._waiters.values():
            for waiter in waiters:
                waiter.must_read |= must_read
                waiter.bell.set()

    def _take(self, news: Sequence[KeyValue]) -> None:
        for each in news:
            self._fed_until = each.mod_revision
            for waiter in self._waiters.get(each.key, ()):
                waiter.item = each
                waiter.must_read |= not self._workers  # a job that moves may have found its first worker
                waiter.bell.set()

    def _fail_all(self, error: NetworkError) -> None:
        self._failure = error
        self._feeding = None
        self._is_fed = False
        self._ring_all()

    # -- changing ------------------------------------------------------------------------------------------------------

    async def answer(self, job_id: str, data: bytes, question_id: str | None) -> None:
        """Store an answer. Only a worker can check it, so this waits a moment for its verdict."""
        record, found = await self.read(job_id)
        asked = record.question_id
        has_workers = bool(self._workers)
        key = f"{self.keys.data(record)}{JOB_ANSWER}{asked}"
        while True:
            if record.state is not JobState.ASKING or record.question_id != asked:
                raise WrongJobState(f"the job {job_id!r} is {record.state}, and has no such open question")
            if question_id not in (None, asked):
                raise WrongJobState(f"the job {job_id!r} asks another question now: {record.question!r:.200}")
            writes = Put(key, data), Put(self.keys.bell, job_id.encode())
            txn = Txn((at(found.key, found.mod_revision), at(key, 0)), writes, (Get(found.key), Get(key)))
            done = await self.store.transact(txn, self.timeout_s)
            if done.succeeded:
                break
            if item(done, 1) is not None:
                raise WrongJobState(f"the question of the job {job_id!r} has an answer already")
            record, found = self.checked(job_id, item(done, 0))
        with suppress(TimeoutError, UnknownJob):
            async with (
                asyncio.timeout(self.runtime.with_min_wait(VERDICT_S) if has_workers else 0.0),
                aclosing(self.changes(job_id)) as changes,
            ):
                async for record, found in changes:
                    if record.question_id != asked:
                        return
                    if record.complaint and found.mod_revision > done.revision and await self._is_refused(job_id, key):
                        raise InvalidArguments(f"the answer does not fit, so the job asks again: {record.complaint}")

    async def _is_refused(self, job_id: str, key: str) -> bool:
        """A complaint may be that about an earlier answer, and the answer may have been taken since."""
        done = await patiently(self.store.read, (Get(self.keys.status + job_id), Get(key)))
        record, _ = self.checked(job_id, item(done, 0))
        return item(done, 1) is None and bool(record.question_id) and key.endswith(record.question_id)

    async def cancel(self, job_id: str) -> bool:
        while True:
            record, found = await self.read(job_id)
            if record.has_ended:
                return False
            ended = replace(without_worker_fields(record), state=JobState.CANCELLED, changed_ms=self.runtime.wall_ms())
            is_same = Compare(found.key, CompareTarget.CREATE_REVISION, Relation.EQUAL, found.create_revision)
            is_open = Compare(self.keys.open + job_id, CompareTarget.VERSION, Relation.GREATER, 0)
            writes = self.keys.ending(job_id, ended, record.data_bytes, has_data=True)
            done = await self.store.transact(Txn((is_same, is_open), writes, (Get(found.key),)), self.timeout_s)
            if done.succeeded:
                self.latest = max(self.latest, done.revision)
                self.archive.note_end(done, record.data_bytes)
                return True
            if item(done, 0) == found:  # no worker writes such a status
                raise WrongJobState(f"the job {job_id!r} is {record.state}, but is not in the queue")

    async def retry(self, job_id: str) -> None:
        while True:
            record, found = await self.read(job_id)
            if record.state not in (JobState.FAILED, JobState.CANCELLED):
                raise WrongJobState(f"the job {job_id!r} is {record.state}: only a failed or cancelled one is retried")
            fresh = replace(record, state=JobState.QUEUED, changed_ms=self.runtime.wall_ms(), losses=0, failures=0)
            writes = (
                Put(self.keys.count("in", record.weight), b""),
                Delete(self.keys.end_key(record)),
                *self.keys.opening(job_id, without_error(fresh)),
            )
            done = await self.store.transact(Txn((at(found.key, found.mod_revision),), writes), self.timeout_s)
            if done.succeeded:
                self.latest = max(self.latest, done.revision)
                return


def without_worker_fields(record: JobRecord) -> JobRecord:
    """A record without what only holds while a worker has the job."""
    record = replace(record, question="", question_id="", schema=None, complaint="")
    return replace(record, worker="", is_parked=False, wakes_ms=0, obstacle="")


def without_error(record: JobRecord) -> JobRecord:
    return replace(record, error_type="", error_text="", details=None)
