"""``$ref`` and ``$defs`` in the JSON schemas of functions.

A recursive or large type is described by references of the form ``#/$defs/NAME`` to definitions at the schema's root.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

Schema = dict[str, Any]

PREFIX: Final = "#/$defs/"
# The value of each of these JSON Schema keywords is a schema, or a list of schemas.
_WITH_SCHEMAS: Final = (
    "items",
    "prefixItems",
    "contains",
    "additionalProperties",
    "propertyNames",
    "contentSchema",
    "anyOf",
    "oneOf",
    "allOf",
    "not",
    "if",
    "then",
    "else",
)
# The value of each of these keywords maps names to schemas.
_WITH_NAMED_SCHEMAS: Final = ("properties", "patternProperties", "$defs")


def subschemas(schema: Schema) -> Iterator[Schema]:
    """The schema and all schemas within it. References are not followed, and defaults or examples are not schemas."""
    pending = [schema]
    while pending:
        current = pending.pop()
        parts: list[Any] = []
        for key in _WITH_SCHEMAS:
            part = current.get(key)
            parts += part if isinstance(part, list) else [part]
        for key in _WITH_NAMED_SCHEMAS:
            if isinstance(current.get(key), dict):
                parts += current[key].values()
        pending += [part for part in parts if isinstance(part, dict)]
        # Its parts are already collected, so the caller may change the schema in place.
        yield current


def referenced_name(schema: Mapping[str, Any]) -> str | None:
    """Return the NAME in ``{"$ref": "#/$defs/NAME"}``, or None if the schema has no such reference."""
    reference = schema.get("$ref")
    return reference.removeprefix(PREFIX) if isinstance(reference, str) and reference.startswith(PREFIX) else None


def copied(schema: Mapping[str, Any]) -> Schema:
    """Return a deep copy. Unlike ``copy.deepcopy``, this does not recurse, so any depth of nesting works."""
    root = dict(schema)
    pending: list[Any] = [root]
    while pending:
        current = pending.pop()
        for key, part in list(current.items() if isinstance(current, dict) else enumerate(current)):
            if isinstance(part, dict | list):
                current[key] = part.copy()
                pending.append(current[key])
    return root
