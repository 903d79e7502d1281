"""Retained values and durable queue groups, which are the same in every frontend."""

import asyncio
import contextlib
import json
from urllib.parse import urlencode

import pytest

import zmesh
from tests.gateway.support.clients import Client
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

    async def take(self):
        event = await self.program.read()
        self.program.request("zmesh.ack", id=event["id"])
        assert await self.program.read() is True
        return event["value"]

    async def crash(self):
        self.program.close()


class OverHttp:
    def __init__(self, desk, **terms):
        self.desk = desk
        self.token = desk.token(**terms)

    async def begin(self, method, route, topic, options, body=b""):
        exchange = self.desk.begin(method, f"/v1/{route}/{topic}?{urlencode(options)}", self.token, body)
        if await exchange.status() >= 400:
            raise RequestFailed(await exchange.part())
        return exchange

    async def publish(self, topic, value, **options):
        await (await self.begin("POST", "publish", topic, options, b"" if value is None else b"%d" % value)).part()

    async def clear_retained(self, topic, **options):
        await (await self.begin("POST", "clear_retained", topic, options)).part()

    async def subscribe(self, topic, **options):
        self.listener = await self.begin("GET", "listen", topic, options)

    async def take(self):
        return (await self.listener.event())[1]["value"]

    async def crash(self):
        self.listener.said.put_nowait({"type": "http.disconnect"})
        await self.listener.task


class OverWebSocket:
    def __init__(self, desk, **terms):
        self.client = Client(desk)
        self.token = desk.token(**terms)
        self.events = []
        self.requests = 0

    async def ask(self, name, **fields):
        if not self.client.welcome:
            await self.client.begin(token=self.token)
        self.requests += 1
        await self.client.send(op=name, id=self.requests, **fields)
        while (answer := await self.client.next())["op"] not in ("done", "error"):
            self.events.append(answer)
        if answer["op"] == "error":
            raise RequestFailed(answer)

    async def publish(self, topic, value, **options):
        await self.ask("publish", group=topic, text="" if value is None else str(value), **options)

    async def clear_retained(self, topic, **options):
        await self.ask("clear_retained", group=topic, **options)

    async def subscribe(self, topic, **options):
        await self.ask("join", group=topic, **options)

    async def take(self):
        while (event := self.events.pop(0) if self.events else await self.client.next())["op"] != "message":
            pass
        await self.client.send(op="done", id=event["id"])
        return event["value"] if "value" in event else json.loads(event["text"])

    async def crash(self):
        self.client.break_off()
        await asyncio.sleep(self.client.welcome["limits"]["window_s"])


every_frontend = pytest.mark.parametrize("frontend", [OverZeromq, OverHttp, OverWebSocket])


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
        ("positive|above 0", lambda: client.publish("valve", 1, retain=True, ttl_s=0)),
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
        await asyncio.sleep(QUIET_S)
        for number in numbers:
            await frontend(desk).publish("orders.new", number, durable=True)
        packer = frontend(desk)
        await packer.subscribe("orders.*", queue="packers", durable=True)
        assert sorted([await packer.take() for _ in numbers]) == numbers
    await asyncio.sleep(1)
    await packer.crash()
    await asyncio.sleep(QUIET_S)
    await orders.publish(6, durable=True)
    async with desk.network.topic("orders.*", int).subscribe(queue="packers", durable=True) as in_python:
        assert (await in_python.receive(QUIET_S)).value == 6


@pytest.mark.parametrize("frontend", [OverHttp, OverWebSocket])
@at_desk
async def test_a_value_with_a_priority_is_retained_and_expires(desk, frontend):
    await frontend(desk).publish("valve", 22, retain=True, ttl_s=60, priority="high" if frontend is OverHttp else 2)
    assert await retained(desk) == {"": 22}
    await asyncio.sleep(60)
    assert await retained(desk) == {}


@pytest.mark.parametrize("frontend", [OverHttp, OverWebSocket])
@at_desk
async def test_a_token_that_may_only_watch_can_neither_clear_a_value_nor_create_a_group(desk, frontend):
    await desk.network.topic("valve", int).publish(18, retain=True)
    guest = frontend(desk, may=["watch valve"])
    for request in guest.clear_retained("valve"), guest.subscribe("valve", queue="q", durable=True):
        with pytest.raises(RequestFailed, match="does not allow"):
            await request
    assert await retained(desk) == {"": 18}
    with pytest.raises(zmesh.UnknownAgent):
        await desk.network.topic("valve", int).publish(1, durable=True)


@at_desk
async def test_a_websocket_has_durable_groups_beside_its_other_groups(desk):
    page = OverWebSocket(desk)
    await page.subscribe("news")
    await page.subscribe("orders.*", queue="billing", durable=True)
    await page.subscribe("orders.>", queue="archive", durable=True)
    for topic, options in ("orders.*", {"queue": "billing"}), ("news", {"queue": "q", "durable": True}):
        with pytest.raises(RequestFailed, match="leave it first"):
            await page.subscribe(topic, **options)
    sender = await desk.network.register_agent()
    await sender.broadcast(b"hello")
    await sender.publish("news", b"calm")
    receipt = await sender.publish("orders.new", b"1", durable=True)
    await asyncio.sleep(1)
    came = await page.client.so_far()
    assert sorted((each["text"], each.get("subscription")) for each in came) == [
        ("1", "orders.*"),
        ("1", "orders.>"),
        ("calm", None),
        ("hello", None),
    ]
    for each in came:
        if each["op"] == "message":
            await page.client.send(op="done", id=each["id"])
    await page.ask("leave", group="orders.*")
    await page.ask("leave", group="orders.>")
    await receipt.handled(1)
    await sender.publish("orders.new", b"2", durable=True)
    await asyncio.sleep(60)
    assert await page.client.so_far() == []
    await page.subscribe("orders.*", queue="billing", durable=True)
    assert await page.take() == 2


@at_desk
async def test_the_durable_group_of_a_websocket_is_paused_while_the_policy_forbids_it(desk):
    policy = b'[a]\nnodes = ["desk"]\nmay.do = "everything"\n[b]\nroles = ["packer"]\nmay.subscribe_to = ["%b"]\n'
    await desk.network.apply_policy(policy % b"orders")
    page = OverWebSocket(desk, roles=["packer"])
    await page.subscribe("orders", queue="packers", durable=True)
    await desk.network.apply_policy(policy % b"other")
    await asyncio.sleep(1)
    await desk.network.topic("orders", int).publish(1, durable=True)
    await asyncio.sleep(10)
    assert [each["op"] for each in await page.client.so_far()] == ["error"]
    await desk.network.apply_policy(policy % b"orders")
    assert await page.take() == 1
