"""The page of ``perf/compare.py`` ranks encrypted and unencrypted systems separately, and reports lost messages."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import compare
from compare import Records
from harness import compare_rivals
from harness.compare_page import BEGIN, CASES, END, SYSTEMS, draw, page, put_into, standings
from harness.launcher import Job
from harness.servers import LIBRARIES


def rows(variant: str, value: float, delivered_percent: float = 100, **ratios: float) -> list[dict[str, Any]]:
    """Return one contender's rows. ``ratios`` maps each zmesh transport to zmesh's ratio to this contender."""
    figures = {"messages_per_second": value, "delivered_percent": delivered_percent}
    found = [{"variant": variant, "metric": metric, "value": figure} for metric, figure in figures.items()]
    for transport, ratio in ratios.items():
        found.append(
            {"variant": f"{transport},zmesh / {variant}", "metric": "messages_per_second_ratio", "value": ratio}
        )
    return [{**row, "minimum": row["value"], "maximum": row["value"], "runs": 3} for row in found]


def report(**cases: list[dict[str, Any]]) -> dict[str, Any]:
    when = {"date": "2026-12-17 18:00", "busy_percent": 4, "command": "python perf/compare.py"}
    named = {"small": "one-way/64", "larger": "one-way/1024"}
    measured = {named[name]: {**when, "rows": found} for name, found in cases.items()}
    return {"machine": "2 cores", "versions": {"zmesh": "0.1.0", "pyzmq": "pyzmq 27.3.0"}, "cases": measured}


def test_page_names_faster_systems_and_the_bottleneck() -> None:
    first = [*rows("unix,zmesh", 1200), *rows("unix,pyzmq", 1000, unix=1.2)]
    second = [*rows("unix,zmesh", 400), *rows("tcp,pyzmq", 600, unix=0.66), *rows("tcp,nats-py", 100, unix=4)]
    written = page(report(small=first, larger=second), None)
    small, larger = written.split("### One way, 1 KiB")
    assert "Faster than zmesh" not in small
    assert CASES[0].bottleneck not in small
    assert "Faster than zmesh: pyzmq (TCP)." in larger
    assert CASES[1].bottleneck in larger
    assert put_into(f"before\n{BEGIN}old\n{END}after\n", written) == f"before\n{BEGIN}{written}{END}after\n"


def test_encrypted_runs_are_compared_only_with_each_other() -> None:
    """Unencrypted zmesh is the fastest here, but the page must omit its ratio to an encrypted system."""
    plain = [*rows("unix,zmesh", 700), *rows("unix,zenoh", 350, unix=2)]
    ours = [*rows("tls,zmesh", 360), *rows("curve,zmesh", 300)]
    found = [*plain, *ours, *rows("tls,zenoh", 400, unix=1.75, tls=0.9, curve=0.75)]
    written = page(report(larger=found), None)
    assert "| encrypted | result | zmesh (TLS) / library | zmesh (CURVE) / library |" in written
    assert "| eclipse-zenoh (TLS) | 400 [400 - 400] | 0.90 [0.90 - 0.90] | 0.75 [0.75 - 0.75] |" in written
    assert "1.75" not in written
    assert "Faster than zmesh: eclipse-zenoh (TLS)." in written
    panels = [[each.transport for each in standings(CASES[1], found, kind)] for kind in ("unencrypted", "encrypted")]
    assert panels == [["unix", "unix"], ["tls", "tls", "curve"]]


def test_chart_has_a_bar_and_a_range_for_each_contender(tmp_path: Path) -> None:
    found = [*rows("unix,zmesh", 1000), *rows("tls,zenoh", 400)]
    found[0] |= {"minimum": 500, "maximum": 2000}
    draw(report(small=found), tmp_path / "chart")
    chart = (tmp_path / "chart.svg").read_text()
    assert ">zmesh (Unix socket)<" in chart.partition(", encrypted:")[0]
    assert ">eclipse-zenoh (TLS)<" in chart.partition(", encrypted:")[2]
    assert re.search(r'width="220" .*\n.*1,000</text>\n<path d="M410 \d+H740"', chart)


def test_page_reports_lost_messages() -> None:
    found = [*rows("unix,zmesh", 1200), *rows("unix,pynng", 1000, delivered_percent=75, unix=1.2)]
    written = page(report(small=found), None)
    assert "| pynng (Unix socket) | 1,000 [1,000 - 1,000] | 1.20 [1.20 - 1.20] | 25 % |" in written
    assert "| **zmesh (Unix socket)** | 1,200 [1,200 - 1,200] |  | 0 |" in written


def test_page_warns_if_the_machine_was_busy() -> None:
    measured = report(small=rows("unix,zmesh", 1200))
    assert "unreliable" not in page(measured, None)
    measured["cases"]["one-way/64"]["busy_percent"] = 60
    assert "**These results are unreliable: other processes used up to 60 %" in page(measured, None)


def test_every_case_explains_its_bottleneck() -> None:
    assert [case.name for case in CASES if not case.bottleneck] == []


def test_every_system_has_an_adapter_and_a_package() -> None:
    fetched = {key: system.package for key, system in SYSTEMS.items() if system.package}
    assert set(fetched) == set(compare_rivals.ADAPTERS)
    assert set(fetched.values()) <= set(LIBRARIES)


class RecordingChannel:
    """A channel that stores reports instead of sending them to the script."""

    def __init__(self) -> None:
        self.values: dict[str, float | str] = {}

    def tell(self, **values: float | str) -> None:
        self.values |= values


@pytest.mark.parametrize("received", [3, 5])
def test_only_delivered_messages_are_counted(monkeypatch: pytest.MonkeyPatch, received: int) -> None:
    monkeypatch.setattr(compare_rivals, "QUIET_S", 0.05)
    channel = RecordingChannel()
    count = compare_rivals.Count(channel, Job("rival.receive", 5, 64, 2))
    for size in (63, 63, *[64] * received):
        count.take(size)
    assert channel.values == {"warm": 1}
    asyncio.run(count.report())
    assert channel.values["received"] == received


def test_cases_stay_until_the_versions_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {"nats-py": "2"}
    monkeypatch.setattr(compare, "installed_versions", lambda _packages: versions)
    monkeypatch.setattr(compare, "_busy_percent", lambda: 0)
    for case in ("one-way/64", "one-way/1024"):
        records = Records(tmp_path / "record.json")
        records.describe(["nats-py"])
        records.begin(case, "python perf/compare.py")
        records.end(case, [])
    assert [*records.report["cases"]] == ["one-way/64", "one-way/1024"]
    versions = {"nats-py": "3"}
    records.describe(["nats-py"])
    assert records.report["cases"] == {}
