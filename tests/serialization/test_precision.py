"""Times keep their UTC offset, and numbers their digits."""

import dataclasses
import datetime
import decimal
import math
import struct
from typing import Annotated, Any

import msgpack
import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

import zmesh
from tests.support.typed_values import exactly, from_json, refusal, sent, signature_for
from zmesh.serialization.arrays import is_exact_as_float
from zmesh.serialization.encoding import as_json

pytestmark = pytest.mark.computes

moment = datetime.datetime.fromisoformat
NEW_YEAR = moment("2031-01-01T00:30:00+01:00")
LARGE = 2**53 + 1


@dataclasses.dataclass
class Reading:
    value: float = 0.0
    at: Any = None


class Price(pydantic.BaseModel, arbitrary_types_allowed=True):
    amount: decimal.Decimal | None = None
    weight: float = 0.0
    extra: Any = None
    pixels: NDArray[np.uint8] | None = None


@pytest.mark.parametrize(
    "text",
    [
        "2031-01-01T00:30:00+01:00",
        "1969-12-31T23:59:59.999999-00:05",
        "0001-01-02T00:00:00+18:00",
        "9999-12-30T23:59:59.999999-18:00",
        "2031-01-01T00:30:00+00:00",
    ],
)
def test_datetime_keeps_its_offset(text):
    assert sent(datetime.datetime, moment(text)).isoformat() == text
    assert zmesh.unpack(zmesh.pack(moment(text))).isoformat() == text


@pytest.mark.parametrize("text", ["2031-01-01T00:30:00.999999+18:00", "1900-01-01T00:00:00-18:00"])
def test_other_decoders_read_the_same_instant(text):
    payload = zmesh.pack(moment(text))
    assert msgspec.msgpack.decode(payload) == msgpack.unpackb(payload, timestamp=3) == moment(text)


@pytest.mark.parametrize(
    ("header", "nanoseconds"), [(b"\xc7\x0c\xff", 229), (b"\xc9\0\0\0\x0c\xff", 0), (b"\xc9\0\0\0\x0c\xff", 434)]
)
def test_nanoseconds_of_another_sender_are_no_offset(header, nanoseconds):
    assert zmesh.unpack(header + struct.pack(">Iq", nanoseconds, 0)).isoformat() == "1970-01-01T00:00:00+00:00"


# Each format of MessagePack, with contents that look like a datetime with an offset.
LOOKALIKE = zmesh.pack(NEW_YEAR)
FILLERS = [
    *(LOOKALIKE.ljust(size, b"\xc9") for size in (18, 300, 70_000)),
    *("\x19" * size for size in (0, 31, 32, 300, 70_000)),
    *(msgspec.msgpack.Ext(9, b"\xc6" * size) for size in (1, 2, 4, 8, 16, 3, 300, 70_000)),
    *(0xC6, 0xC6C6, 0xC6C6C6C6, 0xC6C6C6C6C6C6C6C6, -0x3A, -0x393A, -0x3939393A, -0x393939393939393A, 0.1),
    *([None] * size for size in (0xC6, 0x1C6C6)),
    *(dict.fromkeys(range(size)) for size in (0xC6, 0x100C6)),
]


@pytest.mark.parametrize("filler", FILLERS, ids=range(len(FILLERS)))
def test_offset_is_found_after_any_other_item_and_not_within_one(filler):
    came, when = zmesh.unpack(memoryview(zmesh.pack([filler, NEW_YEAR])))
    assert (came, when.isoformat()) == (filler, NEW_YEAR.isoformat())


def test_offset_is_kept_wherever_a_datetime_stands():
    utc = NEW_YEAR.astimezone(datetime.UTC)
    clock = datetime.time(1, tzinfo=NEW_YEAR.tzinfo)
    value = {"key": {NEW_YEAR: 1}, "both": (utc, NEW_YEAR), "model": Price(extra=NEW_YEAR), "array": np.ones(1)}
    came = sent(Reading, Reading(at=value | {"clock": clock})).at
    found = [*came["key"], *came["both"], came["model"]["extra"]]
    assert [each.isoformat()[-6:] for each in found] == ["+01:00", "+00:00", "+01:00", "+01:00"]
    assert (came["array"].tolist(), came["clock"]) == ([1.0], "01:00:00+01:00")
    assert as_json(zmesh.pack([NEW_YEAR]), is_json=False) == b'["2031-01-01T00:30:00+01:00"]'


@pytest.mark.parametrize("offset", ["+00:53:28", "+00:01", "+18:05", "-18:05"])
def test_offset_that_cannot_be_sent_becomes_utc_with_a_warning(offset, warned):
    early = moment(f"1890-01-01T00:00:00{offset}")
    came = sent(list[datetime.datetime], [NEW_YEAR, early])
    assert list(map(str, came)) == [str(NEW_YEAR), str(early.astimezone(datetime.UTC))]
    assert f"offset {offset.replace(':', '')} arrives as the same instant in UTC" in warned()


def test_dict_with_instances_as_keys_has_datetimes_only_in_utc(warned):
    key = dataclasses.make_dataclass("Key", [("number", int)], frozen=True)
    holder = dataclasses.make_dataclass("Holder", [("times", dict[key, datetime.datetime])])
    in_utc = holder({key(1): NEW_YEAR.astimezone(datetime.UTC)})
    assert sent(holder, in_utc) == in_utc
    assert sent(holder, holder({key(1): NEW_YEAR})) == in_utc
    assert "datetimes arrive in UTC" in warned()


def test_json_refuses_an_offset_with_seconds():
    write = signature_for(Any).write_result
    assert write([moment("1890-01-01T00:00+00:53")], as_json=True) == b'["1890-01-01T00:00:00+00:53"]'
    with pytest.raises(TypeError, match=r"\[1\]: the UTC offset .* has seconds"):
        write([NEW_YEAR, moment("1890-01-01T00:00+00:53:28")], as_json=True)


def test_time_with_seconds_in_its_offset_is_refused():
    assert "has seconds" in refusal(sent, datetime.time, datetime.time.fromisoformat("12:00+00:53:28"))


@pytest.mark.parametrize(
    ("annotation", "wrap", "path"),
    [
        (float, lambda n: n, ""),
        (list[float], lambda n: [math.inf, n, -n], "[1]: "),
        (list[list[float] | None], lambda n: [None, [0.5], [n]], "[2][0]: "),
        (tuple[str, float], lambda n: ["a", n], "[1]: "),
        (dict[str, Reading], lambda n: {"a": {"value": n}}, "['a'].value: "),
        (dict[float, int], lambda n: {n: 1}, "invalid key: "),
        (Price, lambda n: {"weight": n}, ".weight: "),
        (Annotated[float, pydantic.Field(allow_inf_nan=False)], lambda n: n, ""),
    ],
)
@pytest.mark.parametrize("sign", [1, -1])
def test_integer_that_a_float_cannot_hold_is_refused(annotation, wrap, path, sign):
    sent(annotation, wrap(sign * 2**60))
    said = refusal(sent, annotation, wrap(sign * LARGE))
    assert said == f"{path}expected `float`, got an integer that would lose digits: {sign * LARGE}"


def test_json_may_write_a_large_float_as_javascript_does():
    assert from_json(float, "12345678901234567000") == 1.2345678901234567e19
    assert from_json(NDArray[np.float64], "[12345678901234567000]")[0] == 1.2345678901234567e19
    assert "would lose digits" in refusal(from_json, float, "12345678901234567001")
    assert "would lose digits" in refusal(sent, float, 12345678901234567000)


def test_decimal_in_json_keeps_its_digits():
    digits = "12345678901234567.890"
    count, amount, other = from_json(tuple[int, decimal.Decimal, Any], f"[1.0, {digits}, [0.1]]")
    assert exactly((count, str(amount), other)) == exactly((1, digits, [0.1]))
    assert str(from_json(Annotated[decimal.Decimal, pydantic.Field(gt=0)], digits)) == digits
    price = from_json(Price, f'{{"amount": {digits}, "weight": 0.1, "extra": 0.5}}')
    assert exactly((str(price.amount), price.weight, price.extra)) == exactly((digits, 0.1, 0.5))
    assert as_json(f"[ {digits} ]".encode(), is_json=True) == f"[{digits}]".encode()
    assert "out of range" in refusal(from_json, Price, '{"weight": 1e999}')
    assert "got `float`" in refusal(from_json, int, f"{2**53}.0")


@pytest.mark.parametrize(
    ("annotation", "value", "said"),
    [
        (float, math.nan, "JSON cannot hold nan"),
        (list[float | None], [None, -math.inf], r"\[1\]: JSON cannot hold -inf"),
        (Reading | None, Reading(math.nan), "value: JSON cannot hold nan"),
        (Price, Price(weight=math.inf), "weight: JSON cannot hold inf"),
        (np.ndarray, np.array([math.inf]), "infinite numbers in this array"),
    ],
)
def test_number_that_json_cannot_hold_is_refused(annotation, value, said):
    signature_for(annotation).write_result(value, as_json=False)
    with pytest.raises(TypeError, match=said):
        signature_for(annotation).write_result(value, as_json=True)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(list[float | None], [math.nan]), (Any, [math.nan]), (np.ndarray, np.array([math.nan]))],
)
def test_nan_is_null_where_the_schema_allows_null(annotation, value):
    assert signature_for(annotation).write_result(value, as_json=True) == b"[null]"


@pytest.mark.parametrize(
    ("scalar", "value", "said"),
    [
        (np.float64, np.array([1, LARGE]), "got one of int64 with numbers that would lose digits"),
        (np.complex128, np.array([2**64 - 1], "u8"), "would lose digits"),
        (np.str_, np.array([1]), "expected an array of str_, got one of int64"),
        (np.float64, [0.5, LARGE], f"the integer {LARGE} would lose digits"),
        (np.float32, [2**24 + 1], "would lose digits"),
        (np.float32, [1e39], "out of range"),
        (np.uint8, [0, 256], "it must be between 0 and 255"),
        (np.uint8, [-1, 0], "it must be between 0 and 255"),
        (np.str_, [1, None], "got one with a `NoneType`"),
        (np.str_, ["a\0"], "ends with a null character"),
        (np.str_, ["a" * 129, *[""] * 127], "differ too much in length"),
        (np.datetime64, ["soon"], "expected an array of datetime64"),
        (np.uint8, "text", "expected `array`, got `str`"),
    ],
)
def test_array_that_would_change_is_refused(scalar, value, said):
    assert said in refusal(sent, NDArray[scalar], value)


@pytest.mark.parametrize(
    ("scalar", "value", "expected"),
    [
        (np.float64, np.array([-(2**60), 2**53]), np.array([-(2.0**60), 2.0**53])),
        (np.float32, [2**24, math.inf], np.array([2**24, math.inf], "f4")),
        (np.uint8, [[0], [255]], np.array([[0], [255]], "u1")),
        (np.uint8, [[], []], np.zeros((2, 0), "u1")),
        (np.str_, ["a" * 128, *[""] * 127], np.array(["a" * 128, *[""] * 127])),
        (np.datetime64, ["2030-01-02"], np.array(["2030-01-02"], "M8[D]")),
        (np.unsignedinteger, [1], np.array([1], "u8")),
        (Any, [True], np.array([True])),
        (Any, [1], np.array([1], "i8")),
        (Any, ["a"], np.array(["a"])),
    ],
)
def test_array_is_converted_if_nothing_changes(scalar, value, expected):
    assert exactly(sent(NDArray[scalar], value)) == exactly(expected)


def test_array_in_a_model_has_its_dtype():
    assert sent(Price, Price(pixels=np.array([True]))).pixels.dtype == "u1"
    assert refusal(sent, Price, Price(pixels=np.ones(1))) == ".pixels: expected an array of uint8, got one of float64"


@pytest.mark.parametrize("size", [1, 31, 32, 255, 256, 65_535, 65_536])
@pytest.mark.parametrize("fill", [lambda size: b"\xc6" * size, lambda size: "x" * (size - 1) + "\x00" + "\u00a5"])
def test_offset_is_found_directly_after_a_string_of_any_length(fill, size):
    moment = datetime.datetime.fromisoformat("2026-03-01T12:00:00+02:00")
    _, _, arrived = zmesh.unpack(zmesh.pack([bytes(20_000), fill(size), moment]))
    assert arrived.isoformat() == moment.isoformat()


@pytest.mark.parametrize("size", [0, 11, 13])
def test_extension_of_another_size_is_no_local_time(size):
    moment = datetime.datetime.fromisoformat("2026-03-01T12:00:00+02:00")
    other = msgspec.msgpack.Ext(-126, bytes(size))
    assert zmesh.unpack(zmesh.pack([moment, other])) == [moment, other]


def test_integer_in_json_beyond_the_range_of_a_float_is_refused():
    with pytest.raises(zmesh.UsageError):
        zmesh.unpack(b"1" + b"0" * 400, float)
    assert not is_exact_as_float(10**400, is_json=True)
