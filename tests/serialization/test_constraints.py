"""Every declared constraint is enforced, however it is spelled and wherever it stands."""

import collections
import dataclasses
import datetime
import decimal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Final, NamedTuple, NewType, NotRequired, Required, TypeVar

import annotated_types as at
import attrs
import jsonschema
import msgspec
import numpy as np
import pydantic
import pytest
from msgspec import Meta
from pydantic import Field
from typing_extensions import TypeAliasType, TypedDict

import zmesh
from tests.support.typed_values import from_json, refusal, sent, signature_for

pytestmark = pytest.mark.computes

T = TypeVar("T")
Loop = TypeAliasType("Loop", "int | Loop")


@dataclasses.dataclass
class Apology:
    text: str


class Tagged(msgspec.Struct, tag=True):
    pass


def dataclass_of(kind, *default):
    return dataclasses.make_dataclass("Holder", [("n", kind, *default)])


def model_of(kind):
    return pydantic.create_model("Holder", n=(kind, ...))


SPELLINGS = {
    "Meta": Annotated[int, Meta(ge=1)],
    "Field": Annotated[int, Field(ge=1)],
    "annotated-types": Annotated[int, at.Gt(0)],
    "Interval": Annotated[int, at.Interval(ge=1)],
    "Predicate": Annotated[int, at.Predicate(bool)],
    "conint": pydantic.PositiveInt,
    "both": Annotated[int, Field(le=9), Meta(ge=1)],
    "twice": Annotated[NewType("Count", Annotated[int, Meta(ge=1)]), Meta(ge=0)],
    "optional": Annotated[int | None, Meta(ge=1)],
}
PLACES = {
    "alone": (lambda kind: kind, lambda n: n),
    "NewType": (lambda kind: NewType("Name", kind), lambda n: n),
    "alias": (lambda kind: TypeAliasType("Name", kind), lambda n: n),
    "generic alias": (lambda kind: TypeAliasType("Name", list[T], type_params=(T,))[kind], lambda n: [n]),
    "bound": (lambda kind: TypeVar("Bound", bound=kind), lambda n: n),
    "iterable": (lambda kind: Iterable[Iterable[kind]] | None, lambda n: [[n]]),
    "deque": (lambda kind: collections.deque[kind], lambda n: [n]),
    "ordered": (lambda kind: collections.OrderedDict[str, kind], lambda n: {"a": n}),
    "final field": (lambda kind: dataclass_of(Final[kind]), lambda n: {"n": n}),
    "union": (lambda kind: dataclass_of(kind) | Apology, lambda n: {"n": n}),
    "struct": (lambda kind: msgspec.defstruct("Holder", [("n", kind)]), lambda n: {"n": n}),
    "attrs": (lambda kind: attrs.make_class("Holder", {"n": attrs.field(type=kind)}), lambda n: {"n": n}),
    "typed dict": (lambda kind: TypedDict("Holder", {"n": NotRequired[kind]}), lambda n: {"n": n}),
    "named tuple": (lambda kind: NamedTuple("Holder", [("n", kind)]), lambda n: [n]),
    "model": (model_of, lambda n: {"n": n}),
    "union in a model": (lambda kind: model_of(dataclass_of(kind) | Apology), lambda n: {"n": {"n": n}}),
    "pydantic dataclass": (lambda kind: pydantic.dataclasses.dataclass(dataclass_of(kind)), lambda n: {"n": n}),
}


@pytest.mark.parametrize("place", PLACES)
def test_constraint_is_enforced_in_every_spelling(place):
    annotate, wrap = PLACES[place]
    for spelling, kind in SPELLINGS.items():
        signature = signature_for(annotate(kind))
        for encode in (zmesh.pack, msgspec.json.encode):
            assert signature.read_arguments(encode({"value": wrap(1)})), spelling
            with pytest.raises(zmesh.InvalidArguments, match="argument `value"):
                signature.read_arguments(encode({"value": wrap(0)}))


def test_field_as_the_default_of_a_dataclass_gives_its_default_and_its_constraint():
    @dataclasses.dataclass
    class Query:
        text: str = Field(min_length=1)
        top: int = Field(3, ge=0, description="how many")
        seen: list[int] = Field(default_factory=list)  # noqa: RUF009  # users do it

    assert from_json(Query, '{"text": "a"}') == sent(Query, Query("a")) == Query("a", 3, [])
    assert refusal(from_json, Query, "{}") == ".text: missing"
    assert refusal(sent, Query, Query("a", -1)).startswith(".top: input should be greater than or equal to 0")
    top = signature_for(Query).describe().arguments["properties"]["value"]["properties"]["top"]
    assert top == {"type": "integer", "minimum": 0, "default": 3, "description": "how many"}


def test_dataclass_may_have_the_aliases_of_pydantic():
    query = dataclass_of(int, Field(alias="N"))
    assert from_json(query, '{"N": 1}') == query(1)
    assert signature_for(query).write_result(query(1), as_json=True) == b'{"N":1}'


NOON = "2030-01-01T12:00:00"
PLUS_ONE = datetime.timezone(datetime.timedelta(hours=1))


# A union with a Struct is a type that neither msgspec nor pydantic can check.
@pytest.mark.parametrize(
    ("kind", "note", "valid", "invalid", "said"),
    [
        (int, at.Gt(1), "2", "1", "expected `int` > 1, got 1"),
        (int, Meta(ge=1), "1", "0", "expected `int` >= 1, got 0"),
        (float, Field(lt=1), "0.5", "1", "expected `float` < 1, got 1.0"),
        (int, Meta(le=1), "1", "2", "expected `int` <= 1, got 2"),
        (int, at.MultipleOf(3), "6", "7", "expected `int` that is a multiple of 3, got 7"),
        (float, at.MultipleOf(0.25), "0.75", "0.7500001", "a multiple of 0.25"),
        (decimal.Decimal, Meta(ge=0.1), '"0.1"', '"NaN"', "expected `Decimal` >= 0.1"),
        (str, at.MinLen(2), '"ab"', '"a"', "expected `str` of length >= 2, got 'a'"),
        (list[int], at.Len(0, 1), "[1]", "[1, 2]", "expected `list` of length <= 1, got [1, 2]"),
        (dict[str, int], Meta(min_length=1), '{"a": 1}', "{}", None),
        (bytes, Meta(max_length=3), '"YWJj"', '"YWJjZA=="', "of length <= 3"),
        (np.ndarray, at.MaxLen(1), "[1]", "[1, 2]", "expected `ndarray` of length <= 1"),
        (str, Field(pattern="b$"), '"ab"', '"ba"', "expected `str` matching regex 'b$', got 'ba'"),
        (str, at.Predicate(str.islower), '"a"', '"A"', "for which islower is true"),
        (datetime.datetime, Meta(tz=True), f'"{NOON}Z"', f'"{NOON}"', "`datetime` with a time zone"),
        (datetime.datetime, at.Timezone(None), f'"{NOON}"', f'"{NOON}Z"', "`datetime` without a time zone"),
        (datetime.datetime, at.Timezone(...), f'"{NOON}Z"', f'"{NOON}"', "`datetime` with a time zone"),
        (datetime.datetime, at.Timezone(PLUS_ONE), f'"{NOON}+01:00"', f'"{NOON}Z"', "in the time zone UTC+01:00"),
        (datetime.datetime, at.Timezone(PLUS_ONE), f'"{NOON}+01:00"', f'"{NOON}"', "in the time zone UTC+01:00"),
        (datetime.datetime, at.Gt(datetime.datetime(2000, 1, 1)), f'"{NOON}"', f'"{NOON}Z"', "`datetime` > 2000"),
    ],
)
def test_constraint_has_its_exact_bound(kind, note, valid, invalid, said):
    annotation = Annotated[
        kind | (Tagged if said else msgspec.defstruct("Row", [], array_like=True)), note, at.Unit("m")
    ]
    from_json(annotation, valid)
    assert (said or "of length >= 1") in refusal(from_json, annotation, invalid)
    schema = signature_for(annotation).describe().arguments
    validator = jsonschema.Draft202012Validator(schema["properties"]["value"])
    assert validator.is_valid(msgspec.json.decode(valid))
    is_expressible = kind not in (datetime.datetime, decimal.Decimal, np.ndarray) and "islower" not in str(said)
    assert validator.is_valid(msgspec.json.decode(invalid)) != is_expressible


def test_each_member_of_a_union_has_its_own_constraint():
    outside = Annotated[int, Meta(lt=0)] | Annotated[int, Meta(gt=9)]
    for annotation, wrap in ((outside, str), (model_of(outside), '{{"n": {}}}'.format)):
        from_json(annotation, wrap(-1))
        from_json(annotation, wrap(10))
        assert "expected `int` < 0, got 5" in refusal(from_json, annotation, wrap(5))


def test_strict_type_is_not_coerced_in_messagepack_either():
    class Strict(pydantic.BaseModel, strict=True):
        counts: tuple[int, ...] = ()
        loose: int = Field(0, strict=False)
        parsed: Annotated[int, pydantic.BeforeValidator(int)] = 0

    class Parsing(pydantic.BaseModel):
        n: pydantic.StrictInt

        @pydantic.field_validator("n", mode="before")
        @classmethod
        def parse(cls, n):
            return int(n)

    assert sent(pydantic.PositiveInt, "5") == sent(Parsing, {"n": "5"}).n == 5
    assert sent(Strict, {"counts": [1], "loose": "5", "parsed": "5"}) == Strict(counts=(1,), loose=5, parsed=5)
    assert refusal(sent, pydantic.StrictInt, "5") == "expected `int`, got `str`: '5'"
    assert refusal(sent, Strict, {"counts": [True]}) == ".counts[0]: expected `int`, got `bool`: True"


def test_validator_in_a_union_runs_once():
    doubled = Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)]
    assert sent(model_of(doubled | datetime.date), {"n": 1}).n == 2


@pytest.mark.parametrize("kind", [Annotated[int, Meta(ge=1)], pydantic.PositiveInt])
@pytest.mark.parametrize("as_json", [False, True])
def test_result_that_breaks_a_constraint_fails_at_the_worker(kind, as_json):
    signature = signature_for(list[kind])
    signature.write_result([1], as_json)
    with pytest.raises(TypeError, match=r"the result of echo: \[1\]: expected `int` >"):
        signature.write_result([1, 0], as_json)


def test_float_is_a_multiple_within_rounding_as_for_pydantic():
    tenths = Annotated[float, Field(multiple_of=0.1)]
    assert signature_for(tenths).write_result(from_json(tenths, "0.3"), as_json=True) == b"0.3"


def test_pattern_that_only_pydantic_understands_is_left_to_it():
    letters = Annotated[str, Field(pattern=r"^\p{L}+$")]
    assert signature_for(letters).write_result(from_json(letters, '"ü"'), as_json=True) == '"ü"'.encode()
    assert "should match pattern" in refusal(from_json, letters, '"1"')


@pytest.mark.parametrize(
    ("annotation", "said"),
    [
        (Annotated[str, Meta(ge=1)], "the constraint ge does not apply to str"),
        (Annotated[Tagged | None, at.MinLen(1)], "the constraint min_length does not apply"),
        (Annotated[Tagged, pydantic.AfterValidator(id)], "validators need pydantic, which does not support this type"),
        (model_of("Nowhere"), "the model `Holder` uses a type that is not defined"),
        (dataclass_of("Nowhere"), "'Nowhere' is not defined"),
        (Loop, "defined as itself"),
        (attrs.make_class("Own", {"n": attrs.field(default=attrs.Factory(id, takes_self=True))}), "takes_self"),
    ],
)
def test_type_that_cannot_be_checked_is_refused(annotation, said):
    with pytest.raises(zmesh.UsageError, match=f"parameter value .*{said}"):
        signature_for(annotation)


class Partial(TypedDict, total=False):
    name: "Annotated[Required[str], 'its name']"
    size: pydantic.PositiveInt


def test_typed_dict_requires_its_keys_also_if_annotations_are_strings():
    assert from_json(Partial, '{"name": "a"}') == {"name": "a"}
    assert refusal(from_json, Partial, '{"size": 1}') == ".name: missing"


def test_alias_of_an_iterator_is_a_stream():
    def words() -> TypeAliasType("Words", Annotated[Iterator[T], "words"], type_params=(T,))[str]: ...

    info = type(signature_for(Any))(words).describe()
    assert (info.stream, info.result) == (True, {"type": "string"})


@pytest.mark.slow
def test_annotated_types_and_unions_of_classes_need_no_pydantic():
    program = """if True:
        import dataclasses, sys, typing, annotated_types, zmesh
        positive = typing.Annotated[int, annotated_types.Gt(0)]
        First, Second = (dataclasses.make_dataclass(name, [(name, positive)]) for name in "ab")
        try:
            zmesh.unpack(b'{"b": 0}', First | Second)
        except zmesh.UsageError as error:
            print(str(error).partition(": ")[2], "pydantic" in sys.modules)
    """
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert printed == "b: expected `int` > 0, got 0 False\n"


@pytest.mark.parametrize(("text", "is_multiple"), [("-6", True), ("-7", False), ("6", True), ("7", False)])
def test_decimal_of_either_sign_is_checked_for_being_a_multiple(text, is_multiple):
    annotation = Annotated[decimal.Decimal, pydantic.Field(multiple_of=3)]
    value = decimal.Decimal(text)
    if is_multiple:
        assert zmesh.unpack(zmesh.pack(value), annotation) == value
    else:
        with pytest.raises(zmesh.UsageError, match="multiple"):
            zmesh.unpack(zmesh.pack(value), annotation)
