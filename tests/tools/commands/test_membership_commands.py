"""``zmesh revoke``, ``reinstate``, ``revoked`` and ``authority`` against running nodes, each in a home of its own."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.tools.programs import NodeHere, node_here, run_here, run_via_node, soon


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[dict[str, NodeHere]]:
    """``desk``, which has founded the mesh, and ``laptop``."""
    with ExitStack() as stack:
        desk = stack.enter_context(node_here(tmp_path / "desk", "--name", "desk"))
        join = desk.invite()
        laptop = stack.enter_context(node_here(tmp_path / "laptop", "--name", "laptop", "--join", join))
        for node in (desk, laptop):
            node.event("node_joined")
        yield {"desk": desk, "laptop": laptop}


def zmesh(home: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return run_here("zmesh", *arguments, home=home)


def authorities(home: Path) -> str:
    return run_via_node("authority", "list", home=home).stdout.decode()


def test_a_machine_is_revoked_listed_and_reinstated(nodes: dict[str, NodeHere], tmp_path: Path) -> None:
    desk = tmp_path / "desk"
    assert zmesh(desk, "revoked").stdout == b"nobody\n"
    done = zmesh(desk, "revoke", "laptop")
    assert (done.returncode, done.stderr) == (0, b"")
    assert b"laptop is revoked: " in done.stdout
    assert b"to undo this, run 'zmesh reinstate laptop'" in done.stdout
    told = nodes["laptop"].event("incident", kind="revoked")
    assert "laptop was revoked by `zmesh revoke`" in told["reason"]
    (listed,) = [json.loads(line) for line in zmesh(desk, "revoked", "--json").stdout.splitlines()]
    assert (listed["event"], listed["node_id"], listed["by"]) == ("revoked", "laptop", "desk")

    again = zmesh(desk, "revoke", "laptop")
    assert again.returncode == 2
    assert b"laptop is already revoked" in again.stderr
    nodes["desk"].event("incident", kind="revoked", source="laptop")
    assert b"laptop was revoked" in run_via_node("doctor", home=desk).stdout
    assert b"laptop is reinstated" in zmesh(desk, "reinstate", "laptop").stdout
    assert zmesh(desk, "revoked").stdout == b"nobody\n"
    nodes["desk"].event("incident", kind="reinstated", source="laptop")
    nodes["laptop"].event("incident", kind="reinstated", source="laptop")
    for home in (desk, tmp_path / "laptop"):
        assert b"was revoked" not in run_via_node("doctor", home=home).stdout
    zmesh(desk, "revoke", "laptop")
    nodes["desk"].event("incident", kind="revoked", source="laptop", count=2)
    assert b"laptop was revoked" in run_via_node("doctor", home=desk).stdout


@pytest.mark.slow
def test_a_revoked_machine_counts_as_nobody(nodes: dict[str, NodeHere], tmp_path: Path) -> None:
    desk = tmp_path / "desk"
    assert zmesh(desk, "revoke", "laptop").returncode == 0
    nodes["desk"].event("incident", kind="revoked", source="laptop")
    assert nodes["desk"].stop() == (0, "")
    alone = zmesh(desk, "members", "--timeout", "3", "--bootstrap", nodes["laptop"].event("banner")["addresses"][0])
    assert (alone.returncode, b"start 'zmesh-node'" in alone.stderr) == (4, True), "only a revoked machine answers"


@pytest.mark.slow
def test_a_machine_that_was_off_when_it_was_reinstated_comes_back(nodes: dict[str, NodeHere], tmp_path: Path) -> None:
    desk, laptop = tmp_path / "desk", tmp_path / "laptop"
    assert zmesh(desk, "revoke", "laptop").returncode == 0
    nodes["laptop"].event("incident", kind="revoked")
    assert nodes["laptop"].stop() == (0, "")
    refused = zmesh(laptop, "members", "--bootstrap", nodes["desk"].event("banner")["addresses"][0])
    assert (refused.returncode, b"revoked by `zmesh revoke`" in refused.stderr) == (3, True)
    assert zmesh(desk, "reinstate", "laptop").returncode == 0
    with node_here(laptop) as again:
        assert again.event("node_joined")["node"]["node_id"] == "desk"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("home", "arguments", "code", "told"),
    [
        ("desk", "revoke nobody", 2, b"no machine or node named 'nobody' (known: desk, laptop)"),
        ("desk", "revoke desk", 2, b"desk is this machine"),
        ("desk", "reinstate laptop", 2, b"'laptop' is not revoked"),
        ("laptop", "revoke desk", 2, b"this machine is not a CA of the mesh"),
        ("desk", "authority take laptop", 2, b"'laptop' is not a delegated CA"),
        ("laptop", "authority recovery", 2, b"run this on the machine that created the mesh"),
        ("laptop", "authority restore ABCD", 2, b"the recovery code has a typo"),
    ],
)
def test_what_cannot_be_done_is_reported(
    nodes: dict[str, NodeHere], tmp_path: Path, home: str, arguments: str, code: int, told: bytes
) -> None:
    done = zmesh(tmp_path / home, *arguments.split())
    assert (done.returncode, done.stdout) == (code, b"")
    assert told in done.stderr


def test_the_authority_is_shared_listed_and_restored(nodes: dict[str, NodeHere], tmp_path: Path) -> None:
    desk, laptop = tmp_path / "desk", tmp_path / "laptop"
    assert b"laptop is now a delegated CA" in zmesh(desk, "authority", "give", "laptop").stdout
    soon(lambda: re.search(r"laptop +delegated CA", authorities(laptop)), "the share does not arrive")
    listed = zmesh(laptop, "authority", "list").stdout.decode()
    assert re.search(r"desk +root CA", listed)
    assert "offline" not in listed
    assert zmesh(laptop, "invite").stdout.startswith(b"zmesh1.")
    assert b"is no longer a delegated CA" in zmesh(desk, "authority", "take", "laptop").stdout

    code = zmesh(desk, "authority", "recovery").stdout.decode().splitlines()[0]
    nodes["desk"].stop()
    assert b"now has the root CA key" in zmesh(laptop, "authority", "restore", code).stdout
    assert zmesh(laptop, "revoke", "desk").returncode == 0


@pytest.mark.slow
def test_who_has_the_founding_key_is_not_said_to_have_lost_the_authority(
    nodes: dict[str, NodeHere], tmp_path: Path
) -> None:
    desk, laptop = tmp_path / "desk", tmp_path / "laptop"
    assert zmesh(desk, "authority", "give", "laptop").returncode == 0
    code = zmesh(desk, "authority", "recovery").stdout.decode().splitlines()[0]
    assert zmesh(laptop, "authority", "restore", code).returncode == 0
    soon(lambda: re.search(r"laptop +root CA", authorities(desk)), "desk does not hear of it")
    assert b"which cannot be withdrawn" in zmesh(desk, "authority", "take", "laptop").stdout


@pytest.mark.slow
def test_after_the_founding_machine_was_stolen_the_others_move_to_a_new_mesh(
    nodes: dict[str, NodeHere], tmp_path: Path
) -> None:
    """The thief's node keeps running in the old mesh all the while, and has no part in the new one."""
    laptop, vault = tmp_path / "laptop", tmp_path / "vault"
    with node_here(vault, "--name", "vault", "--join", nodes["desk"].type("invite")["join"]) as old:
        old.event("banner")
    nodes["laptop"].stop()

    assert zmesh(laptop, "init", "--mesh", "home2").returncode == 0
    with node_here(laptop, "--mesh", "home2", "--name", "laptop") as founder:
        join = zmesh(laptop, "invite", "--mesh", "home2").stdout.decode().splitlines()[0]
        with node_here(vault, "--mesh", "home2", "--name", "vault", "--join", join):
            founder.event("node_joined")
            listed = zmesh(vault, "members", "--json").stdout.splitlines()  # it takes the mesh joined last
            assert {json.loads(line)["node_id"] for line in listed} == {"laptop", "vault"}
            (laptop / "default").rename(tmp_path / "old-mesh")  # else it would be the one joined last
            assert zmesh(laptop, "members", "--json").stdout.count(b'"event": "member"') == 2
