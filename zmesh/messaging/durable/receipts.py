"""How far the durable messages of this process have come, for their receipts."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final
from weakref import ref

from zmesh.errors import MessageFailed, NetworkError
from zmesh.messaging.links.receipts import Receipt, message_failure
from zmesh.messaging.protocol.durable import SentSpan

SPARE: Final = 512  # runs without receipts, or agents without messages, that may collect before they are removed
HANDLED: Final = "handled"
SENT, KEPT, ENDED = range(3)  # the stages that a receipt can wait for


class SpanProgress:
    """How far the messages of one run have come, for their receipts.

    They are sent together and kept together, and end one after the other.
    """

    __slots__ = ("__weakref__", "_outcomes", "_receipts", "_waiting", "is_kept", "numbers", "receipt_prefix", "run")

    def __init__(self, receipts: DurableReceipts, run: SentSpan, receipt_prefix: str) -> None:
        self.receipt_prefix = receipt_prefix
        self.run = run  # where its messages were stored last
        self.numbers = range(run.first, run.last + 1)  # that its receipts know
        self.is_kept = False  # by the receiving node
        self._receipts = receipts
        self._outcomes: dict[int, NetworkError | str] = {}  # "handled", or why a message was not
        self._waiting: list[dict[asyncio.Future[None], int]] = [{}, {}, {}]  # by stage: futures, and their numbers

    def give_receipts(self, futures: list[asyncio.Future[Receipt]]) -> None:
        """Wake the senders of the messages."""
        for number, future in zip(self.numbers, futures, strict=False):  # jobs that are taken over have one for all
            if not future.done():  # else the sender was cancelled, and nobody asks for the receipt
                future.set_result(Receipt(self, number))

    def is_sent(self, _number: int) -> bool:
        """Whether the message has left in a Post."""
        return self.is_kept or self._receipts.is_out(self.run.to_agent, self.run.priority, self.run.first)

    def sent(self, number: int) -> asyncio.Future[None]:
        """Wait until the message has left in a Post. Raises ``MessageFailed``."""
        is_sent = self.is_sent(number)
        if not is_sent:
            self._receipts.leaving[self.run] = self
        return self._wait(SENT, number, is_sent)

    def is_acknowledged(self, _number: int) -> bool:
        """Whether the receiving node has the message on its disk."""
        return self.is_kept

    def acknowledged(self, number: int) -> asyncio.Future[None]:
        """Wait until the receiving node has the message on its disk. Raises ``MessageFailed``."""
        return self._wait(KEPT, number, self.is_kept)

    def handled(self, number: int) -> asyncio.Future[None]:
        """Wait until a handler has returned. Raises ``MessageFailed``."""
        return self._wait(ENDED, number, False)

    def cause_of(self, number: int) -> str:
        """The cause if the message will not be handled, else ""."""
        outcome = self._outcomes.get(number)
        return outcome.cause if isinstance(outcome, MessageFailed) else ""

    def _wait(self, stage: int, number: int, is_over: bool) -> asyncio.Future[None]:
        future: asyncio.Future[None] = self._receipts.loop.create_future()
        if is_over:
            future.set_result(None)
        elif number in self._outcomes:
            _settle(future, self._outcomes[number])
        else:
            self._waiting[stage][future] = number
        return future

    def reached(self, stage: int) -> None:
        """Wake all that wait for this stage, or for an earlier one."""
        self.is_kept |= stage == KEPT
        for its_stage in range(stage + 1):
            waiting = self._waiting[its_stage]
            self._waiting[its_stage] = {}
            for future in waiting:
                if not future.done():
                    future.set_result(None)

    def ended(self, first: int, last: int, cause: str, error: str) -> None:
        """Record that messages were handled, or never will be."""
        if cause == HANDLED:
            self._outcomes |= dict.fromkeys(range(first, last + 1), HANDLED)
            self.reached(KEPT)
        else:
            for number in range(first, last + 1):
                self._outcomes[number] = message_failure(f"{self.receipt_prefix}{number:x}", cause, error)
        self._tell_outcomes()

    def stop(self, error: NetworkError) -> None:
        """End the receipts, because the node leaves and gets no more answers."""
        for number in self.numbers:
            self._outcomes.setdefault(number, error)
        self._tell_outcomes()

    def _tell_outcomes(self) -> None:
        for stage, waiting in enumerate(self._waiting):
            if waiting:
                self._waiting[stage] = {future: at for future, at in waiting.items() if at not in self._outcomes}
                for future, number in waiting.items():
                    if number in self._outcomes:
                        _settle(future, self._outcomes[number])


def _settle(future: asyncio.Future[None], outcome: NetworkError | str) -> None:
    if future.done():
        return
    if isinstance(outcome, NetworkError):
        future.set_exception(type(outcome)(*outcome.args))
    else:
        future.set_result(None)


class Followed:
    """Messages of a run under the numbers that they have now. A run has several if parts of it were moved."""

    __slots__ = ("first", "last", "moved_by", "progress")

    def __init__(self, run: SentSpan, moved_by: int, progress: SpanProgress) -> None:
        self.first = run.first
        self.last = run.last
        self.moved_by = moved_by  # the difference between these numbers and those that the receipts know
        self.progress = ref(progress)


_FIRST: Final = attrgetter("first")


class DurableReceipts:
    """The runs whose receipts are still in use.

    (A ``WeakValueDictionary`` would add a key and a callback for each.)
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, is_out: Callable[[int, int, int], bool]) -> None:
        """``is_out`` says whether a message (agent, priority, number) that is not kept has left."""
        self.loop = loop
        self.is_out = is_out
        self.leaving: dict[SentSpan, SpanProgress] = {}  # runs that have not left, and whose receipts wait for that
        self._held: dict[tuple[int, int], list[Followed]] = {}  # by stream, in the order of their numbers
        self._count = 0
        self._look_through_at = SPARE

    def add(self, run: SentSpan, receipt_prefix: str) -> SpanProgress:
        """Follow a run that was stored."""
        progress = SpanProgress(self, run, receipt_prefix)
        self._hold(run, 0, progress)
        return progress

    def _hold(self, run: SentSpan, moved_by: int, progress: SpanProgress) -> None:
        self._held.setdefault(run[:2], []).append(Followed(run, moved_by, progress))
        self._count += 1
        if self._count > self._look_through_at:
            there = {key: [each for each in held if each.progress() is not None] for key, held in self._held.items()}
            self._held = {stream: held for stream, held in there.items() if held}
            self._count = sum(map(len, self._held.values()))
            self._look_through_at = 2 * self._count + SPARE

    def _find(self, run: SentSpan) -> Iterator[tuple[Followed, SpanProgress]]:
        """The progress of these messages, as far as their receipts are in use."""
        held = self._held.get(run[:2], [])
        for at in range(max(0, bisect_right(held, run.first, key=_FIRST) - 1), len(held)):
            followed = held[at]
            if followed.first > run.last:
                return
            if followed.last >= run.first and (progress := followed.progress()) is not None:
                yield followed, progress

    def move(self, before: SentSpan, run: SentSpan) -> None:
        """Follow messages that have got other numbers. ``before`` may be a part of a run that was stored."""
        for followed, progress in list(self._find(before)):
            if self.leaving.pop(progress.run, None) is not None:
                self.leaving[run] = progress
            progress.run = run
            self._hold(run, followed.moved_by + run.last - before.last, progress)

    def forget(self, run: SentSpan) -> None:
        """Stop following messages under these numbers, which are the last of their run: they were moved."""
        for followed, _ in self._find(run):
            followed.last = run.first - 1

    def left(self, run: SentSpan) -> None:
        """Report that a run has left in a Post."""
        if (progress := self.leaving.pop(run, None)) is not None:
            progress.reached(SENT)

    def kept(self, run: SentSpan) -> None:
        """Report that the receiving node keeps a run."""
        for _, progress in self._find(run):
            progress.reached(KEPT)

    def ended(self, run: SentSpan, cause: str, error: str) -> None:
        """Report that messages were handled, or never will be. They may be parts of several runs that were stored."""
        for followed, progress in self._find(run):
            first = max(run.first, followed.first)
            last = min(run.last, followed.last)
            progress.ended(first - followed.moved_by, last - followed.moved_by, cause, error)

    def close(self, error: NetworkError) -> None:
        """End all receipts, because the node leaves. The messages stay in the journal."""
        for held in self._held.values():
            for followed in held:
                if (progress := followed.progress()) is not None:
                    progress.stop(error)
        self._held.clear()
        self.leaving.clear()
