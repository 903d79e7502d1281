"""Fails a simulation in which a timer check has work although no event has woken its group."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

import pytest

from zmesh.base.process.timers import TIMER_STEP_S, TimerCheck, TimerGroup, Timers
from zmesh.messaging import runtime
from zmesh.testing.loop import VirtualLoop

# This check sets its event whenever it is called.
NOT_VERIFIED = ("Timers.wake_event",)
# This check limits its own rate, so it answers any call with a deadline. Only its effects show that it had work.
ALWAYS_HAS_DEADLINE = ("StrongService.handle_timeout",)


class VerifiedTimers(Timers):
    """Before each firing that follows an event, also calls the checks that the event has not woken."""

    def _fire(self) -> None:
        now = self._clock()
        has_had_event = self.woken or self._wake_all_at != inf
        if isinstance(self._loop, VirtualLoop) and has_had_event and self.woken != TimerGroup.ALL:
            for check, schedule in list(self._checks.items()):
                if not self.woken & schedule.groups and schedule.not_before <= now < schedule.due:
                    self._verify(check, now, schedule.due, schedule.groups)
        super()._fire()

    def _verify(self, check: TimerCheck, now: float, due: float, groups: int) -> None:
        name = getattr(check, "__qualname__", "check")
        if groups == TimerGroup.ALL or name.startswith(NOT_VERIFIED):
            return
        if name in ALWAYS_HAS_DEADLINE and now >= self._wake_all_at:
            return  # the firing calls it anyway, and a second call would make it ask for a third
        before = self._effects()
        wanted = check(now)
        if self._effects() != before:
            self._failed(name, AssertionError(f"{name} was not woken, but had work"))
        elif wanted < due - TIMER_STEP_S and name not in ALWAYS_HAS_DEADLINE:
            self._failed(name, AssertionError(f"{name} was not woken, but had a deadline in {wanted - now:.3f} s"))

    def _effects(self) -> tuple[int, int]:
        """Work shows in that it sends, which wakes the timers, or that it schedules a callback or resumes a task."""
        return self.woken, len(self._loop._ready)


@pytest.fixture(autouse=True, scope="session")
def verified_wakes() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime, "Timers", VerifiedTimers)
        yield
