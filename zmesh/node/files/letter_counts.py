"""``StoppedLetterCounts``: remembers how many dead letters the journals of stopped nodes have."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedTable
from zmesh.base.sqlite.files import may_have_rows, with_suffix_added

# Counting interrupts the revival of a node at most once in this time.
UNDISTURBED_S: Final = 60.0
MAX_JOURNALS: Final = 1000


class _Count(NamedTuple):
    letters: int
    counted_at: float
    modified_ns: int


class StoppedLetterCounts:
    """A cache for dashboards and metrics, which count every few seconds. Its methods block.

    To count, the journal must be opened, which ends a revival of its node. A node that is revived to deliver its
    messages would then never finish.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._counts: BoundedTable[str, _Count] = BoundedTable(MAX_JOURNALS)

    def get(self, name: str, path: Path) -> int | None:
        """Return the number of a node's dead letters, or None if its journal must be opened for that."""
        if not may_have_rows(path, "dead_letters"):
            self.put(name, path, 0)
            return 0
        known = self._counts.get(name)
        if known is None:
            return None
        # A write-ahead log shows that the journal is in use, or that its process was killed.
        if with_suffix_added(path, "-wal").exists():
            is_valid = self._clock() - known.counted_at < UNDISTURBED_S
        else:
            is_valid = known.modified_ns == _modified_ns(path)
        return known.letters if is_valid else None

    def put(self, name: str, path: Path, letters: int) -> None:
        self._counts.put(name, _Count(letters, self._clock(), _modified_ns(path)))

    def forget(self, name: str) -> None:
        self._counts.pop(name, None)


def _modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0
