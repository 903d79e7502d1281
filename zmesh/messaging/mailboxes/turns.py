"""Lets handlers and ``async for`` loops that block the event loop take turns with the node's sockets.

A handler is called while its frame is read. If it blocks, later messages collect in the socket, which knows no TTL,
priority or overflow. So after each slow call, the mailbox is *held*: it starts no handler, and queues what arrives.
Once the event loop has read the sockets, the mailbox gets its next *turn*, which lasts until a call is slow again.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

from zmesh.base.statistics import Counters
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.protocol.backpressure import CRITICAL, FAIRNESS_INTERVAL, NORMAL, PriorityQueue
from zmesh.messaging.socket_waits import SocketWaits

# A call is slow if it overruns a check by this long. Checks are equally far apart, so that a quick call needs only one
# comparison. A call of twice this duration is therefore always slow, and a shorter one than this never is.
CHECK_INTERVAL_S: Final = 0.001
# The garbage collector or another process can delay any call. So that a quick handler still finishes its frame, a slow
# call is overlooked if it is shorter than the first of these times, and follows no other within the second.
MAX_OVERLOOKED_S: Final = 0.05
OVERLOOK_INTERVAL_S: Final = 1.0
# A handler counts as blocking from its second call of ``BLOCKING_S``, until ``RECENT_CALLS`` in a row are quick.
BLOCKING_S: Final = 0.005
RECENT_CALLS: Final = 16
# The sockets count as read after this many ticks of the event loop in which nothing has arrived. A local sender needs
# three ticks from its timer to the mailbox.
QUIET_TICKS: Final = 4
# If a handler blocks after an ``await``, the next call waits at most this long for it to do so.
MAX_START_GAP_S: Final = 0.05
# After a slow call that may only have waited, the sockets are read for at most this share of its duration, and for at
# most this long. A flood therefore hardly slows a loop that awaits its work.
UNCERTAIN_READ_SHARE: Final = 0.1
MAX_UNCERTAIN_READ_S: Final = 0.02
# A simulated node gets its input only when time passes.
SIMULATED_TICK_S: Final = 1e-6


class UndeliveredMessages(Protocol):
    """The part of ``LocalOutbox`` (``links/loopback.py``) that ``Turns`` uses."""

    next_record: int

    def charge_wait(self, below: int, wait_s: float) -> None: ...


class TurnScheduler:
    """Gives the held mailboxes of a node their turns, one at a time, and lets the event loop read in between."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float], statistics: Counters, waits: SocketWaits
    ) -> None:
        self.loop = loop
        self.clock = clock
        self._socket_waits = waits
        self._statistics = statistics
        self._tick_s = SIMULATED_TICK_S if getattr(loop, "is_simulated", False) else 0.0
        # ``_tick`` is scheduled whenever this ordered set is not empty.
        # Unlike a ``dict``, an ``OrderedDict`` finds its first key in constant time after many deletions.
        self.waiting: OrderedDict[Turns, None] = OrderedDict()
        # A waiting mailbox with urgent messages is also listed under their priority. The highest comes first.
        self._urgent = {priority: OrderedDict[Turns, None]() for priority in range(CRITICAL, NORMAL, -1)}
        # If the event loop has not run its timers by this time, ``send_notice`` must tell the publishers that this node
        # is only busy. ``BusyNotices`` sets the function, and the time is infinite until a published frame arrives.
        self.notice_due_at = inf
        self.send_notice: Callable[[float], None]
        # The node's ``LocalOutbox`` sets this.
        self.local: UndeliveredMessages
        self._turn_count = 0
        self._arrivals = 0
        self._quiet_ticks_left = 0
        self._read_until = 0.0

    def record_progress(self) -> float:
        """Send a notice if one is due, because a message has been handled. Returns the time."""
        now = self.clock()
        if now >= self.notice_due_at:
            self.send_notice(now)
        return now

    def add(self, turns: Turns) -> None:
        if not self.waiting:
            self.loop.call_later(self._tick_s, self._tick)
        self.waiting[turns] = None
        self.prioritize(turns, turns.urgency())

    def prioritize(self, turns: Turns, priority: int) -> None:
        """Let a waiting mailbox go ahead if ``priority`` is above ``NORMAL``. Other mailboxes alternate."""
        if priority > NORMAL and turns in self.waiting:
            self._urgent[priority][turns] = None

    def record_stall(self, blocked_s: float) -> None:
        # The call need not have delayed a timer, which is the only other sign of a stall.
        self._socket_waits.record_stall(self.clock(), blocked_s)

    def read_sockets(self, limit_s: float) -> None:
        """Delay the next turn until the sockets are empty, but in a flood only for ``limit_s``."""
        self._quiet_ticks_left = QUIET_TICKS
        self._read_until = self.clock() + limit_s

    def _tick(self) -> None:
        arrivals = self._statistics.frames_received + self._statistics.messages_delivered
        if arrivals == self._arrivals or self.clock() > self._read_until:
            self._quiet_ticks_left -= 1
        self._arrivals = arrivals
        if self._quiet_ticks_left > 0:
            self.loop.call_later(self._tick_s, self._tick)
            return

        turns = self._take_next()
        if self.waiting:
            self.loop.call_later(self._tick_s, self._tick)
        turns.begin()

    def _take_next(self) -> Turns:
        """Take the most urgent mailbox. So that none starves, some turns go to the one that has waited longest."""
        self._turn_count += 1
        candidates = self.waiting
        if self._turn_count % FAIRNESS_INTERVAL:
            candidates = next(filter(None, self._urgent.values()), self.waiting)
        turns = next(iter(candidates))
        del self.waiting[turns]
        for urgent in self._urgent.values():
            urgent.pop(turns, None)
        return turns


class Turns:
    """Times the calls of one mailbox's handler, and holds the mailbox after a slow one.

    The mailbox sets ``check_at`` before it calls the handler, and calls ``check`` when a call ends after that time.

    A handler may also block after an ``await``. ``run_step`` times those later steps. Such calls are started one by
    one, because a call that has begun can no longer expire or be overtaken.
    """

    def __init__(self, scheduler: TurnScheduler, queue: PriorityQueue[Batch], on_turn: Callable[[], None]) -> None:
        self.scheduler = scheduler
        self._clock = scheduler.clock
        self._queue = queue
        self._on_turn = on_turn
        self.check_at = 0.0
        # This is set with ``check_at``. A slow call has delayed the undelivered local messages below this number.
        self.sent_below = 0
        self.is_held = False
        self.is_blocking = False
        # After this many further calls, the last slow one is forgotten. Only ``check_uncertain`` holds at 0.
        self.calls_to_watch = 0
        self._has_blocked = False
        self._last_slow_at = -inf
        self._is_in_later_step = False
        self._start_gap_s = 0.0
        self._gap_timer: asyncio.TimerHandle | None = None

    # -- timing calls --------------------------------------------------------------------------------------------------

    def check(self) -> bool:
        """Hold the mailbox if the call that has just returned or suspended was slow. Returns whether it has."""
        now = self.scheduler.record_progress()
        elapsed_s = now - self.check_at + CHECK_INTERVAL_S
        self.check_at = now + CHECK_INTERVAL_S
        sent_below = self.sent_below
        self.sent_below = self.scheduler.local.next_record
        if elapsed_s < 2 * CHECK_INTERVAL_S:
            return False
        self.scheduler.local.charge_wait(sent_below, elapsed_s)
        if elapsed_s >= BLOCKING_S:
            self.is_blocking = self._has_blocked
            self._has_blocked = True
            if self._is_in_later_step:
                self._start_gap_s = min(elapsed_s, MAX_START_GAP_S)
        is_isolated = not self.calls_to_watch and now > self._last_slow_at + OVERLOOK_INTERVAL_S
        self._last_slow_at = now
        self.calls_to_watch = RECENT_CALLS
        if is_isolated and elapsed_s < MAX_OVERLOOKED_S and not self._is_in_later_step:
            return False
        self.scheduler.record_stall(elapsed_s)
        self.scheduler.read_sockets(elapsed_s)
        self._wait_for_turn()
        return True

    def may_have_blocked(self) -> bool:
        """Like ``check``, for a call that has suspended earlier. Unless its step was timed, it may only have waited."""
        if self._is_in_later_step:
            return self.check()
        now = self.scheduler.record_progress()
        is_late = now > self.check_at + CHECK_INTERVAL_S
        self.check_at = now + CHECK_INTERVAL_S
        return is_late

    def check_uncertain(self) -> None:
        """Hold the mailbox briefly if a call was slow that may only have waited, unless the sockets get read anyway."""
        elapsed_s = self._clock() - self.check_at
        if self.may_have_blocked() and not self.scheduler.waiting:
            self.scheduler.read_sockets(min(UNCERTAIN_READ_SHARE * elapsed_s, MAX_UNCERTAIN_READ_S))
            self._wait_for_turn()

    def run_step(self, send: Callable[[None], Any], value: None) -> Any:
        """Resume a suspended handler with its coroutine's ``send``, and time that step."""
        self.check_at = self._clock() + CHECK_INTERVAL_S
        self.sent_below = self.scheduler.local.next_record
        self._is_in_later_step = True
        try:
            return send(value)
        except StopIteration:
            if self._gap_timer is not None:
                self._wait_for_turn()
            raise
        finally:
            if self._clock() > self.check_at:
                self.check()
            self._is_in_later_step = False

    def count_calls(self, count: int) -> None:
        """Count a run of calls. If the mailbox is held, the last of them was slow."""
        if self.is_held:
            if count > RECENT_CALLS:
                self.is_blocking = False
            return
        self.calls_to_watch = max(0, self.calls_to_watch - count)
        if not self.calls_to_watch:
            self.is_blocking = self._has_blocked = False
            self._start_gap_s = 0.0

    # -- waiting for a turn --------------------------------------------------------------------------------------------

    @property
    def blocks_after_await(self) -> bool:
        return self._start_gap_s > 0

    def hold_if_about_to_block(self) -> None:
        """Hold the mailbox until the call that has just suspended blocks or ends, if recent calls have blocked so."""
        if self._start_gap_s and not self.is_held:
            self.count_calls(1)
            if self.calls_to_watch:
                self.is_held = True
                self._gap_timer = self.scheduler.loop.call_later(self._start_gap_s, self._wait_for_turn)
            if not self.is_blocking:
                self._start_gap_s = 0.0

    def must_wait(self) -> bool:
        """Whether a handler that was slow recently must wait. It may not overtake the node's other slow handlers."""
        if self.scheduler.waiting and not self.is_held:
            self._wait_for_turn()
        return self.is_held

    def _wait_for_turn(self) -> None:
        if self._gap_timer is not None:
            self._gap_timer.cancel()
            self._gap_timer = None
        self.is_held = True
        self.scheduler.add(self)

    def urgency(self) -> int:
        """The highest priority among the waiting messages."""
        return next((batch.priority for batch in self._queue), NORMAL)

    def prioritize(self, priority: int) -> None:
        """Call this after adding messages to the backlog of a held mailbox."""
        self.scheduler.prioritize(self, priority)

    def begin(self) -> None:
        self.is_held = False
        self._on_turn()
