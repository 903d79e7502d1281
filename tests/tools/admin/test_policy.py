"""``zmesh policy``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.tools.programs import (
    node_here,
    run_here,
    run_via_node,
)
from zmesh.tools.framework.console import ExitCode

POLICY = """\
[hub]
nodes = ["hub"]
may.offer = ["map", "doors"]
may.publish-to = ["control.lights"]

[guests]
roles = ["guest"]
may.ask = ["map"]

examples = ["guests may not ask doors"]
"""


def test_check_counts_what_a_sound_policy_has(tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text(POLICY)
    done = run_here("zmesh", "policy", "check", "--json", home=tmp_path)
    assert done.returncode == 0
    found = json.loads(done.stdout)
    assert (found["grants"], found["parties"], found["examples"]) == (4, 2, 1)


def test_check_names_each_mistake_with_its_table_and_key(tmp_path: Path) -> None:
    (tmp_path / "home.toml").write_text(POLICY.replace("nodes", "node").replace("may.ask", "may.aks"))
    done = run_here("zmesh", "policy", "check", "home.toml", home=tmp_path)
    assert done.returncode == 2
    lines = done.stderr.decode().splitlines()
    assert lines[0].startswith("zmesh: home.toml: hub.node: ")
    assert "home.toml: guests.may.aks: may.aks is unknown; did you mean may.ask?" in lines


def test_check_says_that_there_is_no_file(tmp_path: Path) -> None:
    done = run_here("zmesh", "policy", "check", "gone.toml", home=tmp_path)
    assert (done.returncode, done.stderr) == (2, b"zmesh: cannot read gone.toml: No such file or directory\n")


def explain(home: Path, *words: str) -> list[str]:
    (home / "policy.toml").write_text(POLICY)
    done = run_here("zmesh", "policy", "explain", "--file", "policy.toml", *words, home=home)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode().splitlines()


def test_explain_prints_the_key_that_allows_it(tmp_path: Path) -> None:
    assert explain(tmp_path, "guests", "ask", "map") == ["guests may ask map", "  guests.may.ask: guests may ask map"]


def test_explain_prints_the_line_that_would_allow_it(tmp_path: Path) -> None:
    assert explain(tmp_path, "guests may ask doors") == [
        "guests may not ask doors",
        '  this line would allow it: may.ask = ["doors"] in [guests]',
    ]


def test_explain_says_which_part_of_a_pattern_is_allowed(tmp_path: Path) -> None:
    assert explain(tmp_path, "hub", "publish", "to", "control.>") == [
        "hub may not publish to control.>",
        "  hub.may.publish-to allows some of it: hub may publish to control.lights",
        '  this line would allow it: may.publish-to = ["control.>"] in [hub]',
    ]


# -- in a running mesh -------------------------------------------------------------------------------------------------

HOUSE = """\
[hub]
nodes = ["hub"]
may.do = "everything"

[guests]
roles = ["guest"]
may.publish-to = ["lobby"]
"""


@pytest.fixture
def house(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """Two machines: the hub, with an agent that answers ``echo``, and a guest."""
    hub, guest = tmp_path / "hub", tmp_path / "guest"
    with node_here(hub, "--name", "hub") as first:
        # A role needs a policy, but the tests begin without one.
        apply(hub, HOUSE, "observe")
        invited = run_via_node("invite", "--role", "guest", home=hub)
        with node_here(guest, "--name", "phone", "--join", invited.stdout.decode().strip()) as second:
            first.expect(lambda event: event["event"] == "agent_added" and event["node"]["node_id"] == "phone")
            second.expect(lambda event: event["event"] == "agent_added" and event["node"]["node_id"] == "hub")
            lines_of(hub, "policy", "observe", "--stop")
            yield hub, guest


def apply(home: Path, text: str, verb: str = "apply") -> dict[str, Any]:
    """Not in the directory in which the node was started."""
    desk = home / "desk"
    desk.mkdir(exist_ok=True)
    (desk / "house.toml").write_text(text)
    done = run_via_node("policy", verb, "--json", "house.toml", home=home, cwd=desk)
    assert done.returncode == 0, done.stderr
    status: dict[str, Any] = json.loads(done.stdout)
    return status


def lines_of(home: Path, *arguments: str) -> list[str]:
    done = run_via_node(*arguments, home=home)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode().splitlines()


def test_a_policy_is_in_force_on_all_machines_and_can_be_asked_and_removed(house: tuple[Path, Path]) -> None:
    hub, guest = house
    status = apply(hub, HOUSE)
    assert [node["node_id"] for node in status["nodes"]] == ["hub", "phone"]
    assert lines_of(guest, "policy", "show") == HOUSE.splitlines()
    refused = run_via_node("request", "echo", "hello", home=guest)
    assert refused.returncode == ExitCode.REFUSED
    assert 'does not allow phone to ask echo: it needs the line may.ask = ["echo"]' in refused.stderr.decode()
    assert lines_of(guest, "policy", "explain", "phone", "ask", "echo") == [
        "phone may not ask echo",
        '  this line would allow it: may.ask = ["echo"] in [guests]',
    ]
    assert lines_of(guest, "policy", "explain", "guests", "publish", "to", "lobby")[1].startswith(
        "  guests.may.publish-to: "
    )
    assert lines_of(hub, "policy", "remove") == ["gone on hub, phone"]
    assert lines_of(guest, "request", "echo", "hello") == ["hello"]
    assert lines_of(guest, "policy", "show") == ["there is no access policy, so every node is allowed to do everything"]


def test_observe_refuses_nothing_and_lists_what_would_be_refused(house: tuple[Path, Path]) -> None:
    hub, guest = house
    apply(hub, HOUSE, "observe")
    on_hub = next(row for row in lines_of(guest, "agents") if " hub " in f" {row} ").split()[0]
    assert lines_of(guest, "request", on_hub, "hello") == ["hello"]
    run_via_node("state", "put", "rooms.hall", "dark", home=guest)
    assert lines_of(hub, "policy", "observe") == [
        "would be refused 2 x  phone read rooms.hall",  # the command checks the key's kind, and says what it replaces
        "would be refused 1 x  phone ask echo",
        "would be refused 1 x  phone offer echo",
        "would be refused 1 x  phone write rooms.hall",
    ]
    lines_of(hub, "policy", "remove")


@pytest.mark.slow
def test_a_change_is_compared_observed_promoted_and_undone(house: tuple[Path, Path]) -> None:
    hub, guest = house
    apply(hub, HOUSE)
    changed = HOUSE.replace('may.publish-to = ["lobby"]', 'may.ask = ["echo"]')
    changes = ["guests may no longer publish to lobby", "guests may now ask echo"]
    assert apply(hub, changed, "observe")["changes"] == lines_of(guest, "policy", "diff", "observed") == changes
    assert run_via_node("request", "echo", "hello", home=guest).returncode == ExitCode.REFUSED
    assert "would be allowed 1 x  phone ask echo" in lines_of(hub, "policy", "observe")
    lines_of(hub, "policy", "apply", "--observed")
    assert lines_of(guest, "request", "echo", "hello") == ["hello"]
    present, first = lines_of(guest, "policy", "history")
    assert present.endswith(f"by hub (in force): {'; '.join(changes)}")
    assert lines_of(guest, "policy", "diff", first.split()[0], present.split()[0]) == changes
    assert lines_of(guest, "policy", "show", first.split()[0]) == HOUSE.splitlines()
    assert lines_of(hub, "policy", "undo")[0] == f"version {first.split()[0]} is in force on hub, phone"
    apply(hub, changed, "observe")
    assert lines_of(hub, "policy", "observe", "--stop")[-1] == "the enforced policy is unchanged"
    assert lines_of(guest, "policy", "show") == HOUSE.splitlines()
    assert run_via_node("policy", "apply", "--observed", home=hub).returncode == ExitCode.USAGE


def test_a_machine_without_authority_cannot_put_a_policy_in_force(house: tuple[Path, Path]) -> None:
    _, guest = house
    (guest / "policy.toml").write_text(HOUSE)
    done = run_via_node("policy", "apply", home=guest)
    assert done.returncode == ExitCode.USAGE
    assert "run this on the machine that created the mesh" in done.stderr.decode()


def test_a_policy_cannot_name_a_machine_whose_name_is_free(house: tuple[Path, Path]) -> None:
    hub, _ = house
    (hub / "house.toml").write_text(HOUSE.replace('["hub"]', '["hub", "phon"]'))
    done = run_via_node("policy", "apply", "house.toml", home=hub)
    assert done.returncode == ExitCode.USAGE
    assert "house.toml: hub.nodes: [hub] refers to the machine 'phon', which has never joined; " in done.stderr.decode()
    assert "did you mean 'phone'?" in done.stderr.decode()
