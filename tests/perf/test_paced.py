"""The pacing, the clock correction and the warnings of ``--rate``. No test depends on the machine's speed."""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
import time
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

from harness import paced
from harness.paced import ArrivalLog, ClockOffset, PacedPair, Timetable
from harness.runner import Contender, Results, benchmark_parser
from harness.usage import cpu_ticks

MS = 1_000_000


async def results_of(numbers: list[int], arrivals_ms: list[int], sent: int, lanes: int = 1) -> Any:
    """Return the results of a run in which message N was due at N milliseconds."""
    log = ArrivalLog(lambda: arrivals_ms.pop(0) * MS)
    run = (await log.begin())["run"]
    log.record(run - 1, 0)  # A straggler of an earlier run does not count.
    for number in numbers:
        log.record(run, number)
    return await log.finish(run, sent, lanes, 0, MS)


def test_latency_counts_from_when_a_message_was_due() -> None:
    results = asyncio.run(results_of(list(range(200)), [200] * 200, sent=200))
    assert results == {"p50_us": 101_000, "p99_us": 199_000, "max_us": 200_000, "lost": 0, "disordered_messages": 0}


@pytest.mark.parametrize(
    ("numbers", "lost", "disordered"),
    [([1, 0, 3, 2], 0, 0), ([2, 1, 0, 3], 0, 1), ([0, 1, 3], 1, 0), ([0, 1, 1, 3], 1, 1)],
)
def test_messages_must_arrive_once_and_in_order_in_each_lane(numbers: list[int], lost: int, disordered: int) -> None:
    results = asyncio.run(results_of(numbers, [9] * 4, sent=4, lanes=2))
    assert (results["lost"], results["disordered_messages"]) == (lost, disordered)


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("has_timerfd", [False, True])
def test_no_message_is_sent_early(monkeypatch: pytest.MonkeyPatch, has_timerfd: bool, is_blocking: bool) -> None:
    if not has_timerfd:
        monkeypatch.setattr(ctypes, "CDLL", lambda _name: object())
    sent_ns = {}

    async def send(_run: int, number: int) -> None:
        sent_ns[number] = time.monotonic_ns()

    report = asyncio.run(paced.pace(send, 0, 1000, 20, is_blocking=is_blocking))
    assert list(sent_ns) == list(range(20))
    assert all(at_ns >= report["timetable"].start_ns + number * MS for number, at_ns in sent_ns.items())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has timerfd")
@pytest.mark.parametrize(("rate", "tick_ns"), [(10, 100 * MS), (10_000, 100_000), (100_000, 100_000)])
def test_the_timer_ticks_at_most_10_000_times_per_second(rate: int, tick_ns: int) -> None:
    descriptor = paced.open_timer(Timetable(time.monotonic_ns() + 1000 * MS, 10**9 // rate))
    assert descriptor is not None
    try:
        assert f"it_interval: (0, {tick_ns})" in Path(f"/proc/self/fdinfo/{descriptor}").read_text()
    finally:
        os.close(descriptor)


def test_a_sender_that_falls_behind_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    delays_ns = []
    real_ns = time.monotonic_ns
    monkeypatch.setattr(time, "monotonic_ns", lambda: real_ns() + sum(delays_ns))

    async def send_slowly(_run: int, _number: int) -> None:
        delays_ns.append(10 * MS)

    assert 0 < asyncio.run(paced.pace(send_slowly, 0, 100_000, 200_000))["sent"] < 3 * paced.MAX_BURST


@pytest.mark.parametrize(("rate", "count"), [(1, 15), (10, 150), (50, 150), (100, 200), (100_000, 200_000)])
def test_a_run_at_a_low_rate_is_stretched_within_a_limit(rate: int, count: int) -> None:
    assert paced.message_count(rate, 2, min_rate=75) == count
    assert paced.message_count(rate, 2, min_rate=0) == 2 * rate


class SkewedPair(PacedPair):
    """Delivers each message after 3 ms of virtual time, to a receiver whose clock is an hour ahead and 0.1% fast."""

    def __init__(self) -> None:
        super().__init__(paced.TRAFFIC["send"])
        self.now_ns = 0
        self.log = ArrivalLog(lambda: 3_600_000 * MS + round(self.now_ns * 1.001))
        self.reply_delays_ms = cycle([40, 1, 7])

    async def send(self, run: int, rate: int, count: int) -> dict[str, Any]:
        timetable = Timetable(self.now_ns, 10**9 // rate)
        for number in range(count):
            self.now_ns = timetable.due_ns(number) + 3 * MS
            self.log.record(run, number)
        return {"timetable": timetable, "sent": count, "cpu_s": 0}

    async def call(self, method: Callable[..., Any], *arguments: object) -> Any:
        self.now_ns += MS
        result = await method(self.log, *arguments)
        self.now_ns += next(self.reply_delays_ms) * MS
        return result

    async def clock_offset(self) -> ClockOffset:
        return await paced.estimate_offset(lambda: self.call(ArrivalLog.now_ns), lambda: self.now_ns)


def test_offset_and_drift_of_the_receivers_clock_are_corrected() -> None:
    (results,) = asyncio.run(SkewedPair().measure([100], 10))
    assert [results["p50_us"], results["max_us"]] == pytest.approx([3000, 3000], abs=5)
    assert results["clock_error_us"] == 1000


def test_busy_and_stolen_time_are_read_from_proc_if_it_exists(tmp_path: Path) -> None:
    stat = tmp_path / "stat"
    missing = cpu_ticks(stat)
    assert missing.busy_percent_since(missing) == missing.stolen_percent_since(missing) == 0
    stat.write_text("cpu  100 100 100 100 100 100 100 100 0 0\n")
    before = cpu_ticks(stat)
    stat.write_text("cpu  120 101 106 160 105 101 102 105 9 9\n")
    assert cpu_ticks(stat).busy_percent_since(before) == 30
    assert cpu_ticks(stat).stolen_percent_since(before) == 5


@pytest.mark.parametrize(
    ("metric", "limit", "warning"),
    [
        ("others_cpu_percent", 15, "the machine was busy: other programs used 16%"),
        ("stolen_cpu_percent", 1, "the virtual machine's host stole 2.0%"),
        ("unsent_messages", 0, "the sender could not keep up"),
        ("disordered_messages", 0, "1 messages arrived twice or out of order"),
    ],
)
def test_one_disturbed_run_causes_a_warning(capsys: Any, metric: str, limit: int, warning: str) -> None:
    values = [0, limit + 1, 0]
    disturbed = Contender("zmesh", "curve", lambda: {metric: values.pop()})
    quiet = Contender("pyzmq", "curve", lambda: {metric: limit})
    Results((), benchmark_parser("").parse_args([])).measure("100/send", [disturbed, quiet])
    assert f"warning (zmesh): {warning}" in capsys.readouterr().out
