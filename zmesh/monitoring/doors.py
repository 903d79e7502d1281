"""What a node's doors have refused to outsiders: counted for the metrics, and rationed for the audit log.

Anybody who reaches a gateway can send wrong tokens. Without a ration they could push everything else out of the log.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, NamedTuple

from zmesh.security.audit import MAX_TEXT

AT_ONCE: Final = 20  # entries that a ration holds
ENTRY_S: Final = 60.0  # after which it holds one more: some 1,400 a day, of the log's 200,000
MAX_WAITING: Final = 20  # different refusals that wait for a ration; further ones are counted together
MAX_NAMED: Final = 1000  # tokens with a ration of their own; further ones share that of the strangers
MAX_KINDS: Final = 100  # pairs of a door and a cause
OTHERS: Final = "others"
TOO_MANY: Final = "too many different refusals to name"


class DoorRefusal(NamedTuple):
    """Equal refusals, which become one entry."""

    who: str
    what: str
    rule: str
    door: str


class _Ration:
    def __init__(self, who: str, now: float) -> None:
        self._overflow = DoorRefusal(who, "", TOO_MANY, "")
        self._waiting: Counter[DoorRefusal] = Counter()
        self._left, self._at = float(AT_ONCE), now

    def add(self, refusal: DoorRefusal) -> None:
        has_room = refusal in self._waiting or len(self._waiting) < MAX_WAITING
        self._waiting[refusal if has_room else self._overflow] += 1

    def take(self, now: float, *, is_last: bool) -> list[tuple[DoorRefusal, int]]:
        self._left, self._at = min(AT_ONCE, self._left + (now - self._at) / ENTRY_S), now
        oldest = list(self._waiting)[: None if is_last else max(0, int(self._left))]
        self._left -= len(oldest)
        return [(refusal, self._waiting.pop(refusal)) for refusal in oldest]

    @property
    def is_unused(self) -> bool:
        return not self._waiting and self._left >= AT_ONCE


class DoorRefusals:
    """Each token has a ration of entries, and all strangers together have one. What exceeds it is written later."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()  # by door and cause
        self._rations: dict[str, _Ration] = {}

    def add(self, refusal: DoorRefusal, cause: str, now: float) -> None:
        """Count a refusal. It is logged only if it has a ``who``."""
        kind = refusal.door, cause
        self.counts[kind if kind in self.counts or len(self.counts) < MAX_KINDS else (OTHERS, OTHERS)] += 1
        if not (who := refusal.who):
            return
        if who not in self._rations and not (who.startswith("token ") and len(self._rations) < MAX_NAMED):
            who = OTHERS
        if who not in self._rations:
            self._rations[who] = _Ration(who, now)
        self._rations[who].add(refusal._replace(what=refusal.what[: MAX_TEXT + 1]))

    def take(self, now: float, *, is_last: bool = False) -> list[tuple[DoorRefusal, int]]:
        """The refusals that may be written now, with their numbers. With ``is_last``, all of them."""
        found = [each for ration in self._rations.values() for each in ration.take(now, is_last=is_last)]
        self._rations = {who: ration for who, ration in self._rations.items() if not ration.is_unused}
        return found
