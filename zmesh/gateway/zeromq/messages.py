"""The frames of Majordomo in version 1 (rfc.zeromq.org/spec/7) and version 2 (/spec/18), and their bodies.

Majordomo is ZeroMQ's protocol for calling named services. A client's request has these frames:

- Version 1: ``[*envelope, "MDPC01", service, arguments, options]``
- Version 2: ``[*envelope, "MDPC02", 0x01, service, arguments, options]``

The last two frames are optional. The *envelope* is any frames before the protocol header, such as a request id, and is
repeated in every reply. Only version 2 allows partial replies before the final one. A *lane* is a named series of
writes that run in order, independently of other lanes (``session.py``).
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, Protocol

import msgspec
from msgspec import Raw

from zmesh.base.model import AgentMessage, Encoding
from zmesh.errors import InvalidArguments, NetworkError, UsageError
from zmesh.frontend.json_input import decode_json
from zmesh.gateway.services.functions import problem_of
from zmesh.gateway.services.values import MAX_VALUE_BYTES, value_to_send
from zmesh.serialization.encoding import UNREADABLE, as_json, is_json, write

CLIENT_1: Final = b"MDPC01"
CLIENT_2: Final = b"MDPC02"
WORKER_1: Final = b"MDPW01"
WORKER_2: Final = b"MDPW02"
# These commands follow ``CLIENT_2``.
REQUEST: Final = b"\x01"
PARTIAL: Final = b"\x02"
FINAL: Final = b"\x03"
ERROR: Final = b"\xffzmesh-error\xff"  # The socket patterns mark errors in the same way.
MAX_ENVELOPE_FRAMES: Final = 8
MAX_NAME_BYTES: Final = 255  # This limits a service name, and each frame of an envelope.
REQUEST_ID_BYTES: Final = 8  # In the first frame of an envelope, the name of a lane follows these bytes.
FORMATS: Final = {encoding: encoding.name.lower() for encoding in Encoding}
USAGE: Final = "send the frames 'MDPC01' (6 bytes), the service name, the arguments, and optionally the options"


class SendPart(Protocol):
    def __call__(self, *bodies: bytes) -> Awaitable[None]:
        """Send a partial reply for each body."""


class SubscribeArguments(msgspec.Struct, forbid_unknown_fields=True):
    topic: str
    queue: str | None = None
    last_values: bool = False
    ack: bool = False
    durable: bool = False


class MajordomoRequest(msgspec.Struct, frozen=True, gc=False):
    """A client's request. ``head`` has its envelope and the protocol header, with which every reply begins."""

    head: tuple[bytes, ...]
    service: bytes = b""
    arguments: bytes = b""
    options: bytes = b""

    @property
    def has_parts(self) -> bool:
        """Whether the client accepts a reply in several parts."""
        return self.head[-1] == CLIENT_2

    @property
    def envelope(self) -> tuple[bytes, ...]:
        return self.head[:-1]

    @property
    def lane(self) -> bytes:
        """The name of a write's lane, if its connection uses lanes. It is empty without an envelope."""
        # Without an envelope, the first frame is the 6-byte protocol header, so this slice is empty.
        return self.head[0][REQUEST_ID_BYTES:]

    @property
    def size_bytes(self) -> int:
        return len(self.arguments) + len(self.options)

    def reply(self, *body: bytes, command: bytes = FINAL) -> list[bytes]:
        """The frames of a reply with this body."""
        if self.has_parts:
            return [*self.head, command, self.service, *body]
        return [*self.head, self.service, *body]


def split_head(frames: list[bytes]) -> tuple[tuple[bytes, ...], list[bytes]]:
    """Split a message into its envelope with the protocol header, and the frames after those.

    A message without a header is treated as an empty request of version 1, so that its sender gets an error reply.
    """
    # A request of version 2 without an envelope needs no search.
    if frames[0] == CLIENT_2:
        return (CLIENT_2,), frames[1:]
    envelope_length = 0
    for count, frame in enumerate(frames[: MAX_ENVELOPE_FRAMES + 1], 1):
        if frame in (CLIENT_1, CLIENT_2, WORKER_1, WORKER_2):
            return tuple(frames[:count]), frames[count:]
        if len(frame) > MAX_NAME_BYTES:
            break
        # Keep the frames up to the first empty one, because a REQ socket accepts only replies that have this delimiter.
        if not frame and envelope_length == 0:
            envelope_length = count
    return (*frames[:envelope_length], CLIENT_1), []


def parse_request(head: tuple[bytes, ...], frames: list[bytes]) -> MajordomoRequest:
    """Parse the frames after a client's header. Raises ``UsageError``."""
    if head[-1] == CLIENT_2:
        if frames[:1] != [REQUEST]:
            raise UsageError("this is not a Majordomo request: the frame after 'MDPC02' must be the byte 0x01")
        frames = frames[1:]
    # The frames are the service's name, and optionally the arguments and the options.
    if not (1 <= len(frames) <= 3 and 1 <= len(frames[0]) <= MAX_NAME_BYTES):
        raise UsageError(f"this is not a Majordomo request: {USAGE}")
    return MajordomoRequest(head, *frames)


def error_body(error: NetworkError) -> tuple[bytes, bytes, bytes]:
    """The frames that report an error."""
    problem = problem_of(error)
    return ERROR, problem.error.encode(), problem.text.encode(errors="replace")


def decode_map[T](frame: bytes, kind: type[T], what: str) -> T:
    """Decode a JSON object or a MessagePack map, which differ in their first byte. Raises ``InvalidArguments``."""
    try:
        if is_json(frame):
            try:
                return msgspec.json.decode(frame, type=kind)
            except msgspec.DecodeError, UnicodeError, RecursionError:
                # The slower decoder replaces lone surrogates, or explains the error.
                return decode_json(lambda text: msgspec.json.decode(text, type=kind), frame or b"{}")
        return msgspec.msgpack.decode(frame, type=kind)
    except UNREADABLE as error:
        fields = ", ".join(getattr(kind, "__struct_encode_fields__", ())) or "none"
        raise InvalidArguments(f"{what}: {error!s:.300}; the fields are: {fields}") from None


def message_fields(message: AgentMessage, target: Encoding, *, is_raw: bool) -> dict[str, object]:
    """The sender and the content of a message or a reply. With ``is_raw``, the content is always ``data``."""
    source = message.encoding
    is_opaque = is_raw or not source  # ``Encoding.BYTES`` is 0.
    content = {"data": message.payload} if is_opaque else content_fields(message.payload, source, target)
    return {"from": str(message.from_agent), "node": message.sender_node, "format": FORMATS[source], **content}


def content_fields(payload: bytes, source: Encoding, target: Encoding) -> dict[str, object]:
    """A payload as a ``value`` for a reply in the target encoding, or as ``data`` if it cannot be converted."""
    # PACKED is MessagePack. Converting a large payload to JSON would block the event loop for too long.
    if source is Encoding.PACKED and target is Encoding.JSON and len(payload) > MAX_VALUE_BYTES:
        return {"data": payload}
    with suppress(*UNREADABLE):
        if source is not Encoding.BYTES and target is Encoding.JSON:
            return {"value": Raw(as_json(payload, is_json=source is Encoding.JSON))}
        if source is Encoding.JSON:
            # ``write`` encodes the value as MessagePack.
            return {"value": Raw(write(msgspec.json.decode(payload)))}
        if source is Encoding.PACKED:
            return {"value": msgspec.msgpack.decode(payload, type=Raw)}
    return {"data": payload}


def stored_fields(data: bytes, target: Encoding, *, is_raw: bool = False) -> dict[str, object]:
    """Like ``content_fields``, for the bytes of a shared value."""
    data, source = value_to_send(data, reads_packed=target is Encoding.PACKED and not is_raw)
    return content_fields(data, Encoding.BYTES if is_raw else source, target)
