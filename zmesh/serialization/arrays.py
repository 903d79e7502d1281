"""numpy's arrays. numpy is used only if the program has imported it.

In MessagePack an array is the map ``{dtype, shape, data}``, and is read without a copy. In JSON it is nested lists.
"""

from __future__ import annotations

import math
import re
import struct
import sys
import typing
from collections.abc import Sequence
from itertools import accumulate
from operator import mul
from typing import Any, Final

import msgspec

from zmesh.serialization.mismatch import Mismatch

ARRAY_BYTES: Final = 1  # the MessagePack extension type of an array's bytes
MAX_EMPTY_ROWS: Final = 100_000  # in the JSON of one value: they take no room in MessagePack, but a list each in JSON
MAX_PADDING: Final = 64  # an array of strings pads each to the longest; it may be this many times larger than they are
MAX_DIMENSIONS: Final = 64  # as in numpy
EXACT_FLOAT_LIMIT: Final = 2**53  # from here on, a float cannot hold every integer

# Booleans, numbers, times and strings of fixed size. Never objects: their bytes are pointers.
_DTYPE: Final = re.compile(r"[<>|][biufcmMSU][0-9]{1,9}(\[\w{1,12}\])?")
_FIELDS: Final = frozenset({"dtype", "shape", "data"})
# What lists may hold, by the kind of the dtype. JSON has null for NaN.
_NUMBERS: Final[set[type]] = {int, float, type(None)}
_ITEMS: Final[dict[str, set[type]]] = {
    "b": {bool},
    "i": {int},
    "u": {int},
    "U": {str},
    "S": {bytes},
    "M": {str, type(None)},
}
_STRUCT_CODES: Final = dict(zip("b1 i1 i2 i4 i8 u1 u2 u4 u8 f2 f4 f8".split(), "?bhiqBHIQefd", strict=True))  # noqa: SIM905  # one line


class ArrayBytes:
    """The bytes of an array, as a view of the payload."""

    __slots__ = ("view",)

    def __init__(self, view: memoryview) -> None:
        self.view = view


def is_array_type(cls: object) -> bool:
    return "numpy" in sys.modules and cls is sys.modules["numpy"].ndarray


def scalar_type_of(annotation: object) -> Any:
    """``float32`` for ``NDArray[float32]``; None if any will do."""
    for dtype in typing.get_args(annotation)[1:]:
        for scalar in typing.get_args(dtype):
            scalar = typing.get_origin(scalar) or scalar
            if isinstance(scalar, type) and issubclass(scalar, sys.modules["numpy"].generic):
                return scalar
    return None


def is_packed_array(value: object) -> bool:
    return type(value) is dict and type(value.get("data")) is ArrayBytes and value.keys() == _FIELDS


def check_sendable(array: Any) -> None:
    """Raises ``TypeError``."""
    if not _DTYPE.fullmatch(array.dtype.str):
        raise TypeError(
            f"an array with the dtype {array.dtype} cannot be serialized: use numbers, datetimes or strings"
        )
    if hasattr(array, "mask"):
        raise TypeError(
            "cannot serialize a masked array, because it would lose its mask: send its data and its mask as two arrays"
        )


def packed(array: Any) -> dict[str, Any]:
    """``{dtype, shape, data}``. Raises ``TypeError``."""
    check_sendable(array)
    flat = sys.modules["numpy"].ascontiguousarray(array).reshape(-1).view("u1")
    return {"dtype": array.dtype.str, "shape": array.shape, "data": msgspec.msgpack.Ext(ARRAY_BYTES, flat.data)}


def empty_rows(shape: Sequence[int]) -> int:
    """The number of lists within the JSON of an array that has no items."""
    return sum(accumulate(shape, mul)) if 0 in shape else 0


def surplus_rows(shape: Sequence[int]) -> int:
    """The lists in the JSON of an array beyond four per item. Axes of length 1 can turn 1 MiB into gigabytes."""
    *rows, items = accumulate(shape, mul, initial=1)
    return max(0, sum(rows) - 4 * items) if items else 0


def read_array(value: Any, scalar_type: Any = None) -> Any:
    """The array of a packed one or of nested lists, with the demanded type of items. Raises ``Mismatch``."""
    if isinstance(value, list):
        return _from_lists(value, scalar_type)
    if not is_packed_array(value):
        raise Mismatch("", f"expected `array`, got `{type(value).__name__}`")
    numpy = sys.modules["numpy"]
    dtype, shape = layout_of(value)
    try:
        array = numpy.frombuffer(value["data"].view.toreadonly(), dtype).reshape(shape)  # no copy
    except (ValueError, TypeError, OverflowError) as error:
        raise Mismatch("", str(error)) from None
    if scalar_type is None or numpy.issubdtype(array.dtype, scalar_type):
        return array
    refusal = f"expected an array of {scalar_type.__name__}, got one of {array.dtype}"
    is_number = scalar_type in numpy.sctypeDict.values() and numpy.dtype(scalar_type).kind in "iufc"
    if not (is_number and numpy.can_cast(array.dtype, scalar_type)):
        raise Mismatch("", refusal)
    converted = array.astype(scalar_type)
    if array.dtype.kind in "iu" and converted.dtype.kind in "fc":  # numpy calls int64 to float64 safe
        large = abs(converted) >= numpy.float64(EXACT_FLOAT_LIMIT)
        if array[large].tolist() != list(map(int, converted[large].real)):
            raise Mismatch("", f"{refusal} with numbers that would lose digits")
    return converted


def layout_of(value: dict[str, Any]) -> tuple[str, list[int]]:
    """The dtype and the shape of a packed array. Raises ``Mismatch``."""
    dtype = value["dtype"]
    shape = value["shape"]
    if not (isinstance(dtype, str) and _DTYPE.fullmatch(dtype) and isinstance(shape, list)):
        raise Mismatch("", f"expected an array of numbers, datetimes or strings, got the dtype {dtype!r:.40}")
    if len(shape) > MAX_DIMENSIONS or not all(type(size) is int and size >= 0 for size in shape):
        raise Mismatch("", f"the shape of an array must be a list of up to {MAX_DIMENSIONS} sizes")
    return dtype, shape


def as_lists(dtype: str, shape: list[int], data: memoryview) -> Any:
    """``tolist()`` of a packed array, for a program without numpy. None unless it has numbers or strings."""
    order = dtype[0].replace("|", "<")
    items: list[Any]
    try:
        if dtype[1] == "U":
            text = str(data, "utf-32-le" if order == "<" else "utf-32-be")
            width = int(dtype[2:])
            items = [text[first : first + width].rstrip("\0") for first in range(0, len(text), width)]
        else:
            items = [number for (number,) in struct.iter_unpack(order + _STRUCT_CODES[dtype[1:]], data)]
    except (LookupError, ValueError, struct.error):
        return None
    if len(items) != math.prod(shape):
        return None
    for axis in reversed(range(len(shape))):
        size = shape[axis]
        items = [items[row * size : (row + 1) * size] for row in range(math.prod(shape[:axis]))]
    return items[0]


def is_exact_as_float(number: int, *, is_json: bool) -> bool:
    """JavaScript writes a large float with its shortest digits and then zeros. That integer stands for the float."""
    try:
        rounded = float(number)
    except OverflowError:
        return False
    if rounded == number or not is_json:
        return rounded == number
    import decimal

    return decimal.Decimal(repr(rounded)) == number


def _from_lists(lists: list[Any], scalar_type: Any) -> Any:
    numpy = sys.modules["numpy"]
    expected = f"expected an array of {'numbers' if scalar_type is None else scalar_type.__name__}"
    try:
        found = numpy.array(lists, dtype=object)  # in its own dtype, one long string would give its size to all items
    except ValueError:
        raise Mismatch("", f"{expected}, got rows of different shapes") from None
    items = found.reshape(-1).tolist()
    came = set(map(type, items))
    if list in came:
        raise Mismatch("", f"{expected}, got rows of different shapes")
    dtype = _dtype_for(came, scalar_type)
    if wrong := sorted(each.__name__ for each in came - _ITEMS.get(dtype.kind, _NUMBERS)):
        raise Mismatch("", f"{expected}, got one with a `{wrong[0]}`")
    try:
        _check_items(items, dtype)
        with numpy.errstate(over="ignore"):
            array = numpy.array(items, dtype=dtype)
        if dtype.kind in "fc":
            _check_floats(items, array, has_integers=int in came)
    except OverflowError as error:
        raise Mismatch("", f"{expected}, got a number that is out of range: {error}") from None
    except ValueError as error:
        raise Mismatch("", f"{expected}: {error!s:.200}") from None
    return array.reshape(found.shape)


def _dtype_for(came: set[type], scalar_type: Any) -> Any:
    numpy = sys.modules["numpy"]
    if scalar_type in numpy.sctypeDict.values():
        return numpy.dtype(scalar_type)
    natural = "?" if came == {bool} else "i8" if came == {int} else "U" if came == {str} else "f8"
    if scalar_type is None:
        return numpy.dtype(natural)
    choices = (natural, "f8", "i8", "u8", "c16", "U")  # for a family such as numpy.floating
    return numpy.dtype(next((each for each in choices if numpy.issubdtype(each, scalar_type)), natural))


def _check_items(items: list[Any], dtype: Any) -> None:
    """numpy 1 wraps an integer that is out of range, and every version drops the null characters at a string's end."""
    if not items:
        return
    if dtype.kind in "iu":
        limits = sys.modules["numpy"].iinfo(dtype)
        for number in (min(items), max(items)):
            if not limits.min <= number <= limits.max:
                raise OverflowError(f"it must be between {limits.min} and {limits.max}")
    elif dtype.kind in "SU":
        lengths = list(map(len, items))
        if max(lengths) * len(items) > MAX_PADDING * (sum(lengths) + len(items)):
            raise ValueError("its strings differ too much in length: take a list instead")
        if any(item[-1:] in ("\0", b"\0") for item in items):
            raise ValueError("a string ends with a null character, which an array cannot hold")


def _check_floats(items: list[Any], array: Any, *, has_integers: bool) -> None:
    numpy = sys.modules["numpy"]
    for at in numpy.flatnonzero(numpy.isinf(array)).tolist():
        if abs(items[at]) != math.inf:
            raise OverflowError(f"{items[at]:.3e}")
    if not has_integers:
        return
    digits = numpy.finfo(array.dtype).nmant + 1
    for at in numpy.flatnonzero(abs(array) >= 2.0**digits).tolist():
        number = items[at]
        if type(number) is int and number != int(array[at].real):
            import decimal

            if number != decimal.Decimal(str(array[at].real)):  # as JavaScript writes a large float
                raise ValueError(f"the integer {number} would lose digits")
