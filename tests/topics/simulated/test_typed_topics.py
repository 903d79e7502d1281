"""Typed topics and decorated subscribers between simulated nodes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TypeAliasType

import msgpack
import pydantic
import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of, until


@simulated
async def test_typed_and_byte_level_programs_share_a_topic(mesh):
    a, b = await mesh.pair()
    agent = await a.register_agent()
    await agent.join_group("level")
    async with b.topic("level", int).subscribe() as events:
        await agent.broadcast(b"no event")
        await agent.publish("level", zmesh.pack(1))
        await agent.broadcast(b"no event")
        await agent.publish("level", b"2", encoding=zmesh.Encoding.JSON)
        assert [(await events.receive()).value for _ in range(2)] == [1, 2]
        assert events.undecodable == 0
    await b.topic("level", int).publish(3)
    assert zmesh.unpack((await anext(agent)).payload, int) == 3


@simulated
async def test_mqtt_filter_stays_an_ordinary_group_name_with_a_warning(mesh, caplog):
    a = await mesh.node("a")
    agent = await a.register_agent()
    await agent.join_group("c++.#1")
    assert "MQTT" not in caplog.text
    await agent.join_group("sensors/#")
    await a.topic("sensors/#").publish(1)
    assert (await anext(agent)).group == "sensors/#"
    assert "subscribe to 'sensors.>'" in caplog.text


@pytest.mark.parametrize("is_local", [True, False])
@simulated
async def test_stalled_subscriber_is_dropped_and_told_where(mesh, is_local, caplog):
    a, b = await mesh.pair(window_bytes=64 * 1024)
    topic = a.topic("data", tuple[int, bytes])
    async with (a if is_local else b).topic("data", tuple[int, bytes]).subscribe() as events:
        for number in range(200):
            await topic.publish((number, bytes(10_000)))

        async def keep_publishing():
            for number in range(200, 220):
                await asyncio.sleep(0.2)
                await topic.publish((number, b""))

        publishing = asyncio.create_task(keep_publishing())
        numbers = [-1]
        while numbers[-1] < 219:
            event = await events.receive(60)
            assert event.after_gap == (event.value[0] != numbers[-1] + 1)
            numbers.append(event.value[0])
        await publishing
        assert events.missed == 221 - len(numbers) > 100
        assert "read too slowly or the network was interrupted" in caplog.text


@simulated
async def test_waiting_reader_ends_with_its_subscription_or_its_node(mesh):
    a = await mesh.node("a")
    closed = await a.topic("level").subscribe()
    orphaned = await a.topic("level").subscribe()
    reading = asyncio.ensure_future(anext(closed, "ended"))
    began = mesh.now
    with pytest.raises(zmesh.RequestTimeout):
        await orphaned.receive(3)
    assert mesh.now - began == pytest.approx(3, abs=0.1)
    with pytest.raises(zmesh.UsageError, match="another task"):
        await closed.receive()
    await closed.close()
    assert await reading == "ended"
    await a.leave_network()
    with pytest.raises(zmesh.NotJoined):
        await orphaned.receive()


@simulated
async def test_durable_events_wait_for_a_queue_group_that_returns_on_another_node(mesh):
    a, b = await mesh.pair()
    c = await mesh.node("c")
    async with b.topic("orders").subscribe(queue="billing", durable=True), b.topic("news").subscribe(queue="q"):
        pass
    await asyncio.sleep(5)
    await a.topic("orders").publish("tea", durable=True)
    with pytest.raises(zmesh.UnknownAgent):
        await a.topic("news").publish("tea", durable=True)
    async with c.topic("orders").subscribe(queue="billing", durable=True) as events:
        assert (await events.receive(30)).value == "tea"


@simulated
async def test_every_worker_gets_an_event_unless_they_share_a_queue(mesh):
    everywhere = []
    once = []

    @zmesh.subscriber("levels.*")
    def cache(event: zmesh.Event[int]) -> None:
        everywhere.append(event)

    @zmesh.subscriber("levels.*", queue="alarms")
    async def alert(context: zmesh.Context, level: int) -> None:
        once.append((context.caller, level))

    a, b = await mesh.pair()
    for worker in (a, b):
        await worker.serve(cache)
        await worker.serve(alert)
    await asyncio.sleep(2)
    await a.topic("levels.tank", int).publish(7)
    await (await a.register_agent()).broadcast(zmesh.pack(8))
    await asyncio.sleep(2)
    assert everywhere == [zmesh.Event("levels.tank", 7)] * 2
    assert once == [("a", 7)]


@simulated
async def test_subscriber_survives_errors_and_retries_durable_events(mesh, caplog):
    calls = []

    def record(call):
        calls.append((call.kind, call.function))
        yield

    @zmesh.subscriber("orders", queue="billing", durable=True)
    def bill(amount: int) -> None:
        if len(calls) == 1:
            raise SystemExit

    a = await mesh.node("a")
    await a.serve(bill, middleware=[record])
    await a.topic("orders").publish("no number")
    await a.topic("orders").publish(5, durable=True)
    await asyncio.sleep(10)
    assert calls == [("event", "bill")] * 2
    assert a.statistics().handlers_failed == 2
    assert "cannot decode an event of 'orders'" in caplog.text


@pytest.mark.parametrize(("concurrency", "order"), [(None, [3, 2, 1]), (3, [1, 2, 3])])
@simulated
async def test_subscriber_handles_events_in_order_by_default(mesh, concurrency, order):
    done = []

    @zmesh.subscriber("delays")
    async def wait(seconds: int) -> None:
        await asyncio.sleep(seconds)
        done.append(seconds)

    a = await mesh.node("a")
    await a.serve(wait, concurrency=concurrency)
    for seconds in (3, 2, 1):
        await a.topic("delays").publish(seconds)
    await until(lambda: len(done) == 3, "all events are handled")
    assert done == order


@simulated
async def test_invalid_subscribers_are_refused(mesh):
    a = await mesh.node("a")
    on_a = zmesh.subscriber("a")
    for function, problem in (
        (on_a(lambda: None), "must take one value"),
        (on_a(lambda one, two: None), "must take one value"),
        (on_a(zmesh.function(lambda value: None)), "has both"),
        (zmesh.subscriber("a", newest=True, concurrency=2)(lambda value: None), "no effect"),
    ):
        with pytest.raises(zmesh.UsageError, match=problem):
            await a.serve(function)
    with pytest.raises(zmesh.UsageError, match="needs the name of a topic"):
        zmesh.subscriber(print)
    with pytest.raises(zmesh.UsageError, match="already subscribes"):
        on_a(on_a(lambda value: None))
    with pytest.raises(zmesh.UsageError, match="without yield"):
        on_a(lambda value: (yield))


@simulated
async def test_subscriber_takes_waiting_events_in_bounded_batches(mesh):
    a = await mesh.node("a")
    topic = a.topic("data", bytes)
    async with topic.subscribe() as events:
        for _ in range(10):
            await topic.publish(bytes(100_000))
            await asyncio.sleep(0.01)
        event = await events.receive()
        assert a.statistics().messages_queued == 7
    assert type(event).__module__ == "zmesh"


@simulated
async def test_durable_event_that_a_loop_cannot_decode_becomes_a_dead_letter(mesh):
    a, b = await mesh.pair()
    async with b.topic("payments", int).subscribe(queue="books", durable=True) as events:
        await a.topic("payments").publish("refund", durable=True)
        with pytest.raises(zmesh.RequestTimeout):
            await events.receive(5)
        assert events.undecodable == 1
    (letter,) = await a.dead_letters() + await b.dead_letters()
    assert "cannot decode an event of 'payments' as int" in repr(letter)


@simulated
async def test_decorated_subscriber_continues_past_a_durable_event_that_it_cannot_decode(mesh):
    a, b = await mesh.pair()
    booked = asyncio.Queue()

    @zmesh.subscriber("payments", queue="books", durable=True)
    async def book(amount: int):
        booked.put_nowait(amount)

    await b.serve(book)
    for payment in ("refund", 5):
        await a.topic("payments").publish(payment, durable=True)
    assert await asyncio.wait_for(booked.get(), 2) == 5
    (letter,) = await a.dead_letters() + await b.dead_letters()
    assert "cannot decode an event of 'payments' as int" in repr(letter)


@dataclass
class Transfer:
    currency: str

    def __post_init__(self):
        self.rate = {"EUR": 1}[self.currency]


@pytest.mark.parametrize("bad", [7, {"currency": "XXX"}], ids=["wrong type", "validator raises"])
@pytest.mark.parametrize("options", [{}, {"queue": "q"}, {"queue": "q", "durable": True}, {"newest": True}], ids=str)
@pytest.mark.parametrize("form", ["loop", "function"])
@simulated
async def test_every_subscriber_makes_a_dead_letter_of_an_undecodable_event_at_once(mesh, form, options, bad):
    a, b = await mesh.pair()
    booked = asyncio.Queue()

    @zmesh.subscriber("payments", **options)
    async def book(transfer: Transfer):
        booked.put_nowait(transfer)

    events = await (b.serve(book) if form == "function" else b.topic("payments", Transfer).subscribe(**options))
    for payment, is_durable in ((bad, False), (bad, True), ({"currency": "EUR"}, True)):
        await a.topic("payments").publish(payment, durable=is_durable)
    got = await asyncio.wait_for(booked.get(), 2) if form == "function" else (await events.receive(2)).value
    assert got == Transfer("EUR")
    await asyncio.sleep(1)
    (letter,) = await a.dead_letters() + await b.dead_letters()
    assert "cannot decode an event of 'payments' as Transfer" in repr(letter)
    await events.close()


@dataclass
class Pushed:
    after: Pushed | Pulled | None = None


@dataclass
class Pulled:
    after: Pushed | Pulled | None = None


@dataclass
class Rang:
    bell: str


@dataclass
class Knocked:
    bell: str


@simulated
async def test_classes_arrive_at_any_depth_and_payloads_are_those_of_pack(mesh):
    a = await mesh.node("a")
    agent = await a.register_agent()
    await agent.join_group("door")
    sent = [(Knocked, Knocked("x")), (list[Knocked], [Knocked("x")]), (Pulled, Pulled(Pushed(Pulled())))]
    async with a.topic("door", Rang | Knocked | Pushed | Pulled | list[Rang | Knocked]).subscribe() as events:
        for kind, value in sent:
            await a.topic("door", kind).publish(value)
            assert (await events.receive(5)).value == value
            assert (await anext(agent)).payload == zmesh.pack(value, kind)


@pytest.mark.parametrize(
    ("publishing", "subscribing"),
    [
        ({}, {}),
        ({"key": "front"}, {"newest": True}),
        ({}, {"queue": "porters"}),
        ({"durable": True}, {}),
        ({"durable": True}, {"queue": "porters", "durable": True}),
    ],
)
@simulated
async def test_class_travels_beside_the_payload_and_starts_no_tracing(mesh, publishing, subscribing):
    a, b = await mesh.pair()
    agent = await b.register_agent()
    await agent.join_group("door")
    async with b.topic("door", Rang | Knocked).subscribe(**subscribing) as events:
        await asyncio.sleep(1)
        for value in (Knocked("x"), Rang("x"), Knocked("y")):
            await a.topic("door", type(value)).publish(value, **publishing)
            assert (await events.receive(5)).value == value
            message = await anext(agent)
            assert (msgpack.unpackb(message.payload), message.trace_headers) == ({"bell": value.bell}, {})
    assert not node_of(b).plane.runtime.tracing.is_on


@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize("is_stored", [False, True])
@simulated
async def test_retained_value_keeps_its_class(mesh, newest, is_stored):
    a, b = await mesh.pair()
    await a.topic("door", Knocked).publish(Knocked("x"), retain=True)
    await asyncio.sleep(1)
    if is_stored:
        await a.leave_network()
    async with b.topic("door", Rang | Knocked).subscribe(last_values=True, newest=newest) as events:
        assert (await events.receive(5)).value == Knocked("x")


class Visitor(pydantic.BaseModel):
    name: str


class Courier(Visitor):
    pass


Signal = TypeAliasType("Signal", Rang | Knocked)


@pytest.mark.parametrize(
    ("published", "subscribed", "value"),
    [
        (Courier, Visitor | None, Courier(name="x")),
        (Knocked, Signal, Knocked("x")),
        (dict[str, Knocked], dict[str, Signal | None], {"front": Knocked("x")}),
        (tuple[Courier, ...], tuple[Visitor, ...], (Courier(name="x"),)),
        (Knocked | Pulled, Signal | Pushed | Pulled, Pulled()),
        (Knocked | int, Signal | int, 5),
        (Knocked, Rang, Rang("x")),
    ],
)
@simulated
async def test_subscriber_narrows_its_type_to_the_classes_of_the_publisher(mesh, published, subscribed, value):
    a = await mesh.node("a")
    async with a.topic("door", subscribed).subscribe() as events:
        await a.topic("door", published).publish(Knocked("x") if value == Rang("x") else value)
        assert (await events.receive(5)).value == value


@simulated
async def test_node_collects_the_progress_of_its_own_queue_member_while_it_has_a_backlog(mesh, monkeypatch):
    a = await mesh.node("a")
    topic = a.topic("orders", int)
    async with topic.subscribe(queue="billing", durable=True) as events:
        await topic.publish(0, durable=True)
        await events.receive()
        outbox = node_of(a).agent_manager.durable.outbox
        acks = []
        receive_ack = outbox.receive_ack
        monkeypatch.setattr(outbox, "receive_ack", lambda node_id, ack: acks.append(ack) or receive_ack(node_id, ack))
        await asyncio.gather(*(topic.publish(order, durable=True) for order in range(80)))
        assert [(await events.receive()).value for _ in range(80)] == list(range(80))
    await asyncio.sleep(0.01)
    assert len(acks) < 40
    assert outbox.held_bytes == 0


@simulated
async def test_working_through_a_backlog_sends_the_publisher_nothing(mesh):
    a, b = await mesh.pair()
    handled = []

    @zmesh.subscriber("numbers")
    async def count(number: int) -> None:
        await asyncio.sleep(0.005)
        handled.append(a.statistics().frames_received)

    await b.serve(count)
    for number in range(200):
        await a.topic("numbers", int).publish(number)
    await asyncio.sleep(2)
    assert len(handled) == 200
    assert handled[-1] - handled[20] < 10


@simulated
async def test_function_publishes_with_the_rights_of_its_capability(mesh):
    @zmesh.function(name="measure")
    async def measure() -> None:
        await b.topic("level", int).publish(1)

    a, b = await mesh.pair()
    await b.serve(measure)
    await a.apply_policy(
        b'[hub]\nnodes = ["a"]\nmay.do = "everything"\n[workers]\nnodes = ["b"]\nmay.offer = ["measure"]\n'
        b'[meters]\ncapabilities = ["measure"]\nmay.publish = ["level"]\n'
    )
    await asyncio.sleep(5)
    async with a.topic("level", int).subscribe() as events:
        with pytest.raises(zmesh.Refused):
            await b.topic("level", int).publish(0)
        await a.remote(measure)()
        assert (await events.receive(5)).value == 1


@simulated
async def test_burst_keeps_its_keys_and_ends_when_its_agent_is_closed(mesh):
    a = await mesh.node("a")
    listener = await a.register_agent()
    await listener.join_group("level")
    topic = a.topic("level", int)
    keys = ["", "", "hall", ""]
    for key in keys:
        await topic.publish(1, key=key)
    messages = [await anext(listener) for _ in keys]
    assert [message.key for message in messages] == keys
    await a.unregister_agent(messages[0].from_agent)
    with pytest.raises(zmesh.UnknownAgent, match="is closed"):
        await topic.publish(2)


@simulated
async def test_topic_publishes_only_while_its_network_has_joined(mesh):
    a = await mesh.node("a")
    topic = a.topic("level", int)
    await topic.publish(1)
    await a.leave_network()
    with pytest.raises(zmesh.NotJoined):
        await topic.publish(2)
