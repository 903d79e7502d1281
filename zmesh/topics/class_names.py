"""Keeps the class of an event whose subscriber has a wider or a narrower type than its publisher.

A payload is that of ``zmesh.pack(value, Type)``, which names a class only if the publisher's own type allows several.
So the publisher lists the classes of its type in a header, and the subscriber narrows its own type to them.

For example, a publisher sends a ``Dog``, and a subscriber expects an ``Animal``. The payload has only the dog's fields,
but the header is ``pets:Dog pets:Animal``. If the subscriber has loaded ``Dog``, it decodes the payload as one.

A header has one *lineage* for each class of the publisher's type, separated by commas. A lineage is the name of a class
followed by the names of its bases, separated by spaces. *Twins* are different classes that are encoded alike.

Types are given as nodes of the serializer's type ``graph``, in variables named ``kind``:

- A ``Record`` is a class with fields.
- ``Alternatives`` is a union, and its ``leaves`` are its members.
- ``Named`` is an alias or a forward reference. A node's ``core`` is the type behind any aliases and ``Annotated``.

A ``Reader`` decodes payloads of one type. Its ``twins`` are those that occur together in a union of that type.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Any, Final, TypeGuard, Union, get_args, get_origin

from zmesh.base.model import Encoding
from zmesh.serialization import classes, graph, wire
from zmesh.serialization.encoding import UNREADABLE, Mismatch, Reader, decode_payload, warn_of_guesses
from zmesh.serialization.resolver import CACHED_TYPES, resolve

# Every frame repeats the header, so a longer one is left out.
MAX_HEADER_CHARS: Final = 2048
# In a header, this follows the event's own class, if its payload would also fit another class of the list.
# For example, a ``Dog`` on a topic of the type ``Cat | Dog`` may have the header ``pets:Cat,pets:Dog =``.
OWN_CLASS: Final = "="
_PACKED: Final = int(Encoding.PACKED)

Lineage = list[str]


def _is_class(kind: graph.Type) -> TypeGuard[graph.Record]:
    return isinstance(kind, graph.Record) and kind.flavor is not graph.Flavor.TYPED_DICT


# -- the publisher's side ----------------------------------------------------------------------------------------------


@lru_cache(CACHED_TYPES)
def header_of(source: graph.Type | type, _module_count: int, sent: type | None = None) -> str:
    """Return the header for a publisher's type, or "" if none of its classes can be mistaken for another.

    Args:
        source: The type of the topic, or the class of the event.
        _module_count: Pass ``len(sys.modules)``. It invalidates the cache after an import, which may add a twin.
        sent: The class of the event. It is marked in the header if its payload is ambiguous.
    """
    kind = source if isinstance(source, graph.Type) else classes.type_of(source)
    if kind is None:
        return ""
    # Look into unions and containers, but not into the fields of a class.
    outer_types = graph.all_types(kind, enters=lambda inner: not isinstance(inner, graph.Record))
    records = list(filter(_is_class, outer_types))
    ambiguous = _ambiguous_classes(records)
    if not ambiguous and not any(map(_has_base_or_twin, records)):
        return ""

    entries = []
    for record in records:
        lineage = classes.lineage(record.cls)
        # Mark the entry of the event's own class.
        if sent in ambiguous and lineage == classes.lineage(sent):
            lineage = (*lineage, OWN_CLASS)
        entries.append(" ".join(lineage))
    header = ",".join(entries)
    return header if len(header) <= MAX_HEADER_CHARS else ""


def _ambiguous_classes(records: list[graph.Record]) -> list[Any]:
    """Return the classes whose payloads would also be valid for another one of ``records``."""
    return [
        graph.generic_origin(record.cls)
        for record in records
        if any(_could_be_read_as(record, other) for other in records)
    ]


def _could_be_read_as(own: graph.Record, other: graph.Record) -> bool:
    """Whether the payload of an instance of ``own`` would also be valid for another class."""
    # A class that is encoded as an array has no keys that could tell it apart.
    has_fields = own.is_array or all(field.key in own.keys for field in other.fields if field.is_required)
    # Classes contradict each other if they have different tags, or different values in a ``Literal`` field.
    return own is not other and has_fields and not own.contradicts(other)


def _has_base_or_twin(record: graph.Record) -> bool:
    return len(classes.lineage(record.cls)) > 1 or classes.has_twin(record)


# -- the subscriber's side ---------------------------------------------------------------------------------------------


def decode_event(payload: bytes, encoding: int, header: str, reader: Reader) -> Any:
    """Decode an event for a subscriber. Raises ``Mismatch`` if the event does not fit the subscriber's type.

    Warns if the payload fits several members of a union, and nothing says which one it is.
    """
    if header:
        # Try the publisher's classes first. The narrowed reader has all that the header says, so that call needs none.
        narrowed, fallback = _readers_for_header(reader, header, len(sys.modules))
        try:
            return decode_event(payload, encoding, "", narrowed)
        except UNREADABLE:
            # A payload that does not fit those classes may still fit the subscriber's own type.
            reader = fallback

    if encoding == _PACKED and not reader.twins:
        try:
            return reader.quickly(payload)
        except UNREADABLE:
            pass  # The slower decoder below either succeeds, or explains the mismatch.
    value = decode_payload(payload, encoding, reader)
    if reader.twins and not wire.may_contain(payload, wire.CLASS_MARK):
        # The payload names no class, so the decoder may have guessed. The placeholders get the twins' names.
        warn_of_guesses(reader, value, "give the publisher's topic the type {0} | {1}, or tag the classes")
    return value


@lru_cache(CACHED_TYPES)
def _readers_for_header(reader: Reader, header: str, _module_count: int) -> tuple[Reader, Reader]:
    """Return a reader for the narrowed type, and one for the subscriber's own type as a fallback.

    Both leave out the classes that the header rules out. Raises ``Mismatch`` if no class remains.
    """
    lineages = [entry.split() for entry in header.split(",")]
    kind = _without_excluded_classes(reader.type, lineages)
    fallback = Reader(kind, lineages)
    try:
        narrowed = Reader(resolve(_narrowed(kind, lineages)), lineages)
    except UNREADABLE:
        narrowed = fallback
    return narrowed, fallback


def _without_excluded_classes(kind: graph.Type, lineages: list[Lineage]) -> graph.Type:
    """Remove the classes that the event cannot be, given the header's ``OWN_CLASS`` mark. Raises ``Mismatch``.

    The header ``pets:Cat,pets:Dog =`` turns ``Cat | Dog`` into ``Dog``, and is a mismatch for a subscriber of ``Cat``.
    A header without the mark excludes nothing.
    """
    event_lineage = next((lineage for lineage in lineages if OWN_CLASS in lineage), [])
    members = kind.core.leaves if isinstance(kind.core, graph.Alternatives) else [kind]
    possible = []
    for member in members:
        # A class that the publisher does not list may be a renamed copy, so it is never ruled out.
        is_ruled_out = _is_class(member.core) and classes.is_other_member(member.core.cls, event_lineage, lineages)
        if not is_ruled_out:
            possible.append(member)
    if not possible:
        raise Mismatch("", f"it is an instance of {event_lineage[0]!r:.200}")
    if len(possible) == len(members):
        return kind
    return resolve(Union[*(member.annotation for member in possible)])


def _narrowed(kind: graph.Type, lineages: list[Lineage]) -> Any:
    """Return the annotation of a subscriber's type, with the publisher's classes in place of their bases and twins.

    For example, the lineage ``pets:Dog pets:Animal`` turns ``list[Animal] | None`` into ``list[Dog] | None``.
    """
    if isinstance(kind, graph.Named):
        return _narrowed(kind.inner, lineages)
    if get_origin(kind.annotation) in (list, tuple, set, frozenset, dict) and get_args(kind.annotation):
        return _narrowed_container(kind.annotation, lineages)
    if isinstance(kind, graph.Alternatives):
        return _narrowed_union(kind.leaves, lineages)
    substitutes, _ = _find_substitutes(_replaceable_classes([kind]), lineages)
    return Union[*(substitutes or [kind.annotation])]


def _narrowed_container(annotation: Any, lineages: list[Lineage]) -> Any:
    # The ellipsis of ``tuple[int, ...]`` is no type.
    arguments = [item if item is ... else _narrowed(resolve(item), lineages) for item in get_args(annotation)]
    return get_origin(annotation)[tuple(arguments)]


def _narrowed_union(members: Sequence[graph.Type], lineages: list[Lineage]) -> Any:
    """Return the union of the publisher's classes and of the members that those do not replace."""
    replaceable = _replaceable_classes(members)
    substitutes, replaced = _find_substitutes(replaceable, lineages)
    kept = []
    for member in members:
        if member not in replaceable:
            # The member may be a container with classes inside.
            kept.append(_narrowed(member, lineages))
        elif member not in replaced:
            kept.append(member.annotation)
    return Union[*substitutes, *kept]


def _replaceable_classes(members: Sequence[graph.Type]) -> dict[graph.Type, graph.Record]:
    """Map the members that are classes to their records, except ``Annotated`` ones, whose constraints must stay."""
    unconstrained = [member for member in members if get_origin(member.annotation) is not Annotated]
    return {member: member.core for member in unconstrained if _is_class(member.core)}


def _find_substitutes(
    replaceable: dict[graph.Type, graph.Record], lineages: list[Lineage]
) -> tuple[list[Any], set[graph.Type]]:
    """Return the publisher's classes that can stand in for these members, and the members that they replace.

    With the lineage ``pets:Dog pets:Animal``, the substitute ``Dog`` replaces ``Animal``, and any twin of ``Dog``.
    """
    substitutes = []
    replaced = set()
    for lineage in lineages:
        named = [member for member, record in replaceable.items() if classes.full_name(record.cls) in lineage]
        # If the lineage names no member, try them all: the publisher may have the same class in another module.
        for member in named or replaceable:
            substitute = _most_specific_loaded(replaceable[member], lineage)
            if substitute is None:
                continue
            substitutes.append(substitute.annotation)
            replaced.add(member)
            replaced.update(other for other, record in replaceable.items() if classes.are_twins(record, substitute))
    return substitutes, replaced


def _most_specific_loaded(expected: graph.Record, lineage: Lineage) -> graph.Record | None:
    """Return the most specific class of a lineage that this process has loaded, and that can replace ``expected``."""
    found = classes.nearest_loaded(expected.cls, lineage)
    if found is None:
        return None
    loaded_class, _ = found
    return classes.record_of(loaded_class, expected)
