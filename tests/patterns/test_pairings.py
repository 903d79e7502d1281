"""Each request client works with each request server, or fails with the reason."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import zmq
import zmq.asyncio

from tests.patterns.peers import endpoint_of, free_endpoint, on_event_loop
from tests.support.real_meshes import until
from zmesh import patterns
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import HandlerFailed, Refused, RequestTimeout
from zmesh.patterns.freelance import CLIENTS, FreelanceServerMachine

ANYWHERE = "tcp://127.0.0.1:*"
PATIENT = {"timeout_s": 30.0, "tries": 1}


class Servers(AsyncExitStack):
    """Each method starts a server, and returns the endpoint for its clients."""

    def __init__(self):
        super().__init__()
        self.requests = []

    def handle(self, frames, token=None):
        self.requests.append(frames)
        if frames == [b"fail"]:
            raise ValueError("failed")
        return frames[-1].upper()

    def start(self, coroutine):
        self.push_async_callback(cancel_and_wait, [asyncio.create_task(coroutine)])

    async def serve(self, server):
        await self.enter_async_context(server)
        self.start(server.serve(self.handle))
        return server

    def rep_socket(self):
        socket = self.enter_context(zmq.asyncio.Context()).socket(zmq.REP)
        self.callback(socket.close, 0)

        async def answer():
            while True:
                await socket.send(self.handle(await socket.recv_multipart()))

        self.start(answer())
        return socket

    async def rep(self):
        socket = self.rep_socket()
        socket.bind(ANYWHERE)
        return endpoint_of(socket)

    async def proxy(self):
        proxy = await self.enter_async_context(patterns.AsyncRequestProxy(ANYWHERE, ANYWHERE))
        self.rep_socket().connect(proxy.endpoint("servers"))
        return proxy.endpoint("clients")

    async def freelance(self):
        return (await self.serve(patterns.AsyncFreelanceServer(ANYWHERE))).endpoint()

    async def binary_star(self):
        clients, first, second = (free_endpoint() for _ in range(3))
        settings = {"pulse": patterns.Pulse(0.05, 30.0), "peer_options": {zmq.LINGER: 0}}
        primary = await self.serve(patterns.AsyncBinaryStarServer(clients, first, second, is_primary=True, **settings))
        await self.serve(patterns.AsyncBinaryStarServer(ANYWHERE, second, first, is_primary=False, **settings))
        await until(lambda: primary.is_active, "the primary is active")
        return clients

    async def queue(self):
        queue = await self.enter_async_context(patterns.AsyncParanoidPirateQueue(ANYWHERE, ANYWHERE))
        await self.serve(patterns.AsyncParanoidPirateWorker(queue.endpoint("workers")))
        return queue.endpoint("clients")

    async def broker(self):
        broker = await self.enter_async_context(patterns.AsyncMajordomoBroker(ANYWHERE))
        for version in (1, 2):
            await self.serve(patterns.AsyncMajordomoWorker(broker.endpoint(), "upper", version=version))
        return broker.endpoint()

    async def transfer(self):
        server = await self.enter_async_context(patterns.AsyncTransferServer(ANYWHERE))
        self.start(server.serve(lambda name, number: None if number else self.handle([name])))
        return server.endpoint()


REQ_SERVERS = ("rep", "proxy", "freelance", "binary_star", "queue")
# Each client is listed with the servers that it works with.
REQUEST_CLIENTS = {
    "lazy pirate": (patterns.AsyncLazyPirateClient, {}, REQ_SERVERS),
    "unnumbered": (patterns.AsyncLazyPirateClient, {"is_numbered": False}, REQ_SERVERS),
    "shared": (patterns.AsyncSharedClient, {}, REQ_SERVERS),
    "binary star": (patterns.AsyncBinaryStarClient, {}, REQ_SERVERS),
    "freelance": (patterns.AsyncFreelanceClient, {}, ["freelance"]),
    "majordomo 1": (patterns.AsyncMajordomoClient, {}, ["broker"]),
    "majordomo 2": (patterns.AsyncMajordomoClient, {"version": 2}, ["broker"]),
    "titanic": (patterns.AsyncTitanicClient, {}, ["broker"]),
    "transfer": (patterns.AsyncTransferClient, {}, ["transfer"]),
}
# A REP socket silently discards the messages of these clients, because they have no empty delimiter.
IGNORED_BY_REP = ("freelance", "majordomo 2", "transfer")


async def ask(name, endpoint, body=b"hello", **limits):
    kind, settings, _ = REQUEST_CLIENTS[name]
    endpoints = [endpoint, free_endpoint()] if name == "binary star" else endpoint
    async with kind(endpoints, **settings, **PATIENT | limits) as client:
        if name == "transfer":
            return [chunk async for chunk in client.fetch(body)]
        if isinstance(client, patterns.AsyncMajordomoClient):
            return await client.request("upper", body)
        return await client.request(body)


@pytest.mark.parametrize("server", [*REQ_SERVERS, "broker", "transfer"])
@pytest.mark.parametrize("client", REQUEST_CLIENTS)
@on_event_loop
async def test_a_client_gets_its_reply_or_the_reason(client, server):
    async with Servers() as servers:
        endpoint = await getattr(servers, server)()
        _, _, supported = REQUEST_CLIENTS[client]
        is_plain = server in ("rep", "proxy")
        if server in supported:
            assert await ask(client, endpoint) == [b"HELLO"]
            assert servers.requests == [[b"hello"]]
        elif is_plain and client in IGNORED_BY_REP:
            with pytest.raises(RequestTimeout):
                await ask(client, endpoint, timeout_s=0.1)
        else:
            with pytest.raises((HandlerFailed, Refused), match=r"the server .*: use \w+Client"):
                await ask(client, endpoint)
            assert is_plain or not servers.requests


@pytest.mark.parametrize("client", ["lazy pirate", "unnumbered", "shared"])
@on_event_loop
async def test_a_freelance_server_sends_its_errors_to_other_clients_too(client):
    async with Servers() as servers:
        with pytest.raises(HandlerFailed, match="ValueError"):
            await ask(client, await servers.freelance(), b"fail")


@on_event_loop
async def test_a_freelance_client_skips_a_server_of_another_pattern():
    async with Servers() as servers:
        assert await ask("freelance", [await servers.queue(), await servers.freelance()]) == [b"HELLO"]


@pytest.mark.parametrize("address", [[b"C", b"1234"], [b"zmesh1:C", b"zmesh1:12345678"]])
def test_an_empty_first_frame_from_a_freelance_client_reaches_the_handler(address):
    server = FreelanceServerMachine(1)
    server.receive(0.0, CLIENTS, [*address, b"", b"x"])
    assert server.queue.take().body == [b"", b"x"]
