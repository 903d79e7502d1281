"""The spans of durable messages, and the effects that the state machines of both sides return.

- A **sequence** is an ordered stream of messages with the same sending journal, receiving agent and priority.
- A **span** is a range of consecutive messages in a sequence. It is stored in one journal row, and is sent, delivered
  and deleted as a unit.
- A span is **out** while it awaits an acknowledgement (at the sender), or while a handler has it (at the receiver).
- A message has **ended** once it needs no further delivery: see ``RemovalCause`` and ``MakeDeadLetter``.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec import Struct

# A message that fails with one of these types of error becomes a dead letter at once. Retries would fail alike, and
# would hold up the sender's later messages for minutes.
UNDECODABLE: Final = "zmesh.Undecodable"
REJECTED: Final = "zmesh.InvalidArguments"  # The handler has raised ``InvalidArguments`` itself.
FINAL_ERRORS: Final = (UNDECODABLE, REJECTED)


class RemovalCause(enum.Enum):
    """Why a message is deleted from a journal.

    ACKED means that the receiver has stored it, REFUSED that the mesh's policy forbids it, and MOVED that it was
    reassigned to another agent.
    """

    ACKED = "kept"  # The receiver keeps the message from now on.
    EXPIRED = "expired"
    HANDLED = "handled"
    REFUSED = "refused"
    MOVED = "moved"


# The state machines leave obsolete entries in their queues and heaps. Up to this many are not worth a compaction.
SPARE: Final = 64


# -- messages and effects of the sender --------------------------------------------------------------------------------


# The sender identifies each ordered sequence of messages by (receiving agent, priority).
OutboxKey = tuple[int, int]


class SentSpan(NamedTuple):
    """A range of consecutive messages in the sender's journal, numbered ``first`` to ``last`` inclusive."""

    to_agent: int
    priority: int
    first: int
    last: int

    @property
    def sequence(self) -> OutboxKey:
        return self.to_agent, self.priority

    @property
    def length(self) -> int:
        """The number of messages."""
        return 1 + self.last - self.first


class SendDurableBatch(Struct, frozen=True):
    """An effect: send these ranges of messages to the node, in order.

    For each span, ``afters`` has the number of the preceding message, which lets the receiver detect gaps.
    """

    node_id: str
    spans: tuple[SentSpan, ...]
    afters: tuple[int, ...]


class ForgetMessages(Struct, frozen=True):
    """An effect: delete these messages from the journal, and report ``cause`` to any code that waits for them.

    No later effect refers to these messages.
    """

    spans: tuple[SentSpan, ...]
    # The cause is ACKED or EXPIRED.
    cause: RemovalCause


SenderEffect = SendDurableBatch | ForgetMessages


# -- messages and effects of the receiver ------------------------------------------------------------------------------


class SequenceKey(NamedTuple):
    """Identifies a *sequence*: the ordered stream of messages from one journal to one agent, at one priority."""

    journal_id: bytes  # The journal is the sender's.
    to_agent: int
    priority: int


class ReceivedSpan(NamedTuple):
    """Consecutive messages in their receiver's journal."""

    sequence: SequenceKey
    first: int
    last: int
    # The messages are stored in this row of the journal.
    row: int = 0
    # The messages expire at this time of the node's monotonic clock.
    expires_at: float | None = None
    # The journal has recorded this many delivery attempts. Attempts are counted per message, so a message with a
    # nonzero count gets a span of its own.
    attempts: int = 0
    # If true, the sender keeps a copy of these messages, and may reassign them to another agent.
    is_reassignable: bool = False
    # If true, these messages were assigned to another node that then failed. They may have caused that failure.
    is_poison_candidate: bool = False
    # Spans of a sequence with the same key are handled one at a time and in order, whatever the agent's concurrency.
    order_key: int | str | None = None  # A string is a routing key.
    from_agent: int = 0  # This agent has sent the first message.

    @property
    def is_work_item(self) -> bool:
        """Whether another agent could handle the messages. That includes a replayed one, whose sender has no copy."""
        return self.is_reassignable or self.order_key is not None

    @property
    def length(self) -> int:
        """The number of messages."""
        return 1 + self.last - self.first


# The journal stores this value as the attempt count of a message that is finished, but cannot be deleted yet. That
# happens when an earlier message in the same journal row is unfinished.
ENDED: Final = -1


def parts_by_attempts(span: ReceivedSpan, attempts: Mapping[int, int]) -> list[ReceivedSpan]:
    """Split a span so that each message in ``attempts`` (number -> attempt count) becomes a span of its own."""
    parts = []
    first = span.first
    for number in range(span.first, span.last + 1):
        if number in attempts:
            if first < number:
                parts.append(span._replace(first=first, last=number - 1))
            parts.append(span._replace(first=number, last=number, attempts=attempts[number]))
            first = number + 1
    if first <= span.last:
        parts.append(span._replace(first=first))
    return parts


def parts_in(first: int, last: int, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int, bool]]:
    """Split the range ``first`` to ``last`` at the boundaries of ``ranges``, which must be sorted and inclusive.

    Yields (first, last, is_inside) for each part. ``is_inside`` is true if the part lies within one of ``ranges``.
    """
    for begin, end in ranges:
        if end < first or begin > last:
            continue
        if first < begin:
            yield first, begin - 1, False
        yield max(first, begin), min(last, end), True
        first = end + 1
    if first <= last:
        yield first, last, False


class AckStored(Struct, frozen=True):
    """Acknowledge to the sender that all messages of the sequence up to ``last`` are stored here."""

    sequence: SequenceKey
    last: int


class Gap(Struct, frozen=True):
    """Report to the sender that messages are missing after ``last``, so that it sends again from there."""

    sequence: SequenceKey
    last: int


class DeliverSpan(Struct, frozen=True):
    """An effect: pass these messages to their agent's handler, one after the other.

    If the handler suspends, the driver must deliver no more of these messages, and must report the progress to
    ``DurableReceiver.handled``.

    If ``must_record_attempt`` is true, the driver must commit the attempt count to the journal before the handler
    starts. This keeps a message that crashes its process from being retried forever.

    First attempts usually skip that commit, so after a crash the journal does not show which message was running. A
    restarted node therefore suspects the oldest ``SUSPECTED_AT_START`` messages of each sequence, and sets
    ``must_record_attempt`` for them. That catches the culprit only if fewer handled messages precede it in the journal.
    So the driver must commit the deletion of handled messages before that many pile up.
    """

    span: ReceivedSpan
    attempt: int  # The first attempt is 1.
    must_record_attempt: bool


class DeleteMessages(Struct, frozen=True):
    """Delete these messages from the journal, and report the cause to their senders."""

    spans: tuple[ReceivedSpan, ...]
    # The cause is never ACKED, which only the sender uses.
    cause: RemovalCause


class MakeDeadLetter(Struct, frozen=True):
    """Move this one message to the dead letters, with the error of its last attempt."""

    span: ReceivedSpan
    error: str
    attempts: int


ReceiverEffect = AckStored | Gap | DeliverSpan | DeleteMessages | MakeDeadLetter
