"""The inventory, roles and invitations, and what an administrator is told about machines that were not reached."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmesh
from tests.security.makers import OPEN_POLICY
from tests.security.real.test_revoked import Machines, machines, sees
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.node.control.handshake.enrolment import enrol
from zmesh.security import Outcome, parse_join_string
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore

pytestmark = pytest.mark.slow

POLICY = b"""
[desk]
nodes = ["desk", "lamp"]
may.offer = [">"]
may.ask = [">"]
may.publish = [">"]

[family]
roles = ["family"]
may.ask = ["light"]
may.subscribe = ["news"]
"""


def unreached(outcome: Outcome) -> dict[str, str]:
    return {each.node_id: each.cause for each in outcome.reach.unreached}


async def admit(join: str, name: str) -> None:
    """Admit a machine that never starts."""
    await asyncio.to_thread(enrol, parse_join_string(join), name, NodeKeys.generate(), PATIENCE_S)


async def give_share(mesh: Machines, name: str) -> None:
    """A node announces a new share within seconds, and at once when it starts."""
    assert (await mesh["desk"].give_authority(name, timeout_s=PATIENCE_S)).reach.is_complete
    await mesh.stop(name)
    await mesh.start(name)
    await until(lambda: sees(mesh["desk"], name), "it is back")


@in_loop
async def test_a_decision_names_machines_that_are_off_or_cannot_store_it(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp", "full", "thief") as mesh:
        desk = mesh["desk"]
        await admit(desk.invite(), "boxed")
        obstacle = tmp_path / "full" / "default" / "rulings.lock"
        obstacle.mkdir()

        outcome = await desk.revoke("thief", timeout_s=PATIENCE_S)
        assert outcome.reach.reached == ("desk", "lamp")
        assert unreached(outcome) == {"boxed": "off", "full": "not_stored"}

        obstacle.rmdir()
        await until(lambda: not mesh["full"].problems(), "it has tried again")
        assert (await desk.revoke("boxed", timeout_s=PATIENCE_S)).reach.is_complete


@in_loop
async def test_a_new_role_counts_whatever_certificate_the_machine_shows(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk, lamp = mesh["desk"], mesh["lamp"]
        await desk.apply_policy(POLICY, timeout_s=PATIENCE_S)
        phone = await mesh.start("phone", join=desk.invite(roles=["family"]))
        light = await lamp.register_agent(1, ["light"], handler=lambda message: b"on")
        user = await phone.register_agent(2)
        await phone.registry.wait_for_agent(1)
        assert (await user.request(1, b"", timeout_s=PATIENCE_S)).payload == b"on"

        outcome = await desk.set_roles("phone", ["famly"], timeout_s=PATIENCE_S)
        assert outcome.reach.reached == ("desk", "lamp", "phone")
        assert outcome.warnings == ("the policy grants nothing to the role 'famly'; did you mean 'family'?",)
        with pytest.raises(zmesh.Refused):
            await user.request(light.agent_id, b"", timeout_s=PATIENCE_S)

        await mesh.stop("lamp")
        lamp = await mesh.start("lamp")
        await until(lambda: sees(lamp, "phone"), "it is back")
        assert not lamp.explain_policy("phone may ask light")[1].is_allowed
        await mesh.stop("phone")
        assert unreached(await desk.set_roles("phone", ["family"], timeout_s=PATIENCE_S)) == {"phone": "off"}
        phone = await mesh.start("phone")
        await lamp.register_agent(1, ["light"], handler=lambda message: b"on")
        await phone.registry.wait_for_agent(1)
        assert (await (await phone.register_agent(3)).request(1, b"", timeout_s=PATIENCE_S)).payload == b"on"


@in_loop
async def test_holders_of_the_authority_know_and_end_each_others_admissions(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "server") as mesh:
        await give_share(mesh, "server")
        desk, server = mesh["desk"], mesh["server"]
        await desk.apply_policy(OPEN_POLICY, timeout_s=PATIENCE_S)
        for_five, for_two = server.invite(machines=5, roles=["guest"]), server.invite(machines=2)
        await admit(for_five, "stolen")

        outcome = await desk.revoke("stolen", timeout_s=PATIENCE_S)  # which only the server had heard of
        assert [each.used_by for each in outcome.withdrawn] == [("stolen",)]
        assert (await desk.withdraw_invitation(for_two, timeout_s=PATIENCE_S)).reach.reached == ("server",)
        for join in (for_five, for_two):
            with pytest.raises(zmesh.InvitationError, match="withdrawn"):
                await admit(join, "thief")

        await mesh.stop("server")
        await until(lambda: not sees(desk, "server"), "it has left")
        listing = await desk.inventory()
        assert [each.node_id for each in listing.reach.unreached] == ["server"]
    stored = {each.name: each for each in Keystore(tmp_path / "desk", "default").machines(0)}
    assert (stored["stolen"].is_revoked, stored["stolen"].roles, stored["stolen"].last_contact_ms) == (
        True,
        ("guest",),
        0,
    )
    assert (stored["server"].version, stored["server"].has_authority) == (zmesh.__version__, True)
    assert stored["server"].last_contact_ms > 0


@in_loop
async def test_a_holder_learns_of_an_admission_without_asking(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "server") as mesh:
        await give_share(mesh, "server")
        await admit(mesh["server"].invite(), "boxed")
        desk = Keystore(tmp_path / "desk", "default")
        await until(lambda: desk.machines(0)[0].name == "boxed", "it is told")


@in_loop
async def test_a_listing_asks_another_holder_only_while_that_runs(tmp_path: Path) -> None:
    async def reach() -> tuple[tuple[str, ...], list[tuple[str, str]]]:
        listing = await mesh["desk"].inventory(timeout_s=PATIENCE_S)
        return listing.reach.reached, [(each.node_id, each.cause) for each in listing.reach.unreached]

    async with machines(tmp_path, "desk", "server") as mesh:
        assert await reach() == ((), [])
        await give_share(mesh, "server")
        assert await reach() == (("server",), [])
        await mesh.stop("server")
        await until(lambda: not sees(mesh["desk"], "server"), "it has left")
        assert await reach() == ((), [("server", "off")])
        await mesh.start("server")
        await until(lambda: sees(mesh["desk"], "server"), "it is back")
        assert await reach() == (("server",), [])


@in_loop
async def test_a_member_that_may_not_administer_gets_no_inventory(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await admit(mesh["desk"].invite(), "boxed")
        await mesh["desk"].apply_policy(POLICY, timeout_s=PATIENCE_S)
        listing = await mesh["lamp"].inventory()
        assert [each.name for each in listing.machines] == ["desk", "lamp"]
        assert [each.cause for each in listing.reach.unreached] == ["refused"]
