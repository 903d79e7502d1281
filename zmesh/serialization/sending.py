"""Adds class names to a value before it is encoded, so that the receiver builds the same classes.

An encoding does not say which class a value had. Wherever the annotation would let the receiver build another class,
the sender adds the name of the class. A value that needs no name is encoded exactly as msgspec encodes it.

    function                    the declared type   names
    with_class_names            is known            subclasses, and members of a union that are encoded alike
    write_with_likely_names     is unknown          subclasses, and classes with the same fields as another class
    write_with_class_names      is unknown          every class

For example, a ``Dog`` that is passed for a parameter of the type ``Animal`` becomes this map:

    {"name": "Rex", "breed": "pug", "$zmesh_class": ["Animal", "zoo:Dog", "zoo:Animal", ".breed"]}

The list has the declared class, the instance's class and bases, and the fields that the declared class lacks. A value
that is not a map can only be *tagged*: wrapped in a map that names its member of the union. See ``wire.py``.

The functions here never modify a value. They return the same object if it needs no names, so ``converted is value``
means "unchanged". ``kind`` is a node of the declared type (see ``graph.py``):

- Its ``core`` is the node without aliases and metadata. Its ``shapes`` are the encodings that it takes, such as arrays.
- Its ``traits`` say what occurs anywhere within it: ``CLASSES`` with fields, ``RECORDS`` (those or a ``TypedDict``),
  ``OVERLAPS`` (members of a union that are encoded alike), or ``UNTYPED`` values.
- ``Alternatives`` is a union, and its ``leaves`` are the members.
- A ``Record`` has fields. It is encoded as a map, as an array (``is_array``), or as its only field (``is_root``).

A *model* is a pydantic model. ``wire.ATOMS`` are the types without parts, such as ``int`` and ``str``.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Callable, ItemsView, Iterable, KeysView, Mapping, ValuesView
from contextlib import suppress
from functools import lru_cache
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from zmesh.base.lazy import load_cached
from zmesh.serialization import classes, graph, wire
from zmesh.serialization.graph import Alternatives, Array, Dictionary, Flavor, Record, Scalar, Type, is_instance
from zmesh.serialization.loading import Loader
from zmesh.serialization.mismatch import Mismatch, name_of, warn_once
from zmesh.serialization.references import Schema, subschemas
from zmesh.serialization.resolver import CACHED_TYPES
from zmesh.serialization.unions import member_name, member_to_encode
from zmesh.serialization.wire import CLASS_KEY, VALUE_KEY, fields_of

if TYPE_CHECKING:
    from zmesh.serialization.named_maps import NameEntry

COLLECTIONS: Final = (list, tuple, set, frozenset, deque, KeysView, ValuesView, ItemsView)
_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes, list, tuple, dict})
# A search looks for cycles only below this depth, which most values never reach.
_LEVELS_WITHOUT_CYCLE_CHECK: Final = 3


# -- with the receiver's type ------------------------------------------------------------------------------------------


def with_class_names(kind: Type, value: Any) -> Any:
    """Replace each instance in ``value`` that needs a class name by a map with that name. Raises ``Mismatch``."""
    if graph.RECORDS not in kind.traits and graph.OVERLAPS not in kind.traits:
        return value
    core = kind.core
    if isinstance(core, Alternatives):
        return _prepare_union_value(core, value)
    if not core.is_class_of(value):
        return _prepare_mismatched(core, value)
    if isinstance(core, Record) and not core.is_exact_class_of(value):
        return _prepare_subclass_instance(core, value)

    converted = with_parts(core, value, with_class_names)
    # A ``TypedDict`` keeps extra keys only if ``CLASS_KEY`` lists them. A call's arguments are described as a
    # ``TypedDict`` too, with the class ``dict``, but get no such list.
    is_typed_dict = isinstance(core, Record) and core.flavor is Flavor.TYPED_DICT and core.cls is not dict
    if is_typed_dict:
        undeclared = classes.undeclared_marks(core, value)
        if undeclared:
            return converted | {CLASS_KEY: undeclared}
    return converted


def _prepare_mismatched(kind: Type, value: Any) -> Any:
    """Prepare a value that is no instance of its type, such as a tuple for a list. The receiver may convert it."""
    return with_likely_names(value) if graph.CLASSES in kind.traits else value


def _prepare_subclass_instance(declared: Record, value: Any) -> Any:
    """Return the data of an instance of a subclass, with the names of its class and of its undeclared fields."""
    cls: Any = type(value)
    classes.warn_of_undeclared_attributes(value)
    own = classes.record_of(cls, declared) or declared
    converted = with_parts(own, value, with_class_names)
    data = as_data(value, {}) if converted is value else converted

    if type(data) is not dict or declared.is_root:
        # The value is sent as its declared class. Only the members of unions are tagged.
        dropped = [field.name for field in own.fields[len(declared.fields) :]]
        reason = "it is not encoded as a map, so it has no room for a name. Add its class to the annotation"
        warn_once(classes.describe_loss(classes.full_name(cls), declared.cls, dropped, reason))
        if declared.is_array and type(data) is list:
            return data[: len(declared.written_keys)]
        return data

    # A field that only the subclass has must not make the call fail. Drop it if it cannot be serialized.
    added_keys = [key for key in data if key not in declared.keys and type(data[key]) not in wire.ATOMS]
    for key in added_keys:
        try:
            wire.write_in_utc(data[key])
        except wire.UNWRITABLE as error:
            warn_once(f"an instance of {classes.full_name(cls)!r} is sent without its field {key!r}: {error}")
            del data[key]
    return data | {CLASS_KEY: classes.subclass_names(declared, cls, data)}


# -- members of unions -------------------------------------------------------------------------------------------------


def _prepare_union_value(union: Alternatives, value: Any) -> Any:
    """Prepare a value of a union. Its member is named only if a *rival*, another member, could take its data.

    These examples show the possible results:

        the union               the value   is sent
        Cat | None              Cat("Tom")  as it is, because only ``Cat`` takes a map
        Cat | Dog               Dog("Rex")  with its class name, if a ``Cat`` could have the same fields
        str | Path              "a"         as it is, because the receiver prefers not to convert
        list[int] | set[int]    {1}         tagged, because it would arrive as a list
    """
    member = member_to_encode(union, value)
    if member is None:
        return _prepare_mismatched(union, value)
    converted = with_class_names(member, value)
    core = member.core
    rivals = [leaf.core for leaf in union.leaves if leaf is not member and leaf.shapes & member.shapes]
    if not rivals or union.is_discriminated:
        return converted
    is_already_named = type(converted) is dict and classes.names_in(converted)
    if is_already_named:
        return converted

    # The receiver prefers a member that takes plain data as it is.
    if isinstance(core, Scalar) and type(value) in (type(None), bool, int, float, str, bytes):
        return converted

    # Only an instance that is encoded as a map has room for its class name.
    if not isinstance(core, Record) or core.flavor is Flavor.TYPED_DICT or core.is_array or core.is_root:
        return _tagged_if_needed(union, member, value, converted)

    fitting_rivals = [rival for rival in rivals if _may_be_taken_for(core, rival)]
    if not fitting_rivals:
        return converted

    # If the class forbids or keeps unknown fields, another MessagePack reader would refuse the name or store it.
    name_would_harm = core.forbids_unknown or core.keeps_unknown
    if name_would_harm and _wins_without_name(union, member, fitting_rivals):
        return converted

    # The name decides, unless a rival has the same one, as in ``Box[int] | Box[str]``.
    named = _add_class_name(value, converted)
    name = core.cls.__name__
    has_namesake = any(isinstance(rival, Record) and rival.cls.__name__ == name for rival in fitting_rivals)
    if type(named) is dict and not has_namesake:
        return named
    return _tagged_if_needed(union, member, value, named)


def _wins_without_name(union: Alternatives, member: Type, rivals: list[Type]) -> bool:
    """Whether a receiver chooses ``member`` for an unnamed map. In a tie, a dict wins, and then the first class."""
    first = next(leaf for leaf in union.leaves if leaf.core is member.core or leaf.core in rivals)
    return member is first and all(map(_is_class, rivals))


def _is_class(kind: Type) -> bool:
    return isinstance(kind, Record) and kind.flavor is not Flavor.TYPED_DICT


def _may_be_taken_for(own: Record, other: Type) -> bool:
    """Whether another member of a union might fit the map of an instance as well as its own class does."""
    if not isinstance(other, Record) or other.is_root:
        return not isinstance(other, Array)
    if own.contradicts(other):
        return False
    # A class that keeps unknown fields can have any keys.
    if own.keeps_unknown:
        return True
    lacks_required_key = any(field.is_required and field.key not in own.keys for field in other.fields)
    if lacks_required_key:
        return False
    # The map may omit optional fields. The other class is a rival if it accepts all keys that are always present.
    always_present = {field.key for field in own.fields if field.is_required}
    return other.keeps_unknown or always_present <= other.keys


def _tagged_if_needed(union: Alternatives, member: Type, value: Any, converted: Any) -> Any:
    """Decode the value as the receiver will, and name its member if it would arrive as another one.

    The untagged form is tried first, and then the tagged one. Raises ``Mismatch`` if neither arrives correctly.
    """
    arrived = None
    tagged = {CLASS_KEY: member_name(member), VALUE_KEY: converted}
    for data in (converted, tagged):
        try:
            decoded = wire.Decoded(wire.write(data), is_json=False)
            chosen, arrived = Loader(decoded).choose(union, decoded.value)
        except Mismatch, msgspec.DecodeError, TypeError:
            # It is left to the receiver to convert or refuse the value.
            return converted
        # A value that does not quite fit its member has to be converted anyway. It need only keep its outer class.
        is_conversion = isinstance(value, type(arrived)) and not is_instance(member, value)
        if chosen is member or is_conversion or _has_same_classes(value, arrived):
            return data

    # Even the tagged form has arrived as something else.
    change = f"as a `{type(arrived).__name__}`" if type(arrived) is not type(value) else "with other contents"
    raise Mismatch(
        "",
        f"a `{type(value).__name__}` would arrive {change}, because members of {name_of(union.annotation)} are "
        "encoded alike: convert it, or use one of them in the annotation",
    )


def _has_same_classes(sent: Any, arrived: Any) -> bool:
    """Whether a value and its decoded copy have the same classes, down through built-in containers."""
    if isinstance(sent, dict) and type(arrived) is dict:
        # This finds the arrived key for a sent one. Equal keys can differ in their class, as 1 and True do.
        keys = {key: key for key in arrived}
        if keys.keys() != sent.keys():
            return False
        return all(_has_same_classes((key, sent[key]), (keys[key], arrived[key])) for key in sent)
    if type(sent) is not type(arrived):
        return False
    if isinstance(sent, set | frozenset):
        return bool(sent == arrived)
    if isinstance(sent, list | tuple):
        return len(sent) == len(arrived) and all(map(_has_same_classes, sent, arrived, strict=True))
    return True


# -- without the receiver's type ---------------------------------------------------------------------------------------


class _Naming(NamedTuple):
    """How the instances of a class are sent to a receiver whose type is unknown."""

    is_named: bool
    # The fields that may contain other instances.
    fields: tuple[str, ...]
    # The encoded names, if they can simply be appended to the encoded instance.
    entry: NameEntry | None = None


_NOTHING_TO_NAME: Final = _Naming(is_named=False, fields=())


def write_with_class_names(value: Any) -> bytes:
    """Encode a value with the class name of every instance, for a receiver that asks for that. Raises ``Mismatch``.

    Unlike ``with_class_names``, this knows no declared type, and so cannot leave out unnecessary names.
    """
    return _write_with_names(value, names_all=True)


def write_with_likely_names(value: Any) -> bytes:
    """Encode a value, and name only the classes that a receiver could mistake. Raises ``Mismatch``."""
    return _write_with_names(value, names_all=False)


def with_likely_names(value: Any) -> Any:
    """Add the same names as ``write_with_likely_names``, but return the value without encoding it."""
    # If naming fails, return the original value. When the caller encodes that value, the encoder either reports the
    # same error, or succeeds because it omits the offending field.
    with suppress(Mismatch, *wire.UNWRITABLE):
        named = _with_names(value, names_all=False)
        if named is not value:
            # Check that the value can still be encoded.
            wire.write_in_utc(named)
        return named
    return value


def ignores_unknown_keys(schema: Schema) -> bool:
    """Whether a schema has maps, and each is a class that ignores unknown keys such as ``CLASS_KEY``."""
    parts = list(subschemas(schema))
    is_typed = all(part.keys() & {"type", "anyOf", "oneOf", "enum", "const", "$ref"} for part in parts)
    maps = [part for part in parts if part.get("type") == "object"]
    if not is_typed or not maps:
        return False
    return all("properties" in part and "additionalProperties" not in part for part in maps)


def has_instances(values: list[Any]) -> bool:
    """Whether any value is or contains an instance of a class with fields."""
    return _needs_names(values, names_all=True)


def _write_with_names(value: Any, names_all: bool) -> bytes:
    # Encode first, because that gives a clear error for a value that contains itself.
    data = wire.write(value)
    if type(value) in _PLAIN:
        if _is_plain(value):
            return data
    elif naming := _naming_of(type(value), names_all):
        if naming.entry is not None:
            has_named_parts = naming.fields and _needs_names(list(_parts_of(type(value), naming, [value])), names_all)
            if not has_named_parts and (named_map := naming.entry.appended_to(data)):
                return named_map
        elif naming == _NOTHING_TO_NAME:
            return data
    try:
        named = _with_names(value, names_all)
        return data if named is value else wire.write(named)
    except (Mismatch, RecursionError) as error:
        warn_once(f"the instances in a `{type(value).__name__}` arrive as their declared classes: {error}")
        return data


def _is_plain(value: Any) -> bool:
    """Whether a built-in value without cycles has only built-in parts.

    This shortcut halves the cost of packing a small dict. ``gc.get_referents`` returns the items of any number of
    lists, tuples and dicts in one call, so each level of nesting needs no Python loop.
    """
    level = gc.get_referents(value)
    while not wire.ATOMS.issuperset(map(type, level)):
        if not _PLAIN.issuperset(map(type, level)):
            return False
        level = gc.get_referents(*level)
    return True


def _naming_of(cls: Any, names_all: bool) -> _Naming | None:
    """Decide how the instances of a class are sent. Return None for a class without fields.

    An import may add another class with the same fields, so the number of modules is part of the cache key.
    """
    return _cached_naming(cls, names_all, len(sys.modules))


@lru_cache(CACHED_TYPES)
def _cached_naming(cls: Any, names_all: bool, _module_count: int) -> _Naming | None:
    field_names = wire.field_names(cls)
    if field_names is None:
        return None
    record = classes.record_of(cls)
    is_named = _gets_name(cls, record, names_all)
    if record is not None:
        field_names = [field.name for field in record.fields if field.type.traits & {graph.CLASSES, graph.UNTYPED}]
    custom = custom_fields(cls) if wire.is_model(cls) else ()
    entry = None
    if is_named and record is not None and not classes.may_have_undeclared_attributes(cls):
        # Only programs that name classes need this module.
        entry = load_cached("zmesh.serialization.named_maps").NameEntry.of(record, _names_of(cls))
    return _Naming(is_named, tuple(name for name in field_names if name not in custom), entry)


def _names_of(cls: Any) -> list[str]:
    return [cls.__name__, *classes.lineage(cls)]


def _gets_name(cls: Any, record: Record | None, names_all: bool) -> bool:
    """Whether instances are sent with their class name. ``record`` is None if the class could not be resolved."""
    is_subclass = len(classes.lineage(cls)) > 1
    if record is None:
        return names_all or is_subclass
    # A subclass that forbids unknown fields is not named, because another MessagePack reader would refuse the name.
    # No field is lost silently, because the base class refuses the subclass's added fields.
    is_nameable_subclass = is_subclass and not record.forbids_unknown
    wants_name = names_all or is_nameable_subclass or classes.has_twin(record)
    is_map = not (record.is_array or record.is_root)
    return wants_name and is_map


def _with_names(value: Any, names_all: bool) -> Any:
    """Name all instances within a value, or only those that a receiver could mistake."""
    if type(value) in wire.ATOMS or not _needs_names([value], names_all):
        return value
    naming = _naming_of(type(value), names_all)
    if naming is None:
        # The value has no fields but contains an instance, so it is a mapping or a collection.
        if isinstance(value, Mapping):
            return {key: _with_names(part, names_all) for key, part in value.items()}
        return [_with_names(item, names_all) for item in value]
    changed = {}
    for name in naming.fields:
        part = getattr(value, name, None)
        converted = _with_names(part, names_all)
        if converted is not part:
            changed[name] = converted
    data = as_data(value, changed)
    return _add_class_name(value, data) if naming.is_named else data


def _needs_names(values: list[Any], names_all: bool) -> bool:
    """Whether any value is or contains an instance that gets a name.

    The search is breadth-first. It handles all values of one class together, so that the inner loops run in C. For
    a list of 1,000 orders, the levels are the list, the orders, and those of their fields that may hold instances.
    """
    level = values
    seen: set[int] = set()
    depth = 0
    while True:
        level_classes = set(map(type, level))
        if level_classes <= wire.ATOMS:
            return False

        depth += 1
        if depth > _LEVELS_WITHOUT_CYCLE_CHECK:
            new = {id(item): item for item in level if type(item) not in wire.ATOMS and id(item) not in seen}
            seen.update(new)
            level = list(new.values())
        if level_classes <= _PLAIN:
            # This single call returns the items of all lists, tuples and dicts.
            level = gc.get_referents(*level)
            continue

        below: list[Any] = []
        for cls in level_classes - wire.ATOMS:
            naming = _naming_of(cls, names_all)
            if naming is not None and naming.is_named:
                return True
            alike = level if len(level_classes) == 1 else [item for item in level if type(item) is cls]
            below += _parts_of(cls, naming, alike)
        level = below


def _parts_of(cls: type, naming: _Naming | None, alike: list[Any]) -> Iterable[Any]:
    """Return the direct parts of the values in ``alike``, which all have the class ``cls``."""
    if naming is not None:
        return chain.from_iterable(map(getattr, alike, repeat(name), repeat(None)) for name in naming.fields)
    if issubclass(cls, Mapping):
        return chain.from_iterable(item.values() for item in alike)
    return chain.from_iterable(alike) if issubclass(cls, COLLECTIONS) else ()


# -- instances as plain data -------------------------------------------------------------------------------------------


def with_parts(kind: Type, value: Any, convert: Callable[[Type, Any], Any]) -> Any:
    """Apply ``convert`` to each part of a value. Returns the value itself if nothing changes, and else plain data."""
    parts = []
    has_changed = False
    changed_fields = {}
    # A model writes some fields in its own way, or not at all. Those are left alone.
    is_model = isinstance(kind, Record) and kind.flavor is Flavor.MODEL
    custom = custom_fields(value.__class__) if is_model else ()
    # ``location`` says where the part is within the value. For a field, it is the field's name.
    for location, part_type, part in kind.children(value):
        if location in custom:
            continue
        try:
            converted = convert(part_type, part)
        except Mismatch as error:
            raise error.inside(location) from None
        parts.append(converted)
        if converted is not part:
            has_changed = True
            if isinstance(location, str):
                changed_fields[location] = converted

    if not has_changed:
        return value
    if isinstance(kind, Record):
        return as_data(value, changed_fields)
    if isinstance(kind, Dictionary):
        # The parts of a dict are its keys and its values, in turn.
        keys = map(_as_key, value, parts[::2], strict=True)
        return dict(zip(keys, parts[1::2], strict=True))
    return parts


def _as_key(key: Any, converted: Any) -> Any:
    """Return the form in which a dict's key is sent.

    Adding a class name turns a key into a dict or list, which cannot be a key. The original is then sent with a
    warning. Raises ``Mismatch`` if the key needs a tag, unless it is a string or an integer, which arrives equal.
    """
    if converted is key or not isinstance(converted, dict | list):
        return converted
    if wire.is_tagged(converted) and not isinstance(key, str | int):
        raise Mismatch("", "a key would arrive as another class")
    warn_once(f"a `{type(key).__name__}` that is the key of a dict arrives as the first declared class that fits it")
    return key


def as_data(value: Any, changed: dict[Any, Any]) -> Any:
    """Convert an instance to the dict or list that encodes it. ``changed`` overrides the values of some fields."""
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

    # A ``Struct`` may have a tag, may rename its fields, and may be encoded as an array.
    config = value.__struct_config__
    tag = {} if config.tag_field is None else {config.tag_field: config.tag}
    keys = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
    data = tag | {keys[name]: part for name, part in fields.items()}
    return list(data.values()) if config.array_like else data


def _model_as_data(model: Any, changed: dict[Any, Any]) -> Any:
    """Dump a model with the ``changed`` values. Fields that it excludes or serializes itself are not replaced."""
    cls: Any = type(model)
    replaced_fields = changed.keys() - custom_fields(cls)
    if cls.__pydantic_root_model__ and replaced_fields:
        return changed["root"]
    data = wire.dump_model(model, exclude=replaced_fields)
    for name in cls.model_fields:
        if name in replaced_fields:
            alias = None if wire.validates_by_name() else cls.model_fields[name].serialization_alias
            data[alias or name] = changed[name]
    return data


@lru_cache(CACHED_TYPES)
def custom_fields(cls: Any) -> frozenset[str]:
    """The fields that a model excludes, or serializes in its own way."""
    decorators = cls.__pydantic_decorators__
    custom = {name for serializer in decorators.field_serializers.values() for name in serializer.info.fields}
    custom |= {name for name, field in cls.model_fields.items() if field.exclude or has_serializer(field.metadata)}
    if decorators.model_serializers or "*" in custom:
        return frozenset(cls.model_fields)
    return frozenset(custom)


def has_serializer(metadata: Any) -> bool:
    return any(type(note).__name__ in ("PlainSerializer", "WrapSerializer") for note in metadata)


def _add_class_name(value: Any, converted: Any) -> Any:
    """Return an instance's data, with its class name if it is a map. ``converted`` is ``value``, or its data."""
    classes.warn_of_undeclared_attributes(value)
    data = as_data(value, {}) if converted is value else converted
    return data | {CLASS_KEY: _names_of(type(value))} if type(data) is dict else data
