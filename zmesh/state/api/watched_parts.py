"""The reader's side of the watch of a set or a map. A *part* is an element of a set, or a field of a map.

A backend reports only the parts that have changed, so no other part is sent to a client, decoded or validated again.
Each value that the reader gets is its own, which it may keep or modify. That takes one shallow copy.
"""

from __future__ import annotations

import enum
from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from zmesh.state.api.codec import decode_value

IMMUTABLE_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes})


class PartsDelta(Struct, frozen=True):
    """The changes of a set or a map since the previous delta."""

    # The encoded value of each changed part by its name, or None if it was removed. An element's value is empty.
    parts: dict[bytes, bytes | None]
    # Whether all other parts are absent. A watch begins with such a delta, also when it resumes on another node.
    is_complete: bool = False


class WatchedSet:
    """The elements of a watched set as plain data, in the order of their encodings."""

    def __init__(self) -> None:
        # ``_elements[i]`` is the decoded form of ``_names[i]``.
        self._names: list[bytes] = []
        self._elements: list[Any] = []
        # These elements must be decoded for the next value: the new ones, and those that a reader could modify.
        self._undecoded: dict[bytes, None] = {}

    def apply(self, delta: PartsDelta) -> list[Any]:
        """Return the elements after these changes."""
        if delta.is_complete:
            self._names.clear()
            self._elements.clear()
            self._undecoded.clear()
        for name, data in delta.parts.items():
            index = bisect_left(self._names, name)
            if data is None:
                del self._names[index]
                del self._elements[index]
                self._undecoded.pop(name, None)
            else:
                self._names.insert(index, name)
                self._elements.insert(index, None)
                self._undecoded[name] = None
        for name in list(self._undecoded):
            element = decode_value(name)
            self._elements[bisect_left(self._names, name)] = element
            if _is_immutable(element):
                del self._undecoded[name]
        return self._elements.copy()


class WatchedMap:
    """The fields of a watched map with their typed values, in the order of their names."""

    def __init__(self, from_plain: Callable[[Any], Any]) -> None:
        self._from_plain = from_plain
        self._fields: list[str] = []
        self._values: dict[str, Any] = {}
        # These values must be decoded for the next map: new ones, invalid ones, and those that a reader could modify.
        self._undecoded: dict[str, bytes] = {}

    def apply(self, delta: PartsDelta) -> dict[str, Any]:
        """Return the map after these changes. Raises ``UsageError`` while a value has another type."""
        self._record(delta)
        for field, data in list(self._undecoded.items()):
            value = self._from_plain(decode_value(data))
            self._values[field] = value
            if _is_immutable(value):
                del self._undecoded[field]
        return self._values.copy()

    def _record(self, delta: PartsDelta) -> None:
        if delta.is_complete:
            self._fields.clear()
            self._values.clear()
            self._undecoded.clear()
        is_sorted = True
        for name, data in delta.parts.items():
            field = name.decode()
            if data is None:
                del self._fields[bisect_left(self._fields, field)]
                del self._values[field]
                self._undecoded.pop(field, None)
                continue
            if field not in self._values:
                insort(self._fields, field)
                self._values[field] = None
                is_sorted = is_sorted and self._fields[-1] == field
            self._undecoded[field] = data
        if not is_sorted:
            # A dictionary can insert only at its end.
            self._values = dict(zip(self._fields, map(self._values.get, self._fields), strict=True))


def _is_immutable(value: Any) -> bool:
    """Whether a value is certainly safe from changes by its reader, so that successive maps can share it."""
    kind = type(value)
    if kind in IMMUTABLE_TYPES or isinstance(value, enum.Enum):
        return True
    if isinstance(value, tuple | frozenset):
        return all(map(_is_immutable, value))
    if isinstance(value, Struct) and value.__struct_config__.frozen:
        return all(_is_immutable(getattr(value, name)) for name in value.__struct_fields__)
    if hasattr(kind, "__dataclass_params__") and kind.__dataclass_params__.frozen:
        return all(_is_immutable(getattr(value, name, None)) for name in kind.__dataclass_fields__)
    return False
