"""``KeptMessages``: messages that stay in the outbox, because only an ephemeral machine has stored them.

A sender normally deletes a message once the receiving node has stored it. An ephemeral machine may vanish with its
disk, so the sender *keeps* the message until it has ended, for example by being handled. The ephemeral node is the
*holder*.

A sequence (the messages to one agent at one priority) is *lost* if its holder stays down, its agent has moved to
another node, or its node reports that it lacks the messages. ``bookmarks/recovery.py`` then decides what to resend.

Messages are stored in *spans*: runs of consecutive messages that share a row of the journal. An agent's *home* is the
node on which it is registered now, which is normally the holder.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, takewhile
from math import inf
from typing import Final

from zmesh.errors import JournalError
from zmesh.messaging.durable.letter_copies.keys import key_in_span
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import OutboxSpans
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.work_queue import WorkQueue
from zmesh.messaging.protocol.durable.codec import DurableBatchAck, LetterKey, SequencePosition
from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan
from zmesh.messaging.protocol.durable.work_queue import ABSENT_S
from zmesh.messaging.runtime import NodeRuntime

# A sequence counts as lost only after this time, because the holder's last reports may arrive after the news
# that its agent has gone.
LAST_REPORTS_S: Final = ABSENT_S
# A node that leaves waits this long for acks about kept messages. That suffices for a receiver without a backlog.
LAST_ACKS_S: Final = 1.0


class KeptMessages:
    """Tracks kept messages across restarts, and notices when their agent's id has left the node that holds them.

    The outbox also holds on to *work items*: messages that any agent of a capability or queue may handle. Kept messages
    reuse their bookkeeping, so ``WorkQueue`` ends and resends both kinds. Only the row of a work item has a ``target``,
    which names that capability or queue.

    For example, a holder stores the messages 1 to 9, reports 1 to 3 as handled, and vanishes. ``find_lost`` adds the
    sequence to ``lost``. If the recovery learns that 4 and 5 were handled too, it calls ``end_up_to`` with 5, and then
    ``resend`` for the rest. If it cannot decide yet, it calls ``postpone``.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        spans: OutboxSpans,
        shipper: Shipper,
        work: WorkQueue,
        locator: AgentLocator,
    ) -> None:
        self._runtime = runtime
        self._shipper = shipper
        self._spans = spans
        # The shipper sends spans. Its state machine, a ``DurableSender``, has those that are not acknowledged yet.
        self._machine = shipper.machine
        self._workload = shipper.workload
        # A span is *assigned* to a node from when that node has stored it until its messages have ended.
        self._assigned = shipper.workload.assigned
        self._work = work
        self._locator = locator
        # The keys are the lost sequences. If a node has reported missing messages, the value is the number of the last
        # message that it has. If the sequence is lost because its receiver is gone, the value is None.
        self.lost = work.lost_kept
        self.awaits_acks = False  # Acks are passed to ``receive_ack`` only if this is set, which keeps them cheap.
        self._ack_arrived = asyncio.Event()
        # A sequence counts as lost at this time. Each key is (sequence, its agent's new node).
        self._lost_at: dict[tuple[OutboxKey, str | None], float] = {}
        # The holders of these sequences have not reported to this process. The values are their last kept numbers.
        self._progress_unknown_up_to: dict[OutboxKey, int] = {}
        self._spans_naming_holder: list[SentSpan] = []  # The rows of these spans name a holder.

    def restore(self, rows: list[StoredSpan]) -> list[StoredSpan]:
        """Track the spans that an earlier process has left with their holders. Returns the others."""
        # ``store_progress`` has written the holder's name into the last kept row of each sequence. That row and all
        # before it are kept messages.
        last_kept_rows = {(row.to_agent, row.priority): row for row in rows if row.node and not row.target}
        others = []
        for stored in rows:
            last_kept = last_kept_rows.get((stored.to_agent, stored.priority))
            if last_kept is None or stored.last > last_kept.last:
                others.append(stored)
                continue
            span = self._shipper.add(stored, is_restored=True)
            if stored.node and not stored.target:
                self._spans_naming_holder.append(span)
            self._shipper.assign(span, last_kept.node)
        self._progress_unknown_up_to = {sequence: last_kept.last for sequence, last_kept in last_kept_rows.items()}
        self.awaits_acks = bool(last_kept_rows)
        return others

    def receive_ack(self, node_id: str, ack: DurableBatchAck) -> None:
        """Note the sequences whose progress is known again, because their holder reports it in this ack."""
        for position in ack.ended:
            sequence = position.to_agent, position.priority
            # A report of 0 does not count. It may come from a new machine that has taken the holder's name, and that
            # knows nothing about what the holder has handled.
            if position.last and self.holder_of(sequence) == node_id:
                self._progress_unknown_up_to.pop(sequence, None)
        self._ack_arrived.set()

    def is_progress_unknown(self, sequence: OutboxKey) -> bool:
        """Whether any of the sequence's kept messages may have been handled while this node was down."""
        first_kept = self.first_number(sequence)
        last_restored = self._progress_unknown_up_to.get(sequence, 0)
        return 0 < first_kept <= last_restored

    def holder_of(self, sequence: OutboxKey) -> str | None:
        """The node that has stored the sequence's kept messages; None if there are none."""
        return self._assigned.first_node(*sequence) if sequence in self._spans.kept else None

    def first_number(self, sequence: OutboxKey) -> int:
        """The number of the sequence's first kept message; 0 if there is none."""
        return self._assigned.first_stored(*sequence)

    def unfinished(self, sequence: OutboxKey) -> Iterator[LetterKey]:
        """Yield the sequence's kept messages that are not known to have ended."""
        for span in self._spans.kept.get(sequence, ()):
            for part in self._work.unfinished_parts(span):
                for number in range(part.first, part.last + 1):
                    yield key_in_span(self._spans.stored[span], number)

    # -- when a holder is lost -----------------------------------------------------------------------------------------

    def find_lost(self, now: float) -> None:
        """Add the sequences whose receivers have been gone for long enough to ``lost``.

        A sequence is added once when its holder is gone, and once more when its agent appears on another node.
        """
        before = self._lost_at
        self._lost_at = {}
        for sequence in self._spans.kept:
            if not self._is_receiver_gone(sequence):
                continue
            to_agent, _ = sequence
            home = self._locator.home_of(to_agent)
            wait_s = 0.0 if self.is_progress_unknown(sequence) else LAST_REPORTS_S
            lost_at = before.get((sequence, home), now + wait_s)
            if lost_at <= now and sequence not in self.lost:
                self.lost[sequence] = None
                # Do not add the sequence again until its agent moves.
                lost_at = inf
            self._lost_at[sequence, home] = lost_at

    def _is_receiver_gone(self, sequence: OutboxKey) -> bool:
        """Whether the agent has moved to another node, or has vanished while the holder is down."""
        to_agent, _ = sequence
        holder = self.holder_of(sequence)
        home = self._locator.home_of(to_agent)
        if holder is None or home == holder:
            return False
        return home is not None or not self._locator.is_up(holder)

    def is_still_lost(self, sequence: OutboxKey) -> bool:
        """Check a lost sequence again. If this node has just started, it may only have been slow to find the holder.

        A node's own report that it lacks the messages needs no second check.
        """
        return self.lost[sequence] is not None or self._is_receiver_gone(sequence)

    def end_up_to(self, sequence: OutboxKey, last: int) -> None:
        """Mark the sequence's messages up to the number ``last`` as ended, so that they are not sent again."""
        self._work.end_up_to(SequencePosition(*sequence, last))
        self._ack_arrived.set()

    def resend(self, sequence: OutboxKey) -> None:
        """Return the rest of a lost sequence to the send queue. It waits there for the agent, and can expire."""
        last_at_receiver = self.lost.pop(sequence) or 0
        position = SequencePosition(*sequence, last_at_receiver)
        self._progress_unknown_up_to.pop(sequence, None)
        if self._assigned.last_stored(*sequence) > position.last:
            self._work.resend_after(position)
            return
        home = self._locator.home_of(position.to_agent)
        if home is not None:
            # No kept message is left to resend. But the agent's new node has rejected any later messages, because it
            # lacked the kept ones. Act as if it had reported a gap, which resends all unacknowledged messages.
            self._shipper.apply(self._machine.gap(self._runtime.clock(), home, *sequence, last=0))

    def postpone(self, sequence: OutboxKey) -> None:
        """Stop treating a sequence as lost for now, because its holder may only be temporarily unreachable."""
        del self.lost[sequence]

    # -- when this node leaves -----------------------------------------------------------------------------------------

    async def wait_for_outcomes(self) -> None:
        """Wait up to ``LAST_ACKS_S`` for the messages to running ephemeral nodes to end."""
        self.awaits_acks = True
        if self._progress_unknown_up_to:
            # A new machine may have taken a holder's name, and only its answer shows that it lacks the messages.
            self._work.ask_for_progress()
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_ACKS_S):
                while any(map(self._is_on_ephemeral_node, self.pending_agents())):
                    self._ack_arrived.clear()
                    await self._ack_arrived.wait()

    def _is_on_ephemeral_node(self, agent_id: int) -> bool:
        """Whether the agent is on a running ephemeral node, for which this node keeps its messages."""
        home = self._locator.home_of(agent_id)
        return (
            home is not None and self._locator.is_up(home) and self._locator.keeps_copies(self._runtime.node_id, home)
        )

    def pending_agents(self) -> list[int]:
        """The agents for which this node has unacknowledged or kept messages."""
        unacked = (agent_id for agent_id in self._machine.agents if not self._machine.is_all_acked(agent_id))
        kept = (agent_id for agent_id, _ in self._spans.kept)
        return [*unacked, *kept]

    def store_progress(self) -> None:
        """Shorten the rows of partly handled spans, and name each sequence's holder in its last kept row.

        The rows then differ from the spans in memory, so call this only when the journal is about to close.
        """
        firsts = self._first_unfinished_by_row()
        holders = self._holder_names_by_row()
        with suppress(JournalError):  # The whole spans are then sent again, as after a crash.
            if firsts:
                self._spans.table.shorten(firsts)
            if holders:
                self._spans.table.store_nodes(holders)

    def _first_unfinished_by_row(self) -> dict[int, int]:
        """Map each row that can be shortened to the number of its first unfinished message."""
        firsts = {}
        for span, stored in self._spans.stored.items():
            may_be_partly_handled = stored.attempts or span in self._assigned
            if may_be_partly_handled:
                unfinished = next(self._work.unfinished_parts(span), span)
                if unfinished.first > span.first:
                    firsts[stored.row] = unfinished.first
        return firsts

    def _holder_names_by_row(self) -> dict[int, str]:
        """Map each sequence's last kept row to its holder, and the other rows that name a holder to ""."""
        holders = {self._spans.stored[span].row: "" for span in self._spans_naming_holder if span in self._spans.stored}
        for spans in self._spans.kept.values():
            last = self._spans.stored[next(reversed(spans))]
            holders[last.row] = last.node
        return holders

    # -- dead letters --------------------------------------------------------------------------------------------------
    #
    # When a holder gives up on a message, it reports a dead letter by its ``LetterKey``. ``letter_copies/copies.py``
    # then calls ``read`` to copy the message into this node's dead letters, and ``end`` to remove it from the outbox.

    async def read(self, node_id: str, key: LetterKey) -> StoredSpan | None:
        """Read a message that was sent to a node. Returns None if the outbox does not have it."""
        span = self._find(key)
        if span is None:
            return None
        stored = self._spans.stored[span]
        home = self._locator.home_of(key.to_agent)
        is_agent_elsewhere = home and home != node_id
        if is_agent_elsewhere and stored.node != node_id:
            return None
        payloads = await self._spans.read([span])
        return stored.part(key.number, key.number, payloads[span]) if span in payloads else None

    def end(self, key: LetterKey) -> None:
        """Never send a message again, because it is a dead letter here now."""
        span = self._find(key)
        if span is not None and span in self._assigned:
            self._work.end_parts(span, [(key.number, key.number)])
            if span not in self._spans.stored:
                # That was the span's last unfinished message, so the whole span counts as finished.
                self._workload.finished[key.to_agent] += span.length

    def _find(self, key: LetterKey) -> SentSpan | None:
        """Return the span that contains a message, whether or not its receiver has acknowledged it."""
        assigned = self._assigned.spans_overlapping(key.to_agent, key.priority, key.number, key.number)
        queued = takewhile(lambda span: span.first <= key.number, self._machine.spans_of(key.to_agent, key.priority))
        for span in chain(assigned, queued):
            if key.number <= span.last and key_in_span(self._spans.stored[span], key.number) == key:
                return span
        return None
