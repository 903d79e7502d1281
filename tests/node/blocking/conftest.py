"""A worker with an event loop in another thread, so that the test's own thread is free to block."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, config


class Worker:
    """The node ``worker`` of a new mesh. It joins at the first ``serve``."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()
        self.network = zmesh.AgentNetwork(config(home, "worker"))

    def do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, PATIENCE_S), self.loop).result()

    def serve(self, *functions: Callable[..., Any]) -> None:
        if not self.network.is_joined:
            self.do(self.network.join_network())
        for function in functions:
            self.do(self.network.serve(function))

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
        self.do(self.network.leave_network())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.run_until_complete(self.loop.shutdown_default_executor())
        self.loop.close()


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Worker]:
    worker = Worker(tmp_path / "home")
    yield worker
    worker.close()


@pytest.fixture
def mesh(worker: Worker) -> Iterator[zmesh.BlockingClient]:
    with zmesh.connect(config(worker.home, None)) as mesh:
        yield mesh
