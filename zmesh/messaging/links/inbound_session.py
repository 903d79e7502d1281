"""The receiving direction of a link: turns a peer's frames into deliveries, and returns their credit.

A *session* is the numbered stream of *records* (messages, requests, replies and so on) from one process of a peer.
Records arrive in frames, and consecutive ones with the same header form a *record group*. Large payloads arrive beside
their frame, as its *attachment*. An attachment is either one *chunk* of a message, or a *bundle* of several payloads.

Each record uses *credit*, a part of the bytes that the peer may have outstanding. A record is *held* while it is queued
or being handled, and its credit returns to the peer afterwards. ``protocol/session.py`` has the state machines.

Acknowledgements are delayed, so that few of them need a frame of their own. The delay depends on what has arrived:

    ``LONG_ACK_DELAY_S``   requests, replies or shared state, because an outgoing frame will probably follow soon
    ``SHARED_ACK_S``       a steady stream of small frames of messages, which then *share* one acknowledgement
    ``ACK_DELAY_S``        anything else; this delay is the shortest

A *lone* frame of messages or replies, which follows no other frame within ``SHARED_ACK_S``, is acknowledged at once.
"""

from __future__ import annotations

import weakref
from math import inf
from typing import Any, Final, Protocol

from zmesh.base.limits import FRAME_BYTES
from zmesh.base.model import MessagePriority
from zmesh.messaging.links.dispatcher import ANSWER_KINDS, RecordDispatcher
from zmesh.messaging.losses import REQUEST_KINDS
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.frames import SEALED, Kind, ReceivedFrame, RecordGroup, invalid_frame, record_count
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.session import (
    ACK_DELAY_S,
    LONG_ACK_DELAY_S,
    SHARED_ACK_S,
    SMALL_FRAME_BYTES,
    Reassembly,
    ReceiveSession,
    Verdict,
)
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.socket_waits import SenderLag

HIGH: Final = int(MessagePriority.HIGH)
CRITICAL: Final = int(MessagePriority.CRITICAL)
# This limits how many bundles the handlers can keep in memory before the peer is told to stop bundling. A bundle is one
# buffer with several payloads. A memoryview of a single payload keeps the whole buffer alive.
MAX_PINNED_BUNDLES: Final = 3
# Records of these kinds are acknowledged after a longer delay, because no sender waits for the acknowledgement. The
# delay usually lets the acknowledgement piggyback on the next outgoing frame.
LONG_ACK_KINDS: Final = frozenset((Kind.REQUEST, Kind.REPLY, Kind.STATE))
# Small frames with records of these kinds share an acknowledgement: see ``SHARED_ACK_S``.
SHARED_ACK_KINDS: Final = frozenset((Kind.MESSAGE, Kind.INTERLEAVED))
# A lone frame with records of these kinds is acknowledged at once, because it needs no answer that could do that.
LONE_ACK_KINDS: Final = SHARED_ACK_KINDS | {Kind.REPLY}
# With a high priority, records of these kinds are delivered before the rest of their frame.
OVERTAKING_KINDS: Final = frozenset((Kind.MESSAGE, Kind.REQUEST, Kind.INTERLEAVED))
# The payloads of these kinds may reach an agent as memoryviews.
VIEW_KINDS: Final = frozenset((Kind.MESSAGE, Kind.REQUEST))
# These enum members are looked up once, because the hot path uses them.
SHARED_STATE = Kind.STATE
DELIVER: Final = Verdict.DELIVER


class SessionOwner(Protocol):
    """The part of ``LinkTable`` that a session uses. Links are typed as ``Any``, to avoid an import cycle."""

    runtime: NodeRuntime
    dispatcher: RecordDispatcher
    by_node: dict[str, Any]

    def settle_later(self, link: Any) -> None:
        """Schedule the link's acknowledgement, if one is due."""


class InboundSession:
    """Receives the records that a peer sends during one session.

    This class drops duplicates, reassembles payloads, and passes the records to the dispatcher. When a record has been
    handled, ``release`` returns the record's credit to the peer. The object outlives its link, so that resent records
    are not delivered twice.
    """

    __slots__ = (
        "_deliver",
        "_last_frame_at",
        "_node_id",
        "_pinned_bundles",
        "_runtime",
        "_shares_acks_until",
        "_table",
        "has_lone_frame",
        "is_over",
        "lag",
        "number",
        "reassembly",
        "state",
    )

    def __init__(self, number: int, table: SessionOwner, node_id: str) -> None:
        self._table = table
        self._runtime = runtime = table.runtime
        # ``_deliver(outbox, group, first number, timestamp, credit per record, session)`` returns how many of the
        # group's records are held. Their holder later calls the session's ``release``.
        self._deliver = table.dispatcher.deliver
        self._node_id = node_id
        # The peer chooses the session's number, which is 0 until the first frame arrives.
        self.number = number
        # A session is over when the peer's process has ended. It is then kept only to recognize late frames.
        self.is_over = False
        # This state machine tracks the next expected number, the credit, and when to acknowledge.
        self.state = ReceiveSession(runtime.window_bytes)
        self.reassembly = Reassembly(runtime.max_message_bytes)
        self.lag = SenderLag()
        self._pinned_bundles: list[weakref.ref[object]] = []
        # A frame of messages that arrives before this time continues a stream, and shares its acknowledgement.
        self._shares_acks_until = -inf
        self._last_frame_at = -inf
        # The latest frame was a lone one. ``LinkTable`` clears this when it has arranged the acknowledgement.
        self.has_lone_frame = False

    # -- delivery and credit -------------------------------------------------------------------------------------------

    def receive_records(  # noqa: C901  # Splitting this hot path would add calls.
        self, now: float, frame: ReceivedFrame, size: int, attachment: bytes | memoryview | None, outbox: Outbox
    ) -> bool:
        """Deliver a frame's records. Returns False instead if the frame is a duplicate or out of order.

        Replies to the records are sent through ``outbox``. Raises ``ProtocolViolation``.
        """
        record_groups = frame.record_groups
        record_group = record_groups[0]
        # For a chunk of a large message, check the total size before calling ``state.receive``, so that an oversized
        # message is never acknowledged.
        part = record_group.part
        if part is not None:
            total_bytes, _ = part
            self.reassembly.check_total(total_bytes, record_group.kind)
        elif attachment is not None or frame.bundle is not None:
            self._unbundle(frame, attachment or b"")

        # Count the records, and decide how long their acknowledgement may wait.
        ack_delay_s = ACK_DELAY_S
        expects_outgoing_frame = False
        self.has_lone_frame = now >= self._last_frame_at + SHARED_ACK_S and record_group.kind in LONE_ACK_KINDS
        self._last_frame_at = now
        if len(record_groups) == 1:
            # A chunk is one record, but its payload is the attachment.
            count = len(record_group.payloads) or 1
            if record_group.kind in LONG_ACK_KINDS:
                expects_outgoing_frame = True
                ack_delay_s = LONG_ACK_DELAY_S
            elif record_group.kind in SHARED_ACK_KINDS:
                continues_stream = now < self._shares_acks_until
                if continues_stream and size <= SMALL_FRAME_BYTES and record_group.priority < HIGH:
                    ack_delay_s = SHARED_ACK_S
                self._shares_acks_until = now + SHARED_ACK_S
        else:
            count = sum([len(group.payloads) for group in record_groups])

        # Drop the frame unless it is the next one in order.
        state = self.state
        verdict = state.receive(now, frame.first, count, size, ack_delay_s)
        if verdict is not DELIVER:
            self._count_dropped(verdict)
            return False

        # Deliver the records. ``consumed`` returns the frame's credit, except for the records that are still held.
        # ``credit_bytes`` is the credit of one record, estimated as the frame's average.
        credit_bytes = size // count
        if part is not None:
            freed_bytes = self._deliver_chunk(frame, size, credit_bytes, attachment or b"", outbox)
            state.consumed(now, freed_bytes)
            return True
        if len(record_groups) > 1 or frame.age_ms:
            # Several groups must be sorted by urgency, and the records of a delayed frame may have expired.
            held_bytes = self._deliver_record_groups(now, frame, size, credit_bytes, outbox)
        elif record_group.kind is SHARED_STATE:
            # Shared-state records are never held. Return their credit first, so that an immediate answer carries it.
            state.consumed(now, size, ack_delay_s)
            self._deliver(outbox, record_group, frame.first, frame.timestamp, credit_bytes, self)
            return True
        else:
            held_count = self._deliver(outbox, record_group, frame.first, frame.timestamp, credit_bytes, self)
            held_bytes = held_count * credit_bytes
        if held_bytes and expects_outgoing_frame:
            # The handler has not finished, so no prompt reply will carry the acknowledgement after all.
            ack_delay_s = ACK_DELAY_S
        state.consumed(now, size - held_bytes, ack_delay_s)
        return True

    def _deliver_record_groups(
        self, now: float, frame: ReceivedFrame, size: int, average_bytes: int, outbox: Outbox
    ) -> int:
        """Deliver the record groups, the most urgent first.

        Returns the estimated size in bytes of the records that are still queued or being handled.
        """
        held_bytes = 0
        is_large = size > 2 * FRAME_BYTES
        for record_group, first in _urgent_first(frame):
            credit_bytes = average_bytes
            if is_large:
                # A large frame can mix tiny and huge records, so the average of this group is a better estimate.
                credit_bytes = sum(map(len, record_group.payloads)) // len(record_group.payloads) + 1
            # Drop expired records. A record's age is that of its frame plus the time spent in this loop.
            if record_group.ttl_ms:
                age_ms = frame.age_ms + int((self._runtime.clock() - now) * 1000)
                if age_ms and not self.reduce_ttl_or_drop(age_ms, record_group, first, outbox):
                    continue
            held_bytes += credit_bytes * self._deliver(outbox, record_group, first, frame.timestamp, credit_bytes, self)
        return held_bytes

    def reduce_ttl_or_drop(self, age_ms: int, record_group: RecordGroup, first: int, outbox: Outbox) -> bool:
        """Subtract ``age_ms`` from the records' TTL, if they have one. Returns whether they may still be delivered.

        Records whose TTL is used up are recorded as lost.
        """
        ttl_ms = record_group.ttl_ms
        # Replies have no TTL: they reuse the field to report the replying agent's load.
        if not ttl_ms or record_group.kind in ANSWER_KINDS:
            return True
        if age_ms < ttl_ms:
            record_group.ttl_ms = ttl_ms - age_ms
            return True
        if record_group.kind is SHARED_STATE:  # The sender has withdrawn this write, so no message is lost.
            return False

        self._runtime.losses.record(
            LossCause.EXPIRED,
            outbox.origin.id_prefix,
            first,
            record_count(record_group),
            detail=(
                f"the message's TTL of {ttl_ms} ms expired: it waited {age_ms} ms for a connection or in this node's "
                "queue"
            ),
            from_node=self._node_id,
            from_agent=record_group.from_agent,
            to_agent=record_group.to_agent,
            ids=record_group.ids or (),
            warns=record_group.kind not in REQUEST_KINDS,
        )
        return False

    def release(self, size: int) -> None:
        """Return ``size`` bytes of credit to the peer. This is safe to call after the link was closed."""
        now = self._runtime.clock()
        state = self.state
        # The next acknowledgement carries the credit. Within a stream, it can wait unless the peer is running short.
        has_spare_credit = state.received_bytes - state.consumed_bytes < state.window // 2
        may_delay_ack = has_spare_credit and now < self._shares_acks_until
        state.consumed(now, size, SHARED_ACK_S if may_delay_ack else ACK_DELAY_S)
        link = self._table.by_node.get(self._node_id)
        if link is not None and link.inbound is self:
            self._table.settle_later(link)

    def _count_dropped(self, verdict: Verdict) -> None:
        statistics = self._runtime.statistics
        if verdict is Verdict.DUPLICATE:
            statistics.dropped_duplicate += 1
        else:
            statistics.dropped_gap += 1

    # -- large payloads ------------------------------------------------------------------------------------------------

    def _unbundle(self, frame: ReceivedFrame, attachment: bytes | memoryview) -> None:
        """Split ``attachment`` into payloads, and assign them to the frame's records. Raises ``ProtocolViolation``."""
        sizes = frame.bundle
        if not sizes:
            raise invalid_frame("an attached payload belongs to no message")
        if sum(sizes) != len(attachment):
            raise invalid_frame("the size of a message bundle differs from the size of its attached payload")
        if max(sizes) > self._runtime.max_message_bytes:
            # Some kinds of records are batches, which may exceed the limit. So check each size together with its kind.
            kinds = (record_group.kind for record_group in frame.record_groups for _ in record_group.payloads)
            for size, kind in zip(sizes, kinds, strict=False):
                self.reassembly.check_total(size, kind)

        # Replace the placeholders of the frame's first records with consecutive slices of the attachment. If two groups
        # have two records each, three sizes fill the first group and half of the second. The fourth record came inline.
        remaining_sizes = iter(sizes)
        end = 0
        is_pinned = False
        view = memoryview(attachment)
        for record_group in frame.record_groups:
            payloads = record_group.payloads
            wants_views = self._wants_views(record_group, attachment)
            is_pinned = is_pinned or wants_views
            for index, size in zip(range(len(payloads)), remaining_sizes, strict=False):
                start = end
                end += size
                payload = view[start:end]
                payloads[index] = payload if wants_views else bytes(payload)  # type: ignore[assignment]  # any buffer
        if is_pinned:
            self._pinned_bundles.append(weakref.ref(view.obj))

    def takes_bundles(self) -> bool:
        """Whether the peer may send bundles. A bundle is one buffer with several payloads.

        A handler that keeps a memoryview of one payload pins the whole bundle in memory. This method returns False
        while too many bundles are pinned.
        """
        if self._pinned_bundles:
            self._pinned_bundles = [memory for memory in self._pinned_bundles if memory() is not None]
        return len(self._pinned_bundles) < MAX_PINNED_BUNDLES

    def _wants_views(self, record_group: RecordGroup, buffer: object) -> bool:
        """Whether the payloads are passed on without a copy. Only shared memory arrives as a memoryview."""
        mailbox = self._table.dispatcher.mailboxes.get(record_group.to_agent)
        return (
            isinstance(buffer, memoryview)
            and mailbox is not None
            and mailbox.takes_views
            and record_group.kind in VIEW_KINDS
            # Types from ``SEALED`` on mark messages that are encrypted end to end.
            and record_group.message_type < SEALED
        )

    def _deliver_chunk(
        self, frame: ReceivedFrame, size: int, credit_bytes: int, attachment: bytes | memoryview, outbox: Outbox
    ) -> int:
        """Store one chunk of a large message, and deliver the message if it is complete.

        Each chunk returns its credit on arrival, or a message larger than the window could never be completed. The
        complete message then counts against the credit in full, until it is handled.

        Returns the bytes of credit that the peer gets back now. For three chunks of 1 MiB, that is 1 MiB for each of
        the first two. The third charges those 2 MiB again, and returns 3 MiB if the message is handled at once, or 0
        if it is held.
        """
        record_group = frame.record_groups[0]
        total, offset = record_group.part or (0, 0)
        payload = self.reassembly.receive(total, offset, attachment, record_group.kind)
        if payload is None:  # More chunks will follow.
            return size
        is_alive = self.reduce_ttl_or_drop(frame.age_ms, record_group, frame.first, outbox)
        if not is_alive:
            return size
        if not self._wants_views(record_group, payload):
            payload = bytes(payload)
        record_group.payloads = [payload]  # type: ignore[list-item]  # some agents accept a memoryview

        # Charge the earlier chunks by consuming a negative size. This must precede the delivery, because the recipient
        # may release the credit immediately.
        earlier_bytes = max(0, len(payload) - credit_bytes)
        if earlier_bytes:
            self.state.consumed(self._runtime.clock(), -earlier_bytes)
        message_bytes = earlier_bytes + credit_bytes
        held_count = self._deliver(outbox, record_group, frame.first, frame.timestamp, message_bytes, self)
        return earlier_bytes + size - held_count * message_bytes


def _urgent_first(frame: ReceivedFrame) -> list[tuple[RecordGroup, int]]:
    """Return the frame's contents as ``(record_group, first_record_number)`` pairs, with urgent messages first."""
    numbered: list[tuple[RecordGroup, int]] = []
    number = frame.first
    preambles = 0
    urgent = 0
    for record_group in frame.record_groups:
        if record_group.priority == CRITICAL and record_group.kind is SHARED_STATE:
            # A preamble precedes even the urgent messages, wherever it is in the frame.
            numbered.insert(preambles, (record_group, number))
            preambles += 1
        elif record_group.priority >= HIGH and record_group.kind in OVERTAKING_KINDS:
            numbered.insert(preambles + urgent, (record_group, number))
            urgent += 1
        else:
            numbered.append((record_group, number))
        number += len(record_group.payloads)
    return numbered
