"""What is checked, and which classes are named, before a typed value is encoded.

An encoding does not say which class a value had. Wherever the annotation would let the receiver build another class,
the sender adds the name of the class, or refuses the value if not even a name would keep its class.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import msgspec

from zmesh.functions.values import graph, wire
from zmesh.functions.values.graph import (
    Alternatives,
    Array,
    Delegated,
    Dictionary,
    Flavor,
    Record,
    Scalar,
    Type,
    Wrapper,
    is_instance,
    member_for,
)
from zmesh.functions.values.loading import Loader
from zmesh.functions.values.mismatch import Mismatch, name_of
from zmesh.functions.values.unions import member_name
from zmesh.functions.values.wire import CLASS_KEY, VALUE_KEY, fields_of

MAX_CLASS_NAMES: Final = 32  # of an instance and its base classes
_COLLECTIONS: Final = (list, tuple, set, frozenset)
_CONTAINERS: Final = (dict, *_COLLECTIONS)
_FIELD_LISTS: Final = ("__struct_fields__", "__dataclass_fields__", "__attrs_attrs__")
_FRAMEWORKS: Final = ("builtins", "typing", "abc", "msgspec")


def with_class_names(kind: Type, value: Any) -> Any:
    """The value, with a map that names the class in place of each instance that needs one. Raises ``Mismatch``."""
    if graph.CLASSES not in kind.traits and graph.OVERLAPS not in kind.traits:
        return value
    core = kind.core
    if isinstance(core, Alternatives):
        return _in_union(core, value)
    if not core.is_class_of(value):
        return value  # the receiver converts or refuses it
    if not isinstance(core, Record) or core.is_exact_class_of(value):
        return _with_parts(core, value, with_class_names)
    if core.is_array or core.is_root:
        raise Mismatch("", f"a `{type(value).__name__}` would arrive as its base class `{core.cls.__name__}`")
    return _named(value, _with_parts(core, value, with_class_names))


def _with_parts(kind: Type, value: Any, convert: Callable[[Type, Any], Any]) -> Any:
    """An instance with its parts converted: the same object if none has changed, and otherwise plain data."""
    parts = []
    changed = {}
    for step, part_type, part in kind.children(value):
        try:
            parts.append(convert(part_type, part))
        except Mismatch as error:
            raise error.inside(step) from None
        if parts[-1] is not part:
            changed[step if isinstance(step, str) else len(parts)] = parts[-1]
    if not changed:
        return value
    if isinstance(kind, Record):
        return _as_data(value, changed)
    if isinstance(kind, Dictionary):
        try:
            return dict(zip(parts[::2], parts[1::2], strict=True))
        except TypeError:
            raise Mismatch("", "a key would arrive as another class") from None
    return parts


def _as_data(value: Any, changed: dict[Any, Any]) -> Any:
    """The map or the array that encodes an instance, with other values for some of its fields."""
    cls = type(value)
    if wire.is_model(cls):
        return _model_as_data(value, changed)
    if isinstance(value, dict):
        return value | changed
    if isinstance(value, tuple):
        return [changed.get(name, part) for name, part in zip(cls._fields, value, strict=True)]
    fields = (fields_of(value) or {}) | changed
    if not isinstance(value, msgspec.Struct):
        return fields
    config = value.__struct_config__
    tag = {} if config.tag_field is None else {config.tag_field: config.tag}
    keys = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
    data = tag | {keys[name]: part for name, part in fields.items()}
    return list(data.values()) if config.array_like else data


def _model_as_data(model: Any, changed: dict[Any, Any]) -> Any:
    """A field that the model excludes, or serializes in its own way, stays as the model writes it."""
    cls = type(model)
    decorators = cls.__pydantic_decorators__
    if cls.__pydantic_root_model__ and not decorators.model_serializers:
        return changed["root"]
    custom = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    custom |= {name for name, field in cls.model_fields.items() if field.exclude or _has_serializer(field.metadata)}
    names = set() if decorators.model_serializers or "*" in custom else changed.keys() - custom
    data = wire.dump_model(model, exclude=names)
    for name in cls.model_fields:
        if name in names:
            alias = None if wire.validates_by_name() else cls.model_fields[name].serialization_alias
            data[alias or name] = changed[name]
    return data


def _has_serializer(metadata: Any) -> bool:
    return any(type(each).__name__ in ("PlainSerializer", "WrapSerializer") for each in metadata)


def _named(value: Any, converted: Any) -> Any:
    data = _as_data(value, {}) if converted is value else converted
    if type(data) is not dict:
        raise Mismatch("", f"a `{type(value).__name__}` would arrive as another class: it is not encoded as a map")
    classes = [cls for cls in type(value).__mro__ if cls.__module__.partition(".")[0] not in _FRAMEWORKS]
    names = [type(value).__name__] + [cls.__name__ for cls in classes if cls is not type(value)]
    return data | {CLASS_KEY: names[:MAX_CLASS_NAMES]}


def write_with_class_names(value: Any) -> bytes:
    """For a receiver whose types are unknown: MessagePack that names the class of every instance."""
    data = wire.write(value)  # first, because it explains a value that contains itself
    with suppress(RecursionError):
        if has_instances([value]):
            return wire.write(_with_all_class_names(value))
    return data


def _with_all_class_names(value: Any) -> Any:
    if not has_instances([value]):
        return value
    if isinstance(value, dict):
        return {key: _with_all_class_names(part) for key, part in value.items()}
    if isinstance(value, _COLLECTIONS):
        return list(map(_with_all_class_names, value))
    parts = {name: part for name, part in (fields_of(value) or {}).items() if has_instances([part])}
    is_root = getattr(value, "__pydantic_root_model__", False)
    if is_root and not parts:
        return value
    data = _as_data(value, {name: _with_all_class_names(part) for name, part in parts.items()})
    return _named(value, data) if type(data) is dict and not is_root else data


def has_instances(values: list[Any]) -> bool:
    """Whether any value is or contains an instance of a class with fields. It goes level by level, for speed."""
    seen: set[int] = set()  # a value may contain itself
    while classes := set(map(type, values)) - wire.ATOMS:
        if any(map(_has_fields, classes)):
            return True
        containers = {id(each): each for each in values if isinstance(each, _CONTAINERS) and id(each) not in seen}
        seen.update(containers)
        parts = [each.values() if isinstance(each, dict) else each for each in containers.values()]
        values = list(chain.from_iterable(parts))
    return False


def _has_fields(cls: type) -> bool:
    return any(hasattr(cls, name) for name in _FIELD_LISTS) or wire.is_model(cls)


def _in_union(union: Alternatives, value: Any) -> Any:
    member = member_for(union, value)
    if member is None:
        return value
    converted = with_class_names(member, value)
    core = member.core
    rivals = [each.core for each in union.leaves if each is not member and each.shapes & member.shapes]
    if not rivals or union.is_discriminated or (type(converted) is dict and CLASS_KEY in converted):
        return converted
    if isinstance(core, Record) and core.flavor is not Flavor.TYPED_DICT and not (core.is_array or core.is_root):
        rivals = [each for each in rivals if _may_be_taken_for(core, each)]
        # A released node would refuse or keep the name, and it takes the first member anyway.
        is_first = member is next(each for each in union.leaves if each.core is core or each.core in rivals)
        is_exempt = is_first and (core.forbids_unknown or core.keeps_unknown) and all(map(_is_class, rivals))
        if not rivals or is_exempt:
            return converted
        converted = _named(value, converted)
        if not any(isinstance(each, Record) and each.cls.__name__ == core.cls.__name__ for each in rivals):
            return converted
    elif isinstance(core, Scalar) and type(value) in (type(None), bool, int, float, str, bytes):
        return converted  # a member that takes plain data as it is comes first
    try:
        _check_arrival(union, value, converted)
    except Mismatch:
        if union.is_discriminated:
            raise
        converted = {CLASS_KEY: member_name(member), VALUE_KEY: converted}
        _check_arrival(union, value, converted)
    return converted


def _is_class(kind: Type) -> bool:
    return isinstance(kind, Record) and kind.flavor is not Flavor.TYPED_DICT


def _may_be_taken_for(own: Record, other: Type) -> bool:
    """Whether another member of a union might fit the map of an instance as well as its own class does."""
    if not isinstance(other, Record) or other.is_root:
        return not isinstance(other, Array)
    for key, choices in own.constants.items():
        if key in other.constants and not any(choice in other.constants[key] for choice in choices):
            return False
    keys = {field.key for field in own.fields}
    if not own.keeps_unknown and any(field.is_required and field.key not in own.keys for field in other.fields):
        return False
    is_partial = own.flavor is Flavor.STRUCT or own.keeps_unknown or any(not each.is_required for each in own.fields)
    needed = {field.key for field in own.fields if field.is_required} if is_partial else keys
    return other.keeps_unknown or own.keeps_unknown or needed <= other.keys


def _check_arrival(union: Alternatives, value: Any, converted: Any) -> None:
    """Decode the value as the receiver will."""
    try:
        decoded = wire.Decoded(wire.write(converted), is_json=False)
        _, arrived = Loader(decoded).choose(union, decoded.value)
    except Mismatch:
        return  # the receiver refuses it, too
    if not _has_same_classes(value, arrived):
        came = type(arrived).__name__
        change = f"as a `{came}`" if type(arrived) is not type(value) else "with other contents"
        raise Mismatch(
            "",
            f"a `{type(value).__name__}` would arrive {change}, because members of {name_of(union.annotation)} are "
            "encoded alike: convert it, or use one of them in the annotation",
        )


def _has_same_classes(sent: Any, arrived: Any) -> bool:
    if isinstance(sent, dict) and type(arrived) is dict:
        keys = {key: key for key in arrived}
        if keys.keys() != sent.keys():
            return False
        return all(_has_same_classes((key, sent[key]), (keys[key], arrived[key])) for key in sent)
    if type(sent) is not type(arrived):
        return False
    if isinstance(sent, set | frozenset):
        return bool(sent == arrived)
    if isinstance(sent, list | tuple):
        return len(sent) == len(arrived) and all(map(_has_same_classes, sent, arrived))
    return True


# -- JSON --------------------------------------------------------------------------------------------------------------


def as_in_schema(kind: Type, value: Any) -> Any:
    """The value, with the JSON that its schema describes wherever pydantic serializes a type in its own way."""
    if graph.PYDANTIC not in kind.traits:
        return value
    if isinstance(kind, Delegated):
        if has_own_serializer(kind) and is_instance(kind, value):
            with suppress(ValueError):  # it has an array, for example
                return kind.adapter.dump_python(value, mode="json", by_alias=True)
        if kind.adapter is not None:
            return value
    if isinstance(kind, Wrapper):
        return as_in_schema(kind.inner, value)
    if isinstance(kind, Alternatives):
        member = member_for(kind, value)
        return value if member is None else as_in_schema(member, value)
    return _with_parts(kind, value, as_in_schema) if kind.is_class_of(value) else value


def has_own_serializer(kind: Type) -> bool:
    """Whether pydantic's JSON of a type differs from the JSON of its values, which a model writes itself."""
    if not isinstance(kind, Delegated) or kind.is_model or kind.adapter is None:
        return False
    return isinstance(kind.inner, Record) or _has_serializer(getattr(kind.annotation, "__metadata__", ()))
