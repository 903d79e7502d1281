"""Backpressure for a handler that publishes to a topic which its own agent receives.

A publisher normally waits for *credit*, which subscribers return as they handle its messages. If the publisher is
itself the handler of a subscriber, that can deadlock: the handler waits for its own backlog to shrink, and the backlog
waits for the handler. Two such handlers on different nodes can block each other in the same way.

``slow_consumers.py`` defines *credit*, *waive*, *backlog*, *stalled* and *skipped*. A topic's *budget* is the credit
that its current frame may use. ``sender`` is the mailbox of the agent whose handler publishes.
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
from zmesh.messaging.mailboxes.cycles import CycleLimiter, wait_unless
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.overfill import MESSAGE_OVERHEAD_BYTES
from zmesh.messaging.protocol.topic_codec import AgentLocation

# A waiting handler returns credit this often. Two nodes that wait for each other advance by one window each time.
RETURN_CREDIT_S: Final = 0.05


class CyclicPublishers:
    """Keeps subscribers that publish from waiting for themselves, or for each other.

    Take a crawler whose handler receives one URL, and publishes ten more to the same topic. Its own backlog soon uses
    up the topic's credit. If it then waited like other publishers, it would wait for ever. Such a handler is *in a
    cycle*, and gets two other rules:

    1. It may publish without credit until a subscriber's backlog reaches a much higher limit. ``CycleLimiter`` enforces
       that limit: it makes the handler wait there, and raises ``MailboxFull`` if the wait is a deadlock.
    2. It still waits for other nodes to acknowledge its messages. Their handlers may be waiting for this node in turn,
       so this node meanwhile waives their credit.
    """

    def __init__(self, plane: DataPlane, members: LocalMembers, limiter: CycleLimiter) -> None:
        self._runtime = plane.runtime
        self._mailboxes = plane.mailboxes
        self._members = members
        self._limiter = limiter

    async def wait_for_room(self, from_agent: int, topic: PublishedTopic, size: int, priority: int) -> None:
        """Wait until the caller, which need not be a handler, may publish ``size`` bytes. Raises ``MailboxFull``."""
        sender = self._mailboxes.of_current_handler()
        if sender is None:
            await self._wait_for_credit(from_agent, topic, size, priority)
            return

        # An urgent message first uses the topic's reserve of credit, like that of any other publisher.
        can_use_reserve = priority >= HIGH and topic.has_reserve
        consumer = None if can_use_reserve else self._consumer_in_cycle(sender, topic)

        def is_in_cycle() -> bool:
            return self._consumer_in_cycle(sender, topic) is not None

        # Without a cycle, wait normally, but keep checking for one. It may appear during the wait, because the message
        # that is being handled counts as backlog only once its handler has suspended.
        while consumer is None:
            has_credit = await wait_unless(self._wait_for_credit(from_agent, topic, size, priority), is_in_cycle)
            if has_credit:
                return
            consumer = self._consumer_in_cycle(sender, topic)

        # ``budget_base`` is the budget with which the frame began. If the frame has merely used that up, sending it may
        # leave enough credit for another.
        is_frame_full = topic.budget <= 0 and topic.budget_base > 0
        if is_frame_full:
            topic.flush()
        if topic.budget <= 0:
            await self._wait_in_cycle(sender, consumer, topic)

    async def _wait_for_credit(self, from_agent: int, topic: PublishedTopic, size: int, priority: int) -> bool:
        """Wait like any publisher. The result True tells a completed wait from one that ``wait_unless`` abandons."""
        with self._mailboxes.sending(from_agent):
            await topic.wait_for_room(size, priority)
        return True

    def _consumer_in_cycle(self, sender: Mailbox, topic: PublishedTopic) -> Consumer | None:
        """Return the ``Consumer`` of the publishing agent if its own unhandled messages can block the topic."""
        consumer = self._members.slow_consumers.get(sender.agent_id)
        if consumer is None or not consumer.credits_held:
            return None
        if topic.origin.group is None:
            # Broadcasts have no subscriptions to look up, so check whether the agent's backlog contains any.
            is_receiver = any(credit.topic == topic.topic for credit in consumer.credits_held.values())
        else:
            is_receiver = self._members.is_received_by(sender.agent_id, topic.topic)
        return consumer if is_receiver else None

    async def _wait_in_cycle(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> None:
        """Apply the two rules in the class's docstring."""
        group = topic.origin.group
        await self._limiter.admit(
            sender,
            "the broadcast" if group is None else f"the topic {group!r}",
            partial(self._poll_backlog, sender, consumer, topic),
            partial(self._awaited_agents, sender, consumer, topic),
        )
        topic.check_open()
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            # The agent's backlog is within the limit, so it must not be skipped for exceeding the window.
            self._protect_from_skipping(consumer)

        # Wait for the other nodes, in short steps, because more of their messages may arrive meanwhile.
        while topic.is_waiting_for_peers:
            self._protect_from_skipping(consumer)
            can_take_more = consumer.held_bytes < self._limiter.limit_bytes
            if can_take_more:
                self._return_credit_to_peers(consumer, topic)
            oldest_unacknowledged = topic.acked
            with suppress(TimeoutError):
                async with asyncio.timeout(RETURN_CREDIT_S):
                    await topic.acknowledged(oldest_unacknowledged)

    def _poll_backlog(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> int:
        """Return a backlog's size in bytes. ``CycleLimiter`` polls this, and blocks the handler at the limit.

        The size is normally the largest backlog of any local subscriber, or of any that has throttled the topic.
        """
        slow_consumers = self._members.slow_consumers
        if self._limiter.graph.is_blocked(sender.agent_id):
            # The agent makes no progress only because it is waiting to send.
            self._protect_from_skipping(consumer)
        elif topic.budget > 0 and slow_consumers.may_skip(consumer, topic, topic.topic):
            # The topic has credit again, so release the handler, whatever the backlogs are. A stalled subscriber is
            # skipped only once the window is full, and the window cannot fill while the handler is held back.
            return 0
        largest_local_bytes = slow_consumers.largest_backlog_from(topic) + topic.undelivered_bytes
        own_bytes = _own_backlog_bytes(sender, consumer, topic)
        return max(own_bytes, largest_local_bytes, topic.throttled_backlog_bytes)

    def _awaited_agents(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> list[AgentLocation]:
        """Return the agents that the handler waits for, for deadlock detection: its own agent, or none.

        Other subscribers cannot cause a deadlock, because they are skipped if they stall.
        """
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            return []
        return [AgentLocation(self._runtime.node_id, sender.agent_id)]

    def _protect_from_skipping(self, consumer: Consumer) -> None:
        """Keep an agent from being skipped as stalled during the limited time that its handler waits here."""
        consumer.progress_at = consumer.worked_at = self._runtime.clock()
        consumer.excuse_until(consumer.worked_at)

    def _return_credit_to_peers(self, consumer: Consumer, topic: PublishedTopic) -> None:
        """Return credit early to the other nodes that both publish and receive this topic."""
        for source, credit in list(consumer.credits_held.items()):
            node_id = source.origin.node_id
            is_receiver = topic.origin.group is None or node_id in topic.machine.subscribers
            is_remote_publisher = node_id != self._runtime.node_id and credit.topic == topic.topic
            holds_credit = credit.size > credit.waived_bytes
            if is_receiver and is_remote_publisher and holds_credit:
                credit.waive()


def _own_backlog_bytes(sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> int:
    """Estimate the memory of the publishing agent's backlog, including the messages that it is about to get."""
    count = sender.backlog.load + topic.undelivered_count
    overhead_bytes = max(0, count * MESSAGE_OVERHEAD_BYTES - sender.overfill.size_bytes)
    return consumer.held_bytes + topic.undelivered_bytes + overhead_bytes
