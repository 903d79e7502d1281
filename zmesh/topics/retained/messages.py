"""The messages that store and read retained values (docs/spec/05-broadcast.md, section 14).

A *register* holds the last retained value of one topic and key. Registers are kept in the weak store, which a few
nodes, the *servers*, access for all others. A publisher sends ``WriteValues`` to a server, and a subscriber sends
``ReadValues``. The ``ServerReply`` repeats the request's id. A *cursor* marks how far a subscriber
has read a server's changes of one shard.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.limits import GROUP_NAME_BYTES, MAX_TRACE_CHARS
from zmesh.base.model import RESERVED_KEYS, Encoding
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.crdt import SHARDS, Count, shard_of

# Each topic has one key in the weak store, so all its registers are in one shard.
KEY_PREFIX: Final = f"{RESERVED_KEYS}retained/"
# The weak store has the same limit for the data of one value.
MAX_PAYLOAD_BYTES: Final = 1024 * 1024
# A request or a reply ends with the value that reaches this size.
PAGE_BYTES: Final = 256 * 1024
# A reply counts the values of at most this many topics.
MAX_COUNTED_TOPICS: Final = 2000
# A value's fields other than its topic, key and payload take at most about this much.
FIELD_BYTES: Final = 64
# A value with a short ttl may expire between two polls, which would leave a subscriber with the event that the value
# replaced. So such a subscriber still gets it for this long after its expiry: two polls of an idle subscriber.
CORRECTION_MS: Final = 60_000
# A server uses its own clock while that is within this distance of the time that the servers share (``clock.py``).
CLOCK_TOLERANCE_US: Final = 1_000_000

_Topic = Annotated[str, Meta(min_length=1, max_length=GROUP_NAME_BYTES)]
_Key = Annotated[str, Meta(max_length=255)]
_Shard = Annotated[int, Meta(ge=0, lt=SHARDS)]
# With this bound, the sum of a time and a duration still fits into a MessagePack integer.
MAX_MILLISECONDS: Final = (1 << 60) - 1
_Milliseconds = Annotated[int, Meta(ge=0, le=MAX_MILLISECONDS)]

# A topic and a key, which together identify a register.
RegisterId = tuple[str, str]


def shard_of_topic(topic: str) -> int:
    return shard_of(KEY_PREFIX + topic)


class RetainedValue(Struct, array_like=True, frozen=True, gc=False):
    """The content of a register: a published message, with the identity under which subscribers have received it."""

    topic: _Topic
    key: _Key
    # An empty payload is a tombstone. It supersedes older values, for a value that was cleared or is too large.
    payload: Annotated[bytes, Meta(max_length=MAX_PAYLOAD_BYTES)]
    encoding: Encoding
    node_id: str
    incarnation: Count
    from_agent: Annotated[int, Meta(ge=0)]
    number: Count  # The publisher's number for the message.
    # The time of publication, by the publisher's clock and by the server's. Only the latter orders publishers. It is in
    # microseconds, because a program can publish through two machines within one millisecond.
    published_at_ms: _Milliseconds
    ordered_at_us: Annotated[int, Meta(ge=0, lt=1 << 60)]
    # With 0, the value never expires.
    ttl_ms: _Milliseconds
    # This names the classes of a typed event.
    classes: Annotated[str, Meta(max_length=MAX_TRACE_CHARS)] = ""

    @property
    def size(self) -> int:
        return len(self.topic) + len(self.key) + len(self.payload) + len(self.classes) + FIELD_BYTES

    def is_alive(self, now_ms: int) -> bool:
        return self.payload != b"" and (not self.ttl_ms or now_ms < self.ordered_at_us // 1000 + self.ttl_ms)

    def has_publisher_of(self, other: RetainedValue) -> bool:
        return self.node_id == other.node_id and self.incarnation == other.incarnation

    def supersedes(self, other: RetainedValue) -> bool:
        """Values of one process are ordered by their numbers, so a change of its clock cannot reorder them."""
        if self.has_publisher_of(other):
            return self._rank() > other._rank()
        return (self.ordered_at_us, self.node_id) > (other.ordered_at_us, other.node_id)

    def _rank(self) -> tuple[int, bool, int, int]:
        """Order the values of one process.

        A tombstone has the number of the message that it clears, and ranks above it. The same message may be written
        first without its ttl and then with it, so the ttl breaks a tie.
        """
        return self.number, not self.payload, self.published_at_ms, self.ttl_ms


class WriteValues(Struct, array_like=True, frozen=True, tag=0):
    """Asks a server to store values. Without values, it only asks for the server's time."""

    request_id: Count
    values: list[RetainedValue]


class ReadValues(Struct, array_like=True, frozen=True, tag=1):
    """Asks for the values of a topic or pattern that have changed since each shard's cursor. The first cursor is 0.

    A request without cursors is a ``clock_request``.
    """

    request_id: Count
    pattern: _Topic
    cursors: dict[_Shard, Count]

    @property
    def is_clock_request(self) -> bool:
        return not self.cursors


def clock_request(request_id: int) -> ReadValues:
    """Return a request for the time by a server's own clock. On the wire, that is a read of no shards."""
    return ReadValues(request_id, pattern=">", cursors={})


class CountValues(Struct, array_like=True, frozen=True, tag=4):
    """Asks how many values each topic in these shards has, for the topics that match a pattern."""

    request_id: Count
    pattern: _Topic
    shards: Annotated[list[_Shard], Meta(max_length=SHARDS)]


class ServerReply(Struct, array_like=True, frozen=True, tag=2):
    """Confirms that a write is on the server's disk, or has one page of a read, or the numbers of values."""

    request_id: Count
    now_ms: _Milliseconds
    is_refused: bool = False
    # After a read, these are the changed values. After a write, they are the written values for which the store has no
    # payload, for example because it is full. Those are returned without their payloads.
    values: list[RetainedValue] = []
    # These are the cursors that have advanced.
    cursors: dict[_Shard, Count] = {}
    has_more: bool = False
    counts: dict[_Topic, Count] = {}


class ValuesSuperseded(Struct, array_like=True, frozen=True, tag=3):
    """Tells a publisher that the store has newer values than these, each given as (topic, key, number)."""

    incarnation: Count
    values: list[tuple[_Topic, _Key, Count]]


ServerRequest = WriteValues | ReadValues | CountValues
RetainedServiceMessage = ServerRequest | ServerReply | ValuesSuperseded

encode: Final = msgspec.msgpack.Encoder().encode
decode_value: Final = msgspec.msgpack.Decoder(RetainedValue).decode
_decoder: Final = msgspec.msgpack.Decoder(RetainedServiceMessage)


def decode_message(data: bytes) -> RetainedServiceMessage:
    """Decode a message. Raises ``ProtocolViolation`` for any invalid input."""
    try:
        message: RetainedServiceMessage = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_state", f"invalid message about retained values: {error}") from None
    return message
