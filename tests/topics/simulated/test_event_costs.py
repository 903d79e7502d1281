"""The header that names an event's classes adds little to the cost of publishing."""

import dataclasses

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

    async def calls_per_event(name, value, wanted):
        topic = publisher.topic(name, type(value))
        async with subscriber.topic(name, wanted).subscribe() as events:
            for _ in range(2):
                with counting_calls() as calls:
                    for _ in range(EVENTS):
                        await topic.publish(value)
                for _ in range(EVENTS):
                    assert (await anext(events)).value == value
        return calls.total() / EVENTS

    plain = await calls_per_event("parcels", Shipped("a"), Shipped)
    assert await calls_per_event("sales", Refund("b", 5), Sale) < plain + 20
