"""A link: the two sessions between this node and one incarnation of a peer, and their connection.

Records that agents append become frames here. ``_commit`` numbers a frame (``SendSession.commit``), holds
it until the peer acknowledges it, and hands it to the transport. In the other direction ``receive`` processes the
peer's frames, and ``InboundSession`` hands their records to the ``RecordDispatcher``.

A sender needs *room*: the receiver's credit, which bounds its memory, and space in the congestion window, which keeps
the queues of a slow path short (``protocol/congestion.py``). Answers need only the second, and the small records of
zmesh itself need neither.

``LinkTable`` holds the links of a node. All frames arrive through ``LinkTable.receive_frame``, which finds the link of
each. A peer that restarts gets a new link. The old one is closed, and reports what was not acknowledged.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import (
    ATTACHMENT_BYTES,
    FRAME_BYTES,
    INITIAL_CREDIT_BYTES,
    INLINE_BYTES,
    LAST_CHUNK_BYTES,
    MAX_PART_BYTES,
    RECORD_OVERHEAD_BYTES,
    RESERVE_BYTES,
    WIRE_VERSION,
)
from zmesh.base.model import MessagePriority
from zmesh.base.process.timers import earliest
from zmesh.errors import NetworkError, PeerLost, ProtocolViolation
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.receipts import EndedSessions, check_refused
from zmesh.messaging.losses import messages_among
from zmesh.messaging.outbox import PRIORITIES, AckWaiters, Label, Origin, Outbox, PriorityLock, Route, WaitingSender
from zmesh.messaging.protocol.frames import (
    FLAG_ACK_NOW,
    FLAG_PROBE,
    FLAG_RESET,
    FLAG_REWIND,
    SEALED,
    AskOutcome,
    ControlMessage,
    Frame,
    Kind,
    ReceivedFrame,
    RecordGroup,
    TopicControl,
    aged,
    decode_frame,
    encode,
    record_count,
    traced,
    with_bundle,
    with_encoding,
    with_features,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.session import (
    ACK_DELAY_S,
    LONG_ACK_DELAY_S,
    PROBE_WAIT,
    Reassembly,
    ReceiveSession,
    ReplaceSession,
    Resend,
    SendSession,
    SessionMatch,
    UnacknowledgedFrame,
    Verdict,
    match_session,
)
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.protocol.chains import show_span
from zmesh.transport.interfaces import PeerAddress

logger = logging.getLogger("zmesh.data")

FAREWELL_LINGER_MS: Final = 500
ACK_TICK_S: Final = 0.001
OVERSIZE: Final = "oversize_message"
CLOCKS_APART_MS: Final = 300_000  # longer than a busy machine leaves a frame unread
HIGH: Final = int(MessagePriority.HIGH)
CRITICAL: Final = int(MessagePriority.CRITICAL)
# In a burst, each frame costs more than copying 64 KiB, so frames grow to this size. The default window then still fits
# into the large slots of the shared memory.
BURST_FRAME_BYTES: Final = 640 * 1024
BURST_RECORD_BYTES: Final = 512  # frames of smaller records do not grow: they would hold up the receiver's loop
# A large payload leaves at once, in a frame of its own. But after ``BURST_AFTER`` of them, each within ``BURST_GAP_S``
# of the one before, those up to ``BUNDLED_BYTES`` wait for the flush as small ones do, and share its frame.
BUNDLED_BYTES: Final = 512 * 1024
MAX_BUNDLE_BYTES: Final = BURST_FRAME_BYTES + BUNDLED_BYTES  # with the payload that overfills its frame
# In shared memory, a frame costs as much as copying several payloads. Encrypted bundles gain nothing from this size.
LOCAL_BUNDLE_BYTES: Final = 1024 * 1024
BURST_AFTER: Final = 4
BURST_GAP_S: Final = 0.0002
# A view that a handler keeps holds the shared memory of its whole bundle. From this many on, the peer sends no more.
MAX_PINNED_BUNDLES: Final = 3
MAX_UNANSWERED_BYTES: Final = INITIAL_CREDIT_BYTES + MAX_PART_BYTES  # what a peer can send without any answer
# This many repairs wait for a new connection. They carry a topic's first messages to subscribers of a pattern.
MAX_EARLY_REPAIRS: Final = 16
MAX_CLOSED_SESSIONS: Final = 16_384  # as many as a mesh can have members; most of these peers never return
# These records have no receipts, and a frame that can carry their acknowledgement usually follows them soon.
LONG_ACK_KINDS: Final = frozenset((Kind.REQUEST, Kind.REPLY, Kind.STATE))
# Looked up once: they are on the hot path.
REPLY = Kind.REPLY
FAILURE = Kind.FAILURE
REQUEST = Kind.REQUEST
DELIVER: Final = Verdict.DELIVER


class _DeferredAnswer(Struct):
    route: Route
    payload: bytes
    correlation: int
    session: int  # of the peer, in which its request came


class _AnswerSize(enum.Enum):
    """Deferred answers of each size have their own queue, because they wait for different things."""

    WHOLE = "whole"  # for the path
    CHUNKED = "chunked"  # for the chunk lock too
    LARGE = "large"  # for credit too


class Link(Outbox):
    """The two sessions with a peer, one in each direction, and the connection that they share.

    A link is an ``Outbox`` whose flush encodes a frame, and the I/O driver of ``protocol/session.py``. Acknowledgements
    and credit for the peer are piggybacked on outgoing frames where possible. The connection is opened on demand and
    closed when idle. The sessions outlive it: unacknowledged frames are sent again on the next connection.
    """

    __slots__ = (
        "_ack_wanted",
        "_address",
        "_answer_waiters",
        "_answers",
        "_at_chunk_lock",
        "_bundle",
        "_bundle_end",
        "_burst",
        "_burst_until",
        "_chunk_lock",
        "_clock",
        "_congestion",
        "_connecting_since",
        "_dispatcher",
        "_has_been_connected",
        "_is_budget_open",
        "_last_used",
        "_leaving",
        "_peer_takes_bundles",
        "_plain_frame_bytes",
        "_receipts",
        "_reserve_used",
        "_runtime",
        "_table",
        "_timers",
        "_unnumbered_bytes",
        "_wall_ns",
        "controls",
        "inbound",
        "is_waking",
        "node_id",
        "remote_incarnation",
        "repairs",
        "sending",
        "sent_below",
        "session",
        "transport",
    )

    def __init__(
        self,
        table: LinkTable,
        node_id: str,
        remote_incarnation: int,
        session: int,
        address: PeerAddress | None,
        inbound: InboundSession | None,
    ) -> None:
        """``inbound`` is the receiving session of an earlier link to this peer, so that nothing is delivered twice."""
        runtime = table.runtime
        super().__init__(
            runtime.loop, INITIAL_CREDIT_BYTES, Origin(node_id, ""), f"{runtime.node_id}:{session:x}:{node_id}:"
        )
        self._table = table
        self._runtime = runtime
        self._timers = runtime.timers
        self._dispatcher = table.dispatcher
        self._clock = runtime.clock
        self._wall_ns = runtime.wall_ns
        self.node_id = node_id
        self.remote_incarnation = remote_incarnation
        self.session = session
        self.sending = SendSession(INITIAL_CREDIT_BYTES)
        self._congestion = self.sending.congestion
        self.is_waking = False  # until the last of the woken senders has run
        self._is_budget_open = True  # not until the first of them runs, and not after ``close``
        self._plain_frame_bytes = FRAME_BYTES  # less on a slow path
        self._reserve_used: dict[int, int] = {}  # by urgent priority: bytes sent since the window was last open
        # Answers that wait for the congestion window, by priority and size.
        self._answers: dict[tuple[int, _AnswerSize], deque[_DeferredAnswer]] = {}
        self._answer_waiters: list[asyncio.Future[None]] = []
        self._unnumbered_bytes = 0  # of repairs that do not count as in flight yet
        self.sent_below = 1  # every record below this was sent over a connection at least once
        self.inbound = inbound if inbound is not None else InboundSession(0, table, node_id)
        self.controls: list[TopicControl] = []
        self.repairs: list[bytes] = []
        self._address = address
        self.transport = runtime.transports.new_transport(
            partial(table.link_connected, node_id), partial(table.link_disconnected, node_id)
        )
        self._receipts = AckWaiters(runtime.loop)  # for records that the peer has not acknowledged
        self._leaving = AckWaiters(runtime.loop)  # for records that have not left
        self._chunk_lock = PriorityLock()  # the receiver joins the chunks of one message at a time
        self._at_chunk_lock: dict[tuple[int, int | None], int] = {}  # how many wait for it, by priority and mailbox
        self._bundle: list[bytes] = []  # the payloads of the first records that wait for the flush
        self._bundle_end = 0  # the number that a record must have to join them
        self._peer_takes_bundles = False
        self._burst = 0  # large payloads that have followed each other closely
        self._burst_until = -inf
        self._ack_wanted = False
        self._has_been_connected = False
        self._connecting_since: float | None = None  # This is not set for a connection that replaces a lost one.
        self._last_used = self._clock()
        self._name_origin()
        self._update_room()

    # -- sending records -----------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send all waiting records as one frame."""
        self._flush_scheduled = False
        if self.closed is not None:
            return
        if not self.record_groups or self.repairs:
            self._flush_bare()
        if self.record_groups:
            record_groups = self.take_record_groups()
            first = self.sending.next_record
            count = self.next_record - first
            if self._bundle:
                bundle = self._bundle
                self._bundle = []
                self.frame_bytes = min(self.frame_bytes, BURST_FRAME_BYTES)
                sizes = list(map(len, bundle))
                data = self._encode(first, record_groups, bundle=sizes)
                self._commit(count, len(data) + sum(sizes), (data, *bundle))
                return
            data = self._encode(first, record_groups)
            # Requests and answers stay in small frames, so that both sides work at the same time.
            if (
                self.budget <= 0
                and len(data) > count * BURST_RECORD_BYTES
                and not REQUEST <= record_groups[0].kind <= FAILURE
            ):
                self.frame_bytes = min(BURST_FRAME_BYTES, self._congestion.chunk_bytes)
            else:
                self.frame_bytes = self._plain_frame_bytes
            self._commit(count, len(data), (data,))

    flush_soonest = flush

    def _flush_bare(self) -> None:
        if self.repairs:
            self._send_repairs()
        if self._ack_wanted:
            self._ack_wanted = False
            self._send_probe()
        elif self.controls:
            self._send_bare(0)

    def _commit(self, count: int, size: int, parts: tuple[bytes | memoryview, ...]) -> None:
        """Send a frame of ``count`` new records, then number it and hold it until it is acknowledged."""
        if not self._timers.is_awake:
            self._timers.wake()
        is_sent = False
        try:
            is_sent = self.transport.send(parts)
            if not is_sent:
                self.open()  # held frames are sent once it is connected
        finally:
            self._last_used = now = self._clock()
            sending = self.sending
            first = sending.next_record
            sending.commit(now, count, size, parts)
        if is_sent and first == self.sent_below:
            self.sent_below = first + count  # ``_left`` written out
            if self._leaving.waiting:
                self._leaving.acknowledge(first + count)
        statistics = self._runtime.statistics
        statistics.messages_sent += count
        statistics.frames_sent += 1
        statistics.bytes_sent += size
        if self._is_budget_open:  # ``_refill`` written out
            room = sending.limit - sending.sent_bytes
            path_room = self._congestion.window_bytes - sending.in_flight_bytes
            if path_room < room:
                room = path_room
            self._base = self.budget = room if room < self.frame_bytes else self.frame_bytes
        else:
            self._base = self.budget = 0

    # -- room for senders ----------------------------------------------------------------------------------------------

    @property
    def _room_bytes(self) -> int:
        return min(self.sending.room_bytes, self.sending.path_room_bytes)

    async def wait_for_room(
        self, size: int, priority: int = MessagePriority.NORMAL, mailbox: int | None = None
    ) -> None:
        """Also wait behind earlier messages to this mailbox that wait for the chunk lock, so that the order holds."""
        if self.budget > 0:
            return
        ticket = self._new_ticket()
        await self._wait_in_turn(size, priority, mailbox, ticket)
        if (priority, mailbox) in self._at_chunk_lock:
            await self._enter_chunk_lock(priority, mailbox)
            try:
                await self._wait_in_turn(size, priority, None, ticket)
            finally:
                self._chunk_lock.leave()

    def _refill(self) -> None:
        """Adapt the budget to the credit and the congestion window."""
        if self.closed is None:
            pending = self.pending_bytes
            self._base = min(self._room_bytes, self.frame_bytes) if self._is_budget_open else 0
            self.budget = self._base - pending

    def _update_room(self) -> None:
        """Adapt the budget and the size of frames to the congestion window, and wake what has waited for room."""
        has_path_room = self.sending.path_room_bytes > 0
        self._plain_frame_bytes = min(FRAME_BYTES, self._congestion.chunk_bytes)
        self.frame_bytes = max(self._plain_frame_bytes, min(self.frame_bytes, self._congestion.chunk_bytes))
        if has_path_room:
            self._reserve_used.clear()
        self._refill()
        self._wake_senders()
        if has_path_room:
            self._wake_answers()

    def _wake_senders(self) -> None:
        """Wake the senders for which there is room.

        They run in the next tick of the loop. Until then the budget stays closed, or a message that is sent meanwhile
        would overtake theirs. It opens directly before them, and senders that came meanwhile are woken directly after.
        """
        waiters = self._waiters
        if not waiters.length or self.is_waking:
            return
        room = self._room_bytes - self.pending_bytes
        if room <= 0 and not self._may_wake(CRITICAL, room) and not self._may_wake(HIGH, room):
            return
        heads = filter(None, map(waiters.first, PRIORITIES))
        is_ordered = self._chunk_lock.is_taken or any(head.mailbox is not None for head in heads)
        if is_ordered:
            self._call_soon(self._open_budget)
        self.wake_waiters(room)
        if is_ordered:
            self.is_waking = True
            self._is_budget_open = False
            self._refill()
            self._call_soon(self._end_waking)

    def _may_wake(self, priority: int, room: int) -> bool:
        return self._waiters.first(priority) is not None and self._reserve_left(priority, room) > 0

    def _open_budget(self) -> None:
        self._is_budget_open = self.closed is None
        self._refill()

    def _end_waking(self) -> None:
        self.is_waking = False
        self._wake_senders()

    def _take_reserve(self, priority: int, size: int) -> bool:
        has_credit = self._is_budget_open and self.sending.room_bytes > -RESERVE_BYTES
        return has_credit and self._take_path_reserve(priority, size)

    def _take_path_reserve(self, priority: int, size: int) -> bool:
        """Whether an urgent record may be sent now, however much is in flight.

        Each urgent priority has a small reserve, which is renewed only when the window has room again. So a flood of
        urgent messages neither builds a queue nor starves the others.
        """
        if priority < HIGH:
            return False
        if self.sending.path_room_bytes > 0:
            return True
        used = self._reserve_used.get(priority, 0)
        if used >= self._path_reserve_bytes:
            return False
        self._reserve_used[priority] = used + size + RECORD_OVERHEAD_BYTES
        return True

    @property
    def _path_reserve_bytes(self) -> int:
        return max(INLINE_BYTES, self._congestion.chunk_bytes)

    def _reserve_left(self, priority: int, room: int) -> int:
        sending = self.sending
        given = self._room_bytes - room  # pending, or for senders that were just woken
        path_left = self._path_reserve_bytes - self._reserve_used.get(priority, 0)
        return min(sending.room_bytes - given + RESERVE_BYTES, max(0, sending.path_room_bytes - given) + path_left)

    @property
    def whole_bytes(self) -> int:
        return self._congestion.whole_bytes

    # -- transmitting frames -------------------------------------------------------------------------------------------

    def _left(self, below: int) -> None:
        """Record that all records below this number have left."""
        self.sent_below = below
        if self._leaving.waiting:
            self._leaving.acknowledge(below)

    def _encode(
        self,
        first: int,
        record_groups: list[RecordGroup],
        flags: int = 0,
        repairs: list[bytes] | None = None,
        bundle: list[int] | None = None,
    ) -> bytes:
        inbound = self.inbound
        ack, limit, rewind = inbound.state.take_ack()
        if rewind:
            flags |= FLAG_REWIND
        if self._ack_wanted and record_groups:
            self._ack_wanted = False
            flags |= FLAG_ACK_NOW
        controls = None
        if self.controls:
            controls = self.controls
            self.controls = []
        now = self._wall_ns() // 1_000_000
        remote = 0 if inbound.is_over else inbound.number
        frame = Frame(
            WIRE_VERSION, self.session, remote, first, ack, limit, now, flags, record_groups, controls, repairs
        )
        if bundle is not None:
            frame = with_bundle(frame, bundle)
        elif not record_groups:
            frame = with_features(frame, takes_bundles=inbound.takes_bundles())
        return encode(frame)

    def _transmit(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        if not self.transport.is_open:
            self.open()
        return self.transport.send(parts)

    def _resend(self, frames: tuple[UnacknowledgedFrame, ...]) -> None:
        now = self._clock()
        for frame in frames:
            parts = frame.parts
            age_ms = int((now - frame.committed_at) * 1000)
            if age_ms > 0:  # the receiver subtracts it from the ttl of the messages
                parts = (aged(parts[0], age_ms), *parts[1:])
            if not self._transmit(parts):
                return
            if self._has_been_connected:
                self._runtime.statistics.frames_resent += 1
            if frame.first + frame.count > self.sent_below:
                self._left(frame.first + frame.count)

    # -- sending payloads too large for a frame, as attachments --------------------------------------------------------

    async def send_large(
        self, route: Route, payload: bytes, label: Label | None = None, correlation: int | None = None
    ) -> int:
        """Send a payload, each chunk when there is credit for it. Returns the number of its last record."""
        if len(payload) > self._congestion.whole_bytes:
            return await self._send_chunks(route, payload, correlation, label, route.priority)
        number = self.add_to_bundle(route, payload, correlation) if label is None else 0
        if number:
            return number
        self._count_burst()
        if self.budget <= 0:
            expires_at = self._expiry_of(route)
            await self.wait_for_room(len(payload), route.priority, route.mailbox)
            self._spend_ttl(route, expires_at)
        return self._send_whole(route, payload, correlation, label)

    def _count_burst(self) -> None:
        if self._clock() <= self._burst_until:
            self._burst += 1
        else:  # one pause does not end a burst: the process may have been interrupted
            self._burst = BURST_AFTER - 1 if self._burst >= BURST_AFTER else 0

    def _send_whole(self, route: Route, payload: bytes, correlation: int | None, label: Label | None) -> int:
        """Send a payload that needs no chunks, or begin a bundle with it. Returns the number of its record."""
        if self._burst >= BURST_AFTER and self._peer_takes_bundles and label is None and len(payload) <= BUNDLED_BYTES:
            if self._bundle_end != self.next_record or not self._bundle:
                if self.record_groups:
                    self.flush()  # a bundle belongs to the first records of its frame
                self._bundle_end = self.next_record
                self.frame_bytes = min(BURST_FRAME_BYTES, self._congestion.chunk_bytes)
                self._refill()
            self._burst_until = self._clock() + BURST_GAP_S
            if number := self.add_to_bundle(route, payload, correlation):
                return number
        number = self._send_chunk(route, memoryview(payload), 0, len(payload), correlation, label)
        self._burst_until = self._clock() + BURST_GAP_S
        return number

    def add_to_bundle(self, route: Route, payload: bytes, correlation: int | None = None) -> int:
        number = self.next_record
        size = len(payload)
        now = self._clock()
        if number != self._bundle_end or self.budget <= 0 or now > self._burst_until or size > BUNDLED_BYTES:
            return 0
        if size > self._congestion.whole_bytes or self._base - self.budget + size > MAX_BUNDLE_BYTES:
            return 0
        (route.payloads or self.open_record_group(route)).append(b"")
        if correlation is not None:
            self.correlations.append(correlation)
        self._bundle.append(payload)
        self._bundle_end = self.next_record = number + 1
        self.budget -= size
        if self.budget <= 0 and not self._grow_bundle(size):
            self.flush()
            now = self._clock()
        self._burst_until = now + BURST_GAP_S
        return number

    def _grow_bundle(self, size: int) -> bool:
        """Make room in a full bundle for more payloads of this size. Returns whether there is room now.

        The frame grows only when bundled payloads have filled it, so that small records never get all of the room.
        """
        if self.frame_bytes != BURST_FRAME_BYTES or not self.transport.is_local:
            return False
        if self.pending_bytes >= BURST_FRAME_BYTES:
            self.frame_bytes = min(LOCAL_BUNDLE_BYTES, MAX_BUNDLE_BYTES - size)
            self._refill()
        return self.budget > 0

    async def _send_chunks(
        self, route: Route, payload: bytes, correlation: int | None, label: Label | None, priority: int
    ) -> int:
        """Send a payload that is too large for the path to take in one piece. Returns the number of its last record."""
        view = memoryview(payload)
        total = len(view)
        expires_at = self._expiry_of(route)
        ticket = self._new_ticket()
        await self._wait_in_turn(total, priority, route.mailbox, ticket)
        if self._goes_whole(total, priority) and (priority, route.mailbox) not in self._at_chunk_lock:
            self._spend_ttl(route, expires_at)
            return self._send_chunk(route, view, 0, total, correlation, label)
        has_room = not self._chunk_lock.is_taken
        await self._enter_chunk_lock(priority, route.mailbox)
        try:
            offset = 0
            while True:
                if not has_room:
                    await self._wait_in_turn(total - offset, priority, None, ticket)
                self._spend_ttl(route, expires_at)
                end = self._end_of_chunk(total, offset)
                number = self._send_chunk(route, view, offset, end, correlation, label)
                if end == total:
                    return number
                offset = end
                has_room = False
                if self.budget <= 0 and self._others_may_pass(priority, route.mailbox):
                    ticket = self._new_ticket()
        finally:
            self._chunk_lock.leave()
            self._wake_senders()  # this sender was given room for all that it had left

    async def _enter_chunk_lock(self, priority: int, mailbox: int | None) -> None:
        if mailbox is None or not self._chunk_lock.is_taken:
            await self._chunk_lock.enter(priority, mailbox)
            return
        key = (priority, mailbox)
        self._at_chunk_lock[key] = self._at_chunk_lock.get(key, 0) + 1
        try:
            await self._chunk_lock.enter(priority, mailbox)
        finally:
            self._at_chunk_lock[key] -= 1
            if not self._at_chunk_lock[key]:
                del self._at_chunk_lock[key]

    def _goes_whole(self, size: int, priority: int) -> bool:
        """Whether a payload is sent in one piece. An urgent one does not wait for the end of another's chunks."""
        is_urgent = priority >= HIGH and self._chunk_lock.is_taken
        return size <= (LAST_CHUNK_BYTES if is_urgent else self._congestion.whole_bytes)

    def _end_of_chunk(self, total: int, offset: int) -> int:
        size = self._congestion.chunk_bytes
        if 0 < self.sending.room_bytes <= size:  # the last chunk may overdraw the credit, so let it fill the path
            size = max(size, min(self.sending.path_room_bytes, ATTACHMENT_BYTES))
        return total if total - offset <= max(size, self._congestion.whole_bytes) else offset + size

    def _others_may_pass(self, priority: int, mailbox: int | None) -> bool:
        """Whether the waiting senders of this priority may go between two chunks, and keep each agent's order."""
        whole_bytes = self._congestion.whole_bytes
        return not any(
            waiter.size > whole_bytes or (mailbox is not None and waiter.mailbox == mailbox)
            for waiter in self._waiters.of(priority)
        )

    def _send_chunk(
        self, route: Route, view: memoryview, offset: int, end: int, correlation: int | None, label: Label | None
    ) -> int:
        """Send a frame of one record, whose payload is an attachment. Returns the record's number."""
        record_group = RecordGroup(
            route.kind,
            route.to_agent,
            route.from_agent,
            route.message_type,
            route.priority,
            route.ttl_ms,
            [],
            None if correlation is None else [correlation],
            None if label is None else [label[0]],
            None if label is None else [label[1]],
            part=(len(view), offset),
        )
        if route.trace is not None:
            record_group = traced(record_group, route.trace)
        record_group = with_encoding(record_group, route.encoding)
        attachment = view[offset:end]
        self.flush()
        number = self.next_record
        self.next_record = number + 1
        is_measured = end < len(view) and len(attachment) < ATTACHMENT_BYTES  # the window grows by acknowledgements
        header = self._encode(number, [record_group], FLAG_ACK_NOW if is_measured else 0)
        self._commit(1, len(header) + len(attachment), (header, attachment))
        return number

    def take_waiting(self, mailbox: int, above: int) -> list[WaitingSender]:
        return super().take_waiting(mailbox, above) + self._chunk_lock.take_waiting(mailbox, above)

    def _expiry_of(self, route: Route) -> float | None:
        is_answer = REPLY <= route.kind <= FAILURE  # in an answer, the field ``ttl_ms`` holds the agent's load
        return self._clock() + route.ttl_ms / 1000 if route.ttl_ms and not is_answer else None

    def _spend_ttl(self, route: Route, expires_at: float | None) -> None:
        """Subtract the time that a message has waited from its ttl. A route with a ttl is used for one message only."""
        if expires_at is not None:
            route.ttl_ms = max(1, int((expires_at - self._clock()) * 1000))

    # -- sending answers -----------------------------------------------------------------------------------------------

    def send_answer(self, route: Route, payload: bytes, correlation: int, priority: int) -> None:
        """Send an answer now, overdrawing the credit, or defer it until the path has room."""
        size = len(payload)
        if self.refuses_answer(route, size, correlation, self._runtime.max_message_bytes):
            return
        if size > LAST_CHUNK_BYTES:
            kind = _AnswerSize.LARGE
        elif not self._goes_whole(size, priority):
            kind = _AnswerSize.CHUNKED
        elif self.sending.path_room_bytes > self.pending_bytes or self._take_path_reserve(priority, size):
            self._append_answer(route, payload, correlation)
            return
        else:
            kind = _AnswerSize.WHOLE
        if (priority, kind) not in self._answers:
            self._answers[priority, kind] = deque()
            self._runtime.tasks.spawn(self._send_deferred(priority, kind))
        self._answers[priority, kind].append(_DeferredAnswer(route, payload, correlation, self.inbound.number))

    def _append_answer(self, route: Route, payload: bytes, correlation: int) -> None:
        if len(payload) <= INLINE_BYTES:
            self.append(route, payload, correlation)
        elif not self.add_to_bundle(route, payload, correlation):
            self._count_burst()
            self._send_whole(route, payload, correlation, None)

    async def _send_deferred(self, priority: int, kind: _AnswerSize) -> None:
        answers = self._answers[priority, kind]
        try:
            while answers:
                answer = answers[0]
                if kind is not _AnswerSize.LARGE:
                    await self._send_without_credit(answer, priority)
                elif self._is_awaited(answer):
                    await self._send_chunks(answer.route, answer.payload, answer.correlation, None, priority)
                answers.popleft()
        except PeerLost as error:
            logger.info("%d replies could not be delivered: %s", len(answers), error)
        finally:
            del self._answers[priority, kind]

    def _is_awaited(self, answer: _DeferredAnswer) -> bool:
        """False once the peer has begun a new session, in which the same number means another request."""
        return answer.session == self.inbound.number

    async def _send_without_credit(self, answer: _DeferredAnswer, priority: int) -> None:
        """Send an answer as the path has room. It must not wait for credit: its requester may hold all there is."""
        total = len(answer.payload)
        await self._wait_for_path()
        if self._goes_whole(total, priority) or not await self._lock_chunks_while_there_is_credit(priority):
            if self._is_awaited(answer):
                self._append_answer(answer.route, answer.payload, answer.correlation)
            return
        try:
            view = memoryview(answer.payload)
            offset = 0
            while offset < total and self._is_awaited(answer):
                end = self._end_of_chunk(total, offset)
                self._send_chunk(answer.route, view, offset, end, answer.correlation, None)
                offset = end
                if offset < total:
                    await self._wait_for_path()
        finally:
            self._chunk_lock.leave()

    async def _lock_chunks_while_there_is_credit(self, priority: int) -> bool:
        """Returns False, without the lock, once its holder may be waiting for credit."""
        while self.sending.room_bytes > 0 or not self._chunk_lock.is_taken:
            try:
                async with asyncio.timeout(PROBE_WAIT.first_s):
                    await self._chunk_lock.enter(priority)
            except TimeoutError:
                continue
            if self.closed is None:
                return True
            self._chunk_lock.leave()
            break
        self.check_open()
        return False

    async def _wait_for_path(self) -> None:
        """Wait until the congestion window has room, or has had some since this call. Raises ``PeerLost``.

        Waiting senders are woken at the same time. The caller continues even if they take the room, or they could
        starve it.
        """
        if self.closed is None and self.sending.path_room_bytes <= self.pending_bytes:
            self.flush()
            if self.sending.path_room_bytes <= 0:
                woken = self._runtime.loop.create_future()
                self._answer_waiters.append(woken)
                await woken
        self.check_open()

    def _wake_answers(self) -> None:
        waiters = self._answer_waiters
        self._answer_waiters = []
        for woken in waiters:
            if not woken.done():
                woken.set_result(None)

    # -- sending frames without records --------------------------------------------------------------------------------

    def _send_bare(self, flags: int, first: int = 0) -> None:
        self._last_used = self._clock()  # a node that only receives uses the link too, for its acknowledgements
        controls = self.controls
        if not self._transmit((self._encode(first, [], flags),)):
            self.controls = controls  # for the next connection; records are held by the session
            if controls:
                self._table.wake(self)  # it is no longer idle

    def _send_repairs(self) -> None:
        """Send repairs in as few frames as possible. The peer asks again for those that are lost."""
        repairs = self.repairs
        if not self._has_been_connected and len(repairs) <= MAX_EARLY_REPAIRS:
            self.open()  # ``connected`` sends them.
            return
        self.repairs = []
        batch: list[bytes] = []
        size = 0
        for repair in repairs:
            if batch and size + len(repair) > self._congestion.chunk_bytes:
                self._send_repair_frame(batch, size)
                batch = []
                size = 0
            batch.append(repair)
            size += len(repair)
        self._send_repair_frame(batch, size)

    def _send_repair_frame(self, repairs: list[bytes], size: int) -> None:
        """Repairs have no numbers. So a record follows them now and then, whose acknowledgement shows their arrival."""
        if not self._transmit((self._encode(0, [], 0, repairs),)) or self.transport.is_local:
            return
        self._unnumbered_bytes += size
        if self._unnumbered_bytes >= self._congestion.chunk_bytes:
            self.request_outcome(0)  # no record has this number
            self.flush()
            self.sending.add_unnumbered(self._clock(), self._unnumbered_bytes)
            self._unnumbered_bytes = 0
            self._update_room()

    def room_for_repairs(self) -> int:
        """How many bytes of repairs can be added now without delaying urgent messages."""
        return self.sending.path_room_bytes - self._unnumbered_bytes - sum(map(len, self.repairs))

    def _send_probe(self) -> None:
        self._runtime.statistics.probes_sent += 1
        self._send_bare(FLAG_PROBE, self.sending.next_record)

    def refuse_session(self, session: int) -> None:
        """Tell the peer to begin a new session: it used one of an earlier process, or sent too large a message."""
        header = Frame(WIRE_VERSION, self.session, session, 0, 1, 0, self._runtime.wall_ms(), FLAG_RESET, [])
        self._transmit((encode(header),))

    def add_topic_control(self, control: TopicControl) -> None:
        """Send the peer a control message about a topic, with the next frame."""
        self.controls.append(control)
        self.schedule_flush()

    def add_repair(self, topic_frame: bytes) -> None:
        """Send a published frame again, to this peer alone, with the next frame."""
        self.repairs.append(topic_frame)
        self.schedule_flush()

    def send_control(self, control: ControlMessage) -> None:
        self.append_control(control)

    # -- receiving -----------------------------------------------------------------------------------------------------

    def receive(self, now: float, frame: ReceivedFrame, size: int, attachment: bytes | memoryview | None) -> bool:
        """Process a frame of this peer's session, and send the answers of handlers that return at once.

        Returns False if an acknowledgement must still be sent. Raises ``ProtocolViolation``.
        """
        concerns_us = frame.receiver_session == self.session
        record_groups = frame.record_groups
        is_plain = (
            record_groups
            and not frame.flags
            and frame.controls is None
            and frame.repairs is None
            and frame.bundle is None
        )
        if not is_plain:
            if concerns_us and frame.flags & FLAG_REWIND:
                self._receive_ack(now, frame.ack, frame.limit, True, frame.timestamp)
                if self.closed is not None:
                    return True  # the session has ended: the peer sends the rest of the frame again
        elif (
            record_groups[0].kind is REPLY
            and concerns_us
            and frame.ack == self.sending.next_record
            and len(record_groups) == 1
        ):
            # Wake the requesters first: the next request leaves sooner, and carries the acknowledgement of this answer.
            self.inbound.receive_records(now, frame, size, attachment, self)
            self._call_soon(self._settle_answers, frame.ack, frame.limit, frame.timestamp)
            return True
        self._flush_scheduled = True  # ``settle`` flushes
        try:
            if is_plain:
                self.inbound.receive_records(now, frame, size, attachment, self)
            else:
                self._receive_contents(now, frame, size, attachment)
        finally:
            is_settled = self.settle(now)
        # Done last, because nothing waits for it: the answers are sent.
        if not is_settled and frame.first + 1 == self.inbound.state.expected:
            self._lone_request = frame.first
        has_changed = frame.ack != self.sending.acked or frame.limit != self.sending.limit
        if concerns_us and has_changed and self.closed is None:
            self._receive_ack(now, frame.ack, frame.limit, False, frame.timestamp)
        return is_settled

    def _settle_answers(self, ack: int, limit: int, peer_ms: int) -> None:
        """Process the acknowledgement that came with answers, after their requesters have run."""
        if self.closed is None:
            now = self._clock()
            self._receive_ack(now, ack, limit, False, peer_ms)
            is_due = self.inbound.state.ack_at is not None  # not if the next request has left meanwhile
            if is_due and not self.settle(now):
                self._table.settle_later(self)

    def _receive_contents(
        self, now: float, frame: ReceivedFrame, size: int, attachment: bytes | memoryview | None
    ) -> None:
        flags = frame.flags
        # No other process will accept this session.
        if not frame.record_groups and frame.receiver_session == self.session:
            self.takes_interleaved = frame.takes_interleaved
            self._peer_takes_bundles = frame.bundle is not None
            if frame.bundle is None:
                self._bundle_end = 0
        if flags & FLAG_PROBE:
            self.inbound.state.probed(now, frame.first)
        elif frame.record_groups:
            if not self.inbound.receive_records(now, frame, size, attachment, self):
                # A duplicate, whose control messages were read before; or out of order, and it will be sent again.
                return
            if flags & FLAG_ACK_NOW:
                self.inbound.state.ack_wanted(now)
            if frame.bundle is not None and self.closed is None and not self.inbound.takes_bundles():
                self._send_bare(0)  # only a frame without records says so
        if frame.controls is not None or frame.repairs is not None:
            self._dispatcher.deliver_topic_controls(self.node_id, frame.controls or [], frame.repairs or [])

    def _receive_ack(self, now: float, ack: int, limit: int, rewind: bool, peer_ms: int) -> None:
        sending = self.sending
        measured = len(self._congestion.measured)  # before the acknowledgement removes them
        for effect in sending.receive(now, ack, limit, rewind, peer_ms):
            if isinstance(effect, Resend):
                self._resend(effect.frames)
            elif isinstance(effect, ReplaceSession):
                self._table.replace(self)
                return
        if self._receipts.waiting:
            self._receipts.acknowledge(ack)
        if measured or self._waiters.length:
            self._update_room()
        elif self._is_budget_open:  # the hot path: ``_refill`` written out
            room = sending.limit - sending.sent_bytes
            path_room = self._congestion.window_bytes - sending.in_flight_bytes
            if path_room < room:
                room = path_room
            if room > self.frame_bytes:
                room = self.frame_bytes
            self.budget += room - self._base
            self._base = room

    def adopt(self, remote_session: int) -> None:
        """Begin to receive a new session of the peer. The one before, if there was one, is over."""
        self._end_receiving()
        was_given_up = bool(self.inbound.number) and not self.inbound.is_over
        if self.inbound.number:
            # Request numbers begin again in a new session. A late answer would be matched with the wrong request.
            self._dispatcher.mailboxes.handlers.requester_lost(self)
        self.inbound = InboundSession(remote_session, self._table, self.node_id)
        # The numbers of a process's sessions begin with its incarnation.
        self.remote_incarnation = max(self.remote_incarnation, remote_session)
        self._name_origin()
        if was_given_up:
            self.times_forgotten += 1
            self._dispatcher.peer_forgot(self, self.sending.acked)
            self._table.report_renewed(self.node_id)

    def _end_receiving(self) -> None:
        self._table.ended_sessions.receiving_ended(self.origin, self.inbound.state.expected)

    def _name_origin(self) -> None:
        """Make a new origin for each session, so that messages of earlier sessions keep their ids."""
        prefix = f"{self.node_id}:{self.inbound.number:x}:{self._runtime.node_id}:"
        self.origin = Origin(self.node_id, prefix, clock=self._clock)
        self.origin.outbox = self

    # -- time ----------------------------------------------------------------------------------------------------------

    def settle(self, now: float) -> bool:
        """Send what is due after a batch of input. Returns False if an acknowledgement must still be sent."""
        if self.closed is not None:
            return True
        if self.record_groups or self.controls or self.repairs or self._ack_wanted:
            self.flush()
        self._flush_scheduled = False
        ack_at = self.inbound.state.ack_at
        if ack_at is None:
            return True
        if now < ack_at:
            return False
        self._runtime.statistics.acks_sent += 1
        self._send_bare(0)
        return True

    def handle_timeout(self, now: float) -> float:
        """Probe the peer, or close an idle connection. Returns when to call this again; never, if the link sleeps."""
        if self.sending.handle_timeout(now):
            self._send_probe()
        if self._congestion.handle_timeout(now):
            self._update_room()
        if self.transport.is_open and self.is_idle() and now - self._last_used > self._table.idle_link_s:
            self.transport.close()
            self._has_been_connected = False  # the next connection replaces none that was lost
            self._connecting_since = None
        is_awake = self.transport.is_open or not self.is_idle()
        idle_at = self._last_used + self._table.idle_link_s if is_awake else None
        return earliest(self.sending.next_deadline(), self._congestion.next_deadline(), idle_at)

    def is_idle(self) -> bool:
        """Whether nothing waits to be sent or to be acknowledged."""
        return not (self.sending.held or self.record_groups or self.controls or self._waiters or self._answers)

    # -- receipts ------------------------------------------------------------------------------------------------------

    def is_sent(self, number: int) -> bool:
        return number < self.sent_below

    async def sent(self, number: int) -> None:
        """Wait until the record has left this node. Raises ``PeerLost`` if the session ends first."""
        if number >= self.sent_below:
            self.check_open()
            await self._leaving.wait(number)

    def is_acknowledged(self, number: int) -> bool:
        return number < self.sending.acked

    async def acknowledged(self, number: int) -> None:
        """Wait until the peer has the record. Raises ``PeerLost`` if the session ends first."""
        if number >= self.sending.acked:
            self.check_open()
            self._ack_wanted = True
            self.schedule_flush()
            await self._receipts.wait(number)
        check_refused(self, number)

    def request_outcome(self, number: int) -> None:
        """Ask the peer to report when the record has been handled."""
        self.append_control(AskOutcome(number))

    async def handled(self, number: int) -> None:
        """Wait until a handler has returned. Raises ``MessageFailed``, and ``PeerLost`` if the session ends first."""
        await self._dispatcher.delivery_status.handled(self, number)

    async def flush_control_messages(self) -> None:
        """Wait until the peer has received all control messages about topics. Raises ``PeerLost``."""
        self.append_control(AskOutcome(0))  # no record has this number: only its acknowledgement is wanted
        await self.acknowledged(self.next_record - 1)

    @property
    def received_below(self) -> int:
        return self.inbound.state.expected

    @property
    def unacknowledged(self) -> int:
        return self.next_record - self.sending.acked + self.deferred_answers

    @property
    def deferred_answers(self) -> int:
        """How many answers wait for room, and have no number yet."""
        return sum(map(len, self._answers.values()))

    async def answers_sent(self) -> None:
        """Wait until no answer is deferred. Raises ``PeerLost``."""
        while self._answers:
            await self.acknowledged(self.next_record - 1)
            await asyncio.sleep(ACK_TICK_S)  # the next answer may wait for credit, with nothing in flight

    def _unacknowledged_record_groups(self) -> Iterator[tuple[int, RecordGroup]]:
        """The record groups that the peer has not acknowledged, each with the number of its first record.

        Of a message in chunks, only the last chunk is listed, because its number is the message's.
        """
        number = self.sending.acked
        for frame in self.sending.held:
            for record_group in decode_frame(frame.parts[0]).record_groups:
                part = record_group.part
                if part is None or part[1] + len(frame.parts[1]) == part[0]:
                    yield number, record_group
                number += record_count(record_group)
        for unsent in self.record_groups:
            yield number, unsent
            number += record_count(unsent)

    def credit_wanted(self) -> None:
        """Ask the peer for credit, unless an acknowledgement that brings it is on its way."""
        self.sending.want_probe(self._clock())
        self._table.wake(self)

    # -- the connection ------------------------------------------------------------------------------------------------

    @property
    def is_reachable(self) -> bool:
        """Whether the peer is connected."""
        return self.transport.is_connected

    @property
    def is_seeking(self) -> bool:
        """Whether the connection was lost, and is not restored yet."""
        return self._has_been_connected and self.transport.is_open and not self.transport.is_connected

    def has_failed_to_connect(self, opened_before: float) -> bool:
        """Whether the connection was lost, or was opened before this time and has still not been made."""
        return self.is_seeking or (self._connecting_since is not None and self._connecting_since < opened_before)

    def awaits_connection(self, opened_since: float, used_since: float = -inf) -> bool:
        """Whether messages wait for a new connection, which was opened and last used no earlier than these times."""
        if self._connecting_since is None or self._connecting_since < opened_since or self.closed is not None:
            return False
        return bool(self.repairs or (self.sending.held and self._last_used >= used_since))

    @property
    def owes_acknowledgement(self) -> bool:
        """Whether records have arrived, and their acknowledgement waits for a connection that was not lost."""
        if self.closed is not None or self.received_below <= 1 or self.is_reachable or self.is_seeking:
            return False
        return self.transport.is_open or self.inbound.state.ack_at is not None

    def set_address(self, address: PeerAddress | None) -> None:
        """Set the peer's address, or None if it is not known any more."""
        if address == self._address:
            return
        self._address = address
        self.transport.close()
        if self.sending.held or self.controls or self.inbound.state.ack_at is not None:
            self.open()

    def reconnect(self) -> None:
        """Open a new connection after a silence of the peer: TCP may not retry on the old one for seconds."""
        if self.transport.is_open:
            self.transport.close()
            self.open()

    def open(self) -> None:
        if self._connecting_since is None and not self._has_been_connected:
            self._connecting_since = self._clock()
        self._table.wake(self)
        if self._address is not None and not self.transport.is_open:
            self._last_used = self._clock()
            try:
                self.transport.open(self._address)
            except OSError as error:  # no descriptors are left, most likely; the next probe tries again
                self._runtime.cannot_connect(self.node_id, error)

    def connected(self) -> None:
        self._timers.wake()
        self._congestion.connected(self._clock(), is_local=self.transport.is_local)
        self._update_room()
        for effect in self.sending.connected(self._clock()):
            if isinstance(effect, Resend):
                self._resend(effect.frames)
        self._has_been_connected = True
        self._connecting_since = None
        for callback in self._table.on_connected:
            callback(self.node_id)
        self._send_bare(0)
        if self.repairs:
            self._send_repairs()

    # -- the end -------------------------------------------------------------------------------------------------------

    def leave(self, error: NetworkError) -> None:
        """End the session from this side, after a last acknowledgement to the peer."""
        if self.closed is None and self.transport.is_connected:
            self._send_bare(0)
        self.close(error, FAREWELL_LINGER_MS)

    def close(self, error: NetworkError, linger_ms: int = 0) -> None:
        """End the session. Tasks that wait for an acknowledgement or an answer get ``error``."""
        if self.closed is not None:
            return
        for first, count, from_agent, to_agent in messages_among(self._unacknowledged_record_groups()):
            self._runtime.losses.record(
                LossCause.PEER_LOST,
                self.receipt_prefix,
                first,
                count,
                detail=str(error),
                to_node=self.node_id,
                from_agent=from_agent,
                to_agent=to_agent,
            )
        super().close(error)
        self._is_budget_open = False
        self._bundle = []
        self._wake_answers()
        self._receipts.fail(error)
        self._leaving.fail(error)
        self._dispatcher.end_session(self, error)
        self._table.ended_sessions.sending_ended(self.receipt_prefix, self.sending.acked)
        self._end_receiving()
        self._dispatcher.mailboxes.handlers.requester_lost(self)
        self.transport.close(linger_ms)
        self.break_reference_cycles()


class InboundSession:
    """The receiving side of a peer's sending session.

    It drops duplicates, reassembles chunks and bundles, and passes the records to the dispatcher. It is also their
    credit window: ``release`` grants the peer credit again. It outlives its link, so that nothing is delivered twice.
    """

    __slots__ = ("_deliver", "_node_id", "_pinned", "_runtime", "_table", "is_over", "number", "reassembly", "state")

    def __init__(self, number: int, table: LinkTable, node_id: str) -> None:
        self._table = table
        self._runtime = runtime = table.runtime
        self._deliver = table.dispatcher.deliver
        self._node_id = node_id
        self.number = number  # the peer's number for the session; 0 before its first frame
        self.is_over = False  # the peer's process has ended; the session is kept to recognize its late frames
        self.state = ReceiveSession(runtime.window_bytes)
        self.reassembly = Reassembly(runtime.max_message_bytes)
        self._pinned: list[weakref.ref[object]] = []  # the memory of bundles that handlers got views of

    def receive_records(
        self, now: float, frame: ReceivedFrame, size: int, attachment: bytes | memoryview | None, outbox: Outbox
    ) -> bool:
        """Deliver the records of a frame if they are the next ones of the session. Returns whether they were.

        Answers go to ``outbox``. Raises ``ProtocolViolation``.
        """
        record_groups = frame.record_groups
        record_group = record_groups[0]
        part = record_group.part  # ``decode_frame`` has checked that such a record group is alone
        if part is not None:
            self.reassembly.check_total(part[0], record_group.kind)  # before it is counted as received
        elif attachment is not None or frame.bundle is not None:
            self._unbundle(frame, attachment or b"")
        ack_delay_s = ACK_DELAY_S
        if len(record_groups) == 1:
            count = len(record_group.payloads) or 1
            if record_group.kind in LONG_ACK_KINDS:
                ack_delay_s = LONG_ACK_DELAY_S
        else:
            count = sum([len(each.payloads) for each in record_groups])
        state = self.state
        verdict = state.receive(now, frame.first, count, size, ack_delay_s)
        if verdict is not DELIVER:
            self._count_dropped(verdict)
            return False
        credit_bytes = size // count  # a record's part of the credit, while a handler or a queue holds it
        if part is not None:
            state.consumed(now, size - self._deliver_part(frame, credit_bytes, attachment or b"", outbox))
            return True
        if len(record_groups) > 1 or frame.age_ms:
            held = self._deliver_record_groups(now, frame, size, credit_bytes, outbox)
        else:
            held = credit_bytes * self._deliver(outbox, record_group, frame.first, frame.timestamp, credit_bytes, self)
        state.consumed(now, size - held, ACK_DELAY_S if held else ack_delay_s)
        return True

    def _deliver_record_groups(
        self, now: float, frame: ReceivedFrame, size: int, credit_bytes: int, outbox: Outbox
    ) -> int:
        """Returns the bytes of credit that the records still hold."""
        held = 0
        is_large = size > 2 * FRAME_BYTES
        for record_group, first in _urgent_first(frame):
            if is_large:  # else a mailbox would count its large messages as small, because other agents got many such
                credit_bytes = sum(map(len, record_group.payloads)) // len(record_group.payloads) + 1
            # The record group may have waited for a connection, and for the handlers of the record groups before it in
            # the frame.
            has_ttl = record_group.ttl_ms and not REPLY <= record_group.kind <= FAILURE  # as in ``_expiry_of``
            age_ms = frame.age_ms + int((self._runtime.clock() - now) * 1000) if has_ttl else 0
            if not age_ms or self.is_in_time(age_ms, record_group, first, outbox):
                held += credit_bytes * self._deliver(outbox, record_group, first, frame.timestamp, credit_bytes, self)
        return held

    def _unbundle(self, frame: ReceivedFrame, attachment: bytes | memoryview) -> None:
        """Move the payloads from the attachment to their records. Raises ``ProtocolViolation``."""
        sizes = frame.bundle
        if not sizes:
            raise ProtocolViolation("malformed_frame", "invalid frame: an attached payload belongs to no message")
        if sum(sizes) != len(attachment):
            raise ProtocolViolation(
                "malformed_frame",
                "invalid frame: the size of a message bundle differs from the size of its attached payload",
            )
        if max(sizes) > self._runtime.max_message_bytes:
            kinds = (record_group.kind for record_group in frame.record_groups for _ in record_group.payloads)
            for size, kind in zip(sizes, kinds, strict=False):
                self.reassembly.check_total(size, kind)
        left = iter(sizes)
        end = 0
        is_pinned = False
        for record_group in frame.record_groups:
            payloads = record_group.payloads
            wants_views = self._wants_views(record_group)
            is_pinned = is_pinned or wants_views
            for index, size in zip(range(len(payloads)), left, strict=False):
                start = end
                end += size
                payload = attachment[start:end]
                payloads[index] = payload if wants_views else bytes(payload)  # type: ignore[assignment]  # any buffer
        if is_pinned and isinstance(attachment, memoryview):
            self._pinned.append(weakref.ref(attachment.obj))

    def takes_bundles(self) -> bool:
        """Whether the peer may send bundles: not while handlers keep views of several."""
        if self._pinned:
            self._pinned = [memory for memory in self._pinned if memory() is not None]
        return len(self._pinned) < MAX_PINNED_BUNDLES

    def _wants_views(self, record_group: RecordGroup) -> bool:
        mailbox = self._table.dispatcher.mailboxes.get(record_group.to_agent)
        return (
            mailbox is not None
            and mailbox.takes_views
            and record_group.kind <= REQUEST
            and record_group.message_type < SEALED
        )

    def is_in_time(self, age_ms: int, record_group: RecordGroup, first: int, outbox: Outbox) -> bool:
        """Subtract the age from the records' ttl. Returns False, and records the loss, if they have expired."""
        if not record_group.ttl_ms or record_group.ttl_ms > age_ms:
            record_group.ttl_ms = max(0, record_group.ttl_ms - age_ms)
            return True
        ttl_ms = record_group.ttl_ms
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
        )
        return False

    def release(self, size: int) -> None:
        """Take back ``size`` bytes of credit from a handler or a queue, perhaps after the link was closed."""
        self.state.consumed(self._runtime.clock(), size)
        link = self._table.by_node.get(self._node_id)
        if link is not None and link.inbound is self:
            self._table.settle_later(link)

    def _count_dropped(self, verdict: Verdict) -> None:
        statistics = self._runtime.statistics
        if verdict is Verdict.DUPLICATE:
            statistics.dropped_duplicate += 1
        else:
            statistics.dropped_gap += 1

    def _deliver_part(
        self, frame: ReceivedFrame, credit_bytes: int, attachment: bytes | memoryview, outbox: Outbox
    ) -> int:
        """Add a chunk, and deliver the message if it is complete. Returns the bytes of credit still used."""
        record_group = frame.record_groups[0]
        total, offset = record_group.part or (0, 0)
        payload = self.reassembly.receive(total, offset, attachment, record_group.kind)
        if payload is None or not self.is_in_time(frame.age_ms, record_group, frame.first, outbox):
            return 0
        if not isinstance(payload, bytes) and not self._wants_views(record_group):
            payload = bytes(payload)
        record_group.payloads = [payload]  # type: ignore[list-item]  # of agents that take views, any buffer
        # The credit of its earlier chunks was returned when they arrived. The whole message uses credit until it is
        # handled, so take that credit back first: the recipient may release all of it during the delivery.
        earlier_bytes = max(0, len(payload) - credit_bytes)
        if earlier_bytes:
            self.state.consumed(self._runtime.clock(), -earlier_bytes)
        credit_bytes += earlier_bytes
        held = credit_bytes * self._deliver(outbox, record_group, frame.first, frame.timestamp, credit_bytes, self)
        return held - earlier_bytes


def _urgent_first(frame: ReceivedFrame) -> list[tuple[RecordGroup, int]]:
    """The frame's record groups, urgent messages first, and the number each record group begins with."""
    numbered: list[tuple[RecordGroup, int]] = []
    number = frame.first
    urgent = 0
    for record_group in frame.record_groups:
        if record_group.priority >= HIGH and (record_group.kind <= REQUEST or record_group.kind is Kind.INTERLEAVED):
            numbered.insert(urgent, (record_group, number))
            urgent += 1
        else:
            numbered.append((record_group, number))
        number += len(record_group.payloads)
    return numbered


class LinkTable:
    """The links of a node, one to each peer.

    A link is made on first use. When it is closed, because the peer has restarted or was unreachable for too long, the
    next use makes one with a new session. The table matches each incoming frame to its session, and drives the timers
    of the links that have something to do, so idle peers cost nothing.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        dispatcher: RecordDispatcher,
        *,
        idle_link_s: float,
        find: Callable[[str], None],
        peer_disconnected: Callable[[str], None],
    ) -> None:
        """``find`` asks for the address of a node, which arrives through ``set_peer``."""
        self.runtime = runtime
        self._timers = runtime.timers
        self.dispatcher = dispatcher
        self.statistics = runtime.statistics
        self.idle_link_s = idle_link_s
        self.ended_sessions = EndedSessions()
        self.by_node: dict[str, Link] = {}  # others may read it, but only this class changes it
        self._finder = AddressFinder(find, runtime.clock)
        self._peer_disconnected = peer_disconnected
        self._addresses: dict[str, PeerAddress] = {}
        self._incarnations: dict[str, int] = {}  # as the membership knows them
        self._awake: dict[Link, None] = {}  # links that are connected, or have something to do: ``tick`` checks these
        self._unsettled: dict[Link, None] = {}  # links that must send an acknowledgement soon
        self._ack_timer: asyncio.TimerHandle | None = None
        self._ack_timer_at = inf
        self._inbound: dict[str, InboundSession] = {}  # of links that were closed, by peer
        self._last_session = runtime.incarnation - 1
        self._ahead_ms: dict[str, int] = {}  # by peer: how far its clock is ahead of this one's, if it is wrong
        self.on_link: list[Callable[[str], None]] = []  # called with a node when a new session with it begins
        # Called with a node when either side has given up its session, and both processes continue. Each side has then
        # forgotten its state for the other, and must ask again. It is called before any record of the new session is
        # read.
        self.on_renewed: list[Callable[[str], None]] = []
        self.on_connected: list[Callable[[str], None]] = []  # when this node connects to it, each time
        self.on_disconnected: list[Callable[[str], None]] = []  # when the connection to it is lost

    def get(self, node_id: str) -> Link | None:
        return self.by_node.get(node_id)

    def all(self) -> list[Link]:
        return list(self.by_node.values())

    def link_to_incarnation(self, node_id: str, incarnation: int) -> Link:
        """The link to this incarnation of a peer, made on first use. A link to an older incarnation is closed."""
        link = self.by_node.get(node_id)
        if link is not None and link.remote_incarnation == 0:
            link.remote_incarnation = incarnation  # the link was made before the incarnation was known
        if link is not None and link.remote_incarnation >= incarnation:
            return link
        if link is not None:
            self.close(node_id, f"node {node_id} has restarted")
        return self._new_link(node_id, incarnation)

    def link_to_node(self, node_id: str) -> Link:
        """The link to a node, whatever its incarnation, made on first use. The node's address may not be known yet."""
        return self.by_node.get(node_id) or self._new_link(node_id, self._incarnations.get(node_id, 0))

    def _new_link(self, node_id: str, incarnation: int) -> Link:
        # Do not take this number from the clock. If the clock were then set back, this node's next process could begin
        # below numbers already used.
        self._last_session += 1
        inbound = self._inbound.get(node_id)
        if inbound is not None and inbound.number < incarnation:
            inbound.is_over = True
        address = self._addresses.get(node_id)
        link = Link(self, node_id, incarnation, self._last_session, address, inbound)
        self.by_node[node_id] = link
        if inbound is not None and inbound.number and not inbound.is_over:
            # Any record shows the peer the new session, and is sent until it arrives.
            link.append_control(AskOutcome(0))
            self.report_renewed(node_id)
        for callback in self.on_link:
            callback(node_id)
        return link

    def renew(self, node_id: str) -> None:
        """Notify a peer that is up that this node has given up their session, if it has. The peer may not know."""
        inbound = self._inbound.get(node_id)
        if inbound is not None and not inbound.is_over and inbound.number >= self._incarnations.get(node_id, 0):
            self.link_to_node(node_id)

    def report_renewed(self, node_id: str) -> None:
        for callback in self.on_renewed:
            callback(node_id)

    def set_peer(self, node_id: str, incarnation: int, address: PeerAddress | None) -> None:
        """Record a peer's incarnation, and its address if that is known."""
        if self._incarnations.get(node_id) != incarnation:
            self._incarnations[node_id] = incarnation
            self._addresses.pop(node_id, None)  # of the process before this one
        if address is not None:
            self._addresses[node_id] = address
            self._finder.forget(node_id)
        if node_id in self.by_node:  # else the link is made when there is something to send
            self.link_to_incarnation(node_id, incarnation).set_address(self._addresses.get(node_id))

    def peer_returned(self, node_id: str) -> None:
        """Reconnect to a peer that was considered dead, but whose process is heard again."""
        link = self.by_node.get(node_id)
        if link is not None:
            link.reconnect()

    def find_address(self, node_id: str) -> float:
        """Ask for the address of a node. Repeated calls ask less and less often: returns when the next one does."""
        return self._finder.want(node_id)

    def link_connected(self, node_id: str) -> None:
        """Report a new connection. A transport calls this instead of its link, to avoid a reference cycle."""
        link = self.by_node.get(node_id)
        if link is not None:
            link.connected()

    def link_disconnected(self, node_id: str) -> None:
        """Report that the connection to a node was lost, which is a hint for the membership."""
        self._timers.wake()
        self._peer_disconnected(node_id)
        for callback in self.on_disconnected:
            callback(node_id)

    # -- receiving -----------------------------------------------------------------------------------------------------

    def receive_frame(self, node_id: str, data: bytes, attachment: bytes | memoryview | None) -> bool:
        """Process a frame from the peer authenticated as ``node_id``. Raises ``ProtocolViolation``.

        Returns whether it was an acknowledgement for waiting senders. More of those have probably arrived, and senders
        that continue with the credit of only one would have to wait again after each frame.
        """
        if not self._timers.is_awake:
            self._timers.wake()
        frame = decode_frame(data)
        size = len(data) if attachment is None else len(data) + len(attachment)
        statistics = self.statistics
        statistics.frames_received += 1
        statistics.bytes_received += size
        link = self.by_node.get(node_id)
        if link is None or frame.sender_session != link.inbound.number or frame.flags & FLAG_RESET:
            link = self._link_of(str(node_id), frame)
            if link is None:
                return False
        now = self.runtime.clock()
        try:
            is_settled = link.receive(now, frame, size, attachment)
        except ProtocolViolation as violation:
            if violation.reason == OVERSIZE:
                link.refuse_session(frame.sender_session)  # it would be sent again and again
            raise
        if not is_settled:
            self.settle_later(link)
        return link.is_waking and not frame.record_groups

    def refuse(self, node_id: str, violation: ProtocolViolation) -> None:
        """Count a forbidden frame, and report it once."""
        self.runtime.refuse(node_id, violation)

    def _link_of(self, node_id: str, frame: Frame) -> Link | None:
        """The link a frame belongs to; None for a frame of a session that is over (docs/spec/03, section 3)."""
        link = self.link_to_node(node_id)
        sender = frame.sender_session
        inbound = link.inbound
        if frame.flags & FLAG_RESET:
            if frame.receiver_session == link.session:
                inbound.is_over = inbound.is_over or inbound.number < sender
                self.replace(link)
            return None
        session_match = match_session(
            link.session, inbound.number, sender, frame.receiver_session, is_over=inbound.is_over
        )
        if session_match is SessionMatch.CURRENT:
            return link
        if session_match is SessionMatch.NEW_PROCESS:
            link = self.replace(link)
            session_match = SessionMatch.FIRST
        if session_match is SessionMatch.FIRST:
            link.adopt(sender)
            self._compare_clocks(node_id, frame)
            return link
        self.statistics.dropped_stale += 1
        if session_match is SessionMatch.FORGOTTEN:
            link.refuse_session(sender)
        return None

    def _compare_clocks(self, node_id: str, frame: Frame) -> None:
        """Report a wrong clock, here or at a peer. Both nodes get a first frame, so both report it."""
        age_ms = frame.age_ms if isinstance(frame, ReceivedFrame) else 0
        ahead_ms = frame.timestamp + age_ms - self.runtime.wall_ms()
        if abs(ahead_ms) <= CLOCKS_APART_MS:
            return
        self._ahead_ms[node_id] = ahead_ms
        alike = [name for name, other_ms in self._ahead_ms.items() if abs(other_ms - ahead_ms) <= CLOCKS_APART_MS]
        where = "ahead of" if ahead_ms > 0 else "behind"
        span = show_span(abs(ahead_ms))
        if len(alike) == 1:
            advice = "correct the wrong clock, or certificates will expire too early or too late"
            text = f"the clock of {node_id} is {span} {where} this machine's clock: {advice}"
            self.runtime.incidents.report(IncidentKind.WRONG_CLOCK, source=node_id, reason=text)
        elif len(alike) == 2:
            text = (
                f"the clocks of {' and '.join(alike)} are {span} {where} this machine's clock, which is probably "
                "wrong: correct it"
            )
            self.runtime.incidents.report(IncidentKind.WRONG_CLOCK, source=self.runtime.node_id, reason=text)

    def settle_later(self, link: Link) -> None:
        """Schedule the link's acknowledgement, if one is due. All links share one timer."""
        ack_at = link.inbound.state.ack_at
        if ack_at is None:
            return
        self._unsettled[link] = None
        if ack_at >= self._ack_timer_at:
            return
        now = self.runtime.clock()
        fires_at = max(ack_at, now + ACK_TICK_S)
        if fires_at < self._ack_timer_at:
            if self._ack_timer is not None:
                self._ack_timer.cancel()
            self._ack_timer_at = fires_at
            self._ack_timer = self.runtime.loop.call_later(fires_at - now, self._send_acks)

    def _send_acks(self) -> None:
        self._ack_timer = None
        self._ack_timer_at = inf
        unsettled = self._unsettled
        self._unsettled = {}
        now = self.runtime.clock()
        for link in unsettled:
            if link.closed is None and not link.settle(now):
                self.settle_later(link)

    # -- time ----------------------------------------------------------------------------------------------------------

    def wake(self, link: Link) -> None:
        """Include a link in ``tick``: it has something to send and no connection, or waits for something."""
        self._awake[link] = None
        self._timers.wake()
        if link.node_id not in self._addresses:
            self._finder.want(link.node_id)

    def awake(self) -> list[Link]:
        """The links that are connected, or have something to do."""
        return list(self._awake)

    def tick(self, now: float) -> float:
        """Returns when to call this again. Links that sleep cost nothing."""
        first = inf
        for link in self.awake():
            due = link.handle_timeout(now) if link.closed is None else inf
            if due == inf:
                self._awake.pop(link, None)
            elif link.node_id not in self._addresses:
                due = min(due, self._finder.want(link.node_id))
            first = min(first, due)
        return first

    # -- the end -------------------------------------------------------------------------------------------------------

    def close(self, node_id: str, reason: str) -> None:
        """Close the link to a peer, and report what the peer has not acknowledged."""
        link = self.by_node.pop(node_id, None)
        if link is not None:
            self._timers.wake()
            self._awake.pop(link, None)
            self._inbound.pop(node_id, None)
            self._inbound[node_id] = link.inbound  # so that nothing is delivered twice if the peer returns
            if len(self._inbound) > MAX_CLOSED_SESSIONS:
                del self._inbound[next(iter(self._inbound))]
            link.close(PeerLost(reason))
            self._unsettled.pop(link, None)

    def forget_peer(self, node_id: str, reason: str) -> None:
        """Close the link to a peer, and forget its address: nothing may be sent to it any more."""
        self.forget_sessions(node_id, reason)
        self.forget_address(node_id)

    def forget_address(self, node_id: str) -> None:
        """Undo ``set_peer``."""
        self._addresses.pop(node_id, None)
        self._incarnations.pop(node_id, None)
        self._ahead_ms.pop(node_id, None)

    def forget_sessions(self, node_id: str, reason: str) -> None:
        """Forget the sessions of a peer whose clock was set back: its new sessions have lower numbers."""
        self.close(node_id, reason)
        self._inbound.pop(node_id, None)

    def expire_closed_session(self, node_id: str, *, may_return: bool) -> None:
        """Drop the session of a peer that has long been gone, unless it is needed to recognize duplicates.

        An unfinished message can take 64 MiB, so its session is dropped too, if the peer has had an acknowledgement.
        That peer cannot resend from the start: if it returns, it is refused, and reports ``PeerLost``.
        """
        inbound = self._inbound.get(node_id)
        if inbound is None:
            return
        was_acknowledged = inbound.state.received_bytes > MAX_UNANSWERED_BYTES
        if not may_return or (inbound.reassembly.held_bytes and was_acknowledged):
            del self._inbound[node_id]

    def replace(self, link: Link) -> Link:
        """Replace a link whose session the peer has refused, and report what was not acknowledged."""
        self.close(
            link.node_id,
            f"node {link.node_id} rejected this node's session: that node has restarted, or a message exceeded its "
            "size limit",
        )
        return self._new_link(link.node_id, 0)  # 0: of whichever incarnation answers

    def set_incarnation(self, reason: str) -> None:
        """Close all links. New sessions are numbered from this node's new, greater incarnation."""
        self._last_session = max(self._last_session, self.runtime.incarnation - 1)
        for node_id in list(self.by_node):
            self.close(node_id, reason)
            self.renew(node_id)

    def leave(self) -> None:
        """End all sessions, and open no more connections."""
        if self._ack_timer is not None:
            self._ack_timer.cancel()
        for link in self.all():
            link.leave(PeerLost("this node has left the mesh"))
        self.by_node.clear()
        self._awake.clear()
        self._addresses.clear()  # links that are made from now on open no socket


ASK_AGAIN: Final = Backoff(1.0, 16.0)  # a handshake takes milliseconds, or fails after 4 s


class AddressFinder:
    """Asks the control plane for the addresses of peers, once there is something to send to them.

    In a wide mesh, the addresses of most members are not known at first. A link without an address may call ``want`` as
    often as it likes: the control plane is asked at once, again after a second, and then less often. A link that has
    nothing more to send just stops calling.
    """

    def __init__(self, find: Callable[[str], None], clock: Callable[[], float]) -> None:
        """``find`` asks the control plane, which answers by a notice with an address, or not at all."""
        self._find = find
        self._clock = clock
        self._asked: dict[str, _AddressSearch] = {}

    def want(self, node_id: str) -> float:
        """Ask for the address of a node, unless that was done recently. Returns when it would ask again."""
        now = self._clock()
        search = self._asked.setdefault(node_id, _AddressSearch(now, 0.0))
        if now >= search.again_at:
            search.wait_s = ASK_AGAIN.longer(search.wait_s)
            search.again_at = now + search.wait_s
            self._find(node_id)
        return search.again_at

    def forget(self, node_id: str) -> None:
        """Let the next ``want`` ask at once: the address is known now, or the node has restarted."""
        self._asked.pop(node_id, None)


class _AddressSearch(Struct):
    again_at: float
    wait_s: float
