"""An agent's mailbox: the messages for its handler, or for tasks that iterate over the agent.

``Mailbox.deliver`` starts a handler for each message at once. What a handler returns to a request is its answer.
Messages that cannot be handled yet wait in the ``Backlog``. ``RunningHandlers`` tracks the handlers of the whole node
that wait for something, so that they can be cancelled.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterator
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import ATTACHMENT_BYTES, INITIAL_CREDIT_BYTES
from zmesh.base.model import AgentMessage, Overflow
from zmesh.base.process.timers import Timers
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.statistics import Counters
from zmesh.errors import HandledElsewhere, PeerLost
from zmesh.messaging.losses import Losses
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch, CreditWindow, WaitingBatches
from zmesh.messaging.mailboxes.handlers import (
    CANCELLED,
    NOT_RESUMABLE,
    AgentFailures,
    Answer,
    EagerStarter,
    Handler,
    ReadMessages,
    ResponseSender,
    UnansweredRequests,
    check_no_answer,
    describe_error,
    describe_expected,
    for_log,
    handler_name,
    is_coroutine_function,
    is_resumable,
    is_streamed,
    joined_items,
)
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage, StreamState
from zmesh.messaging.pending_requests import DEADLINE, MAILBOX_FULL, REFUSED, UNKNOWN_AGENT
from zmesh.messaging.protocol.backpressure import MailboxBackpressure, PriorityQueue, SenderAllowance
from zmesh.messaging.protocol.frames import (
    AllowanceUpdate,
    Kind,
    RecordGroup,
    RefusalReport,
    decode_credit,
    decode_watch,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.tracing import NO_TRACE, OWN_TRACES, Tracing
from zmesh.security.policy.enforcer import explain_refusal, explain_refused_message
from zmesh.security.policy.rules import Act

logger = logging.getLogger("zmesh.handlers")
CANCEL: Final = Kind.CANCEL
CREDIT: Final = Kind.CREDIT
MIN_PROGRESS_INTERVAL_S: Final = 0.02  # between two PROGRESS records of a handler, even if its requester wants more
DEFAULT_LIMIT: Final = 10_000  # messages; most mailboxes reach the limit of bytes first
BUFFERED_WINDOWS: Final = 4  # per link: several agents may be slow at once, while another window is on its way to them
# Handlers that begin to wait in one tick of the loop. Those with short waits then end before the next ones begin. A
# thousand at once would outlive the garbage collector's young generations, which doubles their cost.
STARTS_PER_TICK: Final = 48
START_S: Final = 20e-6  # about the time to start one
BLOCK = Overflow.BLOCK
DROP_OLDEST = Overflow.DROP_OLDEST
FAIL = Overflow.FAIL


class Mailbox:
    """The messages of one agent on this node, and the execution of its handler.

    In the usual case nothing is queued: ``deliver`` calls the handler for each message of a batch in one coroutine. A
    handler that suspends keeps that coroutine as its task, and a new one continues the batch. Once the concurrency
    limit is reached, or the credit is scarce, the rest goes to the ``Backlog``. An agent without a handler reads the
    backlog with ``next_message``.

    A handler that would only wait for a thread needs no task: see ``defer_requests``.

    The control plane recognizes a running handler on the stack by this file's name.
    """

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
        self.takes_views = takes_views  # of large payloads, in place of copies
        self._handler = handler
        self._deferring_handler: DeferringHandler | None = None
        self._handlers = handlers
        self._starter = handlers.starter
        self._timers = handlers.timers
        self._statistics = statistics
        self._watched = losses.watched
        self._concurrency = concurrency
        self.clock = clock
        self._tracing = tracing
        self._max_bytes = max_bytes
        self.delivered = 0  # messages received
        self._waiting = 0  # handlers that continue as tasks
        self._in_flight = limits.in_flight
        self._held_bytes = 0  # link credit that the other messages being handled use
        # Then published and local messages come with the credit window ``UNMETERED``.
        self.drops = limits.overflow is not BLOCK
        self._free_bytes = 0  # of messages being handled that use no credit, because this mailbox drops
        self._max_free_bytes = limits.buffered_bytes.window_bytes
        self._progress_at: float | None = None  # set by ``sweep``, and reset when a handler returns
        self._is_busy = False  # no more handlers may start
        self._is_multiplexed = False
        self._paused_at: float | None = None
        self._on_ready: Callable[[], None] | None = None
        self._is_start_due = False  # of the backlog, in the next tick of the loop
        self._current: Batch | None = None  # the batch whose handlers are being started
        self._readers: deque[asyncio.Future[None]] = deque()
        self._answers = ResponseSender(agent_id, self._load, max_bytes)
        self.failures = AgentFailures(clock, losses.wall_ms)
        self._failures = FailureReporter(
            agent_id, self._answers, statistics, losses, tracing, self.failures, handler=handler
        )
        self._batches: PriorityQueue[Batch] = PriorityQueue()  # only the backlog changes it
        self.backlog: Backlog = Backlog(agent_id, limits, self._failures, self._batches, handlers.waiting)
        self._readings = ReadMessages(self.reply, self._answers.failure)
        self._unanswered = UnansweredRequests()
        self._always_awaitable = is_coroutine_function(handler)
        self.closed = False

    @property
    def has_handler(self) -> bool:
        return self._handler is not None

    @property
    def running(self) -> int:
        """How many handlers have begun and not returned."""
        return self._waiting

    @property
    def queued(self) -> int:
        """How many messages wait for a handler, or to be read."""
        return self.backlog.queued

    @property
    def is_occupied(self) -> bool:
        """Whether a new message would have to wait."""
        if self.backlog:
            return True
        return self._is_busy if self._handler is not None else all(reader.done() for reader in self._readers)

    def call_when_ready(self, callback: Callable[[], None]) -> None:
        """Call back once, when a reader asks for a message or a handler that has waited returns."""
        self._on_ready = callback

    def _notify_ready(self) -> None:
        callback = self._on_ready
        self._on_ready = None
        if callback is not None:
            callback()

    def _load(self) -> int:
        return self._waiting + self.backlog.load if self._batches.length else self._waiting

    def is_starting(self, origin: Origin, number: int) -> bool:
        """Whether a message is in the batch whose handlers are being called."""
        current = self._current
        return current is not None and current.origin is origin and current.first <= number < current.end

    def deliver(self, batch: Batch) -> int:
        """Accept a batch. Returns how many of its messages still hold credit, which is released later, one by one."""
        if not self._timers.is_awake:
            self._timers.wake()
        self.delivered += batch.left
        self._statistics.messages_delivered += batch.left
        if self._handler is None or self._batches.length > 0 or self._is_busy:
            in_flight = self.backlog.put(batch)
            self._wake_reader()
        else:
            count = batch.left
            in_flight = self._start(batch)
            if self._batches.length:
                self.backlog.apply_limit(batch)
            elif self.backlog.held:
                self.backlog.passed(batch, count)
        return 0 if batch.credit_window is UNMETERED else in_flight

    def _start(self, batch: Batch, max_starts: int = STARTS_PER_TICK) -> int:
        """Start handlers for a batch, until ``max_starts`` of them wait.

        Returns how many messages still hold credit.
        """
        in_flight = 0
        messages = batch.messages
        count = batch.left
        self._current = batch
        self._handlers.starting = self
        begin = self._run if batch.reply_to is None else self._answer
        if self._tracing.is_on and (batch.trace is not NO_TRACE or self._tracing.has_spans):
            begin = partial(self._trace, begin)
        elif self._deferring_handler is not None and batch.reply_to and not (batch.is_stream or batch.is_durable):
            return self._start_deferred(self._deferring_handler, batch, batch.reply_to)
        if batch.deadline is not None and batch.reply_to is None:
            batch.messages = self._failures.in_time(batch.messages, batch.deadline, self.clock)
        while True:
            work = RunningHandler(batch.reply_to)
            task = self._starter.step(begin(batch, work))
            if task is None:
                break
            work.task = task
            in_flight += self._hold(batch, work)
            max_starts -= 1
            if (self._is_busy or (not max_starts and self._pause())) and not self.closed:
                self._current = None
                batch.messages = messages  # the rest is checked for expiry when it leaves the backlog
                self.backlog.put_back(batch)
                if self._watched.callbacks:
                    self._report_handled(batch, count)
                return in_flight + batch.left
        self._current = None
        batch.left = 0
        if self._watched.callbacks:
            self._report_handled(batch, count)
        return in_flight

    @staticmethod
    async def run_interleaved(
        messages: Iterator[ReceivedMessage],
        work: InterleavedHandlers,
        mailboxes: Mailboxes,
        admitted: Container[object],
    ) -> None:
        """``deliver`` and ``_run`` for messages to different agents, written out because a call for each is slow.

        It returns early at a message that needs ``deliver``, and after a handler that has changed its task or context.
        If it suspends, the caller must call ``hold_interleaved``.
        """
        batch = work.batch
        node_id = batch.origin and batch.origin.node_id
        handlers = mailboxes.handlers
        find_mailbox: Callable[[Any], Mailbox | None] = mailboxes.get
        context = copy_context()
        task = asyncio.current_task()
        for message in messages:
            work.message = message
            mailbox = find_mailbox(message.to_agent)
            if (
                mailbox is None
                or (handler := mailbox._handler) is None
                or mailbox._batches.length
                or mailbox._is_busy
                or mailbox.backlog.held
                or (node_id, message.from_agent, message.to_agent) not in admitted
            ):
                work.mailbox = None
                return
            mailbox.delivered += 1
            mailbox._statistics.messages_delivered += 1
            mailbox._current = batch
            handlers.starting = work.mailbox = mailbox
            batch.first = message._number
            batch.end = message._number + 1
            try:
                result = handler(message)
                if mailbox._always_awaitable or (result is not None and inspect.isawaitable(result)):
                    result = await result  # type: ignore[misc]  # awaitable, as just seen
                if result is not None and type(result) is not bytes:
                    check_no_answer(message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                mailbox._stopped(batch, message, error, work)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                mailbox._raised(batch, message, error, work)
            if work.task is not None:
                mailbox._finished(batch, work)
                return
            mailbox._current = None
            if task is None or task.cancelling() or copy_context() != context:
                return  # the next agent must not inherit a cancellation or a context variable

    def hold_interleaved(self, work: InterleavedHandlers) -> int:
        """Count the handler at which ``run_interleaved`` has suspended. Returns 1 if it keeps its credit, else 0."""
        self._current = None
        return self._hold(work.batch, work)

    def _pause(self) -> bool:
        """Leave the rest of a batch to the next tick of the loop, unless waiting could make this mailbox drop it."""
        if self.drops:
            return False
        self._paused_at = self.clock()
        self._start_soon()
        return True

    def _start_soon(self) -> None:
        if not self._is_start_due:
            self._is_start_due = True
            self._starter.call_soon(self._start_backlog)

    def _hold(self, batch: Batch, work: RunningHandler) -> int:
        """Count the handler that has just begun to wait. Returns 1 if its message keeps its credit, else 0.

        Other agents of this node need the credit of the link too. So it is returned early, for as many messages as
        there is room for in the ``BufferedBytes``. After that, an agent may hold some of the credit that is left, and
        must finish messages before it starts others.
        """
        handlers = self._handlers
        if work.message._stream_state is None:
            handlers.unlisted[work] = None
        else:
            handlers.began(work)
        if (deadline := work.message._deadline) is not None and deadline < handlers.earliest_deadline:
            handlers.wake_at(deadline)
        self._waiting += 1
        room = 0
        if batch.is_of_link or self._is_multiplexed:
            room = self._in_flight.reserve(batch.credit_window, batch.credit_bytes)
        if room:
            work.is_buffered = True
            if room > batch.credit_bytes and self._waiting < self._concurrency and not self._free_bytes:
                return 0  # the usual case: the next handler may start
        elif batch.is_of_link:
            self._held_bytes += batch.credit_bytes
            self._in_flight.hold(batch.credit_window, batch.credit_bytes)
        elif batch.credit_window is UNMETERED:
            self._free_bytes += batch.credit_bytes
        self._is_busy = self._is_saturated(batch)
        return 0 if work.is_buffered else 1

    def _finished(self, batch: Batch, work: RunningHandler) -> None:
        """Release what a message has held whose handler had waited, and start the next waiting message."""
        if work.key is None:
            del self._handlers.unlisted[work]
        else:
            self._handlers.ended(work, work.key)
        if self._watched.callbacks:
            self._watched.ended(work.message)
        self._waiting -= 1
        self._progress_at = None
        if work.is_buffered:
            self._in_flight.free(batch.credit_window, batch.credit_bytes)
        else:
            if batch.is_of_link:
                self._held_bytes -= batch.credit_bytes
                self._in_flight.hold(batch.credit_window, -batch.credit_bytes)
            elif batch.credit_window is UNMETERED:
                self._free_bytes -= batch.credit_bytes
            self.backlog.return_credit(batch, 1)
        if self._is_busy:
            self._is_busy = self._is_saturated(batch)
        if self._batches.length and not self._is_start_due:
            self._start_soon()
        if self._on_ready is not None:
            self._notify_ready()

    def _is_saturated(self, batch: Batch) -> bool:
        """Whether a handler must return before another may start. The next message is taken to be as large as this."""
        if self._waiting >= self._concurrency or self._free_bytes >= self._max_free_bytes:
            return True
        if not self._waiting or not batch.is_of_link:
            return False
        return self._in_flight.is_scarce(batch.credit_window, self._held_bytes + batch.credit_bytes)

    def _report_handled(self, batch: Batch, before: int) -> None:
        """Report what was handled since the batch had ``before`` messages, to the senders that wait for that."""
        origin = batch.origin
        find = self._handlers.find
        numbers = range(batch.end - before, batch.end - batch.left)
        self._watched.report_handled(origin, numbers, lambda number: find(origin, number) is not None)

    async def _trace(
        self, begin: Callable[[Batch, RunningHandler], Coroutine[Any, Any, None]], batch: Batch, work: RunningHandler
    ) -> None:
        """Run ``begin``, which is ``_run`` or ``_answer``, in the trace of each message, and with its span."""
        scope = self._tracing.without_spans(batch.trace) if batch.trace else None
        if scope is not None:
            if batch.trace is OWN_TRACES:
                batch.take_each(self._tracing.enter)
            with scope:
                await begin(batch, work)
            return
        for message in batch.messages:
            batch.take_alone(message)
            with self._tracing.handling(message, is_request=batch.reply_to is not None and not batch.is_durable):
                await begin(batch, work)
            if work.task is not None:
                return

    async def _run(self, batch: Batch, work: RunningHandler) -> None:
        """Handle the messages of a batch, one after the other.

        If a handler waits, this coroutine becomes the task of that handler alone, and another one continues with the
        batch: then ``work`` has a task.
        """
        handler = self._handler
        always_awaitable = self._always_awaitable
        if handler is None:
            return
        for message in batch.messages:
            try:
                result = handler(message)
                if always_awaitable or (result is not None and inspect.isawaitable(result)):
                    work.message = message
                    result = await result  # type: ignore[misc]  # awaitable, as just seen
                if result is not None:
                    check_no_answer(message, result)
            except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                self._stopped(batch, message, error, work)
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._raised(batch, message, error, work)
            if work.task is not None:
                self._finished(batch, work)
                return

    async def _answer(self, batch: Batch, work: RunningHandler) -> None:  # noqa: C901  # one more call would slow every request
        """Like ``_run``, for a batch of requests: skip those that were given up, and send the answers."""
        handler = self._handler
        reply_to = batch.reply_to
        deadline = batch.deadline
        if handler is None or reply_to is None:
            return
        message = None
        always_awaitable = self._always_awaitable
        answer = self._answers.answer
        clock = self.clock
        in_time_until = inf if deadline is None else deadline
        if batch.is_stream:
            in_time_until = -inf  # a stream always goes through ``admit``
        token = DEADLINE.set(deadline) if always_awaitable else None  # once for the batch
        try:
            for request in batch.messages:
                request._deadline = deadline
                now = clock()
                is_usual = batch.cancelled is None and batch.lost is None and batch.stream_state is None
                if not ((is_usual and now <= in_time_until) or self._failures.admit(batch, request, now)):
                    continue
                message = work.message = request
                try:
                    result: Any = handler(message)
                    if always_awaitable:
                        result = await result
                    if batch.is_stream or (type(result) is not bytes and result is not None):
                        result = await self._complete(batch, reply_to, message, result, work)
                    if not batch.is_stream and not work.is_orphan:
                        answer(reply_to, message, result)
                except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
                    self._stopped(batch, message, error, work)
                except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                    self._raised(batch, message, error, work)
                if work.task is not None:
                    self._finished(batch, work)
                    return
        finally:
            if token is not None and work.task is None:  # else the context is that of one handler alone
                DEADLINE.reset(token)
        if message is not None and deadline is not None and self.clock() > deadline:
            self.failures.answered_late()  # its handler has never waited, so nothing could cancel it

    async def _complete(
        self, batch: Batch, reply_to: Outbox, message: ReceivedMessage, result: Any, work: RunningHandler
    ) -> Any:
        """Await what a plain function has returned, and send the items of a stream, or return them joined."""
        token = DEADLINE.set(batch.deadline)
        try:
            if not self._always_awaitable and inspect.isawaitable(result):
                result = await result
            if batch.is_stream:
                return await self._answers.stream(reply_to, message, result)
            return await joined_items(result, self._max_bytes) if is_streamed(result) else result
        finally:
            if work.task is None:
                DEADLINE.reset(token)

    def _start_backlog(self) -> None:
        tick_s = 0.0 if self._paused_at is None else self.clock() - self._paused_at
        # A loop with long ticks gives handlers half of its time.
        max_starts = max(STARTS_PER_TICK, int(tick_s / START_S))
        self._is_start_due = False
        self._paused_at = None
        while self.backlog and not (self._is_busy or self._is_start_due or self.closed) and self._handler is not None:
            batch = self.backlog.take()
            before = batch.left
            in_flight = 0
            if batch.deadline is not None and self.clock() > batch.deadline:
                self._failures.expired(batch)
            else:
                in_flight = self._start(batch, max_starts)
            self.backlog.return_credit(batch, before - in_flight)
            self.backlog.stop_counting(batch, before)  # only now: the rest is back, and the mailbox may still be full

    def sweep(self, now: float) -> float:
        """Drop what has expired or was given up. Returns how long messages have waited without a handler returning."""
        may_end = (each for each in self.backlog if each.deadline is not None or each.reply_to is not None)
        for batch in [batch for batch in may_end if not batch.is_durable and batch.is_useless(now)]:
            count = batch.left
            self.backlog.discard(batch)
            if batch.deadline is not None and now > batch.deadline:
                self._failures.expired(batch)
            else:
                for message in batch.messages:
                    self._failures.admit(batch, message, now)  # none is admitted, and each is reported
            self._remove(batch, count)
        if self._progress_at is None or not (self._waiting and self.backlog):
            self._progress_at = now
        return now - self._progress_at

    def _was_stopped(self, work: RunningHandler) -> bool:
        """Whether the handler that has just ended was cancelled on purpose."""
        return work.task is not None and (work.is_given_up or self._starter.is_closing)

    def _raised(self, batch: Batch, message: ReceivedMessage, error: BaseException, work: RunningHandler) -> None:
        """Report what a handler raised. Its requester does not hear of errors that it raised after it was cancelled."""
        if not self._was_stopped(work):
            self._failures.failed(batch, message, error)
        else:
            logger.error(
                "%s raised an exception after it was cancelled (%s)",
                handler_name(self._handler),
                for_log(message),
                exc_info=error,
            )
            self._failures.cancelled(batch, message, work)
        release_locals(error)

    def _stopped(self, batch: Batch, message: ReceivedMessage, error: BaseException, work: RunningHandler) -> None:
        """Handle the cancellation of a handler, or of something that it awaited, or the end of the program."""
        if isinstance(error, GeneratorExit):  # its event loop has ended, so nothing can be sent
            raise error
        if self._was_stopped(work) and isinstance(error, asyncio.CancelledError):
            self._failures.cancelled(batch, message, work)
        else:
            self._failures.failed(batch, message, error)
        self._starter.call_soon(release_locals, error)  # By then, the task that keeps the error has ended.
        if work.task is not None:
            self._finished(batch, work)
            raise error
        if not isinstance(error, asyncio.CancelledError):
            raise error

    # -- requests without a task ---------------------------------------------------------------------------------------

    def defer_requests(self, handler: DeferringHandler) -> None:
        """Pass requests to ``handler``, which must answer as the agent's handler does, but needs no task to wait.

        Other messages, streams, and requests in a trace still go to the agent's handler.
        """
        self._deferring_handler = handler

    def _start_deferred(self, handler: DeferringHandler, batch: Batch, reply_to: Outbox) -> int:
        """The rest of ``_start``. ``STARTS_PER_TICK`` does not apply: deferred replies leave little garbage."""
        in_flight = 0
        count = batch.left
        context = self._starter.new_context()
        context.run(DEADLINE.set, batch.deadline)
        on_done = partial(self._send_deferred, batch, reply_to)
        for message in batch.messages:
            if not self._failures.admit(batch, message, self.clock()):
                continue
            work = RunningHandler(reply_to, message)
            try:
                reply = handler(work, context.copy(), on_done)
            except (KeyboardInterrupt, SystemExit) as error:
                self._failures.failed(batch, message, error)
                raise
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._failures.failed(batch, message, error)
                continue
            if isinstance(reply, bytes):
                self._answers.answer(reply_to, message, reply)
                continue
            work.task = reply
            in_flight += self._hold(batch, work)
            if self._is_busy:
                break
        self._current = None
        self.backlog.put_back(batch)
        if self._watched.callbacks:
            self._report_handled(batch, count)
        return in_flight + batch.left

    def _send_deferred(self, batch: Batch, reply_to: Outbox, work: RunningHandler, reply: DeferredReply) -> None:
        try:
            result = reply.result()
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail_deferred(batch, work, error)
            return
        if isinstance(result, bytes):
            self._answers.answer(reply_to, work.message, result)
            self._finished(batch, work)
        else:
            work.task = self._starter.step(self._await_deferred(batch, reply_to, work, result))

    async def _await_deferred(
        self, batch: Batch, reply_to: Outbox, work: RunningHandler, result: Awaitable[bytes]
    ) -> None:
        try:
            payload = await result
        except GeneratorExit:  # its event loop has ended, so nothing can be sent
            raise
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail_deferred(batch, work, error)
            return
        if not work.is_orphan:
            self._answers.answer(reply_to, work.message, payload)
        self._finished(batch, work)

    def _fail_deferred(self, batch: Batch, work: RunningHandler, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError) and self._was_stopped(work):
            self._failures.cancelled(batch, work.message, work)
        else:
            self._raised(batch, work.message, error, work)
        self._finished(batch, work)
        if isinstance(error, KeyboardInterrupt | SystemExit):
            raise error

    # -- requests that were given up -----------------------------------------------------------------------------------

    def cancel(self, outbox: Outbox, numbers: dict[int, None]) -> None:
        """Mark requests as cancelled. Those that wait here are dropped when they leave the backlog."""
        among = self._handlers.waiting.among
        batches = {batch: None for number in numbers for batch, _ in among(outbox.origin, range(number, number + 1))}
        for batch in batches:
            if batch.reply_to is outbox and batch.agent_id == self.agent_id:
                self.failures.given_up(batch.deadline, batch.cancel(numbers))
        for message in self._unanswered.cancel(outbox, numbers):
            self.failures.given_up(message._deadline)

    def stream_state_of(self, outbox: Outbox, number: int) -> StreamState | None:
        """The options of a request that waits here, or was read but not answered; None for any other."""
        for batch, _ in self._handlers.waiting.among(outbox.origin, range(number, number + 1)):
            if batch.reply_to is outbox and batch.agent_id == self.agent_id:
                return batch.stream_state_of(number)
        return self._unanswered.stream_state_of(outbox, number)

    def abandon(self, outbox: Outbox, reason: str) -> None:
        """Mark the requests that came over ``outbox``, whose node is gone, so that they are dropped later."""
        for batch in self.backlog:
            if batch.reply_to is outbox:
                batch.lost = reason
        self._unanswered.abandon(outbox)

    # -- iteration -----------------------------------------------------------------------------------------------------

    def reply(self, message: ReceivedMessage, payload: Answer) -> Coroutine[Any, Any, None] | None:
        """Answer a request that was read. For a stream, returns the coroutine that sends its items."""
        outbox = message._reply_to
        message._reply_to = None
        if outbox is not None and message._is_stream and not message.is_cancelled:
            return self._unanswered.until_ended(message, self._stream(outbox, message, payload))
        self._unanswered.end(message)
        if message.is_cancelled:
            self._statistics.unwanted_replies += 1
        elif outbox is not None:
            self._answers.answer(outbox, message, payload)
        return None

    async def _stream(self, outbox: Outbox, message: ReceivedMessage, items: Answer) -> None:
        try:
            await self._answers.stream(outbox, message, items)
        except (Exception, asyncio.CancelledError) as error:
            if not message._is_cancelled:  # else the requester would wait until its timeout
                self._answers.failure(outbox, message, *(describe_expected(error) or describe_error(error)))
            raise

    async def next_message(self) -> AgentMessage | None:
        """The next message for an iterating reader; None once the agent is closed."""
        self._readings.finish()
        self._notify_ready()
        while True:
            while self.backlog:
                batch = self.backlog.first()
                message = self._take_from(batch)
                if message is None or not batch.left:
                    self.backlog.remove(batch)
                if message is not None:
                    if self.backlog:
                        self._wake_reader()  # several messages arrived at once, and woke this reader alone
                    return message
            if self.closed:
                return None
            if self._handler is not None:
                logger.warning(
                    "agent %d has a handler, which receives all its messages: iterating over the agent yields nothing",
                    self.agent_id,
                )
            reader: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._readers.append(reader)
            try:
                await reader
            except asyncio.CancelledError:
                if not reader.cancelled():
                    self._wake_reader()  # it was woken for a message that another reader can have
                raise

    def _take_from(self, batch: Batch) -> AgentMessage | None:
        if batch.deadline is not None and self.clock() > batch.deadline:
            self._remove(batch, self._failures.expired(batch))
        for message in batch.messages:
            batch.left -= 1
            self._remove(batch, 1)
            if batch.reply_to is not None and not self._failures.admit(batch, message, self.clock()):
                continue
            message._reply_to = batch.reply_to
            if batch.is_durable:
                self._readings.begin(message)
            elif batch.reply_to is not None:
                self._unanswered.begin(message)
            if self._watched.callbacks:
                self._watched.ended(message)
            return message
        return None

    def _remove(self, batch: Batch, count: int) -> None:
        self.backlog.return_credit(batch, count)  # first, because ``stop_counting`` may buffer the rest of the batch
        self.backlog.stop_counting(batch, count)

    def _wake_reader(self) -> None:
        while self._readers:
            reader = self._readers.popleft()
            if not reader.done():
                reader.set_result(None)
                return

    def refuse(self, is_allowed: Callable[[ReceivedMessage], bool]) -> None:
        """Drop waiting messages that the changed policy of the mesh no longer allows."""
        self.backlog.refuse(is_allowed)

    def make_multiplexed(self) -> None:
        """Let the agent stand for many, such as keyed agents: only their bytes limit the handlers that wait.

        These handlers return the credit of this node's own messages early too, as they do with that of a link.
        """
        self._concurrency = sys.maxsize
        self._is_multiplexed = True

    def stop_starting(self) -> None:
        """Start no more handlers, because the node leaves. New messages wait."""
        self._concurrency = 0
        self._is_busy = True

    def fail_unanswered(self) -> None:
        """Tell the requesters of messages that were read: no answer can come once the agent is closed."""
        for message in self._unanswered.take_all():
            if message._reply_to is not None:
                text = f"agent {self.agent_id} was closed before it replied"
                self._answers.failure(message._reply_to, message, CANCELLED, text)

    def close(self) -> None:
        """Drop and count the messages that wait, tell their requesters, and end the readers."""
        self.closed = True
        if self._handlers.starting is self:
            self._handlers.starting = None
        for message in self._readings.take_all():
            self._failures.report_closed(message, message._reply_to)
        if self._current is not None:
            self._failures.closed(self._current)  # one of its handlers closed the agent; ``_start`` returns the credit
        for batch in self.backlog.close():
            self.backlog.return_credit(batch, self._failures.closed(batch))
        while self._readers:
            self._wake_reader()


class Backlog:
    """The messages that wait in one mailbox, by priority, and what happens when there are too many.

    With ``Overflow.BLOCK``, a full backlog applies backpressure to this agent's senders only; with the other policies
    it drops messages. Waiting messages return their link credit early (``BufferedBytes``), so that one slow agent does
    not block the other agents of its node. The limit ignores durable messages, which the journal limits.
    """

    def __init__(
        self,
        agent_id: int,
        limits: MailboxLimits,
        failures: FailureReporter,
        queue: PriorityQueue[Batch],
        waiting: WaitingBatches,
    ) -> None:
        self._agent_id = agent_id
        self._waiting = waiting
        self._overflow = limits.overflow
        self._buffered_bytes = limits.buffered_bytes
        self._failures = failures
        self._queue = queue
        self._pressure: MailboxBackpressure[Outbox] = MailboxBackpressure(limits.limit, limits.limit_bytes)
        self._limit = limits.limit
        self._limit_bytes = limits.limit_bytes
        self.held = self._pressure.held  # sources that must wait

    def __bool__(self) -> bool:
        return self._queue.length > 0

    def __len__(self) -> int:
        return len(self._queue)

    def __iter__(self) -> Iterator[Batch]:
        return iter(self._queue)

    @property
    def load(self) -> int:
        """An estimate of ``queued`` that does not visit each batch."""
        return max(len(self._queue), self._pressure.queued) if self._queue else 0

    @property
    def queued(self) -> int:
        return sum(batch.left for batch in self._queue)

    # -- in ------------------------------------------------------------------------------------------------------------

    def put(self, batch: Batch) -> int:
        """Add a batch. Returns how many of its messages hold credit from now on."""
        batch.agent_id = self._agent_id
        self._waiting.add(batch)
        if batch.is_durable:
            self._queue.put(batch.priority, batch)
            return batch.left
        source = batch.origin.outbox if batch.origin is not None and self._overflow is BLOCK else None
        self._notify_senders(
            self._pressure.arrived(
                source,
                batch.left,
                batch.left * batch.credit_bytes,
                batch.priority,
                is_crowded=self._buffered_bytes.is_crowded(batch.credit_window),
            )
        )  # this may buffer batches that wait here
        self._queue.put(batch.priority, batch)
        if self._overflow is not BLOCK:
            self._drop(batch)
        if batch.is_of_link or (source is not None and self._pressure.is_held(source)):
            batch.is_buffered = self._buffered_bytes.reserve(batch.credit_window, batch.left * batch.credit_bytes) > 0
        return 0 if batch.is_buffered else batch.left

    def put_back(self, batch: Batch) -> None:
        """Queue the rest of a batch as a batch of its own, because all handlers are busy.

        The rest may be buffered or dropped. The messages that are being handled keep the credit that they hold.
        """
        if not batch.count_left():
            return
        rest = batch.rest()
        rest.agent_id = self._agent_id
        self._waiting.add(rest)
        self._queue.put_back(batch.priority, rest)
        if not batch.is_durable:
            self._pressure.arrived(None, batch.left, batch.left * batch.credit_bytes, batch.priority)
        if batch.is_of_link and not batch.is_buffered:
            self._buffered_bytes.move(rest)

    def apply_limit(self, batch: Batch) -> None:
        """Drop messages, or make their sender wait, if the rest of a new batch has filled the mailbox."""
        if self._overflow is not BLOCK:
            self._drop(None)
        elif batch.origin is not None and not batch.is_durable:
            self._notify_senders(self._pressure.arrived(batch.origin.outbox, 0, 0))

    def passed(self, batch: Batch, count: int) -> None:
        """Count messages that went straight to handlers, and tell held senders how much more they may send."""
        if batch.origin is not None and batch.origin.outbox is not None:
            self._notify_senders(self._pressure.passed(batch.origin.outbox, count))

    # -- out -----------------------------------------------------------------------------------------------------------

    def take(self) -> Batch:
        """Take the next batch. It still holds its credit, and counts until ``stop_counting``."""
        batch = self._queue.take()
        self._waiting.remove(batch)
        return batch

    def discard(self, batch: Batch) -> None:
        """Like ``take``, for any batch that waits."""
        self._queue.discard(batch.priority, batch)
        self._waiting.remove(batch)

    def first(self) -> Batch:
        """The next batch, which stays in the backlog."""
        return self._queue.next()

    def remove(self, batch: Batch) -> None:
        """Remove an empty batch, which is the first of its priority."""
        self._waiting.remove(self._queue.take_from(batch.priority))

    def stop_counting(self, batch: Batch, count: int) -> None:
        """Stop counting messages that no longer wait, and tell senders that they may send more."""
        if count and not batch.is_durable:
            self._notify_senders(self._pressure.departed(count, count * batch.credit_bytes, batch.priority))

    def return_credit(self, batch: Batch, count: int) -> None:
        """Return the credit of these messages to their sender, or stop counting them as buffered."""
        self._buffered_bytes.release(batch, count * batch.credit_bytes)

    def refuse(self, is_allowed: Callable[[ReceivedMessage], bool]) -> None:
        """Drop the batches that are no longer allowed. All messages of a batch have the same sender."""
        for batch in list(self._queue):
            rest = list(batch.messages)
            batch.messages = iter(rest)
            if rest and not is_allowed(rest[0]):
                self.discard(batch)
                self.stop_counting(batch, len(rest))
                self.return_credit(batch, self._failures.refused(batch))

    def close(self) -> list[Batch]:
        """Take all batches, and release all held senders."""
        self._notify_senders(self._pressure.free())
        for batch in self._queue:
            self._waiting.remove(batch)
        return self._queue.clear()

    # -- beyond the limit ----------------------------------------------------------------------------------------------

    def _notify_senders(self, full_mailboxes: list[SenderAllowance[Outbox]]) -> None:
        for update in full_mailboxes:
            outbox = update.source
            if outbox.closed is not None:
                self._pressure.forget(outbox)
                continue
            if update.allowance == 0:
                self._buffer_messages_of(outbox)
            outbox.send_control(AllowanceUpdate(self._agent_id, update.priority, update.allowance))

    def _buffer_messages_of(self, outbox: Outbox) -> None:
        """Buffer the messages of a held sender, so that it has credit for messages to other agents."""
        for batch in self._queue:
            if (
                batch.origin is not None
                and batch.origin.outbox is outbox
                and not batch.is_durable
                and not batch.is_buffered
            ):
                self._buffered_bytes.move(batch)

    def _drop(self, newest: Batch | None) -> None:
        """Drop messages above the limit, those of the lowest priority first. ``newest`` holds no credit yet."""
        pressure = self._pressure
        while pressure.queued > self._limit or (pressure.queued_bytes > self._limit_bytes and pressure.queued > 1):
            victim = self._victim()
            size = max(1, victim.credit_bytes)
            excess = max(pressure.queued - self._limit, -((self._limit_bytes - pressure.queued_bytes) // size))
            count = min(max(1, excess), victim.left, pressure.queued)
            dropped = victim.drop(count, from_its_end=self._overflow is not DROP_OLDEST)
            pressure.departed(count, count * victim.credit_bytes, victim.priority)
            if victim is not newest:
                self.return_credit(victim, count)
            if not victim.left:
                self.discard(victim)
            self._failures.overflowed(victim, dropped, notifies_sender=self._overflow is FAIL)

    def _victim(self) -> Batch:
        """The batch to drop from: the oldest or the newest of the lowest priority."""
        oldest = self._overflow is DROP_OLDEST
        return next(batch for batch in self._queue.lowest_first(newest=not oldest) if not batch.is_durable)


class MailboxLimits:
    """How much a mailbox may hold, and what happens to messages beyond that."""

    __slots__ = ("buffered_bytes", "in_flight", "limit", "limit_bytes", "overflow")

    def __init__(self, limit: int, overflow: Overflow, buffered_bytes: BufferedBytes, in_flight: BufferedBytes) -> None:
        self.limit = limit
        self.overflow = overflow
        self.buffered_bytes = buffered_bytes
        self.in_flight = in_flight  # the same for messages whose handlers wait
        # A slow agent must leave most of a window to the others on its node, whether it holds senders back or drops.
        self.limit_bytes = buffered_bytes.window_bytes // 4


class BufferedBytes:
    """Counts messages that wait in mailboxes without using credit: up to ``BUFFERED_WINDOWS`` for each link.

    If they used credit, messages for one full mailbox would use up all credit of their link, and the node's other
    agents would get nothing. A second instance counts the messages whose handlers wait. So a peer can make this node
    hold nine windows: one by credit, and four in each instance.
    """

    def __init__(self, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        self._limit = BUFFERED_WINDOWS * max(window_bytes, INITIAL_CREDIT_BYTES)
        self.by_window: dict[CreditWindow, int] = {}
        self._held: dict[CreditWindow, int] = {}  # credit that messages use for which there was no room

    def reserve(self, credit_window: CreditWindow, size: int) -> int:
        """Count ``size`` more bytes, unless there is no room. Returns the room before. The last may exceed it."""
        buffered = self.by_window.get(credit_window, 0)
        if buffered >= self._limit:
            return 0
        if size:
            self.by_window[credit_window] = buffered + size
        return self._limit - buffered

    def hold(self, credit_window: CreditWindow, size: int) -> None:
        """Add ``size`` bytes, which may be negative, to the credit that messages use because there is no room here."""
        held = self._held.pop(credit_window, 0) + size
        if held:
            self._held[credit_window] = held

    def is_scarce(self, credit_window: CreditWindow, size: int) -> bool:
        """Whether there is no room here, and ``size`` bytes are more than a quarter of the credit that is left.

        So some credit is left however many agents are slow.
        """
        if self.by_window.get(credit_window, 0) < self._limit:
            return False
        return size > (self.window_bytes - self._held.get(credit_window, 0)) // 4

    def is_crowded(self, credit_window: CreditWindow) -> bool:
        """Whether half of the room is used. Senders must then wait for every agent that has messages waiting."""
        return self.by_window.get(credit_window, 0) >= self._limit // 2

    def move(self, batch: Batch) -> None:
        """Buffer a batch that holds credit, and give its credit back."""
        size = batch.left * batch.credit_bytes
        if self.reserve(batch.credit_window, size):
            batch.is_buffered = True
            batch.credit_window.release(size)

    def release(self, batch: Batch, size: int) -> None:
        """Give back what a batch holds: buffer space, or credit."""
        if not batch.is_buffered:
            batch.credit_window.release(size)
            return
        self.free(batch.credit_window, size)

    def free(self, credit_window: CreditWindow, size: int) -> None:
        """Count ``size`` bytes less."""
        if not size:
            return
        left = self.by_window[credit_window] - size
        if left:
            self.by_window[credit_window] = left
        else:
            del self.by_window[credit_window]


class FailureReporter:
    """Counts the messages of one agent that no handler has finished, records the causes, and reports them."""

    def __init__(
        self,
        agent_id: int,
        answers: ResponseSender,
        statistics: Counters,
        losses: Losses,
        tracing: Tracing,
        failures: AgentFailures,
        *,
        handler: Handler | None,
    ) -> None:
        self._agent_id = agent_id
        self._handler = handler
        self._is_resumable = is_resumable(handler)
        self._failures = failures
        self._answers = answers
        self._statistics = statistics
        self._losses = losses
        self._tracing = tracing

    def failed(self, batch: Batch, message: ReceivedMessage, error: BaseException) -> None:
        if self._tracing.is_on:
            self._tracing.failed(error)
        expected = None if batch.reply_to is None or batch.is_durable else describe_expected(error)
        if batch.reply_to is not None and expected is not None:
            self._answers.failure(batch.reply_to, message, *expected)
            return
        self._statistics.handlers_failed += 1
        if isinstance(error, PeerLost) and batch.reply_to is not None and batch.reply_to.closed is not None:
            logger.info("agent %d: the caller of a stream is gone: %s", self._agent_id, error)
            return
        self._failures.raised(*describe_error(error))
        if isinstance(error, HandledElsewhere):
            logger.warning("%s failed (%s): %s", handler_name(self._handler), for_log(message), error)
        else:
            logger.error("%s raised an exception (%s)", handler_name(self._handler), for_log(message), exc_info=error)
        if batch.reply_to is not None:
            self._answers.failure(batch.reply_to, message, *describe_error(error))
        elif not batch.is_durable:
            self._lose(LossCause.HANDLER_ERROR, [message], ": ".join(describe_error(error)))

    def cancelled(self, batch: Batch, message: ReceivedMessage, work: RunningHandler) -> None:
        """Report a handler that was cancelled because its request was given up, or because this node leaves the mesh.

        A node that leaves reports nothing to requesters: they see it leave, and may ask another agent. A durable
        message is handed out again from the journal.
        """
        self._statistics.handlers_cancelled += 1
        if batch.reply_to is None:
            self._lose(LossCause.AGENT_CLOSED, [message], "the node shut down while the handler was running")
        self._failures.given_up(message._deadline)
        self._refuse_request(message, batch.reply_to, REFUSED if work.is_refused else CANCELLED, work.reason)

    def admit(self, batch: Batch, message: ReceivedMessage, now: float) -> bool:
        """Whether to handle this request. If not, record the loss and send the requester the reason."""
        deadline = message._deadline = batch.deadline
        if deadline is not None and now > deadline:
            self._failures.given_up(deadline, int(batch.is_wanted(message)))  # else it was counted when it was given up
            self._lose(
                LossCause.EXPIRED, [message], "the request's deadline passed while it was in the agent's mailbox"
            )
            return False
        if batch.stream_state is not None:
            message._stream_state = batch.stream_state.pop(message._number, None)
        if message._offset and not self._is_resumable:
            self._refuse_request(
                message, batch.reply_to, NOT_RESUMABLE, "the handler cannot resume a stream from an offset"
            )
            return False
        if (batch.cancelled is None and batch.lost is None) or batch.is_wanted(message):
            return True
        self._lose(LossCause.CANCELLED, [message], batch.lost or "the caller is no longer waiting")
        self._refuse_request(message, batch.reply_to, CANCELLED, batch.lost)
        return False

    def expired(self, batch: Batch) -> int:
        """Drop a batch whose ttl has run out. Returns how many messages it had."""
        left = batch.left
        batch.left = 0
        if left:
            messages = list(batch.messages)
            if batch.reply_to is not None:
                self._failures.given_up(batch.deadline, sum(map(batch.is_wanted, messages)))
            self._lose(LossCause.EXPIRED, messages, "the message's TTL expired in the agent's mailbox")
        return left

    def in_time(
        self, messages: Iterator[ReceivedMessage], deadline: float, clock: Callable[[], float]
    ) -> Iterator[ReceivedMessage]:
        """Yield the messages that have not expired by the time that they are needed."""
        for message in messages:
            if clock() > deadline:
                self._lose(LossCause.EXPIRED, [message], "the message's TTL expired before it reached the handler")
            else:
                yield message

    def overflowed(self, batch: Batch, messages: list[ReceivedMessage], *, notifies_sender: bool) -> None:
        """Report dropped messages to their requesters, and with ``notifies_sender`` to other senders too."""
        if not messages:
            return
        text = f"the mailbox of agent {self._agent_id} was full"
        self._lose(LossCause.OVERFLOW, messages, text)
        for message in messages:
            self._refuse_request(message, batch.reply_to, MAILBOX_FULL, text)
        outbox = batch.origin.outbox if batch.origin is not None else None
        if notifies_sender and batch.reply_to is None and outbox is not None and outbox.closed is None:
            outbox.send_control(RefusalReport(messages[0]._number, len(messages), LossCause.OVERFLOW, text))

    def closed(self, batch: Batch) -> int:
        """Drop the rest of a batch, because the agent is closed. Returns how many messages there were."""
        rest = list(batch.messages)
        reply_to = batch.reply_to
        if rest and not batch.is_durable:
            self._lose(LossCause.AGENT_CLOSED, rest, "the agent was closed while the message was in its mailbox")
        for message in rest:
            self.report_closed(message, reply_to)
        return len(rest)

    def refused(self, batch: Batch) -> int:
        """Report a batch that the policy no longer allows. Returns how many messages it had."""
        rest = list(batch.messages)
        who = rest[0].sender_node or ""
        group = rest[0].group
        text = explain_refusal(who, Act.PUBLISH, group) if group else explain_refused_message(who, self._agent_id)
        if not batch.is_durable:  # a durable message goes back to the journal, which checks it
            self._lose(LossCause.REFUSED, rest, text)
        for message in rest:
            self._refuse_request(message, batch.reply_to, REFUSED, text)
        return len(rest)

    def report_closed(self, message: ReceivedMessage, reply_to: Outbox | None) -> None:
        text = f"agent {self._agent_id} was closed before it handled the request"
        self._refuse_request(message, reply_to, UNKNOWN_AGENT, text)

    def _refuse_request(
        self, message: ReceivedMessage, reply_to: Outbox | None, error_type: str, text: str | None
    ) -> None:
        """Answer a request with an error. Does nothing for other messages, or without a text."""
        if reply_to is not None and text:
            self._answers.failure(reply_to, message, error_type, text)

    def _lose(self, cause: LossCause, messages: list[ReceivedMessage], detail: str) -> None:
        self._losses.record_received(cause, messages, self._agent_id, detail)


class RunningHandlers:
    """The handlers of a node that have begun and wait for something. They can be cancelled and looked up.

    A handler that returns without waiting is never listed, and costs nothing. Nor is a plain function, because it
    cannot be cancelled. If a requester cancels or watches a request before its handler begins, the request's batch
    remembers that.
    """

    def __init__(
        self, starter: EagerStarter, mailboxes: dict[int, Mailbox], clock: Callable[[], float], timers: Timers
    ) -> None:
        self.starter = starter
        self.timers = timers
        self.clock = clock
        self._mailboxes = mailboxes
        self.waiting = WaitingBatches()  # for their handlers to begin, or to be read
        self.starting: Mailbox | None = None  # the last that has begun to call handlers
        self.unlisted: dict[RunningHandler, None] = {}  # not indexed until somebody looks one up: few do
        self._running: dict[RunningHandler, None] = {}  # in order: a simulation repeats itself
        self._works: dict[tuple[Origin | None, int], RunningHandler] = {}  # a published message may have several more
        self.watched: dict[tuple[Origin | None, int], RunningHandler] = {}  # their requesters want PROGRESS records
        self.earliest_deadline = inf  # no handler has an earlier deadline
        self._earliest_progress = inf  # no PROGRESS record is due earlier

    def began(self, work: RunningHandler) -> None:
        """Add a handler, which waits and continues as a task."""
        message = work.message
        self._running[work] = None
        work.key = key = message._origin, message._number
        self._works[key] = work
        if message._stream_state is not None:
            self.watch(work)

    def wake_at(self, deadline: float) -> None:
        """Set a new ``earliest_deadline``."""
        self.earliest_deadline = deadline
        self.timers.wake()

    def _list_all(self) -> None:
        for work in self.unlisted:
            self.began(work)
        self.unlisted.clear()

    def ended(self, work: RunningHandler, key: tuple[Origin | None, int]) -> None:
        """Remove a handler that has returned."""
        self._running.pop(work, None)
        self._works.pop(key, None)
        if self.watched:
            self.watched.pop(key, None)

    def find(self, origin: Origin | None, number: int) -> RunningHandler | None:
        """The handler that works on a message, if one has begun and waits."""
        if self.unlisted:
            self._list_all()
        return self._works.get((origin, number))

    def open_among(self, origin: Origin, numbers: range) -> set[int]:
        """Those of these messages that wait in a mailbox, or whose handlers wait. Not for calls from a handler."""
        self._list_all()
        works = self._works
        found = {number for number in numbers if (origin, number) in works} if works else set()
        for _, waiting in self.waiting.among(origin, numbers):
            found.update(waiting)
        return found

    def location_of(self, origin: Origin, number: int) -> str:
        """Where a message waits or is being handled, in words; empty for one that is not here."""
        if (work := self.find(origin, number)) is not None:
            agent_id = work.message.to_agent
            return f"being handled by agent {agent_id}{'' if agent_id in self._mailboxes else ', which is closed'}"
        if self.starting is not None and self.starting.is_starting(origin, number):
            return f"next in line for the handler of agent {self.starting.agent_id}"
        for batch, _ in self.waiting.among(origin, range(number, number + 1)):
            queued = self._mailboxes[batch.agent_id].backlog.load if batch.agent_id in self._mailboxes else batch.left
            return f"in the mailbox of agent {batch.agent_id} (queue length: {queued})"
        return ""

    async def close(self, sparing: asyncio.Task[Any] | None) -> None:
        """Cancel all handlers except that of the task ``sparing``. A second call does not wait for them again."""
        self._list_all()
        tasks = [work.task for work in self._running if work.task is not None and work.task is not sparing]
        self._running = {work: None for work in self._running if work.task is sparing}
        deferred = [each for each in tasks if not isinstance(each, asyncio.Task)]
        for reply in deferred:
            reply.cancel()
        await self.starter.close(sparing, [each for each in tasks if isinstance(each, asyncio.Task)])
        if deferred:
            await asyncio.sleep(0)  # they end in the next tick of the loop

    # -- records about requests ----------------------------------------------------------------------------------------

    def deliver(self, outbox: Outbox, record_group: RecordGroup, _credit_bytes: int, _credit_window: object) -> int:
        """Process CANCEL, CREDIT and WATCH records about requests that came over ``outbox``. They hold no credit.

        Raises ``ProtocolViolation``.
        """
        numbers = record_group.correlations or []
        kind = record_group.kind
        if kind is CANCEL:
            self._cancel(outbox, record_group.to_agent, numbers)
            return 0
        for number, payload in zip(numbers, record_group.payloads, strict=True):
            stream_state = self._stream_state_of(outbox, record_group.to_agent, number)
            if kind is CREDIT:
                credit = decode_credit(payload)
                if stream_state is not None:
                    stream_state.granted(credit.items, credit.size)
            else:
                interval_s = max(decode_watch(payload) / 1000, MIN_PROGRESS_INTERVAL_S)
                if stream_state is not None:
                    stream_state.interval_s = interval_s
                    self.watch(self.find(outbox.origin, number))
        return 0

    def _cancel(self, outbox: Outbox, to_agent: int, numbers: list[int]) -> None:
        waiting = [number for number in numbers if not self._give_up(self.find(outbox.origin, number))]
        mailbox = self._mailboxes.get(to_agent)
        if waiting and mailbox is not None:
            mailbox.cancel(outbox, dict.fromkeys(waiting))

    def _stream_state_of(self, outbox: Outbox, to_agent: int, number: int) -> StreamState | None:
        """The options of a request that is being handled, waits or was read; None for any other."""
        work = self.find(outbox.origin, number)
        if work is None:
            mailbox = self._mailboxes.get(to_agent)
            return mailbox.stream_state_of(outbox, number) if mailbox is not None else None
        if work.message._stream_state is None:
            work.message._stream_state = StreamState()
        return work.message._stream_state

    def _give_up(self, work: RunningHandler | None, reason: str = "") -> bool:
        """Cancel a handler, once. Its ``finally`` blocks run. Returns whether there is a handler."""
        if work is not None and work.task is not None and not work.is_given_up:
            work.is_given_up = True
            work.reason = reason
            work.message._is_cancelled = True
            work.task.cancel()
        return work is not None

    def requester_lost(self, outbox: Outbox, reason: str = "") -> None:
        """Cancel the handlers of requests that came over ``outbox``, because its node is gone.

        The requesters get ``reason`` if the node returns. It is empty if the session is over for good.
        """
        self._list_all()
        for work in [work for work in self._works.values() if work.reply_to is outbox]:
            self._give_up(work, reason)
            work.is_orphan |= not reason
        for mailbox in self._mailboxes.values():
            mailbox.abandon(outbox, reason)

    def refuse(self, is_allowed: Callable[[ReceivedMessage], bool], explain: Callable[[str, int], str]) -> None:
        """End the streams of requesters that the policy no longer allows. Other handlers may finish."""
        self._list_all()
        for work in list(self._works.values()):
            message = work.message
            if work.reply_to is None or message._stream_state is None or is_allowed(message):
                continue
            work.is_refused = True
            self._give_up(work, explain(message.sender_node or "", message.to_agent or 0))

    def stop(self, origin: Origin | None, number: int, reason: str) -> None:
        """Cancel the handler of a message, if it waits. ``reason`` is the reason."""
        self._give_up(self.find(origin, number), reason)

    # -- time ----------------------------------------------------------------------------------------------------------

    def watch(self, work: RunningHandler | None) -> None:
        """Send the requester keepalives from now on."""
        stream_state = work.message._stream_state if work is not None else None
        if work is None or stream_state is None or stream_state.interval_s == inf:
            return
        stream_state.progress_at = self.clock() + stream_state.interval_s
        self.watched[work.message._origin, work.message._number] = work
        self._earliest_progress = min(self._earliest_progress, stream_state.progress_at)
        self.timers.wake()

    def handle_timeout(self, now: float) -> float:
        """Cancel the handlers whose deadline has passed, and send keepalives. Returns when the next is due."""
        if now > self.earliest_deadline:
            self._stop_late(now)
        if now >= self._earliest_progress:
            self._earliest_progress = inf
            for work in self.watched.values():
                self._send_progress_if_due(work, now)
        return min(self.earliest_deadline, self._earliest_progress)

    def _send_progress_if_due(self, work: RunningHandler, now: float) -> None:
        stream_state = work.message._stream_state
        outbox = work.reply_to
        if stream_state is None or outbox is None or work.is_given_up:
            return
        if now >= stream_state.progress_at:
            stream_state.progress_at = now + stream_state.interval_s
            outbox.append_progress(work.message)
        self._earliest_progress = min(self._earliest_progress, stream_state.progress_at)

    def _stop_late(self, now: float) -> None:
        self.earliest_deadline = inf
        self._list_all()
        for work in list(self._works.values()):
            deadline = work.message._deadline
            if deadline is None or work.is_given_up:
                continue
            if deadline < now:
                self._give_up(work)
            elif deadline < self.earliest_deadline:
                self.earliest_deadline = deadline


class RunningHandler(msgspec.Struct, eq=False):
    """The handlers of a batch, as they are called in turn; once one of them waits, that one alone."""

    reply_to: Outbox | None  # None unless it is a request
    message: ReceivedMessage = None  # type: ignore[assignment]  # set before a handler can wait
    task: asyncio.Task[Any] | DeferredReply | None = None  # None until it waits
    key: tuple[Origin | None, int] | None = None  # of the message, once it is listed
    is_buffered: bool = False  # its credit was returned early
    is_given_up: bool = False  # the request was given up, and the task cancelled
    reason: str = ""  # the reason that the requester gets if it comes back
    is_orphan: bool = False  # the requester's session is over: an answer would be matched with another request
    is_refused: bool = False  # the policy no longer allows the request


class InterleavedHandlers(RunningHandler, kw_only=True):
    """The handlers of messages to different agents. ``message`` is the last one that was taken."""

    batch: Batch  # without messages: it only describes their origin and credit
    mailbox: Mailbox | None = None  # whose handler has got ``message``; None if that needs ``Mailbox.deliver``


class DeferredReply(Protocol):
    """A reply that is computed outside the event loop. It takes the place of a handler's task."""

    def cancel(self) -> None:
        """Unless it is done: be done by the next tick of the loop, with a ``result`` that raises ``CancelledError``."""

    def result(self) -> bytes | Awaitable[bytes]:
        """Return or raise what the handler would have. It is called once, when the reply is done."""


OnDone = Callable[[RunningHandler, DeferredReply], None]
# Starts on ``RunningHandler.message`` with a context of its own. If it defers the reply, the loop must call ``OnDone``
# once, in a later callback.
DeferringHandler = Callable[[RunningHandler, Context, OnDone], bytes | DeferredReply]

UNKNOWN_S: Final = 5.0  # for a node's record: heartbeats bring it within 1 s, in a large mesh within 3 s
RECHECK_POLICY_S: Final = 0.25
SWEEP_INTERVAL_S: Final = 0.1  # between two searches for waiting messages that have expired
STUCK_S: Final = 30.0  # without a handler returning, while messages wait


class Mailboxes(dict[int, Mailbox]):
    """The mailboxes of this node, by agent id, and what they share: buffer space and the running handlers.

    A periodic sweep drops expired messages and reports agents whose handlers are stuck. When the policy changes,
    waiting messages are authorized again.
    """

    def __init__(self, runtime: NodeRuntime) -> None:
        super().__init__()
        self._runtime = runtime
        self.buffered_bytes = BufferedBytes(runtime.window_bytes)
        self.in_flight = BufferedBytes(runtime.window_bytes)
        self.handlers = RunningHandlers(EagerStarter(runtime.loop), self, runtime.clock, runtime.timers)
        # after a change of the policy, while the records of some senders are missing
        self._recheck_at = self._recheck_until = inf
        self._undecided: dict[tuple[str, int], None] | None = None  # by node and agent; None for all
        self._sweep_at = 0.0
        self._stuck: dict[int, None] = {}  # agents
        runtime.timers.add(self._apply_policy)
        runtime.timers.add(self._sweep)

    def _sweep(self, now: float) -> float:
        if now < self._sweep_at:
            return self._sweep_at
        self._sweep_at = now + SWEEP_INTERVAL_S + len(self) * 1e-4  # 10,000 mailboxes take some milliseconds
        incidents = self._runtime.incidents
        before = self._stuck
        self._stuck = {}
        behind = [(agent_id, mailbox) for agent_id, mailbox in self.items() if mailbox.backlog]
        for agent_id, mailbox in behind:
            waited_s = mailbox.sweep(now) if mailbox.backlog else 0.0
            if waited_s >= STUCK_S:
                self._stuck[agent_id] = None
                reason = (
                    f"agent {agent_id} is at its concurrency limit ({mailbox.running}), and no handler has returned "
                    f"for {waited_s:.0f} s while messages are queued: add a timeout to the handler, or raise its "
                    "concurrency"
                )
                incidents.begin(IncidentKind.HANDLERS_STUCK, source=f"agent {agent_id}", reason=reason)
        for agent_id in before:
            if agent_id not in self._stuck:
                incidents.end(IncidentKind.HANDLERS_STUCK, source=f"agent {agent_id}")
        return self._sweep_at if behind else inf

    def open(
        self,
        agent_id: int,
        handler: Handler | None,
        concurrency: int,
        limit: int,
        overflow: Overflow,
        *,
        takes_views: bool = False,
    ) -> Mailbox:
        runtime = self._runtime
        runtime.timers.wake()
        mailbox = self[agent_id] = Mailbox(
            agent_id,
            handler,
            self.handlers,
            runtime.statistics,
            runtime.losses,
            concurrency,
            MailboxLimits(limit, overflow, self.buffered_bytes, self.in_flight),
            runtime.clock,
            runtime.tracing,
            runtime.max_message_bytes,
            takes_views=takes_views,
        )
        return mailbox

    async def stop_handlers(self, sparing: asyncio.Task[Any] | None) -> None:
        """Start no more handlers, and cancel the running ones except that of the task ``sparing``."""
        for mailbox in self.values():
            mailbox.stop_starting()
        await self.handlers.close(sparing)

    def policy_changed(self) -> None:
        """Drop the waiting messages, and end the streams, that the new policy forbids."""
        now = self._runtime.clock()
        self._recheck_at = now
        self._recheck_until = now + self._runtime.with_min_wait(UNKNOWN_S)
        self._runtime.timers.wake()
        self._undecided = None
        self._apply_policy(now)

    def _apply_policy(self, now: float) -> float:
        """Apply a new policy, and apply it again to senders whose records are missing, for ``UNKNOWN_S``.

        A sender that is still unknown then loses its streams. Its messages stay, since its agent may just have ended.
        """
        if now < self._recheck_at:
            return self._recheck_at
        access = self._runtime.access
        is_last = now >= self._recheck_until
        open_before = self._undecided
        undecided = dict[tuple[str, int], None]()
        self._recheck_at = inf
        self._undecided = undecided

        def is_allowed(message: ReceivedMessage, if_unknown: bool = True) -> bool:
            node_id = message.sender_node or ""
            to_agent = message.to_agent
            if open_before is not None and (node_id, message.from_agent) not in open_before:
                return True
            if message.group is None and to_agent is not None:
                verdict = access.may_send(node_id, message.from_agent, to_agent)
            else:
                verdict = access.may_publish(node_id, message.group, message.from_agent)
            if verdict is None and not is_last:
                undecided[node_id, message.from_agent] = None
                self._recheck_at = now + RECHECK_POLICY_S
            return if_unknown if verdict is None else verdict

        self.handlers.refuse(partial(is_allowed, if_unknown=not is_last or access.is_suspended), access.explain_ended)
        for mailbox in self.values():
            mailbox.refuse(is_allowed)
        return self._recheck_at
