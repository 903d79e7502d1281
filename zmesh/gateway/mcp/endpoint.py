"""AI assistants over HTTP, at ``/mcp``: the transport "streamable HTTP" of the Model Context Protocol.

Each assistant has its own token, and its agent has the token's name. The agent stays when the assistant disconnects.
Messages therefore wait for it, and it needs no session. Each message is a separate POST. The answer of a tool is sent
as server-sent events.

The current version of MCP has no handshake: each request names its version. Legacy versions begin with an
``initialize`` request, and the oldest of them also allow several messages in one POST.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import secrets
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmesh import Agent, NetworkError
from zmesh.frontend.authorization import Caller
from zmesh.gateway.http.context import caller_of, gateway_of
from zmesh.gateway.http.rest import json_response, read_body
from zmesh.gateway.http.sse import EVENTS, KEEPALIVE_S, EventResponse, Events, event, event_stream, while_connected
from zmesh.gateway.mcp.assistant import Assistant
from zmesh.gateway.mcp.function_tools import parse_patterns
from zmesh.gateway.mcp.jsonrpc import (
    CURRENT_VERSION,
    LEGACY_VERSIONS,
    LISTEN,
    TASK_METHODS,
    UNKNOWN_METHOD,
    VERSION_KEY,
    VERSIONS_WITH_BATCHES,
    Message,
    ParsedMessages,
    RpcError,
    meta_of,
    parse_messages,
    validate_request,
)
from zmesh.gateway.mcp.methods import respond, watch_tool_list
from zmesh.gateway.services.gateway import Gateway

# This header only distinguishes the requests of programs that share a token.
SESSION_HEADER: Final = "mcp-session-id"
WRONG_HEADER: Final = -32020  # This JSON-RPC error code means that a header contradicts the body.
# A request without a version header is assumed to use the newest version that has batches.
DEFAULT_VERSION: Final = VERSIONS_WITH_BATCHES[0]

# A request is identified by its token, its session and its id.
RequestKey = tuple[str, str, object]


class _RegisteredAssistant(NamedTuple):
    caller: Caller
    assistant: Assistant
    agent: Agent


class AssistantTable:
    """The assistants that use a gateway, one per token, and their running requests."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._by_token_name: dict[str, _RegisteredAssistant] = {}
        self._registering = asyncio.Lock()
        self._running_requests: dict[RequestKey, asyncio.Task[None]] = {}

    async def assistant_for(self, caller: Caller, groups: list[str]) -> Assistant:
        """The assistant with this token, which also joins these groups. Raises ``NetworkError``."""
        async with self._registering:
            assistant = await self._find_or_register(caller)
            await assistant.join_groups(groups)
            return assistant

    async def _find_or_register(self, caller: Caller) -> Assistant:
        if caller.name in self._by_token_name:
            known = self._by_token_name[caller.name]
            if known.caller.has_same_token(caller) and self._gateway.is_registered(known.agent):
                return known.assistant
            # A new token has the same name, or the node has rejoined the mesh. The old agent may be closed already.
            with contextlib.suppress(NetworkError):
                known.assistant.close()
                await known.agent.close()
        assistant = Assistant(caller.name)
        caller = caller.across_renewals()
        agent = await assistant.register(caller.network, caller)
        self._by_token_name[caller.name] = _RegisteredAssistant(caller, assistant, agent)
        self._gateway.close_when_token_ends(caller, agent, assistant.close)
        return assistant

    def track(self, key: RequestKey, task: asyncio.Task[None]) -> None:
        """Remember the task that serves a request, until it ends or a later request has the same id."""
        self._running_requests[key] = task
        task.add_done_callback(partial(self._forget, key))

    def _forget(self, key: RequestKey, task: asyncio.Task[None]) -> None:
        if self._running_requests.get(key) is task:
            del self._running_requests[key]

    def cancel(self, key: RequestKey) -> None:
        """Cancel a request that the assistant has abandoned."""
        if key in self._running_requests:
            self._running_requests[key].cancel()


class PendingResponses:
    """The requests of one POST while they are served, with their notifications and responses."""

    def __init__(self, assistant: Assistant, received: ParsedMessages, version: str, functions: Sequence[str]) -> None:
        self._functions = functions
        self._assistant = assistant
        self._version = version
        self._requests = received.requests
        # The queue has notifications and responses. None marks the end of one request.
        self._outgoing: asyncio.Queue[dict[str, object] | None] = asyncio.Queue()
        for error in received.errors:
            self._outgoing.put_nowait(error)
        self.tasks = [assistant.task_runner.spawn(self._serve(message)) for message in received.requests]
        for task in self.tasks:
            task.add_done_callback(lambda _: self._outgoing.put_nowait(None))
        self._running_count = len(self.tasks)
        self._are_responses_sent = False

    async def _serve(self, message: Message) -> None:
        emit = self._outgoing.put_nowait
        emit(await respond(self._assistant, message, emit, self._version, self._functions))

    async def events(self) -> AsyncGenerator[bytes]:
        """Yield the notifications and the responses. A request that was cancelled has no response."""
        unanswered = [message["id"] for message in self._requests]
        while self._running_count:
            try:
                async with asyncio.timeout(KEEPALIVE_S):
                    outgoing = await self._outgoing.get()
            except TimeoutError:
                # This comment keeps the connection alive.
                yield b":\n\n"
                continue
            if outgoing is None:
                self._running_count -= 1
                continue
            yield event("message", outgoing)
            if outgoing.get("id") in unanswered:
                unanswered.remove(outgoing["id"])
            self._are_responses_sent = not unanswered

    async def responses(self, caller: Caller) -> list[dict[str, object]]:
        """Wait for the responses, without notifications. Raises ``Unauthenticated``."""
        await asyncio.wait(self.tasks)
        # Check this request's own token. The assistant stays valid after a token's renewal, but the old secret may not.
        caller.check_valid()
        self._are_responses_sent = True
        outgoing = [self._outgoing.get_nowait() for _ in range(self._outgoing.qsize())]
        # Only notifications have a method.
        return [message for message in outgoing if message is not None and "method" not in message]

    async def close(self) -> None:
        """Cancel the running requests. Messages that were read, but have not reached the assistant, are redelivered."""
        for task, message in zip(self.tasks, self._requests, strict=True):
            task.cancel()
            if not self._are_responses_sent:
                self._assistant.inbox.redeliver(message)


def _assistants_of(request: Request) -> AssistantTable:
    state = request.app.state
    if not hasattr(state, "assistants"):
        state.assistants = AssistantTable(gateway_of(request))
    assistants: AssistantTable = state.assistants
    return assistants


async def receive(request: Request) -> Response:
    """Handle a message of an assistant, or a batch."""
    version = request.headers.get("mcp-protocol-version", DEFAULT_VERSION)
    try:
        received = parse_messages(await read_body(request), version)
    except RpcError as error:
        return json_response(error.response(), 400)
    # Versions without ``initialize`` have no batches, so there is exactly one request.
    if version not in LEGACY_VERSIONS and received.requests:
        try:
            _check_headers(request, received.requests[0], version)
        except RpcError as error:
            status = 404 if error.error["code"] == UNKNOWN_METHOD else 400
            return json_response(error.response(received.requests[0]["id"]), status)

    caller = caller_of(request)
    assistants = _assistants_of(request)
    session = request.headers.get(SESSION_HEADER, "")
    for cancelled_id in received.cancelled:
        assistants.cancel((caller.owner, session, cancelled_id))
    if not received.requests:
        return json_response(received.errors, 400) if received.errors else Response(status_code=202)

    # Each request of a batch counts against the rate limit. The first one is already counted.
    for _ in received.requests[1:]:
        gateway_of(request).load.count(caller.name)
    functions = _functions_of(request)
    assistant = await assistants.assistant_for(caller, request.query_params.getlist("group"))
    pending = PendingResponses(assistant, received, version, functions)
    for message, task in zip(received.requests, pending.tasks, strict=True):
        assistants.track((caller.owner, session, message["id"]), task)

    methods = [message["method"] for message in received.requests]
    listens_for_changes = version == CURRENT_VERSION and LISTEN in methods
    if functions and listens_for_changes:
        # This request stays open, so it must not keep the gateway from closing.
        _cancel_when_closing(gateway_of(request), pending.tasks[0])
        return EventResponse(pending.events(), pending.close)
    return await _respond(request, pending, methods, version, is_batch=received.is_batch)


async def _respond(
    request: Request, pending: PendingResponses, methods: list[str], version: str, *, is_batch: bool
) -> Response:
    """Answer with events if a tool is called and the client accepts them, and otherwise with one JSON body."""
    if "tools/call" in methods and EVENTS in request.headers.get("accept", ""):
        return EventResponse(pending.events(), pending.close)
    try:
        responses = await while_connected(request, pending.responses(caller_of(request)))
    finally:
        await pending.close()
    response = _to_response(responses, version, is_batch=is_batch)
    if "initialize" in methods:
        response.headers[SESSION_HEADER] = secrets.token_hex(16)
    return response


def _functions_of(request: Request) -> list[str]:
    """The names and patterns of the functions that the client wants as tools. Raises ``UsageError``."""
    given = request.query_params.getlist("functions")
    return parse_patterns(",".join(given)) if given else []


def _cancel_when_closing(gateway: Gateway, task: asyncio.Task[None]) -> None:
    def cancel(_: object) -> None:
        task.cancel()

    gateway.closing.add_done_callback(cancel)
    task.add_done_callback(lambda _: gateway.closing.remove_done_callback(cancel))


async def notify(request: Request) -> Response:
    """Stream changes of the tool list to a client of an earlier version of MCP.

    Only tools that are functions can change, so a client without such tools gets status 405.
    """
    functions = _functions_of(request)
    if not functions or request.headers.get("mcp-protocol-version") == CURRENT_VERSION:
        refusal = json_response(
            {"error": "MethodNotAllowed", "text": f"{request.url.path} takes POST, not {request.method}"}, 405
        )
        refusal.headers["Allow"] = "POST"
        return refusal
    assistant = await _assistants_of(request).assistant_for(caller_of(request), [])

    async def notifications() -> Events:
        async for change in watch_tool_list(assistant, functions):
            yield "message", change

    return await event_stream(request, notifications())


def _to_response(responses: list[dict[str, object]], version: str, *, is_batch: bool) -> Response:
    # There are no responses if all requests were cancelled.
    if not responses:
        return Response(status_code=202) if is_batch else json_response({})
    error = responses[0].get("error")
    is_unknown = version == CURRENT_VERSION and isinstance(error, dict) and error["code"] == UNKNOWN_METHOD
    return json_response(responses if is_batch else responses[0], 404 if is_unknown else 200)


def _check_headers(request: Request, message: Message, version: str) -> None:
    """Raise ``RpcError`` if the request is invalid, or if the headers, which proxies rely on, contradict it."""
    expected = {"mcp-protocol-version": meta_of(message).get(VERSION_KEY, version), "mcp-method": message["method"]}
    if message["method"] == "tools/call":
        expected["mcp-name"] = message["params"].get("name")
    elif message["method"] in TASK_METHODS:
        expected["mcp-name"] = message["params"].get("taskId", "")
    for header, value in expected.items():
        if _decode_header(request.headers.get(header, "")) != value:
            raise RpcError(WRONG_HEADER, f"the header {header} does not match the message in the request body")
        # The version header comes first. Stop after it for an unknown version, whose other headers may differ.
        if version != CURRENT_VERSION:
            break
    validate_request(message, version)


def _decode_header(value: str) -> str:
    """Decode a header value, which is in base64 if it is not ASCII."""
    if not (value.startswith("=?base64?") and value.endswith("?=")):
        return value
    try:
        return base64.b64decode(value[len("=?base64?") : -len("?=")], validate=True).decode()
    except binascii.Error, UnicodeDecodeError:
        return ""


async def no_login_page(_: Request) -> Response:
    """Answer OAuth discovery with 404. Assistants try it if their token is refused."""
    return Response(status_code=404)


routes: Final = [Route("/mcp", receive, methods=["POST"]), Route("/mcp", notify, methods=["GET"])]
# These routes need no token.
open_routes: Final = [Route("/.well-known/{rest:path}", no_login_page)]
