"""Keeps the class of an event whose subscriber has a wider type than its publisher.

A payload is that of ``zmesh.pack(value, Type)``, which names a class only if the publisher's own type allows several.
So the publisher lists the classes of its type in a header, and the subscriber narrows its own type to them.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Any, Final, TypeGuard, Union, get_args, get_origin

from zmesh.base.model import Encoding
from zmesh.serialization import classes, graph, wire
from zmesh.serialization.encoding import UNREADABLE, Reader, decode_payload, reader_of, warn_of_guesses
from zmesh.serialization.resolver import CACHED_TYPES, resolve

# Every frame repeats the header, so a longer one is left out.
MAX_HEADER_CHARS: Final = 2048
_PACKED: Final = int(Encoding.PACKED)


def _is_class(kind: graph.Type) -> TypeGuard[graph.Record]:
    return isinstance(kind, graph.Record) and kind.flavor is not graph.Flavor.TYPED_DICT


@lru_cache(CACHED_TYPES)
def header_of(source: graph.Type | type, _module_count: int) -> str:
    """Return "" if no class of the type can be mistaken. An import may change that, so pass ``len(sys.modules)``."""
    kind = source if isinstance(source, graph.Type) else classes.type_of(source)
    outer = [] if kind is None else graph.all_types(kind, enters=lambda each: not isinstance(each, graph.Record))
    records = list(filter(_is_class, outer))
    if not any(len(classes.lineage(each.cls)) > 1 or classes.has_twin(each) for each in records):
        return ""
    header = ",".join(" ".join(classes.lineage(each.cls)) for each in records)
    return header if len(header) <= MAX_HEADER_CHARS else ""


def _narrowed(kind: graph.Type, lineages: list[list[str]]) -> Any:
    """Return the annotation with the publisher's classes in place of their bases and of classes with their fields."""
    if isinstance(kind, graph.Named):
        return _narrowed(kind.inner, lineages)
    if (origin := get_origin(kind.annotation)) in (list, tuple, set, frozenset, dict) and get_args(kind.annotation):
        parts = (each if each is ... else _narrowed(resolve(each), lineages) for each in get_args(kind.annotation))
        return origin[tuple(parts)]
    members = kind.leaves if isinstance(kind, graph.Alternatives) else [kind]
    # A member with metadata is left as it is, so that its constraints still apply.
    plain = [each for each in members if get_origin(each.annotation) is not Annotated]
    records = {each: each.core for each in plain if _is_class(each.core)}
    chosen: list[Any] = []
    replaced = set()
    for lineage in lineages:
        for member in [each for each in records if classes.full_name(records[each].cls) in lineage] or records:
            found = classes.nearest_loaded(records[member].cls, lineage)
            if found and (own := classes.record_of(found[0], records[member])):
                chosen.append(own.annotation)
                replaced |= {member, *(each for each in records if classes.are_twins(records[each], own))}
    rest = [each for each in members if each not in replaced]
    rest = [each.annotation if each is kind or each in records else _narrowed(each, lineages) for each in rest]
    return Union[*chosen, *rest]


@lru_cache(CACHED_TYPES)
def _narrowed_reader(reader: Reader, header: str, _module_count: int) -> Reader:
    with suppress(*UNREADABLE):
        return reader_of(_narrowed(reader.type, [names.split() for names in header.split(",")]))
    return reader


def decode_event(payload: bytes, encoding: int, header: str, reader: Reader) -> Any:
    """Warns if the payload fits several members of a union, and nothing says which one it is. Raises ``Mismatch``."""
    if header:
        # A payload that does not fit the class in the header may still fit the subscriber's own type.
        with suppress(*UNREADABLE):
            return decode_event(payload, encoding, "", _narrowed_reader(reader, header, len(sys.modules)))
    if encoding == _PACKED and not reader.twins:
        try:
            return reader.quickly(payload)
        except UNREADABLE:
            pass
    value = decode_payload(payload, encoding, reader)
    if reader.twins and not wire.may_contain(payload, wire.CLASS_MARK):
        warn_of_guesses(reader, value, "give the publisher's topic the type {0} | {1}, or tag the classes")
    return value
