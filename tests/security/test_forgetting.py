"""What the authority stores about ephemeral machines, and for how long."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from zmesh.base.model import now_ms
from zmesh.node.admin.witness import MAX_EPHEMERAL_LOGS, SignedLogs
from zmesh.security import parse_join_string as parse
from zmesh.security.auditing.verify import Checkpoint
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import DAY_MS
from zmesh.security.ca.enrolment import Enrolment, make_request, open_answer
from zmesh.security.ca.former_names import FormerNames
from zmesh.security.ca.name_reuse import NameReuse
from zmesh.security.crypto.certificates import Verifier, is_ephemeral
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore

pytestmark = pytest.mark.computes
ADDRESSES = ["tcp://127.0.0.1:1"]


class Issuer:
    """The authority of a new mesh, with one invitation for ephemeral machines."""

    def __init__(self, home: Path) -> None:
        self.now = now_ms()
        self.keystore = Keystore(home, "mesh")
        self.keystore.found(self.now)
        self.keystore.claim("server", client=False, now_ms=self.now).release()
        self.authority = self.keystore.authority()
        join = self.authority.create_invitation(self.now, 365 * DAY_MS, ADDRESSES, machines=10**6, ephemeral=True)
        self.invitation = parse(join)

    def admit(self, name: str) -> Enrolment:
        self.now += 1000
        keys = NodeKeys.generate()
        names = NameReuse(self.authority, self.keystore.rulings(), "server", lambda name, holder: False)
        answer = self.authority.enrol(make_request(self.invitation, name, keys), self.now, names=names)
        return open_answer(self.invitation, keys, answer, self.now)

    def prune(self, *present: str) -> None:
        self.keystore.inventory().prune(present, self.now + 1, self.now)

    def verifier(self) -> Verifier:
        return Verifier(self.authority.mesh_id, self.authority.public, self.keystore.rulings())

    def names(self) -> list[str]:
        return [machine.name for machine in self.keystore.machines(self.now)]


def stored_bytes(home: Path) -> int:
    return sum(path.stat().st_size for path in home.rglob("*.msgpack"))


@pytest.mark.parametrize("count", [40])
def test_machines_that_come_and_go_leave_bounded_state(tmp_path: Path, count: int) -> None:
    issuer = Issuer(tmp_path)
    sizes = []
    for number in range(count):
        machine = issuer.admit(f"runner{number}" if number % 10 else "worker")
        issuer.keystore.rulings().note_members({machine.name: machine.certificate})
        if number % 10 == 9:
            issuer.prune()
            sizes.append(stored_bytes(tmp_path))
    assert issuer.names() == ["server"]
    assert len(issuer.keystore.rulings().in_force()) == 1, "only the name that was used again needs a ruling"
    assert max(sizes) - sizes[1] < 100


@pytest.mark.slow
def test_at_most_128_departed_machines_are_remembered(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    machines = [issuer.admit(f"runner{number:03}") for number in range(130)]
    inventory = issuer.keystore.inventory()
    inventory.note_contacts([(each.name, each.certificate, "", 1 + at) for at, each in enumerate(machines)], issuer.now)
    inventory.prune((), 0, issuer.now)
    assert issuer.names() == [*(each.name for each in machines[2:]), "server"]


def test_a_machine_keeps_its_name_while_it_is_present_or_starting(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    issuer.admit("worker")
    issuer.prune("worker")
    issuer.keystore.inventory().prune((), issuer.now, issuer.now)
    assert issuer.admit("worker").name == "worker-2"


def test_every_earlier_certificate_for_a_name_is_cancelled_when_it_is_reused(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    holders = []
    for _ in range(3):
        holders.append(issuer.admit("worker"))
        issuer.prune()
    assert [bool(issuer.verifier().revocation_of(each.certificate)) for each in holders] == [True, True, False]


def test_a_machine_can_be_cancelled_after_its_entry_is_gone(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    machine = issuer.admit("worker")
    issuer.prune()
    issuer.keystore.administration().forget("worker", {}, issuer.now + 1)
    assert "was forgotten" in issuer.verifier().revocation_of(machine.certificate)
    with pytest.raises(zmesh.UsageError, match="there is no machine or node named"):
        issuer.keystore.administration().forget("stranger", {}, issuer.now)


def test_a_revoked_ephemeral_machine_stays_listed(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    issuer.admit("worker")
    issuer.keystore.administration().revoke("worker", {}, issuer.now)
    issuer.prune()
    assert [each.name for each in issuer.authority.inventory_records().machines] == ["server", "worker"]


def test_the_mark_survives_a_renewal_with_other_roles_and_is_on_every_node_of_the_machine(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path / "server")
    machine = issuer.admit("worker")
    verified = issuer.verifier().verify(machine.certificate, issuer.now)
    renewed = issuer.authority.renew(verified, issuer.now, is_revoked=lambda holder: False, roles=["other"])
    assert issuer.verifier().verify(renewed, issuer.now).roles == ("other", "~ephemeral")
    assert issuer.verifier().verify(renewed, issuer.now).not_after_ms == issuer.now + 90 * DAY_MS
    keystore = Keystore(tmp_path / "worker", "mesh")
    keystore.save_enrolled(machine)
    client = keystore.claim(None, client=True, now_ms=issuer.now)
    client.release()
    assert is_ephemeral(client.identity.certificate)


@pytest.mark.parametrize(("days", "machines"), [(366, 1), (1, 1_000_001)])
def test_the_limits_of_an_invitation_for_ephemeral_machines(tmp_path: Path, days: int, machines: int) -> None:
    issuer = Issuer(tmp_path)
    with pytest.raises(zmesh.UsageError, match=r"365 days|1000000 machines"):
        issuer.authority.create_invitation(issuer.now, days * DAY_MS, ADDRESSES, machines=machines, ephemeral=True)


def test_a_former_name_is_remembered_until_its_certificate_has_expired(tmp_path: Path) -> None:
    names = FormerNames(tmp_path)
    start = now_ms()
    names.add(["first"], start)
    names.add(["second"], start + 89 * DAY_MS)
    names.add(["third"], start + 91 * DAY_MS)
    names.add(["fourth"], start + 180 * DAY_MS)
    assert [names.may_contain(name) for name in ("second", "never")] == [True, False]
    names.add(["fifth"], start + 182 * DAY_MS)
    assert [names.may_contain(name) for name in ("second", "third")] == [False, True]


def test_the_audit_logs_of_ephemeral_machines_displace_no_others_at_a_witness() -> None:
    logs = SignedLogs()
    names = ["server", *(f"runner{number}" for number in range(1000))]
    for name in names:
        checkpoint = Checkpoint(mesh_id="", witness="hub", node=name, log=name, number=1, hash="", at_ms=0)
        logs.add("key", checkpoint, b"proof", is_ephemeral=name != "server")
    assert [name for name in names if logs.logs_of(name)] == ["server", *names[-MAX_EPHEMERAL_LOGS:]]


def test_the_release_of_an_ephemeral_name_is_the_first_ruling_to_make_room(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    for name in ("laptop", "lamp"):
        keys = NodeKeys.generate()
        issuer.authority.issue(name, keys.curve_public, keys.signing_public, issuer.now)
        issuer.keystore.administration().forget(name, {}, issuer.now + 1)
    issuer.now += 200 * DAY_MS
    for name in ("lamp", "worker", "worker"):
        issuer.admit(name)
        issuer.prune()
    rulings = sorted(issuer.keystore.rulings().in_force(), key=lambda ruling: (ruling.until_ms, ruling.name))
    assert [ruling.name for ruling in rulings] == ["worker/released", "lamp/released", "laptop/released"]


def test_forgetting_a_voter_warns_about_the_store(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    issuer.keystore.remember_voters(["server", "lamp/2"])
    warnings = {}
    for name in ("lamp", "laptop"):
        issuer.admit(name)
        warnings[name] = issuer.keystore.administration().forget(name, {}, issuer.now).warnings
    assert warnings["laptop"] == ()
    assert ["zmesh raft recover" in warning for warning in warnings["lamp"]] == [True]


def test_a_machine_that_joins_again_under_another_name_stops_using_the_nodes_of_the_old_one(tmp_path: Path) -> None:
    """They may have a Raft replica, which would run on two machines under one name."""
    issuer = Issuer(tmp_path / "server")
    keystore = Keystore(tmp_path / "old", "mesh")
    keystore.save_enrolled(issuer.admit("lamp"))
    keystore.claim("lamp/2", client=False, now_ms=issuer.now).release()
    issuer.prune()
    issuer.admit("lamp")
    again = replace(issuer.admit("lamp"), rulings=issuer.keystore.rulings().data())
    keystore.save_enrolled(again)
    assert keystore.names() == ["lamp-2"]
    assert (tmp_path / "old" / "mesh" / "nodes" / "lamp+2" / "incarnation").exists()


def test_few_new_names_are_taken_for_former_ones(tmp_path: Path) -> None:
    """Each such name costs a ruling."""
    names = FormerNames(tmp_path)
    names.add((f"old{number}" for number in range(20_000)), now_ms())
    assert sum(names.may_contain(f"new{number}") for number in range(1000)) <= 3


def policy_naming(*machines: str) -> bytes:
    return f'[servers]\nnodes = {["server", *machines]}\nmay.do = "everything"\n'.encode()


def test_an_ephemeral_machine_gets_no_name_that_a_policy_mentions(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    administration = Administration(issuer.authority, issuer.keystore.rulings(), ["server"])

    def put_policy(*machines: str, is_observed: bool = False) -> None:
        administration.put_policy(policy_naming(*machines), machines, issuer.now, is_observed=is_observed)

    put_policy("build", "runner-2")
    put_policy("build-2", is_observed=True)
    admitted = [issuer.admit(name).name for name in ("build", "runner", "runner", "servers")]
    assert admitted == ["build-3", "runner", "runner-3", "servers"]
    put_policy("build")
    assert issuer.admit("build").name == "build-2"

    for_guests = issuer.invitation
    issuer.invitation = parse(issuer.authority.create_invitation(issuer.now, DAY_MS, ADDRESSES))
    assert issuer.admit("build").name == "build", "a permanent machine can have the name"
    issuer.authority.create_invitation(issuer.now, DAY_MS, ADDRESSES, free_name="build")
    issuer.invitation = for_guests
    assert issuer.admit("build").name == "build-4"
