"""TCP sockets on the loopback interface, whose two ends prove to each other that they know a secret.

Python has no Unix sockets on Windows. Any user of the machine can connect to a loopback port, and can listen on the
port of a node that has died. So each listener has a random secret, and each connection begins with a handshake:

1. The client sends a nonce.
2. The listener sends a nonce of its own, and its proof.
3. The client checks that proof, and sends its own.

A proof is an HMAC of the sender's role and both nonces, so it can be neither replayed nor reflected. The data after the
handshake is not encrypted, because only administrators can capture loopback traffic.

A client reads the port and the secret from a private file of the listener's user.
"""

from __future__ import annotations

import errno
import hmac
import os
import select
import socket
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from zmesh.base.system.common import set_no_delay

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Timeout

HOST: Final = "127.0.0.1"
SECRET_BYTES: Final = 32
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = 32
HANDSHAKE_TIMEOUT_S: Final = 30.0
# Beyond this number of unfinished handshakes, the oldest one is dropped. Other users thus cannot exhaust the sockets.
MAX_HANDSHAKES: Final = 512
# The kernel completes a loopback connection at once, unless the listener's backlog is full.
CONNECT_TIMEOUT_S: Final = 0.25
# Ctrl-C does not interrupt a socket call on Windows, so a read without a timeout returns to Python at this interval.
INTERRUPT_CHECK_S: Final = 0.2


def _proof(secret: bytes, role: bytes, nonces: bytes) -> bytes:
    return hmac.digest(secret, b"zmesh loopback 1 " + role + nonces, "sha256")


class LoopbackListener(socket.socket):
    """A listening socket with a secret. Pass each connection that it accepts to ``authenticate``."""

    def __init__(self, listening: socket.socket) -> None:
        super().__init__(fileno=listening.detach())
        self.secret = os.urandom(SECRET_BYTES)
        # The listener's creator adds cleanups here, such as closing the file with the secret.
        self.on_close = ExitStack()
        # This maps each connection whose handshake is unfinished to its deadline, oldest first.
        self._handshakes: dict[socket.socket, Timeout] = {}

    async def authenticate(self, connection: socket.socket) -> None:
        """Run the handshake. If it fails, close the connection and raise ``OSError``."""
        import asyncio  # A blocking client does not need it.

        if len(self._handshakes) >= MAX_HANDSHAKES:
            self._drop_oldest()
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S) as deadline:
                self._handshakes[connection] = deadline
                await self._exchange_proofs(asyncio.get_running_loop(), connection)
            if self.fileno() < 0:
                raise ConnectionAbortedError(errno.ECONNABORTED, "the listener has closed")
        except BaseException:
            connection.close()
            raise
        finally:
            self._handshakes.pop(connection, None)

    async def _exchange_proofs(self, loop: AbstractEventLoop, connection: socket.socket) -> None:
        connection.setblocking(False)
        set_no_delay(connection)
        own_nonce = os.urandom(NONCE_BYTES)
        nonces = await _receive_exactly(loop, connection, NONCE_BYTES) + own_nonce
        await loop.sock_sendall(connection, own_nonce + _proof(self.secret, b"listener", nonces))
        proof = await _receive_exactly(loop, connection, PROOF_BYTES)
        if not hmac.compare_digest(proof, _proof(self.secret, b"client", nonces)):
            raise PermissionError(errno.EACCES, "the client does not know the socket's secret")

    def _drop_oldest(self) -> None:
        deadline = self._handshakes.pop(next(iter(self._handshakes)))
        with suppress(RuntimeError):  # It has just expired by itself.
            deadline.reschedule(0)

    def close(self) -> None:
        while self._handshakes:
            self._drop_oldest()
        self.on_close.close()
        super().close()


async def _receive_exactly(loop: AbstractEventLoop, connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += _unless_closed(await loop.sock_recv(connection, size - len(data)))
    return data


def _unless_closed(data: bytes) -> bytes:
    if not data:
        raise ConnectionResetError(errno.ECONNRESET, "the connection was closed during its handshake")
    return data


class LoopbackClient(socket.socket):
    """The connecting end. It finishes the handshake as part of its first successful read.

    Connecting therefore does not wait for a busy node, just as with a Unix socket. Until the listener has proved that
    it knows the secret, the socket holds back all that is written to it, and returns nothing that the listener sends.
    """

    def __init__(self) -> None:
        super().__init__()
        self._secret = b""
        self._nonce = os.urandom(NONCE_BYTES)
        # This collects the listener's nonce and proof as they arrive.
        self._answer = b""
        self._held_back = b""
        self._is_authenticated = False

    def dial(self, port: int, secret: bytes) -> None:
        """Connect, and begin the handshake. A non-blocking socket raises ``BlockingIOError`` at a full backlog."""
        self._secret = secret
        timeout_s = self.gettimeout()
        if timeout_s == 0:
            self.settimeout(CONNECT_TIMEOUT_S)
        try:
            self.connect((HOST, port))
        except TimeoutError:
            raise BlockingIOError(errno.EAGAIN, "the listener accepts no connections") from None
        finally:
            self.settimeout(timeout_s)
        set_no_delay(self)
        super().sendall(self._nonce)

    def send(self, data: Any, flags: int = 0, /) -> int:
        if self._is_authenticated:
            return super().send(data, flags)
        self._held_back += data
        return len(data)

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        if self._is_authenticated:
            super().sendall(data, flags)
        else:
            self._held_back += data

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        self._prepare_read()
        return super().recv(size, flags)

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        self._prepare_read()
        return super().recv_into(buffer, nbytes, flags)

    def _prepare_read(self) -> None:
        if not self._is_authenticated:
            self._finish_handshake()
        # A socket without a timeout waits for data here, in short steps, so that Ctrl-C works.
        while self.gettimeout() is None:
            readable, _, _ = select.select([self], [], [], INTERRUPT_CHECK_S)
            if readable:
                return

    def _finish_handshake(self) -> None:
        """Check the listener's proof. After a timeout or ``BlockingIOError``, the next call continues."""
        while missing := NONCE_BYTES + PROOF_BYTES - len(self._answer):
            self._answer += _unless_closed(super().recv(missing))
        nonces = self._nonce + self._answer[:NONCE_BYTES]
        if not hmac.compare_digest(self._answer[NONCE_BYTES:], _proof(self._secret, b"listener", nonces)):
            raise PermissionError(errno.EACCES, "the listener does not know the socket's secret")
        self._is_authenticated = True
        super().sendall(_proof(self._secret, b"client", nonces) + self._held_back)
        self._held_back = b""
