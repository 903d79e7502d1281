"""The public data types: agents, nodes, messages and shared values.

An *agent* is an addressable actor, which the registry lists as an ``AgentNode``. It lives on a *node*, a process that
is listed as a ``NodeInfo``. Agents exchange ``AgentMessage`` objects, which they address by id or by ``Capability``.
The functions between and after the classes derive, validate, parse and format these values.

Wall-clock times are in milliseconds since the epoch.

A node is named MACHINE, or MACHINE/NAME if it is a further process on that machine. The numbers of the integer enums
are "on the wire": they are sent to other nodes, and must never change.
"""

from __future__ import annotations

import base64
import enum
import os
import re
import time
import zlib
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from numbers import Real
from os import PathLike
from typing import TYPE_CHECKING

import msgspec

from zmesh.base.public import exported_from
from zmesh.errors import UsageError

_MAX_U64 = (1 << 64) - 1
_MAX_ID_DIGITS = len(str(_MAX_U64))
# The Raft store allows keys of 512 bytes, and zmesh puts a prefix before some keys.
_STATE_KEY_BYTES = 500
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Keys of the shared state that begin with this prefix belong to zmesh.
RESERVED_KEYS = "~"
# The node MACHINE/store runs no user code, so the machine's other nodes leave the Raft replica to it.
STORE_NODE = "store"
# A function's agent has the hash of the function's description under this metadata key.
DESCRIPTION_HASH_KEY = "function"
# This metadata key marks an actor's method. The value is "read" if the method is read-only, and "write" otherwise.
ACTOR_KEY = "function.actor"
# This metadata key marks the agent of a gateway client that has lost its connection. Callers then prefer other agents.
UNREACHABLE_KEY = "zmesh.unreachable"
# This metadata key marks an agent whose ``close`` waits for its handlers. ``wait_for_ready`` then waits for the next.
CLOSING_KEY = "zmesh.closing"
# This metadata key marks a stopping agent whose handlers have ended. Another agent with its id then gets its messages.
STOPPED_KEY = "zmesh.stopped"
# The built-in agent of a ``zmesh-node`` has this metadata key while the node runs startup code, or has no worker that
# serves. The key only explains errors.
STARTING_KEY = "workers.starting"
# The built-in agent of ``zmesh-node`` has this capability.
ECHO = "echo"
# The agent that sends a program's calls and events has this name.
CALLER_NAME = "the program"


def if_ca_is_lost(home: PathLike[str]) -> str:
    """Return advice for error messages on what to do if the mesh's certificate authority (CA) is lost.

    ``home`` is this machine's zmesh home directory.
    """
    return (
        "If the mesh's first machine was lost or reinstalled, run `zmesh authority restore CODE` on a remaining "
        "member. Without a recovery code, start over: stop each member, move the mesh's directory out of its zmesh "
        f"home (here, {home}), and pair again"
    )


def in_utc(name: str, moment: object) -> datetime:
    """Convert the argument called ``name`` to UTC. Raises ``UsageError`` unless it is a datetime with a time zone.

    The result is a plain ``datetime``, because subclasses such as those of pandas cannot be serialized.
    """
    if not isinstance(moment, datetime) or moment.utcoffset() is None:
        raise UsageError(f"{name}={moment!r:.100} must be a datetime with a time zone, such as datetime.now(UTC)")
    try:
        return _EPOCH + timedelta(seconds=moment.timestamp())
    except OverflowError:
        # In UTC, the moment is outside the range of ``datetime``.
        nearest = datetime.min if moment < _EPOCH else datetime.max
        return nearest.replace(tzinfo=UTC)


def now_ms() -> int:
    """The wall clock in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


@exported_from("zmesh")
class NodeStatus(enum.Enum):
    """The state of a node or an agent. Only ACTIVE agents get messages that are sent to a capability."""

    ACTIVE = "active"
    """The node sends heartbeats, and accepts work."""
    INACTIVE = "inactive"
    """The node has missed heartbeats, or the agent's health check fails."""
    DISCONNECTED = "disconnected"
    """The node was declared dead, or has left the mesh."""
    MAINTENANCE = "maintenance"
    """The node is alive, but is not chosen for new work."""


UNRESPONSIVE = (NodeStatus.INACTIVE, NodeStatus.DISCONNECTED)


@exported_from("zmesh")
class MessageType(enum.IntEnum):
    """A message's label. The method that sends a message decides how it is delivered. The numbers are on the wire."""

    STATE_SYNC = 0
    """A label for programs that exchange state. It changes no shared state: ``sync_state`` does that."""
    COMMAND = 1
    """The default type of one-way messages. What a handler returns for them is ignored."""
    # If a handler returns a value for a one-way QUERY, nobody can receive it, so zmesh drops it and logs that.
    QUERY = 2
    """Set by ``request`` and ``stream``. In a one-way message, it gets no answer, and a dropped answer is logged."""
    RESPONSE = 3
    """The type of what ``request`` returns. A message that you send with it answers no request."""
    HEARTBEAT = 4
    """A label for programs that send their own heartbeats. Failure detection ignores it."""
    BROADCAST = 5
    """Set by ``publish`` and ``broadcast``. A message with a ``to_agent`` still reaches only that agent."""


@exported_from("zmesh")
class MessagePriority(enum.IntEnum):
    """Messages of a higher priority overtake those of a lower one. The numbers are on the wire."""

    LOW = 0
    """The priority for messages that can wait."""
    NORMAL = 1
    """The default priority."""
    HIGH = 2
    """The message is sent even if lower priorities have filled the link."""
    CRITICAL = 3
    """The message is sent even on a full link, and before HIGH messages."""


@exported_from("zmesh")
class Encoding(enum.IntEnum):
    """How a payload is encoded. It is sent beside the payload, whose bytes it never changes.

    Typed subscribers, the command line and the gateway decode a payload by its encoding::

        await agent.publish("sensors.hall", zmesh.pack(50), encoding=zmesh.Encoding.PACKED)

    The numbers are on the wire.
    """

    BYTES = 0
    """Opaque bytes, which is the default."""
    JSON = 1
    """One JSON value in UTF-8."""
    PACKED = 2
    """One value as ``zmesh.pack`` encodes it, which is MessagePack."""


@exported_from("zmesh")
class MessageState(enum.StrEnum):
    """The delivery state of a message."""

    QUEUED = "queued"
    """The message is waiting at the sender."""
    SENT = "sent"
    """The message was sent, but is not acknowledged yet."""
    DELIVERED = "delivered"
    """The agent's node has received the message."""
    HANDLED = "handled"
    """The handler has returned."""
    FAILED = "failed"
    """The message will never be handled, or was lost with the receiver's node."""


@exported_from("zmesh")
class Overflow(enum.Enum):
    """What happens when an agent's mailbox is full."""

    BLOCK = "block"
    """Senders wait, and no message is lost."""
    DROP_OLDEST = "drop_oldest"
    """Drop the oldest message of the lowest priority."""
    DROP_NEWEST = "drop_newest"
    """Drop the newest message of the lowest priority."""
    FAIL = "fail"
    """Drop the newest message of the lowest priority, and fail its receipt."""


@exported_from("zmesh")
class ConsistencyLevel(enum.Enum):
    """The consistency of a key in the shared state."""

    EVENTUAL = "eventual"
    """A read sees the writes that have reached this node."""
    CAUSAL = "causal"
    """A read sees the writes that have reached this node, and never an effect before its cause."""
    QUORUM = "quorum"
    """A read sees every write that has already returned. This needs a majority of the replicas."""
    STRONG = "strong"
    """Reads and writes are linearizable. This needs a majority of the Raft voters."""


# The members are strings, which C code hashes quickly. That matters because a ``Capability`` is often created per send.
@exported_from("zmesh")
class Choice(enum.StrEnum):
    """How to choose one of the agents with a capability."""

    ROUND_ROBIN = "round-robin"
    """Choose each agent in turn."""
    RANDOM = "random"
    """Choose an agent at random."""
    LEAST_OUTSTANDING = "least-outstanding"
    """Choose the agent with the fewest unanswered requests and unacknowledged messages from this node."""
    POWER_OF_TWO = "power-of-two"
    """Choose the less loaded of two random agents, by the load that they report."""
    WEIGHTED = "weighted"
    """Choose agents in proportion to their ``weight``."""
    RENDEZVOUS = "rendezvous"
    """Hash the ``key``, so that every sender chooses the same agent for the same key."""
    STICKY = "sticky"
    """Choose the agent that got the first message with the ``key``, for as long as that agent exists."""
    NEAREST = "nearest"
    """Prefer agents on this node, then on this machine, then in this zone."""


@exported_from("zmesh")
class Capability(msgspec.Struct, frozen=True, cache_hash=True):
    """A destination chosen by what an agent can do, not by its id: ``Capability("summarize")``.

    ``choice`` is the strategy that chooses one of the agents. RENDEZVOUS and STICKY choose by ``key``:
    ``Capability("chat", Choice.STICKY, key="user-7")``. Without a key, STICKY uses the sending agent's id.

    ``node`` addresses one node or machine: ``Capability("drive", node="robot-1")``.
    """

    name: str
    """The service name that agents list in their ``capabilities``."""
    choice: Choice = Choice.ROUND_ROBIN
    """The load-balancing strategy that selects one of the agents."""
    key: str = ""
    """The routing key for ``Choice.RENDEZVOUS`` and ``Choice.STICKY``."""
    node: str | None = None
    """The name of the node or machine whose agents may be chosen, or None for the whole mesh."""


def derived_agent_id(node_id: str, name: str, attempt: int = 0) -> int:
    """Derive a stable id for a node's agent from its name. If the id is taken, try again with the next ``attempt``.

    The id has six digits, which are quick to type. Even a thousand nodes rarely derive the same one.
    """
    return 100_000 + (zlib.crc32(f"{node_id}\n{name}".encode()) + attempt) % 900_000


def is_builtin_echo(agent_id: int, node_id: str) -> bool:
    """Whether an agent with the capability ``ECHO`` is the built-in one of its node."""
    return agent_id == derived_agent_id(node_id, ECHO)


def describe_large_payload(size: int, limit: str, max_bytes: int) -> str:
    """The text of ``MessageTooLarge`` for a payload of ``size`` bytes. ``limit`` is the name of ``max_bytes``."""
    return (
        f"the payload has {size} bytes, but {limit} is {max_bytes}: send a name instead, and stream the content "
        '(see "Pass a large file" in docs/guides/work-queue.md)'
    )


def caller_ids(node_id: str) -> range:
    """Return the possible ids of a node's *caller*, the agent that sends its calls and events. They have 12 digits."""
    first = derived_agent_id(node_id, "caller") * 10**6
    return range(first, first + 10**6)


def is_builtin(agent: AgentNode) -> bool:
    """Whether zmesh has registered the agent for itself: a node's echo or caller, or a sender of the gateway."""
    if agent.capabilities:
        return agent.capabilities == [ECHO] and is_builtin_echo(agent.agent_id, agent.node_id)
    return agent.agent_id in caller_ids(agent.node_id) or agent.metadata.get("kind") == "gateway"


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

    node_id: str
    """The name of the agent's node."""
    agent_id: int
    """The agent's address in the mesh, from 0 to 2**64 - 1."""
    address: str = ""
    """The host at which this process reaches the agent's node, or "" for an agent of this process."""
    port: int = 0
    """The first port of the agent's node."""
    capabilities: list[str] = msgspec.field(default_factory=list)
    """The service names under which the agent receives messages."""
    status: NodeStatus = NodeStatus.ACTIVE
    """The status of the agent's node, or INACTIVE while the agent's health check fails."""
    last_heartbeat: int = 0
    """When the agent's node was last heard from, in ms since the epoch by this process's clock."""
    metadata: dict[str, str] = msgspec.field(default_factory=dict)
    """The strings that the agent publishes about itself."""
    healthy: bool = True
    """Whether the agent's health check passes. It is True for an agent without a check."""
    weight: int = 1
    """The agent's share of the messages that are sent with ``Choice.WEIGHTED``."""
    name: str = ""
    """What the agent serves, such as "function resize" or "subscriber alarm". It is "" for a plain agent."""


@exported_from("zmesh")
class NodeInfo(msgspec.Struct, kw_only=True, frozen=True):
    """One node, as listed in the registry.

    ``last_heartbeat`` is the time at which this node last received anything from it. It is 0 if this node has only
    heard of it from others; such a node may be listed as ACTIVE for a moment after it has stopped. Each node is
    monitored by only some of the others. For a node that this one does not monitor, it is the time at which a
    neighbour last confirmed the node as a member.
    """

    node_id: str
    """The node's name."""
    status: NodeStatus
    """The node's status, as the local node sees it."""
    address: str
    """The host at which this process reaches the node, or "" if no address is known."""
    port: int
    """The first of the node's consecutive ports."""
    incarnation: int
    """When the node started, in ms since the epoch. The number increases with each restart."""
    last_heartbeat: int
    """When the node was last heard from, in ms since the epoch by this process's clock."""
    agents: tuple[int, ...] = ()
    """The ids of the node's agents."""
    fingerprint: str = ""
    """A short hash of the node's key, for people to compare."""
    is_self: bool = False
    """Whether this is the local node."""
    is_client: bool = False
    """Whether the node is short-lived, like the node of the command ``zmesh members``."""
    zone: str = ""
    """The node's availability zone or site, from ``NetworkConfig.zone``."""
    connection: str = ""
    """The transport of the current connection to the node: "unix", "tls", "tcp" (ZeroMQ), or "" for none."""
    has_left: bool = False
    """Whether a DISCONNECTED node shut down gracefully."""
    relays: tuple[str, ...] = ()
    """The relays that forward traffic to the node, for peers that cannot connect directly."""
    relay: str = ""
    """The relay through which the local node reaches the node, possibly itself, or "" for a direct path."""
    is_ephemeral: bool = False
    """Whether the node's machine was admitted with ``zmesh invite --ephemeral``, and is expected to vanish."""
    program: str = ""
    """The script, module or command that the node's process runs, such as "report.py". It never has arguments."""


@exported_from("zmesh")
class CapabilityBacklog(msgspec.Struct, kw_only=True, frozen=True):
    """The durable messages for a capability that no worker has finished yet, as listed by ``Registry.backlogs``."""

    capability: str
    """The capability's name."""
    messages: int
    """How many messages are waiting or being handled."""
    oldest_s: float
    """The time since the oldest of them was sent."""
    workers: int
    """How many active agents have the capability."""


@exported_from("zmesh")
class MissingNode(msgspec.Struct, kw_only=True, frozen=True):
    """A node that this one cannot reach, because the network between them is cut."""

    node_id: str
    """The node's name."""
    since_ms: int
    """When the node was last heard from, in ms since the epoch."""


@exported_from("zmesh")
class MeshStatus(msgspec.Struct, kw_only=True, frozen=True):
    """Whether this node can reach the rest of the mesh. Nodes that left or stopped are not missing."""

    missing: tuple[MissingNode, ...] = ()
    """The unreachable nodes, sorted by name."""
    since_ms: int = 0
    """When the last partition began or healed, in ms since the epoch, or 0 if there has been none."""
    has_majority: bool | None = None
    """Whether most Raft voters are reachable. It is None without a Raft store, or if this node does not know."""

    @property
    def is_whole(self) -> bool:
        """Whether no node is missing."""
        return not self.missing


def _random_id() -> str:
    return os.urandom(16).hex()


# This pair of functions returns a new message's timestamp and its id. A simulation sets its own pair, so that runs are
# repeatable. If none is set, the two functions below use faster code that is equivalent to the default.
message_sources: ContextVar[tuple[Callable[[], int], Callable[[], str]]] = ContextVar(
    "message_sources", default=(now_ms, _random_id)
)


# One system call fetches the random bytes of many message ids. ``pop`` is atomic, so no two threads get the same id.
_ID_BYTES = 16
_IDS_PER_REFILL = 64
_spare_ids: list[str] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_spare_ids.clear)


def _timestamp() -> int:
    sources = message_sources.get(None)
    if sources is None:
        return time.time_ns() // 1_000_000
    read_clock_ms, _ = sources
    return read_clock_ms()


def _new_message_id() -> str:
    sources = message_sources.get(None)
    if sources is not None:
        _, make_id = sources
        return make_id()
    while True:
        try:
            return _spare_ids.pop()
        except IndexError:
            random_bytes = os.urandom(_IDS_PER_REFILL * _ID_BYTES)
            _spare_ids.extend(random_bytes.hex(sep=" ", bytes_per_sep=_ID_BYTES).split(" "))


@exported_from("zmesh")
class AgentMessage(msgspec.Struct, gc=False):
    """A message between agents.

    ``to_agent`` is None for a broadcast. ``ttl`` is in milliseconds, and 0 means no limit. ``timestamp`` is the
    sender's wall clock in milliseconds since the epoch.
    """

    from_agent: int
    """The id of the sending agent."""
    to_agent: int | None = None
    """The id of the receiving agent, or None for a broadcast. A sender can also pass a ``Capability``."""
    payload: bytes = b""
    """The message's content, of up to ``NetworkConfig.max_message_bytes``."""
    message_type: MessageType = MessageType.COMMAND
    """A label for the receiver. It does not change how the message is delivered."""
    timestamp: int = msgspec.field(default_factory=_timestamp)
    """When the message was created, in ms since the epoch by the sender's clock."""
    ttl: int = 0
    """The time to live in milliseconds: the message is dropped after so long in queues. 0 means no limit."""
    priority: MessagePriority = MessagePriority.NORMAL
    """When several messages are waiting, the highest priority goes first."""
    message_id: str = msgspec.field(default_factory=_new_message_id)
    """The message's id, which you can pass to ``AgentNetwork.why``."""
    encoding: Encoding = Encoding.BYTES
    """How the sender has encoded the payload."""

    if TYPE_CHECKING:
        # The constructor also takes a ``Capability``. The field's type omits it, because a received message has an id.
        def __init__(
            self,
            from_agent: int,
            to_agent: int | Capability | None = None,
            payload: bytes = b"",
            message_type: MessageType = MessageType.COMMAND,
            timestamp: int = ...,
            ttl: int = 0,
            priority: MessagePriority = MessagePriority.NORMAL,
            message_id: str = ...,
            encoding: Encoding = Encoding.BYTES,
        ) -> None: ...

    # A received message is an instance of a subclass, which overrides the following defaults.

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
    def durable_id(self) -> str:
        """The id of a durable message's send, which is unique, and the same in each redelivery; "" for any other."""
        return ""

    @property
    def attempt(self) -> int:
        """Which delivery of a durable message this is, from 1 to ``durable_attempts``; 1 for any other message."""
        return 1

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
    """Wrap a handler's result together with its encoding. The other fields of the message are not sent."""
    return AgentMessage(0, payload=payload, timestamp=0, message_id="", encoding=encoding)


@exported_from("zmesh")
class MissedMessages(msgspec.Struct, frozen=True):
    """``count`` consecutive messages that an agent will never get (``Agent.on_missed``)."""

    node_id: str
    """The publisher's node."""
    group: str | None
    """The group that the messages were published to, or None for broadcasts."""
    count: int
    """How many messages were missed."""
    first_message_id: str
    """The id of the first missed message."""
    was_forbidden: bool = False
    """Whether a policy forbade the group at the time. Otherwise, the agent was too slow or unreachable."""


@exported_from("zmesh")
class DistributedState(msgspec.Struct, kw_only=True):
    """One value of the shared state, with the version vector that orders it against concurrent writes."""

    state_id: str
    """The key."""
    agent_id: int
    """The agent that wrote the value, or 0 for none."""
    version: int = 0
    """A number that zmesh increases with each write. It restarts when a key's first STRONG write changes its store."""
    # ``NODE~SUFFIX`` is the id of a replica: its node's name, and the id of its state file or its incarnation.
    vector_clock: dict[str, int] = msgspec.field(default_factory=dict)
    """The earlier writes that this value follows. zmesh sets the entries ``NODE~SUFFIX``, and keeps any others."""
    data: bytes = b""
    """The value, of up to 1 MiB, or 512 KiB for a strong key."""
    replicas: list[str] = msgspec.field(default_factory=list)
    """The nodes that store the value, although a write may not have reached them all yet. zmesh sets this field."""
    consistency_level: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    """The level at which ``AgentNetwork.sync_state`` writes the value."""


# -- validation, node names and formatting -----------------------------------------------------------------------------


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
    # NaN is the only number that differs from itself.
    return type(value) is not bool and isinstance(value, Real) and value == value


def check_timeout(timeout_s: object, *, is_optional: bool = True) -> None:
    """Raise ``UsageError`` unless the timeout is a number of seconds. "5" and NaN are not. None stands for no limit."""
    if not is_number(timeout_s) and not (timeout_s is None and is_optional):
        alternative = ", or None for no limit" if is_optional else ""
        raise UsageError(f"timeout_s={timeout_s!r:.60} must be a number of seconds{alternative}")


def payload_fields(payload: bytes) -> dict[str, object]:
    """Convert a payload for JSON: to text if it is valid UTF-8, else to base64."""
    try:
        return {"payload": payload.decode(), "encoding": "utf-8"}
    except UnicodeDecodeError:
        return {"payload": base64.b64encode(payload).decode(), "encoding": "base64"}


def has_generated_name(node_id: str) -> bool:
    """Whether a node has one of the names that a machine gives out in the order of the starts: desk, desk/2, ..."""
    _machine, slash, name = node_id.partition("/")
    return not slash or (name.isdecimal() and name != "1" and not name.startswith("0"))


def is_client_name(node_id: str) -> bool:
    """Whether a node is named like a client: MACHINE/cli-ID."""
    return re.fullmatch(r".*/cli-[0-9a-f]{8}", node_id) is not None


def is_store_node(node_id: str) -> bool:
    _machine, _, name = node_id.partition("/")
    return name == STORE_NODE


def is_worker_node(node_id: str) -> bool:
    """Whether a node is named like a process of ``zmesh-node --workers``: MACHINE/[SUPERVISOR-]worker-N."""
    _machine, _, name = node_id.partition("/")
    prefix, _, number = name.rpartition("-")
    return number.isdigit() and (prefix == "worker" or prefix.endswith("-worker"))


def names_of(node_id: str) -> list[str]:
    """The names that address a node: its own, its machine's, and for a worker, its supervisor's."""
    machine, _, _ = node_id.partition("/")
    names = [node_id, machine]
    supervisor, _, _ = node_id.rpartition("-worker-")
    if "/" in supervisor and is_worker_node(node_id):
        names.append(supervisor)
    return list(dict.fromkeys(names))


def is_agent_id(value: object) -> bool:
    """Whether ``value`` is an unsigned 64-bit integer, as agent ids are."""
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= _MAX_U64


def show_size(size: int) -> str:
    """Format a number of bytes: ``900 bytes``, ``1.5 MiB``."""
    for unit, unit_bytes in ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10):
        if size >= unit_bytes:
            return f"{size / unit_bytes:,.1f} {unit}"
    return show_count(size, "byte")


def show_count(count: int, singular: str) -> str:
    """Format a count with its noun: ``1 file``, ``2,000 files``."""
    noun = singular if count == 1 else f"{singular}s"
    return f"{count:,} {noun}"


def clean(text: str) -> str:
    """Escape characters that are not printable, so that text from others cannot steer a terminal or forge a line."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
