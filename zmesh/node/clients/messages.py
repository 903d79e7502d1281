"""The messages between an attached client and its node (docs/spec/17-clients.md).

An *attached* client runs no node of its own, and uses a running node through a Unix socket. It sends a ``ClientHello``,
and then ``Request``, ``ClientCredit`` and ``Cancel`` messages. The node answers with ``NodeReply`` messages. Each
message is framed as a four-byte length followed by MessagePack.

Clients import this module at their start, so it must stay free of asyncio and of the node's components.
"""

from __future__ import annotations

import enum
import struct
import sys
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, Self

import msgspec
from msgspec import Meta, Struct

from zmesh.base.config import NetworkConfig
from zmesh.base.model import Capability, MessagePriority
from zmesh.errors import InternalError, NetworkError, ProtocolViolation

# The name of the socket in a node's directory.
SOCKET_NAME: Final = "clients"
# The limit on the open requests of one connection.
MAX_OPEN_REQUESTS: Final = 16_384
# The limits on the unacknowledged items of one stream. A single item may exceed ``WINDOW_BYTES``.
MAX_WINDOW_ITEMS: Final = 256
WINDOW_BYTES: Final = 1024 * 1024
# The node sends heartbeats at this interval while a request is open. An idle connection is silent.
HEARTBEAT_S: Final = 1.0
_LENGTH: Final = struct.Struct(">I")
_PLAIN: Final = (str, bytes, int, float, type(None))


class ResendRule(enum.Enum):
    """Whether a client sends a request to the next node, if the node that had started the request has gone."""

    NEVER = enum.auto()
    ALWAYS = enum.auto()
    UNTIL_FIRST_ITEM = enum.auto()
    IF_IDEMPOTENT = enum.auto()
    IF_JOB_HAS_ID = enum.auto()


class OpRules(NamedTuple):
    """How clients and nodes handle the requests of one operation."""

    area: str
    """The module of this package that carries the operation out."""
    resend: ResendRule
    window: int = 0
    """How many items the node sends without credit, or 0 if the operation is not answered with items."""
    waits: bool = False
    """The operation waits for an event, so a silent node does not make the client time out."""
    needs_worker: bool = False
    """A node that is starting holds the request until its function is served."""


_STATE_READ: Final = OpRules("state", ResendRule.ALWAYS)
_STATE_WRITE: Final = OpRules("state", ResendRule.NEVER)
_STATE_WATCH: Final = OpRules("state", ResendRule.ALWAYS, window=1, waits=True)
_CALL: Final = OpRules("functions", ResendRule.IF_IDEMPOTENT, needs_worker=True)
_LOOKUP: Final = OpRules("functions", ResendRule.ALWAYS, needs_worker=True)
_SPAWN: Final = OpRules("jobs", ResendRule.IF_JOB_HAS_ID, needs_worker=True)
_JOB_READ: Final = OpRules("jobs", ResendRule.ALWAYS)
_JOB_WRITE: Final = OpRules("jobs", ResendRule.NEVER)


class Op(enum.StrEnum):
    """What a request asks for: the operation's name on the wire, and its rules."""

    rules: OpRules

    def __new__(cls, name: str, rules: OpRules) -> Self:
        op = str.__new__(cls, name)
        op._value_ = name
        op.rules = rules
        return op

    # Functions.
    CALL = "call", _CALL
    STREAM = "stream", _CALL._replace(window=MAX_WINDOW_ITEMS)
    MAP = "map", _CALL
    ALL = "all", _CALL
    PARAMETERS = "parameters", _LOOKUP
    DESCRIBE = "describe", _LOOKUP
    FUNCTIONS = "functions", _LOOKUP

    # Jobs.
    SPAWN = "spawn", _SPAWN
    JOB_STATUS = "job.status", _JOB_READ
    JOB_WATCH = "job.watch", _JOB_READ._replace(window=1, waits=True)
    JOB_OUTPUT = "job.output", OpRules("jobs", ResendRule.ALWAYS, window=MAX_WINDOW_ITEMS, waits=True)
    JOB_RESULT = "job.result", _JOB_READ._replace(waits=True)
    JOB_STEPS = "job.steps", _JOB_READ
    JOB_ATTEMPTS = "job.attempts", _JOB_READ
    JOB_ARGUMENTS = "job.arguments", _JOB_READ
    JOB_CHILDREN = "job.children", _JOB_READ
    JOB_ANSWER = "job.answer", _JOB_WRITE
    JOB_CANCEL = "job.cancel", _JOB_WRITE
    JOB_RETRY = "job.retry", _JOB_WRITE
    JOB_UNBLOCK = "job.unblock", _JOB_WRITE
    JOBS_SPAWN = "jobs.spawn", _SPAWN
    JOBS_FIND = "jobs.find", _JOB_READ
    JOBS_LIST = "jobs.list", _JOB_READ
    JOBS_COUNTS = "jobs.counts", _JOB_READ
    JOBS_SCHEDULES = "jobs.schedules", _JOB_READ
    JOBS_RETRY_ALL = "jobs.retry_all", _JOB_WRITE
    JOBS_CANCEL_ALL = "jobs.cancel_all", _JOB_WRITE

    # The registry, and messages to agents.
    REGISTRY_NODES = "registry.nodes", OpRules("agents", ResendRule.ALWAYS)
    REGISTRY_AGENTS = "registry.agents", OpRules("agents", ResendRule.ALWAYS)
    REGISTRY_AGENT = "registry.agent", OpRules("agents", ResendRule.ALWAYS)
    REGISTRY_BACKLOGS = "registry.backlogs", OpRules("agents", ResendRule.ALWAYS)
    REGISTRY_WAIT = "registry.wait", OpRules("agents", ResendRule.ALWAYS)
    REGISTRY_WATCH = "registry.watch", OpRules("agents", ResendRule.ALWAYS, MAX_WINDOW_ITEMS, waits=True)
    SEND = "send", OpRules("agents", ResendRule.NEVER, needs_worker=True)
    REQUEST = "request", OpRules("agents", ResendRule.IF_IDEMPOTENT, needs_worker=True)
    BROADCAST = "broadcast", OpRules("agents", ResendRule.NEVER)

    # Topics.
    TOPIC_PUBLISH = "topic.publish", OpRules("topics", ResendRule.IF_IDEMPOTENT)
    TOPIC_PUBLISH_MANY = "topic.publish_many", OpRules("topics", ResendRule.IF_IDEMPOTENT, MAX_WINDOW_ITEMS)
    TOPIC_REJECT = "topic.reject", OpRules("topics", ResendRule.ALWAYS)
    TOPIC_PROGRESS = "topic.progress", OpRules("topics", ResendRule.NEVER)
    TOPIC_SUBSCRIBE = "topic.subscribe", OpRules("topics", ResendRule.ALWAYS, window=1, waits=True)

    # State and locks.
    STATE_GET = "state.get", _STATE_READ
    STATE_PUT = "state.put", _STATE_WRITE
    STATE_DELETE = "state.delete", _STATE_WRITE
    STATE_SIBLINGS = "state.siblings", _STATE_READ
    STATE_KEYS = "state.keys", _STATE_READ
    STATE_ITEMS = "state.items", _STATE_READ
    STATE_WATCH = "state.watch", _STATE_WATCH._replace(window=MAX_WINDOW_ITEMS)
    STATE_WATCH_KEY = "state.watch_key", _STATE_WATCH
    CRDT_READ = "state.crdt.read", _STATE_READ
    CRDT_COUNT = "state.crdt.count", _STATE_WRITE
    CRDT_PUT = "state.crdt.put", _STATE_WRITE
    CRDT_DISCARD = "state.crdt.discard", _STATE_WRITE
    CRDT_WATCH = "state.crdt.watch", _STATE_WATCH
    STRONG_READ = "state.strong.read", _STATE_READ
    STRONG_ITEMS = "state.strong.items", _STATE_READ
    STRONG_COMMIT = "state.strong.commit", _STATE_WRITE
    STRONG_WATCH = "state.strong.watch", _STATE_WATCH._replace(window=MAX_WINDOW_ITEMS)
    LOCK_ACQUIRE = "lock.acquire", OpRules("locks", ResendRule.UNTIL_FIRST_ITEM, window=MAX_WINDOW_ITEMS, waits=True)
    LOCK_RELEASE = "lock.release", OpRules("locks", ResendRule.ALWAYS)


CALLS: Final = frozenset({Op.CALL, Op.STREAM, Op.MAP, Op.ALL})


class ClientHello(Struct, tag="hello", omit_defaults=True):
    """A client's first message. The node refuses a client whose settings it cannot honour."""

    version: int
    """The client's ``PROTOCOL_VERSION``."""
    request_timeout_s: Annotated[float, Meta(gt=0)]
    max_message_bytes: int
    bootstrap: tuple[str, ...] = ()
    discover: tuple[str, ...] = ()
    join: str | None = None
    strong: str | None = None
    zone: str = ""


class Options(Struct, frozen=True, cache_hash=True, omit_defaults=True):
    """``CallOptions``, without the callback."""

    to: int | Capability | None = None
    timeout_s: float | None = None
    idle_timeout_s: float | None = None
    priority: MessagePriority | None = None
    idempotent: bool | None = None
    hedge_after_s: float | None = None
    ahead: int | None = None
    resume: bool | None = None
    delay_s: float | None = None
    start_at: datetime | None = None
    time_limit_s: float | None = None
    wait_for_ready: bool = False


class Request(Struct, tag="request", omit_defaults=True):
    """One operation. The node does not decode ``payload``."""

    op: Op
    function: str = ""  # Other operations put their subject here, such as a key or a topic.
    payload: bytes = b""
    options: Options = Options()
    # For ``Op.MAP`` and ``Op.ALL``, this field says whether the function yields items.
    is_stream: bool = False
    job_id: str | None = None
    # Further arguments of the operation, by name.
    arguments: dict[str, Any] = {}
    is_on_demand: bool = False  # The client holds back each credit until its reader asks for the next item.
    # The rest is set when the request is sent over a socket.
    id: int = 0  # Ids increase within a connection.
    wants_progress: bool = False
    # The time until the deadline of the handler that makes the call.
    deadline_s: float | None = None
    trace: dict[str, str] | None = None
    # Whether a job is waiting for the code that makes the call.
    is_job_work: bool = False


class ClientCredit(Struct, tag="credit", omit_defaults=True):
    """Tells the node how many more items and bytes of a stream the client has consumed, so that it may send more."""

    id: int
    items: int
    size: int
    # A node may send an empty item to learn whether the client's reader is waiting for more. With this flag, the credit
    # itself proves that, so the node omits those items.
    is_on_demand: bool = False


class Cancel(Struct, tag="cancel"):
    """The client no longer waits. There is no reply."""

    id: int


class ReplyKind(enum.IntEnum):
    """What a message of the node means."""

    WELCOME = 1  # The data is the node's name, and the id is the node's ``PROTOCOL_VERSION``.
    REFUSED = 2  # The data is the reason, and the id is as in WELCOME.
    RESULT = 3  # A request or a stream has ended.
    FAILURE = 4  # A request has failed. The data is a ``Failure``.
    ITEM = 5
    PROGRESS = 6
    RESEND = 7  # The client should send the request to another node.
    CLOSING = 8  # The node starts no request after the one with this id.
    HEARTBEAT = 9


class NodeReply(Struct, array_like=True, gc=False):
    """Any message of the node."""

    kind: ReplyKind
    id: int = 0
    data: bytes = b""


class Failure(Struct):
    """One of the exceptions in ``zmesh.errors``."""

    # The names of the exception's class and of its base classes, the most specific first.
    classes: list[str]
    args: list[Any]
    attributes: dict[str, Any]

    @classmethod
    def of(cls, error: NetworkError) -> Failure:
        attributes = {
            name: _without_surrogates(value) for name, value in vars(error).items() if isinstance(value, _PLAIN)
        }
        # The notes carry the traceback of a job.
        if hasattr(error, "__notes__"):
            attributes["__notes__"] = [_without_surrogates(note) for note in error.__notes__]
        classes = [kind.__name__ for kind in type(error).__mro__ if issubclass(kind, NetworkError)]
        args = [arg if isinstance(arg, _PLAIN) else str(arg) for arg in error.args]
        return cls(classes, [_without_surrogates(arg) for arg in args], attributes)

    def _nearest_known_class(self) -> type[NetworkError]:
        errors = sys.modules[NetworkError.__module__]
        for name in self.classes:
            kind = getattr(errors, name, None)
            if isinstance(kind, type) and issubclass(kind, NetworkError):
                return kind
        return InternalError

    def to_error(self) -> NetworkError:
        """The exception, of the nearest class in ``zmesh.errors``. No constructor runs."""
        kind = self._nearest_known_class()
        error = kind.__new__(kind)
        error.args = tuple(self.args)
        vars(error).update(self.attributes)
        return error


def _without_surrogates(value: object) -> object:
    return value.encode("utf-8", "replace").decode() if isinstance(value, str) else value


# The result of ``Op.ALL``, by worker: an encoded result, the encoded items of a stream, or an error.
Outcomes = dict[str, bytes | list[bytes] | Failure]
encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.decode


def frame(message: Struct) -> bytes:
    body = encode(message)
    return _LENGTH.pack(len(body)) + body


class FrameReader:
    """Splits the bytes of a connection into messages of one type."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[Any], max_bytes: int) -> None:
        self.decoder = decoder
        self.max_bytes = max_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterable[Any]:
        """The messages that are complete now. Raises ``ProtocolViolation``, perhaps only while they are iterated."""
        size = len(data) - _LENGTH.size
        if not self._buffer and 0 < size <= self.max_bytes and _LENGTH.unpack_from(data)[0] == size:
            # A read usually brings exactly one message, which needs no buffer.
            return (self._decode(data[_LENGTH.size :]),)
        self._buffer += data
        return self._buffered_messages()

    def _buffered_messages(self) -> Iterator[Any]:
        """Decode the buffered messages one at a time, because a message may make its receiver replace the decoder."""
        buffer = self._buffer
        while len(buffer) >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(buffer)
            if size > self.max_bytes:
                raise ProtocolViolation(
                    "malformed_frame",
                    f"a frame on the client socket has {size:,} bytes, and the limit is {self.max_bytes:,}",
                )
            end = _LENGTH.size + size
            if len(buffer) < end:
                return
            with memoryview(buffer)[_LENGTH.size : end] as body:
                message = self._decode(body)
            del buffer[:end]
            yield message

    def _decode(self, body: bytes | memoryview) -> Any:
        try:
            return self.decoder.decode(body)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise ProtocolViolation("malformed_frame", f"{error!s:.200}") from None


# These are the options of a request to publish. If the node dies before it answers, the events go to the next node. A
# rare duplicate is better than a loss.
PUBLISH_OPTIONS: Final = Options(idempotent=True)


class BatchProgress(Struct, omit_defaults=True):
    """An item of the answer to ``topic.publish_many``. There is none if all events are published at once."""

    waiting: list[str] = []
    """In the first item: the topics whose events are not all published yet."""
    finished: list[str] = []
    """In later items: the topics that wait no longer."""
    failures: dict[str, Failure] = {}
    """The first error of each topic that has failed since the last item."""


def window_of(request: Request) -> int:
    """How many items of a stream the node sends without credit."""
    return min(request.options.ahead or MAX_WINDOW_ITEMS, request.op.rules.window)


def nodes_directory(config: NetworkConfig) -> Path:
    """Where the nodes of this machine and mesh have their directories."""
    return config.home / config.mesh_name / "nodes"
