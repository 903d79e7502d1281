"""Decides when publishing waits longer than ``LAG_LIMIT_S`` for a live node that acknowledges nothing."""

from __future__ import annotations

from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedTable
from zmesh.messaging.groups.backpressure.slow_consumers import (
    BEHIND_S,
    CHECK_INTERVAL_S,
    MAX_MESSAGE_S,
    PACE_TOLERANCE,
    PAUSE_LIMIT_S,
)
from zmesh.messaging.groups.topics import PublishedTopic, TopicParts
from zmesh.messaging.protocol.subscriber_state import Interest, SubscriberState
from zmesh.messaging.protocol.topic_codec import BusyNotice, WaitingChoice
from zmesh.registry.member_table import MeshMemberTable

# Each check extends the wait by this time, which lasts until the next check, but hardly delays a new subscriber.
EXTENSION_S: Final = 1.0
# The slowest recent message is remembered for this many nodes.
MAX_SLOW_NODES: Final = 1000


class _SlowMessage(NamedTuple):
    ended_at: float
    allowed_s: float


class SilentNodes:
    """Waits for a node that has chosen ``BLOCK``, reports that it is busy, or holds back no other subscriber.

    The publisher decides the last case by itself, because a node whose event loop is blocked cannot ask. That wait ends
    after ``PAUSE_LIMIT_S``. It does not apply to broadcasts, because they also reach agents that never read.
    """

    def __init__(self, parts: TopicParts, table: MeshMemberTable) -> None:
        self._parts = parts
        self._table = table
        self._check_at = 0.0
        self._slowest: BoundedTable[str, _SlowMessage] = BoundedTable(MAX_SLOW_NODES)
        parts.unicast.register(BusyNotice, self._receive_busy_notice)

    def check(self, now: float) -> None:
        """Call this before the topics look for lagging subscribers."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_INTERVAL_S
        parts = self._parts
        # Each node maps to whether all its silent topics wait. They share a path, which must not stall the others.
        may_stall_path: dict[str, bool] = {}
        for topic in parts.awaiting_acks:
            for node_id, subscriber in topic.machine.subscribers.items():
                if subscriber.position >= topic.machine.next_record or node_id in parts.away:
                    continue
                choice = parts.choices.of(node_id, topic.origin.group)
                if choice is WaitingChoice.BLOCK:
                    subscriber.block(now, parts.paths.lag_s)
                elif choice is WaitingChoice.DEFAULT and now - subscriber.progress_at >= BEHIND_S:
                    may_wait = self._may_wait(topic, node_id, subscriber, now)
                    if may_wait:
                        subscriber.wait_until(now + EXTENSION_S)
                    is_awaited = may_wait and not subscriber.delivery.is_lagging
                    may_stall_path[node_id] = is_awaited and may_stall_path.get(node_id, True)
        for node_id, may_stall in may_stall_path.items():
            if may_stall:
                parts.paths.to(node_id).wait_until(now + EXTENSION_S)

    def _receive_busy_notice(self, node_id: str, _notice: BusyNotice, _body: bytes | None) -> None:
        """Count the notice as progress, unless the node holds back a faster one."""
        parts = self._parts
        now = parts.runtime.clock()
        if node_id in parts.paths.by_node:
            parts.paths.by_node[node_id].busy_at = now
        for topic in parts.awaiting_acks:
            is_awaited = node_id in topic.machine.awaited()
            if is_awaited and parts.throttles.may_wait_for_busy_node(node_id, topic.subscription_of(node_id)):
                self._record_work(now, node_id, now - topic.machine.subscribers[node_id].progress_at)
                topic.machine.keep_waiting(now, node_id)

    def _record_work(self, now: float, node_id: str, took_s: float) -> None:
        """Record that a message has blocked a node's event loop for ``took_s``, so that the next may take longer."""
        allowed_s = min(PACE_TOLERANCE * took_s, MAX_MESSAGE_S)
        if allowed_s > self._limit_s(node_id, now):
            self._slowest.put(node_id, _SlowMessage(now, allowed_s), as_newest=True)

    def _limit_s(self, node_id: str, silent_since: float) -> float:
        slowest = self._slowest.get(node_id)
        if slowest is None or silent_since > slowest.ended_at + MAX_MESSAGE_S:
            return PAUSE_LIMIT_S
        return slowest.allowed_s

    def _may_wait(self, topic: PublishedTopic, node_id: str, subscriber: SubscriberState, now: float) -> bool:
        link = self._parts.links.get(node_id)
        if link is None or not link.is_reachable or self._table.is_suspected(node_id):
            # Publishers do not wait for the end of an outage, but keep the frames.
            return False
        subscription = topic.subscription_of(node_id)
        if subscription is None or subscriber.delivery.is_skipped or subscriber.interest is Interest.INVITED:
            return False
        # A new topic does not restart the time of a node that was blocked before. An outage does, because the handlers
        # of a node that is catching up can only stall once they are full.
        path = subscriber.path
        silent_since = min(subscriber.full_since or subscriber.progress_at, max(path.arrived_at, path.busy_at))
        if now - silent_since >= self._limit_s(node_id, silent_since):
            return False
        # One survey serves all topics of a pattern, until a topic's own window runs short.
        if topic.machine.is_filling:
            subscription = topic.origin.group or subscription
        return self._parts.throttles.may_pause(node_id, subscription)
