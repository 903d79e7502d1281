"""Frames between nodes of one machine and one user, over Unix sockets that the event loop reads itself.

Over ZeroMQ, a frame is encrypted, and passes through an I/O thread on each side and a TCP connection. Over a Unix
socket it is one packet in the kernel. Large frames are in shared memory (``shared_memory.py``), and the packet has
their position.

A node listens with ``UnixListener``, and others connect to it with ``UnixConnection``. The socket's name is derived
from the node's public key, in Linux's abstract namespace. A killed process therefore leaves no file behind. Each
network namespace has its own names, so only processes that share a network can meet here. Any process can take such a
name or connect to it, so a connection is only used if

- the kernel confirms that both processes have the same user;
- both have proved that they hold the secret key of their CURVE pair. The hashes include the process ids from the
  kernel, so no process in between can relay the proofs (``zmesh/security/crypto/handshake.py``);
- ZeroMQ's ZAP handler admits the key, as for a TCP connection. It is asked again regularly.

The handshake has four packets:

| from the dialler | from the listener |
|---|---|
| magic, a new public key | |
| | another new public key, its proof |
| its own public key, its proof; and the descriptor of its shared memory, if it has any | |
| | ``WELCOME``, once the key is admitted |

The dialler then either sends frames, or subscribes to topics and receives their messages. A frame may have an
*attachment*: a second part with bulk data.

A dialler that switches from ZeroMQ to this connection must keep its frames in order. So it sends the same random
number, a *marker*, over ZeroMQ and in a ``WAIT`` packet. The listener pauses this connection until the marker has
arrived over ZeroMQ, and then answers ``CAUGHT_UP``.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
import socket
import struct
from collections import deque
from collections.abc import Callable
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.base.process.forks import close_direct, direct_descriptors
from zmesh.base.system import PeerProcess, abstract_address, packet_socket
from zmesh.errors import ProtocolViolation
from zmesh.security.crypto.handshake import PROOF_BYTES, DiallerProof, ListenerProof, hello_bytes
from zmesh.transport.inbound import IncomingConnection, IncomingConnections
from zmesh.transport.interfaces import SubscriberReceiver
from zmesh.transport.shared_memory import NO_SLOT, SharedMemoryReader, SharedMemoryWriter
from zmesh.transport.zeromq import FRAMES_PER_TICK, CurveKeys, is_reading_overdue

MAGIC: Final = b"zmesh unix 1\n"
WELCOME: Final = b"welcome"
CAUGHT_UP: Final = b"caught up"

# ZAP may hold a request for two seconds, and the other side's event loop may be busy.
HANDSHAKE_TIMEOUT_S: Final = 5.0
# This many connections may wait to be accepted.
BACKLOG: Final = 1024
# If the listening socket cannot be opened, that is retried at this interval.
LISTEN_AGAIN_S: Final = 5.0
# How long accepting pauses when the process has run out of file descriptors.
ACCEPT_AGAIN_S: Final = 1.0

# Frames up to this size are sent as one packet. Larger ones are cheaper in shared memory, and would fill the socket's
# buffer, which has 208 KiB on most systems.
PACKET_BYTES: Final = 8 * 1024
# A frame that does not fit into the shared memory is sent in packets of this size.
CHUNK_BYTES: Final = 32 * 1024
# A packet above this size is probably part of a stream, so the reader looks for the next one at once.
STREAMING_PACKET_BYTES: Final = 1024
# The requested size of the socket's buffer. The system may allow less.
SEND_BUFFER_BYTES: Final = 1024 * 1024
# ``read_all`` stops after this many packets, which is more than a socket's buffer can hold.
READ_ALL_PACKETS: Final = 4096

# Frames are MessagePack arrays, so none begins with a zero byte. A packet that does has this header: zero, its kind,
# the lengths of the frame and its attachment, and a slot or a marker.
_HEADER: Final = struct.Struct("<BBIIQ")

# The kinds of packets with a header follow.

# The frame is in this slot of the shared memory, behind its attachment.
IN_MEMORY: Final = 1
# The frame follows in packets of ``CHUNK_BYTES``.
IN_CHUNKS: Final = 2
# Later frames must wait for all frames that the dialler has sent over ZeroMQ before this marker.
WAIT: Final = 3
# The topic follows the header. A connection that subscribes is used for nothing else.
SUBSCRIBE: Final = 4
UNSUBSCRIBE: Final = 5
# The first packet to a subscriber, which carries the descriptor of the shared memory.
MEMORY: Final = 6

# A subscriber misses new messages while more than this many bytes wait for it. That is more than the window that all
# topics share by default. Each packet counts ``PACKET_OVERHEAD_BYTES`` more than its size.
MAX_WAITING_BYTES: Final = 48 * 1024 * 1024
PACKET_OVERHEAD_BYTES: Final = 128


def abstract_name(curve_public: bytes, place: bytes = b"") -> str:
    """The socket name of the node with this key (Z85). The key is hashed, because any process can list such names.

    ``place`` identifies the node's home directory, whose copies have the same key.
    """
    return abstract_address(
        "zmesh/" + hashlib.blake2b(curve_public + place, digest_size=16, person=b"zmesh socket").hexdigest()
    )


def _binding(dialler_pid: int, listener_pid: int) -> bytes:
    """The part of the proofs besides the keys. It prevents a process in between from relaying them."""
    return struct.pack("<QQ", dialler_pid, listener_pid)


# -- frames in packets -------------------------------------------------------------------------------------------------


def _control_header(kind: int, marker: int = 0) -> bytes:
    data_bytes = attachment_bytes = 0
    return _HEADER.pack(0, kind, data_bytes, attachment_bytes, marker)


class PacketReader:
    """Reads packets from a connection, and reassembles the frames.

    It is the counterpart of ``PacketWriter``. The first rule that fits says what a packet is:

    1. While ``_missing_bytes`` is not 0, it is the next chunk of a large frame, whatever it begins with.
    2. If it does not begin with a zero byte, it is a whole frame.
    3. Otherwise it has a ``_HEADER``. It names a frame in shared memory, announces chunks, or is a control packet.
    """

    __slots__ = (
        "_attachment_bytes",
        "_chunks",
        "_is_paused",
        "_memory",
        "_missing_bytes",
        "_on_control",
        "_on_end",
        "_on_frame",
        "_recv",
        "_refuse",
    )

    def __init__(
        self,
        connection: socket.socket,
        memory: SharedMemoryReader | None,
        on_frame: Callable[[bytes, bytes | memoryview | None], bool | None],
        on_control: Callable[[int, int, bytes], None],
        refuse: Callable[[ProtocolViolation], None],
        ended: Callable[[], None],
    ) -> None:
        """``on_control`` gets the kind, the marker and the rest of packets that are not frames.

        ``on_frame`` returns True if it expects another frame. Both callbacks may raise ``ProtocolViolation``. These,
        and violations found here, are passed to ``refuse``.
        """
        self._recv = connection.recv
        self._memory = memory
        self._on_frame = on_frame
        self._on_control = on_control
        self._refuse = refuse
        self._on_end = ended
        # The next three fields describe the frame that is arriving in chunks.
        self._chunks: list[bytes] = []
        self._missing_bytes = 0
        self._attachment_bytes = 0
        # A closed reader is paused too.
        self._is_paused = False

    def share_memory(self, memory: SharedMemoryReader) -> None:
        """Set the memory that holds large frames."""
        self._memory = memory

    def close(self) -> None:
        """Stop reading, and release the memory."""
        self._is_paused = True
        self._memory = None

    def pause(self) -> None:
        """Stop reading. Frame callbacks may call this."""
        self._is_paused = True

    def resume(self) -> None:
        """Continue reading at the next call of ``read``."""
        self._is_paused = False

    def read(self) -> None:
        """Read the next packet, and further ones if there are probably more."""
        for count in range(FRAMES_PER_TICK):
            if not self._read_packet() or is_reading_overdue(count):
                return

    def read_all(self) -> None:
        """Read the packets that have arrived, up to a limit, because new ones may keep arriving."""
        for _ in range(READ_ALL_PACKETS):
            if self._is_paused or not self._read_packet(to_the_end=True):
                return

    def _read_packet(self, *, to_the_end: bool = False) -> bool:
        """Read and handle one packet. Return whether to try another one at once."""
        try:
            data = self._recv(CHUNK_BYTES if self._missing_bytes else PACKET_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            self._on_end()
            return False
        try:
            if self._missing_bytes:
                self._handle_chunk(data)
            elif data[0] != 0:
                expects_more = self._on_frame(data, None)
                # A small packet is usually alone, and looking for the next one would delay the answer.
                if not expects_more and not to_the_end and len(data) <= STREAMING_PACKET_BYTES:
                    return False
            else:
                self._handle_header(data)
        except ProtocolViolation as violation:
            self._refuse(violation)
        return not self._is_paused

    def _handle_header(self, packet: bytes) -> None:
        if len(packet) < _HEADER.size:
            raise ProtocolViolation("malformed_frame", "a packet is not a valid frame")
        _, kind, data_bytes, attachment_bytes, slot_or_marker = _HEADER.unpack_from(packet)
        if kind not in (IN_CHUNKS, IN_MEMORY):
            self._on_control(kind, slot_or_marker, packet[_HEADER.size :])
            return
        if not 0 < data_bytes <= MAX_PART_BYTES or attachment_bytes > MAX_PART_BYTES:
            raise ProtocolViolation(
                "malformed_frame",
                f"invalid frame size ({data_bytes} bytes of data, {attachment_bytes} bytes of attachment)",
            )
        if kind == IN_CHUNKS:
            self._missing_bytes = data_bytes + attachment_bytes
            self._attachment_bytes = attachment_bytes
        elif self._memory is not None:
            self._read_from_memory(self._memory, slot_or_marker, data_bytes, attachment_bytes)
        else:
            raise ProtocolViolation("malformed_frame", "a frame refers to shared memory that the peer never sent")

    def _read_from_memory(self, memory: SharedMemoryReader, slot: int, data_bytes: int, attachment_bytes: int) -> None:
        # Copy the frame before decoding it, because the sender could change it meanwhile.
        data = memory.copy(slot, data_bytes, attachment_bytes)
        if attachment_bytes:
            # A receiver that needs the attachment for longer keeps a view of it, or copies it.
            self._on_frame(data, memory.lend(slot, attachment_bytes))
        else:
            memory.free(slot)
            self._on_frame(data, None)

    def _handle_chunk(self, packet: bytes) -> None:
        self._missing_bytes -= len(packet)
        self._chunks.append(packet)
        if self._missing_bytes > 0:
            return
        whole = b"".join(self._chunks)
        self._chunks = []
        if self._missing_bytes:
            raise ProtocolViolation("malformed_frame", "invalid packet: a chunk is longer than the rest of its frame")
        attachment_start = len(whole) - self._attachment_bytes
        self._on_frame(whole[:attachment_start], whole[attachment_start:] if self._attachment_bytes else None)


class PacketWriter:
    """Sends frames of any size over a connection, in order.

    A small frame is one packet. A large one is copied into shared memory, and a packet names its slot. If no slot is
    free, the frame is split into chunks. Packets wait in a queue while the socket's buffer is full.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: socket.socket, broken: Callable[[], None]) -> None:
        """``broken`` is called once, in a later iteration of the loop."""
        self._loop = loop
        self._connection = connection
        self._socket_send = connection.send
        self._on_broken = broken
        self._is_broken = False
        self._memory: SharedMemoryWriter | None = None
        # The packets for which the socket had no room.
        self._waiting: deque[bytes | memoryview] = deque()
        self.waiting_bytes = 0

    @property
    def waiting(self) -> int:
        """The number of packets that wait for room in the socket's buffer."""
        return len(self._waiting)

    def share_memory(self, packet: bytes | None = None) -> None:
        """Create the shared memory for large frames, and pass its file descriptor to the peer.

        The descriptor travels with ``packet``, or by default with a ``MEMORY`` packet. If the memory cannot be created,
        the packet is sent alone, and large frames are later sent in chunks.
        """
        memory: SharedMemoryWriter | None = None
        # The process may have run out of file descriptors.
        with contextlib.suppress(OSError):
            memory = SharedMemoryWriter()
        try:
            descriptors = [memory.descriptor] if memory is not None else []
            socket.send_fds(self._connection, [packet or _control_header(MEMORY)], descriptors)
        except OSError:
            self.give_up()
        finally:
            if memory is not None:
                memory.close_descriptor()
        self._memory = memory

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send a frame. Returns False if the connection has ended."""
        if self._is_broken:
            return False
        data = parts[0]
        if len(parts) > 1 or len(data) > PACKET_BYTES:
            return self._send_large(parts)
        return self.send_packet(data)

    def send_packet(self, packet: bytes | memoryview) -> bool:
        """Send or queue one packet. Returns False if sending has failed."""
        if self._waiting:
            self._waiting.append(packet)
            self.waiting_bytes += len(packet) + PACKET_OVERHEAD_BYTES
            return True
        try:
            self._socket_send(packet)
        except BlockingIOError:
            self._waiting.append(packet)
            self.waiting_bytes = len(packet) + PACKET_OVERHEAD_BYTES
            self._loop.add_writer(self._connection.fileno(), self._send_waiting)
        except OSError:
            self.give_up()
            return False
        return True

    def _send_large(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        data_bytes = len(parts[0])
        size = sum(map(len, parts))
        attachment_bytes = size - data_bytes
        slot = NO_SLOT if self._memory is None else self._memory.write(parts, size)
        if slot != NO_SLOT:
            return self.send_packet(_HEADER.pack(0, IN_MEMORY, data_bytes, attachment_bytes, slot))
        whole = memoryview(b"".join(parts))
        chunks = [whole[start : start + CHUNK_BYTES] for start in range(0, size, CHUNK_BYTES)]
        header = _HEADER.pack(0, IN_CHUNKS, data_bytes, attachment_bytes, 0)
        return self.send_packet(header) and all(self.send_packet(chunk) for chunk in chunks)

    def _send_waiting(self) -> None:
        """Send the waiting packets, because the socket's buffer has room again."""
        waiting = self._waiting
        try:
            while waiting:
                self._socket_send(waiting[0])
                self.waiting_bytes -= len(waiting.popleft()) + PACKET_OVERHEAD_BYTES
        except BlockingIOError:
            return
        except OSError:
            self.give_up()
        self._loop.remove_writer(self._connection.fileno())

    def give_up(self) -> None:
        """Stop using the connection. The owner may be sending now, so it is notified in the loop's next iteration."""
        if not self._is_broken:
            self._is_broken = True
            self._loop.call_soon(self._on_broken)

    def close(self) -> None:
        """Drop the waiting packets. The owner closes the connection."""
        self._is_broken = True
        self._memory = None
        self._waiting.clear()
        self._loop.remove_writer(self._connection.fileno())


# -- listening ---------------------------------------------------------------------------------------------------------


class UnixListener:
    """Accepts connections from other nodes of this machine."""

    def __init__(
        self, connections: IncomingConnections, subscribers: UnixSubscribers, keys: CurveKeys, place: bytes = b""
    ) -> None:
        self._place = place
        self._connections = connections
        self._subscribers = subscribers
        self._loop = connections.loop
        self._keys = keys
        self._listener: socket.socket | None = None
        # Schedules the next attempt to listen or accept.
        self._retry_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start listening. If that fails, other nodes use ZeroMQ, and this is retried."""
        listener: socket.socket | None = None
        public_key, _ = self._keys
        try:
            listener = packet_socket()
            listener.bind(abstract_name(public_key, self._place))
            listener.listen(BACKLOG)
        except OSError as error:
            if listener is not None:
                listener.close()
            is_taken = error.errno == errno.EADDRINUSE
            why = "another process is using its address" if is_taken else error.strerror
            reason = (
                f"this node cannot open its Unix socket, so other nodes on this machine connect to it over TCP: {why}"
            )
            self._connections.incidents.begin(IncidentKind.NO_UNIX_SOCKET, source="this node", reason=reason)
            self._retry_timer = self._loop.call_later(LISTEN_AGAIN_S, self.start)
            return
        self._connections.incidents.end(IncidentKind.NO_UNIX_SOCKET, source="this node")
        self._listener = listener
        # A forked child must not keep zmesh's sockets open, so this set lists them until ``close_direct``.
        direct_descriptors.add(listener.fileno())
        self._resume_accepting()

    def close(self) -> None:
        """Stop accepting connections. Existing ones stay open."""
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            close_direct(self._listener)
            self._listener = None

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        if self._listener is None:
            return
        try:
            accepted, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError:
            # Too many files are open. The connection stays pending, so without a pause the loop would spin.
            self._loop.remove_reader(self._listener.fileno())
            self._retry_timer = self._loop.call_later(ACCEPT_AGAIN_S, self._resume_accepting)
            return
        accepted.setblocking(False)
        credentials = PeerProcess.of(accepted)
        if not credentials.is_ours:
            accepted.close()
            if credentials.uid != os.geteuid():
                source = f"user {credentials.uid}"
                self._connections.refuse("unix", source, "a process of another user has connected")
            return
        direct_descriptors.add(accepted.fileno())
        # The new object registers itself with the event loop, which keeps it alive.
        _IncomingUnix(self._connections, self._subscribers, self._keys, accepted, credentials.pid)


class _IncomingUnix(IncomingConnection):
    """A connection from another process, from its first packet on.

    This class has the handshake and the packets. The base class has what TLS needs too: it admits the peer
    (``_admit``), passes frames on (``_on_frame``), waits for markers (``_pause_until_marker``), and ends the connection
    (``end``).
    """

    __slots__ = (
        "_connection",
        "_has_subscribed",
        "_keys",
        "_loop",
        "_pid",
        "_reader",
        "_subscribers",
        "_timer",
        "_writer",
    )
    transport_name = "unix"

    def __init__(
        self,
        connections: IncomingConnections,
        subscribers: UnixSubscribers,
        keys: CurveKeys,
        connection: socket.socket,
        pid: int,
    ) -> None:
        super().__init__(connections, connection.fileno(), "a Unix socket")
        self._loop = connections.loop
        self._keys = keys
        self._pid = pid
        self._connection = connection
        self._subscribers = subscribers
        self._reader = PacketReader(connection, None, self._on_frame, self._on_control, self._refuse, self.end)
        # The writer is created when the first published message is sent to this peer.
        self._writer: PacketWriter | None = None
        self._has_subscribed = False
        self._loop.add_reader(connection.fileno(), self._read_hello)
        self._timer = self._loop.call_later(HANDSHAKE_TIMEOUT_S, self.end)

    # -- the handshake -------------------------------------------------------------------------------------------------

    def _read_hello(self) -> None:
        """Read the first packet, which names the dialler's protocol and keys."""
        # Ask for one extra byte, so that an oversized packet is not silently cut to the valid length.
        hello = self._receive_packet(hello_bytes(MAGIC) + 1)
        if not hello.startswith(MAGIC):
            # The peer speaks another protocol, or has only probed the socket.
            self.end()
            return
        try:
            verifier = ListenerProof(MAGIC, self._keys, hello, _binding(self._pid, os.getpid()))
        except ValueError as error:
            self._refuse_process(str(error))
            return
        if self._send_packet(verifier.answer):
            self._loop.add_reader(self._connection.fileno(), self._read_proof, verifier)

    def _read_proof(self, verifier: ListenerProof) -> None:
        """Read the second packet, with the proof and the shared memory."""
        try:
            proof, descriptors, _, _ = socket.recv_fds(self._connection, PROOF_BYTES + 1, 1)
        except BlockingIOError:
            return
        except OSError:
            self.end()
            return
        try:
            if not proof:
                self.end()
                return
            # This returns the dialler's key if the proof is valid, and raises ``ValueError`` otherwise.
            self._public_key = verifier.dialler(proof)
            if descriptors:
                self._reader.share_memory(SharedMemoryReader(descriptors.pop()))
        except (ProtocolViolation, OSError, ValueError) as error:
            self._refuse_process(str(error))
            return
        finally:
            # A descriptor is left here unless ``SharedMemoryReader`` has taken it over.
            for descriptor in descriptors:
                os.close(descriptor)
        self._loop.remove_reader(self._connection.fileno())
        self._connections.zap.ask(self._public_key, self._address, self._handle_admission)

    def _handle_admission(self, node_id: str) -> None:
        """Handle the answer of the ZAP handler."""
        if not self.is_open:
            return
        if not node_id or not self._send_packet(WELCOME):
            self.end()
            return
        self._timer.cancel()
        self._admit(node_id, self._public_key)
        self.resume()

    def _refuse_process(self, what: str) -> None:
        self._connections.refuse("unix", f"process {self._pid}", what)
        self.end()

    def _receive_packet(self, size: int) -> bytes:
        try:
            return self._connection.recv(size)
        except OSError:
            return b""

    def _send_packet(self, packet: bytes) -> bool:
        try:
            self._connection.send(packet)
        except OSError:
            self.end()
            return False
        return True

    def close(self) -> None:
        self._timer.cancel()
        self._reader.close()
        if self._has_subscribed:
            self._subscribers.ended(self)
        if self._writer is not None:
            self._writer.close()
        self._loop.remove_reader(self._connection.fileno())
        close_direct(self._connection)

    # -- received packets ----------------------------------------------------------------------------------------------

    def read_all(self) -> None:
        """Read all packets that have arrived."""
        self._reader.read_all()

    def _on_control(self, kind: int, marker: int, topic: bytes) -> None:
        if kind == WAIT:
            self._pause_until_marker(marker)
        elif kind == SUBSCRIBE:
            self._has_subscribed = True
            self._subscribers.subscribe(self, topic)
        elif kind == UNSUBSCRIBE:
            self._subscribers.unsubscribe(self, topic)
        else:
            raise ProtocolViolation("malformed_frame", f"received a packet of the unknown kind {kind} on a Unix socket")

    def send_caught_up(self) -> None:
        self._send_packet(CAUGHT_UP)

    def pause(self) -> None:
        self._reader.pause()
        self._loop.remove_reader(self._connection.fileno())

    def resume(self) -> None:
        self._reader.resume()
        self._loop.add_reader(self._connection.fileno(), self._reader.read)

    # -- subscriptions -------------------------------------------------------------------------------------------------

    def publish(self, data: bytes) -> None:
        """Send a published message. Never waits: a subscriber that does not read misses it."""
        if self._is_expelled():
            return
        if self._writer is None:
            self._writer = PacketWriter(self._loop, self._connection, self.end)
            self._writer.share_memory()
        if self._writer.waiting_bytes <= MAX_WAITING_BYTES:
            self._writer.send((data,))


# -- connecting --------------------------------------------------------------------------------------------------------


class UnixConnection:
    """A connection to another node of this machine. Frames of all sizes are sent in order.

    Each stage replaces the socket's reader in the event loop with the next: first ``_send_proof``, then
    ``_read_control``. A subscriber continues with ``_read_first_published``, and then a ``PacketReader``.
    """

    name: Final = "unix"

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        keys: CurveKeys,
        server_key: bytes,
        welcomed: Callable[[], None],
        caught_up: Callable[[], None],
        ended: Callable[[], None],
        *,
        sends_frames: bool = True,
        place: bytes = b"",
    ) -> None:
        """Connect to the node with that key. Raises ``OSError`` if no process of this user listens there.

        A connection for ``receive_published`` sends no frames, and needs no shared memory for them.

        The event loop calls ``welcomed``, then ``caught_up`` for the marker of ``wait_for``, and finally ``ended``. It
        calls none of them after ``close``.
        """
        self._loop = loop
        self._on_welcome = welcomed
        self._on_caught_up = caught_up
        self._on_end = ended
        self._on_published: Callable[[bytes], None] | None = None
        self._sends_frames = sends_frames
        connection = packet_socket()
        try:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            connection.connect(abstract_name(server_key, place))
            listener = PeerProcess.of(connection)
            if not listener.is_ours:
                raise PermissionError(errno.EACCES, "the node's Unix socket belongs to another user or container")
            self._proof = DiallerProof(MAGIC, keys, server_key)
            self._binding = _binding(os.getpid(), listener.pid)
            connection.send(self._proof.hello)
        except BaseException:
            connection.close()
            raise
        self._connection: socket.socket = connection
        self._writer = PacketWriter(loop, connection, self._notify_ended)
        self.send = self._writer.send
        direct_descriptors.add(connection.fileno())
        loop.add_reader(connection.fileno(), self._send_proof)

    def _send_proof(self) -> None:
        """Check that the listener is the expected node, and send this node's proof."""
        try:
            proof = self._proof.answer(self._receive_packet(), self._binding)
        except ValueError:
            self._writer.give_up()
            return
        if self._sends_frames:
            self._writer.share_memory(proof)
        else:
            self._writer.send_packet(proof)
        self._loop.add_reader(self._connection.fileno(), self._read_control)

    def _read_control(self) -> None:
        """Read the listener's control messages, and detect the end of the connection."""
        packet = self._receive_packet()
        if packet == WELCOME:
            self._on_welcome()
        elif packet == CAUGHT_UP:
            self._on_caught_up()
        else:
            self._writer.give_up()

    def _receive_packet(self) -> bytes:
        try:
            return self._connection.recv(PROOF_BYTES + 1)
        except OSError:
            return b""

    def _notify_ended(self) -> None:
        if self._connection.fileno() >= 0:
            self.close()
            self._on_end()

    def close(self) -> None:
        """Close the connection.

        Packets that wait for room in the socket's buffer are dropped; the session still has them.
        """
        if self._connection.fileno() >= 0:
            self._loop.remove_reader(self._connection.fileno())
            self._writer.close()
            close_direct(self._connection)

    def wait_for(self, marker: int) -> bool:
        """Make the peer read later frames only after this marker, which is sent over ZeroMQ."""
        return self._writer.send_packet(_control_header(WAIT, marker))

    # -- subscriptions -------------------------------------------------------------------------------------------------

    def receive_published(self, take: Callable[[bytes], None]) -> None:
        """Use the accepted connection only for subscriptions. ``take`` gets the published messages."""
        self._on_published = take
        self._loop.add_reader(self._connection.fileno(), self._read_first_published)

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic."""
        self._writer.send_packet(_control_header(SUBSCRIBE) + topic)

    def unsubscribe(self, topic: bytes) -> None:
        """End the subscription to a topic."""
        self._writer.send_packet(_control_header(UNSUBSCRIBE) + topic)

    def _read_first_published(self) -> None:
        """Read the first packet, which has the descriptor of the publisher's shared memory."""
        try:
            packet, descriptors, _, _ = socket.recv_fds(self._connection, _HEADER.size, 1)
            memory = SharedMemoryReader(descriptors.pop()) if descriptors else None
        except BlockingIOError:
            return
        except ProtocolViolation, OSError:
            self._writer.give_up()
            return
        if not packet:
            self._writer.give_up()
            return
        reader = PacketReader(
            self._connection,
            memory,
            on_frame=self._on_frame,
            on_control=self._on_control,
            refuse=lambda _violation: self._notify_ended(),
            ended=self._notify_ended,
        )
        self._loop.add_reader(self._connection.fileno(), reader.read)

    def _on_frame(self, data: bytes, _attachment: object) -> None:
        if self._on_published is not None:
            self._on_published(data)

    def _on_control(self, kind: int, _marker: int, _rest: bytes) -> None:
        raise ProtocolViolation("malformed_frame", f"received a packet of the unknown kind {kind} on a Unix socket")


# -- publishing --------------------------------------------------------------------------------------------------------


class UnixSubscribers:
    """The subscribers to this node's messages that are connected over Unix sockets."""

    def __init__(self) -> None:
        self._receiver: SubscriberReceiver | None = None
        self._by_topic: dict[bytes, dict[_IncomingUnix, None]] = {}

    def start(self, receiver: SubscriberReceiver) -> None:
        """Start accepting subscriptions that the receiver allows."""
        self._receiver = receiver

    def stop(self) -> None:
        """Stop accepting subscriptions."""
        self._receiver = None

    def subscribe(self, connection: _IncomingUnix, topic: bytes) -> None:
        """Start a node's subscription to a topic, if the receiver allows it."""
        if self._receiver is None:
            # This node is not publishing now. The subscriber will ask again.
            connection.end()
        elif topic[-1:] == b"\0" and self._receiver.subscribed(connection.node_id, topic):
            self._by_topic.setdefault(topic, {})[connection] = None

    def unsubscribe(self, connection: _IncomingUnix, topic: bytes) -> None:
        connections = self._by_topic.get(topic, {})
        connections.pop(connection, None)
        if not connections:
            self._by_topic.pop(topic, None)

    def publish(self, data: bytes) -> None:
        """Send to all subscribers of the topic that ``data`` begins with."""
        topic = data[: data.index(0) + 1]  # A topic ends with a zero byte.
        for connection in list(self._by_topic.get(topic, ())):
            connection.publish(data)

    def cut(self, node_id: str) -> None:
        """End all subscriptions of a node."""
        subscribed = [connection for connections in self._by_topic.values() for connection in connections]
        for connection in [connection for connection in subscribed if connection.node_id == node_id]:
            connection.end()

    def ended(self, connection: _IncomingUnix) -> None:
        """Remove the subscriptions of a closed connection."""
        for topic in [topic for topic, connections in self._by_topic.items() if connection in connections]:
            del self._by_topic[topic][connection]
            if not self._by_topic[topic]:
                del self._by_topic[topic]
