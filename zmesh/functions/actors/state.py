"""The state of an actor: its encoding, and its entry in the Raft store.

A node caches only the stored bytes, and decodes a new instance for each call. A failed call therefore needs no
rollback, and neither a read-only method nor the thread of a cancelled call can change what other calls see.

``Draft`` holds the instance of one call, ``StateCodec`` converts it, and ``ActorState`` loads and saves the bytes. In
the store, those have the prefix ``PACKED_MARK``, which tells other readers how they are encoded.

A value that a method has set is stored even if it equals the default, because a deploy may change the default. A method
that only reads a new actor stores nothing, so looking up unknown keys does not fill the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import (
    cached_property,
)
from typing import Any, Final
from weakref import WeakValueDictionary

from msgspec import UNSET, Raw, Struct, msgpack

from zmesh.base.interpreter.patches import report_assignments
from zmesh.coordinator.keyed.states import KeyedStates
from zmesh.errors import UsageError
from zmesh.serialization.checks import set_class_defaults
from zmesh.serialization.encoding import PACKED_MARK, UNREADABLE, Mismatch, is_json, reader_of
from zmesh.serialization.graph import CLASS_DEFAULTS, Record, Type
from zmesh.serialization.unknown_fields import Fields, UnknownFields, visit_records
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Delete, Put, Relation, TxnDone
from zmesh.state.strong.store import Transactor, change

# The first bytes of MessagePack's maps and arrays that have items.
_NON_EMPTY_CONTAINERS: Final = frozenset({*range(0x81, 0x90), *range(0x91, 0xA0), *range(0xDC, 0xE0)})
# The drafts of actors that have no stored state yet, by the ``id`` of their instances.
_new_drafts: Final[WeakValueDictionary[int, Draft]] = WeakValueDictionary()


class StateCodec:
    """Converts between the instances of an actor class and stored bytes. Empty bytes stand for no stored state."""

    def __init__(self, cls: type) -> None:
        """Check an actor's class. Raises ``UsageError`` if its instances cannot be created or stored."""
        self._cls = cls
        self._name = cls.__name__
        remedy = "an actor must be a dataclass, a msgspec.Struct or a pydantic model with serializable fields"
        try:
            self._reader = reader_of(cls)
        except Mismatch as error:
            raise UsageError(f"the state of {self._name} cannot be stored ({error}): {remedy}") from None
        self.type = self._reader.type
        record = self.type.core
        if not isinstance(record, Record) or record.is_array or record.is_root:
            raise UsageError(f"the state of {self._name} has no named fields: {remedy}")
        self.fields = {field.name for field in record.fields}
        self._has_nested_defaults = any(CLASS_DEFAULTS in field.type.traits for field in record.fields)
        for field in record.fields:
            if field.is_required:
                hint = ". A method gets its key from context.actor_key" if field.name == "key" else ""
                raise UsageError(f"{self._name}.{field.name} needs a default, with which a new actor starts{hint}")
        self._omits_defaults = _omits_defaults(record, set())
        # From now on, setting an attribute of a new actor adds its name to ``Draft.assigned``.
        report_assignments(cls, _new_drafts)

    def decode(self, data: bytes) -> Any:
        """Create an instance from a stored state. Raises ``TypeError`` if the state does not match the class."""
        if not data:
            return self._cls()
        instance = self._read(data)
        # The state may have been stored before a field was added. msgspec leaves the default of such a field in the
        # class, so the field would be missing if a method returned the object. A ``__dict__`` with too few entries
        # reveals that case. Nested objects are not inspected here, so a class with such defaults is always completed.
        if self._has_nested_defaults or len(getattr(instance, "__dict__", self.fields)) < len(self.fields):
            set_class_defaults(self.type, instance)
        return instance

    def _read(self, data: bytes) -> Any:
        try:
            return self._reader.quickly(data)
        except UNREADABLE:
            pass
        try:
            return self._reader.read(data, as_json=is_json(data))  # An operator may have written JSON.
        except Mismatch as error:
            raise TypeError(f"the state of {self._name} does not match the types of its fields: {error}") from None

    def encode(self, instance: object) -> bytes:
        """Encode an instance with all its fields. Raises ``TypeError`` if one cannot be serialized."""
        try:
            data = self._reader.writer.write(instance)
        except Mismatch as error:
            raise TypeError(f"the state of {self._name} cannot be serialized: {error}") from None
        return visit_records(self.type, instance, data, _add_omitted) if self._omits_defaults else data


def _omits_defaults(kind: Type, seen: set[Type]) -> bool:
    """Whether a type contains a ``Struct`` with ``omit_defaults=True``."""
    if kind in seen:
        return False
    seen.add(kind)
    if isinstance(kind, Record) and issubclass(kind.cls, Struct) and kind.cls.__struct_config__.omit_defaults:
        return True
    return any(_omits_defaults(part, seen) for part in kind.parts())


def _add_omitted(value: object, record: Record, fields: Fields) -> None:
    """Add the fields that ``omit_defaults=True`` has left out of the encoding of ``value``."""
    for field in record.fields:
        if field.key in fields:
            continue
        part = record.part_of(value, field)
        if part is not UNSET:
            fields[field.key] = Raw(reader_of(field.type.annotation).writer.write(part))


class Draft:
    """The instance that one call may change. Stored fields that its class does not know are written back with it."""

    def __init__(self, codec: StateCodec, stored: bytes) -> None:
        self._codec = codec
        self._stored = stored
        self.instance = codec.decode(stored)
        self._allowed_attributes = codec.fields.union(getattr(self.instance, "__dict__", ()))
        self._unknown = UnknownFields()
        # The names of the attributes that the method has set. They are tracked only for a new actor.
        self.assigned: set[str] = set()
        if not stored:
            _new_drafts[id(self.instance)] = self
        elif codec.encode(self.instance) != stored:
            # The round trip has changed the bytes, so decoding may have skipped unknown fields.
            self._unknown.remember(codec.type, self.instance, stored)

    def encode(self) -> bytes:
        """The state to store. Raises ``TypeError`` if a change would be lost, or the next call could not read it."""
        cls = type(self.instance)
        for name in getattr(self.instance, "__dict__", ()):
            if name not in self._allowed_attributes and not isinstance(getattr(cls, name, None), cached_property):
                raise TypeError(
                    f"{cls.__name__}.{name} is not a field, so its value would be lost after this call: declare it in "
                    "the class, with a type and a default"
                )

        data = self._codec.encode(self.instance)
        if self._unknown:
            data = self._unknown.restore(self._codec.type, self.instance, data)
        if data == self._stored or (not self._stored and self._is_untouched(data)):
            return self._stored
        # Check now that the next call can read this state.
        self._codec.decode(data)
        return data

    def _is_untouched(self, data: bytes) -> bool:
        """Whether the method has certainly set no value of a new actor."""
        if self.assigned & self._codec.fields or data != self._codec.encode(type(self.instance)()):
            return False
        # A field whose default is a non-empty container or object may have had an item set to its existing value. Such
        # assignments are not tracked, so assume that there was one.
        fields = msgpack.decode(data, type=Fields)
        return not any(bytes(raw)[0] in _NON_EMPTY_CONTAINERS for raw in fields.values())


class ActorState:
    """The keyed agent behind an actor: the owner's cache of one strong key."""

    def __init__(self, _key: str, value: StrongValue) -> None:
        self._value = value
        self._revision = 0
        self._loading = asyncio.Lock()
        # This is None until the state is loaded, and empty if the actor has no stored state.
        self.cached: bytes | None = None

    def handle(self, _message: object) -> None:
        """Refuse a raw message. Every keyed agent must have this method, but calls of an actor bypass it."""
        raise UsageError(f"{self._value.key} is a typed actor: call its methods with remote(), not with keyed()")

    async def load(self) -> bytes:
        """Return the state, and read it from the store if needed. Raises ``MinorityPartition`` or ``Refused``."""
        async with self._loading:
            if self.cached is None:
                item = await self._value.item()
                self._revision = 0 if item is None else item.mod_revision
                self.cached = b"" if item is None else item.value.removeprefix(PACKED_MARK)
            return self.cached

    async def save(self, states: KeyedStates, data: bytes) -> None:
        """Replace the loaded state, or delete it if ``data`` is empty. Raises ``LockLost``, ``MinorityPartition``.

        The fence rejects the write of a former owner. The revision rejects a late write of this owner, which has timed
        out earlier, and protects a change that somebody has made directly in the store.
        """
        key = self._value.key
        is_current = Compare(key, CompareTarget.MOD_REVISION, Relation.EQUAL, self._revision)
        operation = Put(key, PACKED_MARK + data) if data else Delete(key)
        fence = self._value.fence
        fences = () if fence is None else (fence,)

        def commit(writer: Transactor) -> Awaitable[TxnDone]:
            return change(writer, (is_current,), (operation,), TIMEOUT_S, *fences)

        try:
            done = await states.run_write(operation, commit)
        except BaseException:
            self.cached = None
            raise
        if not done.succeeded:
            self.cached = None
            raise RuntimeError(f"the strong key {key!r} has changed in the store, so nothing was stored: call again")
        self._revision = done.revision if data else 0
        self.cached = data
