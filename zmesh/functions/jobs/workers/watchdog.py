"""``QueueWatchdog``: reports a queue that makes no progress, and jobs that no worker can run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, NoReturn

import msgspec
from msgspec import Struct

from zmesh.base.incidents import IncidentKind
from zmesh.errors import LeaseGone, MinorityPartition
from zmesh.functions.jobs.records import (
    JobRecord,
    decode_or_none,
    describe_declined,
    encode_registration,
    stall_reason_of,
)
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import KeyValue, Put, Txn

# How often a worker is checked while jobs run or wait for a slot.
CHECK_INTERVAL_S: Final = 1.0
# A queue counts as stalled after at least this time without progress.
MIN_STALL_S: Final = 25.0
# The limit grows to this multiple of the ``LongestInterval`` of the function.
STALL_FACTOR: Final = 2
# That interval is capped, so that a job that has hung for a day and then continued does not hide the next stall.
MAX_INTERVAL_S: Final = 3600.0
# A learned interval is ignored after this time, and the limit returns to ``MIN_STALL_S``.
INTERVAL_LIFETIME_MS: Final = 7 * 24 * 3600 * 1000
# A new interval is stored only if it raises the limit by this factor.
SIGNIFICANT_GROWTH: Final = 1.25


class LongestInterval(Struct, array_like=True, frozen=True):
    """The longest time for which a healthy job has shown no progress. Workers share this value through the store."""

    seconds: float = 0.0
    at_ms: int = 0


class QueueStallDetector:
    """Decides whether one worker is stalled: jobs are waiting, and it neither starts one nor sees progress in one.

    A job that hangs looks just like a long one that reports nothing. So the detector learns how long the jobs of its
    function usually stay silent, and allows twice that. Times are arguments, and nothing here does I/O.
    """

    def __init__(self) -> None:
        self.longest = LongestInterval()
        # Since when waiting jobs have seen no progress, or None while no job is waiting.
        self._silent_since: float | None = None

    def limit_s(self, now_ms: int) -> float:
        """How long the worker may show no progress before it counts as stalled."""
        if now_ms - self.longest.at_ms >= INTERVAL_LIFETIME_MS:
            return MIN_STALL_S
        return max(MIN_STALL_S, STALL_FACTOR * self.longest.seconds)

    def learn(self, interval_s: float, now_ms: int) -> None:
        """Record that a job has continued, or has ended by itself, after ``interval_s`` without progress."""
        interval_s = min(interval_s, MAX_INTERVAL_S)
        if STALL_FACTOR * interval_s > SIGNIFICANT_GROWTH * self.limit_s(now_ms):
            self.longest = LongestInterval(interval_s, now_ms)

    def receive(self, stored: bytes) -> None:
        """Take the interval that a worker has stored."""
        self.longest = decode_or_none(stored, LongestInterval) or LongestInterval()

    def restart(self, now: float) -> None:
        """Restart the measurement after a job was interrupted. Its silence says nothing about healthy jobs."""
        if self._silent_since is not None:
            self._silent_since = now

    def is_stalled(self, now: float, now_ms: int, progressed_at: float, *, has_waiting_jobs: bool) -> bool:
        """Update the measurement, and return whether the worker is stalled. Call this regularly.

        ``progressed_at`` is when any job last started, ended a step or reported progress.
        """
        if not has_waiting_jobs:
            self._silent_since = None
            return False
        if self._silent_since is None:
            self._silent_since = now
        elif progressed_at > self._silent_since:
            self.learn(progressed_at - self._silent_since, now_ms)
            self._silent_since = progressed_at
        return now - self._silent_since >= self.limit_s(now_ms)


class WorkerActivity(NamedTuple):
    """What a worker is doing at one moment."""

    # When the worker last began a claim, or one of its jobs showed progress.
    progressed_at: float
    # Whether jobs wait for a concurrency slot, or for the end of their own earlier attempt.
    has_waiting_jobs: bool
    is_healthy: bool
    # The ids of the jobs that hold a concurrency slot.
    running_jobs: list[str]


class QueueWatchdog:
    """Publishes whether one worker is stalled, and reports the incidents of its function's queue.

    A stalled worker writes the reason into its registration in the store, and the queue counts as stalled once all
    workers have done so. A worker *declines* a job that its code cannot decode or replay, and the job counts as stuck
    once all workers have declined it. Callers read the same keys for ``JobStatus.obstacle``.
    """

    def __init__(self, worker: str, store: JobStore, workers: Mapping[str, KeyValue]) -> None:
        self._worker = worker
        self._store = store
        self._function = store.function
        self._runtime = store.runtime
        self._incidents = store.runtime.incidents
        self._clock = asyncio.get_running_loop().time
        self._detector = QueueStallDetector()
        self._stored_interval = self._detector.longest
        # The registrations of the function's workers, by name.
        self._workers = workers
        # The jobs that workers have declined, by id.
        self._declined: dict[str, JobRecord] = {}
        # Whether the workers or the declined jobs have changed since the last report.
        self._are_incidents_outdated = False
        self._open_incidents: set[IncidentKind] = set()
        self._wakeup = asyncio.Event()

    def note_registrations(self) -> None:
        """Schedule a new report, because the workers' registrations have changed."""
        self._are_incidents_outdated = True
        self._wakeup.set()

    def update_declined(self, declined: dict[str, JobRecord]) -> None:
        """Replace the declined jobs. Only the dispatcher knows them."""
        self._declined = declined
        self._are_incidents_outdated = True
        self._wakeup.set()

    def update_interval(self, stored: bytes) -> None:
        """Adopt the encoded ``LongestInterval`` that a worker has written to the store."""
        self._detector.receive(stored)
        self._stored_interval = self._detector.longest

    def note_activity(self) -> None:
        """Resume the periodic checks, because a job may be running or waiting for a slot."""
        self._wakeup.set()

    def note_interruption(self) -> None:
        """A job was cancelled, or taken by another worker."""
        self._detector.restart(self._clock())

    def note_end(self, progressed_at: float) -> None:
        """A job has ended by itself."""
        self._detector.learn(self._clock() - progressed_at, self._runtime.wall_ms())

    async def run(self, read_activity: Callable[[], WorkerActivity]) -> NoReturn:
        """Check the worker while it has jobs, and sleep otherwise. Raises ``Refused`` and ``PeerLost``."""
        while True:
            await self._wakeup.wait()
            await asyncio.sleep(CHECK_INTERVAL_S)
            activity = read_activity()
            if not (activity.running_jobs or activity.has_waiting_jobs):
                self._wakeup.clear()
            if self._are_incidents_outdated:
                self._update_incidents()
            try:
                await self._publish(self._stall_reason(activity))
            except MinorityPartition, LeaseGone:
                # These faults have incidents of their own. Try again at the next check.
                self._wakeup.set()

    def _stall_reason(self, activity: WorkerActivity) -> str:
        """Why this worker is stalled; otherwise ""."""
        now_ms = self._runtime.wall_ms()
        if not self._detector.is_stalled(
            self._clock(), now_ms, activity.progressed_at, has_waiting_jobs=activity.has_waiting_jobs
        ):
            return ""
        node = self._runtime.node_id
        if not activity.is_healthy:
            cause = f"the health check of the worker on {node} fails"
        elif activity.running_jobs:
            cause = (
                f"the running jobs on {node} show none, such as {activity.running_jobs[0]!r}. Cancel them if they "
                "hang. If they are just long, call context.progress() in them, or add workers"
            )
        else:
            cause = (
                f"calls, or the threads of jobs that were stopped, are still running on {node}. Restart that worker if "
                "they hang, or use --workers, which does that automatically"
            )
        limit_s = self._detector.limit_s(now_ms)
        return f"no progress in the queue of {self._function} for more than {limit_s:.0f} s: {cause}"

    async def _publish(self, stall_reason: str) -> None:
        """Store this worker's stall reason and the longest interval, if either has changed."""
        own = self._workers.get(self._worker)
        interval = self._detector.longest
        writes = []
        if own is not None and stall_reason_of(own.value) != stall_reason:
            writes.append(Put(own.key, encode_registration(stall_reason), own.lease))
        if interval != self._stored_interval:
            writes.append(Put(self._store.keys.interval, msgspec.msgpack.encode(interval)))
        if writes:
            await self._store.strong.transact(Txn((), tuple(writes)), STORE_TIMEOUT_S)
            self._stored_interval = interval

    def _update_incidents(self) -> None:
        self._are_incidents_outdated = False
        stall_reasons = [stall_reason_of(entry.value) for entry in self._workers.values()]
        is_every_worker_stalled = bool(stall_reasons) and all(stall_reasons)
        self._set_incident(IncidentKind.QUEUE_STALLED, min(stall_reasons) if is_every_worker_stalled else "")

        stuck = [job_id for job_id, job in self._declined.items() if set(job.declined_by).issuperset(self._workers)]
        # A stuck job is *blocked* if its code no longer matches its recorded steps.
        blocked = [job_id for job_id in stuck if self._declined[job_id].is_blocked]
        undecodable = [job_id for job_id in stuck if not self._declined[job_id].is_blocked]
        self._set_incident(IncidentKind.JOBS_BLOCKED, self._describe_stuck(blocked))
        self._set_incident(IncidentKind.JOBS_UNDECODABLE, self._describe_stuck(undecodable))

    def _describe_stuck(self, job_ids: list[str]) -> str:
        if not job_ids:
            return ""
        example = job_ids[0]
        return describe_declined(example, self._declined[example], len(job_ids))

    def close(self) -> None:
        for kind in sorted(self._open_incidents):
            self._set_incident(kind, "")

    def _set_incident(self, kind: IncidentKind, reason: str) -> None:
        """Begin or update an incident, or end it if ``reason`` is empty."""
        if reason:
            self._open_incidents.add(kind)
            self._incidents.begin(kind, source=self._function, reason=reason)
        elif kind in self._open_incidents:
            self._open_incidents.remove(kind)
            self._incidents.end(kind, source=self._function)
