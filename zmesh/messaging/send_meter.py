"""``SendMeter``: counts what each agent of this node sends, while somebody watches."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable
from typing import Final, Protocol

from zmesh.messaging.protocol.frames import Kind, RecordGroup, split_interleaved

# Counting stops after this long without a reading. A dashboard of 1,000 nodes reads each of them every 32 s.
UNREAD_S: Final = 120.0
# Answers are left out, and so are the copies of a published message for queue groups.
COUNTED_KINDS: Final = frozenset((Kind.MESSAGE, Kind.REQUEST, Kind.STREAM))


class Publication(Protocol):
    """Messages that one agent has published."""

    from_agent: int
    payloads: list[bytes]


class SendMeter:
    """Counts the messages, requests and publications of each agent.

    Counting takes a few calls per frame, so it starts with the first reading, and stops when the readings do. Senders
    must check ``is_on`` before they call a ``count`` method.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.is_on = False
        self._clock = clock
        self._read_at = 0.0
        self._counts: Counter[int] = Counter()

    def read(self, agent_ids: Container[int]) -> Counter[int]:
        """Return the counts of these agents, forget all others, and keep counting."""
        self.is_on = True
        self._read_at = self._clock()
        self._counts = Counter({agent: count for agent, count in self._counts.items() if agent in agent_ids})
        return self._counts.copy()

    def count_records(self, record_groups: Iterable[RecordGroup]) -> None:
        for record_group in record_groups:
            if record_group.kind is Kind.INTERLEAVED:
                self.count_records(part for part, _ in split_interleaved(record_group))
            elif record_group.kind in COUNTED_KINDS:
                # A large payload is not in the list.
                self._counts[record_group.from_agent] += len(record_group.payloads) or 1
        self._stop_if_unread()

    def count_published(self, publications: Iterable[Publication]) -> None:
        for publication in publications:
            self._counts[publication.from_agent] += len(publication.payloads)
        self._stop_if_unread()

    def count_durable(self, senders: Iterable[int]) -> None:
        """``senders`` has one entry per message."""
        self._counts.update(senders)
        self._stop_if_unread()

    def _stop_if_unread(self) -> None:
        if self._clock() - self._read_at > UNREAD_S:
            self.is_on = False
            self._counts.clear()
