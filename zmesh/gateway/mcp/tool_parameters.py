"""Derives the JSON schema of a built-in MCP tool from its method's signature, and checks the arguments of its calls.

A parameter's annotation decides its type. Its name decides its description, which is the same in all tools.
"""

from __future__ import annotations

import contextlib
import inspect
import reprlib
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from zmesh.base.signatures import declared_signature
from zmesh.errors import UsageError
from zmesh.gateway.raw_json import decoded, is_null, is_object, is_string, split_object, validated

# Each tool is implemented by such a method, which the functions below get as ``run``.
ToolMethod = Callable[..., Awaitable[object]]

# A tool waits for at most this long, whatever the assistant asks for.
MAX_WAIT_S: Final = 600.0
# An error names at most this many unknown arguments.
MAX_UNKNOWN_ARGUMENTS: Final = 200


class _ParameterType(NamedTuple):
    schema: dict[str, object]
    # msgspec converts an argument to this type.
    python_type: Any
    # Error messages describe the type with these words.
    description: str


_NON_NEGATIVE: Final = msgspec.Meta(ge=0)
# The keys are annotations, exactly as the methods spell them.
_TYPES: Final[dict[str, _ParameterType]] = {
    "str": _ParameterType({"type": "string"}, str, "a string"),
    "str | None": _ParameterType({"type": "string"}, str, "a string"),
    "bool": _ParameterType({"type": "boolean"}, bool, "true or false"),
    "float": _ParameterType({"type": "number", "minimum": 0}, Annotated[float, _NON_NEGATIVE], "a non-negative number"),
    "int": _ParameterType({"type": "integer"}, Annotated[int, _NON_NEGATIVE], "a non-negative integer"),
    "int | None": _ParameterType(
        {"type": "integer", "minimum": 0}, Annotated[int, _NON_NEGATIVE], "a non-negative integer"
    ),
    "Raw | None": _ParameterType({"type": "object", "additionalProperties": True}, Raw, "an object"),
    "str | Raw | None": _ParameterType({"type": "string"}, str, "a string"),
}
_PARAMETER_DESCRIPTIONS: Final = {
    "to": "an agent's id or capability, as 'who' lists them",
    "text": "the message text",
    "name": "the name of a function",
    "arguments": "the function's arguments by name, as 'describe' shows them",
    "timeout_s": f"how long to wait for the answer, in seconds; {MAX_WAIT_S:g} at most",
    "wait_s": f"how long to wait if there is nothing yet, in seconds; {MAX_WAIT_S:g} at most",
    "seen": (
        "the number of the last message that you received, or 0; later messages are returned again, in case they were "
        "lost"
    ),
    "message": "the number of the message, as 'read' returned it",
    "job": "the id of a job; without it, your newest jobs are listed",
    "answer": "the answer to the job's question: a string, or JSON that matches the question's schema",
    "question_id": "the id of the question that you are answering, so that the answer cannot go to a later question",
    "cancel": "true cancels the job",
    "group": "the name of a group (topic), such as team.backend",
    "key": "the key",
    "prefix": "only keys with this prefix",
}


def _parameters(run: ToolMethod) -> dict[str, inspect.Parameter]:
    return {name: each for name, each in declared_signature(run).parameters.items() if name != "self"}


def tool_description(name: str, text: str, run: ToolMethod) -> dict[str, object]:
    """Describe a tool in the format of ``tools/list``."""
    parameters = _parameters(run)
    properties = {}
    for parameter in parameters.values():
        type_schema = _TYPES[parameter.annotation].schema
        described = type_schema | {"description": _PARAMETER_DESCRIPTIONS[parameter.name]}
        if parameter.default not in (parameter.empty, None):
            described["default"] = parameter.default
        properties[parameter.name] = described
    required = [each.name for each in parameters.values() if each.default is each.empty]
    schema = {"type": "object", "properties": properties, "required": required, "additionalProperties": False}
    return {"name": name, "description": text, "inputSchema": schema}


def checked_arguments(name: str, run: ToolMethod, given: Raw) -> dict[str, Any]:
    """Validate and convert a tool's arguments. Raises ``UsageError`` for missing and unknown ones.

    Assistants also write numbers as strings, ids as numbers, objects as JSON in a string, and null for omitted
    arguments. This is accepted.
    """
    parameters = _parameters(run)
    try:
        members = split_object(given, parameters)
    except msgspec.DecodeError as error:
        raise UsageError(f"{name}: {error!s:.200}; it takes {', '.join(parameters) or 'no arguments'}") from None
    # Null stands for an omitted argument. An unknown name is an error even then.
    arguments = {key: value for key, value in members.items() if not is_null(value) or key not in parameters}
    missing = [each.name for each in parameters.values() if each.default is each.empty and each.name not in arguments]
    unknown = [key for key in arguments if key not in parameters]
    if missing or unknown:
        wrong = [f"needs {each!r}" for each in missing] + [
            f"has no {each!r:.80}" for each in unknown[:MAX_UNKNOWN_ARGUMENTS]
        ]
        raise UsageError(f"{name} {' and '.join(wrong)}; it takes {', '.join(parameters) or 'no arguments'}")
    return {key: _converted(name, parameters[key], value) for key, value in arguments.items()}


def _converted(tool: str, parameter: inspect.Parameter, raw: Raw) -> object:
    """Convert one argument to its parameter's type. Raises ``UsageError``."""
    # The arguments of a function and the answer to a job stay encoded, because their receiver decodes them.
    if parameter.name == "arguments":
        return raw if is_object(raw) else _object_in_string(tool, parameter, raw)
    if parameter.name == "answer" and not is_string(raw):
        return raw

    try:
        value = decoded(raw)
    except msgspec.DecodeError as error:
        raise UsageError(f"{_requirement(tool, parameter)}: {error}") from None
    is_id = parameter.name in ("to", "job", "question_id")
    if is_id and isinstance(value, int):
        return str(value)
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        return msgspec.convert(value, _TYPES[parameter.annotation].python_type, strict=False)
    raise UsageError(f"{_requirement(tool, parameter)}, not {reprlib.repr(value)}")


def _object_in_string(tool: str, parameter: inspect.Parameter, raw: Raw) -> Raw:
    """Return the JSON object that an assistant has wrapped in a string. Raises ``UsageError`` for any other value."""
    try:
        value = decoded(raw)
        unwrapped = validated(value) if isinstance(value, str) else raw
    except msgspec.DecodeError as error:
        raise UsageError(f"{_requirement(tool, parameter)}: {error}") from None
    if not is_object(unwrapped):
        raise UsageError(f"{_requirement(tool, parameter)}, not {reprlib.repr(value)}")
    return unwrapped


def _requirement(tool: str, parameter: inspect.Parameter) -> str:
    return f"{parameter.name!r} of {tool} must be {_TYPES[parameter.annotation].description}"
