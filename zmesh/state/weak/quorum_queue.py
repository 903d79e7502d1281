"""Limits the QUORUM operations in flight, so that a burst waits at its source instead of timing out.

A QUORUM operation is a read or write of the weak store that waits for a majority of its key's replicas.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from typing import Final

from zmesh.state.channel import MAX_QUEUED_BYTES
from zmesh.state.flow_control import WINDOW_BYTES

# This many operations are enough to share commits efficiently, and few enough not to stall the event loop.
MAX_RUNNING: Final = 128
# If the user has chosen an operation's timeout, the time in the queue counts towards it. So those operations use a
# queue with the wider limits below. These limits do not restrict throughput even at a high latency, and the operations
# still fit into the queue of a link.
WIDE_MAX_RUNNING: Final = 2048
WIDE_WINDOW_BYTES: Final = MAX_QUEUED_BYTES // 2


@dataclass(eq=False, slots=True)
class _QueuedOperation:
    size: int
    admitted: asyncio.Future[None]
    succeeded_at: float = -inf


class QuorumQueue:
    """Admits operations in the order of their arrival.

    The next operation starts when fewer than ``max_running`` are running, and their total size is below
    ``window_bytes``.
    """

    def __init__(self, max_running: int = MAX_RUNNING, window_bytes: int = WINDOW_BYTES) -> None:
        self._max_running = max_running
        self._window_bytes = window_bytes
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_QueuedOperation] = deque()
        self._running: dict[_QueuedOperation, None] = {}
        self._running_bytes = 0

    @asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait until an operation that transfers ``size`` bytes may run, and count it as running during the block."""
        operation = _QueuedOperation(size, self._loop.create_future())
        self._waiting.append(operation)
        # Admission is deferred, so that no timeout runs while the event loop starts the other tasks of a ``gather``.
        if len(self._waiting) == 1:
            self._loop.call_soon(self._admit)
        try:
            await operation.admitted
            yield
            operation.succeeded_at = self._loop.time()
        finally:
            if operation in self._running:
                del self._running[operation]
                self._running_bytes -= size
                self._admit()

    def _admit(self) -> None:
        while self._waiting and len(self._running) < self._max_running and self._running_bytes < self._window_bytes:
            operation = self._waiting.popleft()
            if not operation.admitted.cancelled():
                self._running[operation] = None
                self._running_bytes += operation.size
                operation.admitted.set_result(None)

    def countdown(self, timeout_s: float) -> Callable[[], float]:
        """Start a timeout, and return a function that gives its remaining time in seconds.

        The timeout restarts whenever one of the operations that are running now succeeds, because on a slow link the
        caller may only be waiting behind them. Operations that start later do not restart it. Otherwise steady traffic
        would hide a failure.
        """
        began_at = self._loop.time()
        ahead = list(self._running)

        def remaining_s() -> float:
            progress_at = max(map(attrgetter("succeeded_at"), ahead), default=began_at)
            return max(began_at, progress_at) + timeout_s - self._loop.time()

        return remaining_s
