"""A subscription that is closed again at once costs the mesh no change of a record, and visits no other topic."""

import asyncio
import cProfile

import pytest

from tests.support.directed import directed
from tests.support.real_meshes import node_of


def record_version(node):
    return node_of(node.network).own_record.current.version


async def read_value(network, name):
    async with network.topic(name, int).subscribe(last_values=True) as events:
        return (await events.receive(5)).value


@directed
async def test_reading_a_value_again_and_again_changes_no_record(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.network.topic("level", int).publish, 7, retain=True)
    await b.call(read_value, b.network, "level")
    await asyncio.sleep(5)
    before = record_version(b)
    for _ in range(20):
        assert await b.call(read_value, b.network, "level") == 7
        await asyncio.sleep(0.2)
    assert record_version(b) == before


@directed
async def test_brief_subscription_sends_each_publisher_only_its_end(mesh):
    _, b = await mesh.node("a"), await mesh.node("b")

    async def subscribe_and_close(count):
        for _ in range(count):
            async with b.network.topic("level", int).subscribe():
                pass

    await b.call(subscribe_and_close, 1)
    await asyncio.sleep(5)
    before = b.statistics.frames_sent
    await b.call(subscribe_and_close, 50)
    assert b.statistics.frames_sent - before < 75


@directed
async def test_lasting_subscription_is_listed_on_other_nodes_until_it_is_closed(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    events = await b.call(b.network.topic("level", int).subscribe)
    await mesh.until(lambda: len(a.network.registry.agents()) == 1, 2)
    await b.call(events.close)
    await mesh.until(lambda: not a.network.registry.agents(), 1)


@directed
async def test_durable_event_reaches_a_new_subscription_without_delay(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.network.topic("hello", int).publish, 0)
    # The publisher asks for the node's members during the first subscription, and knows of the second from its start.
    for number in range(2):
        events = await b.call(b.network.topic("orders", int).subscribe)
        await a.call(a.network.topic("orders", int).publish, number, durable=True)
        assert (await b.call(events.receive, 0.5)).value == number
        await b.call(events.__aexit__, None)


@pytest.mark.parametrize("age_s", [0, 0.5, 1.0])
@directed
async def test_publisher_that_leaves_at_once_delivers_its_durable_event_to_a_new_subscription(mesh, age_s):
    _, a, b = [await mesh.node(name) for name in ("hub", "a", "b")]
    await asyncio.sleep(5)
    events = await b.call(b.network.topic("orders", int).subscribe)
    await asyncio.sleep(age_s)
    await a.call(a.network.topic("orders", int).publish, 7, durable=True)
    await a.leave()
    assert (await b.call(events.receive, 5)).value == 7


@pytest.mark.parametrize("reader", ["a", "b"])
@directed
async def test_reading_a_value_visits_no_other_topic(mesh, reader):
    nodes = {name: await mesh.node(name) for name in "ab"}
    a = nodes["a"]
    node = nodes[reader]
    everything = await nodes["b"].agent(handler=lambda _message: None)
    await nodes["b"].call(everything.join_group, "meters.*")
    await a.call(a.network.topic("level", int).publish, 7, retain=True)

    async def count_calls():
        await asyncio.sleep(5)
        with cProfile.Profile() as profile:
            for _ in range(10):
                await node.call(read_value, node.network, "level")
        return sum(entry.callcount for entry in profile.getstats()) / 10

    async def publish_to_many():
        for number in range(500):
            await a.network.topic(f"meters.{number}", int).publish(0)

    async def join_many():
        agent = await node.network.register_agent()
        await asyncio.gather(*(agent.join_group(f"rooms.{number}") for number in range(200)))

    await count_calls()
    alone = await count_calls()
    await a.call(publish_to_many)
    await node.call(join_many)
    assert await count_calls() < alone + 250
