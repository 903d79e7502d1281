"""When a cron schedule is due, also around changes of daylight saving time and steps of the clock."""

import random
from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from zmesh.functions.jobs.cron import Cron, ScheduleState

pytestmark = pytest.mark.computes
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR


def ms(text):
    return int(datetime.fromisoformat(text).timestamp() * 1000)


NOON = ms("2027-01-15T12:00Z")


def run(cron, times):
    """The occurrences that start when the clock shows these times, and the final state."""
    state = ScheduleState.new(cron, times[0], 0)
    started = []
    for now in times:
        due = state.next_ms(cron, now)
        if due <= now:
            state = state.started(cron, due)
            started.append(due)
    return started, state


@pytest.mark.parametrize(
    ("expression", "midnight", "expected"),
    [
        ("30 2 * * *", "2027-03-28T00:00+01", "03:00+0200"),
        ("0,30 2 * * *", "2027-03-28T00:00+01", "03:00+0200"),
        ("30 2 * * *", "2027-10-31T00:00+02", "02:30+0200"),
        ("30 * * * *", "2027-03-28T00:00+01", "00:30+0100 01:30+0100 03:30+0200 04:30+0200"),
        ("30 * * * *", "2027-10-31T00:00+02", "00:30+0200 01:30+0200 02:30+0200 02:30+0100"),
        ("0 30 2 * * *", "2027-03-28T00:00+01", "03:00+0200"),
        ("10 30 2 * * *", "2027-10-31T00:00+02", "02:30+0200"),
    ],
)
def test_a_change_of_daylight_saving_time_neither_repeats_nor_drops_a_run(expression, midnight, expected):
    started, state = run(Cron(expression, "Europe/Berlin"), range(ms(midnight), ms(midnight) + 4 * HOUR, 5 * MINUTE))
    local = [datetime.fromtimestamp(each / 1000, ZoneInfo("Europe/Berlin")) for each in started]
    assert " ".join(f"{each:%H:%M%z}" for each in local) == expected
    assert (state.skipped, len(state.spans)) == (0, 1)


@pytest.mark.parametrize("expression", ["15 2 * * *", "20 * * * *", "@daily", "45 23,1 * * *", "5,40 0 2 * * *"])
@pytest.mark.parametrize(
    ("zone", "day"),
    [("America/New_York", "2027-11-06"), ("Australia/Lord_Howe", "2027-10-01"), ("America/Santiago", "2027-09-04")],
)
def test_the_latest_and_next_occurrences_agree_with_forward_iteration(expression, zone, day):
    cron = Cron(expression, zone)
    occurrences = [cron.next_after(ms(f"{day}T00:00Z") - DAY)]
    while occurrences[-1] < occurrences[0] + 4 * DAY:
        occurrences.append(cron.next_after(occurrences[-1]))
    for earlier, later in pairwise(occurrences):
        for now in earlier, (earlier + later) // 2, later - 1:
            assert (cron.latest(now), cron.next_after(now)) == (earlier, later)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("@hourly", "2027-01-15T13"),
        (" @Daily\n", "2027-01-16T00"),
        ("@weekly", "2027-01-17T00"),
        ("@monthly", "2027-02-01T00"),
        ("@yearly", "2028-01-01T00"),
        ("0\t9  * * mon-thu", "2027-01-18T09"),
        ("0 0 L * *", "2027-01-31T00"),
        ("0 0 29 2 *", "2028-02-29T00"),
    ],
)
def test_a_new_schedule_begins_with_its_next_occurrence_in_utc(expression, expected):
    cron = Cron(expression, None)
    state = ScheduleState.new(cron, NOON, 0)
    assert state.next_ms(cron, NOON) == state.next_ms(cron, NOON - DAY) == ms(f"{expected}:00Z")


def test_a_clock_that_was_a_year_ahead_does_not_stop_the_schedule():
    future = NOON + 365 * DAY
    started, state = run(Cron("@hourly", "utc"), [NOON, future, NOON + HOUR, NOON + 2 * HOUR, future])
    assert started == [future, NOON + HOUR, NOON + 2 * HOUR]
    assert state.skipped == 1000


@pytest.mark.parametrize("seed", range(3))
def test_no_occurrence_starts_twice_however_the_clock_jumps(seed):
    chance = random.Random(seed)
    started, state = run(Cron("@daily", None), [NOON + chance.randrange(200 * DAY) for _ in range(150)])
    assert len(started) == len(set(started)) > 50
    assert len(state.spans) == 32


def test_every_outage_is_followed_by_a_run_however_many_there_were():
    times = range(NOON, NOON + 150 * HOUR, 3 * HOUR)
    started, state = run(Cron("@hourly", None), times)
    assert (started, state.skipped) == (list(times[1:]), 2 * 49)


def test_a_clock_at_the_epoch_and_a_malformed_state_are_survived():
    assert run(Cron("0 0 1 6 *", None), [1000, 2000])[0] == []
    assert ScheduleState.decode(b"\xc1") is None
