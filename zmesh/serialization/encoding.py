"""``Reader`` and ``Writer``: typed values as MessagePack or JSON.

Each direction has a fast path and a general one. On the fast path, msgspec encodes or decodes the value in one call.
The general path handles what msgspec would lose or not check, such as subclasses, UTC offsets and pydantic's metadata:
see ``sending.py`` and ``loading.py``. The choice depends on the type's *traits*, which say what can occur within it
(``graph.py``), and on *marks*: byte sequences that reveal a class name or a UTC offset in a payload (``wire.py``).

``Reader.read`` and ``Writer.write`` are the complete interfaces. Code that runs for each message first tries their
attribute ``quickly``, the fastest MessagePack function for the type, and calls the method only if that raises.

*Declared only* means that a value has just the fields of its annotation, without what a subclass adds. That applies to
all JSON, and to MessagePack that passes through the gateway (see ``declared.py``).

Nothing is pickled. A receiver builds only the classes that its annotations name, and their loaded subclasses.

``reader_of`` returns the reader of an annotation, and ``Reader.writer`` is its writer. Both follow a ``Type``, which is
the resolved annotation (``graph.py``).
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final, NoReturn, overload

import msgspec

from zmesh.base.lazy import load_cached
from zmesh.base.model import Encoding
from zmesh.base.public import exported_from
from zmesh.base.text_files import to_utf8
from zmesh.errors import HandlerFailed, UsageError
from zmesh.serialization import checks, classes, declared, graph, loading, sending, wire
from zmesh.serialization.arrays import ARRAY_BYTES, ArrayBytes
from zmesh.serialization.declared import reduce_to_declared
from zmesh.serialization.graph import ARGUMENTS_MODULE, Flavor, Record, Type
from zmesh.serialization.loading import Loader
from zmesh.serialization.mismatch import MISSING, UNKNOWN, Mismatch, name_of, warn_once
from zmesh.serialization.resolver import CACHED_TYPES, resolve
from zmesh.serialization.wire import UNWRITABLE, Payload, is_json, write

if TYPE_CHECKING:
    from zmesh.serialization.named_maps import NamedMaps
    from zmesh.serialization.recording.snapshots import Snapshots

__all__ = [
    "ARGUMENTS_MODULE",
    "MISSING",
    "PACKED_MARK",
    "UNKNOWN",
    "UNREADABLE",
    "UNWRITABLE",
    "Mismatch",
    "Payload",
    "Reader",
    "Writer",
    "as_json",
    "decode_payload",
    "is_json",
    "message_writer",
    "name_of",
    "pack",
    "payload_as_json",
    "read_untyped",
    "reader_of",
    "reduce_to_declared",
    "unpack",
    "warn_of_guesses",
    "write",
]


# A payload above this size is not decoded a second time just to show its wrong value in the error.
EXPLAINED_BYTES: Final = 1024 * 1024
UNREADABLE: Final = (Mismatch, msgspec.DecodeError, RecursionError, ValueError, TypeError, OverflowError)
# Shared state has no label for its encoding, so a packed value is stored with this prefix. ``PACKED_MARK + pack(5)`` is
# the valid map ``{CLASS_KEY: [], VALUE_KEY: 5}``, which ``unpack`` reads as 5. The slice removes the placeholder None.
PACKED_MARK: Final = wire.write({wire.CLASS_KEY: [], wire.VALUE_KEY: None})[:-1]

# A program whose classes need no names never loads this module.
_NAMED_MAPS: Final = "zmesh.serialization.named_maps"
_JSON: Final = Encoding.JSON  # An attribute of an enumeration is slow to look up.
# These patterns parse msgspec's errors, which end with the path of the wrong value.
_ERROR_WITH_PATH: Final = re.compile(r"(.*?)(?: - at `(?:key` in `)?\$(.*)`)?", re.DOTALL)
_FIELD_ERROR: Final = re.compile(r"Object (missing required|contains unknown) field `(.*)`", re.DOTALL)


@exported_from("zmesh")
def pack(value: object, kind: object = Any) -> bytes:
    """Return a value encoded as MessagePack, for a message or a shared value. ``unpack`` decodes it.

    Args:
        value: Anything that a function can take.
        kind: The type that receivers pass to ``unpack``. The value is then encoded exactly as in a call. Without it, an
            instance carries its class name if the class is a subclass, or if another class has the same fields.

    Raises:
        UsageError: The value cannot be serialized.
    """
    try:
        return sending.write_with_likely_names(value) if kind is Any else reader_of(kind).writer.write(value)
    except Mismatch as error:
        raise UsageError(f"cannot serialize this value: {error}") from None


@overload
def unpack[T](payload: Payload, kind: type[T]) -> T: ...
@overload
def unpack(payload: Payload, kind: object = ...) -> Any: ...
@exported_from("zmesh")
def unpack(payload: Payload, kind: object = Any) -> Any:
    """Decode and validate a payload, and return the value: ``zmesh.unpack(message.payload, Order)``.

    Args:
        payload: A result of ``pack``, or JSON.
        kind: The expected type.

    Raises:
        UsageError: The payload does not have that type. The message has the path of the wrong value.
    """
    if not isinstance(payload, Payload):
        raise UsageError(f"unpack takes bytes, such as message.payload, not {type(payload).__name__}")
    # A single byte is read as MessagePack, in which it can be a small integer. Nothing could follow that integer, so a
    # longer payload with such a first byte is JSON.
    has_json = len(payload) > 1 and is_json(payload)
    try:
        reader = reader_of(kind)
        value = reader.read(payload, as_json=has_json)
    except Mismatch as error:
        raise UsageError(f"cannot deserialize this payload as {name_of(kind)}: {error}") from None
    # Twins are members of a union that are encoded alike, so only a class name tells them apart.
    may_have_guessed = bool(reader.twins) and not has_json
    if may_have_guessed and not wire.may_contain(payload, wire.CLASS_MARK):
        warn_of_guesses(reader, value, "send it with pack(value, {0} | {1})")
    return value


def reader_of(annotation: Any) -> Reader:
    """The reader of an annotation. Raises ``Mismatch`` for a type that cannot be received."""
    try:
        return _cached_reader(annotation, "" if isinstance(annotation, type) else repr(annotation))
    except TypeError:
        # The annotation is not hashable, so its reader cannot be cached.
        return Reader(resolve(annotation))


@lru_cache(CACHED_TYPES)
def _cached_reader(annotation: Any, _spelling: str) -> Reader:
    """Create a reader. ``_spelling`` keeps ``A | B`` apart from ``B | A``, which is equal but decodes differently."""
    return Reader(resolve(annotation))


def decode_payload(payload: Payload, encoding: int, reader: Reader) -> Any:
    """Decode a message's payload to the reader's type, by its ``Encoding``. Raises ``Mismatch``.

    Opaque bytes stay bytes, unless the receiver has declared another type. Then they are read as by ``unpack``, or else
    as a string in UTF-8, so that byte-level senders reach typed receivers.
    """
    # ``Encoding.BYTES`` is 0, so any other value means that the sender has declared JSON or MessagePack.
    if encoding:
        return reader.read(payload, as_json=encoding == _JSON)

    # Bytes and text are wrapped in MessagePack, so that the reader can check their constraints.
    annotation = reader.type.core.annotation
    if annotation in (Any, object, bytes):
        return reader.read(wire.write(payload))
    has_json = annotation is not str and len(payload) > 1 and is_json(payload)
    # A sender asks for "declared only" by giving its map or array MessagePack's widest header, which is otherwise rare.
    has_declared_only_header = len(payload) > 0 and payload[0] in (wire.DECLARED_ONLY, wire.DECLARED_ONLY_ARRAY)
    try:
        return reader.read(payload, as_json=has_json, declared_only=has_declared_only_header)
    except Mismatch:
        with suppress(Mismatch, UnicodeDecodeError):
            return reader.read(wire.write(str(payload, "utf-8")))
        raise


def message_writer(reader: Reader, *, as_json: bool) -> Callable[[Any], bytes]:
    """Return the encoder for ``zmesh.patterns``, whose peers need not use zmesh. The encoder raises ``Mismatch``."""
    if as_json:
        return reader.writer.write_declared
    if graph.RECORDS in reader.type.traits:
        return reader.writer.write
    # A type such as ``Any`` does not say which classes the receiver expects, so name those that it could mistake.
    return sending.write_with_likely_names


def warn_of_guesses(reader: Reader, value: object, advice: str) -> None:
    """Warn if a decoded value has an instance whose class was guessed between two with the same fields.

    That happens when the payload names no class. A stored value may have no names, and a sender adds none if it has
    loaded only one of the two classes. ``advice`` is formatted with the names of both.
    """
    for union, union_values in graph.columns(reader.type, (value,), graph.OVERLAPS):
        for cls in set(map(type, union_values)):
            if twin := reader.twins.get((union, cls)):
                warn_once(
                    f"a payload names no class, and is read as `{cls.__name__}`, although `{twin.__name__}` has the "
                    f"same fields: {advice.format(cls.__name__, twin.__name__)}"
                )


# -- writing -----------------------------------------------------------------------------------------------------------


class Writer:
    """Encodes values of one type, so that they arrive with their classes. Any thread may use it.

    Usually the receiver's annotation determines every class, and msgspec encodes the value as it is. Class names are
    added only where it does not: for a subclass, or for members of a union that look alike. The constructor works out
    once which of these cases the type allows, so that simple types pay for none of them.
    """

    def __init__(self, node: Type) -> None:
        self._type = node
        types = graph.all_types(node)
        records = [part for part in types if isinstance(part, Record) and part.flavor is not Flavor.TYPED_DICT]
        self._classes = [graph.generic_origin(part.cls) for part in records]
        # A subclass can be defined at any time, so this function is called for each value.
        self._has_subclasses: Callable[[], object]
        if len(self._classes) == 1:
            # A single C call is enough here. Its list is used as a truth value.
            self._has_subclasses = partial(type.__subclasses__, self._classes[0])
        else:
            self._has_subclasses = lambda: any(map(type.__subclasses__, self._classes))

        self._has_typed_dicts = any(
            isinstance(part, Record) and part.flavor is Flavor.TYPED_DICT and part.cls is not dict for part in types
        )
        # pydantic must write some types itself, such as those with a ``PlainSerializer``.
        self._has_serializers = any(map(declared.has_own_serializer, _outside_models(node)))
        # Keeping UTC offsets costs a search of each payload, which a type without times can skip.
        must_keep_offsets = bool(node.traits & {graph.TIMES, graph.UNTYPED})
        self._write_without_names = wire.write_msgpack if must_keep_offsets else wire.write_in_utc
        # This is true if the type has a union in which two members can be encoded alike.
        self._has_ambiguous_union = graph.OVERLAPS in node.traits
        # A time of day is written as a string, which would round a UTC offset with seconds. ``write`` refuses those.
        self._has_times_of_day = any(isinstance(part, graph.Scalar) and part.cls is datetime.time for part in types)

        # The hot path calls this function to write MessagePack. It raises ``Mismatch`` or ``UNWRITABLE``. After a
        # failure, call ``write`` to get a helpful error.
        self.quickly: Callable[[Any], bytes]
        if self._has_times_of_day:
            self.quickly = self.write
        elif graph.RECORDS in node.traits or self._has_ambiguous_union:
            self.quickly = self._write_with_class_names
        else:
            self.quickly = self._write_without_names

    def write(self, value: object, as_json: bool = False, *, declared_only: bool = False, warns: bool = True) -> bytes:
        """Encode a value. Raises ``Mismatch``. With ``warns=False``, JSON drops undeclared fields silently."""
        try:
            if as_json:
                data = self.write_declared(value, warns=warns)
                # msgspec writes NaN and infinite floats as null.
                if b"null" in data:
                    checks.check_finite(self._type, value)
            else:
                data = self._write_msgpack(value)
                if declared_only and graph.RECORDS in self._type.traits:
                    data = self._without_undeclared(value, data)
                if self._has_times_of_day:
                    wire.check_offsets(value)
        except RecursionError:
            raise Mismatch("", "the value is nested too deeply, or contains itself") from None
        return data

    def _write_msgpack(self, value: object) -> bytes:
        try:
            return self._write_with_class_names(value)
        except UNWRITABLE as error:
            # For most values, the untyped writer raises a more helpful error.
            wire.write(value)
            raise Mismatch("", str(error)) from None

    def _write_with_class_names(self, value: object) -> bytes:
        """Encode a value as MessagePack, with class names only where the receiver needs them."""
        if not (self._has_ambiguous_union or self._has_subclasses()):
            data = self._write_without_names(value)
            # No class needs a name. But the extra keys of a ``TypedDict`` arrive only if the payload lists them.
            if not self._has_typed_dicts or declared.has_only_declared_fields(self._type, value):
                return data
        elif entry := load_cached(_NAMED_MAPS).subclass_entry(self._type, type(value)):
            # The general path below drops an undeclared field that cannot be serialized.
            with suppress(Mismatch, *UNWRITABLE):
                named_map: bytes | None = entry.appended_to(wire.write_msgpack(value))
                if named_map is not None:
                    return named_map
        named = sending.with_class_names(self._type, value)
        has_added_names = named is not value
        if not has_added_names:
            return self._write_without_names(value)
        # A subclass may have datetimes, even if the declared type has none.
        return wire.write_msgpack(named)

    def _without_undeclared(self, value: object, whole: bytes) -> bytes:
        """Encode only the declared fields as MessagePack.

        ``whole`` is the full encoding. It is kept if it has no other fields, because it names the members of unions.
        """
        if not self._has_serializers and declared.has_only_declared_fields(self._type, value, checks_model_fields=True):
            return whole
        return wire.write(reduce_to_declared(self._type, value, as_json=False))

    def write_declared(self, value: object, *, warns: bool = True) -> bytes:
        """JSON with only the declared fields. Unlike ``write``, it writes NaN as null. Raises ``Mismatch``."""
        if not self._has_serializers:
            # An error here may come from an undeclared field, which is left out below.
            with suppress(Mismatch):
                data = wire.write(value, as_json=True)
                if graph.RECORDS not in self._type.traits or declared.has_only_declared_fields(self._type, value):
                    return data
        try:
            return wire.write(reduce_to_declared(self._type, value, warns=warns), as_json=True)
        except RecursionError:
            raise Mismatch("", "the value is nested too deeply, or contains itself") from None
        except (ValueError, TypeError) as error:
            raise Mismatch("", str(error)) from None

    def has_untyped_json(self, value: object) -> bool:
        """Whether it is certain that the type has no influence on the JSON of this value."""
        return type(value) in (type(None), bool, int, str) and not (self._has_serializers or self._has_ambiguous_union)

    def may_name_classes(self) -> bool:
        """Whether an instance might arrive as another class unless its class is named."""
        return bool(self._classes) and (self._has_ambiguous_union or bool(self._has_subclasses()))


def _outside_models(node: Type) -> list[Type]:
    """Return the types within ``node``, without descending into those that pydantic handles."""
    return graph.all_types(node, enters=lambda part: not (isinstance(part, graph.Delegated) and part.adapter))


# -- reading -----------------------------------------------------------------------------------------------------------


class _HasExtension(Exception):
    """Stops msgspec's decoder at a value that only the loader can build."""


class Reader:
    """Decodes and checks values of one type. Any thread may use it.

    There are two decoders. msgspec is fast, whereas the ``Loader`` is exact and explains its errors. A payload goes to
    msgspec, unless one of these cases sends it to the loader:

    - The type has something that msgspec cannot check. The constructor decides that.
    - The payload has the mark of a class name or of a UTC offset, which msgspec would drop. ``NamedMaps`` takes over
      if the only name is that of the value itself.
    - msgspec meets an array that it cannot build, or may have rounded an integer to a float.
    - msgspec refuses the value. Only ``read`` handles this case: ``quickly`` raises.

    A reader also stores values in a job's history, with ``record`` and ``restore``. Recording belongs here because it
    reads an encoding back, to see whether the value survives. (``Record``, a type with fields, is unrelated.)
    """

    def __init__(self, node: Type, members: classes.Members = (), *, keeps_classes: bool = False) -> None:
        """Prepare the decoders for the type ``node``.

        ``members`` describes the sender's type, if it is known (see ``classes.is_other_member``). With
        ``keeps_classes``, ``record`` also keeps the classes of instances that the type does not name.
        """
        self.type = node
        self._sender_members = members
        self._keeps_classes = keeps_classes
        traits = node.traits
        self._has_floats = graph.FLOATS in traits
        # A payload that contains one of these marks needs the loader.
        self._marks: list[bytes] = []
        if _has_maps(node):
            self._marks.append(wire.CLASS_MARK)
        if traits & {graph.TIMES, graph.UNTYPED}:
            self._marks.append(wire.OFFSET_MARK)

        # msgspec's decoder for JSON stays None if JSON always needs the loader.
        self._decode_json: Callable[[Payload], Any] | None = None
        # The hot path calls this function to read MessagePack. If it raises ``UNREADABLE``, the caller falls back on
        # ``read``.
        self.quickly: Callable[[Payload], Any] = self._read_without_msgspec
        if node.is_for_msgspec:
            self._use_msgspec()

    def _use_msgspec(self) -> None:
        """Create msgspec's decoders for the fast path."""
        traits = self.type.traits
        annotation = Any if isinstance(self.type, graph.Untyped) else self.type.annotation

        # The bytes of a numpy array are a MessagePack extension. msgspec can build the array only where it sees the
        # annotation, and not within ``Any`` or a pydantic model. There, any extension hands over to the loader.
        has_hidden_arrays = graph.UNTYPED in traits or traits >= {graph.PYDANTIC, graph.ARRAYS}
        ext_hook = _stop_at_extension if has_hidden_arrays else _decode_extension
        decoder = msgspec.msgpack.Decoder(annotation, dec_hook=loading.load_from_msgpack, ext_hook=ext_hook)
        self._decode_msgpack: Callable[[Payload], Any] = decoder.decode

        may_be_inexact = bool(self._marks) or self._has_floats
        self.quickly = self._read_msgpack_checked if may_be_inexact else self._decode_msgpack

        # In JSON, decimals within a model need the loader, because msgspec's hook would get them as floats.
        may_lose_digits = traits >= {graph.PYDANTIC, graph.DECIMALS}
        if not may_lose_digits:
            self._decode_json = msgspec.json.Decoder(annotation, dec_hook=loading.load_from_json).decode

    # -- reading a payload ---------------------------------------------------------------------------------------------

    def read(self, payload: Payload, *, as_json: bool = False, declared_only: bool = False) -> Any:
        """Decode and validate a payload. Raises ``Mismatch``.

        With ``declared_only``, class names in MessagePack select no subclass, just as in JSON.
        """
        try:
            if declared_only and wire.CLASS_MARK in bytes(payload):
                decoded = _decode_declared_only(payload)
                return Loader(decoded).load_whole(self.type, decoded.value)
            if as_json:
                payload = to_utf8(payload)
            try:
                return self._read_json_checked(payload) if as_json else self.quickly(payload)
            except msgspec.ValidationError as error:
                if not _is_worth_loading(payload, error, as_json=as_json):
                    raise _mismatch_from_msgspec(str(error)) from None
            # msgspec has refused the value. The loader either accepts it, or raises a more helpful error.
            return self._read_with_loader(payload, as_json=as_json)
        except RecursionError:
            raise Mismatch("", "nested too deeply") from None
        except (msgspec.DecodeError, ValueError, TypeError, OverflowError) as error:
            from zmesh.serialization.json_syntax import describe_json_error  # Only errors need it.

            raise Mismatch("", describe_json_error(error, bytes(payload)) if as_json else str(error)) from None

    def _read_with_loader(self, payload: Payload, *, as_json: bool = False) -> Any:
        decoded = wire.Decoded(payload, is_json=as_json, keeps_digits=graph.DECIMALS in self.type.traits)
        return Loader(decoded, self._sender_members).load_whole(self.type, decoded.value)

    def _read_without_msgspec(self, payload: Payload) -> Any:
        """Read a type that msgspec cannot decode as a whole, such as a union of dataclasses."""
        instance = self._named_maps.read(payload)
        return self._read_with_loader(payload) if instance is None else instance

    def _read_msgpack_checked(self, payload: Payload) -> Any:
        """Decode with msgspec, but switch to the loader wherever msgspec's result may be inexact."""
        is_small = type(payload) is bytes and len(payload) < wire.SMALL_BYTES
        for mark in self._marks:
            # Search for the mark's first byte before the whole mark, because that is ten times as fast.
            if is_small and mark[0] not in payload:
                continue
            has_mark = mark in payload if is_small else wire.may_contain(payload, mark)
            if has_mark:
                return self._read_marked(payload)
        try:
            value = self._decode_msgpack(payload)
        except _HasExtension:
            return self._read_with_loader(payload)
        # Only 64-bit integers can lose digits as floats. In MessagePack, they begin with 0xCF or 0xD3.
        may_round = self._has_floats and (not is_small or 0xCF in payload or 0xD3 in payload)
        if not may_round or (is_small and _encodes_to(value, payload)):
            return value
        return self._read_with_loader(payload) if checks.may_have_rounded(self.type, value) else value

    def _read_marked(self, payload: Payload) -> Any:
        """Read a payload that may have class names or UTC offsets, which only the loader keeps.

        The loader cannot read a map as the key of a dict, nor several hundred levels. msgspec is the fallback for
        those.
        """
        instance = self._named_maps.read(payload)
        if instance is not None:
            return instance
        with suppress(TypeError, msgspec.DecodeError, RecursionError):
            return self._read_with_loader(payload)
        try:
            value = self._decode_msgpack(payload)
        except _HasExtension:
            # Neither can read the payload. This call raises the loader's error again.
            return self._read_with_loader(payload)
        warn_once(
            "instances arrive as their declared classes, and datetimes in UTC, because their value is nested too "
            "deeply or has instances as the keys of a dict"
        )
        return value

    def _read_json_checked(self, payload: Payload) -> Any:
        """Like ``_read_msgpack_checked``, for JSON."""
        if self._decode_json is None:
            return self._read_with_loader(payload, as_json=True)
        if wire.CLASS_MARK in self._marks and wire.CLASS_MARK in bytes(payload):
            return self._read_with_loader(payload, as_json=True)
        value = self._decode_json(payload)
        if self._has_floats and checks.may_have_rounded(self.type, value):
            return self._read_with_loader(payload, as_json=True)
        if graph.CLASS_DEFAULTS in self.type.traits:
            checks.set_class_defaults(self.type, value)
        return value

    # -- recording the result of a job's step --------------------------------------------------------------------------
    #
    # A replayed job must get exactly the value that its first run got. Where ordinary MessagePack would change the
    # value, as it turns an untyped tuple into a list, a self-describing *snapshot* is stored instead.

    def record(self, value: object) -> bytes:
        """Encode a value for a job's history, so that ``restore`` returns exactly that value. Raises ``Mismatch``.

        A value that is no instance of the type, such as a dict for a dataclass, is converted or refused by ``restore``.
        """
        # A simple scalar is restored exactly, unless a validator of pydantic changes it.
        cls = type(value)
        is_small_int = type(value) is int and value.bit_length() < 64
        is_simple = is_small_int or cls in (type(None), bool, str, float, bytes)
        if is_simple and graph.PYDANTIC not in self.type.traits:
            return wire.write(value)

        if self._skips_validation(value):
            return self.record_without_validation(value)

        # A snapshot is restored without validation, so only a valid instance may become one.
        try:
            if not graph.is_instance(self.type, value):
                return self.writer.write(value)
            checks.check_constraints(self.type, value, is_unvalidated=True)
        except RecursionError:
            # The value is too deep to check. ``wire.write`` either copes with it, or raises a helpful error.
            return wire.write(value)
        return self.record_without_validation(value)

    def _skips_validation(self, value: Any) -> bool:
        """Whether a library's instance is recorded as it is, even if its fields do not match their annotations.

        API clients, such as OpenAI's, build their models without validation, by overriding ``model_construct``. Such a
        model, or any instance under ``keeps_classes``, only needs to have a declared class. Type arguments are ignored,
        because these clients return a bare ``Parsed`` where their annotation says ``Parsed[City]``.
        """
        is_unvalidated = wire.is_model(type(value)) and not value.model_construct.__module__.startswith("pydantic.")
        if not (is_unvalidated or self._keeps_classes):
            return False

        core = self.type.core
        members = core.leaves if isinstance(core, graph.Alternatives) else [core]
        for member in members:
            if isinstance(member.core, Record) and graph.generic_origin(member.core.cls) in type(value).__mro__:
                return True
        return False

    def record_without_validation(self, value: object) -> bytes:
        """Like ``record``, for a value that ``read`` has returned.

        Such a value could fail a second validation, because defaults and validators may produce other types.
        """
        snapshot = self._snapshots.write(value)
        with suppress(Mismatch):
            data = wire.write(value)
            survives_round_trip = self._snapshots.write(self.restore(data)) == snapshot
            if survives_round_trip:
                # The plain form is preferred, because every version reads it, and it tolerates changes of the type.
                return data
        return snapshot

    def restore(self, data: Payload) -> Any:
        """The value that ``record`` or ``write`` has encoded. Raises ``Mismatch``."""
        return self._snapshots.read(data) if wire.is_snapshot(data) else self.read(data)

    # -- created on first use ------------------------------------------------------------------------------------------

    @cached_property
    def reads_array(self) -> bool:
        """Whether the type is a numpy array, also behind an alias such as ``NDArray``."""
        return isinstance(self.type.core, graph.Array)

    @cached_property
    def writer(self) -> Writer:
        """The writer of the same type."""
        return Writer(self.type)

    @cached_property
    def twins(self) -> dict[tuple[Type, type], type]:
        """The ambiguous classes in this type. Maps (union, class) to a later member that is encoded alike."""
        found: dict[tuple[Type, type], type] = {}
        for union in graph.all_types(self.type):
            if not isinstance(union, graph.Alternatives) or union.is_discriminated:
                continue
            records = [member.core for member in union.leaves if isinstance(member.core, Record)]
            for one, other in combinations(records, 2):
                if classes.are_twins(one, other) and not issubclass(other.cls, one.cls):
                    found[union, one.cls] = other.cls
        return found

    @cached_property
    def _named_maps(self) -> NamedMaps:
        named_maps: NamedMaps = load_cached(_NAMED_MAPS).NamedMaps(self.type, lambda kind: Reader(kind).quickly)
        return named_maps

    @cached_property
    def _snapshots(self) -> Snapshots:
        # Only jobs need this module.
        module = load_cached("zmesh.serialization.recording.snapshots")
        snapshots: Snapshots = module.Snapshots(self.type, keeps_classes=self._keeps_classes)
        return snapshots

    @cached_property
    def keeping_classes(self) -> Reader:
        """A reader of the same type, with ``keeps_classes``."""
        return Reader(self.type, keeps_classes=True)


def _decode_declared_only(payload: Payload) -> wire.Decoded:
    """Decode MessagePack that has class names, and tell the loader to build no subclasses from them."""
    decoded = wire.Decoded(payload, is_json=False)
    decoded.names_classes = True
    decoded.is_declared_only = True
    return decoded


def _encodes_to(value: object, payload: Payload) -> bool:
    """Whether a decoded value has the same encoding as its payload, which shows that no integer became a float.

    The bytes that begin a 64-bit integer also occur by chance, for example in 6% of all floats. For a small payload,
    this test is several times as fast as a search of the value.
    """
    try:
        return msgspec.msgpack.encode(value) == payload
    except UNWRITABLE:
        return False


def _is_worth_loading(payload: Payload, error: msgspec.ValidationError, *, as_json: bool) -> bool:
    """Whether the loader should try a payload that msgspec has refused, to accept it or to explain the error."""
    # JSON Schema counts 5.0 as an integer. msgspec refuses it, but the loader accepts it.
    may_be_accepted = as_json and "got `float`" in str(error)
    return may_be_accepted or len(payload) <= EXPLAINED_BYTES


def _has_maps(node: Type) -> bool:
    """Whether a part of the type can be a map that names a class. The map of a call's arguments never does."""
    types = graph.all_types(node)
    if isinstance(node, Record) and node.cls.__module__ == ARGUMENTS_MODULE:
        types.remove(node)
    return any("object" in part.shapes and not isinstance(part.core, graph.Array) for part in types)


def _stop_at_extension(_code: int, _view: memoryview) -> NoReturn:
    raise _HasExtension


def _decode_extension(code: int, view: memoryview) -> Any:
    return ArrayBytes(view) if code == ARRAY_BYTES else msgspec.msgpack.Ext(code, bytes(view))


def _mismatch_from_msgspec(text: str) -> Mismatch:
    """Convert the text of a msgspec error to a ``Mismatch``, which has the path but does not show the wrong value."""
    problem, path = _ERROR_WITH_PATH.fullmatch(text).groups(default="")  # type: ignore[union-attr]  # it matches all
    if field := _FIELD_ERROR.fullmatch(problem):
        complaint, name = field.groups()
        return Mismatch(f"{path}.{name:.60}".lstrip("."), MISSING if "missing" in complaint else UNKNOWN)
    return Mismatch(path.lstrip("."), f"{problem[:1].lower()}{problem[1:]:.500}")


# -- payloads of an unknown type ---------------------------------------------------------------------------------------


_UNTYPED: Final = Reader(graph.Untyped(Any, graph.UNTYPED))


def read_untyped(payload: bytes) -> Any:
    """Decode the result of a function whose return type the caller does not know."""
    try:
        return _UNTYPED.read(payload)
    except Mismatch as error:
        raise HandlerFailed("TypeError", f"the reply is not a valid function result: {error}") from None


def payload_as_json(payload: Payload, encoding: int) -> bytes:
    """Convert a message's payload to the JSON that a function would return, in one line. Raises ``Mismatch``.

    Opaque bytes become a base64 string, like any other ``bytes`` value.
    """
    if encoding:
        return as_json(bytes(payload), is_json=encoding == _JSON)
    return wire.write(payload, as_json=True)


def as_json(payload: bytes, *, is_json: bool) -> bytes:
    """Convert an encoded value of an unknown type to one line of JSON. Raises ``Mismatch``."""
    try:
        # Numbers are not converted to floats, so that they keep all their digits.
        if is_json:
            return _encode_json_with_all_digits(wire.Decoded(to_utf8(payload), is_json=True, keeps_digits=True).value)
        decoded = wire.Decoded(payload, is_json=False)
    except RecursionError:
        raise Mismatch("", "nested too deeply") from None
    except (msgspec.DecodeError, ValueError, TypeError, OverflowError) as error:
        raise Mismatch("", str(error)) from None
    value = decoded.value
    if decoded.has_arrays or decoded.names_classes:
        value = wire.untyped(value, for_json=True)
    return wire.write(value, as_json=True)


_encode_json_with_all_digits: Final = msgspec.json.Encoder(decimal_format="number").encode
