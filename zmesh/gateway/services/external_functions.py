"""Lets gateway clients in any language serve functions. Calls use the protocol of docs/spec/14-functions.md."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from zmesh.base.model import DESCRIPTION_HASH_KEY, AgentMessage
from zmesh.errors import ExpectedError, InvalidArguments, UsageError
from zmesh.frontend.errors import ClientError, ExternalWorkerLost
from zmesh.frontend.json_input import decode_json
from zmesh.functions.catalog import DESCRIBE, MAX_DESCRIPTION_BYTES, hash_of
from zmesh.gateway.services.subscriptions import OFFER, ClientSubscriptions
from zmesh.gateway.validation import SchemaValidator
from zmesh.messaging.routes.router import CONCURRENCY_KEY
from zmesh.messaging.rpc.slots import Slots
from zmesh.node.network import node_of
from zmesh.serialization.encoding import Mismatch, as_json, is_json, write

if TYPE_CHECKING:
    from zmesh.base.process.tasks import Tasks
    from zmesh.frontend.authorization import ClientRights
    from zmesh.messaging.outbox import ReceivedMessage

# This is the maximum number of concurrent calls per function. It bounds the memory that their arguments use.
MAX_CONCURRENCY: Final = 1000
# A declaration of arguments counts as a JSON Schema only if it has one of these keywords.
OBJECT_KEYWORDS: Final = frozenset(
    {"type", "properties", "required", "additionalProperties", "$ref", "allOf", "anyOf", "oneOf"}
)

# ``invoke(message, arguments, release)`` sends a call to the gateway client, and yields the result or the stream's
# items. When the client stops working on the call, ``invoke`` must call ``release`` once to free the concurrency slot.
# A failed call raises ``ClientError`` or ``ExternalWorkerLost``.
Invoke = Callable[[AgentMessage, bytes, Callable[[], None]], AsyncGenerator[bytes]]


class FunctionDeclaration(Struct, frozen=True, forbid_unknown_fields=True):
    """A gateway client's description of a function that it serves. See ``FunctionInfo`` for the first five fields."""

    description: str = ""
    stream: bool = False
    arguments: dict[str, Any] = {}
    result: dict[str, Any] = {}
    raises: tuple[str, ...] = ()
    concurrency: Annotated[int, Meta(ge=1, le=MAX_CONCURRENCY)] | None = None
    encoding: Literal["json", "msgpack"] = "json"


class ExternalFunction:
    """A proxy for a function that is implemented by a gateway client.

    The rest of the mesh sees an ordinary zmesh function. The proxy forwards each call to the client with ``invoke``. It
    validates arguments and results, converts between JSON and MessagePack, and limits concurrency.
    """

    def __init__(
        self,
        rights: ClientRights,
        name: str,
        declared: FunctionDeclaration,
        invoke: Invoke,
        tasks: Tasks,
        on_pause: Callable[[str], None],
    ) -> None:
        """Start serving the function. Raises ``NetworkError`` if it cannot be served.

        If the access policy later forbids serving the function, ``on_pause`` is called with the reason.
        """
        rights.decide(OFFER, name)  # Raises ``Refused`` if the client may not serve this function.
        self.name = name
        self._declared = declared
        self._invoke = invoke
        self._tasks = tasks
        self._uses_json = declared.encoding == "json"

        # Describe the function first. That rejects oversized schemas before validators are built from them.
        self._description = _describe(name, declared)
        self._arguments = SchemaValidator({"type": "object"} | declared.arguments, f"'arguments' of {name}")
        self._result = SchemaValidator(declared.result, f"'result' of {name}")

        node = node_of(rights.network)
        self._clock = node.plane.runtime.clock
        self._max_bytes = node.config.max_message_bytes
        self._slots = Slots(declared.concurrency or MAX_CONCURRENCY, self._clock)

        metadata = {DESCRIPTION_HASH_KEY: hash_of(self._description), "token": rights.name}
        if declared.concurrency:
            metadata[CONCURRENCY_KEY] = str(declared.concurrency)
        # Calls that wait for a slot occupy a handler too, so the agent needs more handlers than slots.
        max_handlers = node.config.handler_concurrency + (declared.concurrency or 0)
        handler: Any = self._handle
        self.agent = node.agent_manager.register(
            agent_id=None,
            capabilities=[name],
            handler=handler,
            metadata=metadata,
            health=None,
            weight=1,
            concurrency=max_handlers,
            name=f"function {name}",
        )
        node.agent_manager.slot_server.add(self.agent.agent_id, self._slots)
        self._history = node.plane.runtime.history.series(name, "calls")
        # This object removes the agent's capability while the client is away, or may not serve the function.
        self._subscriptions = ClientSubscriptions(rights, self.agent, tasks, on_pause)

    @property
    def has_waiting_calls(self) -> bool:
        """Whether a call waits for a concurrency slot."""
        return self._slots.has_waiting_calls

    def set_away(self, *, is_away: bool) -> None:
        """Pause or resume serving. While ``is_away`` is true, the function is unlisted and gets no calls."""
        self._subscriptions.set_away(is_away=is_away)

    def close(self) -> None:
        """Stop serving. This does not end the calls in progress: the owner of this object must make them fail."""
        self.set_away(is_away=True)
        self._subscriptions.close()
        self._tasks.spawn(self.agent.close())

    async def _handle(self, message: ReceivedMessage) -> bytes | AsyncGenerator[bytes] | None:
        if message.to_agent is None:  # A broadcast is not a call.
            return None
        if message.payload == DESCRIBE:
            # A request for the description runs nothing, so free any slot that its caller has reserved.
            self._slots.forgo(message)
            return self._description
        if message.is_stream:
            return self._results(message)

        # The caller wants one reply, so the items of a stream are collected: as a MessagePack array, or as JSON lines.
        results = []
        size = 0
        async with aclosing(self._results(message)) as items:
            async for item in items:
                results.append(item)
                size += len(item)
                if size > self._max_bytes:
                    raise ClientError(f"the result exceeds {self._max_bytes} bytes: read it as a stream")
        if self._declared.stream and not is_json(message.payload):
            return write([msgspec.Raw(item) for item in results])
        return b"".join(results)

    async def _results(self, message: ReceivedMessage) -> AsyncGenerator[bytes]:
        """Run one call, and yield the result or the stream's items in the caller's encoding."""
        began = self._clock()
        try:
            arguments = self._checked_arguments(message)
            await self._slots.enter(message)
            # The function may have been paused or closed while the call waited for its slot. Its agent then has no
            # capability.
            if not self.agent.capabilities:
                self._slots.leave()
                raise ExternalWorkerLost
            async with aclosing(self._invoke(message, arguments, self._slots.leave)) as results:
                async for result in results:
                    yield self._checked_result(result, to_json=is_json(message.payload))
        except Exception as error:
            # A client reports its error as "Name: message".
            name = None
            text = ""
            if isinstance(error, ClientError):
                name, _, text = str(error).partition(": ")
            # A declared error is a normal outcome, and is not counted as a failure.
            if name in self._declared.raises:
                self._history.record(began)
                raise ExpectedError(name, text) from None
            self._history.record_error(began)
            if name == InvalidArguments.__name__:
                raise InvalidArguments(f"{self.name}: {text}") from None
            raise
        self._history.record(began)

    def _checked_arguments(self, message: ReceivedMessage) -> bytes:
        payload = message.payload or b"{}"
        try:
            return _converted(payload, self._arguments, from_json=is_json(payload), to_json=self._uses_json)
        except Mismatch as error:
            self._slots.forgo(message)
            problem = error.problem if error.path else f"the arguments are invalid: {error.problem}"
            raise InvalidArguments.at(self.name, error.path, problem) from None

    def _checked_result(self, payload: bytes, *, to_json: bool) -> bytes:
        payload = payload or write(None, self._uses_json)
        try:
            result = _converted(payload, self._result, from_json=self._uses_json, to_json=to_json)
        except Mismatch as error:
            raise ClientError(f"the result of {self.name} is invalid: {error}") from None
        return result + b"\n" if to_json and self._declared.stream else result


def _converted(payload: bytes, validator: SchemaValidator, *, from_json: bool, to_json: bool) -> bytes:
    """Validate a payload, and return it as JSON or MessagePack. Raises ``Mismatch`` if the payload is invalid."""
    text = payload if from_json else as_json(payload, is_json=False)
    try:
        value = validator.validate(decode_json(msgspec.json.decode, text), len(text))
    except msgspec.DecodeError as error:
        raise Mismatch("", str(error)) from None
    return write(value, to_json) if from_json or to_json else payload


def _describe(name: str, declared: FunctionDeclaration) -> bytes:
    # A client might declare ``{"a": "number"}`` instead of a real JSON Schema. Reject that mistake. Otherwise, "a"
    # would be ignored as an unknown keyword, and any arguments would pass validation.
    is_schema = not declared.arguments or not OBJECT_KEYWORDS.isdisjoint(declared.arguments)
    if not is_schema or declared.arguments.get("type", "object") != "object":
        raise UsageError(
            f"'arguments' of {name} must be the schema of an object, with a property for each parameter, as in "
            '{"type": "object", "properties": {"a": {"type": "number"}}}'
        )
    fields = {
        "name": name,
        "description": declared.description,
        "stream": declared.stream,
        "arguments": {"type": "object", "properties": {}} | declared.arguments,
        "result": declared.result,
        "raises": declared.raises,
    }
    try:
        description = write(fields, as_json=True)
    except Mismatch as error:
        raise UsageError(f"the declaration of {name} cannot be serialized as JSON: {error}") from None
    if len(description) > MAX_DESCRIPTION_BYTES:
        raise UsageError(f"the declaration of {name} exceeds {MAX_DESCRIPTION_BYTES} bytes: shorten its schemas")
    return description
