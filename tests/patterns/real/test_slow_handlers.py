"""Handlers that outlast the timeouts of heartbeats and attempts, in real time."""

import asyncio
import threading
import time
from contextlib import AsyncExitStack

import pytest
import zmq

from tests.patterns.peers import free_endpoint
from tests.support.real_meshes import in_loop
from zmesh import patterns
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import RequestTimeout
from zmesh.patterns import FreelanceClient, FreelanceServer, Pulse

ANY_PORT = "tcp://127.0.0.1:*"


@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:*", "inproc://server"])
def test_a_slow_freelance_handler_runs_once_and_is_answered(endpoint):
    runs = []

    def handle(frames):
        runs.append(frames)
        time.sleep(0.6)
        return b"done"

    with zmq.Context() as context, FreelanceServer(endpoint, context=context) as server:
        serving = threading.Thread(target=server.serve, args=[handle])
        serving.start()
        try:
            with FreelanceClient(
                server.endpoint(), timeout_s=20.0, tries=1, pulse=Pulse(0.05, 0.2), context=context
            ) as client:
                assert [client.request(body) for body in (b"1", b"2")] == [[b"done"]] * 2
        finally:
            server.stop()
            serving.join()
    assert runs == [[b"1"], [b"2"]]


# This is longer than a client's first timeout, which is 2.5 s, and than two attempts of a Binary Star client.
HANDLER_S = 3.0


async def served(stack, server, handle):
    await stack.enter_async_context(server)
    serving = asyncio.create_task(server.serve(handle))
    stack.push_async_callback(cancel_and_wait, [serving])
    return server


async def ask(stack, kind, endpoint, *request):
    """Make one request with default arguments. A blocking client gets a thread."""
    if kind.__name__.startswith("Async"):
        client = await stack.enter_async_context(kind(endpoint))
        return await client.request(*request)
    return await asyncio.to_thread(stack.enter_context(kind(endpoint)).request, *request)


@in_loop
async def test_every_client_gets_the_reply_of_a_slow_handler_after_one_run():
    runs = []

    async def handle(frames, token=0):
        runs.append(frames[0])
        await asyncio.sleep(HANDLER_S)
        return frames

    async def through_server(stack, kind):
        server = await served(stack, patterns.AsyncFreelanceServer(ANY_PORT), handle)
        return await ask(stack, kind, server.endpoint(), kind.__name__.encode())

    async def through_broker(stack, kind):
        broker = await stack.enter_async_context(patterns.AsyncMajordomoBroker(ANY_PORT))
        await served(stack, patterns.AsyncMajordomoWorker(broker.endpoint(), "slow"), handle)
        return await ask(stack, kind, broker.endpoint(), "slow", kind.__name__.encode())

    async def through_pair(stack, kind):
        one, two = free_endpoint(), free_endpoint()
        pair = [
            await served(stack, patterns.AsyncBinaryStarServer(ANY_PORT, own, peer, is_primary=own == one), handle)
            for own, peer in ((one, two), (two, one))
        ]
        return await ask(stack, kind, [server.endpoint() for server in pair], kind.__name__.encode())

    routes = {
        "LazyPirateClient": through_server,
        "SharedClient": through_server,
        "FreelanceClient": through_server,
        "MajordomoClient": through_broker,
        "BinaryStarClient": through_pair,
    }
    routes |= {f"Async{name}": route for name, route in routes.items()}
    async with AsyncExitStack() as stack:
        replies = await asyncio.gather(*(route(stack, getattr(patterns, name)) for name, route in routes.items()))
    assert replies == [[name.encode()] for name in routes]
    assert sorted(runs) == sorted(name.encode() for name in routes)


@in_loop
async def test_a_server_that_restarts_during_a_request_gets_it_again_long_before_30_s():
    async def survive_restart(stack, kind):
        has_begun = asyncio.Event()

        async def hang(frames):
            has_begun.set()
            await asyncio.Event().wait()

        endpoint = free_endpoint()
        async with AsyncExitStack() as first_life:
            await served(first_life, patterns.AsyncFreelanceServer(endpoint), hang)
            asking = asyncio.create_task(ask(stack, kind, endpoint, b"x"))
            await has_begun.wait()
        await served(stack, patterns.AsyncFreelanceServer(endpoint), lambda frames: frames)
        return await asking

    kinds = [patterns.LazyPirateClient, patterns.AsyncLazyPirateClient, patterns.SharedClient, FreelanceClient]
    async with AsyncExitStack() as stack, asyncio.timeout(20.0):
        assert await asyncio.gather(*(survive_restart(stack, kind) for kind in kinds)) == [[b"x"]] * len(kinds)


@in_loop
async def test_a_short_wait_for_an_absent_titanic_server_does_not_last_30_s():
    async with (
        patterns.AsyncMajordomoBroker(ANY_PORT) as broker,
        patterns.AsyncTitanicClient(broker.endpoint(), tries=1) as client,
        asyncio.timeout(20.0),
    ):
        with patterns.TitanicClient(broker.endpoint(), tries=1) as blocking_client:
            waits = [client.wait("0" * 32, 0.1), asyncio.to_thread(blocking_client.wait, "0" * 32, 0.1)]
            errors = await asyncio.gather(*waits, return_exceptions=True)
    assert [type(error) for error in errors] == [RequestTimeout] * 2
