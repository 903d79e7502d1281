"""The benchmarks run, small, and lose nothing. Their figures are for people to judge."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.released.releases import RELEASES
from tests.support.real_fixtures import source_of

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import latency

ROOT = Path(__file__).parents[2]
PATIENCE_S = 360  # only a run that hangs takes so long


def run(script: str, *arguments: object, preset: str = "patient") -> str:
    """What the script prints."""
    command = [sys.executable, str(ROOT / "perf" / script), *map(str, arguments)]
    environment = {**os.environ, "ZMESH_PRESET": preset, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, env=environment)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--case", "nonsense"], "no case ends in 'nonsense'; there are: request-reply/1, request-reply/1000"),
        (["--runs", "0"], "0 is below 1"),
        (["--scale", "0"], "0 is not a number above 0"),
        (["--json", "/dev/null/rows"], "its directory cannot be made"),
        (["--chart", "chart.png"], "must end in .svg"),
        (["--serve", "--peer", "beta"], "not allowed with"),
        (["--serve", "--runs", "5"], "--runs cannot be combined with --serve"),
        (["--peer", "beta", "--loop", "both"], "choose uvloop or asyncio"),
        (["--peer", "beta", "--case", "nonsense"], "no case ends in 'nonsense'"),
    ],
)
def test_wrong_arguments_are_refused_at_once(arguments: list[str], told: str, capsys: Any) -> None:
    with pytest.raises(SystemExit) as ended:
        sys.exit(latency.main(arguments))
    said = capsys.readouterr()
    assert (ended.value.code, said.out) == (2, "")
    assert told in said.err


@pytest.mark.slow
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


def ratios_in(rows: list[dict[str, Any]], metric: str) -> set[str]:
    return {row["variant"] for row in rows if row["metric"] == f"{metric}_ratio" and row["value"] > 0}


def test_a_script_measures_between_processes_over_tls_and_curve(rows_of: Any) -> None:
    rows = rows_of("ways.py", "--case", "one-way/64", "--scale", 0.01, "--loop", "asyncio")
    assert ratios_in(rows, "messages_per_second") == {"tls,asyncio / curve,asyncio"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"), [("one-way/64", "messages_per_second"), ("request-reply/1000", "requests_per_second")]
)
def test_the_comparison_runs_and_writes_its_page(tmp_path, case, metric):
    record, written = tmp_path / "record.json", tmp_path / "page.md"
    options = ("--rival", "none", "--case", case, "--runs", 1, "--scale", 0.001)
    run("compare.py", *options, "--json", record, "--write", written)
    rows = json.loads(record.read_text())["cases"][case]["rows"]
    assert {ratio.removesuffix("-counted") for ratio in ratios_in(rows, metric)} == {
        "unix,zmesh / unix,pyzmq",
        "unix,zmesh / tcp,pyzmq",
        "tls,zmesh / curve,pyzmq",
        "curve,zmesh / curve,pyzmq",
    }
    assert all(row["value"] == 0 for row in rows if row["metric"] == "lost")
    assert "| **zmesh (TLS)** |" in written.read_text()


@pytest.mark.slow
def test_topics(tmp_path: Path) -> None:
    small = ("--runs", 1, "--scripts", 2, "--events", 100, "--frames", 2)
    run("topics.py", "--rival", "none", *small, "--json", tmp_path / "values")
    assert json.loads((tmp_path / "values").read_text())["64-byte events per second"]["zmesh"][0] > 0


@pytest.mark.slow
def test_clients(tmp_path: Path) -> None:
    small = ("--runs", 1, "--scripts", 4, "--calls", 10, "--idle-s", 0.1)
    run("clients.py", "--rival", "none", *small, "--json", tmp_path / "values")
    values = json.loads((tmp_path / "values").read_text())
    assert values["4 scripts at once, succeeded"] == {"zmesh": [4]}
    assert set(values["call to another node, us"]) == {"attached", "own node"}


@pytest.mark.slow
def test_throughput(rows_of: Any) -> None:
    assert ratios_in(rows_of("throughput.py", "--case", "policy/64", "--scale", 0.001), "messages_per_second")


@pytest.mark.usefixtures("internet")
def test_relay(rows_of: Any) -> None:
    assert ratios_in(rows_of("relay.py", "--case", "its-relay", "--scale", 0.001), "p50_us") == {"relayed / direct"}


@pytest.mark.slow
@pytest.mark.usefixtures("internet")
def test_slow_links(rows_of: Any) -> None:
    assert rows_of("slow_links.py", "--case", "long/64k", "--scale", 0.001)


@pytest.mark.slow
def test_camera(rows_of: Any) -> None:
    rows = rows_of("newest.py", "--case", "awaits", "--scale", 0.04)
    assert next(row["value"] for row in rows if row["metric"] == "fast_got_percent") > 0


@pytest.mark.slow
def test_latency(rows_of: Any) -> None:
    assert len(ratios_in(rows_of("latency.py", "--case", "request-reply/1", "--scale", 0.001), "p50_us")) == 6


@pytest.mark.slow
def test_routing(rows_of: Any) -> None:
    assert ratios_in(rows_of("routing.py", "--case", "sends/64", "--scale", 0.001), "messages_per_second")


@pytest.mark.slow
def test_request_costs(rows_of: Any) -> None:
    rows = rows_of("request_costs.py", "--scale", 0.001, "--loop", "asyncio", "--row", "capability", "--row", "handler")
    assert any(row["metric"] == "times_by_id" and "capability of 8" in row["variant"] for row in rows)


@pytest.mark.slow
def test_cliffs(rows_of: Any) -> None:
    rows = rows_of("cliffs.py", "--case", "sends/64", "--scale", 0.001, "--row", "ttl_ms", "--row", "one traced")
    assert min(row["value"] for row in rows if row["metric"] == "times_by_id") > 0


@pytest.mark.slow
def test_cliffs_measures_the_last_release_too(rows_of: Any, tmp_path: Path) -> None:
    release = source_of(RELEASES[-1].name, tmp_path)
    rows = rows_of("cliffs.py", "--case", "sends/64", "--scale", 0.001, "--row", "by id", "--against", release)
    assert min(row["value"] for row in rows if row["metric"] == "times_the_other") > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"),
    [("cost/1", "times_by_id"), ("actor/1", "times_a_function"), ("plain-def/1", "requests_per_second")],
)
def test_typed_functions(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("functions.py", "--case", case, "--rival", "none", "--scale", 0.001, "--loop", "asyncio")
    assert min(row["value"] for row in rows if row["metric"] == metric) > 0


@pytest.mark.slow
def test_streams(rows_of: Any) -> None:
    rows = rows_of("streams.py", "--case", "stream/64", "--loop", "asyncio", "--scale", 0.01)
    assert ratios_in(rows, "messages_per_second")


@pytest.mark.slow
def test_cancelling(rows_of):
    rows = rows_of("streams.py", "--case", "cancel/1", "--loop", "asyncio", "--scale", 0.01)
    assert min(row["value"] for row in rows if row["metric"] == "p50_us") > 0


@pytest.mark.slow
@pytest.mark.parametrize(("case", "metric"), [("paranoid-pirate/1", "p50_us"), ("espresso/64", "messages_per_second")])
def test_patterns(rows_of, case, metric):
    assert ratios_in(rows_of("patterns.py", "--case", case, "--scale", 0.01), metric) == {"pattern / bare"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"),
    [
        ("strong-reads/64", "times_the_writes"),
        ("leader-killed", "max_s"),
        ("change", "p99_us"),
        ("apart", "kib_exchanged"),
    ],
)
def test_state(rows_of, case, metric):
    rows = rows_of("state.py", "--case", case, "--scale", 0.002, "--loop", "uvloop")
    assert {row["metric"]: row["value"] for row in rows}[metric] > 0


@pytest.mark.slow
@pytest.mark.computes
def test_membership(rows_of: Any) -> None:
    rows = rows_of("membership.py", "--case", "silent-death", "--nodes", 20)
    assert {row["metric"]: row["value"] for row in rows}["max_s"] > 0


@pytest.mark.slow
@pytest.mark.computes
def test_partitions() -> None:
    assert "4 members, half: median" in run("partitions.py", "--members", 4, "--seeds", 1)


@pytest.mark.slow
def test_the_profile_of_a_message() -> None:
    assert "whole: first send to last handled" in run("profile_hot_path.py", "--batches", 1, "--count", 100)


@pytest.mark.slow
def test_coordinator(rows_of: Any) -> None:
    rows = rows_of("coordinator.py", "--case", "keyed-lookup", "--scale", 0.005, "--loop", "asyncio")
    assert {row["metric"]: row["value"] for row in rows}["times_by_id"] > 0


@pytest.mark.slow
@pytest.mark.computes
def test_broadcasts_reach_every_node(rows_of: Any) -> None:
    rows = rows_of("broadcast.py", "--nodes", 60, "--scale", 0.2)
    values = {(row["case"], row["metric"]): row["value"] for row in rows}
    assert values["steady/60", "delivered_percent"] == values["crash/60", "delivered_percent"] == 100.0
    assert values["steady/60", "extra_copies_per_node"] == 0.0
    assert values["steady/60", "lost"] == values["crash/60", "lost"] == 0.0


@pytest.mark.slow
def test_durable_messages(rows_of: Any) -> None:
    rows = rows_of("durable.py", "--way", "unix", "--scale", 0.001, "--loop", "uvloop")
    values = {(row["case"], row["metric"]): row["value"] for row in rows}
    assert values["delivered/256", "lost"] == values["handled/256", "lost"] == 0
    assert values["delivered/256", "messages_per_second"] > 0
    assert values["one-at-a-time/256", "p99_in_fdatasyncs"] > 0


@pytest.mark.slow
def test_a_short_soak_loses_nothing() -> None:
    said = run("durable.py", "--soak", 0.1, preset="lan")  # a patient node waits half a minute for one that has ended
    assert "| lost | 0 |" in said
    assert "| doubled | 0 |" in said


@pytest.mark.slow
def test_a_queue_over_five_nodes_loses_nothing() -> None:
    """The storms of ``tests/messaging/durable/simulated/test_work_queue.py`` kill nodes, too."""
    said = run("durable.py", "--queue", 250)
    assert "| lost | 0 |" in said
    assert "| doubled | 0 |" in said


@pytest.mark.slow
def test_a_revoked_machine_is_gone_everywhere_within_five_seconds() -> None:
    said = run("revocation.py", "--machines", 3, "--rounds", 1)
    most = [int(number.replace(",", "")) for number in re.findall(r"most ([\d,]+) ms", said)]
    assert len(most) == 2
    assert max(most) < 5000


@pytest.mark.slow
@pytest.mark.parametrize("case", ["requests/40", "calls/64"])
def test_gateway(rows_of: Any, case: str) -> None:
    rows = rows_of("gateway.py", "--clients", 40, "--case", case, "--scale", 0.01, "--loop", "asyncio")
    assert ratios_in(rows, "requests_per_second")


@pytest.mark.slow
def test_a_group_at_the_gateway(rows_of):
    rows = rows_of("gateway.py", "--clients", 40, "--case", "group/40", "--scale", 0.05, "--loop", "asyncio")
    assert min(row["value"] for row in rows if row["metric"] == "messages_per_second") > 0


@pytest.mark.slow
def test_whole_nodes(rows_of: Any) -> None:
    rows = rows_of("whole_nodes.py", "--case", "thousand", "--nodes", 4)
    assert {row["metric"]: row["value"] for row in rows}["healthy_removed"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"),
    [
        ("rate", "jobs_per_second"),
        ("crowd", "cpu_us_per_job"),
        ("delayed", "cpu_us_per_job"),
        ("keys", "cpu_us_per_job"),
        ("tenfold/gather", "cpu_us_per_step"),
        ("killed/dispatcher", "took_s"),
        ("output", "p99_us"),
    ],
)
def test_jobs(rows_of, case, metric):
    rows = rows_of("jobs.py", "--case", case, "--rival", "none", "--scale", 0.001)
    assert min(row["value"] for row in rows if row["metric"] == metric) > 0


@pytest.mark.slow
def test_idle(tmp_path: Path) -> None:
    run(
        "idle.py",
        "--workers",
        2,
        "--functions",
        "plain",
        "--settle",
        0.1,
        "--seconds",
        1.5,
        "--json",
        tmp_path / "rows",
    )
    (row,) = json.loads((tmp_path / "rows").read_text())
    assert row["workers"] == 2
    assert row["start_cpu_s"] > 0
