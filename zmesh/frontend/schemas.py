"""Reads the JSON schemas of functions and questions, for all frontends and for the commands of ``zmesh``.

A schema comes from another agent, so it may be malformed. Pass it through ``linked`` first, which resolves its
``$ref``. The result is cyclic if the type contains itself: never serialize it, and limit the depth of a walk.
"""

from __future__ import annotations

from typing import Any, Final

DEFINITIONS: Final = "#/$defs/"
_UNIONS: Final = ("anyOf", "oneOf")


def linked(schema: dict[str, Any]) -> dict[str, Any]:
    """A schema in which each ``$ref`` has the keywords of its definition. It is no larger than the original."""
    if not isinstance(schema.get("$defs"), dict):
        return schema
    root = dict(schema)
    references = []
    pending: list[Any] = [root]
    while pending:
        parent = pending.pop()
        if isinstance(parent, dict) and isinstance(parent.get("$ref"), str):
            references.append(parent)
        for key in parent if isinstance(parent, dict) else range(len(parent)):
            if isinstance(parent[key], dict | list):
                parent[key] = parent[key].copy()
                pending.append(parent[key])
    definitions = root.pop("$defs")
    for reference in references:
        _resolve(reference, definitions)
    return root


def _resolve(reference: dict[str, Any], definitions: dict[str, Any]) -> None:
    """A definition may be a reference itself. One that leads nowhere, or in a circle, accepts anything."""
    seen = set()
    while isinstance(name := reference.pop("$ref", None), str) and name not in seen:
        seen.add(name)
        definition = definitions.get(name.removeprefix(DEFINITIONS))
        if isinstance(definition, dict):
            reference |= definition | reference


def alternatives(schema: object) -> list[dict[str, Any]]:
    """The members of a union, however it is spelled or nested, each with one type; or else the schema itself."""
    found: list[dict[str, Any]] = []
    seen: set[int] = set()
    pending = [schema]
    while pending:
        each = pending.pop()
        if not isinstance(each, dict):
            found.append({})
        elif id(each) not in seen:
            seen.add(id(each))
            members = _members_of(each)
            if members:
                pending += reversed(members)
            elif isinstance(each.get("type"), list):
                found += [each | {"type": kind} for kind in each["type"]]
            else:
                found.append(each)
    return found


def _members_of(schema: dict[str, Any]) -> list[object]:
    for key in _UNIONS:
        if isinstance(schema.get(key), list):
            return list(schema[key])
    parts = schema.get("allOf")  # how early versions of pydantic add a description to a reference
    return list(parts) if isinstance(parts, list) and len(parts) == 1 and "type" not in schema else []


def split_definitions(schema: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """A schema without its ``$defs``, and those alone. They belong at the root of a schema that contains this one."""
    definitions = {"$defs": schema["$defs"]} if "$defs" in schema else {}
    return {key: value for key, value in schema.items() if key != "$defs"}, definitions
