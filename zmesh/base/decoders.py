"""``LateDecoder``, which saves startup time for the types of messages that most programs never receive."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar, overload

import msgspec

T = TypeVar("T")


class LateDecoder(Generic[T]):
    """A MessagePack decoder that is built at its first use, because msgspec needs up to 2 ms to read the types."""

    # A type checker can infer ``T`` only from a class. The second overload is for other annotations, such as unions.
    @overload
    def __init__(self, kind: type[T], dec_hook: Callable[[type, Any], Any] | None = None) -> None: ...
    @overload
    def __init__(self: LateDecoder[Any], kind: object, dec_hook: Callable[[type, Any], Any] | None = None) -> None: ...
    def __init__(self, kind: object, dec_hook: Callable[[type, Any], Any] | None = None) -> None:
        self._kind = kind
        self._hook = dec_hook
        self.decode: Callable[[bytes | memoryview | msgspec.Raw], T] = self._decode_first

    def _decode_first(self, data: bytes | memoryview | msgspec.Raw) -> T:
        """Build the decoder, and let it replace this method as ``self.decode`` for all later calls."""
        self.decode = msgspec.msgpack.Decoder(self._kind, dec_hook=self._hook).decode
        return self.decode(data)
