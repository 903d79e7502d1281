"""The header that names an event's classes adds little to the cost of publishing."""

import asyncio
import dataclasses

import pytest

from tests.support.calls import counting_calls
from tests.support.meshes import simulated

EVENTS = 200


@dataclasses.dataclass
class Shipped:
    parcel: str


@dataclasses.dataclass
class Sale:
    shop: str


@dataclasses.dataclass
class Refund(Sale):
    cents: int


@simulated
async def test_an_event_whose_class_has_a_base_costs_few_more_calls(mesh):
    publisher = await mesh.node("alpha")
    subscriber = await mesh.node("beta")

    async def receive_burst(events):
        return [(await anext(events)).value for _ in range(EVENTS)]

    async def calls_per_event(name, value, wanted):
        topic = publisher.topic(name, type(value))
        async with subscriber.topic(name, wanted).subscribe() as events:
            for _ in range(2):
                with counting_calls() as calls:
                    for _ in range(EVENTS):
                        await topic.publish(value)
                # A task that also reads the topic would publish on a slower path.
                assert await asyncio.create_task(receive_burst(events)) == [value] * EVENTS
        return calls.total() / EVENTS

    plain = await calls_per_event("parcels", Shipped("a"), Shipped)
    assert await calls_per_event("sales", Refund("b", 5), Sale) < plain + 3


@pytest.mark.parametrize("options", [{}, {"queue": "accountants"}])
@simulated
async def test_each_event_of_a_mixed_burst_keeps_its_class(mesh, options):
    publisher, subscriber = await mesh.pair()
    values = [Sale("a"), Sale("b"), Refund("c", 1), Refund("d", 2), Shipped("e"), Shipped("f"), Refund("g", 3)] * 20
    topics = {kind: publisher.topic("shop", kind) for kind in (Sale, Refund, Shipped)}
    async with subscriber.topic("shop", Sale | Shipped).subscribe(**options) as events:
        await asyncio.sleep(1)
        for value in values:
            await topics[type(value)].publish(value)
        assert [(await events.receive(5)).value for _ in values] == values
