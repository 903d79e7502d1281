"""The messages of gap detection: those that users receive, and the wire format between publisher and subscriber.

The publisher sends ``[topic, header, *body]`` to all subscribers of a topic. A subscriber sends a ``SubscriberQuery``,
and gets the answers on a private topic, as ``[private topic, header, topic, *body]``.
"""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple

from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.patterns.machine.codec import Value
from zmesh.patterns.machine.generics import StaticGeneric
from zmesh.patterns.machine.protocol import Frames

# These are socket names. Each socket is named after the side that it talks to.
SUBSCRIBERS: Final = "subscribers"
PUBLISHER: Final = "publisher"


# -- what users receive ------------------------------------------------------------------------------------------------


@exported_from("zmesh.patterns")
class Published(NamedTuple, StaticGeneric[Value]):
    """A message that a ``NumberedSubscriber`` has received."""

    topic: bytes
    """The topic that the message was published to."""
    frames: Frames
    """The message's frames. With a codec, the only element is the decoded value."""

    @property
    def value(self) -> Value:
        """The value, if the subscriber has a ``codec``; otherwise the first frame."""
        return self.frames[0]  # type: ignore[return-value]  # A codec has replaced the frames by the value.

    @property
    def size_bytes(self) -> int:
        """The total size of the frames. Do not use this property with a codec."""
        return sum(map(len, self.frames))


@exported_from("zmesh.patterns")
class Missed(NamedTuple):
    """Reports that messages of one topic are permanently lost."""

    topic: bytes
    """The topic of the lost messages."""
    messages: int | None
    """The number of lost messages, or None if it is unknown, as after a restart of the publisher."""


# -- messages between an XPUB and its XSUBs ----------------------------------------------------------------------------

# Each message from the publisher has a topic, a header and a body. The two bytes below are reserved topic prefixes.
# HEARTBEAT marks heartbeats, and PRIVATE marks replies to a single subscriber. Neither byte occurs in UTF-8, so they
# cannot clash with a user's text topic.
HEARTBEAT: Final = b"\xfe"
PRIVATE: Final = b"\xff"  # The subscriber's identity follows this byte.
IDENTITY_BYTES: Final = 16
# ZeroMQ's own subscription messages consist of one of these bytes and a topic prefix.
SUBSCRIBE: Final = b"\1"
UNSUBSCRIBE: Final = b"\0"

# These pack the fields of ``PublisherHeader``, and those of ``SubscriberQuery`` before its name.
HEADER: Final = struct.Struct(">cQQ")
_QUERY: Final = struct.Struct(f">c{IDENTITY_BYTES}sQ")
# Valid sequence numbers are below this limit.
NUMBER_LIMIT: Final = 2**62


class HeaderKind(enum.Enum):
    """The type of a publisher's message, which determines the meaning of the header's number."""

    # Carries a published message, with its sequence number in the topic.
    MESSAGE = b"M"
    # Announces the topic's next sequence number, so that subscribers can detect a lost last message.
    TAIL = b"T"
    # Confirms the subscription. The number is unused.
    HELLO = b"H"
    # Tells a joining subscriber at which sequence number to start reading a topic.
    BEGIN = b"B"
    # Ends a page of topics. The number is the next page's position, or 0 after the last page.
    END = b"E"
    # Reports that the messages below this sequence number can no longer be retransmitted.
    GONE = b"G"


_KINDS: Final = {kind.value: kind for kind in HeaderKind}
# The fast paths pack and compare this byte directly, without creating a ``PublisherHeader``.
MESSAGE_LETTER: Final = HeaderKind.MESSAGE.value


class PublisherHeader(NamedTuple):
    """The header frame of a publisher's message. ``run`` is a random id that changes when the publisher restarts."""

    kind: HeaderKind
    run: int
    number: int = 0


def encode_header(header: PublisherHeader) -> bytes:
    return HEADER.pack(header.kind.value, header.run, header.number)


def decode_header(frame: bytes) -> PublisherHeader | None:
    """Decode a header, or return None if the frame is invalid."""
    if len(frame) != HEADER.size or frame[:1] not in _KINDS:
        return None
    letter, run, number = HEADER.unpack(frame)
    return PublisherHeader(_KINDS[letter], run, number) if number < NUMBER_LIMIT else None


# These are the two kinds of ``SubscriberQuery``.
LIST_TOPICS: Final = b"T"
REPAIR: Final = b"R"


class SubscriberQuery(NamedTuple):
    """A subscriber's request to the publisher.

    ``LIST_TOPICS`` asks for the topics that start with ``name``. ``REPAIR`` asks the publisher to retransmit messages
    of the topic ``name``.
    """

    kind: bytes
    identity: bytes
    # This is an offset in the topic list, or the first sequence number to retransmit.
    number: int
    name: bytes


def encode_query(query: SubscriberQuery) -> bytes:
    """Encode a query as one frame, because an XPUB socket accepts only single frames from subscribers."""
    return _QUERY.pack(query.kind, query.identity, query.number) + query.name


def decode_query(frame: bytes) -> SubscriberQuery | None:
    """Decode a query, or return None if the frame is invalid."""
    if len(frame) < _QUERY.size or frame[:1] not in (LIST_TOPICS, REPAIR):
        return None
    kind, identity, number = _QUERY.unpack(frame[: _QUERY.size])
    return SubscriberQuery(kind, identity, number, frame[_QUERY.size :]) if number < NUMBER_LIMIT else None


def check_topic(topic: bytes) -> None:
    """Raise ``UsageError`` if the topic is reserved, or is not bytes."""
    if not isinstance(topic, bytes):
        raise UsageError(f"a topic must be bytes, not {type(topic).__name__}: encode it first")
    if topic[:1] in (HEARTBEAT, PRIVATE):
        raise UsageError(f"{topic!r} cannot be a topic: topics that begin with 0xFE or 0xFF are reserved")


# -- the memory of buffered messages -----------------------------------------------------------------------------------

MESSAGE_OVERHEAD_BYTES: Final = 100  # This is the memory overhead of each buffered message.


def buffered_bytes(frames: Frames) -> int:
    """Return the memory that a buffered message uses. For a few frames, this loop is faster than ``sum``."""
    size_bytes = MESSAGE_OVERHEAD_BYTES
    for frame in frames:
        size_bytes += len(frame)
    return size_bytes
