"""``Worker``: claims the jobs of one function for this node, and hands them over when the node is drained.

One of a function's workers is elected as its *dispatcher*, which watches the queue and *offers* jobs to all workers.
A job passes through this module as follows:

1. ``_take_offer`` takes a concurrency slot, and starts a task for the job.
2. ``_claim_and_run`` *claims* the job with a transaction in the Raft store, and runs it in an ``Execution``.
3. ``_apply_ownership`` interrupts the job if it is cancelled, or if another worker has taken it.
4. ``_clean_up_job`` releases the slot and the limits.

The worker reports two special cases to the dispatcher. A job is *deferred* while an earlier attempt of it still runs on
this node. A job is *dropped* if the store may assign it to this worker, although the worker is not running it.

A function can have two mesh-wide *limits*. Under a rate limit, each start needs a *permit*. Under a limit per
concurrency key, each running attempt has a *hold* in the store. ``HeldLimits`` acquires and releases both.

A job is *suspended* while it only waits, as in a sleep, and uses no slot. A claim is *settled* once the store has the
attempt's outcome, or another worker has taken the job.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from itertools import islice
from typing import Final, NoReturn

from zmesh.base.process.tasks import race
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import NetworkError
from zmesh.functions.jobs.children import StoreOf, retry_children
from zmesh.functions.jobs.dispatch.client import DispatchClient
from zmesh.functions.jobs.dispatch.dispatcher import JobDispatcher
from zmesh.functions.jobs.dispatch.election import DispatcherElection
from zmesh.functions.jobs.dispatch.messages import ClaimState, Demand, DispatchChannel, Offer, Supply
from zmesh.functions.jobs.execution import Execution
from zmesh.functions.jobs.records import (
    JOB_CHILD,
    children_in,
    deleted_entry,
    page_at,
    read_record,
)
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, watch_forever
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.store import EARLIER_ATTEMPT
from zmesh.functions.jobs.workers.claim_request import ClaimRequest
from zmesh.functions.jobs.workers.held_limits import HeldLimits
from zmesh.functions.jobs.workers.registrations import OwnRegistration, RegisteredWorkers
from zmesh.functions.jobs.workers.watchdog import QueueWatchdog, WorkerActivity
from zmesh.state.protocol.kv_store import Get, KeyValue

# A worker counts as dead if its node is still unknown to this node after this time.
UNKNOWN_NODE_GRACE_S: Final = 5.0
# A failed offer is returned after this delay, so that the dispatcher first sees why the claim has failed.
WATCH_LAG_S: Final = 0.02


class SharedByWorkers:
    """What all workers of one node have in common."""

    def __init__(self, processes: ProcessDirectory, store_of: StoreOf, channel: DispatchChannel) -> None:
        self.channel = channel
        self.processes = processes
        self.store_of = store_of
        # A job that is suspected of crashing its node (a poison candidate) holds this lock while it runs.
        self.isolation = asyncio.Lock()
        # Each (function, job id) with a task or a thread on this node has a future, which is resolved when all of them
        # have ended.
        self.attempts: dict[tuple[str, str], asyncio.Future[None]] = {}


class Worker:
    """Takes the jobs of one function from the Raft store, and runs each in an ``Execution``.

    A worker registers itself as a key under a lease, and claims the jobs that the function's dispatcher offers. It
    watches only the registrations: the dispatcher tells it when one of its jobs is cancelled, answered, or taken by
    another worker. The claim itself has no lease, so an outage of the store cancels nothing. If a worker is wrongly
    presumed dead, a step may run twice, but no recorded result is lost.

    A worker is used once, from ``run`` to ``hand_over``. A node that resumes after a drain creates a new worker, with
    another name.
    """

    def __init__(
        self, name: str, context: WorkerContext, shared: SharedByWorkers, is_healthy: Callable[[], bool]
    ) -> None:
        """Create a worker that claims jobs only while ``is_healthy()``.

        ``name`` is "NODE INCARNATION NUMBER". Its first two words identify the worker's process.
        """
        self._name = name
        self._context = context
        self._shared = shared
        self._is_healthy = is_healthy
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._runtime = context.store.runtime
        self._loop = asyncio.get_running_loop()
        self._task_context = copy_context()  # A job must not inherit the context in which its offer arrives.

        self._registration = OwnRegistration(name, context, shared.processes)
        self._registered = RegisteredWorkers(name, context, shared.processes)
        # The watchdog reports a queue that makes no progress.
        self._watchdog = QueueWatchdog(name, context.store, self._registered.by_name)
        self._limits = HeldLimits(name, context.store)
        # This client sends the dispatcher each ``Demand``, and keeps the last ``Supply`` as ``latest``. ``refill`` asks
        # for more jobs if slots are free, and ``ask_soon`` reports a change of ``deferred`` or ``dropped``.
        self._dispatch_client = DispatchClient(name, context, shared.channel, self._may_claim)
        new_dispatcher = partial(JobDispatcher, name, context, shared.channel, self._watchdog, shared.store_of)
        self._election = DispatcherElection(
            name, context, self._registered.by_name, self._dispatch_client, new_dispatcher
        )

        # An attempt has up to three stages, and is in ``shared.attempts`` during all of them:
        # 1. While its claim is in flight, it is in ``_job_tasks``.
        # 2. Once the claim has succeeded, it is in ``_executions`` too.
        # 3. When its task ends, it leaves both. It moves to ``_closing`` if it may have left tasks or threads behind.
        self._job_tasks: dict[str, asyncio.Task[None]] = {}
        self._executions: dict[str, Execution] = {}
        self._requeued: dict[Execution, None] = {}  # The executions whose handover has begun.
        self._closing: dict[asyncio.Task[None], Execution] = {}
        # These jobs were cancelled, or taken by another worker.
        self._interrupted: set[str] = set()
        # These updates from the dispatcher have arrived before the store's reply to the claim.
        self._early_ownership_updates: dict[str, ClaimState] = {}
        # Updates of these jobs may have been missed, so their owners must be read from the store.
        self._ownership_to_read: dict[str, None] = {}
        self._has_ownership_to_read = asyncio.Event()

        self._statistics = self._runtime.history.series(self._store.function, "jobs")
        self._claimed_at = 0.0  # This is when the latest claim began.

        # This future gets the first store error of any job's task, which ends ``run``.
        self._store_error = self._loop.create_future()
        self._is_leaving = False  # The worker claims no more jobs.
        self._recheck_timer: asyncio.TimerHandle | None = None

    @property
    def unfinished(self) -> int:
        """The number of jobs that this worker claims or runs."""
        return len(self._job_tasks)

    @property
    def running_jobs(self) -> int:
        return len(self._activity().running_jobs)

    @property
    def keeps_jobs_waiting(self) -> bool:
        """Whether jobs wait for one of this worker's slots, or for the end of an earlier attempt on this node."""
        is_deferring = bool(self._dispatch_client.deferred) and self._dispatch_client.latest.has_ready_jobs
        return is_deferring or (self._activity().has_waiting_jobs and not self._context.slots.free)

    async def run(self) -> None:
        """Work until cancelled, or until the node has a new incarnation. Raises the store's errors."""
        receivers = self._shared.channel.receivers
        receivers[self._store.function, self._name] = self._receive
        try:
            await race(
                self._registration.run(),
                watch_forever(
                    self._strong, self._keys.registrations, self._load_registrations, self._apply_registrations
                ),
                self._election.run(),
                self._dispatch_client.run(),
                self._limits.run(),
                self._read_ownership_loop(),
                self._watchdog.run(self._activity),
                self._store_error,
            )
        finally:
            self._dispatch_client.connect("")  # An empty name disconnects.
            del receivers[self._store.function, self._name]

    # -- taking offers -------------------------------------------------------------------------------------------------

    def _receive(self, sender: str, message: Demand | Supply) -> None:
        """Pass a worker's ``Demand`` to the dispatcher that runs here, or apply a dispatcher's ``Supply``."""
        dispatcher = self._election.dispatcher
        if isinstance(message, Demand):
            if dispatcher is not None:
                dispatcher.receive(sender, message)
            return

        # From here on, the message is a ``Supply``: new offers, and changes of the jobs that this worker has claimed.
        before = self._dispatch_client.latest
        is_accepted = not self._registration.has_left and self._dispatch_client.accept(sender, message)
        is_dispatcher_loading = not message.revision
        if not is_accepted or is_dispatcher_loading:
            return

        # A dispatcher that has just connected or loaded its queue only reports changes from now on. So read any earlier
        # changes from the store, and let every job check for an answer to its question.
        is_first_update = not before.revision
        if is_first_update:
            self._read_ownership_soon([*self._job_tasks, *self._dispatch_client.dropped])
        for job_id, ownership in message.claims.items():
            self._apply_ownership(job_id, ownership)
        maybe_answered = self._executions if is_first_update else message.answered
        for job_id in maybe_answered:
            if job_id in self._executions:
                self._executions[job_id].answer_wakeup.set()

        for offer in message.offers:
            self._take_offer(offer)
        self._dispatch_client.refill()

        self._statistics.set_queued(message.queued)
        if message.interval != before.interval or is_first_update:
            self._watchdog.update_interval(message.interval)
        self._watchdog.note_activity()

    def _may_claim(self) -> bool:
        return not self._is_leaving and self._name in self._registered.by_name and self._is_healthy()

    def _take_offer(self, offer: Offer) -> None:
        """Claim and run a job in a task of its own, or give the offer back."""
        job_id = offer.job_id
        record = read_record(offer.record)
        # An earlier attempt may have computed the concurrency key that the dispatcher lacks.
        lacks_key = self._context.settings.key_limit is not None and not offer.concurrency_key
        missing_key = record.computed_key if record is not None and lacks_key else ""

        has_earlier_attempt = (self._store.function, job_id) in self._shared.attempts
        if has_earlier_attempt:
            self._defer(job_id)
            self._dispatch_client.give_back(job_id, missing_key)
            return
        if record is None:  # The record is malformed.
            self._dispatch_client.give_back(job_id)
            return
        if missing_key:
            # The dispatcher offers the job again once this key is below its limit.
            self._dispatch_client.give_back(job_id, missing_key)
            return
        has_slot = self._may_claim() and self._dispatch_client.take_slot()
        if not has_slot:
            self._dispatch_client.give_back(job_id)
            return

        if job_id in self._dispatch_client.dropped:
            del self._dispatch_client.dropped[job_id]
            self._dispatch_client.ask_soon()

        self._shared.attempts[self._store.function, job_id] = self._loop.create_future()
        self._claimed_at = self._loop.time()
        lease = self._registered.by_name[self._name].lease
        limits = self._limits.acquire(offer, lease)
        isolation = self._shared.isolation
        request = ClaimRequest(
            self._context, offer, record, limits, self._name, lease, self._registered.by_name, isolation
        )

        task = self._task_context.run(self._context.tasks.spawn, self._claim_and_run(job_id, request), "job")
        self._job_tasks[job_id] = task
        task.add_done_callback(partial(self._clean_up_job, job_id, request))

    def _defer(self, job_id: str) -> None:
        """Ask not to be offered a job until its earlier attempt here has ended, since a thread cannot be stopped."""
        if job_id not in self._dispatch_client.deferred:
            self._dispatch_client.deferred[job_id] = None
            self._dispatch_client.ask_soon()
            earlier = self._shared.attempts[self._store.function, job_id]
            earlier.add_done_callback(partial(self._on_earlier_attempt_done, job_id))
            self._store.explain_wait(job_id, EARLIER_ATTEMPT, earlier)

    def _on_earlier_attempt_done(self, job_id: str, _attempt: object) -> None:
        del self._dispatch_client.deferred[job_id]
        self._dispatch_client.ask_soon()

    # -- a job's task --------------------------------------------------------------------------------------------------

    async def _claim_and_run(self, job_id: str, request: ClaimRequest) -> None:
        try:
            record = await request.write()
            if record is None:
                return
            execution = Execution(self._context, job_id, record, request.revision, request.release_isolation)
            self._executions[job_id] = execution
            # A dispatcher that never reaches this revision is cut off from the store, and will be replaced.
            self._dispatch_client.known_revision = execution.claim.revision
            if job_id in self._early_ownership_updates:
                self._apply_ownership(job_id, self._early_ownership_updates[job_id])
            data = await request.read_data()
            if not execution.is_stopped:
                await self._run_claimed(execution, request, data)
        except NetworkError as error:  # The policy refused a request, or etcd is full.
            if not self._store_error.done():
                self._store_error.set_exception(error)

    async def _run_claimed(self, execution: Execution, request: ClaimRequest, data: Sequence[KeyValue]) -> None:
        """Run a claimed job. If the job has been retried, its failed children are retried first."""
        record = execution.record
        was_retried = record.generation > 0
        if was_retried and record.state is not JobState.CANCELLED:
            links = children_in(execution.without_handled_children(data), self._keys.data(record) + JOB_CHILD)
            await retry_children(self._shared.store_of, execution, list(links))

        # During a slow claim, the worker's lease may have ended, which frees its limits for other jobs.
        holds_limits = await request.holds_limits()
        if not holds_limits or execution.is_stopped:
            return
        # A permit covers only the start, whereas the hold stays until the attempt ends.
        self._limits.release_permit(execution.job_id)
        await execution.run(data)
        if not (execution.job_id in self._interrupted or self._is_leaving):
            self._watchdog.note_end(execution.progressed_at)

    # -- after a job's task has ended ----------------------------------------------------------------------------------

    def _clean_up_job(self, job_id: str, request: ClaimRequest, _task: object) -> None:
        """Release a job's slot and limits after its task has ended, whether or not the claim had succeeded."""
        del self._job_tasks[job_id]
        self._early_ownership_updates.pop(job_id, None)
        execution = self._executions.pop(job_id, None)

        request.release_isolation()  # See ``SharedByWorkers.isolation``.

        # A claim that has certainly not reached the store has acquired no limits, so there are none to release.
        if not request.may_be_written:
            self._limits.forget(job_id)
        self._limits.release_permit(job_id)  # Only a job that has not started still has one.

        if execution is None:
            self._clean_up_failed_claim(job_id, request)
            return

        execution.close()  # The execution owns the slot, and frees it once the job's threads have finished.
        # Threads and interrupted tasks can outlive the job's main task. The attempt then ends only when they have.
        has_threads = execution.slot.has_busy_threads
        was_interrupted = job_id in self._interrupted or self._is_leaving
        if has_threads or was_interrupted:
            self._allow_next_attempt_when_closed(execution, has_threads=has_threads)
        else:
            self._allow_next_attempt(job_id)
        self._interrupted.discard(job_id)
        self._dispatch_client.refill()
        if not execution.claim.is_settled and not self._is_leaving:
            self._report_dropped(job_id, request.revision)

    def _clean_up_failed_claim(self, job_id: str, request: ClaimRequest) -> None:
        """Free the slot of a job that has not started, and let the dispatcher offer the job again."""
        if request.has_slot:
            self._context.slots.leave()
        self._allow_next_attempt(job_id)
        self._interrupted.discard(job_id)
        self._dispatch_client.refill()

        # The store may still assign the job to this worker, for example if the reply to a successful claim was lost.
        may_still_own_job = request.was_already_ours or request.may_be_written
        if may_still_own_job and not self._is_leaving:
            self._report_dropped(job_id, request.revision)
        # The dispatcher watches the queue, so it notices a changed job by itself.
        if request.has_failed_with_job_unchanged:
            self._loop.call_later(WATCH_LAG_S, self._dispatch_client.give_back, job_id)

    def _allow_next_attempt(self, job_id: str, *, keeps_hold: bool = False) -> None:
        """Let the job run on this node again, and let other jobs use its concurrency key unless ``keeps_hold``."""
        ended = self._shared.attempts.pop((self._store.function, job_id))
        ended.set_result(None)
        if not keeps_hold:
            self._limits.release_hold(job_id)

    def _allow_next_attempt_when_closed(self, execution: Execution, *, has_threads: bool) -> None:
        """Call ``_allow_next_attempt`` when the attempt's remaining tasks and threads have ended."""
        closing = self._context.tasks.spawn(execution.wait_closed(), "end of a job's attempt")
        self._closing[closing] = execution
        closing.add_done_callback(self._on_attempt_closed)
        # The threads still use the job's concurrency key. For a deferred job, the dispatcher reports whether other jobs
        # are waiting for that key, which lets this worker notice that it stalls the queue.
        if has_threads and self._context.settings.key_limit is not None:
            self._defer(execution.job_id)

    def _on_attempt_closed(self, closing: asyncio.Task[None]) -> None:
        execution = self._closing.pop(closing)
        # Threads can remain at this point only if the node is leaving.
        self._allow_next_attempt(execution.job_id, keeps_hold=execution.slot.has_busy_threads)

    def _report_dropped(self, job_id: str, revision: int) -> None:
        """Have a job offered again that the store may still assign to this worker."""
        self._dispatch_client.dropped[job_id] = revision
        self._dispatch_client.ask_soon()
        self._read_ownership_soon([job_id])

    # -- jobs that are cancelled, or taken by another worker -----------------------------------------------------------

    def _apply_ownership(self, job_id: str, ownership: ClaimState) -> None:
        """Act on news of who owns a job: interrupt its execution if the job was cancelled, or is no longer ours."""
        execution = self._executions.get(job_id)
        is_claim_in_flight = execution is None and job_id in self._job_tasks
        if is_claim_in_flight:
            # Keep the newest update, which ``_claim_and_run`` applies when the store has replied.
            known = self._early_ownership_updates.get(job_id)
            if known is None or ownership.revision >= known.revision:
                self._early_ownership_updates[job_id] = ownership
            return

        if execution is None:
            # A job no longer counts as dropped once the store has stopped assigning it to this worker.
            dropped = self._dispatch_client.dropped
            if job_id in dropped and ownership.revision > dropped[job_id] and ownership.worker != self._name:
                del dropped[job_id]
            return

        if ownership.revision <= execution.claim.revision:
            return
        if not ownership.is_claim_of(execution.record):
            if not execution.is_stopped:
                self._note_interruption(job_id)
            execution.stop_and_drop_claim()
        elif ownership.is_cancelled:
            self._note_interruption(job_id)
            execution.claim.note_cancelled(ownership.revision)

    def _note_interruption(self, job_id: str) -> None:
        self._interrupted.add(job_id)
        self._watchdog.note_interruption()

    def _read_ownership_soon(self, job_ids: Sequence[str]) -> None:
        self._ownership_to_read.update(dict.fromkeys(job_ids))
        self._has_ownership_to_read.set()

    async def _read_ownership_loop(self) -> NoReturn:
        """Read from the store who owns the jobs in ``_ownership_to_read``, in batches, and act on each answer."""
        while True:
            while not self._ownership_to_read:
                self._has_ownership_to_read.clear()
                await self._has_ownership_to_read.wait()
            job_ids = list(islice(self._ownership_to_read, MAX_TXN_OPERATIONS))
            for job_id in job_ids:
                del self._ownership_to_read[job_id]

            reads = tuple(Get(self._keys.open + job_id) for job_id in job_ids)
            done = await retry_until_available(self._strong.read, reads, STORE_TIMEOUT_S)
            for index, job_id in enumerate(job_ids):
                page = page_at(done, index)
                if page.items:
                    entry = page.items[0]
                    self._apply_ownership(job_id, ClaimState.of(entry.mod_revision, read_record(entry.value)))
                elif page.more:  # The reply was full.
                    self._read_ownership_soon([job_id])
                else:  # The job has left the queue, so nobody holds it.
                    self._apply_ownership(job_id, ClaimState(done.revision))

    # -- the registered workers ----------------------------------------------------------------------------------------

    def on_membership_change(self) -> None:
        """React to a change of the nodes, the workers, the access policy or this worker's health."""
        # This worker may just have become able to claim jobs.
        self._dispatch_client.refill()
        self._revoke_dead_workers()

    def _revoke_dead_workers(self) -> None:
        now = self._loop.time()
        grace_s = self._runtime.with_min_wait(UNKNOWN_NODE_GRACE_S)
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
            self._recheck_timer = None
        if self._registered.is_responsible_for_revoking() and not self._is_leaving:
            in_doubt = self._registered.revoke_dead(now, grace_s)
            if in_doubt:
                self._recheck_timer = self._loop.call_later(grace_s, self.on_membership_change)

    async def _load_registrations(self) -> None:
        """Read the registrations, because the watch has just started or has missed changes."""
        entries, revision = await self._strong.items(self._keys.registrations, self._store.timeout_s)
        known_keys = [self._election.key, *(entry.key for entry in self._registered.by_name.values())]
        present_keys = {entry.key for entry in entries}
        missed_deletions = [deleted_entry(key, revision) for key in known_keys if key not in present_keys]
        self._apply_registrations(missed_deletions + entries)

    def _apply_registrations(self, changes: Sequence[KeyValue]) -> None:
        for entry in changes:
            if entry.key == self._election.key:
                self._election.update(entry)
            elif entry.key.startswith(self._keys.worker):
                self._apply_worker(entry.key.removeprefix(self._keys.worker), entry)
        self.on_membership_change()

    def _apply_worker(self, name: str, entry: KeyValue) -> None:
        known = self._registered.by_name.get(name)
        is_registered = entry.version > 0
        if is_registered:
            self._registered.put(name, entry)
            if name == self._name and known is None:
                self._election.note_registration()
        else:
            self._registered.discard(name)
            if name == self._name and known is not None:
                self._registration.note_deleted(known)
        self._watchdog.note_registrations()

    # -- leaving -------------------------------------------------------------------------------------------------------

    def stop_claiming(self) -> None:
        self._is_leaving = True

    async def hand_over(self, grace_s: float, *, waits_for_threads: bool) -> None:
        """Requeue all jobs, and unregister. Running steps get ``grace_s`` to finish. Call ``stop_claiming`` first."""
        for job_id, task in self._job_tasks.items():
            if job_id not in self._executions:
                # If the claim still reaches the store, the job becomes free when the lease ends.
                task.cancel()

        await self._requeue_executions(grace_s, waits_for_threads=waits_for_threads)

        # A job whose function had already ended is not handed over, and may still be storing its outcome.
        executions = self._executions.values()
        ending = [self._job_tasks[execution.job_id] for execution in executions if not execution.claim.is_settled]
        if ending:
            await asyncio.wait(ending)
        await self._unregister(waits_for_threads=waits_for_threads)

    async def _requeue_executions(self, grace_s: float, *, waits_for_threads: bool) -> None:
        executions = self._executions.values()
        has_threads = any(execution.slot.has_busy_threads for execution in executions)
        must_keep_lease = self._threads_hold_keys() or (waits_for_threads and has_threads)
        # Ending the lease frees all suspended jobs at once, which saves a write per job. That shortcut is not
        # taken if the lease has to stay until threads have finished.
        freed_with_lease = [] if must_keep_lease else [execution for execution in executions if execution.is_suspended]
        for execution in freed_with_lease:
            execution.stop_and_drop_claim()

        # Each remaining job is requeued with a transaction of its own. That of an earlier call may still be in flight.
        self._requeued.update(dict.fromkeys(executions))
        hand_overs = [
            execution.hand_over(grace_s, waits_for_threads=waits_for_threads)
            for execution in self._requeued
            if not execution.claim.is_settled
        ]
        if freed_with_lease:
            hand_overs.append(self._store.note_departure(self._name))
        await asyncio.gather(*hand_overs, return_exceptions=True)

    async def _unregister(self, *, waits_for_threads: bool) -> None:
        while waits_for_threads and self._threads_hold_keys():
            await asyncio.wait([*self._closing, *self._job_tasks.values()], return_when=asyncio.FIRST_COMPLETED)
        if self._threads_hold_keys():
            # Running threads must keep their concurrency keys during the shutdown code.
            self._registration.leave_with_node()
        else:
            await self._registration.leave()

    def _threads_hold_keys(self) -> bool:
        """Whether a job's thread is still running, and so still counts toward the limit of its concurrency key."""
        if self._context.settings.key_limit is None:
            return False
        executions = [*self._executions.values(), *self._closing.values()]
        return any(execution.slot.has_busy_threads for execution in executions)

    def close(self) -> None:
        """Stop all executions without writing to the store. Their jobs are free when the lease has ended."""
        self._is_leaving = True
        self._registration.has_left = True
        self._watchdog.close()
        for execution in self._executions.values():
            execution.stop()
        for task in self._job_tasks.values():
            if not task.cancelling():
                task.cancel()
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        self._registration.revoke_soon()

    # -- stalls --------------------------------------------------------------------------------------------------------

    def _activity(self) -> WorkerActivity:
        executions = self._executions.values()
        active = [execution for execution in executions if execution.slot.is_needed]
        running = [execution.job_id for execution in active if execution.slot.has_slot]
        has_waiting_jobs = self._dispatch_client.latest.has_ready_jobs or len(running) < len(active)
        return WorkerActivity(
            progressed_at=max([self._claimed_at, *(execution.progressed_at for execution in executions)]),
            has_waiting_jobs=has_waiting_jobs and not self._is_leaving,
            is_healthy=self._is_healthy(),
            running_jobs=running,
        )
