"""``Batch`` holds messages on their way to one agent. ``WaitingBatches`` finds queued batches by message number."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from copy import copy
from operator import attrgetter, length_hint
from typing import Final, Protocol

import msgspec

from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage, StreamState
from zmesh.messaging.tracing import TraceHeaders

# Batches are sorted by the number of their first message.
FIRST: Final = attrgetter("first")
# Unlike a generator, an iterator of this type knows how many items are left.
LIST_ITERATOR: Final[type] = type(iter(list[None]()))


class Batch(msgspec.Struct, eq=False, gc=False):
    """The messages of one record group, on their way to one agent.

    Each message uses ``credit_bytes`` of credit, which ``credit_window`` gets back. Answers go to ``reply_to``, which
    is None unless these are requests.

    ``messages`` is an iterator that the mailbox consumes, so message objects can be created one at a time. If the
    mailbox cannot handle them all at once, the batch waits in the agent's backlog with the messages that are left.
    """

    messages: Iterator[ReceivedMessage]
    # The number of messages not taken yet. Iterating over ``messages`` does not update it, but ``count_left`` does.
    left: int
    credit_window: CreditWindow
    reply_to: Outbox | None
    credit_bytes: int
    deadline: float | None  # The time is by the node's clock.
    is_durable: bool = False  # Whether these are durable messages, which the agent must confirm.

    # The messages come from the session ``origin``, in which they are numbered from ``first`` to below ``end``.
    origin: Origin | None = None
    first: int = 0
    end: int = 0
    priority: int = 1

    # Whether the sender has got its credit back although the messages still wait. Their memory then counts against the
    # node's limit for buffered messages (``BufferedBytes``).
    is_buffered: bool = False
    cancelled: dict[int, None] | None = None  # These requests were cancelled before their handler began.
    is_stream: bool = False  # The requests ask for streams.
    stream_states: dict[int, StreamState] | None = None  # The key is a request's number.
    uses_link_credit: bool = False  # A link's ``credit_window`` is shared by all agents of this node.

    # These are the trace headers that all messages share. ``NO_TRACE`` means that they have none, ``OWN_TRACES`` that
    # each message has its own, and None that the headers are unknown.
    trace: TraceHeaders | None = None
    is_requester_lost: bool = False
    cancel_reason: str = ""  # A lost requester gets this error text, unless it is empty, if it comes back.
    agent_id: int = 0  # The batch waits in this agent's backlog.
    is_job_work: bool = False  # A job is waiting for these requests.
    position: int = 0  # The mailbox had received this many messages before the batch.
    is_droppable: bool = False  # ``credit_window`` is a buffer that drops messages, so no sender waits for it.

    def cancel(self, numbers: dict[int, None]) -> int:
        """Mark the requests of this batch that are among ``numbers`` as cancelled. Returns how many of them wait."""
        own = range(self.first, self.end)
        # Intersect the two by iterating over the smaller one.
        fewer, others = (own, numbers) if len(own) < len(numbers) else (numbers, own)
        matching = [number for number in fewer if number in others]
        if matching:
            self.cancelled = (self.cancelled or {}) | dict.fromkeys(matching)
        first_waiting = self.end - self.left
        return len([number for number in matching if number >= first_waiting])

    def stream_state_of(self, number: int) -> StreamState:
        if self.stream_states is None:
            self.stream_states = {}
        return self.stream_states.setdefault(number, StreamState())

    def is_wanted(self, message: ReceivedMessage) -> bool:
        return not self.is_requester_lost and (self.cancelled is None or message._number not in self.cancelled)

    def is_unwanted(self, now: float) -> bool:
        """Whether all messages that are left have expired, or are requests that nobody waits for."""
        if self.is_requester_lost or (self.deadline is not None and now > self.deadline):
            return True
        cancelled = self.cancelled
        return cancelled is not None and all(number in cancelled for number in range(self.end - self.left, self.end))

    def copy(self) -> Batch:
        """Return a shallow copy, which shares the iterator ``messages``."""
        return copy(self)

    def limit_next_loop_to(self, message: ReceivedMessage) -> None:
        """Make the next loop over ``messages`` yield only ``message``. Later loops get the remaining messages.

        Tracing uses this to handle each message in its own span, although the mailbox always loops over a whole batch.
        ``messages`` becomes a temporary generator, which puts the real iterator back as soon as that loop starts.
        """
        remaining = self.messages

        def alone() -> Iterator[ReceivedMessage]:
            self.messages = remaining
            yield message

        self.messages = alone()

    def prepare_in_next_loop(self, prepare: Callable[[ReceivedMessage], None]) -> None:
        """Make the next loop over ``messages``, and no later one, call ``prepare`` before it gets each message.

        Tracing uses this to switch to each message's trace. The generator is temporary, as in ``limit_next_loop_to``.
        """
        remaining = self.messages

        def prepared() -> Iterator[ReceivedMessage]:
            self.messages = remaining
            for message in remaining:
                prepare(message)
                yield message

        self.messages = prepared()

    def drop(self, count: int, *, from_end: bool) -> list[ReceivedMessage]:
        """Take ``count`` messages out, from the end or from the beginning."""
        remaining = list(self.messages)
        self.left = len(remaining) - count
        if from_end:
            self.end -= count
            self.messages = iter(remaining[: self.left])
            dropped = remaining[self.left :]
        else:
            dropped = remaining[:count]
            self.messages = iter(remaining[count:])
        return dropped

    def peek(self) -> list[ReceivedMessage]:
        """Return the messages that are left, without consuming them."""
        remaining = list(self.messages)
        self.messages = iter(remaining)
        return remaining

    def count_left(self) -> int:
        """Update and return ``left``, without consuming the messages."""
        if type(self.messages) is not LIST_ITERATOR:
            self.messages = iter(list(self.messages))
        self.left = length_hint(self.messages)
        return self.left


class CreditWindow(Protocol):
    """The flow control of a batch's source, such as a link. Messages use its credit until they are finished."""

    def release(self, size: int) -> None:
        """Take ``size`` bytes of credit back."""


class NoCredit:
    """The credit window of messages that use no credit: retained ones of this node, and those from its journal."""

    def release(self, size: int) -> None:
        """Do nothing."""


# An agent that drops messages when it is full has this window, so that no sender waits for it.
UNMETERED: Final = NoCredit()


class WaitingBatches:
    """The batches in all backlogs of a node, by their session and in the order of their numbers."""

    def __init__(self) -> None:
        self._by_origin: dict[Origin, list[Batch]] = {}

    def add(self, batch: Batch) -> None:
        if batch.origin is not None:
            insort(self._by_origin.setdefault(batch.origin, []), batch, key=FIRST)

    def remove(self, batch: Batch) -> None:
        if batch.origin is None:
            return
        batches = self._by_origin[batch.origin]
        index = bisect_left(batches, batch.first, key=FIRST)
        # Several batches have the same numbers if a published message waits for several agents.
        while batches[index] is not batch:
            index += 1
        del batches[index]
        if not batches:
            del self._by_origin[batch.origin]

    def find(self, origin: Origin, number: int) -> Batch | None:
        """The batch in which a message waits, if there is one."""
        return next((batch for batch, _ in self.among(origin, range(number, number + 1))), None)

    def among(self, origin: Origin, numbers: range) -> Iterator[tuple[Batch, range]]:
        """Yield ``(batch, waiting)`` for each batch in which some of ``numbers`` wait. ``waiting`` is their range."""
        batches = self._by_origin.get(origin, ())
        start = max(0, bisect_right(batches, numbers.start, key=FIRST) - 1)
        for index in range(start, len(batches)):
            batch = batches[index]
            if batch.first >= numbers.stop:
                return
            first_waiting = batch.end - batch.left
            waiting = range(max(numbers.start, first_waiting), min(numbers.stop, batch.end))
            if waiting:
                yield batch, waiting
