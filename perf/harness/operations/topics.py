"""The cases for topics."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final

import zmesh
from harness.operations.case import (
    FIELDS,
    ITEM,
    PAYLOADS,
    SMALL,
    Case,
    Item,
    Prepare,
    Setup,
    after,
    decode_item,
    encode,
    inside,
    nats_confirmed,
    nats_counting,
    nats_work_queue,
    result,
)

if TYPE_CHECKING:
    from harness.operations.side import Side

FLOOD: Final = 2000


@dataclass
class Event:
    source: str


@dataclass
class Sold(Event):
    name: str
    count: int
    tags: list[str]


# -- publishing --------------------------------------------------------------------------------------------------------


def _subscribing(prefix: str, kind: type, **options: Any) -> Setup:
    def serve(side: Side) -> Any:
        async def subscriber(value: object) -> None:
            side.handled += 1

        subscriber.__annotations__["value"] = kind
        subscriber.__name__ = subscriber.__qualname__ = f"count_{prefix}"
        return side.mesh.serve(zmesh.subscriber(f"{prefix}.*", **options)(subscriber))

    return serve


def _publishing(prefix: str, topics: int, value: object = ITEM, *, batch: bool = False, **options: Any) -> Prepare:
    def prepare(side: Side) -> Callable[[], object]:
        in_turn = cycle([side.mesh.topic(f"{prefix}.{number}", type(value), batch=batch) for number in range(topics)])
        return lambda: next(in_turn).publish(value, **options)

    return prepare


def _publish_keys(side: Side) -> Callable[[], object]:
    topic = side.mesh.topic("events.0", Item)
    keys = cycle(map(str, range(1000)))
    return lambda: topic.publish(ITEM, key=next(keys))


def _nats_publishing(subjects: int) -> Prepare:
    def prepare(side: Side) -> Callable[[], object]:
        in_turn = cycle([f"events.{number}" for number in range(subjects)])
        return lambda: side.nats.publish(next(in_turn), encode(ITEM))

    return prepare


def _publishes() -> Iterator[Case]:
    one_way: dict[str, Any] = {"is_one_way": True, "nats_setup": nats_counting("events.*", decode_item)}
    events: dict[str, Any] = one_way | {"setup": _subscribing("events", Item)}
    for topics in (1, 1000):
        yield Case(
            f"publish/{topics}-topics",
            10_000,
            yield_every=1000,
            **events,
            python=_publishing("events", topics),
            nats=_nats_publishing(topics),
        )
    thousand = _nats_publishing(1000)
    yield Case("publish/1000-keys", 10_000, yield_every=1000, **events, node=_publish_keys, nats=thousand)
    yield Case(
        "publish/batch", 10_000, **events, python=_publishing("events", 1000, batch=True), node=None, nats=thousand
    )
    yield Case(
        "publish/subclass",
        10_000,
        **one_way,
        setup=_subscribing("sales", Sold),
        python=_publishing("sales", 1, Sold("shop", "tea", 2, ["green", "loose"])),
        nats=_nats_publishing(1),
    )
    body = json.dumps(FIELDS)
    yield Case(
        "publish/confirmed",
        300,
        **events,
        http=lambda side: partial(side.gateway.http, "POST", "publish/events.0", body),
        websocket=lambda side: partial(side.gateway.ask, op="publish", group="events.0", text=body),
        nats=lambda side: partial(nats_confirmed, side, "events.0", encode(ITEM)),
    )


_billing = _subscribing("orders", bytes, queue="billing", durable=True)


def _durable_publish(size: str, at_once: int, count: int) -> Case:
    data = PAYLOADS[size]
    return Case(
        f"durable-topic/{size}/x{at_once}",
        count,
        at_once=at_once,
        is_one_way=True,
        setup=_billing,
        nats_setup=nats_work_queue,
        python=_publishing("orders", 1, data, durable=True),
        nats=lambda side: partial(side.jetstream.publish, "orders.0", data),
    )


# -- subscribing -------------------------------------------------------------------------------------------------------


async def _serve_floods(side: Side) -> None:
    """Publish a flood on the topic that each request names."""

    async def flood(name: str) -> None:
        topic = side.mesh.topic(name, Item)
        for _ in range(FLOOD):
            await topic.publish(ITEM)

    def start(message: zmesh.AgentMessage) -> bytes:
        side.spawn(flood(message.payload.decode()))
        return b""

    await side.mesh.register_agent(capabilities=["flood"], handler=start)


async def _receive_flood(side: Side) -> Callable[[], object]:
    name = f"flood.{side.interface}"
    subscription = side.mesh.topic(name, Item).subscribe()
    events = await side.enter(subscription)
    requester = side.agent if side.interface == "node" else side.mesh

    async def receive() -> None:
        await result(requester.request(zmesh.Capability("flood"), name.encode()))
        for _ in range(FLOOD):
            event = events.receive(30)
            if side.interface != "blocking":
                await event

    return receive


async def _receive_flood_over_websocket(side: Side) -> Callable[[], object]:
    await side.gateway.ask(op="join", group="flood.websocket")

    async def receive() -> None:
        published = side.gateway.expect_published(FLOOD)
        await side.gateway.ask(op="request", to="flood", text="flood.websocket")
        await published

    return receive


async def _nats_serve_floods(side: Side) -> None:
    async def flood(_message: object) -> None:
        for _ in range(FLOOD):
            await side.nats.publish("flood.events", encode(ITEM))

    await side.nats.subscribe("flood.start", cb=flood)


async def _nats_receive_flood(side: Side) -> Callable[[], object]:
    subscription = await side.nats.subscribe("flood.events")

    async def receive() -> None:
        await side.nats.publish("flood.start")
        left = FLOOD
        async for message in subscription.messages:
            decode_item(message.data)
            left -= 1
            if not left:
                return

    return receive


async def nats_subscribe_and_close(side: Side) -> None:
    subscription = await side.nats.subscribe(f"room.{next(side.numbers)}")
    await side.nats.flush()
    await subscription.unsubscribe()


async def _read_retained(side: Side) -> Callable[[], object]:
    topic = side.mesh.topic("kept", Item)
    await result(topic.publish(ITEM, retain=True))
    return lambda: inside(topic.subscribe(last_values=True), lambda events: events.receive(30))


def cases() -> Iterator[Case]:
    yield from _publishes()
    yield _durable_publish("100B", at_once=1, count=100)
    yield _durable_publish("100B", at_once=64, count=900)
    yield _durable_publish("500KB", at_once=1, count=20)
    yield Case(
        "receive/flood",
        5,
        items=FLOOD,
        setup=_serve_floods,
        nats_setup=_nats_serve_floods,
        python=_receive_flood,
        websocket=_receive_flood_over_websocket,
        nats=_nats_receive_flood,
    )
    yield Case(
        "subscribe-and-close",
        100,
        python=lambda side: lambda: inside(side.mesh.topic(f"room.{next(side.numbers)}", Item).subscribe()),
        nats=lambda side: partial(nats_subscribe_and_close, side),
    )
    yield Case(
        "retained/publish",
        1000,
        python=_publishing("status", 100, retain=True),
        nats=lambda side: partial(side.bucket.put, "status", SMALL),
    )
    yield Case(
        "retained/read",
        30,
        python=_read_retained,
        nats=lambda side: after(side.bucket.put("kept", SMALL), partial(side.bucket.get, "kept")),
    )
