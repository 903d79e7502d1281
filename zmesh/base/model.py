"""The public data types: agents, nodes, messages.

Units are in the names or in the comments of the fields. Times of the wall clock are in milliseconds since the epoch.
"""

from __future__ import annotations

import base64
import enum
import os
import time
from collections.abc import Callable
from contextvars import ContextVar
from numbers import Real

import msgspec

from zmesh.base.public import exported_from
from zmesh.errors import UsageError

_MAX_U64 = (1 << 64) - 1
_MAX_ID_DIGITS = len(str(_MAX_U64))
_STATE_KEY_BYTES = 500  # the Raft store allows 512, and zmesh puts a prefix before some keys
RESERVED_KEYS = "~"  # the prefix of zmesh's own keys in the shared state
STORE_NODE = "store"  # MACHINE/store runs no user code, so the machine's other nodes leave the Raft replica to it


def now_ms() -> int:
    """The wall clock in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


@exported_from("zmesh")
class NodeStatus(enum.Enum):
    """The state of a node or an agent. Only ACTIVE agents get messages that are sent to a capability."""

    ACTIVE = "active"  # it sends heartbeats, and accepts work
    INACTIVE = "inactive"  # a node that has missed heartbeats, or an agent whose health check fails
    DISCONNECTED = "disconnected"  # declared dead, or it left the mesh
    MAINTENANCE = "maintenance"  # alive, but not chosen for new work


@exported_from("zmesh")
class MessageType(enum.IntEnum):
    """The purpose of a message. The numbers are on the wire."""

    STATE_SYNC = 0  # for programs that exchange state
    COMMAND = 1  # the default of plain messages
    QUERY = 2  # a request
    RESPONSE = 3  # an answer
    HEARTBEAT = 4  # for programs that send their own signs of life
    BROADCAST = 5  # a published or broadcast message


@exported_from("zmesh")
class MessagePriority(enum.IntEnum):
    """Messages of a higher priority overtake those of a lower one. The numbers are on the wire."""

    LOW = 0  # for messages that can wait
    NORMAL = 1  # the default
    HIGH = 2  # passes a link that lower priorities have filled
    CRITICAL = 3  # the same, before HIGH


@exported_from("zmesh")
class Encoding(enum.IntEnum):
    """How a payload is encoded. It is sent beside the payload, whose bytes it never changes.

    Typed subscribers, the command line and the gateway decode a payload by its encoding::

        await agent.publish("sensors.hall", zmesh.pack(50), encoding=zmesh.Encoding.PACKED)

    The numbers are on the wire.
    """

    BYTES = 0
    """Opaque bytes. This is the default, and the encoding of all messages from nodes before version 0.6.0."""
    JSON = 1
    """One JSON value in UTF-8."""
    PACKED = 2
    """One value as ``zmesh.pack`` encodes it, which is MessagePack."""


@exported_from("zmesh")
class MessageState(enum.StrEnum):
    """The delivery state of a message."""

    QUEUED = "queued"  # waiting at the sender
    SENT = "sent"  # sent, but not acknowledged yet
    DELIVERED = "delivered"  # received by the agent's node
    HANDLED = "handled"  # the handler has returned
    FAILED = "failed"  # it will never be handled, or was lost with its receiver's node


@exported_from("zmesh")
class Overflow(enum.Enum):
    """What happens when an agent's mailbox is full."""

    BLOCK = "block"  # senders wait; no message is lost
    DROP_OLDEST = "drop_oldest"  # drop the oldest message of the lowest priority
    DROP_NEWEST = "drop_newest"  # drop the newest message of the lowest priority
    FAIL = "fail"  # the same, and the receipt of the dropped message fails


@exported_from("zmesh")
class ConsistencyLevel(enum.Enum):
    """The consistency of a key in the shared state."""

    EVENTUAL = "eventual"  # a read sees the writes that this node knows
    CAUSAL = "causal"  # the same, and never an effect before its cause
    QUORUM = "quorum"  # a read sees every write that had returned before; needs most replicas
    STRONG = "strong"  # all reads and writes have one order; needs most voters


@exported_from("zmesh")
class Choice(enum.StrEnum):  # strings, because C code hashes them: a Capability is often created for one send
    """How to choose one of the agents with a capability; docs/design/05-routing.md compares the strategies."""

    ROUND_ROBIN = "round-robin"  # each agent in turn
    RANDOM = "random"  # any agent
    LEAST_OUTSTANDING = "least-outstanding"  # the fewest unanswered requests and unacknowledged messages of this node
    POWER_OF_TWO = "power-of-two"  # the less loaded of two random agents, by the load that agents report
    WEIGHTED = "weighted"  # in proportion to the weights that the agents were registered with
    RENDEZVOUS = "rendezvous"  # by ``key``: the same agent for the same key, from every sender
    STICKY = "sticky"  # by ``key``: the agent that got the first message with the key, for as long as it exists
    NEAREST = "nearest"  # agents on this node; if there are none, on this machine, then in this zone, then anywhere


@exported_from("zmesh")
class Capability(msgspec.Struct, frozen=True, cache_hash=True):
    """A destination chosen by what an agent can do, not by its id: ``Capability("summarize")``.

    ``choice`` is the strategy that chooses one of the agents. RENDEZVOUS and STICKY choose by ``key``:
    ``Capability("chat", Choice.STICKY, key="user-7")``. Without a key, STICKY uses the sending agent's id.
    """

    name: str  # as in ``register_agent``
    choice: Choice = Choice.ROUND_ROBIN  # how to choose one of the agents that have it
    key: str = ""  # for RENDEZVOUS and STICKY


def destination(word: str) -> int | Capability:
    """Parse a destination that a user has typed: an agent's id if it is a number, else a capability.

    Raises ``UsageError``.
    """
    if not word:
        raise UsageError("an agent id or a capability must not be empty")
    if not (word.isascii() and word.isdigit()):
        return Capability(word)
    if len(word) > _MAX_ID_DIGITS or not is_agent_id(int(word)):
        shown = word if len(word) <= _MAX_ID_DIGITS else f"{word[:_MAX_ID_DIGITS]}... ({len(word):,} digits)"
        raise UsageError(f"agent id {shown} is too large: ids range from 0 to 2**64 - 1")
    return int(word)


@exported_from("zmesh")
class AgentNode(msgspec.Struct, kw_only=True):
    """One agent, as listed in the registry."""

    node_id: str  # the name of its node
    agent_id: int  # 0 to 2**64 - 1
    address: str = ""  # host of its node, as this process reaches it; "" for an agent of this process
    port: int = 0  # the first port of its node
    capabilities: list[str] = msgspec.field(default_factory=list)  # by which messages can be sent to it
    status: NodeStatus = NodeStatus.ACTIVE  # that of its node, or INACTIVE while the agent's health check fails
    last_heartbeat: int = 0  # of its node, see ``NodeInfo``; ms since the epoch, by this process's clock
    metadata: dict[str, str] = msgspec.field(default_factory=dict)  # as given in ``register_agent``
    healthy: bool = True  # whether its health check passes; true if it has none
    weight: int = 1  # its share of the messages sent with ``Choice.WEIGHTED``


@exported_from("zmesh")
class NodeInfo(msgspec.Struct, kw_only=True, frozen=True):
    """One node, as listed in the registry.

    ``last_heartbeat`` is the time at which this node last received anything from it. It is 0 if this node has only
    heard of it from others; such a node may be listed as ACTIVE for a moment after it has stopped. Each node is
    monitored by only some of the others. For a node that this one does not monitor, it is the time at which a
    neighbour last confirmed the node as a member.
    """

    node_id: str  # its name
    status: NodeStatus  # as this node sees it
    address: str  # its host, as this process reaches it; "" if no address is known
    port: int  # the first of its four ports
    incarnation: int  # ms since the epoch at the node's start; grows with each restart
    last_heartbeat: int  # ms since the epoch, by this process's clock
    agents: tuple[int, ...] = ()  # the ids of its agents
    fingerprint: str = ""  # of its key, for people to compare
    is_self: bool = False  # whether it is this node
    is_client: bool = False  # whether it is a short-lived node, such as that of the command ``zmesh members``
    zone: str = ""  # its location, in its operator's words (``NetworkConfig.zone``)
    # The present connection for messages to it: "unix" (a Unix socket of this machine), "tls", "tcp" (ZeroMQ), or ""
    # for none.
    connection: str = ""
    has_left: bool = False  # whether it left the mesh itself, if ``status`` is DISCONNECTED
    relays: tuple[str, ...] = ()  # its relays, for nodes that cannot connect to it directly
    relay: str = ""  # the one of them through which this node reaches it, which may be this node; "" for a direct path
    is_ephemeral: bool = False  # its machine was admitted with ``zmesh invite --ephemeral``, and is expected to vanish


@exported_from("zmesh")
class MissingNode(msgspec.Struct, kw_only=True, frozen=True):
    """A node that this one cannot reach, because the network between them is cut."""

    node_id: str  # its name
    since_ms: int  # the time of its last sign of life, in ms since the epoch


@exported_from("zmesh")
class MeshStatus(msgspec.Struct, kw_only=True, frozen=True):
    """Whether this node can reach the rest of the mesh. Nodes that left or stopped are not missing."""

    missing: tuple[MissingNode, ...] = ()  # the unreachable nodes, sorted by name
    since_ms: int = 0  # when the mesh was last cut or became whole again, in ms since the epoch; 0: it was never cut
    # Whether enough of the nodes that store the strong keys can be reached. None if there are no strong keys, if an
    # etcd stores them, or if this node does not know.
    has_majority: bool | None = None

    @property
    def is_whole(self) -> bool:
        """Whether no node is missing."""
        return not self.missing


def _random_id() -> str:
    return os.urandom(16).hex()


# Functions that return the time and the id of a new message. A simulation sets its own, so that runs are repeatable.
message_sources: ContextVar[tuple[Callable[[], int], Callable[[], str]]] = ContextVar(
    "message_sources", default=(now_ms, _random_id)
)


def _timestamp() -> int:
    return message_sources.get()[0]()


def _new_message_id() -> str:
    return message_sources.get()[1]()


@exported_from("zmesh")
class AgentMessage(msgspec.Struct, gc=False):
    """A message between agents.

    ``to_agent`` is None for a broadcast. ``ttl`` is in milliseconds, and 0 means no limit. ``timestamp`` is the
    sender's wall clock in milliseconds since the epoch.
    """

    from_agent: int  # the id of the sending agent
    to_agent: int | None = None  # the id of the receiving agent; None for a broadcast
    payload: bytes = b""  # up to ``NetworkConfig.max_message_bytes``
    message_type: MessageType = MessageType.COMMAND  # for your own use; zmesh treats all types alike
    timestamp: int = msgspec.field(default_factory=_timestamp)  # by its sender's clock, in ms since the epoch
    ttl: int = 0
    """The time to live in milliseconds: the message is dropped after so long in queues. 0 means no limit."""
    priority: MessagePriority = MessagePriority.NORMAL  # which message goes first when several wait
    message_id: str = msgspec.field(default_factory=_new_message_id)  # for ``AgentNetwork.why``
    encoding: Encoding = Encoding.BYTES
    """How the sender has encoded the payload."""

    @property
    def sender_node(self) -> str | None:
        """The authenticated ``node_id`` of the sender's node; None for a message that was created here."""
        return None

    @property
    def group(self) -> str | None:
        """The group that the message was published to; None for any other message."""
        return None

    @property
    def remaining_s(self) -> float | None:
        """How many seconds the requester will still wait for the answer; None if it has no deadline."""
        return None

    @property
    def is_cancelled(self) -> bool:
        """Whether the answer is no longer needed: the requester gave up, or its deadline has passed."""
        return False

    @property
    def key(self) -> str:
        """The key that a message to a group was published with; "" for any other message."""
        return ""

    @property
    def retained(self) -> bool:
        """Whether it is a retained message, published before its receiver joined: see ``Agent.join_group``."""
        return False

    @property
    def is_durable(self) -> bool:
        """Whether it was stored, so that it comes again if its handler fails."""
        return False

    @property
    def is_stream(self) -> bool:
        """Whether the requester accepts a stream of items, so that the handler may be an async generator."""
        return False

    @property
    def offset(self) -> int:
        """How many items of this stream the requester already has. A ``zmesh.resumable`` handler starts there."""
        return 0

    @property
    def trace_headers(self) -> dict[str, str]:
        """Headers such as ``traceparent`` that identify the message's OpenTelemetry trace; empty if it has none."""
        return {}

    async def progress(self, fraction: float | None = None, text: str = "") -> None:
        """Report progress to the requester: a ``fraction`` from 0 to 1, or None, and a line of text.

        The requester gets it if it set ``on_progress`` or ``idle_timeout_s``. For a durable message, the call shows
        that the handler still works: see ``NetworkConfig.durable_silence_s``. For other messages, and if the requester
        no longer waits, it does nothing. While the link has no credit, the call waits. Raises ``UsageError`` if
        ``fraction`` is invalid, and for a message that was not received.
        """
        raise UsageError(f"cannot report progress on {self!r:.200}, because it is not a request")


def encoded_answer(payload: bytes, encoding: Encoding) -> AgentMessage:
    """A handler's result that has an encoding. The other fields of the message are not sent."""
    return AgentMessage(0, payload=payload, timestamp=0, message_id="", encoding=encoding)


@exported_from("zmesh")
class MissedMessages(msgspec.Struct, frozen=True):
    """``count`` consecutive messages that an agent will never get (``Agent.on_missed``)."""

    node_id: str  # the publisher's node
    group: str | None  # None for broadcasts
    count: int  # the number of messages
    first_message_id: str  # the id of the first of them
    was_forbidden: bool = False  # a policy forbade the group meanwhile; otherwise the agent was too slow, or cut off


@exported_from("zmesh")
class DistributedState(msgspec.Struct, kw_only=True):
    """One value of the shared state, with the version vector that orders it against concurrent writes."""

    state_id: str  # the key
    agent_id: int  # the agent that wrote it; 0 for none
    version: int = 0  # grows with each write; set by zmesh
    vector_clock: dict[str, int] = msgspec.field(default_factory=dict)  # the writes that it follows; set by zmesh
    data: bytes = b""  # the value: up to 1 MiB, or 512 KiB for a strong key
    replicas: list[str] = msgspec.field(default_factory=list)  # the nodes known to have it; set by zmesh
    consistency_level: ConsistencyLevel = ConsistencyLevel.EVENTUAL  # used by ``AgentNetwork.sync_state`` to write it


def check_state_key(key: object) -> str:
    """Return the key if it is valid for the shared state. Raises ``UsageError`` otherwise."""
    try:
        if isinstance(key, str) and not key.startswith(RESERVED_KEYS) and 1 <= len(key.encode()) <= _STATE_KEY_BYTES:
            return key
    except UnicodeEncodeError:
        pass
    raise UsageError(
        f"a key must be a string of 1 to {_STATE_KEY_BYTES} bytes that does not start with {RESERVED_KEYS!r}, not "
        f"{key!r:.80}"
    )


def is_number(value: object) -> bool:
    """Whether the value is a real number, including those of numpy, and not NaN."""
    return type(value) is not bool and isinstance(value, Real) and value == value


def check_timeout(timeout_s: object, *, is_optional: bool = True) -> None:
    """Raise ``UsageError`` unless the timeout is a number of seconds. "5" and NaN are not. None stands for no limit."""
    if not is_number(timeout_s) and not (timeout_s is None and is_optional):
        none = ", or None for no limit" if is_optional else ""
        raise UsageError(f"timeout_s={timeout_s!r:.60} must be a number of seconds{none}")


def payload_fields(payload: bytes) -> dict[str, object]:
    """Convert a payload for JSON: to text if it is valid UTF-8, else to base64."""
    try:
        return {"payload": payload.decode(), "encoding": "utf-8"}
    except UnicodeDecodeError:
        return {"payload": base64.b64encode(payload).decode(), "encoding": "base64"}


def is_store_node(node_id: str) -> bool:
    return node_id.partition("/")[2] == STORE_NODE


def is_worker_node(node_id: str) -> bool:
    """Whether a node has the name of a process of ``zmesh-node --workers``."""
    prefix, _, number = node_id.partition("/")[2].rpartition("-")
    return number.isdigit() and prefix.rpartition("-")[2] == "worker"


def is_agent_id(value: object) -> bool:
    """Whether ``value`` is an unsigned 64-bit integer, as agent ids are."""
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= _MAX_U64


def show_size(size: int) -> str:
    """Format a number of bytes: ``900 bytes``, ``1.5 MiB``."""
    for unit, unit_bytes in ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10):
        if size >= unit_bytes:
            return f"{size / unit_bytes:,.1f} {unit}"
    return show_count(size, "byte")


def show_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun: ``1 entry``, ``2,000 entries``. The default plural adds an "s"."""
    noun = singular if count == 1 else plural or f"{singular}s"
    return f"{count:,} {noun}"


def clean(text: str) -> str:
    """Escape characters that are not printable, so that text from others cannot steer a terminal or forge a line."""
    return (
        text
        if text.isprintable()
        else "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
    )
