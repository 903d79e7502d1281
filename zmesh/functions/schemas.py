"""The JSON schemas of the types that functions take and return."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import PurePath
from typing import Any, Final

import msgspec

from zmesh.functions.encoding import TIME_EXAMPLES, adapter_of, is_array_type


def schema_of(kind: Any, *, is_result: bool = False) -> dict[str, Any]:
    """The JSON schema of a type that ``readable`` has returned. It has no ``$ref``, which many MCP clients reject."""
    try:
        (root,), named = msgspec.json.schema_components([kind], schema_hook=partial(_schema, is_result=is_result))
    except TypeError:  # it exists only in MessagePack, as ``Ext`` does
        return {}
    schema: dict[str, Any] = _inlined(root, named)
    _complete(msgspec.inspect.type_info(kind), schema)
    return schema


def _schema(kind: Any, *, is_result: bool) -> dict[str, Any]:
    if kind is object:
        return {"description": "any value"}
    if is_array_type(kind):
        return {
            "type": "array",
            "items": {},
            "format": "ndarray",
            "description": "an array of numbers, as nested lists",
        }
    if issubclass(kind, PurePath):
        return {"type": "string", "format": "path"}
    try:
        schema = adapter_of(kind).json_schema(mode="serialization" if is_result else "validation")
    except sys.modules["pydantic"].PydanticUserError:  # a model with an array
        return {"title": kind.__name__}
    return _inlined(schema, schema.pop("$defs", {})) or {"description": "any value"}


_WITH_SCHEMAS: Final = (
    "items",
    "additionalProperties",
    "propertyNames",
    "anyOf",
    "oneOf",
    "allOf",
    "prefixItems",
    "not",
)
_WITH_NAMED_SCHEMAS: Final = ("properties", "patternProperties")
_LEFT_OUT: Final = ("$ref", "discriminator", "uniqueItems")  # one refers to others; a set takes an item twice


def _inlined(schema: Any, named: dict[str, Any], within: tuple[str, ...] = ()) -> Any:
    """A type that contains itself is described once, and accepts anything of its kind below that."""
    if isinstance(schema, list):
        return [_inlined(each, named, within) for each in schema]
    if not isinstance(schema, dict):
        return schema
    flat = {key: value for key, value in schema.items() if key not in _LEFT_OUT}
    flat |= {key: _inlined(flat[key], named, within) for key in _WITH_SCHEMAS if key in flat}
    for key in _WITH_NAMED_SCHEMAS:
        if key in flat:
            flat[key] = {name: _inlined(each, named, within) for name, each in flat[key].items()}
    if "$ref" not in schema:
        return flat
    name = schema["$ref"].rpartition("/")[2]
    if name in within:
        return {key: named[name][key] for key in ("title", "type") if key in named[name]} | flat
    return _inlined(named[name], named, (*within, name)) | flat


# The formats "date-time" and "time" demand a time zone, and validators would refuse a result without one.
_TIMES: Final[dict[type, tuple[str, str]]] = {
    msgspec.inspect.DateTimeType: ("iso-date-time", "datetime"),
    msgspec.inspect.TimeType: ("iso-time", "time"),
    msgspec.inspect.DateType: ("date", "date"),
    msgspec.inspect.TimeDeltaType: ("duration", "duration"),
}


def _complete(info: Any, schema: Any) -> None:
    """Add what msgspec checks and does not describe: the form of times, and the keys of dicts that are no free text."""
    types = msgspec.inspect
    if not isinstance(schema, dict):
        return
    for member in schema.get("anyOf", ()):
        _complete(info, member)
    if isinstance(info, types.Metadata):
        _complete(info.type, schema)
    elif isinstance(info, types.UnionType):
        for each in info.types:
            _complete(each, schema)
    elif type(info) in _TIMES and schema.get("type") == "string":
        _describe_time(info, schema)
    elif isinstance(info, types.DictType) and schema.get("type") == "object" and "title" not in schema:
        if keys := _keys(info.key_type):
            schema["propertyNames"] = keys
        _complete(info.value_type, schema.get("additionalProperties"))
    else:
        for part, described in _pairs(info, schema):
            _complete(part, described)


def _describe_time(info: Any, schema: dict[str, Any]) -> None:
    form, example = _TIMES[type(info)]
    schema.setdefault("format", form)
    if getattr(info, "tz", None) is None:
        schema.setdefault("examples", [TIME_EXAMPLES[example]])


def _pairs(info: Any, schema: dict[str, Any]) -> list[tuple[Any, Any]]:
    """The parts of a collection or a class, each with its schema."""
    if isinstance(info, msgspec.inspect.CollectionType):
        return [(info.item_type, schema.get("items"))]
    fields = getattr(info, "fields", ())
    tag = schema.get("properties", {}).get(getattr(info, "tag_field", None))
    if tag and tag.get("enum") != [info.tag]:
        return []  # another member of a union
    if "prefixItems" in schema:  # the tag of a Struct comes before its fields
        parts = getattr(info, "item_types", [field.type for field in fields])
        return list(zip(reversed(parts), reversed(schema["prefixItems"]), strict=False))
    return [(field.type, schema.get("properties", {}).get(field.encode_name)) for field in fields]


def _keys(info: Any) -> dict[str, Any]:
    if isinstance(info, msgspec.inspect.IntType):
        return {"pattern": "^-?(0|[1-9][0-9]*)$"}
    if isinstance(info, msgspec.inspect.LiteralType):
        return {"enum": [str(each) for each in info.values]}
    if isinstance(info, msgspec.inspect.EnumType):
        return {"enum": [str(each.value) for each in info.cls]}
    return {}
