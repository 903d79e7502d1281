"""Spreads the starts of a mailbox's waiting messages over the ticks of the event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.messaging.mailboxes.handlers import EagerStarter

# After this many handlers of a batch have suspended, the mailbox yields to the event loop to let short handlers finish.
# Otherwise they would pile up and slow down garbage collection: a thousand double the CPU time per handler.
STARTS_PER_TICK: Final = 48
HANDLER_START_S: Final = 20e-6  # Starting one handler takes about this long.
AVERAGED_TICKS: Final = 8  # Averaging the ticks' duration keeps a brief stall from creating hundreds of tasks.


class StartSchedule:
    """Calls ``start_backlog`` in the next tick, and says how many messages may get a handler in that tick.

    The longer the ticks take, the larger that quota. With a fixed number, a busy event loop would starve the mailbox.
    """

    def __init__(self, starter: EagerStarter, clock: Callable[[], float], start_backlog: Callable[[], None]) -> None:
        self._starter = starter
        self._clock = clock
        self._start_backlog = start_backlog
        self.is_scheduled = False
        self.per_tick = STARTS_PER_TICK
        self.task_reuses = 0  # Existing tasks have taken this many messages since ``begin_tick``.
        self._postponed_at: float | None = None
        self._mean_tick_s = 0.0

    def request(self) -> None:
        if not self.is_scheduled:
            self.is_scheduled = True
            self._starter.call_soon(self._start_backlog)

    def postpone(self) -> None:
        """Like ``request``, because this tick's quota is used up."""
        self._postponed_at = self._clock()
        self.request()

    def begin_tick(self) -> int:
        """Adapt to the last tick's duration. Returns what existing tasks have left of the quota, possibly below 0."""
        tick_s = 0.0 if self._postponed_at is None else self._clock() - self._postponed_at
        self.is_scheduled = False
        self._postponed_at = None
        self._mean_tick_s += (tick_s - self._mean_tick_s) / AVERAGED_TICKS
        self.per_tick = max(STARTS_PER_TICK, int(self._mean_tick_s / HANDLER_START_S))
        left = self.per_tick - self.task_reuses
        self.task_reuses = 0
        return left
