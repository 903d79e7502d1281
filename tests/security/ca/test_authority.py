"""The mesh authority issues certificates and invitations, and redeems each invitation once."""

from __future__ import annotations

import base64
import hashlib
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.security.makers import ADDRESSES, DAY_MS, HOUR_MS, NOW, YEAR_MS, enrolled, founded, identity_of, verifier_of
from zmesh.errors import InvitationError, KeystoreError, UsageError
from zmesh.security import parse_join_string
from zmesh.security.ca import authority as authority_module
from zmesh.security.ca.authority import Authority, AuthorityRecords, AuthorityStore, NameTaken
from zmesh.security.ca.enrolment import EnrolAnswer, EnrolRequest, Invitation, make_request, open_answer, seal_answer
from zmesh.security.crypto.certificates import decode_chain
from zmesh.security.crypto.keys import FileLock, NodeKeys, new_curve_secret, z85_encode
from zmesh.security.keystore import Keystore
from zmesh.security.protocol.chains import MAX_ROLE_LENGTH

ROOT = Path(__file__).parents[3]


@pytest.fixture
def lab(founder: Keystore) -> Authority:
    return founder.authority()


def invited(lab: Authority, valid_ms: int = HOUR_MS) -> Invitation:
    return parse_join_string(lab.create_invitation(NOW, valid_ms, ADDRESSES))


def request_for(invitation: Invitation, name: str = "laptop", keys: NodeKeys | None = None) -> EnrolRequest:
    return make_request(invitation, name, keys or NodeKeys.generate())


def start(action: str, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "tests.security.ca.redeem", action, *arguments]
    return subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def outputs(processes: list[subprocess.Popen[str]]) -> list[str]:
    """Start all processes at the same moment. Returns what each printed."""
    for process in processes:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
    for process in processes:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()
    results = [process.communicate(timeout=60)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(processes)
    return results


# -- certificates ----------------------------------------------------------------------------------------------------


def test_an_issued_certificate_lives_a_year_and_has_the_next_serial(founder: Keystore, lab: Authority) -> None:
    verifier = verifier_of(identity_of(founder, "first"))
    for serial in (2, 3):
        keys = NodeKeys.generate()
        chain = lab.issue(f"node{serial}", keys.curve_public, keys.signing_public, NOW)
        verified = verifier.verify(chain, NOW, keys.curve_public)
        assert (verified.serial, verified.not_after_ms - verified.not_before_ms) == (serial, YEAR_MS)


def test_a_name_belongs_to_its_first_pair_of_keys(lab: Authority) -> None:
    mine, other = NodeKeys.generate(), NodeKeys.generate()
    lab.issue("desk", mine.curve_public, mine.signing_public, NOW)
    lab.issue("desk", mine.curve_public, mine.signing_public, NOW + DAY_MS)
    for curve, signing in ((other, other), (mine, other), (other, mine)):
        with pytest.raises(KeystoreError, match="'desk' belongs to another machine"):
            lab.issue("desk", curve.curve_public, signing.signing_public, NOW)


@pytest.mark.parametrize("name", ["", "desk/2", "a b", "-desk", "x" * 64, "desk\n"])
def test_the_authority_does_not_certify_delegated_or_impossible_names(lab: Authority, name: str) -> None:
    keys = NodeKeys.generate()
    with pytest.raises(KeystoreError, match="invalid machine name"):
        lab.issue(name, keys.curve_public, keys.signing_public, NOW)


# -- invitations -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("valid_ms", [0, -1, 30 * DAY_MS + 1])
def test_the_life_of_an_invitation_is_limited(lab: Authority, valid_ms: int) -> None:
    with pytest.raises(UsageError, match="30 days"):
        lab.create_invitation(NOW, valid_ms, ADDRESSES)


@pytest.mark.parametrize("addresses", [[], ["tcp://10.0.0.5:7650"] * 17])
def test_an_invitation_needs_addresses(lab: Authority, addresses: list[str]) -> None:
    with pytest.raises(UsageError, match="1 to 16 addresses"):
        lab.create_invitation(NOW, HOUR_MS, addresses)


def test_an_invitation_that_is_too_long_is_refused(lab: Authority) -> None:
    with pytest.raises(UsageError, match="do not fit in one invitation"):
        lab.create_invitation(NOW, HOUR_MS, ["tcp://" + "a" * 5000])


def test_invitations_are_limited_in_number(lab: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authority_module, "MAX_INVITATIONS", 3)
    for _ in range(3):
        invited(lab)
    with pytest.raises(UsageError, match="already 3 invitations"):
        invited(lab)
    assert lab.create_invitation(NOW + 8 * DAY_MS, HOUR_MS, ADDRESSES)  # the old ones are forgotten by then


def test_an_invitation_can_be_redeemed_once(lab: Authority) -> None:
    invitation = invited(lab)
    lab.enrol(request_for(invitation), NOW)
    with pytest.raises(InvitationError, match="already used"):
        lab.enrol(request_for(invitation), NOW)


def test_the_same_machine_may_ask_again_when_the_answer_was_lost(lab: Authority) -> None:
    invitation, keys = invited(lab), NodeKeys.generate()
    request = request_for(invitation, keys=keys)
    lab.enrol(request, NOW)
    again = open_answer(invitation, keys, lab.enrol(request, NOW), NOW)
    assert again.name == "laptop"


def test_a_stolen_join_string_cannot_put_a_new_key_under_its_first_users_name(lab: Authority) -> None:
    invitation, victim, thief = invited(lab), NodeKeys.generate(), NodeKeys.generate()
    lab.enrol(request_for(invitation, keys=victim), NOW)
    mixed = NodeKeys(curve_secret=thief.curve_secret, signing_seed=victim.signing_seed)
    with pytest.raises(InvitationError, match="already used"):
        lab.enrol(request_for(invitation, keys=mixed), NOW)


def test_an_invitation_for_several_machines_lets_in_no_more(lab: Authority) -> None:
    invitation = parse_join_string(lab.create_invitation(NOW, HOUR_MS, ADDRESSES, machines=3))
    first, second, third = (request_for(invitation) for _ in range(3))
    for request in (first, second, second, third):  # the answer to the second was lost
        assert lab.enrol(request, NOW).sealed
    with pytest.raises(InvitationError, match="already used"):
        lab.enrol(request_for(invitation), NOW)


def test_an_earlier_machine_that_asks_again_is_counted_once(lab: Authority) -> None:
    invitation = parse_join_string(lab.create_invitation(NOW, HOUR_MS, ADDRESSES, machines=3))
    first, second, third = (request_for(invitation) for _ in range(3))
    for request in (first, second, first, third, second, first, third):
        assert lab.enrol(request, NOW).sealed
    with pytest.raises(InvitationError, match="already used"):
        lab.enrol(request_for(invitation), NOW)


def test_an_earlier_machine_can_repeat_only_its_own_request(lab: Authority) -> None:
    invitation = parse_join_string(lab.create_invitation(NOW, HOUR_MS, ADDRESSES, machines=2))
    other = invited(lab)
    keys = NodeKeys.generate()
    for request in (request_for(invitation, keys=keys), request_for(invitation), request_for(other)):
        lab.enrol(request, NOW)
    for request in (request_for(invitation, "phone", keys), request_for(other, keys=keys)):
        with pytest.raises(InvitationError, match="already used"):
            lab.enrol(request, NOW)
    lab.create_invitation(NOW, HOUR_MS, ADDRESSES, free_name="laptop")
    with pytest.raises(InvitationError, match="already used"):
        lab.enrol(request_for(invitation, keys=keys), NOW)


def test_an_earlier_machine_is_answered_despite_a_corrupt_inventory(lab: Authority, tmp_path: Path) -> None:
    request = request_for(invited(lab))
    lab.enrol(request, NOW)
    next(tmp_path.rglob("inventory.msgpack")).write_bytes(b"corrupt")
    assert lab.enrol(request, NOW).sealed


def test_an_invitation_expires_by_the_authoritys_clock(lab: Authority) -> None:
    invitation = invited(lab)
    with pytest.raises(InvitationError, match="expired 2 minutes ago"):
        lab.enrol(request_for(invitation), NOW + HOUR_MS + 120_000)
    lab.enrol(request_for(invitation), NOW + HOUR_MS)


def test_an_invitation_is_forgotten_a_week_after_its_end(lab: Authority) -> None:
    invitation = invited(lab)
    with pytest.raises(InvitationError, match="unknown to this CA, or expired long ago"):
        lab.enrol(request_for(invitation), NOW + HOUR_MS + 7 * DAY_MS)


def test_an_invitation_of_another_mesh_is_unknown(lab: Authority, tmp_path: Path) -> None:
    other = founded(tmp_path / "other").authority()
    with pytest.raises(InvitationError, match="unknown to this CA"):
        lab.enrol(request_for(invited(other)), NOW)


def test_the_proof_covers_the_whole_request(lab: Authority) -> None:
    invitation, thief = invited(lab), NodeKeys.generate()
    request = request_for(invitation)
    for changes in (
        {"name": "desk"},
        {"curve_public": thief.curve_public},
        {"signing_public": thief.signing_public},
        {"proof": bytes(32)},
        {"proof": b""},
    ):
        with pytest.raises(InvitationError, match="could not prove"):
            lab.enrol(replace(request, **changes), NOW)
    lab.enrol(request, NOW)  # none of that has used it up


@pytest.mark.parametrize("name", ["desk/2", "", "a\nb", "x" * 64])
def test_a_request_with_a_good_proof_for_an_impossible_name_is_refused(lab: Authority, name: str) -> None:
    invitation = invited(lab)
    with pytest.raises(InvitationError, match="machine name is invalid"):
        lab.enrol(request_for(invitation, name), NOW)
    lab.enrol(request_for(invitation), NOW)


@pytest.mark.parametrize(
    "changes",
    [
        {"signing_public": bytes(31)},
        {"curve_public": bytes(40)},
        {"curve_public": b"short"},
        {"invitation_id": b""},
    ],
    ids=str,
)
def test_a_malformed_request_is_an_invitation_error(lab: Authority, changes: dict[str, object]) -> None:
    with pytest.raises(InvitationError):
        lab.enrol(replace(request_for(invited(lab)), **changes), NOW)


def test_an_unusable_curve_key_is_refused_and_the_invitation_stays_open(lab: Authority) -> None:
    invitation, keys = invited(lab), NodeKeys.generate()
    object.__setattr__(keys, "curve_public", z85_encode(bytes(32)))
    with pytest.raises(InvitationError, match="no valid CURVE key"):
        lab.enrol(request_for(invitation, keys=keys), NOW)
    lab.enrol(request_for(invitation), NOW)


def test_a_taken_name_is_given_with_a_number(founder: Keystore, lab: Authority) -> None:
    identity_of(founder, "desk")
    names = []
    for wanted in ("desk", "desk", "d" * 63, "d" * 63):
        invitation, keys = invited(lab), NodeKeys.generate()
        answer = lab.enrol(request_for(invitation, wanted, keys), NOW)
        names.append(open_answer(invitation, keys, answer, NOW).name)
    assert names == ["desk-2", "desk-3", "d" * 63, "d" * 61 + "-2"]


# -- two processes ---------------------------------------------------------------------------------------------------


def test_of_many_processes_redeeming_one_invitation_one_succeeds(founder: Keystore, tmp_path: Path) -> None:
    join_string = founder.authority().create_invitation(NOW, HOUR_MS, ADDRESSES)
    processes = [start("redeem", str(tmp_path / "founder"), join_string, f"laptop{number}") for number in range(4)]
    printed = outputs(processes)
    assert sorted(text.strip() == "enrolled" for text in printed) == [False, False, False, True]
    assert sum("already used" in text for text in printed) == 3


@pytest.mark.slow
def test_inviting_and_redeeming_in_different_processes_loses_nothing(founder: Keystore, tmp_path: Path) -> None:
    home = str(tmp_path / "founder")
    processes = [
        start("invite", home, "20"),
        start("enrol", home, "20", "laptop"),
        start("enrol", home, "20", "laptop"),
    ]
    join_strings, *enrolments = (text.split("\n")[:-1] for text in outputs(processes))
    for join_string in join_strings:
        founder.authority().enrol(request_for(parse_join_string(join_string), "desk"), NOW)
    names, serials = zip(*(line.split() for lines in enrolments for line in lines), strict=True)
    assert len(set(names)) == len(set(serials)) == 40


# -- what each check is worth: without it, the bad thing gets through ------------------------------------------------


@pytest.mark.ablation
@pytest.mark.parametrize(
    ("check", "now_ms"), [("check_unused", NOW), ("check_unexpired", NOW + 2 * HOUR_MS), ("check_proof", NOW)]
)
def test_without_the_check_a_bad_request_is_accepted(
    lab: Authority, monkeypatch: pytest.MonkeyPatch, check: str, now_ms: int
) -> None:
    invitation = invited(lab)
    request = request_for(invitation)
    if check == "check_unused":
        lab.enrol(request_for(invitation), NOW)
    elif check == "check_proof":
        request = replace(request, proof=bytes(32))
    with pytest.raises(InvitationError):
        lab.enrol(request, now_ms)
    monkeypatch.setattr(authority_module, check, lambda *_: None)
    assert lab.enrol(request, now_ms).sealed


@pytest.mark.ablation
def test_without_the_names_owner_an_invitation_takes_a_members_name(
    founder: Keystore, lab: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity_of(founder, "desk")
    monkeypatch.setattr(AuthorityRecords, "may_have", lambda *_: True)
    invitation, keys = invited(lab), NodeKeys.generate()
    answer = lab.enrol(request_for(invitation, "desk", keys), NOW)
    assert decode_chain(open_answer(invitation, keys, answer, NOW).certificate)[0].certificate.name == "desk"


def test_waiting_for_another_process_ends_with_an_error(founder: Keystore, tmp_path: Path) -> None:
    directory = tmp_path / "founder" / "lab" / "authority"
    waiting = AuthorityStore(directory, lock_timeout_s=0.05)
    with (
        AuthorityStore(directory).transaction(NOW),
        pytest.raises(KeystoreError, match=r"another process has held .*ledger\.lock"),
        waiting.transaction(NOW),
    ):
        pytest.fail("two processes were in the ledger at once")


@pytest.mark.ablation
def test_without_the_lock_an_invitation_is_redeemed_twice(
    lab: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invitation = invited(lab)
    monkeypatch.setattr(FileLock, "acquire", lambda *_: None)
    with AuthorityStore(tmp_path / "founder" / "lab" / "authority").transaction(NOW):
        lab.enrol(request_for(invitation), NOW)  # between another process's reading and its writing
    assert lab.enrol(request_for(invitation), NOW).sealed


# -- join strings and answers ------------------------------------------------------------------------------------------


@pytest.fixture
def join_string(founder: Keystore) -> str:
    return founder.authority().create_invitation(NOW, HOUR_MS, ADDRESSES)


def with_body(fields: list[object]) -> str:
    body = msgpack.packb(fields)
    return "zmesh1." + base64.urlsafe_b64encode(body + hashlib.blake2b(body).digest()[:4]).decode().rstrip("=")


def test_a_join_string_has_addresses_and_keys(founder: Keystore, join_string: str) -> None:
    invitation = parse_join_string(join_string)
    identity = identity_of(founder)
    assert invitation.addresses == ADDRESSES
    assert invitation.gate_public == identity.gate_public
    assert invitation.authority_public == identity.authority_public
    assert (invitation.mesh, invitation.mesh_id) == ("lab", identity.mesh_id)
    assert invitation.expires_ms == NOW + HOUR_MS


def test_a_join_string_survives_being_pasted_with_white_space(join_string: str) -> None:
    assert parse_join_string(f"  {join_string}\n") == parse_join_string(join_string)


def test_a_join_string_is_one_shell_word(join_string: str) -> None:
    assert set(join_string.removeprefix("zmesh1.")) <= set(
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    )


def test_every_changed_character_is_noticed(join_string: str) -> None:
    for position, character in enumerate(join_string):
        changed = join_string[:position] + ("A" if character != "A" else "B") + join_string[position + 1 :]
        with pytest.raises(InvitationError):
            parse_join_string(changed)


def test_every_cut_is_noticed(join_string: str) -> None:
    for length in range(len(join_string)):
        with pytest.raises(InvitationError):
            parse_join_string(join_string[:length])


@given(st.text(max_size=200))
def test_any_text_is_refused_in_one_line(text: str) -> None:
    for attempt in (text, f"zmesh1.{text}"):
        with pytest.raises(InvitationError) as caught:
            parse_join_string(attempt)
        assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "change",
    [
        {0: ["tcp://a"] * 17},
        {1: bytes(31)},
        {2: bytes(33)},
        {3: b"lab"},
        {4: b""},
        {5: bytes(16)},
        {6: "soon"},
        {3: "../lab"},
        {3: ""},
        {3: "a/b"},
        {0: "a"},
    ],
    ids=str,
)
def test_a_join_string_of_impossible_fields_is_refused(change: dict[int, object]) -> None:
    fields: list[object] = [["tcp://a:1"], bytes(32), bytes(32), "lab", bytes(16), bytes(32), NOW]
    assert parse_join_string(with_body(fields)).mesh == "lab"
    for position, value in change.items():
        fields[position] = value
    with pytest.raises(InvitationError, match=r"(?i)copy the whole line again"):
        parse_join_string(with_body(fields))
    with pytest.raises(InvitationError, match=r"(?i)copy the whole line again"):
        parse_join_string(with_body([*fields, 1]))


def test_a_very_long_join_string_is_refused_before_it_is_decoded() -> None:
    with pytest.raises(InvitationError, match="4096 characters"):
        parse_join_string("zmesh1." + "A" * 5000)


def test_an_answer_gives_a_certificate_for_the_joiners_keys(founder: Keystore, join_string: str) -> None:
    invitation, keys = parse_join_string(join_string), NodeKeys.generate()
    answer = founder.authority().enrol(make_request(invitation, "laptop", keys), NOW)
    enrolled = open_answer(invitation, keys, answer, NOW)
    assert (enrolled.name, enrolled.mesh) == ("laptop", "lab")
    assert enrolled.keys is keys
    assert enrolled.gate_secret == identity_of(founder).gate_secret


def test_only_the_joiner_can_open_its_answer(founder: Keystore, join_string: str) -> None:
    invitation = parse_join_string(join_string)
    answer = founder.authority().enrol(make_request(invitation, "laptop", NodeKeys.generate()), NOW)
    with pytest.raises(InvitationError, match="cannot read the CA's reply"):
        open_answer(invitation, NodeKeys.generate(), answer, NOW)


def test_every_flipped_byte_of_an_answer_is_noticed(founder: Keystore, join_string: str) -> None:
    invitation, keys = parse_join_string(join_string), NodeKeys.generate()
    sealed = founder.authority().enrol(make_request(invitation, "laptop", keys), NOW).sealed
    for position in range(len(sealed)):
        changed = bytearray(sealed)
        changed[position] ^= 0x80
        with pytest.raises(InvitationError):
            open_answer(invitation, keys, EnrolAnswer(bytes(changed)), NOW)


@given(st.binary(max_size=200))
def test_a_garbage_answer_is_an_invitation_error(garbage: bytes) -> None:
    invitation, keys = parse_join_string(STRANGE_JOIN_STRING), STRANGE_KEYS
    for sealed in (garbage, sealed_bytes(garbage, STRANGE_KEYS)):
        with pytest.raises(InvitationError):
            open_answer(invitation, keys, EnrolAnswer(sealed), NOW)


def test_an_answer_of_another_mesh_is_refused(founder: Keystore, join_string: str, tmp_path: Path) -> None:
    invitation, keys = parse_join_string(join_string), NodeKeys.generate()
    other = founded(tmp_path / "other")
    theirs = parse_join_string(other.authority().create_invitation(NOW, HOUR_MS, ADDRESSES))
    answer = other.authority().enrol(make_request(theirs, "laptop", keys), NOW)
    with pytest.raises(InvitationError, match="came from a different mesh"):
        open_answer(invitation, keys, answer, NOW)
    with pytest.raises(InvitationError, match="invalid signature"):  # the right gate, and still the wrong authority
        open_answer(replace(theirs, authority_public=invitation.authority_public), keys, answer, NOW)
    gate_secret = identity_of(founder).gate_secret
    forged = seal_answer(open_answer(theirs, keys, answer, NOW).certificate, gate_secret, keys.curve_public)
    with pytest.raises(InvitationError, match="a different mesh"):
        open_answer(invitation, keys, forged, NOW)


def test_an_answer_with_a_gate_key_that_does_not_fit_is_refused(founder: Keystore, join_string: str) -> None:
    invitation, keys = parse_join_string(join_string), NodeKeys.generate()
    answer = founder.authority().enrol(make_request(invitation, "laptop", keys), NOW)
    certificate = open_answer(invitation, keys, answer, NOW).certificate
    with pytest.raises(InvitationError, match="came from a different mesh"):
        open_answer(invitation, keys, seal_answer(certificate, new_curve_secret(), keys.curve_public), NOW)


def test_an_answer_for_other_keys_is_refused(founder: Keystore, join_string: str) -> None:
    invitation, keys, other = parse_join_string(join_string), NodeKeys.generate(), NodeKeys.generate()
    gate_secret = identity_of(founder).gate_secret
    for name, curve, signing, words in (
        ("a", other, keys, "does not match the key"),
        ("b", keys, other, "a different signing key"),
    ):
        certificate = founder.authority().issue(name, curve.curve_public, signing.signing_public, NOW)
        with pytest.raises(InvitationError, match=words):
            open_answer(invitation, keys, seal_answer(certificate, gate_secret, keys.curve_public), NOW)


def test_an_answer_with_an_expired_certificate_is_refused(founder: Keystore, join_string: str) -> None:
    invitation, keys = parse_join_string(join_string), NodeKeys.generate()
    answer = founder.authority().enrol(make_request(invitation, "laptop", keys), NOW)
    with pytest.raises(InvitationError, match="clock"):
        open_answer(invitation, keys, answer, NOW + 2 * YEAR_MS)


def test_an_oversize_answer_is_refused_unopened(join_string: str) -> None:
    with pytest.raises(InvitationError, match="8192 bytes"):
        open_answer(parse_join_string(join_string), NodeKeys.generate(), EnrolAnswer(bytes(9000)), NOW)


def sealed_bytes(content: bytes, keys: NodeKeys) -> bytes:
    return seal_answer(content, new_curve_secret(), keys.curve_public).sealed


STRANGE_KEYS = NodeKeys.generate()
STRANGE_JOIN_STRING = with_body([["tcp://a:1"], bytes(range(32)), bytes(range(32)), "lab", bytes(16), bytes(32), NOW])


def test_a_join_string_is_taken_as_people_paste_it(lab: Authority) -> None:
    text = lab.create_invitation(NOW, HOUR_MS, ADDRESSES)
    wanted = parse_join_string(text)
    for pasted in (
        f"  {text}\n",
        f'"{text}"',
        f"zmesh-node --join {text}",
        f"> {text[:70]}\r\n> {text[70:140]}\r\n> {text[140:]}",
        text.replace("--", "\u2013"),
    ):
        assert parse_join_string(pasted) == wanted


# -- roles, renewals and shares ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("roles", "complaint"),
    [
        (["authority"], "grant it with 'zmesh authority'"),
        (["guest", "guest"], "without duplicates"),
        ([f"role{number}" for number in range(100)], "at most"),
        (["two words"], "invalid role name"),
        (["r" * (MAX_ROLE_LENGTH - 1) + "/r"], "invalid role name"),
    ],
)
def test_an_invitation_gives_only_proper_roles(lab, roles, complaint):
    with pytest.raises(UsageError, match=complaint):
        lab.create_invitation(NOW, HOUR_MS, ADDRESSES, roles=roles)


@pytest.mark.parametrize("machines", [0, 1_000_000])
def test_an_invitation_is_for_a_limited_number_of_machines(lab, machines):
    with pytest.raises(UsageError):
        lab.create_invitation(NOW, HOUR_MS, ADDRESSES, machines=machines)


def test_a_renewed_certificate_keeps_its_roles_but_no_share_in_the_authority(founder, tmp_path):
    phone = Keystore(tmp_path / "phone", "lab")
    phone.save_enrolled(enrolled(founder, phone, "phone", roles=["guest"]))
    identity, later = identity_of(phone), NOW + 200 * DAY_MS
    verify = verifier_of(identity).verify
    before = verify(identity.certificate, NOW)
    share = founder.authority().give_share("phone", before.curve_public, before.signing_public, NOW, before.roles)
    renewed = verify(founder.authority().renew(verify(share, NOW), later, is_revoked=lambda holder: False), later)
    assert (renewed.name, renewed.roles, renewed.not_after_ms > before.not_after_ms) == ("phone", ("guest",), True)


def test_the_name_of_another_machine_is_renewed_only_if_that_one_is_revoked(founder, laptop):
    identity = identity_of(laptop)
    verified = verifier_of(identity).verify(identity.certificate, NOW)
    other = replace(verified, curve_public=NodeKeys.generate().curve_public)
    with pytest.raises(NameTaken):
        founder.authority().give_share("laptop", other.curve_public, other.signing_public, NOW)
    with pytest.raises(NameTaken):
        founder.authority().renew(other, NOW, is_revoked=lambda holder: False)
    assert founder.authority().renew(other, NOW, is_revoked=lambda holder: True)
