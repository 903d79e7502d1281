"""Records the exception of a job's operation, and rebuilds the exception when the job is replayed.

The exception is rebuilt without calling its constructor. Its arguments and attributes keep their original types. A
value that cannot be restored becomes a ``Placeholder``.

If the job's code uses a placeholder, the replay cannot continue, and the job is marked as *blocked*. The same happens
if the exception's class cannot be found.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec

from zmesh.base.interpreter.stacks import INNER_FRAMES, SourceLine, frames_of
from zmesh.base.lazy import load_cached
from zmesh.base.process.tracebacks import text_of
from zmesh.functions.exceptions import MAX_CLASSES, attribute_hints, attributes_of, blank, is_substitute, with_text
from zmesh.functions.jobs.replay.classes import ClassName, find_class, is_defined_within, is_local, placeholder_class
from zmesh.messaging.protocol.frames import encodable
from zmesh.serialization.encoding import Mismatch, reader_of

if TYPE_CHECKING:
    from zmesh.serialization.recording.snapshots import Snapshots

MAX_TEXT_CHARS: Final = 4096
# An exception's argument or attribute is recorded only up to this size.
MAX_VALUE_BYTES: Final = 16 * 1024
# If a serialized exception exceeds this size, its argument values, attribute values and causes are left out.
MAX_ERROR_BYTES: Final = 256 * 1024
MAX_LARGE_ERROR_BYTES: Final = 4 * 1024 * 1024
# In an ``ExceptionGroup`` above ``MAX_ERROR_BYTES``, values of up to this size stay, such as a status code or a URL.
MAX_SMALL_VALUE_BYTES: Final = 256
# Nested exceptions, such as a ``__cause__``, are recorded to this depth. They can form cycles.
MAX_DEPTH: Final = 4
# A raised group cannot be rebuilt without all groups within it, so only Python's recursion limit bounds their depth.
MAX_GROUP_DEPTH: Final = 100
# If an exception has more arguments than this, its message is recorded in their place.
MAX_ARGS: Final = 64
# Python prints only this many members of an ``ExceptionGroup``, so the remaining members need no recorded traceback.
MAX_PRINTED_MEMBERS: Final = 15
# The attribute names of an unserializable value are recorded only if there are at most this many.
MAX_NAMES: Final = 256
# In ``RecordedError.attributes``, this prefix marks an attribute of the exception's class.
CLASS_ATTRIBUTE: Final = "."


class RecordedPart(msgspec.Struct, array_like=True):
    """An argument or an attribute of an exception."""

    # A snapshot is the serialized value, with its exact types.
    snapshot: bytes | None = None
    error: RecordedError | None = None  # This is set if the value is itself an exception.
    # These fields describe a value that cannot be serialized. ``texts`` is its ``str`` and ``repr``. ``names`` lists
    # its attributes, or is None if the list would be incomplete.
    texts: tuple[str, str] | None = None
    names: list[str] | None = None


# One error within a pydantic ``ValidationError``: its type, message, location, input and context.
RecordedProblem = tuple[str, str, list[str | int], RecordedPart, dict[str, RecordedPart] | None]


class RecordedError(msgspec.Struct, array_like=True):
    # These are the exception's class and its bases, in method resolution order.
    classes: list[ClassName]
    text: str
    args: list[RecordedPart] = []
    attributes: dict[str, RecordedPart] = {}
    members: list[RecordedError] = []  # Only an ``ExceptionGroup`` has members.
    cause: RecordedError | None = None
    problems: list[RecordedProblem] = []  # Only a pydantic ``ValidationError`` has problems.
    frames: list[SourceLine] = []  # These frames are the traceback.


class LargeError(Exception):
    """An exception of zmesh whose arguments have the limit ``MAX_LARGE_ERROR_BYTES``, because a replay needs them.

    An example is the exception that carries a failed HTTP response.
    """


class UnrecordedValue(TypeError):
    """Raised when a replayed job uses an exception argument or attribute whose value could not be recorded."""


def record_error(error: BaseException) -> bytes:
    recorded = _to_recorded_error(error, MAX_DEPTH, MAX_GROUP_DEPTH)
    data = msgspec.msgpack.encode(recorded)
    max_bytes = MAX_ERROR_BYTES
    if len(data) > max_bytes and recorded.members:
        _drop_large_values(recorded)
        data = msgspec.msgpack.encode(recorded)
        max_bytes = MAX_LARGE_ERROR_BYTES
    if len(data) > max_bytes and not isinstance(error, LargeError):
        recorded = _without_values(recorded)
        data = msgspec.msgpack.encode(recorded)
    _add_frames(recorded, error)
    with_frames = msgspec.msgpack.encode(recorded)
    # Omit the traceback if it does not fit, because a replay does not need it.
    return with_frames if len(with_frames) <= MAX_ERROR_BYTES else data


def restore_error(data: bytes, function: object, on_missing: Callable[[str], None]) -> Exception:
    """Rebuild an exception from the output of ``record_error``.

    ``function`` is the step that raised the exception. Values that cannot be restored become ``Placeholder`` objects,
    which call ``on_missing`` when the job uses them.

    Raises ``TypeError`` if the exception cannot be rebuilt with its original class.
    """
    return _Rebuilder(function, on_missing).rebuild(msgspec.msgpack.decode(data, type=RecordedError))


# -- recording ---------------------------------------------------------------------------------------------------------


def _to_recorded_error(error: BaseException, depth: int, group_depth: int = 0) -> RecordedError:
    # A rebuilt exception may have a *substitute* class, which only corrects its ``str`` (see ``_instantiate``).
    ancestry = [
        error_class
        for error_class in type(error).__mro__
        if issubclass(error_class, Exception) and not is_substitute(error_class)
    ]
    classes = [(error_class.__module__, error_class.__qualname__) for error_class in ancestry[:MAX_CLASSES]]
    recorded = RecordedError(classes, encodable(text_of(error)[:MAX_TEXT_CHARS]))
    hints = attribute_hints(type(error))
    recorded.attributes = {name: _record_part(value, depth, hints.get(name, Any)) for name, value in _state_of(error)}
    args = error.args if len(error.args) <= MAX_ARGS else (recorded.text,)
    if isinstance(error, _validation_error_class()):
        args = (error.title,)
        recorded.problems = [_record_problem(problem, depth) for problem in error.errors()]
    if isinstance(error, ExceptionGroup):
        args = (error.message,)
        if group_depth:
            # Even the deepest member keeps its direct cause.
            member_depth = max(depth - 1, 1)
            recorded.members = [_to_recorded_error(each, member_depth, group_depth - 1) for each in error.exceptions]
        elif depth:
            recorded.members = [_to_recorded_error(each, depth - 1) for each in error.exceptions]
    max_bytes = MAX_LARGE_ERROR_BYTES if isinstance(error, LargeError | ExceptionGroup) else MAX_VALUE_BYTES
    recorded.args = [_record_part(argument, depth, max_bytes=max_bytes) for argument in args]
    if depth and isinstance(error.__cause__, Exception):
        recorded.cause = _to_recorded_error(error.__cause__, depth - 1)
    return recorded


def _record_problem(problem: dict[str, Any], depth: int) -> RecordedProblem:
    context = None
    if "ctx" in problem:
        context = {name: _record_part(value, depth) for name, value in problem["ctx"].items()}
    invalid_input = _record_part(problem["input"], depth)
    return problem["type"], problem["msg"], problem["loc"], invalid_input, context


def _drop_large_values(recorded: RecordedError) -> None:
    """Turn the large arguments and attributes of a group, its members and their causes into placeholders."""
    # The only argument of a group is its message, without which it cannot be rebuilt.
    if not recorded.members:
        recorded.args = [_keep_if_small(part) for part in recorded.args]
    recorded.attributes = {name: _keep_if_small(part) for name, part in recorded.attributes.items()}
    for member in recorded.members:
        _drop_large_values(member)
    if recorded.cause is not None:
        _drop_large_values(recorded.cause)


def _keep_if_small(part: RecordedPart) -> RecordedPart:
    return part if len(msgspec.msgpack.encode(part)) <= MAX_SMALL_VALUE_BYTES else RecordedPart()


def _without_values(recorded: RecordedError) -> RecordedError:
    """Keep only the classes and the message. All arguments and attributes will be rebuilt as placeholders."""
    args = [RecordedPart() for _ in recorded.args]
    attributes = {name: RecordedPart() for name in recorded.attributes}
    return RecordedError(recorded.classes, recorded.text, args, attributes)


def _add_frames(recorded: RecordedError, error: BaseException) -> None:
    recorded.frames = frames_of(error)
    if recorded.cause is not None and error.__cause__ is not None:
        _add_frames(recorded.cause, error.__cause__)
    if isinstance(error, ExceptionGroup):
        for member, exception in zip(recorded.members[:MAX_PRINTED_MEMBERS], error.exceptions, strict=False):
            _add_frames(member, exception)


def _state_of(error: BaseException) -> Iterator[tuple[str, object]]:
    """Yield the exception's attributes and notes, as (name, value) pairs.

    For a class that is defined inside a function, also yield the class attributes, because a replay might be unable to
    find that class.
    """
    for error_class in type(error).__mro__:
        if not is_local((error_class.__module__, error_class.__qualname__)):
            continue
        for name in vars(error_class):
            with suppress(Exception):  # A property may raise anything.
                if not name.startswith("_"):
                    yield f"{CLASS_ATTRIBUTE}{name}", getattr(error, name)
    for name, value in attributes_of(error):
        # A group's members are recorded separately.
        if not (name == "exceptions" and isinstance(error, ExceptionGroup)):
            yield name, value
    if "__notes__" in vars(error):
        yield "__notes__", error.__notes__


def _record_part(value: object, depth: int, hint: Any = Any, max_bytes: int = MAX_VALUE_BYTES) -> RecordedPart:
    if type(value) is Placeholder:
        # A replayed exception is being recorded again. Its placeholders already hold their ``RecordedPart``.
        return _placeholder_part(value)
    if isinstance(value, Exception) and depth:
        return RecordedPart(error=_to_recorded_error(value, depth - 1))
    with suppress(Mismatch):
        snapshot = snapshots_of(hint).write(value)
        if len(snapshot) <= max_bytes:
            return RecordedPart(snapshot)
    with suppress(Exception):  # The value's methods may raise anything.
        texts = encodable(str(value)[:MAX_TEXT_CHARS]), encodable(repr(value)[:MAX_TEXT_CHARS])
        names = [encodable(name) for name in dir(value) if not name.startswith("__")]
        is_complete = len(names) <= MAX_NAMES and not hasattr(type(value), "__getattr__")
        return RecordedPart(texts=texts, names=names if is_complete else None)
    return RecordedPart()


def snapshots_of(hint: Any) -> Snapshots:
    """Return a serializer for values with the type annotation ``hint``.

    The annotation lets the serializer find classes that are defined inside a function.
    """
    resolved = reader_of(Any).type
    with suppress(Mismatch):
        resolved = reader_of(hint).type
    snapshots: Snapshots = load_cached("zmesh.serialization.recording.snapshots").Snapshots(resolved, is_exact=True)
    return snapshots


def _validation_error_class() -> Any:
    """Return pydantic's ``ValidationError`` class, or ``NoneType`` if pydantic is not loaded."""
    return getattr(sys.modules.get("pydantic_core"), "ValidationError", type(None))


# -- rebuilding --------------------------------------------------------------------------------------------------------


class _Rebuilder:
    """Rebuilds one recorded exception, and those within it.

    The job's ``except`` clauses must match as they did originally, so an exception that cannot be rebuilt with its
    class is a ``TypeError``. They never test a ``__cause__``, so with ``is_cause``, a class of the same name will do.
    """

    def __init__(self, function: object, on_missing: Callable[[str], None]) -> None:
        self._function = function
        self._on_missing = on_missing
        # This is the rebuilt exception, or None until ``rebuild`` finishes. While it is None, using a placeholder does
        # not block the job, because the job's code has not received the exception yet.
        self._error: Exception | None = None

    def rebuild(self, recorded: RecordedError) -> Exception:
        self._error = self._rebuild_with_cause(recorded)
        return self._error

    def _rebuild_with_cause(self, recorded: RecordedError, *, is_cause: bool = False) -> Exception:
        name = ".".join(recorded.classes[0])
        error_class = find_class(recorded.classes[0], self._function)
        if error_class is None:
            error_class = self._replace_missing_class(recorded.classes, is_cause)
            attributes = recorded.attributes
        else:
            # The original class brings its own attributes.
            attributes = {key: part for key, part in recorded.attributes.items() if not key.startswith(CLASS_ATTRIBUTE)}
        try:
            error = self._instantiate(error_class, recorded, attributes)
        except TypeError, ValueError, LookupError:
            if not is_cause:
                raise TypeError(f"its {name} cannot be rebuilt (catch that error inside the step)") from None
            error = placeholder_class(recorded.classes[0], (Exception,))(recorded.text)
        if recorded.cause is not None:
            object.__setattr__(error, "__cause__", self._rebuild_with_cause(recorded.cause, is_cause=True))
        if recorded.frames:
            vars(error)[INNER_FRAMES] = recorded.frames
        return error

    def _replace_missing_class(self, classes: list[ClassName], is_cause: bool) -> type[Exception]:
        """Create a placeholder for an exception class that cannot be found.

        ``classes`` names the missing class and its bases. The new class inherits from the bases that can be found.

        An ``except`` clause for the original class would not catch the new class. So this method raises ``TypeError``
        if the job could contain such a clause.
        """
        bases: list[type[Exception]] = []
        for name in classes:
            error_class = find_class(name, self._function)
            # A class may be missing if it belongs to a ``__cause__``, or if the step defines it while it runs
            # (``is_defined_within``). No ``except`` clause of the job depends on it then.
            if error_class is None and not (is_cause or is_defined_within(name, self._function)):
                raise TypeError(
                    f"the class {'.'.join(name)} of its exception is not loaded (define or import that class at the "
                    "top of the job's module)"
                )
            if error_class is not None and not any(issubclass(base, error_class) for base in bases):
                bases.append(error_class)
        # Some classes from extension modules cannot be subclassed.
        with suppress(TypeError):
            return placeholder_class(classes[0], tuple(bases))
        return placeholder_class(classes[0], (Exception,))

    def _instantiate(self, error_class: Any, recorded: RecordedError, attributes: dict[str, RecordedPart]) -> Exception:
        args = tuple(self._restore_part(part, f"an argument of a {error_class.__name__}") for part in recorded.args)
        if error_class is _validation_error_class():
            return self._validation_error(args[0], recorded)
        if issubclass(error_class, ExceptionGroup):
            group = ExceptionGroup.__new__(
                error_class, args[0], [self._rebuild_with_cause(member) for member in recorded.members]
            )
            return self._restore_attributes(group, attributes)
        # ``blank`` creates the exception without its constructor. If its ``str`` then differs from the recorded text,
        # ``with_text`` builds it again from a substitute: a subclass that returns that text.
        return with_text(
            error_class,
            lambda actual: self._restore_attributes(blank(actual, args), attributes),
            recorded.text,
        )

    def _restore_attributes(self, error: Exception, attributes: dict[str, RecordedPart]) -> Exception:
        hints = attribute_hints(type(error))
        for key, part in attributes.items():
            name = key.removeprefix(CLASS_ATTRIBUTE)
            what = f"the attribute {name!r} of a {type(error).__name__}"
            value = self._restore_part(part, what, hints.get(name, Any))
            with suppress(AttributeError, TypeError, ValueError):  # The attribute may be read-only.
                object.__setattr__(error, name, value)
        return error

    def _restore_part(self, part: RecordedPart, what: str, hint: Any = Any) -> Any:
        # Fall back to a placeholder if the value cannot be restored, for example because its class is not loaded.
        with suppress(Mismatch, TypeError):
            if part.error is not None:
                return self._rebuild_with_cause(part.error)
            if part.snapshot is not None:
                return snapshots_of(hint).read(part.snapshot)
        return Placeholder(part, partial(self._report_use, what))

    def _report_use(self, what: str) -> NoReturn:
        if self._error is not None:
            self._on_missing(what)
        raise UnrecordedValue(f"{what} could not be recorded") from self._error

    def _validation_error(self, title: str, recorded: RecordedError) -> Exception:
        core = sys.modules["pydantic_core"]
        lines = []
        for code, text, path, value, context in recorded.problems:
            line = {
                "type": code,
                "loc": tuple(path),
                "input": self._restore_part(value, "the input of a ValidationError"),
            }
            if context is not None:
                line["ctx"] = {
                    name: self._restore_part(part, "the ctx of a ValidationError") for name, part in context.items()
                }
            # If pydantic's built-in error types do not reproduce the message, the error was a custom one.
            try:
                is_known = core.ValidationError.from_exception_data(title, [line]).errors()[0]["msg"] == text
            except KeyError, TypeError, ValueError:
                is_known = False
            lines.append(line if is_known else line | {"type": core.PydanticCustomError(code, text, line.get("ctx"))})
        error: Exception = core.ValidationError.from_exception_data(title, lines)
        return error


# -- values that could not be recorded ---------------------------------------------------------------------------------

# ``Placeholder`` defines these special methods in order to detect when it is used. Its ``__getattribute__`` is not
# enough, because Python looks up special methods directly on the class.
_OPERATORS: Final = ("add", "sub", "mul", "truediv", "floordiv", "mod", "and", "or")
_SPECIAL_METHODS: Final = (
    *("bool", "len", "iter", "contains", "getitem", "call", "enter", "hash", "eq", "ne", "lt", "le", "gt", "ge"),
    *("int", "float", "index", "bytes", "fspath"),
    *_OPERATORS,
    *(f"r{name}" for name in _OPERATORS),
)


class Placeholder:
    """Takes the place of a value that could not be recorded, such as an HTTP response. It can only be printed."""

    __slots__ = ("_on_use", "_part")

    def __init__(self, part: RecordedPart, on_use: Callable[[], NoReturn]) -> None:
        self._part = part
        self._on_use = on_use

    def __getattribute__(self, name: str) -> NoReturn:
        """Call ``on_use`` when code reads an attribute, including when ``isinstance`` reads ``__class__``.

        If the original value had no such attribute, raise ``AttributeError`` instead. Traceback formatters probe for
        optional attributes, and printing a traceback must not trigger ``on_use``.
        """
        names = _placeholder_part(self).names
        if name.startswith("__"):
            is_missing = name not in ("__class__", "__dict__")
        else:
            is_missing = names is not None and name not in names
        if is_missing:
            raise AttributeError(name)
        _report_placeholder_use(self)

    def __str__(self) -> str:
        texts = _placeholder_part(self).texts
        if texts is None:
            _report_placeholder_use(self)
        as_str, _ = texts
        return as_str

    def __repr__(self) -> str:
        texts = _placeholder_part(self).texts
        if texts is None:
            return "<not recorded>"
        _, as_repr = texts
        return as_repr

    def __format__(self, spec: str) -> str:
        return _report_placeholder_use(self) if spec else str(self)


def _placeholder_part(placeholder: Placeholder) -> RecordedPart:
    part: RecordedPart = object.__getattribute__(placeholder, "_part")
    return part


def _report_placeholder_use(placeholder: Placeholder, *_args: object, **_kwargs: object) -> NoReturn:
    on_use: Callable[[], NoReturn] = object.__getattribute__(placeholder, "_on_use")
    on_use()


for _name in _SPECIAL_METHODS:
    setattr(Placeholder, f"__{_name}__", _report_placeholder_use)
