"""Typed values on the wire: what arrives is what was sent, and what does not fit is named."""

import collections
import dataclasses
import datetime
import decimal
import enum
import pathlib
import subprocess
import sys
import uuid
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import numpy as np
import numpy.typing as npt
import pydantic
import pytest

import zmesh

pytestmark = pytest.mark.computes


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Point:
    x: float
    extra: Any = None


class Tree(msgspec.Struct):
    children: list["Tree"] = []


class Pair(NamedTuple):
    left: int
    right: Any


class Row(TypedDict):
    name: str


class Cat(pydantic.BaseModel, strict=True, extra="forbid"):
    lives: int = pydantic.Field(gt=0, serialization_alias="Lives")
    born: datetime.date = datetime.date(2020, 2, 29)
    tags: frozenset[str] = frozenset({"a"})
    photo: bytes = b"\xff"
    chip: pydantic.SecretStr | None = None
    page: pydantic.HttpUrl | None = None

    @pydantic.computed_field
    def is_lucky(self) -> bool:
        return self.lives > 8


class Dog(pydantic.BaseModel):
    tricks: list[str]


@dataclasses.dataclass
class Shelf:
    boards: pydantic.PositiveInt
    below: "Shelf | None" = None


@dataclasses.dataclass
class Paint:
    colour: Colour | None = None
    coats: int = 2


class Frame(pydantic.BaseModel, arbitrary_types_allowed=True):
    pixels: np.ndarray


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (int, 53),  # its one byte is also the JSON of 5
        (int, -1),
        (str, "ü\N{GRINNING FACE}"),
        (bytes, b"\x00\xff"),
        (None, None),
        (Colour, Colour.RED),
        (list[Point], [Point(1.5)]),
        (Tree, Tree([Tree()])),
        (Pair, Pair(1, "b")),
        (Row, {"name": "a"}),
        (dict[int, set[str]], {1: {"a"}}),
        (datetime.datetime, datetime.datetime(2026, 1, 2, 3, 4, tzinfo=datetime.UTC)),
        (decimal.Decimal, decimal.Decimal("0.10")),
        (uuid.UUID, uuid.UUID(int=7)),
        (pathlib.Path, pathlib.Path("a/b")),
        (Cat, Cat(lives=9, chip=pydantic.SecretStr("hidden"), page=pydantic.HttpUrl("http://cat.example/"))),
        (list[Cat | Dog], [Dog(tricks=["sit"]), Cat(lives=1)]),
    ],
)
def test_value_arrives_as_it_was_sent(kind, value):
    came = zmesh.unpack(memoryview(zmesh.pack(value)), kind)
    assert (came, type(came)) == (value, type(value))


def test_default_that_json_has_left_out_is_sent_on():
    assert zmesh.unpack(zmesh.pack(zmesh.unpack(b"[{}]", list[Paint]))) == [{"colour": None, "coats": 2}]


def test_lookalikes_of_plain_values_are_sent_as_plain_values():
    safe = type("Safe", (str,), {})("text")
    sent = [safe, np.float64(0.5), np.int8(3), np.True_, range(2), collections.deque([1]), {"a": 1}.keys()]
    assert zmesh.unpack(zmesh.pack(sent)) == ["text", 0.5, 3, True, [0, 1], [1], ["a"]]


ARRAYS = [
    np.arange(12, dtype="f4").reshape(3, 4).T,
    np.arange(10, dtype=">i2")[::2],
    np.array(1 + 2j),
    np.zeros((0, 3), bool),
    np.array(["2026-01-02"], "M8[D]"),
    np.array(["a", "bü"]),
]


@pytest.mark.parametrize("array", ARRAYS, ids=lambda array: array.dtype.str)
def test_array_keeps_its_dtype_and_shape(array):
    came = zmesh.unpack(zmesh.pack(array), np.ndarray)
    assert came.dtype == array.dtype
    np.testing.assert_array_equal(came, array, strict=True)


def test_array_is_a_view_of_the_payload_that_cannot_change_it():
    payload = bytearray(zmesh.pack(np.ones(4)))
    came = zmesh.unpack(payload, np.ndarray)
    assert np.shares_memory(came, np.frombuffer(payload, "u1"))
    assert not came.flags.writeable


@pytest.mark.parametrize(
    ("kind", "wrap", "find"),
    [
        (Any, lambda array: {"a": [array]}, lambda came: came["a"][0]),
        (object, lambda array: array, lambda came: came),
        (Point, lambda array: Point(1, array), lambda came: came.extra),
        (Pair, lambda array: Pair(1, array), lambda came: came.right),
        (Frame, lambda array: Frame(pixels=array), lambda came: came.pixels),
    ],
)
def test_array_arrives_where_no_annotation_names_it(kind, wrap, find):
    np.testing.assert_array_equal(find(zmesh.unpack(zmesh.pack(wrap(np.eye(2))), kind)), np.eye(2), strict=True)


def test_array_gets_the_annotated_dtype_if_nothing_is_lost():
    assert zmesh.unpack(zmesh.pack(np.ones(2, "f4")), npt.NDArray[np.float64]).dtype == "f8"
    assert zmesh.unpack(b"[[1, 2]]", npt.NDArray[np.uint8]).dtype == "u1"
    assert zmesh.unpack(b"[1, 2]", npt.NDArray[np.floating[Any]]).dtype == "f8"
    assert np.isnan(zmesh.unpack(b"[1, null]", np.ndarray)[1])


def packed(dtype, shape, data):
    return msgspec.msgpack.encode({"dtype": dtype, "shape": shape, "data": msgspec.msgpack.Ext(1, data)})


@pytest.mark.parametrize(
    ("kind", "payload", "said"),
    [
        (list[Point], b'[{"x": 1}, {"x": "far"}]', r"\[1\].x: expected `float`, got `str`: 'far'"),
        (Point, b"{}", "x: missing"),
        (Literal["a"], zmesh.pack("b"), "expected one of 'a', got 'b'"),
        (dict[str, list[Paint]], b'{"a": [{"colour": "blue"}]}', "colour: expected one of 'red', got 'blue'"),
        (enum.Enum("Level", "LOW HIGH"), b'"LOW"', r"expected one of 1 \(LOW\), 2 \(HIGH\), got 'LOW'"),
        (datetime.timedelta, b'"soon"', "expected a duration such as 'PT90S', got 'soon'"),
        (list[float], zmesh.pack(np.ones(2)), r"got a numpy array: pass its tolist\(\)$"),
        (list[Shelf], b'[{"boards": 1, "below": {"boards": 0}}]', "below.boards: input should be greater than 0"),
        (Annotated[int, msgspec.Meta(ge=1)], zmesh.pack(0), "expected `int` >= 1, got 0"),
        (Annotated[int, pydantic.Field(ge=1)], zmesh.pack(0), "greater than or equal to 1, got 0"),
        (dict[str, Dog], b'{"rex": {"tricks": [7]}}', r"tricks\[0\]: input should be a valid string, got 7"),
        (int, zmesh.pack("x" * 10_000), r"got `str`: 'x{59}\.\.\.$"),
        (Any, b"\x91" * 100_000 + b"\x00", "nested too deeply"),
        (Tree, b'{"children":[' * 100_000, "nested too deeply"),
        (Any, b"\xdd\x7f\xff\xff\xff", "truncated"),
        (Any, b"", "truncated"),
        (np.ndarray, packed("|O8", [1], b"\x01" * 8), "got the dtype '|O8'"),
        (Any, packed("O", [1], b"\x01" * 8), "got the dtype 'O'"),
        (np.ndarray, packed("<f8", [10**12], b"\x01" * 8), "cannot reshape"),
        (np.ndarray, b"[[1], [1, 2]]", "rows of different shapes"),
        (np.ndarray, b'[1, "2"]', "one with a `str`"),
        (npt.NDArray[np.uint8], b"[256]", "out of range"),
        (npt.NDArray[np.int64], b"[1.5]", "array of int64, got one with a `float`"),
        (npt.NDArray[np.float32], zmesh.pack(np.ones(1)), "array of float32, got one of float64"),
        (pydantic.BaseModel.__class__, b"{}", "cannot be serialized"),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
def test_payload_that_does_not_fit_is_refused_with_the_path_and_the_value(kind, payload, said):
    with pytest.raises(zmesh.UsageError, match=said):
        zmesh.unpack(payload, kind)


def circle():
    (items := []).append(items)
    return items


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (print, "`builtin_function_or_method` cannot be serialized"),
        (iter(int, 1), "cannot be serialized"),
        (circle(), "contains itself"),
        (2**64, "ints"),
        (np.array([print]), "dtype object cannot be serialized"),
        (np.ma.array([1], mask=[True]), "would lose its mask"),
    ],
    ids=["function", "endless", "circle", "huge", "objects", "masked"],
)
def test_value_that_cannot_be_serialized_is_refused_and_not_pickled(value, said):
    with pytest.raises(zmesh.UsageError, match=said):
        zmesh.pack(value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_is_read_as_editors_save_it(encoding):
    assert zmesh.unpack('{"name": "Zoë"}\r\n'.encode(encoding), Row) == {"name": "Zoë"}


@pytest.mark.slow
def test_program_without_numpy_and_pydantic_does_not_get_them():
    program = (
        f"import sys, zmesh; print(zmesh.unpack({zmesh.pack(np.ones(1, 'u1'))!r}), zmesh.pack(range(1)), "
        "{'numpy', 'pydantic'} & sys.modules.keys())"
    )
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert printed == "{'dtype': '|u1', 'shape': [1], 'data': b'\\x01'} b'\\x91\\x00' set()\n"
