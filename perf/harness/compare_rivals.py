"""The other systems of ``perf/compare.py``, each played by the same two sides.

``job.pattern`` names the system. Where it has a server, both sides are given the server's address. Where it has none,
the listening side tells the script its own. Both sides report as those in ``harness.baselines`` and ``harness.mesh``
do.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import json
import logging
import os
import ssl
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from harness.runner import TCP, TLS, UNIX, Channel, Job, Role, Stopwatch, latency_values, run_on_loop
from harness.servers import SERVERS, free_port

# -- what each system must be able to do -------------------------------------------------------------------------------

# One message is one call of the system's own API, as it is one ``await agent.send`` in zmesh. Options are the fastest
# that its documentation offers; where they give something up, a comment says so.

ASKING_S = 10.0  # the deadline of a request, as in the other sides

Take = Callable[[int], None]  # told the length of each message; any thread may call it


def library(package: str, module: str) -> Any:
    """A rival's own module, out of the directory that its packages were fetched into."""
    directory = str(SERVERS / package)
    if directory not in sys.path:
        sys.path.append(directory)  # behind ours: what both have is taken from ours
    return importlib.import_module(module)


def trusting(identity: str) -> ssl.SSLContext:
    """What a client checks the other side's certificate with."""
    return ssl.create_default_context(cafile=identity)


def new_address(job: Job) -> str:
    """Where a side listens that cannot choose that itself."""
    return f"{job.home}/socket" if job.way == UNIX else str(free_port())


class Line(ABC):
    """One rival between two sides. ``job.address`` is a server's, or the other side's; a side that has none listens.

    An address is a port, or the path of a Unix socket. ``job.server_key`` is the file with the certificate and its key
    for TLS. A line has one endpoint, so its bytes can take no other way than the job's.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self.address = job.address  # which the other side is told

    @abstractmethod
    async def open(self) -> None:
        """Listen or connect."""

    @abstractmethod
    async def close(self) -> None:
        """Leave nothing that keeps the process from ending."""

    @abstractmethod
    async def send(self, payload: bytes, count: int) -> None:
        """So many messages, as fast as they go."""

    async def listen(self, take: Take) -> None:
        """Hand the length of each message to ``take`` from now on."""
        raise NotImplementedError

    async def echo(self) -> None:
        """Answer each request with its payload from now on."""
        raise NotImplementedError

    async def request(self, payload: bytes) -> None:
        """One request, until it is answered. Raises ``TimeoutError``."""
        raise NotImplementedError

    async def request_all(self, payload: bytes, count: int) -> int:
        """Many requests, ``job.in_flight`` of them open at a time; how many were answered."""
        return sum(await asyncio.gather(*(self._request_some(payload, share) for share in self.job.shares(count))))

    async def _request_some(self, payload: bytes, count: int) -> int:
        answered = 0
        for _ in range(count):
            try:
                await self.request(payload)
            except TimeoutError:
                continue  # counted: it is missing from the answered
            answered += 1
        return answered


# -- gRPC: a stream in both directions, and unary calls, with bytes as messages ----------------------------------------

NO_LIMIT = -1
OPTIONS = [("grpc.max_receive_message_length", NO_LIMIT), ("grpc.max_send_message_length", NO_LIMIT)]


class Grpc(Line):
    """One way goes over one stream; a request is a unary call."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        os.environ["GRPC_VERBOSITY"] = "ERROR"  # each closed connection is news to it
        self._grpc = library("grpcio", "grpc")
        self._identity = Path(job.server_key).read_bytes() if job.server_key else b""
        self._streams: list[Any] = []  # that have been opened, or that clients have opened
        self._reading: list[asyncio.Future[None]] = []
        self._opened = asyncio.Event()
        self._closed = asyncio.Event()
        self._attend: Callable[[Any], Awaitable[object]] = lambda _stream: self._closed.wait()

    async def open(self) -> None:
        if self.job.address:
            await self._connect()
        else:
            await self._serve()

    async def _connect(self) -> None:
        target, channel = f"{'unix' if self.job.way == UNIX else 'localhost'}:{self.address}", self._grpc.aio
        if self._identity:
            credentials = self._grpc.ssl_channel_credentials(self._identity)
            self._end: Any = channel.secure_channel(target, credentials, options=OPTIONS)
        else:
            self._end = channel.insecure_channel(target, options=OPTIONS)
        await self._end.channel_ready()
        self._ask = self._end.unary_unary("/compare/Ask")
        self._add(self._end.stream_stream("/compare/Stream")())

    async def _serve(self) -> None:
        handlers = {
            "Ask": self._grpc.unary_unary_rpc_method_handler(self._answer),
            "Stream": self._grpc.stream_stream_rpc_method_handler(self._keep),
        }
        self._end = self._grpc.aio.server(options=OPTIONS)
        self._end.add_generic_rpc_handlers((self._grpc.method_handlers_generic_handler("compare", handlers),))
        if self._identity:
            credentials = self._grpc.ssl_server_credentials([(self._identity, self._identity)])
            self.address = str(self._end.add_secure_port("localhost:0", credentials))
        else:
            self.address = new_address(self.job)
            self._end.add_insecure_port(f"unix:{self.address}")
        await self._end.start()

    def _add(self, stream: Any) -> None:
        self._streams.append(stream)
        self._opened.set()

    async def _answer(self, payload: bytes, _context: Any) -> bytes:
        return payload

    async def _keep(self, _requests: Any, context: Any) -> None:
        self._add(context)
        await self._attend(context)  # returning ends the stream

    async def close(self) -> None:
        self._closed.set()
        for task in self._reading:
            task.cancel()
        if self.job.address:
            await self._end.close()
        else:
            await self._end.stop(None)

    async def send(self, payload: bytes, count: int) -> None:
        await self._opened.wait()
        await asyncio.gather(*(self._write(stream, payload, count) for stream in self._streams))

    async def _write(self, stream: Any, payload: bytes, count: int) -> None:
        write = stream.write
        for _ in range(count):
            await write(payload)

    async def listen(self, take: Take) -> None:
        async def read(stream: Any) -> None:
            while payload := await stream.read():  # falsy at the end
                take(len(payload))

        self._attend = read
        self._reading = [asyncio.ensure_future(read(stream)) for stream in self._streams]

    async def echo(self) -> None:
        """Nothing to do: ``_answer`` is there from the start."""

    async def request(self, payload: bytes) -> None:
        try:
            await self._ask(payload, timeout=ASKING_S)
        except self._grpc.aio.AioRpcError as error:
            raise TimeoutError from error


class GrpcStream(Grpc):
    """Requests go over one stream, each answered before the next: quicker, but a slow one holds up the rest."""

    async def echo(self) -> None:
        async def answer(stream: Any) -> None:
            while payload := await stream.read():
                await stream.write(payload)

        self._attend = answer

    async def request(self, payload: bytes) -> None:
        stream = self._streams[0]
        await stream.write(payload)
        await stream.read()

    async def request_all(self, payload: bytes, count: int) -> int:
        stream = self._streams[0]
        room = asyncio.Semaphore(self.job.in_flight)

        async def ask() -> None:
            for _ in range(count):
                await room.acquire()
                await stream.write(payload)

        asking = asyncio.ensure_future(ask())
        for _ in range(count):
            await stream.read()
            room.release()
        await asking
        return count


# -- NATS: a nats-server between the sides, core NATS, at most once ----------------------------------------------------

UNLIMITED = 0


class Nats(Line):
    """``publish`` and ``subscribe(cb=)``; ``request`` and ``respond``."""

    async def open(self) -> None:
        options: dict[str, Any] = {"tls": trusting(self.job.server_key)} if self.job.server_key else {}
        logging.getLogger("asyncio").setLevel(logging.ERROR)  # each closed TLS connection is a warning of uvloop's
        self._client = await library("nats-py", "nats").connect(f"nats://127.0.0.1:{self.address}", **options)

    async def close(self) -> None:
        await self._client.close()

    async def send(self, payload: bytes, count: int) -> None:
        publish = self._client.publish
        for _ in range(count):
            await publish("work", payload)
        await self._client.flush()

    async def listen(self, take: Take) -> None:
        async def handle(message: Any) -> None:
            take(len(message.data))

        # By default a subscriber that is slower than its publisher loses messages.
        limits = {"pending_msgs_limit": UNLIMITED, "pending_bytes_limit": UNLIMITED}
        await self._client.subscribe("work", cb=handle, **limits)
        await self._client.flush()  # the server knows of it now

    async def echo(self) -> None:
        async def answer(message: Any) -> None:
            await message.respond(message.data)

        await self._client.subscribe("requests", cb=answer)
        await self._client.flush()

    async def request(self, payload: bytes) -> None:
        await self._client.request("requests", payload, timeout=ASKING_S)


# -- nng: a socket of the pattern's own kind on either side ------------------------------------------------------------

KINDS = {
    "send": "Pair0",
    "receive": "Pair0",
    "publish": "Pub0",
    "subscribe": "Sub0",
    "echo": "Rep0",
    "request_one": "Req0",
}
QUEUE = 8192  # messages, the most that nng allows: Pub0 drops what does not fit, and so does Sub0


class Pynng(Line):
    """Blocking calls, which are faster than the asynchronous ones.

    With many in flight, each answer that comes makes room for the next request: a context of Req0 for each of 1,000
    tasks takes many times the CPU.
    """

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.address = job.address or new_address(job)
        self._pynng = library("pynng", "pynng")

    async def open(self) -> None:
        kind = "Pair0" if self.job.in_flight > 1 else KINDS[self.job.role.partition(".")[2]]
        self._socket: Any = getattr(self._pynng, kind)(tls_config=self._tls(), recv_max_size=0)
        for queue in ("send_buffer_size", "recv_buffer_size"):
            try:
                setattr(self._socket, queue, QUEUE)
            except self._pynng.NotSupported:
                continue  # this kind of socket has no such queue
        url = {UNIX: "ipc://", TLS: "tls+tcp://localhost:"}[self.job.way] + self.address
        if self.job.address:
            self._socket.dial(url, block=True)
        else:
            self._socket.listen(url)

    def _tls(self) -> Any:
        identity, config = self.job.server_key, self._pynng.TLSConfig
        if not identity:
            return None
        if self.job.address:
            return config(config.MODE_CLIENT, server_name="localhost", ca_files=identity)
        return config(config.MODE_SERVER, cert_key_file=identity)

    async def close(self) -> None:
        self._socket.close()

    async def send(self, payload: bytes, count: int) -> None:
        send = self._socket.send
        for _ in range(count):
            send(payload)

    async def listen(self, take: Take) -> None:
        if isinstance(self._socket, self._pynng.Sub0):
            self._socket.subscribe(b"")
        self._start(lambda: take(len(self._socket.recv())))

    async def echo(self) -> None:
        self._start(lambda: self._socket.send(self._socket.recv()))

    def _start(self, step: Callable[[], None]) -> None:
        """Do it again and again on a thread, until the socket is closed."""

        def repeat() -> None:
            try:
                while True:
                    step()
            except self._pynng.Closed:
                return

        threading.Thread(target=repeat, daemon=True).start()

    async def request(self, payload: bytes) -> None:
        self._socket.send(payload)
        self._socket.recv()

    async def request_all(self, payload: bytes, count: int) -> int:
        send, recv = self._socket.send, self._socket.recv
        first = min(count, self.job.in_flight)
        for _ in range(first):
            send(payload)
        for _ in range(count - first):
            recv()
            send(payload)
        for _ in range(first):
            recv()
        return count


# -- Redis: publish and subscribe through a redis-server, with pipelines -----------------------------------------------

# Redis has no requests: a request is published to one channel, and its answer to another. With many in flight, either
# side sends what has gathered as one pipeline.

PIPELINE_BYTES = 64 * 1024
PIPELINE_MESSAGES = 500


class Redis(Line):
    """Blocking calls; who listens has a thread for it."""

    async def open(self) -> None:
        redis: Any = library("redis-py", "redis")
        if self.job.way == UNIX:
            self._client = redis.Redis(unix_socket_path=self.address)
        else:
            self._client = redis.Redis("127.0.0.1", int(self.address), ssl=True, ssl_ca_certs=self.job.server_key)
        self._heard = self._client.pubsub(ignore_subscribe_messages=True)
        self._errors = (redis.ConnectionError, ValueError, OSError)

    async def close(self) -> None:
        self._client.connection_pool.disconnect()

    async def send(self, payload: bytes, count: int) -> None:
        at_once = max(1, min(PIPELINE_MESSAGES, PIPELINE_BYTES // len(payload)))
        for sent in range(0, count, at_once):
            self._publish("work", [payload] * min(at_once, count - sent))

    def _publish(self, channel: str, payloads: list[bytes]) -> None:
        with self._client.pipeline(transaction=False) as pipeline:
            for payload in payloads:
                pipeline.publish(channel, payload)
            pipeline.execute()

    async def listen(self, take: Take) -> None:
        self._subscribe("work")

        def hear() -> None:
            for message in self._heard.listen():
                if message["type"] == "message":
                    take(len(message["data"]))

        threading.Thread(target=hear, daemon=True).start()

    def _subscribe(self, channel: str) -> None:
        """Returns when the server knows of it."""
        self._heard.subscribe(channel)
        self._heard.get_message(timeout=ASKING_S)

    async def echo(self) -> None:
        self._subscribe("requests")
        answer = self._answer_one if self.job.in_flight == 1 else self._answer_many
        threading.Thread(target=answer, daemon=True).start()

    def _answer_one(self) -> None:
        while True:
            if message := self._heard.get_message(timeout=None):
                self._client.publish("answers", message["data"])

    def _answer_many(self) -> None:
        while True:
            self._publish("answers", self._waiting(None))

    def _waiting(self, timeout_s: float | None) -> list[bytes]:
        """What has come: waits for the first of them alone."""
        found: list[bytes] = []
        while message := self._heard.get_message(timeout=0 if found else timeout_s):
            found.append(message["data"])
        return found

    async def request(self, payload: bytes) -> None:
        if not self._heard.subscribed:
            self._subscribe("answers")
        self._client.publish("requests", payload)
        if not self._heard.get_message(timeout=ASKING_S):
            raise TimeoutError

    async def request_all(self, payload: bytes, count: int) -> int:
        if not self._heard.subscribed:
            self._subscribe("answers")
        sent = min(count, self.job.in_flight)
        self._publish("requests", [payload] * sent)
        answered = 0
        while answered < count and (answers := self._waiting(ASKING_S)):
            answered += len(answers)
            more = min(count - sent, len(answers))
            self._publish("requests", [payload] * more)
            sent += more
        return answered


# -- Zenoh: two peers without a router, publish and subscribe, queries -------------------------------------------------


class Zenoh(Line):
    """``Publisher.put`` that waits where it would drop (the default drops), callbacks, ``Querier.get``.

    From 3 KiB on, zenoh hands messages over in shared memory by default, past the network and past encryption. So that
    is on beside a Unix socket, as it is in zmesh, and there alone.
    """

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.address = job.address or new_address(job)
        self._zenoh = library("eclipse-zenoh", "zenoh")

    async def open(self) -> None:
        config = self._zenoh.Config.from_json5(json.dumps(self._config()))
        self._session = self._zenoh.open(config)

    def _config(self) -> dict[str, Any]:
        identity = self.job.server_key
        endpoint = {UNIX: "unixsock-stream/", TCP: "tcp/127.0.0.1:", TLS: "tls/localhost:"}[self.job.way] + self.address
        files = ("root_ca_certificate", "listen_certificate", "listen_private_key")
        return {
            "mode": "peer",
            "connect": {"endpoints": [endpoint] if self.job.address else []},
            "listen": {"endpoints": [] if self.job.address else [endpoint]},
            "scouting": {"multicast": {"enabled": False}, "gossip": {"enabled": False}},
            "transport": {
                "shared_memory": {"enabled": self.job.way == UNIX},
                "link": {"tls": dict.fromkeys(files, identity) if identity else {}},
            },
        }

    async def close(self) -> None:
        self._session.close()

    @functools.cached_property
    def _publisher(self) -> Any:
        return self._session.declare_publisher("work", congestion_control=self._zenoh.CongestionControl.BLOCK)

    @functools.cached_property
    def _querier(self) -> Any:
        return self._session.declare_querier("requests", timeout=ASKING_S)

    async def send(self, payload: bytes, count: int) -> None:
        put = self._publisher.put
        for _ in range(count):
            put(payload)

    async def listen(self, take: Take) -> None:
        self._session.declare_subscriber("work", lambda sample: take(len(sample.payload)))

    async def echo(self) -> None:
        self._session.declare_queryable("requests", lambda query: query.reply("requests", query.payload))

    async def request(self, payload: bytes) -> None:
        if self.job.in_flight > 1:
            await self._request_beside_others(payload)
        elif not any(reply.ok for reply in self._querier.get(payload=payload)):  # the quickest where nobody else waits
            raise TimeoutError

    async def _request_beside_others(self, payload: bytes) -> None:
        loop = asyncio.get_running_loop()
        answered = loop.create_future()

        def take(reply: Any) -> None:  # on a thread of zenoh's
            loop.call_soon_threadsafe(answered.set_result, bool(reply.ok))

        # By default each callback of a query has a thread of its own, which takes five times the CPU.
        self._querier.get(self._zenoh.handlers.Callback(take, indirect=False), payload=payload)
        if not await answered:
            raise TimeoutError


LINES: dict[str, Callable[[Job], Line]] = {
    "grpcio": Grpc,
    "grpcio-stream": GrpcStream,
    "nats-py": Nats,
    "pynng": Pynng,
    "redis-py": Redis,
    "zenoh": Zenoh,
}
LOOK_S = 0.02  # between looks at whether all has come
QUIET_S = 5.0  # no message for this long: the rest is counted as lost
BETWEEN_WARMUPS_S = 0.05  # long enough for the script to hear that the last ones came


Side = Callable[[Line, Channel, Job], Coroutine[Any, Any, None]]


def side(main: Side) -> Role:
    """Make a role of a coroutine that is given an open line."""

    @functools.wraps(main)
    def play(channel: Channel, job: Job) -> None:
        run_on_loop(job.loop, _opened(main, channel, job))

    return play


async def _opened(main: Side, channel: Channel, job: Job) -> None:
    line = LINES[job.pattern](job)
    await line.open()
    try:
        await main(line, channel, job)
    finally:
        await line.close()


class Count:
    """Counts messages of full size, and takes the times of the first and the last. Any thread may call ``take``."""

    def __init__(self, channel: Channel, job: Job) -> None:
        self._channel = channel
        self._job = job
        self._warmed = 0
        self._received = 0
        self._watch = Stopwatch()
        self._last_ns = 0

    def take(self, size: int) -> None:
        """One message."""
        if size != self._job.size:
            self._warmed += 1
            if self._warmed == self._job.warmup:
                self._channel.tell(warm=1)
            return
        self._received += 1
        if self._received == 1:
            self._watch = Stopwatch()
        if self._received == self._job.count:
            self._last_ns = time.monotonic_ns()

    async def report(self) -> None:
        """Wait for the last message, and tell the script what came."""
        before, last_ns = -1, time.monotonic_ns()
        while not self._last_ns and (not before or time.monotonic_ns() - last_ns < QUIET_S * 1e9):
            if self._received != before:
                before, last_ns = self._received, time.monotonic_ns()
            await asyncio.sleep(LOOK_S)
        first_ns = self._watch.started_ns
        self._channel.tell(
            received=self._received, first_ns=first_ns, last_ns=self._last_ns or last_ns, **self._watch.values()
        )


def announce(line: Line, channel: Channel, job: Job) -> None:
    """Tell the script where the other side finds this one, or the server."""
    channel.tell(address=line.address, server_key=job.server_key)


@side
async def receive(line: Line, channel: Channel, job: Job) -> None:
    """One way: count what comes."""
    count = Count(channel, job)
    await line.listen(count.take)
    announce(line, channel, job)
    await count.report()


@side
async def subscribe(line: Line, channel: Channel, job: Job) -> None:
    """Fan-out: the same, of a side that connects."""
    count = Count(channel, job)
    await line.listen(count.take)
    await count.report()
    await channel.wait_async()


@side
async def publish(line: Line, channel: Channel, job: Job) -> None:
    """Fan-out: the same as one way, of a side that listens."""
    announce(line, channel, job)
    await _send(line, channel, job)


@side
async def send(line: Line, channel: Channel, job: Job) -> None:
    """One way: so many messages, as fast as they go."""
    await _send(line, channel, job)


async def _send(line: Line, channel: Channel, job: Job) -> None:
    go = asyncio.ensure_future(channel.wait_async())
    while not go.done():  # what is published before the other side is known of is lost
        await line.send(bytes(job.size - 1), job.warmup)
        await asyncio.wait([go], timeout=BETWEEN_WARMUPS_S)
    watch = Stopwatch()
    await line.send(bytes(job.size), job.count)
    await channel.wait_async()
    channel.tell(sent=job.count, first_ns=watch.started_ns, **watch.values())


@side
async def echo(line: Line, channel: Channel, job: Job) -> None:
    """Answers every request with its payload."""
    await line.echo()
    announce(line, channel, job)
    await channel.wait_async()


@side
async def request_one(line: Line, channel: Channel, job: Job) -> None:
    """One request at a time."""
    await _round_trips(line, job.size, job.warmup)
    watch = Stopwatch()
    samples_ns = await _round_trips(line, job.size, job.count)
    channel.tell(**latency_values(samples_ns), **watch.values())


async def _round_trips(line: Line, size: int, count: int) -> list[int]:
    request, now, payload = line.request, time.monotonic_ns, bytes(size)
    samples_ns = []
    for _ in range(count):
        started = now()
        await request(payload)
        samples_ns.append(now() - started)
    return samples_ns


@side
async def request_many(line: Line, channel: Channel, job: Job) -> None:
    """``in_flight`` requests open at a time."""
    await line.request_all(bytes(job.size), job.warmup)
    watch = Stopwatch()
    answered = await line.request_all(bytes(job.size), job.count)
    elapsed_s = (time.monotonic_ns() - watch.started_ns) / 1e9
    channel.tell(sent=job.count, received=answered, elapsed_s=elapsed_s, **watch.values())


ROLES: dict[str, Role] = {
    "rival.receive": receive,
    "rival.send": send,
    "rival.publish": publish,
    "rival.subscribe": subscribe,
    "rival.echo": echo,
    "rival.request_one": request_one,
    "rival.request_many": request_many,
}
