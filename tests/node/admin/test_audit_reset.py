"""An administrator ends a damaged audit log: the evidence stays, the alarms end, and later damage is found."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.security.real.test_revoked import machines, sees
from tests.support.real_meshes import PATIENCE_S, in_loop, node_of, until
from tests.tools.programs import run_here
from zmesh.base.model import now_ms
from zmesh.errors import ProtocolViolation, Refused, UsageError
from zmesh.security.auditing.reset import read_log_reset, sign_log_reset
from zmesh.security.keystore import Keystore

FIRST = "default/audit/000000000001.jsonl"


def alarms(network) -> list[str]:
    return [each.kind for each in network.problems() if each.kind.startswith("audit")]


def accepted(home: Path) -> list[tuple[str, str]]:
    entries = Keystore(home, "default").audit().entries()
    return [(each.target, each.rule) for each in entries if each.event == "log.accepted"]


@pytest.mark.parametrize("damage", [b"init", b"format"], ids=["an entry", "the first line"])
def test_a_machine_that_is_alone_resets_its_log_and_keeps_the_evidence(tmp_path, damage):
    def audit(*words: str) -> tuple[int, bytes]:
        ended = run_here("zmesh", "audit", *words, home=tmp_path)
        return ended.returncode, ended.stdout + ended.stderr

    run_here("zmesh", "init", home=tmp_path)
    assert b"is intact: only a corrupt log" in audit("accept", "why not")[1]
    (tmp_path / FIRST).write_bytes(evidence := (tmp_path / FIRST).read_bytes().replace(damage, b"edited", 1))
    assert b"'zmesh audit accept'" in audit("verify")[1]
    assert audit("accept", "the disk was bad")[0] == 0
    assert (tmp_path / "default/ended-audit/1/000000000001.jsonl").read_bytes() == evidence
    code, said = audit("verify")
    assert (code, b"the disk was bad" in said) == (0, True)
    assert [reason for _, reason in accepted(tmp_path)] == ["the disk was bad"]
    (tmp_path / FIRST).write_bytes((tmp_path / FIRST).read_bytes().replace(b"was bad", b"was old"))
    assert audit("verify")[0] == 1


def test_a_reset_that_was_changed_is_refused(tmp_path):
    (keystore := Keystore(tmp_path, "default")).found(now_ms())
    claimed = keystore.claim(None, client=True, now_ms=now_ms())
    claimed.release()
    identity = claimed.identity
    proof = sign_log_reset(identity, "lamp", ["ab" * 16], "seen", now_ms()).proof
    assert read_log_reset(proof, identity.mesh_id, identity.authority_public).reset.ended == ("ab" * 16,)
    for wrong in (proof.replace(b"abab", b"cdcd"), proof[:-1], b""):
        with pytest.raises(ProtocolViolation):
            read_log_reset(wrong, identity.mesh_id, identity.authority_public)


@in_loop
async def test_witnesses_accept_a_reset_only_from_an_administrator_and_notice_later_damage(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk, lamp, log = mesh["desk"], mesh["lamp"], tmp_path / "lamp" / FIRST
        await desk.apply_policy(b'[admins]\nnodes = ["desk"]\nmay.administer = true\n')
        assert await node_of(lamp).auditor.integrity.checkpoint() == 1
        await until(lambda: b"log.countersigned" in log.read_bytes(), "the signature is written")
        log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:1]))
        assert await node_of(lamp).auditor.integrity.checkpoint() == 0
        assert (alarms(desk), alarms(lamp)) == (["audit_rewound"], ["audit_changed"])

        with pytest.raises(Refused, match="administer"):
            await lamp.accept_audit_log("by itself")
        ended = [Keystore(tmp_path / "lamp", "default").audit().log_id()]
        own = sign_log_reset(node_of(lamp).home.identity, "lamp", ended, "by itself", now_ms())
        assert "administer" in (await node_of(lamp).auditor.integrity.witness_client.send_reset("desk", own)).detail
        with pytest.raises(UsageError, match="is intact"):
            await desk.accept_audit_log("no need")

        assert (await desk.accept_audit_log("was restored", "lamp")).reached == ("lamp",)
        assert await node_of(lamp).auditor.integrity.checkpoint() == 1
        assert (alarms(desk), alarms(lamp), (await lamp.check_audit_log()).problem) == ([], [], None)
        await mesh.stop("desk")
        assert accepted(tmp_path / "desk") == [("the audit log of lamp", "was restored")]
        await until(lambda: not sees(lamp, "desk"), "it has left")
        await mesh.start("desk")
        await lamp.registry.wait_for_nodes(2, PATIENCE_S)
        assert (await lamp.check_audit_log()).problem is None

        await asyncio.to_thread(shutil.copy, tmp_path / "lamp/default/ended-audit/1" / log.name, log)
        assert "was replaced" in (await lamp.check_audit_log()).problem.text
        assert alarms(lamp) == ["audit_changed"]


@in_loop
async def test_a_witness_that_was_away_is_notified_later_and_keeps_its_signatures_beyond_its_own_log(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk, log = mesh["desk"], tmp_path / "desk" / FIRST
        assert [await node_of(each).auditor.integrity.checkpoint() for each in (mesh["lamp"], desk)] == [1, 1]
        await mesh.stop("lamp")
        await until(lambda: not sees(desk, "lamp"), "it has left")
        with log.open("r+b") as file:  # in place, since the node may be appending
            file.seek(file.read().index(b"node.started"))
            file.write(b"node.stopped")
        await desk.accept_audit_log("an editor")
        await mesh.stop("desk")
        desk, lamp = await mesh.start("desk"), await mesh.start("lamp")
        await desk.registry.wait_for_nodes(2, PATIENCE_S)
        assert await node_of(desk).auditor.integrity.checkpoint() == 1
        assert (alarms(lamp), (await desk.check_audit_log()).problem) == ([], None)
        assert await node_of(desk).auditor.integrity.own_witness.witnessed_logs_of("lamp")


@pytest.mark.slow
@in_loop
async def test_an_alarm_can_be_ended_while_the_witness_that_has_raised_it_is_away(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk, log = mesh["desk"], tmp_path / "desk" / FIRST
        assert await node_of(desk).auditor.integrity.checkpoint() == 1
        await mesh.stop("desk")
        log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:2]))
        desk = await mesh.start("desk")
        await until(lambda: sees(desk, "lamp") and sees(mesh["lamp"], "desk"), "the witness is there")
        assert (await desk.check_audit_log()).problem is not None
        await mesh.stop("lamp")
        await until(lambda: not sees(desk, "lamp"), "it has left")
        assert alarms(desk) == ["audit_changed"]
        await desk.accept_audit_log("restored")
        assert alarms(desk) == []
