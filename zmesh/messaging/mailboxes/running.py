"""The suspended handlers of a node: their index by message, their deadlines and their keepalives.

A handler is called as soon as its message is read. It is *suspended* once it has to wait in an ``await``, and only then
gets a task. ``call`` is the state of one such call. If the reply is computed outside the event loop, a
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

from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.mailboxes.backlog import BufferedBytes
from zmesh.messaging.mailboxes.batches import WaitingBatches
from zmesh.messaging.mailboxes.handlers import (
    DeferredReply,
    EagerStarter,
    RunningHandler,
)
from zmesh.messaging.mailboxes.turns import TurnScheduler
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage
from zmesh.messaging.runtime import NodeRuntime


class RunningHandlers:
    """Tracks the suspended handlers of a node, so that they can be looked up and cancelled.

    A handler that returns without suspending is never listed here, and costs nothing. If a requester cancels a request
    or asks for keepalives before the handler starts, the request's ``Batch`` records that instead.
    """

    def __init__(self, runtime: NodeRuntime) -> None:
        self.starter = EagerStarter(runtime.loop)  # It calls the handlers, and owns their tasks.
        self.turn_scheduler = TurnScheduler(runtime.loop, runtime.clock, runtime.statistics, runtime.socket_waits)
        self.timers = runtime.timers
        self.clock = runtime.clock
        # These limit the messages that no longer use their sender's credit. ``buffered_bytes`` counts those that wait
        # in a mailbox, and ``in_flight`` those whose handlers are suspended.
        self.buffered_bytes = BufferedBytes(runtime.window_bytes)
        self.in_flight = BufferedBytes(runtime.window_bytes)
        self.waiting = WaitingBatches()  # These messages are queued in mailboxes, and have no handler yet.
        # The handler of this agent was called last. It may be running now, without having suspended.
        self.last_started_agent: int | None = None
        # Lookups are rare, so handlers are indexed lazily. A suspended handler stays in ``unindexed`` until a lookup
        # moves it to ``_indexed``. Both dictionaries serve as ordered sets, which keeps simulations reproducible.
        self.unindexed: dict[RunningHandler, None] = {}
        self._indexed: dict[RunningHandler, None] = {}
        # This maps a message's (origin, number) to its handler. If several agents are handling the same published
        # message, only the last handler is listed.
        self._by_message: dict[tuple[Origin | None, int], RunningHandler] = {}
        # The requesters of these handlers want keepalives, which are PROGRESS records.
        self.watched: dict[tuple[Origin | None, int], RunningHandler] = {}
        self.earliest_deadline = inf
        self._next_keepalive_at = inf

    def add_to_index(self, call: RunningHandler) -> None:
        """Index a handler that has suspended, so that ``find`` returns it, and start its keepalives."""
        message = call.message
        self._indexed[call] = None
        call.index_key = key = message._origin, message._number
        self._by_message[key] = call
        if message._stream_state is not None:
            self.watch(call)

    def wake_at(self, deadline: float) -> None:
        """Schedule ``handle_timeout`` for a handler's deadline, which must be before ``earliest_deadline``."""
        self.earliest_deadline = deadline
        self.timers.wake(TimerGroup.MESSAGES)

    def _index_all(self) -> None:
        for call in self.unindexed:
            self.add_to_index(call)
        self.unindexed.clear()

    def remove_from_index(self, call: RunningHandler, key: tuple[Origin | None, int]) -> None:
        """Remove an indexed handler that has ended."""
        self._indexed.pop(call, None)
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
        return [call for call in self._by_message.values() if call.reply_to is outbox]

    def tasks(self, agent_id: int | None = None) -> list[asyncio.Task[Any] | DeferredReply]:
        """Return the tasks of the suspended handlers, or only of those of one agent."""
        return [call.task for call in self.calls() if call.task is not None and agent_id in (None, call.agent_id)]

    def is_current_task(self) -> bool:
        """Whether the caller is a handler, as opposed to a task that a handler has started."""
        return self.starter.is_stepping or asyncio.current_task() in self.tasks()

    def calls(self) -> list[RunningHandler]:
        return [*self.unindexed, *self._indexed]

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
        tasks = [call.task for call in self._indexed if call.task is not None and call.task is not sparing]
        self._indexed = {call: None for call in self._indexed if call.task is sparing}
        deferred = [task for task in tasks if not isinstance(task, asyncio.Task)]
        for reply in deferred:
            reply.cancel()
        await self.starter.close(sparing, [task for task in tasks if isinstance(task, asyncio.Task)])
        if deferred:
            # Let the event loop run the callbacks of the replies that were just cancelled.
            await asyncio.sleep(0)

    # -- cancellation --------------------------------------------------------------------------------------------------

    def cancel(self, call: RunningHandler, reason: str = "") -> None:
        """Cancel a handler, unless it is already cancelled."""
        if call.task is not None and not call.is_cancelled_by_zmesh:
            call.is_cancelled_by_zmesh = True
            call.reason = reason
            call.message._is_cancelled = True
            call.task.cancel()

    def refuse(self, is_allowed: Callable[[ReceivedMessage], bool], explain: Callable[[str, int], str]) -> None:
        """Cancel the streaming handlers whose request fails ``is_allowed``.

        ``explain(sender_node, to_agent)`` supplies the error message.
        """
        self._index_all()
        for call in list(self._by_message.values()):
            message = call.message
            if call.reply_to is None or message._stream_state is None or is_allowed(message):
                continue
            call.is_refused = True
            self.cancel(call, explain(message.sender_node or "", message.to_agent or 0))

    def stop(self, origin: Origin | None, number: int, reason: str) -> None:
        """Cancel a message's suspended handler, if any. The requester gets ``reason`` as the error message."""
        call = self.find(origin, number)
        if call is not None:
            self.cancel(call, reason)

    # -- time ----------------------------------------------------------------------------------------------------------

    def watch(self, call: RunningHandler | None) -> None:
        """Start sending keepalives for a running handler, if its requester has asked for them."""
        if call is None:
            return
        stream_state = call.message._stream_state
        if stream_state is None or stream_state.interval_s == inf:
            return
        stream_state.progress_at = self.clock() + stream_state.interval_s
        self.watched[call.message._origin, call.message._number] = call
        self._next_keepalive_at = min(self._next_keepalive_at, stream_state.progress_at)
        self.timers.wake(TimerGroup.MESSAGES)

    def handle_timeout(self, now: float) -> float:
        """Cancel the handlers whose deadline has passed, and send keepalives. Returns the next deadline."""
        if now > self.earliest_deadline:
            self._cancel_overdue(now)
        if now >= self._next_keepalive_at:
            self._next_keepalive_at = inf
            for call in self.watched.values():
                self._send_keepalive_if_due(call, now)
        return min(self.earliest_deadline, self._next_keepalive_at)

    def _send_keepalive_if_due(self, call: RunningHandler, now: float) -> None:
        stream_state = call.message._stream_state
        outbox = call.reply_to
        if stream_state is None or outbox is None or call.is_cancelled_by_zmesh:
            return
        if now >= stream_state.progress_at:
            stream_state.progress_at = now + stream_state.interval_s
            outbox.append_progress(call.message)
        self._next_keepalive_at = min(self._next_keepalive_at, stream_state.progress_at)

    def _cancel_overdue(self, now: float) -> None:
        self.earliest_deadline = inf
        self._index_all()
        for call in list(self._by_message.values()):
            deadline = call.message._deadline
            if deadline is None or call.is_cancelled_by_zmesh:
                continue
            if deadline < now:
                self.cancel(call)
            elif deadline < self.earliest_deadline:
                self.earliest_deadline = deadline
