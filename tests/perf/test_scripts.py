"""The benchmarks run, small, and lose nothing. Their figures are for people to judge."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
PATIENCE_S = 360  # only a run that hangs takes so long


def run(script: str, *arguments: object) -> str:
    """What the script prints."""
    command = [sys.executable, str(ROOT / "perf" / script), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--case", "nonsense"], "no case ends in 'nonsense'; there are: request-reply/1, request-reply/1000"),
        (["--runs", "0"], "0 is below 1"),
        (["--scale", "0"], "0 is not a number above 0"),
        (["--json", "/nowhere/at/all"], "its directory cannot be made"),
    ],
)
def test_wrong_arguments_are_refused_at_once(arguments: list[str], told: str) -> None:
    command = [sys.executable, str(ROOT / "perf/latency.py"), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stdout) == (2, "")
    assert told in done.stderr


def test_ctrl_c_ends_a_script_without_a_traceback() -> None:
    command = [sys.executable, "-u", str(ROOT / "perf/simulator.py"), "--runs", "1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as script:
        assert script.stdout is not None
        assert script.stderr is not None
        while not script.stdout.readline().startswith("engine/5"):  # the next case takes minutes
            assert script.poll() is None
        script.send_signal(signal.SIGINT)
        assert script.stderr.read() == ""
    assert script.returncode == 128 + signal.SIGINT


@pytest.fixture
def rows_of(tmp_path: Path) -> Any:
    """Runs a script once and returns its rows."""

    def measure(script: str, *arguments: object) -> list[dict[str, Any]]:
        run(script, "--runs", 1, "--json", tmp_path / "rows", *arguments)
        rows: list[dict[str, Any]] = json.loads((tmp_path / "rows").read_text())
        assert all(row["value"] == 0 for row in rows if row["metric"] == "lost")
        return rows

    return measure


@pytest.mark.parametrize(("case", "metric"), [("stream/64", "messages_per_second"), ("cancel/1", "p50_us")])
def test_streams(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("streams.py", "--case", case, "--loop", "asyncio", "--scale", 0.01)
    values = [row["value"] for row in rows if row["metric"] == metric]
    assert values
    assert min(values) > 0


@pytest.mark.parametrize(("case", "metric"), [("paranoid-pirate/1", "p50_us"), ("espresso/64", "messages_per_second")])
def test_patterns(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("patterns.py", "--case", case, "--scale", 0.01)
    assert {row["system"] for row in rows if row["metric"] == metric and row["value"] > 0} == {"zmesh", "pyzmq"}


@pytest.mark.parametrize(
    ("case", "metric"),
    [
        ("strong-reads/64", "times_the_writes"),
        ("leader-killed", "max_s"),
        ("change", "p99_us"),
        ("apart", "kib_exchanged"),
    ],
)
def test_state(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("state.py", "--case", case, "--scale", 0.002, "--loop", "uvloop")
    assert {row["metric"]: row["value"] for row in rows}[metric] > 0


def test_coordinator(rows_of: Any) -> None:
    rows = rows_of("coordinator.py", "--case", "keyed-lookup", "--scale", 0.02, "--loop", "asyncio")
    assert {row["metric"]: row["value"] for row in rows}["times_by_id"] > 0


def test_broadcasts_reach_every_node(rows_of: Any) -> None:
    rows = rows_of("broadcast.py", "--nodes", 60, "--scale", 0.2)
    values = {(row["case"], row["metric"]): row["value"] for row in rows}
    assert values["steady/60", "delivered_percent"] == values["crash/60", "delivered_percent"] == 100.0
    assert values["steady/60", "extra_copies_per_node"] == 0.0
    assert values["steady/60", "lost"] == values["crash/60", "lost"] == 0.0


def test_durable_messages(rows_of: Any) -> None:
    rows = rows_of("durable.py", "--scale", 0.001, "--loop", "uvloop")
    values = {(row["case"], row["metric"]): row["value"] for row in rows}
    assert values["delivered/256", "lost"] == values["handled/256", "lost"] == 0
    assert values["delivered/256", "messages_per_second"] > 0
    assert values["one-at-a-time/256", "p99_in_fdatasyncs"] > 0


def test_a_short_soak_loses_nothing() -> None:
    said = run("durable.py", "--soak", 0.1)
    assert "| lost | 0 |" in said
    assert "| doubled | 0 |" in said


def test_a_queue_over_five_nodes_loses_nothing() -> None:
    """The storms of ``tests/testing/test_durable_shared.py`` kill nodes, too."""
    said = run("durable.py", "--queue", 250)
    assert "| lost | 0 |" in said
    assert "| doubled | 0 |" in said


def test_a_revoked_machine_is_gone_everywhere_within_five_seconds() -> None:
    said = run("revocation.py", "--machines", 4, "--rounds", 2)
    most = [int(number.replace(",", "")) for number in re.findall(r"most ([\d,]+) ms", said)]
    assert len(most) == 2
    assert max(most) < 5000


@pytest.mark.parametrize(
    ("case", "metric"), [("requests/40", "requests_per_second"), ("group/40", "messages_per_second")]
)
def test_gateway(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("gateway.py", "--clients", 40, "--case", case, "--scale", 0.05, "--loop", "asyncio")
    assert min(row["value"] for row in rows if row["metric"] == metric) > 0
