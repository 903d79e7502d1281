"""The wire format of broadcast trees: the payloads of TREE records (docs/spec/08-broadcast-trees.md).

The messages of ``plumtree.py`` are encoded as they are, except ``Gossip``. It carries the frame exactly as its origin
has published and signed it, so that every node on the path can verify it.
"""

from __future__ import annotations

from math import inf
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.decoders import LateDecoder
from zmesh.base.limits import MAX_NUMBER
from zmesh.base.records import Name
from zmesh.errors import ProtocolViolation
from zmesh.messaging.protocol.frames import VersionedTopicFrame, decode_topic_frame
from zmesh.messaging.protocol.trees.plumtree import (
    MAX_SENT_HOPS,
    BroadcastFrame,
    Gone,
    Gossip,
    Graft,
    Positions,
    Prune,
    TreeMessage,
)

_encode = msgspec.msgpack.Encoder().encode

SIGNATURE_BYTES: Final = 64
# All messages in broadcast trees have this topic.
TREE_TOPIC: Final = b"*\0"


class LeaveTree(Struct, array_like=True, frozen=True, tag=5):
    """The sender no longer needs the receiver as a neighbour."""


class SignedFrame(Struct):
    """A broadcast frame, with the signature of the node that has published it (its origin).

    ``published`` is the signed data: the topic, followed by the encoded frame. ``topic_frame`` is the decoded frame. On
    the origin itself, the frame may still be unsigned, and ``topic_frame`` is None. A TTL counts from
    ``arrived_at``, when the frame reached this node's socket.
    """

    published: bytes
    signature: bytes
    topic_frame: VersionedTopicFrame | None
    arrived_at: float = inf


class _Gossip(Struct, array_like=True, frozen=True, tag=0):
    """The wire form of ``Gossip``. The frame's other fields are read from ``published``."""

    hops: Annotated[int, Meta(ge=0, le=MAX_SENT_HOPS)]
    origin: Name
    signature: Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
    published: bytes


# The decoder is built on first use. It tells the messages apart by their ``tag``; ``plumtree.py`` has the other tags.
_tree_decoder = LateDecoder(_Gossip | Positions | Graft | Prune | Gone | LeaveTree)


def encode_tree(message: TreeMessage | LeaveTree) -> bytes:
    """Encode a message as a payload. The data of a ``BroadcastFrame`` must be a ``SignedFrame``."""
    if isinstance(message, Gossip):
        frame = message.frame
        return _encode(
            _Gossip(min(message.hops, MAX_SENT_HOPS), frame.origin, frame.data.signature, frame.data.published)
        )
    return _encode(message)


def decode_tree(data: bytes) -> TreeMessage | LeaveTree:
    """Decode the message in a payload, without checking a frame's signature. Raises ``ProtocolViolation``."""
    try:
        message = _tree_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_tree", str(error)) from None
    return _gossip_of(message) if isinstance(message, _Gossip) else message


def _gossip_of(message: _Gossip) -> Gossip:
    published = message.published
    if not published.startswith(TREE_TOPIC):
        raise ProtocolViolation("malformed_tree", "invalid broadcast: it contains a frame of another topic")
    topic_frame = decode_topic_frame(memoryview(published)[len(TREE_TOPIC) :])
    count = sum(len(record_group.payloads) for record_group in topic_frame.record_groups)
    if topic_frame.first + count > MAX_NUMBER:
        raise ProtocolViolation("malformed_tree", "a broadcast has sequence numbers out of range")
    data = SignedFrame(published, message.signature, topic_frame)
    frame = BroadcastFrame(message.origin, topic_frame.incarnation, topic_frame.first, count, len(published), data)
    return Gossip(frame, message.hops)
