"""``call_uninterrupted`` does its work at most once, and never in part."""

import threading

import pytest

from tests.patterns.interruptions import at_each_point
from zmesh.base import process
from zmesh.base.process.interruptions import call_uninterrupted


def test_work_has_ended_or_never_begins_when_an_interruption_is_raised():
    runs = []

    def call():
        steps = []
        runs.append(steps)
        call_uninterrupted(lambda: steps.extend([threading.current_thread(), "ended"]))

    lengths = [len(runs[-1]) for _ in at_each_point(call, package=process)]
    assert set(lengths) == {0, 2}
    assert [len(steps) for steps in runs] == [*lengths, 2]
    assert all(threading.main_thread() not in steps for steps in runs)


def test_error_of_the_work_is_raised():
    with pytest.raises(ZeroDivisionError):
        call_uninterrupted(lambda: 1 / 0)
