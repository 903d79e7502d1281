"""Delivery between two nodes: every record arrives once and in order, and is acknowledged (docs/spec/03-data-plane.md).

``SendSession`` numbers frames and holds them until they are acknowledged. ``ReceiveSession`` says which frames to
deliver, and ``Reassembly`` joins the chunks of large messages.

A *session* is the numbered stream of records in one direction. *Credit* is the number of bytes that the receiver allows
the sender to send. A *probe* is a frame without records that asks for an immediate acknowledgement (*ack*).
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Hashable
from io import BytesIO
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.errors import ProtocolViolation, check
from zmesh.messaging.protocol.congestion import MEASURED_BYTES, CongestionWindow
from zmesh.messaging.protocol.frames import Kind, with_expired_state

# -- sending -----------------------------------------------------------------------------------------------------------

# The peer is probed after this long without an acknowledgement. That is many round trips on a LAN, and on a WAN it
# costs at most an unnecessary probe.
PROBE_WAIT: Final = Backoff(0.2, 3.0)
# A link is *backlogged* while its oldest frame has been unacknowledged for this long.
BACKLOGGED_S: Final = 1.0
# On a backlogged link, an overdue request is repeated only once in this many round trips, so that the backlog shrinks.
ROUND_TRIPS_PER_REPEAT: Final = 4
# Only a probe ends a backlog whose frames were really lost, so it is repeated at least this often.
MAX_PROBE_PAUSE_S: Final = 15.0
# The frames to a slow peer are probably only waiting, so its probes and reminders may pause this long.
MAX_SLOW_PEER_PAUSE_S: Final = 120.0
# A backlog may never end, so the repeated requests are forgotten when there are this many.
MAX_REPEATED_REQUESTS: Final = 50_000


class UnacknowledgedFrame(Struct):
    """An unacknowledged frame: ``count`` records from number ``first``, in ``size`` bytes of ZeroMQ parts."""

    first: int
    count: int
    size: int
    parts: tuple[bytes | memoryview, ...]
    committed_at: float = 0.0


class Resend(Struct, frozen=True):
    """Hand these frames to the transport again, in this order."""

    frames: tuple[UnacknowledgedFrame, ...]


class SendProbe(Struct, frozen=True):
    """Send a frame with PROBE set."""


class ReplaceSession(Struct, frozen=True):
    """The peer has lost this session, so it is a new process. Report the held frames, and begin a new session."""


DeliveryEffect = Resend | SendProbe | ReplaceSession
_NOTHING: tuple[DeliveryEffect, ...] = ()


class SendSession:
    """The sending half of a session: it numbers records from 1, and holds frames until they are acknowledged.

    It is like a TCP connection, one layer up: acks are cumulative, and the peer's credit says how many bytes may be
    under way. Unlike TCP it survives a broken connection: everything held is sent again on the next one, and the
    receiver drops duplicates by their numbers. When acks stall, a probe asks the peer. ZeroMQ keeps the order of a
    connection, so the answer tells exactly which records were lost, and only those are sent again. (Sending again
    without asking would fill ZeroMQ's queue with copies for a peer that is only paused.)

    For example, three frames with the records 1-3, 4-5 and 6 are held, and the second is lost. The peer drops the
    third, and answers with ``ack=4`` and a request to *rewind*. That frees the first frame, and resends the other two.
    """

    __slots__ = (
        "_probe_at",
        "_probe_wait_s",
        "_repeat_at",
        "_resent_below",
        "_slow_since",
        "ack_took_s",
        "acked",
        "acked_at",
        "congestion",
        "held",
        "in_flight_bytes",
        "limit",
        "next_record",
        "sent_bytes",
    )

    def __init__(self, initial_credit_bytes: int) -> None:
        self.next_record = 1
        self.acked = 1  # The peer has acknowledged every record below this number.
        self.sent_bytes = 0
        self.limit = initial_credit_bytes  # The peer's credit lets ``sent_bytes`` grow to this value.
        self.held: deque[UnacknowledgedFrame] = deque()
        self.in_flight_bytes = 0  # The held frames have this total size.
        self.congestion = CongestionWindow()
        self._probe_at: float | None = None
        self.acked_at = -inf  # ``acked`` last grew at this time.
        self.ack_took_s = 0.0  # The newest acknowledged frame was sent this long before ``acked_at``.
        # All acks from this time on have taken at least ``BACKLOGGED_S``.
        self._slow_since = inf
        self._probe_wait_s = PROBE_WAIT.first_s
        # Records below this number may have been sent twice, so the delay of their acks is ignored (Karn's algorithm).
        self._resent_below = 0
        # During a backlog, this maps each overdue request to the time from which it may be repeated again.
        self._repeat_at: dict[Hashable, float] = {}

    @property
    def room_bytes(self) -> int:
        """The remaining credit; negative if replies have overdrawn it."""
        return self.limit - self.sent_bytes

    @property
    def path_room_bytes(self) -> int:
        """The free part of the congestion window; negative if more is in flight."""
        return self.congestion.window_bytes - self.in_flight_bytes

    def commit(self, now: float, count: int, size: int, parts: tuple[bytes | memoryview, ...]) -> UnacknowledgedFrame:
        """Number ``count`` records and hold their frame."""
        frame = UnacknowledgedFrame(self.next_record, count, size, parts, now)
        self.next_record += count
        self.sent_bytes += size
        self.held.append(frame)
        self.in_flight_bytes = in_flight = self.in_flight_bytes + size
        if in_flight >= self.congestion.measured_from_bytes:
            self._time_newest_frame(now)
        if self._probe_at is None:
            self._probe_at = now + self._probe_wait_s
        return frame

    def add_unnumbered(self, now: float, size: int) -> None:
        """Count ``size`` bytes of frames without records, such as retransmitted topic frames, as in flight.

        Such frames get no acknowledgement of their own, so their bytes are added to the last held frame.
        """
        self.held[-1].size += size
        self.in_flight_bytes += size
        if self.in_flight_bytes >= self.congestion.measured_from_bytes:
            self._time_newest_frame(now)

    def _time_newest_frame(self, now: float) -> None:
        oldest = self.held[0]
        self.congestion.sent(now, self.next_record, self.in_flight_bytes, oldest.committed_at, oldest.size)

    def receive(self, now: float, ack: int, limit: int, rewind: bool, peer_ms: int = 0) -> tuple[DeliveryEffect, ...]:
        """Process the ack part of a frame from the peer. Raises ``ProtocolViolation`` for an impossible ack.

        With ``rewind``, the peer asks for all records from ``ack`` on again. ``peer_ms`` is the frame's timestamp.
        """
        if ack > self.next_record:
            raise ProtocolViolation(
                "impossible_ack",
                f"the peer acknowledged record {ack}, but only records below {self.next_record} were sent",
            )
        if limit > self.limit:
            self.limit = limit

        if ack > self.acked:
            self.acked_at = now
            # Free the acknowledged frames. A valid acknowledgement ends exactly where a frame ends.
            held = self.held
            ack_took_s = 0.0
            while held:
                frame = held[0]
                end = frame.first + frame.count
                if end > ack:
                    break
                self.acked = end
                ack_took_s = now - frame.committed_at
                self.in_flight_bytes -= frame.size
                held.popleft()
            if self.acked != ack:
                end = held[0].first + held[0].count
                raise ProtocolViolation(
                    "impossible_ack",
                    f"the peer acknowledged record {ack}, which is in the middle of the frame that ends at record "
                    f"{end}",
                )
            self.ack_took_s = ack_took_s
            self._slow_since = inf if ack_took_s < BACKLOGGED_S else min(self._slow_since, now)
            # Restart the probe timer. A slow peer gets twice as long as this ack took, because each probe would add to
            # its backlog.
            is_peer_slow = ack_took_s > PROBE_WAIT.first_s / 2 and ack > self._resent_below
            wait_s = PROBE_WAIT.longer(ack_took_s) if is_peer_slow else PROBE_WAIT.first_s
            self._probe_wait_s = wait_s
            self._probe_at = now + wait_s if held else None
            if self.congestion.measured:
                self.congestion.acknowledged(now, ack, peer_ms / 1000)

        if not rewind:
            return _NOTHING
        if ack == 1 and self.acked > 1:
            # The peer asks for records that it had acknowledged, so it has lost its state.
            return (ReplaceSession(),)
        is_latest_ack = ack == self.acked
        return self._resend() if is_latest_ack and self.held else _NOTHING

    def connected(self, now: float) -> tuple[DeliveryEffect, ...]:
        """Send everything held again, because there is a new connection."""
        if not self.held:
            return _NOTHING
        self._probe_at = now + self._probe_wait_s
        return self._resend()

    def _resend(self) -> tuple[DeliveryEffect, ...]:
        self._resent_below = self.next_record
        return (Resend(tuple(self.held)),)

    def expire_state(self, number: int) -> bool:
        """Make the peer drop the STATE record ``number`` if it is resent. Returns False if it is acknowledged."""
        for frame in self.held:
            if frame.first <= number < frame.first + frame.count:
                encoded, *attachments = frame.parts
                frame.parts = (with_expired_state(encoded, number), *attachments)
                return True
        return False

    def may_repeat(self, now: float, request: Hashable) -> bool:
        """Decide whether to send an overdue request again now. ``request`` is any key that identifies it.

        Frames that stay unacknowledged show that the peer has yet to read the request, or that this node has yet to
        read the answer. A repetition would only make that queue longer. For example, if acknowledgements take 2 s, a
        request is repeated every 8 s.
        """
        round_trip_s = now - self.held[0].committed_at if self.held else 0.0
        if round_trip_s < BACKLOGGED_S or len(self._repeat_at) >= MAX_REPEATED_REQUESTS:
            self._repeat_at.clear()
            return True
        if now < self._repeat_at.get(request, -inf):
            return False
        pause_s = ROUND_TRIPS_PER_REPEAT * round_trip_s
        if request is SendProbe and not self._stays_slow:
            pause_s = min(pause_s, MAX_PROBE_PAUSE_S)
        elif request is SendProbe:
            # Each probe costs both nodes a frame. Hundreds of links would keep a slow peer busy with probes alone.
            if round_trip_s < min(2 * self.ack_took_s, MAX_SLOW_PEER_PAUSE_S):
                return False
            pause_s = min(pause_s, MAX_SLOW_PEER_PAUSE_S)
        self._repeat_at[request] = now + pause_s
        return True

    @property
    def _stays_slow(self) -> bool:
        """Whether a frame that was sent after a late ack was late too. One pause or outage does not cause that."""
        return self.acked_at - self.ack_took_s >= self._slow_since

    def has_spare_capacity(self, now: float) -> bool:
        """Whether the peer keeps up, so that it may be sent a periodic message that nobody waits for.

        A slow peer gets one only some round trips after its last ack. Otherwise, many senders would keep it slow.
        """
        if self.held:
            return now - self.held[0].committed_at < BACKLOGGED_S
        pause_s = min(ROUND_TRIPS_PER_REPEAT * self.ack_took_s, MAX_SLOW_PEER_PAUSE_S)
        return not self._stays_slow or now >= self.acked_at + pause_s

    def want_probe(self, now: float) -> None:
        """Probe the peer soon, because credit is needed and no frame is held whose ack would bring it."""
        if self._probe_at is None:
            self._probe_at = now + self._probe_wait_s

    def handle_timeout(self, now: float) -> tuple[DeliveryEffect, ...]:
        """Probe the peer if acks have stalled. The wait doubles, up to 3 s, while no ack comes."""
        if self._probe_at is None or now < self._probe_at:
            return _NOTHING
        self._probe_wait_s = PROBE_WAIT.longer(self._probe_wait_s)
        self._probe_at = now + self._probe_wait_s if self.held else None
        return (SendProbe(),)

    def next_deadline(self) -> float | None:
        return self._probe_at


# -- receiving ---------------------------------------------------------------------------------------------------------

# An acknowledgement is delayed for this long, so that a reply can carry it. All these delays stay well below 0.2 s.
# After that long without an ack, a sender probes its peer, and its load balancing may count the peer as *late*.
ACK_DELAY_S: Final = 0.001
# This longer delay applies to records whose sender does not wait for the acknowledgement. It covers a thread hand-off
# or an fsync before the reply, and is far below the time after which a peer counts as late.
LONG_ACK_DELAY_S: Final = 0.01
# An acknowledgement costs as much as a small frame. So if frames of messages follow each other within this time, the
# acknowledgement is delayed by this time too, and covers all frames that arrive meanwhile. Three times this delay is
# still below the time after which a peer counts as late.
SHARED_ACK_S: Final = 0.04
# Only frames up to this size count as small. The senders on a congested link fill larger ones, and wait for each ack.
SMALL_FRAME_BYTES: Final = 2048
# Once an eighth of the window can be granted again, the acknowledgement is sent at once.
ACK_WINDOW_DIVISOR: Final = 8


class Verdict(enum.Enum):
    """What to do with a frame's records."""

    DELIVER = "deliver"
    DUPLICATE = "duplicate"
    GAP = "gap"


# This alias avoids an enum lookup on the hot path.
DELIVER: Final = Verdict.DELIVER


class ReceiveSession:
    """The receiving half of a session: which frames to deliver, when to acknowledge, and how much credit to grant.

    Credit is granted for messages that handlers have taken, not for those that have arrived. So a handler that stops
    makes its senders wait, and a peer can make this node hold one window at most.
    """

    __slots__ = (
        "_ack_at_once_bytes",
        "_last_rewind_from",
        "_unreported_bytes",
        "_wants_rewind",
        "ack_at",
        "consumed_bytes",
        "expected",
        "received_bytes",
        "window",
    )

    def __init__(self, window_bytes: int) -> None:
        self.window = window_bytes
        self._ack_at_once_bytes = window_bytes // ACK_WINDOW_DIVISOR
        # The next new record must have this number, which is also the cumulative acknowledgement.
        self.expected = 1
        self.received_bytes = 0
        self.consumed_bytes = 0
        self._unreported_bytes = 0  # Handlers have taken this much since the last acknowledgement.
        # If true, the next acknowledgement asks the peer to *rewind*: to resend everything from ``expected`` on.
        self._wants_rewind = False
        # ``expected`` had this value when a rewind was last requested.
        self._last_rewind_from = 0
        # An acknowledgement must be sent by this time. None means that there is nothing to acknowledge.
        self.ack_at: float | None = None

    def receive(self, now: float, first: int, count: int, size: int, ack_delay_s: float = ACK_DELAY_S) -> Verdict:
        """Decide what to do with a frame. Raises ``ProtocolViolation`` if it overlaps records already received."""
        if first == self.expected:
            self.expected = first + count
            self.received_bytes += size
            # The caller calls ``consumed`` next, which may shorten this delay.
            if self.ack_at is None:
                self.ack_at = now + ack_delay_s
            return DELIVER
        if first > self.expected:
            self._ask_rewind(now)
            return Verdict.GAP
        if first + count > self.expected:
            raise ProtocolViolation(
                "overlapping_frame",
                f"received {count} records starting at {first}, but expected record {self.expected} next",
            )
        self.ack_at = now
        return Verdict.DUPLICATE

    def probed(self, now: float, sent_below: int) -> None:
        """Answer a probe at once: the peer asks which records below ``sent_below`` have arrived.

        A connection keeps the order of frames, so a record that is missing now is lost.
        """
        self.ack_at = now
        self._wants_rewind = sent_below > self.expected

    def ack_wanted(self, now: float) -> None:
        """Acknowledge the last frame at once, because its sender waits for that."""
        self.ack_at = now

    def consumed(self, now: float, size: int, ack_delay_s: float = ACK_DELAY_S) -> None:
        """Record that handlers have taken ``size`` bytes, which can be granted as credit again."""
        self.consumed_bytes += size
        if self.consumed_bytes > self.received_bytes:
            # This raises ``InternalError``. Testing the condition here saves a call on the hot path.
            check(False, "flow control consumed more data than was received")
        self._unreported_bytes += size
        if self._unreported_bytes >= self._ack_at_once_bytes:
            due_at = now
        elif self._unreported_bytes >= MEASURED_BYTES:
            # The sender's congestion control measures the delay of this acknowledgement.
            due_at = now + ACK_DELAY_S
        else:
            due_at = now + ack_delay_s
        if self.ack_at is None or due_at < self.ack_at:
            self.ack_at = due_at

    def ack_due(self, now: float) -> bool:
        """Whether an ack must leave now, in a frame of its own."""
        return self.ack_at is not None and now >= self.ack_at

    def take_ack(self) -> tuple[int, int, bool]:
        """Return ``(ack, limit, rewind)`` for a frame that is about to be sent, and stop the acknowledgement timer.

        ``limit`` is the absolute offset up to which the peer may send.
        """
        rewind = self._wants_rewind
        self._wants_rewind = False
        self._unreported_bytes = 0
        self.ack_at = None
        return self.expected, self.consumed_bytes + self.window, rewind

    def next_deadline(self) -> float | None:
        """When an ack must leave at the latest."""
        return self.ack_at

    def _ask_rewind(self, now: float) -> None:
        # Ask only once for each gap. Otherwise, every frame after the gap would request everything again.
        if self._last_rewind_from == self.expected:
            return
        self._last_rewind_from = self.expected
        self._wants_rewind = True
        self.ack_at = now


# -- joining chunks ----------------------------------------------------------------------------------------------------

# zmesh fills records of these kinds with many messages or keys, regardless of ``max_message_bytes``. Refusing one would
# stall its sender forever, so their size limit is at least ``MIN_BATCH_LIMIT_BYTES``.
BATCH_KINDS: Final = frozenset({Kind.DURABLE_BATCH, Kind.DURABLE_ACK, Kind.TREE, Kind.STATE})
MIN_BATCH_LIMIT_BYTES: Final = 8 * 1024 * 1024


class Reassembly:
    """Joins the chunks of one large message at a time. Chunks come in order, and those of two messages never mix.

    A sender may give a message up between two chunks, because its user stopped waiting for credit. The next message
    then begins with its first chunk.
    """

    __slots__ = ("_buffer", "_max_message_bytes", "_total")

    def __init__(self, max_message_bytes: int) -> None:
        self._max_message_bytes = max_message_bytes
        self._buffer = BytesIO()
        self._total = 0  # The unfinished message will have this many bytes.

    @property
    def held_bytes(self) -> int:
        """How many bytes of the unfinished message have arrived."""
        return self._buffer.tell()

    def check_total(self, total: int, kind: int = Kind.MESSAGE) -> None:
        """Raise ``ProtocolViolation`` for a record of this kind above the size limit."""
        if total > self._max_message_bytes and (kind not in BATCH_KINDS or total > MIN_BATCH_LIMIT_BYTES):
            self._buffer = BytesIO()
            raise ProtocolViolation(
                "oversize_message",
                f"the peer announced a message of {total} bytes, but the limit is {self._max_message_bytes}",
            )

    def receive(
        self, total: int, offset: int, chunk: bytes | memoryview, kind: int = Kind.MESSAGE
    ) -> bytes | memoryview | None:
        """Add one chunk. Returns the payload after its last chunk, else None; a message of one chunk is not copied.

        Raises ``ProtocolViolation``.
        """
        self.check_total(total, kind)
        if offset == 0 and len(chunk) == total:
            # A message in one piece may arrive between the chunks of another message.
            return chunk
        if offset == 0:
            self._buffer = BytesIO()
            self._total = total
        buffer = self._buffer
        continues_message = total == self._total and offset == buffer.tell()
        if not continues_message or not 0 < len(chunk) <= total - offset:
            self._buffer = BytesIO()
            raise ProtocolViolation(
                "chunk_out_of_order",
                f"a chunk at offset {offset} with {len(chunk)} bytes does not fit a message of {total} bytes",
            )
        # The buffer grows as chunks arrive, so that an announced size alone costs no memory.
        buffer.write(chunk)
        if buffer.tell() < total:
            return None
        self._buffer = BytesIO()
        # ``getvalue`` makes no copy, unlike the conversion of a bytearray to bytes.
        return buffer.getvalue()


# -- matching frames to sessions ---------------------------------------------------------------------------------------
#
# Either side may have begun a new session without the other side knowing it yet.
#
# The two directions of a link are separate sessions. Each side numbers its sending sessions upwards, starting at its
# incarnation, so that a new process has higher numbers than its predecessors. A frame names the sender's session, to
# which its records belong. If the sender knows the receiver's session, the frame names that too: its acknowledgement is
# about that session (docs/spec/03-data-plane.md, section 3). A side that gives up on a silent peer begins a new sending
# session, but still remembers the peer's. So records of the new session are never taken for duplicates of the old one,
# and nothing is delivered twice.


class SessionMatch(enum.Enum):
    """How a frame's sessions relate to those that this side knows."""

    CURRENT = "current"
    # The peer has just begun this session. Its previous session, if any, is over.
    FIRST = "first"
    # Like FIRST, but the peer is a new process that does not know our session. This node must begin a new one too.
    NEW_PROCESS = "new_process"
    # The session is over, so the frame must be dropped.
    STALE = "stale"
    # An earlier process of this node received the session's first records. This node must answer with RESET.
    FORGOTTEN = "forgotten"


def match_session(own: int, remote: int, sender: int, receiver: int, *, is_over: bool = False) -> SessionMatch:
    """Classify a frame by its session numbers.

    For example, with ``own=5``:

        remote  sender  receiver
        9       8       any       STALE: the frame was delayed
        0       9       4         FORGOTTEN: the peer still talks to this node's previous process
        9       9       any       CURRENT
        9       20      0         NEW_PROCESS: the peer has restarted
        9       10      5         FIRST: the peer gave up its session, but remembers ours
        0       9       0 or 5    FIRST: the link is new

    Args:
        own: This node's sending session.
        remote: The peer's last known session, or 0 before its first frame.
        sender: The session that the frame's records belong to.
        receiver: The session of this node that the frame acknowledges, or 0 if the peer knows none.
        is_over: The process that had the session ``remote`` has ended, and ``own`` was begun for its successor.
    """
    if sender < remote:
        return SessionMatch.STALE
    if not remote and receiver not in (0, own):
        return SessionMatch.FORGOTTEN
    if sender == remote:
        return SessionMatch.CURRENT
    # The peer has begun a new session. If it no longer knows ours, it has restarted. Its new process has missed the
    # first records of ``own``, and would refuse the following ones.
    had_live_session = remote and not is_over
    if had_live_session and not receiver:
        return SessionMatch.NEW_PROCESS
    return SessionMatch.FIRST
