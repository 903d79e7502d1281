"""``AgentFailures``: how often an agent has failed, and its last errors. A message that succeeds never comes here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.wire.data import MAX_DETAIL_CHARS

KEPT_ERRORS: Final = 3
# A requester gives up at its own deadline, and may say so a moment before the deadline has come on this node.
EARLY_S: Final = 0.05
TIMED_OUT: Final = "RequestTimeout: the agent did not answer before the requester's deadline"


class AgentFailures:
    """The messages whose handler raised, and the requests that timed out, in one agent."""

    __slots__ = ("_clock", "_wall_ms", "count", "errors")

    def __init__(self, clock: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self._clock, self._wall_ms = clock, wall_ms
        self.count = 0
        self.errors: dict[str, int] = {}  # the last different ones, oldest first, and when each came last

    def raised(self, error_type: str, error_text: str) -> None:
        self._add(f"{error_type}: {error_text}"[:MAX_DETAIL_CHARS], 1)

    def given_up(self, deadline: float | None, count: int = 1) -> None:
        """Count requests that end without an answer, unless their requester has cancelled them ahead of time."""
        if count and deadline is not None and self._clock() > deadline - EARLY_S:
            self._add(TIMED_OUT, count)

    def answered_late(self) -> None:
        self._add(TIMED_OUT, 1)

    def _add(self, error: str, count: int) -> None:
        self.count += count
        self.errors.pop(error, None)
        self.errors[error] = self._wall_ms()
        if len(self.errors) > KEPT_ERRORS:
            del self.errors[next(iter(self.errors))]
