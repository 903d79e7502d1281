"""Pairing over the network: a machine asks to join, and its user types the code that it shows on a member's machine.

The *host* is the machine that admits others, and runs a ``PairingListener``. The *guest* is the machine that wants to
join, and calls ``ask_to_join``. They exchange five frames:

1. The host introduces itself with a ``PairingHello``.
2. The guest sends an ``_Offer``, and shows a code to its user.
3. When the user has typed that code on the host, the host sends a ``_Reply``.
4. The guest checks the reply, and sends a ``_Proof`` that it knows the code too.
5. The host sends an ``_Invitation``, which holds the encrypted join string.

The connection is plain TCP, since neither side has a key of the other yet; ``zmesh.security.crypto.pairing_code``
protects the exchange. A frame is a two-byte length followed by a MessagePack array (docs/spec/04-trust.md).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta

from zmesh.base.config import PORTS_PER_NODE, endpoint_of, parse_peer_address
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import if_ca_is_lost
from zmesh.base.process.hidden_conflicts import create_listener
from zmesh.base.process.loop import outcome
from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.errors import InvitationError, NetworkError
from zmesh.registry.discovery.addresses import Announcement, is_numeric
from zmesh.registry.event_stream import EventStream
from zmesh.security.crypto.pairing_code import (
    CODE_DIGITS,
    MESSAGE_BYTES,
    PROOF_BYTES,
    WRONG_CODE,
    PairingGuest,
    PairingHost,
    new_code,
    parse_code,
    show_code,
)
from zmesh.transport.acceptor import Acceptor

logger = logging.getLogger("zmesh")

BACKLOG: Final = 100
# Strangers can keep at most this many connections open.
MAX_GUESTS: Final = 8
# This timeout applies to a frame that the other side sends without any input from a user.
ANSWER_S: Final = 10.0
# The user has this long to go to the other machine and type the code.
TYPING_S: Final = 600.0
# Advice on joining without a code is delayed this long, because a discovered node may still open its pairing port.
ADVICE_AFTER_S: Final = 5.0
# This shorter timeout applies to the host's first frame while the user's program is waiting.
HELLO_TIMEOUT_S: Final = 1.0
# This is the pause between two attempts to connect to an address that the user has given.
PROBE_INTERVAL_S: Final = 2.0
# The number of remembered meshes is limited, because anyone can announce meshes that do not exist.
MAX_MESHES: Final = 64
# A guest shows at most this many codes, each of which allows one guess. Then the program must be restarted.
CODES: Final = 3

_FrameT = TypeVar("_FrameT", bound=msgspec.Struct)


class PairingHello(msgspec.Struct, array_like=True, tag=0, frozen=True, forbid_unknown_fields=True):
    """The host's first frame. It has everything that a guest needs to know, apart from the address."""

    node_id: Annotated[str, Meta(min_length=1, max_length=64)]
    mesh: Annotated[str, Meta(max_length=64)]
    mesh_id: Annotated[str, Meta(max_length=64)]


class _Offer(msgspec.Struct, array_like=True, tag=1, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=64)]
    message: Annotated[bytes, Meta(min_length=MESSAGE_BYTES, max_length=MESSAGE_BYTES)]


class _Reply(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    message: Annotated[bytes, Meta(min_length=MESSAGE_BYTES + PROOF_BYTES, max_length=MESSAGE_BYTES + PROOF_BYTES)]


class _Proof(msgspec.Struct, array_like=True, tag=3, frozen=True, forbid_unknown_fields=True):
    proof: Annotated[bytes, Meta(min_length=PROOF_BYTES, max_length=PROOF_BYTES)]


class _Invitation(msgspec.Struct, array_like=True, tag=4, frozen=True, forbid_unknown_fields=True):
    sealed: bytes


class _PairingConnection:
    """Sends and receives the frames of pairing over TCP."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @property
    def peer_host(self) -> str:
        return str(self._writer.get_extra_info("peername")[0]).removeprefix("::ffff:")

    async def send(self, frame: msgspec.Struct) -> None:
        data = msgspec.msgpack.encode(frame)
        with contextlib.suppress(OSError):  # ``receive`` reports that the other side has hung up
            self._writer.write(len(data).to_bytes(2) + data)
            await self._writer.drain()

    async def receive(self, kind: type[_FrameT], timeout_s: float) -> _FrameT:
        """Receive a frame of this kind. Raises ``InvitationError`` if another one arrives, or none."""
        try:
            async with asyncio.timeout(timeout_s):
                size = int.from_bytes(await self._reader.readexactly(2))
                return msgspec.msgpack.decode(await self._reader.readexactly(size), type=kind)
        except msgspec.DecodeError as error:
            raise InvitationError(
                f"the other machine sent a message that is not part of the pairing protocol: {error}"
            ) from None
        except TimeoutError:
            raise InvitationError(f"the other machine did not respond for {timeout_s:g} s") from None
        except OSError, asyncio.IncompleteReadError:
            raise InvitationError("the other machine closed the connection") from None

    async def wait_closed(self) -> None:
        """Wait until the other side closes the connection, or sends something unexpected."""
        with contextlib.suppress(OSError):
            await self._reader.read(1)

    def close(self) -> None:
        self._writer.close()


@exported_from("zmesh")
class JoinRequest:
    """A request of another machine to join this mesh. That machine shows a code to its user."""

    def __init__(self, name: str, host: str) -> None:
        """Internal. Only zmesh creates these objects."""
        self.name = name
        """The name that the machine claims, which is not verified."""
        self.host = host
        """The address that the request comes from."""
        loop = asyncio.get_running_loop()
        # ``admit`` passes the code to the ``PairingListener`` in the first future, and gets the result in the second.
        self._typed: asyncio.Future[str] = loop.create_future()
        self._outcome: asyncio.Future[None] = loop.create_future()

    @property
    def is_open(self) -> bool:
        """Whether the machine still waits for its code to be typed."""
        return not self._typed.done()

    async def admit(self, code: str) -> None:
        """Admit the machine, with the code that it shows. Raises ``InvitationError``.

        A wrong code ends the request. The machine then shows another code, and asks again.
        """
        digits = parse_code(code)
        if digits is None:
            raise InvitationError(
                f"{code!r} is not a pairing code: a code has {CODE_DIGITS} digits, as in {show_code('482913')}"
            )
        if not self.is_open:
            raise InvitationError(f"{self.name} is no longer asking to join")
        self._typed.set_result(digits)
        await outcome(self._outcome)


class PairingListener:
    """Accepts requests to join. ``asked`` is called with each of them, and ``invite`` creates a join string."""

    def __init__(self, hello: PairingHello, invite: Callable[[], str], asked: Callable[[JoinRequest], None]) -> None:
        self._hello = hello
        self._invite = invite
        self._asked = asked
        self._server: Acceptor | None = None
        self._guests: dict[asyncio.Task[None], _PairingConnection] = {}

    async def open(self, host: str, port: int) -> int:
        """Listen on this port, or on any other if it is in use. Returns the port. Raises ``OSError``."""
        is_dual_stack = host == "*" and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
        listen_on = "" if host == "*" else host
        try:
            listener = create_listener((listen_on, port), family, BACKLOG, is_dual_stack)
        except OSError:
            listener = create_listener((listen_on, 0), family, BACKLOG, is_dual_stack)
        self._server = Acceptor.of_streams(listener, self._serve, BACKLOG)
        found: int = listener.getsockname()[1]
        return found

    async def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._server is not None:
            self._server.close()
            for connection in self._guests.values():
                connection.close()
            await asyncio.gather(*self._guests, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = _PairingConnection(reader, writer)
        task = asyncio.current_task()
        if task is None or len(self._guests) >= MAX_GUESTS:
            connection.close()
            return
        self._guests[task] = connection
        try:
            await self._receive(connection)
        except InvitationError as error:
            logger.info("%s connected, but did not ask to join: %s", connection.peer_host, error)
        finally:
            del self._guests[task]
            connection.close()

    async def _receive(self, connection: _PairingConnection) -> None:
        """Receive a guest's offer, wait until the user types its code, and admit the guest."""
        await connection.send(self._hello)
        offer = await connection.receive(_Offer, ANSWER_S)
        request = JoinRequest(offer.name, connection.peer_host)
        self._asked(request)
        # Unsupervised: it only ends the wait below.
        closed = asyncio.ensure_future(connection.wait_closed())
        await asyncio.wait((request._typed, closed), timeout=TYPING_S, return_when=asyncio.FIRST_COMPLETED)
        closed.cancel()
        if not request._typed.done():
            request._typed.cancel()
            return
        try:
            await self._admit(connection, offer, request._typed.result())
        except NetworkError as error:
            request._outcome.set_exception(error)
        else:
            request._outcome.set_result(None)
        finally:
            # The outcome is still pending only after a bug. Cancel it, so that ``admit`` does not wait forever.
            request._outcome.cancel()

    async def _admit(self, connection: _PairingConnection, offer: _Offer, code: str) -> None:
        exchange = await in_thread(PairingHost, code, offer.message, offer.name, self._hello.mesh_id)
        await connection.send(_Reply(exchange.reply))
        try:
            proof = await connection.receive(_Proof, ANSWER_S)
        except InvitationError:
            # The guest closes the connection if the reply was computed from a wrong code.
            raise InvitationError(WRONG_CODE) from None
        await connection.send(_Invitation(exchange.admit(proof.proof, self._invite())))


async def ask_to_join(hosts: Sequence[str], port: int, name: str, show: Callable[[str], None], mesh_id: str) -> str:
    """Ask to join the mesh whose ``PairingListener`` is at one of these addresses. Returns its join string.

    ``show`` gets the code that the user has to type on that machine, and another one after each mistake. Raises
    ``InvitationError``.
    """
    for _ in range(CODES):
        connection, hello = await _connect(hosts, port, mesh_id, HELLO_TIMEOUT_S, ANSWER_S)
        try:
            code = new_code()
            guest = await in_thread(PairingGuest, code, name, hello.mesh_id)
            await connection.send(_Offer(name, guest.offer))
            show(show_code(code))
            reply = await connection.receive(_Reply, TYPING_S)
            try:
                proof = await in_thread(guest.answer, reply.message)
            except InvitationError:
                continue
            await connection.send(_Proof(proof))
            invitation = await connection.receive(_Invitation, ANSWER_S)
            return guest.open(invitation.sealed)
        finally:
            connection.close()
    raise InvitationError(f"{CODES} wrong pairing codes were entered: restart this program to try again")


async def _connect(
    hosts: Sequence[str], port: int, mesh_id: str, *timeouts_s: float
) -> tuple[_PairingConnection, PairingHello]:
    """Connect to the first of ``hosts`` at which the mesh ``mesh_id`` answers. An empty id accepts any mesh.

    All hosts are tried with the first of ``timeouts_s``, then all with the next one. The mesh id must be checked
    because a node also announces the addresses of its Docker and VM bridges. When dialled from here, those addresses
    lead to this machine, to a third one, or nowhere.
    """
    why = ""
    for timeout_s, host in itertools.product(timeouts_s, hosts):
        try:
            async with asyncio.timeout(timeout_s), contextlib.AsyncExitStack() as stack:
                connection = _PairingConnection(*await asyncio.open_connection(host, port))
                stack.callback(connection.close)
                hello = await connection.receive(PairingHello, timeout_s)
                if mesh_id in ("", hello.mesh_id):
                    stack.pop_all()
                    return connection, hello
        except (OSError, InvitationError) as error:
            why = why or str(error) or "no answer"
    raise InvitationError(
        f"cannot reach port {port} of {', '.join(hosts)}: {why or 'another mesh answers'}. Open that port and restart "
        "this program, or run `zmesh invite` on that machine and `zmesh-node --join STRING` on this one"
    )


# -- pairing within a node ---------------------------------------------------------------------------------------------


@exported_from("zmesh")
class NearbyMesh(msgspec.Struct, frozen=True):
    """Another mesh on this network. This node is alone in its own mesh, and can join that one."""

    name: str
    """The mesh's name."""
    mesh_id: str
    """The mesh's unique id of 32 hexadecimal digits."""
    node_id: str
    """The name of the node that was found."""
    hosts: tuple[str, ...]
    """The addresses of the node that was found, the best first."""
    door: int
    """The port for join requests, or 0 if nobody there can type a pairing code."""


# The greeting of a client in ZMTP 3.0: signature, version, mechanism, and role.
ZMTP_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"CURVE".ljust(20, b"\0") + bytes(32)


async def speaks_curve(host: str, port: int, timeout_s: float) -> bool:
    """Return whether a CurveZMQ server, and so perhaps a node of some mesh, listens at this address.

    A successful connection does not prove that: a proxy accepts it, and then closes it if its server is not running.
    """
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(ZMTP_GREETING)
                return b"CURVE" in await reader.readexactly(len(ZMTP_GREETING))
            finally:
                writer.close()
    except OSError, TimeoutError, asyncio.IncompleteReadError:
        return False


class Pairing:
    """Both sides of pairing on one node: its pairing port, and the meshes that it could join.

    Two nodes that were started on two machines each have a mesh of their own. They see each other's announcements, and
    must agree on which of them asks to join. It is the one that is alone in its mesh. If both are alone, it is the one
    that started later.
    """

    def __init__(
        self,
        *,
        hello: PairingHello,
        incarnation: int,
        home: Path,
        seeds: Sequence[tuple[str, int]],
        listen_on: tuple[str, int],
        is_alone: Callable[[], bool],
        invite: Callable[[], str],
        update_pairing_port: Callable[[int], Awaitable[None]],
        incidents: IncidentLog,
        least_wait_s: float = 0.0,
    ) -> None:
        self._hello = hello
        self._hello_timeout_s = max(HELLO_TIMEOUT_S, least_wait_s)
        self._seeds = seeds
        self._home = home
        self._incarnation = incarnation
        self._listen_on = listen_on
        self._is_alone = is_alone
        self._invite = invite
        self._update_pairing_port = update_pairing_port
        self._incidents = incidents
        # This maps the id of each mesh that this node could join to its description.
        self._nearby: dict[str, NearbyMesh] = {}
        # This node has asked to join the meshes with these ids.
        self._asked: set[str] = set()
        self._timers: list[asyncio.TimerHandle] = []
        # The nodes at these addresses, written as "tcp://HOST:PORT", are not in this mesh.
        self._refusals: set[str] = set()
        self._refused = asyncio.Event()
        self._meshes: EventStream[NearbyMesh] = EventStream()
        self._requests: EventStream[JoinRequest] = EventStream()

    def heard(self, node: Announcement) -> None:
        """Handle the announcement of a node of another mesh."""
        known = self._nearby.get(node.mesh_id)
        if known is not None:
            # ``door`` is the pairing port that is known so far.
            has_new_port = node.pairing_port and node.pairing_port != known.door
            if not has_new_port:
                return
        if len(self._nearby) >= MAX_MESHES or not self._should_join(node):
            return
        self._add(NearbyMesh(node.mesh, node.mesh_id, node.node_id, node.hosts, node.pairing_port))
        if known is None:
            self._timers.append(asyncio.get_running_loop().call_later(ADVICE_AFTER_S, self._advise, node.mesh_id))

    def _add(self, mesh: NearbyMesh) -> None:
        self._nearby[mesh.mesh_id] = mesh
        self._meshes.emit(mesh)

    def _advise(self, mesh_id: str) -> None:
        """Report how to join without a code, unless this node has asked to join by one."""
        mesh = self._nearby[mesh_id]
        if mesh_id not in self._asked:
            reason = advice(mesh, self._home)
            self._incidents.report(IncidentKind.OTHER_MESH, source=mesh.node_id, reason=reason, always=True)

    def _should_join(self, node: Announcement) -> bool:
        if not self._is_alone():
            return False
        # If both are alone, the node with the higher incarnation joins. The mesh id breaks a tie.
        return not node.is_alone or (node.incarnation, node.mesh_id) < (self._incarnation, self._hello.mesh_id)

    async def meshes(self) -> AsyncGenerator[NearbyMesh]:
        """Yield the meshes that this node could join now, then each that appears or opens its pairing port."""
        # The seeds are the addresses that the user has given. A node's pairing port follows its regular ports.
        # Unsupervised: the probes end with this watch.
        probes = [asyncio.create_task(self._probe_seed(host, port + PORTS_PER_NODE)) for host, port in self._seeds]
        try:
            async for mesh in self._meshes.watch(lambda: tuple(self._nearby.values())):
                yield mesh
        finally:
            for task in probes:
                task.cancel()

    async def _probe_seed(self, host: str, port: int) -> None:
        """Find out without mDNS which mesh is at an address that the user has given."""
        while self._is_alone():
            with contextlib.suppress(InvitationError):
                hello = await _hello_of(host, port, ANSWER_S)
                if hello.mesh_id != self._hello.mesh_id:
                    self._add(NearbyMesh(hello.mesh, hello.mesh_id, hello.node_id, (host,), port))
                return
            await asyncio.sleep(PROBE_INTERVAL_S)

    def refused_at(self, address: str) -> None:
        """Record that the node at this address is not in this mesh."""
        self._refusals.add(address)
        self._refused.set()

    async def refused_everywhere(self, addresses: Sequence[str]) -> None:
        """Wait until no node of this mesh can be expected at any of these addresses."""
        while not all(map(self._is_refused, addresses)):
            self._refused.clear()
            await self._refused.wait()

    def _is_refused(self, address: str) -> bool:
        host, port = parse_peer_address(address)
        if is_numeric(host):
            return endpoint_of(host, port) in self._refusals
        # Refusals are recorded by numeric address, so for a host name only the port can be compared.
        return any(refused.endswith(f":{port}") for refused in self._refusals)

    async def other_mesh_at(self, addresses: Sequence[str]) -> tuple[str, NearbyMesh] | None:
        """The first of these addresses where another mesh answers, with what is known of it; None if there is none."""
        for address in filter(self._is_refused, addresses):
            host, port = parse_peer_address(address)
            pairing_port = port + PORTS_PER_NODE
            with contextlib.suppress(InvitationError):
                hello = await _hello_of(host, pairing_port, self._hello_timeout_s)
                return address, NearbyMesh(hello.mesh, hello.mesh_id, hello.node_id, (host,), pairing_port)
            if await speaks_curve(host, port, self._hello_timeout_s):
                known = (mesh for mesh in self._nearby.values() if host in mesh.hosts)
                unnamed = NearbyMesh(name="", mesh_id="", node_id="", hosts=(host,), door=0)
                return address, next(known, unnamed)
        return None

    async def ask_to_join(self, mesh: NearbyMesh, show: Callable[[str], None]) -> str:
        """Pair with the mesh as a guest, and return its join string. ``show`` gets each code to display."""
        self._asked.add(mesh.mesh_id)
        return await ask_to_join(mesh.hosts, mesh.door, self._hello.node_id, show, mesh.mesh_id)

    async def requests(self) -> AsyncGenerator[JoinRequest]:
        """Yield each machine that asks to join. The pairing port is open while this is being iterated."""
        listener = PairingListener(self._hello, self._invite, self._requests.emit)
        await self._update_pairing_port(await listener.open(*self._listen_on))
        try:
            async for request in self._requests.watch(lambda: ()):
                yield request
        finally:
            await listener.close()
            await self._update_pairing_port(0)

    def close(self) -> None:
        """Stop reporting meshes and requests."""
        for timer in self._timers:
            timer.cancel()
        self._meshes.close()
        self._requests.close()


async def _hello_of(host: str, port: int, timeout_s: float) -> PairingHello:
    """The first frame of the listener at this port. Raises ``InvitationError``."""
    connection, hello = await _connect((host,), port, "", timeout_s)
    connection.close()
    return hello


def how_to_join(address: str, mesh: NearbyMesh, home: Path, *, by_program: bool) -> str:
    """Advice for a user who has given the address of another mesh, to a program or to ``zmesh-node``."""
    name = f", {mesh.name!r} of {mesh.node_id}" if mesh.node_id else ""
    what = f"{address} is a node of another mesh{name}, which this machine has not joined."
    if by_program:
        return (
            f"{what} To join it, run `zmesh-node --bootstrap {address}` on this machine, and enter the pairing code "
            "that it shows at the `zmesh-node` prompt of the other machine; or run `zmesh invite` on the machine that "
            f"created that mesh, and pass the join string to NetworkConfig(join=...), or set ZMESH_JOIN to it"
            f"{_recovery_advice(mesh, home)}"
        )
    _, port = parse_peer_address(address)
    pairing_port = port + PORTS_PER_NODE
    return (
        f"{what} To join with a pairing code, run `zmesh-node` in a terminal on the machine that created the mesh, "
        f"and open its port {pairing_port}. Otherwise, run `zmesh invite` on that machine, and `zmesh-node --join "
        f"STRING` on this one{_recovery_advice(mesh, home)}"
    )


def advice(mesh: NearbyMesh, home: Path) -> str:
    """Advice on how to join without a code."""
    return (
        f"this machine is the only member of its mesh, but the mesh {mesh.name!r} of {mesh.node_id} ({mesh.hosts[0]}) "
        "is on the same network: to join it, run `zmesh invite` on the machine that created it, and `zmesh-node "
        f"--join STRING` on this one{_recovery_advice(mesh, home)}"
    )


def _recovery_advice(mesh: NearbyMesh, home: Path) -> str:
    """Further advice, unless an open pairing port shows that the mesh still has a CA."""
    return "" if mesh.door else f". {if_ca_is_lost(home)}"
