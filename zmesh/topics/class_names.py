"""Keeps the class of an event whose subscriber has a wider type than its publisher.

A call names a class only if its type allows several. A topic's publisher does not know the subscribers' types, so it
names every class that one of them could mistake, as ``zmesh.pack(value)`` does.

The general code for names makes publishing four times slower, and receiving nine times. Usually the name is only the
last entry of the outermost map, the *label*, which both sides handle as bytes.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any, Final

from zmesh.base.model import Encoding
from zmesh.functions.encoding import UNREADABLE, Reader, decode_payload, reader_of, warn_of_guesses
from zmesh.functions.values import classes, graph, sending, wire
from zmesh.functions.values.resolver import CACHED_TYPES

_PACKED: Final = int(Encoding.PACKED)
# The first byte of a MessagePack map with up to 15 entries is this number plus their count.
_EMPTY_MAP: Final = 0x80
_FULL_MAP: Final = 0x8F


def _is_class(kind: graph.Type) -> bool:
    """Whether the type is a class that is encoded as a map, which has room for a name."""
    return isinstance(kind, graph.Record) and not (
        kind.flavor is graph.Flavor.TYPED_DICT or kind.is_array or kind.is_root
    )


def _may_be_mistaken(record: graph.Record) -> bool:
    return len(classes.lineage(record.cls)) > 1 or classes.has_twin(record)


def _label_of(cls: Any) -> bytes:
    return wire.write({wire.CLASS_KEY: [cls.__name__, *classes.lineage(cls)]})[1:]


class ClassNamer:
    """Adds the names of classes to the payloads of one type."""

    def __init__(self, kind: graph.Type) -> None:
        records = [each for each in graph.all_types(kind) if isinstance(each, graph.Record)]
        self._is_untyped = kind.annotation is Any
        named = [each for each in filter(_is_class, records) if _may_be_mistaken(each)]
        # A reader without zmesh that forbids unknown fields would refuse a name.
        may_name = not any(each.forbids_unknown for each in records)
        self.is_needed = self._is_untyped or (may_name and bool(named))
        self._is_flat = len(records) == 1 and graph.UNTYPED not in kind.traits
        self._outer_class = next((each.cls for each in named if each is kind.core), None)
        self._label = b"" if self._outer_class is None else _label_of(self._outer_class)

    def add_names(self, value: object, payload: bytes) -> bytes:
        if not self.is_needed or (self._is_untyped and type(value).__module__ == "builtins"):
            return payload
        # Names that the type's own unions need must stay, and encoding the value without its type would lose some.
        has_names = wire.may_contain(payload, wire.CLASS_MARK)
        if (self._is_flat or has_names) and type(value) is self._outer_class and _EMPTY_MAP <= payload[0] < _FULL_MAP:
            return bytes((payload[0] + 1,)) + payload[1:] + self._label
        named = value if has_names else sending.with_likely_names(value)
        return payload if named is value else wire.write(named)


def namer_of(reader: Reader) -> ClassNamer:
    return _cached_namer(reader, len(sys.modules))


@lru_cache(CACHED_TYPES)
def _cached_namer(reader: Reader, _module_count: int) -> ClassNamer:
    """An import may add a class with the same fields, so the number of modules is part of the cache key."""
    return ClassNamer(reader.type)


class EventDecoder:
    """Decodes the payloads of a subscription."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._has_twins = bool(reader.twins)
        core = reader.type.core
        members = core.leaves if isinstance(core, graph.Alternatives) else [reader.type]
        self._members = {
            _label_of(each.cls): reader_of(each.annotation)
            for each in members
            if isinstance(each, graph.Record) and _is_class(each) and reader.type is core
        }
        self._labels = tuple(self._members)

    def decode(self, payload: bytes, encoding: int) -> Any:
        """Warns if the payload fits several members of a union, and names none of them. Raises ``Mismatch``."""
        if encoding == _PACKED:
            try:
                if self._labels and type(payload) is bytes and payload.endswith(self._labels):
                    return self._decode_labelled(payload)
                if not self._has_twins:
                    return self._reader.quickly(payload)
            except UNREADABLE:
                pass
        value = decode_payload(payload, encoding, self._reader)
        if self._has_twins and not wire.may_contain(payload, wire.CLASS_MARK):
            warn_of_guesses(self._reader, value, "give the publisher's topic the type {0} | {1}, or tag the classes")
        return value

    def _decode_labelled(self, payload: bytes) -> Any:
        """If the label belongs to an inner map, the shortened payload has trailing bytes, which are an error."""
        for label, member in self._members.items():
            if payload.endswith(label) and _EMPTY_MAP < payload[0] <= _FULL_MAP:
                return member.quickly(bytes((payload[0] - 1,)) + payload[1 : -len(label)])
        return self._reader.quickly(payload)
