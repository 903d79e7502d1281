"""The bare pyzmq programs that zmesh is compared with, tuned as an experienced user would tune them.

The programs call ``send`` once per message, just as the zmesh benchmarks call ``agent.send``. They use the queue
lengths and copy settings that were fastest. The transports are ``ipc://``, and ``tcp://`` with or without CURVE.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

import zmq

from harness import launcher
from harness.launcher import BATCH_REQUESTS, CURVE, STALL_S, UNIX, Channel, Job, Values, done_or_stalled
from harness.usage import Stopwatch, time_awaits

RawSocket = zmq.Socket[bytes]

# For messages of at least this size, zero-copy sending and receiving are faster than copying.
LARGE_BYTES = 64 * 1024
UNBOUNDED = 0
# These limit the send queue in a run with a time limit. Otherwise, the sender would queue minutes of work.
QUEUED_MESSAGES = 20_000
QUEUED_BYTES = 32 * 1024 * 1024
# The sender marks the end of a run with this empty message.
END = b""


# This maps each pattern to the socket types of its sender and its receiver.
PATTERNS = {"push-pull": (zmq.PUSH, zmq.PULL), "dealer-router": (zmq.DEALER, zmq.ROUTER), "pub-sub": (zmq.PUB, zmq.SUB)}


@contextmanager
def opened(kind: int) -> Iterator[RawSocket]:
    """Yield a socket in its own context, and close both afterwards."""
    context = zmq.Context()
    socket = context.socket(kind)
    socket.rcvtimeo = int(STALL_S * 1000)
    socket.sndtimeo = int(STALL_S * 1000)
    # Remove the high-water marks. Bounded queues were no faster, and a run sends only a limited number of messages.
    socket.sndhwm = socket.rcvhwm = UNBOUNDED
    try:
        yield socket
    finally:
        context.destroy(linger=0)


def bind(socket: RawSocket, job: Job, channel: Channel) -> None:
    """Bind on ``job.transport``, and send the address and a new CURVE public key to the parent process."""
    public, secret = zmq.curve_keypair()
    if job.transport == CURVE:
        socket.curve_server = True
        socket.curve_secretkey = secret
    socket.bind(f"ipc://{job.home}/socket" if job.transport == UNIX else "tcp://127.0.0.1:*")
    channel.tell(address=socket.getsockopt_string(zmq.LAST_ENDPOINT), server_key=public.decode())


def connect(socket: RawSocket, job: Job) -> None:
    """Connect to the other process, with a new key pair if the transport is CURVE."""
    if job.transport == CURVE:
        socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
        socket.curve_serverkey = job.server_key.encode()
    socket.connect(job.address)


@contextmanager
def connected(kind: int, job: Job) -> Iterator[RawSocket]:
    with opened(kind) as socket:
        connect(socket, job)
        yield socket


def _runner_for(loop: str) -> asyncio.Runner:
    """Return a runner whose event loop has ``add_reader``, which the default loop of Windows lacks."""
    if launcher.IS_WINDOWS:
        return asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)
    return launcher.runner_for(loop)


# -- one way and fan-out -----------------------------------------------------------------------------------------------


def send(channel: Channel, job: Job) -> None:
    """Warm up, and then send up to ``job.count`` messages as fast as possible, with one ``send`` call each."""
    with opened(PATTERNS[job.pattern][0]) as socket:
        if job.duration_s:
            socket.sndhwm = min(QUEUED_MESSAGES, QUEUED_BYTES // job.size)
        if job.subscribers:
            socket.set(zmq.XPUB_NODROP, 1)
            bind(socket, job, channel)
            # A publisher cannot know when every subscriber is connected.
            while not channel.told_within(0.01):
                socket.send(bytes(job.size - 1))
        else:
            connect(socket, job)
            if job.size >= LARGE_BYTES:
                # pyzmq starts a thread for its first zero-copy frame. Trigger that now, before the clock starts.
                zmq.Frame(bytes(job.size), copy=False)
            for _ in range(job.warmup):
                socket.send(bytes(job.size - 1))
            channel.wait()
        watch = Stopwatch()
        send = socket.send
        payload = bytes(job.size)
        copy = job.size < LARGE_BYTES
        sent = 0
        for batch in job.batches(job.count):
            for _ in range(batch):
                send(payload, 0, copy)
            sent += batch
        send(END)
        channel.wait()
        channel.tell(sent=sent, **watch.values())


def receive(channel: Channel, job: Job) -> None:
    """Count the messages of a run: in an ``add_reader`` callback if ``job.loop`` is set, or with blocking calls."""
    with (
        opened(PATTERNS[job.pattern][1]) as socket,
        _runner_for(job.loop) if job.loop else nullcontext() as runner,
    ):
        if job.subscribers:
            connect(socket, job)
            socket.subscribe(b"")
        else:
            bind(socket, job, channel)
        warmed = 0
        # Warm-up messages are one byte shorter than ``job.size``. The first full-size message starts the clock.
        while len(socket.recv_multipart()[-1]) != job.size:
            warmed += 1
            if warmed == job.warmup:
                channel.tell(warm=1)
        watch = Stopwatch()
        # A ROUTER receives a routing id before each message.
        drain = partial(_drain_routed if socket.type == zmq.ROUTER else _drain, socket, job.size < LARGE_BYTES)
        received = 1 + (runner.run(_drain_on_loop(socket, drain)) if runner else drain(0)[0])
        channel.tell(received=received, last_ns=time.monotonic_ns(), **watch.values())
        # Exiting now would take CPU time from the subscribers that are still receiving.
        sys.stdin.read()


def _drain(socket: RawSocket, copy: bool, flags: int) -> tuple[int, bool]:
    """Receive all waiting messages. Returns the message count, and whether the ``END`` marker has arrived."""
    recv = socket.recv
    received = 0
    try:
        while recv(flags, copy):
            received += 1
    except zmq.Again:
        return received, False
    return received, True


def _drain_routed(socket: RawSocket, copy: bool, flags: int) -> tuple[int, bool]:
    recv = socket.recv
    received = 0
    try:
        while recv(flags) and recv(flags, copy):
            received += 1
    except zmq.Again:
        return received, False
    return received, True


async def _drain_on_loop(socket: RawSocket, drain: Callable[[int], tuple[int, bool]]) -> int:
    received = 0
    done = asyncio.Event()

    def on_readable() -> None:
        nonlocal received
        count, has_ended = drain(NOBLOCK)
        received += count
        if has_ended:
            done.set()

    await _watch(socket, on_readable, partial(done_or_stalled, done, lambda: received))
    return received


async def _watch(socket: RawSocket, on_readable: Callable[[], None], until: Callable[[], Awaitable[None]]) -> None:
    asyncio.get_running_loop().add_reader(socket.fileno(), on_readable)
    on_readable()
    await until()
    asyncio.get_running_loop().remove_reader(socket.fileno())


# -- request and reply -------------------------------------------------------------------------------------------------

# Like zmesh, these programs watch the socket's descriptor with ``add_reader``. Using ``zmq.asyncio`` takes 50% longer.
#
# The descriptor is edge-triggered, so each callback must read until ``Again``. A ``send`` can also swallow the
# notification of an incoming message. Code that sends outside a callback must therefore check for messages afterwards.

# These are plain integers, because combining pyzmq's enum flags costs 700 ns per call.
NOBLOCK = int(zmq.NOBLOCK)
SNDMORE = int(zmq.SNDMORE)
DEADLINE_S = 10.0
ID_BYTES = 8  # the request id at the start of a payload


def echo(channel: Channel, job: Job) -> None:
    """Run a ROUTER that echoes each request: from a callback if ``job.loop`` is set, or with blocking calls."""
    with opened(zmq.ROUTER) as socket:
        bind(socket, job, channel)
        if job.loop:
            with _runner_for(job.loop) as runner:
                runner.run(_watch(socket, partial(_echo_all, socket, NOBLOCK), channel.until_ended))
        else:
            _echo_all(socket, 0)


def _echo_all(socket: RawSocket, flags: int) -> None:
    recv, send = socket.recv, socket.send
    try:
        while True:
            peer = recv(flags)
            body = recv(flags)
            send(peer, SNDMORE)
            send(body)
    except zmq.Again:
        return


def request(channel: Channel, job: Job) -> None:
    """Measure the latency of one request at a time on a DEALER, or the throughput with ``job.in_flight`` open."""
    with connected(zmq.DEALER, job) as socket:
        if job.loop:
            with _runner_for(job.loop) as runner:
                channel.tell(**runner.run(_request_on_loop(socket, job)))
        else:
            _request_blocking(socket, job, job.warmup)
            channel.tell(**_request_blocking(socket, job, job.count))


def _request_blocking(socket: RawSocket, job: Job, count: int) -> Values:
    watch = Stopwatch()
    if job.in_flight > 1:
        answered = job.pipeline(socket.send, socket.recv, count)
        return watch.rate(answered, answered)
    send, recv, now, payload = socket.send, socket.recv, time.monotonic_ns, bytes(job.size)
    samples_ns = []
    for batch in job.batches(count, BATCH_REQUESTS):
        for _ in range(batch):
            started = now()
            send(payload)
            recv()
            samples_ns.append(now() - started)
    return watch.latency(samples_ns)


async def _request_on_loop(socket: RawSocket, job: Job) -> Values:
    client = _WindowClient(socket, job) if job.pattern == "window" else _FutureClient(socket, job)
    await client.run(job.warmup)
    watch = Stopwatch()
    if isinstance(client, _WindowClient) or job.in_flight > 1:
        return watch.rate(*await client.run(job.count))
    batches = job.batches(job.count, BATCH_REQUESTS)
    return watch.latency([sample for batch in batches for sample in await time_awaits(client.request, batch)])


class _WindowClient:
    """A client that counts replies in a callback, without futures, and sends a new request for each of them."""

    def __init__(self, socket: RawSocket, job: Job) -> None:
        self._socket = socket
        self._payload = bytes(job.size)
        self._in_flight = job.in_flight
        self._duration_s = job.duration_s or math.inf
        self._deadline = math.inf
        self._unsent = 0
        self._answered = 0
        self._wanted = 0
        self._done = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._on_readable)

    async def run(self, count: int) -> tuple[int, int]:
        """Make up to ``count`` requests. Returns how many were sent, and how many were answered."""
        self._deadline = time.monotonic() + self._duration_s
        self._done.clear()
        self._answered, self._wanted = 0, count
        first = min(count, self._in_flight)
        self._unsent = count - first
        for _ in range(first):
            self._socket.send(self._payload)
        self._on_readable()
        await done_or_stalled(self._done, lambda: self._answered)
        return self._wanted, self._answered

    def _on_readable(self) -> None:
        recv, send, payload = self._socket.recv, self._socket.send, self._payload
        try:
            while True:
                recv(NOBLOCK)
                self._answered += 1
                if self._unsent:
                    self._unsent -= 1
                    send(payload)
                    if not self._unsent % self._in_flight and time.monotonic() >= self._deadline:
                        self._wanted -= self._unsent
                        self._unsent = 0
        except zmq.Again:
            if self._answered == self._wanted:
                self._done.set()


class _FutureClient:
    """A client that matches each reply to a future by its request id, and gives it a deadline, as zmesh does.

    One task checks for timed-out requests every second. Wrapping each request in ``asyncio.timeout`` instead would cost
    a third of the throughput. All requests have the same timeout, so the check can stop at the first unexpired one.
    """

    def __init__(self, socket: RawSocket, job: Job) -> None:
        self._socket = socket
        self._job = job
        self._padding = bytes(job.size - ID_BYTES)
        self._last_id = 0
        self._waiting: dict[bytes, tuple[float, asyncio.Future[bytes]]] = {}
        self._look_scheduled = False
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.fileno(), self._on_readable)

    async def run(self, count: int) -> tuple[int, int]:
        """Make up to ``count`` requests from ``in_flight`` tasks. Returns how many were sent and answered."""
        first_id = self._last_id
        sweeper = asyncio.ensure_future(self._sweep())
        try:
            answered = await asyncio.gather(*(self._request_some(share) for share in self._job.shares(count)))
            return self._last_id - first_id, sum(answered)
        finally:
            sweeper.cancel()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            for deadline, future in self._waiting.values():
                if deadline > time.monotonic():
                    break
                if not future.done():
                    future.set_exception(TimeoutError())

    async def _request_some(self, count: int) -> int:
        answered = 0
        for batch in self._job.batches(count, BATCH_REQUESTS):
            for _ in range(batch):
                try:
                    await self.request()
                except TimeoutError:
                    continue
                answered += 1
        return answered

    async def request(self) -> bytes:
        self._last_id += 1
        key = self._last_id.to_bytes(ID_BYTES, "little")
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting[key] = (time.monotonic() + DEADLINE_S, future)
        self._socket.send(key + self._padding)
        if not self._look_scheduled:
            self._look_scheduled = True
            self._loop.call_soon(self._on_readable)
        return await future

    def _on_readable(self) -> None:
        self._look_scheduled = False
        recv, pop = self._socket.recv, self._waiting.pop
        try:
            while True:
                answer = recv(NOBLOCK)
                _, future = pop(answer[:ID_BYTES])
                if not future.done():
                    future.set_result(answer)
        except zmq.Again:
            return
