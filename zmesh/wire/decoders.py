"""Decoders for messages that most programs never get."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, Generic, TypeVar, overload

import msgspec

T = TypeVar("T")


class LateDecoder(Generic[T]):
    """A MessagePack decoder that is built at its first use, because msgspec needs up to 2 ms to read the types."""

    @overload
    def __init__(self, kind: type[T], dec_hook: Callable[[type, Any], Any] | None = None) -> None: ...
    @overload
    def __init__(self: LateDecoder[Any], kind: object, dec_hook: Callable[[type, Any], Any] | None = None) -> None: ...
    def __init__(self, kind: object, dec_hook: Callable[[type, Any], Any] | None = None) -> None:
        self._kind, self._hook = kind, dec_hook

    @cached_property
    def decode(self) -> Callable[[bytes | bytearray | memoryview | msgspec.Raw], T]:
        return msgspec.msgpack.Decoder(self._kind, dec_hook=self._hook).decode
