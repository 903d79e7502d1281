"""Keeps the class of an event whose subscriber has a wider or a narrower type than its publisher.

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
from zmesh.serialization.encoding import UNREADABLE, Mismatch, Reader, decode_payload, warn_of_guesses
from zmesh.serialization.resolver import CACHED_TYPES, resolve

# Every frame repeats the header, so a longer one is left out.
MAX_HEADER_CHARS: Final = 2048
# In a header, this follows the event's own class, if its payload would also fit another class of the list.
OWN_CLASS: Final = "="
_PACKED: Final = int(Encoding.PACKED)


def _is_class(kind: graph.Type) -> TypeGuard[graph.Record]:
    return isinstance(kind, graph.Record) and kind.flavor is not graph.Flavor.TYPED_DICT


def _fits(own: graph.Record, other: graph.Record) -> bool:
    has_fields = own.is_array or all(field.key in own.keys for field in other.fields if field.is_required)
    return own is not other and has_fields and not own.contradicts(other)


@lru_cache(CACHED_TYPES)
def header_of(source: graph.Type | type, _module_count: int, sent: type | None = None) -> str:
    """Return "" if no class of the type can be mistaken. An import may change that, so pass ``len(sys.modules)``."""
    kind = source if isinstance(source, graph.Type) else classes.type_of(source)
    outer = [] if kind is None else graph.all_types(kind, enters=lambda each: not isinstance(each, graph.Record))
    records = list(filter(_is_class, outer))
    ambiguous = [graph.generic_origin(own.cls) for own in records if any(_fits(own, other) for other in records)]
    if not ambiguous and not any(len(classes.lineage(each.cls)) > 1 or classes.has_twin(each) for each in records):
        return ""
    marks = {classes.lineage(sent): f" {OWN_CLASS}"} if sent in ambiguous else {}
    header = ",".join(" ".join(names) + marks.get(names, "") for names in (classes.lineage(r.cls) for r in records))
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
def _readers(reader: Reader, header: str, _module_count: int) -> tuple[Reader, Reader]:
    """The narrowed reader and the subscriber's own. Neither takes one class of the header for another."""
    lineages = [names.split() for names in header.split(",")]
    sent = next((names for names in lineages if OWN_CLASS in names), [])
    members = reader.type.core.leaves if isinstance(reader.type.core, graph.Alternatives) else [reader.type]
    possible = [m for m in members if not (_is_class(m.core) and classes.is_other_member(m.core.cls, sent, lineages))]
    if not possible:
        raise Mismatch("", f"it is an instance of {sent[0]!r:.200}")
    kind = reader.type if len(possible) == len(members) else resolve(Union[*(each.annotation for each in possible)])
    own = Reader(kind, lineages)
    with suppress(*UNREADABLE):
        return Reader(resolve(_narrowed(kind, lineages)), lineages), own
    return own, own


def decode_event(payload: bytes, encoding: int, header: str, reader: Reader) -> Any:
    """Warns if the payload fits several members of a union, and nothing says which one it is. Raises ``Mismatch``."""
    if header:
        narrowed, reader = _readers(reader, header, len(sys.modules))
        # A payload that does not fit the class in the header may still fit the subscriber's own type.
        with suppress(*UNREADABLE):
            return decode_event(payload, encoding, "", narrowed)
    if encoding == _PACKED and not reader.twins:
        try:
            return reader.quickly(payload)
        except UNREADABLE:
            pass
    value = decode_payload(payload, encoding, reader)
    if reader.twins and not wire.may_contain(payload, wire.CLASS_MARK):
        warn_of_guesses(reader, value, "give the publisher's topic the type {0} | {1}, or tag the classes")
    return value
