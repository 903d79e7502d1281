"""That ``perf/compare.py`` runs, small and without rivals, and that its page says who was quicker and who lost what."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import _compare_rivals
import _compare_run
from _compare_page import BEGIN, CASES, END, SYSTEMS, page, put_into
from _compare_run import PACKAGES, Records
from _harness import Job

ROOT = Path(__file__).parents[2]
PATIENCE_S = 360  # only a run that hangs takes so long


@pytest.mark.parametrize(
    ("case", "metric"),
    [("one-way/64", "messages_per_second"), ("request-reply/1000", "requests_per_second")],
)
def test_a_case_runs_and_has_its_page(tmp_path: Path, case: str, metric: str) -> None:
    record, written = tmp_path / "record.json", tmp_path / "page.md"
    options = ["--rival", "none", "--case", case, "--runs", "1", "--scale", "0.001"]
    command = [sys.executable, str(ROOT / "perf" / "compare.py"), *options, "--json", str(record)]
    done = subprocess.run([*command, "--write", str(written)], capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = json.loads(record.read_text())["cases"][case]["rows"]
    assert {row["variant"] for row in rows if row["metric"] == metric} >= {
        "plain,zmesh",
        "CURVE,zmesh-tcp",
        "plain,pyzmq",
        "CURVE,pyzmq",
    }
    assert all(row["value"] > 0 for row in rows if row["metric"] == metric)
    assert all(row["value"] == 0 for row in rows if row["metric"] == "lost")
    assert "| **zmesh** |" in written.read_text()


def rows(
    variant: str, value: float, delivered_percent: float = 100, ratio: float | None = None
) -> list[dict[str, Any]]:
    figures = {"messages_per_second": value, "delivered_percent": delivered_percent}
    found = [{"variant": variant, "metric": metric, "value": figure} for metric, figure in figures.items()]
    if ratio:
        metric = "messages_per_second_ratio"
        found.append({"variant": f"plain,zmesh / {variant}", "metric": metric, "value": ratio})
    return [{**row, "minimum": row["value"], "maximum": row["value"], "runs": 3} for row in found]


def report(**cases: list[dict[str, Any]]) -> dict[str, Any]:
    when = {"date": "2026-12-17 18:00", "busy_percent": 4, "command": "python perf/compare.py"}
    named = {"small": "one-way/64", "larger": "one-way/1024"}
    measured = {named[name]: {**when, "rows": found} for name, found in cases.items()}
    return {"machine": "2 cores", "versions": {"zmesh": "0.1.0", "pyzmq": "pyzmq 27.3.0"}, "cases": measured}


def test_the_page_says_who_was_before_zmesh_and_why() -> None:
    first = [*rows("plain,zmesh", 1200), *rows("plain,pyzmq", 1000, ratio=1.2)]
    second = [*rows("plain,zmesh", 400), *rows("plain,pyzmq", 600, ratio=0.66), *rows("TLS,nats-py", 100, ratio=4)]
    written = page(report(small=first, larger=second), None)
    small, larger = written.split("### One way, 1 KiB")
    assert "Before zmesh" not in small
    assert CASES[0].limit not in small
    assert "Before zmesh: pyzmq (plain)." in larger
    assert CASES[1].limit in larger
    assert put_into(f"before\n{BEGIN}old\n{END}after\n", written) == f"before\n{BEGIN}{written}{END}after\n"


def test_the_page_says_what_was_lost() -> None:
    found = [*rows("plain,zmesh", 1200), *rows("plain,pynng", 1000, delivered_percent=75, ratio=1.2)]
    written = page(report(small=found), None)
    assert "| pynng | 1,000 [1,000 - 1,000] | 1.20 |  |  | 25 % |" in written
    assert "| **zmesh** | 1,200 [1,200 - 1,200] |  |  |  | 0 |" in written


def test_the_page_warns_where_others_used_the_machine() -> None:
    measured = report(small=rows("plain,zmesh", 1200))
    assert "say little" not in page(measured, None)
    measured["cases"]["one-way/64"]["busy_percent"] = 60
    assert "**These figures say little: others were using up to 60 %" in page(measured, None)


def test_every_case_has_a_reason_ready() -> None:
    assert [case.name for case in CASES if not case.limit] == []


def test_who_is_compared_can_be_fetched_and_run() -> None:
    fetched = {key: system.package for key, system in SYSTEMS.items() if system.package}
    assert set(fetched) == set(_compare_rivals.LINES)
    assert set(fetched.values()) == set(PACKAGES)


class Told:
    """A channel that keeps what the script would hear."""

    def __init__(self) -> None:
        self.values: dict[str, float | str] = {}

    def tell(self, **values: float | str) -> None:
        self.values |= values


@pytest.mark.parametrize("heard", [3, 5])
def test_what_a_rival_does_not_deliver_is_missing(monkeypatch: pytest.MonkeyPatch, heard: int) -> None:
    monkeypatch.setattr(_compare_rivals, "QUIET_S", 0.05)
    told = Told()
    count = _compare_rivals.Count(told, Job("rival.receive", 5, 64, 2))
    for size in (63, 63, *[64] * heard):
        count.take(size)
    assert told.values == {"warm": 1}
    asyncio.run(count.report())
    assert told.values["received"] == heard


def test_cases_stay_until_the_versions_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {"nats-py": "2"}
    monkeypatch.setattr(_compare_run, "_versions", lambda _packages: versions)
    for case in ("one-way/64", "one-way/1024"):
        records = Records(tmp_path / "record.json")
        records.describe(["nats-py"])
        records.begin(case, "python perf/compare.py")
        records.end(case, [])
    assert [*records.report["cases"]] == ["one-way/64", "one-way/1024"]
    versions = {"nats-py": "3"}
    records.describe(["nats-py"])
    assert records.report["cases"] == {}
