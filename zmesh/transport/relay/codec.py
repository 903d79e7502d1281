"""The wire format between a relay and the members that use it (docs/spec/16-relays.md).

A relay forwards connections to *relayed nodes*, which cannot be dialled directly. Each connection to a relay begins
with a handshake, in which the member sends a ``RelayRequest`` and gets a ``Reply``. A relayed node keeps one such
connection open as its *tunnel*. Through it, the node sends pings, and the relay sends ``RelaySignal`` messages.

A *call* is one forwarded connection. A member connects with the purpose CALL, and the relay signals INCOMING_CALL
through the tunnel. The relayed node opens a new connection with the purpose ANSWER, and the relay joins the two.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from typing import Final, NamedTuple

PROTOCOL: Final = b"zmesh relay 1\n"
NAME_BYTES: Final = 16
# On the wire, a request is (purpose, port, number, name), which is not the order in ``RelayRequest``.
_REQUEST: Final = struct.Struct(f">BBQ{NAME_BYTES}s")
_SIGNAL: Final = struct.Struct(">BBQ")
REQUEST_BYTES: Final = _REQUEST.size
SIGNAL_BYTES: Final = _SIGNAL.size
# A relayed node sends nothing but pings through its tunnel.
PING: Final = b"\x01"


class RelayPurpose(enum.IntEnum):
    """What a connection to a relay is for."""

    TUNNEL = 1  # A relayed node waits for calls on this connection.
    CALL = 2  # A member wants to be connected to a relayed node.
    ANSWER = 3  # A relayed node accepts a call.


class Reply(enum.IntEnum):
    """The relay's last byte of the handshake."""

    GRANTED = 1
    UNKNOWN = 2  # The key is not that of an admitted node.
    ABSENT = 3  # The relayed node or the caller is not connected.
    FULL = 4


class SignalKind(enum.IntEnum):
    """The kinds of signals that a relay sends through a tunnel."""

    # The relay answers each ping with one of these two, depending on whether it forwards any call to the node.
    IDLE = 1
    BUSY = 2
    INCOMING_CALL = 3


class RelayRequest(NamedTuple):
    """What a member sends with its first packet. The handshake's key proofs also authenticate these fields."""

    purpose: RelayPurpose
    # The incarnation of the relayed node or, in an answer, the number of the call.
    number: int
    # The port that a call is for, as an offset from the relayed node's first port.
    port: int = 0
    # The ``name_hash`` of the node that a call is for.
    name: bytes = bytes(NAME_BYTES)


class RelaySignal(NamedTuple):
    """A message from a relay to a relayed node."""

    kind: SignalKind
    # INCOMING_CALL has the port that the caller wants, and the number of the call, which the answer must repeat.
    port: int = 0
    number: int = 0


def name_hash(node_id: str) -> bytes:
    return hashlib.blake2b(node_id.encode(), digest_size=NAME_BYTES).digest()


def encode_request(request: RelayRequest) -> bytes:
    return _REQUEST.pack(request.purpose, request.port, request.number, request.name)


def decode_request(data: bytes) -> RelayRequest:
    """Decode a request. Raises ``ValueError`` if its purpose is unknown."""
    purpose, port, number, name = _REQUEST.unpack(data)
    return RelayRequest(RelayPurpose(purpose), number, port, name)


def encode_signal(signal: RelaySignal) -> bytes:
    return _SIGNAL.pack(*signal)


def decode_signal(data: bytes) -> RelaySignal:
    """Decode a signal. Raises ``ValueError`` if its kind is unknown."""
    kind, port, number = _SIGNAL.unpack(data)
    return RelaySignal(SignalKind(kind), port, number)
