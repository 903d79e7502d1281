"""``KeyLimiter``: the dispatcher's part in a mesh-wide limit on the jobs that have the same concurrency key."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from itertools import islice
from typing import Final, NamedTuple, NoReturn

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments
from zmesh.functions.jobs.dispatch.ready_queue import ReadyQueue
from zmesh.functions.jobs.records import JobRecord, page_at
from zmesh.functions.jobs.replay.arguments import fix_arguments
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, load_all
from zmesh.functions.jobs.settings import KeyLimit
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.signatures import Signature
from zmesh.state.protocol.kv_store import Get, KeyValue
from zmesh.state.strong.access_check import JOB_ARGUMENTS, caller_of

GATE_DIGITS: Final = 2  # of a key's hash: 256 gates, which never need to be deleted
SLOW_KEY_S: Final = 0.002  # After a user's validator has taken longer, the dispatcher gets this much time for offers.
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

    A job holds its key from its first claim until it ends: the claim writes the key into the job's record, and the
    dispatcher counts those records. A claim also increments a counter, the key's *gate*, on the condition that fewer
    claims have passed the gate since the dispatcher's view than the key had room for. So a stale view cannot exceed the
    limit, and ending a job needs no write that a crash could omit.

    A thread can outlive a job that was cancelled or has timed out. Each attempt therefore also has a *hold* under its
    worker's lease, which the worker deletes when the attempt's last thread has ended.
    """

    def __init__(self, store: JobStore, signature: Signature, limit: KeyLimit, ready: ReadyQueue) -> None:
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
        # A free job is in one of these three, unless it goes straight to the ready queue.
        self._unread: OrderedDict[str, _FreeJob] = OrderedDict()  # its key is not known yet
        self._waiting: dict[str, _FreeJob] = {}  # it is in its key's group
        self._behind_hold: dict[str, _FreeJob] = {}  # an earlier attempt is still running

    @property
    def is_reading(self) -> bool:
        return bool(self._unread)

    # -- what the watch delivers ---------------------------------------------------------------------------------------

    def update_job(self, job_id: str, record: JobRecord | None) -> None:
        """A job has changed, or with None has ended. If it is free, ``add`` must follow."""
        earlier_key = self._held_keys.pop(job_id, "")
        if record is not None and record.concurrency_key:
            self._held_keys[job_id] = record.concurrency_key
            self._count_holder(record.concurrency_key, job_id, +1)
        self._withdraw(job_id)
        if earlier_key:
            self._count_holder(earlier_key, job_id, -1)
        if record is None:
            self._keys.pop(job_id, None)

    def add(self, job_id: str, revision: int, record: JobRecord, *, at_front: bool) -> None:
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
        elif is_known and not entry.version:
            del self._holds[job_id][entry.key]
            if not self._holds[job_id]:
                del self._holds[job_id]
                if job_id in self._behind_hold:
                    self._place(self._behind_hold.pop(job_id))
            self._count_holder(key, job_id, -1)

    # -- offering ------------------------------------------------------------------------------------------------------

    def terms_of(self, job_id: str) -> tuple[str, int]:
        """The ``concurrency_key`` and the ``gate_below`` of a ready job's offer."""
        key = self._held_keys.get(job_id) or self._keys[job_id][1]
        if not key or job_id in self._held_keys:
            return key, 0
        room = self._limit.jobs - len(self._groups[key].holders)
        return key, self._gates.get(self._store.keys.gate + key[:GATE_DIGITS], 0) + room

    def learn(self, job_id: str, key: str) -> None:
        """Take a key that another worker has computed. ``add`` must follow."""
        if job_id in self._keys:
            self._withdraw(job_id)
            self._keys[job_id] = self._keys[job_id][0], key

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
        """Read the keys of new jobs. Raises ``Refused``, and ``PeerLost``."""
        try:
            while True:
                await self._wakeup.wait()
                self._wakeup.clear()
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
                began = self._store.runtime.clock()
                key = concurrency_key_of(self._signature, self._limit, items[0] if items else None)
                self._keys[job.job_id] = job.uid, key
                self._place(job)
                if self._store.runtime.clock() - began > SLOW_KEY_S:
                    await asyncio.sleep(SLOW_KEY_S)


def concurrency_key_of(signature: Signature, limit: KeyLimit, stored: KeyValue | None) -> str:
    """The key for a job's stored arguments; "" if this worker's code cannot run the job."""
    if stored is None:
        return ""
    try:
        arguments = fix_arguments(signature, caller_of(stored.value)[1], None).values
        return limit.key_of(arguments)
    except InvalidArguments:
        return ""
    except Exception:  # noqa: BLE001  # A user's validator or property can raise anything.
        # Jobs without a usable key share one, so that no limit is exceeded.
        return limit.key_of({})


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
