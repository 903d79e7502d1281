"""Times as people type them. ``test_audit_commands.py`` has those in the past."""

from datetime import UTC, datetime, timedelta

import pytest

from zmesh import UsageError
from zmesh.tools.framework.times import future_time


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("2090-05-31", "2090-05-31T00:00"),
        ("2090-05-31 9:30", "2090-05-31T09:30"),
        ("2090-05-31 at 12am", "2090-05-31T00:00"),
        ("2090-05-31  12:15 PM", "2090-05-31T12:15"),
        ("2090-05-31 3pm UTC", "2090-05-31T15:00Z"),
        ("2090-05-31T09:30 -0500", "2090-05-31T14:30Z"),
        ("2000-05-31T09:30:01.5+02:00", "2000-05-31T07:30:01.5Z"),
    ],
)
def test_a_date_is_local_unless_it_has_an_offset(text, meant):
    assert future_time(text) == datetime.fromisoformat(meant).astimezone()


@pytest.mark.parametrize("text", ["0:00", "23:59", "9am", "0:00+14:00", "23:59-12:00", "Tomorrow", "in 2h"])
def test_a_time_without_a_date_is_its_next_occurrence(text):
    assert datetime.now(UTC) < future_time(text) <= datetime.now(UTC) + timedelta(hours=25)


@pytest.mark.parametrize("text", ["", "9", "13pm", "25:00", "soon", "31.05.2090", "9:00 CET", "999999w"])
def test_an_unclear_time_is_refused(text):
    with pytest.raises(UsageError, match="is not a time: write 14:30"):
        future_time(text)
