"""Access tokens, which clients outside the mesh use to authenticate to a machine's gateways.

The file ``HOME/MESH/tokens.msgpack`` stores only hashes, so reading the file does not reveal any token. A gateway
checks the file whenever a token is used, so creating or revoking a token takes effect at once.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.security.ca.authority import check_roles
from zmesh.security.crypto.keys import (
    FileLock,
    HoldsSecrets,
    StoredRecord,
    curve_public_of,
    explained,
    load,
    new_curve_secret,
    save,
)
from zmesh.security.policy.rules import EVERYONE, Grant, Policy
from zmesh.security.policy.sentences import SENTENCE_FORM, parse_sentence

PREFIX: Final = "zmt_"  # The prefix lets secret scanners recognize tokens.
SECRET_BYTES: Final = 24
MAX_TOKENS: Final = 10_000
MAX_VALID_S: Final = 10 * 366 * 86_400.0
LOCK_TIMEOUT_S: Final = 10.0
# Readers cache the token file for this long. A writer sleeps equally long after saving, so that every reader sees the
# change by the time the writer returns.
FRESH_S: Final = 0.002
NAME_FORM: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@exported_from("zmesh.security")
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
    nobody = Policy((), ())
    prefix = f"{EVERYONE} may "
    try:
        sentences = [parse_sentence(f"{prefix}{each}", nobody) for each in may]
    except UsageError as error:
        form = "write a permission such as 'ask summarize' (call that function) or 'read news/>'"
        raise UsageError(str(error).replace(prefix, "").replace(SENTENCE_FORM, form)) from None
    return Policy((), [Grant(EVERYONE, sentence.act, sentence.target) for sentence in sentences])


# The parsed restrictions are cached, because every request with a token needs them.
_remembered_limits: Final = lru_cache(maxsize=1000)(limits_of)


@exported_from("zmesh.security")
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
        self._seen: tuple[int, int, int] | None = None
        self._known: dict[bytes, Token] = {}
        self._fresh_until = 0.0

    def find(self, text: str, now_ms: int) -> Token | None:
        """Return the unexpired token whose secret is ``text``, or None. Each call checks the file for changes."""
        return self.with_digest(hashlib.sha256(text.encode(errors="surrogateescape")).digest(), now_ms)

    def with_digest(self, digest: bytes, now_ms: int) -> Token | None:
        """Return the unexpired token with this ``Token.digest``, or None."""
        self._fresh_until = 0.0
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
            with explained("read", self._path):
                raise
        if state != self._seen:
            self._known = {token.digest: token for token in self._load()}
            self._seen = state
        self._fresh_until = now + FRESH_S
        return self._known

    def all(self, now_ms: int) -> list[Token]:
        """Return all tokens that have not expired, the oldest first."""
        return [token for token in self._load() if now_ms < token.expires_ms]

    def make(
        self, name: str | None, now_ms: int, valid_s: float, roles: Sequence[str] = (), may: Sequence[str] = ()
    ) -> tuple[str, Token]:
        """Create a bearer token, and return ``(secret, token)``. The secret is not stored.

        Raises ``UsageError`` if the name is taken, or if an argument is invalid.
        """
        text = PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        return text, self._add(hashlib.sha256(text.encode()).digest(), name, now_ms, valid_s, roles, may)

    def make_key(
        self, name: str | None, now_ms: int, valid_s: float, roles: Sequence[str] = (), may: Sequence[str] = ()
    ) -> tuple[str, Token]:
        """Create a token that is a CURVE key pair, for ``zmesh-node --zmq``. It cannot be used as a bearer token.

        Args:
            name: The token's name, or None to generate one.
            now_ms: The current time, in milliseconds since the epoch.
            valid_s: How long the key is valid.
            roles: The policy roles whose permissions the key has.
            may: Further restrictions, such as ``ask summarize``.

        Returns:
            ``(secret_key, token)``. The secret key is in Z85, and is not stored. ``token.digest`` is the public key.

        Raises:
            UsageError: The name is taken, or an argument is invalid.
        """
        secret = new_curve_secret()
        return secret.decode(), self._add(curve_public_of(secret), name, now_ms, valid_s, roles, may)

    def server_keys(self) -> tuple[bytes, bytes]:
        """Return the public and the secret CURVE key of this machine's ZeroMQ frontends, in Z85.

        The first call creates them.
        """
        path = self._path.with_name("gateway-key.msgpack")
        self._lock.acquire(LOCK_TIMEOUT_S)
        try:
            file = load(path, GatewayKeyFile)
            if file is None:
                file = GatewayKeyFile(new_curve_secret())
                save(path, file)
        finally:
            self._lock.release()
        return curve_public_of(file.curve_secret), file.curve_secret

    def _add(
        self, digest: bytes, name: str | None, now_ms: int, valid_s: float, roles: Sequence[str], may: Sequence[str]
    ) -> Token:
        limits_of(may)
        check_roles(roles)
        if not 0 <= valid_s <= MAX_VALID_S:
            raise UsageError(f"a token can be valid for at most 10 years ({MAX_VALID_S:.0f} s), not {valid_s:g} s")
        with self._changing(now_ms) as tokens:
            names = {token.name for token in tokens}
            if name is None:
                candidates = (f"token-{number}" for number in range(1, MAX_TOKENS + 2))
                name = next(each for each in candidates if each not in names)
            elif not NAME_FORM.fullmatch(name):
                raise UsageError(f"a token name can have up to 63 letters, digits, '.', '_' and '-', not {name!r:.80}")
            elif name in names:
                raise UsageError(f"the token {name!r} already exists: revoke it first, or choose another name")
            if len(tokens) >= MAX_TOKENS:
                raise UsageError(f"there are already {MAX_TOKENS} tokens, which is the limit: revoke some first")
            token = Token(
                name,
                digest,
                now_ms,
                now_ms + int(valid_s * 1000),
                tuple(roles),
                tuple(may),
            )
            tokens.append(token)
        return token

    def revoke(self, name: str, now_ms: int) -> None:
        """Revoke a token. Raises ``UsageError`` if there is none with this name."""
        with self._changing(now_ms) as tokens:
            left = [token for token in tokens if token.name != name]
            if len(left) == len(tokens):
                names = ", ".join(token.name for token in tokens[:20])
                raise UsageError(f"there is no token {name!r}" + (f"; existing tokens: {names}" if names else ""))
            tokens[:] = left

    def _load(self) -> tuple[Token, ...]:
        file = load(self._path, TokenFile)
        return file.tokens if file is not None else ()

    @contextmanager
    def _changing(self, now_ms: int) -> Iterator[list[Token]]:
        self._lock.acquire(LOCK_TIMEOUT_S)
        try:
            tokens = self.all(now_ms)
            yield tokens
            save(self._path, TokenFile(tuple(tokens)))
        finally:
            self._lock.release()
        time.sleep(FRESH_S)
