"""Resolves an annotation into a graph of types. This is the only module that interprets annotations.

``graph.py`` defines the nodes of the graph and their *traits*. ``resolve`` works in three passes: it builds a node for
each part of the annotation, propagates the traits to the enclosing types, and rejects unsupported types.

For example, ``list[Annotated[float, Meta(ge=0)]]`` becomes ``Container -> Constrained -> Scalar``. The scalar has the
trait ``FLOATS``, and the second pass gives that trait to the other two nodes.

A ``hint`` is the annotation of a field, and a ``note`` is one item of the metadata in ``Annotated``. A ``Delegated``
node is validated by pydantic, through its ``adapter``. That adapter is None if pydantic is missing or rejects the type.

Variables named ``kind`` or ``node`` hold a node. Its ``core`` is the node behind any aliases and metadata, and its
``shapes`` are the forms of encoded data that it accepts, such as "array". ``Alternatives`` is a union, whose members
are its ``leaves``. A ``Record`` is a class with fields, whose ``flavor`` says whether it is a dataclass, a pydantic
model, and so on. ``Opaque`` is a type that zmesh does not know. The trait ``NOT_FOR_MSGSPEC`` marks a type that msgspec
alone would not decode and check correctly.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import sys
import types
import typing
import uuid
from collections import abc
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import combinations
from pathlib import PurePath
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from zmesh.base.extras import tensor_advice
from zmesh.serialization import graph
from zmesh.serialization.arrays import is_array_type, scalar_type_of
from zmesh.serialization.constraints import (
    Constraint,
    constraints_of,
    flattened,
    is_field_info,
    is_foreign,
    is_plain_constraint,
)
from zmesh.serialization.graph import (
    Alternatives,
    Array,
    Constrained,
    Container,
    Delegated,
    Dictionary,
    FixedTuple,
    Flavor,
    Named,
    Opaque,
    Record,
    RecordField,
    Scalar,
    Type,
    Untyped,
    all_types,
)
from zmesh.serialization.mismatch import SERIALIZABLE_TYPES, Mismatch, name_of
from zmesh.serialization.wire import ATOMS, is_model

# Forward references are looked up in such a namespace, which is usually the globals of a module.
Names = Mapping[str, Any]

# The modules that cache something for each type use this cache size.
CACHED_TYPES: Final = 512
# An annotation may contain at most this many classes and aliases. The limit stops a generic class from expanding
# forever, as ``Box[T]`` would if it had a field of type ``Box[list[T]]``.
MAX_NAMED_TYPES: Final = 10_000
_SCALARS: Final = (
    *(type(None), bool, int, float, str, bytes, bytearray, memoryview, decimal.Decimal, uuid.UUID),
    *(datetime.datetime, datetime.date, datetime.time, datetime.timedelta, msgspec.Raw, msgspec.msgpack.Ext),
)
_COLLECTIONS: Final[Mapping[Any, type]] = {
    list: list,
    set: set,
    frozenset: frozenset,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Collection: list,
    abc.Iterable: list,
    abc.Set: set,
    abc.MutableSet: set,
}
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)
_PYDANTIC_MAPPINGS: Final = (collections.OrderedDict, collections.defaultdict, collections.Counter)
_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")


def resolve(annotation: Any, names: Names | None = None) -> Type:
    """Return the type graph of an annotation, looking up forward references in ``names``.

    Raises ``Mismatch`` if the annotation is invalid or unsupported.
    """
    try:
        root = _Resolver(names or {}).run(annotation)
        _complete_traits(root)
        # pydantic is responsible for everything within a node that has an adapter, so do not descend into those.
        for node in all_types(root, enters=lambda kind: not (isinstance(kind, Delegated) and kind.adapter)):
            _check_supported(node)
    except RecursionError:
        raise Mismatch("", "the type is nested too deeply, or is defined as itself") from None
    except (NameError, TypeError, AttributeError, SyntaxError) as error:
        raise Mismatch("", str(error)) from None
    return root


def evaluated(annotation: Any, module_names: Names, local_names: Names) -> Any:
    """Evaluate the forward references in an annotation. Errors such as ``NameError`` propagate."""
    holder = types.SimpleNamespace(__annotations__={"hint": annotation})
    return typing.get_type_hints(holder, dict(module_names), local_names, include_extras=True)["hint"]


def without_aliases(annotation: Any) -> Any:
    """Expand an alias from a ``type`` statement to the type that it stands for."""
    for _ in range(100):  # The loop is bounded, because an alias may refer to itself.
        alias = typing.get_origin(annotation) or annotation
        if not _is_alias(alias):
            break
        arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
        annotation = _substituted(alias.__value__, arguments)
    return annotation


def with_field_info(annotation: Any, field: Any) -> Any:
    """Move a field's metadata into its annotation: ``n: int = Field(3, ge=1)`` gives ``Annotated[int, Ge(1)]``."""
    notes = list(field.metadata)
    if field.description:
        notes.append(field.description)
    if field.discriminator is not None:
        notes.append(sys.modules["pydantic"].Field(discriminator=field.discriminator))
    return Annotated[annotation, *notes] if notes else annotation


# -- the first pass: nodes ---------------------------------------------------------------------------------------------


class _Resolver:
    """Builds the type graph of one annotation. It resolves nested classes in a loop, to avoid the recursion limit."""

    def __init__(self, names: Names) -> None:
        self._root_names = names
        # Each class, alias and forward reference gets only one node. It is stored here before its parts are resolved,
        # so that a recursive type becomes a cycle in the graph.
        self._known: dict[object, Type] = {}
        # The fields of these classes have not been resolved yet.
        self._pending_records: list[Record] = []
        # These types have a pydantic discriminator. ``run`` marks their unions once the graph is complete.
        self._discriminated: list[Type] = []

    def run(self, annotation: Any) -> Type:
        root = self._resolve(annotation, self._root_names)
        while self._pending_records:
            if len(self._known) > MAX_NAMED_TYPES:
                raise TypeError(f"the type consists of more than {MAX_NAMED_TYPES:,} classes")
            record = self._pending_records.pop(0)
            record.fields = list(self._fields(record))
        for node in self._discriminated:
            if isinstance(node.core, Alternatives):
                node.core.is_discriminated = True
        return root

    def _resolve(self, annotation: Any, names: Names) -> Type:  # noqa: C901  # one flat case for each construct
        annotation = type(None) if annotation is None else annotation
        origin = typing.get_origin(annotation) or annotation
        args = typing.get_args(annotation)
        if annotation is Any or annotation is object:
            return Untyped(annotation, graph.UNTYPED)
        if origin is Annotated:
            return self._resolve_annotated(annotation, names)
        if getattr(origin, "_name", None) in _QUALIFIERS:
            return self._resolve(args[0] if args else Any, names)
        if isinstance(annotation, typing.TypeVar):
            return self._resolve_type_variable(annotation, names)
        # Only a ``typing.NewType`` has this attribute.
        if hasattr(annotation, "__supertype__"):
            return self._resolve(annotation.__supertype__, names)
        if _is_alias(origin):
            return self._resolve_alias(annotation, origin)
        if isinstance(annotation, str | typing.ForwardRef):
            return self._resolve_forward_reference(annotation, names)
        if origin in (typing.Union, types.UnionType):
            members = [self._resolve(arg, names) for arg in args if arg is not msgspec.UnsetType]
            return members[0] if len(members) == 1 else Alternatives(annotation, members)
        if origin is typing.Literal:
            return _enum_or_literal(Scalar(annotation, object, args))
        if not isinstance(origin, type):
            return Delegated(annotation, Opaque(annotation, origin))
        return self._resolve_class(annotation, origin, names)

    def _resolve_class(self, annotation: Any, cls: type, names: Names) -> Type:
        if cls in _SCALARS or issubclass(cls, PurePath):
            return Scalar(annotation, cls)
        if issubclass(cls, enum.Enum):
            return _enum_or_literal(Scalar(annotation, cls))
        if is_array_type(cls):
            return Array(annotation, scalar_type_of(annotation))
        if flavor := _flavor_of(cls):
            return self._resolve_record(annotation, cls, flavor)
        args = typing.get_args(annotation)
        has_fixed_length = hasattr(annotation, "__args__") and args[-1:] != (...,)
        if cls is tuple and has_fixed_length:
            return FixedTuple(annotation, [self._resolve(arg, names) for arg in args])

        # Missing type arguments, as in a bare ``dict``, mean ``Any``.
        first = args[0] if args else Any
        second = args[1] if len(args) > 1 else Any
        if cls is tuple or cls in _COLLECTIONS:
            items = Container(annotation, cls, _COLLECTIONS.get(cls, cls), self._resolve(first, names))
            if cls is abc.Iterable:
                items.traits.add(graph.NOT_FOR_MSGSPEC)
            return items
        if cls is collections.deque:
            return Delegated(annotation, Container(annotation, cls, cls, self._resolve(first, names)))
        if cls in _MAPPINGS or cls in _PYDANTIC_MAPPINGS:
            mapping = Dictionary(annotation, self._resolve(first, names), self._resolve(second, names))
            return mapping if cls in _MAPPINGS else Delegated(annotation, mapping)
        return Delegated(annotation, Opaque(annotation, cls))

    def _resolve_type_variable(self, variable: Any, names: Names) -> Type:
        if not variable.__constraints__:
            return self._resolve(variable.__bound__ or Any, names)
        union = Alternatives(variable, [self._resolve(each, names) for each in variable.__constraints__])
        union.traits.add(graph.NOT_FOR_MSGSPEC)
        return union

    def _resolve_alias(self, annotation: Any, alias: Any) -> Type:
        """Resolve a use of a ``type`` statement. If ``annotation`` is ``Pair[int]``, ``alias`` is ``Pair``."""
        key = _cache_key(annotation)
        if key in self._known:
            return self._known[key]
        named = self._known[key] = Named(annotation, alias.__name__)
        names = _module_names(alias)
        arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
        target = evaluated(alias.__value__, names, {alias.__name__: alias})
        named.inner = self._resolve(_substituted(target, arguments), names)
        # msgspec cannot handle the aliases of typing_extensions.
        if type(alias).__module__ != "typing":
            named.traits.add(graph.NOT_FOR_MSGSPEC)
        return named

    def _resolve_forward_reference(self, annotation: Any, names: Names) -> Type:
        name = getattr(annotation, "__forward_arg__", annotation)
        # The same name may mean another type in another namespace.
        key = (name, id(names))
        if key in self._known:
            return self._known[key]
        named = self._known[key] = Named(annotation, name)
        named.inner = self._resolve(evaluated(name, names, {}), names)
        named.traits.add(graph.NOT_FOR_MSGSPEC)
        return named

    def _resolve_annotated(self, annotation: Any, names: Names) -> Type:
        """Resolve ``Annotated``. Metadata for pydantic adds a ``Delegated`` node, and the rest a ``Constrained``."""
        kind = self._resolve(annotation.__origin__, names)
        metadata = annotation.__metadata__
        pydantic_notes = [note for note in metadata if is_foreign(note)]
        # Split compound notes: the pieces of ``Field(ge=0, le=9)`` are ``Ge(0)`` and ``Le(9)``.
        pieces = list(flattened(pydantic_notes))
        if pydantic_notes:
            kind = _delegated(annotation, kind, pieces)
            if any(getattr(note, "discriminator", None) is not None for note in (*pydantic_notes, *pieces)):
                self._discriminated.append(kind)

        # pydantic ignores msgspec's ``Meta`` and the ``Timezone`` of annotated-types, so zmesh checks those itself.
        zmesh_notes = [note for note in (*metadata, *pieces) if type(note).__name__ in ("Meta", "Timezone")]
        constraints = [constraint for note in zmesh_notes for constraint in constraints_of(note)]
        keywords = _schema_keywords(metadata)
        return Constrained(annotation, kind, constraints, keywords) if constraints or keywords else kind

    def _resolve_record(self, annotation: Any, cls: type, flavor: Flavor) -> Type:
        key = _cache_key(annotation)
        if key not in self._known:
            record = Record(annotation, cls, flavor)
            self._pending_records.append(record)
            is_delegated = _needs_pydantic(record, self._root_names)
            self._known[key] = Delegated(annotation, record) if is_delegated else record
        return self._known[key]

    def _fields(self, record: Record) -> Iterator[RecordField]:
        cls = record.cls
        names = _module_names(cls) or self._root_names
        if record.flavor is Flavor.MODEL or hasattr(cls, "__pydantic_fields__"):
            yield from self._model_fields(record, names)
            return
        hints = _hints(record, self._root_names)
        for name, key, default, factory in _declared_fields(record, hints):
            hint = hints.get(name, Any)
            if is_field_info(default):
                # In ``n: int = pydantic.Field(3, ge=1)``, the real default and the constraints are within the default.
                record.traits.add(graph.NOT_FOR_MSGSPEC)
                hint = with_field_info(hint, default)
                factory = default.default_factory
                default = msgspec.NODEFAULT if factory or default.is_required() else default.default
            elif default is not msgspec.NODEFAULT and record.flavor is Flavor.DATACLASS:
                record.traits.add(graph.CLASS_DEFAULTS)
            if record.flavor is Flavor.TYPED_DICT:
                is_required = _is_required_key(cls, name, hint)
            else:
                is_required = default is msgspec.NODEFAULT and factory is None
            yield RecordField(name, key, self._resolve(hint, names), is_required, default, factory)

    def _model_fields(self, record: Record, names: Names) -> Iterator[RecordField]:
        cls = record.cls
        if record.flavor is Flavor.MODEL and not cls.__pydantic_complete__ and cls.model_fields:
            cls.model_rebuild(raise_errors=False)
        fields = cls.model_fields if record.flavor is Flavor.MODEL else cls.__pydantic_fields__
        for name, field in fields.items():
            try:
                kind = self._resolve(with_field_info(field.annotation, field), names)
            except NameError:
                # zmesh cannot resolve a forward reference, so leave this field to pydantic. pydantic may still succeed,
                # because it also searches the local scope in which the model was defined.
                kind = Untyped(Any, graph.UNTYPED)
            if _has_before_validators(cls):
                _mark_lax(kind)
            elif getattr(cls, "model_config", {}).get("strict"):
                _mark_strict(kind)
            aliases = _alias_paths(field.validation_alias or field.alias)
            if any(path[0] != name and path[0] in fields for path in aliases):
                record.traits.add(graph.ALIAS_CLASH)
            default = msgspec.NODEFAULT if field.is_required() or field.default_factory else field.default
            yield RecordField(name, name, kind, field.is_required(), default, field.default_factory, aliases)


def _delegated(annotation: Any, inner: Type, pieces: list[Any]) -> Delegated:
    """Wrap ``inner`` in a node that pydantic validates. ``pieces`` are its notes, such as ``Ge(0)``."""
    constraints = [constraint for piece in pieces for constraint in constraints_of(piece)]
    works_without_pydantic = all(map(is_plain_constraint, pieces))
    kind = Delegated(annotation, inner, constraints if works_without_pydantic else None)
    # A note such as ``AfterValidator`` keeps the user's function in ``func``.
    if any(hasattr(piece, "func") for piece in pieces):
        kind.traits.add(graph.VALIDATORS)
    if any(getattr(piece, "strict", None) for piece in pieces):
        _mark_strict(kind)
    return kind


def _enum_or_literal(scalar: Scalar) -> Type:
    """Choose the decoder for an enum or a ``Literal``. msgspec is used only if it supports all the allowed values."""
    # zmesh itself decodes a ``Literal`` of enum members. Other values that msgspec rejects are left to pydantic.
    if any(isinstance(choice, enum.Enum) for choice in scalar.choices):
        scalar.traits.add(graph.NOT_FOR_MSGSPEC)
        return scalar
    return scalar if scalar.is_for_msgspec else Delegated(scalar.annotation, scalar)


def _cache_key(annotation: Any) -> object:
    try:
        hash(annotation)
    except TypeError:
        return repr(annotation)
    return annotation


def _is_alias(annotation: Any) -> bool:
    return type(annotation).__name__ == "TypeAliasType"


def _module_names(defined: Any) -> Names:
    return getattr(sys.modules.get(defined.__module__), "__dict__", {})


def _schema_keywords(metadata: tuple[Any, ...]) -> dict[str, Any]:
    """Return the descriptive JSON Schema keywords in ``metadata``, such as ``title`` and ``description``."""
    keywords: dict[str, Any] = {}
    for note in metadata:
        if isinstance(note, msgspec.Meta) or is_field_info(note):
            keywords |= {key: getattr(note, key) for key in ("title", "description", "examples") if getattr(note, key)}
            keywords |= getattr(note, "extra_json_schema", None) or {}
    texts = [note for note in metadata if isinstance(note, str)]
    if texts:
        keywords["description"] = " ".join(texts)
    return keywords


# -- the fields of a class ---------------------------------------------------------------------------------------------


def _flavor_of(cls: type) -> Flavor | None:
    if is_model(cls):
        return Flavor.MODEL
    if issubclass(cls, msgspec.Struct):
        return Flavor.STRUCT
    if dataclasses.is_dataclass(cls):
        return Flavor.DATACLASS
    if hasattr(cls, "__attrs_attrs__"):
        return Flavor.ATTRS
    if issubclass(cls, dict) and hasattr(cls, "__total__"):
        return Flavor.TYPED_DICT
    return Flavor.NAMED_TUPLE if issubclass(cls, tuple) and hasattr(cls, "_field_defaults") else None


def _hints(record: Record, root_names: Names) -> dict[str, Any]:
    """Return the annotations of a class's fields, with type variables replaced by their arguments."""
    cls = record.cls
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except NameError:
        local_names = {**root_names, **_module_names(cls), cls.__name__: cls}
        hints = typing.get_type_hints(cls, localns=local_names, include_extras=True)
    for attribute in getattr(cls, "__attrs_attrs__", ()):
        hints.setdefault(attribute.name, attribute.type or Any)
    return _with_type_arguments(record, hints)


def _needs_pydantic(record: Record, root_names: Names) -> bool:
    """Whether the class is a model, a pydantic dataclass, or a dataclass with a field alias or an ``InitVar``."""
    if record.flavor is Flavor.MODEL:
        return True
    if record.flavor is not Flavor.DATACLASS:
        return False
    if hasattr(record.cls, "__pydantic_validator__"):
        return True
    hints = _hints(record, root_names)
    notes = [note for hint in hints.values() for note in getattr(hint, "__metadata__", ())]
    notes += [field.default for field in dataclasses.fields(record.cls)]
    has_alias = any(is_field_info(note) and note.validation_alias for note in notes)
    return has_alias or any(isinstance(hint, dataclasses.InitVar) for hint in hints.values())


class _FieldDeclaration(NamedTuple):
    """A field as its class declares it, before its type is resolved."""

    name: str
    encoded_name: str
    default: Any = msgspec.NODEFAULT
    factory: Callable[[], Any] | None = None


def _declared_fields(record: Record, hints: Names) -> Iterator[_FieldDeclaration]:
    cls = record.cls
    no_default = msgspec.NODEFAULT
    if record.flavor is Flavor.STRUCT:
        # The defaults belong to the last fields.
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
        for name, key in zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True):
            yield _declaration(name, key, defaults.get(name, no_default))
    elif record.flavor is Flavor.DATACLASS:
        for field in dataclasses.fields(cls):
            factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
            default = no_default if field.default is dataclasses.MISSING else field.default
            yield _FieldDeclaration(field.name, field.name, default, factory)
    elif record.flavor is Flavor.ATTRS:
        for attribute in cls.__attrs_attrs__:
            name = attribute.name
            if getattr(attribute.default, "takes_self", False):
                raise TypeError(f"the default of {cls.__name__}.{name} has takes_self, which is not supported")
            default = no_default if attribute.default is sys.modules["attr"].NOTHING else attribute.default
            yield _declaration(name, name, default)
    elif record.flavor is Flavor.NAMED_TUPLE:
        for name in cls._fields:
            yield _FieldDeclaration(name, name, cls._field_defaults.get(name, no_default))
    else:
        yield from (_FieldDeclaration(name, name) for name in hints)


def _declaration(name: str, encoded_name: str, default: Any) -> _FieldDeclaration:
    """Describe a field of msgspec or attrs. Both wrap a default factory in a class named ``Factory``."""
    if type(default).__name__ == "Factory":
        return _FieldDeclaration(name, encoded_name, factory=default.factory)
    return _FieldDeclaration(name, encoded_name, default)


def _is_required_key(cls: Any, name: str, hint: Any) -> bool:
    """Whether a TypedDict requires a key. ``__required_keys__`` alone is wrong if the annotations are strings."""
    while typing.get_args(hint):
        origin = typing.get_origin(hint)
        qualifier = getattr(origin, "_name", None)
        if qualifier in ("Required", "NotRequired"):
            return bool(qualifier == "Required")
        if origin is not Annotated and qualifier not in _QUALIFIERS:
            break
        hint = typing.get_args(hint)[0]
    return name in cls.__required_keys__


def _alias_paths(alias: Any) -> tuple[tuple[str | int, ...], ...]:
    """Return the paths in the input at which pydantic looks for a field with this alias, ``AliasPath`` or choices."""
    if alias is None:
        return ()
    if isinstance(alias, str):
        return ((alias,),)
    if hasattr(alias, "choices"):
        return tuple(path for choice in alias.choices for path in _alias_paths(choice))
    return (tuple(alias.path),)


# -- generic classes ---------------------------------------------------------------------------------------------------


def specialized(cls: Any, base: Any) -> Any:
    """Apply a base class's type arguments to a generic subclass.

    For example, given ``class Crate(Box[T])`` and the base ``Box[int]``, this returns ``Crate[int]``.
    """
    # In that example, ``own_variables`` is (T,), ``passed_to_base`` is (T,), and ``base_arguments`` is (int,).
    if is_model(cls):
        own_variables = cls.__pydantic_generic_metadata__["parameters"]
        base_arguments = getattr(base, "__pydantic_generic_metadata__", {}).get("args", ())
        passed_to_base = getattr(graph.generic_origin(base), "__parameters__", ())
    else:
        own_variables = getattr(cls, "__parameters__", ())
        base_arguments = typing.get_args(base)
        arguments_by_base = dict(_type_arguments(cls, {}))
        passed_to_base = arguments_by_base.get(typing.get_origin(base), {}).values()

    type_by_variable = dict(_bindings(passed_to_base, base_arguments))
    if not (own_variables and type_by_variable):
        return cls
    return cls[tuple(type_by_variable.get(variable, variable) for variable in own_variables)]


def _bindings(hints: abc.Iterable[Any], arguments: abc.Iterable[Any]) -> Iterator[tuple[Any, Any]]:
    """Match hints against concrete types, and yield each type variable with the type that it is bound to."""
    for hint, argument in zip(hints, arguments, strict=False):
        if isinstance(hint, typing.TypeVar):
            yield hint, argument
        else:
            yield from _bindings(typing.get_args(hint), typing.get_args(argument))


def _with_type_arguments(record: Record, hints: dict[str, Any]) -> dict[str, Any]:
    """Replace the type variables in a generic class's hints. In ``Box[int]``, ``item: T`` becomes ``item: int``."""
    cls = record.cls
    # This maps the class, and then each of its bases, to the values of their type variables.
    arguments = dict(_type_arguments(record.annotation, {}))
    if not any(arguments.values()):
        return hints

    is_typed_dict = record.flavor is Flavor.TYPED_DICT
    if is_typed_dict and any(arguments[base] for base in arguments if base is not cls):
        # msgspec confuses the type variables of a TypedDict with those of its bases.
        record.traits.add(graph.NOT_FOR_MSGSPEC)

    # Each field takes its type arguments from the class that declares it. Normally, the most derived class wins. But a
    # TypedDict repeats all inherited fields in its own annotations, so there the farthest base wins.
    winner_last = list(arguments) if is_typed_dict else list(reversed(arguments))
    declared_by = {name: base for base in winner_last for name in getattr(base, "__annotations__", ())}
    return {name: _substituted(hint, arguments[declared_by.get(name, cls)]) for name, hint in hints.items()}


def _type_arguments(annotation: Any, outer: Mapping[Any, Any]) -> Iterator[tuple[Any, dict[Any, Any]]]:
    """Yield ``(class, {type variable: type})`` for the annotated class and for each of its bases.

    With ``class Crate(Box[list[U]])``, ``Crate[int]`` yields ``(Crate, {U: int})`` and then ``(Box, {T: list[int]})``.
    ``outer`` has the arguments of the subclass: ``{U: int}`` when ``Box[list[U]]`` is visited.
    """
    cls = typing.get_origin(annotation) or annotation
    given = [_substituted(arg, outer) for arg in typing.get_args(annotation)]
    arguments = dict(zip(getattr(cls, "__parameters__", ()), given, strict=False))
    yield cls, arguments
    # ``__orig_bases__`` has the bases with their type arguments. It must not be inherited from a base.
    plain_bases = getattr(cls, "__bases__", ())
    for base in getattr(cls, "__dict__", {}).get("__orig_bases__", plain_bases):
        yield from _type_arguments(base, arguments)


def _substituted(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    if isinstance(hint, typing.TypeVar):
        return arguments.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if typing.get_origin(hint) else ()
    if not (variables and arguments):
        return hint
    return hint[tuple(arguments.get(variable, variable) for variable in variables)]


# -- strict types ------------------------------------------------------------------------------------------------------


def _mark_strict(kind: Type) -> None:
    """Forbid coercion, such as from "1" to 1, for the scalars in ``kind``.

    zmesh enforces this itself, because it runs pydantic in lax mode for MessagePack data.
    """
    for node in all_types(kind, enters=lambda part: not (_is_shared(part) or _stays_lax(part))):
        if _can_be_strict(node):
            node.traits.add(graph.STRICT)


def _mark_lax(kind: Type) -> None:
    for node in all_types(kind, enters=lambda part: not _is_shared(part)):
        if _can_be_strict(node):
            node.traits.discard(graph.STRICT)


def _can_be_strict(node: Type) -> bool:
    return isinstance(node, Scalar) and node.cls in (bool, int, float, str)


def _is_shared(node: Type) -> bool:
    """Whether all uses of a class or an alias share this node, so that one use must not change what is within it."""
    return isinstance(node, Record | Named)


def _stays_lax(node: Type) -> bool:
    """Whether a validator may convert the value, or the type has ``strict=False``."""
    notes = flattened(getattr(node.annotation, "__metadata__", ()))
    return graph.VALIDATORS in node.traits or any(getattr(note, "strict", None) is False for note in notes)


def _has_before_validators(cls: Any) -> bool:
    """Whether a pydantic model has a validator that can convert raw input before the types are checked."""
    decorators = cls.__pydantic_decorators__
    validators = (*decorators.field_validators.values(), *decorators.model_validators.values())
    return any(validator.info.mode != "after" for validator in validators)


# -- the second pass: traits -------------------------------------------------------------------------------------------


def _complete_traits(root: Type) -> None:
    """Add the traits that depend on the whole graph: ``OVERLAPS``, ``RECURSIVE``, and those of a type's parts."""
    nodes = all_types(root)
    parents: dict[Type, list[Type]] = {node: [] for node in nodes}
    for node in nodes:
        # This check also catches a circular alias such as ``type A = A``. Reading its ``shapes`` raises RecursionError,
        # which ``resolve`` reports as an invalid type.
        if not node.shapes:
            raise TypeError(f"{name_of(node.annotation)} has no values")
        for part in node.parts():
            parents[part].append(node)
        if isinstance(node, Alternatives) and any(_overlap(*pair) for pair in combinations(node.leaves, 2)):
            node.traits.add(graph.OVERLAPS)

    for node in _leading_to_cycles(parents):
        node.traits.add(graph.RECURSIVE)

    _spread_traits(parents)


def _spread_traits(parents: dict[Type, list[Type]]) -> None:
    """Copy the traits of each type to the types that contain it, until none gains a trait."""
    pending = list(parents)
    while pending:
        node = pending.pop()
        for parent in parents[node]:
            new = node.traits - parent.traits
            if isinstance(parent, Delegated) and parent.is_model:
                # msgspec passes a whole model to pydantic through a hook, so the types of its fields do not matter.
                new.discard(graph.NOT_FOR_MSGSPEC)
            if new:
                parent.traits |= new
                pending.append(parent)


def _leading_to_cycles(parents: dict[Type, list[Type]]) -> list[Type]:
    """Return the types from which a cycle can be reached, by repeatedly removing the leaves of the graph."""
    parts_left = {node: len(list(node.parts())) for node in parents}
    finite = [node for node in parents if not parts_left[node]]
    # The list grows during the loop: a type is finite once all of its parts are.
    for node in finite:
        for parent in parents[node]:
            parts_left[parent] -= 1
            if not parts_left[parent]:
                finite.append(parent)
    return [node for node in parents if parts_left[node]]


def _overlap(one: Type, other: Type) -> bool:
    """Whether two members of a union can be mistaken for each other when a value is decoded."""
    cores = (one.core, other.core)
    classes = {getattr(core, "cls", None) for core in cores}
    if classes == {int, float} or type(None) in classes:
        return False
    if any(isinstance(core, Untyped) for core in cores):
        return False
    first, second = cores
    if isinstance(first, Record) and isinstance(second, Record) and first.tag_field:
        return first.tag_field != second.tag_field or first.tag == second.tag
    if one.shapes & other.shapes:
        return True
    # pydantic coerces values, so it can confuse even scalars of different JSON types. For example, it can read an
    # enum's value 1 as True.
    needs_conversion = any(isinstance(core, Scalar) and core.cls not in (*ATOMS, object) for core in cores)
    both_accept_scalars = all(core.shapes - {"null", "array", "object"} for core in cores)
    return needs_conversion and both_accept_scalars


# -- the third pass: unsupported types ---------------------------------------------------------------------------------


def _check_supported(kind: Type) -> None:
    """Raise ``TypeError`` if values of a type cannot be serialized or validated."""
    if isinstance(kind, Constrained):
        _check_applicable(kind.constraints, kind.inner)
    if not isinstance(kind, Delegated):
        return
    if isinstance(kind.core, Opaque):
        # Having a validator is not enough: pydantic also validates values that cannot be serialized, such as functions.
        if not _has_json_schema(kind):
            raise _unsupported(kind)
    elif kind.adapter is None:
        # pydantic cannot validate the type, so zmesh must be able to check its constraints alone.
        if kind.constraints is None:
            raise _unsupported(kind)
        _check_applicable(kind.constraints, kind.inner)


def _has_json_schema(kind: Delegated) -> bool:
    with suppress(AttributeError, TypeError, RuntimeError):
        return kind.adapter.json_schema() is not None
    return False


def _unsupported(kind: Delegated) -> TypeError:
    core = kind.core
    if typing.get_origin(kind.annotation) is Annotated and not isinstance(core, Opaque):
        return TypeError("the type's validators need pydantic, which does not support this type")
    cls = typing.get_origin(core.annotation) or core.annotation
    if kind.is_model:
        return TypeError(f"the model `{name_of(cls)}` uses a type that is not defined")
    return TypeError(f"a `{name_of(cls)}` cannot be serialized: {tensor_advice(cls) or SERIALIZABLE_TYPES}")


def _check_applicable(constraints: list[Constraint], kind: Type) -> None:
    """Raise ``TypeError`` if a constraint does not fit the type ``kind``, instead of ignoring the constraint."""
    members = kind.core.leaves if isinstance(kind.core, Alternatives) else [kind]
    classes: list[type] = []
    for member in members:
        core = member.core
        if isinstance(core, Untyped | Opaque):
            return
        if isinstance(core, Scalar) and core.choices:
            classes += map(type, core.choices)
        else:
            # The nodes without a class, such as dicts and arrays, take the same constraints as a list.
            classes.append(getattr(core, "cls", list))
    for constraint in constraints:
        if not any(map(constraint.applies_to, classes)):
            raise TypeError(f"the constraint {constraint.name} does not apply to {name_of(kind.annotation)}")
