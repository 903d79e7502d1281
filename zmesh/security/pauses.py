"""What a policy has paused. No call raises for it, so it is a problem of the node until it continues or is closed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Hashable

from zmesh.incidents import IncidentKind, IncidentLog


class Pauses:
    """Reports paused watches and memberships. Several with the same description are one problem."""

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        self._paused: dict[Hashable, str] = {}
        self._counts: Counter[str] = Counter()

    def __bool__(self) -> bool:
        return bool(self._paused)

    def begin(self, paused: Hashable, what: str, refusal: str) -> None:
        """``what`` describes it, as in ``watch of rooms/``. ``refusal`` names the line that would allow it."""
        if paused not in self._paused:
            self._paused[paused] = what
            self._counts[what] += 1
            reason = f"the {what} is paused until it is allowed again: {refusal}"
            self._incidents.begin(IncidentKind.PAUSED_BY_POLICY, source=what, reason=reason)

    def end(self, paused: Hashable) -> None:
        """It is allowed again, or closed. Does nothing if it was not paused."""
        if (what := self._paused.pop(paused, None)) is not None:
            self._counts[what] -= 1
            if not self._counts[what]:
                del self._counts[what]
                self._incidents.end(IncidentKind.PAUSED_BY_POLICY, source=what)

    def end_all_but(self, still: Container[Hashable]) -> None:
        for paused in [paused for paused in self._paused if paused not in still]:
            self.end(paused)
