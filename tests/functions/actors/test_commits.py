"""What a call of an actor stores, and what it publishes afterwards."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import until
from zmesh.functions.actors.state import Draft, StateCodec

pytestmark = pytest.mark.computes
POLICY = b"""
[hubs]
nodes = ["hub"]
may.offer = ["Room", "Room.*"]
may.ask = ["Room", "Room.*"]
may.read = [">"]
may.write = [">"]
may.publish = ["room.*"]
"""


@dataclass
class Plain:
    is_on: bool = False


@dataclass(slots=True)
class Slotted:
    is_on: bool = False


class Sparse(msgspec.Struct, omit_defaults=True):
    is_on: bool = False


class Model(pydantic.BaseModel):
    is_on: bool = False


@pytest.mark.parametrize("cls", [Plain, Slotted, Sparse, Model])
def test_new_actor_stores_an_assigned_default_and_nothing_else(cls):
    StateCodec(cls)
    codec = StateCodec(cls)
    reader = Draft(codec, b"")
    writer = Draft(codec, b"")
    writer.instance.is_on = False
    assert zmesh.unpack(writer.encode()) == {"is_on": False}
    assert reader.encode() == b""


def test_default_that_was_set_in_place_is_stored():
    @dataclass
    class House:
        hall: Sparse = field(default_factory=Sparse)

    draft = Draft(StateCodec(House), b"")
    draft.instance.hall.is_on = False
    assert zmesh.unpack(draft.encode()) == {"hall": {"is_on": False}}


@zmesh.actor
@dataclass
class Room:
    lines: list[str] = field(default_factory=list)

    @zmesh.function(raises=KeyError)
    def post(self, context: zmesh.Context, line: str, how: str = "") -> None:
        self.lines.append(line)
        context.publish_on_commit("room.lines", self.lines, durable=how == "durable")
        match how:
            case "raise":
                raise KeyError(line)
            case "type":
                self.lines.append(7)
            case "size":
                context.publish_on_commit("room.lines", bytes(1_100_000), durable=True)
            case "forbidden":
                context.publish_on_commit("secrets", line)

    @zmesh.function
    async def post_late(self, context: zmesh.Context) -> None:
        context.publish_on_commit("room.lines", ["late"])
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(5)

    @zmesh.function
    async def knock(self, context: zmesh.Context) -> None:
        said = ["knock"]
        context.publish_on_commit("room.lines", said)
        said.clear()

    @zmesh.function(read_only=True)
    def read(self) -> list[str]:
        return self.lines

    @zmesh.function(read_only=True)
    def whisper(self, context: zmesh.Context) -> None:
        context.publish_on_commit("room.lines", [])


@simulated
async def test_subscribers_get_the_events_in_order_and_read_the_new_state(mesh):
    hub, other, _ = [await mesh.node(name) for name in ("hub", "other", "third")]
    await hub.serve(Room)
    async with hub.topic("room.lines", list[str]).subscribe() as events:
        posts = asyncio.gather(*(other.remote(Room.post, key="a")(str(number)) for number in range(10)))
        for count in range(1, 11):
            event = await events.receive(30)
            assert len(event.value) == count
            assert (await hub.remote(Room.read, key="a")())[:count] == event.value
        await posts


@simulated
async def test_failed_call_publishes_nothing(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Room)
    async with hub.topic("room.lines", list[str]).subscribe() as events:
        for how in ("raise", "type", "size"):
            with pytest.raises((KeyError, zmesh.HandlerFailed)):
                await hub.remote(Room.post, key="a")(how, how)
        with pytest.raises(zmesh.RequestTimeout):
            await hub.remote(Room.post_late, key="a", timeout_s=1)()
        with pytest.raises(zmesh.HandlerFailed, match=r"publish_on_commit.*not read-only"):
            await hub.remote(Room.whisper, key="a")()
        await hub.remote(Room.knock, key="a")()
        assert (await events.receive(5)).value == ["knock"]
    assert await hub.remote(Room.read, key="a")() == []


@simulated
async def test_call_whose_state_is_not_stored_publishes_nothing(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Room)
    await hub.remote(Room.post, key="a")("first")
    await hub.state.strong("Room/a").delete()
    async with hub.topic("room.lines", list[str]).subscribe() as events:
        with pytest.raises(zmesh.HandlerFailed, match="nothing was stored"):
            await hub.remote(Room.post, key="a")("lost")
        await hub.remote(Room.post, key="a")("second")
        assert (await events.receive(5)).value == ["second"]


@simulated
async def test_event_that_the_policy_forbids_fails_the_call(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Room)
    await hub.apply_policy(POLICY)
    await hub.remote(Room.post, key="a")("first")
    with pytest.raises(zmesh.Refused, match="secrets"):
        await hub.remote(Room.post, key="a")("second", "forbidden")
    assert await hub.remote(Room.read, key="a")() == ["first"]


@simulated
async def test_event_that_fails_after_the_commit_is_reported_as_lost(mesh, caplog):
    hub = await mesh.node("hub")
    await hub.serve(Room)
    await hub.remote(Room.post, key="a")("unheard", "durable")
    assert await hub.remote(Room.read, key="a")() == ["unheard"]
    (loss,) = hub.losses()
    assert "could not publish to 'room.lines'" in loss.detail
    assert loss.detail in caplog.text


@simulated
async def test_subscriber_in_an_actor_gives_a_warning(mesh, caplog):
    @zmesh.actor
    class Hall(Room):
        @zmesh.subscriber("motion.*")
        def on_motion(self, has_moved: bool) -> None: ...

    hub = await mesh.node("hub")
    await hub.serve(Room)
    assert "never called" not in caplog.text
    await hub.serve(Hall)
    assert "Hall.on_motion has @zmesh.subscriber, but is never called" in caplog.text


@zmesh.actor
@dataclass
class Meter:
    total: float = 0.0

    @zmesh.subscriber("usage", queue="meters")
    @zmesh.function
    async def add(self, amount: float) -> None:
        self.total += amount

    @zmesh.function
    @zmesh.subscriber("refunds", queue="meters")
    def refund(self, context: zmesh.Context, event: zmesh.Event[float]) -> None:
        assert context.actor_key == event.key
        self.total -= event.value

    @zmesh.function
    @zmesh.subscriber("usage")
    def reset(self, amount: float) -> None:
        self.total = 0.0

    @zmesh.function(read_only=True)
    async def read(self) -> float:
        return self.total


@simulated
async def test_method_with_both_decorators_gets_each_event_once_on_the_actor_of_its_key(mesh, caplog):
    a, b = await mesh.pair()
    hosts = [await node.serve(Meter) for node in (a, b)]
    assert "Meter.reset has @zmesh.subscriber, but is never called: in an actor, it needs" in caplog.text
    await a.topic("usage", float).publish(100.0)
    await a.topic("usage").publish("no number", key="hall")
    for key in ("hall", "hall", "attic"):
        await a.topic("usage", float).publish(1.5, key=key)
    await b.topic("refunds", float).publish(0.5, key="hall")
    await asyncio.sleep(20)
    assert [await a.remote(Meter.read, key=key)() for key in ("hall", "attic")] == [2.5, 1.5]
    assert "Meter.add() raised an exception" in caplog.text

    for host in hosts:
        await host.close()
    await until(lambda: not any("topic" in each.metadata for each in a.registry.agents()), "nothing subscribes")
