"""The runs of ``throughput.py`` and ``latency.py`` end at their time limit, however many messages are left."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import latency
import throughput
from harness.launcher import UNIX, Job

SCALE = 0.02
LOOPS = ["asyncio"]
CASES = {
    "one-way": throughput.contenders(throughput.ONE_WAY[2], SCALE, LOOPS),
    "fan-out": throughput.contenders(throughput.FAN_OUT, SCALE, LOOPS, 1),
    "one request": latency.one_at_a_time(SCALE, LOOPS),
    "many requests": latency.many_in_flight(SCALE, LOOPS),
}
RUNS = {f"{case}, {each.variant}": each.measure for case in CASES for each in CASES[case] if each.transport == UNIX}


@pytest.mark.parametrize(("duration_s", "batches"), [(0, [7]), (1000, [3, 3, 1]), (1e-12, [3])])
def test_batches_end_at_the_count_or_at_the_time_limit(duration_s: float, batches: list[int]) -> None:
    assert list(Job("", 0, 64, 0, duration_s=duration_s).batches(7, 3)) == batches


@pytest.mark.slow
@pytest.mark.parametrize("measure", RUNS.values(), ids=list(RUNS))
def test_run_ends_at_its_time_limit_and_loses_nothing(measure: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [throughput.__file__])
    monkeypatch.setenv("ZMESH_PRESET", "patient")
    measured = measure.func(*(replace(job, count=10**12) for job in measure.args))
    assert measured.get("lost", 0) == 0
