"""``KeyLimiter``: one worker's part in a mesh-wide limit on the jobs that have the same concurrency key."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from itertools import islice
from typing import Final, NamedTuple, NoReturn

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments
from zmesh.functions.encoding import Mismatch
from zmesh.functions.jobs.records import JobRecord, page_at
from zmesh.functions.jobs.replay.arguments import fix_arguments
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, delete_all, load_all
from zmesh.functions.jobs.settings import KeyLimit
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.workers.ready_queue import ReadyQueue
from zmesh.functions.signatures import Signature
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Get, KeyValue, Put, Relation, Txn
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

GATE_DIGITS: Final = 2  # of a key's hash: 256 gates, which never need to be deleted
STALLED_KEY_S: Final = 600.0  # for how long the same jobs may keep others waiting without an incident


class _FreeJob(NamedTuple):
    """A job that no worker has. Such jobs sort in the order in which they should start."""

    negated_priority: int
    revision: int
    job_id: str
    uid: str
    at_front: bool  # of the ready queue


class _KeyGroup:
    """The jobs that have one key."""

    __slots__ = ("admitted", "holders", "waiting")

    def __init__(self) -> None:
        self.holders = Counter[str]()  # by id: the job's record counts once, and so does each of its attempts
        self.waiting: list[_FreeJob] = []  # sorted
        self.admitted: dict[str, _FreeJob] = {}  # the first of those, which were put into the ready queue


class KeyLimiter:
    """Stands before the ready queue, and admits a job only while its key is below the limit.

    A job holds its key from its first claim until it ends: the claim writes the key into the job's record, and every
    worker counts those records. A claim also increments a counter, the key's *gate*, on the condition that fewer
    claims have passed the gate since the worker's view than the key had room for. So a stale view cannot exceed the
    limit, and ending a job needs no write that a crash could omit.

    A thread can outlive a job that was cancelled or has timed out. Each attempt therefore also has a *hold* under its
    worker's lease, which the worker deletes when the attempt's last thread has ended.

    The worker passes on what its watch delivers.
    """

    def __init__(self, worker: str, store: JobStore, signature: Signature, limit: KeyLimit, ready: ReadyQueue) -> None:
        self._worker = worker
        self._store = store
        self._signature = signature
        self._limit = limit
        self._ready = ready
        self._groups: dict[str, _KeyGroup] = {}  # by key
        self._gates: dict[str, int] = {}  # the version of each
        self._stalls = _StalledKeys(store)
        self._wakeup = asyncio.Event()

        # By the id of a job.
        self._keys: dict[str, tuple[str, str]] = {}  # its uid, and the key of its arguments
        self._held_keys: dict[str, str] = {}  # the key in its record
        self._holds: dict[str, dict[str, None]] = {}  # the names of its holds in the store
        self._own_holds: dict[str, str] = {}  # the hold of its running attempt on this worker
        # A free job is in one of these three, unless it goes straight to the ready queue.
        self._unread: OrderedDict[str, _FreeJob] = OrderedDict()  # its key is not known yet
        self._waiting: dict[str, _FreeJob] = {}  # it is in its key's group
        self._behind_hold: dict[str, _FreeJob] = {}  # an earlier attempt is still running

        self._stale_holds: dict[str, None] = {}  # of this worker, to be deleted

    # -- what the watch delivers ---------------------------------------------------------------------------------------

    def update_job(self, job_id: str, record: JobRecord | None) -> None:
        """A job has changed, or with None has ended. If it is free, ``offer`` must follow."""
        earlier_key = self._held_keys.pop(job_id, "")
        if record is not None and record.concurrency_key:
            self._held_keys[job_id] = record.concurrency_key
            self._count_holder(record.concurrency_key, job_id, +1)
        self._withdraw(job_id)
        if earlier_key:
            self._count_holder(earlier_key, job_id, -1)
        if record is None:
            self._keys.pop(job_id, None)

    def offer(self, job_id: str, revision: int, record: JobRecord, *, at_front: bool) -> None:
        """Put a free job into the ready queue, as soon as its key has room."""
        self._place(_FreeJob(-record.priority, revision, job_id, record.uid, at_front))

    def update_gate(self, entry: KeyValue) -> None:
        self._gates[entry.key] = entry.version

    def update_hold(self, entry: KeyValue) -> None:
        name, _, job_id = entry.key.removeprefix(self._store.keys.hold).partition("/")
        key = name.partition(" ")[0]
        is_known = entry.key in self._holds.get(job_id, ())
        if entry.version and not is_known:
            self._holds.setdefault(job_id, {})[entry.key] = None
            self._count_holder(key, job_id, +1)
            if entry.value == self._worker.encode() and self._own_holds.get(job_id) != entry.key:
                self._delete_soon(entry.key)
        elif is_known and not entry.version:
            del self._holds[job_id][entry.key]
            if not self._holds[job_id]:
                del self._holds[job_id]
                if job_id in self._behind_hold:
                    self._place(self._behind_hold.pop(job_id))
            self._count_holder(key, job_id, -1)

    # -- claiming ------------------------------------------------------------------------------------------------------

    def acquire(self, job_id: str, revision: int, lease: int) -> tuple[str, Txn]:
        """The key of a ready job, and what its claim adds to its transaction. ``release`` must follow."""
        key = self._held_keys.get(job_id) or self._keys[job_id][1]
        if not key:
            return "", Txn((), ())
        hold = Put(f"{self._store.keys.hold}{key} {revision} {lease}/{job_id}", self._worker.encode(), lease)
        self._own_holds[job_id] = hold.key
        if job_id in self._held_keys:
            return key, Txn((), (hold,))
        gate = self._store.keys.gate + key[:GATE_DIGITS]
        room = self._limit.jobs - len(self._groups[key].holders)
        has_room = Compare(gate, CompareTarget.VERSION, Relation.LESS, self._gates.get(gate, 0) + room)
        return key, Txn((has_room,), (hold, Put(gate, b"")))  # the gate is last: who sees it has seen the claim

    def release(self, job_id: str) -> None:
        """No task and no thread of the job runs on this worker any more."""
        hold = self._own_holds.pop(job_id, "")
        if hold in self._holds.get(job_id, ()):  # else the claim has failed, or the watch has yet to report it
            self._delete_soon(hold)

    def _delete_soon(self, hold: str) -> None:
        self._stale_holds[hold] = None
        self._wakeup.set()

    # -- the groups ----------------------------------------------------------------------------------------------------

    def _place(self, job: _FreeJob) -> None:
        uid, key = self._keys.get(job.job_id, ("", ""))
        if job.job_id in self._holds:
            self._behind_hold[job.job_id] = job
        elif job.job_id in self._held_keys:
            self._admit(job)
        elif uid != job.uid:
            self._unread[job.job_id] = job
            self._wakeup.set()
        elif not key:  # its execution reports why the arguments are invalid
            self._admit(job)
        else:
            self._waiting[job.job_id] = job
            insort(self._group(key).waiting, job)
            self._refill(key)

    def _withdraw(self, job_id: str) -> None:
        self._unread.pop(job_id, None)
        self._behind_hold.pop(job_id, None)
        job = self._waiting.pop(job_id, None)
        if job is not None:
            key = self._keys[job_id][1]
            waiting = self._groups[key].waiting
            del waiting[bisect_left(waiting, job)]
            self._refill(key)

    def _count_holder(self, key: str, job_id: str, change: int) -> None:
        holders = self._group(key).holders
        holders[job_id] += change
        if not holders[job_id]:
            del holders[job_id]
            self._stalls.end(key)
        self._refill(key)

    def _group(self, key: str) -> _KeyGroup:
        if key not in self._groups:
            self._groups[key] = _KeyGroup()
        return self._groups[key]

    def _refill(self, key: str) -> None:
        """Have exactly those jobs of a key in the ready queue that it has room for."""
        group = self._groups[key]
        room = max(0, self._limit.jobs - len(group.holders))
        admitted = {job.job_id: job for job in group.waiting[:room]}
        for job_id in group.admitted:
            if job_id not in admitted:
                self._ready.discard(job_id)
        for job_id, job in admitted.items():
            if job_id not in group.admitted:
                self._admit(job)
        group.admitted = admitted
        if group.waiting and not room:
            self._stalls.begin(key, next(iter(group.holders)))
        else:
            self._stalls.end(key)
        if not (group.waiting or group.holders):
            del self._groups[key]

    def _admit(self, job: _FreeJob) -> None:
        self._ready.add(job.job_id, at_front=job.at_front, priority=-job.negated_priority)

    # -- using the store -----------------------------------------------------------------------------------------------

    async def run(self) -> NoReturn:
        """Read the keys of new jobs, and delete stale holds. Raises ``Refused``, and ``PeerLost``."""
        try:
            while True:
                await self._wakeup.wait()
                self._wakeup.clear()
                holds = list(self._stale_holds)
                self._stale_holds.clear()
                await delete_all(self._store.strong, holds)
                if self._unread:
                    await self._read_keys()
                    self._wakeup.set()
        finally:
            self._stalls.close()

    async def _read_keys(self) -> None:
        """Workers compute the keys, because a caller may have neither the function's code nor its current version."""
        jobs = list(islice(self._unread.values(), MAX_TXN_OPERATIONS))
        reads = tuple(Get(self._store.keys.data_by_uid(job.uid) + JOB_ARGUMENTS) for job in jobs)
        done = await retry_until_available(self._store.strong.read, reads, STORE_TIMEOUT_S)
        for index, job in enumerate(jobs):
            page = page_at(done, index)
            if page.more and not page.items:  # the reply was full
                return
            items = await load_all(self._store.strong, page.items)
            if self._unread.get(job.job_id) is job:
                del self._unread[job.job_id]
                self._keys[job.job_id] = job.uid, self._key_of(items[0].value) if items else ""
                self._place(job)

    def _key_of(self, stored: bytes) -> str:
        """Returns "" if this worker's code cannot run the job."""
        try:
            arguments = fix_arguments(self._signature, caller_of(stored)[1], None).values
        except InvalidArguments:
            return ""
        except Exception:  # noqa: BLE001  # of a user's validator, which the execution reports
            arguments = {}
        try:
            return self._limit.key_of(arguments)
        except Mismatch:  # jobs without a usable key share one, so that no limit is exceeded
            return self._limit.key_of({})


class _StalledKeys:
    """Reports a key whose holders have kept other jobs waiting for too long."""

    def __init__(self, store: JobStore) -> None:
        self._function = store.function
        self._incidents = store.runtime.incidents
        self._loop = asyncio.get_running_loop()
        self._full: OrderedDict[str, tuple[float, str]] = OrderedDict()  # by key: since when, and a holder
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
