"""ZeroMQ's sockets: their options, the ports they are bound to, and connections that are cut."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

import zmesh.transport
from perf.harness.servers import free_port
from tests.node.control.mesh import Mesh, Node
from tests.patterns.interruptions import at_each_point
from tests.support.namespaces import Machine, MachineFactory
from tests.support.processes import ROOT
from tests.support.real_meshes import in_loop
from tests.transport.ends import PATIENCE_S, StoppedClock, until
from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.limits import MAX_INTRODUCTION_BYTES, MAX_MEMBERSHIP_BYTES
from zmesh.errors import AddressInUse, ConfigurationError
from zmesh.security.crypto.certificates import Identity
from zmesh.transport.interfaces import PeerAddress, SharedPlaneState
from zmesh.transport.port_block import CURVE_BYTES, bind_port_block
from zmesh.transport.zeromq import (
    RECONNECT_DELAY_S,
    UNACKED_MS,
    ZAP_DOMAINS,
    AcceptedConnection,
    DealerTransport,
    SocketMonitor,
    SubSocket,
    client_socket,
    disconnect_sender,
    duplicate_connection,
    peer_address,
    shut_down,
)


def test_a_connection_is_duplicated_and_names_its_peer() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        connection = duplicate_connection(client.fileno())
        assert connection is not None
        with connection:
            assert connection.fileno() != client.fileno()
            assert connection.getpeername() == server.getsockname()
        with server.accept()[0] as accepted:
            assert peer_address(accepted.fileno(), server.getsockname()[1]) == "127.0.0.1"
        assert peer_address(client.fileno(), server.getsockname()[1]) == "", "it was opened here, and not accepted"


def test_a_connection_is_shut_down_only_if_its_peer_is_still_the_same() -> None:
    """libzmq may have closed the one that was meant, and given its descriptor to another."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        assert not shut_down(client.fileno(), "127.0.0.2")
        assert not shut_down(server.fileno(), "127.0.0.1")
        client.send(b"still open")
        assert shut_down(client.fileno(), "::ffff:127.0.0.1")
        with pytest.raises(BrokenPipeError):
            client.send(b"shut down")


def test_a_later_connection_from_the_same_address_is_not_mistaken_for_an_earlier_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        port = server.getsockname()[1]
        accepted, (host, peer_port) = server.accept()
        with accepted:
            AcceptedConnection(accepted.fileno(), port, (host, peer_port + 1)).shut_down()
            AcceptedConnection(accepted.fileno(), port + 1, (host, peer_port)).shut_down()
            accepted.send(b"still open")
            AcceptedConnection(accepted.fileno(), port, (host, peer_port)).shut_down()
            with pytest.raises(BrokenPipeError):
                accepted.send(b"shut down")


def test_ctrl_c_never_closes_a_borrowed_descriptor() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        port = server.getsockname()[1]
        accepted, peer = server.accept()
        with accepted:
            frame = SimpleNamespace(get=lambda _option: accepted.fileno())
            for point in at_each_point(lambda: AcceptedConnection.of(frame, port), package=zmesh.transport):
                assert accepted.getpeername() == client.getsockname(), point
            assert AcceptedConnection.of(frame, port) == AcceptedConnection(accepted.fileno(), port, peer)


@pytest.mark.parametrize("number", ["an eventfd's", "a directory's", "a Unix socket's", "nobody's"])
def test_a_number_that_is_no_connection_any_more_leaves_nothing_open(number: str, tmp_path: Path) -> None:
    if number == "a Unix socket's":
        descriptor = socket.socket(socket.AF_UNIX).detach()
    else:
        descriptor = os.eventfd(0) if number == "an eventfd's" else os.open(tmp_path, os.O_RDONLY)
    try:
        looked_at = 1 << 20 if number == "nobody's" else descriptor
        before = os.listdir("/proc/self/fd")
        assert duplicate_connection(looked_at) is None
        assert peer_address(looked_at, 7650) == ""
        assert os.listdir("/proc/self/fd") == before
    finally:
        os.close(descriptor)


@pytest.fixture
def identity(tmp_path: Path) -> Identity:
    return Mesh(tmp_path, "lab").identity("a")


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    with zmq.Context() as context:
        yield context


@pytest.fixture
def default_port(monkeypatch: pytest.MonkeyPatch) -> int:
    """The first of two blocks that no other process takes or gives up meanwhile."""
    port = free_port(10 + PORTS_PER_NODE)
    monkeypatch.setattr("zmesh.transport.port_block.DEFAULT_PORT", port)
    return port


def test_the_first_free_block_is_found(
    context: zmq.Context[zmq.Socket[bytes]], identity: Identity, default_port: int
) -> None:
    first = bind_port_block(context, identity, "127.0.0.1", None)
    second = bind_port_block(context, identity, "127.0.0.1", None)
    assert (first.base_port, second.base_port) == (default_port, default_port + 10)
    for offset, bound in enumerate((first.introduction, first.control, first.data, first.publish)):
        assert bound.getsockopt(zmq.LAST_ENDPOINT) == f"tcp://127.0.0.1:{first.base_port + offset}".encode()
        assert bound.getsockopt(zmq.CURVE_SERVER) == 1
        assert bound.getsockopt(zmq.RCVHWM) == 0
    first.close()
    second.close()


def test_a_block_with_one_port_taken_is_passed_over(
    context: zmq.Context[zmq.Socket[bytes]], identity: Identity, default_port: int
) -> None:
    with socket.create_server(("127.0.0.1", default_port + 2)):
        found = bind_port_block(context, identity, "127.0.0.1", None)
        assert found.base_port == default_port + 10
        found.close()


def test_the_options_given_are_set(context: zmq.Context[zmq.Socket[bytes]], identity: Identity) -> None:
    bound = bind_port_block(
        context, identity, "127.0.0.1", 0, data_options={zmq.MAXMSGSIZE: 12345}, publish_options={zmq.SNDHWM: 7}
    )
    assert bound.data.getsockopt(zmq.MAXMSGSIZE) == 12345
    assert bound.publish.getsockopt(zmq.SNDHWM) == 7
    bound.close()


def test_every_port_asks_zap_and_no_peer_can_make_a_socket_keep_data_without_a_limit(
    context: zmq.Context[zmq.Socket[bytes]], identity: Identity
) -> None:
    keys = identity.curve_public, identity.curve_secret
    with (
        closing(bind_port_block(context, identity, "127.0.0.1", 0)) as bound,
        client_socket(context, zmq.DEALER, keys, identity.curve_public, 1000) as client,
    ):
        servers = (bound.introduction, bound.control, bound.data, bound.publish)
        assert tuple(each.getsockopt_string(zmq.ZAP_DOMAIN) for each in servers) == ZAP_DOMAINS
        assert [each.getsockopt(zmq.ZAP_ENFORCE_DOMAIN) for each in servers] == [1] * 4
        largest = [each.getsockopt(zmq.MAXMSGSIZE) for each in (bound.introduction, bound.control, client)]
        assert largest == [MAX_INTRODUCTION_BYTES + CURVE_BYTES, MAX_MEMBERSHIP_BYTES + CURVE_BYTES, 1000]
        for each in (*servers, client):
            options = (zmq.MECHANISM, zmq.TCP_KEEPALIVE, zmq.TCP_MAXRT, zmq.RCVHWM, zmq.LINGER)
            assert [each.getsockopt(option) for option in options] == [zmq.CURVE, 1, UNACKED_MS, 0, 0]
        assert [each.getsockopt(zmq.HANDSHAKE_IVL) for each in (*servers, client)] == [120_000] * 5


def test_a_port_that_is_taken_is_named(identity: Identity, tmp_path: Path) -> None:
    with (
        Node(identity) as node,
        pytest.raises(AddressInUse, match=rf"port {node.port} of 127\.0\.0\.1 is in use.*listen on another port"),
    ):
        Node(Mesh(tmp_path / "second", "lab").identity("b"), port=node.port)


@pytest.mark.parametrize(
    ("host", "says"),
    [("203.0.113.9", "no such address"), ("no..name", "no such address"), ("fd00::9", "no such address")],
)
def test_a_host_that_is_not_ours_is_named(
    context: zmq.Context[zmq.Socket[bytes]], identity: Identity, host: str, says: str
) -> None:
    """The name has an empty label, so libzmq asks no name server for it."""
    with pytest.raises(ConfigurationError, match=says) as caught:
        bind_port_block(context, identity, host, 0)
    assert host in str(caught.value)


@in_loop
async def test_a_connection_counts_as_accepted_during_a_slow_handshake() -> None:
    keys, (public, _) = zmq.curve_keypair(), zmq.curve_keypair()
    told: list[str] = []
    with zmq.Context() as context, socket.create_server(("127.0.0.1", 0)) as listener:
        callbacks = (lambda: told.append("connected"), lambda: told.append("disconnected"))
        with closing(DealerTransport(context, asyncio.get_running_loop(), keys, *callbacks)) as transport:
            transport.open(f"tcp://127.0.0.1:{listener.getsockname()[1]}", public)
            await until(lambda: transport.is_accepted, "the kernel has accepted the connection")
            assert (transport.is_connected, told) == (False, [])
            listener.close()
            await until(lambda: not transport.is_accepted, "the connection has ended")


async def _told_of(context: zmq.Context[zmq.Socket[bytes]]) -> list[str]:
    """What is told of a server that is not there, comes, goes and comes again."""
    keys, (public, secret) = zmq.curve_keypair(), zmq.curve_keypair()
    told: list[str] = []
    news: asyncio.Queue[str] = asyncio.Queue()
    transport = DealerTransport(
        context,
        asyncio.get_running_loop(),
        keys,
        lambda: news.put_nowait("connected"),
        lambda: news.put_nowait("disconnected"),
    )

    def listening(endpoint: str) -> zmq.Socket[bytes]:
        server = context.socket(zmq.ROUTER)
        server.setsockopt(zmq.LINGER, 0)
        server.setsockopt(zmq.CURVE_SERVER, 1)
        server.setsockopt(zmq.CURVE_SECRETKEY, secret)
        server.bind(endpoint)
        return server

    endpoint = f"tcp://127.0.0.1:{free_port()}"
    async with asyncio.timeout(PATIENCE_S):
        transport.open(endpoint, public)
        told.append(await news.get())
    assert not transport.send((b"\x91",)), "it would reach the next process that takes the port"
    assert not transport.send_marker(5)
    with (
        client_socket(context, zmq.DEALER, keys, public, 1000) as later,
        closing(SocketMonitor(context, later, zmq.EVENT_CONNECT_RETRIED)) as monitor,
    ):
        later.connect(endpoint)
        attempts: list[object] = []
        await until(lambda: attempts.extend(monitor.events()) or len(attempts) >= 3, "there were further attempts")
    for _ in range(2):
        with listening(endpoint):
            async with asyncio.timeout(PATIENCE_S):
                while told[-1] != "connected":
                    told.append(await news.get())
        async with asyncio.timeout(PATIENCE_S):
            told.append(await news.get())
        assert not transport.is_connected
    transport.close()
    return told


def test_a_connection_that_cannot_be_made_is_reported_once() -> None:
    with zmq.Context[zmq.Socket[bytes]]() as context:
        told = asyncio.run(_told_of(context))
    assert told == ["disconnected", "connected", "disconnected", "connected", "disconnected"]


async def _subscriptions_after_a_reconnect(context: zmq.Context[zmq.Socket[bytes]], topics: set[bytes]) -> set[bytes]:
    """What a publisher is asked for after it has cut the connection."""
    public, secret = zmq.curve_keypair()
    asked: set[bytes] = set()

    async def read() -> zmq.Frame | None:
        deadline, frame = time.monotonic() + PATIENCE_S, None
        while asked != topics and time.monotonic() < deadline:
            await asyncio.sleep(0)  # the subscriber's socket works in this loop too
            while publisher.poll(1):
                frame = publisher.recv(copy=False)
                asked.add(frame.bytes[1:])
        return frame

    with context.socket(zmq.XPUB) as publisher:
        for option, value in ((zmq.LINGER, 0), (zmq.RCVHWM, 0), (zmq.CURVE_SERVER, 1)):
            publisher.setsockopt(option, value)
        publisher.setsockopt(zmq.CURVE_SECRETKEY, secret)
        publisher.bind("tcp://127.0.0.1:*")
        address = PeerAddress(publisher.getsockopt_string(zmq.LAST_ENDPOINT), public)
        loop, keys = asyncio.get_running_loop(), zmq.curve_keypair()
        subscriber = SubSocket(context, loop, keys, address, lambda data: None, SharedPlaneState())
        for topic in topics:
            subscriber.subscribe(topic)
        frame = await read()
        assert frame is not None
        assert disconnect_sender(frame)
        asked.clear()
        await read()
        subscriber.close()
    return asked


def test_all_subscriptions_are_made_again_on_a_new_connection(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    """Above 1,000 as well, which is how many libzmq queues unless it is told otherwise."""
    topics = {b"g%d\0" % number for number in range(1500)}
    assert asyncio.run(_subscriptions_after_a_reconnect(context, topics)) == topics


@contextmanager
def _web_server(port: int) -> Iterator[None]:
    """A port where something answers that is not ZeroMQ, as a proxy does before its server has started."""
    with socket.create_server(("127.0.0.1", port)) as server:
        yield
        connection, _ = server.accept()
        with connection, suppress(ConnectionResetError):
            connection.sendall(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")
            while connection.recv(4096):  # libzmq hangs up first; it would try again after a reset
                pass


@pytest.mark.parametrize("kind", [zmq.ROUTER, zmq.XPUB], ids=["messages", "groups"])
@in_loop
async def test_a_peer_is_reached_after_something_else_has_answered_at_its_port(
    context: zmq.Context[zmq.Socket[bytes]], kind: int
) -> None:
    """libzmq alone would never try again."""
    loop, keys, (public, secret) = asyncio.get_running_loop(), zmq.curve_keypair(), zmq.curve_keypair()
    port, heard = free_port(), []
    address = PeerAddress(f"tcp://127.0.0.1:{port}", public)
    with closing(StoppedClock()) as clock, context.socket(kind) as server, ExitStack() as stack:
        with _web_server(port):
            if kind == zmq.ROUTER:
                client = DealerTransport(context, loop, keys, lambda: heard.append("connected"), lambda: None)
                client.open(address.endpoint, public)
            else:
                client = SubSocket(context, loop, keys, address, heard.append, SharedPlaneState())
                client.subscribe(b"news")
            stack.callback(client.close)
        server.linger, server.curve_server, server.curve_secretkey = 0, True, secret
        server.bind(address.endpoint)
        await until(lambda: clock.has_timers, "libzmq has given up")
        await clock.advance(RECONNECT_DELAY_S)
        await until(lambda: (kind == zmq.XPUB and server.send(b"news")) or heard, "the peer is reached")


PORT = 7700
SERVER = f"""
import sys, zmq
context = zmq.Context()
server = context.socket(zmq.ROUTER)
server.curve_server, server.curve_secretkey = True, sys.argv[1].encode()
server.bind("tcp://*:{PORT}")
print("ready", flush=True)
sys.stdin.read()
context.destroy(linger=0)
"""
CLIENT = f"""
import sys, zmq
from zmq.utils.monitor import recv_monitor_message
from zmesh.transport.zeromq import client_socket
context = zmq.Context()
dealer = client_socket(context, zmq.DEALER, zmq.curve_keypair(), sys.argv[1].encode(), 1000)
monitor = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
dealer.connect("tcp://" + sys.argv[2] + ":{PORT}")
recv_monitor_message(monitor)
print("connected", flush=True)
sys.stdin.readline()
dealer.send(b"into the void")
recv_monitor_message(monitor)
print("given up", flush=True)
dealer.disable_monitor()
context.destroy(linger=0)
"""


@contextmanager
def running(machine: Machine, program: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", program, *arguments]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with machine.start(command, cwd=ROOT, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_a_connection_is_given_up_when_nobody_acknowledges_its_data(namespaces: MachineFactory) -> None:
    """TCP alone would ask a quarter of an hour long, and less and less often."""
    here, there = namespaces(2)
    public, secret = (key.decode() for key in zmq.curve_keypair())
    with running(there, SERVER, secret) as server:
        assert line(server) == "ready"
        with running(here, CLIENT, public, str(there.ipv4)) as client:
            assert line(client) == "connected"
            there.isolate()
            assert client.stdin is not None
            client.stdin.write("send\n")
            client.stdin.flush()
            assert line(client) == "given up"


PUBLISHER = """
import asyncio, sys, time
from pathlib import Path
import zmesh

def connections(port):
    rows = [row.split() for row in Path("/proc/self/net/tcp").read_text().splitlines()[1:]]
    return sum(row[1].endswith(f":{port:04X}") and row[3] != "0A" for row in rows)  # without the one that listens

async def main():
    home, name, address, *others = sys.argv[1:]
    settings = {"home": Path(home), "node_id": name, "listen": address, "bootstrap": tuple(others), "mdns": False}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(**settings)) as node:
        agent = await node.register_agent(len(sys.argv))
        await agent.join_group("video")
        print("ready", flush=True)
        if others:
            await asyncio.Event().wait()
        port = int(node.info().addresses[0].rpartition(":")[2]) + 3
        await node.registry.wait_for_agent(5)
        while not connections(port):
            await asyncio.sleep(0.05)
        print("heard", flush=True)
        until = time.monotonic() + 30
        while connections(port) and time.monotonic() < until:
            await agent.publish("video", bytes(10_000))
            await asyncio.sleep(0.05)
        print("given up" if time.monotonic() < until else "held for 30 s", flush=True)

zmesh.run(main())
"""


def test_a_publisher_gives_up_a_subscriber_that_has_vanished(namespaces: MachineFactory, tmp_path: Path) -> None:
    """Else it would keep all that it publishes until TCP gives up."""
    here, there = namespaces(2)
    address = f"tcp://{here.ipv4}:{PORT}"
    with running(here, PUBLISHER, str(tmp_path), "camera", address) as publisher:
        assert line(publisher) == "ready"
        with running(there, PUBLISHER, str(tmp_path), "reader", f"tcp://{there.ipv4}:{PORT}", address) as reader:
            assert line(reader) == "ready"
            assert line(publisher) == "heard"
            there.isolate()
            assert line(publisher) == "given up"
