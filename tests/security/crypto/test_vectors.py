"""The test vectors of docs/spec/04-trust.md: made again here, and read by other decoders than ours."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgpack
import msgspec
import pytest
from nacl.bindings import crypto_aead_chacha20poly1305_ietf_decrypt
from nacl.public import PrivateKey, SealedBox
from nacl.secret import SecretBox
from nacl.signing import VerifyKey

from zmesh.security import Invitation, parse_join_string
from zmesh.security.auditing.verify import read_checkpoint
from zmesh.security.ca.enrolment import make_join_string, make_request
from zmesh.security.crypto.certificates import Verifier, encode_chain, sign
from zmesh.security.crypto.keys import (
    NodeKeys,
    curve_public_of,
    fingerprint_of,
    mesh_id_of,
    signing_public_of,
    z85_decode,
    z85_encode,
)
from zmesh.security.crypto.sealing import Sealer, purpose_of_message
from zmesh.security.crypto.session_keys import SessionKeyCache
from zmesh.security.protocol.amendments import Amendment
from zmesh.security.protocol.chains import Certificate

VECTORS = Path(__file__).parents[3] / "docs" / "spec" / "vectors" / "04-trust.json"
START = 1_700_000_000_000
DAY_MS = 86_400_000
ADDRESSES = ("tcp://10.0.0.5:7650", "tcp://[fd00::2]:7650")


@pytest.fixture(scope="module")
def vectors() -> dict[str, str]:
    return cast("dict[str, str]", json.loads(VECTORS.read_text(encoding="utf-8")))


def raw(vectors: dict[str, str], name: str) -> bytes:
    return bytes.fromhex(vectors[name])


def keys(vectors: dict[str, str], owner: str) -> NodeKeys:
    return NodeKeys(
        curve_secret=z85_encode(raw(vectors, f"{owner}_curve_secret")),
        signing_seed=raw(vectors, f"{owner}_signing_seed"),
    )


def test_the_page_has_every_vector(vectors: dict[str, str]) -> None:
    assert len(vectors) == 23


def test_derived_keys_and_names(vectors: dict[str, str]) -> None:
    node = keys(vectors, "node")
    authority_public = signing_public_of(raw(vectors, "authority_seed"))
    assert authority_public == raw(vectors, "authority_public")
    assert mesh_id_of(authority_public) == vectors["mesh_id"]
    assert z85_decode(node.curve_public) == raw(vectors, "node_curve_public")
    assert node.curve_public.decode() == vectors["node_curve_public_z85"]
    assert node.signing_public == raw(vectors, "node_signing_public")
    assert fingerprint_of(node.curve_public) == vectors["node_fingerprint"]


def test_the_chains_are_made_again(vectors: dict[str, str]) -> None:
    node, delegate = keys(vectors, "node"), keys(vectors, "delegate")
    root = Certificate(
        mesh_id=vectors["mesh_id"],
        name="desk",
        serial=7,
        curve_key=z85_decode(node.curve_public),
        signing_key=node.signing_public,
        issuer="",
        not_before_ms=START,
        not_after_ms=START + 365 * DAY_MS,
    )
    leaf = Certificate(
        mesh_id=vectors["mesh_id"],
        name="desk/2",
        serial=72623859790382856,
        curve_key=z85_decode(delegate.curve_public),
        signing_key=delegate.signing_public,
        issuer="desk",
        not_before_ms=START + 1000,
        not_after_ms=START + 1000 + 30 * DAY_MS,
    )
    signed_root = sign(root, raw(vectors, "authority_seed"))
    assert encode_chain([signed_root]).hex() == vectors["node_chain"]
    assert encode_chain([sign(leaf, node.signing_seed), signed_root]).hex() == vectors["delegated_chain"]


def test_the_chains_verify(vectors: dict[str, str]) -> None:
    verifier = Verifier(vectors["mesh_id"], raw(vectors, "authority_public"))
    for name, owner, chain in (("desk", "node", "node_chain"), ("desk/2", "delegate", "delegated_chain")):
        verified = verifier.verify(raw(vectors, chain), START + 2000, keys(vectors, owner).curve_public)
        assert verified.name == name


def test_another_decoder_reads_the_chain_as_the_page_says(vectors: dict[str, str]) -> None:
    (leaf, leaf_signature), (root, root_signature) = msgpack.unpackb(raw(vectors, "delegated_chain"))
    assert msgpack.unpackb(leaf)[:3] == [vectors["mesh_id"], "desk/2", 72623859790382856]
    assert msgpack.unpackb(leaf)[5:] == ["desk", START + 1000, START + 1000 + 30 * DAY_MS, []]
    assert msgpack.unpackb(root)[1:] == [
        "desk",
        7,
        raw(vectors, "node_curve_public"),
        raw(vectors, "node_signing_public"),
        "",
        START,
        START + 365 * DAY_MS,
        [],
    ]
    context = b"zmesh certificate 1\0"
    VerifyKey(raw(vectors, "authority_public")).verify(context + root, root_signature)
    VerifyKey(raw(vectors, "node_signing_public")).verify(context + leaf, leaf_signature)


def test_another_encoder_makes_the_same_bytes(vectors: dict[str, str]) -> None:
    links = msgpack.unpackb(raw(vectors, "delegated_chain"))
    again = [[msgpack.packb(msgpack.unpackb(body)), signature] for body, signature in links]
    assert msgpack.packb(again) == raw(vectors, "delegated_chain")


def test_the_join_string_is_made_again_and_read(vectors: dict[str, str]) -> None:
    gate_public = curve_public_of(z85_encode(raw(vectors, "gate_secret")))
    invitation = Invitation(
        addresses=ADDRESSES,
        gate_public=gate_public,
        authority_public=raw(vectors, "authority_public"),
        mesh="lab",
        mesh_id=vectors["mesh_id"],
        invitation_id=raw(vectors, "invitation_id"),
        secret=raw(vectors, "invitation_secret"),
        expires_ms=START + 3_600_000,
    )
    assert make_join_string(invitation) == vectors["join_string"]
    parsed = parse_join_string(vectors["join_string"])
    assert parsed == invitation
    assert parsed.secret == invitation.secret


def test_another_decoder_reads_the_join_string_as_the_page_says(vectors: dict[str, str]) -> None:
    encoded = vectors["join_string"].removeprefix("zmesh1.")
    data = base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
    assert data[-4:] == hashlib.blake2b(data[:-4]).digest()[:4]
    addresses, _gate, authority, mesh, invitation_id, secret, expires_ms = msgpack.unpackb(data[:-4])
    assert (tuple(addresses), mesh, expires_ms) == (ADDRESSES, "lab", START + 3_600_000)
    assert authority == raw(vectors, "authority_public")
    assert (invitation_id, secret) == (raw(vectors, "invitation_id"), raw(vectors, "invitation_secret"))


def test_the_proof_is_the_hmac_that_the_page_says(vectors: dict[str, str]) -> None:
    joiner = keys(vectors, "delegate")
    request = make_request(parse_join_string(vectors["join_string"]), "laptop", joiner)
    assert request.proof.hex() == vectors["enrol_proof"]
    covered = msgpack.packb(
        ["zmesh enrol 1", request.invitation_id, "laptop", z85_decode(joiner.curve_public), joiner.signing_public]
    )
    assert hmac.digest(raw(vectors, "invitation_secret"), covered, "sha256").hex() == vectors["enrol_proof"]


def test_a_sealed_value_opens_as_the_page_says(vectors: dict[str, str]) -> None:
    """With libsodium and MessagePack alone."""
    sealed, delegate = raw(vectors, "sealed_value"), keys(vectors, "delegate")
    magic = b"\0zmesh sealed 1\0"
    assert sealed.startswith(magic)
    signature, body = sealed[len(magic) : len(magic) + 64], sealed[len(magic) + 64 :]
    VerifyKey(raw(vectors, "node_signing_public")).verify(b"zmesh seal 1\0" + body, signature)
    sender, at_ms, purpose, readers, ciphertext, certificate = msgpack.unpackb(body)
    assert (sender, at_ms, purpose) == ("desk", START + 2000, "value of door")
    assert certificate == raw(vectors, "node_chain")
    ((reader, wrapped),) = readers
    assert reader == "desk/2"
    key = SealedBox(PrivateKey(z85_decode(delegate.curve_secret))).decrypt(wrapped)
    assert SecretBox(key).decrypt(ciphertext) == b"1234"


def test_a_message_with_a_session_key_opens_as_the_page_says(vectors: dict[str, str]) -> None:
    message = raw(vectors, "session_message")
    assert message.startswith(b"\0zmesh sealed 2\0")
    end = 18 + int.from_bytes(message[16:18], "big")
    sealed_key = message[18:end]
    body = sealed_key[80:]
    VerifyKey(raw(vectors, "node_signing_public")).verify(b"zmesh seal 1\0" + body, sealed_key[16:80])
    _, _, purpose, ((_, wrapped),), ciphertext, _ = msgpack.unpackb(body)
    assert purpose == "session key for message from agent 7 to agent 2"
    box = SealedBox(PrivateKey(z85_decode(keys(vectors, "delegate").curve_secret)))
    key = SecretBox(box.decrypt(wrapped)).decrypt(ciphertext)
    nonce = message[end : end + 12]
    assert nonce == bytes(11) + b"\1"
    digest = hashlib.sha256(message[:end]).digest()
    assert crypto_aead_chacha20poly1305_ietf_decrypt(message[end + 12 :], digest, nonce, key) == b"1234"


def test_a_node_opens_both_sealed_formats(vectors: dict[str, str]) -> None:
    identity = SimpleNamespace(
        node_id="desk/2",
        mesh_id=vectors["mesh_id"],
        authority_public=raw(vectors, "authority_public"),
        curve_secret=keys(vectors, "delegate").curve_secret,
    )
    verifier = Verifier(identity.mesh_id, identity.authority_public)
    cache = SessionKeyCache(Sealer(lambda: identity, verifier, lambda name: None, lambda: START))
    assert cache.open("desk", [raw(vectors, "sealed_value")], "value of door") == [b"1234"]
    assert cache.open("desk", [raw(vectors, "session_message")], purpose_of_message(7, 2)) == [b"1234"]


def test_a_checkpoint_of_an_audit_log_is_signed_as_the_page_says(vectors: dict[str, str]) -> None:
    data = raw(vectors, "audit_checkpoint")
    body, signature, certificate = msgpack.unpackb(data)
    VerifyKey(raw(vectors, "node_signing_public")).verify(b"zmesh audit checkpoint 1\0" + body, signature)
    assert certificate == raw(vectors, "node_chain")
    assert msgpack.unpackb(body) == [vectors["mesh_id"], "desk/2", "0f" * 16, 42, "a0" * 32, "desk", START + 2000]
    read = read_checkpoint(data, vectors["mesh_id"], raw(vectors, "authority_public"))
    assert (read.node, read.number, read.witness) == ("desk/2", 42, "desk")


def test_an_amendment_has_the_content_and_the_subject_of_the_page(vectors: dict[str, str]) -> None:
    amendment = msgspec.msgpack.decode(raw(vectors, "amendment_content"), type=Amendment)
    assert (amendment.roles, amendment.subject) == (("guest",), raw(vectors, "amendment_subject"))
