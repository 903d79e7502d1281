"""How a class is named in a payload, and which loaded class a received name selects (docs/spec/14-functions.md).

A parameter that is annotated ``Animal`` may be given a ``Dog``. The sender then adds the instance's *lineage* to its
encoded map: the full names of its class and bases, such as ``["zoo:Dog", "zoo:Animal"]``. The receiver builds the first
of these classes that it has loaded. ``Animal`` is called the *declared* class.

A name is only ever compared with a declared class and its loaded subclasses. Nothing is imported or looked up in a
module, so a sender cannot make the receiver build a class that its annotation does not allow.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from zmesh.serialization.graph import Flavor, Record, Type, generic_origin
from zmesh.serialization.mismatch import Mismatch, shown, warn_once
from zmesh.serialization.resolver import CACHED_TYPES, resolve, specialized
from zmesh.serialization.wire import CLASS_KEY, UNDECLARED, field_names

# A payload names at most this many classes for an instance: its own, and its bases.
MAX_CLASS_NAMES: Final = 32
# A warning names at most this many fields.
MAX_SHOWN_FIELDS: Final = 50
_FRAMEWORK_BASES: Final = ("msgspec:Struct", "pydantic.main:BaseModel")
_SCRIPTS: Final = ("__main__", "__mp_main__")
# The ``lineage`` of each class in a sender's type.
Members = Iterable[list[str]]


def full_name(cls: type) -> str:
    cls = generic_origin(cls)
    return f"{cls.__module__}:{cls.__qualname__}"


def is_framework_base(cls: type) -> bool:
    return full_name(cls) in _FRAMEWORK_BASES


@lru_cache(CACHED_TYPES)
def lineage(cls: Any) -> tuple[str, ...]:
    """The full names of a class and of its bases that can be an annotation, the nearest first."""
    bases = [base for base in cls.__mro__[1:] if field_names(base) is not None or hasattr(base, "_fields")]
    own_bases = [base for base in bases if not is_framework_base(base)]
    return tuple(dict.fromkeys(map(full_name, [cls, *own_bases])))[:MAX_CLASS_NAMES]


def names_in(data: dict[Any, Any]) -> list[str]:
    """The classes that a map names, the most specific first. Version 0.5.0 and JSON callers send no modules."""
    given = data.get(CLASS_KEY)
    entries = given[: MAX_CLASS_NAMES + 1] if isinstance(given, list) else [given]
    names = [entry for entry in entries if isinstance(entry, str) and not entry.startswith(UNDECLARED)]
    return [name for name in names if ":" in name] or names


def has_name(cls: type, name: str) -> bool:
    """Whether a class has this name, in whatever module."""
    _, _, qualified_name = name.rpartition(":")
    _, _, short_name = qualified_name.rpartition(".")
    return short_name in (cls.__name__, generic_origin(cls).__name__)


def family(base: type) -> list[type]:
    """A class and its loaded subclasses, at any depth."""
    found = [base]
    seen = {id(base)}
    # The list grows while it is traversed.
    for cls in found:
        direct: list[type] = type.__subclasses__(cls)
        subclasses = [subclass for subclass in direct if id(subclass) not in seen]
        seen.update(map(id, subclasses))
        found += subclasses
    return found


def nearest_loaded(declared: type, names: Iterable[str]) -> tuple[type, int] | None:
    """The first named class that is the declared one or a loaded subclass, with the position of its name.

    A name normally has to match with its module. The module is ignored in two cases: if either side defines the class
    in its main script, and if the sender has the declared class itself in another module (``has_moved``).
    """
    names = list(names)
    declared = generic_origin(declared)
    # A later class replaces an earlier one of its name: ``slots=True`` and reloading both leave the old one behind.
    loaded = {full_name(cls): generic_origin(cls) for cls in family(declared)} | {full_name(declared): declared}
    has_moved = full_name(declared) not in names and not is_framework_base(declared)
    for position, name in enumerate(names):
        if name in loaded:
            return loaded[name], position
        module, _, qualified_name = name.rpartition(":")
        if module:
            namesakes = [cls for cls in loaded.values() if cls.__qualname__ == qualified_name]
        else:
            namesakes = [cls for cls in loaded.values() if cls.__name__ == qualified_name]
        if not (has_moved or module in _SCRIPTS):
            namesakes = [cls for cls in namesakes if cls.__module__ in _SCRIPTS]
        if len(namesakes) == 1:
            return namesakes[0], position
        if has_moved and has_name(declared, name):
            return declared, position
    if names and is_framework_base(declared):
        return declared, len(names)
    return None


def is_other_member(declared: type, names: list[str], members: Members) -> bool:
    """Whether the payload is another member of the sender's union than the one that the receiver has declared.

    For example, the sender's type is ``Cat | Dog``, the receiver has declared ``Cat``, and ``names`` says ``Dog``.
    """
    if not names or nearest_loaded(declared, names):
        return False
    return any(nearest_loaded(declared, member) for member in members)


@lru_cache(CACHED_TYPES)
def type_of(cls: Any, declared: Record | None = None) -> Type | None:
    """The type of a class, with the type arguments of its declared base. None if it cannot be received."""
    try:
        return resolve(cls if declared is None else specialized(cls, declared.annotation))
    except (Mismatch, TypeError):
        return None


def record_of(cls: Any, declared: Record | None = None) -> Record | None:
    kind = type_of(cls, declared)
    return kind.core if kind is not None and isinstance(kind.core, Record) else None


def describe_loss(name: str, arrives_as: type, dropped: Iterable[object], reason: str | None = None) -> str:
    """The warning for an instance that loses its class. By default, the reason is that the class is not loaded."""
    fields = ", ".join(sorted(map(shown, dropped))[:MAX_SHOWN_FIELDS])
    loss = f"without its fields {fields}" if fields else "with all its fields"
    reason = reason or "this process has not loaded that class. Import its module here to keep the class"
    return f"an instance of {name!r:.200} arrives as `{arrives_as.__name__}`, {loss}: {reason}"


def warn_of_undeclared_attributes(value: object) -> None:
    """Warn of attributes that are not sent because they are no fields.

    A subclass that lacks its base's decorator can set such attributes in its own ``__init__``.
    """
    cls = type(value)
    if "__init__" not in vars(cls) or vars(cls).keys() & {"__dataclass_fields__", "__attrs_attrs__"}:
        return
    if dropped := getattr(value, "__dict__", {}).keys() - set(field_names(cls) or ()):
        warn_once(describe_loss(full_name(cls), cls, dropped, "they are only attributes. Declare them as fields"))


def are_twins(one: Record, other: Record) -> bool:
    """Whether the maps of two classes have the same keys, and no tag or ``Literal`` tells them apart."""
    if any(record.flavor is Flavor.TYPED_DICT or record.is_array or record.is_root for record in (one, other)):
        return False
    return one.cls is not other.cls and one.written_keys == other.written_keys and not one.contradicts(other)


def has_twin(record: Record) -> bool:
    """Whether another loaded class of the same project is encoded like this one. It looks at every class."""
    names = {field.name for field in record.fields}
    project = _project(record.cls)
    for cls in family(object):
        if _project(cls) != project or full_name(cls) == full_name(record.cls):
            continue
        try:
            fields = field_names(cls)
        except Exception:  # noqa: BLE001, S112  # the metaclass of an unrelated class can raise anything
            continue
        other = record_of(cls) if fields is not None and set(fields) == names else None
        if other is not None and are_twins(record, other):
            return True
    return False


def _project(cls: type) -> str:
    """The installed package that defines a class, or "" for the program's own modules."""
    package = str(vars(cls).get("__module__", "builtins")).partition(".")[0]
    if package == "zmesh" or package in sys.stdlib_module_names:
        return package
    path = getattr(sys.modules.get(package), "__file__", None) or ""
    # Installed packages are in site-packages or dist-packages.
    return package if "-packages" in path else ""
