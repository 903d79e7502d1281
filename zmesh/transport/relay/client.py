"""The client side of a relay: the handshake of each connection to it, and the tunnel of a relayed node."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import closing, suppress
from typing import Final, Protocol

from zmesh.base.process.forks import close_direct
from zmesh.base.process.tasks import Tasks
from zmesh.base.system.network_interfaces import InterfaceChanges
from zmesh.security.crypto.handshake import PROOF_BYTES, DiallerProof
from zmesh.transport.interfaces import ControlAddress
from zmesh.transport.relay.codec import (
    PING,
    PROTOCOL,
    SIGNAL_BYTES,
    RelayPurpose,
    RelayRequest,
    Reply,
    SignalKind,
    decode_signal,
    encode_request,
)
from zmesh.transport.relay.pipes import Pipes, dial, receive_exactly, released_on_failure, send_now
from zmesh.transport.relay.server import RelayRefused
from zmesh.transport.zeromq import CurveKeys

CONNECT_S: Final = 2.5  # then a new attempt begins: TCP's own pauses grow, and the network may be back by now
REQUEST_S: Final = 12.0  # a call includes the relayed node's connection and handshake
REDIAL_S: Final = 0.25
PINGS: Final = 4  # at least, without an answer, after which a tunnel is given up
MAX_PING_S: Final = 0.5
GRACE_SHARE: Final = 1 / 16  # of the timeout: for an answer on a suspect tunnel, once a new connection has worked
DOUBT_AFTER: Final = 3  # times that grace, of silence
FINAL_READ_S: Final = 0.02  # after the grace: this thread may have been stalled, and not read the answer
SLEPT_S: Final = 5.0  # by the wall clock between two pings: the machine has slept, or the process was stopped
MAX_ANSWERS: Final = 1024  # concurrent calls to this node through one relay


async def ask_relay(keys: CurveKeys, relay: ControlAddress, request: RelayRequest) -> socket.socket:
    """Connect to a relay's port, and return the connection once the request is granted. Raises ``OSError``."""
    async with asyncio.timeout(CONNECT_S):
        connection = await dial(relay.host, relay.port)
    proof = DiallerProof(PROTOCOL, keys, relay.curve_public)
    data = encode_request(request)
    with released_on_failure(connection):
        try:
            async with asyncio.timeout(REQUEST_S if request.purpose is RelayPurpose.CALL else CONNECT_S):
                send_now(connection, proof.hello + data)
                send_now(connection, proof.answer(await receive_exactly(connection, PROOF_BYTES), data))
                reply = Reply((await receive_exactly(connection, 1))[0])
        except ValueError as error:
            raise ConnectionAbortedError(str(error)) from None
        if reply is not Reply.GRANTED:
            raise RelayRefused(reply)
    return connection


class TunnelOwner(Protocol):
    """What a ``Tunnel`` needs of its node. It is called on the relay's thread."""

    def find_relay(self, relay: str, offset: int) -> ControlAddress:
        """The address of a member's relay. Raises ``OSError``."""

    async def take_call(self, connection: socket.socket, port: int, tunnel: Tunnel) -> None:
        """Lead a call to one of this node's own ports, and release it in the end."""

    def tunnel_changed(self, tunnel: Tunnel) -> None:
        """``is_up``, ``is_busy`` or ``failure`` has changed."""


class Tunnel:
    """A relayed node's control connection to one relay, reopened whenever it ends. Used on the relay's thread.

    The relay signals incoming calls through the tunnel, and the node answers each with a new connection. The node also
    pings through it, to notice quickly that the relay is gone or that its own network has changed.
    """

    def __init__(
        self,
        relay: str,
        offset: int,
        incarnation: int,
        keys: CurveKeys,
        owner: TunnelOwner,
        pipes: Pipes,
        tasks: Tasks,
        timeout_s: float,
    ) -> None:
        """``offset`` counts from the relay's first port. A relay that is silent for ``timeout_s`` is dialled again."""
        self.relay = relay
        self.offset = offset
        self.is_up = self.is_busy = False
        self.failure = ""  # of the last attempt
        self._incarnation = incarnation
        self._keys = keys
        self._owner = owner
        self._pipes = pipes
        self._tasks = tasks
        self._ping_s = min(timeout_s / PINGS, MAX_PING_S)
        self._pings = round(timeout_s / self._ping_s)
        self._grace_s = max(self._ping_s, timeout_s * GRACE_SHARE)
        self._unanswered = self._answering = self._signals = 0

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            failure = ""
            signals = self._signals
            try:
                relay = self._owner.find_relay(self.relay, self.offset)
                tunnel = await ask_relay(self._keys, relay, RelayRequest(RelayPurpose.TUNNEL, self._incarnation))
            except OSError as error:
                failure = _explained(error)
            else:
                await self.use(tunnel, relay)
            self._change(is_up=False, failure=failure)
            if self._signals - signals < PINGS:  # a tunnel that has worked for a while is replaced at once
                await asyncio.sleep(REDIAL_S)

    def _change(self, *, is_up: bool, is_busy: bool = False, failure: str = "") -> None:
        if (is_up, is_busy, failure) != (self.is_up, self.is_busy, self.failure):
            self.is_up = is_up
            self.is_busy = is_busy
            self.failure = failure
            self._owner.tunnel_changed(self)

    async def use(self, tunnel: socket.socket, relay: ControlAddress) -> None:
        """Send pings and answer calls until this connection ends. Then release it."""
        self._unanswered = 0
        self._change(is_up=True)
        pinging = self._tasks.spawn(self._ping(tunnel, relay), "relay keepalive")
        try:
            with suppress(OSError, ValueError):
                while True:
                    signal = decode_signal(await receive_exactly(tunnel, SIGNAL_BYTES))
                    self._unanswered = 0
                    self._signals += 1
                    if signal.kind is not SignalKind.INCOMING_CALL:
                        self._change(is_up=True, is_busy=signal.kind is SignalKind.BUSY)
                    elif self._answering + self._pipes.of_owner[self] < MAX_ANSWERS:
                        self._answering += 1
                        self._tasks.spawn(
                            self._answer(relay, signal.port, signal.number), "accepting a relayed connection"
                        )
        finally:
            pinging.cancel()
            close_direct(tunnel)
            self._pipes.close_of(self)

    async def _ping(self, tunnel: socket.socket, relay: ControlAddress) -> None:
        """Pings are counted, and not the time, so that a pause of this process is not taken for one of the relay."""
        in_doubt = asyncio.Event()
        checking = self._tasks.spawn(self._check(tunnel, relay, in_doubt), "relay tunnel check")
        try:
            with suppress(OSError), closing(InterfaceChanges()) as changes:
                while self._unanswered < self._pings:
                    send_now(tunnel, PING)
                    self._unanswered += 1
                    sent_at = time.time()
                    await asyncio.sleep(self._ping_s)
                    is_silent = self._unanswered * self._ping_s >= DOUBT_AFTER * self._grace_s
                    if changes.take() or is_silent or time.time() - sent_at > SLEPT_S:
                        in_doubt.set()
        finally:
            checking.cancel()
        _end(tunnel)

    async def _check(self, tunnel: socket.socket, relay: ControlAddress, in_doubt: asyncio.Event) -> None:
        """End a tunnel that stays silent although the relay's machine answers a new connection.

        The full timeout is for a slow or broken path. Waiting does not help if the path is fine, and a router has
        forgotten the tunnel, this machine is in another network, or the relay is frozen.
        """
        while True:
            await in_doubt.wait()  # it is set just before a ping is sent
            signals = self._signals
            while self._signals == signals:
                if await _answers(relay):
                    break
                await asyncio.sleep(REDIAL_S)
            await asyncio.sleep(self._grace_s)
            await asyncio.sleep(FINAL_READ_S)
            in_doubt.clear()
            if self._signals == signals:
                _end(tunnel)

    async def _answer(self, relay: ControlAddress, port: int, number: int) -> None:
        try:
            with suppress(OSError):  # the caller tries again
                connection = await ask_relay(self._keys, relay, RelayRequest(RelayPurpose.ANSWER, number))
                await self._owner.take_call(connection, port, self)
        finally:
            self._answering -= 1


def _end(tunnel: socket.socket) -> None:
    with suppress(OSError):
        tunnel.shutdown(socket.SHUT_RDWR)


async def _answers(relay: ControlAddress) -> bool:
    """Whether its machine accepts or refuses a connection."""
    try:
        async with asyncio.timeout(CONNECT_S):
            close_direct(await dial(relay.host, relay.port))
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def _explained(error: OSError) -> str:
    if isinstance(error, RelayRefused):
        return "it is at its connection limit" if error.reply is Reply.FULL else "it has not admitted this node"
    return "it is not responding" if isinstance(error, TimeoutError) else (error.strerror or str(error)).lower()
