"""``ClockSteps`` tells elapsed time from a clock that was set."""

from zmesh.base.clock_steps import ClockSteps


def test_only_recent_forward_steps_count_as_skipped():
    wall_ms = 5000
    steady_s = 0.0
    steps = ClockSteps(lambda: wall_ms, lambda: steady_s)
    wall_ms += 60_000
    steady_s += 60
    assert (steps.count(), steps.skipped_ms(5000)) == (0, 0)
    wall_ms += 3_600_000
    assert (steps.count(), steps.skipped_ms(5000)) == (1, 3_600_000)
    wall_ms -= 10_000
    assert (steps.count(), steps.skipped_ms(5000)) == (2, 3_600_000)
    wall_ms += 6000
    steady_s += 6
    assert (steps.skipped_ms(5000), steps.skipped_ms(7000)) == (0, 3_600_000)
