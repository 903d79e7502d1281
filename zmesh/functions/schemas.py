"""Builds JSON schemas from the ``Type`` objects into which ``zmesh.serialization`` resolves annotations.

Each class and each named type is first described once, in ``$defs``. Many MCP clients and form generators do not follow
a ``$ref``. So each definition is then *inlined* in place of its references, unless it is recursive or that would make
the schema large.

A ``Record`` is a class with fields. Three kinds of ``Type`` wrap an ``inner`` one: ``Named`` is an alias or a forward
reference, ``Constrained`` adds bounds and descriptive ``notes``, and ``Delegated`` is validated by pydantic. A type's
``core`` is what remains without all wrappers.

pydantic and numpy are optional. They are taken from ``sys.modules``, since a program that uses their types has them.
"""

from __future__ import annotations

import datetime
import enum
import inspect
import math
import re
import sys
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from pathlib import PurePath
from typing import Any, Final

import msgspec

from zmesh.functions.introspection.docstrings import parameter_descriptions
from zmesh.serialization import graph
from zmesh.serialization.constraints import Constraint
from zmesh.serialization.declared import FieldReducer, has_own_serializer
from zmesh.serialization.encoding import Reader, Writer
from zmesh.serialization.graph import (
    TIME_EXAMPLES,
    Alternatives,
    Array,
    Constrained,
    Container,
    Delegated,
    Dictionary,
    FixedTuple,
    Named,
    Record,
    RecordField,
    Scalar,
    Type,
)
from zmesh.serialization.loading import Loader
from zmesh.serialization.mismatch import Mismatch
from zmesh.serialization.references import PREFIX, Schema, copied, referenced_name, subschemas
from zmesh.serialization.wire import NAMES_CLASSES, Decoded, write

# Inlining the definitions may add at most this much to a schema.
MAX_REPEATED_BYTES: Final = 32 * 1024
# Nested definitions are inlined down to this depth.
MAX_INLINED_LEVELS: Final = 16

# The formats "date-time" and "time" demand a time zone, and validators would refuse a result without one.
_TIME_FORMATS: Final[dict[type, str]] = {
    datetime.datetime: "iso-date-time",
    datetime.time: "iso-time",
    datetime.date: "date",
    datetime.timedelta: "duration",
}
_NUMBER_KEYWORDS: Final = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
    "multiple_of": "multipleOf",
}
_PLACEHOLDER: Final = "$pydantic"
# These keywords are removed from pydantic's schemas. "discriminator" refers to definitions, which may be inlined or
# renamed. "uniqueItems" is too strict, because a set accepts repeated items as input.
_LEFT_OUT: Final = ("discriminator", "uniqueItems")


def schema_of(kind: Type, *, is_result: bool = False) -> Schema:
    """The JSON schema of a type as it is decoded, or with ``is_result`` as it is encoded."""
    builder = _Builder(is_result=is_result)
    return builder.finish(builder.schema(kind))


def arguments_schema(reader: Reader, defaults: dict[str, Any], docstring: str) -> Schema:
    """The schema of a function's arguments. ``defaults`` has the default of each parameter that has one."""
    builder = _Builder(is_result=False)
    fields: list[RecordField] = reader.type.fields  # type: ignore[attr-defined]  # arguments are a Struct
    properties = {field.name: builder.schema(field.type) for field in fields}
    descriptions = parameter_descriptions(docstring)
    for field in fields:
        has_own_description = isinstance(field.type, Constrained) and "description" in field.type.notes
        if field.name in descriptions and not has_own_description:
            properties[field.name]["description"] = descriptions[field.name]
        if field.name in defaults:
            # Show the default only if a caller could send it as JSON: encode it, and check that it loads again.
            with suppress(Mismatch, RecursionError):
                default = FieldReducer(as_json=True).reduce(field.type, defaults[field.name])
                decoded = Decoded(write(default, as_json=True), is_json=True)
                Loader(decoded).load_whole(field.type, decoded.value)
                properties[field.name]["default"] = decoded.value
    required = [field.name for field in fields if field.is_required]
    root = {"type": "object", "properties": properties, "required": required, "additionalProperties": False}
    schema = builder.finish(root, always_inlined=list(properties.values()))
    return _with_class_note(schema, reader.type.as_typed_dict())  # type: ignore[attr-defined]  # as above


def answer_schema(reader: Reader) -> Schema:
    """The schema of the answer to a job's question."""
    return _with_class_note(schema_of(reader.type), reader.type)


def _with_class_note(schema: Schema, kind: Type) -> Schema:
    """Add the keyword that asks senders for class names, if the type has subclasses or ambiguous unions."""
    return schema | {NAMES_CLASSES: True} if Writer(kind).may_name_classes() else schema


def outline(schema: Schema) -> Schema:
    """What remains of a schema that is too large to be sent: the names of its properties, and their JSON types."""
    short: Schema = {keyword: schema[keyword] for keyword in ("type", "required", NAMES_CLASSES) if keyword in schema}
    if "properties" in schema:
        short["properties"] = {
            name: {"type": part["type"]} if "type" in part else {} for name, part in schema["properties"].items()
        }
    return short


class _Builder:
    """Builds one schema with its definitions.

    ``schema`` returns only a reference for a class or a named type, and queues its definition, so recursive types need
    no special care. A type that pydantic describes gets a placeholder. ``finish`` builds the queued definitions,
    fills the placeholders, and inlines definitions where it can.
    """

    def __init__(self, *, is_result: bool) -> None:
        self._definitions: dict[str, Schema] = {}
        # This maps each class or named type to the name of its definition.
        self._names: dict[object, str] = {}
        # These definitions have been referred to, but not built yet.
        self._pending: list[tuple[str, Record | Named | Scalar]] = []
        self._pydantic = _PydanticSchemas(self._definitions, is_result=is_result)

    def schema(self, kind: Type) -> Schema:  # noqa: C901  # one case for each kind of type
        match kind:
            case Scalar() if not issubclass(kind.cls, enum.Enum):
                return _scalar_schema(kind)
            case Delegated() if self._pydantic.describes(kind):
                return self._pydantic.placeholder(kind)
            case Record() | Named() | Scalar():
                return self._reference(kind)
            case Constrained() | Delegated():
                schema = self.schema(kind.inner)
                for constraint in kind.constraints or ():
                    _add_constraint(schema, constraint, kind.core)
                return schema | (_as_json(kind.notes) if isinstance(kind, Constrained) else {})
            case Alternatives():
                return {"anyOf": [self.schema(member) for member in _with_null_last(kind)]}
            case Container():
                items = self.schema(kind.item)
                return {"type": "array", "items": items} if items else {"type": "array"}
            case FixedTuple():
                size = len(kind.items)
                items = {"prefixItems": [self.schema(item) for item in kind.items], "items": False} if size else {}
                return {"type": "array", "minItems": size, "maxItems": size, **items}
            case Dictionary():
                parts = {"propertyNames": self._key_schema(kind.key), "additionalProperties": self.schema(kind.value)}
                return {"type": "object", **{keyword: part for keyword, part in parts.items() if part}}
            case Array():
                return _array_schema(kind)
        return {"description": "any value"} if kind.annotation is object else {}

    def finish(self, root: Schema, always_inlined: list[Schema] | None = None) -> Schema:
        """Complete ``root``. The parts in ``always_inlined``, by default the root, do not remain a bare ``$ref``."""
        while self._pending:
            name, kind = self._pending.pop(0)
            self._definitions[name] = self._definition(kind)
        self._pydantic.fill_placeholders(root)

        _inline_small_definitions(root, self._definitions)
        for part in always_inlined or [root]:
            _inline_top_level(part, self._definitions)
        kept = _reachable_definitions(root, self._definitions)
        return root | {"$defs": kept} if kept else root

    def _reference(self, kind: Record | Named | Scalar) -> Schema:
        key = kind.cls if isinstance(kind, Scalar) else kind
        if key not in self._names:
            name = _unused_name(kind.name if isinstance(kind, Named) else kind.cls.__name__, self._definitions)
            self._names[key] = name
            self._definitions[name] = {}  # Reserve the name.
            self._pending.append((name, kind))
        return {"$ref": PREFIX + self._names[key]}

    def _definition(self, kind: Record | Named | Scalar) -> Schema:
        if isinstance(kind, Named):
            return self.schema(kind.inner)
        # The only scalars with a definition are enums.
        if isinstance(kind, Scalar):
            return _enum_schema(kind)
        return self._record_schema(kind)

    def _record_schema(self, kind: Record) -> Schema:
        """An object or an array of the fields. A tagged Struct has its tag as an additional first field."""
        schema = _heading(kind.cls)
        fields = {kind.tag_field: {"enum": [kind.tag]}} if kind.tag_field else {}
        required = list(fields) + [field.key for field in kind.fields if field.is_required]
        fields |= {field.key: self.schema(field.type) | _default_of(field) for field in kind.fields}
        if kind.is_array:
            schema |= {"type": "array", "prefixItems": list(fields.values()), "minItems": len(required)}
            if kind.forbids_unknown or kind.flavor is graph.Flavor.NAMED_TUPLE:
                schema["maxItems"] = len(fields)
        else:
            schema |= {"type": "object", "properties": fields, "required": required}
            if kind.forbids_unknown:
                schema["additionalProperties"] = False
        return schema

    def _key_schema(self, kind: Type) -> Schema:
        """The schema of a dict's keys, which in JSON are always strings."""
        core = kind.core
        if isinstance(core, Scalar) and core.encoded_choices:
            return {"enum": [str(choice) for choice in core.encoded_choices]}
        if isinstance(core, Scalar) and core.cls is int:
            return {"pattern": "^-?(0|[1-9][0-9]*)$"}
        if isinstance(core, Scalar) and core.cls is str and not isinstance(kind, Named):
            return {keyword: value for keyword, value in self.schema(kind).items() if keyword != "type"}
        return {}


def _unused_name(wanted: str, definitions: dict[str, Schema]) -> str:
    name = base = re.sub(r"[^A-Za-z0-9_.-]", "_", wanted)
    number = 1
    while name in definitions:
        number += 1
        name = f"{base}{number}"
    return name


# -- types that pydantic describes -------------------------------------------------------------------------------------


class _PydanticSchemas:
    """Collects the types that pydantic describes, and asks for all at once, so that they share their definitions.

    Until then, the n-th type is represented by the placeholder ``{"$pydantic": n}``. pydantic's definitions are added
    to ``definitions``, under names that are still unused there.
    """

    def __init__(self, definitions: dict[str, Schema], *, is_result: bool) -> None:
        self._definitions = definitions
        self._is_result = is_result
        self._numbers: dict[Delegated, int] = {}

    def describes(self, kind: Delegated) -> bool:
        """Whether pydantic provides the schema. It decodes all delegated types, but encodes only some of them."""
        is_encoded_by_pydantic = kind.is_model or has_own_serializer(kind) or isinstance(kind.core, graph.Opaque)
        return kind.adapter is not None and (is_encoded_by_pydantic or not self._is_result)

    def placeholder(self, kind: Delegated) -> Schema:
        return {_PLACEHOLDER: self._numbers.setdefault(kind, len(self._numbers))}

    def fill_placeholders(self, root: Schema) -> None:
        if not self._numbers:
            return
        parts = [part for schema in (root, *self._definitions.values()) for part in subschemas(schema)]
        try:
            schemas = self._describe_together(list(self._numbers))
        except _pydantic_errors():
            # Describe the types one by one, so that only those that fail lose their details.
            schemas = [self._describe_alone(kind) for kind in self._numbers]
        for part in parts:
            if _PLACEHOLDER in part:
                _merge_into(part, schemas[part.pop(_PLACEHOLDER)] or {"description": "any value"})

    def _describe_alone(self, kind: Delegated) -> Schema:
        try:
            return self._describe_together([kind])[0]
        except _pydantic_errors():
            # pydantic cannot describe some models, such as one with a numpy array.
            return {"title": getattr(kind.core, "cls", object).__name__}

    def _describe_together(self, kinds: list[Delegated]) -> list[Schema]:
        mode = "serialization" if self._is_result else "validation"
        inputs = [(index, mode, kind.adapter) for index, kind in enumerate(kinds)]
        by_input, shared = sys.modules["pydantic"].TypeAdapter.json_schemas(inputs)

        names = {}
        for name, definition in shared.get("$defs", {}).items():
            names[name] = _unused_name(name, self._definitions)
            self._definitions[names[name]] = definition

        schemas = [copied(by_input[index, mode]) for index in range(len(kinds))]
        # The "anyOf" only joins the schemas and their definitions, so that one walk visits them all.
        parts = list(subschemas({**shared, "anyOf": schemas}))
        for part in parts:
            for keyword in _LEFT_OUT:
                part.pop(keyword, None)
            if (name := referenced_name(part)) in names:
                part["$ref"] = PREFIX + names[name]
        for part in parts:
            self._drop_numeric_keys(part)
        return schemas

    def _drop_numeric_keys(self, schema: Schema) -> None:
        """Drop a schema of keys that no JSON can satisfy: pydantic describes ``IntEnum`` keys as integers."""
        keys = schema.get("propertyNames")
        if isinstance(keys, dict):
            keys = self._definitions.get(referenced_name(keys) or "", keys)
            if not all(isinstance(choice, str) for choice in keys.get("enum", [keys.get("const", "")])):
                del schema["propertyNames"]


def _pydantic_errors() -> tuple[type[Exception], ...]:
    return sys.modules["pydantic"].PydanticUserError, RecursionError


# -- inlining ----------------------------------------------------------------------------------------------------------


def _inline_small_definitions(root: Schema, definitions: dict[str, Schema]) -> None:
    inlined = _names_to_inline(root, definitions)
    # Begin with the definitions that are inlined themselves, so that their copies are already complete.
    for schema in (*(definitions[name] for name in inlined), *definitions.values(), root):
        for part in list(subschemas(schema)):
            if referenced_name(part) in inlined:
                _inline(part, definitions)


def _names_to_inline(root: Schema, definitions: dict[str, Schema]) -> Collection[str]:
    """The definitions to inline, each after those that it uses.

    Each round accepts definitions that use only accepted ones. If ``Order`` uses ``Item``, the first round accepts
    ``Item``, and the second ``Order``. A ``Tree`` that uses ``Tree`` is never accepted.
    """
    uses = {name: [other for other in _references(definitions[name]) if other in definitions] for name in definitions}
    reference_counts = Counter(_references(root))
    for names in uses.values():
        reference_counts.update(names)

    # The size of each accepted definition includes what is inlined into it.
    accepted_sizes: dict[str, int] = {}
    budget_bytes = MAX_REPEATED_BYTES
    for _ in range(MAX_INLINED_LEVELS):
        remaining = [name for name in uses if name not in accepted_sizes]
        ready = [name for name in remaining if all(other in accepted_sizes for other in uses[name])]
        for name in ready:
            size = len(write(definitions[name], as_json=True)) + sum(accepted_sizes[other] for other in uses[name])
            # The first copy is free, because it replaces the definition.
            added_bytes = (reference_counts[name] - 1) * size
            if added_bytes <= budget_bytes:
                budget_bytes -= added_bytes
                accepted_sizes[name] = size
    return accepted_sizes.keys()


def _inline_top_level(schema: Schema, definitions: dict[str, Schema]) -> None:
    """If the schema itself is a reference, inline its definition, even a large or recursive one."""
    # The definition of an alias may be another reference.
    for _ in range(MAX_INLINED_LEVELS):
        if referenced_name(schema) in definitions:
            _inline(schema, definitions)


def _reachable_definitions(root: Schema, definitions: dict[str, Schema]) -> dict[str, Schema]:
    used = _references(root)
    # The list grows while it is traversed.
    for name in used:
        for other in _references(definitions.get(name, {})):
            if other not in used:
                used.append(other)
    return {name: definitions[name] for name in used if name in definitions}


def _references(schema: Schema) -> list[str]:
    return [name for name in map(referenced_name, subschemas(schema)) if name is not None]


def _inline(reference: Schema, definitions: dict[str, Schema]) -> None:
    _merge_into(reference, definitions[reference.pop("$ref").removeprefix(PREFIX)])


def _merge_into(part: Schema, schema: Schema) -> None:
    """Copy the keywords of ``schema`` into ``part``, in place. The part's own keywords take precedence."""
    merged = copied(schema) | part
    part.clear()
    part.update(merged)


# -- types and keywords that refer to no definitions -------------------------------------------------------------------


def _scalar_schema(kind: Scalar) -> Schema:
    cls = kind.cls
    if issubclass(cls, PurePath):
        return {"type": "string", "format": "path"}
    if kind.choices and not kind.is_for_msgspec:
        return _as_json({"enum": kind.encoded_choices})
    if cls in TIME_EXAMPLES:
        _, example = TIME_EXAMPLES[cls]
        return {"type": "string", "format": _TIME_FORMATS[cls], "examples": [example]}
    try:
        return msgspec.json.schema(kind.annotation)
    except TypeError:
        # The type exists only in MessagePack, as ``Ext`` does.
        return {}


def _enum_schema(kind: Scalar) -> Schema:
    if issubclass(kind.cls, enum.Flag):
        # Any combination of the members is valid, so they cannot be listed.
        return _heading(kind.cls) | {"type": "integer"}
    # If msgspec can decode the enum by itself, sort the choices, as msgspec's own schemas do.
    choices = sorted(kind.encoded_choices) if kind.is_for_msgspec else kind.encoded_choices
    return _heading(kind.cls) | _as_json({"enum": choices})


def _array_schema(kind: Array) -> Schema:
    noun = "strings" if kind.scalar_type is sys.modules["numpy"].str_ else "numbers"
    description = f"an array of {noun}, as nested lists"
    schema: Schema = {"type": "array", "items": {}, "format": "ndarray", "description": description}
    if kind.scalar_type is not None:
        schema["dtype"] = kind.scalar_type.__name__
    return schema


def _with_null_last(union: Alternatives) -> list[Type]:
    return sorted(union.members, key=lambda member: member.shapes == {"null"})


def _heading(cls: type) -> Schema:
    """Return a class's title and description. A docstring that Python has generated is left out."""
    text = inspect.cleandoc(cls.__doc__ or "")
    is_generated = text == "An enumeration." or (text.startswith(f"{cls.__name__}(") and text.endswith(")"))
    if text and not is_generated:
        return {"title": cls.__name__, "description": text}
    return {"title": cls.__name__}


def _default_of(field: RecordField) -> Schema:
    default = field.factory() if field.factory in (list, dict, set, bytearray) else field.default
    return {} if default is msgspec.NODEFAULT or default is msgspec.UNSET else _as_json({"default": default})


def _as_json(value: Schema) -> Schema:
    """Keywords with their values as JSON; none if a value cannot be serialized."""
    try:
        converted: Schema = msgspec.json.decode(write(value, as_json=True))
    except Mismatch:
        return {}
    return converted


# -- constraints -------------------------------------------------------------------------------------------------------


def _add_constraint(schema: Schema, constraint: Constraint, kind: Type) -> None:
    """Describe a constraint where JSON Schema can. A keyword affects only values of its own JSON type."""
    name, bound = constraint
    if isinstance(kind, Alternatives) and "anyOf" in schema:
        for member, described in zip(_with_null_last(kind), schema["anyOf"], strict=False):
            _add_constraint(described, constraint, member.core)
        return
    cls = getattr(kind, "cls", dict if isinstance(kind, Dictionary) else object)
    if not constraint.applies_to(cls):
        return
    is_numeric = cls in (int, float) and type(bound) in (int, float)
    if name in _NUMBER_KEYWORDS and is_numeric and math.isfinite(bound):
        _tighten(schema, _NUMBER_KEYWORDS[name], bound, is_lower=name in ("ge", "gt"))
    elif name == "pattern":
        schema["pattern"] = getattr(bound, "pattern", bound)
    elif name == "tz":
        # The constraint requires a time zone or, with False, forbids one. The standard example may violate it.
        schema.pop("examples", None)
        if bound is not False:
            schema["format"] = "date-time" if cls is datetime.datetime else "time"
    elif name in ("min_length", "max_length") and not isinstance(kind, Record):
        _add_length(schema, kind, cls, bound, is_lower=name == "min_length")


def _add_length(schema: Schema, kind: Type, cls: type, length: int, *, is_lower: bool) -> None:
    if isinstance(kind, Container):
        noun = "Items"
    elif cls is dict:
        noun = "Properties"
    else:
        noun = "Length"
    if cls in (bytes, bytearray, memoryview):
        # Bytes are sent in base64, which has four characters for every three bytes.
        length = 4 * ((length + 2) // 3)
    prefix = "min" if is_lower else "max"
    _tighten(schema, prefix + noun, length, is_lower=is_lower)


def _tighten(schema: Schema, keyword: str, bound: float, *, is_lower: bool) -> None:
    """Set a bound, unless the schema already has a stricter one."""
    stricter = max if is_lower else min
    schema[keyword] = stricter(bound, schema.get(keyword, bound))
