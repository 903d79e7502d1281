"""Delivers the published messages for which no publisher waits, and drops those that do not fit.

Either side can choose that: a subscriber with ``overflow=Overflow.DROP_OLDEST`` or ``DROP_NEWEST``, or a publisher with
``wait=False``. Such messages use no flow control credit, so a slow agent delays neither their publisher nor the other
agents of its node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.base.model import MessagePriority, Overflow
from zmesh.messaging.groups.backpressure.slow_consumers import MAX_GAPS
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topic_subscriber import URGENT_BYTES
from zmesh.messaging.runtime import NodeRuntime

# An agent's buffer has the size of this many flow control windows, on any number of topics.
BUFFER_WINDOWS: Final = 2
# Each batch counts as this many extra bytes, because a small message needs far more memory than its payload.
BATCH_OVERHEAD_BYTES: Final = 512

# The arguments are the agent, the origin of the messages that it has missed, the first one's number, and their count.
OnMissed = Callable[[int, Origin, int, int], None]


class DroppingBuffer:
    """Limits the bytes of one agent's unhandled messages that use no credit. The messages wait in its mailbox.

    With ``DROP_OLDEST``, a full buffer drops waiting messages, and tells the agent at once. Otherwise it drops arriving
    messages until it is half empty, so that an overload causes a few long gaps instead of many short ones.
    """

    def __init__(self, runtime: NodeRuntime, mailbox: Mailbox, on_missed: OnMissed) -> None:
        self._losses = runtime.losses
        self._mailbox = mailbox
        self._on_missed = on_missed
        self._limit_bytes = BUFFER_WINDOWS * runtime.window_bytes
        self._held_bytes = 0
        # The agent has yet to be told of these missed messages. Each value is (first number, count).
        self._gaps: dict[Origin, tuple[int, int]] = {}

    def admit(self, batch: Batch, origin: Origin, first: int, overflow: Overflow) -> bool:
        """Make room for a batch whose first message has the number ``first``, or drop it and return False.

        Pass the number of its messages that the agent does not handle at once to ``hold``.
        """
        if overflow is Overflow.DROP_OLDEST and self._held_bytes >= self._limit_bytes:
            self._drop_oldest(batch.priority)
        if batch.priority >= MessagePriority.HIGH:
            has_room = self._held_bytes < self._limit_bytes + URGENT_BYTES
        else:
            is_in_gap = bool(self._gaps) and overflow is not Overflow.DROP_OLDEST
            has_room = self._held_bytes < self._limit_bytes and not is_in_gap
        if not has_room:
            self._drop_arriving(origin, first, batch.left)
            return False
        self.report_gap(origin)
        batch.credit_window = self
        batch.is_droppable = True
        batch.credit_bytes += BATCH_OVERHEAD_BYTES // batch.left
        return True

    def hold(self, batch: Batch, count: int) -> None:
        self._held_bytes += count * batch.credit_bytes

    def release(self, size: int) -> None:
        """Record that ``size`` bytes have left the mailbox."""
        self._held_bytes -= size
        if self._gaps and self._held_bytes <= self._limit_bytes // 2:
            for origin in list(self._gaps):
                self.report_gap(origin)

    def report_gap(self, origin: Origin) -> None:
        """Tell the agent of the messages that it has missed from one origin, before it gets any later one."""
        gap = self._gaps.pop(origin, None)
        if gap is not None:
            self._on_missed(self._mailbox.agent_id, origin, *gap)

    def _drop_arriving(self, origin: Origin, first: int, count: int) -> None:
        self._record_loss(origin, first, count)
        gap_first, gap_count = self._gaps.get(origin, (first, 0))
        self._gaps[origin] = gap_first, gap_count + count
        if len(self._gaps) > MAX_GAPS:
            self.report_gap(origin)

    def _drop_oldest(self, max_priority: int) -> None:
        """Drop waiting batches until there is room. The messages that handlers have begun cannot be dropped."""
        mailbox = self._mailbox
        mailbox.end_prefetch()
        while self._held_bytes >= self._limit_bytes:
            victim = mailbox.backlog.oldest_of(self)
            if victim is None or victim.priority > max_priority:
                return
            messages = mailbox.backlog.take_last(victim, victim.left)
            if messages and messages[0]._origin is not None:
                origin = messages[0]._origin
                first = messages[0]._number
                self._record_loss(origin, first, len(messages))
                if mailbox.on_dropped is not None:
                    mailbox.on_dropped(messages)
                mailbox.is_gap_ahead = True
                self._on_missed(mailbox.agent_id, origin, first, len(messages))
                mailbox.is_gap_ahead = False

    def _record_loss(self, origin: Origin, first: int, count: int) -> None:
        self._losses.record(
            LossCause.OVERFLOW,
            origin.id_prefix,
            first,
            count,
            detail="the subscriber's buffer was full, and either it or the publisher has chosen not to wait",
            from_node=origin.node_id,
            to_agent=self._mailbox.agent_id,
            warns=False,
        )
