"""``DurableSender`` decides when each message in a sender's journal is sent, and to which node.

It works on *spans*: ranges of consecutive messages in a *sequence*, the stream to one agent at one priority.
"""

from __future__ import annotations

import enum
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import chain
from typing import Final

from zmesh.errors import ProtocolViolation, check
from zmesh.messaging.protocol.durable.effects import (
    SPARE,
    ForgetMessages,
    OutboxKey,
    RemovalCause,
    SendDurableBatch,
    SenderEffect,
    SentSpan,
)

# For the size limits below, each message counts as its payload plus this overhead. This keeps a batch of tiny messages
# to at most 1024 messages (``BATCH_BYTES / RECORD_BYTES``).
RECORD_BYTES: Final = 64
# Messages are stored together in one journal row, up to this total size. A larger message gets its own row.
SPAN_BYTES: Final = 16 * 1024
BATCH_BYTES: Final = 64 * 1024
# At most this many bytes may be unacknowledged per node, unless a single message is larger.
WINDOW_BYTES: Final = 1024 * 1024
# When several agents have messages of equal priority, a batch takes this many bytes for each agent, round-robin.
QUANTUM_BYTES: Final = BATCH_BYTES // 8
# Every eighth batch takes lower-priority messages first, so that they are not starved.
LOW_PRIORITY_EVERY: Final = 8

# Whether a span may be sent to the named node now.
MaySend = Callable[[str, SentSpan], bool]


class OutboxState(enum.Enum):
    """Whether a range of messages is waiting to be sent, awaits an acknowledgement, or needs no further sending."""

    WAITING = "waiting"
    UNACKED = "unacked"
    ENDED = "ended"


# These aliases avoid enum lookups on the hot path.
WAITING = OutboxState.WAITING
UNACKED = OutboxState.UNACKED
ENDED = OutboxState.ENDED


class OutboxEntry:
    """A range of messages in the sender's journal. ``cost`` is the payload size plus ``RECORD_BYTES`` per message."""

    __slots__ = ("cost", "expires_at", "span", "state")

    def __init__(self, span: SentSpan, cost: int, expires_at: float | None) -> None:
        self.span = span
        self.cost = cost
        self.expires_at = expires_at
        self.state = WAITING


class OutboundSequence:
    """The sender's queue for one agent and priority.

    A span moves from ``waiting`` to ``unacked`` when it is sent, and back if it may have been lost. All spans in
    ``unacked`` went to ``last_node``, and count towards that node's ``unacked_bytes``.

    So a sequence has messages in flight to one node at most. For example, the agent moves from node A to node B.
    ``next_node`` is then None until the spans sent to A are acknowledged or requeued, and only then becomes B.
    """

    __slots__ = (
        "expired_count",
        "is_declined",
        "is_paused",
        "last_node",
        "max_sent",
        "newest",
        "next_node",
        "priority",
        "to_agent",
        "unacked",
        "waiting",
    )

    def __init__(self, to_agent: int, priority: int) -> None:
        self.to_agent = to_agent
        self.priority = priority
        self.waiting: deque[OutboxEntry] = deque()
        self.unacked: deque[OutboxEntry] = deque()
        # This counts the spans in ``waiting`` that have expired and are not removed yet.
        self.expired_count = 0
        # This is the highest message number that has been queued so far.
        self.newest = 0
        # If true, nothing is sent, and acknowledgements are ignored. The sender pauses while it renumbers messages,
        # because a rollback of its disk has made it use some numbers twice.
        self.is_paused = False
        # If true, the receiver takes no messages of the sequence for now, so they must not occupy its window.
        self.is_declined = False
        # No higher number was ever sent, so a node may not acknowledge one.
        self.max_sent = 0
        self.last_node: ReceivingNode | None = None
        self.next_node: ReceivingNode | None = None

    def has_waiting(self) -> bool:
        """Drop expired spans from the front of ``waiting``, and return whether any span remains."""
        waiting = self.waiting
        while waiting and waiting[0].state is ENDED:
            waiting.popleft()
            self.expired_count -= 1
        return bool(waiting)

    def mark_expired(self) -> None:
        """Count a waiting span as expired, and remove such spans once they exceed ``SPARE`` and half the queue."""
        self.expired_count += 1
        if self.expired_count > SPARE and self.expired_count * 2 > len(self.waiting):
            self.waiting = deque(entry for entry in self.waiting if entry.state is not ENDED)
            self.expired_count = 0


class ReceivingNode:
    """Builds the batches for one node. Higher priorities go first, and sequences of equal priority take turns."""

    __slots__ = (
        "_batch_count",
        "_last_assigned",
        "_may_send",
        "_queues",
        "node_id",
        "unacked_bytes",
        "unacked_sequences",
    )

    def __init__(self, node_id: str, last_assigned: Callable[[int, int], int], may_send: MaySend | None) -> None:
        """``DurableSender.__init__`` explains ``last_assigned`` and ``may_send``."""
        self._may_send = may_send
        self._last_assigned = last_assigned
        self.node_id = node_id
        # These sequences have spans that the node has not acknowledged yet.
        self.unacked_sequences: dict[OutboundSequence, None] = {}
        self.unacked_bytes = 0
        # Each priority has a round-robin queue of the sequences that have messages to send.
        self._queues: dict[int, OrderedDict[OutboundSequence, None]] = {}
        self._batch_count = 0

    def enqueue(self, sequence: OutboundSequence) -> None:
        """Record that the sequence has messages for this node."""
        queue = self._queues.get(sequence.priority)
        if queue is None:
            queue = self._queues[sequence.priority] = OrderedDict()
        queue[sequence] = None

    def batches(self) -> Iterator[SendDurableBatch]:
        """Yield batches of waiting messages, until the limits on unacknowledged data are reached."""
        while any(self._queues.values()):
            spans: list[SentSpan] = []
            afters: list[int] = []
            self._fill_batch(spans, afters)
            if not spans:
                return
            self._batch_count += 1
            yield SendDurableBatch(self.node_id, tuple(spans), tuple(afters))

    def _priority_order(self) -> list[int]:
        """Return the priorities that have waiting messages, highest first.

        For every eighth batch, a lower priority moves to the front, which prevents starvation.
        """
        order = sorted((priority for priority, queue in self._queues.items() if queue), reverse=True)
        if len(order) > 1 and self._batch_count % LOW_PRIORITY_EVERY == LOW_PRIORITY_EVERY - 1:
            promotions = self._batch_count // LOW_PRIORITY_EVERY
            lower = order.pop(1 + promotions % (len(order) - 1))
            order.insert(0, lower)
        return order

    def _fill_batch(self, spans: list[SentSpan], afters: list[int]) -> None:
        """Collect one batch in ``spans``. For each span, ``afters`` gets the number of the preceding message.

        The sequences of one priority take turns: each adds about ``QUANTUM_BYTES``, and moves to the back of the queue.
        The batch ends at the first span that does not fit. Its sequence stays at the front, for the next batch.
        """
        room_bytes = min(BATCH_BYTES, WINDOW_BYTES - self.unacked_bytes)
        for priority in self._priority_order():
            queue = self._queues[priority]
            while queue:
                sequence = next(iter(queue))
                if sequence.next_node is not self or not sequence.has_waiting():
                    # Since it was enqueued, the sequence was paused, redirected or emptied.
                    del queue[sequence]
                    continue
                cost = sequence.waiting[0].cost
                if cost > room_bytes:
                    # The span does not fit, so it normally waits for a later batch. A span larger than ``BATCH_BYTES``
                    # would never fit, so it gets a batch of its own.
                    exceeds_window = self.unacked_bytes and self.unacked_bytes + cost > WINDOW_BYTES
                    if spans or exceeds_window:
                        return
                    if self._may_send is not None and not self._may_send(self.node_id, sequence.waiting[0].span):
                        del queue[sequence]
                        continue
                    room_bytes = cost
                fair_share_bytes = room_bytes if len(queue) == 1 else max(cost, min(room_bytes, QUANTUM_BYTES))
                used_bytes = self._add_to_batch(sequence, fair_share_bytes, spans, afters)
                room_bytes -= used_bytes
                if sequence.waiting and used_bytes:
                    queue.move_to_end(sequence)
                else:
                    del queue[sequence]
                if room_bytes < RECORD_BYTES:
                    return

    def _add_to_batch(self, sequence: OutboundSequence, budget: int, spans: list[SentSpan], afters: list[int]) -> int:
        """Move up to ``budget`` bytes from ``waiting`` to ``unacked``, and into the batch. Returns the bytes moved."""
        waiting = sequence.waiting
        unacked = sequence.unacked
        used = 0
        after = unacked[-1].span.last if unacked else self._last_assigned(sequence.to_agent, sequence.priority)
        while waiting:
            entry = waiting[0]
            if entry.state is ENDED:
                waiting.popleft()
                sequence.expired_count -= 1
                continue
            if used + entry.cost > budget:
                break
            if self._may_send is not None and not self._may_send(self.node_id, entry.span):
                break
            used += entry.cost
            entry.state = UNACKED
            unacked.append(waiting.popleft())
            spans.append(entry.span)
            afters.append(after)
            after = entry.span.last
        if not used:
            return 0
        sequence.last_node = self
        sequence.max_sent = max(sequence.max_sent, after)
        self.unacked_sequences[sequence] = None
        self.unacked_bytes += used
        return used


class DurableSender:
    """The state machine that sends durable messages. Its methods return effects, which must be carried out in order.

    There is one queue for each receiving agent and priority. Messages are sent to the agent's node, and are deleted
    when that node acknowledges that it has stored them. Links are reliable, so there is no retransmission timer.
    Messages are sent again only after the link was lost, or when the node reports a gap.

    Each message is sent with ``after``: the number of the closest earlier message that the sender still stores, or 0.
    The receiver uses this number to detect missing messages. ``after`` is computed when the message is sent, because a
    stored value would be wrong once the earlier message has expired. For example, if 1 and 3 are stored and 2 has
    expired, then 3 is sent with ``after=1``, and the receiver does not wait for 2.

    An input changes some sequences, and then calls ``advance``, which is the only method that sends.
    """

    def __init__(self, last_assigned: Callable[[int, int], int] = lambda _agent, _priority: 0) -> None:
        """Create a sender.

        Some messages stay in the journal after their acknowledgement, in case another agent has to take them over.
        ``last_assigned(agent, priority)`` returns the highest number among those messages, or 0. The sender passes this
        number to the receiver, which uses it to detect lost messages.
        """
        self._last_assigned = last_assigned
        # The driver may set this before the first input. A span that it refuses waits, with the rest of its sequence,
        # until the driver calls ``advance``.
        self.may_send: MaySend | None = None
        # This counts ignored acknowledgements and gap reports, such as those from a node that was not the receiver.
        self.stray_answers = 0
        self.sequences: dict[OutboxKey, OutboundSequence] = {}
        self._sequences_by_agent: dict[int, list[OutboundSequence]] = {}
        # This maps each agent to its node.
        self._locations: dict[int, str] = {}
        self._nodes: dict[str, ReceivingNode] = {}
        # This heap has (expiry time, serial number, entry) tuples.
        self.expiries: list[tuple[float, int, OutboxEntry]] = []
        # This counter breaks ties in the heap ``expiries``, whose entries cannot be compared.
        self._serial = 0
        # This counts the unfinished spans with an expiry time, to decide when to compact ``expiries``.
        self._expiring = 0

    # -- sending -------------------------------------------------------------------------------------------------------

    def append(self, now: float, spans: Iterable[tuple[SentSpan, int, float | None]]) -> tuple[SenderEffect, ...]:
        """Queue messages for sending, once they are committed to the journal.

        Each item of ``spans`` is (span, payload size, expiry time). The spans must be in ascending order.
        """
        touched: dict[OutboundSequence, None] = {}
        for span, size, expires_at in spans:
            sequence = self._sequence(span.to_agent, span.priority)
            if span.first <= sequence.newest:
                check(False, f"{span} is out of order: its stream is already at sequence number {sequence.newest}")
            sequence.newest = span.last
            entry = OutboxEntry(span, size + RECORD_BYTES * span.length, expires_at)
            sequence.waiting.append(entry)
            if expires_at is not None:
                self._schedule_expiry(entry, expires_at)
            touched[sequence] = None
        return self.advance(now, touched)

    def set_location(self, now: float, agent: int, node_id: str | None) -> tuple[SenderEffect, ...]:
        """Record which node hosts an agent. None means that the node is unknown.

        Messages in flight are not redirected: the sender waits until they are acknowledged or lost.
        """
        if self._locations.get(agent) == node_id:
            return ()
        if node_id is None:
            self._locations.pop(agent, None)
        else:
            self._locations[agent] = node_id
        return self.advance(now, self._sequences_by_agent.get(agent, ()))

    def advance(self, now: float, sequences: Iterable[OutboundSequence]) -> tuple[SenderEffect, ...]:
        """Drop expired messages, and then send as many waiting messages as possible.

        Call this after changing any sequences, and pass the changed sequences.
        """
        effects = list(self._expire(now))
        nodes: dict[ReceivingNode, None] = {}
        for sequence in sequences:
            if sequence.last_node is not None:
                # Try sending to this node again: an acknowledgement may have made room for more messages.
                nodes[sequence.last_node] = None
            location = None if sequence.is_paused or sequence.is_declined else self._locations.get(sequence.to_agent)
            # Send nothing while the agent's node is unknown, or while its previous node has unacknowledged messages.
            has_moved = sequence.last_node is not None and sequence.last_node.node_id != location
            if location is None or (has_moved and sequence.unacked):
                sequence.next_node = None
                continue
            node = self._nodes.get(location)
            if node is None:
                node = self._nodes[location] = ReceivingNode(location, self._last_assigned, self.may_send)
            nodes[node] = None
            sequence.next_node = node
            if sequence.waiting:
                node.enqueue(sequence)
        for node in nodes:
            effects += node.batches()
        return tuple(effects)

    def _sequence(self, to_agent: int, priority: int) -> OutboundSequence:
        sequence = self.sequences.get((to_agent, priority))
        if sequence is None:
            sequence = self.sequences[to_agent, priority] = OutboundSequence(to_agent, priority)
            self._sequences_by_agent.setdefault(to_agent, []).append(sequence)
        return sequence

    # -- acknowledgements ----------------------------------------------------------------------------------------------

    def acked(self, now: float, node_id: str, positions: Iterable[tuple[int, int, int]]) -> tuple[SenderEffect, ...]:
        """Process a node's acknowledgement. Raises ``ProtocolViolation`` if it covers a message that was never sent.

        Each position is (agent, priority, last). The node has committed the messages for that agent and priority up to
        the number ``last``.
        """
        spans: list[SentSpan] = []
        touched: list[OutboundSequence] = []
        for to_agent, priority, last in positions:
            sequence = self._sequence_for_answer(node_id, to_agent, priority, last)
            if sequence is not None:
                self._end_acknowledged(sequence, last, spans)
                touched.append(sequence)
        return (*_forget_effects(spans, RemovalCause.ACKED), *self.advance(now, touched))

    def _sequence_for_answer(self, node_id: str, to_agent: int, priority: int, last: int) -> OutboundSequence | None:
        """Return the sequence that a node's acknowledgement or gap report refers to. Returns None to ignore it."""
        sequence = self.sequences.get((to_agent, priority))
        if (
            sequence is None
            or sequence.is_paused
            or sequence.last_node is None
            or sequence.last_node.node_id != node_id
        ):
            self.stray_answers += 1
            return None
        if last > sequence.max_sent:
            raise ProtocolViolation(
                "impossible_kept",
                f"the receiver acknowledged durable message {last}, but the last one sent is {sequence.max_sent}",
            )
        return sequence

    def _end_acknowledged(self, sequence: OutboundSequence, last: int, spans: list[SentSpan]) -> None:
        """Finish the spans that the node has acknowledged, and append them to ``spans``."""
        unacked = sequence.unacked
        node = sequence.last_node
        while unacked and unacked[0].span.last <= last:
            entry = unacked.popleft()
            if node is not None:
                node.unacked_bytes -= entry.cost
            self._mark_ended(entry)
            spans.append(entry.span)
        if unacked or node is None:
            return
        node.unacked_sequences.pop(sequence, None)

        # A late acknowledgement may also cover messages that were requeued when the session was lost.
        waiting = sequence.waiting
        while waiting and waiting[0].span.last <= last:
            entry = waiting.popleft()
            if entry.state is ENDED:
                sequence.expired_count -= 1
                continue
            self._mark_ended(entry)
            spans.append(entry.span)

    # -- sending again -------------------------------------------------------------------------------------------------

    def gap(self, now: float, node_id: str, to_agent: int, priority: int, last: int) -> tuple[SenderEffect, ...]:
        """Resend the messages that follow number ``last``, because the node has reported them missing.

        Raises ``ProtocolViolation`` if message ``last`` has not been sent yet.
        """
        sequence = self._sequence_for_answer(node_id, to_agent, priority, last)
        if sequence is None:
            return ()
        spans: list[SentSpan] = []
        self._end_acknowledged(sequence, last, spans)
        expired = self._requeue_unacked(sequence, now)
        return (
            *_forget_effects(spans, RemovalCause.ACKED),
            *_forget_effects(expired, RemovalCause.EXPIRED),
            *self.advance(now, (sequence,)),
        )

    def declined(self, now: float, node_id: str, to_agent: int, priority: int) -> tuple[SenderEffect, ...]:
        """Requeue the messages that a node has not acknowledged, and send none of them until ``offer_again``."""
        sequence = self._sequence_for_answer(node_id, to_agent, priority, last=0)
        if sequence is None:
            return ()
        sequence.is_declined = True
        expired = self._requeue_unacked(sequence, now)
        return (*_forget_effects(expired, RemovalCause.EXPIRED), *self.advance(now, (sequence,)))

    def offer_again(self, now: float, to_agent: int, priority: int) -> tuple[SenderEffect, ...]:
        """Resume sending a sequence that was declined."""
        sequence = self.sequences.get((to_agent, priority))
        if sequence is None:
            return ()
        sequence.is_declined = False
        return self.advance(now, (sequence,))

    def lost(self, now: float, node_id: str) -> tuple[SenderEffect, ...]:
        """Resend the unacknowledged messages to a node whose session has ended. They may not have arrived."""
        node = self._nodes.get(node_id)
        if node is None:
            return ()
        sequences = list(node.unacked_sequences)
        expired: list[SentSpan] = []
        for sequence in sequences:
            expired += self._requeue_unacked(sequence, now)
        return (*_forget_effects(expired, RemovalCause.EXPIRED), *self.advance(now, sequences))

    def put_back(self, now: float, spans: Sequence[tuple[SentSpan, int, float | None]]) -> tuple[SenderEffect, ...]:
        """Resend messages that the receiver acknowledged but later lost. They go to the front of the queue."""
        first_span, _, _ = spans[0]
        sequence = self._sequence(first_span.to_agent, first_span.priority)
        expired = self._requeue_unacked(sequence, now)
        for span, size, expires_at in reversed(spans):
            entry = OutboxEntry(span, size + RECORD_BYTES * span.length, expires_at)
            sequence.waiting.appendleft(entry)
            sequence.newest = max(sequence.newest, span.last)
            sequence.max_sent = max(sequence.max_sent, span.last)
            if expires_at is not None:
                self._schedule_expiry(entry, expires_at)
        return (*_forget_effects(expired, RemovalCause.EXPIRED), *self.advance(now, (sequence,)))

    def set_paused(self, now: float, to_agent: int, priority: int, *, is_paused: bool) -> tuple[SenderEffect, ...]:
        """Pause or resume sending to an agent at one priority. Either way, unacknowledged messages are requeued."""
        sequence = self._sequence(to_agent, priority)
        sequence.is_paused = is_paused
        expired = self._requeue_unacked(sequence, now)
        return (*_forget_effects(expired, RemovalCause.EXPIRED), *self.advance(now, (sequence,)))

    def _requeue_unacked(self, sequence: OutboundSequence, now: float) -> list[SentSpan]:
        """Requeue the sequence's unacknowledged spans. Expired spans are dropped and returned."""
        expired = []
        node = sequence.last_node
        while sequence.unacked:
            entry = sequence.unacked.pop()
            if node is not None:
                node.unacked_bytes -= entry.cost
            if entry.expires_at is not None and entry.expires_at <= now:
                self._mark_ended(entry)
                expired.append(entry.span)
            else:
                entry.state = WAITING
                sequence.waiting.appendleft(entry)
        if node is not None:
            node.unacked_sequences.pop(sequence, None)
        expired.reverse()
        return expired

    # -- startup and maintenance ---------------------------------------------------------------------------------------

    def restore(
        self,
        now: float,
        spans: Iterable[tuple[SentSpan, int, float | None]],
        newest: Mapping[OutboxKey, int],
    ) -> tuple[SenderEffect, ...]:
        """Load the stored messages at startup. ``newest`` has the highest message number per (agent, priority)."""
        effects = self.append(now, spans)
        for key, sequence in self.sequences.items():
            sequence.newest = sequence.max_sent = max(sequence.newest, newest.get(key, 0))
        return effects

    def withdraw(self, now: float, span: SentSpan) -> tuple[SenderEffect, ...]:
        """Remove ``span`` from the send queue, without deleting its messages from the journal."""
        sequence = self.sequences[span.to_agent, span.priority]
        if (entry := _find_entry(sequence.unacked, span)) is not None:
            sequence.unacked.remove(entry)
            self._mark_ended(entry)
            if (node := sequence.last_node) is not None:
                node.unacked_bytes -= entry.cost
                if not sequence.unacked:
                    node.unacked_sequences.pop(sequence, None)
        if (entry := _find_entry(sequence.waiting, span)) is not None:
            sequence.waiting.remove(entry)
            self._mark_ended(entry)
        return self.advance(now, (sequence,))

    def forget_idle(self) -> None:
        """Stop tracking the agents and nodes without pending messages. Later acknowledgements for them are ignored."""
        for agent, sequences in list(self._sequences_by_agent.items()):
            if not any(sequence.unacked or sequence.has_waiting() for sequence in sequences):
                del self._sequences_by_agent[agent]
                self._locations.pop(agent, None)
                for sequence in sequences:
                    del self.sequences[agent, sequence.priority]
        used = {node for sequence in self.sequences.values() for node in (sequence.last_node, sequence.next_node)}
        self._nodes = {node_id: node for node_id, node in self._nodes.items() if node in used}

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def agents(self) -> KeysView[int]:
        """The ids of the destination agents. The driver must report each agent's node with ``set_location``."""
        return self._sequences_by_agent.keys()

    @property
    def waiting(self) -> int:
        """The number of spans that are waiting to be sent."""
        return sum(len(sequence.waiting) - sequence.expired_count for sequence in self.sequences.values())

    def spans_of(self, to_agent: int, priority: int) -> Iterator[SentSpan]:
        """Yield the unacknowledged spans for an agent and priority, in order."""
        if (sequence := self.sequences.get((to_agent, priority))) is not None:
            yield from (entry.span for entry in chain(sequence.unacked, sequence.waiting) if entry.state is not ENDED)

    def expiries_after(self, to_agent: int, priority: int, number: int) -> Iterator[float | None]:
        """Yield the expiry times of a sequence's waiting spans after a message number."""
        for entry in reversed(self.sequences[to_agent, priority].waiting):
            if entry.span.last <= number:
                return
            if entry.state is WAITING:
                yield entry.expires_at

    def max_sent_to(self, node_id: str, to_agent: int, priority: int) -> int | None:
        """Return the highest message number that may have been sent to an agent at this priority.

        Returns None if sending is paused, or if the latest messages did not go to ``node_id``.
        """
        sequence = self.sequences.get((to_agent, priority))
        if (
            sequence is None
            or sequence.is_paused
            or sequence.last_node is None
            or sequence.last_node.node_id != node_id
        ):
            return None
        return sequence.max_sent

    def is_out(self, to_agent: int, priority: int, number: int) -> bool:
        """Whether the message has been sent, and awaits its acknowledgement."""
        sequence = self.sequences.get((to_agent, priority))
        return (
            sequence is not None
            and bool(sequence.unacked)
            and sequence.unacked[0].span.first <= number <= sequence.unacked[-1].span.last
        )

    def is_all_acked(self, agent: int) -> bool:
        """Whether the agent's node has acknowledged all messages for the agent."""
        return not any(
            sequence.unacked or sequence.has_waiting() for sequence in self._sequences_by_agent.get(agent, ())
        )

    def is_unsent(self, span: SentSpan) -> bool:
        """Whether the span was never sent, so that no node can have stored it."""
        sequence = self.sequences.get((span.to_agent, span.priority))
        return sequence is not None and span.first > sequence.max_sent

    def unacked_bytes(self, node_id: str) -> int:
        """Return the size of a node's unacknowledged messages, including ``RECORD_BYTES`` of overhead for each."""
        node = self._nodes.get(node_id)
        return node.unacked_bytes if node is not None else 0

    # -- expiry --------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> tuple[SenderEffect, ...]:
        return self._expire(now)

    def next_deadline(self) -> float | None:
        if not self.expiries:
            return None
        expires_at, _, _ = self.expiries[0]
        return expires_at

    def _schedule_expiry(self, entry: OutboxEntry, expires_at: float) -> None:
        self._serial += 1
        self._expiring += 1
        heappush(self.expiries, (expires_at, self._serial, entry))
        # Finished spans stay in the heap. Remove them once they outnumber the others by more than ``SPARE``.
        if len(self.expiries) > 2 * self._expiring + SPARE:
            self.expiries = [
                (due_at, serial, queued) for due_at, serial, queued in self.expiries if queued.state is not ENDED
            ]
            heapify(self.expiries)

    def _mark_ended(self, entry: OutboxEntry) -> None:
        entry.state = ENDED
        if entry.expires_at is not None:
            self._expiring -= 1

    def _expire(self, now: float) -> tuple[SenderEffect, ...]:
        """Drop expired messages that are waiting to be sent. Messages in flight stay, because they may have arrived."""
        expiries = self.expiries
        spans: list[SentSpan] = []
        while expiries:
            expires_at, _, entry = expiries[0]
            if expires_at > now:
                break
            heappop(expiries)
            if entry.state is WAITING:
                self._mark_ended(entry)
                self.sequences[entry.span.to_agent, entry.span.priority].mark_expired()
                spans.append(entry.span)
        return _forget_effects(spans, RemovalCause.EXPIRED)


def _find_entry(entries: Iterable[OutboxEntry], span: SentSpan) -> OutboxEntry | None:
    for entry in entries:
        if entry.span == span and entry.state is not ENDED:
            return entry
    return None


def _forget_effects(spans: list[SentSpan], cause: RemovalCause) -> tuple[SenderEffect, ...]:
    return (ForgetMessages(tuple(spans), cause),) if spans else ()
