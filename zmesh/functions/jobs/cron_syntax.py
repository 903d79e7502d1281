"""Reads schedules and time zones as people write them, and explains those that are invalid or misleading.

cronsim reads the syntax of Debian's cron. Other unambiguous forms are translated to it. Functions raise ``UsageError``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSimError
from cronsim.cronsim import Field

from zmesh.errors import UsageError

FORMAT: Final = (
    "write 'MINUTE HOUR DAY MONTH WEEKDAY', such as '30 2 * * MON-FRI', an alias such as '@daily', or an interval "
    "such as '@every 90m'"
)
# A longer interval most likely has the wrong unit.
MAX_INTERVAL_DAYS: Final = 366
UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 24 * 3600}
_INTERVAL_PART: Final = re.compile(r" ?([0-9]{1,9}) ?((?:second|sec|minute|min|hour|day)s?|[smhd])")
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
# Each name follows a space, so that ``_abbreviated`` can search for the beginning of a name.
_NAMES: Final = (
    " SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"
    " JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)
_WEEKS_OF_MONTH: Final = {"1-7": 1, "8-14": 2, "15-21": 3, "22-28": 4}


class _Cycle(NamedTuple):
    """The values of a field, which repeat in each period."""

    values: range
    unit: str
    period: str
    forms: str  # The valid forms of the field, for error messages.


_CYCLES: Final = {
    Field.SECOND: _Cycle(range(60), "second", "minute", "0 to 59, as in '0,30', '10-20' or '*/15'"),
    Field.MINUTE: _Cycle(range(60), "minute", "hour", "0 to 59, as in '0,30', '10-20' or '*/15'"),
    Field.HOUR: _Cycle(range(24), "hour", "day", "0 to 23, as in '0,12', '9-17' or '*/6'"),
    Field.DAY: _Cycle(range(1, 32), "day", "month", "1 to 31, as in '1,15' or '1-7', or 'L' for the last day"),
    Field.MONTH: _Cycle(range(1, 13), "month", "year", "1 to 12 or names, as in 'JAN,JUL', '6-8' or '*/3'"),
    Field.DOW: _Cycle(range(7), "day", "week", "names or 0 (Sunday) to 7, as in 'MON-FRI', 'MON#1' or '5L'"),
}


def interval_ms_of(expression: str) -> int | None:
    """The interval of a schedule such as ``@every 1h30m``; None for any other kind of schedule."""
    if not expression.lower().startswith("@every"):
        return None
    duration = expression.lower().removeprefix("@every")
    seconds = sum(int(count) * UNIT_S[unit[0]] for count, unit in _INTERVAL_PART.findall(duration))
    unparsed = _INTERVAL_PART.sub("", duration)
    if unparsed or not 0 < seconds <= MAX_INTERVAL_DAYS * UNIT_S["d"]:
        raise UsageError(
            f"schedule={expression!r:.100} needs an interval from 1s to {MAX_INTERVAL_DAYS}d: write whole numbers with "
            "the units s, m, h or d, such as '@every 1h30m'"
        )
    return seconds * 1000


def cron_fields(expression: str) -> list[str]:
    """The six fields of an expression in cronsim's syntax: second, minute, hour, day, month and weekday."""
    invalid = f"schedule={expression!r:.100} is not a cron expression"
    text = _ALIASES.get(expression.lower(), expression).upper()
    if text.startswith(("TZ=", "CRON_TZ=")):
        raise UsageError(f"{invalid}: pass its time zone as timezone=")
    words = text.replace(", ", ",").replace("\N{EN DASH}", "-").split()
    has_seconds = len(words) == len(Field)
    if not has_seconds:
        words.insert(0, "0")
    if len(words) != len(Field):
        raise UsageError(f"{invalid} (wrong number of fields): {FORMAT}")
    # Quartz, a Java scheduler, has a similar syntax with seconds and "?", but numbers the weekdays differently.
    looks_like_quartz = has_seconds and words[Field.DAY] == "?"
    if looks_like_quartz and re.match("[1-7]", words[Field.DOW]):
        raise UsageError(
            f"schedule={expression!r:.100} is ambiguous, because weekday 1 is Sunday in Quartz and Monday in cron: "
            "write names such as 'MON-FRI', or replace '?' with '*' for cron's numbers"
        )

    fields = []
    for field, word in zip(Field, words, strict=True):
        try:
            fields.append(",".join(_translated(field, term) for term in word.split(",")))
            field.parse(fields[-1])
        except CronSimError as error:
            order = "; six fields begin with the second, and there is no field for the year" if has_seconds else ""
            raise UsageError(
                f"{invalid} ({str(error).lower()} {word!r:.60}): use {_CYCLES[field].forms}{order}"
            ) from None
    return fields


def _abbreviated(match: re.Match[str]) -> str:
    """Shorten the name of a weekday or a month, or the beginning of one, to its three letters."""
    word = match.group()
    return word[:3] if f" {word}" in _NAMES else word


def _translated(field: Field, term: str) -> str:
    """Translate ``?``, full names, and ranges that wrap around. Raises ``CronSimError``."""
    if term == "?" and field in (Field.DAY, Field.DOW):
        return "*"
    term = re.sub("[A-Z]{4,}", _abbreviated, term)
    span = re.fullmatch(r"(?P<first>\w+)-(?P<last>\w+)(?:/(?P<step>[1-9][0-9]?))?", term)
    if span is None:
        return term
    first = field.int(span["first"])
    last = field.int(span["last"])
    if first <= last:
        return term

    # The range wraps around, as "FRI-MON" does. But hours such as "9-5" may be meant for a 12-hour clock.
    if field is Field.HOUR and first <= 12 and last > 0:
        raise UsageError(
            f"the hours {term!r} of the schedule are ambiguous: write '{first}-{last + 12}' to end at {last} pm, or "
            f"'{first}-23,0-{last}' to end at {last} am"
        )
    values = _CYCLES[field].values
    wrapped = [*range(first, values.stop), *range(values.start, last + 1)]
    step = int(span["step"] or 1)
    return ",".join(map(str, wrapped[::step]))


def pitfalls_of(fields: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each part of an expression that is valid but misleading."""
    restricts_day_and_weekday = fields[Field.DAY] != "*" and fields[Field.DOW] != "*"
    for field, word in zip(Field, fields, strict=True):
        # If both the day and the weekday are restricted, cron normally runs when either matches. A step such as "*/2"
        # is the idiom for requiring both, so suggesting a list instead would change the meaning.
        if restricts_day_and_weekday and field in (Field.DAY, Field.DOW):
            continue
        if warning := _step_warning(field, word):
            yield warning

    # The days "1-7" with the weekday "MON" look like "the first Monday", but cron runs when either field matches.
    days = fields[Field.DAY]
    if days in _WEEKS_OF_MONTH and fields[Field.DOW].isalnum():
        weekday = fields[Field.DOW]
        yield (
            f"runs on each of the days {days}, and also on every weekday {weekday}. For that weekday within those "
            f"days, write '*' as the day and '{weekday}#{_WEEKS_OF_MONTH[days]}' as the weekday"
        )


def _step_warning(field: Field, word: str) -> str | None:
    """Warn of a step that is no fixed interval: "*/45" matches the minutes 0 and 45, and not every 45th minute."""
    stepped = re.fullmatch(r"(?P<range>\*|\d+|\w+-\w+)/(?P<step>\d+)", word)
    if stepped is None:
        return None
    step = int(stepped["step"])
    values, unit, period, _ = _CYCLES[field]
    is_uneven = stepped["range"] in ("*", "0") and len(values) % step != 0
    if not is_uneven and step <= len(values):
        return None
    matched = ",".join(map(str, sorted(field.parse(word))))
    interval = "" if field is Field.MONTH else f"schedule='@every {step}{unit[0]}' for a fixed interval, or "
    return (
        f"does not run every {step} {unit}s: {word!r} starts again every {period}, and matches only {unit} "
        f"{matched}. Write {interval}{matched!r} in that field if you mean that"
    )


def zone_of(name: object) -> tzinfo:
    """Return the time zone with this IANA name, or UTC for None."""
    text = str(name).strip()
    if name is None or text.upper() == "UTC":
        return UTC
    try:
        # The zone "localtime" is refused, because it differs between machines.
        if text != "localtime":
            return ZoneInfo(text)
    except KeyError, ValueError, OSError:
        pass
    known = {zone.lower(): zone for zone in available_timezones() - {"localtime"}}
    if not known:
        raise UsageError(f"timezone={name!r:.100} needs the time zone database: run 'pip install tzdata'")
    raise UsageError(f"timezone={name!r:.100} is not a time zone: {_zone_advice(text.lower(), known)}")


def _zone_advice(text: str, known: dict[str, str]) -> str:
    """Return advice for an unknown time zone.

    Similar names are never suggested, because they can be hours apart, as Dubai and Mumbai are.
    """
    if respelled := known.get(text.replace(" ", "_")):
        return f"write {respelled!r}"
    offset = re.fullmatch(r"(?:utc|gmt)?([+-]\d\d?)(?::?00)?", text.replace(" ", ""))
    fixed = known.get(f"etc/gmt{-int(offset[1]):+}") if offset else None
    if fixed:
        return (
            f"write {fixed!r} for that fixed offset (these names invert the sign), or your region's 'Area/City' name "
            "to follow daylight saving time"
        )
    return (
        "use your region's IANA name, in the form 'Area/City'. zoneinfo.available_timezones() lists them; if a valid "
        "name is missing, run 'pip install tzdata'"
    )
