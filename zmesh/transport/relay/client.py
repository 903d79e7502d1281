"""The client side of a relay: the handshake of each connection to it, and the tunnel of a relayed node.

A *relayed node* cannot be dialled, for example because it is behind a NAT. It keeps a control connection, its *tunnel*,
open to a *relay*. Another member reaches the node by making a *call* to that relay. The relay announces the call
through the tunnel, the node *answers* with a new connection, and the relay joins the two connections.
"""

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

# A connection attempt is restarted after this time. TCP's own backoff would be slow to notice that the network is back.
CONNECT_S: Final = 2.5
# The timeout of a call, which includes the relayed node's connection and handshake.
REQUEST_S: Final = 12.0
REDIAL_S: Final = 0.25
# A tunnel's timeout covers at least this many pings.
MIN_PINGS: Final = 4
MAX_PING_S: Final = 0.5
# If a tunnel is suspected to be dead, the node tries a new connection to the relay. If that works, the tunnel must
# respond within a grace period, which is this fraction of its timeout.
GRACE_SHARE: Final = 1 / 16
# A tunnel becomes suspect when it has been silent for this many grace periods.
SUSPECT_AFTER_GRACE_PERIODS: Final = 3
# A short wait follows the grace period, in case this thread was stalled and has not read the answer yet.
FINAL_READ_S: Final = 0.02
# If the wall clock advances this much between two pings, the machine has slept, or the process was stopped.
SLEPT_S: Final = 5.0
# The limit on concurrent calls to this node through one relay.
MAX_ANSWERS: Final = 1024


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
                relay_proof = await receive_exactly(connection, PROOF_BYTES)
                send_now(connection, proof.answer(relay_proof, data))
                (reply_code,) = await receive_exactly(connection, 1)
                reply = Reply(reply_code)
        except ValueError as error:
            raise ConnectionAbortedError(str(error)) from None
        if reply is not Reply.GRANTED:
            raise RelayRefused(reply)
    return connection


class TunnelOwner(Protocol):
    """What a ``Tunnel`` needs of its node. It is called on the relay's thread."""

    def find_relay(self, relay: str, offset: int) -> ControlAddress:
        """The address of the member ``relay``, with ``offset`` added to its first port number. Raises ``OSError``."""

    async def take_call(self, connection: socket.socket, port: int, tunnel: Tunnel) -> None:
        """Forward a call to one of this node's own ports, and close the connection in the end."""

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
        """Prepare a tunnel to the member ``relay``, which relays on its first port number plus ``offset``.

        A relay that is silent for ``timeout_s`` is dialled again.
        """
        self.relay = relay
        self.offset = offset
        self.is_up = False
        # Whether the relay is forwarding any call to this node.
        self.is_busy = False
        # Why the last attempt to open the tunnel has failed.
        self.failure = ""
        self._incarnation = incarnation
        self._keys = keys
        self._owner = owner
        # A *pipe* copies the bytes of one answered call. ``pipes.of_owner[self]`` counts those of this tunnel.
        self._pipes = pipes
        self._tasks = tasks
        self._ping_s = min(timeout_s / MIN_PINGS, MAX_PING_S)
        self._max_unanswered_pings = round(timeout_s / self._ping_s)
        self._grace_s = max(self._ping_s, timeout_s * GRACE_SHARE)
        # The number of pings since the relay's last signal.
        self._unanswered_pings = 0
        # The number of calls whose connections are being opened.
        self._answering = 0
        # The total number of signals received. Any increase shows that the tunnel works.
        self._signals = 0

    async def run(self) -> None:
        """Keep the tunnel open, until this task is cancelled."""
        while True:
            failure = ""
            signals_before = self._signals
            try:
                relay = self._owner.find_relay(self.relay, self.offset)
                tunnel = await ask_relay(self._keys, relay, RelayRequest(RelayPurpose.TUNNEL, self._incarnation))
            except OSError as error:
                failure = _describe_failure(error)
            else:
                await self.use(tunnel, relay)
            self._set_state(is_up=False, failure=failure)
            # Only a tunnel that has worked for a while is replaced at once.
            if self._signals - signals_before < MIN_PINGS:
                await asyncio.sleep(REDIAL_S)

    def _set_state(self, *, is_up: bool, is_busy: bool = False, failure: str = "") -> None:
        if (is_up, is_busy, failure) != (self.is_up, self.is_busy, self.failure):
            self.is_up = is_up
            self.is_busy = is_busy
            self.failure = failure
            self._owner.tunnel_changed(self)

    async def use(self, tunnel: socket.socket, relay: ControlAddress) -> None:
        """Send pings and answer calls until this connection ends. Then release it."""
        self._unanswered_pings = 0
        self._set_state(is_up=True)
        pinging = self._tasks.spawn(self._ping(tunnel, relay), "relay keepalive")
        try:
            with suppress(OSError, ValueError):
                while True:
                    signal = decode_signal(await receive_exactly(tunnel, SIGNAL_BYTES))
                    self._unanswered_pings = 0
                    self._signals += 1
                    if signal.kind is not SignalKind.INCOMING_CALL:
                        self._set_state(is_up=True, is_busy=signal.kind is SignalKind.BUSY)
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
        """Ping the relay, and end the tunnel if too many pings stay unanswered.

        The timeout counts pings instead of seconds, so that a pause of this process is not blamed on the relay.
        """
        suspicion = asyncio.Event()
        checking = self._tasks.spawn(self._end_if_dead(tunnel, relay, suspicion), "relay tunnel check")
        try:
            with suppress(OSError), closing(InterfaceChanges()) as changes:
                while self._unanswered_pings < self._max_unanswered_pings:
                    send_now(tunnel, PING)
                    self._unanswered_pings += 1
                    sent_at = time.time()
                    await asyncio.sleep(self._ping_s)
                    is_silent = self._unanswered_pings * self._ping_s >= SUSPECT_AFTER_GRACE_PERIODS * self._grace_s
                    # Suspect the tunnel if the network interfaces have changed, the relay is silent, or this machine
                    # has slept.
                    if changes.take() or is_silent or time.time() - sent_at > SLEPT_S:
                        suspicion.set()
        finally:
            checking.cancel()
        _end(tunnel)

    async def _end_if_dead(self, tunnel: socket.socket, relay: ControlAddress, suspicion: asyncio.Event) -> None:
        """End a tunnel that stays silent although the relay's machine answers a new connection.

        The full timeout gives a slow or broken path time to recover. But if a new connection works, the path is fine,
        and waiting is useless: a router has forgotten the tunnel, this machine has changed networks, or the relay is
        frozen.
        """
        while True:
            # The event is set just before a ping is sent.
            await suspicion.wait()
            signals_before = self._signals
            while self._signals == signals_before:
                if await _is_reachable(relay):
                    break
                await asyncio.sleep(REDIAL_S)
            await asyncio.sleep(self._grace_s)
            # If this thread was stalled during that sleep, an answer may be waiting unread. Let ``use`` read it.
            await asyncio.sleep(FINAL_READ_S)
            suspicion.clear()
            if self._signals == signals_before:
                _end(tunnel)

    async def _answer(self, relay: ControlAddress, port: int, number: int) -> None:
        try:
            # After a failure, the caller tries again.
            with suppress(OSError):
                connection = await ask_relay(self._keys, relay, RelayRequest(RelayPurpose.ANSWER, number))
                await self._owner.take_call(connection, port, self)
        finally:
            self._answering -= 1


def _end(tunnel: socket.socket) -> None:
    with suppress(OSError):
        tunnel.shutdown(socket.SHUT_RDWR)


async def _is_reachable(relay: ControlAddress) -> bool:
    """Whether the relay's machine responds to a new connection, even if it refuses it."""
    try:
        async with asyncio.timeout(CONNECT_S):
            close_direct(await dial(relay.host, relay.port))
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def _describe_failure(error: OSError) -> str:
    if isinstance(error, RelayRefused):
        return "it is at its connection limit" if error.reply is Reply.FULL else "it has not admitted this node"
    if isinstance(error, TimeoutError):
        return "it is not responding"
    return (error.strerror or str(error)).lower()
