"""The JSON of arguments that a user has typed or saved: its numbers keep their digits, and no field is lost unseen."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from zmesh.frontend.schemas import alternatives

Schema = dict[str, Any]

MAX_COMPARED_FIELDS: Final = 20  # unknown fields that are reported; looking for a similar name is slow
MISSPELT_RATIO: Final = 0.8  # how similar two names must be for one to count as a misspelling of the other
_CLASS_KEY: Final = "$zmesh_class"  # names the class in a union
_INDEX: Final = re.compile(r"\[\d+\]")


class _Number(float):
    """A float that is written as it was typed, because the parameter may be a ``Decimal``."""

    text: str


def _number(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("number out of range")
    if repr(number) == text:
        return number
    typed = _Number(number)
    typed.text = text
    return typed


def _as_typed(value: object) -> msgspec.Raw:
    if not isinstance(value, _Number):
        raise TypeError(f"a {type(value).__name__} cannot be written as JSON")
    return msgspec.Raw(value.text)


parse_json: Final = msgspec.json.Decoder(float_hook=_number).decode
arguments_json: Final = msgspec.json.Encoder(enc_hook=_as_typed).encode


def unknown_fields(schema: Schema, value: object) -> Iterator[tuple[str, str | None]]:
    """The path of each field that a linked schema does not know, with the absent field that was probably meant."""
    reported: set[str] = set()
    pending: list[tuple[str, list[Schema], object]] = [("", [schema], value)]
    while pending and len(reported) < MAX_COMPARED_FIELDS:
        path, schemas, current = pending.pop()
        members = alternatives({"anyOf": schemas})
        if any("type" not in each and "enum" not in each for each in members):
            continue  # it takes anything
        parts: list[tuple[str, list[Schema], object]] = []
        if isinstance(current, list):
            arrays = [each for each in members if each.get("type") == "array"]
            parts = [(f"{path}[{at}]", _items(arrays, at), part) for at, part in enumerate(current) if _is_nested(part)]
        elif isinstance(current, dict):
            objects = [each for each in members if each.get("type") == "object"]
            for key, part in current.items() if objects else ():
                inner = f"{path}.{key}".removeprefix(".")
                if known := _fields(objects, key):
                    parts += [(inner, known, part)] if _is_nested(part) else []
                elif (
                    key != _CLASS_KEY and len(reported) < MAX_COMPARED_FIELDS and _INDEX.sub("", inner) not in reported
                ):
                    reported.add(_INDEX.sub("", inner))
                    yield inner, _meant(key, [name for each in objects for name in each["properties"]], current)
        pending += [part for part in reversed(parts) if part[1]]


def _is_nested(value: object) -> bool:
    return isinstance(value, dict | list)


def _items(arrays: list[Schema], at: int) -> list[Schema]:
    items = []
    for array in arrays:
        fixed = array.get("prefixItems")
        items.append(fixed[at] if isinstance(fixed, list) and at < len(fixed) else array.get("items", {}))
    return items


def _fields(objects: list[Schema], key: str) -> list[Schema]:
    """The schemas that the members of a union have for a key."""
    found = []
    for each in objects:
        properties = each.get("properties")
        if isinstance(properties, dict) and key in properties:
            found.append(properties[key])
        elif not isinstance(properties, dict) or each.get("additionalProperties", False) is not False:
            found.append(each.get("additionalProperties", {}))
    return found


def _meant(key: str, known: list[str], given: dict[str, Any]) -> str | None:
    """A model with the alias ``pageCount`` may also accept the name ``page_count``, which its schema does not say."""
    absent = {name.casefold(): name for name in known if name not in given}
    close = difflib.get_close_matches(key[:200].casefold(), absent, n=1, cutoff=MISSPELT_RATIO)
    if not close:
        return None
    meant = absent[close[0]]
    is_alias = meant != meant.lower() or "-" in meant
    is_own_name = key.islower() and key.replace("_", "") == meant.lower().replace("-", "")
    return None if is_alias and is_own_name else meant
