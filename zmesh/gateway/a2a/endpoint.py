"""Each function as an agent of A2A 1.0, the protocol between agents of different makers, at ``/a2a/NAME/``.

The gateway remembers nothing. A durable function answers with a task, which is a job (``a2a_tasks.py``), and any other
function with a message.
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
from zmesh.gateway.a2a.messages import (
    A2AError,
    ClientMessage,
    Json,
    Reason,
    RpcRequest,
    SendParams,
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
from zmesh.gateway.coercion import takes_text
from zmesh.gateway.http.context import caller_of, gateway_of
from zmesh.gateway.http.rest import body_of, payload_answer
from zmesh.gateway.http.sse import Events, event, streamed, while_wanted
from zmesh.gateway.limits import TooMuch
from zmesh.gateway.mcp.function_tools import MOST_COLLECTED_BYTES
from zmesh.gateway.services.authorization import HOW_TO_GET_IN
from zmesh.gateway.services.functions import ASK, Problem, chosen, function_named, problem_of, values_of, with_nearest

PROTOCOL: Final = "1.0"
CALL_S: Final = 600.0  # for a function that is not durable; A2A lets no client name a limit
CARD_S: Final = 10  # how long a client may keep a card
TEXT = "text/plain"
DATA = "application/json"
FILE = "application/octet-stream"
BODIES: Final = (
    "",
    DATA,
    "application/a2a+json",
    "application/x-www-form-urlencoded",
)  # the last is that of ``curl -d``
SENDS: Final = ("SendMessage", "SendStreamingMessage")
METHODS: Final = (*SENDS, "GetTask", "CancelTask", "SubscribeToTask", "ListTasks", "GetExtendedAgentCard")
NO_PUSH: Final = "this gateway calls no webhooks: use SubscribeToTask or GetTask"

_HOST: Final = re.compile(r"([\w.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:\d{1,5})?", re.ASCII)
_REASONS: Final = {  # by ``Problem.error``; all others are internal errors
    "UnknownJob": Reason.TASK_NOT_FOUND,
    "WrongJobState": Reason.UNSUPPORTED_OPERATION,
    "InvalidArguments": Reason.INVALID_PARAMS,
    "MessageTooLarge": Reason.INVALID_PARAMS,
    "UsageError": Reason.INVALID_PARAMS,
}

# -- cards -------------------------------------------------------------------------------------------------------------


async def card(request: Request) -> Response:
    """Clients learn from a card how to send their token. Without one it is the same for all names, served or not."""
    name = request.path_params["name"]
    gateway = gateway_of(request)
    info = None
    if request.headers.get("authorization"):
        caller = gateway.authenticate(request)
        gateway.load.count(caller.name)
        info = await function_named(caller, name)
    body = msgspec.json.encode(_card(request, name, info))
    tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    headers = {"ETag": tag, "Cache-Control": f"private, max-age={CARD_S}", "Vary": "Authorization"}
    if tag in request.headers.get("if-none-match", ""):
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
    return Response(body, headers=headers, media_type=DATA)


def _card(request: Request, name: str, info: FunctionInfo | None) -> Json:
    text = usage = "Send a token with the request for this card, or ask for the extended card, to see what it does."
    inputs = [TEXT, DATA]
    outputs = [TEXT, DATA]
    version = "unknown"
    if info is not None:
        text = info.description or f"The function {name}."
        usage = f"{text}\n\n{_usage(info)}"
        inputs += [FILE] if file_parameters(info) else []
        outputs += [FILE] if may_return_file(info) else []
        version = hashlib.sha256(msgspec.json.encode(msgspec.structs.replace(info, nodes=()))).hexdigest()[:12]
    url = f"{_public_url(request)}/a2a/{quote(name, safe='')}/"
    return {
        "name": name,
        "description": text,
        "version": version,
        "supportedInterfaces": [{"url": url, "protocolBinding": "JSONRPC", "protocolVersion": PROTOCOL}],
        "capabilities": {"streaming": True, "pushNotifications": False, "extendedAgentCard": True},
        "securitySchemes": {"token": {"httpAuthSecurityScheme": {"scheme": "Bearer", "description": HOW_TO_GET_IN}}},
        "securityRequirements": [{"schemes": {"token": {"list": []}}}],
        "defaultInputModes": inputs,
        "defaultOutputModes": outputs,
        "skills": [{"id": name, "name": name, "description": usage, "tags": ["function"]}],
    }


def _usage(info: FunctionInfo) -> str:
    """A card has no field for a schema, so it goes into the text that models read."""
    if not info.arguments.get("properties"):
        return "It takes no arguments: any message starts it."
    schema = msgspec.json.encode(info.arguments).decode()
    name = text_parameter(info)
    if name is None:
        return f"Send its arguments as one JSON object, in a data part or as the whole text. Its schema: {schema}"
    what = "Plain text" if takes_text(info.arguments["properties"][name]) else "A text with only a value"
    return f"{what} is its argument {name!r}. Or send a data part with this schema: {schema}"


def _public_url(request: Request) -> str:
    """The gateway's address as the client knows it, which only a proxy can tell.

    Anybody can send these headers, but changes only the card that they get themselves: no shared cache may keep it.
    """
    headers = request.headers
    scope = request.scope

    def forwarded(what: str) -> str:
        """Each proxy adds to the end, so the first value is from the one that the client has called."""
        pairs = (pair.strip().partition("=") for pair in headers.get("forwarded", "").partition(",")[0].split(";"))
        standard = next((value.strip('"') for key, _, value in pairs if key.lower() == what), "")
        return standard or headers.get(f"x-forwarded-{what}", "").partition(",")[0].strip()

    scheme = forwarded("proto").lower() or scope.get("scheme", "http")
    host = forwarded("host") or headers.get("host") or request.url.netloc
    port = forwarded("port")
    if port and not re.search(r":\d+$", host) and port != {"http": "80", "https": "443"}.get(scheme):
        host = f"{host}:{port}"
    if scheme not in ("http", "https") or not _HOST.fullmatch(host):
        address = f"{scheme}://{host}"
        raise UsageError(f"{address!r:.200} is no address: check the headers Host, Forwarded and X-Forwarded-*")
    path = scope.get("root_path", "")
    if prefix := forwarded("prefix").strip("/"):  # it stands for the server's own root path, before those of mounts
        mounts = path.removeprefix(scope.get("app_root_path", path))
        return f"{scheme}://{host}/{quote(prefix, safe='/%')}{quote(mounts)}"
    return f"{scheme}://{host}{quote(path.rstrip('/'))}"


# -- requests ----------------------------------------------------------------------------------------------------------


async def receive(request: Request) -> Response:
    """Serve a request. Whatever keeps a caller out has its HTTP status, and other errors are those of JSON-RPC."""
    name = request.path_params["name"].removesuffix("/")
    caller_of(request).check(ASK, name)
    asked = RpcRequest(await body_of(request))
    try:
        outcome = await while_wanted(request, _perform(request, name, _method(request, asked), asked))
        if not isinstance(outcome, dict):
            return await streamed(request, outcome, partial(_in_responses, asked))
        response = asked.response(result=outcome)
    except (Refused, TooMuch):
        raise
    except NetworkError as error:
        response = asked.response(error=_error_of(problem_of(error)))
    except A2AError as error:
        response = asked.response(error=error.error)
    return payload_answer(request, msgspec.json.encode(response), {"Content-Type": DATA})


def _method(request: Request, asked: RpcRequest) -> str:
    """A request without a version is one of 0.3, whose methods have a slash. No other can be misunderstood."""
    if (form := request.headers.get("content-type", "").partition(";")[0].strip().lower()) not in BODIES:
        raise A2AError(Reason.CONTENT_TYPE_NOT_SUPPORTED, f"the Content-Type must be {DATA}, not {form!r:.80}")
    method = asked.method()
    version = request.headers.get("a2a-version") or request.query_params.get("A2A-Version")
    version = version or ("0.3" if method.startswith(("message/", "tasks/", "agent/")) else PROTOCOL)
    if version.split(".")[:2] != PROTOCOL.split("."):
        raise A2AError(Reason.VERSION_NOT_SUPPORTED, f"this is A2A {PROTOCOL}, not {version!r:.80}: update the client")
    if "PushNotificationConfig" in method:
        raise A2AError(Reason.PUSH_NOTIFICATION_NOT_SUPPORTED, NO_PUSH)
    if method not in METHODS:
        raise A2AError(Reason.METHOD_NOT_FOUND, f"there is no method {method!r:.80}; there are {', '.join(METHODS)}")
    return method


async def _perform(request: Request, name: str, method: str, asked: RpcRequest) -> Json | Events:
    """A result, or the results of a stream."""
    caller = caller_of(request)
    tasks = FunctionTasks(caller, name)
    if method in SENDS:
        return await _send(request, tasks, asked.params(SendParams), is_streamed=method != SENDS[0])
    if method == "GetTask":
        return await tasks.get(asked.params(TaskParams).id)
    if method == "CancelTask":
        return await tasks.cancel(asked.params(TaskParams).id)
    if method == "SubscribeToTask":
        return await tasks.subscribe(asked.params(TaskParams).id)
    if method == "ListTasks":
        return await tasks.page(asked.params(TaskFilter))
    return _card(request, name, await function_named(caller, name))


async def _send(request: Request, tasks: FunctionTasks, params: SendParams, *, is_streamed: bool) -> Json | Events:
    message = params.message
    if params.configuration.task_push_notification_config:
        raise A2AError(Reason.PUSH_NOTIFICATION_NOT_SUPPORTED, NO_PUSH)
    if message.task_id:  # this needs no worker
        task = await tasks.answer(message)
    elif (info := await function_named(caller_of(request), tasks.function)).durable:
        task = await tasks.start(message, info)
    elif is_streamed:
        return _as_stream(request, info, message)
    else:
        return await _call(request, info, message)
    if is_streamed:
        return task.events()
    if not params.configuration.return_immediately:
        await task.wait()
    return {"task": await task.described()}


async def _as_stream(request: Request, info: FunctionInfo, message: ClientMessage) -> Events:
    """A stream without a task has exactly one message."""
    yield "result", await _call(request, info, message)


async def _call(request: Request, info: FunctionInfo, message: ClientMessage) -> Json:
    """Call a function that is not durable. Each item of a generator is a part, but texts are joined."""
    caller = caller_of(request)
    gateway = gateway_of(request)
    agent = await gateway.agent_of(caller)
    to = chosen(gateway.network, info.name)
    parts = list[Json]()
    size = 0
    is_bytes = returns_bytes(info)
    try:
        values = values_of(agent, to, info, arguments_in(message.parts, info), timeout_s=CALL_S)
        with with_nearest(caller, to):
            async with contextlib.aclosing(values):
                async for value in values:
                    if info.stream and (size := size + len(value)) > MOST_COLLECTED_BYTES:
                        raise UsageError(f"the stream was stopped at {MOST_COLLECTED_BYTES:,} bytes: ask for less")
                    parts.append(part_of(bytes(value), is_bytes=is_bytes))
    except InvalidArguments as error:
        raise with_schema(error, info.arguments) from None
    if all("text" in part for part in parts):
        parts = [{"text": "".join(part["text"] for part in parts)}]
    return {"message": agent_message(uuid.uuid4().hex, message.context_id or uuid.uuid4().hex, parts)}


def _error_of(problem: Problem) -> object:
    details = {key: value for key, value in msgspec.to_builtins(problem).items() if key != "text"}
    return A2AError(_REASONS.get(problem.error, Reason.INTERNAL_ERROR), problem.text, **details).error


async def _in_responses(asked: RpcRequest, events: Events) -> AsyncGenerator[bytes]:
    """Each event is a response. A client would take a stream that just stops for a whole one, so it gets an error."""
    name = ""
    async with contextlib.aclosing(events):
        async for name, data in events:
            if isinstance(data, Problem):
                yield event("message", asked.response(error=_error_of(data)))
            elif name != "end":
                yield event("message", asked.response(result=data)) if name else b":\n\n"
    if name not in ("end", "error"):
        problem = Problem("NotJoined", "this gateway stops. A task goes on: subscribe to it again, at any gateway")
        yield event("message", asked.response(error=_error_of(problem)))


routes: Final = [Route("/a2a/{name:path}", receive, methods=["POST"])]
open_routes: Final = [Route("/a2a/{name:path}/.well-known/agent-card.json", card)]
