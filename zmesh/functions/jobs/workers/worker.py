"""``Worker``: claims the jobs of one function for this node, and hands them over when the node is drained."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import LeaseGone, NetworkError
from zmesh.functions.jobs.children import StoreOf, retry_children
from zmesh.functions.jobs.execution import Execution
from zmesh.functions.jobs.records import JOB_CHILD, children_in, is_same_claim, read_record, write_worker
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, watch_forever
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.workers.claim_request import ClaimRequest
from zmesh.functions.jobs.workers.delay_queue import DelayQueue
from zmesh.functions.jobs.workers.key_limiter import KeyLimiter
from zmesh.functions.jobs.workers.rate_limiter import RateLimiter
from zmesh.functions.jobs.workers.ready_queue import STEAL_AFTER_S, ReadyQueue
from zmesh.functions.jobs.workers.scheduler import Scheduler
from zmesh.functions.jobs.workers.watchdog import QueueWatchdog, WorkerActivity
from zmesh.state.protocol.kv_store import RENEWALS, KeyValue, Put, Txn

LEASE_S: Final = 60.0  # at least; others revoke the lease of a dead worker at once
UNKNOWN_NODE_GRACE_S: Final = 5.0  # until a worker counts as dead whose node this node has never heard of
PRUNE_INTERVAL_S: Final = 3600.0
LOAD_BATCH: Final = 5000  # jobs that are loaded without yielding to the event loop


def incident_source(function: str) -> str:
    """The source of the incident that says why this node cannot be a worker."""
    return f"worker of {function}"


class _RegisteredWorker(NamedTuple):
    lease: int
    seen_at: float  # when this node first saw the registration, by the loop's clock


class SharedByWorkers:
    """What all workers of one node have in common."""

    def __init__(self, processes: ProcessDirectory, store_of: StoreOf) -> None:
        self.processes = processes
        self.store_of = store_of
        self.isolation = asyncio.Lock()  # held by the poison candidate that runs on this node
        # By function and id: the jobs that have a task or a thread here. Each is resolved when the last has ended.
        self.attempts: dict[tuple[str, str], asyncio.Future[None]] = {}


class Worker:
    """Takes the jobs of one function from the strong store, and runs each in an ``Execution``.

    A worker registers itself as a key under a lease, watches all workers and unfinished jobs, and claims a free job
    whenever it has a free concurrency slot. A job is free if nobody has claimed it, or if the worker that has is no
    longer registered. The claim itself has no lease, so an outage of the store cancels nothing. Wrongly presuming a
    worker dead costs a repeated step, and never a result.

    A worker is used once, from ``run`` to ``hand_over``. A node that resumes makes a new one, with another name.
    """

    def __init__(
        self, name: str, context: WorkerContext, shared: SharedByWorkers, is_healthy: Callable[[], bool]
    ) -> None:
        """``name`` is "NODE INCARNATION NUMBER". Jobs are claimed only while ``is_healthy()``."""
        self._name = name
        self._context = context
        self._shared = shared
        self._processes = shared.processes
        self._is_healthy = is_healthy
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._runtime = context.store.runtime
        self._loop = asyncio.get_running_loop()

        # What the watch has delivered.
        self._workers: dict[str, _RegisteredWorker] = {}  # by name
        self._open_jobs: dict[str, KeyValue] = {}  # by id
        self._jobs_by_worker: dict[str, dict[str, None]] = {}
        self._worker_by_job: dict[str, str] = {}
        self._other_keys: dict[str, None] = {}  # that exist, and belong to neither a worker nor a job
        self._loaded = asyncio.Event()  # clear while only a part of the keys is applied
        self._has_loaded = False  # at least once

        # The path of a free job: its delay, its concurrency key, the ready queue, and the rate limit.
        settings = context.settings
        self._delayed = DelayQueue(self._runtime.wall_ms, self._on_due)
        self._ready = ReadyQueue(self._loop.time)
        self._wakeup = self._ready.wakeup  # of the claim loop
        self._key_limiter: KeyLimiter | None = None
        if settings.key_limit is not None:
            self._key_limiter = KeyLimiter(name, self._store, context.server.signature, settings.key_limit, self._ready)
        self._rate_limiter: RateLimiter | None = None
        if settings.rate_limit is not None:
            self._rate_limiter = RateLimiter(name, self._store, settings.rate_limit, self._workers, self._wakeup)
        self._scheduler = Scheduler(name, self._store, settings.cron, self._open_jobs)

        # The jobs of this worker, by id.
        self._job_tasks: dict[str, asyncio.Task[None]] = {}  # from the start of the claim
        self._executions: dict[str, Execution] = {}  # from its success
        self._interrupted: set[str] = set()  # cancelled, or taken by another worker
        self._dropped: set[str] = set()  # without a task here, though the store may have this worker's claim
        self._closing: dict[asyncio.Task[None], Execution] = {}  # ended, but their tasks or threads may still run
        self._deferred: set[str] = set()  # free, but an earlier attempt is still running on this node

        self._watchdog = QueueWatchdog(name, context.store)
        self._history = self._runtime.history.series(self._store.function, "jobs")
        self._claimed_at = 0.0  # when the latest claim began

        self._store_error = self._loop.create_future()  # gets the first error of a job's task as its result
        self._lease = 0
        self._lease_lost = asyncio.Event()
        self._is_leaving = False  # it claims no more jobs
        self._has_left = False  # it does not register again
        self._prune_timer: asyncio.TimerHandle | None = None

    @property
    def unfinished(self) -> int:
        """The number of jobs that this worker claims or runs."""
        return len(self._job_tasks)

    async def run(self) -> None:
        """Work until cancelled, or until the node has a new incarnation. Raises the store's errors."""
        loops = (
            self._keep_registered(),
            watch_forever(self._strong, self._keys.live, self._load, self._apply),
            self._claim_loop(),
            self._watchdog_loop(),
            self._scheduler.run(self._loaded),
            *(limiter.run() for limiter in (self._key_limiter, self._rate_limiter) if limiter is not None),
        )
        tasks = [asyncio.ensure_future(loop) for loop in loops]
        try:
            ended, _ = await asyncio.wait([*tasks, self._store_error], return_when=asyncio.FIRST_COMPLETED)
            for future in [*tasks, self._store_error]:
                error = future.result() if future in ended else None
                if error is not None:
                    raise error
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def stop_claiming(self) -> None:
        self._is_leaving = True

    async def hand_over(self, grace_s: float, *, waits_for_threads: bool) -> None:
        """Requeue all jobs, and unregister. Running steps get ``grace_s`` to finish. Call ``stop_claiming`` first."""
        for job_id, task in self._job_tasks.items():
            if job_id not in self._executions:
                task.cancel()  # if its claim still arrives, the job is free again when the lease has ended
        executions = self._executions.values()
        has_abandoned = False
        if not (self._threads_hold_keys() or (waits_for_threads and any(each.has_threads for each in executions))):
            for execution in executions:
                if execution.is_suspended:  # the end of the lease frees it soon, without a write for each
                    execution.abandon()
                    has_abandoned = True
        hand_overs = [
            execution.hand_over(grace_s, waits_for_threads=waits_for_threads)
            for execution in executions
            if not execution.is_settled
        ]
        if has_abandoned:
            hand_overs.append(self._store.note_departure(self._name))
        await asyncio.gather(*hand_overs, return_exceptions=True)
        ending = [self._job_tasks[execution.job_id] for execution in executions if not execution.is_settled]
        if ending:
            await asyncio.wait(ending)
        await self._unregister(waits_for_threads=waits_for_threads)

    async def _unregister(self, *, waits_for_threads: bool) -> None:
        while waits_for_threads and self._threads_hold_keys():
            await asyncio.wait([*self._closing, *self._job_tasks.values()], return_when=asyncio.FIRST_COMPLETED)
        self._has_left = True
        if self._threads_hold_keys():  # their holds must outlast the shutdown code, so the lease ends with the node
            self._lease = 0
        if self._lease:
            with suppress(NetworkError):
                await self._strong.revoke(self._lease, self._store.timeout_s)
                self._lease = 0

    def _threads_hold_keys(self) -> bool:
        executions = *self._executions.values(), *self._closing.values()
        return self._key_limiter is not None and any(execution.has_threads for execution in executions)

    def close(self) -> None:
        """Stop all executions without writing to the store. Their jobs are free when the lease has ended."""
        self._is_leaving = True
        self._has_left = True
        self._watchdog.close()
        self._delayed.close()
        for execution in self._executions.values():
            execution.stop()
        for task in self._job_tasks.values():
            if not task.cancelling():
                task.cancel()
        if self._prune_timer is not None:
            self._prune_timer.cancel()
        if self._lease:
            self._strong.held_leases.end_soon(self._lease)

    # -- the registered workers ----------------------------------------------------------------------------------------

    async def _keep_registered(self) -> None:
        """Register again whenever the lease is lost. That stops no job: only another worker's claim does."""
        strong = self._strong
        while self._should_be_registered():
            lease_lost = asyncio.Event()
            self._lease_lost = lease_lost
            # The lease must outlast the busy limit even if the process becomes busy just before a renewal.
            busy_s = max(self._processes.own_busy_limit_s(), self._runtime.max_block_s)
            lease_s = max(LEASE_S, busy_s * RENEWALS / (RENEWALS - 1))
            grant = partial(strong.grant, lease_s, lost=lease_lost.set)
            self._lease = (await retry_until_available(grant, STORE_TIMEOUT_S)).lease_id
            if self._has_left:  # meanwhile: a key under a lease that is renewed would keep its jobs for ever
                strong.held_leases.end_soon(self._lease)
                break
            with suppress(LeaseGone):
                writes = (
                    Put(self._keys.worker + self._name, write_worker(""), self._lease),
                    Put(self._keys.directory_entry, b""),
                    *self._scheduler.registration(self._lease),
                )
                await retry_until_available(strong.transact, Txn((), writes), STORE_TIMEOUT_S, except_on=(LeaseGone,))
                self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=incident_source(self._store.function))
                while not lease_lost.is_set():
                    self._store.retention.prune_soon()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(PRUNE_INTERVAL_S):
                            await lease_lost.wait()
            if self._lease:
                strong.held_leases.end_soon(self._lease)
        if self._has_left:
            await asyncio.Event().wait()  # until cancelled: after a return, the supervisor would start a new worker

    def _should_be_registered(self) -> bool:
        return self._name.startswith(f"{self._processes.own()} ") and not self._has_left

    def prune_dead_workers(self) -> None:
        """Revoke the leases of workers that are gone. Call this when nodes, the policy or the health have changed."""
        self._wakeup.set()
        now = self._loop.time()
        grace_s = self._runtime.with_min_wait(UNKNOWN_NODE_GRACE_S)
        if self._prune_timer is not None:
            self._prune_timer.cancel()
        is_undecided = False
        for name, worker in self._workers.items():
            if name == self._name or self._is_leaving:
                continue
            node_id = name.partition(" ")[0]
            process = name.rpartition(" ")[0]
            is_overdue = now - worker.seen_at >= grace_s
            if self._processes.is_up(process):
                if not self._runtime.access.may_offer(node_id, self._store.function):
                    self._strong.held_leases.end_soon(worker.lease)  # the policy keeps it from even doing that itself
            elif self._processes.has_ended(process) or (is_overdue and self._processes.is_unknown(process)):
                self._strong.held_leases.end_soon(worker.lease)
            else:
                is_undecided = True
        self._prune_timer = self._loop.call_later(grace_s, self.prune_dead_workers) if is_undecided else None

    def _apply_worker(self, name: str, entry: KeyValue) -> None:
        known = self._workers.pop(name, None)
        if entry.version:
            self._workers[name] = _RegisteredWorker(entry.lease, self._loop.time())
        elif name == self._name:
            if known is not None and known.lease == self._lease:  # another worker has presumed this one dead
                self._lease_lost.set()
        else:
            for job_id in reversed(list(self._jobs_by_worker.get(name, ()))):  # each goes to the front
                self._enqueue_if_free(job_id)
        if self._rate_limiter is not None and not entry.version:
            self._rate_limiter.note_departure(name)
        self._watchdog.update_worker(name, entry)
        earlier_workers = [other for other in self._workers if other < self._name]
        self._ready.set_position(len(earlier_workers), len(self._workers))

    # -- the unfinished jobs -------------------------------------------------------------------------------------------

    async def _load(self) -> None:
        """Read all workers and unfinished jobs, because the watch has just started or has missed changes."""
        entries, revision = await self._strong.items(self._keys.live, self._store.timeout_s)
        known_keys = [self._keys.worker + name for name in self._workers]
        known_keys += [entry.key for entry in self._open_jobs.values()]
        known_keys += self._other_keys
        present_keys = {entry.key for entry in entries}
        deletions = [KeyValue(key, b"", 0, revision, 0, 0) for key in known_keys if key not in present_keys]
        self._loaded.clear()
        self._apply(deletions)
        entries.sort(key=self._load_order)
        for first in range(0, len(entries), LOAD_BATCH):
            self._apply(entries[first : first + LOAD_BATCH])
            await asyncio.sleep(0)
        self._has_loaded = True
        self._loaded.set()
        self._wakeup.set()
        for job_id, execution in list(self._executions.items()):
            execution.answer_wakeup.set()
            if job_id not in self._open_jobs and execution.revision <= revision:
                execution.abandon()

    def _load_order(self, entry: KeyValue) -> tuple[bool, bool, int]:
        """Workers come first, and jobs last: whether a job is free depends on all other keys."""
        return entry.key.startswith(self._keys.open), not entry.key.startswith(self._keys.worker), entry.create_revision

    def _apply(self, changes: Sequence[KeyValue]) -> None:
        keys = self._keys
        has_worker_changes = False
        for entry in changes:
            if entry.key.startswith(keys.open):
                self._apply_job(entry.key.removeprefix(keys.open), entry)
            elif entry.key.startswith(keys.worker):
                self._apply_worker(entry.key.removeprefix(keys.worker), entry)
                has_worker_changes = True
            elif entry.key == keys.interval:
                self._watchdog.update_interval(entry)
            elif entry.key == keys.answered:
                execution = self._executions.get(entry.value.decode(errors="replace"))
                if execution is not None:
                    execution.answer_wakeup.set()
                    self._watchdog.note_answer()
            else:
                self._apply_other(entry)
        if has_worker_changes:
            self.prune_dead_workers()
        self._record_queue_length()

    def _on_due(self, job_id: str) -> None:
        self._enqueue_if_free(job_id)
        self._record_queue_length()

    def _record_queue_length(self) -> None:
        self._history.set_queued(max(0, len(self._open_jobs) - len(self._worker_by_job) - len(self._delayed)))

    def _apply_other(self, entry: KeyValue) -> None:
        """Pass on a key of the schedule or of a limit."""
        keys = self._keys
        if entry.version:
            self._other_keys[entry.key] = None
        else:
            self._other_keys.pop(entry.key, None)
        if entry.key.startswith(keys.schedule):
            self._scheduler.update(entry)
        elif self._rate_limiter is not None and entry.key.startswith(keys.permit):
            self._rate_limiter.update(entry, is_initial=not self._has_loaded)
        elif self._key_limiter is not None and entry.key.startswith(keys.gate):
            self._key_limiter.update_gate(entry)
        elif self._key_limiter is not None and entry.key.startswith(keys.hold):
            self._key_limiter.update_hold(entry)

    def _apply_job(self, job_id: str, entry: KeyValue) -> None:
        known = self._open_jobs.get(job_id)
        if known is not None and known.mod_revision >= entry.mod_revision:
            return
        execution = self._executions.get(job_id)
        if execution is not None:
            self._check_claim(execution, entry)
        if entry.version:
            self._open_jobs[job_id] = entry
        else:
            self._open_jobs.pop(job_id, None)
            self._dropped.discard(job_id)
            self._scheduler.note_end(job_id)
        self._enqueue_if_free(job_id)

    def _check_claim(self, execution: Execution, entry: KeyValue) -> None:
        """Tell an execution of a write to its job's open key that came after its claim."""
        if entry.mod_revision <= execution.revision:
            return
        record = read_record(entry.value) if entry.version else None
        if record is None or not is_same_claim(record, execution.record):
            if not execution.is_stopped:
                self._note_interruption(execution.job_id)
            execution.abandon()
        elif record.state is JobState.CANCELLED:
            self._note_interruption(execution.job_id)
            execution.cancel(entry.mod_revision)

    def _note_interruption(self, job_id: str) -> None:
        self._interrupted.add(job_id)
        self._watchdog.note_interruption()

    def _enqueue_if_free(self, job_id: str, *, at_front: bool = False) -> None:
        """Record which worker has a job, and put the job into the ready queue if none has."""
        self._ready.discard(job_id)
        self._delayed.discard(job_id)
        self._forget_claim(job_id)
        entry = self._open_jobs.get(job_id)
        record = None if entry is None else read_record(entry.value)
        self._watchdog.update_job(job_id, record)
        if self._key_limiter is not None:
            self._key_limiter.update_job(job_id, record)
        if entry is None or record is None:
            return
        if record.worker:
            self._worker_by_job[job_id] = record.worker
            self._jobs_by_worker.setdefault(record.worker, {})[job_id] = None
            # A cancelled job may have no execution to clean up.
            is_dropped = job_id in self._dropped or record.state is JobState.CANCELLED
            is_held = not is_dropped if record.worker == self._name else record.worker in self._workers
            if is_held:
                return
        elif record.is_declined and self._name in record.declined_by:
            return
        elif record.wakes_ms and record.wakes_ms > self._runtime.wall_ms():
            self._delayed.add(job_id, record.wakes_ms, entry.create_revision)
            return
        if job_id in self._job_tasks:
            return
        at_front = at_front or record.starts > 0  # a job that has started once goes before new ones
        if self._key_limiter is None:
            self._ready.add(job_id, at_front=at_front, priority=record.priority)
        else:
            self._key_limiter.offer(job_id, entry.create_revision, record, at_front=at_front)

    def _enqueue_if_unchanged(self, job_id: str, entry: KeyValue) -> None:
        """Return a job whose claim has failed to its position in the queue."""
        if self._open_jobs.get(job_id) is entry and not self._is_leaving:
            self._enqueue_if_free(job_id, at_front=True)

    def _forget_claim(self, job_id: str) -> None:
        worker = self._worker_by_job.pop(job_id, None)
        if worker is not None:
            del self._jobs_by_worker[worker][job_id]
            if not self._jobs_by_worker[worker]:
                del self._jobs_by_worker[worker]

    # -- claiming ------------------------------------------------------------------------------------------------------

    async def _claim_loop(self) -> NoReturn:
        """Start a claim whenever there is both a ready job and a free concurrency slot."""
        slots = self._context.slots
        while True:
            self._wakeup.clear()
            delay_s = self._claim_delay_s()
            if delay_s is None:
                await self._wakeup.wait()
            elif delay_s:
                with suppress(TimeoutError):
                    async with asyncio.timeout(delay_s):
                        await self._wakeup.wait()
            else:
                await slots.take()
                if self._claim_delay_s() == 0:
                    self._start_job(self._ready.pop())
                else:  # another worker has claimed the job meanwhile
                    slots.leave()

    def _claim_delay_s(self) -> float | None:
        """How long until a job can be claimed: 0 for now, None for not before the next wakeup."""
        if self._is_leaving or self._name not in self._workers or not self._has_ready_job() or not self._is_healthy():
            return None
        return self._ready.delay_s() if self._loaded.is_set() else None

    def _has_ready_job(self) -> bool:
        return bool(self._ready) and (self._rate_limiter is None or self._rate_limiter.has_permit)

    def _start_job(self, job_id: str) -> None:
        """Claim and run a job in a task of its own. The job now owns the slot that the claim loop has taken."""
        earlier = self._shared.attempts.get((self._store.function, job_id))
        if earlier is not None:  # a thread cannot be stopped
            self._context.slots.leave()
            if job_id not in self._deferred:
                self._deferred.add(job_id)
                earlier.add_done_callback(partial(self._on_earlier_attempt_done, job_id))
            return
        self._shared.attempts[self._store.function, job_id] = self._loop.create_future()
        self._claimed_at = self._loop.time()
        self._dropped.discard(job_id)
        entry = self._open_jobs[job_id]
        lease = self._workers[self._name].lease
        claim = ClaimRequest(self._context, job_id, entry, self._name, lease, self._workers, self._shared.isolation)
        if self._rate_limiter is not None:
            claim.add_limit(self._rate_limiter.acquire(job_id))
        if self._key_limiter is not None:
            concurrency_key, limit = self._key_limiter.acquire(job_id, entry.mod_revision, lease)
            claim.add_limit(limit, concurrency_key)
        task = self._context.tasks.spawn(self._claim_and_run(job_id, claim), "job")
        self._job_tasks[job_id] = task
        task.add_done_callback(partial(self._on_job_task_done, job_id, claim))

    def _on_earlier_attempt_done(self, job_id: str, _attempt: object) -> None:
        self._deferred.remove(job_id)
        self._enqueue_if_free(job_id)

    def _end_attempt(self, job_id: str, closing: asyncio.Task[None] | None = None) -> None:
        self._shared.attempts.pop((self._store.function, job_id)).set_result(None)
        has_threads = closing is not None and self._closing.pop(closing).has_threads  # only when the node leaves
        if self._key_limiter is not None and not has_threads:
            self._key_limiter.release(job_id)

    def _on_job_task_done(self, job_id: str, claim: ClaimRequest, _task: object) -> None:
        del self._job_tasks[job_id]
        execution = self._executions.pop(job_id, None)
        entry = self._open_jobs.get(job_id)
        claim.release_isolation()
        if self._rate_limiter is not None:
            self._rate_limiter.release(job_id)
        if execution is not None:
            execution.close()
        elif claim.has_slot:
            self._context.slots.leave()
        if execution is None or not (execution.has_threads or job_id in self._interrupted or self._is_leaving):
            self._end_attempt(job_id)
        else:
            closing = self._context.tasks.spawn(execution.wait_closed(), "end of a job's attempt")
            self._closing[closing] = execution
            closing.add_done_callback(partial(self._end_attempt, job_id))
        self._interrupted.discard(job_id)
        if entry is None or self._is_leaving:
            return
        if execution is None or not execution.is_settled:  # a claim can succeed without a reply, and its retry fail
            self._dropped.add(job_id)
        if execution is not None and not execution.is_settled:
            self._open_jobs[job_id] = entry if entry.mod_revision >= execution.revision else claim.entry
            self._enqueue_if_free(job_id)
        elif claim.is_held_elsewhere:
            self._loop.call_later(STEAL_AFTER_S, self._enqueue_if_unchanged, job_id, entry)
        elif entry.mod_revision > claim.entry.mod_revision:
            self._loop.call_later(0.0, self._enqueue_if_unchanged, job_id, entry)

    async def _claim_and_run(self, job_id: str, claim: ClaimRequest) -> None:
        try:
            record = await claim.write()
            if record is None:
                return
            execution = Execution(self._context, job_id, record, claim.entry.mod_revision, claim.release_isolation)
            self._executions[job_id] = execution
            data = await claim.read_data()
            known = self._open_jobs.get(job_id)
            if known is None:  # the watch was faster than the reply
                execution.abandon()
            else:
                self._check_claim(execution, known)
            if not execution.is_stopped:
                await self._run(execution, claim, data)
        except NetworkError as error:  # a refusal, or a full etcd
            if not self._store_error.done():
                self._store_error.set_result(error)

    async def _run(self, execution: Execution, claim: ClaimRequest, data: Sequence[KeyValue]) -> None:
        record = execution.record
        if record.generation and record.state is not JobState.CANCELLED:
            handled = execution.handled_children(data)
            unhandled = (entry for entry in data if entry.key not in handled)
            links = children_in(unhandled, self._keys.data(record) + JOB_CHILD)
            await retry_children(self._shared.store_of, execution, links)
        if not await claim.holds_limits() or execution.is_stopped:
            return
        if self._rate_limiter is not None:
            self._rate_limiter.release(execution.job_id)
        await execution.run(data)
        if not (execution.job_id in self._interrupted or self._is_leaving):
            self._watchdog.note_end(execution.progressed_at)

    # -- stalls --------------------------------------------------------------------------------------------------------

    async def _watchdog_loop(self) -> NoReturn:
        while True:
            await self._watchdog.wait_until_due()
            await self._watchdog.check(self._activity())

    def _is_free(self, job_id: str) -> bool:
        return job_id in self._open_jobs and job_id not in self._worker_by_job

    def _activity(self) -> WorkerActivity:
        executions = self._executions.values()
        active = [execution for execution in executions if execution.needs_slot]
        running = [execution.job_id for execution in active if execution.has_slot]
        is_deferring = any(map(self._is_free, self._deferred | self._interrupted))
        has_waiting_jobs = self._has_ready_job() or len(running) < len(active) or is_deferring
        return WorkerActivity(
            progressed_at=max([self._claimed_at, *(execution.progressed_at for execution in executions)]),
            is_busy=bool(active),
            has_waiting_jobs=has_waiting_jobs and not self._is_leaving,
            is_healthy=self._is_healthy(),
            running_job=next(iter(running), None),
        )
