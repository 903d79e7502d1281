"""Ports on the loopback interface that stand in for those of guests, so that ZeroMQ's sockets connect as always.

ZeroMQ's option ``SOCKS_PROXY`` is not used. With libzmq 4.3.5 it aborts the process if a socket is closed after the
proxy has refused it, and it reads past the end of a buffer if the proxy's answer comes in pieces.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct

from zmesh.base.process.tasks import Tasks
from zmesh.transport.relay.pipes import Pipes, accept_all, own, release, released_on_failure

LOOPBACK: Final = "127.0.0.1"
MAX_CALLS: Final = 16  # at one stand-in, under way or joined: any process of this machine can connect there
FAILED_S: Final = 0.25  # before a connection whose call has failed is closed, since ZeroMQ tries again at once
UNUSED_S: Final = 30.0  # between two reviews: a socket of ZeroMQ is connected, or tries that every few seconds

Called = tuple[socket.socket, tuple[Hashable, ...]]  # a connection to a guest, and the owners of a pipe to it


class _StandIn(Struct, eq=False):
    place: tuple[str, int]
    listener: socket.socket
    port: int
    is_used: bool = True  # since the last review
    calling: int = 0
    accepting: asyncio.Task[None] | None = None


class PortForwards:
    """Opens them when they are asked for, and closes those that are not used any more."""

    def __init__(self, call: Callable[[str, int], Awaitable[Called]], pipes: Pipes, tasks: Tasks) -> None:
        """``call(host, port)`` raises ``OSError``. Each pipe is also owned by this object."""
        self._call = call
        self._pipes = pipes
        self._tasks = tasks
        self._open: dict[tuple[str, int], _StandIn] = {}
        self._lock = threading.Lock()
        self._reviewing: asyncio.TimerHandle | None = None

    def port_for(self, host: str, port: int) -> int:
        """The local port that leads to this port of a guest. Safe on any thread. Raises ``OSError``."""
        with self._lock:
            if (stand_in := self._open.get((host, port))) is None:
                listener = own(socket.create_server((LOOPBACK, 0)))
                stand_in = self._open[host, port] = _StandIn((host, port), listener, listener.getsockname()[1])
                with suppress(RuntimeError):  # the node has left
                    self._pipes.loop.call_soon_threadsafe(self._start, stand_in)
            stand_in.is_used = True
            return stand_in.port

    def _start(self, stand_in: _StandIn) -> None:
        accepting = accept_all(stand_in.listener, partial(self._accept, stand_in))
        stand_in.accepting = self._tasks.spawn(accepting, "stand-in")
        self._reviewing = self._reviewing or self._pipes.loop.call_later(UNUSED_S, self.review)

    def review(self) -> None:
        """Close those that were not used since the last review."""
        with self._lock:
            for place, stand_in in list(self._open.items()):
                has_calls = stand_in.calling > 0 or stand_in in self._pipes.of_owner
                if stand_in.accepting is not None and not (stand_in.is_used or has_calls):
                    del self._open[place]
                    stand_in.accepting.cancel()
                stand_in.is_used = has_calls  # its socket may be about to connect again
        self._reviewing = self._pipes.loop.call_later(UNUSED_S, self.review) if self._open else None

    def _accept(self, stand_in: _StandIn, connection: socket.socket, _address: str) -> None:
        stand_in.is_used = True
        if stand_in.calling + self._pipes.of_owner[stand_in] >= MAX_CALLS:
            release(connection)
        else:
            stand_in.calling += 1
            self._tasks.spawn(self._join(stand_in, connection), "call through a relay")

    async def _join(self, stand_in: _StandIn, connection: socket.socket) -> None:
        try:
            with suppress(OSError), released_on_failure(connection):
                try:
                    called, owners = await self._call(*stand_in.place)
                except OSError:
                    await asyncio.sleep(FAILED_S)
                    raise
                self._pipes.join(connection, called, self, stand_in, *owners)
        finally:
            stand_in.calling -= 1
