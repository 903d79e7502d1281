"""``JobQueue``: the dispatcher's copy of a function's unfinished jobs, and what each of them waits for.

A worker has *dropped* a job that it may have claimed, but is not running. It has *declined* a job that its code cannot
run.

The limits have their own keys in the Raft store:

- A *permit* allows one start of a job under the rate limit.
- A *gate* counts the claims of jobs with one concurrency key, such as one customer. The count is the key's version.
- A *hold* says that an attempt still uses its concurrency key.

The store reports a deleted key as an entry with version 0.
"""

from __future__ import annotations

import asyncio

from zmesh.base.process.tasks import race
from zmesh.functions.jobs.dispatch.delay_queue import DelayQueue
from zmesh.functions.jobs.dispatch.key_limiter import KeyLimiter
from zmesh.functions.jobs.dispatch.messages import Offer
from zmesh.functions.jobs.dispatch.rate_limiter import RateLimiter
from zmesh.functions.jobs.dispatch.ready_queue import ReadyQueue
from zmesh.functions.jobs.dispatch.scheduler import Scheduler
from zmesh.functions.jobs.records import JobRecord, read_record
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.state.protocol.kv_store import KeyValue


class JobQueue:
    """Tracks which jobs can start.

    A *free* job first waits for its start time, and then until its concurrency key is below its limit. It then enters
    the ready queue, from which it is offered to a worker as soon as the rate limit allows.

    A job is free if it is unclaimed, or if its worker is no longer registered or has dropped the job. The dispatcher
    feeds this class with the changes from its watch of the store.
    """

    def __init__(self, context: WorkerContext) -> None:
        store = context.store
        settings = context.settings
        # The store's entry of each unfinished job, by job id.
        self.jobs: dict[str, KeyValue] = {}
        # The values of the watched keys that are not jobs, such as the workers' registrations.
        self.other_keys: dict[str, bytes] = {}
        self.workers: set[str] = set()
        self.worker_by_job: dict[str, str] = {}
        # The jobs that a worker could not run, by job id.
        self.declined: dict[str, JobRecord] = {}
        # The ids of the jobs that each worker has dropped. See ``Demand.dropped``.
        self.dropped: dict[str, tuple[str, ...]] = {}
        self.ready = ReadyQueue()
        self._keys = store.keys
        self._wall_ms = store.runtime.wall_ms
        self._delayed = DelayQueue(self._wall_ms, self.requeue)
        self._scheduler = Scheduler(settings.fingerprint, store, settings.cron, self.jobs)
        self.key_limiter: KeyLimiter | None = None
        if settings.key_limit is not None:
            self.key_limiter = KeyLimiter(store, context.server, settings.key_limit, self.ready)
        self._rate_limiter: RateLimiter | None = None
        if settings.rate_limit is not None:
            self._rate_limiter = RateLimiter(store, settings.rate_limit, self.workers, self.ready.wakeup)

    async def run(self, loaded: asyncio.Event) -> None:
        """Run the cron scheduler and the key limiter, if any, as tasks until one of them ends.

        The dispatcher sets ``loaded`` once it has read the existing jobs.
        """
        try:
            if self.key_limiter is None:
                await race(self._scheduler.run(loaded))
            else:
                await race(self._scheduler.run(loaded), self.key_limiter.run())
        finally:
            self._delayed.close()
            if self._rate_limiter is not None:
                self._rate_limiter.close()

    @property
    def length(self) -> int:
        """The number of jobs that are due, and that no worker has claimed."""
        return max(0, len(self.jobs) - len(self.worker_by_job) - len(self._delayed))

    @property
    def has_permit(self) -> bool:
        return self._rate_limiter is None or self._rate_limiter.has_permit

    def idle_s(self) -> float:
        """Return the time until a job can next start, unless the store changes."""
        if self.ready or (self.key_limiter is not None and self.key_limiter.is_computing_keys):
            return 0.0
        next_start_ms = min(self._delayed.next_ms, self._scheduler.next_ms)
        return max(0.0, (next_start_ms - self._wall_ms()) / 1000)

    def update_job(self, job_id: str, entry: KeyValue) -> JobRecord | None:
        """Apply a change to a job's key, and return the job's record."""
        if entry.version:
            self.jobs[job_id] = entry
        else:
            self.jobs.pop(job_id, None)
            self._scheduler.note_end(job_id)
        return self.requeue(job_id)

    def update_other(self, entry: KeyValue, *, is_initial: bool) -> None:
        """Apply a change to a key that is not a job's: a worker's registration, the schedule or a limit."""
        keys = self._keys
        if entry.version:
            self.other_keys[entry.key] = entry.value
        else:
            self.other_keys.pop(entry.key, None)
        if entry.key.startswith(keys.worker):
            self._update_worker(entry.key.removeprefix(keys.worker), is_registered=bool(entry.version))
        elif entry.key.startswith(keys.schedule):
            self._scheduler.update(entry)
        elif self._rate_limiter is not None and entry.key.startswith(keys.permit):
            self._rate_limiter.update(entry, is_initial=is_initial)
        elif self.key_limiter is not None and entry.key.startswith(keys.gate):
            self.key_limiter.gate_versions[entry.key] = entry.version
        elif self.key_limiter is not None and entry.key.startswith(keys.hold):
            self.key_limiter.update_hold(entry)
        elif self.key_limiter is not None and entry.key == keys.computing and is_initial:
            # An earlier dispatcher was computing the concurrency keys of these jobs, which may have crashed it.
            self.key_limiter.suspects.inherit(entry)

    def _update_worker(self, name: str, *, is_registered: bool) -> None:
        if is_registered:
            self.workers.add(name)
        else:
            self.workers.discard(name)
            if self._rate_limiter is not None:
                self._rate_limiter.note_departure(name)
        # Each job goes to the front, so the oldest is requeued last.
        claimed_jobs = [job_id for job_id, worker in self.worker_by_job.items() if worker == name]
        for job_id in reversed(claimed_jobs):
            self.requeue(job_id)

    def requeue(self, job_id: str, *, at_front: bool = False) -> JobRecord | None:
        """Record which worker holds a job, or queue the job if it is free. Returns the job's record."""
        # Forget where the job was, and then place it according to its current record.
        self.ready.discard(job_id)
        self._delayed.discard(job_id)
        self.worker_by_job.pop(job_id, None)
        self.declined.pop(job_id, None)

        entry = self.jobs.get(job_id)
        record = None if entry is None else read_record(entry.value)
        if self.key_limiter is not None:
            self.key_limiter.update_job(job_id, record)
        if entry is None or record is None:
            return None

        # A job stays out of the ready queue if a worker runs it, if all workers have declined it, or if it is not due.
        if record.worker:
            self.worker_by_job[job_id] = record.worker
            if record.worker in self.workers and job_id not in self.dropped.get(record.worker, ()):
                return record
        elif record.is_declined:
            self.declined[job_id] = record
            if self.workers.issubset(record.declined_by):
                return record
        elif record.wakes_ms and record.wakes_ms > self._wall_ms():
            self._delayed.add(job_id, record.wakes_ms, entry.create_revision)
            return record

        at_front = at_front or record.starts > 0  # A job that has started once goes before new ones.
        if self.key_limiter is None:
            self.ready.add(job_id, at_front=at_front, priority=record.priority)
        else:
            self.key_limiter.add(job_id, entry.create_revision, record, at_front=at_front)
        return record

    def may_claim(self, worker: str, job_id: str) -> bool:
        """Whether a worker may claim a free job. A dropped job is reserved for the worker that dropped it."""
        holder = self.worker_by_job.get(job_id)
        if holder in self.workers:
            return holder == worker
        return job_id not in self.declined or worker not in self.declined[job_id].declined_by

    def reserve(self, job_id: str) -> Offer:
        """Build the offer for a ready job, and reserve a permit of the rate limit for it.

        Call this only if ``has_permit`` is true, and call ``release`` when the offer ends.
        """
        entry = self.jobs[job_id]
        permit = None if self._rate_limiter is None else self._rate_limiter.reserve()
        key = ""
        # The claim succeeds only if the gate is below this bound, so simultaneous claims cannot exceed the limit. A
        # bound of 0 disables the check.
        gate_below = 0
        if self.key_limiter is not None:
            key, gate_below = self.key_limiter.claim_conditions(job_id)
        return Offer(job_id, entry.value, entry.mod_revision, permit, key, gate_below)

    def release(self, offer: Offer, concurrency_key: str = "") -> None:
        """End an offer. A worker supplies ``concurrency_key`` if the dispatcher could not decode the arguments."""
        if self._rate_limiter is not None and offer.permit is not None:
            self._rate_limiter.release(*offer.permit)
        if self.key_limiter is not None and concurrency_key:
            self.key_limiter.set_key_from_worker(offer.job_id, concurrency_key)
