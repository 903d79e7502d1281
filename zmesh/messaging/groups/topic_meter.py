"""The rate and the publishing agents of one topic, for ``zmesh topics``."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from zmesh.messaging.protocol.frames import TopicRecordGroup

PERIOD_S: Final = 5.0
MAX_AGENTS: Final = 8


class TopicMeter:
    """Measures a topic's message and byte rates, averaged over the last ``PERIOD_S`` to ``2 * PERIOD_S`` seconds."""

    __slots__ = ("_bytes", "_current", "_period_end", "_previous", "agents", "last_at", "messages")

    def __init__(self) -> None:
        self.messages = 0
        self.agents: list[int] = []
        self.last_at = self._period_end = -inf
        self._bytes = 0
        # These are (time, total messages, total bytes) at the start of the current and the previous averaging period.
        self._current = self._previous = (0.0, 0, 0)

    def add(self, now: float, messages: int, size: int, record_groups: Iterable[TopicRecordGroup]) -> None:
        if now >= self._period_end:
            start = now, self.messages, self._bytes
            self._previous = self._current if now - self.last_at < 2 * PERIOD_S else start
            self._current = start
            self._period_end = now + PERIOD_S
        self.messages += messages
        self._bytes += size
        self.last_at = now
        for record_group in record_groups:
            if record_group.from_agent not in self.agents:
                self.agents.append(record_group.from_agent)
                del self.agents[:-MAX_AGENTS]

    def rates(self, now: float) -> tuple[float, float]:
        """Return (messages per second, bytes per second). Both are zero after ``2 * PERIOD_S`` without a message."""
        if now - self.last_at >= 2 * PERIOD_S:
            return 0.0, 0.0
        since, messages, size = self._previous
        elapsed_s = max(1.0, now - since)
        return (self.messages - messages) / elapsed_s, (self._bytes - size) / elapsed_s
