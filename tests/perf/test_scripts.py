"""Smoke tests: each benchmark runs at a small scale and loses no messages. Its speed is not checked."""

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

from tests.released.releases import LATEST
from tests.support.real_fixtures import source_of

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import latency
import membership
import three_machines

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 360  # Only a hung script reaches this timeout.


def run(script: str, *arguments: object, preset: str = "patient") -> str:
    """Run a script, check that it succeeds, and return its output."""
    command = [sys.executable, str(ROOT / "perf" / script), *map(str, arguments)]
    environment = {**os.environ, "ZMESH_PRESET": preset, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_readme_lists_every_script_once() -> None:
    readme = (ROOT / "perf/README.md").read_text(encoding="utf-8")
    listed = re.findall(r"\| `(?:python perf/)?(\w+\.py)", readme)
    assert sorted(listed) == sorted(path.name for path in (ROOT / "perf").glob("*.py"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--case", "nonsense"], "no case ends in 'nonsense'; there are: request-reply/1, request-reply/1000"),
        (["--runs", "0"], "0 is below 1"),
        (["--rate", "0"], "0 is below 1"),
        (["--rate", "5", "--case", "nonsense"], "there are: 5/send, 5/agents, 5/topic, 5/1000-topics"),
        (["--serve", "--rate", "5"], "--rate cannot be combined with --serve"),
        (["--scale", "0"], "0 is not a number above 0"),
        (["--json", "/dev/null/rows"], "its directory cannot be made"),
        (["--json", "."], "is a directory; name a file"),
        (["--chart", "chart.png"], "must end in .svg"),
        (["--serve", "--peer", "beta"], "not allowed with"),
        (["--serve", "--runs", "5"], "--runs cannot be combined with --serve"),
        (["--peer", "beta", "--loop", "both"], "choose uvloop or asyncio"),
        (["--peer", "beta", "--case", "nonsense"], "no case ends in 'nonsense'"),
    ],
)
def test_wrong_arguments_are_refused_at_once(arguments: list[str], message: str, capsys: Any) -> None:
    with pytest.raises(SystemExit) as ended:
        sys.exit(latency.main(arguments))
    output = capsys.readouterr()
    assert ended.value.code == 2, output.err
    assert output.out == ""
    assert message in output.err


def test_every_case_option_counts(capsys: Any) -> None:
    cases = ["--case", "steady", "--case", "nonsense", "--case", "silent-death"]
    assert membership.main([*cases, "--nodes", "5", "--runs", "1"]) == 2
    output = capsys.readouterr()
    assert set(re.findall(r"(\S+): median", output.out)) == {"steady", "silent-death"}
    assert "no case ends in 'nonsense'" in output.err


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
    """Return a function that runs a script once, checks that nothing was lost, and returns its JSON rows."""

    def measure(script: str, *arguments: object) -> list[dict[str, Any]]:
        run(script, "--runs", 1, "--json", tmp_path / "rows", *arguments)
        rows: list[dict[str, Any]] = json.loads((tmp_path / "rows").read_text())
        assert all(row["value"] == 0 for row in rows if row["metric"] == "lost")
        return rows

    return measure


def ratios_in(rows: list[dict[str, Any]], metric: str) -> set[str]:
    return {row["variant"] for row in rows if row["metric"] == f"{metric}_ratio" and row["value"] > 0}


@pytest.mark.slow
def test_latency_is_measured_at_a_steady_rate(rows_of: Any) -> None:
    rows = rows_of("latency.py", "--rate", 500, "--case", "send", "--scale", 0.02, "--loop", "asyncio")
    assert ratios_in(rows, "p99_us") == {"unix,asyncio / unix,blocking", "curve,asyncio / curve,blocking"}


@pytest.mark.slow
def test_systems_are_compared_at_several_steady_rates(rows_of: Any, tmp_path: Path) -> None:
    options = ("--case", "topic", "--scale", 0.02, "--rival", "none", "--draw", tmp_path / "plot")
    rows = rows_of("compare.py", "--rate", 100, 500, *options)
    run("compare.py", "--stored", tmp_path / "rows", "--draw", tmp_path / "again")
    assert ">pyzmq (CURVE)<" in (tmp_path / "plot.svg").read_text()
    assert (tmp_path / "again.svg").read_text() == (tmp_path / "plot.svg").read_text()
    assert {row["case"] for row in rows} == {"100/topic", "500/topic"}
    assert ratios_in(rows, "cpu_us_total") == {"curve,zmesh / curve,pyzmq"}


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
@pytest.mark.skipif(not (ROOT / "build/rivals/nats-py").exists(), reason="perf/compare.py has not downloaded nats-py")
def test_cpu_time_of_six_cases_is_compared_with_nats_and_its_server(rows_of: Any) -> None:
    rows = rows_of("compare.py", "--suite", "cpu", "--scale", 0.01)
    assert ratios_in(rows, "cpu_us_total") == {"curve,zmesh / tcp,nats-py"}
    assert len({row["case"] for row in rows if row["metric"] == "cpu_us_server" and row["value"] > 0}) == 6


@pytest.mark.slow
def test_topics_reports_an_event_rate(tmp_path: Path) -> None:
    small = ("--runs", 1, "--scripts", 2, "--events", 100, "--frames", 2, "--retained", 10, "--durable", 20)
    run("topics.py", "--rival", "none", *small, "--json", tmp_path / "values")
    assert json.loads((tmp_path / "values").read_text())["64-byte events per second"]["zmesh"][0] > 0


@pytest.mark.slow
def test_topics_loses_no_events_of_an_ephemeral_machine(tmp_path: Path) -> None:
    run("topics.py", "--ephemeral", "--durable", 200, "--runs", 1, "--json", tmp_path / "values")
    values = json.loads((tmp_path / "values").read_text())
    assert values["confirmed events lost after SIGKILL of their publisher"]["ephemeral node"] == [0]


@pytest.mark.slow
def test_topics_reports_the_costs_of_a_backlog(tmp_path: Path) -> None:
    run("topics.py", "--backlog", 200, "--runs", 1, "--json", tmp_path / "values")
    assert json.loads((tmp_path / "values").read_text())["200 waiting durable events: slowest publish, s"][
        "it is deployed"
    ]


@pytest.mark.slow
def test_clients_runs_scripts_and_both_kinds_of_client(tmp_path: Path) -> None:
    small = ("--runs", 1, "--scripts", 4, "--calls", 10, "--idle-s", 0.1)
    run("clients.py", "--rival", "none", *small, "--json", tmp_path / "values")
    values = json.loads((tmp_path / "values").read_text())
    assert values["4 scripts at once, succeeded"] == {"zmesh": [4]}
    assert set(values["call to another node, us"]) == {"attached", "own node"}


@pytest.mark.slow
def test_throughput_compares_a_policy_with_none(rows_of: Any) -> None:
    assert ratios_in(rows_of("throughput.py", "--case", "policy/64", "--scale", 0.001), "messages_per_second")


@pytest.mark.usefixtures("internet")
def test_relay_is_compared_with_a_direct_route(rows_of: Any) -> None:
    assert ratios_in(rows_of("relay.py", "--case", "its-relay", "--scale", 0.001), "p50_us") == {"relayed / direct"}


@pytest.mark.slow
@pytest.mark.usefixtures("internet")
def test_slow_links_measures_a_long_round_trip(rows_of: Any) -> None:
    assert rows_of("slow_links.py", "--case", "long/64k", "--scale", 0.001)


@pytest.mark.slow
def test_newest_delivers_frames_to_the_fast_subscriber(rows_of: Any) -> None:
    rows = rows_of("newest.py", "--case", "awaits", "--scale", 0.04)
    assert next(row["value"] for row in rows if row["metric"] == "fast_got_percent") > 0


@pytest.mark.slow
def test_latency_compares_three_transports_with_two_baselines(rows_of: Any) -> None:
    assert len(ratios_in(rows_of("latency.py", "--case", "request-reply/1", "--scale", 0.001), "p50_us")) == 6


@pytest.mark.slow
def test_routing_is_compared_with_sending_by_id(rows_of: Any) -> None:
    assert ratios_in(rows_of("routing.py", "--case", "sends/64", "--scale", 0.001), "messages_per_second")


@pytest.mark.slow
def test_request_costs_measures_the_selected_rows(rows_of: Any) -> None:
    rows = rows_of("request_costs.py", "--scale", 0.001, "--loop", "asyncio", "--row", "capability", "--row", "handler")
    assert any(row["metric"] == "times_by_id" and "capability of 8" in row["variant"] for row in rows)


@pytest.mark.slow
def test_cliffs_compares_options_with_a_plain_send(rows_of: Any) -> None:
    rows = rows_of("cliffs.py", "--case", "sends/64", "--scale", 0.001, "--row", "ttl_ms", "--row", "one traced")
    assert min(row["value"] for row in rows if row["metric"] == "times_by_id") > 0


@pytest.mark.slow
def test_cliffs_measures_the_last_release_too(rows_of: Any, tmp_path: Path) -> None:
    release = source_of(LATEST, tmp_path)
    rows = rows_of("cliffs.py", "--case", "sends/64", "--scale", 0.001, "--row", "by id", "--against", release)
    assert min(row["value"] for row in rows if row["metric"] == "times_the_other") > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"),
    [("cost/1", "times_by_id"), ("actor/1", "times_a_function"), ("plain-def/1", "requests_per_second")],
)
def test_functions_reports_the_metric_of_each_case(rows_of: Any, case: str, metric: str) -> None:
    rows = rows_of("functions.py", "--case", case, "--rival", "none", "--scale", 0.001, "--loop", "asyncio")
    assert min(row["value"] for row in rows if row["metric"] == metric) > 0


@pytest.mark.slow
def test_functions_are_measured_over_each_transport(rows_of: Any) -> None:
    rows = rows_of("functions.py", "--case", "async-def/1", "--rival", "none", "--scale", 0.001, "--loop", "asyncio")
    measured = {row["variant"] for row in rows if row["value"] > 0}
    assert measured == {"zmesh,tls,asyncio", "zmesh,curve,asyncio", "zmesh,unix,asyncio"}


@pytest.mark.slow
@pytest.mark.usefixtures("namespaces")
def test_three_machines_report_their_idle_cost_and_each_consistency_level(rows_of: Any) -> None:
    rows = rows_of("three_machines.py", "--scale", 0.02, "--loop", "asyncio")
    idle = {row["case"] for row in rows if row["metric"] == "wakeups_per_second" and row["value"] > 0}
    assert idle == {f"{phase}/idle" for phase in ("fresh", "used-state", "used-lock", "holds-lock")}
    seen = {row["case"] for row in rows if row["metric"] == "seen_p50_us" and row["value"] > 0}
    assert seen == {f"{level}/sync-state" for level in ("eventual", "causal", "quorum", "strong")}


def test_a_value_that_a_watch_skips_counts_as_seen_with_the_next_one() -> None:
    sightings = [(0, 5), (1, 13), (3, 34), (3, 38), (4, 42)]
    assert list(three_machines.delays_until_seen([10, 20, 30, 40], sightings)) == [3, 14, 4, 2]


@pytest.mark.slow
@pytest.mark.usefixtures("namespaces")
def test_survey_measures_each_interface_beside_another_checkout(rows_of: Any) -> None:
    cases = ("--case", "call/dataclass/x1", "--case", "receive/flood", "--case", "pack/model")
    rows = rows_of("survey.py", *cases, "--rival", "none", "--scale", 0.01, "--against", ROOT)
    interfaces = ("node", "async", "blocking", "http", "websocket")
    assert ratios_in(rows, "cpu_us_total") == {"node / library", *(f"{each} / other {each}" for each in interfaces)}


@pytest.mark.slow
def test_streams_are_compared_with_sends(rows_of: Any) -> None:
    rows = rows_of("streams.py", "--case", "stream/64", "--loop", "asyncio", "--scale", 0.01)
    assert ratios_in(rows, "messages_per_second")


@pytest.mark.slow
def test_streams_reports_the_cancellation_latency(rows_of):
    rows = rows_of("streams.py", "--case", "cancel/1", "--loop", "asyncio", "--scale", 0.01)
    assert min(row["value"] for row in rows if row["metric"] == "p50_us") > 0


@pytest.mark.slow
@pytest.mark.parametrize(("case", "metric"), [("paranoid-pirate/1", "p50_us"), ("espresso/64", "messages_per_second")])
def test_patterns_are_compared_with_bare_sockets(rows_of, case, metric):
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
def test_state_reports_the_metric_of_each_case(rows_of, case, metric):
    rows = rows_of("state.py", "--case", case, "--scale", 0.002, "--loop", "uvloop")
    assert {row["metric"]: row["value"] for row in rows}[metric] > 0


@pytest.mark.slow
@pytest.mark.computes
def test_membership_reports_the_failure_detection_time(rows_of: Any) -> None:
    rows = rows_of("membership.py", "--case", "silent-death", "--nodes", 20)
    assert {row["metric"]: row["value"] for row in rows}["max_s"] > 0


@pytest.mark.slow
@pytest.mark.computes
def test_partitions_reports_the_recovery_time() -> None:
    assert "4 members, half: median" in run("partitions.py", "--members", 4, "--seeds", 1)


@pytest.mark.slow
def test_hot_path_profile_runs_to_its_last_row() -> None:
    assert "whole: first send to last handled" in run("profile_hot_path.py", "--batches", 1, "--count", 100)


@pytest.mark.slow
def test_coordinator_compares_requests_by_key_and_by_id(rows_of: Any) -> None:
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
def test_durable_runs_all_cases_without_loss(rows_of: Any) -> None:
    rows = rows_of("durable.py", "--way", "unix", "--scale", 0.001, "--loop", "uvloop")
    values = {(row["case"], row["metric"]): row["value"] for row in rows}
    assert values["delivered/256", "lost"] == values["handled/256", "lost"] == 0
    assert values["delivered/256", "messages_per_second"] > 0
    assert values["one-at-a-time/256", "p99_in_fdatasyncs"] > 0


@pytest.mark.slow
def test_a_short_soak_loses_nothing() -> None:
    # With the preset "patient", a node would wait half a minute for a peer that has exited.
    output = run("durable.py", "--soak", 0.1, preset="lan")
    assert "| lost | 0 |" in output
    assert "| applied twice | 0 |" in output


@pytest.mark.slow
def test_a_queue_over_five_nodes_loses_nothing() -> None:
    """This run may end before any kill. ``tests/messaging/durable/simulated/test_work_queue.py`` covers crashes."""
    output = run("durable.py", "--queue", 250)
    assert "| lost | 0 |" in output
    assert "| applied twice | 0 |" in output


@pytest.mark.slow
def test_a_short_crash_test_of_shared_state_finds_no_violation() -> None:
    """With this seed, the leader is killed after 1.3 s."""
    output = run("state_soak.py", "--seconds", 2, "--seed", 28, preset="lan")
    assert "| SIGKILL of the leader | 1 |" in output
    assert "| strong keys are linearizable | yes" in output


@pytest.mark.slow
def test_many_functions_compares_each_size_with_none(rows_of: Any) -> None:
    rows = rows_of("many_functions.py", "--functions", 10, "--requests", 2)
    assert ratios_in(rows, "loop_cpu_us") == {f"{size} other functions / 0 other functions" for size in (1, 10)}


@pytest.mark.slow
def test_a_revoked_machine_is_gone_everywhere_within_five_seconds() -> None:
    output = run("revocation.py", "--machines", 3, "--rounds", 1)
    maxima = [int(number.replace(",", "")) for number in re.findall(r"max ([\d,]+) ms", output)]
    assert len(maxima) == 2
    assert max(maxima) < 5000


@pytest.mark.slow
@pytest.mark.parametrize("case", ["requests/40", "calls/64"])
def test_gateway_is_compared_with_its_baseline(rows_of: Any, case: str) -> None:
    rows = rows_of("gateway.py", "--clients", 40, "--case", case, "--scale", 0.01, "--loop", "asyncio")
    assert ratios_in(rows, "requests_per_second")


@pytest.mark.slow
@pytest.mark.skipif(not Path("/usr/include/zmq.h").exists(), reason="the C client needs libzmq's headers")
def test_c_client_is_compared_with_another_checkout(rows_of):
    options = "--case", "forward/c", "--scale", 0.01, "--loop", "asyncio"
    assert ratios_in(rows_of("gateway.py", *options, "--before", Path(__file__).parents[2]), "messages_per_second")


@pytest.mark.slow
def test_gateway_delivers_a_topic_despite_stalled_clients(rows_of):
    rows = rows_of("gateway.py", "--clients", 40, "--case", "group/40", "--scale", 0.05, "--loop", "asyncio")
    assert min(row["value"] for row in rows if row["metric"] == "messages_per_second") > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "metric"),
    [
        ("rate", "jobs_per_second"),
        ("job/1", "cpu_us_per_job"),
        ("crowd", "cpu_us_per_job"),
        ("delayed", "cpu_us_per_job"),
        ("keys", "cpu_us_per_job"),
        ("tenfold/gather", "cpu_us_per_step"),
        ("killed/dispatcher", "took_s"),
        ("output", "p99_us"),
        ("copies", "copies_per_link"),
        ("memory/queue", "worker_megabytes"),
        ("memory/stored", "store_megabytes"),
    ],
)
def test_jobs_reports_the_metric_of_each_case(rows_of, case, metric):
    rows = rows_of("jobs.py", "--case", case, "--rival", "none", "--scale", 0.001)
    assert min(row["value"] for row in rows if row["metric"] == metric) > 0


@pytest.mark.slow
def test_jobs_measures_workers_under_every_load(rows_of: Any) -> None:
    """The values are not checked: they exclude an estimate of the idle cost, so a tiny run can give negative ones."""
    rows = rows_of("jobs.py", "--case", "workers", "--rival", "none", "--scale", 0.001)
    cases = {row["case"] for row in rows if row["metric"] == "failed_claims_per_job"}
    assert cases == {"burst/workers", "backlog/workers", "trickle/workers", "limited/workers"}


@pytest.mark.slow
def test_idle_measures_a_node_with_workers(tmp_path: Path) -> None:
    small = ("--workers", 2, "--functions", "plain", "--settle", 0.1, "--seconds", 1.5)
    run("idle.py", *small, "--json", tmp_path / "rows")
    (row,) = json.loads((tmp_path / "rows").read_text())
    assert row["workers"] == 2
    assert row["start_cpu_s"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "cases"),
    [
        (["--runs", 1], {"node", "hello", "connect"}),
        (["--runs", 1, "--directories", 50], {"spent/50", "spent journals/50", "killed/2 again", "stateless"}),
        (["--runs", 1, "--stopped", 20], {"settled", "stranded", "recovered", "outbox/2", "inbox/20"}),
        (["--programs", 10], {"10 programs"}),
        (["--runs", 1, "--agents", 100], {"own/1", "another/10", "moved/100"}),
    ],
    ids=["starts", "directories", "stopped", "programs", "agents"],
)
def test_start_measures_its_cases(arguments: list[object], cases: set[str], tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("ZMESH_LISTEN", "tcp://127.0.0.1:0")
    monkeypatch.setenv("ZMESH_MDNS", "no")
    run("start.py", *arguments, "--json", tmp_path / "results.json", preset="lan")
    assert json.loads((tmp_path / "results.json").read_text()).keys() >= cases
