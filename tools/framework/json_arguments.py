"""Parses the JSON of arguments that a user has typed or saved, and finds fields that the function would ignore.

Numbers keep the digits with which they were written, so that ``1.10`` reaches a ``Decimal`` parameter unchanged.

The search for unknown fields treats every JSON schema as a union, whose alternatives are its *members*. A field is
unknown if no member accepts it.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from zmesh.frontend.schemas import alternatives

Schema = dict[str, Any]

# At most this many unknown fields are reported, because looking for a similar name is slow.
MAX_COMPARED_FIELDS: Final = 20
# For the same reason, only the start of a long name is compared.
MAX_COMPARED_CHARS: Final = 200
# How similar two names must be for one to count as a misspelling of the other.
MISSPELT_RATIO: Final = 0.8
# This key names a value's class in a union, and is no field.
_CLASS_KEY: Final = "$zmesh_class"
_INDEX: Final = re.compile(r"\[\d+\]")


# -- numbers that keep their digits ------------------------------------------------------------------------------------


class _Number(float):
    """A float that is written as it was typed, because the parameter may be a ``Decimal``."""

    text: str


def _decode_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("number out of range")
    if repr(number) == text:
        return number
    verbatim = _Number(number)
    verbatim.text = text
    return verbatim


def _encode_number(value: object) -> msgspec.Raw:
    if not isinstance(value, _Number):
        raise TypeError(f"a {type(value).__name__} cannot be written as JSON")
    return msgspec.Raw(value.text)


parse_json: Final = msgspec.json.Decoder(float_hook=_decode_float).decode
arguments_json: Final = msgspec.json.Encoder(enc_hook=_encode_number).encode


# -- unknown fields ----------------------------------------------------------------------------------------------------


class _PendingValue(NamedTuple):
    """A part of the arguments that has yet to be checked. Within a union, several schemas may apply to it."""

    path: str
    schemas: list[Schema]
    value: object


class _UnknownField(NamedTuple):
    path: str
    name: str
    # The object that has the field, and the members that describe that object.
    parent: dict[str, Any]
    parent_schemas: list[Schema]


def unknown_fields(schema: Schema, value: object) -> Iterator[tuple[str, str | None]]:
    """Yield the path of each field of ``value`` that the schema lacks, and the name that was probably meant, or None.

    An example is ``("pages[0].titel", "title")``. The schema's ``$ref`` entries must have been resolved by
    ``frontend.schemas.linked``.
    """
    reported: set[str] = set()
    for field in _find_unknown_fields(schema, value):
        # A field is reported only once for all items of a list.
        without_indexes = _INDEX.sub("", field.path)
        if without_indexes in reported:
            continue
        reported.add(without_indexes)
        known_names = [name for member in field.parent_schemas for name in member["properties"]]
        yield field.path, _intended_name(field.name, known_names, field.parent)
        if len(reported) >= MAX_COMPARED_FIELDS:
            return


def _find_unknown_fields(schema: Schema, value: object) -> Iterator[_UnknownField]:
    """Walk a value depth first, together with its schema."""
    pending = [_PendingValue("", [schema], value)]
    while pending:
        path, schemas, current = pending.pop()
        members = alternatives({"anyOf": schemas})
        takes_anything = any("type" not in member and "enum" not in member for member in members)
        if takes_anything:
            continue

        arrays = [member for member in members if member.get("type") == "array"]
        objects = [member for member in members if member.get("type") == "object"]
        children: list[_PendingValue] = []
        if isinstance(current, list) and arrays:
            children = _nested_items(path, arrays, current)
        elif isinstance(current, dict) and objects:
            for name, child in current.items():
                child_path = f"{path}.{name}".removeprefix(".")
                child_schemas = _field_schemas(objects, name)
                if not child_schemas and name != _CLASS_KEY:
                    yield _UnknownField(child_path, name, parent=current, parent_schemas=objects)
                elif child_schemas and _is_nested(child):
                    children.append(_PendingValue(child_path, child_schemas, child))
        pending += reversed(children)


def _nested_items(path: str, arrays: list[Schema], items: list[object]) -> list[_PendingValue]:
    """Return the items of a list that can contain fields themselves."""
    return [
        _PendingValue(f"{path}[{index}]", _item_schemas(arrays, index), item)
        for index, item in enumerate(items)
        if _is_nested(item)
    ]


def _is_nested(value: object) -> bool:
    return isinstance(value, dict | list)


def _item_schemas(arrays: list[Schema], index: int) -> list[Schema]:
    """The schemas that the array members of a union have for the item at ``index``."""
    items = []
    for array in arrays:
        fixed = array.get("prefixItems")
        if isinstance(fixed, list) and index < len(fixed):
            items.append(fixed[index])
        else:
            items.append(array.get("items", {}))
    return items


def _field_schemas(objects: list[Schema], key: str) -> list[Schema]:
    """The schemas that the members of a union have for a key."""
    found = []
    for member in objects:
        properties = member.get("properties")
        if isinstance(properties, dict) and key in properties:
            found.append(properties[key])
        elif not isinstance(properties, dict) or member.get("additionalProperties", False) is not False:
            # This member accepts any key, as a dict does.
            found.append(member.get("additionalProperties", {}))
    return found


def _intended_name(key: str, known: list[str], given: dict[str, Any]) -> str | None:
    """Return the absent field of which ``key`` is probably a misspelling, or None."""
    absent = {name.casefold(): name for name in known if name not in given}
    close = difflib.get_close_matches(key[:MAX_COMPARED_CHARS].casefold(), absent, n=1, cutoff=MISSPELT_RATIO)
    if not close:
        return None
    meant = absent[close[0]]
    # A model with the alias ``pageCount`` may also accept the name ``page_count``, which its schema does not say.
    is_alias = meant != meant.lower() or "-" in meant
    is_snake_case_of_alias = key.islower() and key.replace("_", "") == meant.lower().replace("-", "")
    return None if is_alias and is_snake_case_of_alias else meant
