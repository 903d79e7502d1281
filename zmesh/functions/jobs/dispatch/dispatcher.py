"""``JobDispatcher``: watches a function's queue, and offers each ready job to one worker with a free slot.

The dispatcher has two inputs. A watch of the Raft store keeps its ``JobQueue`` current (``_on_store_changes``), and
each worker sends a ``Demand`` that says how many jobs it can take (``receive``). After either, ``_dispatch`` pairs
ready jobs with workers, and sends each affected worker a ``Supply`` with its *offers*. An offer stays open until the
job changes in the store, the worker returns the offer, or the offer expires.

A worker *claims* an offered job with a transaction in the store. These are the reasons why a job may not start yet:

    the job is   when                                                 so it is offered
    returned     a worker has not taken its offer                     again, before other jobs
    deferred     an earlier attempt still runs on a worker's node     only to other workers
    dropped      a worker may have claimed it, but does not run it    to that worker, if the claim is stored
    declined     a worker's code cannot decode or replay it           only to other workers
    skipped      no worker with a free slot may run it                once a suitable worker has a free slot

The watch covers the prefix ``keys.live``. Below it are the unfinished jobs (``keys.open``), and *other keys*, such as
the workers' registrations (``keys.worker``). An entry with a ``version`` of 0 means that the key was deleted.

Each worker has a ``QueueWatchdog``, which reports a stalled queue and jobs that no worker can run. Only the dispatcher
watches the queue, so each ``Supply`` also carries the facts that the watchdog needs.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple, NoReturn

from zmesh.base.process.tasks import race
from zmesh.coordinator.retry import retry_until_available
from zmesh.functions.jobs.cancellation import CancelRequests
from zmesh.functions.jobs.children import StoreOf
from zmesh.functions.jobs.dispatch.job_queue import JobQueue
from zmesh.functions.jobs.dispatch.messages import ClaimState, Demand, DispatchChannel, Offer, Supply
from zmesh.functions.jobs.records import deleted_entry
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, watch_forever
from zmesh.functions.jobs.workers.watchdog import QueueWatchdog
from zmesh.state.protocol.kv_store import Get, KeyValue

# Loading the queue yields to the event loop after this many jobs.
LOAD_BATCH: Final = 2000
# An offered job that is not claimed within ``OFFER_S`` is offered again. The setting ``least_wait_s`` can raise that
# time, but only to ``MAX_OFFER_S``. A short time is safe: expiring too early causes at worst a failed claim.
OFFER_S: Final = 1.0
MAX_OFFER_S: Final = 2.0
# The dispatcher reports the queue as idle to its workers only if the queue has not changed for this long.
ACTIVE_S: Final = 0.5
# Offers are buffered while this many workers are claiming, for at most ``MAX_BUFFER_S`` (see ``_dispatch``).
MAX_CLAIMING_WORKERS: Final = 4
MAX_BUFFER_S: Final = 0.25
# As ``Demand.session`` or as ``Supply.number``, this value ends a session.
_END_OF_SESSION: Final = 0


class _Session:
    """What the dispatcher knows of one worker."""

    def __init__(self, worker: str, session_number: int) -> None:
        self.worker = worker
        self.demand = Demand(session_number)
        # Offers and job updates accumulate in this message until it is sent. A session's messages are numbered from 1.
        self.supply = Supply(session=session_number, number=1)
        # Both are totals since the session began: with 7 offers made and a limit of 9, the worker has 2 free slots.
        self.offered = 0
        self.offer_limit = 0
        # These jobs became ready while all suitable workers were busy. Try them again when this worker has a free slot.
        # A job is listed with every suitable worker, and counts only while it is also in ``ReadyQueue.skipped``.
        self.skipped = deque[str]()


class _OpenOffer(NamedTuple):
    offer: Offer
    session: _Session
    expires_at: float


class JobDispatcher:
    """Offers jobs in round-robin order to the workers that have free slots, and tells them when their jobs change.

    An offer does not assign the job. The worker must still claim it, with a store transaction that checks the job and
    the limits. So the dispatcher stores nothing, and a second dispatcher or an outdated offer causes at worst a failed
    claim.
    """

    def __init__(
        self, name: str, context: WorkerContext, channel: DispatchChannel, watchdog: QueueWatchdog, store_of: StoreOf
    ) -> None:
        self._local_worker = name
        self._store = context.store
        self._keys = context.store.keys
        self._channel = channel
        self._watchdog = watchdog
        self._loop = asyncio.get_running_loop()
        self._queue = JobQueue(context)
        self._ready = self._queue.ready
        self._cancel_requests = CancelRequests(store_of, context.store)
        self._loaded = asyncio.Event()
        # The queue reflects the store up to this revision, which is 0 until the first load has finished.
        self._revision = 0
        self._changed_at = 0.0

        self._sessions: dict[str, _Session] = {}
        # These workers have a free slot. The first one gets the next offer.
        self._available = OrderedDict[_Session, None]()

        # These workers have an urgent update, so the next ``_dispatch`` sends their ``Supply`` without buffering.
        self._urgent: dict[_Session, None] = {}
        # A worker is in ``_buffered`` while its new job offers wait to be sent. It is then in ``_awaiting_claim`` until
        # one of those offers is claimed or withdrawn.
        self._buffered = OrderedDict[_Session, None]()
        self._awaiting_claim: set[_Session] = set()
        self._flush_timer: asyncio.TimerHandle | None = None

        # The open offers are indexed by job id, and the oldest comes first.
        self._offers: dict[str, _OpenOffer] = {}
        self._offer_timeout_s = min(context.store.runtime.with_min_wait(OFFER_S), MAX_OFFER_S)
        self._has_offers = asyncio.Event()

    async def run(self) -> None:
        """Dispatch jobs until cancelled. Errors from the Raft store propagate."""
        watch = watch_forever(self._store.strong, self._keys.live, self._load, self._on_store_changes)
        try:
            await race(
                watch,
                self._queue.run(self._loaded),
                self._dispatch_loop(),
                self._expiry_loop(),
                self._cancel_requests.run(),
            )
        finally:
            self._loaded.clear()
            self._buffered.clear()
            self._watchdog.update_declined({})

    # -- making offers -------------------------------------------------------------------------------------------------

    async def _dispatch_loop(self) -> NoReturn:
        while True:
            await self._ready.wakeup.wait()
            # Another caller of ``_dispatch`` may have handled the wakeup before this task has resumed.
            if self._ready.wakeup.is_set():
                self._dispatch()

    def _dispatch(self) -> None:
        """Offer ready jobs to the workers that have free slots, and send each worker at most one message.

        Waking a worker costs several times as much as a short job, so offers are buffered, as in Nagle's algorithm.
        Say that the workers A to D have been sent offers, and fill ``_awaiting_claim``. Offers for E now accumulate in
        its ``Supply``. They leave in one message as soon as an offer of A to D ends, E gets an urgent update, or the
        flush timer fires. Buffering does not change which worker gets which job.
        """
        self._ready.wakeup.clear()
        if self._loaded.is_set():
            self._offer_skipped_jobs()
            while self._available and self._ready and self._queue.has_permit:
                self._offer_or_skip(self._ready.pop())

        # Always send the queue's state to the worker on this node, because that worker never asks for updates.
        if self._local_worker in self._sessions:
            self._urgent[self._sessions[self._local_worker]] = None
        while self._urgent:
            session, _ = self._urgent.popitem()
            self._send_supply(session)

        while self._buffered and len(self._awaiting_claim) < MAX_CLAIMING_WORKERS:
            self._send_supply(next(iter(self._buffered)))
        if self._buffered and self._flush_timer is None:
            self._flush_timer = self._loop.call_later(MAX_BUFFER_S, self._flush_buffered)

    def _offer_skipped_jobs(self) -> None:
        for session in [session for session in self._available if session.skipped]:
            while session.skipped and session in self._available and self._queue.has_permit:
                job_id = session.skipped.popleft()
                if job_id in self._ready.skipped:
                    del self._ready.skipped[job_id]
                    self._offer_or_skip(job_id)

    def _offer_or_skip(self, job_id: str) -> None:
        """Offer a job to the first available worker that can run it, or set the job aside until there is one."""
        if job_id in self._offers:
            return
        for session in self._available:
            if self._can_run(session, job_id):
                self._offer(session, job_id)
                return
        self._ready.skipped[job_id] = None
        for session in self._sessions.values():
            if self._can_run(session, job_id):
                session.skipped.append(job_id)

    def _offer(self, session: _Session, job_id: str) -> None:
        offer = self._queue.reserve(job_id)
        self._offers[job_id] = _OpenOffer(offer, session, self._loop.time() + self._offer_timeout_s)
        self._has_offers.set()
        session.supply.offers.append(offer)
        self._buffered[session] = None

        session.offered += 1
        if session.offered < session.offer_limit:
            self._available.move_to_end(session)
        else:
            del self._available[session]

    def _can_run(self, session: _Session, job_id: str) -> bool:
        return job_id not in session.demand.deferred and self._queue.may_claim(session.worker, job_id)

    # -- sending -------------------------------------------------------------------------------------------------------

    def _flush_buffered(self) -> None:
        self._flush_timer = None
        while self._buffered:
            self._send_supply(next(iter(self._buffered)))
        # Offers are buffered while ``_awaiting_claim`` is full. Empty it, so that stalled workers cannot keep it full.
        self._awaiting_claim.clear()

    def _notify_all(self) -> None:
        self._urgent = dict.fromkeys(self._sessions.values())
        self._dispatch()

    def _send_supply(self, session: _Session) -> None:
        """Send a worker its accumulated offers and updates, together with the state of the queue."""
        queue = self._queue
        supply = session.supply
        session.supply = Supply(supply.session, supply.number + 1)
        self._buffered.pop(session, None)
        if supply.offers:
            self._awaiting_claim.add(session)

        supply.demand = session.demand.number  # This acknowledges the latest demand.
        supply.limit = session.offer_limit
        supply.queued = queue.length

        # The worker's watchdog needs to know whether any job could start if this worker were not busy. Besides the
        # ready jobs, that applies to jobs that were skipped because of this worker, and to jobs whose concurrency key
        # is still used by one of its earlier attempts. In any case, the rate limit must have a permit for the start.
        has_skipped = any(job_id in self._ready.skipped for job_id in chain(session.demand.deferred, session.skipped))
        holds_awaited_key = queue.key_limiter is not None and queue.key_limiter.delays_jobs(session.demand.deferred)
        has_waiting_jobs = bool(self._ready) or has_skipped or holds_awaited_key
        supply.has_ready_jobs = has_waiting_jobs and queue.has_permit

        # To recognize a stall, a watchdog needs to know how long healthy jobs have gone without progress. The watchdogs
        # keep that interval in the store.
        supply.interval = queue.other_keys.get(self._keys.interval, b"")

        # While the queue is idle, the worker can stop checking that this dispatcher is alive.
        if self._loaded.is_set():
            supply.revision = self._revision
            has_work = bool(self._offers) or has_skipped
            if not has_work and self._loop.time() - self._changed_at > ACTIVE_S:
                supply.idle_s = queue.idle_s()
        self._channel.send(self._store.function, self._local_worker, session.worker, supply)

    # -- the store -----------------------------------------------------------------------------------------------------

    async def _load(self) -> None:
        """Read the whole queue from the Raft store. This runs at startup, and whenever updates have been missed."""
        self._loaded.clear()
        self._notify_all()
        entries, revision = await self._store.strong.items(self._keys.live, self._store.timeout_s)
        present_keys = {entry.key for entry in entries}
        known_keys = [*self._queue.other_keys, *(entry.key for entry in self._queue.jobs.values())]
        missed_deletions = [deleted_entry(key, revision) for key in known_keys if key not in present_keys]
        self._update_queue(missed_deletions)

        entries.sort(key=self._load_order)
        for first in range(0, len(entries), LOAD_BATCH):
            self._update_queue(entries[first : first + LOAD_BATCH])
            await asyncio.sleep(0)
        self._revision = revision
        self._loaded.set()
        self._notify_all()

    def _load_order(self, entry: KeyValue) -> tuple[bool, bool, int]:
        """Return a sort key that puts workers first and jobs last.

        Jobs are loaded last because the other entries determine whether a job is ready to run.
        """
        is_job = entry.key.startswith(self._keys.open)
        is_worker = entry.key.startswith(self._keys.worker)
        return is_job, not is_worker, entry.create_revision

    def _on_store_changes(self, changes: Sequence[KeyValue]) -> None:
        self._update_queue(changes)
        if changes:
            self._revision = max(self._revision, changes[-1].mod_revision)
        self._changed_at = self._loop.time()
        self._dispatch()

    def _update_queue(self, changes: Sequence[KeyValue]) -> None:
        keys = self._keys
        for entry in changes:
            if entry.key.startswith(keys.open):
                self._apply_job(entry.key.removeprefix(keys.open), entry)
                continue
            self._queue.update_other(entry, is_initial=not self._revision)
            if entry.key == keys.answered:
                self._forward_answer(job_id=entry.value.decode(errors="replace"))
            elif entry.key.startswith(keys.cancel_request):
                self._cancel_requests.update(entry)
            elif entry.key.startswith(keys.worker):
                self._apply_worker(entry.key.removeprefix(keys.worker), is_registered=entry.version > 0)

    def _forward_answer(self, job_id: str) -> None:
        """Tell the worker of a job that waits for input that somebody has stored an answer."""
        session = self._session_running(job_id)
        if session is not None:
            session.supply.answered.append(job_id)
            self._urgent[session] = None

    def _apply_worker(self, worker: str, *, is_registered: bool) -> None:
        # A new worker may be able to run the jobs that the others have declined.
        self._requeue_at_front(list(self._queue.declined))

        session = self._sessions.get(worker)
        if session is not None and not is_registered:
            self._end_session(session)
            end_of_session = Supply(session.demand.session, number=_END_OF_SESSION)
            self._channel.send(self._store.function, self._local_worker, session.worker, end_of_session)

    def _apply_job(self, job_id: str, entry: KeyValue) -> None:
        """Apply a change to a job: end its offer, update the queue, and inform the worker that was running the job."""
        queue = self._queue
        known = queue.jobs.get(job_id)
        if known is not None and known.mod_revision >= entry.mod_revision:
            return
        if job_id in self._offers:
            self._end_offer(job_id)
        session = self._session_running(job_id)
        was_declined = job_id in queue.declined
        record = queue.update_job(job_id, entry)
        if was_declined or job_id in queue.declined:
            self._watchdog.update_declined(queue.declined)
        if session is not None:
            state = ClaimState.of(entry.mod_revision, record)
            session.supply.claims[job_id] = state
            # Notify the worker at once if its job was cancelled, or now belongs to another worker. Other changes can
            # wait, because the worker has nearly always made them itself.
            current_worker = queue.worker_by_job.get(job_id, session.worker)
            if state.is_cancelled or current_worker != session.worker:
                self._urgent[session] = None

    def _session_running(self, job_id: str) -> _Session | None:
        return self._sessions.get(self._queue.worker_by_job.get(job_id, ""))

    # -- the workers ---------------------------------------------------------------------------------------------------

    def receive(self, worker: str, demand: Demand) -> None:
        """Apply a worker's demand, and reply. A new session number replaces the old session."""
        if worker in self._sessions and self._sessions[worker].demand.session != demand.session:
            self._end_session(self._sessions[worker])
        if demand.session == _END_OF_SESSION:
            return
        if worker not in self._sessions:
            self._begin_session(worker, demand.session)
        session = self._sessions[worker]
        before = session.demand
        session.demand = demand

        # These lists decide which workers may get a job, so reconsider the affected jobs if either has changed.
        if (before.deferred, before.dropped) != (demand.deferred, demand.dropped):
            self._queue.dropped[worker] = demand.dropped
            self._requeue_at_front([*before.deferred, *before.dropped, *demand.dropped])

        # Each returned job goes to the front of the queue, so the oldest is withdrawn last. Its offer may have expired
        # already, and now belong to another worker.
        for job_id, concurrency_key in reversed(demand.returned.items()):
            if job_id in self._offers and self._offers[job_id].session is session:
                self._withdraw_offer(job_id, concurrency_key)

        self._set_offer_limit(session, demand.limit)
        self._urgent[session] = None
        self._dispatch()

    def _begin_session(self, worker: str, number: int) -> None:
        self._sessions[worker] = _Session(worker, number)
        # The new worker may be able to run the jobs that no other free worker could.
        self._requeue_at_front(list(self._ready.skipped))

    def _end_session(self, session: _Session) -> None:
        del self._sessions[session.worker]
        self._available.pop(session, None)
        self._urgent.pop(session, None)
        self._buffered.pop(session, None)
        self._requeue_at_front(self._queue.dropped.pop(session.worker, ()))
        self._withdraw_offers([job_id for job_id, offer in self._offers.items() if offer.session is session])

    def _set_offer_limit(self, session: _Session, limit: int) -> None:
        """Set how many offers a worker accepts in its whole session, and so whether it is available for another."""
        session.offer_limit = limit
        if limit > session.offered:
            self._available[session] = None
        else:
            self._available.pop(session, None)

    # -- ending offers -------------------------------------------------------------------------------------------------

    def _end_offer(self, job_id: str, concurrency_key: str = "") -> None:
        """Release what an offer has reserved. ``concurrency_key`` is the job's key, if its worker has computed it."""
        ended = self._offers.pop(job_id)
        self._awaiting_claim.discard(ended.session)
        self._queue.release(ended.offer, concurrency_key)

    def _withdraw_offer(self, job_id: str, concurrency_key: str = "") -> None:
        self._end_offer(job_id, concurrency_key)
        self._queue.requeue(job_id, at_front=True)

    def _withdraw_offers(self, job_ids: Sequence[str]) -> None:
        """Withdraw offers, so that their jobs are at the front of the queue, in the given order."""
        for job_id in reversed(job_ids):
            self._withdraw_offer(job_id)

    def _requeue_at_front(self, job_ids: Sequence[str]) -> None:
        for job_id in reversed(job_ids):
            self._queue.requeue(job_id, at_front=True)

    async def _expiry_loop(self) -> NoReturn:
        """Withdraw the offers that are not claimed in time, so that other workers get those jobs."""
        while True:
            while not self._offers:
                self._has_offers.clear()
                await self._has_offers.wait()
            first_expiry = next(iter(self._offers.values())).expires_at
            await asyncio.sleep(first_expiry - self._loop.time() + 0.001)

            now = self._loop.time()
            if any(offer.expires_at <= now for offer in self._offers.values()):
                # Make a round trip to the store first. If the store is slow, the claims may still be on their way, and
                # offering the jobs again would only add load.
                await retry_until_available(self._store.strong.read, (Get(self._keys.interval),), STORE_TIMEOUT_S)
            expired = [job_id for job_id, offer in self._offers.items() if offer.expires_at <= now]
            if expired:
                self._withdraw_offers(expired)
                self._require_new_demands()
                self._dispatch()

    def _require_new_demands(self) -> None:
        """Make each worker ask again before its next offer. If one worker has stalled, others may have too."""
        for session in list(self._available):
            self._set_offer_limit(session, session.offered)
            self._urgent[session] = None
