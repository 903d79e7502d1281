"""``Supervisor``: keeps N workers running, and replaces them when the code changes.

The ``WorkerPool`` starts and stops the processes, and the supervisor decides when. ``pool.spawn`` forks a worker, which
imports the user's code, and ``pool.start`` lets it join the mesh.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Iterable
from typing import Final

from zmesh import Agent, AgentNetwork, IncidentKind
from zmesh.errors import ConfigurationError
from zmesh.node.network import node_of
from zmesh.registry.agent_index import RELOADING_KEY
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.options import NodeSettings, keystore_of
from zmesh.tools.framework.terminal import StopRequest, cancel_and_wait, run_unless_set
from zmesh.tools.node_log import NodeLog
from zmesh.tools.workers.channel import Stop, Unhealthy
from zmesh.tools.workers.fork_server import ORPHAN_POLL_S, ORPHAN_TIMEOUT_S
from zmesh.tools.workers.handover import Subscribers, TemporarySubscribers, hand_over
from zmesh.tools.workers.names import worker_number
from zmesh.tools.workers.pool import RELOAD_GRACE_S, WorkerPool
from zmesh.tools.workers.process import WorkerFailed, WorkerProcess
from zmesh.tools.workers.reloader import changed_files, source_directories

FIRST_BACKOFF_S: Final = 0.5
MAX_BACKOFF_S: Final = 30.0
# A worker that has served for this long has left its crash loop.
STABLE_S: Final = 30.0
# This many exits in a row are reported as a crash loop.
CRASH_LOOP_EXITS: Final = 3
SURGE_POLL_S: Final = 1.0
RETIRE_POLL_S: Final = 1.0
# For each configured worker, at most this many replaced workers may still be finishing their work. If there are more,
# the oldest is stopped with the grace period, so that work that never ends cannot fill the machine with processes.
MAX_REPLACED_PER_WORKER: Final = 3
# After this many heartbeat intervals, other nodes know what this node knows.
PROPAGATION_HEARTBEATS: Final = 2


def backoff_s(exits: int) -> float:
    """The delay before a worker is started again, after this many exits in a row."""
    return min(MAX_BACKOFF_S, FIRST_BACKOFF_S * 2.0 ** min(exits - 1, 32))


class _MemoryLimitBackoff:
    """Delays the replacement of workers that exceed the memory limit, which each new one may do with its first call."""

    def __init__(self) -> None:
        self._short_lived_in_a_row = 0

    async def wait(self, lifetime_s: float) -> None:
        if lifetime_s < STABLE_S:
            self._short_lived_in_a_row += 1
        else:
            self._short_lived_in_a_row = 0
        await asyncio.sleep(backoff_s(self._short_lived_in_a_row))


class Supervisor:
    """Replaces the workers of a ``WorkerPool`` when they exit, become unhealthy, or run old code.

    Each worker has a number, which is part of its node's name. Only one node can have a name at a time, so a successor
    that starts beside its predecessor gets the lowest free number. The supervisor reacts to four events:

    - A worker exits. The *supervision task* of its number starts another one, with exponential backoff.
    - A worker becomes unhealthy. A successor starts under a free number, and then the worker stops.
    - Slow code blocks all workers. One extra *surge worker* serves new calls meanwhile.
    - SIGHUP or ``--reload`` requests a *deployment*, by setting the event ``stop.restart``. All workers are replaced,
      one at a time if possible. A worker's start is given up when such a request arrives,
      because that worker may already have outdated code.

    If there is exactly one worker, it hands its subscriptions over to its successor (``handover.py``). If it must stop
    before the successor can start, ``TemporarySubscribers`` in this process collect the events in between.
    """

    def __init__(
        self,
        network: AgentNetwork,
        echo: Agent,
        settings: NodeSettings,
        log: NodeLog,
        stop: StopRequest,
        *,
        prompt: socket.socket | None,
    ) -> None:
        self._network = network
        # All nodes see the metadata of the node's built-in echo agent, so it can tell callers to wait for new workers.
        self._echo_agent = echo
        self._settings = settings
        self._log = log
        self._stop = stop
        self._worker_count = settings.workers or 1
        self._incidents = node_of(network).plane.runtime.incidents
        self._supervision_tasks: dict[int, asyncio.Task[None]] = {}
        self._task_group = asyncio.TaskGroup()
        # The numbers whose first worker has either started or failed.
        self._attempted_numbers: set[int] = set()
        self.all_attempted = asyncio.Event()  # Each worker has started, or has failed to.
        self.all_started = asyncio.Event()
        # A deployment holds this lock, and so does the replacement of an unhealthy worker.
        self._replacement_lock = asyncio.Lock()
        self._memory_backoff = _MemoryLimitBackoff()
        # Other nodes need this long to learn that a worker has started or stopped.
        self._propagation_s = PROPAGATION_HEARTBEATS * network.config.effective_timings.heartbeat_interval_s
        # These subscribers collect events while the only worker has stopped, and its successor has not started yet.
        self._temporary_subscribers: TemporarySubscribers | None = None
        # This delivers the durable messages that remain in the journals of worker names that are no longer in use.
        self.pool = WorkerPool(network, echo, settings, log, stop, prompt=prompt)
        reviver = node_of(network).reviver
        if reviver is not None:
            reviver.is_reserved = self._is_name_reserved
        # This node's own calls and events wait for its first workers, which may be their receivers.
        node_of(network).initial_sync.awaits_workers = True

    # -- status --------------------------------------------------------------------------------------------------------

    def is_own_worker(self, node_id: str) -> bool:
        """Whether a node is one of the workers."""
        return worker_number(self._network.node_id, node_id) > 0

    def _is_name_reserved(self, name: str) -> bool:
        """Whether a worker has this name, or may get it in a replacement that is under way."""
        if not self.is_own_worker(name):
            return False
        workers = (*self.pool.processes, *self.pool.latest_by_number.values())
        return self._replacement_lock.locked() or any(worker.name == name for worker in workers)

    def why_not_ready(self) -> str:
        """Return the reason that ``zmesh ready`` shows, or "" if the node is ready.

        The node becomes ready when all workers have started, and stays ready while at least one of them answers.
        """
        serving = self.pool.serving
        if self.all_started.is_set() and serving:
            return "" if any(worker.is_loop_responsive for worker in serving) else "no worker answers: all are blocked"
        return f"{len(serving)} of {self._worker_count} workers are serving"

    # -- running -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Supervise until cancelled. Raises ``ConfigurationError`` if the first import of the code fails."""
        await self._wait_for_orphans()
        try:
            async with self._task_group:
                if self._settings.reload:
                    self._task_group.create_task(self._watch_source())
                    # Let the watch begin before the first import, so that it misses no change.
                    await asyncio.sleep(0)
                self._task_group.create_task(self._provide_surge_workers())
                for number in range(1, self._worker_count + 1):
                    self._supervise(self.pool.spawn(number))
                # Announce the workers, so that one membership change can admit them all.
                node_of(self._network).control.expect_joins([worker.name for worker in self.pool.processes])
                while True:
                    await self._stop.restart.wait()
                    self._stop.restart.clear()
                    async with self._replacement_lock:
                        await self._deploy()
                    self._task_group.create_task(self._release_callers())
        except* ConfigurationError as failures:
            raise failures.exceptions[0] from None

    async def _wait_for_orphans(self) -> None:
        """Wait until the workers of a killed supervisor have exited, because they keep their names until then."""
        for _ in range(round(ORPHAN_TIMEOUT_S / ORPHAN_POLL_S)):
            if not any(self.is_own_worker(node.node_id) for node in node_of(self._network).home.local_nodes()):
                return
            await asyncio.sleep(ORPHAN_POLL_S)

    async def _watch_source(self) -> None:
        async for paths in changed_files(source_directories(self._settings.agent)):
            more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
            self._log.event(Report("source_changed", [f"{paths[0]}{more} changed: reloading"], {"paths": paths}))
            self._stop.restart.set()

    # -- workers that exit ---------------------------------------------------------------------------------------------

    def _supervise(self, worker: WorkerProcess, *, is_started: bool = False) -> None:
        self.pool.latest_by_number[worker.number] = worker
        self._supervision_tasks[worker.number] = self._task_group.create_task(
            self._keep_running(worker, is_started=is_started)
        )

    async def _keep_running(self, worker: WorkerProcess, *, is_started: bool) -> None:
        """Start a worker, and another one whenever it exits."""
        exits = 0
        while True:
            with contextlib.suppress(WorkerFailed):
                if not is_started:
                    await self.pool.start(worker, self._temporary_subscribers)
                await self._put_in_service(worker)
                if await self._becomes_stable(worker):
                    exits = 0
                    self._incidents.end(IncidentKind.WORKER_CRASH_LOOP, source=worker.name)
                    await worker.wait_until_exited()

            # A signal to the whole process group stops the workers too, which is no crash.
            if self._stop.is_set:
                return
            self.pool.print_traceback(worker)
            # Code that could never be imported ends the node, unless ``--reload`` waits for a fix.
            if not (self.pool.has_ever_loaded_code or self._settings.reload):
                raise ConfigurationError(worker.failure.error if worker.failure else f"a worker {worker.exit_reason}")
            # An unhealthy worker was stopped on purpose, so its exit is no crash either.
            if worker not in self.pool.unhealthy:
                exits += 1
                self._report_exit(worker, exits)
                self._record_start_attempt(worker)
                await asyncio.sleep(backoff_s(exits))
            worker = self.pool.spawn(worker.number)
            self.pool.latest_by_number[worker.number] = worker
            is_started = False

    async def _becomes_stable(self, worker: WorkerProcess) -> bool:
        """Wait for ``STABLE_S``. Return False as soon as the worker exits."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(worker.wait_until_exited(), STABLE_S)
        return not worker.has_exited

    async def _put_in_service(self, worker: WorkerProcess) -> None:
        """Give a started worker the events that were collected for it, and begin to watch its health."""
        self._record_start_attempt(worker)
        if self._temporary_subscribers is not None:
            async with self._replacement_lock:
                await self._hand_over(self._temporary_subscribers, worker)
        self._task_group.create_task(self._replace_when_unhealthy(worker))

    def _record_start_attempt(self, worker: WorkerProcess) -> None:
        """Record that a worker has started or has failed to, and update the supervisor's readiness."""
        self._attempted_numbers.add(worker.number)
        if len(self._attempted_numbers) >= self._worker_count:
            self.all_attempted.set()
            node_of(self._network).initial_sync.awaits_workers = False
        if len(self.pool.serving) >= self._worker_count:
            self.all_started.set()
        self._task_group.create_task(self._release_callers())

    async def _stop_supervising(self, number: int) -> WorkerProcess:
        """End the supervision task of a number. Returns its worker, which may still run."""
        await cancel_and_wait(self._supervision_tasks.pop(number))
        self._incidents.end(IncidentKind.WORKER_CRASH_LOOP, source=self.pool.latest_by_number[number].name)
        return self.pool.latest_by_number.pop(number)

    def _report_exit(self, worker: WorkerProcess, exits: int) -> None:
        reason = worker.exit_reason
        delay_s = backoff_s(exits)
        text = f"{reason}; restarting it in {delay_s:g} s"
        self.pool.report("worker_exited", worker, text, logging.ERROR, reason=reason, restart_in_s=delay_s)
        if exits >= CRASH_LOOP_EXITS:
            self._incidents.begin(
                IncidentKind.WORKER_CRASH_LOOP,
                source=worker.name,
                reason=(
                    f"the worker {worker.name} is in a crash loop, with {exits} exits in a row. The last process "
                    f"{reason}. See the log of {self._network.node_id}"
                ),
            )

    # -- unhealthy and blocked workers ---------------------------------------------------------------------------------

    async def _replace_when_unhealthy(self, worker: WorkerProcess) -> None:
        """Wait until a worker becomes unhealthy, arrange for its replacement, and then stop it."""
        began = time.monotonic()
        unhealthy = await worker.wait_until_unhealthy()
        if unhealthy is None:
            return
        if worker not in self.pool.unhealthy:
            self.pool.report_unhealthy(worker, unhealthy)
        # A hang is reported with a stack. The only other fault is the use of too much memory.
        exceeds_memory_limit = not unhealthy.stack
        if exceeds_memory_limit:
            await self._memory_backoff.wait(lifetime_s=time.monotonic() - began)
        async with self._replacement_lock:
            outgoing = await self._prepare_replacement(worker, unhealthy)
        await asyncio.sleep(self._propagation_s)
        await self._stop_unhealthy(outgoing)

    async def _prepare_replacement(self, worker: WorkerProcess, unhealthy: Unhealthy) -> WorkerProcess:
        """Start an unhealthy worker's successor if possible, and return the process to stop.

        Without a successor, the worker keeps its supervision task, which starts another process after its exit.
        """
        can_overlap = await self._can_overlap(worker)
        # A handover waits for the running work. Skip it if that work is allowed to take unlimited time.
        hands_over = worker is self._handover_source and not unhealthy.may_finish_work
        subscribers = worker if hands_over else None
        if not can_overlap:
            await self._start_temporary_subscribers(subscribers)
            return worker
        has_successor = await self._start_successor(subscribers)
        if not has_successor:
            return worker
        # If the worker has exited meanwhile, its number may have a new process, which is now surplus too.
        return await self._stop_supervising(worker.number)

    async def _start_successor(self, subscribers: WorkerProcess | None) -> bool:
        """Start a worker under a free number, which takes over from ``subscribers``. Returns whether it started."""
        successor = self.pool.spawn(self.pool.free_number())
        with contextlib.suppress(WorkerFailed):
            await run_unless_set(
                self._stop.restart, self.pool.start(successor, subscribers, replaces_running_worker=True)
            )
        if successor not in self.pool.started:
            # The start has failed, or was given up for a deployment.
            await self.pool.stop_workers([successor])
            return False
        await self._hand_over(subscribers, successor)
        self._supervise(successor, is_started=True)
        return True

    async def _stop_unhealthy(self, worker: WorkerProcess) -> None:
        """Stop a worker, but let its running work finish first if its fault allows that.

        The last worker that serves keeps taking work until it is idle, because callers would have no other.
        """
        if worker.has_exited:
            return
        max_replaced = MAX_REPLACED_PER_WORKER * self._worker_count
        # ``retire`` asks the worker to report the end of its work, which makes ``may_finish_work`` false. The call is
        # repeated, because other workers may start or stop meanwhile.
        while worker.may_finish_work:
            oldest_beyond_limit = self.pool.outgoing_workers[:-max_replaced]
            if worker in oldest_beyond_limit:
                break
            has_successor = worker in self.pool.outgoing_workers
            is_last = all(other is worker for other in self.pool.serving)
            worker.retire(leaves_service=has_successor or not is_last, has_successor=has_successor)
            await worker.wait_for_work_to_finish(RETIRE_POLL_S)
        if not worker.is_stopping:
            await self.pool.stop_worker(worker)

    async def _can_overlap(self, worker: WorkerProcess) -> bool:
        """Whether a worker with another name can take over while this one runs.

        That is impossible if messages are tied to this worker. An agent with a fixed id can exist only once, the ids of
        message handlers derive from the worker's name, and the journal of durable messages is stored under that name.
        """
        loaded = await worker.wait_until_loaded()
        is_tied_to_name = loaded.has_fixed_ids or loaded.has_message_handlers or await self._has_journal(worker.number)
        return worker.is_serving and not (is_tied_to_name or self._settings.reload)

    async def _provide_surge_workers(self) -> None:
        """Run one extra worker while slow code blocks all others. Replacing those would restart their slow jobs."""
        while True:
            await self.pool.worker_blocked.wait()
            workers = self.pool.serving
            are_all_blocked = bool(workers) and not any(worker.is_loop_responsive for worker in workers)
            if are_all_blocked and await self._can_overlap(workers[0]):
                await self._run_surge_worker()
            self.pool.worker_blocked.clear()

    async def _run_surge_worker(self) -> None:
        """Run a surge worker for as long as it is needed and healthy, and then stop it."""
        surge = self.pool.spawn(self.pool.free_number())
        with contextlib.suppress(WorkerFailed):
            await run_unless_set(self._stop.restart, self._serve_while_needed(surge))
        self.pool.print_traceback(surge)
        if surge.unhealthy is not None and surge.unhealthy.may_finish_work:
            self.pool.report_unhealthy(surge, surge.unhealthy)
            self._task_group.create_task(self._stop_unhealthy(surge))
        else:
            await self.pool.stop_worker(surge)

    async def _serve_while_needed(self, surge: WorkerProcess) -> None:
        """Start the surge worker, and ask it to stop once it is idle and another worker answers again."""
        await self.pool.start(surge)
        while surge.is_serving and surge.unhealthy is None:
            if surge.is_loop_responsive and any(
                worker.is_loop_responsive for worker in self.pool.serving if worker is not surge
            ):
                surge.send(Stop(skips_grace_period=False, only_if_idle=True))
            await asyncio.sleep(SURGE_POLL_S)

    # -- deployments ---------------------------------------------------------------------------------------------------

    async def _deploy(self) -> None:
        """Replace all workers. If the new code does not start, the remaining old workers stay."""
        mismatch = self.pool.describe_mismatch()
        if mismatch:
            self._report_failed_restart(mismatch)
            return
        has_fixed_ids = any(
            worker.loaded and worker.loaded.has_fixed_ids for worker in self.pool.latest_by_number.values()
        )
        is_rolling = not (self._settings.reload or has_fixed_ids)
        if not self._settings.reload:
            self._log.event(Report("workers_restarting", ["restarting the workers"]))
        replace_workers = self._deploy_rolling if is_rolling else self._deploy_all_at_once
        has_succeeded = await replace_workers()
        if has_succeeded:
            await self.pool.stop_workers(self.pool.outgoing_workers)  # They run the old code too.
            self._incidents.end(IncidentKind.WORKER_RESTART_FAILED, source=self._network.node_id)
            if is_rolling:
                self._log.event(Report("workers_restarted", ["all workers have been replaced"]))

    async def _deploy_rolling(self) -> bool:
        """Start each new worker before an old one stops. Returns whether all were replaced.

        Each new worker takes the number that the previous step has freed. With two workers, 3 replaces 1, and a new 1
        replaces 2. That leaves the last name unused. If messages are tied to it, a new 2 finally replaces 3.
        """
        is_last_name_needed = False
        for number in sorted(self.pool.latest_by_number):
            loaded = self.pool.latest_by_number[number].loaded
            if not await self._deploy_one(number):
                return False
            has_message_handlers = loaded is not None and loaded.has_message_handlers
            is_last_name_needed = has_message_handlers or await self._has_journal(number)
        extra = self._worker_count + 1
        if is_last_name_needed and extra in self.pool.latest_by_number:
            return await self._deploy_one(extra)
        return True

    async def _has_journal(self, number: int) -> bool:
        """Whether a journal of durable messages exists under the name of the worker with this number."""
        keystore = keystore_of(self._network.config.with_changes(mesh=self._network.info().mesh))
        return f"{self.pool.name_prefix}{number}" in await asyncio.to_thread(keystore.journals)

    async def _deploy_one(self, number: int) -> bool:
        """Replace one worker. Return False if the new one has failed, or a deployment was requested meanwhile."""
        worker = self.pool.spawn(self.pool.free_number())
        subscribers = self._temporary_subscribers or self._handover_source
        try:
            await run_unless_set(self._stop.restart, self.pool.start(worker, subscribers, replaces_running_worker=True))
        except WorkerFailed:
            self._report_failed_deployment(worker)
            return False
        if worker not in self.pool.started:
            # The start was given up for the next deployment.
            await self.pool.stop_workers([worker])
            return False
        await asyncio.gather(asyncio.sleep(self._propagation_s), self._hand_over(subscribers, worker))
        if not worker.is_serving:
            self._report_failed_deployment(worker)
            return False
        self._supervise(worker, is_started=True)
        await self._remove_workers([number])
        return True

    async def _deploy_all_at_once(self) -> bool:
        """Import the new code, stop the old workers, and only then start the new ones, under the same names."""
        # This key tells the callers on all nodes to wait for the new workers.
        self._echo_agent.metadata[RELOADING_KEY] = self.pool.name_prefix
        workers = [self.pool.spawn(number) for number in range(1, self._worker_count + 1)]
        for worker in workers:
            if not await self._loads_new_code(worker):
                await self.pool.stop_workers(workers)
                return False
        await self._start_temporary_subscribers(self._handover_source)
        await self._remove_workers(self.pool.latest_by_number)
        for worker in workers:
            self._supervise(worker)
        await run_unless_set(self._stop.restart, self._wait_until_registered(workers))
        return True

    async def _loads_new_code(self, worker: WorkerProcess) -> bool:
        """Wait for a worker's import. Return False if that fails, which is reported, or a deployment is requested."""
        try:
            return await run_unless_set(self._stop.restart, worker.wait_until_loaded()) is not None
        except WorkerFailed:
            self._report_failed_deployment(worker)
            return False

    async def _remove_workers(self, numbers: Iterable[int]) -> None:
        """Stop the workers with these numbers, and do not restart them."""
        retired = [await self._stop_supervising(number) for number in list(numbers)]
        stop = self.pool.stop_for_reload if self._settings.reload else self.pool.stop_worker
        await asyncio.gather(*(stop(worker) for worker in retired if not worker.has_exited))

    async def _wait_until_registered(self, workers: Iterable[WorkerProcess]) -> None:
        for worker in workers:
            with contextlib.suppress(WorkerFailed):
                await self.pool.wait_until_registered(worker, must_be_healthy=False)

    def _report_failed_deployment(self, worker: WorkerProcess) -> None:
        # The pool skips a traceback that repeats the last one, but each failed deployment must show its own.
        self.pool.last_traceback = ""
        self.pool.print_traceback(worker)
        remedy = "Fix the code" if self._settings.reload else "Fix the code, and send SIGHUP again"
        self._report_failed_restart(f"a new worker {worker.exit_reason}. {remedy}")

    def _report_failed_restart(self, cause: str) -> None:
        source = self._network.node_id
        reason = f"the old workers keep running, because {cause}"
        # End the previous incident first, so that each failure is logged.
        self._incidents.end(IncidentKind.WORKER_RESTART_FAILED, source=source)
        self._incidents.begin(IncidentKind.WORKER_RESTART_FAILED, source=source, reason=reason)

    # -- callers and subscribers during a replacement ------------------------------------------------------------------

    async def _release_callers(self) -> None:
        """Remove ``RELOADING_KEY``, which makes callers wait for new workers, unless a replacement is still due.

        The delay lets the callers learn of the new workers first. The key is also removed if those have failed.
        """
        await asyncio.sleep(self._propagation_s)
        async with self._replacement_lock:
            if not self._stop.restart.is_set() and self.pool.unhealthy.isdisjoint(self.pool.latest_by_number.values()):
                self._echo_agent.metadata.pop(RELOADING_KEY, None)

    @property
    def _handover_source(self) -> WorkerProcess | None:
        """The worker that should hand over its subscriptions, or None.

        There is no handover if several workers are configured, because they do not handle events in a common order.
        """
        workers = [
            worker for worker in self.pool.latest_by_number.values() if worker.is_serving and worker.is_loop_responsive
        ]
        return workers[0] if workers and self._worker_count == 1 else None

    async def _start_temporary_subscribers(self, old: WorkerProcess | None) -> None:
        """Take over the subscriptions of a worker that must stop before its successor can start."""
        if self._temporary_subscribers is None and old is not None and old.subscriptions:
            self._temporary_subscribers = TemporarySubscribers(self._network, old.subscriptions)
            await self._temporary_subscribers.start()
            await self._hand_over(old, self._temporary_subscribers)

    async def _hand_over(self, old: Subscribers | None, new: Subscribers) -> None:
        """Move the subscriptions of ``old``, if any, to ``new``. Temporary subscribers are closed once relieved."""
        if old is not None:
            timeout_s = RELOAD_GRACE_S if self._settings.reload else self._network.config.grace_period_s
            await hand_over(old, new, self._propagation_s, timeout_s)
        if self._temporary_subscribers is not None and old is self._temporary_subscribers and new.is_serving:
            await self._temporary_subscribers.close()
            self._temporary_subscribers = None
