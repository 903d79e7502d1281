"""One instance with its class name takes a fast path, which has the payloads and the results of the general one."""

import dataclasses
import datetime
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

import zmesh
from tests.support.calls import counting_calls
from zmesh.serialization import sending, wire
from zmesh.serialization.encoding import reader_of

pytestmark = pytest.mark.computes


@dataclasses.dataclass
class Unlatched:
    gate: str
    at: float


@dataclasses.dataclass
class Latched:
    gate: str
    at: float


@dataclasses.dataclass
class Note:
    source: str


@dataclasses.dataclass
class Stamped(Note):
    since: datetime.datetime


@dataclasses.dataclass
class Reply(Note):
    to: Note | None


@dataclasses.dataclass
class Wrapped(Note):
    inner: Any


class Job(msgspec.Struct, tag=True, rename="camel"):
    job_name: str = "any"


class Print(Job):
    page_count: int = 1


class Scan(Job, omit_defaults=True):
    job_name: str = "scan"


@attrs.define
class Tool:
    name: str


@attrs.define
class Drill(Tool):
    _secret: int


class Model(pydantic.BaseModel):
    name: str


class Priced(Model):
    price: float = pydantic.Field(alias="cost")


def wide(size):
    cls = dataclasses.make_dataclass(f"Wide{size}", [(f"f{n}", int) for n in range(size - 1)], bases=(Note,))
    return cls("shop", *range(size - 1))


SINCE = datetime.datetime.fromisoformat("2030-01-01T00:30+01:00")
SIMPLE = [
    (Unlatched("hall", 1.5), Unlatched),
    (Latched("hall", 1.5), Unlatched | Latched | None),
    (Wrapped("shop", {"a": [1]}), Note),
    (Reply("shop", None), Note | None),
    (Print("letter", 3), Job),
    (Priced(name="tea", cost=2.5), Model),
    *((wide(size), Note) for size in (14, 15, 16, 17)),
]
INTRICATE = [
    (Stamped("shop", SINCE), Note),
    (Scan(), Job),
    (Drill("drill", 7), Tool),
    (Reply("a", Reply("b", Stamped("c", SINCE))), Note),
    (Wrapped("shop", zmesh.pack(Wrapped("inner", 1))), Note),
    (Wrapped(wire.CLASS_KEY, 1), Note),
    (wide(300), Note),
]


@pytest.mark.parametrize(("value", "kind"), SIMPLE + INTRICATE)
def test_payloads_and_results_are_those_of_the_general_path(value, kind):
    untyped = zmesh.pack(value)
    typed = zmesh.pack(value, kind)
    assert untyped == wire.write(sending.with_likely_names(value))
    assert typed == wire.write(sending.with_class_names(reader_of(kind).type, value))
    for payload in (untyped, typed) * 2:
        assert repr(zmesh.unpack(payload, kind)) == repr(value)


@pytest.mark.parametrize(("value", "kind"), SIMPLE)
def test_a_named_instance_is_neither_taken_apart_nor_built_in_python(value, kind):
    zmesh.unpack(zmesh.pack(value), kind)
    with counting_calls() as calls:
        zmesh.unpack(zmesh.pack(value), kind)
    assert calls["as_data"] == calls["Loader.load_whole"] == 0


def test_a_class_with_a_twin_or_a_base_costs_few_more_calls_than_any_other():
    def calls_for(value, kind, packed_as=Any):
        zmesh.unpack(zmesh.pack(value, packed_as), kind)
        with counting_calls() as calls:
            zmesh.unpack(zmesh.pack(value, packed_as), kind)
        return calls.total()

    ordinary = calls_for(Tool("saw"), Tool)
    assert calls_for(Unlatched("hall", 1.5), Unlatched) <= ordinary + 16
    assert calls_for(Print("letter", 3), Job, packed_as=Job) <= ordinary + 26


def test_names_at_the_end_that_belong_to_a_field_select_only_its_class():
    fields = msgspec.msgpack.decode(zmesh.pack(Wrapped("b", 1)))
    payload = msgspec.msgpack.encode({"source": "a", "inner": 2, "to": fields})
    assert zmesh.unpack(payload, Note) == Note("a")
    assert zmesh.unpack(payload, Reply) == Reply("a", Wrapped("b", 1))


def test_a_subclass_that_is_defined_later_or_again_is_built_from_then_on():
    @dataclasses.dataclass
    class Base:
        name: str

    def define():
        return dataclasses.make_dataclass("Late", [("size", int)], bases=(Base,), module="late")

    names = ["Late", "late:Late", f"{__name__}:{Base.__qualname__}"]
    payload = msgspec.msgpack.encode({"name": "a", "size": 1, wire.CLASS_KEY: names})
    assert zmesh.unpack(payload, Base) == Base("a")
    first = define()
    assert type(zmesh.unpack(payload, Base)) is first
    second = define()
    assert type(zmesh.unpack(payload, Base)) is second


def test_data_that_its_subclass_refuses_arrives_as_the_declared_class(caplog):
    assert type(zmesh.unpack(zmesh.pack(Stamped("shop", SINCE)), Note)) is Stamped
    assert zmesh.unpack(zmesh.pack(Stamped("shop", 5)), Note) == Note("shop")
    assert "without its fields 'since'" in caplog.text
