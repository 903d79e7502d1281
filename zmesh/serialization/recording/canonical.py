"""The canonical form of a value, which identifies the arguments of a step.

A *step* is a call within a durable job whose result is recorded. When the job is replayed, perhaps in another process,
the result is found by a hash of the step's arguments. So equal arguments must always give the same bytes, and the form
must never change.

A value is first converted to its *form*, which is then encoded as MessagePack. The form of ``(1.0, {"b", "a"})`` is
``[1, Ext(_SET, ...)]``, where the extension holds the encoded members in sorted order.
"""

from __future__ import annotations

import datetime
import enum
import inspect
import re
import sys
import typing
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, ValuesView
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import repeat
from pathlib import PurePath
from typing import Any, Final

import msgspec

from zmesh.serialization import wire
from zmesh.serialization.constraints import is_field_info
from zmesh.serialization.mismatch import Mismatch
from zmesh.serialization.wire import fields_of

# These MessagePack extension types keep a set, for example, from having the same form as a list.
_SET: Final = 16
_MAP: Final = 17
_INSTANCE: Final = 18
_INTEGER: Final = 19
_NAMED: Final = 20
# For the classes of these modules, ``str`` returns the whole value.
_TEXT_MODULES: Final = ("fractions", "ipaddress")
# The text of an IPv4-mapped IPv6 address begins with this. Python 3.13 has changed the rest, from 102:304 to 1.2.3.4.
MAPPED_ADDRESS: Final = b"::ffff:"
_DOTTED_ADDRESS: Final = re.compile(r"(?<=^::ffff:)(\d+)\.(\d+)\.(\d+)\.(\d+)")
_USES_HEX_ADDRESSES: Final = ContextVar("zmesh_uses_hex_addresses", default=False)
_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, deque)
# A value without parts, such as a string, is its own form. Only numbers may need a conversion.
_UNCHANGED: Final = wire.ATOMS - {int, float}
_encode: Final = wire.write_in_utc


def canonical(value: object, *, keeps_defaults: bool = False) -> bytes:
    """Return bytes that are the same for equal values in any process. Raises ``Mismatch``.

    The order of sets and dicts does not count, nor does the difference between a list and a tuple, or between 1 and
    1.0. An instance is the name of its class and the fields that differ from their defaults, so a new field with a
    default changes nothing. With ``keeps_defaults``, it is all its fields, so a changed default changes nothing.
    """
    try:
        return _encode(_form(value, keeps_defaults))
    except RecursionError:
        raise Mismatch("", "the value is nested too deeply, or contains itself") from None
    except wire.UNWRITABLE as error:
        raise Mismatch("", str(error)) from None


@contextmanager
def hex_addresses() -> Iterator[None]:
    """Within this block, an IPv4-mapped address has the form that it has in histories from before Python 3.13."""
    token = _USES_HEX_ADDRESSES.set(True)
    try:
        yield
    finally:
        _USES_HEX_ADDRESSES.reset(token)


def _in_hex(dotted: re.Match[str]) -> str:
    octets = bytes(map(int, dotted.groups()))
    return f"{int.from_bytes(octets[:2]):x}:{int.from_bytes(octets[2:]):x}"


def _form(value: Any, keeps_defaults: bool = False) -> Any:
    """Convert a value to plain data whose encoding is canonical."""
    cls = type(value)
    if cls is float and value.is_integer():
        value = int(value)
        cls = int
    if cls is int and value.bit_length() > 63:
        return msgspec.msgpack.Ext(_INTEGER, hex(value).encode())
    if cls in wire.ATOMS:
        return value
    if cls is list or cls is tuple:
        return [item if type(item) in _UNCHANGED else _form(item, keeps_defaults) for item in value]
    if isinstance(value, enum.Enum):
        return _form(value.value, keeps_defaults)
    if cls is dict or isinstance(value, Mapping):
        return _unordered(_MAP, map(_form, value.items(), repeat(keeps_defaults)))
    if isinstance(value, AbstractSet):
        return _unordered(_SET, map(_form, value, repeat(keeps_defaults)))
    fields = value._asdict() if _is_named_tuple(cls) else fields_of(value)
    if fields is not None:
        return _instance_form(cls, fields, keeps_defaults)
    return _other_form(value, keeps_defaults)


def _instance_form(cls: type, fields: dict[str, Any], keeps_defaults: bool) -> msgspec.msgpack.Ext:
    defaults = {} if keeps_defaults else dict(defaults_of(cls))
    forms = {name: _form(part, keeps_defaults) for name, part in fields.items()}
    changed = [[name, form] for name, form in forms.items() if not _is_default(form, defaults.get(name))]
    # A generic model such as ``Page[int]`` counts as ``Page``.
    class_name, _, _ = cls.__name__.partition("[")
    return msgspec.msgpack.Ext(_INSTANCE, _encode([class_name, _unordered(_MAP, changed)]))


def _other_form(value: Any, keeps_defaults: bool) -> Any:
    if isinstance(value, list | tuple | deque | range | ValuesView):
        return _form(list(value), keeps_defaults)
    # A "field info" is the result of ``pydantic.Field(...)``.
    if is_field_info(value):
        return _form(wire.plain(value), keeps_defaults)
    identity = _identity_of(value)
    if identity is None:
        # The encoder either knows the value, as it knows a path, or refuses it.
        return value
    return msgspec.msgpack.Ext(_NAMED, _encode(_form(identity, keeps_defaults)))


def _identity_of(value: Any) -> tuple[Any, ...] | None:
    """Return a tuple that identifies a time zone, a pattern, a function or a similar value, or else None.

    Such values cannot be serialized. An identifying name is enough, because the canonical form is never decoded.
    """
    if isinstance(value, datetime.tzinfo):
        # A zone of zoneinfo has a ``key``, and one of pytz a ``zone``.
        zone = getattr(value, "key", None) or getattr(value, "zone", None)
        offset = value.utcoffset(None)
        if not zone and offset is None:
            return None
        return "zone", zone or offset
    if isinstance(value, re.Pattern):
        return "pattern", value.pattern, value.flags
    if isinstance(value, partial):
        return "partial", value.func, value.args, value.keywords
    if typing.get_origin(value) is not None:
        return "generic", typing.get_origin(value), typing.get_args(value)
    # ``isroutine`` also accepts zmesh's proxies for remote calls. They are excluded, because a proxy's name does not
    # identify the actor that it calls.
    if isinstance(value, type) or (inspect.isroutine(value) and type(value).__module__ != "zmesh"):
        if getattr(value, "__name__", "") == "<lambda>":
            raise TypeError("a lambda has no name: define a function with `def`")
        return "code", qualified_name(value)
    if isinstance(value, complex) or type(value).__module__ in _TEXT_MODULES:
        text = _DOTTED_ADDRESS.sub(_in_hex, str(value)) if _USES_HEX_ADDRESSES.get() else str(value)
        return type(value).__name__, text
    return None


def qualified_name(work: Any) -> str:
    """Return a name such as ``mail.Client.send``. A script has the name that it would have as a module."""
    if inspect.ismethod(work):
        # Name the class that the method is called on, because two classes may inherit the same method.
        owner = work.__self__
        owner_class = owner if isinstance(owner, type) else type(owner)
        return f"{qualified_name(owner_class)}.{work.__name__}"
    named = work if hasattr(work, "__qualname__") else type(work)
    # The name of an enclosing function is left out, so that it may be renamed freely.
    name: str = named.__qualname__.rpartition("<locals>.")[2]
    module = getattr(named, "__module__", None)
    if module in ("__main__", "__mp_main__"):
        script = sys.modules[module]
        module = getattr(script.__spec__, "name", None) or PurePath(getattr(script, "__file__", "")).stem
    return f"{module}.{name}" if module else name


def _is_named_tuple(cls: type) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_field_defaults")


def _unordered(code: int, forms: Iterable[Any]) -> msgspec.msgpack.Ext:
    return msgspec.msgpack.Ext(code, b"".join(sorted(map(_encode, forms))))


# -- the defaults of a class's fields ----------------------------------------------------------------------------------


def _is_default(form: Any, default: Callable[[], Any] | None) -> bool:
    try:
        return default is not None and _encode(form) == _encode(_form(default()))
    except TypeError, ValueError:
        # The default cannot be serialized.
        return False


def defaults_of(cls: Any) -> Iterator[tuple[str, Callable[[], Any]]]:
    """The fields whose default is the same each time, each with a function that returns it."""
    for name, declared, declared_factory in _declared_defaults(cls):
        if is_field_info(declared):
            # The default is within a ``pydantic.Field(...)``.
            factory = declared.default_factory
            default = msgspec.NODEFAULT if declared.is_required() else declared.default
        else:
            # Both msgspec and attrs wrap a default factory in a class of this name.
            is_wrapped_factory = type(declared).__name__ == "Factory"
            factory = declared.factory if is_wrapped_factory else declared_factory
            default = declared

        if factory is not None:
            if _is_constant(factory):
                yield name, factory
        elif default is not msgspec.NODEFAULT:
            yield name, lambda default=default: default  # type: ignore[misc]  # it binds the loop's variable


def _declared_defaults(cls: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, the default and the default factory of the fields of a class, as its library stores them.

    Only dataclasses store the factory separately. A msgspec struct yields nothing for its leading required fields.
    """
    no_default = msgspec.NODEFAULT
    if wire.is_model(cls):
        yield from ((name, field, None) for name, field in cls.model_fields.items())
    elif issubclass(cls, msgspec.Struct):
        # The defaults belong to the last fields.
        pairs = zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False)
        yield from ((name, default, None) for name, default in pairs)
    elif _is_named_tuple(cls):
        yield from ((name, cls._field_defaults.get(name, no_default), None) for name in cls._fields)
    elif hasattr(cls, "__attrs_attrs__"):
        nothing = sys.modules["attr"].NOTHING
        for attribute in cls.__attrs_attrs__:
            default = no_default if attribute.default is nothing else attribute.default
            yield attribute.name, default, None
    else:
        dataclasses = sys.modules["dataclasses"]
        for field in dataclasses.fields(cls):
            factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
            default = no_default if field.default is dataclasses.MISSING else field.default
            yield field.name, default, factory


def _is_constant(factory: Any) -> bool:
    """Whether a factory can be called without an effect, and always makes the same value. ``date.today`` does not."""
    if factory in _CONSTANT_FACTORIES:
        return True
    # A class with fields, such as nested options, is constant if all its defaults are.
    if isinstance(factory, type):
        has_fields = (
            hasattr(factory, "__dataclass_fields__")
            or hasattr(factory, "__attrs_attrs__")
            or issubclass(factory, msgspec.Struct)
            or _is_named_tuple(factory)
            or wire.is_model(factory)
        )
        if not has_fields:
            return False
        constant_fields = list(defaults_of(factory))
        all_fields = list(_declared_defaults(factory))
        return len(constant_fields) == len(all_fields)
    # A function is constant if it uses no names and no arguments, like ``lambda: ["new"]``.
    code = getattr(factory, "__code__", None)
    return code is not None and not (code.co_names or code.co_freevars or code.co_argcount)
