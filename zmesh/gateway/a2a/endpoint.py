"""The routes of A2A 1.0: each function of the mesh is an A2A agent at ``/a2a/NAME/``.

A2A (Agent2Agent) is a protocol by which AI agents call each other with JSON-RPC over HTTP. ``card`` serves the *agent
card*, the JSON document that describes an agent to its clients. ``receive`` serves the JSON-RPC methods.

The gateway stores nothing. A durable function answers with an A2A *task*, which is backed by a job (``tasks.py``). Any
other function answers with a message.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import uuid
from collections.abc import AsyncGenerator
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmesh import FunctionInfo, InvalidArguments, NetworkError, Refused, UsageError
from zmesh.frontend.authorization import TOKEN_ADVICE
from zmesh.frontend.errors import Overloaded
from zmesh.frontend.schemas import linked
from zmesh.gateway.a2a.messages import (
    A2AError,
    A2AErrorCode,
    ClientMessage,
    Json,
    RpcRequest,
    SendMessageParams,
    agent_message,
    arguments_in,
    file_parameters,
    may_return_file,
    part_of,
    returns_bytes,
    text_parameter,
    with_schema,
)
from zmesh.gateway.a2a.tasks import FunctionTasks, TaskFilter, TaskParams
from zmesh.gateway.coercion import accepts_string
from zmesh.gateway.http.context import authenticate, caller_of, gateway_of
from zmesh.gateway.http.rest import json_response, payload_response, read_body
from zmesh.gateway.http.sse import Events, event, event_stream, while_connected
from zmesh.gateway.mcp.function_tools import MAX_COLLECTED_BYTES
from zmesh.gateway.services.functions import (
    ASK,
    Problem,
    call_function,
    capability_destination,
    function_named,
    problem_of,
    suggesting_names,
)

PROTOCOL: Final = "1.0"
# A2A has no field for a timeout, so this one applies to all functions that are not durable.
CALL_TIMEOUT_S: Final = 600.0
# A client may cache a card for this long.
CARD_MAX_AGE_S: Final = 10
TEXT = "text/plain"
DATA = "application/json"
FILE = "application/octet-stream"
CONTENT_TYPES: Final = (
    "",
    DATA,
    "application/a2a+json",
    "application/x-www-form-urlencoded",  # ``curl -d`` sends this type by default.
)
SENDS: Final = ("SendMessage", "SendStreamingMessage")
METHODS: Final = (*SENDS, "GetTask", "CancelTask", "SubscribeToTask", "ListTasks", "GetExtendedAgentCard")
NO_PUSH: Final = "this gateway does not support webhooks: use SubscribeToTask or GetTask"

_HOST: Final = re.compile(r"([\w.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:\d{1,5})?", re.ASCII)
# This maps ``Problem.error`` to a code. All other errors are reported as internal ones.
_ERROR_CODES: Final = {
    "UnknownJob": A2AErrorCode.TASK_NOT_FOUND,
    "WrongJobState": A2AErrorCode.UNSUPPORTED_OPERATION,
    "InvalidArguments": A2AErrorCode.INVALID_PARAMS,
    "MessageTooLarge": A2AErrorCode.INVALID_PARAMS,
    "UsageError": A2AErrorCode.INVALID_PARAMS,
}

# -- cards -------------------------------------------------------------------------------------------------------------


async def card(request: Request) -> Response:
    """Serve an agent card, from which clients learn how to send their token.

    Without a token the card is the same for all names, so that it does not reveal which functions exist.
    """
    name = request.path_params["name"]
    gateway = gateway_of(request)
    info = None
    if request.headers.get("authorization"):
        caller = authenticate(request)
        # Apply the token's rate limit, which raises ``Overloaded``.
        gateway.load.count(caller.name)
        info = await function_named(caller, name)
    body = msgspec.json.encode(_card(request, name, info))
    tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    headers = {"ETag": tag, "Cache-Control": f"private, max-age={CARD_MAX_AGE_S}", "Vary": "Authorization"}
    if tag in request.headers.get("if-none-match", ""):
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
    return Response(body, headers=headers, media_type=DATA)


async def card_without_name(_: Request) -> Response:
    """Explain a missing slash in an agent's URL.

    A client resolves the card's path against the agent's URL, which drops the name unless a slash follows it.
    """
    text = "this path names no function: end the agent's URL with a slash, as in /a2a/FUNCTION/"
    return json_response(Problem("NotFound", text), HTTPStatus.NOT_FOUND)


def _card(request: Request, name: str, info: FunctionInfo | None) -> Json:
    """Build an agent card. ``info`` is None for a client without a token, which gets a generic card."""
    text = "Send a token with the request for this card, or request the extended card, to see what this agent does."
    usage = text
    inputs = [TEXT, DATA]
    outputs = [TEXT, DATA]
    version = "unknown"
    if info is not None:
        text = info.description or f"The function {name}."
        usage = f"{text}\n\n{_usage(info)}"
        if file_parameters(info):
            inputs.append(FILE)
        if may_return_file(info):
            outputs.append(FILE)
        # The version changes with the function's description, but not with the nodes that serve it.
        without_nodes = msgspec.structs.replace(info, nodes=())
        version = hashlib.sha256(msgspec.json.encode(without_nodes)).hexdigest()[:12]
    url = f"{_public_url(request)}/a2a/{quote(name, safe='')}/"
    return {
        "name": name,
        "description": text,
        "version": version,
        "supportedInterfaces": [{"url": url, "protocolBinding": "JSONRPC", "protocolVersion": PROTOCOL}],
        "capabilities": {"streaming": True, "pushNotifications": False, "extendedAgentCard": True},
        "securitySchemes": {"token": {"httpAuthSecurityScheme": {"scheme": "Bearer", "description": TOKEN_ADVICE}}},
        "securityRequirements": [{"schemes": {"token": {"list": []}}}],
        "defaultInputModes": inputs,
        "defaultOutputModes": outputs,
        "skills": [{"id": name, "name": name, "description": usage, "tags": ["function"]}],
    }


def _usage(info: FunctionInfo) -> str:
    """Describe the arguments in the text that models read, because a card has no field for a schema."""
    if not info.arguments.get("properties"):
        return "It takes no arguments: any message starts it."
    schema = msgspec.json.encode(info.arguments).decode()
    name = text_parameter(info)
    if name is None:
        return f"Send its arguments as one JSON object, in a data part or as the whole text. Its schema: {schema}"
    # ``linked`` resolves the schema's ``$ref`` entries.
    what = "Plain text" if accepts_string(linked(info.arguments)["properties"][name]) else "A bare value as text"
    return f"{what} is its argument {name!r}. Or send a data part with this schema: {schema}"


def _public_url(request: Request) -> str:
    """The gateway's address as the client knows it. Behind a proxy, it comes from the proxy's headers.

    A client can forge these headers, but that changes only its own card, because shared caches may not store cards.
    """
    headers = request.headers
    scope = request.scope

    def forwarded(what: str) -> str:
        """Read a field of ``Forwarded``, or else its ``X-Forwarded-*`` header.

        Each proxy adds to the end, so the first value is from the one that the client has called.
        """
        first_proxy, _, _ = headers.get("forwarded", "").partition(",")
        pairs = (pair.strip().partition("=") for pair in first_proxy.split(";"))
        standard = next((value.strip('"') for key, _, value in pairs if key.lower() == what), "")
        return standard or headers.get(f"x-forwarded-{what}", "").partition(",")[0].strip()

    scheme = forwarded("proto").lower() or scope.get("scheme", "http")
    host = forwarded("host") or headers.get("host") or request.url.netloc
    port = forwarded("port")
    default_port = {"http": "80", "https": "443"}.get(scheme)
    host_has_port = re.search(r":\d+$", host) is not None
    if port and port != default_port and not host_has_port:
        host = f"{host}:{port}"
    if scheme not in ("http", "https") or not _HOST.fullmatch(host):
        address = f"{scheme}://{host}"
        raise UsageError(f"invalid address {address!r:.200}: check the headers Host, Forwarded and X-Forwarded-*")
    path = scope.get("root_path", "")
    # The prefix replaces the server's own root path. The paths of mounted applications follow it.
    if prefix := forwarded("prefix").strip("/"):
        mounts = path.removeprefix(scope.get("app_root_path", path))
        return f"{scheme}://{host}/{quote(prefix, safe='/%')}{quote(mounts)}"
    return f"{scheme}://{host}{quote(path.rstrip('/'))}"


# -- requests ----------------------------------------------------------------------------------------------------------


async def receive(request: Request) -> Response:
    """Serve a JSON-RPC request. Refusals and overload get an HTTP status, and all other errors a JSON-RPC error."""
    name = request.path_params["name"].removesuffix("/")
    caller_of(request).check(ASK, name)
    rpc = RpcRequest(await read_body(request))
    try:
        outcome = await while_connected(request, _perform(request, name, _method(request, rpc), rpc))
        if not isinstance(outcome, dict):
            return await event_stream(request, outcome, partial(_in_responses, rpc))
        response = rpc.response(result=outcome)
    except Refused, Overloaded:
        raise
    except NetworkError as error:
        response = rpc.response(error=_error_of(problem_of(error)))
    except A2AError as error:
        response = rpc.response(error=error.error)
    return payload_response(request, msgspec.json.encode(response), {"Content-Type": DATA})


def _method(request: Request, rpc: RpcRequest) -> str:
    """Check the content type and the version, and return the method. Raises ``A2AError``.

    A request without a version counts as A2A 0.3 only if its method has a slash, as the methods of that version do.
    """
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type not in CONTENT_TYPES:
        raise A2AError(
            A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED, f"the Content-Type must be {DATA}, not {content_type!r:.80}"
        )
    method = rpc.method()
    version = request.headers.get("a2a-version") or request.query_params.get("A2A-Version")
    if not version:
        version = "0.3" if method.startswith(("message/", "tasks/", "agent/")) else PROTOCOL
    if version.split(".")[:2] != PROTOCOL.split("."):
        raise A2AError(
            A2AErrorCode.VERSION_NOT_SUPPORTED,
            f"this gateway supports A2A {PROTOCOL}, not {version!r:.80}: update the client",
        )
    if "PushNotificationConfig" in method:
        raise A2AError(A2AErrorCode.PUSH_NOTIFICATION_NOT_SUPPORTED, NO_PUSH)
    if method not in METHODS:
        raise A2AError(A2AErrorCode.METHOD_NOT_FOUND, f"unknown method {method!r:.80}; supported: {', '.join(METHODS)}")
    return method


async def _perform(request: Request, name: str, method: str, rpc: RpcRequest) -> Json | Events:
    """Dispatch a method. Returns its result, or a stream of results."""
    caller = caller_of(request)
    tasks = FunctionTasks(caller, name)
    if method in SENDS:
        return await _send(request, tasks, rpc.params(SendMessageParams), is_streamed=method == "SendStreamingMessage")
    if method == "GetTask":
        return await tasks.get(rpc.params(TaskParams).id)
    if method == "CancelTask":
        return await tasks.cancel(rpc.params(TaskParams).id)
    if method == "SubscribeToTask":
        return await tasks.subscribe(rpc.params(TaskParams).id)
    if method == "ListTasks":
        return await tasks.page(rpc.params(TaskFilter))
    # The only remaining method is GetExtendedAgentCard.
    return _card(request, name, await function_named(caller, name))


async def _send(
    request: Request, tasks: FunctionTasks, params: SendMessageParams, *, is_streamed: bool
) -> Json | Events:
    """Handle a client's message, which answers a task's question, starts a task, or calls an ordinary function."""
    message = params.message
    if params.configuration.task_push_notification_config:
        raise A2AError(A2AErrorCode.PUSH_NOTIFICATION_NOT_SUPPORTED, NO_PUSH)
    # Answering a task's question needs no running worker.
    if message.task_id:
        task = await tasks.answer(message)
    else:
        info = await function_named(caller_of(request), tasks.function)
        if not info.durable:
            return _as_stream(request, info, message) if is_streamed else await _call(request, info, message)
        task = await tasks.start(message, info)
    if is_streamed:
        return task.events()
    if not params.configuration.return_immediately:
        await task.wait()
    return {"task": await task.described()}


async def _as_stream(request: Request, info: FunctionInfo, message: ClientMessage) -> Events:
    """A stream without a task has exactly one message."""
    yield "result", await _call(request, info, message)


async def _call(request: Request, info: FunctionInfo, message: ClientMessage) -> Json:
    """Call a function that is not durable. Each item of a generator is a part, but strings are joined."""
    caller = caller_of(request)
    gateway = gateway_of(request)
    agent = await gateway.agent_of(caller)
    to = capability_destination(gateway.network, info.name)
    parts: list[Json] = []
    size = 0
    is_bytes = returns_bytes(info)
    try:
        values = call_function(agent, to, info, arguments_in(message.parts, info), timeout_s=CALL_TIMEOUT_S)
        # Reword errors for the client, for example by suggesting similar names for an unknown function.
        with suggesting_names(caller, to, CALL_TIMEOUT_S):
            async with contextlib.aclosing(values):
                async for value in values:
                    size += len(value)
                    if info.stream and size > MAX_COLLECTED_BYTES:
                        raise UsageError(
                            f"the stream was truncated at {MAX_COLLECTED_BYTES:,} bytes: request less data"
                        )
                    parts.append(part_of(bytes(value), is_bytes=is_bytes))
    except InvalidArguments as error:
        raise with_schema(error, info.arguments) from None
    if all(part.keys() == {"text"} for part in parts):
        parts = [{"text": "".join(part["text"] for part in parts)}]
    return {"message": agent_message(uuid.uuid4().hex, message.context_id or uuid.uuid4().hex, parts)}


def _error_of(problem: Problem) -> object:
    details = {key: value for key, value in msgspec.to_builtins(problem).items() if key != "text"}
    return A2AError(_ERROR_CODES.get(problem.error, A2AErrorCode.INTERNAL_ERROR), problem.text, **details).error


async def _in_responses(rpc: RpcRequest, events: Events) -> AsyncGenerator[bytes]:
    """Wrap each event in a JSON-RPC response.

    An event is a name and data. The last one is named "end" or "error", and one without a name is a keepalive.
    A client would take a stream that just stops for a complete one, so an interrupted stream ends with an error.
    """
    name = ""
    async with contextlib.aclosing(events):
        async for name, data in events:
            if isinstance(data, Problem):
                yield event("message", rpc.response(error=_error_of(data)))
            elif not name:
                yield b":\n\n"  # This comment keeps the connection alive.
            elif name != "end":
                yield event("message", rpc.response(result=data))
    if name not in ("end", "error"):
        problem = Problem(
            "NotJoined", "this gateway is shutting down. The task continues: subscribe to it again at any gateway"
        )
        yield event("message", rpc.response(error=_error_of(problem)))


# ``routes`` need a token, and ``open_routes`` do not.
routes: Final = [Route("/a2a/{name:path}", receive, methods=["POST"])]
open_routes: Final = [
    Route("/a2a/.well-known/agent-card.json", card_without_name),
    Route("/a2a/{name:path}/.well-known/agent-card.json", card),
]
