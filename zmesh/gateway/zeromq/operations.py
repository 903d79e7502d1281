"""What a ZeroMQ client can request: a call of any function, or a built-in service such as ``zmesh.publish``.

A built-in service looks like a function. Its arguments are one JSON object or MessagePack map, and it replies in the
same encoding. ``_SERVICES`` has the services, each with the class of its arguments.

Three services are not in that table, because they never finish: ``zmesh.subscribe``, ``zmesh.register`` and
``zmesh.watch``. They send each event, message or change as a partial reply, until the connection closes.

Clients speak *Majordomo*, the ZeroMQ Guide's protocol for requests to named services. A *lane* is a series of writes
that run in order, independently of the client's other lanes.

MessagePack from Python callers can name classes for the receiver to build. A gateway client must not choose classes, so
its payloads pass through ``for_request`` or ``for_message``, which make the receiver ignore such names.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NoReturn

from zmesh import (
    Agent,
    Capability,
    Choice,
    ConsistencyLevel,
    Encoding,
    HandlerFailed,
    NetworkError,
    NotJoined,
    UnknownAgent,
    UnknownFunction,
    UsageError,
)
from zmesh.base.model import AgentMessage, encoded_answer
from zmesh.base.process.tasks import TIMER_RESOLUTION_S
from zmesh.frontend.authorization import act_to_join
from zmesh.frontend.errors import KeyNotFound, error_of_handler
from zmesh.frontend.events import EventBuffer, message_numbers
from zmesh.frontend.state import ClientState, KeyState, WriteResult
from zmesh.frontend.topics import clear_retained, prepare_publish, publish_payload
from zmesh.gateway.services import agents, functions
from zmesh.gateway.services.jobs import ClientJobs
from zmesh.gateway.services.payloads import expects_packed, for_message, for_request, pack_text
from zmesh.gateway.services.values import value_to_store
from zmesh.gateway.websocket.messages import agent_row
from zmesh.gateway.zeromq.agents import RegisterArguments, ZeromqAgent
from zmesh.gateway.zeromq.arguments import (
    AckArguments,
    AddArguments,
    BroadcastArguments,
    CallOptionsFrame,
    ClearRetainedArguments,
    GetArguments,
    JobCancelArguments,
    JobIdArguments,
    JobResultArguments,
    KeyArguments,
    PrefixArguments,
    PublishArguments,
    PutArguments,
    RequestArguments,
    SendArguments,
    ServiceArguments,
    SpawnArguments,
    WatchArguments,
)
from zmesh.gateway.zeromq.delivery import ZeromqSubscription
from zmesh.gateway.zeromq.messages import (
    MajordomoRequest,
    SendPart,
    SubscribeArguments,
    content_fields,
    decode_map,
    message_fields,
    stored_fields,
)
from zmesh.security import Act
from zmesh.serialization.encoding import is_json, write
from zmesh.topics.backend import publish_options

if TYPE_CHECKING:
    from zmesh.frontend.authorization import Caller
    from zmesh.gateway.services.gateway import Gateway

ACK: Final = b"zmesh.ack"
LANES: Final = b"zmesh.lanes"  # This asks the session to turn lanes on.
ABANDON: Final = b"zmesh.abandon"  # This tells the session that the client no longer waits for a reply.
SUBSCRIBE: Final = b"zmesh.subscribe"
REGISTER: Final = b"zmesh.register"
WATCH: Final = b"zmesh.watch"
ENDLESS_SERVICES: Final = frozenset({SUBSCRIBE, REGISTER, WATCH})
# These requests are the writes. They run in order within a connection, or within a lane (see ``MajordomoSession``).
# They still run after the connection has closed.
WRITES: Final = frozenset(
    {
        b"zmesh.publish",
        b"zmesh.send",
        b"zmesh.broadcast",
        b"zmesh.put",
        b"zmesh.add",
        b"zmesh.delete",
        b"zmesh.spawn",
        b"zmesh.clear_retained",
    }
)
# An acknowledgement also runs after its connection has closed. It is not ordered with the writes, because a write may
# be waiting for that very acknowledgement.
SURVIVE_CLOSE: Final = WRITES | {ACK}
RECONNECT_S: Final = 10.0  # After the frontend's start, the workers and agents of its last run get this long to return.
LAST_WRITES_S: Final = 5.0  # An agent outlasts its connection by at most this time, to send its last messages.


# -- performing requests -----------------------------------------------------------------------------------------------


class MajordomoOperations:
    """Performs the requests of one client, with its rights.

    ``perform`` is the entry point. The method of a built-in service takes the decoded arguments, ``given``, and the
    encoding of the request, and returns the value of the reply.

    A client can become unreachable while its connection stays open. Others may then take over from its agents and its
    members of queue groups. Those are closed, and are created again when the client returns.
    """

    def __init__(self, gateway: Gateway, caller: Caller, last_writes: Callable[[], Awaitable[None]]) -> None:
        """``last_writes`` waits for the requests that still run after the connection has closed."""
        self._wait_for_last_writes = last_writes
        self._reconnect_deadline = gateway.started_at + RECONNECT_S
        self._gateway = gateway
        self._network = gateway.network
        self._caller = caller
        self._jobs = ClientJobs(caller)
        # ``keeps_packed`` returns stored MessagePack as it is, instead of converting it to JSON.
        self._state = ClientState(caller, keeps_packed=True)
        # This agent sends for a client that has registered none. It is fetched on first use.
        self._token_agent: Agent | None = None
        self._agents_by_id: dict[int, Agent] = {}
        self._subscriptions: dict[MajordomoRequest, ZeromqSubscription] = {}
        # ``zmesh.ack`` finds a message in these buffers by its number.
        self._buffers: list[EventBuffer] = []
        self._message_numbers = message_numbers()
        self._is_reachable = asyncio.Event()
        # Each agent and subscription runs in a timeout without a deadline. Making that timeout expire cancels it.
        self._cancel_scopes: dict[asyncio.Timeout, ZeromqAgent | ZeromqSubscription] = {}

    # -- outages -------------------------------------------------------------------------------------------------------

    def set_reachable(self, *, is_reachable: bool) -> None:
        """Stop or resume giving work to the client's agents and subscriptions. An outage calls this repeatedly."""
        if is_reachable:
            self._is_reachable.set()
        else:
            self._is_reachable.clear()
        for scope, receiver in self._cancel_scopes.items():
            if not scope.expired():
                receiver.set_away(is_away=not is_reachable)
                if receiver.must_end():
                    scope.reschedule(0)

    @asynccontextmanager
    async def _suspended_on_takeover(self, receiver: ZeromqAgent | ZeromqSubscription) -> AsyncIterator[None]:
        """Cancel the block if others take over from an unreachable client, and then wait for the client's return."""
        scope = asyncio.timeout(None)
        self._cancel_scopes[scope] = receiver
        try:
            async with scope:
                yield
        except TimeoutError:
            if not scope.expired():
                raise
        finally:
            del self._cancel_scopes[scope]
        await self._is_reachable.wait()

    # -- dispatch ------------------------------------------------------------------------------------------------------

    async def perform(self, request: MajordomoRequest, send_parts: Callable[..., Awaitable[None]]) -> bytes | None:
        """Return the body of the final reply, or None if the client wants none. Raises ``NetworkError``."""
        self._caller.check_valid()
        name = request.service.decode(errors="replace")

        # Only calls of functions may have a frame of options. For a built-in service, that is an error, raised below.
        if name in _SERVICES and not request.options:
            as_json = is_json(request.arguments)
            arguments_class, method = _SERVICES[name]
            given: object = decode_map(request.arguments, arguments_class, name)
            result = await method(self, given, Encoding.JSON if as_json else Encoding.PACKED)
            wants_reply = getattr(given, "reply", True)
            return write(result, as_json) if wants_reply else None

        # Names with "mmi." belong to Majordomo's management interface. Names without "zmesh." are functions.
        send_part = partial(send_parts, request)
        if name.startswith("mmi."):
            return self._answer_management_query(name, request.arguments.decode(errors="replace"))
        if not name.startswith("zmesh."):
            return await self._call(name, request, send_part)

        if request.service in ENDLESS_SERVICES and not request.options:
            await self._serve_forever(name, request, send_part)
        raise _service_error(name, request)

    async def _serve_forever(self, name: str, request: MajordomoRequest, send_part: SendPart) -> NoReturn:
        """Perform one of the three requests that never finish."""
        if not request.has_parts:
            raise UsageError(f"{name} replies in parts: use a DEALER socket, and the header 'MDPC02'")
        encoding = Encoding.JSON if is_json(request.arguments) else Encoding.PACKED
        if request.service == REGISTER:
            await self._register(decode_map(request.arguments, RegisterArguments, name), encoding, send_part)
        elif request.service == WATCH:
            await self._watch(decode_map(request.arguments, WatchArguments, name), encoding, send_part)
        else:
            await self._subscribe(request, encoding, send_part)

    # -- calls and queries ---------------------------------------------------------------------------------------------

    def _answer_management_query(self, service: str, function: str) -> bytes:
        """Tell the client whether it can call a function, with the status codes of rfc.zeromq.org/spec/8."""
        if service != "mmi.service":
            return b"501"
        is_offered = self._network.registry.is_offered(function) and self._caller.may(Act.ASK, function)
        return b"200" if is_offered and functions.may_node_ask(self._network, function) else b"404"

    async def _wait_for_reconnect(self, to: int | Capability, timeout_s: float | None) -> float | None:
        """Shortly after the gateway's start, wait for a destination whose ZeroMQ client may not have reconnected yet.

        Only a call with a timeout waits. Returns what is left of that timeout.
        """
        began = monotonic()
        if timeout_s is None or not 0 < timeout_s < inf:
            return timeout_s
        if began >= self._reconnect_deadline:
            return timeout_s
        registry = self._network.registry

        def is_known() -> bool:
            return registry.home_of(to) is not None if isinstance(to, int) else registry.is_offered(to.name)

        await registry.table.wait_at_most(is_known, min(timeout_s, self._reconnect_deadline - began), "the call waited")
        return max(timeout_s - (monotonic() - began), TIMER_RESOLUTION_S)

    async def _call(self, name: str, request: MajordomoRequest, send_part: SendPart) -> bytes:
        """Call a function, and return its result. A stream's items go out as partial replies, and its result is b""."""
        self._caller.check(Act.ASK, name)
        options = (
            decode_map(request.options, CallOptionsFrame, "the options") if request.options else CallOptionsFrame()
        )
        to = Capability(name, Choice.LEAST_OUTSTANDING)
        timeout_s = await self._wait_for_reconnect(to, options.timeout_s)
        sender = await self._sender()
        payload = for_request(self._network, to, request.arguments)
        try:
            if request.has_parts and (await functions.function_named(self._caller, name)).stream:
                async with sender.stream(to, payload, timeout_s=timeout_s, idempotent=options.idempotent) as items:
                    async for item in items:
                        # Trailing whitespace means nothing in JSON, but in MessagePack the same bytes are data.
                        await send_part(item.rstrip() if is_json(payload) else item)
                return b""
            if not request.options:  # This takes the fast path of requests.
                return (await sender.request(to, payload)).payload
            return (await sender.request(to, payload, timeout_s=timeout_s, idempotent=options.idempotent)).payload
        except HandlerFailed as error:
            error.args = (f"{name} raised {error.error_type}: {error.error_text}".removesuffix(": "),)
            raise
        except NetworkError:
            # Raising the error within this block adds similar names to it, if the destination is unknown.
            with functions.suggesting_names(self._caller, to, options.timeout_s):
                raise

    async def _confirm_lanes(self, _: ServiceArguments, __: Encoding) -> None:
        """Answer ``zmesh.lanes``. The session has already turned lanes on when the request arrived."""

    async def _functions(self, _: ServiceArguments, __: Encoding) -> object:
        return await functions.functions_for(self._caller)

    async def _agents(self, _: ServiceArguments, __: Encoding) -> object:
        listed = self._network.registry.agents()
        return [agent_row(agent) for agent in listed if not functions.is_hidden(self._caller, agent)]

    # -- agents --------------------------------------------------------------------------------------------------------

    async def _register(self, given: RegisterArguments, encoding: Encoding, send_part: SendPart) -> NoReturn:
        """Serve ``zmesh.register``. If the agent is replaced in an outage, register it again afterwards."""
        while True:
            client_agent = await ZeromqAgent.register(
                self._caller, given, self._message_numbers, self._gateway.tasks, self._gateway.burst_pool
            )
            async with self._suspended_on_takeover(client_agent):
                await self._serve_agent(client_agent, encoding, send_part)

    async def _serve_agent(self, client_agent: ZeromqAgent, encoding: Encoding, send_part: SendPart) -> NoReturn:
        """Deliver an agent's messages to the client until cancelled, and then close the agent."""
        self._agents_by_id[client_agent.agent.agent_id] = client_agent.agent
        self._buffers.append(client_agent.buffer)
        try:
            await client_agent.deliver(encoding, send_part)
        finally:
            try:
                # Take no new work, but keep the agent for the client's last messages and acknowledgements.
                client_agent.withdraw()
                with suppress(TimeoutError):
                    async with asyncio.timeout(LAST_WRITES_S):
                        await self._wait_for_last_writes()
            finally:
                self._buffers.remove(client_agent.buffer)
                del self._agents_by_id[client_agent.agent.agent_id]
                await client_agent.close()

    def _registered_agent(self, given: int | str | None) -> Agent | None:
        """The registered agent with this id, or by default the connection's first one. Raises ``UnknownAgent``."""
        if given is None:
            return next(iter(self._agents_by_id.values()), None)
        agent = self._agents_by_id.get(agents.parse_agent_id(given))
        if agent is None:
            raise UnknownAgent(f"agent {given} is not registered on this connection: send zmesh.register again")
        return agent

    async def _sender(self, given: int | str | None = None) -> Agent:
        """Return the agent that sends for the client: one that it has registered, or else that of its token."""
        if (client_agent := self._registered_agent(given)) is not None:
            return client_agent
        if self._token_agent is None:
            self._token_agent = await self._gateway.agent_of(self._caller)
        return self._token_agent

    async def _send(self, given: BroadcastArguments, encoding: Encoding) -> object:
        """Serve both ``zmesh.send`` and ``zmesh.broadcast``. A broadcast has no destination."""
        to = None
        durable = False
        if isinstance(given, SendArguments):
            to = agents.checked_destination(self._caller, given.to, given.choice, given.key)
            durable = given.durable
        payload, encoding = given.message_payload(encoding)
        # Await ``_sender`` only if no agent is at hand, which saves a coroutine for each message.
        sender = self._registered_agent(given.from_agent) or self._token_agent
        if sender is None:
            sender = await self._sender()
        try:
            receipt = await agents.send_message(self._caller, sender, to, payload, encoding, given, durable=durable)
        except NetworkError:
            # For a broadcast, the unused agent id 0 stands in as the destination.
            with functions.suggesting_names(self._caller, to or 0):
                raise
        return agents.receipt_fields(receipt) if given.reply else None

    async def _request(self, given: RequestArguments, encoding: Encoding) -> object:
        to = agents.checked_destination(self._caller, given.to, given.choice, given.key)
        payload, payload_encoding = given.message_payload(encoding)
        sender = await self._sender(given.from_agent)
        timeout_s = given.timeout_s
        if timeout_s:
            timeout_s = await self._wait_for_reconnect(to, timeout_s)
        try:
            answer = await sender.request(
                to,
                for_request(self._network, to, payload),
                timeout_s=timeout_s,
                priority=given.priority,
                idempotent=given.idempotent,
                encoding=payload_encoding,
            )
        except NetworkError:
            with functions.suggesting_names(self._caller, to, given.timeout_s):
                raise
        return message_fields(answer, encoding, is_raw=given.raw)

    # -- topics --------------------------------------------------------------------------------------------------------

    async def _publish(self, given: PublishArguments, encoding: Encoding) -> object:
        await prepare_publish(self._caller, given.topic)
        payload, encoding = given.message_payload(encoding)
        sender = await self._sender()
        options = publish_options(retain=given.retain, ttl_s=given.ttl_s, durable=given.durable)
        payload = for_message(payload)
        receipt = await publish_payload(self._network, sender, given.topic, payload, encoding, given.key, options)
        return agents.receipt_fields(receipt)

    async def _clear_retained(self, given: ClearRetainedArguments, _: Encoding) -> None:
        await clear_retained(self._caller, given.topic, given.key)

    async def _subscribe(self, request: MajordomoRequest, encoding: Encoding, send_part: SendPart) -> NoReturn:
        """Serve ``zmesh.subscribe``. If other members take over in an outage, subscribe again afterwards."""
        given = decode_map(request.arguments, SubscribeArguments, SUBSCRIBE.decode())
        if not given.topic:
            raise UsageError("a topic is not a prefix, as it is for a SUB socket: subscribe to '>' for all topics")
        self._caller.check(act_to_join(given.queue), given.topic)
        while True:
            subscription = ZeromqSubscription(self._caller, given, self._message_numbers, self._gateway.burst_pool)
            self._subscriptions[request] = subscription
            self._buffers.append(subscription.buffer)
            async with self._suspended_on_takeover(subscription):
                try:
                    await subscription.run(encoding, send_part)
                finally:
                    self._buffers.remove(subscription.buffer)
                    del self._subscriptions[request]

    def handle_repeated(self, request: MajordomoRequest) -> None:
        """Handle a repeated request. By repeating a subscription, a client confirms that it has read all events."""
        if request in self._subscriptions:
            self._subscriptions[request].confirm()

    # -- acknowledgements ----------------------------------------------------------------------------------------------

    async def _ack(self, given: AckArguments, encoding: Encoding) -> bool:
        numbers = [given.id] if isinstance(given.id, int) else given.id
        were_open = [self._ack_one(number, given, encoding) for number in numbers]
        return all(were_open)

    def _ack_one(self, number: int, given: AckArguments, encoding: Encoding) -> bool:
        """Acknowledge one message. Returns False if no delivered message with this number is still open."""
        for buffer in self._buffers:
            entry = buffer.entries.get(number)
            if entry is not None and entry.is_read:
                answer = self._answer_to(entry.message, given, encoding)
                buffer.end(entry, answer, None if given.error is None else error_of_handler(entry.message, given.error))
                return True
        return False

    def _answer_to(self, request: AgentMessage, given: AckArguments, encoding: Encoding) -> AgentMessage | None:
        """Return the reply that an acknowledgement carries for ``request``, or None if it has no value."""
        if not given.value and given.data is None:
            return None
        payload, encoding = given.message_payload(encoding)
        if encoding is Encoding.JSON and expects_packed(self._network, request):
            return encoded_answer(pack_text(payload.decode(errors="replace"), encoding), Encoding.PACKED)
        return encoded_answer(payload, encoding)

    # -- jobs ----------------------------------------------------------------------------------------------------------

    async def _spawn(self, given: SpawnArguments, _: Encoding) -> object:
        arguments = for_message(bytes(given.arguments))
        job = await self._jobs.spawn(given.function, arguments, job_id=given.id, delay_s=given.delay_s)
        return {"id": job.id, "is_new": job.is_new}

    async def _status(self, given: JobIdArguments, _: Encoding) -> object:
        return (await self._jobs.job(given.id, given.function)).status_at_lookup

    async def _result(self, given: JobResultArguments, encoding: Encoding) -> object:
        job = await self._jobs.job(given.id, given.function)
        return content_fields(await job.result_json(given.timeout_s), Encoding.JSON, encoding)

    async def _cancel(self, given: JobCancelArguments, _: Encoding) -> object:
        return await (await self._jobs.job(given.id, given.function)).cancel(children=given.children)

    # -- shared state --------------------------------------------------------------------------------------------------

    async def _get(self, given: GetArguments, encoding: Encoding) -> object:
        found = await self._state.read(given.key, given.consistency, with_conflicts=given.details)
        if found.value is None:
            raise KeyNotFound(f"the key {given.key!r} has no value with {given.consistency.value} consistency")
        return _key_fields(found, encoding, is_raw=given.raw, with_details=given.details)

    async def _watch(self, given: WatchArguments, encoding: Encoding, send_part: SendPart) -> NoReturn:
        await send_part(write({"watching": given.prefix}, encoding is Encoding.JSON))
        async with aclosing(self._state.watch_values(given.prefix, given.consistency, with_conflicts=True)) as changes:
            async for found in changes:
                item = {"key": found.key, **_key_fields(found, encoding, is_raw=given.raw)}
                # ``other`` has the CRDTs under the same key, such as a counter.
                if found.other:
                    item["other"] = found.other
                await send_part(write(item, encoding is Encoding.JSON))
        raise NotJoined("the gateway's node has left the mesh: repeat the request when it has restarted")

    async def _put(self, given: PutArguments, encoding: Encoding) -> object:
        written = await self._write(given, value_to_store(*given.payload(encoding)))
        if given.details and self._state.may_read(given.key):
            found = await self._state.read_after(given.key, given.consistency, written)
            # The reply always has ``seen``, even if the key has been deleted since the write.
            return {"seen": {}} | _key_fields(found, encoding, is_raw=given.data is not None)
        return {"seen": written.seen}

    async def _write(self, given: PutArguments, data: bytes) -> WriteResult:
        writer = self._registered_agent(given.from_agent)
        agent_id = 0 if writer is None else writer.agent_id
        if given.update:
            if not given.seen:
                raise UsageError("an update needs 'seen': pass that of the value that was read")
            return await self._state.update(
                given.key,
                data,
                given.consistency,
                ttl_s=given.ttl_s,
                seen=given.seen,
                is_merged=given.merged,
                agent_id=agent_id,
            )
        if given.merged:
            raise UsageError("'merged' has no effect without 'update': pass both, or neither")
        # ``seen`` names the version that the client has read. Without it, the write replaces all concurrent values too.
        if given.seen is None and given.consistency is ConsistencyLevel.EVENTUAL:
            return await self._state.replace(given.key, data, ttl_s=given.ttl_s, agent_id=agent_id)
        return await self._state.put(
            given.key, data, given.consistency, ttl_s=given.ttl_s, seen=given.seen, agent_id=agent_id
        )

    async def _add(self, given: AddArguments, _: Encoding) -> object:
        if given.amount == 0:
            return await self._state.count(given.key)
        return await self._state.add(given.key, given.amount)

    async def _delete(self, given: KeyArguments, _: Encoding) -> None:
        await self._state.delete(given.key, given.consistency)

    async def _keys(self, given: PrefixArguments, _: Encoding) -> object:
        return await self._state.keys(given.prefix)


def _service_error(name: str, request: MajordomoRequest) -> NetworkError:
    """Return the error for a request to "zmesh.*" that no built-in service accepts."""
    if request.options:
        return UsageError(f"{name} takes all its arguments in one frame, as a JSON object or a MessagePack map")
    known = ", ".join([*sorted(map(bytes.decode, ENDLESS_SERVICES)), *_SERVICES])
    return UnknownFunction(f"there is no service {name!r}: use {known}")


def _key_fields(found: KeyState, encoding: Encoding, *, is_raw: bool, with_details: bool = True) -> dict[str, object]:
    if found.value is None:
        return {}
    content = partial(stored_fields, target=encoding, is_raw=is_raw)
    return content(found.value.data) | {"seen": found.seen} | (found.details(content) if with_details else {})


_SERVICES: Final[dict[str, tuple[type, Callable[[MajordomoOperations, Any, Encoding], Awaitable[object]]]]] = {
    "zmesh.functions": (ServiceArguments, MajordomoOperations._functions),
    "zmesh.agents": (ServiceArguments, MajordomoOperations._agents),
    "zmesh.publish": (PublishArguments, MajordomoOperations._publish),
    "zmesh.clear_retained": (ClearRetainedArguments, MajordomoOperations._clear_retained),
    "zmesh.send": (SendArguments, MajordomoOperations._send),
    "zmesh.broadcast": (BroadcastArguments, MajordomoOperations._send),
    "zmesh.request": (RequestArguments, MajordomoOperations._request),
    "zmesh.ack": (AckArguments, MajordomoOperations._ack),
    "zmesh.lanes": (ServiceArguments, MajordomoOperations._confirm_lanes),
    "zmesh.spawn": (SpawnArguments, MajordomoOperations._spawn),
    "zmesh.status": (JobIdArguments, MajordomoOperations._status),
    "zmesh.result": (JobResultArguments, MajordomoOperations._result),
    "zmesh.cancel": (JobCancelArguments, MajordomoOperations._cancel),
    "zmesh.get": (GetArguments, MajordomoOperations._get),
    "zmesh.put": (PutArguments, MajordomoOperations._put),
    "zmesh.add": (AddArguments, MajordomoOperations._add),
    "zmesh.delete": (KeyArguments, MajordomoOperations._delete),
    "zmesh.keys": (PrefixArguments, MajordomoOperations._keys),
}
