"""Unix sockets between nodes of one machine: who gets in, and that frames arrive once and in order whatever happens.

Each ``End`` has the sockets, the carrier and the ZAP handler of a node, and takes down which frames come.
"""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path

import pytest
import zmq

from tests.control.mesh import Mesh, no_more_files
from tests.integration.meshes import LOOPS, PATIENCE_S, agents, in_loop, until
from tests.integration.meshes import Mesh as Nodes
from tests.security.diallers import CarelessDialler
from tests.transport.ends import End, ends
from zmesh.core.backoff import Backoff
from zmesh.process.forks import direct_descriptors
from zmesh.process.open_files import raise_file_limit
from zmesh.security import Identity
from zmesh.security.keys import z85_decode
from zmesh.transport import carrier, unix_sockets
from zmesh.transport.shared_memory import SLOTS
from zmesh.transport.unix_sockets import MAGIC, WELCOME, PacketReader, abstract_name
from zmesh.transport.zeromq import NoMoreFiles

MIB = 1024 * 1024
Frame = tuple[str, bytes, bytes | None]
NOBODY = 65_534  # a user without rights


@pytest.fixture(autouse=True)
def unix_sockets_are_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else ZeroMQ may connect first if the loop stands still during the handshake."""
    monkeypatch.setattr(carrier, "PATIENCE_S", PATIENCE_S)


@pytest.fixture
def no_second_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that comes before ZeroMQ has connected would tell "disconnected"."""
    monkeypatch.setattr(carrier, "RETRY", Backoff(2 * PATIENCE_S))


def cut_all() -> int:
    """Break every connection over Unix sockets of this process."""
    cut = 0
    for descriptor in list(direct_descriptors):
        with socket.socket(fileno=os.dup(descriptor)) as connection, suppress(OSError):
            connection.getpeername()  # the listening ones have no peer
            connection.shutdown(socket.SHUT_RDWR)
            cut += 1
    return cut


# -- frames ------------------------------------------------------------------------------------------------------------


def test_a_node_that_never_stops_sending_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unix_sockets, "READ_ALL_PACKETS", 100)
    received: list[bytes] = []
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    def take(data: bytes, _: bytes | memoryview | None) -> None:
        received.append(data)
        if len(received) < 500:
            far.send(b"\x91")  # the next is there before this one is done with

    with near, far:
        near.setblocking(False)
        reader = PacketReader(near, None, take, pytest.fail, pytest.fail, pytest.fail)
        far.send(b"\x91")
        reader.read_all()
        assert len(received) == 100
        while len(received) < 500:
            reader.read()


@pytest.mark.parametrize("loop", LOOPS)
@in_loop
async def test_frames_of_all_sizes_arrive_in_order(tmp_path: Path, loop: str) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        assert a.connection_to(b) == "unix"
        sent: list[tuple[bytes, bytes | None]] = []
        for number in range(300):
            size = (10, 9000, 70_000)[number % 3]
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


@pytest.mark.parametrize("loop", LOOPS)
@in_loop
async def test_what_finds_no_room_in_memory_or_in_the_socket_arrives_all_the_same(tmp_path: Path, loop: str) -> None:
    """As when the receiver's loop stands still: everything is sent before anything is read."""
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        sent = [b"\x91" + number.to_bytes(4) + bytes(100_000 if number % 3 else 100) for number in range(3000)]
        assert len(sent) > sum(count for _, count in SLOTS)
        for data in sent:
            assert transport.send((data,))
        assert b.received.frames == []
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert [data for _, data, _ in b.received.frames] == sent


@in_loop
async def test_views_that_are_kept_stay_as_they_are_and_stop_nothing(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        b.received.keeps_views = True
        payloads = [bytes([number]) * MIB for number in range(40)]
        for payload in payloads:
            assert transport.send((b"\x91", payload))
        await until(lambda: len(b.received.frames) == 40, "all have come")
        assert b.received.kept, "none came in shared memory"
        assert [bytes(view) for view in b.received.kept] == payloads[: len(b.received.kept)]
        b.received.kept.clear()
        b.received.frames.clear()


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_a_frame_that_is_forbidden_ends_its_connection_and_the_next_one_is_made(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        transport.send((b"bad",))
        await until(lambda: told == ["connected", "disconnected", "connected"], "it is connected again")
        transport.send((b"good",))
        await until(lambda: b.received.frames, "the next has come")
        assert (b.received.violations, b.received.statistics.connections_cut) == (["a: malformed_frame: bad"], 1)


# -- who gets in -------------------------------------------------------------------------------------------------------


@in_loop
async def test_a_node_that_is_not_admitted_is_not_let_in_and_waits_until_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carrier, "PATIENCE_S", 0.05)
    async with ends(tmp_path, "a", "b") as (a, b):
        b.allowed.forget("a")
        transport, told = a.open_to(b)
        await until(lambda: b.zap.refused >= 2, "both ways were refused")
        assert ("connected" in told, a.connection_to(b)) == (False, "")
        b.admit(a)
        await until(lambda: "connected" in told, "it is connected")
        assert transport.send((b"\x91",))
        await until(lambda: b.received.frames, "a frame has come")


@in_loop
async def test_a_node_that_is_not_admitted_any_more_is_cut_off(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        _transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        b.allowed.forget("a")
        await until(lambda: "disconnected" in told, "it was cut")
        assert b.incidents_of("refused_unix_connection") == [
            "a connection to this node's Unix socket was refused: node a may not be connected any more"
        ]


@in_loop
async def test_nothing_is_heard_of_a_revoked_node_from_the_moment_on(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        transport.send((b"\x91",))
        b.plane_state.expelled["a"] = None
        await until(lambda: told[1:2] == ["disconnected"], "it was cut")
        assert b.received.frames == []


@contextmanager
def dialling(end: End) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.settimeout(20)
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


@in_loop
async def test_another_user_is_not_even_answered(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        hello = MAGIC + z85_decode(a.identity.curve_public)
        with as_nobody(_connect, abstract_name(b.identity.curve_public), hello) as stranger:
            assert await asyncio.to_thread(stranger.recv) == b""
        assert b.incidents_of("refused_unix_connection") == [
            "a connection to this node's Unix socket was refused: a process of another user has connected"
        ]


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_where_another_user_has_taken_the_name_of_a_node_he_is_told_nothing(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, "lab")
    a, b = End(mesh, mesh.identity("a")), End(mesh, mesh.identity("b"))
    with as_nobody(_take_name, abstract_name(b.identity.curve_public)) as squatter:
        assert await asyncio.to_thread(squatter.recv) == "ready"
        for end, other in ((a, b), (b, a)):
            end.admit(other)
            end.inbound.start()
        assert "another process has taken its name" in b.incidents_of("no_unix_socket")[0]
        _, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")
        assert a.connection_to(b) == "tcp"
        assert await asyncio.to_thread(squatter.recv) == b"", "he has heard something"
    a.close()
    b.close()


@pytest.mark.usefixtures("no_second_attempt")
@in_loop
async def test_who_has_taken_the_name_of_a_node_without_its_key_gets_no_frame(tmp_path: Path) -> None:
    """A program of the same user, so the key alone can tell."""
    mesh = Mesh(tmp_path, "lab")
    a, b = End(mesh, mesh.identity("a")), End(mesh, mesh.identity("b"))
    b.admit(a)
    heard: list[bytes] = []

    def pretend() -> None:
        connection, _ = impostor.accept()
        with connection:
            heard.append(connection.recv(100)[: len(MAGIC)])
            connection.send(z85_decode(a.identity.curve_public) + bytes(32))
            with suppress(OSError):  # it has hung up
                connection.send(WELCOME)
                heard.append(connection.recv(100))

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as impostor:
        impostor.bind(abstract_name(b.identity.curve_public))
        impostor.listen()
        b.inbound.start()
        transport, told = a.open_to(b)
        await asyncio.to_thread(pretend)
        await until(lambda: told == ["connected"], "it is connected")
        assert transport.send((b"\x91",))
        await until(lambda: b.received.frames, "the node itself has the frame")
    assert heard in ([MAGIC], [MAGIC, b""])
    a.close()
    b.close()


# -- from one way to the other -----------------------------------------------------------------------------------------


@in_loop
async def test_frames_keep_their_order_when_the_unix_socket_is_found_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is lost or sent again, although ZeroMQ's threads still have frames when the first packet leaves."""
    monkeypatch.setattr(unix_sockets, "LISTEN_AGAIN_S", 0.05)
    monkeypatch.setattr(carrier, "RETRY", Backoff(0.1))
    mesh = Mesh(tmp_path, "lab")
    a, b = End(mesh, mesh.identity("a")), End(mesh, mesh.identity("b"))
    a.admit(b)
    b.admit(a)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as squatter:
        squatter.bind(abstract_name(b.identity.curve_public))
        b.inbound.start()
        transport, told = a.open_to(b)
        await until(lambda: "connected" in told, "it is connected")
        del told[: told.index("connected")]  # attempts at the Unix socket may have failed before
        assert a.connection_to(b) == "tcp"
    sent = 0

    def send_more() -> bool:
        nonlocal sent
        for _ in range(10):  # a megabyte, which ZeroMQ encrypts for milliseconds
            assert transport.send((b"\x91" + sent.to_bytes(4), bytes(100_000)))
            sent += 1
        return a.connection_to(b) == "unix"

    await until(send_more, "the Unix socket is used")
    send_more()
    await until(lambda: len(b.received.frames) == sent, "all have come")
    assert [int.from_bytes(data[1:5]) for _, data, _ in b.received.frames] == list(range(sent))
    assert told == ["connected"]
    a.close()
    b.close()


@in_loop
async def test_what_was_sent_to_the_unix_socket_comes_before_what_follows_over_zeromq(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        later = End(a.mesh, a.identity, unix_sockets=False)
        ways = [a.open_to(b), later.open_to(b)]
        await until(lambda: all(told == ["connected"] for _, told in ways), "both are connected")
        for number in range(100):
            ways[0][0].send((b"\x91" + bytes([number]),))
        ways[1][0].send((b"\x91" + bytes([100]),))
        assert select.select([b.bound.data.getsockopt(zmq.FD)], [], [], 20)[0], "it is there before any is read"
        await until(lambda: len(b.received.frames) == 101, "all have come")
        assert [data[1] for _, data, _ in b.received.frames] == list(range(101))
        later.close()


@in_loop
async def test_messages_arrive_once_and_in_order_while_connections_are_cut_again_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each cut a node goes over to ZeroMQ, and soon comes back."""
    monkeypatch.setattr(carrier, "RETRY", Backoff(0.2, 0.2))
    async with Nodes(tmp_path / "home") as nodes:
        a, b = await nodes.pair()
        got: list[int] = []
        seven, _ = await agents(a, b, b_handler=lambda message: got.append(int.from_bytes(message.payload[:4])))
        sent = 0
        ways: list[str] = []
        deadline = time.monotonic() + 2 * PATIENCE_S
        while ways.count("unix") < 10 or ways.count("tcp") <= 5:  # it may be back before ZeroMQ has connected
            assert time.monotonic() < deadline, ways
            await seven.send(9, sent.to_bytes(4) + bytes(100_000 if sent % 50 == 0 else 10))
            sent += 1
            if ways[-1:] != [way := a.registry.nodes()[1].connection]:
                ways.append(way)
            if sent % 50 == 0 and way == "unix":
                cut_all()
        await until(lambda: len(got) >= sent, "all have come")
        assert got == list(range(sent))


@in_loop
async def test_two_nodes_of_a_machine_say_how_they_are_connected(tmp_path: Path) -> None:
    async with Nodes(tmp_path / "home") as nodes:
        a, b = await nodes.pair()
        c = await nodes.node("c", unix_sockets=False, tls=False)
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        await c.register_agent(11, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(11)
        assert (await seven.request(9, bytes(64 * MIB))).payload == bytes(64 * MIB)
        assert (await seven.request(11, b"hello")).payload == b"hello"
        assert [node.connection for node in a.registry.nodes()] == ["", "unix", "tcp"]
        assert b.registry.nodes()[0].connection == "unix"


# -- many, and few descriptors -----------------------------------------------------------------------------------------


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
        public = z85_decode(a.identity.curve_public)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
            client.settimeout(20)
            with no_more_files():
                client.connect(abstract_name(b.identity.curve_public))
                client.send(MAGIC + public)
                turns = 0
                while turns < 1000:  # of a loop that goes on
                    await asyncio.sleep(0)
                    turns += 1
            assert len(await asyncio.to_thread(client.recv, 100)) == 64


@in_loop
async def test_without_descriptors_nodes_meet_as_soon_as_there_are_some(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        with no_more_files(), pytest.raises(NoMoreFiles):
            a.open_to(b)
        _transport, told = a.open_to(b)
        await until(lambda: told == ["connected"], "it is connected")


# -- what is published -------------------------------------------------------------------------------------------------


class Audience:
    """Takes the place of the groups, and lets everybody hear what does not begin with an x."""

    def __init__(self) -> None:
        self.subscribed_to: list[tuple[str, bytes]] = []

    def subscribed(self, node_id: str, topic: bytes) -> bool:
        self.subscribed_to.append((node_id, topic))
        return topic[:1] != b"x"

    def refuse_subscription(self) -> None:
        raise AssertionError("no topic here is malformed")


@in_loop
async def test_what_is_published_comes_to_those_who_subscribe_and_may(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        audience, heard = Audience(), list[bytes]()
        outlet = b.carrier.new_outlet(audience)
        outlet.start()
        subscription = a.carrier.new_subscription(b.address, heard.append)
        for topic in (b"news\0", b"xnews\0"):
            subscription.subscribe(topic)
        await until(lambda: len(audience.subscribed_to) == 2, "both are asked for")
        assert audience.subscribed_to == [("a", b"news\0"), ("a", b"xnews\0")]
        sent = [b"news\0" + bytes([number]) * (10, 70_000)[number % 2] for number in range(100)]
        for data in sent:
            for topic in (b"", b"x", b"old "):
                outlet.publish(topic + data)
        await until(lambda: len(heard) >= len(sent), "it is heard")
        assert heard == sent
        subscription.unsubscribe(b"news\0")
        subscription.subscribe(b"more\0")
        await until(lambda: len(audience.subscribed_to) == 3, "another is asked for")
        outlet.publish(sent[0])
        outlet.publish(b"more\0")
        await until(lambda: len(heard) > len(sent), "it is heard")
        assert heard[len(sent) :] == [b"more\0"]
        subscription.close()
        outlet.close()


def mappings() -> int:
    """How many descriptors of shared memory this process has open."""
    links = [f"/proc/self/fd/{entry}" for entry in os.listdir("/proc/self/fd")]
    return sum(os.readlink(link).startswith("/memfd:zmesh") for link in links if os.path.islink(link))


@in_loop
async def test_shared_memory_goes_with_its_connection_and_waits_for_no_garbage_collector(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        gc.collect()
        gc.disable()
        try:
            before, heard = mappings(), list[bytes]()
            transport, told = a.open_to(b)
            outlet = b.carrier.new_outlet(Audience())
            outlet.start()
            subscription = a.carrier.new_subscription(b.address, heard.append)
            subscription.subscribe(b"news\0")
            await until(lambda: outlet.publish(b"news\0") or heard, "it is heard")
            await until(lambda: told == ["connected"], "it is connected")
            b.received.keeps_views = True
            transport.send((b"\x91", bytes(MIB)))
            await until(lambda: b.received.kept, "a view is kept")
            assert mappings() == before + 4, "one at each end of both connections"
            transport.close()
            subscription.close()
            await until(lambda: mappings() == before + 1, "only the view holds its memory")
            assert bytes(b.received.kept[0]) == bytes(MIB)
            b.received.kept.clear()
            b.received.frames.clear()
            assert mappings() == before
            outlet.close()
        finally:
            gc.enable()


@pytest.mark.parametrize("how", ["revoked", "cut"])
@in_loop
async def test_a_subscriber_that_may_hear_no_more_hears_no_more(tmp_path: Path, how: str) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        audience, heard = Audience(), list[bytes]()
        outlet = b.carrier.new_outlet(audience)
        outlet.start()
        subscription = a.carrier.new_subscription(b.address, heard.append)
        subscription.subscribe(b"news\0")
        await until(lambda: audience.subscribed_to, "it is asked for")
        if how == "revoked":
            b.plane_state.expelled["a"] = None
        else:
            outlet.cut("a")
        outlet.publish(b"news\0secret")
        b.plane_state.expelled.clear()
        await until(lambda: len(audience.subscribed_to) > 1, "it is asked for again, over ZeroMQ")
        await until(lambda: outlet.publish(b"news\0open") or heard, "it is heard")
        assert set(heard) == {b"news\0open"}
        subscription.close()
        outlet.close()


@in_loop
async def test_a_subscriber_that_does_not_read_misses_whole_frames_and_nobody_waits(tmp_path: Path) -> None:
    async with ends(tmp_path, "a", "b") as (a, b):
        audience, heard = Audience(), list[bytes]()
        outlet = b.carrier.new_outlet(audience)
        outlet.start()
        subscription = a.carrier.new_subscription(b.address, heard.append)
        subscription.subscribe(b"news\0")
        await until(lambda: audience.subscribed_to, "it is asked for")
        for number in range(20_000):
            outlet.publish(b"news\0" + number.to_bytes(4) + bytes(number % 3 * 20_000))
        outlet.publish(b"news\0last")
        await until(lambda: len(heard) > 300, "some has come")

        def is_over() -> bool:
            outlet.publish(b"news\0end")
            return heard[-1] == b"news\0end"

        await until(is_over, "the next is heard again")
        numbers = [int.from_bytes(data[5:9]) for data in heard if not data.endswith((b"end", b"last"))]
        assert numbers == sorted(set(numbers))
        assert len(numbers) < 20_000
        assert all(len(data) == 9 + int.from_bytes(data[5:9]) % 3 * 20_000 for data in heard[: len(numbers)])
        subscription.close()
        outlet.close()


@in_loop
async def test_group_messages_arrive_once_and_in_order_while_connections_are_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carrier, "RETRY", Backoff(0.2, 0.2))
    async with Nodes(tmp_path / "home") as nodes:
        a, b = await nodes.pair()
        got: list[int] = []
        seven, nine = await agents(a, b, b_handler=lambda message: got.append(int.from_bytes(message.payload)))
        await nine.join_group("log")
        for number in range(2000):
            await seven.publish("log", number.to_bytes(4))
            if number % 400 == 100:
                await until(lambda sent=number: len(got) > sent // 2, "some have come")
                await until(cut_all, "there is something to cut")
        await until(lambda: len(got) >= 2000, "all have come")
        assert got == list(range(2000))
