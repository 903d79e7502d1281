"""The JSON-RPC layer of the Model Context Protocol, with which AI assistants use tools.

This module parses and validates what a client has sent, and ``methods.py`` serves the requests.
The transports are elsewhere: ``endpoint.py`` uses HTTP, and ``zmesh.tools.commands.mcp`` standard input and output.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import Raw

from zmesh.frontend.json_input import salvage_fields
from zmesh.gateway.raw_json import (
    EMPTY_OBJECT,
    decoded,
    is_array,
    is_object,
    items_of,
    pick_fields,
    split_object,
    validated,
)

# MCP names its versions by dates.
CURRENT_VERSION: Final = "2026-07-28"
# These earlier versions begin with an ``initialize`` request. The newest comes first.
LEGACY_VERSIONS: Final = ("2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05")
SUPPORTED_VERSIONS: Final = (CURRENT_VERSION, *LEGACY_VERSIONS)
VERSIONS_WITH_BATCHES: Final = ("2025-03-26", "2024-11-05")
MAX_BATCH_MESSAGES: Final = 100

# These are keys of a message's ``_meta`` object.
VERSION_KEY: Final = "io.modelcontextprotocol/protocolVersion"
CAPABILITIES_KEY: Final = "io.modelcontextprotocol/clientCapabilities"
TRACE_FIELDS: Final = ("traceparent", "tracestate", "baggage")
SERVER_INFO_KEY: Final = "io.modelcontextprotocol/serverInfo"
SUBSCRIPTION_KEY: Final = "io.modelcontextprotocol/subscriptionId"
# With this extension, a client follows a job as an MCP task.
TASKS_EXTENSION: Final = "io.modelcontextprotocol/tasks"
TASK_METHODS: Final = ("tasks/get", "tasks/update", "tasks/cancel")
LISTEN: Final = "subscriptions/listen"

# JSON-RPC and MCP define these error codes.
NOT_JSON = -32700
INVALID_REQUEST = -32600
UNKNOWN_METHOD = -32601
INVALID_PARAMS = -32602
INTERNAL_ERROR = -32603
MISSING_CAPABILITY = -32021
UNSUPPORTED_VERSION = -32022
_MESSAGE_FIELDS: Final = ("id", "method", "params", "result", "error")
_DECODED_PARAMS: Final = ("_meta", "name", "notifications", "protocolVersion", "requestId", "taskId")
# These parameters stay encoded, because they are passed on to functions and jobs.
_RAW_PARAMS: Final = ("arguments", "inputResponses")

Id = str | int | float
# A message is a decoded request or notification from the assistant.
Message = dict[str, Any]
# This callback sends a notification to the assistant.
Notify = Callable[[dict[str, object]], None]


class RpcError(Exception):
    """The error response to a request that cannot be served."""

    def __init__(self, code: int, message: str, data: object = None, *, request_id: Id | None = None) -> None:
        super().__init__(message)
        self.error: dict[str, object] = {"code": code, "message": message}
        if data is not None:
            self.error["data"] = data
        self._request_id = request_id  # The id of the failed request, if it is known.

    def response(self, request_id: Id | None = None) -> dict[str, object]:
        """The JSON-RPC response. It has no id if that of the request is unknown: the protocol does not allow null."""
        if request_id is None:
            request_id = self._request_id
        if request_id is None:
            return {"jsonrpc": "2.0", "error": self.error}
        return {"jsonrpc": "2.0", "id": request_id, "error": self.error}


class ParsedMessages(msgspec.Struct, frozen=True):
    """One message of a client, or a batch. Responses are left out, because this server sends no requests."""

    is_batch: bool
    requests: list[Message] = []
    # The assistant has cancelled the requests with these ids.
    cancelled: list[Id] = []
    # Each invalid part of a batch has an error response here.
    errors: list[dict[str, object]] = []


def parse_messages(data: bytes, header_version: str = "") -> ParsedMessages:
    """Parse what a client has sent. ``header_version`` is the MCP version of an HTTP request. Raises ``RpcError``."""
    try:
        content = validated(data)
    except msgspec.DecodeError as error:
        raise RpcError(NOT_JSON, str(error), request_id=id_field(salvage_fields(data), "id")) from None
    received = ParsedMessages(is_array(content))
    if not received.is_batch:
        _parse_into(received, content)
        return received
    if header_version and header_version not in VERSIONS_WITH_BATCHES:
        raise RpcError(
            INVALID_REQUEST,
            f"protocol version {header_version!r:.80} does not support batches: send one message at a time",
        )
    parts = items_of(content, MAX_BATCH_MESSAGES + 1)
    if not 0 < len(parts) <= MAX_BATCH_MESSAGES:
        raise RpcError(INVALID_REQUEST, f"a batch must have 1 to {MAX_BATCH_MESSAGES} messages")
    for part in parts:
        try:
            _parse_into(received, part)
        except RpcError as error:
            received.errors.append(error.response())
    return received


def _parse_into(received: ParsedMessages, raw: Raw) -> None:
    """Add one message to ``received`` if it is a request or a cancellation. Raises ``RpcError``."""
    if not is_object(raw):
        raise RpcError(INVALID_REQUEST, "a JSON-RPC message must be one JSON object")
    message = pick_fields(raw, _MESSAGE_FIELDS)
    request_id = None
    try:
        envelope: Message = {name: decoded(message[name]) for name in ("id", "method") if name in message}
        request_id = id_field(envelope, "id")
        raw_params = message.get("params", EMPTY_OBJECT)
        param_fields = (
            split_object(raw_params, _DECODED_PARAMS + _RAW_PARAMS, forbid_unknown=False)
            if is_object(raw_params)
            else {}
        )
        params = {name: value if name in _RAW_PARAMS else decoded(value) for name, value in param_fields.items()}
    except msgspec.DecodeError as error:
        raise RpcError(NOT_JSON, str(error), request_id=request_id) from None

    # A request has a method and an id, a notification has only a method, and a response has no method.
    method = envelope.get("method")
    if not isinstance(method, str):
        is_response = "result" in message or "error" in message
        if not is_response:
            raise RpcError(
                INVALID_REQUEST, "a JSON-RPC request must have a method, which must be a string", request_id=request_id
            )
    elif request_id is not None:
        received.requests.append(
            {"id": request_id, "method": method, "params": params, "is_batched": received.is_batch}
        )
    elif "id" in message:
        raise RpcError(INVALID_REQUEST, "the id of a request must be a string or a number")
    elif method == "notifications/cancelled":
        cancelled_id = id_field(params, "requestId")
        if cancelled_id is not None:
            received.cancelled.append(cancelled_id)


def id_field(fields: dict[str, Any], name: str) -> Id | None:
    found = fields.get(name)
    return found if type(found) in (str, int, float) else None


def object_field(fields: dict[str, Any], name: str) -> dict[str, Any]:
    found = fields.get(name)
    return found if isinstance(found, dict) else {}


def meta_of(message: Message) -> dict[str, Any]:
    """What a request says about itself and its client."""
    return object_field(message["params"], "_meta")


def validate_request(message: Message, header_version: str = "") -> str:
    """Check a request against the rules of its MCP version, and return that version. Raises ``RpcError``.

    ``header_version`` comes from the HTTP header, and is empty on standard input.
    """
    method = message["method"]
    meta = meta_of(message)
    if VERSION_KEY in meta:
        version = meta[VERSION_KEY]
    elif header_version:
        version = header_version
    elif CAPABILITIES_KEY in meta or method == "server/discover":
        # Only the current version has these.
        version = CURRENT_VERSION
    else:
        version = LEGACY_VERSIONS[0]

    if not isinstance(version, str):
        raise RpcError(INVALID_PARAMS, f"{VERSION_KEY} in _meta must be a string, such as {CURRENT_VERSION}")
    if version not in SUPPORTED_VERSIONS:
        details = {"supported": SUPPORTED_VERSIONS, "requested": version}
        raise RpcError(UNSUPPORTED_VERSION, f"this server supports {CURRENT_VERSION}, not {version!r:.80}", details)
    if version != CURRENT_VERSION:
        return version

    # The remaining rules apply only to the current version.
    if method in ("initialize", "ping"):
        raise RpcError(UNKNOWN_METHOD, f"the version {CURRENT_VERSION} has no method {method!r}: call server/discover")
    has_required_meta = VERSION_KEY in meta and isinstance(meta.get(CAPABILITIES_KEY), dict)
    header_names_other_version = header_version and header_version != CURRENT_VERSION
    if not header_names_other_version and not has_required_meta:
        raise RpcError(
            INVALID_PARAMS, f"a {CURRENT_VERSION} request must have {VERSION_KEY} and {CAPABILITIES_KEY} in its _meta"
        )
    listens_to_tasks = method == LISTEN and "taskIds" in object_field(message["params"], "notifications")
    needs_tasks = listens_to_tasks or method in TASK_METHODS
    if needs_tasks and not supports_mcp_tasks(message):
        text = (
            f"{method} needs the extension {TASKS_EXTENSION} in the client's capabilities: "
            "declare it, or use the tool 'job'"
        )
        raise RpcError(MISSING_CAPABILITY, text, {"requiredCapabilities": {"extensions": {TASKS_EXTENSION: {}}}})
    return version


def supports_mcp_tasks(message: Message) -> bool:
    return TASKS_EXTENSION in object_field(object_field(meta_of(message), CAPABILITIES_KEY), "extensions")
