"""Tells a request client that it has connected to a server of another pattern.

The server answers with an error in the client's own protocol, so the request fails at once. Only the clients of
``zmesh.patterns`` get such an error, because other clients would mistake it for a result.
"""

from __future__ import annotations

import enum
import re
from typing import Final

from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply, is_own_client
from zmesh.patterns.machine.protocol import Frames, SendMessage
from zmesh.patterns.machine.request_ids import NUMBER_BYTES

WRONG_PATTERN: Final = "WrongPattern"
# These match the header and the first credit of Transfer's FETCH message (docs/spec/19-socket-patterns.md).
_FETCH_HEADER: Final = re.compile(rb"\x01.{4}\x00{4}.{4}", re.DOTALL)
_FETCH_CREDIT: Final = re.compile(rb"\x00{7}[\x01-\x40].{8}", re.DOTALL)
# This byte replaces the first one of a FETCH header, to make the header of an error.
_TRANSFER_ERROR: Final = b"\x13"


class ClientProtocol(enum.Enum):
    """The wire format of a request. Each value names the clients that use it."""

    LAZY_PIRATE = "LazyPirateClient, SharedClient or BinaryStarClient"
    FREELANCE = "FreelanceClient"
    MAJORDOMO = "MajordomoClient or TitanicClient"
    TRANSFER = "TransferClient"


def protocol_of(frames: Frames) -> ClientProtocol | None:
    """Identify the client of a message that a ROUTER has received. Returns None if the client is unknown.

    The first frame is the routing id. zmesh's clients mark themselves with the prefix ``ACCEPTS_ERRORS``: Freelance on
    its correlation id, and Lazy Pirate and Majordomo on their routing id.
    """
    match frames:
        case [_, b"PING"]:
            return ClientProtocol.FREELANCE
        case [_, correlation_id, _, *_] if correlation_id.startswith(ACCEPTS_ERRORS):
            return ClientProtocol.FREELANCE
        case [routing_id, *request] if routing_id.startswith(ACCEPTS_ERRORS):
            return _protocol_of_envelope(routing_id, request)
        case [_, header, _, credit] if _FETCH_HEADER.fullmatch(header) and _FETCH_CREDIT.fullmatch(credit):
            return ClientProtocol.TRANSFER
    return None


def _protocol_of_envelope(routing_id: bytes, request: Frames) -> ClientProtocol | None:
    """Tell Majordomo from Lazy Pirate by the frames that follow the routing id."""
    match request:
        # Versions 1 and 2 of Majordomo each have two header frames, followed by the service and the body.
        case [b"", b"MDPC01", _, _, *_] | [b"MDPC02", b"\x01", _, _, *_]:
            return ClientProtocol.MAJORDOMO
        # Lazy Pirate has an optional request number, an empty delimiter, and the body.
        case [b"", _, *_]:
            return ClientProtocol.LAZY_PIRATE
        case [number, b"", _, *_] if len(number) == NUMBER_BYTES or is_own_client(routing_id):
            return ClientProtocol.LAZY_PIRATE
    return None


def reject(socket: str, frames: Frames, server: str, expected: ClientProtocol) -> list[SendMessage]:
    """Return the answer to a message that ``server`` cannot handle, if the message belongs to another pattern.

    ``socket`` names the socket to answer on. ``server`` is the server's class name, and ``expected`` its own protocol.
    """
    protocol = protocol_of(frames)
    if protocol is None or protocol is expected:
        return []
    reason = f"the server is a {server}, which does not support this client: use {expected.value}"
    routing_id, *request = frames
    return [SendMessage(socket, [routing_id, *_error_reply(protocol, request, reason)])]


def _error_reply(protocol: ClientProtocol, request: Frames, reason: str) -> Frames:
    error = ErrorReply.of(WRONG_PATTERN, reason)
    match protocol, request:
        case ClientProtocol.TRANSFER, [header, *_]:
            return [_TRANSFER_ERROR + header[1:], reason.encode()]
        case ClientProtocol.FREELANCE, [b"PING"]:
            # This client sends its request only after a pong.
            return [b"PONG"]
        case ClientProtocol.FREELANCE, [correlation_id, *_]:
            return [correlation_id, *error]
        case ClientProtocol.MAJORDOMO, [b"MDPC02", _, service, *_]:
            # The command 3 marks a final reply.
            return [b"MDPC02", b"\x03", service, *error]
        case ClientProtocol.MAJORDOMO, [b"", _, service, *_]:
            return [b"", b"MDPC01", service, *error]
    # Only Lazy Pirate is left. Its reply repeats the frames before the empty delimiter.
    envelope = request[: request.index(b"")]
    return [*envelope, b"", *error]


def has_req_envelope(frames: Frames) -> bool:
    """Whether a ROUTER's message is a request in the format of a REQ socket, and not a Majordomo client's."""
    if b"" not in frames[1:-1]:
        return False
    # A Majordomo request has at least five frames, so a shorter message needs no further check.
    return len(frames) <= 4 or protocol_of(frames) is not ClientProtocol.MAJORDOMO
