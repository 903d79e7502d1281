"""``KeptMessages``: messages that stay in the outbox, because only an ephemeral machine has stored them."""

from __future__ import annotations

from itertools import chain, takewhile
from typing import Final

from zmesh.messaging.durable.letter_copies.keys import key_in_span
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import OutboxSpans
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.durable.work_queue import WorkQueue
from zmesh.messaging.protocol.durable import SentSpan
from zmesh.messaging.protocol.frames import LetterKey, SequencePosition
from zmesh.messaging.protocol.work_queue import ABSENT_S

# The node's last reports may arrive after the news that its agent has gone, so its messages are resent only after this.
LAST_REPORTS_S: Final = ABSENT_S


class KeptMessages:
    """Sends kept messages again when their agent's id has left the ephemeral node that stored them.

    Like a work item, a kept message is tracked in ``AssignedWork`` until it has ended. Unlike one, it never changes its
    agent or its number, so the receiver need not ask whether it is still assigned.
    """

    def __init__(self, spans: OutboxSpans, shipper: Shipper, work: WorkQueue, locator: AgentLocator) -> None:
        self._spans = spans
        self._machine = shipper.machine
        self._backlog = shipper.backlog
        self._assigned = shipper.backlog.assigned
        self._work = work
        self._locator = locator
        self._left_at: dict[tuple[int, int], float] = {}  # when each sequence's agent was found to have left its node

    def resend_stranded(self, now: float) -> None:
        """Return to the send queue what a lost node had stored. It waits there for the agent, and can expire."""
        left_at = self._left_at
        self._left_at = {}
        for sequence in list(self._spans.kept):
            to_agent, priority = sequence
            node_id = self._assigned.first_node(to_agent, priority)
            home = self._locator.home_of(to_agent)
            if home == node_id or (home is None and self._locator.is_up(node_id)):
                continue
            self._left_at[sequence] = left_at.get(sequence, now)
            if now - self._left_at[sequence] >= LAST_REPORTS_S:
                self._work.resend_lost(home or node_id, SequencePosition(to_agent, priority, 0))

    def release_own(self) -> None:
        """Delete this node's own kept messages whose agents are still running on the nodes that have them."""
        for sequence, spans in list(self._spans.kept.items()):
            to_agent, priority = sequence
            node_id = self._assigned.first_node(to_agent, priority)
            if self._locator.home_of(to_agent) == node_id and self._locator.is_up(node_id):
                for span in [span for span in spans if not self._spans.stored[span].origin]:
                    self._work.remove(span)

    async def read(self, node_id: str, key: LetterKey) -> StoredSpan | None:
        """Read a message that was sent to a node. Returns None if the outbox does not have it."""
        span = self._find(key)
        if span is None:
            return None
        stored = self._spans.stored[span]
        if node_id not in (stored.node, self._locator.home_of(key.to_agent) or node_id):
            return None
        payloads = await self._spans.read([span])
        return stored.part(key.number, key.number, payloads[span]) if span in payloads else None

    def end(self, key: LetterKey) -> None:
        """Never send a message again, because it is a dead letter here now."""
        span = self._find(key)
        if span is not None and span in self._assigned:
            self._work.end_parts(span, [(key.number, key.number)])
            if span not in self._spans.stored:
                self._backlog.finished[key.to_agent] += span.length

    def _find(self, key: LetterKey) -> SentSpan | None:
        assigned = self._assigned.within(key.to_agent, key.priority, key.number, key.number)
        queued = takewhile(lambda span: span.first <= key.number, self._machine.spans_of(key.to_agent, key.priority))
        for span in chain(assigned, queued):
            if key.number <= span.last and key_in_span(self._spans.stored[span], key.number) == key:
                return span
        return None
