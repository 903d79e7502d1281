"""Ironhouse and Stonehouse: encryption and client authentication (docs/patterns/ironhouse.md).

A Stonehouse server admits every client that knows the server's public key. An Ironhouse server admits only clients
whose public keys it knows. (P. Hintjens, Using ZeroMQ Security, 2013, "The Stonehouse Pattern" and "The Ironhouse
Pattern".)

A ``Certificate`` is a key pair, and provides the socket options for servers and clients. ``IronhouseDoor`` is the
authenticator. ZeroMQ asks it about each new connection, through the ZeroMQ Authentication Protocol (ZAP).
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import logging
import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Self

import zmq
from zmq.utils import z85

from zmesh.base.process.forks import OwningProcess
from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.base.system import open_private
from zmesh.base.system.restrictions import explaining_restrictions
from zmesh.base.text_files import decode_text
from zmesh.errors import AddressInUse, KeystoreError, UsageError
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.listeners import disconnect_clients
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, SendMessage
from zmesh.patterns.machine.settings import path_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

logger = logging.getLogger("zmesh.patterns")

# A socket's authentication (ZAP) domain tells the authenticator whether to admit only known keys (Ironhouse) or any key
# (Stonehouse).
IRONHOUSE: Final = b"ironhouse"
STONEHOUSE: Final = b"stonehouse"

# The key directory is scanned at this interval, to disconnect clients whose key files were removed.
RESCAN_S: Final = 1.0
MTIME_STEP_S: Final = 2.0  # On some file systems, two changes within this time get the same timestamp.

Z85_CHARACTERS: Final = 40  # This is the length of an encoded key.
MAX_CERTIFICATE_BYTES: Final = 64 * 1024
_PUBLIC_KEY: Final = re.compile(rb"^\s*public-key\s*=", re.MULTILINE)

# The name of the socket that receives ZeroMQ's authentication (ZAP) requests.
ZAP: Final = "zap"
ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"  # ZeroMQ sends authentication requests to this fixed address.


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Certificate:
    """A CURVE key pair. Create it with ``generate`` or ``load``."""

    public: bytes
    """The public key, as 40 Z85 characters. It is safe to share."""
    secret: bytes = field(repr=False)
    """The secret key, as 40 Z85 characters. Never share it."""

    @classmethod
    def generate(cls) -> Self:
        """Generate a new random key pair."""
        return cls(*zmq.curve_keypair())

    @classmethod
    def load(cls, file: str | Path) -> Self:
        """Read a ``.key_secret`` file written by ``save`` or by pyzmq's ``zmq.auth``. Raises ``KeystoreError``."""
        public, secret = _load(file)
        if secret is None:
            raise KeystoreError(f"{file} has no secret key: use the file that ends in .key_secret")
        return cls(public, secret)

    def save(self, directory: str | Path, name: str) -> None:
        """Write ``name.key``, which you can give to others, and ``name.key_secret``. Only this user can read them.

        Raises ``KeystoreError`` if either file already exists or cannot be written.
        """
        directory = path_of(directory)
        secret = directory / f"{name}.key_secret"
        public = f'metadata\ncurve\n    public-key = "{self.public.decode()}"\n'
        try:
            _write(secret, f'{public}    secret-key = "{self.secret.decode()}"\n')
            try:
                _write(directory / f"{name}.key", public)
            except OSError:
                secret.unlink()  # Do not leave this secret key beside the public key of another pair.
                raise
        except OSError as error:
            raise KeystoreError(f"the certificate {name} cannot be written to {directory}: {error}") from None

    def ironhouse_options(self) -> Options:
        """Return server socket options that admit only the clients that a running ``IronhouseDoor`` allows."""
        return self._server_options(IRONHOUSE) | {int(zmq.ZAP_ENFORCE_DOMAIN): 1}

    def stonehouse_options(self) -> Options:
        """Return server socket options that admit every client that knows this public key."""
        return self._server_options(STONEHOUSE)

    def client_options(self, server: bytes | str) -> Options:
        """Return client socket options for connecting to the server whose public key is ``server``."""
        return {
            int(zmq.CURVE_SERVERKEY): _checked_public_key(server),
            int(zmq.CURVE_PUBLICKEY): self.public,
            int(zmq.CURVE_SECRETKEY): self.secret,
        }

    @staticmethod
    def load_allowed(directory: str | Path) -> dict[bytes, str]:
        """Read a directory of certificates, and return a map from public keys to client names.

        A client's name is the file name without ``.key``. That suffix is optional. Files whose names end in ``_secret``
        are skipped.
        """
        directory = path_of(directory)
        if not directory.is_dir():
            raise KeystoreError(f"{directory} is not a directory of certificates")
        names = {}
        for file in sorted(directory.iterdir()):
            if not file.name.endswith("_secret") and _is_certificate(file):
                public, _ = _load(file)
                names[public] = file.name.removesuffix(".key")
        return names

    def _server_options(self, domain: bytes) -> dict[int, int | bytes]:
        return {
            int(zmq.CURVE_SERVER): 1,
            int(zmq.CURVE_PUBLICKEY): self.public,
            int(zmq.CURVE_SECRETKEY): self.secret,
            int(zmq.ZAP_DOMAIN): domain,
        }


def _checked_public_key(public: bytes | str) -> bytes:
    if not isinstance(public, bytes | str):
        raise UsageError(f"a public key must be bytes or str, not {type(public).__name__}: pass certificate.public")
    key = public.encode() if isinstance(public, str) else public
    if len(key) != Z85_CHARACTERS:
        raise UsageError(f"{public!r} is not a public key: expected {Z85_CHARACTERS} Z85 characters, as in a .key file")
    return key


def _is_certificate(file: Path) -> bool:
    """Whether the file looks like a certificate. The directory may also contain other files."""
    if file.suffix == ".key":
        return True
    try:
        return file.is_file() and _PUBLIC_KEY.search(file.read_bytes()[:MAX_CERTIFICATE_BYTES]) is not None
    except OSError:
        return False


def _load(file: str | Path) -> tuple[bytes, bytes | None]:
    try:
        return _read_keys(path_of(file))
    except (OSError, ValueError) as error:
        raise KeystoreError(f"{file} cannot be read as a certificate: {error}") from None


def _read_keys(file: Path) -> tuple[bytes, bytes | None]:
    """Like ``zmq.auth.load_certificate``, which cannot read UTF-16. Raises ``OSError`` and ``ValueError``."""
    public = secret = None
    # Keys are ASCII, so a comment in any code page does no harm.
    for line in decode_text(file.read_bytes(), errors="replace").encode().split(b"\n"):
        name, equals, value = line.strip().partition(b"=")
        if equals and name.startswith(b"public-key"):
            public = value.strip(b" \t'\"")
        elif equals and name.startswith(b"secret-key"):
            secret = value.strip(b" \t'\"")
        if public and secret:
            break
    if public is None:
        raise ValueError("it has no line 'public-key = ...'. If it mixes two encodings, save it as UTF-8")
    return public, secret


def _write(file: Path, text: str) -> None:
    """Create a file that is private from the start, so that a secret key is never exposed."""
    with os.fdopen(open_private(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "w", encoding="utf-8") as written:
        written.write(text)


@exported_from("zmesh.patterns")
class RefusedConnection(NamedTuple):
    """A connection attempt that an ``IronhouseDoor`` has rejected."""

    address: str
    """The client's IP address."""
    public: bytes
    """The client's public key, which is empty without CURVE."""


@exported_from("zmesh.patterns")
class Visitor(NamedTuple):
    """A client that is trying to connect. Fields that do not apply are empty."""

    name: str
    """The name under which the client's public key is allowed."""
    address: str
    """The client's IP address, without the port."""
    public: bytes
    """The client's public key, if it uses CURVE."""
    username: str
    """The user name, if the client uses PLAIN."""
    password: str
    """The password, if the client uses PLAIN."""

    def __repr__(self) -> str:
        shown = (f"{name}={value!r}" for name, value in self._asdict().items() if name != "password")
        return f"Visitor({', '.join(shown)})"


Decide = Callable[[Visitor], str | None]


class AllowedKeys:
    """Maps public keys to client names. The keys come from a directory, and ``amend`` overrides them.

    Only the authenticator's thread reads the directory. Any thread may call ``amend``.
    """

    def __init__(self, allowed: Mapping[bytes, str] | str | Path) -> None:
        """Load the keys. Raises ``KeystoreError`` for an unreadable directory. Later scans only log that error."""
        # These entries override the directory. A name of None denies the key.
        self._amended: dict[bytes, str | None] = {}
        self._directory: Path | None = None
        self._names: dict[bytes, str] = {}
        # This maps each file name to a fingerprint of the file's metadata, and to the public key in the file.
        self._files: dict[str, tuple[object, bytes | None]] = {}
        # This is the directory's mtime at the last scan, or None to force a rescan. A very recent mtime is not stored,
        # because the next change could get the same timestamp.
        self._scanned_mtime_ns: int | None = None
        self._removed: set[bytes] = set()
        self._is_unreadable = False
        if isinstance(allowed, Mapping):
            self._amended = {_checked_public_key(public): name for public, name in allowed.items()}
        else:
            self._names = Certificate.load_allowed(allowed)
            self._directory = path_of(allowed).absolute()

    def amend(self, public: bytes, name: str | None) -> None:
        self._amended[public] = name

    def get(self, public: bytes) -> str | None:
        """Return the client's name, or None if the key is not allowed. A changed directory is read again first."""
        if public in self._amended:
            return self._amended[public]
        try:
            is_current = self._directory is None or self._directory.stat().st_mtime_ns == self._scanned_mtime_ns
        except OSError:
            is_current = False
        if not is_current:
            self._scan()
        return self._names.get(public)

    def take_revoked(self) -> set[bytes]:
        """Rescan the directory, and return the keys whose files have been removed since the last call."""
        self._scan()
        removed = self._removed
        self._removed = set()
        return {public for public in removed if public not in self._names and not self._amended.get(public)}

    def _scan(self) -> None:
        if self._directory is None:
            return
        try:
            mtime_ns = self._directory.stat().st_mtime_ns
            files = {name: self._read(self._directory / name) for name in sorted(os.listdir(self._directory))}
        except FileNotFoundError, NotADirectoryError:
            # A missing directory allows no keys. Treat it as just changed, so that the next lookup scans again.
            mtime_ns = time.time_ns()
            files = {}
        except OSError as error:  # A transient error, such as EMFILE, must not disconnect every client.
            if not self._is_unreadable:
                logger.warning(
                    "cannot read %s, so the keys that were read last still apply: %s", self._directory, error
                )
            self._is_unreadable = True
            return
        self._is_unreadable = False
        self._scanned_mtime_ns = mtime_ns if abs(time.time() - mtime_ns / 1e9) > MTIME_STEP_S else None
        self._files = files
        names = {public: name.removesuffix(".key") for name, (_, public) in files.items() if public is not None}
        self._removed |= self._names.keys() - names.keys()
        self._names = names

    def _read(self, file: Path) -> tuple[object, bytes | None]:
        """Return a fingerprint of the file's metadata, and its public key. An unchanged file is not parsed again."""
        try:
            status = file.stat()
        except OSError:
            return None, None
        fingerprint = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        known = self._files.get(file.name)
        if known is not None:
            known_fingerprint, _ = known
            if known_fingerprint == fingerprint:
                return known
        if file.name.endswith("_secret") or not file.is_file() or not _is_certificate(file):
            return fingerprint, None
        try:
            return fingerprint, _read_keys(file)[0]
        except (OSError, ValueError) as error:
            # Running out of file descriptors is no fault of this file. ``_scan`` then keeps the previous keys.
            if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
                raise
            logger.warning("%r admits nobody, because it cannot be read as a certificate: %s", str(file), error)
            return fingerprint, None


# The blocking and the async authenticator share this base, which runs a ``ZapMachine`` in a thread.
class _IronhouseDoor:
    def __init__(
        self, context: Context, allowed: Mapping[bytes, str] | str | Path, *, decide: Decide | None = None
    ) -> None:
        if not isinstance(context, zmq.Context):
            raise UsageError(f"context={context!r} must be the zmq.Context of the sockets to protect")
        if inspect.iscoroutinefunction(decide):  # A coroutine object is truthy, and would admit every client.
            raise UsageError("decide must be a plain function, because it runs in the thread of the authenticator")
        self._context = context
        self._keys = AllowedKeys(allowed)
        self._machine = ZapMachine(self._keys, decide)

    def allow(self, public: bytes | str, name: str) -> None:
        """Admit the client with this public key under ``name``, overriding the key directory."""
        self._keys.amend(_checked_public_key(public), name)

    def deny(self, public: bytes | str) -> None:
        """Reject new connections with this public key, overriding the key directory. Open connections remain."""
        self._keys.amend(_checked_public_key(public), None)

    def refusals(self) -> list[RefusedConnection]:
        """The last 100 connections that were refused."""
        return list(self._machine.refusals)

    def _start(self) -> None:
        try:
            config = SocketConfig(zmq.ROUTER, bind=[ZAP_ENDPOINT])
            self._driver = BlockingDriver(self._machine, {ZAP: config}, self._context, type(self).__name__)
        except AddressInUse:
            raise UsageError(
                "this ZeroMQ context already has a ZAP (authentication) handler, and can have only one: share that "
                "handler, or use another context"
            ) from None
        self._is_stopped = False
        self._thread = threading.Thread(target=self._work, name="ironhouse-door", daemon=True)
        with explaining_restrictions():
            try:
                self._thread.start()
            except RuntimeError:
                self._driver.close()
                raise

    def _stop(self) -> None:
        self._is_stopped = True
        self._driver.stop()
        self._thread.join()

    def _work(self) -> None:
        with contextlib.suppress(zmq.ContextTerminated), contextlib.closing(self._driver):
            while not self._is_stopped:
                self._driver.run(RESCAN_S)
                self._disconnect_revoked()

    def _disconnect_revoked(self) -> None:
        addresses: set[str] = set()
        for public in self._keys.take_revoked():
            addresses |= self._machine.addresses.pop(public, set())
            logger.info("the key file of the client %s was removed, so it is no longer admitted", public.decode())
        if addresses:
            disconnect_clients(self._context, addresses)


@exported_from("zmesh.patterns")
class IronhouseDoor(_IronhouseDoor):
    """Authenticates the clients of all sockets of ``context``, as their ZAP handler.

    ``allowed`` maps public keys to client names, or is a directory of certificates. The optional ``decide`` makes the
    final decision: it takes a ``Visitor``, and returns the client's name, or None to reject the client.

    Changes in the directory apply at once. If a client's file is removed, the ``zmesh.patterns`` servers that use
    ``context`` also disconnect that client within a second.

    Create this object before the sockets and close it after them, preferably in a ``with`` block. It is thread-safe,
    and runs in its own thread, so that new connections do not wait for a busy event loop or handler.
    """

    def __init__(
        self, context: Context, allowed: Mapping[bytes, str] | str | Path, *, decide: Decide | None = None
    ) -> None:
        super().__init__(context, allowed, decide=decide)
        self._start()

    def close(self) -> None:
        """Stop the authenticator's thread. Call this before you terminate the context."""
        self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


@exported_from("zmesh.patterns")
class AsyncIronhouseDoor(_IronhouseDoor):
    """``IronhouseDoor`` for ``async with``. ``decide`` runs in a background thread, so it must not be async."""

    async def __aenter__(self) -> Self:
        self._process = OwningProcess()
        self._start()
        return self

    async def __aexit__(self, *error: object) -> None:
        if not self._process.is_current:
            return  # A forked child is leaving the block. The thread runs only in its parent.
        await in_thread(self._stop)


VERSION: Final = b"1.0"
ACCEPTED = (b"200", b"OK")
REFUSED = (b"400", b"No access")
# A request has this many frames before the credentials: a public key for CURVE, or a user name and password for PLAIN.
HEADER_FRAMES: Final = 8
KEY_BYTES: Final = 32
MAX_REFUSALS: Final = 100


class ZapMachine(PatternMachine[None]):
    """Answers ZeroMQ's authentication requests for new connections (rfc.zeromq.org/spec/27, 27/ZAP)."""

    def __init__(self, allowed: Mapping[bytes, str] | AllowedKeys, decide: Decide | None = None) -> None:
        self._allowed = allowed
        # This maps each allowed key to the addresses that it has used, which are disconnected if its file is removed.
        self.addresses: dict[bytes, set[str]] = {}
        self._decide = decide
        self.accepted = 0
        self.refusals: deque[RefusedConnection] = deque(maxlen=MAX_REFUSALS)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if len(frames) < HEADER_FRAMES:
            return []
        routing_id, _, version, request_id, domain, raw_address, _identity, mechanism, *credentials = frames
        if version != VERSION:
            return []
        has_key = mechanism == b"CURVE" and len(credentials) == 1 and len(credentials[0]) == KEY_BYTES
        public = z85.encode(credentials[0]) if has_key else b""
        address = raw_address.decode("utf-8", "replace")

        # Find the client's name. A client that ends up without one is refused.
        name = self._allowed.get(public)
        if name is not None:
            # An ipc address includes the client's process id. Store "" instead, so that the set does not keep growing.
            host = "" if address.startswith("localhost:") else address
            self.addresses.setdefault(public, set()).add(host)
        if name is None and has_key and domain == STONEHOUSE:
            name = public.decode()
        if self._decide is not None:
            username, password = _plain_login(mechanism, credentials)
            name = _ask(self._decide, Visitor(name or "", address, public, username, password))

        if name is None:
            self.refusals.append(RefusedConnection(address, public))
        else:
            self.accepted += 1
        status, text = REFUSED if name is None else ACCEPTED
        user_id = (name or "").encode()
        return [SendMessage(ZAP, [routing_id, b"", VERSION, request_id, status, text, user_id, b""])]


def _plain_login(mechanism: bytes, credentials: Frames) -> tuple[str, str]:
    """Return the user name and the password of a PLAIN request. Both are empty for any other request."""
    if mechanism != b"PLAIN" or len(credentials) < 2:
        return "", ""
    username, password, *_ = credentials
    return username.decode("utf-8", "replace"), password.decode("utf-8", "replace")


def _ask(decide: Decide, visitor: Visitor) -> str | None:
    """Call ``decide``. An exception rejects the client, and does not end the authenticator's thread."""
    try:
        name = decide(visitor)
        return str(name) if name else None
    except Exception:
        logger.exception("a client from %s was refused, because `decide` raised an exception", visitor.address)
        return None
