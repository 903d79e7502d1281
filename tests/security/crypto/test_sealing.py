"""Sealed data: its readers open it, and nobody else; who has sealed it, and for what, cannot be changed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.security.makers import NOW, YEAR_MS, founded, verifier_of
from zmesh import Refused, UsageError
from zmesh.security.crypto.certificates import Verifier
from zmesh.security.crypto.sealing import (
    MAGIC,
    MAX_READERS,
    Sealer,
    purpose_of_data,
    purpose_of_message,
    purpose_of_publication,
    purpose_of_value,
    sealed_purpose,
)
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import IdentityLock

Claim = Callable[..., IdentityLock]
DATA = b"the code of the door is 1234"


class Members:
    """The nodes of a mesh, each with its keys."""

    def __init__(self, keystore: Keystore, claim: Claim, *names: str) -> None:
        self.locks = {name: claim(keystore, name) for name in names}
        self.now_ms = NOW
        self.revoked: dict[str, str] = {}

    def sealer(self, name: str, **changed: object) -> Sealer:
        identity = replace(self.locks[name].identity, **changed)
        return Sealer(
            lambda: identity,
            verifier_of(identity),
            self._certificate_of,
            lambda: self.now_ms,
            lambda node_id: self.revoked.get(node_id, ""),
        )

    def _certificate_of(self, name: str) -> bytes | None:
        return self.locks[name].identity.certificate if name in self.locks else None


@pytest.fixture
def members(founder: Keystore, claim: Claim) -> Members:
    return Members(founder, claim, "desk", "lamp", "relay")


def test_its_readers_open_it_and_know_who_has_sealed_it(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp", "desk"], "notes")
    assert DATA not in sealed
    for reader in ("lamp", "desk"):
        opened = members.sealer(reader).open(sealed, "notes")
        assert (opened.data, opened.node_id, opened.sealed_ms) == (DATA, "desk", NOW)


def test_nobody_else_does_not_even_the_sender(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "notes")
    for other in ("relay", "desk"):
        with pytest.raises(Refused, match=f"sealed by desk for lamp, not for {other}"):
            members.sealer(other).open(sealed, "notes")


def test_data_for_all_members_can_be_read_only_in_their_mesh(members: Members) -> None:
    encrypted = members.sealer("desk").encrypt_for_members(DATA)
    assert members.sealer("lamp").decrypt_as_member(encrypted) == DATA
    assert members.sealer("desk").encrypt_for_members(b"other")[:24] != encrypted[:24]
    with pytest.raises(Refused, match="encrypted in another mesh"):
        members.sealer("lamp", gate_secret=b"0" * 40).decrypt_as_member(encrypted)


def test_stored_data_for_all_members_stays_readable(members: Members) -> None:
    stored = bytes.fromhex("645cba58974ef73325a4cf1d6a5fd52d158b13cdb43383a14426b029e68bc7d47ddb781e6d8821c0bc030243")
    assert members.sealer("desk", gate_secret=b"0" * 40).decrypt_as_member(stored) == b"1234"


def test_it_counts_for_one_purpose(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "value of door")
    with pytest.raises(Refused, match="for the purpose 'value of door', not for 'value of safe'"):
        members.sealer("lamp").open(sealed, "value of safe")


def test_it_can_be_opened_long_after_its_sender_has_a_new_certificate(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "notes")
    members.now_ms = NOW + 5 * YEAR_MS
    assert members.sealer("lamp").open(sealed, "notes").data == DATA


def test_a_stranger_cannot_seal_in_the_name_of_a_member(members: Members, claim: Claim, tmp_path: Path) -> None:
    strangers = Members(founded(tmp_path / "other"), claim, "desk")
    strangers.locks["lamp"] = members.locks["lamp"]  # its certificate is no secret
    with pytest.raises(UsageError, match="cannot seal data for 'lamp'"):
        strangers.sealer("desk").seal(DATA, ["lamp"], "notes")
    sealed = strangers.sealer("desk").seal(DATA, ["desk"], "notes")
    with pytest.raises(Refused, match="sender's certificate is invalid"):
        members.sealer("desk").open(sealed, "notes")


def test_a_member_cannot_seal_in_the_name_of_another(members):
    sealed = members.sealer("relay", node_id="desk").seal(DATA, ["lamp"], "notes")
    with pytest.raises(Refused, match="signed and encrypted by desk, but the sender's certificate has another name"):
        members.sealer("lamp").open(sealed, "notes")


def test_a_seal_with_the_certificate_of_another_is_refused(members):
    of_desk = members.locks["desk"].identity.certificate
    sealed = members.sealer("relay", node_id="desk", certificate=of_desk).seal(DATA, ["lamp"], "notes")
    with pytest.raises(Refused, match="the data was modified after desk sealed"):
        members.sealer("lamp").open(sealed, "notes")


@pytest.mark.parametrize("sealed_ms", [NOW - YEAR_MS, NOW + 20 * YEAR_MS])
def test_a_seal_from_outside_the_life_of_its_certificate_is_refused(members, sealed_ms):
    desk, lamp = members.locks["desk"].identity, members.locks["lamp"].identity
    times = iter([NOW, sealed_ms])  # to check the reader's certificate, and to date the seal
    sealer = Sealer(lambda: desk, verifier_of(desk), lambda name: lamp.certificate, lambda: next(times))
    with pytest.raises(Refused, match="when the certificate of desk was not valid"):
        members.sealer("lamp").open(sealer.seal(DATA, ["lamp"], "notes"), "notes")


def test_nothing_is_sealed_for_a_key_that_is_not_the_readers_now(members):
    members.revoked["relay"] = "it was stolen"
    with pytest.raises(UsageError, match="cannot seal data for 'relay': it was stolen"):
        members.sealer("desk").seal(DATA, ["lamp", "relay"], "notes")
    members.locks["safe"] = members.locks["lamp"]
    with pytest.raises(UsageError, match="that node's certificate belongs to 'lamp'"):
        members.sealer("desk").seal(DATA, ["safe"], "notes")
    members.now_ms = NOW + 20 * YEAR_MS
    with pytest.raises(UsageError, match=r"cannot seal data for 'lamp'.*expired"):
        members.sealer("desk").seal(DATA, ["lamp"], "notes")


def test_a_reader_with_a_new_key_learns_why_it_cannot_open(members):
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "notes")
    with pytest.raises(Refused, match="for a different key of lamp"):
        members.sealer("relay", node_id="lamp").open(sealed, "notes")


def test_the_purpose_can_be_read_without_a_key(members):
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "notes")
    assert [sealed_purpose(data) for data in (sealed, DATA, sealed[:-1])] == ["notes", "", "unknown"]


def test_no_purpose_can_be_taken_for_another():
    purposes = [
        *(purpose_of_message(*agents) for agents in ((1, 2), (2, 1), (1, 3), (3, 2))),
        *(purpose_of_publication(*terms) for terms in ((1, "2"), (1, "None"), (1, None), (2, None))),
        *(purpose_of_value(key) for key in ("door", "safe")),
        *(purpose_of_data(text) for text in ("door", purpose_of_value("door"), purpose_of_message(1, 2))),
    ]
    assert len(set(purposes)) == len(purposes)


def test_mistakes_are_explained(members: Members) -> None:
    sealer = members.sealer("desk")
    with pytest.raises(UsageError, match="no such node is known"):
        sealer.seal(DATA, ["nobody"], "notes")
    with pytest.raises(UsageError, match="for 1 to 1000 nodes, not 0"):
        sealer.seal(DATA, [], "notes")
    with pytest.raises(UsageError, match="for 1 to 1000 nodes, not 1001"):
        sealer.seal(DATA, ["lamp"] * (MAX_READERS + 1), "notes")
    assert members.sealer("lamp").open(sealer.seal(DATA, ["lamp"] * MAX_READERS, "notes"), "notes").data == DATA
    for readers in ("lamp", 5, [7]):
        with pytest.raises(UsageError, match="readers must be a list of node names"):
            sealer.seal(DATA, readers, "notes")
    for data in (b"", DATA, MAGIC, MAGIC + b"x" * 100, b"x" + sealer.seal(DATA, ["desk"], "notes")[1:]):
        with pytest.raises(Refused, match=r"is not sealed .*, or was modified"):
            sealer.open(data, "notes")


KEPT: dict[str, tuple[Sealer, bytes]] = {}


@settings(max_examples=100)
@given(data=st.data())
def test_any_flipped_bit_is_noticed(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    if not KEPT:
        keystore = founded(tmp_path_factory.mktemp("sealing"))
        lock = keystore.claim("desk", client=False, now_ms=NOW)
        identity = lock.identity
        verifier = Verifier(identity.mesh_id, identity.authority_public)
        sealer = Sealer(lambda: identity, verifier, lambda name: identity.certificate, lambda: NOW)
        lock.release()
        KEPT["one"] = sealer, sealer.seal(DATA, ["desk"], "notes")
    sealer, sealed = KEPT["one"]
    assert sealer.open(sealed, "notes").data == DATA
    at, bit = data.draw(st.integers(0, len(sealed) - 1)), data.draw(st.integers(0, 7))
    with pytest.raises(Refused):
        sealer.open(sealed[:at] + bytes([sealed[at] ^ 1 << bit]) + sealed[at + 1 :], "notes")
