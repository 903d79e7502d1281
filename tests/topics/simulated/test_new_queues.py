"""A queue group gets every event that is published after the call that joins it has returned."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import near_size, node_of
from zmesh.messaging.protocol.topic_codec import QueueConfirmation, QueueQuery
from zmesh.tools.framework.terminal import StopRequest
from zmesh.tools.node_agents import AgentDefinition, Application
from zmesh.tools.node_lifecycle import running


@pytest.fixture(params=["small", "wide"])
def size(request, monkeypatch):
    if request.param == "wide":
        near_size(monkeypatch, 2)
    return request.param


async def three_nodes(mesh):
    networks = [await mesh.node(name) for name in ("seed", "shop", "packer")]
    await asyncio.sleep(3)
    await networks[1].topic("orders", int).publish(-1)
    return networks


def subscriber(got, topic="orders"):
    @zmesh.subscriber(topic, queue="packers")
    async def pack(number: int) -> None:
        got.append(number)

    return pack


async def serve(network, got):
    return await network.serve(subscriber(got))


async def join_group(network, got, topic="orders"):
    agent = await network.register_agent(handler=lambda message: got.append(zmesh.unpack(message.payload, int)))
    await agent.join_group(topic, queue="packers")
    return agent


async def assert_arrives_once(publisher, got, number=1, topic="orders"):
    got.clear()
    await publisher.topic(topic, int).publish(number)
    await asyncio.sleep(0.2)
    assert got == [number]


async def seconds_of(mesh, *calls):
    began = mesh.now
    await asyncio.gather(*calls)
    return mesh.now - began


@simulated
async def test_a_loop_gets_the_first_event_each_time_it_begins(mesh, size):
    _, shop, packer = await three_nodes(mesh)
    for number, pause_s in enumerate((0, 0.1, 0.3, 3, 0)):
        async with packer.topic("orders", int).subscribe(queue="packers") as events:
            await shop.topic("orders", int).publish(number)
            assert (await events.receive(5)).value == number
        await asyncio.sleep(pause_s)


@pytest.mark.parametrize("begin", [serve, join_group])
@simulated
async def test_members_that_begin_together_share_the_first_event(mesh, size, begin):
    seed, shop, packer = await three_nodes(mesh)
    got = []
    calls = [asyncio.create_task(begin(network, got)) for network in (packer, packer, seed)]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    await assert_arrives_once(shop, got)
    await asyncio.gather(*calls)


@simulated
async def test_an_agent_that_rejoins_waits_only_for_its_new_record(mesh):
    _, shop, packer = await three_nodes(mesh)
    agent = await join_group(packer, got := [])
    for pause_s in (0, 0.001, 0.02, 0.1, 0.2, 0.5, 0):
        await agent.leave_group("orders")
        await asyncio.sleep(pause_s)
        assert await seconds_of(mesh, agent.join_group("orders", queue="packers")) < 0.6
        got.clear()
        for number in range(50):
            await shop.topic("orders", int).publish(number)
            await asyncio.sleep(0.02)
        assert got == list(range(50))


@simulated
async def test_an_agent_that_rejoins_trusts_an_outdated_record_only_if_its_leaving_has_spread(mesh):
    _, shop, packer = await three_nodes(mesh)
    agent = await join_group(packer, got := [])
    unicast = node_of(shop).agent_manager.groups.unicast

    def confirm_by_outdated_record(node_id, query, _body):
        if node_of(shop).registry.queues_of(query.group):
            unicast.send_control(node_id, QueueConfirmation(query.group, query.queue, version=1))

    unicast.register(QueueQuery, confirm_by_outdated_record)
    for pause_s, is_slow in [(0, True), (2, False), (0.5, True)]:
        await agent.leave_group("orders")
        await asyncio.sleep(pause_s)
        assert (await seconds_of(mesh, agent.join_group("orders", queue="packers")) > 1) == is_slow
        await assert_arrives_once(shop, got)


@simulated
async def test_the_only_member_may_close_as_soon_as_its_successor_has_joined(mesh, size):
    seed, shop, packer = await three_nodes(mesh)
    old = await serve(shop, got := [])
    await asyncio.sleep(3)
    await serve(packer, got)
    await old.close()
    await assert_arrives_once(shop, got)
    await assert_arrives_once(seed, got)


@simulated
async def test_a_queue_group_of_a_node_that_has_just_started_gets_the_first_event(mesh, size):
    _, shop, _ = await three_nodes(mesh)
    await serve(await mesh.node("newcomer"), got := [])
    await assert_arrives_once(shop, got)


@simulated
async def test_a_new_queue_group_gets_the_first_event_of_a_node_that_has_never_published(mesh):
    shop, *_ = [await mesh.node(f"node{number}") for number in range(10)]
    late = await mesh.node("late")
    await asyncio.sleep(12)
    await serve(late, got := [])
    await assert_arrives_once(shop, got)


@simulated
async def test_new_queue_groups_wait_together_and_further_members_of_the_node_do_not_wait(mesh, size):
    _, _, packer = await three_nodes(mesh)
    for limit_s in (1.1 if size == "wide" else 0.6, 0.001):
        assert await seconds_of(mesh, *(join_group(packer, [], f"orders.{n}") for n in range(10))) < limit_s


@simulated
async def test_zmesh_node_waits_once_for_all_its_queue_groups(mesh, size):
    pytest.importorskip("zmesh.functions")
    _, shop, packer = await three_nodes(mesh)
    got = []
    subscribers = [AgentDefinition(f"pack{n}", subscriber(got, f"orders.{n}"), is_function=True) for n in range(10)]
    by_hook = AgentDefinition(
        "bytes",
        lambda message: got.append(zmesh.unpack(message.payload, int)),
        start=lambda agent: agent.join_group("orders", queue="packers"),
    )
    began = mesh.now
    async with running(packer, Application((*subscribers, by_hook)), StopRequest(())):
        assert mesh.now - began < 1.2
        await assert_arrives_once(shop, got)
        await assert_arrives_once(shop, got, topic="orders.9")


@simulated
async def test_a_node_that_is_alone_does_not_wait(mesh):
    assert await seconds_of(mesh, serve(await mesh.node("packer"), [])) < 0.001


@simulated
async def test_a_publisher_that_does_not_confirm_is_named_after_two_seconds(mesh, caplog):
    _, shop, packer = await three_nodes(mesh)
    node_of(shop).agent_manager.groups.unicast.register(QueueQuery, lambda *_: None)
    assert await seconds_of(mesh, serve(packer, [])) == pytest.approx(2, abs=0.1)
    assert await seconds_of(mesh, serve(packer, [])) < 0.001
    assert caplog.text.count("the publisher on shop did not confirm the subscription within 2 s") == 1
