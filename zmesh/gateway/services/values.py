"""The encodings of the payloads that clients send, and the JSON values of the messages that they receive."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from zmesh.base.model import AgentMessage, Encoding
from zmesh.functions.encoding import Mismatch, payload_as_json
from zmesh.functions.values.wire import CLASS_MARK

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
