"""What both ends of a call know from a function's signature: its arguments, its result, and its description."""

from __future__ import annotations

import collections.abc
import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import asdict

from zmesh.base.public import exported_from
from zmesh.base.signatures import declared_signature
from zmesh.errors import HandlerFailed, InvalidArguments, UsageError
from zmesh.functions.decorator import FunctionOptions, function_options_of
from zmesh.functions.introspection.hints import (
    evaluate_annotation,
    namespace_of,
    resolve_hint,
    serializable_members,
    without_metadata,
)
from zmesh.functions.jobs.options import JobOptions
from zmesh.messaging.definitions import layers_of
from zmesh.serialization import graph, wire
from zmesh.serialization.checks import check_constraints
from zmesh.serialization.constraints import is_field_info
from zmesh.serialization.encoding import (
    ARGUMENTS_MODULE,
    MISSING,
    UNKNOWN,
    UNREADABLE,
    UNWRITABLE,
    Mismatch,
    Payload,
    Reader,
    Writer,
    is_json,
    reader_of,
    reduce_to_declared,
    write,
)
from zmesh.serialization.resolver import resolve, with_field_info

# Other nodes discard a description of more than 1 MiB.
MAX_DESCRIBED_BYTES: Final = 1_000_000
MAX_OUTLINED_TEXT_CHARS: Final = 10_000
_ASYNC_STREAMS: Final = (collections.abc.AsyncIterator, collections.abc.AsyncGenerator, collections.abc.AsyncIterable)
_STREAMS: Final = (*_ASYNC_STREAMS, collections.abc.Iterator, collections.abc.Generator, collections.abc.Iterable)
_EMPTY: Final = inspect.Parameter.empty


@exported_from("zmesh")
class FunctionInfo(msgspec.Struct, kw_only=True, frozen=True):
    """The description of a function that is served in the mesh."""

    name: str
    """The name that callers use."""
    description: str = ""
    """The function's docstring."""
    stream: bool = False
    """Whether the function is a generator."""
    durable: bool = False
    """Whether the function can be spawned as a job."""
    arguments: dict[str, Any] = {}
    """The JSON schema of the arguments: an object with one property per parameter."""
    result: dict[str, Any] = {}
    """The JSON schema of the result, or of each item of a stream."""
    raises: tuple[str, ...] = ()
    """The names of the exceptions that the function declares."""
    nodes: tuple[str, ...] = ()
    """The nodes that serve the function."""
    job_options: dict[str, Any] = {}
    """The function's schedule and limits, under the keywords of ``@zmesh.function``."""


class ContextParameter:
    """The base of ``Context``. A first parameter of this type is filled by zmesh, and callers do not see it."""

    __slots__ = ()


class Signature:
    """Encodes, validates and describes the calls of one function. Any thread may use it.

    The parameters become the fields of a generated ``Struct``, so msgspec decodes and validates all arguments in one
    pass. Each method tries that fast path first, and takes a slower one only for JSON or to explain an error.

    The arguments and the result each have a ``Reader`` and a ``Writer``. Their ``quickly`` is the fast path. Their
    ``read`` and ``write`` are the slow one, and raise a ``Mismatch`` that names the faulty field.

    A call passes through ``pack_arguments`` on the caller, ``read_arguments`` and ``write_reply`` on the server, and
    ``read_result`` on the caller again.

    A caller can mark a call as *declared only*, with the first byte ``wire.DECLARED_ONLY``. Class names in its
    arguments then select no subclasses, and its result has only the fields of the annotated type.
    """

    def __init__(self, function: Callable[..., Any], name: str | None = None) -> None:
        """Inspect a function. Raises ``UsageError``, which names the parameter that cannot be sent."""
        # The layers are the function's decorators and partials, from the outermost to the function itself.
        layers = list(layers_of(function))
        self.name: str = name or next((layer.__name__ for layer in layers if hasattr(layer, "__name__")), "")
        docstrings = (inspect.getdoc(layer) for layer in layers if not isinstance(layer, partial))
        self.text = next(filter(None, docstrings), "")
        try:
            declared = declared_signature(function)
        except (TypeError, ValueError, NameError) as error:
            raise UsageError(f"cannot read the signature of {function!r:.100}: {error}") from None

        self._init_parameters(function, declared, innermost=layers[-1])
        self._namespace = namespace_of(layers[-1])
        self._init_arguments_codec()
        self._init_result(declared, layers)

    def _init_parameters(self, function: Callable[..., Any], declared: inspect.Signature, innermost: object) -> None:
        """Work out the parameters that callers see: without the context, and with ``key`` for an actor's method."""
        parameters = list(declared.parameters.values())
        hints = {
            parameter.name: evaluate_annotation(
                parameter.annotation, innermost, self.name, f"parameter {parameter.name}"
            )
            for parameter in parameters
        }

        self.takes_context = bool(parameters) and _is_context(hints[parameters[0].name])
        self.context_class: type = ContextParameter
        if self.takes_context:
            self.context_class = _context_class(hints[parameters[0].name])
            parameters = parameters[1:]
        if (function_options_of(function) or FunctionOptions()).actor:
            if "key" in hints:
                raise UsageError(f"{self.name}: the argument `key` selects the actor, so rename the parameter `key`")
            parameters.append(inspect.Parameter("key", inspect.Parameter.KEYWORD_ONLY))
            hints["key"] = Annotated[str, "The key that selects the actor. Each key has its own state."]
        for index, parameter in enumerate(parameters):
            parameters[index], hints[parameter.name] = _unwrap_pydantic_field(parameter, hints[parameter.name])

        self.parameters = tuple(parameters)
        self.hints = hints
        self.names = tuple(parameter.name for parameter in parameters)
        self._positional_names = tuple(
            parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        )
        self._defaults = {
            parameter.name: parameter.default for parameter in parameters if parameter.default is not _EMPTY
        }

    def _init_arguments_codec(self) -> None:
        """Generate a ``Struct`` with one field for each parameter, and create its reader and writer."""
        fields = [_struct_field(self.name, parameter, self.hints[parameter.name]) for parameter in self.parameters]
        self._arguments_struct = msgspec.defstruct(
            "Arguments", fields, module=ARGUMENTS_MODULE, kw_only=True, forbid_unknown_fields=True
        )
        arguments = self._resolved_arguments({name: hint for name, hint, _ in fields})
        self._arguments_type = arguments
        # The server reads the arguments into the struct. A caller writes them from a dict, which may omit some.
        self._arguments_reader = Reader(arguments)
        self._arguments_writer = Writer(arguments.as_typed_dict())
        self._write_arguments_quickly = self._arguments_writer.quickly

    def _init_result(self, declared: inspect.Signature, layers: Sequence[Any]) -> None:
        """Decide whether the function is a stream, and create the reader and writer of its result or of its items."""
        self._return_hint = evaluate_annotation(declared.return_annotation, layers[-1], self.name, "the result")
        bare_hint = without_metadata(self._return_hint)
        origin = typing.get_origin(bare_hint) or bare_hint
        yields = any(inspect.isgeneratorfunction(layer) or inspect.isasyncgenfunction(layer) for layer in layers)
        self.is_stream = yields or origin in _STREAMS
        if origin in _STREAMS:
            item_types = typing.get_args(bare_hint)
            sent_hint = item_types[0] if item_types else Any
        else:
            sent_hint = self._return_hint

        result_type = resolve_hint(sent_hint, self._namespace, self.name, "the result")
        self.result = Reader(result_type)
        self._result_writer = Writer(result_type)
        self._checks_result = bool(result_type.traits & {graph.CONSTRAINTS, graph.PYDANTIC_CONSTRAINTS})

    def _resolved_arguments(self, hints: dict[str, Any]) -> graph.Record:
        try:
            return typing.cast("graph.Record", resolve(self._arguments_struct, self._namespace))
        except Mismatch as error:
            # Resolve the parameters one by one, so that the error names the one at fault.
            for name, hint in hints.items():
                resolve_hint(hint, self._namespace, self.name, f"parameter {name}")
            raise UsageError(f"{self.name}: its parameters cannot be serialized: {error}") from None

    # -- the caller's side ---------------------------------------------------------------------------------------------

    @cached_property
    def for_callers(self) -> inspect.Signature:
        """The signature without the context, and with evaluated annotations."""
        parameters = [parameter.replace(annotation=self.hints[parameter.name]) for parameter in self.parameters]
        # With ``n: int = pydantic.Field()``, a required parameter may follow an optional one.
        with suppress(ValueError):
            return inspect.Signature(parameters, return_annotation=self._return_hint)
        by_keyword = [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in parameters]
        return inspect.Signature(by_keyword, return_annotation=self._return_hint)

    def pack_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Encode only what the caller passes, so that the server's defaults apply. Raises ``InvalidArguments``."""
        named: Mapping[str, Any]
        names = self._positional_names
        count = len(args)
        # A single positional argument is the usual case, and this takes a third of the time of ``zip``.
        if count == 1 and names:
            named = {names[0]: args[0], **kwargs}
        else:
            named = dict(zip(names, args), **kwargs) if count else kwargs  # noqa: B905  # strict= doubles the time

        if len(named) != count + len(kwargs):
            raise self._surplus_argument_error(count, kwargs)
        try:
            return self._write_arguments_quickly(named)
        except (Mismatch, *UNWRITABLE):
            pass
        return pack_named(self.name, named, self._arguments_writer.write)

    def _surplus_argument_error(self, positional_count: int, kwargs: Mapping[str, Any]) -> InvalidArguments:
        for name in self._positional_names[:positional_count]:
            if name in kwargs:
                return InvalidArguments.at(self.name, name, "given twice, by position and by keyword")
        taken = ", ".join(self._positional_names) or "nothing"
        return InvalidArguments.at(
            self.name, "", f"got too many positional arguments ({positional_count}): it takes {taken} by position"
        )

    def read_result(self, payload: Payload) -> Any:
        """Decode a result or an item. Raises ``HandlerFailed`` if it does not match the annotation."""
        try:
            return self.result.quickly(payload)
        except UNREADABLE:
            pass
        try:
            return self.result.read(payload)
        except Mismatch as error:
            failure = HandlerFailed(
                "TypeError", f"the result of {self.name} does not match its return annotation: {error}"
            )
        # The usual message would say that the function has raised an exception, which it has not.
        failure.args = (failure.error_text,)
        raise failure

    # -- the server's side ---------------------------------------------------------------------------------------------

    def read_arguments(self, payload: Payload) -> dict[str, Any]:
        """The checked arguments, from MessagePack or JSON. Raises ``InvalidArguments``."""
        declared_only = payload[0] == wire.DECLARED_ONLY if payload else False
        try:
            if not declared_only:
                # This fast path cannot misread JSON, which is never a valid MessagePack map.
                return asdict(self._arguments_reader.quickly(payload))
        except UNREADABLE:
            pass
        try:
            return asdict(
                self._arguments_reader.read(payload or b"{}", as_json=is_json(payload), declared_only=declared_only)
            )
        except Mismatch as error:
            path = error.path
            problem = error.problem
        raise InvalidArguments.at(self.name, path, self._with_advice(path, problem))

    def _with_advice(self, path: str, problem: str) -> str:
        """Return the description of invalid arguments, with advice for the common mistakes."""
        takes = f"it takes {', '.join(self.names) or 'no arguments'}"
        if not path:
            return f"the arguments must be one JSON object or MessagePack map: {problem}; {takes}"
        if problem == UNKNOWN and path == "timeout_s":
            return f"{problem}; {takes}. To set a timeout in Python, use remote({self.name}, timeout_s=...)"
        if problem == UNKNOWN and path in JobOptions._fields:
            example = f"remote({self.name}, {path}=...).spawn(...)"
            return f"{problem}; {takes}. To set this option of a job in Python, use {example}"
        if problem in (MISSING, UNKNOWN) and path.isidentifier():
            return f"{problem}; {takes}"
        return problem

    def write_reply(self, value: object, call: Payload) -> bytes:
        """A result or an item, in the form that the payload of its call asks for. Raises ``TypeError``."""
        # The first byte of the call tells the three forms apart:
        #   below 0x80, or none   JSON, whose reply has only the declared fields
        #   DECLARED_ONLY         a MessagePack map, whose reply has only the declared fields
        #   in between            an ordinary MessagePack map
        is_ordinary = call and 0x80 <= call[0] < wire.DECLARED_ONLY
        if is_ordinary and not self._checks_result:
            try:
                return self._result_writer.quickly(value)
            except (Mismatch, *UNWRITABLE):
                pass
        return self.write_result(value, is_json(call), declared_only=not is_ordinary)

    def write_result(self, value: object, as_json: bool, *, declared_only: bool = False) -> bytes:
        """Encode a result or an item. Raises ``TypeError``."""
        try:
            data = self._result_writer.write(value, as_json, declared_only=declared_only)
            # The server checks the constraints, because a caller without the signature cannot.
            if self._checks_result:
                with suppress(RecursionError):
                    check_constraints(self.result.type, value, is_unvalidated=True)
        except Mismatch as error:
            raise TypeError(f"the result of {self.name}: {error}") from None
        return data

    def has_untyped_json(self, result: object) -> bool:
        """Whether it is certain that the return annotation has no influence on the JSON of this result."""
        return self._result_writer.has_untyped_json(result)

    # -- a job's arguments ---------------------------------------------------------------------------------------------

    def arguments_as_json(self, arguments: Mapping[str, Any]) -> bytes:
        """Checked arguments, with only their declared fields. Raises ``Mismatch``."""
        return write(reduce_to_declared(self._job_arguments_reader.type, arguments), as_json=True)

    def record_arguments(self, arguments: Mapping[str, Any]) -> bytes:
        """Encode checked arguments for a job's history, with the values of default factories. Raises ``Mismatch``."""
        given = {name: value for name, value in arguments.items() if value is not self._defaults.get(name, _EMPTY)}
        return self._job_arguments_reader.record_without_validation(given)

    def restore_arguments(self, data: Payload) -> dict[str, Any]:
        """The arguments from ``record_arguments``, or from the payload of a call. Raises ``InvalidArguments``."""
        # A *snapshot* is the format in which jobs record values.
        if not wire.is_snapshot(data):
            return self.read_arguments(data)
        try:
            given = self._job_arguments_reader.restore(data)
        except Mismatch as error:
            raise InvalidArguments.at(self.name, error.path, error.problem) from None
        for field in self._job_arguments_reader.type.fields:  # type: ignore[attr-defined]  # arguments are a record
            if field.name not in given and field.name not in self._defaults:
                raise InvalidArguments.at(self.name, field.name, MISSING)
        for name in given:
            if name not in self.names:
                raise InvalidArguments.at(self.name, name, UNKNOWN)
        return asdict(self._arguments_struct(**given))

    @cached_property
    def _job_arguments_reader(self) -> Reader:
        """Records and restores a job's arguments, as a dict instead of the ``Struct``."""
        return Reader(self._arguments_type.as_typed_dict())

    # -- describing the function ---------------------------------------------------------------------------------------

    def fields_at(self, path: Sequence[str]) -> list[str]:
        """The fields of the value at a path within the arguments. For the empty path, they are the parameters."""
        fields = _fields_of(self._arguments_type)
        for name in path:
            fields = [inner for field in fields if field.name == name for inner in _fields_of(field.type)]
        return list(dict.fromkeys(field.name for field in fields))

    def describe(self) -> FunctionInfo:
        # The import is deferred, because programs that only call functions do not need it.
        from zmesh.functions import schemas

        arguments = schemas.arguments_schema(self._arguments_reader, self._defaults, self.text)
        result = schemas.schema_of(self.result.type, is_result=True)
        info = FunctionInfo(
            name=self.name, description=self.text, stream=self.is_stream, arguments=arguments, result=result
        )
        if len(msgspec.json.encode(info)) <= MAX_DESCRIBED_BYTES:
            return info
        text = f"{self.text:.{MAX_OUTLINED_TEXT_CHARS}}\n\nIts schemas are too large to be shown in full.".lstrip()
        return msgspec.structs.replace(
            info, description=text, arguments=schemas.outline(arguments), result=schemas.outline(result)
        )


def pack_named(function: str, arguments: Mapping[str, Any], encode: Callable[[Any], bytes] = write) -> bytes:
    """The payload of a call with these arguments. Raises ``InvalidArguments``."""
    try:
        return encode(arguments)
    except Mismatch as whole:
        if not whole.path:
            # Encode the arguments one by one, to find the one at fault.
            for name, value in arguments.items():
                try:
                    encode({name: value})
                except Mismatch as error:
                    raise InvalidArguments.at(function, name, error.problem) from None
        raise InvalidArguments.at(function, whole.path, whole.problem) from None


def _fields_of(resolved: graph.Type) -> list[graph.RecordField]:
    core = resolved.core
    if isinstance(core, graph.Alternatives):
        return [field for member in core.members for field in _fields_of(member)]
    return core.fields if isinstance(core, graph.Record) else []


# -- steps, whose functions need no Signature --------------------------------------------------------------------------


def result_reader(function: Callable[..., Any], name: str) -> Reader:
    """Reads the results of any callable, whatever its parameters. Raises ``UsageError``."""
    inner = list(layers_of(function))[-1]
    try:
        annotation = function if isinstance(function, type) else declared_signature(function).return_annotation
    except TypeError, ValueError:
        # Some built-in functions have no signature.
        annotation = _EMPTY
    hint = evaluate_annotation(annotation, inner, name, "the result")
    awaited = without_metadata(hint)
    if typing.get_origin(awaited) in (collections.abc.Awaitable, collections.abc.Coroutine):
        hint = typing.get_args(awaited)[-1]
    with suppress(Mismatch):
        # This reader is cached, but lacks the names that a recursive alias may need.
        reader = reader_of(hint)
        return reader.keeping_classes if isinstance(hint, typing.TypeVar) else reader
    names = namespace_of(inner)
    return Reader(resolve_hint(serializable_members(hint, names), names, name, "the result"))


def context_parameter(function: Callable[..., Any]) -> tuple[str, type] | tuple[None, None]:
    """The name of the function's first parameter and the class ``Context``, if the parameter is one."""
    with suppress(UsageError, TypeError, ValueError):
        first, *_ = declared_signature(function).parameters.values()
        *_, inner = layers_of(function)
        hint = evaluate_annotation(first.annotation, inner, "", first.name)
        if _is_context(hint):
            return first.name, _context_class(hint)
    return None, None


# -- reading parameters ------------------------------------------------------------------------------------------------


def _is_context(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, ContextParameter)


def _context_class(hint: type) -> type:
    """Return ``Context``, which a higher layer defines. A function gets that class even if it declares a subclass."""
    return next((base for base in hint.__mro__ if ContextParameter in base.__bases__), hint)


def _unwrap_pydantic_field(parameter: inspect.Parameter, hint: Any) -> tuple[inspect.Parameter, Any]:
    """Rewrite ``n: int = pydantic.Field(3, ge=1)`` as ``n: Annotated[int, Ge(1)] = 3``. A default factory is kept."""
    field = parameter.default
    if not is_field_info(field):
        return parameter, hint
    hint = with_field_info(hint, field)
    if field.default_factory is not None:
        return parameter, hint
    return parameter.replace(default=_EMPTY if field.is_required() else field.default), hint


def _struct_field(function: str, parameter: inspect.Parameter, hint: Any) -> tuple[str, Any, Any]:
    """Return (name, type, default) for ``defstruct``. Raises ``UsageError`` if callers cannot pass the parameter."""
    if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
        stars = str(parameter).partition(parameter.name)[0]
        remedy = "take a list or a dict instead" if stars else "remove the / that makes it positional-only"
        raise UsageError(f"{function}: callers cannot pass {stars}{parameter.name} by keyword: {remedy}")
    if _is_context(hint):
        raise UsageError(f"{function}: parameter {parameter.name} is a Context, so it must be the first parameter")
    is_implicitly_optional = parameter.default is None and hint is not Any  # An example is ``limit: int = None``.
    field_type = _optional(hint) if is_implicitly_optional else hint
    return parameter.name, field_type, _struct_default(parameter)


def _optional(hint: Any) -> Any:
    """Allow None, and keep the hint's description at the top level."""
    texts = [note for note in getattr(hint, "__metadata__", ()) if isinstance(note, str)]
    optional = typing.Optional[hint]  # noqa: UP045 (not every annotation supports |)
    return Annotated[optional, *texts] if texts else optional


def _struct_default(parameter: inspect.Parameter) -> Any:
    if parameter.default is _EMPTY:
        return msgspec.NODEFAULT
    if is_field_info(parameter.default):
        return msgspec.field(default_factory=parameter.default.default_factory)
    if isinstance(parameter.default, str | int | float | None):
        return parameter.default
    # Every call gets the same default object, as in a local call.
    return msgspec.field(default_factory=lambda: parameter.default)
