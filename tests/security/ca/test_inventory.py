"""The inventory on the disk, and the rulings about roles and invitations."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.security.makers import put_open_policy
from zmesh.errors import InvitationError, KeystoreError, ProtocolViolation, UsageError
from zmesh.security import parse_join_string
from zmesh.security.ca.enrolment import make_request, open_answer
from zmesh.security.ca.inventory import is_withdrawn
from zmesh.security.crypto.certificates import Verifier
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.security.policy.enforcer import certified_roles

NOW = 1_700_000_000_000
HOUR = 3_600_000


def founder(home: Path) -> Keystore:
    desk = Keystore(home / "desk", "lab")
    desk.found(NOW)
    desk.claim("desk", client=False, now_ms=NOW).release()
    return desk


def invite(host: Keystore, machines: int = 1, roles: tuple[str, ...] = ()) -> str:
    return host.authority().create_invitation(NOW, HOUR, ["tcp://10.0.0.5:7650"], machines=machines, roles=roles)


def join(home: Path, host: Keystore, string: str, name: str) -> Keystore:
    """Enrol as a node does it."""
    invitation, keys, authority = parse_join_string(string), NodeKeys.generate(), host.authority()
    answer = authority.enrol(
        make_request(invitation, name, keys),
        NOW,
        is_withdrawn=lambda label: is_withdrawn(label, authority.inventory_records(), host.rulings()),
    )
    machine = Keystore(home / name, "lab")
    machine.save_enrolled(replace(open_answer(invitation, keys, answer, NOW), rulings=host.rulings().data()))
    return machine


def tell(source: Keystore, target: Keystore) -> None:
    rulings = target.rulings()
    rulings.merge(source.rulings().data(), pytest.fail)
    rulings.store()


def certificate_of(machine: Keystore) -> dict[str, bytes]:
    return dict(machine.inventory().own)


def with_share(home: Path, desk: Keystore) -> Keystore:
    vault = join(home, desk, invite(desk), "vault")
    desk.administration().give_authority("vault", certificate_of(desk) | certificate_of(vault), NOW)
    tell(desk, vault)
    vault.claim("vault", client=False, now_ms=NOW).release()
    return vault


def roles_at(judge: Keystore, machine: Keystore) -> tuple[str, ...]:
    """The roles of one of the machine's commands, whose certificate the machine signs itself."""
    claimed = machine.claim(None, client=True, now_ms=NOW)
    claimed.release()
    identity = claimed.identity
    verifier = Verifier(identity.mesh_id, identity.authority_public)
    return certified_roles(verifier, lambda: NOW, judge.rulings().role_changes)(identity.node_id, identity.certificate)


@pytest.mark.parametrize("is_old_home", [False, True])
def test_revoking_a_machine_withdraws_the_invitation_that_it_knew(tmp_path: Path, is_old_home: bool) -> None:
    desk = founder(tmp_path)
    for_five, unused = invite(desk, 5), invite(desk, 5)
    for name in ("laptop", "lamp"):  # the ledger remembers only the last one
        join(tmp_path, desk, for_five, name)
    if is_old_home:
        (tmp_path / "desk" / "lab" / "inventory.msgpack").unlink()
    assert [each.name for each in desk.machines(NOW)] == ["desk", "lamp", "laptop"]

    (withdrawn,) = desk.administration().revoke("laptop", {}, NOW).withdrawn
    assert (withdrawn.left, withdrawn.has_unknown_users) == (3, is_old_home)
    desk.administration().reinstate("laptop", NOW)
    with pytest.raises(InvitationError, match="withdrawn"):
        join(tmp_path, desk, for_five, "thief")
    join(tmp_path, desk, unused, "phone")
    assert parse_join_string(for_five).secret not in (tmp_path / "desk" / "lab" / "inventory.msgpack").read_bytes()


def test_a_holder_refuses_the_invitation_of_a_machine_that_another_has_revoked(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    vault = with_share(tmp_path, desk)
    for_five = invite(vault, 5)
    laptop = join(tmp_path, vault, for_five, "laptop")
    outcome = desk.administration().revoke("laptop", certificate_of(laptop), NOW)
    assert (outcome.withdrawn, outcome.warnings) == ((), ())
    tell(desk, vault)
    with pytest.raises(InvitationError, match="withdrawn"):
        join(tmp_path, vault, for_five, "thief")


def test_a_decision_that_cannot_be_stored_is_not_made(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    join(tmp_path, desk, invite(desk), "laptop")
    (obstacle := tmp_path / "desk" / "lab" / "rulings.lock").mkdir()
    with pytest.raises(KeystoreError, match="the change was not made"):
        desk.administration().revoke("laptop", {}, NOW)
    obstacle.rmdir()
    assert desk.administration().revoke("laptop", {}, NOW).rulings[0].name == "laptop"


def test_the_later_change_of_roles_counts_on_both_sides_of_a_partition(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    put_open_policy(desk)
    vault, phone = with_share(tmp_path, desk), join(tmp_path, desk, invite(desk, roles=("family",)), "phone")
    for role in ("one", "two"):
        desk.administration().set_roles("phone", [role], {}, NOW)
    vault.administration().set_roles("phone", ["guest"], certificate_of(phone), NOW + HOUR)
    tell(desk, vault)
    tell(vault, desk)
    assert roles_at(desk, phone) == roles_at(vault, phone) == ("guest",)
    desk.administration().take_authority("vault", {}, NOW + HOUR)
    assert roles_at(desk, phone) == ("guest",), "the root CA key has signed it again"
    assert roles_at(desk, vault) == (), "its certificate still names the authority"


def test_a_share_cannot_change_the_roles_of_a_holder(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    vault = with_share(tmp_path, desk)
    with pytest.raises(UsageError, match="needs the root CA key"):
        vault.administration().set_roles("desk", ["guest"], certificate_of(desk), NOW)
    (tmp_path / "vault" / "lab" / "rulings.msgpack").unlink()  # so it forgets that desk is a holder
    changed = Keystore(tmp_path / "vault", "lab")
    rulings = changed.rulings()
    rulings.merge([each.data for each in desk.rulings().signed() if each.ruling.name == "vault"], pytest.fail)
    rulings.store()
    put_open_policy(changed)
    changed.administration().set_roles("desk", ["guest"], certificate_of(desk), NOW)
    tell(changed, desk)
    assert roles_at(desk, desk) == ()
    desk.administration().take_authority("vault", {}, NOW)
    assert roles_at(desk, desk) == ()


def test_only_a_holder_of_the_authority_adds_to_the_inventory(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    vault = with_share(tmp_path, desk)
    join(tmp_path, vault, invite(vault), "boxed")
    page, _ = vault.inventory().page(vault.authority(), 0, NOW)
    with pytest.raises(ProtocolViolation):
        desk.inventory().add_pages([page.replace(b"boxed", b"foxed")], NOW)
    desk.inventory().add_pages([page], NOW)
    assert (desk.machines(NOW)[0].name, desk.machines(NOW)[0].certified_by) == ("boxed", "vault")
    desk.administration().take_authority("vault", {}, NOW)
    assert desk.machines(NOW)[0].is_revoked
    assert [each.is_withdrawn for each in desk.inventory().listing(NOW).invitations if each.by == "vault"] == [True]
    with pytest.raises(ProtocolViolation):
        desk.inventory().add_pages([page], NOW)


def test_a_long_inventory_comes_whole_in_pages(tmp_path: Path) -> None:
    desk = founder(tmp_path)
    lamp = join(tmp_path, desk, invite(desk), "lamp")
    for number in range(12):
        keys, roles = NodeKeys.generate(), [f"{role:064}" for role in range(15)]
        desk.authority().give_share(f"m{number}", keys.curve_public, keys.signing_public, NOW, roles)
    one, first = desk.inventory().page(desk.authority(), 0, NOW)
    other, end = desk.inventory().page(desk.authority(), first, NOW)
    lamp.inventory().add_pages([one, other], NOW)
    assert (first > 0, end, len(lamp.machines(NOW))) == (True, 0, 14)
