"""Nodes that run in a thread, for tests that block while they drive a browser."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any, NamedTuple


class Background[T](NamedTuple):
    """The value of a context manager that was entered on the event loop of another thread."""

    value: T
    loop: asyncio.AbstractEventLoop

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()


@contextmanager
def in_background[T](manager: AbstractAsyncContextManager[T]) -> Iterator[Background[T]]:
    entered: Future[Background[T]] = Future()
    ended: Future[None] = Future()

    async def hold() -> None:
        loop = asyncio.get_running_loop()
        # A pool that grows during a test would look like a thread that the test has left open.
        loop.set_default_executor(ThreadPoolExecutor(1))
        await asyncio.to_thread(int)
        async with manager as value:
            entered.set_result(Background(value, loop))
            await asyncio.wrap_future(ended)

    with ThreadPoolExecutor(1) as thread:
        holding = thread.submit(asyncio.run, hold())
        try:
            wait([entered, holding], return_when=FIRST_COMPLETED)
            yield entered.result(timeout=0)
        finally:
            ended.set_result(None)
            holding.result()
