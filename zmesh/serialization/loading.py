"""Builds and validates a typed value from plain data.

This is the general path: for types that msgspec cannot check in full, for payloads that name classes or have UTC
offsets, and for explaining errors. Each part that msgspec or pydantic can do is still left to them.

*Plain data* is what a decoder returns without a type: dicts, lists and scalars. For the type ``list[Animal]``, the data
``[{"name": "Rex", "$zmesh_class": ["Animal", "zoo:Dog", "zoo:Animal"]}]`` is loaded as ``[Dog(name="Rex")]``.

Throughout the module, ``kind`` is a node of the declared type. ``graph.py`` explains the nodes, with their *traits*,
*shapes* and *core*. ``classes.py`` explains class names, and ``unions.py`` ranks the *members* of a union.

A ``Record`` is a node for a class with fields, ``Alternatives`` a union, and ``Delegated`` a type that pydantic
validates. Errors are ``Mismatch(path, problem)``. The path begins as "", and each enclosing level adds its *step* with
``inside``: a field's name, an index, or ``(key,)`` for the key of a dict.
"""

from __future__ import annotations

import decimal
import enum
import inspect
import math
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final, cast

import msgspec

from zmesh.serialization import classes, graph, wire
from zmesh.serialization.arrays import is_exact_as_float, is_packed_array, read_array
from zmesh.serialization.checks import check_constraints, may_have_rounded, set_class_defaults
from zmesh.serialization.classes import Members
from zmesh.serialization.graph import (
    SHAPES,
    TIME_EXAMPLES,
    Alternatives,
    Array,
    Constrained,
    Container,
    Delegated,
    Dictionary,
    FixedTuple,
    Flavor,
    Record,
    RecordField,
    Scalar,
    Type,
    Wrapper,
)
from zmesh.serialization.mismatch import MISSING, UNKNOWN, Mismatch, Step, name_of, not_among, shown, warn_once
from zmesh.serialization.resolver import CACHED_TYPES, resolve
from zmesh.serialization.unions import is_whole_number, member_name, members_to_try, wrong_shape
from zmesh.serialization.wire import CLASS_KEY

# pydantic could confuse two members of a union that are encoded alike (OVERLAPS), or coerce a STRICT value. So for
# such a type, even plain data must pass through ``Loader._prepare``.
_PREPARED_TRAITS: Final = frozenset({graph.OVERLAPS, graph.STRICT})
_BYTES: Final = (bytes, bytearray, memoryview)
# This matches a JSON number of a reasonable length.
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]{0,400})(\.[0-9]+)?([eE][-+]?[0-9]{1,3})?")
# This matches the errors for a scalar of the wrong type, which pydantic may be able to convert.
_COERCIBLE: Final = re.compile(r"expected `[a-z |]+`, got `(?:str|int|float|bool|bytes)`")
_MSGSPEC_ERRORS: Final = (msgspec.ValidationError, TypeError, ValueError, OverflowError)
_resolve_cached: Final = lru_cache(CACHED_TYPES)(resolve)


class _UnionStrategy(enum.Enum):
    """Who chooses the member of a union within a type that pydantic validates."""

    # pydantic chooses, from data that is not rewritten for any member.
    LEAVE_TO_PYDANTIC = enum.auto()
    # pydantic's choice is predictable, so the data is rewritten for that member.
    PREPARE_LIKELIEST = enum.auto()
    # pydantic could choose wrongly, so it gets a finished value.
    CHOOSE = enum.auto()
    # pydantic gets a finished value only if a member fits, and that member has no validators.
    TRY_TO_CHOOSE = enum.auto()


class Loader:
    """Loads one payload. Its methods raise ``Mismatch`` or ``RecursionError``.

    The loader walks the data along its type, in one of two ways:

    - ``_load`` returns a finished value. It hands a whole part to msgspec where that is exact. Otherwise ``build``
      takes one level apart, and calls ``_load`` for each piece.
    - ``_prepare`` takes over within a type that pydantic validates, and returns input for pydantic. It finishes only
      the pieces that pydantic would get wrong: subclasses, arrays, and some members of unions.

    The same data may be tried as several types: as each member of a union, or as a subclass and then as its base. The
    outcome is cached, because a recursive type would otherwise take exponential time, as it does in pydantic.
    """

    __slots__ = (
        "_built_instances",
        "_checks_floats",
        "_has_class_names",
        "_has_extras",
        "_ignored_names",
        "_is_declared_only",
        "_is_json",
        "_loss_warnings",
        "_matched_names",
        "_nearest",
        "_outcomes",
        "_sender_members",
    )

    def __init__(self, decoded: wire.Decoded | None = None, members: Members = (), *, is_json: bool = False) -> None:
        """Create a loader for the payload ``decoded``. msgspec's hooks have no such object, and pass ``is_json``."""
        # These are the classes in the sender's type, if that is known.
        self._sender_members = members
        self._is_json = decoded.is_json if decoded else is_json
        # If this is true, a class name in the data selects no subclass.
        self._is_declared_only = decoded.is_declared_only if decoded else is_json
        self._has_class_names = bool(decoded and decoded.names_classes)
        has_decimals = bool(decoded and decoded.has_decimals)
        has_arrays = bool(decoded and decoded.has_arrays)
        # Neither msgspec nor pydantic can take data with these extras as it is.
        self._has_extras = self._has_class_names or has_decimals or has_arrays
        # This is true in the second pass of ``load_whole``, which checks each integer that becomes a float.
        self._checks_floats = False

        # This caches each choice between the members of a union, or between a class and its subclasses. The key is the
        # declared type and the data's ``id``. The value is the chosen type with the loaded value, or else the error.
        self._outcomes: dict[tuple[Type, int], tuple[Type, Any] | Mismatch] = {}
        # How many instances ``_prepare`` has built. Data that contains one cannot be given to pydantic as JSON.
        self._built_instances = 0
        # These count the class names in the payload that did and did not fit a declared class, for ``_best_member``.
        self._matched_names = 0
        self._ignored_names = 0
        # This caches ``classes.nearest_loaded``, which finds a named class, or its nearest base that is imported here.
        self._nearest: dict[tuple[object, ...], tuple[type, int] | None] = {}
        # These warnings are logged only if the whole value is accepted.
        self._loss_warnings: list[str] = []

    def load_whole(self, kind: Type, value: Any) -> Any:
        """Load a whole payload. If an integer may have been rounded to a float, load it again with exact checks."""
        loaded = self._load_or_coerce(kind, value)
        if graph.FLOATS in kind.traits and may_have_rounded(kind, loaded):
            self._checks_floats = True
            self._outcomes.clear()
            loaded = self._load_or_coerce(kind, value)
        for loss in self._loss_warnings:
            warn_once(loss)
        return loaded

    def _load_or_coerce(self, kind: Type, value: Any) -> Any:
        """Load a value, and let pydantic coerce it if it has the wrong type.

        The fallback applies only if msgspec cannot check the whole argument. For example, pydantic accepts "5" for 5.
        """
        try:
            return self._load(kind, value)
        except Mismatch as error:
            whole = _whole_for_pydantic(kind) if _COERCIBLE.match(error.problem) else None
            if whole is not None:
                with suppress(Mismatch):
                    coerced = self._load_with_pydantic(whole, value)
                    # pydantic leaves some types unchecked, such as ``Iterable``.
                    if graph.is_instance(kind, coerced):
                        return coerced
            raise

    def _load(self, kind: Type, value: Any) -> Any:
        """Load one part of the data: as the subclass that it names, with msgspec, or else piece by piece."""
        if self._has_class_names and not isinstance(kind.core, Alternatives):
            # If the sender's version of the type has a union here, it may have wrapped the value in a map that names
            # the member. ``untagged`` removes that wrapper.
            value = wire.untagged(value)
            declared = _without_bare_wrapper(kind)
            if isinstance(declared, Record) and self._match_subclass_name(declared, value):
                return self._load_subclass(kind, declared, value)

        # A recursive type gets no shortcut: after an error, each level would convert all that is below it again.
        may_use_msgspec = not (self._has_extras or self._checks_floats or graph.RECURSIVE in kind.traits)
        if may_use_msgspec and isinstance(kind, Container | Dictionary | Record) and kind.is_for_msgspec:
            with suppress(*_MSGSPEC_ERRORS):
                return self._convert_with_msgspec(kind, value)
        return self.build(kind, value)

    def _convert_with_msgspec(self, kind: Type, value: Any) -> Any:
        if not self._is_json:
            return msgspec.convert(value, kind.annotation, dec_hook=load_from_msgpack, builtin_types=_BYTES)
        converted = msgspec.convert(value, kind.annotation, dec_hook=load_from_json, str_keys=True)
        if graph.CLASS_DEFAULTS in kind.traits:
            # msgspec does not copy the defaults of a dataclass into its instances.
            set_class_defaults(kind, converted)
        return converted

    def build(self, kind: Type, value: Any) -> Any:  # noqa: C901  # one case for each kind of type
        """Load a value according to the kind of its type. Its parts go through ``_load`` again."""
        match kind:
            case Scalar():
                return self._load_scalar(kind, value)
            case Delegated() if kind.adapter is not None:
                return self._load_with_pydantic(kind, value)
            case Constrained() | Delegated():
                return self._load_constrained(kind, value)
            case Wrapper():
                return self._load(kind.inner, value)
            case Alternatives():
                _, loaded = self.choose(kind, value)
                return loaded
            case Record():
                return self._load_record(kind, value)
            case Container():
                return self._load_container(kind, value)
            case FixedTuple():
                _check_length(value, len(kind.items), len(kind.items))
                parts = zip(range(len(value)), kind.items, value, strict=True)
                return tuple(_convert_parts(self._load, parts))
            case Dictionary():
                return self._load_dictionary(kind, value)
            case Array():
                return read_array(value if is_packed_array(value) else self._untyped(value), kind.scalar_type)
        return self._untyped(value)

    # -- one method for each kind of type ------------------------------------------------------------------------------

    def _load_constrained(self, kind: Constrained | Delegated, value: Any) -> Any:
        # None means that only pydantic could validate the type, and that pydantic is not available for it.
        if kind.constraints is None:
            raise wrong_shape(name_of(kind.annotation), value)
        loaded = self._load(kind.inner, value)
        for constraint in kind.constraints:
            constraint.check(loaded)
        return loaded

    def _untyped(self, value: Any) -> Any:
        """Convert data that has no declared type: drop class names, unpack arrays, and turn decimals into floats."""
        return wire.untyped(value) if self._has_extras else value

    def _load_scalar(self, kind: Scalar, value: Any) -> Any:
        cls = kind.cls
        if type(value) is cls:
            return value
        # The only scalar with this trait is a ``Literal`` of enum members.
        if graph.NOT_FOR_MSGSPEC in kind.traits:
            return _enum_literal(kind, value)
        if cls is msgspec.Raw:
            return msgspec.Raw(wire.write(self._untyped(value), self._is_json))

        expects_json_integer = self._is_json and "int" in kind.shapes and cls is not float
        if expects_json_integer and is_whole_number(value):
            # JSON Schema counts 5.0 as an integer.
            value = int(value)
        elif type(value) is decimal.Decimal:
            value = wire.as_float(value)
        is_int_for_float = cls is float and type(value) is int
        if is_int_for_float and not is_exact_as_float(value, is_json=self._is_json):
            raise Mismatch("", f"expected `float`, got an integer that would lose digits: {shown(value)}")

        # msgspec does not know paths, so they are read as strings first.
        is_path = issubclass(cls, PurePath)
        try:
            builtin_types = None if self._is_json else _BYTES
            converted = msgspec.convert(value, str if is_path else kind.annotation, builtin_types=builtin_types)
        except _MSGSPEC_ERRORS as error:
            raise _scalar_error(kind, value, str(error)) from None
        return kind.annotation(converted) if is_path else converted

    def _load_container(self, kind: Container, value: Any) -> Any:
        if not isinstance(value, list | tuple):
            raise wrong_shape("array", value)
        item = kind.item
        if isinstance(item, Scalar) and set(map(type, value)) <= {item.cls}:
            return kind.cls(value)
        items = _convert_parts(self._load, ((index, item, part) for index, part in enumerate(value)))
        try:
            return kind.cls(map(_hashable, items) if kind.cls in (set, frozenset) else items)
        except TypeError as error:
            raise Mismatch("", str(error)) from None

    def _load_dictionary(self, kind: Dictionary, value: Any) -> dict[Any, Any]:
        if type(value) is not dict or is_packed_array(value):
            raise wrong_shape("object", value)
        loaded = {}
        for key, part in value.items():
            if key == CLASS_KEY:
                continue
            loaded_key = _hashable(self._load_key(kind.key, key))
            if loaded_key in loaded:
                raise Mismatch("", f"invalid key: {shown(key)} means the same as another key")
            try:
                loaded[loaded_key] = self._load(kind.value, part)
            except Mismatch as error:
                raise error.inside((key,)) from None
        return loaded

    def _load_key(self, kind: Type, key: Any) -> Any:
        try:
            return self._load(kind, key)
        except Mismatch as error:
            problem = error.problem
        # All keys in JSON are strings, so try the number that the string spells.
        if self._is_json and "int" in kind.shapes and _NUMBER.fullmatch(key):
            try:
                return self._load(kind, int(key) if key.lstrip("-").isdigit() else decimal.Decimal(key))
            except Mismatch as error:
                problem = error.problem
        raise Mismatch("", f"invalid key: {problem}")

    def _load_record(self, kind: Record, value: Any) -> Any:
        # Pair each field with its place in the data, which is an index or a key.
        places: Iterable[tuple[RecordField, int | str]]
        if kind.is_array:
            # A msgspec struct may have a tag, a constant that identifies its class. The tag is the array's first item.
            tag_items = 0 if kind.tag is None else 1
            min_length = tag_items + sum(field.is_required for field in kind.fields)
            ignores_extra_items = kind.flavor is Flavor.STRUCT and not kind.forbids_unknown
            max_length = math.inf if ignores_extra_items else tag_items + len(kind.fields)
            _check_length(value, min_length, max_length)
            if tag_items and value[0] != kind.tag:
                raise Mismatch("[0]", f"expected {kind.tag!r}, got {shown(value[0])}")
            places = zip(kind.fields, range(tag_items, len(value)), strict=False)
        else:
            self._check_map(kind, value)
            places = [(field, field.key) for field in kind.fields if field.key in value]

        holds_call_arguments = kind.cls.__module__ == graph.ARGUMENTS_MODULE
        load = self._load_or_coerce if holds_call_arguments else self._load
        values = {}
        for field, place in places:
            try:
                values[field.name] = load(field.type, value[place])
            except Mismatch as error:
                raise error.inside(place) from None

        # If ``CLASS_KEY`` names no class, the sender has used it to list the extra keys of a ``TypedDict``.
        if kind.flavor is Flavor.TYPED_DICT and CLASS_KEY in value and not classes.names_in(value):
            values |= self._undeclared_items(kind, value)
        return new_instance(kind, values)

    def _undeclared_items(self, kind: Record, value: dict[Any, Any]) -> dict[Any, Any]:
        """Return the items whose keys a ``TypedDict`` does not declare, unless only declared fields are allowed."""
        keys = [] if self._is_declared_only else _unknown_keys(kind, value)
        return {key: self._untyped(value[key]) for key in keys}

    def _check_map(self, kind: Record, value: Any) -> None:
        if type(value) is not dict:
            raise wrong_shape("object", value)
        if kind.tag_field and value.get(kind.tag_field, kind.tag) != kind.tag:
            raise Mismatch(kind.tag_field, f"expected {kind.tag!r}, got {shown(value[kind.tag_field])}")
        if kind.forbids_unknown:
            for key in value:
                if key not in kind.keys and key != CLASS_KEY:
                    raise Mismatch("", UNKNOWN).inside(key if isinstance(key, str) else (key,))

    # -- subclasses ----------------------------------------------------------------------------------------------------

    def _match_subclass_name(self, declared: Record, value: Any) -> bool:
        """Whether the data names a subclass of ``declared``. Also counts the name as matched or ignored.

        The name of an unrelated class is ignored, because the sender may use a stub, or may have renamed the class. But
        if the sender's type is ``Cat | Dog``, a ``Dog`` is no renamed ``Cat``, and raises ``Mismatch``.
        """
        if self._is_declared_only or type(value) is not dict or CLASS_KEY not in value:
            return False
        # ``is_root`` marks a pydantic ``RootModel``. It is encoded as its only field, so the map is not its own.
        if declared.flavor is Flavor.TYPED_DICT or declared.is_root:
            return False
        nearest = self._nearest_class(declared, value)
        if nearest is None:
            if classes.is_other_member(declared.cls, classes.names_in(value), self._sender_members):
                raise Mismatch("", f"expected `{declared.cls.__name__}`, got {shown(classes.names_in(value)[0])}")
            self._ignored_names += 1
            return False
        self._matched_names += 1
        # A distance above 0 means that the named subclass is not imported, and that ``cls`` is one of its bases.
        cls, distance = nearest
        return cls != graph.generic_origin(declared.cls) or distance > 0

    def _nearest_class(self, declared: Record, value: dict[Any, Any]) -> tuple[type, int] | None:
        names = classes.names_in(value)
        key = (declared.cls, *names)
        if key not in self._nearest:
            self._nearest[key] = classes.nearest_loaded(declared.cls, names)
        return self._nearest[key]

    def _load_subclass(self, kind: Type, declared: Record, value: dict[Any, Any]) -> Any:
        """Load a map that names a subclass, or repeat the cached outcome.

        ``kind`` and ``declared`` stand for the same class. ``kind`` also has pydantic's wrapper, if there is one.
        """
        key = (declared, id(value))
        if key not in self._outcomes:
            try:
                self._outcomes[key] = kind, self._build_subclass_or_base(kind, declared, value)
            except Mismatch as error:
                self._outcomes[key] = error
        outcome = self._outcomes[key]
        if isinstance(outcome, Mismatch):
            # Raise a copy, because the cached error would collect the traceback of each raise.
            raise Mismatch(outcome.path, outcome.problem)
        _, instance = outcome
        return instance

    def _build_subclass_or_base(self, kind: Type, declared: Record, value: dict[Any, Any]) -> Any:
        """Build the most specific class that accepts the map.

        Suppose that ``Animal`` is declared, and that the map names ``Puppy``, ``Dog`` and ``Animal``. The nearest class
        is ``Puppy`` at distance 0 or, if that is not imported, ``Dog`` at distance 1. If the nearest class is
        unsupported or refuses the data, the result is an ``Animal``. Anything but a ``Puppy`` causes a warning.
        """
        # ``_match_subclass_name`` has already found and cached the nearest class.
        cls, distance = cast("tuple[type, int]", self._nearest_class(declared, value))
        if cls is graph.generic_origin(declared.cls):
            return self._build_base(kind, value)
        subclass = classes.type_of(cls, declared)
        if subclass is None:
            return self._build_base(kind, value, "its class has an annotation that cannot be resolved or serialized")
        try:
            if distance == 0:
                return self.build(subclass, value)
            return self._build_base(subclass, value)
        except Mismatch as error:
            # The text of the error is left out, because it may show a secret.
            where = f"its field {shown(error.path)}" if error.path else "it"
            with suppress(Mismatch):
                return self._build_base(kind, value, f"{where} is missing or invalid for the class in this process")
            raise

    def _build_base(self, kind: Type, value: dict[Any, Any], reason: str | None = None) -> Any:
        """Build a base class from the map of a subclass. The default reason is that the subclass is not imported."""
        base = cast("Record", kind.core)
        name = classes.names_in(value)[0]
        if classes.is_framework_base(base.cls) or inspect.isabstract(base.cls):
            why = reason or "this process has not loaded that class. Import its module here"
            raise Mismatch("", f"{name!r:.200} cannot arrive as the abstract class `{base.cls.__name__}`: {why}")
        dropped = set() if base.keeps_unknown else set(_unknown_keys(base, value))
        data = {key: part for key, part in value.items() if key not in dropped}
        # The subclass may have its own tag, which the base class would refuse.
        data |= {key: choices[0] for key, choices in base.constants.items() if len(choices) == 1}
        instance = self.build(kind, data)
        self._loss_warnings.append(classes.describe_loss(name, base.cls, dropped, reason))
        return instance

    # -- unions --------------------------------------------------------------------------------------------------------

    def choose(self, union: Alternatives, value: Any) -> tuple[Type, Any]:
        """Choose the member of a union that the data stands for. Returns the member and the loaded value."""
        # The sender may have wrapped the value in a map that names the member.
        if wire.is_tagged(value):
            name = value[CLASS_KEY]
            value = wire.untagged(value)
            for member in union.leaves:
                if member_name(member) == name:
                    return member, self._load(member, value)

        candidates = members_to_try(union, value, is_json=self._is_json)
        if len(candidates) == 1:
            (member,) = candidates
            return member, self._with_all_keys(union, member, value, self._load(member, value))

        key = (union, id(value))
        outcome = self._outcomes.get(key)
        if outcome is None:
            outcome = self._best_member(union, candidates, value)
            if isinstance(value, dict | list):
                self._outcomes[key] = outcome
        if isinstance(outcome, Mismatch):
            raise Mismatch(outcome.path, outcome.problem)
        return outcome

    def _best_member(self, union: Alternatives, candidates: list[Type], value: Any) -> tuple[Type, Any] | Mismatch:
        """Try the candidates in order. Returns the best one with its value, or the first error if none fits.

        The first member that fits normally wins. But take ``list[Cat] | list[Dog]``, and two maps that name ``Dog``.
        ``list[Cat]`` may fit, but it ignores both names, so the search continues. ``list[Dog]`` matches more names and
        ignores none, so it wins. ``_match_subclass_name`` counts the names, at any depth, while a member is loaded.
        """
        errors = []
        best = None
        most_matches = -1
        for member in candidates:
            matched_before = self._matched_names
            ignored_before = self._ignored_names
            try:
                loaded = self._with_all_keys(union, member, value, self._load(member, value))
            except Mismatch as error:
                errors.append(error)
                continue
            matches = self._matched_names - matched_before
            if matches <= most_matches:
                continue
            if self._ignored_names == ignored_before:
                return member, loaded
            most_matches = matches
            best = member, loaded
        return best or errors[0]

    def _with_all_keys(self, union: Alternatives, member: Type, value: Any, loaded: Any) -> Any:
        """Add the undeclared keys to a loaded ``TypedDict``, if members of the union can be encoded alike.

        Choosing the member was then a guess, so no key may be lost.

        The caller loads the member, because another frame in the recursion would lower the limit on nesting.
        """
        if type(loaded) is dict and isinstance(member, Record) and graph.OVERLAPS in union.traits:
            return loaded | self._undeclared_items(member, value)
        return loaded

    # -- pydantic ------------------------------------------------------------------------------------------------------

    def _load_with_pydantic(self, kind: Delegated, value: Any) -> Any:
        """Prepare the data, and let pydantic validate it."""
        # MessagePack has field names as keys. They must be turned into aliases if pydantic would confuse the two, or is
        # too old to accept names.
        by_alias = not self._is_json and (graph.ALIAS_CLASH in kind.traits or not wire.validates_by_name())

        # JSON data is validated in pydantic's JSON mode, unless ``_prepare`` puts finished instances into it.
        instances_before = self._built_instances
        # Without metadata, ``kind`` is the class that ``_load`` has chosen. Following the name again could loop.
        has_no_metadata = kind.annotation is kind.inner.annotation
        prepared = self._prepare(kind.inner, value, by_alias, ignores_class_name=has_no_metadata)
        is_still_json = self._is_json and self._built_instances == instances_before

        try:
            if is_still_json:
                loaded = kind.adapter.validate_json(msgspec.json.encode(prepared))
            else:
                # Not strict, because tuples, sets and dates have been serialized as lists and strings.
                by_name = {} if by_alias or self._is_json else {"by_name": True}
                loaded = kind.adapter.validate_python(prepared, strict=False, **by_name)
        except sys.modules["pydantic"].ValidationError as error:
            raise _pydantic_error(error.errors()[0]) from None
        except TypeError as error:
            # pydantic raises this for a constraint on a value to which it does not apply.
            raise Mismatch("", _as_problem(str(error))) from None
        check_constraints(kind.inner, loaded)
        return loaded

    def _prepare(self, kind: Type, value: Any, by_alias: bool, *, ignores_class_name: bool = False) -> Any:  # noqa: C901  # one case for each kind of type
        """Rewrite data so that pydantic builds exactly what was sent. Most errors are left for pydantic to find.

        pydantic knows nothing of zmesh's class names and packed arrays, so those become instances here. With
        ``by_alias``, the names of fields become their aliases.

        ``ignores_class_name`` applies only to the outermost map, whose class the caller has already chosen.
        """
        needs_rewriting = by_alias or self._checks_floats or self._has_extras
        if not needs_rewriting and kind.traits.isdisjoint(_PREPARED_TRAITS):
            return value
        core = kind.core
        if not isinstance(core, Alternatives):
            value = wire.untagged(value)

        def prepare(part_type: Type, part: Any) -> Any:
            return self._prepare(part_type, part, by_alias)

        match core:
            case Scalar() if core.cls is decimal.Decimal and type(value) is decimal.Decimal:
                # As a JSON number, pydantic would read the value as a float, and lose digits.
                return str(value)
            case Scalar() if core.is_strict or (core.cls is float and type(value) is int):
                # Only check the value, because pydantic would coerce or round it.
                self._load_scalar(core, value)
                return self._untyped(value)
            case Array() if is_packed_array(value):
                return read_array(value, core.scalar_type)
            case Alternatives():
                return self._prepare_union(core, value, by_alias)
            case Record() if core.is_root:
                return prepare(core.fields[0].type, value)
            case Record() if not ignores_class_name and self._match_subclass_name(core, value):
                self._built_instances += 1
                # Resolving the class alone restores pydantic's wrapper, without the metadata that ``kind`` may have.
                wrapped = classes.type_of(core.annotation) or core
                return self._load_subclass(wrapped, core, value)
            case Record() if type(value) is dict:
                return self._prepare_map(core, value, by_alias)
            case Record() | FixedTuple() if type(value) is list:
                types = list(core.parts())
                if len(value) != len(types):
                    return self._untyped(value)
                return _convert_parts(prepare, zip(range(len(value)), types, value, strict=True))
            case Container() if type(value) is list:
                return _convert_parts(prepare, ((index, core.item, part) for index, part in enumerate(value)))
            case Dictionary() if type(value) is dict and not is_packed_array(value):
                keys = [key for key in value if key != CLASS_KEY]
                parts = _convert_parts(prepare, (((key,), core.value, value[key]) for key in keys))
                prepared_keys = [_hashable(prepare(core.key, key)) for key in keys]
                return dict(zip(prepared_keys, parts, strict=True))
        return self._untyped(value)

    def _prepare_map(self, kind: Record, value: dict[Any, Any], by_alias: bool) -> dict[Any, Any]:
        """Prepare each field in a record's map. With ``by_alias``, also move it to where pydantic looks for it."""
        if kind.flavor is Flavor.TYPED_DICT and CLASS_KEY in value:
            dropped = self._undeclared_items(kind, value)
            if dropped:
                reason = "pydantic validates this TypedDict"
                self._loss_warnings.append(classes.describe_loss("dict", kind.cls, dropped, reason))

        by_key = _fields_by_key(kind, value, is_json=self._is_json)
        prepared: dict[Any, Any] = {}
        for key, part in value.items():
            field = by_key.get(key)
            if field is None:
                if key != CLASS_KEY:
                    prepared.setdefault(key, self._untyped(part))
                continue
            try:
                part = self._prepare(field.type, part, by_alias)
            except Mismatch as error:
                raise error.inside(key) from None
            path: tuple[str | int, ...] = (key,)
            if by_alias:
                path = field.aliases[0] if field.aliases else (field.key,)
            _set_at_path(prepared, path, part)
        return prepared

    def _prepare_union(self, union: Alternatives, value: Any, by_alias: bool) -> Any:
        """Prepare the data of a union, so that pydantic ends up with the member that was sent."""
        if self._must_choose(union, value):
            self._built_instances += 1
            _, loaded = self.choose(union, value)
            return loaded
        try:
            candidates = members_to_try(union, value, is_json=self._is_json)
        except Mismatch:
            # No member fits, which pydantic will report.
            return self._untyped(value)
        likeliest = candidates[0]

        match self._union_strategy(union, candidates, value, by_alias):
            case _UnionStrategy.LEAVE_TO_PYDANTIC:
                return self._untyped(value)
            case _UnionStrategy.PREPARE_LIKELIEST:
                return self._prepare(likeliest, value, by_alias)
            case _UnionStrategy.CHOOSE:
                self._built_instances += 1
                _, loaded = self.choose(union, value)
                return loaded
            case _UnionStrategy.TRY_TO_CHOOSE:
                with suppress(Mismatch):
                    member, loaded = self.choose(union, value)
                    # pydantic would run the validators of a loaded value a second time.
                    if graph.VALIDATORS not in member.traits:
                        return loaded
                return self._untyped(value) if len(candidates) > 1 else self._prepare(likeliest, value, by_alias)

    def _union_strategy(
        self, union: Alternatives, candidates: list[Type], value: Any, by_alias: bool
    ) -> _UnionStrategy:
        """Decide who chooses among the members that may fit. The likeliest candidate is the first."""
        is_map = type(value) is dict
        if len(candidates) == 1 and (is_map or type(value) is list):
            return _UnionStrategy.PREPARE_LIKELIEST
        if not is_map:
            # pydantic might coerce a scalar or an ambiguous list from MessagePack to another member.
            return _UnionStrategy.PREPARE_LIKELIEST if self._is_json else _UnionStrategy.TRY_TO_CHOOSE

        # The data is a map that may fit several members.
        if union.is_discriminated:
            # A field of the map tells pydantic the member.
            return _UnionStrategy.PREPARE_LIKELIEST if self._has_class_names else _UnionStrategy.LEAVE_TO_PYDANTIC
        if by_alias or self._checks_floats or self._has_extras:
            # The map needs rewriting, which is possible only once its class is known.
            return _UnionStrategy.CHOOSE
        if not self._is_json and _has_earlier_rival(union, candidates[0], value):
            # A MessagePack sender writes all fields, so pydantic must not choose a larger class and fill in defaults.
            return _UnionStrategy.CHOOSE
        return _UnionStrategy.LEAVE_TO_PYDANTIC

    def _must_choose(self, union: Alternatives, value: Any) -> bool:
        """Whether the member must not be left to pydantic: the data names its class, or the union is recursive.

        pydantic validates all that is below a map or a list for each member, even after it has found an error.
        """
        if union.is_discriminated or not isinstance(value, dict | list):
            return False
        if isinstance(value, dict) and CLASS_KEY in value:
            return True
        shape = SHAPES[type(value)]
        return graph.RECURSIVE in union.traits and sum(shape in member.shapes for member in union.leaves) > 1


# -- msgspec's hooks ---------------------------------------------------------------------------------------------------


def load_from_msgpack(annotation: Any, value: Any) -> Any:
    """msgspec's hook for the types that it does not know: models, arrays and paths."""
    return _load_for_msgspec(annotation, value, is_json=False)


def load_from_json(annotation: Any, value: Any) -> Any:
    """Like ``load_from_msgpack``, for JSON."""
    return _load_for_msgspec(annotation, value, is_json=True)


def _load_for_msgspec(annotation: Any, value: Any, *, is_json: bool) -> Any:
    try:
        return Loader(is_json=is_json).build(_resolve_cached(annotation), value)
    except Mismatch as error:
        raise ValueError(str(error)) from None


# -- creating instances ------------------------------------------------------------------------------------------------


def new_instance(record: Record, values: dict[str, Any]) -> Any:
    """Build an instance from field values, and fill in defaults. As in msgspec, ``__init__`` does not run."""
    for field in record.fields:
        if field.name not in values:
            if field.is_required:
                raise Mismatch(field.key, MISSING)
            if field.factory is not None:
                values[field.name] = field.factory()
            elif field.default is not msgspec.NODEFAULT:
                values[field.name] = field.default
    try:
        return _construct(record, values)
    except (ValueError, TypeError) as error:
        raise Mismatch("", _as_problem(str(error))) from None


def _construct(record: Record, values: dict[str, Any]) -> Any:
    cls = record.cls
    if record.flavor is Flavor.TYPED_DICT:
        return values
    if record.flavor is Flavor.NAMED_TUPLE:
        return tuple.__new__(cls, [values[field.name] for field in record.fields])
    if record.flavor is Flavor.STRUCT:
        return cls(**values)

    # The class is a dataclass or an attrs class. Do the work of its generated ``__init__``.
    instance = object.__new__(cls)
    if hasattr(instance, "__attrs_pre_init__"):
        instance.__attrs_pre_init__()
    for name, value in values.items():
        object.__setattr__(instance, name, value)
    for attribute in getattr(cls, "__attrs_attrs__", ()):
        if attribute.validator is not None:
            attribute.validator(instance, attribute, values[attribute.name])
    post_init = "__attrs_post_init__" if record.flavor is Flavor.ATTRS else "__post_init__"
    if hasattr(instance, post_init):
        getattr(instance, post_init)()
    return instance


# -- the loader's helpers ----------------------------------------------------------------------------------------------


def _convert_parts(convert: Callable[[Type, Any], Any], parts: Iterable[tuple[Step, Type, Any]]) -> list[Any]:
    """Call ``convert`` for each (path step, type, data). An error gets the step of its part added to its path."""
    converted = []
    for step, kind, part in parts:
        try:
            converted.append(convert(kind, part))
        except Mismatch as error:
            raise error.inside(step) from None
    return converted


@lru_cache(CACHED_TYPES)
def _whole_for_pydantic(kind: Type) -> Delegated | None:
    """Wrap a whole type for validation by pydantic.

    The result is None for a type that msgspec checks, and for a recursive one, for which pydantic may take exponential
    time.
    """
    if kind.is_for_msgspec or isinstance(kind, Delegated) or graph.RECURSIVE in kind.traits:
        return None
    whole = Delegated(kind.annotation, kind)
    whole.traits |= kind.traits
    return None if whole.adapter is None else whole


def _without_bare_wrapper(kind: Type) -> Type:
    """Remove a ``Delegated`` that adds no metadata: that of a model ``Dog``, but not of ``Annotated[Dog, ...]``."""
    if isinstance(kind, Delegated) and kind.annotation is kind.inner.annotation:
        return kind.inner
    return kind


def _unknown_keys(kind: Record, value: dict[Any, Any]) -> list[Any]:
    return [key for key in value if key not in kind.keys and key != CLASS_KEY]


def _has_earlier_rival(union: Alternatives, best: Type, value: dict[Any, Any]) -> bool:
    """Whether pydantic would prefer an earlier class, which has all the keys of a map and further fields."""
    earlier = [member.core for member in union.leaves[: union.leaves.index(best)]]
    return any(isinstance(rival, Record) and rival.written_keys > value.keys() for rival in earlier)


def _enum_literal(kind: Scalar, value: Any) -> Any:
    """Load a ``Literal`` that has members of enums, which msgspec does not support."""
    for choice, encoded in zip(kind.choices, kind.encoded_choices, strict=True):
        if type(encoded) is type(value) and encoded == value:
            return choice
    raise _scalar_error(kind, value, "")


def _hashable(value: Any) -> Any:
    return tuple(map(_hashable, value)) if type(value) is list else value


def _fields_by_key(kind: Record, value: dict[Any, Any], *, is_json: bool) -> dict[Any, RecordField]:
    """Return the field that each key of a map stands for.

    A Python sender writes a model either with all field names or with all output aliases, so both spellings are tried
    for MessagePack. Otherwise, field names and validation aliases are accepted.
    """
    by_name = {field.key: field for field in kind.fields}
    if not is_json:
        declared = getattr(kind.cls, "model_fields", {})
        by_output = {}
        for key, field in by_name.items():
            output_alias = getattr(declared.get(key), "serialization_alias", None)
            by_output[output_alias or key] = field
        spellings = (by_name, by_output) if wire.validates_by_name() else (by_output, by_name)
        for spelling in spellings:
            if spelling.keys() <= value.keys():
                return spelling
    by_alias = {path[0]: field for field in kind.fields for path in field.aliases if len(path) == 1}
    return by_name | by_alias


def _set_at_path(root: dict[Any, Any], path: tuple[str | int, ...], value: Any) -> None:
    """Store a value at an ``AliasPath``. An index becomes the key of a dict, where pydantic finds it too."""
    for step in path[:-1]:
        if not isinstance(root.get(step), dict):
            root[step] = {}
        root = root[step]
    root[path[-1]] = value


# -- errors ------------------------------------------------------------------------------------------------------------


def _check_length(value: Any, least: int, most: float) -> None:
    if not isinstance(value, list | tuple):
        raise wrong_shape("array", value)
    if not least <= len(value) <= most:
        if least == most:
            length = f"{least}"
        elif most == math.inf:
            length = f">= {least}"
        else:
            length = f"{least} to {most}"
        raise Mismatch("", f"expected `array` of length {length}, got {shown(value)}")


def _scalar_error(kind: Scalar, value: object, text: str) -> Mismatch:
    if kind.encoded_choices:
        members: Iterable[Any] = kind.choices or kind.cls  # type: ignore[assignment]  # an enum's class is iterable
        return not_among([_choice_name(member) for member in members], value)
    if kind.cls in TIME_EXAMPLES and isinstance(value, str):
        name, example = TIME_EXAMPLES[kind.cls]
        return Mismatch("", f"expected a {name} such as {example!r}, got {shown(value)}")
    if text.startswith("Expected `") and ", got " in text:
        return wrong_shape(text.split("`")[1], value)
    return Mismatch("", f"{_as_problem(text)}, got {shown(value)}")


def _choice_name(choice: object) -> str:
    if not isinstance(choice, enum.Enum):
        return repr(choice)
    if isinstance(choice.value, str):
        return repr(choice.value)
    return f"{choice.value!r} ({choice.name})"


def _pydantic_error(details: dict[str, Any]) -> Mismatch:
    is_missing = details["type"] == "missing"
    error = Mismatch("", MISSING if is_missing else f"{_as_problem(details['msg'])}, got {shown(details['input'])}")
    for step in reversed(details["loc"]):
        error = error.inside(step)
    return error


def _as_problem(text: str) -> str:
    """Adapt a library's error message for a ``Mismatch``: begin in lowercase, and limit the length."""
    return f"{text[:1].lower()}{text[1:]:.500}"
