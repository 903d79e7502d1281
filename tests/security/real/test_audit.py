"""What nodes write into the audit log, and how they watch over each other's."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

import zmesh
from tests.security.makers import small_disk
from tests.security.real.test_revoked import machines
from tests.support.processes import child
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, until
from tests.tools.programs import run
from zmesh.base.config import Timings
from zmesh.node.admin import auditor
from zmesh.security import AuditEntry, AuditEvent
from zmesh.security.auditing.log import AuditFiles
from zmesh.testing import inspect_node

POLICY = b"""
[hub]
nodes = ["a"]
may.offer = ["map"]
may.do = "everything"
[rest]
nodes = ["b"]
may.publish-to = ["news"]
"""


@pytest.fixture
def _often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auditor, "SUMMARY_INTERVAL_S", 0.05)
    monkeypatch.setattr(auditor, "FIRST_CHECKPOINT_S", 0.1)


def log_of(home: Path) -> AuditFiles:
    (mesh,) = home.glob("[!.]*/mesh.msgpack")
    return AuditFiles(mesh.parent)


def entries(home: Path, event: AuditEvent) -> list[AuditEntry]:
    return [entry for entry in log_of(home).entries() if entry.event is event]


@in_loop
async def test_members_and_maintenance_are_written_with_their_keys(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.set_maintenance(True)
        await a.drain(timeout_s=0.0)
        key = b.info().fingerprint
        await b.leave_network()
        await until(lambda: entries(home, AuditEvent.MEMBER_LEFT), "it is written")
    joined = [entry for entry in entries(home, AuditEvent.MEMBER_JOINED) if entry.who == "b"]
    assert [(entry.node, entry.key, entry.outcome, entry.rule) for entry in joined] == [
        ("a", key, "allowed", "certificate")
    ]
    assert [entry.who for entry in entries(home, AuditEvent.MAINTENANCE_BEGUN)] == ["a"]
    assert [entry.who for entry in entries(home, AuditEvent.NODE_DRAINED)] == ["a"]
    assert [entry.who for entry in entries(home, AuditEvent.NODE_STOPPED)] == ["b", "a"]


@pytest.mark.slow
@in_loop
async def test_a_node_that_falls_silent_and_comes_back(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", preset="local")
        async with child(home, "b", a, tmp_path / "numbers") as b:
            with log_of(home).locked():  # a process that is stopped while it writes would keep the other from writing
                b.signal(signal.SIGSTOP)
                await until(lambda: len(a.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 1, "it is silent")
            await until(lambda: entries(home, AuditEvent.MEMBER_LOST), "it is taken for dead")
            b.signal(signal.SIGCONT)
            await until(lambda: "a" in [each.node for each in entries(home, AuditEvent.MEMBER_RETURNED)], "it is heard")
    assert {entry.who for entry in entries(home, AuditEvent.MEMBER_RETURNED) if entry.node == "a"} == {"b"}


@pytest.mark.usefixtures("_often")
@in_loop
async def test_a_thousand_refused_messages_are_an_entry_or_two(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.register_agent(1, ["map"], lambda message: b"")
        agent = await b.register_agent(2)
        await b.registry.wait_for_agent(1)
        await a.apply_policy(POLICY)
        for _ in range(1000):
            receipt = await agent.send(1, b"secret words")
        await until(lambda: receipt.cause, "it is refused")
        await until(lambda: sum(e.count for e in entries(home, AuditEvent.REQUEST_REFUSED)) >= 1000, "all are counted")
    refused = entries(home, AuditEvent.REQUEST_REFUSED)
    assert len(refused) < 20
    assert {(entry.who, entry.target, entry.outcome) for entry in refused} == {("b", "ask map", "refused")}
    applied = entries(home, AuditEvent.POLICY_APPLIED)
    assert {entry.node for entry in applied} == {"a", "b"}
    assert b"secret words" not in b"".join(path.read_bytes() for path in log_of(home).segments())


@in_loop
async def test_what_was_refused_just_before_a_node_stops_is_written_too(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.register_agent(1, ["map"], lambda message: b"")
        agent = await b.register_agent(2)
        await b.registry.wait_for_agent(1)
        await a.apply_policy(POLICY)
        with pytest.raises(zmesh.Refused):
            await agent.request(1)
        await a.leave_network()
        assert [entry.count for entry in entries(home, AuditEvent.REQUEST_REFUSED)] == [1]


@pytest.mark.usefixtures("_often")
@in_loop
async def test_who_was_admitted_and_revoked(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp", "thief") as mesh:
        await mesh["desk"].revoke("thief")
        home = tmp_path / "lamp"
        await until(lambda: entries(home, AuditEvent.MEMBER_REVOKED), "the other machine writes it too")
        await mesh["desk"].reinstate("thief")
        await until(lambda: entries(home, AuditEvent.MEMBER_REINSTATED), "and this")
        await mesh["desk"].give_authority("lamp")
        await until(lambda: entries(home, AuditEvent.AUTHORITY_GIVEN), "and this")
        await mesh["desk"].take_authority("lamp")
        await until(lambda: entries(home, AuditEvent.AUTHORITY_TAKEN), "and this")
    (revoked,) = entries(home, AuditEvent.MEMBER_REVOKED)
    assert (revoked.who, revoked.target, revoked.node) == ("desk", "thief", "lamp")
    used = entries(tmp_path / "desk", AuditEvent.INVITATION_USED)
    assert [entry.who for entry in used] == ["lamp", "thief"]


@pytest.mark.slow
@in_loop
async def test_a_stranger_is_written_down(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh, Mesh(tmp_path / "other") as strangers:
        a = await mesh.node("a")
        stranger = zmesh.AgentNetwork(config(strangers.home, "x"))
        strangers.nodes.append(stranger)
        refused: list[AuditEntry] = []
        async with asyncio.timeout(PATIENCE_S):
            while not refused:  # a connection that is closed before the node looks at it has no address any more
                with pytest.raises(zmesh.InvitationError):
                    await stranger.join_network(a.info().addresses)
                await until(lambda: entries(home, AuditEvent.CONNECTION_REFUSED), "it is refused")
                refused = [each for each in entries(home, AuditEvent.CONNECTION_REFUSED) if "127.0.0.1" in each.who]
    assert (refused[0].node, refused[0].outcome) == ("a", "refused")


@in_loop
async def test_who_is_refused_at_the_port_for_tls_is_written_down(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", tls=True)
        port = inspect_node(a).tls_ports["a"]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        await reader.read()
        writer.close()
        await until(lambda: entries(home, AuditEvent.CONNECTION_REFUSED), "it is refused")
    (refused,) = entries(home, AuditEvent.CONNECTION_REFUSED)
    assert (refused.node, refused.rule) == ("a", "refused_tls_connection")
    assert "127.0.0.1" in refused.who


@in_loop
async def test_connections_that_are_refused_just_before_a_stop_are_written_down(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", tls=True)
        for _ in range(5):
            reader, writer = await asyncio.open_connection("127.0.0.1", inspect_node(a).tls_ports["a"])
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await reader.read()
            writer.close()
        await until(lambda: a.statistics().refused_connections == 5, "all are refused")
    assert sum(entry.count for entry in entries(home, AuditEvent.CONNECTION_REFUSED)) == 5


# -- countersignatures -------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_often")
@in_loop
async def test_other_machines_countersign_and_notice_a_cut_off_end(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        home = tmp_path / "desk"
        await until(lambda: entries(home, AuditEvent.COUNTERSIGNED), "the other machine signs")
        verdict = await mesh["desk"].check_audit_log()
        assert verdict.problem is None
        assert verdict.signers == ("lamp",)
        assert verdict.asked == ("lamp",)
        await mesh.stop("desk")

        (path,) = log_of(home).segments()
        path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:2]))  # it grows again at once
        there = ("--bootstrap", mesh["lamp"].info().addresses[0], "--timeout", f"{PATIENCE_S:g}")
        done = await asyncio.to_thread(run, "zmesh", "audit", "verify", *there, home=home)  # while no node runs there
        assert (done.returncode, b"lamp has countersigned" in done.stderr) == (1, True), done
        desk = await mesh.start("desk")
        await desk.registry.wait_for_nodes(2)
        verdict = await desk.check_audit_log()
        assert verdict.problem is not None
        assert "lamp has countersigned" in verdict.problem.text
        found = tmp_path / "lamp"
        await until(lambda: entries(found, AuditEvent.REWOUND), "the witness notices by itself")
        assert len(inspect_node(mesh["lamp"]).incidents_of("audit_rewound")) == 1


# -- when nothing can be written ---------------------------------------------------------------------------------------


@pytest.mark.system
@in_loop
@pytest.mark.parametrize("rule", ["refuse", "go on"])
async def test_the_policy_says_whether_work_continues_without_a_log(home: Path, rule: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=Timings(suspect_after_s=20.0, dead_after_s=30.0))  # it refuses after 5 s
        await a.register_agent(1, ["map"], lambda message: b"done")
        agent = await b.register_agent(2)
        await b.registry.wait_for_agent(1)
        text = f'when-audit-fails = "{rule}"\n[everyone]\nmay.do = "everything"\n'
        await a.apply_policy(text.encode(), timeout_s=PATIENCE_S)
        await agent.request(1)
        with small_disk(log_of(home).directory) as fill:
            ballast = fill()
            a.set_maintenance(True)  # an act that has to be written
            await until(lambda: inspect_node(a).incidents_of("audit_failed"), "it is told")
            if rule == "refuse":
                with pytest.raises(zmesh.Refused, match="cannot write its audit log"):
                    await agent.request(1, timeout_s=PATIENCE_S)
            else:
                assert (await agent.request(1)).payload == b"done"
            ballast.unlink()
            await until(lambda: inspect_node(a).incidents_of("audit_restored"), "it is told")
            assert (await agent.request(1)).payload == b"done"
            assert [entry.who for entry in entries(home, AuditEvent.MAINTENANCE_BEGUN)] == ["a"]
