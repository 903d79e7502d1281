"""Fails a simulation in which a timer check has work although no event has woken its group."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf

import pytest

from zmesh.base.process.timers import TIMER_STEP_S, TimerCheck, TimerGroup, Timers
from zmesh.messaging import runtime
from zmesh.state.strong.availability import GONE_S
from zmesh.testing.loop import VirtualLoop

# This check sets its event whenever it is called.
NOT_VERIFIED = ("Timers.wake_event",)
# This check limits its own rate, so it answers any call with a deadline. Only its effects show that it had work.
ALWAYS_HAS_DEADLINE = ("StrongService.handle_timeout",)


@dataclass(eq=False)
class WatchedCheck:
    """A check that remembers when it was called, and which deadline it has returned."""

    check: TimerCheck
    spacing_s: float
    groups: int
    not_before: float = -inf
    due: float = -inf
    has_missed_event: bool = False

    def __post_init__(self) -> None:
        self.name = self.__qualname__ = getattr(self.check, "__qualname__", "check")

    def __call__(self, now: float) -> float:
        self.has_missed_event = False
        self.not_before = now + self.spacing_s
        self.due = self.check(now)
        return self.due

    def is_polled_work_due(self, now: float) -> bool:
        """Whether time alone has made work due since the last call. Such work needs no event, and is polled."""
        if self.name != "StrongService.handle_timeout":
            return False
        service = self.check.__self__
        # The store is requested again, or a member has been gone for so long that requests stop waiting for it.
        times = [service.founder.next_request_at]
        times += [up_at + GONE_S for up_at in service.quorum_monitor.seen.last_up_at.values()]
        return any(self.not_before < at <= now < self.due < inf for at in times)


class VerifiedTimers(Timers):
    """Before each firing that follows an event, also calls the checks that the event has not woken."""

    def __init__(self, loop, clock, failed, *arguments) -> None:
        super().__init__(loop, clock, failed, *arguments)
        self.loop = loop
        self.report = failed
        self.watched: dict[TimerCheck, WatchedCheck] = {}
        self.on_fire.append(self.verify_all)

    def add(self, check: TimerCheck, spacing_s: float = 0.0, groups: int = TimerGroup.ALL) -> None:
        is_exempt = getattr(check, "__qualname__", "").startswith(NOT_VERIFIED)
        if groups != TimerGroup.ALL and isinstance(self.loop, VirtualLoop) and not is_exempt:
            self.remove(check)
            self.watched[check] = WatchedCheck(check, spacing_s, groups)
        elif check in self.watched:
            self.remove(check)
        super().add(self.watched.get(check, check), spacing_s, groups)

    def remove(self, check: TimerCheck) -> None:
        super().remove(self.watched.pop(check, check))

    def verify_all(self, now: float, _late_s: float) -> None:
        woken = self.woken
        for each in list(self.watched.values()):
            if (woken | self.woken_later) & each.groups:
                each.due = -inf  # It is called as soon as its spacing allows.
            elif woken or (each.has_missed_event and each.name not in ALWAYS_HAS_DEADLINE):
                each.has_missed_event = True
                if each.not_before <= now < each.due:
                    self.verify(each, now)

    def verify(self, each: WatchedCheck, now: float) -> None:
        """Work shows in that it sends, which wakes the timers, or that it schedules a callback or resumes a task."""
        woken = self.woken
        may_have_work = each.is_polled_work_due(now)
        scheduled = []
        call_soon = self.loop.call_soon
        self.loop.call_soon = lambda *given, **options: scheduled.append(given) or call_soon(*given, **options)
        try:
            wanted = each.check(now)
        finally:
            del self.loop.call_soon
        if (scheduled or self.woken != woken) and not may_have_work:
            self.report(each.name, AssertionError(f"{each.name} was not woken, but had work"))
        elif wanted < each.due - TIMER_STEP_S and each.name not in ALWAYS_HAS_DEADLINE:
            text = f"{each.name} was not woken, but had a deadline in {wanted - now:.3f} s"
            self.report(each.name, AssertionError(text))


@pytest.fixture(autouse=True, scope="session")
def verified_wakes() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime, "Timers", VerifiedTimers)
        yield
