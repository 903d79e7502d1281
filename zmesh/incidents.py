"""Incidents: refusals, dropped frames and faults that an operator should hear of."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from msgspec import Struct

UNKNOWN = "an unknown address"
MAX_REMEMBERED = 1024  # distinct (kind, source) pairs: strangers may use any number of addresses


class IncidentNotice(Struct, frozen=True):
    """A refusal, a dropped frame or a fault. Reported once for each kind and source."""

    kind: str
    reason: str
    source: str  # a node's name, or an address
    count: int  # how many of this kind there have been, this one included


class IncidentLog:
    """Counts every incident, and reports the first of each kind and source. Its memory is limited."""

    def __init__(self, notify: Callable[[IncidentNotice], None]) -> None:
        self._notify = notify
        self._counts: Counter[str] = Counter()
        self._told: dict[tuple[str, str], None] = {}  # kinds and sources
        self._told_kinds: set[str] = set()
        self._nameless: dict[str, str] = {}  # reasons, by kind

    def report(self, kind: str, source: str, reason: str) -> bool:
        """Count an incident, and report it if it is new. Returns whether it is new.

        ``kind`` must not come from a peer.
        """
        self._counts[kind] += 1
        return self._tell(kind, source, reason)

    def settle(self, kind: str, machine: str) -> None:
        """Forget the reports of one kind about a machine's nodes, because the cause has ended.

        A new incident is reported again.
        """
        for each in [each for each in self._told if each[0] == kind and each[1].partition("/")[0] == machine]:
            del self._told[each]

    def report_nameless(self, kind: str, reason: str) -> None:
        """Count an incident with an unknown source.

        ``review`` reports it unless one of its kind was reported before.
        """
        self._counts[kind] += 1
        self._nameless.setdefault(kind, reason)

    def review(self) -> None:
        """Report the incidents that ``report_nameless`` has stored. Call this regularly."""
        while self._nameless:
            kind, reason = self._nameless.popitem()
            if kind not in self._told_kinds:
                self._tell(kind, UNKNOWN, reason)

    def counts(self) -> dict[str, int]:
        """The number of incidents of each kind. Safe in any thread."""
        return dict(self._counts)

    def _tell(self, kind: str, source: str, reason: str) -> bool:
        is_new = (kind, source) not in self._told and len(self._told) < MAX_REMEMBERED
        if is_new:
            self._told[kind, source] = None
            self._told_kinds.add(kind)
            self._notify(IncidentNotice(kind, reason, source, self._counts[kind]))
        return is_new
