"""The node's side of the clients' socket, with clients that misbehave."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import socket
import stat
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

import zmesh
from tests.client.test_attached import stalled
from tests.client.test_client import count, share
from tests.support.real_meshes import PATIENCE_S, config, run
from zmesh.base.system import PeerProcess, raise_file_limit, socket_path
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.node.clients import messages, server
from zmesh.node.clients.messages import ClientHello, FrameReader, NodeReply, Op, ReplyKind, Request, frame

HELLO = frame(ClientHello(PROTOCOL_VERSION, 30.0, 1024))
POLICY = b'[everyone]\nmay.ask = ["share"]\nmay.offer = ["share", "count"]\nmay.administer = true\n'
MIB = 1024 * 1024


@pytest.fixture
def worker(make_worker):
    worker = make_worker()
    worker.serve(share, count)
    return worker


def path_of(worker) -> Path:
    return worker.home / "default/nodes/worker/clients"


def dial(worker, data: bytes) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(PATIENCE_S)
    with socket_path(path_of(worker)) as name:
        connection.connect(name)
    with contextlib.suppress(ConnectionError):
        connection.sendall(data)
    return connection


def replies(connection: socket.socket) -> Iterator[NodeReply]:
    """All but heartbeats, until the node closes the connection."""
    frames = FrameReader(msgspec.msgpack.Decoder(NodeReply), 2**32)
    with contextlib.suppress(ConnectionError):
        while data := connection.recv(MIB):
            yield from (reply for reply in frames.feed(data) if reply.kind is not ReplyKind.HEARTBEAT)


def call(request_id: int, function: str = "share", op: Op = Op.CALL, **arguments: object) -> bytes:
    return frame(Request(op, function, zmesh.pack(arguments), id=request_id))


BAD_INPUT = {
    "text": b"GET / HTTP/1.1\r\n\r\n",
    "no hello": call(1, whole=2),
    "two hellos": HELLO + HELLO,
    "empty frame": HELLO + bytes(4),
    "huge frame": HELLO + b"\xff\xff\xff\xff",
    "deep nesting": HELLO + (50_000).to_bytes(4) + b"\x81\xa1x" + b"\x91" * 49_997,
    "unknown operation": HELLO + frame({"type": "request", "op": "shell", "id": 1}),
    "repeated id": HELLO + call(1, whole=2) + call(1, whole=2),
}


def test_bad_input_closes_only_its_own_connection(worker):
    with zmesh.connect(config(worker.home, None)) as mesh:
        stream = mesh.remote(count, ahead=1)(100)
        for number, (what, data) in enumerate(BAD_INPUT.items()):
            with dial(worker, data) as connection:
                assert {reply.kind for reply in replies(connection)} <= {ReplyKind.WELCOME, ReplyKind.REFUSED}, what
            assert next(stream) == number


@pytest.mark.parametrize(
    ("version", "text"),
    [
        (
            3,
            "this client runs zmesh 0.11 or earlier, but the node 'worker' .* runs 0.12.*To upgrade this client",
        ),
        (99, "this client runs zmesh 0.99, .*To upgrade the node 'worker'"),
    ],
)
def test_each_request_of_a_client_of_another_version_fails_with_both_versions(worker, version, text):
    unknown_operation = frame({"type": "request", "op": "teleport", "id": 2})
    with dial(worker, frame(ClientHello(version, 30.0, 1024)) + call(1, whole=2) + unknown_operation) as connection:
        welcome, *failures = itertools.islice(replies(connection), 3)
    assert (welcome.kind, welcome.id) == (ReplyKind.WELCOME, PROTOCOL_VERSION)
    assert [(failure.kind, failure.id) for failure in failures] == [(ReplyKind.FAILURE, 1), (ReplyKind.FAILURE, 2)]
    with pytest.raises(zmesh.ConfigurationError, match=text):
        raise messages.decode(failures[0].data, type=messages.Failure).to_error()


def test_a_client_refuses_a_node_of_a_later_version_and_starts_no_node_of_its_own(worker, monkeypatch):
    monkeypatch.setattr(server, "PROTOCOL_VERSION", 99)
    text = "the node 'worker' on this machine runs zmesh 0.99, but this client runs 0.12.*To upgrade this client"
    with zmesh.connect(config(worker.home, None)) as mesh, pytest.raises(zmesh.ConfigurationError, match=text):
        mesh.remote(share)(2)
    assert worker.members() == ["worker"]


def test_the_socket_is_for_the_nodes_user_alone(worker, monkeypatch):
    assert stat.S_IMODE(path_of(worker).stat().st_mode) == 0o600
    monkeypatch.setattr(PeerProcess, "of", lambda _: PeerProcess(1, os.geteuid() + 1))  # a test has only one user
    with dial(worker, HELLO + call(1, whole=2)) as connection:
        assert list(replies(connection)) == []


def test_a_stream_waits_for_a_client_that_gives_credit_without_reading(worker):
    made = []

    async def blocks() -> AsyncIterator[bytes]:
        for number in itertools.count():
            made.append(number)
            yield bytes(MIB)

    worker.serve(blocks)
    with (
        dial(worker, HELLO + call(1, "blocks", Op.STREAM)) as connection,
        zmesh.connect(config(worker.home, None)) as mesh,
    ):
        worker.until(lambda: made, "the stream has begun")
        for _ in range(100):
            connection.sendall(frame(messages.ClientCredit(1, 1000, 1000 * MIB)))
            assert mesh.remote(share)(2) == 1
        assert len(made) < 10
        assert len(list(itertools.islice(replies(connection), 20))) == 20


def test_a_client_that_lets_results_pile_up_is_disconnected(worker, caplog):
    async def block() -> bytes:
        return bytes(MIB)

    worker.serve(block)
    with dial(worker, HELLO + b"".join(call(number, "block") for number in range(1, 101))) as connection:
        worker.until(lambda: "a client that has not read" in caplog.text, "the node gives up")
        assert len(list(replies(connection))) < 5


def test_a_client_that_reads_gets_a_burst_of_large_results_up_to_a_limit(worker, monkeypatch, caplog):
    async def block(number: int) -> bytes:
        return bytes(MIB)

    async def gather() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            results = await asyncio.gather(*map(mesh.remote(block, timeout_s=PATIENCE_S), range(100)))
        assert sum(map(len, results)) == 100 * MIB

    monkeypatch.setattr(server, "STALLED_HEARTBEATS", 1000)  # a loaded machine may stall this client
    worker.serve(block)
    run(gather())
    monkeypatch.setattr(server, "MAX_BURST_BYTES", server.MAX_BURST_BYTES // 512 * 70)
    with dial(worker, HELLO + b"".join(call(each, "block", number=each) for each in range(1, 11))) as connection:
        assert len(list(itertools.islice(replies(connection), 11))) == 11  # what it has read no longer counts
        connection.sendall(b"".join(call(each, "block", number=each) for each in range(11, 111)))
        worker.until(lambda: "has not read 70 results" in caplog.text, "the node gives up")


def test_500_clients_that_start_while_the_node_is_busy_are_all_served(worker):
    raise_file_limit()
    with contextlib.ExitStack() as stack:
        with stalled(worker):
            clients = [stack.enter_context(dial(worker, HELLO + call(1, whole=2 * each))) for each in range(500)]
        results = [zmesh.unpack(list(itertools.islice(replies(client), 2))[1].data) for client in clients]
    assert results == list(range(500))


def test_a_node_keeps_file_descriptors_for_itself(worker, monkeypatch, caplog):
    monkeypatch.setattr(server, "file_limit", lambda: 256 + 300)  # lowering the real limit would affect this test too
    raise_file_limit()
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            assert next(replies(stack.enter_context(dial(worker, HELLO)))).kind is ReplyKind.WELCOME
        with zmesh.connect(config(worker.home, None)) as mesh:
            assert mesh.remote(share)(2) == 1
            assert repr(mesh) == "<BlockingClient, joined>"
    assert "300 clients are connected" in caplog.text


@pytest.mark.slow
def test_a_connection_has_at_most_16384_open_requests(make_worker, caplog):
    async def hang() -> None:
        await asyncio.Event().wait()

    worker = make_worker()
    worker.serve(hang)
    with dial(worker, HELLO + b"".join(call(number, "hang") for number in range(1, 16_386))) as connection:
        assert len(list(replies(connection))) <= 1
    assert "the limit of 16,384 open requests" in caplog.text


def test_the_policy_holds_for_the_functions_of_the_node_itself(worker):
    hidden = worker.network.registry.agents(capability="count")[0].agent_id
    with zmesh.connect(config(worker.home, None)) as mesh:
        assert list(mesh.remote(count, to=hidden)(1)) == [0]
        worker.do(worker.network.apply_policy(POLICY))
        assert mesh.remote(share)(2) == 1
        assert [info.name for info in mesh.functions()] == ["share"]
        assert isinstance(mesh.remote(count).all(1)["worker"], zmesh.Refused)
        for refused in (mesh.remote(count)(1), mesh.remote(count, to=hidden)(1)):
            with pytest.raises(zmesh.Refused):
                next(refused)
    assert worker.members() == ["worker"]


def test_the_messages_are_those_of_the_specification():
    vectors = json.loads((Path(__file__).parents[2] / "docs/spec/vectors/17-clients.json").read_text())
    kinds = {"client": ClientHello | Request | messages.ClientCredit | messages.Cancel, "node": NodeReply}
    for vector in vectors:
        (message,) = FrameReader(msgspec.msgpack.Decoder(kinds[vector["from"]]), MIB).feed(bytes.fromhex(vector["hex"]))
        assert json.loads(msgspec.json.encode(message)) == vector["message"]
        assert frame(message).hex() == vector["hex"]
