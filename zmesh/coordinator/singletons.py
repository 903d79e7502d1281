"""Work that one node of the mesh does at a time: ``Coordination.singleton``, on which ``periodic.py`` is built.

The nodes that offer the work queue for a lock (``zmesh.state.strong.locks``). The lock's holder does the work, so
nothing moves when a node joins. A *term* is one node's tenure of the lock, and is represented by a ``Lock`` object. A
*step* of the work is the code between two suspensions of its coroutine.

The lock's lease lasts for several seconds, so that a node whose event loop is blocked keeps it. Waiting for the lease
to expire would make failover slow, so the next node in the queue revokes the lease of a node that counts as dead. That
node may in fact be alive, so these rules ensure that two nodes never work at once:

1. Each renewal of the lease is valid for ``validity_s``, counted from before the holder sent the request.
2. No step of the work starts after that time, even if the process was suspended and its timers are late
   (``while_held``).
3. The next holder starts ``validity_s`` after the lease has ended, unless the previous one has marked its end.

``validity_s`` grows while renewals are slow (``leases.py``). Work that crashes its process is delayed
(``crash_backoff.py``).

Start reading at ``Singleton._compete``, which repeats these stages: queue for the lock, wait for the previous holder
(``_begin_term``), run the work (``_run_term``), and clean up (``_end_term``). To *settle* is to record in the store
that the work has ended on this node, so that other nodes do not count it as a crash.

A term ``is_held`` while its last renewal is valid, and ``is_lost`` once it has ended for good. While a renewal is late,
it is neither. ``finished(...)`` completes a cleanup even if the awaiting task is cancelled.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import Tasks, is_cancelled
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.public import exported_from
from zmesh.base.signatures import declared_signature
from zmesh.coordinator.crash_backoff import CrashBackoff, Work
from zmesh.coordinator.leases import AdaptiveLease
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.errors import LockLost, MinorityPartition, NetworkError, Refused, UsageError
from zmesh.state.api.held_locks import Hold
from zmesh.state.api.locks import Lock, checked_lock_name, checked_lock_ttl, describe_lock
from zmesh.state.fencing import RENEWAL_POLL_S
from zmesh.state.protocol.kv_store import Delete, KeyValue, Put, Txn
from zmesh.state.protocol.lease_clocks import GRACE
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.locks import LocalLocks, backend_of, read_holder
from zmesh.state.strong.store import ANSWER_S, RELEASE_S, StrongStore, change

logger = logging.getLogger("zmesh.work")

# A renewal is valid only briefly, so that another node can take over quickly.
VALIDITY_S: Final = 0.6
# The validity is at least this fraction of ``dead_after_s``, because a renewal takes longer on slow links.
VALIDITY_FRACTION: Final = 0.3
# The candidates for a singleton have their keys below "~work/NAME/queue" in the Raft store.
QUEUE: Final = "/queue"
# The holder checks at this interval whether its lease has been renewed.
LEASE_CHECK_S: Final = 0.1
# The work is cancelled after this many failed checks in a row. Declaring a node dead takes longer than that.
MAX_FAILED_CHECKS: Final = 18
# A node waits this long before it retries an unreachable Raft store.
RETRY_S: Final = 0.5
# After the work has failed, its node applies this backoff before offering it again.
FAILURE_BACKOFF: Final = Backoff(1.0, 60.0)
# The work counts as recovered if it does not fail again within this time after the backoff.
RECOVERED_S: Final = 10.0
# Once a singleton has run for this long, it is no longer blamed for earlier crashes, and its crash backoff is reset.
HEALTHY_AFTER_S: Final = 600.0
# The crash backoff is also reset if the singleton runs for this long and then ends without harming its process, for
# example when a partition cancels it. The crashes are then no longer consecutive.
HARMLESS_AFTER_S: Final = 5.0
# Work that is still running this long after its cancellation is reported.
SLOW_CANCELLATION_S: Final = 10.0

T = TypeVar("T")


def validity_s_of(dead_after_s: float) -> float:
    """How long the nodes of a mesh rely on a lease after each renewal."""
    return max(VALIDITY_S, VALIDITY_FRACTION * dead_after_s)


class SingletonWork(Protocol):
    """What the holder of a singleton does."""

    async def run(self, term: Lock, ending: asyncio.Event) -> None:
        """Do the work for one term. ``ending`` is set before this is cancelled."""

    async def settle(self, timeout_s: float) -> None:
        """Record in the store what became of the last ``run``, with or without the lease. Raises ``NetworkError``."""


@exported_from("zmesh")
class Singleton:
    """A task that this node has registered, and that runs on one node of the mesh at a time.

    All nodes that register the task queue for one lock, and the lock's holder runs the task. When that node fails,
    leaves or is drained, the next node in the queue takes over.
    """

    def __init__(
        self,
        name: str,
        duty: SingletonWork,
        locks: LocalLocks,
        own: Callable[[], str],
        ttl_s: float,
        trust_s: float,
        is_gone: Callable[[str], bool],
        incidents: IncidentLog,
        node_tasks: Tasks,
    ) -> None:
        """Internal. Create the candidate, which joins the queue when ``begin`` is called.

        ``duty`` is the work to run, and ``trust_s`` is the initial validity of each renewal of the lease. ``own()``
        returns the name of this process, and ``is_gone(process)`` returns whether another process counts as dead. The
        node ends ``node_tasks`` when it leaves. Raises ``UsageError`` for an invalid argument.
        """
        self.name = checked_lock_name(name)
        """The singleton's name, which is the same on all nodes."""
        self.is_running = False
        """Whether this node is running the task now."""
        self.is_offered = True
        """Internal. True until the singleton is stopped."""
        self._work = duty
        self._locks = locks
        self._store = locks.store
        self._own_process = own
        self._ttl_s = checked_lock_ttl(ttl_s)
        self._validity_s = min(trust_s, self._ttl_s)
        self._incidents = incidents
        self._queue = f"{WORK}{name}{QUEUE}/"
        self._marker_key = f"{WORK}{name}/at-work"
        # The node ends ``_node_tasks`` when it leaves, but does not wait for ``_tasks``.
        self._tasks = Tasks(incidents)
        self._node_tasks = node_tasks
        # After ``pause``, this task records in the store that the work has ended.
        self._settling_task: asyncio.Task[None] | None = None
        # This task queues for the lock and runs the work. It is None while the singleton is paused.
        self._competing_task: asyncio.Task[None] | None = None
        # This is resolved when the first attempt to join the queue has succeeded or failed.
        self._registered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._revoker = PredecessorRevoker(self.name, locks.store, is_gone, self._tasks)
        self._restart_backoff = RestartBackoff(self.name, incidents)

    async def node(self) -> str | None:
        """Return the node that runs the task, or is about to. Raises ``MinorityPartition``."""
        first = await read_holder(self._store, self._queue, ANSWER_S)
        return None if first is None else node_of(first)

    async def stop(self) -> None:
        """Withdraw this node as a candidate. If it runs the task, wait until the task has ended."""
        self.is_offered = False
        await self.pause()

    def begin(self) -> None:
        """Internal. Offer the work, unless it is offered already or was stopped."""
        if self._competing_task is None and self.is_offered:
            if self._settling_task is not None:
                self._settling_task.cancel()
            self._competing_task = self._tasks.supervise(f"work {self.name}", self._compete)
            # The store's ``absence`` says why it is unavailable, and is "" while it works.
            self._store.on_absence.append(self._set_blocked_reason)
            self._set_blocked_reason(self._store.absence)

    async def known(self) -> None:
        """Internal. Wait until this node is in the queue, or the Raft store could not be reached.

        Raises ``Refused``.
        """
        await self._registered

    async def pause(self) -> None:
        """Internal. Stop offering the work until ``begin`` is called, and wait until it has ended on this node."""
        tasks = [task for task in (self._competing_task, self._revoker.take_task()) if task is not None]
        self._competing_task = None
        for task in tasks:
            task.cancel()
        if self._set_blocked_reason in self._store.on_absence:
            self._store.on_absence.remove(self._set_blocked_reason)
        self._set_blocked_reason("")
        self._restart_backoff.end_incident()
        if tasks:
            await finished(asyncio.wait(tasks))
            has_begun_again = self._competing_task is not None
            if not has_begun_again:
                self._settling_task = self._node_tasks.spawn(self._settle_later())

    async def _settle_later(self) -> None:
        """Record in the store that the work has ended here, if this node was cut off when it did."""
        with suppress(NetworkError):
            await retry_until_available(self._work.settle, ANSWER_S, backoff=STEADY_BACKOFF)

    def _set_blocked_reason(self, why: str) -> None:
        """Report why the work is blocked, or with "" that it no longer is."""
        if why:
            self._incidents.begin(IncidentKind.WORK_WAITS, source=self.name, reason=f"{self.name} cannot run: {why}")
        else:
            self._incidents.end(IncidentKind.WORK_WAITS, source=self.name)

    def _on_queued(self, predecessor: KeyValue | None) -> None:
        """Handle the lock's notice that this node is in the queue, directly behind ``predecessor``."""
        self._revoker.set_predecessor(predecessor)
        self._set_blocked_reason("")
        self.nodes_changed()
        self._finish_registration()

    def _finish_registration(self, error: NetworkError | None = None) -> None:
        """Wake the caller of ``known``. It gets only refusals and usage errors, because other errors are retried."""
        if not self._registered.done():
            if isinstance(error, Refused | UsageError):
                self._registered.set_exception(error)
            else:
                self._registered.set_result(None)

    # -- the queue -----------------------------------------------------------------------------------------------------

    async def _compete(self) -> None:
        """Queue for the work and do it, in an endless loop."""
        retry = OfferRetry(self.name, self._store)
        while True:
            # Read the identity each time, because it changes if the node takes a new incarnation.
            own = self._own_process().encode()
            term = Lock(
                self._locks,
                self._queue,
                self._ttl_s,
                timeout_s=None,
                value=own,
                queued=self._on_queued,
                trust_s=self._validity_s,
            )
            failure: BaseException | None = None
            try:
                await self._work.settle(ANSWER_S)
                await term.acquire()
                adaptive_lease = await self._begin_term(term)
                failure = await self._run_term(term, adaptive_lease)
            except NetworkError as error:
                await self._wait_after_store_error(error, retry)
            finally:
                self._revoker.set_predecessor(None)
                await finished(term.release())
            if failure is None:
                self._restart_backoff.reset()
            else:
                await self._restart_backoff.report_and_wait(failure)

    async def _wait_after_store_error(self, error: NetworkError, retry: OfferRetry) -> None:
        """Report an error of the store, and wait before this node queues again."""
        is_later_refusal = isinstance(error, Refused) and self._registered.done()
        if isinstance(error, MinorityPartition) or is_later_refusal:
            self._set_blocked_reason(self._store.absence or str(error))
        if self._registered.done():
            await retry.pause(error)
        else:
            # The caller is still waiting in ``known``, and gets a refusal as an exception.
            self._finish_registration(error)
            await asyncio.sleep(RETRY_S)

    def nodes_changed(self) -> None:
        """Internal. Remove this node's predecessor from the queue if it is dead. The one before it is checked next."""
        if self._competing_task is not None:
            self._revoker.revoke_if_dead()

    # -- one term ------------------------------------------------------------------------------------------------------

    async def _begin_term(self, term: Lock) -> AdaptiveLease:
        """Wait until the previous holder no longer relies on its lease, and mark the work as started.

        A holder keeps a *marker* key in the store while it works, with a value such as "NODE INCARNATION trust 0.6".
        The number is its validity in seconds. If the marker is still there, the previous holder has not confirmed that
        it stopped.
        """
        # The previous holder's lease ended before this time.
        acquired_at = self._store.clock()
        marker = await self._store.value(self._marker_key, ANSWER_S)
        if marker is not None:
            await asyncio.sleep(acquired_at + _takeover_delay_s(marker) - self._store.clock())
        adaptive_lease = AdaptiveLease(
            self.name, self._store, term, self._marker_key, self._marker_writes, self._incidents
        )
        await adaptive_lease.store_initial()

        # On a slow store, renewals may expire before they arrive. Lengthen the validity until one arrives in time.
        # Otherwise ``_run_term`` would give up, and so would every later holder.
        while not term.is_held and not term.is_lost:
            await asyncio.sleep(RENEWAL_POLL_S)
            await adaptive_lease.extend()
        return adaptive_lease

    def _marker_writes(self, validity_s: float) -> tuple[Put]:
        """Return the write that marks the work as running, and tells the next holder how long it must wait."""
        return (Put(self._marker_key, b"%s trust %g" % (self._own_process().encode(), validity_s)),)

    async def _run_term(self, term: Lock, adaptive_lease: AdaptiveLease) -> BaseException | None:
        """Do the work until the term is lost, or this node is cut off. Returns the exception that the work raised."""
        ending = asyncio.Event()
        leased_work = while_held(partial(self._work.run, ending=ending), term)
        hold = Hold(describe_lock(self._queue), backend_of(term), term.fence)
        hold.begin()
        # Unsupervised: the loop below returns its failure.
        work = asyncio.get_running_loop().create_task(leased_work, name=f"zmesh {self.name}")
        self.is_running = True
        adapting = self._tasks.supervise(f"lease of {self.name}", adaptive_lease.adapt)
        try:
            # Count checks instead of measuring time, so that a suspension of this process does not count.
            failed_checks = 0
            while not term.is_lost and failed_checks < MAX_FAILED_CHECKS:
                held_until = term.held_until
                if not work.done():
                    await asyncio.wait((work,), timeout=LEASE_CHECK_S)
                elif (failure := _failure_of(work)) is not None:
                    return failure
                else:
                    # The work is done, and does not start again while this node is up.
                    await asyncio.sleep(LEASE_CHECK_S)
                # A renewal counts even if it came too late to make the term valid.
                is_renewed = term.is_held or term.held_until > held_until
                failed_checks = 0 if is_renewed else failed_checks + 1
        finally:
            ending.set()
            # A thread or task that survives the work's cancellation must not write beside the next holder. Those that
            # failed work leaves behind are free, because the work may rely on them when it restarts.
            has_failed_in_time = work.done() and _failure_of(work) is not None and term.is_held
            work.cancel()
            try:
                await finished(self._end_term(work, term, adapting))
            finally:
                hold.end(is_intact=has_failed_in_time)
            self.is_running = False
        return None

    async def _end_term(self, work: asyncio.Task[None], term: Lock, adapting: asyncio.Task[None]) -> None:
        """Wait until the work has ended, and delete its marker, so that the next holder need not wait."""
        was_done = work.done()
        await self._wait_for_exit(work, term)
        adapting.cancel()
        error = None if was_done or work.cancelled() else work.exception()
        if error is not None:
            logger.error("the singleton %s raised an exception while it was being cancelled", self.name, exc_info=error)
        # If this fails, ``_compete`` repeats it before this node queues again.
        with suppress(NetworkError):
            await self._work.settle(RELEASE_S)
        if term.is_held:
            with suppress(NetworkError):
                await change(self._store, (), (Delete(self._marker_key),), ANSWER_S, term.fence)

    async def _wait_for_exit(self, work: asyncio.Task[None], term: Lock) -> None:
        """Wait for cancelled work to end, and report an incident if it outlasts the term or takes too long."""
        deadline = self._store.clock() + SLOW_CANCELLATION_S
        while not work.done():
            await asyncio.wait((work,), timeout=LEASE_CHECK_S)
            if not work.done() and (term.is_lost or self._store.clock() > deadline):
                others = "may have started it" if term.is_lost else "cannot start it"
                reason = (
                    f"{self.name} is still running on this node after it was cancelled, and another node {others}: "
                    "make the function exit when it is cancelled"
                )
                self._incidents.begin(IncidentKind.WORK_GOES_ON, source=self.name, reason=reason)
        self._incidents.end(IncidentKind.WORK_GOES_ON, source=self.name)


async def while_held(work: Callable[[Lock], Coroutine[Any, Any, None]], term: Lock) -> None:
    """Run ``work``, and start each of its steps only while the term is held.

    The work pauses while its lease is not renewed in time, and is cancelled once the term is lost.
    """
    await LeasedWork(work(term), term)


class LeasedWork(Awaitable[T]):
    """Awaits a coroutine under the rules of ``while_held``."""

    def __init__(self, work: Coroutine[Any, Any, T], term: Lock) -> None:
        self._work = work
        self._term = term
        self.has_begun = False

    def __await__(self) -> Generator[Any, Any, T]:
        """Drive the coroutine as ``await`` would, but check the lease before each step.

        Two kinds of steps skip the check: one that receives an exception, and the cleanup after a cancellation.

        Suppose that an ``asyncio.timeout`` within the work expires. That cancels the task, so the cleanup begins. At
        the end of its block, the timeout withdraws the cancellation. The work continues, so the check applies again.
        """
        error_to_throw: BaseException | None = None
        is_cleaning_up = False
        try:
            while True:
                if is_cleaning_up and not is_cancelled() and not self._term.is_lost:
                    is_cleaning_up = False
                if error_to_throw is None and not is_cleaning_up and not self._term.is_held:
                    error_to_throw = yield from self._until_held().__await__()

                # Run one step. The last one raises ``StopIteration``.
                if error_to_throw is None:
                    self.has_begun = True
                    awaited = self._work.send(None)
                else:
                    if isinstance(error_to_throw, asyncio.CancelledError):
                        is_cleaning_up = True
                    awaited = self._work.throw(error_to_throw)
                    error_to_throw = None

                # Suspend the task on behalf of the work.
                try:
                    yield awaited
                except BaseException as raised:  # noqa: BLE001  # all exceptions are passed on to the work
                    error_to_throw = raised
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            self._work.close()

    async def _until_held(self) -> BaseException | None:
        """Wait until the term is held again. Returns the error that ends the work, if the term is lost instead."""
        try:
            while not self._term.is_held:
                if self._term.is_lost:
                    return asyncio.CancelledError("the singleton's lease has expired")
                await asyncio.sleep(RENEWAL_POLL_S)
        except asyncio.CancelledError as cancelled:
            return cancelled
        return None


class ContinuousWork:
    """The ``SingletonWork`` of a plain singleton: one call of the user's function in each term.

    Each call is recorded in the store as an *attempt*, so that other nodes can tell if it has crashed its process (see
    ``CrashBackoff``). Earlier crashes are forgiven in three cases:

    - The function returns while this node holds the term.
    - It ends in another way after at least ``HARMLESS_AFTER_S``, and has neither blocked nor ended its process.
    - It keeps running for ``HEALTHY_AFTER_S``.
    """

    def __init__(self, work: Work, store: StrongStore, backoff: CrashBackoff, incidents: IncidentLog) -> None:
        self._work = work
        self._store = store
        # The backoff's ``is_at_fault`` says that the last call blocked beyond the lease, or ended the process.
        self._backoff = backoff
        self._tasks = Tasks(incidents)
        # The work has ended harmlessly, and ``settle`` has yet to record that in the store.
        self._should_reset_backoff = False
        # A function may block the event loop until its lease has expired, and then return. Its term ends, and the next
        # one would repeat work that is already finished. This flag prevents that.
        self._skips_next_term = False

    async def run(self, term: Lock, ending: asyncio.Event) -> None:
        backoff = self._backoff
        if self._skips_next_term:
            self._skips_next_term = False
            return

        await backoff.reload()
        helpers = [self._tasks.spawn(backoff.report_hanging())]
        has_started = False
        try:
            await backoff.wait_for_backoff()
            await self._record_attempt(term)
            helpers.append(self._tasks.spawn(self._reset_backoff_later()))
            has_started = True
            await self._call(term, ending)
        except LockLost:
            if has_started:
                # The user's function has started, so the error comes from that function.
                raise
            # The store has rejected the attempt. Wait until this node also notices that the term is lost.
            await term.lost()
            return
        finally:
            for task in helpers:
                task.cancel()

        has_returned_normally = not is_cancelled() and not term.is_lost
        if has_returned_normally:
            self._should_reset_backoff = True
            has_blocked_past_lease = backoff.is_at_fault
            self._skips_next_term = has_blocked_past_lease
            await retry_until_available(self.settle, ANSWER_S, backoff=STEADY_BACKOFF)

    async def _record_attempt(self, term: Lock) -> None:
        """Store that this node is about to call the function. Raises ``LockLost`` if the term has ended."""
        writes = self._backoff.start_writes(term)
        await retry_until_available(change, self._store, (), writes, ANSWER_S, term.fence, backoff=STEADY_BACKOFF)

    async def _call(self, term: Lock, ending: asyncio.Event) -> None:
        began = self._store.clock()
        try:
            await self._backoff.call(self._work, term, ending)
        finally:
            took_s = self._store.clock() - began
            self._should_reset_backoff = took_s >= HARMLESS_AFTER_S and not self._backoff.is_at_fault

    async def _reset_backoff_later(self) -> None:
        await asyncio.sleep(HEALTHY_AFTER_S)
        # A refusal needs no handling here, because it ends the term.
        with suppress(NetworkError):
            reset = partial(self._reset_backoff, ANSWER_S, has_ended=False)
            await retry_until_available(reset, backoff=STEADY_BACKOFF)

    async def _reset_backoff(self, timeout_s: float, *, has_ended: bool) -> None:
        if operations := self._backoff.clearing_writes(has_ended=has_ended):
            await self._store.transact(Txn((), operations), timeout_s)
            self._backoff.cleared(has_ended=has_ended)

    async def settle(self, timeout_s: float) -> None:
        if self._should_reset_backoff:
            await self._reset_backoff(timeout_s, has_ended=True)
            self._should_reset_backoff = False
        await self._backoff.settle(timeout_s)


class OfferRetry:
    """The pauses between attempts to offer work. It warns once when a policy begins to refuse the work."""

    def __init__(self, name: str, store: StrongStore) -> None:
        self._name = name
        self._store = store
        self._is_refused = False
        self._waited_s = 0.0

    async def pause(self, error: NetworkError) -> None:
        was_refused = self._is_refused
        self._is_refused = isinstance(error, Refused)
        level = logging.WARNING if self._is_refused and not was_refused else logging.DEBUG
        logger.log(level, "cannot register this node as a candidate to run %s right now: %s", self._name, error)
        if self._is_refused:
            self._waited_s = await self._store.wait_after_refusal(self._waited_s)
        else:
            await asyncio.sleep(RETRY_S)


class PredecessorRevoker:
    """Revokes the lease of the node directly before this one in the queue, if that node counts as dead.

    Suppose that the queue is A, B, C, and that A and B die. C revokes the lease of B. The lock then reports A as the
    predecessor of C, so C revokes that lease too, and holds the lock.
    """

    def __init__(self, name: str, store: StrongStore, is_gone: Callable[[str], bool], tasks: Tasks) -> None:
        self._name = name
        self._store = store
        self._is_gone = is_gone
        self._tasks = tasks
        self._predecessor: KeyValue | None = None
        self._task: asyncio.Task[None] | None = None

    def set_predecessor(self, predecessor: KeyValue | None) -> None:
        self._predecessor = predecessor

    def revoke_if_dead(self) -> None:
        is_revoking = self._task is not None and not self._task.done()
        if not is_revoking and self._dead_predecessor():
            self._task = self._tasks.spawn(self._revoke_with_retries(), f"queue for {self._name}")

    def take_task(self) -> asyncio.Task[None] | None:
        """Hand over the revoking task, if there is one, for the caller to cancel."""
        task = self._task
        self._task = None
        return task

    def _dead_predecessor(self) -> KeyValue | None:
        entry = self._predecessor
        return entry if entry is not None and self._is_gone(process_of(entry)) else None

    async def _revoke_with_retries(self) -> None:
        # If the store refuses to revoke the leases, they expire by themselves.
        with suppress(NetworkError):
            await retry_until_available(self._revoke_dead_predecessors, backoff=STEADY_BACKOFF)

    async def _revoke_dead_predecessors(self) -> None:
        while entry := self._dead_predecessor():
            process = process_of(entry)
            logger.info(
                "the process %s has exited, and is no longer a candidate to run the singleton %s", process, self._name
            )
            await self._store.revoke(entry.lease, ANSWER_S)
            if self._predecessor is entry:
                self._predecessor = None


class RestartBackoff:
    """Delays work that has raised an exception, and keeps an incident open until the work has recovered."""

    def __init__(self, name: str, incidents: IncidentLog) -> None:
        self._name = name
        self._incidents = incidents
        self._delay_s = FAILURE_BACKOFF.first_s
        # The timer exists exactly while the incident is open.
        self._recovery_timer: asyncio.TimerHandle | None = None

    def reset(self) -> None:
        self._delay_s = FAILURE_BACKOFF.first_s

    async def report_and_wait(self, failure: BaseException) -> None:
        """Report that the work has raised an exception, and pause before this node queues again."""
        logger.error("the singleton %s has failed", self._name, exc_info=failure)
        release_locals(failure)
        reason = (
            f"{self._name} has failed on this node, and will restart on another node, or here in "
            f"{self._delay_s:g} s: {type(failure).__name__}: {failure}"
        )
        self._incidents.begin(IncidentKind.WORK_FAILED, source=self._name, reason=reason)
        if self._recovery_timer is not None:
            self._recovery_timer.cancel()
        self._recovery_timer = asyncio.get_running_loop().call_later(self._delay_s + RECOVERED_S, self.end_incident)
        await asyncio.sleep(self._delay_s)
        self._delay_s = FAILURE_BACKOFF.longer(self._delay_s)

    def end_incident(self) -> None:
        if self._recovery_timer is not None:
            self._recovery_timer.cancel()
            self._recovery_timer = None
            self._incidents.end(IncidentKind.WORK_FAILED, source=self._name)


def with_term(work: object) -> Work:
    """Adapt the work so that it can always be called with its term. Raises ``UsageError`` if it is unsuitable."""
    if not callable(work):
        raise UsageError(f"a singleton must be a function, not {work!r:.80}")
    if inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise UsageError(f"{work!r:.80} is a generator function, so its body would never run: remove the 'yield'")
    try:
        parameters = declared_signature(work).parameters.values()
    except TypeError, ValueError:
        # Some built-in functions have no signature.
        return work
    needed = [param for param in parameters if param.default is param.empty and param.kind is not param.VAR_KEYWORD]
    if len(needed) > 1:
        raise UsageError(
            f"the singleton {work!r:.80} takes {len(needed)} arguments, but must take either one (its leadership "
            "term) or none"
        )
    return work if needed else lambda _term: work()


def _takeover_delay_s(marker: KeyValue) -> float:
    """How long the holder that has left this marker may continue to work after the end of its lease."""
    # A stored marker may have no validity, and then stands for the default.
    _, _, validity_s = marker.value.decode(errors="replace").partition(" trust ")
    # The factor ``GRACE`` allows for clocks that run at slightly different speeds.
    return float(validity_s or VALIDITY_S) * GRACE


def _failure_of(work: asyncio.Task[None]) -> BaseException | None:
    """Return the error that ended the work, or None.

    A cancellation counts as an error. During the term it can only come from within, such as from an awaited task.
    """
    if work.cancelled():
        return asyncio.CancelledError("a task or future that the singleton awaited was cancelled")
    return work.exception()


def node_of(entry: KeyValue) -> str:
    """The name of the node that has this entry in the queue."""
    return process_of(entry).partition(" ")[0]


def process_of(entry: KeyValue) -> str:
    """The process that has this entry in the queue: its node's name and incarnation."""
    return entry.value.decode(errors="replace")
