"""The commands that show what happens, asked of a running node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.tools.programs import Program, command, node_here, run_via_node

FAILING = ("--agent", "tests.tools.failing_agent:Failing")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """Of the first of two nodes of this machine."""
    home = tmp_path / "monitored"
    with node_here(home, "--name", "desk", *FAILING) as first, node_here(home, "--name", "desk/2"):
        first.event("node_joined")
        yield home


def test_a_probe_asks_the_node_of_this_machine_and_nobody_else(home: Path, tmp_path: Path) -> None:
    found = json.loads(run_via_node("ready", "--json", home=home).stdout)
    assert (found["node_id"], found["mesh"], found["others"]) == ("desk", "default", 1)
    nobody = run_via_node("ready", home=tmp_path)
    assert (nobody.returncode, b"no node of this mesh is running on this machine" in nobody.stderr) == (4, True)


def test_a_ping_goes_to_a_node_and_back(home: Path) -> None:
    ended = run_via_node("ping", "desk/2", "--count", "2", "--json", home=home)
    answers = [json.loads(line) for line in ended.stdout.splitlines()]
    assert [(each["node_id"], each["took_ms"] > 0) for each in answers] == [("desk/2", True)] * 2
    unknown = run_via_node("ping", "dsek", home=home)
    assert (unknown.returncode, b"did you mean 'desk'?" in unknown.stderr) == (2, True)


def test_a_benchmark_counts_answers_and_failures(home: Path) -> None:
    ended = run_via_node("bench", "echo", "--seconds", "0.2", "--at-once", "5", "--json", home=home)
    found = json.loads(ended.stdout)
    assert (found["per_second"] > 0, found["failed"]) == (True, 0)
    assert found["p50_ms"] <= found["p99_ms"] <= found["slowest_ms"]


def test_a_lost_message_is_listed_with_its_cause(home: Path) -> None:
    assert b"no message was lost" in run_via_node("losses", home=home).stdout
    run_via_node("send", "fail", "this", home=home)
    (loss,) = [json.loads(line) for line in run_via_node("losses", "--json", home=home).stdout.splitlines()]
    assert (loss["cause"], loss["to_agent"], "cannot do this" in loss["detail"]) == ("handler_error", 9, True)
    everywhere = json.loads(run_via_node("losses", "--all", "--json", home=home).stdout)
    assert everywhere["message_id"] == loss["message_id"]


@pytest.mark.parametrize("node", [pytest.param((), marks=pytest.mark.slow), ("desk/2",)], ids=["asked", "another"])
def test_rates_are_printed_each_second(home: Path, node: tuple[str, ...]) -> None:
    rates = json.loads(run_via_node("top", *node, "--count", "1", "--json", home=home).stdout)
    assert (rates["lost/s"], rates["lag ms"] > 0) == (0, True)


@pytest.mark.slow
def test_rates_fit_a_terminal(home: Path) -> None:
    lines = run_via_node("top", "--count", "1", home=home).stdout.splitlines()
    assert (len(lines), max(map(len, lines)) < 80) == (2, True)


def test_a_node_that_nobody_knows_is_wrong_usage(home: Path) -> None:
    for act in ("top", "ping"):
        ended = run_via_node(act, "desk/3", home=home)
        assert (ended.returncode, b"no node 'desk/3' in the mesh" in ended.stderr) == (2, True)


def test_nodes_that_were_there_before_are_not_called_new(home: Path) -> None:
    said = run_via_node("events", "--count", "1", home=home).stdout
    assert b"+ node desk" in said
    assert b" is online, at tcp://" in said


def test_events_are_printed_as_they_come(home: Path) -> None:
    with Program(command("zmesh", "events", "--json"), home=home) as watching:
        watching.expect(lambda event: event["event"] == "node_joined" and event["node"]["node_id"].startswith("desk"))
        watching.signal(2)
        assert watching.wait() == (0, "")


def test_a_report_says_much_and_no_secret(home: Path) -> None:
    report = json.loads(run_via_node("report", home=home).stdout)
    assert {node["node_id"] for node in report["members"]} >= {"desk", "desk/2"}
    assert report["statistics"]["messages_delivered"] >= 0
    assert "zmesh1." not in json.dumps(report), "a join string lets a machine in"
    assert report["config"]["node_id"] == "desk"
    assert not {"join", "strong", "discover"} & report["config"].keys(), "they may have passwords"


def test_a_command_that_joins_by_itself_finds_the_nodes_of_its_machine(home: Path) -> None:
    """That is how a command runs beside programs, whose nodes execute no commands."""
    joining = ("--log-level", "warning")
    run_via_node("send", "fail", "this", home=home)
    assert json.loads(run_via_node("losses", "--json", *joining, home=home).stdout)["cause"] == "handler_error"
    assert "lost/s" in json.loads(run_via_node("top", "--count", "1", "--json", *joining, home=home).stdout)
    ended = json.loads(run_via_node("drain", "--end", "--json", *joining, home=home).stdout)
    assert (ended["node"], ended["nodes"]) == ("desk", ["desk", "desk/2"])


def test_without_a_running_node_there_is_nothing_to_watch(home: Path, tmp_path: Path) -> None:
    lamp = tmp_path / "lamp"
    invitation = json.loads(run_via_node("invite", "--json", home=home).stdout)["join"]
    with node_here(lamp, "--name", "lamp", "--join", invitation) as node:
        node.event("node_joined")
    for name in ("top", "losses"):
        ended = run_via_node(name, home=lamp)
        assert (ended.returncode, b"no node of the mesh is running on this machine" in ended.stderr) == (2, True)
