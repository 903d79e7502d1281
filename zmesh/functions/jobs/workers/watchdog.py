"""``QueueWatchdog``: reports the jobs of one function that no worker gets on with."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.functions.jobs.records import JobRecord, describe_declined

MIN_STALL_S: Final = 25.0  # without progress, until a queue counts as stalled
STALL_FACTOR: Final = 2  # times the longest interval after which a job of the function has continued
MAX_INTERVAL_S: Final = 3600.0  # a job that has hung for a day and then continued must not hide the next stall
INTERVAL_LIFETIME_MS: Final = 7 * 24 * 3600 * 1000
SIGNIFICANT_GROWTH: Final = 1.25  # a longer interval is only stored if it is longer by this factor


class LongestInterval(Struct, array_like=True, frozen=True):
    """The longest time for which a job has shown no progress, and has then continued. Workers share it in the store."""

    seconds: float = 0.0
    at_ms: int = 0


class StallDetector:
    """Decides whether one worker is stalled: jobs are waiting, and it neither starts one nor sees progress in one.

    A job that hangs looks just like a long one that reports nothing. So the detector learns how long the jobs of its
    function usually stay silent, and allows twice that. Times are arguments, and nothing here does I/O.
    """

    def __init__(self) -> None:
        self.longest = LongestInterval()
        self._silent_since: float | None = None  # None while no job is waiting

    def limit_s(self, now_ms: int) -> float:
        is_recent = now_ms - self.longest.at_ms < INTERVAL_LIFETIME_MS
        return max(MIN_STALL_S, STALL_FACTOR * self.longest.seconds if is_recent else 0.0)

    def learn(self, interval_s: float, now_ms: int) -> None:
        """A job has continued, or has ended by itself, after so long without progress."""
        interval_s = min(interval_s, MAX_INTERVAL_S)
        if STALL_FACTOR * interval_s > SIGNIFICANT_GROWTH * self.limit_s(now_ms):
            self.longest = LongestInterval(interval_s, now_ms)

    def receive(self, stored: bytes) -> None:
        """Take the interval that a worker has stored."""
        try:
            self.longest = msgspec.msgpack.decode(stored, type=LongestInterval)
        except (msgspec.MsgspecError, ValueError):
            self.longest = LongestInterval()

    def restart(self, now: float) -> None:
        """A job was taken from the worker. The silence until now says nothing about healthy jobs."""
        if self._silent_since is not None:
            self._silent_since = now

    def is_stalled(self, now: float, now_ms: int, progressed_at: float, *, has_waiting_jobs: bool) -> bool:
        """Call this regularly. ``progressed_at`` is when any job last started, ended a step or reported progress."""
        if not has_waiting_jobs:
            self._silent_since = None
            return False
        if self._silent_since is None:
            self._silent_since = now
        elif progressed_at > self._silent_since:
            self.learn(progressed_at - self._silent_since, now_ms)
            self._silent_since = progressed_at
        return now - self._silent_since >= self.limit_s(now_ms)


class QueueWatchdog:
    """Opens and ends the incidents about a function's queue, from what its worker sees in the store.

    A stalled worker writes its reason into its own key. The queue is stalled when all workers have done so, and a
    declined job is stuck when all have declined it. Callers read the same keys for ``JobStatus.obstacle``.
    """

    def __init__(self, function: str, incidents: IncidentLog) -> None:
        self._function = function
        self._incidents = incidents
        self._declined: dict[str, JobRecord] = {}  # by id
        self._open: set[IncidentKind] = set()
        self.is_outdated = False  # ``report`` would have something new to say

    def update_job(self, job_id: str, record: JobRecord | None) -> None:
        """A job has changed, or with None has left the queue."""
        if record is not None and record.is_declined:
            self._declined[job_id] = record
            self.is_outdated = True
        elif self._declined.pop(job_id, None) is not None:
            self.is_outdated = True

    def report(self, stalls: dict[str, str]) -> None:
        """``stalls`` has the reason of each registered worker by its name, or "" if it is not stalled."""
        self.is_outdated = False
        self._set(IncidentKind.QUEUE_STALLED, min(stalls.values(), default=""))
        stuck = [job_id for job_id, record in self._declined.items() if stalls.keys() <= set(record.declined_by)]
        blocked = [job_id for job_id in stuck if self._declined[job_id].is_blocked]
        undecodable = [job_id for job_id in stuck if not self._declined[job_id].is_blocked]
        self._set(IncidentKind.JOBS_BLOCKED, self._describe(blocked))
        self._set(IncidentKind.JOBS_UNDECODABLE, self._describe(undecodable))

    def close(self) -> None:
        for kind in sorted(self._open):
            self._set(kind, "")

    def _describe(self, job_ids: list[str]) -> str:
        return describe_declined(job_ids[0], self._declined[job_ids[0]], len(job_ids)) if job_ids else ""

    def _set(self, kind: IncidentKind, reason: str) -> None:
        if reason:
            self._open.add(kind)
            self._incidents.begin(kind, source=self._function, reason=reason)
        elif kind in self._open:
            self._open.remove(kind)
            self._incidents.end(kind, source=self._function)
