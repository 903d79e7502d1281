"""The messages between a client and the gateway over a WebSocket (docs/reference/websocket.md).

Each message of the protocol is an *op*. Either side starts an operation, such as a request, with an ``id`` of its
choice, and the other side's answers repeat that ``id``. Both sides therefore use the same classes for answers.

A ``Codec`` encodes ops as JSON or MessagePack. An encoded op is a *line*, and one WebSocket message can have several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, Protocol, cast

import msgpack
import msgspec
from msgspec import Meta, Struct

from zmesh import (
    AgentMessage,
    AgentNode,
    Choice,
    ConsistencyLevel,
    Encoding,
    MessagePriority,
    MessageType,
    NodeInfo,
    RegistryEventKind,
)
from zmesh.errors import MessageTooLarge, UsageError
from zmesh.frontend.json_input import TOO_DEEP, decode_json
from zmesh.gateway.services.external_functions import FunctionDeclaration
from zmesh.gateway.services.values import Format, encoding_of, value_fields

VERSION: Final = 1
MAX_PAYLOAD_BYTES: Final = 1024 * 1024
# A subscription with ``newest`` gets one message at a time, so that message may be larger. A raw 720p image fits.
MAX_NEWEST_BYTES: Final = 4 * MAX_PAYLOAD_BYTES
# A line is one encoded op.
type Line = str | bytes
JSON_PROTOCOL: Final = "zmesh-v1"
MSGPACK_PROTOCOL: Final = "zmesh-v1-msgpack"


def op_name(name: str) -> str:
    """The name of an op, derived from its class."""
    return name.removesuffix("Op").lower()


class _Op(Struct, tag_field="op", tag=op_name, omit_defaults=True, gc=False, rename={"from_agent": "from"}):
    """Base of all structures of the protocol. The field ``op`` has the class's name in lower case."""


class _FromClient(_Op, forbid_unknown_fields=True):
    """Rejects unknown fields, so that a misspelt argument is not silently ignored."""


def check_size(what: str, payload: bytes) -> bytes:
    """Raise ``MessageTooLarge`` if a payload is too large for the WebSocket."""
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise MessageTooLarge(
            f"{what} has {len(payload)} bytes, but the WebSocket limit is {MAX_PAYLOAD_BYTES}: send it in parts, as a "
            "stream, or over HTTP"
        )
    return payload


def check_content(text: str | None, data: bytes | None) -> bytes:
    """The payload of a message, from its text or its data.

    Raises ``UsageError`` if it has both, and ``MessageTooLarge`` if it exceeds the limit.
    """
    if text is not None and data is not None:
        raise UsageError("a payload must be either 'text' or 'data' (base64 in JSON), not both")
    return check_size("this payload", data if data is not None else (text or "").encode())


def encoding_in(sent: ToAgentOp | PublishOp | BroadcastOp | AnswerOp, payload: bytes) -> Encoding:
    """The encoding of an op's payload. Without a format, ``data`` is opaque."""
    if not sent.format and sent.text is None:
        return encoding_of(payload, "bytes")
    return encoding_of(payload, sent.format)


def format_fields(codec: Codec, message: AgentMessage) -> dict[str, Any]:
    """The format of a message, and its value if the client cannot read that from ``text`` or ``data``."""
    # A packed payload is MessagePack, which the gateway converts for a JSON client.
    if message.encoding is Encoding.PACKED and codec.subprotocol == JSON_PROTOCOL:
        return value_fields(message)
    return {"format": message.encoding.name.lower()} if message.encoding else {}


class _WithValue(_Op, kw_only=True):
    """Base of the ops that carry a message of the mesh: see ``format_fields``."""

    format: Format | None = None
    value: msgspec.Raw = msgspec.Raw()
    value_error: str = ""
    # The message's remaining fields are included if the client has asked for details in ``hello``.
    details: dict[str, object] | None = None
    # Only a durable message has these two: the unique id of its send, and the number of its delivery, from 1.
    durable_id: str = ""
    attempt: int = 0


# -- start of a connection ---------------------------------------------------------------------------------------------


class HelloOp(_FromClient):
    """The first message of every connection."""

    # The token may be omitted if the HTTP request had one.
    token: str = ""
    # To resume a session, the client names it, and says how many messages it has received in it.
    session: str = ""
    received: int = 0
    # A client that receives messages asks for an agent of its own, which the next three fields describe.
    agent: bool = False
    capabilities: tuple[str, ...] = ()
    metadata: dict[str, str] = {}
    # Without an id, the gateway chooses an unused one.
    agent_id: str | int | None = None
    # With details, messages come with all their fields, and values with their versions and conflicts.
    details: bool = False


class SessionLimits(Struct):
    """The limits of a session."""

    # This many requests, streams, subscriptions and writes may be open at once.
    open: int
    # The payload of one message may have this size.
    payload_bytes: int
    # Each side must send an ``ack`` after it has received this many messages.
    unacknowledged: int
    # After a disconnect, the session waits this long for a new connection.
    window_s: float
    # Once this many bytes wait for the client, further group messages are dropped and counted.
    buffer_bytes: int


class WelcomeOp(_Op):
    """The answer to ``hello``."""

    version: int
    session: str  # The session's id is a secret.
    # This is true if a previous session continues.
    resumed: bool
    # The gateway has received this many messages from the client in this session.
    received: int
    # The gateway runs on the node with this name.
    node: str
    # The client's agent has this id, which is empty if there is no agent.
    agent: str
    limits: SessionLimits
    # The client's token stays valid for this long.
    expires_in_s: float


class ByeOp(_Op):
    """The last op before the gateway closes a connection."""

    # ``error`` is a name for programs, such as NotLetIn, and ``text`` explains it to people.
    error: str
    text: str


class TokenOp(_FromClient):
    """Replaces the token before it expires."""

    id: int
    token: str


class AckOp(_FromClient):
    """The number of messages received in this session."""

    count: int


class PingOp(_FromClient):
    """Requests an ``ack``."""


# -- messages in both directions ---------------------------------------------------------------------------------------


class AnswerOp(_WithValue):
    """The answer to a request."""

    id: int
    # A client leaves the sender empty.
    from_agent: str = ""
    text: str | None = None
    data: bytes | None = None


class ItemOp(_Op):
    """One item of a stream."""

    id: int
    text: str | None = None
    data: bytes | None = None


class EndOp(_Op):
    """The end of a stream."""

    id: int


class TakenOp(_Op):
    """How many items of a stream its reader has used. The writer may be ``ahead`` items, or 1 MiB, ahead of this."""

    id: int
    count: int


class ProgressOp(_Op):
    """The progress of a request."""

    id: int
    fraction: float | None = None
    text: str = ""


class DoneOp(_Op):
    """A message was handled, or an operation is complete."""

    id: int
    # The id of the sent message can be passed to ``zmesh why``.
    message_id: str = ""
    # The answer to ``token`` has the remaining lifetime of the new token.
    expires_in_s: float | None = None
    # A durable message also has this id, which is unique for each send.
    durable_id: str = ""


class ErrorOp(_Op):
    """The operation ``id`` has failed. Without an ``id``, it is about the connection or an unreadable message."""

    # ``error`` is a name for programs, such as RequestTimeout, and ``text`` explains it to people.
    error: str
    text: str
    id: int | None = None


class CancelOp(_Op):
    """Cancels an operation whose result is no longer needed, or a subscription."""

    id: int


# A client sends these ops when it handles a message, so their ids are those that the gateway has chosen.
HANDLER_OPS: Final = (AnswerOp, ItemOp, EndOp, ProgressOp, DoneOp, ErrorOp)


# -- requests of a client ----------------------------------------------------------------------------------------------


class ToAgentOp(_FromClient):
    """Base of the messages to an agent."""

    id: int
    # The destination is an agent's id, or a capability.
    to: str | int
    text: str | None = None
    data: bytes | None = None
    # By default, agents are chosen in turn, and a function's call goes to a free worker.
    choice: Choice | None = None
    key: str = ""
    priority: MessagePriority = MessagePriority.NORMAL
    format: Format | None = None


class RequestOp(ToAgentOp):
    """Send a request. The gateway responds with ``answer`` or ``error``."""

    timeout_s: float | None = None
    idle_timeout_s: float | None = None
    idempotent: bool = False
    progress: bool = False


class StreamOp(ToAgentOp):
    """Request a stream. The gateway sends one ``item`` for each item, and then ``end`` or ``error``."""

    # The gateway may send this many items beyond those that the client has reported as ``taken``.
    ahead: int = 256
    timeout_s: float | None = None
    idle_timeout_s: float | None = None
    # With ``resume``, the stream of a resumable handler continues after the handler's node is lost.
    resume: bool = False
    idempotent: bool = False


class SendOp(ToAgentOp):
    """Send a one-way message.

    The gateway responds with ``done`` once the message is sent or, if it is durable, stored on disk.
    """

    ttl_ms: int = 0
    durable: bool = False
    message_type: MessageType = MessageType.COMMAND
    message_id: str | None = None
    timestamp: int | None = None


class BroadcastOp(_FromClient):
    """Send to every other agent. Answered like ``send``."""

    id: int
    text: str | None = None
    data: bytes | None = None
    priority: MessagePriority = MessagePriority.NORMAL
    format: Format | None = None
    ttl_ms: int = 0
    message_type: MessageType = MessageType.BROADCAST
    message_id: str | None = None
    timestamp: int | None = None


class PublishOp(_FromClient):
    """Publish a message to a group. Answered like ``send``."""

    id: int
    group: str
    text: str | None = None
    data: bytes | None = None
    key: str = ""
    durable: bool = False
    priority: MessagePriority = MessagePriority.NORMAL
    format: Format | None = None
    retain: bool = False
    ttl_s: float | None = None


class ClearRetainedOp(_FromClient, tag="clear_retained"):
    """Remove the retained value of a group and key."""

    id: int
    group: str
    key: str = ""


class JoinOp(_FromClient):
    """Receive the messages of a group, or of all groups that match a pattern, as ``published``."""

    id: int
    group: str
    # The client first gets this many retained messages or, with ``last_values``, all of them.
    last: int = 0
    last_values: bool = False
    queue: str | None = None
    # With ``newest``, the client gets one message at a time, and superseded messages are dropped.
    newest: bool = False
    durable: bool = False


class LeaveOp(_FromClient):
    """Leave a group."""

    id: int
    group: str


class ServeOp(_FromClient):
    """Serve a function until ``cancel``. Answered by ``serving``, after which calls arrive as ``message``."""

    id: int
    name: str
    function: FunctionDeclaration = FunctionDeclaration()


class WatchOp(_FromClient):
    """Receive the shared values whose keys begin with ``prefix``, and each change, as ``value``, until ``cancel``.

    For strong consistency, this watches only the key ``prefix``.
    """

    id: int
    prefix: str = ""
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL


class PresenceOp(_FromClient):
    """Receive all nodes and agents, and each change, as ``change``, until ``cancel``."""

    id: int


class GetOp(_FromClient):
    """Read a shared value. Answered by ``value``."""

    id: int
    key: str
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL


class PutOp(_FromClient):
    """Write a shared value. With ``seen``, it only replaces the version that the client has read."""

    id: int
    key: str
    text: str | None = None
    data: bytes | None = None
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    ttl_s: float | None = None
    # The client copies this vector clock from the ``value`` op that it has read.
    seen: dict[str, Annotated[int, Meta(ge=0, le=2**63 - 1)]] | None = None


class AddOp(_FromClient):
    """Add to a shared counter. Answered by ``value``."""

    id: int
    key: str
    amount: int = 1


class DeleteOp(_FromClient):
    """Remove a shared value."""

    id: int
    key: str
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL


class KeysOp(_FromClient):
    """List the keys that begin with ``prefix``. Answered by ``keys``."""

    id: int
    prefix: str = ""


# -- messages to a client ----------------------------------------------------------------------------------------------


class MessageOp(_WithValue):
    """A message to the client's agent, which responds with ``done``.

    It responds to a request with ``answer``, or with ``item``s and ``end``.
    """

    id: int
    from_agent: str
    node: str
    # The kind is "message", "request" or "stream".
    kind: str
    text: str | None = None
    data: bytes | None = None
    # The group is set if the message reached the client as a member of a queue group.
    group: str | None = None
    key: str = ""
    # The requester will wait this long.
    timeout_s: float | None = None
    # A resumed stream skips this many items, which the requester already has.
    offset: int = 0
    # The function's name is set if the message calls a function that the client serves.
    function: str = ""
    # An event of a durable queue group repeats the ``group`` of the client's ``join``.
    subscription: str = ""


class ServingOp(_Op):
    """The function of a ``serve`` op can now be called."""

    id: int


class PublishedOp(_WithValue):
    """A message to a group that the client has joined, or without a group, to every agent."""

    from_agent: str
    node: str
    text: str | None = None
    data: bytes | None = None
    group: str | None = None
    key: str = ""
    retained: bool = False
    # If the client has joined with ``newest``, it must acknowledge the message at once to get the next one.
    newest: bool = False


class MissedOp(_Op):
    """The number of a group's messages that were dropped because the client or the gateway was too slow."""

    count: int
    group: str | None = None


class ValueOp(_Op):
    """A shared value. To replace it, the client sends ``seen`` back with ``put``.

    A key without a value has no content.
    """

    id: int
    key: str
    text: str | None = None
    data: bytes | None = None
    seen: dict[str, int] | None = None
    # This has the key's other contents by their kind, such as {"counter": 3}.
    other: dict[str, Any] | None = None
    # ``KeyState.details`` describes these fields.
    details: dict[str, object] | None = None


class KeyListOp(_Op, tag="keys"):
    """The answer to ``keys``."""

    id: int
    keys: list[str]


class AgentRow(Struct, omit_defaults=True):
    """An agent, as shown to clients. Ids are strings, because JavaScript's numbers cannot hold them."""

    agent: str
    node: str
    capabilities: list[str]
    status: str
    metadata: dict[str, str]


class NodeRow(Struct, omit_defaults=True):
    """A node, as shown to clients."""

    node: str
    status: str
    address: str = ""
    zone: str = ""
    relays: tuple[str, ...] = ()


class ChangeOp(_Op):
    """A change of a node, or of an agent on it."""

    id: int
    kind: RegistryEventKind
    node: NodeRow
    agent: AgentRow | None = None
    reason: str = ""


def agent_row(agent: AgentNode) -> AgentRow:
    return AgentRow(str(agent.agent_id), agent.node_id, agent.capabilities, agent.status.value, dict(agent.metadata))


def node_row(node: NodeInfo) -> NodeRow:
    return NodeRow(node.node_id, node.status.value, node.address, node.zone, node.relays)


# -- encodings ---------------------------------------------------------------------------------------------------------

type FromClient = (
    HelloOp
    | TokenOp
    | AckOp
    | PingOp
    | AnswerOp
    | ItemOp
    | EndOp
    | TakenOp
    | ProgressOp
    | DoneOp
    | ErrorOp
    | CancelOp
    | RequestOp
    | StreamOp
    | SendOp
    | BroadcastOp
    | PublishOp
    | ClearRetainedOp
    | JoinOp
    | LeaveOp
    | ServeOp
    | WatchOp
    | PresenceOp
    | GetOp
    | PutOp
    | AddOp
    | DeleteOp
    | KeysOp
)


class Codec(Protocol):
    """Encodes and decodes ops. A WebSocket message has one or more ``lines``, which are encoded ops."""

    subprotocol: str

    def encode(self, op: Struct) -> Line:
        """Encode one op."""

    def split(self, received: Line) -> Iterable[Line]:
        """Split a WebSocket message into its ops. Raises ``msgspec.DecodeError`` if the last one is incomplete."""

    def decode(self, line: Line) -> FromClient:
        """Decode one op of a client. Raises ``msgspec.DecodeError``, ``msgspec.ValidationError``."""

    def message(self, lines: Sequence[Line]) -> dict[str, object]:
        """The event with which an ASGI server sends one WebSocket message."""


class JsonCodec:
    """One line of JSON for each op."""

    subprotocol = JSON_PROTOCOL

    def __init__(self) -> None:
        self._encode = msgspec.json.Encoder().encode
        self._decode: Callable[[Line], FromClient] = msgspec.json.Decoder[FromClient](FromClient).decode

    def decode(self, line: Line) -> FromClient:
        return decode_json(self._decode, line)

    def encode(self, op: Struct) -> Line:
        return self._encode(op).decode()

    def split(self, received: Line) -> Iterable[Line]:
        try:
            text = received if isinstance(received, str) else received.decode()
        except UnicodeDecodeError as error:
            raise msgspec.DecodeError(
                f"{error}: to send binary data, connect with the subprotocol {MSGPACK_PROTOCOL}"
            ) from None
        if "\n" not in text:
            return (text,)
        return [line for line in text.split("\n") if line]

    def message(self, lines: Sequence[Line]) -> dict[str, object]:
        text = lines[0] if len(lines) == 1 else "\n".join(cast("Sequence[str]", lines))
        return {"type": "websocket.send", "text": text}


class MsgpackCodec:
    """One MessagePack object for each op."""

    subprotocol = MSGPACK_PROTOCOL

    def __init__(self) -> None:
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder[FromClient](FromClient).decode

    def encode(self, op: Struct) -> Line:
        return self._encode(op)

    def decode(self, line: Line) -> FromClient:
        try:
            # This codec's ``split`` always yields bytes.
            return self._decode(cast("bytes", line))
        except RecursionError:
            raise msgspec.DecodeError(f"the WebSocket message is {TOO_DEEP}") from None
        except UnicodeError as error:
            raise msgspec.DecodeError(f"a string in the WebSocket message is not valid UTF-8: {error}") from None

    def split(self, received: Line) -> Iterable[Line]:
        data = received if isinstance(received, bytes) else received.encode()
        unpacker = msgpack.Unpacker(max_buffer_size=len(data))
        unpacker.feed(data)
        begin = 0
        while begin < len(data):
            try:
                unpacker.skip()
            except msgpack.StackError:
                raise msgspec.DecodeError(f"the WebSocket message at byte {begin} is {TOO_DEEP}") from None
            except (msgpack.OutOfData, ValueError) as error:
                raise msgspec.DecodeError(f"there is no complete MessagePack object at byte {begin}") from error
            yield data[begin : unpacker.tell()]
            begin = unpacker.tell()

    def message(self, lines: Sequence[Line]) -> dict[str, object]:
        data = lines[0] if len(lines) == 1 else b"".join(cast("Sequence[bytes]", lines))
        return {"type": "websocket.send", "bytes": data}


CODECS: Final[Mapping[str, Codec]] = {JSON_PROTOCOL: JsonCodec(), MSGPACK_PROTOCOL: MsgpackCodec()}
