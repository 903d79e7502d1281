"""Lets an unread mailbox grow while its own agent waits to send (docs/design/06-the-life-of-a-message.md)."""

from __future__ import annotations

from typing import Final

from zmesh.messaging.mailboxes.backlog import Backlog

# The messages that wait beyond the usual limits may take the larger of these: a size, and a number of windows.
MAX_OVERFILL_BYTES: Final = 64 * 1024 * 1024
MIN_OVERFILL_WINDOWS: Final = 4
# A waiting message needs about this much memory in addition to its payload.
MESSAGE_OVERHEAD_BYTES: Final = 256
# A mailbox counts as unread after this long, so that the stages of a brisk pipeline keep their backpressure.
UNREAD_S: Final = 1.0


def overfill_limit_bytes(window_bytes: int) -> int:
    return max(MAX_OVERFILL_BYTES, MIN_OVERFILL_WINDOWS * window_bytes)


class Overfill:
    """Decides when a mailbox takes messages without holding back their senders.

    A planner that sends all its tasks before it reads the results waits for its worker, which waits for room in the
    planner's mailbox. No node can see such a cycle, so every unread mailbox whose agent waits to send may overfill.
    ``CycleLimiter`` has the same limit for the cycles that a node can see.

    Each of the agent's sends waits inside ``with overfill:``. ``taken`` counts the messages that have left the mailbox.
    """

    def __init__(self, backlog: Backlog, window_bytes: int) -> None:
        self._backlog = backlog
        self._limit_bytes = overfill_limit_bytes(window_bytes)
        self._waiting_sends = 0
        self._taken = -1
        self._unread_since = 0.0
        self.is_open = False
        # At most this much of the backlog has come in by overfilling. It does not count against the limit of a cycle.
        self.size_bytes = 0

    def __enter__(self) -> None:
        self._waiting_sends += 1

    def __exit__(self, *_: object) -> None:
        self._waiting_sends -= 1

    def update(self, now: float, taken: int) -> None:
        """Open or close. Call this periodically while the mailbox has a backlog."""
        if taken != self._taken:
            self._taken = taken
            self._unread_since = now
        self.size_bytes = min(self.size_bytes, self._backlog_bytes())
        was_open = self.is_open
        is_unread = now >= self._unread_since + UNREAD_S
        self.is_open = self._waiting_sends > 0 and is_unread and self._backlog_bytes() < self._limit_bytes
        if self.is_open and not was_open:
            self._backlog.release_senders()

    def admits(self, taken: int) -> bool:
        """Whether an open mailbox takes another batch. Otherwise it closes, and its usual limits apply again."""
        self.size_bytes = self._backlog_bytes()
        self.is_open = taken == self._taken and self.size_bytes < self._limit_bytes
        return self.is_open

    def _backlog_bytes(self) -> int:
        return self._backlog.queued_bytes + self._backlog.load * MESSAGE_OVERHEAD_BYTES
