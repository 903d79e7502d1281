"""``SendPacer`` decides whether a message is sent at once, or with a batch in the next tick of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, TypeVar

from zmesh.base.limits import FRAME_BYTES
from zmesh.base.process.loop import LoopThread, ThreadTimer
from zmesh.messaging.groups.publisher import PAUSE_TICKS, Publisher
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.handlers import OVERDRAWN

T = TypeVar("T")

# A sender earns one token for each ``TOKEN_S`` of idle time between its sends. Each token allows one immediate flush,
# which takes about a tenth of that time.
TOKEN_S: Final = 0.00025
MAX_TOKENS: Final = 16  # This many messages are sent one by one before a burst is batched.
# A sender that blocks the event loop may save up more tokens. Its messages need immediate flushes, because a blocked
# loop cannot send a batch.
MAX_BLOCKED_TOKENS: Final = 256
BATCHING_S: Final = 0.01  # Batching ends after this time, and starts again if the sender is still fast.
BLOCKING_S: Final = 0.001  # A sender that pauses this long without letting the loop run is blocking it.
YIELD_AFTER_S: Final = 0.02  # A blocking sender yields to the loop after this long.
# A sender that is in a tight loop or in a handler yields to the event loop only after this long. Yielding suspends a
# handler, which lets the agent's next message start before the current one is finished.
LATE_YIELD_AFTER_S: Final = 1.0
# Large messages make no progress while a sender blocks the event loop. Each send by such a sender therefore lets the
# loop transmit them, for up to this fraction of the time since the previous send.
DRAIN_SHARE: Final = 0.1
MAX_WAIT_S: Final = 0.25  # This limits a send's wait for a new connection, or for large messages.
# All sends in this interval share one wait for connections, so that a loop over many new peers stays fast.
CONNECT_INTERVAL_S: Final = 1.0
POLL_S: Final = 0.001


class SendPacer:
    """Sends occasional messages immediately, and batches the messages of a tight loop.

    A batch is flushed in the next tick of the event loop, which never comes if the program blocks between its sends. So
    pauses between sends fill a token bucket, and each token pays for one immediate flush. When the bucket is empty,
    messages are batched for ``BATCHING_S``. A timer thread ends the batching, because a blocked loop runs no timers,
    and reading the clock for every message would be too slow. Senders use the pacer like this::

        is_due = get_ident() != pacer.batching_thread and pacer.take_token()
        receipt = ...
        return await pacer.flush(receipt) if is_due else receipt
    """

    def __init__(self, plane: DataPlane, publisher: Publisher) -> None:
        runtime = plane.runtime
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._links = plane.links
        self._publisher = publisher
        self._thread = LoopThread(runtime.loop)
        # This is the id of the event loop's thread while batching, and otherwise 0. So one comparison tells a sender
        # that batching is on and that it is in the right thread. A simulated loop cannot be blocked, so it always
        # batches.
        self.batching_thread = self._thread.ident if getattr(runtime.loop, "is_simulated", False) else 0
        self._tokens = 0.0
        self._active_at = -inf  # The last send, flush or batching period ended at this time.
        # This is the time of the first flush since the event loop last ran, or infinity if there was none.
        self._held_since = inf
        # This is the idle time between the previous send and the current send.
        self._pause_s = 0.0
        self._connect_by = -inf
        self._timer = ThreadTimer(self._end_batching, "zmesh-pacer")
        runtime.on_close.append(self._timer.close)

    def take_token(self) -> bool:
        """Return whether the next message must be flushed. Raises ``UsageError`` in the wrong thread."""
        self._thread.check()
        now = self._clock()
        self._pause_s = now - self._active_at
        self._active_at = now
        limit = MAX_TOKENS if self._held_since == inf else MAX_BLOCKED_TOKENS
        if self._tokens < limit:
            self._tokens = min(limit, self._tokens + self._pause_s / TOKEN_S)
        if self._tokens < 1:
            return not self._start_batching()
        self._tokens -= 1
        return True

    async def flush(self, result: T) -> T:
        """Send everything that is queued, and return ``result``. Yields to the event loop if sending requires that."""
        links = self._links.by_node.values()
        began = self._active_at
        self._publisher.flush()
        for link in links:
            if link.record_groups or link.repairs:
                link.flush()
        now = self._clock()
        held_s = now - self._held_since
        is_blocking = held_s >= YIELD_AFTER_S and self._pause_s >= BLOCKING_S
        is_handler = OVERDRAWN.get() is not None
        if is_blocking or not is_handler:
            await self._wait_for_connections(now, began)
        if (is_blocking and not is_handler) or held_s >= LATE_YIELD_AFTER_S:
            until = now + min(MAX_WAIT_S, self._pause_s * DRAIN_SHARE)
            for _ in range(PAUSE_TICKS):
                await asyncio.sleep(0)
            await self._wait_while(lambda: any(link.sending.in_flight_bytes > FRAME_BYTES for link in links), until)
        self._active_at = self._clock()
        if self._held_since == inf:
            self._held_since = self._active_at
            self._loop.call_soon(self._on_tick)
        return result

    async def _wait_for_connections(self, now: float, began: float) -> None:
        """Wait briefly for the new connections that the current send needs."""
        new = [link for link in self._links.awake() if link.awaits_connection(now - MAX_WAIT_S, used_since=began)]
        if new:
            if now > self._connect_by + CONNECT_INTERVAL_S:
                self._connect_by = now + MAX_WAIT_S
            await self._wait_while(lambda: not all(link.is_reachable or link.closed for link in new), self._connect_by)

    async def _wait_while(self, condition: Callable[[], bool], until: float) -> None:
        while self._clock() + POLL_S < until and condition():  # noqa: ASYNC110  # The waits are rare and short.
            await asyncio.sleep(POLL_S)

    def _on_tick(self) -> None:
        self._held_since = inf

    def _start_batching(self) -> bool:
        """Start a batching period. Returns False if the timer thread that would end the period cannot be started."""
        if not self._timer.prepare():
            return False
        # Leave one token, so that the first send after the period flushes any messages that are still queued.
        self._tokens = 1.0
        self.batching_thread = self._thread.ident
        self._timer.start(BATCHING_S)
        return True

    def _end_batching(self) -> None:
        self._active_at = self._clock()
        self.batching_thread = 0
