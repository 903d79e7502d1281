"""An instance arrives with its class, or is refused."""

import dataclasses
import datetime
import decimal
import enum
import pathlib
import uuid
from collections.abc import Sequence
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import attrs
import msgpack
import msgspec
import numpy as np
import pydantic
import pytest
from typing_extensions import TypeAliasType, TypedDict

import zmesh
from tests.gateway.support.simulated import at_desk
from tests.support.typed_values import exactly, from_json, refusal, sent, signature_for

pytestmark = pytest.mark.computes

T = TypeVar("T")


class Credit(pydantic.BaseModel):
    cents: int


class Debit(pydantic.BaseModel):
    cents: int


class Ledger(pydantic.BaseModel):
    entries: list[Credit | Debit]
    by_day: dict[int, Credit | Debit] = {}
    last: tuple[int, Credit | Debit] | None = None


class Entries(pydantic.RootModel[list[Credit | Debit]]):
    pass


class Strict(pydantic.BaseModel, extra="forbid"):
    cents: int


class Open(pydantic.BaseModel, extra="allow"):
    cents: int


@dataclasses.dataclass
class Animal:
    name: str


@dataclasses.dataclass
class Dog(Animal):
    tricks: int = 0


class Holder(msgspec.Struct, tag=True, rename="upper"):
    entry: Credit | Debit


class Row(msgspec.Struct, tag=7, array_like=True):
    entry: Credit | Debit
    note: str = ""


class Cents(TypedDict):
    cents: int


class Pair(NamedTuple):
    left: int
    right: Credit | Debit | None = None


class Page(pydantic.BaseModel, Generic[T]):
    item: T


@dataclasses.dataclass
class Box(Generic[T]):
    item: T


@dataclasses.dataclass
class Crate(Box[list[T]]):
    spare: T


@attrs.define
class Wallet:
    entry: Credit | Debit
    coins: list[int] = attrs.field(factory=list, validator=attrs.validators.max_len(1))


class Colour(enum.StrEnum):
    RED = "red"


class Shade(enum.Enum):
    DARK = 1


class Amount(pydantic.BaseModel):
    value: float | decimal.Decimal | bytes | None


DEBIT = Debit(cents=5)
CREDIT = Credit(cents=5)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Credit | Debit, DEBIT),
        (Credit | Debit | None, CREDIT),
        (Ledger, Ledger(entries=[DEBIT, CREDIT], by_day={1: DEBIT}, last=(1, DEBIT))),
        (Entries, Entries([DEBIT])),
        (Credit | Strict, Strict(cents=5)),
        (Strict | Credit, Strict(cents=5)),
        (Credit | Open, Open(cents=5, note="x")),
        (Animal | Dog, Dog("rex")),
        (Dog | Animal, Animal("rex")),
        (Holder, Holder(DEBIT)),
        (Holder | Row, Row(DEBIT)),
        (Pair, Pair(1, DEBIT)),
        (Wallet, Wallet(DEBIT)),
        (dict[str, int] | Credit, CREDIT),
        (Credit | dict[str, int], {"cents": 5}),
        (Credit | Cents, {"cents": 5}),
        (Cents | Credit, CREDIT),
        (Page[Credit | Debit], Page[Credit | Debit](item=DEBIT)),
        (Crate[Credit | Debit], Crate([DEBIT], DEBIT)),
        (TypeAliasType("Entry", Credit | Debit) | int, DEBIT),
        (Box[TypeVar("Entry", Credit, Debit)], Box(DEBIT)),
        (uuid.UUID | str, str(uuid.UUID(int=1))),
        (pathlib.Path | uuid.UUID, uuid.UUID(int=1)),
        (str | datetime.datetime, datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)),
        (datetime.date | datetime.datetime, datetime.datetime(2030, 1, 1)),
        (tuple[int, ...] | list[int], [1]),
        (list[str] | list[int], [1]),
        (float | int | uuid.UUID | str, 1),
        (list[Literal[Shade.DARK, "light"]], [Shade.DARK, "light"]),
        (Amount, Amount(value=decimal.Decimal("1.5"))),
        (str | pathlib.Path, pathlib.Path("a")),
        (dict[str, str | uuid.UUID], {"a": uuid.UUID(int=1)}),
        (Colour | str, Colour.RED),
        (list[int] | set[int], {1}),
        (list[str] | list[Colour], [Colour.RED]),
        (dict[str, int] | dict[Colour, int], {Colour.RED: 1}),
        (set[str] | set[pathlib.Path], {pathlib.Path("a")}),
        (source := pydantic.create_model("Source", path=(str | pathlib.Path, ...)), source(path=pathlib.Path("a"))),
    ],
)
def test_value_keeps_its_class(annotation, value):
    came = sent(annotation, value)
    assert (came, repr(came)) == (value, repr(value))
    signature = signature_for(annotation)
    assert signature.read_result(signature.write_result(value, as_json=False)) == value


def test_member_that_not_even_its_full_name_identifies_is_refused():
    other = pydantic.create_model("Credit", cents=(int, ...), __module__=__name__)
    assert "would arrive as a" in refusal(sent, Credit | other, other(cents=1))
    assert "a key would arrive as another class" in refusal(sent, dict[str | uuid.UUID, int], {uuid.UUID(int=1): 1})


def test_reader_without_the_union_gets_the_value_without_its_tag():
    payload = signature_for(str | pathlib.Path).write_result(pathlib.Path("a"), as_json=False)
    assert msgpack.unpackb(payload) == {"$zmesh_class": "Path", "$zmesh_value": "a"}
    assert zmesh.unpack(payload) == "a"
    assert zmesh.unpack(payload, pathlib.Path) == pathlib.Path("a")
    assert zmesh.unpack(payload, str | int) == "a"


def test_annotation_converts_what_is_no_instance_of_it():
    assert sent(Animal, {"name": "rex"}) == Animal("rex")
    assert sent(Credit, DEBIT) == CREDIT  # as from a stub with its own classes
    assert sent(Sequence[int], (1,)) == [1]
    assert sent(Page, Page[int](item=1)) == Page(item=1)
    assert sent(Any, Dog("rex")) == {"name": "rex", "tricks": 0}


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Cow(pydantic.BaseModel):
    kind: Literal["cow"] = "cow"


@pytest.mark.parametrize(
    ("annotation", "value", "names"),
    [
        (Credit | Debit, DEBIT, ["Debit", f"{__name__}:Debit"]),
        (Animal | Dog, Animal("rex"), ["Animal", f"{__name__}:Animal"]),
        (Animal, Dog("rex"), ["Animal", f"{__name__}:Dog", f"{__name__}:Animal", ".tricks"]),
        (Credit, CREDIT, None),
        (Credit | None, CREDIT, None),
        (Credit | Animal, CREDIT, None),
        (Credit | np.ndarray, CREDIT, None),
        (Cat | Cow, Cow(), None),
        (Annotated[Cat | Cow, pydantic.Field(discriminator="kind")], Cow(), None),
        (Strict | Open, Strict(cents=1), None),  # another reader would refuse the name
        (Open | Cat | Strict, Open(cents=1), None),  # and here it would keep it
    ],
)
def test_class_is_named_only_where_another_would_fit(annotation, value, names):
    payload = signature_for(annotation).pack_arguments((), {"value": value})
    assert msgpack.unpackb(payload)["value"].get("$zmesh_class") == names


def test_json_may_name_a_class_and_otherwise_gets_the_first_that_uses_most_keys():
    assert from_json(Credit | Debit, '{"cents": 5}') == CREDIT
    assert from_json(Credit | Debit, '{"cents": 5, "$zmesh_class": "Debit"}') == DEBIT
    assert from_json(Ledger, '{"entries": [{"cents": 5, "$zmesh_class": "Debit"}]}').entries == [DEBIT]
    assert from_json(Animal | Dog, '{"name": "rex", "tricks": 1}') == Dog("rex", 1)
    assert from_json(Credit | dict[str, int], '{"cents": 5}') == CREDIT
    assert from_json(int | bytes | None, '"YQ=="') == b"a"
    assert exactly(from_json(int | Credit | Debit, "5.0")) == exactly(5)


@pytest.mark.parametrize(
    ("annotation", "text", "said"),
    [
        (Credit | Debit, '{"$zmesh_class": "Debt"}', ".$zmesh_class: expected one of 'Credit', 'Debit', got 'Debt'"),
        (Ledger, '{"entries": [{"cents": 1, "$zmesh_class": "X"}]}', ".entries[0].$zmesh_class: expected one of"),
        (Cat | Cow, '{"kind": "hen"}', ".kind: expected one of 'cat', 'cow', got 'hen'"),
        (Holder | msgspec.defstruct("Other", [], tag=True), "{}", ".type: missing"),
        (Holder, '{"type": "Other"}', ".type: expected 'Holder', got 'Other'"),
        (Animal | Dog, '{"name": 1}', ".name: expected `str`, got `int`: 1"),
        (Animal | datetime.date | float | None, "[]", "expected `object | date | float | null`, got `array`: []"),
        (Row, '[8, {"cents": 1}]', "[0]: expected 7, got 8"),
        (Row, "[7]", "expected `array` of length >= 2, got [7]"),
        (Row, '[7, {"cents": 1}, 2, 3]', "[2]: expected `str`, got `int`: 2"),
        (Pair, "[1, null, 2]", "expected `array` of length 1 to 2, got [1, None, 2]"),
        (Pair, "null", "expected `array`, got `null`"),
        (tuple[int, Pair], "[1]", "expected `array` of length 2, got [1]"),
        (Wallet, '{"entry": {"cents": 1}, "coins": [1, 2]}', "length of 'coins' must be <= 1"),
        (Wallet, "[]", "expected `object`, got `array`: []"),
        (dict[int, Pair], '{"x": [1]}', "invalid key: expected `int`, got `str`: 'x'"),
        (dict[int, Pair], '{"1": [1], "1.0": [2]}', "invalid key: '1.0' means the same as another key"),
        (dict[int, Pair], '{"1.5": [1]}', "invalid key: expected `int`, got `float`: 1.5"),
        (Literal[Shade.DARK], "true", "expected one of 1 (DARK), got True"),
        (set[Any], "[{}]", "unhashable"),
    ],
)
def test_json_that_fits_no_class_is_refused_with_its_path(annotation, text, said):
    assert said in refusal(from_json, annotation, text)


class Crossed(pydantic.BaseModel):
    start: int = pydantic.Field(alias="end")
    end: int = pydantic.Field(0, alias="stop")
    depth: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices(pydantic.AliasPath("sizes", 1), "deep"))


class Spelled(pydantic.BaseModel):
    count: int = pydantic.Field(validation_alias="in", serialization_alias="out")


def test_fields_keep_their_values_whatever_their_aliases():
    crossed = Crossed(end=1, stop=2, deep=3)
    assert sent(Page[Crossed], Page[Crossed](item=crossed)).item == crossed
    assert sent(Crossed, {"end": 1}) == from_json(Crossed, '{"end": 1}') == Crossed(end=1)
    assert sent(Spelled, Spelled(**{"in": 1})).count == sent(Spelled, {"in": 1}).count == 1


def test_field_that_a_model_excludes_or_serializes_stays_so_beside_a_named_class():
    class Report(pydantic.BaseModel):
        shown: Credit | Debit
        hidden: Credit | Debit = pydantic.Field(exclude=True)
        short: Credit | Debit
        brief: Annotated[Credit | Debit, pydantic.PlainSerializer(lambda entry: entry.cents)]

        @pydantic.field_serializer("short")
        def as_number(self, entry):
            return entry.cents

    report = Report(shown=DEBIT, hidden=DEBIT, short=DEBIT, brief=DEBIT)
    payload = signature_for(Report).write_result(report, as_json=False)
    assert zmesh.unpack(payload) == {"shown": {"cents": 5}, "short": 5, "brief": 5}


@at_desk
async def test_call_by_name_and_answer_keep_the_class(desk):
    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context, first: list[Credit | Debit], other: Any) -> str:
        answers = [await context.input("Which?", Credit | Debit), await context.input("And?", Strict)]
        return repr([*first, other, *answers])

    await desk.network.serve(ask)
    job = await desk.network.remote("ask").spawn(first=(DEBIT,), other={"a": Holder(DEBIT), "b": Entries([])})
    for question, answer in (("Which?", DEBIT), ("And?", Strict(cents=1))):
        async for status in job.watch():
            if status.question == question:
                break
        await job.answer(answer)
    other = {"a": {"type": "Holder", "ENTRY": {"cents": 5}}, "b": []}
    assert await job.result() == repr([DEBIT, other, DEBIT, Strict(cents=1)])


def test_class_is_kept_below_a_union_that_names_none():
    first = pydantic.create_model("First", entry=(Credit | Debit, ...), size=(int, ...))
    second = pydantic.create_model("Second", entry=(Credit | Debit, ...), name=(str, ...))
    holder = pydantic.create_model("Holder", item=(first | second, ...))
    value = holder(item=second(entry=DEBIT, name="a"))
    assert sent(holder, value) == value


def test_at_most_32_classes_are_named():
    cls = Animal
    for number in range(40):
        cls = type(f"Breed{number}", (cls,), {})
    payload = signature_for(Animal).write_result(cls("rex"), as_json=False)
    assert len(msgpack.unpackb(payload)["$zmesh_class"][1:]) == 32


@dataclasses.dataclass
class Boxed(Generic[T]):
    item: T


@dataclasses.dataclass
class Reboxed(Boxed[int], Generic[T]):
    item: T


def test_type_variable_of_a_field_is_that_of_the_last_class_that_declares_it():
    assert zmesh.unpack(zmesh.pack(Reboxed("a")), Reboxed[str]) == Reboxed("a")
    with pytest.raises(zmesh.UsageError, match="expected"):
        zmesh.unpack(zmesh.pack({"item": 1}), Reboxed[str])


class FirstOfTwo(TypedDict, Generic[T]):
    first: T


class MixedPair(FirstOfTwo[int], Generic[T]):
    second: T


def test_typed_dict_and_its_base_have_their_own_type_variables():
    value = {"first": 1, "second": "b"}
    assert zmesh.unpack(zmesh.pack(value), MixedPair[str]) == value
    with pytest.raises(zmesh.UsageError, match="first: expected `int`"):
        zmesh.unpack(zmesh.pack(value | {"first": "a"}), MixedPair[str])


@pytest.mark.parametrize("annotation", [Credit, Credit | None, Credit | int])
def test_the_only_class_of_a_union_may_have_been_renamed(annotation):
    assert zmesh.unpack(zmesh.pack({"$zmesh_class": "Deposit", "cents": 5}), annotation) == Credit(cents=5)


def test_a_constant_may_be_omitted_if_it_has_a_default_or_the_class_has_none():
    class Refund(pydantic.BaseModel):
        kind: Literal["refund"] = "refund"

    class Fee(pydantic.BaseModel):
        kind: Literal["fee"] = "fee"

    assert zmesh.unpack(zmesh.pack({}), Refund | Fee) == Refund()
    assert zmesh.unpack(zmesh.pack({"kind": "tip", "cents": 5}), Refund | Fee | Credit) == Credit(cents=5)
