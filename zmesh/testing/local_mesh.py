"""``LocalMesh``: a real mesh of one node within a test's process. The fixture ``local_mesh`` provides it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from typing import Any

from zmesh.base.config import NetworkConfig
from zmesh.base.public import exported_from
from zmesh.client.blocking import BlockingClient
from zmesh.client.node_thread import CLOSE_TIMEOUT_S, NodeThread, leave, run_in
from zmesh.errors import UsageError
from zmesh.node.clients.server import accepting_clients
from zmesh.node.function_types import Middleware
from zmesh.node.network import AgentNetwork

Lifespan = Callable[[AgentNetwork], AbstractAsyncContextManager[object]]


@exported_from("zmesh.testing")
class LocalMesh(BlockingClient):
    """A worker in a background thread, and a blocking client that is attached to it.

        def test_double(local_mesh):
            local_mesh.serve(double)
            assert local_mesh.remote(double).spawn(21).result() == 42

    Serialization, threads, jobs and time are real. Other clients with the same home directory attach to the worker too.
    """

    def __init__(self, config: NetworkConfig) -> None:
        """Start the worker. Raises what ``AgentNetwork.join_network`` raises."""
        super().__init__(config)
        self.config = config
        """The settings with which further nodes can join this mesh."""
        self._worker = NodeThread(AgentNetwork(config))
        with ExitStack() as stack:
            self._worker.start()
            stack.callback(leave, [self._worker], CLOSE_TIMEOUT_S)
            stack.enter_context(self._enter_on_worker(accepting_clients))
            self._cleanup = stack.pop_all()

    def serve(
        self, *functions: Callable[..., object], middleware: Sequence[Middleware] = (), lifespan: Lifespan | None = None
    ) -> None:
        """Serve functions, subscribers or actors on the test's worker.

        Args:
            *functions: What to serve. Anything that cannot be served raises ``UsageError``.
            middleware: ``@zmesh.middleware`` functions that surround each call, job and step.
            lifespan: A ``@zmesh.lifespan``, whose startup code runs first. Its shutdown code runs at ``close``.
        """
        # The import is deferred, because the core of zmesh must work without ``zmesh.functions``.
        from zmesh.functions.decorator import is_lifespan

        if lifespan is not None:
            if not is_lifespan(lifespan):
                raise UsageError(f"lifespan={lifespan!r:.100} must be a function with @zmesh.lifespan")
            self._cleanup.enter_context(self._enter_on_worker(lifespan))
        for function in functions:
            self.run(AgentNetwork.serve, function, middleware=middleware)

    def run(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``work(network, ...)`` on the worker's event loop, await it, and return its result."""
        return run_in(self._worker, work, args, kwargs)

    def close(self) -> None:
        """Run the shutdown code of the lifespans, and stop the worker."""
        with self._cleanup:
            super().close()

    @contextmanager
    def _enter_on_worker(self, lifespan: Lifespan) -> Iterator[None]:
        """Keep an async context open on the worker's event loop, for the duration of a blocking ``with``.

        One task both enters and leaves the context, because a task group inside it must end in the task that began it.
        """
        entered: Future[None] = Future()
        released: Future[None] = Future()

        async def hold() -> None:
            async with lifespan(self._worker.network):
                entered.set_result(None)
                # Without the shield, cancelling this task would cancel ``released``, and ``set_result`` would fail.
                await asyncio.shield(asyncio.wrap_future(released))

        loop = self.run(lambda _network: asyncio.get_running_loop())
        holding = asyncio.run_coroutine_threadsafe(hold(), loop)
        wait((entered, holding), return_when=FIRST_COMPLETED)
        if holding.done():
            # The startup code has failed, so raise its exception.
            holding.result()
        try:
            yield
        finally:
            released.set_result(None)
            holding.result(CLOSE_TIMEOUT_S)
