"""Unix sockets between nodes of one machine: who gets in, and what happens without a name or descriptors."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.node.control.mesh import no_more_files
from tests.security.crypto.diallers import CarelessDialler
from tests.support.real_meshes import in_loop
from tests.transport.ends import MIB, MOMENT_S, PATIENCE_S, End, ends, spin_loop, until
from zmesh.base.system import open_memory_file, raise_file_limit
from zmesh.security.crypto.certificates import Identity
from zmesh.security.crypto.handshake import PROOF_BYTES
from zmesh.security.crypto.keys import z85_decode
from zmesh.transport.connections import RETRY
from zmesh.transport.unix_sockets import (
    ACCEPT_AGAIN_S,
    HANDSHAKE_TIMEOUT_S,
    LISTEN_AGAIN_S,
    MAGIC,
    WELCOME,
    UnixSubscribers,
    abstract_name,
)
from zmesh.transport.zeromq import NoMoreFiles

NOBODY = 65_534  # a user without rights
REFUSED = "a connection to this node's Unix socket was refused: "


# -- frames ------------------------------------------------------------------------------------------------------------


@in_loop
async def test_views_that_are_kept_stay_as_they_are_and_stop_nothing(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, _ = await a.connect(b)
        b.received.keeps_views = True
        payloads = [bytes([number]) * MIB for number in range(20)]
        for payload in payloads:
            assert transport.send((b"\x91", payload))
            await spin_loop()
        await until(lambda: len(b.received.frames) == len(payloads), "all have come")
        assert 0 < len(b.received.kept) < len(payloads), "some came in shared memory, until that was full"
        assert [bytes(view) for view in b.received.kept] == payloads[: len(b.received.kept)]
        b.received.kept.clear()


@in_loop
async def test_the_data_plane_gets_waiting_frames_in_one_iteration_if_it_expects_more(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, _ = await a.connect(b)
        b.received.expects_more = True
        for _ in range(20):
            assert transport.send((b"\x90",))
        for _ in range(3):
            await asyncio.sleep(0)
        assert len(b.received.frames) == 20


@in_loop
async def test_a_packet_of_an_unknown_kind_ends_its_connection(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        connection, told = await a.direct_to(b)
        connection.send((struct.pack("<BBIIQ", 0, 99, 0, 0, 0),))
        await spin_loop()
        assert (told, b.received.violations) == (
            ["ended"],
            ["a: malformed_frame: received a packet of the unknown kind 99 on a Unix socket"],
        )


# -- who gets in -------------------------------------------------------------------------------------------------------


@contextmanager
def dialling(end: End) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.settimeout(PATIENCE_S)
        client.connect(abstract_name(end.identity.curve_public))
        yield client


def _answer_to(end: End, who: Identity, secret: bytes, pid: int) -> bytes:
    """What a client gets to hear that is ``who`` by its public key, and has this secret key and process id."""
    with dialling(end) as client:
        dialler = CarelessDialler(MAGIC, who.curve_public, secret, end.identity.curve_public)
        client.send(dialler.hello)
        client.send(dialler.answer(client.recv(100), struct.pack("<QQ", pid, os.getpid())))
        return client.recv(100)


@in_loop
async def test_only_who_holds_the_key_and_is_the_process_itself_gets_in(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b", "c") as (a, b, c):
        its_own, anothers = a.identity.curve_secret, c.identity.curve_secret
        assert await asyncio.to_thread(_answer_to, b, a.identity, its_own, os.getpid()) == WELCOME
        assert await asyncio.to_thread(_answer_to, b, a.identity, anothers, os.getpid()) == b""
        # Somebody in between, who passes on what a says, has another process id.
        assert await asyncio.to_thread(_answer_to, b, a.identity, its_own, os.getppid()) == b""
        assert len(b.incidents_of("refused_unix_connection")) == 1, "once for each process"


@in_loop
async def test_what_is_no_handshake_is_hung_up_on(tmp_path: Path) -> None:
    async with ends(tmp_path, "b") as (b,):
        for hello in (
            b"",
            b"GET / HTTP/1.1\r\n\r\n",
            MAGIC + bytes(31),
            MAGIC + bytes(32),
            b"zmesh unix 2\n" + bytes(32),
        ):
            with dialling(b) as client:
                if hello:
                    client.send(hello)
                else:
                    client.shutdown(socket.SHUT_WR)
                assert await asyncio.to_thread(client.recv, 100) == b"", hello


@in_loop
async def test_a_node_that_shares_memory_which_could_shrink_is_refused(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        with dialling(b) as client, open(open_memory_file(), "wb") as unsealed:  # noqa: ASYNC230  # in memory
            dialler = CarelessDialler(MAGIC, *a.keys, b.identity.curve_public)
            client.send(dialler.hello)
            await spin_loop()
            proof = dialler.answer(client.recv(100), struct.pack("<QQ", os.getpid(), os.getpid()))
            socket.send_fds(client, [proof], [unsealed.fileno()])
            await spin_loop()
            assert client.recv(100) == b""
        assert "not sealed" in b.incidents_of("refused_unix_connection")[0]


@in_loop
async def test_a_descriptor_that_comes_with_a_false_proof_is_closed(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        kept, sent = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with dialling(b) as client, kept:
            with sent:
                client.send(MAGIC + z85_decode(a.identity.curve_public))
                socket.send_fds(client, [bytes(PROOF_BYTES)], [sent.fileno()])
            await spin_loop()
            assert kept.recv(1) == b""


@in_loop
async def test_the_deadline_of_a_handshake_ends_only_connections_that_have_not_finished_it(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        _, told = await a.direct_to(b)
        with dialling(b) as silent:
            silent.setblocking(False)
            await a.clock.advance(HANDSHAKE_TIMEOUT_S - MOMENT_S)
            with pytest.raises(BlockingIOError):
                silent.recv(100)
            await a.clock.advance(2 * MOMENT_S)
            assert (silent.recv(100), told) == (b"", [])


@in_loop
async def test_both_sides_compare_the_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only root can start processes of other users, as the next two tests do. Here the node mistakes its own."""
    async with ends(tmp_path, "a", "b") as (a, b):
        user = os.geteuid()
        monkeypatch.setattr(os, "geteuid", lambda: user + 1)
        with pytest.raises(PermissionError, match="another user"):
            a.dial(b)
        with dialling(b) as client:
            await spin_loop()
            assert b.incidents_of("refused_unix_connection") == [REFUSED + "a process of another user has connected"]
            assert client.recv(100) == b""


@contextmanager
def as_nobody(act: Callable[..., None], *arguments: object) -> Iterator[Connection]:
    """Run a function in a process of another user, and talk with it."""
    if os.geteuid() != 0:
        pytest.skip("only root may start processes of other users")
    context = multiprocessing.get_context("fork")
    here, there = context.Pipe()
    process = context.Process(target=_become_nobody, args=(act, there, *arguments))
    process.start()
    try:
        yield here
    finally:
        process.kill()
        process.join()
        process.close()
        here.close()
        there.close()


def _become_nobody(act: Callable[..., None], pipe: Connection, *arguments: object) -> None:
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    act(pipe, *arguments)


def _connect(pipe: Connection, name: bytes, hello: bytes) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.connect(name)
        try:
            client.send(hello)
            pipe.send(client.recv(100))
        except OSError:
            pipe.send(b"")


def _take_name(pipe: Connection, name: bytes) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(name)
        server.listen()
        pipe.send("ready")
        while True:
            connection, _ = server.accept()
            pipe.send(connection.recv(100))


@pytest.mark.system
@in_loop
async def test_another_user_is_not_even_answered(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        hello = MAGIC + z85_decode(a.identity.curve_public)
        with as_nobody(_connect, abstract_name(b.identity.curve_public), hello) as stranger:
            assert await asyncio.to_thread(stranger.recv) == b""
        assert b.incidents_of("refused_unix_connection") == [REFUSED + "a process of another user has connected"]


@pytest.mark.system
@in_loop
async def test_where_another_user_has_taken_the_name_of_a_node_he_learns_nothing(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        with as_nobody(_take_name, abstract_name(b.identity.curve_public)) as squatter:
            assert await asyncio.to_thread(squatter.recv) == "ready"
            b.inbound.start()
            _, told = a.open_to(b)
            assert await asyncio.to_thread(squatter.recv) == b"", "he has heard something"
            await until(lambda: told == ["connected"], "it is connected")
            assert a.connection_to(b) == "tcp"


@in_loop
async def test_who_has_taken_the_name_of_a_node_without_its_key_gets_no_frame(tmp_path: Path) -> None:
    """A program of the same user, so the key alone can tell."""
    heard: list[bytes] = []

    def pretend() -> None:
        connection, _ = impostor.accept()
        with connection:
            heard.append(connection.recv(100)[: len(MAGIC)])
            connection.send(z85_decode(a.identity.curve_public) + bytes(32))
            with suppress(OSError):  # it has hung up
                connection.send(WELCOME)
                heard.append(connection.recv(100))

    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as impostor:
            impostor.bind(abstract_name(b.identity.curve_public))
            impostor.listen()
            b.inbound.start()
            transport, told = a.open_to(b)
            await asyncio.to_thread(pretend)
            assert heard in ([MAGIC], [MAGIC, b""])
            await until(lambda: told == ["connected"], "it is connected")
            assert transport.send((b"\x91",))
            await until(lambda: b.received.frames, "the node itself has the frame")


# -- without a name, or without descriptors ----------------------------------------------------------------------------


@in_loop
async def test_frames_keep_their_order_when_the_unix_socket_is_found_later(tmp_path: Path) -> None:
    """Nothing is lost or sent again, although ZeroMQ's threads still have frames when the first packet leaves."""
    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as squatter:
            squatter.bind(abstract_name(b.identity.curve_public))
            b.inbound.start()
        assert "another process is using its address" in b.incidents_of("no_unix_socket")[0]
        transport, told = a.open_to(b)
        await until(lambda: told, "it is connected")
        sent = [b"\x91" + bytes([number]) for number in range(40)]
        for way, frames, seconds in (("tcp", sent[:20], LISTEN_AGAIN_S + 4 * RETRY.first_s), ("unix", sent[20:], 0)):
            assert a.connection_to(b) == way
            for data in frames:
                assert transport.send((data, bytes(200_000)))
            await a.clock.advance(seconds)
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert (b.received.data, told) == (sent, ["connected"])


@in_loop
async def test_a_closed_node_does_not_listen_again(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as squatter:
            squatter.bind(abstract_name(b.identity.curve_public))
            b.inbound.start()
        b.close()
        await a.clock.advance(LISTEN_AGAIN_S)
        with pytest.raises(ConnectionRefusedError):
            a.dial(b)


@pytest.mark.slow
@in_loop
async def test_two_thousand_connections_at_once(tmp_path: Path) -> None:
    raise_file_limit()
    async with ends(tmp_path, "a", "b") as (a, b):
        ways = []
        for _ in range(2000):
            ways.append(a.open_to(b))
            await asyncio.sleep(0)
        await until(lambda: all("connected" in told for _, told in ways), "all are connected")
        for transport, _ in ways:
            assert transport.send((b"\x91",))
        await until(lambda: len(b.received.frames) == 2000, "all are heard")


@in_loop
async def test_who_connects_while_there_are_no_descriptors_is_answered_later(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        with dialling(b) as client:
            client.setblocking(False)
            client.send(MAGIC + z85_decode(a.identity.curve_public))
            with no_more_files():
                await spin_loop()
            await spin_loop()
            with pytest.raises(BlockingIOError):  # it pauses, or the event loop would have done nothing else
                client.recv(100)
            await a.clock.advance(ACCEPT_AGAIN_S)
            assert len(client.recv(100)) == PROOF_BYTES


@in_loop
async def test_without_descriptors_nodes_meet_as_soon_as_there_are_some(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        with no_more_files(), pytest.raises(NoMoreFiles):
            a.open_to(b)
        await a.connect(b)


def test_topic_is_forgotten_when_its_last_subscriber_unsubscribes() -> None:
    subscribers = UnixSubscribers()
    subscribers.start(Mock())
    topic = b"news\0"
    references = sys.getrefcount(topic)
    first = Mock()
    last = Mock()
    subscribers.subscribe(first, topic)
    subscribers.subscribe(last, topic)

    subscribers.unsubscribe(first, topic)
    subscribers.publish(b"news\0text")
    last.publish.assert_called_once_with(b"news\0text")

    subscribers.unsubscribe(last, topic)
    subscribers.unsubscribe(last, b"unknown\0")
    subscribers.start(Mock())  # The first mock has recorded the topic.
    gc.collect()
    remaining = sys.getrefcount(topic)
    assert remaining == references
