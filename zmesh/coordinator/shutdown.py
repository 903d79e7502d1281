"""The grace period: a node that has been told to stop takes no new work, and lets its running work finish.

Draining (``drain.py``) also waits until the node has handed its work over, which needs the Raft store. The grace period
waits only for the calls and jobs that are running.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from zmesh.base.model import NodeStatus
from zmesh.coordinator.drain import Drainer
from zmesh.errors import NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.registry.registry import Registry

# ``coordination`` is imported lazily, so that clients start faster (see ``zmesh/state/lazy_start.py``).
if TYPE_CHECKING:
    from zmesh.coordinator.coordination import Coordination

logger = logging.getLogger("zmesh")

# The node checks at this interval whether its work has finished. Signalling an event instead would slow down every
# handler.
POLL_INTERVAL_S: Final = 0.02
# During shutdown, the node makes a round trip to each peer. This timeout keeps a hung peer from blocking the shutdown.
ROUND_TRIP_S: Final = 2.0
# A handler that began within this time before the end of the grace period is not overdue. Messages by id or by topic
# keep arriving, so under steady traffic some handler is always running.
RECENT_S: Final = 1.0
# If other work uses up the grace period, keyed agents get this long to stop before the application's shutdown code.
LATE_KEYS_S: Final = 1.0
# Keyed agents get this long to stop if the grace period is cut short, for example by ``--reload``.
HURRIED_KEYS_S: Final = 0.25


class GracePeriod:
    """Waits for the running calls and jobs of a node that is about to leave.

    1. Announce that the node is in maintenance, so that callers choose other workers.
    2. Wait for the announcement to reach all nodes.
    3. Make a round trip to each connected peer. Links preserve order, so the peer's earlier calls have then arrived.
    4. Wait until no handler and no job is running. That work may call keyed agents, so the node keeps the keys that no
       other node takes over.
    5. Give up those keys too, and wait for their agents to stop.

    Keys are owned in groups, called *slots*. ``keep_last_keys`` switches between steps 4 and 5.
    """

    def __init__(self, plane: DataPlane, registry: Registry, drainer: Drainer, settling_s: float) -> None:
        """``settling_s`` is the time that an announcement needs to reach all nodes."""
        self._plane = plane
        self._registry = registry
        self._drainer = drainer
        self._settling_s = settling_s
        self._has_begun = False
        self.is_exceeded = False  # Some work has had all its time, and is still running.

    async def retire(self, coordination: Coordination) -> None:
        """Take no new work, and give the running work no time limit until ``wait`` is called.

        Returns once the other nodes have had time to learn that this node takes no new work.
        """
        self._stop_taking_work(coordination, inf)
        await self._wait_for_callers()

    async def wait(self, coordination: Coordination, grace_s: float) -> None:
        """Wait up to ``grace_s`` for the running calls and jobs to finish. Calling this again does nothing."""
        from zmesh.coordinator.coordination import keep_last_keys, owned_slots

        if self._has_begun:
            return
        self._has_begun = True
        self._stop_taking_work(coordination, grace_s)
        loop = self._plane.runtime.loop
        ends_at = loop.time() + grace_s

        def is_idle() -> bool:
            # Step 4: ``_running`` counts work plus owned slots, so it equals the slots once all work has ended.
            return self._running(coordination) == owned_slots(coordination)

        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(ends_at):
                    await self._wait_for_callers()
            await _wait_until(is_idle, ends_at - RECENT_S - loop.time())
            earlier_calls = self._plane.mailboxes.handlers.calls()
            await _wait_until(is_idle, ends_at - loop.time())
        finally:
            keep_last_keys(coordination, is_on=False)
        # Step 5 gets the rest of the grace period.
        await _wait_until(lambda: not self._running(coordination), ends_at - loop.time())
        # If no time was left, the keyed agents still get a moment to stop.
        await _wait_until(lambda: not owned_slots(coordination), min(grace_s, LATE_KEYS_S))
        recent_calls = set(self._plane.mailboxes.handlers.calls()).difference(earlier_calls)
        running = self._running(coordination) - owned_slots(coordination)
        if running > len(recent_calls):
            self.is_exceeded = True
            logger.warning(
                "the grace period of %g s has ended: cancelling the calls and jobs that still run (%d). To allow them "
                "more time, raise --grace-period-s",
                grace_s,
                running,
            )

    async def end(self, coordination: Coordination, timeout_s: float) -> None:
        """Hand unfinished jobs over to other workers.

        Call this before the application's shutdown code, which may close resources that the jobs are using.
        """
        from zmesh.coordinator.coordination import end_shutdown, owned_slots

        await end_shutdown(coordination, timeout_s)
        await _wait_until(lambda: not owned_slots(coordination), HURRIED_KEYS_S)

    def _stop_taking_work(self, coordination: Coordination, grace_s: float) -> None:
        from zmesh.coordinator.coordination import begin_shutdown, keep_last_keys

        begin_shutdown(coordination, grace_s)
        keep_last_keys(coordination, is_on=True)
        # Running work may need a function that only this node serves, so keep this node available for its own calls.
        self._registry.table.index.use_as_last_resort(self._plane.runtime.node_id)
        # Announce that this node is in maintenance.
        self._drainer.set(True)

    async def _wait_for_callers(self) -> None:
        if all(node.is_self or node.status is NodeStatus.DISCONNECTED for node in self._registry.nodes()):
            return
        await asyncio.sleep(self._settling_s)
        links = [link for link in self._plane.links.all() if link.is_reachable]
        with suppress(TimeoutError):
            async with asyncio.timeout(ROUND_TRIP_S):
                for link in links:
                    with suppress(NetworkError):
                        await self._plane.requests.unless_dead(link, link.flush_control_messages())

    def _running(self, coordination: Coordination) -> int:
        """Count the unfinished calls, jobs and singletons, and the slots of keyed agents that this node still owns.

        Agents without a handler are skipped: their messages may never be read.
        """
        mailboxes = self._plane.mailboxes.values()
        handlers = sum(mailbox.running + mailbox.queued for mailbox in mailboxes if mailbox.has_handler)
        return handlers + coordination.unfinished


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 -- see POLL_INTERVAL_S
                await asyncio.sleep(POLL_INTERVAL_S)
