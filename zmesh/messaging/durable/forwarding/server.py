"""``ForwardingServer``: stores and delivers the durable messages of ephemeral machines.

Messages are stored in *spans*, which are runs of consecutive messages to one agent. A *ticket* is the sender's name for
a span or a request. To *recall* a span means to have the server delete it, because the sender delivers it another way.

Apart from storing spans, a sender can make three requests: to get copies of its spans, to recall spans, and to pause
before a recall. During a pause, the server does not *assign* waiting messages, that is, choose agents for them.

Two types have similar names. ``link``, an ``Outbox``, is the connection to the sender. ``outbox``, a ``DurableOutbox``,
is this node's store of undelivered durable messages.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import DecodeError, structs

from zmesh.errors import JournalError, PeerLost
from zmesh.messaging.durable.batches import size_of, stored_span
from zmesh.messaging.durable.forwarding.proofs import check_origin, ticket_of
from zmesh.messaging.durable.forwarding.wire import (
    ANSWER_S,
    SPAN_COST_BYTES,
    WINDOW_BYTES,
    ServerRequest,
    add_span,
    cost_of,
    transmit,
    with_payloads,
)
from zmesh.messaging.durable.locator import HELD, AgentLocator, decode_target
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.receipts import DECLINED, KEPT, PAUSED, RETURNED, STORED, SpanProgress
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.durable.codec import DurableBatchAck, DurableOutcome, ForwardedBatch, encode_durable
from zmesh.messaging.protocol.durable.effects import ReceivedSpan, SequenceKey
from zmesh.messaging.protocol.durable.sender import BATCH_BYTES
from zmesh.messaging.protocol.frames import Kind
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.rules import Act
from zmesh.transport.interfaces import BroadcastSigning

MAX_WATCHED: Final = WINDOW_BYTES // SPAN_COST_BYTES  # A server reports on this many spans of one sender.
LIMIT_DIVISOR: Final = 2  # Forwarded messages leave the server's own programs half of ``durable_limit_bytes``.


class ForwardingServer:
    """Stores the messages of ephemeral machines in this node's outbox, and reports their progress to the senders.

    An ephemeral machine, such as a container, may vanish with its disk. So its ``Forwarder`` passes each durable
    message to a permanent node, the *server*, which delivers it like one of its own. A signed proof (``proofs.py``)
    shows the receiver who the real sender is.
    """

    def __init__(self, runtime: NodeRuntime, signer: BroadcastSigning, locator: AgentLocator) -> None:
        self._runtime = runtime
        self._signer = signer
        self._locator = locator
        # Maps each sender's link to the progress of its unfinished spans. The outbox refers to progress objects only
        # weakly, so without these references the reports would stop.
        self._watched: dict[Outbox, dict[SpanProgress, None]] = {}
        # Each sender that is moving to another server has an event here, which ends its pause.
        self._pauses: dict[str, asyncio.Event] = {}

    async def store(self, link: Outbox, batch: ForwardedBatch, outbox: DurableOutbox | None) -> None:
        """Store a batch, and answer it. ``outbox`` is None if the journal cannot be opened."""
        node_id = link.origin.node_id
        wall_ms = self._runtime.wall_ms()
        pairs = zip(batch.spans, batch.options, strict=True)
        spans = [stored_span(batch, span, options, node_id, wall_ms, is_own=False) for span, options in pairs]

        # The batch is stored or declined as a whole.
        outcome = DECLINED
        if outbox is not None and outbox.has_spare_room(size_of(batch), LIMIT_DIVISOR):
            with suppress(JournalError, DecodeError):
                if all(map(self._is_acceptable, spans)):
                    await self._commit(link, batch, outbox, spans)
                    outcome = STORED

        reports = [DurableOutcome(span.to_agent, span.priority, span.first, outcome) for span in spans]
        if reports and link.closed is None:
            answer = encode_durable(DurableBatchAck(batch.journal_id, handled=reports))
            link.append(Route(link, Kind.DURABLE_ACK, 0, 0, 0, 0, 0), answer)
            link.flush_soonest()

        # A batch can also carry a request. Despite its name, ``recalled`` has the tickets of all three kinds.
        if batch.recalled:
            await self._answer_request(link, batch, batch.recalled, outbox)

    async def _answer_request(
        self, link: Outbox, batch: ForwardedBatch, tickets: list[str], outbox: DurableOutbox | None
    ) -> None:
        """Carry out a ``ServerRequest``: send copies of the sender's spans, pause, or delete recalled spans.

        The prefix of the first ticket says which request this is.
        """
        node_id = link.origin.node_id
        request = ServerRequest.of(tickets[0])
        if request is ServerRequest.SEND_COPIES:
            # After an error, the sender gets no answer, and gives this server up.
            with suppress(JournalError, PeerLost):
                if outbox is not None:
                    await self._send_copies(link, batch, outbox)
                # A batch without spans ends the answer.
                await transmit(self._runtime, link, structs.replace(batch, options=[], spans=[]))
        elif outbox is None:
            return
        elif request is ServerRequest.PAUSE:
            if node_id not in self._pauses:
                self._pauses[node_id] = asyncio.Event()
                self._runtime.tasks.spawn(self._pause(node_id, batch.journal_id, tickets[0], outbox))
        else:
            await self._answer_recall(node_id, batch.journal_id, tickets, outbox)

    async def _answer_recall(self, node_id: str, journal_id: bytes, tickets: list[str], outbox: DurableOutbox) -> None:
        """End the sender's pause, delete the recalled spans, and report for each ticket whether it was deleted."""
        if node_id in self._pauses:
            self._pauses[node_id].set()
        removed = await _recall(outbox, node_id, set(tickets))
        reports = []
        for ticket in tickets:
            outcome = RETURNED if ticket in removed else KEPT
            # The answer concerns no message, so its position is a placeholder, and ``error`` has the ticket.
            reports.append(DurableOutcome(to_agent=0, priority=0, number=1, outcome=outcome, error=ticket))
        outbox.acks.send(node_id, DurableBatchAck(journal_id, handled=reports))

    async def _pause(self, node_id: str, journal_id: bytes, ticket: str, outbox: DurableOutbox) -> None:
        """Stop assigning messages while a sender moves to another server, so that none is delivered by both.

        The answer is ``PAUSED``, or ``KEPT`` to refuse. The pause ends with the sender's next recall, or after a
        timeout.
        """

        def answer(outcome: str) -> None:
            # The answer must not overtake the reports about messages that were delivered.
            outbox.acks.senders.setdefault(journal_id, node_id)
            placeholder = ReceivedSpan(SequenceKey(journal_id, to_agent=0, priority=0), first=1, last=1)
            outbox.acks.add_outcome(placeholder, outcome, error=ticket, producer_id=0, may_wait=False)

        try:
            if not any(link.origin.node_id == node_id and spans for link, spans in self._watched.items()):
                answer(KEPT)  # A node without messages here must not hold up those of others.
                return
            async with outbox.assigner.paused() as in_transit:
                if any(span.origin == node_id for span in in_transit):
                    answer(KEPT)
                    return
                answer(PAUSED)
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._pauses[node_id].wait(), self._runtime.with_min_wait(ANSWER_S))
        finally:
            del self._pauses[node_id]

    async def _send_copies(self, link: Outbox, request: ForwardedBatch, outbox: DurableOutbox) -> None:
        """Send a node its waiting spans, so that it can recall those that it no longer knows."""
        node_id = link.origin.node_id

        def is_wanted(span: StoredSpan) -> bool:
            # ``HELD`` is no real agent. It addresses the spare copies of events that are kept for unknown queue groups.
            return span.origin == node_id and span.to_agent != HELD and bool(ticket_of(span))

        async def send_one_batch(spans: deque[StoredSpan]) -> None:
            batch = structs.replace(request, options=[], spans=[])
            room = BATCH_BYTES
            while spans and (cost_of(spans[0]) <= room or not batch.spans):
                stored = spans.popleft()
                room -= cost_of(stored)
                add_span(batch, stored, node_id, stored.trace, self._runtime)
            was_sent = await transmit(self._runtime, link, batch)
            if not was_sent:
                raise PeerLost(f"node {node_id} does not read the copies of its durable messages")

        # Check first whether the node has any spans here. ``locked_rows`` delays all assignments, and most nodes that
        # ask have only just started.
        has_backlog = any(node_id in backlog.origins for backlog in outbox.backlogs.all.values())
        if has_backlog or any(map(is_wanted, outbox.all_stored())):
            async with outbox.assigner.locked_rows(is_wanted, deletes=False) as rows:
                async for spans in with_payloads(outbox.table, rows):
                    queue = deque(spans)
                    while queue:
                        # Receivers before version 0.8 get no forwarded messages while a sender may still recall them.
                        # Restart that waiting period.
                        outbox.postpone_earlier_versions()
                        await send_one_batch(queue)

    def _is_acceptable(self, span: StoredSpan) -> bool:
        """Whether to store a span.

        The receiver applies the policy, so this only keeps out forged spans, and nodes that may send nothing at all.
        Raises ``DecodeError`` if the target is invalid.
        """
        if span.target:
            decode_target(span.target)
        acts = (Act.PUBLISH,) if span.group else (Act.SEND, Act.ASK)
        may_send = any(self._runtime.access.may_on_some_target(span.from_node, act) for act in acts)
        # A node may forward only its own messages: ``origin`` is the claimed sender, and ``from_node`` the link's peer.
        return may_send and span.origin == span.from_node and check_origin(span, self._signer)

    async def _commit(
        self, link: Outbox, batch: ForwardedBatch, outbox: DurableOutbox, spans: list[StoredSpan]
    ) -> None:
        """Store spans in this node's outbox, and arrange for their outcomes to be reported to the sender."""
        if link not in self._watched:
            self._watched = {other: watched for other, watched in self._watched.items() if other.closed is None}
            self._watched[link] = {}
        watched = self._watched[link]
        outbox.acks.senders[batch.journal_id] = link.origin.node_id

        def report(span: ReceivedSpan, progress: SpanProgress, first: int, last: int, outcome: str, error: str) -> None:
            # This outbox has renumbered the messages. Report them under the numbers that their sender knows.
            shift = span.first - progress.numbers.start
            if outcome == STORED:
                if span.sequence.to_agent != HELD and len(watched) < MAX_WATCHED:
                    watched[progress] = None
            elif link.closed is None:
                part = span._replace(first=first + shift, last=last + shift)
                outbox.acks.add_outcome(part, outcome, error, batch.producer_id, may_wait=True)
            if progress.has_ended:
                watched.pop(progress, None)

        commits = []
        for stored in spans:
            sequence = SequenceKey(batch.journal_id, stored.to_agent, stored.priority)
            as_sent = ReceivedSpan(sequence, stored.first, stored.last)
            commits.append(outbox.adopt(stored, on_outcome=partial(report, as_sent)))
        await asyncio.gather(*commits)
        self._locator.prepare_delivery()


async def _recall(outbox: DurableOutbox, node_id: str, recalled: set[str]) -> set[str]:
    """Delete a sender's spans with these tickets, unless they are being delivered. Returns the deleted tickets."""

    def is_wanted(span: StoredSpan) -> bool:
        return span.origin == node_id and ticket_of(span) in recalled

    with suppress(JournalError):
        async with outbox.assigner.locked_rows(is_wanted, deletes=True) as rows:
            outbox.postpone_earlier_versions()
            return set(map(ticket_of, rows))
    # The journal has failed, and may have deleted some spans. Report all as deleted, so that the sender sends them
    # again: a duplicate is better than a loss.
    return recalled
