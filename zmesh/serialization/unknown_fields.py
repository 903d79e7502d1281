"""Keeps the fields of a stored value that only a newer version of its class knows.

Actors and typed shared state use this module, so that old code erases nothing when it rewrites a value during a deploy.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import DecodeError, Raw, msgpack

from zmesh.serialization import graph
from zmesh.serialization.encoding import Mismatch, reader_of
from zmesh.serialization.graph import Flavor, Record, Type

# These are the fields of one MessagePack map, with their values still encoded.
Fields = dict[Any, Raw]
Visitor = Callable[[object, Record, Fields], None]

# Unused objects are released whenever this much has been decoded, which bounds the memory that they take.
RELEASE_AFTER_BYTES: Final = 256 * 1024
# Each object that is still in use postpones the next release by this much, so the cost per object stays constant.
BYTES_PER_USED_OBJECT: Final = 64


class _Entry(NamedTuple):
    # The reference keeps the object alive, so that its ``id`` is not reused.
    instance: object
    fields: Fields

    def count_references(self) -> int:
        return sys.getrefcount(self.instance)


_REFERENCES_IF_UNUSED: Final = _Entry(object(), {}).count_references()


class UnknownFields:
    """Remembers the fields that decoding has skipped, and adds them again when their objects are encoded.

    As in Protocol Buffers, such fields stay with their object, at any depth. Say that a stored cart has the items
    ``[{"sku": 1, "gift": true}]``, and this program's ``Item`` has no ``gift``. ``remember`` notes that field for the
    decoded ``Item`` object. Wherever the program moves the item, ``restore`` adds ``gift`` to it again.

    Structs, dicts and classes with slots allow neither further attributes nor weak references. So the fields are kept
    by the ``id`` of their object, until no other reference to the object is left. Any thread may call the methods.
    """

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._outdated_classes: set[type] = set()
        self._bytes_until_release = RELEASE_AFTER_BYTES

    def __bool__(self) -> bool:
        return bool(self._entries)

    def remember(self, kind: Type, value: object, encoded: bytes) -> None:
        """Note the fields of the MessagePack ``encoded`` that are missing in ``value``, which was decoded from it."""
        visit_records(kind, value, encoded, self._remember)
        self._bytes_until_release -= len(encoded)
        if self._bytes_until_release < 0:
            self._release_unused()

    def restore(self, kind: Type, value: object, encoded: bytes, *, replaced: object = None) -> bytes:
        """Return ``encoded``, the MessagePack of ``value``, with the unknown fields of its objects.

        If ``value`` itself is a new object, it gets those of ``replaced``, a decoded object of the same class.
        """
        original = value
        if id(value) not in self._entries and type(replaced) is type(value):
            original = replaced
        return visit_records(kind, value, encoded, partial(self._restore, value, original))

    def may_be_missing_in(self, value: object) -> bool:
        """Whether ``value`` has no unknown fields, although another object of its class has been decoded with some."""
        return type(value) in self._outdated_classes and id(value) not in self._entries

    def _remember(self, instance: object, record: Record, fields: Fields) -> None:
        unknown = {key: raw.copy() for key, raw in fields.items() if key not in record.keys}
        if unknown and not record.keeps_unknown:
            self._entries[id(instance)] = _Entry(instance, unknown)
            self._outdated_classes.add(type(instance))

    def _restore(self, root: object, original: object, instance: object, _record: Record, fields: Fields) -> None:
        owner = original if instance is root else instance
        entry = self._entries.get(id(owner))
        if entry is not None:
            for key, raw in entry.fields.items():
                fields.setdefault(key, raw)

    def _release_unused(self) -> None:
        # An object is remembered after its parts, so the reverse order releases both in one pass.
        for identity in reversed(list(self._entries)):
            entry = self._entries.get(identity)
            if entry is not None and entry.count_references() <= _REFERENCES_IF_UNUSED:
                self._entries.pop(identity, None)
        self._bytes_until_release = RELEASE_AFTER_BYTES + BYTES_PER_USED_OBJECT * len(self._entries)


def visit_records(kind: Type, value: object, encoded: bytes, visit: Visitor) -> bytes:
    """Walk a value and its MessagePack encoding in parallel, and call ``visit`` for each object with named fields.

    ``visit`` may edit the dict of encoded fields that it receives. Returns the encoding with those edits.
    """
    # Only the declared type tells a ``TypedDict`` from any other dict.
    typed_dicts = {
        id(instance): part
        for part, instances in graph.columns(kind, (value,), graph.RECORDS)
        if isinstance(part, Record) and part.flavor is Flavor.TYPED_DICT
        for instance in instances
        if isinstance(instance, dict)
    }
    return bytes(_visit(value, Raw(encoded), visit, typed_dicts))


def _visit(value: Any, encoded: Raw, visit: Visitor, typed_dicts: dict[int, Record]) -> Raw:
    if isinstance(value, str | bytes | int | float | set | frozenset | None):
        return encoded
    # A value whose encoding has another structure, such as an array or a date, is left as it is.
    with suppress(DecodeError, Mismatch, ValueError, TypeError):
        parts = msgpack.decode(encoded, type=Fields | list[Raw])
        if isinstance(parts, list):
            parts = [_visit(item, raw, visit, typed_dicts) for item, raw in zip(value, parts, strict=True)]
        elif isinstance(value, dict) and id(value) not in typed_dicts:
            for key, item in zip(list(parts), value.values(), strict=True):
                # Match by key if possible. Encoding changes some keys, such as UUIDs, and those match by position.
                parts[key] = _visit(value.get(key, item), parts[key], visit, typed_dicts)
        else:
            record = typed_dicts.get(id(value)) or reader_of(type(value)).type.core
            if isinstance(record, Record) and not record.is_root:
                for field in record.fields:
                    if field.key in parts:
                        parts[field.key] = _visit(record.part_of(value, field), parts[field.key], visit, typed_dicts)
                visit(value, record, parts)
        return Raw(msgpack.encode(parts))
    return encoded
