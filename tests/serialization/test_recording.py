"""What a job records comes back exactly, and equal arguments identify the same step."""

import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import ipaddress
import pathlib
import re
import uuid
import zoneinfo
from functools import partial
from typing import Annotated, Any, NamedTuple

import attrs
import msgspec
import numpy as np
import pydantic
import pytest

import zmesh
from tests.support.typed_values import signature_for
from zmesh.functions.signatures import Signature
from zmesh.serialization.encoding import Mismatch, reader_of
from zmesh.serialization.recording.canonical import canonical

pytestmark = pytest.mark.computes


class Colour(enum.Enum):
    RED = "red"


class Span(NamedTuple):
    start: Any


@dataclasses.dataclass
class Animal:
    name: Any


@dataclasses.dataclass
class Dog(Animal):
    tricks: int = 0


class Doubling(pydantic.BaseModel, extra="allow"):
    number: Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)]
    key: pydantic.SecretStr = pydantic.SecretStr("")
    hidden: int = pydantic.Field(0, exclude=True)


class Counted(msgspec.Struct):
    count: int

    def __post_init__(self):
        self.count += 1


def recorded(annotation, value):
    reader = reader_of(annotation)
    return reader.restore(reader.record(value))


@pytest.mark.parametrize(
    "value",
    [
        *(None, 1, 2**63, 2**64, -(2**63) - 1, 1j, fractions.Fraction(1, 3), decimal.Decimal("0.10"), bytearray(b"a")),
        *(datetime.datetime(2030, 1, 2, 3), datetime.date(2030, 1, 2), datetime.time(1), datetime.timedelta(-1, 2, 3)),
        datetime.datetime.fromisoformat("1890-01-01T00:00:00+00:53:28"),
        *(uuid.UUID(int=1), pathlib.Path("a"), ipaddress.ip_address("::1"), Colour.RED, Span((1,)), range(1, 9, 2)),
        *((1, [2]), {1}, frozenset({(1,)}), {(1, 2): {"b": 1, "a": 2}}, ["tuple", 1], {"$zmesh_class": 1}),
        *(collections.OrderedDict(a=1), collections.Counter("a"), collections.deque([(1,)], 2)),
        *(collections.defaultdict(list, a=[]), np.float32(0.5), (np.eye(2),), np.datetime64(1, "ns")),
    ],
    ids=repr,
)
def test_value_without_an_annotation_is_restored_exactly(value):
    came = recorded(Any, value)
    assert (type(came), repr(came)) == (type(value), repr(value))


def test_datetime_is_restored_with_its_time_zone():
    if "Europe/Berlin" not in zoneinfo.available_timezones():
        pytest.skip("this machine has no time zone data")
    late = datetime.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
    assert repr(recorded(datetime.datetime, late)) == repr(late)


def test_instance_that_no_annotation_names_is_a_dict():
    local = enum.Enum("Local", "ONE")
    values = [Dog((1,)), Counted(0), Doubling(number=1), local.ONE, type("Safe", (str,), {})("a")]
    assert recorded(Any, values) == [{"name": (1,), "tricks": 0}, {"count": 1}, {"number": 2, "key": ""}, 1, "a"]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Animal, Dog("rex", 2)),
        (Animal, Animal((1,))),
        (Span, Span({1})),
        (str | uuid.UUID, uuid.UUID(int=1)),
        (Doubling, Doubling(number=1, key="k", hidden=3, more=(1,))),
        (list[Counted], [Counted(0)]),
    ],
)
def test_instance_is_restored_without_being_changed_again(annotation, value):
    came = recorded(annotation, value)
    assert (came, type(came)) == (value, type(value))
    assert getattr(came, "model_fields_set", None) == getattr(value, "model_fields_set", None)


@pytest.mark.parametrize(("annotation", "value"), [(Any, {"a": [1, None]}), (Dog, Dog("rex")), (set[int], {1, 2})])
def test_value_is_recorded_as_released_versions_do_if_that_is_exact(annotation, value):
    assert reader_of(annotation).record(value) == msgspec.msgpack.encode(value)


def test_annotation_converts_or_refuses_what_is_no_instance_of_it():
    assert recorded(Dog, {"name": "rex"}) == Dog("rex")
    for annotation, value in ((Dog, 1), (list[int], ["a"]), (list[pydantic.PositiveInt], [0]), (Any, [print])):
        with pytest.raises(Mismatch):
            recorded(annotation, value)


def version(flavor, **defaults):
    """The class ``Order`` with the field ``number``, and these."""
    if flavor == "model":
        fields = {name: (Any, pydantic.Field(**default)) for name, default in defaults.items()}
        return pydantic.create_model("Order", number=(Any, ...), **fields)
    if flavor == "attrs":
        fields = {
            name: attrs.field(**{key.removeprefix("default_"): each[key] for key in each})
            for name, each in defaults.items()
        }
        return attrs.make_class("Order", {"number": attrs.field(), **fields})
    field, make = {
        "dataclass": (dataclasses.field, dataclasses.make_dataclass),
        "struct": (msgspec.field, msgspec.defstruct),
    }[flavor]
    return make("Order", [("number", Any), *((name, Any, field(**default)) for name, default in defaults.items())])


FLAVORS = ["dataclass", "struct", "model", "attrs"]


@pytest.mark.parametrize("flavor", FLAVORS)
def test_recorded_instance_follows_changes_of_its_class(flavor):
    old = version(flavor, gone={"default": 1})
    new = version(flavor, added={"default": 2})
    data = reader_of(old).record(old(number=(1,)))
    assert reader_of(new).restore(data) == new(number=(1,))
    with pytest.raises(Mismatch, match=r"the class .*Order of the recorded value is not loaded"):
        reader_of(Dog).restore(data)
    required = (
        pydantic.create_model("Order", size=(int, ...)) if flavor == "model" else msgspec.defstruct("Order", ["size"])
    )
    with pytest.raises(Mismatch, match="size: missing"):
        reader_of(required).restore(data)


def test_recorded_arguments_keep_what_default_factories_have_made():
    @dataclasses.dataclass
    class Payment:
        id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
        note: str = None

    def pay(payment: Payment, client=print, count=1): ...
    def pay_more(payment: Payment, tip: int): ...
    def pay_less(): ...

    signature = Signature(pay)
    arguments = signature.read_arguments(b'{"payment": {}}')
    data = signature.record_arguments(arguments)
    assert signature.restore_arguments(data) == arguments
    assert signature_for(int).restore_arguments(b'{"value": 1}') == {"value": 1}
    with pytest.raises(zmesh.InvalidArguments, match="`tip`: missing"):
        Signature(pay_more).restore_arguments(data)
    with pytest.raises(zmesh.InvalidArguments, match="not loaded"):
        Signature(pay_less).restore_arguments(data)


@pytest.mark.parametrize("data", [b"\xd4\x03\xc1", b"\xd6\x03\x92\xa1x\x01"])
def test_damaged_record_is_refused(data):
    with pytest.raises(Mismatch, match="cannot be restored"):
        reader_of(Any).restore(data)


# -- the canonical form ------------------------------------------------------------------------------------------------


def test_canonical_form_never_changes():
    value = [1, 2**63, "a", {2, 1}, {"b": None}, Dog("x", 1), Colour.RED]
    assert canonical(value).hex() == (
        "9701c71213307838303030303030303030303030303030a161d5100102d61192a162c0"
        "c7191292a3446f67c7111192a46e616d65a17892a6747269636b7301a3726564"
    )


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"a": 1, 2: {3, "x"}}, {2: frozenset(["x", 3]), "a": 1}),
        ([1, 2], (1.0, 2)),
        (range(2), collections.deque([0, 1])),
        (Dog({"a": 1, "b": 2}), Dog({"b": 2, "a": 1}, 0.0)),
        (datetime.datetime.fromisoformat("2030-01-01T01:00+01:00"), datetime.datetime.fromisoformat("2030-01-01T00Z")),
    ],
)
def test_equal_values_have_one_canonical_form(one, other):
    assert canonical(one) == canonical(other)


def test_different_values_have_different_canonical_forms():
    values = [1, True, 1.5, "1", b"1", [1], {1}, {1: 1}, [[1, 1]], [], {}, set(), 2**70, 2**70 + 1, {"name": 1}]
    values += [Animal(1), Dog(1), Dog(1, 1), Dog(1, False), np.ones(1), np.ones((1, 1))]
    values += [Doubling(number=1, **more) for more in ({}, {"key": "a"}, {"key": "b"}, {"hidden": 1}, {"more": 1})]
    assert len(set(map(canonical, values))) == len(values)


@pytest.mark.parametrize("flavor", FLAVORS)
def test_new_field_with_a_constant_default_keeps_the_canonical_form(flavor):
    before = canonical(version(flavor)(number=1))
    options = version(flavor, size={"default": 1})
    constant = dataclasses.make_dataclass("Options", [("size", int, 1)])
    for default in ({"default": None}, *({"default_factory": each} for each in (list, lambda: ["new"], constant))):
        cls = version(flavor, added=default)
        assert canonical(cls(number=1)) == before != canonical(cls(number=1, added=5))
    stamped = dataclasses.make_dataclass(
        "Stamp", [("day", Any, dataclasses.field(default_factory=datetime.date.today))]
    )
    for factory in (datetime.date.today, lambda: options.__name__, stamped, decimal.Decimal):
        assert canonical(version(flavor, added={"default_factory": factory})(number=1)) != before


def test_named_tuple_follows_a_new_field_with_a_default(monkeypatch):
    before = canonical(Span(1))
    data = reader_of(Any).record(Span(1))
    longer = collections.namedtuple("Span", "start stop", defaults=[0])  # noqa: PYI024  # it replaces the class
    monkeypatch.setitem(globals(), "Span", longer)
    assert canonical(longer(1)) == before != canonical(longer(1, 2))
    assert reader_of(Any).restore(data) == longer(1, 0)
    monkeypatch.setitem(globals(), "Span", collections.namedtuple("Span", "start stop"))  # noqa: PYI024  # likewise
    with pytest.raises(Mismatch, match="stop"):
        reader_of(Any).restore(data)


def test_time_zones_functions_and_classes_are_identified_by_their_names():
    def values():
        zones = [datetime.UTC, datetime.timezone(datetime.timedelta(hours=1))]
        zones += map(zoneinfo.ZoneInfo.no_cache, sorted(zoneinfo.available_timezones())[:2])
        code = [print, len, recorded, Dog, Animal, Colour, list[int], list[str], partial(max, 1), partial(max, 2)]
        texts = [re.compile("a"), re.compile("a", re.IGNORECASE), 1j, fractions.Fraction(1, 3), pathlib.Path("b")]
        return [*zones, *code, *texts, ipaddress.ip_address("::1"), Counted(0).__post_init__, "builtins.print"]

    forms = list(map(canonical, values()))
    assert (forms, len(set(forms))) == (list(map(canonical, values())), len(forms))


def test_value_without_a_canonical_form_is_refused():
    circle = []
    circle.append(circle)
    for value, said in ((circle, "contains itself"), ([object()], "cannot be serialized"), (lambda: 1, "a lambda")):
        with pytest.raises(Mismatch, match=said):
            canonical(value)


def test_of_subclasses_with_one_name_that_of_the_recorded_module_is_restored():
    base = dataclasses.make_dataclass("Payment", [("cents", int)])
    for cls in [type("Refund", (base,), {"__module__": module}) for module in ("bank", "shop", "tax")]:
        assert type(recorded(base, cls(5))) is cls
