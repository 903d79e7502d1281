"""The stored form of *wakeups*: the timers of a job's code that have expired, and its threads that have returned."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final, NamedTuple

import msgspec

# A history entry keeps the order of this many ``WakeupGroup`` objects, and only counts the earlier wakeups. Otherwise,
# a job that polls with ``asyncio.sleep`` could fill its history.
MAX_ORDERED_GROUPS: Final = 32
# One ``WakeupGroup`` lists at most this many sources, which bounds the size of a history entry.
MAX_SOURCES: Final = 256


class WakeupSource(NamedTuple):
    """The point in a job's code that set a timer or started a thread. All iterations of a polling loop share it."""

    # This is the ``ScopeTask.path`` of the waiting task, an id that is the same in every attempt.
    task: bytes
    # The task had started this many operations at that point.
    operations: int
    # This is the kind of wait, such as "sleep" or "timeout".
    function: str


# If a log already counts ``MAX_SOURCES`` different sources, further wakeups are counted under this catch-all source.
ANY_SOURCE: Final = WakeupSource(b"", 0, "")


class WakeupGroup(msgspec.Struct, array_like=True):
    """A recorded batch of expired timers and finished threads, in one of two forms.

    ``together`` lists wakeups that the job's code received at the same time. ``counts`` summarizes a longer series, and
    says only how often each source fired.
    """

    time_us: int
    # Each pair has the source of a wakeup and its delay in microseconds.
    together: list[tuple[WakeupSource, int]] = []
    counts: dict[WakeupSource, int] = {}


decode_wakeups: Final = msgspec.msgpack.Decoder(list[WakeupGroup]).decode


class WakeupLog:
    """Collects the timers that expired and the threads that finished since the last history entry.

    To bound its size, the log keeps only the latest ``MAX_ORDERED_GROUPS`` groups in order, and counts the older ones.
    """

    def __init__(self) -> None:
        self._groups: deque[WakeupGroup] = deque()
        self._counts: Counter[WakeupSource] = Counter()
        self._counted_until_us = 0

    def add(self, group: WakeupGroup) -> None:
        self._groups.append(group)
        if len(self._groups) > MAX_ORDERED_GROUPS:
            oldest = self._groups.popleft()
            self._counted_until_us = oldest.time_us
            for source, _ in oldest.together:
                has_room = source in self._counts or len(self._counts) < MAX_SOURCES
                self._counts[source if has_room else ANY_SOURCE] += 1

    def encode(self) -> bytes:
        counted = [WakeupGroup(self._counted_until_us, counts=dict(self._counts))] if self._counts else []
        return msgspec.msgpack.encode([*counted, *self._groups])
