"""Incoming connections that do not use ZeroMQ: their admission, and the order of their frames.

Frames may also arrive over Unix sockets and TLS (``unix_sockets.py``, ``tls.py``). This module has what both need once
the peer has proved its key.

The node's ZAP (ZeroMQ Authentication Protocol) handler decides whether that key is admitted. The handler is asked again
regularly, so that a revoked or expired node loses its connection.

A peer that switches from ZeroMQ to such a connection sends the same random number, a *marker*, over both. The new
connection pauses until the marker has arrived over ZeroMQ, so frames are read in the order in which they were sent.
"""

from __future__ import annotations

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import ClassVar, Final

import zmq

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.timers import TIMER_STEP_S
from zmesh.base.system import has_hung_up
from zmesh.errors import ProtocolViolation
from zmesh.transport.interfaces import FrameReceiver, SharedPlaneState
from zmesh.transport.zeromq import NOBLOCK, OK, ZAP_DIRECT, ZAP_DOMAINS, ZAP_ENDPOINT, ZAP_VERSION, has_input

# Admissions are rechecked in rounds, at this interval. Each round covers about a tenth of the connections.
RECHECK_S: Final = 1.0
# Each connection is rechecked once in this many rounds.
RECHECK_ROUNDS: Final = 10
# For each transport, this has the listener's name in messages, and the kind of incident for a refused connection.
LISTENERS: Final = {
    "unix": ("Unix socket", IncidentKind.REFUSED_UNIX_CONNECTION),
    "tls": ("TLS port", IncidentKind.REFUSED_TLS_CONNECTION),
}


class ZapClient:
    """Asks the context's ZAP handler whether a key may connect, with the same requests as libzmq.

    Therefore the same rules apply to all connections. The handler runs on the control thread, and is reached over
    ZeroMQ sockets.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: dict[bytes, Callable[[str], None]] = {}
        self._asked = 0
        self._socket = context.socket(zmq.DEALER)
        for option, value in {zmq.LINGER: 0, zmq.RCVHWM: 0, zmq.SNDHWM: 0}.items():
            self._socket.setsockopt(option, value)
        self._socket.connect(ZAP_ENDPOINT)
        self._fd = int(self._socket.getsockopt(zmq.FD))
        loop.add_reader(self._fd, self._read)

    def ask(self, public_key: bytes, address: str, answered: Callable[[str], None]) -> None:
        """Pass the node's name to ``answered``, or "" if it may not connect now.

        This can take two seconds for an unknown key.
        """
        self._asked += 1
        number = self._asked.to_bytes(8)
        self._waiting[number] = answered
        _, _, data_domain, _ = ZAP_DOMAINS
        # ZeroMQ RFC 27 defines these frames. The two empty ones are the delimiter and the routing id.
        question = (b"", ZAP_VERSION, number, data_domain.encode(), address.encode(), ZAP_DIRECT, b"CURVE", public_key)
        self._socket.send_multipart(question, NOBLOCK)
        # Schedule a read, because the send may have consumed the socket's edge-triggered event.
        self._loop.call_soon(self._read)

    async def answer(self, public_key: bytes, address: str) -> str:
        """Ask, and wait for the answer."""
        answer: asyncio.Future[str] = self._loop.create_future()
        self.ask(public_key, address, partial(_set_unless_done, answer))
        return await answer

    def close(self) -> None:
        """Forget the unanswered requests."""
        self._loop.remove_reader(self._fd)
        self._socket.close(0)
        self._waiting.clear()

    def _read(self) -> None:
        while not self._socket.closed and has_input(self._socket):
            _, _, number, status, _, user_id, _ = self._socket.recv_multipart(NOBLOCK)
            answered = self._waiting.pop(number)
            answered(user_id.decode() if status == OK else "")


def _set_unless_done(answer: asyncio.Future[str], node_id: str) -> None:
    if not answer.done():
        answer.set_result(node_id)


class IncomingConnections:
    """The incoming connections of a node, except those of ZeroMQ.

    ZeroMQ admits its own connections through the ZAP handler. This class applies the same decisions to TLS and Unix
    sockets, and closes the connections of nodes whose certificate has expired or was revoked since.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: zmq.Context[zmq.Socket[bytes]],
        receiver: FrameReceiver,
        plane_state: SharedPlaneState,
        incidents: IncidentLog,
    ) -> None:
        self.loop = loop
        self.receiver = receiver
        self.incidents = incidents
        self.receive_frame = receiver.receive_frame
        self.heard = plane_state.names  # Adding a node's name tells the failure detector that the node is alive.
        self.expelled = plane_state.expelled  # These nodes have been revoked.
        self.zap = ZapClient(context, loop)
        # Each node's admitted connections are listed from the oldest to the newest.
        self.by_node: dict[str, list[IncomingConnection]] = {}
        # This maps each connection to the round in which its recheck is due. The longest waiting one comes first.
        self._due_rounds: dict[IncomingConnection, int] = {}
        self._recheck_timer: asyncio.TimerHandle | None = None
        # Even an idle node wakes up periodically, for its *idle checks*. This object has their time and interval.
        self._plane_state = plane_state
        self._round = 0
        self._rounds_since_recheck = 0

    def start(self) -> None:
        """Recheck the admission of the connections regularly, while there are any."""
        if self._due_rounds and self._recheck_timer is None:
            self._recheck_timer = self.loop.call_later(self._until_next_round_s(), self._recheck)

    def _until_next_round_s(self) -> float:
        """Return the delay until the next round, which is aligned with the node's idle checks to share a wake-up."""
        idle_check_at = self._plane_state.idle_check_at
        if idle_check_at is None:
            return RECHECK_S
        # Rounds are due at ``idle_check_at`` plus any multiple of ``RECHECK_S``. Find the first such time that is at
        # least ``early_s`` away. Without that margin, a timer that fires early would run the same round again.
        early_s = 2 * TIMER_STEP_S
        until_idle_check_s = idle_check_at - time.monotonic()
        until_round_s = (until_idle_check_s - early_s) % RECHECK_S + early_s
        return until_round_s + TIMER_STEP_S

    def close(self) -> None:
        """Close all connections."""
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        for connection in list(self._due_rounds):
            connection.end()
        self.zap.close()

    def read_all_from(self, node_id: str) -> None:
        """Read all frames that the node has sent here, before a frame that it has sent over ZeroMQ since."""
        for connection in self.by_node.get(node_id, ())[:]:
            connection.read_all()

    def caught_up(self, node_id: str, marker: int) -> None:
        """Continue reading here: all frames sent over ZeroMQ before this marker have been read."""
        for connection in self.by_node.get(node_id, ())[:]:
            connection.caught_up(marker)

    def opened(self, connection: IncomingConnection) -> None:
        """Register a new connection."""
        self._due_rounds[connection] = self._round
        self.start()

    def admitted(self, connection: IncomingConnection) -> None:
        """Register the connection of a node that was admitted."""
        self.by_node.setdefault(connection.node_id, []).append(connection)

    def ended(self, connection: IncomingConnection) -> None:
        """Remove a closed connection."""
        self._due_rounds.pop(connection, None)
        of_node = self.by_node.get(connection.node_id, [])
        if connection in of_node:
            of_node.remove(connection)
            if not of_node:
                del self.by_node[connection.node_id]

    def refuse(self, transport_name: str, source: str, what: str) -> None:
        """Report a refused connection."""
        listener, kind = LISTENERS[transport_name]
        self.incidents.report(kind, source=source, reason=f"a connection to this node's {listener} was refused: {what}")

    def _recheck(self) -> None:
        """Close the connections of nodes whose certificate has expired or was revoked."""
        self._recheck_timer = None
        self.start()
        # Close the connections of all revoked nodes, even silent ones, because their names may soon belong to other
        # keys.
        for node_id in [name for name in self.by_node if name in self.expelled]:
            for connection in self.by_node[node_id][:]:
                connection.end()

        # Each ZAP request wakes the control thread, so the rounds of one idle interval are combined. For example, a
        # node that wakes every 5 s while idle rechecks half of its connections in every fifth round.
        self._round += 1
        self._rounds_since_recheck += 1
        rounds_per_idle_interval = self._plane_state.idle_interval_s // RECHECK_S
        if self._rounds_since_recheck < min(RECHECK_ROUNDS, rounds_per_idle_interval):
            return
        rounds = self._rounds_since_recheck
        self._rounds_since_recheck = 0

        # Include the connections that would become due during the skipped rounds ahead. The quota spreads the work if
        # many connections are due together.
        due = [connection for connection, due_round in self._due_rounds.items() if due_round < self._round + rounds]
        quota = math.ceil(len(self._due_rounds) * rounds / RECHECK_ROUNDS)
        for connection in due[:quota]:
            # Reinserting the connection moves it to the end of the order.
            del self._due_rounds[connection]
            self._due_rounds[connection] = self._round + RECHECK_ROUNDS
            connection.recheck()


class IncomingConnection(ABC):
    """A connection from a client that may turn out to be a node of the mesh.

    Subclasses do the handshake and read the bytes. This base class passes frames on, closes the connection when the
    node is no longer admitted, and pauses at a marker until the frames that the peer sent over ZeroMQ have been read.
    """

    __slots__ = (
        "_address",
        "_awaited_marker",
        "_connections",
        "_descriptor",
        "_last_zeromq_marker",
        "_public_key",
        "is_open",
        "node_id",
    )
    # Each subclass sets this to its key in ``LISTENERS``.
    transport_name: ClassVar[str]

    def __init__(self, connections: IncomingConnections, descriptor: int, address: str) -> None:
        """``descriptor`` is the socket's file descriptor, and ``address`` the client's address."""
        self._connections = connections
        self._descriptor = descriptor
        self._address = address
        self.is_open = True
        # The name is empty until the node is admitted.
        self.node_id = ""
        self._public_key = b""
        # This marker was the last to arrive over ZeroMQ.
        self._last_zeromq_marker = 0
        # Reading is paused until this marker arrives over ZeroMQ. With 0, no marker is awaited.
        self._awaited_marker = 0
        connections.opened(self)

    def _admit(self, node_id: str, public_key: bytes) -> None:
        """Register the node, which has proved its key and was admitted by the ZAP handler."""
        self.node_id = node_id
        self._public_key = public_key
        self._connections.admitted(self)

    def end(self) -> None:
        """Close the connection. The peer notices it, and reconnects when it has something to send."""
        if self.is_open:
            self.is_open = False
            self.close()
            self._connections.ended(self)

    def recheck(self) -> None:
        """Close the connection if the node is no longer admitted, or has disconnected while reading was paused."""
        if self._awaited_marker and has_hung_up(self._descriptor):
            self.end()
        elif self.node_id:
            self._connections.zap.ask(self._public_key, self._address, self._rechecked)

    def _rechecked(self, node_id: str) -> None:
        if node_id != self.node_id and self.is_open:
            self._connections.refuse(
                self.transport_name, self.node_id, f"node {self.node_id} is no longer allowed to connect"
            )
            self.end()

    def _on_frame(self, data: bytes, attachment: bytes | memoryview | None) -> bool:
        """Pass a frame to the data plane. Returns and raises as ``FrameReceiver.receive_frame`` does."""
        connections = self._connections
        if connections.expelled and self._is_expelled():
            return False
        connections.heard[self.node_id] = None
        return connections.receive_frame(self.node_id, data, attachment)

    def _is_expelled(self) -> bool:
        """Whether the node is revoked. If so, this closes the connection."""
        if self.node_id in self._connections.expelled:
            self.end()
            return True
        return False

    def _refuse(self, violation: ProtocolViolation) -> None:
        """Count a forbidden frame, and close the connection. The peer's session continues after it reconnects."""
        receiver = self._connections.receiver
        receiver.refuse(self.node_id, violation)
        receiver.statistics.connections_cut += 1
        self.end()

    def _pause_until_marker(self, marker: int) -> None:
        """Pause until all frames that the peer has sent over ZeroMQ before this marker have been read."""
        if self._last_zeromq_marker == marker:
            self.send_caught_up()
        else:
            self._awaited_marker = marker
            self.pause()

    def caught_up(self, marker: int) -> None:
        """Record that all ZeroMQ frames before this marker have been read, and continue if that was awaited."""
        self._last_zeromq_marker = marker
        if self._awaited_marker == marker:
            self._awaited_marker = 0
            self.send_caught_up()
            if self.is_open:
                self.resume()

    @abstractmethod
    def read_all(self) -> None:
        """Read all frames that have arrived."""

    @abstractmethod
    def send_caught_up(self) -> None:
        """Notify the peer that its frames over ZeroMQ have been read."""

    @abstractmethod
    def pause(self) -> None:
        """Stop reading for now."""

    @abstractmethod
    def resume(self) -> None:
        """Continue reading."""

    @abstractmethod
    def close(self) -> None:
        """Close the socket."""
