"""Measures how long a frame has waited in this node's own socket, so that the wait counts towards TTLs and deadlines.

Frames wait there while a handler blocks the event loop, or the process is suspended. No socket says when a frame has
arrived, and clocks differ, so a frame is charged the lesser of two times:

- Its *extra delay*. A frame's *lag* is the time of reading minus the sender's timestamp, and includes the unknown
  offset between the clocks. The extra delay is how far the lag exceeds that of the last frame that was read promptly.
- The time for which this node has been *behind*: its event loop has stalled, or has not emptied the socket.

A slow link, or a clock that is set back, causes an extra delay too. But the node is not behind then, so nothing is
charged. See docs/design/06-the-life-of-a-message.md for the limits.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.process.timers import Timers

# An extra delay up to this size is ordinary jitter, and is never charged.
JITTER_S: Final = 0.01
# A lag that is this little below the usual one changes nothing, because timestamps are whole milliseconds.
ROUNDING_S: Final = 0.002
# Two clocks may drift apart at this rate, because NTP slews each by up to 500 ppm.
MAX_DRIFT: Final = 0.001
# A timer that is this late shows that the event loop has stalled.
MIN_STALL_S: Final = 0.005
# A frame counts as read promptly unless the node has been behind for this long. Timers on Windows can be 16 ms late.
PROMPT_S: Final = 0.025
# A stall is remembered for this long, because ZeroMQ's own thread must first read what a suspended process has missed.
STALL_MEMORY_S: Final = 0.25
# The node's timers can be a second apart, and a stall is noticed only if it delays one. So for ``WATCH_S`` after a
# message with a TTL below ``SHORT_TTL_MS``, a further timer runs ``CHECKS_PER_TTL`` times per TTL.
SHORT_TTL_MS: Final = 2000
WATCH_S: Final = 2.0
CHECKS_PER_TTL: Final = 10
# A socket is empty if it has had no frame in this many iterations of the event loop.
EMPTY_ITERATIONS: Final = 3


class _Stall(Struct):
    ended_at: float
    length_s: float


class SenderLag:
    """The usual lag of the frames that one process sends to this node. All times are in seconds.

    The hot paths skip ``SocketWaits.measure`` if a frame's lag is between ``lowest`` and ``highest``, and only set
    ``confirmed_at``.
    """

    __slots__ = ("behind_since", "confirmed_at", "highest", "lowest", "usual")

    def __init__(self) -> None:
        self.usual = inf
        self.lowest = inf
        # This is ``-inf`` while the sender has a backlog, so that every frame is measured.
        self.highest = -inf
        # A frame last had the usual lag at this time.
        self.confirmed_at = 0.0
        # The current backlog began at this time.
        self.behind_since = 0.0


class SocketWaits:
    """Tracks the stalls of a node's event loop and the backlogs of its sockets. Used on the loop's thread.

    For example, a peer's frames usually have a lag of 70 s, because its clock differs. After a stall of 12 s, a frame
    with a lag of 79 s has waited for 9 s. Without the stall, that frame would only make 79 s the usual lag.

    A stall shows as a timer that is late. A backlog begins with a late frame, and lasts while every iteration of the
    event loop reads another frame from the same sender. Neither depends on the transport.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float], timers: Timers) -> None:
        self._loop = loop
        self._clock = clock
        self._timers = timers
        # The age of the link frame that is being processed, which also applies to the frames and batches inside it.
        self.link_frame_age_ms = 0
        self._stalls: deque[_Stall] = deque()
        # Each sender with a backlog, and the iterations of the event loop since its last frame.
        self._backlogs: dict[SenderLag, int] = {}
        # The simulator reads frames only once the loop has nothing left to do, so its iterations must take some time.
        self._iteration_s = 1e-6 if getattr(loop, "is_simulated", False) else 0.0
        self._watch_until = -inf
        # The shortest recent TTL, and when it was seen.
        self._watched_ttl_ms = inf
        self._watched_since = -inf
        self._timer: asyncio.Handle | None = None
        self._armed_at = -inf
        # The timer is due at this time, which is infinite while no backlog or short TTL needs it.
        self.check_at = inf

    def measure(self, sender: SenderLag, now: float, lag: float) -> int:
        """Return for how many milliseconds a frame with this lag has certainly waited in its socket."""
        extra_s = lag - sender.usual - MAX_DRIFT * (now - sender.confirmed_at)
        has_backlog = sender in self._backlogs
        if extra_s <= 0:
            sender.usual = lag
            sender.confirmed_at = now
        if not has_backlog:
            if extra_s <= JITTER_S:
                sender.lowest = sender.usual - ROUNDING_S
                sender.highest = sender.usual + JITTER_S
                return 0
            stall_s = self._recent_stall_s(now)
            if stall_s < PROMPT_S and stall_s < extra_s:
                # The link has become slower, or the sender's clock was set back.
                sender.usual = lag - stall_s
                sender.confirmed_at = now
            sender.behind_since = now - stall_s
            sender.highest = -inf
            if not self._backlogs:
                self._check_after(now, self._iteration_s)
        self._backlogs[sender] = 0
        return max(0, int(1000 * min(extra_s - JITTER_S, now - sender.behind_since)))

    def watch(self, ttl_ms: int) -> None:
        """Notice the stalls that matter to messages with this TTL, because further ones are likely to arrive."""
        now = self._clock()
        self._watch_until = now + WATCH_S
        if ttl_ms < self._watched_ttl_ms or now >= self._watched_since + WATCH_S:
            self._watched_ttl_ms = ttl_ms
            self._watched_since = now
            if not self._backlogs:
                self._check_after(now, self._watch_interval_s)

    @property
    def _watch_interval_s(self) -> float:
        return max(self._watched_ttl_ms / 1000 / CHECKS_PER_TTL, MIN_STALL_S)

    def record_stall(self, now: float, late_s: float) -> None:
        """Record that a timer is ``late_s`` late, or that a handler has blocked for so long."""
        if late_s < MIN_STALL_S:
            return
        length_s = late_s
        if late_s >= PROMPT_S:
            # The stall may have begun as soon as a timer was last set.
            length_s = max(late_s, now - max(self._armed_at, self._timers.armed_at))
        while self._stalls and self._stalls[0].ended_at < now - length_s - STALL_MEMORY_S:
            self._stalls.popleft()
        self._stalls.append(_Stall(now, length_s))

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _recent_stall_s(self, now: float) -> float:
        """Return the length of the longest recent stall, including one whose timers have yet to run."""
        self.record_stall(now, max(now - self.check_at, self._timers.overdue_s(now)))
        # The stalls that came shortly before the latest one are remembered for as long as that is.
        if not self._stalls or self._stalls[-1].ended_at < now - STALL_MEMORY_S:
            return 0.0
        return max(stall.length_s for stall in self._stalls)

    def _check_after(self, now: float, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self.record_stall(now, now - self.check_at)
        self._armed_at = now
        self.check_at = now + delay_s
        self._timer = self._loop.call_later(delay_s, self._check) if delay_s else self._loop.call_soon(self._check)

    def _check(self) -> None:
        """Record a stall, and end the backlogs whose sockets are empty."""
        now = self._clock()
        self.record_stall(now, now - self.check_at)
        self._timer = None
        self.check_at = inf
        for sender, iterations in list(self._backlogs.items()):
            if iterations < EMPTY_ITERATIONS:
                self._backlogs[sender] = iterations + 1
            else:
                del self._backlogs[sender]
        if now >= self._watch_until:
            self._watched_ttl_ms = inf
        delay_s = self._iteration_s if self._backlogs else self._watch_interval_s
        if delay_s < inf:
            self._check_after(now, delay_s)
