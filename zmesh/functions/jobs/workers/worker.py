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
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import islice
from typing import Final, NoReturn

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import race
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import LeaseGone, NetworkError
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
    encode_registration,
    page_at,
    read_record,
)
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, watch_forever
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.store import EARLIER_ATTEMPT
from zmesh.functions.jobs.workers.claim_request import ClaimRequest
from zmesh.functions.jobs.workers.held_limits import HeldLimits
from zmesh.functions.jobs.workers.watchdog import QueueWatchdog, WorkerActivity
from zmesh.state.protocol.kv_store import Get, KeyValue, Put, Txn
from zmesh.state.protocol.lease_clocks import RENEWALS

# This is the shortest lease. It can be long, because other workers revoke a dead worker's lease at once.
LEASE_S: Final = 60.0
# A worker counts as dead if its node is still unknown to this node after this time.
UNKNOWN_NODE_GRACE_S: Final = 5.0
# A worker deletes expired finished jobs at least this often.
PRUNE_INTERVAL_S: Final = 3600.0
# A failed offer is returned after this delay, so that the dispatcher first sees why the claim has failed.
WATCH_LAG_S: Final = 0.02


def incident_source(function: str) -> str:
    """Return the ``source`` of the incident that explains why this node cannot run a function's jobs."""
    return f"worker of {function}"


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
        self._processes = shared.processes
        self._is_healthy = is_healthy
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._runtime = context.store.runtime
        self._loop = asyncio.get_running_loop()
        self._task_context = copy_context()  # A job must not inherit the context in which its offer arrives.

        # This maps the name of each worker to its registration in the store.
        self._workers: dict[str, KeyValue] = {}
        # This has the event loop time at which each registration was seen.
        self._seen_at: dict[str, float] = {}
        # The watchdog reports a queue that makes no progress.
        self._watchdog = QueueWatchdog(name, context.store, self._workers)
        self._limits = HeldLimits(name, context.store)
        # This client sends the dispatcher each ``Demand``, and keeps the last ``Supply`` as ``latest``. ``refill`` asks
        # for more jobs if slots are free, and ``ask_soon`` reports a change of ``deferred`` or ``dropped``.
        self._dispatch_client = DispatchClient(name, context, shared.channel, self._may_claim)
        new_dispatcher = partial(JobDispatcher, name, context, shared.channel, self._watchdog)
        self._election = DispatcherElection(name, context, self._workers, self._dispatch_client, new_dispatcher)

        # A job has a task from the start of its claim, and an execution once the claim has succeeded.
        self._job_tasks: dict[str, asyncio.Task[None]] = {}
        self._executions: dict[str, Execution] = {}
        # These jobs were cancelled, or taken by another worker.
        self._interrupted: set[str] = set()
        # These attempts have ended, but their tasks or threads may still be running.
        self._closing: dict[asyncio.Task[None], Execution] = {}
        # These updates from the dispatcher have arrived before the store's reply to the claim.
        self._early_ownership_updates: dict[str, ClaimState] = {}
        # Updates of these jobs may have been missed, so their owners must be read from the store.
        self._jobs_to_read: dict[str, None] = {}
        self._has_jobs_to_read = asyncio.Event()

        self._statistics = self._runtime.history.series(self._store.function, "jobs")
        self._claimed_at = 0.0  # This is when the latest claim began.

        # This future gets the first store error of any job's task, which ends ``run``.
        self._store_error = self._loop.create_future()
        # This is the id of the lease under which the worker is registered, or 0 if there is none to revoke.
        self._lease = 0
        self._lease_lost = asyncio.Event()
        self._is_leaving = False  # The worker claims no more jobs.
        self._has_left = False  # The worker does not register again.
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
                self._keep_registered(),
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

    def stop_claiming(self) -> None:
        self._is_leaving = True

    async def hand_over(self, grace_s: float, *, waits_for_threads: bool) -> None:
        """Requeue all jobs, and unregister. Running steps get ``grace_s`` to finish. Call ``stop_claiming`` first."""
        for job_id, task in self._job_tasks.items():
            if job_id not in self._executions:
                # If the claim still reaches the store, the job becomes free when the lease ends.
                task.cancel()

        # This view is live: after each ``await`` below, it has only the executions that have not ended yet.
        executions = self._executions.values()
        has_threads = any(execution.slot.has_busy_threads for execution in executions)
        must_wait = self._threads_hold_keys() or (waits_for_threads and has_threads)
        # Ending the lease frees all suspended jobs at once, which saves a write per job. That shortcut is not
        # taken if the lease has to stay until threads have finished.
        abandoned = [] if must_wait else [execution for execution in executions if execution.is_suspended]
        for execution in abandoned:
            execution.stop_and_drop_claim()

        # Each remaining job is requeued with a transaction of its own.
        hand_overs = [
            execution.hand_over(grace_s, waits_for_threads=waits_for_threads)
            for execution in executions
            if not execution.claim.is_settled
        ]
        if abandoned:
            hand_overs.append(self._store.note_departure(self._name))
        await asyncio.gather(*hand_overs, return_exceptions=True)

        # A job whose function had already ended is not handed over, and may still be storing its outcome.
        ending = [self._job_tasks[execution.job_id] for execution in executions if not execution.claim.is_settled]
        if ending:
            await asyncio.wait(ending)
        await self._unregister(waits_for_threads=waits_for_threads)

    async def _unregister(self, *, waits_for_threads: bool) -> None:
        while waits_for_threads and self._threads_hold_keys():
            await asyncio.wait([*self._closing, *self._job_tasks.values()], return_when=asyncio.FIRST_COMPLETED)
        self._has_left = True
        # Running threads must keep their concurrency keys during the shutdown code. So do not revoke the lease, but let
        # it end with the node.
        if self._threads_hold_keys():
            self._lease = 0
        if self._lease:
            with suppress(NetworkError):
                await self._strong.revoke(self._lease, self._store.timeout_s)
                self._lease = 0

    def _threads_hold_keys(self) -> bool:
        """Whether a job's thread is still running, and so still counts toward the limit of its concurrency key."""
        if self._context.settings.key_limit is None:
            return False
        executions = [*self._executions.values(), *self._closing.values()]
        return any(execution.slot.has_busy_threads for execution in executions)

    def close(self) -> None:
        """Stop all executions without writing to the store. Their jobs are free when the lease has ended."""
        self._is_leaving = True
        self._has_left = True
        self._watchdog.close()
        for execution in self._executions.values():
            execution.stop()
        for task in self._job_tasks.values():
            if not task.cancelling():
                task.cancel()
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        if self._lease:
            self._strong.held_leases.end_soon(self._lease)

    # -- the registered workers ----------------------------------------------------------------------------------------

    async def _keep_registered(self) -> None:
        """Register again whenever the lease is lost.

        Losing the lease stops no job: only another worker's claim does.
        """
        strong = self._strong
        while self._should_be_registered():
            lease_lost = asyncio.Event()
            grant = partial(strong.grant, self._lease_duration_s(), lost=lease_lost.set)
            lease = await retry_until_available(grant, STORE_TIMEOUT_S)
            self._lease = lease.lease_id
            # Replace the event only now. If the old registration was deleted during the grant, that has set the old
            # event, and must not count as the loss of the new lease.
            self._lease_lost = lease_lost
            # The worker may have left during the grant. Registering now would keep its jobs claimed forever.
            if self._has_left:
                strong.held_leases.end_soon(self._lease)
                break

            with suppress(LeaseGone):
                txn = self._registration()
                await retry_until_available(strong.transact, txn, STORE_TIMEOUT_S, except_on=(LeaseGone,))
                self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=incident_source(self._store.function))
                await self._prune_jobs_until_lease_is_lost()
            if self._lease:
                strong.held_leases.end_soon(self._lease)
        if self._has_left:
            # Wait until cancelled. If this method returned, the supervisor would start a new worker.
            await asyncio.Event().wait()

    def _lease_duration_s(self) -> float:
        """Return a duration that outlasts the longest allowed stall, even if that begins just before a renewal."""
        busy_s = max(self._processes.own_busy_limit_s(), self._runtime.max_block_s)
        # A lease is renewed ``RENEWALS`` times per duration. With 3, two thirds of it remain just before a renewal.
        return max(LEASE_S, busy_s * RENEWALS / (RENEWALS - 1))

    async def _prune_jobs_until_lease_is_lost(self) -> None:
        while not self._lease_lost.is_set():
            self._store.retention.prune_soon()
            with suppress(TimeoutError):
                async with asyncio.timeout(PRUNE_INTERVAL_S):
                    await self._lease_lost.wait()

    def _registration(self) -> Txn:
        settings = self._context.settings
        writes = [Put(self._keys.worker + self._name, encode_registration(stall_reason=""), self._lease)]
        if settings.cron is not None:
            writes.append(Put(self._keys.scheduler + self._name, settings.fingerprint.encode(), self._lease))
        return Txn((), (*writes, Put(self._keys.directory_entry, b"")))

    def _should_be_registered(self) -> bool:
        is_current_incarnation = self._name.startswith(f"{self._processes.own()} ")
        return is_current_incarnation and not self._has_left

    def on_membership_change(self) -> None:
        """React to a change of the nodes, the workers, the access policy or this worker's health."""
        # This worker may just have become able to claim jobs.
        self._dispatch_client.refill()
        self._revoke_dead_workers()

    def _revoke_dead_workers(self) -> None:
        """Revoke the leases of workers that are gone, which frees their jobs. Check again later if in doubt."""
        now = self._loop.time()
        grace_s = self._runtime.with_min_wait(UNKNOWN_NODE_GRACE_S)
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()

        # Only the first few living workers, in the order of their names, revoke leases.
        earlier_processes = (name.rpartition(" ")[0] for name in self._workers if name < self._name)
        if self._processes.are_enough_up(earlier_processes) or self._is_leaving:
            self._recheck_timer = None
            return

        is_undecided = False
        for name, worker in self._workers.items():
            if name == self._name:
                continue
            node_id, _, _ = name.partition(" ")
            process, _, _ = name.rpartition(" ")
            is_overdue = now - self._seen_at[name] >= grace_s
            if self._processes.is_up(process):
                if not self._runtime.access.may_offer(node_id, self._store.function):
                    # The policy has excluded that worker, so it cannot even revoke its own lease.
                    self._strong.held_leases.end_soon(worker.lease)
            elif self._processes.has_ended(process) or (is_overdue and self._processes.is_unknown(process)):
                self._strong.held_leases.end_soon(worker.lease)
            else:
                is_undecided = True
        self._recheck_timer = self._loop.call_later(grace_s, self.on_membership_change) if is_undecided else None

    async def _load_registrations(self) -> None:
        """Read the registrations, because the watch has just started or has missed changes."""
        entries, revision = await self._strong.items(self._keys.registrations, self._store.timeout_s)
        known_keys = [self._election.key, *(entry.key for entry in self._workers.values())]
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
        known = self._workers.pop(name, None)
        self._seen_at.pop(name, None)
        is_registered = entry.version > 0
        if is_registered:
            self._workers[name] = entry
            self._seen_at[name] = self._loop.time()
            if name == self._name and known is None:
                self._election.note_registration()
        elif name == self._name and known is not None and known.lease == self._lease:
            self._lease_lost.set()  # Another worker has presumed this one dead.
        self._watchdog.note_registrations()

    # -- updates of this worker's jobs ---------------------------------------------------------------------------------

    def _receive(self, sender: str, message: Demand | Supply) -> None:
        """Pass a worker's ``Demand`` to the dispatcher that runs here, or apply a dispatcher's ``Supply``."""
        dispatcher = self._election.dispatcher
        if isinstance(message, Demand) and dispatcher is not None:
            dispatcher.receive(sender, message)
        if isinstance(message, Demand) or self._has_left:
            return

        # From here on, the message is a ``Supply``: new offers, and changes of the jobs that this worker has claimed.
        before = self._dispatch_client.latest
        is_accepted = self._dispatch_client.accept(sender, message)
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

    def _read_ownership_soon(self, job_ids: Sequence[str]) -> None:
        self._jobs_to_read.update(dict.fromkeys(job_ids))
        self._has_jobs_to_read.set()

    async def _read_ownership_loop(self) -> NoReturn:
        """Read from the store who owns the jobs in ``_jobs_to_read``, in batches, and act on each answer."""
        while True:
            while not self._jobs_to_read:
                self._has_jobs_to_read.clear()
                await self._has_jobs_to_read.wait()
            job_ids = list(islice(self._jobs_to_read, MAX_TXN_OPERATIONS))
            for job_id in job_ids:
                del self._jobs_to_read[job_id]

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

    def _apply_ownership(self, job_id: str, ownership: ClaimState) -> None:
        """Act on news of who owns a job: interrupt its execution if the job was cancelled, or is no longer ours."""
        execution = self._executions.get(job_id)
        if execution is None:
            if job_id in self._job_tasks:
                # The claim is still in flight. Keep the newest update for ``_claim_and_run``.
                known = self._early_ownership_updates.get(job_id)
                if known is None or ownership.revision >= known.revision:
                    self._early_ownership_updates[job_id] = ownership
            elif job_id in self._dispatch_client.dropped:
                is_newer = ownership.revision > self._dispatch_client.dropped[job_id]
                if is_newer and ownership.worker != self._name:
                    del self._dispatch_client.dropped[job_id]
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

    # -- claiming ------------------------------------------------------------------------------------------------------

    def _may_claim(self) -> bool:
        return not self._is_leaving and self._name in self._workers and self._is_healthy()

    def _take_offer(self, offer: Offer) -> None:
        """Claim and run a job in a task of its own, or give the offer back."""
        job_id = offer.job_id
        record = read_record(offer.record)
        has_earlier_attempt = (self._store.function, job_id) in self._shared.attempts
        if has_earlier_attempt:
            self._defer(job_id)

        # If an earlier attempt has computed the concurrency key that the dispatcher lacks, return the offer with that
        # key. The dispatcher then offers the job again once the key is below its limit.
        lacks_key = self._context.settings.key_limit is not None and not offer.concurrency_key
        key_for_dispatcher = record.computed_key if record is not None and lacks_key else ""
        if record is None or key_for_dispatcher or has_earlier_attempt:
            self._dispatch_client.give_back(job_id, key_for_dispatcher)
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
        lease = self._workers[self._name].lease
        limits = self._limits.acquire(offer, lease)
        isolation = self._shared.isolation
        request = ClaimRequest(self._context, offer, record, limits, self._name, lease, self._workers, isolation)

        task = self._task_context.run(self._context.tasks.spawn, self._claim_and_run(job_id, request), "job")
        self._job_tasks[job_id] = task
        was_assigned_here = record.worker == self._name
        task.add_done_callback(partial(self._clean_up_job, job_id, request, was_assigned_here))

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

        holds_limits = await request.holds_limits()
        if not holds_limits or execution.is_stopped:
            return
        self._limits.release_permit(execution.job_id)
        await execution.run(data)
        if not (execution.job_id in self._interrupted or self._is_leaving):
            self._watchdog.note_end(execution.progressed_at)

    # -- after a job's task has ended ----------------------------------------------------------------------------------

    def _clean_up_job(self, job_id: str, request: ClaimRequest, was_assigned_here: bool, _task: object) -> None:
        """Release a job's slot and limits after its task has ended, whether or not the claim had succeeded.

        ``was_assigned_here`` says that the job was already assigned to this worker when it was offered.
        """
        del self._job_tasks[job_id]
        self._early_ownership_updates.pop(job_id, None)
        execution = self._executions.pop(job_id, None)

        request.release_isolation()  # See ``SharedByWorkers.isolation``.

        # A claim that has certainly not reached the store has acquired no limits, so there are none to release.
        if not request.may_be_written:
            self._limits.forget(job_id)
        self._limits.release_permit(job_id)

        if execution is None:
            self._clean_up_failed_claim(job_id, request, was_assigned_here)
            return

        execution.close()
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

    def _clean_up_failed_claim(self, job_id: str, request: ClaimRequest, was_assigned_here: bool) -> None:
        """Free the slot of a job that has not started, and let the dispatcher offer the job again."""
        if request.has_slot:
            self._context.slots.leave()
        self._allow_next_attempt(job_id)
        self._interrupted.discard(job_id)
        self._dispatch_client.refill()

        # The store may still assign the job to this worker, for example if the reply to a successful claim was lost.
        may_still_own_job = was_assigned_here or request.may_be_written
        if may_still_own_job and not self._is_leaving:
            self._report_dropped(job_id, request.revision)
        if request.is_held_elsewhere:
            self._loop.call_later(WATCH_LAG_S, self._dispatch_client.give_back, job_id)

    def _allow_next_attempt(self, job_id: str, closing: asyncio.Task[None] | None = None) -> None:
        """Let the job run on this node again. ``closing`` is the task that has waited for the attempt's end, if any."""
        ended = self._shared.attempts.pop((self._store.function, job_id))
        ended.set_result(None)
        execution = None if closing is None else self._closing.pop(closing)
        # Threads can remain at this point only if the node is leaving.
        if execution is None or not execution.slot.has_busy_threads:
            self._limits.release_hold(job_id)

    def _allow_next_attempt_when_closed(self, execution: Execution, *, has_threads: bool) -> None:
        """Call ``_allow_next_attempt`` when the attempt's remaining tasks and threads have ended."""
        closing = self._context.tasks.spawn(execution.wait_closed(), "end of a job's attempt")
        self._closing[closing] = execution
        closing.add_done_callback(partial(self._allow_next_attempt, execution.job_id))
        # The threads still use the job's concurrency key. For a deferred job, the dispatcher reports whether other jobs
        # are waiting for that key, which lets this worker notice that it stalls the queue.
        if has_threads and self._context.settings.key_limit is not None:
            self._defer(execution.job_id)

    def _report_dropped(self, job_id: str, revision: int) -> None:
        """Have a job offered again that the store may still assign to this worker."""
        self._dispatch_client.dropped[job_id] = revision
        self._dispatch_client.ask_soon()
        self._read_ownership_soon([job_id])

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
