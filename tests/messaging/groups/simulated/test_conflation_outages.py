"""A subscriber with ``newest=True`` gets the final message of each topic after an outage."""

import asyncio
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_shared_paths import Source, Subscriber, slow_link
from tests.support import directed as support
from tests.support.real_meshes import node_of

directed = partial(support.directed, longest_s=2000)
OUTAGES = {"partition": lambda mesh: mesh.partition("b"), "freeze": lambda mesh: mesh.paused("b")}


async def source_and_viewer(mesh):
    a = await mesh.node("a")
    viewer = await Subscriber().join(await mesh.node("b"), newest=True)
    source = Source(a, await a.agent())
    await source.publish(1, 10)
    await mesh.until(lambda: viewer.count == 1, 5)
    return source, viewer


def has_final_messages(viewer, source, topics):
    return sorted(numbers[-1] for numbers in viewer.got.values()) == list(range(source.sent - topics, source.sent))


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize(("count", "size", "topics"), [(1, 10, 1), (1, 100_000, 1), (9, 10, 3)])
@directed
async def test_final_messages_outlast_two_long_outages(mesh, outage, count, size, topics):
    source, viewer = await source_and_viewer(mesh)
    for _ in range(2):
        with OUTAGES[outage](mesh):
            await source.publish(count, size, topics=topics, pause_s=0.01)
            await asyncio.sleep(40)
        await mesh.until(lambda: has_final_messages(viewer, source, topics), 30)
        await asyncio.sleep(2)
    assert all(numbers == sorted(set(numbers)) for numbers in viewer.got.values())


@directed
async def test_final_message_may_be_older_than_the_history(mesh):
    source, viewer = await source_and_viewer(mesh)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await source.publish(1, 10)
        await Source(source.node, source.agent).publish(60, 100_000, name="other", pause_s=0.1)
    await mesh.until(lambda: has_final_messages(viewer, source, 1), 30)
    assert [loss for loss in source.node.network.losses() if loss.cause == "topic_gap"] == []


@directed
async def test_buffer_ends_if_the_subscription_has_ended_during_the_outage(mesh):
    source, viewer = await source_and_viewer(mesh)
    buffers = node_of(source.node.network).agent_manager.groups.publisher.conflating_publisher.buffers
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await mesh.nodes[1].call(viewer.agent.close)
        assert buffers
    await mesh.until(lambda: not buffers, 30)


@directed
async def test_publisher_that_ends_in_a_short_outage_waits_for_the_viewer(mesh):
    source, viewer = await source_and_viewer(mesh)
    with mesh.partition("b"):
        await source.publish(3, 10, pause_s=1.5)
        leaving = source.node.leave()
        await asyncio.sleep(6)
    await leaving
    await mesh.until(lambda: has_final_messages(viewer, source, 1), 1)


@pytest.mark.parametrize(("size", "topics"), [(10_000, 200), (100_000, 20), (2_000_000, 1)])
@directed
async def test_publisher_that_ends_sends_its_final_messages_over_a_slow_link(mesh, size, topics):
    source, viewer = await source_and_viewer(mesh)
    with slow_link(mesh, 100_000):
        await source.publish(topics, size, topics=topics)
        await source.node.leave()
    await mesh.until(lambda: has_final_messages(viewer, source, topics), 1)


@directed
async def test_publisher_that_ends_does_not_wait_for_the_viewers_handler(mesh):
    source, viewer = await source_and_viewer(mesh)
    viewer.seconds = 100
    await source.publish(5, 10, pause_s=0.1)
    began = mesh.now
    await source.node.leave()
    assert mesh.now - began < 1
