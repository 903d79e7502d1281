"""What mypy and pyright must accept and infer for the socket patterns. It is checked, and never run."""

from dataclasses import dataclass
from typing import Any, Literal, assert_type

import zmq
import zmq.asyncio

from zmesh import patterns
from zmesh.patterns import Json

ENDPOINT = "tcp://127.0.0.1:5555"
# mypy takes this name as true. It skips the inference from ``codec``, which only pyright does.
MYPY = bool("")


@dataclass
class Order:
    amount: int


def contexts_and_options() -> None:
    numbers = {zmq.LINGER: 0}
    mixed = {zmq.LINGER: 0, zmq.CURVE_SERVERKEY: b"key"}
    patterns.AsyncPlainPublisher(ENDPOINT, options=numbers, context=zmq.asyncio.Context())
    patterns.PlainSubscriber(ENDPOINT, options=mixed, endpoint_options={ENDPOINT: numbers}, context=zmq.Context())
    patterns.AsyncIronhouseDoor(zmq.asyncio.Context(), "friends")
    patterns.PlainPublisher(ENDPOINT, options=[zmq.LINGER])  # type: ignore[arg-type]  # It is no mapping.


def other_codecs(chosen: object) -> None:
    assert_type(patterns.LazyPirateClient(ENDPOINT).request(b""), Any)
    assert_type(patterns.LazyPirateClient(ENDPOINT, codec="json").request(1), Any)
    assert_type(patterns.LazyPirateClient(ENDPOINT, codec=int | None).request(1), Any)
    assert_type(patterns.LazyPirateClient(ENDPOINT, codec=Literal["yes"]).request(1), Any)
    assert_type(patterns.LazyPirateClient(ENDPOINT, codec=chosen).request(1), Any)


def named_types() -> None:
    assert_type(patterns.LazyPirateClient[Order](ENDPOINT, codec=Order).request(1), Order)
    worker = patterns.ParanoidPirateWorker[Order](ENDPOINT, codec=Order)
    worker.serve(lambda order: order.price)  # type: ignore[attr-defined]  # An order has no price.


def blocking() -> None:
    if not MYPY:
        with patterns.LazyPirateClient(ENDPOINT, codec=Order) as client:
            assert_type(client.request(1), Order)
        assert_type(patterns.FreelanceClient(ENDPOINT, codec=Json(Order)).request(1), Order)
        assert_type(patterns.BinaryStarClient([ENDPOINT], codec=list[Order]).request(1), list[Order])
        assert_type(patterns.SharedClient(ENDPOINT, codec=Order).submit(1).result(), Order)
        assert_type(next(patterns.MajordomoClient(ENDPOINT, codec=Order).stream("orders", 1)), Order)
        assert_type(patterns.TitanicClient(ENDPOINT, codec=Order).fetch("id"), Order | None)
        assert_type(next(patterns.Pipeline(ENDPOINT, codec=Order).results([1]))[1], Order)
        assert_type(patterns.CloneClient(ENDPOINT, codec=Order).items(), dict[bytes, Order])
        patterns.FreelanceServer(ENDPOINT, codec=Order).serve(lambda order: assert_type(order, Order))
        patterns.MajordomoWorker(ENDPOINT, "orders", codec=Order).serve(lambda order: assert_type(order, Order))
        server = patterns.BinaryStarServer(ENDPOINT, ENDPOINT, ENDPOINT, is_primary=True, codec=Order)
        server.serve(lambda order, token: assert_type(order, Order))
        assert_type(patterns.HubPeer(ENDPOINT, "rover", codec=Order).receive(), Order | None)
        event = patterns.Hub(ENDPOINT, codec=Order).receive()
        if isinstance(event, patterns.PeerMessage):
            assert_type(event.body, Order)
        for item in patterns.NumberedSubscriber(ENDPOINT, codec=Order):
            if isinstance(item, patterns.Published):
                assert_type(item.value, Order)


async def asynchronous() -> None:
    if not MYPY:
        async with patterns.AsyncLazyPirateClient(ENDPOINT, codec=Order) as client:
            assert_type(await client.request(1), Order)
        assert_type(await patterns.AsyncFreelanceClient(ENDPOINT, codec=Order).request(1), Order)
        assert_type(await patterns.AsyncBinaryStarClient([ENDPOINT], codec=Order).request(1), Order)
        assert_type(await patterns.AsyncSharedClient(ENDPOINT, codec=Order).request(1), Order)
        assert_type(await patterns.AsyncMajordomoClient(ENDPOINT, codec=Order).request("orders", 1), Order)
        assert_type(await patterns.AsyncTitanicClient(ENDPOINT, codec=Order).wait("id", 1), Order)
        assert_type((await patterns.AsyncCloneClient(ENDPOINT, codec=Order).receive()).value, Order | None)
        await patterns.AsyncParanoidPirateWorker(ENDPOINT, codec=Order).serve(lambda order: assert_type(order, Order))
        async for _, result in patterns.AsyncPipeline(ENDPOINT, codec=Order).results([1]):
            assert_type(result, Order)
        assert_type(await patterns.AsyncHubPeer(ENDPOINT, "rover", codec=Order).receive(), Order)
        async for event in patterns.AsyncHub(ENDPOINT, codec=Order):
            if isinstance(event, patterns.PeerMessage):
                assert_type(event.body, Order)
        async for item in patterns.AsyncNumberedSubscriber(ENDPOINT, codec=Order):
            if isinstance(item, patterns.Published):
                assert_type(item.value, Order)
