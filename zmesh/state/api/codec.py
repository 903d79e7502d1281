"""How values are converted for storage. A simple key stores its value as bytes, and a CRDT as ``PLAIN_DATA``."""

from __future__ import annotations

import logging
import reprlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, Final, TypeVar

import msgspec

from zmesh.errors import ConcurrentWrites, MessageTooLarge, Refused, UsageError

# ``B`` is the type of a key's value, and ``T`` that of a CRDT's values.
B = TypeVar("B", default=bytes)
T = TypeVar("T", default=Any)

logger = logging.getLogger("zmesh.state")

VALUE_BYTES: Final = 1024 * 1024


class ValueCodec:
    """Stores values that have no declared type as they are. ``zmesh.node.state_codec`` has the codec for types.

    In that subclass, the methods that convert raise ``UsageError`` for a value of another type. ``to_bytes``
    and ``to_plain`` write only the fields that this program knows. ``rewrite_bytes`` and ``rewrite_plain`` also keep
    those that a newer program has stored: the ones that ``value`` was read with, or else those of ``replaced``.
    """

    is_canonical = True
    """Whether equal values always have the same stored form."""

    def to_bytes(self, value: Any) -> Any:
        return value

    def from_bytes(self, data: bytes | None) -> Any:
        return data

    def to_plain(self, value: Any) -> Any:
        return value

    def from_plain(self, plain: Any) -> Any:
        return plain

    def rewrite_bytes(self, value: Any, replaced: Any) -> Any:
        return value

    def rewrite_plain(self, value: Any, replaced: Any) -> Any:
        return value

    def may_lack_fields(self, value: Any) -> bool:
        """Whether ``value`` is a new object, of a class that this program knows to lack some stored fields."""
        return False

    async def read_replaced(self, value: Any, read: Callable[[], Awaitable[Any]]) -> Any:
        """Return the stored value whose unknown fields ``value`` must inherit, or None. Normally nothing is read."""
        if self.may_lack_fields(value):
            # A program may overwrite a value that it cannot read.
            with suppress(UsageError, Refused, ConcurrentWrites):
                return await read()
        return None

    def are_equal(self, one: Any, other: Any) -> bool:
        return bool(one == other)


UNTYPED: Final = ValueCodec()
# Returns the codec for a key and its declared type. Serialization belongs to a higher layer, so it is passed in.
CodecFactory = Callable[[str, object], ValueCodec]


async def converted(stored: AsyncGenerator[Any], convert: Callable[[Any], T]) -> AsyncGenerator[T]:
    """Convert the values of a watch. One bad write must not end all watches, so only a bad first value is an error."""
    is_first = True
    async with aclosing(stored):
        async for stored_value in stored:
            try:
                value = convert(stored_value)
            except UsageError as error:
                if is_first:
                    raise
                logger.warning("a watch has skipped a value: %s", error)
            else:
                is_first = False
                yield value


# -- plain data, in MessagePack: equal values have equal bytes ---------------------------------------------------------

_encode = msgspec.msgpack.Encoder(order="deterministic").encode
_decode = msgspec.msgpack.Decoder(strict=False).decode
PLAIN_DATA: Final = "None, bool, int, float, str, bytes, and lists and dicts of these, with strings as keys"
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
# Subclasses of these types are accepted too, because their decoded values compare equal.
_SCALAR_BASES: Final = (int, float, str, bytes, bytearray, memoryview)


def encode_value(value: Any) -> bytes:
    """Encode None, a bool, number, string, bytes, or a list or dict of these.

    Raises ``UsageError``, ``MessageTooLarge``.
    """
    try:
        data = _encode(value)
    except (TypeError, OverflowError, ValueError, RecursionError) as error:
        raise UsageError(f"{reprlib.repr(value)} cannot be serialized ({error}): use {PLAIN_DATA}") from None
    if (part := _non_plain_part(value)) is not None:
        raise UsageError(
            f"{part!r:.80} cannot be stored, because it would not be deserialized as a {type(part).__name__}: use "
            f"{PLAIN_DATA}"
        )
    if len(data) > VALUE_BYTES:
        raise MessageTooLarge(f"a value of {len(data)} bytes exceeds the limit of {VALUE_BYTES}: split it into parts")
    return data


def _non_plain_part(value: object) -> object | None:
    """A part of a value that MessagePack has no type for, so that readers would get a list, string or dict instead."""
    parts = [value]
    while parts:
        part = parts.pop()
        if isinstance(part, list):
            parts += [element for element in part if type(element) not in _SCALARS]
        elif isinstance(part, dict):
            parts += [element for element in part.values() if type(element) not in _SCALARS]
        elif part is not None and not isinstance(part, _SCALAR_BASES):
            return part
    return None


def decode_value(data: bytes | int) -> Any:
    """Decode a stored value. A counter's number is returned as it is.

    Raises ``UsageError`` for more than 1,024 levels of nesting.
    """
    try:
        return _decode(data) if isinstance(data, bytes) else data
    except RecursionError:
        # The writer had fewer calls on its stack than this reader. The decoder of msgpack does not use the stack.
        import msgpack

        try:
            return msgpack.unpackb(data)
        except msgpack.StackError:
            raise UsageError("this shared value is nested too deeply to be read: write a flatter one") from None
