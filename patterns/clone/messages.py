"""What Clone's clients and servers share: the names of their sockets, and the format of their messages.

A client first loads a *snapshot* of the server's map. To write, it sends a *change*. The server numbers the change, and
publishes it to all clients as an *update*.
"""

from __future__ import annotations

import math
import struct
from typing import Final, NamedTuple

from zmesh.patterns.machine.protocol import Frames

# The names of a server's sockets. They listen on three ports in a row.
SNAPSHOTS: Final = "snapshots"
UPDATES: Final = "updates"
CHANGES: Final = "changes"


# A client has three sockets per server. Their names include the server's index.
def snapshot_socket(server: int) -> str:
    return f"snapshots {server}"


def update_socket(server: int) -> str:
    return f"updates {server}"


def change_socket(server: int) -> str:
    return f"changes {server}"


# These are the protocol's commands: ICANHAZ requests a snapshot, KTHXBAI ends a snapshot, and HUGZ is a heartbeat.
ICANHAZ: Final = b"ICANHAZ?"
KTHXBAI: Final = b"KTHXBAI"
HUGZ: Final = b"HUGZ"
# A passive server adds this frame to its snapshot request. The snapshot then includes each key's time to live.
WITH_PROPERTIES: Final = b"properties"
# This byte, followed by a client's identity, forms that client's private topic. No UTF-8 key starts with this byte.
PRIVATE: Final = b"\xff"
IDENTITY_BYTES: Final = 16
_NUMBER: Final = struct.Struct(">Q")
# A valid update has a sequence number below this limit.
SEQUENCE_LIMIT: Final = 2**62


class Update(NamedTuple):
    """The message format of updates, snapshots and changes. An empty value means that the key is deleted."""

    key: bytes
    number: int = 0
    # An update repeats the UUID of its change, which confirms the change to its sender.
    uuid: bytes = b""
    # The properties are lines of the form ``name=value``, such as ``ttl=30``.
    properties: bytes = b""
    value: bytes = b""


def encode_update(update: Update) -> list[bytes]:
    return [update.key, _NUMBER.pack(update.number), update.uuid, update.properties, update.value]


def decode_update(frames: Frames) -> Update | None:
    """Decode an update, or return None if the frames are invalid."""
    if len(frames) != 5 or len(frames[1]) != _NUMBER.size or not frames[0]:
        return None
    (number,) = _NUMBER.unpack(frames[1])
    return Update(frames[0], number, *frames[2:]) if number < SEQUENCE_LIMIT else None


def encode_lifetime(seconds: float | None) -> bytes:
    """Encode the ``ttl`` property, as an integer where possible, because other implementations may require that."""
    return b"" if seconds is None else f"ttl={seconds:.9g}\n".encode()


def decode_lifetime(properties: bytes) -> float | None:
    for line in properties.split(b"\n"):
        name, _, value = line.partition(b"=")
        if name == b"ttl":
            try:
                seconds = float(value)
            except ValueError:
                return None
            return seconds if math.isfinite(seconds) and seconds > 0 else None
    return None
