"""The handshake of the private sockets of Windows. It needs only TCP, so it runs on every system."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from tests.base.system.running import on_asyncio
from zmesh.base.system import raise_file_limit
from zmesh.base.system.windows.loopback import (
    HOST,
    MAX_HANDSHAKES,
    NONCE_BYTES,
    PROOF_BYTES,
    LoopbackClient,
    LoopbackListener,
)


class Server:
    def __init__(self, stack):
        self.stack = stack
        self.listener = stack.enter_context(LoopbackListener(socket.create_server((HOST, 0))))
        _, self.port = self.listener.getsockname()

    def client(self, secret):
        client = self.stack.enter_context(LoopbackClient())
        client.dial(self.port, secret)
        client.setblocking(False)
        return client

    def plain_client(self):
        client = self.stack.enter_context(socket.create_connection((HOST, self.port)))
        client.setblocking(False)
        return client

    def accept(self):
        connection, _ = self.listener.accept()
        connection.setblocking(False)
        return self.stack.enter_context(connection)

    def authenticate(self, connection):
        return asyncio.create_task(self.listener.authenticate(connection))


@pytest.fixture
def server():
    with ExitStack() as stack:
        yield Server(stack)


async def receive(connection):
    return await asyncio.get_running_loop().sock_recv(connection, 1024)


@on_asyncio
async def test_data_passes_both_ways_after_the_handshake(server):
    client = server.client(server.listener.secret)
    client.sendall(b"hello")
    with pytest.raises(BlockingIOError):  # A busy listener does not block the client.
        client.recv(1)
    reply = asyncio.create_task(receive(client))
    connection = server.accept()
    await server.authenticate(connection)
    assert await receive(connection) == b"hello"
    connection.sendall(b"welcome")
    assert await reply == b"welcome"


@on_asyncio
async def test_client_tells_nothing_to_a_listener_without_the_secret(server):
    client = server.client(b"the secret of a node that has died")
    client.sendall(b"a join string")
    client.send(b"a request")
    connection = server.accept()
    assert len(await receive(connection)) == NONCE_BYTES
    connection.sendall(bytes(NONCE_BYTES + PROOF_BYTES) + b"welcome")
    with pytest.raises(PermissionError):
        await receive(client)
    with pytest.raises(PermissionError):
        client.recv_into(bytearray(8))
    client.shutdown(socket.SHUT_WR)
    assert await receive(connection) == b""


@on_asyncio
async def test_listener_refuses_its_own_proof(server):
    client = server.plain_client()
    connection = server.accept()
    handshake = server.authenticate(connection)
    client.sendall(bytes(NONCE_BYTES))
    answer = await receive(client)
    client.sendall(answer[NONCE_BYTES:])
    with pytest.raises(PermissionError):
        await handshake
    assert connection.fileno() < 0


@on_asyncio
async def test_listener_refuses_the_handshake_of_an_earlier_connection(server):
    # The test forwards a real handshake, so that it can record the client's part.
    reply = asyncio.create_task(receive(server.client(server.listener.secret)))
    client_side = server.accept()
    listener_side = server.plain_client()
    handshake = server.authenticate(server.accept())
    nonce = await receive(client_side)
    listener_side.sendall(nonce)
    client_side.sendall(await receive(listener_side) + b"welcome")
    proof = await receive(client_side)
    listener_side.sendall(proof)
    await asyncio.gather(handshake, reply)

    server.plain_client().sendall(nonce + proof)
    with pytest.raises(PermissionError):
        await server.authenticate(server.accept())


@on_asyncio
async def test_silent_connections_are_limited_and_end_with_the_listener(server):
    raise_file_limit()
    handshakes = []
    for _ in range(MAX_HANDSHAKES + 1):
        server.plain_client()
        handshakes.append(server.authenticate(server.accept()))
    done, _ = await asyncio.wait(handshakes, return_when=asyncio.FIRST_COMPLETED)
    assert done == {handshakes[0]}
    server.listener.close()
    errors = await asyncio.gather(*handshakes, return_exceptions=True)
    assert set(map(type, errors)) == {TimeoutError}
