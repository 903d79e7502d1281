"""The HTTP API for nodes, messages, groups and shared state, below ``/v1/``.

Its operations match the commands of ``zmesh`` with the same names. OpenAPI shows the names and docstrings of the
handlers and of the response structures, so those names are part of the API.

``@operation`` (``operations.py``) takes a handler's method, path, class of query parameters, and type of response. A
dict in place of that type describes a stream of server-sent events, by their names. The *caller* is the owner of the
request's token.

``suggesting_names`` rewords the errors of its block for the caller: for an unknown destination, it suggests similar
names.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmesh import (
    Agent,
    AgentMessage,
    AgentNode,
    Capability,
    Choice,
    FunctionInfo,
    MessagePriority,
    MessageTooLarge,
    NodeInfo,
    Overflow,
    Progress,
    RegistryEvent,
    RequestOptions,
    UsageError,
)
from zmesh.base.model import Encoding, payload_fields
from zmesh.base.wildcards import mqtt_hint
from zmesh.frontend import topics
from zmesh.frontend.authorization import act_to_join
from zmesh.frontend.errors import KeyNotFound, Unauthenticated
from zmesh.frontend.events import message_numbers
from zmesh.frontend.json_input import for_json
from zmesh.frontend.state import STRONG, ClientState
from zmesh.frontend.topics import ClientFeed, prepare_publish, publish_payload
from zmesh.gateway.http.context import audited_call, authenticate, caller_of, gateway_of
from zmesh.gateway.http.openapi import add_functions
from zmesh.gateway.http.operations import OPERATIONS, Payload, QueryParams, openapi_document, operation
from zmesh.gateway.http.sse import EVENTS, Events, event_stream, json_lines_stream, while_connected
from zmesh.gateway.limits import PayloadReservation
from zmesh.gateway.services.agents import checked_destination, durable_fields
from zmesh.gateway.services.functions import (
    call_function,
    function_at,
    functions_for,
    has_single_result,
    is_hidden,
    suggesting_names,
    visible_events,
    with_progress,
)
from zmesh.gateway.services.payloads import for_message, for_request
from zmesh.gateway.services.values import MEDIA_TYPES, Format, encoding_of, json_of, value_fields
from zmesh.node.network import node_of
from zmesh.serialization.encoding import Mismatch, is_json
from zmesh.topics.backend import SubscribeOptions, publish_options

Seconds = Annotated[float, Meta(gt=0)]
# An upload fails if no data arrives for this long.
BODY_IDLE_TIMEOUT_S: Final = 30.0
JSON_TYPE: Final = "application/json"
MSGPACK_TYPE: Final = "application/vnd.msgpack"


class NoParams(QueryParams, frozen=True):
    """No parameters."""


def json_response(value: object, status: int = 200) -> Response:
    """Respond with a value as JSON."""
    return Response(msgspec.json.encode(value), status, media_type=JSON_TYPE)


def payload_response(request: Request, payload: bytes, headers: dict[str, str] | None = None) -> Response:
    """Respond with bytes, and the media type that fits them: a JSON object or list, plain text, or bytes.

    The payload counts against the gateway's memory limit, because the caller may read it slowly. Raises ``Overloaded``
    if there is no room, and ``Unauthenticated`` if the caller's token is no longer valid.
    """
    caller_of(request).check_valid()
    reservation: PayloadReservation = request.scope["state"]["body"]
    reservation.grow(len(payload))
    media_type = "text/plain; charset=utf-8"
    try:
        payload.decode()
        if payload[:1] in (b"{", b"["):
            msgspec.json.decode(payload, type=msgspec.Raw)
            media_type = JSON_TYPE
    except UnicodeDecodeError:
        media_type = "application/octet-stream"
    except msgspec.DecodeError, RecursionError:
        pass
    return Response(payload, headers=headers, media_type=media_type)


async def read_body(request: Request) -> bytes:
    """Read the payload of a request. Raises ``MessageTooLarge``, ``Overloaded``, ``UsageError``."""
    max_bytes = gateway_of(request).network.config.max_message_bytes
    reservation: PayloadReservation = request.scope["state"]["body"]
    parts = bytearray()
    declared = request.headers.get("content-length", "0")
    # Refuse a declared excess before the client sends it.
    if declared.isdecimal() and int(declared) > max_bytes:
        raise MessageTooLarge(f"the payload exceeds this gateway's limit of {max_bytes:,} bytes")
    try:
        async with asyncio.timeout(BODY_IDLE_TIMEOUT_S) as limit:
            async for part in request.stream():
                # Count these bytes against the gateway's memory limit.
                reservation.grow(len(part))
                parts += part
                if len(parts) > max_bytes:
                    raise MessageTooLarge(f"the payload exceeds this gateway's limit of {max_bytes:,} bytes")
                limit.reschedule(asyncio.get_running_loop().time() + BODY_IDLE_TIMEOUT_S)
    except TimeoutError:
        raise UsageError(f"timed out reading the request body: no data for {BODY_IDLE_TIMEOUT_S:g} s") from None
    # The token may have expired during a long upload.
    caller_of(request).check_valid()
    return bytes(parts)


# -- nodes and agents --------------------------------------------------------------------------------------------------


class AgentsParams(QueryParams, frozen=True):
    capability: Annotated[str | None, Meta(description="only agents with this capability")] = None


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change of a node or an agent."""

    kind: str
    node: NodeInfo
    agent: AgentNode | None = None
    reason: str = ""


@operation("GET", "/v1/nodes", NoParams, list[NodeInfo])
async def nodes(request: Request, _: NoParams) -> Response:
    """The nodes of the mesh."""
    return json_response(gateway_of(request).network.registry.nodes())


@operation("GET", "/v1/agents", AgentsParams, list[AgentNode])
async def agents(request: Request, params: AgentsParams) -> Response:
    """The agents of the mesh."""
    found = gateway_of(request).network.registry.agents(capability=params.capability)
    return json_response([agent for agent in found if not is_hidden(caller_of(request), agent)])


@operation("GET", "/v1/functions", NoParams, list[FunctionInfo])
async def functions(request: Request, _: NoParams) -> Response:
    """The functions that you may call, with the JSON schemas of their arguments and results."""
    return json_response(await functions_for(caller_of(request)))


@operation("GET", "/v1/events", NoParams, {"change": Change})
async def events(request: Request, _: NoParams) -> Response:
    """List the nodes and agents, then report each change."""

    async def changes() -> Events:
        async with contextlib.aclosing(visible_events(caller_of(request))) as found:
            async for event in found:
                yield "change", _change(event)

    return await event_stream(request, changes())


def _change(event: RegistryEvent) -> Change:
    return Change(event.kind.name.lower(), event.node, event.agent, event.reason)


# -- messages ----------------------------------------------------------------------------------------------------------


class ChoiceParams(QueryParams, frozen=True):
    """The parameters for choosing an agent by capability."""

    choice: Annotated[Choice, Meta(description="load-balancing strategy for choosing an agent with the capability")] = (
        Choice.ROUND_ROBIN
    )
    key: Annotated[
        str, Meta(description="for the rendezvous and sticky strategies: the same key goes to the same agent")
    ] = ""


class RequestParams(ChoiceParams, frozen=True):
    timeout_s: Annotated[Seconds | None, Meta(description="how long to wait for the reply")] = None
    idempotent: Annotated[
        bool, Meta(description="the request may be retried on another agent if the first is lost")
    ] = False


class StreamParams(RequestParams, frozen=True):
    idle_timeout_s: Annotated[
        Seconds | None, Meta(description="idle timeout: the longest time without a reply or progress")
    ] = None


Priority = Annotated[
    Literal["low", "normal", "high", "critical"],
    Meta(description="messages with a higher priority are delivered first"),
]


class SendParams(ChoiceParams, frozen=True):
    durable: Annotated[
        bool, Meta(description="store the message first, so that it is delivered even after restarts")
    ] = False
    until: Annotated[
        Literal["sent", "delivered", "handled"],
        Meta(
            description=(
                "when to respond: immediately, when the receiver's node has the message, or when the handler has "
                "returned"
            )
        ),
    ] = "sent"
    timeout_s: Annotated[Seconds, Meta(description="how long to wait for the state that `until` selects")] = 10.0
    priority: Priority = "normal"
    ttl_ms: Annotated[
        int, Meta(ge=0, description="drop the message if it is not delivered within this time; 0 means no limit")
    ] = 0


class Sent(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message that was sent."""

    message_id: str  # This id can be passed to ``zmesh why``.
    durable_id: Annotated[str, Meta(description="the unique id of the send, if the message is durable")] = ""


class Item(msgspec.Struct, frozen=True):
    """One item of a stream."""

    payload: str
    encoding: Literal["utf-8", "base64"]


def destination_of(request: Request, params: ChoiceParams) -> int | Capability:
    """The destination of a message, if the caller may send there. Raises ``Refused``, ``UsageError``."""
    choice = params.choice if "choice" in request.query_params else None
    return checked_destination(caller_of(request), request.path_params["to"], choice, params.key)


def _encoding_of(request: Request, body: bytes) -> Encoding:
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    return encoding_of(body, MEDIA_TYPES.get(media_type))


@operation("POST", "/v1/request/{to:path}", RequestParams, Payload, has_body=True)
async def request(request: Request, params: RequestParams) -> Response:
    """Send a request to an agent, and return its answer.

    ``to`` is the id of an agent, a capability, or the name of a function. If you disconnect, the handler is cancelled.
    """
    to = destination_of(request, params)
    payload = await read_body(request)
    network = gateway_of(request).network
    caller = caller_of(request)
    agent = await gateway_of(request).agent_of(caller)
    timeout_s = params.timeout_s or network.config.request_timeout_s
    # Wait for a worker that is being reloaded, because the form of the response depends on what it serves.
    await node_of(network).initial_sync.wait_for_reload(to, timeout_s)
    # MessagePack from a client must not choose the classes that a function builds (``services/payloads.py``).
    payload = for_request(network, to, payload)

    wants_events = EVENTS in request.headers.get("accept", "")
    # Most calls need no search for the function and its description.
    is_plain_call = not wants_events and has_single_result(network, to)
    function = None if is_plain_call else function_at(network, to)
    is_function = is_plain_call or function is not None

    # A call in JSON gets a streamed response if the client asks for events, or if the function returns a stream.
    if function is not None and is_json(payload):
        # The list has one description, or none if no worker has described the function in time.
        descriptions = await network.functions(function)
        for info in descriptions:
            if wants_events:
                return await event_stream(request, _call_events(request, agent, to, info, payload, params))
            if info.stream:
                return await json_lines_stream(request, _call_events(request, agent, to, info, payload, params))

    # Every other request gets a single reply.
    options: RequestOptions = {"idempotent": True} if params.idempotent else {}
    if not is_function:
        options["encoding"] = _encoding_of(request, payload)
    with audited_call(request, request.path_params["to"]), suggesting_names(caller, to, timeout_s):
        reply = await while_connected(request, agent.request(to, payload, timeout_s=timeout_s, **options))

    # A function replies in the encoding of its arguments. Any other agent declares the encoding of its reply.
    headers = {"Zmesh-Agent": str(reply.from_agent)}
    if is_function:
        headers["Content-Type"] = JSON_TYPE if is_json(payload) else MSGPACK_TYPE
    elif reply.encoding is Encoding.JSON:
        headers["Content-Type"] = JSON_TYPE
    elif reply.encoding is Encoding.PACKED:
        return _packed_response(request, reply, headers, request_encoding=options["encoding"])
    return payload_response(request, reply.payload, headers)


def _packed_response(
    request: Request, reply: AgentMessage, headers: dict[str, str], *, request_encoding: Encoding
) -> Response:
    """Respond with a MessagePack reply. A client that has not sent MessagePack gets JSON, if the value converts."""
    if request_encoding is not Encoding.PACKED:
        with contextlib.suppress(Mismatch):
            return payload_response(request, json_of(reply), headers | {"Content-Type": JSON_TYPE})
    return payload_response(request, reply.payload, headers | {"Content-Type": MSGPACK_TYPE})


async def _call_events(
    request: Request, agent: Agent, to: int | Capability, info: FunctionInfo, arguments: bytes, params: RequestParams
) -> Events:
    """Call a function, and yield its progress and results as events. Without ``timeout_s``, an idle timeout applies."""
    idle_s = None if params.timeout_s else gateway_of(request).network.config.request_timeout_s
    call = partial(
        call_function,
        agent,
        to,
        info,
        arguments,
        timeout_s=params.timeout_s,
        idle_timeout_s=idle_s,
        idempotent=params.idempotent,
    )
    has_progress = EVENTS in request.headers.get("accept", "")
    with audited_call(request, info.name), suggesting_names(caller_of(request), to, params.timeout_s):
        async with contextlib.aclosing(with_progress(call) if has_progress else call()) as values:
            async for value in values:
                if isinstance(value, Progress):
                    yield "progress", msgspec.structs.asdict(value)
                else:
                    yield "item" if info.stream else "result", value


@operation("POST", "/v1/stream/{to:path}", StreamParams, {"item": Item}, has_body=True)
async def stream(request: Request, params: StreamParams) -> Response:
    """Send a request to an agent, and return its answer as a stream of items."""
    to = destination_of(request, params)
    payload = await read_body(request)
    agent = await gateway_of(request).agent_of(caller_of(request))

    async def items() -> Events:
        with suggesting_names(caller_of(request), to):
            async with agent.stream(
                to,
                for_request(gateway_of(request).network, to, payload),
                timeout_s=params.timeout_s,
                idle_timeout_s=params.idle_timeout_s,
                idempotent=params.idempotent,
                encoding=_encoding_of(request, payload),
            ) as found:
                async for item in found:
                    yield "item", payload_fields(item)

    return await event_stream(request, items())


@operation("POST", "/v1/send/{to:path}", SendParams, Sent, status=202, has_body=True)
async def send(request: Request, params: SendParams) -> Response:
    """Send a message to an agent."""
    to = destination_of(request, params)
    payload = for_message(await read_body(request))
    agent = await gateway_of(request).agent_of(caller_of(request))
    priority = MessagePriority[params.priority.upper()]
    with suggesting_names(caller_of(request), to):
        receipt = await agent.send(
            to,
            payload,
            priority=priority,
            ttl_ms=params.ttl_ms,
            durable=params.durable,
            encoding=_encoding_of(request, payload),
        )
    if params.until == "delivered":
        await while_connected(request, receipt.delivered(params.timeout_s))
    elif params.until == "handled":
        await while_connected(request, receipt.handled(params.timeout_s))
    return json_response(Sent(receipt.message_id, receipt.durable_id), 202)


# -- groups ------------------------------------------------------------------------------------------------------------


class EventKeyParams(QueryParams, frozen=True):
    key: Annotated[str, Meta(description="the message key: publishers retain the last message of each key")] = ""


class PublishParams(EventKeyParams, frozen=True):
    durable: Annotated[
        bool, Meta(description="store a copy for each subscriber, so that it is delivered even after restarts")
    ] = False
    priority: Priority = "normal"
    retain: Annotated[bool, Meta(description="keep the value in the mesh for subscribers with last_values")] = False
    ttl_s: Annotated[Seconds | None, Meta(description="expire the retained value after this time")] = None


class ListenParams(QueryParams, frozen=True):
    last: Annotated[int, Meta(ge=0, description="start with this many retained messages")] = 0
    last_values: Annotated[bool, Meta(description="start with the last retained message of each key")] = False
    newest: Annotated[
        bool, Meta(description="skip superseded messages: after each event, send only the newest message")
    ] = False
    queue: Annotated[str | None, Meta(description="a queue group, of which one member gets each message")] = None
    durable: Annotated[bool, Meta(description="keep durable messages for the queue while it has no member")] = False


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """A message published to a group."""

    message_id: str
    from_agent: int
    from_node: str | None
    group: str | None
    key: str
    # This is true if the message was published before the listener joined.
    retained: bool
    payload: str
    encoding: Literal["utf-8", "base64"]
    format: Annotated[Format, Meta(description="how the publisher has encoded the payload")] = "bytes"
    value: Annotated[Any, Meta(description="the decoded payload, unless its format is bytes")] = None
    value_error: Annotated[str, Meta(description="why the payload could not be decoded")] = ""
    durable_id: Annotated[str, Meta(description="the id of a durable message, the same in each redelivery")] = ""
    attempt: Annotated[int, Meta(description="which delivery of a durable message this is")] = 1


class Missed(msgspec.Struct, frozen=True):
    """The number of messages lost because this listener was too slow."""

    count: int


@operation("POST", "/v1/publish/{group:path}", PublishParams, Sent, status=202, has_body=True)
async def publish(request: Request, params: PublishParams) -> Response:
    """Publish a message to a group."""
    group = request.path_params["group"]
    await prepare_publish(caller_of(request), group)
    payload = for_message(await read_body(request))
    agent = await gateway_of(request).agent_of(caller_of(request))
    priority = MessagePriority[params.priority.upper()]
    options = publish_options(retain=params.retain, ttl_s=params.ttl_s, durable=params.durable)
    encoding = _encoding_of(request, payload)
    network = gateway_of(request).network
    receipt = await publish_payload(network, agent, group, payload, encoding, params.key, options, priority)
    return json_response(Sent(receipt.message_id, receipt.durable_id), 202)


@operation("POST", "/v1/clear_retained/{group:path}", EventKeyParams, None)
async def clear_retained(request: Request, params: EventKeyParams) -> Response:
    """Remove the retained value of a group and key."""
    await topics.clear_retained(caller_of(request), request.path_params["group"], params.key)
    return json_response(None)


@operation("GET", "/v1/listen/{group:path}", ListenParams, {"message": Message, "missed": Missed})
async def listen(request: Request, params: ListenParams) -> Response:
    """Receive the messages that are published to a group, or to all groups that match a pattern: ``sensors.>``."""
    group = request.path_params["group"]
    caller_of(request).check(act_to_join(params.queue), group)
    return await event_stream(request, _group_events(request, group, params))


async def _group_events(request: Request, group: str, params: ListenParams) -> Events:
    """Subscribe to a group for as long as the client listens, and yield its messages as events."""
    # The feed buffers this client's messages. In a burst, it borrows memory from a pool that all clients share.
    pool = gateway_of(request).burst_pool
    feed = ClientFeed(caller_of(request), Overflow.DROP_OLDEST, message_numbers(), pool, sorts_by_priority=True)

    def add(message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        # With ``newest``, the handler waits until its message is sent, so that the next message is the latest one.
        return feed.buffer.add(message, waits=params.newest and message.group is not None)

    options = SubscribeOptions(
        group,
        queue=params.queue,
        newest=params.newest,
        last_values=params.last_values,
        durable=params.durable,
        last=params.last,
    )
    # A member of a queue group takes one message at a time, and leaves the others to the rest of its group.
    concurrency = None if params.queue is None else 1
    async with feed.subscribed(options, add, {"kind": "gateway"}, concurrency):
        # Warn a client that has used MQTT's wildcards, which are ordinary characters in zmesh.
        hint = mqtt_hint(group)
        if hint:
            # An event without a name is sent as a comment.
            yield "", f" {hint}"
        while True:
            entry = await feed.buffer.take()
            # An integer is a number of messages that were dropped.
            if isinstance(entry, int):
                yield "missed", Missed(entry)
            else:
                yield "message", _message_fields(entry.message)
                # The client cannot acknowledge an event, so the message counts as handled once it is sent.
                feed.mark_sent(entry)


def _message_fields(message: AgentMessage) -> dict[str, object]:
    return {
        "message_id": message.message_id,
        "from_agent": message.from_agent,
        "from_node": message.sender_node,
        "group": message.group,
        "key": message.key,
        "retained": message.retained,
        **durable_fields(message),
        **payload_fields(message.payload),
        **value_fields(message),
    }


# -- shared state ------------------------------------------------------------------------------------------------------


class StrongParams(QueryParams, frozen=True):
    strong: Annotated[bool, Meta(description="write a strong key, or find a key of state.strong()")] = False


class ListParams(StrongParams, frozen=True):
    prefix: Annotated[str, Meta(description="only keys with this prefix")] = ""


class PutParams(StrongParams, frozen=True):
    ttl_s: Annotated[Seconds | None, Meta(description="expire the key after this time")] = None


class AddParams(QueryParams, frozen=True):
    add: Annotated[int, Meta(description="the amount to add; may be negative")] = 1


class Value(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a key: ``payload`` for bytes, ``value`` for everything else.

    Without a ``kind``, the key has no value. The kind ``unavailable`` means that it cannot be read now.
    """

    key: str
    kind: str = ""
    value: Any = None
    payload: str | None = None
    encoding: Literal["utf-8", "base64"] | None = None


class Written(msgspec.Struct, frozen=True):
    """A key was written. Versions grow with each write to the key, or to any key of the Raft store.

    The version is 0 if you may not read the key.
    """

    key: str
    version: int


class Deleted(msgspec.Struct, frozen=True):
    """A key was removed. ``was_there`` is always true if you may not read it."""

    key: str
    was_there: bool


def _value(key: str, kind: str, value: object) -> Value:
    if isinstance(value, bytes):
        return msgspec.convert({"key": key, "kind": kind, **payload_fields(value)}, Value)
    return Value(key, kind, for_json(value))


def _state_of(request: Request) -> ClientState:
    return ClientState(caller_of(request))


@operation("GET", "/v1/state", ListParams, list[Value])
async def state(request: Request, params: ListParams) -> Response:
    """The keys of shared state that you may read, with their values."""
    return json_response(
        [_value(*item) for item in await _state_of(request).items(params.prefix, is_strong=params.strong)]
    )


@operation("GET", "/v1/state/{key:path}", StrongParams, Payload)
async def value(request: Request, params: StrongParams) -> Response:
    """The value of a key: bytes unchanged, everything else as JSON."""
    key = request.path_params["key"]
    headers: dict[str, str] = {}
    found: object
    if params.strong:
        item = await _state_of(request).get_strong(key)
        if item is None:
            raise KeyNotFound(f"the key {key!r} does not exist")
        found, revision = item
        if revision:
            headers["ETag"] = f'"{revision}"'
    else:
        kinds = await _state_of(request).contents(key)
        if not kinds:
            raise KeyNotFound(f"the key {key!r} does not exist: for a key of state.strong(), add ?strong=true")
        # A key can have several kinds of contents. Prefer the value that ``put`` wrote.
        found = kinds.get("versioned", next(iter(kinds.values())))
    if isinstance(found, bytes):
        return payload_response(request, found, headers)
    return json_response(for_json(found))


def _expected_revision(request: Request, params: StrongParams) -> int | None:
    """The revision that a strong key must still have; 0 means that it must not exist. Raises ``UsageError``."""
    if_none_match = request.headers.get("if-none-match")
    if_match = request.headers.get("if-match")
    if if_match is None and if_none_match is None:
        return None
    if not params.strong:
        raise UsageError("conditional writes are only supported for strongly consistent keys: add ?strong=true")
    if if_none_match == "*":
        return 0
    if if_match is None:
        raise UsageError(f"If-None-Match must be * (the key must not exist yet), not {if_none_match!r:.80}")
    # Proxies that compress responses add the prefix W/ to an ETag.
    revision = if_match.strip().removeprefix("W/").strip('"')
    # A number with fewer than 20 digits fits into 64 bits.
    if not (revision.isascii() and revision.isdecimal() and len(revision) < 20):
        raise UsageError(f"If-Match must be the ETag that the key was read with, not {if_match!r:.80}")
    return int(revision)


@operation("PUT", "/v1/state/{key:path}", PutParams, Written, has_body=True)
async def put(request: Request, params: PutParams) -> Response:
    """Write bytes under a key.

    A strong key can be written only if nobody has changed it: send the ``ETag`` that it was read with as ``If-Match``,
    or ``If-None-Match: *`` for a key that must be new. Else the status is 412. For this you must be allowed to read it.
    """
    key = request.path_params["key"]
    store = _state_of(request)
    store.check_write(key)
    payload = await read_body(request)
    # Conditions are optional. Without either header, the revision is None, and the key is simply overwritten.
    revision = _expected_revision(request, params)
    if params.strong:
        written = await store.put_strong(key, payload, ttl_s=params.ttl_s, revision=revision)
    else:
        written = await store.replace(key, payload, ttl_s=params.ttl_s)
    return json_response(Written(key, written.version))


@operation("DELETE", "/v1/state/{key:path}", StrongParams, Deleted)
async def delete(request: Request, params: StrongParams) -> Response:
    """Remove a key. With ``If-Match``, a strong key is only removed if it has not changed."""
    key = request.path_params["key"]
    store = _state_of(request)
    revision = _expected_revision(request, params)
    if params.strong:
        was_there = await store.delete_strong(key, revision=revision)
    else:
        was_there = await store.delete(key)
    return json_response(Deleted(key, was_there))


@operation("POST", "/v1/counter/{key:path}", AddParams, int | None)
async def counter(request: Request, params: AddParams) -> Response:
    """Add to a counter, and return its value: null if you may write but not read it."""
    return json_response(await _state_of(request).add(request.path_params["key"], params.add))


@operation("GET", "/v1/watch", ListParams, {"value": Value})
async def watch(request: Request, params: ListParams) -> Response:
    """List the keys with this prefix and their values, then report each change. ``strong`` watches one whole key."""
    store = _state_of(request)
    changes = _strong_changes(store, params.prefix) if params.strong else _changes(store, params.prefix)
    return await event_stream(request, changes)


async def _changes(store: ClientState, prefix: str) -> Events:
    async with contextlib.aclosing(store.watch(prefix)) as changes:
        async for key, contents in changes:
            if not contents:
                yield "value", Value(key)
            for kind, found in contents.items():
                yield "value", _value(key, kind, found)


async def _strong_changes(store: ClientState, key: str) -> Events:
    async with contextlib.aclosing(store.watch_strong(key)) as values:
        async for found in values:
            yield "value", _value(key, "" if found is None else STRONG, found)


# -- routes that need no token -----------------------------------------------------------------------------------------


async def openapi(request: Request) -> Response:
    """Serve the OpenAPI document. It needs no token; with one, it also has the functions that the token may call."""
    gateway = gateway_of(request)
    described = {**openapi_document(OPERATIONS), "servers": [{"url": request.scope.get("root_path") or "/"}]}
    described["info"]["description"] = "Request this document with a valid token to include the mesh's functions."
    _, _, token = request.headers.get("authorization", "").partition(" ")
    if token.strip() and gateway.network.is_joined:
        with contextlib.suppress(Unauthenticated):
            caller = authenticate(request)
            gateway.load.count(caller.name)  # Applies the token's rate limit.
            add_functions(described, await functions_for(caller))
            del described["info"]["description"]
    return json_response(described)


async def health(request: Request) -> Response:
    """For health probes, which have no token: 200 while this node is in the mesh, else 503."""
    is_ready = gateway_of(request).network.is_joined
    return json_response({"ready": is_ready}, HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE)


open_routes: Final = [Route("/openapi.json", openapi), Route("/health", health)]
