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
from zmesh.base.model import STARTING_KEY
from zmesh.coordinator.coordination import add_drainable
from zmesh.node.network import node_of
from zmesh.registry.agent_index import RELOADING_KEY
from zmesh.tools.framework.console import Report, print_error
from zmesh.tools.framework.options import NodeSettings
from zmesh.tools.framework.terminal import StopRequest, cancel_and_wait
from zmesh.tools.hash_seed import seed_of
from zmesh.tools.installed_version import describe_installed_mismatch
from zmesh.tools.node_lifecycle import STOP_TIMEOUT_S
from zmesh.tools.node_log import NodeLog
from zmesh.tools.shutdown_watchdog import STOP_MARGIN_S
from zmesh.tools.workers.channel import Join, Load, Ready, Unhealthy
from zmesh.tools.workers.handover import Subscribers, former_patterns, hand_over_state, match_subscribers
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
DISCONNECT_TIMEOUT_S: Final = 1.5


class WorkerPool:
    """The worker processes that have not exited. The ``Supervisor`` decides when each one starts and stops.

    ``spawn`` forks a worker, which imports the user's code. ``start`` then lets it join the mesh, and returns when this
    node can call it. Each worker has a number, which is part of its name.

    The pool is a ``Drainable``: when its node enters maintenance mode, so do all workers.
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
        """Create an empty pool.

        ``echo`` is the node's built-in agent. Its metadata tells callers on all nodes when to wait for new workers.
        If the node shows a prompt, ``prompt`` is the socket on which the workers' debuggers ask it for lines.
        """
        self._network = network
        self._echo_agent = echo
        self._directory = WorkingDirectory.find()
        self._settings = settings
        self._log = log
        self._stop = stop
        self._has_prompt = prompt is not None
        self.name_prefix = worker_prefix(network.node_id)
        # All workers of a mesh need the same hash seed to replay jobs, so it is derived from a key that they all know.
        hash_seed = seed_of(node_of(network).home.identity.gate_public)
        self._fork_server = ForkServer(hash_seed, prompt)
        # All workers that have not exited, each with the task that watches it.
        self.processes: dict[WorkerProcess, asyncio.Task[None]] = {}
        # The supervisor restarts these workers when they exit.
        self.latest_by_number: dict[int, WorkerProcess] = {}
        # This is set when slow code blocks a worker's event loop. If all are blocked, the supervisor may add a worker.
        self.worker_blocked = asyncio.Event()
        # The workers for which ``start`` has succeeded.
        self.started: set[WorkerProcess] = set()
        # The workers that were reported as unhealthy.
        self.unhealthy: WeakSet[WorkerProcess] = WeakSet()
        self.has_ever_loaded_code = False
        self.last_traceback = ""
        # Registering returns whether the node is already being drained.
        self._in_maintenance = add_drainable(network.coordinator, self)

    @property
    def serving(self) -> list[WorkerProcess]:
        """The started workers that still take new work."""
        return [worker for worker in self.processes if worker.is_serving and worker in self.started]

    @property
    def outgoing_workers(self) -> list[WorkerProcess]:
        """The unhealthy workers that have a successor and are not being stopped, the oldest first."""
        unhealthy = [worker for worker in self.processes if worker in self.unhealthy]
        return [
            worker for worker in unhealthy if worker not in self.latest_by_number.values() and not worker.is_stopping
        ]

    def free_number(self) -> int:
        used = {*self.latest_by_number, *(worker.number for worker in self.processes)}
        return next(number for number in count(1) if number not in used)

    # -- starting ------------------------------------------------------------------------------------------------------

    def spawn(self, number: int) -> WorkerProcess:
        """Fork a worker, which imports the user's code and then waits for ``start``."""
        name = f"{self.name_prefix}{number}"
        settings = worker_settings(self._network, self._settings, name)
        _, _, label = name.partition("/")
        load = Load(settings, label, self._has_prompt, self._directory)
        worker = WorkerProcess(number, name, load)
        self.processes[worker] = asyncio.ensure_future(self._watch(worker))
        self._announce_startup()
        return worker

    def describe_mismatch(self) -> str:
        """Explain that no worker can start, because another version of zmesh is installed by now. Otherwise ""."""
        return describe_installed_mismatch("a new worker", self._network.node_id)

    def _announce_startup(self) -> None:
        """Tell other nodes whether a worker is starting while none serves, so that their errors can say so."""
        if self._stop.is_set or not self._network.is_joined:
            return
        metadata = self._echo_agent.metadata
        if not self.serving and STARTING_KEY not in metadata:
            metadata[STARTING_KEY] = ""
        elif self.serving and STARTING_KEY in metadata:
            del metadata[STARTING_KEY]

    async def _watch(self, worker: WorkerProcess) -> None:
        monitor = HangMonitor(self._network, worker, self.worker_blocked.set)
        monitoring = asyncio.ensure_future(monitor.run(self.report_unhealthy))
        try:
            mismatch = self.describe_mismatch()
            if mismatch:
                worker.refuse_start(mismatch)
            else:
                await worker.watch(self._fork_server)
        finally:
            monitoring.cancel()
            del self.processes[worker]
            self.started.discard(worker)
            self._announce_startup()

    async def start(
        self,
        worker: WorkerProcess,
        old_subscribers: Subscribers | None = None,
        *,
        replaces_running_worker: bool = False,
    ) -> None:
        """Let a spawned worker join the mesh, and wait until this node can call it. Raises ``WorkerFailed``.

        The worker is to take over the subscriptions of ``old_subscribers``. The caller must complete that with
        ``hand_over``. A worker that replaces a running one must also pass its health checks.
        """
        await worker.wait_until_loaded()
        self.has_ever_loaded_code = True
        worker.send(self._join_order(worker, old_subscribers, replaces_running_worker=replaces_running_worker))
        if old_subscribers is not None:
            # Subscribers that cache values move at once, because calls and health checks may need those values.
            await hand_over_state(old_subscribers, worker, self._network.config.grace_period_s)
        await self.wait_until_registered(worker, must_be_healthy=replaces_running_worker)
        self.started.add(worker)
        self._announce_startup()
        self.last_traceback = ""
        self.report("worker_started", worker, "is ready")

    def _join_order(
        self, worker: WorkerProcess, old_subscribers: Subscribers | None, *, replaces_running_worker: bool
    ) -> Join:
        old_name_by_new = (
            match_subscribers(old_subscribers.subscriptions, worker.subscriptions) if old_subscribers else {}
        )
        running_subscriptions = (other.subscriptions for other in self.processes)
        return Join(
            is_drained=self._in_maintenance,
            is_replacement=replaces_running_worker,
            successors=tuple(old_name_by_new),
            former_patterns=former_patterns(running_subscriptions, worker.subscriptions),
        )

    async def wait_until_registered(self, worker: WorkerProcess, *, must_be_healthy: bool) -> None:
        """Wait until this node's registry lists the worker's agents. Raises ``WorkerFailed`` if the worker exits."""
        ready = await worker.wait_until_ready()
        registering = asyncio.ensure_future(self._wait_for_agents(worker, ready, must_be_healthy=must_be_healthy))
        exiting = asyncio.ensure_future(worker.wait_until_exited())
        try:
            await asyncio.wait((registering, exiting), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(registering)
            await cancel_and_wait(exiting)
        if worker.has_exited:
            raise WorkerFailed

    async def _wait_for_agents(self, worker: WorkerProcess, ready: Ready, *, must_be_healthy: bool) -> None:
        registry = self._network.registry

        def is_registered() -> bool:
            # The registry may still list an earlier worker of the same name.
            if registry.incarnation_of(worker.name) < ready.incarnation:
                return False
            agents = [registry.agent(agent_id) for agent_id in ready.agent_ids]
            return all(agent is not None and (agent.healthy or not must_be_healthy) for agent in agents)

        # The watch begins with the nodes that are already present.
        async for event in registry.watch():
            if event.node.node_id == worker.name and is_registered():
                return

    # -- stopping ------------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Stop all workers. They get the grace period, unless a second signal ends it."""
        await node_of(self._network).durable.begin_shutdown()
        await self._stop.unless_hurried(self.stop_workers(self.processes))
        await self.stop_workers(self.processes, skips_grace_period=True)
        for watching in list(self.processes.values()):
            await cancel_and_wait(watching)
        await self._fork_server.close()

    async def stop_for_reload(self, worker: WorkerProcess) -> None:
        """Stop a worker quickly for ``--reload``: first gracefully, then without the grace period, then by force."""
        worker.request_stop()
        await asyncio.sleep(RELOAD_GRACE_S)
        worker.request_stop(skips_grace_period=True)
        await worker.wait_for_quick_exit(node_of(self._network).plane.runtime.with_min_wait(RELOAD_STEP_S))
        await self._wait_or_kill(worker, timeout_s=0, kill_reason="delayed the reload: killed")
        await self._wait_until_disconnected(worker)

    async def _wait_until_disconnected(self, worker: WorkerProcess) -> None:
        """Wait for the mesh to notice a worker's exit. Until then, it would confuse a new worker with this one."""
        table = self._network.registry.table
        if listed := table.nodes.get(worker.name):
            await table.wait_at_most(
                lambda: listed.status is NodeStatus.DISCONNECTED, DISCONNECT_TIMEOUT_S, error_text=""
            )

    async def stop_workers(self, workers: Iterable[WorkerProcess], *, skips_grace_period: bool = False) -> None:
        running = [worker for worker in workers if not worker.has_exited]
        await asyncio.gather(*(self.stop_worker(worker, skips_grace_period=skips_grace_period) for worker in running))

    async def stop_worker(self, worker: WorkerProcess, *, skips_grace_period: bool = False) -> None:
        worker.request_stop(skips_grace_period=skips_grace_period)
        has_grace = worker.has_run_startup_code and not skips_grace_period
        timeout_s = self._network.config.grace_period_s + KILL_MARGIN_S if has_grace else HURRIED_STOP_S
        await self._wait_or_kill(worker, timeout_s, f"did not stop within {timeout_s:g} s: killed")

    async def _wait_or_kill(self, worker: WorkerProcess, timeout_s: float, kill_reason: str) -> None:
        """Wait for a worker's exit, kill it after ``timeout_s``, and log the outcome."""
        if await worker.kill_after(timeout_s):
            self.report("worker_stopped", worker, kill_reason, logging.WARNING, reason=kill_reason)
        elif worker.has_run_startup_code and worker.has_failed:
            reason = worker.exit_reason
            self.report("worker_stopped", worker, f"did not stop cleanly: it {reason}", logging.WARNING, reason=reason)
        elif worker.has_run_startup_code:
            self.report("worker_stopped", worker, "has stopped")

    # -- the log -------------------------------------------------------------------------------------------------------

    def report(self, event: str, worker: WorkerProcess, text: str, level: int = logging.INFO, **more: object) -> None:
        fields = {"node_id": worker.name, "pid": worker.pid, **more}
        self._log.event(Report(event, [f"{worker.name} (pid {worker.pid}) {text}"], fields), level)

    def report_unhealthy(self, worker: WorkerProcess, unhealthy: Unhealthy) -> None:
        """Mark and log a worker as unhealthy. If no healthy one is left, make callers wait for its successor."""
        self.unhealthy.add(worker)
        has_healthy_worker = any(other.is_loop_responsive and other not in self.unhealthy for other in self.serving)
        will_be_replaced = worker in self.latest_by_number.values() and not self._stop.is_set
        if will_be_replaced and not has_healthy_worker:
            self._echo_agent.metadata[RELOADING_KEY] = self.name_prefix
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
        return sum(1 for worker in self.processes if worker.has_run_startup_code and not worker.has_drained)

    def drain(self) -> None:
        self._set_maintenance(is_on=True)

    def resume(self) -> None:
        self._set_maintenance(is_on=False)

    def _set_maintenance(self, *, is_on: bool) -> None:
        self._in_maintenance = is_on
        for worker in self.processes:
            worker.set_maintenance(is_on=is_on)

    def nodes_changed(self) -> None:
        """Do nothing, because the pool learns of exits from the processes themselves."""

    def begin_shutdown(self, grace_s: float) -> None:
        """Do nothing, because each worker has its own grace period."""

    async def leave(self, timeout_s: float) -> None:
        """Do nothing, because ``close`` has stopped the workers before the node leaves."""
