"""What a ZeroMQ client can request: a call of any function, or a built-in service such as ``zmesh.publish``.

A built-in service looks like a function. Its arguments are one JSON object or MessagePack map, and it replies in the
same encoding. ``_SERVICES`` has the services, each with the class of its arguments.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import msgspec
from msgspec import Raw, Struct

from zmesh import (
    Agent,
    Capability,
    Choice,
    ConsistencyLevel,
    Encoding,
    HandlerFailed,
    InvalidArguments,
    NetworkError,
    UnknownFunction,
    UsageError,
)
from zmesh.functions.encoding import is_json, write
from zmesh.gateway.errors import ClientError, KeyNotFound
from zmesh.gateway.services import functions
from zmesh.gateway.services.events import EventBuffer, message_numbers
from zmesh.gateway.services.jobs import ClientJobs
from zmesh.gateway.services.payloads import for_message, for_request
from zmesh.gateway.services.state import ClientState
from zmesh.gateway.services.topics import prepare_publish
from zmesh.gateway.services.values import encoding_of, value_to_store
from zmesh.gateway.websocket.messages import agent_row
from zmesh.gateway.zeromq.delivery import ZeromqSubscription
from zmesh.gateway.zeromq.messages import (
    MajordomoRequest,
    SendPart,
    SubscribeArguments,
    content_fields,
    decode_map,
    stored_fields,
)
from zmesh.security import Act

if TYPE_CHECKING:
    from zmesh.gateway.services.authorization import Caller
    from zmesh.gateway.services.gateway import Gateway

SUBSCRIBE: Final = b"zmesh.subscribe"
# These requests of a connection run in order, and still run after it has closed.
WRITES: Final = frozenset({b"zmesh.publish", b"zmesh.put", b"zmesh.add", b"zmesh.delete", b"zmesh.spawn"})
# An acknowledgement also runs after its connection has closed, but must not wait behind a write that waits for it.
SURVIVE_CLOSE: Final = WRITES | {b"zmesh.ack"}


class _Arguments(Struct, forbid_unknown_fields=True):
    """Rejects unknown fields, so that a misspelled one is not ignored."""


class _CallOptions(_Arguments):
    timeout_s: float | None = None
    idempotent: bool = False


class _WithValue(_Arguments, kw_only=True):
    """A ``value`` in the encoding of the request, or opaque ``data``."""

    value: Raw = Raw()
    data: bytes | None = None

    def payload(self, encoding: Encoding) -> tuple[bytes, Encoding]:
        if bool(self.value) == (self.data is not None):
            raise InvalidArguments("give either 'value', or 'data' for opaque bytes (base64 in JSON)")
        return (bytes(self.value), encoding) if self.data is None else (self.data, Encoding.BYTES)


class _Publish(_WithValue):
    topic: str
    key: str = ""
    durable: bool = False


class _Ack(_Arguments):
    id: int
    error: Annotated[str, msgspec.Meta(max_length=4096)] | None = None


class _Key(_Arguments):
    key: str
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL


class _Get(_Key):
    raw: bool = False


class _Put(_WithValue):
    key: str
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    ttl_s: float | None = None
    seen: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]] | None = None


class _Add(_Arguments):
    key: str
    amount: int = 1


class _Prefix(_Arguments):
    prefix: str = ""


class _Spawn(_Arguments):
    function: str
    arguments: Raw = Raw()
    id: str | None = None
    delay_s: float | None = None


class _JobId(_Arguments):
    id: str
    function: str | None = None


class _JobResult(_JobId):
    timeout_s: float | None = None


class MajordomoOperations:
    """Performs the requests of one client, with its rights."""

    def __init__(self, gateway: Gateway, caller: Caller) -> None:
        self._gateway = gateway
        self._network = gateway.network
        self._caller = caller
        self._jobs = ClientJobs(caller)
        self._state = ClientState(caller, keeps_packed=True)
        self._agent: Agent | None = None
        self._subscriptions: dict[MajordomoRequest, ZeromqSubscription] = {}
        # ``zmesh.ack`` finds a message in these buffers by its number.
        self._buffers: list[EventBuffer] = []
        self._numbers = message_numbers()

    async def perform(self, request: MajordomoRequest, send_part: SendPart) -> bytes:
        """Return the body of the final reply. Raises ``NetworkError``."""
        self._caller.check_valid()
        name = request.service.decode(errors="replace")
        if name.startswith("mmi."):
            return self._manage(name, request.arguments.decode(errors="replace"))
        if not name.startswith("zmesh."):
            return await self._call(name, request, send_part)
        if request.options:
            raise UsageError(f"{name} takes all its arguments in one frame, as a JSON object or a MessagePack map")
        encoding = Encoding.JSON if is_json(request.arguments) else Encoding.PACKED
        if request.service == SUBSCRIBE:
            if not request.has_parts:
                raise UsageError(f"{name} replies in parts: use a DEALER socket, and the header 'MDPC02'")
            await self._subscribe(request, encoding, send_part)
        if name not in _SERVICES:
            raise UnknownFunction(f"there is no service {name!r}: use zmesh.subscribe, {', '.join(_SERVICES)}")
        kind, perform = _SERVICES[name]
        result = await perform(self, decode_map(request.arguments, kind, name), encoding)
        return write(result, encoding is Encoding.JSON)

    async def _sender(self) -> Agent:
        if self._agent is None:
            self._agent = await self._gateway.agent_of(self._caller)
        return self._agent

    def _manage(self, service: str, function: str) -> bytes:
        """Answer with the status codes of rfc.zeromq.org/spec/8."""
        if service != "mmi.service":
            return b"501"
        return b"200" if self._network.registry.is_offered(function) and self._caller.may(Act.ASK, function) else b"404"

    async def _call(self, name: str, request: MajordomoRequest, send_part: SendPart) -> bytes:
        self._caller.check(Act.ASK, name)
        options = decode_map(request.options, _CallOptions, "the options") if request.options else _CallOptions()
        timeout_s = options.timeout_s
        sender = await self._sender()
        to = Capability(name, Choice.LEAST_OUTSTANDING)
        payload = for_request(self._network, to, request.arguments)
        try:
            if request.has_parts and (await functions.function_named(self._caller, name)).stream:
                async with sender.stream(to, payload, timeout_s=timeout_s, idempotent=options.idempotent) as items:
                    async for item in items:
                        await send_part(item.rstrip() if is_json(payload) else item)
                return b""
            if not request.options:  # This takes the fast path of requests.
                return (await sender.request(to, payload)).payload
            return (await sender.request(to, payload, timeout_s=timeout_s, idempotent=options.idempotent)).payload
        except HandlerFailed as error:
            error.args = (f"{name} raised {error.error_type}: {error.error_text}".removesuffix(": "),)
            raise
        except NetworkError:
            with functions.suggesting_names(self._caller, to, timeout_s):
                raise

    async def _functions(self, _: _Arguments, __: Encoding) -> object:
        return await functions.functions_for(self._caller)

    async def _agents(self, _: _Arguments, __: Encoding) -> object:
        agents = self._network.registry.agents()
        return [agent_row(agent) for agent in agents if not functions.is_hidden(self._caller, agent)]

    # -- topics --------------------------------------------------------------------------------------------------------

    async def _publish(self, given: _Publish, encoding: Encoding) -> object:
        await prepare_publish(self._caller, given.topic)
        payload, encoding = given.payload(encoding)
        if encoding is Encoding.PACKED:
            encoding = encoding_of(payload, "packed")
        sender = await self._sender()
        receipt = await sender.publish(
            given.topic, for_message(payload), key=given.key, durable=given.durable, encoding=encoding
        )
        return {"message_id": receipt.message_id}

    async def _subscribe(self, request: MajordomoRequest, encoding: Encoding, send_part: SendPart) -> NoReturn:
        given = decode_map(request.arguments, SubscribeArguments, SUBSCRIBE.decode())
        if not given.topic:
            raise UsageError("a topic is not a prefix, as it is for a SUB socket: subscribe to '>' for all topics")
        self._caller.check(Act.SUBSCRIBE, given.topic)
        subscription = self._subscriptions[request] = ZeromqSubscription(self._caller, given, self._numbers)
        self._buffers.append(subscription.buffer)
        try:
            await subscription.run(encoding, send_part)
        finally:
            self._buffers.remove(subscription.buffer)
            del self._subscriptions[request]

    def repeat(self, request: MajordomoRequest) -> None:
        """Handle a request that is identical to a running one."""
        if request in self._subscriptions:
            self._subscriptions[request].confirm()

    async def _ack(self, given: _Ack, _: Encoding) -> bool:
        for buffer in self._buffers:
            entry = buffer.entries.get(given.id)
            if entry is not None and entry.is_read:
                buffer.end(entry, error=None if given.error is None else ClientError(given.error))
                return True
        return False

    # -- jobs ----------------------------------------------------------------------------------------------------------

    async def _spawn(self, given: _Spawn, _: Encoding) -> object:
        arguments = for_message(bytes(given.arguments))
        job = await self._jobs.spawn(given.function, arguments, job_id=given.id, delay_s=given.delay_s)
        return {"id": job.id, "is_new": job.is_new}

    async def _status(self, given: _JobId, _: Encoding) -> object:
        return (await self._jobs.job(given.id, given.function)).found

    async def _result(self, given: _JobResult, encoding: Encoding) -> object:
        job = await self._jobs.job(given.id, given.function)
        return content_fields(await job.result_json(given.timeout_s), Encoding.JSON, encoding)

    async def _cancel(self, given: _JobId, _: Encoding) -> object:
        return await (await self._jobs.job(given.id, given.function)).cancel()

    # -- shared state --------------------------------------------------------------------------------------------------

    async def _get(self, given: _Get, encoding: Encoding) -> object:
        found = await self._state.get(given.key, given.consistency)
        if found is None:
            raise KeyNotFound(f"the key {given.key!r} has no value with {given.consistency.value} consistency")
        return stored_fields(found.data, encoding, is_raw=given.raw) | {"seen": found.vector_clock}

    async def _put(self, given: _Put, encoding: Encoding) -> object:
        data = value_to_store(*given.payload(encoding))
        if given.seen is None and given.consistency is ConsistencyLevel.EVENTUAL:
            written = await self._state.replace(given.key, data, ttl_s=given.ttl_s)
        else:
            written = await self._state.put(given.key, data, given.consistency, ttl_s=given.ttl_s, seen=given.seen)
        return {"seen": written.seen}

    async def _add(self, given: _Add, _: Encoding) -> object:
        return await (self._state.add(given.key, given.amount) if given.amount else self._state.count(given.key))

    async def _delete(self, given: _Key, _: Encoding) -> None:
        await self._state.delete(given.key, given.consistency)

    async def _keys(self, given: _Prefix, _: Encoding) -> object:
        return await self._state.keys(given.prefix)


_SERVICES: Final[dict[str, tuple[type, Callable[[MajordomoOperations, Any, Encoding], Awaitable[object]]]]] = {
    "zmesh.functions": (_Arguments, MajordomoOperations._functions),
    "zmesh.agents": (_Arguments, MajordomoOperations._agents),
    "zmesh.publish": (_Publish, MajordomoOperations._publish),
    "zmesh.ack": (_Ack, MajordomoOperations._ack),
    "zmesh.spawn": (_Spawn, MajordomoOperations._spawn),
    "zmesh.status": (_JobId, MajordomoOperations._status),
    "zmesh.result": (_JobResult, MajordomoOperations._result),
    "zmesh.cancel": (_JobId, MajordomoOperations._cancel),
    "zmesh.get": (_Get, MajordomoOperations._get),
    "zmesh.put": (_Put, MajordomoOperations._put),
    "zmesh.add": (_Add, MajordomoOperations._add),
    "zmesh.delete": (_Key, MajordomoOperations._delete),
    "zmesh.keys": (_Prefix, MajordomoOperations._keys),
}
