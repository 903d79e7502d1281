"""Adapters and child processes for the libraries that ``perf/compare.py`` compares with zmesh.

Each process gets its settings as a ``Job``, whose ``pattern`` field names the library. If the library needs a server,
all processes connect to that server. Otherwise, one process listens and reports its address. Results have the same
format as those of ``harness.baselines`` and ``harness.mesh``.
"""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import os
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from harness.launcher import RUN_S, TCP, TLS, UNIX, Channel, Job, Role
from harness.servers import free_port, library
from harness.usage import Stopwatch, cpu_s, time_awaits

# -- the adapter interface ---------------------------------------------------------------------------------------------

# An adapter calls its library once per message, just as the zmesh benchmarks call ``agent.send``. It uses the fastest
# options that the library documents, and a comment notes any trade-off.

REQUEST_TIMEOUT_S = 10.0  # the same as for zmesh and pyzmq

# This callback receives the length of each message, and may be called from any thread.
Take = Callable[[int], None]


class Adapter(ABC):
    """A common interface to the messaging libraries that are compared with zmesh.

    ``job.address`` is the port or Unix socket path to connect to. If the address is empty, the adapter listens instead.
    ``job.server_key`` is the file with the TLS certificate and key. An adapter has a single endpoint, so its traffic
    cannot use the wrong transport.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        # Some libraries cannot choose their own address.
        self.address = job.address or (f"{job.home}/socket" if job.transport == UNIX else str(free_port()))

    @abstractmethod
    async def open(self) -> None:
        """Listen or connect."""

    def close(self) -> None:
        """End the process at once, because the threads of most libraries would keep it from exiting."""
        os._exit(0)

    @abstractmethod
    async def send(self, payload: bytes, count: int) -> None:
        """Send ``count`` messages as fast as possible."""

    @abstractmethod
    async def listen(self, take: Take) -> None:
        """Start receiving in the background, and call ``take`` with the length of each message."""

    @abstractmethod
    async def echo(self) -> None:
        """Answer each request with its payload from now on."""

    @abstractmethod
    async def request(self, payload: bytes) -> None:
        """Send one request, and wait for its reply. Raises ``TimeoutError``."""

    async def request_all(self, payload: bytes, count: int) -> int:
        """Send ``count`` requests, ``job.in_flight`` at a time, and return how many were answered."""
        return await self.job.repeat(partial(self.request, payload), count, TimeoutError)


# -- gRPC: a stream in both directions, and unary calls, with bytes as messages ----------------------------------------

NO_LIMIT = -1
OPTIONS = [("grpc.max_receive_message_length", NO_LIMIT), ("grpc.max_send_message_length", NO_LIMIT)]


def import_grpc() -> Any:
    # Keep gRPC from logging every closed connection.
    os.environ["GRPC_VERBOSITY"] = "ERROR"
    return library("grpcio", "grpc")


def read_identity(job: Job) -> bytes:
    return Path(job.server_key).read_bytes() if job.server_key else b""


class Grpc(Adapter):
    """Sends one-way messages on a stream, and requests as unary calls."""

    async def open(self) -> None:
        self._grpc = import_grpc()
        self._identity = read_identity(self.job)
        # A client has one stream. A server has one stream per client.
        self._streams: list[Any] = []
        self._opened = asyncio.Event()
        never_set = asyncio.Event()
        self._attend: Callable[[Any], Awaitable[object]] = lambda _stream: never_set.wait()
        await (self._connect() if self.job.address else self._serve())

    async def _connect(self) -> None:
        target, channel = f"{'unix' if self.job.transport == UNIX else 'localhost'}:{self.address}", self._grpc.aio
        if self._identity:
            credentials = self._grpc.ssl_channel_credentials(self._identity)
            self._end: Any = channel.secure_channel(target, credentials, options=OPTIONS)
        else:
            self._end = channel.insecure_channel(target, options=OPTIONS)
        await self._end.channel_ready()
        self._ask = self._end.unary_unary("/compare/Ask")
        self._streams.append(self._end.stream_stream("/compare/Stream")())
        self._opened.set()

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
            self._end.add_insecure_port(f"unix:{self.address}")
        await self._end.start()

    async def _answer(self, payload: bytes, _context: Any) -> bytes:
        return payload

    async def _keep(self, _requests: Any, context: Any) -> None:
        self._streams.append(context)
        self._opened.set()
        # gRPC ends the stream when this handler returns, so wait for as long as the stream is in use.
        await self._attend(context)

    async def send(self, payload: bytes, count: int) -> None:
        await self._opened.wait()
        await asyncio.gather(*(self._write(stream, payload, count) for stream in self._streams))

    async def _write(self, stream: Any, payload: bytes, count: int) -> None:
        write = stream.write
        for _ in range(count):
            await write(payload)

    async def listen(self, take: Take) -> None:
        async def read(stream: Any) -> None:
            while payload := await stream.read():  # The end-of-stream marker is falsy.
                take(len(payload))

        self._attend = read
        self._reading = [asyncio.ensure_future(read(stream)) for stream in self._streams]

    async def echo(self) -> None:
        """Do nothing, because ``_serve`` has already registered the handler."""

    async def request(self, payload: bytes) -> None:
        try:
            await self._ask(payload, timeout=REQUEST_TIMEOUT_S)
        except self._grpc.aio.AioRpcError as error:
            raise TimeoutError from error


class GrpcStream(Grpc):
    """Sends requests on one stream. This is faster than unary calls, but a slow request delays all later requests."""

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


async def connect_to_nats(job: Job) -> Any:
    options: dict[str, Any] = {"tls": ssl.create_default_context(cafile=job.server_key)} if job.server_key else {}
    # Keep uvloop from logging a warning for every closed TLS connection.
    logging.getLogger("asyncio").setLevel(logging.ERROR)
    return await library("nats-py", "nats").connect(f"nats://127.0.0.1:{job.address}", **options)


class Nats(Adapter):
    """Sends one-way messages with NATS publish/subscribe, and requests with NATS request/reply."""

    async def open(self) -> None:
        self._client = await connect_to_nats(self.job)

    async def send(self, payload: bytes, count: int) -> None:
        publish = self._client.publish
        for _ in range(count):
            await publish("work", payload)
        await self._client.flush()

    async def listen(self, take: Take) -> None:
        async def handle(message: Any) -> None:
            take(len(message.data))

        # Remove the subscriber's buffer limits. With them, it would lose messages whenever it falls behind.
        limits = {"pending_msgs_limit": UNLIMITED, "pending_bytes_limit": UNLIMITED}
        await self._client.subscribe("work", cb=handle, **limits)
        # Wait until the server has registered the subscription.
        await self._client.flush()

    async def echo(self) -> None:
        async def answer(message: Any) -> None:
            await message.respond(message.data)

        await self._client.subscribe("requests", cb=answer)
        await self._client.flush()

    async def request(self, payload: bytes) -> None:
        await self._client.request("requests", payload, timeout=REQUEST_TIMEOUT_S)


# -- nng: a direct connection, with a socket type for each role --------------------------------------------------------

# Fan-out and sequential requests have a socket type for each role. All other cases use Pair0.
KINDS = {"send": "Pub0", "receive": "Sub0", "echo": "Rep0", "request": "Req0"}
# This is the longest queue that nng allows, in messages. Pub0 and Sub0 drop messages that do not fit.
QUEUE = 8192


class Pynng(Adapter):
    """Uses pynng's blocking calls, which are faster than its asynchronous calls.

    Concurrent requests are pipelined on one Pair0 socket. Giving each task its own Req0 context would use far more CPU
    time.
    """

    async def open(self) -> None:
        self._pynng = library("pynng")
        role = self.job.role.partition(".")[2]
        has_own_kind = self.job.in_flight == 1 if role in ("echo", "request") else self.job.subscribers
        kind = KINDS[role] if has_own_kind else "Pair0"
        self._socket = getattr(self._pynng, kind)(tls_config=self._tls(), recv_max_size=0)
        for queue in ("send_buffer_size", "recv_buffer_size"):
            with suppress(self._pynng.NotSupported):  # Some kinds of socket have no such queue.
                setattr(self._socket, queue, QUEUE)
        url = {UNIX: "ipc://", TLS: "tls+tcp://localhost:"}[self.job.transport] + self.address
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
        def repeat() -> None:
            while True:
                step()

        threading.Thread(target=repeat, daemon=True).start()

    async def request(self, payload: bytes) -> None:
        self._socket.send(payload)
        self._socket.recv()

    async def request_all(self, payload: bytes, count: int) -> int:
        return self.job.pipeline(self._socket.send, self._socket.recv, count)


# -- Redis: publish and subscribe through a redis-server, with pipelines -----------------------------------------------

# Redis has no request-reply pattern, so this adapter uses one channel for requests and another for replies. Concurrent
# requests are batched into pipelines, and so are their replies.

PIPELINE_BYTES = 64 * 1024
PIPELINE_MESSAGES = 500


class Redis(Adapter):
    """Uses redis-py's blocking calls, with a thread for the subscriber."""

    async def open(self) -> None:
        redis: Any = library("redis-py", "redis")
        if self.job.transport == UNIX:
            self._client = redis.Redis(unix_socket_path=self.address)
        else:
            self._client = redis.Redis("127.0.0.1", int(self.address), ssl=True, ssl_ca_certs=self.job.server_key)
        self._heard = self._client.pubsub(ignore_subscribe_messages=True)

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
        """Subscribe, and wait for the server's confirmation."""
        self._heard.subscribe(channel)
        self._heard.get_message(timeout=REQUEST_TIMEOUT_S)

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
        """Wait for one message, and return it with all others that have already arrived."""
        found: list[bytes] = []
        while message := self._heard.get_message(timeout=0 if found else timeout_s):
            found.append(message["data"])
        return found

    async def request(self, payload: bytes) -> None:
        if not self._heard.subscribed:
            self._subscribe("answers")
        self._client.publish("requests", payload)
        if not self._heard.get_message(timeout=REQUEST_TIMEOUT_S):
            raise TimeoutError

    async def request_all(self, payload: bytes, count: int) -> int:
        if not self._heard.subscribed:
            self._subscribe("answers")
        sent = min(count, self.job.in_flight)
        self._publish("requests", [payload] * sent)
        answered = 0
        while answered < count and (answers := self._waiting(REQUEST_TIMEOUT_S)):
            answered += len(answers)
            more = min(count - sent, len(answers))
            self._publish("requests", [payload] * more)
            sent += more
        return answered


# -- Zenoh: two peers without a router, publish and subscribe, queries -------------------------------------------------


class Zenoh(Adapter):
    """Sends messages with ``Publisher.put``, and requests with ``Querier.get``.

    The publisher is configured to block instead of dropping messages.

    By default, Zenoh passes messages of 3 KiB or more through shared memory, which bypasses the network and encryption.
    To match zmesh, this adapter enables shared memory only for Unix sockets.
    """

    async def open(self) -> None:
        self._zenoh = library("eclipse-zenoh", "zenoh")
        identity = self.job.server_key
        prefixes = {UNIX: "unixsock-stream/", TCP: "tcp/127.0.0.1:", TLS: "tls/localhost:"}
        endpoint = prefixes[self.job.transport] + self.address
        files = ("root_ca_certificate", "listen_certificate", "listen_private_key")
        config = {
            "mode": "peer",
            "connect": {"endpoints": [endpoint] if self.job.address else []},
            "listen": {"endpoints": [] if self.job.address else [endpoint]},
            "scouting": {"multicast": {"enabled": False}, "gossip": {"enabled": False}},
            "transport": {
                "shared_memory": {"enabled": self.job.transport == UNIX},
                "link": {"tls": dict.fromkeys(files, identity) if identity else {}},
            },
        }
        self.session = self._zenoh.open(self._zenoh.Config.from_json5(json.dumps(config)))

    def close(self) -> None:
        """Let the process exit normally, because Zenoh removes its shared memory only then."""
        self.session.close()

    @functools.cached_property
    def _publisher(self) -> Any:
        return self.session.declare_publisher("work", congestion_control=self._zenoh.CongestionControl.BLOCK)

    @functools.cached_property
    def _querier(self) -> Any:
        return self.session.declare_querier("requests", timeout=REQUEST_TIMEOUT_S)

    async def send(self, payload: bytes, count: int) -> None:
        put = self._publisher.put
        for _ in range(count):
            put(payload)

    async def listen(self, take: Take) -> None:
        self.session.declare_subscriber("work", lambda sample: take(len(sample.payload)))

    async def echo(self) -> None:
        self.session.declare_queryable("requests", lambda query: query.reply("requests", query.payload))

    async def request(self, payload: bytes) -> None:
        if self.job.in_flight > 1:
            await self._request_beside_others(payload)
        elif not any(reply.ok for reply in self._querier.get(payload=payload)):  # Blocking is fastest here.
            raise TimeoutError

    async def _request_beside_others(self, payload: bytes) -> None:
        loop = asyncio.get_running_loop()
        answered = loop.create_future()

        def take(reply: Any) -> None:  # Zenoh calls this from its own thread.
            loop.call_soon_threadsafe(answered.set_result, bool(reply.ok))

        # ``indirect=False`` keeps Zenoh from starting a thread for each query's callback. Those threads would take five
        # times as much CPU time.
        self._querier.get(self._zenoh.handlers.Callback(take, indirect=False), payload=payload)
        if not await answered:
            raise TimeoutError


ADAPTERS: dict[str, Callable[[Job], Adapter]] = {
    "grpcio": Grpc,
    "grpcio-stream": GrpcStream,
    "nats-py": Nats,
    "pynng": Pynng,
    "redis-py": Redis,
    "zenoh": Zenoh,
}
POLL_S = 0.02
# After this long without a message, the remaining messages count as lost.
QUIET_S = 5.0
# The sender repeats its warm-up until the parent process tells it to start. It waits this long between repetitions.
BETWEEN_WARMUPS_S = 0.05


Side = Callable[[Adapter, Channel, Job], Coroutine[Any, Any, None]]


def side(main: Side) -> Role:
    """Turn ``main`` into the entry point of a child process. The wrapper passes an open ``Adapter`` to ``main``."""

    async def opened(channel: Channel, job: Job) -> None:
        adapter = ADAPTERS[job.pattern](job)
        await adapter.open()
        await main(adapter, channel, job)
        await channel.until_ended()
        adapter.close()

    return opened


class Count:
    """Counts the measured messages, and records when the first and the last arrived.

    Warm-up messages are shorter than ``job.size``, and are counted separately. Any thread may call ``take``.
    """

    def __init__(self, channel: Channel, job: Job) -> None:
        self._channel = channel
        self._job = job
        self._warmed = 0
        self._received = 0
        self._watch = Stopwatch()
        self._last_ns = 0

    def take(self, size: int) -> None:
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
        """Wait until all messages have arrived or the traffic stops. Then send the results to the parent process."""
        before, last_ns = -1, time.monotonic_ns()
        while not self._last_ns and (not before or time.monotonic_ns() - last_ns < QUIET_S * 1e9):
            if self._received != before:
                before, last_ns = self._received, time.monotonic_ns()
            await asyncio.sleep(POLL_S)
        self._channel.tell(received=self._received, last_ns=self._last_ns or last_ns, **self._watch.values())


@side
async def receive(adapter: Adapter, channel: Channel, job: Job) -> None:
    """Count one-way messages, or those of a fan-out."""
    count = Count(channel, job)
    await adapter.listen(count.take)
    if not job.subscribers:
        channel.tell(address=adapter.address, server_key=job.server_key)
    await count.report()


@side
async def send(adapter: Adapter, channel: Channel, job: Job) -> None:
    """Warm up, and then send the measured messages as fast as possible."""
    if job.subscribers:
        channel.tell(address=adapter.address, server_key=job.server_key)
    go = asyncio.ensure_future(channel.wait_async())
    # Repeat the warm-up, because messages that are published before the subscription takes effect are lost.
    while not go.done():
        await adapter.send(bytes(job.size - 1), job.warmup)
        await asyncio.wait([go], timeout=BETWEEN_WARMUPS_S)
    watch = Stopwatch()
    await adapter.send(bytes(job.size), job.count)
    await channel.wait_async()
    channel.tell(sent=job.count, **watch.values())


@side
async def echo(adapter: Adapter, channel: Channel, job: Job) -> None:
    await adapter.echo()
    channel.tell(address=adapter.address, server_key=job.server_key)


@side
async def request(adapter: Adapter, channel: Channel, job: Job) -> None:
    """Measure the latency of one request at a time, or the throughput with ``job.in_flight`` concurrent requests."""

    async def run(count: int) -> dict[str, float]:
        watch = Stopwatch()
        if job.in_flight == 1:
            return watch.latency(await time_awaits(partial(adapter.request, bytes(job.size)), count))
        return watch.rate(count, await adapter.request_all(bytes(job.size), count))

    await run(job.warmup)
    channel.tell(**await run(job.count))


# -- the suite "cpu": nats-py does the work of ``cliff_sides.COMPARED`` ------------------------------------------------


class Reading(msgspec.Struct):
    sensor: str
    celsius: float


PAYLOAD = bytes(64)
READING = Reading("s" * 37, 21.5)  # This takes 64 bytes as MessagePack.
GROUP_NAMES = [f"rooms.{number}.temp" for number in range(1000)]


async def count_bursts(channel: Channel, job: Job) -> None:
    """Count messages, as ``cliff_sides.receive`` does. nats-py accepts no plain ``def`` as a callback."""
    client = await connect_to_nats(job)
    decode = msgspec.msgpack.Decoder(Reading).decode
    handled = 0

    async def plain(_message: Any) -> None:
        nonlocal handled
        handled += 1

    async def awaiting(message: Any) -> None:
        nonlocal handled
        if message.subject == "typed":
            decode(message.data)
        await asyncio.sleep(0)
        handled += 1

    async def meter(message: Any) -> None:
        while handled < int(message.data):  # noqa: ASYNC110  # zmesh's receiver polls too.
            await asyncio.sleep(0.002)
        await message.respond(b"%d" % time.process_time_ns())

    subscribe = partial(client.subscribe, pending_msgs_limit=UNLIMITED, pending_bytes_limit=UNLIMITED)
    callbacks = {"typed": awaiting, "bytes-awaits": awaiting, "send-message": plain, "rooms.*.temp": plain}
    for subject, callback in (callbacks | {"meter": meter}).items():
        await subscribe(subject, cb=callback)
    await subscribe("queue-group", "workers", plain)
    await client.flush()
    channel.tell(ready=1)
    await channel.until_ended()


async def send_bursts(channel: Channel, job: Job) -> None:
    """Send bursts and report their CPU time, as ``cliff_sides.send`` does. ``job.number`` is the server's pid."""
    client = await connect_to_nats(job)
    publish, encode = client.publish, msgspec.msgpack.Encoder().encode
    sent = 0

    async def used_us() -> dict[str, float]:
        answer = await client.request("meter", b"%d" % sent, timeout=RUN_S)
        own = {"cpu_us_sender": time.process_time() * 1e6, "cpu_us_receiver": int(answer.data) / 1000}
        return own | {"cpu_us_server": cpu_s(job.number) * 1e6}

    channel.tell(ready=1)
    while order := await channel.next_command():
        _, name, count = json.loads(order)
        before = await used_us()
        if name.startswith("typed"):
            for _ in range(count):
                await publish("typed", encode(READING))
        elif name == "1000-topics":
            for left in range(count, 0, -len(GROUP_NAMES)):
                for subject in GROUP_NAMES[:left]:
                    await publish(subject, PAYLOAD)
                await asyncio.sleep(0)
        else:
            for _ in range(count):
                await publish(name, PAYLOAD)
        sent += count
        channel.tell(**{metric: (used - before[metric]) / count for metric, used in (await used_us()).items()})
