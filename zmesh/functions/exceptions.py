"""How an exception that a function lists in ``raises`` is sent to its caller (docs/spec/14-functions.md).

The worker sends the names of the exception's class and base classes, with its ``args`` and attributes. The caller looks
for a matching class among those in its own ``raises`` and their loaded subclasses, and never imports anything. It
rebuilds the exception without calling the constructor, whose parameters often differ from the stored ``args``.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from zmesh.base.limits import MAX_FAILURE_DETAILS_BYTES
from zmesh.base.process.tracebacks import text_of
from zmesh.errors import ExpectedError, HandlerFailed, UsageError
from zmesh.serialization.encoding import pack, unpack

Classes = tuple[type[Exception], ...]
# At most this many classes of an exception's ancestry are sent.
MAX_CLASSES: Final = 32


class Details(msgspec.Struct, array_like=True):
    """The data needed to rebuild an exception. Each value is serialized separately, and omitted if that fails."""

    # The module and the name of the exception's class and of its bases, the most specific first.
    classes: list[tuple[str, str]]
    args: bytes | None = None
    attributes: dict[str, bytes] = {}


def expected_error(error: Exception, listed: Classes) -> ExpectedError:
    """On the worker: convert an exception into a reply. ``listed`` has the classes in the function's ``raises``."""
    ancestry = [kind for kind in type(error).__mro__ if issubclass(kind, listed)]
    nearest_listed = next((kind for kind in ancestry if kind in listed), listed[0])
    classes = [(kind.__module__, kind.__name__) for kind in ancestry[:MAX_CLASSES]]
    attributes = {}
    for name, value in attributes_of(error):
        packed = _packed(value)
        if packed is not None:
            attributes[name] = packed

    details = msgspec.msgpack.encode(Details(classes, _packed(error.args), attributes))
    if len(details) > MAX_FAILURE_DETAILS_BYTES:
        details = msgspec.msgpack.encode(Details(classes))
    return ExpectedError(nearest_listed.__name__, text_of(error), details)


def own_error(failure: HandlerFailed, listed: Classes) -> Exception:
    """On the caller: rebuild the function's exception, or return ``failure`` if ``listed`` has no matching class."""
    if not failure.is_expected:
        return failure
    try:
        details = msgspec.msgpack.decode(failure.details, type=Details)
    except msgspec.MsgspecError, ValueError:
        # A worker in another language need not send details.
        details = Details([])

    # The last resort is the reply's error type, which is a class name without a module.
    names = [*details.classes[:MAX_CLASSES], ("", failure.error_type)]
    for kind in _matching(listed, names):
        # Some classes of extension modules can be created only by their own constructor.
        with suppress(TypeError):
            error = with_text(kind, partial(_rebuild, details=details, text=failure.error_text), failure.error_text)
            # The notes carry the traceback of a job. ``add_note`` would fail on a frozen dataclass.
            if hasattr(failure, "__notes__"):
                vars(error)["__notes__"] = list(failure.__notes__)
            return error
    return failure


def _matching(listed: Classes, names: list[tuple[str, str]]) -> Iterator[type[Exception]]:
    """Yield the listed class or loaded subclass for each of these names that has one."""
    known = list(listed)
    # The list grows while it is traversed. Substitutes, the subclasses that ``with_text`` creates, are left out.
    for kind in known:
        known += [
            subclass for subclass in kind.__subclasses__() if subclass not in known and not is_substitute(subclass)
        ]
    # Match by class name, and use the module only to break ties. The caller may define the class in another module,
    # such as a stub or a script.
    for module, name in names:
        # A ``StopIteration`` cannot be raised through a future or a coroutine, so it is never rebuilt.
        named = [kind for kind in known if kind.__name__ == name and not issubclass(kind, StopIteration)]
        candidates = [kind for kind in named if kind.__module__ == module] or named
        if candidates:
            yield candidates[0]


def with_text(kind: type[Exception], build: Callable[[type[Exception]], Exception], text: str) -> Exception:
    """Build an exception whose ``str`` is ``text``.

    If an instance of ``kind`` prints differently, use a *substitute*: a subclass of the same name that overrides
    ``__str__``.
    """
    error = build(kind)
    # A long text arrives truncated, so only its beginning is compared.
    if text_of(error).startswith(text):
        return error
    # The class builds its text from a value that could not be serialized.
    substitute = next(filter(is_substitute, kind.__subclasses__()), None)
    if substitute is None:
        substitute = type(kind.__name__, (kind,), {"__str__": _remote_text, "__module__": kind.__module__})
    error = build(substitute)
    # The substitute's ``__str__`` returns this attribute.
    object.__setattr__(error, "_told_text", text)
    return error


def _remote_text(error: Any) -> str:
    return str(error._told_text)


def is_substitute(kind: type) -> bool:
    return vars(kind).get("__str__") is _remote_text


def blank(kind: type[Exception], args: tuple[Any, ...]) -> Exception:
    """Create an exception without calling its constructor. Raises ``TypeError`` if the class does not allow that."""
    built_in: Any = kind
    while built_in.__module__ != "builtins":
        # Among several bases, ``__base__`` is the one that determines the memory layout.
        built_in = built_in.__base__
    error: Exception = built_in.__new__(kind)
    object.__setattr__(error, "args", args)
    return error


def _rebuild(kind: type[Exception], details: Details, text: str) -> Exception:
    args: Any = (text,)
    if details.args is not None:
        with suppress(UsageError):
            args = unpack(details.args, tuple)
    error = blank(kind, args)
    hints = attribute_hints(kind)
    for name, packed in details.attributes.items():
        if name.startswith("__") or callable(getattr(kind, name, None)):
            continue
        # Try the attribute's declared type first, and then read it without a type.
        for hint in (hints.get(name, Any), Any):
            with suppress(UsageError, AttributeError, TypeError, ValueError, OverflowError):
                object.__setattr__(error, name, unpack(packed, hint))
                break
    return error


def attribute_hints(kind: type[BaseException]) -> dict[str, Any]:
    """The types of attributes, by the annotations of the class or of its constructor."""
    hints: dict[str, Any] = {}
    for annotated in (kind.__init__, kind):
        with suppress(NameError, TypeError, AttributeError):
            hints |= typing.get_type_hints(annotated)
    return hints


def attributes_of(error: BaseException) -> Iterator[tuple[str, object]]:
    """Yield an error's attributes, including slots such as the ``errno`` of an ``OSError``."""
    yield from ((name, value) for name, value in vars(error).items() if not name.startswith("__"))
    for kind in type(error).__mro__:
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__") and hasattr(error, name):
                value = getattr(error, name)
                is_built_in = kind.__module__ == "builtins"
                # In a built-in class, None means "not set", and ``obj`` is the object that an AttributeError is about.
                if not (is_built_in and (value is None or name == "obj")):
                    yield name, value


def _packed(value: object) -> bytes | None:
    try:
        return pack(value)
    except UsageError:
        return None
