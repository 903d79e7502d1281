"""Lets the first member of a queue group wait until the publishers know the group."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from zmesh.messaging.groups.interests.connections import PublisherConnections
from zmesh.messaging.groups.queue_groups import Queues
from zmesh.messaging.groups.unicast import UnicastChannel
from zmesh.messaging.protocol.topic_codec import QueueConfirmation, QueueQuery
from zmesh.messaging.runtime import NodeRuntime

# A publisher that does not list the queue group yet is asked again at this interval, so it needs to keep no state.
QUERY_INTERVAL_S: Final = 0.05
# The member stops waiting for a publisher that has not confirmed within this time.
CONFIRM_TIMEOUT_S: Final = 2.0


class NewQueues:
    """Waits until the record of a new queue group's member has reached the publishers.

    A publisher learns of a queue group only from the records of its members, and the history does not serve queue
    groups. In a small mesh, the member asks each publisher. A member of a wide mesh does not know the publishers, and
    older nodes cannot be asked, so it then waits for the time in which a record spreads.
    """

    def __init__(
        self, runtime: NodeRuntime, unicast: UnicastChannel, queues: Queues, connections: PublisherConnections
    ) -> None:
        self.spread_s = 0.0
        self._runtime = runtime
        self._unicast = unicast
        self._queues = queues
        self._connections = connections
        # For each open wait, this has the expected confirmation, and the publishers that have yet to send it.
        self._waits: dict[asyncio.Event, tuple[QueueConfirmation, dict[str, None]]] = {}
        unicast.register(QueueQuery, self._receive_query)
        unicast.register(QueueConfirmation, self._receive_confirmation)

    async def wait(self, agent_id: int, group: str, queue: str, *, is_wide: bool) -> None:
        """Wait until the publishers know the queue group that a local agent has joined, or until time runs out."""
        members = self._queues.members_since_ms(group, queue)
        now_ms = self._runtime.wall_ms()
        # Another member's time is by its own wall clock. A skew changes only how long this later member waits.
        oldest_ms = min([now_ms, *(since_ms for member, since_ms in members.items() if member != agent_id)])
        left_s = self.spread_s - (now_ms - oldest_ms) / 1000
        if left_s <= 0 or not members:
            return
        publishers = self._connections.live_publishers()
        if is_wide or not all(record.is_revision_7 for record in publishers):
            await asyncio.sleep(left_s)
        else:
            query = QueueQuery(group, queue, min(members.values()))
            await self._ask(query, dict.fromkeys(record.node_id for record in publishers))

    async def _ask(self, query: QueueQuery, missing: dict[str, None]) -> None:
        confirmed = asyncio.Event()
        self._waits[confirmed] = QueueConfirmation(query.group, query.queue, query.since_ms), missing
        deadline = self._runtime.clock() + self._runtime.with_min_wait(CONFIRM_TIMEOUT_S)
        try:
            while self._runtime.clock() < deadline:
                node_ids = [each.node_id for each in self._connections.live_publishers() if each.node_id in missing]
                if not node_ids:
                    return
                for node_id in node_ids:
                    self._unicast.send_control(node_id, query)
                with suppress(TimeoutError):
                    async with asyncio.timeout(QUERY_INTERVAL_S):
                        await confirmed.wait()
        finally:
            del self._waits[confirmed]

    def _receive_query(self, node_id: str, query: QueueQuery, _body: bytes | None) -> None:
        # An earlier member may still be listed although it has left, and the next record may have no member at all.
        members = self._queues.members_since_ms(query.group, query.queue)
        if any(since_ms >= query.since_ms for since_ms in members.values()):
            self._unicast.send_control(node_id, QueueConfirmation(query.group, query.queue, query.since_ms))

    def _receive_confirmation(self, node_id: str, confirmation: QueueConfirmation, _body: bytes | None) -> None:
        for confirmed, (expected, missing) in self._waits.items():
            if confirmation == expected:
                missing.pop(node_id, None)
                if not missing:
                    confirmed.set()
