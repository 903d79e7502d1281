"""A role never means full access: it needs a policy, on every path by which a token or a machine can get one."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

import zmesh
from tests.security.makers import OPEN_POLICY
from tests.security.real.test_inventory import admit
from tests.security.real.test_revoked import machines
from tests.support.real_meshes import PATIENCE_S, in_loop
from tests.tools.programs import run, run_here
from zmesh.tools.commands.doctor import check_roles

INVITE = ("invite", "--address", "tcp://127.0.0.1:7650")
REMEDY = "needs an access policy .* 'zmesh policy apply FILE'"


@pytest.mark.parametrize("words", [("token",), ("token", "--curve"), INVITE, (*INVITE, "--ephemeral")])
def test_commands_refuse_a_role_without_a_policy(tmp_path: Path, words: tuple[str, ...]) -> None:
    assert run_here("zmesh", "init", home=tmp_path).returncode == 0
    refused = run_here("zmesh", *words, "--role", "guest", home=tmp_path)
    assert (refused.returncode, refused.stdout) == (2, b"")
    assert b"the role 'guest' needs an access policy" in refused.stderr
    assert b"zmesh policy apply FILE" in refused.stderr
    for listing in (("tokens",), ("invite", "--list")):
        assert b"guest" not in run_here("zmesh", *listing, home=tmp_path).stdout
    assert run_here("zmesh", *words, home=tmp_path).returncode == 0


@in_loop
async def test_new_roles_need_a_policy_that_is_enforced_or_observed(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk = mesh["desk"]

        async def assert_refused() -> None:
            with pytest.raises(zmesh.UsageError, match=REMEDY):
                desk.invite(roles=["guest"])
            with pytest.raises(zmesh.UsageError, match=REMEDY):
                await desk.set_roles("lamp", ["guest"], timeout_s=PATIENCE_S)

        await assert_refused()
        for is_observed in (True, False):
            await desk.apply_policy(OPEN_POLICY, observe=is_observed, timeout_s=PATIENCE_S)
            desk.invite(roles=["guest"])
            outcome = await desk.set_roles("lamp", ["guest"], timeout_s=PATIENCE_S)
            assert ("may do everything" in outcome.warnings[0]) == is_observed
            made = await asyncio.to_thread(
                run_here, "zmesh", "token", "--role", "guest", "--json", home=tmp_path / "desk"
            )
            assert json.loads(made.stdout)["roles"] == ["guest"]
            await desk.set_roles("lamp", [], timeout_s=PATIENCE_S)
            await desk.apply_policy(b"", observe=is_observed, timeout_s=PATIENCE_S)
            await assert_refused()


@in_loop
async def test_an_invitation_with_a_role_admits_nobody_while_there_is_no_policy(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk") as mesh:
        desk = mesh["desk"]
        await desk.apply_policy(OPEN_POLICY)
        join = desk.invite(roles=["guest"])
        await desk.apply_policy(b"")
        with pytest.raises(zmesh.InvitationError, match="no access policy that restricts it"):
            await admit(join, "phone")
        await admit(desk.invite(ephemeral=True), "runner")
        await desk.apply_policy(OPEN_POLICY, timeout_s=0.1)
        await admit(join, "phone")


@in_loop
async def test_a_machine_keeps_its_roles_without_a_policy_and_is_reported(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk = mesh["desk"]
        await desk.register_agent(1, ["light"], handler=lambda message: b"on")
        await desk.apply_policy(OPEN_POLICY, timeout_s=PATIENCE_S)
        await desk.set_roles("lamp", ["guest", "robot"], timeout_s=PATIENCE_S)
        assert await check_roles(desk) == []

        status = await desk.apply_policy(b"", timeout_s=PATIENCE_S)
        assert "lamp: no policy is enforced, so a machine with the role 'guest' may do everything" in status.warnings
        await mesh.stop("lamp")
        lamp = await mesh.start("lamp")
        await lamp.registry.wait_for_agent(1)
        assert (await (await lamp.register_agent(2)).request(1, b"", timeout_s=PATIENCE_S)).payload == b"on"
        for node in (desk, lamp):
            (finding,) = await check_roles(node)
            assert (finding.is_well, finding.text.endswith("despite their roles: lamp")) == (False, True)
        doctor = await asyncio.to_thread(run, "zmesh", "doctor", home=tmp_path / "desk")
        assert (doctor.returncode != 0, b"despite their roles: lamp" in doctor.stdout) == (True, True)

        for remaining in (["robot"], []):
            await desk.set_roles("lamp", remaining, timeout_s=PATIENCE_S)
        assert await check_roles(desk) == []
