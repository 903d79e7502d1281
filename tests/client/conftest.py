"""A worker with an event loop in another thread, so that the test's own thread is free to block."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.client.apis import Awaiting
from tests.support.real_meshes import PATIENCE_S, config, until
from zmesh.node.clients.server import accepting_clients


class Worker:
    """The node ``worker`` of a new mesh. It joins at the first ``serve``, and then may accept clients."""

    def __init__(self, home: Path, name: str = "worker", *, accepts_clients: bool, **settings: Any) -> None:
        self.home = home
        self.accepts_clients = accepts_clients
        self._accepting = contextlib.AsyncExitStack()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()
        self.network = zmesh.AgentNetwork(config(home, name, **settings))

    def do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, PATIENCE_S), self.loop).result()

    def serve(self, *functions: Callable[..., Any]) -> None:
        if not self.network.is_joined:
            self.do(self.network.join_network())
            if self.accepts_clients:
                self.accept()
        for function in functions:
            self.do(self.network.serve(function))

    def accept(self, *, is_ready: bool = True) -> None:
        self.clients = self.do(self._accepting.enter_async_context(accepting_clients(self.network, is_ready=is_ready)))

    def stop_accepting(self) -> None:
        self.do(self._accepting.aclose())

    def leave(self) -> None:
        self.stop_accepting()
        self.do(self.network.leave_network())

    def until(self, condition: Callable[[], object], what: str) -> None:
        self.do(until(condition, what))

    def members(self) -> list[str]:
        """The names of all nodes that have ever joined."""
        return sorted(node.node_id for node in self.network.registry.nodes())

    def check_clients_have_left(self, count: int) -> None:
        """Each client that had its own node has said goodbye, and attached ones were never members."""
        if self.accepts_clients:
            assert self.members() == ["worker"]
        else:
            assert self.departures(count) == [True] * count

    def departures(self, count: int) -> list[bool]:
        """Wait until so many clients are gone. For each: whether it has said goodbye."""

        async def watch() -> list[bool]:
            gone = {}
            async for event in self.network.registry.watch():
                if event.node.status is zmesh.NodeStatus.DISCONNECTED:
                    gone[event.node.node_id] = event.node.has_left
                if len(gone) == count:
                    break
            return list(gone.values())

        return self.do(watch())

    def close(self) -> None:
        self.leave()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.run_until_complete(self.loop.shutdown_default_executor())
        self.loop.close()


@pytest.fixture
def make_worker(tmp_path: Path) -> Iterator[Callable[..., Worker]]:
    with contextlib.ExitStack() as stack:

        def make(name: str = "worker", *, accepts_clients: bool = True, **settings: Any) -> Worker:
            worker = Worker(tmp_path / "home", name, accepts_clients=accepts_clients, **settings)
            stack.callback(worker.close)
            return worker

        yield make


@pytest.fixture(params=["attached", "own-node"])
def worker(request: pytest.FixtureRequest, make_worker: Callable[..., Worker]) -> Worker:
    """Each test runs twice: its client attaches to the worker, or starts its own node."""
    return make_worker(accepts_clients=request.param == "attached")


@pytest.fixture
def mesh(worker: Worker) -> Iterator[zmesh.BlockingClient]:
    with zmesh.connect(config(worker.home, None)) as mesh:
        yield mesh


@pytest.fixture(params=["blocking", "async", "network"])
def api_kind(request: pytest.FixtureRequest) -> str:
    """A test can also parametrize this with "blocking-own-node" and "async-own-node"."""
    return request.param


@pytest.fixture
def node(api_kind: str, make_worker: Callable[..., Worker]) -> Worker:
    """The joined node that ``api`` uses."""
    node = make_worker(accepts_clients=not api_kind.endswith("own-node"))
    node.serve()
    return node


@pytest.fixture
def api(api_kind: str, node: Worker) -> Iterator[Any]:
    """The blocking client, an ``AsyncClient`` or the node's ``AgentNetwork``. The test uses each without ``await``."""
    settings = config(node.home, None)
    if api_kind == "network":
        yield Awaiting(node.network, node.loop)
    elif api_kind.startswith("async"):
        with Awaiting(zmesh.AsyncClient(settings), node.loop) as mesh:
            yield mesh
    else:
        with zmesh.connect(settings) as mesh:
            yield mesh
