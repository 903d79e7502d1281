"""The JSON-RPC layer of the Model Context Protocol, with which AI assistants use tools.

``read`` parses what a client has sent, and ``respond`` serves one request with the tools of a ``Toolbox``, which
``assistant.py`` implements. The current version of MCP is supported, and earlier ones that begin with ``initialize``.
The transports are elsewhere: ``endpoint.py`` uses HTTP, and ``zmesh.tools.commands.mcp`` standard input and output.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from math import inf
from typing import Any, Final, Protocol

import msgspec
from msgspec import Raw

from zmesh.base.process.tasks import Tasks, is_cancelled
from zmesh.base.version import __version__
from zmesh.errors import NetworkError
from zmesh.frontend.json_input import outline
from zmesh.gateway.raw_json import (
    EMPTY_OBJECT,
    decoded,
    fields_of,
    is_array,
    is_null,
    is_object,
    items_of,
    members_of,
    validated,
)

# MCP names its versions by dates.
CURRENT: Final = "2026-07-28"
# These earlier versions begin with an ``initialize`` request. The newest comes first.
WITH_INITIALIZE: Final = ("2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05")
SUPPORTED: Final = (CURRENT, *WITH_INITIALIZE)
WITH_BATCHES: Final = ("2025-03-26", "2024-11-05")
MAX_BATCH_MESSAGES: Final = 100

# The next five constants are keys of a message's ``_meta`` object.
VERSION: Final = "io.modelcontextprotocol/protocolVersion"
CAPABILITIES: Final = "io.modelcontextprotocol/clientCapabilities"
TRACE_FIELDS: Final = ("traceparent", "tracestate", "baggage")
SERVER: Final = "io.modelcontextprotocol/serverInfo"
SUBSCRIPTION: Final = "io.modelcontextprotocol/subscriptionId"
# With this extension, a client follows a job as an MCP task.
TASKS: Final = "io.modelcontextprotocol/tasks"
TASK_METHODS: Final = ("tasks/get", "tasks/update", "tasks/cancel")
LISTEN: Final = "subscriptions/listen"
LIST_CHANGED: Final[dict[str, object]] = {"jsonrpc": "2.0", "method": "notifications/tools/list_changed"}
# The tools of a listening client are polled at this interval, because they also change with its rights.
TOOL_POLL_S: Final = 1.0
SERVER_INFO: Final = {"name": "zmesh", "version": __version__}
INSTRUCTIONS: Final = (
    "You are an agent in a mesh of programs, services and assistants on several machines. List the other agents with "
    "'who', and call 'read' regularly: other agents may be waiting for your answer."
)

# JSON-RPC and MCP define these error codes.
NOT_JSON = -32700
INVALID_REQUEST = -32600
UNKNOWN_METHOD = -32601
INVALID_PARAMS = -32602
INTERNAL_ERROR = -32603
MISSING_CAPABILITY = -32021
UNSUPPORTED_VERSION = -32022
_FIELDS: Final = ("id", "method", "params", "result", "error")
_DECODED_PARAMS: Final = ("_meta", "name", "notifications", "protocolVersion", "requestId", "taskId")
# These parameters stay encoded, because they are passed on to functions and jobs.
_RAW_PARAMS: Final = ("arguments", "inputResponses")

Id = str | int | float
# A message is a decoded request or notification from the assistant.
Message = dict[str, Any]
# This callback sends a notification to the assistant.
Notify = Callable[[dict[str, object]], None]
# This callback reports progress, as a growing number and a description.
Progress = Callable[[float, str], None]


class ToolRequest(msgspec.Struct, frozen=True, eq=False):
    """One call of a tool."""

    name: str
    # The arguments are a JSON object that is still encoded.
    arguments: Raw
    # The call came in this JSON-RPC request.
    message: Message
    progress: Progress
    trace_headers: dict[str, str]
    # The call began at this time on the loop's clock. In a batch, the time is minus infinity, so the answer always
    # counts as late (see ``AssistantInbox``): the batch's other requests may delay it.
    began: float
    # The client gets the functions that match these names and patterns as tools.
    functions: Sequence[str] = ()
    # If this is true, the client accepts an MCP task in place of a result.
    takes_tasks: bool = False


class ToolResult(msgspec.Struct, frozen=True):
    """What a tool gives to the assistant."""

    texts: list[str]
    # A tool with an ``outputSchema`` also returns its result as a JSON value.
    structured: object = None
    # If a task is set, the client gets it instead of a result, and polls it.
    task: dict[str, object] | None = None
    is_error: bool = False


class Toolbox(Protocol):
    """The tools of an assistant."""

    tasks: Tasks
    has_builtin_tools: bool

    async def described(self, functions: Sequence[str]) -> Sequence[dict[str, object]]:
        """The tools, with the functions that match, in the format of ``tools/list``. Raises ``NetworkError``."""

    async def run(self, call: ToolRequest) -> ToolResult:
        """Run a tool. Raises ``NetworkError``, ``RpcError``."""

    async def serve_task(self, call: ToolRequest) -> dict[str, object]:
        """Serve one of ``TASK_METHODS``, which is the name of the call. Raises ``NetworkError``, ``RpcError``."""


class RpcError(Exception):
    """The error response to a request that cannot be served."""

    def __init__(self, code: int, message: str, data: object = None, *, request: Id | None = None) -> None:
        super().__init__(message)
        self.error: dict[str, object] = {"code": code, "message": message}
        if data is not None:
            self.error["data"] = data
        self._request = request  # The id of the failed request, if it is known.

    def response(self, request: Id | None = None) -> dict[str, object]:
        """The JSON-RPC response. It has no id if that of the request is unknown: the protocol does not allow null."""
        if request is None:
            request = self._request
        if request is None:
            return {"jsonrpc": "2.0", "error": self.error}
        return {"jsonrpc": "2.0", "id": request, "error": self.error}


class ParsedMessages(msgspec.Struct, frozen=True):
    """One message of a client, or a batch. Responses are left out, because this server sends no requests."""

    is_batch: bool
    requests: list[Message] = []
    # The assistant has cancelled the requests with these ids.
    cancelled: list[Id] = []
    # Each invalid part of a batch has an error response here.
    errors: list[dict[str, object]] = []


def read(data: bytes, version: str = "") -> ParsedMessages:
    """Parse what a client has sent. ``version`` is the one that the transport names, if any. Raises ``RpcError``."""
    try:
        content = validated(data)
    except msgspec.DecodeError as error:
        raise RpcError(NOT_JSON, str(error), request=_id_in(outline(data), "id")) from None
    received = ParsedMessages(is_array(content))
    if not received.is_batch:
        _parse_into(received, content)
        return received
    if version and version not in WITH_BATCHES:
        raise RpcError(
            INVALID_REQUEST, f"protocol version {version!r:.80} does not support batches: send one message at a time"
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
    message = fields_of(raw, _FIELDS)
    request = None
    try:
        envelope: Message = {name: decoded(message[name]) for name in ("id", "method") if name in message}
        request = _id_in(envelope, "id")
        given = message.get("params", EMPTY_OBJECT)
        members = members_of(given, _DECODED_PARAMS + _RAW_PARAMS, forbid_unknown=False) if is_object(given) else {}
        params = {name: value if name in _RAW_PARAMS else decoded(value) for name, value in members.items()}
    except msgspec.DecodeError as error:
        raise RpcError(NOT_JSON, str(error), request=request) from None

    # A request has a method and an id, a notification has only a method, and a response has no method.
    method = envelope.get("method")
    if not isinstance(method, str):
        is_response = "result" in message or "error" in message
        if not is_response:
            raise RpcError(
                INVALID_REQUEST, "a JSON-RPC request must have a method, which must be a string", request=request
            )
    elif request is not None:
        received.requests.append({"id": request, "method": method, "params": params, "is_batched": received.is_batch})
    elif "id" in message:
        raise RpcError(INVALID_REQUEST, "the id of a request must be a string or a number")
    elif method == "notifications/cancelled":
        cancelled_id = _id_in(params, "requestId")
        if cancelled_id is not None:
            received.cancelled.append(cancelled_id)


def _id_in(fields: dict[str, Any], name: str) -> Id | None:
    found = fields.get(name)
    return found if type(found) in (str, int, float) else None


def _object_in(fields: dict[str, Any], name: str) -> dict[str, Any]:
    found = fields.get(name)
    return found if isinstance(found, dict) else {}


def meta_of(message: Message) -> dict[str, Any]:
    """What a request says about itself and its client."""
    return _object_in(message["params"], "_meta")


def check(message: Message, version: str = "") -> bool:
    """Check a request against its version, and return whether that is the current one. Raises ``RpcError``.

    ``version`` is the one that the transport names, if any.
    """
    method = message["method"]
    meta = meta_of(message)
    if version:
        implied = version
    elif CAPABILITIES in meta or method == "server/discover":
        implied = CURRENT
    else:
        implied = WITH_INITIALIZE[0]
    requested = meta.get(VERSION, implied)
    if not isinstance(requested, str):
        raise RpcError(INVALID_PARAMS, f"{VERSION} in _meta must be a string, such as {CURRENT}")
    if requested not in SUPPORTED:
        versions = {"supported": SUPPORTED, "requested": requested}
        raise RpcError(UNSUPPORTED_VERSION, f"this server supports {CURRENT}, not {requested!r:.80}", versions)
    if requested != CURRENT:
        return False

    # The remaining rules apply only to the current version.
    if method in ("initialize", "ping"):
        raise RpcError(UNKNOWN_METHOD, f"the version {CURRENT} has no method {method!r}: call server/discover")
    has_required_meta = VERSION in meta and isinstance(meta.get(CAPABILITIES), dict)
    if version in ("", CURRENT) and not has_required_meta:
        raise RpcError(INVALID_PARAMS, f"a {CURRENT} request must have {VERSION} and {CAPABILITIES} in its _meta")
    listens_to_tasks = method == LISTEN and "taskIds" in _object_in(message["params"], "notifications")
    needs_tasks = listens_to_tasks or method in TASK_METHODS
    if needs_tasks and not _has_tasks(message):
        text = f"{method} needs the extension {TASKS} in the client's capabilities: declare it, or use the tool 'job'"
        raise RpcError(MISSING_CAPABILITY, text, {"requiredCapabilities": {"extensions": {TASKS: {}}}})
    return True


def _has_tasks(message: Message) -> bool:
    return TASKS in _object_in(_object_in(meta_of(message), CAPABILITIES), "extensions")


async def respond(
    toolbox: Toolbox, message: Message, notify: Notify, version: str = "", functions: Sequence[str] = ()
) -> dict[str, object]:
    """Serve a request, and return its response. ``notify`` gets the notifications before it.

    ``functions`` has the names and patterns of the functions that this client has as tools.
    """
    try:
        is_current = check(message, version)
        result = await _result(toolbox, message, notify, functions, is_current=is_current)
    except NetworkError as error:
        return RpcError(INTERNAL_ERROR, str(error)).response(message["id"])
    except RpcError as error:
        return error.response(message["id"])
    except (Exception, asyncio.CancelledError) as error:
        if is_cancelled():
            raise
        toolbox.tasks.failed("a request of an assistant", error)
        text = f"{type(error).__name__}: see the server's log for details"
        return RpcError(INTERNAL_ERROR, text).response(message["id"])
    if is_current:
        result = {"resultType": "complete", **result, "_meta": {**_object_in(result, "_meta"), SERVER: SERVER_INFO}}
    return {"jsonrpc": "2.0", "id": message["id"], "result": result}


async def _result(
    toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str], *, is_current: bool
) -> dict[str, object]:
    """Execute the request's method, and return the ``result`` of its response."""
    method = message["method"]
    caching = {"ttlMs": 0, "cacheScope": "private"}
    if method == "server/discover":
        return {
            "resultType": "complete",
            "supportedVersions": SUPPORTED,
            **_features(toolbox, functions, is_current=is_current),
            **caching,
            "_meta": {SERVER: SERVER_INFO},
        }
    if method == "initialize":
        asked = message["params"].get("protocolVersion")
        version = asked if asked in WITH_INITIALIZE else WITH_INITIALIZE[0]
        features = _features(toolbox, functions, is_current=is_current)
        return {"protocolVersion": version, "serverInfo": SERVER_INFO, **features}
    if method == "ping":
        return {}
    if method == "tools/list":
        listing: dict[str, object] = {"tools": list(await toolbox.described(functions))}
        if is_current:
            listing.update(caching)
        return listing
    if method == "tools/call":
        return await _call(toolbox, message, notify, functions, takes_tasks=is_current and _has_tasks(message))
    if method in TASK_METHODS and is_current:
        call = ToolRequest(
            method, EMPTY_OBJECT, message, progress=lambda *_: None, trace_headers=_trace_headers(message), began=-inf
        )
        return await toolbox.serve_task(call)
    if method == LISTEN and is_current and functions:
        return await _listen(toolbox, message, notify, functions)
    raise RpcError(UNKNOWN_METHOD, f"unknown method {method!r:.80}")


def _features(toolbox: Toolbox, functions: Sequence[str], *, is_current: bool) -> dict[str, object]:
    """Return the capabilities and instructions with which this server introduces itself."""
    capabilities: dict[str, object] = {"tools": {}}
    if functions:
        capabilities["tools"] = {"listChanged": True}
    if is_current:
        capabilities["extensions"] = {TASKS: {}}
    features: dict[str, object] = {"capabilities": capabilities}
    if toolbox.has_builtin_tools:
        features["instructions"] = INSTRUCTIONS
    return features


async def changes(toolbox: Toolbox, functions: Sequence[str]) -> AsyncGenerator[dict[str, object]]:
    """Yield a notification whenever the tools have changed. It ends when the mesh or the token is gone."""
    with contextlib.suppress(NetworkError):
        before = await toolbox.described(functions)
        while True:
            await asyncio.sleep(TOOL_POLL_S)
            tools = await toolbox.described(functions)
            if tools != before:
                before = tools
                yield LIST_CHANGED


async def _listen(toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str]) -> dict[str, object]:
    """Serve ``subscriptions/listen``: in the current version, changes are sent for as long as this request is open."""
    tagged: dict[str, object] = {"_meta": {SUBSCRIPTION: message["id"]}}
    is_wanted = _object_in(message["params"], "notifications").get("toolsListChanged") is True
    granted = {"notifications": {"toolsListChanged": True} if is_wanted else {}}
    notify({"jsonrpc": "2.0", "method": "notifications/subscriptions/acknowledged", "params": tagged | granted})
    async for change in changes(toolbox, functions):
        if is_wanted:
            notify(change | {"params": tagged})
    return tagged


async def _call(
    toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str], *, takes_tasks: bool
) -> dict[str, object]:
    """Run a tool, and return its text. Its error is returned as text too, so that the assistant can react to it."""
    params = message["params"]
    meta = meta_of(message)
    token = _id_in(meta, "progressToken")

    def report(progress: float, text: str) -> None:
        if token is not None:
            fields = {"progressToken": token, "progress": progress, "message": text}
            notify({"jsonrpc": "2.0", "method": "notifications/progress", "params": fields})

    name = params.get("name")
    arguments = params.get("arguments", EMPTY_OBJECT)
    # Accept null or an empty array for no arguments. PHP encodes an empty object as [].
    if is_null(arguments) or (is_array(arguments) and not items_of(arguments, 1)):
        arguments = EMPTY_OBJECT
    if not isinstance(name, str) or not is_object(arguments):
        raise RpcError(INVALID_PARAMS, "a call must have a tool name and an object of arguments")
    began = -inf if message.get("is_batched") else asyncio.get_running_loop().time()
    call = ToolRequest(name, arguments, message, report, _trace_headers(message), began, functions, takes_tasks)
    try:
        result = await toolbox.run(call)
    except NetworkError as error:
        result = ToolResult([str(error)], is_error=True)
    if result.task is not None:
        return {"resultType": "task", **result.task}
    return tool_outcome(result)


def _trace_headers(message: Message) -> dict[str, str]:
    meta = meta_of(message)
    return {field: meta[field] for field in TRACE_FIELDS if isinstance(meta.get(field), str)}


def as_text(fields: object) -> str:
    """A value as JSON for a model to read."""
    return msgspec.json.format(msgspec.json.encode(fields), indent=0).decode()


def tool_outcome(result: ToolResult) -> dict[str, object]:
    """A result in the format of ``tools/call``."""
    fields = {"content": [{"type": "text", "text": text} for text in result.texts], "isError": result.is_error}
    return fields if result.structured is None else fields | {"structuredContent": result.structured}
