"""``KeyLimiter``: enforces a mesh-wide limit on the jobs with the same concurrency key. It runs in the dispatcher.

A job's *concurrency key* is a hash of the arguments that its function names in ``concurrency_key=``. For example, with
``concurrency_key="customer"``, only one job per customer is in progress at a time.

The limiter sits in front of the ready queue. ``add`` takes an unclaimed job, ``run`` computes its key in the
background, and ``_refill`` *admits* the job to the ready queue once that key has fewer *active* jobs than its limit.
A job is active from its first claim by a worker until it has ended and its last thread has exited.

    add -> _unread -> _computing -> _waiting -> ready queue -> claimed by a worker

A variable named ``key`` is always a concurrency key. Only ``entry.key`` and ``store.keys`` are keys of the Raft store.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, NoReturn

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.retry import retry_until_available
from zmesh.functions.jobs.dispatch.ready_queue import ReadyQueue
from zmesh.functions.jobs.records import JobRecord, page_at
from zmesh.functions.jobs.replay.arguments import decode_job_arguments
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, load_all
from zmesh.functions.jobs.settings import KeyLimit
from zmesh.functions.jobs.store import EARLIER_ATTEMPT, JobStore
from zmesh.functions.server import FunctionServer
from zmesh.functions.thread_pool import ThreadPool
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Put, Txn
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

# A *gate* is a counter in the store that detects simultaneous claims (see ``claim_conditions``). Concurrency keys are
# hexadecimal hashes, and share a gate if this many leading digits match. That gives at most 256 gates, few enough that
# they never need to be deleted.
GATE_DIGITS: Final = 2
# If a job's concurrency key takes longer than this to compute, later jobs are queued without waiting for it.
SLOW_KEY_S: Final = 1.0
SLOW_KEY: Final = "the job is waiting for its concurrency key to be computed: cancel it if a validator hangs"
# Computing a key decodes the job's arguments, which runs the validators of the user's types. One that hangs keeps its
# thread for good, so the limit is high. Threads start on demand.
KEY_THREADS: Final = 1024
# An incident is reported when jobs have waited this long for a concurrency key that other jobs hold.
STALLED_KEY_S: Final = 600.0

# This replaces a key whose computation has failed, or is unsafe. The job is admitted without a slot, so that a worker
# can either report the error, or compute the key and requeue the job.
_LEFT_TO_WORKER: Final = ""

_KeyFuture = asyncio.Future[tuple[str, BaseException | None]]


class _UnclaimedJob(NamedTuple):
    """An unclaimed job. These tuples sort in the order in which the jobs should start."""

    negated_priority: int
    revision: int
    job_id: str
    uid: str
    # If true, the job is added at the front of the ready queue instead of the back.
    at_front: bool


class _KeyGroup:
    """The jobs that share one concurrency key."""

    __slots__ = ("active_jobs", "admitted", "waiting")

    def __init__(self) -> None:
        # These jobs count toward the key's limit. The values are reference counts. A job has one reference from its
        # first claim until it ends. Each running attempt adds another.
        self.active_jobs = Counter[str]()
        # ``waiting`` has the unclaimed jobs in start order. If the key has N free slots, the first N jobs are also in
        # ``admitted`` and in the ready queue.
        self.waiting: list[_UnclaimedJob] = []
        self.admitted: dict[str, _UnclaimedJob] = {}


class KeyLimiter:
    """Limits the number of active jobs that have the same concurrency key. Other jobs stay out of the ready queue.

    A job's first claim writes the concurrency key into the job's record. The dispatcher counts the unfinished jobs with
    that key, so releasing a key needs no separate write that a crash could prevent.

    A thread can outlive a job that was cancelled or has timed out, and must still count toward the limit. So each
    attempt also writes a marker to the store, called a *hold*. The hold is deleted when the attempt's last thread ends,
    or when the worker's lease expires. For example, with a limit of 1, and two jobs with the same key:

        event                            A counts through      waiting   in the ready queue
        A and B are spawned              nothing               A, B      A
        a worker claims A                its record, its hold  B
        A fails, but its thread runs on  its hold              B
        the thread exits                 nothing               B         B

    ``claim_conditions`` explains how the limit holds when the count is stale, and ``_CrashSuspects`` what happens if
    computing a key crashes the process.
    """

    def __init__(self, store: JobStore, server: FunctionServer, limit: KeyLimit, ready: ReadyQueue) -> None:
        self.suspects = _CrashSuspects(store)
        # The counter of each gate, by its key in the store.
        self.gate_versions: dict[str, int] = {}
        # The store's revision at this dispatcher's first read. Jobs up to that revision are older than the dispatcher.
        self._first_revision = 0
        self._store = store
        self._key_threads = _KeyThreads(server, limit)
        self._limit = limit
        self._ready = ready
        self._groups = defaultdict[str, _KeyGroup](_KeyGroup)
        self._stalls = _StalledKeys(store)
        self._wakeup = asyncio.Event()

        # The following dictionaries are indexed by job id.
        # ``_computed_keys`` has (job uid, concurrency key) pairs. The uid distinguishes jobs that reuse the same id.
        self._computed_keys: dict[str, tuple[str, str]] = {}
        # ``_claimed_keys`` has the key in the record of each unfinished job that has been claimed.
        self._claimed_keys: dict[str, str] = {}
        # ``_holds`` has a store key for each attempt of the job that is still running, with a future for its end.
        self._holds: dict[str, dict[str, asyncio.Future[None]]] = {}
        # An unclaimed job passes through three stages: its arguments are read, its concurrency key is computed, and it
        # waits until that key is below its limit.
        self._unread: OrderedDict[str, _UnclaimedJob] = OrderedDict()
        self._computing: dict[str, _UnclaimedJob] = {}
        self._waiting: dict[str, _UnclaimedJob] = {}
        # These jobs cannot start yet, because an earlier attempt of the same job is still running.
        self._behind_own_attempt: dict[str, _UnclaimedJob] = {}

    # -- what the watch delivers ---------------------------------------------------------------------------------------

    def update_job(self, job_id: str, record: JobRecord | None) -> None:
        """Process a change to a job's stored record. ``record`` is None if the job has ended.

        This removes the job from the queue. If the job is still unclaimed, the caller must requeue it with ``add``.
        """
        # Count the new record before discounting the old one. Otherwise, the key would briefly have a free slot, and
        # another job would be admitted.
        earlier_key = self._claimed_keys.pop(job_id, "")
        if record is not None and record.concurrency_key:
            self._claimed_keys[job_id] = record.concurrency_key
            self._count_active(record.concurrency_key, job_id, +1)
        self._withdraw(job_id)
        if earlier_key:
            self._count_active(earlier_key, job_id, -1)
        if record is None:
            self._computed_keys.pop(job_id, None)

    def add(self, job_id: str, revision: int, record: JobRecord, *, at_front: bool) -> None:
        """Add an unclaimed job. The job enters the ready queue as soon as its concurrency key has a free slot."""
        # An unclaimed job that still names a worker has lost that worker. Computing its key may be what has crashed the
        # worker, or an earlier dispatcher. So do not try that here.
        if record.worker or record.uid in self.suspects.inherited_uids:
            self._computed_keys.setdefault(job_id, (record.uid, _LEFT_TO_WORKER))
        self._place(_UnclaimedJob(-record.priority, revision, job_id, record.uid, at_front))

    def update_hold(self, entry: KeyValue) -> None:
        """Process a hold that was written or deleted. Its name is "CONCURRENCY_KEY REVISION LEASE/JOB_ID"."""
        name, _, job_id = entry.key.removeprefix(self._store.keys.hold).partition("/")
        key, _, _ = name.partition(" ")
        exists = entry.version > 0
        is_known = entry.key in self._holds.get(job_id, ())
        if exists and not is_known:
            self._holds.setdefault(job_id, {})[entry.key] = asyncio.Future()
            self._count_active(key, job_id, +1)
        elif is_known and not exists:
            self._holds[job_id].pop(entry.key).set_result(None)
            if not self._holds[job_id]:
                del self._holds[job_id]
                if job_id in self._behind_own_attempt:
                    self._place(self._behind_own_attempt.pop(job_id))
            self._count_active(key, job_id, -1)

    # -- the groups ----------------------------------------------------------------------------------------------------

    def _place(self, job: _UnclaimedJob) -> None:
        """Put an unclaimed job into the stage that it must wait in next, or into the ready queue."""
        computed_for_uid, key = self._computed_keys.get(job.job_id, ("", ""))
        if job.job_id in self._holds:
            self._behind_own_attempt[job.job_id] = job
            hold_ended = next(iter(self._holds[job.job_id].values()))
            self._store.explain_wait(job.job_id, EARLIER_ATTEMPT, until=hold_ended)
        elif job.job_id in self._claimed_keys:
            # The job is being retried or moved, and still has the slot from its first claim.
            self._admit(job)
        elif computed_for_uid != job.uid:
            # The job's concurrency key has not been computed yet.
            self._unread[job.job_id] = job
            self._wakeup.set()
        elif key == _LEFT_TO_WORKER:
            self._admit(job)
        else:
            self._waiting[job.job_id] = job
            insort(self._groups[key].waiting, job)
            self._refill(key)
            # Wake the dispatcher even if no job was admitted, because the result of ``delays_jobs`` may have changed.
            self._ready.wakeup.set()

    def _withdraw(self, job_id: str) -> None:
        """Remove a job from whichever stage it is waiting in."""
        self._unread.pop(job_id, None)
        self._computing.pop(job_id, None)
        self._behind_own_attempt.pop(job_id, None)
        job = self._waiting.pop(job_id, None)
        if job is not None:
            _, key = self._computed_keys[job_id]
            waiting = self._groups[key].waiting
            del waiting[bisect_left(waiting, job)]
            self._refill(key)

    def _count_active(self, key: str, job_id: str, change: int) -> None:
        active_jobs = self._groups[key].active_jobs
        active_jobs[job_id] += change
        if not active_jobs[job_id]:
            del active_jobs[job_id]
            self._stalls.end(key)
        self._refill(key)

    def _refill(self, key: str) -> None:
        """Put a key's first waiting jobs into the ready queue, one for each free slot of the key.

        A job that was admitted earlier, but is no longer among the first, leaves the ready queue and keeps waiting.
        """
        group = self._groups[key]
        room = max(0, self._limit.jobs - len(group.active_jobs))
        admitted = {job.job_id: job for job in group.waiting[:room]}
        for job_id in group.admitted:
            if job_id not in admitted:
                self._ready.discard(job_id)
        for job_id, job in admitted.items():
            if job_id not in group.admitted:
                self._admit(job)
        group.admitted = admitted
        if group.waiting and not room:
            self._stalls.begin(key, next(iter(group.active_jobs)))
        else:
            self._stalls.end(key)
        if not (group.waiting or group.active_jobs):
            del self._groups[key]

    def _admit(self, job: _UnclaimedJob) -> None:
        self._ready.add(job.job_id, at_front=job.at_front, priority=-job.negated_priority)

    # -- offering ------------------------------------------------------------------------------------------------------

    def claim_conditions(self, job_id: str) -> tuple[str, int]:
        """Return ``(concurrency key, bound)`` for a job that is ready to be claimed.

        The bound keeps simultaneous claims from exceeding the key's limit. Each claim increments the key's gate (a
        counter in the store), and succeeds only if the gate was below ``bound``. A bound of 0 disables the check.

        Say that the dispatcher sees the gate at 10, and room for 2 more jobs. The bound is 12, so at most two claims
        with that bound succeed. If a claim that it has not seen yet has raised the gate to 11, only one does.
        """
        # A job that is already active needs no further slot.
        if job_id in self._claimed_keys:
            return self._claimed_keys[job_id], 0
        _, key = self._computed_keys[job_id]
        if key == _LEFT_TO_WORKER:
            return key, 0
        room = self._limit.jobs - len(self._groups[key].active_jobs)
        gate = self._store.keys.gate + key[:GATE_DIGITS]
        return key, self.gate_versions.get(gate, 0) + room

    def set_key_from_worker(self, job_id: str, key: str) -> None:
        """Set a job's concurrency key, as computed by a worker. The caller must then requeue the job with ``add``."""
        if job_id in self._computed_keys:
            self._withdraw(job_id)
            uid, _ = self._computed_keys[job_id]
            self._computed_keys[job_id] = uid, key

    @property
    def is_computing_keys(self) -> bool:
        return bool(self._unread or self._computing)

    def delays_jobs(self, job_ids: Sequence[str]) -> bool:
        """Whether any job is waiting for a running attempt of one of ``job_ids`` to end."""
        for job_id in job_ids:
            for hold in self._holds.get(job_id, ()):
                # A hold's name begins with its concurrency key (see ``update_hold``).
                key, _, _ = hold.removeprefix(self._store.keys.hold).partition(" ")
                group = self._groups[key]
                if len(group.waiting) > len(group.admitted):
                    return True
        return any(job_id in self._behind_own_attempt for job_id in job_ids)

    # -- using the store -----------------------------------------------------------------------------------------------

    async def run(self) -> NoReturn:
        """Compute the concurrency keys of new jobs, until cancelled. Raises ``Refused`` and ``PeerLost``."""
        try:
            while True:
                await self._wakeup.wait()
                self._wakeup.clear()
                if self._unread:
                    await self._compute_next_batch()
                    self._wakeup.set()
        finally:
            self._computing.clear()
            self._key_threads.close()
            self._stalls.close()

    async def _compute_next_batch(self) -> None:
        """Read the arguments of a batch of jobs, and compute the jobs' concurrency keys.

        The process that spawns a job cannot compute the key, because that process might lack the current code.
        """
        jobs = list(islice(self._unread.values(), MAX_TXN_OPERATIONS))
        reads = tuple(Get(self._store.keys.data_by_uid(job.uid) + JOB_ARGUMENTS) for job in jobs)
        done = await retry_until_available(self._store.strong.read, reads, STORE_TIMEOUT_S)
        self._first_revision = self._first_revision or done.revision

        arguments: dict[_UnclaimedJob, list[KeyValue]] = {}
        loaded_bytes = 0
        for index, job in enumerate(jobs):
            # This is the result of the job's read. Jobs that do not fit into this batch stay in ``_unread``.
            page = page_at(done, index)
            is_reply_full = page.more and not page.items
            if is_reply_full or loaded_bytes > MAX_VALUE_BYTES:
                break
            stored = await load_all(self._store.strong, page.items)
            loaded_bytes += sum(len(entry.value) for entry in stored)
            if self._unread.get(job.job_id) is job:
                self._computing[job.job_id] = self._unread.pop(job.job_id)
                arguments[job] = stored

        # A job that is older than this dispatcher may have crashed the previous one.
        has_older_jobs = any(job.revision <= self._first_revision for job in arguments)
        if has_older_jobs:
            await self.suspects.write(self._computing.values())
        futures = await self._key_threads.compute(arguments)
        for job, future in futures.items():
            if future.done():
                self._place_computed(job, future)
            else:
                future.add_done_callback(partial(self._place_computed, job))
                self._store.explain_wait(job.job_id, SLOW_KEY, future)
        if has_older_jobs:
            # This process has survived, so remove the finished jobs from the stored list.
            await self.suspects.write(self._computing.values())

    def _place_computed(self, job: _UnclaimedJob, future: _KeyFuture) -> None:
        # The job may have been withdrawn, or even added again, while its key was being computed.
        if self._computing.get(job.job_id) is job:
            del self._computing[job.job_id]
            key, error = future.result()
            if error is not None:
                key = _LEFT_TO_WORKER
            self._computed_keys[job.job_id] = job.uid, key
            self._place(job)


class _CrashSuspects:
    """Keeps a job whose concurrency key crashes the process from crashing one dispatcher after another.

    Say that a validator crashes the process on job J. The second dispatcher finds that J is older than itself, so it
    lists J in the store before it tries, and crashes too. The third finds J listed, and leaves its key to a worker.
    There, a crash or a hang counts against J. Newly spawned jobs cause none of these writes.
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        # The uids that an earlier dispatcher has listed, separated by spaces.
        self.inherited_uids = ""

    def inherit(self, entry: KeyValue) -> None:
        self.inherited_uids = entry.value.decode(errors="replace")

    async def write(self, computing: Iterable[_UnclaimedJob]) -> None:
        """Replace the stored list, which the next dispatcher inherits."""
        store_key = self._store.keys.computing
        uids = " ".join(job.uid for job in computing)
        write = Put(store_key, uids.encode()) if uids else Delete(store_key)
        await retry_until_available(self._store.strong.transact, Txn((), (write,)), STORE_TIMEOUT_S)


class _KeyThreads:
    """Computes concurrency keys. That runs user code, so a separate thread pool keeps it from delaying other jobs."""

    def __init__(self, server: FunctionServer, limit: KeyLimit) -> None:
        self._signature = server.signature
        self._limit = limit
        self._threads = ThreadPool(server.threads.loop, "concurrency keys", KEY_THREADS, server.threads.network)

    async def compute(self, arguments: dict[_UnclaimedJob, list[KeyValue]]) -> dict[_UnclaimedJob, _KeyFuture]:
        """Return a future for each job's key, once all are done, or none has finished for ``SLOW_KEY_S``."""
        futures = {job: self._threads.run(partial(self._key_of, stored)).future for job, stored in arguments.items()}
        # Wait for the whole batch while it progresses, so that its jobs are queued together and ordered by priority.
        pending = set(futures.values())
        while pending:
            finished, pending = await asyncio.wait(pending, timeout=SLOW_KEY_S)
            if not finished:
                break
        return futures

    def _key_of(self, stored: Sequence[KeyValue]) -> str:
        """Compute a job's concurrency key from its stored arguments, which a deleted job lacks.

        This runs user code, such as validators, so it can block or raise anything.
        """
        if not stored:
            return _LEFT_TO_WORKER
        _, payload = caller_of(stored[0].value)
        return self._limit.key_of(decode_job_arguments(self._signature, payload, None).values)

    def close(self) -> None:
        self._threads.close()


class _StalledKeys:
    """Reports an incident when jobs have waited too long for a concurrency key that other jobs hold."""

    def __init__(self, store: JobStore) -> None:
        self._function = store.function
        self._incidents = store.runtime.incidents
        self._loop = asyncio.get_running_loop()
        # Each key that is at its limit maps to the time when jobs began to wait, and to the id of one holder.
        self._full: OrderedDict[str, tuple[float, str]] = OrderedDict()
        self._reported_key = ""
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, key: str, holder: str) -> None:
        self._full.setdefault(key, (self._loop.time(), holder))
        if self._timer is None and not self._reported_key:
            self._check()

    def end(self, key: str) -> None:
        self._full.pop(key, None)
        if key == self._reported_key:
            self._reported_key = ""
            self._incidents.end(IncidentKind.CONCURRENCY_KEY_STALLED, source=self._function)
            self._check()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._full.clear()
        self.end(self._reported_key)

    def _check(self) -> None:
        self._timer = None
        if not self._full:
            return
        key, (since, holder) = next(iter(self._full.items()))
        remaining_s = since + STALLED_KEY_S - self._loop.time()
        if remaining_s > 0:
            self._timer = self._loop.call_later(remaining_s + 0.001, self._check)
            return
        self._reported_key = key
        reason = (
            f"jobs of {self._function} have waited more than {STALLED_KEY_S / 60:.0f} minutes for the concurrency key "
            f"that job {holder!r} holds: cancel that job if it hangs, or if it waits for a job with the same key"
        )
        self._incidents.begin(IncidentKind.CONCURRENCY_KEY_STALLED, source=self._function, reason=reason)
