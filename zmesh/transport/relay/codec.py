"""The bytes between a relay and the members that use it (docs/spec/16-relays.md)."""

from __future__ import annotations

import enum
import hashlib
import struct
from typing import Final, NamedTuple

PROTOCOL: Final = b"zmesh relay 1\n"
NAME_BYTES: Final = 16
_REQUEST: Final = struct.Struct(f">BBQ{NAME_BYTES}s")
_SIGNAL: Final = struct.Struct(">BBQ")
REQUEST_BYTES: Final = _REQUEST.size
SIGNAL_BYTES: Final = _SIGNAL.size
PING: Final = b"\x01"  # all that a relayed node sends through its tunnel


class RelayPurpose(enum.IntEnum):
    """What a connection to a relay is for."""

    TUNNEL = 1  # be the tunnel of a relayed node
    CALL = 2  # be joined with a relayed node
    ANSWER = 3  # be joined with a caller


class Reply(enum.IntEnum):
    """The relay's last byte of the handshake."""

    GRANTED = 1
    UNKNOWN = 2  # the key is not that of an admitted node
    ABSENT = 3  # the relayed node or the caller is not connected
    FULL = 4


class SignalKind(enum.IntEnum):
    """The kinds of signals that a relay sends through a tunnel."""

    IDLE = 1  # answers a ping: no call is joined with this node
    BUSY = 2  # answers a ping: some are
    INCOMING_CALL = 3


class RelayRequest(NamedTuple):
    """What a member sends with its first packet. The proofs of both sides cover it."""

    purpose: RelayPurpose
    number: int  # the incarnation of the relayed node; for an answer, the number of the call
    port: int = 0  # of a call: counted from the relayed node's first port, which is 0
    name: bytes = bytes(NAME_BYTES)  # of a call: see ``name_hash``


class RelaySignal(NamedTuple):
    """A message from a relay to a relayed node."""

    kind: SignalKind
    port: int = 0
    number: int = 0


def name_hash(node_id: str) -> bytes:
    return hashlib.blake2b(node_id.encode(), digest_size=NAME_BYTES).digest()


def encode_request(request: RelayRequest) -> bytes:
    return _REQUEST.pack(request.purpose, request.port, request.number, request.name)


def decode_request(data: bytes) -> RelayRequest:
    """Raises ``ValueError``."""
    purpose, port, number, name = _REQUEST.unpack(data)
    return RelayRequest(RelayPurpose(purpose), number, port, name)


def encode_signal(signal: RelaySignal) -> bytes:
    return _SIGNAL.pack(*signal)


def decode_signal(data: bytes) -> RelaySignal:
    """Raises ``ValueError``."""
    kind, port, number = _SIGNAL.unpack(data)
    return RelaySignal(SignalKind(kind), port, number)
