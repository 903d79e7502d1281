"""An instance keeps its class if the receiver has loaded it, on every path. JSON has only the declared fields."""

import collections
import dataclasses
import datetime
import enum
import json
import pathlib
import sys
import threading
from collections.abc import AsyncIterator
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import attrs
import msgpack
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import zmesh
from tests.gateway.support.simulated import at_desk
from tests.support.typed_values import from_json, refusal, sent, signature_for
from zmesh.node.state_codec import TypedCodec
from zmesh.patterns import Json
from zmesh.patterns.machine.codec import codec_of
from zmesh.serialization.encoding import as_json, reader_of

pytestmark = pytest.mark.computes

T = TypeVar("T")
SINCE = datetime.datetime.fromisoformat("2030-01-01T00:30+01:00")


@dataclasses.dataclass(frozen=True)
class Secret:
    digest: str
    since: datetime.datetime


@dataclasses.dataclass(slots=True, frozen=True)
class User:
    login: str


@dataclasses.dataclass(slots=True, frozen=True)
class StoredUser(User):
    secret: Secret


class Model(pydantic.BaseModel):
    login: str


class StoredModel(Model):
    secret: Secret


class Struct(msgspec.Struct, tag=True):
    login: str


class StoredStruct(Struct):
    secret: Secret


@attrs.define
class Attrs:
    login: str


@attrs.define
class StoredAttrs(Attrs):
    secret: Secret


@pydantic.dataclasses.dataclass
class Checked:
    login: str


@pydantic.dataclasses.dataclass
class StoredChecked(Checked):
    secret: Secret


class Team(pydantic.BaseModel):
    lead: Model
    others: list[User | Model | None] = []


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


@dataclasses.dataclass
class Crate(Box[list[T]]):
    spare: T


class Page(pydantic.BaseModel, Generic[T]):
    content: T


class LastPage(Page[T], Generic[T]):
    secret: Secret


class Row(NamedTuple):
    user: User


class Said(TypedDict):
    type: Literal["said"]
    user: User


class Called(TypedDict):
    type: Literal["called"]


@dataclasses.dataclass
class Proposal:
    wording: str


@dataclasses.dataclass
class Objection:
    wording: str


@dataclasses.dataclass
class Veto(Objection):
    secret: Secret


class Short(pydantic.BaseModel):
    headline: str


class Long(pydantic.BaseModel):
    headline: str
    body: str = ""


SECRET = Secret("hash", SINCE)
ADA = StoredUser("ada", SECRET)
BOB = StoredModel(login="bob", secret=SECRET)
STORED = [
    cls(login="ada", secret=SECRET) for cls in (StoredUser, StoredModel, StoredStruct, StoredAttrs, StoredChecked)
]
CASES = [
    *((type(each).__base__, each) for each in STORED),
    (dict[str, list[User | None]], {"a": [None, User("eve"), ADA]}),
    (tuple[int, frozenset[User]], (1, frozenset([ADA]))),
    (Team, Team(lead=BOB, others=[ADA, BOB, None])),
    (Annotated[list[User], pydantic.Field(min_length=1)], [ADA]),
    (Box[Model], Box(BOB)),
    (Box[list[datetime.date]], Crate([SINCE.date()], SINCE.date())),
    (Page[datetime.date], LastPage[datetime.date](content=SINCE.date(), secret=SECRET)),
    (Page[int] | dict[str, Any], LastPage[int](content=1, secret=SECRET)),
    (Row, Row(ADA)),
    (list[Called | Said], [{"type": "said", "user": ADA, "secret": "hash"}]),
    (list[Proposal | Objection], [Objection("no"), Proposal("yes"), Veto("never", SECRET)]),
    (Long | Short, Short(headline="a")),
    (Page[Long | Short], Page[Long | Short](content=Short(headline="a"))),
]


def ends_of(path, kind):
    """How a value of a type is written and read on a path."""
    signature = signature_for(kind)
    codec = codec_of(kind, 1 << 20)
    return {
        "argument": (
            lambda value: signature.pack_arguments((), {"value": value}),
            lambda data: signature.read_arguments(data)["value"],
        ),
        "result": (lambda value: signature.write_result(value, as_json=False), signature.read_result),
        "step": (reader_of(kind).record, reader_of(kind).restore),
        "pack": (zmesh.pack, lambda data: zmesh.unpack(data, kind)),
        "typed pack": (lambda value: zmesh.pack(value, kind), lambda data: zmesh.unpack(data, kind)),
        "pattern": (codec.encode_frame, codec.decode_frame),
    }[path]


on_every_path = pytest.mark.parametrize("path", ["argument", "result", "step", "pack", "typed pack", "pattern"])


def json_of(kind, value):
    return json.loads(signature_for(kind).write_result(value, as_json=True))


def named(*names, **fields):
    return msgpack.packb({"$zmesh_class": names, **fields})


@on_every_path
def test_instance_keeps_its_loaded_class(path, warned):
    for kind, value in CASES:
        write, read = ends_of(path, kind)
        came = read(write(value))
        assert came == value
        assert repr(came).replace("TzInfo(3600)", repr(SINCE.tzinfo)) == repr(value)
    assert warned() is None


@on_every_path
@pytest.mark.parametrize("value", STORED, ids=lambda each: type(each).__name__)
def test_class_that_is_not_loaded_arrives_as_declared_with_one_warning(path, value, warned):
    base = type(value).__base__
    write, read = ends_of(path, list[base])
    data = write([value, value]).replace(b"Stored", b"Absent")
    assert read(data) == read(data) == [base(login="ada")] * 2
    assert f"Absent{base.__name__}' arrives as `{base.__name__}`, without its fields 'secret': this process" in warned()


@on_every_path
def test_nearest_loaded_base_is_used(path, warned):
    admin = dataclasses.make_dataclass("Admin", [("level", int)], bases=(StoredUser,), frozen=True)
    write, read = ends_of(path, User)
    assert read(write(admin("ada", SECRET, 3)).replace(b"Admin", b"Other")) == ADA
    assert "as `StoredUser`, without its fields 'level'" in warned()


@pytest.mark.parametrize(("kind", "value"), CASES)
def test_json_has_no_field_of_a_subclass(kind, value):
    assert "hash" not in str(json_of(kind, value))
    assert b"hash" not in codec_of(Json(kind), 1 << 20).encode_frame(value)
    assert "hash" not in str(signature_for(kind, default=value).describe())


@pytest.mark.parametrize("kind", [User, Model, Attrs | None, TypedDict("Login", {"login": str})])
@pytest.mark.parametrize("value", [ADA, BOB, {"login": "ada", "secret": "hash"}])
def test_json_of_a_converted_value_has_only_declared_fields(kind, value):
    assert [list(each) for each in json_of(list[kind], (value,))] == [["login"]]
    assert [list(each) for each in json_of(tuple[kind], [value])] == [["login"]]
    assert json_of(kind, {"error": "gone"}) == {"error": "gone"}


@pytest.mark.parametrize("declared_only", [False, True], ids=["JSON", "gateway"])
@pytest.mark.parametrize("kind", [User, Model, TypedDict("Login", {"login": str})])
@pytest.mark.parametrize("value", [ADA, BOB, {"login": "ada", "secret": "hash"}])
def test_one_warning_names_the_fields_and_keys_that_are_not_declared(kind, value, declared_only, warned):
    signature = signature_for(list[kind], default=[value])
    signature.describe()
    signature.write_result(({"login": "ada"},), not declared_only, declared_only=declared_only)
    assert warned() is None
    for _ in range(2):
        signature.write_result([value, value], not declared_only, declared_only=declared_only)
    assert f"arrives as `{kind.__name__}`, without its fields 'secret': JSON" in warned()


def test_warning_names_the_keys_of_all_rows(warned):
    json_of(list[TypedDict("Login", {"login": str})], [{"login": "a", "age": 1}, {"login": "b", "town": "c"}])
    assert "an instance of 'dict' arrives as `Login`, without its fields 'age', 'town'" in warned()


def test_json_of_an_array_like_subclass_warns_of_its_dropped_fields(warned):
    flat = msgspec.defstruct("Flat", ["x"], array_like=True)
    assert json_of(flat, msgspec.defstruct("Deep", ["z"], bases=(flat,))(1, 2)) == [1]
    assert "without its fields 'z'" in warned()


def test_shared_state_keeps_undeclared_keys_without_a_warning(warned):
    codec = TypedCodec("key", TypedDict("Login", {"login": str}))
    assert codec.from_bytes(codec.to_bytes({"login": "ada", "age": 1})) == {"login": "ada", "age": 1}
    assert warned() is None


def test_json_respects_what_a_subclass_hides_and_what_an_open_model_allows():
    class Card(pydantic.BaseModel, extra="allow"):
        number: str = pydantic.Field(serialization_alias="no")
        pin: str

    class Masked(Card):
        pin: str = pydantic.Field(exclude=True)
        secret: str = "hash"

        @pydantic.field_serializer("number")
        def last_digit(self, number):
            return number[-1]

    assert json_of(Card, Masked(number="123", pin="1", note="a")) == {"no": "3", "note": "a"}
    assert json_of(pydantic.BaseModel, Model(login="a")) == {"login": "a"}


def test_dict_belongs_to_the_member_that_uses_most_of_its_keys():
    kind = TypedDict("Options", {"fast": bool}, total=False) | TypedDict("Price", {"euros": float}) | User
    assert json_of(kind, {"euros": 1, "secret": "hash"}) == {"euros": 1}
    assert json_of(kind, {"login": "a", "secret": "hash"}) == {"login": "a"}
    assert repr(sent(list[kind], [{"euros": 1}, {"login": "a"}])) == repr([{"euros": 1.0}, User("a")])


def test_conversion_of_a_packed_value_to_json_warns_of_a_dropped_key(warned):
    as_json(zmesh.pack({"login": "ada", "age": 1}, TypedDict("Login", {"login": str})), is_json=False)
    assert "without its field 'age'" in warned()


def test_stored_value_becomes_json_without_undeclared_fields():
    payload = zmesh.pack({"type": "said", "user": ADA, "secret": "hash"}, Said)
    assert json.loads(as_json(payload, is_json=False)) == {"type": "said", "user": {"login": "ada"}}
    assert zmesh.unpack(payload)["secret"] == zmesh.unpack(payload, Said)["secret"] == "hash"
    assert sent(Called, {"type": "called", "more": 1}) == {"type": "called", "more": 1}


@pytest.mark.parametrize("name", ["this:Zen", f"{__name__}:Attrs", "elsewhere:StoredUser", "", ":", 5, None, ["a"]])
def test_name_imports_nothing_and_selects_only_a_subclass(name):
    secret = {"digest": "", "since": SINCE.isoformat()}
    assert zmesh.unpack(named(name, f"{__name__}:User", login="a", secret=secret), User) == User("a")
    assert "this" not in sys.modules


@pytest.mark.parametrize(
    "names",
    [
        ["StoredUser", "User"],  # as a stored value may have them
        ["User", "__main__:StoredUser", f"{__name__}:User"],
        ["User", "stubs:StoredUser", "stubs:User"],
        ["User", "stubs:Absent", "stubs:StoredUser", "stubs:User"],
    ],
)
def test_class_of_a_script_or_a_stub_is_found_but_not_from_json(names):
    fields = {"login": "ada", "secret": {"digest": "hash", "since": SINCE.isoformat()}}
    assert zmesh.unpack(named(*names, **fields), User) == ADA
    assert from_json(User, json.dumps({"$zmesh_class": names, **fields})) == User("ada")


def test_subclass_that_does_not_fit_arrives_as_declared(warned):
    names = [f"{__name__}:StoredModel", f"{__name__}:Model"]
    with pytest.raises(zmesh.UsageError, match="login"):
        zmesh.unpack(named(*names, login=1), Model)
    assert zmesh.unpack(named(*names, login="a", secret="hash"), Model) == Model(login="a")
    assert "its field 'secret' is missing or invalid" in warned()
    assert "hash" not in warned()


def test_wrong_value_beside_a_subclass_is_refused_with_its_path():
    assert refusal(sent, list[User], [ADA, 5]) == "[1]: expected `object`, got `int`: 5"


def test_pack_finds_a_twin_among_plain_values():
    payload = zmesh.pack([None, True, 1, 1.5, "a", b"a", [], (), {}, Objection("no")])
    assert msgpack.unpackb(payload)[-1]["$zmesh_class"] == ["Objection", f"{__name__}:Objection"]


def test_abstract_class_needs_its_subclass():
    assert sent(pydantic.BaseModel, BOB) == BOB
    with pytest.raises(zmesh.UsageError, match="cannot arrive as the abstract class `BaseModel`"):
        zmesh.unpack(named("app:Absent"), pydantic.BaseModel)


@on_every_path
def test_field_of_a_subclass_that_cannot_be_serialized_is_dropped(path, warned, caplog):
    class Connected(Model):
        lock: Any

    write, read = ends_of(path, Team)
    assert read(write(Team(lead=Connected(login="a", lock=threading.Lock())))) == Team(lead=Model(login="a"))
    assert "cannot be serialized" in caplog.text


def test_class_is_kept_within_a_converted_value():
    assert sent(list[User], (ADA,)) == [ADA]
    assert sent(Box[User] | None, {"content": ADA}) == Box(ADA)
    write, read = ends_of("step", tuple[float, User])
    assert read(write((1, ADA))) == (1.0, ADA)


def test_subclass_that_is_an_array_arrives_as_declared(warned):
    class Point(msgspec.Struct, array_like=True, tag="p"):
        x: int

    class Point2(Point):
        y: int

    assert zmesh.unpack(zmesh.pack(Point2(1, 2), Point)) == ["p", 1]
    assert "without its fields 'y': it is not encoded as a map" in warned()
    assert json_of(Point, Point2(1, 2)) == ["p", 1]


Tone = enum.StrEnum("Tone", "low")


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Row, type("Wide", (Row,), {})(ADA), Row(ADA)),
        (list[int] | set[int], type("Bag", (set,), {})([1]), {1}),
        (list[int] | list[str], [Tone.low], ["low"]),
        (dict[str | Tone, int], {Tone.low: 1}, {"low": 1}),
        (dict[str, Any] | Model, collections.OrderedDict(login=(1,)), {"login": [1]}),
        (dict[User, User], {ADA: ADA}, {User("ada"): User("ada")}),
        (Box[int] | User, {"content": "5"}, Box(5)),
    ],
)
def test_value_that_version_0_4_accepted_is_accepted(kind, value, expected):
    assert repr(sent(kind, value)) == repr(expected)


def test_coercion_keeps_constraints_and_strict_types():
    assert "got `str`" in refusal(sent, Box[Annotated[int, msgspec.Meta(ge=9)]] | User, {"content": "5"})
    assert "got `str`" in refusal(sent, Box[int], {"content": "5"})


def test_pack_adds_nothing_to_a_value_that_cannot_be_mistaken():
    closed = msgspec.defstruct("Closed", [], forbid_unknown_fields=True)
    strict = msgspec.defstruct("Strict", ["only_here"], bases=(closed,))
    for value in (Secret("a", SINCE.astimezone(datetime.UTC)), {"a": [[[[Struct("a")]]]]}, strict(1)):
        assert zmesh.pack(value) == msgspec.msgpack.encode(value)
    assert zmesh.pack([User("a")], list[User]) == msgpack.packb([{"login": "a"}])
    assert zmesh.unpack(zmesh.pack([[[[[ADA]]]]]), list[list[list[list[list[User]]]]]) == [[[[[ADA]]]]]
    assert zmesh.unpack(zmesh.pack(pathlib.Path("a"), str | pathlib.Path), str | pathlib.Path) == pathlib.Path("a")


def test_payload_without_a_name_is_the_first_twin_with_a_warning(warned):
    assert zmesh.unpack(b'{"wording": "a"}', Proposal | Objection) == Proposal("a")
    assert warned() is None
    assert zmesh.unpack(msgpack.packb([{"wording": "a"}]), list[Proposal | Objection]) == [Proposal("a")]
    assert "is read as `Proposal`, although `Objection` has the same fields" in warned()


def test_field_that_a_model_excludes_may_refer_to_its_parent():
    class Tree(pydantic.BaseModel):
        owner: Model
        parent: "Tree | None" = pydantic.Field(None, exclude=True)

    tree = Tree(owner=BOB)
    tree.parent = tree
    assert sent(Tree, tree) == zmesh.unpack(zmesh.pack(tree), Tree) == Tree(owner=BOB)


@at_desk
async def test_job_and_stream_keep_the_class_for_python_and_hide_its_fields_from_json(desk):
    async def load() -> Model:
        return BOB

    @zmesh.function(durable=True)
    async def hire(context: zmesh.Context, first: User) -> tuple[User, Model, User]:
        return first, await context.step(load), await context.input("Who?", User)

    async def staff() -> AsyncIterator[User]:
        yield ADA

    await desk.network.serve(hire)
    await desk.network.serve(staff)
    job = await desk.network.remote(hire).spawn(ADA)
    async for status in job.watch():
        if status.question:
            break
    assert json.loads(await job.arguments_json()) == {"first": {"login": "ada"}}
    await job.answer(ADA)
    assert await job.result() == (ADA, BOB, ADA)
    assert json.loads(await job.result_json()) == [{"login": "ada"}, {"login": "bob"}, {"login": "ada"}]
    assert [each async for each in desk.network.remote(staff)()] == [ADA]
    assert json.loads((await desk.call("POST", "/v1/request/staff", desk.token(), b"{}"))[1]) == {"login": "ada"}


@at_desk
async def test_call_by_name_keeps_a_subclass_that_was_loaded_after_serving(desk):
    base = dataclasses.make_dataclass("Plugin", [("title", str)])

    async def describe(plugin: base) -> str:
        return type(plugin).__name__

    await desk.network.serve(describe)
    assert await desk.network.remote("describe")(plugin=type("Late", (base,), {})("a")) == "Late"


@pytest.mark.parametrize("is_model", [False, True])
def test_the_classes_of_its_items_choose_a_container_in_a_union(is_model):
    def define(name):
        return pydantic.create_model(name, pence=(int, ...)) if is_model else attrs.make_class(name, ["pence"])

    income, expense, stub = map(define, ("Income", "Expense", "Stub"))
    paid, earned = expense(pence=1), income(pence=1)
    for value, kind in [
        ([paid], list[income] | list[expense]),
        ([earned], list[income] | list[expense]),
        ([paid], list[income] | list[dict] | list[expense]),
        ({"a": paid}, dict[str, income] | dict[str, expense]),
        ((earned, paid), tuple[income, income] | tuple[expense, income] | tuple[income, expense]),
    ]:
        assert zmesh.unpack(zmesh.pack(value), kind) == value
    assert zmesh.unpack(zmesh.pack([stub(pence=1)]), list[income] | list[dict]) == [earned]


@pytest.mark.parametrize("path", ["call", "pack", "step"])
def test_attributes_of_a_subclass_that_are_no_fields_are_dropped_with_a_warning(path, caplog):
    @dataclasses.dataclass
    class Ticket:
        seat: int

    class Gift(Ticket):
        def __init__(self, seat):
            super().__init__(seat)
            setattr(self, f"note_for_{path}", "enjoy")

    reader = reader_of(Ticket)
    {"call": reader.writer.write, "pack": zmesh.pack, "step": reader.record}[path](Gift(1))
    (warning,) = caplog.messages
    assert f"note_for_{path}" in warning
