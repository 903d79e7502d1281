"""Selects the pending timers and threads that correspond to recorded ones, so that a replay can fire them."""

from __future__ import annotations

from typing import Final

from zmesh.functions.jobs.replay.timing.clock import SLEEP, ScopeClock, Wakeup
from zmesh.functions.jobs.replay.timing.tasks import TaskTree
from zmesh.functions.jobs.replay.timing.wakeups import ANY_SOURCE, WakeupGroup

# Recorded times are imprecise. So when a replay advances to a recorded time, it also fires the timers that are due up
# to this much later.
TIMER_SLACK_US: Final = 100_000


def find_simultaneous(clock: ScopeClock, tasks: TaskTree, group: WakeupGroup) -> list[Wakeup] | None:
    """Find the job's pending timers and threads that correspond to the recorded ones in ``group``.

    Returns None if any of them is not ready yet.
    """
    found: dict[Wakeup, None] = {}
    for source, delay_us in group.together:
        pending = [wakeup for wakeup in clock.pending_of(source) if wakeup not in found]
        if not pending and tasks.has_passed(source):
            continue
        differences = {wakeup: abs(wakeup.delay_us - delay_us) for wakeup in pending if wakeup.can_fire}
        if not differences:
            return None
        nearest = min(differences, key=differences.__getitem__)
        # No timer has the recorded duration. If the job's code is still running, it may be about to set the right
        # timer, for example in a nested ``asyncio.timeout``. So do not choose a timer yet.
        if differences[nearest] > TIMER_SLACK_US and source.function != SLEEP and not tasks.is_idle:
            return None
        found[nearest] = None
    return list(found)


def take_next_of_series(clock: ScopeClock, tasks: TaskTree, group: WakeupGroup) -> list[Wakeup] | None:
    """Choose the next timer or thread that should wake the job, and decrement its count in ``group.counts``.

    For a long series of wakeups, the history stores only these counts, and not the order.

    Returns a list of one wakeup, an empty list if the code has moved past the whole series, or None if the next
    wakeup is not ready yet.
    """
    counts = group.counts
    wakeup = clock.earliest_wakeup_of(counts, group.time_us + TIMER_SLACK_US)
    if wakeup is None:
        if not all(tasks.has_passed(source) and not clock.pending_of(source) for source in counts):
            return None
        counts.clear()
        return []
    source = wakeup.source if wakeup.source in counts else ANY_SOURCE
    counts[source] -= 1
    if not counts[source]:
        del counts[source]
    return [wakeup]


def expected_wait_s(clock: ScopeClock, tasks: TaskTree, time_us: int) -> float:
    """Return how many seconds to wait for the job's code to reach the time ``time_us`` in its history.

    During a replay, the driver fires the job's timers. If the code waits only for such timers, it cannot advance by
    itself, so the result is 0.
    """
    waits_only_for_wakeups = clock.is_exact and clock.has_pending and tasks.is_idle
    if waits_only_for_wakeups:
        # A thread that is still running, and a sleep that races with nothing, both end without the driver.
        all_need_driver = all(wakeup.can_fire and not wakeup.is_alone for wakeup in clock.pending())
        if all_need_driver:
            return 0.0
    return clock.seconds_until(time_us)
