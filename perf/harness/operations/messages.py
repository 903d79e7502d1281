"""The cases for messages, requests, function calls and streams."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import numpy as np

import zmesh
from harness.operations.case import (
    FIELDS,
    ITEM,
    PAYLOADS,
    SENDER,
    SINK,
    SMALL,
    Case,
    Item,
    Setup,
    decode_item,
    drain,
    encode,
    nats_confirmed,
    nats_counting,
    nats_serving,
    nats_work_queue,
    serving,
)
from harness.operations.gateway import RUST_BURST, RUST_PROGRAM
from harness.operations.values import ARRAY, MODELS, MODELS_ADAPTER, Model, repickle

if TYPE_CHECKING:
    from harness.operations.side import Side

MIRROR: Final = zmesh.Capability("mirror")
TOKENS: Final = 500

# -- messages and requests ---------------------------------------------------------------------------------------------


def sink(side: Side) -> Any:
    return side.mesh.register_agent(SINK, handler=side.count)


def mirror(side: Side) -> Any:
    return side.mesh.register_agent(capabilities=["mirror"], handler=lambda message: message.payload)


nats_mirror = nats_serving("mirror")
TO_SINK: Final[dict[str, Any]] = {"is_one_way": True, "setup": sink, "nats_setup": nats_counting("sink")}


def _sends(size: str, count: int) -> Iterator[Case]:
    data = PAYLOADS[size]
    yield Case(
        f"send/{size}",
        count,
        **TO_SINK,
        node=lambda side: lambda: side.mesh.send_message(zmesh.AgentMessage(SENDER, SINK, data)),
        nats=lambda side: partial(side.nats.publish, "sink", data),
    )
    yield Case(
        f"send-confirmed/{size}",
        min(count, 300),
        **TO_SINK,
        python=lambda side: partial(side.mesh.send, SINK, data),
        node=None,
        http=lambda side: partial(side.gateway.http, "POST", f"send/{SINK}", data),
        websocket=lambda side: partial(side.gateway.ask, op="send", to=str(SINK), text=data.decode()),
        nats=lambda side: partial(nats_confirmed, side, "sink", data),
    )
    yield Case(
        f"broadcast/{size}",
        count // 4,
        **TO_SINK,
        python=lambda side: partial(side.mesh.broadcast, data),
        node=lambda side: partial(side.mesh.broadcast_message, data),
        nats=lambda side: partial(side.nats.publish, "sink", data),
    )


async def _nats_burst(side: Side) -> None:
    payload = bytes(64)
    for _ in range(RUST_BURST):
        await side.nats.publish("sink", payload)
    await side.nats.flush()


def _request(size: str, at_once: int, count: int) -> Case:
    data = PAYLOADS[size]
    return Case(
        f"request/{size}/x{at_once}",
        count,
        at_once=at_once,
        setup=mirror,
        nats_setup=nats_mirror,
        python=lambda side: partial(side.mesh.request, MIRROR, data),
        node=lambda side: partial(side.agent.request, MIRROR, data),
        http=lambda side: partial(side.gateway.http, "POST", "request/mirror", data),
        websocket=lambda side: partial(side.gateway.ask, op="request", to="mirror", text=data.decode()),
        nats=lambda side: partial(side.nats.request, "mirror", data, timeout=30),
    )


def _durable_send(size: str, at_once: int, count: int) -> Case:
    data = PAYLOADS[size]
    return Case(
        f"durable-send/{size}/x{at_once}",
        count,
        at_once=at_once,
        is_one_way=True,
        setup=sink,
        nats_setup=nats_work_queue,
        python=lambda side: partial(side.mesh.send, SINK, data, durable=True),
        node=lambda side: partial(side.agent.send, SINK, data, durable=True),
        http=lambda side: partial(side.gateway.http, "POST", f"send/{SINK}?durable=true", data),
        nats=lambda side: partial(side.jetstream.publish, "orders.0", data),
    )


# -- function calls ----------------------------------------------------------------------------------------------------


@zmesh.function
async def echo(item: Item) -> Item:
    return item


@zmesh.function
async def models(values: list[Model]) -> list[Model]:
    return values


@zmesh.function
async def array(values: np.ndarray) -> np.ndarray:
    return values


def _nats_calling(subject: str, dump: Callable[[Any], bytes], load: Callable[[bytes], object], value: object) -> Setup:
    async def call(side: Side) -> None:
        reply = await side.nats.request(subject, dump(value), timeout=30)
        load(reply.data)

    return lambda side: partial(call, side)


def _calls() -> Iterator[Case]:
    body = json.dumps({"item": FIELDS})
    shared: dict[str, Any] = {
        "setup": serving(echo),
        "nats_setup": nats_serving("echo", lambda data: encode(decode_item(data))),
        "nats": _nats_calling("echo", encode, decode_item, ITEM),
    }
    for at_once, count in ((1, 300), (64, 900)):
        yield Case(
            f"call/dataclass/x{at_once}",
            count,
            at_once=at_once,
            **shared,
            python=lambda side: partial(side.mesh.remote(echo), ITEM),
            http=lambda side: partial(side.gateway.http, "POST", "request/echo", body),
            websocket=lambda side: partial(side.gateway.ask, op="request", to="echo", text=body),
        )
    yield Case("call/new-remote", 300, **shared, python=lambda side: lambda: side.mesh.remote(echo)(ITEM))
    yield Case("call/by-name", 300, **shared, python=lambda side: lambda: side.mesh.remote("echo")(item=FIELDS))
    dump = MODELS_ADAPTER.dump_json
    load = MODELS_ADAPTER.validate_json
    yield Case(
        "call/1000-models",
        10,
        setup=serving(models),
        nats_setup=nats_serving("models", lambda data: dump(load(data))),
        python=lambda side: partial(side.mesh.remote(models), MODELS),
        http=lambda side: partial(side.gateway.http, "POST", "request/models", json.dumps({"values": [FIELDS] * 1000})),
        nats=_nats_calling("models", dump, load, MODELS),
    )
    yield Case(
        "call/500KB-array",
        30,
        setup=serving(array),
        nats_setup=nats_serving("array", repickle),
        python=lambda side: partial(side.mesh.remote(array), ARRAY),
        nats=_nats_calling("array", pickle.dumps, pickle.loads, ARRAY),
    )


# -- streams -----------------------------------------------------------------------------------------------------------


@zmesh.function
async def async_tokens(count: int) -> AsyncIterator[str]:
    for _ in range(count):
        yield "token"


@zmesh.function
def def_tokens(count: int) -> Iterator[str]:
    yield from ["token"] * count


@zmesh.function(concurrency=100)
async def paced_tokens(count: int) -> AsyncIterator[str]:
    for _ in range(count):
        await asyncio.sleep(0.002)
        yield "token"


async def _serve_streams(side: Side) -> None:
    for function in (async_tokens, def_tokens, paced_tokens):
        await side.mesh.serve(function)


async def _nats_serve_streams(side: Side) -> None:
    async def produce(message: Any) -> None:
        tokens = paced_tokens if message.subject == "tokens.paced_tokens" else async_tokens
        async for token in tokens(int(message.data)):
            await side.nats.publish(message.reply, token.encode())
        await side.nats.publish(message.reply, b"")

    async def start(message: Any) -> None:
        side.spawn(produce(message))

    await side.nats.subscribe("tokens.*", cb=start)


def _stream(function: Any, items: int, at_once: int, count: int) -> Case:
    name = function.__name__

    async def read_from_nats(side: Side) -> None:
        subscription = await side.nats.subscribe(side.nats.new_inbox())
        await side.nats.publish(f"tokens.{name}", b"%d" % items, reply=subscription.subject)
        while (await subscription.next_msg(30)).data.decode():
            pass
        await subscription.unsubscribe()

    return Case(
        f"stream/{name}/x{at_once}",
        count,
        items=items,
        at_once=at_once,
        setup=_serve_streams,
        nats_setup=_nats_serve_streams,
        python=lambda side: lambda: drain(side.mesh.remote(function)(items)),
        http=lambda side: partial(side.gateway.http, "POST", f"request/{name}", json.dumps({"count": items})),
        nats=lambda side: partial(read_from_nats, side),
    )


def cases() -> Iterator[Case]:
    yield from _sends("100B", 20_000)
    yield from _sends("500KB", 50)
    yield Case(
        "send/10-per-second",
        20,
        pause_s=0.1,
        **TO_SINK,
        node=lambda side: partial(side.agent.send, SINK, SMALL),
        nats=lambda side: partial(side.nats.publish, "sink", SMALL),
    )
    if RUST_PROGRAM.exists():
        yield Case(
            "send/from-rust",
            10,
            items=RUST_BURST,
            **TO_SINK,
            rust=lambda side: side.gateway.start_rust(),
            nats=lambda side: partial(_nats_burst, side),
        )
    yield _request("100B", at_once=1, count=300)
    yield _request("100B", at_once=64, count=900)
    yield _request("500KB", at_once=1, count=50)
    yield _durable_send("100B", at_once=1, count=100)
    yield _durable_send("100B", at_once=64, count=900)
    yield _durable_send("500KB", at_once=1, count=20)
    yield from _calls()
    yield _stream(async_tokens, TOKENS, at_once=1, count=10)
    yield _stream(def_tokens, TOKENS, at_once=1, count=10)
    yield _stream(paced_tokens, 100, at_once=1, count=2)
    yield _stream(paced_tokens, 50, at_once=50, count=100)
