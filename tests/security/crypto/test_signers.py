"""Statements of membership and broadcasts are signed and checked with real keys and certificates."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from nacl.exceptions import BadSignatureError

from tests.security.makers import NOW, YEAR_MS, founded, identity_of, joined, verifier_of
from zmesh.base.records import Accusation, AccusationReason, Alive, Contact, Left
from zmesh.registry.protocol.messages import signed
from zmesh.security.crypto import certificates
from zmesh.security.crypto.certificates import BroadcastSigner, Identity, StatementSigner
from zmesh.security.crypto.keys import signing_public_of


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> list[Identity]:
    founder = founded(tmp_path_factory.mktemp("founder"))
    return [identity_of(founder, "desk"), identity_of(joined(founder, tmp_path_factory.mktemp("joiner")))]


def signer_of(identity: Identity, now_ms: int = NOW) -> StatementSigner:
    return StatementSigner(identity, verifier_of(identity), lambda: now_ms)


def alive(identity: Identity) -> Alive:
    contact = Contact(identity.node_id, NOW, ("10.0.0.5",), 7650, "m1")
    return signed(Alive(contact, 0, 1, b"h" * 16, identity.certificate), signer_of(identity))


def test_a_signed_statement_is_verified(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    author = alive(laptop)
    accusation = signed(Accusation("laptop", "desk", NOW, 0, AccusationReason.SILENT), signer_of(laptop))
    left = signed(Left("laptop", NOW), signer_of(laptop))
    assert all(signer_of(desk).verify(author, statement) for statement in (author, accusation, left))


def test_a_changed_or_forged_statement_is_refused(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    author, signer = alive(laptop), signer_of(desk)
    moved = replace(author, contact=replace(author.contact, hosts=("10.6.6.6",)))
    forged = signed(Left("laptop", NOW), signer_of(desk))
    assert not signer.verify(moved, moved)
    assert not signer.verify(replace(author, life=1), replace(author, life=1))
    assert not signer.verify(author, forged)
    assert not signer.verify(author, replace(forged, signature=b"short"))


def test_a_statement_under_another_nodes_certificate_is_refused(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    unsigned = replace(alive(laptop), contact=replace(alive(laptop).contact, node_id="desk"))
    assert not signer_of(desk).verify(unsigned, signed(unsigned, signer_of(laptop)))


def test_a_statement_under_an_expired_certificate_or_one_of_another_mesh_is_refused(
    nodes: list[Identity], tmp_path: Path
) -> None:
    desk, laptop = nodes
    stranger = identity_of(founded(tmp_path / "other"), "desk")
    assert not signer_of(laptop).verify(alive(stranger), alive(stranger))
    author = alive(laptop)
    assert not signer_of(desk, NOW + YEAR_MS + 1).verify(author, author)


def test_a_certificate_that_was_checked_once_still_expires(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    clock = [NOW]
    signer = StatementSigner(desk, verifier_of(desk), lambda: clock[0])
    assert signer.verify(alive(laptop), alive(laptop))
    clock[0] += YEAR_MS + 1
    assert not signer.verify(alive(laptop), alive(laptop))


# -- the cache of genuine signatures -----------------------------------------------------------------------------------


def flipped(data: bytes) -> list[bytes]:
    """The data with one bit of one byte changed, for each byte."""
    return [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]


def accepted(author: Identity, payload: bytes, signature: bytes) -> bool:
    try:
        certificates.check_signature(signing_public_of(author.signing_seed), payload, signature)
    except BadSignatureError:
        return False
    return True


def changes_that_pass(author: Identity, other: Identity) -> list[str]:
    """Which changes of a genuine statement are accepted. Each is tried twice, because a refusal must not be cached."""
    statement = alive(author)
    payload, signature = statement.payload(), statement.signature
    assert accepted(author, payload, signature)
    passed = {
        "payload": any(accepted(author, changed, signature) for changed in flipped(payload) * 2),
        "signature": any(accepted(author, payload, changed) for changed in flipped(signature) * 2),
        "author": any(accepted(other, payload, signature) for _ in range(2)),
    }
    return [change for change, has_passed in passed.items() if has_passed]


def test_a_genuine_statement_is_checked_once(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    statement = signed(Left("laptop", NOW + 1), signer_of(laptop))
    before = certificates.check_signature.cache_info()
    assert [signer_of(desk).verify(alive(laptop), statement) for _ in range(3)] == [True] * 3
    after = certificates.check_signature.cache_info()
    assert (after.misses - before.misses, after.hits - before.hits) == (1, 2)


def test_the_cache_does_not_accept_a_statement_that_differs_by_a_bit_or_in_its_author(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    assert changes_that_pass(laptop, desk) == []


@pytest.mark.parametrize(
    ("remembered", "passes"),
    [
        (lambda key, payload, signature: signature, ["payload", "author"]),
        (lambda key, payload, signature: (key, payload), ["signature"]),
        (lambda key, payload, signature: (payload, signature), ["author"]),
    ],
    ids=["by signature", "by payload", "of anybody"],
)
def test_a_cache_with_a_smaller_key_accepts_forgeries(
    nodes: list[Identity],
    monkeypatch: pytest.MonkeyPatch,
    remembered: Callable[[bytes, bytes, bytes], object],
    passes: list[str],
) -> None:
    desk, laptop = nodes
    check, good = certificates.check_signature, set[object]()

    def careless(key: bytes, payload: bytes, signature: bytes) -> None:
        if remembered(key, payload, signature) not in good:
            check(key, payload, signature)
            good.add(remembered(key, payload, signature))

    monkeypatch.setattr(certificates, "check_signature", careless)
    assert changes_that_pass(laptop, desk) == passes


def test_the_cache_of_statements_is_bounded() -> None:
    assert certificates.check_signature.cache_info().maxsize == certificates.MAX_STATEMENTS


# -- broadcasts --------------------------------------------------------------------------------------------------------

PUBLISHED = b"*\0a message"


def broadcast_signer_of(identity: Identity, now_ms: int = NOW) -> BroadcastSigner:
    return BroadcastSigner(identity, verifier_of(identity), lambda: now_ms)


def test_a_broadcast_is_verified_by_its_signature(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    assert broadcast_signer_of(desk).is_genuine(
        "laptop", laptop.certificate, PUBLISHED, broadcast_signer_of(laptop).sign(PUBLISHED)
    )


def test_a_changed_or_forged_broadcast_is_refused(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    signer, signature = broadcast_signer_of(desk), broadcast_signer_of(laptop).sign(PUBLISHED)
    assert not signer.is_genuine("laptop", laptop.certificate, PUBLISHED + b"!", signature)
    assert not signer.is_genuine("laptop", laptop.certificate, PUBLISHED, broadcast_signer_of(desk).sign(PUBLISHED))
    assert not signer.is_genuine("laptop", laptop.certificate, PUBLISHED, b"short")


def test_the_signature_of_a_broadcast_covers_the_nodes_name(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    signature = broadcast_signer_of(laptop).sign(PUBLISHED)
    assert not broadcast_signer_of(desk).is_genuine("desk", laptop.certificate, PUBLISHED, signature), (
        "the certificate is another's"
    )
    assert not broadcast_signer_of(desk).is_genuine("desk", desk.certificate, PUBLISHED, signature)


def test_a_permanent_machines_signature_is_no_proof_of_a_stored_message(nodes: list[Identity]) -> None:
    desk, laptop = nodes
    signature = broadcast_signer_of(laptop).sign(PUBLISHED)
    assert not broadcast_signer_of(desk).has_signed("laptop", laptop.certificate, PUBLISHED, signature)


def test_a_broadcast_under_an_expired_certificate_or_one_of_another_mesh_is_refused(
    nodes: list[Identity], tmp_path: Path
) -> None:
    desk, laptop = nodes
    stranger = identity_of(founded(tmp_path / "elsewhere"), "laptop")
    assert not broadcast_signer_of(desk).is_genuine(
        "laptop", stranger.certificate, PUBLISHED, broadcast_signer_of(stranger).sign(PUBLISHED)
    )
    late = broadcast_signer_of(desk, NOW + 100 * YEAR_MS)
    assert not late.is_genuine("laptop", laptop.certificate, PUBLISHED, broadcast_signer_of(laptop).sign(PUBLISHED))
