"""A list of groups in this node's membership record, which stays short and changes rarely.

The record has two such lists, ``subscriptions`` and ``publications``, which decide which nodes connect to each other.
Each *entry* is a group name or a wildcard pattern. An entry *covers* every name that it matches: ``reply.*`` covers
``reply.1`` and ``reply.2``. The wildcard ``*`` (``ONE``) matches one token, and ``>`` (``REST``) all remaining ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from zmesh.base.records import MAX_LISTED_GROUPS
from zmesh.base.wildcards import ONE, REST, covers, overlaps
from zmesh.messaging.runtime import NodeRuntime

# Changes of a list are announced at most this often, because every member of the mesh fetches each new record.
ANNOUNCE_INTERVAL_S: Final = 0.2
# After this many changes, a new name is merged with a similar entry: ``reply.1`` and ``reply.2`` become ``reply.*``.
MERGE_SIMILAR_AFTER: Final = 3
# After this many changes, a new name is merged even if the result has only wildcards, such as ``*.*``. Such an entry
# causes many needless connections.
MERGE_ANY_AFTER: Final = 12


class ListedGroups:
    """Names and patterns that cover all groups that were added, and possibly more.

    An entry only decides which nodes connect to each other, and never which messages they get. A list that is too long,
    or that changes too often, can therefore be shortened with wildcards.
    """

    def __init__(self, runtime: NodeRuntime, announce: Callable[[tuple[str, ...]], None]) -> None:
        self._runtime = runtime
        self._announce = announce
        # This maps each entry to the time at which it was listed.
        self._entries: dict[str, float] = {}
        # These entries have covered an added group since the last ``shrink``.
        self._used: dict[str, None] = {}
        self._announced: tuple[str, ...] = ()
        self._announced_at = -inf
        # This counts the announcements since the last ``shrink``.
        self._changes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def overlaps(self, pattern: str) -> bool:
        return any(overlaps(entry, pattern) for entry in self._entries)

    def add(self, group: str) -> float:
        """Make the list cover a name or a pattern. Returns the time at which the covering entry was listed."""
        entry = self._cover(group)
        self._used[entry] = None
        return self._entries[entry]

    def shrink(self, groups: Iterable[str]) -> bool:
        """Keep only ``groups`` and the entries that were used since the last call.

        Returns whether a later call might shorten the list further: if entries were kept because of their recent use,
        or if the list has changed.
        """
        before = self._entries
        self._entries = {entry: at for entry, at in before.items() if entry in self._used}
        may_shrink_further = bool(self._entries)
        self._used.clear()
        self._changes = 0
        for group in groups:
            self._cover(group)
        self._announce_soon()
        return may_shrink_further or before.keys() != self._entries.keys()

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _cover(self, group: str) -> str:
        """Return the entry that covers ``group``, after adding one if necessary."""
        for entry in self._entries:
            if covers(entry, group):
                return entry
        added = self._new_entry_for(group)
        self._entries = {entry: at for entry, at in self._entries.items() if not covers(added, entry)}
        self._entries[added] = self._runtime.clock()
        self._announce_soon()
        return added

    def _new_entry_for(self, group: str) -> str:
        """Return ``group``, or its most precise merge with one entry if the list is full or changes too often."""
        merged = max((_merged(group, entry) for entry in self._entries), key=_precision, default=group)
        if len(self._entries) >= MAX_LISTED_GROUPS or self._changes >= MERGE_ANY_AFTER:
            return merged
        literal_count, _ = _precision(merged)
        if self._changes >= MERGE_SIMILAR_AFTER and literal_count > 0:
            return merged
        return group

    def _announce_soon(self) -> None:
        if self._timer is None and not self._is_closed:
            wait_s = max(0.0, self._announced_at + ANNOUNCE_INTERVAL_S - self._runtime.clock())
            self._timer = self._runtime.loop.call_later(wait_s, self._announce_now)

    def _announce_now(self) -> None:
        self._timer = None
        entries = tuple(sorted(self._entries))
        if entries != self._announced:
            self._announced = entries
            self._announced_at = self._runtime.clock()
            self._changes += 1
            self._announce(entries)


def _merged(one: str, other: str) -> str:
    """Return the narrowest pattern that covers both names or patterns."""
    ours = one.split(".")
    theirs = other.split(".")
    tokens = [token if token == their_token else ONE for token, their_token in zip(ours, theirs, strict=False)]
    if len(ours) != len(theirs) or REST in (ours[-1], theirs[-1]):
        tokens[-1] = REST
    return ".".join(tokens)


def _precision(pattern: str) -> tuple[int, bool]:
    """Rank a pattern by its number of literal tokens, and then by whether it matches only one length of name."""
    tokens = pattern.split(".")
    literals = [token for token in tokens if token not in (ONE, REST)]
    return len(literals), tokens[-1] != REST
