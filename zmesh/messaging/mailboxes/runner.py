"""The loops that call an agent's handler for the messages of a batch.

Throughout this module, ``call`` is the ``RunningHandler`` with the state of one call, and ``call.task`` is None until
the handler *suspends*, by really waiting in an ``await``.

A one-way message has no reply. If its handler returns bytes, they are ignored, unless the message is a QUERY. In that
case, and for any other result but None, ``discard_result`` checks whether the user has made a mistake.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from typing import Any

from zmesh.messaging.job_work import JobWork
from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.calls import HandlerCalls
from zmesh.messaging.mailboxes.deferred import DeferredRequests
from zmesh.messaging.mailboxes.handlers import (
    DeferringHandler,
    FailureReporter,
    Handler,
    HandlerOwner,
    ResponseSender,
    RunningHandler,
    is_coroutine_function,
    is_streamed,
    joined_items,
)
from zmesh.messaging.mailboxes.outcomes import QUERY, HandlerOutcomes
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.mailboxes.start_schedule import STARTS_PER_TICK, StartSchedule
from zmesh.messaging.mailboxes.task_reuse import TaskReuse
from zmesh.messaging.mailboxes.turns import CHECK_INTERVAL_S, Turns
from zmesh.messaging.outbox import Outbox, ReceivedMessage
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.tracing import NO_TRACE, OWN_TRACES


# In the simulator, ``TaskReuse`` divides the CPU time of waiting messages by 5. ``InterleavedDelivery`` divides that of
# messages to alternating agents by 2.5, and ``DeferredRequests`` that of calls to a plain function by 1.4.
class HandlerRunner:
    """Runs one agent's handler for the batches that its mailbox admits, and for those in its backlog.

    One coroutine loops over a batch and calls the handler. If a handler suspends, that coroutine becomes the handler's
    task, and a new coroutine takes over the rest of the batch.

    There is one loop for one-way messages, and one for requests. Three more are fast paths: ``TaskReuse``,
    ``DeferredRequests`` and ``InterleavedDelivery``. They repeat some code, because a shared function would cost a call
    per message.
    """

    def __init__(
        self,
        agent_id: int,
        handler: Handler | None,
        concurrency: int,
        runtime: NodeRuntime,
        handlers: RunningHandlers,
        backlog: Backlog,
        turns: Turns,
        answers: ResponseSender,
        reporter: FailureReporter,
    ) -> None:
        self._agent_id = agent_id
        self.handler = handler
        self.always_awaitable = is_coroutine_function(handler)
        self._runtime = runtime
        self.clock = runtime.clock
        self._tracing = runtime.tracing
        self._awaited_outcomes = runtime.losses.watched
        self._handlers = handlers
        # The starter runs a coroutine at once, and makes a task only if that suspends.
        starter = self._starter = handlers.starter
        self._context = starter.new_context(HandlerOwner(starter.node, agent_id))
        self._backlog = backlog
        self._batches = backlog.batches
        self._turns = turns
        self._answers = answers
        self._reporter = reporter
        self._is_closed = False

        self.schedule = StartSchedule(starter, self.clock, self.start_backlog)
        self.calls = HandlerCalls(agent_id, concurrency, backlog, self.schedule, handlers, runtime.losses)
        self.outcomes = HandlerOutcomes(agent_id, handler, starter, self.calls, reporter, runtime.statistics)
        self.task_reuse = TaskReuse(
            handler, runtime, starter, self._context, backlog, turns, self.schedule, self.calls, self.outcomes
        )
        self._deferred: DeferredRequests | None = None

    def defer_requests(self, handler: DeferringHandler) -> None:
        """Set a second handler that answers plain requests faster, because it needs no asyncio task.

        ``handler`` returns bytes or a ``DeferredReply``, and must give the same answers as the main handler. The main
        handler still gets one-way messages, streams, durable messages and traced requests.
        """
        self._deferred = DeferredRequests(
            handler,
            self._runtime,
            self._starter,
            self._context,
            self._backlog,
            self.calls,
            self._answers,
            self._reporter,
            self.outcomes,
        )

    def close(self) -> None:
        """Start no more handlers. If one has closed its own agent, report the rest of its batch as lost."""
        self._is_closed = True
        if self._handlers.last_started_agent == self._agent_id:
            self._handlers.last_started_agent = None
        if self.calls.starting_batch is not None:
            self._reporter.drop_for_closed_agent(self.calls.starting_batch)

    # -- starting handlers ---------------------------------------------------------------------------------------------

    def start(self, batch: Batch, max_starts: int = STARTS_PER_TICK) -> int:  # noqa: C901  # This is a hot path.
        """Call the handler for each message of a batch. Returns how many messages have not released their credit yet.

        Once ``max_starts`` handlers have suspended, the rest of the batch normally waits in the backlog.

        All coroutines share the iterator ``batch.messages``. Suppose that it yields A, B and C, and only B's handler
        suspends. The first coroutine handles A, and suspends in B. This method sets its ``call.task``, and starts a
        second coroutine, which handles C. When B's handler returns, the first sees ``call.task``, and leaves its loop.
        A new coroutine also takes over after a handler has *changed its task*: cancelled it, or set a context variable.
        After a slow call, the rest of the batch waits for the mailbox's next turn.
        """
        starts = 0
        holding_credit = 0
        unfiltered_messages = batch.messages
        count = batch.left
        self.calls.starting_batch = batch
        self.calls.position = batch.position
        self._handlers.last_started_agent = self._agent_id

        is_traced = self._tracing.is_on and (batch.trace is not NO_TRACE or self._tracing.has_spans)
        needs_main_handler = is_traced or batch.is_stream or batch.is_durable
        if self._deferred is not None and not needs_main_handler and batch.reply_to:
            return self._deferred.start(batch, batch.reply_to)

        handle_batch = self._handle_one_way
        if batch.reply_to is not None:
            handle_batch = self._answer_for_job if batch.is_job_work else self._handle_requests
        if is_traced:
            handle_batch = partial(self._handle_traced, handle_batch)
        if batch.deadline is not None and batch.reply_to is None:
            batch.messages = self._reporter.skip_expired(batch.messages, batch.deadline, self.clock)

        turns = self._turns
        turns.check_at = self.clock() + CHECK_INTERVAL_S
        turns.sent_below = self._handlers.turn_scheduler.local.next_record
        rest_must_wait = False
        while not rest_must_wait:
            call = RunningHandler(batch.reply_to)
            task = self._starter.step(handle_batch(batch, call), self._context)
            if task is not None:  # A handler has suspended.
                call.task = task
                holding_credit += self.calls.track(batch, call)
                if not starts:  # Timing the later steps costs a call for each, so a flood has only a sample timed.
                    task.get_coro().run_step = turns.run_step  # type: ignore[union-attr]  # It is a ``_TaskBody``.
                starts += 1
                if self.clock() > turns.check_at:
                    turns.check()
                if turns.calls_to_watch:
                    turns.hold_if_about_to_block()
                must_stop = self.calls.is_saturated or turns.is_held or (starts == max_starts and self._try_postpone())
                rest_must_wait = must_stop and not self._is_closed
            elif not call.has_stopped_early:  # The coroutine has reached the end of the batch.
                break
            else:
                rest_must_wait = turns.is_held and not self._is_closed

        self.calls.starting_batch = None
        # The inbox takes back the rest of a durable batch by itself.
        if rest_must_wait and not (batch.is_durable and turns.is_held):
            batch.messages = unfiltered_messages  # The backlog does its own check for expired messages.
            self._backlog.put_back(batch)
            if turns.is_held:
                turns.prioritize(batch.priority)
        else:
            batch.left = 0
        if turns.calls_to_watch:
            turns.count_calls(count - batch.left)
        if self._awaited_outcomes.callbacks:
            self.calls.report_handled(batch, count)
        return holding_credit + batch.left

    def _try_postpone(self) -> bool:
        """Try to postpone the rest of a batch until the event loop's next tick. Returns whether it was postponed.

        Postponed messages wait in the backlog, so they are never postponed if its overflow would drop messages.
        """
        if self._backlog.drops:
            return False
        self.schedule.postpone()
        return True

    def start_backlog(self) -> None:
        """Start the handlers of waiting messages, as many as fit into one tick of the event loop."""
        max_starts = self.schedule.begin_tick()
        if max_starts <= 0 and self._backlog and not self.calls.is_saturated:
            self._try_postpone()

        while self._batches.length and self.handler is not None:
            if self.calls.is_saturated or self.schedule.is_scheduled or self._is_closed or self._turns.is_held:
                break
            batch = self._backlog.take()
            count = batch.left
            holding_credit = 0
            if batch.deadline is not None and self.clock() > batch.deadline:
                self._reporter.drop_expired(batch)
            else:
                holding_credit = self.start(batch, max_starts)
            self._backlog.return_credit(batch, count - holding_credit)
            # Subtract the batch from the backlog's size only after ``start`` has requeued its unstarted messages.
            # Otherwise, a full mailbox would briefly seem to have room, and would tell its senders to continue.
            self._backlog.stop_counting(batch, count)

    # -- the two main loops: one-way messages and requests -------------------------------------------------------------

    async def _handle_one_way(self, batch: Batch, call: RunningHandler) -> None:  # noqa: C901  # A call would slow every message.
        """Handle messages in turn, up to the first whose handler suspends or changes the task (see ``start``)."""
        handler = self.handler
        always_awaitable = self.always_awaitable
        if handler is None:
            return
        task, context = self._starter.current
        call.initial_context = context.copy()
        clock = self.clock
        check_at = self._turns.check_at
        cancelling = type(task).cancelling  # Looking the method up for each message would cost 3 %.
        for message in batch.messages:
            try:
                result = handler(message)
                if result is not None:
                    if always_awaitable or inspect.isawaitable(result):
                        call.message = message
                        result = await result  # type: ignore[misc]  # awaitable, as just seen
                    if result is not None and (type(result) is not bytes or message.message_type is QUERY):
                        self.outcomes.discard_result(message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                self.outcomes.report_interruption(batch, message, error, call)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self.outcomes.report_exception(batch, message, error, call)
            if call.task is not None:  # The handler had suspended, so ``start`` has dealt with the rest of the batch.
                if self._batches.length:
                    del task  # A further reference would prevent the reuse of the task.
                    batch = await self.task_reuse.handle_backlog(handler, batch, call)
                self.calls.finish(batch, call)
                return
            if clock() > check_at:
                if self._turns.check():
                    break
                check_at = self._turns.check_at
            # This hot path inlines ``is_unchanged``.
            try:
                if context != call.initial_context or cancelling(task):
                    break
            except Exception:  # noqa: BLE001  # A new value may refuse to be compared.
                break
        else:
            return
        call.has_stopped_early = True

    async def _answer_for_job(self, batch: Batch, call: RunningHandler) -> None:
        with JobWork():  # A job awaits these answers, so even a full Raft store accepts the handler's writes.
            await self._handle_requests(batch, call)

    async def _handle_requests(self, batch: Batch, call: RunningHandler) -> None:  # noqa: C901  # one more call would slow every request
        """Handle requests like ``_handle_one_way``, and send the answers. Expired or cancelled requests are skipped."""
        handler = self.handler
        reply_to = batch.reply_to
        deadline = batch.deadline
        if handler is None or reply_to is None:
            return
        message = None
        always_awaitable = self.always_awaitable
        answer = self._answers.answer
        clock = self.clock
        token = DEADLINE.set(deadline) if always_awaitable else None
        task, context = self._starter.current
        call.initial_context = context.copy()
        turns = self._turns
        now = clock()
        try:
            for request in batch.messages:
                request._deadline = deadline
                # Usually, no request of the batch was cancelled, lost or sent stream credit while it waited.
                is_usual = batch.cancelled is None and not batch.is_requester_lost and batch.stream_states is None
                # A stream is always checked, because it may ask for an offset at which the handler cannot resume.
                needs_check = not is_usual or batch.is_stream or (deadline is not None and now > deadline)
                if needs_check and not self._reporter.prepare_or_reject(batch, request, now):
                    continue
                message = call.message = request
                try:
                    result: Any = handler(message)
                    if always_awaitable:
                        result = await result
                    if batch.is_stream or (type(result) is not bytes and result is not None):
                        result = await self._produce_reply(batch, reply_to, message, result, call)
                    if not batch.is_stream and not call.is_orphan:  # An orphan's requester has lost its session.
                        answer(reply_to, message, result)
                except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                    self.outcomes.report_interruption(batch, message, error, call)
                except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                    self.outcomes.report_exception(batch, message, error, call)
                if call.task is not None:
                    self.calls.finish(batch, call)
                    return
                now = clock()
                # This hot path inlines ``is_unchanged``.
                try:
                    is_task_unchanged = context == call.initial_context and not task.cancelling()
                except Exception:  # noqa: BLE001  # A new value may refuse to be compared.
                    is_task_unchanged = False
                if (now > turns.check_at and turns.check()) or not is_task_unchanged:
                    call.has_stopped_early = True
                    break
        finally:
            # Reset ``DEADLINE``, so that later handlers do not inherit it. A handler that has suspended needs no reset,
            # because no other handler will run in its task.
            if token is not None and call.task is None:
                DEADLINE.reset(token)
        if message is not None and deadline is not None and now > deadline:
            # The last handler overran its deadline. It never suspended, so it could not be cancelled in time.
            self._reporter.failures.answered_late()

    async def _produce_reply(
        self, batch: Batch, reply_to: Outbox, message: ReceivedMessage, result: Any, call: RunningHandler
    ) -> Any:
        """Produce the reply from a handler's ``result``, which may be an awaitable or a generator.

        A generator's items are sent one by one if the requester asked for a stream, or else joined and returned.
        """
        token = DEADLINE.set(batch.deadline)
        try:
            if not self.always_awaitable and inspect.isawaitable(result):
                result = await result
            if batch.is_stream:
                return await self._answers.stream(reply_to, message, result)
            return await joined_items(result, self._runtime.max_message_bytes) if is_streamed(result) else result
        finally:
            if call.task is None:
                DEADLINE.reset(token)

    async def _handle_traced(
        self,
        handle_batch: Callable[[Batch, RunningHandler], Coroutine[Any, Any, None]],
        batch: Batch,
        call: RunningHandler,
    ) -> None:
        """Run ``handle_batch`` so that each message is handled in its tracing context."""
        scope = self._tracing.shared_scope(batch.trace) if batch.trace else None
        if scope is not None:  # No message needs a span, so all can share one scope.
            if batch.trace is OWN_TRACES:  # Each message still has a trace of its own to switch to.
                batch.prepare_in_next_loop(partial(self._enter_trace, call))
            with scope:
                await handle_batch(batch, call)
            return
        for message in batch.messages:
            batch.limit_next_loop_to(message)  # Each message gets its own span.
            with self._tracing.handling(message, is_request=batch.reply_to is not None and not batch.is_durable):
                await handle_batch(batch, call)
            if call.task is not None or call.has_stopped_early:
                return

    def _enter_trace(self, call: RunningHandler, message: ReceivedMessage) -> None:
        self._tracing.switch_to_trace_of(message)
        call.initial_context = copy_context()
