"""``WaitingBatches``: finds a message that waits in some mailbox, however many mailboxes and messages there are."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, Generic, Protocol, TypeVar

from zmesh.messaging.outbox import Origin


class Numbered(Protocol):
    """Messages of one session, of which those with the last ``left`` numbers below ``end`` still wait."""

    origin: Origin | None
    first: int
    end: int
    left: int


B = TypeVar("B", bound=Numbered)
FIRST: Final = attrgetter("first")


class WaitingBatches(Generic[B]):
    """The batches in all backlogs of a node, by their session and in the order of their numbers."""

    def __init__(self) -> None:
        self._by_origin: dict[Origin, list[B]] = {}

    def add(self, batch: B) -> None:
        if batch.origin is not None:
            insort(self._by_origin.setdefault(batch.origin, []), batch, key=FIRST)

    def remove(self, batch: B) -> None:
        if batch.origin is None:
            return
        batches = self._by_origin[batch.origin]
        at = bisect_left(batches, batch.first, key=FIRST)
        while batches[at] is not batch:  # a published message waits for several agents
            at += 1
        del batches[at]
        if not batches:
            del self._by_origin[batch.origin]

    def among(self, origin: Origin, numbers: range) -> Iterator[tuple[B, range]]:
        """The batches in which some of these messages wait, each with the numbers of those."""
        batches = self._by_origin.get(origin, ())
        for at in range(max(0, bisect_right(batches, numbers.start, key=FIRST) - 1), len(batches)):
            batch = batches[at]
            if batch.first >= numbers.stop:
                return
            if waiting := range(max(numbers.start, batch.end - batch.left), min(numbers.stop, batch.end)):
                yield batch, waiting
