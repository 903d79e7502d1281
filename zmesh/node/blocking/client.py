"""``connect`` and ``BlockingClient``, which decides whose node makes a call."""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from functools import lru_cache, partial
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar, Unpack, overload

from zmesh.base.config import NetworkConfig
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, NotJoined, UsageError
from zmesh.functions.remote import CallOptions
from zmesh.functions.service import is_serving_here
from zmesh.functions.signatures import FunctionInfo
from zmesh.functions.thread_pool import SERVED, check_cancelled
from zmesh.node.blocking.node_thread import CLOSE_S, NodeThread, is_exiting, leave
from zmesh.node.blocking.portal import LoopPortal, ThreadWaiter
from zmesh.node.blocking.remotes import (
    BlockingNamedRemote,
    BlockingRemote,
    BlockingRemoteStream,
    blocking_remote_for,
    no_node_found,
    outcome_of,
    shorten,
    with_peers,
)
from zmesh.node.network import AgentNetwork, Context, _TakesAnything

P = ParamSpec("P")
R = TypeVar("R")
MAX_RECEIVED: Final = 8  # clients with different settings that a process keeps for the pickles that it gets
OWN_THREAD: Final = (
    "a blocking call would deadlock the node that runs in this thread: use 'await network.remote(function)(...)' "
    "here. An 'async def' function gets the network from its zmesh.Context; only a plain 'def' may block"
)
_starting = threading.RLock()  # for the node of any client


@exported_from("zmesh")
def connect(config: NetworkConfig | None = None) -> BlockingClient:
    """A client that calls the functions of the mesh without asyncio: ``zmesh.connect().remote(summarize)(text)``.

    This returns at once: the client joins at its first call. Without ``config`` it has the settings of the ``ZMESH_*``
    variables, and within a plain function that a node serves, it calls through that node. Raises
    ``ConfigurationError``.
    """
    return BlockingClient(config)


@exported_from("zmesh")
class BlockingClient:
    """What ``connect`` returns. Make one for the whole program: all threads and forked processes can use it.

    It is a node with ``client=True`` in a background thread. It joins at the first call, again after a failure, and
    again in a forked process. It leaves at ``close``, at the end of ``with``, when nothing refers to it any more, or
    when the program ends. A call that joins can raise what ``AgentNetwork.join_network`` raises.
    """

    _node: NodeThread | None = None

    def __init__(self, config: NetworkConfig | None = None) -> None:
        if config is not None and not isinstance(config, NetworkConfig):
            raise ConfigurationError(
                f"connect takes a NetworkConfig, not {config!r:.100}: write zmesh.connect(), or for example "
                "zmesh.connect(zmesh.NetworkConfig(bootstrap='tcp://HOST:PORT'))"
            )
        self._config = config
        self._is_closed = False

    @overload
    def remote(self, function: str, /, **options: Unpack[CallOptions]) -> BlockingNamedRemote: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: _TakesAnything[P, AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> BlockingRemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: _TakesAnything[P, Coroutine[Any, Any, R]],
        /,
        **options: Unpack[CallOptions],
    ) -> BlockingRemote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: _TakesAnything[P, R], /, **options: Unpack[CallOptions]
    ) -> BlockingRemote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: Callable[Concatenate[Context, P], AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> BlockingRemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Context, P], Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> BlockingRemote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Context, P], R], /, **options: Unpack[CallOptions]
    ) -> BlockingRemote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[P, AsyncIterator[R]], /, **options: Unpack[CallOptions]
    ) -> BlockingRemoteStream[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[P, Iterator[R]], /, **options: Unpack[CallOptions]
    ) -> BlockingRemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> BlockingRemote[P, R]: ...
    @overload
    def remote(self, function: Callable[P, R], /, **options: Unpack[CallOptions]) -> BlockingRemote[P, R]: ...
    def remote(self, function: Callable[..., Any] | str, /, **options: Unpack[CallOptions]) -> object:
        """``AgentNetwork.remote`` without ``await``. It does not join, so it can stand at the top of a module.

        ``on_progress`` is called in the thread that waits for the call. Raises ``UsageError``.
        """
        try:
            return blocking_remote_for(self, function, options)
        except UsageError as error:
            shorten(error)
            raise

    def functions(self, name: str | None = None) -> list[FunctionInfo]:
        """``AgentNetwork.functions``. Raises ``UnknownFunction`` if no other node is found."""
        try:
            portal = self._portal()
            found: list[FunctionInfo] = outcome_of(ThreadWaiter(portal), partial(_functions, portal.network, name))
        except BaseException as error:
            shorten(error)
            raise
        return found

    @overload
    def run(
        self, work: Callable[Concatenate[AgentNetwork, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    def run(self, work: Callable[Concatenate[AgentNetwork, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def run(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``work(network, ...)`` in the node's event loop, await it, and return its result.

        This gives the rest of the API: ``mesh.run(lambda network: network.state.get("key"))``. ``work`` must not block,
        and objects of the network that it returns can only be used within another ``run``. Ctrl-C cancels it.
        """
        try:
            if not callable(work):
                if inspect.iscoroutine(work):  # type: ignore[unreachable]  # a usual mistake
                    work.close()
                raise UsageError(
                    f"run expects a function that takes the network, not {work!r:.100}: write mesh.run(main)"
                )
            portal = self._portal()
            return outcome_of(ThreadWaiter(portal), partial(_run, portal, work, args, kwargs))
        except BaseException as error:
            shorten(error, Exception)
            raise

    def close(self) -> None:
        """Leave the mesh. Open calls are cancelled and raise ``NotJoined``, as all later ones do."""
        with _starting:
            self._is_closed = True
            node = self._node
        if node is not None and node.thread is threading.current_thread():
            node.stop()
        elif node is not None:
            leave([node], CLOSE_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._node is not None and not self._node.is_ended:
            self._node.stop()

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (self._config,)

    def __repr__(self) -> str:
        node = self._node
        is_joined = node is not None and node.loop is not None and not node.is_ended
        if self._is_closed:
            return "<BlockingClient, closed>"
        return "<BlockingClient, joined>" if is_joined else "<BlockingClient, not joined yet>"

    def _portal(self) -> LoopPortal:
        """The portal to the node that makes the calls of this thread."""
        node = self._node
        if asyncio._get_running_loop() is not None and (
            is_serving_here() or (node is not None and node.thread is threading.current_thread())
        ):
            raise UsageError(OWN_THREAD)
        if (served := SERVED.get()) is not None:
            check_cancelled()
            network, awaited = served
            if self._config is None and isinstance(network, AgentNetwork) and not self._is_closed:
                return LoopPortal(network, awaited.get_loop())
        return self._start() if node is None or node.is_ended else node

    def _start(self) -> NodeThread:
        if is_exiting():
            if threading.current_thread() is not threading.main_thread():
                raise SystemExit  # ends a daemon thread without a traceback
            raise NotJoined("the program is exiting, and this client has already left the mesh: make the call earlier")
        with _starting:
            if self._is_closed:
                raise NotJoined("this client is closed: create a new one with zmesh.connect()")
            if self._node is None or self._node.is_ended:
                node = NodeThread(ClientNetwork(_of_client(self._config or NetworkConfig())))
                node.start()
                self._node = node
            return self._node


class ClientNetwork(AgentNetwork):
    """Starts shared state lazily: function calls need none, and ``BlockingClient.run`` starts it for the rest."""

    _delays_state = True


def _of_client(config: NetworkConfig) -> NetworkConfig:
    changed = config.with_changes(client=True)
    object.__setattr__(changed, "found_elsewhere", config.found_elsewhere)  # all workers read the same variables
    return changed


async def _functions(network: AgentNetwork, name: str | None) -> list[FunctionInfo]:
    found = await with_peers(network, network.functions, name)
    if not found and network.is_alone:
        raise no_node_found(network, "no functions are known")
    return found


async def _run(portal: LoopPortal, work: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    try:
        portal.network._node_on_loop.begin_state()
        result = work(portal.network, *args, **kwargs)
        return await result if inspect.isawaitable(result) else result
    finally:
        if isinstance(portal, NodeThread) and not portal.is_ended and not portal.network.is_joined:
            portal.stop()  # ``work`` has left the mesh: the next call joins again


@lru_cache(MAX_RECEIVED)
def _shared(config: NetworkConfig | None) -> BlockingClient:
    return BlockingClient(config)


def _received(config: NetworkConfig | None) -> BlockingClient:
    """The client for a pickled one. A pool pickles it for each task, and its workers join only once."""
    if _shared(config)._is_closed:
        _shared.cache_clear()
    return _shared(config)


def _begin_child() -> None:
    global _starting
    _starting = threading.RLock()
    SERVED.set(None)


os.register_at_fork(after_in_child=_begin_child)
