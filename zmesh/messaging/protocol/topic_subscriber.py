"""The subscriber's side of one topic of one incarnation of a publisher (docs/spec/05-broadcast.md, section 5).

``topics.py`` has the publisher's side, and explains the terms *position*, *repair* and *window*.
"""

from __future__ import annotations

from typing import Final, Generic, TypeVar

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.messaging.protocol.topics import MAX_HELD_FRAMES

# A link may overtake the publish socket, so only a gap that lasts this long is real.
GAP_WAIT_S: Final = 0.05
# Requests for the same repair back off, because each one makes a busy publisher send everything again.
REPAIR_WAIT: Final = Backoff(0.5, 2.0)
POSITION_DELAY_S: Final = 0.002
# After a TAIL signal, a subscriber acknowledges that publisher's frames promptly for this long, instead of letting many
# frames share one acknowledgement.
PROMPT_POSITIONS_S: Final = 1.0
# The position is reported without ``POSITION_DELAY_S`` once a sixteenth of the window is unreported.
POSITION_WINDOW_DIVISOR: Final = 16
# New frames are dropped while handlers hold this many windows. A publisher that still waits for this node never fills
# more than one and a half.
ROOM_WINDOWS: Final = 2
# After a gap, this many frames are buffered, up to a window and a frame in size. Further frames are dropped, and
# requested again.
MAX_BUFFERED_FRAMES: Final = 128
# Agents get this many bytes of urgent messages even if they have no room.
URGENT_BYTES: Final = 256 * 1024

T = TypeVar("T")


class Deliver(Struct, Generic[T], frozen=True):
    """Hand this frame to the agents."""

    frame: T


class Lost(Struct, frozen=True):
    """``count`` messages, from number ``first`` on, will never be delivered."""

    first: int
    count: int


class ReportPosition(Struct, frozen=True):
    """Report this node's position to the publisher; with ``repair``, also ask for everything from there on."""

    position: int
    repair: bool


SubscriberEffect = Deliver[T] | Lost | ReportPosition


class _BufferedFrame(Struct, Generic[T]):
    """A frame that has arrived after a gap. ``frame`` is None if it was urgent, and has been delivered already."""

    count: int
    size: int
    frame: T | None


class TopicSubscriber(Generic[T]):
    """The subscriber's side of one topic: puts frames in order, detects gaps, and requests repairs.

    Frames that arrive after a gap are buffered until it is repaired, or until the publisher declares it gone and it is
    counted as lost. Position reports act as acknowledgements and as credit. Backpressure has two levels:

    - *Full*: handlers hold half of the window. Reports are withheld, so that the publisher waits.
    - *Overloaded*: the publisher has stopped waiting, and handlers hold ``ROOM_WINDOWS`` windows. New frames are
      dropped, and no repair is requested until there is room again.

    For example, the position is 5, and message 7 arrives. It is buffered, and ``known_end`` becomes 8. After
    ``GAP_WAIT_S``, ``handle_timeout`` requests a repair from 5. The publisher answers GONE(6), and resends 6 and 7. So
    5 is ``Lost``, 6 and the buffered 7 are delivered, the second 7 is dropped, and the position 8 is reported.
    """

    __slots__ = (
        "_arrived",
        "_buffered",
        "_buffered_bytes",
        "_overflowed_below",
        "_repair_at",
        "_repair_wait_s",
        "_report_at",
        "_reported_arrival",
        "_requested_below",
        "_unreported_bytes",
        "_used_reserve_bytes",
        "_window",
        "expected",
        "handlers",
        "held_bytes",
        "is_read_ahead",
        "is_report_due",
        "known_end",
    )

    def __init__(self, window_bytes: int) -> None:
        self._window = window_bytes

        # Ordering: each message in ``range(expected, known_end)`` has been published, and is buffered or missing.
        # ``expected`` is the position. It is None until the publisher has answered the subscription.
        self.expected: int | None = None
        self.known_end = 0
        self._buffered: dict[int, _BufferedFrame[T]] = {}  # The key is the number of a frame's first message.
        self._buffered_bytes = 0

        # Backpressure: the caller adds to ``held_bytes`` when it delivers a frame, and later calls ``released``.
        self.held_bytes = 0  # Handlers have received this many bytes, and not finished with them.
        self.handlers = 1  # This many agents get each message.
        self._used_reserve_bytes = 0  # This much of ``URGENT_BYTES`` was used in the current overload.
        self._overflowed_below = 0  # ``known_end`` had this value when an overload last dropped a frame.

        # Repairs: the timer runs while messages are missing. It backs off if the same ones must be requested again.
        self._repair_at: float | None = None
        self._repair_wait_s = REPAIR_WAIT.first_s
        self._requested_below = 0  # ``known_end`` had this value when a repair was last requested.

        # Reports: the timer runs while the publisher is owed the position.
        self._report_at: float | None = None  # The position is reported at this time.
        self._unreported_bytes = 0
        # While the position is withheld, the node reports how far frames have arrived, even if it has dropped them.
        self._arrived = 0
        self._reported_arrival = 0
        # The last frame has brought so many unreported bytes that the position is due without ``POSITION_DELAY_S``.
        self.is_report_due = False
        # While this is set, the caller reports an earlier position by itself.
        self.is_read_ahead = False

    # -- frames --------------------------------------------------------------------------------------------------------

    def receive(self, now: float, first: int, count: int, size: int, frame: T) -> list[SubscriberEffect[T]]:
        """Process a frame of ``count`` messages, from the publish socket or from a repair."""
        if self.take_next(now, first, count, size):
            return [Deliver(frame)]
        self.known_end = max(self.known_end, first + count)
        self._arrived = max(self._arrived, first + count)
        if self._is_overloaded:
            self._overflowed_below = self.known_end
            self._update_repair_timer(now)
            return []
        self._used_reserve_bytes = 0
        if self.expected is None or first > self.expected:
            self._buffer(first, count, size, frame)
            self._update_repair_timer(now)
            return []
        if first < self.expected:
            # A repair has delivered the frame already.
            return []
        self._advance(now, first + count, size)
        return [Deliver(frame), *self._deliver_buffered(now)]

    def take_next(self, now: float, first: int, count: int, size: int) -> bool:
        """Try the fast path of ``receive``: the frame is the next and newest one, and the handlers keep up.

        Returns True if it must be delivered. Otherwise nothing has changed.
        """
        is_next_and_newest = first == self.expected and first >= self.known_end
        if not is_next_and_newest:
            return False
        # Only the slow path restores the reserve for urgent frames, once an overload is over.
        if self._used_reserve_bytes:
            return False
        # Testing ``held_bytes`` before ``is_full`` saves a property call while the handlers are idle.
        if self.held_bytes and self.is_full:
            return False
        self.known_end = first + count
        self._advance(now, first + count, size)
        return True

    def receive_urgent(
        self, now: float, first: int, count: int, size: int, frame: T, after: int
    ) -> list[SubscriberEffect[T]]:
        """Like ``receive``, for an urgent frame, which may overtake frames of lower priority.

        ``after`` is the number of the previous frame of the same or a higher priority, which must be delivered first.
        The frame is delivered even if the handlers have no room, up to ``URGENT_BYTES``.

        For example, 5 is missing when the urgent 6 arrives with ``after=2``. It is delivered at once, but the position
        stays at 5. When 5 arrives, it is delivered, and the position passes 6 and becomes 7.
        """
        expected = self.expected
        buffered = self._buffered
        was_delivered_early = first in buffered and buffered[first].frame is None
        if expected is None or first < expected or was_delivered_early:
            return self.receive(now, first, count, size, frame)
        # The frame may overtake others only if the frame ``after`` has been delivered, in order or ahead of its turn.
        may_overtake = after < expected or (after in buffered and buffered[after].frame is None)
        exceeds_reserve = self._is_overloaded and self._used_reserve_bytes >= URGENT_BYTES
        # An urgent frame leaves only a small placeholder in the buffer, so a higher limit applies to it.
        if not may_overtake or exceeds_reserve or len(buffered) >= MAX_BUFFERED_FRAMES + MAX_HELD_FRAMES:
            return self.receive(now, first, count, size, frame)
        if self._is_overloaded:
            self._used_reserve_bytes += size
        else:
            self._used_reserve_bytes = 0
        self.known_end = max(self.known_end, first + count)
        if first in buffered:
            self._buffered_bytes -= buffered[first].size
        # Leave a placeholder, so that the position later passes these messages without delivering them again.
        buffered[first] = _BufferedFrame(count, size=0, frame=None)
        return [Deliver(frame), *self._deliver_buffered(now)]

    def _buffer(self, first: int, count: int, size: int, frame: T) -> None:
        has_room = len(self._buffered) < MAX_BUFFERED_FRAMES and self._buffered_bytes < self._window
        if has_room and first not in self._buffered:
            self._buffered[first] = _BufferedFrame(count, size, frame)
            self._buffered_bytes += size

    def _deliver_buffered(self, now: float) -> list[SubscriberEffect[T]]:
        """Advance the position through the buffered frames, up to the next gap, and schedule that gap's repair."""
        effects: list[SubscriberEffect[T]] = []
        while self._buffered:
            first = min(self._buffered)
            if first > (self.expected or 0):
                break
            buffered = self._buffered.pop(first)
            self._buffered_bytes -= buffered.size
            # A frame that begins earlier overlaps another one, which no correct publisher sends.
            if first == self.expected:
                if buffered.frame is not None:
                    effects.append(Deliver(buffered.frame))
                self._advance(now, first + buffered.count, buffered.size)
        self._update_repair_timer(now)
        return effects

    def _advance(self, now: float, expected: int, size: int) -> None:
        """Move the position to ``expected``, past ``size`` bytes, and schedule its report to the publisher."""
        self.expected = expected
        if self._repair_at is not None:
            # While the missing frames keep arriving, they are only slow, so the repair timer restarts.
            is_next_requested = expected < self._requested_below
            wait_s = self._repair_wait_s if is_next_requested else GAP_WAIT_S
            self._repair_at = now + wait_s
        self._unreported_bytes += size
        self.is_report_due = self._unreported_bytes >= self._window // POSITION_WINDOW_DIVISOR
        if self.is_report_due:
            self._report_at = now
        elif self._report_at is None:
            self._report_at = now + POSITION_DELAY_S

    # -- the publisher's signals ---------------------------------------------------------------------------------------

    def receive_subscribed(self, now: float, position: int) -> list[SubscriberEffect[T]]:
        """Process the answer to the subscription: every message from ``position`` on must be delivered.

        Only this signal decides where to begin: a TAIL or a frame may belong to an earlier subscription.
        """
        effects: list[SubscriberEffect[T]] = []
        if self.expected is None:
            self.expected = self._start_of_contiguous(position)
            effects += self._deliver_buffered(now)
        self.receive_position(now, position)
        return effects

    def receive_position(self, now: float, position: int) -> None:
        """Process the publisher's own position, as from a TAIL signal: everything below it has been published."""
        self.known_end = max(self.known_end, position)
        self._reported_arrival = 0
        if self.expected is not None:
            self._update_repair_timer(now)
            self._report_at = now

    def receive_gone(self, now: float, position: int) -> list[SubscriberEffect[T]]:
        """Count messages below ``position`` as lost: the publisher no longer holds them.

        Buffered frames are not lost.
        """
        effects: list[SubscriberEffect[T]] = []
        while self.expected is not None and self.expected < position:
            hole_end = min([position, *self._buffered])
            effects.append(Lost(self.expected, hole_end - self.expected))
            self._advance(now, hole_end, size=0)
            effects += self._deliver_buffered(now)
        return effects

    def _start_of_contiguous(self, end: int) -> int:
        """The first number of the buffered frames that reach up to ``end`` without a gap: they can be delivered."""
        start = end
        for first in sorted(self._buffered, reverse=True):
            if first + self._buffered[first].count == start:
                start = first
        return start

    # -- reports and repair requests -----------------------------------------------------------------------------------

    def _update_repair_timer(self, now: float) -> None:
        if self.expected is None or self.expected >= self.known_end:
            self._repair_at = None
        elif self._repair_at is None:
            self._repair_at = now + GAP_WAIT_S

    def postpone_repair(self, until: float) -> None:
        """Request no missing messages before this time."""
        if self._repair_at is not None:
            self._repair_at = max(self._repair_at, until)

    def handle_timeout(self, now: float) -> list[ReportPosition]:
        """Request missing messages, or report the position."""
        if self.expected is None:
            return []
        if self._repair_at is not None and now >= self._repair_at and not self._is_overloaded:
            is_repeated = self.expected < self._requested_below
            self._repair_wait_s = REPAIR_WAIT.longer(self._repair_wait_s) if is_repeated else REPAIR_WAIT.first_s
            self._repair_at = now + self._repair_wait_s
            self._requested_below = self.known_end
            return [ReportPosition(self.expected, repair=True)]
        # Withholding the position makes the publisher wait, which provides the backpressure.
        if self._report_at is not None and now >= self._report_at and not (self.is_full or self.is_read_ahead):
            self._report_at = None
            self._unreported_bytes = 0
            return [ReportPosition(self.expected, repair=False)]
        return []

    def take_position(self) -> int:
        """Return the position if a report is pending, even before it is due. The caller must then send it.

        Returns 0 if there is nothing to report, if messages are missing, or if backpressure withholds the report.
        """
        if self._repair_at is not None or self._report_at is None or self.expected is None:
            return 0
        if self.is_read_ahead or (self.held_bytes and self.is_full):
            return 0
        self._report_at = None
        self._unreported_bytes = 0
        return self.expected

    def take_arrival(self) -> int:
        """Return how far frames have arrived, if that must be reported in place of the position, or else 0."""
        if self.expected is None or not self.is_full:
            return 0
        arrived = max(self._arrived, self.expected)
        if arrived == self._reported_arrival:
            return 0
        self._reported_arrival = arrived
        return arrived

    def next_deadline(self) -> float | None:
        repair_at = None if self._is_overloaded else self._repair_at
        report_at = None if self.is_full or self.is_read_ahead else self._report_at
        if repair_at is None:
            return report_at
        return repair_at if report_at is None else min(repair_at, report_at)

    @property
    def is_settled(self) -> bool:
        """Whether all known messages are here and handled, and the publisher has been told so."""
        is_waiting = self._repair_at is not None or self._report_at is not None or self.held_bytes > 0
        return self.expected is not None and not is_waiting

    # -- backpressure --------------------------------------------------------------------------------------------------

    def released(self, now: float, size: int) -> None:
        """Record that handlers have finished with ``size`` bytes."""
        self.held_bytes -= size
        if self._report_at is None:
            self._report_at = now

    def has_overflowed(self, number: int) -> bool:
        """Whether a message is missing because the handlers had no room, and not because it never arrived."""
        return number < self._overflowed_below

    @property
    def is_full(self) -> bool:
        """Whether handlers hold so much that the publisher is made to wait."""
        return self.held_bytes >= self._window // 2

    @property
    def _is_overloaded(self) -> bool:
        """Whether handlers hold so much that new frames must be dropped.

        ``held_bytes`` counts a message once for each handler that has it, although it is in memory only once.
        """
        return self.held_bytes >= ROOM_WINDOWS * self._window * self.handlers
