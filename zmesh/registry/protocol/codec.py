"""Encoding of the control plane's messages: records, membership and handshakes.

The messages, with their fields and limits, are defined in ``messages.py``, ``handshake.py`` and
``zmesh/base/records.py``. This module has the limits on sizes, and the checks that involve several fields.
The specifications have golden vectors: docs/spec/02 and 06.

A *record* here is a node's description of itself and its agents. An *introduction* is the request of a handshake, and
has a size limit of its own.
"""

from __future__ import annotations

import functools
import operator
from functools import lru_cache
from typing import Annotated, Any, Final, Generic, TypeVar, get_args

import msgspec
from msgspec import Meta, Struct

from zmesh.base.limits import MAX_INTRODUCTION_BYTES, MAX_MEMBERSHIP_BYTES
from zmesh.base.records import (
    MAX_RECORD_BYTES,
    MAX_STATEMENTS,
    AgentRecord,
    Alive,
    Departure,
    NodeRecord,
    Unsigned,
)
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ConfigurationError, MessageTooLarge, ProtocolViolation
from zmesh.registry.protocol.handshake import HandshakeMessage
from zmesh.registry.protocol.messages import MembershipMessage, ViewUpdate

# Nodes compare their protocol versions in a handshake, so the first byte of its frames is the same in every release.
HANDSHAKE_MARKER: Final = 1
# The answer to a handshake has room for 8,192 rulings of about 800 bytes each.
MAX_ANSWER_BYTES: Final = 8 * 1024 * 1024

_encode = msgspec.msgpack.Encoder().encode
_M = TypeVar("_M")


class _FrameCodec(Generic[_M]):
    """Frames of a version byte and one MessagePack array."""

    def __init__(self, version: int, max_bytes: int, message_type: Any) -> None:
        self._version = bytes([version])
        self._max_bytes = max_bytes
        self._decoder = msgspec.msgpack.Decoder(message_type)

    def encode(self, message: object) -> bytes:
        """Encode a message as a frame. Raises ``MessageTooLarge``."""
        data = self._version + _encode(message)
        if len(data) > self._max_bytes:
            what = type(message).__name__
            raise MessageTooLarge(f"a {what} of {len(data)} bytes exceeds the limit of {self._max_bytes} bytes")
        return data

    def decode(self, data: bytes) -> _M:
        """Decode the message in a frame. Raises only ``ProtocolViolation``."""
        if len(data) > self._max_bytes:
            raise ProtocolViolation(
                "oversize_frame", f"a frame of {len(data)} bytes exceeds the limit of {self._max_bytes}"
            )
        if data[:1] != self._version:
            raise ProtocolViolation(
                "wrong_version", f"unsupported protocol version: the frame starts with {data[:1].hex() or 'nothing'}"
            )
        try:
            message: _M = self._decoder.decode(memoryview(data)[1:])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolViolation("malformed_frame", str(error)) from None
        return message


# -- records of nodes: docs/spec/02-control-plane.md, section 4 --------------------------------------------------------

_records = _FrameCodec[NodeRecord](PROTOCOL_VERSION, MAX_RECORD_BYTES, NodeRecord)
_agent_decoder = msgspec.msgpack.Decoder(AgentRecord)


def encode_record(record: NodeRecord) -> bytes:
    """Encode a record. Raises ``MessageTooLarge`` above 8 MiB."""
    return _records.encode(record)


def decode_record(data: bytes) -> NodeRecord:
    """Decode a record. Raises only ``ProtocolViolation``."""
    record = _records.decode(data)
    if len({agent.agent_id for agent in record.agents}) != len(record.agents):
        raise ProtocolViolation("malformed_frame", "a membership record lists the same agent id twice")
    return record


def check_agent(agent: AgentRecord) -> None:
    """Check that other nodes will accept this agent in a record. Raises ``ConfigurationError``."""
    try:
        _agent_decoder.decode(_encode(agent))
    except (msgspec.MsgspecError, OverflowError, TypeError, UnicodeError) as error:
        raise ConfigurationError(f"cannot announce agent {agent.agent_id} to peers: {error}") from None


# -- messages between members: docs/spec/06-membership.md, section 2 ---------------------------------------------------
#
# A view (the list of members) can have thousands of ``Alive`` statements, or *statements of life*, and most of them are
# received repeatedly. So the decoded statements are cached by their bytes, for all nodes of the process. Each statement
# is then decoded only once, and equal statements share one object.

# The size of each cache. A statement of life takes about 500 bytes.
MAX_REMEMBERED: Final = 8192
# Larger items are not cached, because a member could pad one to the size of a frame.
MAX_REMEMBERED_BYTES: Final = 2048


class _ViewUpdate(Struct, array_like=True, frozen=True, tag=40):
    """A ``ViewUpdate`` whose statements of life are still encoded. It must have the same tag and fields."""

    base: Unsigned
    digest: Unsigned
    alive: Annotated[tuple[msgspec.Raw, ...], Meta(max_length=MAX_STATEMENTS)] = ()
    gone: Annotated[tuple[Departure, ...], Meta(max_length=MAX_STATEMENTS)] = ()


# The decoder's type is the union ``MembershipMessage``, with ``_ViewUpdate`` in the place of ``ViewUpdate``.
_received = (_ViewUpdate if kind is ViewUpdate else kind for kind in get_args(MembershipMessage))
_membership = _FrameCodec[Any](PROTOCOL_VERSION, MAX_MEMBERSHIP_BYTES, functools.reduce(operator.or_, _received))
_decode_alive = msgspec.msgpack.Decoder(Alive).decode
remembered_alive = lru_cache(maxsize=MAX_REMEMBERED)(_decode_alive)
remembered_record = lru_cache(maxsize=MAX_REMEMBERED)(decode_record)


def known_record(data: bytes) -> NodeRecord:
    """Like ``decode_record``, but cached. The nodes of a process share the result, which must not be changed."""
    return remembered_record(data) if len(data) <= MAX_REMEMBERED_BYTES else decode_record(data)


def encode_membership(message: MembershipMessage) -> bytes:
    """Encode a message as a frame. Raises ``MessageTooLarge`` above ``MAX_MEMBERSHIP_BYTES``."""
    return _membership.encode(message)


def decode_membership(data: bytes) -> MembershipMessage:
    """Decode the message in a frame. Raises only ``ProtocolViolation``."""
    message: MembershipMessage | _ViewUpdate = _membership.decode(data)
    if not isinstance(message, _ViewUpdate):
        return message
    try:
        alive = tuple(map(_known_alive, message.alive))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_frame", str(error)) from None
    return ViewUpdate(message.base, message.digest, alive, message.gone)


def _known_alive(raw: msgspec.Raw) -> Alive:
    data = bytes(raw)
    return remembered_alive(data) if len(data) <= MAX_REMEMBERED_BYTES else _decode_alive(data)


# -- handshakes: docs/spec/02-control-plane.md, section 2 --------------------------------------------------------------

_introductions = _FrameCodec[HandshakeMessage](HANDSHAKE_MARKER, MAX_INTRODUCTION_BYTES, HandshakeMessage)
_answers = _FrameCodec[HandshakeMessage](HANDSHAKE_MARKER, MAX_ANSWER_BYTES, HandshakeMessage)


def encode_handshake(message: HandshakeMessage) -> bytes:
    """Encode a handshake message as a frame. Raises ``MessageTooLarge`` above ``MAX_INTRODUCTION_BYTES``."""
    return _introductions.encode(message)


def encode_answer(message: HandshakeMessage) -> bytes:
    """Encode the answer to a handshake. Raises ``MessageTooLarge`` above ``MAX_ANSWER_BYTES``."""
    return _answers.encode(message)


def decode_answer(data: bytes) -> HandshakeMessage:
    """Decode an answer from an introduction port. Raises only ``ProtocolViolation``."""
    return _answers.decode(data)


def decode_handshake(data: bytes) -> HandshakeMessage:
    """Decode a handshake message. Raises only ``ProtocolViolation``."""
    return _introductions.decode(data)
