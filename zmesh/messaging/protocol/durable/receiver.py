"""``DurableReceiver`` decides which messages in a receiver's journal are delivered to handlers.

It works on *spans*: ranges of consecutive messages that share a row of the journal. A message has *ended* once it needs
no further delivery. A *sequence* is the ordered stream from one sender's journal to one agent, at one priority. The
*driver* is the code that calls this state machine, and does the I/O.

A span passes through these steps:

1. ``accept_new`` accepts it, and the driver commits it to the journal.
2. ``stored`` queues it behind the earlier spans of its sequence.
3. ``advance`` returns a ``DeliverSpan`` effect once the agent has a free concurrency slot.
4. The driver reports ``handled``, which deletes it, or ``failed``, which leads to a retry or a dead letter.

A sender may reassign waiting messages to another agent. They are then removed from their sequence.

A message whose handler crashes the process must not be retried forever, so attempts are counted in the journal. A
commit before every attempt would be too slow. It is therefore required (``must_record_attempt``) only for retries, and
for *poison candidates*: messages that may have been running when a process died.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator, MutableMapping, Sequence
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zmesh.base.backoff import Backoff
from zmesh.errors import InternalError, check
from zmesh.messaging.protocol.durable.effects import (
    FINAL_ERRORS,
    SPARE,
    AckStored,
    DeleteMessages,
    DeliverSpan,
    Gap,
    MakeDeadLetter,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SequenceKey,
    parts_in,
)

if TYPE_CHECKING:
    import random

# This is higher than any message number in practice.
MAX_MESSAGE_NUMBER: Final = 1 << 62
# By default, a message becomes a dead letter after this many failed attempts.
ATTEMPTS: Final = 10
# Failed messages are retried with this exponential backoff. Half of each delay is random jitter.
RETRY: Final = Backoff(0.1, 60.0)
# If storing messages fails, the receiver waits this long before it asks the sender to resend them. An immediate retry
# would probably fail too, for example on a full disk.
UNDO_WAIT_S: Final = 1.0
# While one poison candidate has its last attempt, the other candidates wait. That attempt could take hours, so a
# candidate with no recorded attempts waits at most this long.
ISOLATION_S: Final = 5.0
# After a crash, the node cannot tell which message was being handled, because first attempts are normally not recorded.
# So at startup, the node suspects this many of the oldest messages in each sequence. It records their attempts in the
# journal before the handler starts.
SUSPECTED_AT_START: Final = 4096
# The search for a span that can start passes at most this many that wait for an earlier one with their order key.
LOOKAHEAD: Final = 256


class PendingSpan:
    """A range of messages in the receiver's journal that still have to be handled.

    Two flags guard against a handler that crashes the process. Before a delivery, they are:

        the messages                            must_record_attempt   is_poison_candidate
        have just arrived, and are unsuspected  no                    no
        may have crashed an earlier process     yes                   yes
        have made the handler raise an error    yes                   no
    """

    __slots__ = (
        "attempts",
        "has_ended",
        "is_being_handled",
        "is_poison_candidate",
        "must_record_attempt",
        "postponed_removal",
        "queued_at",
        "retry_at",
        "span",
    )

    def __init__(self, span: ReceivedSpan, queued_at: float, *, must_record_attempt: bool) -> None:
        self.span = span
        self.queued_at = queued_at  # The messages have waited in this process since then.
        self.attempts = span.attempts
        # If true, the next attempt must be recorded in the journal before the handler starts.
        self.must_record_attempt = must_record_attempt
        # If true, ``_PoisonIsolation`` decides when the next attempt may start.
        self.is_poison_candidate = must_record_attempt
        self.is_being_handled = False
        self.has_ended = False  # An ended span may stay in its queue until it reaches the front.
        self.retry_at: float | None = None  # After a failure, the message is not retried before this time.
        # Messages cannot be deleted while the handler has them, so this is applied again when they are requeued.
        self.postponed_removal: _Reassignment | None = None


class _Reassignment(NamedTuple):
    """Says which messages now belong to other agents. ``DurableReceiver.keep_assigned`` explains the fields."""

    last: int
    kept_ranges: Sequence[tuple[int, int]]
    is_covered: Callable[[ReceivedSpan], bool]

    def split(self, span: ReceivedSpan) -> list[tuple[int, int, bool]] | None:
        """Split a span into ``(first, last, is_kept)`` parts. Returns None if the whole span stays with this agent."""
        if span.first > self.last or not self.is_covered(span):
            return None
        parts = list(parts_in(span.first, span.last, self.kept_ranges))
        return None if parts == [(span.first, span.last, True)] else parts


class InboundSequence:
    """The receiver's state for one sequence: the ordered messages from one journal to one agent, at one priority.

    A span moves from ``uncommitted`` to ``waiting``, and then to ``delivering``. As many spans as the agent's
    concurrency are *in progress* at a time: with a handler, or waiting for a retry. The latter count too, so that an
    outage of a service that the handler calls uses up the attempts of a few messages, and not those of a whole backlog.
    """

    __slots__ = (
        "agent",
        "delivering",
        "expired_count",
        "is_gap_reported",
        "key",
        "last_accepted",
        "last_committed",
        "queue",
        "rejected_from",
        "rolled_back_to",
        "suspended_until",
        "uncommitted",
        "waiting",
    )

    def __init__(self, key: SequenceKey, last: int, agent: ReceivingAgent) -> None:
        self.key = key
        self.agent = agent
        # The sequence joins this round-robin queue of its agent when it has messages to deliver.
        self.queue = agent.queue_of(key.priority)
        agent.sequences[self] = None
        # ``uncommitted`` has the last number of each span that is accepted, but not yet committed. For example, while
        # the spans 5-7 and 8-9 are being committed, these three fields are 4, 9 and [7, 9].
        self.last_committed = last
        self.last_accepted = last
        self.uncommitted: deque[int] = deque()
        self.is_gap_reported = False  # A gap is reported once, because the sender then resends everything after it.
        # Messages that arrive after a gap are rejected. The most recently rejected span began at this number.
        self.rejected_from = 0
        # ``last_committed`` had this value when a commit last failed. While the two are equal, the messages of that
        # commit are still missing (see ``DurableReceiver.ask_again``).
        self.rolled_back_to: int | None = None
        self.waiting: deque[PendingSpan] = deque()
        # This counts the spans in ``waiting`` that have expired (``has_ended``), and are not removed yet.
        self.expired_count = 0
        self.delivering: dict[int | str | None, PendingSpan] = {}  # The key is the span's order key.
        # Delivery is paused until this time, while the sender is asked whether it has reassigned the waiting messages.
        self.suspended_until: float | None = None

    def head(self) -> PendingSpan | None:
        """Return the first waiting span, after removing the ended spans in front of it."""
        waiting = self.waiting
        while waiting and waiting[0].has_ended:
            waiting.popleft()
            self.expired_count -= 1
        return waiting[0] if waiting else None

    def next_ready(self, *, holds_work: bool) -> PendingSpan | None:
        """Return the first waiting span that may start now."""
        free_slots = self.agent.concurrency - len(self.delivering)
        if free_slots <= 0 or self.suspended_until is not None or self.head() is None:
            return None
        delayed_keys = set()
        passed = 0
        for pending in self.waiting:
            span = pending.span
            if pending.has_ended or (holds_work and span.is_work_item):
                continue
            if span.order_key in self.delivering or span.order_key in delayed_keys:
                passed += 1
            elif pending.retry_at is not None or self.agent.keys.must_wait(span, self):
                delayed_keys.add(span.order_key)
                free_slots -= 1
            else:
                return pending
            if not free_slots or passed == LOOKAHEAD:
                break
        return None

    def requeue(self, pending: PendingSpan) -> None:
        """Put a span back in front of the waiting spans that came after it."""
        index = 0
        for waiting in self.waiting:
            if waiting.span.first > pending.span.first:
                break
            index += 1
        self.waiting.insert(index, pending)

    def mark_expired(self) -> None:
        """Count a waiting span as expired, and compact the queue once half of the queue has expired."""
        self.expired_count += 1
        # Up to ``SPARE`` obsolete entries are not worth a compaction.
        if self.expired_count > SPARE and self.expired_count * 2 > len(self.waiting):
            self.waiting = deque(pending for pending in self.waiting if not pending.has_ended)
            self.expired_count = 0


class _RunningKeys:
    """Keeps one sender's routing key from running twice at a time in different sequences.

    Work that a node has taken over arrives in that node's sequence, beside its sender's later messages.
    """

    __slots__ = ("_running", "_waiting")

    def __init__(self) -> None:
        self._running: dict[tuple[object, ...], PendingSpan] = {}
        self._waiting: dict[PendingSpan, dict[InboundSequence, None]] = {}

    def must_wait(self, span: ReceivedSpan, sequence: InboundSequence) -> bool:
        """Whether a span's key is running. If so, ``release`` will return its sequence."""
        running = self._running.get(_running_key(span)) if self._running else None
        if running is not None:
            self._waiting.setdefault(running, {})[sequence] = None
        return running is not None

    def acquire(self, pending: PendingSpan) -> None:
        if isinstance(pending.span.order_key, str):
            self._running[_running_key(pending.span)] = pending

    def release(self, pending: PendingSpan) -> Iterable[InboundSequence]:
        """Free the key of a delivery, if it has one, and return the sequences that have waited for it."""
        if not self._running or self._running.get(_running_key(pending.span)) is not pending:
            return ()
        del self._running[_running_key(pending.span)]
        return self._waiting.pop(pending, ())


def _running_key(span: ReceivedSpan) -> tuple[object, ...]:
    return span.from_agent, span.sequence.priority, span.order_key


class ReceivingAgent:
    """The delivery state of one agent: its concurrency limit, and a queue of message sequences for each priority."""

    __slots__ = ("_by_priority", "_queues", "concurrency", "is_paused", "keys", "running", "sequences", "slots")

    def __init__(self) -> None:
        self.slots = 0  # The agent may have this many deliveries at a time. With 0, it has no handler here.
        self.concurrency = 1  # This many of those deliveries may be of one sequence.
        self.running = 0
        self.is_paused = False  # The agent's dead letters have reached their limit.
        self.keys = _RunningKeys()
        self.sequences: dict[InboundSequence, None] = {}
        self._by_priority: dict[int, OrderedDict[InboundSequence, None]] = {}
        # These are the same queues, highest priority first.
        self._queues: list[OrderedDict[InboundSequence, None]] = []

    def queue_of(self, priority: int) -> OrderedDict[InboundSequence, None]:
        """Return the round-robin queue for this priority, and create it if necessary."""
        queue = self._by_priority.get(priority)
        if queue is None:
            queue = self._by_priority[priority] = OrderedDict()
            self._queues = [self._by_priority[level] for level in sorted(self._by_priority, reverse=True)]
        return queue

    def has_messages(self) -> bool:
        return self.running > 0 or any(sequence.head() is not None for sequence in self.sequences)

    def pop_ready_sequence(self) -> InboundSequence | None:
        """Pop the next sequence, highest priority first. Returns None if no sequence waits, or the agent is busy."""
        if self.running >= self.slots or self.is_paused:
            return None
        for queue in self._queues:
            if queue:
                sequence, _ = queue.popitem(last=False)
                return sequence
        return None


class _PoisonIsolation:
    """Gives a poison candidate its last attempt alone, so that it is not blamed for another message's crash.

    For example, A crashes the process each time, while the harmless B is running too. Both use up their attempts. If
    they also shared the last one, both would become dead letters. Alone, B succeeds.

    A last attempt starts only while no other candidate runs, and then blocks the other candidates until it ends. Those
    without recorded attempts are blocked only until ``ends_at``. A blocked candidate blocks its sequence.
    """

    __slots__ = ("_on_last_attempt", "blocked", "ends_at", "running")

    def __init__(self) -> None:
        self.running: dict[PendingSpan, None] = {}
        self.blocked: dict[InboundSequence, None] = {}
        self._on_last_attempt: PendingSpan | None = None
        self.ends_at = 0.0

    def start_or_block(
        self, now: float, sequence: InboundSequence, candidate: PendingSpan, *, is_last_attempt: bool
    ) -> bool:
        """Add a candidate to ``running`` and return True, or add its sequence to ``blocked`` and return False."""
        would_not_be_alone = is_last_attempt and self.running
        would_disturb_other = self._on_last_attempt is not None and (candidate.attempts or now < self.ends_at)
        if would_not_be_alone or would_disturb_other:
            self.blocked[sequence] = None
            return False
        self.running[candidate] = None
        if is_last_attempt:
            self._on_last_attempt = candidate
            self.ends_at = now + ISOLATION_S
        return True

    def finish(self, candidate: PendingSpan) -> Iterable[InboundSequence]:
        """End the attempt of a running candidate, and return the sequences that this unblocks."""
        del self.running[candidate]
        if candidate is self._on_last_attempt:
            self._on_last_attempt = None
            return self.unblock_all()
        return () if self.running else self.unblock_all()

    def unblock_all(self) -> Iterable[InboundSequence]:
        """Return the blocked sequences, which may now try to start again."""
        unblocked = self.blocked
        self.blocked = {}
        return unblocked


def _no_attempts_text(attempts: int, allowed: int) -> str:
    """Explain why a message that was read from the journal gets no further attempt."""
    if attempts > allowed:
        return (
            f"the message was attempted {attempts} times before this process started, and the limit "
            f"(durable_attempts) is {allowed}"
        )
    return f"the process exited during attempt {attempts}"


class DurableReceiver:
    """The state machine that receives durable messages. It drops duplicates, and schedules deliveries and retries.

    Its methods return effects, which the driver must carry out in order.

    The driver names a sequence by its ``SequenceKey``, and an ``InboundSequence`` holds its state. The driver checks
    arriving messages with ``accept_new``, and commits the new ones to the journal. After that check, another copy
    counts as a duplicate, but only committed messages are acknowledged and delivered. The driver must commit a
    sequence's messages in order, and stop at the first commit that fails.

    Messages are also handled in order. A message waits until every earlier message of its sequence has succeeded or
    failed permanently. A retry does not delay other sequences. If the agent's concurrency is above 1, a message waits
    only for those with its ``order_key``.
    """

    def __init__(self, random: random.Random, attempts: int = ATTEMPTS) -> None:
        self.duplicates = 0
        self.gaps = 0
        self._random = random
        self._max_attempts = attempts
        self.sequences: dict[SequenceKey, InboundSequence] = {}
        # A sequence that is not in ``sequences`` has no messages, and only its last number is kept.
        self._last_numbers: MutableMapping[tuple[bytes, int, int], int] = {}
        self._agents: dict[int, ReceivingAgent] = {}
        # This heap has (time, serial number, action, argument) entries. ``advance`` calls ``action(now, argument)``.
        # Timers are not cancelled, so an action may find nothing to do.
        self.timers: list[tuple[float, int, Callable[[float, Any], Iterable[ReceiverEffect]], Any]] = []
        # These agents may be ready for another delivery. ``advance`` checks each of them.
        self._agents_to_check: dict[ReceivingAgent, None] = {}
        self._serial = 0
        # This counts the unfinished spans with an expiry time, to decide when to compact ``timers``.
        self._expiring = 0
        self._isolation = _PoisonIsolation()
        self.holds_work = False  # No work item starts, and the other messages overtake them.

    # -- arriving messages ---------------------------------------------------------------------------------------------

    def accept_new(self, key: SequenceKey, first: int, last: int, after: int) -> int | None:
        """Accept the new messages among ``first`` to ``last``, and return the number of the first of them.

        Returns ``last + 1`` if all are duplicates. ``after`` is the number of the preceding message. If that message is
        missing, the result is None, and the driver must store nothing.

        The driver commits the new messages, and then calls ``stored``. If the commit fails, it calls ``undo`` instead.
        """
        sequence = self._sequence_of(key)
        accepted = sequence.last_accepted
        follows_gap = first > accepted and after > accepted
        if follows_gap:
            self.gaps += 1
            # If ``first`` has not advanced since the last rejected span, the sender has started over without filling
            # the gap. The gap report was probably lost, so allow another report.
            if first <= sequence.rejected_from:
                sequence.is_gap_reported = False
            sequence.rejected_from = first
            return None

        # Skip the duplicates. For example, if 5 to 9 arrive and 7 was accepted before, the first new message is 8.
        new = first
        if first <= accepted:
            new = min(accepted, last) + 1
        self.duplicates += new - first
        if new <= last:
            sequence.last_accepted = last
            sequence.uncommitted.append(last)
        sequence.is_gap_reported = False
        sequence.rejected_from = 0
        return new

    def answers(self, checked: Iterable[tuple[SequenceKey, int | None]]) -> tuple[AckStored | Gap, ...]:
        """Return the acknowledgements and gap reports for a received batch. Call this after committing the batch.

        ``checked`` has a pair (sequence, result of ``accept_new``) for each span in the batch.
        """
        acked: dict[SequenceKey, None] = {}
        gaps: dict[SequenceKey, None] = {}
        for key, new in checked:
            if new is None:
                gaps[key] = None
            else:
                acked[key] = None
        answers: list[AckStored | Gap] = [AckStored(key, self.last(key)) for key in acked]
        for key in gaps:
            sequence = self._sequence_of(key)
            if not sequence.is_gap_reported:
                answers.append(Gap(key, sequence.last_committed))
                sequence.is_gap_reported = True
        return tuple(answers)

    def stored(self, now: float, spans: Iterable[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """Queue new messages for delivery, once they have been committed to the journal."""
        for span in spans:
            sequence = self.sequences[span.sequence]
            if not sequence.uncommitted or sequence.uncommitted[0] != span.last:
                check(False, f"{span} was committed before earlier messages of its stream")
            sequence.uncommitted.popleft()
            sequence.last_committed = span.last
            self._enqueue(
                sequence, PendingSpan(span, now, must_record_attempt=span.attempts != 0 or span.is_poison_candidate)
            )
        return self.advance(now, [])

    def undo(self, now: float, spans: Iterable[ReceivedSpan]) -> None:
        """Forget ``spans``, because committing them to the journal has failed.

        The driver must also discard any later messages of the same sequences. After ``UNDO_WAIT_S`` seconds,
        ``handle_timeout`` asks the senders to resend the messages.
        """
        for span in spans:
            sequence = self.sequences[span.sequence]
            if span.last not in sequence.uncommitted:
                continue  # The span was rolled back together with an earlier span.
            while sequence.uncommitted and sequence.uncommitted[-1] >= span.last:
                sequence.uncommitted.pop()
            sequence.last_accepted = sequence.uncommitted[-1] if sequence.uncommitted else sequence.last_committed
            # Later spans now follow a gap. Reporting it would make the sender resend before the wait is over.
            sequence.is_gap_reported = True
            sequence.rolled_back_to = sequence.last_committed
            self._schedule(now + UNDO_WAIT_S, self.ask_again, sequence)

    def ask_again(self, now: float, sequence: InboundSequence) -> Iterable[ReceiverEffect]:
        """Ask the sender to resend what could not be stored, unless it has done so meanwhile."""
        if sequence.rolled_back_to == sequence.last_committed == sequence.last_accepted:
            return (Gap(sequence.key, sequence.last_committed),)
        return ()

    # -- starting deliveries -------------------------------------------------------------------------------------------

    def advance(self, now: float, effects: list[ReceiverEffect]) -> tuple[ReceiverEffect, ...]:
        """Fire the due timers, start all possible deliveries, and return ``effects`` with the new effects added."""
        timers = self.timers
        while timers:
            due_at, _, action, argument = timers[0]
            if due_at > now:
                break
            heappop(timers)
            effects += action(now, argument)
        for agent in self._agents_to_check:
            effects += self._deliver(now, agent)
        self._agents_to_check.clear()
        return tuple(effects)

    def _deliver(self, now: float, agent: ReceivingAgent) -> Iterator[DeliverSpan | MakeDeadLetter]:
        """Start deliveries to an agent until its slots are full, or no sequence has a message ready."""
        while (sequence := agent.pop_ready_sequence()) is not None:
            pending = sequence.next_ready(holds_work=self.holds_work)
            if pending is None:
                # ``wake`` queues the sequence again when it has a message that can be delivered.
                continue
            if pending.attempts >= self._max_attempts:
                sequence.waiting.remove(pending)
                self._mark_ended(pending)
                self.wake(sequence)
                yield MakeDeadLetter(
                    pending.span, _no_attempts_text(pending.attempts, self._max_attempts), pending.attempts
                )
                continue
            if pending.is_poison_candidate and not self._admit_candidate(now, sequence, pending):
                continue
            sequence.waiting.remove(pending)
            sequence.delivering[pending.span.order_key] = pending
            agent.keys.acquire(pending)
            if len(sequence.delivering) < agent.concurrency:
                self.wake(sequence)
            agent.running += 1
            pending.is_being_handled = True
            pending.attempts += 1
            must_record_attempt = pending.must_record_attempt
            # Clear the flag, so that the rest of the span does not wait for another commit if it is requeued.
            pending.must_record_attempt = False
            yield DeliverSpan(pending.span, pending.attempts, must_record_attempt=must_record_attempt)

    def _admit_candidate(self, now: float, sequence: InboundSequence, pending: PendingSpan) -> bool:
        """Try to start delivering a poison candidate. Returns False, and blocks its sequence, if it must wait."""
        is_last_attempt = pending.attempts > 0 and pending.attempts == self._max_attempts - 1
        has_started = self._isolation.start_or_block(now, sequence, pending, is_last_attempt=is_last_attempt)
        if has_started and is_last_attempt:
            self._schedule(self._isolation.ends_at, self._end_isolation, self._isolation)
        return has_started

    def _end_isolation(self, now: float, isolation: _PoisonIsolation) -> Iterable[ReceiverEffect]:
        for sequence in isolation.unblock_all():
            self.wake(sequence)
        return ()

    # -- handlers ------------------------------------------------------------------------------------------------------

    def serve(self, now: float, agent: int, slots: int, concurrency: int = 1) -> tuple[ReceiverEffect, ...]:
        """Set the limits of an agent, which ``ReceivingAgent`` explains. Running handlers are not affected."""
        found = self._agent(agent)
        found.slots = slots
        found.concurrency = concurrency
        self._agents_to_check[found] = None
        return self.advance(now, [])

    def set_paused(self, agent: int, *, is_paused: bool) -> None:
        """Stop or resume the deliveries to an agent, from the next ``advance`` on. Running handlers continue."""
        found = self._agent(agent)
        found.is_paused = is_paused
        self._agents_to_check[found] = None

    def hold_work(self, now: float, *, is_held: bool) -> tuple[ReceiverEffect, ...]:
        """Stop or resume the delivery of work items. Running handlers are not affected."""
        self.holds_work = is_held
        for sequence in self.sequences.values():
            self.wake(sequence)
        return self.advance(now, [])

    def handled(
        self,
        now: float,
        span: ReceivedSpan,
        last: int,
        *,
        has_begun_next: bool = False,
        cause: RemovalCause = RemovalCause.HANDLED,
    ) -> tuple[ReceiverEffect, ...]:
        """Delete the delivered messages up to number ``last``. ``cause`` is the reason for the deletion.

        Set ``has_begun_next`` if the handler has started on the next message. Without that flag, the remaining messages
        of ``span`` are requeued.
        """
        sequence, pending = self._delivery_of(span)
        effects: list[ReceiverEffect] = [DeleteMessages((pending.span._replace(last=last),), cause)]
        if last == pending.span.last:
            self._mark_ended(pending)
            self._end_delivery(sequence, pending)
        elif has_begun_next:
            # The delivery continues, with the first attempt of the next message.
            pending.span = pending.span._replace(first=last + 1)
            pending.attempts = 1
        else:
            pending.span = pending.span._replace(first=last + 1)
            pending.attempts = 0
            self._end_delivery(sequence, pending)
            if pending.span.expires_at is not None and pending.span.expires_at <= now:
                effects += self._expire(now, (sequence, pending))
            effects += self._apply_postponed_removal(pending, now, sequence)
        return self.advance(now, effects)

    def hold_back(self, now: float, span: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
        """Let other sequences run while a delivery waits for them. Requeue it with ``shorten`` afterwards."""
        sequence, pending = self._delivery_of(span)
        self._unblock_others(sequence, pending)
        return self.advance(now, [])

    def lost(self, now: float, span: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
        """Skip an undeliverable span, and deliver the next. This does not delete the span from the journal."""
        sequence, pending = self._delivery_of(span)
        self._mark_ended(pending)
        self._end_delivery(sequence, pending)
        return self.advance(now, [])

    def failed(self, now: float, span: ReceivedSpan, error: str) -> tuple[ReceiverEffect, ...]:
        """Record that the handler has raised an error for the first unhandled message of a span."""
        sequence, pending = self._delivery_of(span)
        first = pending.span.first
        last = pending.span.last
        expires_at = pending.span.expires_at
        # Only the first message has failed. Split it off, and requeue the others without counting an attempt.
        if first < last:
            self._requeue_after(sequence, pending, first)
        effects: list[ReceiverEffect] = []
        if pending.attempts >= self._max_attempts or error.startswith(FINAL_ERRORS):
            effects.append(MakeDeadLetter(pending.span, error, pending.attempts))
            self._mark_ended(pending)
        elif expires_at is not None and expires_at <= now:
            effects.append(DeleteMessages((pending.span,), RemovalCause.EXPIRED))
            self._mark_ended(pending)
        else:
            # Retry the message. Its handler has ended without a crash, so it is no longer a poison candidate.
            pending.must_record_attempt = True
            pending.is_poison_candidate = False
            self._start_backoff(now, sequence, pending)
        self._end_delivery(sequence, pending)
        effects += self._apply_postponed_removal(pending, now, sequence)
        return self.advance(now, effects)

    def _start_backoff(self, now: float, sequence: InboundSequence, pending: PendingSpan) -> None:
        pending.retry_at = now + RETRY.pause_s(pending.attempts + 1) * (1.0 + self._random.random()) / 2
        self._schedule(pending.retry_at, self._end_backoff, (sequence, pending))

    def _end_backoff(self, now: float, retried: tuple[InboundSequence, PendingSpan]) -> Iterable[ReceiverEffect]:
        sequence, pending = retried
        pending.retry_at = None
        self.wake(sequence)
        return ()

    def _delivery_of(self, span: ReceivedSpan) -> tuple[InboundSequence, PendingSpan]:
        """Look up the delivery state of ``span``, which must be with a handler now."""
        sequence = self.sequences.get(span.sequence)
        pending = sequence.delivering.get(span.order_key) if sequence is not None else None
        if sequence is None or pending is None or pending.span.last != span.last:
            raise InternalError(f"{span} was marked as finished, but was never delivered")
        return sequence, pending

    def _end_delivery(self, sequence: InboundSequence, pending: PendingSpan) -> None:
        """End a delivery, and free its concurrency slot. The span is requeued unless it has ended."""
        pending.is_being_handled = False
        del sequence.delivering[pending.span.order_key]
        sequence.agent.running -= 1
        self._unblock_others(sequence, pending)
        if not pending.has_ended:
            sequence.requeue(pending)
        self.wake(sequence)

    def _unblock_others(self, sequence: InboundSequence, pending: PendingSpan) -> None:
        """Wake the sequences that have waited for a delivery's routing key, or for its end as a poison candidate."""
        for unblocked in sequence.agent.keys.release(pending):
            self.wake(unblocked)
        if pending in self._isolation.running:
            for unblocked in self._isolation.finish(pending):
                self.wake(unblocked)

    # -- messages that their sender may have given to another agent ----------------------------------------------------

    def suspend(self, now: float, key: SequenceKey, wait_s: float) -> bool:
        """Pause the delivery of a sequence's messages for ``wait_s`` seconds. ``keep_assigned`` ends the pause early.

        Returns False if the sequence has no messages.
        """
        sequence = self.sequences.get(key)
        if sequence is None or (sequence.head() is None and not sequence.delivering):
            return False
        sequence.suspended_until = now + wait_s
        self._schedule(sequence.suspended_until, self._end_suspension, sequence)
        return True

    def _end_suspension(self, now: float, sequence: InboundSequence) -> Iterable[ReceiverEffect]:
        if sequence.suspended_until is not None and sequence.suspended_until <= now:
            sequence.suspended_until = None
            self.wake(sequence)
        return ()

    def keep_assigned(
        self,
        now: float,
        key: SequenceKey,
        last: int,
        kept_ranges: Sequence[tuple[int, int]],
        is_covered: Callable[[ReceivedSpan], bool],
    ) -> tuple[ReceiverEffect, ...]:
        """Delete the messages that the sender has reassigned to other agents, and resume delivering the rest.

        For example, the spans 1-6 and 7-9 wait. The sender says that up to 6 (``last``), only 1 and 2 are still
        this agent's (``kept_ranges``). Then 3 to 6 are deleted. A running handler is not interrupted.

        Args:
            last: Messages with a higher number are kept.
            kept_ranges: The ranges of message numbers that still belong to this agent. These messages are kept.
            is_covered: Returns whether the sender tracks a span. Untracked spans were not reassigned, and are kept.
        """
        sequence = self.sequences.get(key)
        if sequence is None:
            return ()
        reassignment = _Reassignment(last, kept_ranges, is_covered)
        effects = self._remove_reassigned(sequence, reassignment)
        for pending in sequence.delivering.values():
            pending.postponed_removal = reassignment
        sequence.suspended_until = None
        self.wake(sequence)
        return self.advance(now, effects)

    def shorten(self, span: ReceivedSpan, last: int) -> None:
        """Make the current delivery stop at message number ``last``, and requeue the rest of ``span``.

        Call ``suspend`` first, to keep the requeued messages from being delivered immediately. The next ``advance``
        deletes those that the sender has reassigned during the delivery.
        """
        sequence, pending = self._delivery_of(span)
        if last < pending.span.first:
            # None of the messages is delivered, so take the attempt back, and requeue the whole span.
            pending.attempts -= 1
            pending.must_record_attempt = pending.attempts != 0 or pending.is_poison_candidate
            self._end_delivery(sequence, pending)
        elif last < pending.span.last:
            self._requeue_after(sequence, pending, last)
        if pending.postponed_removal is not None:
            self._schedule(0.0, partial(self._apply_postponed_removal, pending), sequence)

    def give_away(self, now: float, key: SequenceKey, spans: Container[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """Delete ``spans``, which this node has reassigned to other agents. Then resume delivering the rest."""
        sequence = self._sequence_of(key)
        reassignment = _Reassignment(last=MAX_MESSAGE_NUMBER, kept_ranges=(), is_covered=spans.__contains__)
        effects = self._remove_reassigned(sequence, reassignment)
        sequence.suspended_until = None
        self.wake(sequence)
        return self.advance(now, effects)

    def refuse_waiting(
        self, now: float, key: SequenceKey, is_refused: Callable[[ReceivedSpan], bool]
    ) -> tuple[ReceiverEffect, ...]:
        """Delete the refused spans of a sequence, without waiting for their agent or for a retry.

        Behind a span that is being delivered, they wait for their turn, so that the messages end in order.
        """
        sequence = self._sequence_of(key)
        if sequence.delivering:
            return ()
        removal = _Reassignment(last=MAX_MESSAGE_NUMBER, kept_ranges=(), is_covered=is_refused)
        effects = self._remove_reassigned(sequence, removal, RemovalCause.REFUSED)
        self.wake(sequence)
        return self.advance(now, effects)

    def _apply_postponed_removal(
        self, delivered: PendingSpan, now: float, sequence: InboundSequence
    ) -> list[ReceiverEffect]:
        """Drop the messages that the sender reassigned to other agents while the handler was running."""
        removal = delivered.postponed_removal
        if not delivered.is_being_handled:
            delivered.postponed_removal = None
        return self._remove_reassigned(sequence, removal) if removal is not None else []

    def _remove_reassigned(
        self, sequence: InboundSequence, reassignment: _Reassignment, cause: RemovalCause = RemovalCause.MOVED
    ) -> list[ReceiverEffect]:
        """Rebuild ``sequence.waiting`` without the reassigned messages, and return the effects that delete them."""
        effects: list[ReceiverEffect] = []
        waiting = sequence.waiting
        sequence.waiting = deque()
        sequence.expired_count = 0
        for pending in waiting:
            if pending.has_ended:
                continue
            parts = reassignment.split(pending.span)
            if parts is None:
                sequence.waiting.append(pending)
                continue
            # Replace the span by its parts that stay with this agent, and delete the other parts.
            self._mark_ended(pending)
            for begin, end, is_kept in parts:
                part = pending.span._replace(first=begin, last=end)
                if is_kept:
                    kept = PendingSpan(part, pending.queued_at, must_record_attempt=pending.must_record_attempt)
                    sequence.waiting.append(kept)
                    self._schedule_expiry(sequence, kept)
                else:
                    effects.append(DeleteMessages((part,), cause))
        return effects

    # -- startup and maintenance ---------------------------------------------------------------------------------------

    def restore(
        self, now: float, lasts: MutableMapping[tuple[bytes, int, int], int], spans: Iterable[ReceivedSpan]
    ) -> tuple[ReceiverEffect, ...]:
        """Load the stored messages at startup. ``spans`` must be in order.

        ``lasts`` maps each sequence to its highest message number. ``forget_idle`` updates it.

        One of the oldest messages may have crashed the previous process. To limit such crashes, each attempt to deliver
        those messages is recorded before the handler starts (see ``SUSPECTED_AT_START``).
        """
        self._last_numbers = lasts
        effects: list[ReceiverEffect] = []
        # This counts the messages of each sequence restored so far.
        restored_counts: dict[SequenceKey, int] = {}
        for span in spans:
            sequence = self._sequence_of(span.sequence)
            if span.last > sequence.last_committed:
                raise InternalError(f"{span} is beyond the last sequence number of its stream")
            # A message with no attempts left becomes a dead letter. Postpone that if the sender may have reassigned the
            # message to another node, because both nodes could then create a dead letter.
            if span.attempts >= self._max_attempts and not span.is_reassignable:
                effects.append(
                    MakeDeadLetter(span, _no_attempts_text(span.attempts, self._max_attempts), span.attempts)
                )
                continue
            count = restored_counts.get(span.sequence, 0)
            restored_counts[span.sequence] = count + span.length
            may_have_crashed = count < SUSPECTED_AT_START or span.attempts != 0
            pending = PendingSpan(span, now, must_record_attempt=may_have_crashed)
            # If the first message of a sequence has been tried before, its backoff starts again.
            if 0 < span.attempts < self._max_attempts and not sequence.waiting:
                self._start_backoff(now, sequence, pending)
            self._enqueue(sequence, pending)
        return self.advance(now, effects)

    def readmit(self, now: float, spans: Iterable[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """Queue dead letters that are being retried, behind the messages that are already waiting."""
        for span in spans:
            self._enqueue(self._sequence_of(span.sequence), PendingSpan(span, now, must_record_attempt=True))
        return self.advance(now, [])

    def adopt(
        self, now: float, key: SequenceKey, last: int, spans: Sequence[ReceivedSpan]
    ) -> tuple[ReceiverEffect, ...]:
        """Queue committed spans from another journal, in which the sequence has reached ``last``."""
        sequence = self._sequence_of(key)
        has_later_messages = bool(spans) and spans[0].first <= sequence.last_committed
        self.set_last(key, max(last, sequence.last_committed))
        for span in spans:
            self._enqueue(sequence, PendingSpan(span, now, must_record_attempt=True))
        if has_later_messages:
            sequence.waiting = deque(sorted(sequence.waiting, key=lambda pending: pending.span.first))
        return self.advance(now, [])

    def set_last(self, key: SequenceKey, last: int) -> None:
        """Change the last number of a sequence, none of whose messages is being committed."""
        sequence = self._sequence_of(key)
        sequence.last_committed = sequence.last_accepted = last

    def forget_idle(self) -> None:
        """Free the state of the idle sequences, and keep only the last message number of each."""
        busy = {}
        for key, sequence in self.sequences.items():
            # A sequence whose last commit has failed still expects those messages again.
            awaits_resend = sequence.rolled_back_to == sequence.last_committed
            is_receiving = sequence.uncommitted or awaits_resend
            has_messages = sequence.head() is not None or sequence.delivering
            if is_receiving or has_messages or sequence.suspended_until is not None:
                busy[key] = sequence
            else:
                self._last_numbers[key] = sequence.last_committed
                sequence.queue.pop(sequence, None)
                del sequence.agent.sequences[sequence]
        self.sequences = busy
        used = {key.to_agent for key in busy}
        self._agents = {
            number: agent for number, agent in self._agents.items() if agent.slots or agent.is_paused or number in used
        }

    # -- queries -------------------------------------------------------------------------------------------------------

    def accepted(self, key: SequenceKey) -> int:
        """Return the sequence's highest message number, including messages that are still being committed."""
        sequence = self.sequences.get(key)
        return sequence.last_accepted if sequence is not None else self.last(key)

    def last(self, key: SequenceKey) -> int:
        """Return the sequence's highest committed message number."""
        sequence = self.sequences.get(key)
        return sequence.last_committed if sequence is not None else self._last_numbers.get(key, 0)

    def last_ended(self, key: SequenceKey) -> int:
        """Return the message number up to which all messages of the sequence are finished."""
        sequence = self.sequences.get(key)
        if sequence is None:
            return self.last(key)
        head = sequence.head()
        last = sequence.last_committed if head is None else min(sequence.last_committed, head.span.first - 1)
        for pending in sequence.delivering.values():
            last = min(last, pending.span.first - 1)
        return last

    def waited_s(self, now: float, key: SequenceKey) -> float:
        """Return how long the oldest message of a sequence that is being delivered has been here, or else 0."""
        sequence = self.sequences.get(key)
        delivering = () if sequence is None else sequence.delivering.values()
        return max((now - pending.queued_at for pending in delivering), default=0.0)

    def last_started(self, key: SequenceKey) -> int:
        """Return the number after which no reassignable message of a busy sequence is with a handler."""
        delivering = (pending.span for pending in self.sequences[key].delivering.values())
        return max((span.last for span in delivering if span.is_reassignable), default=self.last_ended(key))

    def upcoming(self, key: SequenceKey, limit: int) -> list[ReceivedSpan]:
        """Return up to ``limit`` spans from the front of a sequence's delivery queue."""
        return [pending.span for pending in islice(self.sequences[key].waiting, limit) if not pending.has_ended]

    def waiting_spans(self, key: SequenceKey) -> Iterator[ReceivedSpan]:
        """Yield a sequence's messages that are waiting for delivery, as ranges, in order."""
        if (sequence := self.sequences.get(key)) is not None:
            yield from (pending.span for pending in sequence.waiting if not pending.has_ended)

    def unended_spans(self, key: SequenceKey) -> list[ReceivedSpan]:
        """Return the spans that are being handled, followed by the spans that wait for delivery."""
        sequence = self.sequences.get(key)
        if sequence is None:
            return []
        return [*(pending.span for pending in sequence.delivering.values()), *self.waiting_spans(key)]

    def blocked_after(self, now: float, key: SequenceKey, for_s: float) -> int | None:
        """Return the message number after which a sequence is blocked, or None if it is not blocked.

        A sequence is blocked in three cases:

        - Its agent is paused.
        - Its next retry is at least ``for_s`` seconds away.
        - Its next message is suspected of crashing a process, and must wait for other suspect messages to finish.
        """
        sequence = self.sequences.get(key)
        if sequence is None or sequence.delivering:
            return None
        head = sequence.head()
        if head is None:
            return None
        if sequence in self._isolation.blocked or sequence.agent.is_paused:
            return head.span.first - 1
        if head.retry_at is None or head.retry_at < now + for_s:
            return None
        retried = takewhile(lambda pending: pending.retry_at is not None, sequence.waiting)
        return max(pending.span.last for pending in retried)

    def unserved(self) -> list[int]:
        """Return the agents that have waiting messages, but no handler on this node."""
        return [agent_id for agent_id, agent in self._agents.items() if not agent.slots and agent.has_messages()]

    def has_messages(self, agent_id: int) -> bool:
        return agent_id in self._agents and self._agents[agent_id].has_messages()

    def is_delivering(self, agent_id: int) -> bool:
        return agent_id in self._agents and self._agents[agent_id].running > 0

    def is_served(self, agent_id: int) -> bool:
        return agent_id in self._agents and self._agents[agent_id].slots > 0

    # -- time ----------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> tuple[ReceiverEffect, ...]:
        """Drop expired messages, start due retries, and request again the messages that could not be stored."""
        return self.advance(now, [])

    def next_deadline(self) -> float | None:
        if not self.timers:
            return None
        due_at, _, _, _ = self.timers[0]
        return due_at

    def _schedule(
        self, when: float, action: Callable[[float, Any], Iterable[ReceiverEffect]], argument: object
    ) -> None:
        """Schedule ``action(now, argument)``. If the heap has grown large, drop the expiry timers of ended spans."""
        self._serial += 1
        heappush(self.timers, (when, self._serial, action, argument))
        if len(self.timers) > 2 * (self._expiring + len(self.sequences)) + SPARE:
            self.timers[:] = [
                (due_at, serial, callback, subject)
                for due_at, serial, callback, subject in self.timers
                if not _is_obsolete_expiry(subject)
            ]
            heapify(self.timers)

    # -- sequences and their queues ------------------------------------------------------------------------------------

    def _sequence_of(self, key: SequenceKey) -> InboundSequence:
        found = self.sequences.get(key)
        if found is None:
            found = self.sequences[key] = InboundSequence(key, self.last(key), self._agent(key.to_agent))
        return found

    def _agent(self, agent: int) -> ReceivingAgent:
        found = self._agents.get(agent)
        if found is None:
            found = self._agents[agent] = ReceivingAgent()
        return found

    def wake(self, sequence: InboundSequence) -> None:
        """Record that the sequence may have a message for its agent."""
        if sequence.waiting:
            sequence.queue[sequence] = None
        self._agents_to_check[sequence.agent] = None

    def _enqueue(self, sequence: InboundSequence, pending: PendingSpan) -> None:
        sequence.waiting.append(pending)
        self._schedule_expiry(sequence, pending)
        self.wake(sequence)

    def _requeue_after(self, sequence: InboundSequence, pending: PendingSpan, last: int) -> None:
        """Shorten ``pending`` to end at number ``last``, and requeue its other messages."""
        remainder = PendingSpan(pending.span._replace(first=last + 1), pending.queued_at, must_record_attempt=False)
        pending.span = pending.span._replace(last=last)
        sequence.requeue(remainder)
        self._schedule_expiry(sequence, remainder)

    # -- expiry --------------------------------------------------------------------------------------------------------

    def _schedule_expiry(self, sequence: InboundSequence, pending: PendingSpan) -> None:
        """Start the expiry timer of a span, if the span has an expiry time."""
        if pending.span.expires_at is not None:
            self._expiring += 1
            self._schedule(pending.span.expires_at, self._expire, (sequence, pending))

    def _expire(self, now: float, expired: tuple[InboundSequence, PendingSpan]) -> Iterable[ReceiverEffect]:
        sequence, pending = expired
        if pending.has_ended or pending.is_being_handled:
            # Messages that are being handled are checked for expiry when their handler finishes.
            return ()
        self._mark_ended(pending)
        sequence.mark_expired()
        self.wake(sequence)
        return (DeleteMessages((pending.span,), RemovalCause.EXPIRED),)

    def _mark_ended(self, pending: PendingSpan) -> None:
        pending.has_ended = True
        if pending.span.expires_at is not None:
            self._expiring -= 1


def _is_obsolete_expiry(argument: object) -> bool:
    """Whether a timer's argument is that of ``_expire`` or ``_end_backoff``, for a span that has ended."""
    if not isinstance(argument, tuple):
        return False
    _, pending = argument
    return bool(pending.has_ended)
