"""The fast path for a value that is one instance with a class name, and has no other names within it.

The names are the last entry of the instance's map, and are the same for all instances of a class. So the sender appends
that entry to what msgspec has encoded, and the receiver cuts it off, and lets msgspec decode the rest as the class that
it names. The payloads and the results are those of the general path (``sending.py`` and ``loading.py``), which takes
ten times as long.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import msgspec

from zmesh.base.bounded import BoundedCache
from zmesh.serialization import classes, graph
from zmesh.serialization.graph import Alternatives, Flavor, Named, Record, Type
from zmesh.serialization.mismatch import Mismatch
from zmesh.serialization.resolver import CACHED_TYPES
from zmesh.serialization.wire import CLASS_KEY, SMALL_BYTES, Payload

Decode = Callable[[bytes], Any]

# A reader remembers this many lists of names. A longer list, or a larger map, takes the general path.
MAX_CHOICES: Final = 64
MAX_NAMES_BYTES: Final = 1024
MAX_ENTRIES: Final = 255

# msgspec encodes the instances of these classes itself, with one key for each field.
_MAP_FLAVORS: Final = (Flavor.DATACLASS, Flavor.ATTRS, Flavor.STRUCT)
_ENCODED_KEY: Final = msgspec.msgpack.encode(CLASS_KEY)
# MessagePack's header of a map, by the number of its entries.
_HEADERS: Final = [bytes([0x80 + size] if size < 16 else [0xDE, 0, size]) for size in range(MAX_ENTRIES + 1)]
_SHORTER_HEADERS: Final = dict(zip(_HEADERS[1:], _HEADERS, strict=False))
_decode_names: Final = msgspec.msgpack.Decoder(list[str]).decode


class NameEntry(msgspec.Struct, frozen=True):
    """What turns the map of an instance into the same map with its class names."""

    header: bytes
    longer_header: bytes
    encoded: bytes

    @classmethod
    def of(cls, record: Record, names: list[str]) -> NameEntry | None:
        """Return the entry for a map with all fields of ``record``, or None if there are too many."""
        size = len(record.written_keys)
        if size >= MAX_ENTRIES:
            return None
        return cls(_HEADERS[size], _HEADERS[size + 1], _ENCODED_KEY + msgspec.msgpack.encode(names))

    def appended_to(self, data: bytes) -> bytes | None:
        """Return the map ``data`` with the names, or None if it omits a field, such as one with its default value."""
        if not data.startswith(self.header):
            return None
        return self.longer_header + data[len(self.header) :] + self.encoded


@lru_cache(CACHED_TYPES)
def subclass_entry(declared: Type, cls: Any) -> NameEntry | None:
    """Return the names for any instance of ``cls``, if it is a subclass in which nothing else can need a name."""
    if not isinstance(declared, Record) or declared.flavor not in _MAP_FLAVORS or declared.is_array:
        return None
    if cls is declared.cls or not issubclass(cls, declared.cls) or classes.may_have_undeclared_attributes(cls):
        return None
    own = classes.record_of(cls, declared)
    if own is None or own.flavor not in _MAP_FLAVORS or own.is_array:
        return None
    if any(field.type.traits & {graph.RECORDS, graph.OVERLAPS} for field in own.fields):
        return None
    keys = [field.key for field in own.fields]
    if own.tag_field:
        keys.insert(0, own.tag_field)
    return NameEntry.of(own, classes.subclass_names(declared, cls, keys))


class _Choice(msgspec.Struct, frozen=True):
    """The decoder of the class that some names select. It is None if the loader must read such a payload."""

    decode: Decode | None
    # The choice holds while the classes in ``family`` have exactly these direct ``subclasses``.
    family: list[type] = []
    subclasses: list[list[type]] = []


class NamedMaps:
    """Reads the payloads of one type that end with the names of a loaded class. Any thread may use it."""

    def __init__(self, kind: Type, decoder_of: Callable[[Type], Decode]) -> None:
        while isinstance(kind, Named):
            kind = kind.inner
        members = kind.leaves if isinstance(kind, Alternatives) else [kind]
        maps = [member for member in members if "object" in member.shapes]
        self._members = maps if all(map(_is_bare_class, maps)) else []
        self._decoder_of = decoder_of
        self._choices: BoundedCache[bytes, _Choice] = BoundedCache(MAX_CHOICES)

    def read(self, payload: Payload) -> Any:
        """Return the instance, or None if the payload needs the loader.

        If the names belong to a nested value instead, the shortened map has a surplus entry, which the decoder refuses.
        """
        if not self._members or type(payload) is not bytes or len(payload) >= SMALL_BYTES:
            return None
        fields, _, names = payload.partition(_ENCODED_KEY)
        if not 0 < len(names) <= MAX_NAMES_BYTES:
            return None
        header = payload[:3] if payload[0] == 0xDE else payload[:1]
        if header not in _SHORTER_HEADERS:
            return None
        try:
            choice = self._choices.get(names)
            if choice is None or (choice.family and choice.subclasses != _subclasses_of(choice.family)):
                choice = self._choose(_decode_names(names))
                self._choices.put(names, choice)
            if choice.decode is None:
                return None
            return choice.decode(_SHORTER_HEADERS[header] + fields[len(header) :])
        except Mismatch, msgspec.DecodeError, RecursionError, ValueError, TypeError, OverflowError:
            # The loader either builds a base class instead, or explains the error.
            return None

    def _choose(self, entries: list[str]) -> _Choice:
        names = classes.names_in({CLASS_KEY: entries})
        records: dict[Type, Any] = {member: member.core for member in self._members}
        named = [member for member, record in records.items() if [classes.full_name(record.cls)] == names[:1]]
        if len(named) == 1:
            return _Choice(self._decoder(named[0]))
        if len(records) > 1:
            return _Choice(None)

        # The names may select a subclass. Defining another subclass can change that.
        (declared,) = records.values()
        family = classes.family(graph.generic_origin(declared.cls))
        subclasses = _subclasses_of(family)
        cls, distance = classes.nearest_loaded(declared.cls, names) or (None, 0)
        is_loaded_subclass = cls in family[1:] and distance == 0
        selected = classes.type_of(cls, declared) if is_loaded_subclass else None
        return _Choice(self._decoder(selected), family, subclasses)

    def _decoder(self, kind: Type | None) -> Decode | None:
        return self._decoder_of(kind) if kind is not None and kind.is_for_msgspec else None


def _is_bare_class(member: Type) -> bool:
    """Whether a type is a class without metadata, whose instances are maps of its own fields."""
    core = member.core
    if not isinstance(core, Record) or member.annotation is not core.cls:
        return False
    is_arguments = core.cls.__module__ == graph.ARGUMENTS_MODULE
    return not (is_arguments or core.is_root or core.flavor is Flavor.TYPED_DICT)


def _subclasses_of(family: list[type]) -> list[list[type]]:
    return list(map(type.__subclasses__, family))
