"""``zmesh raft recover`` with real files and processes."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack
from pathlib import Path

from tests.security.real.test_audit import entries
from tests.tools.programs import node_here, run_here, run_via_node, soon, start_node
from zmesh.security import AuditEvent


def voters(home: Path) -> list[str]:
    done = run_via_node("raft", "status", "--json", home=home)
    return sorted(voter["node_id"] for voter in json.loads(done.stdout).get("voters", ())) if done.stdout else []


def test_one_command_recovers_the_store_while_the_nodes_run(tmp_path: Path) -> None:
    home = tmp_path / "one"
    with ExitStack() as stack:
        one = stack.enter_context(node_here(home, "--name", "one", "--preset", "lan"))
        one.event("banner")
        join = run_here("zmesh", "invite", "--machines", "2", home=home).stdout.decode().strip()
        with ExitStack() as lost:
            others = [
                lost.enter_context(start_node(tmp_path / name, "--name", name, "--join", join, "--preset", "lan"))
                for name in ("two", "three")
            ]
            assert run_via_node("state", "put", "--strong", "colour", "blue", home=home).returncode == 0
            soon(lambda: voters(home) == ["one", "three", "two"], "there are not three voters")
            refused = run_via_node("raft", "recover", home=home)
            assert (refused.returncode, b"voters is reachable" in refused.stderr) == (2, True)
            for node in others:
                node.signal(signal.SIGKILL)
        one.event("incident", kind="strong_store_absent")

        done = run_via_node("raft", "recover", "--timeout", "60", home=home)
        assert b"lost voters: three, two\nmay be lost: writes after revision" in done.stdout, done.stderr
        assert run_via_node("state", "get", "--strong", "colour", home=home).stdout.strip() == b"blue"
        (entry,) = soon(lambda: entries(home, AuditEvent.STORE_RECOVERED), "it is not in the audit log")
        assert entry.target == "one"

        stack.enter_context(start_node(tmp_path / "two", "--preset", "lan"))
        soon(lambda: list((tmp_path / "two").rglob("strong.sqlite.replaced-1")), "the old voter keeps its file")
        soon(lambda: b"two" in run_via_node("raft", "status", home=home).stdout, "the old voter gets no new replica")
