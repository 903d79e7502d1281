"""Frames between machines over TCP with TLS 1.3, which the event loop reads and writes itself.

Over ZeroMQ, a frame passes through an I/O thread on each side, and CURVE's cipher runs in software. Here the thread
that creates or handles a frame also sends or reads it, and CPUs have instructions for the cipher.

A node listens with ``TlsListener``, and others connect to it with ``TlsConnection``. TLS only provides secrecy and
integrity: each process creates its own certificate, which does not prove any identity. Therefore a connection is only
used after both sides have proved that they hold the secret keys of their mesh certificates, in hashes that include the
listener's TLS certificate (``zmesh/security/crypto/handshake.py``). ZeroMQ's ZAP handler must also admit the key, as
for CURVE, and is asked again regularly. docs/spec/13-tls.md has the wire format and the threat model.

The connecting node is the *dialler*. Frames flow only from the dialler to the listener. A frame may be followed by an
*attachment*, which is bulk data that is not encoded into the frame.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from io import BytesIO
from ipaddress import IPv6Network
from typing import Any, Final, NoReturn

import zmq

from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.base.process.forks import close_direct, direct_descriptors
from zmesh.base.process.hidden_conflicts import create_listener
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread, look_up
from zmesh.base.system import keep_alive, limit_unacknowledged, path_of_bytes, set_no_delay
from zmesh.errors import ProtocolViolation
from zmesh.security.crypto.handshake import PROOF_BYTES, DiallerProof, ListenerProof, hello_bytes
from zmesh.security.crypto.tls_certificates import TlsCertificate, fingerprint_of_certificate
from zmesh.transport.inbound import IncomingConnection, IncomingConnections
from zmesh.transport.interfaces import DIRECT, NetworkPath
from zmesh.transport.zeromq import (
    BEHIND_NAT_KEEPALIVE,
    BLOCK_STEP,
    UNACKED_MS,
    CurveKeys,
    bound_host,
    is_reading_overdue,
)

PROTOCOL: Final = b"zmesh tls 1\n"
# These are the listener's control messages: the dialler is admitted, and its marker has arrived over ZeroMQ.
WELCOME: Final = b"\x01"
CAUGHT_UP: Final = b"\x02"

# On the wire, a frame is: length of the data, length of the attachment, data, attachment.
#
# A frame without data has a *marker* as its attachment. A dialler that switches from ZeroMQ to TLS sends the same
# marker over both. The listener pauses here until it has arrived over ZeroMQ too, which keeps the frames in order.
_LENGTHS: Final = struct.Struct(">II")
_LENGTHS_BYTES: Final = _LENGTHS.size
_pack_lengths = _LENGTHS.pack
_unpack_lengths = _LENGTHS.unpack_from
MARKER_BYTES: Final = 8

# The timeout allows for ZAP, which may hold a request for two seconds, and for a busy event loop on the other side.
HANDSHAKE_S: Final = 5.0
BACKLOG: Final = 128
# A handshake takes about a millisecond of the event loop, and any client can start one. This limits them to a tenth of
# its time. A node that is turned away uses ZeroMQ, and retries later.
HANDSHAKES_PER_S: Final = 100
# A client may send this much before it has proved its identity. A normal handshake needs less than 2,500 bytes. The
# limit leaves room for a hundred TLS key updates, which take 2 ms. Without a limit, a client could keep the event loop
# busy with such updates.
HANDSHAKE_BYTES: Final = 3072
# The TLS key exchange uses only this group. By default, OpenSSL lets the client choose ffdhe8192, which takes 160 ms
# per handshake. Python can set only one group, and all versions of OpenSSL have this one.
GROUP: Final = "prime256v1"
# These limit the concurrent handshakes, in total and from one address.
MAX_HANDSHAKES: Final = 128
MAX_HANDSHAKES_FROM: Final = 16
# A TLS record holds at most this much data.
RECORD_BYTES: Final = 16 * 1024
# One read from the socket returns at most this much.
READ_BYTES: Final = 256 * 1024
# Before a frame from ZeroMQ is handled, ``read_all`` reads up to this much. It is more than a socket's buffer holds.
READ_ALL_BYTES: Final = 8 * 1024 * 1024
# Large data is encrypted in pieces of this size.
WRITE_BYTES: Final = 128 * 1024
# A dialler needs only a small read buffer, because the listener's control messages are single bytes.
DIALLER_READ_BYTES: Final = 1024
_NOTHING: Final = memoryview(b"")
# After this many frames, a connection lets the event loop run its other callbacks.
FRAMES_PER_TICK: Final = 32
_FRAMES_OF_TICK: Final = range(FRAMES_PER_TICK)


class ListenerContext:
    """A new certificate that only this process can use, and the TLS context that presents it."""

    def __init__(self) -> None:
        """Generate the certificate and its context. Raises ``ImportError`` or ``OSError``."""
        password = os.urandom(32).hex().encode()
        certificate = TlsCertificate.generate(password)
        self.fingerprint = certificate.fingerprint
        self.tls = _context(ssl.PROTOCOL_TLS_SERVER)
        # Disable session resumption, because each connection must prove its identity.
        self.tls.num_tickets = 0
        # Python's ``ssl`` module reads keys only from files.
        with path_of_bytes(certificate.pem) as path:
            self.tls.load_cert_chain(path, password=password)


def _context(side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve(GROUP)
    return context


@cache
def dialler_context() -> ssl.SSLContext:
    """A TLS context that accepts any certificate, because ``DiallerProof`` checks its hash instead."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _raise_closed() -> NoReturn:
    raise ConnectionResetError("the peer closed the connection")


class TlsStream:
    """TLS over a non-blocking TCP socket.

    The coroutines are for the handshake. After it, ``fill`` reads received data from the socket, and ``read`` decrypts
    it. ``write`` never waits, and keeps data for which the socket has no room:

        in:   socket -> fill() -> received -> read()
        out:  write() -> _unencrypted -> _outgoing (encrypted) -> socket, or else _encrypted_unsent

    Nothing more is encrypted while ``_encrypted_unsent`` has data. When it has none, ``_unencrypted`` is empty too, so
    a small write can skip that queue without overtaking anything.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connection: socket.socket,
        context: ssl.SSLContext,
        buffer: memoryview,
        *,
        is_behind_nat: bool = False,
    ) -> None:
        """Wrap a connected socket. Only ``fill`` uses ``buffer``, so all streams of a loop can share one."""
        self._loop = loop
        self._socket = connection
        self.descriptor = connection.fileno()
        self._recv_into = connection.recv_into
        self._buffer = buffer
        # The event loop's own TLS is too slow: a round trip of 64 bytes takes 136 us with uvloop's, and 38 us this way.
        self.received = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        is_listener = context.protocol is ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self.received, self._outgoing, server_side=is_listener)
        # ``SSLObject`` only passes these calls on, once for each TLS record. So use the object inside it.
        inner: Any = getattr(self._tls, "_sslobj", self._tls)
        self._encrypt = inner.write
        # Both functions decrypt received data, and raise ``ssl.SSLWantReadError`` if they need more of it.
        self.read: Callable[[int], bytes] = inner.read
        self.read_into: Callable[[int, memoryview], int] = inner.read
        self._unencrypted: deque[bytes | memoryview] = deque()
        # This data is encrypted, and waits for room in the socket.
        self._encrypted_unsent = _NOTHING
        # The peer may send this many more bytes during the handshake.
        self._handshake_bytes_left = HANDSHAKE_BYTES
        self._awaits_room = False
        set_no_delay(connection)
        limit_unacknowledged(connection, UNACKED_MS)
        keep_alive(connection, *(BEHIND_NAT_KEEPALIVE if is_behind_nat else ()))
        # Descriptors that are opened without ZeroMQ are registered, so that a forked child does not keep them open.
        direct_descriptors.add(self.descriptor)

    # -- the handshake -------------------------------------------------------------------------------------------------

    async def shake_hands(self) -> None:
        """Do the TLS handshake. Raises ``OSError``, and ``ValueError`` if the other side sends too much."""
        while True:
            try:
                self._tls.do_handshake()
                return
            except ssl.SSLWantReadError:
                pass
            finally:
                await self._send_all()
            await self._receive_more()

    async def send_packet(self, packet: bytes) -> None:
        """Send data during the handshake. Raises ``OSError``."""
        self._tls.write(packet)
        await self._send_all()

    async def receive_packet(self, size: int) -> bytes:
        """Read exactly ``size`` bytes during the handshake. Raises the same errors as ``shake_hands``."""
        packet = b""
        while len(packet) < size:
            try:
                packet += self.read(size - len(packet)) or _raise_closed()
            except ssl.SSLWantReadError:
                await self._receive_more()
        return packet

    def listener_certificate(self) -> bytes:
        """The listener's certificate, for the dialler. Raises ``ConnectionError``."""
        certificate = self._tls.getpeercert(binary_form=True)
        if certificate is None:
            raise ConnectionAbortedError("the server presented no certificate")
        return certificate

    async def _send_all(self) -> None:
        if self._outgoing.pending:
            await self._loop.sock_sendall(self._socket, self._outgoing.read())

    async def _receive_more(self) -> None:
        if not self._handshake_bytes_left:
            raise ValueError("the peer sent too much data before authenticating")
        received = await self._loop.sock_recv(self._socket, self._handshake_bytes_left) or _raise_closed()
        self._handshake_bytes_left -= len(received)
        self.received.write(received)

    # -- frames --------------------------------------------------------------------------------------------------------

    def fill(self) -> int:
        """Read received data from the socket. Returns the number of bytes.

        Raises ``BlockingIOError`` if there is none, and another ``OSError`` if the connection has ended.
        """
        size = self._recv_into(self._buffer) or _raise_closed()
        return self.received.write(self._buffer[:size])

    def write(self, data: bytes, more: Sequence[bytes | memoryview] = ()) -> None:
        """Send ``data`` and then ``more``, or keep them until the socket has room.

        Raises ``OSError`` if the connection has ended.
        """
        if not more and not self._encrypted_unsent:
            self._encrypt(data)
            self._send(self._outgoing.read())
            return
        for piece in (data, *more):
            if len(piece) <= WRITE_BYTES:
                self._unencrypted.append(piece)
            else:
                view = memoryview(piece)
                self._unencrypted.extend(view[at : at + WRITE_BYTES] for at in range(0, len(view), WRITE_BYTES))
        # Write now. While a program sends in a loop, no callback runs, so the receiver would have to wait.
        self._send_pending()

    def send_tls_replies(self) -> None:
        """Send TLS's own answers to received data, such as new keys."""
        if self._outgoing.pending and not self._encrypted_unsent:
            self._send(self._outgoing.read())

    def _send(self, encrypted: bytes | memoryview) -> None:
        try:
            sent = self._socket.send(encrypted)
        except BlockingIOError:
            sent = 0
        if sent == len(encrypted):
            self._encrypted_unsent = _NOTHING
            return
        self._encrypted_unsent = memoryview(encrypted)[sent:]
        if not self._awaits_room:
            self._awaits_room = True
            self._loop.add_writer(self.descriptor, self._on_writable)

    def _send_pending(self) -> None:
        """Send waiting data while the socket has room."""
        if self._encrypted_unsent:
            self._send(self._encrypted_unsent)
        waiting = self._unencrypted
        outgoing = self._outgoing
        while waiting and not self._encrypted_unsent:
            self._encrypt(waiting.popleft())
            # Small pieces are collected, so that they share one system call.
            if not waiting or outgoing.pending >= WRITE_BYTES:
                self._send(outgoing.read())

    def _on_writable(self) -> None:
        try:
            self._send_pending()
        except OSError:
            self._encrypted_unsent = _NOTHING
            with suppress(OSError):
                # Some data is lost, so make the reader see the end of the connection.
                self._socket.shutdown(socket.SHUT_RDWR)
        if not self._encrypted_unsent:
            self._awaits_room = False
            self._loop.remove_writer(self.descriptor)

    def close(self) -> None:
        """Close the connection. Data that waits for room is dropped; the session above still has it."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self.descriptor)
            self._loop.remove_writer(self.descriptor)
            direct_descriptors.discard(self.descriptor)
            self._socket.close()
            self._unencrypted.clear()


# A frame is (data, attachment, has_more). ``has_more`` is false if no other frame can follow before the next ``fill``.
Frame = tuple[bytes, bytes | None, bool]


def frames_of(stream: TlsStream) -> Iterator[Frame | None]:
    """Yield the frames of a stream, and None whenever the next one is not complete yet.

    Large frames are decrypted directly into their final buffer. Raises ``ProtocolViolation``, and ``OSError`` if the
    peer has closed the connection or the data was tampered with.
    """
    read = stream.read
    read_into = stream.read_into
    received = stream.received
    # This holds decrypted data that is not part of a frame yet.
    unparsed = b""
    while True:
        try:
            if len(unparsed) < _LENGTHS_BYTES:
                # Read a whole TLS record, so that ``received.pending`` shows whether more data follows.
                unparsed += read(RECORD_BYTES) or _raise_closed()
            data_bytes, attachment_bytes = _unpack_lengths(unparsed)
        except ssl.SSLWantReadError:
            yield None
            continue
        except struct.error:
            # The lengths continue in the next TLS record.
            continue
        end = _LENGTHS_BYTES + data_bytes
        # In the common case, the decrypted data is exactly one frame without an attachment.
        if data_bytes and not attachment_bytes and end == len(unparsed):
            data = unparsed[_LENGTHS_BYTES:]
            unparsed = b""
            yield data, None, received.pending > 0
            continue

        # Otherwise, read the data and then the attachment. Either may span many TLS records. For example, the
        # first record of a 40 KiB part leaves about 16 KiB in ``unparsed``. They are copied to the start of ``whole``,
        # and the rest is decrypted in behind them. If the socket runs dry, the generator pauses until after ``fill``.
        _check_sizes(data_bytes, attachment_bytes)
        unparsed = unparsed[_LENGTHS_BYTES:]
        parts = []
        for size in (data_bytes, attachment_bytes):
            if size <= len(unparsed):
                parts.append(unparsed[:size])
                unparsed = unparsed[size:]
                continue
            whole = BytesIO(bytes(size))
            view = whole.getbuffer()
            filled = len(unparsed)
            view[:filled] = unparsed
            unparsed = b""
            while filled < size:
                try:
                    filled += read_into(size - filled, view[filled:]) or _raise_closed()
                except ssl.SSLWantReadError:
                    yield None
            # ``getvalue`` would copy the bytes if a view of them still existed.
            view.release()
            parts.append(whole.getvalue())
        # The parts are the data and its attachment. Variables would keep them in memory while the next frame is read.
        yield parts[0], parts[1] or None, True


def _check_sizes(data_bytes: int, attachment_bytes: int) -> None:
    is_marker = not data_bytes and attachment_bytes == MARKER_BYTES
    if not (is_marker or 0 < data_bytes <= MAX_PART_BYTES) or attachment_bytes > MAX_PART_BYTES:
        raise ProtocolViolation(
            "malformed_frame",
            f"invalid frame size ({data_bytes} bytes of data, {attachment_bytes} bytes of attachment)",
        )


# -- listening ---------------------------------------------------------------------------------------------------------


class _IncomingTls(IncomingConnection):
    """The connection of an admitted node."""

    __slots__ = ("_frames", "_is_read_scheduled", "_loop", "_stream")
    transport_name = "tls"

    def __init__(
        self, connections: IncomingConnections, node_id: str, public_key: bytes, address: str, stream: TlsStream
    ) -> None:
        super().__init__(connections, stream.descriptor, address)
        self._admit(node_id, public_key)
        self._loop = connections.loop
        self._stream = stream
        self._frames = frames_of(stream)
        # This flag is set while ``_continue_reading`` is scheduled to handle unread frames.
        self._is_read_scheduled = False
        self.resume()

    def _read(self) -> None:
        """Handle new data in the socket."""
        if self._is_read_scheduled:
            return
        try:
            self._stream.fill()
        except BlockingIOError:
            return
        except OSError:
            self.end()
            return
        may_have_more = self._handle_frames()
        if may_have_more:
            self._continue_reading_soon()

    def _continue_reading(self) -> None:
        self._is_read_scheduled = False
        may_have_more = self._handle_frames()
        if may_have_more:
            self._continue_reading_soon()

    def _continue_reading_soon(self) -> None:
        if not self._is_read_scheduled:
            self._is_read_scheduled = True
            self._loop.call_soon(self._continue_reading)

    def _handle_frames(self) -> bool:
        """Handle some of the frames that were read from the socket. Returns whether there may be more."""
        for count in _FRAMES_OF_TICK:
            if self._awaited_marker or not self.is_open:
                return False
            try:
                frame = next(self._frames)
                if frame is None:
                    self._stream.send_tls_replies()
                    return False
            except ProtocolViolation as violation:
                self._refuse(violation)
                return False
            except OSError:
                self.end()
                return False
            data, attachment, has_more = frame
            try:
                if data:
                    self._on_frame(data, attachment)
                else:
                    # A frame without data is a marker.
                    self._pause_until_marker(int.from_bytes(attachment or b""))
            except ProtocolViolation as violation:
                self._refuse(violation)
            except BaseException:
                # The remaining frames must still be read after an interrupt in a handler, or after a bug.
                self._continue_reading_soon()
                raise
            # Stop early if the connections together have used up the reading time of this iteration of the loop.
            if not has_more or is_reading_overdue(count):
                return has_more
        return True

    def read_all(self) -> None:
        """Handle the frames that have arrived, without returning to the event loop in between."""
        # The amount is limited, so that a node that never stops sending cannot block the others.
        allowed = READ_ALL_BYTES
        while self.is_open and not self._awaited_marker:
            may_have_more = self._handle_frames()
            if may_have_more:
                continue
            if allowed <= 0:
                # The event loop reads the rest later.
                return
            try:
                allowed -= self._stream.fill()
            except BlockingIOError:
                return
            except OSError:
                self.end()

    def send_caught_up(self) -> None:
        try:
            self._stream.write(CAUGHT_UP)
        except OSError:
            self.end()

    def pause(self) -> None:
        self._loop.remove_reader(self._stream.descriptor)

    def resume(self) -> None:
        self._loop.add_reader(self._stream.descriptor, self._read)
        self._continue_reading_soon()

    def close(self) -> None:
        self._stream.close()


def tls_socket(data_socket: zmq.Socket[bytes], base_port: int) -> socket.socket | None:
    """Open a listening socket beside a node's ROUTER, at one of the ten ports from ``base_port``."""
    return listen_beside(bound_host(data_socket), base_port, BLOCK_STEP)


def listen_beside(host: str, base_port: int, ports: int) -> socket.socket | None:
    """Listen on a free port among the ``ports`` that begin at ``base_port``. Returns None if all are taken.

    The first ``PORTS_PER_NODE`` ports and the pairing port after them are reserved. The others are tried from the last
    one down, because another node's ports may begin directly after the reserved ones.
    """
    for port in reversed(range(base_port + PORTS_PER_NODE + 1, min(base_port + ports, 65_536))):
        try:
            # Pass the host as bytes, because a string would load the IDNA codec.
            family, _, _, _, address = socket.getaddrinfo(
                host.encode(), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
            )[0]
            is_dual = host == "::" and socket.has_dualstack_ipv6()
            listener = create_listener(address, family, BACKLOG, is_dual)
        except OSError:
            continue
        listener.setblocking(False)
        direct_descriptors.add(listener.fileno())
        return listener
    return None


def machine_at(address: str) -> str:
    """Identify a machine by its IPv4 address, or by its IPv6 /64 network, in which it may use any address."""
    if ":" not in address:
        return address
    return str(IPv6Network((address.partition("%")[0], 64), strict=False))


class _AcceptBudget:
    """Allows ``HANDSHAKES_PER_S`` connections until ``renews_at``, when a new second can begin."""

    def __init__(self) -> None:
        self.remaining = HANDSHAKES_PER_S
        self.renews_at = 1.0

    def renew_if_due(self, now: float) -> None:
        if now >= self.renews_at:
            self.remaining = HANDSHAKES_PER_S
            self.renews_at = now + 1


class TlsListener:
    """Accepts connections from other machines, does the handshake, and passes on those of admitted nodes.

    Anybody can connect to this port, and a handshake costs time on the event loop. So handshakes are limited in rate,
    number and size, and no frame is read before the client has proved its key and was admitted.
    """

    def __init__(
        self, connections: IncomingConnections, keys: CurveKeys, listener: socket.socket, timeout_scale: float = 1.0
    ) -> None:
        """Take ownership of the listening socket ``listener``. ``timeout_scale`` multiplies ``HANDSHAKE_S``."""
        self._timeout_scale = timeout_scale
        self._connections = connections
        self._loop = connections.loop
        self._keys = keys
        self._listener = listener
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._context: ListenerContext | None = None
        self._tasks = Tasks(connections.incidents)
        self._context_task: asyncio.Task[None] | None = None
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._handshakes_by_machine: Counter[str] = Counter()
        self._budget = _AcceptBudget()
        self._resume_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Wait for the first connection. Until then, the node needs no certificate, and no memory for its library."""
        self._loop.add_reader(self._listener.fileno(), self._start_making_context)

    def close(self) -> None:
        """Stop accepting connections. Connections that were passed on stay open."""
        for task in (self._context_task, *self._handshakes):
            if task is not None:
                task.cancel()
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener.fileno())
            direct_descriptors.discard(self._listener.fileno())
            self._listener.close()

    def _start_making_context(self) -> None:
        """Create the certificate in the background. New connections wait in the kernel's backlog meanwhile."""
        self._loop.remove_reader(self._listener.fileno())
        self._context_task = self._context_task or self._tasks.supervise("tls listener", self._make_context)

    async def _make_context(self) -> None:
        try:
            # Use a thread, because importing the certificate library would block the event loop.
            self._context = await in_thread(ListenerContext)
        except (ImportError, OSError) as error:
            reason = f"this node has no TLS certificate, so other machines connect to it over ZeroMQ only: {error}"
            self._connections.incidents.report(IncidentKind.NO_TLS, source="this node", reason=reason)
            self.close()
            return
        self._resume_accepting()

    # -- accepting connections, and their handshakes -------------------------------------------------------------------

    def _resume_accepting(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        self._budget.renew_if_due(self._loop.time())
        try:
            connection, address = self._listener.accept()
        except BlockingIOError:
            return
        except OSError:
            # Pause accepting. With too many open files, the connection stays pending, and the event loop would call
            # this method endlessly.
            self._budget.remaining = 0
        else:
            self._budget.remaining -= 1
            self._start_handshake(connection, str(address[0]).removeprefix("::ffff:"))
        if self._budget.remaining <= 0:
            self._loop.remove_reader(self._listener.fileno())
            self._resume_timer = self._loop.call_at(self._budget.renews_at, self._resume_accepting)

    def adopt(self, connection: socket.socket, address: str) -> None:
        """Take a connection that has come through the relay at this address. Safe on any thread."""
        try:
            self._loop.call_soon_threadsafe(self._adopt, connection, address)
        except RuntimeError:
            # The event loop is closed.
            close_direct(connection)

    def _adopt(self, connection: socket.socket, address: str) -> None:
        if self._listener.fileno() < 0:
            close_direct(connection)
            return
        if self._context_task is None:
            self._start_making_context()
        self._start_handshake(connection, address, is_relayed=True)

    def _start_handshake(self, connection: socket.socket, address: str, *, is_relayed: bool = False) -> None:
        machine = machine_at(address)
        is_over_machine_limit = self._handshakes_by_machine[machine] >= MAX_HANDSHAKES_FROM and not is_relayed
        if len(self._handshakes) >= MAX_HANDSHAKES or is_over_machine_limit:
            close_direct(connection)
            return
        self._handshakes_by_machine[machine] += 1
        task = self._tasks.spawn(self._handshake(connection, address, is_relayed), "tls handshake")
        self._handshakes[task] = None
        task.add_done_callback(partial(self._handshake_ended, machine, connection))

    def _handshake_ended(self, machine: str, connection: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            # A task that is cancelled before its first step cannot close the connection itself.
            close_direct(connection)
        del self._handshakes[task]
        self._handshakes_by_machine[machine] -= 1
        if not self._handshakes_by_machine[machine]:
            del self._handshakes_by_machine[machine]

    async def _handshake(self, connection: socket.socket, address: str, is_relayed: bool) -> None:
        """Do the handshake, and identify the node. No data of frames is read before the node is admitted."""
        context = await self._context_or_close(connection)
        if context is None:
            return
        connection.setblocking(False)
        stream = TlsStream(self._loop, connection, context.tls, self._buffer, is_behind_nat=is_relayed)
        is_admitted = False
        try:
            async with asyncio.timeout(HANDSHAKE_S * self._timeout_scale):
                public_key = await _authenticate_as_listener(stream, self._keys, context.fingerprint)
                node_id = await self._connections.zap.answer(public_key, address)
                if node_id:
                    # Register the connection first, because the node may send a marker over ZeroMQ right after the
                    # welcome.
                    _IncomingTls(self._connections, node_id, public_key, address, stream)
                    is_admitted = True
                    stream.write(WELCOME)
        except (ssl.SSLError, ValueError) as error:
            what = "it does not support TLS 1.3" if isinstance(error, ssl.SSLError) else str(error)
            self._connections.refuse("tls", address, what)
        except OSError:
            # The client has disconnected, or was too slow.
            pass
        finally:
            if not is_admitted:
                stream.close()

    async def _context_or_close(self, connection: socket.socket) -> ListenerContext | None:
        """Wait for the context, before which a relayed connection can arrive. Without one, close the connection."""
        try:
            if self._context is None and self._context_task is not None:
                await asyncio.wait([self._context_task])
        finally:
            # There is no context if creating it has failed, or if this task was cancelled during the wait.
            if self._context is None:
                close_direct(connection)
        return self._context


async def _authenticate_as_listener(stream: TlsStream, keys: CurveKeys, fingerprint: bytes) -> bytes:
    """Start TLS, exchange proofs of identity, and return the dialler's key. Raises ``OSError`` or ``ValueError``."""
    await stream.shake_hands()
    hello = await stream.receive_packet(hello_bytes(PROTOCOL))
    proof = ListenerProof(PROTOCOL, keys, hello, fingerprint)
    await stream.send_packet(proof.answer)
    return proof.dialler(await stream.receive_packet(PROOF_BYTES))


# -- connecting --------------------------------------------------------------------------------------------------------


class TlsConnection:
    """A connection to a node on another machine. Frames of all sizes are sent in order.

    It starts to connect when it is created, and is used once: if it fails or breaks, its ``PeerTransport`` falls back
    to ZeroMQ, and creates a new one later.
    """

    name: Final = "tls"

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        tasks: Tasks,
        keys: CurveKeys,
        listener_key: bytes,
        address: tuple[str, int],
        welcomed: Callable[[], None],
        caught_up: Callable[[], None],
        ended: Callable[[], None],
        timeout_scale: float = 1.0,
        path: NetworkPath = DIRECT,
    ) -> None:
        """Connect to the node with that key at this host and port.

        Raises ``OSError`` if there are no free file descriptors.

        The event loop calls ``welcomed``, then ``caught_up`` for the marker of ``wait_for``, and finally ``ended``. It
        calls none of them after ``close``.
        """
        self._loop = loop
        self._on_welcome = welcomed
        self._on_caught_up = caught_up
        self._on_end = ended
        self._timeout_scale = timeout_scale
        self._proxy = path.proxy
        self._is_behind_nat = path.is_hidden or path.proxy is not None
        self._stream: TlsStream | None = None
        # A broken connection refuses frames at once, and is closed in the next iteration of the loop.
        self._is_broken = False
        self._is_closed = False
        is_ipv6 = ":" in address[0]
        self._socket = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET)
        self._socket.setblocking(False)
        # Register the descriptor now, because the process may fork before the stream exists.
        direct_descriptors.add(self._socket.fileno())
        self._connecting = tasks.spawn(
            self._connect(DiallerProof(PROTOCOL, keys, listener_key), address), "tls connection"
        )

    @property
    def is_about_to_dial(self) -> bool:
        """Whether the event loop has not begun to connect yet. That takes several iterations, which may be slow."""
        try:
            # The socket's local port is 0 until ``connect`` has been called.
            return self._proxy is None and not self._socket.getsockname()[1]
        except OSError:
            return False

    @property
    def is_accepted(self) -> bool:
        """Whether the peer's machine has accepted the connection, so that no firewall is in the way."""
        try:
            # Ask the socket too, because a busy event loop may not have noticed the connection yet.
            return self._stream is not None or bool(self._socket.getpeername())
        except OSError:
            return False

    async def _connect(self, proof: DiallerProof, address: tuple[str, int]) -> None:
        """Connect, and do the handshake.

        No frame is sent before the listener has proved its identity and admitted this node.
        """
        try:
            async with asyncio.timeout(HANDSHAKE_S * self._timeout_scale):
                if self._proxy is None:
                    await self._loop.sock_connect(self._socket, await _resolve(self._socket.family, *address))
                else:
                    unused = self._socket
                    self._socket = await self._proxy.call(*address)
                    close_direct(unused)
                buffer = memoryview(bytearray(DIALLER_READ_BYTES))
                self._stream = stream = TlsStream(
                    self._loop, self._socket, dialler_context(), buffer, is_behind_nat=self._is_behind_nat
                )
                await _authenticate_as_dialler(stream, proof)
        except OSError, ValueError:
            # No report is needed. The transport falls back to ZeroMQ, which reports any fault of the node.
            self._mark_broken()
            return
        self._loop.add_reader(stream.descriptor, self._read_control)
        self._on_welcome()

    def _read_control(self) -> None:
        """Read the listener's control messages, and detect the end of the connection."""
        stream = self._stream
        if stream is None:
            return
        try:
            stream.fill()
            # Read everything, because unread data would accumulate. Normally, ``SSLWantReadError`` ends this loop.
            while stream.read(len(CAUGHT_UP)) == CAUGHT_UP:
                self._on_caught_up()
            raise ConnectionAbortedError("unknown control message, or end of stream")
        except BlockingIOError, ssl.SSLWantReadError:
            pass
        except OSError:
            self._mark_broken()

    def _mark_broken(self) -> None:
        """Stop using the connection. The owner may be sending now, so it is notified in the loop's next iteration."""
        if not self._is_broken:
            self._is_broken = True
            self._loop.call_soon(self._notify_ended)

    def _notify_ended(self) -> None:
        if not self._is_closed:
            self.close()
            self._on_end()

    def close(self) -> None:
        """Close the connection.

        Data that waits for room in the socket's buffer is dropped; the session still has it.
        """
        self._is_closed = self._is_broken = True
        self._connecting.cancel()
        if self._stream is not None:
            self._stream.close()
        else:
            close_direct(self._socket)

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send a frame. Returns False if the connection has ended."""
        if self._is_broken or self._stream is None:
            return False
        data = parts[0]
        try:
            if len(parts) == 1 and len(data) <= RECORD_BYTES:
                self._stream.write(_pack_lengths(len(data), 0) + data)
            elif len(data) <= RECORD_BYTES:
                self._stream.write(_pack_lengths(len(data), sum(map(len, parts[1:]))) + data, parts[1:])
            else:
                # A separate TLS record for the lengths costs less than copying the data.
                self._stream.write(_pack_lengths(len(data), sum(map(len, parts[1:]))), parts)
        except OSError:
            self._mark_broken()
            return False
        return True

    def wait_for(self, marker: int) -> bool:
        """Make the peer read later frames only after this marker, which is sent over ZeroMQ."""
        return self.send((b"", marker.to_bytes(MARKER_BYTES)))


async def _authenticate_as_dialler(stream: TlsStream, proof: DiallerProof) -> None:
    """Start TLS, exchange proofs of identity, and await the welcome. Raises ``OSError`` or ``ValueError``."""
    await stream.shake_hands()
    await stream.send_packet(proof.hello)
    answer = await stream.receive_packet(PROOF_BYTES)
    await stream.send_packet(proof.answer(answer, fingerprint_of_certificate(stream.listener_certificate())))
    if await stream.receive_packet(len(WELCOME)) != WELCOME:
        raise ValueError("unknown control message")


async def _resolve(family: int, host: str, port: int) -> Any:
    """Resolve the address for ``connect``. Raises ``OSError``."""
    found: Sequence[tuple[Any, ...]]
    try:
        found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        # The host is a name, not a numeric address.
        found = await look_up(host, port, family=family, type=socket.SOCK_STREAM)
    _, _, _, _, address = found[0]
    return address
