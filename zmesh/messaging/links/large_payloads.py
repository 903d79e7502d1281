"""Sends payloads above ``INLINE_BYTES`` over a link.

To avoid a copy, such a payload is not encoded into its frame. It follows as a separate buffer, the *attachment*.

A payload is sent in one of three ways:

- Normally, it gets a frame of its own.
- In a *burst*, a rapid series of large payloads, several share one attachment, which is called a *bundle*.
- Above ``max_unchunked_bytes``, it is split into *chunks* with a frame each, so that urgent messages can pass between
  them. Congestion control sets ``max_unchunked_bytes`` and ``chunk_bytes`` from the speed of the network path.

Senders wait until the link has *room*: both credit from the receiver, and space in the congestion window. A *label* is
a message id and a timestamp that the user chose, and a *correlation* is the number of the request that is answered.
``mailbox`` is the id of the receiving agent, or None for an answer.
"""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Callable
from math import inf
from typing import Final

from zmesh.base.limits import ATTACHMENT_BYTES, INLINE_BYTES, LAST_CHUNK_BYTES
from zmesh.base.model import MessagePriority
from zmesh.messaging.links.dispatcher import ANSWER_KINDS
from zmesh.messaging.outbox import Label, Outbox, Route
from zmesh.messaging.protocol.frames import (
    FLAG_ACK_NOW,
    JobRecordGroup,
    RecordGroup,
    TracedRecordGroup,
    extended,
    with_encoding,
)
from zmesh.messaging.protocol.session import SendSession
from zmesh.messaging.send_meter import SendMeter
from zmesh.messaging.waiters import PriorityLock
from zmesh.transport.interfaces import Transport

HIGH: Final = int(MessagePriority.HIGH)

# A burst begins after this many large payloads that are at most ``BURST_GAP_S`` apart.
BURST_AFTER: Final = 4
BURST_GAP_S: Final = 0.0002
# Only payloads up to this size are bundled. Copying them into one frame is cheaper than sending a frame for each.
BUNDLED_BYTES: Final = 512 * 1024
# A bundle is sent when it reaches this size. The shared-memory transport must be able to hold as many such frames as
# the default credit window allows in flight.
BURST_FRAME_BYTES: Final = 640 * 1024
# A bundle for a peer on this machine may grow to this size instead. Larger frames are faster through shared memory, but
# bring no gain over an encrypted connection.
LOCAL_BUNDLE_BYTES: Final = 1024 * 1024
# The two sizes above only trigger sending, so a bundle's last payload can overshoot them. No bundle exceeds this size.
MAX_BUNDLE_BYTES: Final = BURST_FRAME_BYTES + BUNDLED_BYTES

# The holder of the chunk lock waits for room without naming its mailbox, because the lock keeps its message in order.
ORDERED_BY_LOCK: Final = None


class FrameOutbox(Outbox):
    """The interface of ``Link`` that ``LargePayloadSender`` uses: an outbox that also accepts complete frames."""

    __slots__ = ()

    @abstractmethod
    def encode_frame(self, first: int, record_groups: list[RecordGroup], flags: int = 0) -> bytes:
        """Encode a frame, numbering its records from ``first``. The frame also acknowledges received records."""

    @abstractmethod
    def commit_frame(self, count: int, size: int, parts: tuple[bytes | memoryview, ...]) -> None:
        """Send a frame of ``count`` new records, and keep the frame until it is acknowledged."""

    @abstractmethod
    def update_budget(self) -> None:
        """Recompute ``budget``, the number of bytes that senders may append without waiting."""

    @abstractmethod
    def wake_senders(self) -> None:
        """Wake the waiting senders whose messages now fit into the outbox."""


class ChunkLock(PriorityLock):
    """Is held from a message's first chunk to its last, because the receiver reassembles one message at a time.

    Suppose that A is being sent in chunks, and the large message B waits for the lock. A later, small message to B's
    mailbox needs no lock, and would overtake B. So its sender looks in ``waiting``, and queues for the lock behind B.
    """

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        super().__init__()
        # This counts the senders that wait for the lock, by priority and mailbox.
        self.waiting: dict[tuple[int, int | None], int] = {}

    async def enter_in_order(self, priority: int, mailbox: int | None) -> None:
        """Acquire the lock, and be counted in ``waiting`` until then."""
        if mailbox is None or not self.is_taken:
            await self.enter(priority, mailbox)
            return
        key = (priority, mailbox)
        self.waiting[key] = self.waiting.get(key, 0) + 1
        try:
            await self.enter(priority, mailbox)
        finally:
            self.waiting[key] -= 1
            if not self.waiting[key]:
                del self.waiting[key]


class LargePayloadSender:
    """Decides how each large payload of one link is framed."""

    def __init__(
        self,
        outbox: FrameOutbox,
        sending: SendSession,
        transport: Transport,
        clock: Callable[[], float],
        meter: SendMeter,
    ) -> None:
        self._outbox = outbox
        self._sending = sending
        self._congestion = sending.congestion
        self._clock = clock
        self._meter = meter
        self.chunk_lock = ChunkLock()
        self.bundler = Bundler(outbox, sending, transport, clock)

    # -- sending -------------------------------------------------------------------------------------------------------

    async def send(
        self, route: Route, payload: bytes, label: Label | None = None, correlation: int | None = None
    ) -> int:
        """Send a payload, waiting for room before each chunk. Returns the number of the payload's last record."""
        if len(payload) > self._congestion.max_unchunked_bytes:
            return await self.send_chunks(route, payload, correlation, label, route.priority)
        # Record numbers start at 1, so 0 means that the payload was not bundled.
        number = self.bundler.add_to_bundle(route, payload, correlation) if label is None else 0
        if number:
            return number
        self.bundler.count_burst()
        if self._outbox.budget <= 0:
            expires_at = self._expiry_of(route)
            await self.wait_for_room(len(payload), route.priority, route.mailbox)
            self._update_remaining_ttl(route, expires_at)
        return self._send_whole(route, payload, correlation, label)

    def send_now(self, route: Route, payload: bytes, correlation: int) -> None:
        """Send a payload in one piece, without waiting for room."""
        if len(payload) <= INLINE_BYTES:
            self._outbox.append(route, payload, correlation)
        elif not self.bundler.add_to_bundle(route, payload, correlation):
            self.bundler.count_burst()
            self._send_whole(route, payload, correlation, None)

    def _send_whole(self, route: Route, payload: bytes, correlation: int | None, label: Label | None) -> int:
        """Send a payload in one piece, and return its record number. In a burst, later payloads may share its frame."""
        bundler = self.bundler
        is_bundling = bundler.burst_length >= BURST_AFTER and bundler.peer_takes_bundles
        if is_bundling and label is None and len(payload) <= BUNDLED_BYTES:
            bundler.open_bundle()
            number = bundler.add_to_bundle(route, payload, correlation)
            if number:
                return number

        # The payload is not bundled, so it gets a frame of its own, as a single chunk.
        number = self.send_chunk(route, memoryview(payload), 0, len(payload), correlation, label)
        bundler.burst_until = self._clock() + BURST_GAP_S
        return number

    async def wait_for_room(
        self, size: int, priority: int = MessagePriority.NORMAL, mailbox: int | None = None
    ) -> None:
        """Wait until the outbox has room for ``size`` bytes.

        To keep messages in order, this also waits for earlier large messages to the same mailbox.
        """
        if self._outbox.budget > 0:
            return
        # The ticket is this sender's position in the queue for room.
        ticket = self._outbox.new_ticket()
        await self._outbox.wait_with_ticket(size, priority, mailbox, ticket)
        if (priority, mailbox) in self.chunk_lock.waiting:
            # An earlier message to this mailbox still waits for the chunk lock, so queue up behind it. Its chunks may
            # use up the room, which makes a second wait necessary.
            await self.chunk_lock.enter_in_order(priority, mailbox)
            try:
                await self._outbox.wait_with_ticket(size, priority, ORDERED_BY_LOCK, ticket)
            finally:
                self.chunk_lock.leave()

    # -- chunks --------------------------------------------------------------------------------------------------------

    async def send_chunks(
        self, route: Route, payload: bytes, correlation: int | None, label: Label | None, priority: int
    ) -> int:
        """Send a payload that is too large to send in one piece. Returns the number of the payload's last record."""
        view = memoryview(payload)
        total = len(view)
        expires_at = self._expiry_of(route)
        # Reusing the ticket keeps this sender's position in the queue for each chunk.
        ticket = self._outbox.new_ticket()
        await self._outbox.wait_with_ticket(total, priority, route.mailbox, ticket)
        # Chunks may be unnecessary after all, for example because the congestion window has grown during the wait.
        if self.fits_one_piece(total, priority) and (priority, route.mailbox) not in self.chunk_lock.waiting:
            self._update_remaining_ttl(route, expires_at)
            return self.send_chunk(route, view, 0, total, correlation, label)

        # If this sender has to wait for the lock, others may use up the room that it has just waited for.
        has_room = not self.chunk_lock.is_taken
        await self.chunk_lock.enter_in_order(priority, route.mailbox)
        try:
            offset = 0
            while True:
                if not has_room:
                    await self._outbox.wait_with_ticket(total - offset, priority, ORDERED_BY_LOCK, ticket)
                self._update_remaining_ttl(route, expires_at)
                end = self.end_of_chunk(total, offset)
                number = self.send_chunk(route, view, offset, end, correlation, label)
                if end == total:
                    return number
                offset = end
                has_room = False
                if self._outbox.budget <= 0 and self._others_may_pass(priority, route.mailbox):
                    # Go to the back of the queue, so that the waiting small messages are sent before the next chunk.
                    ticket = self._outbox.new_ticket()
        finally:
            self.chunk_lock.leave()
            # The outbox may have reserved more room than this sender used. Let other senders have the rest.
            self._outbox.wake_senders()

    def fits_one_piece(self, size: int, priority: int) -> bool:
        """Whether a payload can be sent without splitting it into chunks.

        Only one payload can be sent in chunks at a time. While that happens, urgent payloads are sent whole up to
        ``LAST_CHUNK_BYTES``, the largest size of any chunk, so that they need not wait.
        """
        is_urgent = priority >= HIGH and self.chunk_lock.is_taken
        return size <= (LAST_CHUNK_BYTES if is_urgent else self._congestion.max_unchunked_bytes)

    def end_of_chunk(self, total: int, offset: int) -> int:
        """Return the end of the chunk that starts at ``offset``, in a payload of ``total`` bytes."""
        size = self._congestion.chunk_bytes
        # A sender is allowed to overdraw its credit by one chunk. If this chunk will use up the credit anyway, make the
        # chunk as large as the congestion window allows. ``room_bytes`` is the remaining credit, and
        # ``path_room_bytes`` is the free part of the window.
        if 0 < self._sending.room_bytes <= size:
            size = max(size, min(self._sending.path_room_bytes, ATTACHMENT_BYTES))
        return total if total - offset <= max(size, self._congestion.max_unchunked_bytes) else offset + size

    def _others_may_pass(self, priority: int, mailbox: int | None) -> bool:
        """Whether the waiting messages of this priority may be sent between two chunks of a message to ``mailbox``.

        Each waiting message must fit in one piece, because the receiver reassembles one message at a time. Each must
        also be for a different mailbox, so that no mailbox gets its messages out of order.
        """
        max_unchunked_bytes = self._congestion.max_unchunked_bytes
        return not any(
            waiter.size > max_unchunked_bytes or (mailbox is not None and waiter.mailbox == mailbox)
            for waiter in self._outbox.waiters.of(priority)
        )

    def send_chunk(
        self, route: Route, view: memoryview, offset: int, end: int, correlation: int | None, label: Label | None
    ) -> int:
        """Send ``view[offset:end]`` as one record in its own frame, and return the record's number."""
        record_group = RecordGroup(
            route.kind,
            route.to_agent,
            route.from_agent,
            route.message_type,
            route.priority,
            route.ttl_ms,
            [],
            part=(len(view), offset),
        )
        if correlation is not None:
            record_group.correlations = [correlation]
        if label is not None:
            message_id, timestamp = label
            record_group.ids = [message_id]
            record_group.timestamps = [timestamp]
        # Add the optional fields: tracing headers, the encoding, and the flag that marks the work of a job.
        if route.trace is not None:
            record_group = extended(record_group, TracedRecordGroup, trace=route.trace)
        record_group = with_encoding(record_group, route.encoding)
        if route.is_job_work:
            record_group = extended(record_group, JobRecordGroup, is_job_work=True)

        if self._meter.is_on and not offset:
            self._meter.count_records([record_group])

        # Send all earlier records first, because frames must leave in the order of their record numbers.
        attachment = view[offset:end]
        if self._outbox.preamble is not None:
            self._outbox.send_preamble()
        self._outbox.flush()
        number = self._outbox.next_record
        self._outbox.next_record = number + 1
        if route.capability is not None and end == len(view):
            payload = bytes(view.obj)  # The object is already ``bytes``, so this copies nothing.
            self._outbox.keep(route, [payload], record_group.ids, record_group.timestamps)
        # Chunks are small while the congestion window is small. The window grows only when acknowledgements arrive, so
        # ask the peer to acknowledge a small chunk immediately.
        wants_prompt_ack = end < len(view) and len(attachment) < ATTACHMENT_BYTES
        header = self._outbox.encode_frame(number, [record_group], FLAG_ACK_NOW if wants_prompt_ack else 0)
        self._outbox.commit_frame(1, len(header) + len(attachment), (header, attachment))
        return number

    # -- TTLs and closing ----------------------------------------------------------------------------------------------

    def _expiry_of(self, route: Route) -> float | None:
        # Replies have no TTL. They reuse the field ``ttl_ms`` to report the load of the replying agent.
        is_answer = route.kind in ANSWER_KINDS
        return self._clock() + route.ttl_ms / 1000 if route.ttl_ms and not is_answer else None

    def _update_remaining_ttl(self, route: Route, expires_at: float | None) -> None:
        """Set ``route.ttl_ms`` to the time left until ``expires_at``. Pass a copy, never a cached route."""
        if expires_at is not None:
            route.ttl_ms = max(1, int((expires_at - self._clock()) * 1000))

    def close(self) -> None:
        """Drop the unsent bundle, and break the reference cycle with the link, so that the link is freed promptly."""
        self.bundler.close()
        self._outbox = weakref.proxy(self._outbox)


class Bundler:
    """Detects bursts, and collects their payloads in ``bundle``, which the link attaches to its next frame.

    The bundle's payloads always belong to the first records of that frame. So only the record with the number
    ``_next_bundled`` can join it. For example:

    1. The first payloads of a burst get a frame each, while ``count_burst`` counts up to ``BURST_AFTER``.
    2. ``open_bundle`` sets ``_next_bundled`` to the next record number, say 20.
    3. ``add_to_bundle`` accepts the records 20, 21 and 22. It sends the frame whenever that is full.
    4. A small message takes the number 23. ``add_to_bundle`` refuses 24, until ``open_bundle`` has begun a new frame.
    """

    def __init__(
        self, outbox: FrameOutbox, sending: SendSession, transport: Transport, clock: Callable[[], float]
    ) -> None:
        self._outbox = outbox
        self._congestion = sending.congestion
        self._transport = transport
        self._clock = clock
        self.bundle: list[bytes] = []
        self._next_bundled = 0
        self.peer_takes_bundles = False
        self.burst_length = 0
        # The next large payload continues the burst if it is sent by this time.
        self.burst_until = -inf

    def set_peer_takes_bundles(self, takes_bundles: bool) -> None:
        self.peer_takes_bundles = takes_bundles
        if not takes_bundles:
            # No record has the number 0, so no further payload can join the current bundle.
            self._next_bundled = 0

    def count_burst(self) -> None:
        """Update the length of the current burst for another large payload."""
        if self._clock() <= self.burst_until:
            self.burst_length += 1
        else:
            # One pause does not end a burst, because the OS might just have preempted this process. Keep the count just
            # below ``BURST_AFTER``, so that the next payload resumes the burst. A second pause in a row resets the
            # count.
            self.burst_length = BURST_AFTER - 1 if self.burst_length >= BURST_AFTER else 0

    def open_bundle(self) -> None:
        """Let the next record join a bundle: the current one if it directly follows that, or else a new one."""
        outbox = self._outbox
        continues_bundle = self._next_bundled == outbox.next_record and self.bundle
        if not continues_bundle:
            if outbox.record_groups:
                outbox.flush()
            self._next_bundled = outbox.next_record
            outbox.frame_bytes = min(BURST_FRAME_BYTES, self._congestion.chunk_bytes)
            outbox.update_budget()
        self.burst_until = self._clock() + BURST_GAP_S

    def add_to_bundle(self, route: Route, payload: bytes, correlation: int | None = None) -> int:
        """Add a payload to ``bundle``, so that it shares the next frame with other large payloads.

        Returns the payload's record number. Returns 0 if no burst is in progress, or if the payload does not fit.
        """
        outbox = self._outbox
        # Another component may have records that must precede the next one: see ``Outbox.set_preamble``.
        if outbox.preamble is not None:
            outbox.send_preamble()
        number = outbox.next_record
        size = len(payload)
        now = self._clock()
        continues_burst = number == self._next_bundled and now <= self.burst_until
        if not continues_burst or outbox.budget <= 0:
            return 0
        is_too_large = size > BUNDLED_BYTES or size > self._congestion.max_unchunked_bytes
        pending_bytes = outbox.budget_base - outbox.budget  # This inlines ``outbox.pending_bytes``.
        if is_too_large or pending_bytes + size > MAX_BUNDLE_BYTES:
            return 0

        # The record has an empty placeholder, which the receiver replaces with its part of the bundle.
        payloads = route.payloads or outbox.open_record_group(route)
        payloads.append(b"")
        if correlation is not None:
            outbox.correlations.append(correlation)
        self.bundle.append(payload)
        self._next_bundled = outbox.next_record = number + 1
        if route.capability is not None:
            outbox.keep(route, [payload])
        outbox.budget -= size
        if outbox.budget <= 0 and not self._grow_bundle(size):
            outbox.flush()
            now = self._clock()
        self.burst_until = now + BURST_GAP_S
        return number

    def _grow_bundle(self, size: int) -> bool:
        """Let a full frame take more large payloads if the peer is on this machine. Returns whether there is room now.

        The frame's size limit is raised only at this point, so that frames of small messages keep the lower limit.
        """
        if self._outbox.frame_bytes != BURST_FRAME_BYTES or not self._transport.is_local:
            return False
        if self._outbox.pending_bytes >= BURST_FRAME_BYTES:
            self._outbox.frame_bytes = min(LOCAL_BUNDLE_BYTES, MAX_BUNDLE_BYTES - size)
            self._outbox.update_budget()
        return self._outbox.budget > 0

    def close(self) -> None:
        self.bundle.clear()
        self._outbox = weakref.proxy(self._outbox)
