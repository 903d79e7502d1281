"""Access tokens, which clients outside the mesh use to authenticate to a machine's gateways.

The file ``HOME/MESH/tokens.msgpack`` stores only hashes, so reading the file does not reveal any token. A gateway
checks the file whenever a token is used, so creating or revoking a token takes effect at once.

A *bearer token* is a random string that the client sends. A *CURVE token* is a key pair for the ZeroMQ gateway, of
which only the public key is stored. Keys are written in Z85, ZeroMQ's text encoding.
"""

from __future__ import annotations

import hashlib
import math
import re
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.base.owners import SEPARATOR
from zmesh.errors import UsageError
from zmesh.security.ca.authority import check_roles
from zmesh.security.crypto.keys import (
    FileLock,
    HoldsSecrets,
    StoredRecord,
    curve_public_of,
    explained,
    load,
    save,
    z85_decode,
    z85_encode,
)
from zmesh.security.policy.rules import EVERYONE, Grant, Policy
from zmesh.security.policy.sentences import parse_permission
from zmesh.security.protocol.chains import KEY_BYTES

PREFIX: Final = "zmt_"  # The prefix lets secret scanners recognize tokens.
SECRET_BYTES: Final = 24
MAX_TOKENS: Final = 10_000
MAX_VALID_S: Final = 10 * 366 * 86_400.0
# An expired token stays in the file for as long as it was valid, and at least this long, so that it can be renewed.
MIN_RETENTION_MS: Final = 3_600_000
# An error message lists at most this many tokens.
MAX_NAMED: Final = 20
LOCK_TIMEOUT_S: Final = 10.0
# Readers cache the token file for this long. A writer sleeps equally long after saving, so that every reader sees the
# change by the time the writer returns.
FRESH_S: Final = 0.002
NAME_FORM: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
# This matches the names that are generated when the user does not name a token.
GENERATED_NAME: Final = re.compile(r"token-\d+")
OWNER_SUFFIX_CHARS: Final = 12
# A key of this form needs no quotes in a shell, in Docker Compose, in Node.js or as the value of an option.
PLAIN_KEY: Final = re.compile(rb"(?!-)[^$&<>()=#]*")


class Token(HoldsSecrets, msgspec.Struct, frozen=True, array_like=True):
    """The stored record of a gateway access token. It does not contain the secret that clients present."""

    name: str
    """The token's name, which appears in logs and is used to revoke the token."""
    digest: bytes
    """The SHA-256 digest of the secret. For a CURVE token, this is the Z85-encoded public key instead."""
    made_ms: int
    """When the token was created, in milliseconds since the epoch."""
    expires_ms: int
    """When the token expires, in milliseconds since the epoch."""
    roles: tuple[str, ...] = ()
    """The token's roles in the mesh's policy. Without roles, it has the permissions of the gateway's machine."""
    may: tuple[str, ...] = ()
    """If not empty, the token is limited to these permissions, such as ``ask summarize`` (call that function)."""
    first_digest: bytes = b""
    """If the token was renewed, the ``digest`` that it had at first."""
    is_registered: bool = False
    """Whether the token is a CURVE public key whose key pair was created elsewhere."""
    stored_owner: str = ""
    """The value of ``owner``, or "" for a token from before storage format 15."""
    restored_lifetime_ms: int = 0
    """If a restore has expired the token, the lifetime that it had before."""

    @property
    def is_expired_by_restore(self) -> bool:
        """Whether the token comes from a backup, and has not been renewed since."""
        return bool(self.restored_lifetime_ms)

    @property
    def lifetime_ms(self) -> int:
        """For how long the secret was meant to be valid."""
        return self.restored_lifetime_ms or self.expires_ms - self.made_ms

    @property
    def owner(self) -> str:
        """The owner of the token's jobs. Renewals keep it, and a new token with the same name has another."""
        if self.stored_owner:
            return self.stored_owner
        return _unique_owner(*self.identity) if GENERATED_NAME.fullmatch(self.name) else self.name

    @property
    def is_key(self) -> bool:
        """Whether the token is a CURVE key, and not a bearer token."""
        return len(self.digest) != hashlib.sha256().digest_size

    @property
    def identity(self) -> tuple[str, bytes]:
        """A value that renewals keep. It differs for a new token that only has the same name."""
        return self.name, self.first_digest or self.digest

    def limits(self) -> Policy | None:
        """Return the restrictions in ``may`` as a ``Policy``, or None if there are none."""
        return _remembered_limits(self.may) if self.may else None


class TokenFile(StoredRecord):
    """The contents of ``HOME/MESH/tokens.msgpack``, which lists this machine's tokens."""

    file_kind = "tokens"

    tokens: tuple[Token, ...]


class GatewayKeyFile(StoredRecord):
    """The contents of ``HOME/MESH/gateway-key.msgpack``: the ZeroMQ gateway's secret CURVE key, encoded as Z85."""

    file_kind = "gateway-key"

    curve_secret: bytes


def limits_of(may: Sequence[str]) -> Policy:
    """Convert permissions such as ``ask summarize`` to a policy. Raises ``UsageError`` if one is invalid."""
    sentences = map(parse_permission, may)
    return Policy((), [Grant(EVERYONE, sentence.act, sentence.target) for sentence in sentences])


# The parsed restrictions are cached, because every request with a token needs them.
_remembered_limits: Final = lru_cache(maxsize=1000)(limits_of)


def _new_secret(*, is_key: bool) -> tuple[str, bytes]:
    """Return the secret and the digest of a new token."""
    if not is_key:
        text = PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        return text, hashlib.sha256(text.encode()).digest()
    # About one key pair in 3,000 is plain, so this choice costs 12 of the key's 256 bits.
    while True:
        secret = z85_encode(secrets.token_bytes(KEY_BYTES))
        if not PLAIN_KEY.fullmatch(secret):
            continue
        public = curve_public_of(secret)
        if PLAIN_KEY.fullmatch(public):
            return secret.decode(), public


def _renewed_secret(previous: Token, public_key: str | None) -> tuple[str, bytes]:
    """Return a token's next secret and digest. The secret is "" for a registered key, whose owner alone knows it."""
    if public_key is not None:
        return "", _digest_of_key(public_key)
    if previous.is_registered:
        return "", previous.digest
    return _new_secret(is_key=previous.is_key)


def _digest_of_key(public_key: str) -> bytes:
    digest = public_key.encode(errors="replace")
    try:
        z85_decode(digest)
    except ValueError:
        # The message omits the value, which may be a secret.
        raise UsageError("that is not a CURVE public key, which has 40 Z85 characters: check your quoting") from None
    return digest


def _unique_owner(name: str, first_digest: bytes) -> str:
    return f"{name}{SEPARATOR}{first_digest.hex()[:OWNER_SUFFIX_CHARS]}"


def _check_owner(owner: str, name: str | None) -> None:
    if name is None or not re.fullmatch(f"{re.escape(name)}({SEPARATOR}[0-9a-f]{{{OWNER_SUFFIX_CHARS}}})?", owner):
        raise UsageError(
            f"{owner!r:.100} is not the owner of a token with this name: pass the other token's name, and its 'owner' "
            "from 'zmesh tokens --json'"
        )


def _span_ms(span_s: float) -> int:
    if not 0 <= span_s <= MAX_VALID_S:
        raise UsageError(f"a token can be valid for at most 10 years ({MAX_VALID_S:.0f} s), not {span_s:g} s")
    return int(span_s * 1000)


def _retained_until_ms(token: Token) -> float:
    if token.is_expired_by_restore:
        return math.inf
    return token.expires_ms + max(MIN_RETENTION_MS, token.lifetime_ms)


class _TokenDraft:
    """The records of the token file while it is being changed at the time ``now_ms``, the oldest first.

    Each secret has one record, so a token that was renewed has several records with the same name.
    """

    def __init__(self, stored: Sequence[Token], now_ms: int) -> None:
        """Begin with the stored records, except those that expired long ago."""
        retained = [token for token in stored if now_ms < _retained_until_ms(token)]
        # Keep at most ``MAX_TOKENS`` expired tokens: those that can be renewed for the longest time.
        expired = sorted((token for token in retained if token.expires_ms <= now_ms), key=_retained_until_ms)
        surplus = set(expired[:-MAX_TOKENS])
        self.records = [token for token in retained if token not in surplus]
        self._now_ms = now_ms

    def require(self, name: str) -> Token:
        """Return the latest record of a token. Raises ``UsageError`` if there is none."""
        for token in reversed(self.records):
            if token.name == name:
                return token
        names = ", ".join(dict.fromkeys(token.name for token in self.records[:MAX_NAMED]))
        raise UsageError(f"there is no token {name!r}" + (f"; existing tokens: {names}" if names else ""))

    def choose_name(self, name: str | None) -> str:
        """Check the name for a new token, or generate one. The name of an expired token may be reused."""
        taken = {token.name for token in self._unexpired()}
        if name is None:
            candidates = (f"token-{number}" for number in range(1, MAX_TOKENS + 2))
            return next(candidate for candidate in candidates if candidate not in taken)
        if not NAME_FORM.fullmatch(name):
            raise UsageError(f"a token name can have up to 63 letters, digits, '.', '_' and '-', not {name!r:.80}")
        if name in taken:
            raise UsageError(
                f"the token {name!r} already exists: renew it with 'zmesh renew-token {name}', revoke it first, or "
                "choose another name"
            )
        return name

    def add(self, token: Token) -> None:
        """Add a new record. It replaces an earlier record of the same key."""
        others = [other for other in self._unexpired() if other.name != token.name]
        for other in others:
            if other.digest == token.digest:
                raise UsageError(f"that key is already registered as {other.name!r}: renew or revoke that token")
        if len(others) >= MAX_TOKENS:
            raise UsageError(f"there are already {MAX_TOKENS} tokens, which is the limit: revoke some first")
        self.records = [other for other in self.records if other.digest != token.digest]
        self.records.append(token)

    def discard(self, name: str) -> None:
        self.records = [token for token in self.records if token.name != name]

    def limit_overlap(self, previous: Token, end_ms: int) -> None:
        """Let a token's previous secret expire exactly at ``end_ms``, and its older secrets no later than that.

        A secret that has already expired is not revived.
        """
        for index, token in enumerate(self.records):
            if token.name != previous.name or token.expires_ms <= self._now_ms:
                continue
            if token is previous or end_ms < token.expires_ms:
                self.records[index] = replace(token, expires_ms=end_ms)

    def _unexpired(self) -> list[Token]:
        return [token for token in self.records if self._now_ms < token.expires_ms]


class Tokens:
    """Manages this machine's access tokens for one mesh.

    A token is a random secret that a client presents to a gateway instead of a certificate. ``make`` returns the secret
    once, and only a hash is stored. Every method raises ``KeystoreError`` if the token file cannot be used.
    """

    def __init__(self, directory: Path) -> None:
        """Use the tokens that are stored in ``directory``. Pass the mesh's directory, ``HOME/MESH``."""
        self._path = directory / "tokens.msgpack"
        self._lock = FileLock(directory / "tokens.lock")
        # These are the file's inode, mtime and size at the last read, which are used to detect changes.
        self._file_version: tuple[int, int, int] | None = None
        self._known: dict[bytes, Token] = {}
        self._fresh_until = 0.0

    def find(self, text: str, now_ms: int) -> Token | None:
        """Return the unexpired token whose secret is ``text``, or None. Each call checks the file for changes."""
        return self.with_digest(hashlib.sha256(text.encode(errors="surrogateescape")).digest(), now_ms)

    def with_digest(self, digest: bytes, now_ms: int) -> Token | None:
        """Return the unexpired token with this ``Token.digest``, or None."""
        self._fresh_until = 0.0  # Bypass the cache.
        token = self.known().get(digest)
        return token if token is not None and now_ms < token.expires_ms else None

    def known(self) -> Mapping[bytes, Token]:
        """Return all tokens by digest, including expired tokens. The same object is returned until the file changes.

        Changes by ``make`` and ``revoke`` are visible immediately. Other changes to the file are visible within 2 ms.
        """
        if (now := time.monotonic()) < self._fresh_until:
            return self._known
        try:
            status = self._path.stat()
            state = status.st_ino, status.st_mtime_ns, status.st_size
        except FileNotFoundError:
            state = None
        except OSError:
            # ``explained`` turns the error into a ``KeystoreError`` with advice.
            with explained("read", self._path):
                raise
        if state != self._file_version:
            self._known = {token.digest: token for token in self._load()}
            self._file_version = state
        self._fresh_until = now + FRESH_S
        return self._known

    def all(self, now_ms: int) -> list[Token]:
        """Return all tokens that have not expired, the oldest first. A renewed token has a record for each secret."""
        return [token for token in self._load() if now_ms < token.expires_ms]

    def make(
        self,
        name: str | None,
        now_ms: int,
        valid_s: float,
        roles: Sequence[str] = (),
        may: Sequence[str] = (),
        owner: str | None = None,
    ) -> tuple[str, Token]:
        """Create a bearer token, and return ``(secret, token)``. The secret is not stored.

        With the ``owner`` of another token of this name, both have the same jobs.

        Raises ``UsageError`` if the name is taken, or if an argument is invalid.
        """
        text, digest = _new_secret(is_key=False)
        return text, self._add(digest, name, now_ms, valid_s, roles, may, owner)

    def make_key(
        self,
        name: str | None,
        now_ms: int,
        valid_s: float,
        roles: Sequence[str] = (),
        may: Sequence[str] = (),
        owner: str | None = None,
    ) -> tuple[str, Token]:
        """Create a token that is a CURVE key pair, for ``zmesh-node --zmq``. It cannot be used as a bearer token.

        Args:
            name: The token's name, or None to generate one.
            now_ms: The current time, in milliseconds since the epoch.
            valid_s: How long the key is valid.
            roles: The policy roles whose permissions the key has.
            may: Further restrictions, such as ``ask summarize``.
            owner: The owner of another token of this name, whose jobs this one shares.

        Returns:
            ``(secret_key, token)``. The secret key is in Z85, and is not stored. ``token.digest`` is the public key.

        Raises:
            UsageError: The name is taken, or an argument is invalid.
        """
        secret, digest = _new_secret(is_key=True)
        return secret, self._add(digest, name, now_ms, valid_s, roles, may, owner)

    def register_key(
        self,
        public_key: str,
        name: str | None,
        now_ms: int,
        valid_s: float,
        roles: Sequence[str] = (),
        may: Sequence[str] = (),
        owner: str | None = None,
    ) -> Token:
        """Like ``make_key``, for a program that has its own key pair. ``public_key`` is in Z85."""
        return self._add(_digest_of_key(public_key), name, now_ms, valid_s, roles, may, owner, is_registered=True)

    def renew(
        self,
        name: str,
        now_ms: int,
        valid_s: float | None = None,
        *,
        overlap_s: float | None = None,
        public_key: str | None = None,
    ) -> tuple[str, Token]:
        """Give a token a new secret, even if it has expired. It keeps its name, its permissions and its jobs.

        Args:
            name: The token's name.
            now_ms: The current time, in milliseconds since the epoch.
            valid_s: How long the new secret is valid. The default is the token's previous lifetime.
            overlap_s: How long the previous secret stays valid, unless it has expired. By default, it keeps its expiry.
            public_key: The new public key of a CURVE token. Without it, a registered key stays the same.

        Returns:
            ``(secret, token)``. The secret is empty for a registered key.

        Raises:
            UsageError: There is no such token, or an argument is invalid.
        """
        with self._changing(now_ms) as draft:
            previous = draft.require(name)
            if public_key is not None and not previous.is_key:
                raise UsageError(f"{name!r} is a bearer token, which has no public key: renew it without one")
            secret, digest = _renewed_secret(previous, public_key)
            if overlap_s is not None:
                if digest == previous.digest:
                    raise UsageError(
                        f"the key of {name!r} stays the same, so there is no overlap: pass a new public key"
                    )
                draft.limit_overlap(previous, end_ms=now_ms + _span_ms(overlap_s))
            valid_ms = previous.lifetime_ms if valid_s is None else _span_ms(valid_s)
            token = replace(
                previous,
                digest=digest,
                made_ms=now_ms,
                expires_ms=now_ms + valid_ms,
                first_digest=previous.first_digest or previous.digest,
                is_registered=not secret,
                restored_lifetime_ms=0,
            )
            if previous.is_expired_by_restore:
                # Its secrets would otherwise stay in the file for ever.
                draft.discard(name)
            draft.add(token)
        return secret, token

    def server_keys(self) -> tuple[bytes, bytes]:
        """Return the public and the secret CURVE key of this machine's ZeroMQ frontends, in Z85.

        The first call creates them.
        """
        path = self._path.with_name("gateway-key.msgpack")
        self._lock.acquire(LOCK_TIMEOUT_S)
        try:
            file = load(path, GatewayKeyFile)
            if file is None:
                secret, _ = _new_secret(is_key=True)
                file = GatewayKeyFile(secret.encode())
                save(path, file)
        finally:
            self._lock.release()
        return curve_public_of(file.curve_secret), file.curve_secret

    def _add(
        self,
        digest: bytes,
        name: str | None,
        now_ms: int,
        valid_s: float,
        roles: Sequence[str],
        may: Sequence[str],
        owner: str | None,
        *,
        is_registered: bool = False,
    ) -> Token:
        limits_of(may)  # This raises if a permission is invalid.
        check_roles(roles)
        if owner is not None:
            _check_owner(owner, name)
        expires_ms = now_ms + _span_ms(valid_s)
        with self._changing(now_ms) as draft:
            chosen_name = draft.choose_name(name)
            draft.discard(chosen_name)  # An expired token may have had this name.
            token = Token(
                chosen_name,
                digest,
                now_ms,
                expires_ms,
                tuple(roles),
                tuple(may),
                is_registered=is_registered,
                stored_owner=owner or _unique_owner(chosen_name, digest),
            )
            draft.add(token)
        return token

    def revoke(self, name: str, now_ms: int) -> None:
        """Revoke a token with all of its secrets. Raises ``UsageError`` if there is none with this name."""
        with self._changing(now_ms) as draft:
            draft.require(name)
            draft.discard(name)

    def expire_after_restore(self, backup_ms: int) -> list[str]:
        """Expire all tokens that were valid at the time of the backup, and return their names.

        Any of them may have been revoked since. They stay in the file until they are renewed or revoked.
        """
        if not self._load():
            return []
        names: dict[str, None] = {}
        with self._changing(backup_ms) as draft:
            for index, token in enumerate(draft.records):
                if backup_ms < token.expires_ms or token.is_expired_by_restore:
                    # With the time 0, no clock that is wrong or set back makes the secret valid again.
                    lifetime_ms = max(1, token.lifetime_ms)
                    draft.records[index] = replace(token, expires_ms=0, restored_lifetime_ms=lifetime_ms)
                    names[token.name] = None
        return list(names)

    def _load(self) -> tuple[Token, ...]:
        file = load(self._path, TokenFile)
        return file.tokens if file is not None else ()

    @contextmanager
    def _changing(self, now_ms: int) -> Iterator[_TokenDraft]:
        """Lock the file, yield its tokens for the caller to change, and save them. Long-expired tokens are dropped."""
        self._lock.acquire(LOCK_TIMEOUT_S)
        try:
            draft = _TokenDraft(self._load(), now_ms)
            yield draft
            save(self._path, TokenFile(tuple(draft.records)))
        finally:
            self._lock.release()
        # Wait until the caches of all readers have expired.
        time.sleep(FRESH_S)
