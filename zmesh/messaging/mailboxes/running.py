"""The suspended handlers of a node: their index by message, their deadlines and their keepalives.

A handler is called as soon as its message is read. It is *suspended* once it has to wait in an ``await``, and only then
gets a task. ``work`` is the state of one such call. If the reply is computed outside the event loop, a
``DeferredReply`` takes the place of the task.

A message is identified by its ``Origin``, which is the sender's session, and by its number in that session.

A requester may ask for *keepalives*, which show that its handler is still running. They are sent as PROGRESS records,
and such a handler is *watched*. Their interval is in the message's ``_stream_state``, even if the request is no stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any

from zmesh.base.process.timers import TimerGroup, Timers
from zmesh.messaging.mailboxes.batches import WaitingBatches
from zmesh.messaging.mailboxes.handlers import (
    DeferredReply,
    EagerStarter,
    RunningHandler,
)
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage


class RunningHandlers:
    """Tracks the suspended handlers of a node, so that they can be looked up and cancelled.

    A handler that returns without suspending is never listed here, and costs nothing. If a requester cancels a request
    or asks for keepalives before the handler starts, the request's ``Batch`` records that instead.
    """

    def __init__(self, starter: EagerStarter, clock: Callable[[], float], timers: Timers) -> None:
        self.starter = starter  # It calls the handlers, and owns their tasks.
        self.timers = timers
        self.clock = clock
        self.waiting = WaitingBatches()  # These messages are queued in mailboxes, and have no handler yet.
        # The handler of this agent was called last. It may be running now, without having suspended.
        self.last_started_agent: int | None = None
        # Lookups are rare, so handlers are indexed lazily. A suspended handler stays in ``unindexed`` until a lookup
        # moves it to ``_running``. Both dictionaries serve as ordered sets, which keeps simulations reproducible.
        self.unindexed: dict[RunningHandler, None] = {}
        self._running: dict[RunningHandler, None] = {}
        # This maps a message's (origin, number) to its handler. If several agents are handling the same published
        # message, only the last handler is listed.
        self._by_message: dict[tuple[Origin | None, int], RunningHandler] = {}
        # The requesters of these handlers want keepalives, which are PROGRESS records.
        self.watched: dict[tuple[Origin | None, int], RunningHandler] = {}
        self.earliest_deadline = inf
        self._next_keepalive_at = inf

    def began(self, work: RunningHandler) -> None:
        """Index a handler that has suspended, so that ``find`` returns it, and start its keepalives."""
        message = work.message
        self._running[work] = None
        work.key = key = message._origin, message._number
        self._by_message[key] = work
        if message._stream_state is not None:
            self.watch(work)

    def wake_at(self, deadline: float) -> None:
        """Schedule ``handle_timeout`` for a handler's deadline, which must be before ``earliest_deadline``."""
        self.earliest_deadline = deadline
        self.timers.wake(TimerGroup.MESSAGES)

    def _index_all(self) -> None:
        for work in self.unindexed:
            self.began(work)
        self.unindexed.clear()

    def ended(self, work: RunningHandler, key: tuple[Origin | None, int]) -> None:
        """Remove a handler that has returned."""
        self._running.pop(work, None)
        self._by_message.pop(key, None)
        if self.watched:
            self.watched.pop(key, None)

    def find(self, origin: Origin | None, number: int) -> RunningHandler | None:
        """The suspended handler of a message, if there is one."""
        if self.unindexed:
            self._index_all()
        return self._by_message.get((origin, number))

    def answering(self, outbox: Outbox) -> list[RunningHandler]:
        """Return the suspended handlers whose answers will go to ``outbox``."""
        self._index_all()
        return [work for work in self._by_message.values() if work.reply_to is outbox]

    def tasks(self) -> list[asyncio.Task[Any] | DeferredReply]:
        """Return the tasks of the suspended handlers."""
        return [work.task for work in (*self.unindexed, *self._running) if work.task is not None]

    def open_among(self, origin: Origin, numbers: range) -> set[int]:
        """Return the record numbers in ``numbers`` whose messages are still queued or being handled.

        Do not call this from a handler, because a handler is only tracked once it suspends.
        """
        self._index_all()
        by_message = self._by_message
        found = {number for number in numbers if (origin, number) in by_message} if by_message else set()
        for _, waiting in self.waiting.among(origin, numbers):
            found.update(waiting)
        return found

    async def close(self, sparing: asyncio.Task[Any] | None) -> None:
        """Cancel all handlers except the one in the task ``sparing``, and wait for them to end.

        A second call does not wait again for the handlers that the first call has cancelled.
        """
        self._index_all()
        tasks = [work.task for work in self._running if work.task is not None and work.task is not sparing]
        self._running = {work: None for work in self._running if work.task is sparing}
        deferred = [task for task in tasks if not isinstance(task, asyncio.Task)]
        for reply in deferred:
            reply.cancel()
        await self.starter.close(sparing, [task for task in tasks if isinstance(task, asyncio.Task)])
        if deferred:
            # Let the event loop run the callbacks of the replies that were just cancelled.
            await asyncio.sleep(0)

    # -- cancellation --------------------------------------------------------------------------------------------------

    def give_up(self, work: RunningHandler | None, reason: str = "") -> bool:
        """Cancel a handler, unless it is already cancelled. Returns False if ``work`` is None."""
        if work is not None and work.task is not None and not work.is_cancelled_by_zmesh:
            work.is_cancelled_by_zmesh = True
            work.reason = reason
            work.message._is_cancelled = True
            work.task.cancel()
        return work is not None

    def refuse(self, is_allowed: Callable[[ReceivedMessage], bool], explain: Callable[[str, int], str]) -> None:
        """Cancel the streaming handlers whose request fails ``is_allowed``.

        ``explain(sender_node, to_agent)`` supplies the error message.
        """
        self._index_all()
        for work in list(self._by_message.values()):
            message = work.message
            if work.reply_to is None or message._stream_state is None or is_allowed(message):
                continue
            work.is_refused = True
            self.give_up(work, explain(message.sender_node or "", message.to_agent or 0))

    def stop(self, origin: Origin | None, number: int, reason: str) -> None:
        """Cancel a message's suspended handler, if any. The requester gets ``reason`` as the error message."""
        self.give_up(self.find(origin, number), reason)

    # -- time ----------------------------------------------------------------------------------------------------------

    def watch(self, work: RunningHandler | None) -> None:
        """Start sending keepalives for a running handler, if its requester has asked for them."""
        if work is None:
            return
        stream_state = work.message._stream_state
        if stream_state is None or stream_state.interval_s == inf:
            return
        stream_state.progress_at = self.clock() + stream_state.interval_s
        self.watched[work.message._origin, work.message._number] = work
        self._next_keepalive_at = min(self._next_keepalive_at, stream_state.progress_at)
        self.timers.wake(TimerGroup.MESSAGES)

    def handle_timeout(self, now: float) -> float:
        """Cancel the handlers whose deadline has passed, and send keepalives. Returns the next deadline."""
        if now > self.earliest_deadline:
            self._cancel_overdue(now)
        if now >= self._next_keepalive_at:
            self._next_keepalive_at = inf
            for work in self.watched.values():
                self._send_keepalive_if_due(work, now)
        return min(self.earliest_deadline, self._next_keepalive_at)

    def _send_keepalive_if_due(self, work: RunningHandler, now: float) -> None:
        stream_state = work.message._stream_state
        outbox = work.reply_to
        if stream_state is None or outbox is None or work.is_cancelled_by_zmesh:
            return
        if now >= stream_state.progress_at:
            stream_state.progress_at = now + stream_state.interval_s
            outbox.append_progress(work.message)
        self._next_keepalive_at = min(self._next_keepalive_at, stream_state.progress_at)

    def _cancel_overdue(self, now: float) -> None:
        self.earliest_deadline = inf
        self._index_all()
        for work in list(self._by_message.values()):
            deadline = work.message._deadline
            if deadline is None or work.is_cancelled_by_zmesh:
                continue
            if deadline < now:
                self.give_up(work)
            elif deadline < self.earliest_deadline:
                self.earliest_deadline = deadline
