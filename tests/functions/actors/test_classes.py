"""Which classes can be actors, and what two versions of a class make of each other's state."""

import datetime
import uuid
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
import pydantic
import pytest

import zmesh
from tests.functions.actors.test_calls import Log
from tests.support.meshes import simulated
from zmesh.functions.actors.state import Draft, StateCodec
from zmesh.functions.steps import Step
from zmesh.serialization.encoding import PACKED_MARK

pytestmark = pytest.mark.computes


@dataclass
class Task:
    title: str
    is_done: bool = False


@dataclass(slots=True)
class DataclassBoard:
    tasks: list[Task] = field(default_factory=list)
    by_day: dict[datetime.date, Task] = field(default_factory=dict)


class StructBoard(msgspec.Struct):
    tasks: list[Task] = []
    by_day: dict[datetime.date, Task] = {}


class ModelBoard(pydantic.BaseModel):
    tasks: list[Task] = []
    by_day: dict[datetime.date, Task] = {}


@pytest.mark.parametrize("cls", [DataclassBoard, StructBoard, ModelBoard])
def test_fields_of_newer_code_stay_with_their_objects(cls):
    first, second = ({"title": title, "is_done": False, "owner": title.upper()} for title in "ab")
    stored = {"tasks": [first, second], "by_day": {"2026-01-02": first}, "color": "red"}
    draft = Draft(StateCodec(cls), zmesh.pack(stored))
    draft.instance.tasks = [draft.instance.tasks[1], Task("c")]
    draft.instance.tasks[0].is_done = True
    tasks = [second | {"is_done": True}, {"title": "c", "is_done": False}]
    assert zmesh.unpack(draft.encode()) == stored | {"tasks": tasks}


def test_generated_defaults_and_private_fields_are_stored_but_derived_attributes_are_not():
    @dataclass
    class Session:
        id: uuid.UUID = field(default_factory=uuid.uuid4)
        _visits: int = field(default=0, init=False)

        def __post_init__(self):
            self.client = object()

        @cached_property
        def label(self):
            return str(self.id)

    codec = StateCodec(Session)
    draft = Draft(codec, b"")
    assert draft.instance.label == codec.decode(draft.encode()).label
    draft.instance._visits += 1
    assert codec.decode(draft.encode()) == draft.instance


def class_with(method, **attributes):
    return type("Bad", (), {"method": method, **attributes})


@pytest.mark.parametrize(
    ("declare", "text"),
    [
        (lambda: zmesh.actor(len), "decorates a class"),
        (lambda: zmesh.actor(Task), "no method with @zmesh.function"),
        (lambda: zmesh.actor(name="a/b"), "must be an identifier"),
        (lambda: zmesh.actor(idle_s=0), "positive number"),
        (lambda: zmesh.function(read_only="yes"), "True or False"),
        (lambda: zmesh.actor(class_with(zmesh.function(staticmethod(lambda: 0)))), "must be self"),
        (lambda: zmesh.actor(class_with(zmesh.function(durable=True)(lambda self: 0))), "neither durable"),
        (lambda: zmesh.actor(class_with(zmesh.function(concurrency=2)(lambda self: 0))), "nor concurrency"),
        (lambda: zmesh.actor(class_with(Log.add, twin=Log.add)), "same name"),
        (lambda: zmesh.AgentNetwork().remote(lambda: 0, key="k"), "not a method of an actor"),
        (lambda: zmesh.AgentNetwork().remote(Log.add, key=7), "must be a string"),
    ],
)
def test_invalid_declaration_is_refused(declare, text):
    with pytest.raises(zmesh.UsageError, match=text):
        declare()


@simulated
async def test_class_that_cannot_be_served_is_refused(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Log)
    for target, text in [
        (zmesh.actor(class_with(Log.add)), "must be a dataclass"),
        (zmesh.actor(dataclass(class_with(Log.add, __annotations__={"key": str}))), "needs a default.*actor_key"),
        (zmesh.actor(dataclass(class_with(zmesh.function(lambda self, key: 0)))), "rename the parameter `key`"),
        (zmesh.function(read_only=True)(lambda: 0), "needs a class with @zmesh.actor"),
        (Log().add, "serve its class"),
        (Log, "already serves an actor named 'Log'"),
    ]:
        with pytest.raises(zmesh.UsageError, match=text):
            await hub.serve(target)
    with pytest.raises(zmesh.UsageError, match="only the option middleware"):
        await hub.serve(Log, concurrency=1)


@simulated
async def test_subclass_is_another_actor_and_a_read_only_method_cannot_delete(mesh):
    @zmesh.actor
    class Diary(Log):
        @zmesh.function(read_only=True, name="erase")
        def delete(self, context: zmesh.Context) -> None:
            context.delete_state()

    hub = await mesh.node("hub")
    for cls in (Log, Diary):
        await hub.serve(cls)
        assert await hub.remote(cls.add, key="k")("line") == 1
    with pytest.raises(zmesh.HandlerFailed, match="not read-only"):
        await hub.remote("Diary.erase", key="k")()
    assert await Diary().add("local") == 1


def test_key_is_part_of_the_identity_of_a_step():
    network = zmesh.AgentNetwork()
    identities = [Step(network.remote(Log.add, key=key), ("line",), {}).identity for key in "aab"]
    assert identities[0] == identities[1] != identities[2]


def test_added_field_is_part_of_a_result():
    @dataclass
    class Item:
        name: str = ""
        count: int = 1

    @dataclass
    class Cart:
        items: list[Item] = field(default_factory=list)

    cart = StateCodec(Cart).decode(zmesh.pack({"items": [{"name": "tea"}]}))
    assert zmesh.unpack(zmesh.pack(cart.items, list[Item])) == [{"name": "tea", "count": 1}]
    assert vars(StateCodec(Item).decode(zmesh.pack({"name": "tea"}))) == {"name": "tea", "count": 1}


@simulated
async def test_state_is_a_typed_strong_key(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Log)
    await hub.state.strong("Log/k", Log).put(Log(["edited"]))
    assert await hub.remote(Log.add, key="k")("line") == 2
    assert await hub.state.strong("Log/k", Log).get() == Log(["edited", "line"])
    assert (await hub.state.strong("Log/k").get()).startswith(PACKED_MARK), "commands show it as JSON"
