"""The relay: accepts the tunnels of relayed nodes, and joins callers with these nodes.

A *relayed node* cannot be dialled, so it keeps a control connection, its *tunnel*, open to the relay. A *call* is
another member's request to be connected to such a node. A *pipe* copies the bytes between the two.

Every connection comes from a member that proves its key. A relay only joins connections that others have opened, so it
has no code that dials.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec import Struct

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.pending_replies import PendingReplies
from zmesh.base.process.forks import close_direct
from zmesh.base.process.tasks import Tasks
from zmesh.security.crypto.handshake import PROOF_BYTES, ListenerProof, hello_bytes
from zmesh.security.crypto.keys import z85_encode
from zmesh.transport.relay.codec import (
    PING,
    PROTOCOL,
    REQUEST_BYTES,
    RelayPurpose,
    RelayRequest,
    RelaySignal,
    Reply,
    SignalKind,
    decode_request,
    encode_signal,
    name_hash,
)
from zmesh.transport.relay.pipes import Pipes, accept_all, receive_exactly, released_on_failure, send_now
from zmesh.transport.tls import machine_at
from zmesh.transport.zeromq import CurveKeys


class RelayLimits(Struct, frozen=True):
    """Limits on the resources that others can make a relay use."""

    relayed_nodes: int = 512
    # A restarted node needs a second tunnel, while that of its former process has not been closed.
    tunnels_per_name: int = 2
    pipes: int = 8192
    # The pipes in which one member is the caller or the relayed node, including pending calls.
    pipes_of_member: int = 1024
    # The concurrent handshakes, in total and from one address. All nodes of an office may share an address.
    handshakes: int = 512
    handshakes_from: int = 128
    # Each handshake takes about 0.3 ms.
    handshakes_per_s: int = 1000
    handshake_s: float = 5.0
    # A relayed node has this long to answer a call.
    answer_s: float = 5.0
    # A tunnel is closed after this time without a ping.
    silence_s: float = 30.0


class RelayRefused(ConnectionRefusedError):
    """A relay has not granted a request."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(f"the relay replied {reply.name}")
        self.reply = reply


class _RelayedNode(Struct, frozen=True, eq=False):
    node_id: str
    tunnel: socket.socket
    task: asyncio.Task[None] | None


class RelayServer:
    """Forwards for the members that ask for it. Used on the relay's thread.

    Each accepted connection states its purpose: it is a tunnel, a call, or the answer to a call. For a call, the server
    signals the relayed node through its tunnel, waits for the answer, and joins both connections in a pipe.
    """

    def __init__(
        self,
        keys: CurveKeys,
        name_of: Callable[[bytes], str],
        pipes: Pipes,
        tasks: Tasks,
        incidents: IncidentLog,
        limits: RelayLimits,
    ) -> None:
        """``name_of`` returns the name of the node that is admitted with a key (Z85) now, or ""."""
        self._keys = keys
        self._name_of = name_of
        # ``Pipes`` counts and closes pipes by *owner*. A pipe's owners are its ``_RelayedNode`` and both nodes' names.
        self._pipes = pipes
        self._tasks = tasks
        self._incidents = incidents
        self._limits = limits
        # The key is the hash of the node's name, and its incarnation.
        self._relayed_nodes: dict[tuple[bytes, int], _RelayedNode] = {}
        # A called node replies by opening a connection.
        self._pending_calls: PendingReplies[socket.socket, _RelayedNode] = PendingReplies(pipes.loop)
        # The number of pending calls from or to each node.
        self._pending_by_name: Counter[str] = Counter()
        self._handshakes_from: Counter[str] = Counter()
        self._second_began_at = 0.0
        self._accepted_this_second = 0

    async def serve(self, listener: socket.socket) -> None:
        await accept_all(listener, self._accept)

    def expel(self, node_id: str) -> None:
        """End all forwarding from and to a node."""
        for node_key in [node_key for node_key, relayed in self._relayed_nodes.items() if relayed.node_id == node_id]:
            self._close_tunnel(node_key)
        self._pipes.close_of(node_id)

    async def call_node(
        self, caller: str, name: bytes, incarnation: int, port: int
    ) -> tuple[socket.socket, _RelayedNode]:
        """Have a relayed node open a connection that leads to one of its ports. Raises ``OSError``.

        ``caller`` is the calling node's name, whereas ``name`` is the ``name_hash`` of the relayed node.
        """
        relayed = self._relayed_nodes.get((name, incarnation))
        if relayed is None:
            raise RelayRefused(Reply.ABSENT)
        names = Counter({caller, relayed.node_id})
        limits = self._limits
        if len(self._pipes) + len(self._pending_calls) >= limits.pipes:
            raise self._report_full(f"{limits.pipes} connections")
        for member in names:
            if self._pipes.of_owner[member] + self._pending_by_name[member] >= limits.pipes_of_member:
                raise self._report_full(f"{limits.pipes_of_member} connections for {member}")
        with self._pending_calls.expect(relayed.node_id, relayed) as pending:
            answer = pending.future
            self._pending_by_name += names
            try:
                send_now(relayed.tunnel, encode_signal(RelaySignal(SignalKind.INCOMING_CALL, port, pending.request_id)))
                async with asyncio.timeout(limits.answer_s):
                    connection = await answer
                # The node's tunnel may have closed in the meantime.
                if self._relayed_nodes.get((name, incarnation)) is not relayed:
                    raise RelayRefused(Reply.ABSENT)
                return connection, relayed
            except BaseException:
                if answer.done() and not answer.cancelled() and answer.exception() is None:
                    close_direct(answer.result())
                raise
            finally:
                self._pending_by_name -= names

    def _report_full(self, what: str) -> RelayRefused:
        reason = (
            f"this relay is at its limit of {what}, and is refusing new connections: enable relaying on another node "
            "too"
        )
        self._incidents.report(IncidentKind.RELAY_FULL, source=what, reason=reason)
        return RelayRefused(Reply.FULL)

    # -- handshakes ----------------------------------------------------------------------------------------------------

    def _accept(self, connection: socket.socket, address: str) -> Awaitable[None] | None:
        """Start the handshake of a new connection. At the rate limit, return a pause for the accepting loop."""
        machine = machine_at(address)
        limits = self._limits
        now = self._pipes.loop.time()
        if (
            self._handshakes_from.total() >= limits.handshakes
            or self._handshakes_from[machine] >= limits.handshakes_from
        ):
            close_direct(connection)
        else:
            self._handshakes_from[machine] += 1
            self._tasks.spawn(self._serve_one(connection, address), "relayed connection")
        if now >= self._second_began_at + 1:
            self._second_began_at = now
            self._accepted_this_second = 0
        self._accepted_this_second += 1
        if self._accepted_this_second >= limits.handshakes_per_s:
            return asyncio.sleep(self._second_began_at + 1 - now)
        return None

    async def _serve_one(self, connection: socket.socket, address: str) -> None:
        # An ``OSError`` means that the other side has gone, was too slow, or was refused.
        with suppress(OSError), released_on_failure(connection):
            key, request = await self._identify(connection, address)
            try:
                await self._grant(connection, key, request)
            except RelayRefused as refusal:
                send_now(connection, bytes([refusal.reply]))
                raise

    async def _identify(self, connection: socket.socket, address: str) -> tuple[bytes, RelayRequest]:
        """Perform the handshake. Return the key that the peer has proved, in Z85, and its request."""
        try:
            async with asyncio.timeout(self._limits.handshake_s):
                hello = await receive_exactly(connection, hello_bytes(PROTOCOL))
                data = await receive_exactly(connection, REQUEST_BYTES) if hello.startswith(PROTOCOL) else b""
                proof = ListenerProof(PROTOCOL, self._keys, hello, data)
                send_now(connection, proof.answer)
                key = proof.dialler(await receive_exactly(connection, PROOF_BYTES))
                return z85_encode(key), decode_request(data)
        except ValueError as error:
            self._report_refusal(address, str(error))
            raise ConnectionAbortedError from error
        finally:
            # Subtracting a ``Counter`` also removes an entry that has reached zero.
            self._handshakes_from -= Counter([machine_at(address)])

    def _report_refusal(self, address: str, what: str) -> None:
        reason = f"a connection from {address} to this node's relay was refused: {what}"
        self._incidents.report(IncidentKind.REFUSED_RELAY_CONNECTION, source=address, reason=reason)

    def _admitted_name(self, key: bytes) -> str:
        """Return the name of the node with this key. Raises ``RelayRefused`` if the key is not admitted."""
        if not (node_id := self._name_of(key)):
            raise RelayRefused(Reply.UNKNOWN)
        return node_id

    async def _grant(self, connection: socket.socket, key: bytes, request: RelayRequest) -> None:
        """Serve an authenticated connection as a tunnel, a call, or an answer. Raises ``RelayRefused``."""
        node_id = self._admitted_name(key)
        # ``request.number`` is the relayed node's incarnation, except in an answer, where it is the call's number.
        if request.purpose is RelayPurpose.TUNNEL:
            await self._serve_tunnel(connection, key, request.number)
        elif request.purpose is RelayPurpose.CALL:
            answer, relayed = await self.call_node(node_id, request.name, request.number, request.port)
            with released_on_failure(answer):
                # Check again, because the caller may have been revoked in the meantime.
                self._admitted_name(key)
                send_now(connection, bytes([Reply.GRANTED]))
            self._pipes.join(connection, answer, relayed, *{relayed.node_id, node_id})
        else:
            pending = self._pending_calls.find(node_id, request.number)
            if pending is None:
                raise RelayRefused(Reply.ABSENT)
            send_now(connection, bytes([Reply.GRANTED]))
            pending.future.set_result(connection)

    # -- tunnels -------------------------------------------------------------------------------------------------------

    async def _serve_tunnel(self, tunnel: socket.socket, key: bytes, incarnation: int) -> None:
        """Answer a relayed node's pings. This only ends by an exception."""
        node_id = self._admitted_name(key)
        node_key = (name_hash(node_id), incarnation)
        self._make_room(node_key)
        relayed = self._relayed_nodes[node_key] = _RelayedNode(node_id, tunnel, asyncio.current_task())
        try:
            send_now(tunnel, bytes([Reply.GRANTED]))
            while self._name_of(key) == node_id:
                async with asyncio.timeout(self._limits.silence_s):
                    if await receive_exactly(tunnel, len(PING)) != PING:
                        break
                # The reply to a ping tells the node whether the relay is forwarding any call to it.
                kind = SignalKind.BUSY if relayed in self._pipes.of_owner else SignalKind.IDLE
                send_now(tunnel, encode_signal(RelaySignal(kind)))
            raise ConnectionAbortedError
        finally:
            if self._relayed_nodes.get(node_key) is relayed:
                self._close_tunnel(node_key)

    def _make_room(self, node_key: tuple[bytes, int]) -> None:
        """Close the tunnel that a new one replaces. Raises ``RelayRefused`` if the relay is still full."""
        if node_key in self._relayed_nodes:
            self._close_tunnel(node_key)
        new_name, _ = node_key
        of_name = [(name, incarnation) for name, incarnation in self._relayed_nodes if name == new_name]
        if len(of_name) >= self._limits.tunnels_per_name:
            self._close_tunnel(of_name[0])
        if len(self._relayed_nodes) >= self._limits.relayed_nodes:
            raise self._report_full(f"{self._limits.relayed_nodes} nodes")

    def _close_tunnel(self, node_key: tuple[bytes, int]) -> None:
        """End a node's tunnel and its calls, so that the callers try another path at once."""
        relayed = self._relayed_nodes.pop(node_key)
        self._pipes.close_of(relayed)
        for pending in self._pending_calls:
            if pending.context is relayed and not pending.future.done():
                pending.future.set_exception(RelayRefused(Reply.ABSENT))
        if relayed.task is not None and relayed.task is not asyncio.current_task():
            relayed.task.cancel()
