"""The member that forwards: its *guests* keep a line to it, and it rings there when somebody calls.

Every connection comes from a member that proves its key. A relay only joins connections that others have opened, so it
has no code that dials.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec import Struct

from zmesh.base.incidents import IncidentKind, IncidentLog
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
from zmesh.transport.relay.pipes import Pipes, accept_all, receive_exactly, release, released_on_failure, send_now
from zmesh.transport.tls import machine_at
from zmesh.transport.zeromq import CurveKeys


class RelayLimits(Struct, frozen=True):
    """What others can make a relay spend."""

    guests: int = 512
    lines_of_name: int = 2  # a restarted guest, and its former process whose machine has not said so
    pipes: int = 8192
    pipes_of_member: int = 1024  # as the caller or as the guest, including those that are ringing
    handshakes: int = 512  # at the same time
    handshakes_from: int = 128  # the same, from one address: all nodes of an office may have one
    handshakes_per_s: int = 1000  # each takes about 0.3 ms
    handshake_s: float = 5.0
    ring_s: float = 5.0
    silence_s: float = 30.0  # of a guest, which pings each second


class RelayRefused(ConnectionRefusedError):
    """A relay has not granted a request."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(f"the relay has answered {reply.name}")
        self.reply = reply


class _Guest(Struct, frozen=True, eq=False):
    node_id: str
    line: socket.socket
    task: asyncio.Task[None] | None


class RelayServer:
    """Forwards for the members that ask for it. For the relay's thread."""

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
        self._pipes = pipes
        self._tasks = tasks
        self._incidents = incidents
        self._limits = limits
        self._guests: dict[tuple[bytes, int], _Guest] = {}  # by hash of the name, and incarnation
        self._rings: dict[int, tuple[_Guest, asyncio.Future[socket.socket]]] = {}
        self._ringing: Counter[str] = Counter()  # by the names of callers and guests
        self._numbers = itertools.count(1)
        self._greeted_from: Counter[str] = Counter()
        self._second = 0.0
        self._accepted = 0

    async def serve(self, listener: socket.socket) -> None:
        await accept_all(listener, self._accept)

    def expel(self, node_id: str) -> None:
        """End all forwarding from and to a node."""
        for place in [place for place, guest in self._guests.items() if guest.node_id == node_id]:
            self._dismiss(place)
        self._pipes.close_of(node_id)

    async def ring(self, caller: str, name: bytes, incarnation: int, port: int) -> tuple[socket.socket, _Guest]:
        """Have a guest open a connection that leads to one of its ports. Raises ``OSError``."""
        guest = self._guests.get((name, incarnation))
        if guest is None:
            raise RelayRefused(Reply.ABSENT)
        names = Counter({caller, guest.node_id})
        limits = self._limits
        if len(self._pipes) + len(self._rings) >= limits.pipes:
            raise self._full(f"{limits.pipes} connections")
        for each in names:
            if self._pipes.of_owner[each] + self._ringing[each] >= limits.pipes_of_member:
                raise self._full(f"{limits.pipes_of_member} connections of {each}")
        number = next(self._numbers)
        answer = self._pipes.loop.create_future()
        self._rings[number] = guest, answer
        self._ringing += names
        try:
            send_now(guest.line, encode_signal(RelaySignal(SignalKind.RING, port, number)))
            async with asyncio.timeout(limits.ring_s):
                connection = await answer
            if self._guests.get((name, incarnation)) is not guest:  # dismissed since it has answered
                raise RelayRefused(Reply.ABSENT)
            return connection, guest
        except BaseException:
            if answer.done() and not answer.cancelled() and answer.exception() is None:
                release(answer.result())
            raise
        finally:
            del self._rings[number]
            self._ringing -= names

    def _full(self, what: str) -> RelayRefused:
        reason = f"this node relays for no more than {what}, and refuses further ones: let another member relay too"
        self._incidents.report(IncidentKind.RELAY_FULL, source=what, reason=reason)
        return RelayRefused(Reply.FULL)

    # -- handshakes ----------------------------------------------------------------------------------------------------

    def _accept(self, connection: socket.socket, address: str) -> Awaitable[None] | None:
        machine = machine_at(address)
        limits = self._limits
        now = self._pipes.loop.time()
        if self._greeted_from.total() >= limits.handshakes or self._greeted_from[machine] >= limits.handshakes_from:
            release(connection)
        else:
            self._greeted_from[machine] += 1
            self._tasks.spawn(self._serve_one(connection, address), "relayed connection")
        if now >= self._second + 1:
            self._second = now
            self._accepted = 0
        self._accepted += 1
        return asyncio.sleep(self._second + 1 - now) if self._accepted >= limits.handshakes_per_s else None

    async def _serve_one(self, connection: socket.socket, address: str) -> None:
        with suppress(OSError), released_on_failure(connection):  # the other side has gone, or was too slow
            key, request = await self._identify(connection, address)
            try:
                await self._grant(connection, key, request)
            except RelayRefused as refusal:
                send_now(connection, bytes([refusal.reply]))
                raise

    async def _identify(self, connection: socket.socket, address: str) -> tuple[bytes, RelayRequest]:
        try:
            async with asyncio.timeout(self._limits.handshake_s):
                hello = await receive_exactly(connection, hello_bytes(PROTOCOL))
                data = await receive_exactly(connection, REQUEST_BYTES) if hello.startswith(PROTOCOL) else b""
                proof = ListenerProof(PROTOCOL, self._keys, hello, data)
                send_now(connection, proof.answer)
                return z85_encode(proof.dialler(await receive_exactly(connection, PROOF_BYTES))), decode_request(data)
        except ValueError as error:
            self._report_refusal(address, str(error))
            raise ConnectionAbortedError from error
        finally:
            self._greeted_from -= Counter([machine_at(address)])

    def _report_refusal(self, address: str, what: str) -> None:
        reason = f"a connection from {address} to this node's relay was refused: {what}"
        self._incidents.report(IncidentKind.REFUSED_RELAY_CONNECTION, source=address, reason=reason)

    def _admitted(self, key: bytes) -> str:
        if not (node_id := self._name_of(key)):
            raise RelayRefused(Reply.UNKNOWN)
        return node_id

    async def _grant(self, connection: socket.socket, key: bytes, request: RelayRequest) -> None:
        node_id = self._admitted(key)
        if request.wish is RelayPurpose.STAY:
            await self._keep_line(connection, key, request.number)
        elif request.wish is RelayPurpose.CALL:
            answer, guest = await self.ring(node_id, request.name, request.number, request.port)
            with released_on_failure(answer):
                self._admitted(key)  # it may have been revoked meanwhile
                send_now(connection, bytes([Reply.GRANTED]))
            self._pipes.join(connection, answer, guest, *{guest.node_id, node_id})
        else:
            rung, waiting = self._rings.get(request.number, (None, None))
            if rung is None or waiting is None or waiting.done() or rung.node_id != node_id:
                raise RelayRefused(Reply.ABSENT)
            send_now(connection, bytes([Reply.GRANTED]))
            waiting.set_result(connection)

    # -- guests --------------------------------------------------------------------------------------------------------

    async def _keep_line(self, line: socket.socket, key: bytes, incarnation: int) -> None:
        """Answer a guest's pings. It only ends by an exception."""
        node_id = self._admitted(key)
        place = (name_hash(node_id), incarnation)
        self._make_room(place)
        guest = self._guests[place] = _Guest(node_id, line, asyncio.current_task())
        try:
            send_now(line, bytes([Reply.GRANTED]))
            while self._name_of(key) == node_id:
                async with asyncio.timeout(self._limits.silence_s):
                    if await receive_exactly(line, len(PING)) != PING:
                        break
                send_now(
                    line,
                    encode_signal(RelaySignal(SignalKind.BUSY if guest in self._pipes.of_owner else SignalKind.IDLE)),
                )
            raise ConnectionAbortedError
        finally:
            if self._guests.get(place) is guest:
                self._dismiss(place)

    def _make_room(self, place: tuple[bytes, int]) -> None:
        if place in self._guests:
            self._dismiss(place)
        of_name = [each for each in self._guests if each[0] == place[0]]
        if len(of_name) >= self._limits.lines_of_name:
            self._dismiss(of_name[0])
        if len(self._guests) >= self._limits.guests:
            raise self._full(f"{self._limits.guests} nodes")

    def _dismiss(self, place: tuple[bytes, int]) -> None:
        """End a guest's line, and its calls, so that the callers look for another way at once."""
        guest = self._guests.pop(place)
        self._pipes.close_of(guest)
        for rung, waiting in self._rings.values():
            if rung is guest and not waiting.done():
                waiting.set_exception(RelayRefused(Reply.ABSENT))
        if guest.task is not None and guest.task is not asyncio.current_task():
            guest.task.cancel()
