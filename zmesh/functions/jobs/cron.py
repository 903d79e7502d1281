"""Computes when cron schedules are due, and tracks past runs so that none starts twice. This module does no I/O."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Final

from cronsim import CronSim, CronSimError
from msgspec import Meta, Struct
from msgspec.structs import replace

from zmesh.errors import UsageError
from zmesh.functions.jobs.cron_syntax import FORMAT, cron_fields, interval_ms_of, pitfalls_of, zone_of

DAY_MS: Final = 24 * 3600 * 1000
# This is the maximum number of time ranges in ``ScheduleState.spans``. Each outage or clock jump adds a range.
MAX_SPANS: Final = 32
# At most this many missed runs are counted after an outage, because counting them blocks the event loop.
MAX_COUNTED_SKIPS: Final = 1000


class Cron:
    """A schedule: either a cron expression with a time zone, or a fixed interval.

    All times are in ms since the epoch. The constructor raises ``UsageError`` if the schedule is invalid.
    """

    def __init__(self, expression: object, timezone: object) -> None:
        if not isinstance(expression, str):
            raise UsageError(f"schedule={expression!r:.100} must be a string: {FORMAT}")
        self.expression = " ".join(expression.split())
        self._zone = zone_of(timezone)
        self.timezone = str(self._zone)
        self.warnings: list[str] = []
        self._interval_ms = interval_ms_of(self.expression)
        if self._interval_ms is not None:
            if self._zone is not UTC:
                raise UsageError(f"timezone has no effect on the interval {expression!r:.100}: omit it")
            return
        fields = cron_fields(self.expression)
        self.warnings = [f"schedule={self.expression!r:.100} {pitfall}" for pitfall in pitfalls_of(fields)]
        # cronsim handles daylight saving time only in expressions without a seconds field. So use cronsim to find the
        # matching minutes, and add the seconds separately in ``next_after``.
        seconds_field, *other_fields = fields
        self._minutes = " ".join(other_fields)
        self._seconds = sorted(CronSim(f"{seconds_field} * * * * *", datetime.fromtimestamp(0, UTC)).seconds)
        # This call raises ``UsageError`` if the expression matches no date. Its start time is arbitrary.
        self.next_after(DAY_MS)

    def next_after(self, time_ms: int) -> int:
        """Return the first scheduled time after ``time_ms``.

        A fixed interval is counted from the Unix epoch, so that all workers compute the same times.
        """
        if self._interval_ms is not None:
            return (time_ms // self._interval_ms + 1) * self._interval_ms
        # The fields have been validated, so cronsim can fail only on an impossible date, such as 30 February.
        with suppress(CronSimError):
            # Begin a minute early, because a later second of the current minute may match.
            start = datetime.fromtimestamp(time_ms // 1000 - 60, self._zone)
            for minute in CronSim(self._minutes, start):
                minute_s = int(minute.timestamp())
                for second in self._seconds:
                    if (minute_s + second) * 1000 > time_ms:
                        return (minute_s + second) * 1000
        raise UsageError(
            f"schedule={self.expression!r:.100} matches no date, so it would never run: check its day, month and "
            "weekday. The last day of a month is 'L'"
        )

    def latest(self, now_ms: int) -> int:
        """Return the last scheduled time at or before ``now_ms``, or 0 if there is none.

        This does a binary search with ``next_after``. cronsim can iterate backwards, but its backward and forward
        results disagree around daylight saving time changes.
        """
        # Look further and further back, until any past run is found.
        lookback_ms = 1000
        while (found_ms := self.next_after(now_ms - lookback_ms)) > now_ms:
            if lookback_ms > now_ms:
                return 0
            lookback_ms *= 4

        # The last run lies between ``found_ms`` and ``upper_ms``.
        upper_ms = now_ms
        while self.next_after(found_ms) <= now_ms:
            middle_ms = (found_ms + upper_ms) // 2
            candidate_ms = self.next_after(middle_ms)
            if candidate_ms <= now_ms:
                found_ms = candidate_ms
            else:
                upper_ms = middle_ms
        return found_ms

    def count_between(self, after_ms: int, before_ms: int) -> int:
        """Count the scheduled runs strictly between two times. Stop counting at ``MAX_COUNTED_SKIPS``."""
        for count in range(MAX_COUNTED_SKIPS):
            after_ms = self.next_after(after_ms)
            if after_ms >= before_ms:
                return count
        return MAX_COUNTED_SKIPS


class ScheduleState(Struct, frozen=True, omit_defaults=True):
    """The state of a function's schedule in the Raft store. The field names are part of the storage format.

    ``spans`` is a sorted list of inclusive time ranges that have already been handled. The scheduler starts no more
    runs for those times. Storing only the time of the last run would be fragile: if a clock briefly jumped a year
    ahead, the schedule would stop for a year.
    """

    cron: str
    timezone: str
    spans: Annotated[tuple[tuple[int, int], ...], Meta(min_length=1)]
    # This is the scheduled time of the last run that was started.
    last_ms: int = 0
    # This many runs could not start before the next one was due.
    skipped: int = 0

    @classmethod
    def new(cls, cron: Cron, now_ms: int, last_ms: int) -> ScheduleState:
        """Create the state of a new schedule. Its first run is the first scheduled time after ``now_ms``.

        The past day is marked as done. Otherwise, a node whose clock is behind could start a run that was due before
        the schedule existed.
        """
        past_day = cron.latest(now_ms - DAY_MS), now_ms
        return cls(cron.expression, cron.timezone, spans=(past_day,), last_ms=last_ms)

    @property
    def last_job_id(self) -> str:
        return f"cron-{datetime.fromtimestamp(self.last_ms // 1000, UTC):%Y%m%dT%H%M%SZ}" if self.last_ms else ""

    def is_for(self, cron: Cron) -> bool:
        return (self.cron, self.timezone) == (cron.expression, cron.timezone)

    def next_ms(self, cron: Cron, now_ms: int) -> int:
        """Return the scheduled time of the next run. A time at or before ``now_ms`` means that the run is due."""
        occurrence_ms = cron.latest(now_ms) or cron.next_after(now_ms)
        for first_ms, last_ms in self.spans:
            if first_ms <= occurrence_ms <= last_ms:
                occurrence_ms = cron.next_after(last_ms)
        return occurrence_ms

    def started(self, cron: Cron, occurrence_ms: int) -> ScheduleState:
        """Return the new state after starting the run at ``occurrence_ms``, which must come from ``next_ms``."""
        earlier = [(start_ms, end_ms) for start_ms, end_ms in self.spans if end_ms < occurrence_ms]
        later = self.spans[len(earlier) :]

        # The run starts a new time range. If no run was skipped, it extends the previous range instead.
        first_ms = occurrence_ms
        skipped = 0
        if earlier:
            previous_start_ms, previous_end_ms = earlier[-1]
            skipped = cron.count_between(previous_end_ms, occurrence_ms)
            if not skipped:
                earlier.pop()
                first_ms = previous_start_ms

        spans = [*earlier, (first_ms, occurrence_ms), *later]
        if len(spans) > MAX_SPANS:
            _merge_closest(spans, current=len(earlier))
        return replace(self, spans=tuple(spans), last_ms=occurrence_ms, skipped=self.skipped + skipped)


def _merge_closest(spans: list[tuple[int, int]], current: int) -> None:
    """Merge the two closest time ranges in place, which marks the time between them as done.

    The gap after ``spans[current]`` is never chosen, because it contains the upcoming runs.
    """
    starts = [start_ms for start_ms, _ in spans]
    ends = [end_ms for _, end_ms in spans]
    candidates = [index for index in range(MAX_SPANS) if index != current]
    closest = min(candidates, key=lambda index: starts[index + 1] - ends[index])
    spans[closest : closest + 2] = [(starts[closest], ends[closest + 1])]


def describe_overlap(function: str, job_id: str) -> str:
    return (
        f"a scheduled run of {function} is overdue, because the previous run, job {job_id!r}, has not finished: "
        "cancel that job if it hangs, and consider a time_limit_s"
    )
