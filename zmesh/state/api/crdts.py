"""The values that agents share: counters, flags, registers, sets and maps.

They are CRDTs: any node may write them at any time, and all copies converge. When the ``await`` of a write returns, the
write is visible on this node, and survives a kill. A full disk raises ``JournalError`` instead. A write does not wait
for other nodes, so all of this also works in a minority partition and on a single node. Each class says how concurrent
writes are resolved. ``ttl_s`` is how long a write lasts; None means forever.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any, Generic, Protocol

from zmesh.base.model import check_timeout
from zmesh.base.public import exported_from
from zmesh.errors import MessageTooLarge, UsageError
from zmesh.state.api.codec import UNTYPED, VALUE_BYTES, T, ValueCodec, converted, encode_value
from zmesh.state.api.timeouts import WatchTimeout
from zmesh.state.api.watched_parts import PartsDelta, WatchedMap, WatchedSet
from zmesh.state.protocol.crdt import MAX_SUM


class CrdtBackend(Protocol):
    """One CRDT. ``name`` is an encoded element of a set or a field of a map, and is empty for the other kinds."""

    async def read(self, name: bytes | None = None) -> Any:
        """The value as plain data. With ``name``, a set or map has only that part."""

    def watch(self, timeout: WatchTimeout) -> AsyncGenerator[Any]:
        """Yield the values as plain data, or for a set or a map, a ``PartsDelta`` for each."""

    async def count(self, amount: int) -> None: ...

    async def put(self, name: bytes, value: bytes, ttl_s: float | None) -> None: ...

    async def discard(self, name: bytes | None) -> None:
        """Remove a part, or for None the whole key."""


class Shared(Generic[T]):
    """The base class of all shared values. Two objects with the same key access the same value."""

    def __init__(self, store: CrdtBackend, key: str, codec: ValueCodec = UNTYPED) -> None:
        """Internal. Only zmesh creates these objects."""
        self.key = key
        """The key's name."""
        self._backend = store
        self._codec = codec

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.key!r})"

    async def value(self) -> T:
        """Return the current value, as far as this node knows. The first read waits for another node's copy.

        Raises:
            UsageError: The stored value does not have the declared type.
            MinorityPartition: This is a node with ``client=True``, and no other node answered within 10 s. Or
                the value is CAUSAL, and a write that it depends on did not arrive within 5 s.
        """
        return self._convert(await self._backend.read())

    def watch(self, *, timeout_s: float | None = None) -> AsyncGenerator[T]:
        """Yield the current value, and then each new one. A slow reader skips intermediate values.

        Args:
            timeout_s: How long to wait for each change, or None for no limit.

        Raises:
            RequestTimeout: Nothing changed within ``timeout_s``. This ends the watch.
        """
        check_timeout(timeout_s)
        return converted(self._backend.watch(WatchTimeout(self.key, timeout_s)), self._new_watch_converter())

    async def delete(self) -> None:
        """Delete the key, as if it had never been written. Concurrent writes by other nodes stay."""
        await self._backend.discard(None)

    def _convert(self, plain: Any) -> T:
        """Convert the backend's plain data to the declared type, if any. Collections override ``_typed`` for that."""
        value: T = plain if self._codec is UNTYPED or plain is None else self._typed(plain)
        return value

    def _new_watch_converter(self) -> Callable[[Any], T]:
        """Return the function that converts what one watch of the backend yields."""
        return self._convert

    def _typed(self, plain: Any) -> Any:
        return self._codec.from_plain(plain)

    def _encode(self, value: object, replaced: object) -> bytes:
        return encode_value(self._codec.rewrite_plain(value, replaced))


@exported_from("zmesh")
class Counter(Shared[int]):
    """A number that any agent can add to. Concurrent additions all count."""

    async def add(self, amount: int = 1) -> None:
        """Add an integer, which may be negative. Raises ``UsageError``, also if this node's sum gets too large."""
        if type(amount) is not int or not -MAX_SUM <= amount <= MAX_SUM:
            raise UsageError(f"a counter amount must be an integer between -2^63 and 2^63, not {amount!r}")
        await self._backend.count(amount)


@exported_from("zmesh")
class Flag(Shared[bool]):
    """On or off. A flag that is switched on and off concurrently is on."""

    async def enable(self, *, ttl_s: float | None = None) -> None:
        """Switch the flag on. With ``ttl_s``, the flag switches off after so many seconds."""
        await self._backend.put(b"", b"", ttl_s)

    async def disable(self) -> None:
        """Switch the flag off. An ``enable`` that has not reached this node yet stays in force."""
        await self._backend.discard(b"")


@exported_from("zmesh")
class Register(Shared[T]):
    """One value, or None. The last of several concurrent writes wins, by clocks that respect causality."""

    async def set(self, value: T, *, ttl_s: float | None = None) -> None:
        """Replace the value.

        Args:
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        data = encode_value(None)
        if value is not None:
            data = self._encode(value, await self._codec.read_replaced(value, self.value))
        await self._backend.put(b"", data, ttl_s)


@exported_from("zmesh")
class MultiRegister(Shared[list[T]]):
    """A register that keeps all concurrent writes, until an agent that has seen them writes again."""

    async def set(self, value: T, *, ttl_s: float | None = None) -> None:
        """Replace all values that this node has seen.

        Args:
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        replaced = await self._codec.read_replaced(value, self._latest)
        await self._backend.put(b"", self._encode(value, replaced), ttl_s)

    async def _latest(self) -> T | None:
        return next(reversed(await self.value()), None)

    def _typed(self, plain: Any) -> list[T]:
        return [self._codec.from_plain(value) for value in plain]


@exported_from("zmesh")
class SharedSet(Shared[list[T]]):
    """A set whose elements are in the same order on all nodes.

    This is an observed-remove set (OR-set), in which add wins: an element that is added and removed concurrently stays.
    """

    async def add(self, element: T, *, ttl_s: float | None = None) -> None:
        """Add an element.

        Args:
            element: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The element has another type.
            MessageTooLarge: The element exceeds 1 MiB.
        """
        await self._backend.put(self._name_of(element), b"", ttl_s)

    async def discard(self, element: T) -> None:
        """Remove an element. An ``add`` that has not reached this node yet stays in force."""
        names = await self._stored_forms(element) or [self._name_of(element)]
        for name in names:
            await self._backend.discard(name)

    async def contains(self, element: T) -> bool:
        """Return whether an element is in the set."""
        return bool(await self._backend.read(self._name_of(element)) or await self._stored_forms(element))

    def _new_watch_converter(self) -> Callable[[PartsDelta], list[T]]:
        elements = WatchedSet()
        return lambda delta: self._convert(elements.apply(delta))

    def _name_of(self, element: T) -> bytes:
        return encode_value(self._codec.to_plain(element))

    async def _stored_forms(self, element: T) -> list[bytes]:
        """Find an element by value. It may have been added before its class got a new field, for example."""
        codec = self._codec
        if codec.is_canonical:  # Each value has only one encoding, so there is no other form to find.
            return []
        wanted = codec.from_plain(codec.to_plain(element))
        stored = await self._backend.read()
        return [encode_value(plain) for plain in stored if codec.are_equal(codec.from_plain(plain), wanted)]

    def _typed(self, plain: Any) -> list[T]:
        # An element may be stored in several forms, and must appear only once.
        by_encoding = {self._name_of(element): element for element in map(self._codec.from_plain, plain)}
        return list(by_encoding.values())


@exported_from("zmesh")
class SharedMap(Shared[dict[str, T]]):
    """Named fields, each of which is a register. A field that is set and removed concurrently stays."""

    async def set(self, field: str, value: T, *, ttl_s: float | None = None) -> None:
        """Set a field.

        Args:
            field: The field's name.
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        replaced = None
        if self._codec is not UNTYPED:
            replaced = await self._codec.read_replaced(value, partial(self.get, field))
        await self._backend.put(_name_of(field), self._encode(value, replaced), ttl_s)

    async def get(self, field: str) -> T | None:
        """Return the value of a field, or None if there is none. Raises ``UsageError`` for a value of another type."""
        return self._convert(await self._backend.read(_name_of(field))).get(field)

    async def discard(self, field: str) -> None:
        """Remove a field. A ``set`` that has not reached this node yet stays in force."""
        await self._backend.discard(_name_of(field))

    def _new_watch_converter(self) -> Callable[[PartsDelta], dict[str, T]]:
        return WatchedMap(self._codec.from_plain).apply

    def _typed(self, plain: Any) -> dict[str, T]:
        return {field: self._codec.from_plain(value) for field, value in plain.items()}


def _name_of(field: str) -> bytes:
    try:
        name = field.encode()
    except AttributeError, UnicodeEncodeError:
        raise UsageError(f"a map's field names must be strings, not {field!r:.80}") from None
    if len(name) > VALUE_BYTES:
        raise MessageTooLarge(f"a field name of {len(name)} bytes exceeds the limit of {VALUE_BYTES} bytes")
    return name
