"""Time and memory grow no faster than the request, and schemas no faster than their types."""

import contextlib
import dataclasses
import enum
import json
import sys
import typing
from typing import Annotated, Literal

import jsonschema
import msgspec
import numpy as np
import pydantic
import pytest
from typing_extensions import TypeAliasType

import zmesh
from tests.support.typed_values import from_json, refusal, sent, signature_for
from zmesh.serialization.encoding import Mismatch, as_json

pytestmark = pytest.mark.computes

VALIDATED = []


class Pair(pydantic.BaseModel):
    left: "Filter"
    right: "Filter" = ""

    @pydantic.model_validator(mode="before")
    @classmethod
    def count(cls, data):
        VALIDATED.append(cls)
        return data


class And(Pair):
    pass


class Or(Pair):
    pass


class Xor(Pair):
    pass


Filter = And | Or | Xor | str

OPERATIONS = [
    msgspec.defstruct(f"Operation{number}", [("left", "Formula"), ("right", "Formula")], tag=True, module=__name__)
    for number in range(12)
]
Formula = typing.Union[*OPERATIONS, float]
Json = TypeAliasType("Json", "int | list[Json] | dict[str, Json]")


class File(pydantic.BaseModel):
    kind: Literal["file"] = "file"


class Folder(pydantic.BaseModel):
    kind: Literal["folder"] = "folder"
    children: list[Annotated[typing.Union["Folder", File], pydantic.Field(discriminator="kind")]]


@dataclasses.dataclass
class Link:
    below: "list[Link] | Link | None"


def validator_of(annotation):
    schema = signature_for(annotation).describe().result
    jsonschema.Draft202012Validator.check_schema(schema)
    return jsonschema.Draft202012Validator(schema)


@pytest.mark.parametrize(
    ("annotation", "definitions", "valid", "invalid"),
    [
        (Json, ["Json"], {"a": [[1]]}, {"a": [[0.5]]}),
        (
            Folder,
            ["Folder"],
            {"children": [{"kind": "folder", "children": [{"kind": "file"}]}]},
            {"children": [{"kind": "pipe"}]},
        ),
        (Filter, ["And", "Or", "Xor"], {"left": {"left": "a"}}, {"left": {"left": {"left": 1}}}),
        (Link, ["Link"], {"below": [{"below": None}]}, {"below": [{"below": {}}]}),
        (
            Formula,
            [each.__name__ for each in OPERATIONS],
            {"type": "Operation3", "left": 1, "right": 2},
            {"type": "Operation3", "left": 1, "right": {"type": "Operation1"}},
        ),
    ],
)
def test_recursive_type_is_described_once_and_at_any_depth(annotation, definitions, valid, invalid):
    validator = validator_of(annotation)
    assert sorted(validator.schema["$defs"]) == sorted(definitions)
    assert "$ref" not in validator.schema
    assert (validator.is_valid(valid), validator.is_valid(invalid)) == (True, False)
    from_json(annotation, json.dumps(valid))
    assert refusal(from_json, annotation, json.dumps(invalid))


def doubling(levels):
    kind = int
    for _ in range(levels):
        kind = dataclasses.make_dataclass("Level", [("left", kind), ("right", kind)])
    return kind


def test_small_definition_is_written_out_and_a_repeated_large_one_is_not():
    assert "$ref" not in json.dumps(validator_of(doubling(5)).schema)
    assert len(json.dumps(signature_for(doubling(400)).describe().result)) < 150_000
    countries = enum.Enum("Country", {f"C{number}": f"country {number}" for number in range(1000)})
    assert "$defs" not in validator_of(tuple[countries, countries]).schema
    assert list(validator_of(tuple[countries, countries, countries, countries]).schema["$defs"]) == ["Country"]


def test_function_whose_schema_exceeds_the_limit_is_described_in_outline():
    words = Literal[tuple(f"{number:01000}" for number in range(1000))]
    info = signature_for(list[words]).describe()
    assert info.arguments == {"type": "object", "required": ["value"], "properties": {"value": {"type": "array"}}}
    assert (info.result, info.description) == ({"type": "array"}, "Its schemas are too large to be shown in full.")


@pytest.mark.parametrize("leaf", ["a", 1])
@pytest.mark.parametrize("encode", [zmesh.pack, msgspec.json.encode])
def test_recursive_union_is_validated_in_linear_time(leaf, encode):
    value = leaf
    for _ in range(9):
        value = {"left": value}
    signature = signature_for(And)
    VALIDATED.clear()
    try:
        signature.read_arguments(encode({"value": value}))
    except zmesh.InvalidArguments:
        assert leaf == 1
    assert len(VALIDATED) < 500  # pydantic alone takes 3 ** 8


def counted(value):
    VALIDATED.append(value)
    return value


class Sum(pydantic.BaseModel):
    sign: Literal["+"]
    count: Annotated[int, pydantic.AfterValidator(counted)]
    rest: "Sum | Difference | None"


class Difference(Sum):
    sign: Literal["-"]


@pytest.mark.parametrize("sign", ["+", "?"])
def test_recursive_union_with_constants_is_validated_in_linear_time(sign):
    value = None
    for _ in range(12):
        value = {"sign": sign, "count": 1, "rest": value}
    VALIDATED.clear()
    with contextlib.suppress(zmesh.InvalidArguments):
        assert from_json(Sum, json.dumps(value)).rest.rest.sign == sign
    assert len(VALIDATED) == (12 if sign == "+" else 0)


def test_deep_tree_keeps_the_class_of_each_node():
    tree = "a"
    for cls in [Or, Xor, And] * 10:
        tree = cls.model_construct(left=tree)
    assert sent(Filter, tree) == tree


@pytest.mark.parametrize("annotation", [Json, Link, And])
def test_deep_nesting_is_refused(annotation):
    for depth in (900, 100_000):
        key = "left" if annotation is And else "below"
        with pytest.raises(zmesh.InvalidArguments, match="nested too deeply"):
            from_json(annotation, f'{{"{key}":' * depth + "0" + "}" * depth)


def test_documented_depths_are_read():
    for annotation, key, leaf, depth in ((Json, "a", "0", 100), (And, "left", '"a"', 100), (typing.Any, "a", "0", 850)):
        assert from_json(annotation, f'{{"{key}":' * depth + leaf + "}" * depth)


def test_large_payload_is_refused_with_its_path_without_being_read_again():
    filler = "x" * 1024 * 1024
    assert refusal(sent, list[str], [filler, 1]) == "[1]: expected `str`, got `int`"
    assert refusal(sent, File | None, {"kind": 1, "filler": filler}).startswith("kind: input should be 'file'")
    assert refusal(sent, doubling(1), {"filler": filler}) == ".left: missing"
    assert from_json(tuple[str, int], f'["{filler}", 2.0]') == (filler, 2)


@pytest.fixture(params=["with numpy", "without numpy"])
def to_json(request, monkeypatch):
    def convert(value):
        payload = zmesh.pack(value)
        with monkeypatch.context() as patch:
            if request.param == "without numpy":
                patch.delitem(sys.modules, "numpy")
            return as_json(payload, is_json=False)

    return convert


def test_empty_rows_of_a_value_are_limited_in_json(to_json):
    assert to_json(np.zeros((100_000, 0))) == b"[%b]" % b",".join([b"[]"] * 100_000)
    assert to_json(np.zeros((0, 10**12))) == b"[]"
    for value in (np.zeros((10**12, 0)), np.zeros((1000, 100, 0)), [np.zeros((50_001, 0))] * 2):
        with pytest.raises(Mismatch, match="exceeds the 100,000 empty rows"):
            to_json(value)


@pytest.mark.parametrize(
    "array",
    [np.arange(12, dtype=">i2").reshape(2, 3, 2), np.array(0.5), np.array([["a"], ["bü"]]), np.array(["a"], ">U2")],
)
def test_json_of_an_array_needs_no_numpy(to_json, array):
    assert json.loads(to_json({"a": [array]})) == {"a": [array.tolist()]}


def test_json_of_a_deep_value_needs_no_recursion(to_json):
    value = np.ones(1, "u1")
    for _ in range(600):
        value = [value]
    assert to_json(value) == b"[" * 601 + b"1" + b"]" * 601


@pytest.mark.parametrize("shape", [[-1], [1.0], [1] * 65])
def test_shape_must_be_a_list_of_sizes(shape):
    payload = msgspec.msgpack.encode({"dtype": "|u1", "shape": shape, "data": msgspec.msgpack.Ext(1, b"\0")})
    with pytest.raises(zmesh.UsageError, match="a list of up to 64 sizes"):
        zmesh.unpack(payload)
