"""The time of a scope, and asyncio's timers while the scope is replayed.

``asyncio.timeout``, ``wait_for``, ``wait`` and ``sleep`` decide a job's path just as its steps do. A replay delivers in
milliseconds what took days, so their timers must follow the recorded time instead of the real one. Otherwise a timeout
of a day would have to pass again after each restart, and of two nested timeouts the wrong one could expire.

asyncio has no hook for timers. So the loop's ``call_at`` and ``call_later`` are wrapped for as long as a replay is in
progress on it. The wrapper touches only the timers that asyncio itself sets for a scope that is being replayed.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

MICROSECONDS: Final = 1_000_000  # per second
TIMER_MODULES: Final = ("asyncio.timeouts", "asyncio.tasks", "asyncio.futures")  # of the callbacks that are replayed
SLEEP_MODULE: Final = "asyncio.futures"  # of the callback of ``asyncio.sleep``; all others are timeouts

CLOCK: Final[contextvars.ContextVar[ScopeClock | None]] = contextvars.ContextVar("zmesh_job_clock", default=None)


class _Timer:
    """A timer of the job's code. Its owner cancels ``handle``, as that of any timer."""

    __slots__ = ("call", "delay_us", "handle", "has_fired", "is_sleep")

    handle: asyncio.TimerHandle

    def __init__(self, delay_s: float, call: Callable[[], object], *, is_sleep: bool) -> None:
        self.delay_us = int(min(delay_s, 1e10) * MICROSECONDS)  # a delay may be infinite
        self.call = call
        self.is_sleep = is_sleep
        self.has_fired = False

    @property
    def is_pending(self) -> bool:
        return not (self.has_fired or self.handle.cancelled())

    def fire(self) -> None:
        if self.is_pending:
            self.has_fired = True
            self.call()


class ScopeClock:
    """The microseconds for which a scope has run, over all attempts. No two readings are equal.

    During a replay, the clock moves only when the replay moves it. Then it continues from the last recorded time.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_replaying = False
        self.has_waiting_operations = False  # they wait for the replay, whose duration must not make them time out
        self._loop = loop
        self._origin = loop.time()
        self._last_us = 0
        self._undated: list[_Timer] = []  # set since the clock has last moved
        self._timers: list[tuple[int, int, _Timer]] = []  # a heap, by when they are due
        self._numbers = count()

    def now(self) -> int:
        real_us = 0 if self.is_replaying else int((self._loop.time() - self._origin) * MICROSECONDS)
        self._last_us = max(self._last_us + 1, real_us)
        return self._last_us

    def begin_replay(self) -> None:
        self.is_replaying = True
        _TimerHook.install(self._loop)

    def end_replay(self) -> None:
        """Let time pass again. Each timer gets the time that it had left at the end of the history."""
        if self.is_replaying:
            self.is_replaying = False
            _TimerHook.remove(self._loop)
            self._origin = self._loop.time() - self._last_us / MICROSECONDS
            self._date_timers(self._last_us)
            for due_us, _, timer in self._timers:
                if timer.is_pending:
                    self._loop.call_at(self._origin + due_us / MICROSECONDS, timer.fire)
            self._timers.clear()

    def note_begin(self, time_us: int) -> None:
        """An operation begins that first began at this time. The timers around it were set just before."""
        self._date_timers(max(time_us, self._last_us))

    def fire_next(self, until_us: int) -> bool:
        """Move on to the first timer that is due until then, and fire it. Returns False if there is none."""
        self._date_timers(self._last_us)
        while self._timers and self._timers[0][0] <= until_us:
            due_us, _, timer = heappop(self._timers)
            if timer.is_pending:
                self._last_us = max(self._last_us, due_us)
                timer.fire()
                return True
        return False

    def move_to(self, time_us: int) -> None:
        self._date_timers(self._last_us)
        self._last_us = max(self._last_us, time_us)

    def restart_at(self, time_us: int) -> None:
        """Move on, and give each timer its whole delay again, as a retry of the scope does."""
        self._undated += [timer for _, _, timer in self._timers]
        self._timers.clear()
        self._last_us = max(self._last_us, time_us)
        self._date_timers(self._last_us)

    def seconds_until(self, time_us: int) -> float:
        """How long the code may need for what it first did at this time. A sleep may now be longer, as with jitter."""
        timers = [*self._undated, *(timer for _, _, timer in self._timers)]
        sleeps_us = [timer.delay_us for timer in timers if timer.is_sleep and timer.is_pending]
        return max(0, time_us - self._last_us, *sleeps_us) / MICROSECONDS

    def add_timer(self, delay_s: float, call: Callable[[], object], *, is_sleep: bool) -> asyncio.TimerHandle:
        timer = _Timer(delay_s, call, is_sleep=is_sleep)
        timer.handle = self._loop.call_later(delay_s, self._on_real_time, timer)
        self._undated.append(timer)
        return timer.handle

    def _on_real_time(self, timer: _Timer) -> None:
        if timer.is_sleep or not (self.is_replaying and self.has_waiting_operations):
            timer.fire()

    def _date_timers(self, set_at_us: int) -> None:
        for timer in self._undated:
            if timer.is_pending:
                heappush(self._timers, (set_at_us + timer.delay_us, next(self._numbers), timer))
        self._undated.clear()


class _TimerHook:
    """Stands in for the two methods of one event loop that set timers."""

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        self._replays = 0
        self._call_at = loop.call_at
        self._call_later = loop.call_later
        self._shadowed = {name: vars(loop)[name] for name in ("call_at", "call_later") if name in vars(loop)}

    @classmethod
    def install(cls, loop: Any) -> None:
        if not hasattr(loop, "__dict__"):  # then its timers follow the real time
            return
        hook = vars(loop).get("zmesh_timer_hook")
        if hook is None:
            hook = cls(loop)
            vars(loop).update(zmesh_timer_hook=hook, call_at=hook.call_at, call_later=hook.call_later)
        hook._replays += 1

    @staticmethod
    def remove(loop: Any) -> None:
        hook = getattr(loop, "zmesh_timer_hook", None)
        if hook is not None:
            hook._replays -= 1
            if not hook._replays:
                del loop.zmesh_timer_hook, loop.call_at, loop.call_later
                vars(loop).update(hook._shadowed)

    def call_at(self, when: float, callback: Callable[..., object], *args: object, **options: Any) -> object:
        timer = _replayed_timer(when - self._loop.time(), callback, args)
        return timer or self._call_at(when, callback, *args, **options)

    def call_later(self, delay: float, callback: Callable[..., object], *args: object, **options: Any) -> object:
        return _replayed_timer(delay, callback, args) or self._call_later(delay, callback, *args, **options)


def _replayed_timer(
    delay_s: float, callback: Callable[..., object], args: tuple[object, ...]
) -> asyncio.TimerHandle | None:
    clock = CLOCK.get()
    module = getattr(callback, "__module__", "")
    if clock is None or not clock.is_replaying or module not in TIMER_MODULES:
        return None
    call = partial(contextvars.copy_context().run, callback, *args)
    return clock.add_timer(delay_s, call, is_sleep=module == SLEEP_MODULE)
