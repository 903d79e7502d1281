"""Plain TCP connections of the relay's thread, and the pipes that join two of them.

A *pipe* copies bytes between two connections, in both directions. A periodic *sweep* closes idle pipes, so idle times
are counted in sweeps.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zmesh.base.process.forks import close_direct, direct_descriptors
from zmesh.base.system import keep_alive, limit_unacknowledged, set_no_delay
from zmesh.transport.zeromq import BEHIND_NAT_KEEPALIVE, UNACKED_MS

# The size of one read, which is also the most that one direction of a pipe holds.
CHUNK_BYTES: Final = 256 * 1024
# When all pipes together hold this much for slow receivers, reads shrink to ``SMALL_CHUNK_BYTES``.
MAX_HELD_BYTES: Final = 32 * 1024 * 1024
SMALL_CHUNK_BYTES: Final = 4096
SWEEP_S: Final = 5.0
# A pipe is closed after ten idle minutes. Its users connect again when they need to.
IDLE_SWEEPS: Final = 120
# Once one end of a pipe has closed, the pipe may be idle for only this many sweeps.
CLOSING_SWEEPS: Final = 2
# How long accepting pauses after a failure, such as a lack of file descriptors.
ACCEPT_PAUSE_S: Final = 0.2


class _Owned(socket.socket):
    """A socket that closes when it is collected. A task that is cancelled before it starts cannot close it."""

    def __del__(self) -> None:
        close_direct(self)


def own(plain: socket.socket) -> socket.socket:
    """Take over a TCP socket, and make it non-blocking with keepalives. Close the result with ``close_direct``."""
    connection = _Owned(plain.family, plain.type, plain.proto, plain.detach())
    connection.setblocking(False)
    set_no_delay(connection)
    keep_alive(connection, *BEHIND_NAT_KEEPALIVE)
    limit_unacknowledged(connection, UNACKED_MS)
    # A forked child must not keep the socket open, so list it among those that zmesh has opened directly, without
    # ZeroMQ. ``close_direct`` removes it from that list.
    direct_descriptors.add(connection.fileno())
    return connection


@contextmanager
def released_on_failure(connection: socket.socket) -> Iterator[socket.socket]:
    try:
        yield connection
    except BaseException:
        close_direct(connection)
        raise


async def dial(host: str, port: int) -> socket.socket:
    """Connect to an IP address. Raises ``OSError``."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    with released_on_failure(own(socket.socket(family))) as connection:
        await asyncio.get_running_loop().sock_connect(connection, address)
    return connection


async def receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Read exactly so many bytes. Raises ``OSError``."""
    loop = asyncio.get_running_loop()
    received = b""
    while len(received) < size:
        more = await loop.sock_recv(connection, size - len(received))
        if not more:
            raise ConnectionResetError("the peer closed the connection")
        received += more
    return received


def send_now(connection: socket.socket, data: bytes) -> None:
    """Send a few bytes without blocking. Raises ``OSError``, also if the socket's buffer is full."""
    if connection.send(data) < len(data):
        raise BlockingIOError("the peer is not reading")


async def accept_all(listener: socket.socket, take: Callable[[socket.socket, str], Awaitable[None] | None]) -> None:
    """Pass each accepted connection and its host to ``take``, and close the listener when cancelled.

    ``take`` may return an awaitable, to delay the next connection.
    """
    loop = asyncio.get_running_loop()
    try:
        while True:
            try:
                connection, address = await loop.sock_accept(listener)
            except OSError:
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            host = str(address[0]).removeprefix("::ffff:")
            pause = take(own(connection), host)
            if pause is not None:
                await pause
    finally:
        close_direct(listener)


class Pipes:
    """All pipes of a thread.

    Each pipe is tagged with *owners*, which are any hashable values, such as a node's name or a tunnel. Callers can
    count an owner's pipes to enforce a limit, or close them all.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        # All pipes read into this one buffer, and copy only what they cannot send at once.
        self.buffer = memoryview(bytearray(CHUNK_BYTES))
        self.held_bytes = 0
        self.of_owner: Counter[Hashable] = Counter()
        self._pipes: dict[Pipe, tuple[Hashable, ...]] = {}
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._one_ended = asyncio.Event()

    def __len__(self) -> int:
        return len(self._pipes)

    def join(self, one: socket.socket, other: socket.socket, *owners: Hashable) -> None:
        """Forward between two connections until they end, and then release them."""
        self._pipes[Pipe(self, one, other)] = owners
        self.of_owner.update(owners)
        if self._sweep_timer is None:
            self._sweep_timer = self.loop.call_later(SWEEP_S, self.sweep)

    async def ended(self, owner: Hashable) -> None:
        """Wait until this owner has no pipe."""
        while owner in self.of_owner:
            self._one_ended.clear()
            await self._one_ended.wait()

    def close_of(self, owner: Hashable) -> None:
        for pipe in [pipe for pipe, owners in self._pipes.items() if owner in owners]:
            self.end(pipe)

    def close(self) -> None:
        for pipe in list(self._pipes):
            self.end(pipe)

    def end(self, pipe: Pipe) -> None:
        for owner in self._pipes.pop(pipe):
            self.of_owner[owner] -= 1
            if not self.of_owner[owner]:
                del self.of_owner[owner]
        pipe.close()
        self._one_ended.set()

    def sweep(self) -> None:
        """End the pipes that have been idle for too long."""
        for pipe in list(self._pipes):
            pipe.idle_sweeps += 1
            limit = CLOSING_SWEEPS if pipe.is_closing else IDLE_SWEEPS
            if pipe.idle_sweeps > limit:
                self.end(pipe)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._sweep_timer = self.loop.call_later(SWEEP_S, self.sweep) if self._pipes else None


class Pipe:
    """Two joined connections. Each is read only when all its earlier data has been written to the other.

    So a slow receiver causes backpressure on the sender, and a pipe holds at most one chunk for each direction.
    """

    __slots__ = ("_ends", "_pipes", "_unsent", "idle_sweeps", "is_closing")

    def __init__(self, pipes: Pipes, one: socket.socket, other: socket.socket) -> None:
        self._pipes = pipes
        self._ends = (one, other)
        # The data that waits for room in each end's send buffer.
        self._unsent: dict[socket.socket, bytes] = {}
        self.idle_sweeps = 0
        # Whether one end has finished sending.
        self.is_closing = False
        pipes.loop.add_reader(one.fileno(), self._forward, one, other)
        pipes.loop.add_reader(other.fileno(), self._forward, other, one)

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        """Copy one chunk from ``source`` to ``sink``. If the sink cannot take it all, stop reading the source."""
        pipes = self._pipes
        buffer = pipes.buffer
        try:
            size = source.recv_into(buffer, CHUNK_BYTES if pipes.held_bytes < MAX_HELD_BYTES else SMALL_CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError:
            pipes.end(self)
            return
        self.idle_sweeps = 0
        if not size:
            self._pass_on_end(source, sink)
            return
        has_remainder = self._send(sink, buffer[:size])
        if has_remainder:
            pipes.loop.remove_reader(source.fileno())
            pipes.loop.add_writer(sink.fileno(), self._send_remainder, source, sink)

    def _send(self, sink: socket.socket, data: bytes | memoryview) -> bool:
        """Send as much as the socket takes. Return whether a remainder has to wait."""
        try:
            sent = sink.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            self._pipes.end(self)
            return False
        if sent == len(data):
            return False
        self._unsent[sink] = bytes(data[sent:])
        self._pipes.held_bytes += len(data) - sent
        return True

    def _send_remainder(self, source: socket.socket, sink: socket.socket) -> None:
        """Send the data that waits for ``sink``, and resume reading ``source`` once it is all sent."""
        unsent = self._unsent.pop(sink)
        self._pipes.held_bytes -= len(unsent)
        has_remainder = self._send(sink, unsent)
        is_open = sink.fileno() >= 0
        if is_open and not has_remainder:
            self._pipes.loop.remove_writer(sink.fileno())
            self._pipes.loop.add_reader(source.fileno(), self._forward, source, sink)

    def _pass_on_end(self, source: socket.socket, sink: socket.socket) -> None:
        """Forward the end of a stream as a half-close. A full close would drop data such as a leave message."""
        if self.is_closing:
            self._pipes.end(self)
            return
        self.is_closing = True
        self._pipes.loop.remove_reader(source.fileno())
        # If the sink has ended too, its reader is about to notice that.
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._pipes.held_bytes -= sum(map(len, self._unsent.values()))
        self._unsent.clear()
        for end in self._ends:
            self._pipes.loop.remove_reader(end.fileno())
            self._pipes.loop.remove_writer(end.fileno())
            close_direct(end)
