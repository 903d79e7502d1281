"""``AsyncClient``, and its remotes: those of ``AgentNetwork``, with the client's node in place of an agent."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from math import inf
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, overload

from zmesh.base.config import NetworkConfig
from zmesh.base.lazy import forward_reference, load
from zmesh.base.model import Capability
from zmesh.base.public import exported_from
from zmesh.client.async_channels import AttachedChannel, Dispatcher
from zmesh.client.attachment import checked_config
from zmesh.client.stub import Stub
from zmesh.errors import HandlerFailed, UsageError
from zmesh.functions.callee import MAP_AHEAD, Callee, CallOptions
from zmesh.functions.remote import BaseRemote, NamedRemote, Positional, Remote, RemoteStream
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.clients.messages import Op, Request, decode
from zmesh.node.remote_factory import RemoteFactory

if TYPE_CHECKING:  # they are imported when a program first uses a job
    from zmesh.client.topics.asynchronous import AsyncClientTopics
    from zmesh.functions.jobs.handle import Job
    from zmesh.functions.jobs.service import Jobs
    from zmesh.topics.topic import Topic
else:
    Topic = forward_reference("Topic")
    Jobs = forward_reference("Jobs")

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


@exported_from("zmesh")
class AsyncClient(RemoteFactory):
    """``zmesh.connect()`` for asyncio: calls functions and jobs, and serves none. It suits the workers of web servers.

        async with zmesh.AsyncClient() as mesh:
            print(await mesh.remote(greet)("Ada"))

    At its first call it attaches to a ``zmesh-node`` of its machine, and it reattaches when that node restarts. If
    there is none, it runs a node with ``client=True`` on the program's event loop, until it can attach. A call that
    starts that node can raise what ``AgentNetwork.join_network`` raises. All tasks of one event loop can share it.
    """

    def __init__(self, config: NetworkConfig | None = None) -> None:
        """Without ``config`` it has the settings of the ``ZMESH_*`` variables. Raises ``ConfigurationError``."""
        self._dispatcher = Dispatcher(checked_config(config, "AsyncClient"))
        self._topics: AsyncClientTopics | None = None

    def _remote_for(self, function: Callable[..., Any] | str, options: CallOptions) -> BaseRemote:
        stub = Stub(Callee.of(function), options)
        if stub.callee.signature is None:
            return ClientNamedRemote(self._dispatcher, stub)
        return (ClientRemoteStream if stub.callee.is_stream else ClientRemote)(self._dispatcher, stub)

    async def functions(self, name: str | None = None) -> list[FunctionInfo]:
        """As ``AgentNetwork.functions``. Raises ``UnknownFunction`` if no node is found."""
        if name is not None and not isinstance(name, str):
            raise UsageError(f"functions() takes the name of a function, not {name!r:.100}")
        return decode(await self._dispatcher.perform(Request(Op.FUNCTIONS, name or "")), type=list[FunctionInfo])

    @overload
    def topic(self, name: str, kind: type[T]) -> Topic[T]: ...
    @overload
    def topic(self, name: str, kind: object = ...) -> Topic[Any]: ...
    def topic(self, name: str, kind: object = Any) -> Topic[Any]:
        """Return a topic to publish or subscribe to: ``await mesh.topic("sensors.hall", float).publish(21.5)``.

        Args:
            name: Tokens separated by dots. For subscribing, ``*`` matches one token, and a final ``>`` the rest.
            kind: The type of the values, which can be any type that a function can take.

        Raises:
            UsageError: The name is invalid, or the type cannot be serialized.
        """
        if self._topics is None:
            self._topics = load("zmesh.client.topics.asynchronous").AsyncClientTopics(self._dispatcher)
        from zmesh.topics.topic import Topic

        return Topic(self._topics, name, kind)

    @property
    def jobs(self) -> Jobs:
        """As ``AgentNetwork.jobs``."""
        load("zmesh.client.areas.jobs")
        from zmesh.client.areas.jobs import AsyncClientJobs

        return AsyncClientJobs(self._dispatcher)

    async def close(self) -> None:
        """Detach, or leave the mesh. Open calls are cancelled and raise ``NotJoined``, as later ones do."""
        try:
            if self._topics is not None:
                await self._topics.close()
        finally:
            await self._dispatcher.close()

    async def __aenter__(self) -> Self:
        """A closed client can be entered again, as the lifespan of an application is in its tests."""
        self._dispatcher.reopen()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        channel = self._dispatcher.channel
        if self._dispatcher.is_closed:
            return "<AsyncClient, closed>"
        if channel is None or not channel.is_usable:
            return "<AsyncClient, not joined yet>"
        return "<AsyncClient, attached>" if isinstance(channel, AttachedChannel) else "<AsyncClient, joined>"


class BaseClientRemote(BaseRemote):
    """Each method of ``BaseRemote`` that needs a node becomes a request, for which the node runs that method."""

    def __init__(self, dispatcher: Dispatcher, stub: Stub) -> None:
        self.name = stub.name
        self._callee = stub.callee
        self._signature = stub.callee.signature
        self._read = stub.read
        self._to = stub.options.to or Capability(stub.name)
        self._ahead = stub.options.ahead or MAP_AHEAD
        self._dispatcher = dispatcher
        self._stub = stub
        self._info: FunctionInfo | None = None

    async def _ask(self, op: Op, args: Positional, kwargs: dict[str, Any]) -> bytes:
        stub = self._stub
        request = stub.request(op, await self._pack(args, kwargs))
        try:
            return await self._dispatcher.perform(request, stub.on_progress)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None

    def _outage_limit_s(self, elapsed_s: float) -> float:
        options = self._stub.options
        return min(options.timeout_s or inf, options.idle_timeout_s or inf) - elapsed_s

    async def _names(self) -> list[str]:
        return decode(await self._dispatcher.perform(self._stub.request(Op.PARAMETERS)), type=list[str])

    async def _description(self) -> FunctionInfo | None:
        if self._info is None:
            found = await self._dispatcher.perform(self._stub.request(Op.FUNCTIONS))
            self._info = next(iter(decode(found, type=list[FunctionInfo])), None)
        return self._info

    async def _answer(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> Any:
        return self._read(await self._ask(Op.CALL, args, kwargs))

    async def _collect(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> Any:
        return self._stub.read_mapped(await self._ask(Op.MAP, args, kwargs))

    async def _all(self, args: Positional, kwargs: dict[str, Any]) -> dict[str, Any]:
        return self._stub.read_all(await self._ask(Op.ALL, args, kwargs))

    async def _items(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> AsyncGenerator[Any]:
        stub = self._stub
        request = stub.request(Op.STREAM, await self._pack(args, kwargs))
        try:
            async with aclosing(self._dispatcher.items(request, stub.on_progress)) as items:
                async for item in items:
                    yield self._read(item)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None

    async def _spawn(self, job_id: str | None, args: Positional, kwargs: dict[str, Any]) -> Job[Any]:
        load("zmesh.client.areas.jobs")
        from zmesh.client.areas.jobs import spawn_job

        request = self._stub.spawn_request(job_id, await self._pack(args, kwargs))
        return await spawn_job(self._dispatcher, self._stub, request)

    def _job_handle(self, job_id: str, *, is_new: bool = False) -> Job[Any]:
        load("zmesh.client.areas.jobs")
        from zmesh.client.areas.jobs import AsyncClientJob

        return AsyncClientJob(self._dispatcher, self._stub, job_id, is_new=is_new)


class ClientRemote(BaseClientRemote, Remote[P, R]):
    """A ``Remote`` of an ``AsyncClient``."""


class ClientRemoteStream(BaseClientRemote, RemoteStream[P, R]):
    """A ``RemoteStream`` of an ``AsyncClient``."""


class ClientNamedRemote(BaseClientRemote, NamedRemote):
    """A ``NamedRemote`` of an ``AsyncClient``."""
