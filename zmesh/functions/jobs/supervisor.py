"""``WorkerSupervisor``: keeps a worker for each durable function that this node serves, except while the node rests."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from itertools import count
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import Tasks
from zmesh.errors import NetworkError, NotJoined, PeerLost
from zmesh.functions.jobs.execution import STEP_S, WorkerContext
from zmesh.functions.jobs.retry import StalledWrites
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.worker import Worker, source_of
from zmesh.functions.node_interface import NodeParts
from zmesh.functions.server import DEFAULT_THREADS, FunctionServer
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.rpc.slots import Slots

logger = logging.getLogger("zmesh.jobs")
CANCELLED_S: Final = 1.0  # for cancelled jobs to clean up, before their node leaves
CANCELLED_WAITS: Final = 10  # parts of that time: cancelling thousands of jobs takes a few long turns of the loop


class WorkerSupervisor:
    """A ``Drainable`` of ``Coordination``."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._runtime = node.plane.runtime
        self._processes = node.coordination._processes
        self._tasks = Tasks(self._runtime.incidents)  # not the node's: nothing waits for a job that hangs
        self._benches: dict[int, WorkerContext] = {}  # by the function's agent
        self._shifts: dict[int, asyncio.Task[None]] = {}  # likewise, while it is to have a worker
        self._workers: dict[int, Worker] = {}  # likewise
        self._leaving: dict[Worker, asyncio.Task[None]] = {}
        self._numbers = count(1)
        self._suspects = asyncio.Lock()
        self._stalls = StalledWrites(self._runtime.incidents)
        self._is_following = False
        self._runtime.access.on_policy.append(self.nodes_changed)
        self._is_resting = node.coordination._place(self)

    def add(self, server: FunctionServer, agent_id: int, ledger: JobStore) -> None:
        """Take jobs until the function's agent is closed."""
        places = server.places or Slots(DEFAULT_THREADS, self._runtime.clock)
        attempts = self._node.config.durable_attempts
        self._benches[agent_id] = WorkerContext(ledger, server, places, self._tasks, self._stalls, attempts)
        with without_deadline():
            if not self._is_following:
                self._is_following = True
                self._runtime.tasks.supervise("agents that take jobs", self._follow_agents)
            self._begin_shifts()

    def _begin_shifts(self) -> None:
        for agent_id in self._benches:
            if agent_id not in self._shifts and not self._is_resting:
                self._shifts[agent_id] = self._tasks.supervise("worker of jobs", partial(self._work, agent_id))

    async def _work(self, agent_id: int) -> None:
        bench = self._benches[agent_id]
        incidents = self._runtime.incidents
        waited_s = 0.0
        while True:
            name = f"{self._processes.own()} {next(self._numbers)}"
            worker = self._workers[agent_id] = Worker(
                name, bench, self._processes, lambda: self._is_well(agent_id), self._suspects
            )
            try:
                await worker.work()
            except (PeerLost, NotJoined):  # the node has left
                return
            except NetworkError as error:
                reason = f"this node takes no jobs of {bench.server.name}: {error}"
                incidents.begin(IncidentKind.JOBS_WAITING, source=source_of(bench.server.name), reason=reason)
            else:
                continue
            finally:
                if worker not in self._leaving:
                    worker.close()
            waited_s = await bench.ledger.store.wait_after_refusal(waited_s)
            worker.close()  # the end of its lease was refused too

    def _is_well(self, agent_id: int) -> bool:
        return agent_id in self._node.plane.mailboxes and self._node.agent_manager.health.is_well(agent_id)

    async def _follow_agents(self) -> None:
        async for event in self._node.registry.watch():
            if event.node.is_self:
                for agent_id in [each for each in self._benches if each not in self._node.plane.mailboxes]:
                    self._end_shift(agent_id)
                    del self._benches[agent_id]
                self.nodes_changed()

    def _end_shift(self, agent_id: int) -> None:
        shift = self._shifts.pop(agent_id, None)
        worker = self._workers.pop(agent_id, None)
        self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=source_of(self._benches[agent_id].server.name))
        if shift is not None and worker is not None:
            worker.stop_claiming()
            self._leaving[worker] = self._tasks.spawn(self._hand_over(worker, shift), "handing over of jobs")
        elif shift is not None:
            shift.cancel()

    async def _hand_over(self, worker: Worker, shift: asyncio.Task[None]) -> None:
        """The worker watches meanwhile, so that its jobs can still be cancelled."""
        try:
            await worker.hand_over(STEP_S, waits_for_threads=True)
        finally:
            shift.cancel()
            worker.close()
            del self._leaving[worker]

    # -- for the coordinator -------------------------------------------------------------------------------------------

    def nodes_changed(self) -> None:
        for worker in self._workers.values():
            worker.review()

    @property
    def unfinished(self) -> int:
        return sum(max(1, each.unfinished) for each in self._leaving) + sum(
            each.unfinished for each in self._workers.values()
        )

    def rest(self) -> None:
        self._is_resting = True
        for agent_id in list(self._shifts):
            self._end_shift(agent_id)

    def resume(self) -> None:
        self._is_resting = False
        self._begin_shifts()

    async def leave(self, timeout_s: float) -> None:
        """A thread cannot be stopped, but its process is about to end: its job goes to another node."""
        self.rest()
        self._benches.clear()
        leaving = dict(self._leaving)
        hurried = [self._tasks.spawn(each.hand_over(STEP_S, waits_for_threads=False)) for each in leaving]
        try:
            if hurried:
                await asyncio.wait(hurried, timeout=timeout_s)
        finally:
            for worker in leaving:
                worker.close()
            closing = Tasks(self._runtime.incidents).spawn(self._tasks.close())
        for _ in range(CANCELLED_WAITS):
            await asyncio.wait([closing], timeout=self._runtime.with_min_wait(CANCELLED_S) / CANCELLED_WAITS)
        if not closing.done():
            logger.warning("this node leaves although a job ignores its cancellation: it records nothing any more")
