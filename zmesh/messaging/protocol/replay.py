"""Retained messages, and their replay to an agent that joins a topic late (docs/spec/05-broadcast.md).

A publisher numbers the messages of each topic, and keeps the newest ones of each key in a ``RetainedStore``. For a late
agent, ``ReplayMachine`` fetches them in pages, before the agent gets the *live* messages that ``topics.py`` delivers.

Neither class does any I/O, which is left to their caller, the *driver*. In names, a *record* is a message.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.messaging.protocol.frames import RetainedMessage

# -- retained messages: the last ones of each key, for agents that join late -------------------------------------------

# A page of this size is well below the limit of a frame, and takes each event loop about a millisecond.
PAGE_BYTES: Final = 256 * 1024


class ReplayPage(Struct, frozen=True):
    """All retained messages with numbers from ``first`` to below ``until``, in order."""

    first: int
    until: int
    records: list[RetainedMessage]


class RetainedStore:
    """Keeps the newest messages of each key. ``last`` is how many. Messages without a key share the key "".

    Beyond ``limit_bytes`` or ``max_keys``, the oldest messages of all are evicted.
    """

    __slots__ = ("_by_key", "_limit_bytes", "_max_keys", "_records", "evicted", "last", "size")

    def __init__(self, last: int, limit_bytes: int, max_keys: int) -> None:
        self.last = last
        self._limit_bytes = limit_bytes
        self._max_keys = max_keys
        # The records are in the order of their numbers, which are the keys.
        self._records: OrderedDict[int, RetainedMessage] = OrderedDict()
        self._by_key: dict[str, deque[int]] = {}
        self.size = 0  # The records take about this many bytes.
        self.evicted = 0  # This many records were removed because of the limit on bytes or keys.

    def __len__(self) -> int:
        return len(self._records)

    def add(self, record: RetainedMessage) -> None:
        """Add a record, whose number is the highest so far. If its key has too many, the key's oldest is removed."""
        numbers = self._by_key.setdefault(record.key, deque())
        if len(numbers) >= self.last:
            self.size -= self._records.pop(numbers.popleft()).size
        numbers.append(record.number)
        self._records[record.number] = record
        self.size += record.size
        while self.size > self._limit_bytes or len(self._by_key) > self._max_keys:
            self._evict_oldest()

    def last_of(self, key: str) -> RetainedMessage | None:
        if key not in self._by_key:
            return None
        newest = self._by_key[key][-1]
        return self._records[newest]

    def discard(self, key: str, until: int) -> None:
        """Remove a key's records up to and including number ``until``."""
        while key in self._by_key and self._by_key[key][0] <= until:
            self.size -= self._records.pop(self._by_key[key].popleft()).size
            if not self._by_key[key]:
                del self._by_key[key]

    def last_records(self, count: int) -> list[RetainedMessage]:
        return list(self._records.values())[-count:]

    def page_of_last(self, count: int, end: int) -> ReplayPage:
        """The first page of the last ``count`` records; ``end`` is the number that the next record will have."""
        newest = list(self._records)[-count:]
        return self.page_from(newest[0] if newest else end, end)

    def page_from(self, first: int, end: int) -> ReplayPage:
        """A page of the records from number ``first`` on. If they do not all fit, it stops before ``end``."""
        numbers = list(self._records)
        records: list[RetainedMessage] = []
        size = 0
        for number in numbers[bisect_left(numbers, first) :]:
            record = self._records[number]
            if records and size + record.size > PAGE_BYTES:
                return ReplayPage(first, number, records)
            records.append(record)
            size += record.size
        return ReplayPage(first, end, records)

    def _evict_oldest(self) -> None:
        _, record = self._records.popitem(last=False)
        self.size -= record.size
        self.evicted += 1
        numbers = self._by_key[record.key]
        # The oldest record of all is also the oldest of its key.
        numbers.popleft()
        if not numbers:
            del self._by_key[record.key]


# -- replay: an agent that joins late fetches retained messages before it gets live ones -------------------------------

# A request without an answer is repeated with this backoff.
ASK_AGAIN: Final = Backoff(0.5, 2.0)
# If a page has not arrived after this time, the replay fails, and the live messages are delivered.
GIVE_UP_S: Final = 10.0
# The next page is requested only once the handler has at most this much left, so a slow handler slows the replay down.
_PREFETCH_AT_BYTES: Final = PAGE_BYTES // 2


class ReplayRequest(Struct, frozen=True):
    """Ask the publisher for the last ``last`` retained messages, or, if that is 0, for those from ``first`` on."""

    last: int
    first: int


class ReplayMachine:
    """Fetches the retained messages of one topic of one publisher, for one agent.

    For example, the agent wants the last 50 messages, and its live messages begin at 100 (``live_from``). The driver
    holds those back until ``is_done``.

    1. ``handle_timeout`` returns a request for the last 50, and repeats it until a page arrives.
    2. The page has 52 to 79, which ``receive`` returns. The next request asks for those from 80 on (``next_first``).
    3. That page has 80 to 101, so the replay is done. ``receive`` leaves out 100 and 101, which also arrive live.

    A message that is published after the agent has joined, but before the publisher answers, may replace a retained
    one. It arrives live, but is now the retained value too. So the driver may mark live messages below
    ``retained_until`` as retained.
    """

    def __init__(self, last: int) -> None:
        """Prepare to fetch the ``last`` newest messages. ``last`` is at least 1."""
        self._wanted_count = last
        # The next page begins at this number, which is unknown until the first page has arrived.
        self.next_first: int | None = None
        self._ask_at: float | None = None
        self.give_up_at: float | None = None  # This deadline is set when a page is first requested.
        self._wait_s = ASK_AGAIN.first_s
        self.live_from: int | None = None
        # All messages below this number were published before the publisher's first answer.
        self.retained_until = 0
        # The handler has yet to finish this many bytes of retained messages. The driver adds what it delivers.
        self.held_bytes = 0
        self.is_done = False
        # If true, messages are missing because the publisher has not answered.
        self.has_failed = False

    def begin(self, now: float, live_from: int) -> None:
        """Start fetching. Live messages begin at ``live_from``; if that is 1, no earlier message exists."""
        self.live_from = live_from
        if live_from <= 1:
            self.is_done = True
            return
        self._want_next_page(now)

    def receive(self, now: float, last: int, page: ReplayPage) -> Sequence[RetainedMessage]:
        """Process a page, and return the records for the agent. ``last`` is that of the request that it answers."""
        # The first page is requested by a count, ``last``. Later ones are requested by number, with a ``last`` of 0.
        is_first_page = self.next_first is None and last != 0 and last == self._wanted_count
        is_next_page = last == 0 and page.first == self.next_first
        is_expected = (is_first_page or is_next_page) and page.first <= page.until
        if self.is_done or self.live_from is None or not is_expected:
            return ()
        if is_first_page and page.records:
            self.retained_until = page.until
        self.next_first = page.until
        if page.until >= self.live_from:
            self.is_done = True
            self._ask_at = None
        else:
            self._want_next_page(now)
        return [record for record in page.records if record.number < self.live_from]

    def released(self, size: int) -> None:
        """Record that the handler has finished with ``size`` bytes."""
        self.held_bytes -= size

    def handle_timeout(self, now: float) -> ReplayRequest | None:
        """Request the next page when half of the last one is handled, and again while it does not arrive."""
        if self.is_done or self._ask_at is None or now < self._ask_at:
            return None
        if self.held_bytes > _PREFETCH_AT_BYTES:
            return None
        if self.give_up_at is None:
            self.give_up_at = now + GIVE_UP_S
        if now >= self.give_up_at:
            self.is_done = self.has_failed = True
            return None
        self._ask_at = now + self._wait_s
        self._wait_s = ASK_AGAIN.longer(self._wait_s)
        if self.next_first is None:
            return ReplayRequest(last=self._wanted_count, first=0)
        return ReplayRequest(last=0, first=self.next_first)

    def next_deadline(self) -> float | None:
        return None if self.held_bytes > _PREFETCH_AT_BYTES else self._ask_at

    def _want_next_page(self, now: float) -> None:
        self._ask_at = now
        self._wait_s = ASK_AGAIN.first_s
        self.give_up_at = None
