"""The commands about machines say where they have taken effect, in each way in which they can be given."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.security.makers import OPEN_POLICY
from tests.tools.programs import node_here, run_here, run_via_node


@pytest.mark.slow
def test_a_machine_that_is_off_is_named_however_the_command_runs(tmp_path: Path) -> None:
    home = tmp_path / "desk"
    with node_here(home, "--name", "desk") as desk:
        desk.event("banner")
        (tmp_path / "policy.toml").write_bytes(OPEN_POLICY)
        assert run_via_node("policy", "apply", str(tmp_path / "policy.toml"), home=home).returncode == 0
        made = run_via_node("invite", "--machines", "3", "--role", "guest", home=home)
        assert b"grants nothing to the role 'guest'" in made.stderr
        join = made.stdout.decode().strip()
        for name in ("laptop", "server"):
            with node_here(tmp_path / name, "--name", name, "--join", join) as node:
                node.event("node_joined")
        for run in (run_via_node, lambda *words, home: run_here("zmesh", *words, home=home)):
            done = run("role", "laptop", "--none", "--json", home=home)
            assert (done.returncode, b"Not reached: laptop, server" in done.stderr) == (5, True)
            assert [each["node_id"] for each in json.loads(done.stdout)["unreached"]] == ["laptop", "server"]
        answer = desk.type("revoke laptop")
        assert ([each["node_id"] for each in answer["unreached"]], answer["reached"]) == (["server"], ["desk"])
        assert answer["withdrawn"][0]["used_by"] == ["laptop", "server"]
        assert run_via_node("audit", "search", "--all", home=home).returncode == 5

    done = run_here("zmesh", "role", "server", "robot", home=home)
    assert (done.returncode, b"server (no node is running on this machine" in done.stderr) == (5, True)
    rows = [json.loads(line) for line in run_here("zmesh", "machines", "--json", home=home).stdout.splitlines()]
    assert [(row["name"], row["roles"], row["is_revoked"]) for row in rows] == [
        ("desk", [], False),
        ("laptop", [], True),
        ("server", ["robot"], False),
    ]
    assert all(row["version"] and row["last_contact_ms"] and row["expires_ms"] for row in rows)
    listed = run_here("zmesh", "invite", "--list", home=home).stdout.decode()
    assert "withdrawn" in listed
    assert join not in listed + run_here("zmesh", "audit", "export", home=home).stdout.decode()


def test_a_command_that_is_missing_in_the_audit_log_says_what_became_of_it(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    run_here("zmesh", "token", "website", home=tmp_path)
    audit = tmp_path / "default" / "audit"
    audit.rename(tmp_path / "elsewhere")
    audit.touch(0o600)
    done, failed = (run_here("zmesh", "revoke-token", "website", home=tmp_path) for _ in range(2))
    assert (done.returncode, b"'revoke-token' succeeded, but was not recorded in the audit log" in done.stderr) == (
        5,
        True,
    )
    assert (failed.returncode, b"website" in failed.stderr) == (2, True)
