"""Which process of a sender has numbered which durable messages of a stream.

A sender whose disk was set back gives numbers again that its receivers have seen. It cannot know that. So each of its
processes draws a random **epoch**, and a message is a duplicate only if its number and its epoch are both known.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

UNKNOWN: Final = 0  # the epoch of messages that an earlier version has numbered, or stored
FORGOTTEN: Final = -1  # the epoch of numbers that are older than all that is remembered
SPARE_EPOCHS: Final = 32  # remembered beyond those that the sender has messages of, in case its disk is set back
_AFTER: Final = itemgetter(1)


class ProducerHistory:
    """The epochs of one stream. ``begun`` has each with the number after which it begins, in ascending order."""

    __slots__ = ("begun",)

    def __init__(self, begun: Iterable[tuple[int, int]] = ()) -> None:
        self.begun = list(begun)

    def note(self, epoch: int, after: int, oldest: int) -> bool:
        """Note that the numbers after ``after`` belong to this epoch. Returns whether that is news.

        ``oldest`` is the lowest number that the sender still has, and may post again.
        """
        begun = self.begun
        if (begun[-1][0] == epoch and begun[-1][1] <= after) if begun else epoch == UNKNOWN:
            return False
        if not begun and after:
            begun.append((UNKNOWN, 0))
        del begun[bisect_left(begun, after, key=_AFTER) :]  # their messages could not be stored
        if not begun or begun[-1][0] != epoch:
            begun.append((epoch, after))
        del begun[: max(0, bisect_left(begun, oldest, key=_AFTER) - 1 - SPARE_EPOCHS)]
        return True

    def at(self, number: int) -> int:
        """The epoch of a number that is not beyond the stream's last one."""
        if not self.begun:
            return UNKNOWN
        index = bisect_left(self.begun, number, key=_AFTER)
        return self.begun[index - 1][0] if index else FORGOTTEN

    def has_others(self, epoch: int, first: int, last: int) -> bool:
        """Whether the stream has messages of another epoch under these numbers."""
        return epoch != UNKNOWN and not {self.at(first), self.at(last)} <= {epoch, UNKNOWN}

    def spans(self, last: int) -> Iterator[tuple[int, int, int]]:
        """Each epoch with its first and last number, in a stream that ends at ``last``."""
        begun = self.begun or [(UNKNOWN, 0)]
        for (epoch, after), end in zip(begun, [*map(_AFTER, begun[1:]), last], strict=True):
            if after < min(end, last):
                yield epoch, after + 1, min(end, last)
