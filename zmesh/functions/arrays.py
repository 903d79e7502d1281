"""The arrays of numpy on the wire. This module uses numpy only if the program has imported it."""

from __future__ import annotations

import re
import struct
import sys
import typing
from typing import Any, Final

import msgspec

ARRAY_BYTES: Final = 1  # the MessagePack extension type of an array's bytes

# Booleans, numbers, times and texts of fixed size. Never objects: their bytes are pointers.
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
        raise TypeError(f"an array with the dtype {array.dtype} cannot be sent: use numbers, times or texts")
    if hasattr(array, "mask"):
        raise TypeError("a masked array would lose its mask: send its data and its mask as two arrays")
    if as_json:
        return array.tolist()
    flat = sys.modules["numpy"].ascontiguousarray(array).reshape(-1).view("u1")
    return {"dtype": array.dtype.str, "shape": array.shape, "data": msgspec.msgpack.Ext(ARRAY_BYTES, flat.data)}


def read_array(value: Any, kind: object = None) -> Any:
    """The array of a packed one or of nested lists, with the dtype that ``kind`` demands. Raises ``ValueError``."""
    numpy = sys.modules["numpy"]
    wanted = _scalar_type(kind)
    if isinstance(value, list):
        return _from_lists(value, wanted)
    if not is_packed_array(value):
        raise ValueError(f"Expected `array`, got `{type(value).__name__}`")
    dtype, shape = value["dtype"], value["shape"]
    if not (isinstance(dtype, str) and _DTYPE.fullmatch(dtype) and isinstance(shape, list)):
        raise ValueError(f"Expected an array of numbers, times or texts, got the dtype {dtype!r:.40}")
    array = numpy.frombuffer(value["data"].view.toreadonly(), dtype).reshape(shape)  # no copy
    if wanted is None or numpy.issubdtype(array.dtype, wanted):
        return array
    if wanted in numpy.sctypeDict.values() and numpy.can_cast(array.dtype, wanted):
        return array.astype(wanted)
    raise ValueError(f"Expected an array of {wanted.__name__}, got one of {array.dtype}")


def as_lists(value: dict[Any, Any]) -> list[Any] | None:
    """The nested lists of a packed array of numbers, for a program without numpy; None for any other dict."""
    if value.keys() != _FIELDS:
        return None
    try:
        order, code = value["dtype"][0].replace("|", "<"), _STRUCT_CODES[value["dtype"][1:]]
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


def _from_lists(lists: list[Any], wanted: Any) -> Any:
    numpy = sys.modules["numpy"]
    name = "numbers" if wanted is None else wanted.__name__
    try:
        found = numpy.array(lists, dtype=object)  # in its own dtype, one long text would give its size to all items
    except ValueError:
        raise ValueError(f"Expected an array of {name}, got rows of different shapes") from None
    came = set(map(type, found.reshape(-1)))
    if list in came:
        raise ValueError(f"Expected an array of {name}, got rows of different shapes")
    dtype: Any = numpy.dtype(bool if came == {bool} else int if came == {int} else float)
    if wanted in numpy.sctypeDict.values():
        dtype = numpy.dtype(wanted)
    elif wanted is not None:  # such as numpy.floating
        dtype = next(
            (numpy.dtype(each) for each in (dtype, "f8", "i8", "u8", "c16") if numpy.issubdtype(each, wanted)), dtype
        )
    allowed = _ITEMS.get(dtype.kind, _NUMBERS)
    if wrong := sorted(each.__name__ for each in came - allowed):
        raise ValueError(f"Expected an array of {name}, got one with a `{wrong[0]}`")
    try:
        with numpy.errstate(over="raise"):
            return numpy.array(lists, dtype=dtype)
    except (OverflowError, FloatingPointError) as error:
        raise ValueError(f"Expected an array of {name}, got a number that does not fit: {error}") from None
