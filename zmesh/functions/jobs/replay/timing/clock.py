"""``ScopeClock``: keeps the time of a job or step, and decides when its code sees expired timers and finished threads.

An expired timer or a finished thread is called a *wakeup*. A wakeup can decide which branch a job takes, so the clock
records wakeups in the job's history. A replay repeats them at the same points, without waiting for any timer.

For example, a job awaits ``asyncio.wait_for(step, 5)``. If the timeout came first in the original run, it must come
first in a replay too, although a replayed step takes no time. ``tasks.py`` therefore intercepts the job's timers, and
each wakeup goes through three stages:

1. It is *pending* from ``add`` on, when the job sets the timer or starts the thread.
2. It is *due* once the real timer has expired or the thread has returned (``on_due``). The job does not know that yet.
3. It is *fired* when the clock runs its callback (``fire``). A replay can also fire a timer that is not due yet.

The job's code is also woken by *results*, or outcomes, of its steps and other operations. The ``Driver``
(``replay/driver.py``) delivers those. During a replay, it walks through the history, and moves this clock along.

The recorded order cannot always be kept. A deploy may add or move a timer, and storage formats before 6 record no
wakeups. The replay is then *approximate*: timers fire according to the recorded time, and threads finish in real time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from zmesh.functions.jobs.replay.timing.wakeups import ANY_SOURCE, MAX_SOURCES, WakeupGroup, WakeupLog, WakeupSource

MICROSECONDS: Final = 1_000_000
# A job gets this many event loop iterations to react to one result or timer before the next is delivered. One iteration
# is not enough, because a result takes two to pass through each nested ``gather``, ``wait`` or ``wait_for``.
SETTLE_TICKS: Final = 24
# A ``WakeupSource`` identifies the place at which a job waits. Its field ``function`` is the kind of wait: one of these
# three values, or any other for a timeout.
SLEEP: Final = "sleep"
THREAD: Final = "thread"
# This marks a timer that the job sets with ``call_later`` or ``call_at``.
CALLBACK: Final = "callback"


@dataclass(slots=True, eq=False, repr=False)
class Wakeup:
    """A timer or a thread that a job waits for. ``handle`` is cancelled when the job stops waiting."""

    source: WakeupSource
    delay_us: int
    call: Callable[[], object]
    # This is true if the job or step waits only for this wakeup. The history then omits the wakeup, because there is no
    # order of events to reproduce.
    is_alone: bool = False
    handle: asyncio.TimerHandle | asyncio.Future[Any] = field(init=False)
    # A replay sets this to the ``ScopeClock`` time at which the timer expires.
    due_us: int = 0
    # This is true once the real timer has expired, or the thread has returned. The job may be woken later.
    is_due: bool = False
    has_fired: bool = False

    @property
    def is_pending(self) -> bool:
        return not (self.has_fired or self.handle.cancelled())

    @property
    def can_fire(self) -> bool:
        """Whether a replay can fire this wakeup now. A timer can fire early, but a thread must have returned."""
        return self.is_due or self.source.function != THREAD

    def run(self) -> None:
        if not self.handle.cancelled():
            self.call()


class ScopeClock:
    """Measures how long a job or step has run, in microseconds, over all attempts.

    During a replay, the clock jumps to the times in the history. Afterwards, the clock advances in real time. Each call
    of ``now`` returns a higher value than the last.

    The clock's mode decides what ``on_due`` does with a wakeup:

    - Live (not ``is_replaying``): queue it, and fire it between two deliveries of results. ``log`` records the order.
    - Exact replay (``is_exact``): leave it to the ``Driver``, which fires it at its recorded place.
    - Approximate replay: fire it, unless it could time out a replayed step. The ``Driver`` also fires timers early.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_replaying = False
        # If true, the replay fires timers in the order that the history records. If false, it fires them by deadline.
        self.is_exact = False
        self.is_closed = False
        # This is true once the job has started a step or another operation. Results can then race with timers, so the
        # job gets ``SETTLE_TICKS`` event loop iterations to react to a timer before it receives a result.
        self.has_operations = False
        # This is true while an operation, such as a step, waits for the replay to deliver its recorded outcome or to
        # let it run. Meanwhile, a timeout fires only when the replay fires it, even if it has expired in real time.
        # Otherwise a slow replay could time out a step that originally succeeded.
        self.has_waiting_operations = False
        # This collects expired timers and finished threads until they are written to the job's history.
        self.log: WakeupLog | None = None
        # While ``is_exact`` is true, this is called whenever one of the job's timers, threads or tasks changes state.
        self.on_change: Callable[[], None] | None = None
        self._loop = loop
        self._loop_time_at_zero = loop.time()
        # The latest time that ``now`` has returned, or that the replay has jumped to.
        self._last_us = 0
        # These lists are pruned lazily, so they may include wakeups that have fired or were cancelled.
        self._wakeups_by_source: dict[WakeupSource, list[Wakeup]] = {}
        # ``add`` prunes ``_wakeups_by_source`` when it has more sources than this.
        self._prune_above_sources = MAX_SOURCES

        # These wakeups are due, and wait for the end of a countdown (see "live mode" below).
        self._due: list[Wakeup] = []
        self._is_counting_down = False
        # This is true while the ``Driver`` has a result to deliver, and waits for the countdown to end.
        self._is_result_waiting = False

        # These timers were set during the replay, and have no ``due_us`` yet.
        self._undated_timers: list[Wakeup] = []
        # This heap holds the timers that a replay fires by deadline, instead of in a recorded order.
        self._timers_by_deadline: list[tuple[int, int, Wakeup]] = []
        self._tiebreakers = count()

    def now(self) -> int:
        """Return the clock's time. Real time does not count during a replay."""
        real_us = 0 if self.is_replaying else int((self._loop.time() - self._loop_time_at_zero) * MICROSECONDS)
        self._last_us = max(self._last_us + 1, real_us)
        return self._last_us

    # -- pending wakeups -----------------------------------------------------------------------------------------------

    def add(self, wakeup: Wakeup) -> None:
        """Register a timer or thread. The caller must call ``on_due`` when the timer expires or the thread returns."""
        if len(self._wakeups_by_source) > self._prune_above_sources:
            # ``pending`` also removes the sources that have no pending wakeups.
            self._prune_above_sources = MAX_SOURCES + 2 * len(self.pending())
        self._wakeups_by_source[wakeup.source] = [*self.pending_of(wakeup.source), wakeup]
        if self.is_replaying and wakeup.source.function != THREAD:
            self._undated_timers.append(wakeup)
        self.note_change()

    def pending_of(self, source: WakeupSource) -> list[Wakeup]:
        """Return the pending wakeups of ``source``. If there are none, forget the source."""
        pending = [wakeup for wakeup in self._wakeups_by_source.get(source, ()) if wakeup.is_pending]
        if not pending:
            self._wakeups_by_source.pop(source, None)
        return pending

    def pending(self) -> list[Wakeup]:
        return [wakeup for source in list(self._wakeups_by_source) for wakeup in self.pending_of(source)]

    @property
    def has_pending(self) -> bool:
        # The loop ends, because ``pending_of`` removes each source that has no pending wakeups.
        while self._wakeups_by_source:
            newest_source = next(reversed(self._wakeups_by_source))
            if self.pending_of(newest_source):
                return True
        return False

    def note_change(self) -> None:
        if self.is_exact and self.on_change is not None:
            self.on_change()

    def fire(self, wakeup: Wakeup) -> None:
        if wakeup.is_pending:
            wakeup.has_fired = True
            self._loop.call_soon(wakeup.run)

    def on_due(self, wakeup: Wakeup) -> None:
        """Handle an expired timer or a finished thread: fire it now, queue it, or leave it to the replay."""
        wakeup.is_due = True
        if wakeup.is_alone or self.is_closed:
            self.fire(wakeup)
        elif not self.is_replaying:
            self._due.append(wakeup)
            self._start_countdown(ticks=0)
        elif self.is_exact:
            self.note_change()
        else:
            # The replay is approximate. A timeout must not interrupt an operation that only waits for the replay.
            is_timeout = wakeup.source.function not in (SLEEP, THREAD, CALLBACK)
            if not (is_timeout and self.has_waiting_operations):
                self.fire(wakeup)

    # -- live mode: keeping wakeups and results apart ------------------------------------------------------------------
    #
    # The job must finish reacting to a wakeup before it gets a result, and the other way round. So each of them can
    # start a *countdown* of event loop iterations (ticks), during which the job gets nothing else. Only one countdown
    # runs at a time. For example, timer A expires, and then a step finishes and timer B expires:
    #
    # 1. No countdown is running, so A fires in the next tick. ``_count_down_after_firing`` lets the job react to it.
    # 2. Meanwhile, the step's result waits in ``wait_until_deliverable``, and B waits in ``_due``.
    # 3. The result goes first, so that busy timers cannot starve it. ``_count_down_to_firing`` lets the job react.
    # 4. B fires, even if another result is waiting by then, so that results cannot starve timers either.

    async def wait_until_deliverable(self) -> None:
        """Wait until a result can be delivered to the job without racing against a timer or thread.

        A replay could not reproduce such a race. So the job first finishes reacting to the timers and threads that have
        already woken it. Any others are then held back for ``SETTLE_TICKS`` event loop iterations.
        """
        self._is_result_waiting = True
        try:
            while self._is_counting_down:  # noqa: ASYNC110  # this ends within a few event loop iterations
                await asyncio.sleep(0)
        finally:
            self._is_result_waiting = False
            if self.has_pending:
                self._start_countdown(SETTLE_TICKS)

    def _start_countdown(self, ticks: int) -> None:
        if not self._is_counting_down:
            self._is_counting_down = True
            self._loop.call_soon(self._count_down_to_firing, ticks)

    def _count_down_to_firing(self, ticks: int) -> None:
        """Wait ``ticks`` loop iterations, and then fire the wakeups that are due."""
        if ticks:
            self._loop.call_soon(self._count_down_to_firing, ticks - 1)
        elif self._due:
            self._fire_due()
        else:
            self._is_counting_down = False

    def _count_down_after_firing(self, ticks: int) -> None:
        """Give the job ``ticks`` loop iterations to react. A waiting result then goes before any further wakeups."""
        if ticks:
            self._loop.call_soon(self._count_down_after_firing, ticks - 1)
        elif self._due and not self._is_result_waiting:
            self._fire_due()
        else:
            self._is_counting_down = False

    def _fire_due(self) -> None:
        """Log and fire one batch of due wakeups, and begin the countdown in which the job reacts to them."""
        # The history stores a batch as one ``WakeupGroup``, which has room for ``MAX_SOURCES`` wakeups.
        wakeups = [wakeup for wakeup in dict.fromkeys(self._due[:MAX_SOURCES]) if wakeup.is_pending]
        del self._due[:MAX_SOURCES]
        if wakeups:
            self.log = self.log or WakeupLog()
            self.log.add(WakeupGroup(self.now(), [(wakeup.source, wakeup.delay_us) for wakeup in wakeups]))
        for wakeup in wakeups:
            self.fire(wakeup)
        ticks = SETTLE_TICKS if self.has_operations else 0
        self._loop.call_soon(self._count_down_after_firing, ticks)

    # -- replaying -----------------------------------------------------------------------------------------------------
    #
    # The replay does not know at what recorded time a timer was set, until it sees what the code does next. Suppose
    # that the clock is at 2 s when the code calls ``wait_for(step(), 5)``:
    #
    # 1. ``add`` puts the timer into ``_undated_timers``.
    # 2. The step starts, and the history says that it began at 3 s. ``date_new_timers`` makes the timer due at 8 s.
    # 3. If the history ends at 6 s, ``end_replay`` leaves the timer 2 s of real time.
    #
    # If no operation starts before the clock next jumps or fires, the timer counts as set at the clock's current time.
    # That is why most of these methods begin with ``_assign_deadlines``.

    def begin_replay(self, on_change: Callable[[], None], *, is_exact: bool) -> None:
        self.is_replaying = True
        self.is_exact = is_exact
        self.on_change = on_change

    def switch_to_approximate(self) -> bool:
        """For the rest of the replay, fire timers by their deadlines instead of in the recorded order.

        Returns True if this call changed the mode and the job is waiting for a timer or thread.
        """
        if not self.is_exact:
            return False
        self._assign_deadlines(self._last_us)
        self.is_exact = False
        pending = self.pending()
        for wakeup in pending:
            if wakeup.source.function != THREAD:
                heappush(self._timers_by_deadline, (wakeup.due_us, next(self._tiebreakers), wakeup))
            if wakeup.is_due:
                self.on_due(wakeup)
        return bool(pending)

    def end_replay(self) -> None:
        """Switch back to real time. Each timer keeps the delay that it had left at the end of the history."""
        if not self.is_replaying:
            return
        self._assign_deadlines(self._last_us)
        self._timers_by_deadline.clear()
        self.is_replaying = False
        self.is_exact = False
        self._loop_time_at_zero = self._loop.time() - self._last_us / MICROSECONDS
        for wakeup in self.pending():
            # A finished thread has a ``due_us`` of 0, and so is due at once. A running one reports itself later.
            if wakeup.can_fire:
                self._loop.call_at(self._loop_time_at_zero + wakeup.due_us / MICROSECONDS, self.on_due, wakeup)

    def date_new_timers(self, time_us: int) -> None:
        """Treat the job's newly created timers as if they had been set at ``time_us``.

        The replay calls this when the job starts an operation, and passes the operation's recorded start time.
        """
        self._assign_deadlines(max(time_us, self._last_us))

    def fire_next(self, until_us: int) -> bool:
        """Advance the replay's clock to the next timer, and fire it. Returns False if none is due by ``until_us``."""
        self._assign_deadlines(self._last_us)
        while self._timers_by_deadline and self._timers_by_deadline[0][0] <= until_us:
            due_us, _, timer = heappop(self._timers_by_deadline)
            if timer.is_pending:
                self._last_us = max(self._last_us, due_us)
                self.fire(timer)
                return True
        return False

    def earliest_wakeup_of(self, sources: Container[WakeupSource], until_us: int) -> Wakeup | None:
        """Return the earliest pending timer or finished thread that belongs to one of ``sources``, or None.

        The replay uses this for a long series of wakeups, of which the history has the sources but not the order.
        ``ANY_SOURCE`` is a wildcard that matches everything that is due by ``until_us``.
        """
        self._assign_deadlines(self._last_us)
        wanted = []
        for wakeup in self.pending():
            matches_wildcard = ANY_SOURCE in sources and wakeup.due_us <= until_us
            if wakeup.can_fire and (wakeup.source in sources or matches_wildcard):
                wanted.append(wakeup)
        return min(wanted, key=lambda wakeup: wakeup.due_us, default=None)

    def move_to(self, time_us: int) -> None:
        """Jump forward to ``time_us``, without firing any timer."""
        self._assign_deadlines(self._last_us)
        self._last_us = max(self._last_us, time_us)

    def restart_timers_at(self, time_us: int) -> None:
        """Advance the clock to ``time_us``, and restart each pending timer with its full delay.

        The replay uses this for a jump that must not make timers expire, as when it skips the rest of the history.
        """
        self._undated_timers = [wakeup for wakeup in self.pending() if wakeup.source.function != THREAD]
        self._timers_by_deadline.clear()
        self._last_us = max(self._last_us, time_us)
        self._assign_deadlines(self._last_us)

    def seconds_until(self, time_us: int) -> float:
        """Estimate how many seconds the job's code may need to reach the clock time ``time_us``.

        The estimate is the time difference or the job's longest pending ``sleep``, whichever is greater.
        """
        timers = [*self._undated_timers, *(timer for _, _, timer in self._timers_by_deadline)]
        sleeps_us = [timer.delay_us for timer in timers if timer.source.function == SLEEP and timer.is_pending]
        return max(0, time_us - self._last_us, *sleeps_us) / MICROSECONDS

    def _assign_deadlines(self, set_at_us: int) -> None:
        """Compute the deadlines of the replay's new timers, as if they had been set at ``set_at_us``."""
        for timer in self._undated_timers:
            timer.due_us = set_at_us + timer.delay_us
            # The history omits a timer that races with nothing, so even an exact replay fires that one by its deadline.
            if timer.is_alone or not self.is_exact:
                heappush(self._timers_by_deadline, (timer.due_us, next(self._tiebreakers), timer))
        self._undated_timers.clear()
