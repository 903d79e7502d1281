"""Typed values of shared state keep their types, and can be read without them."""

from __future__ import annotations

import datetime
import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pydantic
import pytest

import zmesh
from zmesh.node.state_codec import codec_for, readable_bytes, readable_value
from zmesh.state.api.codec import decode_value, encode_value

pytestmark = pytest.mark.computes
NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))


@dataclass
class Cat:
    name: str = ""


@dataclass
class Dog:
    name: str = ""


@dataclass
class Puppy(Dog):
    weeks: int = 0


class Visit(pydantic.BaseModel):
    at: datetime.datetime


@pytest.mark.parametrize(
    ("kind", "value", "as_json"),
    [
        (int, 7, 7),
        (int, 55, 55),
        (str, "7", "7"),
        (float, float("inf"), None),
        (Decimal, Decimal("1.10"), "1.10"),
        (tuple[int, bytes], (1, b"abc"), [1, "YWJj"]),
        (dict[int, str], {1: "a"}, {"1": "a"}),
        (Any, {"raw": b"abc"}, {"raw": "YWJj"}),
        (datetime.datetime, NOON, NOON.isoformat()),
        (str | datetime.datetime, NOON, NOON.isoformat()),
        (Visit, Visit(at=NOON), {"at": NOON.isoformat()}),
        (Cat | Dog, Dog("Rex"), {"name": "Rex"}),
        (Dog, Puppy("Rex", 3), {"name": "Rex"}),
        (np.ndarray, np.array([1, 2], dtype=np.uint8), [1, 2]),
    ],
)
def test_value_keeps_its_type_and_is_shown_as_json(kind, value, as_json):
    codec = codec_for("k", kind)
    stored = codec.to_bytes(value)
    plain = decode_value(encode_value(codec.to_plain(value)))
    for read in (codec.from_bytes(stored), zmesh.unpack(stored, kind), codec.from_plain(plain)):
        assert type(read) is type(value)
        assert zmesh.pack(read, kind) == zmesh.pack(value, kind)
        assert codec.are_equal(read, value)
    assert json.loads(readable_bytes(stored)) == as_json


def test_parts_of_sets_and_maps_are_shown_as_plain_data():
    assert codec_for("k", Visit).to_plain(Visit(at=NOON)) == {"at": NOON.isoformat()}
    array = codec_for("k", np.ndarray).to_plain(np.array([1, 2]))
    assert readable_value({"a": array, "b": b"raw"}) == {"a": [1, 2], "b": b"raw"}
    assert readable_value([array]) == [[1, 2]]
    dog = codec_for("k", Cat | Dog).to_plain(Dog("Rex"))
    assert readable_value({"pet": dog}) == {"pet": {"name": "Rex"}}


@pytest.mark.parametrize(
    ("kind", "stored", "value"),
    [(int, b"7", 7), (str, b"hello", "hello"), (bytes, b"7", b"7"), (Cat, zmesh.pack(Cat("Tom")), Cat("Tom"))],
)
def test_bytes_of_other_writers_are_read_with_the_type(kind, stored, value):
    assert codec_for("k", kind).from_bytes(stored) == value


@pytest.mark.parametrize(("kind", "value"), [(int, "7"), (Cat, Dog()), (Cat, None), (bytes, "text"), (5.0, 1)])
def test_wrong_type_is_refused(kind, value):
    with pytest.raises(zmesh.UsageError, match="'k'"):
        codec_for("k", kind).to_bytes(value)


def test_order_of_a_dict_does_not_matter_for_equality_but_the_shape_of_an_array_does():
    assert codec_for("k", dict[str, int]).are_equal({"a": 1, "b": 2}, {"b": 2, "a": 1})
    assert not codec_for("k", np.ndarray).are_equal(np.array([1]), np.array([[1]]))
