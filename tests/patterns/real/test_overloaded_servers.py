"""The limits, the fairness and the skipping of every server and broker, on real sockets."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, endpoint_of, free_endpoint, on_event_loop, raw_socket
from tests.patterns.test_overload import PATIENT, SKIP
from tests.support.real_meshes import until
from zmesh import patterns
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import ConfigurationError, RequestTimeout
from zmesh.patterns import Limits
from zmesh.patterns.freelance import FreelanceServerMachine
from zmesh.patterns.machine.connections.pattern_socket import PatternSocket
from zmesh.patterns.machine.handler_queue import REFRESH_S
from zmesh.patterns.machine.sockets import SocketConfig
from zmesh.patterns.paranoid_pirate import CLIENTS

ANY_PORT = "tcp://127.0.0.1:*"


def star(kind, **options):
    """The two servers of a Binary Star. The first becomes active."""
    ends = [free_endpoint(), free_endpoint()]
    yield kind(ANY_PORT, *ends, is_primary=True, pulse=PATIENT, **options)
    yield kind(ANY_PORT, *reversed(ends), is_primary=False, pulse=PATIENT)


def own_client(name: str, endpoint: str):
    if name == "Freelance":
        return patterns.AsyncFreelanceClient([endpoint], timeout_s=600.0)
    if name == "Majordomo":
        return patterns.AsyncMajordomoClient(endpoint, version=1, timeout_s=600.0)
    return patterns.AsyncLazyPirateClient(endpoint, timeout_s=600.0)


async def open_server(name: str, enter, options):
    """Open a server that queues seven requests."""
    limits = Limits(waiting=7, waiting_s=600.0)
    if name == "Freelance":
        return await enter(patterns.AsyncFreelanceServer(ANY_PORT, waiting=7, **options))
    if name == "ParanoidPirate":
        return await enter(patterns.AsyncParanoidPirateQueue(ANY_PORT, ANY_PORT, limits=limits, **options))
    if name == "Majordomo":
        return await enter(patterns.AsyncMajordomoBroker(ANY_PORT, limits=limits, **options))
    if name == "RequestProxy":
        return await enter(patterns.AsyncRequestProxy(ANY_PORT, ANY_PORT, waiting=7, waiting_s=600.0, **options))
    primary, _ = [await enter(each) for each in star(patterns.AsyncBinaryStarServer, waiting=7, **options)]
    await until(lambda: primary.is_active, "the primary is active")
    return primary


@pytest.mark.parametrize("name", ["Freelance", "BinaryStar", "ParanoidPirate", "Majordomo", "RequestProxy"])
@pytest.mark.parametrize("is_own_client", [True, False], ids=["own", "bare"])
@on_event_loop
async def test_an_asyncio_server_skips_a_client_that_has_left_and_takes_the_others_in_turn(name, is_own_client, caplog):
    envelope = [b"", b"MDPC01", b"s"] if name == "Majordomo" else [b""]
    handled = []

    def handle(frames, *token):
        handled.append(frames[0])
        return frames

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        server = await open_server(name, enter, {} if is_own_client else {"skip_disconnected": True})
        endpoint = server.endpoint("clients") if name in ("ParanoidPirate", "RequestProxy") else server.endpoint()

        def dropped() -> int:
            return server.statistics().dropped if name == "RequestProxy" else server.dropped()

        async def send(client, body: bytes, count: int, then_dropped: int) -> None:
            for _ in range(count):
                client.send_multipart([*envelope, body])
            await until(lambda: dropped() == then_dropped, "the requests have arrived")

        batch, single = (stack.enter_context(raw_socket(zmq.DEALER, connect=endpoint)) for _ in range(2))
        await send(batch, b"batch", 8, then_dropped=1)
        await send(single, b"single", 1, then_dropped=2)
        if is_own_client:
            async with own_client(name, endpoint) as client:
                arguments = ("s", b"leaving") if name == "Majordomo" else (b"leaving",)
                asking = asyncio.create_task(client.request(*arguments))
                await until(lambda: dropped() == 3, "the request has arrived")
                await cancel_and_wait([asking])
        else:
            with raw_socket(zmq.DEALER, connect=endpoint) as leaving:
                await send(leaving, b"leaving", 1, then_dropped=3)
        await until(lambda: dropped() == 4, "the request is skipped")

        worker = server
        if name == "ParanoidPirate":
            worker = await enter(patterns.AsyncParanoidPirateWorker(server.endpoint()))
        elif name == "Majordomo":
            worker = await enter(patterns.AsyncMajordomoWorker(server.endpoint(), "s"))
        if name == "RequestProxy":
            replier = stack.enter_context(raw_socket(zmq.DEALER, connect=server.endpoint("servers")))
            await until(lambda: not server.statistics().waiting, "the requests are forwarded")
            handled = [replier.recv_multipart()[-1] for _ in range(6)]
        else:
            stack.push_async_callback(cancel_and_wait, [asyncio.create_task(worker.serve(handle))])
            await until(lambda: len(handled) == 6, "the requests are handled")
    assert handled == [b"batch", b"single", *[b"batch"] * 4]
    assert "skipped 1 request(s)" in caplog.text


@pytest.mark.parametrize("name", ["Freelance", "BinaryStar"])
def test_a_blocking_server_chooses_among_the_requests_that_came_during_its_handler(name):
    handled = Counter()

    def handle(frames, *token):
        handled[frames[0]] += 1
        if frames[0] == b"batch":
            if handled[b"batch"] == 1:
                single.send_multipart([b"", b"single"])
            time.sleep(0.01)
        if handled[b"single"]:
            batch.close()
        if server.dropped():
            server.stop()
        return frames

    options = {"skip_disconnected": True}
    with ThreadPoolExecutor(1) as threads, ExitStack() as stack:
        if name == "Freelance":
            server = stack.enter_context(patterns.FreelanceServer(ANY_PORT, **options))
        else:
            server, backup = map(stack.enter_context, star(patterns.BinaryStarServer, **options))
            threads.submit(backup.serve, handle)
            while not server.is_active:
                server.serve(handle, for_s=0.01)
        batch, single = (stack.enter_context(raw_socket(zmq.DEALER, connect=server.endpoint())) for _ in range(2))
        batch.set(zmq.LINGER, PATIENCE_MS)
        for _ in range(900):
            batch.send_multipart([b"", b"batch"])
        while not server.dropped() and handled[b"batch"] < 900:
            server.serve(handle, for_s=0.1)
        assert handled[b"single"] == 1
        assert server.dropped() > 0


@pytest.mark.parametrize("count", [1, 3000])
@pytest.mark.parametrize("routing_id", [None, b"chosen", b"zmesh1:accepts errors"])
def test_a_bare_socket_that_sends_and_closes_gets_all_its_work_done(count, routing_id):
    handled = []

    def handle(frames):
        handled.append(int(frames[-1]))
        if len(handled) == count:
            server.stop()
        return frames

    with patterns.FreelanceServer(ANY_PORT) as server:
        # The end of the context waits until all has been sent.
        with zmq.Context() as context, context.socket(zmq.DEALER) as client:
            if routing_id is not None:
                client.set(zmq.ROUTING_ID, routing_id)
            client.connect(server.endpoint())
            for number in range(count):
                client.send_multipart([b"", b"%d" % number])
        server.serve(handle, for_s=PATIENCE_MS / 1000)
    assert handled == list(range(count))


def test_a_blocking_server_skips_a_client_that_has_given_up_during_its_handler():
    handled = []

    def handle(frames):
        handled.append(frames[0])
        if frames[0] == b"slow":
            with patterns.LazyPirateClient(server.endpoint(), timeout_s=0.5, tries=2) as impatient:
                with pytest.raises(RequestTimeout):
                    impatient.request(b"given up")
                time.sleep(0.5)  # The handler cannot observe when the server's side of the connection closes.
            bare.send_multipart([b"", b"last"])
        else:
            server.stop()
        return frames

    with patterns.FreelanceServer(ANY_PORT) as server, raw_socket(zmq.DEALER, connect=server.endpoint()) as bare:
        bare.send_multipart([b"", b"slow"])
        server.serve(handle, raise_errors=True, for_s=PATIENCE_MS / 1000)
        assert handled == [b"slow", b"last"]
        assert server.dropped() > 0


@pytest.mark.parametrize("kind", ["LazyPirate", "Shared", "Freelance"])
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["times out", "is cancelled"])
@on_event_loop
async def test_a_client_that_stays_open_withdraws_the_request_that_it_has_given_up(kind, is_cancelled, caplog):
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(patterns.AsyncFreelanceServer(ANY_PORT, waiting=2))
        # In a full queue, the count of dropped requests shows each arrival.
        bare = stack.enter_context(raw_socket(zmq.DEALER, connect=server.endpoint()))
        for _ in range(3):
            bare.send_multipart([b"", b"x"])
        await until(server.dropped, "the queue is full")
        endpoint = [server.endpoint()] if kind == "Freelance" else server.endpoint()
        client = getattr(patterns, f"Async{kind}Client")(endpoint, timeout_s=600.0 if is_cancelled else 2.0, tries=1)
        await stack.enter_async_context(client)

        asking = asyncio.create_task(client.request(b"given up"))
        await until(lambda: server.dropped() >= 2, "the request has arrived")
        if is_cancelled:
            await cancel_and_wait([asking])
        else:
            with pytest.raises(RequestTimeout):
                await asking
        await until(lambda: "skipped 1 request(s)" in caplog.text, "the request is skipped")

        stack.push_async_callback(cancel_and_wait, [asyncio.create_task(server.serve(list))])
        assert await client.request(b"next") == [b"next"]


def test_a_bare_server_gets_the_requests_that_a_shared_client_has_submitted_before_closing():
    with raw_socket(zmq.ROUTER, bind=ANY_PORT) as server:
        with patterns.SharedClient(endpoint_of(server)) as client:
            for number in range(10):
                client.submit(b"%d" % number)
        assert [int(server.recv_multipart()[-1]) for _ in range(10)] == list(range(10))


@on_event_loop
async def test_a_burst_beyond_the_limit_is_counted_and_names_the_option(caplog):
    async with patterns.AsyncFreelanceServer(ANY_PORT, waiting=3) as server:
        with raw_socket(zmq.DEALER, connect=server.endpoint()) as client:
            for _ in range(5):
                client.send_multipart([b"", b"x"])
            await until(lambda: server.dropped() == 2 and "raise waiting=" in caplog.text, "the loss is reported")


@on_event_loop
async def test_a_handler_that_never_awaits_delays_neither_other_clients_nor_the_event_loop():
    handled = []
    loop_has_run = asyncio.Event()

    def handle(frames):
        handled.append(frames[0])
        time.sleep(REFRESH_S)
        if len(handled) == 2:
            single.send_multipart([b"", b"single"])
            asyncio.get_running_loop().call_soon(loop_has_run.set)
        if not loop_has_run.is_set() and len(handled) < 5000:
            batch.send_multipart([b"", b"batch"])
        return frames

    with zmq.Context() as context, ExitStack() as stack:
        async with patterns.AsyncFreelanceServer("inproc://server", context=context) as server:
            batch, single = (
                stack.enter_context(raw_socket(zmq.DEALER, connect="inproc://server", context=context))
                for _ in range(2)
            )
            for _ in range(50):
                batch.send_multipart([b"", b"batch"])
            serving = asyncio.create_task(server.serve(handle))
            await until(lambda: b"single" in handled, "the single request is handled")
            await cancel_and_wait([serving])
    assert handled.index(b"single") <= 3
    assert len(handled) < 5000


@on_event_loop
async def test_a_departure_is_not_reported_before_the_requests_in_the_backlog():
    machine = FreelanceServerMachine(10, SKIP)
    socket = PatternSocket(CLIENTS, SocketConfig(zmq.ROUTER, bind=ANY_PORT, reports_departures=True), machine, "test")

    def is_unroutable() -> bool:
        socket.drain()
        try:
            socket.send([b"C", b"probe"])
        except zmq.ZMQError as error:
            return error.errno == zmq.EHOSTUNREACH
        return False

    with zmq.Context() as context, ExitStack() as stack:
        socket.open(context)
        stack.callback(socket.close, 0)
        with raw_socket(zmq.DEALER) as client:
            client.set(zmq.ROUTING_ID, b"C")
            client.connect(endpoint_of(socket.socket))
            client.send_multipart([b"", b"x"])
            await until(socket.drain, "the request is in the backlog")
        await until(is_unroutable, "the connection has closed")
        socket.report_departures()
        machine.receive(0.0, CLIENTS, socket.receive(zmq.NOBLOCK))
        socket.report_departures()
    assert machine.queue.take() is None


@on_event_loop
async def test_a_server_that_is_opened_again_has_forgotten_its_queue():
    server = patterns.AsyncFreelanceServer(ANY_PORT, waiting=2)
    async with server:
        with raw_socket(zmq.DEALER, connect=server.endpoint()) as client:
            for _ in range(3):
                client.send_multipart([b"", b"old"])
            await until(server.dropped, "the queue is full")
    async with server, patterns.AsyncLazyPirateClient(server.endpoint(), timeout_s=60.0) as client:
        handled = []
        serving = asyncio.create_task(server.serve(lambda frames: handled.extend(frames) or frames))
        assert await client.request(b"new") == handled == [b"new"]
        await cancel_and_wait([serving])


@pytest.mark.parametrize("option", ["fair_queuing", "skip_disconnected"])
def test_an_option_must_be_a_boolean(option):
    with pytest.raises(ConfigurationError, match=f"{option}='yes' must be True or False"):
        patterns.MajordomoBroker(ANY_PORT, **{option: "yes"})
