"""Parses points in time as people type them. A time without an offset is in this machine's time zone."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Final

from zmesh.errors import UsageError
from zmesh.tools.framework.options import duration

_DAYS_FROM_TODAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
# This pattern matches a day, a time of day or both, as in "tomorrow at 9:30 pm +02:00". The group ``minutes`` includes
# its colon, and any seconds.
_DAY_AND_CLOCK: Final = re.compile(
    r"(?P<day>yesterday|today|tomorrow|\d{4}-\d\d-\d\d)?(?:t| at | )?"
    r"(?:(?P<hour>\d\d?)(?P<minutes>:\d\d(?::\d\d)?)? ?(?P<am_pm>am|pm)? ?(?P<offset>z|utc|[+-][\d:]+)?)?"
)


def past_time(text: str) -> datetime:
    """Parse a past time. A duration counts back from now, and a time of day is today's. Raises ``UsageError``."""
    with suppress(ValueError, OverflowError):
        ago_s = duration(text.removesuffix("ago")).total_seconds()
        return datetime.fromtimestamp(max(0, datetime.now(UTC).timestamp() - ago_s), UTC)
    with suppress(ValueError, OverflowError):
        return _moment(text, date.today())
    raise UsageError(
        f"{text!r:.100} is not a time: write 2h or 3d (ago), 14:30, today, yesterday, 2026-05-31 or 2026-05-31T14:30"
    )


def future_time(text: str) -> datetime:
    """Parse a future time. A duration counts from now, and a time of day is the next one. Raises ``UsageError``."""
    now = datetime.now(UTC)
    with suppress(ValueError, OverflowError):
        return now + duration(text.strip().removeprefix("in"))
    with suppress(ValueError, OverflowError):
        # Find the first day on which this time of day is still ahead. In the time zone of the given offset, the date
        # may differ from this machine's by up to two days, so try from two days ago until three days ahead.
        moments = [_moment(text, date.today() + timedelta(days)) for days in range(-2, 4)]
        # If the text names its day, all moments are equal. That moment is returned even if it has passed.
        return next((moment for moment in moments if moment > now), moments[0])
    raise UsageError(
        f"{text!r:.100} is not a time: write 14:30, 9am, 'tomorrow 9:00', '2030-05-31 14:30' or 2030-05-31T14:30+02:00"
    )


def _moment(text: str, default_day: date) -> datetime:
    """Parse a date, a time of day or both, and return the moment in UTC. Raises ``ValueError``."""
    words = " ".join(text.lower().split())
    if words == "now":
        return datetime.now(UTC)
    match = _DAY_AND_CLOCK.fullmatch(words)
    # A bare number is no time of day. Leave it, and all other forms, to the parser of ISO 8601.
    if match is None or not (match["day"] or match["minutes"] or match["am_pm"]):
        return datetime.fromisoformat(text.strip()).astimezone(UTC)
    day = match["day"] or str(default_day)
    if day in _DAYS_FROM_TODAY:
        day = str(date.today() + timedelta(_DAYS_FROM_TODAY[day]))
    hour = int(match["hour"] or 0)
    if match["am_pm"]:
        if not 1 <= hour <= 12:
            raise ValueError(text)
        hour %= 12
        if match["am_pm"] == "pm":
            hour += 12
    offset = match["offset"] or ""
    if offset in ("z", "utc"):
        offset = "Z"
    return datetime.fromisoformat(f"{day}T{hour:02}{match['minutes'] or ':00'}{offset}").astimezone(UTC)
