"""Timeouts and the log name what went wrong with a connection."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
import zmq

from tests.patterns.peers import endpoint_of, free_endpoint, free_endpoint_of_four, raw_socket
from zmesh import RequestTimeout, patterns
from zmesh.patterns import Certificate, IronhouseDoor
from zmesh.patterns.machine.connections.monitor import ConnectionFault, EndpointStatus, status_of
from zmesh.patterns.machine.sockets import Options

ANYWHERE = "tcp://127.0.0.1:*"
TIMEOUTS_S = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)  # a busy machine may need more time to reach the fault
SERVER = Certificate.generate()
CLIENT = Certificate.generate()

Peer = tuple[str, Options | None]  # its endpoint, and the client's options


def router(stack: ExitStack, options: Options, *, has_door: bool = False) -> str:
    context = stack.enter_context(zmq.Context())
    if has_door:
        stack.enter_context(IronhouseDoor(context, {}))
    server = stack.enter_context(raw_socket(zmq.ROUTER, context=context))
    for option, value in options.items():
        server.set(option, value)
    server.bind(ANYWHERE)
    return endpoint_of(server)


def mute_listener(stack: ExitStack) -> Peer:
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    return f"tcp://127.0.0.1:{listener.getsockname()[1]}", None


def babbler(stack: ExitStack) -> Peer:
    """A ROUTER that answers every message with something else."""
    server = stack.enter_context(raw_socket(zmq.ROUTER, bind=ANYWHERE))
    endpoint = endpoint_of(server)
    done = threading.Event()

    def answer() -> None:
        while not done.is_set():
            if server.poll(10):
                server.send_multipart([server.recv_multipart()[0], b"what?"])

    thread = threading.Thread(target=answer)
    thread.start()
    stack.callback(thread.join)
    stack.callback(done.set)
    return endpoint, None


PEERS: dict[str, tuple[Callable[[ExitStack], Peer], str]] = {
    "nobody": (lambda stack: (free_endpoint(), None), "refused"),
    "no ZeroMQ": (mute_listener, "handshake timed out"),
    "another socket type": (
        lambda stack: (endpoint_of(stack.enter_context(raw_socket(zmq.PUB, bind=ANYWHERE))), None),
        "protocol",
    ),
    "another pattern": (babbler, "wrong protocol: the peer's messages"),
    "outdated server key": (
        lambda stack: (router(stack, SERVER.stonehouse_options()), CLIENT.client_options(CLIENT.public)),
        "server's public key",
    ),
    "no key": (lambda stack: (router(stack, SERVER.stonehouse_options()), None), "key"),
    "unauthorized key": (
        lambda stack: (router(stack, SERVER.ironhouse_options(), has_door=True), CLIENT.client_options(SERVER.public)),
        "rejected the client's key",
    ),
}


def timeout_names(cause: str, call: Callable[[float], object]) -> str:
    said = ""
    for timeout_s in TIMEOUTS_S:
        with pytest.raises(RequestTimeout) as raised:
            call(timeout_s)
        said = str(raised.value)
        if cause in said:
            return said
    pytest.fail(said)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("peer", PEERS)
def test_a_timeout_names_the_last_fault_and_its_endpoint(peer: str, stack: ExitStack) -> None:
    make, cause = PEERS[peer]
    endpoint, options = make(stack)

    def call(timeout_s: float) -> None:
        with patterns.LazyPirateClient(endpoint, timeout_s=timeout_s, tries=1, options=options) as client:
            client.request(b"x")

    assert f"Last connection error: {endpoint}: " in timeout_names(cause, call)


CLIENTS: dict[str, tuple[Callable[..., object], Callable[..., object]]] = {
    "SharedClient": (patterns.SharedClient, lambda client: client.request(b"x")),
    "FreelanceClient": (patterns.FreelanceClient, lambda client: client.request(b"x")),
    "BinaryStarClient": (
        lambda endpoint, **limits: patterns.BinaryStarClient([endpoint, free_endpoint()], **limits),
        lambda client: client.request(b"x"),
    ),
    "MajordomoClient": (patterns.MajordomoClient, lambda client: client.request("echo", b"x")),
    "TitanicClient": (patterns.TitanicClient, lambda client: client.submit("echo", b"x")),
    "TransferClient": (patterns.TransferClient, lambda client: list(client.fetch(b"x"))),
    "CloneClient": (
        lambda endpoint, tries, **limits: patterns.CloneClient(endpoint, **limits),
        lambda client: client.items(),
    ),
}


@pytest.mark.parametrize("name", CLIENTS)
def test_every_client_names_a_refused_connection(name: str, stack: ExitStack) -> None:
    make, use = CLIENTS[name]
    endpoint = free_endpoint_of_four()

    def call(timeout_s: float) -> None:
        with make(endpoint, timeout_s=timeout_s, tries=1, options={zmq.LINGER: 0}) as client:
            use(client)

    timeout_names(f"{endpoint}: the connection was refused", call)


def test_an_asyncio_client_names_the_fault_too() -> None:
    async def call(timeout_s: float) -> None:
        async with patterns.AsyncLazyPirateClient(free_endpoint(), timeout_s=timeout_s, tries=1) as client:
            await client.request(b"x")

    timeout_names("refused", lambda timeout_s: asyncio.run(call(timeout_s)))


@pytest.mark.parametrize("peer", ["another socket type", "outdated server key", "unauthorized key"])
def test_waiting_for_peers_names_a_failed_handshake(peer: str, stack: ExitStack) -> None:
    make, cause = PEERS[peer]
    endpoint, options = make(stack)
    with raw_socket(zmq.DEALER) as plain, patterns.ConnectedPeers(plain) as connected:
        for option, value in (options or {}).items():
            plain.set(option, value)
        plain.connect(endpoint)
        assert "only 0 of 1" in timeout_names(cause, lambda timeout_s: connected.wait(1, timeout_s))


def test_a_subscriber_of_a_plain_publisher_logs_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    with (
        raw_socket(zmq.XPUB, bind=ANYWHERE) as publisher,
        patterns.NumberedSubscriber(endpoint_of(publisher)) as subscriber,
    ):
        for _ in range(3000):
            for _ in range(10):
                publisher.send_multipart([b"price", b"12"])
            assert subscriber.receive(0.01) is None
            if caplog.messages:
                break
        assert subscriber.receive(0.05) is None
        (line,) = caplog.messages
        assert line.startswith(f"NumberedSubscriber cannot use {endpoint_of(publisher)}: wrong protocol")


def test_monitors_leave_most_sockets_of_a_shared_context_to_its_user(stack: ExitStack) -> None:
    context = stack.enter_context(zmq.Context())
    context.set(zmq.MAX_SOCKETS, 40)
    for _ in range(30):
        stack.enter_context(patterns.LazyPirateClient(free_endpoint(), context=context))


def status_after(*events: zmq.Event) -> EndpointStatus:
    status = EndpointStatus("a client", "tcp://server:1")
    for event in events:
        status.receive_event(event, 0)
    return status


ESTABLISHED = (zmq.Event.CONNECTED, zmq.Event.HANDSHAKE_SUCCEEDED)
CLOSED_IN_HANDSHAKE = (
    zmq.Event.CONNECTED,
    zmq.Event.HANDSHAKE_FAILED_NO_DETAIL,
    zmq.Event.DISCONNECTED,
    zmq.Event.CONNECT_RETRIED,
)


def test_a_connection_that_works_is_not_blamed_for_its_earlier_faults() -> None:
    assert status_after(zmq.Event.CONNECT_RETRIED).fault is ConnectionFault.REFUSED
    assert status_after(zmq.Event.CONNECT_RETRIED, *CLOSED_IN_HANDSHAKE, *ESTABLISHED).fault is None


def test_a_lost_connection_is_named_until_a_message_arrives() -> None:
    status = status_after(*ESTABLISHED, zmq.Event.DISCONNECTED, zmq.Event.CONNECT_RETRIED, *ESTABLISHED)
    assert status.fault is ConnectionFault.LOST
    status.receive_message(is_valid=True)
    status.receive_message(is_valid=False)  # a late reply
    assert status.fault is None


def test_a_connection_attempt_without_a_response_is_a_fault() -> None:
    status = status_after()
    status.record_unfinished_attempt()
    assert status.fault is ConnectionFault.NO_RESPONSE


def test_only_a_handshake_that_keeps_failing_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    status_after(*[zmq.Event.CONNECT_RETRIED] * 10, *CLOSED_IN_HANDSHAKE * 2)
    assert not caplog.messages
    status_after(*CLOSED_IN_HANDSHAKE * 10)
    assert len(caplog.messages) == 1


def test_events_are_matched_to_the_endpoints_of_a_socket() -> None:
    endpoints = ["tcp://10.0.0.1:1", "tcp://10.0.0.2:1", "tcp://[fd00::1]:1", "tcp://server:2"]
    statuses = [EndpointStatus("a client", endpoint) for endpoint in endpoints]
    addresses = ["tcp://10.0.0.1:1", "tcp://[::ffff:10.0.0.2]:1", "tcp://[fd00::1]:1", "tcp://10.0.0.3:2"]
    assert [status_of(statuses, address) for address in addresses] == statuses
    assert status_of(statuses, "tcp://10.0.0.4:1") is None


def test_a_timeout_says_that_the_answer_was_too_long() -> None:
    with zmq.Context() as context, raw_socket(zmq.ROUTER, bind="inproc://server", context=context) as server:
        options = {int(zmq.ROUTING_ID): b"client"}
        with patterns.LazyPirateClient(
            "inproc://server", timeout_s=0.05, tries=1, max_frame_bytes=100, options=options, context=context
        ) as client:
            server.set(zmq.ROUTER_MANDATORY, 1)
            server.poll(0)  # accepts the connection
            server.send_multipart([b"client", bytes(4), b"", bytes(101)])
            with pytest.raises(RequestTimeout, match="was dropped: a frame of 101 bytes exceeds max_frame_bytes=100"):
                client.request(b"x")
            with pytest.raises(RequestTimeout) as later:
                client.request(b"x")
            assert "dropped" not in str(later.value)
