"""``AsyncClient``, the client for asyncio."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self, TypeVar, overload

from zmesh.base.config import NetworkConfig
from zmesh.base.interpreter.internals import running_loop
from zmesh.base.lazy import GenericReference, forward_reference, load, load_cached
from zmesh.base.public import exported_from
from zmesh.client.areas.agents import AsyncRegistry, AttachedMessages
from zmesh.client.async_channels import AttachedChannel, Dispatcher
from zmesh.client.attachment import checked_config
from zmesh.errors import UsageError
from zmesh.node.clients.messages import Op, Request
from zmesh.node.function_types import CallOptions, FunctionInfo, Jobs, Target
from zmesh.node.messenger import Messenger
from zmesh.node.remote_factory import RemoteFactory

# A client must start quickly, so ``load`` and its cached form ``load_cached`` import most modules on first use. At run
# time, placeholders stand for their types, so that ``typing.get_type_hints`` still works.
if TYPE_CHECKING:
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

    def _remote_for(self, function: Target, key: str | None, options: CallOptions) -> object:
        return load_cached("zmesh.client.async_remotes").attached_remote_for(self._dispatcher, function, key, options)

    async def functions(self, name: str | None = None) -> list[FunctionInfo]:
        """List the functions of the mesh, or only the one with ``name``. Raises ``UnknownFunction`` without a node."""
        from zmesh.client.stub import decode_functions

        if name is not None and not isinstance(name, str):
            raise UsageError(f"functions() takes the name of a function, not {name!r:.100}")
        return decode_functions(await self._dispatcher.perform(Request(Op.FUNCTIONS, name or "")))

    @overload
    def topic(self, name: str, kind: type[T], *, batch: bool = ..., wait: bool = ...) -> Topic[T]: ...
    @overload
    def topic(self, name: str, kind: object = ..., *, batch: bool = ..., wait: bool = ...) -> Topic[Any]: ...
    def topic(self, name: str, kind: object = Any, *, batch: bool = False, wait: bool = True) -> Topic[Any]:
        """Return a topic to publish or subscribe to: ``await mesh.topic("sensors.hall", float).publish(21.5)``.

        Args:
            name: Tokens separated by dots. For subscribing, ``*`` matches one token, and a final ``>`` the rest.
            kind: The type of the values, which can be any type that a function can take.
            batch: Under a policy, let even the topic's first event join a burst. A later call then raises its refusal.
            wait: If false, ``publish`` never waits for a subscriber, not even for one with ``Overflow.BLOCK``. One that
                has no room misses the event, and is told so. Durable events are never dropped.

        Raises:
            UsageError: The name is invalid, or the type cannot be serialized.
        """
        if self._topics is None:
            self._topics = load("zmesh.client.topics.asynchronous").AsyncClientTopics(self._dispatcher)
        from zmesh.topics.topic import Topic

        backend = self._topics.with_batch() if batch else self._topics
        return Topic(backend, name, kind, wait=wait)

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
        jobs: Jobs = load_cached("zmesh.client.areas.jobs").attached_jobs(self._dispatcher)
        return jobs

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
        if running_loop() is None:
            return  # A forked child is leaving the block. The connection stays with its parent.
        await self.close()

    def __repr__(self) -> str:
        channel = self._dispatcher.channel
        if self._dispatcher.is_closed:
            return "<AsyncClient, closed>"
        if channel is None or not channel.is_usable:
            return "<AsyncClient, not joined yet>"
        return "<AsyncClient, attached>" if isinstance(channel, AttachedChannel) else "<AsyncClient, joined>"
