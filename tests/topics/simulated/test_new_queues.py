"""A new queue group gets every event that is published after ``subscribe`` has returned."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from tests.support.meshes import simulated
from tests.support.real_meshes import near_size, node_of
from zmesh.messaging.protocol.topic_codec import QueueQuery
from zmesh.node import own_record


@pytest.fixture(params=["small", "wide"])
def size(request, monkeypatch):
    if request.param == "wide":
        near_size(monkeypatch, 2)
    return request.param


async def three_nodes(mesh):
    networks = [await mesh.node(name) for name in ("seed", "shop", "packer")]
    await asyncio.sleep(3)
    return networks


async def seconds_to_subscribe(network, *topics):
    loop = asyncio.get_running_loop()
    began = loop.time()
    await asyncio.gather(*(network.topic(topic, int).subscribe(queue="packers") for topic in topics))
    return loop.time() - began


async def assert_gets_first_event(publisher, subscriber, number):
    async with subscriber.topic("orders", int).subscribe(queue="packers") as events:
        await publisher.topic("orders", int).publish(number)
        assert (await events.receive(5)).value == number


@simulated
async def test_a_new_queue_group_gets_the_first_event_each_time_it_begins(mesh, size):
    _, shop, packer = await three_nodes(mesh)
    await shop.topic("orders", int).publish(-1)
    for number, pause_s in enumerate((0, 0.1, 0.3, 3, 0)):
        await assert_gets_first_event(shop, packer, number)
        await asyncio.sleep(pause_s)


@simulated
async def test_a_queue_group_of_a_node_that_has_just_started_gets_the_first_event(mesh, size):
    _, shop, _ = await three_nodes(mesh)
    await shop.topic("orders", int).publish(-1)
    await assert_gets_first_event(shop, await mesh.node("newcomer"), 1)


@simulated
async def test_a_new_queue_group_gets_the_first_event_of_an_older_publisher(mesh, monkeypatch):
    packer = await mesh.node("packer")
    with monkeypatch.context() as patch:
        patch.setattr(own_record, "replace", lambda record, **new: replace(record, **new | {"protocol_revision": 0}))
        shop = await mesh.node("shop")
    node_of(shop).agent_manager.groups.unicast.register(QueueQuery, lambda *_: pytest.fail("it cannot decode this"))
    await asyncio.sleep(3)
    await assert_gets_first_event(shop, packer, 1)


@simulated
async def test_new_queue_groups_wait_together_and_later_members_do_not_wait(mesh, size):
    seed, _, packer = await three_nodes(mesh)
    topics = [f"orders.{number}" for number in range(10)]
    async with asyncio.timeout(1.1 if size == "wide" else 0.9):
        subscriptions = await asyncio.gather(*(packer.topic(topic, int).subscribe(queue="packers") for topic in topics))
    await asyncio.sleep(2)
    assert await seconds_to_subscribe(seed, *topics) < 0.001
    for subscription in subscriptions:
        await subscription.close()


@simulated
async def test_a_node_that_is_alone_does_not_wait(mesh):
    assert await seconds_to_subscribe(await mesh.node("packer"), "orders") < 0.001


@simulated
async def test_a_publisher_that_does_not_confirm_delays_the_subscription_by_two_seconds(mesh):
    _, shop, packer = await three_nodes(mesh)
    node_of(shop).agent_manager.groups.unicast.register(QueueQuery, lambda *_: None)
    assert await seconds_to_subscribe(packer, "orders") == pytest.approx(2, abs=0.1)
