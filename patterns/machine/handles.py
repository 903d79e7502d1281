"""The base classes of the patterns' public clients, servers and proxies.

A *handle* is the object that a user holds. It wraps a driver, which runs the pattern's state machine. Each pattern has
a private class with its constructor, such as ``_LazyPirateClient``. Its two public classes combine that class with
``BlockingHandle`` or ``AsyncHandle``, which choose the driver. The other classes here add a method each.

``Item`` is the type of what the state machine delivers to the user, such as a reply.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Generic, Self

from zmesh.errors import UsageError
from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.callers import current_caller, name_of_caller
from zmesh.patterns.machine.driver import Driver
from zmesh.patterns.machine.protocol import Item, PatternMachine
from zmesh.patterns.machine.sockets import Context, SocketConfigs


class Handle(ABC, Generic[Item]):
    """The common base of a pattern's blocking class and its asyncio class."""

    _driver: Driver[Item]

    def dropped(self) -> int:
        """Return how many messages this object has dropped at a limit, or by closing. A warning tells why."""
        return self._driver.losses.total

    @abstractmethod
    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        """Create the blocking or asyncio driver that runs the state machine. Constructors call this last."""


class BlockingHandle(Handle[Item]):
    """The base class of blocking pattern objects.

    The constructor opens the sockets. Any thread may call the object. Requests run one at a time.
    """

    _driver: BlockingDriver[Item]

    def close(self) -> None:
        """Close the sockets, after sending the queued messages for as long as they move, but at most 30 s.

        The limit is one second for a client, after an exception, and for a stalled peer. ``zmq.LINGER`` replaces both.
        """
        self._driver.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        self._driver = BlockingDriver(machine, configs, context, type(self).__name__)


class StoppableHandle(BlockingHandle[Item]):
    """A blocking pattern object that can be interrupted by calling ``stop``."""

    def stop(self) -> None:
        """Make a call such as ``run``, ``serve`` or ``receive`` return, once any current request is finished.

        You may call this from any thread, or from a signal handler.
        """
        self._driver.stop()


class PollableHandle(StoppableHandle[Item]):
    """A blocking pattern object that another event loop can drive."""

    def fileno(self) -> int:
        """Return a file descriptor for a ``zmq.Poller``, a selector or a GUI's event loop.

        The descriptor is readable while a message is waiting or a timer is due. Then call this object without waiting:
        ``receive(0)``, ``next(0)``, ``run(0)`` or ``serve(handle, for_s=0)``. Not every such call finds a message.
        The descriptor stays valid until ``close``. Do not read from it.

        Raises:
            UsageError: The object is closed.
        """
        return self._driver.fileno()


class BlockingService(PollableHandle[Item]):
    """A blocking service, such as a broker or a proxy, that handles messages while its ``run`` method is running."""

    def run(self, for_s: float | None = None) -> None:
        """Serve for ``for_s`` seconds, or until ``stop`` is called or Ctrl-C is pressed.

        ``run(0)`` handles the messages that have already arrived, and returns.
        """
        self._driver.run(for_s)


class AsyncHandle(Handle[Item]):
    """The base class of asyncio pattern objects. ``async with`` opens the object on the running loop, and closes it."""

    _driver: AsyncDriver[Item]

    async def __aenter__(self) -> Self:
        await self._driver.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._driver.close()

    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        self._driver = AsyncDriver(machine, configs, context, type(self).__name__)


class Listener(Handle[Item]):
    """A pattern object with one listening socket."""

    _listening_socket: str

    def endpoint(self, *, host: str | None = None) -> str:
        """Return the listening address, including the port that was chosen for ``tcp://...:*``.

        Args:
            host: The name or IP address by which peers reach this machine, such as ``"127.0.0.1"``. Without it, the
                host of ``tcp://*:...`` is ``[::]``, to which a default pyzmq socket cannot connect.
        """
        return self._driver.endpoint(self._listening_socket, host)


class DirectServer(Handle[Item]):
    """A server to which clients connect without a broker, so that it can tell who they are."""

    def caller(self) -> str | None:
        """In a handler, return the client's name, or None if no ``IronhouseDoor`` has authenticated the client.

        Raises:
            UsageError: No handler is running in this thread or task.
        """
        routing_id = current_caller.get(b"")
        if not routing_id:
            raise UsageError("caller() works only inside the handler that was passed to serve()")
        return name_of_caller(routing_id)


class NamedListener(Handle[None]):
    """A pattern object with several listening sockets."""

    def endpoint(self, name: str, *, host: str | None = None) -> str:
        """Return the address of the socket ``name``, including the port that was chosen for ``tcp://...:*``.

        If given, ``host`` replaces the address's host, such as the wildcard of ``tcp://*:...``.
        """
        return self._driver.endpoint(name, host)
