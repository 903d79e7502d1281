"""Snapshots: the self-describing form in which a job records a value that its annotation does not restore exactly.

For example, a tuple in a value of type ``Any`` would normally be decoded as a list, and a replayed job would see
another value than its first run did. A snapshot stores ``(1, 2)`` as the *form* ``["tuple", 1, 2]``.

A snapshot is MessagePack extension 3. Within it, each value other than a plain scalar is an array that starts with the
name of its form. ``Snapshots._form`` writes the forms, which are a stored format.

Annotations arrive here as graphs of ``Type`` nodes (``graph.py``), in which a ``Record`` is a class with fields. A
*model* is a pydantic model.

Restoring a snapshot never imports a class. It can build the standard types in this module, enums and named tuples that
are already loaded, and the *declared* classes (those that the annotation names) with their subclasses. What happens to
an instance of any other class with fields depends on the mode:

    mode           used for                              the instance is recorded
    default        the result of an ordinary step        as a dict, with a warning
    keeps_classes  ``as_step``, and type variables       with its class if a replay can find that, or else as a dict
    is_exact       exceptions, and changed arguments     with its class, or is refused
"""

from __future__ import annotations

import collections
import datetime
import decimal
import enum
import fractions
import ipaddress
import pathlib
import sys
import uuid
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, TypeVar

import msgspec

from zmesh.serialization import arrays, classes, wire
from zmesh.serialization.graph import Flavor, Opaque, Record, Scalar, Type, all_types, generic_origin
from zmesh.serialization.loading import Loader, new_instance
from zmesh.serialization.mismatch import MISSING, Mismatch, warn_once
from zmesh.serialization.resolver import resolve
from zmesh.serialization.wire import fields_of

_COLLECTIONS: Final[dict[str, Any]] = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
_MAPPINGS: Final[dict[str, Any]] = {cls.__name__: cls for cls in (dict, collections.OrderedDict, collections.Counter)}
# Classes that are rebuilt from their ``str``.
_STRING_CLASSES: Final[dict[str, Any]] = {
    cls.__name__: cls
    for cls in (
        *(decimal.Decimal, uuid.UUID, fractions.Fraction, complex),
        *(pathlib.PurePosixPath, pathlib.PureWindowsPath, pathlib.PosixPath, pathlib.WindowsPath),
        *(ipaddress.IPv4Address, ipaddress.IPv4Network, ipaddress.IPv4Interface),
        *(ipaddress.IPv6Address, ipaddress.IPv6Network, ipaddress.IPv6Interface),
    )
}
# This prefix marks the names of base classes in an instance's ``notes`` (see ``_instance_form``). They share that list
# with field names.
_BASE_PREFIX: Final = "$zmesh_base "
# A ``defaultdict`` is restored only with one of these factories.
_FACTORIES: Final[dict[str, Any]] = {cls.__name__: cls for cls in (list, set, dict, int, float, str)}


class Snapshots:
    """Writes and reads the snapshots of one type. Its methods raise ``Mismatch``.

    ``_form`` converts a value recursively, and ``_value`` converts it back. An object's declared classes and mode never
    change. Where the fields of an instance need others, the recursion continues in another ``Snapshots``. Both
    directions choose that object in the same way, by ``_extended_for_class`` and ``_for_field``.
    """

    def __init__(self, *kinds: Type, is_exact: bool = False, keeps_classes: bool = False) -> None:
        """``kinds`` are the declared types. With ``keeps_classes``, classes that they do not name are kept too.

        ``is_exact`` implies ``keeps_classes``, and refuses a value whose class cannot be kept.
        """
        self._keeps_classes = keeps_classes or is_exact
        self._is_exact = is_exact
        self._kinds = kinds
        self._extended_by_class: dict[type, Snapshots] = {}
        self._declared = _DeclaredClasses(kinds)

    def write(self, value: object) -> bytes:
        """Encode a value. Equal values of the same classes have the same snapshot."""
        try:
            # This MessagePack encoder would drop UTC offsets, but a form has its datetimes as strings.
            encoded_form = wire.write_in_utc(self._form(value))
            return wire.write_in_utc(msgspec.msgpack.Ext(wire.SNAPSHOT, encoded_form))
        except RecursionError:
            raise Mismatch("", "the value is nested too deeply, or contains itself") from None
        except wire.UNWRITABLE as error:
            raise Mismatch("", str(error)) from None

    def read(self, data: wire.Payload) -> Any:
        try:
            extension = msgspec.msgpack.decode(data)
            return self._value(wire.Decoded(extension.data, is_json=False).value)
        except RecursionError:
            raise Mismatch("", "nested too deeply") from None
        except (msgspec.DecodeError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError) as error:
            raise Mismatch("", f"the recorded value cannot be restored: {error}") from None

    # -- writing -------------------------------------------------------------------------------------------------------

    def _form(self, value: Any) -> Any:
        """Convert a value to its form, beginning with the common built-in types. ``_value`` is the inverse."""
        cls = type(value)
        name = cls.__name__
        if cls is int and not -(2**63) <= value < 2**64:
            return ["int", hex(value)]
        if cls is bytearray:
            return [name, value]
        if cls in wire.ATOMS:
            return value
        if _COLLECTIONS.get(name) is cls:
            items = list(map(self._form, value))
            ordered = sorted(items, key=wire.write_in_utc) if cls in (set, frozenset) else items
            return [name, *ordered]
        if _MAPPINGS.get(name) is cls:
            return [name, *self._pairs(value)]
        if _STRING_CLASSES.get(name) is cls:
            return [name, str(value)]
        if cls in (datetime.datetime, datetime.time):
            zone = getattr(value.tzinfo, "key", None) if type(value.tzinfo).__name__ == "ZoneInfo" else None
            return [name, value.isoformat(), zone, value.fold]
        if cls is datetime.date:
            return [name, value.isoformat()]
        if cls is datetime.timedelta:
            return [name, value.days, value.seconds, value.microseconds]
        return self._uncommon_form(value)

    def _uncommon_form(self, value: Any) -> Any:
        """Return the form of an array, a special collection, or an instance of a user's or library's class."""
        cls = type(value)
        numpy = sys.modules.get("numpy")
        if numpy and isinstance(value, numpy.ndarray | numpy.generic):
            return ["ndarray", arrays.packed(numpy.asanyarray(value)), isinstance(value, numpy.generic)]
        if cls is range:
            return ["range", value.start, value.stop, value.step]
        if cls is collections.deque:
            return ["deque", value.maxlen, *map(self._form, value)]
        if cls is collections.defaultdict and value.default_factory in _FACTORIES.values():
            return ["defaultdict", value.default_factory.__name__, *self._pairs(value)]
        is_named_tuple = isinstance(value, tuple) and hasattr(cls, "_fields")
        if isinstance(value, self._declared.classes) or self._may_record_undeclared_class(cls):
            fields = value._asdict() if is_named_tuple else fields_of(value)
            return self._instance_form(value, fields or {})
        if isinstance(value, enum.Enum) and self._declared.can_find(cls):
            return ["enum", cls.__module__, cls.__qualname__, self._form(value.value)]
        if is_named_tuple and self._declared.can_find(cls):
            return ["namedtuple", cls.__module__, cls.__qualname__, *self._pairs(value._asdict())]
        for known in self._declared.opaque:
            if known is cls or (isinstance(known, type) and known in cls.__mro__):
                return ["pydantic", known.__name__, wire.write(value)]
        return self._form(self._plain_substitute(value))

    def _may_record_undeclared_class(self, cls: Any) -> bool:
        """Whether an instance is recorded with its class, although no annotation names that class."""
        if not (self._keeps_classes and _has_fields(cls)):
            return False
        if self._is_exact:
            # No dict may stand in. If the class cannot be found, ``_instance_form`` raises an error that says so.
            return True
        return self._declared.can_find(cls) and classes.type_of(cls) is not None

    def _instance_form(self, value: Any, fields: dict[str, Any]) -> list[Any]:
        """Return the form ``["instance", module, qualified name, fields, notes]``.

        ``notes`` lists the fields that were set explicitly on a model. For a class that is not declared, the full names
        of the class and its bases follow, so that ``_instance_or_base`` can fall back on a base:

            ["instance", "zoo", "Dog", {"name": "Rex"}, ["$zmesh_base zoo:Dog", "$zmesh_base zoo:Animal"]]
        """
        cls: Any = type(value)
        notes = sorted(value.model_fields_set) if wire.is_model(cls) else []
        if cls not in self._declared.classes:
            classes.warn_of_undeclared_attributes(value)
            notes += [_BASE_PREFIX + name for name in classes.lineage(cls)]

        records = self._declared.records
        declared_base = next((record for base in cls.__mro__ for record in records if record.cls is base), None)
        extended = self._extended_for_class(cls)
        forms = {}
        for name, part in fields.items():
            try:
                forms[name] = extended._for_field(cls, name)._form(part)
            except TypeError as error:
                # A field may be left out only if the nearest declared class does not promise it.
                is_added_by_subclass = declared_base is not None and all(
                    field.name != name for field in declared_base.fields
                )
                if self._is_exact or not is_added_by_subclass:
                    raise
                warn_once(f"an instance of {classes.full_name(cls)!r} is recorded without its field {name!r}: {error}")
        return ["instance", *self._declared.reference(cls), forms, notes]

    def _plain_substitute(self, value: Any) -> Any:
        """Return a plain substitute for a value whose class cannot be restored. An instance becomes a dict."""
        if self._is_exact:
            raise TypeError(f"a `{type(value).__name__}` cannot be restored with its class")
        if isinstance(value, tuple | list | set | frozenset | dict):
            builtin = next(cls for cls in (tuple, list, set, frozenset, dict) if isinstance(value, cls))
            return builtin(value)
        if isinstance(value, msgspec.Struct | msgspec.Raw | enum.Enum | datetime.date | datetime.time | uuid.UUID):
            decoded = wire.Decoded(wire.write(value), is_json=False)
            return wire.untyped(decoded.value)
        if _has_fields(type(value)):
            warn_once(
                f"an instance of {classes.full_name(type(value))!r} is recorded as a dict, because no annotation names "
                "its class. If a step returns it, annotate that function or wrap it with zmesh.as_step"
            )
        fields = None if wire.is_model(type(value)) else fields_of(value)
        return wire.plain(value) if fields is None else fields

    def _pairs(self, mapping: Mapping[Any, Any]) -> list[Any]:
        """Return the forms of a mapping as one flat list: key, value, key, value, and so on."""
        return [self._form(part) for pair in mapping.items() for part in pair]

    # -- reading -------------------------------------------------------------------------------------------------------

    def _value(self, form: Any) -> Any:
        if type(form) is not list:
            return form
        name, *contents = form
        if name in _COLLECTIONS:
            return _COLLECTIONS[name](map(self._value, contents))
        if name in _MAPPINGS:
            return _MAPPINGS[name](self._dict(contents))
        if name in _STRING_CLASSES:
            return _STRING_CLASSES[name](*contents)
        if name in _RESTORERS:
            return _RESTORERS[name](*contents)
        return self._uncommon_value(form)

    def _uncommon_value(self, form: list[Any]) -> Any:
        match form:
            case ["deque", maxlen, *items]:
                return collections.deque(map(self._value, items), maxlen)
            case ["defaultdict", factory, *pairs]:
                return collections.defaultdict(_FACTORIES[factory], self._dict(pairs))
            case ["enum", module, qualified_name, value]:
                return self._declared.require(module, qualified_name, enum.Enum)(self._value(value))
            case ["namedtuple", module, qualified_name, *pairs]:
                cls = self._declared.require(module, qualified_name, tuple)
                values = cls._field_defaults | self._dict(pairs)
                return cls._make(values[field] for field in cls._fields)
            case ["instance", module, qualified_name, fields, notes]:
                return self._instance_or_base(module, qualified_name, fields, notes)
            case ["pydantic", class_name, data]:
                (annotation,) = (
                    self._declared.opaque[cls] for cls in self._declared.opaque if cls.__name__ == class_name
                )
                decoded = wire.Decoded(data, is_json=False)
                return Loader(decoded).load_whole(resolve(annotation), decoded.value)
        raise ValueError(f"unknown form {form[0]!r:.60}")

    def _dict(self, pairs: Iterable[Any]) -> dict[Any, Any]:
        # Both arguments of ``zip`` are the same iterator, so it takes a key and a value in turn.
        values = map(self._value, pairs)
        return dict(zip(values, values, strict=True))

    def _instance_or_base(self, module: str, qualified_name: str, fields: dict[str, Any], notes: list[str]) -> Any:
        """An instance of the recorded class, or else of its nearest base class that still exists."""
        explicitly_set = [note for note in notes if not note.startswith(_BASE_PREFIX)]
        base_names = [note.removeprefix(_BASE_PREFIX) for note in notes if note.startswith(_BASE_PREFIX)]
        cls = self._declared.find(module, qualified_name)
        try:
            may_be_undeclared = self._keeps_classes and _has_fields(cls)
            if not may_be_undeclared:
                cls = self._declared.require(module, qualified_name, self._declared.classes)
            return self._instance(cls, fields, explicitly_set)
        except Mismatch as error:
            if self._is_exact:
                raise
            # A deploy may have removed the class, or added a required field.
            base = self._declared.nearest_base(base_names, other_than=cls)
            if base is None:
                raise
            instance = self._instance(base, fields, explicitly_set)
            dropped = [name for name in fields if not hasattr(instance, name)]
            reason = None if cls is None else str(error)
            warn_once(classes.describe_loss(f"{module}:{qualified_name}", base, dropped, reason))
            return instance

    def _instance(self, cls: Any, fields: dict[str, Any], explicitly_set: list[str]) -> Any:
        """Build an instance with exactly the recorded values. ``explicitly_set`` is a model's ``model_fields_set``.

        Validators and ``__post_init__`` have changed the values before they were recorded, and must not do so again.
        """
        extended = self._extended_for_class(cls)
        record = next((node for node in extended._declared.records if node.cls is cls), None) or resolve(cls).core
        assert isinstance(record, Record)  # noqa: S101  # for the type checker
        names = {field.name for field in record.fields}
        known = [name for name in fields if name in names or record.keeps_unknown]
        values = {name: extended._for_field(cls, name)._value(fields[name]) for name in known}

        if record.flavor is Flavor.MODEL:
            for field in record.fields:
                if field.is_required and field.name not in values:
                    raise Mismatch(field.name, MISSING)
            instance = cls.model_construct(_fields_set=values.keys() & explicitly_set, **values)
            # ``model_construct`` looks for aliases before names, and may mix up fields. So set them again by name.
            vars(instance).update({name: values[name] for name in values if name in names})
            return instance

        instance = new_instance(record, dict(values))
        if record.flavor is not Flavor.NAMED_TUPLE:
            # Undo any change that ``__post_init__`` has just made to the recorded fields.
            assign = msgspec.structs.force_setattr if record.flavor is Flavor.STRUCT else object.__setattr__
            for name, value in values.items():
                assign(instance, name, value)
        return instance

    # -- the fields of an instance may declare further classes ---------------------------------------------------------

    def _extended_for_class(self, cls: type) -> Snapshots:
        """Return a ``Snapshots`` in which the annotations of ``cls`` count as declared too.

        For example, if only ``Animal`` is declared, its subclass ``Dog`` may add a field of the class ``Collar``.
        """
        if cls in self._declared.classes:
            return self
        if cls not in self._extended_by_class:
            kind = classes.type_of(cls)
            if kind is None:
                extended = self
            else:
                extended = Snapshots(*self._kinds, kind, is_exact=self._is_exact, keeps_classes=self._keeps_classes)
            self._extended_by_class[cls] = extended
        return self._extended_by_class[cls]

    def _for_field(self, cls: Any, name: str) -> Snapshots:
        """Return the ``Snapshots`` for one field.

        A field such as ``parsed: T`` of a generic model needs ``keeps_classes``, because no annotation names its class.
        """
        if self._keeps_classes or not wire.is_model(cls):
            return self
        origin: Any = generic_origin(cls)
        hint = getattr(origin.model_fields.get(name), "annotation", None)
        type_variables = (hint,) if isinstance(hint, TypeVar) else getattr(hint, "__parameters__", ())
        return self._variant_that_keeps_classes if type_variables else self

    @cached_property
    def _variant_that_keeps_classes(self) -> Snapshots:
        return Snapshots(*self._kinds, keeps_classes=True)


class _DeclaredClasses:
    """The classes that some annotations name, and the search for a class by its recorded name.

    Writing and reading use the same search, so a name is recorded only if ``find`` leads back to its class.
    """

    def __init__(self, kinds: Iterable[Type]) -> None:
        nodes = [node for kind in kinds for node in all_types(kind)]
        self.records = [node for node in nodes if isinstance(node, Record) and node.flavor is not Flavor.TYPED_DICT]
        # These are the classes with fields. A generic model counts both as ``Page[int]`` and as ``Page``.
        record_classes = [cls for record in self.records for cls in (record.cls, generic_origin(record.cls))]
        self.classes = tuple(dict.fromkeys(record_classes))

        # An enum is named by its class, or by one of its members in a ``Literal``.
        scalars = [node for node in nodes if isinstance(node, Scalar)]
        choices = [choice for scalar in scalars for choice in scalar.choices]
        self._enums = [scalar.cls for scalar in scalars if issubclass(scalar.cls, enum.Enum)]
        self._enums += [type(choice) for choice in choices if isinstance(choice, enum.Enum)]

        self._by_name = {(cls.__module__, cls.__qualname__): cls for cls in (*self.classes, *self._enums)}
        # Only pydantic can build these classes, such as URLs. Each maps to its annotation.
        self.opaque = {node.cls: node.annotation for node in nodes if isinstance(node, Opaque)}

    def find(self, module: str, qualified_name: str) -> Any:
        """Find a recorded class among the loaded ones, or return None.

        A class of the annotation, or a subclass of one, is found even if it has moved to another module.
        """
        if (module, qualified_name) in self._by_name:
            return self._by_name[module, qualified_name]

        # The candidates are the declared classes and subclasses with this name, in any module. The newest comes first,
        # because ``dataclass(slots=True)`` leaves an earlier class of the same name behind.
        subclasses = [cls for base in self.classes for cls in reversed(classes.family(base))]
        namesakes = [cls for cls in (*subclasses, *self._enums) if cls.__qualname__ == qualified_name]

        # The class at the recorded place wins if it is a candidate, or if there are no candidates.
        at_recorded_place: Any = sys.modules.get(module)
        for name in qualified_name.split("."):
            at_recorded_place = getattr(at_recorded_place, "__dict__", {}).get(name)
        if at_recorded_place in namesakes or (isinstance(at_recorded_place, type) and not namesakes):
            return at_recorded_place

        # pydantic creates a class such as ``Parsed[str]`` on first use, so a new worker may have only ``Parsed``.
        if not namesakes and "[" in qualified_name:
            return self.find(module, qualified_name.partition("[")[0])
        # The class has moved, or is defined in a function. Prefer a candidate from the recorded module.
        return min(namesakes, key=lambda cls: cls.__module__ != module, default=None)

    def require(self, module: str, qualified_name: str, base: Any) -> Any:
        cls = self.find(module, qualified_name)
        if cls is None or not issubclass(cls, base):
            raise Mismatch("", f"the class {module}.{qualified_name} of the recorded value is not loaded")
        return cls

    def nearest_base(self, full_names: list[str], *, other_than: Any) -> Any:
        """Return the first of the named classes that is a declared class or a subclass of one, or None."""
        for full_name in full_names:
            module, _, qualified_name = full_name.partition(":")
            base = self.find(module, qualified_name)
            if base is not None and base is not other_than and issubclass(base, self.classes):
                return base
        return None

    def can_find(self, cls: type) -> bool:
        found = self.find(cls.__module__, cls.__qualname__)
        return found is not None and generic_origin(found) is generic_origin(cls)

    def reference(self, cls: type) -> tuple[str, str]:
        if not self.can_find(cls):
            raise TypeError(
                f"the class `{cls.__name__}` could not be found on replay: define it at module level, or name it in "
                "the return annotation"
            )
        return cls.__module__, cls.__qualname__


def _has_fields(cls: Any) -> bool:
    if hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__attrs_attrs__"):
        return True
    return isinstance(cls, type) and (issubclass(cls, msgspec.Struct) or wire.is_model(cls))


def _time_restorer(cls: Any) -> Callable[[str, str | None, int], Any]:
    """Return a function that restores a ``datetime`` or a ``time`` from its ISO text, zone name and fold."""

    def restore(text: str, zone: str | None, fold: int) -> Any:
        moment = cls.fromisoformat(text).replace(fold=fold)
        if zone is not None:
            import zoneinfo

            with suppress(LookupError):  # this machine may lack the zone, or have other rules for it
                zoned = moment.replace(tzinfo=zoneinfo.ZoneInfo(zone))
                if zoned.utcoffset() == moment.utcoffset():
                    return zoned
        return moment

    return restore


def _array(packed: dict[str, Any], is_scalar: bool) -> Any:
    if "numpy" not in sys.modules:
        raise Mismatch("", "the recorded value has a numpy array, but the program has not imported numpy")
    array = arrays.read_array(packed)
    return array[()] if is_scalar else array


# These forms contain no other forms. Each function takes the items that follow the name of its form.
_RESTORERS: Final[dict[str, Callable[..., Any]]] = {
    "int": lambda digits: int(digits, 16),
    "bytearray": lambda data: bytearray(memoryview(data)),
    "datetime": _time_restorer(datetime.datetime),
    "time": _time_restorer(datetime.time),
    "date": datetime.date.fromisoformat,
    "timedelta": datetime.timedelta,
    "range": range,
    "ndarray": _array,
}
