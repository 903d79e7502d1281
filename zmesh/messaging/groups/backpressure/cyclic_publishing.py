"""Backpressure for a handler that publishes to a topic which its own agent receives.

A publisher normally waits for *credit*, which subscribers return as they handle its messages. If the publisher is
itself the handler of a subscriber, that can deadlock: the handler waits for its own backlog to shrink, and the backlog
waits for the handler. Two such handlers on different nodes can block each other in the same way.

Terms:

- The *window* is a topic's total credit, in bytes. The topic's *budget* is the credit that its current frame may use.
- An agent's *backlog* is the messages that it has received but not handled. A ``Consumer`` tracks that backlog, and
  the credit that it holds from each publisher. To *waive* credit is to return it before the messages are handled.
- A subscriber that makes no progress is *stalled*. It may be *skipped*: publishers continue, and it misses messages.
- A topic whose ``origin.group`` is None carries broadcasts, which every agent receives.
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

        # An urgent message first uses the topic's reserve of credit, like that of any other publisher.
        can_use_reserve = priority >= HIGH and topic.has_reserve
        consumer = None if can_use_reserve else self._consumer_in_cycle(sender, topic)

        def is_in_cycle() -> bool:
            return self._consumer_in_cycle(sender, topic) is not None

        # Without a cycle, wait normally, but keep checking for one. It may appear during the wait, because the message
        # that is being handled counts as backlog only once its handler has suspended.
        while consumer is None:
            has_credit = await wait_unless(_wait_for_credit(topic, size, priority), is_in_cycle)
            if has_credit:
                return
            consumer = self._consumer_in_cycle(sender, topic)

        # If the current frame has used up its budget, sending it renews the budget from the remaining credit.
        is_frame_full = topic.budget <= 0 and topic.budget_base > 0
        if is_frame_full:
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
        """Wait until the backlogs are within the limiter's bound, and then until other nodes leave room."""
        group = topic.origin.group
        await self._limiter.admit(
            sender,
            "the broadcast" if group is None else f"the topic {group!r}",
            partial(self._backlog_bytes, sender, consumer, topic),
            partial(self._awaited_agents, sender, consumer, topic),
        )
        topic.check_open()
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            self._count_as_progress(consumer)

        while topic.is_waiting_for_peers:
            self._count_as_progress(consumer)
            if consumer.held_bytes < self._limiter.limit_bytes:
                self._return_credit_to_peers(consumer, topic)
            oldest_unacknowledged = topic.acked
            with suppress(TimeoutError):
                async with asyncio.timeout(RETURN_CREDIT_S):
                    await topic.acknowledged(oldest_unacknowledged)

    def _backlog_bytes(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> int:
        """Return the size that ``CycleLimiter`` compares with its limit, each time it checks the waiting handler.

        That is the largest backlog among the local and the throttled subscribers. If the publishing agent is blocked,
        this also keeps it from being skipped.
        """
        if self._limiter.graph.is_blocked(sender.agent_id):
            self._count_as_progress(consumer)
        elif topic.budget > 0 and self._members.slow_consumers.may_skip(consumer, topic, topic.topic):
            # The topic has credit again, so report no backlog, and let the handler continue. Holding it back would keep
            # the window from filling, and a stalled subscriber is skipped only when the window is full.
            return 0
        others = self._members.slow_consumers.largest_backlog_from(topic) + topic.undelivered_bytes
        return max(_own_backlog_bytes(sender, consumer, topic), others, topic.throttled_backlog_bytes)

    def _awaited_agents(self, sender: Mailbox, consumer: Consumer, topic: PublishedTopic) -> list[AgentLocation]:
        """Return the agents that the handler waits for, for deadlock detection: its own agent, or none.

        Other subscribers cannot cause a deadlock, because they are skipped if they stall.
        """
        if _own_backlog_bytes(sender, consumer, topic) < self._limiter.limit_bytes:
            return []
        return [AgentLocation(self._runtime.node_id, sender.agent_id)]

    def _count_as_progress(self, consumer: Consumer) -> None:
        """Keep an agent from being skipped as stalled during the limited time that its handler waits here."""
        consumer.progress_at = consumer.worked_at = self._runtime.clock()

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
    return consumer.held_bytes + topic.undelivered_bytes + count * MESSAGE_OVERHEAD_BYTES


async def _wait_for_credit(topic: PublishedTopic, size: int, priority: int) -> bool:
    """Wait like any publisher. The result True tells a completed wait from one that ``wait_unless`` has abandoned."""
    await topic.wait_for_room(size, priority)
    return True
