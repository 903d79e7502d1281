"""``ReattachingStream``: moves a subscription from the client's own node to the machine's node, once that runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from zmesh.client.attachment import PROBE_INTERVAL_S
from zmesh.client.topics.bursts import Bursts
from zmesh.node.clients.messages import Request
from zmesh.topics.backend import BatchStream, EventBatch

# A subscription moves only after this long without an event, so that it leaves no backlog behind.
IDLE_S: Final = 0.01


class ReattachingStream:
    """A subscription's stream of event batches, which switches to the machine's node when that becomes available.

    A client that finds no node on its machine runs a node of its own. That node has no journal, so a subscription that
    stayed there would never get a durable event. A client normally looks for the machine's node when it makes a
    request, but a program that only subscribes makes no further requests. So this stream looks for the node
    periodically.
    """

    def __init__(
        self,
        request: Request,
        open_stream: Callable[[Request], BatchStream],
        try_attach: Callable[[Request], Awaitable[bool]],
        bursts: Bursts,
    ) -> None:
        self._request = request
        self._open_stream = open_stream
        self._try_attach = try_attach
        self._bursts = bursts
        self._stream = open_stream(request)
        # This stays ``inf`` until a batch shows that the subscription runs on the client's own node.
        self._try_attach_at = inf
        self._is_closed = False
        self.clock = self._stream.clock

    async def receive(self, timeout_s: float | None) -> EventBatch | None:
        """Return the next batch, or None at the end of the stream. Raises ``TimeoutError`` after ``timeout_s``."""
        # The client briefly holds back published events, to send them in bursts. Send them now, because the program may
        # be about to wait for an answer to them.
        self._bursts.skip_linger()
        deadline = inf if timeout_s is None else self.clock() + timeout_s
        while True:
            now = self.clock()
            # Wake up at the caller's deadline, or when it is time to look for the machine's node, whichever is first.
            until = min(deadline, max(self._try_attach_at, now + IDLE_S))
            try:
                batch = await self._stream.receive(None if until == inf else max(0.0, until - now))
            except TimeoutError:
                if until >= self._try_attach_at:
                    await self._move_if_possible()
                if until == deadline:
                    raise
            else:
                if batch is not None and batch.is_on_own_node:
                    self._try_attach_at = self.clock() + PROBE_INTERVAL_S
                return batch

    async def _move_if_possible(self) -> None:
        if not await self._try_attach(self._request):
            self._try_attach_at = self.clock() + PROBE_INTERVAL_S
            return
        previous = self._stream
        self._stream = self._open_stream(self._request)
        self._try_attach_at = inf
        await previous.aclose()
        # Another thread or task may have closed the subscription meanwhile.
        if self._is_closed:
            await self.aclose()

    def keep_empty_batches(self) -> None:
        """Make ``receive`` return empty batches too, which an on-demand stream omits.

        A closing subscriber needs them, to acknowledge its last event without asking for another.
        """
        self._request.is_on_demand = False

    async def aclose(self) -> None:
        self._is_closed = True
        await self._stream.aclose()
