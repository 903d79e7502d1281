"""Tells a request client that it has connected to a server of another pattern.

The server answers with an error in the client's own protocol, so the request fails at once. Only the clients of
``zmesh.patterns`` get such an error, because other clients would mistake it for a result.
"""

from __future__ import annotations

import enum
import re
from typing import Final

from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply
from zmesh.patterns.machine.protocol import Frames, SendMessage

WRONG_PATTERN: Final = "WrongPattern"
# These match the header and the first credit of Transfer's FETCH message (docs/spec/19-socket-patterns.md).
_FETCH_HEADER: Final = re.compile(rb"\x01.{4}\x00{4}.{4}", re.DOTALL)
_FETCH_CREDIT: Final = re.compile(rb"\x00{7}[\x01-\x40].{8}", re.DOTALL)


class ClientProtocol(enum.Enum):
    """The wire format of a request. Each value names the clients that use it."""

    LAZY_PIRATE = "LazyPirateClient, SharedClient or BinaryStarClient"
    FREELANCE = "FreelanceClient"
    MAJORDOMO = "MajordomoClient or TitanicClient"
    TRANSFER = "TransferClient"


def protocol_of(frames: Frames) -> ClientProtocol | None:
    """Identify the client of a message that a ROUTER has received. Returns None if the client is unknown."""
    if len(frames) < 3:
        return ClientProtocol.FREELANCE if len(frames) == 2 and frames[1] == b"PING" else None
    if frames[1].startswith(ACCEPTS_ERRORS):
        return ClientProtocol.FREELANCE
    if not frames[0].startswith(ACCEPTS_ERRORS):
        is_fetch = len(frames) == 4 and _FETCH_HEADER.fullmatch(frames[1]) and _FETCH_CREDIT.fullmatch(frames[3])
        return ClientProtocol.TRANSFER if is_fetch else None
    if len(frames) > 4 and (frames[1], frames[2]) in ((b"", b"MDPC01"), (b"MDPC02", b"\x01")):
        return ClientProtocol.MAJORDOMO
    is_numbered = len(frames) > 3 and len(frames[1]) == 4 and not frames[2]
    return ClientProtocol.LAZY_PIRATE if is_numbered or not frames[1] else None


def reject(socket: str, frames: Frames, server: str, expected: ClientProtocol) -> list[SendMessage]:
    """Return the answer to a message that ``server`` cannot handle, if the message belongs to another pattern."""
    protocol = protocol_of(frames)
    if protocol is None or protocol is expected:
        return []
    reason = f"the server is a {server}, which does not support this client: use {expected.value}"
    error = ErrorReply.of(WRONG_PATTERN, reason)
    if protocol is ClientProtocol.TRANSFER:
        reply = [b"\x13" + frames[1][1:], reason.encode()]
    elif protocol is ClientProtocol.FREELANCE:
        # This client sends its request only after a pong.
        reply = [b"PONG"] if len(frames) == 2 else [frames[1], *error]
    elif protocol is ClientProtocol.MAJORDOMO:
        header = [b"MDPC02", b"\x03"] if frames[1] else [b"", b"MDPC01"]
        reply = [*header, frames[3], *error]
    else:
        reply = [*frames[1 : frames.index(b"", 1)], b"", *error]
    return [SendMessage(socket, [frames[0], *reply])]


def has_req_envelope(frames: Frames) -> bool:
    """Whether a ROUTER's message is a request in the format of a REQ socket, and not a Majordomo client's."""
    if b"" not in frames[1:-1]:
        return False
    return len(frames) <= 4 or protocol_of(frames) is not ClientProtocol.MAJORDOMO
