"""The connections of an *attached* blocking client, which uses a running node through a Unix socket.

A thread takes a connection from the pool for one call, map or stream, and reads and writes it itself. So there is no
reader thread and no lock, and greenlets work like threads. A connection with open calls is closed instead of returned,
which cancels those calls: that is safe wherever Ctrl-C has interrupted a read or a write.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakSet

from zmesh.base.system import NO_SIGPIPE
from zmesh.client.attachment import Search
from zmesh.client.connection import CHECK_S, READ_BYTES, Connection, MustResend, OpenCall, TimeLimits, disown_inherited
from zmesh.errors import NotJoined, ProtocolViolation
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.node.clients.messages import Request

# Each idle connection costs the node a file descriptor.
MAX_IDLE_CONNECTIONS: Final = 32
CLOSED: Final = "this client is closed: create a new one with zmesh.connect()"


class ConnectionPool:
    """The idle and the busy connections of one client to its machine's node.

    Any thread may use the pool. It needs no lock, because single operations on lists and dicts are atomic.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self._idle: list[Connection] = []
        # A busy connection belongs to its session. If Ctrl-C prevents its release, it closes when the session is freed.
        self._all: WeakSet[Connection] = WeakSet()

    @property
    def is_attached(self) -> bool:
        return any(connection.is_usable and connection.socket.fileno() >= 0 for connection in self._all)

    def take(self) -> Connection | None:
        """An idle connection, if there is one."""
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            if connection.pid != os.getpid():  # servers such as uWSGI fork without running Python's hooks
                disown_inherited()
            # A socket from before gevent's monkey patching would block all greenlets.
            elif connection.is_usable and type(connection.socket) is socket.socket:
                return connection
            connection.socket.close()

    def open(self, search: Search) -> Connection | None:
        """Open a new connection, or return None if ``search`` finds no node.

        ``search`` is a generator that yields the seconds to sleep between its attempts, and returns the connection.
        Raises ``NotJoined`` if the pool is closed meanwhile.
        """
        try:
            while not self.is_closed:
                time.sleep(next(search))
        except StopIteration as end:
            connection: Connection | None = end.value
            if connection is not None:
                connection.socket.settimeout(CHECK_S)
                self._all.add(connection)
            return connection
        finally:
            search.close()
        raise NotJoined(CLOSED)

    def release(self, connection: Connection, *, is_reusable: bool) -> None:
        if is_reusable and len(self._idle) < MAX_IDLE_CONNECTIONS:
            self._idle.append(connection)
        else:
            connection.socket.close()
        # If this connection has failed, the idle ones are probably broken too, because they lead to the same node.
        if self.is_closed or not connection.is_usable:
            self._close_idle()

    def close(self) -> None:
        """Close the pool. Open calls raise ``NotJoined``, and their own threads then close their connections."""
        self.is_closed = True
        self._close_idle()
        for connection in self._all:
            # In a forked child, shutting down an inherited socket would also end the parent's call.
            if connection.pid == os.getpid():
                with suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)

    def _close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().socket.close()


class AttachedSession:
    """One thread's use of one connection."""

    is_attached = True

    def __init__(self, pool: ConnectionPool, connection: Connection, on_progress: OnProgress | None) -> None:
        self._pool = pool
        self._connection = connection
        self._on_progress = on_progress
        # This is False during a read or a write, and stays False if that is interrupted. The byte stream may then be in
        # the middle of a message, so the connection must not be reused.
        self._is_stream_intact = True

    @property
    def is_usable(self) -> bool:
        return self._connection.is_usable and self._is_stream_intact

    def start(self, request: Request, limits: TimeLimits) -> AttachedAttempt:
        connection = self._connection
        call, data = connection.begin(request, limits, self._on_progress)
        is_sent = connection.is_usable and self.send(data, call)
        if not is_sent and not call.is_done:
            # The node has not received the whole request, so it is safe to send it again.
            connection.end(call, MustResend())
        return AttachedAttempt(self, call)

    def send(self, data: bytes, call: OpenCall) -> bool:
        """Write all of ``data``. Returns False if the node has gone, or the call has timed out."""
        connection = self._connection
        if not self._is_stream_intact:
            return False
        self._is_stream_intact = False
        unsent = memoryview(data)
        while unsent and not call.is_done:
            # ``NO_SIGPIPE`` lets a program survive a restart of its node, even if it has restored the default action of
            # SIGPIPE.
            try:
                sent_bytes = connection.socket.send(unsent, NO_SIGPIPE)
                unsent = unsent[sent_bytes:]
            except TimeoutError:
                if not self.poll():
                    connection.expire(time.monotonic())
            except OSError:  # replies to other calls may still be readable
                connection.is_usable = False
                break
        self._is_stream_intact = not unsent
        return self._is_stream_intact

    def wait(self, call: OpenCall) -> None:
        """Read until the call has an item, or has ended."""
        connection = self._connection
        # Measure the node's silence from now, because nobody was reading the connection before.
        connection.heard_at = time.monotonic()
        check_at = connection.heard_at + CHECK_S
        while not (call.is_done or call.items):
            self._read()
            now = time.monotonic()
            # Read all pending data before checking timeouts, so that a reply counts even if this thread is late.
            if now >= check_at and not self.poll():
                check_at = now + CHECK_S
                connection.expire(now)

    def wait_for_item(self, call: OpenCall, until: float) -> None:
        """Like ``wait``, but it raises ``TimeoutError`` at ``until``, and the call survives Ctrl-C.

        The thread sleeps in a peek, which consumes nothing, so an interruption there loses no bytes.
        """
        connection = self._connection
        if not self._is_stream_intact and connection.is_usable:
            connection.lose()
        connection.heard_at = time.monotonic()
        while not (call.is_done or call.items):
            if self.poll():
                continue
            now = time.monotonic()
            connection.expire(now)
            if now >= until:
                raise TimeoutError
            connection.socket.settimeout(min(CHECK_S, until - now))
            with suppress(OSError):
                connection.socket.recv(1, socket.MSG_PEEK)

    def poll(self) -> bool:
        """Read what has arrived, without waiting. Returns whether there was anything."""
        unix = self._connection.socket
        unix.settimeout(0)
        try:
            return self._read()
        finally:
            unix.settimeout(CHECK_S)

    def _read(self) -> bool:
        """Read once, for at most the socket's timeout, and process the bytes. Returns whether there were any."""
        connection = self._connection
        was_intact = self._is_stream_intact
        self._is_stream_intact = False
        try:
            data = connection.socket.recv(READ_BYTES)
        except TimeoutError, BlockingIOError:
            self._is_stream_intact = was_intact
            return False
        except OSError:
            data = b""
        try:
            connection.receive(data)
        except ProtocolViolation:
            data = b""
        if not data:
            connection.lose(partial(NotJoined, CLOSED) if self._pool.is_closed else None)
        self._is_stream_intact = was_intact
        return bool(data)

    def close(self) -> None:
        connection = self._connection
        is_reusable = self.is_usable and not connection.calls
        for call in list(connection.calls.values()):
            call.end()
        self._pool.release(connection, is_reusable=is_reusable)


class AttachedAttempt:
    """One request on the connection of a session."""

    __slots__ = ("_call", "_session")

    def __init__(self, session: AttachedSession, call: OpenCall) -> None:
        self._session = session
        self._call = call

    @property
    def must_resend(self) -> bool:
        return self._call.must_resend

    def is_ready(self) -> bool:
        if not self._call.is_done:
            self._session.poll()
        return self._call.is_done

    def result(self) -> bytes:
        self._session.wait(self._call)
        return self._call.result()

    def next_item(self, until: float | None = None) -> bytes | None:
        """Return the stream's next item, or None at its end. Send credit to the node, so that it sends more items."""
        call = self._call
        if not call.items:
            credit = call.take_credit()
            if credit:
                self._session.send(credit, call)
        # Items may have arrived while the credit was being sent.
        if not call.items:
            if until is None:
                self._session.wait(call)
            else:
                self._session.wait_for_item(call, until)
        if not call.items:
            # The stream has ended. If it has failed, this call raises its error.
            call.result()
            return None
        item, credit = call.take_item()
        if credit:
            self._session.send(credit, call)
        return item
