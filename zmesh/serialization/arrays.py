"""Serializes numpy arrays. numpy is used only if the program has imported it.

In MessagePack an array is the map ``{dtype, shape, data}``, and is read without a copy. In JSON it is nested lists.

numpy's ``dtype.kind`` is one letter: "b" for booleans, "i" and "u" for signed and unsigned integers, "f" for floats,
"c" for complex numbers, "m" for durations, "M" for datetimes, "S" for bytes, and "U" for strings.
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

# The MessagePack extension type of an array's bytes.
ARRAY_BYTES: Final = 1
# One value may have this many empty rows, as in the shape ``(1000, 0)``. They take no room in MessagePack, but each
# becomes a list in JSON. ``wire.py`` enforces the limit.
MAX_EMPTY_ROWS: Final = 100_000
# An array of strings pads each string to the longest. That may increase their size by at most this factor.
MAX_PADDING: Final = 64
# numpy has the same limit.
MAX_DIMENSIONS: Final = 64
# From this value on, a float cannot represent every integer.
EXACT_FLOAT_LIMIT: Final = 2**53

# The allowed dtypes are booleans, numbers, times and strings of fixed size. The bytes of objects would be pointers.
_DTYPE: Final = re.compile(r"[<>|][biufcmMSU][0-9]{1,9}(\[\w{1,12}\])?")
_FIELDS: Final = frozenset({"dtype", "shape", "data"})
# ``_ITEM_TYPES`` has the Python types that nested lists may hold, by ``dtype.kind``. Other kinds take ``_NUMBERS``,
# which includes None because JSON writes NaN as null.
_NUMBERS: Final[set[type]] = {int, float, type(None)}
_ITEM_TYPES: Final[dict[str, set[type]]] = {
    "b": {bool},
    "i": {int},
    "u": {int},
    "U": {str},
    "S": {bytes},
    "M": {str, type(None)},
}
# The format character of the ``struct`` module for each numeric dtype.
_STRUCT_CODES: Final = {
    "b1": "?",
    "i1": "b",
    "i2": "h",
    "i4": "i",
    "i8": "q",
    "u1": "B",
    "u2": "H",
    "u4": "I",
    "u8": "Q",
    "f2": "e",
    "f4": "f",
    "f8": "d",
}


class ArrayBytes:
    """The bytes of an array, as a view of the payload."""

    __slots__ = ("view",)

    def __init__(self, view: memoryview) -> None:
        self.view = view


def is_array_type(cls: object) -> bool:
    return "numpy" in sys.modules and cls is sys.modules["numpy"].ndarray


def scalar_type_of(annotation: object) -> Any:
    """Return the item type of an annotation, such as ``float32`` for ``NDArray[float32]``, or None if it has none."""
    # ``NDArray[float32]`` is short for ``ndarray[SHAPE, dtype[float32]]``.
    for dtype in typing.get_args(annotation)[1:]:
        for scalar in typing.get_args(dtype):
            scalar = typing.get_origin(scalar) or scalar
            if isinstance(scalar, type) and issubclass(scalar, sys.modules["numpy"].generic):
                return scalar
    return None


def is_packed_array(value: object) -> bool:
    return type(value) is dict and type(value.get("data")) is ArrayBytes and value.keys() == _FIELDS


# -- packing and reading -----------------------------------------------------------------------------------------------


def check_sendable(array: Any) -> None:
    """Raise ``TypeError`` if the array cannot be serialized without loss."""
    if not _DTYPE.fullmatch(array.dtype.str):
        raise TypeError(
            f"an array with the dtype {array.dtype} cannot be serialized: use numbers, datetimes or strings"
        )
    if hasattr(array, "mask"):
        raise TypeError(
            "cannot serialize a masked array, because it would lose its mask: send its data and its mask as two arrays"
        )


def packed(array: Any) -> dict[str, Any]:
    """Return the MessagePack form of an array, ``{dtype, shape, data}``. Raises ``TypeError``."""
    check_sendable(array)
    flat = sys.modules["numpy"].ascontiguousarray(array).reshape(-1).view("u1")
    return {"dtype": array.dtype.str, "shape": array.shape, "data": msgspec.msgpack.Ext(ARRAY_BYTES, flat.data)}


def read_array(value: Any, scalar_type: Any = None) -> Any:
    """Convert a packed array or nested lists to an array of ``scalar_type``. Raises ``Mismatch``."""
    if isinstance(value, list):
        return _from_lists(value, scalar_type)
    if not is_packed_array(value):
        raise Mismatch("", f"expected `array`, got `{type(value).__name__}`")
    numpy = sys.modules["numpy"]
    dtype, shape = layout_of(value)
    try:
        # The array is a view of the payload, and not a copy.
        array = numpy.frombuffer(value["data"].view.toreadonly(), dtype).reshape(shape)
    except (ValueError, TypeError, OverflowError) as error:
        raise Mismatch("", str(error)) from None
    if scalar_type is None or numpy.issubdtype(array.dtype, scalar_type):
        return array
    return _cast_without_loss(array, scalar_type)


def _cast_without_loss(array: Any, scalar_type: Any) -> Any:
    """Convert an array to another numeric type. Raises ``Mismatch`` if a value could change."""
    numpy = sys.modules["numpy"]
    refusal = f"expected an array of {scalar_type.__name__}, got one of {array.dtype}"
    # ``sctypeDict`` has the concrete types, such as float32, but no families, such as ``numpy.floating``.
    is_number = scalar_type in numpy.sctypeDict.values() and numpy.dtype(scalar_type).kind in "iufc"
    if not (is_number and numpy.can_cast(array.dtype, scalar_type)):
        raise Mismatch("", refusal)
    converted = array.astype(scalar_type)
    # numpy considers the cast from int64 to float64 safe, although large integers lose digits.
    if array.dtype.kind in "iu" and converted.dtype.kind in "fc":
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


# -- from nested lists to an array -------------------------------------------------------------------------------------


def _from_lists(lists: list[Any], scalar_type: Any) -> Any:
    """Build an array from nested lists. Raises ``Mismatch`` wherever numpy would change a value silently."""
    numpy = sys.modules["numpy"]
    expected = f"expected an array of {'numbers' if scalar_type is None else scalar_type.__name__}"
    try:
        # The items stay objects for now. With a string dtype, one long string would give its size to all items.
        found = numpy.array(lists, dtype=object)
    except ValueError:
        raise Mismatch("", f"{expected}, got rows of different shapes") from None
    items = found.reshape(-1).tolist()
    item_types = set(map(type, items))
    if list in item_types:
        raise Mismatch("", f"{expected}, got rows of different shapes")

    dtype = _dtype_for(item_types, scalar_type)
    allowed_types = _ITEM_TYPES.get(dtype.kind, _NUMBERS)
    wrong = sorted(cls.__name__ for cls in item_types - allowed_types)
    if wrong:
        raise Mismatch("", f"{expected}, got one with a `{wrong[0]}`")

    try:
        _check_items(items, dtype)
        with numpy.errstate(over="ignore"):
            array = numpy.array(items, dtype=dtype)
        if dtype.kind in "fc":
            _check_floats(items, array, has_integers=int in item_types)
    except OverflowError as error:
        raise Mismatch("", f"{expected}, got a number that is out of range: {error}") from None
    except ValueError as error:
        raise Mismatch("", f"{expected}: {error!s:.200}") from None
    return array.reshape(found.shape)


def _dtype_for(item_types: set[type], scalar_type: Any) -> Any:
    """Choose the dtype for items of these Python types, within the declared ``scalar_type``."""
    numpy = sys.modules["numpy"]
    if scalar_type in numpy.sctypeDict.values():
        return numpy.dtype(scalar_type)
    if item_types == {bool}:
        natural = "?"
    elif item_types == {int}:
        natural = "i8"
    elif item_types == {str}:
        natural = "U"
    else:
        natural = "f8"
    if scalar_type is None:
        return numpy.dtype(natural)
    # The declared type is a family, such as numpy.floating. Take the first choice that belongs to it.
    choices = (natural, "f8", "i8", "u8", "c16", "U")
    return numpy.dtype(next((choice for choice in choices if numpy.issubdtype(choice, scalar_type)), natural))


def _check_items(items: list[Any], dtype: Any) -> None:
    """Reject items that numpy would change silently, or pad excessively.

    numpy 1 wraps an integer that is out of range, and every version drops the null characters at a string's end.
    """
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
    """Reject items that have overflowed to infinity in the array, and integers that have lost digits."""
    numpy = sys.modules["numpy"]
    for index in numpy.flatnonzero(numpy.isinf(array)).tolist():
        if abs(items[index]) != math.inf:
            raise OverflowError(f"{items[index]:.3e}")
    if not has_integers:
        return
    mantissa_bits = numpy.finfo(array.dtype).nmant + 1
    for index in numpy.flatnonzero(abs(array) >= 2.0**mantissa_bits).tolist():
        number = items[index]
        if type(number) is int and number != int(array[index].real):
            import decimal

            # JavaScript's way to write a large float is accepted: see ``is_exact_as_float``.
            if number != decimal.Decimal(str(array[index].real)):
                raise ValueError(f"the integer {number} would lose digits")


def is_exact_as_float(number: int, *, is_json: bool) -> bool:
    """Whether an integer can be read as a float without loss.

    JavaScript writes a large float as its shortest digits, followed by zeros. In JSON, such an integer is accepted too.
    """
    try:
        rounded = float(number)
    except OverflowError:
        return False
    if rounded == number:
        return True
    if not is_json:
        return False
    import decimal

    return decimal.Decimal(repr(rounded)) == number


# -- from a packed array to JSON ---------------------------------------------------------------------------------------


def as_lists(dtype: str, shape: list[int], data: memoryview) -> Any:
    """Convert a packed array to nested lists without numpy. Return None unless it has numbers or strings."""
    # A dtype such as "<f4" consists of the byte order, the kind, and the size of an item.
    order = dtype[0].replace("|", "<")
    items: list[Any]
    try:
        if dtype[1] == "U":
            text = str(data, "utf-32-le" if order == "<" else "utf-32-be")
            width = int(dtype[2:])
            items = [text[first : first + width].rstrip("\0") for first in range(0, len(text), width)]
        else:
            items = [number for (number,) in struct.iter_unpack(order + _STRUCT_CODES[dtype[1:]], data)]
    except LookupError, ValueError, struct.error:
        return None
    if len(items) != math.prod(shape):
        return None
    # Group the flat items into rows, beginning with the innermost axis. For the shape (2, 2), [a, b, c, d] becomes
    # [[a, b], [c, d]], and then [[[a, b], [c, d]]].
    for axis in reversed(range(len(shape))):
        size = shape[axis]
        row_count = math.prod(shape[:axis])
        items = [items[row * size : (row + 1) * size] for row in range(row_count)]
    # The outermost axis has left a single row, which is the whole array.
    return items[0]


def empty_rows(shape: Sequence[int]) -> int:
    """The number of lists within the JSON of an array that has no items."""
    # The running products count the lists at each depth: the shape (2, 3, 0) has 2 + 6 of them.
    return sum(accumulate(shape, mul)) if 0 in shape else 0


def surplus_rows(shape: Sequence[int]) -> int:
    """Count the lists in an array's JSON beyond an allowance of four lists per item.

    A shape such as ``(n, 1, 1, ...)`` wraps each item in one list per axis, which can turn 1 MiB into gigabytes.
    """
    # The shape (5, 1, 1) has 1 + 5 + 5 lists, and 5 items.
    *lists_per_depth, items = accumulate(shape, mul, initial=1)
    return max(0, sum(lists_per_depth) - 4 * items) if items else 0
