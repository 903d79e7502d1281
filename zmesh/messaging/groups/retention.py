"""Retention: how many messages of a group a publisher keeps for agents that join later."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import count
from operator import attrgetter
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.public import exported_from
from zmesh.base.wildcards import WildcardIndex, covers, is_pattern, overlaps
from zmesh.errors import ConfigurationError
from zmesh.messaging.protocol.frames import RetainedMessage
from zmesh.messaging.protocol.replay import RetainedStore

T = TypeVar("T")
MAX_LAST: Final = 1_000_000
MAX_LIMIT_BYTES: Final = 1 << 30
MAX_KEYS: Final = 1_000_000
# ``zmesh doctor`` reports a limit on retained values once this share of it is used.
NEARLY_FULL: Final = 0.8

# This is called with a group's name and the retained messages of each frame.
OnRetained = Callable[[str, Iterable[RetainedMessage]], None]


@exported_from("zmesh")
class Retention(Struct, frozen=True, kw_only=True):
    """Sets how many messages a publisher keeps for agents that join a group later.

    ``Retention()`` keeps the latest message for each key, and ``Retention(last=100)`` keeps the latest hundred. All
    messages without a key are treated as having the same key.

    When a group exceeds ``limit_bytes`` or ``max_keys``, its oldest messages are dropped. The statistic
    ``retained_evicted`` counts these drops. Retained messages are kept in memory, so they are lost when the node stops.

    Raises ``ConfigurationError`` if a limit is out of range.
    """

    last: int = 1
    """How many messages are retained for each key."""
    limit_bytes: int = 4 * 1024 * 1024
    """The maximum total size of a group's retained messages: payloads, keys, and 200 bytes of overhead per message."""
    max_keys: int = 10_000
    """The maximum number of keys in each group."""

    def __post_init__(self) -> None:
        for name, maximum in (("last", MAX_LAST), ("limit_bytes", MAX_LIMIT_BYTES), ("max_keys", MAX_KEYS)):
            value = getattr(self, name)
            if type(value) is not int or not 1 <= value <= maximum:
                raise ConfigurationError(f"Retention: {name}={value!r} must be an integer from 1 to {maximum}")

    def new_records(self) -> RetainedStore:
        """Internal. Return an empty ``RetainedStore`` with these limits."""
        return RetainedStore(self.last, self.limit_bytes, self.max_keys)


class _RetentionRule(NamedTuple, Generic[T]):
    # Later rules have higher numbers.
    number: int
    value: T | None


class RetentionRules(Generic[T]):
    """Maps group names and wildcard patterns to retention settings. If several rules match a group, the newest wins.

    A rule with the value None turns retention off. For example, None for ``sensors.camera`` excludes that group from an
    earlier rule for ``sensors.*``.
    """

    def __init__(self) -> None:
        # The keys are group names and patterns.
        self._declared: dict[str, _RetentionRule[T]] = {}
        # The index stores each key of ``_declared`` under itself, and so finds the keys that match a group.
        self._index: WildcardIndex[str] = WildcardIndex()
        self._order = count()

    def __len__(self) -> int:
        return len(self._declared)

    def of(self, group: str) -> T | None:
        """Return the value of the most recently declared rule that matches the group, or None."""
        if not self._declared:
            return None
        rules = [self._declared[name] for name in self._index.match(group)]
        return max(rules, key=attrgetter("number")).value if rules else None

    def declare(self, group: str, value: T | None) -> None:
        """Set the rule for ``group``, a name or a pattern. Remove any earlier rules that can no longer apply."""
        # A rule that turns retention off is stored only if an earlier rule would otherwise turn it on.
        if is_pattern(group):
            covered = [name for name in self._declared if covers(group, name)]
            for name in covered:
                self._forget(name)
            retaining = (name for name, rule in self._declared.items() if rule.value is not None)
            is_needed = value is not None or any(overlaps(group, name) for name in retaining)
        else:
            self._forget(group)
            is_needed = value is not None or self.of(group) is not None
        if is_needed:
            self._declared[group] = _RetentionRule(next(self._order), value)
            self._index.add(group, group)

    def _forget(self, group: str) -> None:
        if group in self._declared:
            del self._declared[group]
            self._index.discard(group, group)


def report_retained_topics(incidents: IncidentLog, source: str, topics: int, limit: int) -> None:
    """Keep an incident open while the count ``topics`` is near its ``limit``.

    It counts the topics whose retained values exist only in this node's memory.
    """
    if topics < NEARLY_FULL * limit:
        incidents.end(IncidentKind.RETAINED_LIMIT, source=source)
        return
    reason = (
        f"the retained values of {topics:,} topics exist only in this node's memory, and beyond {limit:,} it refuses "
        "new retained topics: use keys instead of topics, or clear old values. Typed topics have no such limit if "
        "their values fit into the store, and a node may store shared state"
    )
    incidents.begin(IncidentKind.RETAINED_LIMIT, source=source, reason=reason)
