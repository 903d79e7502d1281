"""Stores the exception of an operation, and rebuilds it on replay so that the same handlers catch it.

Nothing is imported, and no constructor runs. A class that this process has not loaded cannot be named by any handler,
so its nearest base class takes its place.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from zmesh.base.process.tracebacks import text_of
from zmesh.functions.encoding import Mismatch, reader_of
from zmesh.functions.exceptions import MAX_CLASSES, attribute_hints, attributes_of, blank, with_text
from zmesh.messaging.protocol.frames import encodable

MAX_TEXT_CHARS: Final = 4096
MAX_VALUE_BYTES: Final = 16 * 1024  # of the arguments, or of one attribute
MAX_ERROR_BYTES: Final = 256 * 1024  # of an error with all its parts
MAX_DEPTH: Final = 4  # of causes and groups
LOST: Final = "__zmesh_lost__"  # an attribute of a rebuilt exception: what it lacks, compared with the original
CLASS: Final = "its class"


class RecordedError(msgspec.Struct, array_like=True):
    classes: list[tuple[str, str]]  # module and qualified name, from its own class up
    text: str
    args: bytes | None = None
    attributes: dict[str, bytes | None] = {}  # None for one that cannot be serialized
    members: list[RecordedError] = []  # of an ``ExceptionGroup``
    cause: RecordedError | None = None


def record_error(error: BaseException) -> bytes:
    data = msgspec.msgpack.encode(_recorded(error, MAX_DEPTH))
    if len(data) > MAX_ERROR_BYTES:
        brief = _recorded(error, 0)
        data = msgspec.msgpack.encode(RecordedError(brief.classes, brief.text, None, dict.fromkeys(brief.attributes)))
    return data


def restore_error(data: bytes) -> Exception:
    return _restored(msgspec.msgpack.decode(data, type=RecordedError))


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """An error, and all that have led to it."""
    seen = set()
    pending: list[BaseException | None] = [error]
    while pending:
        cause = pending.pop()
        if cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            yield cause
            pending += [cause.__cause__, cause.__context__]
            if isinstance(cause, BaseExceptionGroup):
                pending += cause.exceptions


def missed_part(error: BaseException) -> str:
    """If a job has raised only because a rebuilt exception is incomplete: what that lacks. Otherwise ""."""
    if isinstance(error, AttributeError) and isinstance(error.obj, BaseException):
        is_lost = error.name in vars(error.obj).get(LOST, ())
        return f"the attribute {error.name!r} of a {type(error.obj).__name__}" if is_lost else ""
    return f"the class of the error {text_of(error)!r:.100}" if CLASS in vars(error).get(LOST, ()) else ""


def _recorded(error: BaseException, depth: int) -> RecordedError:
    ancestry = [kind for kind in type(error).__mro__ if issubclass(kind, Exception)]
    classes = [(kind.__module__, kind.__qualname__) for kind in ancestry[:MAX_CLASSES]]
    recorded = RecordedError(classes, encodable(text_of(error)[:MAX_TEXT_CHARS]), _packed(error.args))
    recorded.attributes = {name: _packed(value) for name, value in attributes_of(error)}
    if isinstance(error, _validation_error_class()):
        problems = [[each["type"], each["msg"], each["loc"], _packed(each["input"])] for each in error.errors()]
        recorded.args = _packed((error.title, problems))
    if depth and isinstance(error, ExceptionGroup):
        recorded.args = _packed((error.message,))
        recorded.members = [_recorded(member, depth - 1) for member in error.exceptions]
    if depth and isinstance(error.__cause__, Exception):
        recorded.cause = _recorded(error.__cause__, depth - 1)
    return recorded


def _restored(recorded: RecordedError) -> Exception:
    lost = set()
    error = Exception(recorded.text)
    for kind in filter(None, map(_loaded_class, recorded.classes)):
        try:
            error = _instance(kind, recorded)
            break
        except (TypeError, ValueError, LookupError, Mismatch):  # only the class's own constructor can make it
            lost.add(CLASS)
    lost.update(name for name in recorded.attributes if not hasattr(error, name))
    if recorded.cause is not None:
        object.__setattr__(error, "__cause__", _restored(recorded.cause))
    vars(error)[LOST] = lost
    return error


def _instance(kind: Any, recorded: RecordedError) -> Exception:
    args = (recorded.text,) if recorded.args is None else tuple(_unpacked(recorded.args))
    error: Exception
    if issubclass(kind, ExceptionGroup):
        error = ExceptionGroup.__new__(kind, args[0], [_restored(member) for member in recorded.members])
    elif kind is _validation_error_class():
        error = _validation_error(*args)
    else:
        error = with_text(kind, partial(_filled, args=args, attributes=recorded.attributes), recorded.text)
    return error


def _filled(kind: type[Exception], args: tuple[Any, ...], attributes: dict[str, bytes | None]) -> Exception:
    error = blank(kind, args)
    hints = attribute_hints(kind)
    for name, packed in attributes.items():
        with suppress(Mismatch, AttributeError, TypeError, ValueError):
            if packed is not None:
                object.__setattr__(error, name, _attribute(packed, hints.get(name, Any)))
    return error


def _attribute(packed: bytes, hint: Any) -> Any:
    """Only an annotation gives a dataclass back."""
    with suppress(Mismatch):
        return reader_of(hint).restore(packed)
    return _unpacked(packed)


def _loaded_class(name: tuple[str, str]) -> type[Exception] | None:
    module, qualified_name = name
    found: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type) and issubclass(found, Exception):
        return found
    # It is defined in a function, or has moved to another module. Of several namesakes, the latest is the one in use.
    short_name = qualified_name.rpartition(".")[2]
    classes = [Exception]
    for kind in classes:
        classes += type.__subclasses__(kind)
    namesakes = [kind for kind in classes if kind.__name__ == short_name]
    exact = [kind for kind in namesakes if (kind.__module__, kind.__qualname__) == name]
    if exact:
        return exact[-1]
    return namesakes[0] if len(set(namesakes)) == 1 else None


def _validation_error_class() -> Any:
    """That of pydantic, which has no attributes and no constructor; or a class of no exception."""
    return getattr(sys.modules.get("pydantic_core"), "ValidationError", type(None))


def _validation_error(title: str, problems: list[Any]) -> Exception:
    core = sys.modules["pydantic_core"]
    lines = [
        {"type": core.PydanticCustomError(kind, text), "loc": tuple(path), "input": value and _unpacked(value)}
        for kind, text, path, value in problems
    ]
    error: Exception = core.ValidationError.from_exception_data(title, lines)
    return error


def _packed(value: object) -> bytes | None:
    with suppress(Mismatch):
        data = reader_of(Any).record(value)
        if len(data) <= MAX_VALUE_BYTES:
            return data
    return None


def _unpacked(data: bytes) -> Any:
    return reader_of(Any).restore(data)
