"""Backpressure for a handler that publishes to a topic which its own agent receives.

A publisher normally waits for *credit*, which subscribers return as they handle its messages. If the publisher is
itself the handler of a subscriber, that can deadlock: the handler waits for its own backlog to shrink, and the backlog
waits for the handler. Two such handlers on different nodes can block each other in the same way.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.messaging.groups.backpressure.slow_consumers import Consumer
from zmesh.messaging.groups.local_members import HIGH, LocalMembers
from zmesh.messaging.groups.topics import PublishedTopic
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.cycles import MESSAGE_OVERHEAD_BYTES, CycleLimiter, wait_unless
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.protocol.topic_codec import AgentLocation

# A waiting handler returns credit this often. Two nodes that wait for each other advance by one window each time.
RETURN_CREDIT_S: Final = 0.05


class CyclicPublishers:
    """Keeps subscribers that publish from waiting for themselves, or for each other.

    A handler in such a cycle does not wait for local subscribers, or for the rate limits of slow subscribers
    (``throttles.py``), as long as the backlog stays within the limit of ``CycleLimiter``. It still waits for the
    acknowledgements of other nodes. Handlers on those nodes may be waiting for this node in turn, so this node returns
    their credit early. All other publishers get normal backpressure.
    """

    def __init__(self, plane: DataPlane, members: LocalMembers, limiter: CycleLimiter) -> None:
        self._runtime = plane.runtime
        self._mailboxes = plane.mailboxes
        self._members = members
        self._limiter = limiter

    async def wait_for_room(self, topic: PublishedTopic, size: int, priority: int) -> None:
        """Wait until the caller, which need not be a handler, may publish ``size`` bytes. Raises ``MailboxFull``."""
        sender = self._mailboxes.of_current_handler()
        if sender is None:
            await topic.wait_for_room(size, priority)
            return
        # Urgent messages first use the topic's reserve of credit. The check for a cycle is repeated during the wait,
        # because the message that is being handled counts as backlog only once its handler has suspended.
        consumer = None if priority >= HIGH and topic.has_reserve else self._consumer_in_cycle(sender, topic)
        while consumer is None:
            if await wait_unless(_wait(topic, size, priority), lambda: bool(self._consumer_in_cycle(sender, topic))):
                return
            consumer = self._consumer_in_cycle(sender, topic)
        if topic.budget <= 0 < topic.budget_base:
            topic.flush()
        if topic.budget <= 0:
            await self._wait_in_cycle(sender, consumer, topic)

    def _consumer_in_cycle(self, sender: Mailbox, topic: PublishedTopic) -> Consumer | None:
        """Return the ``Consumer`` of the publishing agent if its own unhandled messages can block the topic."""
        consumer = self._members.slow_consumers.get(sender.agent_id)
        if consumer is None or not consumer.credits_held:
            return None
        if topic.origin.group is None:
            is_receiver = any(credit.topic == topic.topic for credit in consumer.credits_held.values())
        else:
            is_receiver = self._members.is_received_by(sender.agent_id, topic.topic)
        return consumer if is_receiver else None

    async def _wait_in_cycle(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> None:
        group = topic.origin.group
        await self._limiter.admit(
            sender,
            "the broadcast" if group is None else f"the topic {group!r}",
            partial(self._backlog_bytes, sender, consumer, topic),
            partial(self._receivers, sender, consumer, topic),
        )
        topic.check_open()
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            self._keep_subscribed(consumer)
        while topic.is_waiting_for_peers:
            self._keep_subscribed(consumer)
            if consumer.held_bytes < self._limiter.limit_bytes:
                self._return_credit_to_peers(consumer, topic)
            with suppress(TimeoutError):
                async with asyncio.timeout(RETURN_CREDIT_S):
                    await topic.acknowledged(topic.acked)

    def _backlog_bytes(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> int:
        """Return the largest backlog among the subscribers for which the handler does not wait."""
        if self._limiter.graph.is_blocked(sender.agent_id):
            self._keep_subscribed(consumer)
        elif topic.budget > 0 and self._members.slow_consumers.may_skip(consumer, topic, topic.topic):
            # Continue like any other publisher, because a stalled agent is skipped only once it fills the window.
            return 0
        others = self._members.slow_consumers.largest_backlog_from(topic) + topic.undelivered_bytes
        return max(_own_backlog_bytes(sender, consumer, topic), others, topic.throttled_backlog_bytes)

    def _receivers(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> list[AgentLocation]:
        """Return the agents that the handler waits for, for deadlock detection: its own agent, or none.

        Other subscribers cannot cause a deadlock, because they are skipped if they stall.
        """
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            return []
        return [AgentLocation(self._runtime.node_id, sender.agent_id)]

    def _keep_subscribed(self, consumer: Consumer) -> None:
        """Keep an agent from being skipped as stalled during the limited time that its handler waits here."""
        consumer.progress_at = consumer.worked_at = self._runtime.clock()

    def _return_credit_to_peers(self, consumer: Consumer, topic: PublishedTopic) -> None:
        """Return credit early to the other nodes that both publish and receive this topic."""
        for source, credit in list(consumer.credits_held.items()):
            node_id = source.origin.node_id
            is_receiver = topic.origin.group is None or node_id in topic.machine.subscribers
            is_peer_in_cycle = is_receiver and node_id != self._runtime.node_id and credit.topic == topic.topic
            if is_peer_in_cycle and credit.size > credit.waived_bytes:
                credit.waive()


def _own_backlog_bytes(sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> int:
    count = sender.backlog.load + topic.undelivered_count
    return consumer.held_bytes + topic.undelivered_bytes + count * MESSAGE_OVERHEAD_BYTES


async def _wait(topic: PublishedTopic, size: int, priority: int) -> bool:
    await topic.wait_for_room(size, priority)
    return True
