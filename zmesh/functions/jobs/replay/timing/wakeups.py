"""Defines how a job's history stores *wakeups*. A wakeup occurs when a job's timer expires or its thread finishes."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final, NamedTuple

import msgspec

# An entry of a job's history stores at most this many ``WakeupGroup`` objects in full. Older wakeups are only counted.
# Without this limit, a job that polls with ``asyncio.sleep`` could fill its history.
MAX_ORDERED_GROUPS: Final = 32
# A ``WakeupGroup`` lists at most this many ``WakeupSource`` objects. This bounds the size of a history entry.
MAX_SOURCES: Final = 256


class WakeupSource(NamedTuple):
    """Identifies where a job set a timer or started a thread. All iterations of a polling loop have the same source."""

    # This is the ``ScopeTask.path`` of the waiting task, an id that is the same in every attempt.
    task: bytes
    # This is the number of recorded operations, such as steps, that the task had started before it began to wait.
    operations: int
    # This is the kind of wait, such as "sleep" or "timeout".
    function: str


# A ``WakeupLog`` counts wakeups under this catch-all source once the log has ``MAX_SOURCES`` different sources.
ANY_SOURCE: Final = WakeupSource(b"", 0, "")


class WakeupGroup(msgspec.Struct, array_like=True):
    """A recorded batch of expired timers and finished threads, in one of two forms.

    ``together`` lists wakeups that the job's code received at the same time. ``counts`` summarizes a longer series, and
    says only how often each source fired.
    """

    time_us: int
    # Each item is ``(source, delay_us)``. ``delay_us`` is the duration that the timer was set to, in microseconds.
    together: list[tuple[WakeupSource, int]] = []
    counts: dict[WakeupSource, int] = {}


decode_wakeups: Final = msgspec.msgpack.Decoder(list[WakeupGroup]).decode


class WakeupLog:
    """Collects a job's wakeups (expired timers and finished threads) until they are written to the job's history.

    The log keeps the latest ``MAX_ORDERED_GROUPS`` groups of wakeups. Older wakeups are only counted, to save space.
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
