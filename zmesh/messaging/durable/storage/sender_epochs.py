"""Which process of a sender has numbered which durable messages of a sequence.

A sender whose disk was rolled back unknowingly reuses numbers that its receivers have seen. So each of its processes
draws a random **producer id**, as in Kafka. A message is a duplicate only if the receiver has had its number from the
same producer. The journal's rows call a producer id an epoch.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

# Journals before version 4 record no producers, so their messages have this producer id.
UNKNOWN: Final = 0
# Numbers from before the oldest remembered producer have this producer id.
FORGOTTEN: Final = -1
# This many producers are remembered after the sender has deleted their messages, in case its disk is rolled back.
SPARE_PRODUCERS: Final = 32
# These two functions read the fields of an entry of ``ProducerHistory.starts``.
_PRODUCER_ID: Final = itemgetter(0)
_STARTS_AFTER: Final = itemgetter(1)


class ProducerHistory:
    """The producers of one sequence. ``starts`` lists (producer id, number before its first message), in order.

    For example, ``[(7, 0), (9, 40)]`` means that producer 7 numbered the messages 1 to 40, and producer 9 all later
    ones.
    """

    __slots__ = ("starts",)

    def __init__(self, starts: Iterable[tuple[int, int]] = ()) -> None:
        self.starts = list(starts)

    def record(self, producer_id: int, after: int, oldest: int) -> bool:
        """Record that the numbers after ``after`` belong to this producer. Returns whether that changes the history.

        ``oldest`` is the lowest number that the sender still has, and may send again.
        """
        starts = self.starts
        if starts:
            latest, latest_after = starts[-1]
            if latest == producer_id and latest_after <= after:
                return False
        elif producer_id == UNKNOWN:
            return False
        elif after:
            # The sequence has earlier messages, for which no producer was recorded.
            starts.append((UNKNOWN, 0))

        # Drop the entries that begin at or after this point. Their messages could not be stored.
        del starts[bisect_left(starts, after, key=_STARTS_AFTER) :]
        if not starts or _PRODUCER_ID(starts[-1]) != producer_id:
            starts.append((producer_id, after))
        # Keep the producer of the message ``oldest``, all later producers, and ``SPARE_PRODUCERS`` earlier ones.
        index_of_oldest = bisect_left(starts, oldest, key=_STARTS_AFTER) - 1
        del starts[: max(0, index_of_oldest - SPARE_PRODUCERS)]
        return True

    def at(self, number: int) -> int:
        """The producer id of a number that is not beyond the sequence's last one."""
        if not self.starts:
            return UNKNOWN
        index = bisect_left(self.starts, number, key=_STARTS_AFTER)
        if not index:
            return FORGOTTEN
        producer_id, _ = self.starts[index - 1]
        return producer_id

    def known_at(self, number: int) -> int:
        """Like ``at``, but returns ``UNKNOWN`` for a forgotten producer."""
        producer_id = self.at(number)
        return UNKNOWN if producer_id == FORGOTTEN else producer_id

    def has_other_producers(self, producer_id: int, first: int, last: int) -> bool:
        """Whether the sequence has messages of another producer under these numbers."""
        if producer_id == UNKNOWN:
            return False
        # Each producer's numbers are consecutive, so only the two ends of the range are checked.
        other_producers = {self.at(first), self.at(last)} - {producer_id, UNKNOWN}
        return bool(other_producers)

    def ranges(self, last: int) -> Iterator[tuple[int, int, int]]:
        """Each producer id with its first and last number, in a sequence that ends at ``last``."""
        starts = self.starts or [(UNKNOWN, 0)]
        ends = [*map(_STARTS_AFTER, starts[1:]), last]
        for (producer_id, after), end in zip(starts, ends, strict=True):
            if after < min(end, last):
                yield producer_id, after + 1, min(end, last)
