"""``HandshakeSockets``: sends handshake requests to other nodes, and passes on their answers.

A *dial* is one attempt to reach a host at its introduction port. The caller chooses a number for each dial, and closes
the dial when it has an answer or has waited long enough. This module has no timers, and verifies nothing.
"""

from __future__ import annotations

import contextlib
import enum
import errno
from collections.abc import Callable
from functools import partial

import zmq
from msgspec import Struct, field
from msgspec.structs import replace

from zmesh.base.config import endpoint_of
from zmesh.errors import MessageTooLarge
from zmesh.node.control.connections import Resolver, client_socket, report_no_more_files
from zmesh.node.control.context import ControlContext
from zmesh.registry.discovery.addresses import is_numeric
from zmesh.registry.protocol.codec import (
    encode_handshake,
)
from zmesh.registry.protocol.handshake import (
    HandshakeRequest,
    PathReport,
    RelayQuestion,
)
from zmesh.transport.interfaces import DIRECT, NetworkPath
from zmesh.transport.relay.thread import shown_address
from zmesh.transport.zeromq import (
    DIALLER_EVENTS,
    MonitorEvent,
    NoMoreFiles,
    SocketMonitor,
    connect,
    detect_file_limit,
    has_input,
    monitored,
)

_Address = tuple[str, int]


class DialFailure(enum.Enum):
    """The reasons why a CURVE handshake failed."""

    SILENT = "the port is open but did not respond, possibly because the node is busy"
    # The peer may be a node of another mesh, a node that has just stopped, or a proxy.
    HUNG_UP = "the connection was closed"
    FOREIGN = "the process at that address is not a node of this mesh"


class _Dealer(Struct):
    """One socket of a dial, and what its monitor has reported so far."""

    socket: zmq.Socket[bytes]
    monitor: SocketMonitor
    address: _Address
    # A peer has accepted the connection, and may turn out to be a node of this mesh.
    is_answering: bool = False
    # The first TCP connection is up. Later connections do not count, because the request is sent only once.
    is_connected: bool = False
    # The first TCP connection has ended.
    is_broken: bool = False
    # The CURVE handshake has succeeded, or has failed with a reason.
    has_handshake_ended: bool = False

    def handle_event(self, event: MonitorEvent) -> DialFailure | None:
        """Update the state from an event of the monitor. Returns the failure that the event shows, if any."""
        if event.event == zmq.EVENT_CONNECTED:
            self.is_answering = True
            self.is_connected = not self.is_broken
        elif event.event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.has_handshake_ended = True
        elif event.is_handshake_failure:
            self.has_handshake_ended = True
            failure = _failure_of(event)
            self.is_answering = failure is DialFailure.SILENT
            return failure
        elif event.event == zmq.EVENT_DISCONNECTED:
            self.is_connected = False
            self.is_broken = True
            if not self.has_handshake_ended:
                self.is_answering = False
                # libzmq has no separate event for a peer that speaks another protocol.
                return DialFailure.FOREIGN
        return None


class _Dial(Struct):
    """One attempt to reach a host. ``question`` and ``report`` are sent along with the handshake request."""

    port: int
    path: NetworkPath = DIRECT
    # The question can ask the peer to dial back, or to act as a relay.
    question: RelayQuestion = RelayQuestion.NOTHING
    # A report says that one node cannot dial another. It travels through a third member.
    report: PathReport | None = None
    dealers: list[_Dealer] = field(default_factory=list)


class HandshakeSockets:
    """Connections to introduction ports. Each dial has a DEALER for each address of its host."""

    def __init__(
        self,
        context: ControlContext,
        request: Callable[[], HandshakeRequest],
        on_answer: Callable[[int, _Address, bytes], None],
        on_failure: Callable[[int, _Address, DialFailure], None],
        on_unresolved: Callable[[int, str], None],
    ) -> None:
        """Set the callbacks that all dials use.

        ``request`` creates the message to send when a connection is up.

        ``on_answer(dial, address, frame)`` gets the answer.

        ``on_failure`` is called for each failed CURVE handshake. The dial stays open, and ZeroMQ may retry.
        ``on_unresolved(dial, reason)`` is called if the host's name has no address.
        """
        self._context = context.zmq_context
        self._identity = context.identity
        self._reactor = context.reactor
        self._incidents = context.incidents
        self._request = request
        self._on_answer = on_answer
        self._on_failure = on_failure
        self._on_unresolved = on_unresolved
        self._resolver = Resolver()
        self._dials: dict[int, _Dial] = {}
        self.opened = 0  # This counts all sockets that were ever opened.

    def answering(self, is_overdue: Callable[[int], bool]) -> set[str]:
        """The addresses at which a CURVE handshake or an answer is pending, and not overdue. Safe on any thread."""
        dials = [dial for number, dial in list(self._dials.items()) if not is_overdue(number)]
        return {endpoint_of(*dealer.address) for dial in dials for dealer in dial.dealers if dealer.is_answering}

    def connected(self) -> list[int]:
        """Return the dials that are still connected, and so may still get an answer."""
        return [number for number, dial in self._dials.items() if any(dealer.is_connected for dealer in dial.dealers)]

    def open(
        self,
        dial: int,
        host: str,
        port: int,
        path: NetworkPath = DIRECT,
        question: RelayQuestion = RelayQuestion.NOTHING,
        report: PathReport | None = None,
    ) -> None:
        """Connect to the host, and send the request once connected."""
        self._dials[dial] = _Dial(port, path, question, report)
        if path.relay or is_numeric(host):
            self._connect(dial, host)
        else:
            self._resolver.resolve(
                host, lambda found, error: self._reactor.call(partial(self._resolved, dial, found, error))
            )

    def close(self, dial: int) -> None:
        if dial not in self._dials:
            return
        for dealer in self._dials.pop(dial).dealers:
            self._reactor.unwatch(dealer.socket)
            self._reactor.unwatch(dealer.monitor.reader)
            dealer.monitor.close()
            dealer.socket.close(linger=0)

    def close_all(self) -> None:
        """Close all dials."""
        for dial in list(self._dials):
            self.close(dial)

    def _resolved(self, dial: int, addresses: tuple[str, ...], error: str) -> None:
        if dial not in self._dials:
            return
        if error:
            self._on_unresolved(dial, error)
        for address in addresses:
            self._connect(dial, address)

    def _connect(self, dial: int, host: str) -> None:
        identity = self._identity
        address = (host, self._dials[dial].port)
        try:
            with detect_file_limit():
                # ``gate_public`` is the CURVE server key that the introduction ports of all nodes share.
                socket = client_socket(
                    self._context, identity.curve_public, identity.curve_secret, identity.gate_public
                )
                monitor = monitored(self._context, socket, DIALLER_EVENTS | int(zmq.EVENT_CONNECTED))
        except NoMoreFiles as error:
            # The dial will time out like any other that gets no answer.
            report_no_more_files(self._incidents, identity.node_id, shown_address(*address), error)
            return
        dealer = _Dealer(socket, monitor, address)
        self._dials[dial].dealers.append(dealer)
        self.opened += 1
        self._reactor.watch(socket, partial(self._send_request, dial, address, socket), writable=True)
        self._reactor.watch(monitor.reader, partial(self._on_events, dial, address, dealer))
        # After an error, this dial times out too.
        with contextlib.suppress(OSError):
            connect(socket, endpoint_of(*address), self._dials[dial].path)

    def _send_request(self, dial: int, address: _Address, socket: zmq.Socket[bytes]) -> None:
        if dial not in self._dials:
            return
        request = replace(self._request(), question=self._dials[dial].question, report=self._dials[dial].report)
        try:
            frame = encode_handshake(request)
        except MessageTooLarge:
            # The contacts in a report come from other nodes, so this node does not control their size.
            frame = encode_handshake(replace(request, report=None))
        try:
            socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            # The socket is not connected yet.
            return
        self._reactor.unwatch(socket)
        self._reactor.watch(socket, partial(self._receive, dial, address, socket))

    def _receive(self, dial: int, address: _Address, socket: zmq.Socket[bytes]) -> None:
        if dial not in self._dials or not has_input(socket):
            return
        frames = socket.recv_multipart()
        # A valid answer has one frame. Pass on anything else as empty, which the caller cannot decode.
        self._on_answer(dial, address, frames[0] if len(frames) == 1 else b"")

    def _on_events(self, dial: int, address: _Address, dealer: _Dealer) -> None:
        if dial not in self._dials:
            return
        for event in dealer.monitor.events():
            if dial not in self._dials:
                return
            failure = dealer.handle_event(event)
            if failure is not None:
                self._on_failure(dial, address, failure)


def _failure_of(event: MonitorEvent) -> DialFailure:
    """Classify a failed handshake.

    libzmq gives details for a wrong protocol or key. Otherwise it gives only an errno, which is EAGAIN after a timeout.
    """
    if event.event != zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return DialFailure.FOREIGN
    return DialFailure.SILENT if event.value == errno.EAGAIN else DialFailure.HUNG_UP
