"""Reduces a value to the fields that its type declares, as its JSON schema describes it.

A caller that gets JSON, or that uses the gateway, has only the schema. What a subclass adds, such as a password hash,
must not reach that caller.

For example, if a function is annotated to return ``User`` and returns a ``StoredUser``, only the fields of ``User`` are
sent. ``has_only_declared_fields`` is the fast check that nothing needs to be dropped, and ``reduce_to_declared`` does
the reduction.

A declared type is a graph of the nodes in ``graph.py``. A ``Record`` is any class with fields, whereas a *model* is one
of pydantic's. A node's ``traits`` say what occurs anywhere within it, and its ``core`` lacks aliases and metadata.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any

import msgspec

from zmesh.serialization import graph, wire
from zmesh.serialization.classes import describe_loss, full_name, is_framework_base
from zmesh.serialization.graph import Alternatives, Container, Delegated, FixedTuple, Flavor, Record, Type, Wrapper
from zmesh.serialization.mismatch import Mismatch, warn_once
from zmesh.serialization.sending import COLLECTIONS, as_data, custom_fields, has_serializer, with_parts
from zmesh.serialization.unions import member_to_encode, members_to_try

# -- checking ----------------------------------------------------------------------------------------------------------


def has_only_declared_fields(declared: Type, value: object, *, checks_model_fields: bool = False) -> bool:
    """Whether a value certainly has no undeclared field. The value must not contain itself.

    This costs far less than a conversion, because it checks all values at one place in the type
    at once, such as the ``address`` of every user in a ``list[User]``. The fields of pydantic models are checked only
    with ``checks_model_fields``.
    """
    pending: list[graph.Column] = [(declared, (value,))]
    while pending:
        part, values = pending.pop()
        core = part.core
        if not _all_match_exactly(core, values):
            return False
        is_model = isinstance(core, Record) and core.flavor is Flavor.MODEL
        if values and (checks_model_fields or not is_model):
            pending += core.part_columns(values, graph.RECORDS)
    return True


def _all_match_exactly(core: Type, values: Collection[Any]) -> bool:
    """Whether all values have the declared class, and a ``TypedDict`` has no undeclared key."""
    if isinstance(core, Alternatives | FixedTuple):
        return all(map(core.is_class_of, values))
    classes = set(map(type, values))
    if isinstance(core, Record) and core.flavor is Flavor.TYPED_DICT:
        return classes <= {dict} and core.keys.issuperset(chain.from_iterable(values))
    # The node of a mapping has no ``cls``, and expects a plain dict.
    return classes <= {getattr(core, "cls", dict)}


# -- reducing ----------------------------------------------------------------------------------------------------------


def reduce_to_declared(node: Type, value: object, *, as_json: bool = True, warns: bool = True) -> Any:
    """The value with only its declared fields. One warning for each class names the fields that are dropped."""
    reducer = FieldReducer(as_json)
    reduced = reducer.reduce(node, value)
    for (cls, declared_cls), fields in reducer.dropped.items():
        if fields and warns:
            name = "dict" if cls is dict else full_name(cls)
            reason = "JSON and the gateway's replies have only the declared fields. Declare these to keep them"
            warn_once(describe_loss(name, declared_cls, fields, reason))
    return reduced


class FieldReducer(msgspec.Struct):
    """Walks one value along its declared type, and leaves out the undeclared fields. The value is not modified."""

    # Whether the result will be encoded as JSON or as MessagePack. pydantic has a mode for each.
    as_json: bool
    # The names of the fields that were left out, by the class of the value and the declared class.
    dropped: dict[tuple[type, type], set[Any]] = msgspec.field(default_factory=dict)

    def reduce(self, declared: Type, value: Any) -> Any:
        """Return the value with only its declared fields, or the output of the type's own pydantic serializer."""
        if graph.PYDANTIC not in declared.traits and graph.RECORDS not in declared.traits:
            return value
        if isinstance(declared, Delegated) and has_own_serializer(declared) and graph.is_instance(declared, value):
            # pydantic cannot write some values, such as arrays. Those are reduced part by part below.
            with suppress(ValueError):
                if self.as_json:
                    return declared.adapter.dump_python(value, mode="json", by_alias=True)
                if isinstance(declared.inner, Record):
                    return declared.adapter.dump_python(value, round_trip=True)

        if isinstance(declared, Wrapper):
            return self.reduce(declared.inner, value)
        if isinstance(declared, Alternatives):
            member = member_to_encode(declared, value) or _member_by_shape(declared, value)
            return value if member is None else self.reduce(member, value)
        if isinstance(declared, Record):
            return self._reduce_record(declared, value)

        # Any collection may stand for a sequence, such as a tuple for a declared list.
        is_collection = isinstance(value, COLLECTIONS)
        if isinstance(declared, FixedTuple):
            is_sequence = is_collection and len(value) == len(declared.items)
        else:
            is_sequence = is_collection and isinstance(declared, Container)
        if not (is_sequence or declared.is_class_of(value)):
            return value
        return with_parts(declared, value, self.reduce)

    def _reduce_record(self, declared: Record, value: Any) -> Any:
        """Reduce a value whose declared type has fields."""
        if is_framework_base(declared.cls):
            # A base such as ``BaseModel`` declares nothing, so it is treated like ``Any``.
            return value
        if declared.flavor is Flavor.MODEL and declared.is_class_of(value):
            return value if type(value) is declared.cls else self._reduce_model(declared, value)
        if type(value) is declared.cls:
            return with_parts(declared, value, self.reduce)

        # The value has another class than the declared one, so reduce its encoded form.
        data = _as_dict_or_list(value, self.as_json)
        if declared.is_root:
            # A pydantic ``RootModel`` is encoded as its only field.
            return self.reduce(declared.fields[0].type, data)
        if declared.is_array and type(data) is list:
            return self._reduce_array(declared, type(value), data)
        if type(data) is dict:
            return self._reduce_map(declared, type(value), data)
        return value

    def _reduce_array(self, declared: Record, value_class: type, data: list[Any]) -> list[Any]:
        """Drop the undeclared items of a value whose fields are encoded by position, as those of a named tuple are."""
        declared_names = {field.name for field in declared.fields}
        self.dropped[value_class, declared.cls] = set(wire.field_names(value_class) or ()) - declared_names
        # The *tag*, which names a msgspec struct's class, comes first. ``map`` stops after the last declared field.
        start = 0 if declared.tag is None else 1
        return [*data[:start], *map(self.reduce, declared.parts(), data[start:], strict=False)]

    def _reduce_map(self, declared: Record, value_class: type, data: dict[Any, Any]) -> dict[Any, Any]:
        """Drop the keys of ``data`` that ``declared`` does not declare."""
        # Find the type of each declared key. A field may appear under its name, or under one of pydantic's aliases.
        model_fields = getattr(declared.cls, "model_fields", {})
        type_by_key: dict[Any, Type] = {}
        lacks_required_field = False
        for field in declared.fields:
            alias = getattr(model_fields.get(field.name), "serialization_alias", None)
            validation_aliases = (path[0] for path in field.aliases)
            keys = data.keys() & {field.key, alias, *validation_aliases}
            type_by_key |= dict.fromkeys(keys, field.type)
            if field.is_required and not keys:
                lacks_required_field = True

        # Nothing is dropped from a value that does not match the type at all, nor under ``extra="allow"``.
        is_unrelated = lacks_required_field and declared.cls not in value_class.__mro__
        keeps_all = is_unrelated or declared.keeps_unknown
        # The tag and a model's computed fields are part of the schema too.
        computed = getattr(declared.cls, "model_computed_fields", {})
        tag_and_computed_keys = {declared.tag_field, *computed, *(info.alias for info in computed.values())}
        kept = [key for key in data if keeps_all or key in type_by_key or key in tag_and_computed_keys]
        self.dropped.setdefault((value_class, declared.cls), set()).update(data.keys() - kept)

        reduced = {}
        for key in kept:
            if key in type_by_key:
                reduced[key] = self.reduce(type_by_key[key], data[key])
            else:
                reduced[key] = data[key]
        return reduced

    def _reduce_model(self, declared: Record, model: Any) -> Any:
        """Write an instance of a model's subclass as the declared model.

        Suppose that ``StoredUser`` extends ``User(name, email)``: it adds ``password``, and masks ``email``.

        - ``name`` is written by the serializer of ``User``.
        - ``password`` is *undeclared*, and is dropped.
        - ``email`` is *overridden*. The serializer of ``User`` would reveal it, so ``StoredUser`` writes it afterwards.
        """
        value_class: Any = type(model)
        overridden = (custom_fields(value_class) - custom_fields(declared.cls)) & declared.cls.model_fields.keys()
        undeclared = set(value_class.model_fields)
        if not declared.keeps_unknown:
            undeclared.update(model.model_extra or ())
        undeclared -= declared.written_keys
        # A field that the declared model has, but does not write under its name, is not reported as dropped.
        self.dropped.setdefault((value_class, declared.cls), set()).update(
            undeclared - declared.cls.model_fields.keys()
        )

        by_alias = self.as_json or not wire.validates_by_name()
        options = {"by_alias": by_alias, "warnings": False, "exclude": set(overridden | undeclared) or None}
        serializer = declared.cls.__pydantic_serializer__
        try:
            data = serializer.to_python(
                model, mode="json" if self.as_json else "python", round_trip=not self.as_json, **options
            )
        except ValueError:
            # pydantic's JSON mode fails for some fields, such as arrays.
            data = serializer.to_python(model, round_trip=True, **options)
        if overridden:
            return self._add_overridden_fields(declared, model, data, overridden)
        return data

    def _add_overridden_fields(self, declared: Record, model: Any, data: Any, overridden: Collection[str]) -> Any:
        """Return ``data`` plus the fields in ``overridden``, as the model's own class writes them."""
        dump: Any = wire.dump_model_as_json if self.as_json else wire.dump_model
        from_subclass = dump(model, include=set(overridden))
        if type(data) is dict and type(from_subclass) is dict:
            return data | self._reduce_map(declared, type(model), from_subclass)
        return data


def has_own_serializer(declared: Type) -> bool:
    """Whether a type must be written through its pydantic adapter, as one with a ``PlainSerializer`` must.

    This is false for a model, because a model's instance applies its serializers by itself.
    """
    if not isinstance(declared, Delegated) or declared.is_model or declared.adapter is None:
        return False
    return isinstance(declared.inner, Record) or has_serializer(getattr(declared.annotation, "__metadata__", ()))


def _member_by_shape(union: Alternatives, value: Any) -> Type | None:
    """Choose a member of a union for a value that is no instance of any.

    That happens with generic models: for pydantic, a ``LastPage[int]`` is no ``Page[int]``.
    """
    for member in union.leaves:
        if isinstance(member.core, Record) and graph.generic_origin(member.core.cls) in type(value).__mro__:
            return member
    with suppress(Mismatch):
        return members_to_try(union, _as_dict_or_list(value), is_json=True)[0]
    return None


def _as_dict_or_list(value: Any, as_json: bool = True) -> Any:
    """Return the dict or the list that stands for a value. Its items may remain unconverted."""
    if wire.is_model(type(value)):
        return wire.dump_model_as_json(value) if as_json else wire.dump_model(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, COLLECTIONS):
        return list(value)
    return value if wire.field_names(type(value)) is None else as_data(value, {})
