"""Which abandoned threads keep other work waiting, and which work can still finish beside them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, config, in_loop, until
from zmesh.functions.server import DEFAULT_THREADS
from zmesh.tools.workers.abandoned_threads import AbandonedThreads


class Worker:
    """A node whose function ``hold`` keeps its thread until the end of the test."""

    def __init__(self, network: zmesh.AgentNetwork) -> None:
        self.network = network
        self.internal = ThreadPoolExecutor()
        self.threads = AbandonedThreads(network, self.internal)
        self.begun: list[str] = []
        self.is_over = threading.Event()
        self.tasks: list[asyncio.Future[Any]] = []

    def hold(self, customer: str) -> None:
        self.begun.append(customer)
        self.is_over.wait(PATIENCE_S)

    async def serve(self, **options: Any) -> Any:
        def hold(customer: str) -> None:
            self.hold(customer)

        await self.network.serve(zmesh.function(**options)(hold))
        return self.network.remote("hold")

    def start(self, work: Awaitable[Any]) -> asyncio.Future[Any]:
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]

    async def abandon(self, *calls: Awaitable[Any]) -> None:
        tasks = list(map(self.start, calls))
        await until(lambda: len(self.begun) == len(calls), "the calls run")
        for task in tasks:
            task.cancel()
        await until(lambda: len(self.threads.running()) == len(calls), "the threads are abandoned")

    async def until_blocked(self) -> None:
        await until(lambda: self.threads.blocking(0.0), "other work waits")


@asynccontextmanager
async def running_worker(home: Path) -> AsyncIterator[Worker]:
    async with zmesh.AgentNetwork(config(home, "desk")) as network:
        worker = Worker(network)
        try:
            yield worker
        finally:
            worker.is_over.set()
            await asyncio.gather(*worker.tasks, return_exceptions=True)
        await until(lambda: not worker.threads.running(), "the abandoned threads end")
    worker.internal.shutdown()


@pytest.mark.parametrize("concurrency", [1, None])
@in_loop
async def test_abandoned_calls_block_only_when_another_call_waits(tmp_path: Path, concurrency: int | None) -> None:
    async with running_worker(tmp_path) as worker:
        hold = await worker.serve(concurrency=concurrency)
        await worker.abandon(*(hold("ada") for _ in range(concurrency or DEFAULT_THREADS)))
        assert not worker.threads.blocking(0.0)
        waiting = worker.start(hold("bob"))
        await worker.until_blocked()
        assert not worker.threads.blocking(PATIENCE_S), "the threads are younger than that"
        assert not worker.threads.has_live_work()
        waiting.cancel()
        await until(lambda: not worker.threads.blocking(0.0), "no call waits any more")


@in_loop
async def test_a_call_that_waits_for_a_slot_at_the_worker_is_no_live_work(tmp_path: Path) -> None:
    async with running_worker(tmp_path) as worker:
        hold = await worker.serve(concurrency=1)
        await worker.abandon(hold("ada"))
        (agent,) = worker.network.registry.agents("hold")
        caller = await worker.network.register_agent(7, [])
        worker.start(caller.request(agent.agent_id, zmesh.pack({"customer": "bob"})))
        await worker.until_blocked()
        assert not worker.threads.has_live_work()


@in_loop
async def test_a_call_beside_an_abandoned_thread_is_live_work(tmp_path: Path) -> None:
    async with running_worker(tmp_path) as worker:
        hold = await worker.serve()
        await worker.abandon(hold("ada"))
        worker.start(hold("bob"))
        await until(lambda: "bob" in worker.begun, "the call runs")
        assert worker.threads.has_live_work()
        assert not worker.threads.blocking(0.0)


@pytest.mark.parametrize(
    "limit", [{"concurrency": 2}, {"concurrency_key": "customer"}], ids=["for a slot", "for a concurrency key"]
)
@in_loop
async def test_a_cancelled_job_blocks_only_when_another_job_waits(tmp_path: Path, limit: dict[str, Any]) -> None:
    async with running_worker(tmp_path) as worker:
        hold = await worker.serve(durable=True, **limit)
        cancelled = await hold.spawn("ada")
        await until(lambda: worker.begun, "the job runs")
        await cancelled.cancel()
        await until(lambda: worker.threads.running() and not worker.threads.has_live_work(), "only its thread is left")
        await hold.spawn("bob")
        await until(lambda: "bob" in worker.begun, "the other job runs")
        assert worker.threads.has_live_work()
        await until(lambda: not worker.threads.blocking(0.0), "the dispatcher has no ready job")
        await hold.spawn("ada")
        await worker.until_blocked()


@in_loop
async def test_an_abandoned_call_of_an_executor_blocks_only_that_executor(tmp_path: Path) -> None:
    with ThreadPoolExecutor(1) as executor:
        async with running_worker(tmp_path) as worker:
            loop = asyncio.get_running_loop()
            await worker.abandon(loop.run_in_executor(executor, worker.hold, "ada"))
            await asyncio.to_thread(int)
            assert not worker.threads.blocking(0.0)
            waiting = worker.start(loop.run_in_executor(executor, worker.hold, "bob"))
            await worker.until_blocked()
            waiting.cancel()
            await until(lambda: not worker.threads.blocking(0.0), "no call waits any more")
