"""Receipts: whether a message has left, has arrived, and has been handled.

``Receipt`` is what a sender holds. ``DeliveryStatus`` asks the receiver's node whether a message has been handled, and
the ``OutcomeReporter`` there answers. ``EndedSessions`` remembers the last numbers of sessions that are over.

The receiving node stores nothing about a message unless the sender asks for its *outcome*: handled, or the cause of its
loss. The outcome is found by elimination. A message that has arrived has been handled, unless it is in a mailbox, in a
running handler, or in the log of lost messages.

A message is identified by its record number in a session. The sender knows that session as an ``Outbox``, and the
receiver as an ``Origin``. Questions and answers about outcomes are *control* messages of the link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from math import inf
from typing import Final, Protocol
from weakref import ref

import msgspec

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import MessageState, is_number
from zmesh.base.process.loop import LoopThread
from zmesh.base.public import exported_from
from zmesh.errors import MessageFailed, MessageRefused, NetworkError, RequestTimeout, UsageError
from zmesh.messaging.links.access_check import MessageAccessCheck
from zmesh.messaging.losses import HANDLED, OnOutcome
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import DeliveryProgress, Origin, Outbox
from zmesh.messaging.protocol.control_codec import MAX_ASKED, AskOutcome, OutcomeReport, RefusalReport
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.waiters import fail_all

# This outcome means that the receiver's log of lost messages no longer reaches back to the message.
FORGOTTEN: Final = "forgotten"
# A session remembers this many refused messages, and forgets the oldest.
MAX_REFUSED: Final = 10_000
# The last record numbers of this many ended sessions are remembered.
MAX_SESSIONS: Final = 1000
ON_HOLD: Final = "on hold until this node discovers the sending agent"


@exported_from("zmesh")
class Receipt(msgspec.Struct, frozen=True, gc=False):
    """Tracks the delivery of a sent message. Every send returns one, which costs nothing until it is used."""

    _sender: DeliveryProgress
    _number: int
    # If set, this replaces the id that ``message_id`` derives from the number.
    _given_id: str = ""
    # ``handled`` stores its result here.
    _outcome: str = ""

    @property
    def message_id(self) -> str:
        """The id under which the receiver sees the message."""
        return self._given_id or f"{self._sender.receipt_prefix}{self._number:x}"

    @property
    def durable_id(self) -> str:
        """The unique id of this send, which the handler sees as ``durable_id``. It is empty unless that is durable."""
        return ""

    @property
    def is_delivered(self) -> bool:
        """Whether every node it went to has acknowledged it."""
        return self._sender.is_acknowledged(self._number)

    @property
    def state(self) -> MessageState:
        """How far the message has come, as far as this node knows. HANDLED only after ``handled`` has returned."""
        if self.cause:
            return MessageState.FAILED
        if self._outcome == HANDLED:
            return MessageState.HANDLED
        if self._sender.is_acknowledged(self._number):
            return MessageState.DELIVERED
        return MessageState.SENT if self._sender.is_sent(self._number) else MessageState.QUEUED

    @property
    def cause(self) -> str:
        """Why the message has failed, as far as this node knows: a ``LossCause``, or empty if it has not."""
        if self._outcome and self._outcome != HANDLED:
            return self._outcome
        # Return a plain string, not a member of ``LossCause``.
        return str(self._sender.cause_of(self._number))

    async def sent(self, timeout_s: float | None = None) -> None:
        """Wait until the message has left this node. Raises ``PeerLost``, ``MessageFailed`` or ``RequestTimeout``."""
        await self._wait_with_timeout(timeout_s, self._sender.sent, "not sent")

    async def delivered(self, timeout_s: float | None = None) -> None:
        """Wait until every receiving node has acknowledged the message. A durable message is then on that node's disk.

        Raises:
            PeerLost: A node was lost first. It may or may not have acted on the message.
            MessageFailed: A node has refused the message.
            RequestTimeout: ``timeout_s`` has passed. The message is still on its way.
        """
        if timeout_s is None:
            await self._sender.acknowledged(self._number)
            return
        await self._wait_with_timeout(timeout_s, self._sender.acknowledged, "not acknowledged")

    async def handled(self, timeout_s: float | None = None) -> None:
        """Wait until the receiving agent's handler has returned or, without a handler, until the message was read.

        A durable message that is read counts as handled when its reader asks for the next message.

        Raises:
            MessageFailed: The message will never be handled. ``cause`` says why.
            PeerLost: The receiving node was lost, so the outcome is unknown.
            RequestTimeout: ``timeout_s`` has passed. The message may still be handled.
            UsageError: The message was published, and is not durable.
        """
        try:
            await self._wait_with_timeout(timeout_s, self._sender.handled, "not handled")
        except MessageFailed as failed:
            msgspec.structs.force_setattr(self, "_outcome", failed.cause)
            raise
        msgspec.structs.force_setattr(self, "_outcome", HANDLED)

    async def _wait_with_timeout(
        self, timeout_s: float | None, wait: Callable[[int], Awaitable[None]], failed_state: str
    ) -> None:
        if timeout_s is not None and (not is_number(timeout_s) or not 0 <= timeout_s < inf):
            raise UsageError(
                f"timeout_s={timeout_s!r:.60} must be a non-negative number of seconds, or None for no timeout"
            )
        try:
            async with asyncio.timeout(timeout_s):
                await wait(self._number)
        except TimeoutError:
            raise RequestTimeout(f"message {self.message_id} was {failed_state} within {timeout_s:g} s") from None

    def __repr__(self) -> str:
        return f"Receipt({self.message_id!r}, is_delivered={self.is_delivered})"


class OutcomeListener(Protocol):
    """Receives the outcomes of many messages, without a task or a future for each (see ``DeliveryStatus.ask``)."""

    def on_outcomes(self, outbox: Outbox, numbers: range, outcome: str, detail: str) -> None:
        """Receive the outcome of these messages. Another listener may have asked for them."""

    def failed(self, outbox: Outbox, error: NetworkError) -> None:
        """Handle the end of the session."""

    def unanswered(self, outbox: Outbox) -> Iterable[int]:
        """The numbers of the messages whose outcome is still wanted."""


class DeliveryStatus:
    """The sender's side: asks whether messages have been handled, and passes the answers to receipts and listeners.

    A link's acknowledgement only says that a message has arrived. A sender that wants to know more sends
    ``AskOutcome``. The receiver answers with an ``OutcomeReport``, at once or when the handler has returned. So only
    messages whose outcome is awaited cost anything.
    """

    def __init__(self, runtime: NodeRuntime, local_reporter: OutcomeReporter) -> None:
        self._runtime = runtime
        self._local_reporter = local_reporter
        self._thread = LoopThread(runtime.loop)
        # For each outbox, this maps a record number to the futures of the receipts that await the record's outcome.
        self.waiting: dict[Outbox, dict[int, list[asyncio.Future[None]]]] = {}
        self.listeners: list[OutcomeListener] = []

    async def handled(self, outbox: Outbox, number: int) -> None:
        """Wait until a message sent over ``outbox`` has been handled. Raises ``MessageFailed``, ``PeerLost``."""
        if number not in outbox.moved:
            await self._reported_outcome(outbox, number)
        if number in outbox.moved:
            await outbox.moved[number].handled(number)

    async def _reported_outcome(self, outbox: Outbox, number: int) -> None:
        """Wait until the receiver reports the message as handled, or until it moves to another agent."""
        check_refused(outbox, number)
        loss = self._runtime.losses.log.find(outbox.receipt_prefix, number)
        if loss is not None and loss.cause != LossCause.PEER_LOST:
            raise failure_of(outbox, number, loss.cause, loss.detail)
        if number < outbox.moves_forgotten_below:
            raise failure_of(outbox, number, FORGOTTEN, "this node no longer knows which agent has got the message")
        outbox.check_open()
        self._thread.check()
        future: asyncio.Future[None] = self._runtime.loop.create_future()
        asked = self.waiting.setdefault(outbox, {})
        futures = asked.setdefault(number, [])
        futures.append(future)
        if len(futures) == 1:
            outbox.request_outcome(number)
        try:
            await future
        finally:
            futures.remove(future)
            # Remove the empty list, unless it has been replaced by the list of receipts that asked later.
            if not futures and asked.get(number) is futures:
                del asked[number]

    def ask(self, outbox: Outbox, numbers: Iterable[int]) -> None:
        """Request the outcomes of these messages, with one request per range. The ``listeners`` get the answers."""
        if outbox.origin.node_id == self._runtime.node_id:
            # Answer after the local delivery, which is already scheduled.
            for number_range in _ranges(numbers):
                self._runtime.loop.call_soon(self._local_reporter.answer_range, outbox, number_range)
        else:
            for number_range in _ranges(numbers):
                outbox.send_control(AskOutcome(number_range.start, len(number_range)))

    def receive_outcome(self, outbox: Outbox, control: OutcomeReport) -> None:
        """Resolve the receipts that wait for the messages whose outcome the receiver has reported."""
        # A count of 0 means a single message.
        numbers = range(control.number, control.number + (control.count or 1))
        for listener in self.listeners:
            listener.on_outcomes(outbox, numbers, control.outcome, control.detail)
        asked = self.waiting.get(outbox, {})
        if not asked:
            return
        for number in numbers:
            for future in asked.pop(number, ()):
                if future.done():
                    continue
                if control.outcome == HANDLED:
                    future.set_result(None)
                else:
                    future.set_exception(failure_of(outbox, number, control.outcome, control.detail))

    def follow(self, outbox: Outbox, numbers: range, progress: DeliveryProgress) -> None:
        """Let the receipts of messages that move to another agent get their answers from ``progress``."""
        outbox.moved.update(dict.fromkeys(numbers, progress))
        asked = self.waiting.get(outbox, {})
        for number in numbers:
            for future in asked.pop(number, ()):
                if not future.done():
                    future.set_result(None)

    def refused(self, outbox: Outbox, control: RefusalReport) -> None:
        """Record messages that the receiver has refused."""
        end = min(control.number + control.count, outbox.next_record)
        for number in range(control.number, end):
            outbox.refused[number] = (control.outcome, control.detail)
            self.receive_outcome(outbox, OutcomeReport(number, control.outcome, control.detail))
        while len(outbox.refused) > MAX_REFUSED:
            del outbox.refused[next(iter(outbox.refused))]

    def ask_again(self, outbox: Outbox) -> None:
        """Repeat the open questions, which the peer has forgotten."""
        for number in self.waiting.get(outbox, ()):
            outbox.request_outcome(number)
        for listener in self.listeners:
            if numbers := list(listener.unanswered(outbox)):
                self.ask(outbox, numbers)

    def fail(self, outbox: Outbox, error: NetworkError) -> None:
        """Fail the receipts that wait, because the session is over."""
        for listener in self.listeners:
            listener.failed(outbox, error)
        for futures in self.waiting.pop(outbox, {}).values():
            fail_all(futures, error)


class OutcomeReporter:
    """The receiver's side: finds the outcomes of messages that have arrived, and reports them to senders that ask.

    For example, a peer asks about messages 1 to 5, of which 4 is in a running handler and 5 in a mailbox. One report
    for 1 to 3 is sent at once. The other two are added to ``losses.watched``, which calls back when each has ended.
    """

    def __init__(self, runtime: NodeRuntime, mailboxes: Mailboxes, access_check: MessageAccessCheck) -> None:
        self._runtime = runtime
        self._access_check = access_check
        self._mailboxes = mailboxes
        # These messages were handled in this tick of the loop, and are reported together as ranges.
        self._unreported: dict[Outbox, list[int]] = {}

    def asked(self, outbox: Outbox, control: AskOutcome) -> None:
        """Answer a peer that requests the outcome of a message that it has sent here."""
        number = control.number
        if control.count:
            self.answer_range(outbox, range(number, number + control.count))
            return

        def on_outcome(outcome: str, detail: str) -> None:
            if outbox.closed is None:
                outbox.append_control(OutcomeReport(number, outcome, detail))

        self.watch(outbox.origin, number, on_outcome)

    def answer_range(self, outbox: Outbox, numbers: range) -> None:
        """Report at once which of these messages were handled, and the outcomes of the others when they are known."""
        origin = outbox.origin
        losses = self._runtime.losses
        if self._access_check.is_empty and losses.log.is_clear_from(origin.id_prefix, numbers.start):
            # None of the messages is lost or awaits authorization. So each one has been handled, unless it is still
            # queued or in a running handler.
            unfinished = self._mailboxes.handlers.open_among(origin, numbers)
            _report_handled(outbox, [number for number in numbers if number not in unfinished])
            for number in sorted(unfinished):
                # One answer is enough, however often a peer asks.
                if (origin, number) not in losses.watched:
                    losses.watched.add(origin, number, partial(self._report_one, outbox, number))
        else:
            for number in numbers:
                if (origin, number) not in losses.watched:
                    self.watch(origin, number, partial(self._report_one, outbox, number))

    def _report_one(self, outbox: Outbox, number: int, outcome: str, detail: str) -> None:
        """Report a failure at once. Handled messages are collected, and reported together in the next tick."""
        if outcome != HANDLED:
            if outbox.closed is None:
                outbox.send_control(OutcomeReport(number, outcome, detail, count=1))
        elif (unreported := self._unreported.get(outbox)) is not None:
            unreported.append(number)
        else:
            self._unreported[outbox] = [number]
            self._runtime.loop.call_soon(lambda: _report_handled(outbox, sorted(self._unreported.pop(outbox))))

    def watch(self, origin: Origin, number: int, on_outcome: OnOutcome) -> None:
        """Call ``on_outcome`` with the outcome of a message, now or once it has been handled or lost."""
        loss_log = self._runtime.losses.log
        loss = loss_log.find(origin.id_prefix, number)
        if loss is not None:
            on_outcome(loss.cause, loss.detail)
        elif self._access_check.holds(origin, number, lambda: self.watch(origin, number, on_outcome)):
            # The message awaits authorization. The access check calls this method again once it has decided.
            return
        elif self.location_of(origin, number):
            # The message is in a mailbox, or in a running handler.
            self._runtime.losses.watched.add(origin, number, on_outcome)
        elif loss_log.may_have_forgotten(origin.id_prefix, number):
            on_outcome(
                FORGOTTEN,
                "the outcome of the message is unknown: the receiver's node no longer has a record of whether it was "
                "handled or lost",
            )
        else:
            on_outcome(HANDLED, "")

    def location_of(self, origin: Origin, number: int) -> str:
        """Where a message waits or is being handled, in words; empty for one that was handled or lost."""
        if self._access_check.holds(origin, number):
            return ON_HOLD
        return self._mailboxes.location_of(origin, number)

    def search(self, message_id: str) -> str:
        """Like ``location_of``, for a message's id. This looks at every message that waits."""
        return ON_HOLD if self._access_check.holds_id(message_id) else self._mailboxes.search(message_id)


def _report_handled(outbox: Outbox, numbers: Iterable[int]) -> None:
    if outbox.closed is None:
        for number_range in _ranges(numbers):
            outbox.send_control(OutcomeReport(number_range.start, HANDLED, "", len(number_range)))


def _ranges(numbers: Iterable[int]) -> Iterator[range]:
    """Combine consecutive numbers into ranges of at most ``MAX_ASKED``: 1, 2, 5 gives range(1, 3) and range(5, 6)."""
    start = stop = 0
    for number in numbers:
        if number != stop or stop - start == MAX_ASKED:
            if stop > start:
                yield range(start, stop)
            start = number
        stop = number + 1
    if stop > start:
        yield range(start, stop)


def failure_of(outbox: Outbox, number: int, outcome: str, detail: str) -> MessageFailed:
    """The error that a receipt raises."""
    return message_failure(f"{outbox.receipt_prefix}{number:x}", outcome, detail)


def message_failure(message_id: str, cause: str, detail: str) -> MessageFailed:
    """The error for a message that was not handled, and never will be."""
    if cause == LossCause.REFUSED:
        return MessageRefused(message_id, cause, detail)
    return MessageFailed(message_id, cause, detail)


def check_refused(outbox: Outbox, number: int) -> None:
    """Raise ``MessageFailed`` if the receiver has refused the message."""
    if number in outbox.refused:
        raise failure_of(outbox, number, *outbox.refused[number])


class EndedSessions:
    """The last numbers of sessions that are over, by the prefix of their message ids."""

    def __init__(self) -> None:
        # All records below these numbers were acknowledged.
        self._sent: BoundedTable[str, int] = BoundedTable(MAX_SESSIONS)
        # All records below these numbers have arrived. The origin lives as long as one of its messages is queued or
        # being handled.
        self._received: BoundedTable[str, tuple[int, ref[Origin]]] = BoundedTable(MAX_SESSIONS)

    def sending_ended(self, prefix: str, acknowledged_below: int) -> None:
        """Record how far a session from this node has come."""
        self._sent.put(prefix, acknowledged_below)

    def receiving_ended(self, origin: Origin, received_below: int) -> None:
        """Record how far a session to this node has come."""
        self._received.put(origin.id_prefix, (received_below, ref(origin)))

    def sent_below(self, prefix: str) -> int:
        """The number below which all messages of the session were acknowledged; 0 if the session is not known."""
        return self._sent.get(prefix, 0)

    def received(self, prefix: str) -> tuple[int, Origin | None]:
        """Return the number below which all messages of the session have arrived, and the session's ``Origin``.

        The origin is None once nothing refers to it any more. For an unknown session, the result is ``(0, None)``.
        """
        below, origin = self._received.get(prefix, (0, None))
        return below, origin() if origin is not None else None
