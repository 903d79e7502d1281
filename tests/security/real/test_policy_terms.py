"""What running nodes do, report and record when a delegation ends."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from tests.security.real.test_audit import entries
from tests.security.real.test_revoked import machines
from tests.security.test_rulings_file import fail
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from tests.tools.programs import run
from zmesh.base.model import now_ms
from zmesh.security import AuditEvent
from zmesh.security.keystore import Keystore
from zmesh.security.policy.signed import sign_policy
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import encode_ruling, signed_part
from zmesh.tools.admin.policy import version_of
from zmesh.tools.commands.doctor import check_policies

EVERYTHING = '[everyone]\nmay.do = "everything"\n'
FIRST = EVERYTHING + "# the first\n"
SECOND = EVERYTHING + "# the second\n"


def keystore_of(mesh, name):
    (path,) = (mesh.home / name).glob("*/mesh.msgpack")
    return Keystore(mesh.home / name, path.parent.name)


def store(keystore, signed):
    rulings = keystore.open_rulings()
    assert rulings.merge([signed], fail)
    rulings.store()


async def command(mesh, name, *words):
    done = await asyncio.to_thread(run, "zmesh", *words, home=mesh.home / name)
    return (done.stdout + done.stderr).decode()


async def until_enforced(node, text):
    async with asyncio.timeout(PATIENCE_S):
        while (status := await node.policy_status()).text != text or status.missing:  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.05)


@in_loop
async def test_a_node_that_keeps_a_former_delegates_policy_is_reported_until_the_root_decides(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["desk"].give_authority("lamp", timeout_s=PATIENCE_S)
        await mesh.stop("lamp")
        # The root CA's dry run will have the same number, and lose against this longer text.
        keystore_of(mesh, "lamp").administration().put_policy(SECOND + "#" * 20, (), 1, is_observed=False)
        await mesh["desk"].take_authority("lamp", timeout_s=0.1)
        await mesh.start("lamp")
        await mesh["desk"].registry.wait_for_nodes(2, PATIENCE_S)
        assert "no access policy, but the policy differs on lamp" in await command(mesh, "desk", "policy", "show")
        assert "!!  the access policy on lamp differs" in await command(mesh, "desk", "doctor")

        status = await mesh["desk"].apply_policy(FIRST, observe=True, timeout_s=0.3)
        assert ([node.number for node in status.nodes], status.missing) == ([1, 1], ["lamp"])
        assert "# the policy differs on lamp" in await command(mesh, "desk", "policy", "show")
        assert (await mesh["desk"].apply_policy(FIRST, timeout_s=PATIENCE_S)).reach.is_complete
        assert await check_policies(mesh["desk"]) == []


@in_loop
async def test_a_delegate_signs_again_the_policy_that_the_root_has_missed(tmp_path):
    async with machines(tmp_path, "desk", "lamp", "vault") as mesh:
        for name in ("lamp", "vault"):
            await mesh["desk"].give_authority(name, timeout_s=PATIENCE_S)
        await mesh["desk"].apply_policy(FIRST, timeout_s=PATIENCE_S)
        await mesh.stop("vault")
        keystore_of(mesh, "vault").administration().put_policy(SECOND, (), now_ms(), is_observed=False)
        await mesh["desk"].take_authority("lamp", timeout_s=PATIENCE_S)
        await mesh.start("vault")
        await until_enforced(mesh["desk"], SECOND)
        assert (await mesh["desk"].policy_status()).by == "vault"


@in_loop
async def test_the_audit_log_and_the_command_say_who_has_signed(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["desk"].give_authority("lamp", timeout_s=PATIENCE_S)
        lamp = keystore_of(mesh, "lamp")
        order = lamp.administration().put_policy(FIRST, (), now_ms(), is_observed=False)
        await until_enforced(mesh["desk"], FIRST)
        # A delegate can write any name into what it signs.
        sign = lamp.authority().sign_ruling
        ruling = replace(lamp.open_rulings().in_force()[0], subject=bytes(10), standing=Standing.REVOKED, by="desk")
        store(lamp, encode_ruling(ruling, *sign(signed_part(ruling))))
        store(lamp, sign_policy(replace(order, number=order.number + 1, text=SECOND.encode(), by="desk"), sign))
        await until_enforced(mesh["desk"], SECOND)
        await mesh.stop("desk")  # which writes the entries for new rulings
        assert [entry.who for entry in entries(tmp_path / "desk", AuditEvent.MEMBER_REVOKED)] == ["lamp"]

        await mesh.start("desk")
        said = await command(mesh, "desk", "authority", "take", "lamp")
        assert f"signed the policy {version_of(SECOND.encode())} again, which was signed on lamp at" in said
        await until(lambda: len(entries(tmp_path / "lamp", AuditEvent.POLICY_APPLIED)) == 3, "the copy is recorded")
    assert [(entry.who, entry.rule) for entry in entries(tmp_path / "lamp", AuditEvent.POLICY_APPLIED)] == [
        ("lamp", "the delegated CA key of lamp"),
        ("lamp", "the delegated CA key of lamp"),
        ("desk", "the root CA key"),
    ]
    assert entries(tmp_path / "lamp", AuditEvent.INVITATION_WITHDRAWN) == []
