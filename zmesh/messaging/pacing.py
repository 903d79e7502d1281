"""Decides whether a message is sent at once, in the next tick of the event loop, or a moment later.

Sending at once gives the lowest latency, but sharing a frame saves CPU time. Two mechanisms balance these goals.

``SendPacer`` *batches* the messages of a tight loop: it leaves them for the next tick of the event loop.

``StreamCoalescer`` serves a fast, steady stream that has only one message per tick. Its messages wait a millisecond for
others to join their frame.

The pacer also *yields* on behalf of a sender that blocks the event loop, as in a loop of ``await agent.send(...)`` and
``time.sleep(1)``. Otherwise, the node could not connect, finish large messages, or answer its peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol, TypeVar

from zmesh.base.interpreter.internals import awaited_future
from zmesh.base.process.forks import senders
from zmesh.base.process.loop import LoopThread, ThreadTimer
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.runtime import NodeRuntime

T = TypeVar("T")

# -- batching ----------------------------------------------------------------------------------------------------------

# Sending a message immediately costs one token. A sender earns a token by being idle for this long, which is about ten
# times the duration of an immediate send.
TOKEN_S: Final = 0.00025
MAX_TOKENS: Final = 16  # This many messages are sent one by one before a burst is batched.
# This replaces ``MAX_TOKENS`` while a sender blocks the event loop. The limit is higher because batched messages would
# be stuck until the loop runs again.
MAX_BLOCKED_TOKENS: Final = 256
# When a sender runs out of tokens, its messages are batched for this long.
BATCHING_S: Final = 0.01

# -- yielding ----------------------------------------------------------------------------------------------------------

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
POLL_S: Final = 0.001  # A waiting send checks at this interval whether it can continue.
# A task that lets the node work yields to the event loop this many times. Reading a peer's request and sending the
# reply takes several iterations of the loop.
PAUSE_TICKS: Final = 4


class PacedLinks(Protocol):
    """The part of ``LinkTable`` that the pacer uses. That class documents these methods."""

    def flush(self) -> None: ...
    def is_connecting(self, opened_since: float, used_since: float) -> bool: ...
    def is_transmitting(self) -> bool: ...


class SendPacer:
    """Sends occasional messages immediately, and batches those of a tight loop.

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

    def __init__(self, runtime: NodeRuntime, links: PacedLinks) -> None:
        # ``flush`` calls these first, to send the messages of queues that are not links.
        self.on_flush: list[Callable[[], None]] = []
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._links = links
        self.coalescer = StreamCoalescer(runtime.loop, runtime.clock)
        self._thread = LoopThread(runtime.loop)
        # This is the event loop's thread id during a batching period, and 0 otherwise. A sender can thus check both "am
        # I in the right thread?" and "is batching on?" with one comparison. In the simulator, batching is always on,
        # because nothing can block the loop.
        self.batching_thread = self._thread.ident if getattr(runtime.loop, "is_simulated", False) else 0
        self._tokens = 0.0
        # Idle time is measured from this moment. Sends, flushes and the end of a batching period all reset it.
        self._active_at = -inf
        # This is the time of the first flush since the event loop last ran, or infinity if there was none.
        self._loop_blocked_since = inf
        # This is the idle time between the previous send and the current send.
        self._send_gap_s = 0.0
        self._connect_deadline = -inf
        self._timer = ThreadTimer(self._end_batching, "zmesh-pacer")
        runtime.on_close.append(self._timer.close)
        senders.add(self)

    def forget_routes(self) -> None:
        """End batching in a forked child process, which calls a method of this name on all registered ``senders``.

        The child has its parent's thread id, so its senders would otherwise skip ``take_token``, which refuses to send.
        """
        self.batching_thread = 0

    def take_token(self) -> bool:
        """Return whether to flush the next message at once. Raises ``UsageError`` outside the event loop's thread."""
        self._thread.check()
        now = self._clock()
        self._send_gap_s = now - self._active_at
        self._active_at = now
        limit = MAX_TOKENS if self._loop_blocked_since == inf else MAX_BLOCKED_TOKENS
        if self._tokens < limit:
            self._tokens = min(limit, self._tokens + self._send_gap_s / TOKEN_S)
        if self._tokens < 1:
            # If batching cannot be started, the message is flushed even without a token.
            is_batching = self._start_batching()
            return not is_batching
        self._tokens -= 1
        return True

    async def flush(self, result: T) -> T:
        """Send everything that is queued, and return ``result``. Yields to the event loop if sending requires that.

        ``result`` is only passed through, so that a sender can flush and return its receipt in one expression.
        """
        send_began_at = self._active_at
        for flush in self.on_flush:
            flush()
        self._links.flush()

        # The sender is *blocking* if the loop has not run for a while, and the sender spends time between its sends.
        now = self._clock()
        blocked_s = now - self._loop_blocked_since
        is_blocking = blocked_s >= YIELD_AFTER_S and self._send_gap_s >= BLOCKING_S
        is_handler = OVERDRAWN.get() is not None  # This context variable is set only in handlers.

        # A new connection makes progress only while the event loop runs, so wait for it. Handlers avoid waiting,
        # because their agent would start the next message meanwhile.
        may_wait_for_connection = is_blocking or not is_handler
        if may_wait_for_connection and self._links.is_connecting(now - MAX_WAIT_S, send_began_at):
            await self._wait_for_connections(now, send_began_at)

        # If the sender has kept the event loop from running for too long, let the node do its pending work.
        yields_early = is_blocking and not is_handler
        if yields_early or blocked_s >= LATE_YIELD_AFTER_S:
            until = now + min(MAX_WAIT_S, self._send_gap_s * DRAIN_SHARE)
            for _ in range(PAUSE_TICKS):
                await asyncio.sleep(0)
            await self._wait_while(self._links.is_transmitting, until)

        # Measure how long the loop stays blocked from here on. ``_on_tick`` ends the measurement when the loop runs.
        self._active_at = self._clock()
        if self._loop_blocked_since == inf:
            self._loop_blocked_since = self._active_at
            self._loop.call_soon(self._on_tick)
        return result

    async def _wait_for_connections(self, now: float, send_began_at: float) -> None:
        """Wait briefly for the new connections that the current send needs."""
        if now > self._connect_deadline + CONNECT_INTERVAL_S:
            self._connect_deadline = now + MAX_WAIT_S
        await self._wait_while(
            lambda: self._links.is_connecting(now - MAX_WAIT_S, send_began_at), self._connect_deadline
        )

    async def _wait_while(self, condition: Callable[[], bool], until: float) -> None:
        while self._clock() + POLL_S < until and condition():  # noqa: ASYNC110  # The waits are rare and short.
            await asyncio.sleep(POLL_S)

    def _on_tick(self) -> None:
        self._loop_blocked_since = inf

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


# -- coalescing --------------------------------------------------------------------------------------------------------

# The messages of a dense stream wait this long for others to share their frame. uvloop has no shorter timers.
COALESCE_S: Final = 0.001
# A frame is *dense* if its first message follows the previous frame within this time.
DENSE_GAP_S: Final = 0.0003
# A stream ends with a pause of this length.
STREAM_END_S: Final = 0.05
# Waiting was useful if this many further messages have joined the frame.
MIN_COALESCED: Final = 2
# Each dense frame adds a point to its queue's score, and messages wait only from this score on. A higher value would
# let a fast stream overload its receiver with small frames for longer.
START_POINTS: Final = 64
# Each wait costs this many points, which can make the score negative. This protects two agents that take turns: their
# frames are dense, but no further message ever joins a waiting one. After such a useless wait, the queue must earn the
# points back, one per frame, so at most one in ``WAIT_POINTS`` of their messages is delayed.
WAIT_POINTS: Final = 256
# A useful wait returns its points with a bonus, up to a limit, so that a few irregular moments do not end coalescing.
BONUS_POINTS: Final = 64
MAX_POINTS: Final = 8 * WAIT_POINTS


class QueuePace:
    """What the coalescer knows about one queue. Only the coalescer changes these fields."""

    __slots__ = ("flushed_at", "is_coalescing", "is_scheduled", "points")

    def __init__(self) -> None:
        self.points = 0
        self.flushed_at = -inf
        # The coalescer is going to flush the queue. While ``is_coalescing`` is also true, that waits for a timer.
        self.is_scheduled = False
        self.is_coalescing = False


class PacedQueue(Protocol):
    """A queue whose flushes the coalescer times: a link, or all published topics of a node together."""

    pace: QueuePace

    def flush(self) -> None:
        """Send the pending messages."""

    def schedule_flush(self) -> None:
        """Call ``flush`` in the next tick of the event loop."""

    def may_coalesce(self) -> bool:
        """Whether messages are pending, and may wait for further ones."""

    def count_appended(self) -> int:
        """Return the number of all messages that were ever appended."""


class StreamCoalescer:
    """Combines the messages of a dense, steady stream into one frame per ``COALESCE_S``.

    A frame costs both nodes far more than a message, but waiting pays off only if further messages come. Each queue's
    ``points`` predict that. For example, the first 64 dense frames leave without a wait, and earn 64 points. The next
    one waits, which leaves -192. If two more messages join it, the score becomes 128, so the following frame waits too.
    If none does, 256 more dense frames must leave before the next wait.

    Queues call ``flush_later`` for ordinary messages only. For anything that somebody waits for, such as a request, an
    urgent message or a receipt, they flush by themselves, which also sends the coalesced messages.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self._loop = loop
        self._clock = clock

    def flush_later(self, queue: PacedQueue) -> None:
        """Flush a queue in the next tick, or later in a dense stream. Its ``pace.is_scheduled`` must be false."""
        pace = queue.pace
        now = self._clock()
        gap_s = now - pace.flushed_at
        if gap_s < DENSE_GAP_S:
            pace.is_scheduled = True
            # The sending task matters only once the queue has enough points for its messages to wait.
            sender = asyncio.current_task(self._loop) if pace.points >= START_POINTS else None
            self._loop.call_soon(self._end_dense_tick, queue, sender)
            return
        # The frame is not dense. That costs the queue one point, or all of them if its stream has ended.
        if pace.points > 0:
            pace.points = pace.points - 1 if gap_s < STREAM_END_S else 0
        pace.flushed_at = now
        queue.schedule_flush()

    def _end_dense_tick(self, queue: PacedQueue, sender: asyncio.Task[Any] | None) -> None:
        """Decide whether a dense frame leaves now, or waits ``COALESCE_S`` for further messages."""
        pace = queue.pace
        if pace.points < START_POINTS:
            pace.points += 1
        elif queue.may_coalesce() and not _has_only_yielded(sender):
            pace.points -= WAIT_POINTS
            pace.is_coalescing = True
            self._loop.call_later(COALESCE_S, self._end_coalescing, queue, queue.count_appended(), self._clock())
            return
        self._flush_queue(queue)

    def _end_coalescing(self, queue: PacedQueue, appended_before: int, began_at: float) -> None:
        """Flush a queue after its wait, and give back the wait's points if enough messages have joined the frame."""
        pace = queue.pace
        if queue.count_appended() - appended_before >= MIN_COALESCED:
            pace.points = min(MAX_POINTS, pace.points + WAIT_POINTS + BONUS_POINTS)
        elif self._clock() - began_at < COALESCE_S / 2:
            # uvloop's timers fire when its clock reaches the next millisecond. Such a short wait proves nothing.
            pace.points += WAIT_POINTS
        pace.is_coalescing = False
        self._flush_queue(queue)

    def _flush_queue(self, queue: PacedQueue) -> None:
        queue.pace.is_scheduled = False
        queue.flush()
        queue.pace.flushed_at = self._clock()


def _has_only_yielded(task: asyncio.Task[Any] | None) -> bool:
    """Whether a task is in ``asyncio.sleep(0)``. Programs use that to let messages leave before they block the loop."""
    return task is not None and not task.done() and awaited_future(task) is None
