"""The encodings of the payloads that clients send, and of the messages and shared values that they get."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Literal

import msgspec

from zmesh.base.model import AgentMessage, Encoding
from zmesh.errors import InvalidArguments
from zmesh.node.state_codec import readable_bytes
from zmesh.serialization.encoding import PACKED_MARK, UNREADABLE, Mismatch, as_json, is_json, payload_as_json, write
from zmesh.serialization.wire import CLASS_MARK, Decoded

Format = Literal["bytes", "json", "packed"]  # This is an ``Encoding``. In HTTP, "encoding" already means base64 or not.

MAX_VALUE_BYTES: Final = 1024 * 1024  # Converting a larger payload would block the node's event loop for too long.
MEDIA_TYPES: Final[dict[str, Format]] = {
    "application/json": "json",
    "application/msgpack": "packed",
    "application/vnd.msgpack": "packed",
    "application/x-msgpack": "packed",
    "application/octet-stream": "bytes",
}

_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


def encoding_of(payload: bytes, declared: Format | None = None) -> Encoding:
    """The encoding of a client's payload. Text without a declared format is JSON if it is valid as such.

    A payload that names classes is never PACKED, because typed subscribers would then build those classes.
    """
    if not payload or (declared == "packed" and CLASS_MARK in payload):
        return Encoding.BYTES
    if declared is not None:
        return Encoding[declared.upper()]
    try:
        _check_json(payload)
    except (msgspec.DecodeError, RecursionError):
        return Encoding.BYTES
    return Encoding.JSON


def json_of(message: AgentMessage) -> bytes:
    """The value of a message that has an encoding. Raises ``Mismatch``."""
    if len(message.payload) > MAX_VALUE_BYTES:
        raise Mismatch("", f"payloads above {MAX_VALUE_BYTES:,} bytes are not converted: read the payload itself")
    return payload_as_json(message.payload, message.encoding)


def value_fields(message: AgentMessage) -> dict[str, object]:
    """The fields ``format``, and ``value`` or ``value_error``. Opaque bytes have none of them."""
    if not message.encoding:
        return {}
    name = message.encoding.name.lower()
    try:
        return {"format": name, "value": msgspec.Raw(json_of(message))}
    except Mismatch as error:
        return {"format": name, "value_error": str(error)}


def value_to_store(payload: bytes, encoding: Encoding) -> bytes:
    """The bytes for a key: JSON, unless that would change it, as for a typed key. Raises ``InvalidArguments``."""
    if encoding is Encoding.BYTES:
        return payload
    try:
        text = as_json(payload, is_json=encoding is Encoding.JSON)
        if encoding is Encoding.JSON or write(msgspec.json.decode(text)) == write(msgspec.msgpack.decode(payload)):
            return text.ljust(2)  # ``zmesh.unpack`` would take a single digit for MessagePack.
        if not _is_plain(payload):
            raise Mismatch("", "it has an array or the name of a class")
    except UNREADABLE as error:
        raise InvalidArguments(f"the value cannot be stored unchanged: {error}; pass it as 'data'") from None
    return PACKED_MARK + payload


def value_to_send(data: bytes, *, reads_packed: bool) -> tuple[bytes, Encoding]:
    """The bytes of a key for a client, and their likely encoding. Other programs may have used ``zmesh.pack``."""
    if reads_packed and data.startswith(PACKED_MARK) and _is_plain(data[len(PACKED_MARK) :]):
        return data[len(PACKED_MARK) :], Encoding.PACKED
    data = readable_bytes(data)
    return data, Encoding.JSON if is_json(data) else Encoding.PACKED


def _is_plain(packed: bytes) -> bool:
    """Whether MessagePack has none of zmesh's own forms, which clients get only after a conversion to JSON."""
    with suppress(*UNREADABLE):
        decoded = Decoded(packed, is_json=False)
        return not (decoded.has_arrays or decoded.names_classes)
    return False
