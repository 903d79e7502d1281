"""AI assistants over HTTP, at ``/mcp``: the transport "streamable HTTP" of the Model Context Protocol.

Each assistant has its own token, and its agent has the token's name. The agent stays when the assistant disconnects.
Messages therefore wait for it, and it needs no session. Each message is a separate POST. The answer of a tool is sent
as events.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import secrets
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmesh import Agent, NetworkError
from zmesh.gateway.http.context import Gateway, caller_of, gateway_of
from zmesh.gateway.http.rest import answer, body_of
from zmesh.gateway.http.sse import EVENTS, SILENCE_S, EventResponse, Events, event, streamed, while_wanted
from zmesh.gateway.mcp.assistant import Assistant
from zmesh.gateway.mcp.function_tools import patterns_in
from zmesh.gateway.mcp.jsonrpc import (
    CURRENT,
    LISTEN,
    TASK_METHODS,
    UNKNOWN_METHOD,
    VERSION,
    WITH_BATCHES,
    WITH_INITIALIZE,
    Message,
    Received,
    RpcError,
    changes,
    check,
    meta_of,
    read,
    respond,
)
from zmesh.gateway.services.authorization import Caller

SESSION: Final = "mcp-session-id"  # only distinguishes the requests of programs with the same token
WRONG_HEADER: Final = -32020
UNNAMED: Final = WITH_BATCHES[0]  # the version of a request whose header names none

Key = tuple[str, str, object]  # of a request: its token, session and id


class Assistants:
    """The assistants that use a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._known: dict[str, tuple[Caller, Assistant, Agent]] = {}  # by the names of their tokens
        self._entering = asyncio.Lock()
        self._open: dict[Key, asyncio.Task[None]] = {}

    async def of(self, caller: Caller, groups: list[str]) -> Assistant:
        """The assistant with this token, which also joins these groups. Raises ``NetworkError``."""
        async with self._entering:
            assistant = await self._entered(caller)
            await assistant.hear(groups)
            return assistant

    async def _entered(self, caller: Caller) -> Assistant:
        known = self._known.get(caller.name)
        if known is not None and known[0].has_same_token(caller) and self._gateway.is_here(known[2]):
            return known[1]
        if known is not None:  # there is a new token with the same name, or the network has joined again
            with contextlib.suppress(NetworkError):  # the network was left, or the agent is already closed
                known[1].close()
                await known[2].close()
        assistant = Assistant(caller.name)
        agent = await assistant.register(caller.network, caller.copy())
        self._known[caller.name] = caller, assistant, agent
        self._gateway.leave_in_time(caller, agent, assistant.close)
        return assistant

    def note(self, key: Key, task: asyncio.Task[None]) -> None:
        """Remember the task that serves a request, until it ends or a later request has the same id."""
        self._open[key] = task
        task.add_done_callback(lambda _: self._open.get(key) is task and self._open.pop(key))

    def cancel(self, key: Key) -> None:
        """Cancel a request that the assistant has given up."""
        if key in self._open:
            self._open[key].cancel()


class Answers:
    """The requests of one POST while they are served, with their notifications and responses."""

    def __init__(self, assistant: Assistant, received: Received, version: str, functions: Sequence[str]) -> None:
        self._functions = functions
        self._assistant = assistant
        self._version = version
        self._requests = received.requests
        self._told: asyncio.Queue[dict[str, object] | None] = asyncio.Queue()  # None: a request has ended
        for error in received.errors:
            self._told.put_nowait(error)
        self.tasks = [assistant.tasks.spawn(self._serve(message)) for message in received.requests]
        for task in self.tasks:
            task.add_done_callback(lambda _: self._told.put_nowait(None))
        self._left = len(self.tasks)
        self._have_arrived = False

    async def _serve(self, message: Message) -> None:
        tell = self._told.put_nowait
        tell(await respond(self._assistant, message, tell, self._version, self._functions))

    async def events(self) -> AsyncGenerator[bytes, None]:
        """Yield the notifications and the responses. A request that was cancelled has no response."""
        unanswered = [message["id"] for message in self._requests]
        while self._left:
            try:
                async with asyncio.timeout(SILENCE_S):
                    told = await self._told.get()
            except TimeoutError:
                yield b":\n\n"
                continue
            if told is None:
                self._left -= 1
                continue
            yield event("message", told)
            if told.get("id") in unanswered:
                unanswered.remove(told["id"])
            self._have_arrived = not unanswered

    async def responses(self) -> list[dict[str, object]]:
        """Wait for the responses, without notifications."""
        await asyncio.wait(self.tasks)
        self._have_arrived = True
        told = [self._told.get_nowait() for _ in range(self._told.qsize())]
        return [each for each in told if each is not None and "method" not in each]

    async def close(self) -> None:
        """Cancel what still runs. Messages that were read, and have not reached the assistant, come again."""
        for task, message in zip(self.tasks, self._requests, strict=True):
            task.cancel()
            if not self._have_arrived:
                self._assistant.inbox.take_back(message)


def _assistants_of(request: Request) -> Assistants:
    state = request.app.state
    if not hasattr(state, "assistants"):
        state.assistants = Assistants(gateway_of(request))
    assistants: Assistants = state.assistants
    return assistants


async def receive(request: Request) -> Response:
    """Handle a message of an assistant, or a batch."""
    version = request.headers.get("mcp-protocol-version", UNNAMED)
    try:
        received = read(await body_of(request), version)
    except RpcError as error:
        return answer(error.response(), 400)
    if version not in WITH_INITIALIZE and received.requests:  # these versions have no batches
        try:
            _check_headers(request, received.requests[0], version)
        except RpcError as error:
            status = 404 if error.error["code"] == UNKNOWN_METHOD else 400
            return answer(error.response(received.requests[0]["id"]), status)
    caller = caller_of(request)
    assistants = _assistants_of(request)
    session = request.headers.get(SESSION, "")
    for given_up in received.cancelled:
        assistants.cancel((caller.name, session, given_up))
    if not received.requests:
        return answer(received.errors, 400) if received.errors else Response(status_code=202)
    for _ in received.requests[1:]:
        gateway_of(request).load.count(caller.name)
    functions = _functions_of(request)
    answers = Answers(await assistants.of(caller, request.query_params.getlist("group")), received, version, functions)
    for message, task in zip(received.requests, answers.tasks, strict=True):
        assistants.note((caller.name, session, message["id"]), task)
    methods = [message["method"] for message in received.requests]
    if functions and version == CURRENT and LISTEN in methods:
        _cancel_when_closing(gateway_of(request), answers.tasks[0])
        return EventResponse(answers.events(), answers.close)
    return await _delivered(request, answers, methods, version, is_batch=received.is_batch)


async def _delivered(
    request: Request, answers: Answers, methods: list[str], version: str, *, is_batch: bool
) -> Response:
    if "tools/call" in methods and EVENTS in request.headers.get("accept", ""):
        return EventResponse(answers.events(), answers.close)
    try:
        responses = await while_wanted(request, answers.responses())
    finally:
        await answers.close()
    made = _answer(responses, version, is_batch=is_batch)
    if "initialize" in methods:
        made.headers[SESSION] = secrets.token_hex(16)
    return made


def _functions_of(request: Request) -> list[str]:
    """The names and patterns of the functions that the client wants as tools. Raises ``UsageError``."""
    given = request.query_params.getlist("functions")
    return patterns_in(",".join(given)) if given else []


def _cancel_when_closing(gateway: Gateway, task: asyncio.Task[None]) -> None:
    def cancel(_: object) -> None:
        task.cancel()

    gateway.closing.add_done_callback(cancel)
    task.add_done_callback(lambda _: gateway.closing.remove_done_callback(cancel))


async def notify(request: Request) -> Response:
    """Tell a client of an earlier version when its tools change. Only functions can, so others get no such stream."""
    functions = _functions_of(request)
    if not functions or request.headers.get("mcp-protocol-version") == CURRENT:
        refusal = answer(
            {"error": "MethodNotAllowed", "text": f"{request.url.path} takes POST, not {request.method}"}, 405
        )
        refusal.headers["Allow"] = "POST"
        return refusal
    assistant = await _assistants_of(request).of(caller_of(request), [])

    async def notifications() -> Events:
        async for change in changes(assistant, functions):
            yield "message", change

    return await streamed(request, notifications())


def _answer(responses: list[dict[str, object]], version: str, *, is_batch: bool) -> Response:
    if not responses:  # all requests were cancelled
        return Response(status_code=202) if is_batch else answer({})
    error = responses[0].get("error")
    is_unknown = version == CURRENT and isinstance(error, dict) and error["code"] == UNKNOWN_METHOD
    return answer(responses if is_batch else responses[0], 404 if is_unknown else 200)


def _check_headers(request: Request, message: Message, version: str) -> None:
    """Raise ``RpcError`` if the request is invalid, or if the headers, which proxies rely on, contradict it."""
    said = {"mcp-protocol-version": meta_of(message).get(VERSION, version), "mcp-method": message["method"]}
    if message["method"] == "tools/call":
        said["mcp-name"] = message["params"].get("name")
    elif message["method"] in TASK_METHODS:
        said["mcp-name"] = message["params"].get("taskId", "")
    for header, value in said.items():
        if _decoded(request.headers.get(header, "")) != value:
            raise RpcError(WRONG_HEADER, f"the header {header} does not match the message")
        if version != CURRENT:  # nobody knows which other headers that version has
            break
    check(message, version)


def _decoded(value: str) -> str:
    """Decode a header value, which is in base64 if it is not ASCII."""
    if not (value.startswith("=?base64?") and value.endswith("?=")):
        return value
    try:
        return base64.b64decode(value[9:-2], validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        return ""


async def no_login_page(_: Request) -> Response:
    """Assistants look for a login page here if their token is refused."""
    return Response(status_code=404)


routes: Final = [Route("/mcp", receive, methods=["POST"]), Route("/mcp", notify, methods=["GET"])]
open_routes: Final = [Route("/.well-known/{rest:path}", no_login_page)]
