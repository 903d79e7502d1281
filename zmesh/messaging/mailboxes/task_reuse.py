"""Reuses the task of a handler that has returned for the messages that wait in its mailbox."""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from itertools import takewhile
from typing import Any

from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.calls import HandlerCalls
from zmesh.messaging.mailboxes.handlers import EagerStarter, Handler, RunningHandler, is_coroutine_function
from zmesh.messaging.mailboxes.outcomes import QUERY, HandlerOutcomes
from zmesh.messaging.mailboxes.prefetch import PREFETCH_S, Prefetch
from zmesh.messaging.mailboxes.start_schedule import STARTS_PER_TICK, StartSchedule
from zmesh.messaging.mailboxes.turns import Turns
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.tracing import NO_TRACE


class TaskReuse:
    """Lets a call that has suspended continue with waiting one-way messages, which saves a task per message.

    Throughout, that ``call`` counts as one suspended handler with one message of ``call.batch``. Whatever this fast
    path cannot take stays in the backlog, for ``HandlerRunner.start_backlog``.
    """

    def __init__(
        self,
        handler: Handler | None,
        runtime: NodeRuntime,
        starter: EagerStarter,
        context: Context,
        backlog: Backlog,
        turns: Turns,
        schedule: StartSchedule,
        calls: HandlerCalls,
        outcomes: HandlerOutcomes,
    ) -> None:
        self._always_awaitable = is_coroutine_function(handler)
        self._clock = runtime.clock
        self._tracing = runtime.tracing
        self._awaited_outcomes = runtime.losses.watched
        self._starter = starter
        self._context = context
        self._backlog = backlog
        self._batches = backlog.batches
        self._turns = turns
        self._schedule = schedule
        self._calls = calls
        self._outcomes = outcomes
        # While messages wait, this optional function replaces the handler. It gets one message, and a deque of the
        # following ones. It may pop further messages from the left of the deque and handle them, in any thread. If it
        # raises, the exception counts as the failure of the last message that it took.
        self.batch_handler: Callable[[ReceivedMessage, deque[ReceivedMessage]], Awaitable[None]] | None = None
        self.prefetch: Prefetch | None = None
        self._last_prefetched = 0

    async def handle_backlog(self, handler: Handler, batch: Batch, call: RunningHandler) -> Batch:  # noqa: C901  # This is a hot path.
        """Reuse the task of a handler that has returned for waiting messages. Returns the batch of the last one.

        This saves creating a task per message. ``HandlerRunner`` later handles whatever this loop leaves. Throughout,
        ``call`` counts as one suspended handler with one message of ``call.batch``, which the caller must finish.
        """
        call.batch = batch
        backlog = self._backlog
        quota = self._schedule
        turns = self._turns
        if not turns.calls_to_watch:
            # Timing the steps of a flood would cost a call per message. ``may_have_blocked`` needs none.
            body: Any = call.task.get_coro()  # type: ignore[union-attr]  # The caller runs in this task.
            body.send = body.coroutine.send
        last_taken_from: Batch | None = None  # ``call.batch`` cannot tell this, because it may be a copy.
        while True:
            waiting = self._batches.peek_if_uniform()
            if waiting is None:  # The backlog is empty, or may have several priorities.
                break
            is_same_batch = waiting is last_taken_from
            if not is_same_batch and not self._is_simple_one_way(waiting):
                break
            is_over_limit = self._calls.suspended > self._calls.concurrency
            # Many suspended tasks slow down garbage collection, so a surplus one ends once this tick's starts are used.
            is_surplus_task = self._calls.suspended > STARTS_PER_TICK and quota.task_reuses >= quota.per_tick
            # These bytes have limits, which this loop does not enforce. ``HandlerRunner`` does.
            needs_memory_check = self._calls.link_credit_bytes or self._calls.unmetered_bytes
            if is_over_limit or is_surplus_task or needs_memory_check:
                break
            # After a slow call, ``HandlerRunner`` must take over. A ``batch_handler`` is slow only in its own thread.
            may_be_slow = self.batch_handler is None and self._clock() > turns.check_at
            if turns.is_held or (may_be_slow and turns.may_have_blocked()):
                break
            if call.is_cancelled_by_zmesh or not self._starter.is_reusable(call, self._context):
                break

            needs_bookkeeping = call.index_key or self._awaited_outcomes.callbacks or backlog.on_ready
            if is_same_batch and not needs_bookkeeping:
                # This hot path inlines ``_take_next_message`` for two messages of the same batch.
                call.message = next(waiting.messages)
                self._calls.stalled_since = None
                self._calls.position = waiting.position
                quota.task_reuses += 1
                backlog.take_message(waiting)
            else:
                self._take_next_message(call, waiting)
                last_taken_from = waiting
            try:
                result: Any = handler(call.message) if self.batch_handler is None else self._run_prefetching(call)
                if self._always_awaitable or (result is not None and inspect.isawaitable(result)):
                    result = await result
                if result is not None and (type(result) is not bytes or call.message.message_type is QUERY):
                    self._outcomes.discard_result(call.message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                self._outcomes.report_interruption(call.batch, call.message, error, call)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._outcomes.report_exception(call.batch, call.message, error, call)
        return call.batch

    def _is_simple_one_way(self, batch: Batch) -> bool:
        """Whether the messages need no answer, no check of a deadline and no trace."""
        is_traced = self._tracing.is_on and (batch.trace is not NO_TRACE or self._tracing.has_spans)
        return batch.reply_to is None and batch.deadline is None and not (batch.is_durable or is_traced)

    def _take_next_message(self, call: RunningHandler, waiting: Batch) -> None:
        """Finish the current message of ``call``, and give it the next one from the first batch, ``waiting``."""
        batch = call.batch
        keeps_credit = False
        has_same_credit = batch.credit_window is waiting.credit_window and batch.credit_bytes == waiting.credit_bytes
        # ``HandlerCalls.finish`` must run if the handler is indexed under the old message, or its end is awaited.
        needs_bookkeeping = call.index_key or self._awaited_outcomes.callbacks or self._backlog.on_ready
        if has_same_credit and batch.priority == waiting.priority and not needs_bookkeeping:
            # The new message inherits the slot and the credit of the old one, so its own credit is returned.
            call.message = next(waiting.messages)
            self._calls.stalled_since = None
        else:
            self._calls.finish(batch, call)
            call.message = next(waiting.messages)
            call.batch = waiting.copy()
            call.index_key = None
            call.is_buffered = False
            keeps_credit = self._calls.track(call.batch, call) > 0
        self._calls.position = waiting.position
        self._schedule.task_reuses += 1
        self._backlog.take_message(waiting, keeps_credit=keeps_credit)

    async def _run_prefetching(self, call: RunningHandler) -> None:
        """Call ``batch_handler`` with the current message, and offer it the simple messages that wait behind it."""
        batches = () if self._batches.peek_if_uniform() is None else takewhile(self._is_simple_one_way, self._batches)
        prefetch = self.prefetch = Prefetch(call, batches, self._last_prefetched)
        timer = asyncio.get_running_loop().call_later(PREFETCH_S, self.end_prefetch)
        try:
            await self.batch_handler(call.message, prefetch.messages)  # type: ignore[misc]  # The caller checked it.
        finally:
            timer.cancel()
            self.end_prefetch()

    def end_prefetch(self) -> None:
        """Stop the thread of ``batch_handler`` after its current message. Call this before changing the backlog."""
        if (prefetch := self.prefetch) is not None:
            self.prefetch = None
            self._last_prefetched = prefetch.withdraw()
            # The messages that the thread has taken are still in the backlog, so advance the call past them.
            for _ in range(self._last_prefetched):
                self._take_next_message(prefetch.work, self._backlog.first())
