"""Keeps the flow control of topics the same whether a blocking handler's backlog is in the socket or in its mailbox.

Between two calls of a handler that blocks, the node *reads ahead*: it empties its sockets, so that the rules of the
mailbox apply (``mailboxes/turns.py``). Such a backlog does not make its agent a slow consumer. It is the node's unread
input, so its publishers get acknowledgements only as it is handled, and wait as they do for any slow node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.groups.backpressure.busy_notices import NOTICE_INTERVAL_S, BusyNotices
from zmesh.messaging.groups.backpressure.slow_consumers import CHECK_INTERVAL_S, SlowConsumers
from zmesh.messaging.groups.peer_subscription import TopicFeed
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch, CreditWindow
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.protocol.frames import TopicControl, TopicControlKind
from zmesh.messaging.protocol.topic_subscriber import POSITION_WINDOW_DIVISOR
from zmesh.messaging.runtime import NodeRuntime

# A node that does not read ahead reports its position after one callback of its socket, which reads this many frames.
REPORT_BATCHES: Final = 32


class _UnreadBatch(Struct, eq=False):
    """The credit window of a batch that was read ahead. ``first`` is the number of its frame's first message."""

    backlog: _FeedBacklog
    mailbox: Mailbox
    first: int
    size: int = 0
    released_bytes: int = 0
    # This is set once the batch counts as an ordinary backlog of its agent.
    credit: CreditWindow | None = None

    def release(self, size: int) -> None:
        if self.credit is not None:
            self.credit.release(size)
            return
        self.released_bytes += size
        if self.released_bytes >= self.size:
            self.backlog.advance(self.backlog)


class _FeedBacklog(Struct, eq=False):
    """The unacknowledged batches of one feed, oldest first, and what was handled since its last report."""

    feed: TopicFeed
    advance: Callable[[_FeedBacklog], None]
    batches: deque[_UnreadBatch]
    unreported_batches: int = 0
    unreported_bytes: int = 0


class ReadAhead:
    """Withholds the acknowledgement of the published messages that wait only for their mailbox's turn."""

    def __init__(
        self, runtime: NodeRuntime, links: LinkTable, consumers: SlowConsumers, busy_notices: BusyNotices
    ) -> None:
        self._runtime = runtime
        self._links = links
        self._consumers = consumers
        self._busy_notices = busy_notices
        self._backlogs: dict[TopicFeed, _FeedBacklog] = {}
        self._notice_at = 0.0
        runtime.timers.add(self._check, CHECK_INTERVAL_S, TimerGroup.TOPICS)

    def deliver(self, feed: TopicFeed, mailbox: Mailbox, batch: Batch, first: int) -> None:
        """Queue a batch in a mailbox that takes turns."""
        backlog = self._backlogs.get(feed)
        if backlog is None:
            backlog = self._backlogs[feed] = _FeedBacklog(feed, self._advance, deque())
            feed.subscriber.is_read_ahead = True
            self._runtime.timers.wake(TimerGroup.TOPICS)
        unread = batch.credit_window = _UnreadBatch(backlog, mailbox, first)
        unread.size = mailbox.deliver(batch) * batch.credit_bytes
        backlog.batches.append(unread)

    def _check(self, now: float) -> float:
        """Show the publishers that the node is working. Returns when to call this again."""
        for backlog in list(self._backlogs.values()):
            self._advance(backlog)
        if not self._backlogs:
            return inf
        if now >= self._notice_at:
            self._notice_at = now + NOTICE_INTERVAL_S
            self._busy_notices.send(now)
        return now

    def _advance(self, backlog: _FeedBacklog) -> None:
        """Pass the batches that no longer wait for a turn, and report the new position if that is due."""
        feed = backlog.feed
        batches = backlog.batches
        while batches and self._is_read(batches[0]):
            backlog.unreported_batches += 1
            backlog.unreported_bytes += batches.popleft().size

        is_due = (
            backlog.unreported_batches >= REPORT_BATCHES
            or backlog.unreported_bytes >= self._runtime.window_bytes // POSITION_WINDOW_DIVISOR
        )
        if not batches and self._backlogs.get(feed) is backlog:
            del self._backlogs[feed]
            feed.end_read_ahead()
        elif batches and is_due and feed.is_subscribed and not feed.subscriber.is_full:
            backlog.unreported_batches = backlog.unreported_bytes = 0
            # An urgent frame may have overtaken a gap.
            position = min(batches[0].first, feed.subscriber.expected or 0)
            report = TopicControl(TopicControlKind.POSITION, feed.topic, feed.incarnation, position)
            self._links.link_to_node(feed.node_id).add_topic_control(report)

    def _is_read(self, unread: _UnreadBatch) -> bool:
        """Whether a batch is handled, or waits for more than a turn. It then becomes a backlog of its agent."""
        left_bytes = unread.size - unread.released_bytes
        mailbox = unread.mailbox
        if left_bytes <= 0 or mailbox.closed:
            return True
        if mailbox.is_about_to_start:
            return False
        feed = unread.backlog.feed
        credit = self._consumers.credit_for(mailbox.agent_id, feed, feed.topic)
        unread.credit = credit or UNMETERED
        if credit is not None:
            feed.hold(self._consumers.hold(credit, left_bytes), feed.subscriber.handlers)
        return True
