"""``Batch``: messages on their way to one agent. ``WaitingBatches`` finds one that waits, in whichever mailbox."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from copy import copy
from operator import attrgetter, length_hint
from typing import Final, Protocol

import msgspec

from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage, StreamState
from zmesh.messaging.tracing import TraceHeaders

FIRST: Final = attrgetter("first")
LIST_ITERATOR: Final[type] = type(iter(list[None]()))  # it knows how many are left


class Batch(msgspec.Struct, eq=False, gc=False):
    """The messages of one record group, on their way to one agent.

    Each message uses ``credit_bytes`` of credit, which ``credit_window`` gets back. Answers go to ``reply_to``, which
    is None unless these are requests.
    """

    messages: Iterator[ReceivedMessage]
    left: int
    credit_window: CreditWindow
    reply_to: Outbox | None
    credit_bytes: int
    deadline: float | None  # by the node's clock
    is_durable: bool = False  # a reader is done with such a message when it asks for the next one
    origin: Origin | None = None  # the session that the messages come from
    first: int = 0  # the number of the first message in that session
    end: int = 0  # the number after the last
    priority: int = 1
    is_buffered: bool = False  # its credit was given back, and it counts in the ``BufferedBytes``
    cancelled: dict[int, None] | None = None  # requests that were given up before a handler had begun
    is_stream: bool = False  # these requests are for streams
    stream_state: dict[int, StreamState] | None = None  # by request
    is_of_link: bool = False  # its credit is that of a link, which all agents of this node share
    trace: TraceHeaders | None = None  # the headers of all its messages, ``NO_TRACE`` or ``OWN_TRACES``; None: unknown
    lost: str | None = None  # set if the requester is gone: the reason that it gets if it comes back
    agent_id: int = 0  # in whose backlog it waits
    is_job_work: bool = False  # a job is waiting for these requests
    position: int = 0  # how many messages the mailbox had received before it

    def cancel(self, numbers: dict[int, None]) -> int:
        """Mark the requests of this batch that are among ``numbers`` as cancelled. Returns how many of them wait."""
        own = range(self.first, self.end)
        fewer, others = (own, numbers) if len(own) < len(numbers) else (numbers, own)
        if mine := [number for number in fewer if number in others]:
            self.cancelled = (self.cancelled or {}) | dict.fromkeys(mine)
        return sum(number >= self.end - self.left for number in mine)

    def stream_state_of(self, number: int) -> StreamState:
        if self.stream_state is None:
            self.stream_state = {}
        return self.stream_state.setdefault(number, StreamState())

    def is_wanted(self, message: ReceivedMessage) -> bool:
        return self.lost is None and (self.cancelled is None or message._number not in self.cancelled)

    def is_useless(self, now: float) -> bool:
        """Whether all messages that are left have expired, or are requests that nobody waits for."""
        if self.lost is not None or (self.deadline is not None and now > self.deadline):
            return True
        cancelled = self.cancelled
        return cancelled is not None and all(number in cancelled for number in range(self.end - self.left, self.end))

    def rest(self) -> Batch:
        """A batch with the remaining messages. Like this one it holds credit, or counts as buffered."""
        return copy(self)

    def take_alone(self, message: ReceivedMessage) -> None:
        """Make the next loop over ``messages`` yield only ``message``, which was taken out; the one after, the rest."""
        rest = self.messages

        def alone() -> Iterator[ReceivedMessage]:
            self.messages = rest
            yield message

        self.messages = alone()

    def take_each(self, prepare: Callable[[ReceivedMessage], None]) -> None:
        """Make the next loop over ``messages``, and no other, call ``prepare`` with each before it gets it."""
        rest = self.messages

        def prepared() -> Iterator[ReceivedMessage]:
            self.messages = rest
            for message in rest:
                prepare(message)
                yield message

        self.messages = prepared()

    def drop(self, count: int, *, from_its_end: bool) -> list[ReceivedMessage]:
        """Take ``count`` messages out, from the end or from the beginning."""
        rest = list(self.messages)
        self.left = len(rest) - count
        if from_its_end:
            self.end -= count
            self.messages = iter(rest[: self.left])
            dropped = rest[self.left :]
        else:
            dropped = rest[:count]
            self.messages = iter(rest[count:])
        return dropped

    def count_left(self) -> int:
        """Count the messages that are left, and keep them."""
        if type(self.messages) is not LIST_ITERATOR:
            self.messages = iter(list(self.messages))
        self.left = length_hint(self.messages)
        return self.left


class CreditWindow(Protocol):
    """The grantor of the credit that messages use while they wait or are handled."""

    def release(self, size: int) -> None:
        """Take ``size`` bytes of credit back."""


class NoCredit:
    """The credit window of messages that use no credit: retained ones of this node, and those from its journal."""

    def release(self, size: int) -> None:
        """Do nothing."""


UNMETERED: Final = NoCredit()  # nobody waits for an agent that would rather lose messages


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
        at = bisect_left(batches, batch.first, key=FIRST)
        while batches[at] is not batch:  # a published message waits for several agents
            at += 1
        del batches[at]
        if not batches:
            del self._by_origin[batch.origin]

    def among(self, origin: Origin, numbers: range) -> Iterator[tuple[Batch, range]]:
        """The batches in which some of these messages wait, each with the numbers of those."""
        batches = self._by_origin.get(origin, ())
        for at in range(max(0, bisect_right(batches, numbers.start, key=FIRST) - 1), len(batches)):
            batch = batches[at]
            if batch.first >= numbers.stop:
                return
            if waiting := range(max(numbers.start, batch.end - batch.left), min(numbers.stop, batch.end)):
                yield batch, waiting
