"""Loopback ports that forward to the ports of relayed nodes, so that ZeroMQ's sockets can connect as usual.

A relayed node can be reached only by a *call*: a connection that a relay forwards after a handshake, which ZeroMQ
cannot perform. So ZeroMQ connects to a local port instead, and this module makes the call and copies the bytes.

A *pipe* (``pipes.py``) does that copying between two connections. Each pipe is tagged with *owners*, which are any
hashable values. ``Pipes`` counts the pipes of each owner in ``of_owner``, and can close them together. A pipe from here
is owned by its port, for ``MAX_CALLS``, and by the ``PortForwards`` object, so that all such pipes can be closed.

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

from zmesh.base.process.forks import close_direct
from zmesh.base.process.tasks import Tasks
from zmesh.transport.relay.pipes import Pipes, accept_all, own, released_on_failure

LOOPBACK: Final = "127.0.0.1"
# The limit on the pending and open calls of one local port. Any process of this machine can connect there.
MAX_CALLS: Final = 16
# A connection whose call has failed is closed only after this delay, because ZeroMQ reconnects at once.
FAILURE_DELAY_S: Final = 0.25
# Unused ports are closed at this interval. A ZeroMQ socket that still needs its port is either connected, or retries
# more often than this.
UNUSED_S: Final = 30.0

# The result of a call: the connection to the relayed node, and further owners for its pipe.
Called = tuple[socket.socket, tuple[Hashable, ...]]


class _PortForward(Struct, eq=False):
    target: tuple[str, int]
    listener: socket.socket
    port: int
    # Whether the port has been used since the last sweep.
    is_used: bool = True
    # These calls are still being set up, and have no pipe yet.
    pending_calls: int = 0
    # This task accepts connections. Cancelling it closes the listener.
    accepting: asyncio.Task[None] | None = None


class PortForwards:
    """Opens forwarded ports on demand, and closes those that are no longer used.

    Each connection to such a port becomes a call through a relay, and a pipe joins the two.
    """

    def __init__(self, call: Callable[[str, int], Awaitable[Called]], pipes: Pipes, tasks: Tasks) -> None:
        """``call(host, port)`` connects through a relay, or raises ``OSError``."""
        self._call = call
        self._pipes = pipes
        self._tasks = tasks
        self._open: dict[tuple[str, int], _PortForward] = {}
        self._lock = threading.Lock()
        self._sweep_timer: asyncio.TimerHandle | None = None

    def port_for(self, host: str, port: int) -> int:
        """The local port that leads to this port of a relayed node. Safe on any thread. Raises ``OSError``."""
        with self._lock:
            if (forward := self._open.get((host, port))) is None:
                # ``own`` makes the socket non-blocking, and registers it so that a forked child closes it. Accepted
                # connections are registered too. ``close_direct`` closes such a socket and unregisters it.
                listener = own(socket.create_server((LOOPBACK, 0)))
                _, local_port = listener.getsockname()
                forward = self._open[host, port] = _PortForward((host, port), listener, local_port)
                # The loop is closed if the node has left.
                with suppress(RuntimeError):
                    self._pipes.loop.call_soon_threadsafe(self._start, forward)
            forward.is_used = True
            return forward.port

    def _start(self, forward: _PortForward) -> None:
        accepting = accept_all(forward.listener, partial(self._accept, forward))
        forward.accepting = self._tasks.spawn(accepting, "port forward")
        self._sweep_timer = self._sweep_timer or self._pipes.loop.call_later(UNUSED_S, self.sweep)

    def sweep(self) -> None:
        """Close the ports that were not used since the last sweep."""
        with self._lock:
            for target, forward in list(self._open.items()):
                has_calls = forward.pending_calls > 0 or forward in self._pipes.of_owner
                if forward.accepting is not None and not (forward.is_used or has_calls):
                    del self._open[target]
                    forward.accepting.cancel()
                    # The task's traceback refers to the forward, which would be a reference cycle.
                    forward.accepting = None
                # A port with calls survives the next sweep too, because its socket may be about to reconnect.
                forward.is_used = has_calls
        self._sweep_timer = self._pipes.loop.call_later(UNUSED_S, self.sweep) if self._open else None

    def _accept(self, forward: _PortForward, connection: socket.socket, _address: str) -> None:
        forward.is_used = True
        if forward.pending_calls + self._pipes.of_owner[forward] >= MAX_CALLS:
            close_direct(connection)
        else:
            forward.pending_calls += 1
            self._tasks.spawn(self._join(forward, connection), "connection through a relay")

    async def _join(self, forward: _PortForward, connection: socket.socket) -> None:
        """Call the relayed node, and join that call to ZeroMQ's ``connection``. On failure, close the connection."""
        try:
            with suppress(OSError), released_on_failure(connection):
                try:
                    relayed_connection, owners = await self._call(*forward.target)
                except OSError:
                    await asyncio.sleep(FAILURE_DELAY_S)
                    raise
                self._pipes.join(connection, relayed_connection, self, forward, *owners)
        finally:
            forward.pending_calls -= 1
