"""Congestion control: how many bytes a link may have in flight (docs/design/06-the-life-of-a-message.md).

An urgent message cannot overtake data that is already buffered in a socket, a relay or a router. So a link sends only
as much as the network can deliver in a short time. The remaining messages wait on the sending node, where urgent
messages can go first. The receiver only has to acknowledge frames, as usual.

The limit is called the *window*. For example, a path with 1 MB/s and a round trip of 20 ms gets a window of about
120 kB: 20 kB to keep the path busy, and 100 kB that may queue up. An urgent message then waits for at most 0.1 s.

The *queueing delay* of a frame is how much longer it took than the fastest frame, which presumably found no queue.
"""

from __future__ import annotations

import enum
from collections import deque
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.limits import ATTACHMENT_BYTES, INLINE_BYTES, KIB, LAST_CHUNK_BYTES, MAX_NUMBER

# The congestion window aims for a queueing delay of two round trips, clamped to this range. A short queue keeps the
# network busy while a process is preempted. A long queue would delay urgent messages. With a target of two round trips,
# this window grows faster than TCP's own window, and so does not hold back TCP's slow start.
MIN_QUEUE_S: Final = 0.1
MAX_QUEUE_S: Final = 0.25
# Sending this many bytes takes a quarter of a second at 2 Mbit/s.
INITIAL_WINDOW_BYTES: Final = 64 * KIB
MIN_WINDOW_BYTES: Final = 16 * KIB
# A queueing delay is taken as a sign of a slow network only while the estimated window is below this size.
FAST_WINDOW_BYTES: Final = 256 * KIB
# The window grows by at most this factor per round trip. A traffic shaper lets a first burst pass at full speed, so an
# early measurement can far overestimate the bandwidth.
MAX_GROWTH: Final = 9
# Large payloads are split so that this many chunks fit in the window. The sender can then send a new chunk as soon as
# one is acknowledged, while the others are still in flight.
CHUNKS_PER_WINDOW: Final = 8
MIN_CHUNK_BYTES: Final = 4 * KIB  # At this size, a chunk's header costs about 2 %.
# A payload up to this size (32 KiB) is never split.
MIN_WHOLE_BYTES: Final = 2 * INLINE_BYTES
# A frame is timed only if at least this many bytes are in flight. Lighter traffic reveals nothing about the bandwidth,
# so timing it would waste CPU time.
MEASURED_BYTES: Final = 8 * KIB
# The timestamps in frames have this resolution.
TIMESTAMP_STEP_S: Final = 0.001
# If the queueing delay exceeds its target by this factor, earlier window estimates are discarded.
OVERLOAD_FACTOR: Final = 1.5
# A window estimate is remembered for at least this long, and at most twice as long.
MEMORY_S: Final = 2.0
# If a queueing delay lasts this long, the window shrinks until the queue has drained. This lets the link measure the
# minimum round-trip time again.
DRAIN_AFTER_S: Final = 20.0
# A peer counts as stalled after this long without an acknowledgement. That is enough time for even a 64 kbit/s path to
# deliver its first chunk.
STALL_S: Final = 1.0
# This replaces ``STALL_S`` if frames have recently queued up on the path, because a queue delays acknowledgements.
QUEUED_STALL_S: Final = 3.0


class _Mode(enum.Enum):
    MEASURING = "measuring"
    # The peer has stopped acknowledging. It is paused or unreachable, so the delay says nothing about the bandwidth.
    STALLED = "stalled"
    # The peer is on this machine, so no congestion control is needed.
    LOCAL = "local"


class _SentFrame(Struct, gc=False):
    # The frame's records are numbered below this.
    end: int
    sent_at: float
    # The remaining fields are a snapshot from when this frame was sent. ``in_flight_bytes`` includes this frame.
    # ``oldest_at`` and ``oldest_bytes`` are the send time and size of the oldest unacknowledged frame.
    in_flight_bytes: int
    oldest_at: float
    oldest_bytes: int


class _PathBaseline(Struct, gc=False):
    """The smallest values measured on a path. They are assumed to describe the path without a queue.

    A minimum never rises. So if the route becomes longer, all frames seem to be queued. To tell the two apart, a path
    with a lasting delay is *drained*: the window stays minimal until little is in flight, and a new baseline begins.
    """

    round_trip_s: float = inf
    # This includes the offset between the two nodes' clocks, which cancels out when it is subtracted from a delay.
    one_way_s: float = inf
    # The delays above already include the time to transmit these bytes, so the bandwidth estimate subtracts them.
    in_flight_bytes: int = MAX_NUMBER
    # A frame last showed little or no queueing delay at this time.
    confirmed_at: float = -inf


class CongestionWindow:
    """Estimates a path's bandwidth and round-trip time from acknowledgements, and limits the bytes in flight.

    The window is ``bandwidth * (minimum round-trip time + target queueing delay)``, much as in BBR (Cardwell et al.,
    2016). Each acknowledgement gives a lower bound of the bandwidth, so the largest recent estimate is used. On a fast
    path the window soon exceeds the receiver's credit, and has no effect.

    Queueing delay is measured one way, with the peer's timestamps, as in LEDBAT (RFC 6817). Round-trip times alone
    would not show which direction is congested, and a burst of delayed acknowledgements would look like a fast path.

    The link reports its frames with ``sent`` and ``acknowledged``, and reads three results: ``window_bytes`` is the
    window, payloads above ``max_unchunked_bytes`` must be split, and ``chunk_bytes`` is the size of their pieces.

    If the peer stops acknowledging, the window becomes unlimited, so that a short outage does not block senders that
    still have credit. This does not apply to a path that is known to be slow, where late acknowledgements are normal.

    The first row that applies gives the window:

        the peer is on this machine, or has stalled     unlimited
        the path is being drained (``_PathBaseline``)   ``MIN_WINDOW_BYTES``
        frames queue up (``_queueing_since``)           the largest recent estimate, at least ``MIN_WINDOW_BYTES``
        otherwise                                       the largest recent estimate, at least ``INITIAL_WINDOW_BYTES``
    """

    __slots__ = (
        "_baseline",
        "_current_period_max_bytes",
        "_draining_since",
        "_ignore_sent_before",
        "_mode",
        "_period_ends_at",
        "_previous_period_max_bytes",
        "_progress_at",
        "_queueing_since",
        "chunk_bytes",
        "max_unchunked_bytes",
        "measured",
        "measured_from_bytes",
        "window_bytes",
    )

    def __init__(self) -> None:
        # The frames that are being timed: they were sent, and are not acknowledged yet. While the deque is empty, the
        # link can skip calling ``acknowledged``.
        self.measured: deque[_SentFrame] = deque()
        self._mode = _Mode.MEASURING
        # Frames that were sent before this time are not measured, because a reconnect or a stall has delayed them.
        self._ignore_sent_before = -inf
        # The time of the last acknowledgement, or of the start of the wait for one.
        self._progress_at = -inf
        self._forget_path()
        self._reset_window()

    def _forget_path(self) -> None:
        """Discard the measured delays of the network path."""
        # A frame is timed only if at least this many bytes are in flight. The threshold starts at 0, so that a new
        # connection's round-trip time is measured immediately.
        self.measured_from_bytes = 0
        self._baseline = _PathBaseline()
        self._draining_since: float | None = None

    def _reset_window(self) -> None:
        """Return to the initial window, and discard the earlier estimates."""
        # Time is divided into periods of ``MEMORY_S`` seconds. These are the largest window estimates of the current
        # period and of the previous period.
        self._current_period_max_bytes = 0
        self._previous_period_max_bytes = 0
        self._period_ends_at: float | None = None
        self._draining_since = None
        # The time when a queueing delay first suggested a slow path. A large estimate resets it to None.
        self._queueing_since: float | None = None
        self._resize(INITIAL_WINDOW_BYTES)

    def _resize(self, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        # ``ATTACHMENT_BYTES`` (1 MiB) is the full size of a chunk.
        self.chunk_bytes = min(max(window_bytes // CHUNKS_PER_WINDOW, MIN_CHUNK_BYTES), ATTACHMENT_BYTES)
        # With full-size chunks, a payload may be slightly larger (``LAST_CHUNK_BYTES``) and still be sent whole. That
        # avoids a tiny extra chunk.
        is_fast = self.chunk_bytes == ATTACHMENT_BYTES
        self.max_unchunked_bytes = LAST_CHUNK_BYTES if is_fast else max(self.chunk_bytes, MIN_WHOLE_BYTES)

    # -- measuring -----------------------------------------------------------------------------------------------------

    def sent(self, now: float, end: int, in_flight_bytes: int, oldest_at: float, oldest_bytes: int) -> None:
        """Start timing a frame that was just sent. ``_SentFrame`` documents the arguments."""
        if not self.measured:
            self._progress_at = now
        self.measured.append(_SentFrame(end, now, in_flight_bytes, oldest_at, oldest_bytes))

    def acknowledged(self, now: float, ack: int, peer_time: float) -> None:
        """Process an acknowledgement of all records below ``ack``. ``peer_time`` is the peer's timestamp on it."""
        self._progress_at = now
        measured = self.measured
        if self._mode is _Mode.STALLED:
            self._mode = _Mode.MEASURING
            self._ignore_sent_before = now
            self._reset_window()
        newest = None
        while measured and measured[0].end <= ack:
            newest = measured.popleft()
        if newest is not None and newest.sent_at >= self._ignore_sent_before:
            self._measure(now, newest, peer_time)

    def _measure(self, now: float, frame: _SentFrame, arrived_at: float) -> None:
        """Update the delay measurements and the window from one acknowledged frame.

        ``arrived_at`` is the peer's timestamp on the acknowledgement. The steps share one function, to save calls.
        """
        # Step 1: measure the frame's delays, and update the baseline.
        round_trip_s = max(now - frame.sent_at, 1e-6)
        one_way_s = arrived_at - frame.sent_at
        in_flight = frame.in_flight_bytes
        was_path_nearly_empty = in_flight <= MIN_WINDOW_BYTES + MIN_WHOLE_BYTES
        if self._draining_since is not None and frame.sent_at > self._draining_since and was_path_nearly_empty:
            # The draining that step 5 started has succeeded, so this frame shows the true minimum delays.
            self._forget_path()
        baseline = self._baseline
        baseline.round_trip_s = min(baseline.round_trip_s, round_trip_s)
        baseline.one_way_s = min(baseline.one_way_s, one_way_s)
        baseline.in_flight_bytes = min(baseline.in_flight_bytes, in_flight)
        self.measured_from_bytes = MEASURED_BYTES
        queue_delay_s = one_way_s - baseline.one_way_s

        # Step 2: estimate the bandwidth as the larger of two lower bounds. For example, six frames of 10 kB are sent at
        # once on a path with 1 MB/s. The last one is queued for 50 ms, and acknowledged after 100 ms.
        # - All bytes in flight arrived within the round trip: 60 kB in 100 ms, or 0.6 MB/s.
        # - The bytes behind the oldest frame arrived between that frame and this one. That gap is at most the time
        #   between the two sends plus this frame's queueing delay: 50 kB in 50 ms, or 1 MB/s.
        arrival_gap_s = frame.sent_at - frame.oldest_at + queue_delay_s + TIMESTAMP_STEP_S
        later_bytes = in_flight - max(frame.oldest_bytes, baseline.in_flight_bytes)
        bytes_per_s = max(in_flight / round_trip_s, later_bytes / arrival_gap_s)

        # Step 3: estimate the window as the bandwidth times the sum of three delays: the minimum round trip, the time
        # that acknowledgements wait behind the peer's own data, and the target queueing delay.
        return_queue_s = min(max(round_trip_s - queue_delay_s - baseline.round_trip_s, 0.0), MAX_QUEUE_S)
        target_s = min(max(2 * baseline.round_trip_s, MIN_QUEUE_S), MAX_QUEUE_S)
        # Only traffic beyond ``MEASURED_BYTES`` says anything about the bandwidth, so only that lets the window grow.
        growth_limit_bytes = max(0, in_flight - MEASURED_BYTES) * MAX_GROWTH
        covered_s = baseline.round_trip_s + return_queue_s + target_s
        estimate = int(min(bytes_per_s * covered_s, growth_limit_bytes))

        # Step 4: decide whether the path is slow or overloaded. The queueing delay is capped at the round-trip time,
        # because a larger value means that the peer's clock has jumped.
        capped_delay_s = min(queue_delay_s, round_trip_s)
        was_queued = capped_delay_s > target_s / 2
        if estimate >= FAST_WINDOW_BYTES:
            self._queueing_since = None
        elif self._queueing_since is None and was_queued:
            self._queueing_since = now
        extra_round_trip_s = round_trip_s - baseline.round_trip_s
        if min(capped_delay_s, extra_round_trip_s) > OVERLOAD_FACTOR * target_s:
            # The queue is far too long, so the remembered window estimates are too high for this path. Discard them.
            self._current_period_max_bytes = self._previous_period_max_bytes = 0

        # Step 5: drain the path if the delay lasts (see ``_PathBaseline``), and sooner if it is far above its target.
        drain_after_s = MEMORY_S if capped_delay_s > 2 * target_s else DRAIN_AFTER_S
        if not was_queued:
            baseline.confirmed_at = now
        elif now - baseline.confirmed_at > drain_after_s and self._draining_since is None:
            self._draining_since = now
        self._apply_estimate(now, estimate)

    def _apply_estimate(self, now: float, estimate: int) -> None:
        """Record a new estimate, and set the window to the largest of the recent ones."""
        if self._period_ends_at is None or now >= self._period_ends_at:
            self._previous_period_max_bytes = self._current_period_max_bytes
            self._current_period_max_bytes = 0
            self._period_ends_at = now + MEMORY_S
        self._current_period_max_bytes = max(self._current_period_max_bytes, estimate)
        # A small estimate may just mean that the program sends little. So shrink below the initial window only if a
        # queueing delay has shown that the path is slow.
        least = INITIAL_WINDOW_BYTES if self._queueing_since is None else MIN_WINDOW_BYTES
        window_bytes = max(self._current_period_max_bytes, self._previous_period_max_bytes, least)
        if self._draining_since is not None:
            window_bytes = MIN_WINDOW_BYTES
        if window_bytes != self.window_bytes:
            self._resize(window_bytes)

    # -- new connections, stalled peers and idle links -----------------------------------------------------------------

    def connected(self, now: float, *, is_local: bool) -> None:
        """Restart the delay measurements for a new connection, which may use a different network path."""
        has_measurements = self._baseline.round_trip_s < inf
        if has_measurements:
            # The link now resends its unacknowledged frames. Do not time them, because an acknowledgement could be for
            # either the original or the copy.
            self._ignore_sent_before = now
        else:
            # These frames were waiting for the connection, which must not count as a delay of the path.
            for frame in self.measured:
                frame.sent_at = frame.oldest_at = now
        self._forget_path()
        self._progress_at = now
        if is_local:
            self._mode = _Mode.LOCAL
            self.measured.clear()
            self.measured_from_bytes = MAX_NUMBER
            self._period_ends_at = None
            self._resize(MAX_NUMBER)
        elif self._mode is _Mode.LOCAL:
            self._mode = _Mode.MEASURING
            self._reset_window()

    def handle_timeout(self, now: float) -> bool:
        """Update the window if ``next_deadline`` has passed. Returns whether it has passed.

        If the peer has stopped acknowledging, the window becomes unlimited. If the link is idle, the window is reset.
        """
        due = self.next_deadline()
        if due is None or now < due:
            return False
        if self.measured:
            self._mode = _Mode.STALLED
            self._resize(MAX_NUMBER)
        else:
            self._reset_window()
        return True

    def next_deadline(self) -> float | None:
        """Return when a silent peer counts as stalled or, if no frame is being timed, when the window is reset."""
        if self._mode is not _Mode.MEASURING:
            return None
        if not self.measured:
            is_initial = self.window_bytes == INITIAL_WINDOW_BYTES and self._queueing_since is None
            if is_initial or self._period_ends_at is None:
                return None
            # The link is idle, and its last estimate is outdated at this time.
            return self._period_ends_at + MEMORY_S
        # Late acknowledgements are normal on a slow path, and do not matter while little is in flight. A path is known
        # to be slow only if the link was still making progress ``STALL_S`` after the first sign of a queue.
        is_slow = self._queueing_since is not None and self._progress_at - self._queueing_since >= STALL_S
        if is_slow or self.measured[-1].in_flight_bytes < MEASURED_BYTES:
            return None
        stall_s = STALL_S if self._queueing_since is None else QUEUED_STALL_S
        round_trip_s = self._baseline.round_trip_s if self._baseline.round_trip_s < inf else 0.0
        return self._progress_at + stall_s + round_trip_s
