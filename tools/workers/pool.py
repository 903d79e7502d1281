"""``WorkerPool``: starts and stops the worker processes of one supervisor."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable
from itertools import count
from typing import Final
from weakref import WeakSet

from zmesh import Agent, AgentNetwork, NodeStatus
from zmesh.coordinator.coordination import add_drainable
from zmesh.node.network import node_of
from zmesh.registry.agent_index import RELOADING_KEY
from zmesh.tools.framework.console import Report, print_error
from zmesh.tools.framework.options import NodeSettings
from zmesh.tools.framework.terminal import StopRequest, cancelled
from zmesh.tools.hash_seed import seed_of
from zmesh.tools.node_lifecycle import STOP_TIMEOUT_S
from zmesh.tools.node_log import NodeLog
from zmesh.tools.shutdown_watchdog import STOP_MARGIN_S
from zmesh.tools.workers.channel import Join, Load, Ready, Unhealthy
from zmesh.tools.workers.former_workers import FormerWorkers
from zmesh.tools.workers.handover import Subscribers, former_patterns, hand_over_state, predecessors
from zmesh.tools.workers.monitor import HangMonitor
from zmesh.tools.workers.names import worker_prefix, worker_settings
from zmesh.tools.workers.process import ForkServer, WorkerFailed, WorkerProcess
from zmesh.tools.workers.reloader import WorkingDirectory

# A worker is killed this long after its grace period. Before that, its own watchdog reports where it hangs.
KILL_MARGIN_S: Final = STOP_MARGIN_S + 2.0
# How long a worker without a grace period may take to stop.
HURRIED_STOP_S: Final = STOP_TIMEOUT_S
# The grace period during a reload. It covers short calls, including those on their way to the old worker.
RELOAD_GRACE_S: Final = 0.3
# The old worker then gets this long to hand over its jobs, and again to exit. The new code should serve within 2 s.
RELOAD_STEP_S: Final = 0.5
# How long a reload waits for the mesh to notice that a worker was killed.
REMOVAL_S: Final = 1.5


class WorkerPool:
    """The worker processes that have not exited. The ``Supervisor`` decides when each one starts and stops.

    A worker is *spawned*, imports the user's code, and is then *started*: it joins the mesh, and serves once this node
    knows its agents. The pool is a ``Drainable``, so that draining its node drains all workers.
    """

    def __init__(
        self,
        network: AgentNetwork,
        echo: Agent,
        settings: NodeSettings,
        log: NodeLog,
        stop: StopRequest,
        former_workers: FormerWorkers,
        *,
        prompt: socket.socket | None,
    ) -> None:
        """Create an empty pool.

        ``echo`` is the node's built-in agent. Its metadata tells callers on all nodes when to wait for new workers.
        If the node shows a prompt, ``prompt`` is the socket on which the workers' debuggers ask it for lines.
        """
        self._network = network
        self._echo = echo
        self._directory = WorkingDirectory.find()
        self._settings = settings
        self._log = log
        self._stop = stop
        self._has_prompt = prompt is not None
        self._former_workers = former_workers
        self.prefix = worker_prefix(network.node_id)
        # All workers of a mesh need the same hash seed to replay jobs, so it is derived from a key that they all know.
        self._fork_server = ForkServer(seed_of(node_of(network).home.identity.gate_public), prompt)
        # All workers that have not exited, each with the task that watches it.
        self.processes: dict[WorkerProcess, asyncio.Task[None]] = {}
        # The latest worker of each number. The supervisor restarts these when they exit.
        self.current: dict[int, WorkerProcess] = {}
        # This is set when code that may still succeed blocks a worker. If all are blocked, the supervisor may add one.
        self.blocked = asyncio.Event()
        # The workers whose agents this node knows.
        self.announced: set[WorkerProcess] = set()
        # The workers that were reported as unhealthy.
        self.unhealthy: WeakSet[WorkerProcess] = WeakSet()
        # Whether any worker has ever imported the user's code successfully.
        self.has_loaded = False
        self.last_traceback = ""
        # Registering returns whether the node is already being drained.
        self._is_drained = add_drainable(network.coordinator, self)

    @property
    def serving(self) -> list[WorkerProcess]:
        return [worker for worker in self.processes if worker.is_serving and worker in self.announced]

    @property
    def replaced(self) -> list[WorkerProcess]:
        """The unhealthy workers that have a successor and are not being stopped, the oldest first."""
        unhealthy = [worker for worker in self.processes if worker in self.unhealthy]
        return [worker for worker in unhealthy if worker not in self.current.values() and not worker.is_stopping]

    def free_number(self) -> int:
        used = {*self.current, *(worker.number for worker in self.processes)}
        return next(number for number in count(1) if number not in used)

    # -- starting ------------------------------------------------------------------------------------------------------

    def spawn(self, number: int) -> WorkerProcess:
        """Fork a worker, which imports the user's code and then waits for ``start``."""
        name = f"{self.prefix}{number}"
        settings = worker_settings(self._network, self._settings, name)
        _, _, label = name.partition("/")
        load = Load(settings, label, self._has_prompt, self._directory)
        worker = WorkerProcess(number, name, load)
        self.processes[worker] = asyncio.ensure_future(self._watch(worker))
        return worker

    async def _watch(self, worker: WorkerProcess) -> None:
        monitor = HangMonitor(self._network, worker, self.blocked.set)
        monitoring = asyncio.ensure_future(monitor.run(self.report_unhealthy))
        try:
            await worker.watch(self._fork_server)
        finally:
            monitoring.cancel()
            del self.processes[worker]
            self.announced.discard(worker)
            self._former_workers.workers_changed.set()

    async def start(
        self, worker: WorkerProcess, predecessor: Subscribers | None = None, *, is_replacement: bool = False
    ) -> None:
        """Let a new worker join, and wait until this node can call it. Raises ``WorkerFailed``.

        ``predecessor`` has the subscribers that the new worker replaces. Their replacements handle no events until the
        caller runs ``hand_over`` (``handover.py``). Subscribers with ``last_values`` or ``newest`` are the exception:
        they are handed over here, because the new worker's calls and health checks may need their values.
        """
        await worker.wait_until_loaded()
        self.has_loaded = True
        # A process may be running under this name, to deliver a former worker's durable messages. Stop it.
        await self._former_workers.release(worker.name)
        # Tell the worker which of its subscribers replace old ones, and the patterns that their queue groups had.
        old_name_by_new = predecessors(predecessor.subscriptions, worker.subscriptions) if predecessor else {}
        patterns = former_patterns((other.subscriptions for other in self.processes), worker.subscriptions)
        worker.send(Join(self._is_drained, is_replacement, tuple(old_name_by_new), patterns))
        if predecessor is not None:
            await hand_over_state(predecessor, worker, self._network.config.grace_period_s)
        await self.wait_until_announced(worker, must_be_healthy=is_replacement)
        self.announced.add(worker)
        self.last_traceback = ""
        self.report("worker_started", worker, "is ready")

    async def wait_until_announced(self, worker: WorkerProcess, *, must_be_healthy: bool) -> None:
        """Wait until this node's registry lists the worker's agents. Raises ``WorkerFailed`` if the worker exits."""
        ready = await worker.wait_until_ready()
        announcing = asyncio.ensure_future(self._wait_for_agents(worker, ready, must_be_healthy=must_be_healthy))
        exiting = asyncio.ensure_future(worker.wait_until_exited())
        try:
            await asyncio.wait((announcing, exiting), return_when=asyncio.FIRST_COMPLETED)
        finally:
            # ``cancelled`` cancels a task, and waits for its end.
            await cancelled(announcing)
            await cancelled(exiting)
        if worker.has_exited:
            raise WorkerFailed

    async def _wait_for_agents(self, worker: WorkerProcess, ready: Ready, *, must_be_healthy: bool) -> None:
        registry = self._network.registry

        def is_announced() -> bool:
            # The registry may still list an earlier worker of the same name.
            if registry.incarnation_of(worker.name) < ready.incarnation:
                return False
            agents = [registry.agent(agent_id) for agent_id in ready.agent_ids]
            return all(agent is not None and (agent.healthy or not must_be_healthy) for agent in agents)

        # The watch begins with the nodes that are already present.
        async for event in registry.watch():
            if event.node.node_id == worker.name and is_announced():
                return

    # -- stopping ------------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Stop all workers. They get the grace period, unless a second signal ends it."""
        await node_of(self._network).durable.begin_shutdown()
        await self._stop.unless_hurried(self.stop_workers(self.processes))
        await self.stop_workers(self.processes, skips_grace_period=True)
        for watching in list(self.processes.values()):
            await cancelled(watching)
        await self._fork_server.close()

    async def stop_for_reload(self, worker: WorkerProcess) -> None:
        """Stop a worker quickly for ``--reload``: first gracefully, then without the grace period, then by force."""
        worker.request_stop()
        await asyncio.sleep(RELOAD_GRACE_S)
        worker.request_stop(skips_grace_period=True)
        await worker.wait_for_quick_exit(node_of(self._network).plane.runtime.with_min_wait(RELOAD_STEP_S))
        await self._await_exit(worker, timeout_s=0, kill_reason="delayed the reload: killed")
        # Until the mesh has removed a killed worker, it would mistake the successor's traffic for the old worker's.
        table = self._network.registry.table
        if listed := table.nodes.get(worker.name):
            await table.wait_at_most(lambda: listed.status is NodeStatus.DISCONNECTED, REMOVAL_S, "")

    async def stop_workers(self, workers: Iterable[WorkerProcess], *, skips_grace_period: bool = False) -> None:
        running = [worker for worker in workers if not worker.has_exited]
        await asyncio.gather(*(self.stop_worker(worker, skips_grace_period=skips_grace_period) for worker in running))

    async def stop_worker(self, worker: WorkerProcess, *, skips_grace_period: bool = False) -> None:
        worker.request_stop(skips_grace_period=skips_grace_period)
        has_grace = worker.ready is not None and not skips_grace_period
        timeout_s = self._network.config.grace_period_s + KILL_MARGIN_S if has_grace else HURRIED_STOP_S
        await self._await_exit(worker, timeout_s, f"did not stop within {timeout_s:g} s: killed")

    async def _await_exit(self, worker: WorkerProcess, timeout_s: float, kill_reason: str) -> None:
        """Wait for a worker's exit, kill it after ``timeout_s``, and log the outcome."""
        if await worker.kill_after(timeout_s):
            self.report("worker_stopped", worker, kill_reason, logging.WARNING, reason=kill_reason)
        elif worker.ready is not None and worker.has_failed:
            reason = worker.exit_reason
            self.report("worker_stopped", worker, f"did not stop cleanly: it {reason}", logging.WARNING, reason=reason)
        elif worker.ready is not None:
            self.report("worker_stopped", worker, "has stopped")

    # -- the log -------------------------------------------------------------------------------------------------------

    def report(self, event: str, worker: WorkerProcess, text: str, level: int = logging.INFO, **more: object) -> None:
        fields = {"node_id": worker.name, "pid": worker.pid, **more}
        self._log.event(Report(event, [f"{worker.name} (pid {worker.pid}) {text}"], fields), level)

    def report_unhealthy(self, worker: WorkerProcess, unhealthy: Unhealthy) -> None:
        """Mark and log a worker as unhealthy. If no healthy one is left, make callers wait for its successor."""
        self.unhealthy.add(worker)
        has_healthy_worker = any(other.is_answering and other not in self.unhealthy for other in self.serving)
        will_be_replaced = worker in self.current.values() and not self._stop.is_set
        if will_be_replaced and not has_healthy_worker:
            self._echo.metadata[RELOADING_KEY] = self.prefix
        text = f"{unhealthy.reason}; replacing it"
        self.report("worker_unhealthy", worker, text, logging.ERROR, reason=unhealthy.reason, stack=unhealthy.stack)
        if unhealthy.stack:
            print_error(*unhealthy.stack.splitlines())

    def print_traceback(self, worker: WorkerProcess) -> None:
        """Print a worker's traceback, unless it repeats the last one: all workers usually fail in the same way."""
        traceback = "" if worker.failure is None else worker.failure.traceback
        if traceback and traceback != self.last_traceback:
            self.last_traceback = traceback
            print_error(*traceback.split("\n"))

    # -- Drainable -----------------------------------------------------------------------------------------------------

    @property
    def unfinished(self) -> int:
        """The number of workers that have not finished their work."""
        return sum(1 for worker in self.processes if worker.ready is not None and not worker.is_drained)

    def drain(self) -> None:
        self._set_drained(is_on=True)

    def resume(self) -> None:
        self._set_drained(is_on=False)

    def _set_drained(self, *, is_on: bool) -> None:
        self._is_drained = is_on
        for worker in self.processes:
            worker.set_drained(is_on=is_on)

    def nodes_changed(self) -> None:
        """Do nothing, because the pool learns of exits from the processes themselves."""

    def begin_shutdown(self, grace_s: float) -> None:
        """Do nothing, because each worker has its own grace period."""

    async def leave(self, timeout_s: float) -> None:
        """Do nothing, because ``close`` has stopped the workers before the node leaves."""
