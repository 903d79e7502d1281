"""Publications that need thousands of new topics."""

from __future__ import annotations

import asyncio
import cProfile

import pytest

import zmesh
from tests.messaging.groups.real.test_subscriptions import groups_at
from tests.support.directed import directed
from tests.support.meshes import simulated
from zmesh.messaging.groups.backpressure.topic_admission import TOPICS_PER_ITERATION
from zmesh.messaging.groups.publisher import SPARE_TOPICS, Publisher


async def publisher_and_subscriber(mesh):
    """Return the publishing node, its agent, and the list of messages that a wildcard subscriber receives."""
    source = await mesh.node("source")
    target = await mesh.node("target")
    received = []
    subscriber = await target.agent(handler=received.append)
    await target.call(subscriber.join_group, "devices.*")
    agent = await source.agent()
    await source.call(agent.broadcast, b"")
    await mesh.until(lambda: received, 5.0)
    received.clear()
    return source, agent, received


def start_publishing(agent, devices, payload=b""):
    return [asyncio.create_task(agent.publish(f"devices.{device}", payload)) for device in range(devices)]


@directed
async def test_new_topics_do_not_wait_for_a_stalled_subscriber(mesh):
    source, agent, received = await publisher_and_subscriber(mesh)
    mesh.host("target").pause_for(1.5)
    tasks = await source.call(start_publishing, agent, 1000)
    await asyncio.sleep(0.1)
    assert all(task.done() for task in tasks)
    await mesh.until(lambda: len(received) == 1000, 1.8)


@directed
async def test_waiting_publications_keep_their_order_although_some_are_cancelled(mesh):
    source, agent, received = await publisher_and_subscriber(mesh)
    devices = 8 * TOPICS_PER_ITERATION + 1

    async def publish():
        rounds = [start_publishing(agent, devices, payload) for payload in (b"1", b"2", b"3")]
        await asyncio.sleep(0)
        assert rounds[1][-1].cancel()

    await source.call(publish)
    await mesh.until(lambda: len(received) == 3 * devices - 1, 0.5)
    assert [message.payload for message in received if message.group == f"devices.{devices - 1}"] == [b"1", b"3"]


@directed
async def test_node_sends_its_waiting_publications_before_it_leaves(mesh):
    source, agent, received = await publisher_and_subscriber(mesh)
    await source.call(start_publishing, agent, 24 * TOPICS_PER_ITERATION)
    await source.leave()
    assert len(received) == 24 * TOPICS_PER_ITERATION


@directed
async def test_publications_that_still_wait_fail_when_their_node_closes(mesh):
    source, agent, _ = await publisher_and_subscriber(mesh)
    mesh.pause("target")

    async def publish_and_close():
        tasks = start_publishing(agent, 8 * TOPICS_PER_ITERATION)
        await asyncio.sleep(0)
        groups_at(source.network).close(zmesh.NotJoined("the node has left"))
        return await asyncio.gather(*tasks, return_exceptions=True)

    results = await source.call(publish_and_close)
    assert isinstance(results[-1], zmesh.NotJoined)


@simulated
async def test_loop_over_new_topics_lets_other_tasks_run_after_every_32(mesh):
    network = await mesh.node("source")
    agent = await network.register_agent()
    await agent.broadcast(b"")
    published = []
    seen = set()
    for device in range(96):
        published.append(await agent.publish(f"devices.{device}", b""))
        asyncio.get_running_loop().call_soon(lambda: seen.add(len(published)))
    assert seen == {32, 64}


@pytest.mark.slow
@simulated
async def test_concurrent_publications_share_one_scan_for_idle_topics(mesh):
    network = await mesh.node("source")
    agent = await network.register_agent()
    with cProfile.Profile(subcalls=False, builtins=False) as profile:
        await asyncio.gather(*start_publishing(agent, SPARE_TOPICS + 300))
    assert [entry.callcount for entry in profile.getstats() if entry.code is Publisher.forget_idle.__code__] == [1]
