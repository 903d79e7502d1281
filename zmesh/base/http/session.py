"""HTTP requests to the servers that a node may depend on, etcd and Consul, with TLS and client certificates."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import Final, NoReturn
from weakref import WeakSet

import aiohttp
from aiohttp.abc import ResolveResult

from zmesh.base.config import TlsFiles
from zmesh.base.process.threads import look_up
from zmesh.errors import ConfigurationError, Refused

logger = logging.getLogger("zmesh.discovery")

# The users of a session check its responses with these two constants.
OK: Final = 200
# An error message quotes at most this many bytes of an unexpected response.
MAX_SHOWN: Final = 200
# ``close`` waits at most this long for the event loop to close the sockets, which takes it a few iterations.
CLOSE_S: Final = 0.1


class HttpSession:
    """Connections to one server or cluster. Requests have no timeout and no connection limit: the caller sets those.

    Certificates are often replaced while a node runs. When one of the files has changed, the next request opens a
    connection with the new ones.
    """

    def __init__(self, url: str, files: TlsFiles) -> None:
        """Prepare the session without connecting. Raises ``ConfigurationError`` if a file cannot be used."""
        self._files = files
        self._versions = _versions(files)
        self._context = tls_context(files) if url.startswith("https:") else None
        self._session: aiohttp.ClientSession | None = None
        self._sockets: WeakSet[socket.socket] = WeakSet()

    async def request(
        self, method: str, url: str, body: bytes, headers: Mapping[str, str], query: Mapping[str, str] | None = None
    ) -> aiohttp.ClientResponse:
        """Send a request, and return when the headers of the response have arrived. The caller closes the response."""
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=0, resolver=_NameResolver(), socket_factory=self._create_socket)
            self._session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=None))
        self._reload_changed_files()
        # aiohttp warns about large bodies of type bytes.
        data = BytesIO(body) if body else None
        # True selects aiohttp's default, for a session without TLS.
        tls = self._context or True
        return await self._session.request(method, url, params=query, data=data, headers=headers, ssl=tls)

    def _create_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, _ = address
        created = socket.socket(family, kind, protocol)
        self._sockets.add(created)
        return created

    def _reload_changed_files(self) -> None:
        versions = _versions(self._files)
        if versions == self._versions:
            return
        self._versions = versions
        try:
            self._context = tls_context(self._files)
        except ConfigurationError as error:  # This is normal while only one file of a pair has been replaced.
            logger.info("keeping the previous TLS certificates: %s", error)

    def tls_refusal(self, url: str, error: BaseException) -> Refused | None:
        """Explain an error of ``request`` if one side has rejected the other's certificate. Otherwise return None."""
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
            return Refused(
                f"{url} has a certificate that this machine does not trust ({reason}): name the certificate of its CA "
                "with ?cacert=FILE in the address or with SSL_CERT_FILE, and use a host name that is in its certificate"
            )
        cause = ssl_error_behind(error)
        # A server that rejects this client sends a TLS alert, with a name such as TLSV1_ALERT_UNKNOWN_CA.
        alert = getattr(cause, "reason", None) or ""
        if "CERTIFICATE" not in alert and "UNKNOWN_CA" not in alert:
            return None
        if self._files.cert is None:
            return Refused(f"{url} requires a client certificate: add ?cert=FILE&key=FILE to the address")
        _, _, alert_name = alert.partition("ALERT_")
        reason = alert_name.replace("_", " ").lower()
        return Refused(
            f"{url} rejected the client certificate {self._files.cert} ({reason}): check that it has not expired, "
            "allows client authentication, and is signed by a CA that the server trusts"
        )

    async def close(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()
        # aiohttp forgets a connection when it begins to close it, but TLS then still waits for the server's reply.
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        clock = asyncio.get_running_loop().time
        deadline = clock() + CLOSE_S
        while self._has_open_sockets and clock() < deadline:  # noqa: ASYNC110 - no event reports their end
            await asyncio.sleep(0)

    @property
    def _has_open_sockets(self) -> bool:
        return any(each.fileno() >= 0 for each in self._sockets)


def reason_of(error: BaseException) -> str:
    """The text of an error of ``request``, without the details of aiohttp's objects."""
    if not isinstance(error, aiohttp.ClientConnectorError):
        return str(error)
    cause = error.os_error
    is_from_system = cause.errno in errno.errorcode and not isinstance(cause, ssl.SSLError)
    if cause.errno and is_from_system:
        return os.strerror(cause.errno)
    return str(cause) or type(cause).__name__


def ssl_error_behind(error: BaseException | None) -> ssl.SSLError | None:
    """Return the innermost TLS error among ``error`` and its causes."""
    found = None
    while error is not None:
        if isinstance(error, ssl.SSLError):
            found = error
        error = error.__cause__
    return found


def tls_context(files: TlsFiles) -> ssl.SSLContext:
    """Create a TLS context. aiohttp's default context would trust only the CAs that existed when it was imported.

    A default context demands certificate extensions that a plain ``openssl req -x509`` leaves out.
    The clients of etcd and Consul do not demand them, so that check is turned off. Signatures, validity periods and
    host names are still checked.
    """
    for option, path in files.named().items():
        try:
            path.open("rb").close()
        except OSError as error:
            raise ConfigurationError(f"cannot read {option}={path}: {error.strerror}") from None
    try:
        context = ssl.create_default_context(cafile=files.cacert)
    except ssl.SSLError:
        raise ConfigurationError(f"cacert={files.cacert} contains no certificate in PEM format") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if files.cert is not None:
        _load_client_certificate(context, files.cert, files.key)
    return context


def _load_client_certificate(context: ssl.SSLContext, cert: Path, key: Path | None) -> None:
    # Without this callback, OpenSSL would prompt for the passphrase on the terminal.
    def refuse_passphrase() -> NoReturn:
        raise ConfigurationError(f"the key in {key or cert} is encrypted: remove its passphrase with 'openssl pkey'")

    try:
        context.load_cert_chain(cert, key, refuse_passphrase)
    except ssl.SSLError as error:
        if key is None:
            problem = f"cert={cert} must contain a certificate and its key in PEM format; or add &key=FILE"
        elif error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            problem = f"key={key} is not the key of cert={cert}"
        else:
            problem = f"cert={cert} must contain a certificate, and key={key} its private key, both in PEM format"
        raise ConfigurationError(problem) from None


def _versions(files: TlsFiles) -> list[tuple[int, int, int] | None]:
    """A value that changes when one of the files is rewritten or replaced."""
    versions: list[tuple[int, int, int] | None] = []
    for path in files.named().values():
        try:
            status = os.stat(path)
        except OSError:
            versions.append(None)
        else:
            versions.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return versions


class _NameResolver(aiohttp.ThreadedResolver):
    """A resolver that still works after Python has closed its thread pools, so a node can deregister at exit."""

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_INET) -> list[ResolveResult]:
        try:
            return await super().resolve(host, port, socket.AddressFamily(family))
        except RuntimeError:
            found = await look_up(host, port, family=family, type=socket.SOCK_STREAM)
        return [
            ResolveResult(hostname=host, host=address[0], port=port, family=found_family, proto=proto, flags=0)
            for found_family, _, proto, _, address in found
        ]
