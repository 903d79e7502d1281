"""``Renumberer``: new numbers for the messages of an outbox whose disk was rolled back.

Messages are numbered within a *sequence*, the messages to one agent at one priority. A *span* is a run of consecutive
messages that share a row of the journal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.sqlite.journal import Done
from zmesh.errors import JournalError, ProtocolViolation
from zmesh.messaging.durable.expiry import expiry_of
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import RETRY_S, OutboxSpans, read_payloads, sent_span
from zmesh.messaging.durable.storage.rows import MAX_NUMBER, StoredSpan
from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan
from zmesh.messaging.runtime import NodeRuntime

MAX_CONFLICT: Final = MAX_NUMBER - (1 << 40)  # A conflict at a higher number would leave a sequence too few numbers.


class _TakenNumbers(NamedTuple):
    """A range of numbers under which a receiver has other messages."""

    first: int
    last: int


class Renumberer:
    """Gives messages new numbers when their receiver has other messages under the present ones.

    That happens after this node's disk was rolled back, to a backup for example: the journal has forgotten numbers that
    it had used. The receiver reports the conflict. The sequence is then paused, its spans move behind the receiver's
    last number in one transaction, and it is sent again. The messages keep their ids and their order.

    For example, the receiver has 1 to 9, but the restored journal remembers only 1 to 5, and calls two new messages 6
    and 7. They become 10 and 11.
    """

    def __init__(self, runtime: NodeRuntime, spans: OutboxSpans, shipper: Shipper, producer_id: int) -> None:
        self._runtime = runtime
        self._spans = spans
        self._table = spans.table
        # The shipper sends the outbox's spans. Its state machine, which does no I/O, decides which ones and when, and
        # returns effects for ``shipper.apply``.
        self._shipper = shipper
        self._machine = shipper.machine
        self._producer_id = producer_id
        self._conflicts: dict[OutboxKey, _TakenNumbers] = {}
        self.is_running = False  # While this is set, no other messages may be numbered.
        self._waiter: Callable[[], None] | None = None

    def call_when_done(self, waiter: Callable[[], None]) -> None:
        """Call ``waiter`` in the tick after the running transaction has ended."""
        self._waiter = waiter

    def resolve_conflict(self, node_id: str, to_agent: int, priority: int, first: int, last: int) -> None:
        """Renumber a sequence whose numbers ``first`` to ``last`` are taken at a node. Raises ``ProtocolViolation``."""
        if last > MAX_CONFLICT:
            raise ProtocolViolation(
                "impossible_kept",
                f"the receiver acknowledged durable messages up to sequence number {last}, which this node has not "
                "sent",
            )
        sequence = to_agent, priority
        if sequence in self._conflicts:
            return
        span = next((span for span in self._machine.spans_of(*sequence) if span.last >= first), None)
        if span is None or span.first > last:
            # The conflicting spans are gone. Resend the later spans, which the node has ignored.
            self._set_paused(sequence, is_paused=False)
            return
        reason = (
            f"this node's disk appears to have been rolled back: node {node_id} has received durable messages that "
            "are missing from this node's journal. Messages stored since the rollback will be renumbered and delivered"
        )
        self._runtime.incidents.report(IncidentKind.DISK_SET_BACK, source=node_id, reason=reason)
        if not self._conflicts:
            self._runtime.tasks.supervise("new numbers for durable messages", self._renumber_all)
        self._conflicts[sequence] = _TakenNumbers(first, last)
        self._set_paused(sequence, is_paused=True)

    def _set_paused(self, sequence: OutboxKey, *, is_paused: bool) -> None:
        """Pause or resume a sequence. Either call also queues its unacknowledged spans to be sent again."""
        self._shipper.apply(self._machine.set_paused(self._runtime.clock(), *sequence, is_paused=is_paused))

    async def _renumber_all(self) -> None:
        while self._conflicts:
            sequence = next(iter(self._conflicts))
            try:
                await self._renumber(sequence)
            except JournalError as error:
                reason = f"durable messages are on hold until their new sequence numbers can be stored: {error}"
                self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source="new numbers", reason=reason)
                await asyncio.sleep(RETRY_S)
        self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source="new numbers")

    async def _renumber(self, sequence: OutboxKey) -> None:
        self.is_running = True
        try:
            # An empty read is a barrier: when it returns, every message that has a number is committed.
            await read_payloads(self._table, [])
            moved = self._allocate_numbers(sequence)
            rows = {self._spans.stored[span].row: stored for span, stored in moved.items()}

            def committed(done: Done[None], _: None, error: Exception | None) -> None:
                if error is None:
                    # Update the memory immediately, or a reader would miss the old rows and report them as damaged.
                    self._replace(sequence, moved)
                done(None, error)

            # The journal calls ``committed`` after the transaction, which ends this wait by calling ``done``.
            await wait_for_callback(lambda done: self._table.renumber(rows, partial(committed, done)))
        finally:
            self.is_running = False
            if self._waiter is not None:
                self._runtime.loop.call_soon(self._waiter)
                self._waiter = None
        del self._conflicts[sequence]
        self._set_paused(sequence, is_paused=False)

    def _allocate_numbers(self, sequence: OutboxKey) -> dict[SentSpan, StoredSpan]:
        """Reserve unused numbers for the spans from the conflict on. Maps each span to a copy with those numbers."""
        taken = self._conflicts[sequence]
        number = max(taken.last, self._table.last_numbers[sequence])
        moved = {}
        for span in self._machine.spans_of(*sequence):
            if span.last >= taken.first:
                stored = msgspec.structs.replace(self._spans.stored[span], first=number + 1, last=number + span.length)
                stored.producer_id = self._producer_id
                # Each span records the lowest number of its sequence that is still in the outbox.
                stored.oldest = self._shipper.oldest(*sequence)
                shift = stored.first - span.first
                stored.attempts = {at + shift: count for at, count in stored.attempts.items()}
                moved[span] = stored
                number = stored.last
        self._table.last_numbers[sequence] = number
        return moved

    def _replace(self, sequence: OutboxKey, moved: dict[SentSpan, StoredSpan]) -> None:
        """Bring the spans in memory into line with the committed rows."""
        now = self._runtime.clock()
        shipper = self._shipper
        # The sequence is already paused. Pausing again ensures that no span counts as in flight.
        self._set_paused(sequence, is_paused=True)
        for before, stored in moved.items():
            if before not in self._spans.stored:
                # The span has expired during the transaction.
                self._spans.delete_soon(stored)
                continue
            # The senders' receipts now track the new numbers, and then stop tracking the old ones.
            shipper.receipts.move(before, sent_span(stored))
            shipper.receipts.forget(before)
            removed = shipper.remove(before)
            # The same payloads stay in the outbox, under their new numbers.
            self._spans.held_bytes += removed.payload_bytes
            shipper.apply(self._machine.withdraw(now, before))
            span = shipper.add(stored)
            shipper.apply(
                self._machine.append(now, [(span, stored.payload_bytes, expiry_of(stored, now, self._runtime))])
            )
