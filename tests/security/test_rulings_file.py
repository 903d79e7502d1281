"""Who is taken out of a mesh, and who shares its authority, with real keys and files."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace
from nacl.signing import SigningKey

from tests.security.makers import (
    ADDRESSES,
    DAY_MS,
    HOUR_MS,
    NOW,
    YEAR_MS,
    enrolled,
    founded,
    identity_of,
    joined,
    verifier_of,
)
from zmesh.errors import KeystoreError, ProtocolViolation, UsageError
from zmesh.security import PolicyError, UnknownNode
from zmesh.security.ca.administration import key_label, revocations
from zmesh.security.ca.authority import DELEGATION_LIFE_MS
from zmesh.security.crypto.certificates import BroadcastSigner, Identity, Verifier
from zmesh.security.keystore import Keystore
from zmesh.security.policy.signed import PolicyOrder, sign_policy
from zmesh.security.policy.terms import TERM_SIZE
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import MAX_REFUSED, Rulings, encode_ruling, read_ruling, signed_part


class Machines:
    """The founder ``desk`` and two machines that it admitted, each with a home directory."""

    def __init__(self, home: Path) -> None:
        self.desk = founded(home / "desk")
        identity_of(self.desk, "desk")
        self.vault = joined(self.desk, home / "vault", "vault")
        self.laptop = joined(self.desk, home / "laptop", "laptop")
        self.home = home

    def certificates(self, *stores: Keystore) -> Mapping[str, bytes]:
        """What the members show that are there."""
        there = [identity_of(store, store.names()[0]) for store in stores or (self.desk, self.vault, self.laptop)]
        return {identity.node_id: identity.certificate for identity in there}

    def tell(self, source: Keystore, *others: Keystore) -> None:
        """Have the rulings that one machine knows reach others."""
        for other in others or (self.desk, self.vault, self.laptop):
            rulings = other.rulings()
            rulings.merge(source.rulings().data(), fail)
            rulings.store()

    def share(self) -> None:
        """``vault`` gets a delegation."""
        self.desk.administration().give_authority("vault", self.certificates(), NOW)
        self.tell(self.desk)


def fail(violation: ProtocolViolation) -> None:
    raise violation


def accepts(judge: Keystore, identity: Identity, now_ms: int = NOW) -> str:
    """Why a node of that home refuses the certificate; "" if it does not."""
    verifier = Verifier(identity.mesh_id, identity.authority_public, judge.rulings())
    try:
        verifier.verify(identity.certificate, now_ms, identity.curve_public)
    except CertificateRefused as refusal:
        return str(refusal.reason_code)
    return ""


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    return Machines(tmp_path)


def test_a_revoked_machine_is_refused_with_all_its_nodes(machines: Machines) -> None:
    laptop, second = identity_of(machines.laptop), identity_of(machines.laptop, "laptop/2")
    machines.desk.administration().revoke("laptop", {}, NOW)
    assert accepts(machines.vault, laptop) == ""  # it has not heard of it
    machines.tell(machines.desk)
    assert accepts(machines.vault, laptop) == accepts(machines.vault, second) == "revoked"
    assert accepts(machines.vault, identity_of(machines.desk, "desk")) == ""
    assert identity_of(machines.laptop)  # it starts, or would never hear that it may come back


def test_what_a_revoked_node_has_published_is_not_believed_whoever_passes_it_on(machines: Machines) -> None:
    laptop, vault = identity_of(machines.laptop), identity_of(machines.vault)

    def signer(identity: Identity) -> BroadcastSigner:
        rulings = machines.vault.rulings()
        return BroadcastSigner(identity, Verifier(identity.mesh_id, identity.authority_public, rulings), lambda: NOW)

    signature = signer(laptop).sign(b"news")
    assert signer(vault).is_genuine("laptop", laptop.certificate, b"news", signature)
    machines.desk.administration().revoke("laptop", {}, NOW)
    machines.tell(machines.desk)
    assert not signer(vault).is_genuine("laptop", laptop.certificate, b"news", signature)


def test_a_revoked_machine_is_shown_the_ruling_on_itself_and_no_other(machines: Machines) -> None:
    laptop, vault = identity_of(machines.laptop), identity_of(machines.vault)
    (on_laptop,) = machines.desk.administration().revoke("laptop", {}, NOW).rulings
    machines.desk.administration().revoke("vault", {}, NOW)
    rulings = machines.desk.rulings()
    assert rulings.evidence_against(identity_of(machines.desk, "desk").certificate) == ()
    (shown,) = rulings.evidence_against(laptop.certificate)
    assert read_ruling(shown, laptop.mesh_id, laptop.authority_public).ruling == on_laptop
    assert rulings.evidence_against(vault.certificate) != (shown,)


def test_a_mistake_is_taken_back_by_name(machines: Machines) -> None:
    desk = machines.desk.administration()
    desk.revoke("laptop", {}, NOW)
    with pytest.raises(UsageError, match="`zmesh reinstate laptop` undoes that"):
        desk.revoke("laptop", {}, NOW)
    with pytest.raises(UsageError, match=r"'lamp' is not revoked \(revoked: laptop\)"):
        desk.reinstate("lamp", NOW)
    desk.reinstate("laptop", NOW)
    machines.tell(machines.desk)
    assert accepts(machines.vault, identity_of(machines.laptop)) == ""
    assert revocations(machines.vault.rulings()) == []


def test_a_stolen_machine_does_not_return_with_the_one_that_got_its_name(machines: Machines) -> None:
    desk, stolen = machines.desk.administration(), identity_of(machines.laptop)
    desk.revoke("laptop", {}, NOW)
    machines.desk.authority().create_invitation(NOW, HOUR_MS, ADDRESSES, free_name="laptop")
    bought = joined(machines.desk, machines.home / "bought", "laptop")
    second = desk.revoke("laptop", machines.certificates(bought), NOW).rulings[0]
    with pytest.raises(UsageError, match="2 revoked machines are named laptop: choose which") as caught:
        desk.reinstate("laptop", NOW)
    label = key_label(second)
    assert f"`zmesh reinstate {label}` (" in str(caught.value)
    desk.reinstate(label, NOW)
    assert (accepts(machines.desk, stolen), accepts(machines.desk, identity_of(bought))) == ("revoked", "")

    desk.reinstate("laptop", NOW)  # the stolen one, by mistake
    for _ in range(2):
        desk.revoke("laptop", machines.certificates(bought), NOW)
    assert accepts(machines.desk, stolen) == accepts(machines.desk, identity_of(bought)) == "revoked"
    desk.reinstate(label, NOW)
    desk.revoke(label, {}, NOW)
    assert accepts(machines.desk, identity_of(bought)) == "revoked"


def test_a_key_is_revoked_by_its_fingerprint_whether_its_name_is_known_or_not(machines: Machines) -> None:
    laptop, vault = identity_of(machines.laptop), identity_of(machines.vault)
    desk = machines.desk.administration()
    assert desk.revoke(laptop.fingerprint.lower(), machines.certificates(), NOW).rulings[0].name == "laptop"
    for name in ("authority/ledger.msgpack", "inventory.msgpack"):  # nobody knows whose key it is
        (machines.home / "desk" / "lab" / name).unlink()
    outcome = desk.revoke(vault.fingerprint, {}, NOW)
    assert outcome.rulings[0].name == ""
    machines.tell(machines.desk)
    assert accepts(machines.desk, vault) == accepts(machines.desk, laptop) == "revoked"
    desk.reinstate(vault.fingerprint, NOW)
    assert accepts(machines.desk, vault) == ""


def test_an_impossible_target_is_explained(machines: Machines) -> None:
    desk = machines.desk.administration()
    with pytest.raises(UnknownNode, match="no machine or node named 'lap' \\(known: desk, laptop, vault\\)"):
        desk.revoke("lap", {}, NOW)
    with pytest.raises(UsageError, match="desk is this machine"):
        desk.revoke("desk", {}, NOW)
    with pytest.raises(
        UsageError, match="only one node of the machine laptop, which could start more nodes: revoke laptop"
    ):
        desk.revoke("laptop/2", {}, NOW)
    with pytest.raises(KeystoreError, match="this machine is not a CA of the mesh 'lab'"):
        machines.laptop.administration()


def test_a_reinstalled_machine_gets_the_name_and_the_old_one_stays_out(machines: Machines, tmp_path: Path) -> None:
    stolen = identity_of(machines.laptop)
    machines.desk.administration().revoke("laptop", {}, NOW)
    machines.desk.authority().create_invitation(NOW, DAY_MS, ("tcp://10.0.0.5:7650",), free_name="laptop")
    again = joined(machines.desk, tmp_path / "again", "laptop")
    machines.tell(machines.desk)
    assert identity_of(again).node_id == "laptop"
    assert accepts(machines.vault, identity_of(again)) == ""
    assert accepts(machines.vault, stolen) == "revoked"
    there = {"laptop": stolen.certificate}
    with pytest.raises(UsageError, match="two machines have had the name laptop: specify one by its fingerprint"):
        machines.desk.administration().revoke("laptop", there, NOW)


def test_a_revoked_machine_that_is_invited_again_makes_new_keys(machines: Machines) -> None:
    machines.desk.administration().revoke("laptop", {}, NOW)
    machines.tell(machines.desk)
    before = identity_of(machines.vault)
    enrolment = enrolled(machines.desk, machines.laptop, "laptop")
    machines.laptop.save_enrolled(enrolment)
    assert enrolment.name == "laptop-2"  # the name is that of the old keys, unless it is given free
    assert accepts(machines.vault, identity_of(machines.laptop, "laptop-2")) == ""
    assert machines.vault.to_enrol(None)[1].curve_public == before.curve_public  # others keep theirs


def test_a_machine_keeps_its_roles_with_a_share_in_the_authority(machines: Machines) -> None:
    """Else a policy would take away what it lets the role do."""
    staff = Keystore(machines.home / "staff", "lab")
    staff.save_enrolled(enrolled(machines.desk, staff, "staff", roles=["night", "day"]))
    machines.desk.administration().give_authority("staff", machines.certificates(machines.desk, staff), NOW)
    machines.tell(machines.desk, staff)
    identity = identity_of(staff)
    assert verifier_of(identity).verify(identity.certificate, NOW).roles == ("authority", "night", "day")


def test_a_ruling_that_is_changed_in_any_bit_is_refused(machines: Machines) -> None:
    machines.share()
    machines.vault.administration().revoke("laptop", machines.certificates(), NOW)
    founder = identity_of(machines.desk)
    for ruling in machines.vault.rulings().data():
        assert read_ruling(ruling, founder.mesh_id, founder.authority_public).data == ruling
        for position in range(len(ruling)):
            for bit in range(8):
                flipped = bytearray(ruling)
                flipped[position] ^= 1 << bit
                with pytest.raises(ProtocolViolation):
                    read_ruling(bytes(flipped), founder.mesh_id, founder.authority_public)


def test_rulings_of_another_mesh_do_not_count(machines: Machines, tmp_path: Path) -> None:
    other = founded(tmp_path / "other")
    identity_of(other, "desk")
    joined(other, tmp_path / "elsewhere", "vault")
    other.administration().revoke("vault", {}, NOW)
    with pytest.raises(ProtocolViolation, match="other_mesh"):
        machines.tell(other, machines.desk)


def signer(identity):
    """Signs as a node does that takes itself for an authority."""
    return lambda data: (SigningKey(identity.signing_seed).sign(data).signature, identity.certificate)


def test_a_member_without_a_share_signs_neither_rulings_nor_policies(machines):
    (ruling,) = machines.desk.administration().revoke("vault", {}, NOW).rulings
    sign, rulings = signer(identity_of(machines.laptop)), machines.vault.rulings()
    for data in (encode_ruling(ruling, *sign(signed_part(ruling))), sign_policy(order_of(machines), sign)):
        with pytest.raises(ProtocolViolation, match="laptop is not a CA of the mesh"):
            rulings.merge([data], fail)
    assert rulings.data() == ()


def test_a_ruling_by_which_a_share_passes_itself_on_is_refused(machines):
    given = machines.desk.administration().give_authority("laptop", machines.certificates(), NOW).rulings[0]
    assert given.standing is Standing.AUTHORITY
    machines.share()
    again = encode_ruling(given, *machines.vault.authority().sign_ruling(signed_part(given)))
    with pytest.raises(ProtocolViolation, match="cannot delegate further"):
        machines.laptop.rulings().merge([again], fail)


@pytest.mark.parametrize(("false", "taken"), [(MAX_REFUSED - 1, 1), (MAX_REFUSED, 0)])
def test_after_many_false_rulings_the_rest_of_a_message_is_ignored(machines, false, taken):
    machines.desk.administration().revoke("laptop", {}, NOW)
    refused = []
    news = machines.vault.rulings().merge([*[b"false"] * false, *machines.desk.rulings().data()], refused.append)
    assert (len(refused), len(news)) == (false, taken)


def test_one_who_has_a_share_lets_machines_in_and_out_for_years(machines: Machines, tmp_path: Path) -> None:
    machines.share()
    lamp = joined(machines.vault, tmp_path / "lamp", "lamp")
    assert accepts(machines.laptop, identity_of(lamp)) == accepts(machines.laptop, identity_of(lamp, "lamp/2")) == ""
    late = NOW + DELEGATION_LIFE_MS - YEAR_MS - DAY_MS
    newcomer = identity_of(joined(machines.vault, tmp_path / "late", "late", late), now_ms=late)
    assert accepts(machines.laptop, newcomer, late) == ""
    machines.vault.administration().revoke("laptop", machines.certificates(), NOW)
    machines.tell(machines.vault)
    assert accepts(machines.desk, identity_of(lamp)) == ""
    assert [ruling.by for ruling in revocations(machines.desk.rulings())] == ["vault"]


def test_one_who_has_a_share_cannot_shut_out_the_founder_or_pass_it_on(machines: Machines) -> None:
    machines.share()
    vault = machines.vault.administration()
    for decide in (vault.give_authority, vault.take_authority):
        with pytest.raises(UsageError, match="needs the root CA key"):
            decide("laptop", machines.certificates(), NOW)
    with pytest.raises(UsageError, match="desk is a CA machine"):
        vault.revoke("desk", machines.certificates(), NOW)


def test_a_share_goes_only_to_another_machine_and_is_taken_only_from_its_holder(machines):
    further = identity_of(machines.laptop, "laptop/2")
    desk, there = machines.desk.administration(), {**machines.certificates(), "laptop/2": further.certificate}
    for decide, name, complaint in (
        (desk.give_authority, "lamp", "no node named 'lamp'"),
        (desk.give_authority, "laptop/2", "delegate the CA to its machine, laptop"),
        (desk.give_authority, "desk", "needs no delegation"),
        (desk.take_authority, "desk", "cannot be removed as a CA"),
        (desk.take_authority, "vault", "is not a delegated CA"),
    ):
        with pytest.raises(UsageError, match=complaint):
            decide(name, there, NOW)
    assert machines.desk.rulings().data() == ()


def test_what_a_lost_share_has_signed_is_void_but_for_what_the_founder_confirms(
    machines: Machines, tmp_path: Path
) -> None:
    machines.share()
    lamp = joined(machines.vault, tmp_path / "lamp", "lamp")
    machines.vault.administration().revoke("laptop", machines.certificates(), NOW)
    machines.tell(machines.vault)
    there = machines.certificates(machines.desk, machines.vault, lamp)
    outcome = machines.desk.administration().take_authority("vault", there, NOW)
    assert outcome.must_join_again == ("lamp",)
    machines.tell(machines.desk)
    assert [ruling.by for ruling in revocations(machines.vault.rulings())] == ["vault"]  # signed again on desk
    assert accepts(machines.laptop, identity_of(lamp)) == "revoked"
    assert accepts(machines.desk, identity_of(machines.vault)) == ""
    with pytest.raises(KeystoreError, match="not a CA of the mesh"):
        machines.vault.authority()


def test_ending_one_delegation_keeps_the_decisions_of_another_delegate(machines, tmp_path):
    machines.share()
    machines.desk.administration().give_authority("laptop", machines.certificates(), NOW)
    machines.tell(machines.desk)
    lamp, oven = (joined(machines.laptop, tmp_path / name, name) for name in ("lamp", "oven"))
    there = machines.certificates(machines.desk, machines.vault, machines.laptop, lamp, oven)
    machines.laptop.administration().revoke("oven", there, NOW)
    text = b'[unknown]\nnodes = ["radio"]\nmay.publish-to = [">"]'  # a share does not know all machines
    order = machines.laptop.administration().put_policy(text, (), NOW, is_observed=False)
    machines.tell(machines.laptop)
    outcome = machines.desk.administration().take_authority("vault", there, NOW)
    assert ([ruling.name for ruling in outcome.rulings], outcome.must_join_again) == (["vault"], ())
    assert outcome.policy == order
    assert machines.desk.rulings().policy.order == replace(order, number=TERM_SIZE + order.number, by="desk")


def test_revoking_a_machine_twice_revokes_no_other_that_was_reinstated(machines):
    desk = machines.desk.administration()
    desk.revoke("vault", {}, NOW)
    desk.reinstate("vault", NOW)
    desk.revoke("laptop", {}, NOW)
    with pytest.raises(UsageError, match="laptop is already revoked"):
        desk.revoke("laptop", {}, NOW)


def test_a_name_that_a_share_has_given_below_a_machine_signs_no_rulings(machines):
    machines.share()
    (ruling,) = machines.desk.administration().revoke("laptop", {}, NOW).rulings
    sign = signer(identity_of(machines.vault, "vault/2"))
    with pytest.raises(ProtocolViolation, match="vault/2 is not a CA"):
        machines.laptop.rulings().merge([encode_ruling(ruling, *sign(signed_part(ruling)))], fail)


def test_the_founding_key_comes_back_from_its_recovery_code(machines: Machines, tmp_path: Path) -> None:
    code = machines.desk.recovery_code()
    assert len(code.split("-")) == 14
    with pytest.raises(KeystoreError, match="run this on the machine that created the mesh"):
        machines.vault.recovery_code()
    with pytest.raises(UsageError, match="has a typo"):
        machines.vault.restore_authority(code[:-1] + ("A" if code[-1] != "A" else "B"), NOW, new_strong_store=False)
    with pytest.raises(UsageError, match="is not for the mesh"):
        machines.vault.restore_authority(founded(tmp_path / "o").recovery_code(), NOW, new_strong_store=False)
    machines.vault.restore_authority(code.lower().replace("-", " "), NOW, new_strong_store=False)
    machines.vault.administration().revoke("desk", machines.certificates(), NOW)
    machines.tell(machines.vault, machines.laptop)
    assert accepts(machines.laptop, identity_of(machines.desk, "desk")) == "revoked"
    lamp = joined(machines.vault, tmp_path / "lamp", "lamp")
    assert accepts(machines.laptop, identity_of(lamp)) == ""
    assert identity_of(machines.vault).node_id == "vault"  # its name is its own still, whatever the host is called
    assert machines.vault.authority().strong_founder("vault", NOW)[1] == "the machine that founded the mesh"
    with pytest.raises(UsageError, match="already"):
        machines.vault.restore_authority(code, NOW, new_strong_store=False)
    machines.vault.restore_authority(code, NOW, new_strong_store=True)  # it turns out that nobody has the old one
    assert machines.vault.authority().strong_founder("vault", NOW)[1] == "vault"
    with pytest.raises(UsageError, match="already"):
        machines.vault.restore_authority(code, NOW, new_strong_store=True)


def test_a_machine_that_has_lost_only_the_founding_key_remains_the_founder_of_its_strong_store(tmp_path):
    desk = founded(tmp_path)
    code, store = desk.recovery_code(), desk.authority().strong_founder("desk", NOW)
    (tmp_path / "lab" / "authority" / "key.msgpack").unlink()
    desk.restore_authority(code, NOW, new_strong_store=False)
    assert desk.authority().strong_founder("desk/2", NOW) == store


def test_names_are_not_free_after_the_founding_key_was_restored(machines: Machines, tmp_path: Path) -> None:
    machines.vault.rulings().note_members(machines.certificates())
    written_down = machines.desk.recovery_code().replace("-", "\u2013")  # as word processors do
    machines.vault.restore_authority(f"{written_down}\r\n", NOW, new_strong_store=False)
    assert not machines.vault.is_alone()
    assert enrolled(machines.vault, Keystore(tmp_path / "new", "lab"), "laptop").name == "laptop-2"
    machines.vault.authority().create_invitation(NOW, DAY_MS, ("tcp://10.0.0.5:7650",), free_name="laptop")
    assert enrolled(machines.vault, Keystore(tmp_path / "new", "lab"), "laptop").name == "laptop"


def test_a_revoked_machine_that_was_admitted_again_starts_under_its_new_name(machines: Machines) -> None:
    machines.desk.administration().revoke("laptop", {}, NOW)
    machines.tell(machines.desk)
    machines.laptop.save_enrolled(enrolled(machines.desk, machines.laptop, "laptop"))
    assert identity_of(machines.laptop).node_id == "laptop-2"
    assert identity_of(machines.laptop, client=True).node_id.startswith("laptop-2/")


def test_rulings_survive_restarts_and_are_shared_by_the_processes_of_a_home(machines: Machines) -> None:
    running = machines.desk.open_rulings()
    other = machines.desk.open_rulings()
    machines.desk.administration().revoke("laptop", {}, NOW)
    news = running.refresh()
    assert len(news) == 1
    assert running.refresh() == ()
    assert other.merge(news, fail) == news
    other.store()
    assert machines.desk.open_rulings().data() == news


def test_a_damaged_file_of_rulings_is_named(machines: Machines) -> None:
    machines.desk.administration().revoke("laptop", {}, NOW)
    path = machines.home / "desk" / "lab" / "rulings.msgpack"
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(KeystoreError, match=r"rulings.msgpack is corrupt"):
        machines.desk.open_rulings()


@pytest.mark.ablation
def test_without_rulings_a_stolen_machine_is_accepted_for_a_year(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines.desk.administration().revoke("laptop", {}, NOW)
    laptop = identity_of(Keystore(machines.home / "laptop", "lab"))
    assert accepts(machines.desk, laptop) == "revoked"
    monkeypatch.setattr(Rulings, "objection", lambda *_: None)
    assert accepts(machines.desk, laptop, NOW + YEAR_MS - DAY_MS) == ""


def test_storing_keeps_what_another_process_has_stored_meanwhile(machines):
    running = machines.desk.open_rulings()
    machines.desk.administration().revoke("laptop", {}, NOW)
    running.store()
    assert [ruling.name for ruling in revocations(machines.desk.open_rulings())] == ["laptop"]


# -- policies ----------------------------------------------------------------------------------------------------------

OPEN = b'[everyone]\nmay.do = "everything"\n'


def order_of(machines, **changed):
    return replace(PolicyOrder(machines.desk.mesh_id(), 7, OPEN, False, "desk", NOW), **changed)


def signed_policy(machines, **changed):
    return sign_policy(order_of(machines, **changed), machines.desk.authority().sign_ruling)


def test_of_two_policies_with_one_number_all_machines_keep_the_same(machines):
    """Both were signed while the mesh was split."""
    both = [signed_policy(machines, text=text) for text in (OPEN, b"")]
    one, other = machines.vault.rulings(), machines.laptop.rulings()
    one.merge(both[:1], fail)
    other.merge(both[1:], fail)
    assert one.digest != other.digest
    one.merge(both[1:], fail)
    other.merge(both[:1], fail)
    assert (one.policy, one.digest) == (other.policy, other.digest)


def test_only_a_policy_with_a_greater_number_is_new(machines):
    rulings = machines.vault.rulings()
    policies = [signed_policy(machines, number=number) for number in (200, 7, 200, 201)]
    assert [len(rulings.merge([data], fail)) for data in policies] == [1, 0, 0, 1]
    assert rulings.data() == (policies[-1],)


def test_a_policy_that_is_changed_or_of_another_mesh_is_refused(machines):
    rulings, sound = machines.vault.rulings(), signed_policy(machines)
    for data, reason in (
        (sound.replace(b"everyone", b"everyman"), "forged_policy"),
        (sound[:-1] + b"\x02", "malformed_policy"),
        (sound[:-1] + b"\xcc\x01", "malformed_policy"),  # the same number in two bytes
        (signed_policy(machines, text=bytes(2_000_000)), "malformed_policy"),
        (signed_policy(machines, mesh_id="0" * 32), "other_mesh"),
    ):
        with pytest.raises(ProtocolViolation, match=reason):
            rulings.merge([data], fail)
    assert rulings.policy is None


def test_a_later_policy_has_a_greater_number_whatever_the_clock_says(machines):
    put = machines.desk.administration().put_policy
    numbers = [put(OPEN, (), now_ms, is_observed=False).number for now_ms in (NOW, NOW - DAY_MS, NOW + DAY_MS)]
    assert numbers == [NOW, NOW + 1, NOW + DAY_MS]


def test_a_policy_names_only_machines_that_have_joined(machines):
    put, text = machines.desk.administration().put_policy, b'[a]\nnodes = ["laptop", "lamp"]\nmay.publish-to = [">"]\n'
    with pytest.raises(PolicyError, match="refers to the machine 'lamp', which has never joined"):
        put(text, (), NOW, is_observed=False)
    assert machines.desk.rulings().policy is None
    assert put(text, ["lamp"], NOW, is_observed=False).text == text


def test_a_share_that_is_taken_back_signs_no_more_policies_and_its_last_one_stays(machines):
    machines.share()
    vault = machines.vault.administration()
    vault.put_policy(OPEN, (), NOW, is_observed=False)
    machines.tell(machines.vault, machines.desk)
    machines.desk.administration().take_authority("vault", machines.certificates(), NOW)
    machines.tell(machines.desk, machines.laptop)
    vault.put_policy(b"", (), NOW + DAY_MS, is_observed=False)  # it has not heard of it
    machines.tell(machines.vault, machines.laptop)
    assert machines.laptop.rulings().policy.order.text == OPEN


STRICT = b'[everyone]\nmay.publish-to = ["news"]\n'


def miss_delegates_policy(machines, signed_ms=NOW + HOUR_MS):
    """Let the delegate sign a policy that reaches the laptop, but not the root CA."""
    machines.share()
    machines.vault.administration().put_policy(STRICT, (), signed_ms, is_observed=False)
    machines.tell(machines.vault, machines.laptop)


@pytest.mark.parametrize("signed_ms", [NOW + HOUR_MS, NOW + YEAR_MS])
def test_a_former_delegates_policy_survives_restarts_until_another_is_applied(machines, signed_ms):
    other_process = machines.laptop.open_rulings()
    miss_delegates_policy(machines, signed_ms)
    desk = machines.desk.administration()
    desk.take_authority("vault", machines.certificates(), NOW + DAY_MS)
    machines.tell(machines.desk, machines.laptop)
    for _ in range(2):
        restarted = machines.laptop.open_rulings()
        assert restarted.policy.order.text == STRICT
        restarted.store()
    assert restarted.policy.data in other_process.refresh()
    machines.tell(machines.laptop, machines.desk)
    assert machines.desk.open_rulings().policy is None

    applied = desk.put_policy(OPEN, (), NOW + DAY_MS + 1, is_observed=False)
    machines.tell(machines.desk, machines.laptop)
    restarted.refresh()
    assert restarted.policy.order == restarted.reopened().policy.order == applied


@pytest.mark.parametrize("signed_ms", [NOW + HOUR_MS, NOW + YEAR_MS])
@pytest.mark.parametrize("actions", [["take_authority"], ["revoke"], ["take_authority", "revoke"]], ids="+".join)
def test_ending_a_delegation_replaces_a_policy_that_the_root_missed(machines, actions, signed_ms):
    machines.desk.administration().put_policy(OPEN, (), NOW, is_observed=False)
    miss_delegates_policy(machines, signed_ms)
    desk = machines.desk.administration()
    for days, action in enumerate(actions, 1):
        getattr(desk, action)("vault", machines.certificates(), NOW + days * DAY_MS)
    machines.tell(machines.desk, machines.laptop)
    restarted = machines.laptop.open_rulings()
    assert restarted.policy.order.text == OPEN
    assert restarted.digest == machines.desk.open_rulings().digest


@pytest.mark.parametrize("subject", ["holder", "fingerprint"])
def test_a_replayed_policy_does_not_replace_that_of_a_former_delegate(machines, subject):
    old = signed_policy(machines, at_ms=NOW + DAY_MS - 1)
    miss_delegates_policy(machines)
    running = machines.laptop.open_rulings()
    keys = getattr(running.policy.signer, subject)
    ruling = replace(running.in_force()[0], subject=keys, number=2, standing=Standing.REVOKED, at_ms=NOW + DAY_MS)
    assert running.merge([encode_ruling(ruling, *machines.desk.authority().sign_ruling(signed_part(ruling)))], fail)
    running.store()
    for rulings in (running, running.reopened()):
        assert rulings.merge([old], fail) == ()
        assert rulings.policy.order.text == STRICT


@pytest.mark.parametrize("is_signed_before", [False, True])
@pytest.mark.parametrize("text", [OPEN, b""], ids=["dry-run", "empty"])
def test_a_dry_run_or_an_old_removal_does_not_lift_a_former_delegates_policy(machines, text, is_signed_before):
    miss_delegates_policy(machines)
    desk = machines.desk.administration()
    if is_signed_before:
        desk.put_policy(text, (), NOW, is_observed=bool(text))
    desk.take_authority("vault", machines.certificates(), NOW + DAY_MS)
    if not is_signed_before:
        desk.put_policy(text, (), NOW + DAY_MS, is_observed=True)
    machines.tell(machines.desk, machines.laptop)
    assert machines.laptop.open_rulings().policy.order.text == STRICT


def test_ending_one_delegation_does_not_undo_the_newer_policy_of_another_delegate(machines):
    desk = machines.desk.administration()
    desk.put_policy(OPEN, (), NOW, is_observed=False)
    desk.give_authority("laptop", machines.certificates(), NOW)
    miss_delegates_policy(machines)
    desk.take_authority("laptop", machines.certificates(), NOW + DAY_MS)
    machines.tell(machines.desk, machines.vault)
    machines.vault.administration().carry_over_policy()  # as its node does
    machines.tell(machines.vault, machines.desk)
    assert machines.desk.open_rulings().policy.order.text == STRICT


def test_prefixed_watch_rules_stay_in_force_in_a_policy_that_is_carried_over(machines):
    desk = machines.desk.administration()
    desk.put_policy(OPEN, (), NOW, is_observed=False)
    desk.give_authority("laptop", machines.certificates(), NOW)
    machines.share()
    vault = machines.vault.administration()
    signed = vault.put_policy(STRICT + b'#[zmesh 0.7+] may.watch = ["news"]\n', (), NOW + HOUR_MS, is_observed=False)
    desk.take_authority("laptop", machines.certificates(), NOW + DAY_MS)
    machines.tell(machines.desk, machines.vault)
    carried = machines.vault.administration().carry_over_policy()
    assert carried.number > signed.number
    assert machines.vault.policy() == carried.text == STRICT + b'may.watch = ["news"]\n'


def test_a_root_that_has_lost_its_rulings_confirms_the_policy_of_a_delegate_that_it_revokes(machines):
    miss_delegates_policy(machines)
    (path,) = machines.home.glob("desk/*/rulings.msgpack")
    path.unlink()
    root = machines.desk.open_rulings()
    root.merge([machines.vault.open_rulings().policy.data], fail)
    root.store()
    machines.desk.administration().revoke("vault", machines.certificates(), NOW + DAY_MS)
    confirmed = root.reopened().policy
    assert (confirmed.signer, confirmed.order.text) == (None, STRICT)


def test_revoking_an_ordinary_machine_does_not_sign_the_policy_again(machines):
    desk = machines.desk.administration()
    applied = desk.put_policy(OPEN, (), NOW, is_observed=False)
    desk.revoke("laptop", machines.certificates(), NOW + DAY_MS)
    assert machines.desk.open_rulings().policy.order == applied


@pytest.mark.parametrize("number", [TERM_SIZE - 1, TERM_SIZE, 2**62, 2**62 + 1, 2**63 - 2, 2**63 - 1])
@pytest.mark.parametrize("kind", ["policy", "ruling"])
def test_a_delegate_cannot_prevent_its_revocation_by_using_up_the_numbers(machines, kind, number):
    machines.share()
    sign = machines.vault.authority().sign_ruling
    root = machines.desk.rulings()
    if kind == "policy":
        data = sign_policy(order_of(machines, number=number), sign)
    else:
        (delegation,) = (each for each in root.in_force() if each.name == "vault")
        ruling = replace(delegation, number=number, standing=Standing.MEMBER, certificate=b"")
        data = encode_ruling(ruling, *sign(signed_part(ruling)))
    accepted = root.merge([data], fail)
    root.store()

    desk = machines.desk.administration()
    desk.revoke("vault", machines.certificates(), NOW)
    desk.put_policy(STRICT, (), NOW, is_observed=False)
    machines.tell(machines.desk, machines.laptop)
    assert accepts(machines.laptop, identity_of(machines.vault)) == "revoked"
    assert machines.laptop.policy() == STRICT
    assert bool(accepted) == (number < TERM_SIZE if kind == "policy" else number <= 2**62)


def test_machines_are_remembered_by_all_processes_of_a_home(machines):
    one, other = machines.desk.open_rulings(), machines.desk.open_rulings()
    assert one.away_s() == float("inf")
    one.note_members(machines.certificates(machines.desk))
    other.note_members({"laptop/2": identity_of(machines.laptop, "laptop/2").certificate})
    one.note_members(machines.certificates(machines.vault))
    assert (other.members(), other.away_s() < 3600) == (machines.certificates(), True)
