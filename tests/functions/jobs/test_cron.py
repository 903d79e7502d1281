"""When a cron schedule is due, also around changes of daylight saving time and steps of the clock."""

import random
import re
from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from zmesh import UsageError
from zmesh.functions.jobs.cron import Cron, ScheduleState
from zmesh.functions.jobs.records import decode_or_none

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
    assert decode_or_none(b"\xc1", ScheduleState) is None


@pytest.mark.parametrize(
    ("typed", "standard"),
    [
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * MON-SUN", "0 9 * * *"),
        ("0 9 * * MON-MON", "0 9 * * 1"),
        ("0 9 * * Friday\N{EN DASH}tues/2", "0 9 * * 5,0,2"),
        ("0 9 ? * Monday, 3", "0 9 * * 1,3"),
        ("0 0 9 ? * Monday#2", "0 9 * * 1#2"),
        ("0 22-6 * * ?", "0 0-6,22,23 * * *"),
        ("0 13-1 * * *", "0 0,1,13-23 * * *"),
        ("58-1 8-0/4 * * *", "0,1,58,59 0,8,12,16,20 * * *"),
        ("0 0 30-2 November-feb ?", "0 0 1,2,30,31 1,2,11,12 *"),
        ("@every 20s", "*/20 * * * * *"),
        ("@every 1h60m", "0 */2 * * *"),
        ("@Every 1 day", "@daily"),
    ],
)
def test_an_unambiguous_form_runs_like_its_standard_form(typed, standard):
    now = NOON
    for _ in range(30):
        expected = Cron(standard, None).next_after(now)
        now = Cron(typed, None).next_after(now)
        assert now == expected


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        ("0 24 * * *", "(bad hour '24'): use 0 to 23"),
        ("0 9 * * monthly", "as in 'MON-FRI'"),
        ("0 12-5 * * *", "'12-17' to end at 5 pm, or '12-23,0-5'"),
        ("0 0 9 ? * 2-6", "weekday 1 is Sunday in Quartz"),
        ("0 12 * * ? *", "no field for the year"),
        ("0 0 12 * * ? 2030", "wrong number of fields"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "as timezone="),
        ("every 5 minutes", "'@every 90m'"),
        ("@every 366d", "timezone has no effect"),
        *[(f"@every {each}", "from 1s to 366d") for each in ("", "90", "0s", "1.5h", "5ms", "1 month", "367d", "-1h")],
    ],
)
def test_a_refused_schedule_names_the_form_that_works(expression, advice):
    with pytest.raises(UsageError, match=re.escape(advice)):
        Cron(expression, "Asia/Tokyo")


@pytest.mark.parametrize(
    ("expression", "gap", "warning"),
    [
        ("*/90 * * * *", HOUR, "every hour, and matches only minute 0. Write schedule='@every 90m'"),
        ("0-59/90 * * * *", HOUR, "'@every 90m'"),
        ("0 */48 * * *", DAY, "'@every 48h'"),
        ("*/300 * * * * *", MINUTE, "'@every 300s'"),
        ("*/45 * * * *", 15 * MINUTE, "only minute 0,45"),
        ("0 0 */45 * *", 28 * DAY, "'@every 45d'"),
        ("0 0 1 */18 *", 366 * DAY, "only month 1. Write '1'"),
        ("0 9 8-14 * MON", 7 * DAY, "'MON#2'"),
    ],
)
def test_a_misleading_expression_keeps_its_meaning_and_has_a_warning(expression, gap, warning):
    cron = Cron(expression, None)
    first = cron.next_after(NOON)
    assert cron.next_after(first) - first == gap
    assert [warning in each for each in cron.warnings] == [True]


@pytest.mark.parametrize("expression", ["*/60 */24 */1 */3 *", "0,45 9-17/5 1-7 * *", "0 9 */2 * MON", "@every 7m"])
def test_an_expression_that_means_what_it_says_has_no_warning(expression):
    assert Cron(expression, None).warnings == []


def test_an_interval_continues_across_midnight():
    started, _ = run(Cron("@every 7h", None), range(NOON, NOON + 3 * DAY, HOUR))
    assert {later - earlier for earlier, later in pairwise(started)} == {7 * HOUR}


@pytest.mark.parametrize(
    ("name", "offsets"),
    [
        ("GMT+2", ["+0200"]),
        ("UTC -05:00", ["-0500"]),
        ("+1000", ["+1000"]),
        *[(each, []) for each in ("UTC+5:30", "GMT+20", "Asia/Mumbai", "America/Seattle", "Canada/London", "IST")],
    ],
)
def test_no_time_zone_with_another_offset_is_recommended(name, offsets):
    with pytest.raises(UsageError) as refusal:
        Cron("@daily", name)
    zones = set(re.findall(r"\w+/[\w+-]+", str(refusal.value))) - {name, "Area/City"}
    assert [f"{datetime.fromtimestamp(0, ZoneInfo(each)):%z}" for each in zones] == offsets
