"""An agent's mailbox, which passes incoming messages to the agent's handler or to an ``async for`` loop.

``Mailbox.deliver`` starts a handler for each message at once. For a request, the handler's return value is the reply.
Messages that cannot be handled yet wait in the ``Backlog``. ``RunningHandlers`` tracks the suspended handlers of the
whole node, so that they can be cancelled.

A *batch* is a run of messages that arrived together. Each message uses *credit*, a part of its sender's flow control
window, until it is finished. A handler has *suspended* once it really waits in an ``await``. Throughout this module,
``call`` is the ``RunningHandler`` with the state of one call, and ``call.task`` is None until the handler suspends.

A one-way message has no reply. If its handler returns bytes, they are ignored, unless the message is a QUERY. In that
case, and for any other result but None, ``discard_result`` checks whether the user has made a mistake.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterator, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, Protocol

from zmesh.base.limits import ATTACHMENT_BYTES
from zmesh.base.model import MessageType, Overflow
from zmesh.base.process.timers import TimerGroup
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.statistics import Counters
from zmesh.messaging.job_work import JOB_WORK, JobWork
from zmesh.messaging.losses import Losses
from zmesh.messaging.mailboxes.backlog import STARTS_PER_TICK, Backlog, MailboxLimits, StartQuota
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch
from zmesh.messaging.mailboxes.handlers import (
    AgentFailures,
    DeferredReply,
    DeferringHandler,
    FailureReporter,
    Handler,
    HandlerOwner,
    ResponseSender,
    RunningHandler,
    handler_name,
    is_coroutine_function,
    is_streamed,
    joined_items,
)
from zmesh.messaging.mailboxes.outcomes import HandlerOutcomes
from zmesh.messaging.mailboxes.prefetch import PREFETCH_S, Prefetch
from zmesh.messaging.mailboxes.reader import BacklogReader
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.mailboxes.turns import CHECK_INTERVAL_S, ROUND_BATCHES, Turns
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.backpressure import NORMAL, PriorityQueue
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.tracing import NO_TRACE, OWN_TRACES, Tracing

QUERY: Final = MessageType.QUERY
# By default, a mailbox holds at most this many messages. A separate limit applies to their total size.
DEFAULT_LIMIT: Final = 10_000
# An agent with queued messages is reported as stuck after this many seconds in which no handler has returned.
STUCK_S: Final = 30.0


class LoadObserver(Protocol):
    """Follows how busy a mailbox is, in order to grant its free concurrency slots (``rpc/slots.py``)."""

    def arrived(self, batch: Batch) -> None: ...
    def handler_ended(self) -> None: ...


class Mailbox:
    """Receives the messages of one local agent, and runs the agent's handler for each message.

    Usually nothing is queued: one coroutine loops over a batch of messages and calls the handler. If a handler
    suspends, that coroutine becomes the handler's task. A new coroutine takes over the rest of the batch.

    Messages wait in the ``Backlog`` if too many handlers are running, or if their link is running out of credit. The
    task of a handler that has returned takes the next waiting message. An agent without a handler takes its messages
    from the backlog through ``reader``. Messages also wait after a call has blocked the event loop: see ``Turns``.

    Five loops call the handler: ``_handle_one_way``, ``_handle_requests``, ``_handle_backlog``, ``run_interleaved`` for
    messages that alternate between agents, and ``_start_deferred`` for requests without a task. They repeat some code,
    because a shared function would cost a call per message.
    """

    # Without slots, CPython 3.11 is slow to access an object with so many attributes: up to 5 % of a delivery.
    __slots__ = (
        "__dict__",  # Tests replace methods.
        "__weakref__",
        "_always_awaitable",
        "_answers",
        "_awaited_outcomes",
        "_batches",
        "_concurrency",
        "_concurrency_before_pause",
        "_context",
        "_deferring_handler",
        "_handler",
        "_handlers",
        "_is_backlog_scheduled",
        "_is_multiplexed",
        "_is_saturated",
        "_last_prefetched",
        "_link_credit_bytes",
        "_max_bytes",
        "_max_unmetered_bytes",
        "_other_inputs",
        "_outcomes",
        "_postponed_at",
        "_prefetch",
        "_reporter",
        "_running_buffer",
        "_stalled_since",
        "_start_quota",
        "_starter",
        "_starting_batch",
        "_statistics",
        "_suspended",
        "_timers",
        "_tracing",
        "_unmetered_bytes",
        "agent_id",
        "backlog",
        "batch_handler",
        "clock",
        "closed",
        "delivered",
        "drops",
        "failures",
        "filter_batch",
        "is_gap_ahead",
        "is_handing_over",
        "load_observer",
        "on_dropped",
        "position",
        "reader",
        "round_end",
        "running_bytes",
        "stuck_after_s",
        "subscriber",
        "takes_views",
        "turns",
    )

    def __init__(
        self,
        agent_id: int,
        handler: Handler | None,
        handlers: RunningHandlers,
        statistics: Counters,
        losses: Losses,
        concurrency: int,
        limits: MailboxLimits,
        clock: Callable[[], float],
        tracing: Tracing,
        max_bytes: int = ATTACHMENT_BYTES,
        *,
        takes_views: bool = False,
    ) -> None:
        self.agent_id = agent_id
        self.takes_views = takes_views  # The agent receives large payloads as memoryviews, which saves a copy.
        self._handler = handler
        self._deferring_handler: DeferringHandler | None = None
        self._handlers = handlers
        self._starter = handlers.starter  # It runs a coroutine at once, and makes a task only if that suspends.
        self._context = self._starter.new_context(HandlerOwner(self._starter.node, agent_id))
        self._timers = handlers.timers
        self._statistics = statistics
        self._awaited_outcomes = losses.watched  # Its ``callbacks`` are empty unless a sender awaits an outcome.
        self.clock = clock
        self._tracing = tracing
        self._max_bytes = max_bytes
        self.delivered = 0
        # So many messages arrived before the latest handler's batch. A subscriber uses it to see when it passes a gap.
        self.position = 0
        # This is true while the agent is told of a gap that lies before its waiting messages, instead of after them.
        self.is_gap_ahead = False
        # If set, this may remove messages from each batch before it is delivered.
        self.filter_batch: Callable[[Batch], None] | None = None
        # If set, this is told of published messages that ``filter_batch`` has seen, and that were dropped later.
        self.on_dropped: Callable[[Sequence[ReceivedMessage]], None] | None = None
        self.load_observer: LoadObserver | None = None  # It is set only while a caller wants or holds a slot.

        # While messages wait, this optional function replaces the handler. It gets one message, and a deque of the
        # following ones. It may pop further messages from the left of the deque and handle them, in any thread. If it
        # raises, the exception counts as the failure of the last message that it took.
        self.batch_handler: Callable[[ReceivedMessage, deque[ReceivedMessage]], Awaitable[None]] | None = None
        self._prefetch: Prefetch | None = None
        self._last_prefetched = 0

        self._start_quota = StartQuota()
        self._postponed_at: float | None = None
        self._is_backlog_scheduled = False
        self._starting_batch: Batch | None = None  # The handlers of this batch are being called right now.

        # A concurrency of 0 means that the mailbox is paused.
        self._concurrency = self._concurrency_before_pause = concurrency
        self._suspended = 0
        self._is_saturated = False  # No further handler may start: see ``_reaches_limit``.
        self._is_multiplexed = False  # See ``make_multiplexed``.
        self._running_buffer = limits.in_flight
        # If true, a full mailbox drops messages instead of making senders wait. Publishers and local senders need no
        # credit to send to such a mailbox.
        self.drops = limits.overflow is not Overflow.BLOCK
        # While a handler is suspended, the size of its message is counted in one of four places. Normally, that is the
        # node-wide ``_running_buffer``, and the sender gets its credit back early. The other three are:
        self._link_credit_bytes = 0  # A peer's message keeps its credit, because that buffer is full.
        self._unmetered_bytes = 0  # The message is exempt from flow control.
        self.running_bytes = 0  # A local or published message keeps its credit.
        self._max_unmetered_bytes = limits.buffered_bytes.window_bytes

        self._stalled_since: float | None = None
        # The subscribers of typed topics describe themselves here, for the incident that reports them as stuck.
        self.subscriber = ""
        self.stuck_after_s = STUCK_S
        # This is true while the backlog is about to move to the agent that replaces this one. ``return_queued`` then
        # does nothing, because returning some messages to their publishers would change their order.
        self.is_handing_over = False

        self._answers = ResponseSender(agent_id, self._load, max_bytes)
        self.failures = AgentFailures(clock, losses.wall_ms)
        self._reporter = FailureReporter(
            agent_id, self._answers, statistics, losses, tracing, self.failures, handler=handler
        )
        self._outcomes = HandlerOutcomes(agent_id, handler, self._starter, self._reporter, statistics)
        # Only ``self.backlog`` modifies this queue. The mailbox keeps a reference to read the queue's length quickly.
        self._batches: PriorityQueue[Batch] = PriorityQueue()
        self.backlog: Backlog = Backlog(agent_id, limits, self._reporter, self._batches, handlers.waiting)
        self.turns = Turns(handlers.turn_scheduler, self._batches, self._take_turn)
        # The current round ends when this many messages have left the mailbox. Local messages always belong to it.
        self.round_end = 0
        self._other_inputs = 0
        self.reader = BacklogReader(
            agent_id,
            self.backlog,
            self._answers,
            self._reporter,
            statistics,
            losses,
            handlers.turn_scheduler,
            has_handler=handler is not None,
        )
        self._always_awaitable = is_coroutine_function(handler)
        self.closed = False

    @property
    def has_handler(self) -> bool:
        return self._handler is not None

    @property
    def handler_name(self) -> str:
        return handler_name(self._handler)

    @property
    def has_spare_slot(self) -> bool:
        """Whether another handler could run beside the one that asks, which may not have suspended yet."""
        return self._suspended + 1 < self._concurrency

    @property
    def is_about_to_start(self) -> bool:
        """Whether waiting messages will get a handler even if none of the running handlers returns."""
        return bool(self.backlog) and not self._is_saturated

    @property
    def takes_turns(self) -> bool:
        """Whether a new message would wait only because a call has blocked the event loop, and not for a slot."""
        needs_slot = self.turns.blocks_after_await and self.backlog.load >= self._concurrency - self.running
        return self.turns.is_held and not self._is_saturated and not needs_slot

    @property
    def is_waiting_for_turn(self) -> bool:
        """Whether messages wait only because a call has blocked the event loop."""
        return self.turns.is_held and self.is_about_to_start

    @property
    def is_paused(self) -> bool:
        return self._concurrency <= 0

    @property
    def running(self) -> int:
        """How many handlers have begun and not returned."""
        return self._suspended

    @property
    def queued(self) -> int:
        """The number of messages in the backlog."""
        return self.backlog.queued

    @property
    def is_occupied(self) -> bool:
        """Whether a new message would have to wait."""
        if self.backlog:
            return True
        if self._handler is not None:
            return self._is_saturated
        return all(waiter.done() for waiter in self.reader.waiters)

    def _load(self) -> int:
        """The load that each answer reports for load balancing: the running handlers plus the backlog."""
        return self._suspended + self.backlog.load if self._batches.length else self._suspended

    def is_starting(self, origin: Origin, number: int) -> bool:
        """Whether a message is in the batch whose handlers are being called."""
        current = self._starting_batch
        return current is not None and current.origin is origin and current.first <= number < current.end

    # -- starting handlers ---------------------------------------------------------------------------------------------

    def deliver(self, batch: Batch) -> int:  # noqa: C901  # Splitting this hot path would add calls.
        """Start the handlers for a batch of messages, or queue the messages.

        Returns how many messages still use their sender's flow control credit. The mailbox releases that credit later,
        through ``batch.credit_window``.
        """
        if self.filter_batch is not None:
            self.filter_batch(batch)
            if not batch.left:  # ``left`` counts the messages that no handler has taken yet.
                return 0
        if self.load_observer is not None:
            self.load_observer.arrived(batch)
        batch.position = self.delivered
        self.delivered += batch.left
        self._statistics.messages_delivered += batch.left
        is_held = self.turns.calls_to_watch and self.turns.must_wait()
        if is_held or self._handler is None or self._batches.length > 0 or self._is_saturated:
            if self._prefetch is not None and batch.priority != self._prefetch.work.batch.priority:
                self.end_prefetch()
            # A reader that is waiting takes a single message in the next tick.
            is_busy = batch.left > 1 or self._batches.length or not self.reader.waiters
            holding_credit = self.backlog.put(batch, self._is_limit_relaxed() if is_held else False)
            if is_held and (batch.priority != NORMAL or (batch.origin is not None and not batch.uses_link_credit)):
                self.round_end = self.delivered
            self.reader.wake()
        else:
            count = batch.left
            holding_credit = self._start(batch)
            if self._batches.length:
                self.backlog.apply_limit(batch, self._is_limit_relaxed())
            elif self.backlog.held_senders:  # Some senders are under backpressure: tell them that they may send more.
                self.backlog.passed(batch, count)
            is_busy = self._suspended or self._batches.length

        # Resume the periodic checks, which sleep in an idle node. Load reports must show a busy agent promptly.
        timers = self._timers
        if is_busy:
            if not timers.woken & TimerGroup.MESSAGES:
                timers.wake(TimerGroup.MESSAGES)
        elif not timers.woken_later & TimerGroup.MESSAGES:
            timers.wake_later(TimerGroup.MESSAGES)
        return 0 if batch.credit_window is UNMETERED else holding_credit

    def _start(self, batch: Batch, max_starts: int = STARTS_PER_TICK) -> int:  # noqa: C901  # This is a hot path.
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
        self._starting_batch = batch
        self.position = batch.position
        self._handlers.last_started_agent = self.agent_id

        is_traced = self._tracing.is_on and (batch.trace is not NO_TRACE or self._tracing.has_spans)
        needs_main_handler = is_traced or batch.is_stream or batch.is_durable
        if self._deferring_handler is not None and not needs_main_handler and batch.reply_to:
            return self._start_deferred(self._deferring_handler, batch, batch.reply_to)

        handle_batch = self._handle_one_way
        if batch.reply_to is not None:
            handle_batch = self._answer_for_job if batch.is_job_work else self._handle_requests
        if is_traced:
            handle_batch = partial(self._handle_traced, handle_batch)
        if batch.deadline is not None and batch.reply_to is None:
            batch.messages = self._reporter.skip_expired(batch.messages, batch.deadline, self.clock)

        turns = self.turns
        turns.check_at = self.clock() + CHECK_INTERVAL_S
        turns.sent_below = self._handlers.turn_scheduler.local.next_record
        rest_must_wait = False
        while not rest_must_wait:
            call = RunningHandler(batch.reply_to)
            task = self._starter.step(handle_batch(batch, call), self._context)
            if task is not None:  # A handler has suspended.
                call.task = task
                holding_credit += self._track_suspended(batch, call)
                if not starts:  # Timing the later steps costs a call for each, so a flood has only a sample timed.
                    task.get_coro().run_step = turns.run_step  # type: ignore[union-attr]  # It is a ``_TaskBody``.
                starts += 1
                if self.clock() > turns.check_at:
                    turns.check()
                if turns.calls_to_watch:
                    turns.hold_if_about_to_block()
                must_stop = self._is_saturated or turns.is_held or (starts == max_starts and self._try_postpone())
                rest_must_wait = must_stop and not self.closed
            elif not call.has_stopped_early:  # The coroutine has reached the end of the batch.
                break
            else:
                rest_must_wait = turns.is_held and not self.closed

        self._starting_batch = None
        # The inbox takes back the rest of a durable batch by itself.
        if rest_must_wait and not (batch.is_durable and turns.is_held):
            batch.messages = unfiltered_messages  # The backlog does its own check for expired messages.
            self.backlog.put_back(batch)
        else:
            batch.left = 0
        if turns.calls_to_watch:
            turns.count_calls(count - batch.left)
        if self._awaited_outcomes.callbacks:
            self._report_handled(batch, count)
        return holding_credit + batch.left

    def _try_postpone(self) -> bool:
        """Try to postpone the rest of a batch until the event loop's next tick. Returns whether it was postponed.

        Postponed messages wait in the backlog, so they are never postponed if its overflow would drop messages.
        """
        if self.drops:
            return False
        self._postponed_at = self.clock()
        self._schedule_backlog()
        return True

    def _schedule_backlog(self) -> None:
        if not self._is_backlog_scheduled:
            self._is_backlog_scheduled = True
            self._starter.call_soon(self._start_backlog)

    def _start_backlog(self) -> None:
        """Start the handlers of waiting messages, as many as fit into one tick of the event loop."""
        tick_s = 0.0 if self._postponed_at is None else self.clock() - self._postponed_at
        max_starts = self._start_quota.begin_tick(tick_s)
        self._is_backlog_scheduled = False
        self._postponed_at = None
        if max_starts <= 0 and self.backlog and not self._is_saturated:
            self._try_postpone()

        while self._batches.length and self._handler is not None:
            if self._is_saturated or self._is_backlog_scheduled or self.closed or self.turns.is_held:
                break
            batch = self.backlog.take()
            count = batch.left
            holding_credit = 0
            if batch.deadline is not None and self.clock() > batch.deadline:
                self._reporter.drop_expired(batch)
            else:
                holding_credit = self._start(batch, max_starts)
            self.backlog.return_credit(batch, count - holding_credit)
            # Subtract the batch from the backlog's size only after ``_start`` has requeued its unstarted messages.
            # Otherwise, a full mailbox would briefly seem to have room, and would tell its senders to continue.
            self.backlog.stop_counting(batch, count)

    def _take_turn(self) -> None:
        """Continue with the backlog, now that the messages that arrived during a slow call are in it."""
        self._stalled_since = None
        self.current_round_end()
        if self.drops and self.turns.is_blocking:
            self.backlog.drop_excess()
        if not self._is_backlog_scheduled:
            self._start_backlog()
        if self.drops and self._is_saturated:
            self.backlog.drop_excess()
        self.backlog.notify_ready()
        if self.load_observer is not None:
            self.load_observer.handler_ended()

    def current_round_end(self) -> int:
        """Return ``round_end``, after beginning the next round if the last one is over."""
        started = self.delivered - self.backlog.load
        other_inputs = self._handlers.turn_scheduler.other_inputs + self._statistics.messages_delivered - self.delivered
        if other_inputs != self._other_inputs:
            self._other_inputs = other_inputs
            self.round_end = self.delivered
        elif started >= self.round_end:
            self.round_end = started + sum(batch.left for batch in islice(self.backlog, ROUND_BATCHES))
        return self.round_end

    def _is_limit_relaxed(self) -> bool:
        """Whether messages may exceed the mailbox's limit, because they wait only for its next turn.

        They would otherwise wait in the socket, so no sender is paused for them. They are dropped only if the handler
        is known to block, so that a quick one gets a whole burst.
        """
        return self.turns.is_held and not self._is_saturated and not (self.drops and self.turns.is_blocking)

    # -- suspended handlers and their credit ---------------------------------------------------------------------------

    def _track_suspended(self, batch: Batch, call: RunningHandler) -> int:
        """Track a handler that has just suspended. Returns 0 if its message's credit can be released now, or else 1.

        All agents of this node share a link's credit. If slow handlers kept that credit, the peer could not send to any
        agent. So the credit is released early, provided that the message fits into ``_running_buffer``.
        Otherwise, the credit is released when the handler ends, and the agent stops starting handlers once it holds its
        share of the link's credit.
        """
        call.agent_id = self.agent_id
        handlers = self._handlers
        if call.message._stream_state is None:
            handlers.unindexed[call] = None  # The first lookup will index it.
        else:
            handlers.add_to_index(call)  # This also starts its keepalives.
        deadline = call.message._deadline
        if deadline is not None and deadline < handlers.earliest_deadline:
            handlers.wake_at(deadline)
        self._suspended += 1

        if batch.uses_link_credit or self._is_multiplexed:
            room_before = self._running_buffer.reserve(batch.credit_window, batch.credit_bytes)
            if room_before > 0:  # A buffer with any room takes the whole message.
                call.is_buffered = True
                is_buffer_full = room_before <= batch.credit_bytes
                may_reach_limit = is_buffer_full or self._suspended >= self._concurrency or self._unmetered_bytes
                if may_reach_limit:  # This cheap test saves most messages the call.
                    self._is_saturated = self._reaches_limit(batch)
                return 0

        if batch.uses_link_credit:
            self._link_credit_bytes += batch.credit_bytes
            self._running_buffer.adjust_kept_credit(batch.credit_window, batch.credit_bytes)
        elif batch.credit_window is UNMETERED:
            self._unmetered_bytes += batch.credit_bytes
        else:
            self.running_bytes += batch.credit_bytes
        self._is_saturated = self._reaches_limit(batch)
        return 1

    def _finish_suspended(self, batch: Batch, call: RunningHandler) -> None:  # noqa: C901  # This is a hot path.
        """Release the credit and the concurrency slot of a suspended handler that has ended, and resume the backlog."""
        if call.index_key is None:
            del self._handlers.unindexed[call]
        else:
            self._handlers.remove_from_index(call, call.index_key)
        if self._awaited_outcomes.callbacks:
            self._awaited_outcomes.ended(call.message)
        if call.job_work is not None:
            call.job_work.is_active = False
        self._suspended -= 1
        self._stalled_since = None
        if call.is_buffered:
            self._running_buffer.free(batch.credit_window, batch.credit_bytes)
        else:
            if batch.uses_link_credit:
                self._link_credit_bytes -= batch.credit_bytes
                self._running_buffer.adjust_kept_credit(batch.credit_window, -batch.credit_bytes)
            elif batch.credit_window is UNMETERED:
                self._unmetered_bytes -= batch.credit_bytes
            else:
                self.running_bytes -= batch.credit_bytes
            if batch.is_buffered:
                self.backlog.return_credit(batch, 1)
            else:  # This saves two calls.
                batch.credit_window.release(batch.credit_bytes)
        if self._is_saturated:
            self._is_saturated = self._reaches_limit(batch)
        if self._batches.length and not self._is_backlog_scheduled:
            self._schedule_backlog()
        if self.backlog.on_ready is not None:  # This callback waits until the agent can take another message.
            self.backlog.notify_ready()
        if self.load_observer is not None:
            self.load_observer.handler_ended()

    def _reaches_limit(self, batch: Batch) -> bool:
        """Whether the next message of ``batch`` must wait, because of a concurrency, memory or credit limit."""
        if self._suspended >= self._concurrency or self._unmetered_bytes >= self._max_unmetered_bytes:
            return True
        if not self._suspended or not batch.uses_link_credit:
            return False
        return self._running_buffer.exceeds_credit_share(
            batch.credit_window, self._link_credit_bytes + batch.credit_bytes
        )

    def _report_handled(self, batch: Batch, left_before_start: int) -> None:
        """Report which messages of a batch have just been handled. Their senders may be waiting in ``handled()``."""
        origin = batch.origin
        find = self._handlers.find
        numbers = range(batch.end - left_before_start, batch.end - batch.left)
        self._awaited_outcomes.report_handled(origin, numbers, lambda number: find(origin, number) is not None)

    # -- the two main loops: one-way messages and requests -------------------------------------------------------------

    async def _handle_one_way(self, batch: Batch, call: RunningHandler) -> None:  # noqa: C901  # A call would slow every message.
        """Handle messages in turn, up to the first whose handler suspends or changes the task (see ``_start``)."""
        handler = self._handler
        always_awaitable = self._always_awaitable
        if handler is None:
            return
        task, context = self._starter.current
        call.initial_context = context.copy()
        clock = self.clock
        check_at = self.turns.check_at
        cancelling = type(task).cancelling  # Looking the method up for each message would cost 3 %.
        for message in batch.messages:
            try:
                result = handler(message)
                if result is not None:
                    if always_awaitable or inspect.isawaitable(result):
                        call.message = message
                        result = await result  # type: ignore[misc]  # awaitable, as just seen
                    if result is not None and (type(result) is not bytes or message.message_type is QUERY):
                        self._outcomes.discard_result(message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                self._report_interruption(batch, message, error, call)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._outcomes.report_exception(batch, message, error, call)
            if call.task is not None:  # The handler had suspended, so ``_start`` has dealt with the rest of the batch.
                if self._batches.length:
                    del task  # A further reference would prevent the reuse of the task.
                    batch = await self._handle_backlog(handler, batch, call)
                self._finish_suspended(batch, call)
                return
            if clock() > check_at:
                if self.turns.check():
                    break
                check_at = self.turns.check_at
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
        handler = self._handler
        reply_to = batch.reply_to
        deadline = batch.deadline
        if handler is None or reply_to is None:
            return
        message = None
        always_awaitable = self._always_awaitable
        answer = self._answers.answer
        clock = self.clock
        token = DEADLINE.set(deadline) if always_awaitable else None
        task, context = self._starter.current
        call.initial_context = context.copy()
        turns = self.turns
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
                    self._report_interruption(batch, message, error, call)
                except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                    self._outcomes.report_exception(batch, message, error, call)
                if call.task is not None:
                    self._finish_suspended(batch, call)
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
            self.failures.answered_late()

    async def _produce_reply(
        self, batch: Batch, reply_to: Outbox, message: ReceivedMessage, result: Any, call: RunningHandler
    ) -> Any:
        """Produce the reply from a handler's ``result``, which may be an awaitable or a generator.

        A generator's items are sent one by one if the requester asked for a stream, or else joined and returned.
        """
        token = DEADLINE.set(batch.deadline)
        try:
            if not self._always_awaitable and inspect.isawaitable(result):
                result = await result
            if batch.is_stream:
                return await self._answers.stream(reply_to, message, result)
            return await joined_items(result, self._max_bytes) if is_streamed(result) else result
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

    # -- reusing a task for waiting messages ---------------------------------------------------------------------------

    async def _handle_backlog(self, handler: Handler, batch: Batch, call: RunningHandler) -> Batch:  # noqa: C901  # This is a hot path.
        """Reuse the task of a handler that has returned for waiting messages. Returns the batch of the last one.

        This saves creating a task per message. ``_start_backlog`` later handles whatever this loop leaves. Throughout,
        ``call`` counts as one suspended handler with one message of ``call.batch``, which the caller must finish.
        """
        call.batch = batch
        backlog = self.backlog
        quota = self._start_quota
        turns = self.turns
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
            is_over_limit = self._suspended > self._concurrency
            # Many suspended tasks slow down garbage collection, so a surplus one ends once this tick's starts are used.
            is_surplus_task = self._suspended > STARTS_PER_TICK and quota.task_reuses >= quota.per_tick
            # These bytes have limits, which this loop does not enforce. ``_start_backlog`` does.
            needs_memory_check = self._link_credit_bytes or self._unmetered_bytes
            if is_over_limit or is_surplus_task or needs_memory_check:
                break
            # After a slow call, ``_start`` must take over. A ``batch_handler`` is slow only in its own thread.
            may_be_slow = self.batch_handler is None and self.clock() > turns.check_at
            if turns.is_held or (may_be_slow and turns.may_have_blocked()):
                break
            if call.is_cancelled_by_zmesh or not self._starter.is_reusable(call, self._context):
                break

            needs_bookkeeping = call.index_key or self._awaited_outcomes.callbacks or backlog.on_ready
            if is_same_batch and not needs_bookkeeping:
                # This hot path inlines ``_take_next_message`` for two messages of the same batch.
                call.message = next(waiting.messages)
                self._stalled_since = None
                self.position = waiting.position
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
                self._report_interruption(call.batch, call.message, error, call)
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
        # ``_finish_suspended`` must run if the handler is indexed under the old message, or its end is awaited.
        needs_bookkeeping = call.index_key or self._awaited_outcomes.callbacks or self.backlog.on_ready
        if has_same_credit and batch.priority == waiting.priority and not needs_bookkeeping:
            # The new message inherits the slot and the credit of the old one, so its own credit is returned.
            call.message = next(waiting.messages)
            self._stalled_since = None
        else:
            self._finish_suspended(batch, call)
            call.message = next(waiting.messages)
            call.batch = waiting.copy()
            call.index_key = None
            call.is_buffered = False
            keeps_credit = self._track_suspended(call.batch, call) > 0
        self.position = waiting.position
        self._start_quota.task_reuses += 1
        self.backlog.take_message(waiting, keeps_credit=keeps_credit)

    async def _run_prefetching(self, call: RunningHandler) -> None:
        """Call ``batch_handler`` with the current message, and offer it the simple messages that wait behind it."""
        batches = () if self._batches.peek_if_uniform() is None else takewhile(self._is_simple_one_way, self._batches)
        prefetch = self._prefetch = Prefetch(call, batches, self._last_prefetched)
        timer = asyncio.get_running_loop().call_later(PREFETCH_S, self.end_prefetch)
        try:
            await self.batch_handler(call.message, prefetch.messages)  # type: ignore[misc]  # The caller checked it.
        finally:
            timer.cancel()
            self.end_prefetch()

    def end_prefetch(self) -> None:
        """Stop the thread of ``batch_handler`` after its current message. Call this before changing the backlog."""
        if (prefetch := self._prefetch) is not None:
            self._prefetch = None
            self._last_prefetched = prefetch.withdraw()
            # The messages that the thread has taken are still in the backlog, so advance the call past them.
            for _ in range(self._last_prefetched):
                self._take_next_message(prefetch.work, self.backlog.first())

    # -- messages that alternate between agents ------------------------------------------------------------------------

    @staticmethod
    async def run_interleaved(  # noqa: C901  # A call would slow every message.
        messages: Iterator[ReceivedMessage],
        call: InterleavedCall,
        mailboxes: Mapping[int, Mailbox],
        handlers: RunningHandlers,
        admitted: Container[object],  # The policy is known to allow these (node, sender, receiver) triples.
    ) -> None:
        """Handle messages for different agents. For speed, this inlines ``deliver`` and ``_handle_one_way``.

        If a handler suspends, the caller must call ``track_interleaved``. The coroutine also stops early if:

        - A call was slow, so its mailbox must wait for its turn.
        - A message cannot be handled at once. This sets ``call.needs_general_path``.
        - A handler has cancelled the current task or set a context variable. The remaining handlers would run in the
          same task, so the change would affect them too.
        """
        batch = call.batch
        node_id = batch.origin and batch.origin.node_id
        task, context = handlers.starter.current
        find_mailbox: Callable[[Any], Mailbox | None] = mailboxes.get
        initial_context = context.copy()
        clock = handlers.clock
        call.check_at = clock() + CHECK_INTERVAL_S
        for message in messages:
            call.message = message
            mailbox = find_mailbox(message.to_agent)
            if mailbox is None or mailbox._handler is None:
                call.needs_general_path = True
                return
            handler = mailbox._handler
            is_busy = mailbox._batches.length or mailbox._is_saturated or mailbox.backlog.held_senders
            if (
                is_busy
                or mailbox.turns.calls_to_watch
                or (node_id, message.from_agent, message.to_agent) not in admitted
            ):
                call.needs_general_path = True
                return
            mailbox.delivered += 1
            mailbox._statistics.messages_delivered += 1
            mailbox._starting_batch = batch
            call.mailbox = mailbox
            handlers.last_started_agent = call.owner.agent_id = mailbox.agent_id
            batch.first = message._number
            batch.end = message._number + 1
            try:
                result = handler(message)
                if mailbox._always_awaitable or (result is not None and inspect.isawaitable(result)):
                    result = await result  # type: ignore[misc]  # awaitable, as just seen
                if result is not None and (type(result) is not bytes or message.message_type is QUERY):
                    mailbox._outcomes.discard_result(message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                mailbox._report_interruption(batch, message, error, call)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                mailbox._outcomes.report_exception(batch, message, error, call)
            if call.task is not None:
                if mailbox.backlog:
                    del task  # A further reference would prevent the reuse of the task.
                    batch = await mailbox._handle_backlog(handler, batch, call)
                mailbox._finish_suspended(batch, call)
                return
            mailbox._starting_batch = None
            if clock() > call.check_at and mailbox._check_interleaved(call):
                return
            # This hot path inlines ``is_unchanged``.
            try:
                if context != initial_context or task.cancelling():
                    return
            except Exception:  # noqa: BLE001  # A new value may refuse to be compared.
                return

    def track_interleaved(self, call: InterleavedCall) -> int:
        """Track a handler that has suspended in ``run_interleaved``. Returns 1 if it keeps its credit, or else 0."""
        self._starting_batch = None
        call.task.get_coro().run_step = self.turns.run_step  # type: ignore[union-attr]  # It is a ``_TaskBody``.
        self._check_interleaved(call)
        return self._track_suspended(call.batch, call)

    def _check_interleaved(self, call: InterleavedCall) -> bool:
        """Call ``Turns.check`` with the time that the mailboxes of ``run_interleaved`` share."""
        self.turns.check_at = call.check_at
        was_slow = self.turns.check()
        call.check_at = self.turns.check_at
        return was_slow

    # -- stalled and interrupted handlers ------------------------------------------------------------------------------

    def sweep(self, now: float) -> float:
        """Drop expired and cancelled messages, and return how many seconds the mailbox has been stalled.

        A mailbox is stalled while messages are queued and none of its running handlers returns. A ``subscriber`` needs
        no queued messages for that, because they may have moved to other members of its queue group.
        """
        self.backlog.drop_unwanted(now)
        # A subscriber is swept only while it has a backlog or ``is_subscriber_busy``, so it always has work.
        is_progress_expected = not self.is_paused if self.subscriber else (self._suspended and self.backlog)
        if self._stalled_since is None or not is_progress_expected:
            self._stalled_since = now
        elif not self.turns.is_held:
            # Messages that arrived after a slow call now wait for more than a turn.
            self.backlog.buffer_link_credit()
        return now - self._stalled_since

    @property
    def is_subscriber_busy(self) -> bool:
        """Whether ``sweep`` must check this subscriber for a stall, even with an empty backlog."""
        is_reader_still_stalled = self._handler is None and self._stalled_since is not None
        return self._is_saturated or is_reader_still_stalled

    def record_progress(self) -> None:
        self._stalled_since = None

    def report_dropped_answer(self) -> None:
        self._outcomes.report_dropped_answer()

    def _report_interruption(
        self, batch: Batch, message: ReceivedMessage, error: BaseException, call: RunningHandler
    ) -> None:
        """Handle a ``CancelledError``, ``KeyboardInterrupt``, ``SystemExit`` or ``GeneratorExit`` from a handler.

        Re-raises the error, except for the ``CancelledError`` of a handler that never suspended: its batch continues.
        """
        if isinstance(error, GeneratorExit):  # The event loop has ended, so nothing can be sent.
            raise error
        if self._outcomes.was_cancelled(call) and isinstance(error, asyncio.CancelledError):
            self._reporter.report_cancellation(batch, message, call)
        else:
            self._reporter.report_failure(batch, message, error)
        # Free the local variables in the traceback, but only in the next tick, when the handler's task has ended.
        self._starter.call_soon(release_locals, error)
        if call.task is not None:
            self._finish_suspended(batch, call)
            raise error
        if not isinstance(error, asyncio.CancelledError):
            raise error

    # -- requests without a task ---------------------------------------------------------------------------------------

    def defer_requests(self, handler: DeferringHandler) -> None:
        """Set a second handler that answers plain requests faster, because it needs no asyncio task.

        ``handler`` returns bytes or a ``DeferredReply``, and must give the same answers as the main handler. The main
        handler still gets one-way messages, streams, durable messages and traced requests.
        """
        self._deferring_handler = handler

    def _start_deferred(self, handler: DeferringHandler, batch: Batch, reply_to: Outbox) -> int:
        """Call ``handler`` for each request of a batch. Returns how many requests have yet to release their credit."""
        holding_credit = 0
        count = batch.left
        context = self._context.copy()
        context.run(DEADLINE.set, batch.deadline)
        on_done = partial(self._send_deferred, batch, reply_to)
        for message in batch.messages:
            if not self._reporter.prepare_or_reject(batch, message, self.clock()):
                continue
            call = RunningHandler(reply_to, message)
            if batch.is_job_work:
                call.job_work = JobWork()
                context.run(JOB_WORK.set, call.job_work)
            try:
                reply = handler(call, context.copy(), on_done)
            except (KeyboardInterrupt, SystemExit) as error:
                self._reporter.report_failure(batch, message, error)
                raise
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._reporter.report_failure(batch, message, error)
                continue
            if isinstance(reply, bytes):
                self._answers.answer(reply_to, message, reply)
                continue
            call.task = reply
            holding_credit += self._track_suspended(batch, call)
            if self._is_saturated:
                break
        self._starting_batch = None
        self.backlog.put_back(batch)
        if self._awaited_outcomes.callbacks:
            self._report_handled(batch, count)
        return holding_credit + batch.left

    def _send_deferred(self, batch: Batch, reply_to: Outbox, call: RunningHandler, reply: DeferredReply) -> None:
        try:
            result = reply.result()
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail_deferred(batch, call, error)
            return
        if isinstance(result, bytes):
            self._answers.answer(reply_to, call.message, result)
            self._finish_suspended(batch, call)
        else:
            call.task = self._starter.step(self._await_deferred(batch, reply_to, call, result), self._context)

    async def _await_deferred(
        self, batch: Batch, reply_to: Outbox, call: RunningHandler, result: Awaitable[bytes]
    ) -> None:
        try:
            payload = await result
        except GeneratorExit:  # The event loop has ended, so nothing can be sent.
            raise
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail_deferred(batch, call, error)
            return
        if not call.is_orphan:
            self._answers.answer(reply_to, call.message, payload)
        self._finish_suspended(batch, call)

    def _fail_deferred(self, batch: Batch, call: RunningHandler, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError) and self._outcomes.was_cancelled(call):
            self._reporter.report_cancellation(batch, call.message, call)
        else:
            self._outcomes.report_exception(batch, call.message, error, call)
        self._finish_suspended(batch, call)
        if isinstance(error, KeyboardInterrupt | SystemExit):
            raise error

    # -- pausing, handing over and closing -----------------------------------------------------------------------------

    def return_queued(self, origin: Origin, first: int) -> None:
        """Return the waiting messages of queue groups, from number ``first`` on, to their publisher.

        The publisher gets the outcome "lost", and gives them to another member. The loss log does not record them.
        """
        if not self._concurrency or self.is_handing_over:
            return
        self.end_prefetch()
        for batch in [queued for queued in self.backlog if queued.origin is origin and queued.end > first]:
            # Looking at the messages consumes their iterator, so replace it.
            remaining = list(batch.messages)
            batch.messages = iter(remaining)
            if remaining and remaining[0]._group is not None:
                messages = self.backlog.take_last(batch, min(batch.left, batch.end - first))
                self._awaited_outcomes.lost(messages, LossCause.OVERFLOW, "its member was stalled")

    def make_multiplexed(self) -> None:
        """Remove the concurrency limit, so that many logical agents (such as keyed agents) can share this mailbox.

        Only the total size of the messages being handled stays limited. A local sender gets its credit back as soon as
        the handler suspends. Otherwise, one slow agent could block messages to all the others.
        """
        self._concurrency = sys.maxsize
        self._is_multiplexed = True

    def unsubscribe(self) -> None:
        """Warn of no event that arrives from now on and is never handled, because the node is leaving."""
        self._reporter.unsubscribed_at = min(self._reporter.unsubscribed_at, self.delivered)

    def pause(self) -> None:
        """Stop starting handlers, because the node shuts down or another takes over. Messages wait in the backlog."""
        self.end_prefetch()
        self._concurrency_before_pause = self._concurrency or self._concurrency_before_pause
        self._concurrency = 0
        self._is_saturated = True

    def resume(self, first: list[ReceivedMessage]) -> None:
        """End a pause, if there is one. The messages in ``first`` are handled before those in the backlog."""
        self.end_prefetch()
        self._concurrency = self._concurrency or self._concurrency_before_pause
        self._is_saturated = self._suspended >= self._concurrency
        batch = Batch(iter(first), len(first), UNMETERED, reply_to=None, credit_bytes=0, deadline=None, end=len(first))
        self.backlog.put_back(batch)
        self._schedule_backlog()
        self.backlog.notify_ready()

    def take_waiting(self) -> list[ReceivedMessage]:
        """Remove the waiting messages that need no answer, for another process. Their senders see them as handled."""
        self.end_prefetch()
        batches = [batch for batch in self.backlog if batch.reply_to is None and not batch.is_durable]
        taken = [message for batch in batches for message in self.backlog.take_last(batch, batch.left)]
        for message in taken:
            self._awaited_outcomes.ended(message)
        return taken

    def close(self) -> None:
        """Drop the queued messages, report them as lost, and end every ``async for`` loop over the agent."""
        self.end_prefetch()
        self.closed = True
        if self._handlers.last_started_agent == self.agent_id:
            self._handlers.last_started_agent = None
        self.reader.fail_unfinished_durable()
        if self._starting_batch is not None:
            # A handler has closed its own agent in the middle of a batch. Report the rest of that batch as lost.
            self._reporter.drop_for_closed_agent(self._starting_batch)
        for batch in self.backlog.close():
            self.backlog.return_credit(batch, self._reporter.drop_for_closed_agent(batch))
        self.reader.close()


class InterleavedCall(RunningHandler, kw_only=True):
    """The state that ``Mailbox.run_interleaved`` shares with its caller. ``message`` is the current message.

    ``batch`` contains no messages. It only supplies the ``origin`` and ``credit_window`` of the incoming link.
    """

    owner: HandlerOwner  # The handlers share one context, so its owner changes with each message.
    mailbox: Mailbox | None = None  # This mailbox's handler was called last.
    check_at: float = 0.0  # See ``Turns``.
    needs_general_path: bool = False  # No handler was called for ``message``, so the caller must deliver it.
