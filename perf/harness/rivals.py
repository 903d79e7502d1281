"""Redis, NATS JetStream and etcd as baselines for durable writes, with minimal clients on raw sockets.

A client keeps a fixed number of messages in flight, and parses replies only enough to count them. Each run starts a new
server, with its data on the same disk as zmesh's journals.
"""

from __future__ import annotations

import contextlib
import json
import selectors
import signal
import socket
import struct
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial

from harness.launcher import START_S, Channel, Job
from harness.servers import binary_of, etcd_command, free_port, library, running, temporary_directory
from harness.usage import Stopwatch, latency_values, time_calls

# -- enough of HTTP/2 and gRPC for etcd's Put at full speed (RFC 9113, RFC 7541) ---------------------------------------

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
FIRST_WINDOW = 65_535  # HTTP/2's initial flow-control window, in bytes
# This is the client's receive window, in bytes. It is so large that a benchmark run never exhausts it.
OUR_WINDOW = 1 << 30
READ_BYTES = 1 << 20


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Encode an HTTP/2 frame."""
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def _string(value: bytes) -> bytes:
    return bytes([len(value)]) + value


# These are the HPACK fields of a ``Put`` call. The method, the scheme and two names come from HPACK's static table.
PUT_HEADERS = b"\x83\x86\x04" + _string(b"/etcdserverpb.KV/Put") + b"\x01" + _string(b"etcd")
PUT_HEADERS += b"\0" + _string(b"content-type") + _string(b"application/grpc")
PUT_HEADERS += b"\0" + _string(b"te") + _string(b"trailers")


def _message(key: bytes, value: bytes) -> bytes:
    """Encode a gRPC message: a five-byte prefix, followed by a protobuf ``PutRequest`` for ``key`` and ``value``."""
    size = len(value)
    length = bytes([size & 0x7F | 0x80, size >> 7]) if size > 127 else bytes([size])
    request = b"\x0a" + _string(key) + b"\x12" + length + value
    return b"\x00" + struct.pack(">I", len(request)) + request


class _Connection:
    """An HTTP/2 connection that makes concurrent, identical ``Put`` calls."""

    def __init__(self, peer: socket.socket, body: bytes) -> None:
        self._peer = peer
        self._body = body
        self._next_stream = 1
        self._window = FIRST_WINDOW
        self._buffer = b""
        self.ended = 0
        grant = struct.pack(">I", OUR_WINDOW)
        peer.sendall(PREFACE + frame(SETTINGS, 0, 0, b"") + frame(WINDOW_UPDATE, 0, 0, grant))

    def put(self, in_flight: int, count: int) -> int:
        """Make ``count`` calls, ``in_flight`` at a time, and return how many have ended."""
        first, begun = self.ended, 0
        while self.ended - first < count:
            begun += self.call(min(count, self.ended - first + in_flight) - begun)
            self.read()
        return self.ended - first

    def call(self, count: int) -> int:
        """Start up to ``count`` calls, as flow control allows, and return how many were started."""
        passing = max(0, min(count, self._window // len(self._body)))
        streams = range(self._next_stream, self._next_stream + 2 * passing, 2)
        self._next_stream += 2 * passing
        self._window -= passing * len(self._body)
        headers, body = PUT_HEADERS, self._body
        frames = (frame(HEADERS, END_HEADERS, s, headers) + frame(DATA, END_STREAM, s, body) for s in streams)
        if passing:
            self._peer.sendall(b"".join(frames))
        return passing

    def read(self) -> None:
        """Read from the socket once, and process all complete frames."""
        data = self._peer.recv(READ_BYTES)
        if not data:
            raise ConnectionError("etcd closed the connection")
        buffer, at = self._buffer + data, 0
        while len(buffer) - at >= 9:
            size = int.from_bytes(buffer[at : at + 3], "big")
            if len(buffer) - at < 9 + size:
                break
            stream = int.from_bytes(buffer[at + 5 : at + 9], "big")
            self._take(buffer[at + 3], buffer[at + 4], stream, buffer[at + 9 : at + 9 + size])
            at += 9 + size
        self._buffer = buffer[at:]

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == HEADERS:
            # A gRPC call ends with a HEADERS frame that has the END_STREAM flag.
            self.ended += flags & END_STREAM
        elif kind == WINDOW_UPDATE and stream == 0:
            self._window += int.from_bytes(payload, "big")
        elif kind == PING and not flags & ACK:
            self._peer.sendall(frame(PING, ACK, 0, payload))
        elif kind == SETTINGS and not flags & ACK:
            self._peer.sendall(frame(SETTINGS, ACK, 0, b""))
        elif kind in (RESET, GOAWAY):
            raise ConnectionError(f"etcd ended the calls: {payload!r}")


# -- the servers and their clients -------------------------------------------------------------------------------------


@contextlib.contextmanager
def etcd_cluster(size: int) -> Iterator[tuple[int, list[int]]]:
    """Run etcd servers, and yield the leader's client port and all process ids."""
    ports = [(free_port(), free_port()) for _ in range(size)]

    def leaders() -> list[int]:
        return [port for port, _ in ports if _is_etcd_leader(port)]

    with temporary_directory() as home, contextlib.ExitStack() as stack:
        pids = []
        for number in range(size):
            command = etcd_command(binary_of("etcd"), home, number, ports)
            # The first servers cannot elect a leader alone, so only the last one is awaited.
            is_ready = leaders if number == size - 1 else lambda: True
            pids.append(stack.enter_context(running(command, home, is_ready, signal.SIGKILL)))
        yield leaders()[0], pids


def _is_etcd_leader(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}", START_S) as answer:
            status = json.load(answer)
    except OSError:
        return False
    return bool(status.get("leader") == status["header"]["member_id"])


def connect(job: Job) -> socket.socket:
    """Connect to the server on the port ``job.address``."""
    peer = socket.create_connection(("127.0.0.1", int(job.address)), START_S)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return peer


def _timed(channel: Channel, job: Job, send: Callable[[int], int]) -> None:
    """``job.subscribers`` is the number of connections, each of which sends the same number of messages."""
    send(job.warmup)
    watch = Stopwatch()
    channel.tell(**watch.rate(job.count - job.count % job.subscribers, send(job.count)), **watch.values())


class _Pipeline:
    """Sends the command ``one`` repeatedly on a connection, with up to ``in_flight`` commands unanswered.

    Replies are counted without parsing: each reply contains the byte string ``end`` exactly ``ends`` times.
    """

    def __init__(self, peer: socket.socket, one: bytes, in_flight: int, end: bytes, ends: int = 1) -> None:
        self.peer = peer
        self._one = one
        self._in_flight = in_flight
        self._end = end
        self._ends = ends
        self._seen = self._sent = self._count = 0

    def begin(self, count: int) -> None:
        """Start a run of ``count`` commands by filling the pipeline."""
        self._seen, self._sent, self._count = 0, 0, count
        self._refill()

    def read(self) -> int:
        """Read replies, refill the pipeline, and return the number of replies so far."""
        data = self.peer.recv(READ_BYTES)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._seen += data.count(self._end)
        self._refill()
        return self._seen // self._ends

    def _refill(self) -> None:
        more = min(self._count, self._seen // self._ends + self._in_flight) - self._sent
        if more > 0:
            self.peer.sendall(self._one * more)
            self._sent += more


def _send_all(pipelines: list[_Pipeline], count: int) -> int:
    """Divide ``count`` commands among the pipelines, and return how many were answered."""
    each = count // len(pipelines)
    answered = 0
    with selectors.DefaultSelector() as selector:
        for pipeline in pipelines:
            selector.register(pipeline.peer, selectors.EVENT_READ, pipeline)
            pipeline.begin(each)
        while selector.get_map():
            for key, _ in selector.select():
                if (so_far := key.data.read()) >= each:
                    answered += so_far
                    selector.unregister(key.fileobj)
    return answered


def redis(channel: Channel, job: Job) -> None:
    """Time appending messages to a Redis stream with ``XADD``. Each reply has two lines.

    ``job.subscribers`` is the number of connections to use. Redis reads only 16 KiB (about 50 messages) per connection
    before each fsync, so more connections let it write more messages per fsync.
    """
    words = (b"XADD", b"log", b"*", b"v", bytes(job.size))
    one = b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(connect(job)) for _ in range(job.subscribers)]
        pipelines = [_Pipeline(peer, one, job.in_flight // job.subscribers, b"\n", 2) for peer in peers]
        _timed(channel, job, lambda count: _send_all(pipelines, count))


def redis_py(channel: Channel, job: Job) -> None:
    """Time ``XADD`` through redis-py, in one pipeline of ``job.in_flight`` messages at a time."""
    pipeline = library("redis-py", "redis").Redis("127.0.0.1", int(job.address)).pipeline(transaction=False)
    fields = {b"v": bytes(job.size)}

    def append(count: int) -> int:
        for _ in range(count):
            pipeline.xadd("log", fields)
        return len(pipeline.execute())

    _timed(
        channel, job, lambda count: sum(append(min(left, job.in_flight)) for left in range(count, 0, -job.in_flight))
    )


def nats(channel: Channel, job: Job) -> None:
    """Time publishing to a JetStream stream, which acknowledges each message on the reply subject ``in``."""
    stream = json.dumps({"name": "log", "subjects": ["log"], "storage": "file"}).encode()
    one = b"PUB log in %d\r\n%s\r\n" % (job.size, bytes(job.size))
    with connect(job) as peer:
        options = b'{"verbose":false,"pedantic":false}'
        made = b"SUB made 1\r\nPUB $JS.API.STREAM.CREATE.log made %d\r\n%s\r\n" % (len(stream), stream)
        peer.sendall(b"CONNECT %s\r\n%sSUB in 2\r\n" % (options, made))
        answer = b""
        while b"MSG made" not in answer or not answer.endswith(b"\r\n"):
            answer += peer.recv(READ_BYTES)
        if b'"error"' in answer:
            raise ConnectionError(f"no stream was made: {answer!r}")
        _timed(channel, job, lambda count: _send_all([_Pipeline(peer, one, job.in_flight, b"MSG in ")], count))


def etcd(channel: Channel, job: Job) -> None:
    """Time gRPC ``Put`` calls on one connection: concurrent ones, or one at a time."""
    with connect(job) as peer:
        put = partial(_Connection(peer, _message(b"log", bytes(job.size))).put, job.in_flight)
        if job.in_flight > 1:
            _timed(channel, job, put)
        else:
            put(job.warmup)
            channel.tell(**latency_values(time_calls(partial(put, 1), job.count)))
