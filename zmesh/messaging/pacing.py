"""``SendPacer`` decides whether a message is sent at once, or with a batch in the next tick of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, TypeVar

from zmesh.base.limits import FRAME_BYTES
from zmesh.base.process.forks import senders
from zmesh.base.process.loop import LoopThread, ThreadTimer
from zmesh.messaging.groups.groups import PAUSE_TICKS
from zmesh.messaging.groups.publisher import Publisher
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.handlers import OVERDRAWN

T = TypeVar("T")

# Sending a message immediately costs one token. A sender earns a token by being idle for this long, which is about ten
# times the duration of an immediate send.
TOKEN_S: Final = 0.00025
MAX_TOKENS: Final = 16  # This many messages are sent one by one before a burst is batched.
# This replaces ``MAX_TOKENS`` while a sender blocks the event loop. The limit is higher because batched messages would
# be stuck until the loop runs again.
MAX_BLOCKED_TOKENS: Final = 256
# When a sender runs out of tokens, its messages are batched for this long.
BATCHING_S: Final = 0.01
# A sender counts as blocking if it spends this long between two sends without yielding to the event loop.
BLOCKING_S: Final = 0.001
YIELD_AFTER_S: Final = 0.02  # A blocking sender yields to the loop after this long.
# Message handlers and tight sending loops use this longer time instead of ``YIELD_AFTER_S``. A handler should rarely
# yield, because its agent could then start the next message before the current one is finished.
LATE_YIELD_AFTER_S: Final = 1.0
# Large messages are transmitted only while the event loop runs, so a blocking sender pauses to let them through. The
# pause takes at most this fraction of the time since the previous send.
DRAIN_SHARE: Final = 0.1
MAX_WAIT_S: Final = 0.25  # This limits a send's wait for a new connection, or for large messages.
# All sends share one deadline for waiting for new connections. After that deadline, no send waits for a connection for
# this long. Otherwise, sending to many new peers could take ``MAX_WAIT_S`` per peer.
CONNECT_INTERVAL_S: Final = 1.0
POLL_S: Final = 0.001


class SendPacer:
    """Sends occasional messages immediately, and batches the messages of a tight loop.

    A batch is sent only when the event loop runs, so batching would delay the messages of a program that blocks the
    loop. The pacer therefore uses a token bucket. Idle time between sends earns tokens, and each token allows one
    immediate flush. When the bucket is empty, messages are batched for ``BATCHING_S``.

    A timer thread ends the batching period. An asyncio timer would not fire in a blocked loop, and reading the clock
    for every message would be too slow.

    Senders use the pacer like this::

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
        # This is the event loop's thread id during a batching period, and 0 otherwise. A sender can thus check both "am
        # I in the right thread?" and "is batching on?" with one comparison. In the simulator, batching is always on,
        # because nothing can block the loop.
        self.batching_thread = self._thread.ident if getattr(runtime.loop, "is_simulated", False) else 0
        self._tokens = 0.0
        # Idle time is measured from this moment. Sends, flushes and the end of a batching period all reset it.
        self._active_at = -inf
        # This is the time of the first flush since the event loop last ran, or infinity if there was none.
        self._held_since = inf
        # This is the idle time between the previous send and the current send.
        self._pause_s = 0.0
        self._connect_by = -inf
        self._timer = ThreadTimer(self._end_batching, "zmesh-pacer")
        runtime.on_close.append(self._timer.close)
        senders.add(self)

    def forget_routes(self) -> None:
        """End batching in a forked child, which has its parent's thread id, so that ``take_token`` refuses to send."""
        self.batching_thread = 0

    def take_token(self) -> bool:
        """Return whether to flush the next message at once. Raises ``UsageError`` outside the event loop's thread."""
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
        # A token allows one flush. Grant one, so that the first send after the batching period flushes the batch.
        self._tokens = 1.0
        self.batching_thread = self._thread.ident
        self._timer.start(BATCHING_S)
        return True

    def _end_batching(self) -> None:
        self._active_at = self._clock()
        self.batching_thread = 0
