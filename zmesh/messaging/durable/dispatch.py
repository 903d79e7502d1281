"""Hands durable messages to the mailboxes of their agents, and collects the outcome of each.

A mailbox treats a durable message like a request: when the handler returns or raises, it sends a reply or a failure.
``InboxDispatcher`` receives these in place of a requester.

Messages are dispatched in *spans*. A span is a run of consecutive messages of one *sequence*, which is all messages
from one sender's journal to one agent at one priority.

The *inbox* (``receiver.py``) uses this module. It stores the received messages, and its state machine decides which
span to dispatch or retry next. It learns the outcomes through the callback ``on_progress``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final, Protocol, cast

from msgspec import Struct

from zmesh.base.bounded import BoundedCache
from zmesh.errors import NetworkError, ProtocolViolation
from zmesh.messaging.durable.headers import headers_for_handler
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.mailboxes.batches import Batch, NoCredit
from zmesh.messaging.mailboxes.handlers import CANCEL_GRACE_S
from zmesh.messaging.mailboxes.outcomes import QUERY
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import DurableMessage, Origin, Outbox, ReceivedMessage, Route
from zmesh.messaging.protocol.durable.effects import ReceivedSpan, SequenceKey
from zmesh.messaging.protocol.frames import Kind, decode_failure
from zmesh.messaging.received import MESSAGE_TYPES, PRIORITIES
from zmesh.messaging.runtime import NodeRuntime

# If a message takes longer than this, those behind it may move to another agent of their capability or queue group.
STALLED_S: Final = 1.0
SILENCE_CHECKS: Final = 10  # Handlers are checked this many times per silence timeout.
MAX_CHECK_INTERVAL_S: Final = 10.0  # Those checks are at most this far apart.
MAX_CACHED_ORIGINS: Final = 4096
# Handlers that block keep the event loop from learning of a revocation, so a run of them asks at this interval.
RECHECK_S: Final = 0.001
STEPS_PER_TICK: Final = 64  # After this many deliveries or outcomes, let the event loop serve sockets and timers.


class OutcomeSink(Protocol):
    """The part of an ``Outbox`` that a mailbox uses to answer a durable message."""

    @property
    def closed(self) -> NetworkError | None: ...

    def append_reply(self, route: Route, correlation: int, payload: bytes, priority: int) -> None: ...


def _as_outbox(sink: OutcomeSink) -> Outbox:
    """Mailboxes ask for a whole ``Outbox`` because of streamed answers, which durable messages do not have."""
    return cast("Outbox", sink)


class DispatchedSpan(Struct, eq=False):
    """A span of consecutive messages, which its agent's handler gets one after the other.

    The mailbox pulls messages from the generator ``messages``, and passes each outcome to the dispatcher's
    ``append_reply``. For example, with the messages 5 to 7:

    1. The generator sets ``is_busy``, and yields 5. The handler returns at once, so ``append_reply`` clears
       ``is_busy``, and advances ``next`` to 6.
    2. The generator yields 6, and the handler suspends. ``is_busy`` stays set, so the generator does not yield 7.
    3. The dispatcher reports to the inbox, which records 5 as handled, and advances ``reported`` to 6.
    4. The handler returns, and ``next`` becomes 7. The dispatcher sets ``is_over``, and reports again. The inbox
       dispatches 7 in a new span.
    """

    # -- what the inbox has dispatched
    span: ReceivedSpan  # The inbox wants this range of message numbers handled.
    last: int  # The handler gets no later message. It is below ``span.last`` if the policy allows only a prefix.
    stored: StoredSpan  # This row of the journal has the contents. It may begin before ``span``.
    attempt: int  # The first message is on this attempt.
    counted: int  # The inbox has counted an attempt for each message up to this number.
    opened: list[bytes] | None = None  # Sealed messages have their decrypted payloads here.

    # -- how far the handler is: span.first <= reported <= next
    next: int = 0  # All messages before this number have been handled.
    reported: int = 0  # The inbox knows that all messages before this number have been handled.
    error: str | None = None  # The message ``next`` has failed with this error.
    is_busy: bool = False  # The handler is working on ``next``.
    is_over: bool = False  # The handler gets no more messages of this span.

    # -- for finding slow and silent handlers
    origin: Origin | None = None  # With the delivery id, this identifies the running handler.
    began_at: float = 0.0  # At this time, the mailbox got the span, or the handler began with ``next``.
    seen_at: float = 0.0  # At this time, the handler began with ``next``, or last reported progress.

    def __post_init__(self) -> None:
        self.next = self.reported = self.span.first

    @property
    def is_unstarted(self) -> bool:
        """Whether the span still waits for its handler, which has got none of its messages."""
        return self.next == self.span.first and self.error is None and not (self.is_busy or self.is_over)

    def messages(
        self,
        origin: Origin,
        delivery_id: int,
        clock: Callable[[], float],
        may_continue: Callable[[DispatchedSpan], bool],
    ) -> Iterator[ReceivedMessage]:
        """Yield the span's messages, for as long as the handler finishes each one without suspending.

        The iteration also stops after a failure, when the span expires, or when ``may_continue`` returns False. The
        inbox deals with the remaining messages later.
        """
        span = self.span
        stored = self.stored
        message_type = MESSAGE_TYPES[stored.message_type]
        priority = PRIORITIES[stored.priority]
        # The lists of ``stored`` cover its whole row, so skip the messages before this span.
        skipped = span.first - stored.first
        durable_ids = stored.ids_from(span.first)
        given_ids = stored.given_ids
        senders = stored.senders
        # ``trace`` has the headers, if any. The handler does not get the internal ones.
        headers = stored.trace and headers_for_handler(stored)
        payloads = self.opened or stored.payloads or []
        count = self.last - span.first + 1
        attempt = self.attempt
        recheck_at = -inf
        for index in range(skipped, skipped + count):
            # If ``is_busy`` is still set, the previous message has no outcome yet, and this one must not overtake it.
            if self.is_busy or self.is_over or self.error is not None:
                return
            now = clock()
            if span.expires_at is not None and index > skipped and span.expires_at <= now:
                return
            if now >= recheck_at:
                if not may_continue(self):
                    return
                recheck_at = now + RECHECK_S
            self.is_busy = True
            self.began_at = self.seen_at = now
            durable_id = next(durable_ids)
            yield DurableMessage(
                senders[index],
                stored.to_agent,
                payloads[index],
                message_type,
                stored.timestamp_ms,
                0,  # ttl
                priority,
                durable_id if given_ids is None else given_ids[index],
                stored.encoding,
                origin,
                delivery_id,
                _trace=headers,
                _durable_id=durable_id,
                _attempt=attempt,
            )
            attempt = 1  # Only the first message of a span can be a retry.


class InboxDispatcher:
    """Delivers spans to mailboxes, and is the ``OutcomeSink`` for their messages.

    Each delivery has an id, which the mailbox returns with every outcome. Deliveries and outcomes are queued, and
    processed in a callback of the event loop. The dispatcher also cancels handlers that stay silent for too long.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        mailboxes: Mailboxes,
        on_progress: Callable[[DispatchedSpan], None],
        may_continue: Callable[[DispatchedSpan], bool],
        silence_s: float,
    ) -> None:
        """Create the dispatcher.

        ``on_progress`` is called with a span when a mailbox gets it, and whenever some of its messages have ended.
        ``may_continue`` is asked just before a handler gets its messages. A handler that reports no progress for
        ``silence_s`` is cancelled.
        """
        self._runtime = runtime
        self._mailboxes = mailboxes
        self._on_progress = on_progress
        self._may_continue = may_continue
        self._silence_s = silence_s
        # Maps a delivery id to its span.
        self._in_flight: dict[int, DispatchedSpan] = {}
        self._next_id = 1
        self._credit = NoCredit()
        # Caches an ``Origin`` for each (sender node, group).
        self._origins: BoundedCache[tuple[str, str], Origin] = BoundedCache(MAX_CACHED_ORIGINS)
        self._to_deliver: deque[DispatchedSpan] = deque()
        # These deliveries have yet to be passed to ``on_progress``.
        self._to_report: dict[int, DispatchedSpan] = {}
        self._is_scheduled = False
        # The next check for silent handlers is due at this time.
        self._check_at = 0.0
        # Unlike a link, this sink always accepts outcomes.
        self.closed = None
        self._sink = _as_outbox(self)

    def dispatch(self, dispatched: DispatchedSpan) -> None:
        """Queue a span for delivery.

        The delivery runs in a callback of the event loop, because the mailbox starts handlers eagerly, which is not
        possible from within a task.
        """
        self._to_deliver.append(dispatched)
        self._schedule()

    def has_mailbox(self, agent_id: int) -> bool:
        return agent_id in self._mailboxes

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.loop.call_soon(self._process)

    def _process(self) -> None:
        """Deliver spans, and report their progress. Handlers that do not wait end at once, so one tick may do many."""
        try:
            for _ in range(STEPS_PER_TICK):
                # Reports go first, so a span is delivered only when none is left.
                if not self._to_report:
                    if not self._to_deliver:
                        break
                    self._deliver(self._to_deliver.popleft())
                    continue

                delivery_id = next(iter(self._to_report))
                dispatched = self._to_report.pop(delivery_id)
                has_outcome = dispatched.next > dispatched.reported or dispatched.error is not None
                # The delivery ends when the handler has finished with what it was given (step 4 of the example).
                if has_outcome and not dispatched.is_busy:
                    dispatched.is_over = True
                    del self._in_flight[delivery_id]
                    # The mailbox has counted only the first message.
                    beyond_first = dispatched.next - dispatched.span.first - 1
                    self._runtime.statistics.messages_delivered += max(0, beyond_first)
                self._on_progress(dispatched)
        finally:
            self._is_scheduled = False
            if self._to_report or self._to_deliver:
                self._schedule()

    def _deliver(self, dispatched: DispatchedSpan) -> None:
        if dispatched.is_over:  # The inbox has taken the span back.
            return
        stored = dispatched.stored
        headers = None if stored.trace is None else headers_for_handler(stored)
        if headers is not None:
            self._runtime.tracing.follow(headers)
        mailbox = self._mailboxes.get(stored.to_agent)
        if mailbox is None:
            self._may_continue(dispatched)  # The inbox takes the span back.
            return

        delivery_id = self._next_id
        self._next_id += 1
        self._in_flight[delivery_id] = dispatched
        origin = self._origins.get((stored.sender_node, stored.group))
        if origin is None:
            origin = Origin(stored.sender_node, "", stored.group or None, on_progress=self._record_activity)
            # If the cache is full, most entries are probably those of groups, whose number has no limit.
            self._origins.put((stored.sender_node, stored.group), origin)

        dispatched.origin = origin
        dispatched.began_at = self._runtime.clock()
        messages = dispatched.messages(origin, delivery_id, self._runtime.clock, self._may_continue)
        # The batch counts as one message, because further messages follow only if the handler returns at once.
        batch = Batch(messages, 1, self._credit, reply_to=self._sink, credit_bytes=0, deadline=None, is_durable=True)
        mailbox.deliver(batch)
        self._to_report[delivery_id] = dispatched

    def append_reply(self, route: Route, correlation: int, payload: bytes, priority: int) -> None:
        """Process an outcome: a handler has returned or raised, or an iterating agent has replied.

        ``correlation`` is the delivery id. ``route.kind`` says whether ``payload`` is an answer or a failure.
        """
        dispatched = self._in_flight.get(correlation)
        if dispatched is None:
            return
        dispatched.is_busy = False
        if route.kind is Kind.FAILURE:
            try:
                dispatched.error = ": ".join(decode_failure(payload))
            except ProtocolViolation as violation:
                dispatched.error = str(violation)
        else:
            dispatched.next += 1
            stored = dispatched.stored
            # Nobody waits for the answer to a durable query, so the answer is dropped.
            has_answered_query = payload and MESSAGE_TYPES[stored.message_type] is QUERY
            if has_answered_query and stored.to_agent in self._mailboxes:
                self._mailboxes[stored.to_agent].runner.outcomes.report_dropped_answer()
        self._to_report[correlation] = dispatched
        if not self._is_scheduled:
            self._schedule()

    # -- slow and silent handlers --------------------------------------------------------------------------------------

    def unfinished(self) -> list[DispatchedSpan]:
        """Return the spans that are waiting in a mailbox or being handled."""
        return [dispatched for dispatched in self._in_flight.values() if dispatched.error is None]

    def unstarted(self) -> list[DispatchedSpan]:
        """Return the spans that are waiting in a mailbox, or are on their way to one."""
        return [dispatched for dispatched in (*self._in_flight.values(), *self._to_deliver) if dispatched.is_unstarted]

    def deliveries_of(self, sequence: SequenceKey) -> list[DispatchedSpan]:
        """Return a sequence's spans that a mailbox has, except those whose progress the inbox has yet to learn."""
        return [
            dispatched
            for delivery_id, dispatched in self._in_flight.items()
            if dispatched.span.sequence == sequence and delivery_id not in self._to_report
        ]

    def shorten(self, dispatched: DispatchedSpan, last: int) -> None:
        """Give the handler no message after ``last``."""
        dispatched.span = dispatched.span._replace(last=last)
        dispatched.last = last
        if last < dispatched.next:
            dispatched.is_over = True
            self._in_flight = {key: other for key, other in self._in_flight.items() if other is not dispatched}

    def _record_activity(self, delivery_id: int) -> None:
        """Restart the silence timeout of a handler that has called ``message.progress()``."""
        dispatched = self._in_flight.get(delivery_id)
        if dispatched is not None:
            dispatched.seen_at = self._runtime.clock()

    def handle_timeout(self, now: float) -> float:
        """Stop the handlers that have been silent for too long. Returns when to call this again."""
        if now < self._check_at:
            return self._check_at if self._in_flight else inf
        self._check_at = now + min(self._silence_s / SILENCE_CHECKS, MAX_CHECK_INTERVAL_S)
        for delivery_id, dispatched in self._in_flight.items():
            silent_s = now - dispatched.seen_at
            if dispatched.is_busy and silent_s >= self._silence_s:
                self._stop_silent_handler(delivery_id, dispatched, silent_s)
        return self._check_at if self._in_flight else inf

    def _stop_silent_handler(self, delivery_id: int, dispatched: DispatchedSpan, silent_s: float) -> None:
        """Cancel a handler. If there is still no outcome after a grace period, fail the attempt without one.

        That happens if the handler ignores its cancellation, or if the agent reads its messages by iteration, because
        such an agent's task is not cancelled.
        """
        text = (
            f"the handler reported no progress for {self._silence_s:g} s: call 'await message.progress()' during "
            "long work"
        )
        self._mailboxes.handlers.stop(dispatched.origin, delivery_id, text)
        if silent_s > self._silence_s + CANCEL_GRACE_S:
            dispatched.error = text
            dispatched.is_busy = False
            self._to_report[delivery_id] = dispatched
            self._schedule()
