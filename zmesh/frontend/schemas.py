"""Reads the JSON schemas of functions and questions, for all frontends and for the commands of ``zmesh``.

A schema comes from another agent, so it may be malformed. Pass it through ``linked`` first, which resolves its
``$ref``. The result is cyclic if the type contains itself: never serialize it, and limit the depth of a walk.

A *question* is a job's request for a user's input. Its schema describes the valid answers.
"""

from __future__ import annotations

from typing import Any, Final

# A ``$ref`` consists of this prefix and the name of a definition.
DEFINITIONS: Final = "#/$defs/"
_UNIONS: Final = ("anyOf", "oneOf")


def linked(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema with each ``$ref`` replaced by the keywords of its definition. The input is not modified.

    References to one definition share its nested objects, so the result does not grow as it would with full inlining.
    """
    if not isinstance(schema.get("$defs"), dict):
        return schema
    root = dict(schema)
    references = []
    pending: list[Any] = [root]
    # Copy every nested dict and list, and collect the copies that have a ``$ref``.
    while pending:
        parent = pending.pop()
        if isinstance(parent, dict) and isinstance(parent.get("$ref"), str):
            references.append(parent)
        keys = parent.keys() if isinstance(parent, dict) else range(len(parent))
        for key in keys:
            if isinstance(parent[key], dict | list):
                parent[key] = parent[key].copy()
                pending.append(parent[key])
    definitions = root.pop("$defs")
    for reference in references:
        _resolve(reference, definitions)
    return root


def _resolve(reference: dict[str, Any], definitions: dict[str, Any]) -> None:
    """Merge a definition into ``reference``, in place. The reference's own keywords take precedence.

    The definition may itself be a reference. A dangling or circular reference adds no constraint.
    """
    seen: set[str] = set()
    while True:
        name = reference.pop("$ref", None)
        if not isinstance(name, str) or name in seen:
            return
        seen.add(name)
        definition = definitions.get(name.removeprefix(DEFINITIONS))
        if isinstance(definition, dict):
            for keyword, value in definition.items():
                reference.setdefault(keyword, value)


def alternatives(schema: object) -> list[dict[str, Any]]:
    """Flatten a union into a list of its members. Any other schema gives a list with only that schema.

    For example, ``{"type": ["string", "null"]}`` gives ``[{"type": "string"}, {"type": "null"}]``. Unions that use
    ``anyOf`` or ``oneOf`` are flattened too, at any depth.
    """
    found: list[dict[str, Any]] = []
    seen: set[int] = set()
    pending = [schema]
    while pending:
        current = pending.pop()
        if not isinstance(current, dict):
            # Anything that is not an object becomes the empty schema, which allows any value.
            found.append({})
        elif id(current) not in seen:
            seen.add(id(current))
            members = _members_of(current)
            if members:
                pending += reversed(members)
            elif isinstance(current.get("type"), list):
                found += [current | {"type": kind} for kind in current["type"]]
            else:
                found.append(current)
    return found


def _members_of(schema: dict[str, Any]) -> list[object]:
    for key in _UNIONS:
        if isinstance(schema.get(key), list):
            return list(schema[key])
    # Early versions of pydantic wrap a single reference in ``allOf`` to add a description to it.
    parts = schema.get("allOf")
    return list(parts) if isinstance(parts, list) and len(parts) == 1 and "type" not in schema else []


def split_definitions(schema: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return ``(the schema without "$defs", a dict with only "$defs")``.

    Use this to embed the schema in a larger one, because the definitions must move to the root of that larger schema.
    """
    definitions = {"$defs": schema["$defs"]} if "$defs" in schema else {}
    return {key: value for key, value in schema.items() if key != "$defs"}, definitions
