"""The grace period: a node that is about to leave takes no new work, and lets its running work finish.

Draining (``drain.py``) also waits until the node has handed its work over, which needs the Raft store. The grace period
waits only for the calls and jobs that are running. docs/design/26-stops.md explains the whole stop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any, Final

from zmesh.base.model import NodeStatus
from zmesh.coordinator.drain import Drainer
from zmesh.coordinator.leave_notices import LeaveNotices
from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.stopping import INTERRUPTED_STOP, HandlerStop, StopLimits
from zmesh.registry.registry import Registry

# ``coordination`` is imported lazily, so that clients start faster (see ``zmesh/state/lazy_start.py``).
if TYPE_CHECKING:
    from zmesh.coordinator.coordination import Coordination

logger = logging.getLogger("zmesh")

# The node checks at this interval whether its last work has finished. An event would slow down every handler.
POLL_INTERVAL_S: Final = 0.005
# Streams and late messages are not awaited, but get this much of what is left of the grace period.
LAST_HANDLERS_S: Final = 1.0
# If other work uses up the grace period, keyed agents get this long to stop before the application's shutdown code.
LATE_KEYS_S: Final = 1.0
# Keyed agents get this long to stop if the grace period is cut short, for example by ``--reload``.
HURRIED_KEYS_S: Final = 0.25


class GracePeriod:
    """Waits for the running work of a node that is about to leave.

    The node tells its peers to choose other agents, claims no more jobs, and waits for its handlers (see
    ``HandlerStop``). An agent whose handlers have ended yields its id to a replacement.

    A stop that *drains* also enters maintenance, and waits for jobs and singletons, because the application's shutdown
    code runs next. That work may call keyed agents, so the keys that no other node takes over are given up last. Keys
    are owned in groups, called *slots*.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        agent_manager: AgentManager,
        drainer: Drainer,
        notices: LeaveNotices,
        *,
        grace_s: float,
        settling_s: float,
    ) -> None:
        """``settling_s`` is the time that an announcement needs to reach all nodes."""
        self._runtime = plane.runtime
        self._clock = plane.runtime.clock
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._agent_manager = agent_manager
        self._drainer = drainer
        self._notices = notices
        self._grace_s = grace_s
        self._settling_s = settling_s
        self._stop: HandlerStop | None = None
        self._is_hurried = False

    @property
    def has_time(self) -> bool:
        """Whether the period has begun, and has neither run out nor been cut short."""
        return self._stop is not None and self._stop.has_time and not self._is_hurried

    def hurry(self) -> None:
        """End the period now. A signal handler may call this."""
        self._is_hurried = True

    async def retire(self, coordination: Coordination) -> None:
        """Take no new work, and give the running work no time limit until ``wait`` is called.

        Returns once the other nodes have had time to learn that this node takes no new work.
        """
        self._enter_maintenance(coordination, inf)
        await asyncio.sleep(self._time_to_settle())

    async def wait(self, limits: StopLimits, coordination: Coordination | None) -> None:
        """Wait for the running work. A second call does nothing. A stop that drains needs ``coordination``."""
        if self._stop is not None:
            return
        settled_at = self._clock()
        if limits.drains:
            # Peers without a link get no notice, and learn of the maintenance instead.
            settled_at += self._time_to_settle()

        def have_arrived() -> bool:
            return self._notices.are_answered and self._clock() >= settled_at

        self._notices.send()
        stop = self._stop = HandlerStop(
            self._runtime, self._mailboxes, limits, self._grace_s, have_arrived=have_arrived
        )
        if coordination is not None and limits.drains:
            overdue = await self._drain(stop, coordination)
        else:
            if coordination is not None:
                coordination.drain_jobs()
            overdue = await self._wait_for_work(stop, lambda: 0)
        if overdue and limits is not INTERRUPTED_STOP and not self._is_hurried:
            logger.warning(
                "the grace period of %g s has ended: cancelling the calls and jobs that still run (%d). To allow them "
                "more time, raise grace_period_s (--grace-period-s)",
                self._grace_s,
                overdue,
            )

    async def end(self, coordination: Coordination, timeout_s: float) -> None:
        """Hand unfinished jobs over to other workers.

        Call this before the application's shutdown code, which may close resources that the jobs are using.
        """
        from zmesh.coordinator.coordination import end_shutdown, owned_slots

        await end_shutdown(coordination, timeout_s)
        await _wait_until(lambda: not owned_slots(coordination), HURRIED_KEYS_S)

    async def wait_for_last_handlers(self, leaving: asyncio.Task[Any] | None) -> None:
        """Start no more handlers, and give those that were not awaited a moment.

        Those of durable messages get none, because their messages are delivered again.
        """

        def are_done() -> bool:
            calls = self._mailboxes.handlers.calls()
            return not self.has_time or all(call.task is leaving or call.message.is_durable for call in calls)

        for mailbox in self._mailboxes.values():
            mailbox.pause()
        await _wait_until(are_done, LAST_HANDLERS_S)

    async def _wait_for_work(self, stop: HandlerStop, count_other_work: Callable[[], int]) -> int:
        """Wait for the handlers and the other work. Returns how much of both still runs."""
        while self.has_time and (stop.is_waiting or count_other_work()):
            await stop.poll()
            for agent_id, agent in self._agent_manager.agents.by_id.items():
                # An ``async for`` loop is not awaited, but may still read its backlog.
                if agent.is_lasting and not (stop.is_waiting_for(agent_id) or self._mailboxes[agent_id].backlog):
                    self._agent_manager.yield_id(agent)
        return len(stop.awaited_calls()) + count_other_work()

    async def _drain(self, stop: HandlerStop, coordination: Coordination) -> int:
        from zmesh.coordinator.coordination import keep_last_keys, owned_slots

        def count_jobs_and_singletons() -> int:
            return coordination.unfinished - owned_slots(coordination)

        self._enter_maintenance(coordination, self._grace_s)
        try:
            overdue = await self._wait_for_work(stop, count_jobs_and_singletons)
        finally:
            keep_last_keys(coordination, is_on=False)
        keys_s = max(stop.ends_at - self._clock(), min(self._grace_s, LATE_KEYS_S))
        await _wait_until(lambda: not owned_slots(coordination), keys_s)
        return overdue

    def _enter_maintenance(self, coordination: Coordination, grace_s: float) -> None:
        from zmesh.coordinator.coordination import begin_shutdown, keep_last_keys

        begin_shutdown(coordination, grace_s)
        keep_last_keys(coordination, is_on=True)
        # Running work may need a function that only this node serves, so keep this node available for its own calls.
        self._registry.table.index.use_as_last_resort(self._runtime.node_id)
        self._drainer.set(True)

    def _time_to_settle(self) -> float:
        is_alone = all(node.is_self or node.status is NodeStatus.DISCONNECTED for node in self._registry.nodes())
        return 0.0 if is_alone else self._settling_s


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 -- see POLL_INTERVAL_S
                await asyncio.sleep(POLL_INTERVAL_S)
