"""Adds each function of the mesh to the OpenAPI document, as an operation of its own.

A client that is generated from the document then has one typed method per function. The functions' JSON schemas are
rewritten into the subset that such generators understand.
"""

from __future__ import annotations

import contextlib
import re
import zlib
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote

from zmesh import FunctionInfo
from zmesh.frontend.schemas import DEFINITIONS

_COMPONENTS: Final = "#/components/schemas/"
# The value of a keyword in the first tuple is a schema. The value of one in the second is a list of schemas.
_SCHEMA_KEYWORDS: Final = ("items", "additionalProperties", "propertyNames", "not")
_SCHEMA_LIST_KEYWORDS: Final = ("anyOf", "oneOf", "allOf", "prefixItems")
# Each function gets these parameters of the general operation ``request``, because most calls need them.
_COMMON_PARAMS: Final = ("timeout_s", "idempotent")


def add_functions(document: dict[str, Any], functions: Iterable[FunctionInfo]) -> None:
    """Add an operation for each function to ``document``, the gateway's OpenAPI document.

    A concrete path such as ``/v1/request/add`` takes precedence over the template ``/v1/request/{to}`` in OpenAPI.
    """
    general = document["paths"]["/v1/request/{to}"]["post"]
    params = [each for each in general["parameters"] if each["name"] in _COMMON_PARAMS]
    schemas = _Schemas(document["components"]["schemas"])
    names: set[str] = set()
    for info in functions:
        name = "_".join(["call", *re.findall(r"[A-Za-z0-9]+", info.name)])
        # Add a checksum if the name collides with another, or if the function's name has no letters or digits.
        if _folded(name) in names or name == "call":
            name += f"_{zlib.crc32(info.name.encode()):08x}"
        names.add(_folded(name))
        # The schema comes from another agent. If it is nested too deeply, skip the function.
        with contextlib.suppress(RecursionError):
            operation = _call_operation(info, name, schemas, general["responses"]["default"]["content"])
            document["paths"][f"/v1/request/{quote(info.name, safe='')}"] = {"post": operation | {"parameters": params}}
            if info.durable:
                _add_job_operations(
                    document["paths"], info, name.removeprefix("call"), operation, schemas.add(info.result)
                )


def _call_operation(info: FunctionInfo, name: str, schemas: _Schemas, error_content: object) -> dict[str, object]:
    """Describe the call of one function. ``name`` is the operation's id."""
    summary, _, more = info.description.partition("\n\n")
    # "call_get_user" becomes "GetUser".
    title = "".join(word[:1].upper() + word[1:] for word in name.split("_")[1:])
    arguments = schemas.add({**info.arguments, "title": f"{title}Arguments"})
    result = schemas.add(info.result)
    text = {"schema": {"type": "string"}}
    content: dict[str, object]
    if info.stream:
        outcome = "its items"
        content = {
            "application/jsonl": text | {"x-item": result},
            "text/event-stream": text | {"x-events": {"item": result}},
        }
    else:
        outcome = "its result"
        content = {
            "application/json": {"schema": result},
            "text/event-stream": text | {"x-events": {"result": result}},
        }
    failures = {"422": "the arguments are invalid, and the function was not run", "default": "it failed"}
    if info.raises:
        failures = {"409": f"the function raised {' or '.join(info.raises)}"} | failures
    return {
        "operationId": name,
        "tags": ["functions"],
        "summary": " ".join(summary.split()) or info.name,
        "description": more,
        "requestBody": {"required": True, "content": {"application/json": {"schema": arguments}}},
        "responses": {
            "200": {"description": outcome, "content": content},
            **{status: {"description": words, "content": error_content} for status, words in failures.items()},
        },
    }


def _add_job_operations(
    paths: dict[str, Any], info: FunctionInfo, suffix: str, call: dict[str, object], result: object
) -> None:
    """Add the two operations on jobs that have the function's own types: spawning, and waiting for the result.

    ``suffix`` ends their ids, as "_resize" does in "spawn_resize". ``call`` is the operation that calls the function
    directly, and ``result`` is the schema of its result.
    """
    path = f"/v1/jobs/{quote(info.name, safe='')}"
    spawn = paths["/v1/jobs/{function}"]["post"]
    wait = paths["/v1/jobs/{function}/{id}/result"]["get"]

    def specialized(general: dict[str, Any], name: str) -> dict[str, Any]:
        """Copy a general operation for this function, whose name is now a fixed part of the path."""
        parameters = [parameter for parameter in general["parameters"] if parameter["name"] != "function"]
        return general | {"operationId": name + suffix, "tags": ["functions"], "parameters": parameters}

    done = {"200": {"description": "the job's result", "content": {"application/json": {"schema": result}}}}
    paths[path] = {"post": specialized(spawn, "spawn") | {"requestBody": call["requestBody"]}}
    paths[f"{path}/{{id}}/result"] = {"get": specialized(wait, "result_of") | {"responses": wait["responses"] | done}}


def _folded(name: str) -> str:
    """A name as generators compare it: ``getUser`` and ``get_user`` would become the same file or class."""
    return name.replace("_", "").lower()


class _Schemas:
    """Moves classes and enumerations into the components, so that a generated client has one class for each.

    For example, ``{"type": "array", "items": {"title": "User", "properties": ...}}`` adds the component "User", and
    becomes ``{"type": "array", "items": {"$ref": "#/components/schemas/User"}}``. An equal class in another function
    shares that component. A different class with the same title becomes "User2".
    """

    def __init__(self, components: dict[str, Any]) -> None:
        self._components = components
        self._folded_names = {_folded(name) for name in components}
        # This maps a schema's title and content to its component's name, so that equal schemas share one.
        self._name_by_content: dict[str, str] = {}
        # For each distinct ``$defs``, this maps its old references to the new ones.
        self._references_by_defs: dict[str, dict[str, str]] = {}

    def add(self, root: dict[str, Any]) -> dict[str, Any]:
        """Add a schema's ``$defs`` and classes to the components, and return the schema that refers to them."""
        definitions = root.get("$defs")
        if not isinstance(definitions, dict):
            return self._rewrite(root, {})
        identity = repr(definitions)
        if identity not in self._references_by_defs:
            self._references_by_defs[identity] = self._add_definitions(definitions)
        return self._rewrite(root, self._references_by_defs[identity])

    def _add_definitions(self, definitions: dict[str, Any]) -> dict[str, str]:
        """Make a component of each definition. Returns the new target of each old ``$ref``."""
        # Definitions may refer to each other, so all get their names first.
        names = {key: self._reserve_name(_identifier(key) or "Type") for key in definitions}
        references = {DEFINITIONS + key: _COMPONENTS + name for key, name in names.items()}
        for key, name in names.items():
            self._components[name] = self._rewrite_inline(definitions[key], references) | {"title": name}
        return references

    def _rewrite(self, given: object, references: dict[str, str]) -> dict[str, Any]:
        """Rewrite a schema and its subschemas. A named class or enumeration becomes a ``$ref``."""
        return self._move_to_components(self._rewrite_inline(given, references))

    def _rewrite_inline(self, given: object, references: dict[str, str]) -> dict[str, Any]:
        """Like ``_rewrite``, but move only subschemas. ``references`` maps each old ``$ref`` to its new target."""
        if not isinstance(given, dict):
            return {}
        # Keywords such as "$defs" and "$ref", and the mapping of a discriminator, refer to the original schema's
        # layout.
        schema = {key: value for key, value in given.items() if not key.startswith("$") and key != "discriminator"}
        if str(given.get("$ref")) in references:
            schema["$ref"] = references[given["$ref"]]
        for key in _SCHEMA_KEYWORDS:
            if isinstance(schema.get(key), dict):
                schema[key] = self._rewrite(schema[key], references)
        for key in _SCHEMA_LIST_KEYWORDS:
            if isinstance(schema.get(key), list):
                schema[key] = [self._rewrite(each, references) for each in schema[key]]
        if isinstance(schema.get("properties"), dict):
            schema["properties"] = {
                name: self._rewrite(each, references) for name, each in schema["properties"].items()
            }
        return _for_generators(schema)

    def _move_to_components(self, schema: dict[str, Any]) -> dict[str, Any]:
        """Move a named class or enumeration into the components, and refer to it. Other schemas stay in place."""
        title = _identifier(str(schema.pop("title", "")))
        if not title or not ("properties" in schema or "enum" in schema):
            return schema
        # A default belongs to the field, and not to its type, so it stays beside the reference.
        siblings: dict[str, Any] = {key: schema.pop(key) for key in ("default", "x-default") if key in schema}
        identity = f"{title} {sorted(schema.items())!r}"
        name = self._name_by_content.get(identity)
        if name is None:
            name = self._reserve_name(title)
            self._name_by_content[identity] = name
            self._components[name] = {"title": name, **schema}
        return {"$ref": _COMPONENTS + name, **siblings}

    def _reserve_name(self, title: str) -> str:
        name = title
        number = 1
        while _folded(name) in self._folded_names:
            number += 1
            name = f"{title}{number}"
        self._folded_names.add(_folded(name))
        return name


def _identifier(title: str) -> str:
    return re.sub(r"[^A-Za-z0-9]", "", title)


def _for_generators(schema: dict[str, Any]) -> dict[str, Any]:
    """Rewrite the constructs that generators refuse into equivalent ones."""
    # ``items: false`` forbids further items, which ``maxItems`` already does.
    if schema.get("items") is False:
        del schema["items"]
    if schema.get("type") == "array" and not schema.get("prefixItems"):
        schema.pop("prefixItems", None)
        schema.setdefault("items", {})
    if isinstance(schema.get("default"), dict | list):
        schema["x-default"] = schema.pop("default")
    values = schema.get("enum")
    if isinstance(values, list) and not _fit_one_enum(values):
        schema["anyOf"] = [{"type": "null"} if value is None else {"const": value} for value in schema.pop("enum")]
    # pydantic states the type of an enumeration, but msgspec does not.
    elif isinstance(values, list) and None not in values:
        schema["type"] = "string" if isinstance(values[0], str) else "integer"
    return schema


def _fit_one_enum(values: list[object]) -> bool:
    """Whether the values can be the members of one enumeration: they have one type, and different names."""
    kinds = {type(value) for value in values if value is not None}
    names = {re.sub(r"[\W_]", "", value).upper() if isinstance(value, str) else repr(value) for value in values}
    return kinds in ({str}, {int}) and len(names) == len(values)
