"""Typed values in shared state (docs/reference/state.md#types).

A stored value has no label for its encoding, and commands and HTTP clients must be able to read it. So an ordinary key
holds JSON (``to_bytes``), and a CRDT holds *plain* data, such as numbers, strings, lists and dicts (``to_plain``). Some
values, such as arrays, would not survive that conversion unchanged. Those are stored *packed*: as ``PACKED_MARK``
followed by MessagePack.

Clients import this module, so it must import neither asyncio nor a node.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec

from zmesh.errors import UsageError
from zmesh.serialization import checks, graph, wire
from zmesh.serialization.encoding import PACKED_MARK, UNREADABLE, Mismatch, as_json, is_json, name_of, reader_of, write
from zmesh.serialization.unknown_fields import UnknownFields
from zmesh.state.api.codec import UNTYPED, ValueCodec, decode_value, encode_value
from zmesh.state.protocol.kv_store import VALUE_BYTES

# All codecs share these, because a program may read an object through one handle, and write it through another.
_UNKNOWN_FIELDS: Final = UnknownFields()


def codec_for(key: str, kind: object) -> ValueCodec:
    """Return the codec for a key's values. Raises ``UsageError`` for a type that cannot be serialized."""
    try:
        return UNTYPED if kind is None else TypedCodec(key, kind)
    except Mismatch as error:
        raise UsageError(f"the key {key!r} cannot have the type {name_of(kind)}: {error}") from None


class TypedCodec(ValueCodec):
    """Converts the values of one key to and from its declared type, in the same way as function arguments."""

    def __init__(self, key: str, kind: object) -> None:
        # Equal values of these types always have the same encoding.
        self.is_canonical = kind in (str, int, bytes)
        self._key = key
        self._kind = kind
        self._reader = reader_of(kind)
        self._writer = self._reader.writer
        self._has_records = graph.RECORDS in self._reader.type.traits

    def to_bytes(self, value: Any) -> bytes:
        packed = self._pack(value)
        if self._kind is bytes:
            return bytes(value)
        data = self._exact_json(value, packed)
        if data is None:
            return PACKED_MARK + packed
        # ``zmesh.unpack`` would take a single digit for MessagePack, so a space follows it.
        return data.ljust(2)

    def from_bytes(self, data: bytes | None) -> Any:
        if data is None or self._kind is bytes:
            return data
        has_json = is_json(data)
        payload = data.removeprefix(PACKED_MARK)
        try:
            value = self._read(payload, as_json=has_json)
        except Mismatch as error:
            # Text that was written without a type may be plain UTF-8 instead of JSON.
            if self._kind is str:
                with suppress(UnicodeDecodeError):
                    return data.decode()
            raise self._unreadable(error) from None
        if self._has_records:
            with suppress(*UNREADABLE):
                # If the round trip changes the bytes, decoding may have skipped unknown fields.
                if write(value, as_json=has_json) != payload:
                    self._remember_unknown(value, _as_msgpack(payload))
        return value

    def rewrite_bytes(self, value: Any, replaced: Any) -> bytes:
        data = self.to_bytes(value)
        if not (self._has_records and _UNKNOWN_FIELDS):
            return data
        if is_json(data):
            with suppress(*UNREADABLE):
                plain = self._plain_with_unknown(value, msgspec.json.decode(data), replaced)
                data = msgspec.json.encode(plain).ljust(2)
                # An unknown field may have no exact form in JSON.
                if len(data) <= VALUE_BYTES and msgspec.json.decode(data) == plain:
                    return data
        return self._packed_with_unknown(value, replaced)

    def to_plain(self, value: Any) -> Any:
        """Convert a value for a CRDT. Try its MessagePack form, then its JSON form, and else store it packed."""
        packed = self._pack(value)
        with suppress(UsageError, *UNREADABLE):
            plain = decode_value(packed)
            encode_value(plain)  # This refuses what is not plain data, such as a datetime.
            return plain
        if data := self._exact_json(value, packed):
            plain = msgspec.json.decode(data)
            if self._is_exact(self._read_plain(plain), packed):
                return plain
        return PACKED_MARK + packed

    def from_plain(self, plain: Any) -> Any:
        """Reverse ``to_plain``."""
        if _is_marked(plain):
            return self.from_bytes(plain)
        value = self._read_plain(plain)
        if self._has_records:
            with suppress(UsageError, *UNREADABLE):
                if decode_value(write(value)) != plain:
                    self._remember_unknown(value, write(plain))
        return value

    def rewrite_plain(self, value: Any, replaced: Any) -> Any:
        plain = self.to_plain(value)
        if not (self._has_records and _UNKNOWN_FIELDS):
            return plain
        if not _is_marked(plain):
            with suppress(UsageError, *UNREADABLE):
                plain = self._plain_with_unknown(value, plain, replaced)
                encode_value(plain)  # This refuses an unknown field that is not plain data.
                return plain
        return self._packed_with_unknown(value, replaced)

    def may_lack_fields(self, value: Any) -> bool:
        return self._has_records and _UNKNOWN_FIELDS.may_be_missing_in(value)

    def _remember_unknown(self, value: object, packed: bytes) -> None:
        _UNKNOWN_FIELDS.remember(self._reader.type, value, packed)

    def _plain_with_unknown(self, value: object, plain: Any, replaced: object) -> Any:
        return decode_value(_UNKNOWN_FIELDS.restore(self._reader.type, value, write(plain), replaced=replaced))

    def _packed_with_unknown(self, value: object, replaced: object) -> bytes:
        return PACKED_MARK + _UNKNOWN_FIELDS.restore(self._reader.type, value, self._pack(value), replaced=replaced)

    def _read_plain(self, plain: Any) -> Any:
        """Plain data may come from the MessagePack form or the JSON form, so try both."""
        try:
            return self._read(write(plain))
        except Mismatch as error:
            if isinstance(plain, str | list | dict):
                with suppress(Mismatch):
                    return self._read(write(plain, as_json=True), as_json=True)
            raise self._unreadable(error) from None

    def are_equal(self, one: Any, other: Any) -> bool:
        with suppress(ValueError):  # Arrays have no truth value.
            if (one == other) is True:
                return True
        return self._writer.write(one) == self._writer.write(other)

    def _read(self, data: bytes, *, as_json: bool = False) -> Any:
        value = self._reader.read(data, as_json=as_json)
        # ``traits`` says what occurs anywhere in the type. msgspec leaves some defaults of a dataclass in the class,
        # where ``vars(value)`` would miss them.
        if graph.CLASS_DEFAULTS in self._reader.type.traits:
            checks.set_class_defaults(self._reader.type, value)
        return value

    def _pack(self, value: object) -> bytes:
        """Encode a value as MessagePack, and check that it can be read as the key's type. Raises ``UsageError``."""
        try:
            packed = self._writer.write(value)
            received = self._read(packed)
            # An unrelated class would be read as the declared one, if that has defaults for its fields.
            are_records = all(wire.field_names(type(item)) is not None for item in (value, received))
            if are_records and not isinstance(value, type(received)):
                raise Mismatch("", f"got `{type(value).__name__}`")
        except Mismatch as error:
            raise UsageError(f"cannot write this value to {self._key!r} as {name_of(self._kind)}: {error}") from None
        return packed

    def _exact_json(self, value: object, packed: bytes) -> bytes | None:
        """Return the value as JSON, or None if the JSON is too large or would not decode to the same value."""
        if graph.ARRAYS not in self._reader.type.traits:
            with suppress(Mismatch):
                data = self._writer.write(value, as_json=True, warns=False)
                if len(data) <= VALUE_BYTES and self._is_exact(self._read(data, as_json=True), packed):
                    return data
        return None

    def _is_exact(self, received: object, packed: bytes) -> bool:
        """Whether ``received`` equals the value in ``packed``, judged by their encodings."""
        return self._writer.write(received) == self._writer.write(self._read(packed))

    def _unreadable(self, error: Mismatch) -> UsageError:
        return UsageError(
            f"cannot read the value of {self._key!r} as {name_of(self._kind)}: {error}. Write a new value, or read the "
            "key without a type"
        )


def readable_bytes(data: bytes) -> bytes:
    """The value of a key for commands and HTTP clients: JSON in place of a packed value, and other bytes unchanged."""
    if _is_marked(data):
        with suppress(Mismatch):
            return as_json(data.removeprefix(PACKED_MARK), is_json=False)
    return data


def readable_value(value: Any) -> Any:
    """Like ``readable_bytes``, for any result of ``State.contents``."""
    value = wire.untyped(value, for_json=True)
    if isinstance(value, list):
        return [_readable_part(item) for item in value]
    if isinstance(value, dict):
        return {field: _readable_part(item) for field, item in value.items()}
    return readable_bytes(value) if isinstance(value, bytes) else value


def _readable_part(plain: Any) -> Any:
    if _is_marked(plain):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(readable_bytes(plain))
    return plain


def _as_msgpack(payload: bytes) -> bytes:
    if is_json(payload):
        return write(msgspec.json.decode(payload))
    return payload


def _is_marked(value: object) -> bool:
    return isinstance(value, bytes) and value.startswith(PACKED_MARK)
