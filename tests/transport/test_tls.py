"""TLS between machines: who gets in, what somebody in between can do, and that frames arrive once and in order."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import select
import socket
import ssl
import struct
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import Self

import pytest

from perf._servers import free_port
from tests.control.mesh import deaf_port
from tests.integration.meshes import PATIENCE_S, in_loop, until
from tests.security.diallers import CarelessDialler
from tests.transport.ends import End
from tests.transport.ends import ends as all_ends
from zmesh.core.backoff import Backoff
from zmesh.process.forks import direct_descriptors
from zmesh.security import Identity
from zmesh.security.proofs import PROOF_BYTES, ListenerProof, hello_bytes
from zmesh.security.tls_certificates import fingerprint_of_certificate
from zmesh.transport import carrier, tls
from zmesh.transport.incoming import IncomingConnections
from zmesh.transport.tls import CAUGHT_UP, PROTOCOL, WELCOME, ListenerContext, dialler_context
from zmesh.wire.limits import MAX_PART_BYTES

MIB = 1024 * 1024
ends = partial(all_ends, unix_sockets=False, tls=True)


@pytest.fixture
def no_second_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that comes before ZeroMQ has connected would tell "disconnected"."""
    monkeypatch.setattr(carrier, "RETRY", Backoff(2 * PATIENCE_S))


async def connected(a: End, b: End) -> carrier.PeerTransport:
    """A transport that uses TLS."""
    transport, told = a.open_to(b)
    await until(lambda: a.connection_to(b) == "tls", "TLS is used")
    assert "connected" in told
    return transport


# -- frames ------------------------------------------------------------------------------------------------------------


@in_loop
async def test_frames_of_all_sizes_arrive_in_order(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport = await connected(a, b)
        sent: list[tuple[bytes, bytes | None]] = []
        for number in range(300):
            size = (10, 9000, 16_376, 70_000)[number % 4]
            data = b"\x91" + number.to_bytes(4) + bytes(size)
            attachment = os.urandom((1, 40_000, MIB)[number % 7 % 3]) if number % 7 < 3 else None
            assert transport.send((data,) if attachment is None else (data, attachment))
            sent.append((data, attachment))
            if number % 20 == 0:
                await until(lambda: len(b.received.frames) == len(sent), "they have come")
        await until(lambda: len(b.received.frames) == 300, "all have come")
        assert b.received.frames == [("a", *frame) for frame in sent]
        transport.close()
        assert a.connection_to(b) == ""


@in_loop
async def test_what_finds_no_room_in_the_socket_arrives_all_the_same(tmp_path: Path) -> None:
    """As when the receiver's loop stands still: everything is sent before anything is read."""
    async with ends(tmp_path, "a", "b") as (a, b):
        transport = await connected(a, b)
        sent = [b"\x91" + number.to_bytes(4) + bytes(100_000 if number % 3 else 100) for number in range(1000)]
        for data in sent:
            assert transport.send((data,))
        assert b.received.frames == []
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert [data for _, data, _ in b.received.frames] == sent


@in_loop
async def test_a_frame_that_is_forbidden_ends_its_connection_and_the_next_one_is_made(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: a.connection_to(b) == "tls", "TLS is used")
        transport.send((b"bad",))
        await until(lambda: told[-2:] == ["disconnected", "connected"], "it is connected again")
        transport.send((b"good",))
        await until(lambda: b.received.frames, "the next has come")
        assert (b.received.violations, b.received.statistics.connections_cut) == (["a: malformed_frame: bad"], 1)


@in_loop
async def test_sizes_that_no_frame_has_end_the_connection(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        for sizes in ((0, 0), (0, 9), (MAX_PART_BYTES + 1, 0), (1, MAX_PART_BYTES + 1)):
            async with Stranger.dialling(b, a.identity) as node:
                assert await node.introduce() == WELCOME
                node.send(struct.pack(">II", *sizes))
                assert await node.hear() == b"", sizes
        assert len(b.received.violations) == 4
        assert b.received.frames == []


@in_loop
async def test_frames_and_the_records_of_tls_need_not_begin_together(tmp_path: Path) -> None:
    chance = random.Random(7)
    frames: list[tuple[bytes, bytes | None]] = []
    for _ in range(200):
        attachment = chance.randbytes(chance.choice((1, 8, 20_000, 300_000))) if chance.random() < 0.3 else None
        frames.append((b"\x91" + chance.randbytes(chance.choice((0, 1, 100, 16_375, 16_376, 40_000))), attachment))
    stream = b"".join(struct.pack(">II", len(data), len(rest or b"")) + data + (rest or b"") for data, rest in frames)
    async with ends(tmp_path, "a", "b") as (a, b):
        async with Stranger.dialling(b, a.identity) as node:
            assert await node.introduce() == WELCOME
            while stream:
                size = chance.choice((1, 7, 8, 9, 5000, 100_000))
                await asyncio.to_thread(node.send, stream[:size])
                stream = stream[size:]
            await until(lambda: len(b.received.frames) == len(frames), "all have come")
        assert b.received.frames == [("a", *frame) for frame in frames]


@in_loop
async def test_whatever_a_node_sends_the_next_connection_works(tmp_path: Path) -> None:
    chance = random.Random(8)
    async with ends(tmp_path, "a", "b") as (a, b):
        for _ in range(30):
            async with Stranger.dialling(b, a.identity) as node:
                if chance.random() < 0.5:
                    assert await node.introduce() == WELCOME
                node.send(chance.randbytes(chance.choice((1, 50, 5000))))
        transport = await connected(a, b)
        b.received.frames.clear()
        assert transport.send((b"\x91",))
        await until(lambda: b.received.frames == [("a", b"\x91", None)], "the frame has come")


class Endless(list[tuple[str, bytes, bytes | None]]):
    """The frames of an end. For each one that comes, a node sends the next, up to a number."""

    def __init__(self, send: Callable[[], None], most: int) -> None:
        super().__init__()
        self.send, self.most = send, most

    def append(self, frame: tuple[str, bytes, bytes | None]) -> None:
        super().append(frame)
        if len(self) < self.most:
            self.send()


@in_loop
async def test_a_node_that_never_stops_sending_does_not_stop_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What has come over TLS is taken in before a frame over ZeroMQ, but not all that goes on coming."""
    monkeypatch.setattr(tls, "READ_ALL_BYTES", 1000)
    async with ends(tmp_path, "a", "b") as (a, b), Stranger.dialling(b, a.identity) as node:
        assert await node.introduce() == WELCOME
        node.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        b.received.frames = Endless(partial(node.send, struct.pack(">II", 1, 0) + b"\x91"), most=500)
        node.send(struct.pack(">II", 1, 0) + b"\x91")
        connections = next(
            each for each in gc.get_objects() if isinstance(each, IncomingConnections) and "a" in each.by_node
        )
        connections.read_all_from("a")
        assert 0 < len(b.received.frames) < 100
        await until(lambda: len(b.received.frames) == 500, "the others come in their turn")


# -- who gets in -------------------------------------------------------------------------------------------------------


class Stranger:
    """A client of a node's TLS port that a test wrote itself, with Python's blocking sockets on a thread."""

    def __init__(self, end: End, who: Identity, secret: bytes | None = None) -> None:
        plain = socket.create_connection(("127.0.0.1", end.tls_port), timeout=20)
        self.connection = dialler_context().wrap_socket(plain)
        certificate = self.connection.getpeercert(binary_form=True)
        assert certificate is not None
        self.binding = fingerprint_of_certificate(certificate)
        self.dialler = CarelessDialler(
            PROTOCOL, who.curve_public, secret or who.curve_secret, end.identity.curve_public
        )

    @classmethod
    @asynccontextmanager
    async def dialling(cls, end: End, who: Identity, secret: bytes | None = None) -> AsyncIterator[Stranger]:
        stranger = await asyncio.to_thread(cls, end, who, secret)
        with closing(stranger.connection):
            yield stranger

    def send(self, data: bytes) -> None:
        self.connection.sendall(data)

    async def hear(self, size: int = 100) -> bytes:
        def receive() -> bytes:
            try:
                return self.connection.recv(size)
            except OSError:
                return b""

        return await asyncio.to_thread(receive)

    async def introduce(self, binding: bytes | None = None) -> bytes:
        """Say who it is, and return what the listener says to that."""
        self.send(self.dialler.hello)
        answer = await self.hear()
        self.send(self.dialler.answer(answer, binding or self.binding))
        return await self.hear()


@in_loop
async def test_only_who_holds_the_key_gets_in(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b", "c") as (a, b, c):
        async with Stranger.dialling(b, a.identity) as honest:
            assert await honest.introduce() == WELCOME
        async with Stranger.dialling(b, a.identity, c.identity.curve_secret) as thief:
            assert await thief.introduce() == b""
        reason = "a connection to this node's TLS port was refused: it does not have the key that it claims to have"
        assert b.incidents_of("refused_tls_connection") == [reason]


@in_loop
async def test_a_proof_for_another_certificate_is_refused(tmp_path: Path) -> None:
    """Otherwise somebody in between, with a certificate of his own, could pass the node's proof on."""
    async with ends(tmp_path, "a", "b") as (a, b), Stranger.dialling(b, a.identity) as relayed:
        assert await relayed.introduce(fingerprint_of_certificate(b"another")) == b""


@in_loop
async def test_frames_before_the_welcome_are_not_read_where_no_welcome_comes(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        b.allowed.forget("a")
        async with Stranger.dialling(b, a.identity) as early:
            early.send(early.dialler.hello)
            answer = await early.hear()
            frame = struct.pack(">II", 2, 0) + b"\x91\x01"
            early.send(early.dialler.answer(answer, early.binding) + frame * 10)
            assert await early.hear() == b""
        assert b.received.frames == []


@in_loop
async def test_a_node_that_is_not_admitted_is_not_let_in_until_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carrier, "RETRY", Backoff(0.1))
    async with ends(tmp_path, "a", "b") as (a, b):
        b.allowed.forget("a")
        transport, told = a.open_to(b)
        await until(lambda: b.zap.refused >= 2, "both ways were refused")
        assert ("connected" in told, a.connection_to(b)) == (False, "")
        b.admit(a)
        await until(lambda: a.connection_to(b) == "tls", "TLS is used")
        assert transport.send((b"\x91",))
        await until(lambda: b.received.frames, "a frame has come")


@in_loop
async def test_a_node_whose_certificate_has_expired_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        await connected(a, b)
        monkeypatch.setattr(b.zap, "now_ms", lambda: 1 << 60)
        await until(lambda: a.connection_to(b) == "", "it was cut")
        reason = "a connection to this node's TLS port was refused: node a may not be connected any more"
        assert b.incidents_of("refused_tls_connection") == [reason]


@in_loop
async def test_what_a_revoked_node_sends_is_not_read(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport = await connected(a, b)
        b.plane_state.expelled["a"] = None  # as the control thread does at once, long before the next review
        transport.send((b"\x91",))
        await until(lambda: a.connection_to(b) != "tls", "it was cut")
        assert b.received.frames == []


@in_loop
async def test_a_revoked_node_that_says_nothing_is_cut_off_too(tmp_path: Path) -> None:
    """Else it could speak as soon as its name is given to other keys."""
    async with ends(tmp_path, "a", "b") as (a, b):
        await connected(a, b)
        b.plane_state.expelled["a"] = None
        await until(lambda: a.connection_to(b) != "tls", "it was cut")


# -- what strangers can do ---------------------------------------------------------------------------------------------


def _connect(end: End) -> socket.socket:
    """A connection that says nothing."""
    return socket.create_connection(("127.0.0.1", end.tls_port), timeout=20)


async def _is_hung_up_on(silent: socket.socket) -> bool:
    try:
        return await asyncio.to_thread(silent.recv, 1) == b""
    except ConnectionResetError:
        return True


@in_loop
async def test_who_connects_and_says_nothing_holds_few_places_and_not_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_S", 0.05)
    async with ends(tmp_path, "a", "b") as (a, b):
        with ExitStack() as stack:
            for each in [stack.enter_context(_connect(b)) for _ in range(tls.MAX_HANDSHAKES_FROM)]:
                assert await _is_hung_up_on(each)
            monkeypatch.setattr(tls, "HANDSHAKE_S", 2 * PATIENCE_S)
            held = [stack.enter_context(_connect(b)) for _ in range(tls.MAX_HANDSHAKES_FROM)]
            one_too_many = stack.enter_context(_connect(b))
            assert await _is_hung_up_on(one_too_many)
            still_there = [each for each in held if not select.select([each], [], [], 0)[0]]
            assert len(still_there) == len(held), "the others have the places of those before"
        assert b.incidents == []
        await connected(a, b)


@in_loop
async def test_handshakes_take_a_part_of_the_time_however_many_are_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKES_PER_S", 2)
    async with ends(tmp_path, "a", "b") as (a, b):
        began = time.monotonic()
        for _ in range(7):
            async with Stranger.dialling(b, a.identity) as node:
                assert await node.introduce() == WELCOME
        assert time.monotonic() - began > 2.5


@in_loop
async def test_nobody_can_choose_keys_that_take_long(tmp_path: Path) -> None:
    """Python's client cannot offer the worst ones, ffdhe8192, which many listeners of TLS 1.3 accept."""
    async with ends(tmp_path, "b") as (b,):
        slow = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        slow.check_hostname, slow.verify_mode = False, ssl.CERT_NONE
        slow.set_ecdh_curve("secp384r1")
        with _connect(b) as plain, pytest.raises(ssl.SSLError):
            await asyncio.to_thread(slow.wrap_socket, plain)


@in_loop
async def test_who_says_too_much_before_he_is_known_is_hung_up_on(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        with _connect(b) as client:
            # The first record of a hello that is 100,000 bytes long. TLS itself would wait for the others.
            client.sendall(b"\x16\x03\x01\x40\x00" + b"\x01" + (100_000).to_bytes(3) + bytes(tls.HANDSHAKE_BYTES))
            assert await _is_hung_up_on(client)
        assert "sent too much" in b.incidents_of("refused_tls_connection")[0]


@in_loop
async def test_whatever_a_listener_says_afterwards_is_taken_in(tmp_path: Path) -> None:
    """What is not would take memory."""
    context, words = ListenerContext(), []

    async with ends(tmp_path, "a", "b") as (a, b):

        async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            hello = await reader.readexactly(hello_bytes(PROTOCOL))
            keys = b.identity.curve_public, b.identity.curve_secret
            writer.write(ListenerProof(PROTOCOL, keys, hello, context.fingerprint).answer)
            await reader.readexactly(PROOF_BYTES)
            writer.write(WELCOME)
            await until(lambda: words == ["welcomed"], "the dialler is welcome")
            writer.write(CAUGHT_UP * 500)
            writer.close()

        server = await asyncio.start_server(listen, "127.0.0.1", 0, ssl=context.tls)
        told = [partial(words.append, word) for word in ("welcomed", "caught up", "ended")]
        keys = a.identity.curve_public, a.identity.curve_secret
        address = "127.0.0.1", server.sockets[0].getsockname()[1]
        connection = tls.TlsConnection(a.loop, keys, b.identity.curve_public, address, *told)
        try:
            await until(lambda: words.count("caught up") == 500, "all was heard")
        finally:
            connection.close()
            server.close()


@in_loop
async def test_a_forked_child_keeps_no_connection_that_is_being_made(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        before = set(direct_descriptors)
        transport, _ = a.open_to(b)
        assert len(direct_descriptors - before) == 1
        transport.close()
        assert direct_descriptors == before


def test_a_machine_has_one_place_whatever_address_of_its_network_it_uses() -> None:
    assert tls.machine_at("10.0.0.5") != tls.machine_at("10.0.0.6")
    assert tls.machine_at("fd00::1%eth0") == tls.machine_at("fd00::2") != tls.machine_at("fd00:0:0:1::1")


@in_loop
async def test_nothing_older_than_tls_1_3_is_spoken(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        old.check_hostname, old.verify_mode = False, ssl.CERT_NONE
        old.maximum_version = ssl.TLSVersion.TLSv1_2
        with _connect(b) as plain, pytest.raises(ssl.SSLError):
            await asyncio.to_thread(old.wrap_socket, plain)
        reason = "a connection to this node's TLS port was refused: it does not speak TLS 1.3"
        await until(lambda: b.incidents_of("refused_tls_connection") == [reason], "it is reported")


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_a_listener_that_speaks_something_older_is_not_used(tmp_path: Path) -> None:
    context = ListenerContext().tls
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    heard = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.append(await reader.read())
        writer.close()

    async with ends(tmp_path, "a", "b") as (a, b):
        server = await asyncio.start_server(listen, "127.0.0.1", 0, ssl=context)
        b.dialled_at = server.sockets[0].getsockname()[1]
        _, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        assert (a.connection_to(b), heard) == ("tcp", [])
        server.close()


@in_loop
async def test_no_session_is_resumed(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        async with Stranger.dialling(b, a.identity) as first:
            assert await first.introduce() == WELCOME
            session = first.connection.session
        with _connect(b) as plain:
            again = await asyncio.to_thread(dialler_context().wrap_socket, plain, session=session)
            with again:
                assert not again.session_reused


@in_loop
async def test_other_bytes_than_tls_are_refused(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        with _connect(b) as client:
            client.sendall(b"GET / HTTP/1.1\r\n\r\n")
            assert await _is_hung_up_on(client)
        async with Stranger.dialling(b, b.identity) as other:
            other.send(b"zmesh tls 2\n" + bytes(32))
            assert await other.hear() == b""
        assert len(b.incidents_of("refused_tls_connection")) == 1, "once for each address"


@in_loop
async def test_a_connection_that_waits_for_what_never_comes_ends_with_its_peer(tmp_path: Path) -> None:
    """Nothing is read of it meanwhile, so only a look at the socket can tell."""
    async with ends(tmp_path, "a", "b") as (a, b):
        before = len(direct_descriptors)
        async with Stranger.dialling(b, a.identity) as node:
            assert await node.introduce() == WELCOME
            node.send(struct.pack(">IIQ", 0, 8, 5) + struct.pack(">II", 1, 0) + b"\x91")
            await until(lambda: len(direct_descriptors) == before + 1, "it is there")
        await until(lambda: len(direct_descriptors) == before, "it is closed")
        assert b.received.frames == []


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_without_the_library_for_certificates_frames_come_over_zeromq(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    async with ends(tmp_path, "a", "b") as (a, b):
        _, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        assert a.connection_to(b) == "tcp"
        await until(lambda: b.incidents_of("no_tls"), "it is reported")
        assert "no certificate for TLS" in b.incidents_of("no_tls")[0]


# -- somebody in between -----------------------------------------------------------------------------------------------


class Wire:
    """A proxy in front of an end's TLS port. It notes what passes, and may change what the dialler sends.

    Without ``context`` it sees what anybody on the way sees. With one it ends the TLS of both sides itself.
    """

    def __init__(
        self, end: End, change: Callable[[bytes], bytes] = bytes, port: int = 0, context: ssl.SSLContext | None = None
    ) -> None:
        self.end, self.change, self.port, self.context = end, change, port, context
        self.connections: list[asyncio.StreamWriter] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.passed: list[bytes] = []
        self.server: asyncio.Server | None = None

    async def __aenter__(self) -> Self:
        self.server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, ssl=self.context)
        # Whoever dials the end comes here.
        self.end.dialled_at = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self.server is not None
        self.server.close()
        for writer in self.connections:
            writer.transport.abort()
        await asyncio.gather(*self.tasks)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.tasks.append(asyncio.create_task(self._serve(reader, writer)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        context = dialler_context() if self.context is not None else None
        onward, backward = await asyncio.open_connection("127.0.0.1", self.end.tls_port, ssl=context)
        self.connections += writer, backward
        await asyncio.gather(self._pump(reader, backward, self.change), self._pump(onward, writer, bytes))

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, change: Callable[[bytes], bytes]
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                self.passed.append(data)
                writer.write(change(data))
                await writer.drain()
        writer.close()


@in_loop
async def test_what_is_changed_on_the_way_is_noticed_and_not_delivered(tmp_path: Path) -> None:
    damaged = 0

    def damage(data: bytes) -> bytes:
        nonlocal damaged
        if len(data) < 5000:
            return data
        damaged += 1
        return data[:4000] + bytes([data[4000] ^ 1]) + data[4001:]

    async with ends(tmp_path, "a", "b") as (a, b), Wire(b, damage):
        transport = await connected(a, b)
        assert transport.send((b"\x91" + bytes(10_000),))
        await until(lambda: a.connection_to(b) != "tls", "the connection is given up")
        assert damaged == 1
        assert b.received.frames == []


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_somebody_with_a_certificate_of_his_own_learns_nothing_and_stays_outside(tmp_path: Path) -> None:
    """He ends the TLS of both sides, and passes on all that they say."""
    async with ends(tmp_path, "a", "b") as (a, b), Wire(b, context=ListenerContext().tls) as wire:
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        transport.send((b"\x91secret",))
        await until(lambda: b.received.frames, "the frame has come")
        await until(lambda: len(wire.passed) == 2, "a's hello and b's answer have passed")
        assert a.connection_to(b) == "tcp", "over ZeroMQ, whose handshake nobody can pass on either"
        assert list(map(len, wire.passed)) == [hello_bytes(PROTOCOL), PROOF_BYTES]


@in_loop
async def test_nobody_waits_for_a_port_that_answers_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As where a firewall drops what comes: ZeroMQ serves, and the port is asked again later."""
    monkeypatch.setattr(tls, "HANDSHAKE_S", 2 * PATIENCE_S)
    with deaf_port() as (_, port):
        async with ends(tmp_path, "a", "b") as (a, b):
            b.dialled_at = port
            transport, told = a.open_to(b)
            await until(lambda: told == ["connected"], "it is connected")
            assert a.connection_to(b) == "tcp"
            assert transport.send((b"\x91",))


@in_loop
async def test_frames_keep_their_order_when_the_port_opens_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is lost or sent again, although ZeroMQ's threads still have frames when the first leaves over TLS."""
    monkeypatch.setattr(carrier, "RETRY", Backoff(0.1))
    markers: list[str] = []  # Without them the frames are out of order now and then only.
    caught_up = IncomingConnections.caught_up

    def note(connections: IncomingConnections, node_id: str, marker: int) -> None:
        markers.append(node_id)
        caught_up(connections, node_id, marker)

    monkeypatch.setattr(IncomingConnections, "caught_up", note)
    async with ends(tmp_path, "a", "b") as (a, b):
        b.dialled_at = free_port()
        transport, told = a.open_to(b)
        await until(lambda: "connected" in told, "it is connected")
        del told[: told.index("connected")]  # attempts at the port may have failed before
        assert a.connection_to(b) == "tcp"
        sent = 0

        def send_more() -> bool:
            nonlocal sent
            for _ in range(10):  # a megabyte, which ZeroMQ encrypts for milliseconds
                assert transport.send((b"\x91" + sent.to_bytes(4), bytes(100_000)))
                sent += 1
            return a.connection_to(b) == "tls"

        send_more()
        async with Wire(b, port=b.dialled_at):
            await until(send_more, "TLS is used")
            send_more()
            await until(lambda: len(b.received.frames) == sent, "all have come")
            assert (told, markers) == (["connected"], ["a"])
        assert [int.from_bytes(data[1:5]) for _, data, _ in b.received.frames] == list(range(sent))
