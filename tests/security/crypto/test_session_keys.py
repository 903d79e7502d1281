"""A session key serves one sender, one reader and one purpose, for a limited time."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tests.security.crypto.test_sealing import DATA, Claim, Members
from tests.security.makers import NOW, verifier_of
from zmesh import Refused
from zmesh.security.crypto.session_keys import MAX_CACHED_KEYS, SESSION_MAGIC, SessionKey, SessionKeyCache
from zmesh.security.keystore import Keystore


@pytest.fixture
def members(founder: Keystore, claim: Claim) -> Members:
    return Members(founder, claim, "desk", "lamp", "relay")


def new_key(members: Members) -> SessionKey:
    return SessionKey(members.sealer("desk"), "lamp", "notes")


def test_messages_open_in_any_order_and_among_other_keys_and_formats(members: Members) -> None:
    key = new_key(members)
    first, _lost, third, fourth = map(key.seal, [b"1", b"2", b"3", b""])
    signed = members.sealer("desk").seal(b"signed", ["lamp"], "notes")
    payloads = [third, signed, fourth, new_key(members).seal(b"other"), first]
    opened = SessionKeyCache(members.sealer("lamp")).open("desk", payloads, "notes")
    assert opened == [b"3", b"signed", b"", b"other", b"1"]


def test_no_nonce_is_used_twice(members: Members) -> None:
    key = new_key(members)
    sealed = {key.seal(DATA) for _ in range(300)}
    assert len(sealed) == 300
    assert all(DATA not in each and len(each) == len(DATA) + key.overhead_bytes for each in sealed)


def test_a_cached_key_serves_only_its_sender_reader_and_purpose(members: Members) -> None:
    sealed = [new_key(members).seal(DATA)]
    cache = SessionKeyCache(members.sealer("lamp"))
    assert cache.open("desk", sealed, "notes") == [DATA]
    with pytest.raises(Refused, match="by desk, but sent by relay"):
        cache.open("relay", sealed, "notes")
    with pytest.raises(Refused, match="not for 'session key for orders'"):
        cache.open("desk", sealed, "orders")
    for other in ("relay", "desk"):
        with pytest.raises(Refused, match=f"for lamp, not for {other}"):
            SessionKeyCache(members.sealer(other)).open("desk", sealed, "notes")


def test_a_session_key_is_refused_where_a_signature_is_required(members: Members) -> None:
    with pytest.raises(Refused, match="not sealed"):
        members.sealer("lamp").open(new_key(members).seal(DATA), "notes")


def test_every_modified_or_truncated_message_is_refused(members: Members) -> None:
    sealed = new_key(members).seal(DATA)
    cache = SessionKeyCache(members.sealer("lamp"))
    for index, byte in enumerate(sealed):
        for damaged in (sealed[:index], sealed[:index] + bytes([byte ^ 1]) + sealed[index + 1 :]):
            with pytest.raises(Refused):
                cache.open("desk", [sealed, damaged], "notes")


def test_a_key_of_the_wrong_size_is_refused(members: Members) -> None:
    sealed_key = members.sealer("desk").seal(b"short", ["lamp"], "session key for notes")
    payload = SESSION_MAGIC + len(sealed_key).to_bytes(2) + sealed_key + bytes(28)
    with pytest.raises(Refused, match="has 5 bytes instead of 32"):
        SessionKeyCache(members.sealer("lamp")).open("desk", [payload], "notes")


def test_a_key_is_valid_for_a_minute(members: Members) -> None:
    key = new_key(members)
    for age_ms, is_valid in ((-1, False), (0, True), (60_000, True), (60_001, False)):
        members.now_ms = NOW + age_ms
        assert key.is_valid() is is_valid


def test_a_key_expires_with_the_certificates(members: Members) -> None:
    identities = [members.locks[name].identity for name in ("desk", "lamp")]
    members.now_ms = min(verifier_of(each).verify(each.certificate, NOW).not_after_ms for each in identities)
    key = new_key(members)
    assert key.is_valid()
    members.now_ms += 1
    assert not key.is_valid()


def test_a_key_is_invalid_once_its_reader_is_revoked_or_has_another_certificate(members: Members) -> None:
    key = new_key(members)
    members.revoked["lamp"] = "lamp was revoked"
    assert not key.is_valid()
    members.revoked.clear()
    members.locks["lamp"] = members.locks["relay"]
    assert not key.is_valid()


@pytest.mark.slow
def test_the_cache_is_bounded_and_an_evicted_key_still_works(members: Members) -> None:
    sealer = Mock(wraps=members.sealer("lamp"))
    cache = SessionKeyCache(sealer)
    sealed = [new_key(members).seal(DATA) for _ in range(MAX_CACHED_KEYS + 1)]
    assert set(cache.open("desk", [*sealed, sealed[1], sealed[0]], "notes")) == {DATA}
    assert sealer.open_from.call_count == len(sealed) + 1  # only the oldest key was decrypted again
