"""Encodes and decodes values without knowing their declared type (docs/spec/14-functions.md, section 3).

``write`` encodes a value as MessagePack or JSON. ``Decoded`` turns a payload into *plain data*: dicts, lists and
scalars. zmesh adds three things to MessagePack, in forms that any other MessagePack reader still accepts:

- The UTC offset of a datetime is stored in the unused last digits of its timestamp's nanoseconds.
- The class of an instance is stored in its map, under the extra key ``CLASS_KEY``.
- A value that would arrive as another member of its union is *tagged*: wrapped in a map that names the member.

These additions need a slower decoder. Each contains a fixed byte sequence, called a *mark*, so a quick search of a
payload (``may_contain``) shows whether the slower decoder is needed.

A value's *declared* fields are those of its annotation, without what a subclass adds. A *model* is a pydantic model.
"""

from __future__ import annotations

import datetime
import decimal
import os
import re
import struct
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MappingView, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice
from pathlib import PurePath
from typing import Any, Final

import msgspec

from zmesh.base.extras import tensor_advice
from zmesh.serialization import arrays
from zmesh.serialization.constraints import is_field_info
from zmesh.serialization.mismatch import SERIALIZABLE_TYPES, Mismatch, Step, shown, warn_once

Payload = bytes | bytearray | memoryview

# msgspec's encoders raise these errors for a value that they cannot encode.
UNWRITABLE: Final = (msgspec.EncodeError, RecursionError, ValueError, TypeError, OverflowError)

# This key of a map holds a list with the names of the instance's classes.
CLASS_KEY: Final = "$zmesh_class"
# A map that only names the member of a union has ``CLASS_KEY``, and the value itself under this key.
VALUE_KEY: Final = "$zmesh_value"
# In the list of ``CLASS_KEY``, this prefix marks a field that the sender's annotation lacks.
UNDECLARED: Final = "."
# This keyword of a schema asks a sender that lacks the types to name its classes.
NAMES_CLASSES: Final = "x-names-classes"
CLASS_MARK: Final = CLASS_KEY.encode()

# The MessagePack extension type of a value that a job has recorded.
SNAPSHOT: Final = 3

# Searching a payload of this size for a mark takes a few microseconds.
SMALL_BYTES: Final = 16 * 1024
# In a large payload with so few items, skipping from item to item is faster than a search.
FEW_ITEMS: Final = 64

# Matches the header of a timestamp. It looks behind, because a pattern that starts with a literal is much faster.
_TIMESTAMP: Final = re.compile(rb"\xff(?:(?<=[\xd6\xd7]\xff)|(?<=\xc7\x0c\xff))")
# Matches the end of a JSON string that may be a time with a UTC offset.
_JSON_OFFSET: Final = re.compile(rb':\d\d"')
# Values of these types have no parts, and are encoded as they are.
ATOMS: Final = frozenset({type(None), bool, int, float, str, bytes, bytearray, memoryview, msgspec.msgpack.Ext})
_TIMES: Final = (datetime.datetime, datetime.time)
_UNCONVERTED_TYPES: Final = (*_TIMES, bytes, bytearray, memoryview, msgspec.msgpack.Ext, msgspec.Raw)


# -- writing -----------------------------------------------------------------------------------------------------------


def write(value: object, as_json: bool = False) -> bytes:
    """Encode a value without a type, as MessagePack or JSON. Raises ``Mismatch``."""
    try:
        return _write_json(value) if as_json else write_msgpack(value)
    except RecursionError:
        raise Mismatch("", "the value is nested too deeply, or contains itself") from None
    except UNWRITABLE as error:
        raise Mismatch("", str(error)) from None


def write_msgpack(value: object) -> bytes:
    """Encode a value with the UTC offsets of its datetimes. Raises ``Mismatch`` or ``UNWRITABLE``."""
    data = write_in_utc(value)
    # Most values have no timestamp, whose extension type is the byte 0xFF.
    if 0xFF not in data or (len(data) < SMALL_BYTES and not _TIMESTAMP.search(data)):
        return data
    if not any(offset for cls, offset in _nonzero_offsets(value) if issubclass(cls, datetime.datetime)):
        return data

    # msgspec has no hook for datetimes. So convert the value to built-in types, replace them there, and encode again.
    try:
        builtins = _builtins(value)
    except TypeError:
        warn_once("datetimes arrive in UTC, because their value has a dict with instances as keys: use other keys")
        return data
    return write_in_utc(_replace_times(builtins, _encode_local_time))


def _write_json(value: object) -> bytes:
    data = msgspec.json.encode(value, enc_hook=_JsonHook())
    if _JSON_OFFSET.search(data):
        check_offsets(value)
    return data


_CONVERSIONS: Final[tuple[tuple[Any, Any], ...]] = (
    # The first four convert subclasses of built-in types, such as the safe strings of web frameworks.
    (str, str.__str__),
    (int, int),
    (float, float),
    (bytes, memoryview),
    (PurePath, os.fspath),
    (Mapping, dict),
    (range | deque | MappingView, list),
)


def plain(value: Any) -> Any:
    """Convert a value that msgspec does not know to one that it does, as its ``enc_hook``. Raises ``TypeError``."""
    if type(value) is _LocalTime:
        return msgspec.Raw(value.data)
    if numpy := sys.modules.get("numpy"):
        if isinstance(value, numpy.ndarray):
            return arrays.packed(value)
        if isinstance(value, numpy.generic) and not isinstance(value.item(), numpy.generic):
            return value.item()
    if is_model(type(value)):
        return dump_model(value)
    for known, convert in _CONVERSIONS:
        if isinstance(value, known):
            return convert(value)
    # A plain dataclass treats ``pydantic.Field(...)`` itself as the default value.
    if is_field_info(value) and not value.is_required():
        return value.get_default(call_default_factory=True)
    if "pydantic_core" in sys.modules and hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    return _plain_by_pydantic(value)


# Encodes a value without keeping the UTC offsets of its datetimes. Raises ``UNWRITABLE``.
write_in_utc: Final = msgspec.msgpack.Encoder(enc_hook=plain).encode


def _plain_by_pydantic(value: Any) -> Any:
    """Let pydantic convert a value that only it knows, such as a URL or an address. Raises ``TypeError``."""
    core = sys.modules.get("pydantic_core")
    # pydantic would consume an iterator, which may never end.
    if core and not isinstance(value, Iterator):
        with suppress(ValueError):
            return core.to_jsonable_python(value)
    advice = tensor_advice(type(value)) or SERIALIZABLE_TYPES
    raise TypeError(f"a `{type(value).__name__}` cannot be serialized: {advice}")


class _ForeignArray:
    """A packed array that is only written as JSON, which needs no numpy."""

    def __init__(self, value: dict[str, Any]) -> None:
        self.dtype, self.shape = arrays.layout_of(value)
        self.data: memoryview = value["data"].view


class _JsonHook:
    """msgspec's ``enc_hook`` for one JSON value. It works like ``plain``, and limits the lists that arrays create."""

    __slots__ = ("_empty_rows", "_surplus_rows")

    def __init__(self) -> None:
        self._empty_rows = 0
        self._surplus_rows = 0

    def __call__(self, value: Any) -> Any:
        if "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray):
            arrays.check_sendable(value)
            self._count_rows(value.shape)
            return value.tolist()
        if type(value) is _ForeignArray:
            self._count_rows(value.shape)
            lists = arrays.as_lists(value.dtype, value.shape, value.data)
            return {"dtype": value.dtype, "shape": value.shape, "data": value.data} if lists is None else lists
        if is_model(type(value)):
            return dump_model_as_json(value)
        if "pydantic_core" in sys.modules and hasattr(value, "get_secret_value"):
            return _plain_by_pydantic(value)
        return plain(value)

    def _count_rows(self, shape: list[int]) -> None:
        """Raise ``ValueError`` if small arrays would become a huge number of JSON lists (*rows*).

        The shape (n, 0) has n *empty* rows. The shape (n, 1, 1, ...) wraps each item in many *surplus* rows.
        """
        self._empty_rows += arrays.empty_rows(shape)
        if self._empty_rows > arrays.MAX_EMPTY_ROWS:
            raise ValueError(
                f"an empty array of the shape {tuple(shape)} exceeds the {arrays.MAX_EMPTY_ROWS:,} empty rows that a "
                "value may have in JSON: return an array of the shape (0,) instead"
            )
        self._surplus_rows += arrays.surplus_rows(shape)
        if self._surplus_rows > arrays.MAX_EMPTY_ROWS:
            raise ValueError(f"an array of the shape {tuple(shape)} has too many axes of length 1 for JSON: squeeze it")


# -- reading -----------------------------------------------------------------------------------------------------------


class Decoded:
    """A payload as plain data, and what that data holds beside plain values. Raises what msgspec's decoders raise."""

    def __init__(self, payload: Payload, *, is_json: bool, keeps_digits: bool = False) -> None:
        """With ``keeps_digits``, a number with a fraction in JSON becomes a ``Decimal``."""
        self.is_json = is_json
        # If this is true, class names in the data select no subclass.
        self.is_declared_only = is_json
        # These flags and ``names_classes`` say whether ``value`` may contain the bytes of numpy arrays, ``Decimal``
        # numbers or ``CLASS_KEY``. ``untyped`` converts or removes those.
        self.has_arrays = False
        self.has_decimals = is_json and keeps_digits
        if is_json:
            self.names_classes = CLASS_MARK in bytes(payload)
            decode = _json_with_digits if keeps_digits else msgspec.json.decode
            self.value = decode(payload)
            return
        self.names_classes = may_contain(payload, CLASS_MARK)
        self._has_offsets = may_contain(payload, OFFSET_MARK)
        if self._has_offsets:
            payload = _retype_local_times(payload)
        self.value = msgspec.msgpack.decode(payload, ext_hook=self._extension)

    def _extension(self, code: int, view: memoryview) -> Any:
        if code == arrays.ARRAY_BYTES:
            self.has_arrays = True
            return arrays.ArrayBytes(view)
        if code == _LOCAL_TIME and self._has_offsets and len(view) == 12:
            return _decode_local_time(view)
        return msgspec.msgpack.Ext(code, bytes(view))


def _decimal(text: str) -> decimal.Decimal:
    try:
        return decimal.Decimal(text)
    except ArithmeticError:
        raise ValueError("number out of range") from None


_json_with_digits: Final = msgspec.json.Decoder(float_hook=_decimal).decode


def is_tagged(value: Any) -> bool:
    """Whether decoded data is a map that holds a value, and names its member of a union."""
    return type(value) is dict and VALUE_KEY in value and CLASS_KEY in value


def untagged(value: Any) -> Any:
    while is_tagged(value):
        value = value[VALUE_KEY]
    return value


def untyped(value: Any, *, for_json: bool = False) -> Any:
    """A copy of decoded data as a program gets it: with arrays and floats, and without the names of classes."""
    # The loop avoids recursion, so that it handles any depth that could be decoded. Each container in ``pending`` is a
    # shallow copy, whose parts have yet to be replaced. ``root`` lets the value itself be replaced like any part.
    root = [value]
    pending: list[Any] = [root]
    while pending:
        current = pending.pop()
        parts = current.items() if type(current) is dict else enumerate(current)
        for key, part in parts:
            if type(part) is dict and VALUE_KEY in part:
                current[key] = part = untagged(part)
            cls = type(part)
            if cls is decimal.Decimal:
                current[key] = as_float(part)
            elif cls is arrays.ArrayBytes:
                current[key] = bytes(part.view)
            elif cls is dict and arrays.is_packed_array(part) and ("numpy" in sys.modules or for_json):
                current[key] = arrays.read_array(part) if "numpy" in sys.modules else _ForeignArray(part)
            elif cls is dict or cls is list:
                current[key] = copy = part.copy()
                if cls is dict and CLASS_KEY in copy:
                    _remove_names(copy, for_json)
                pending.append(copy)
    return root[0]


def _remove_names(data: dict[Any, Any], for_json: bool) -> None:
    """Remove the class names from a map. For JSON, also remove the fields that the sender lists as undeclared."""
    names = data.pop(CLASS_KEY)
    if not for_json or type(names) is not list:
        return
    for name in names:
        if type(name) is str and name.startswith(UNDECLARED):
            data.pop(name.removeprefix(UNDECLARED), None)
            warn_once(f"a value arrives without its field {shown(name[1:])}: JSON has only the declared fields")


def as_float(number: decimal.Decimal) -> float:
    rounded = float(number)
    if abs(rounded) == float("inf"):
        raise Mismatch("", "number out of range")
    return rounded


# -- timestamps with a UTC offset --------------------------------------------------------------------------------------

# For example, 12:00:00.000005 at +01:00 is sent and received like this:
#
# 1. ``_encode_local_time`` turns the offset of 12 steps into the code 217 + 12 = 229. It writes ``OFFSET_MARK`` and
#    the timestamp of 11:00:00 UTC with 5,229 nanoseconds.
# 2. msgspec would decode that timestamp itself, and lose the code. So ``_retype_local_times`` first changes its
#    extension type to ``_LOCAL_TIME``, which msgspec passes to the hook of ``Decoded``.
# 3. ``_decode_local_time`` splits 5,229 into the 5 microseconds and the code.

# A timestamp with an offset has the header of "ext 32", which no encoder chooses for 12 bytes.
OFFSET_MARK: Final = b"\xc9\x00\x00\x00\x0c\xff"
OFFSET_STEP: Final = datetime.timedelta(minutes=5)
# Offsets of up to 18 hours can be sent. A datetime has only microseconds, so the last three digits of the timestamp's
# nanoseconds are free to hold the offset, as a code from 1 to 433. Other readers round that code off.
MAX_OFFSET_STEPS: Final = 216
_UTC_CODE: Final = MAX_OFFSET_STEPS + 1
_MAX_OFFSET_CODE: Final = _UTC_CODE + MAX_OFFSET_STEPS
# Timestamps with an offset get this extension type just before decoding (``_retype_local_times``). It is never sent.
_LOCAL_TIME: Final = -126
_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


class _LocalTime:
    """The encoding of a datetime with an offset. Unlike ``msgspec.Raw``, it can be the key of a dict."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


def _encode_local_time(moment: Any) -> Any:
    """Encode a datetime with its UTC offset. Without an offset that can be sent, return it unchanged."""
    offset = moment.utcoffset()
    if not offset or isinstance(moment, datetime.time):
        return moment
    steps, remainder = divmod(offset, OFFSET_STEP)
    if remainder or abs(steps) > MAX_OFFSET_STEPS:
        warn_once(
            f"a datetime with the UTC offset {moment:%z} arrives as the same instant in UTC, because only multiples of "
            "5 minutes up to 18 hours can be sent: convert the value with astimezone(datetime.UTC)"
        )
        return moment
    seconds = (moment - _EPOCH) // datetime.timedelta(seconds=1)
    offset_code = _UTC_CODE + steps
    nanoseconds = moment.microsecond * 1000 + offset_code
    return _LocalTime(OFFSET_MARK + struct.pack(">Iq", nanoseconds, seconds))


def _retype_local_times(payload: Payload) -> bytearray:
    """Give timestamps with an offset another extension type, because msgspec would decode them without the hook."""
    changed = bytearray(payload)
    for position in _item_starts(payload):
        if changed.startswith(OFFSET_MARK, position):
            # The header has six bytes, of which the last is the extension type. Four bytes of nanoseconds follow.
            code = int.from_bytes(changed[position + 6 : position + 10]) % 1000
            if 1 <= code <= _MAX_OFFSET_CODE:
                changed[position + 5] = _LOCAL_TIME % 256
    return changed


def _decode_local_time(data: memoryview) -> datetime.datetime:
    nanoseconds, seconds = struct.unpack(">Iq", data)
    microseconds, code = divmod(nanoseconds, 1000)
    local_epoch = _local_epoch(code - _UTC_CODE)
    return local_epoch + datetime.timedelta(0, seconds, microseconds)


@lru_cache(_MAX_OFFSET_CODE)
def _local_epoch(steps: int) -> datetime.datetime:
    return _EPOCH.astimezone(datetime.timezone(steps * OFFSET_STEP))


# -- finding the times within a value ----------------------------------------------------------------------------------


def check_offsets(value: object) -> None:
    """Raise ``Mismatch`` for a UTC offset with seconds, which msgspec would round when it writes a string."""
    if any(offset.total_seconds() % 60 for _, offset in _nonzero_offsets(value)):
        _replace_times(_builtins(value), _refuse_seconds)


def _refuse_seconds(moment: Any) -> Any:
    offset = moment.utcoffset()
    if offset and offset.total_seconds() % 60:
        raise Mismatch("", f"the UTC offset of {moment.isoformat()} has seconds, which RFC 3339 cannot hold: use UTC")
    return moment


def _builtins(value: object) -> Any:
    return msgspec.to_builtins(value, builtin_types=_UNCONVERTED_TYPES, enc_hook=plain)


def _nonzero_offsets(value: object) -> Iterator[tuple[type, datetime.timedelta]]:
    """Yield the class and the UTC offset of each datetime or time in a value whose offset is not zero.

    The search is breadth-first. It handles all values of one class together, so that the inner loops run in C.
    """
    level = [value]
    while level:
        below: list[Any] = []
        classes = set(map(type, level))
        for cls in classes:
            if cls in ATOMS or cls is msgspec.Raw:
                continue
            alike: list[Any] = level if len(classes) == 1 else [item for item in level if type(item) is cls]
            if issubclass(cls, _TIMES):
                yield from ((cls, offset) for offset in filter(None, map(cls.utcoffset, alike)))
            elif cls is dict:
                below += chain.from_iterable(alike)
                below += chain.from_iterable(map(dict.values, alike))
            elif cls is list or cls is tuple:
                below += chain.from_iterable(alike)
            else:
                below += _as_searchable(alike)
        level = below


def _as_searchable(alike: list[Any]) -> list[Any]:
    """Convert values of one class to built-in types, so that ``_nonzero_offsets`` can look inside them."""
    try:
        # A value that msgspec leaves in its class is dropped, or the search would never end.
        return [item for item in _builtins(alike) if type(item) is not type(alike[0])]
    except TypeError:
        # msgspec cannot convert an instance that is the key of a dict.
        return [fields_of(item) or (dict(item) if isinstance(item, Mapping) else list(item)) for item in alike]


def _replace_times(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a copy of a built-in value, in which ``convert`` has replaced each datetime and time."""
    if isinstance(value, _TIMES):
        return convert(value)
    # ``step`` is the current key or index, which an error adds to the path of the wrong value.
    step: Step = 0
    try:
        if type(value) is dict:
            converted = {}
            for key, part in value.items():
                step = key if isinstance(key, str) else (key,)
                converted[_replace_times(key, convert)] = part if type(part) in ATOMS else _replace_times(part, convert)
            return converted
        if type(value) in (list, tuple):
            items = []
            for step, part in enumerate(value):  # noqa: B007  # The error below uses ``step``.
                items.append(part if type(part) in ATOMS else _replace_times(part, convert))
            return type(value)(items)
    except Mismatch as error:
        raise error.inside(step) from None
    return value


# -- scanning MessagePack without decoding it --------------------------------------------------------------------------

# By the first byte of a MessagePack item: the size of its length field, and its size without the counted bytes. For
# example, a string that begins with 0xD9 0x28 has (1, 2), and so takes 2 + 0x28 bytes. Unlisted items take one byte.
_LAYOUTS: Final = {
    # Short strings.
    **{0xA0 + length: (0, 1 + length) for length in range(32)},
    # Bytes and longer strings.
    0xC4: (1, 2),
    0xC5: (2, 3),
    0xC6: (4, 5),
    0xD9: (1, 2),
    0xDA: (2, 3),
    0xDB: (4, 5),
    # Extensions of variable and of fixed size.
    0xC7: (1, 3),
    0xC8: (2, 4),
    0xC9: (4, 6),
    0xD4: (0, 3),
    0xD5: (0, 4),
    0xD6: (0, 6),
    0xD7: (0, 10),
    0xD8: (0, 18),
    # Unsigned integers, floats, and signed integers.
    0xCC: (0, 2),
    0xCD: (0, 3),
    0xCE: (0, 5),
    0xCF: (0, 9),
    0xCA: (0, 5),
    0xCB: (0, 9),
    0xD0: (0, 2),
    0xD1: (0, 3),
    0xD2: (0, 5),
    0xD3: (0, 9),
    # The headers of arrays and maps.
    0xDC: (0, 3),
    0xDD: (0, 5),
    0xDE: (0, 3),
    0xDF: (0, 5),
}


def _item_starts(payload: Payload) -> Iterator[int]:
    """Where each item of MessagePack starts, at any depth."""
    position = 0
    while position < len(payload):
        yield position
        length_size, size = _LAYOUTS.get(payload[position], (0, 1))
        if length_size:
            size += int.from_bytes(payload[position + 1 : position + 1 + length_size])
        position += size


def may_contain(payload: Payload, mark: bytes) -> bool:
    """Whether a MessagePack payload may have a mark. The answer can be a false positive.

    If a large payload has few items, as with a numpy array, only the start of each item is inspected.
    """
    if len(payload) > SMALL_BYTES:
        starts = list(islice(_item_starts(payload), FEW_ITEMS))
        if len(starts) < FEW_ITEMS:
            # The extra byte is for the header of a string, which precedes ``CLASS_MARK``.
            return any(mark in bytes(payload[position : position + len(mark) + 1]) for position in starts)
    data = payload.tobytes() if isinstance(payload, memoryview) else payload
    return mark[0] in data and mark in data


def has_few_items(payload: Payload, limit: int) -> bool:
    """Whether MessagePack has at most this many items. An array or a string is one item."""
    return next(islice(_item_starts(payload), limit, None), None) is None


def is_snapshot(data: Payload) -> bool:
    """Whether recorded data is in the form of the module ``snapshots``."""
    # An extension begins with a byte in one of these two ranges.
    if not data or not (0xC7 <= data[0] <= 0xC9 or 0xD4 <= data[0] <= 0xD8):
        return False
    # The data is an extension, whose type follows its first byte and its length field.
    length_size, _ = _LAYOUTS[data[0]]
    type_at = 1 + length_size
    return data[type_at : type_at + 1] == bytes([SNAPSHOT])


# -- what the first byte of a call's arguments says --------------------------------------------------------------------

# Encoders use the header "map 32" only for huge maps, so it can serve as a flag. If the map of a call's arguments has
# it, the call is restricted to the declared fields: class names in the arguments select no subclass, and the result
# omits what a subclass adds.
DECLARED_ONLY: Final = 0xDF
DECLARED_ONLY_ARRAY: Final = 0xDD  # The header of "array 32" means the same in a message without an encoding.


def is_json(payload: Payload) -> bool:
    """Whether the arguments of a call are JSON. A MessagePack map begins with 0x80 to 0x8F, 0xDE or 0xDF."""
    return not payload or not 0x80 <= payload[0] < 0xE0


def as_declared_only(payload: bytes) -> bytes:
    """The same MessagePack map with the header ``DECLARED_ONLY``. Any other payload is returned as it is."""
    # Widen the length to four bytes. After 0xDE it has two, and in 0x80 to 0x8F it is the low four bits.
    if payload[:1] == b"\xde":
        return bytes([DECLARED_ONLY, 0, 0]) + memoryview(payload)[1:]
    if payload and 0x80 <= payload[0] <= 0x8F:
        return bytes([DECLARED_ONLY, 0, 0, 0, payload[0] - 0x80]) + memoryview(payload)[1:]
    return payload


def as_declared_only_array(payload: bytes) -> bytes:
    """Like ``as_declared_only``, for a MessagePack array."""
    # After 0xDC the length has two bytes, and in 0x90 to 0x9F it is the low four bits.
    if payload[:1] == b"\xdc":
        return bytes([DECLARED_ONLY_ARRAY, 0, 0]) + memoryview(payload)[1:]
    if payload and 0x90 <= payload[0] <= 0x9F:
        return bytes([DECLARED_ONLY_ARRAY, 0, 0, 0, payload[0] - 0x90]) + memoryview(payload)[1:]
    return payload


# -- classes with fields -----------------------------------------------------------------------------------------------


def is_model(cls: object) -> bool:
    return "pydantic" in sys.modules and isinstance(cls, type) and issubclass(cls, sys.modules["pydantic"].BaseModel)


def field_names(cls: Any) -> Sequence[str] | None:
    """The names of the fields of a dataclass, an attrs class, a Struct or a model. None for any other class."""
    if issubclass(cls, msgspec.Struct):
        return list(cls.__struct_fields__)
    if hasattr(cls, "__dataclass_fields__"):
        return [field.name for field in sys.modules["dataclasses"].fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):
        return [attribute.name for attribute in cls.__attrs_attrs__]
    return list(cls.model_fields) if is_model(cls) else None


def fields_of(value: Any) -> dict[str, Any] | None:
    """The fields of an instance by name, with the extra ones of a model. None if its class has no fields."""
    names = field_names(type(value))
    if names is None:
        return None
    names = [*names, *(getattr(value, "__pydantic_extra__", None) or ())]
    fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
    return {name: part for name, part in fields.items() if part is not msgspec.UNSET}


@lru_cache(1)
def validates_by_name() -> bool:
    """Whether pydantic can be told to accept the names of fields that have aliases."""
    major_and_minor = re.findall(r"\d+", sys.modules["pydantic"].VERSION)[:2]
    return tuple(map(int, major_and_minor)) >= (2, 11)


def dump_model(model: Any, **options: Any) -> Any:
    """Dump a model for another Python program, by field name if possible: a field may have two different aliases."""
    return model.model_dump(by_alias=not validates_by_name(), round_trip=True, **options)


def dump_model_as_json(model: Any, **options: Any) -> Any:
    # pydantic's JSON mode fails for some fields, such as arrays.
    with suppress(ValueError):
        return model.model_dump(mode="json", by_alias=True, **options)
    return model.model_dump(by_alias=True, round_trip=True, **options)
