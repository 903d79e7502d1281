"""The requests and errors of A2A 1.0 in JSON-RPC, and how the parts of its messages become a function's values.

In the Agent2Agent protocol (A2A), a message is a list of *parts*, each of which is text, JSON data or a file. A
function takes named arguments, so the parts are matched to its parameters by their JSON schemas. For ``def
search(query: str)``, both ``{"text": "cats"}`` and ``{"data": {"query": "cats"}}`` mean ``search(query="cats")``.

A *bare value* is one without a parameter's name, such as that text. It goes to the *implied parameter*, which is
normally the only required one that has no value yet. A file goes to a parameter that takes bytes or a *file class*: a
class with the fields ``media_type`` and ``raw`` or ``url``, and optionally ``filename``.

Schemas are read with two helpers: ``linked`` resolves each ``$ref``, and ``alternatives`` lists the members of a union.
A client's JSON stays encoded, as ``Raw``.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import enum
import re
from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from msgspec import Raw

from zmesh import FunctionInfo, InvalidArguments
from zmesh.frontend.json_input import decode_json, salvage_fields
from zmesh.frontend.schemas import alternatives, linked
from zmesh.gateway.coercion import accepts_string, coerce_text, json_or_string
from zmesh.gateway.raw_json import (
    EMPTY_OBJECT,
    compact,
    decoded,
    is_array,
    is_null,
    is_object,
    items_of,
    pick_fields,
    raw_of,
    split_object,
    validated,
)
from zmesh.state.protocol.chunks import checked_size

P = TypeVar("P", bound="A2AParams")
Json = dict[str, Any]
# The ids that clients choose have a limited length, because a context's id is stored with its job.
Name = Annotated[str, msgspec.Meta(max_length=256)]

# One message may have this many parts.
MAX_PARTS: Final = 1000
# An error message shows this much of a schema.
MAX_SCHEMA_CHARS: Final = 4000
# Protocol Buffers have only doubles, so clients write 3.0 for 3. This pattern finds the ".0". It also matches whole
# strings, as group 1, so that a substitution can leave them unchanged.
_WHOLE_FRACTIONS: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+")|\.0++(?![0-9eE])')
# This maps each field of a file class to its name in a part.
_PART_FIELD_NAMES: Final = {"raw": "raw", "url": "url", "filename": "filename", "media_type": "mediaType"}


class A2AErrorCode(enum.IntEnum):
    """The errors of A2A. Clients know them by both name and number."""

    TASK_NOT_FOUND = -32001
    TASK_NOT_CANCELABLE = -32002
    PUSH_NOTIFICATION_NOT_SUPPORTED = -32003
    UNSUPPORTED_OPERATION = -32004
    CONTENT_TYPE_NOT_SUPPORTED = -32005
    VERSION_NOT_SUPPORTED = -32009
    INVALID_REQUEST = -32600
    METHOD_NOT_FOUND = -32601
    INVALID_PARAMS = -32602
    INTERNAL_ERROR = -32603
    JSON_PARSE = -32700


class A2AError(Exception):
    """The error response to a request. ``details`` become its metadata."""

    def __init__(self, reason: A2AErrorCode, text: str, **details: str) -> None:
        super().__init__(text)
        info = {"@type": "type.googleapis.com/google.rpc.ErrorInfo", "domain": "a2a-protocol.org"}
        self.error = {"code": reason, "message": text, "data": [info | {"reason": reason.name, "metadata": details}]}


# -- requests ----------------------------------------------------------------------------------------------------------


class A2AParams(msgspec.Struct, frozen=True, rename="camel"):
    """Base of the structures in a request. Unknown fields are ignored, as the protocol demands."""


class Part(A2AParams, frozen=True):
    """One piece of a message: text, JSON data, or a file, which is given as base64 or by its URL."""

    text: str | None = None
    # The data stays encoded, as ``Raw``.
    data: Any = msgspec.UNSET
    raw: str | None = None
    url: str | None = None
    filename: str = ""
    media_type: str = ""

    def __post_init__(self) -> None:
        contents = [each for each in (self.text, self.raw, self.url) if each is not None]
        if self.data is not msgspec.UNSET:
            contents.append(self.data)
        if len(contents) != 1:
            raise ValueError("a part must have exactly one of text, data, raw and url")


class ClientMessage(A2AParams, frozen=True):
    """A client's message. With a ``task_id``, it answers the question of that task."""

    message_id: Annotated[str, msgspec.Meta(min_length=1)]
    # Protocol Buffers allow an enum's number in place of its name.
    role: Literal["ROLE_USER", "ROLE_AGENT", 1, 2]
    parts: Annotated[list[Part], msgspec.Meta(min_length=1, max_length=MAX_PARTS)]
    context_id: Name = ""
    task_id: Name = ""


class SendConfiguration(A2AParams, frozen=True):
    """The ``configuration`` of a message."""

    return_immediately: bool = False
    task_push_notification_config: Json | None = None


class SendMessageParams(A2AParams, frozen=True):
    message: ClientMessage
    configuration: SendConfiguration = SendConfiguration()


# These fields hold structures of their own, into which ``_known_fields`` descends.
_NESTED: Final[dict[str, type[A2AParams]]] = {"message": ClientMessage, "configuration": SendConfiguration}


class RpcRequest:
    """One request of JSON-RPC. It has its ``id`` even if it is invalid, so that the error reaches its sender."""

    def __init__(self, body: bytes) -> None:
        self._parse_error = ""
        self._params = EMPTY_OBJECT
        try:
            fields = pick_fields(validated(body), ("jsonrpc", "id", "method", "params"))
            self._params = fields.pop("params", EMPTY_OBJECT)
            self._fields: Json = {name: decoded(value) for name, value in fields.items()}
        except msgspec.DecodeError as error:
            # Salvage the top-level fields, which may include the id.
            self._fields = salvage_fields(body)
            self._parse_error = str(error)
        found = self._fields.get("id")
        if type(found) is float and found.is_integer():
            found = int(found)
        self._id = found if type(found) in (str, int, float) else None

    def method(self) -> str:
        """Return the method's name. Raises ``A2AError`` if this is no valid request."""
        if self._parse_error:
            raise A2AError(A2AErrorCode.JSON_PARSE, self._parse_error)
        method = self._fields.get("method")
        if self._fields.get("jsonrpc") != "2.0" or not isinstance(method, str) or self._id is None:
            raise A2AError(
                A2AErrorCode.INVALID_REQUEST, 'a request must be one object with "jsonrpc": "2.0", an id and a method'
            )
        return method

    def params(self, kind: type[P]) -> P:
        """Decode the parameters as this class. Raises ``A2AError``."""
        try:
            return msgspec.convert(_known_fields(self._params, kind) or {}, kind, strict=False)
        except msgspec.DecodeError as error:
            raise A2AError(A2AErrorCode.INVALID_PARAMS, f"invalid params: {error}") from None

    def response(self, **outcome: object) -> Json:
        """The response with this ``result`` or ``error``."""
        return {"jsonrpc": "2.0", "id": self._id, **outcome}


def _known_fields(raw: Raw, kind: type[A2AParams]) -> object:
    """Decode the fields that a structure has, except for the data of a part.

    The JSON of Protocol Buffers also allows ``task_id`` for ``taskId``, and null for a field that is left out.
    """
    if not is_object(raw):
        return decoded(raw)
    camel_case = kind.__struct_encode_fields__
    names = dict(zip(kind.__struct_fields__, camel_case, strict=True))
    names |= {name: name for name in camel_case}
    found: Json = {}
    for spelling, value in pick_fields(raw, names).items():
        name = names[spelling]
        if name == "data":
            found[name] = value
        elif name == "parts" and is_array(value):
            # One part beyond the limit is enough to make the validation fail.
            found[name] = [_known_fields(part, Part) for part in items_of(value, MAX_PARTS + 1)]
        elif not is_null(value):
            found[name] = _known_fields(value, _NESTED[name]) if name in _NESTED else decoded(value)
    return found


# -- from parts to values ----------------------------------------------------------------------------------------------


def text_parameter(info: FunctionInfo) -> str | None:
    """The parameter that gets the text of a message without other parts; None if that text must be JSON."""
    matcher = _ArgumentMatcher(info)
    name = matcher.implied_parameter()
    return name if name is not None and not _takes_object(matcher.parameters[name]) else None


def file_parameters(info: FunctionInfo) -> list[str]:
    """The parameters that take files."""
    return [name for name, schema in linked(info.arguments).get("properties", {}).items() if _takes_file(schema)]


def arguments_in(parts: Sequence[Part], info: FunctionInfo) -> bytes:
    """The arguments that a message means, in JSON. The function checks them. Raises ``A2AError``, ``UsageError``."""
    for_files = file_parameters(info)
    matcher = _ArgumentMatcher(info)

    # Data parts come first.
    data = [part.data for part in parts if part.data is not msgspec.UNSET]
    for value in data:
        matcher.assigned |= matcher.match_json(value)
        # The function will refuse these arguments anyway, and further parts could add millions more.
        if len(matcher.assigned) > len(matcher.parameters):
            break

    # Files fill the file parameters that are still free.
    for part in _files(parts):
        name = next((name for name in for_files if name not in matcher.assigned), None)
        if name is None:
            more = "no more files" if for_files else "no files"
            raise A2AError(A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED, f"{info.name} takes {more}: send text or data")
        matcher.assigned[name] = _file_value(part, matcher.parameters[name])

    # The text supplies what is still missing. If the data parts have all required arguments, it is only a remark.
    text = _text(parts)
    is_complete = bool(data) and not matcher.missing_parameters()
    if text is not None and matcher.parameters and not is_complete:
        matcher.assigned = matcher.match_text(text) | matcher.assigned

    json = compact(raw_of(matcher.assigned))
    # A job stores its arguments, which limits their size.
    if info.durable:
        checked_size(json, f"the arguments of {info.name}", is_json=True)
    return _with_integers(json)


class _ArgumentMatcher:
    """Finds the parameters that a part is meant for, given the arguments that earlier parts have ``assigned``."""

    def __init__(self, info: FunctionInfo) -> None:
        schema = linked(info.arguments)
        self._function = info.name
        self._required: Sequence[str] = schema.get("required", ())
        self.parameters: Json = schema.get("properties", {})  # Each name maps to its schema.
        self.assigned: Json = {}

    def missing_parameters(self) -> list[str]:
        return [name for name in self._required if name not in self.assigned and name in self.parameters]

    def implied_parameter(self) -> str | None:
        """Return the parameter that gets a bare value, or None.

        It is the only required parameter that is missing. If none is missing, it is the first one without a value,
        provided that it takes any string.
        """
        if missing := self.missing_parameters():
            return missing[0] if len(missing) == 1 else None
        for name, schema in self.parameters.items():
            if name not in self.assigned:
                return name if accepts_string(schema) else None
        return None

    def match_json(self, value: Raw) -> Json:
        """Convert a JSON value, which is an object of arguments or a bare value, to named arguments.

        An object is ambiguous if the implied parameter takes an object too. It then counts as a bare value, unless it
        has the parameter's name as a key. For ``def ship(order: Order)``, ``{"id": 7}`` and
        ``{"order": {"id": 7}}`` mean the same.
        """
        name = self.implied_parameter()
        try:
            if is_object(value):
                is_bare_value = (
                    name is not None and _takes_object(self.parameters[name]) and not pick_fields(value, [name])
                )
                if not is_bare_value:
                    return split_object(value, self.parameters)
        except msgspec.DecodeError as error:
            raise InvalidArguments(f"{self._function}: {error!s:.200}") from None
        if name is None:
            raise InvalidArguments(f"{self._function} takes its arguments by name, in one JSON object")
        return {name: value}

    def match_text(self, text: str) -> Json:
        """The arguments that the text of a message adds."""
        name = self.implied_parameter()
        if name is not None:
            schema = self.parameters[name]
            if accepts_string(schema):
                return {name: text}
            return self.match_json(coerce_text(text, schema))

        # Without an implied parameter, only a JSON object of arguments is of use. Other text is an error if arguments
        # are missing, and is otherwise ignored.
        value = json_or_string(text)
        if is_object(value) or self.missing_parameters():
            return self.match_json(value)
        return {}


def answer_in(parts: Sequence[Part], schema: Json | None) -> bytes:
    """The answer to a question that a message means, in JSON. Raises ``A2AError``, ``UsageError``."""
    value = _answer_value(parts, linked(schema or {}))
    json = compact(raw_of(value))
    checked_size(json, "the answer", is_json=True)
    return _with_integers(json)


def _answer_value(parts: Sequence[Part], schema: Json) -> object:
    """Return the message's first file, or else its first data part, or else its text."""
    files = _files(parts)
    if files:
        if not _takes_file(schema):
            raise A2AError(
                A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED,
                "the task's request for input does not accept a file: send text or data",
            )
        return _file_value(files[0], schema)
    for part in parts:
        if part.data is not msgspec.UNSET:
            return part.data
    return coerce_text(_text(parts) or "", schema)


def with_schema(error: InvalidArguments, schema: object) -> InvalidArguments:
    """Add the schema to an error, so that a model can correct its message."""
    wanted = f"{msgspec.json.encode(schema).decode():.{MAX_SCHEMA_CHARS}}"
    return InvalidArguments(f"{error}\nSend a data part that matches {wanted}")


def _text(parts: Sequence[Part]) -> str | None:
    texts = [part.text for part in parts if part.text is not None]
    return "\n".join(texts) if texts else None


def _files(parts: Sequence[Part]) -> list[Part]:
    return [part for part in parts if part.raw is not None or part.url is not None]


def _takes_object(schema: object) -> bool:
    return any(choice.get("type") == "object" for choice in alternatives(schema))


def _fields_of_file_class(choice: Json) -> set[str]:
    """The fields of a class that stands for a file; none for other schemas."""
    properties = choice.get("properties")
    if not isinstance(properties, dict):
        return set()
    fields = set(properties)
    has_required_fields = "media_type" in fields and ("raw" in fields or "url" in fields)
    if has_required_fields and fields <= set(_PART_FIELD_NAMES):
        return fields
    return set()


def _takes_file(schema: object) -> bool:
    return any(
        choice.get("contentEncoding") == "base64" or _fields_of_file_class(choice) for choice in alternatives(schema)
    )


def _file_value(part: Part, schema: object) -> object:
    """Convert a file part to what the schema takes: a class that stands for a file, or bytes in base64."""
    content = {"url": part.url} if part.raw is None else {"raw": _standard_base64(part.raw)}
    for choice in alternatives(schema):
        if content.keys() <= _fields_of_file_class(choice):
            return content | {"filename": part.filename, "media_type": part.media_type}
        if "raw" in content and choice.get("contentEncoding") == "base64":
            return content["raw"]
    advice = (
        "the gateway does not fetch URLs: send the file's content in the part's `raw` field"
        if part.raw is None
        else "send the file in the part's `url` field"
    )
    raise A2AError(A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED, advice)


def _standard_base64(raw: str) -> str:
    """Normalize base64: clients may use the URL-safe alphabet, and leave out the padding."""
    standard = raw.replace("-", "+").replace("_", "/") + "=" * (-len(raw) % 4)
    try:
        base64.b64decode(standard, validate=True)
    except binascii.Error, ValueError:
        raise A2AError(A2AErrorCode.INVALID_PARAMS, "the `raw` field of a part must be base64") from None
    return standard


def _with_integers(json: bytes) -> bytes:
    """Rewrite whole numbers such as 3.0 as integers."""
    return _WHOLE_FRACTIONS.sub(rb"\1", json) if b".0" in json else json


# -- from values to parts ----------------------------------------------------------------------------------------------

_FileResult = dict[Literal["raw", "url", "filename", "media_type"], str | None]


def returns_bytes(info: FunctionInfo) -> bool:
    """Whether a string in the JSON of a function's result stands for bytes."""
    schema = linked(info.result)
    may_be_bytes = any(choice.get("contentEncoding") == "base64" for choice in alternatives(schema))
    return may_be_bytes and not accepts_string(schema)


def may_return_file(info: FunctionInfo) -> bool:
    """Whether a result can be bytes, or an object that stands for a file."""
    return _takes_file(linked(info.result))


def part_of(value: bytes, *, is_bytes: bool = False) -> Json:
    """A function's result, which is valid JSON, as a part."""
    # Send null as text, because some clients treat ``"data": null`` as a part without content.
    if value == b"null":
        return {"text": "null", "mediaType": "application/json"}
    if value.startswith(b'"'):
        text = decode_json(msgspec.json.Decoder(str).decode, value)
        return {"raw": text, "mediaType": "application/octet-stream"} if is_bytes else {"text": text}
    with contextlib.suppress(msgspec.DecodeError):
        fields = msgspec.json.decode(value, type=_FileResult)
        has_content = fields.get("raw") is not None
        has_url = fields.get("url") is not None
        # An object stands for a file if it has a media type, and either content or a URL.
        if fields.get("media_type") and has_content != has_url:
            return {_PART_FIELD_NAMES[name]: field for name, field in fields.items() if field is not None}
    return {"data": msgspec.Raw(value), "mediaType": "application/json"}


def agent_message(message_id: str, context_id: str, parts: list[Json], **more: object) -> Json:
    """A message of the function to its client."""
    return {"messageId": message_id, "contextId": context_id, "role": "ROLE_AGENT", "parts": parts, **more}
