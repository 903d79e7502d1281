"""The JSON schema of each kind of type."""

import dataclasses
import datetime
import enum
import math
import pathlib
import re
from typing import Annotated, Any, Literal, NamedTuple

import annotated_types as at
import msgspec
import numpy as np
import pydantic
import pytest
from msgspec import Meta
from numpy.typing import NDArray
from typing_extensions import TypeAliasType

from tests.support.typed_values import signature_for

pytestmark = pytest.mark.computes

INTEGER = {"type": "integer"}
STRING = {"type": "string"}


class Size(enum.Enum):
    """How much."""

    SMALL = "small"
    LARGE = "large"


class Row(msgspec.Struct, tag="row", array_like=True):
    """One row."""

    first: int
    rest: list[int] = []


class Closed(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    first: int


class Span(NamedTuple):
    start: int
    end: int = 2


class Options(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    max_words: int | msgspec.UnsetType = msgspec.UNSET
    seed: int = msgspec.field(default_factory=int)
    hook: Any = print


class Report(pydantic.BaseModel):
    tags: set[int] = pydantic.Field(validation_alias="in", serialization_alias="out")


class Frame(pydantic.BaseModel, arbitrary_types_allowed=True):
    pixels: np.ndarray


def array_schema(items, **more):
    description = f"an array of {items}, as nested lists"
    return {"type": "array", "items": {}, "format": "ndarray", "description": description, **more}


@pytest.mark.parametrize(
    ("annotation", "schema"),
    [
        (Any, {}),
        (object, {"description": "any value"}),
        (msgspec.msgpack.Ext, {}),
        (list, {"type": "array"}),
        (set[int], {"type": "array", "items": INTEGER}),
        (tuple[()], {"type": "array", "minItems": 0, "maxItems": 0}),
        (tuple[int], {"type": "array", "minItems": 1, "maxItems": 1, "prefixItems": [INTEGER], "items": False}),
        (dict[str, Any], {"type": "object"}),
        (
            dict[Size, int],
            {"type": "object", "propertyNames": {"enum": ["small", "large"]}, "additionalProperties": INTEGER},
        ),
        (dict[int, Any], {"type": "object", "propertyNames": {"pattern": "^-?(0|[1-9][0-9]*)$"}}),
        (dict[Annotated[str, Meta(min_length=1)], Any], {"type": "object", "propertyNames": {"minLength": 1}}),
        (dict[datetime.date, Any], {"type": "object"}),
        (None | TypeAliasType("Count", int), {"anyOf": [INTEGER, {"type": "null"}]}),  # null comes last
        (pathlib.Path, {"type": "string", "format": "path"}),
        (Size, {"title": "Size", "description": "How much.", "enum": ["large", "small"]}),
        (enum.Flag("Mode", "READ WRITE"), {"title": "Mode", "type": "integer"}),
        (Literal[Size.SMALL, 1], {"enum": ["small", 1]}),
        (datetime.date, {"type": "string", "format": "date", "examples": ["2030-12-31"]}),
        (Annotated[datetime.datetime, Meta(tz=True)], {"type": "string", "format": "date-time"}),
        (Annotated[datetime.time, Meta(tz=True)], {"type": "string", "format": "time"}),
        (Annotated[datetime.time, Meta(tz=False)], {"type": "string", "format": "iso-time"}),
        (np.ndarray, array_schema("numbers")),
        (NDArray[np.str_], array_schema("strings", dtype="str_")),
        (
            Annotated[bytes, Meta(min_length=3, max_length=4)],
            {**STRING, "contentEncoding": "base64", "minLength": 4, "maxLength": 8},
        ),
        (Annotated[dict, Meta(max_length=1)], {"type": "object", "maxProperties": 1}),
        (
            Annotated[float, Meta(gt=0), Meta(gt=1, lt=9), Meta(lt=10)],
            {"type": "number", "exclusiveMinimum": 1, "exclusiveMaximum": 9},
        ),
        (
            Annotated[int, Meta(title="Count", examples=[1], extra_json_schema={"x-unit": "m"}), "in", "metres"],
            {**INTEGER, "title": "Count", "examples": [1], "x-unit": "m", "description": "in metres"},
        ),
        (
            Row,
            {
                "title": "Row",
                "description": "One row.",
                "type": "array",
                "prefixItems": [{"enum": ["row"]}, INTEGER, {"type": "array", "items": INTEGER, "default": []}],
                "minItems": 2,
            },
        ),
        (Closed, {"title": "Closed", "type": "array", "prefixItems": [INTEGER], "minItems": 1, "maxItems": 1}),
        (
            Span,
            {
                "title": "Span",
                "type": "array",
                "prefixItems": [INTEGER, {**INTEGER, "default": 2}],
                "minItems": 1,
                "maxItems": 2,
            },
        ),
        (
            Options,
            {
                "title": "Options",
                "type": "object",
                "properties": {"maxWords": INTEGER, "seed": INTEGER, "hook": {}},
                "required": [],
                "additionalProperties": False,
            },
        ),
        (tuple[Frame, ...], {"type": "array", "items": {"title": "Frame"}}),
    ],
)
def test_type_has_its_schema(annotation, schema):
    info = signature_for(annotation).describe()
    assert info.arguments["properties"]["value"] == info.result == schema


def test_model_is_described_as_it_is_read_and_as_it_is_written():
    info = signature_for(tuple[Report, Frame]).describe()
    read, written = (each["prefixItems"][0] for each in (info.arguments["properties"]["value"], info.result))
    assert read["properties"] == {"in": {"type": "array", "items": INTEGER, "title": "In"}}
    assert list(written["properties"]) == ["out"]


def test_keys_of_a_model_are_described_only_if_they_are_strings():
    model = pydantic.create_model("Stock", a=(dict[enum.IntEnum("Level", "LOW"), int], ...), b=(dict[Size, int], ...))
    by_level, by_size = signature_for(model).describe().result["properties"].values()
    assert ("propertyNames" in by_level, by_size["propertyNames"]["enum"]) == (False, ["small", "large"])


def test_result_with_the_metadata_of_pydantic_is_described_as_it_is_written():
    def result_of(annotation, value):
        signature = signature_for(annotation)
        return signature.describe().result, signature.write_result(value, as_json=True)

    assert result_of(Annotated[bytes, at.MaxLen(3)], b"abc") == (
        {**STRING, "contentEncoding": "base64", "maxLength": 4},
        b'"YWJj"',
    )
    assert result_of(Annotated[float, at.Le(math.inf)], 1.0) == ({"type": "number"}, b"1.0")
    assert result_of(Annotated[str, pydantic.Field(pattern=re.compile("a"))], "a") == (
        {**STRING, "pattern": "a"},
        b'"a"',
    )
    as_text = Annotated[int, pydantic.PlainSerializer(hex, return_type=str)]
    assert result_of(list[as_text | None], [16, None]) == (
        {"type": "array", "items": {"anyOf": [STRING, {"type": "null"}]}},
        b'["0x10",null]',
    )


def test_namesakes_get_definitions_of_their_own():
    trees = tuple[*(TypeAliasType("A tree", kind) for kind in (Branch, Twig, Stem))]
    one, other = (dataclasses.make_dataclass("Leaf", [("size", kind)]) for kind in (int, str))
    schema = signature_for(tuple[one, other, trees]).describe().result
    assert [each["properties"]["size"] for each in schema["prefixItems"][:2]] == [INTEGER, STRING]
    assert {"A_tree", "A_tree2", "A_tree3"} < set(schema["$defs"])


@dataclasses.dataclass
class Branch:
    below: "Branch | None"


@dataclasses.dataclass
class Twig(Branch):
    pass


@dataclasses.dataclass
class Stem(Branch):
    pass


def test_only_a_default_that_a_caller_could_send_is_shown():
    def described(annotation, default):
        return signature_for(annotation, default).describe().arguments["properties"]["value"]

    assert described(Size, Size.SMALL)["default"] == "small"
    assert described(int, "all") == described(int, print) == INTEGER
    assert described(Annotated[int, "how many"], None)["description"] == "how many"


def test_schema_asks_for_class_names_only_if_they_can_matter():
    flagged = [signature_for(each).describe().arguments.get("x-names-classes") for each in (Twig | Stem, Branch)]
    others = [signature_for(each).describe().arguments.get("x-names-classes") for each in (Span, str | pathlib.Path)]
    assert (flagged, others) == ([True, True], [None, None])
