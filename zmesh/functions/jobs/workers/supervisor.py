"""``WorkerSupervisor``: keeps a worker for each durable function that this node serves, unless the node is drained."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from itertools import count
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.logs import escape_logs
from zmesh.base.process.tasks import Tasks
from zmesh.coordinator.coordination import add_drainable, processes_of
from zmesh.errors import NetworkError, NotJoined, PeerLost
from zmesh.functions.jobs.children import StoreOf
from zmesh.functions.jobs.dispatch.messages import DispatchChannel
from zmesh.functions.jobs.replay.attempt import STEP_GRACE_S, WorkerContext
from zmesh.functions.jobs.replay.timing.deadlines import ClockWatcher
from zmesh.functions.jobs.retry import StalledWrites
from zmesh.functions.jobs.settings import JobSettings
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.workers.registrations import incident_source
from zmesh.functions.jobs.workers.worker import SharedByWorkers, Worker
from zmesh.functions.server import DEFAULT_THREADS, FunctionServer
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.rpc.slots import Slots
from zmesh.node_interface import NodeParts

logger = logging.getLogger("zmesh.jobs")
# How long cancelled jobs may clean up before their node leaves.
CLEANUP_S: Final = 1.0
# That time is split into this many waits, because cancelling thousands of jobs blocks the event loop a few times.
CLEANUP_WAITS: Final = 10


class WorkerSupervisor:
    """Starts, restarts and stops the job workers of one node.

    Each served durable function has an agent, and gets one ``Worker`` for as long as that agent exists. A worker that
    fails is replaced. The supervisor is a ``Drainable``: when the node is drained or leaves, ``Coordination`` has it
    hand all jobs over to other nodes.
    """

    def __init__(self, node: NodeParts, store_of: StoreOf) -> None:
        self._node = node
        self._runtime = node.plane.runtime
        self._processes = processes_of(node.coordination)
        # These tasks are separate from the node's, because leaving must not wait for a job that hangs.
        self._tasks = Tasks(self._runtime.incidents)

        # The key is the id of the function's agent. There are no workers or tasks while the node is drained.
        self._contexts: dict[int, WorkerContext] = {}
        self._worker_tasks: dict[int, asyncio.Task[None]] = {}
        self._workers: dict[int, Worker] = {}

        # The workers that are stopping, each with the task that hands its jobs over.
        self._hand_overs: dict[Worker, asyncio.Task[None]] = {}
        self._worker_numbers = count(1)
        channel = DispatchChannel(node.state_host.channel, self._processes, self._runtime.access)
        self._shared = SharedByWorkers(self._processes, store_of, channel)
        self._stalled_writes = StalledWrites(self._runtime.incidents)
        self._clock_watcher = ClockWatcher(self._runtime)
        # This field is set when the node's grace period begins.
        self._shutdown_grace_s: float | None = None
        # Make the loggers of jobs escape their records too. They did not exist yet when the node did that for the rest.
        escape_logs()
        self._runtime.access.on_policy.append(self.nodes_changed)
        # Registering returns whether the node is already draining.
        self._is_draining = add_drainable(node.coordination, self)
        # The caller may be a handler, whose deadline these long-lived tasks must not inherit.
        with without_deadline():
            self._runtime.tasks.supervise("job worker supervisor", self._watch_agents)
            self._runtime.tasks.supervise("job clock watcher", self._clock_watcher.run)

    def add(self, server: FunctionServer, settings: JobSettings, agent_id: int, store: JobStore) -> None:
        """Run jobs of a function until its agent is closed."""
        slots = server.slots or Slots(DEFAULT_THREADS, self._runtime.clock)
        max_crashes = self._node.config.durable_attempts
        grace_s = self._node.config.grace_period_s
        self._contexts[agent_id] = WorkerContext(
            store, server, slots, self._tasks, self._stalled_writes, self._clock_watcher, max_crashes, grace_s, settings
        )
        with without_deadline():
            self._start_workers()

    def runs(self, function: str, job_id: str) -> bool:
        """Whether this node runs the job."""
        return (function, job_id) in self._shared.attempts

    def _start_workers(self) -> None:
        for agent_id in self._contexts:
            if agent_id not in self._worker_tasks and not self._is_draining:
                self._worker_tasks[agent_id] = self._tasks.supervise("job worker", partial(self._supervise, agent_id))

    async def _supervise(self, agent_id: int) -> None:
        """Run one worker after another for a function."""
        context = self._contexts[agent_id]
        function = context.server.name
        waited_s = 0.0
        while True:
            name = f"{self._processes.own()} {next(self._worker_numbers)}"
            worker = Worker(name, context, self._shared, partial(self._is_healthy, agent_id))
            self._workers[agent_id] = context.server.job_worker = worker
            try:
                await worker.run()
            except PeerLost, NotJoined:
                # The node has left the mesh.
                return
            except NetworkError as error:
                reason = f"this node cannot accept jobs of {function}: {error}"
                self._runtime.incidents.begin(
                    IncidentKind.JOBS_WAITING, source=incident_source(function), reason=reason
                )
            else:
                # The node has a new incarnation, which needs a new worker at once.
                continue
            finally:
                if worker not in self._hand_overs:
                    worker.close()
            waited_s = await context.store.strong.wait_after_refusal(waited_s)
            # Closing revokes the worker's lease. The store may have refused that too, so try again after the backoff.
            worker.close()

    def _is_healthy(self, agent_id: int) -> bool:
        return agent_id in self._node.plane.mailboxes and self._node.agent_manager.health.is_well(agent_id)

    async def _watch_agents(self) -> None:
        """Stop the worker of each function whose agent is closed."""
        async for event in self._node.registry.watch():
            if event.node.is_self:
                closed = [agent_id for agent_id in self._contexts if agent_id not in self._node.plane.mailboxes]
                for agent_id in closed:
                    self._stop_worker(agent_id)
                    del self._contexts[agent_id]
                self.nodes_changed()

    def _stop_worker(self, agent_id: int) -> None:
        worker_task = self._worker_tasks.pop(agent_id, None)
        worker = self._workers.pop(agent_id, None)
        function = self._contexts[agent_id].server.name
        self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=incident_source(function))
        if worker_task is None:  # The node is drained, so the worker has been stopped already.
            return
        if worker is None:  # The task has not begun to run.
            worker_task.cancel()
            return
        worker.stop_claiming()
        # If the system clock has changed, correct the jobs' deadlines before another worker reads them.
        self._clock_watcher.check()
        self._hand_overs[worker] = self._tasks.spawn(self._hand_over(worker, worker_task), "job handover")

    async def _hand_over(self, worker: Worker, worker_task: asyncio.Task[None]) -> None:
        """Hand a worker's jobs over, and close it. It keeps its dispatcher until then, so jobs can be cancelled."""
        try:
            await worker.hand_over(self._shutdown_grace_s or self._node.config.grace_period_s, waits_for_threads=True)
        finally:
            worker_task.cancel()
            worker.close()
            del self._hand_overs[worker]

    # -- Drainable -----------------------------------------------------------------------------------------------------

    def nodes_changed(self) -> None:
        for worker in self._workers.values():
            worker.on_membership_change()

    @property
    def unfinished(self) -> int:
        """The number of jobs on this node. A stopping worker counts as at least one, until it has unregistered."""
        # A shutdown does not wait for a worker to unregister, because the store may be unavailable.
        min_per_worker = 1 if self._shutdown_grace_s is None else 0
        stopping = sum(max(min_per_worker, worker.unfinished) for worker in self._hand_overs)
        running = sum(worker.unfinished for worker in self._workers.values())
        return stopping + running

    def drain(self) -> None:
        self._is_draining = True
        for agent_id in list(self._worker_tasks):
            self._stop_worker(agent_id)

    def resume(self) -> None:
        self._is_draining = False
        self._start_workers()

    def begin_shutdown(self, grace_s: float) -> None:
        self._shutdown_grace_s = grace_s
        # A handover that has begun earlier may have no time limit.
        for worker in self._hand_overs:
            self._tasks.spawn(worker.hand_over(grace_s, waits_for_threads=True), "job handover")

    async def leave(self, timeout_s: float) -> None:
        """Hand all jobs over, even those in threads: a thread cannot be stopped, but its process is about to end."""
        self.drain()
        self._contexts.clear()
        workers = list(self._hand_overs)
        # After a graceful shutdown, running steps have had their grace period already.
        grace_s = STEP_GRACE_S if self._shutdown_grace_s is None else 0.0
        hand_overs = [self._tasks.spawn(worker.hand_over(grace_s, waits_for_threads=False)) for worker in workers]
        try:
            if hand_overs:
                await asyncio.wait(hand_overs, timeout=timeout_s)
        finally:
            for worker in workers:
                worker.close()
            # Cancel the jobs from a separate task, which can be left behind if a job ignores its cancellation.
            closing = Tasks(self._runtime.incidents).spawn(self._tasks.close())
        for _ in range(CLEANUP_WAITS):
            await asyncio.wait([closing], timeout=self._runtime.with_min_wait(CLEANUP_S) / CLEANUP_WAITS)
        if not closing.done():
            logger.warning(
                "this node is shutting down, but a job has ignored its cancellation: any further steps of that job "
                "will not be recorded"
            )
