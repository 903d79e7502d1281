"""A handler learns which authenticated client has called it."""

from __future__ import annotations

import asyncio

import pytest
import zmq

from tests.patterns.peers import free_endpoint, on_event_loop
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.patterns import Certificate, Pulse, UsageError
from zmesh.patterns.machine.sockets import SocketConfig

OWN = Certificate.generate()
CLIENTS = {"ann": Certificate.generate(), "bob": Certificate.generate()}


async def protected(stage):
    context = stage.stack.enter_context(zmq.Context())
    await stage.open("IronhouseDoor", context, {each.public: name for name, each in CLIENTS.items()})
    return {"options": OWN.ironhouse_options(), "context": context}


async def ask_as(stage, name, kind, endpoint):
    options = {**CLIENTS[name].client_options(OWN.public), zmq.LINGER: 0}
    client = await stage.open(kind, endpoint, timeout_s=PATIENCE_S, options=options)
    if kind == "TransferClient":
        return await stage.collect(client.fetch(b"who"))
    return await stage.call(client.request, b"who")


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
@pytest.mark.parametrize("pattern", ["Freelance", "Transfer"])
@on_event_loop
async def test_a_handler_learns_its_callers_name(pattern, is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        server = await stage.open(f"{pattern}Server", ANYWHERE, **await protected(stage))
        stage.serve(server, lambda _, chunk=0: None if chunk else server.caller().encode())
        for name in CLIENTS:
            assert await ask_as(stage, name, f"{pattern}Client", server.endpoint()) == [name.encode()]
        with pytest.raises(UsageError, match="only inside the handler"):
            server.caller()


@on_event_loop
async def test_the_handler_of_a_binary_star_learns_its_callers_name(tmp_path):
    clients, first, second = (free_endpoint() for _ in range(3))
    async with staged(True, tmp_path) as stage:
        peer_options = {**CLIENTS["bob"].client_options(OWN.public), zmq.LINGER: 0}
        settings = await protected(stage) | {"peer_options": peer_options, "pulse": Pulse(0.05, PATIENCE_S)}
        server = await stage.open("BinaryStarServer", clients, first, second, is_primary=True, **settings)
        await stage.open("BinaryStarServer", ANYWHERE, second, first, is_primary=False, **settings)
        stage.serve(server, lambda *_: server.caller().encode())
        await until(lambda: server.is_active, "the primary is active")
        assert await ask_as(stage, "ann", "LazyPirateClient", clients) == [b"ann"]


@on_event_loop
async def test_concurrent_handlers_each_have_their_own_caller(tmp_path):
    both = asyncio.Barrier(2)

    async def handle(request):
        await both.wait()
        return server.caller().encode()

    async with staged(True, tmp_path) as stage:
        server = await stage.open("FreelanceServer", ANYWHERE, **await protected(stage))
        stage.serve(server, handle)
        replies = asyncio.gather(*(ask_as(stage, name, "LazyPirateClient", server.endpoint()) for name in CLIENTS))
        assert await replies == [[b"ann"], [b"bob"]]


@on_event_loop
async def test_without_a_door_a_caller_has_no_name(tmp_path):
    async with staged(True, tmp_path) as stage:
        server = await stage.open("FreelanceServer", ANYWHERE, options=OWN.stonehouse_options())
        stage.serve(server, lambda _: repr(server.caller()).encode())
        assert await ask_as(stage, "ann", "LazyPirateClient", server.endpoint()) == [b"None"]


@on_event_loop
async def test_both_sides_name_a_forgotten_context(tmp_path, caplog):
    async with staged(True, tmp_path) as stage:
        await protected(stage)
        server = await stage.open("FreelanceServer", ANYWHERE, options=OWN.ironhouse_options())
        assert "pass the context of the IronhouseDoor as context=" in caplog.text
        options = {**CLIENTS["ann"].client_options(OWN.public), zmq.LINGER: 0, zmq.HANDSHAKE_IVL: 50}
        await stage.open("LazyPirateClient", server.endpoint(), options=options)
        await until(lambda: "needs its door's context=" in caplog.text, "the client logs the cause")


@pytest.mark.parametrize("symptom", ["the peer closed the connection", "the handshake timed out"])
@on_event_loop
async def test_a_client_names_the_door_however_the_handshake_ends(tmp_path, caplog, symptom):
    with (
        zmq.Context() as context,
        context.socket(zmq.ROUTER) as silent_door,
        SocketConfig(zmq.ROUTER, options=OWN.ironhouse_options()).open(context) as server,
    ):
        if "timed out" in symptom:
            silent_door.bind("inproc://zeromq.zap.01")
        server.bind(ANYWHERE)
        async with staged(True, tmp_path) as stage:
            options = {**CLIENTS["ann"].client_options(OWN.public), zmq.LINGER: 0, zmq.HANDSHAKE_IVL: 200}
            await stage.open("LazyPirateClient", server.last_endpoint.decode(), options=options)
            await until(lambda: symptom in caplog.text, "the client logs the symptom")
    assert "needs its door's context=" in next(line for line in caplog.messages if symptom in line)


def test_a_client_gives_up_a_stalled_handshake_before_an_ironhouse_server_does():
    with (
        zmq.Context() as context,
        SocketConfig(zmq.ROUTER, options=OWN.ironhouse_options()).open(context) as server,
        SocketConfig(zmq.DEALER, options=OWN.client_options(OWN.public)).open(context) as client,
    ):
        assert client.get(zmq.HANDSHAKE_IVL) < server.get(zmq.HANDSHAKE_IVL)
