"""``RefusalCounter``: counts the requests that a node's frontends refuse, and rate-limits their audit entries."""

from __future__ import annotations

from collections import Counter
from typing import Final, NamedTuple

from zmesh.security.auditing.log import MAX_TEXT

# This many entries may be written at once.
BURST_ENTRIES: Final = 20
# After a burst, one entry is written per interval. That is about 1,400 per day, and the log holds 200,000.
ENTRY_INTERVAL_S: Final = 60.0
# This many different refusals may wait for the rate limit. Further ones are counted together.
MAX_WAITING: Final = 20
# This many gateway tokens get a rate limit of their own. Further ones share the limit of unauthenticated clients.
MAX_NAMED: Final = 1000
# This many pairs of a frontend and a cause are counted separately.
MAX_KINDS: Final = 100
OTHERS: Final = "others"
TOO_MANY: Final = "too many different refusals to list"


class FrontendRefusal(NamedTuple):
    """The description of a refused request. Refusals with the same description are merged into one audit entry."""

    # For a client with a gateway token, ``who`` begins with "token ".
    who: str
    what: str
    rule: str
    frontend: str


class EntryBucket[T]:
    """A token bucket that rate-limits audit entries, with the events that are waiting to be written.

    Events for which there is no room to wait are counted as ``overflow``.
    """

    def __init__(self, overflow: T, burst_entries: int, now: float) -> None:
        self._overflow = overflow
        self._burst_entries = burst_entries
        self._waiting: Counter[T] = Counter()
        self._allowed_entries = float(burst_entries)
        self._refilled_at = now

    def add(self, event: T) -> None:
        has_room = event in self._waiting or len(self._waiting) < MAX_WAITING
        self._waiting[event if has_room else self._overflow] += 1

    def take(self, now: float, *, is_last: bool) -> list[tuple[T, int]]:
        """Remove and return the oldest events that the rate limit allows, or all of them with ``is_last``."""
        refill = (now - self._refilled_at) / ENTRY_INTERVAL_S
        self._allowed_entries = min(self._burst_entries, self._allowed_entries + refill)
        self._refilled_at = now
        oldest = list(self._waiting)
        if not is_last:
            oldest = oldest[: max(0, int(self._allowed_entries))]
        self._allowed_entries -= len(oldest)
        return [(event, self._waiting.pop(event)) for event in oldest]

    @property
    def is_unused(self) -> bool:
        return not self._waiting and self._allowed_entries >= self._burst_entries


class RefusalCounter:
    """Counts refusals, and releases them for the audit log at a limited rate.

    Anyone can cause refusals, so unlimited entries would let a stranger flush the log. Each authenticated client has
    its own rate limit, and all strangers share one. Refusals beyond the limit are not dropped: equal ones are merged,
    and written later with their count.
    """

    def __init__(self) -> None:
        # The number of refusals, by frontend and cause.
        self.counts: Counter[tuple[str, str]] = Counter()
        self._buckets: dict[str, EntryBucket[FrontendRefusal]] = {}

    def add(self, refusal: FrontendRefusal, cause: str, now: float) -> None:
        """Count a refusal. It is logged only if it has a ``who``."""
        kind = refusal.frontend, cause
        if kind not in self.counts and len(self.counts) >= MAX_KINDS:
            kind = OTHERS, OTHERS
        self.counts[kind] += 1
        who = refusal.who
        if not who:
            return
        # Only a client with a gateway token gets a bucket of its own, and only while there is room.
        if who not in self._buckets and not (who.startswith("token ") and len(self._buckets) < MAX_NAMED):
            who = OTHERS
        if who not in self._buckets:
            self._buckets[who] = EntryBucket(FrontendRefusal(who, "", TOO_MANY, ""), BURST_ENTRIES, now)
        # Keep one character too many, so that the audit log still marks the text as truncated.
        self._buckets[who].add(refusal._replace(what=refusal.what[: MAX_TEXT + 1]))

    def take(self, now: float, *, is_last: bool = False) -> list[tuple[FrontendRefusal, int]]:
        """The refusals that may be written now, with their counts. With ``is_last``, all of them."""
        found = [entry for bucket in self._buckets.values() for entry in bucket.take(now, is_last=is_last)]
        self._buckets = {who: bucket for who, bucket in self._buckets.items() if not bucket.is_unused}
        return found
