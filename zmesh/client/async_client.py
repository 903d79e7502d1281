"""``AsyncClient``, and the backend of its remotes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from math import inf
from typing import TYPE_CHECKING, Any, Self, TypeVar, overload

from zmesh.base.config import NetworkConfig
from zmesh.base.lazy import GenericReference, forward_reference, load
from zmesh.base.public import exported_from
from zmesh.client.areas.agents import AsyncRegistry, AttachedMessages
from zmesh.client.areas.jobs import AttachedJob, attached_jobs, spawn_job
from zmesh.client.async_channels import AttachedChannel, Dispatcher
from zmesh.client.attachment import checked_config
from zmesh.client.stub import Stub
from zmesh.errors import HandlerFailed, UsageError
from zmesh.functions.callee import Callee, CallOptions
from zmesh.functions.exceptions import Classes
from zmesh.functions.jobs.handle import Jobs
from zmesh.functions.remote import BaseRemote, PackLater, remote_for
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.clients.messages import Op, Request, decode
from zmesh.node.messenger import Messenger
from zmesh.node.remote_factory import RemoteFactory

if TYPE_CHECKING:  # These are imported on first use.
    from zmesh.client.topics.asynchronous import AsyncClientTopics
    from zmesh.state.api.locks import Locks
    from zmesh.state.api.shared_state import SharedState
    from zmesh.topics.topic import Topic
else:
    Locks = forward_reference("Locks")
    SharedState = forward_reference("SharedState")
    Topic = GenericReference("Topic")

T = TypeVar("T")


@exported_from("zmesh")
class AsyncClient(RemoteFactory, Messenger):
    """``zmesh.connect()`` for asyncio: uses the mesh, and serves nothing. It suits the workers of web servers.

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

    def _remote_for(self, callee: Callee, options: CallOptions) -> BaseRemote:
        return remote_for(AttachedCalls(self._dispatcher, callee, options))

    async def functions(self, name: str | None = None) -> list[FunctionInfo]:
        """List the functions of the mesh, or only the one with ``name``. Raises ``UnknownFunction`` without a node."""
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
    def registry(self) -> AsyncRegistry:
        """The nodes and agents of the mesh."""
        return AsyncRegistry(self._dispatcher)

    @property
    def _messages(self) -> AttachedMessages:
        return AttachedMessages(self._dispatcher)

    @property
    def state(self) -> SharedState:
        """The keys, counters, sets and maps that the mesh shares: ``await mesh.state.counter("visits").add()``."""
        state: SharedState = load("zmesh.client.areas.state").attached_state(self._dispatcher)
        return state

    @property
    def coordinator(self) -> Locks:
        """Locks for the whole mesh: ``async with mesh.coordinator.lock("door"):``."""
        locks: Locks = load("zmesh.client.areas.locks").attached_locks(self._dispatcher)
        return locks

    @property
    def jobs(self) -> Jobs:
        """The jobs of all functions, by their names."""
        return attached_jobs(self._dispatcher)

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


class AttachedCalls:
    """The ``CallBackend`` of a client. Each method sends a request, for which the node uses ``LocalCalls``."""

    def __init__(self, dispatcher: Dispatcher, callee: Callee, options: CallOptions) -> None:
        self._dispatcher = dispatcher
        self._stub = Stub(callee, options)
        self._info: FunctionInfo | None = None
        self.callee = self._stub.callee
        self.options = self._stub.given

    async def _ask(self, op: Op, payload: bytes, read: Callable[[bytes], Any]) -> Any:
        stub = self._stub
        try:
            reply = await self._dispatcher.perform(stub.request(op, payload), stub.on_progress)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None
        return read(reply)

    def outage_limit_s(self, elapsed_s: float) -> float:
        options = self._stub.options
        return min(options.timeout_s or inf, options.idle_timeout_s or inf) - elapsed_s

    async def parameters(self) -> list[str]:
        return decode(await self._dispatcher.perform(self._stub.request(Op.PARAMETERS)), type=list[str])

    async def description(self) -> FunctionInfo | None:
        if self._info is None:
            found = await self._dispatcher.perform(self._stub.request(Op.FUNCTIONS))
            self._info = next(iter(decode(found, type=list[FunctionInfo])), None)
        return self._info

    def call(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.CALL, payload, self._stub.read)

    def call_in_map(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.MAP, payload, self._stub.read_mapped)

    def call_all(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.ALL, payload, self._stub.read_all)

    async def stream(self, payload: bytes | PackLater) -> AsyncGenerator[Any]:
        stub = self._stub
        request = stub.request(Op.STREAM, payload if isinstance(payload, bytes) else await payload())
        try:
            async with aclosing(self._dispatcher.items(request, stub.on_progress)) as items:
                async for item in items:
                    yield stub.read(item)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None

    async def spawn(self, job_id: str | None, payload: bytes, _as_step: object) -> tuple[str, bool]:
        return await spawn_job(self._dispatcher, self._stub.spawn_request(job_id, payload))

    def job(self, function: str, job_id: str, raises: Classes) -> AttachedJob:
        return AttachedJob(self._dispatcher, function, job_id, raises)
