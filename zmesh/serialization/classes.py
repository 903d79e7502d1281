"""How a class is named in a payload, and which loaded class a received name selects (docs/spec/14-functions.md).

A parameter that is annotated ``Animal`` may be given a ``Dog``. The sender then adds the instance's *lineage* to its
encoded map: the full names of its class and bases, such as ``["zoo:Dog", "zoo:Animal"]``. The receiver builds the first
of these classes that it has loaded. ``Animal`` is called the *declared* class.

A name is only ever compared with a declared class and its loaded subclasses. Nothing is imported or looked up in a
module, so a sender cannot make the receiver build a class that its annotation does not allow.

Two classes are *twins* if they are encoded alike, such as ``Cat(name)`` and ``Dog(name)``. A receiver of ``Cat | Dog``
cannot tell twins apart by their fields, so the sender names them too.

A ``Type`` is a resolved annotation, and a ``Record`` is the ``Type`` of a class with fields (``graph.py``).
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
# These bases are left out of lineages, because all classes of their library have them.
_FRAMEWORK_BASES: Final = ("msgspec:Struct", "pydantic.main:BaseModel")
# A program's main script has one of these module names. The second is used in a child of ``multiprocessing``.
_MAIN_MODULES: Final = ("__main__", "__mp_main__")

# This describes the type that a sender has declared, such as ``Cat | Dog``, by the ``lineage`` of each of its classes.
Members = Iterable[list[str]]


# -- names -------------------------------------------------------------------------------------------------------------


def full_name(cls: type) -> str:
    cls = generic_origin(cls)
    return f"{cls.__module__}:{cls.__qualname__}"


def is_framework_base(cls: type) -> bool:
    return full_name(cls) in _FRAMEWORK_BASES


@lru_cache(CACHED_TYPES)
def lineage(cls: Any) -> tuple[str, ...]:
    """Return the full names of a class and of its bases that have fields, the nearest first."""
    names = [full_name(cls)]
    for base in cls.__mro__[1:]:
        has_fields = field_names(base) is not None or hasattr(base, "_fields")
        if has_fields and not is_framework_base(base):
            names.append(full_name(base))
    # A generic model appears twice: as ``Page[int]``, and as its base ``Page``.
    unique_names = tuple(dict.fromkeys(names))
    return unique_names[:MAX_CLASS_NAMES]


def subclass_names(declared: Record, cls: Any, keys: Iterable[Any]) -> list[str]:
    """Return the value of ``CLASS_KEY`` for an instance of the subclass ``cls``, whose map has ``keys``."""
    return [declared.cls.__name__, *lineage(cls), *undeclared_marks(declared, keys)]


def undeclared_marks(declared: Any, keys: Iterable[Any]) -> list[str]:
    return [f"{UNDECLARED}{key}" for key in keys if key not in declared.keys and key != CLASS_KEY]


def names_in(data: dict[Any, Any]) -> list[str]:
    """Return the class names in an encoded instance, the most specific first.

    ``CLASS_KEY`` normally holds a short name, the lineage, and the undeclared fields, as in
    ``["Animal", "zoo:Dog", "zoo:Animal", ".breed"]``. The result is then the lineage. JSON callers and some stored
    values have only short names, which are returned instead.
    """
    given = data.get(CLASS_KEY)
    entries = given[: MAX_CLASS_NAMES + 1] if isinstance(given, list) else [given]
    names = [entry for entry in entries if isinstance(entry, str) and not entry.startswith(UNDECLARED)]
    full_names = [name for name in names if ":" in name]
    return full_names or names


def has_name(cls: type, name: str) -> bool:
    """Whether a class has this name, in whatever module."""
    _, _, qualified_name = name.rpartition(":")
    _, _, short_name = qualified_name.rpartition(".")
    return short_name in (cls.__name__, generic_origin(cls).__name__)


# -- the class that a name selects -------------------------------------------------------------------------------------


def family(base: type) -> list[type]:
    """Return a class and its loaded subclasses, at any depth."""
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
    """Choose the class to build for a received lineage. Returns the class and its index in ``names``, or None.

    The choice is the first name that stands for the declared class, or for one of its loaded subclasses. For
    ``["zoo:Puppy", "zoo:Dog", "zoo:Animal"]``, a receiver that has ``Dog`` but not ``Puppy`` gets ``(Dog, 1)``.
    """
    names = list(names)
    declared = generic_origin(declared)
    # Two classes can have one name, because ``dataclass(slots=True)`` and reloading a module both leave an old class
    # behind. The later one wins, except over the declared class.
    loaded = {full_name(cls): generic_origin(cls) for cls in family(declared)}
    loaded[full_name(declared)] = declared
    # The sender may have ``zoo:Animal`` where the receiver has ``pets:Animal``. Then modules cannot be compared.
    declared_has_moved = full_name(declared) not in names and not is_framework_base(declared)

    for position, name in enumerate(names):
        if name in loaded:
            return loaded[name], position
        namesakes = _namesakes(name, loaded.values(), in_any_module=declared_has_moved)
        if len(namesakes) == 1:
            return namesakes[0], position
        if declared_has_moved and has_name(declared, name):
            return declared, position

    # A lineage omits a base such as ``BaseModel``, which would come after its last name.
    if names and is_framework_base(declared):
        return declared, len(names)
    return None


def _namesakes(name: str, loaded: Iterable[type], *, in_any_module: bool) -> list[type]:
    """Return the classes that ``name`` may stand for, although their modules differ from the named one.

    Without ``in_any_module``, either side must define the class in its main script, because one process may run
    ``zoo.py`` as ``__main__`` while another imports it as ``zoo``.
    """
    module, _, class_name = name.rpartition(":")
    if module:
        namesakes = [cls for cls in loaded if cls.__qualname__ == class_name]
    else:
        namesakes = [cls for cls in loaded if cls.__name__ == class_name]
    if in_any_module or module in _MAIN_MODULES:
        return namesakes
    return [cls for cls in namesakes if cls.__module__ in _MAIN_MODULES]


def is_other_member(declared: type, names: list[str], members: Members) -> bool:
    """Whether the payload is another member of the sender's union than the one that the receiver has declared.

    For example, the sender's type is ``Cat | Dog``, the receiver has declared ``Cat``, and ``names`` says ``Dog``.
    """
    if not names or nearest_loaded(declared, names):
        return False
    return any(nearest_loaded(declared, member) for member in members)


@lru_cache(CACHED_TYPES)
def type_of(cls: Any, declared: Record | None = None) -> Type | None:
    """Resolve a class, with the type arguments of its declared base. Returns None if the class is not supported."""
    try:
        return resolve(cls if declared is None else specialized(cls, declared.annotation))
    except Mismatch, TypeError:
        return None


def record_of(cls: Any, declared: Record | None = None) -> Record | None:
    """Like ``type_of``, but return the ``Record`` that lists the fields of the class, or None if there is none."""
    kind = type_of(cls, declared)
    # ``core`` is the type without any aliases and metadata around it.
    return kind.core if kind is not None and isinstance(kind.core, Record) else None


# -- warnings ----------------------------------------------------------------------------------------------------------


def describe_loss(name: str, arrives_as: type, dropped: Iterable[object], reason: str | None = None) -> str:
    """Return the warning for an instance that loses its class. The default reason is that the class is not loaded."""
    fields = ", ".join(sorted(map(shown, dropped))[:MAX_SHOWN_FIELDS])
    loss = f"without its fields {fields}" if fields else "with all its fields"
    reason = reason or "this process has not loaded that class. Import its module here to keep the class"
    return f"an instance of {name!r:.200} arrives as `{arrives_as.__name__}`, {loss}: {reason}"


def may_have_undeclared_attributes(cls: type) -> bool:
    """Whether a class has its own ``__init__``, but lacks a decorator such as ``@dataclass`` to declare its fields."""
    is_decorated = "__dataclass_fields__" in vars(cls) or "__attrs_attrs__" in vars(cls)
    return "__init__" in vars(cls) and not is_decorated


def warn_of_undeclared_attributes(value: object) -> None:
    """Warn if an instance has attributes that are not sent, because they are not declared as fields."""
    cls = type(value)
    if not may_have_undeclared_attributes(cls):
        return

    attributes = getattr(value, "__dict__", {})
    dropped = attributes.keys() - set(field_names(cls) or ())
    if dropped:
        warn_once(describe_loss(full_name(cls), cls, dropped, "they are only attributes. Declare them as fields"))


# -- twins -------------------------------------------------------------------------------------------------------------


def are_twins(one: Record, other: Record) -> bool:
    """Whether the maps of two classes have the same keys, and no tag or ``Literal`` tells them apart."""
    for record in (one, other):
        # A root model of pydantic is encoded as its only field.
        is_map = not (record.is_array or record.is_root)
        if not is_map or record.flavor is Flavor.TYPED_DICT:
            return False
    if one.cls is other.cls:
        return False
    return one.written_keys == other.written_keys and not one.contradicts(other)


def has_twin(record: Record) -> bool:
    """Whether another loaded class of the same project is encoded like this one.

    This inspects every class in the process, so callers should cache the result.
    """
    names = {field.name for field in record.fields}
    project = _project_of(record.cls)
    for cls in family(object):
        if _project_of(cls) != project or full_name(cls) == full_name(record.cls):
            continue
        try:
            fields = field_names(cls)
        except Exception:  # noqa: BLE001, S112  # the metaclass of an unrelated class can raise anything
            continue
        if fields is None or set(fields) != names:
            continue
        other = record_of(cls)
        if other is not None and are_twins(record, other):
            return True
    return False


def _project_of(cls: type) -> str:
    """Return the installed package that defines a class, or "" for the program's own modules."""
    module = str(vars(cls).get("__module__", "builtins"))
    package, _, _ = module.partition(".")
    if package == "zmesh" or package in sys.stdlib_module_names:
        return package
    path = getattr(sys.modules.get(package), "__file__", None) or ""
    # Installed packages are in site-packages or dist-packages.
    return package if "-packages" in path else ""
