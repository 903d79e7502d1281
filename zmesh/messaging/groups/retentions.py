"""``Declarations``: what is declared for names and patterns of groups. The last one that matches a name counts."""

from __future__ import annotations

from itertools import count
from typing import Generic, TypeVar

from zmesh.core.broadcast import ONE, REST, PatternIndex, is_pattern

T = TypeVar("T")


class Declarations(Generic[T]):
    """None ends a declaration. It is kept only as an exception to an earlier pattern: ended ones cost nothing."""

    def __init__(self) -> None:
        self._declared: dict[str, tuple[int, T | None]] = {}  # by name or pattern, with its place in their order
        self._index: PatternIndex[str] = PatternIndex()
        self._places = count()

    def __len__(self) -> int:
        return len(self._declared)

    def of(self, group: str) -> T | None:
        """What was declared last for the name of a group."""
        found = [self._declared[each] for each in self._index.match(group)] if self._declared else []
        return max(found, key=lambda declared: declared[0])[1] if found else None

    def declare(self, group: str, value: T | None) -> None:
        """Declare a value for a name or a pattern. This replaces the declarations that it covers."""
        if is_pattern(group):
            wanted = group.split(".")
            for each in [each for each in self._declared if _covers(wanted, each.split("."))]:
                self._forget(each)
            is_needed = value is not None or any(
                earlier is not None and _overlap(wanted, each.split("."))
                for each, (_, earlier) in self._declared.items()
            )
        else:
            self._forget(group)
            is_needed = value is not None or self.of(group) is not None
        if is_needed:
            self._declared[group] = next(self._places), value
            self._index.add(group, group)

    def _forget(self, group: str) -> None:
        if self._declared.pop(group, None) is not None:
            self._index.discard(group, group)


def _covers(wide: list[str], narrow: list[str]) -> bool:
    """Whether the first pattern matches every name that the second does."""
    for ours, theirs in zip(wide, narrow, strict=False):
        if ours == REST:
            return True
        if theirs == REST or ours not in (ONE, theirs):
            return False
    return len(wide) == len(narrow)


def _overlap(first: list[str], second: list[str]) -> bool:
    """Whether some name matches both patterns."""
    for tokens in zip(first, second, strict=False):
        if REST in tokens:
            return True
        if ONE not in tokens and tokens[0] != tokens[1]:
            return False
    return len(first) == len(second)
