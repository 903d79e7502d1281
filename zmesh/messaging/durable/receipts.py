"""The progress behind the ``Receipt`` of a durable message: sent, acknowledged, and then handled or failed.

Receipts exist only in the process that called ``send``. The receipts of a span share one ``SpanProgress``, and
``DurableReceipts`` finds it when an ack arrives, even after the messages were renumbered.

A *span* is a run of consecutive messages to one agent. It gets new numbers when it moves to another agent, for example.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right, insort
from collections.abc import Callable, Iterator
from itertools import repeat
from operator import attrgetter
from typing import Final
from weakref import ref

from zmesh.errors import MessageFailed, NetworkError
from zmesh.messaging.links.receipts import Receipt, message_failure
from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan

SPARE: Final = 512  # A table may collect this many unused entries before it is pruned.
# If the program sends this many spans without calling ``Receipt.handled``, receivers may delay their reports of
# outcomes, in order to batch them.
UNAWAITED_SPANS: Final = 16
HANDLED: Final = "handled"
# With these outcomes, a *forwarding server* reports on messages that it delivers for another node (``forwarding/``).
STORED: Final = "stored"  # The server has committed them to its outbox.
DECLINED: Final = "declined"  # The server has not accepted them.
DELIVERED: Final = "delivered"  # The receiver's node has stored them.
# With these outcomes, the server answers a sender that wants its messages back.
RETURNED: Final = "returned"  # The server has deleted its copies.
KEPT: Final = "kept"  # The server refuses, for example because it is delivering them.
PAUSED: Final = "paused"  # The server has paused its deliveries, so that the sender can recall the rest.
# A receipt can wait for these stages.
SENT, ACKED, ENDED = range(3)


class DurableReceipt(Receipt, frozen=True, gc=False):
    """The receipt of a durable message to one receiver."""

    @property
    def durable_id(self) -> str:
        return f"{self._sender.receipt_prefix}{self._number:x}"


class SpanProgress:
    """How far the messages of one span have come, for their receipts.

    They are sent and acknowledged together, and end one after the other.
    """

    __slots__ = (
        "__weakref__",
        "_given_ids",
        "_outcomes",
        "_receipts",
        "_waiting",
        "is_acked",
        "numbers",
        "on_outcome",
        "receipt_prefix",
        "span",
    )

    def __init__(
        self, receipts: DurableReceipts, span: SentSpan, receipt_prefix: str, given_ids: list[str] | None = None
    ) -> None:
        self.receipt_prefix = receipt_prefix
        self._given_ids = given_ids  # The sender has chosen these ids, one for each message.
        self.span = span  # The messages have these numbers in the outbox now.
        self.numbers = range(span.first, span.last + 1)  # The receipts keep using the original numbers.
        self.is_acked = False  # The receiving node has stored the span.
        self.on_outcome: OnSpanOutcome | None = None
        self._receipts = receipts
        # Maps the number of each message that has ended to ``HANDLED`` or an error.
        self._outcomes: dict[int, NetworkError | str] = {}
        # For each stage, this maps the waiting futures to their message numbers.
        self._waiting: list[dict[asyncio.Future[None], int]] = [{}, {}, {}]

    @property
    def has_ended(self) -> bool:
        return len(self._outcomes) == len(self.numbers)

    def give_receipts(self, futures: list[asyncio.Future[Receipt]]) -> None:
        """Wake the senders of the messages."""
        # There may be fewer futures than messages: those that this node took over from another sender share one.
        for number, future, given_id in zip(self.numbers, futures, self._given_ids or repeat(""), strict=False):
            if not future.done():  # The future of a cancelled sender is done already.
                future.set_result(DurableReceipt(self, number, given_id))

    def is_sent(self, _number: int) -> bool:
        """Whether the message has left in a batch."""
        return self.is_acked or self._receipts.is_in_flight(self.span.to_agent, self.span.priority, self.span.first)

    def sent(self, number: int) -> asyncio.Future[None]:
        """Wait until the message has left in a batch. Raises ``MessageFailed``."""
        is_sent = self.is_sent(number)
        if not is_sent:
            self._receipts.awaiting_send[self.span] = self
        return self._wait(SENT, number, is_sent)

    def is_acknowledged(self, _number: int) -> bool:
        """Whether the receiving node has the message on its disk."""
        return self.is_acked

    def acknowledged(self, number: int) -> asyncio.Future[None]:
        """Wait until the receiving node has the message on its disk. Raises ``MessageFailed``."""
        return self._wait(ACKED, number, self.is_acked)

    def handled(self, number: int) -> asyncio.Future[None]:
        """Wait until a handler has returned. Raises ``MessageFailed``."""
        self._receipts.outcome_awaited()
        return self._wait(ENDED, number, has_arrived=False)

    def cause_of(self, number: int) -> str:
        """The cause if the message will not be handled, else ""."""
        outcome = self._outcomes.get(number)
        return outcome.cause if isinstance(outcome, MessageFailed) else ""

    def _wait(self, stage: int, number: int, has_arrived: bool) -> asyncio.Future[None]:
        """Return a future for one message's arrival at a stage. ``has_arrived`` means that it has already arrived."""
        future: asyncio.Future[None] = self._receipts.loop.create_future()
        if has_arrived:
            future.set_result(None)
        elif number in self._outcomes:
            _resolve(future, self._outcomes[number])
        else:
            self._waiting[stage][future] = number
        return future

    def reached(self, stage: int) -> None:
        """Wake all that wait for this stage, or for an earlier one."""
        if self.is_acked:
            return  # Once the span is acknowledged, nobody waits for these stages.
        if stage == ACKED:
            self.is_acked = True
            if self.on_outcome is not None:
                self.on_outcome(self, self.numbers[0], self.numbers[-1], DELIVERED, "")
        for passed_stage in range(stage + 1):
            waiting = self._waiting[passed_stage]
            self._waiting[passed_stage] = {}
            for future in waiting:
                if not future.done():
                    future.set_result(None)

    def ended(self, first: int, last: int, cause: str, error: str) -> None:
        """Record that messages have ended. ``cause`` is ``HANDLED``, or else says why they will never be handled."""
        if cause == HANDLED:
            self._outcomes |= dict.fromkeys(range(first, last + 1), HANDLED)
            self.reached(ACKED)
        else:
            for number in range(first, last + 1):
                self._outcomes[number] = message_failure(self._message_id(number), cause, error)
        self._resolve_waiters()
        if self.on_outcome is not None:
            self.on_outcome(self, first, last, cause, error)

    def _message_id(self, number: int) -> str:
        if self._given_ids is None:
            return f"{self.receipt_prefix}{number:x}"
        return self._given_ids[number - self.numbers.start]

    def stop(self, error: NetworkError) -> None:
        """End the receipts, because the node leaves and gets no more answers."""
        for number in self.numbers:
            self._outcomes.setdefault(number, error)
        self._resolve_waiters()

    def _resolve_waiters(self) -> None:
        for stage, waiting in enumerate(self._waiting):
            if waiting:
                self._waiting[stage] = {
                    future: number for future, number in waiting.items() if number not in self._outcomes
                }
                for future, number in waiting.items():
                    if number in self._outcomes:
                        _resolve(future, self._outcomes[number])


# The arguments are (progress, first number, last number, outcome, error).
OnSpanOutcome = Callable[[SpanProgress, int, int, str, str], None]


def _resolve(future: asyncio.Future[None], outcome: NetworkError | str) -> None:
    if future.done():
        return
    if isinstance(outcome, NetworkError):
        # Each waiter gets a copy of the error, so that their tracebacks stay apart.
        future.set_exception(type(outcome)(*outcome.args))
    else:
        future.set_result(None)


class TrackedRange:
    """A range of a span's messages under their current numbers. Reassignment can split a span into several ranges.

    For example, receipts exist for the messages 1 to 5. If 4 and 5 move to another agent as 21 and 22, their new range
    has the ``offset`` 17. An outcome for 22 thus reaches the receipt of 5.
    """

    __slots__ = ("first", "last", "offset", "progress")

    def __init__(self, span: SentSpan, offset: int, progress: SpanProgress) -> None:
        self.first = span.first
        self.last = span.last
        # The current numbers are this much higher than the original ones.
        self.offset = offset
        self.progress = ref(progress)


_FIRST: Final = attrgetter("first")


class DurableReceipts:
    """The spans whose receipts are still in use.

    Progress is referenced weakly, so a sender that drops its receipts costs no memory. (A ``WeakValueDictionary``
    would add a key and a callback for each.)
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, is_in_flight: Callable[[int, int, int], bool]) -> None:
        """Begin without spans. ``is_in_flight(agent, priority, number)`` is true from sending until the ack."""
        self.loop = loop
        self.is_in_flight = is_in_flight
        # These spans have yet to leave this node, and a caller of ``Receipt.sent`` waits for that.
        self.awaiting_send: dict[SentSpan, SpanProgress] = {}
        # The ranges of each sequence are sorted by their numbers.
        self._tracked: dict[OutboxKey, list[TrackedRange]] = {}
        self._count = 0
        self._prune_at = SPARE
        self._unawaited_spans = 0

    @property
    def ignores_outcomes(self) -> bool:
        """Whether the program has not waited for an outcome lately."""
        return self._unawaited_spans > UNAWAITED_SPANS

    def outcome_awaited(self) -> None:
        self._unawaited_spans = 0

    def add(self, span: SentSpan, receipt_prefix: str, given_ids: list[str] | None = None) -> SpanProgress:
        """Track a span that was stored."""
        self._unawaited_spans += 1
        progress = SpanProgress(self, span, receipt_prefix, given_ids)
        self._track(span, 0, progress)
        return progress

    def _track(self, span: SentSpan, offset: int, progress: SpanProgress) -> None:
        insort(self._tracked.setdefault(span.sequence, []), TrackedRange(span, offset, progress), key=_FIRST)
        self._count += 1
        if self._count > self._prune_at:
            self._prune()

    def _prune(self) -> None:
        """Drop the ranges whose receipts have been garbage collected."""
        remaining = {}
        for sequence, ranges in self._tracked.items():
            in_use = [tracked for tracked in ranges if tracked.progress() is not None]
            if in_use:
                remaining[sequence] = in_use
        self._tracked = remaining
        self._count = sum(map(len, remaining.values()))
        self._prune_at = 2 * self._count + SPARE

    def _find(self, span: SentSpan) -> Iterator[tuple[TrackedRange, SpanProgress]]:
        """Yield the tracked ranges that overlap a span, with their progress, if their receipts are still in use."""
        ranges = self._tracked.get(span.sequence, [])
        # Start with the last range that begins at or before the span.
        start = max(0, bisect_right(ranges, span.first, key=_FIRST) - 1)
        for index in range(start, len(ranges)):
            tracked = ranges[index]
            if tracked.first > span.last:
                return
            progress = tracked.progress()
            if tracked.last >= span.first and progress is not None:
                yield tracked, progress

    def is_tracked(self, span: SentSpan) -> bool:
        """Whether a receipt of these messages is still in use."""
        return any(self._find(span))

    def move(self, before: SentSpan, span: SentSpan) -> None:
        """Track messages under their new numbers. ``before`` may be only a part of the original span."""
        for tracked, progress in list(self._find(before)):
            if progress.span in self.awaiting_send:
                del self.awaiting_send[progress.span]
                self.awaiting_send[span] = progress
            progress.span = span
            self._track(span, tracked.offset + span.last - before.last, progress)

    def forget(self, span: SentSpan) -> None:
        """Stop tracking the tail of a span under its old numbers, after it was moved."""
        for tracked, _ in self._find(span):
            tracked.last = span.first - 1

    def sent(self, span: SentSpan) -> None:
        """Report that a span has left in a batch."""
        progress = self.awaiting_send.pop(span, None)
        if progress is not None:
            progress.reached(SENT)

    def acked(self, span: SentSpan) -> None:
        """Report that the receiving node has acknowledged a span."""
        for _, progress in self._find(span):
            progress.reached(ACKED)

    def ended(self, span: SentSpan, cause: str, error: str) -> None:
        """Report that messages were handled, or never will be. They may be parts of several spans that were stored."""
        if cause == DELIVERED:
            self.acked(span)
        if cause in (STORED, DECLINED, DELIVERED):
            return  # With these, a forwarding server reports progress, and the messages have not ended.
        for tracked, progress in self._find(span):
            first = max(span.first, tracked.first)
            last = min(span.last, tracked.last)
            progress.ended(first - tracked.offset, last - tracked.offset, cause, error)

    def close(self, error: NetworkError) -> None:
        """End all receipts, because the node leaves. The messages stay in the journal."""
        for ranges in self._tracked.values():
            for tracked in ranges:
                progress = tracked.progress()
                if progress is not None:
                    progress.stop(error)
        self._tracked.clear()
        self.awaiting_send.clear()
