"""TLS between machines: who gets in, what somebody in between can do, and that frames arrive once and in order."""

from __future__ import annotations

import asyncio
import random
import select
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Self

import pytest

from perf.harness.servers import free_port
from tests.node.control.mesh import deaf_port, no_more_files, wait_for
from tests.security.crypto.diallers import CarelessDialler
from tests.support.real_meshes import in_loop
from tests.transport.ends import MOMENT_S, PATIENCE_S, End, spin_loop, until
from tests.transport.ends import ends as all_ends
from zmesh.base.incidents import IncidentLog
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.base.process.forks import direct_descriptors
from zmesh.node.control.admission import HOLD_S
from zmesh.security.crypto.certificates import Identity
from zmesh.security.crypto.handshake import PROOF_BYTES, ListenerProof, hello_bytes
from zmesh.security.crypto.tls_certificates import fingerprint_of_certificate
from zmesh.transport import tls
from zmesh.transport.connections import RETRY
from zmesh.transport.tls import CAUGHT_UP, PROTOCOL, WELCOME, ListenerContext, dialler_context

ends = partial(all_ends, way="tls")


# -- frames ------------------------------------------------------------------------------------------------------------


@in_loop
async def test_sizes_that_no_frame_has_end_the_connection(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        for sizes in ((0, 0), (0, 7), (0, 9), (MAX_PART_BYTES + 1, 0), (1, MAX_PART_BYTES + 1)):
            async with Stranger.dialling(b, a.identity) as node:
                assert await node.introduce() == WELCOME
                node.send(struct.pack(">II", *sizes))
                assert await node.hear() == b"", sizes
        assert len(b.received.violations) == 5
        assert b.received.frames == []


@in_loop
async def test_frames_and_the_records_of_tls_need_not_begin_together(tmp_path: Path) -> None:
    chance = random.Random(7)
    frames: list[tuple[bytes, bytes | None]] = []
    for _ in range(60):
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
        listening = len(direct_descriptors)
        for _ in range(30):  # more than the places for one address, which must become free again
            async with Stranger.dialling(b, a.identity) as node:
                if chance.random() < 0.5:
                    assert await node.introduce() == WELCOME
                node.send(chance.randbytes(chance.choice((1, 50, 5000))))
            await until(lambda: len(direct_descriptors) == listening, "its connection has ended")
        transport, _ = await a.connect(b)
        b.received.frames.clear()
        assert transport.send((b"\x91",))
        await until(lambda: b.received.frames == [("a", b"\x91", None)], "the frame has come")


@in_loop
async def test_a_node_that_never_stops_sending_does_not_stop_the_others(tmp_path: Path) -> None:
    """What has come over TLS is taken in before a frame over ZeroMQ, but not all that keeps coming."""
    async with ends(tmp_path, "a", "b") as (a, b):
        direct, _ = await a.direct_to(b)
        await a.send_unread(b, b"other")
        frame, most = b"\x91" * 16_000, 2 * tls.READ_ALL_BYTES // 16_000

        class Endless(list):
            def append(self, received: object) -> None:
                super().append(received)
                if len(self) < most:
                    direct.send((frame,))  # the next is there before this one is done with

        b.received.frames = Endless()
        direct.send((frame,))
        await until(lambda: len(b.received.frames) >= most, "the others come in their turn")
        assert b"other" in b.received.data[: most - 1]


# -- who gets in -------------------------------------------------------------------------------------------------------


class Stranger:
    """A client of a node's TLS port that a test wrote itself, with Python's blocking sockets on a thread."""

    def __init__(self, end: End, who: Identity, secret: bytes | None = None) -> None:
        plain = socket.create_connection(("127.0.0.1", end.tls_port), timeout=PATIENCE_S)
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
        reason = "a connection to this node's TLS port was refused: the peer could not prove that it owns its key"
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
            await until(lambda: b.zap.strangers, "its request is held")
            await a.clock.advance(2 * HOLD_S)
            assert await early.hear() == b""
        assert b.received.frames == []


# -- what strangers can do ---------------------------------------------------------------------------------------------


def _connect(end: End, source: str = "127.0.0.1") -> socket.socket:
    """A connection that says nothing."""
    return end.owning(socket.create_connection(("127.0.0.1", end.tls_port), PATIENCE_S, (source, 0)))


def _has_news(client: socket.socket, wait_s: float = 0) -> bool:
    poll = select.poll()
    poll.register(client, select.POLLIN)
    return bool(poll.poll(wait_s * 1000))


async def _held(end: End, source: str = "127.0.0.1") -> socket.socket:
    """The same, once the end has begun a handshake with it."""
    before = len(direct_descriptors)
    client = _connect(end, source)
    await until(lambda: len(direct_descriptors) > before, "it is accepted")
    return client


async def _is_hung_up_on(client: socket.socket) -> bool:
    await until(lambda: _has_news(client), "it is hung up on")
    try:
        return client.recv(1) == b""
    except ConnectionResetError:
        return True


@in_loop
async def test_who_connects_and_says_nothing_holds_few_slots_and_not_for_long(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        _, told = await a.direct_to(b)
        held = [await _held(b) for _ in range(tls.MAX_HANDSHAKES_FROM)]
        assert await _is_hung_up_on(_connect(b))
        held.append(await _held(b, "127.0.0.2"))
        await a.clock.advance(tls.HANDSHAKE_S - MOMENT_S)
        assert not any(map(_has_news, held))
        await a.clock.advance(2 * MOMENT_S)
        for each in held:
            assert await _is_hung_up_on(each)
        assert (b.incidents, told) == ([], [])
        await a.connect(b)


@in_loop
async def test_silent_clients_of_many_addresses_hold_a_limited_number_of_slots(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        for number in range(tls.MAX_HANDSHAKES):
            await _held(b, f"127.0.0.{number + 2}")
            await b.clock.advance(1 / tls.HANDSHAKES_PER_S + MOMENT_S)
        before, one_too_many = len(direct_descriptors), _connect(b)
        await until(lambda: _has_news(one_too_many) or len(direct_descriptors) > before, "it is accepted")
        assert _has_news(one_too_many)


@in_loop
async def test_handshakes_take_a_part_of_the_time_however_many_are_asked_for(tmp_path: Path) -> None:
    def wrong_client() -> socket.socket:
        client = _connect(b)
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        return client

    async with ends(tmp_path, "b") as (b,):
        waiting = wrong_client()
        for _second in range(2):
            for _ in range(tls.HANDSHAKES_PER_S):
                assert await _is_hung_up_on(waiting)
                waiting.close()
                waiting = wrong_client()
            await b.clock.advance(0.75)
            assert not _has_news(waiting)
            await b.clock.advance(0.25)


@in_loop
async def test_who_connects_while_there_are_no_descriptors_is_answered_a_second_later(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        await _held(b)
        before = len(direct_descriptors)
        _connect(b)
        assert _has_news(b.tls_socket, PATIENCE_S)
        with no_more_files():
            await spin_loop()
        await spin_loop()
        assert len(direct_descriptors) == before, "it pauses, or the event loop would have done nothing else"
        await b.clock.advance(1)
        assert len(direct_descriptors) == before + 1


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


@pytest.mark.parametrize(
    ("first", "afterwards", "expected"),
    [
        (WELCOME, CAUGHT_UP * 500, ["welcomed", *["caught up"] * 500]),  # what is not read would take memory
        (WELCOME, CAUGHT_UP + WELCOME, ["welcomed", "caught up", "ended"]),
        (CAUGHT_UP, b"", ["ended"]),
    ],
    ids=["many words", "unknown control message", "no welcome"],
)
@in_loop
async def test_a_dialler_reads_all_that_a_listener_says(
    tmp_path: Path, first: bytes, afterwards: bytes, expected: list[str]
) -> None:
    context = ListenerContext()

    def listen() -> None:
        with context.tls.wrap_socket(server.accept()[0], server_side=True) as connection:
            hello = connection.recv(hello_bytes(PROTOCOL))
            connection.sendall(ListenerProof(PROTOCOL, b.keys, hello, context.fingerprint).answer)
            connection.recv(PROOF_BYTES)
            connection.sendall(first)
            wait_for(lambda: told, "the dialler has heard it")
            connection.sendall(afterwards)
            wait_for(lambda: len(told) >= len(expected), "the dialler has heard all")
            assert told == expected

    async with ends(tmp_path, "a", "b") as (a, b):
        with socket.create_server(("127.0.0.1", 0)) as server:
            b.dialled_at = server.getsockname()[1]
            connection, told = a.dial(b)
            assert not connection.send((b"\x91",)), "there is no connection yet"
            await asyncio.to_thread(listen)
        await until(lambda: told[-1] == "ended", "it has noticed the end")
        assert (told.count("ended"), connection.send((b"\x91",))) == (1, False)


@in_loop
async def test_a_dialler_gives_up_a_port_that_answers_nothing(tmp_path: Path) -> None:
    with deaf_port() as (_, port):
        async with ends(tmp_path, "a", "b") as (a, b):
            b.dialled_at = port
            _, told = a.dial(b)
            await a.clock.advance(tls.HANDSHAKE_S - MOMENT_S)
            assert told == []
            await a.clock.advance(2 * MOMENT_S)
            assert told == ["ended"]


@in_loop
async def test_a_closed_node_ends_the_running_handshakes(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        before = set(direct_descriptors) - {b.tls_socket.fileno()}
        with (await _held(b)).dup():  # the client stays
            b.close()
            await spin_loop()
            assert direct_descriptors == before


@in_loop
async def test_a_handshake_that_is_ended_before_it_began_closes_its_socket() -> None:
    loop = asyncio.get_running_loop()
    connections = SimpleNamespace(loop=loop, incidents=IncidentLog(lambda _: None))
    listener = tls.TlsListener(connections, (b"", b""), socket.socket())
    accepted, other = socket.socketpair()
    with accepted, other:
        listener.adopt(accepted, "127.0.0.1")
        loop.call_soon(listener.close)
        await spin_loop()
        assert accepted.fileno() == -1


@in_loop
async def test_the_tls_port_is_the_last_free_one_of_ten_and_never_the_one_for_pairing(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        others = [b.owning(each) for each in iter(partial(tls.tls_socket, b.bound.data, b.bound.base_port), None)]
        direct_descriptors.difference_update(each.fileno() for each in others)
        addresses = [each.getsockname() for each in (b.tls_socket, *others)]
        assert addresses == [("127.0.0.1", b.bound.base_port + offset) for offset in (9, 8, 7, 6, 5)]
        assert not b.tls_socket.getblocking()


@in_loop
async def test_a_forked_child_keeps_no_connection_that_is_being_made(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        before = set(direct_descriptors)
        transport, _ = a.open_to(b)
        assert len(direct_descriptors - before) == 1
        transport.close()
        assert direct_descriptors == before


def test_a_machine_counts_once_whatever_address_of_its_network_it_uses() -> None:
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
        reason = "a connection to this node's TLS port was refused: it does not support TLS 1.3"
        await until(lambda: b.incidents_of("refused_tls_connection") == [reason], "it is reported")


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
async def test_without_the_library_for_certificates_frames_come_over_zeromq(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    async with ends(tmp_path, "a", "b") as (a, b):
        _, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        assert a.connection_to(b) == "tcp"
        await until(lambda: b.incidents_of("no_tls"), "it is reported")
        assert "no TLS certificate" in b.incidents_of("no_tls")[0]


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
async def test_what_is_changed_in_transit_is_noticed_and_not_delivered(tmp_path: Path) -> None:
    damaged = 0

    def damage(data: bytes) -> bytes:
        nonlocal damaged
        if len(data) < 5000:
            return data
        damaged += 1
        return data[:4000] + bytes([data[4000] ^ 1]) + data[4001:]

    async with ends(tmp_path, "a", "b") as (a, b), Wire(b, damage):
        transport, _ = await a.connect(b)
        assert transport.send((b"\x91" + bytes(10_000),))
        await until(lambda: not transport.is_connected or b.received.frames, "the connection is given up")
        assert damaged == 1
        assert b.received.frames == []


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
async def test_frames_keep_their_order_when_the_port_opens_later(tmp_path: Path) -> None:
    """Nothing is lost or sent again, although ZeroMQ's threads still have frames when the first leaves over TLS."""
    async with ends(tmp_path, "a", "b") as (a, b):
        await a.direct_to(b)  # so that the listener has its certificate
        b.dialled_at = free_port()
        transport, told = a.open_to(b)
        await until(lambda: told, "it is connected")
        sent = [b"\x91" + bytes([number]) for number in range(40)]
        async with Wire(b, port=b.dialled_at):
            for way, frames in (("tcp", sent[:20]), ("tls", sent[20:])):
                await until(lambda way=way: a.connection_to(b) == way, f"{way} is used")
                for data in frames:
                    assert transport.send((data, bytes(200_000)))
                await a.clock.advance(RETRY.first_s)
            await until(lambda: len(b.received.frames) == len(sent), "all have come")
            assert (b.received.data, told) == (sent, ["connected"])
