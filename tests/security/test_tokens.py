"""The file of tokens."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq

from zmesh import KeystoreError, UsageError
from zmesh.security.crypto.keys import save
from zmesh.security.tokens import MAX_TOKENS, Token, TokenFile, Tokens, limits_of


def test_a_token_is_found_until_it_expires_or_is_revoked(tmp_path: Path) -> None:
    maker, gateway = Tokens(tmp_path), Tokens(tmp_path)  # in two processes
    assert gateway.find("zmt_none", 0) is None
    text, made = maker.make("anna", 1000, 5.0, roles=["guest"], may=["ask map"])
    assert gateway.find(text, 5999) == made
    assert gateway.find(text, 6000) is None
    assert gateway.find(text + "x", 1000) is None
    other, _ = maker.make(None, 1000, 5.0)
    maker.revoke("anna", 1000)
    assert (gateway.find(text, 1000), gateway.find(other, 1000) is not None) == (None, True)


def test_a_token_keeps_its_roles_and_limits(tmp_path):
    text, _ = Tokens(tmp_path).make("anna", 1000, 5.0, roles=["guest"], may=["ask map"])
    found = Tokens(tmp_path).find(text, 1000)
    assert (found.name, found.made_ms, found.roles, found.may) == ("anna", 1000, ("guest",), ("ask map",))
    assert [str(grant) for grant in found.limits().grants] == ["everyone may ask map"]


@pytest.mark.parametrize("differs", ["inode", "time", "size"])
def test_a_changed_file_is_noticed_by_any_of_its_marks(tmp_path, differs):
    """A file system may give a new file the inode of an old one, and its clock may be coarse."""
    (elsewhere := tmp_path / "elsewhere").mkdir()
    old, _ = Tokens(tmp_path).make("anna", 0, 5.0)
    new, _ = Tokens(elsewhere).make("annabel" if differs == "size" else "anna", 0, 5.0)
    gateway, path = Tokens(tmp_path), tmp_path / "tokens.msgpack"
    assert gateway.find(old, 0) is not None
    before = path.stat()
    if differs == "inode":
        (elsewhere / path.name).replace(path)
    else:
        path.write_bytes((elsewhere / path.name).read_bytes())
    os.utime(path, ns=(0, before.st_mtime_ns + (2 * 10**9 if differs == "time" else 0)))
    assert (path.stat().st_size != before.st_size) is (differs == "size")
    assert gateway.find(old, 0) is None
    assert gateway.find(new, 0) is not None


def test_removing_the_file_ends_all_tokens(tmp_path):
    gateway = Tokens(tmp_path)
    text, _ = gateway.make(None, 0, 5.0)
    assert gateway.find(text, 0) is not None
    (tmp_path / "tokens.msgpack").unlink()
    assert gateway.find(text, 0) is None


def test_revoking_an_unknown_name_lists_those_that_there_are(tmp_path):
    tokens = Tokens(tmp_path)
    tokens.make("anna", 0, 5.0)
    with pytest.raises(UsageError, match="there is no token 'ann'; existing tokens: anna"):
        tokens.revoke("ann", 0)
    Tokens(tmp_path).revoke("anna", 0)  # the failure has left no lock
    assert tokens.all(0) == []


def test_processes_that_make_tokens_at_once_lose_none(tmp_path):
    with ThreadPoolExecutor(4) as pool:
        made = list(pool.map(lambda _: Tokens(tmp_path).make(None, 0, 5.0)[1], range(12)))
    assert set(Tokens(tmp_path).all(0)) == set(made)


def test_the_number_of_tokens_is_limited(tmp_path):
    almost_all = tuple(Token(f"t{number}", b"", 0, 5000) for number in range(MAX_TOKENS - 1))
    save(tmp_path / "tokens.msgpack", TokenFile(almost_all))
    Tokens(tmp_path).make("last", 0, 5.0)
    with pytest.raises(UsageError, match="revoke some first"):
        Tokens(tmp_path).make("more", 0, 5.0)


def test_a_text_is_no_list_of_roles(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="a list of names"):
        Tokens(tmp_path).make(None, 0, 5.0, roles="guest")


def test_the_file_has_no_token_in_it_and_belongs_to_one_user(tmp_path: Path) -> None:
    text, _ = Tokens(tmp_path).make(None, 0, 5.0)
    (file,) = tmp_path.glob("*.msgpack")
    assert text.encode() not in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600
    os.chmod(file, 0o644)
    with pytest.raises(KeystoreError, match="accessible to other users"):
        Tokens(tmp_path).find(text, 0)


def test_tokens_that_have_expired_leave_their_names(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    assert [tokens.make(None, 0, 1.0)[1].name for _ in range(2)] == ["token-1", "token-2"]
    assert tokens.make(None, 1000, 1.0)[1].name == "token-1"
    assert [token.name for token in tokens.all(1000)] == ["token-1"]


@pytest.mark.parametrize(
    ("terms", "complaint"),
    [
        ({"name": "a\nb"}, "a token name"),
        ({"name": "taken"}, "already"),
        ({"name": "b", "may": ["dance"]}, "cannot parse the statement"),
        ({"name": "b", "may": ["publish to #lab"]}, "without '#'"),
        ({"name": "b", "valid_s": 1e17}, "at most 10 years"),
        ({"name": "b", "valid_s": -1.0}, "at most 10 years"),
        ({"name": "b" * 64}, "a token name"),
    ],
)
def test_bad_terms_are_refused(tmp_path: Path, terms: dict[str, Any], complaint: str) -> None:
    tokens = Tokens(tmp_path)
    tokens.make("taken", 0, 5.0)
    with pytest.raises(UsageError, match=complaint):
        tokens.make(**{"now_ms": 0, "valid_s": 5.0, **terms})
    assert len(tokens.all(0)) == 1


HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def test_a_renewed_token_keeps_its_rights_and_lifetime_and_both_secrets_work(tmp_path):
    tokens = Tokens(tmp_path)
    first, made = tokens.make("anna", 0, 10.0, roles=["guest"], may=["ask map"])
    second, _ = tokens.renew("anna", 4000)
    third, renewed = tokens.renew("anna", 5000)
    assert (renewed.identity, renewed.roles, renewed.may) == (made.identity, made.roles, made.may)
    assert [tokens.find(each, 5000).expires_ms for each in (first, second, third)] == [10_000, 14_000, 15_000]
    tokens.revoke("anna", 5000)
    assert not tokens.known()


def test_the_overlap_sets_the_end_of_the_previous_secret_and_extends_no_older_one(tmp_path):
    tokens = Tokens(tmp_path)
    tokens.make("bert", 0, 100.0)
    tokens.make("anna", 0, 10.0)

    def ends_s():
        return [each.expires_ms / 1000 for each in tokens.known().values()]

    tokens.renew("anna", 0, 50.0, overlap_s=20.0)
    assert ends_s() == [100, 20, 50]
    tokens.renew("anna", 0, overlap_s=30.0)
    assert ends_s() == [100, 20, 30, 50]
    tokens.renew("anna", 0, overlap_s=5.0)
    assert ends_s() == [100, 5, 5, 5, 50]
    tokens.renew("anna", 60_000, overlap_s=5.0)
    assert ends_s() == [100, 5, 5, 5, 50, 110]


@pytest.mark.parametrize(("valid_ms", "kept_ms"), [(1000, HOUR_MS), (30 * DAY_MS, 30 * DAY_MS)])
def test_an_expired_token_is_kept_for_its_lifetime_and_at_least_an_hour(tmp_path, valid_ms, kept_ms):
    tokens = Tokens(tmp_path)
    _, made = tokens.make("anna", 0, valid_ms / 1000)
    for at_ms, is_kept in ((valid_ms + kept_ms - 1, True), (valid_ms + kept_ms, False)):
        tokens.make(None, at_ms, 1.0)
        assert (made.digest in tokens.known(), made in tokens.all(at_ms)) == (is_kept, False)


def test_many_expired_tokens_neither_block_new_ones_nor_displace_a_long_lived_one(tmp_path):
    service = Token("service", b"s", -DAY_MS, 0)
    pages = (Token(f"t{number}", b"%d" % number, 0, 1000) for number in range(MAX_TOKENS))
    save(tmp_path / "tokens.msgpack", TokenFile((service, *pages)))
    tokens = Tokens(tmp_path)
    tokens.make("new", 1000, 5.0)
    assert (len(tokens.known()), b"s" in tokens.known()) == (MAX_TOKENS + 1, True)


def test_a_new_token_with_the_name_of_an_expired_one_replaces_it(tmp_path):
    tokens = Tokens(tmp_path)
    tokens.make("anna", 0, 1.0)
    _, made = tokens.make("anna", 1000, 1.0)
    assert list(tokens.known().values()) == [made]


def test_a_registered_key_is_extended_or_replaced_and_has_one_name(tmp_path):
    tokens = Tokens(tmp_path)
    first, second = (zmq.curve_keypair()[0].decode() for _ in range(2))
    tokens.register_key(first, "lab", 0, 10.0)
    assert tokens.renew("lab", 5000)[0] == ""
    tokens.renew("lab", 6000, public_key=second)
    tokens.renew("lab", 7000)
    assert [(each.digest.decode(), each.expires_ms) for each in tokens.all(0)] == [(first, 15_000), (second, 17_000)]
    with pytest.raises(UsageError, match="already registered as 'lab'"):
        tokens.register_key(first, "other", 0, 10.0)
    with pytest.raises(UsageError, match="there is no overlap"):
        tokens.renew("lab", 0, overlap_s=1.0)
    tokens.make("web", 0, 1.0)
    with pytest.raises(UsageError, match="is a bearer token"):
        tokens.renew("web", 0, public_key=first)


def test_a_stored_token_without_the_fields_of_a_renewal_is_read():
    stored = msgspec.msgpack.encode(["anna", b"digest", 0, 5000, [], ["ask map"]])
    found = msgspec.msgpack.decode(stored, type=Token)
    assert (found.name, found.digest, found.may) == ("anna", b"digest", ("ask map",))


@pytest.mark.parametrize("permission", ["fly away", "ask", "everyone may ask x"])
def test_error_quotes_a_wrong_permission_as_it_was_typed(permission):
    with pytest.raises(UsageError, match=f"statement '{permission}'.*: write a permission such as"):
        limits_of([permission])


@pytest.mark.parametrize("valid_s", [60.0, 86_400.0, 3e8])
@pytest.mark.parametrize("restores", [1, 2])
def test_a_restore_expires_every_secret_until_its_token_is_renewed(
    tmp_path: Path, valid_s: float, restores: int
) -> None:
    tokens = Tokens(tmp_path)
    start_ms = 10**9
    public_key = zmq.curve_keypair()[0].decode()
    tokens.make("old", 0, 1.0)
    tokens.make("anna", start_ms, valid_s, may=["ask map"])
    tokens.renew("anna", start_ms)
    tokens.make_key("lab", start_ms, valid_s)
    tokens.register_key(public_key, "robot", start_ms, valid_s)
    before = {token.name: token for token in tokens.all(start_ms)}

    for _ in range(restores):
        assert tokens.expire_after_restore(start_ms + 1) == ["anna", "lab", "robot"]
    # A clock that is set back revives nothing.
    assert tokens.all(0) == []

    much_later_ms = 10**13
    for name, former in before.items():
        secret, token = tokens.renew(name, much_later_ms)
        assert (token.owner, token.may, token.lifetime_ms) == (former.owner, former.may, valid_s * 1000)
        assert (bool(secret), token.digest == former.digest) == (name != "robot", name == "robot")
    assert list(tokens.known().values()) == tokens.all(much_later_ms)
    assert len(tokens.known()) == len(before)


def test_a_new_token_has_another_owner_than_the_expired_one_whose_name_it_takes(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    owners = {
        make("anna", at_ms, 1.0)[1].owner
        for at_ms, make in zip(range(0, 8000, 2000), [tokens.make, tokens.make_key] * 2, strict=True)
    }
    assert len(owners) == 4


def test_a_key_that_is_registered_on_two_machines_has_one_owner(tmp_path: Path) -> None:
    public_key = zmq.curve_keypair()[0].decode()
    owners = set()
    for machine in ("desk", "rack"):
        (tmp_path / machine).mkdir(mode=0o700)
        owners.add(Tokens(tmp_path / machine).register_key(public_key, "robot", 0, 5.0).owner)
    assert len(owners) == 1
