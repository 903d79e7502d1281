"""Sealed data: its readers open it, and nobody else; who has sealed it, and for what, cannot be changed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.security.makers import NOW, YEAR_MS, founded
from zmesh import Refused, UsageError
from zmesh.security import IdentityLock, Keystore, Verifier
from zmesh.security.sealing import MAGIC, Sealer

Claim = Callable[..., IdentityLock]
DATA = b"the code of the door is 1234"


class Members:
    """The nodes of a mesh, each with its keys."""

    def __init__(self, keystore: Keystore, claim: Claim, *names: str) -> None:
        self.locks = {name: claim(keystore, name) for name in names}
        self.now_ms = NOW

    def sealer(self, name: str) -> Sealer:
        identity = self.locks[name].identity
        verifier = Verifier(identity.mesh_id, identity.authority_public)
        return Sealer(lambda: identity, verifier, self._certificate_of, lambda: self.now_ms)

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
        with pytest.raises(Refused, match=f"desk has sealed it for lamp, and not for {other}"):
            members.sealer(other).open(sealed, "notes")


def test_it_counts_for_one_purpose(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "value of door")
    with pytest.raises(Refused, match="for 'value of door', and not for 'value of safe'"):
        members.sealer("lamp").open(sealed, "value of safe")


def test_it_can_be_opened_long_after_its_sender_has_a_new_certificate(members: Members) -> None:
    sealed = members.sealer("desk").seal(DATA, ["lamp"], "notes")
    members.now_ms = NOW + 5 * YEAR_MS
    assert members.sealer("lamp").open(sealed, "notes").data == DATA


def test_a_stranger_cannot_seal_in_the_name_of_a_member(members: Members, claim: Claim, tmp_path: Path) -> None:
    strangers = Members(founded(tmp_path / "other"), claim, "desk")
    strangers.locks["lamp"] = members.locks["lamp"]  # its certificate is no secret
    with pytest.raises(UsageError, match="nothing can be sealed for 'lamp'"):
        strangers.sealer("desk").seal(DATA, ["lamp"], "notes")
    sealed = strangers.sealer("desk").seal(DATA, ["desk"], "notes")
    with pytest.raises(Refused, match="cannot prove its identity"):
        members.sealer("desk").open(sealed, "notes")


def test_mistakes_are_explained(members: Members) -> None:
    sealer = members.sealer("desk")
    with pytest.raises(UsageError, match="no node of that name is known here now"):
        sealer.seal(DATA, ["nobody"], "notes")
    with pytest.raises(UsageError, match="for 1 to 1000 nodes, not for 0"):
        sealer.seal(DATA, [], "notes")
    for data in (b"", DATA, MAGIC, MAGIC + b"x" * 100):
        with pytest.raises(Refused, match="it is not sealed, or was changed"):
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
