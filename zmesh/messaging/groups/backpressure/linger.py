"""``Linger``: lets a leaving node wait for subscribers that are briefly unreachable, or behind a slow path."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection
from math import inf
from typing import Final

from zmesh.messaging.groups.backpressure.throttles import MAX_OUTAGE_S
from zmesh.messaging.groups.publisher import Publisher
from zmesh.messaging.groups.queues.queues import Queues
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.paths import SubscriberPath

logger = logging.getLogger("zmesh.publish")

# No event marks the end of the wait. Polling is acceptable, because it happens only at shutdown.
POLL_S: Final = 0.02


class Linger:
    """Keeps the last events of a script from being lost, like the option ``LINGER`` of a ZeroMQ socket.

    A node that is shutting down waits while an unreachable peer has not acknowledged the events published to it. The
    wait ends at most ``MAX_OUTAGE_S`` after the outage was noticed. The node does not wait for a peer that has left, or
    whose process is known to have ended. It also waits for as long as its events keep arriving at a reachable peer.
    """

    def __init__(self, plane: DataPlane, publisher: Publisher, queues: Queues, away: Collection[str]) -> None:
        """``away`` is a live view of the peers that have been declared dead or have left."""
        self._runtime = plane.runtime
        self._links = plane.links
        self._publisher = publisher
        self._paths = publisher.paths
        self._queues = queues
        self._away = away
        # Maps each peer that has had an outage to the end of the wait for it. An entry stays when the peer returns,
        # because the peer has yet to request what it has missed.
        self._wait_until: dict[str, float] = {}
        # All waits of one shutdown end at this time, however often a peer comes and goes.
        self._deadline = inf
        # This grows while the node sends its last events, which shows other threads that its event loop runs.
        self.polls = 0

    def begin_outage(self, node_id: str) -> None:
        self._wait_until[node_id] = self._runtime.clock() + MAX_OUTAGE_S

    def forget_peer(self, node_id: str) -> None:
        self._wait_until.pop(node_id, None)

    async def wait(self) -> None:
        clock = self._runtime.clock
        self._deadline = min(self._deadline, clock() + MAX_OUTAGE_S)
        while clock() < self._deadline and any(map(self._is_awaited, self._unconfirmed())):  # noqa: ASYNC110  # See above.
            await asyncio.sleep(POLL_S)

    async def wait_while_sending(self, queued: int) -> None:
        """Wait until the events have arrived, or have stopped making progress. This does not wait for handlers.

        ``queued`` is how many events of queue groups were unconfirmed when this node began to send its last events.
        """
        clock = self._runtime.clock
        began_at = clock()
        queues_stalled_at = -inf
        fewest_queued = queued
        while True:
            queued = self._queues.unconfirmed().total()
            # Only a new minimum is progress, because a full member confirms events and then returns them.
            if queued < fewest_queued:
                fewest_queued = queued
                queues_stalled_at = clock() + self._paths.lag_s
            are_queues_moving = queued and clock() < queues_stalled_at
            are_rounds_moving = any(map(self._is_link_moving, self._publisher.conflating_publisher.unconfirmed()))
            if not (are_queues_moving or are_rounds_moving or any(map(self._is_moving, self._paths.by_node.values()))):
                break
            self.polls += 1
            await asyncio.sleep(POLL_S)
        # An outage that begins late gets its full time.
        self._deadline += clock() - began_at

    def _is_moving(self, path: SubscriberPath) -> bool:
        """Whether frames are arriving on a path, and its node's handlers are not what delays their reports."""
        recently = self._runtime.clock() - self._paths.lag_s
        return self._is_behind(path.node_id) and path.arrived_at > recently and path.busy_at <= recently

    def _is_link_moving(self, node_id: str) -> bool:
        link = self._links.get(node_id)
        return link is not None and link.sending.acked_at > self._runtime.clock() - self._paths.lag_s

    def report_losses(self) -> None:
        """Warn of the events that peers may lack. Queue groups and links count their own losses."""
        reasons = {}
        for node_id, count in self._unconfirmed().items():
            if self._is_cut_off(node_id):
                reasons[node_id] = f"while node {node_id} was unreachable"
            elif self._is_behind(node_id):
                reasons[node_id] = f"before node {node_id} had received them"
            else:
                continue
            logger.warning(
                "up to %d published events are lost, because this node has left the mesh %s: publish with "
                "durable=True to keep them",
                count,
                reasons[node_id],
            )
        self._queues.sender.logged_nodes = reasons
        for node_id, prefix, numbers in self._publisher.unconfirmed():
            if node_id in reasons:
                detail = f"this node left the mesh {reasons[node_id]}"
                self._runtime.losses.record(
                    LossCause.PEER_LOST,
                    prefix,
                    numbers.start,
                    len(numbers),
                    detail=detail,
                    to_node=node_id,
                    warns=False,
                )

    def _is_behind(self, node_id: str) -> bool:
        """Whether frames are still in flight to a live peer. For an older one, they may only wait for its handlers."""
        path = self._paths.by_node.get(node_id)
        return path is not None and path.in_flight_bytes > 0 and path.reports_arrivals and node_id not in self._away

    def _unconfirmed(self) -> Counter[str]:
        """Count, for each peer, the published events that it has not acknowledged."""
        counts = self._queues.unconfirmed() + self._publisher.conflating_publisher.unconfirmed()
        for node_id, _, numbers in self._publisher.unconfirmed():
            counts[node_id] += len(numbers)
        return counts

    def _is_awaited(self, node_id: str) -> bool:
        """Whether to keep waiting for a peer, because its outage is recent or its connection is being restored."""
        if self._runtime.clock() < self._wait_until.get(node_id, -inf):
            return True
        # A peer's connection can break before the peer is declared dead.
        link = self._links.get(node_id)
        return node_id not in self._away and link is not None and link.connection.is_reconnecting

    def _is_cut_off(self, node_id: str) -> bool:
        """Whether an outage is the reason for a peer's unacknowledged events, which then count as lost."""
        if node_id in self._away:
            # A peer that has left, or whose process is known to have ended, has no entry: it had no outage.
            return node_id in self._wait_until
        # A peer that has returned during the wait may not have had the time to catch up.
        wait_began_at = self._deadline - MAX_OUTAGE_S
        had_recent_outage = self._wait_until.get(node_id, -inf) > wait_began_at
        return self._is_awaited(node_id) or had_recent_outage
