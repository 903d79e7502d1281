"""Dictionaries with a limited number of entries.

Add entries only with ``put``, which enforces the limit. All other operations are inherited, so a lookup runs no Python
code.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


# A plain dict would skip all deleted entries to find its first one, which makes each eviction slow in a large table.
class BoundedTable(OrderedDict[K, V]):
    """Evicts its oldest entry to make room for a new one. Threads that share a table need a lock to change it."""

    __slots__ = ("_limit",)

    def __init__(self, limit: int) -> None:
        self._limit = limit

    def put(self, key: K, value: V, *, as_newest: bool = False) -> tuple[K, V] | None:
        """Store a value, and return the evicted entry, if any. An existing key keeps its age, unless ``as_newest``."""
        if as_newest:
            self.pop(key, None)
        self[key] = value
        if len(self) > self._limit:
            return self.popitem(last=False)
        return None


class BoundedCache(dict[K, V]):
    """Drops all entries to make room for a new one, which suits values that are cheap to get again.

    It needs less memory than a ``BoundedTable``, and no lock: threads that race can each add one entry too many.
    """

    __slots__ = ("_limit",)

    def __init__(self, limit: int) -> None:
        self._limit = limit

    def put(self, key: K, value: V) -> None:
        if len(self) >= self._limit and key not in self:
            self.clear()
        self[key] = value
