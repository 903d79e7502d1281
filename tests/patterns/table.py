"""The table of all patterns. Each row starts its pattern on real sockets, in the blocking or the asyncio form.

``test_properties.py`` checks every property on every row. A row that lacks a property says why.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import zmq
import zmq.asyncio

import zmesh.patterns
from tests.patterns.peers import free_endpoint, free_endpoint_of_four
from tests.support.real_meshes import until
from zmesh.patterns import Certificate, Published

ANYWHERE = "tcp://127.0.0.1:*"
PATIENCE_S = 30.0
PATIENT = {"timeout_s": PATIENCE_S, "tries": 1, "options": {zmq.LINGER: 0}}  # each handler runs once
CALM = zmesh.patterns.Pulse(1.0, PATIENCE_S)  # nobody is taken for dead on a busy machine
REPUBLISH_S = 0.05

Exchange = Callable[[Any], Awaitable[Any]]  # sends a frame or a value through the pattern, and returns what arrives


def echo(request: Any) -> Any:
    return request


@dataclass
class Stage:
    """Runs the objects of a pattern in one form. A blocking object gets a thread for each call."""

    is_async: bool
    directory: Path
    stack: AsyncExitStack
    threads: ThreadPoolExecutor
    handle: Callable[[Any], Any] = echo  # what the pattern's server does with a request
    raise_errors: bool = False
    is_polled: bool = False  # whether the event loop drives blocking servers through ``fileno``, without threads
    codec: object = None  # for the two ends
    endpoint: str = ANYWHERE  # where the pattern's main listener binds
    client_settings: Mapping[str, Any] = field(default_factory=dict)  # override those of clients and subscribers
    serving: list[asyncio.Future[Any]] = field(default_factory=list)  # the calls of ``serve``
    used: set[str] = field(default_factory=set)  # the names of the classes that were opened, without ``Async``

    async def open(self, name: str, *arguments: Any, **settings: Any) -> Any:
        """An open object of the class with this name, or of its asyncio form. A service is running."""
        cls = self.find(name)
        if "pulse" in inspect.signature(cls).parameters:
            settings.setdefault("pulse", CALM)
        if name.endswith(("Client", "Subscriber", "HubPeer")):
            settings |= self.client_settings
        made = cls(*arguments, **settings)
        if self.is_async:
            return await self.stack.enter_async_context(made)
        self.stack.enter_context(made)
        if hasattr(made, "run"):
            self._start(made, made.run)
        return made

    def find(self, name: str) -> Any:
        self.used.add(name)
        return getattr(zmesh.patterns, f"Async{name}" if self.is_async else name)

    def serve(self, server: Any, handle: Callable[..., Any] | None = None) -> None:
        serve = partial(server.serve, handle or self.handle, raise_errors=self.raise_errors)
        self.serving.append(self._start(server, serve))

    async def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        if not self.is_async:
            return await asyncio.wrap_future(self.threads.submit(method, *arguments))
        result = method(*arguments)
        return await result if inspect.isawaitable(result) else result

    async def collect(self, items: Any) -> list[Any]:
        """All that a generator yields."""
        return [item async for item in items] if self.is_async else list(await self.call(list, items))

    def socket(self, kind: int) -> zmq.asyncio.Socket:
        """A plain socket."""
        context = self.stack.enter_context(zmq.asyncio.Context())
        socket = self.stack.enter_context(context.socket(kind))
        socket.set(zmq.LINGER, 0)
        return socket

    def background(self, work: Awaitable[Any], stop: Callable[[], object] | None = None) -> asyncio.Future[Any]:
        """Run this until the stage closes."""
        running = asyncio.ensure_future(work)

        async def end() -> None:
            (stop or running.cancel)()
            await asyncio.gather(running, return_exceptions=True)

        self.stack.push_async_callback(end)
        return running

    def _start(self, owner: Any, method: Callable[..., Any]) -> asyncio.Future[Any]:
        if self.is_polled:
            return self.background(_call_when_readable(owner, partial(method, for_s=0)))
        return self.background(self.call(method), None if self.is_async else owner.stop)


async def _call_when_readable(owner: Any, callback: Callable[[], Any]) -> None:
    loop = asyncio.get_running_loop()
    loop.add_reader(owner, callback)
    try:
        await loop.create_future()
    finally:
        loop.remove_reader(owner)


@asynccontextmanager
async def staged(is_async: bool, directory: Path, **settings: Any) -> AsyncIterator[Stage]:
    with ThreadPoolExecutor(16) as threads:
        async with AsyncExitStack() as stack, asyncio.timeout(2 * PATIENCE_S):
            yield Stage(is_async, directory, stack, threads, **settings)


# -- requests ----------------------------------------------------------------------------------------------------------


async def _worker_pool(stage: Stage) -> str:
    queue = await stage.open("ParanoidPirateQueue", stage.endpoint, ANYWHERE)
    stage.serve(await stage.open("ParanoidPirateWorker", queue.endpoint("workers"), codec=stage.codec))
    return str(queue.endpoint("clients"))


async def lazy_pirate(stage: Stage) -> Exchange:
    client = await stage.open("LazyPirateClient", await _worker_pool(stage), codec=stage.codec, **PATIENT)
    return partial(stage.call, client.request)


async def paranoid_pirate(stage: Stage) -> Exchange:
    pool = await _worker_pool(stage)
    client = await stage.open("LazyPirateClient", pool, is_numbered=False, codec=stage.codec, **PATIENT)
    return partial(stage.call, client.request)


async def shared_client(stage: Stage) -> Exchange:
    client = await stage.open("SharedClient", await _worker_pool(stage), codec=stage.codec, **PATIENT)
    return partial(stage.call, client.request)


async def _broker(stage: Stage, version: int) -> str:
    broker = await stage.open("MajordomoBroker", stage.endpoint)
    stage.serve(await stage.open("MajordomoWorker", broker.endpoint(), "echo", version=version, codec=stage.codec))
    return str(broker.endpoint())


async def majordomo(stage: Stage) -> Exchange:
    client = await stage.open("MajordomoClient", await _broker(stage, 2), version=2, codec=stage.codec, **PATIENT)
    return partial(stage.call, client.request, "echo")


async def titanic(stage: Stage) -> Exchange:
    broker = await _broker(stage, 1)
    await stage.open("TitanicServer", broker, stage.directory / "titanic.db", retry_s=0.05)
    client = await stage.open("TitanicClient", broker, codec=stage.codec, **PATIENT)

    async def exchange(sent: Any) -> Any:
        return await stage.call(client.wait, await stage.call(client.submit, "echo", sent), PATIENCE_S)

    return exchange


async def freelance(stage: Stage) -> Exchange:
    server = await stage.open("FreelanceServer", stage.endpoint, codec=stage.codec)
    stage.serve(server)
    client = await stage.open("FreelanceClient", server.endpoint(), codec=stage.codec, **PATIENT)
    return partial(stage.call, client.request)


async def ironhouse(stage: Stage) -> Exchange:
    own = Certificate.generate()
    ann = Certificate.generate()
    context = stage.stack.enter_context(zmq.Context())
    await stage.open("IronhouseDoor", context, {ann.public: "ann"})
    options = own.ironhouse_options()
    server = await stage.open("FreelanceServer", stage.endpoint, codec=stage.codec, options=options, context=context)
    stage.serve(server)
    settings = {**PATIENT, "codec": stage.codec, "options": ann.client_options(own.public)}
    return partial(stage.call, (await stage.open("FreelanceClient", server.endpoint(), **settings)).request)


async def binary_star(stage: Stage) -> Exchange:
    clients = [free_endpoint() if stage.endpoint == ANYWHERE else stage.endpoint, free_endpoint()]
    status = [free_endpoint(), free_endpoint()]
    servers = []
    for own in (0, 1):
        settings = {"is_primary": own == 0, "pulse": zmesh.patterns.Pulse(0.05, PATIENCE_S), "codec": stage.codec}
        endpoints = (clients[own], status[own], status[1 - own])
        servers.append(await stage.open("BinaryStarServer", *endpoints, peer_options={zmq.LINGER: 0}, **settings))
        stage.serve(servers[-1], lambda request, token: stage.handle(request))
    await until(lambda: servers[0].is_active, "the primary is active")
    return partial(stage.call, (await stage.open("BinaryStarClient", clients, codec=stage.codec, **PATIENT)).request)


async def pipeline(stage: Stage) -> Exchange:
    tasks = await stage.open("Pipeline", stage.endpoint, codec=stage.codec)
    stage.serve(await stage.open("ParanoidPirateWorker", tasks.endpoint(), codec=stage.codec))

    async def exchange(sent: Any) -> Any:
        ((task, answer),) = await stage.collect(tasks.results([sent]))
        assert task is sent
        return answer

    return exchange


async def transfer(stage: Stage) -> Exchange:
    files: dict[bytes, Any] = {}

    def read(name: bytes, number: int) -> Any:
        reply = stage.handle([files[name]]) if number == 0 else None
        return reply[0] if isinstance(reply, list) else reply

    server = await stage.open("TransferServer", stage.endpoint)
    stage.serve(server, read)
    client = await stage.open("TransferClient", server.endpoint(), **PATIENT)

    async def exchange(sent: Any) -> Any:
        files[b"file"] = sent
        return await stage.collect(client.fetch(b"file"))

    return exchange


async def proxy(stage: Stage) -> Exchange:
    """Both proxies: the request passes one, and its reply is then published through the other."""
    requests = await stage.open("RequestProxy", stage.endpoint, ANYWHERE)
    publications = await stage.open("PublicationProxy", ANYWHERE, ANYWHERE)
    server = stage.socket(zmq.REP)
    server.connect(requests.endpoint("servers"))
    publisher = stage.socket(zmq.PUB)
    publisher.connect(publications.endpoint("publishers"))
    subscriber = stage.socket(zmq.SUB)
    subscriber.subscribe(b"")
    subscriber.connect(publications.endpoint("subscribers"))
    client = await stage.open("LazyPirateClient", requests.endpoint("clients"), **PATIENT)
    publish = _repeating(lambda topic, sent: publisher.send_multipart([topic, sent]), subscriber.recv_multipart)

    async def exchange(sent: Any) -> Any:
        reply = stage.background(stage.call(client.request, sent))
        await server.send_multipart(await server.recv_multipart())
        return await publish(*await reply)

    return exchange


async def hub(stage: Stage) -> Exchange:
    center = await stage.open("Hub", stage.endpoint, codec=stage.codec)
    peer = await stage.open("HubPeer", center.endpoint(), "rover", codec=stage.codec)

    async def exchange(sent: Any) -> Any:
        await stage.call(peer.send, sent)
        while not isinstance(event := await stage.call(center.receive), zmesh.patterns.PeerMessage):
            pass
        await stage.call(center.send, event.name, event.body[0] if stage.codec is None else event.body)
        return await stage.call(peer.receive)

    return exchange


# -- publications ------------------------------------------------------------------------------------------------------


def _repeating(publish: Callable[[bytes, Any], Awaitable[Any]], receive: Callable[[], Awaitable[Any]]) -> Exchange:
    """Publishes under a new topic until a message of it arrives, since the subscription may not be active yet."""
    topics = (b"topic %d" % number for number in itertools.count())

    async def receive_on(topic: bytes) -> Any:
        while (message := await receive())[0] != topic:
            pass
        return message[1:]

    async def exchange(sent: Any) -> Any:
        topic = next(topics)
        receiving = asyncio.ensure_future(receive_on(topic))
        try:
            for attempt in itertools.count(1):
                await publish(topic, sent)
                if (await asyncio.wait([receiving], timeout=attempt * REPUBLISH_S))[0]:
                    break
            return receiving.result()
        finally:
            receiving.cancel()

    return exchange


async def _snail_feed(stage: Stage, publisher: Any, endpoint: str) -> Exchange:
    subscriber = await stage.open("SnailSubscriber", endpoint, max_delay_s=PATIENCE_S, codec=stage.codec)
    publish = _repeating(partial(stage.call, publisher.publish), partial(stage.call, subscriber.next))

    async def exchange(sent: Any) -> Any:
        frames = await publish(sent)
        return frames if stage.codec is None else frames[0]

    return exchange


async def suicidal_snail(stage: Stage) -> Exchange:
    publisher = await stage.open("SnailPublisher", stage.endpoint, codec=stage.codec)
    return await _snail_feed(stage, publisher, publisher.endpoint())


async def plain_subscriber(stage: Stage) -> Exchange:
    publisher = await stage.open("SnailPublisher", stage.endpoint, codec=stage.codec)
    subscriber = await stage.open("PlainSubscriber", publisher.endpoint(), codec=stage.codec)
    publish = _repeating(partial(stage.call, publisher.publish), partial(stage.call, subscriber.receive))

    async def exchange(sent: Any) -> Any:
        _timestamp, *frames = await publish(sent)
        return frames if stage.codec is None else frames[-1]

    return exchange


async def plain_publisher(stage: Stage) -> Exchange:
    publisher = await stage.open("PlainPublisher", stage.endpoint, codec=stage.codec)
    subscriber = await stage.open("PlainSubscriber", publisher.endpoint(), codec=stage.codec)

    async def exchange(sent: Any) -> Any:
        await stage.call(publisher.wait, b"topic", 1, PATIENCE_S)
        publisher.publish(b"topic", sent)
        _topic, *frames = await stage.call(subscriber.receive)
        return frames if stage.codec is None else frames[-1]

    return exchange


async def espresso(stage: Stage) -> Exchange:
    publisher = await stage.open("SnailPublisher", ANYWHERE, codec=stage.codec)
    tapped = await stage.open("EspressoProxy", publisher.endpoint(), stage.endpoint, ANYWHERE)
    return await _snail_feed(stage, publisher, tapped.endpoint("subscribers"))


async def black_box(stage: Stage) -> Exchange:
    publisher = await stage.open("SnailPublisher", ANYWHERE)
    reader = await stage.open("BlackBoxReader", publisher.endpoint(), stage.endpoint)
    worker = stage.socket(zmq.PULL)
    worker.connect(reader.endpoint("worker 0"))

    async def receive() -> list[bytes]:
        topic, _timestamp, *frames = await worker.recv_multipart()
        return [topic, *frames]

    return _repeating(partial(stage.call, publisher.publish), receive)


async def gap_detection(stage: Stage) -> Exchange:
    publisher = await stage.open("NumberedPublisher", stage.endpoint, codec=stage.codec)
    subscriber = await stage.open("NumberedSubscriber", publisher.endpoint(), from_first=True, codec=stage.codec)

    async def exchange(sent: Any) -> Any:
        await stage.call(publisher.publish, b"topic", sent)
        message = await stage.call(subscriber.receive)
        assert isinstance(message, Published)
        return message.frames if stage.codec is None else message.value

    return exchange


async def last_value(stage: Stage) -> Exchange:
    publisher = await stage.open("SnailPublisher", ANYWHERE)
    cache = await stage.open("LastValueCache", publisher.endpoint(), stage.endpoint)
    subscriber = await stage.open("NumberedSubscriber", cache.endpoint())

    async def receive() -> list[bytes]:
        topic, (_timestamp, *frames) = await stage.call(subscriber.receive)
        return [topic, *frames]

    return _repeating(partial(stage.call, publisher.publish), receive)


async def clone(stage: Stage) -> Exchange:
    endpoint = free_endpoint_of_four()
    await stage.open("CloneServer", endpoint)
    client = await stage.open("CloneClient", endpoint, timeout_s=PATIENCE_S, codec=stage.codec)

    async def exchange(sent: Any) -> Any:
        await stage.call(client.set, b"key", sent)
        while (value := await stage.call(client.get, b"key")) is None:
            await stage.call(client.receive)
        await stage.call(client.delete, b"key")
        return [value] if stage.codec is None else value

    return exchange


async def peers(stage: Stage) -> Exchange:
    publisher = stage.socket(zmq.XPUB)
    subscriptions = stage.find("Subscriptions")(publisher)
    publisher.bind(ANYWHERE)
    subscriber = stage.socket(zmq.SUB)
    subscriber.subscribe(b"")
    connected = await stage.open("ConnectedPeers", subscriber)
    subscriber.connect(publisher.get_string(zmq.LAST_ENDPOINT))
    await stage.call(connected.wait, 1, PATIENCE_S)
    await stage.call(subscriptions.wait, b"", 1, PATIENCE_S)

    async def exchange(sent: Any) -> Any:
        await publisher.send(sent)
        return await subscriber.recv_multipart()

    return exchange


# -- the table ---------------------------------------------------------------------------------------------------------

# The properties that a pattern may lack.
BUFFERS = "takes any buffer"
CODEC = "has a codec"
HANDLER = "runs a handler"
IPC = "listens at an ipc address"
CLIENT = "has a client or a subscriber"
REQUESTS = "has a client that waits for replies"
DEADLINES = "has heartbeats or timeouts"

NO_CLIENT = dict.fromkeys((CLIENT, REQUESTS), "its own class does not connect to a server that replies")
ONE_WAY = {REQUESTS: "its subscribers send no requests"}
NO_DEADLINES = {DEADLINES: "it never gives up on a peer"}
NO_HANDLER = {HANDLER: "it runs no code of the user's"}
FORWARDS = NO_HANDLER | {CODEC: "it forwards frames between plain sockets, unchanged"}


@dataclass(frozen=True)
class Pattern:
    start: Callable[[Stage], Awaitable[Exchange]]  # named like the pattern's module
    lacks: Mapping[str, str] = field(default_factory=dict)  # properties, with the reason

    @property
    def name(self) -> str:
        return self.start.__name__


PATTERNS = [
    Pattern(binary_star),
    Pattern(black_box, FORWARDS | NO_CLIENT | NO_DEADLINES),
    Pattern(clone, NO_HANDLER | {IPC: "it needs three TCP ports in a row"}),
    Pattern(espresso, NO_HANDLER | ONE_WAY | NO_DEADLINES),
    Pattern(freelance),
    Pattern(gap_detection, NO_HANDLER | ONE_WAY),
    Pattern(hub, NO_HANDLER | {REQUESTS: "its messages have no replies"}),
    Pattern(ironhouse),
    Pattern(last_value, FORWARDS | ONE_WAY),
    Pattern(lazy_pirate),
    Pattern(majordomo),
    Pattern(paranoid_pirate),
    Pattern(
        peers,
        dict.fromkeys(
            (BUFFERS, CODEC, HANDLER, IPC, CLIENT, REQUESTS, DEADLINES), "it only watches the user's sockets"
        ),
    ),
    Pattern(pipeline, NO_CLIENT),
    Pattern(plain_publisher, NO_HANDLER | ONE_WAY | NO_DEADLINES),
    Pattern(plain_subscriber, NO_HANDLER | ONE_WAY | NO_DEADLINES),
    Pattern(proxy, FORWARDS | NO_CLIENT | NO_DEADLINES),
    Pattern(shared_client),
    Pattern(suicidal_snail, NO_HANDLER | ONE_WAY | NO_DEADLINES),
    Pattern(titanic),
    Pattern(transfer, {CODEC: "its chunks are pieces of one stream of bytes"}),
]
