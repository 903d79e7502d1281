"""Retained values and durable queue groups, which are the same in every frontend."""

import asyncio
import contextlib
import json

import pytest

import zmesh
from tests.gateway.support.simulated import at_desk
from tests.gateway.zeromq.test_delivery import SimulatedProgram
from zmesh.gateway.zeromq.messages import ERROR

QUIET_S = 5.0


class RequestFailed(Exception):
    """A frontend has answered with an error."""


class OverZeromq:
    def __init__(self, desk):
        self.program = SimulatedProgram(desk)

    async def ask(self, service, **arguments):
        self.program.request(f"zmesh.{service}", **arguments)
        frames = await self.program.unread.get()
        if ERROR in frames:
            raise RequestFailed(frames[-1].decode())
        return json.loads(frames[-1])

    async def publish(self, topic, value, **options):
        await self.ask("publish", topic=topic, **({"data": ""} if value is None else {"value": value}), **options)

    async def clear_retained(self, topic, **options):
        await self.ask("clear_retained", topic=topic, **options)

    async def subscribe(self, topic, **options):
        await self.ask("subscribe", topic=topic, ack=True, **options)

    async def take(self, *, acknowledges=True):
        event = await self.program.read()
        if acknowledges:
            self.program.request("zmesh.ack", id=event["id"])
            assert await self.program.read() is True
        return event["value"]

    async def crash(self):
        self.program.close()


FRONTENDS = [OverZeromq]
every_frontend = pytest.mark.parametrize("frontend", FRONTENDS)


async def retained(desk):
    """What a new subscriber gets, by key."""
    values = {}
    async with desk.network.topic("valve", int).subscribe(last_values=True) as events:
        with contextlib.suppress(zmesh.RequestTimeout):
            while event := await events.receive(QUIET_S):
                values[event.key] = event.value
    return values


@every_frontend
@at_desk
async def test_values_are_retained_until_they_expire_or_are_cleared(desk, frontend):
    panel = frontend(desk)
    await panel.publish("valve", 22, retain=True)
    await panel.publish("valve", 18, retain=True, key="night")
    await panel.publish("valve", 30, retain=True, key="boost", ttl_s=60)
    assert await retained(desk) == {"": 22, "night": 18, "boost": 30}
    await panel.clear_retained("valve", key="night")
    assert await retained(desk) == {"": 22, "boost": 30}
    await asyncio.sleep(60)
    assert await retained(desk) == {"": 22}
    await panel.clear_retained("valve")
    assert await retained(desk) == {}


@every_frontend
@at_desk
async def test_invalid_options_are_refused_and_change_nothing(desk, frontend):
    client = frontend(desk)
    for reason, request in [
        ("no effect without retain", lambda: client.publish("valve", 1, ttl_s=5)),
        ("positive|> 0", lambda: client.publish("valve", 1, retain=True, ttl_s=0)),
        ("cannot be combined", lambda: client.publish("valve", 1, retain=True, durable=True)),
        ("empty payload", lambda: client.publish("valve", None, retain=True)),
        ("wildcard", lambda: client.publish("*", 1, retain=True)),
        ("wildcard", lambda: client.clear_retained("*")),
        ("key", lambda: client.clear_retained("valve", key="k" * 5000)),
        ("add queue", lambda: client.subscribe("valve", durable=True)),
        ("cannot be combined", lambda: client.subscribe("valve", queue="q", durable=True, last_values=True)),
    ]:
        with pytest.raises(RequestFailed, match=reason):
            await request()
    await client.publish("valve", 1)
    assert await retained(desk) == {}
    with pytest.raises(zmesh.UnknownAgent):
        await desk.network.topic("valve", int).publish(1, durable=True)


@every_frontend
@at_desk
async def test_a_durable_subscriber_gets_the_events_of_its_restarts(desk, frontend):
    orders = desk.network.topic("orders.new", int)
    packer = frontend(desk)
    await packer.subscribe("orders.*", queue="packers", durable=True)
    for numbers in [1, 2, 3], [4, 5]:
        await packer.crash()
        await asyncio.sleep(300)
        for number in numbers:
            await frontend(desk).publish("orders.new", number, durable=True)
        packer = frontend(desk)
        await packer.subscribe("orders.*", queue="packers", durable=True)
        assert sorted([await packer.take() for _ in numbers]) == numbers
    await asyncio.sleep(1)
    await packer.crash()
    await asyncio.sleep(300)
    await orders.publish(6, durable=True)
    async with desk.network.topic("orders.*", int).subscribe(queue="packers", durable=True) as in_python:
        assert (await in_python.receive(QUIET_S)).value == 6
