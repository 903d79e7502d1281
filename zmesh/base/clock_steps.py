"""``ClockSteps``: detects *steps* of the wall clock, the jumps that happen when NTP or a user sets the time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

MIN_STEP_MS: Final = 1000  # A smaller difference may come from a pause between the readings of the two clocks.
MAX_STEPS: Final = 64  # This many steps are remembered. A machine usually has one, soon after it has booted.


class ForwardStep(NamedTuple):
    noticed_at: float  # This time is on the steady clock.
    size_ms: int


class ClockSteps:
    """Notices when the wall clock is set, by comparing it with a steady clock.

    Stored times must use the wall clock, because no other clock survives a reboot. But a machine without a real-time
    clock starts hours or years behind. When NTP corrects it, an item stored a minute ago seems hours or years old.
    """

    def __init__(self, wall_ms: Callable[[], int], steady_clock: Callable[[], float]) -> None:
        """Start comparing the clocks. ``steady_clock`` gives seconds, cannot be set, and runs during sleep."""
        self._wall_ms = wall_ms
        self._steady_clock = steady_clock
        # The difference between the two clocks stays constant until the wall clock is set.
        self._origin_ms = wall_ms() - round(1000 * steady_clock())
        self._forward: deque[ForwardStep] = deque(maxlen=MAX_STEPS)
        self._count = 0
        self._offset_ms = 0

    def count(self) -> int:
        """How often the clock has been set, in either direction."""
        self._detect_step()
        return self._count

    def offset_ms(self) -> int:
        """The sum of all steps, forwards and backwards.

        To correct an earlier timestamp, add the amount by which this sum has changed since the timestamp was taken.
        """
        self._detect_step()
        return self._offset_ms

    def skipped_ms(self, within_ms: float) -> int:
        """How far the clock was set forwards in the last ``within_ms``.

        Add this to a lifetime, so that a step expires nothing early: ``age_ms > ttl_ms + steps.skipped_ms(ttl_ms)``.
        """
        self._detect_step()
        since = self._steady_clock() - within_ms / 1000
        return sum(step.size_ms for step in self._forward if step.noticed_at >= since)

    def _detect_step(self) -> None:
        step_ms = self._wall_ms() - round(1000 * self._steady_clock()) - self._origin_ms
        if abs(step_ms) >= MIN_STEP_MS:
            self._origin_ms += step_ms
            self._offset_ms += step_ms
            self._count += 1
            if step_ms > 0:
                self._forward.append(ForwardStep(self._steady_clock(), step_ms))
