"""Takes a request apart without decoding the values in it.

Decoded JSON takes up to thirty times its size in memory, and its numbers lose digits as floats. So the arguments of a
function stay ``Raw``, a view of the request's bytes, until the function's own node decodes them by their types. The
gateway decodes only what it needs itself, up to a limit. Functions raise ``msgspec.DecodeError``.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import Raw

from zmesh.base.text_files import to_utf8
from zmesh.frontend.json_input import decode_json

# A list or an object is decoded only up to this size. A string needs no limit, because decoding does not multiply its
# size.
MAX_DECODED_BYTES: Final = 1024 * 1024
CACHED_DECODERS: Final = 256
EMPTY_OBJECT: Final = Raw(b"{}")

_decode_raw: Final = msgspec.json.Decoder(Raw).decode
_decode_members: Final = msgspec.json.Decoder(dict[str, Raw]).decode


def validated(text: str | bytes) -> Raw:
    """Check the encoding and the syntax of JSON, and convert it to UTF-8."""
    try:
        data = to_utf8(text) if isinstance(text, bytes) else text
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"the JSON is not valid UTF-8: {error}") from None
    return decode_json(_decode_raw, data)


def raw_of(value: object) -> Raw:
    return Raw(msgspec.json.encode(value))


def compact(raw: Raw) -> bytes:
    """The JSON without whitespace."""
    return msgspec.json.format(memoryview(raw), indent=-1)


def _first_byte(raw: Raw) -> bytes:
    return bytes(memoryview(raw)[:1])


def is_object(raw: Raw) -> bool:
    return _first_byte(raw) == b"{"


def is_array(raw: Raw) -> bool:
    return _first_byte(raw) == b"["


def is_string(raw: Raw) -> bool:
    return _first_byte(raw) == b'"'


def is_null(raw: Raw) -> bool:
    return _first_byte(raw) == b"n"


def decoded(raw: Raw) -> Any:
    """Decode a value that the gateway needs itself."""
    if len(raw) > MAX_DECODED_BYTES and not is_string(raw):
        raise msgspec.DecodeError(f"a value has {len(raw):,} bytes, but the limit here is {MAX_DECODED_BYTES:,}")
    return decode_json(msgspec.json.decode, bytes(raw))


def pick_fields(raw: Raw, names: Iterable[str]) -> dict[str, Raw]:
    """Return only the named fields of an object. The result is empty if ``raw`` is no object."""
    return _fields(raw, tuple(names), forbid_unknown=False) if is_object(raw) else {}


def split_object(raw: Raw, expected: Iterable[str], *, forbid_unknown: bool = True) -> dict[str, Raw]:
    """Return all fields of a JSON object, with their values still encoded.

    An object above ``MAX_DECODED_BYTES`` could have millions of fields, so only the ``expected`` ones are read from it.
    Any other field is then an error with ``forbid_unknown``, and is otherwise skipped.
    """
    if len(raw) > MAX_DECODED_BYTES:
        return _fields(raw, tuple(expected), forbid_unknown=forbid_unknown)
    return _decode_members(raw)


def items_of(raw: Raw, limit: int) -> list[Raw]:
    """The first items of an array, up to ``limit``."""
    # A missing item is an empty ``Raw``, which is false. JSON's ``0`` and ``null`` are not empty, and so are kept.
    return [item for item in msgspec.structs.astuple(_array_decoder(limit).decode(raw)) if item]


def _fields(raw: Raw, names: tuple[str, ...], *, forbid_unknown: bool) -> dict[str, Raw]:
    values = msgspec.structs.astuple(_object_decoder(names, forbid_unknown).decode(raw))
    return {name: value for name, value in zip(names, values, strict=True) if value}


@lru_cache(CACHED_DECODERS)
def _object_decoder(names: tuple[str, ...], forbid_unknown: bool) -> msgspec.json.Decoder[Any]:
    """Build a decoder for these fields only.

    msgspec skips the unknown fields of a ``Struct`` without allocating anything.
    """
    fields = [(f"field{at}", Raw, msgspec.field(default=Raw(), name=name)) for at, name in enumerate(names)]
    return msgspec.json.Decoder(msgspec.defstruct("Fields", fields, forbid_unknown_fields=forbid_unknown))


@lru_cache(CACHED_DECODERS)
def _array_decoder(limit: int) -> msgspec.json.Decoder[Any]:
    """Build a decoder for the first ``limit`` items. It skips further ones, and leaves missing ones empty."""
    fields = [(f"item{at}", Raw, Raw()) for at in range(limit)]
    return msgspec.json.Decoder(msgspec.defstruct("Items", fields, array_like=True))
