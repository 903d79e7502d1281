"""``AsyncBatchStream``: the ``BatchStream`` of an ``AgentNetwork`` or an ``AsyncClient``."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from zmesh.topics.backend import BatchStream, EventBatch

# The generator's next batch, its error, or None at its end.
_Outcome = EventBatch | Exception | None


class AsyncBatchStream(BatchStream):
    """Reads batches from an async generator, one for each request of the reader.

    The generator runs in its own task. If ``receive`` awaited the generator directly, a timeout or a cancellation would
    close it, and so end the subscription.
    """

    def __init__(self, batches: AsyncGenerator[EventBatch]) -> None:
        self._demand = asyncio.Event()
        self._outcomes = asyncio.Queue[_Outcome]()
        # A subscription may outlive the deadline and the trace of the handler that has opened it.
        # Unsupervised: ``receive`` raises its error.
        self._task = asyncio.create_task(_advance(batches, self._demand, self._outcomes), context=contextvars.Context())
        # Readers measure their timeouts with this clock, which is virtual in a simulation.
        self.clock = self._task.get_loop().time

    async def receive(self, timeout_s: float | None) -> EventBatch | None:
        """Return the next batch, or None at the end. The stream stays open after a ``TimeoutError``."""
        if self._outcomes.empty():
            if self._task.done():
                return None
            self._demand.set()
        async with asyncio.timeout(timeout_s):
            outcome = await self._outcomes.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def aclose(self) -> None:
        self._outcomes.put_nowait(None)
        self._task.cancel()
        await asyncio.wait([self._task])

    def __del__(self) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)


async def _advance(
    batches: AsyncGenerator[EventBatch], demand: asyncio.Event, outcomes: asyncio.Queue[_Outcome]
) -> None:
    """Put each batch into ``outcomes``, and wait for ``demand`` before fetching the next one.

    As a method, this would keep the stream alive, and ``__del__`` could never cancel it.
    """
    try:
        async with aclosing(batches):
            async for batch in batches:
                demand.clear()
                outcomes.put_nowait(batch)
                await demand.wait()
    except Exception as error:  # noqa: BLE001 - the reader raises it
        outcomes.put_nowait(error)
    finally:
        outcomes.put_nowait(None)
