"""The index with which both stores list the keys that have a prefix."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Final

# A block that reaches this size is split in half.
BLOCK_KEYS: Final = 1024


class OrderedKeys:
    """A set of strings in the order of their code points, which is also the order of their UTF-8 bytes.

    It is a list cut into blocks, so that a new key moves hundreds of others instead of all. A tree would do less work
    in theory; in Python, moving a block of pointers costs less than one step in a tree.
    """

    __slots__ = ("_blocks", "_firsts")

    def __init__(self) -> None:
        # No block is empty. ``_firsts`` has the first key of each block, for the binary search.
        self._blocks: list[list[str]] = []
        self._firsts: list[str] = []

    def add(self, key: str) -> None:
        """Add a key that is not here yet."""
        if not self._blocks:
            self._blocks.append([key])
            self._firsts.append(key)
            return
        number = max(0, bisect_right(self._firsts, key) - 1)
        block = self._blocks[number]
        insort(block, key)
        self._firsts[number] = block[0]
        if len(block) >= BLOCK_KEYS:
            half = block[BLOCK_KEYS // 2 :]
            del block[BLOCK_KEYS // 2 :]
            self._blocks.insert(number + 1, half)
            self._firsts.insert(number + 1, half[0])

    def remove(self, key: str) -> None:
        """Remove a key that is here."""
        number = bisect_right(self._firsts, key) - 1
        block = self._blocks[number]
        del block[bisect_left(block, key)]
        if block:
            self._firsts[number] = block[0]
        else:
            del self._blocks[number], self._firsts[number]

    def under(self, prefix: str, after: str = "") -> Iterator[str]:
        """The keys with this prefix, in order; with ``after``, only those greater than it."""
        if not self._blocks:
            return
        first_block = max(0, bisect_right(self._firsts, max(prefix, after)) - 1)
        if after and after >= prefix:
            start = bisect_right(self._blocks[first_block], after)
        else:
            start = bisect_left(self._blocks[first_block], prefix)
        for number in range(first_block, len(self._blocks)):
            for key in self._blocks[number][start:]:
                if not key.startswith(prefix):
                    return
                yield key
            start = 0
