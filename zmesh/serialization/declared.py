"""Reduces a value to the fields that its type declares, as its JSON schema describes it.

A caller that gets JSON, or that uses the gateway, has only the schema. What a subclass adds, such as a password hash,
must not reach that caller.

For example, if a function is annotated to return ``User`` and returns a ``StoredUser``, only the fields of ``User`` are
sent. ``is_as_declared`` is the fast check that nothing needs to be dropped, and ``as_in_schema`` does the reduction.

A declared type, called ``kind`` here, is a graph of the nodes in ``graph.py``:

- A ``Record`` is a class with fields. If it is a pydantic model, it is called a *model*.
- ``Alternatives`` is a union, ``Container`` a collection such as a list, and ``FixedTuple`` a tuple of fixed length.
- A ``Wrapper`` is an alias or metadata around an ``inner`` type. A type's ``core`` is what remains without wrappers.
- ``Delegated`` is a wrapper that pydantic validates and serializes, through its ``adapter``.

A node's ``traits`` say what occurs anywhere within it, such as ``RECORDS``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

from zmesh.serialization import graph, wire
from zmesh.serialization.classes import is_framework_base
from zmesh.serialization.graph import Alternatives, Container, Delegated, FixedTuple, Flavor, Record, Type, Wrapper
from zmesh.serialization.mismatch import Mismatch
from zmesh.serialization.sending import COLLECTIONS, as_data, custom_fields, has_serializer, with_parts
from zmesh.serialization.unions import candidates_for, member_of

# The names of the fields that were left out, by the class of the value and the declared class.
Dropped = dict[tuple[type, type], set[Any]]


def is_as_declared(kind: Type, value: object, *, enters_models: bool = False) -> bool:
    """Whether a value certainly has no undeclared field. The value must not contain itself.

    This costs far less than a conversion, because it checks a whole *column* at once: all values at one place in the
    type, such as the ``address`` of every user in a ``list[User]``. The fields of pydantic models are checked only with
    ``enters_models``.
    """
    pending: list[graph.Column] = [(kind, (value,))]
    while pending:
        part, column = pending.pop()
        core = part.core
        if not _is_exact(core, column):
            return False
        is_model = isinstance(core, Record) and core.flavor is Flavor.MODEL
        if column and (enters_models or not is_model):
            pending += core.part_columns(column, graph.RECORDS)
    return True


def _is_exact(core: Type, column: Collection[Any]) -> bool:
    """Whether all values in a column have the declared class, and a ``TypedDict`` has no undeclared key."""
    if isinstance(core, Alternatives | FixedTuple):
        return all(map(core.is_class_of, column))
    classes = set(map(type, column))
    if isinstance(core, Record) and core.flavor is Flavor.TYPED_DICT:
        return classes <= {dict} and core.keys.issuperset(chain.from_iterable(column))
    # The node of a mapping has no ``cls``, and expects a plain dict.
    return classes <= {getattr(core, "cls", dict)}


def as_in_schema(kind: Type, value: Any, dropped: Dropped, as_json: bool = True) -> Any:
    """Return the value with only its declared fields. The names of the other fields are added to ``dropped``.

    Wherever a type has its own pydantic serializer, the result has that serializer's output. With ``as_json``, the
    result will be encoded as JSON, so pydantic writes in its JSON mode. Otherwise it will be encoded as MessagePack.
    """
    if graph.PYDANTIC not in kind.traits and graph.RECORDS not in kind.traits:
        return value
    if isinstance(kind, Delegated) and has_own_serializer(kind) and graph.is_instance(kind, value):
        # Two kinds of values are converted part by part below instead: those that pydantic cannot write, such as
        # arrays, and those for MessagePack whose type has no fields.
        with suppress(ValueError):
            if as_json:
                return kind.adapter.dump_python(value, mode="json", by_alias=True)
            if isinstance(kind.inner, Record):
                return kind.adapter.dump_python(value, round_trip=True)

    if isinstance(kind, Wrapper):
        return as_in_schema(kind.inner, value, dropped, as_json)
    if isinstance(kind, Alternatives):
        member = member_of(kind, value) or _member_by_shape(kind, value)
        return value if member is None else as_in_schema(member, value, dropped, as_json)
    if isinstance(kind, Record):
        return _reduce_record(kind, value, dropped, as_json)

    # Any collection may stand for a sequence, such as a tuple for a declared list.
    is_collection = isinstance(value, COLLECTIONS)
    if isinstance(kind, FixedTuple):
        is_sequence = is_collection and len(value) == len(kind.items)
    else:
        is_sequence = is_collection and isinstance(kind, Container)
    if not (is_sequence or kind.is_class_of(value)):
        return value
    return with_parts(kind, value, partial(as_in_schema, dropped=dropped, as_json=as_json))


def has_own_serializer(kind: Type) -> bool:
    """Whether a type must be written through its pydantic adapter, as one with a ``PlainSerializer`` must.

    This is false for a model, because a model's instance applies its serializers by itself.
    """
    if not isinstance(kind, Delegated) or kind.is_model or kind.adapter is None:
        return False
    return isinstance(kind.inner, Record) or has_serializer(getattr(kind.annotation, "__metadata__", ()))


def _member_by_shape(union: Alternatives, value: Any) -> Type | None:
    """Choose a member of a union for a value that is no instance of any.

    That happens with generic models: for pydantic, a ``LastPage[int]`` is no ``Page[int]``.
    """
    for member in union.leaves:
        if isinstance(member.core, Record) and graph.generic_origin(member.core.cls) in type(value).__mro__:
            return member
    with suppress(Mismatch):
        return candidates_for(union, _as_plain(value), is_json=True)[0]
    return None


def _as_plain(value: Any, as_json: bool = True) -> Any:
    """The dict or the list that stands for a value. Its parts need not be plain."""
    if wire.is_model(type(value)):
        return wire.dump_model_as_json(value) if as_json else wire.dump_model(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, COLLECTIONS):
        return list(value)
    return value if wire.field_names(type(value)) is None else as_data(value, {})


def _reduce_record(kind: Record, value: Any, dropped: Dropped, as_json: bool) -> Any:
    """Reduce a value whose declared type has fields. The names of omitted fields are added to ``dropped``."""
    if is_framework_base(kind.cls):
        # A base such as ``BaseModel`` declares nothing, so it is treated like ``Any``.
        return value
    if kind.flavor is Flavor.MODEL and kind.is_class_of(value):
        return value if type(value) is kind.cls else _reduce_model(kind, value, dropped, as_json)
    convert = partial(as_in_schema, dropped=dropped, as_json=as_json)
    if type(value) is kind.cls:
        return with_parts(kind, value, convert)

    # The value has another class than the declared one, so reduce its encoded form.
    data = _as_plain(value, as_json)
    if kind.is_root:
        # A pydantic ``RootModel`` is encoded as its only field.
        return convert(kind.fields[0].type, data)
    if kind.is_array and type(data) is list:
        # The fields are encoded by position, as those of a named tuple are.
        declared_names = {field.name for field in kind.fields}
        dropped[type(value), kind.cls] = set(wire.field_names(type(value)) or ()) - declared_names
        # The *tag*, which names a msgspec struct's class, comes first. ``map`` stops after the last declared field.
        start = 0 if kind.tag is None else 1
        return [*data[:start], *map(convert, kind.parts(), data[start:])]
    return _reduce_map(kind, type(value), data, dropped, as_json) if type(data) is dict else value


def _reduce_map(kind: Record, cls: type, data: dict[Any, Any], dropped: Dropped, as_json: bool) -> dict[Any, Any]:
    """Drop the keys of ``data`` that ``kind`` does not declare. ``cls`` is the class of the original value.

    A value of an unrelated class that lacks a required field does not match ``kind`` at all, and keeps all its keys.
    """
    # Find the type of each declared key. A field may appear under its name, or under one of pydantic's aliases.
    model_fields = getattr(kind.cls, "model_fields", {})
    types: dict[Any, Type] = {}
    keeps_unknown = kind.keeps_unknown  # This is true for a model with ``extra="allow"``.
    for field in kind.fields:
        alias = getattr(model_fields.get(field.name), "serialization_alias", None)
        keys = data.keys() & {field.key, alias, *(path[0] for path in field.aliases)}
        types |= dict.fromkeys(keys, field.type)
        is_missing = field.is_required and not keys
        if is_missing and kind.cls not in cls.__mro__:
            keeps_unknown = True

    # The tag and a model's computed fields are part of the schema too.
    computed = getattr(kind.cls, "model_computed_fields", {})
    other_keys = {kind.tag_field, *computed, *(info.alias for info in computed.values())}
    kept = [key for key in data if keeps_unknown or key in types or key in other_keys]
    dropped.setdefault((cls, kind.cls), set()).update(data.keys() - kept)

    reduced = {}
    for key in kept:
        if key in types:
            reduced[key] = as_in_schema(types[key], data[key], dropped, as_json)
        else:
            reduced[key] = data[key]
    return reduced


def _reduce_model(kind: Record, model: Any, dropped: Dropped, as_json: bool) -> Any:
    """Write an instance of a model's subclass as the declared model. Fields that the subclass masks stay masked."""
    cls: Any = type(model)
    # The subclass excludes these declared fields, or has its own serializers for them. The declared model's serializer
    # would reveal them, so they are left out at first, and the subclass writes them at the end.
    overridden = (custom_fields(cls) - custom_fields(kind.cls)) & kind.cls.model_fields.keys()
    undeclared = set(cls.model_fields)
    if not kind.keeps_unknown:
        undeclared.update(model.model_extra or ())
    undeclared -= kind.written_keys
    # ``written_keys`` are the keys that the declared model sends. Its own fields are never reported as dropped, even if
    # their names are not among those keys.
    dropped.setdefault((cls, kind.cls), set()).update(undeclared - kind.cls.model_fields.keys())

    by_alias = as_json or not wire.validates_by_name()
    options = {"by_alias": by_alias, "warnings": False, "exclude": set(overridden | undeclared) or None}
    serializer = kind.cls.__pydantic_serializer__
    try:
        data = serializer.to_python(model, mode="json" if as_json else "python", round_trip=not as_json, **options)
    except ValueError:
        # pydantic's JSON mode fails for some fields, such as arrays.
        data = serializer.to_python(model, round_trip=True, **options)
    if not overridden:
        return data

    dump: Any = wire.dump_model_as_json if as_json else wire.dump_model
    from_subclass = dump(model, include=set(overridden))
    if type(data) is dict and type(from_subclass) is dict:
        return data | _reduce_map(kind, cls, from_subclass, dropped, as_json)
    return data
