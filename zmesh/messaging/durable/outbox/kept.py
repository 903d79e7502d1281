"""``KeptMessages``: messages that stay in the outbox, because only an ephemeral machine has stored them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, takewhile
from typing import Final

from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.letter_copies.keys import key_in_span
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import OutboxSpans
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.durable.work_queue import WorkQueue
from zmesh.messaging.protocol.durable import SentSpan
from zmesh.messaging.protocol.frames import LetterKey, SequencePosition
from zmesh.messaging.protocol.work_queue import ABSENT_S
from zmesh.messaging.runtime import NodeRuntime

# The node's last reports may arrive after the news that its agent has gone, so its messages are resent only after this.
LAST_REPORTS_S: Final = ABSENT_S
# A node that leaves waits this long for acks about kept messages. That suffices for a receiver without a backlog.
LAST_ACKS_S: Final = 1.0


class KeptMessages:
    """Sends kept messages again when their agent's id has left the ephemeral node that stored them.

    Like a work item, a kept message is tracked in ``AssignedWork`` until it has ended. Unlike one, it never changes its
    agent or its number, so the receiver need not ask whether it is still assigned.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        acks: DurableBatchAcks,
        spans: OutboxSpans,
        shipper: Shipper,
        work: WorkQueue,
        locator: AgentLocator,
    ) -> None:
        self._runtime = runtime
        self._acks = acks
        self._spans = spans
        self._machine = shipper.machine
        self._backlog = shipper.backlog
        self._assigned = shipper.backlog.assigned
        self._work = work
        self._locator = locator
        self.ack_arrived: asyncio.Event | None = None  # It exists only once the node leaves, to keep acks cheap.
        self._offered: dict[tuple[int, int], str] = {}  # the node that has yet to answer for each sequence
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

    async def finish(self, *, hands_over: bool) -> None:
        """Before this node leaves, settle what it can with the receivers, because its next process may not find them.

        A server waits for its messages to end. Any other program may not run again for days, and would then repeat its
        last messages after each deploy. So it hands its own over to the receivers that confirm that they keep running.
        """
        arrived = self.ack_arrived = asyncio.Event()

        async def wait_while(is_pending: Callable[[], bool]) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_ACKS_S):
                    while is_pending():
                        arrived.clear()
                        await arrived.wait()

        if hands_over:
            await wait_while(self._expects_acks)
            self._offer()
            await wait_while(lambda: bool(self._offered))
        else:
            await wait_while(self._expects_outcomes)

    def _is_on_ephemeral_node(self, agent_id: int) -> bool:
        home = self._locator.home_of(agent_id)
        return (
            home is not None and self._locator.is_up(home) and self._locator.keeps_copies(self._runtime.node_id, home)
        )

    def _expects_acks(self) -> bool:
        unacked = (agent_id for agent_id in self._machine.agents if not self._machine.is_all_acked(agent_id))
        return any(map(self._is_on_ephemeral_node, unacked))

    def _expects_outcomes(self) -> bool:
        return self._expects_acks() or any(self._is_on_ephemeral_node(agent_id) for agent_id, _ in self._spans.kept)

    def _offer(self) -> None:
        offers: dict[str, list[SequencePosition]] = {}
        for sequence in self._spans.kept:
            to_agent, priority = sequence
            node_id = self._assigned.first_node(to_agent, priority)
            if self._locator.home_of(to_agent) == node_id and self._locator.is_up(node_id):
                self._offered[sequence] = node_id
                last = self._assigned.last_stored(to_agent, priority)
                offers.setdefault(node_id, []).append(SequencePosition(to_agent, priority, last))
        for node_id, positions in offers.items():
            self._acks.send_hand_over(node_id, self._spans.table.journal.journal_id, positions)

    def receive_hand_over(self, node_id: str, positions: list[SequencePosition]) -> None:
        """Delete this node's own messages, as far as their receiver has agreed to that."""
        for position in positions:
            sequence = position.to_agent, position.priority
            if self._offered.get(sequence) != node_id:
                continue
            del self._offered[sequence]
            for span in list(self._spans.kept.get(sequence, ())):
                if span.last <= position.last and not self._spans.stored[span].origin:
                    self._work.remove(span)
        if self.ack_arrived is not None:
            self.ack_arrived.set()

    def store_progress(self) -> None:
        """Shorten the rows of partly handled spans, so that the next process sends only the rest.

        The rows then differ from the spans in memory, so call this only when the journal is about to close.
        """
        firsts = {}
        for span, stored in self._spans.stored.items():
            if not stored.target and (stored.attempts or span in self._assigned):
                rest = next(self._work.unfinished_parts(span), span)
                if rest.first > span.first:
                    firsts[stored.row] = rest.first
        if firsts:
            with suppress(JournalError):  # The whole spans are then sent again, as after a crash.
                self._spans.table.shorten(firsts)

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
