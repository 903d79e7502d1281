"""Deadlines for a job's sleeps, questions and retry delays, which stay correct when the system clock is changed.

A deadline is stored as a wall-clock time, so that another worker can resume the wait. If the clock is set forward by an
hour during a ten-minute sleep, the deadline moves by an hour too, and the sleep still takes ten minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from zmesh.messaging.runtime import NodeRuntime

# A waiting job checks the wall clock at this interval, because timers stop while a laptop is suspended.
CLOCK_CHECK_S: Final = 60.0


class Deadline:
    """The wall-clock time at which a job stops waiting.

    A deadline that this attempt has computed moves along when the clock is changed. A deadline from the job's history
    does not move, because it may have been computed with a correct clock. For example, if a machine reboots with its
    clock hours behind and then corrects it, those hours must not be added to a sleep.
    """

    def __init__(self, runtime: NodeRuntime, wall_ms: int, *, is_from_history: bool) -> None:
        self._runtime = runtime
        self._wall_ms = wall_ms
        # ``offset_ms()`` is the sum of all changes to the system clock. The deadline moves as much as that sum does.
        self._offset_ms = None if is_from_history else runtime.clock_steps.offset_ms()
        self.stored_ms = wall_ms  # The job's history has this time.

    @classmethod
    def after(cls, runtime: NodeRuntime, delay_ms: int) -> Deadline:
        return cls(runtime, runtime.wall_ms() + delay_ms, is_from_history=False)

    def wall_ms(self) -> int:
        """The deadline by the present setting of the clock."""
        if self._offset_ms is None:
            return self._wall_ms
        return self._wall_ms + self._runtime.clock_steps.offset_ms() - self._offset_ms

    def pause_s(self) -> float:
        """How long to sleep before asking again. The result is not positive once the deadline has passed."""
        now_ms = self._runtime.wall_ms()
        return min((self.wall_ms() - now_ms) / 1000, CLOCK_CHECK_S)


class ClockWatcher:
    """Tells a node's waiting jobs that the clock was set, so that they need not poll to keep their history correct."""

    def __init__(self, runtime: NodeRuntime) -> None:
        self._runtime = runtime
        # A *step* here is a change of the system clock. This many were seen so far.
        self._steps = runtime.clock_steps.count()
        self._callbacks: dict[Callable[[], None], None] = {}

    @contextmanager
    def calling(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call ``callback`` now, and after each change of the clock until the ``with`` block ends."""
        callback()
        self._callbacks[callback] = None
        try:
            yield
        finally:
            del self._callbacks[callback]

    def check(self) -> None:
        """Call the callbacks if the clock has been set since the last check."""
        steps = self._runtime.clock_steps.count()
        if steps != self._steps:
            self._steps = steps
            for callback in list(self._callbacks):
                callback()

    async def run(self) -> None:
        """Check the clock at each of the node's idle checks, usually once per second, until cancelled."""
        while True:
            await self._runtime.timers.sleep_intervals(1)
            if self._callbacks:
                self.check()
