"""``Supervisor``: keeps N workers running, and replaces them when the code changes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Iterable
from functools import partial
from itertools import count
from typing import Final
from weakref import WeakSet

from zmesh import Agent, AgentNetwork, IncidentKind, NodeStatus
from zmesh.coordinator.coordination import add_drainable
from zmesh.errors import ConfigurationError
from zmesh.node.network import node_of
from zmesh.registry.agent_index import RELOADING_KEY
from zmesh.tools.framework.console import Report, print_error
from zmesh.tools.framework.options import NodeSettings, keystore_of
from zmesh.tools.framework.terminal import StopRequest, cancelled, unless
from zmesh.tools.hash_seed import seed_of
from zmesh.tools.node_lifecycle import STOP_TIMEOUT_S
from zmesh.tools.node_log import NodeLog
from zmesh.tools.shutdown_watchdog import STOP_MARGIN_S
from zmesh.tools.workers.channel import Join, Load, Ready, Stop, Unhealthy
from zmesh.tools.workers.fork_server import ORPHAN_POLL_S, ORPHAN_TIMEOUT_S
from zmesh.tools.workers.former_workers import FormerWorkers
from zmesh.tools.workers.handover import (
    Subscribers,
    TemporarySubscribers,
    former_patterns,
    hand_over,
    hand_over_state,
    predecessors,
)
from zmesh.tools.workers.monitor import HangMonitor
from zmesh.tools.workers.names import worker_number, worker_prefix, worker_settings
from zmesh.tools.workers.process import ForkServer, WorkerFailed, WorkerProcess
from zmesh.tools.workers.reloader import WorkingDirectory, changed_files, source_directories

FIRST_BACKOFF_S: Final = 0.5
MAX_BACKOFF_S: Final = 30.0
STABLE_S: Final = 30.0  # a worker that has served for this long has left its crash loop
CRASH_LOOP_EXITS: Final = 3  # in a row
KILL_MARGIN_S: Final = STOP_MARGIN_S + 2.0  # after the grace period; a worker's own watchdog says where it hangs
HURRIED_STOP_S: Final = STOP_TIMEOUT_S  # for a worker without a grace period
RELOAD_GRACE_S: Final = 0.3  # for short calls, which includes those that are on their way to an old worker
RELOAD_STEP_S: Final = 0.5  # for it to hand over its jobs, and again to exit; the new code should serve within 2 s
REMOVAL_S: Final = 1.5  # for the mesh to notice that a worker was killed
SURGE_POLL_S: Final = 1.0
RETIRE_POLL_S: Final = 1.0
# For each configured worker, this many replaced ones may be finishing their work. Work that never ends must not fill
# the machine with processes, so the oldest beyond that gets the grace period.
MAX_REPLACED_PER_WORKER: Final = 3
SETTLING_HEARTBEATS: Final = 2  # until other nodes know what this one knows


def backoff_s(exits: int) -> float:
    """The delay before a worker is started again, after this many exits in a row."""
    return min(MAX_BACKOFF_S, FIRST_BACKOFF_S * 2.0 ** min(exits - 1, 32))


class Supervisor:
    """Starts, restarts, replaces and stops the workers of one node.

    Each worker has a number, which is part of its node's name. A *keeper* task for each number restarts its worker with
    exponential backoff. A rolling restart starts a worker under the lowest free number, gives that number a keeper once
    the worker serves, and then retires an old number. The only worker hands its subscriptions over to its successor,
    through temporary subscribers if the two cannot overlap. The supervisor is a ``Drainable``, so that draining its
    node drains all workers.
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
        """If the node shows a prompt, ``prompt`` is the socket on which the workers' debuggers ask it for lines."""
        self._network = network
        self._echo = echo
        self._directory = WorkingDirectory.find()
        self._settings = settings
        self._log = log
        self._stop = stop
        self._has_prompt = prompt is not None
        self._count = settings.workers or 1
        self._prefix = worker_prefix(network.node_id)
        self._incidents = node_of(network).plane.runtime.incidents
        self._fork_server = ForkServer(seed_of(node_of(network).home.identity.gate_public), prompt)
        self._processes: dict[WorkerProcess, asyncio.Task[None]] = {}  # all that have not exited, with their ``watch``
        self._workers: dict[int, WorkerProcess] = {}  # the latest of each number that has a keeper
        self._keepers: dict[int, asyncio.Task[None]] = {}
        self._group = asyncio.TaskGroup()  # of the keepers
        self._tried: set[int] = set()  # the numbers whose first worker has started, or has failed to
        self._first_round = asyncio.Event()
        self._all_started = asyncio.Event()
        self._blocked = asyncio.Event()  # A worker is blocked by code that may still succeed.
        self._announced: set[WorkerProcess] = set()  # those whose agents this node knows
        self._replacing = asyncio.Lock()  # held by a restart, or by the replacement of an unhealthy worker
        self._unhealthy: WeakSet[WorkerProcess] = WeakSet()  # those that were reported as unhealthy
        self._early_replacements = 0  # in a row, of workers that have reached the memory limit within ``STABLE_S``
        self._has_loaded = False  # whether the code has ever been imported
        self._last_traceback = ""
        self._settling_s = SETTLING_HEARTBEATS * network.config.effective_timings.heartbeat_interval_s
        self._temporary: TemporarySubscribers | None = None
        self._former_workers = FormerWorkers(network, settings, self._needs_name)
        node_of(network).initial_sync.awaits_workers = True
        self._is_drained = add_drainable(network.coordinator, self)

    # -- status --------------------------------------------------------------------------------------------------------

    @property
    def serving(self) -> list[WorkerProcess]:
        return [worker for worker in self._processes if worker.is_serving and worker in self._announced]

    def is_own(self, node_id: str) -> bool:
        """Whether a node is one of the workers."""
        return worker_number(self._network.node_id, node_id) > 0

    def _needs_name(self, name: str) -> bool:
        return self._replacing.locked() or any(
            each.name == name for each in (*self._processes, *self._workers.values())
        )

    def why_not_ready(self) -> str:
        """For ``zmesh ready``: "" once all workers have started, and then for as long as one of them answers."""
        if self._all_started.is_set() and self.serving:
            return "" if any(worker.is_answering for worker in self.serving) else "no worker answers: all are blocked"
        return f"{len(self.serving)} of {self._count} workers are serving"

    async def wait_for_first_round(self) -> None:
        """Wait until each worker has started, or has failed to."""
        await self._first_round.wait()

    async def wait_until_ready(self) -> None:
        await self._all_started.wait()

    # -- running -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Supervise until cancelled. Raises ``ConfigurationError`` if the first import of the code fails."""
        await self._wait_for_orphans()
        try:
            async with self._group:
                if self._settings.reload:
                    self._group.create_task(self._watch_source())
                    await asyncio.sleep(0)  # the watch must begin before the first import
                self._group.create_task(self._provide_surge_workers())
                for number in range(1, self._count + 1):
                    self._keep(self._spawn(number))
                node_of(self._network).control.expect_joins([worker.name for worker in self._processes])
                self._group.create_task(self._former_workers.run())
                while True:
                    await self._stop.restart.wait()
                    self._stop.restart.clear()
                    async with self._replacing:
                        await self._restart()
                    self._group.create_task(self._release_callers())
        except* ConfigurationError as failures:
            raise failures.exceptions[0] from None

    async def _wait_for_orphans(self) -> None:
        """The workers of a killed predecessor keep their names until they have exited."""
        for _ in range(round(ORPHAN_TIMEOUT_S / ORPHAN_POLL_S)):
            if not any(self.is_own(node.node_id) for node in node_of(self._network).home.local_nodes()):
                return
            await asyncio.sleep(ORPHAN_POLL_S)

    async def close(self) -> None:
        """Stop all workers. They get the grace period, unless a second signal ends it."""
        await node_of(self._network).durable.begin_shutdown()
        await self._stop.unless_hurried(self._stop_workers(self._processes))
        await self._stop_workers(self._processes, skips_grace_period=True)
        for watching in list(self._processes.values()):
            await cancelled(watching)
        await self._fork_server.close()

    async def _watch_source(self) -> None:
        async for paths in changed_files(source_directories(self._settings.agent)):
            more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
            self._log.event(Report("source_changed", [f"{paths[0]}{more} changed: reloading"], {"paths": paths}))
            self._stop.restart.set()

    # -- one worker ----------------------------------------------------------------------------------------------------

    def _spawn(self, number: int) -> WorkerProcess:
        name = f"{self._prefix}{number}"
        settings = worker_settings(self._network, self._settings, name)
        load = Load(settings, name.partition("/")[2], self._has_prompt, self._directory)
        worker = WorkerProcess(number, name, load)
        self._processes[worker] = asyncio.ensure_future(self._watch(worker))
        return worker

    async def _watch(self, worker: WorkerProcess) -> None:
        monitor = HangMonitor(self._network, worker, self._blocked.set)
        monitoring = asyncio.ensure_future(monitor.run(self._report_unhealthy))
        try:
            await worker.watch(self._fork_server)
        finally:
            monitoring.cancel()
            del self._processes[worker]
            self._announced.discard(worker)
            self._former_workers.workers_changed.set()

    async def _start(
        self, worker: WorkerProcess, predecessor: Subscribers | None = None, *, is_replacement: bool = False
    ) -> None:
        """Let a new worker join, and wait until this node can call it. Raises ``WorkerFailed``.

        Subscribers that replace those of ``predecessor`` wait for ``_hand_over``, unless they follow state.
        """
        await worker.wait_until_loaded()
        self._has_loaded = True
        await self._former_workers.release(worker.name)
        successors = predecessors(predecessor.subscriptions, worker.subscriptions) if predecessor else {}
        patterns = former_patterns((each.subscriptions for each in self._processes), worker.subscriptions)
        worker.send(Join(self._is_drained, is_replacement, tuple(successors), patterns))
        if predecessor is not None:
            await hand_over_state(predecessor, worker, self._network.config.grace_period_s)
        await self._wait_until_announced(worker, must_be_healthy=is_replacement)
        self._announced.add(worker)
        self._last_traceback = ""
        self._report("worker_started", worker, "is ready")

    async def _wait_until_announced(self, worker: WorkerProcess, *, must_be_healthy: bool) -> None:
        ready = await worker.wait_until_ready()
        announcing = asyncio.ensure_future(self._wait_for_agents(worker, ready, must_be_healthy=must_be_healthy))
        exiting = asyncio.ensure_future(worker.wait_until_exited())
        try:
            await asyncio.wait((announcing, exiting), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancelled(announcing)
            await cancelled(exiting)
        if worker.has_exited:
            raise WorkerFailed

    async def _wait_for_agents(self, worker: WorkerProcess, ready: Ready, *, must_be_healthy: bool) -> None:
        registry = self._network.registry

        def is_announced() -> bool:
            if registry.incarnation_of(worker.name) < ready.incarnation:  # an earlier worker had the same name
                return False
            agents = [registry.agent(agent_id) for agent_id in ready.agent_ids]
            return all(agent is not None and (agent.healthy or not must_be_healthy) for agent in agents)

        async for event in registry.watch():  # yields the present nodes first
            if event.node.node_id == worker.name and is_announced():
                return

    def _keep(self, worker: WorkerProcess, *, is_started: bool = False) -> None:
        self._workers[worker.number] = worker
        self._keepers[worker.number] = self._group.create_task(self._keep_running(worker, is_started=is_started))

    async def _keep_running(self, worker: WorkerProcess, *, is_started: bool) -> None:
        """Start a worker, and another one whenever it exits."""
        exits = 0
        while True:
            with contextlib.suppress(WorkerFailed):
                if not is_started:
                    await self._start(worker, self._temporary)
                self._note_attempt(worker)
                if self._temporary is not None:
                    async with self._replacing:
                        await self._hand_over(self._temporary, worker)
                self._group.create_task(self._replace_when_unhealthy(worker))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(worker.wait_until_exited(), STABLE_S)
                if not worker.has_exited:
                    exits = 0
                    self._incidents.end(IncidentKind.WORKER_CRASH_LOOP, source=worker.name)
                    await worker.wait_until_exited()
            if self._stop.is_set:  # a signal to the whole process group stops the workers too
                return
            self._print_traceback(worker)
            if not (self._has_loaded or self._settings.reload):
                raise ConfigurationError(worker.failure.error if worker.failure else f"a worker {worker.exit_reason}")
            if worker not in self._unhealthy:
                exits += 1
                self._report_exit(worker, exits)
                self._note_attempt(worker)
                await asyncio.sleep(backoff_s(exits))
            worker = self._spawn(worker.number)
            self._workers[worker.number] = worker
            is_started = False

    async def _replace_when_unhealthy(self, worker: WorkerProcess) -> None:
        """Start a successor, and then stop the worker. If both cannot run at once, the keeper starts the successor."""
        began = time.monotonic()
        if (unhealthy := await worker.wait_until_unhealthy()) is None:
            return
        if worker not in self._unhealthy:
            self._report_unhealthy(worker, unhealthy)
        if not unhealthy.stack:  # every new worker may exceed the memory limit with its first call
            self._early_replacements = self._early_replacements + 1 if time.monotonic() - began < STABLE_S else 0
            await asyncio.sleep(backoff_s(self._early_replacements))
        async with self._replacing:
            can_overlap = await self._can_overlap(worker)
            # Work that may finish has no time limit, and the successor's subscribers must not wait for it.
            predecessor = worker if worker is self._only_worker and not unhealthy.may_finish_work else None
            if not can_overlap:
                await self._start_temporary_subscribers(predecessor)
            else:
                successor = self._spawn(self._free_number())
                with contextlib.suppress(WorkerFailed):
                    await unless(self._stop.restart, self._start(successor, predecessor, is_replacement=True))
                if successor in self._announced:
                    await self._hand_over(predecessor, successor)
                    self._keep(successor, is_started=True)
                    worker = await self._dismiss(worker.number)
                else:
                    await self._stop_workers([successor])
        await asyncio.sleep(self._settling_s)
        await self._stop_unhealthy(worker)

    async def _stop_unhealthy(self, worker: WorkerProcess) -> None:
        """Stop a worker, but let its running work finish first if its fault allows that.

        The last worker that serves keeps taking work until it is idle, because callers would have no other.
        """
        if worker.has_exited:
            return
        while worker.may_finish_work and worker not in self._replaced[: -MAX_REPLACED_PER_WORKER * self._count]:
            has_successor = worker in self._replaced
            is_last = all(each is worker for each in self.serving)
            worker.retire(leaves_service=has_successor or not is_last, has_successor=has_successor)
            await worker.wait_for_work(RETIRE_POLL_S)
        if not worker.is_stopping:
            await self._stop_worker(worker, skips_grace_period=False)

    @property
    def _replaced(self) -> list[WorkerProcess]:
        """The unhealthy workers that have no keeper any more and are not being stopped, the oldest first."""
        kept = self._workers.values()
        return [each for each in self._processes if each in self._unhealthy and not (each in kept or each.is_stopping)]

    async def _can_overlap(self, worker: WorkerProcess) -> bool:
        """Whether a worker with another name can take over while this one runs."""
        loaded = await worker.wait_until_loaded()
        needs_name = loaded.has_fixed_ids or loaded.has_message_handlers or await self._has_journal(worker.number)
        return worker.is_serving and not (needs_name or self._settings.reload)

    async def _provide_surge_workers(self) -> None:
        """Run one extra worker while slow code blocks all others. Replacing those would restart their slow jobs."""
        while await self._blocked.wait():
            workers = self.serving
            if workers and not any(each.is_answering for each in workers) and await self._can_overlap(workers[0]):
                surge = self._spawn(self._free_number())
                with contextlib.suppress(WorkerFailed):
                    await unless(self._stop.restart, self._run_surge_worker(surge))
                self._print_traceback(surge)
                if surge.unhealthy is not None and surge.unhealthy.may_finish_work:
                    self._report_unhealthy(surge, surge.unhealthy)
                    self._group.create_task(self._stop_unhealthy(surge))
                else:
                    await self._stop_worker(surge, skips_grace_period=False)
            self._blocked.clear()

    async def _run_surge_worker(self, surge: WorkerProcess) -> None:
        await self._start(surge)
        while surge.is_serving and surge.unhealthy is None:
            if surge.is_answering and any(each.is_answering for each in self.serving if each is not surge):
                surge.send(Stop(skips_grace_period=False, only_if_idle=True))
            await asyncio.sleep(SURGE_POLL_S)

    def _free_number(self) -> int:
        used = {*self._workers, *(worker.number for worker in self._processes)}
        return next(number for number in count(1) if number not in used)

    def _note_attempt(self, worker: WorkerProcess) -> None:
        self._tried.add(worker.number)
        if len(self._tried) >= self._count:
            self._first_round.set()
            node_of(self._network).initial_sync.awaits_workers = False
        if len(self.serving) >= self._count:
            self._all_started.set()
        self._group.create_task(self._release_callers())

    async def _release_callers(self) -> None:
        """Callers stop waiting once they know the successors of all old or unhealthy workers, or those have failed."""
        await asyncio.sleep(self._settling_s)
        async with self._replacing:
            if not self._stop.restart.is_set() and self._unhealthy.isdisjoint(self._workers.values()):
                self._echo.metadata.pop(RELOADING_KEY, None)
        self._former_workers.workers_changed.set()

    async def _retire(self, numbers: Iterable[int]) -> None:
        """Stop the workers with these numbers, and do not restart them."""
        retired = [await self._dismiss(number) for number in list(numbers)]
        stop = self._stop_for_reload if self._settings.reload else partial(self._stop_worker, skips_grace_period=False)
        await asyncio.gather(*(stop(worker) for worker in retired if not worker.has_exited))

    async def _stop_for_reload(self, worker: WorkerProcess) -> None:
        worker.request_stop()
        await asyncio.sleep(RELOAD_GRACE_S)
        worker.request_stop(skips_grace_period=True)
        await worker.wait_for_quick_exit(node_of(self._network).plane.runtime.with_min_wait(RELOAD_STEP_S))
        await self._await_exit(worker, 0, "delayed the reload: killed")
        # Until the mesh has removed a killed worker, it takes the successor's traffic for a sign of the old one's life.
        table = self._network.registry.table
        if listed := table.nodes.get(worker.name):
            await table.wait_at_most(lambda: listed.status is NodeStatus.DISCONNECTED, REMOVAL_S, "")

    async def _dismiss(self, number: int) -> WorkerProcess:
        """End the keeper of a number. Returns its worker, which may still run."""
        await cancelled(self._keepers.pop(number))
        self._incidents.end(IncidentKind.WORKER_CRASH_LOOP, source=self._workers[number].name)
        return self._workers.pop(number)

    async def _stop_workers(self, workers: Iterable[WorkerProcess], *, skips_grace_period: bool = False) -> None:
        running = [worker for worker in workers if not worker.has_exited]
        await asyncio.gather(*(self._stop_worker(each, skips_grace_period=skips_grace_period) for each in running))

    async def _stop_worker(self, worker: WorkerProcess, *, skips_grace_period: bool) -> None:
        worker.request_stop(skips_grace_period=skips_grace_period)
        has_grace = worker.ready is not None and not skips_grace_period
        timeout_s = self._network.config.grace_period_s + KILL_MARGIN_S if has_grace else HURRIED_STOP_S
        await self._await_exit(worker, timeout_s, f"did not stop within {timeout_s:g} s: killed")

    async def _await_exit(self, worker: WorkerProcess, timeout_s: float, kill_reason: str) -> None:
        if await worker.kill_after(timeout_s):
            self._report("worker_stopped", worker, kill_reason, logging.WARNING, reason=kill_reason)
        elif worker.ready is not None and worker.has_failed:
            reason = worker.exit_reason
            self._report("worker_stopped", worker, f"did not stop cleanly: it {reason}", logging.WARNING, reason=reason)
        elif worker.ready is not None:
            self._report("worker_stopped", worker, "has stopped")

    # -- new code ------------------------------------------------------------------------------------------------------

    async def _restart(self) -> None:
        """Replace all workers. If the new code does not start, the remaining old workers stay."""
        has_fixed_ids = any(each.loaded is not None and each.loaded.has_fixed_ids for each in self._workers.values())
        is_rolling = not (self._settings.reload or has_fixed_ids)
        if not self._settings.reload:
            self._log.event(Report("workers_restarting", ["restarting the workers"]))
        if await (self._replace_one_by_one() if is_rolling else self._replace_all()):
            await self._stop_workers(self._replaced)  # They run the old code too.
            self._incidents.end(IncidentKind.WORKER_RESTART_FAILED, source=self._network.node_id)
            if is_rolling:
                self._log.event(Report("workers_restarted", ["all workers have been replaced"]))

    async def _replace_one_by_one(self) -> bool:
        """Start each new worker before an old one stops. Returns whether all were replaced."""
        keeps_last_name = False
        for number in sorted(self._workers):
            loaded = self._workers[number].loaded
            if not await self._replace(number):
                return False
            keeps_last_name = (loaded is not None and loaded.has_message_handlers) or await self._has_journal(number)
        # One name is now unused. If messages may wait for it, the worker with the extra number makes room for it.
        extra = self._count + 1
        return await self._replace(extra) if keeps_last_name and extra in self._workers else True

    async def _has_journal(self, number: int) -> bool:
        keystore = keystore_of(self._network.config.with_changes(mesh=self._network.info().mesh))
        return f"{self._prefix}{number}" in await asyncio.to_thread(keystore.journals)

    async def _replace(self, number: int) -> bool:
        """Returns False if the new worker has failed, or another restart has been requested while it started."""
        worker = self._spawn(self._free_number())
        predecessor = self._temporary or self._only_worker
        try:
            await unless(self._stop.restart, self._start(worker, predecessor, is_replacement=True))
        except WorkerFailed:
            self._report_failed_restart(worker)
            return False
        if worker not in self._announced:
            await self._stop_workers([worker])
            return False
        await asyncio.gather(asyncio.sleep(self._settling_s), self._hand_over(predecessor, worker))
        if not worker.is_serving:
            self._report_failed_restart(worker)
            return False
        self._keep(worker, is_started=True)
        await self._retire([number])
        return True

    async def _replace_all(self) -> bool:
        """Import the new code, stop the old workers, and only then start the new ones, under the same names."""
        self._echo.metadata[RELOADING_KEY] = self._prefix  # callers on all nodes wait for the new workers
        workers = [self._spawn(number) for number in range(1, self._count + 1)]
        for worker in workers:
            try:
                is_loaded = await unless(self._stop.restart, worker.wait_until_loaded()) is not None
            except WorkerFailed:
                self._report_failed_restart(worker)
                is_loaded = False
            if not is_loaded:
                await self._stop_workers(workers)
                return False
        await self._start_temporary_subscribers(self._only_worker)
        await self._retire(self._workers)
        for worker in workers:
            self._keep(worker)
        await unless(self._stop.restart, self._wait_until_known(workers))
        return True

    @property
    def _only_worker(self) -> WorkerProcess | None:
        """The worker that hands over its subscriptions. Several workers have no common order of events to keep."""
        workers = [each for each in self._workers.values() if each.is_serving and each.is_answering]
        return workers[0] if workers and self._count == 1 else None

    async def _start_temporary_subscribers(self, old: WorkerProcess | None) -> None:
        if self._temporary is None and old is not None and old.subscriptions:
            self._temporary = TemporarySubscribers(self._network, old.subscriptions)
            await self._temporary.start()
            await self._hand_over(old, self._temporary)

    async def _hand_over(self, old: Subscribers | None, new: Subscribers) -> None:
        if old is not None:
            timeout_s = RELOAD_GRACE_S if self._settings.reload else self._network.config.grace_period_s
            await hand_over(old, new, self._settling_s, timeout_s)
        if self._temporary is not None and old is self._temporary and new.is_serving:
            await self._temporary.close()
            self._temporary = None

    async def _wait_until_known(self, workers: Iterable[WorkerProcess]) -> None:
        for worker in workers:
            with contextlib.suppress(WorkerFailed):
                await self._wait_until_announced(worker, must_be_healthy=False)

    # -- the log -------------------------------------------------------------------------------------------------------

    def _report(self, event: str, worker: WorkerProcess, text: str, level: int = logging.INFO, **more: object) -> None:
        fields = {"node_id": worker.name, "pid": worker.pid, **more}
        self._log.event(Report(event, [f"{worker.name} (pid {worker.pid}) {text}"], fields), level)

    def _report_unhealthy(self, worker: WorkerProcess, unhealthy: Unhealthy) -> None:
        self._unhealthy.add(worker)
        is_last = not any(each.is_answering and each not in self._unhealthy for each in self.serving)
        if is_last and worker in self._workers.values() and not self._stop.is_set:
            self._echo.metadata[RELOADING_KEY] = self._prefix  # Callers wait for the successor.
        text = f"{unhealthy.reason}; replacing it"
        self._report("worker_unhealthy", worker, text, logging.ERROR, reason=unhealthy.reason, stack=unhealthy.stack)
        if unhealthy.stack:
            print_error(*unhealthy.stack.splitlines())

    def _report_exit(self, worker: WorkerProcess, exits: int) -> None:
        reason = worker.exit_reason
        delay_s = backoff_s(exits)
        text = f"{reason}; restarting it in {delay_s:g} s"
        self._report("worker_exited", worker, text, logging.ERROR, reason=reason, restart_in_s=delay_s)
        if exits >= CRASH_LOOP_EXITS:
            self._incidents.begin(
                IncidentKind.WORKER_CRASH_LOOP,
                source=worker.name,
                reason=(
                    f"the worker {worker.name} is in a crash loop, with {exits} exits in a row. The last process "
                    f"{reason}. See the log of {self._network.node_id}"
                ),
            )

    def _report_failed_restart(self, worker: WorkerProcess) -> None:
        self._last_traceback = ""
        self._print_traceback(worker)
        source = self._network.node_id
        remedy = "Fix the code" if self._settings.reload else "Fix the code, and send SIGHUP again"
        reason = f"the old workers keep running, because a new worker {worker.exit_reason}. {remedy}"
        self._incidents.end(IncidentKind.WORKER_RESTART_FAILED, source=source)  # so that each failure is logged
        self._incidents.begin(IncidentKind.WORKER_RESTART_FAILED, source=source, reason=reason)

    def _print_traceback(self, worker: WorkerProcess) -> None:
        """All workers usually fail in the same way, and again after each backoff: print that only once."""
        traceback = "" if worker.failure is None else worker.failure.traceback
        if traceback and traceback != self._last_traceback:
            self._last_traceback = traceback
            print_error(*traceback.split("\n"))

    # -- Drainable -----------------------------------------------------------------------------------------------------

    @property
    def unfinished(self) -> int:
        """The number of workers that have not finished their work."""
        return sum(1 for worker in self._processes if worker.ready is not None and not worker.is_drained)

    def drain(self) -> None:
        self._set_drained(is_on=True)

    def resume(self) -> None:
        self._set_drained(is_on=False)

    def _set_drained(self, *, is_on: bool) -> None:
        self._is_drained = is_on
        for worker in self._processes:
            worker.set_drained(is_on=is_on)

    def nodes_changed(self) -> None:
        """The exits of workers are known from their processes."""

    def begin_shutdown(self, grace_s: float) -> None:
        """Each worker has its own grace period."""

    async def leave(self, timeout_s: float) -> None:
        """``close`` has stopped the workers before the node leaves."""
