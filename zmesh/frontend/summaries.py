"""Summarizes a message's payload in one readable line, for a terminal or the dashboard."""

from __future__ import annotations

import math
from itertools import islice
from typing import Any, Final

import msgspec

from zmesh.base.model import Encoding
from zmesh.base.text_files import to_utf8
from zmesh.serialization import arrays, wire
from zmesh.serialization.mismatch import Mismatch

SHOWN_ITEMS: Final = 16
SHOWN_FIELDS: Final = 50
SHOWN_CHARACTERS: Final = 400
SHOWN_CHARACTERS_BESIDE_VALUE: Final = 64
# Decoding a larger payload could block the event loop. MessagePack with at most ``MAX_DECODED_ITEMS`` items is exempt,
# because its size then comes from values that are quick to decode, such as bytes or numpy arrays.
MAX_DECODED_BYTES: Final = 1024 * 1024
MAX_DECODED_ITEMS: Final = 2000
MAX_SUMMARY_CHARACTERS: Final = 4000


def summarize(payload: bytes, encoding: Encoding) -> str:
    """Return a one-line summary. An encoded value is shown as JSON, with long arrays, lists and strings cut short.

    Opaque bytes (``Encoding.BYTES``, which is falsy) are shown as text. If they also decode as MessagePack, that
    reading is appended as "(as packed: ...)".
    """
    decoded = _value_summary(payload, is_json=encoding == Encoding.JSON)
    if encoding and decoded is not None:
        return decoded
    # Less of the text is shown if the decoded value follows it.
    text = summarize_text(payload, SHOWN_CHARACTERS if decoded is None else SHOWN_CHARACTERS_BESIDE_VALUE)
    if encoding:
        return f"{text} (labelled as {encoding.name.lower()}, but invalid or too large to show)"
    return text if decoded is None else f"{text} (as packed: {decoded})"


def summarize_stored(payload: bytes, encoding: Encoding) -> str:
    """Like ``summarize``, for bytes from a store, which may still be sealed (end-to-end encrypted)."""
    # The import is deferred, because it loads libsodium, which most commands do not need.
    from zmesh.security.crypto.sealing import is_sealed

    if is_sealed(payload):
        return f"<sealed, {len(payload):,} bytes>"
    return summarize(payload, encoding)


def summarize_text(payload: bytes, max_characters: int = SHOWN_CHARACTERS) -> str:
    """Return the beginning of a payload as text, and its size if there is more."""
    # A character has at most four bytes in UTF-8.
    text = payload[: 4 * max_characters].decode(errors="backslashreplace")
    if len(text) > max_characters or len(payload) > 4 * max_characters:
        return f"{text[:max_characters]}... ({len(payload):,} bytes)"
    return text


def packed_reading(payload: bytes) -> str | None:
    """Return the value that unlabelled bytes have as MessagePack, or None if they have none."""
    return _value_summary(payload, is_json=False)


def _value_summary(payload: bytes, *, is_json: bool) -> str | None:
    """Decode a payload and return it as abbreviated JSON, or None if it is invalid or too large."""
    if len(payload) > MAX_DECODED_BYTES and (is_json or not wire.has_few_items(payload, MAX_DECODED_ITEMS)):
        return None
    try:
        decoded = wire.Decoded(to_utf8(payload) if is_json else payload, is_json=is_json)
        text = wire.write(_abbreviated(decoded.value), as_json=True).decode()
    except (msgspec.DecodeError, Mismatch, *wire.UNWRITABLE):
        return None
    # Short JSON on one line is shown as its sender wrote it.
    is_short_json = is_json and len(payload) <= SHOWN_CHARACTERS
    if is_short_json and payload.isascii() and b"\n" not in payload.strip():
        return payload.decode().strip()
    return text if len(text) <= MAX_SUMMARY_CHARACTERS else f"{text[:MAX_SUMMARY_CHARACTERS]}..."


def _abbreviated(value: Any) -> Any:
    value = wire.untagged(value)
    if arrays.is_packed_array(value):
        return _array_summary(value)
    if isinstance(value, dict):
        fields = islice(((key, part) for key, part in value.items() if key != wire.CLASS_KEY), SHOWN_FIELDS)
        shown = {str(key): _abbreviated(part) for key, part in fields}
        if len(value) > SHOWN_FIELDS:
            shown["..."] = f"{len(value):,} keys"
        return shown
    if isinstance(value, list):
        items = list(map(_abbreviated, value[:SHOWN_ITEMS]))
        if len(value) > SHOWN_ITEMS:
            items.append(f"... {len(value):,} items")
        return items
    if isinstance(value, str) and len(value) > SHOWN_CHARACTERS:
        return f"{value[:SHOWN_CHARACTERS]}... {len(value):,} characters"
    if isinstance(value, float) and not math.isfinite(value):
        return f"<{value}>"
    return f"<{len(value):,} bytes>" if isinstance(value, bytes) else value


def _array_summary(value: dict[str, Any]) -> Any:
    """The items of a small array; the type and shape of any other. This needs no numpy."""
    dtype, shape = arrays.layout_of(value)
    if 0 < math.prod(shape) <= SHOWN_ITEMS:
        items = arrays.as_lists(dtype, shape, value["data"].view)
        if items is not None:
            return _abbreviated(items)
    # A dtype such as "<f4" is shown as "float32".
    kind = {"f": "float", "i": "int", "u": "uint", "c": "complex"}.get(dtype[1])
    name = f"{kind}{8 * int(dtype[2:])}" if kind else dtype
    return f"<array {'x'.join(map(str, shape))} {name}>"
