"""Validates values against the JSON schemas that programs in other languages declare for their functions.

This is the subset of JSON Schema 2020-12 that describes data types. A schema comes from a client and is evaluated on
the node's event loop, so the work for one value is limited, and regular expressions are not supported.

An invalid value raises ``Mismatch(path, problem)``. The path is "" for the value itself, and each enclosing list or
object adds its index or field name.
"""

from __future__ import annotations

import base64
import operator
from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET, Struct, field

from zmesh.errors import UsageError
from zmesh.frontend.schemas import DEFINITIONS
from zmesh.serialization.mismatch import MISSING, SHOWN_CHOICES, UNKNOWN, Mismatch, not_among, shown
from zmesh.serialization.references import subschemas

# A step is one check of a value against a schema. The steps are limited, because unions that refer to each other can
# need exponentially many. A value gets ``BASE_STEPS`` plus ``STEPS_PER_BYTE`` for each byte, up to ``MAX_STEPS``.
BASE_STEPS: Final = 10_000
STEPS_PER_BYTE: Final = 4
MAX_STEPS: Final = 2_000_000
COMPARISONS_PER_STEP: Final = 32  # This many entries of "enum" or "required" count as one step.

JsonType = Literal["null", "boolean", "integer", "number", "string", "array", "object"]

_TYPES: Final[dict[type, JsonType]] = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}
_BOUND_OPERATORS: Final = {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}
# These keywords restrict values, so ignoring them would let invalid values through.
_UNSUPPORTED: Final = frozenset(
    {"pattern", "patternProperties", "not", "if", "contains", "multipleOf", "uniqueItems", "dependencies"}
    | {"dependentRequired", "dependentSchemas", "unevaluatedItems", "unevaluatedProperties", "$dynamicRef"}
)


class _Keywords(Struct, rename="camel"):
    """One schema. The schema ``true`` accepts every value, and ``false`` accepts none."""

    type: JsonType | list[JsonType] | None = None
    enum: list[Any] | None = None
    const: Any = UNSET
    minimum: int | float | None = None
    maximum: int | float | None = None
    exclusive_minimum: int | float | None = None
    exclusive_maximum: int | float | None = None
    min_length: int | None = None
    max_length: int | None = None
    content_encoding: str = ""
    items: _Keywords | bool = True
    prefix_items: list[_Keywords | bool] = []
    min_items: int | None = None
    max_items: int | None = None
    properties: dict[str, _Keywords] = {}
    required: list[str] = []
    additional_properties: _Keywords | bool = True
    property_names: _Keywords | bool = True
    min_properties: int | None = None
    max_properties: int | None = None
    all_of: list[_Keywords | bool] = []
    any_of: list[_Keywords | bool] = []
    one_of: list[_Keywords | bool] = []
    reference: str | None = field(default=None, name="$ref")
    definitions: dict[str, _Keywords | bool] = field(default={}, name="$defs")


class SchemaValidator:
    """Checks decoded JSON against one schema."""

    def __init__(self, schema: dict[str, Any], what: str) -> None:
        """``what`` names the schema in errors. Raises ``UsageError`` if the schema is invalid or not supported."""
        try:
            self._root = msgspec.convert(schema, _Keywords)
        except (msgspec.ValidationError, RecursionError) as error:
            raise UsageError(f"{what} is not a valid JSON schema: {error}") from None
        self._definitions = {DEFINITIONS + name: each for name, each in self._root.definitions.items()}
        self._steps_left = 0
        for part in subschemas(schema):
            if unsupported := _UNSUPPORTED.intersection(part):
                raise UsageError(
                    f"{what} has the keyword {min(unsupported)!r}, which zmesh does not check: remove it, and check "
                    "the value in your function"
                )
            if "$ref" in part and str(part["$ref"]) not in self._definitions:
                raise UsageError(f"{what} refers to {shown(part['$ref'])}: a $ref must name an entry of its $defs")

    def validate(self, value: object, size_bytes: int) -> object:
        """Return the value, with bytes for the strings that the schema declares as base64. Raises ``Mismatch``."""
        self._steps_left = min(BASE_STEPS + STEPS_PER_BYTE * size_bytes, MAX_STEPS)
        try:
            return self._check(self._root, value)
        except RecursionError:
            raise Mismatch("", "the value is too large or too deeply nested to be checked by its schema") from None

    def _check(self, schema: _Keywords | bool, value: Any) -> object:
        self._steps_left -= 1
        if self._steps_left < 0:
            # Unlike a ``Mismatch``, this error is not caught by a union, so it ends the whole check.
            raise RecursionError
        if isinstance(schema, bool):
            if not schema:
                raise Mismatch("", UNKNOWN)
            return value
        # Long lists of choices or required names cost extra steps.
        self._steps_left -= (len(schema.enum or ()) + len(schema.required)) // COMPARISONS_PER_STEP
        _check_type(schema, value)
        # The original value must pass each of these checks. Only the last one supplies the converted value.
        checked = self._check_content(schema, value)
        for part in schema.all_of:
            checked = self._check(part, value)
        if schema.reference is not None:
            checked = self._check(self._definitions[schema.reference], value)
        if schema.any_of:
            checked = self._check_union(schema.any_of, value, is_exclusive=False)
        if schema.one_of:
            checked = self._check_union(schema.one_of, value, is_exclusive=True)
        return checked

    def _check_content(self, schema: _Keywords, value: Any) -> object:
        if isinstance(value, dict):
            _check_bounds("a size", len(value), schema.min_properties, schema.max_properties)
            for name in schema.required:
                if name not in value:
                    raise Mismatch(name, MISSING)
            checked = {}
            for name, part in value.items():
                self._check_part(name, schema.property_names, name)
                checked[name] = self._check_part(name, schema.properties.get(name, schema.additional_properties), part)
            return checked
        if isinstance(value, list):
            _check_bounds("a length", len(value), schema.min_items, schema.max_items)
            # The first items may each have a schema of their own. ``items`` applies to the others.
            by_index = dict(enumerate(schema.prefix_items[: len(value)]))
            return [
                self._check_part(index, by_index.get(index, schema.items), item) for index, item in enumerate(value)
            ]
        if isinstance(value, str):
            _check_bounds("a length", len(value), schema.min_length, schema.max_length)
            try:
                return base64.b64decode(value, validate=True) if schema.content_encoding == "base64" else value
            except ValueError:
                raise Mismatch("", f"expected base64, got {shown(value)}") from None
        if type(value) in (int, float):
            bounds = schema.minimum, schema.maximum, schema.exclusive_minimum, schema.exclusive_maximum
            _check_bounds("a number", value, *bounds)
        return int(value) if schema.type == "integer" else value

    def _check_part(self, key: str | int, schema: _Keywords | bool, value: object) -> object:
        """Check an item or a field. If it fails, add ``key``, its index or name, to the error's path."""
        try:
            return self._check(schema, value)
        except Mismatch as error:
            raise error.inside(key) from None

    def _check_union(self, members: list[_Keywords | bool], value: object, *, is_exclusive: bool) -> object:
        matches = []
        errors = []
        for member in members:
            try:
                matches.append(self._check(member, value))
            except Mismatch as error:
                errors.append(error)
        if not matches:
            # The member that matched the most levels is probably the one that was meant.
            raise max(errors, key=lambda error: len(error.path))
        if is_exclusive and len(matches) > 1:
            raise Mismatch("", f"{shown(value)} matches more than one schema of oneOf")
        return matches[0]


def _check_type(schema: _Keywords, value: Any) -> None:
    actual = _json_type(value)
    allowed = [schema.type] if isinstance(schema.type, str) else schema.type
    if allowed is not None and actual not in allowed:
        counts_as_number = actual == "integer" and "number" in allowed
        if not counts_as_number:
            raise Mismatch("", f"expected {' or '.join(allowed)}, got {shown(value)}")

    # The types are compared too, because True equals 1 in Python.
    choices = schema.enum if schema.const is UNSET else [schema.const]
    if choices is not None and not any(each == value and _json_type(each) == actual for each in choices):
        raise not_among([shown(each) for each in choices[: SHOWN_CHOICES + 1]], value)


def _json_type(value: object) -> JsonType | None:
    return "integer" if isinstance(value, float) and value.is_integer() else _TYPES.get(type(value))


def _check_bounds(what: str, number: float, *bounds: float | None) -> None:
    """Raise ``Mismatch`` if a number is out of bounds.

    ``bounds`` has the minimum and the maximum, and optionally the exclusive minimum and the exclusive maximum.
    """
    for symbol, bound in zip(_BOUND_OPERATORS, bounds, strict=False):
        if bound is not None and not _BOUND_OPERATORS[symbol](number, bound):
            raise Mismatch("", f"expected {what} {symbol} {bound}, got {number}")
