"""Determines and converts the encodings of the payloads that gateway clients send and receive.

A payload is opaque bytes, JSON, or *packed*, which means MessagePack. Packed values from Python can contain forms that
are specific to zmesh, such as numpy arrays and class names. This module covers both messages and the values of
shared state.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Literal

import msgspec

from zmesh.base.model import AgentMessage, Encoding
from zmesh.errors import InvalidArguments
from zmesh.node.state_codec import readable_bytes
from zmesh.serialization.encoding import PACKED_MARK, UNREADABLE, Mismatch, as_json, is_json, payload_as_json, write
from zmesh.serialization.wire import CLASS_MARK, Decoded

# A format is the name of an ``Encoding``. The HTTP API already uses the word "encoding" for UTF-8 or base64.
Format = Literal["bytes", "json", "packed"]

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
    except msgspec.DecodeError, RecursionError:
        return Encoding.BYTES
    return Encoding.JSON


def json_of(message: AgentMessage) -> bytes:
    """The value of a message that has an encoding. Raises ``Mismatch``."""
    if len(message.payload) > MAX_VALUE_BYTES:
        raise Mismatch("", f"payloads above {MAX_VALUE_BYTES:,} bytes are not converted: read the payload itself")
    return payload_as_json(message.payload, message.encoding)


def value_fields(message: AgentMessage) -> dict[str, object]:
    """The fields ``format``, and ``value`` or ``value_error``. Opaque bytes have none of them."""
    if not message.encoding:  # ``Encoding.BYTES`` is 0.
        return {}
    name = message.encoding.name.lower()
    try:
        return {"format": name, "value": msgspec.Raw(json_of(message))}
    except Mismatch as error:
        return {"format": name, "value_error": str(error)}


def value_to_store(payload: bytes, encoding: Encoding) -> bytes:
    """Return the bytes to store in shared state for a client's value. Raises ``InvalidArguments``.

    As with a typed key in Python, the value is stored as JSON if that preserves it exactly. Otherwise it is stored as
    MessagePack, after the prefix ``PACKED_MARK``. Opaque bytes are stored unchanged.
    """
    if encoding is Encoding.BYTES:
        return payload
    try:
        text = as_json(payload, is_json=encoding is Encoding.JSON)
        if encoding is Encoding.JSON:
            is_lossless = True
        else:
            # The conversion has lost nothing if ``write`` encodes both values as the same MessagePack.
            is_lossless = write(msgspec.json.decode(text)) == write(msgspec.msgpack.decode(payload))
        if is_lossless:
            # Pad a single digit with a space, because ``zmesh.unpack`` would take one byte for MessagePack.
            return text.ljust(2)
        if not _is_plain(payload):
            raise Mismatch("", "it has an array or the name of a class")
    except UNREADABLE as error:
        raise InvalidArguments(f"the value cannot be stored unchanged: {error}; pass it as 'data'") from None
    return PACKED_MARK + payload


def value_to_send(data: bytes, *, reads_packed: bool) -> tuple[bytes, Encoding]:
    """Convert a stored value for a client. Returns the bytes and their likely encoding.

    The encoding is a guess, because other programs may have stored the result of ``zmesh.pack`` without a prefix.
    ``reads_packed`` says whether the client accepts MessagePack.
    """
    if reads_packed and data.startswith(PACKED_MARK) and _is_plain(data[len(PACKED_MARK) :]):
        return data[len(PACKED_MARK) :], Encoding.PACKED
    # A value with ``PACKED_MARK`` is converted to JSON if possible. Other bytes stay unchanged.
    data = readable_bytes(data)
    return data, Encoding.JSON if is_json(data) else Encoding.PACKED


def _is_plain(packed: bytes) -> bool:
    """Whether MessagePack has none of zmesh's own forms, which clients get only after a conversion to JSON."""
    with suppress(*UNREADABLE):
        decoded = Decoded(packed, is_json=False)
        return not (decoded.has_arrays or decoded.names_classes)
    return False
