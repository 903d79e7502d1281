"""Typed values as MessagePack or JSON.

msgspec does the work. Hooks add pydantic's models and numpy's arrays, if the program has imported those libraries.
Nothing is pickled: the receiver's annotations alone decide which classes are made.
"""

from __future__ import annotations

import codecs
import dataclasses
import os
import re
import struct
import sys
import typing
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MappingView
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import PurePath
from typing import Any, Final, TypeVar, overload

import msgspec

from zmesh.base.public import exported_from
from zmesh.errors import HandlerFailed, UsageError

T = TypeVar("T")
Payload = bytes | bytearray | memoryview

CACHED_TYPES: Final = 512
SHOWN_CHARS: Final = 60  # of a wrong value, in an error
EXPLAINED_BYTES: Final = 1024 * 1024  # a larger payload is not decoded a second time to show its wrong value
SHOWN_CHOICES: Final = 20  # of an enum, in an error
TIME_EXAMPLES: Final = {
    "datetime": "2030-12-31T23:59:00Z",
    "date": "2030-12-31",
    "time": "23:59:00",
    "duration": "PT90S",
}

_AT: Final = re.compile(r"(.*?)(?: - at `(key` in `)?\$(.*)`)?", re.DOTALL)  # how msgspec ends its errors
_STEP: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
_FIELD: Final = re.compile(r"Object (missing required|contains unknown) field `(.*)`", re.DOTALL)
_TIME: Final = re.compile(r"Invalid (?:RFC3339 encoded|ISO8601) (datetime|date|time|duration)")
_INSIDE: Final = re.compile(r"inside `(.*?)`: (.*)", re.DOTALL)  # how the hook for pydantic continues a path


class Mismatch(Exception):
    """A value does not fit its type, or cannot be sent. ``path`` is like ``order.items[2]``, or "" for the whole."""

    def __init__(self, path: str, problem: str) -> None:
        super().__init__(f"{path}: {problem}" if path else problem)
        self.path = path
        self.problem = problem


UNREADABLE: Final = (Mismatch, msgspec.DecodeError, RecursionError, ValueError, TypeError, OverflowError)
UNWRITABLE: Final = (msgspec.EncodeError, RecursionError, ValueError, TypeError, OverflowError)
MISSING: Final = "missing"
UNKNOWN: Final = "unknown"


def is_json(payload: Payload) -> bool:
    """Whether the arguments of a call are JSON. A MessagePack map begins with 0x80 to 0x8F, 0xDE or 0xDF."""
    return not payload or not 0x80 <= payload[0] < 0xE0


@exported_from("zmesh")
def pack(value: object) -> bytes:
    """Encode a value as MessagePack, for a message or a shared value. It may be anything that a function can take.

    Raises ``UsageError``.
    """
    try:
        return write(value)
    except Mismatch as error:
        raise UsageError(f"cannot serialize this value: {error}") from None


@overload
def unpack(payload: Payload, kind: type[T]) -> T: ...
@overload
def unpack(payload: Payload, kind: object = ...) -> Any: ...
@exported_from("zmesh")
def unpack(payload: Payload, kind: object = Any) -> Any:
    """Decode what ``pack`` has made, or JSON, and check that it is of the type ``kind``.

    Raises ``UsageError`` with the path of the wrong value, what was expected, and what came.
    """
    if not isinstance(payload, Payload):
        raise UsageError(f"unpack takes bytes, such as message.payload, not {type(payload).__name__}")
    try:
        # In MessagePack, a first byte outside 0x80 to 0xDF is a whole number, and nothing follows it.
        return reader_of(kind).read(payload, as_json=len(payload) > 1 and is_json(payload))
    except Mismatch as error:
        raise UsageError(f"cannot deserialize this payload as {name_of(kind)}: {error}") from None


def name_of(kind: object) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind).replace("typing.", "")


# -- writing -----------------------------------------------------------------------------------------------------------


def write(value: object, as_json: bool = False) -> bytes:
    """Raises ``Mismatch``."""
    try:
        return _write_json(value) if as_json else write_quickly(value)
    except RecursionError:
        raise Mismatch("", "the value is nested too deeply, or contains itself") from None
    except UNWRITABLE as error:
        raise Mismatch("", str(error)) from None


def write_in_order(value: object) -> bytes:
    """Bytes that are the same for equal values in any process, whatever the order of their sets and dicts.

    Raises ``Mismatch``.
    """
    try:
        return _write_in_order(value)
    except UNWRITABLE:  # msgspec sorts only strings as keys, and only members that can be compared
        written = write(value)
    if isinstance(value, Mapping):
        return write(sorted(map(write_in_order, value.items())))
    if isinstance(value, set | frozenset):
        return write(sorted(map(write_in_order, value)))
    if isinstance(value, list | tuple | deque):
        return write(list(map(write_in_order, value)))
    if isinstance(value, msgspec.Struct):
        return write_in_order(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return write_in_order({field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    return write_in_order(_fields_of(value, as_json=False)) if _is_model(type(value)) else written


def as_json(payload: bytes, *, is_json: bool) -> bytes:
    """A value of an unknown type as JSON in one line. Raises ``Mismatch``."""
    value = reader_of(Any).read(payload, as_json=is_json)
    return write(value if is_json or "numpy" in sys.modules else _with_lists(value), as_json=True)


def _with_lists(value: Any) -> Any:
    """Without numpy, an array is read as a dict."""
    if isinstance(value, list):
        return list(map(_with_lists, value))
    if not isinstance(value, dict):
        return value
    return as_lists(value) or {key: _with_lists(part) for key, part in value.items()}


def _plain(value: Any, *, as_json: bool) -> Any:
    """The serializable form of a value that msgspec does not know."""
    if numpy := sys.modules.get("numpy"):
        if isinstance(value, numpy.ndarray):
            return write_array(value, as_json=as_json)
        if isinstance(value, numpy.generic):
            item = value.item()
            if not isinstance(item, numpy.generic):
                return item
    if _is_model(type(value)):
        return _fields_of(value, as_json=as_json)
    for known, convert in _CONVERSIONS:
        if isinstance(value, known):
            return convert(value)
    return _plain_by_pydantic(value, as_json=as_json)


def _plain_by_pydantic(value: Any, *, as_json: bool) -> Any:
    """The last resort of ``_plain``. Raises ``TypeError`` if pydantic cannot serialize the value either."""
    if core := sys.modules.get("pydantic_core"):  # the fields of a model: secrets, URLs, addresses
        if hasattr(value, "get_secret_value") and not as_json:
            return value.get_secret_value()
        if not isinstance(value, Iterator):  # pydantic would read it, and it may never end
            with suppress(ValueError):
                return core.to_jsonable_python(value)
    raise TypeError(f"a `{type(value).__name__}` cannot be serialized: {_SERIALIZABLE_TYPES}")


def _fields_of(model: Any, *, as_json: bool) -> Any:
    if as_json:
        with suppress(ValueError):  # it has an array, for example
            return model.model_dump(mode="json", by_alias=True)
    return model.model_dump(by_alias=as_json or not _by_name(), round_trip=True)


_SERIALIZABLE_TYPES: Final = (
    "use plain values, lists, dicts, dataclasses, msgspec Structs, pydantic models or numpy arrays"
)
_CONVERSIONS: Final[tuple[tuple[Any, Any], ...]] = (
    (str, str.__str__),  # subclasses, such as the safe strings of web frameworks
    (int, int),
    (float, float),
    (bytes, memoryview),
    (PurePath, os.fspath),
    (Mapping, dict),
    (range | deque | MappingView, list),
)
# For the hot path: writes MessagePack, and raises ``UNWRITABLE``. Then ``write`` says what is wrong.
write_quickly: Final = msgspec.msgpack.Encoder(enc_hook=partial(_plain, as_json=False)).encode
_write_in_order: Final = msgspec.msgpack.Encoder(enc_hook=partial(_plain, as_json=False), order="deterministic").encode
_write_json: Final = msgspec.json.Encoder(enc_hook=partial(_plain, as_json=True)).encode


# -- reading -----------------------------------------------------------------------------------------------------------


class Reader:
    """Decodes and checks values of one type, which ``readable`` has returned. Any thread may use it."""

    def __init__(self, kind: Any) -> None:
        self._arrays_seen = 0
        self._info = msgspec.inspect.type_info(kind)
        parts = list(_all_parts(self._info, set()))
        self._has_untyped_parts = any(isinstance(each, msgspec.inspect.AnyType) for each in parts)
        self._has_class_defaults = any(map(_has_class_defaults, parts))
        self._json = msgspec.json.Decoder(kind, dec_hook=partial(_typed, as_json=True)).decode
        self._msgpack = msgspec.msgpack.Decoder(kind, dec_hook=_typed, ext_hook=self._extension).decode
        # For the hot path: reads MessagePack, and raises ``UNREADABLE``. Then ``read`` says what is wrong.
        self.quickly: Callable[[Payload], Any] = self.read if self._has_untyped_parts else self._msgpack

    def read(self, payload: Payload, *, as_json: bool = False) -> Any:
        """Raises ``Mismatch``."""
        try:
            if as_json:
                value = self._read_json(payload)
                return _with_arrays(value) if self._has_class_defaults else value  # which sets each field again
            before = self._arrays_seen
            value = self._msgpack(payload)
            return _with_arrays(value) if self._arrays_seen != before and self._has_untyped_parts else value
        except msgspec.ValidationError as error:
            raise _explained(str(error), self._info, payload, as_json) from None
        except RecursionError:
            raise Mismatch("", "nested too deeply") from None
        except (msgspec.DecodeError, ValueError, TypeError, OverflowError) as error:
            raise Mismatch("", str(error)) from None

    def _read_json(self, payload: Payload) -> Any:
        if payload and payload[0] >= 0xE0:  # a byte order mark, as programs on Windows write it
            payload = codecs.decode(payload, "utf-8-sig" if payload[0] == 0xEF else "utf-16").encode()
        try:
            return self._json(payload)
        except msgspec.ValidationError as error:
            if "got `float`" not in str(error):
                raise
        return self._json(_write_json(_whole_numbers(payload)))  # for JSON Schema, 5.0 is an integer

    def _extension(self, code: int, view: memoryview) -> Any:
        if code != ARRAY_BYTES:
            return msgspec.msgpack.Ext(code, bytes(view))
        self._arrays_seen += 1
        return ArrayBytes(view)


def reader_of(kind: Any) -> Reader:
    """Raises ``Mismatch`` for a type that cannot be received."""
    try:
        return _cached_reader(kind)
    except TypeError:  # not hashable
        return Reader(readable(kind))


def read_untyped(payload: bytes) -> Any:
    """The result of a function that is known by its name alone."""
    try:
        return reader_of(Any).read(payload)
    except Mismatch as error:
        raise HandlerFailed("TypeError", f"the reply is not a valid function result: {error}") from None


@lru_cache(CACHED_TYPES)
def _cached_reader(kind: Any) -> Reader:
    return Reader(readable(kind))


def _number(text: str) -> float | int:
    number = float(text)
    return int(number) if number.is_integer() and abs(number) <= 2**53 else number


_whole_numbers: Final = msgspec.json.Decoder(float_hook=_number).decode


def _typed(kind: Any, value: Any, *, as_json: bool = False) -> Any:
    """A value of a type that msgspec does not know."""
    if is_array_type(kind):
        return read_array(value, kind)
    if kind is object:
        return _with_arrays(value)
    if isinstance(kind, type) and issubclass(kind, PurePath):
        return kind(msgspec.convert(value, str))
    adapter = adapter_of(kind)
    try:
        if as_json:
            return adapter.validate_json(_write_json(value))
        # Not strict, because tuples, sets and dates have been serialized as lists and strings.
        return adapter.validate_python(_with_arrays(value), strict=False, **_by_name())
    except sys.modules["pydantic"].ValidationError as error:
        first = error.errors()[0]
    path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in first["loc"])
    problem = MISSING if first["type"] == "missing" else f"{first['msg']}, got {_shown(first['input'])}"
    raise ValueError(f"inside `{path}`: {problem}")


def _with_arrays(value: Any) -> Any:
    """The value with an array for each packed one that no annotation has announced."""
    if is_packed_array(value):
        return read_array(value) if "numpy" in sys.modules else value | {"data": bytes(value["data"].view)}
    if isinstance(value, dict | list):
        for key, part in list(value.items() if isinstance(value, dict) else enumerate(value)):
            if not isinstance(part, str | int | float):
                value[key] = _with_arrays(part)
    elif isinstance(value, tuple):
        return tuple.__new__(type(value), map(_with_arrays, value))
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(value, name, _with_arrays(getattr(value, name)))
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            object.__setattr__(value, field.name, _with_arrays(getattr(value, field.name)))
    return value


def _parts(info: Any) -> Iterator[Any]:
    """The types directly within one that ``msgspec.inspect`` has described."""
    for value in msgspec.structs.astuple(info):
        for each in value if isinstance(value, tuple) else (value,):
            if isinstance(each, msgspec.inspect.Type | msgspec.inspect.Field):
                yield each


def _all_parts(info: Any, seen: set[int]) -> Iterator[Any]:
    """The type, and those within it at any depth."""
    seen.add(id(info))
    yield info
    for part in _parts(info):
        if id(part) not in seen:
            yield from _all_parts(part, seen)


def _has_class_defaults(info: Any) -> bool:
    """msgspec leaves such a default in the class, so the object would lack the field in ``vars`` and in a result."""
    is_dataclass = isinstance(info, msgspec.inspect.DataclassType)
    return is_dataclass and any(field.default is not msgspec.NODEFAULT for field in info.fields)


# -- what was wrong ----------------------------------------------------------------------------------------------------


def _explained(text: str, info: Any, payload: Payload, as_json: bool) -> Mismatch:
    """An error of msgspec with its whole path, and with the value that came."""
    problem, is_key, path = (part or "" for part in _AT.fullmatch(text).groups())  # type: ignore[union-attr]  # it matches all
    if inside := _INSIDE.fullmatch(problem):
        return Mismatch((path + inside[1]).lstrip("."), inside[2][:1].lower() + inside[2][1:])
    if field := _FIELD.fullmatch(problem):
        return Mismatch(f"{path}.{field[2]:.{SHOWN_CHARS}}".lstrip("."), MISSING if "missing" in field[1] else UNKNOWN)
    if time := _TIME.fullmatch(problem):
        problem = f"expected a {time[1]} such as {TIME_EXAMPLES[time[1]]!r}"
    elif not is_key:
        choices = _choices_at(_STEP.findall(path), info)
        if choices:
            more = ", ..." if len(choices) > SHOWN_CHOICES else ""
            problem = f"expected one of {', '.join(choices[:SHOWN_CHOICES])}{more}"
    problem = f"{problem[:1].lower()}{problem[1:]:.500}"
    if is_key:
        problem = f"invalid key: {problem}"
    elif len(payload) <= EXPLAINED_BYTES:
        with suppress(msgspec.DecodeError, RecursionError, LookupError, TypeError, ValueError):
            came = _value_at(path, (msgspec.json if as_json else msgspec.msgpack).decode(payload))
            if _is_raw_array(came):
                problem = problem.replace("got `object`", "got a numpy array: pass its tolist()")
            elif ", got " not in problem or (came is not None and "an array of" not in problem):
                problem += f": {_shown(came)}" if ", got " in problem else f", got {_shown(came)}"
    return Mismatch(path.lstrip("."), problem)


def _is_raw_array(value: object) -> bool:
    return isinstance(value, dict) and "dtype" in value and isinstance(value.get("data"), msgspec.msgpack.Ext)


def _choices_at(steps: list[tuple[str, str]], info: Any) -> list[str]:
    """The values that are allowed at a path; none unless its type allows only certain ones."""
    types = msgspec.inspect
    if isinstance(info, types.Metadata):
        return _choices_at(steps, info.type)
    if isinstance(info, types.UnionType):
        found = [_choices_at(steps, each) for each in info.types if not isinstance(each, types.NoneType)]
        return [choice for each in found for choice in each] if all(found) else []
    if not steps and isinstance(info, types.EnumType):
        return [repr(each.value) + ("" if isinstance(each.value, str) else f" ({each.name})") for each in info.cls]
    if not steps:
        return list(map(repr, info.values)) if isinstance(info, types.LiteralType) else []
    inner = {field.encode_name: field.type for field in getattr(info, "fields", ())}
    inner |= {str(at): each for at, each in enumerate(getattr(info, "item_types", ()))}
    part = inner.get("".join(steps[0])) or getattr(info, "item_type", None) or getattr(info, "value_type", None)
    return _choices_at(steps[1:], part)


def _value_at(path: str, value: Any) -> Any:
    for name, index in _STEP.findall(path):
        if index == "...":  # msgspec does not name the key of a dict
            (value,) = value.values()
        else:
            value = value[name or int(index)]
    return value


def _shown(value: object) -> str:
    if isinstance(value, dict | list) and len(value) > SHOWN_CHARS:
        return f"{len(value):,} items"
    text = repr(value[: SHOWN_CHARS + 1] if isinstance(value, str | bytes) else value)
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."


# -- types -------------------------------------------------------------------------------------------------------------


class _ForPydantic(type):
    """Stands for a type that only pydantic can check, such as a union of models."""

    kind: Any

    def __instancecheck__(cls, value: object) -> bool:
        return True


def readable(kind: Any) -> Any:
    """The type that msgspec is to decode for an annotation. Raises ``Mismatch`` if no value of it can be received."""
    try:
        if not _has_rules_of_pydantic(kind, set()):
            msgspec.msgpack.Decoder(kind)
            msgspec.json.Decoder(kind)
            _check_classes(kind)
            return kind
        refusal: Exception = TypeError(
            "the type's constraints need pydantic, which does not support this type: use msgspec.Meta instead"
        )
    except (TypeError, NameError, ValueError) as error:
        refusal = error
    if pydantic := sys.modules.get("pydantic"):
        with suppress(pydantic.PydanticUserError, NameError):
            substitute = _ForPydantic("Value", (), {"kind": kind})
            adapter = adapter_of(substitute)
            if isinstance(refusal, _UnknownClass):  # pydantic also checks what cannot be serialized, such as functions
                adapter.json_schema()
            return substitute
    raise Mismatch("", str(refusal))


class _UnknownClass(TypeError):
    pass


def _check_classes(whole: Any) -> None:
    """msgspec takes every class for one that a hook will make."""
    for info in _all_parts(msgspec.inspect.type_info(whole), set()):
        if isinstance(info, msgspec.inspect.CustomType):
            kind = typing.get_origin(info.cls) or info.cls
            is_path = isinstance(kind, type) and issubclass(kind, PurePath)
            if not (kind is object or is_path or is_array_type(kind) or _is_model(kind)):
                raise _UnknownClass(f"a `{name_of(kind)}` cannot be serialized: {_SERIALIZABLE_TYPES}")


def _has_rules_of_pydantic(kind: Any, seen: set[type]) -> bool:
    """Whether it has limits or validators that msgspec would ignore, as in ``Annotated[int, Field(gt=0)]``."""
    if type(kind).__module__.partition(".")[0] in ("pydantic", "annotated_types") and not isinstance(kind, type):
        return True
    if dataclasses.is_dataclass(kind) and hasattr(kind, "__pydantic_validator__"):
        return True
    parts = list(typing.get_args(kind))
    holder = typing.get_origin(kind) or kind
    if "pydantic" in sys.modules and isinstance(holder, type) and holder not in seen and not _is_model(holder):
        seen.add(holder)
        with suppress(NameError, TypeError):  # msgspec reports it, if this is a class with fields
            parts += typing.get_type_hints(holder, include_extras=True).values()
    return any(_has_rules_of_pydantic(part, seen) for part in parts)


def _is_model(kind: object) -> bool:
    return "pydantic" in sys.modules and isinstance(kind, type) and issubclass(kind, sys.modules["pydantic"].BaseModel)


@lru_cache(CACHED_TYPES)
def adapter_of(kind: Any) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind.kind if isinstance(kind, _ForPydantic) else kind)


@lru_cache(1)
def _by_name() -> dict[str, bool]:
    """Between Python programs, fields have their own names: a field may have two different aliases."""
    version = tuple(map(int, re.findall(r"\d+", sys.modules["pydantic"].VERSION)[:2]))
    return {"by_name": True} if version >= (2, 11) else {}


# -- numpy's arrays ----------------------------------------------------------------------------------------------------
#
# In MessagePack an array is the map {dtype, shape, data}, and is read without a copy. In JSON it is nested lists.

ARRAY_BYTES: Final = 1  # the MessagePack extension type of an array's bytes

# Booleans, numbers, times and strings of fixed size. Never objects: their bytes are pointers.
_DTYPE: Final = re.compile(r"[<>|][biufcmMSU][0-9]{1,9}(\[\w{1,12}\])?")
_FIELDS: Final = frozenset({"dtype", "shape", "data"})
# What lists may hold, by the kind of the dtype. JSON has null for NaN.
_NUMBERS: Final[set[type]] = {int, float, type(None)}
_ITEMS: Final[dict[str, set[type]]] = {"b": {bool}, "i": {int}, "u": {int}}
_STRUCT_CODES: Final = dict(zip("b1 i1 i2 i4 i8 u1 u2 u4 u8 f2 f4 f8".split(), "?bhiqBHIQefd", strict=True))  # noqa: SIM905  # one line


class ArrayBytes:
    """The bytes of an array, as a view of the payload."""

    __slots__ = ("view",)

    def __init__(self, view: memoryview) -> None:
        self.view = view


def is_array_type(kind: object) -> bool:
    """Whether it is ``numpy.ndarray``, with or without a dtype."""
    return "numpy" in sys.modules and (typing.get_origin(kind) or kind) is sys.modules["numpy"].ndarray


def is_packed_array(value: object) -> bool:
    return type(value) is dict and type(value.get("data")) is ArrayBytes and value.keys() == _FIELDS


def write_array(array: Any, *, as_json: bool) -> Any:
    """``{dtype, shape, data}``, or nested lists for JSON. Raises ``TypeError``."""
    if not _DTYPE.fullmatch(array.dtype.str):
        raise TypeError(
            f"an array with the dtype {array.dtype} cannot be serialized: use numbers, datetimes or strings"
        )
    if hasattr(array, "mask"):
        raise TypeError(
            "cannot serialize a masked array, because it would lose its mask: send its data and its mask as two arrays"
        )
    if as_json:
        return array.tolist()
    flat = sys.modules["numpy"].ascontiguousarray(array).reshape(-1).view("u1")
    return {"dtype": array.dtype.str, "shape": array.shape, "data": msgspec.msgpack.Ext(ARRAY_BYTES, flat.data)}


def read_array(value: Any, kind: object = None) -> Any:
    """The array of a packed one or of nested lists, with the dtype that ``kind`` demands. Raises ``ValueError``."""
    numpy = sys.modules["numpy"]
    scalar_type = _scalar_type(kind)
    if isinstance(value, list):
        return _from_lists(value, scalar_type)
    if not is_packed_array(value):
        raise ValueError(f"Expected `array`, got `{type(value).__name__}`")
    dtype = value["dtype"]
    shape = value["shape"]
    if not (isinstance(dtype, str) and _DTYPE.fullmatch(dtype) and isinstance(shape, list)):
        raise ValueError(f"Expected an array of numbers, datetimes or strings, got the dtype {dtype!r:.40}")
    array = numpy.frombuffer(value["data"].view.toreadonly(), dtype).reshape(shape)  # no copy
    if scalar_type is None or numpy.issubdtype(array.dtype, scalar_type):
        return array
    if scalar_type in numpy.sctypeDict.values() and numpy.can_cast(array.dtype, scalar_type):
        return array.astype(scalar_type)
    raise ValueError(f"Expected an array of {scalar_type.__name__}, got one of {array.dtype}")


def as_lists(value: dict[Any, Any]) -> list[Any] | None:
    """The nested lists of a packed array of numbers, for a program without numpy; None for any other dict."""
    if value.keys() != _FIELDS:
        return None
    try:
        order = value["dtype"][0].replace("|", "<")
        code = _STRUCT_CODES[value["dtype"][1:]]
        items: list[Any] = [number for (number,) in struct.iter_unpack(order + code, value["data"])]
        for size in value["shape"][:0:-1]:
            items = [items[first : first + size] for first in range(0, len(items), size)]
    except (LookupError, TypeError, ValueError, AttributeError, struct.error):
        return None
    return items


def _scalar_type(kind: object) -> Any:
    """``float32`` for ``NDArray[float32]``; None if any will do."""
    for dtype in typing.get_args(kind)[1:]:
        for scalar in typing.get_args(dtype):
            scalar = typing.get_origin(scalar) or scalar
            if isinstance(scalar, type) and issubclass(scalar, sys.modules["numpy"].generic):
                return scalar
    return None


def _from_lists(lists: list[Any], scalar_type: Any) -> Any:
    numpy = sys.modules["numpy"]
    name = "numbers" if scalar_type is None else scalar_type.__name__
    try:
        found = numpy.array(lists, dtype=object)  # in its own dtype, one long text would give its size to all items
    except ValueError:
        raise ValueError(f"Expected an array of {name}, got rows of different shapes") from None
    came = set(map(type, found.reshape(-1)))
    if list in came:
        raise ValueError(f"Expected an array of {name}, got rows of different shapes")
    dtype: Any = numpy.dtype(float)
    if came == {bool}:
        dtype = numpy.dtype(bool)
    elif came == {int}:
        dtype = numpy.dtype(int)
    if scalar_type in numpy.sctypeDict.values():
        dtype = numpy.dtype(scalar_type)
    elif scalar_type is not None:  # such as numpy.floating
        dtype = next(
            (numpy.dtype(each) for each in (dtype, "f8", "i8", "u8", "c16") if numpy.issubdtype(each, scalar_type)),
            dtype,
        )
    allowed = _ITEMS.get(dtype.kind, _NUMBERS)
    if wrong := sorted(each.__name__ for each in came - allowed):
        raise ValueError(f"Expected an array of {name}, got one with a `{wrong[0]}`")
    try:
        with numpy.errstate(over="raise"):
            return numpy.array(lists, dtype=dtype)
    except (OverflowError, FloatingPointError) as error:
        raise ValueError(f"Expected an array of {name}, got a number that is out of range: {error}") from None
