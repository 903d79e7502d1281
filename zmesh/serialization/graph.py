"""The nodes of a resolved type, and how a value is traversed along them.

For example, ``list[Order | None]`` becomes a ``Container``, whose item is an ``Alternatives`` of a ``Record`` and a
``Scalar``. A node's *traits* say what can occur anywhere within it, such as floats. Its *shapes* are the kinds of
encoded data that it accepts, such as "array". Its *core* is the node that remains without aliases and metadata.
A *model* is a pydantic model. Variables named ``kind`` hold a node, because ``type`` is a builtin.

The graph of a recursive type has cycles. After ``resolver.resolve`` has returned a graph, any thread may use it.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import sys
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain, repeat
from pathlib import PurePath
from typing import Any, Final, NamedTuple

import msgspec

from zmesh.serialization.constraints import Constraint
from zmesh.serialization.mismatch import Step

# A node, with all the values that appear in its place. In a ``list[Order]``, the column of the field ``price`` has the
# node for ``float`` and the prices of all orders.
Column = tuple["Type", Collection[Any]]

# The module name of the generated classes that hold the arguments of a function.
ARGUMENTS_MODULE: Final = "zmesh.arguments"

# The constants below are the traits. A type inherits the traits of all types within it, so that a traversal can skip
# the parts that lack a trait. Each comment says what gives a type that trait.

# ``Any``, or a class whose contents only pydantic knows.
UNTYPED: Final = "untyped"
# A class with fields.
CLASSES: Final = "classes"
# A class with fields, or a ``TypedDict``.
RECORDS: Final = "records"
# A dataclass field with a default. msgspec does not copy the default into decoded instances, so zmesh must.
CLASS_DEFAULTS: Final = "class defaults"
# A ``datetime`` or a ``time``.
TIMES: Final = "times"
# A ``float``.
FLOATS: Final = "floats"
# A ``Decimal``.
DECIMALS: Final = "decimals"
# A numpy array.
ARRAYS: Final = "arrays"
# A type that pydantic validates (``Delegated``).
PYDANTIC: Final = "pydantic"
# Constraints that pydantic does not check.
CONSTRAINTS: Final = "constraints"
# Constraints on a type that pydantic validates.
PYDANTIC_CONSTRAINTS: Final = "pydantic constraints"
# Metadata with which pydantic may change a value.
VALIDATORS: Final = "validators"
# A plain value that pydantic must not coerce.
STRICT: Final = "strict"
# A union in which two members can be encoded alike.
OVERLAPS: Final = "overlaps"
# A model in which one field's alias is another field's name.
ALIAS_CLASH: Final = "alias clash"
# A type that contains itself.
RECURSIVE: Final = "recursive"
# A declaration that msgspec's decoder would ignore. A model does not inherit this trait from its fields, because
# msgspec leaves the whole model to a ``dec_hook``.
NOT_FOR_MSGSPEC: Final = "not for msgspec"

# The shapes of plain data, named as in msgspec's errors.
SHAPES: Final[Mapping[type, str]] = {
    type(None): "null",
    bool: "bool",
    int: "int",
    float: "float",
    decimal.Decimal: "float",  # A JSON number is read as a Decimal to keep all its digits.
    str: "str",
    bytes: "bytes",
    list: "array",
    tuple: "array",
    dict: "object",
    datetime.datetime: "datetime",
    msgspec.msgpack.Ext: "ext",
}
# Error messages show this name and this valid example for each class of times.
TIME_EXAMPLES: Final[Mapping[type, tuple[str, str]]] = {
    datetime.datetime: ("datetime", "2030-12-31T23:59:00Z"),
    datetime.date: ("date", "2030-12-31"),
    datetime.time: ("time", "23:59:00"),
    datetime.timedelta: ("duration", "PT90S"),
}
_ALL_SHAPES: Final = frozenset(SHAPES.values())
# These classes are read from other shapes than ``SHAPES`` says. For example, a ``float`` also accepts an integer.
_SCALAR_SHAPES: Final[Mapping[type, set[str]]] = {
    float: {"float", "int"},
    decimal.Decimal: {"str", "float", "int"},
    datetime.datetime: {"datetime", "str"},
    uuid.UUID: {"str", "bytes"},
    bytearray: {"bytes"},
    memoryview: {"bytes"},
    msgspec.Raw: set(_ALL_SHAPES),
}


class Type:
    """A node of a resolved type.

    An annotation is resolved once into a graph of these nodes, with one subclass for each kind of type. Encoders,
    validators and schemas then walk that graph, and need not inspect ``typing`` objects. There are two ways to walk a
    value along it: ``children`` visits one value with its path, and ``part_columns`` visits many values quickly.
    """

    def __init__(self, annotation: Any, *traits: str) -> None:
        self.annotation = annotation
        self.traits = set(traits)

    def parts(self) -> Iterable[Type]:
        """The types directly within this one."""
        return ()

    @cached_property
    def core(self) -> Type:
        """The type behind any names and metadata."""
        return self.inner.core if isinstance(self, Wrapper) else self

    @cached_property
    def shapes(self) -> frozenset[str]:
        """The shapes of plain data that can be read as this type."""
        return _ALL_SHAPES

    @cached_property
    def is_for_msgspec(self) -> bool:
        """Whether msgspec decodes this type and checks all that it declares."""
        if NOT_FOR_MSGSPEC in self.traits:
            return False
        try:
            msgspec.msgpack.Decoder(self.annotation)
            msgspec.json.Decoder(self.annotation)
        except TypeError, NameError, ValueError, LookupError, RuntimeError:
            return False
        return True

    def is_class_of(self, value: object) -> bool:
        """Whether the value is an instance of this type. Its contents and constraints are not checked."""
        return True

    def children(self, value: Any) -> Iterator[tuple[Step, Type, Any]]:
        """The parts of an instance, each with its step in a path and its type."""
        return iter(())

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        """Yield a column for each part of this type that has ``trait``, with that part's values in all ``values``.

        A column may contain values of an unexpected class, because the defaults of fields are not validated.
        """
        return iter(())


class Untyped(Type):
    """``Any`` or ``object``."""


class Scalar(Type):
    """A value without parts: a number, a string, a time, a path, an enum, or a ``Literal`` with its ``choices``."""

    def __init__(self, annotation: Any, cls: type, choices: tuple[Any, ...] = ()) -> None:
        trait = {float: FLOATS, decimal.Decimal: DECIMALS, datetime.datetime: TIMES, datetime.time: TIMES}.get(cls)
        super().__init__(annotation)
        if trait is not None:
            self.traits.add(trait)
        self.cls = cls
        self.choices = choices

    @property
    def is_strict(self) -> bool:
        return STRICT in self.traits

    @cached_property
    def encoded_choices(self) -> list[Any]:
        """The choices, or the members of an enum, as they are encoded. Empty if the type has no such list."""
        is_listed = issubclass(self.cls, enum.Enum) and not issubclass(self.cls, enum.Flag)
        choices: Iterable[Any] = self.cls if is_listed else self.choices  # type: ignore[assignment]  # an enum's class is iterable
        return [choice.value if isinstance(choice, enum.Enum) else choice for choice in choices]

    @cached_property
    def shapes(self) -> frozenset[str]:
        if self.encoded_choices:
            return frozenset(SHAPES.get(type(choice), "str") for choice in self.encoded_choices)
        if issubclass(self.cls, enum.Flag):
            return frozenset({"int"})
        return frozenset(_SCALAR_SHAPES.get(self.cls) or {SHAPES.get(self.cls, "str")})

    def is_class_of(self, value: object) -> bool:
        if self.choices:
            return any(type(choice) is type(value) and choice == value for choice in self.choices)
        return type(value) is self.cls or (issubclass(self.cls, PurePath) and isinstance(value, self.cls))


class Opaque(Type):
    """A class that only pydantic can validate, such as a URL or a secret."""

    def __init__(self, annotation: Any, cls: Any) -> None:
        super().__init__(annotation, UNTYPED)
        self.cls = cls

    def is_class_of(self, value: object) -> bool:
        return self.cls in type(value).__mro__


class Array(Type):
    """A numpy array. ``scalar_type`` is ``float32`` for ``NDArray[float32]``, and None if any will do."""

    def __init__(self, annotation: Any, scalar_type: Any) -> None:
        super().__init__(annotation, ARRAYS)
        self.scalar_type = scalar_type

    @cached_property
    def shapes(self) -> frozenset[str]:
        return frozenset({"array", "object"})

    def is_class_of(self, value: object) -> bool:
        return isinstance(value, sys.modules["numpy"].ndarray)


class Container(Type):
    """Any number of items of one type. ``declared`` may be abstract, such as ``Sequence``; ``cls`` is what is built."""

    def __init__(self, annotation: Any, declared: type, cls: type, item: Type) -> None:
        super().__init__(annotation)
        self.declared = declared
        self.cls = cls
        self.item = item

    def parts(self) -> Iterable[Type]:
        return (self.item,)

    @cached_property
    def shapes(self) -> frozenset[str]:
        return frozenset({"array"})

    def is_class_of(self, value: object) -> bool:
        is_sequence = isinstance(value, Collection) and not isinstance(value, str | bytes | Mapping)
        return is_sequence and isinstance(value, self.declared)

    def children(self, value: Any) -> Iterator[tuple[Step, Type, Any]]:
        return ((index, self.item, item) for index, item in enumerate(value))

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        lists: list[Any] = [value for value in values if isinstance(value, self.cls)]
        yield self.item, lists[0] if len(lists) == 1 else list(chain.from_iterable(lists))


class FixedTuple(Type):
    def __init__(self, annotation: Any, items: list[Type]) -> None:
        super().__init__(annotation)
        self.items = items

    def parts(self) -> Iterable[Type]:
        return self.items

    @cached_property
    def shapes(self) -> frozenset[str]:
        return frozenset({"array"})

    def is_class_of(self, value: object) -> bool:
        return isinstance(value, tuple) and len(value) == len(self.items)

    def children(self, value: Any) -> Iterator[tuple[Step, Type, Any]]:
        return zip(range(len(value)), self.items, value, strict=False)

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        tuples = filter(self.is_class_of, values)
        transposed = zip(*tuples, strict=True)
        for item, column in zip(self.items, transposed, strict=False):
            if trait in item.traits:
                yield item, column


class Dictionary(Type):
    def __init__(self, annotation: Any, key: Type, value: Type) -> None:
        super().__init__(annotation)
        self.key = key
        self.value = value

    def parts(self) -> Iterable[Type]:
        return (self.key, self.value)

    @cached_property
    def shapes(self) -> frozenset[str]:
        return frozenset({"object"})

    def is_class_of(self, value: object) -> bool:
        return isinstance(value, Mapping)

    def children(self, value: Any) -> Iterator[tuple[Step, Type, Any]]:
        for key, part in value.items():
            # In a path, a key is wrapped in a tuple, to tell it from the name of a field and from an index.
            yield (key,), self.key, key
            yield (key,), self.value, part

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        maps = [value for value in values if isinstance(value, dict)]
        if trait in self.key.traits:
            yield self.key, list(chain.from_iterable(maps))
        if trait in self.value.traits:
            yield self.value, list(chain.from_iterable(map(dict.values, maps)))


class Flavor(enum.Enum):
    """The library or construct that defines a ``Record``. ``STRUCT`` is msgspec's, and ``MODEL`` is pydantic's."""

    DATACLASS = enum.auto()
    ATTRS = enum.auto()
    STRUCT = enum.auto()
    TYPED_DICT = enum.auto()
    NAMED_TUPLE = enum.auto()
    MODEL = enum.auto()


class RecordField(NamedTuple):
    name: str
    # The field's name when it is encoded.
    key: str
    type: Type
    is_required: bool = True
    default: Any = msgspec.NODEFAULT
    factory: Callable[[], Any] | None = None
    # The paths at which pydantic looks for the field.
    aliases: tuple[tuple[str | int, ...], ...] = ()


class Record(Type):
    """A class with fields, or a ``TypedDict``."""

    def __init__(self, annotation: Any, cls: Any, flavor: Flavor) -> None:
        super().__init__(annotation, RECORDS)
        if flavor is not Flavor.TYPED_DICT:
            self.traits.add(CLASSES)
        self.cls = cls
        self.flavor = flavor
        self.fields: list[RecordField] = []
        config = getattr(cls, "__struct_config__", None)
        extra = cls.model_config.get("extra") if flavor is Flavor.MODEL else None
        # A tagged ``Struct`` writes ``tag`` under the key ``tag_field``, so that a union can recognize it.
        self.tag_field: str | None = getattr(config, "tag_field", None)
        self.tag: str | int | None = getattr(config, "tag", None)
        # This is true if the fields are encoded by position, instead of as a map.
        self.is_array: bool = flavor is Flavor.NAMED_TUPLE or getattr(config, "array_like", False)
        self.forbids_unknown: bool = extra == "forbid" or getattr(config, "forbid_unknown_fields", False)
        self.keeps_unknown: bool = extra == "allow"
        # A root model of pydantic is encoded as its only field.
        self.is_root: bool = getattr(cls, "__pydantic_root_model__", False)
        if self.keeps_unknown:
            self.traits.add(UNTYPED)

    def parts(self) -> Iterable[Type]:
        return [field.type for field in self.fields]

    @cached_property
    def shapes(self) -> frozenset[str]:
        if self.is_root:
            return self.fields[0].type.shapes
        return frozenset({"array" if self.is_array else "object"})

    @cached_property
    def keys(self) -> frozenset[object]:
        """All keys that mean something in its map."""
        aliases = [path[0] for field in self.fields for path in field.aliases]
        names = [field.name for field in self.fields if self.flavor is Flavor.MODEL]
        return self.written_keys.union(names, aliases)

    @cached_property
    def written_keys(self) -> frozenset[str]:
        """The keys of the map that a Python sender writes for an instance."""
        keys = [field.key for field in self.fields]
        if self.tag_field:
            keys.append(self.tag_field)
        return frozenset(keys)

    @cached_property
    def constants(self) -> dict[str, list[Any]]:
        """The keys that allow only certain values, and so can tell this class from others."""
        found = {self.tag_field: [self.tag]} if self.tag_field else {}
        for field in self.fields:
            core = field.type.core
            if isinstance(core, Scalar) and core.choices:
                found[field.key] = core.encoded_choices
        return found

    def contradicts(self, other: Record) -> bool:
        """Whether a tag or a ``Literal`` field distinguishes every instance of this class from those of ``other``."""
        shared = self.constants.keys() & other.constants.keys()
        return any(all(choice not in other.constants[key] for choice in self.constants[key]) for key in shared)

    def is_class_of(self, value: object) -> bool:
        return isinstance(value, dict if self.flavor is Flavor.TYPED_DICT else self.cls)

    def as_typed_dict(self) -> Record:
        """The type of a dict with any of these fields, such as the arguments that a caller passes."""
        record = Record(dict, dict, Flavor.TYPED_DICT)
        record.fields = [RecordField(field.name, field.key, field.type, is_required=False) for field in self.fields]
        record.traits = {NOT_FOR_MSGSPEC}.union(*(field.type.traits for field in self.fields))
        return record

    def is_exact_class_of(self, value: object) -> bool:
        """Whether a value has exactly this class, and not a subclass.

        pydantic makes ``Page[int]`` a subclass of the generic model ``Page``, but here it counts as ``Page``.
        """
        if type(value) is self.cls or self.flavor is Flavor.TYPED_DICT:
            return True
        return generic_origin(type(value)) is self.cls

    def children(self, value: Any) -> Iterator[tuple[Step, Type, Any]]:
        for field in self.fields:
            part = self.part_of(value, field)
            if part is not msgspec.UNSET:
                yield field.name, field.type, part

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        if set(map(type, values)) != {self.cls}:
            values = list(filter(self.is_class_of, values))
        for field in self.fields:
            if trait not in field.type.traits:
                continue
            if self.flavor is Flavor.TYPED_DICT:
                yield field.type, [value[field.name] for value in values if field.name in value]
            else:
                yield field.type, list(map(getattr, values, repeat(field.name), repeat(None)))

    def part_of(self, value: Any, field: RecordField) -> Any:
        """The value of a field, or ``UNSET``."""
        if self.flavor is Flavor.TYPED_DICT:
            return value.get(field.name, msgspec.UNSET)
        return getattr(value, field.name, msgspec.UNSET)


class Alternatives(Type):
    """A union."""

    def __init__(self, annotation: Any, members: list[Type]) -> None:
        super().__init__(annotation)
        self.members = members
        # Whether pydantic chooses the member, because of ``Field(discriminator=...)``.
        self.is_discriminated = False

    def parts(self) -> Iterable[Type]:
        return self.members

    @cached_property
    def shapes(self) -> frozenset[str]:
        return frozenset(chain.from_iterable(member.shapes for member in self.members))

    @cached_property
    def leaves(self) -> list[Type]:
        """The members, with nested unions flattened: after ``type A = int | str``, ``A | None`` has three leaves.

        A nested union with metadata stays one leaf.
        """
        leaves: list[Type] = []
        for member in self.members:
            inner = member
            while isinstance(inner, Named):
                inner = inner.inner
            leaves += inner.leaves if isinstance(inner, Alternatives) else [member]
        return leaves

    def is_class_of(self, value: object) -> bool:
        return any(member.is_class_of(value) for member in self.members)

    def part_columns(self, values: Collection[Any], trait: str) -> Iterator[Column]:
        for member in self.members:
            if trait in member.traits:
                yield member, list(filter(member.is_class_of, values))


class Wrapper(Type):
    """A name or metadata around another type."""

    inner: Type

    def parts(self) -> Iterable[Type]:
        return (self.inner,)

    @cached_property
    def shapes(self) -> frozenset[str]:
        return self.inner.shapes

    def is_class_of(self, value: object) -> bool:
        return self.inner.is_class_of(value)


class Named(Wrapper):
    """A type alias or a forward reference, through which a type can contain itself."""

    def __init__(self, annotation: Any, name: str) -> None:
        super().__init__(annotation)
        self.name = name


class Constrained(Wrapper):
    """A type with constraints that pydantic does not check, or with ``notes`` for its schema."""

    def __init__(self, annotation: Any, inner: Type, constraints: list[Constraint], notes: dict[str, Any]) -> None:
        super().__init__(annotation)
        if constraints:
            self.traits.add(CONSTRAINTS)
        self.inner = inner
        self.constraints = constraints
        self.notes = notes


class Delegated(Wrapper):
    """A type that pydantic validates: a model, a class that only pydantic knows, or a type with its metadata.

    If pydantic is not imported or does not support the type, ``constraints`` are checked instead. ``constraints`` is
    None for a type that cannot be validated without pydantic.
    """

    def __init__(self, annotation: Any, inner: Type, constraints: list[Constraint] | None = None) -> None:
        super().__init__(annotation, PYDANTIC)
        if constraints:
            self.traits.add(PYDANTIC_CONSTRAINTS)
        self.inner = inner
        self.constraints = constraints
        self.is_model = isinstance(inner, Record) and inner.flavor is Flavor.MODEL
        if not self.is_model:
            self.traits.add(NOT_FOR_MSGSPEC)

    @cached_property
    def adapter(self) -> Any:
        """A ``pydantic.TypeAdapter``, or None."""
        pydantic = sys.modules.get("pydantic")
        if pydantic is None:
            return None
        try:
            adapter = pydantic.TypeAdapter(self.annotation)
            # pydantic reports an undefined name only when the schema is first used.
            adapter.core_schema.get("type")
        except pydantic.PydanticUserError, NameError, TypeError, RecursionError:
            return None
        return adapter


def generic_origin(cls: type) -> type:
    """``Page`` for pydantic's ``Page[int]``, which is a class of its own. Any other class is returned as it is."""
    return vars(cls).get("__pydantic_generic_metadata__", {}).get("origin") or cls


def all_types(root: Type, enters: Callable[[Type], bool] = lambda _: True) -> list[Type]:
    """The type and those within it, at any depth. The parts of a type are skipped unless ``enters`` accepts it."""
    found = [root]
    seen = {root}
    # The list grows while it is traversed.
    for kind in found:
        if not enters(kind):
            continue
        for part in kind.parts():
            if part not in seen:
                seen.add(part)
                found.append(part)
    return found


def is_instance(kind: Type, value: object) -> bool:
    """Whether a value and all its parts are instances of their types. Constraints are not checked."""
    core = kind.core
    if isinstance(core, Alternatives):
        return any(is_instance(member, value) for member in core.members)
    return core.is_class_of(value) and all(is_instance(part_type, part) for _, part_type, part in core.children(value))


def members_for(members: list[Type], value: object) -> list[Type]:
    """The members of a union of which a value is an instance. A class wins over its base class."""
    fitting = [member for member in members if member.is_class_of(value)]
    if len(fitting) < 2:
        return fitting

    # Prefer the nearest class. If several members have it, as ``Box[int] | Box[str]`` do, the contents decide.
    for cls in type(value).__mro__:
        nearest = [member for member in fitting if isinstance(member.core, Record) and member.core.cls is cls]
        if len(nearest) == 1:
            return nearest
        if nearest:
            break
    return [member for member in fitting if is_instance(member, value)] or fitting


def member_for(union: Alternatives, value: object) -> Type | None:
    return next(iter(members_for(union.leaves, value)), None)


def columns(kind: Type, values: Collection[Any], trait: str) -> Iterator[Column]:
    """Each part of a type that has a trait, with all its values in the decoded ``values``.

    A column is collected without a Python call for each item, so this is fast enough for the path of every call.
    """
    pending = [(kind.core, values)]
    while pending:
        core, column = pending.pop()
        yield core, column
        pending += [(part.core, found) for part, found in core.part_columns(column, trait) if found]
